//! Client JSON parsing, and a JSON object whose fields are taken out one by one.

use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use super::ApiError;

/// Fields that do not affect a prompt. The library's types would reject new values for them.
const UNUSED: &[&str] =
    &["async", "caller", "defer_loading", "disable_parallel_tool_use", "status", "strict", "summary"];
/// Maximum characters from a value that an error message shows.
const SHOWN_CHARS_MAX: usize = 40;

/// Fields that have not been read yet.
pub(crate) struct Fields(Map<String, Value>);

impl Fields {
    /// Returns the fields of an object. `what` names it in errors.
    pub(crate) fn new(value: Value, what: &str) -> Result<Self, ApiError> {
        match value {
            Value::Object(fields) => Ok(Self(fields)),
            other => Err(ApiError::invalid(format!("{what} is {}; send a JSON object", shorten(other)))),
        }
    }

    /// Takes a field; `None` if it is absent or null.
    pub(crate) fn take(&mut self, name: &str) -> Option<Value> {
        // Keeps the order of the others.
        self.0.shift_remove(name).filter(|value| !value.is_null())
    }

    /// Takes an optional field of a type.
    pub(crate) fn optional<T: DeserializeOwned>(&mut self, name: &str) -> Result<Option<T>, ApiError> {
        let Some(value) = self.take(name) else { return Ok(None) };
        T::deserialize(value).map(Some).map_err(|error| invalid(name, &error))
    }

    /// Takes a field that must exist.
    pub(crate) fn required<T: DeserializeOwned>(&mut self, name: &str) -> Result<T, ApiError> {
        self.optional(name)?.ok_or_else(|| ApiError::invalid(format!("`{name}` is missing")))
    }

    /// Deserialises the remaining fields as a `dynamo-protocols` type. Null fields and those in [`UNUSED`] are dropped first.
    ///
    /// `name` is the object's path in the request, for error messages. `defaults` has names and values for the fields that
    /// the type requires, but clients may omit.
    pub(crate) fn read<T: DeserializeOwned>(
        mut self,
        name: &str,
        defaults: &[(&str, &str)],
    ) -> Result<T, ApiError> {
        self.0.retain(|field, value| !value.is_null() && !UNUSED.contains(&field.as_str()));
        // Adding the defaults and tracking the path take longer than the conversion, and are rarely needed.
        if let Ok(converted) = T::deserialize(&self.0) {
            return Ok(converted);
        }

        for (field, default) in defaults {
            self.0.entry(*field).or_insert_with(|| (*default).into());
        }
        serde_path_to_error::deserialize(Value::Object(self.0)).map_err(|error| {
            // The path of the object itself is a single dot.
            let path = format!("{name}.{}", error.path());
            invalid(path.trim_end_matches('.'), error.inner())
        })
    }

    /// Takes a list, which is empty if it is absent.
    pub(crate) fn list(&mut self, name: &str) -> Result<Vec<Value>, ApiError> {
        match self.take(name) {
            None => Ok(Vec::new()),
            Some(Value::Array(list)) => Ok(list),
            Some(other) => Err(ApiError::invalid(format!("`{name}` is {}; send a list", shorten(other)))),
        }
    }

    /// The field `type`, which stays in the object.
    pub(crate) fn kind(&self) -> Option<&str> {
        self.0.get("type")?.as_str()
    }

    /// Returns an object with the remaining fields.
    pub(crate) fn into_value(self) -> Value {
        Value::Object(self.0)
    }

    /// Adds an entry `PATH.NAME` to the remaining fields for each field in the nested `object` that is not listed in `read`.
    /// Unknown nested fields are thus reported as ignored, like unknown top-level fields.
    pub(crate) fn keep_unread(&mut self, path: &str, object: &Value, read: &[&str]) {
        let Value::Object(nested) = object else { return };
        for (name, value) in nested {
            if !value.is_null() && !read.contains(&name.as_str()) {
                self.0.insert(format!("{path}.{name}"), true.into());
            }
        }
    }

    /// Returns the remaining fields.
    pub(crate) fn into_map(self) -> Map<String, Value> {
        self.0
    }

