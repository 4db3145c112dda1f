//! Client hints about a request and its session, in every format that clients use.
//!
//! Headers take precedence over body fields. An invalid value has no effect. Only Dynamo's two sampling parameters change a
//! response.

use std::cmp::Reverse;
use std::str::FromStr;
use std::time::Duration;

use axum::http::HeaderMap;
use hearth_proto::router::Urgency;
use serde_json::{Map, Value};

use super::Fields;

/// Duration of a cache marker without a `ttl`. It is the `cache_control` default in Anthropic's API.
const CACHE_DURATION: Duration = Duration::from_secs(300);
/// Duration of `prompt_cache_options` and `prompt_cache_breakpoint` without a `ttl`. It is their default in OpenAI's API.
const BREAKPOINT_DURATION: Duration = Duration::from_secs(1_800);
/// Maximum cache marker duration. It allows the longest `prompt_cache_retention` in OpenAI's API, which is `24h`.
const CACHE_DURATION_MAX: Duration = Duration::from_secs(24 * 3_600);
const _: () = assert!(
    CACHE_DURATION.as_secs() <= CACHE_DURATION_MAX.as_secs()
        && BREAKPOINT_DURATION.as_secs() <= CACHE_DURATION_MAX.as_secs(),
    "the limit must not shorten a documented default"
);
/// Limit of the time for which a prefetch waits, because its prompt takes memory meanwhile.
const NEXT_REQUEST_DELAY_MAX: Duration = Duration::from_secs(3_600);
/// Limit of a session's name in bytes. Longer names are replaced by their digest.
const SESSION_BYTES_MAX: usize = 256;
/// The eviction priority of blocks without a retention.
const DEFAULT_PRIORITY: u64 = 35;
/// The highest eviction priority that a range may have.
const PRIORITY_MAX: u64 = 100;
/// Limit of the ranges in a request.
const RANGES_MAX: usize = 32;
/// Maximum engine names in a request.
const NAMES_MAX: usize = 32;
/// The fields of `nvext` that have an effect. Others are counted as ignored.
const NVEXT_FIELDS: &[&str] = &[
    "agent_hints",
    "backend_instance_id",
    "cache_control",
    "cache_salt",
    "decode_worker_id",
    "dp_rank",
    "greed_sampling",
    "max_thinking_tokens",
    "prefill_dp_rank",
    "prefill_worker_id",
    "router",
    "routing_constraints",
    "session_control",
];
/// The objects in `nvext`, each with its fields that have an effect. Others are counted as ignored.
const NVEXT_OBJECTS: [(&str, &[&str]); 4] = [
    (
        "agent_hints",
        &["iat", "latency_sensitivity", "osl", "priority", "speculative_prefill", "strict_priority"],
    ),
    ("router", &["ttft_target"]),
    ("routing_constraints", &["preferred_taints", "required_taints"]),
    ("session_control", &["action", "session_id", "timeout"]),
];
/// The headers in which agents name their session, in the order of their precedence.
const SESSION_HEADERS: &[&str] = &[
    "x-claude-code-session-id",
    "thread-id",
    "session-id",
    "session_id",
    "x-session-id",
    "x-session-affinity",
    "x-correlation-id",
];

/// Optional information from the client that influences the scheduling, routing and caching of a request.
#[derive(Debug, Clone, Default)]
pub struct RequestHints {
    /// Name of the session; `None` if the client has none.
    pub session: Option<String>,
    /// Name of the session that started this one.
    pub parent: Option<String>,
    /// The purpose of the request.
    pub class: RequestClass,
    /// Whether the session ends with this request.
    pub is_final: bool,
    /// Whether a summary has replaced the earlier conversation of the session.
    pub follows_compaction: bool,
    /// The kind of a subagent, for traces.
    pub agent_type: Option<String>,
    /// Identifies the input of the user that has caused the request.
    pub prompt_id: Option<String>,
    /// Sort key of the request in its tenant's queue.
    pub precedence: Precedence,
    /// The engines that the request requires or prefers.
    pub engines: EngineChoice,
    /// Sampling parameters that replace those of the protocol.
    pub sampling: Map<String, Value>,
    /// Expected number of output tokens.
    pub output_tokens: Option<u32>,
    /// Isolates this client's cache from other clients' caches.
    pub cache_salt: Option<String>,
    /// Prefixes that the client marked for caching, such as with `cache_control`.
    pub markers: Vec<CacheMarker>,
    /// Whether the engine computes the start of the next prompt right after the response.
    pub computes_next_prompt: bool,
    /// Whether the request only announces that its conversation will continue. No engine serves it.
    pub is_prewarm: bool,
    /// The expected time from the response to the session's next request.
    pub next_request_after: Option<Duration>,
}

