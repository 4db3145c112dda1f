//! Prompt prediction: the tokens that an engine will render for a request. Placement and hints use the prediction, and
//! engines never see it.
//!
//! A prompt is first rendered, which shows how much of its text is new. It then waits for the memory to tokenize that text. A
//! long conversation with one new message therefore counts as a short prompt.

use std::hash::BuildHasher;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustc_hash::FxBuildHasher;
use serde_json::{Map, Value};

use crate::fleet::ServedModel;
use crate::memory::{JOB_BYTES, Provenance, run_blocking};
use crate::model::{ChatInput, PROMPT_BYTES_MAX, SplitPrompt, TOKENIZER_FACTOR};
use crate::protocols::chat::template_arguments;
use crate::protocols::conversation::{Conversation, Item, ItemContent, Part, ToolDefinition};
use crate::protocols::{ApiError, ErrorKind, GenerateRequest};
use crate::sessions::PromptSource;
use crate::tenants::{MediaScope, Tenant};

/// Placeholder for message text that is not part of a prefix. Real messages do not start with it.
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
    /// The memory of the gateway's tokenizer for which the prompt has waited.
    tokenizer_bytes: usize,
}

/// A prompt that is ready to be tokenized.
pub(super) struct RenderedPrompt {
    /// The conversation as JSON for the engine; empty for completions and embeddings.
    conversation: Vec<u8>,
    text: PromptText,
    method: TokenizeMethod,
    /// Whether the right tokens of the text are exactly those that the engine counts.
    is_whole: bool,
}

/// The JSON whose tokens are predicted.
enum PromptText {
    /// The conversation that the engine receives.
    Conversation,
    /// The conversation with texts in place of its media.
    WithoutMedia(Vec<u8>),
    /// A completion or embedding prompt.
    Plain(Vec<u8>),
}

/// How a prompt gets its tokens.
enum TokenizeMethod {
    /// The client has sent them.
    Given(Arc<[u32]>),
    Files(SplitPrompt),
    Engine,
    Estimate,
}

/// The result of asking an engine to tokenize a prompt.
enum EngineTokens {
    Received(Arc<[u32]>),
    /// The engine did not respond in time.
    Late,
    /// No engine could be asked, or it has refused the prompt.
    Unavailable,
}

impl Prompt {
    fn new(tokens: Arc<[u32]>, source: PromptSource, tokenization: Duration) -> Self {
        let is_exact = source != PromptSource::Estimate;
        Self { tokens, source, is_exact, is_late: false, tokenization, tokenizer_bytes: 0 }
    }

    /// Returns the prompt of a request that has not been tokenized yet.
    pub(super) fn unknown() -> Self {
        Self::new(Arc::new([]), PromptSource::Estimate, Duration::ZERO)
    }

    /// Converts a position in the predicted `tokens` to a position in the engine's prompt, for use in hints. The
    /// positions are equal unless the tokens are estimated. An estimate is increased by a margin, so that the result is
    /// rather too late than too early.
    pub(super) fn engine_position(&self, position: usize) -> usize {
        if self.source == PromptSource::Estimate { position * ESTIMATE_MARGIN } else { position }
    }
}

impl RenderedPrompt {
    /// Waits until the prompt may be tokenized, and then runs `work` on a thread that may block. `work` calls
    /// [`Predictor::tokenize`], and may use `render_bytes` of memory to measure prefixes.
    pub(super) async fn run_in_turn<T: Send + 'static>(
        mut self,
        tenant: &Tenant,
        render_bytes: usize,
        work: impl FnOnce(Self) -> Result<T, ApiError> + Send + 'static,
    ) -> Result<T, ApiError> {
        if matches!(self.method, TokenizeMethod::Engine) {
            // A slow engine must not occupy the budget that all tenants share, so this thread has separate permits.
            let mut memory = tenant.open_reservation();
            if let Ok(thread) = Arc::clone(&tenant.memory().tokenizing).try_acquire_owned()
                && memory.resize(render_bytes).is_ok()
            {
                return run_blocking((thread, memory), move || work(self)).await;
            }
            self.method = TokenizeMethod::Estimate;
        }
        tenant.queue_preparation(render_bytes + self.tokenizer_bytes()).run(move || work(self)).await
    }

    fn tokenizer_bytes(&self) -> usize {
        let TokenizeMethod::Files(text) = &self.method else { return 0 };
        text.new_segment_lengths().sum::<usize>() * TOKENIZER_FACTOR
    }

    const fn source(&self) -> PromptSource {
        match self.method {
            TokenizeMethod::Files(_) => PromptSource::Files,
            TokenizeMethod::Given(_) | TokenizeMethod::Engine => PromptSource::Engine,
            TokenizeMethod::Estimate => PromptSource::Estimate,
        }
    }
}

