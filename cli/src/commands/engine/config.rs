//! `engine-config`.

use std::path::Path;

use hearth_client::Client;
use hearth_proto::v1::NodeState;
use hearth_tls::{CertificateRole, Tls};
use serde_json::{Map, Value, json};

use crate::args::{EngineCommand, EngineRole, KvEventsArgs, LmcacheArgs, OutputFormat, SglangArgs, VllmArgs};
use crate::exit::ExitStatus;
use crate::output;

/// Limit of node addresses in an engine's configuration. The engine discovers the other nodes.
const ADDRESSES_MAX: usize = 8;
/// The Python package that vLLM loads.
const VLLM_PACKAGE: &str = "hearth.vllm";
/// Advice on the flags of vLLM for agents. They are not in the configuration, because the parsers depend on the
/// model.
const VLLM_ADVICE: &str = "for agents behind hearth-gateway, also set:
  --enable-auto-tool-choice --tool-call-parser NAME --reasoning-parser NAME  (the names depend on the model)
  --enable-prompt-tokens-details  (reports cached tokens in the usage)";
/// Advice on the flags of SGLang for agents. They are not in the configuration, because the parsers depend on
/// the model.
const SGLANG_ADVICE: &str = "for agents behind hearth-gateway, also set:
  --tool-call-parser NAME --reasoning-parser NAME  (the names depend on the model)
  --enable-cache-report  (reports cached tokens in the usage)";
/// Advice on the router of Dynamo.
const DYNAMO_ADVICE: &str =
    "every worker loads what any worker has stored, but Dynamo's router does not see which blocks Hearth has";
/// Advice on the engines that use an LMCache server.
const LMCACHE_ADVICE: &str = "to connect engines to this server, use `hearth engine-config vllm --lmcache`";
/// SGLang waits for a prefetch from the store for a base time, and for a further time for each 1,024 tokens. Fast engines
/// compute these tokens in that time, so a slow store does not delay requests much. SGLang's defaults are 1 s and 0.25 s.
const SGLANG_PREFETCH_BASE_SECONDS: f64 = 0.1;
/// The time for each 1,024 tokens that SGLang adds to [`SGLANG_PREFETCH_BASE_SECONDS`].
const SGLANG_PREFETCH_SECONDS_PER_1024_TOKENS: f64 = 0.1;

/// A flag on the command line of an engine.
struct EngineFlag {
    /// The name with underscores, as in the JSON output.
    name: &'static str,
    value: Value,
}

impl EngineFlag {
    fn new(name: &'static str, value: impl Into<Value>) -> Self {
        Self { name, value: value.into() }
    }

    /// Formats the flag as arguments for a shell.
    fn to_shell_words(&self) -> String {
        let name = self.name.replace('_', "-");
        let text = match &self.value {
            Value::Bool(true) => return format!("--{name}"),
            Value::String(text) => text.clone(),
            other => other.to_string(),
        };
        let escaped = text.replace('\'', r"'\''");
        format!("--{name} '{escaped}'")
    }
}

/// Prints the configuration with which an engine uses this cluster.
pub(crate) async fn engine_config(
    client: &Client,
    format: OutputFormat,
    command: EngineCommand,
    tls_dir: Option<&Path>,
) -> anyhow::Result<ExitStatus> {
    let addresses = addresses(client).await?;
    // The settings of Hearth's adapter. Each engine adds its own, and passes them to the adapter in one of its flags.
    let mut store = json!({ "addr": addresses });
    if let Some(dir) = tls_dir {
        store["tls_dir"] = json!(std::path::absolute(dir)?);
        let role = Tls::read(dir)?.role();
        if matches!(role, CertificateRole::Node | CertificateRole::Operator) {
            eprintln!(
                "hearth: the certificate in {} has the role {}, with which the engine could change the whole cluster; \
                 pass --tls-dir with a folder from `hearth certs issue namespace/default engine`",
                dir.display(),
                role.name()
            );
        }
    }
    let (flags, advice) = match command {
        EngineCommand::Vllm(args) => (vllm(&args, store), VLLM_ADVICE),
        EngineCommand::Dynamo(args) => (dynamo(&args, store), DYNAMO_ADVICE),
        EngineCommand::Sglang(args) => (sglang(&args, store), SGLANG_ADVICE),
        EngineCommand::Lmcache(args) => (lmcache(args, store), LMCACHE_ADVICE),
    };

    if format == OutputFormat::Json {
        let document: Map<_, _> = flags.into_iter().map(|flag| (flag.name.to_owned(), flag.value)).collect();
        output::print_json(&document)?;
    } else {
        eprintln!("hearth: {advice}");
        let lines: Vec<String> = flags.iter().map(EngineFlag::to_shell_words).collect();
        output::print_line(lines.join(" \\\n"));
    }
    Ok(ExitStatus::Done)
}

