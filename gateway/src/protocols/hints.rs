//! What clients report about a request and its session, in all forms that they use.
//!
//! Headers take precedence over fields of the body. An invalid value has no effect. Only Dynamo's two sampling
//! parameters change an answer.

use std::cmp::Reverse;
use std::time::Duration;

use axum::http::HeaderMap;
use hearth_proto::router::Urgency;
use serde_json::{Map, Value};

use super::Fields;

/// Duration of a cache marker that has no `ttl`.
const CACHE_DURATION: Duration = Duration::from_secs(300);
const CACHE_DURATION_MAX: Duration = Duration::from_secs(24 * 3_600);
/// Limit of a session's name in bytes. Longer names are replaced by their digest.
const SESSION_BYTES_MAX: usize = 256;
/// Duration of OpenAI's `prompt_cache_options` and `prompt_cache_breakpoint` without a `ttl`.
const BREAKPOINT_DURATION: Duration = Duration::from_secs(1_800);
/// The eviction priority of blocks without a retention.
const DEFAULT_PRIORITY: u64 = 35;
/// Limit of the ranges in a request.
const RANGES_MAX: usize = 32;
/// Limit of the names of engines in a request.
const NAMES_MAX: usize = 32;
/// The fields of `nvext` and of its objects that have an effect. Others are counted as ignored.
const NVEXT_FIELDS: [(&str, &[&str]); 5] = [
    (
        "",
        &[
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
        ],
    ),
    ("agent_hints", &["latency_sensitivity", "osl", "priority", "speculative_prefill", "strict_priority"]),
    ("router", &["ttft_target"]),
    ("routing_constraints", &["preferred_taints", "required_taints"]),
    ("session_control", &["action", "session_id", "timeout"]),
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
    /// Separates the cache of this client from those of others.
    pub cache_salt: Option<String>,
    /// Prefixes that the client marked for caching, such as with `cache_control`.
    pub markers: Vec<CacheMarker>,
    /// Whether the engine computes the start of the next prompt right after the answer.
    pub computes_next_prompt: bool,
}

/// The order of waiting requests: the greatest one starts first. Fields are compared in their order.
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

/// The engines that a request asks for, by their names or those of their `dns+` services.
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
    fn read(nvext: &Value) -> Self {
        let first = |names: &[&str]| names.iter().map(|name| &nvext[name]).find(|value| !value.is_null());
        // Dynamo can name a prefill and a decode worker. Here one engine does both, so the first name counts.
        let named = first(&["backend_instance_id", "decode_worker_id", "prefill_worker_id"]);
        let constraints = &nvext["routing_constraints"];
        let required = constraints["required_taints"].as_array().into_iter().flatten();
        let preferred = constraints["preferred_taints"].as_object().into_iter().flatten();
        let preferred = preferred.filter_map(|(name, weight)| Some((name.clone(), weight.as_f64()?)));
        Self {
            named: named.map(|name| text_of(name).unwrap_or_else(|| name.to_string())),
            dp_rank: first(&["dp_rank", "prefill_dp_rank"]).and_then(number_of),
            required: required.filter_map(text_of).take(NAMES_MAX).collect(),
            preferred: preferred.take(NAMES_MAX).collect(),
        }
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
    /// After the tools and this number of items, of which the last one counts only with this number of parts.
    Items(usize, usize),
    /// After this number of tokens.
    Tokens(usize),
    /// At the end of the prompt.
    Prompt,
}

impl CacheMarker {
    /// Returns a marker with a `ttl` such as `5m`, `1h` or `90s`, or a number of seconds.
    fn new(end: MarkerPosition, ttl: &Value, default: Duration) -> Self {
        let duration = parse_duration(ttl).unwrap_or(default);
        Self { end, duration: duration.min(CACHE_DURATION_MAX) }
    }

    /// Reads a range of TensorRT-LLM's `kv_cache_retention_config`, or of the `retention_directives` that are proposed for
    /// vLLM. It marks the prefix up to its end, because a block is useless without the earlier ones.
    fn from_range(range: &Value, [end, duration]: [&str; 2], unit: Duration) -> Option<Self> {
        range["priority"].as_u64().filter(|priority| (DEFAULT_PRIORITY + 1..=100).contains(priority))?;
        let duration = match &range[duration] {
            Value::Null => CACHE_DURATION_MAX,
            count => Duration::try_from_secs_f64(count.as_f64()? * unit.as_secs_f64()).ok()?,
        };
        let end =
            number_of(&range[end]).map_or(MarkerPosition::Prompt, |end| MarkerPosition::Tokens(end as usize));
        Some(Self::new(end, &Value::Null, duration))
    }
}

