//! Connections to other members: one multiplexed HTTP/2 connection to each, at the address in the control state.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use hearth_proto::limits::{GRPC_MESSAGE_BYTES_MAX, NODE_TEXT_BYTES_MAX, NODES_MAX, RAFT_ELECTION_MS_MAX};
use hearth_proto::v1::announce_client::AnnounceClient;
use hearth_proto::v1::cluster_client::ClusterClient;
use hearth_proto::v1::raft_client::RaftClient;
use hearth_proto::{ClusterEpoch, NodeId, planted_bug, v1};
use hearth_tls::Tls;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use tonic::transport::{Channel, Endpoint};

use crate::config::{GRPC_CONNECTION_WINDOW_BYTES, GRPC_STREAM_WINDOW_BYTES};
use crate::raft::state_machine::ControlCopies;
use crate::state::State;

/// Idle time after which a keep-alive is sent to a peer. It detects a connection that a partition has cut.
const PEER_KEEP_ALIVE_INTERVAL: Duration = Duration::from_millis(600);
/// Number of election timeouts that a peer may take to respond to a keep-alive. A peer that is only busy keeps its
/// connection.
const ELECTION_TIMEOUTS_PER_ANSWER: u32 = 3;
/// How long a peer may take to respond to a keep-alive, with the default election timeout.
const PEER_ANSWER_TIMEOUT: Duration =
    Duration::from_millis(RAFT_ELECTION_MS_MAX).saturating_mul(ELECTION_TIMEOUTS_PER_ANSWER);

const _: () = assert!(
    RAFT_ELECTION_MS_MAX as u128 * 2 < PEER_KEEP_ALIVE_INTERVAL.as_millis() + PEER_ANSWER_TIMEOUT.as_millis(),
    "a silent leader must be replaced before the connections to it are closed"
);

/// How long a failed call shows that a node is unreachable. Without a leader, voters call each other several times in
/// this period.
const FAILED_CALL_VALID: Duration = Duration::from_millis(RAFT_ELECTION_MS_MAX * 16);
/// How long an address from an introduction is used without a confirmation. Nodes without a leader repeat their
/// introductions much more often.
pub(crate) const INTRODUCTION_VALID: Duration = Duration::from_secs(10);
/// Longest pause between two attempts to reach a node that has never registered.
const UNREGISTERED_PAUSE_MAX: Duration = Duration::from_secs(2);

const _: () = assert!(
    UNREGISTERED_PAUSE_MAX.as_millis() < FAILED_CALL_VALID.as_millis(),
    "a node must count as unreachable during the whole pause between two attempts"
);

/// The connections to other nodes. Clones share them.
#[derive(Clone, Debug)]
pub(crate) struct Peers(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    epoch: ClusterEpoch,
    /// Identifies this node's data directory to other members.
    folder: v1::DataFolder,
    /// Whether a leader has registered this process, and so confirmed that its data directory is current.
    is_registered: AtomicBool,
    control: Arc<ControlCopies>,
    tls: Option<Tls>,
    /// How long a peer may take to respond to a keep-alive. It grows with the election timeout.
    answer_timeout: Duration,
    introduced: Mutex<FxHashMap<NodeId, IntroducedAddress>>,
    channels: Mutex<FxHashMap<NodeId, PeerChannel>>,
    /// Nodes whose last call failed.
    failed_calls: Mutex<FxHashMap<NodeId, FailedCalls>>,
}

/// The connection to a node, and the address that it leads to.
#[derive(Debug)]
struct PeerChannel {
    address: String,
    channel: Channel,
}

/// The times of the first and the last failed call to a node since its last response.
#[derive(Clone, Copy, Debug)]
struct FailedCalls {
    first_at: Instant,
    last_at: Instant,
}

/// Which node has sent the address of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AddressSource {
    /// The member itself.
    Direct,
    /// A third node. Such an address is not passed on, because it would then circulate and never expire.
    Relayed,
}

/// An address that a member has sent. It is used until the control state has an address from the same start or a later one.
/// It may be wrong, so it expires unless the node repeats it or responds there.
#[derive(Clone, Debug)]
struct IntroducedAddress {
    address: String,
    start_count: u64,
    confirmed_at: Instant,
    source: AddressSource,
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
            answer_timeout: election_timeout * ELECTION_TIMEOUTS_PER_ANSWER,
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

    /// This process's boot id and start count, which other members use to detect an old copy of a data directory.
    pub(in crate::raft) fn own_folder(&self) -> v1::DataFolder {
        self.0.folder.clone()
    }

    /// Records that a leader has registered this process.
    pub(crate) fn set_registered(&self) {
        self.0.is_registered.store(true, Ordering::Relaxed);
    }

