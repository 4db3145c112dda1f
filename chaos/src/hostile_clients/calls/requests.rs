//! The requests of an attack on one call: a plausible request, and copies of it in which one value is extreme.
//!
//! Only one value differs, because a handler refuses a request at its first invalid value.

use hearth_proto::limits::CHAIN_BLOCKS_MAX;
use serde_json::{Map, Value, json};

use super::schema::{FieldKind, SchemaField, fields_of};

/// Text that is replaced by a new number in each request, so that a flood does not repeat itself.
pub(super) const COUNTER: &str = "<counter>";
/// The model of all requests, including those of the normal traffic.
pub(super) const MODEL: &str = "m";
/// Levels of nested messages that a request has.
const DEPTH_MAX: usize = 3;
/// The extreme integers. As bits of a double, the last three are infinity and NaN.
const INTEGERS: [u64; 6] = [0, u32::MAX as u64, 1 << 48, f64::INFINITY.to_bits(), i64::MAX as u64, u64::MAX];
/// The extreme values that only a double has.
const DOUBLES: [f64; 3] = [f64::MIN, f64::MIN_POSITIVE, f64::MAX];
/// Length of an extreme text.
const LONG_TEXT_BYTES: usize = 16 << 10;

/// What an attacker knows about the cluster, in hexadecimal digits.
pub(super) struct KnownIds {
    pub(super) cluster_id: String,
    /// The key of a block that is stored in the attacker's namespace.
    pub(super) stored_key: String,
}

impl KnownIds {
    /// Returns a request of the protobuf type `message` that passes the first checks of its handler.
    pub(super) fn grpc_request(&self, message: &str) -> Value {
        self.message(message, DEPTH_MAX)
    }

    fn message(&self, message: &str, depth: usize) -> Value {
        let mut object = Map::new();
        for field in fields_of(message) {
            let value = match self.special_value(field) {
                Some(value) => value,
                None if field.is_list => json!([self.usual_value(field.kind, depth)]),
                None => self.usual_value(field.kind, depth),
            };
            object.insert(field.name.to_owned(), value);
        }
        Value::Object(object)
    }

    fn usual_value(&self, kind: FieldKind, depth: usize) -> Value {
        match kind {
            FieldKind::Varint | FieldKind::Fixed32 | FieldKind::Fixed64 => json!(1),
            FieldKind::Double => json!(0.5),
            FieldKind::Bool => json!(false),
            FieldKind::Text => json!(MODEL),
            FieldKind::Bytes => json!("01".repeat(32)),
            FieldKind::Message(_) if depth == 1 => Value::Null,
            FieldKind::Message(nested) => self.message(nested, depth - 1),
        }
    }

    /// Returns the value of a field for which the usual value of its type is invalid or harmful.
    fn special_value(&self, field: &SchemaField) -> Option<Value> {
        Some(match (field.message, field.name) {
            // An operator may drain the node and erase a namespace. That would be no attack.
            ("DrainNodeRequest" | "RemoveNodeRequest", "node_id") => json!(99),
            ("NamespaceSpec", "namespace_id") => json!(0),
            ("StartPurgeRequest", "tag") => json!(""),
            // Commands need the epoch of the cluster, which the attacker does not have.
            ("ProposeCommandRequest", "command") | ("Freshness", "linearizable") => Value::Null,
            (
                "PinBlocksRequest" | "PrefetchBlocksRequest" | "FetchBlocksRequest" | "LookupBlocksRequest",
                "keys",
            ) => {
                json!([self.stored_key])
            }
            ("GroupIndex", "group_id") => json!(0),
            ("Chain", "tenant" | "lora" | "additional_salt") => json!(""),
            ("ReportMeasurementsRequest", "tenant" | "additional_salt") => json!(""),
            ("Chain", "token_ids") => json!([1, 2, 3, 4]),
            ("Chain", "seq_hashes" | "block_hashes" | "stored") => Value::Null,
            // The node would ignore all other fields.
            ("ReportEngineRequest", "event_batches") => Value::Null,
            ("EngineLayout", "weights") => json!(COUNTER),
            ("ForwardHttpRequest", "method") => json!("GET"),
            ("ForwardHttpRequest", "path_and_query") => json!("/workers"),
            (_, "cluster_id") => json!(self.cluster_id),
            (_, "model_tag" | "key_prefix" | "key_suffix") => json!("01020304"),
            (_, "pin_id") => json!("01".repeat(16)),
            (_, "request_id") => json!("01".repeat(16)),
            (_, "prompt_tokens") => json!(4),
            (_, "ttl_ms") => json!(1_000),
            // The host tier.
            (_, "tier") => json!(2),
            _ => return None,
        })
    }
}

