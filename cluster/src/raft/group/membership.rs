//! Group membership changes, made by the leader, and cleanup of a former member's copy.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use hearth_proto::NodeId;
use openraft::ChangeMembers;
use openraft::async_runtime::watch::WatchReceiver;

use super::{Group, GroupError, StopReason};
use crate::config::Tuning;
use crate::environment::spawn_blocking;
use crate::raft::log::{Database, LogStore, WalSync};
use crate::raft::network::Peers;
use crate::raft::replicated_state::Members;

/// Progress of [`Group::discard_copy`] and [`Group::retire`].
#[derive(Clone, Copy, Debug)]
pub(super) enum Discard {
    /// Neither of the two operations has stopped the group.
    Idle,
    /// The group is stopped while its copy is deleted, and then runs again.
    InProgress,
    /// The group was stopped on purpose, and does not run again.
    Retired,
    /// The copy could not be deleted, or the group could not run again.
    Failed(StopReason),
}

impl Group {
    /// The members as this node knows them, including those of a change that is not committed yet.
    pub(crate) fn membership(&self) -> Members {
        Members::of(&self.raft().metrics().borrow_watched().membership_config)
    }

    /// Adds one voter and removes another one in one joint change. A quorum of the old voters and a quorum of the new
    /// ones must agree to it, so two parts of the group can never decide independently. The removed voter becomes a
    /// learner.
    ///
    /// # Cancel safety
    /// The change may remain unfinished. [`Self::finish_change`] completes it.
    pub(crate) async fn change_voters(
        &self,
        add: Option<NodeId>,
        remove: Option<NodeId>,
    ) -> Result<(), GroupError> {
        let added = add.iter().map(|node| node.0).collect();
        let removed = remove.iter().map(|node| node.0).collect();
        let steps = vec![ChangeMembers::AddVoterIds(added), ChangeMembers::RemoveVoters(removed)];
        self.change(ChangeMembers::Batch(steps)).await
    }

    /// Finishes a change of voters that another leader could not finish.
    pub(crate) async fn finish_change(&self) -> Result<(), GroupError> {
        // An empty change leads from the joint membership to its new voters.
        self.change(ChangeMembers::AddVoterIds(BTreeSet::new())).await
    }

    /// Removes a learner from the group.
    pub(crate) async fn remove_learner(&self, node: NodeId) -> Result<(), GroupError> {
        self.change(ChangeMembers::RemoveNodes(BTreeSet::from([node.0]))).await
    }

    /// Starts a transfer of the leadership to the voter `to`, and returns without waiting for it. That voter becomes the
    /// leader only if its log is as long as this node's.
    pub(crate) async fn transfer_leadership(&self, to: NodeId) -> Result<(), GroupError> {
        self.raft().trigger().transfer_leader(to.0).await.map_err(|error| self.raft_error(&error))
    }

    /// The index of the last entry in this node's log or snapshot of the group; zero if there is none.
    pub(crate) fn last_log_index(&self) -> u64 {
        self.log_state().last_index
    }

    /// Shuts down a group in which this node is no member. That is no failure, so [`Self::stopped`] keeps returning
    /// `None`.
    pub(crate) async fn retire(&self) {
        *self.discard.write() = Discard::Retired;
        self.shutdown().await;
    }

    /// Whether this node has a copy of the group that is left over from an earlier membership. `left_at` is the index of a
    /// committed entry at which the node was not a member. A log that reaches beyond it may belong to a later membership.
    pub(crate) fn is_former_copy(&self, left_at: u64) -> bool {
        let last_index = self.last_log_index();
        last_index > 0 && last_index <= left_at
    }

    /// Frees the memory and the files of a [former copy](Self::is_former_copy): shuts the group down, deletes its log and
    /// its snapshot, and runs it again with an empty state. [`Self::stopped`] reports no failure meanwhile.
    ///
    /// `left_at` is the index of a committed entry at which this node was not a member. If the log reaches beyond that index
    /// after the shutdown, nothing is deleted.
    ///
    /// # Errors
    /// As for [`Self::restart`]. The group has stopped then, until it is restarted.
    pub(crate) async fn discard_copy(
        &self,
        left_at: u64,
        database: &Arc<Database>,
        sync: &WalSync,
        node: NodeId,
        peers: Peers,
        tuning: &Tuning,
    ) -> Result<(), GroupError> {
        *self.discard.write() = Discard::InProgress;
        self.set_may_vote(false);
        self.shutdown().await;

        let result = match self.delete_files(left_at, database, sync).await {
            Ok(()) => self.restart(database, sync, node, peers, tuning).await,
            Err(source) => Err(GroupError::Store { group: self.id, source }),
        };
        if let Err(error) = &result {
            // The message of the operating system is in the source, if the error has one.
            let cause = std::error::Error::source(error).unwrap_or(error);
            let reason = StopReason::of_storage_error(&cause.to_string());
            *self.discard.write() = Discard::Failed(reason);
        }
        result
    }

    /// Deletes the log and the snapshot of the stopped group, unless the log reaches beyond the index `left_at`.
    async fn delete_files(&self, left_at: u64, database: &Arc<Database>, sync: &WalSync) -> io::Result<()> {
        let log = LogStore::new(self.id, database.clone(), sync.clone());
        let was_log_deleted = log.discard_until(left_at).await?;
        if was_log_deleted {
            let snapshots = self.machine.snapshots();
            spawn_blocking(move || snapshots.discard()).await??;
        }
        Ok(())
    }

    /// Starts a voter change without finishing it, like a leader that stops during the change.
    #[cfg(test)]
    pub(crate) async fn begin_change(&self, add: NodeId, remove: NodeId) {
        let stored = self.raft().metrics().borrow_watched().membership_config.clone();
        let before: BTreeSet<u64> = stored.voter_ids().collect();
        let mut after = before.clone();
        assert!(after.insert(add.0) && after.remove(&remove.0));
        let nodes = stored.nodes().map(|(id, node)| (*id, node.clone()));
        let nodes: std::collections::BTreeMap<_, _> = nodes.collect();
        let joint = openraft::Membership::new(vec![before, after], nodes).unwrap();
        self.raft().append_membership(joint, openraft::EntryPayload::Blank, []).await.unwrap();
    }

    /// Commits a change of the members.
    async fn change(&self, change: ChangeMembers<u64, openraft::impls::BasicNode>) -> Result<(), GroupError> {
        let keeps_removed_voters_as_learners = true;
        let changed = self.raft().change_membership(change, keeps_removed_voters_as_learners).await;
        changed.map_err(|error| self.raft_error(&error))?;
        Ok(())
    }
}
