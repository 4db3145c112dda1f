//! Arguments of `engine-config` and `verify`.

use std::fmt;
use std::str::FromStr;

use clap::{Args, Subcommand, ValueEnum};

/// Distance from the port of an engine's KV events to that of their replay. Each data-parallel rank adds its number to both
/// ports, and a host has at most this many ranks.
const REPLAY_PORT_OFFSET: u16 = 16;

#[derive(Debug, Subcommand)]
pub(crate) enum EngineCommand {
    /// Prints the flags for `vllm serve`. The Python package `hearth-kv` must be installed with vLLM.
    Vllm(VllmArgs),
    /// Prints the flags for Dynamo's workers, `python -m dynamo.vllm`. The Python package `hearth-kv` must be installed
    /// with them.
    #[command(
        after_help = "Example:\n  flags=$(hearth engine-config dynamo) && eval \"python -m dynamo.vllm --model MODEL $flags\""
    )]
    Dynamo(VllmArgs),
    /// Prints the flags for `sglang serve`. The Python package `hearth-kv` must be installed with SGLang.
    Sglang(SglangArgs),
    /// Prints the flag for `lmcache server`. The Python package `hearth-kv` must be installed with LMCache.
    /// To connect vLLM to that server, use `hearth engine-config vllm --lmcache`.
    Lmcache(LmcacheArgs),
}

#[derive(Debug, Args)]
#[command(
    after_help = "Example:\n  flags=$(hearth engine-config vllm --host-memory 64GiB) && eval \"vllm serve MODEL $flags\""
)]
pub(crate) struct VllmArgs {
    /// Size of vLLM's own cache in host memory. Hearth is then the tier below it.
    #[arg(long, value_parser = hearth_proto::size::parse, value_name = "SIZE")]
    pub(crate) host_memory: Option<u64>,
    /// Separates engines that Hearth cannot distinguish, such as after the weights at an address were
    /// replaced. Only engines with the same value share blocks.
    #[arg(long, conflicts_with = "lmcache", value_name = "NAME")]
    pub(crate) revision: Option<String>,
    /// Name of a training run. Engines of a run share blocks while they have the same weight version.
    #[arg(long, conflicts_with = "lmcache", value_name = "NAME")]
    pub(crate) run: Option<String>,
    /// Name of the engine in the router's answers. Default: its address and its --kv-events-port.
    #[arg(long, conflicts_with = "lmcache", value_name = "NAME")]
    pub(crate) instance: Option<String>,
    /// Connects vLLM to an LMCache server on the same host that uses Hearth; the value is the server's port.
    #[arg(
        long,
        num_args = 0..=1,
        default_missing_value = "5555",
        value_parser = clap::value_parser!(u16).range(1..),
        conflicts_with = "host_memory",
        value_name = "PORT"
    )]
    pub(crate) lmcache: Option<u16>,
    /// Role of the engine if prefill and decode run on separate engines. NIXL transfers the blocks of a request
    /// between them, and only prefill engines store blocks in Hearth.
    #[arg(long, value_enum, conflicts_with_all = ["lmcache", "host_memory"], value_name = "ROLE")]
    pub(crate) role: Option<EngineRole>,
    /// Makes the engine serve requests by their priority, and not in the order of their arrival.
    #[arg(long)]
    pub(crate) priority: bool,
    #[command(flatten)]
    pub(crate) events: KvEventsArgs,
}

/// The phase of requests that an engine computes.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum EngineRole {
    Prefill,
    Decode,
}

#[derive(Debug, Args)]
#[command(
    after_help = "Example:\n  flags=$(hearth engine-config sglang --kv-events-port 5557) && eval \"sglang serve MODEL $flags\""
)]
pub(crate) struct SglangArgs {
    /// Number of tokens in a page, the unit of storage and lookup. The default of SGLang itself may be 1.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..), value_name = "TOKENS")]
    pub(crate) page_size: u32,
    /// Name of a training run. Engines of a run share blocks while they have the same weight version.
    #[arg(long, value_name = "NAME")]
    pub(crate) run: Option<String>,
    /// Name of the engine in the router's answers. Default: its address and its --kv-events-port.
    #[arg(long, value_name = "NAME")]
    pub(crate) instance: Option<String>,
    /// Moves pages directly between the GPU and Hearth through SGLang's external linker, in place of HiCache. Not for
    /// models with sliding windows or states, or with a draft model.
    #[arg(long)]
    pub(crate) linker: bool,
    /// Makes the engine serve requests by their priority, and not in the order of their arrival.
    #[arg(long)]
    pub(crate) priority: bool,
    #[command(flatten)]
    pub(crate) events: KvEventsArgs,
}

