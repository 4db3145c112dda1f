//! Linearizable reads: the leader confirms a log index, and the reader waits until it has applied the log up to there.
//!
//! This is ReadIndex, never a lease. The leader confirms each read with a quorum's responses to heartbeats that it sent after
//! the read started, so the result depends on no clock (INV-LINEAR). Concurrent reads share heartbeats: openraft sends one to
//! each member for all reads that wait.

use std::time::{Duration, Instant};

use hearth_proto::{LogIndex, planted_bug};
use openraft::errors::{LinearizableReadError, RaftError};
use openraft::metrics::WaitError;
use openraft::raft::linearizable_read::LinearizerOption;

use super::{Group, leader_of};
use crate::raft::replicated_state::MemberContact;

/// Result of a request for a read index on this node.
#[derive(Debug)]
pub(crate) enum ReadIndexResult {
    /// This node leads, and a quorum has confirmed that. A node that has applied the log up to this index has the
    /// newest state.
    Index(LogIndex),
    /// The leader that this node knows, if any.
    NotLeader(Option<MemberContact>),
    /// This node leads, but no quorum has confirmed that in time.
    NoQuorum,
    /// The group has stopped on this node permanently.
    Stopped,
}

/// Result of a wait until the log is applied.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ApplyWaitResult {
    Reached,
    /// The deadline has passed. Contains the last applied index.
    Behind(LogIndex),
    Stopped,
}

impl Group {
    /// Confirms with a quorum that this node leads, and returns the log index that a reader must have applied. Waits at
    /// most `limit` for the quorum.
    ///
    /// # Cancel safety
    /// Dropping the future cancels the read and has no other effect.
    pub(crate) async fn read_index(&self, limit: Duration) -> ReadIndexResult {
        planted_bug!(LeaseReadAfterPause => if self.is_leader() { return ReadIndexResult::Index(LogIndex(self.applied_index())) });

        // The maximum age is zero: only responses to heartbeats that are sent after this call count.
        let quorum_ack_age_max = Some(Duration::ZERO);
        let sends_heartbeats_at_once = true;
        let option =
            LinearizerOption::new(quorum_ack_age_max, sends_heartbeats_at_once).with_wait_timeout(limit);
        let Ok(confirmed) = tokio::time::timeout(limit, self.raft().get_read_linearizer(option)).await else {
            return ReadIndexResult::NoQuorum;
        };

        match confirmed {
            Ok(linearizer) => ReadIndexResult::Index(LogIndex(linearizer.read_log_id().index())),
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward))) => {
                ReadIndexResult::NotLeader(leader_of(&forward))
            }
            Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => ReadIndexResult::NoQuorum,
            Err(RaftError::Fatal(_)) => ReadIndexResult::Stopped,
        }
    }

    /// Waits until this node's state reflects the log up to `index`.
    pub(crate) async fn wait_applied(&self, index: LogIndex, deadline: Instant) -> ApplyWaitResult {
        if self.applied_index() >= index.0 {
            return ApplyWaitResult::Reached;
        }

        let remaining = deadline.saturating_duration_since(Instant::now());
        let wait = self.raft().wait(Some(remaining));
        match wait.applied_index_at_least(Some(index.0), "a read waits for it").await {
            Ok(_) => ApplyWaitResult::Reached,
            Err(WaitError::Timeout(..)) => {
                // openraft's metrics follow the state, so the state may have reached the index nevertheless.
                let applied = self.applied_index();
                if applied >= index.0 {
                    return ApplyWaitResult::Reached;
                }
                ApplyWaitResult::Behind(LogIndex(applied))
            }
            Err(WaitError::ShuttingDown) => ApplyWaitResult::Stopped,
        }
    }
}
