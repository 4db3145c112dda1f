//! Placement: chooses the worker for a request, and keeps reservations for placed requests.
//!
//! The *choice* compares the request's expected cost on each worker, and determines which blocks that worker loads and which
//! it computes ([`place`], [`explain`], [`LoadPlan`]). *Reservations* track the utilization that earlier choices are expected
//! to add to each worker ([`ReservationTable`]).
//!
//! The module has no clock, no randomness and no connections, and does not look up blocks. The caller supplies these inputs.
//!
//! A request's cost on a worker is the time until its last token plus its effect on other requests, in seconds. It is the sum
//! of:
//!
//! - *waiting* for earlier prefills, which run sequentially at the speed that the worker's own model predicts. Background
//!   prefills count only for other background requests ([`PrefillQueue::ahead_of`]).
//! - *loading* blocks after the wait, and *computing* the others after that. The boundary between them minimizes the total
//!   time.
//! - *decoding* the expected output, at the speed of the worker's current batch.
//! - *eviction*: the time that other sessions need to restore the blocks that the request displaces. It grows with the
//!   worker's working set ([`PlacementSettings::eviction_percent`]), so long sessions spread over the workers.
//! - a bonus for the worker that previously served the session, which is subtracted. It includes the time for the previous
//!   prompt's blocks about which the router has no information ([`PlacementRequest::assumed_tokens`]).
//!
//! Blocks that the request shares with other sequences on a worker are counted again, both as memory and as data that
//! decoding reads.

mod choice;
mod held_prefix;
mod load_plan;
mod request;
mod reservation;
mod reservation_table;
mod settings;
#[cfg(test)]
mod tests;
mod tie_break;
mod worker;

use hearth_proto::limits::RESERVATION_MS_DEFAULT;

use crate::cost::PLACEMENT_TOKENS_MAX;
pub use crate::cost::{
    DecodeSpeed, LinkError, LinkId, LinkModel, LinkModels, LinkSpeed, PathId, PrefillCurve, PrefillModel,
    PrefillReport, PrefillWork, RangeError, TransferReport,
};
pub use choice::{
    Candidate, CandidateCost, CostTerms, EvaluatedCandidate, ExclusionReason, Explanation, PlaceError,
    Placement, explain, place,
};
pub use held_prefix::{LoadSource, Origin, TooManySources, WorkerPrefix};
pub use load_plan::{LoadPlan, LoadStep};
pub use request::{PlacementRequest, Prompt};
pub use reservation::{ChangeOutcome, RequestId, Reservation, ReserveError, WithdrawnReservation};
pub use reservation_table::ReservationTable;
pub use settings::{PlacementSettings, WhenFull};
pub use worker::{PrefillQueue, Worker, WorkerId, WorkerUtilization};

/// Upper limit for the expected output tokens of one request.
pub(crate) const PLACEMENT_OUTPUT_TOKENS_MAX: u32 = 1 << 20;
/// Bytes of one block, over all ranks of a worker.
pub(crate) const PLACEMENT_BLOCK_BYTES_MAX: u64 = 1 << 32;
/// Maximum sources from which one worker loads one chain's blocks: its own memory, the local node's memory and disks, other
/// nodes' memory and disks, and remote storage.
pub(crate) const LOAD_SOURCES_MAX: usize = 6;
/// Maximum number of reservations that a router holds at a time.
pub(crate) const RESERVATIONS_MAX: usize = 131_072;
/// Maximum reservation lifetime. It limits how long a request counts toward utilization if its completion is never reported,
/// and how long completed requests are remembered.
pub(crate) const RESERVATION_MS_MAX: u64 = 3_600_000;

const _: () = {
    // Summing all reservations' work cannot overflow: twice a request's token pairs is at most three times its token count
    // squared.
    assert!(
        RESERVATIONS_MAX as u64 <= u64::MAX / 3 / PLACEMENT_TOKENS_MAX as u64 / PLACEMENT_TOKENS_MAX as u64
    );
    assert!(RESERVATION_MS_DEFAULT <= RESERVATION_MS_MAX, "the default lifetime must be accepted");
};
