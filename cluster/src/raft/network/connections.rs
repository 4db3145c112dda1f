//! Connections to other members: one multiplexed HTTP/2 connection to each, at the address in the control state.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use hearth_proto::limits::{GRPC_MESSAGE_BYTES_MAX, NODE_TEXT_BYTES_MAX, NODES_MAX, RAFT_ELECTION_MS_MAX};
use hearth_proto::v1::announce_client::AnnounceClient;
use hearth_proto::v1::cluster_client::ClusterClient;
use hearth_proto::v1::raft_client::RaftClient;
use hearth_proto::{ClusterEpoch, NodeId, v1};
use hearth_tls::Tls;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use tonic::transport::{Channel, Endpoint};

use crate::config::{GRPC_CONNECTION_WINDOW_BYTES, GRPC_STREAM_WINDOW_BYTES};
use crate::planted_bugs::PlantedBug;
use crate::raft::state_machine::ControlCopies;
use crate::state::State;

/// Idle time after which a keep-alive is sent to a peer.
const PEER_KEEP_ALIVE_MS: u64 = 600;
/// How long a peer may take to answer a keep-alive. A peer that is only busy keeps its connection.
const PEER_KEEP_ALIVE_ANSWER_MS: u64 = 1_200;
/// Timeout of opening a connection to a peer.
const PEER_CONNECT_MS: u64 = 600;

const _: () = assert!(RAFT_ELECTION_MS_MAX * 2 < PEER_KEEP_ALIVE_MS + PEER_KEEP_ALIVE_ANSWER_MS);

/// How long a failed call shows that a node is unreachable. Without a leader, voters call each other several times in
/// this period.
const FAILED_CALL_VALID: Duration = Duration::from_millis(RAFT_ELECTION_MS_MAX * 16);
/// How long an address from an introduction is used without a confirmation. Nodes without a leader repeat their
/// introductions much more often.
const INTRODUCTION_VALID: Duration = Duration::from_secs(10);
/// Longest pause between two attempts to reach a node that has never registered.
const UNREGISTERED_PAUSE_MAX: Duration = Duration::from_secs(2);

/// The connections to other nodes. Clones share them.
#[derive(Clone, Debug)]
pub(crate) struct Peers(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    epoch: ClusterEpoch,
    /// Identifies the data folder of this node to other members.
    folder: v1::DataFolder,
    /// Whether a leader has registered this process, and so confirmed that its folder is current.
    is_registered: AtomicBool,
    control: Arc<ControlCopies>,
    tls: Option<Tls>,
    /// How long a peer may take to answer a keep-alive. It grows with the election timeout.
    answer_timeout: Duration,
    introduced: Mutex<FxHashMap<NodeId, IntroducedAddress>>,
    channels: Mutex<FxHashMap<NodeId, (String, Channel)>>,
    /// Nodes whose last call failed, with the times of the first and the last failure since their last answer.
    failed_calls: Mutex<FxHashMap<NodeId, (Instant, Instant)>>,
}

/// An address that a member has sent. It is used until the control state has an address from the same start or a later
/// one. It may be wrong, so it expires unless the node repeats it or answers there.
#[derive(Clone, Debug)]
struct IntroducedAddress {
    address: String,
    start_count: u64,
    confirmed_at: Instant,
    /// Whether a third node has sent the address. Such an address is not passed on, because it would then circulate and
    /// never expire.
    is_relayed: bool,
}

impl IntroducedAddress {
    fn is_valid(&self) -> bool {
        self.confirmed_at.elapsed() < INTRODUCTION_VALID
    }
}

/// A malformed address.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{address:?} is not an address of the form host:port")]
pub(crate) struct AddressError {
    pub(crate) address: String,
}

impl Peers {
    pub(crate) fn new(
        epoch: ClusterEpoch,
        folder: v1::DataFolder,
        control: Arc<ControlCopies>,
        tls: Option<Tls>,
        election_timeout: Duration,
    ) -> Self {
        Self(Arc::new(Inner {
            epoch,
            folder,
            is_registered: AtomicBool::new(false),
            control,
            tls,
            answer_timeout: election_timeout * 3,
            introduced: Mutex::default(),
            channels: Mutex::default(),
            failed_calls: Mutex::default(),
        }))
    }

    pub(crate) fn epoch(&self) -> ClusterEpoch {
        self.0.epoch
    }

