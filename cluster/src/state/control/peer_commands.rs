//! Checks the commands that other nodes propose, so that a faulty node cannot hide a healthy node's blocks, or stop that node
//! (INV-MEMBER).

use std::ops::Range;

use bytes::Bytes;
use hearth_proto::{Incarnation, NodeId, v1};
use v1::NodeState;
use v1::command::Body;

use super::{Control, is_serving};

/// Largest number of nodes that were admitted but have not registered an address yet. Further nodes are not admitted.
pub(crate) const PENDING_NODES_MAX: usize = 64;
/// Ids under which benchmarks and simulations report without being nodes. Lookups never return their replicas.
const SYNTHETIC_NODE_IDS: Range<u64> = 1 << 40..(1 << 40) + 4;

/// What the leader does with a command of another node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum PeerCommand {
    /// The command may enter the log.
    Plausible,
    /// No correct node proposes the command. The text gives the reason.
    Implausible(String),
    /// The command declares a node down. The leader accepts it only if it receives no heartbeats from that node either.
    Down {
        node: NodeId,
        /// The incarnation that is declared down.
        incarnation: Incarnation,
    },
    /// The command registers a process. The leader accepts it only if the new process responds at its address and the
    /// replaced process does not.
    Registration {
        /// The new process.
        new: ProcessAddress,
        /// The process that is registered.
        replaced: Option<ProcessAddress>,
    },
}

/// Where a process runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ProcessAddress {
    pub(crate) node: NodeId,
    pub(crate) control_address: String,
    /// Identifies the process.
    pub(crate) boot_id: Bytes,
    /// A value that the start counter of the process has reached.
    pub(crate) start_count: u64,
}

/// Whether a node was admitted but has not registered with an address yet, so that no leader has verified that it exists.
/// A removed node is not pending.
pub(crate) fn is_pending(node: &v1::NodeRecord) -> bool {
    (node.incarnation == 0 || node.control_address.is_empty()) && node.state() != NodeState::Removed
}

impl Control {
    /// Number of nodes that were admitted and have never registered an address.
    pub(crate) fn pending_nodes(&self) -> usize {
        self.nodes().filter(|node| is_pending(node)).count()
    }

    /// Whether a node may be admitted now. A node that repeats its request is always admitted, because it needs no
    /// further record.
    pub(crate) fn may_admit(&self, admit: &v1::AdmitNode) -> bool {
        self.pending_nodes() < PENDING_NODES_MAX || self.was_admitted(admit)
    }

    fn was_admitted(&self, admit: &v1::AdmitNode) -> bool {
        self.node_with_uuid(&admit.node_uuid).is_some()
    }

    /// Decides how the leader treats a command that another node has proposed: it accepts the command, refuses it, or
    /// first probes the processes that the command names.
    ///
    /// An outdated state can make a correct command seem implausible. The caller therefore repeats the check on the
    /// newest state before it refuses a command.
    pub(crate) fn check_peer_command(&self, command: &v1::Command) -> PeerCommand {
        match &command.body {
            Some(Body::NodeDown(down)) => {
                PeerCommand::Down { node: NodeId(down.node_id), incarnation: Incarnation(down.incarnation) }
            }
            Some(Body::PurgeReplicas(_) | Body::CheckState(_) | Body::AdvanceTime(_)) => {
                PeerCommand::Implausible("only a leader proposes this command".into())
            }
            Some(Body::BlockReport(report)) => self.check_incarnation(report.node_id, report.incarnation),
            Some(Body::ResyncNode(resync)) => self.check_incarnation(resync.node_id, resync.incarnation),
            Some(Body::RegisterNode(register)) => self.check_registration(register),
            // The first node repeats the command if it restarts before it has applied its own registration.
            Some(Body::BootstrapCluster(bootstrap)) => match &bootstrap.first_node {
                Some(first_node) if self.was_admitted(first_node) => PeerCommand::Plausible,
                _ => PeerCommand::Implausible("only the first node bootstraps a cluster".into()),
            },
            // The leader checks these commands in the same way whether it proposes them itself or for another node.
            Some(
                Body::AdmitNode(_)
                | Body::FinalizeVersion(_)
                | Body::RecoverCluster(_)
                | Body::ResizeDirectory(_),
            ) => PeerCommand::Plausible,
            // Any node may propose these commands for its clients and operators. The state machine checks their values.
            Some(
                Body::DrainNode(_)
                | Body::RemoveNode(_)
                | Body::PutNamespace(_)
                | Body::DeleteNamespace(_)
                | Body::StartPurge(_)
                | Body::ReportPurges(_)
                | Body::ReportDrives(_)
                | Body::DeclareDestroyed(_)
                | Body::PinBlocks(_)
                | Body::UnpinBlocks(_)
                | Body::PutPolicy(_)
                | Body::PutEngine(_)
                | Body::RemoveEngine(_)
                | Body::PutLayout(_)
                | Body::CreateSaltSecret(_)
                | Body::ClaimPrefill(_)
                | Body::RenewClaim(_)
                | Body::ReleaseClaim(_),
            )
            | None => PeerCommand::Plausible,
        }
    }

