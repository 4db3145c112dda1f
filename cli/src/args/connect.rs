//! Arguments of `connect`.

use clap::builder::RangedU64ValueParser;
use clap::{Args, ValueEnum};
use hearth_daemon::settings::WithoutEcho;
use hearth_text::url::BaseUrl;

/// The variable with the key for the gateway. It has no flag, because other users of a host can read command lines.
pub(crate) const API_KEY_VARIABLE: &str = "HEARTH_API_KEY";

#[derive(Debug, Args)]
#[command(after_help = "If the gateway has API keys, set HEARTH_API_KEY to yours.\n\n\
    Examples:\n  hearth connect claude\n  \
    hearth connect codex --gateway https://llm.example.com:7500 -- exec \"Fix the failing test\"\n  \
    hearth connect claude --model Qwen/Qwen3-8B --dry-run")]
pub(crate) struct ConnectArgs {
    /// The agent to start. `claude` is Claude Code.
    #[arg(value_enum)]
    pub(crate) agent: Agent,
    /// Address of hearth-gateway.
    #[arg(long, default_value = "http://127.0.0.1:7500", value_parser = WithoutEcho(parse_gateway_url), value_name = "URL")]
    pub(crate) gateway: BaseUrl,
    /// Name of the model. Default: the gateway's only model.
    #[arg(long, value_name = "NAME")]
    pub(crate) model: Option<String>,
    /// Size of the context window. Default: the one that the gateway reports.
    #[arg(long, value_parser = RangedU64ValueParser::<usize>::new().range(1..=u64::from(u32::MAX)), value_name = "TOKENS")]
    pub(crate) context_tokens: Option<usize>,
    /// Prints the command instead of starting it.
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Your own arguments for the agent.
    #[arg(last = true)]
    pub(crate) arguments: Vec<String>,
}

fn parse_gateway_url(text: &str) -> Result<BaseUrl, String> {
    text.parse().map_err(|fix| format!("{fix}; if the gateway has API keys, set {API_KEY_VARIABLE} to yours"))
}

/// An agent for which Hearth has settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Agent {
    Claude,
    Codex,
}