/// The order of waiting requests: the greatest one starts first. Fields are compared in declaration order.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Precedence {
    /// Dynamo's `strict_priority`, which engines do not receive.
    pub tier: u32,
    /// Higher is more important; 0 is normal.
    pub priority: i64,
    /// Dynamo's `latency_sensitivity`, in thousandths.
    pub sensitivity: u32,
    /// The target for the time to the first token.
    pub first_token_ms: Option<Reverse<u32>>,
}

/// The engines that a request asks for, by engine name or `dns+` service name.
#[derive(Debug, Clone, Default)]
pub struct EngineChoice {
    /// The engine that serves the request, if that engine is available.
    pub named: Option<String>,
    /// The data-parallel rank that serves the request, if the engine has that rank.
    pub dp_rank: Option<u32>,
    /// Names that the engine must have.
    pub required: Vec<String>,
    /// Names with weights. Only the available engines with the highest sum are candidates.
    pub preferred: Vec<(String, f64)>,
}

impl EngineChoice {
    /// Reads which engines a request requires or prefers from `nvext`, Dynamo's request body extension. The gateway treats
    /// Dynamo's "taints" as engine names.
    fn read(nvext: &Value) -> Self {
        // Dynamo can name a prefill and a decode worker. Here one engine does both, so the first name counts.
        let worker = first_field(nvext, &["backend_instance_id", "decode_worker_id", "prefill_worker_id"]);
        // An id that is no text, such as a number, counts as its JSON.
        let named = worker.map(|id| text_of(id).unwrap_or_else(|| id.to_string()));
        let dp_rank = first_field(nvext, &["dp_rank", "prefill_dp_rank"]).and_then(number_of);

        let constraints = &nvext["routing_constraints"];
        let required_taints = constraints["required_taints"].as_array().into_iter().flatten();
        let required = required_taints.filter_map(text_of).take(NAMES_MAX).collect();
        let preferred_taints = constraints["preferred_taints"].as_object().into_iter().flatten();
        let weighted = preferred_taints.filter_map(|(name, weight)| Some((name.clone(), weight.as_f64()?)));
        Self { named, dp_rank, required, preferred: weighted.take(NAMES_MAX).collect() }
    }
}

/// The purpose of a request.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum RequestClass {
    /// A turn of a conversation.
    #[default]
    Turn,
    /// Summarises a conversation, whose blocks are useless afterwards.
    Compaction,
    /// A single question, such as for a title.
    Auxiliary,
}

/// A prefix of a prompt that the client marked for caching.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CacheMarker {
    /// Where the prefix ends.
    pub end: MarkerPosition,
    /// How long the prefix is retained.
    pub duration: Duration,
}

/// The end of a marked prefix.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MarkerPosition {
    /// After the tools and the first items of the conversation.
    Items {
        /// Number of items in the prefix.
        item_count: usize,
        /// Number of parts of the last of these items that are in the prefix; `usize::MAX` for all.
        part_count: usize,
    },
    /// After this number of tokens.
    Tokens(usize),
    /// At the end of the prompt.
    Prompt,
}

/// How a request names a range of tokens with a retention.
struct RangeFormat {
    end_field: &'static str,
    duration_field: &'static str,
    duration_unit: Duration,
}

impl RangeFormat {
    /// The ranges in TensorRT-LLM's `kv_cache_retention_config`.
    const TENSORRT: Self = Self {
        end_field: "token_end",
        duration_field: "duration_ms",
        duration_unit: Duration::from_millis(1),
    };
    /// The `retention_directives` that are proposed for vLLM.
    const VLLM: Self =
        Self { end_field: "end", duration_field: "duration", duration_unit: Duration::from_secs(1) };
}