fn parse_duration(ttl: &Value) -> Option<Duration> {
    let text = ttl.as_str().map_or_else(|| ttl.to_string(), str::to_owned);
    let units = [("s", 1.0), ("m", 60.0), ("h", 3_600.0), ("d", 86_400.0), ("", 1.0)];
    let seconds = units
        .iter()
        .find_map(|(unit, seconds)| Some(text.strip_suffix(unit)?.parse::<f64>().ok()? * seconds));
    Duration::try_from_secs_f64(seconds?).ok()
}

fn text_of(value: &Value) -> Option<String> {
    value.as_str().filter(|text| !text.is_empty()).map(str::to_owned)
}

fn number_of(value: &Value) -> Option<u32> {
    u32::try_from(value.as_u64()?).ok()
}

impl RequestHints {
    /// Takes the hints out of the fields of a request.
    pub(crate) fn take_from(fields: &mut Fields) -> Self {
        let nvext = fields.take("nvext").unwrap_or_default();
        for (name, read) in NVEXT_FIELDS {
            match name {
                "" => fields.keep_unread("nvext", &nvext, read),
                _ => fields.keep_unread(&format!("nvext.{name}"), &nvext[name], read),
            }
        }
        let mut take = |name| fields.take(name).unwrap_or_default();
        let mut hints = Self::from_nvext(&nvext);
        hints.precedence.priority = take("priority").as_i64().unwrap_or(hints.precedence.priority);
        // A salt of another type separates the cache too, because its client relies on that.
        let salt = take("cache_salt");
        hints.cache_salt = if salt.is_string() || salt.is_null() {
            text_of(&salt).or(hints.cache_salt)
        } else {
            Some(salt.to_string())
        };
        let (control, options) = (take("cache_control"), take("prompt_cache_options"));
        let retention = take("prompt_cache_retention");
        for (is_set, ttl, default) in [
            (control.is_object(), &control["ttl"], CACHE_DURATION),
            (nvext["cache_control"].is_object(), &nvext["cache_control"]["ttl"], CACHE_DURATION),
            (retention.is_string(), &retention, CACHE_DURATION),
            (options.is_object() && options["mode"] != "explicit", &options["ttl"], BREAKPOINT_DURATION),
        ] {
            hints.markers.extend(is_set.then(|| CacheMarker::new(MarkerPosition::Prompt, ttl, default)));
        }
        let (config, directives) = (take("kv_cache_retention_config"), take("retention_directives"));
        for (ranges, names, unit) in [
            (
                &config["token_range_retention_configs"],
                ["token_end", "duration_ms"],
                Duration::from_millis(1),
            ),
            (&directives, ["end", "duration"], Duration::from_secs(1)),
        ] {
            let ranges = ranges.as_array().into_iter().flatten().take(RANGES_MAX);
            hints.markers.extend(ranges.filter_map(|range| CacheMarker::from_range(range, names, unit)));
        }
        let (client, metadata) = (take("client_metadata"), take("metadata"));
        let names = [
            &take("session_id"),
            &nvext["session_control"]["session_id"],
            &client["thread_id"],
            &client["session_id"],
            &metadata["session_id"],
            &metadata["user_id"],
            &take("prompt_cache_key"),
        ];
        hints.session = names.into_iter().find_map(text_of);
        hints
    }

    /// Takes the cache markers out of a tool, a message or a block, and out of the parts of its content. They mark the
    /// first `items` items of the conversation.
    pub(super) fn take_markers(&mut self, value: &mut Value, items: usize) {
        let Value::Object(fields) = value else { return };
        for (name, default) in
            [("cache_control", CACHE_DURATION), ("prompt_cache_breakpoint", BREAKPOINT_DURATION)]
        {
            if let Some(marker @ Value::Object(_)) = fields.shift_remove(name) {
                self.markers.push(CacheMarker::new(
                    MarkerPosition::Items(items, usize::MAX),
                    &marker["ttl"],
                    default,
                ));
            }
        }
        let contents = fields.iter_mut().filter(|(name, _)| *name == "content" || *name == "output");
        for (index, part) in contents.filter_map(|(_, parts)| parts.as_array_mut()).flatten().enumerate() {
            let first = self.markers.len();
            self.take_markers(part, items);
            self.move_markers(first, items, Some(index + 1));
        }
    }

    /// Moves the markers from the index `first` on to the last of `items` items, and to the end of its first `parts` parts.
    pub(super) fn move_markers(&mut self, first: usize, items: usize, parts: Option<usize>) {
        for marker in &mut self.markers[first..] {
            if let MarkerPosition::Items(_, before) = marker.end {
                marker.end = MarkerPosition::Items(items, parts.unwrap_or(before));
            }
        }
    }

    /// Moves the markers of items behind `count` items that are inserted before them.
    pub fn shift_markers(&mut self, count: usize) {
        for marker in &mut self.markers {
            if let MarkerPosition::Items(items, _) = &mut marker.end {
                *items += count;
            }
        }
    }

