//! Per-node and store-wide health, derived from call outcomes. Pure: time is passed in.

mod breaker_state;
mod failure;
mod late_blocks;
mod node_breaker;
pub mod planted_bugs;

use std::time::{Duration, Instant};

use hearth_proto::frame::BlockStatus;

pub(crate) use breaker_state::BreakerState;
pub use failure::{
    FailureCause, NodeFailure, NodeFailures, NodeLabel, NodeService, SeedCluster, SeedConflict,
};
pub(crate) use failure::{LoggedCauses, REFUSAL_HEADER};
pub(crate) use late_blocks::{LateBlock, LateBlocks};
pub(crate) use node_breaker::NodeBreaker;

/// Timeouts shorter than this do not count against a node, so that one caller's short timeout cannot pause it for all.
pub(crate) const RESPONSE_MS_MIN: u64 = 50;
/// How long late blocks keep the breaker open before a regular call is tried again. Without a limit, one block that never
/// arrives would keep it open for ever.
pub(crate) const LATENESS_VALID_MS: u64 = 60_000;

/// A call's outcome, as it affects node health.
///
/// The variants are ordered from worst to best. A call for several blocks has the best outcome of its blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum CallOutcome {
    /// No response by the deadline.
    Timeout,
    /// The connection failed or was closed.
    Disconnected,
    /// The node responded, possibly with an error.
    Responded,
}

impl CallOutcome {
    /// The outcome that a block's status implies.
    pub(crate) fn from_status(status: BlockStatus) -> Self {
        match status {
            BlockStatus::DeadlineExceeded => Self::Timeout,
            BlockStatus::Disconnected => Self::Disconnected,
            _ => Self::Responded,
        }
    }

    /// The outcome implied by a block's or a whole request's result.
    pub(crate) fn from_result<T>(result: &Result<T, BlockStatus>) -> Self {
        match result {
            Ok(_) => Self::Responded,
            Err(status) => Self::from_status(*status),
        }
    }
}

/// Whether a timeout from `started` to `until` was long enough to count against the node. Otherwise a caller
/// with a very short timeout would pause the node for all callers.
pub(crate) fn had_time_to_answer(started: Instant, until: Instant) -> bool {
    until.saturating_duration_since(started) >= Duration::from_millis(RESPONSE_MS_MIN)
}
