//! The nodes that a client knows: the configured seeds, and those reported in responses.

mod call_order;
mod distance;
mod local_node;
mod write_targets;

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use hearth_proto::limits::NODES_MAX;
use hearth_proto::{ClusterId, ClusterLabel, ClusterName, NodeId, WrongCluster, v1};
use hearth_tls::Tls;
use parking_lot::RwLock;

use super::node::{ControlPeer, DataPeer, UsedTransports};
use crate::config::ClientConfig;
use crate::health::{FailureCause, NodeFailure};
pub(crate) use call_order::Failover;
pub use local_node::is_own_address;

/// Age after which the list of nodes is refreshed, so that puts find new nodes and avoid draining ones.
const REFRESH_AFTER: Duration = Duration::from_secs(2);
/// In a large cluster the list is refreshed only after this time per node, so that the work per second does not grow with the
/// cluster. Gets do not depend on the refresh, because a lookup response describes its nodes.
const REFRESH_AFTER_PER_NODE: Duration = Duration::from_millis(20);

/// The known nodes and their connections, at most [`NODES_MAX`].
pub(crate) struct Topology {
    seeds: Vec<Arc<ControlPeer>>,
    tls: Option<Tls>,
    /// The socket directory for nodes on this host.
    socket_dir: Option<PathBuf>,
    known: RwLock<KnownNodes>,
    /// Starts at a random value, so that clients prefer different replicas among equal ones.
    rotations: AtomicUsize,
}

#[derive(Default)]
struct KnownNodes {
    /// The configured cluster, or the one that responded first.
    cluster: Option<ClusterLabel>,
    nodes: BTreeMap<NodeId, KnownNode>,
    /// The node that responded at the first seed address.
    first_seed_node: Option<NodeId>,
    /// The node on this host that responded in place of absent seeds.
    substitute_seed_node: Option<NodeId>,
    /// The node that is preferred for puts: one on this host, or else `first_seed_node`.
    local_node: Option<NodeId>,
    /// Whether `local_node` runs on this host.
    is_local_on_host: bool,
    /// The gRPC services of `local_node`, which may have another address than the node advertises.
    local_peer: Option<Arc<ControlPeer>>,
    /// Whether `local_node` has reported that its metadata has stopped or is incomplete.
    local_lacks_metadata: bool,
    refreshed_at: Option<Instant>,
    failover: Option<Failover>,
    used_transports: Arc<UsedTransports>,
}

struct KnownNode {
    /// The latest report about the node: its registration, state, zone and capacities. Removed nodes are kept, so that an
    /// outdated report cannot bring them back.
    description: v1::Node,
    /// A random number. The client falls back to the nodes with the lowest ones.
    fallback_rank: u64,
    control_peer: Option<Arc<ControlPeer>>,
    data_peer: Arc<DataPeer>,
}

impl Topology {
    /// Creates the topology of a client that knows only its `seeds`, which are the peers for the seeds in `config`.
    pub(crate) fn new(seeds: Vec<Arc<ControlPeer>>, config: &ClientConfig) -> Self {
        let cluster = config.cluster.map(|id| ClusterLabel { id, name: ClusterName::default() });
        let random_byte = uuid::Uuid::new_v4().as_bytes()[0];
        Self {
            seeds,
            tls: config.tls.clone(),
            socket_dir: config.socket_dir.clone(),
            known: RwLock::new(KnownNodes { cluster, ..KnownNodes::default() }),
            rotations: AtomicUsize::new(random_byte.into()),
        }
    }

    /// The configured addresses.
    pub(crate) fn seeds(&self) -> &[Arc<ControlPeer>] {
        &self.seeds
    }

    /// The cluster that all responses must come from; `None` before the first response.
    pub(crate) fn cluster(&self) -> Option<ClusterLabel> {
        self.known.read().cluster.clone()
    }

    /// Makes `found` the client's cluster, unless the client has a cluster already. Returns the client's cluster, so that
    /// the caller can compare it with `found`.
    pub(crate) fn adopt_cluster(&self, found: &ClusterLabel) -> ClusterLabel {
        let mut known = self.known.write();
        let cluster = known.cluster.get_or_insert_with(|| found.clone());
        cluster.clone()
    }

