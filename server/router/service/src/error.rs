//! `Router` service errors, with their gRPC and HTTP status codes.

use axum::Json;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use hearth_cluster::CommandError;
use hearth_proto::limits::{CHAIN_BLOCKS_MAX, PARTITION_NAME_BYTES_MAX, ROUTER_MEASURES_MAX};
use hearth_proto::{Classified, ErrorKind, IdError};
use hearth_router::catalog::{KeyError, QueryError, RegisterError, SelectError};
use hearth_router::placement::RangeError;
use hearth_router::stored::LayoutError;
use hearth_router::workers::RoutingError;
use tonic::{Code, Status};

use crate::json::{ErrorResponse, JsonError};

/// Maximum event sources that the router follows: twice what a thousand hosts with eight engines each need.
pub(crate) const ROUTER_PUBLISHERS_MAX: usize = 16_384;

/// The message for a `tenant` without workers. Users mistake that field for the namespace.
pub(crate) const UNKNOWN_GROUP: &str = "no worker is registered for this model and tenant. The tenant only selects \
    workers from /register, so omit it for engines that use Hearth. The certificate decides the namespace, and an operator \
    names one with --namespace or the header hearth-namespace";

/// Reason why the router refuses a request. Each message names the fix.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ApiError {
    #[error(transparent)]
    Json(#[from] JsonError),
    #[error("{0} is missing; add it")]
    Missing(&'static str),
    #[error("a chain needs exactly one of `token_ids`, `seq_hashes` and `block_hashes`; omit the others")]
    SeveralChains,
    #[error("hashes already include the salt; omit `cache_salt`")]
    SaltWithHashes,
    #[error(
        "the chain has {blocks} blocks, but `prefix_hashes` has {given} entries; give one for each block, or none if \
         the chain has `seq_hashes`"
    )]
    StoredChain { given: usize, blocks: usize },
    #[error("a chain of more than {CHAIN_BLOCKS_MAX} blocks cannot be looked up on nodes; omit `stored`")]
    StoredChainTooLong,
    #[error("{what} has {given} bytes; it needs {expected}")]
    Bytes { what: &'static str, given: usize, expected: usize },
    #[error(transparent)]
    Id(#[from] IdError),
    #[error("{0:?} is not a request id; use 32 hexadecimal digits")]
    RequestId(String),
    #[error(
        "a prompt of {tokens} tokens is too short for {blocks} blocks; correct `prompt_tokens` or the hashes"
    )]
    ShortPrompt { tokens: u32, blocks: usize },
    #[error("a report can have {ROUTER_MEASURES_MAX} measurements of each kind; split it")]
    TooManyMeasurements,
    #[error("the router has reached its limit of concurrent explanations; retry later")]
    TooManyExplanations,
    #[error("the router has reached its limit of hints in progress; retry later")]
    TooManyHints,
    #[error("the prefixes in `retain` are not ordered; put the shortest first")]
    UnorderedPrefixes,
    #[error("the keys of the prompt's blocks are unknown: {0}")]
    UnknownKeys(String),
    #[error("no worker of this name is registered for this model; see /workers")]
    UnknownWorker,
    #[error(
        "no engine of this model is running with Hearth; start one with `hearth run`, or use /register. `hearth doctor` \
         names the engines that serve without it"
    )]
    NoRunningEngine,
    #[error(
        "{}; engines have stored blocks under these served names: {served_names:?}. A new model is listed after its \
         first request",
        SelectError::UnknownPartition
    )]
    UnknownModel { served_names: Vec<String> },
    #[error("{UNKNOWN_GROUP}")]
    UnknownGroup,
    #[error("an engine needs 1 to {names_max} served names of 1 to {PARTITION_NAME_BYTES_MAX} bytes")]
    ServedNames { names_max: usize },
    #[error("{what} may have {bytes_max} bytes; shorten it")]
    TooLarge { what: &'static str, bytes_max: usize },
    #[error("{what} may be at most {max}, not {given}; correct it")]
    OutOfRange { what: &'static str, given: u64, max: u64 },
    #[error("{ROUTER_PUBLISHERS_MAX} engines of this namespace are running, the maximum; stop one")]
    TooManyEngines,
    #[error(transparent)]
    Layout(#[from] LayoutError),
    #[error("{0} is missing or has an unknown value; see /openapi.json")]
    UnknownKind(&'static str),
    #[error(transparent)]
    Key(#[from] KeyError),
    #[error(transparent)]
    Select(#[from] SelectError),
    #[error(transparent)]
    Query(#[from] QueryError),
    #[error(transparent)]
    Range(#[from] RangeError),
    #[error(transparent)]
    Routing(#[from] RoutingError),
}

/// Reason why a source cannot be followed. Each message names the fix.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FollowError {
    #[error("the router already follows {ROUTER_PUBLISHERS_MAX} publishers, the maximum; unregister one")]
    TooMany,
    #[error(transparent)]
    Register(#[from] RegisterError),
    #[error("this node is stopping; use another node")]
    Stopping,
    #[error("this node does not belong to a cluster yet; retry later, or use another node")]
    Starting,
    #[error("the registration could not be changed: {0}")]
    Cluster(#[from] CommandError),
}

impl ApiError {
    fn grpc_code(&self) -> Code {
        match self {
            Self::UnknownWorker
            | Self::NoRunningEngine
            | Self::UnknownModel { .. }
            | Self::UnknownGroup
            | Self::UnknownKeys(_) => Code::NotFound,
            Self::TooManyExplanations | Self::TooManyHints | Self::TooManyEngines => Code::ResourceExhausted,
            // No worker can take the request now. The code is the same if the workers do not respond, because
            // `UNAVAILABLE` would mean that the router itself does not respond.
            Self::Routing(error) if error.kind() != ErrorKind::FixRequest => Code::ResourceExhausted,
            _ => Code::InvalidArgument,
        }
    }

    /// Returns the HTTP status. It follows from the gRPC code, except where HTTP has a more precise one.
    fn http_status(&self) -> StatusCode {
        match self {
            Self::Query(_)
            | Self::StoredChainTooLong
            | Self::TooManyMeasurements
            | Self::Json(JsonError::TooManyValues) => StatusCode::PAYLOAD_TOO_LARGE,
            Self::Routing(RoutingError::Place(error)) if error.has_no_available_worker() => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            _ => match self.grpc_code() {
                Code::NotFound => StatusCode::NOT_FOUND,
                Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
                _ => StatusCode::BAD_REQUEST,
            },
        }
    }
}

impl From<ApiError> for Status {
    fn from(error: ApiError) -> Self {
        Self::new(error.grpc_code(), error.to_string())
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        (self.http_status(), Json(ErrorResponse { error: self.to_string() })).into_response()
    }
}
