//! The lists that decide which request fields reach the engine. Their content is in `field_lists.toml`.

use std::collections::{BTreeMap, HashSet};
use std::sync::LazyLock;

use serde::Deserialize;
use serde_json::{Map, Value};

use super::{ApiError, Protocol};

static LISTS: LazyLock<FieldLists> =
    LazyLock::new(|| toml::from_str(include_str!("field_lists.toml")).expect("tests read the same file"));

/// The content of `field_lists.toml`, which explains each list.
#[derive(Deserialize)]
struct FieldLists {
    passed: HashSet<String>,
    output: HashSet<String>,
    own: HashSet<String>,
    harmless: HashSet<String>,
    /// The names of refused fields, by the advice that the client receives.
    refused: BTreeMap<String, HashSet<String>>,
}

/// Whether the gateway reads or sets a field itself, so that an operator cannot pass it on.
pub fn is_own_field(name: &str) -> bool {
    LISTS.own.contains(name)
}

/// Handles the `unread` request fields, which the protocol's parser has left over. Fields that engines understand are moved
/// to `engine_fields`, unless they are set there already. `also_passed` names further such fields, from `--pass-fields`.
///
/// Returns the names of unknown fields. The gateway ignores them, as engines do.
///
/// # Errors
/// [`ApiError`]: a field would change the response, and cannot be passed on.
pub(super) fn pass_on(
    unread: Map<String, Value>,
    protocol: Protocol,
    also_passed: &[String],
    engine_fields: &mut Map<String, Value>,
) -> Result<Vec<String>, ApiError> {
    let mut unknown = Vec::new();
    for (name, value) in unread {
        let is_output = LISTS.output.contains(&name);
        let is_passed = LISTS.passed.contains(&name) || also_passed.contains(&name);
        if is_passed || (is_output && !protocol.is_translated()) {
            engine_fields.entry(name).or_insert(value);
            continue;
        }
        if is_default(&name, &value) || LISTS.harmless.contains(&name) {
            continue;
        }
        if let Some((advice, _)) = LISTS.refused.iter().find(|(_, names)| names.contains(&name)) {
            return Err(ApiError::unsupported(&name, advice));
        }
        if is_output {
            let advice = "this protocol has no place for its result; use /v1/chat/completions";
            return Err(ApiError::unsupported(&name, advice));
        }
        unknown.push(name);
    }
    Ok(unknown)
}

/// Whether a field has a value that requests nothing, so that it can be left out.
fn is_default(name: &str, value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(false) => true,
        Value::String(text) => text.is_empty(),
        Value::Array(list) => list.is_empty(),
        Value::Object(fields) => fields.is_empty(),
        _ => name == "n" && *value == 1,
    }
}