/// Returns up to [`ADDRESSES_MAX`] node addresses for an engine's configuration. The addresses with which this command
/// was called come first. Nodes that are draining, stopped, removed or replaced are left out.
async fn addresses(client: &Client) -> anyhow::Result<Vec<String>> {
    let mut addresses = Vec::new();
    for node in client.admin().nodes().await?.nodes {
        if matches!(node.state(), NodeState::Up | NodeState::Down) && node.is_expected() {
            addresses.push(node.control_address);
        }
    }

    let seeds = &client.config().seeds;
    if addresses.is_empty() {
        // The first node of the cluster has not registered yet.
        addresses.clone_from(seeds);
    }
    // `false` sorts before `true`, so the seeds come first.
    addresses.sort_by_key(|address| !seeds.contains(address));
    addresses.truncate(ADDRESSES_MAX);
    Ok(addresses)
}

/// Returns the flags with which `vllm serve` uses Hearth. `store` has the settings of Hearth's adapter that all engines
/// share, such as the addresses of the nodes.
///
/// *Source*: `KVEventsConfig` of vLLM 0.32.
fn vllm(args: &VllmArgs, mut store: Value) -> Vec<EngineFlag> {
    if let Some(revision) = &args.revision {
        store["revision"] = json!(revision);
    }
    if let Some(run) = &args.run {
        store["run"] = json!(run);
    }
    if let Some(instance) = &args.instance {
        store["instance"] = json!(instance);
    }

    let mut transfer = vllm_transfer_config(args, store);
    if let Some(role) = args.role {
        transfer = beside_nixl(transfer, role);
    }

    let mut flags = vec![EngineFlag::new("kv_transfer_config", transfer)];
    if args.lmcache.is_none() {
        // The router can compute these hashes from tokens. vLLM's default depends on Python's pickle format.
        flags.push(EngineFlag::new("prefix_caching_hash_algo", "sha256_cbor"));
    }
    if args.priority {
        flags.push(EngineFlag::new("scheduling_policy", "priority"));
    }
    if let Some(mut events) = kv_events_flag(&args.events) {
        events.value["enable_kv_cache_events"] = json!(true);
        flags.push(events);
    }
    flags
}

/// Returns the value of vLLM's `--kv-transfer-config`, which selects the connector through which vLLM reaches Hearth.
/// `store` has the settings of Hearth's adapter.
///
/// With `--lmcache`, vLLM uses an LMCache server. With `--host-memory`, Hearth is a tier behind vLLM's own cache in host
/// memory. Otherwise vLLM uses Hearth's connector. In each case, vLLM recomputes the blocks of a failed load, so that the
/// request does not fail.
///
/// *Source*: `KVTransferConfig` and `LMCacheMPConnector` of vLLM 0.32.
fn vllm_transfer_config(args: &VllmArgs, mut store: Value) -> Value {
    let mut transfer = json!({ "kv_role": "kv_both", "kv_load_failure_policy": "recompute" });
    if let Some(port) = args.lmcache {
        transfer["kv_connector"] = json!("LMCacheMPConnector");
        transfer["kv_connector_extra_config"] = json!({ "lmcache.mp.port": port });
    } else if let Some(host_memory_bytes) = args.host_memory {
        // A subclass of vLLM's connector that passes the served model to the tier.
        transfer["kv_connector"] = json!("OffloadingConnector");
        transfer["kv_connector_module_path"] = json!(VLLM_PACKAGE);
        store["type"] = json!("HearthTier");
        store["module_path"] = json!(VLLM_PACKAGE);
        transfer["kv_connector_extra_config"] = json!({
            "spec_name": "TieringOffloadingSpec",
            "cpu_bytes_to_use": host_memory_bytes,
            "secondary_tiers": [store],
        });
    } else {
        transfer["kv_connector"] = json!("HearthConnector");
        transfer["kv_connector_module_path"] = json!(VLLM_PACKAGE);
        transfer["kv_connector_extra_config"] = store;
    }
    transfer
}

/// Flags for Dynamo's workers, which accept those of vLLM.
///
/// *Source*: `dynamo.vllm` 1.6.1.
fn dynamo(args: &VllmArgs, store: Value) -> Vec<EngineFlag> {
    let mut flags = vllm(args, store);
    match args.role {
        Some(EngineRole::Prefill) => flags.push(EngineFlag::new("disaggregation_mode", "prefill")),
        Some(EngineRole::Decode) => flags.push(EngineFlag::new("disaggregation_mode", "decode")),
        None => {}
    }
    flags
}

