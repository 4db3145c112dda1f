//! The queue of nodes that report their inventories to a group.
//!
//! After a power cut, a leader serves a few nodes at a time. If it served all at once, every command would time out, and
//! no prompt would be complete before the last node had finished.

use hearth_proto::{GroupId, v1};
use tonic::Streaming;

use super::Proposer;
use crate::config::{RESYNC_LEASE, RESYNCS_MAX};

/// The right to report an inventory to a group. Dropping it admits the next node.
pub(crate) type ResyncPermit = Streaming<v1::AdmitResyncResponse>;

impl Proposer {
    /// Waits until this node may report its inventory to a group. Returns `None` if it continues without a permit: as the
    /// leader, in a small cluster, or after a longer wait than all other nodes together can cause.
    pub(crate) async fn await_resync_permit(&self, group: GroupId) -> Option<ResyncPermit> {
        let nodes = self.control.read().node_count();
        if nodes <= RESYNCS_MAX {
            return None;
        }
        let limit = RESYNC_LEASE * nodes.div_ceil(RESYNCS_MAX) as u32;
        tokio::time::timeout(limit, self.queue_at_leaders(group)).await.ok()?
    }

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

    pub(crate) async fn request_resync_permit(&self, group: GroupId) -> Option<ResyncPermit> {
        let (leader, address) = self.leaders.leader_with_address(group)?;
        let request = v1::AdmitResyncRequest { epoch: self.peers.epoch_bytes(), group_id: group.0 };
        let mut client = self.peers.cluster_client(leader, &address).ok()?;
        let mut permit = client.admit_resync(request).await.ok()?.into_inner();
        // The leader sends one message when it admits the node.
        permit.message().await.ok()??;
        Some(permit)
    }
}
