//! The prediction of the tokens that an engine renders for a request. Placement and hints use it, and engines never see it.

use std::hash::BuildHasher;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustc_hash::FxBuildHasher;
use serde_json::{Map, Value};

use crate::fleet::ServedModel;
use crate::model::{ChatInput, LONG_PROMPT_BYTES, PROMPT_BYTES_MAX};
use crate::protocols::chat::template_arguments;
use crate::protocols::conversation::{Conversation, Item, ItemContent, Part, ToolDefinition};
use crate::protocols::{ErrorKind, GenerateRequest};
use crate::sessions::PromptSource;
use crate::tenants::Tenant;

/// Stands for the text of a message that is not part of a prefix. Real messages do not begin with it.
const UNKNOWN_TEXT: &str = "\u{2}";
/// An image stands for this many repetitions of its digest, which have about 2,000 tokens, as a screenshot does.
const MEDIA_REPETITIONS: usize = 40;
/// Number of media in a prompt that have this size. Further ones are short, which bounds the memory.
const LONG_MEDIA_MAX: usize = 256;
/// An estimate counts four bytes as a token. Positions in it are multiplied by this, because tokens can be shorter.
const ESTIMATE_MARGIN: usize = 2;
/// Fields with which an engine changes the tokens after it has rendered them.
const UNPREDICTED_FIELDS: [&str; 2] = ["truncate_prompt_tokens", "add_special_tokens"];

/// The tokens that the gateway expects for a prompt.
#[derive(Debug, Clone)]
pub(super) struct Prompt {
    pub(super) tokens: Arc<[u32]>,
    pub(super) source: PromptSource,
    /// Whether the engine must report exactly this number of tokens.
    pub(super) is_exact: bool,
    /// Whether an engine did not tokenize the prompt in time.
    pub(super) is_late: bool,
    /// The time that the tokenizer or the engine took.
    pub(super) tokenization: Duration,
}

impl Prompt {
    /// Returns a position in the engine's prompt that is not before a position in `tokens`.
    pub(super) fn engine_position(&self, position: usize) -> usize {
        if self.source == PromptSource::Estimate { position * ESTIMATE_MARGIN } else { position }
    }
}

/// Predicts the prompts of one request. Its methods block the thread.
pub(super) struct Predictor<'a> {
    pub(super) served: &'a ServedModel,
    pub(super) tenant: &'a Tenant,
    pub(super) request: &'a GenerateRequest,
    /// Whether messages are changed for the template.
    pub(super) rewrites: bool,
}

