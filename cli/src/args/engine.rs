//! Arguments of `run`, `engine-config` and `verify`.

use std::fmt;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::str::FromStr;

use clap::builder::BoolishValueParser;
use clap::{Args, ValueEnum, ValueHint, value_parser};
use hearth_proto::limits::CALL_DEADLINE_MS_MAX;
use hearth_text::duration::{self, TimeUnit};
use hearth_text::list::{self, CommaList};
use hearth_text::size;
use hearth_text::url::BaseUrl;

#[derive(Debug, Args)]
#[command(override_usage = "hearth run [OPTIONS] -- <COMMAND>...")]
#[command(after_help = "Examples:\n  hearth run -- vllm serve Qwen/Qwen3-8B\n  \
    hearth run --load-timeout-ms 500 -- sglang serve Qwen/Qwen3-8B\n  \
    hearth run --kv-events-port 5557 -- python -m dynamo.vllm --model Qwen/Qwen3-8B\n  \
    hearth run --dry-run --host-memory 64GiB -- vllm serve Qwen/Qwen3-8B")]
pub(crate) struct RunArgs {
    /// The command of the engine, with your own flags. Its environment needs the Python package hearth-kv.
    #[arg(required = true, trailing_var_arg = true, value_hint = ValueHint::CommandWithArguments)]
    pub(crate) command: Vec<String>,
    /// Prints the command instead of starting it.
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// The engine to which the command passes its arguments, if it is a script of your own.
    #[arg(long, value_enum)]
    pub(crate) engine: Option<Engine>,
    #[command(flatten)]
    pub(crate) settings: EngineSettings,
}

#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  hearth engine-config vllm -o json\n  hearth engine-config sglang --linker"
)]
pub(crate) struct EngineConfigArgs {
    /// The engine that receives the flags. `dynamo` is Dynamo's vLLM worker.
    #[arg(value_enum)]
    pub(crate) engine: Engine,
    #[command(flatten)]
    pub(crate) settings: EngineSettings,
}

/// An engine for which Hearth can generate flags.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Engine {
    Vllm,
    Sglang,
    Dynamo,
}

const SHARING: &str = "Sharing";
const ROUTING: &str = "Routing";
const TIMEOUTS: &str = "Timeouts";
const VLLM: &str = "vLLM";
const SGLANG: &str = "SGLang";
const GPU: &str = "GPU transfers (vLLM without --host-memory, SGLang with --linker)";

// The adapters in the Python package have the defaults, so a setting without a value is left out of the flags.
#[derive(Debug, Args)]
pub(crate) struct EngineSettings {
    /// Only engines with the same value share blocks. It names weights whose files Hearth cannot read, such as those in a
    /// bucket.
    #[arg(long, env = "HEARTH_REVISION", help_heading = SHARING, value_name = "NAME")]
    pub(crate) revision: Option<String>,
    /// Training run name. Engines in the same run share blocks while they have the same weight version.
    #[arg(long, env = "HEARTH_RUN", help_heading = SHARING, value_name = "NAME")]
    pub(crate) run: Option<String>,
    /// Additional engine settings and variables that do not affect blocks, separated by commas. A wrong entry causes wrong
    /// answers.
    #[arg(long, env = "HEARTH_HARMLESS", help_heading = SHARING, value_parser = list::of(String::from_str), value_name = "NAME")]
    pub(crate) harmless: Option<Vec<CommaList<String>>>,

    /// Publishes the engine's KV events for another router, such as Dynamo's. Hearth's router needs no port. The events have
    /// the tokens of all prompts and no authentication, so the default address is 127.0.0.1. The engine replays them at the
    /// port 16 above, and each data-parallel rank adds its number to both.
    #[arg(long, env = "HEARTH_KV_EVENTS_PORT", help_heading = ROUTING, value_name = "[ADDRESS:]PORT")]
    #[arg(value_parser = parse_events_address)]
    pub(crate) kv_events_port: Option<SocketAddrV4>,
    /// Engine name in router responses. Default: its address and serving port.
    #[arg(long, env = "HEARTH_INSTANCE", help_heading = ROUTING, value_name = "NAME")]
    pub(crate) instance: Option<String>,
    /// Makes the engine serve requests by their priority, and not in the order of their arrival.
    #[arg(long, env = "HEARTH_PRIORITY", help_heading = ROUTING, value_parser = BoolishValueParser::new())]
    pub(crate) priority: bool,

    /// Longest wait for the list of stored blocks. Default: 100.
    #[arg(long, env = "HEARTH_LOOKUP_TIMEOUT_MS", help_heading = TIMEOUTS, value_parser = parse_timeout_ms, value_name = "MS")]
    pub(crate) lookup_timeout_ms: Option<u64>,
    /// Longest wait for blocks while none arrives. The engine then computes the missing ones. Default: 2000.
    #[arg(long, env = "HEARTH_LOAD_TIMEOUT_MS", help_heading = TIMEOUTS, value_parser = parse_timeout_ms, value_name = "MS")]
    pub(crate) load_timeout_ms: Option<u64>,
    /// Longest time to store a block. No request waits for it. Default: 10000.
    #[arg(long, env = "HEARTH_SAVE_TIMEOUT_MS", help_heading = TIMEOUTS, value_parser = parse_timeout_ms, value_name = "MS")]
    pub(crate) save_timeout_ms: Option<u64>,

    /// Size of vLLM's host memory cache. Hearth becomes the tier below it.
    #[arg(long, env = "HEARTH_HOST_MEMORY", help_heading = VLLM, value_parser = parse_size, value_name = "SIZE")]
    pub(crate) host_memory: Option<u64>,
    /// Engine role if prefill and decode run on separate engines. NIXL or your own connector transfers a request's blocks
    /// between them, and only prefill engines store blocks in Hearth.
    #[arg(long, env = "HEARTH_ROLE", help_heading = VLLM, value_enum)]
    pub(crate) role: Option<EngineRole>,