impl CacheMarker {
    /// Returns a marker whose duration is at most [`CACHE_DURATION_MAX`].
    fn new(end: MarkerPosition, duration: Duration) -> Self {
        Self { end, duration: duration.min(CACHE_DURATION_MAX) }
    }

    /// Converts a client's JSON `range`, which asks to retain some tokens with a priority, to a cache marker. `format` gives
    /// its field names. Returns `None` if the range is invalid, or its priority is not above the default.
    ///
    /// The marker covers the whole prefix up to the range's end, because a block is useless without the earlier ones.
    fn from_range(range: &Value, format: &RangeFormat) -> Option<Self> {
        let priority = range["priority"].as_u64()?;
        if priority <= DEFAULT_PRIORITY || priority > PRIORITY_MAX {
            return None;
        }
        let duration = match &range[format.duration_field] {
            Value::Null => CACHE_DURATION_MAX,
            units => {
                let seconds = units.as_f64()? * format.duration_unit.as_secs_f64();
                Duration::try_from_secs_f64(seconds).ok()?
            }
        };
        let end = match number_of(&range[format.end_field]) {
            Some(tokens) => MarkerPosition::Tokens(tokens as usize),
            None => MarkerPosition::Prompt,
        };
        Some(Self::new(end, duration))
    }
}

/// Parses a `ttl` such as `5m`, `1h` or `90s`, or a number of seconds.
fn parse_duration(ttl: &Value) -> Option<Duration> {
    let text = match ttl {
        Value::String(text) => text.clone(),
        other => other.to_string(),
    };
    hearth_text::duration::parse(&text, hearth_text::duration::TimeUnit::Seconds).ok()
}

/// Returns the first non-null field in an object among those in `names`.
fn first_field<'a>(object: &'a Value, names: &[&str]) -> Option<&'a Value> {
    names.iter().map(|name| &object[name]).find(|value| !value.is_null())
}

/// Returns a string that is not empty; `None` for other values.
fn text_of(value: &Value) -> Option<String> {
    value.as_str().filter(|text| !text.is_empty()).map(str::to_owned)
}

/// Returns a whole number of 32 bits; `None` for other values.
fn number_of(value: &Value) -> Option<u32> {
    u32::try_from(value.as_u64()?).ok()
}

/// Removes all fields that can name a session from a request's `fields`, and returns the name with the highest precedence;
/// `None` if no field has a name. `nvext` is Dynamo's request extension.
fn take_session_name(fields: &mut Fields, nvext: &Value) -> Option<String> {
    let client_metadata = fields.take("client_metadata").unwrap_or_default();
    let metadata = fields.take("metadata").unwrap_or_default();
    let session_id = fields.take("session_id").unwrap_or_default();
    let prompt_cache_key = fields.take("prompt_cache_key").unwrap_or_default();
    let names = [
        &session_id,
        &nvext["session_control"]["session_id"],
        &client_metadata["thread_id"],
        &client_metadata["session_id"],
        &metadata["session_id"],
        &metadata["user_id"],
        &prompt_cache_key,
    ];
    names.into_iter().find_map(text_of)
}

impl RequestHints {
    /// Removes the fields with hints, such as the priority, the cache salt and the session, from the `fields` of a
    /// request body, and returns the hints. [`read_headers`](Self::read_headers) adds those in headers later.
    pub(crate) fn take_from(fields: &mut Fields) -> Self {
        let nvext = fields.take("nvext").unwrap_or_default();
        fields.keep_unread("nvext", &nvext, NVEXT_FIELDS);
        for (name, read) in NVEXT_OBJECTS {
            fields.keep_unread(&format!("nvext.{name}"), &nvext[name], read);
        }
        let mut hints = Self::from_nvext(&nvext);

        if let Some(priority) = fields.take("priority").unwrap_or_default().as_i64() {
            hints.precedence.priority = priority;
        }
        match fields.take("cache_salt") {
            None => {}
            Some(Value::String(salt)) if salt.is_empty() => {}
            Some(Value::String(salt)) => hints.cache_salt = Some(salt),
            // A salt of another type separates the cache too, because its client relies on that.
            Some(salt) => hints.cache_salt = Some(salt.to_string()),
        }

        hints.take_prompt_markers(fields, &nvext);
        let retention_config = fields.take("kv_cache_retention_config").unwrap_or_default();
        hints.mark_ranges(&retention_config["token_range_retention_configs"], &RangeFormat::TENSORRT);
        let directives = fields.take("retention_directives").unwrap_or_default();
        hints.mark_ranges(&directives, &RangeFormat::VLLM);

        hints.session = take_session_name(fields, &nvext);
        hints
    }

