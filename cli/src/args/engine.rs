//! Arguments of `engine-config`.

use clap::{Args, Subcommand, ValueEnum};

#[derive(Debug, Subcommand)]
pub(crate) enum EngineCommand {
    /// Prints the flags for `vllm serve`. The Python package `hearth-kv` must be installed with vLLM.
    Vllm(VllmArgs),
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
    /// Name under which the engine is registered with the cluster's router. The engine reports to it how
    /// fast it loads blocks.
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
    /// Port at which the engine publishes events about its cached blocks. The next port serves a replay of
    /// missed events.
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..u16::MAX.into()), value_name = "PORT")]
    pub(crate) kv_events_port: Option<u16>,
}
