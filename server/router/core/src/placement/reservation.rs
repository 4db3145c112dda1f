//! Reservations, and the outcomes of updating them.

use hearth_proto::{Classified, ErrorKind, Urgency};

use super::choice::Placement;
use super::request::PlacementRequest;
use super::worker::WorkerId;
use super::{RESERVATION_MS_MAX, RESERVATIONS_MAX};
use crate::cost::{PLACEMENT_TOKENS_MAX, PrefillWork, RangeError, check_count};

/// Identifies a request in the cluster. Placing the same prompt again creates a different request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u128);

/// The utilization that one request is expected to add to a worker, until the request completes or the reservation expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reservation {
    /// Id of the request whose expected load this reservation records.
    pub request: RequestId,
    /// The worker on which it was placed.
    pub worker: WorkerId,
    /// Urgency of the request. A background prefill does not count as a delay for more urgent requests.
    pub urgency: Urgency,
    /// Tokens to compute; at least one.
    pub new_tokens: u32,
    /// Tokens before them, which are not computed.
    pub cached_tokens: u32,
    /// Blocks that the prompt and the expected output occupy.
    pub blocks: u32,
    /// Time of expiry in milliseconds since 1970.
    pub expires_ms: u64,
}

/// A reservation that was removed as if it had never been made.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WithdrawnReservation {
    /// The reservation as it was made.
    pub reservation: Reservation,
    /// True if the prompt of the request was computed already.
    pub is_prefilled: bool,
}

/// The result of applying a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChangeOutcome {
    /// The change had an effect.
    Changed,
    /// The change was known already.
    Known,
    /// The request was complete before the change arrived.
    Late,
}

/// Why a reservation was rejected.
#[derive(Clone, Copy, Debug, PartialEq, thiserror::Error)]
pub enum ReserveError {
    /// A number is out of range.
    #[error(transparent)]
    Range(#[from] RangeError),
    /// The reservation has expired already, and has no effect.
    #[error("the reservation expired at {expires_ms} ms, and the time is {now_ms} ms: use a later expiry")]
    Expired {
        /// The time of expiry.
        expires_ms: u64,
        /// The time of arrival.
        now_ms: u64,
    },
    /// The request has a different reservation, which stays. The caller uses another request id.
    #[error("the request id already has a different reservation, on worker {worker}: use another id")]
    Taken {
        /// The worker of the existing reservation.
        worker: WorkerId,
    },
    /// The table has `RESERVATIONS_MAX` reservations. The request can be served, but later placements ignore it. The
    /// caller may retry after other requests are complete.
    #[error(
        "the router has its maximum of {RESERVATIONS_MAX} reservations: retry when other requests are complete"
    )]
    Full,
}

impl Classified for ReserveError {
    fn kind(&self) -> ErrorKind {
        match self {
            Self::Range(error) => error.kind(),
            Self::Expired { .. } | Self::Taken { .. } => ErrorKind::FixRequest,
            Self::Full => ErrorKind::Retry,
        }
    }
}

impl Reservation {
    /// Creates the reservation for a placed request. `expires_ms` is in milliseconds since 1970.
    pub fn of(request: &PlacementRequest, placement: &Placement, id: RequestId, expires_ms: u64) -> Self {
        let assumed_tokens = request.prompt.tokens_of(request.assumed_blocks_on(placement.worker));
        let cached_tokens = placement.plan.cached_tokens.max(assumed_tokens);
        Self {
            request: id,
            worker: placement.worker,
            urgency: request.urgency,
            new_tokens: request.prompt.tokens() - cached_tokens,
            cached_tokens,
            blocks: placement.blocks,
            expires_ms,
        }
    }

    /// Checks that the reservation's sizes are within their limits, and that it expires after `now_ms` but within
    /// `RESERVATION_MS_MAX`. Returns the prefill work that the reservation adds to its worker's queue.
    pub(super) fn validate(&self, now_ms: u64) -> Result<PrefillWork, ReserveError> {
        let work = PrefillWork::new(self.new_tokens, self.cached_tokens)?;
        check_count("blocks of a request", u64::from(self.blocks), 0, 2 * u64::from(PLACEMENT_TOKENS_MAX))?;
        if self.expires_ms <= now_ms {
            return Err(ReserveError::Expired { expires_ms: self.expires_ms, now_ms });
        }
        check_count("milliseconds of a reservation", self.expires_ms - now_ms, 1, RESERVATION_MS_MAX)?;
        Ok(work)
    }
}
