//! The chat template check: examines an engine's template, and compares it with the gateway's files.

use std::sync::Arc;

use serde_json::{Map, Value};
use tokio::runtime::Handle;

use super::rewrite::ProbeRenderer;
use super::{ChatInput, Model, Rewrites, probe};
use crate::engines::Engine;
use crate::protocols::ErrorKind;

/// Conversations, as for [`probe::messages`], whose tokens are compared. The last one has tools.
const COMPARED: [&str; 3] = ["user", "system user text user", "system user call result"];
/// The reasoning efforts above `low` in Anthropic's Messages API.
const HIGHER_EFFORTS: [&str; 4] = ["medium", "high", "xhigh", "max"];

/// What the gateway has learned about one model's prompts on one engine.
#[derive(Default)]
pub struct TemplateCheck {
    /// The files whose prompts equal those of the engine, or could not be compared with them.
    pub files: Option<Arc<Model>>,
    /// The engine's tokens for the compared conversations; `None` for those that it refuses. Empty without `/tokenize`.
    pub engine_tokens: Vec<Option<Arc<[u32]>>>,
    /// The changes of messages that the engine's template needs.
    pub rewrites: Rewrites,
    /// Whether the template refuses the effort `none`, or renders it like an effort with which the model reasons.
    pub always_reasons: bool,
    /// Whether the engine responded to all requests, so that repeating the check would give the same result.
    pub is_complete: bool,
}

impl PartialEq for TemplateCheck {
    fn eq(&self, other: &Self) -> bool {
        self.files.as_ref().map(Arc::as_ptr) == other.files.as_ref().map(Arc::as_ptr)
            && (&self.engine_tokens, &self.rewrites) == (&other.engine_tokens, &other.rewrites)
            && (self.always_reasons, self.is_complete) == (other.always_reasons, other.is_complete)
    }
}

impl TemplateCheck {
    /// Examines the chat template with which an engine serves the model `name`: finds the gateway's files that predict the
    /// engine's tokens, and the message rewrites that the template needs.
    ///
    /// `candidates` are the local template and tokenizer files that may belong to the model. The last one is the most
    /// probable.
    ///
    /// Blocks the thread for about 40 short requests to the engine.
    pub fn run(engine: &Engine, name: &str, candidates: &[Arc<Model>]) -> Self {
        let mut probe = EngineProbe { engine, model: name, runtime: Handle::current(), has_timed_out: false };
        let mut engine_tokens = Vec::new();
        for script in COMPARED {
            engine_tokens.push(probe.tokenize(&compared_input(script), &Map::new()));
        }

        let Some(first_prompt) = engine_tokens.iter().flatten().next() else {
            // The engine has tokenized no conversation, so nothing can be compared, and the most probable files are
            // used.
            let files = candidates.last().cloned();
            return Self {
                rewrites: Self::probe_files(files.as_deref()),
                files,
                engine_tokens: Vec::new(),
                always_reasons: false,
                is_complete: !probe.has_timed_out,
            };
        };
        let files = candidates.iter().rfind(|files| predicts_tokens(files, &engine_tokens)).cloned();

        // Finding the rewrites needs the text of prompts. If the engine cannot return text, the gateway renders them
        // from the files.
        let can_detokenize = probe.detokenize(first_prompt).is_some();
        let rewrites = if can_detokenize {
            Rewrites::by_probing(ProbeRenderer::Engine, |input| probe.render(&input))
        } else {
            Self::probe_files(files.as_deref())
        };

        // The reasoning effort test relies on `/tokenize`. SGLang derives additional template variables from a real request's
        // effort, but not in `/tokenize`, so the result would not apply to its requests.
        let always_reasons = if engine.traits().is_sglang { false } else { probe.always_reasons() };
        Self { files, engine_tokens, rewrites, always_reasons, is_complete: !probe.has_timed_out }
    }

    /// Returns the message rewrites for an engine that cannot return its prompt text. The gateway renders the test
    /// conversations itself, with the template in `files` if there is one. It adds the rewrites that any engine may need,
    /// whatever its template is.
    fn probe_files(files: Option<&Model>) -> Rewrites {
        let mut rewrites = match files {
            Some(files) => {
                Rewrites::by_probing(ProbeRenderer::Files, |input| files.render(input, &Map::new()).ok())
            }
            None => Rewrites::for_unknown_template(),
        };
        rewrites.extend(&Rewrites::for_unknown_engine());
        rewrites
    }