    /// Reads the request extension of Dynamo.
    fn from_nvext(nvext: &Value) -> Self {
        let (agent, control) = (&nvext["agent_hints"], &nvext["session_control"]);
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
        if nvext["greed_sampling"] == true {
            hints.sampling.insert("temperature".into(), 0.into());
        }
        if let Some(limit) = number_of(&nvext["max_thinking_tokens"]) {
            hints.sampling.insert("thinking_token_budget".into(), limit.into());
        }
        if let Some(seconds) = control["timeout"].as_u64() {
            hints.markers.push(CacheMarker::new(
                MarkerPosition::Prompt,
                &Value::Null,
                Duration::from_secs(seconds),
            ));
        }
        hints
    }

    /// Reads the headers of agents and of other gateways.
    pub fn read_headers(&mut self, headers: &HeaderMap) {
        let text = |names: &[&str]| first_header(headers, names).map(str::to_owned);
        let is_true = |name| first_header(headers, &[name]) == Some("true");
        let is_set =
            |name| first_header(headers, &[name]).is_some_and(|value| !matches!(value, "false" | "0"));
        self.read_session_headers(headers);
        self.computes_next_prompt |= is_true("x-speculative-prefill");
        self.is_final |= is_true("x-dynamo-session-final");
        self.follows_compaction = is_set("x-claude-code-context-compacted");
        self.agent_type = text(&["x-claude-code-agent-type"]);
        self.prompt_id = text(&["x-claude-code-prompt-id"]);
        let turn =
            text(&["x-codex-turn-metadata"]).and_then(|value| serde_json::from_str::<Value>(&value).ok());
        self.class = match first_header(headers, &["x-claude-code-request-class"]) {
            Some("compaction") => RequestClass::Compaction,
            Some("auxiliary") => RequestClass::Auxiliary,
            _ if is_set("x-claude-code-compaction") => RequestClass::Compaction,
            _ if turn.is_some_and(|turn| turn["request_kind"] == "compaction") => RequestClass::Compaction,
            _ => RequestClass::Turn,
        };
        if let Some(priority) = text(&["x-dynamo-request-priority"]).and_then(|value| value.parse().ok()) {
            self.precedence.priority = priority;
        }
        let number = |names: &[&str]| first_header(headers, names)?.parse::<u32>().ok();
        self.precedence.tier = number(&["x-dynamo-request-strict-priority"]).unwrap_or(self.precedence.tier);
        let engines = &mut self.engines;
        engines.dp_rank = number(&["x-dynamo-dp-rank", "x-dynamo-prefill-dp-rank"]).or(engines.dp_rank);
        engines.named =
            text(&["x-dynamo-worker-instance-id", "x-dynamo-prefill-instance-id"]).or(engines.named.take());
        self.cache_salt = text(&["x-tenant-id"]).or(self.cache_salt.take());
    }

    fn read_session_headers(&mut self, headers: &HeaderMap) {
        let text = |names: &[&str]| first_header(headers, names).map(str::to_owned);
        let of_agents = [
            "x-claude-code-session-id",
            "thread-id",
            "session-id",
            "session_id",
            "x-session-id",
            "x-session-affinity",
            "x-correlation-id",
        ];
        self.session = text(&of_agents).or(self.session.take());
        self.parent = text(&["x-codex-parent-thread-id", "x-parent-session-id"]);
        if let Some(session) = text(&["x-dynamo-session-id"]) {
            self.session = Some(session);
        } else if let Some(agent) = text(&["x-claude-code-agent-id"]) {
            // A subagent shares the session id of its parent, but not its conversation.
            let root = self.session.take().unwrap_or_default();
            self.session = Some(format!("{root}/{agent}"));
            let parent = text(&["x-claude-code-parent-agent-id"]).map(|agent| format!("{root}/{agent}"));
            self.parent = parent.or(self.parent.take()).or(Some(root));
        }
        self.parent = text(&["x-dynamo-parent-session-id"]).or(self.parent.take());
        for name in [&mut self.session, &mut self.parent].into_iter().flatten() {
            // Long names are hashed and not truncated, because two names with a common start must remain two sessions.
            if name.len() > SESSION_BYTES_MAX {
                *name = blake3::hash(name.as_bytes()).to_string();
            }
        }
    }

    /// The urgency for the router and for reads from the store.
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

    /// Whether the blocks of the conversation are useless after this request.
    pub const fn ends_conversation(&self) -> bool {
        self.is_final || !matches!(self.class, RequestClass::Turn)
    }
}

/// Returns the first of some headers that has a value.
fn first_header<'a>(headers: &'a HeaderMap, names: &[&str]) -> Option<&'a str> {
    names.iter().filter_map(|name| headers.get(*name)?.to_str().ok()).find(|value| !value.is_empty())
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