    /// The epoch, as requests to other members contain it.
    pub(crate) fn epoch_bytes(&self) -> Bytes {
        Bytes::copy_from_slice(&self.0.epoch.0)
    }

    pub(in crate::raft) fn own_folder(&self) -> v1::DataFolder {
        self.0.folder.clone()
    }

    /// Records that a leader has registered this process.
    pub(crate) fn set_registered(&self) {
        self.0.is_registered.store(true, Ordering::Relaxed);
    }

    /// Returns the identity of this node's data folder as long as it may be an old copy. Answers contain it, so that a
    /// leader of an earlier term does not count them.
    pub(in crate::raft) fn unregistered_folder(&self) -> Option<v1::DataFolder> {
        (!self.0.is_registered.load(Ordering::Relaxed)).then(|| self.own_folder())
    }

    /// Whether the folder of another node is older than its last registration.
    pub(in crate::raft) fn is_old_folder(&self, node: NodeId, folder: Option<&v1::DataFolder>) -> bool {
        let Some(folder) = folder else { return false };
        let control = self.0.control.read();
        let State::Control(control) = &control.state else { return false };
        control.has_old_folder(node, &folder.boot_id, folder.start_count)
    }

    /// The newest known address of a node. It changes when the node restarts at another address: a leader commits the
    /// new one to the control state, and nodes without a leader introduce themselves to each other.
    pub(crate) fn known_address(&self, node: NodeId) -> Option<String> {
        self.newest_address(node, true).map(|(address, _)| address)
    }

    /// The address that a node had at its last known start, and the number of that start.
    fn newest_address(&self, node: NodeId, with_relayed: bool) -> Option<(String, u64)> {
        let registered = {
            let control = self.0.control.read();
            let State::Control(control) = &control.state else { return None };
            control.node(node).map(|node| (node.control_address.clone(), node.start_count))
        };
        let registered = registered.filter(|(address, _)| !address.is_empty());
        let introduced = self.0.introduced.lock().get(&node).cloned();
        let introduced = introduced
            .filter(|introduced| introduced.is_valid() && (with_relayed || !introduced.is_relayed))
            .map(|introduced| (introduced.address, introduced.start_count));
        [introduced, registered].into_iter().flatten().max_by_key(|(_, start_count)| *start_count)
    }

    /// Records an address that a node has sent itself, or with `is_relayed` that another member has passed on.
    /// `start_count` is the number of the node's start at which it got the address, so that a delayed message cannot
    /// replace a newer address.
    pub(crate) fn record_address(&self, node: NodeId, address: String, start_count: u64, is_relayed: bool) {
        let is_new = self
            .newest_address(node, true)
            .is_none_or(|known| known.1 < start_count || !is_relayed && known.0 == address);
        if !is_new || address.len() > NODE_TEXT_BYTES_MAX || PlantedBug::IntroductionIgnored.is_on() {
            return;
        }
        let mut introduced = self.0.introduced.lock();
        introduced.retain(|_, introduced| introduced.is_valid());
        if introduced.len() < NODES_MAX || introduced.contains_key(&node) {
            let confirmed_at = Instant::now();
            introduced.insert(node, IntroducedAddress { address, start_count, confirmed_at, is_relayed });
        }
    }

    /// The newest known addresses of `nodes`. Other members receive them without the relayed ones.
    pub(crate) fn addresses(
        &self,
        nodes: impl Iterator<Item = NodeId>,
        with_relayed: bool,
    ) -> Vec<v1::MemberAddress> {
        let address = |node| {
            let (control_address, start_count) = self.newest_address(node, with_relayed)?;
            Some(v1::MemberAddress { node_id: node.0, control_address, start_count })
        };
        nodes.filter_map(address).collect()
    }

    /// Records whether a node answered a call, so that errors can name unreachable voters.
    pub(crate) fn record_call(&self, node: NodeId, answered: bool) {
        let now = Instant::now();
        let mut failed_calls = self.0.failed_calls.lock();
        if answered {
            failed_calls.remove(&node);
            let mut introduced = self.0.introduced.lock();
            if let Some(introduced) = introduced.get_mut(&node).filter(|introduced| introduced.is_valid()) {
                introduced.confirmed_at = now;
            }
            return;
        }
        if failed_calls.len() >= NODES_MAX {
            failed_calls.retain(|_, (_, last)| now.duration_since(*last) < FAILED_CALL_VALID);
        }
        failed_calls.entry(node).or_insert((now, now)).1 = now;
    }

