//! The nodes that a client knows: the configured seeds, and those reported in responses.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::net::{SocketAddr, UdpSocket};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use hearth_fabric::socket_path;
use hearth_proto::limits::{NODES_MAX, SLOW_NODES_MAX};
use hearth_proto::{ClusterId, ClusterLabel, ClusterName, NodeId, WrongCluster, is_only_voter, v1};
use hearth_tls::Tls;
use parking_lot::RwLock;

use super::node::{ControlPeer, DataPeer, UsedTransports};
use super::speed::{Distance, NodeSpeed};
use crate::config::ClientConfig;
use crate::health::{FailureCause, NodeFailure, NodeLabel};

/// A node is very small if the largest one has more than this many times its capacity.
const SMALL_NODE_DIVISOR: u64 = 16;
/// Age after which the list of nodes is refreshed, so that puts find new nodes and avoid draining ones.
const REFRESH_AFTER: Duration = Duration::from_secs(2);
/// In a large cluster the list is refreshed only after this time for each of its nodes, so that the work per second does not grow
/// with the cluster. Gets do not depend on the refresh, because the answer to a lookup describes its nodes.
const REFRESH_AFTER_PER_NODE: Duration = Duration::from_millis(20);
/// Number of nodes besides the seeds that a client asks.
const FALLBACK_NODES_MAX: usize = 16;

/// The known nodes and their connections, at most [`NODES_MAX`].
pub(crate) struct Topology {
    seeds: Vec<Arc<ControlPeer>>,
    tls: Option<Tls>,
    /// The folder with the sockets of the nodes on this host.
    socket_dir: Option<PathBuf>,
    known: RwLock<KnownNodes>,
    /// Begins at a random value, so that clients prefer different replicas among equal ones.
    rotations: AtomicUsize,
}

#[derive(Default)]
struct KnownNodes {
    /// The configured cluster, or the one that has answered first.
    cluster: Option<ClusterLabel>,
    nodes: BTreeMap<NodeId, KnownNode>,
    /// The node that has answered at the first seed address.
    first_seed_node: Option<NodeId>,
    /// The node on this host that has answered in place of absent seeds.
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

/// A node that answers but is detached from its cluster, and the node that the client asks in its place.
#[derive(Clone)]
pub(crate) struct Failover {
    pub(crate) detached: Arc<ControlPeer>,
    pub(crate) substitute: Arc<ControlPeer>,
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

/// How well a node that is up suits new blocks.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WriteClass {
    Regular,
    /// The node is very small, or exists only to vote.
    Small,
    /// The node is being drained: blocks that are put there would have to be moved.
    Draining,
    /// The node gets blocks only from other nodes.
    Cold,
}

/// A node that has delivered blocks to this client.
struct MeasuredNode<'a> {
    id: NodeId,
    zone: &'a str,
    speed: NodeSpeed,
}

impl Topology {
    /// Creates the topology of a client that knows only its `seeds`, which are the peers for the seeds of `config`.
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

    /// The cluster to which all answers must belong; `None` before the first answer.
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

    /// Checks the cluster `id` and `name` of a response, and fails if the id is not that of the client's cluster. A
    /// client that has no cluster yet adopts the cluster of this response.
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

    /// Changes from the cluster `old` to its `successor`, a new cluster of the same name, unless another call has done
    /// so. The nodes of the old cluster are forgotten, because the new nodes have the same ids.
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

    /// Records that `node` has answered a call at the address of `answered_by`, so that errors can name the node. If that
    /// address is the first seed, the client chooses its local node again.
    pub(crate) fn set_answering_node(&self, answered_by: &ControlPeer, node: NodeId) {
        // A seed may have another address than its node advertises.
        if let Some(known) = self.known.read().nodes.get(&node) {
            answered_by.health.set_node(NodeLabel::from(&known.description));
        }

        let is_first_seed = self.seeds.first().is_some_and(|seed| seed.address == answered_by.address);
        if !is_first_seed {
            return;
        }
        // The choice takes system calls, and every lookup calls this function. It is therefore skipped while the node at
        // the first seed stays the same.
        let previous = self.known.write().first_seed_node.replace(node);
        if previous != Some(node) {
            self.choose_local_node();
        }
    }