/// Predicts the prompts of one request. Its methods block the thread.
pub(super) struct Predictor<'a> {
    pub(super) served: &'a ServedModel,
    pub(super) tenant: &'a Tenant,
    pub(super) request: &'a GenerateRequest,
    pub(super) provenance: &'a Provenance,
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

    /// Encodes the conversation for the engine, and prepares its text for the first token source that can handle it. The
    /// sources are tried in [`PromptSource`] order, starting with `first_source`.
    pub(super) fn render(&self, first_source: PromptSource) -> RenderedPrompt {
        let GenerateRequest { conversation, fields, .. } = self.request;
        if !self.request.protocol.has_conversation() {
            return self.render_plain(first_source);
        }

        let input = self.input(conversation);
        let json = input.to_json();
        if conversation.has_media() {
            drop(input);
            let rendered = self.render_without_media(conversation.clone(), fields, first_source);
            return RenderedPrompt { conversation: json, ..rendered };
        }
        RenderedPrompt {
            method: self.choose_method(Some(input), json.len(), fields, first_source),
            conversation: json,
            text: PromptText::Conversation,
            is_whole: !UNPREDICTED_FIELDS.iter().any(|name| fields.contains_key(*name)),
        }
    }

    /// Returns the conversation as JSON for the engine, and the tokens that the engine is expected to render from it. The
    /// JSON is empty for completions and embeddings. Call it within [`RenderedPrompt::run_in_turn`].
    pub(super) fn tokenize(&self, rendered: RenderedPrompt) -> (Vec<u8>, Prompt) {
        self.tokenize_with(rendered, &self.request.fields)
    }

    /// Returns the token count of a `prompt` prefix, so that hints can refer to it. The prefix consists of the tools and the
    /// first `item_count` conversation items. In the last of these items, only the first `part_count` parts count.
    ///
    /// The result is cached under the `digests` of the tools and items, which come from the request's `SessionTurn`. If the
    /// length is unknown, the whole prompt's length is returned, so that no block that other sessions share is demoted.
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
            // Agents mark the end of their previous prompt, so a whole prompt's length is remembered too.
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

    /// Measures a `prompt` prefix: tokenizes a conversation with only the tools and the `items`, and returns how many leading
    /// tokens match the `prompt`. `shortened_last` replaces the last item's content.
    ///
    /// Returns `None` if the prefix could not be tokenized by the same source as the `prompt`, because tokens from two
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
        // The prefix is rendered without a generation prompt, because the full prompt has more messages there.
        fields.shift_remove("continue_final_message");
        fields.insert("add_generation_prompt".into(), false.into());
        let rendered = self.render_without_media(prefix, &fields, prompt.source);
        if rendered.source() != prompt.source {
            return None;
        }
        // A prefix usually has no more new text than its prompt. If it has, it must not wait for memory on this thread.
        let missing_bytes = rendered.tokenizer_bytes().saturating_sub(prompt.tokenizer_bytes + JOB_BYTES);
        let turn = (missing_bytes > 0).then(|| self.tenant.queue_preparation(missing_bytes));
        if turn.as_ref().is_some_and(|turn| !turn.is_started()) {
            return None;
        }
        let (_, predicted) = self.tokenize_with(rendered, &fields);
        if predicted.source != prompt.source {
            return None;
        }
        Some(predicted.tokens.iter().zip(prompt.tokens.iter()).take_while(|(a, b)| a == b).count())
    }

    /// Renders a conversation in which a text stands in for each image or file, because only the engine
    /// can tokenize media. The text repeats a digest of the medium, so that equal media yield equal tokens and different
    /// media do not.
    fn render_without_media(
        &self,
        mut conversation: Conversation,
        fields: &Map<String, Value>,
        first_source: PromptSource,
    ) -> RenderedPrompt {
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
        let method = self.choose_method(Some(input), json.len(), fields, first_source);
        RenderedPrompt {
            conversation: Vec::new(),
            text: PromptText::WithoutMedia(json),
            method,
            is_whole: false,
        }
    }

    /// Renders a request without a conversation, that is, a completion or embeddings. A prompt that consists of token ids
    /// is used as it is. Its tokens never count as exact.
    fn render_plain(&self, first_source: PromptSource) -> RenderedPrompt {
        let fields = &self.request.fields;
        let prompt =
            ["prompt", "input", "messages"].iter().find_map(|name| fields.get(*name)).unwrap_or(&Value::Null);
        let mut json = Vec::new();
        let method = if let Some(tokens) = token_ids(prompt) {
            TokenizeMethod::Given(tokens)
        } else {
            json = prompt.to_string().into_bytes();
            // Only the engine knows which special tokens it adds to a text. Embeddings and batches are not worth a request to it.
            let is_single_text = fields.get("prompt").is_some_and(Value::is_string);
            let first_source = if is_single_text { first_source } else { PromptSource::Estimate };
            self.choose_method(None, json.len(), fields, first_source)
        };
        RenderedPrompt { conversation: Vec::new(), text: PromptText::Plain(json), method, is_whole: false }
    }

    /// Returns the first source that can handle a prompt: the gateway's copy of the model's files, the engine's `/tokenize`,
    /// or an estimate from the bytes. Sources before `first_source` are skipped, and a very long prompt is always estimated.
    ///
    /// `input` has a conversation's messages and tools, and is `None` for a plain prompt.
    fn choose_method(
        &self,
        input: Option<ChatInput>,
        json_bytes: usize,
        fields: &Map<String, Value>,
        first_source: PromptSource,
    ) -> TokenizeMethod {
        if first_source == PromptSource::Estimate || json_bytes > 2 * PROMPT_BYTES_MAX {
            return TokenizeMethod::Estimate;
        }
        if first_source == PromptSource::Files
            && let Some(input) = input
            && let Some(text) = self.render_with_files(input, fields)
        {
            return TokenizeMethod::Files(text);
        }
        TokenizeMethod::Engine
    }

    /// Returns the text of a prompt. Returns `None` without the model's files, if the template refuses the conversation, or
    /// if the tokenizer would need more memory than its budget has.
    fn render_with_files(&self, input: ChatInput, fields: &Map<String, Value>) -> Option<SplitPrompt> {
        let files = self.served.files.as_ref()?;
        let text = match files.render(input, fields) {
            Ok(text) => text,
            Err(error) => {
                tracing::debug!("cannot render a prompt: {error:#}");
                return None;
            }
        };
        let memory = &self.tenant.gateway_memory;
        let salt = self.request.hints.cache_salt.as_deref().unwrap_or_default();
        let split = files.split(&text, salt, &memory.segments)?;
        // Segments are tokenized one after the other.
        let peak_bytes = split.new_segment_lengths().max().unwrap_or_default() * TOKENIZER_FACTOR;
        (peak_bytes <= memory.preparation.job_bytes_max()).then_some(split)
    }

    /// Implements [`tokenize`](Self::tokenize) for a prompt that was rendered with `fields`. The tokens are estimated if their
    /// source fails.
    fn tokenize_with(&self, rendered: RenderedPrompt, fields: &Map<String, Value>) -> (Vec<u8>, Prompt) {
        let began = Instant::now();
        let source = rendered.source();
        let tokenizer_bytes = rendered.tokenizer_bytes();
        let RenderedPrompt { conversation, text, method, is_whole } = rendered;
        let json = match &text {
            PromptText::Conversation => &conversation,
            PromptText::WithoutMedia(json) | PromptText::Plain(json) => json,
        };

        let mut is_late = false;
        let tokens = match method {
            TokenizeMethod::Given(tokens) => Some(tokens),
            TokenizeMethod::Files(split) => {
                let files = self.served.files.as_ref().expect("the files have rendered the prompt");
                files.tokenize(split, &self.tenant.gateway_memory.segments, self.provenance).ok()
            }
            TokenizeMethod::Engine => {
                // A plain prompt is among the fields.
                let messages: &[u8] = if matches!(text, PromptText::Plain(_)) { &[] } else { json };
                match self.tokenize_on_engine(messages, fields) {
                    EngineTokens::Received(tokens) => Some(tokens),
                    EngineTokens::Late => {
                        is_late = true;
                        None
                    }
                    EngineTokens::Unavailable => None,
                }
            }
            TokenizeMethod::Estimate => None,
        };

        let prompt = match tokens {
            Some(tokens) => Prompt::new(tokens, source, began.elapsed()),
            None => Prompt::new(estimate_tokens(json), PromptSource::Estimate, began.elapsed()),
        };
        (conversation, Prompt { is_exact: prompt.is_exact && is_whole, is_late, tokenizer_bytes, ..prompt })
    }

    /// Asks the tenant's least busy engine to tokenize a prompt, and blocks the thread until that engine responds or the
    /// request times out.
    fn tokenize_on_engine(&self, conversation: &[u8], fields: &Map<String, Value>) -> EngineTokens {
        let Some(engine) = self.served.tokenizing_engine(&self.tenant.settings.engines) else {
            return EngineTokens::Unavailable;
        };

        let tokenizing = engine.tokenize(&self.served.base, conversation, fields);
        match tokio::runtime::Handle::current().block_on(tokenizing) {
            Ok(tokens) => EngineTokens::Received(tokens),
            Err(error) if error.kind == ErrorKind::Overloaded => {
                engine.advise("/tokenize did not respond in time, so such sessions stay on their engines; set --model-folder");
                EngineTokens::Late
            }
            Err(_) => EngineTokens::Unavailable,
        }
    }
}

/// Returns the tokens for a prompt that the client sent as token ids.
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
