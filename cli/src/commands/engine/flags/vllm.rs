//! Flags for vLLM and for Dynamo's vLLM workers.
//!
//! vLLM has one `--kv-transfer-config`, so the user's connectors and Hearth's connector become members of a `MultiConnector`.
//! The adapter decides whether Hearth can run beside them, because it knows the model and can report to the cluster.
//!
//! *Source*: `KVTransferConfig`, `MultiConnector` and `OffloadingConnector` in vLLM 0.32 and 0.36.

use serde_json::{Map, Value, json};

use super::{Adapter, ClusterAccess, CommandLine, FlagError, kv_events_config};
use crate::args::{EngineRole, EngineSettings};

const TRANSFER_FLAG: &str = "kv-transfer-config";
/// The Python package that vLLM loads.
const PACKAGE: &str = "hearth.vllm";
/// The key of a connector's own options.
const OPTIONS: &str = "kv_connector_extra_config";
/// The connectors that only pass a request from a prefill engine to a decode engine. The adapter has the same list.
const PREFILL_CONNECTORS: [&str; 6] = [
    "NixlConnector",
    "NixlPullConnector",
    "NixlPushConnector",
    "MooncakeConnector",
    "MooncakePullConnector",
    "MoRIIOConnector",
];
const OFFLOADING_CONNECTOR: &str = "OffloadingConnector";

/// Adds the flags with which `vllm serve` uses Hearth.
pub(super) fn add_flags(
    settings: &EngineSettings,
    cluster: &ClusterAccess,
    command: &mut CommandLine,
) -> Result<(), FlagError> {
    add_flags_for_role(settings.role, settings, cluster, command)
}

/// Adds the flags that make a Dynamo worker use Hearth. The worker accepts vLLM's flags, and has a flag for its role.
///
/// *Source*: `dynamo.vllm` 1.6.1.
pub(super) fn add_dynamo_flags(
    settings: &EngineSettings,
    cluster: &ClusterAccess,
    command: &mut CommandLine,
) -> Result<(), FlagError> {
    const ROLE_FLAG: &str = "disaggregation-mode";
    let mode = command.value(ROLE_FLAG).or_else(|| std::env::var("DYN_VLLM_DISAGGREGATION_MODE").ok());
    let own_role = match mode.as_deref() {
        Some("prefill") => Some(EngineRole::Prefill),
        Some("decode") => Some(EngineRole::Decode),
        _ => None,
    };
    add_flags_for_role(settings.role.or(own_role), settings, cluster, command)?;
    match settings.role {
        Some(EngineRole::Prefill) => command.require(ROLE_FLAG, "prefill", "--role is prefill"),
        Some(EngineRole::Decode) => command.require(ROLE_FLAG, "decode", "--role is decode"),
        None => Ok(()),
    }
}

fn add_flags_for_role(
    role: Option<EngineRole>,
    settings: &EngineSettings,
    cluster: &ClusterAccess,
    command: &mut CommandLine,
) -> Result<(), FlagError> {
    let mut connectors = Connectors::take_from(command)?;
    if let Some(connector) = take_offloading_connector(command)? {
        connectors.add(connector)?;
    }
    if let Some(bytes) = settings.host_memory {
        connectors.add(offloading_connector(bytes))?;
    }

    let publishes_events = settings.kv_events_port.is_some() || command.has("kv-events-config");
    if publishes_events && let Some(offloading) = &mut connectors.offloading {
        // By default the events of vLLM's cache in host memory have no tokens, and Dynamo's router ignores them.
        let has_tokens = &mut offloading[OPTIONS]["self_describing_kv_events"];
        if has_tokens.is_null() {
            *has_tokens = json!(true);
        }
    }

    let options = connectors.adapter().options(settings, cluster)?;
    command.add(TRANSFER_FLAG, connectors.into_config(options, role)?);
    command.forbid("no-enable-prefix-caching", "Hearth needs the hashes of that cache; remove the flag")?;
    // vLLM's default depends on Python's pickle format.
    let reason = "the router cannot compute those hashes from tokens";
    command.require("prefix-caching-hash-algo", "sha256_cbor", reason)?;
    if settings.priority {
        command.require("scheduling-policy", "priority", "--priority needs priority scheduling")?;
    }
    if let Some(mut events) = kv_events_config(settings, command)? {
        events["enable_kv_cache_events"] = json!(true);
        command.add("kv-events-config", events);
    }
    Ok(())
}

