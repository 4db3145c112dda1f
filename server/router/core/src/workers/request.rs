//! Routing requests and their results.

use hearth_proto::{Classified, ErrorKind, Urgency};

use super::ids::WorkerRef;
use crate::catalog::TierPrefix;
use crate::cost::check_count;
use crate::placement::{
    PLACEMENT_OUTPUT_TOKENS_MAX, PlaceError, Placement, PlacementSettings, RESERVATION_MS_MAX, RangeError,
    RequestId, Reservation, WhenFull, WorkerId,
};
use crate::stored::StoreSources;

/// A request to be placed.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct RoutingRequest {
    /// The request id, unique in the cluster.
    pub request: RequestId,
    /// Tokens in the prompt.
    pub prompt_tokens: u32,
    /// Tokens in a block.
    pub block_tokens: u32,
    /// Bytes per block across all the worker's ranks, if the caller knows the size.
    pub block_bytes: Option<u64>,
    /// Expected output tokens.
    pub output_tokens: Option<u32>,
    /// Urgency of the request. Background prefills delay only background requests.
    pub urgency: Urgency,
    /// The id of the request's [`Conversation`](super::Conversation).
    pub session: Option<u64>,
    /// The worker that has served the prompt that the request continues.
    pub previous_worker: Option<WorkerId>,
    /// Tokens from the start of the prompt that `previous_worker` probably has, even if its events do not show them.
    pub assumed_tokens: u32,
    /// If true, the caller knows that all candidates run, so that none counts as offline.
    pub are_candidates_healthy: bool,
    /// The hash of the chain's first block. Requests without a session that start with the same block prefer the same
    /// worker.
    pub first_block: u64,
    /// If true, the request is refused when all workers are full.
    pub refuse_when_full: bool,
    /// If true, no worker is reserved.
    pub is_dry_run: bool,
    /// Lifetime of the reservation, at most `RESERVATION_MS_MAX`.
    pub expires_in_ms: u64,
}

/// A worker that may serve a request, and the blocks of the chain that it holds.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct WorkerCandidate {
    /// The candidate's worker id and family id.
    pub worker: WorkerRef,
    /// The blocks that it holds.
    pub prefix: TierPrefix,
    /// The blocks after those in its own memory that it can load from nodes.
    pub stored: StoreSources,
}

/// The result of a placement.
#[derive(Clone, Debug, PartialEq)]
pub struct RoutingDecision {
    /// The worker, its cost, and the blocks to load and to compute.
    pub placement: Placement,
    /// The request's reservation. `None` for a dry run, for a request that is already complete, or if the reservation limit
    /// is reached.
    pub reservation: Option<Reservation>,
}

/// The reason why a request cannot be placed.
#[derive(Clone, Copy, Debug, PartialEq, thiserror::Error)]
pub enum RoutingError {
    /// A number is out of range. The caller corrects it.
    #[error(transparent)]
    Range(#[from] RangeError),
    /// No worker can take the request.
    #[error(transparent)]
    Place(#[from] PlaceError),
}

impl Classified for RoutingError {
    fn kind(&self) -> ErrorKind {
        match self {
            Self::Range(error) => error.kind(),
            Self::Place(error) => error.kind(),
        }
    }
}

impl RoutingRequest {
    /// Creates an ordinary request with the default lifetime.
    pub const fn new(request: RequestId, prompt_tokens: u32, block_tokens: u32) -> Self {
        Self {
            request,
            prompt_tokens,
            block_tokens,
            block_bytes: None,
            output_tokens: None,
            urgency: Urgency::Normal,
            session: None,
            previous_worker: None,
            assumed_tokens: 0,
            are_candidates_healthy: false,
            first_block: 0,
            refuse_when_full: false,
            is_dry_run: false,
            expires_in_ms: hearth_proto::limits::RESERVATION_MS_DEFAULT,
        }
    }

    /// Sets the reservation lifetime.
    ///
    /// # Errors
    /// [`RangeError`] for zero, and above `RESERVATION_MS_MAX`; the caller corrects it.
    pub fn with_expiry(mut self, expires_in_ms: u64) -> Result<Self, RangeError> {
        let what = "milliseconds after which a request counts as over";
        check_count(what, expires_in_ms, 1, RESERVATION_MS_MAX)?;
        self.expires_in_ms = expires_in_ms;
        Ok(self)
    }

    /// Sets the expected output tokens.
    ///
    /// # Errors
    /// [`RangeError`] above `PLACEMENT_OUTPUT_TOKENS_MAX`; the caller corrects it.
    pub fn with_output_tokens(mut self, output_tokens: Option<u32>) -> Result<Self, RangeError> {
        if let Some(tokens) = output_tokens {
            check_count(
                "expected output tokens",
                u64::from(tokens),
                0,
                u64::from(PLACEMENT_OUTPUT_TOKENS_MAX),
            )?;
        }
        self.output_tokens = output_tokens;
        Ok(self)
    }

    /// Returns the fleet's settings with the changes that this request asks for.
    pub(super) fn settings(&self, settings: PlacementSettings) -> PlacementSettings {
        PlacementSettings {
            when_full: if self.refuse_when_full { WhenFull::Refuse } else { settings.when_full },
            ..settings
        }
    }
}