    /// Fails if a field that is neither null nor listed as `harmless` has not been taken. `path` names the object in the
    /// error.
    pub(crate) fn refuse_rest(self, path: &str, harmless: &[&str]) -> Result<(), ApiError> {
        for (name, value) in &self.0 {
            if !value.is_null() && !harmless.contains(&name.as_str()) {
                let field = format!("{path}.{name:.100}");
                return Err(ApiError::unsupported(&field, "engines have no equivalent; remove it"));
            }
        }
        Ok(())
    }
}

/// Returns the client's error for the field `name`, whose value could not be deserialised. Serde's message "FOUND,
/// expected TYPE" is reworded as advice.
fn invalid(name: &str, error: &serde_json::Error) -> ApiError {
    ApiError::invalid(match error.to_string().rsplit_once(", expected ") {
        Some((found, expected)) => format!("`{name}` has an {}; send {expected}", shorten(found)),
        None => format!("`{name}` is invalid: {error}"),
    })
}

/// Shortens a value for an error message.
fn shorten(value: impl ToString) -> String {
    let text = value.to_string();
    match text.char_indices().nth(SHOWN_CHARS_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text,
    }
}

/// Maximum values in a client's JSON text.
pub(crate) const JSON_VALUES_MAX: usize = 1 << 20;

/// Whether a JSON text has more than `values_max` values.
pub(crate) fn has_more_values(json: &[u8], values_max: usize) -> bool {
    // Each value has at least one byte, so a short text needs no count.
    json.len() > values_max && hearth_proto::json::count_values(json, None) > values_max
}

/// Parses JSON of a client or an engine, unless it has more than `values_max` values.
pub(crate) fn parse_bounded<T: DeserializeOwned>(json: &[u8], values_max: usize) -> serde_json::Result<T> {
    if has_more_values(json, values_max) {
        return Err(serde::de::Error::custom(format!("it has more than {values_max} values")));
    }
    serde_json::from_slice(json)
}

/// Parses JSON with a bounded number of values. Invalid UTF-8 and unpaired surrogates are replaced by U+FFFD and not refused.
/// Clients truncate long tool outputs mid-character, and would repeat the invalid text in every later request.
pub(crate) fn parse_json(json: &[u8]) -> serde_json::Result<Value> {
    if let Ok(value) = parse_bounded(json, JSON_VALUES_MAX) {
        return Ok(value);
    }
    let repaired = replace_lone_surrogates(&String::from_utf8_lossy(hearth_text::file::without_mark(json)));
    parse_bounded(repaired.as_bytes(), JSON_VALUES_MAX)
}

/// Returns a JSON text in which each escape from `\uD800` to `\uDFFF` that is not part of a surrogate pair is replaced by
/// U+FFFD. The JSON parser refuses such escapes.
fn replace_lone_surrogates(json: &str) -> String {
    const ESCAPE_BYTES: usize = r"\uD800".len();

    let mut replaced = String::with_capacity(json.len());
    let mut rest = json;
    while let Some(start) = rest.find('\\') {
        replaced.push_str(&rest[..start]);
        rest = &rest[start..];

        let kept_bytes = match escaped_unit(rest) {
            // A high surrogate with its low one.
            Some(0xD800..0xDC00) if matches!(escaped_unit(&rest[ESCAPE_BYTES..]), Some(0xDC00..0xE000)) => {
                2 * ESCAPE_BYTES
            }
            Some(0xD800..0xE000) => {
                replaced.push(char::REPLACEMENT_CHARACTER);
                rest = &rest[ESCAPE_BYTES..];
                continue;
            }
            // The second character of an escaped backslash does not start an escape.
            _ if rest.starts_with(r"\\") => 2,
            _ => 1,
        };
        replaced.push_str(&rest[..kept_bytes]);
        rest = &rest[kept_bytes..];
    }
    replaced + rest
}

/// Returns the UTF-16 code unit for a leading `\uXXXX` escape; `None` if the text does not start with one.
fn escaped_unit(text: &str) -> Option<u16> {
    let digits = text.strip_prefix(r"\u")?.get(..4)?;
    u16::from_str_radix(digits, 16).ok()
}
