//! Sessions: what must not change between a conversation's requests, so that its prompts keep a common prefix.

mod arguments;
mod prefix;
mod stored;
mod tool_order;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use moka::policy::EvictionPolicy;
use moka::sync::Cache;
use parking_lot::{Mutex, MutexGuard};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use crate::protocols::GenerateRequest;
use crate::protocols::conversation::{ATTRIBUTION, Conversation, ItemContent, Part};
use crate::protocols::hints::{MarkerPosition, RequestClass};
pub use arguments::GeneratedCalls;
pub use prefix::{ChangedPart, PromptOrigin};
use prefix::{PromptHistory, digests};
pub use stored::StoredResponses;
use tool_order::ToolOrder;

/// Memory of a session without its tools and prompts.
const SESSION_BYTES: usize = 1_024;
/// Memory for the entry that records a response's session.
const RESPONSE_BYTES: u64 = 300;
/// These entries get the memory for sessions divided by this.
const RESPONSES_DIVISOR: u64 = 8;
/// Time without a request after which a session is removed to free its memory. A later request with its name starts a new
/// session.
const IDLE: Duration = Duration::from_secs(4 * 3_600);
/// Leading bytes of a plain prompt that determine its session name.
const NAMING_BYTES: usize = 1_024;

/// The sessions of a tenant.
pub struct Sessions {
    /// The sessions by name.
    sessions: Cache<String, SessionEntry>,
    /// Session names for sessions that clients have not named, by stored response id.
    responses: Cache<String, String>,
}

#[derive(Clone)]
struct SessionEntry {
    session: SharedSession,
    /// The size of the session at its last request.
    size_bytes: u32,
}

#[derive(Clone, Default)]
struct SharedSession(Arc<Mutex<Session>>);

#[derive(Default)]
struct Session {
    tools: ToolOrder,
    history: PromptHistory,
    /// The model of the last request, to which the findings apply.
    model: String,
    findings: SessionFindings,
}

/// What the gateway has learned about a session from engine responses. Findings are not kept per model, because one tenant
/// could then trigger them for all others (INV-TENANT).
#[derive(Debug, Clone, Copy, Default)]
pub struct SessionFindings {
    /// The first source of predictions that has not been wrong.
    pub source: PromptSource,
    /// Whether the model has refused all media.
    pub is_text_only: bool,
    /// Whether the model has refused the effort `none`.
    pub refuses_effort_none: bool,
}

/// The source of a prompt's predicted tokens. The variants are ordered from the fastest to the least precise.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum PromptSource {
    /// The gateway's copy of the model's files.
    #[default]
    Files,
    /// The engine's `/tokenize`.
    Engine,
    /// An estimate from the request size, at four bytes per token.
    Estimate,
}

/// A session's state, as seen by one request.
pub struct SessionTurn {
    session: SharedSession,
    /// The suffix that carries the tool order in the next tool call id.
    pub id_suffix: String,
    /// One digest for the tools, and one for each conversation item.
    pub digests: Vec<u64>,
    /// The relation of the prompt to earlier ones.
    pub origin: PromptOrigin,
    /// Number of leading items that other conversations have too: the instructions, and the parent's conversation or the one
    /// that an auxiliary request asks about.
    pub shared_items: usize,
    /// Whether it is an auxiliary request about a conversation that this gateway has not served. Any of its blocks may then
    /// belong to that conversation.
    pub asks_about_unknown: bool,
    /// Earlier prompts of the session that no request will continue.
    pub ended: Vec<Uuid>,
    /// Cancelled when the conversation's next turn starts, which stops the preparations for that turn.
    pub next_turn: CancellationToken,
}

impl Sessions {
    /// Returns an empty table for one tenant. A session with 1,000 messages needs 10 KB of its `bytes_max`.
    pub fn new(bytes_max: u64) -> Self {
        let responses_bytes = bytes_max / RESPONSES_DIVISOR;
        // LRU, because the library's default policy may refuse new entries when the cache is full.
        let sessions = Cache::builder()
            .max_capacity(bytes_max - responses_bytes)
            .eviction_policy(EvictionPolicy::lru())
            .weigher(|_, entry: &SessionEntry| entry.size_bytes)
            .time_to_idle(IDLE)
            .build();
        let responses = Cache::builder()
            .max_capacity(responses_bytes / RESPONSE_BYTES)
            .eviction_policy(EvictionPolicy::lru())
            .build();
        Self { sessions, responses }
    }