impl Predictor<'_> {
    /// Returns the messages and the tools that the engine receives for a conversation.
    pub(super) fn input(&self, conversation: &Conversation) -> ChatInput {
        let tools = conversation.tools.iter().map(ToolDefinition::to_json).collect();
        let input = ChatInput { messages: conversation.to_messages(self.request.protocol), tools };
        if self.rewrites { self.served.rewrites.apply(input) } else { input }
    }

    /// Returns the conversation as JSON for the engine, and its tokens from `first` or a later source.
    pub(super) fn predict(&self, first: PromptSource) -> (Vec<u8>, Prompt) {
        let GenerateRequest { conversation, fields, .. } = self.request;
        if !self.request.protocol.has_conversation() {
            return (Vec::new(), self.predict_plain(first));
        }
        let input = self.input(conversation);
        let json = input.to_json();
        let mut prompt = match conversation.items.iter().any(|item| item.content.has_media()) {
            true => Prompt { is_exact: false, ..self.predict_copy(conversation.clone(), fields, first) },
            false => self.tokenize(Some(input), &json, fields, first),
        };
        prompt.is_exact &= UNPREDICTED_FIELDS.iter().all(|name| !fields.contains_key(*name));
        (json, prompt)
    }

    /// Returns how many tokens of the `prompt` come from the tools and the first `items` items, of which the last one counts
    /// with its first `parts` parts. `digests` are those of the request's turn. Returns the length of the prompt if the
    /// number is unknown, so that no shared block counts as the session's own.
    pub(super) fn prefix_tokens(
        &self,
        prompt: &Prompt,
        digests: &[u64],
        items: usize,
        parts: usize,
    ) -> usize {
        let (Conversation { tools, items: all }, fields) = (&self.request.conversation, &self.request.fields);
        let items = items.min(all.len());
        let shortened = all[..items].last().and_then(|last| last.content.shortened(parts));
        let whole = items - usize::from(shortened.is_some());
        let content = (template_arguments(fields), &digests[..=whole], &shortened);
        let key = FxBuildHasher.hash_one((&self.served.name, prompt.source, content));
        // Agents mark the end of their previous prompt, so its length is remembered too.
        let count = self.tenant.memory().prefix_tokens.optionally_get_with(key, || {
            if whole == all.len() {
                return Some(prompt.tokens.len());
            }
            let (mut prefix, mut fields) =
                (Conversation { tools: tools.clone(), items: all[..items].to_vec() }, fields.clone());
            if let Some(shortened) = shortened {
                prefix.items[whole].content = shortened;
            }
            if !prefix.items.iter().any(|item| matches!(item.content, ItemContent::User(_))) {
                // Some templates refuse a conversation without a user, or show the tools in the first user message.
                prefix.items.push(Item::new(None, ItemContent::User(vec![Part::Text(UNKNOWN_TEXT.into())])));
            }
            fields.shift_remove("continue_final_message");
            fields.insert("add_generation_prompt".into(), false.into());
            let predicted = self.predict_copy(prefix, &fields, prompt.source);
            let common = predicted.tokens.iter().zip(&*prompt.tokens).take_while(|(a, b)| a == b).count();
            (predicted.source == prompt.source).then_some(common)
        });
        count.unwrap_or(usize::MAX).min(prompt.tokens.len())
    }

    /// Predicts a copy of a conversation, in which texts stand for the media.
    fn predict_copy(
        &self,
        mut conversation: Conversation,
        fields: &Map<String, Value>,
        first: PromptSource,
    ) -> Prompt {
        let mut count = 0;
        conversation.replace_media(usize::MAX, |media| {
            count += 1;
            let digest = blake3::hash(media.to_string().as_bytes()).to_hex();
            digest.repeat(if count <= LONG_MEDIA_MAX { MEDIA_REPETITIONS } else { 1 })
        });
        let input = self.input(&conversation);
        let json = input.to_json();
        self.tokenize(Some(input), &json, fields, first)
    }

    /// Predicts the prompt of a completion or of embeddings.
    fn predict_plain(&self, first: PromptSource) -> Prompt {
        let fields = &self.request.fields;
        let prompt =
            ["prompt", "input", "messages"].iter().find_map(|name| fields.get(*name)).unwrap_or(&Value::Null);
        let ids =
            prompt.as_array().and_then(|ids| ids.iter().map(|id| id.as_u64()?.try_into().ok()).collect());
        if let Some(tokens) = ids {
            return Prompt {
                tokens,
                source: PromptSource::Engine,
                is_exact: false,
                is_late: false,
                tokenization: Duration::ZERO,
            };
        }
        // Only the engine knows which special tokens it adds to a text. Embeddings and batches are not worth a question.
        let first =
            if fields.get("prompt").is_some_and(Value::is_string) { first } else { PromptSource::Estimate };
        Prompt { is_exact: false, ..self.tokenize(None, prompt.to_string().as_bytes(), fields, first) }
    }

    /// Returns the tokens from the first source that has them. `json` is the conversation in `input`, or else the plain prompt.
    fn tokenize(
        &self,
        input: Option<ChatInput>,
        json: &[u8],
        fields: &Map<String, Value>,
        first: PromptSource,
    ) -> Prompt {
        let (memory, conversation) = (self.tenant.memory(), if input.is_some() { json } else { &[] });
        let first = if json.len() > 2 * PROMPT_BYTES_MAX { PromptSource::Estimate } else { first };
        let files = self.served.files.as_ref().filter(|_| first == PromptSource::Files);
        let turn = (files.is_some() && json.len() > LONG_PROMPT_BYTES).then(|| memory.long_prompt.lock());
        let text = files.zip(input).and_then(|(files, input)| {
            files
                .render(input, fields)
                .inspect_err(|error| tracing::debug!("cannot render a prompt: {error:#}"))
                .ok()
        });
        let (began, salt) = (Instant::now(), self.request.hints.cache_salt.as_deref().unwrap_or_default());
        let mut is_late = false;
        let mut from_engine = || {
            // The limit keeps a tenant from occupying all threads while an engine is slow.
            let _permit = memory.tokenizing.try_acquire().ok().filter(|_| first <= PromptSource::Engine)?;
            let engine = self.served.tokenizing_engine(&self.tenant.settings.engines)?;
            let tokens = tokio::runtime::Handle::current().block_on(engine.tokenize(
                &self.served.base,
                conversation,
                fields,
            ));
            is_late = tokens.as_ref().is_err_and(|error| error.kind == ErrorKind::Overloaded);
            if is_late {
                engine.advise("/tokenize did not answer in time, so such sessions stay on their engines; set --model-folder");
            }
            tokens.ok()
        };
        let estimate = || json.as_chunks().0.iter().map(|bytes| u32::from_le_bytes(*bytes)).collect();
        let from_files = files.zip(text).and_then(|(files, text)| files.tokenize(&text, salt).ok());
        drop(turn);
        let (tokens, source) = (from_files.map(|tokens| (tokens, PromptSource::Files)))
            .or_else(|| Some((from_engine()?, PromptSource::Engine)))
            .unwrap_or_else(|| (estimate(), PromptSource::Estimate));
        Prompt {
            tokens,
            source,
            is_exact: source != PromptSource::Estimate,
            is_late,
            tokenization: began.elapsed(),
        }
    }
}
