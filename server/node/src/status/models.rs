//! Engines and prompt token counts for each served model.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use hearth_proto::router::{PromptTokens, ServedModel};
use serde::{Serialize, Serializer};
use serde_json::json;

/// A served model under its first name.
#[derive(Clone, Debug, Serialize)]
pub struct ModelStatus {
    /// The served name.
    pub name: String,
    /// The name of its namespace.
    pub namespace: String,
    /// Running engines. Each data-parallel rank counts as one.
    pub engines: u32,
    /// Running engines that find only their own blocks.
    pub alone_engines: u32,
    /// Running engines that serve without Hearth.
    pub off_engines: u32,
    /// The prompt tokens of all its engines.
    #[serde(flatten)]
    pub tokens: TokenCounts,
}

/// Prompt token counts by source. They are unknown until an engine has reported to the current router.
#[derive(Clone, Copy, Debug, Default)]
pub struct TokenCounts(pub Option<PromptTokens>);

impl ModelStatus {
    /// Returns the models without their aliases. The one with the most prompt tokens comes first.
    pub(super) fn list(served: &[ServedModel]) -> Vec<Self> {
        let mut models = Vec::new();
        for model in served.iter().filter(|model| !model.is_alias) {
            models.push(Self {
                name: model.name.clone(),
                namespace: model.namespace.clone(),
                engines: model.engines,
                alone_engines: model.alone_engines,
                off_engines: model.off_engines,
                tokens: TokenCounts(model.tokens),
            });
        }
        models.sort_by_key(|model| Reverse(model.tokens.0.map(|tokens| tokens.total())));
        models
    }
}

impl TokenCounts {
    /// Sums the models' known token counts. The sum is unknown if every count is unknown.
    pub(super) fn sum(models: &[ModelStatus]) -> Self {
        let mut sum: Option<PromptTokens> = None;
        for tokens in models.iter().filter_map(|model| model.tokens.0) {
            sum.get_or_insert_default().add(&tokens);
        }
        Self(sum)
    }

    /// Returns the fraction of tokens that were not computed; `None` if there are no tokens.
    pub fn hit_rate(&self) -> Option<f64> {
        self.0?.hit_rate()
    }

    /// Returns the estimated prefill time that loads have saved; `None` if no engine has measured any.
    pub fn saved_ms(&self) -> Option<u64> {
        Some(self.0?.saved_ms).filter(|saved_ms| *saved_ms > 0)
    }
}

impl Serialize for TokenCounts {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let tokens = self.0;
        let fields = json!({
            "hit_rate": self.hit_rate(),
            "engine_tokens": tokens.map(|tokens| tokens.engine),
            "hearth_tokens": tokens.map(|tokens| tokens.hearth),
            "computed_tokens": tokens.map(|tokens| tokens.computed),
            "computed_tokens_by_cause": tokens.map(|tokens| BTreeMap::from(tokens.computed_by_cause())),
            "estimated_saved_ms": self.saved_ms(),
        });
        fields.serialize(serializer)
    }
}
