//! Changes of a group's members, made by its leader.

use std::collections::BTreeSet;

use hearth_proto::NodeId;
use openraft::ChangeMembers;
use openraft::async_runtime::watch::WatchReceiver;

use super::{Group, GroupError};
use crate::raft::replicated_state::Members;

impl Group {
    /// The members as this node knows them, including those of a change that is not committed yet.
    pub(crate) fn membership(&self) -> Members {
        let (voters, learners) = self.members();
        let receiver = self.raft().metrics();
        let metrics = receiver.borrow_watched();
        Members {
            voters,
            learners,
            joint: metrics.membership_config.membership().get_joint_config().len() > 1,
        }
    }

    /// Adds one voter and removes another one in one joint change. A quorum of the old voters and a quorum of the new
    /// ones must agree to it, so two parts of the group can never decide independently. The removed voter becomes a
    /// learner.
    ///
    /// # Cancel safety
    /// The change may remain unfinished. [`Self::finish_change`] ends it.
    pub(crate) async fn change_voters(
        &self,
        add: Option<NodeId>,
        remove: Option<NodeId>,
    ) -> Result<(), GroupError> {
        let ids = |node: Option<NodeId>| node.map(|node| node.0).into_iter().collect::<BTreeSet<_>>();
        let change = ChangeMembers::Batch(vec![
            ChangeMembers::AddVoterIds(ids(add)),
            ChangeMembers::RemoveVoters(ids(remove)),
        ]);
        self.change(change).await
    }

    /// Finishes a change of voters that another leader could not finish.
    pub(crate) async fn finish_change(&self) -> Result<(), GroupError> {
        self.change(ChangeMembers::AddVoterIds(BTreeSet::new())).await
    }

    /// Removes a learner from the group.
    pub(crate) async fn remove_learner(&self, node: NodeId) -> Result<(), GroupError> {
        self.change(ChangeMembers::RemoveNodes(BTreeSet::from([node.0]))).await
    }

    /// Transfers leadership to another voter, if its log is as long as this node's.
    pub(crate) async fn transfer_leadership(&self, to: NodeId) -> Result<(), GroupError> {
        self.raft().trigger().transfer_leader(to.0).await.map_err(|error| self.raft_error(&error))
    }

    /// Begins a change of voters without finishing it, like a leader that stops during the change.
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

    async fn change(&self, change: ChangeMembers<u64, openraft::impls::BasicNode>) -> Result<(), GroupError> {
        self.raft().change_membership(change, true).await.map(drop).map_err(|error| self.raft_error(&error))
    }
}