/// Returns a `--kv-transfer-config` for an engine that only prefills or only decodes. It combines the connector
/// configuration `hearth` with the NIXL connector, which transfers the KV cache from prefill engines to decode engines.
///
/// *Source*: `MultiConnector` and `NixlConnector` of vLLM 0.32.
fn beside_nixl(mut hearth: Value, role: EngineRole) -> Value {
    // Only prefill engines store blocks in Hearth.
    hearth["kv_role"] = match role {
        EngineRole::Prefill => json!("kv_both"),
        EngineRole::Decode => json!("kv_consumer"),
    };
    let nixl_role = match role {
        EngineRole::Prefill => "kv_producer",
        EngineRole::Decode => "kv_consumer",
    };
    let nixl = json!({
        "kv_connector": "NixlConnector",
        "kv_role": nixl_role,
        "kv_load_failure_policy": "recompute",
    });
    json!({
        "kv_connector": "MultiConnector",
        "kv_role": "kv_both",
        "kv_load_failure_policy": "recompute",
        "kv_connector_extra_config": { "connectors": [nixl, hearth] },
    })
}

/// Returns the flags with which `sglang serve` uses Hearth. `store` has the settings of Hearth's adapter that all engines
/// share, such as the addresses of the nodes.
///
/// *Source*: `HiCacheStorageConfig` and `KVEventsConfig` of SGLang 0.5.23.
fn sglang(args: &SglangArgs, mut store: Value) -> Vec<EngineFlag> {
    if let Some(run) = &args.run {
        store["run"] = json!(run);
    }
    if let Some(instance) = &args.instance {
        store["instance"] = json!(instance);
    }

    let store_flags = if args.linker { sglang_linker(store) } else { sglang_hicache(store) };
    let mut flags = vec![EngineFlag::new("page_size", args.page_size)];
    flags.extend(store_flags);
    if args.priority {
        flags.push(EngineFlag::new("enable_priority_scheduling", true));
    }
    flags.extend(kv_events_flag(&args.events));
    flags
}

/// The flags that select Hearth as the storage backend of SGLang's hierarchical cache.
fn sglang_hicache(mut store: Value) -> Vec<EngineFlag> {
    store["backend_name"] = json!("hearth");
    store["module_path"] = json!("hearth.sglang");
    store["class_name"] = json!("HearthHiCache");
    store["interface_v1"] = json!(1);
    // The store needs the keys of the preceding pages to determine the eviction order.
    store["hicache_storage_pass_prefix_keys"] = json!(true);
    store["prefetch_timeout_base"] = json!(SGLANG_PREFETCH_BASE_SECONDS);
    store["prefetch_timeout_per_ki_token"] = json!(SGLANG_PREFETCH_SECONDS_PER_1024_TOKENS);
    vec![
        EngineFlag::new("enable_hierarchical_cache", true),
        // This replaces the `write_back` of published recipes, with which a page is stored only when the GPU evicts it.
        EngineFlag::new("hicache_write_policy", "write_through"),
        EngineFlag::new("hicache_storage_backend", "dynamic"),
        EngineFlag::new("hicache_storage_backend_extra_config", store),
    ]
}

/// The flags that select Hearth as SGLang's external linker.
///
/// *Source*: `UnifiedCacheLinkerConfig` of SGLang 1.0.
fn sglang_linker(store: Value) -> Vec<EngineFlag> {
    let mut config = json!({ "linker": "HearthLinker", "linker_module_path": "hearth.sglang" });
    config["linker_extra_config"] = store;
    vec![
        EngineFlag::new("enable_unified_cache_external_linker", true),
        EngineFlag::new("unified_cache_external_linker_backend", "dynamic"),
        EngineFlag::new("unified_cache_external_linker_config", config),
    ]
}

/// Returns the flag with which `lmcache server` uses Hearth as its second tier. `store` has the settings of Hearth's
/// adapter, such as the addresses of the nodes.
///
/// *Source*: `PluginL2AdapterConfig` of LMCache 0.5.
fn lmcache(args: LmcacheArgs, mut store: Value) -> Vec<EngineFlag> {
    // LMCache's chunk names do not identify the weights. The revision is part of Hearth's keys and separates them.
    // Without one, a server shares nothing.
    if let Some(revision) = args.revision {
        store["revision"] = json!(revision);
    }
    let adapter = json!({
        "type": "plugin",
        "module_path": "hearth.lmcache",
        "class_name": "HearthL2Adapter",
        "adapter_params": store,
    });
    vec![EngineFlag::new("l2_adapter", adapter)]
}

/// The flag with which an engine publishes KV events; `None` without `--kv-events-port`.
fn kv_events_flag(args: &KvEventsArgs) -> Option<EngineFlag> {
    let (port, replay_port) = args.ports()?;
    let events = json!({
        "publisher": "zmq",
        "endpoint": format!("tcp://*:{port}"),
        "replay_endpoint": format!("tcp://*:{replay_port}"),
    });
    Some(EngineFlag::new("kv_events_config", events))
}
