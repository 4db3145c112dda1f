//! The lists that decide which fields of a request reach the engine. Their content is in `field_lists.toml`.

use std::collections::{BTreeMap, HashSet};
use std::sync::LazyLock;

use serde::Deserialize;
use serde_json::{Map, Value};

use super::{ApiError, Protocol};

static LISTS: LazyLock<FieldLists> =
    LazyLock::new(|| toml::from_str(include_str!("field_lists.toml")).expect("tests read the same file"));

#[derive(Deserialize)]
struct FieldLists {
    passed: HashSet<String>,
    output: HashSet<String>,
    own: HashSet<String>,
    harmless: HashSet<String>,
    refused: BTreeMap<String, HashSet<String>>,
}

/// Whether the gateway reads or sets a field itself, so that an operator cannot pass it on.
pub fn is_own_field(name: &str) -> bool {
    LISTS.own.contains(name)
}

/// Moves the fields that a protocol has not read to those of the engine. `also_passed` are the operator's additions.
///
/// Returns the names of the fields that the protocol and the known engines lack. They are ignored, as engines do.
///
/// # Errors
/// [`ApiError`]: a field would change the answer, and cannot be passed on.
pub(super) fn pass_on(
    unread: Map<String, Value>,
    protocol: Protocol,
    also_passed: &[String],
    engine_fields: &mut Map<String, Value>,
) -> Result<Vec<String>, ApiError> {
    let mut unknown = Vec::new();
    for (name, value) in unread {
        let is_output = LISTS.output.contains(&name);
        if LISTS.passed.contains(&name)
            || also_passed.contains(&name)
            || is_output && !protocol.is_translated()
        {
            engine_fields.entry(name).or_insert(value);
            continue;
        }
        let is_empty =
            value.as_array().is_some_and(Vec::is_empty) || value.as_object().is_some_and(Map::is_empty);
        let is_default = value.is_null() || value == false || is_empty || name == "n" && value == 1;
        if is_default || LISTS.harmless.contains(&name) {
            continue;
        }
        let advice =
            LISTS.refused.iter().find(|(_, names)| names.contains(&name)).map(|(advice, _)| &advice[..]);
        match advice
            .or(is_output.then_some("this protocol has no place for its result; use /v1/chat/completions"))
        {
            Some(advice) => return Err(ApiError::unsupported(&name, advice)),
            None => unknown.push(name),
        }
    }
    Ok(unknown)
}