    /// Chooses the node that stores the client's new blocks, whatever the order of the seeds. That is a node on this host,
    /// or on a host without one the node at the first seed. The caller repeats the call after each new list of nodes.
    pub(crate) fn choose_local_node(&self) {
        let node_on_host = self.find_node_on_host(&self.known.read());
        let mut known = self.known.write();
        known.is_local_on_host = node_on_host.is_some();
        known.local_node = node_on_host.or(known.first_seed_node);
        known.local_peer = match known.local_node {
            Some(node) if known.first_seed_node == Some(node) => self.seeds.first().cloned(),
            Some(node) => known.nodes.get(&node).and_then(|node| node.control_peer.clone()),
            None => None,
        };
    }

    /// Records that a node on this host has answered in place of absent seeds.
    pub(crate) fn set_substitute_seed(&self, node: NodeId) {
        self.known.write().substitute_seed_node = Some(node);
    }

    /// Records whether the metadata of `node` has stopped or is incomplete, if that is the local node.
    pub(crate) fn set_lacks_metadata(&self, node: NodeId, lacks_metadata: bool) {
        let mut known = self.known.write();
        if known.local_node == Some(node) {
            known.local_lacks_metadata = lacks_metadata;
        }
    }

    /// Returns the node on this host and its gRPC services, if the client asks a substitute although that node responds.
    /// The substitute does not know the blocks of that node.
    pub(crate) fn detached_local_node(&self) -> Option<(NodeId, Arc<ControlPeer>)> {
        let known = self.known.read();
        let detached = &known.failover.as_ref()?.detached;
        let local_node = known.responding_local_node()?;
        let is_local = known.local_peer.as_ref()?.address == detached.address;
        is_local.then(|| (local_node, Arc::clone(detached)))
    }

    /// Returns the best node on this host: the one at the first seed if it stores blocks, or else the largest one.
    fn find_node_on_host(&self, known: &KnownNodes) -> Option<NodeId> {
        let first_seed = &self.seeds.first()?.address;
        // No list that several hosts share has such an address, so the caller has chosen this node.
        if is_loopback(first_seed) {
            return known.first_seed_node.or(known.substitute_seed_node);
        }

        let largest_bytes = known.largest_warm_bytes();
        if let Some(seed_node) = known.first_seed_node.and_then(|id| known.nodes.get(&id))
            && seed_node.may_be_local()
            && !is_only_voter(&seed_node.description, largest_bytes)
            && (is_own_address(first_seed) || self.is_on_host(seed_node))
        {
            return known.first_seed_node;
        }

        let candidates = known.nodes.iter().filter(|(_, node)| node.may_be_local() && self.is_on_host(node));
        // A node that is down is kept if the host has no other, because it usually restarts.
        let (id, _) = candidates.max_by_key(|(id, node)| (node.is_up(), node.capacity_bytes(), **id))?;
        Some(*id)
    }

    /// Whether a node runs on this host. A client in a container has other addresses than the node of its host, but sees
    /// that node's socket.
    fn is_on_host(&self, node: &KnownNode) -> bool {
        let has_socket = |dir: &PathBuf| socket_path(dir, &node.data_peer.address).exists();
        is_own_address(&node.data_peer.address) || self.socket_dir.as_ref().is_some_and(has_socket)
    }

    /// Returns whether the list of nodes is due for a refresh, which the caller must then perform. A result of true
    /// restarts the period, so that only one caller per period refreshes the list.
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

    /// Returns the gRPC services to call, in the order of the attempts: the substitute for a detached node if there is
    /// one, the node of this host, the seeds, and then other nodes that are up.
    ///
    /// In a large cluster each client has its own random selection of other nodes, so that the clients of a failed seed
    /// do not all turn to the same node.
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

    /// Returns the latest failure of each service that has not answered since.
    pub(crate) fn current_failures(&self) -> Vec<NodeFailure> {
        let mut failures: Vec<_> =
            self.control_peers().iter().filter_map(|peer| peer.health.current_failure()).collect();
        let known = self.known.read();
        failures.extend(known.nodes.values().filter_map(|node| node.data_peer.health.current_failure()));
        failures
    }

    /// Returns the detached node that the client has left, and the node that it asks instead; `None` in normal operation.
    pub(crate) fn failover(&self) -> Option<Failover> {
        self.known.read().failover.clone()
    }

