//! JSON bodies that all HTTP routes share: the limits for parsing a request, and the form of an error.

use hearth_proto::limits::CHAIN_BLOCKS_MAX;
use serde::Serialize;
use serde::de::{DeserializeOwned, Error};
use utoipa::ToSchema;

/// Strings, lists and objects in a request, as a multiple of the longest chain of hashes.
const JSON_VALUES_MAX: usize = 16 * CHAIN_BLOCKS_MAX;

/// Body of an error response: the problem and its fix.
#[derive(Serialize, ToSchema)]
pub(crate) struct ErrorResponse {
    pub(crate) error: String,
}

/// Parses a JSON body.
///
/// # Errors
/// The body is not valid, or its strings and objects would need much more memory than its text.
/// Numbers are not limited, because a prompt has up to a million tokens.
pub(crate) fn parse_json<T: DeserializeOwned>(body: &[u8]) -> serde_json::Result<T> {
    let values = body.iter().filter(|byte| matches!(byte, b'{' | b'[' | b'"')).count();
    if values > JSON_VALUES_MAX {
        return Err(serde_json::Error::custom("too many strings, lists and objects; split the request"));
    }
    serde_json::from_slice(body)
}
