//! Selection of the dead nodes whose replicas a leader purges from the directory.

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
/// Replicas on a node that is down are kept for a long time, because most of them are valid when it returns. If the node is
/// up again with a later incarnation, that incarnation compares them with its inventory.
pub(crate) fn dead_nodes(control: &Control, directory: &Directory, now_ms: u64) -> Vec<DeadNode> {
    let mut dead = Vec::new();
    for (node, listed_incarnation, replica_count) in directory.replica_nodes() {
        // This copy of the control state may not know the node or its listed incarnation yet, and then the node is not
        // dead. An earlier purge leaves an incarnation that is greater by one, as a fence against late reports.
        let Some(record) = control.node(node) else { continue };
        if listed_incarnation.0 > record.incarnation.saturating_add(1) {
            continue;
        }

        // A removed node is purged even without replicas, so that the directory forgets it.
        let removed = record.state() == NodeState::Removed;
        if removed || (replica_count > 0 && is_down_too_long(record, now_ms)) {
            dead.push(DeadNode { node, incarnation: Incarnation(record.incarnation), removed });
        }
    }
    dead
}

/// Whether a node has been down for longer than its replicas are kept.
fn is_down_too_long(node: &v1::NodeRecord, now_ms: u64) -> bool {
    // A node that never registered has reported nothing.
    if node.state() != NodeState::Down || node.incarnation == 0 {
        return false;
    }
    node.changed_at_ms.saturating_add(OFFLINE_REPLICAS_MS) < now_ms
}