    /// Moves pages directly between the GPU and Hearth through SGLang's external linker, in place of HiCache. Not for
    /// models with sliding windows or states, or with a draft model.
    #[arg(long, env = "HEARTH_LINKER", help_heading = SGLANG, value_parser = BoolishValueParser::new())]
    pub(crate) linker: bool,
    /// Smallest number of tokens that HiCache loads. Default: 256.
    #[arg(long, env = "HEARTH_PREFETCH_THRESHOLD", help_heading = SGLANG, value_name = "TOKENS")]
    pub(crate) prefetch_threshold: Option<u32>,
    /// Time that HiCache lets a request wait for its pages. Default: 0.1.
    #[arg(long, env = "HEARTH_PREFETCH_TIMEOUT_BASE", help_heading = SGLANG)]
    #[arg(value_parser = parse_seconds, value_name = "SECONDS")]
    pub(crate) prefetch_timeout_base: Option<f64>,
    /// Further time for each 1,024 tokens. Default: 0.1.
    #[arg(long, env = "HEARTH_PREFETCH_TIMEOUT_PER_KI_TOKEN", help_heading = SGLANG)]
    #[arg(value_parser = parse_seconds, value_name = "SECONDS")]
    pub(crate) prefetch_timeout_per_ki_token: Option<f64>,

    /// Usual length of a stored segment. Only engines with the same length share blocks. Default: 256.
    #[arg(long, env = "HEARTH_SEGMENT_TOKENS", help_heading = GPU, value_name = "TOKENS")]
    #[arg(value_parser = value_parser!(u32).range(1..))]
    pub(crate) segment_tokens: Option<u32>,
    /// Limit of each worker's pinned host memory. Default: 4GiB.
    #[arg(long, env = "HEARTH_STAGING_BYTES", help_heading = GPU, value_parser = parse_size, value_name = "SIZE")]
    pub(crate) staging_bytes: Option<u64>,
    /// `portable` turns the GPU transport off. Default: auto.
    #[arg(long, env = "HEARTH_GPU_TRANSPORT", help_heading = GPU, value_parser = ["auto", "portable"], value_name = "MODE")]
    pub(crate) gpu_transport: Option<String>,
    /// GPU memory of each worker for the GPU transport. Default: 256MiB.
    #[arg(long, env = "HEARTH_RING_BYTES", help_heading = GPU, value_parser = parse_size, value_name = "SIZE")]
    pub(crate) ring_bytes: Option<u64>,
}

/// The phase of requests that an engine computes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum EngineRole {
    Prefill,
    Decode,
}

/// Parses `[ADDRESS:]PORT`. The publishers of the engines support only IPv4.
fn parse_events_address(text: &str) -> Result<SocketAddrV4, &'static str> {
    let text = text.trim();
    let address = match text.parse() {
        Ok(port) => Some(SocketAddrV4::new(Ipv4Addr::LOCALHOST, port)),
        Err(_) => text.parse().ok(),
    };
    address
        .filter(|address| address.port() != 0)
        .ok_or("write a port such as 5557, or an IPv4 address and a port such as 10.0.0.7:5557")
}

fn parse_timeout_ms(text: &str) -> Result<u64, String> {
    duration::whole(TimeUnit::Milliseconds, 1..=CALL_DEADLINE_MS_MAX)(text)
}

fn parse_size(text: &str) -> Result<u64, String> {
    match size::parse(text)? {
        0 => Err("use a size above 0".into()),
        bytes => Ok(bytes),
    }
}

fn parse_seconds(text: &str) -> Result<f64, String> {
    Ok(duration::parse(text, TimeUnit::Seconds)?.as_secs_f64())
}

#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  hearth verify http://10.0.0.7:8000 --second http://10.0.0.8:8000\n  \
    hearth verify http://10.0.0.7:8000\n\nExit status 1: a step failed.")]
pub(crate) struct VerifyArgs {
    /// The engine that computes a new prompt.
    #[arg(value_parser = parse_engine_url, value_name = "ENGINE_URL")]
    pub(crate) engine: BaseUrl,
    /// Another engine of the same model, which loads the prompt.
    #[arg(long, group = "load", value_parser = parse_engine_url, value_name = "URL")]
    pub(crate) second: Option<BaseUrl>,
    /// Resets the engine's prefix cache, for all its users, so that the engine has to load the prompt.
    #[arg(long, group = "load")]
    pub(crate) reset_cache: bool,
    /// Lets a restarted engine load the prompt of an earlier run, which has printed the value.
    #[arg(long, group = "load", value_name = "VALUE")]
    pub(crate) resume: Option<SavedPrompt>,
    /// Served model name. Default: the engine's first model.
    #[arg(long, value_name = "NAME")]
    pub(crate) model: Option<String>,
    /// API key of the engines.
    #[arg(long, env = "HEARTH_ENGINE_API_KEY", hide_env_values = true, value_name = "KEY")]
    pub(crate) api_key: Option<String>,
}

/// Parses the URL of an engine. The commands call engines without TLS.
pub(crate) fn parse_engine_url(text: &str) -> Result<BaseUrl, &'static str> {
    let url = text.parse::<BaseUrl>().ok().filter(|url| !url.has_tls());
    url.ok_or("this is not the address of an engine without TLS; write http://HOST:PORT")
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
            _ => Err(format!("{text:?} is not a value printed by `hearth verify`")),
        }
    }
}

impl fmt::Display for SavedPrompt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}-{:x}-{:x}", self.seed, self.answer_digest, self.computed_ms)
    }
}
