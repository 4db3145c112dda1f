//! The settings for requests, which can change while the gateway runs.

use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use rustls::sign::CertifiedKey;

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
    /// Whether the gateway changes conversations so that their prompts stay valid and keep their prefixes.
    pub rewrites: bool,
    /// The share of the store's capacity that all tenants together may retain.
    pub retained_percent: f64,
    /// Longest time for which a request waits for an engine.
    pub wait_limit: Duration,
    /// The tenants, with their keys and limits.
    pub tenants: Tenants,
    /// Digests of the keys with which `/metrics` shows the names of models and engines.
    pub metrics_keys: Vec<blake3::Hash>,
    /// The certificate for clients, if they use TLS.
    pub certificate: Option<Arc<CertifiedKey>>,
}

impl Policy {
    /// Whether the owner of a key may read the names in metrics.
    pub fn may_read_names(&self, key: &str) -> bool {
        !self.tenants.have_keys() || self.metrics_keys.contains(&blake3::hash(key.as_bytes()))
    }
}

/// The meaning of `priority` in the requests of an engine.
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
    /// Returns the name of the model if `name` matches the pattern.
    pub fn resolve(&self, name: &str) -> Option<&str> {
        let mut parts = self.pattern.split('*');
        let rest = name.strip_prefix(parts.next()?)?;
        let Some(last) = parts.next_back() else { return rest.is_empty().then_some(&self.model) };
        let rest = parts.try_fold(rest, |rest, part| Some(rest.split_once(part)?.1))?;
        rest.ends_with(last).then_some(&self.model)
    }
}

impl FromStr for ModelAlias {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parts = text.split_once('=').filter(|(pattern, model)| !pattern.is_empty() && !model.is_empty());
        let (pattern, model) = parts
            .ok_or_else(|| format!("{text:?} is no alias; write PATTERN=MODEL, such as *haiku*=small"))?;
        Ok(Self { pattern: pattern.into(), model: model.into() })
    }
}