    /// Returns the session of the stored response that a request continues; `None` if the request names its own session,
    /// or if that response's session is unknown.
    ///
    /// [`session_name`] would not find this session reliably, because it depends on the instructions, which may change
    /// between requests.
    pub fn continued_by(&self, request: &GenerateRequest) -> Option<String> {
        if request.hints.session.is_some() {
            return None;
        }
        let previous = request.reply.previous_response.as_ref()?;
        self.responses.get(previous)
    }

    /// Records the session for a response id, for [`continued_by`](Self::continued_by).
    pub fn record_response(&self, request: &GenerateRequest, id: &str, session: &str) {
        if request.reply.is_stored && request.hints.session.is_none() {
            self.responses.insert(id.to_owned(), session.to_owned());
        }
    }

    /// Records a request in the session `name`, which is created if it is new. Returns how the prompt relates to the
    /// session's earlier prompts, and how many leading items other conversations share. `parent` is the session that has
    /// started this one as a subagent.
    ///
    /// With `orders_tools`, the tools in the `request` are sorted into the order that the session's earlier requests used, so
    /// that the prompt keeps its prefix.
    pub fn begin_turn(
        &self,
        name: &str,
        parent: Option<&str>,
        request: &mut GenerateRequest,
        orders_tools: bool,
    ) -> SessionTurn {
        let GenerateRequest { conversation, hints, model, .. } = request;
        let shared = self.find_or_create(name);
        let mut session = shared.lock();
        if session.model != *model {
            session.model = model.clone();
            session.findings = SessionFindings::default();
        }
        let id_suffix = if orders_tools { session.tools.restore(conversation) } else { String::new() };
        let digests = digests(conversation);

        let is_auxiliary = hints.class == RequestClass::Auxiliary;
        let asks_about_unknown = is_auxiliary && !hints.is_final && session.history.is_empty();
        let ends_earlier_prompts = (hints.is_final || hints.follows_compaction) && !hints.is_prewarm;
        let ended = if ends_earlier_prompts { session.history.take_all() } else { Vec::new() };
        // An auxiliary request asks about an earlier conversation of its own session.
        let mut common_items = if is_auxiliary { session.history.count_common_items(&digests) } else { 0 };
        let origin = if hints.ends_conversation() || hints.is_prewarm || conversation.items.is_empty() {
            PromptOrigin::unrelated()
        } else {
            session.history.record(conversation, digests.clone())
        };

        let next_turn = session.history.next_turn_of(&digests);
        let size_bytes = session.size_bytes();
        // Two sessions can name each other as parents, so only one is locked at a time.
        drop(session);
        // The cache weighs an entry only when it is inserted.
        self.sessions.insert(name.to_owned(), SessionEntry { session: shared.clone(), size_bytes });

        let shared_items = match origin.shared_items {
            Some(count) => count,
            None => {
                if let Some(parent) = parent
                    && parent != name
                {
                    common_items = common_items.max(self.count_common_items(parent, &digests));
                }
                count_shared_items(conversation, common_items)
            }
        };
        shared.lock().history.set_shared_items(origin.id, shared_items);
        SessionTurn {
            session: shared,
            id_suffix,
            digests,
            origin,
            shared_items,
            asks_about_unknown,
            ended,
            next_turn,
        }
    }

    fn find_or_create(&self, name: &str) -> SharedSession {
        let entry = self.sessions.get_with_by_ref(name, || SessionEntry {
            session: SharedSession::default(),
            size_bytes: SESSION_BYTES as u32,
        });
        entry.session
    }

    /// Returns how many first items a prompt with these `digests` has in common with a prompt of the session `name`.
    fn count_common_items(&self, name: &str, digests: &[u64]) -> usize {
        let Some(entry) = self.sessions.get(name) else { return 0 };
        entry.session.lock().history.count_common_items(digests)
    }
}