/// Removes `--kv-offloading-size`, which would replace any other connector. Returns the connector for which it stands.
fn take_offloading_connector(command: &mut CommandLine) -> Result<Option<Value>, FlagError> {
    const SIZE_FLAG: &str = "kv-offloading-size";
    const BACKEND_FLAG: &str = "kv-offloading-backend";
    let Some(size) = command.take(SIZE_FLAG)? else { return Ok(None) };
    let bytes = match size.parse::<f64>() {
        Ok(gib) if gib > 0.0 => (gib * f64::from(1_u32 << 30)) as u64,
        _ => {
            let problem = format!("{size:?} is not a number of GiB");
            return Err(FlagError::Invalid { flag: SIZE_FLAG, problem });
        }
    };
    let is_simple = std::env::var("VLLM_USE_SIMPLE_KV_OFFLOAD").is_ok_and(|value| value == "1");
    match command.take(BACKEND_FLAG)?.as_deref().unwrap_or("native") {
        "native" if is_simple => {
            Ok(Some(connector("SimpleCPUOffloadConnector", json!({ "cpu_bytes_to_use": bytes }))))
        }
        "native" => Ok(Some(offloading_connector(bytes))),
        // LMCache's server has its own size.
        "lmcache" => Ok(Some(connector("LMCacheMPConnector", json!({})))),
        other => {
            let problem = format!("{other:?} is neither native nor lmcache");
            Err(FlagError::Invalid { flag: BACKEND_FLAG, problem })
        }
    }
}

/// The connectors of an engine.
#[derive(Default)]
struct Connectors {
    /// The configuration of the user's own `MultiConnector`.
    multi: Option<Value>,
    /// The connectors beside which Hearth runs. They come first, because vLLM loads from the first member that has a prompt.
    neighbours: Vec<Value>,
    /// The connector for vLLM's host memory cache, to which Hearth is added as a tier.
    offloading: Option<Value>,
}

impl Connectors {
    /// Removes the user's `--kv-transfer-config`, and returns its connectors.
    fn take_from(command: &mut CommandLine) -> Result<Self, FlagError> {
        let mut connectors = Self::default();
        let Some(config) = command.take_object(TRANSFER_FLAG)? else { return Ok(connectors) };
        let mut config = Value::Object(config);
        // vLLM reads only the policy of the outermost connector.
        if config.get("kv_load_failure_policy").is_some_and(|policy| policy != "recompute") {
            let fix = "a late block would fail its request; remove the key, or set it to \"recompute\"";
            return Err(contradiction("kv_load_failure_policy", fix));
        }
        if config["kv_connector"] != "MultiConnector" {
            connectors.add(config)?;
            return Ok(connectors);
        }

        let members = config.pointer_mut(&format!("/{OPTIONS}/connectors")).map(Value::take);
        let Some(Value::Array(members)) = members else {
            return Err(invalid("its MultiConnector has no list of connectors"));
        };
        for member in members {
            connectors.add(member)?;
        }
        connectors.multi = Some(config);
        Ok(connectors)
    }

    fn add(&mut self, connector: Value) -> Result<(), FlagError> {
        let Some(name) = connector["kv_connector"].as_str() else {
            return Err(invalid("a connector has no name in kv_connector"));
        };
        if !(connector[OPTIONS].is_object() || connector[OPTIONS].is_null()) {
            return Err(invalid("kv_connector_extra_config is not a JSON object"));
        }
        if connector["kv_connector_module_path"] == PACKAGE {
            return Err(contradiction(name, "`hearth run` adds Hearth's connector itself; remove yours"));
        }
        if name != OFFLOADING_CONNECTOR || !is_builtin(&connector) {
            self.neighbours.push(connector);
            return Ok(());
        }
        if self.offloading.is_some() {
            let fix = "Hearth goes below one cache; keep one of that connector, --kv-offloading-size and --host-memory";
            return Err(contradiction(OFFLOADING_CONNECTOR, fix));
        }
        self.offloading = Some(connector);
        Ok(())
    }

    fn adapter(&self) -> Adapter {
        if self.offloading.is_some() { Adapter::VllmTier } else { Adapter::VllmConnector }
    }

    /// Returns the `--kv-transfer-config` value. `options` are for [`Self::adapter`]. An engine with a `role` and without a
    /// connector for it gets NIXL.
    fn into_config(
        mut self,
        options: Map<String, Value>,
        role: Option<EngineRole>,
    ) -> Result<Value, FlagError> {
        if let Some(role) = role {
            let other_role = if role == EngineRole::Prefill { "kv_consumer" } else { "kv_producer" };
            if self.has_prefill_connector(other_role) {
                return Err(contradiction(other_role, "the engine has the other role; change one of them"));
            }
            // A connector from another package may pass requests too.
            if self.neighbours.iter().all(|connector| is_builtin(connector) && !passes_requests(connector)) {
                self.neighbours.insert(0, nixl_connector(role));
            }
        }
        let is_decode = role == Some(EngineRole::Decode) || self.has_prefill_connector("kv_consumer");

        let mut store = match self.offloading {
            Some(offloading) => with_hearth_tier(offloading, options)?,
            None => hearth_connector(options, is_decode),
        };
        // vLLM then computes the blocks of a failed load, so that the request does not fail.
        store["kv_load_failure_policy"] = json!("recompute");
        if self.multi.is_none() && self.neighbours.is_empty() {
            return Ok(store);
        }

        let mut members = self.neighbours;
        members.push(store);
        let mut multi = self.multi.unwrap_or_else(|| multi_connector_for(&members));
        multi["kv_load_failure_policy"] = json!("recompute");
        // vLLM passes the id of the `MultiConnector` to each member, and fails if a member has its own.
        for member in members.iter_mut().filter_map(Value::as_object_mut) {
            if let Some(engine_id) = member.remove("engine_id") {
                multi["engine_id"] = engine_id;
            }
        }
        multi[OPTIONS]["connectors"] = Value::Array(members);
        Ok(multi)
    }

