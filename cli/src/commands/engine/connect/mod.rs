//! `connect`: starts Claude Code or Codex with the settings for a gateway's model, in place of this process.
//!
//! All settings are variables and flags, so no user file changes. `models.rs` reads the gateway's models.

mod models;

use std::collections::BTreeMap;

use hearth_text::url::BaseUrl;
use serde_json::{Map, json};

use super::launch::{Launch, VariableValue};
use crate::args::{API_KEY_VARIABLE, Agent, ConnectArgs, OutputFormat};
use crate::exit::{BadRequest, ExitStatus};

/// The output limit is this fraction of the context window. Agents subtract their limit from the window, and Claude Code's
/// default of 32,000 tokens would leave a small window too little space for the conversation.
const WINDOW_PER_OUTPUT: usize = 10;
/// Claude Code's default output limit.
const OUTPUT_TOKENS_MAX: usize = 32_000;
/// Claude Code compacts a conversation this many tokens before its output limit would fill the window.
const CLAUDE_RESERVE_TOKENS: usize = 13_000;
/// Time for which an agent waits for the next event. By default it repeats a request that has waited in the gateway's queue
/// for some minutes, and the request loses its place.
const IDLE_TIMEOUT_MS: u32 = 1_800_000;
/// The variables with which Claude Code would call another provider, or send that provider's key to the gateway.
const CLAUDE_PROVIDER_VARIABLES: [&str; 8] = [
    "ANTHROPIC_API_KEY",
    "ANTHROPIC_CUSTOM_HEADERS",
    "CLAUDE_CODE_USE_ANTHROPIC_AWS",
    "CLAUDE_CODE_USE_ANTHROPIC_GOOGLE_CLOUD",
    "CLAUDE_CODE_USE_BEDROCK",
    "CLAUDE_CODE_USE_FOUNDRY",
    "CLAUDE_CODE_USE_MANTLE",
    "CLAUDE_CODE_USE_VERTEX",
];

/// What an agent must know about the gateway and its model.
struct AgentSettings {
    gateway: BaseUrl,
    has_key: bool,
    model: String,
    window_tokens: usize,
    output_tokens: usize,
}

/// Replaces this process by the agent, or prints its command.
pub(crate) async fn connect_agent(format: OutputFormat, args: ConnectArgs) -> anyhow::Result<ExitStatus> {
    let key = std::env::var(API_KEY_VARIABLE).ok().filter(|key| !key.is_empty());
    let model = models::choose(&args.gateway, key.as_deref(), args.model.as_deref()).await?;
    // A printed command has no escapes, so the name could control the terminal.
    if model.id.contains(hearth_text::name::is_unprintable) {
        return Err(BadRequest(format!("the model {:?} has control characters in its name", model.id)).into());
    }
    let Some(window_tokens) = args.context_tokens.or(model.max_model_len) else {
        let problem =
            format!("the gateway reports no context window for {:?}; add --context-tokens", model.id);
        return Err(BadRequest(problem).into());
    };
    let window_tokens_min = window_tokens_min(args.agent);
    if window_tokens < window_tokens_min {
        eprintln!(
            "hearth: warning: the context window of {:?} has {window_tokens} tokens, and this agent needs about \
             {window_tokens_min} for longer tasks; raise the engine's --max-model-len or --context-length",
            model.id
        );
    }

    let settings = AgentSettings {
        gateway: args.gateway,
        has_key: key.is_some(),
        model: model.id,
        window_tokens,
        output_tokens: (window_tokens / WINDOW_PER_OUTPUT).clamp(1, OUTPUT_TOKENS_MAX),
    };
    let mut launch = match args.agent {
        Agent::Claude => settings.claude_code(),
        Agent::Codex => settings.codex(),
    };
    launch.words.extend(args.arguments);
    if args.dry_run {
        return launch.print(format);
    }
    Err(launch.exec("install the agent, or add --dry-run and run the printed command where it is installed"))
}

/// Returns the smallest context window that holds an agent's instructions, its reserve for compaction and a few files.
fn window_tokens_min(agent: Agent) -> usize {
    match agent {
        Agent::Claude => 32_000,
        Agent::Codex => 24_000,
    }
}

