//! The settings for requests, which can change while the gateway runs.

use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use rustls::sign::CertifiedKey;

use crate::protocols::MediaHost;
use crate::tenants::Tenants;

/// The settings that apply to each request.
#[derive(Default, Clone)]
pub struct Policy {
    /// How engines order requests by priority.
    pub priority_order: PriorityOrder,
    /// Other names of models. The first one that matches applies.
    pub aliases: Vec<ModelAlias>,
    /// Fields of requests that engines receive besides the known ones.
    pub passed_fields: Vec<String>,
    /// The hosts from which engines may fetch media.
    pub media_hosts: Vec<MediaHost>,
    /// Whether the gateway changes conversations so that their prompts stay valid and keep their prefixes.
    pub rewrites: bool,
    /// The share of the store's capacity that all tenants together may retain.
    pub retained_percent: f64,
    /// Longest time for which a request waits for an engine.
    pub wait_limit: Duration,
    /// The tenants, with their keys and limits.
    pub tenants: Tenants,
    /// Digests of the keys with which `/metrics` shows model and engine names.
    pub metrics_keys: Vec<blake3::Hash>,
    /// The certificate for clients, if they use TLS.
    pub certificate: Option<Arc<CertifiedKey>>,
}

impl Policy {
    /// Whether `/metrics` shows model and engine names to a caller with this API key. On a gateway that requires no keys,
    /// every caller sees them.
    pub fn may_read_names(&self, key: &str) -> bool {
        !self.tenants.have_keys() || self.metrics_keys.contains(&blake3::hash(key.as_bytes()))
    }
}

/// How an engine interprets `priority` in requests.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum PriorityOrder {
    /// As SGLang reports it; lower numbers first for other engines.
    #[default]
    Auto,
    /// The engine receives no priorities.
    Off,
    /// Lower numbers first: vLLM with `--scheduling-policy priority`.
    LowerFirst,
    /// Higher numbers first: SGLang with `--enable-priority-scheduling`.
    HigherFirst,
}

/// Other names for a model, written as `PATTERN=MODEL`. A `*` in the pattern stands for any text.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ModelAlias {
    pattern: String,
    model: String,
}

impl ModelAlias {
    /// Returns the model name if `name` matches the pattern.
    pub fn resolve(&self, name: &str) -> Option<&str> {
        if self.matches(name) { Some(&self.model) } else { None }
    }

    /// Whether the whole `name` matches the pattern, in which each `*` stands for any text.
    fn matches(&self, name: &str) -> bool {
        let Some((prefix, after_first_star)) = self.pattern.split_once('*') else {
            return name == self.pattern;
        };
        let Some(mut rest) = name.strip_prefix(prefix) else { return false };

        let mut texts = after_first_star.split('*');
        let suffix = texts.next_back().unwrap_or_default();
        // The texts between the stars must occur in their order.
        for text in texts {
            let Some((_, after_text)) = rest.split_once(text) else { return false };
            rest = after_text;
        }
        rest.ends_with(suffix)
    }
}

impl FromStr for ModelAlias {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.split_once('=').map(|(pattern, model)| (pattern.trim(), model.trim())) {
            Some((pattern, model)) if !pattern.is_empty() && !model.is_empty() => {
                Ok(Self { pattern: pattern.into(), model: model.into() })
            }
            _ => Err(format!("{text:?} is not an alias; write PATTERN=MODEL, such as *haiku*=small")),
        }
    }
}