    /// Checks a response's cluster `id` and `name`, and fails if the id does not match the client's cluster. A client that
    /// has no cluster yet adopts the response's cluster.
    pub(crate) fn check_cluster(&self, id: &[u8], name: &str) -> Result<(), FailureCause> {
        let found = match ClusterLabel::from_wire(id, name) {
            Some(label) => label,
            // A missing or malformed id cannot match.
            None => ClusterLabel { id: ClusterId([0; 16]), name: Default::default() },
        };
        let wanted = self.adopt_cluster(&found);
        if found.id == wanted.id {
            return Ok(());
        }
        Err(FailureCause::OtherCluster(Box::new(WrongCluster { found, wanted })))
    }

    /// Switches from the cluster `old` to its `successor`, a new cluster with the same name, unless another call has done so.
    /// The old cluster's nodes are forgotten, because the new nodes have the same ids.
    pub(crate) fn replace_cluster(&self, old: &ClusterLabel, successor: ClusterLabel) {
        let mut known = self.known.write();
        if known.cluster.as_ref() == Some(old) {
            tracing::warn!(
                "Hearth cluster {old} no longer serves; this client uses its successor {successor}"
            );
            *known = KnownNodes { cluster: Some(successor), ..KnownNodes::default() };
        }
    }

    /// Updates the known nodes from a response, but skips a node if the client already knows a later registration of
    /// it. If a node's address has changed, the connections to the node are closed.
    pub(crate) fn update_nodes(&self, nodes: &[v1::Node]) {
        let mut known = self.known.write();
        for node in nodes {
            let id = NodeId(node.node_id);
            match known.nodes.get_mut(&id) {
                // A node that lags behind may still report an older registration.
                Some(old) if node.incarnation < old.description.incarnation => {}
                Some(old) if old.has_addresses_of(node) => {
                    old.description.clone_from(node);
                    old.data_peer.set_rdma_addresses(&node.rdma_address);
                }
                // The node has a new address, so a new entry replaces its connections.
                Some(_) => self.insert_node(&mut known, node),
                None => {
                    let has_space = known.make_space();
                    if has_space {
                        self.insert_node(&mut known, node);
                    } else {
                        tracing::warn!(node = %id, "a node beyond the limit of {NODES_MAX} is not used");
                    }
                }
            }
        }
    }

    /// Adds a node without any connections, in place of what is known under its id.
    fn insert_node(&self, known: &mut KnownNodes, node: &v1::Node) {
        let id = NodeId(node.node_id);
        let control_peer = self.control_peer_for(&node.control_address);
        if let Some(control_peer) = &control_peer {
            control_peer.health.set_node(node.into());
        }
        let new_node = KnownNode {
            description: node.clone(),
            fallback_rank: RandomState::new().hash_one(id),
            control_peer,
            data_peer: known.new_data_peer(node),
        };
        known.nodes.insert(id, new_node);
        debug_assert!(known.nodes.len() <= NODES_MAX, "the caller has made space (INV-BOUND)");
    }

    /// Returns whether the node list is due for a refresh, which the caller must then perform. Returning true restarts the
    /// period, so that only one caller per period refreshes the list.
    pub(crate) fn begin_refresh(&self, now: Instant) -> bool {
        let mut known = self.known.write();
        let age_max = REFRESH_AFTER.max(REFRESH_AFTER_PER_NODE * known.nodes.len() as u32);
        if let Some(refreshed_at) = known.refreshed_at
            && now.duration_since(refreshed_at) < age_max
        {
            return false;
        }
        known.refreshed_at = Some(now);
        true
    }

    /// Returns the latest failure of each service that has not responded since.
    pub(crate) fn current_failures(&self) -> Vec<NodeFailure> {
        let mut failures: Vec<_> =
            self.control_peers().iter().filter_map(|peer| peer.health.current_failure()).collect();
        let known = self.known.read();
        failures.extend(known.nodes.values().filter_map(|node| node.data_peer.health.current_failure()));
        failures
    }

