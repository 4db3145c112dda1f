//! The flags with which an engine uses Hearth, for `run` and `engine-config`.
//!
//! This module checks the settings against the adapter that they select. `vllm.rs` and `sglang.rs` merge the flags with the
//! user's own.

mod command_line;
mod sglang;
mod vllm;

use std::fmt;
use std::path::Path;

use hearth_tls::{CertificateRole, Tls};
use serde_json::{Map, Value, json};

use self::command_line::FlagError;
pub(super) use self::command_line::{CommandLine, quote_for_shell};
use crate::args::{Engine, EngineSettings};
use crate::exit::BadRequest;

/// Offset from an engine's KV event port to its replay port. Each data-parallel rank adds its number to both ports, and a
/// host has at most this many ranks. The vLLM adapter uses this offset to recognize an endpoint that it must bind.
const REPLAY_PORT_OFFSET: u16 = 16;

/// The way in which an adapter reaches the cluster.
pub(super) struct ClusterAccess {
    /// `HOST:PORT` of some nodes.
    addresses: Vec<String>,
    /// An absolute path, because the engine's workers may have another working directory.
    tls_dir: Option<String>,
}

impl ClusterAccess {
    /// Prints a warning if the certificate in `tls_dir` has more permissions than an engine needs.
    pub(super) fn new(addresses: Vec<String>, tls_dir: Option<&Path>) -> anyhow::Result<Self> {
        let Some(dir) = tls_dir else { return Ok(Self { addresses, tls_dir: None }) };
        let role = Tls::read(dir)?.role();
        if matches!(role, CertificateRole::Node | CertificateRole::Operator) {
            eprintln!(
                "hearth: the certificate in {} has the role {}, with which the engine could change the whole cluster; \
                 pass --tls-dir with a directory from `hearth certs issue namespace/default engine`",
                dir.display(),
                role.name()
            );
        }
        let absolute_dir = std::path::absolute(dir)?;
        Ok(Self { addresses, tls_dir: Some(absolute_dir.display().to_string()) })
    }
}

/// Adds the flags with which `engine` uses Hearth to its command line.
///
/// # Errors
/// A setting does not apply to this engine, or a flag on the command line contradicts those of Hearth.
pub(super) fn add_flags(
    engine: Engine,
    settings: &EngineSettings,
    cluster: &ClusterAccess,
    command: &mut CommandLine,
) -> Result<(), BadRequest> {
    let added = match engine {
        Engine::Vllm => vllm::add_flags(settings, cluster, command),
        Engine::Dynamo => vllm::add_dynamo_flags(settings, cluster, command),
        Engine::Sglang => sglang::add_flags(settings, cluster, command),
    };
    added.and_then(|()| command.check_abbreviations()).map_err(|error| BadRequest(error.to_string()))
}

/// The part of the Python package through which an engine reaches Hearth.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Adapter {
    VllmConnector,
    /// The tier below vLLM's host memory cache.
    VllmTier,
    SglangHiCache,
    SglangLinker,
}

impl Adapter {
    /// Returns the options of this adapter, as its class in the Python package reads them.
    ///
    /// # Errors
    /// A setting does not apply to this adapter.
    fn options(
        self,
        settings: &EngineSettings,
        cluster: &ClusterAccess,
    ) -> Result<Map<String, Value>, FlagError> {
        use Adapter::{SglangHiCache, SglangLinker, VllmConnector, VllmTier};
        const ALL: &[Adapter] = &[VllmConnector, VllmTier, SglangHiCache, SglangLinker];
        const ON_DEVICES: &[Adapter] = &[VllmConnector, SglangLinker];

        // These settings become flags of the engine.
        let switches: [(&str, bool, &[Adapter]); 3] = [
            ("host_memory", settings.host_memory.is_some(), &[VllmTier]),
            ("role", settings.role.is_some(), &[VllmConnector, VllmTier]),
            ("linker", settings.linker, &[SglangLinker]),
        ];
        for (name, is_set, adapters) in switches {
            if is_set {
                self.check_setting(name, adapters)?;
            }
        }

        let values: [(&str, Value, &[Adapter]); 14] = [
            ("revision", json!(settings.revision), ALL),
            ("lookup_timeout_ms", json!(settings.lookup_timeout_ms), ALL),
            ("load_timeout_ms", json!(settings.load_timeout_ms), ALL),
            ("save_timeout_ms", json!(settings.save_timeout_ms), ALL),
            ("run", json!(settings.run), ALL),
            ("harmless", json!(settings.harmless.as_deref().map(<[_]>::concat::<String>)), ALL),
            ("instance", json!(settings.instance), ALL),
            ("segment_tokens", json!(settings.segment_tokens), ON_DEVICES),
            ("staging_bytes", json!(settings.staging_bytes), ON_DEVICES),
            ("gpu_transport", json!(settings.gpu_transport), ON_DEVICES),
            ("ring_bytes", json!(settings.ring_bytes), ON_DEVICES),
            ("prefetch_threshold", json!(settings.prefetch_threshold), &[SglangHiCache]),
            ("prefetch_timeout_base", json!(settings.prefetch_timeout_base), &[SglangHiCache]),
            (
                "prefetch_timeout_per_ki_token",
                json!(settings.prefetch_timeout_per_ki_token),
                &[SglangHiCache],
            ),
        ];
        let mut options = Map::new();
        options.insert("addr".into(), json!(cluster.addresses));
        if let Some(dir) = &cluster.tls_dir {
            options.insert("tls_dir".into(), json!(dir));
        }
        for (name, value, adapters) in values {
            if !value.is_null() {
                self.check_setting(name, adapters)?;
                options.insert(name.into(), value);
            }
        }
        Ok(options)
    }

    fn check_setting(self, name: &'static str, adapters: &[Adapter]) -> Result<(), FlagError> {
        if adapters.contains(&self) {
            Ok(())
        } else {
            Err(FlagError::Inapplicable { setting: name, adapter: self })
        }
    }
}

impl fmt::Display for Adapter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::VllmConnector => "vLLM",
            Self::VllmTier => "vLLM's cache in host memory",
            Self::SglangHiCache => "SGLang's HiCache",
            Self::SglangLinker => "SGLang's linker",
        })
    }
}

/// Returns the `--kv-events-config` value that vLLM and SGLang have in common; `None` without `--kv-events-port`.
///
/// *Source*: `KVEventsConfig` in vLLM 0.32 and SGLang 0.5.23.
fn kv_events_config(
    settings: &EngineSettings,
    command: &mut CommandLine,
) -> Result<Option<Value>, FlagError> {
    let Some(address) = settings.kv_events_port else { return Ok(None) };
    command.forbid("kv-events-config", "--kv-events-port sets that flag; remove one of them")?;
    let host = if address.ip().is_unspecified() { "*".to_owned() } else { address.ip().to_string() };
    let port = address.port();
    let replay_port = port.checked_add(REPLAY_PORT_OFFSET).ok_or(FlagError::NoReplayPort { port })?;
    Ok(Some(json!({
        "publisher": "zmq",
        "endpoint": format!("tcp://{host}:{port}"),
        "replay_endpoint": format!("tcp://{host}:{replay_port}"),
    })))
}
