//! Age of the state that a node has applied, according to the commit indexes that leaders send with appends.

use std::time::Instant;

use hearth_proto::v1;
use openraft::raft::AppendEntriesRequest;

use crate::raft::types::TypeConfig;

/// What a leader sent with an append, and when that arrived.
#[derive(Clone, Copy, Debug)]
pub(in crate::raft) struct CommitReport {
    pub(super) received_at: Instant,
    commit_index: u64,
    /// The time of the group according to the leader; zero if the leader does not know it yet.
    pub(super) time_ms: u64,
    pub(super) agreed_digest: Option<v1::StateDigest>,
}

impl CommitReport {
    pub(in crate::raft) fn new(append: &AppendEntriesRequest<TypeConfig>, message: &v1::RaftRequest) -> Self {
        Self {
            received_at: Instant::now(),
            commit_index: append.leader_commit.as_ref().map_or(0, |last| last.index),
            time_ms: message.time_ms,
            agreed_digest: message.agreed_digest,
        }
    }
}

/// Tracks how old the applied state may be. A leader that is isolated without knowing it still sends its last commit
/// index, so the result is a lower limit.
#[derive(Debug, Default)]
pub(super) struct StalenessTracker {
    /// When the last commit index arrived that this node has applied.
    pub(super) confirmed_at: Option<Instant>,
    /// The oldest report whose commit index is not known to be applied.
    pending: Option<CommitReport>,
}

impl StalenessTracker {
    /// Records the commit index that a leader has sent. Once this node has applied the log up to that index, its state
    /// counts as current at the arrival of the report. `applied` is the last index that this node has applied so far.
    pub(super) fn record_report(&mut self, report: CommitReport, applied: u64) {
        self.advance(applied);
        // The older report is kept until its index is applied. If each report replaced the previous one, none would
        // ever be reached while the log grows.
        if self.pending.is_none() {
            self.pending = Some(report);
        }
    }

    /// Counts the pending report as confirmed if the log is applied up to its commit index.
    pub(super) fn advance(&mut self, applied: u64) {
        if let Some(report) = self.pending
            && applied >= report.commit_index
        {
            self.confirmed_at = Some(report.received_at);
            self.pending = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn staleness_counts_from_the_last_applied_commit_report() {
        let start = Instant::now();
        let report = |seconds, commit_index| CommitReport {
            received_at: start + Duration::from_secs(seconds),
            commit_index,
            time_ms: 0,
            agreed_digest: None,
        };
        let mut tracker = StalenessTracker::default();
        assert_eq!(tracker.confirmed_at, None, "no leader has sent a commit index");
        tracker.record_report(report(1, 10), 4);
        tracker.advance(9);
        assert_eq!(tracker.confirmed_at, None, "the commit index is not applied yet");
        tracker.record_report(report(2, 20), 9);
        tracker.advance(10);
        assert_eq!(
            tracker.confirmed_at,
            Some(start + Duration::from_secs(1)),
            "a report is reached although the log grows"
        );
        tracker.record_report(report(3, 20), 15);
        tracker.record_report(report(4, 20), 20);
        assert_eq!(tracker.confirmed_at, Some(start + Duration::from_secs(3)));
    }
}