impl AgentSettings {
    /// *Source*: the variables and flags of Claude Code 2.1.
    fn claude_code(&self) -> Launch {
        // The fixed reserve would leave a small window so little space that Claude Code gives up after a few compactions. A
        // larger stated window shrinks the reserve to the output limit. If a prompt is then too long, the gateway's error also
        // leads to a compaction.
        let stated_window_tokens =
            self.window_tokens + CLAUDE_RESERVE_TOKENS.saturating_sub(self.output_tokens);
        let limits = [
            ("CLAUDE_CODE_MAX_CONTEXT_TOKENS", stated_window_tokens.to_string()),
            ("CLAUDE_CODE_MAX_OUTPUT_TOKENS", self.output_tokens.to_string()),
        ];
        let texts = [
            ("ANTHROPIC_BASE_URL", self.gateway.to_string()),
            ("ANTHROPIC_MODEL", self.model.clone()),
            // Subagents and background requests ask for these models.
            ("ANTHROPIC_DEFAULT_HAIKU_MODEL", self.model.clone()),
            ("ANTHROPIC_DEFAULT_OPUS_MODEL", self.model.clone()),
            ("ANTHROPIC_DEFAULT_SONNET_MODEL", self.model.clone()),
            ("CLAUDE_CODE_GATEWAY_HINT_HEADERS", "1".into()),
            ("CLAUDE_STREAM_IDLE_TIMEOUT_MS", IDLE_TIMEOUT_MS.to_string()),
            // Without this, a provider or a key in the user's `settings.json` would replace the gateway's.
            ("CLAUDE_CODE_PROVIDER_MANAGED_BY_HOST", "1".into()),
            // Disables telemetry and error reports, which would leave the user's network.
            ("CLAUDE_CODE_DISABLE_NONESSENTIAL_TRAFFIC", "1".into()),
        ];
        let mut variables = BTreeMap::from(texts.map(|(name, text)| (name, VariableValue::Text(text))));
        // The user's own `--settings` would replace the flag below.
        variables.extend(limits.clone().map(|(name, text)| (name, VariableValue::Text(text))));
        // Without a token, Claude Code would send the user's login to the gateway.
        let token = if self.has_key {
            VariableValue::CopyOf(API_KEY_VARIABLE)
        } else {
            VariableValue::Text("none".into())
        };
        variables.insert("ANTHROPIC_AUTH_TOKEN", token);
        // A printed command may run in another environment, so even those that are not set here are cleared.
        variables.extend(CLAUDE_PROVIDER_VARIABLES.map(|name| (name, VariableValue::Text(String::new()))));
        // The variables in the user's `settings.json` replace those of the process, but not those of this flag.
        let settings =
            json!({ "env": Map::from_iter(limits.map(|(name, text)| (name.to_owned(), json!(text)))) });
        // The mode `auto` needs a check of commands that only Anthropic serves. This mode asks the user instead.
        let words = ["claude", "--permission-mode", "manual", "--settings", &settings.to_string()];
        Launch { words: words.map(String::from).into(), variables }
    }

    /// *Source*: the configuration keys of Codex 0.177.
    fn codex(&self) -> Launch {
        // Codex has no output limit. It compacts early enough to leave space for a tool's result and for the summary.
        let compaction_tokens = self.window_tokens.saturating_sub(2 * self.output_tokens);
        let mut values = vec![
            ("model", json!(self.model)),
            ("model_context_window", json!(self.window_tokens)),
            ("model_auto_compact_token_limit", json!(compaction_tokens)),
            // The reports about usage would leave the user's network.
            ("analytics.enabled", json!(false)),
            ("model_provider", json!("hearth")),
            ("model_providers.hearth.name", json!("Hearth")),
            ("model_providers.hearth.base_url", json!(format!("{}/v1", self.gateway))),
            ("model_providers.hearth.wire_api", json!("responses")),
            ("model_providers.hearth.stream_idle_timeout_ms", json!(IDLE_TIMEOUT_MS)),
        ];
        if self.has_key {
            values.push(("model_providers.hearth.env_key", json!(API_KEY_VARIABLE)));
        }
        let mut words = vec!["codex".to_owned()];
        for (key, value) in values {
            // These values in JSON are also valid in TOML.
            words.extend(["-c".to_owned(), format!("{key}={value}")]);
        }
        Launch { words, variables: BTreeMap::new() }
    }
}