/// Returns the body of a request to an HTTP path; `None` if the path is read with GET.
pub(super) fn http_body(path: &str) -> Option<Value> {
    let chain = json!({ "model": MODEL, "block_size": 1, "token_ids": [1, 2, 3, 4], "cache_salt": "" });
    let request_id = "01".repeat(16);
    Some(match path {
        "/v1/lookup" | "/v1/explain" => json!({ "chain": chain }),
        "/v1/place" => json!({
            "chain": chain, "request_id": request_id, "prompt_tokens": 4, "output_tokens": 1, "session": COUNTER,
            "explain": true, "expires_in_ms": 1_000, "block_bytes": 1,
        }),
        "/v1/hint" => json!({
            "chain": chain, "retain": [{ "tokens": 1, "priority": 80, "duration_ms": 1_000 }], "demote_from": 2,
            "prefetch": { "session": COUNTER },
        }),
        "/v1/complete" => json!({ "request_id": request_id }),
        "/v1/report" => json!({
            "model": MODEL, "instance": MODEL, "dp_rank": 1, "blocks_max": 1 << 20, "block_bytes": 1,
            "prefills": [{ "new_tokens": 1, "cached_tokens": 1, "seconds": 0.5 }],
            "transfers": [{ "tier": "host", "bytes": 1, "ahead_bytes": 1, "seconds": 0.5 }],
            "load": { "waiting_requests": 1, "waiting_tokens": 1, "running_sequences": 1, "blocks": 1 },
        }),
        "/query" => json!({ "model": MODEL, "block_size": 1, "token_ids": [1, 2, 3, 4] }),
        "/query_by_hash" => json!({ "model": MODEL, "block_size": 1, "seq_hashes": [1] }),
        "/register" | "/unregister" => json!({
            "model": "followed", "instance_id": 1, "dp_rank": 1, "block_size": 1, "endpoint": "tcp://127.0.0.1:1",
        }),
        _ => return None,
    })
}

/// Returns the parameters of a GET request. Each path ignores those of the other paths.
pub(super) fn http_parameters() -> Value {
    json!({ "reason": "never_stored", "model_name": MODEL })
}

/// Returns the copies of `value` in which one number, text, flag or list is extreme.
pub(super) fn extremes(value: &Value) -> Vec<Value> {
    let mut copies = Vec::new();
    match value {
        Value::Null => {}
        Value::Bool(flag) => copies.push(json!(!flag)),
        Value::Number(number) => {
            copies.extend(INTEGERS.map(Value::from));
            if number.is_f64() {
                copies.extend(DOUBLES.map(Value::from));
            }
        }
        // Zeros are valid both as text and as bytes.
        Value::String(_) => copies.extend([json!(""), json!("0".repeat(LONG_TEXT_BYTES))]),
        Value::Array(values) => {
            let Some(first) = values.first() else { return copies };
            // Thousands of objects would be refused for their size alone.
            let len = if first.is_object() { 256 } else { CHAIN_BLOCKS_MAX };
            copies.extend([json!([]), Value::Array(vec![first.clone(); len])]);
            copies.extend(extremes(first).into_iter().map(|extreme| json!([extreme])));
        }
        Value::Object(fields) => {
            for (name, field) in fields {
                for extreme in extremes(field) {
                    let mut copy = value.clone();
                    copy[name] = extreme;
                    copies.push(copy);
                }
            }
        }
    }
    copies
}