    /// Removes the fields that ask to cache the whole prompt from a request, and adds a cache marker for each. One of these
    /// fields can also make the request a prewarm. `nvext` is Dynamo's request extension.
    fn take_prompt_markers(&mut self, fields: &mut Fields, nvext: &Value) {
        let cache_control = fields.take("cache_control").unwrap_or_default();
        let options = fields.take("prompt_cache_options").unwrap_or_default();
        let retention = fields.take("prompt_cache_retention").unwrap_or_default();

        for control in [&cache_control, &nvext["cache_control"]] {
            if control.is_object() {
                self.mark(MarkerPosition::Prompt, &control["ttl"], CACHE_DURATION);
            }
        }
        if retention.is_string() {
            self.mark(MarkerPosition::Prompt, &retention, CACHE_DURATION);
        }
        self.is_prewarm = options["prewarm"] == true;
        // In the mode `explicit`, only the breakpoints in the prompt count.
        let is_only_prewarm = options == serde_json::json!({ "prewarm": self.is_prewarm });
        if options.is_object() && !is_only_prewarm && options["mode"] != "explicit" {
            self.mark(MarkerPosition::Prompt, &options["ttl"], BREAKPOINT_DURATION);
        }
    }

    /// Adds a marker with the duration `ttl`, or with the `default` if that is missing or invalid.
    fn mark(&mut self, end: MarkerPosition, ttl: &Value, default: Duration) {
        let duration = parse_duration(ttl).unwrap_or(default);
        self.markers.push(CacheMarker::new(end, duration));
    }

    /// Adds the markers for a list of token ranges.
    fn mark_ranges(&mut self, ranges: &Value, format: &RangeFormat) {
        let Value::Array(ranges) = ranges else { return };
        for range in ranges.iter().take(RANGES_MAX) {
            if let Some(marker) = CacheMarker::from_range(range, format) {
                self.markers.push(marker);
            }
        }
    }

    /// Removes the cache markers from the JSON of a tool, a message or a content block, including those in its parts, and
    /// adds them to `self.markers`.
    ///
    /// The marked prefix ends after `item_count` conversation items. A caller that does not know this number yet corrects it
    /// with [`move_markers`](Self::move_markers).
    pub(super) fn take_markers(&mut self, value: &mut Value, item_count: usize) {
        let Value::Object(fields) = value else { return };
        for (name, default) in
            [("cache_control", CACHE_DURATION), ("prompt_cache_breakpoint", BREAKPOINT_DURATION)]
        {
            if let Some(marker) = fields.shift_remove(name)
                && marker.is_object()
            {
                self.mark(
                    MarkerPosition::Items { item_count, part_count: usize::MAX },
                    &marker["ttl"],
                    default,
                );
            }
        }

        // A marker in a part ends with that part.
        let contents = fields.iter_mut().filter(|(name, _)| *name == "content" || *name == "output");
        let parts = contents.filter_map(|(_, content)| content.as_array_mut()).flatten();
        for (index, part) in parts.enumerate() {
            let first_marker = self.markers.len();
            self.take_markers(part, item_count);
            self.move_markers(first_marker, item_count, Some(index + 1));
        }
    }

    /// Repositions the markers that were added since `self.markers` had the length `first_marker`. Their prefix then ends
    /// after `item_count` items, and after `part_count` parts in the last item. Without a `part_count`, each marker keeps its
    /// part count.
    pub(super) fn move_markers(&mut self, first_marker: usize, item_count: usize, part_count: Option<usize>) {
        for marker in &mut self.markers[first_marker..] {
            if let MarkerPosition::Items { part_count: previous, .. } = marker.end {
                marker.end = MarkerPosition::Items { item_count, part_count: part_count.unwrap_or(previous) };
            }
        }
    }