    /// Returns the identity of this node's data directory until a leader has registered this process, and `None` afterwards.
    /// Until then the data directory may be an old copy that has lost votes. Append responses contain the identity, so that a
    /// leader can detect such a copy and ignore its responses.
    pub(in crate::raft) fn unregistered_folder(&self) -> Option<v1::DataFolder> {
        if self.0.is_registered.load(Ordering::Relaxed) {
            return None;
        }
        Some(self.own_folder())
    }

    /// Whether the data directory that `node` has named in a message is a copy from before the node's last registration.
    /// Returns false if the message names no data directory.
    pub(in crate::raft) fn is_old_folder(&self, node: NodeId, folder: Option<&v1::DataFolder>) -> bool {
        let Some(folder) = folder else { return false };
        let control = self.0.control.read();
        let State::Control(control) = &control.state else { return false };
        control.has_old_folder(node, &folder.boot_id, folder.start_count)
    }

    /// The newest known address of a node. It changes when the node restarts at another address: a leader commits the
    /// new one to the control state, and nodes without a leader introduce themselves to each other.
    pub(crate) fn known_address(&self, node: NodeId) -> Option<String> {
        self.newest_address(node).map(|newest| newest.control_address)
    }

    /// The newest known addresses of `nodes`. Nodes without one are left out.
    pub(crate) fn addresses(&self, nodes: impl Iterator<Item = NodeId>) -> Vec<v1::MemberAddress> {
        nodes.filter_map(|node| self.newest_address(node)).collect()
    }

    /// The newest addresses of `nodes` that this node may send to other members: those from the control state, or from an
    /// introduction by the node itself. An address from a third node is left out, because it would circulate and never
    /// expire.
    pub(crate) fn addresses_to_pass_on(&self, nodes: impl Iterator<Item = NodeId>) -> Vec<v1::MemberAddress> {
        let mut addresses = Vec::new();
        for node in nodes {
            let registered = self.registered_address(node);
            let introduced =
                self.introduced_address(node).filter(|introduced| introduced.source == AddressSource::Direct);
            addresses.extend(newer_address(node, registered, introduced));
        }
        addresses
    }

    /// The address that a node had at its last known start.
    fn newest_address(&self, node: NodeId) -> Option<v1::MemberAddress> {
        newer_address(node, self.registered_address(node), self.introduced_address(node))
    }

    /// The address of a node according to the control state.
    fn registered_address(&self, node: NodeId) -> Option<v1::MemberAddress> {
        let control = self.0.control.read();
        let State::Control(control) = &control.state else { return None };
        let record = control.node(node)?;
        if record.control_address.is_empty() {
            return None;
        }
        Some(v1::MemberAddress {
            node_id: node.0,
            control_address: record.control_address.clone(),
            start_count: record.start_count,
        })
    }

    /// The address of a node according to an introduction, unless that has expired.
    fn introduced_address(&self, node: NodeId) -> Option<IntroducedAddress> {
        let introduced = self.0.introduced.lock().get(&node).cloned();
        introduced.filter(IntroducedAddress::is_valid)
    }

    /// Records a node's address from an introduction, the message with which nodes exchange addresses without a leader.
    ///
    /// `start_count` is the number of the node's start at which it got the address. A known address is replaced only by
    /// one from a later start, so that a delayed message has no effect. An address is also ignored if it is too long or
    /// the table is full.
    pub(crate) fn record_address(
        &self,
        node: NodeId,
        address: String,
        start_count: u64,
        source: AddressSource,
    ) {
        planted_bug!(IntroductionIgnored => return);
        if let Some(known) = self.newest_address(node) {
            let is_from_later_start = start_count > known.start_count;
            // Only the node itself can keep its address from expiring.
            let is_confirmation = source == AddressSource::Direct && address == known.control_address;
            if !is_from_later_start && !is_confirmation {
                return;
            }
        }
        if address.len() > NODE_TEXT_BYTES_MAX {
            return;
        }

        let mut introduced = self.0.introduced.lock();
        introduced.retain(|_, introduced| introduced.is_valid());
        if introduced.len() < NODES_MAX || introduced.contains_key(&node) {
            let confirmed_at = Instant::now();
            introduced.insert(node, IntroducedAddress { address, start_count, confirmed_at, source });
        }
    }

    /// Records whether a node has responded to a call, for [`Self::is_unreachable`] and [`Self::is_paused`]. A response also
    /// keeps the node's address from an introduction from expiring.
    pub(crate) fn record_call(&self, node: NodeId, has_answered: bool) {
        let now = Instant::now();
        let mut failed_calls = self.0.failed_calls.lock();
        if has_answered {
            failed_calls.remove(&node);
            // A response confirms the address from an introduction.
            let mut introduced = self.0.introduced.lock();
            if let Some(introduced) = introduced.get_mut(&node)
                && introduced.is_valid()
            {
                introduced.confirmed_at = now;
            }
            return;
        }

        if failed_calls.len() >= NODES_MAX {
            failed_calls.retain(|_, failures| now.duration_since(failures.last_at) < FAILED_CALL_VALID);
        }
        let failures = failed_calls.entry(node).or_insert(FailedCalls { first_at: now, last_at: now });
        failures.last_at = now;
    }