    /// Whether the last call to the node failed recently.
    pub(crate) fn is_unreachable(&self, node: NodeId) -> bool {
        self.failures(node).is_some_and(|(_, last)| last.elapsed() < FAILED_CALL_VALID)
    }

    /// Whether calls to a node must wait. The address of a node that has never registered is only that of a request to
    /// join, and may belong to another service. The pauses grow, so that such a request causes little traffic there.
    pub(crate) fn is_paused(&self, node: NodeId) -> bool {
        let Some((first, last)) = self.failures(node) else { return false };
        if last.elapsed() >= (last.duration_since(first) / 2).min(UNREGISTERED_PAUSE_MAX) {
            return false;
        }
        let control = self.0.control.read();
        let State::Control(control) = &control.state else { return false };
        control.node(node).is_some_and(|node| node.incarnation == 0)
    }

    fn failures(&self, node: NodeId) -> Option<(Instant, Instant)> {
        self.0.failed_calls.lock().get(&node).copied()
    }

    pub(super) fn raft_client(
        &self,
        node: NodeId,
        fallback: &str,
    ) -> Result<RaftClient<Channel>, AddressError> {
        let client = RaftClient::new(self.channel(node, fallback)?);
        Ok(client
            .max_decoding_message_size(GRPC_MESSAGE_BYTES_MAX)
            .max_encoding_message_size(GRPC_MESSAGE_BYTES_MAX))
    }

    pub(crate) fn cluster_client(
        &self,
        node: NodeId,
        fallback: &str,
    ) -> Result<ClusterClient<Channel>, AddressError> {
        let client = ClusterClient::new(self.channel(node, fallback)?);
        Ok(client
            .max_decoding_message_size(GRPC_MESSAGE_BYTES_MAX)
            .max_encoding_message_size(GRPC_MESSAGE_BYTES_MAX))
    }

    pub(crate) fn announce_client(&self, node: NodeId) -> Result<AnnounceClient<Channel>, AddressError> {
        self.channel(node, "").map(AnnounceClient::new)
    }

    /// The nodes whose addresses this node knows from introductions.
    pub(crate) fn introduced_nodes(&self) -> Vec<NodeId> {
        self.0.introduced.lock().keys().copied().collect()
    }

    /// Closes the connections to all nodes except these, once their calls have ended.
    pub(crate) fn retain_connections(&self, is_kept: impl Fn(NodeId) -> bool) {
        self.0.channels.lock().retain(|node, _| is_kept(*node));
    }

    pub(crate) fn channel(&self, node: NodeId, fallback: &str) -> Result<Channel, AddressError> {
        let address = self.known_address(node).unwrap_or_else(|| fallback.to_owned());
        let mut channels = self.0.channels.lock();
        if let Some((held, channel)) = channels.get(&node)
            && *held == address
        {
            return Ok(channel.clone());
        }
        let timeout = self.0.answer_timeout;
        let endpoint = endpoint(&address)?.connect_timeout(timeout / 2).keep_alive_timeout(timeout);
        let channel = hearth_tls::connect_grpc_lazy(&endpoint, self.0.tls.as_ref());
        if channels.len() >= NODES_MAX {
            channels.clear();
        }
        channels.insert(node, (address, channel.clone()));
        Ok(channel)
    }
}

/// Configures a connection from this node to another one.
pub(crate) fn endpoint(address: &str) -> Result<Endpoint, AddressError> {
    let endpoint =
        hearth_tls::grpc_endpoint(address).map_err(|_| AddressError { address: address.to_owned() })?;
    Ok(endpoint
        .connect_timeout(Duration::from_millis(PEER_CONNECT_MS))
        // Without a keep-alive, a connection that a partition has cut would stay open.
        .http2_keep_alive_interval(Duration::from_millis(PEER_KEEP_ALIVE_MS))
        .keep_alive_timeout(Duration::from_millis(PEER_KEEP_ALIVE_ANSWER_MS))
        .keep_alive_while_idle(true)
        .initial_connection_window_size(GRPC_CONNECTION_WINDOW_BYTES)
        .initial_stream_window_size(GRPC_STREAM_WINDOW_BYTES))
}
