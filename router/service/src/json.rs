//! JSON bodies that all HTTP routes share: the limits for parsing a request, and the form of an error.

use hearth_proto::json::count_values;
use hearth_proto::limits::CHAIN_BLOCKS_MAX;
use serde::Serialize;
use serde::de::{DeserializeOwned, Error};
use utoipa::ToSchema;

/// Values in a request besides its tokens, as a multiple of the longest chain of hashes.
const JSON_VALUES_MAX: usize = 24 * CHAIN_BLOCKS_MAX;

/// Body of an error response: the problem and its fix.
#[derive(Serialize, ToSchema)]
pub(crate) struct ErrorResponse {
    pub(crate) error: String,
}

/// Parses a JSON body. `tokens_depth` is the depth at which `T` has the field `token_ids` or ignores it. Tokens do not
/// count as values, because a prompt has up to a million, and each takes only four bytes.
///
/// # Errors
/// The body is not valid, or has too many values.
pub(crate) fn parse_json<T: DeserializeOwned>(
    body: &[u8],
    tokens_depth: Option<usize>,
) -> serde_json::Result<T> {
    if count_values(body, tokens_depth.map(|depth| (depth, "token_ids"))) > JSON_VALUES_MAX {
        return Err(serde_json::Error::custom(format!(
            "too many values; send at most {JSON_VALUES_MAX} besides the tokens"
        )));
    }
    serde_json::from_slice(body)
}