/// Returns how many leading items in a conversation other conversations use too, so that their blocks must not be demoted.
/// The instructions are always shared. `common_items` is the number of leading items that match another conversation's
/// prompt.
fn count_shared_items(conversation: &Conversation, common_items: usize) -> usize {
    let instruction_count = conversation.count_instructions();
    if common_items == 0 {
        return instruction_count;
    }
    // The other conversation continues with the model's response to its prompt, so that response's items are shared too.
    let later_items = &conversation.items[common_items..];
    let answer_items = later_items.iter().take_while(|item| item.content.is_generated()).count();
    instruction_count.max(common_items + answer_items)
}

impl Session {
    fn size_bytes(&self) -> u32 {
        let size_bytes = SESSION_BYTES + self.tools.size_bytes() + self.history.size_bytes();
        u32::try_from(size_bytes).unwrap_or(u32::MAX)
    }
}

impl SharedSession {
    fn lock(&self) -> MutexGuard<'_, Session> {
        self.0.lock()
    }
}

impl SessionTurn {
    /// Returns what the gateway has learned about the session.
    pub fn findings(&self) -> SessionFindings {
        self.session.lock().findings
    }

    /// Changes the findings for the following turns.
    pub fn update_findings(&self, update: impl FnOnce(&mut SessionFindings)) {
        update(&mut self.session.lock().findings);
    }
}

/// Returns a request's session name. If the client sends no name, the name is a digest of the prompt's start, which is the
/// same for all requests in a conversation.
pub fn session_name(request: &GenerateRequest) -> String {
    if let Some(name) = &request.hints.session {
        return name.clone();
    }

    let mut hasher = blake3::Hasher::new();
    // All turns in a conversation are identical up to the first user message.
    for item in &request.conversation.items {
        hasher.update(format!("{:?}", item.content).as_bytes());
        if let ItemContent::User(_) = item.content {
            break;
        }
    }
    // Completions and embeddings have their prompt in one of these fields.
    for field in ["prompt", "input", "messages"] {
        let Some(prompt) = request.fields.get(field) else { continue };
        let json = prompt.to_string();
        let start_bytes = json.len().min(NAMING_BYTES);
        hasher.update(&json.as_bytes()[..start_bytes]);
    }
    hasher.finalize().to_hex()[..32].to_owned()
}

/// Removes Claude Code's billing line ([`ATTRIBUTION`]) from the system messages. The line differs between sessions, which
/// could otherwise share no blocks after it. A message that has only this line is removed entirely. The request's cache
/// markers stay with the content that they mark.
pub fn remove_attribution(request: &mut GenerateRequest) {
    let mut removed = RemovedContent::default();
    let mut kept_items = Vec::with_capacity(request.conversation.items.len());
    for (item_index, mut item) in request.conversation.items.drain(..).enumerate() {
        if let ItemContent::System(parts) = &mut item.content
            && !parts.is_empty()
        {
            for (part_index, part) in std::mem::take(parts).into_iter().enumerate() {
                match without_attribution(part) {
                    Some(part) => parts.push(part),
                    None => removed.parts.entry(item_index).or_default().push(part_index),
                }
            }
            if parts.is_empty() {
                removed.items.push(item_index);
                continue;
            }
        }
        kept_items.push(item);
    }
    request.conversation.items = kept_items;

    for marker in &mut request.hints.markers {
        marker.end = removed.adjust(marker.end);
    }
}

/// The former indexes of the items and parts that were removed from a conversation, in ascending order.
#[derive(Default)]
struct RemovedContent {
    items: Vec<usize>,
    /// The parts, by the index of their item.
    parts: BTreeMap<usize, Vec<usize>>,
}

impl RemovedContent {
    /// Maps a prefix's end `position` before the removal to its position afterwards.
    fn adjust(&self, position: MarkerPosition) -> MarkerPosition {
        let MarkerPosition::Items { mut item_count, mut part_count } = position else { return position };
        let Some(last_index) = item_count.checked_sub(1) else { return position };

        if self.items.binary_search(&last_index).is_ok() {
            // The marked item is removed, so the prefix ends with the whole item before it.
            part_count = usize::MAX;
        } else if part_count != usize::MAX
            && let Some(parts) = self.parts.get(&last_index)
        {
            part_count -= parts.partition_point(|index| *index < part_count);
        }
        item_count -= self.items.partition_point(|index| *index <= last_index);
        MarkerPosition::Items { item_count, part_count }
    }
}

