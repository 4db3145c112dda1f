//! The fields of a JSON object, which are taken out one by one, and the JSON of clients.

use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use super::ApiError;

/// Fields that do not affect a prompt. The types of the library would reject new values of them.
const UNUSED: &[&str] =
    &["async", "caller", "defer_loading", "disable_parallel_tool_use", "status", "strict", "summary"];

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
        self.take(name).map(T::deserialize).transpose().map_err(|error| invalid(name, &error))
    }

    /// Takes a field that must exist.
    pub(crate) fn required<T: DeserializeOwned>(&mut self, name: &str) -> Result<T, ApiError> {
        self.optional(name)?.ok_or_else(|| ApiError::invalid(format!("`{name}` is missing")))
    }

    /// Converts the remaining fields to a type of the library. `name` is their place in the request, and `defaults` are
    /// fields that the type requires and clients omit.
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
        serde_path_to_error::deserialize(Value::Object(self.0))
            .map_err(|error| invalid(format!("{name}.{}", error.path()).trim_end_matches('.'), error.inner()))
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

    /// Adds the fields of a nested object to the remaining ones, except for those that were `read`.
    pub(crate) fn keep_unread(&mut self, path: &str, object: &Value, read: &[&str]) {
        for (name, value) in object.as_object().into_iter().flatten() {
            if !value.is_null() && !read.contains(&name.as_str()) {
                self.0.insert(format!("{path}.{name}"), true.into());
            }
        }
    }

    /// Returns the remaining fields.
    pub(crate) fn into_map(self) -> Map<String, Value> {
        self.0
    }

    /// Refuses the remaining fields of the object at `path`, except for those that are `harmless`.
    pub(crate) fn refuse_rest(self, path: &str, harmless: &[&str]) -> Result<(), ApiError> {
        let mut rest =
            self.0.iter().filter(|(name, value)| !value.is_null() && !harmless.contains(&name.as_str()));
        let advice = "engines have no equivalent; remove it";
        rest.next()
            .map_or(Ok(()), |(name, _)| Err(ApiError::unsupported(&format!("{path}.{name:.100}"), advice)))
    }
}

/// Returns the error for a field that does not have its type.
fn invalid(name: &str, error: &serde_json::Error) -> ApiError {
    ApiError::invalid(match error.to_string().rsplit_once(", expected ") {
        Some((found, expected)) => format!("`{name}` has an {}; send {expected}", shorten(found)),
        None => format!("`{name}` is invalid: {error}"),
    })
}

/// Shortens a value for an error message.
fn shorten(value: impl ToString) -> String {
    let text = value.to_string();
    match text.char_indices().nth(40) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text,
    }
}

/// Limit of the values in a JSON text of a client.
pub(crate) const JSON_VALUES_MAX: usize = 1 << 20;

/// Parses JSON of a client or an engine, unless it has more than `values_max` values.
pub(crate) fn parse_bounded<T: DeserializeOwned>(json: &[u8], values_max: usize) -> serde_json::Result<T> {
    if json.len() > values_max && hearth_proto::json::count_values(json, None) > values_max {
        return Err(serde::de::Error::custom(format!("it has more than {values_max} values")));
    }
    serde_json::from_slice(json)
}

/// Parses JSON. Text that is no valid Unicode becomes U+FFFD: clients cut long outputs of tools within a character, and
/// would repeat the invalid text in every later request.
pub(crate) fn parse_json(json: &[u8]) -> serde_json::Result<Value> {
    parse_bounded(json, JSON_VALUES_MAX).or_else(|_| {
        parse_bounded(replace_lone_surrogates(&String::from_utf8_lossy(json)).as_bytes(), JSON_VALUES_MAX)
    })
}

/// Replaces the escapes `\uD800` to `\uDFFF` that are not part of a pair.
fn replace_lone_surrogates(json: &str) -> String {
    let unit = |text: &str| u16::from_str_radix(text.strip_prefix("\\u")?.get(..4)?, 16).ok();
    let (mut replaced, mut rest) = (String::with_capacity(json.len()), json);
    while let Some(start) = rest.find('\\') {
        replaced.push_str(&rest[..start]);
        rest = &rest[start..];
        let (length, is_lone) = match unit(rest) {
            Some(0xD800..0xDC00) if matches!(unit(&rest[6..]), Some(0xDC00..0xE000)) => (12, false),
            Some(0xD800..0xE000) => (6, true),
            _ => (if rest.starts_with("\\\\") { 2 } else { 1 }, false),
        };
        replaced.push_str(if is_lone { "\u{FFFD}" } else { &rest[..length] });
        rest = &rest[length..];
    }
    replaced + rest
}
