//! A model with its engines, and what their checks have found.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::engines::{Engine, EngineTraits, is_called};
use crate::model::{Model, Rewrites, TemplateCheck};
use crate::placement::Placement;

/// Time for which requests expect a successor of an engine that has left. Large models take ten minutes to start.
const REPLACEMENT_TIME: Duration = Duration::from_secs(900);

/// A model, or one of its LoRA adapters, with its engines.
#[derive(Clone)]
pub struct ServedModel {
    /// The name in requests.
    pub name: String,
    /// The base model's name for an adapter; otherwise the model's own name.
    pub base: String,
    /// The tokenizer and the chat template, if they predict the prompts of an engine.
    pub files: Option<Arc<Model>>,
    /// The message rewrites that the engines' templates need.
    pub rewrites: Rewrites,
    /// Chooses one of the model's engines for each request.
    pub placement: Arc<Placement>,
    /// The smallest context window of the engines in tokens, if they report one.
    pub context_tokens: Option<usize>,
    pub(super) engines: Vec<EngineServing>,
    pub(super) departed: Vec<DepartedEngine>,
}

/// An engine of a model that has left the settings.
#[derive(Clone)]
pub(super) struct DepartedEngine {
    pub(super) name: String,
    pub(super) at: Instant,
}

impl DepartedEngine {
    /// Whether a successor of the engine is still expected.
    pub(super) fn is_recent(&self) -> bool {
        self.at.elapsed() < REPLACEMENT_TIME
    }
}

/// A model on one engine.
#[derive(Clone)]
pub(super) struct EngineServing {
    pub(super) engine: Arc<Engine>,
    pub(super) name: String,
    pub(super) base: String,
    pub(super) check: Arc<TemplateCheck>,
    pub(super) context_tokens: Option<usize>,
}

impl PartialEq for EngineServing {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.engine, &other.engine)
            && Arc::ptr_eq(&self.check, &other.check)
            && (&self.name, &self.base, self.context_tokens)
                == (&other.name, &other.base, other.context_tokens)
    }
}

impl EngineServing {
    /// Logs advice if this engine's prompts or context window differ from another engine's for the same model.
    fn advise_on_differences(&self, other: &Self) {
        let are_comparable = self.check.can_tokenize() && other.check.can_tokenize();
        if are_comparable && self.check.engine_tokens != other.check.engine_tokens {
            self.engine.advise(
                "the engine renders prompts differently from another engine of its model, so their outputs differ and they \
                 share no blocks; give all of them the same --chat-template",
            );
        }
        if self.context_tokens != other.context_tokens {
            self.engine.advise(
                "the engines of this model have different context windows; clients see the smallest one, \
                 and longer prompts go to the engines in which they fit",
            );
        }
    }
}

impl ServedModel {
    /// Builds the entry of a model from what its `engines` have reported. The list must not be empty. The model gets the
    /// rewrites that any engine needs, and the smallest context window. Differences between the engines are logged.
    pub(super) fn new(
        engines: Vec<EngineServing>,
        departed: Vec<DepartedEngine>,
        placement: Arc<Placement>,
    ) -> Self {
        let first = &engines[0];
        let mut rewrites = Rewrites::default();
        for serving in &engines {
            rewrites.extend(&serving.check.rewrites);
            serving.advise_on_differences(first);
        }
        Self {
            name: first.name.clone(),
            base: first.base.clone(),
            files: engines.iter().find_map(|serving| serving.check.files.clone()),
            rewrites,
            placement,
            context_tokens: engines.iter().filter_map(|serving| serving.context_tokens).min(),
            engines,
            departed,
        }
    }

    /// Whether this is a LoRA adapter of another model.
    pub fn is_adapter(&self) -> bool {
        self.name != self.base
    }

    pub(super) fn has_engine(&self, engine: &Arc<Engine>) -> bool {
        self.engines.iter().any(|serving| Arc::ptr_eq(&serving.engine, engine))
    }

    /// Whether an engine serves the model. Otherwise its engines have left, and requests wait for their successors.
    pub fn has_engines(&self) -> bool {
        !self.engines.is_empty()
    }

    /// Whether one of the `allowed` engines serves the model, or has done so recently. An empty list allows all.
    pub fn is_served_by(&self, allowed: &[String]) -> bool {
        if allowed.is_empty() {
            return true;
        }
        let current_names = self.engines.iter().map(|serving| &serving.engine.name);
        let departed_names = self.departed.iter().map(|engine| &engine.name);
        current_names.chain(departed_names).any(|engine| allowed.iter().any(|name| is_called(engine, name)))
    }

    /// Chooses the engine that tokenizes a prompt for the gateway: the least busy of the `allowed` engines that are
    /// available and serve `/tokenize`. An empty list allows all engines.
    pub fn tokenizing_engine(&self, allowed: &[String]) -> Option<&Arc<Engine>> {
        self.engines
            .iter()
            .filter(|serving| serving.check.can_tokenize())
            .map(|serving| &serving.engine)
            .filter(|engine| engine.is_available() && engine.is_among(allowed))
            .min_by_key(|engine| engine.request_count())
    }

    /// Whether no engine's template can turn reasoning off.
    pub fn always_reasons(&self) -> bool {
        self.engines.iter().all(|serving| serving.check.always_reasons)
    }

    /// Returns the traits of the engine with the most bytes per token, which determines how many tokens fit into Hearth.
    pub fn largest_traits(&self) -> Option<EngineTraits> {
        self.engines.iter().map(|serving| serving.engine.traits()).max_by_key(|traits| traits.token_bytes)
    }
}