    /// Returns the gRPC services of a node that is known and up.
    pub(crate) fn control_peer(&self, node: NodeId) -> Option<Arc<ControlPeer>> {
        let known = self.known.read();
        known.up_node(node)?.control_peer.clone()
    }

    /// Returns the block service of a node that is known and up, or is the responding node on this host.
    pub(crate) fn data_peer(&self, node: NodeId) -> Option<Arc<DataPeer>> {
        let known = self.known.read();
        Some(Arc::clone(&known.usable_node(node)?.data_peer))
    }

    /// Returns the next counter value, by which callers rotate their node lists to spread traffic.
    pub(crate) fn next_rotation(&self) -> usize {
        self.rotations.fetch_add(1, Ordering::Relaxed)
    }

    /// Whether a node is known to have a durable tier.
    pub(crate) fn has_disk(&self, node: NodeId) -> bool {
        let known = self.known.read();
        known.nodes.get(&node).is_some_and(|node| node.description.nvme_capacity_bytes > 0)
    }

    /// Whether the cluster has other nodes to which a block could move.
    pub(crate) fn has_several_nodes(&self) -> bool {
        self.known.read().nodes.len() > 1
    }

    /// Returns the gRPC services at an address; `None` if the address is malformed. If the address is that of a seed, the
    /// seed is reused, so that a node has only one channel and one circuit breaker.
    fn control_peer_for(&self, address: &str) -> Option<Arc<ControlPeer>> {
        match self.seeds.iter().find(|seed| seed.address == address) {
            Some(seed) => Some(seed.clone()),
            None => ControlPeer::new(address, self.tls.as_ref()).map(Arc::new),
        }
    }
}

impl KnownNodes {
    fn up_nodes(&self) -> impl Iterator<Item = &KnownNode> {
        self.nodes.values().filter(|node| node.is_up())
    }

    /// The capacity of the largest node that is up and not cold.
    fn largest_warm_bytes(&self) -> u64 {
        let warm_nodes = self.up_nodes().filter(|node| !node.description.is_cold);
        warm_nodes.map(KnownNode::capacity_bytes).max().unwrap_or_default()
    }

    fn up_node(&self, id: NodeId) -> Option<&KnownNode> {
        self.nodes.get(&id).filter(|node| node.is_up())
    }

    /// Returns a node that is up, or that is the responding node on this host.
    fn usable_node(&self, id: NodeId) -> Option<&KnownNode> {
        self.nodes.get(&id).filter(|node| node.is_up() || self.responding_local_node() == Some(id))
    }

    /// Creates the client's state for the block service of a node. No connection is opened yet.
    fn new_data_peer(&self, node: &v1::Node) -> Arc<DataPeer> {
        let used_transports = Arc::clone(&self.used_transports);
        let data_peer =
            DataPeer::new(node.into(), node.data_address.clone(), self.cluster.clone(), used_transports);
        data_peer.set_rdma_addresses(&node.rdma_address);
        Arc::new(data_peer)
    }

    /// Makes space for one more node, if necessary by removing one that is not up. Returns false if that is impossible.
    fn make_space(&mut self) -> bool {
        if self.nodes.len() < NODES_MAX {
            return true;
        }
        let Some((&removable_id, _)) = self.nodes.iter().find(|(_, node)| !node.is_up()) else {
            return false;
        };
        self.nodes.remove(&removable_id);
        true
    }
}

/// Whether a node serves blocks. A draining node still does.
pub(crate) fn is_up(node: &v1::Node) -> bool {
    matches!(node.state(), v1::NodeState::Up | v1::NodeState::Draining)
}

impl KnownNode {
    fn is_up(&self) -> bool {
        is_up(&self.description)
    }

    /// Memory and NVMe together.
    fn capacity_bytes(&self) -> u64 {
        self.description.host_capacity_bytes.saturating_add(self.description.nvme_capacity_bytes)
    }

    /// Whether `node`, a new report about this node, has the gRPC and block addresses that the client already uses. The
    /// existing connections can then be kept.
    fn has_addresses_of(&self, node: &v1::Node) -> bool {
        let Some(control_peer) = &self.control_peer else { return false };
        control_peer.address == node.control_address && self.data_peer.address == node.data_address
    }
}

#[cfg(test)]
mod tests;
