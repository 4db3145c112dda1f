//! The choice of the local node, which stores the client's new blocks.

use std::net::{SocketAddr, UdpSocket};
use std::path::PathBuf;
use std::sync::Arc;

use hearth_fabric::socket_path;
use hearth_proto::{NodeId, is_only_voter};

use super::{KnownNode, KnownNodes, Topology};
use crate::health::NodeLabel;
use crate::nodes::node::ControlPeer;

impl Topology {
    /// The node that stores the client's new blocks; `None` until [`Self::choose_local_node`] has found one.
    pub(crate) fn local_node(&self) -> Option<NodeId> {
        self.known.read().local_node
    }

    /// Records that `node` responded to a call at the address of `answered_by`, so that errors can name the node. If that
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

    /// Chooses the node that stores the client's new blocks, regardless of seed order. That is a node on this host, or on a
    /// host without one the node at the first seed. The caller repeats the call after each new node list.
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

    /// Records that a node on this host responded in place of absent seeds.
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
}

impl KnownNodes {
    /// Returns the node on this host, unless it was removed or its latest gRPC call has failed.
    pub(super) fn responding_local_node(&self) -> Option<NodeId> {
        let local_node = self.local_node?;
        let responds = self.local_peer.as_ref()?.health.current_failure().is_none();
        (self.is_local_on_host && responds && self.nodes.get(&local_node)?.may_be_local())
            .then_some(local_node)
    }
}

impl KnownNode {
    /// Whether the node may store the new blocks of the clients on its host.
    pub(super) fn may_be_local(&self) -> bool {
        !self.description.is_retired() && !self.description.is_cold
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
