//! The prediction of the tokens that an engine renders for a request. Placement and hints use it, and engines never see it.

use std::hash::BuildHasher;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustc_hash::FxBuildHasher;
use serde_json::{Map, Value};

use crate::fleet::ServedModel;
use crate::model::{ChatInput, LONG_PROMPT_BYTES, Model, PROMPT_BYTES_MAX};
use crate::protocols::chat::template_arguments;
use crate::protocols::conversation::{Conversation, Item, ItemContent, Part, ToolDefinition};
use crate::protocols::{ErrorKind, GenerateRequest};
use crate::sessions::PromptSource;
use crate::tenants::{MediaScope, Tenant};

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

/// The result of asking an engine for the tokens of a prompt.
enum EngineTokens {
    Received(Arc<[u32]>),
    /// The engine has not answered in time.
    Late,
    /// No engine could be asked, or it has refused the prompt.
    Unavailable,
}

impl Prompt {
    fn new(tokens: Arc<[u32]>, source: PromptSource, tokenization: Duration) -> Self {
        Self { tokens, source, is_exact: source != PromptSource::Estimate, is_late: false, tokenization }
    }

    /// Converts a position in the predicted `tokens` to a position in the engine's prompt, for use in hints. The
    /// positions are equal unless the tokens are estimated. An estimate is increased by a margin, so that the result is
    /// rather too late than too early.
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
        let mut input = ChatInput { messages: conversation.to_messages(self.request.protocol), tools };
        // The conversation keeps the client's names, because a stored response passes through here in every turn.
        let scope =
            MediaScope { tenant: &self.tenant.name, cache_salt: self.request.hints.cache_salt.as_deref() };
        for message in &mut input.messages {
            scope.apply(message);
        }
        if self.rewrites { self.served.rewrites.apply(input) } else { input }
    }

    /// Returns the conversation as JSON for the engine, and the tokens that the engine is expected to render from it. The
    /// JSON is empty for completions and embeddings.
    ///
    /// The sources of tokens are tried in the order of [`PromptSource`], beginning with `first_source`.
    pub(super) fn predict(&self, first_source: PromptSource) -> (Vec<u8>, Prompt) {
        let GenerateRequest { conversation, fields, .. } = self.request;
        if !self.request.protocol.has_conversation() {
            return (Vec::new(), self.predict_plain(first_source));
        }

        let input = self.input(conversation);
        let json = input.to_json();
        let has_media = conversation.has_media();
        let mut prompt = if has_media {
            self.predict_without_media(conversation.clone(), fields, first_source)
        } else {
            self.tokenize(Some(input), &json, fields, first_source)
        };
        if has_media || UNPREDICTED_FIELDS.iter().any(|name| fields.contains_key(*name)) {
            prompt.is_exact = false;
        }
        (json, prompt)
    }

    /// Returns the length in tokens of a prefix of the `prompt`, so that hints can refer to it. The prefix consists of
    /// the tools and the first `item_count` items of the conversation. Of the last of these items, only the first
    /// `part_count` parts count.
    ///
    /// The result is cached under the `digests` of the tools and items, which come from the request's `SessionTurn`. If
    /// the length is unknown, the length of the whole prompt is returned, so that no block that other sessions share is
    /// demoted.
    pub(super) fn prefix_tokens(
        &self,
        prompt: &Prompt,
        digests: &[u64],
        item_count: usize,
        part_count: usize,
    ) -> usize {
        let all_items = &self.request.conversation.items;
        let items = &all_items[..item_count.min(all_items.len())];
        let shortened_last = items.last().and_then(|last| last.content.shortened(part_count));
        let whole_item_count = if shortened_last.is_some() { items.len() - 1 } else { items.len() };

        // The first digest is that of the tools.
        let prefix_digests = &digests[..=whole_item_count];
        let content = (template_arguments(&self.request.fields), prefix_digests, &shortened_last);
        let key = FxBuildHasher.hash_one((&self.served.name, prompt.source, content));
        let token_count = self.tenant.memory().prefix_tokens.optionally_get_with(key, || {
            // Agents mark the end of their previous prompt, so the length of a whole prompt is remembered too.
            if whole_item_count == all_items.len() {
                return Some(prompt.tokens.len());
            }
            self.count_prefix_tokens(prompt, items, shortened_last)
        });
        match token_count {
            Some(count) => count.min(prompt.tokens.len()),
            None => prompt.tokens.len(),
        }
    }

    /// Measures a prefix of the `prompt`: tokenizes a conversation with only the tools and the `items`, and returns how
    /// many of its first tokens equal those of the `prompt`. `shortened_last` replaces the content of the last item.
    ///
    /// Returns `None` if the prefix could not be tokenized by the same source as the `prompt`, because the tokens of two
    /// sources cannot be compared.
    fn count_prefix_tokens(
        &self,
        prompt: &Prompt,
        items: &[Item],
        shortened_last: Option<ItemContent>,
    ) -> Option<usize> {
        let mut prefix =
            Conversation { tools: self.request.conversation.tools.clone(), items: items.to_vec() };
        if let Some(content) = shortened_last {
            prefix.items[items.len() - 1].content = content;
        }
        // Some templates refuse a conversation without a user, or show the tools in the first user message.
        let has_user = prefix.items.iter().any(|item| matches!(item.content, ItemContent::User(_)));
        if !has_user {
            let unknown_message = ItemContent::User(vec![Part::Text(UNKNOWN_TEXT.into())]);
            prefix.items.push(Item::new(None, unknown_message));
        }

        let mut fields = self.request.fields.clone();
        // The prefix is rendered without the start of an answer, because the prompt has further messages there.
        fields.shift_remove("continue_final_message");
        fields.insert("add_generation_prompt".into(), false.into());
        let predicted = self.predict_without_media(prefix, &fields, prompt.source);
        if predicted.source != prompt.source {
            return None;
        }
        Some(predicted.tokens.iter().zip(prompt.tokens.iter()).take_while(|(a, b)| a == b).count())
    }

    /// Predicts the tokens of a conversation in which a text stands in for each image or file, because only the engine
    /// can tokenize media. The text repeats a digest of the medium, so that equal media yield equal tokens and different
    /// media do not.
    fn predict_without_media(
        &self,
        mut conversation: Conversation,
        fields: &Map<String, Value>,
        first_source: PromptSource,
    ) -> Prompt {
        let mut media_count = 0;
        let mut stand_in = |media: &Value| {
            media_count += 1;
            let repetitions = if media_count <= LONG_MEDIA_MAX { MEDIA_REPETITIONS } else { 1 };
            let digest = blake3::hash(media.to_string().as_bytes());
            digest.to_hex().repeat(repetitions)
        };
        for item in &mut conversation.items {
            item.content.replace_media(&mut stand_in);
        }

        let input = self.input(&conversation);
        let json = input.to_json();
        self.tokenize(Some(input), &json, fields, first_source)
    }

    /// Predicts the tokens for a request without a conversation, that is, a completion or embeddings. A prompt that
    /// consists of token ids is used as it is. The result never counts as exact.
    fn predict_plain(&self, first_source: PromptSource) -> Prompt {
        let fields = &self.request.fields;
        let prompt =
            ["prompt", "input", "messages"].iter().find_map(|name| fields.get(*name)).unwrap_or(&Value::Null);
        if let Some(tokens) = token_ids(prompt) {
            return Prompt { is_exact: false, ..Prompt::new(tokens, PromptSource::Engine, Duration::ZERO) };
        }

        // Only the engine knows which special tokens it adds to a text. Embeddings and batches are not worth a request to it.
        let is_single_text = fields.get("prompt").is_some_and(Value::is_string);
        let first_source = if is_single_text { first_source } else { PromptSource::Estimate };
        let predicted = self.tokenize(None, prompt.to_string().as_bytes(), fields, first_source);
        Prompt { is_exact: false, ..predicted }
    }

    /// Returns the tokens of a prompt from the first source that succeeds: the gateway's copy of the model's files, the
    /// engine's `/tokenize`, or an estimate from the bytes. Sources before `first_source` are skipped, and a very long
    /// prompt is always estimated.
    ///
    /// For a conversation, `input` has its messages and tools, and `json` is their encoding. For a plain prompt, `input`
    /// is `None` and `json` is the prompt.
    fn tokenize(
        &self,
        input: Option<ChatInput>,
        json: &[u8],
        fields: &Map<String, Value>,
        first_source: PromptSource,
    ) -> Prompt {
        let conversation = if input.is_some() { json } else { &[] };
        let is_too_long = json.len() > 2 * PROMPT_BYTES_MAX;
        let first_source = if is_too_long { PromptSource::Estimate } else { first_source };
        let mut began = Instant::now();

        if first_source == PromptSource::Files
            && let Some(files) = &self.served.files
        {
            let is_long = json.len() > LONG_PROMPT_BYTES;
            // A tenant's long prompts are tokenized one at a time, because the tokenizer needs much memory for each.
            let _long_prompt_turn =
                if is_long { Some(self.tenant.memory().long_prompt.lock()) } else { None };
            let text = input.and_then(|input| render(files, input, fields));
            // The wait for the lock and the rendering do not count as tokenization.
            began = Instant::now();
            let salt = self.request.hints.cache_salt.as_deref().unwrap_or_default();
            if let Some(text) = text
                && let Ok(tokens) = files.tokenize(&text, salt)
            {
                return Prompt::new(tokens, PromptSource::Files, began.elapsed());
            }
        }

        let mut is_late = false;
        if first_source <= PromptSource::Engine {
            match self.tokenize_on_engine(conversation, fields) {
                EngineTokens::Received(tokens) => {
                    return Prompt::new(tokens, PromptSource::Engine, began.elapsed());
                }
                EngineTokens::Late => is_late = true,
                EngineTokens::Unavailable => {}
            }
        }

        let tokens = estimate_tokens(json);
        Prompt { is_late, ..Prompt::new(tokens, PromptSource::Estimate, began.elapsed()) }
    }

    /// Asks the least busy of the tenant's engines for the tokens of a prompt, and blocks the thread until that engine
    /// answers or the request times out.
    fn tokenize_on_engine(&self, conversation: &[u8], fields: &Map<String, Value>) -> EngineTokens {
        // The limit keeps a tenant from occupying all threads while an engine is slow.
        let Ok(_permit) = self.tenant.memory().tokenizing.try_acquire() else {
            return EngineTokens::Unavailable;
        };
        let Some(engine) = self.served.tokenizing_engine(&self.tenant.settings.engines) else {
            return EngineTokens::Unavailable;
        };

        let tokenizing = engine.tokenize(&self.served.base, conversation, fields);
        match tokio::runtime::Handle::current().block_on(tokenizing) {
            Ok(tokens) => EngineTokens::Received(tokens),
            Err(error) if error.kind == ErrorKind::Overloaded => {
                engine.advise("/tokenize did not answer in time, so such sessions stay on their engines; set --model-folder");
                EngineTokens::Late
            }
            Err(_) => EngineTokens::Unavailable,
        }
    }
}

/// Returns the text of a prompt; `None`, with a line in the debug log, if the template refuses the conversation.
fn render(files: &Model, input: ChatInput, fields: &Map<String, Value>) -> Option<String> {
    match files.render(input, fields) {
        Ok(text) => Some(text),
        Err(error) => {
            tracing::debug!("cannot render a prompt: {error:#}");
            None
        }
    }
}

/// Returns the tokens of a prompt that the client has sent as a list of token ids.
fn token_ids(prompt: &Value) -> Option<Arc<[u32]>> {
    let ids = prompt.as_array()?;
    ids.iter().map(|id| u32::try_from(id.as_u64()?).ok()).collect()
}

/// Returns substitute tokens for a prompt that was not tokenized: each group of four bytes becomes one token. Prompts
/// with a common prefix thus still have common first tokens.
fn estimate_tokens(json: &[u8]) -> Arc<[u32]> {
    let (groups, _remainder) = json.as_chunks();
    groups.iter().map(|bytes| u32::from_le_bytes(*bytes)).collect()
}
