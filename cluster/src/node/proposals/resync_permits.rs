//! The queue of nodes that report their inventories to a group.
//!
//! After a power cut, a leader serves a few nodes at a time. If it served all nodes concurrently, every command would time
//! out, and no prompt would be complete before the last node had finished.

use hearth_proto::{GroupId, v1};
use tonic::Streaming;

use super::Proposer;
use crate::config::{RESYNC_LEASE, RESYNCS_MAX};

/// The right to report an inventory to a group. Dropping it admits the next node.
pub(crate) type ResyncPermit = Streaming<v1::AdmitResyncResponse>;

impl Proposer {
    /// Waits until the leader of a group lets this node report its inventory. The caller keeps the permit while it
    /// reports.
    ///
    /// `None` means that the caller reports without a permit: this node leads, the cluster is too small to need a queue,
    /// or the wait was longer than all other nodes together can cause.
    pub(crate) async fn await_resync_permit(&self, group: GroupId) -> Option<ResyncPermit> {
        let node_count = self.control.read().node_count();
        if node_count <= RESYNCS_MAX {
            return None;
        }

        // The leader serves `RESYNCS_MAX` nodes at a time, each for at most one lease.
        let rounds = node_count.div_ceil(RESYNCS_MAX) as u32;
        let queued = tokio::time::timeout(RESYNC_LEASE * rounds, self.queue_at_leaders(group)).await;
        queued.unwrap_or(None)
    }

    /// Waits for a permit from a group's leader, and asks again after each failure or leader change. Returns `None` if this
    /// node leads.
    async fn queue_at_leaders(&self, group: GroupId) -> Option<ResyncPermit> {
        loop {
            let leader = self.leaders.leader(group);
            if leader == Some(self.control.node_id()) {
                return None;
            }
            tokio::select! {
                permit = self.request_resync_permit(group) => match permit {
                    Some(permit) => return Some(permit),
                    None => self.leaders.back_off(group, leader).await,
                },
                () = self.leaders.leader_changed(group, leader) => {}
            }
        }
    }

    /// Waits for a permit from the leader that this node knows. Returns `None` if there is no leader, or the call fails.
    pub(crate) async fn request_resync_permit(&self, group: GroupId) -> Option<ResyncPermit> {
        let leader = self.leaders.leader_with_address(group)?;
        let request = v1::AdmitResyncRequest { epoch: self.peers.epoch_bytes(), group_id: group.0 };
        let mut client = self.peers.cluster_client(leader.node, &leader.address).ok()?;
        let mut permit = client.admit_resync(request).await.ok()?.into_inner();

        // The leader sends one message when it admits the node.
        match permit.message().await {
            Ok(Some(_)) => Some(permit),
            Ok(None) | Err(_) => None,
        }
    }
}
