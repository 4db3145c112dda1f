//! JSON handling that all HTTP routes share: request parsing limits and the error format.

use hearth_proto::json::count_values;
use hearth_proto::limits::CHAIN_BLOCKS_MAX;
use serde::Serialize;
use serde::de::DeserializeOwned;
use utoipa::ToSchema;

/// Maximum JSON values in a request besides its tokens, as a multiple of the longest hash chain.
const JSON_VALUES_MAX: usize = 24 * CHAIN_BLOCKS_MAX;

/// Body of an error response: the problem and its fix.
#[derive(Serialize, ToSchema)]
pub(crate) struct ErrorResponse {
    pub(crate) error: String,
}

/// Why a body was not parsed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum JsonError {
    #[error("the request is not valid JSON for this call: {0}")]
    Invalid(#[from] serde_json::Error),
    #[error("the request has too many values; send at most {JSON_VALUES_MAX} besides the tokens")]
    TooManyValues,
}

/// Parses a JSON body, unless it has more than `JSON_VALUES_MAX` values. The elements of the list `token_ids` at the
/// nesting depth `tokens_depth` do not count, because a prompt has up to a million tokens, and each takes only four
/// bytes. `T` must parse that field as tokens or ignore it.
///
/// # Errors
/// The body is not valid, or has too many values.
pub(crate) fn parse_json<T: DeserializeOwned>(
    body: &[u8],
    tokens_depth: Option<usize>,
) -> Result<T, JsonError> {
    let body = hearth_text::file::without_mark(body);
    let token_list = tokens_depth.map(|depth| (depth, "token_ids"));
    if count_values(body, token_list) > JSON_VALUES_MAX {
        return Err(JsonError::TooManyValues);
    }
    Ok(serde_json::from_slice(body)?)
}
