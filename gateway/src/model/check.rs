//! The examination of an engine's chat template, and its comparison with the gateway's files.

use std::cell::Cell;
use std::sync::Arc;

use serde_json::{Map, Value};

use super::{ChatInput, Model, Rewrites, probe};
use crate::engines::Engine;
use crate::protocols::ErrorKind;

/// Conversations, as for [`probe::messages`], whose tokens are compared. The last one has tools.
const COMPARED: [&str; 3] = ["user", "system user text user", "system user call result"];
/// The efforts of Messages above `low`.
const HIGHER_EFFORTS: [&str; 4] = ["medium", "high", "xhigh", "max"];

/// What the gateway has learned about the prompts of one model on one engine.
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
    /// Whether the engine has answered all questions, so that a repetition would have the same result.
    pub is_complete: bool,
}

impl TemplateCheck {
    /// Examines the template with which an engine serves the model `name`. `candidates` are the files that may belong to the
    /// model; the last one is the most probable.
    ///
    /// Blocks the thread for about 40 short requests to the engine.
    pub fn run(engine: &Engine, name: &str, candidates: &[Arc<Model>]) -> Self {
        let (runtime, fields, is_complete) = (tokio::runtime::Handle::current(), Map::new(), Cell::new(true));
        let ask_with = |input: &ChatInput, fields: &Map<String, Value>| {
            // After one timeout the others are skipped, because the model is unavailable until its first check ends.
            let tokens = is_complete
                .get()
                .then(|| runtime.block_on(engine.tokenize(name, &input.to_json(), fields)))?;
            tokens.inspect_err(|error| is_complete.set(error.kind != ErrorKind::Overloaded)).ok()
        };
        let ask = |input: &ChatInput| ask_with(input, &fields);
        let compared = |script: &str| ChatInput {
            messages: probe::messages(script),
            tools: if script.contains("call") { probe::tools() } else { Vec::new() },
        };
        let mut engine_tokens: Vec<_> = COMPARED.iter().map(|script| ask(&compared(script))).collect();
        let Some(first) = engine_tokens.iter().flatten().next().cloned() else {
            engine_tokens.clear();
            let files = candidates.last().cloned();
            let rewrites = Self::probe_files(files.as_deref());
            return Self {
                files,
                engine_tokens,
                rewrites,
                always_reasons: false,
                is_complete: is_complete.get(),
            };
        };
        let is_equal = |files: &&Arc<Model>| {
            let mut pairs = COMPARED.iter().zip(&engine_tokens);
            pairs.all(|(script, expected)| {
                let predicted =
                    files.render(compared(script), &fields).and_then(|text| files.tokenize(&text, ""));
                expected.is_none() || predicted.ok() == *expected
            })
        };
        let files = candidates.iter().rfind(is_equal).cloned();
        let text_of = |tokens: &[u32]| {
            let text = runtime.block_on(engine.detokenize(name, tokens));
            text.inspect_err(|error| is_complete.set(error.kind != ErrorKind::Overloaded)).ok()
        };
        let rewrites = match text_of(&first) {
            Some(_) => Rewrites::by_probing(false, |input| text_of(&ask(&input)?)),
            None => Self::probe_files(files.as_deref()),
        };
        // SGLang derives further variables of a template from the effort, which the prompts of `/tokenize` lack.
        let always_reasons =
            !engine.traits().is_sglang && always_reasons(|fields| ask_with(&compared("user"), fields));
        Self { files, engine_tokens, rewrites, always_reasons, is_complete: is_complete.get() }
    }

    /// Returns the rewrites for an engine that cannot show its prompts.
    fn probe_files(files: Option<&Model>) -> Rewrites {
        let mut rewrites = match files {
            Some(files) => Rewrites::by_probing(true, |input| files.render(input, &Map::new()).ok()),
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

/// Returns [`TemplateCheck::always_reasons`]. `tokenize` returns the tokens of one conversation with the given fields of a
/// request, or `None` if the engine refuses them.
///
/// Source: `_probe_disabled_thinking_effort` in vLLM's `entrypoints/anthropic/serving.py`.
fn always_reasons(tokenize: impl Fn(&Map<String, Value>) -> Option<Arc<[u32]>>) -> bool {
    let prompt_with = |effort: &str| tokenize(&Map::from_iter([("reasoning_effort".into(), effort.into())]));
    let without_effort = prompt_with("none");
    // The effort `low` replaces `none`, so the template must accept it.
    let Some(with_low_effort) = prompt_with("low") else { return false };
    let Some(without_effort) = without_effort else { return true };
    if without_effort == with_low_effort {
        return true;
    }
    HIGHER_EFFORTS.into_iter().filter_map(prompt_with).any(|prompt| prompt == without_effort)
}