    /// Whether the last call to the node failed recently.
    pub(crate) fn is_unreachable(&self, node: NodeId) -> bool {
        self.failures(node).is_some_and(|failures| failures.last_at.elapsed() < FAILED_CALL_VALID)
    }

    /// Whether the caller must skip a call to a node that has never registered and whose last call has just failed. The
    /// pause is half as long as the calls have been failing, up to `UNREGISTERED_PAUSE_MAX`.
    ///
    /// The address of such a node comes from a request to join and is not verified. It may belong to another service,
    /// which should receive little traffic.
    pub(crate) fn is_paused(&self, node: NodeId) -> bool {
        let Some(failures) = self.failures(node) else { return false };
        let failing_for = failures.last_at.duration_since(failures.first_at);
        let pause = (failing_for / 2).min(UNREGISTERED_PAUSE_MAX);
        if failures.last_at.elapsed() >= pause {
            return false;
        }

        let control = self.0.control.read();
        let State::Control(control) = &control.state else { return false };
        // A node gets its first incarnation when it registers.
        control.node(node).is_some_and(|record| record.incarnation == 0)
    }

    fn failures(&self, node: NodeId) -> Option<FailedCalls> {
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

    /// Closes the connections to the nodes for which `is_kept` returns false, once their calls have ended.
    pub(crate) fn retain_connections(&self, is_kept: impl Fn(NodeId) -> bool) {
        self.0.channels.lock().retain(|node, _| is_kept(*node));
    }

    /// Returns the shared connection to a node, if any call has used one.
    pub(crate) fn existing_channel(&self, node: NodeId) -> Option<Channel> {
        Some(self.0.channels.lock().get(&node)?.channel.clone())
    }

    /// Opens a connection to a node that no other call uses. Returns `None` if that fails.
    pub(crate) async fn connect_anew(&self, node: NodeId) -> Option<Channel> {
        let endpoint = endpoint_with_timeout(&self.known_address(node)?, self.0.answer_timeout).ok()?;
        // The caller limits the time, so that it can distinguish a timeout from a refusal.
        let endpoint = endpoint.connect_timeout(self.0.answer_timeout);
        hearth_tls::connect_grpc(&endpoint, self.0.tls.as_ref()).await.ok()
    }

    /// Returns the shared connection to a node, and creates it if there is none or the node's address has changed. A new
    /// connection is established at its first call. `fallback` is the address to use if this node knows none.
    pub(crate) fn channel(&self, node: NodeId, fallback: &str) -> Result<Channel, AddressError> {
        let address = self.known_address(node).unwrap_or_else(|| fallback.to_owned());
        let mut channels = self.0.channels.lock();
        if let Some(existing) = channels.get(&node)
            && existing.address == address
        {
            return Ok(existing.channel.clone());
        }

        let endpoint = endpoint_with_timeout(&address, self.0.answer_timeout)?;
        let channel = hearth_tls::connect_grpc_lazy(&endpoint, self.0.tls.as_ref());
        // The table is bounded (INV-BOUND). Connections that are still needed are opened again.
        if channels.len() >= NODES_MAX {
            channels.clear();
        }
        channels.insert(node, PeerChannel { address, channel: channel.clone() });
        Ok(channel)
    }
}

/// Chooses the address from the later start of a node. Of two addresses from one start, the registered one counts.
fn newer_address(
    node: NodeId,
    registered: Option<v1::MemberAddress>,
    introduced: Option<IntroducedAddress>,
) -> Option<v1::MemberAddress> {
    let Some(introduced) = introduced else { return registered };
    if registered.as_ref().is_some_and(|registered| registered.start_count >= introduced.start_count) {
        return registered;
    }
    Some(v1::MemberAddress {
        node_id: node.0,
        control_address: introduced.address,
        start_count: introduced.start_count,
    })
}

/// Configures a connection from this node to another one, with the timeouts for the default election timeout.
pub(crate) fn endpoint(address: &str) -> Result<Endpoint, AddressError> {
    endpoint_with_timeout(address, PEER_ANSWER_TIMEOUT)
}

/// Configures a connection to `address`. The peer may take `answer_timeout` to respond to a keep-alive, and half of that time
/// to accept the connection.
fn endpoint_with_timeout(address: &str, answer_timeout: Duration) -> Result<Endpoint, AddressError> {
    let endpoint =
        hearth_tls::grpc_endpoint(address).map_err(|_| AddressError { address: address.to_owned() })?;
    Ok(endpoint
        .connect_timeout(answer_timeout / 2)
        .http2_keep_alive_interval(PEER_KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(answer_timeout)
        .keep_alive_while_idle(true)
        .initial_connection_window_size(GRPC_CONNECTION_WINDOW_BYTES)
        .initial_stream_window_size(GRPC_STREAM_WINDOW_BYTES))
}