    /// Adjusts the cache markers after `count` items were inserted before the conversation's marked items.
    pub fn shift_markers(&mut self, count: usize) {
        for marker in &mut self.markers {
            if let MarkerPosition::Items { item_count, .. } = &mut marker.end {
                *item_count += count;
            }
        }
    }

    /// Returns the hints in `nvext`, Dynamo's extension of the request body. Missing or invalid values yield the
    /// defaults.
    fn from_nvext(nvext: &Value) -> Self {
        let agent = &nvext["agent_hints"];
        let control = &nvext["session_control"];
        let mut hints = Self {
            precedence: Precedence {
                tier: number_of(&agent["strict_priority"]).unwrap_or_default(),
                priority: agent["priority"].as_i64().unwrap_or_default(),
                sensitivity: (1_000.0 * agent["latency_sensitivity"].as_f64().unwrap_or_default()) as u32,
                first_token_ms: nvext["router"]["ttft_target"].as_f64().map(|ms| Reverse(ms as u32)),
            },
            engines: EngineChoice::read(nvext),
            output_tokens: number_of(&agent["osl"]),
            cache_salt: text_of(&nvext["cache_salt"]),
            is_final: control["action"] == "close",
            computes_next_prompt: agent["speculative_prefill"] == true,
            ..Self::default()
        };

        // NVIDIA's NeMo Agent Toolkit sends this "inter-arrival time".
        if let Some(delay_ms) = agent["iat"].as_u64() {
            hints.next_request_after = Some(Duration::from_millis(delay_ms).min(NEXT_REQUEST_DELAY_MAX));
        }
        if nvext["greed_sampling"] == true {
            hints.sampling.insert("temperature".into(), 0.into());
        }
        if let Some(limit) = number_of(&nvext["max_thinking_tokens"]) {
            hints.sampling.insert("thinking_token_budget".into(), limit.into());
        }
        if let Some(seconds) = control["timeout"].as_u64() {
            hints.markers.push(CacheMarker::new(MarkerPosition::Prompt, Duration::from_secs(seconds)));
        }
        hints
    }

    /// Adds the hints from the HTTP headers that Claude Code, Codex, Dynamo and other clients send. A header replaces the
    /// corresponding value from the body.
    pub fn read_headers(&mut self, headers: &HeaderMap) {
        self.read_session_headers(headers);
        self.class = request_class(headers);
        self.follows_compaction = is_header_set(headers, "x-claude-code-context-compacted");
        self.agent_type = header(headers, "x-claude-code-agent-type").map(str::to_owned);
        self.prompt_id = header(headers, "x-claude-code-prompt-id").map(str::to_owned);

        // The body can have the remaining hints too. Its values stay unless a header replaces them.
        if header(headers, "x-speculative-prefill") == Some("true") {
            self.computes_next_prompt = true;
        }
        if header(headers, "x-dynamo-session-final") == Some("true") {
            self.is_final = true;
        }
        if let Some(priority) = parse_header(headers, &["x-dynamo-request-priority"]) {
            self.precedence.priority = priority;
        }
        if let Some(tier) = parse_header(headers, &["x-dynamo-request-strict-priority"]) {
            self.precedence.tier = tier;
        }
        if let Some(dp_rank) = parse_header(headers, &["x-dynamo-dp-rank", "x-dynamo-prefill-dp-rank"]) {
            self.engines.dp_rank = Some(dp_rank);
        }
        if let Some(name) =
            first_header(headers, &["x-dynamo-worker-instance-id", "x-dynamo-prefill-instance-id"])
        {
            self.engines.named = Some(name.to_owned());
        }
        if let Some(salt) = header(headers, "x-tenant-id") {
            self.cache_salt = Some(salt.to_owned());
        }
    }

