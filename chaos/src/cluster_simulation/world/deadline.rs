//! Call deadlines: every call returns or is cancelled by its deadline, despite leader, link and clock faults (INV-DEADLINE in
//! docs/internals/invariants.md).

use std::time::{Duration, Instant};

use hearth_proto::NodeId;
use hearth_proto::limits::DEADLINE_GRACE_MS;

use super::world;

/// Time after its deadline within which INV-DEADLINE still allows a call to return.
const SLACK: Duration = Duration::from_millis(DEADLINE_GRACE_MS);

/// A call in progress. Its drop reports a violation if the deadline has passed.
#[derive(Debug)]
pub(crate) struct DeadlineGuard {
    node: NodeId,
    call: &'static str,
    started: Instant,
    limit: Duration,
}

impl DeadlineGuard {
    /// Starts to measure a call that must return within `limit`. Keep the guard until the call ends: its drop reports a
    /// violation if the call has exceeded the limit by more than [`SLACK`].
    pub(crate) fn new(node: NodeId, call: &'static str, limit: Duration) -> Self {
        Self { node, call, started: Instant::now(), limit: limit + SLACK }
    }
}

impl Drop for DeadlineGuard {
    fn drop(&mut self) {
        let took = self.started.elapsed();
        if took > self.limit {
            let Self { node, call, limit, .. } = self;
            world().report_violation(format!(
                "INV-DEADLINE: {call} took {took:?} on node {node}, the limit is {limit:?}"
            ));
        }
    }
}
