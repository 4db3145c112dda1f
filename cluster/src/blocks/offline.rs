//! Replicas on nodes that are down, which explain why a block is missing.
//!
//! Like a lookup, this reads only this node's copies of the control state and the directory.

use hearth_proto::{BlockId, BlockKey, Fingerprint, NamespaceId, NodeId, Tier, v1};
use v1::NodeState;

use crate::node::LocalNode;
use crate::state::{Control, Directory, Replica, State};

/// A replica on a node that is down, as the node last reported it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OfflineReplica {
    /// The node that is down.
    pub node: NodeId,
    /// The fastest tier on which the node had the block.
    pub tier: Tier,
    /// When the node was declared down, in milliseconds since 1970 by the leader's clock.
    pub since_ms: u64,
}

impl LocalNode {
    pub(crate) fn offline_replicas(&self, namespace: NamespaceId, key: BlockKey) -> Vec<OfflineReplica> {
        let fingerprint = Fingerprint::of(&BlockId { namespace, key });
        let group = &self.directories[self.directory_groups().position_of_fingerprint(&fingerprint)];
        // The control state is always locked before a directory, which prevents a deadlock.
        let control = self.control.replicated();
        let directory = group.replicated();
        match (&control.state, &directory.state) {
            (State::Control(control), State::Directory(directory)) => {
                find_offline_replicas(control, directory, &fingerprint)
            }
            _ => Vec::new(),
        }
    }
}

/// The replicas of nodes that are down, with the last incarnation of each.
pub(super) fn find_offline_replicas(
    control: &Control,
    directory: &Directory,
    fingerprint: &Fingerprint,
) -> Vec<OfflineReplica> {
    let mut offline = Vec::new();
    directory.visit_replicas(std::slice::from_ref(fingerprint), |_, Replica { node, incarnation, tiers }| {
        let Some(record) = control.node(node) else { return };
        if record.state() == NodeState::Down && record.incarnation == incarnation.0 && tiers != 0 {
            let tier = Tier::ALL[tiers.trailing_zeros() as usize];
            offline.push(OfflineReplica { node, tier, since_ms: record.changed_at_ms });
        }
    });
    offline
}
