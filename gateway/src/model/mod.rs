//! What the gateway knows about a model's prompts: its chat template, its tokenizer, and the rewrites that it needs.
//!
//! The engine renders every prompt itself. The gateway only predicts the tokens, for placement and for hints: a wrong
//! prediction costs a cache hit, and never changes a response (INV-SAME). The crates for templates and tokenizers are used
//! here and nowhere else, because they change often.

mod check;
mod hub;
mod probe;
mod rewrite;
mod template;
mod tokenizer;

use std::path::Path;
use std::sync::Arc;

use serde_json::{Map, Value};

use crate::memory::{Provenance, SegmentCache};
pub use check::TemplateCheck;
pub use hub::find_folder;
pub use rewrite::Rewrites;
use template::Template;
use tokenizer::CachedTokenizer;
pub use tokenizer::{SplitPrompt, TOKENIZER_FACTOR};

/// Limit of the text that the gateway tokenizes. A million tokens have about 5 MB.
pub(crate) const PROMPT_BYTES_MAX: usize = 8 << 20;

/// A model's files, without its weights.
pub struct Model {
    template: Template,
    tokenizer: CachedTokenizer,
}

/// A chat completion's prompt.
pub struct ChatInput {
    /// The field `messages`.
    pub messages: Vec<Value>,
    /// The field `tools`.
    pub tools: Vec<Value>,
}

impl ChatInput {
    /// Returns `"tools":[...],"messages":[...]` without enclosing braces, so that the text can be inserted into a request's
    /// JSON. An empty list is omitted. The tools come first, as in a prompt.
    pub fn to_json(&self) -> Vec<u8> {
        let mut json = Vec::new();
        for (name, list) in [("\"tools\":", &self.tools), ("\"messages\":", &self.messages)] {
            if list.is_empty() {
                continue;
            }
            if !json.is_empty() {
                json.push(b',');
            }
            json.extend_from_slice(name.as_bytes());
            serde_json::to_writer(&mut json, list).expect("a JSON value can be written to memory");
        }
        json
    }
}

impl Model {
    /// Reads a model's files.
    ///
    /// # Errors
    /// A file is missing or invalid. The message names it.
    pub fn load(folder: &Path) -> anyhow::Result<Self> {
        Ok(Self { template: Template::load(folder)?, tokenizer: CachedTokenizer::load(folder)? })
    }

    /// Returns the prompt text, as vLLM would render it. `fields` are the request's other fields.
    ///
    /// # Errors
    /// The template refuses the conversation, or the request has its own template.
    pub fn render(&self, input: ChatInput, fields: &Map<String, Value>) -> anyhow::Result<String> {
        self.template.render(input, fields)
    }

    /// Splits prompt text into segments, and takes the tokens for known segments from the `cache`. Only texts with the same
    /// `salt`, which is the request's cache salt, share segments. Returns `None` for a text above 8 MiB.
    pub fn split(&self, text: &str, salt: &str, cache: &SegmentCache) -> Option<SplitPrompt> {
        (text.len() <= PROMPT_BYTES_MAX).then(|| self.tokenizer.look_up(text, salt, cache))
    }

    /// Tokenizes a prompt, and adds its new segments to the `cache`.
    ///
    /// # Errors
    /// The tokenizer fails.
    pub fn tokenize(
        &self,
        prompt: SplitPrompt,
        cache: &SegmentCache,
        provenance: &Provenance,
    ) -> anyhow::Result<Arc<[u32]>> {
        self.tokenizer.encode(prompt, cache, provenance)
    }
}