    /// Makes calls go to the substitute of `failover` first. `None` restores the normal order of the nodes.
    pub(crate) fn set_failover(&self, failover: Option<Failover>) {
        self.known.write().failover = failover;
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

    /// The node that stores the client's new blocks; `None` until [`Self::choose_local_node`] has found one.
    pub(crate) fn local_node(&self) -> Option<NodeId> {
        self.known.read().local_node
    }

    /// The distance of a node. The client is in the zone of its local node.
    pub(crate) fn distance(&self, node: NodeId) -> Distance {
        self.known.read().distance(node)
    }

    /// Returns the next value of a counter, by which callers rotate their lists of nodes to spread the load.
    pub(crate) fn next_rotation(&self) -> usize {
        self.rotations.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns the ids of up to [`SLOW_NODES_MAX`] nodes on other hosts that deliver blocks much more slowly than the
    /// fastest node of their zone. Lookups report these nodes, and puts direct no overflow to them.
    pub(crate) fn slow_nodes(&self, now: Instant) -> Vec<u64> {
        let known = self.known.read();
        let mut measured = known.measured_remote_nodes();
        // By zone, and within a zone the fastest node first.
        measured
            .sort_by(|one, other| one.zone.cmp(other.zone).then(other.speed.rate.total_cmp(&one.speed.rate)));

        let mut slow_ids = Vec::new();
        for zone_nodes in measured.chunk_by(|one, other| one.zone == other.zone) {
            let fastest = &zone_nodes[0];
            for node in zone_nodes {
                if node.speed.is_slow_beside(&fastest.speed, now) {
                    slow_ids.push(node.id.0);
                }
            }
        }
        slow_ids.truncate(SLOW_NODES_MAX);
        slow_ids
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

    /// Returns the nodes that are up and not cold, in the order in which a put tries them.
    ///
    /// The local node comes first, unless it is draining or exists only to vote in Raft. Regular nodes follow, then very
    /// small ones, and draining ones come last. `spread` rotates the regular and the small nodes, so that different puts
    /// prefer different ones.
    ///
    /// The node on this host remains the first one while it responds, even if the cluster lists it as down: the fault may
    /// be in the link to all other nodes. If it lacks metadata, it comes last, because it may not serve its blocks.
    pub(crate) fn write_targets(&self, spread: u64) -> Vec<Arc<DataPeer>> {
        let known = self.known.read();
        let largest_bytes = known.largest_warm_bytes();

        let mut peers = Vec::new();
        for class in [WriteClass::Regular, WriteClass::Small] {
            let class_start = peers.len();
            peers.extend(known.data_peers_of_class(class, largest_bytes));
            let class_peers = &mut peers[class_start..];
            if !class_peers.is_empty() {
                let rotation = spread % class_peers.len() as u64;
                class_peers.rotate_left(rotation as usize);
            }
        }

        if let Some(position) = peers.iter().position(|peer| Some(peer.node) == known.local_node) {
            let local_node = &known.nodes[&peers[position].node];
            if !is_only_voter(&local_node.description, largest_bytes) {
                let local_peer = peers.remove(position);
                peers.insert(0, local_peer);
            }
        }

        peers.extend(known.data_peers_of_class(WriteClass::Draining, largest_bytes));

        if let Some(local_node) = known.local_node.and_then(|id| known.usable_node(id))
            && !local_node.is_up()
        {
            let is_preferred =
                !known.local_lacks_metadata && !is_only_voter(&local_node.description, largest_bytes);
            let position = if is_preferred { 0 } else { peers.len() };
            peers.insert(position, Arc::clone(&local_node.data_peer));
        }
        peers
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

    /// Returns the node on this host, unless it was removed or its latest gRPC call has failed.
    fn responding_local_node(&self) -> Option<NodeId> {
        let local_node = self.local_node?;
        let responds = self.local_peer.as_ref()?.health.current_failure().is_none();
        (self.is_local_on_host && responds && self.nodes.get(&local_node)?.may_be_local())
            .then_some(local_node)
    }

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

    /// Returns the nodes on other hosts that are up and have delivered blocks to this client.
    fn measured_remote_nodes(&self) -> Vec<MeasuredNode<'_>> {
        let mut measured = Vec::new();
        for (&id, node) in &self.nodes {
            // A cold node is expected to be slow.
            if !node.is_up() || node.description.is_cold || self.distance(id) == Distance::OwnHost {
                continue;
            }
            let speed = node.data_peer.speed();
            if speed.rate > 0.0 {
                measured.push(MeasuredNode { id, zone: &node.description.zone, speed });
            }
        }
        measured
    }

    /// Returns the block services of the nodes that are up and have this class. The largest node has `largest_bytes`.
    fn data_peers_of_class(
        &self,
        class: WriteClass,
        largest_bytes: u64,
    ) -> impl Iterator<Item = Arc<DataPeer>> {
        let nodes = self.up_nodes().filter(move |node| node.write_class(largest_bytes) == class);
        nodes.map(|node| Arc::clone(&node.data_peer))
    }

    /// Creates the client's state for the block service of a node. No connection is opened yet.
    fn new_data_peer(&self, node: &v1::Node) -> Arc<DataPeer> {
        let used_transports = Arc::clone(&self.used_transports);
        let data_peer =
            DataPeer::new(node.into(), node.data_address.clone(), self.cluster.clone(), used_transports);
        data_peer.set_rdma_addresses(&node.rdma_address);
        Arc::new(data_peer)
    }

    /// Returns how far a node is from the client, which is assumed to be in the zone of its local node. Until the local
    /// node is known, all nodes count as being in the client's zone.
    fn distance(&self, node: NodeId) -> Distance {
        let Some(local_node) = self.local_node else { return Distance::OwnZone };
        if node == local_node && self.shares_host_with(local_node) {
            return Distance::OwnHost;
        }
        if self.zone_of(node) == self.zone_of(local_node) { Distance::OwnZone } else { Distance::OtherZone }
    }

    /// Whether the client runs on the host of its local node. Gets prefer that node only then, because clients on hosts
    /// without a node often share their first seed, and must not all read from it.
    fn shares_host_with(&self, local_node: NodeId) -> bool {
        if self.is_local_on_host {
            return true;
        }
        // The socket of a node may appear after the last choice of the local node.
        self.nodes.get(&local_node).is_some_and(|node| node.data_peer.uses_shm())
    }

    fn zone_of(&self, id: NodeId) -> Option<&str> {
        Some(&self.nodes.get(&id)?.description.zone)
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

/// Whether `HOST:PORT` has an IP address or the name of this host. A name is not resolved, because that could block.
pub fn is_own_address(address: &str) -> bool {
    if let Ok(address) = address.parse::<SocketAddr>() {
        // A socket can send only from an address of this host. With `ip_nonlocal_bind`, only the connection checks that.
        return UdpSocket::bind((address.ip(), 0)).is_ok_and(|socket| socket.connect(address).is_ok());
    }

    // Either name may have a domain, so only their first labels are compared.
    let own_name = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let own_label = own_name.trim().split('.').next();
    let Some((host, _)) = hearth_text::address::split(address) else { return false };
    let label = host.split('.').next();
    label == Some("localhost") || label == own_label
}

fn is_loopback(address: &str) -> bool {
    address.starts_with("localhost:")
        || address.parse::<SocketAddr>().is_ok_and(|address| address.ip().is_loopback())
}

/// Whether a node serves blocks. A draining node still does.
pub(crate) fn is_up(node: &v1::Node) -> bool {
    matches!(node.state(), v1::NodeState::Up | v1::NodeState::Draining)
}

impl KnownNode {
    fn is_up(&self) -> bool {
        is_up(&self.description)
    }

    /// Whether the node may store the new blocks of the clients on its host.
    fn may_be_local(&self) -> bool {
        !self.description.is_retired() && !self.description.is_cold
    }

    /// Returns how well this node suits new blocks, in a cluster whose largest node has `largest_bytes`.
    fn write_class(&self, largest_bytes: u64) -> WriteClass {
        if self.description.is_cold {
            return WriteClass::Cold;
        }
        if self.description.state() == v1::NodeState::Draining {
            return WriteClass::Draining;
        }
        let is_very_small = self.capacity_bytes() < largest_bytes / SMALL_NODE_DIVISOR;
        if is_very_small || is_only_voter(&self.description, largest_bytes) {
            return WriteClass::Small;
        }
        WriteClass::Regular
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
