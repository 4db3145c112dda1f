//! A group's applied state, which the state machine modifies and which snapshots and readers share.

use hearth_proto::v1::command::Body;
use hearth_proto::{GroupId, NodeId, v1};

use super::types::{LogId, StoredMembership};
use crate::state::{State, command};

/// The members of a group as a node knows them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Members {
    /// Nodes that vote. During a change, those before and those after it.
    pub(crate) voters: Vec<NodeId>,
    /// Nodes that receive the log but do not vote.
    pub(crate) learners: Vec<NodeId>,
    /// Whether a voter change is in progress.
    pub(crate) joint: bool,
}

impl Members {
    pub(super) fn of(stored: &StoredMembership) -> Self {
        let membership = stored.membership();
        Self {
            voters: membership.voter_ids().map(NodeId).collect(),
            learners: membership.non_write_voter_ids().map(NodeId).collect(),
            joint: membership.get_joint_config().len() > 1,
        }
    }

    /// The voters, then the learners.
    pub(crate) fn all(&self) -> impl Iterator<Item = NodeId> {
        self.voters.iter().chain(&self.learners).copied()
    }

    pub(crate) fn contains(&self, node: NodeId) -> bool {
        self.all().any(|member| member == node)
    }
}

/// A member of a group, and the address at which to call it.
#[derive(Clone, Debug)]
pub(crate) struct MemberContact {
    pub(crate) node: NodeId,
    /// Of the form `host:port`; empty if it is unknown.
    pub(crate) address: String,
}

/// A log entry's term and index; zeros mean no entry. Of two logs, the one with the greater last position is the more
/// up-to-date one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LogPosition {
    pub(crate) term: u64,
    pub(crate) index: u64,
}

impl LogPosition {
    pub(super) fn of(log_id: LogId) -> Self {
        Self { term: log_id.leader_id.term, index: log_id.index }
    }
}

/// The state of a group, and the last log entry that it reflects. Both change together.
#[derive(Debug)]
pub(crate) struct ReplicatedState {
    pub(crate) state: State,
    pub(super) applied: Option<LogId>,
    pub(super) membership: StoredMembership,
    /// The newest command version that contributed to the state. An older build must not continue from it.
    pub(super) required_version: u32,
    /// The applied index of the snapshot from which this copy was restored, or zero.
    pub(crate) restored_index: u64,
    /// The index of the last entry after that snapshot that may have changed a node or the members.
    nodes_changed_index: u64,
    /// Whether a command is being applied. Another thread sees `true` only if applying the command panicked.
    pub(super) is_applying: bool,
}

impl ReplicatedState {
    pub(super) fn new(group: GroupId) -> Self {
        Self {
            state: State::new(group),
            applied: None,
            membership: StoredMembership::default(),
            required_version: 0,
            restored_index: 0,
            nodes_changed_index: 0,
            is_applying: false,
        }
    }

    /// Creates the empty copy into which the records of a snapshot are restored.
    pub(super) fn restoring(
        group: GroupId,
        applied: Option<LogId>,
        membership: StoredMembership,
        required_version: u32,
    ) -> Self {
        let restored_index = applied.map_or(0, |applied| applied.index);
        Self { applied, membership, required_version, restored_index, ..Self::new(group) }
    }

    /// Records that an entry was applied, and which version the state requires from now on. Advances
    /// [`Self::nodes_revision`] if the entry may have changed a node or the members. `command` is `None` for the entries
    /// of Raft itself.
    pub(super) fn set_applied(&mut self, log_id: LogId, command: Option<&v1::Command>) {
        self.applied = Some(log_id);
        if let Some(command) = command {
            self.required_version = self.required_version.max(command::required_version(command));
        }

        // Only the frequent commands are listed. Every other entry counts as a change of the nodes.
        let body = command.and_then(|command| command.body.as_ref());
        let leaves_nodes_unchanged = matches!(
            body,
            Some(
                Body::PinBlocks(_)
                    | Body::UnpinBlocks(_)
                    | Body::ReportPurges(_)
                    | Body::AdvanceTime(_)
                    | Body::PutEngine(_)
                    | Body::RemoveEngine(_)
                    | Body::PutLayout(_)
            )
        );
        if !leaves_nodes_unchanged {
            self.nodes_changed_index = log_id.index;
        }
    }

    /// A number that changes whenever a node or the members of the control group change, so that callers can cache what
    /// they derive from the nodes. It may also change without such a cause.
    pub(crate) fn nodes_revision(&self) -> u64 {
        self.nodes_changed_index.max(self.restored_index)
    }

    /// The members according to the applied entries, which no leader can revoke.
    pub(crate) fn members(&self) -> Members {
        Members::of(&self.membership)
    }

    /// Whether a node is a voter or a learner according to the applied entries.
    pub(crate) fn has_member(&self, node: NodeId) -> bool {
        self.membership.membership().get_node(&node.0).is_some()
    }

    /// The last applied entry.
    #[cfg(feature = "sim")]
    pub(crate) fn applied_id(&self) -> Option<LogId> {
        self.applied
    }

    /// The index of the last applied entry.
    pub(crate) fn applied_index(&self) -> u64 {
        self.applied.map_or(0, |applied| applied.index)
    }
}