    /// Returns the processes that the leader must probe before it accepts a registration: the new process, and the
    /// serving process that it would replace. A repeated registration, and that of a storage node without an address,
    /// need no probe.
    fn check_registration(&self, register: &v1::RegisterNode) -> PeerCommand {
        let node = NodeId(register.node_id);
        let mut replaced = None;
        if let Some(record) = self.node(node) {
            if is_repeated(register, record) || stays_without_address(register, record) {
                return PeerCommand::Plausible;
            }
            if is_serving(record) && record.boot_id != register.boot_id {
                replaced = Some(ProcessAddress {
                    node,
                    control_address: record.control_address.clone(),
                    boot_id: record.boot_id.clone(),
                    // The boot id identifies the replaced process, and every start counter has reached zero.
                    start_count: 0,
                });
            }
        }

        let new = ProcessAddress {
            node,
            control_address: register.control_address.clone(),
            boot_id: register.boot_id.clone(),
            start_count: register.start_count,
        };
        PeerCommand::Registration { new, replaced }
    }

    /// Refuses a report under an incarnation that the node has not received yet. The directory would adopt that
    /// incarnation, and then refuse the node's real reports as outdated.
    fn check_incarnation(&self, node_id: u64, incarnation: u64) -> PeerCommand {
        let last_incarnation = self.node(NodeId(node_id)).map_or(0, |node| node.incarnation);
        if incarnation <= last_incarnation || SYNTHETIC_NODE_IDS.contains(&node_id) {
            return PeerCommand::Plausible;
        }
        PeerCommand::Implausible(format!(
            "node {node_id} has registered {last_incarnation} times, not {incarnation}"
        ))
    }
}

/// Whether the process that serves for a node registers again, at the same address.
fn is_repeated(register: &v1::RegisterNode, record: &v1::NodeRecord) -> bool {
    // A repeated registration must keep the start count. The node corrects other wrong properties by registering
    // again, but it could not lower a start count that is too high.
    is_serving(record)
        && register.boot_id == record.boot_id
        && register.control_address == record.control_address
        && register.start_count <= record.start_count
}

/// Whether a storage node has no address before and after a registration. Such a node is harmless: no node connects to
/// it, and it remains pending. Test tools register such nodes.
fn stays_without_address(register: &v1::RegisterNode, record: &v1::NodeRecord) -> bool {
    register.storage_only
        && record.control_address.is_empty()
        && register.control_address.is_empty()
        && register.data_address.is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::command;
    use crate::state::tests::{admit, as_control, control, register};

    #[test]
    fn commands_that_could_hide_or_stop_a_node_are_recognised() {
        let mut state = control();
        admit(&mut state, 2);
        register(&mut state, 1, 1);
        register(&mut state, 2, 2);
        let check = |body| as_control(&state).check_peer_command(&command::new(body));
        let report = |incarnation| {
            Body::BlockReport(v1::BlockReport { node_id: 2, incarnation, ..Default::default() })
        };
        assert_eq!(check(report(1)), PeerCommand::Plausible);
        let purge = |incarnation| {
            Body::PurgeReplicas(v1::PurgeReplicas { node_id: 2, incarnation, forget_node: false })
        };
        for body in [report(2), report(u64::MAX), purge(1), purge(u64::MAX)] {
            assert!(matches!(check(body.clone()), PeerCommand::Implausible(_)), "{body:?}");
        }
        let register = |node_id, boot: u8| {
            let boot_id = vec![boot; 16].into();
            Body::RegisterNode(v1::RegisterNode { node_id, boot_id, ..Default::default() })
        };
        let record = as_control(&state).node(NodeId(2)).expect("it is registered");
        let known = record.boot_id.clone();
        let repeated = |start_count| {
            let (boot_id, control_address) = (known.clone(), record.control_address.clone());
            let register = v1::RegisterNode { node_id: 2, boot_id, control_address, ..Default::default() };
            Body::RegisterNode(v1::RegisterNode { start_count, ..register })
        };
        assert_eq!(check(repeated(0)), PeerCommand::Plausible);
        assert!(matches!(check(repeated(7)), PeerCommand::Registration { replaced: None, .. }));
        assert!(matches!(
            check(register(2, 99)),
            PeerCommand::Registration { replaced: Some(replaced), .. } if replaced.boot_id == known
        ));
    }
}
