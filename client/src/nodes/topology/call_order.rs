//! The order in which the client tries the nodes' gRPC services, including failover from a detached node.

use std::sync::Arc;

use super::{KnownNode, KnownNodes, Topology};
use crate::nodes::node::ControlPeer;

/// Number of nodes besides the seeds that a client asks.
pub(super) const FALLBACK_NODES_MAX: usize = 16;

/// A node that responds but is detached from its cluster, and the node that the client calls instead.
#[derive(Clone)]
pub(crate) struct Failover {
    pub(crate) detached: Arc<ControlPeer>,
    pub(crate) substitute: Arc<ControlPeer>,
}

impl Topology {
    /// Returns the gRPC services to call, in attempt order: the substitute for a detached node if there is one, the node on
    /// this host, the seeds, and then other nodes that are up.
    ///
    /// In a large cluster each client has its own random selection of other nodes, so that a failed seed's clients do not all
    /// fail over to the same node.
    pub(crate) fn control_peers(&self) -> Vec<Arc<ControlPeer>> {
        let known = self.known.read();
        let mut control_peers = self.seeds.clone();
        for node in known.fallback_nodes() {
            let Some(fallback) = &node.control_peer else { continue };
            let is_listed = control_peers.iter().any(|listed| listed.address == fallback.address);
            if !is_listed {
                control_peers.push(Arc::clone(fallback));
            }
        }

        let substitute = known.failover.as_ref().map(|failover| &failover.substitute);
        for preferred in known.preferred_local_peer().into_iter().chain(substitute) {
            control_peers.retain(|peer| peer.address != preferred.address);
            control_peers.insert(0, Arc::clone(preferred));
        }
        control_peers
    }

    /// Returns the detached node that the client has left, and the node that it asks instead; `None` in normal operation.
    pub(crate) fn failover(&self) -> Option<Failover> {
        self.known.read().failover.clone()
    }

    /// Makes calls go to the substitute of `failover` first. `None` restores the normal node order.
    pub(crate) fn set_failover(&self, failover: Option<Failover>) {
        self.known.write().failover = failover;
    }
}

impl KnownNodes {
    /// Returns the gRPC services of the local node, unless it was removed. A node that is listed as down is included,
    /// because only a call shows whether it responds.
    fn preferred_local_peer(&self) -> Option<&Arc<ControlPeer>> {
        let local_node = self.nodes.get(&self.local_node?)?;
        if !local_node.may_be_local() {
            return None;
        }
        self.local_peer.as_ref()
    }

    /// Returns the nodes that this client asks if its seeds fail: at most [`FALLBACK_NODES_MAX`] of those that are up. In
    /// a larger cluster, the random `fallback_rank` selects them, so that each client has different ones.
    fn fallback_nodes(&self) -> Vec<&KnownNode> {
        let mut nodes: Vec<&KnownNode> = self.up_nodes().collect();
        if nodes.len() > FALLBACK_NODES_MAX {
            // This moves the lowest ranks to the front, without sorting a long list.
            nodes.select_nth_unstable_by_key(FALLBACK_NODES_MAX, |node| node.fallback_rank);
            nodes.truncate(FALLBACK_NODES_MAX);
            nodes.sort_unstable_by_key(|node| node.fallback_rank);
        }
        nodes
    }
}
