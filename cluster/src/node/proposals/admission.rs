//! Admission of the load that all nodes together put on the directory nodes.
//!
//! Recurring messages are paced: each node waits in proportion to the size of the cluster, so that their sum is bounded.
//! Inventories are queued: after a power cut, a leader serves a few nodes at a time. If it served all at once, every
//! command would time out, and no prompt would be complete before the last node had finished.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::{self, BoxStream};
use hearth_proto::{NodeId, v1};
use tonic::{Status, Streaming};

use crate::config::{PROPOSE_RETRY_MS, RESYNCS_MAX};
use crate::node::LocalNode;
use crate::raft::Group;
use crate::state::Control;

/// Time after which a leader admits the next inventory although a node has not finished its own.
const RESYNC_LEASE: Duration = Duration::from_secs(10);
/// Failed calls that all nodes together repeat per second, for each task that waits for a leader.
const RETRIES_PER_SECOND: u32 = 5_000;

/// The right to report an inventory to a group. Dropping it admits the next node.
pub(crate) type ResyncPermit = Streaming<v1::AdmitResyncResponse>;

impl LocalNode {
    /// The interval at which each node may send a message, so that all nodes together send `per_second` of them.
    pub(crate) fn paced_interval(&self, per_second: u32) -> Duration {
        let nodes = self.read_local_control(Control::serving_count).unwrap_or(1);
        Duration::from_secs(nodes as u64) / per_second
    }

    /// Waits before a call to the leader of a group is repeated. The wait ends early once `tried` no longer leads.
    pub(crate) async fn back_off(&self, group: &Group, tried: Option<NodeId>) {
        let shortest = Duration::from_millis(PROPOSE_RETRY_MS);
        tokio::time::sleep(shortest).await;
        if let Some(rest) = self.paced_interval(RETRIES_PER_SECOND).checked_sub(shortest) {
            tokio::time::timeout(rest, group.leader_changed(tried)).await.ok();
        }
    }

    /// Waits until this node may report its inventory to a group. Returns `None` if it continues without a permit: as the
    /// leader, in a small cluster, or after a longer wait than all other nodes together can cause.
    pub(crate) async fn await_resync_permit(&self, group: &Group) -> Option<ResyncPermit> {
        let nodes = self.read_local_control(Control::node_count).filter(|nodes| *nodes > RESYNCS_MAX)?;
        let attempts = async {
            loop {
                let leader = group.leader();
                if leader == Some(self.node_id()) {
                    return None;
                }
                tokio::select! {
                    permit = self.request_resync_permit(group) => match permit {
                        Some(permit) => return Some(permit),
                        None => self.back_off(group, leader).await,
                    },
                    () = group.leader_changed(leader) => {}
                }
            }
        };
        tokio::time::timeout(RESYNC_LEASE * nodes.div_ceil(RESYNCS_MAX) as u32, attempts).await.ok()?
    }

    pub(crate) async fn request_resync_permit(&self, group: &Group) -> Option<ResyncPermit> {
        let (leader, address) = self.known_leader(group)?;
        let request =
            v1::AdmitResyncRequest { epoch: self.epoch().0.to_vec().into(), group_id: group.id().0 };
        let mut client = self.peers.cluster_client(leader, &address).ok()?;
        let mut permit = client.admit_resync(request).await.ok()?.into_inner();
        permit.message().await.ok()?.map(|_| permit)
    }

    /// Serves the leader's end of a permit. Nodes are admitted in the order of their calls.
    pub(in crate::node) fn admit_resync(
        &self,
        group: &Group,
    ) -> BoxStream<'static, Result<v1::AdmitResyncResponse, Status>> {
        let admitted = stream::once(Arc::clone(&group.resync_permits).acquire_owned()).flat_map(|permit| {
            let lease = async move {
                tokio::time::sleep(RESYNC_LEASE).await;
                drop(permit);
            };
            stream::iter([Ok(v1::AdmitResyncResponse {})]).chain(stream::pending().take_until(lease))
        });
        admitted.take_until(self.stopping.clone().cancelled_owned()).boxed()
    }
}
