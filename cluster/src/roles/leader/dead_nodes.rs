//! The nodes whose replicas a leader purges from the directory.

use hearth_proto::{Incarnation, NodeId, v1};
use v1::NodeState;

use crate::state::{Control, Directory};

/// How long the replicas of a node that is down stay in the directory, in case the node returns.
pub(crate) const OFFLINE_REPLICAS_MS: u64 = 3_600_000;

/// A node whose replicas in the directory will never be valid again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DeadNode {
    pub(crate) node: NodeId,
    /// The node's last incarnation.
    pub(crate) incarnation: Incarnation,
    /// Whether the node was removed and cannot return.
    pub(crate) removed: bool,
}

/// Returns the nodes whose replicas in the directory will never be valid again.
///
/// The replicas of a node that is down are kept for a long time, because most of them are valid when it returns. If the
/// node is up again with a later incarnation, that incarnation compares them with its inventory.
pub(crate) fn dead_nodes(control: &Control, directory: &Directory, now_ms: u64) -> Vec<DeadNode> {
    let is_dead = |node: &v1::NodeRecord| match node.state() {
        NodeState::Removed => true,
        // A node that never registered has reported nothing.
        NodeState::Down if node.incarnation == 0 => false,
        NodeState::Down => node.changed_at_ms.saturating_add(OFFLINE_REPLICAS_MS) < now_ms,
        _ => false,
    };
    let dead = directory.replica_nodes().filter_map(|(node, incarnation, claims)| {
        // This copy of the control state may not know the replica's incarnation yet, and then the node is not dead. An
        // earlier purge leaves an incarnation that is greater by one, as a fence against late reports.
        let known = control.node(node)?;
        let removed = known.state() == NodeState::Removed;
        // A removed node is purged even without replicas, so that the directory forgets it.
        let is_due = (claims > 0 || removed) && is_dead(known);
        (is_due && incarnation.0 <= known.incarnation.saturating_add(1)).then_some(DeadNode {
            node,
            incarnation: Incarnation(known.incarnation),
            removed,
        })
    });
    dead.collect()
}
