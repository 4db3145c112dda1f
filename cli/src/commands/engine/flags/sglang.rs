//! SGLang flags, which Dynamo's SGLang workers accept too.

use serde_json::{Map, Value, json};

use super::{Adapter, ClusterAccess, CommandLine, FlagError, kv_events_config};
use crate::args::EngineSettings;

/// Tokens per page, the unit of storage and lookup. SGLang's own default may be 1.
const PAGE_TOKENS: u32 = 64;
/// SGLang waits for a prefetch from the store for a base time, and for a further time for each 1,024 tokens. Fast engines
/// compute these tokens in that time, so a slow store does not delay requests much. SGLang's defaults are 1 s and 0.25 s.
const PREFETCH_BASE_SECONDS: f64 = 0.1;
/// The time for each 1,024 tokens that SGLang adds to [`PREFETCH_BASE_SECONDS`].
const PREFETCH_SECONDS_PER_1024_TOKENS: f64 = 0.1;
/// The flags that select a store, or a cache that has none.
const OTHER_STORE_FLAGS: [&str; 5] = [
    "enable-lmcache",
    "enable-flexkv",
    "radix-cache-backend",
    "hicache-storage-backend",
    "unified-cache-external-linker-backend",
];
const OTHER_STORE_FIX: &str = "SGLang has one store, and `hearth run` selects Hearth; remove the flag";

/// Adds the flags with which `sglang serve` uses Hearth.
pub(super) fn add_flags(
    settings: &EngineSettings,
    cluster: &ClusterAccess,
    command: &mut CommandLine,
) -> Result<(), FlagError> {
    for flag in OTHER_STORE_FLAGS {
        command.forbid(flag, OTHER_STORE_FIX)?;
    }
    // Prefill and decode engines need the same page size.
    command.add_default("page-size", PAGE_TOKENS);

    let adapter = if settings.linker { Adapter::SglangLinker } else { Adapter::SglangHiCache };
    let options = adapter.options(settings, cluster)?;
    let is_decode = command.value("disaggregation-mode").is_some_and(|mode| mode == "decode");
    if !is_decode || command.has("disaggregation-decode-enable-radix-cache") {
        add_cache_flags(adapter, options, command)?;
    } else if !settings.linker && command.has("disaggregation-decode-enable-offload-kvcache") {
        add_storage_flags(options, command)?;
    } else {
        eprintln!("hearth: this decode engine has no radix cache, so only the prefill engines use Hearth");
    }

    if settings.priority {
        command.add_default("enable-priority-scheduling", true);
    }
    if let Some(mut events) = kv_events_config(settings, command)? {
        // By default, SGLang connects to an address without a wildcard.
        events["bind"] = json!(true);
        command.add("kv-events-config", events);
    }
    Ok(())
}

/// Adds the flags that put Hearth below the radix cache.
fn add_cache_flags(
    adapter: Adapter,
    options: Map<String, Value>,
    command: &mut CommandLine,
) -> Result<(), FlagError> {
    command
        .forbid("disable-radix-cache", "SGLang loads and stores pages through that cache; remove the flag")?;
    if adapter == Adapter::SglangLinker {
        return add_linker_flags(options, command);
    }

    command
        .forbid("enable-unified-cache-external-linker", "remove the flag, and use `hearth run --linker`")?;
    command.add_default("enable-hierarchical-cache", true);
    let reason = "SGLang would store a page too late for the next turn on another engine";
    command.require("hicache-write-policy", "write_through", reason)?;
    let host_ratio = command.value("hicache-ratio").and_then(|ratio| ratio.parse::<f64>().ok());
    if host_ratio.is_some_and(|ratio| ratio <= 1.0) {
        eprintln!(
            "hearth: warning: HiCache keeps a copy of the GPU's cache in host memory, which leaves no space for loads; \
             raise --hicache-ratio above 1"
        );
    }
    add_storage_flags(options, command)
}

/// Adds the flags that select Hearth as the storage backend for SGLang's hierarchical cache. SGLang reads some keys in the
/// adapter's `options` itself, so the user's keys are merged into them.
///
/// *Source*: `HiCacheStorageConfig` in SGLang 0.5.23.
fn add_storage_flags(mut options: Map<String, Value>, command: &mut CommandLine) -> Result<(), FlagError> {
    const CONFIG_FLAG: &str = "hicache-storage-backend-extra-config";
    options.insert("backend_name".into(), json!("hearth"));
    options.insert("module_path".into(), json!("hearth.sglang"));
    options.insert("class_name".into(), json!("HearthHiCache"));
    options.insert("interface_v1".into(), json!(1));
    // The store needs the keys of the preceding pages to determine the eviction order.
    options.insert("hicache_storage_pass_prefix_keys".into(), json!(true));
    for (key, own_value) in command.take_object(CONFIG_FLAG)?.unwrap_or_default() {
        if let Some(value) = options.get(&key)
            && *value != own_value
        {
            let fix = format!("`hearth run` sets it to {value}; remove the key");
            return Err(FlagError::contradiction(format!("{key} in --{CONFIG_FLAG}"), fix));
        }
        options.insert(key, own_value);
    }
    options.entry("prefetch_timeout_base").or_insert(json!(PREFETCH_BASE_SECONDS));
    options.entry("prefetch_timeout_per_ki_token").or_insert(json!(PREFETCH_SECONDS_PER_1024_TOKENS));

    command.add("hicache-storage-backend", "dynamic");
    command.add(CONFIG_FLAG, options);
    Ok(())
}

/// Adds the flags that select Hearth as SGLang's external linker.
///
/// *Source*: `UnifiedCacheLinkerConfig` of SGLang 1.0.
fn add_linker_flags(options: Map<String, Value>, command: &mut CommandLine) -> Result<(), FlagError> {
    command
        .forbid("enable-hierarchical-cache", "the linker replaces HiCache; remove the flag, or --linker")?;
    command.forbid("unified-cache-external-linker-config", OTHER_STORE_FIX)?;

    let mut config = json!({ "linker": "HearthLinker", "linker_module_path": "hearth.sglang" });
    config["linker_extra_config"] = Value::Object(options);
    command.add_default("enable-unified-cache-external-linker", true);
    command.add("unified-cache-external-linker-backend", "dynamic");
    command.add("unified-cache-external-linker-config", config);
    Ok(())
}