    /// Reads the session name and the parent session name. Dynamo's headers take precedence over agent headers.
    fn read_session_headers(&mut self, headers: &HeaderMap) {
        if let Some(session) = first_header(headers, SESSION_HEADERS) {
            self.session = Some(session.to_owned());
        }
        self.parent =
            first_header(headers, &["x-codex-parent-thread-id", "x-parent-session-id"]).map(str::to_owned);

        if let Some(session) = header(headers, "x-dynamo-session-id") {
            self.session = Some(session.to_owned());
        } else if let Some(agent) = header(headers, "x-claude-code-agent-id") {
            // A subagent shares the session id of its parent, but not its conversation.
            let root = self.session.take().unwrap_or_default();
            self.session = Some(format!("{root}/{agent}"));
            if let Some(parent_agent) = header(headers, "x-claude-code-parent-agent-id") {
                self.parent = Some(format!("{root}/{parent_agent}"));
            } else if self.parent.is_none() {
                self.parent = Some(root);
            }
        }
        if let Some(parent) = header(headers, "x-dynamo-parent-session-id") {
            self.parent = Some(parent.to_owned());
        }

        for name in [&mut self.session, &mut self.parent].into_iter().flatten() {
            // Long names are hashed and not truncated, because two names with a common start must remain two sessions.
            if name.len() > SESSION_BYTES_MAX {
                *name = blake3::hash(name.as_bytes()).to_string();
            }
        }
    }

    /// Returns the urgency for the router and for reads from the store. A positive priority or tier is urgent. Otherwise
    /// a negative priority, a compaction or an auxiliary request counts as background work.
    pub const fn urgency(&self) -> Urgency {
        let Precedence { tier, priority, .. } = self.precedence;
        if tier > 0 || priority > 0 {
            Urgency::Urgent
        } else if priority < 0 || !matches!(self.class, RequestClass::Turn) {
            Urgency::Background
        } else {
            Urgency::Normal
        }
    }

    /// Whether the client wants the conversation's blocks in memory before the next request.
    pub const fn wants_prefetch(&self) -> bool {
        self.is_prewarm || self.next_request_after.is_some()
    }

    /// Whether the conversation's blocks are useless after this request.
    pub const fn ends_conversation(&self) -> bool {
        self.is_final || !matches!(self.class, RequestClass::Turn)
    }
}

/// Reads a request's purpose from the Claude Code and Codex headers.
fn request_class(headers: &HeaderMap) -> RequestClass {
    match header(headers, "x-claude-code-request-class") {
        Some("compaction") => return RequestClass::Compaction,
        Some("auxiliary") => return RequestClass::Auxiliary,
        _ => {}
    }
    if is_header_set(headers, "x-claude-code-compaction") {
        return RequestClass::Compaction;
    }
    if let Some(metadata) = header(headers, "x-codex-turn-metadata")
        && let Ok(metadata) = serde_json::from_str::<Value>(metadata)
        && metadata["request_kind"] == "compaction"
    {
        return RequestClass::Compaction;
    }
    RequestClass::Turn
}

/// Returns the value of a header; `None` if it is missing, empty or no text.
fn header<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name)?.to_str().ok().filter(|value| !value.is_empty())
}

/// Returns the first of some headers that has a value.
fn first_header<'a>(headers: &'a HeaderMap, names: &[&str]) -> Option<&'a str> {
    names.iter().find_map(|name| header(headers, name))
}

/// Parses the first of some headers that has a value; `None` if that value is invalid.
fn parse_header<T: FromStr>(headers: &HeaderMap, names: &[&str]) -> Option<T> {
    first_header(headers, names)?.parse().ok()
}

/// Whether a header has a value other than `false` and `0`.
fn is_header_set(headers: &HeaderMap, name: &str) -> bool {
    header(headers, name).is_some_and(|value| !matches!(value, "false" | "0"))
}

#[cfg(test)]
mod tests {
    use axum::http::{HeaderName, HeaderValue};
    use serde_json::json;

    use super::*;
    use crate::protocols::{GenerateRequest, Protocol};

