//! `engine-config`.

use std::path::Path;

use hearth_client::Client;
use hearth_proto::v1::NodeState;
use serde_json::{Map, Value, json};

use crate::args::{
    EngineCommand, EnginePreset, EngineRole, KvEventsArgs, LmcacheArgs, OutputFormat, SglangArgs, VllmArgs,
};
use crate::exit::ExitStatus;
use crate::output;

/// Limit of node addresses in an engine's configuration. The engine discovers the other nodes.
const ADDRESSES_MAX: usize = 8;
/// Length of the segments of the preset for chat. On average, half of a segment is computed although it was known.
const CHAT_SEGMENT_TOKENS: u32 = 64;
/// The Python package that vLLM loads.
const VLLM_PACKAGE: &str = "hearth.vllm";
/// Advice on the flags of vLLM for agents. They are not in the configuration, because the parsers depend on the
/// model.
const VLLM_ADVICE: &str = "for agents behind hearth-gateway, also set:
  --enable-auto-tool-choice --tool-call-parser NAME --reasoning-parser NAME  (the names depend on the model)
  --enable-prompt-tokens-details  (reports cached tokens in the usage)
  --scheduling-policy priority  (orders requests by their priority)";
/// Advice on the flags of SGLang for agents. They are not in the configuration, because the parsers depend on
/// the model.
const SGLANG_ADVICE: &str = "for agents behind hearth-gateway, also set:
  --tool-call-parser NAME --reasoning-parser NAME  (the names depend on the model)
  --enable-cache-report  (reports cached tokens in the usage)
  --enable-priority-scheduling  (orders requests by their priority)";
/// Advice on the router of Dynamo.
const DYNAMO_ADVICE: &str =
    "every worker loads what any worker has stored, but Dynamo's router does not see which blocks Hearth has";
/// Advice on the engines that use an LMCache server.
const LMCACHE_ADVICE: &str = "to connect engines to this server, use `hearth engine-config vllm --lmcache`";

/// Prints the configuration with which an engine uses this cluster.
pub(crate) async fn engine_config(
    client: &Client,
    format: OutputFormat,
    command: EngineCommand,
    tls_dir: Option<&Path>,
) -> anyhow::Result<ExitStatus> {
    let mut store = json!({ "addr": addresses(client).await? });
    if let Some(dir) = tls_dir {
        store["tls_dir"] = json!(std::path::absolute(dir)?);
    }
    let (flags, advice) = match command {
        EngineCommand::Vllm(args) => (vllm(&args, store), VLLM_ADVICE),
        EngineCommand::Dynamo(args) => (dynamo(&args, store), DYNAMO_ADVICE),
        EngineCommand::Sglang(args) => (sglang(&args, store), SGLANG_ADVICE),
        EngineCommand::Lmcache(args) => (lmcache(args, store), LMCACHE_ADVICE),
    };
    if format == OutputFormat::Json {
        output::print_json(&flags.into_iter().collect::<Map<_, _>>())?;
    } else {
        eprintln!("hearth: {advice}");
        output::print_line(flags.iter().map(flag).collect::<Vec<_>>().join(" \\\n"));
    }
    Ok(ExitStatus::Done)
}

/// Formats a flag with shell quoting.
fn flag((name, value): &(String, Value)) -> String {
    let name = name.replace('_', "-");
    let quoted = |text: &str| format!("--{name} '{}'", text.replace('\'', r"'\''"));
    match value {
        Value::Bool(true) => format!("--{name}"),
        Value::String(text) => quoted(text),
        value => quoted(&value.to_string()),
    }
}

/// Returns the addresses of the cluster's nodes, starting with the configured ones.
async fn addresses(client: &Client) -> anyhow::Result<Vec<String>> {
    let nodes = client.nodes().await?.nodes.into_iter();
    let listed =
        nodes.filter(|node| matches!(node.state(), NodeState::Up | NodeState::Down) && !node.is_replaced);
    let mut addresses: Vec<String> = listed.map(|node| node.control_address).collect();
    if addresses.is_empty() {
        // The first node of the cluster has not registered yet.
        addresses.clone_from(&client.config().seeds);
    }
    addresses.sort_by_key(|address| !client.config().seeds.contains(address));
    addresses.truncate(ADDRESSES_MAX);
    Ok(addresses)
}

/// Flags for `vllm serve` with their values. A failed load is always recomputed, so that it never fails a
/// request.
///
/// *Source*: `KVTransferConfig`, `KVEventsConfig` and `LMCacheMPConnector` of vLLM 0.32.
fn vllm(args: &VllmArgs, mut store: Value) -> Vec<(String, Value)> {
    let mut transfer = json!({ "kv_role": "kv_both", "kv_load_failure_policy": "recompute" });
    if let Some(revision) = &args.revision {
        store["revision"] = json!(revision);
    }
    if let Some(run) = &args.run {
        store["run"] = json!(run);
    }
    if let Some(instance) = &args.instance {
        store["instance"] = json!(instance);
    }
    if args.preset == Some(EnginePreset::Chat) {
        store["segment_tokens"] = json!(CHAT_SEGMENT_TOKENS);
    }
    if let Some(port) = args.lmcache {
        transfer["kv_connector"] = json!("LMCacheMPConnector");
        transfer["kv_connector_extra_config"] = json!({ "lmcache.mp.port": port });
    } else if let Some(bytes) = args.host_memory {
        // A subclass of vLLM's connector that passes the served model to the tier.
        transfer["kv_connector"] = json!("OffloadingConnector");
        transfer["kv_connector_module_path"] = json!(VLLM_PACKAGE);
        store["type"] = json!("HearthTier");
        store["module_path"] = json!(VLLM_PACKAGE);
        transfer["kv_connector_extra_config"] = json!({
            "spec_name": "TieringOffloadingSpec", "cpu_bytes_to_use": bytes, "secondary_tiers": [store],
        });
    } else {
        transfer["kv_connector"] = json!("HearthConnector");
        transfer["kv_connector_module_path"] = json!(VLLM_PACKAGE);
        transfer["kv_connector_extra_config"] = store;
    }
    if let Some(role) = args.role {
        transfer = beside_nixl(transfer, role);
    }
    let mut events = kv_events_flag(&args.events);
    if let Some((_, events)) = &mut events {
        events["enable_kv_cache_events"] = json!(true);
    }
    let mut flags = vec![("kv_transfer_config".to_owned(), transfer)];
    if args.lmcache.is_none() {
        // The router can compute these hashes from tokens. vLLM's default depends on Python's pickle format.
        flags.push(("prefix_caching_hash_algo".to_owned(), json!("sha256_cbor")));
    }
    flags.extend(events);
    flags
}