#[derive(Debug, Args)]
#[command(
    after_help = "Example:\n  flags=$(hearth engine-config lmcache) && eval \"lmcache server --l1-size-gb 64 --eviction-policy LRU $flags\""
)]
pub(crate) struct LmcacheArgs {
    /// Separates servers whose engines have different weights under the same name or path, which LMCache does
    /// not report. Only servers with the same value share chunks.
    #[arg(long, value_name = "NAME")]
    pub(crate) revision: Option<String>,
}

/// KV events for routers.
#[derive(Debug, Args)]
pub(crate) struct KvEventsArgs {
    /// Lets the router follow the engine's own cache. The engine publishes the tokens of its prompts at this port, without
    /// authentication, and repeats them at the port 16 above. Each data-parallel rank adds its number to both.
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=(u16::MAX - REPLAY_PORT_OFFSET).into()), value_name = "PORT")]
    kv_events_port: Option<u16>,
}

impl KvEventsArgs {
    /// Returns the ports of the events and of their replay; `None` if the engine publishes none.
    pub(crate) fn ports(&self) -> Option<(u16, u16)> {
        self.kv_events_port.map(|port| (port, port + REPLAY_PORT_OFFSET))
    }
}

#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  hearth verify http://10.0.0.7:8000 --second http://10.0.0.8:8000\n  \
    hearth verify http://10.0.0.7:8000\n\nExit status 1: a step has failed.")]
pub(crate) struct VerifyArgs {
    /// The engine that computes a new prompt.
    #[arg(value_name = "ENGINE_URL")]
    pub(crate) engine: EngineUrl,
    /// Another engine of the same model, which loads the prompt.
    #[arg(long, group = "load", value_name = "URL")]
    pub(crate) second: Option<EngineUrl>,
    /// Empties the engine's own cache, for all of its users, and lets it load the prompt.
    #[arg(long, group = "load")]
    pub(crate) reset_cache: bool,
    /// Lets a restarted engine load the prompt of an earlier run, which has printed the value.
    #[arg(long, group = "load", value_name = "VALUE")]
    pub(crate) resume: Option<SavedPrompt>,
    /// Served name of the model. Default: the first one of the engine.
    #[arg(long, value_name = "NAME")]
    pub(crate) model: Option<String>,
    /// API key of the engines.
    #[arg(long, env = "HEARTH_ENGINE_API_KEY", hide_env_values = true, value_name = "KEY")]
    pub(crate) api_key: Option<String>,
}

/// The address of an engine's HTTP interface, without a path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct EngineUrl(String);

impl FromStr for EngineUrl {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let url = text.trim_end_matches('/').trim_end_matches("/v1");
        match url.strip_prefix("http://") {
            Some(host) if !host.is_empty() => Ok(Self(url.to_owned())),
            _ => Err(format!("{text:?} is not the address of an engine without TLS; write http://HOST:PORT")),
        }
    }
}

impl fmt::Display for EngineUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// What `verify` needs to know about a prompt that an engine has computed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SavedPrompt {
    /// The random number from which the tokens of the prompt are derived.
    pub(crate) seed: u64,
    /// Digest of the text that the engine has generated after the prompt.
    pub(crate) answer_digest: u64,
    /// Duration of the request that computed the prompt.
    pub(crate) computed_ms: u64,
}

impl FromStr for SavedPrompt {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let numbers: Result<Vec<u64>, _> =
            text.split('-').map(|digits| u64::from_str_radix(digits, 16)).collect();
        match numbers.as_deref() {
            Ok(&[seed, answer_digest, computed_ms]) => Ok(Self { seed, answer_digest, computed_ms }),
            _ => Err(format!("{text:?} is not a value that `hearth verify` has printed")),
        }
    }
}

impl fmt::Display for SavedPrompt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}-{:x}-{:x}", self.seed, self.answer_digest, self.computed_ms)
    }
}
