//! Arguments of `size`.

use std::path::PathBuf;

use clap::builder::RangedI64ValueParser;
use clap::{ArgGroup, Args, ValueHint, value_parser};
use hearth_daemon::settings::path_value;
use hearth_proto::limits::{NODES_MAX, REPLICAS_MAX};
use hearth_text::duration::{self, TimeUnit};

/// The arguments that describe a workload. Each of them needs the sessions, their length and a model.
const WORKLOAD_ARGS: [&str; 18] = [
    "sessions",
    "context_tokens",
    "retention_seconds",
    "session_seconds",
    "turn_seconds",
    "reload_percent",
    "memory_percent",
    "nodes",
    "cpus",
    "replicas",
    "block_tokens",
    "model_config",
    "layers",
    "kv_heads",
    "head_size",
    "bytes_per_token",
    "value_bytes",
    "tensor_parallel",
];

#[derive(Debug, Args)]
#[command(
    after_help = "Without a workload, the command asks a running cluster which hit rate its traffic would have\n\
    with a quarter to four times the capacity.\n\nExamples:\n  \
    hearth size\n  \
    hearth size --model-config config.json --sessions 200 --context-tokens 64000 --nodes 8\n  \
    hearth size --layers 80 --kv-heads 8 --head-size 128 --sessions 50 --context-tokens 32000"
)]
#[command(group = ArgGroup::new("workload").multiple(true).args(WORKLOAD_ARGS)
    .requires_all(["sessions", "context_tokens", "source"]))]
pub(crate) struct SizeArgs {
    /// Number of sessions that are active at the same time.
    #[arg(long, value_parser = positive(), value_name = "N")]
    sessions: Option<u32>,
    /// Mean final session length, excluding the prefix that all sessions share.
    #[arg(long, value_parser = positive(), value_name = "TOKENS")]
    context_tokens: Option<u32>,
    /// How long a session's blocks are kept after the session ends.
    #[arg(long, default_value_t = 3_600, value_parser = duration::whole(TimeUnit::Seconds, 0..=u32::MAX), value_name = "SECONDS")]
    pub(crate) retention_seconds: u32,
    /// Mean duration of a session.
    #[arg(long, default_value_t = 1_800, value_parser = duration::whole(TimeUnit::Seconds, 1..=u32::MAX), value_name = "SECONDS")]
    pub(crate) session_seconds: u32,
    /// Mean time between two requests of a session.
    #[arg(long, default_value_t = 30, value_parser = duration::whole(TimeUnit::Seconds, 1..=u32::MAX), value_name = "SECONDS")]
    pub(crate) turn_seconds: u32,
    /// Share of requests whose context the engine no longer has, and loads from Hearth.
    #[arg(long, default_value_t = 25, value_parser = value_parser!(u8).range(0..=100), value_name = "PERCENT")]
    pub(crate) reload_percent: u8,
    /// Share of active sessions that fits in node memory. The others are read from disk.
    #[arg(long, default_value_t = 25, value_parser = value_parser!(u8).range(0..=100), value_name = "PERCENT")]
    pub(crate) memory_percent: u8,
    /// Number of nodes.
    #[arg(long, default_value_t = 3, value_parser = positive().range(1..=NODES_MAX as i64), value_name = "N")]
    pub(crate) nodes: u32,
    /// Processors per host. A node runs threads on all of them.
    #[arg(long, default_value_t = 192, value_parser = positive(), value_name = "N")]
    pub(crate) cpus: u32,
    /// Copies of each block.
    #[arg(long, default_value_t = 1, value_parser = positive().range(1..=i64::from(REPLICAS_MAX)), value_name = "N")]
    pub(crate) replicas: u32,
    /// Tokens per block, such as SGLang's --page-size. The default is one vLLM segment.
    #[arg(long, value_parser = positive(), value_name = "TOKENS")]
    pub(crate) block_tokens: Option<u32>,
    #[command(flatten)]
    pub(crate) model: ModelArgs,
}

impl SizeArgs {
    /// Whether the arguments describe a workload. Without one, the command asks a running cluster.
    pub(crate) fn has_workload(&self) -> bool {
        self.sessions.is_some()
    }

    /// Returns `--sessions` of a workload.
    pub(crate) fn sessions(&self) -> u32 {
        self.sessions.expect("clap requires --sessions for a workload")
    }

    /// Returns `--context-tokens` of a workload.
    pub(crate) fn context_tokens(&self) -> u32 {
        self.context_tokens.expect("clap requires --context-tokens for a workload")
    }
}

#[derive(Debug, Args)]
#[command(next_help_heading = "Model")]
#[command(group = ArgGroup::new("source").args(["model_config", "layers", "bytes_per_token"]))]
pub(crate) struct ModelArgs {
    /// The model's config.json, in Hugging Face format.
    #[arg(long, value_hint = ValueHint::FilePath, value_parser = path_value(), value_name = "FILE")]
    pub(crate) model_config: Option<PathBuf>,
    /// Number of layers, instead of --model-config.
    #[arg(long, requires_all = ["kv_heads", "head_size"], value_parser = positive(), value_name = "N")]
    pub(crate) layers: Option<u32>,
    /// Number of key and value heads in a layer.
    #[arg(long, conflicts_with_all = ["model_config", "bytes_per_token"], value_parser = positive(), value_name = "N")]
    pub(crate) kv_heads: Option<u32>,
    /// Dimension of a head.
    #[arg(long, conflicts_with_all = ["model_config", "bytes_per_token"], value_parser = positive(), value_name = "N")]
    pub(crate) head_size: Option<u32>,
    /// Measured size of a token on all ranks together, instead of a shape.
    #[arg(long, conflicts_with = "value_bytes", value_parser = hearth_text::size::parse_bytes, value_name = "SIZE")]
    pub(crate) bytes_per_token: Option<u64>,
    /// Size of an end-of-prompt snapshot on all ranks together, for a model with states or sliding windows.
    #[arg(long, default_value = "0", value_parser = hearth_text::size::parse_bytes, value_name = "SIZE")]
    pub(crate) snapshot_bytes: u64,
    /// Size of a number in the KV cache: 2 for bfloat16 and float16, 1 for FP8.
    #[arg(long, default_value_t = 2, value_parser = value_parser!(u8).range(1..=4), value_name = "BYTES")]
    pub(crate) value_bytes: u8,
    /// Tensor-parallel ranks per engine. Each distinct shard is a separate block.
    #[arg(long, default_value_t = 1, value_parser = positive(), value_name = "N")]
    pub(crate) tensor_parallel: u32,
}

/// Returns a parser that refuses zero.
fn positive() -> RangedI64ValueParser<u32> {
    value_parser!(u32).range(1..)
}