/// Removes Claude Code's billing line from the start of a text part; `None` if no text remains. Other parts are returned
/// unchanged.
fn without_attribution(part: Part) -> Option<Part> {
    let Part::Text(text) = &part else { return Some(part) };
    match after_attribution(text) {
        None => Some(part),
        Some("") => None,
        Some(rest) => Some(Part::Text(rest.to_owned())),
    }
}

/// Returns the text that follows Claude Code's billing line; `None` if `text` does not start with that line.
fn after_attribution(text: &str) -> Option<&str> {
    let rest = text.trim_start().strip_prefix(ATTRIBUTION)?;
    let line = rest.split('\n').next().unwrap_or_default();
    // Some proxies join the instructions to the fields `name=value;` without a line break.
    let fields = line.split_inclusive(';').take_while(|field| is_attribution_field(field));
    let fields_bytes: usize = fields.map(str::len).sum();
    let attribution_bytes = if fields_bytes > 0 { fields_bytes } else { line.len() };
    Some(rest[attribution_bytes..].trim_start())
}

/// Whether a text has the form `name=value`, without spaces inside.
fn is_attribution_field(text: &str) -> bool {
    text.contains('=') && !text.trim().contains(' ')
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::protocols::Protocol;

    #[test]
    fn only_the_attribution_is_removed() {
        for (line, rest) in [
            (" cc_version=2.1; cch=a1;", ""),
            (" cc_version=2.1; cch=a1;\nBe careful; x=1;", "Be careful; x=1;"),
            (" cc_version=2.1; cch=a1\r\n\nBe careful.", "Be careful."),
            (" cc_version=2.1; cch=a1;Be careful.", "Be careful."),
            (" another form\nBe careful.", "Be careful."),
        ] {
            assert_eq!(after_attribution(&format!("{ATTRIBUTION}{line}")), Some(rest));
        }
    }

    #[test]
    fn cache_markers_stay_with_their_content_when_the_attribution_is_removed() {
        let attribution = json!({ "type": "text", "text": format!("{ATTRIBUTION} cch=a1;") });
        let marked = json!({ "type": "text", "text": "a", "cache_control": { "type": "ephemeral" } });
        let plain = json!({ "type": "text", "text": "b" });
        // The last marker of each case is that of the user's message.
        for (system, expected) in [
            (json!([attribution, marked, plain]), vec![(1, 1), (2, 1)]),
            (json!([marked, attribution, plain]), vec![(1, 1), (2, 1)]),
            (json!([attribution]), vec![(1, 1)]),
        ] {
            let messages = json!([{ "role": "user", "content": [marked, plain] }]);
            let body = json!({ "model": "m", "system": system, "messages": messages });
            let mut request = GenerateRequest::parse(Protocol::Messages, body, &[]).expect("a valid request");
            remove_attribution(&mut request);

            assert_eq!(request.hints.markers.len(), expected.len(), "{system}");
            for (marker, (item_count, part_count)) in request.hints.markers.iter().zip(expected) {
                assert_eq!(marker.end, MarkerPosition::Items { item_count, part_count }, "{system}");
            }
        }
    }

    #[test]
    fn long_sessions_displace_old_ones_when_the_memory_is_full() {
        const BYTES: u64 = 64 << 10;
        let sessions = Sessions::new(BYTES);
        let messages = vec![json!({ "role": "user", "content": "u" }); 1_000];
        let mut request =
            GenerateRequest::parse(Protocol::Chat, json!({ "model": "m", "messages": messages }), &[])
                .expect("a valid request");
        for name in 0..20 {
            sessions.begin_turn(&name.to_string(), None, &mut request, true);
            sessions.sessions.run_pending_tasks();
        }
        assert!(sessions.sessions.entry_count() * 1_000 * size_of::<u64>() as u64 <= BYTES);
        assert!(sessions.begin_turn("19", None, &mut request, true).origin.previous.is_some());
    }
}