/// Flags for Dynamo's workers, which accept those of vLLM.
///
/// *Source*: `dynamo.vllm` 1.6.1.
fn dynamo(args: &VllmArgs, store: Value) -> Vec<(String, Value)> {
    let mut flags = vllm(args, store);
    match args.role {
        Some(EngineRole::Prefill) => flags.push(("disaggregation_mode".to_owned(), json!("prefill"))),
        Some(EngineRole::Decode) => flags.push(("disaggregation_mode".to_owned(), json!("decode"))),
        None => {}
    }
    flags
}

/// Combines the configuration of Hearth's connector with that of NIXL, for a prefill or a decode engine.
///
/// *Source*: `MultiConnector` and `NixlConnector` of vLLM 0.32.
fn beside_nixl(mut hearth: Value, role: EngineRole) -> Value {
    let (nixl_role, hearth_role) = match role {
        EngineRole::Prefill => ("kv_producer", "kv_both"),
        EngineRole::Decode => ("kv_consumer", "kv_consumer"),
    };
    hearth["kv_role"] = json!(hearth_role);
    let nixl = json!({ "kv_connector": "NixlConnector", "kv_role": nixl_role, "kv_load_failure_policy": "recompute" });
    json!({
        "kv_connector": "MultiConnector", "kv_role": "kv_both", "kv_load_failure_policy": "recompute",
        "kv_connector_extra_config": { "connectors": [nixl, hearth] },
    })
}

/// Flags for `sglang serve`.
///
/// *Source*: `HiCacheStorageConfig` and `KVEventsConfig` of SGLang 0.5.23.
fn sglang(args: &SglangArgs, mut store: Value) -> Vec<(String, Value)> {
    if let Some(run) = &args.run {
        store["run"] = json!(run);
    }
    if let Some(instance) = &args.instance {
        store["instance"] = json!(instance);
    }
    let store_flags = if args.linker { sglang_linker(store) } else { sglang_hicache(store) };
    let mut flags = vec![("page_size".to_owned(), json!(args.page_size))];
    flags.extend(store_flags.map(|(name, value)| (name.to_owned(), value)));
    flags.extend(kv_events_flag(&args.events));
    flags
}

/// The flags that select Hearth as the storage backend of SGLang's hierarchical cache.
fn sglang_hicache(mut store: Value) -> [(&'static str, Value); 3] {
    for (name, value) in
        [("backend_name", "hearth"), ("module_path", "hearth.sglang"), ("class_name", "HearthHiCache")]
    {
        store[name] = json!(value);
    }
    store["interface_v1"] = json!(1);
    // The store needs the keys of the preceding pages to determine the eviction order.
    store["hicache_storage_pass_prefix_keys"] = json!(true);
    // SGLang waits this many seconds, and this many for each 1024 tokens. Fast engines compute them in that time, so a slow
    // store does not delay requests much. Its defaults are 1 and 0.25.
    store["prefetch_timeout_base"] = json!(0.1);
    store["prefetch_timeout_per_ki_token"] = json!(0.1);
    [
        ("enable_hierarchical_cache", json!(true)),
        ("hicache_storage_backend", json!("dynamic")),
        ("hicache_storage_backend_extra_config", store),
    ]
}

/// The flags that select Hearth as SGLang's external linker.
///
/// *Source*: `UnifiedCacheLinkerConfig` of SGLang 1.0.
fn sglang_linker(store: Value) -> [(&'static str, Value); 3] {
    let mut config = json!({ "linker": "HearthLinker", "linker_module_path": "hearth.sglang" });
    config["linker_extra_config"] = store;
    [
        ("enable_unified_cache_external_linker", json!(true)),
        ("unified_cache_external_linker_backend", json!("dynamic")),
        ("unified_cache_external_linker_config", config),
    ]
}

/// The flag for `lmcache server`.
///
/// *Source*: `PluginL2AdapterConfig` of LMCache 0.5.
fn lmcache(args: LmcacheArgs, mut store: Value) -> Vec<(String, Value)> {
    // LMCache's chunk names do not identify the weights. The revision is part of Hearth's keys and separates them.
    // Without one, a server shares nothing.
    if let Some(revision) = args.revision {
        store["revision"] = json!(revision);
    }
    let adapter = json!({
        "type": "plugin", "module_path": "hearth.lmcache", "class_name": "HearthL2Adapter", "adapter_params": store,
    });
    vec![("l2_adapter".to_owned(), adapter)]
}

/// The flag with which an engine publishes KV events.
fn kv_events_flag(args: &KvEventsArgs) -> Option<(String, Value)> {
    let port = args.kv_events_port?;
    let events = json!({
        "publisher": "zmq",
        "endpoint": format!("tcp://*:{port}"), "replay_endpoint": format!("tcp://*:{}", port + 1),
    });
    Some(("kv_events_config".to_owned(), events))
}