    fn has_prefill_connector(&self, kv_role: &str) -> bool {
        self.neighbours.iter().any(|connector| passes_requests(connector) && connector["kv_role"] == kv_role)
    }
}

fn passes_requests(connector: &Value) -> bool {
    PREFILL_CONNECTORS.iter().any(|name| connector["kv_connector"] == *name)
}

fn is_builtin(connector: &Value) -> bool {
    connector["kv_connector_module_path"].is_null()
}

/// Returns a `MultiConnector` without members. It has those settings of `members` that vLLM reads only from the outermost
/// connector.
fn multi_connector_for(members: &[Value]) -> Value {
    let mut multi = connector("MultiConnector", json!({}));
    if members.iter().all(|member| member["kv_role"] == "kv_consumer") {
        multi["kv_role"] = json!("kv_consumer");
    }
    if members.iter().any(|member| is_true(&member["enable_kv_checksum"])) {
        multi["enable_kv_checksum"] = json!(true);
    }
    multi
}

fn connector(name: &str, options: Value) -> Value {
    let mut connector = json!({ "kv_connector": name, "kv_role": "kv_both" });
    connector[OPTIONS] = options;
    connector
}

fn hearth_connector(options: Map<String, Value>, is_decode: bool) -> Value {
    let mut hearth = connector("HearthConnector", Value::Object(options));
    hearth["kv_connector_module_path"] = json!(PACKAGE);
    if is_decode {
        // Only prefill engines store blocks in Hearth.
        hearth["kv_role"] = json!("kv_consumer");
    }
    hearth
}

fn nixl_connector(role: EngineRole) -> Value {
    let kv_role = match role {
        EngineRole::Prefill => "kv_producer",
        EngineRole::Decode => "kv_consumer",
    };
    json!({ "kv_connector": "NixlConnector", "kv_role": kv_role, "kv_load_failure_policy": "recompute" })
}

fn offloading_connector(host_memory_bytes: u64) -> Value {
    connector(OFFLOADING_CONNECTOR, json!({ "cpu_bytes_to_use": host_memory_bytes }))
}

/// Adds Hearth as the last tier of an `OffloadingConnector`. `options` configure that tier.
fn with_hearth_tier(mut offloading: Value, mut options: Map<String, Value>) -> Result<Value, FlagError> {
    const TIERING_SPEC: &str = "TieringOffloadingSpec";
    // A subclass of vLLM's connector that passes the served model to the tier.
    offloading["kv_connector_module_path"] = json!(PACKAGE);
    let own_options = &mut offloading[OPTIONS];
    if let Some(spec) = own_options["spec_name"].as_str()
        && ![TIERING_SPEC, "CPUOffloadingSpec"].contains(&spec)
    {
        return Err(contradiction(spec, "Hearth is a tier of TieringOffloadingSpec; remove spec_name"));
    }
    own_options["spec_name"] = json!(TIERING_SPEC);

    options.insert("type".into(), json!("HearthTier"));
    options.insert("module_path".into(), json!(PACKAGE));
    match &mut own_options["secondary_tiers"] {
        Value::Array(tiers) if tiers.iter().any(|tier| tier["type"] == "HearthTier") => {
            return Err(contradiction("HearthTier", "`hearth run` adds that tier itself; remove yours"));
        }
        Value::Array(tiers) => tiers.push(Value::Object(options)),
        tiers @ Value::Null => *tiers = json!([options]),
        _ => return Err(invalid("secondary_tiers is not a list")),
    }
    Ok(offloading)
}

/// Returns whether Python takes the value of an option as true.
fn is_true(value: &Value) -> bool {
    ![json!(null), json!(false), json!(0), json!("")].contains(value)
}

fn contradiction(part: &str, fix: &str) -> FlagError {
    FlagError::contradiction(format!("{part} in --{TRANSFER_FLAG}"), fix)
}

fn invalid(problem: &str) -> FlagError {
    FlagError::Invalid { flag: TRANSFER_FLAG, problem: problem.into() }
}