    /// Whether the engine serves `/tokenize`.
    pub fn can_tokenize(&self) -> bool {
        !self.engine_tokens.is_empty()
    }
}

/// Asks an engine for the prompts of test conversations. Each request blocks the thread.
struct EngineProbe<'a> {
    engine: &'a Engine,
    model: &'a str,
    runtime: Handle,
    /// Whether a request has timed out, or was refused by an overloaded engine.
    has_timed_out: bool,
}

impl EngineProbe<'_> {
    /// Tokenizes a conversation with the given request `fields`; `None` if the request fails.
    fn tokenize(&mut self, input: &ChatInput, fields: &Map<String, Value>) -> Option<Arc<[u32]>> {
        // The model is unavailable until its first check finishes, so one timeout skips the remaining requests.
        if self.has_timed_out {
            return None;
        }
        match self.runtime.block_on(self.engine.tokenize(self.model, &input.to_json(), fields)) {
            Ok(tokens) => Some(tokens),
            Err(error) => {
                self.has_timed_out |= error.kind == ErrorKind::Overloaded;
                None
            }
        }
    }

    /// Returns the text of tokens; `None` if the request fails.
    fn detokenize(&mut self, tokens: &[u32]) -> Option<String> {
        match self.runtime.block_on(self.engine.detokenize(self.model, tokens)) {
            Ok(text) => Some(text),
            Err(error) => {
                self.has_timed_out |= error.kind == ErrorKind::Overloaded;
                None
            }
        }
    }

    /// Returns the text of the engine's prompt for a conversation; `None` if a request fails.
    fn render(&mut self, input: &ChatInput) -> Option<String> {
        let tokens = self.tokenize(input, &Map::new())?;
        self.detokenize(&tokens)
    }

    /// Whether the template cannot turn reasoning off: it refuses the effort `none`, or renders it like another effort.
    ///
    /// Source: `_probe_disabled_thinking_effort` in vLLM's `entrypoints/anthropic/serving.py`.
    fn always_reasons(&mut self) -> bool {
        let with_effort_none = self.tokenize_with_effort("none");
        // For a model that always reasons, the gateway sends `low` in place of `none`. That helps only if the template
        // accepts `low`.
        let Some(with_low_effort) = self.tokenize_with_effort("low") else { return false };
        let Some(with_effort_none) = with_effort_none else { return true };
        if with_effort_none == with_low_effort {
            return true;
        }
        for effort in HIGHER_EFFORTS {
            let with_effort = self.tokenize_with_effort(effort);
            if with_effort.as_ref() == Some(&with_effort_none) {
                return true;
            }
        }
        false
    }

    /// Returns the tokens of one user message with a `reasoning_effort`; `None` if the request fails.
    fn tokenize_with_effort(&mut self, effort: &str) -> Option<Arc<[u32]>> {
        let fields = Map::from_iter([("reasoning_effort".into(), effort.into())]);
        self.tokenize(&compared_input("user"), &fields)
    }
}

/// Builds the test conversation that a `script` such as `user call result` describes (see [`probe::messages`]). The
/// conversation defines a tool only if it calls one.
fn compared_input(script: &str) -> ChatInput {
    let tools = if script.contains("call") { probe::tools() } else { Vec::new() };
    ChatInput { messages: probe::messages(script), tools }
}

/// Whether the files yield the engine's tokens for each of the [`COMPARED`] conversations that the engine accepts.
fn predicts_tokens(files: &Model, engine_tokens: &[Option<Arc<[u32]>>]) -> bool {
    for (script, expected) in COMPARED.iter().zip(engine_tokens) {
        let Some(expected) = expected else { continue };
        let Ok(text) = files.render(compared_input(script), &Map::new()) else { return false };
        let Ok(predicted) = files.tokenizer.encode_uncached(&text) else { return false };
        if predicted != *expected {
            return false;
        }
    }
    true
}