    #[test]
    fn only_valid_ranges_with_a_raised_priority_are_markers() {
        let config = json!({ "token_range_retention_configs": [
            { "token_start": 50, "token_end": 150, "priority": 60, "duration_ms": 1_000 },
            { "token_start": 200, "token_end": 300, "priority": 10 },
            { "token_start": 300, "priority": 90 },
            { "token_start": 0, "token_end": 900, "priority": 90, "duration_ms": -5 },
        ] });
        let body =
            json!({ "kv_cache_retention_config": config, "retention_directives": [{ "priority": 101 }] });
        let markers = RequestHints::take_from(&mut Fields::new(body, "").expect("an object")).markers;
        let found: Vec<_> = markers.iter().map(|marker| (marker.end, marker.duration.as_secs())).collect();
        assert_eq!(found, [(MarkerPosition::Tokens(150), 1), (MarkerPosition::Prompt, 86_400)]);
    }

    #[test]
    fn sessions_and_their_purpose_are_read_from_the_headers_of_each_client() {
        let read = |headers: &[(&'static str, &'static str)]| {
            let mut hints = RequestHints::default();
            let header = |(name, value): &(&'static str, &'static str)| {
                (HeaderName::from_static(name), HeaderValue::from_static(value))
            };
            hints.read_headers(&headers.iter().map(header).collect());
            hints
        };
        for (session, parent) in [
            ("x-dynamo-session-id", "x-dynamo-parent-session-id"),
            ("thread-id", "x-codex-parent-thread-id"),
            ("x-session-id", "x-parent-session-id"),
        ] {
            let hints = read(&[(session, "child"), (parent, "parent")]);
            assert_eq!((hints.session.as_deref(), hints.parent.as_deref()), (Some("child"), Some("parent")));
            assert!(!hints.ends_conversation());
        }
        let hints = read(&[("x-claude-code-session-id", "s"), ("x-claude-code-agent-id", "a")]);
        assert_eq!((hints.session.as_deref(), hints.parent.as_deref()), (Some("s/a"), Some("s")));
        assert!(read(&[("x-codex-turn-metadata", r#"{"request_kind":"compaction"}"#)]).ends_conversation());
        assert!(read(&[("x-dynamo-session-final", "true")]).ends_conversation());
        assert!(read(&[("x-claude-code-compaction", "auto")]).ends_conversation());
        for header in ["x-dynamo-request-priority", "x-dynamo-request-strict-priority"] {
            assert_eq!(read(&[(header, "3")]).urgency(), Urgency::Urgent);
        }
        let hints =
            read(&[("x-dynamo-session-id", "d"), ("thread-id", "t"), ("x-claude-code-agent-id", "a")]);
        assert_eq!(hints.session.as_deref(), Some("d"));
    }

    fn parse_nvext(nvext: &Value) -> GenerateRequest {
        let body = json!({ "model": "m", "messages": [{ "role": "user", "content": "u" }], "nvext": nvext });
        GenerateRequest::parse(Protocol::Chat, body, &[]).expect("a valid request")
    }

    #[test]
    fn fields_of_nvext_without_an_effect_are_counted() {
        let nvext = json!({ "annotations": [], "dp_rank": 1, "agent_hints": { "osl": 1, "new": 1 },
            "router": { "itl_target": 5 } });
        let mut ignored = parse_nvext(&nvext).ignored;
        ignored.sort();
        assert_eq!(ignored, ["nvext.agent_hints.new", "nvext.annotations", "nvext.router.itl_target"]);
    }

    #[test]
    fn each_hint_about_the_order_outranks_the_weaker_ones() {
        let ascending = [
            json!({ "agent_hints": { "priority": -1 } }),
            json!({}),
            json!({ "router": { "ttft_target": 900.0 } }),
            json!({ "router": { "ttft_target": 200.0 } }),
            json!({ "agent_hints": { "latency_sensitivity": 0.5 } }),
            json!({ "agent_hints": { "priority": 9 } }),
            json!({ "agent_hints": { "strict_priority": 1, "priority": -5 } }),
        ];
        assert!(ascending.map(|nvext| parse_nvext(&nvext).hints.precedence).is_sorted_by(|a, b| a < b));
    }

    #[test]
    fn the_hints_of_dynamo_are_read_from_the_body() {
        let nvext = json!({ "agent_hints": { "osl": 900, "priority": -2 }, "session_control": { "action": "close" } });
        let hints = parse_nvext(&nvext).hints;
        assert_eq!(
            (hints.output_tokens, hints.urgency(), hints.is_final),
            (Some(900), Urgency::Background, true)
        );
    }
}
