//! Exchange of updates between the routers of a cluster: placed requests, and reports of workers.
//!
//! The routers of the directory nodes send to each other. The router of a storage node sends to one directory node,
//! which forwards the updates. While that router is active, it *subscribes* to the updates of all others by regular empty
//! calls to its directory node. An inactive router receives nothing.
//!
//! Delivery is best effort. No request waits for it, and a router that is slow or offline misses updates,
//! which costs it worse decisions for a while. Periodic synchronization recovers reservations and completed requests.

mod known;
mod service;
mod wire;

use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use hearth_cluster::Cluster;
use hearth_proto::router::ReportMeasurementsRequest;
use hearth_proto::router_peers::router_peers_client::RouterPeersClient;
use hearth_proto::router_peers::{Change, PushChangesRequest};
use hearth_proto::{NodeId, limits, v1};
use hearth_router::placement;
use hearth_server_common::metrics::latency::PEER_UPDATE_SECONDS;
use hearth_server_common::peers::{is_serving, open_channel};
use metrics::counter;
use parking_lot::{Mutex, MutexGuard};
use prost::Message;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};
use tonic::transport::Channel;

pub(crate) use self::service::RouterPeersService;
use crate::Routing;

/// Largest number of updates that wait to be sent. Further ones are dropped.
const PEER_UPDATES_QUEUED_MAX: usize = 16_384;
/// Largest number of updates in one call.
const PEER_UPDATES_PER_CALL_MAX: usize = 8_192;
/// Size of a call above which no update is added to it.
const PEER_CALL_BYTES_MAX: usize = 4 << 20;
/// Largest number of calls that wait for one router. That router misses further updates.
const PEER_CALLS_QUEUED_MAX: usize = 64;
/// Time for which updates are collected before a call.
const PEER_BATCH_MS: u64 = 5;
/// Longest time for one call to another router.
const PEER_CALL_MS_MAX: u64 = 1_000;
/// Interval between synchronizations. Each one contacts another router in turn.
const PEER_SYNC_INTERVAL_MS: u64 = 10_000;
/// Interval at which the list of routers is updated.
const PEER_REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// Time for which a subscription lasts. A storage node renews it at each update of its list of routers.
const SUBSCRIPTION_TIMEOUT: Duration = Duration::from_secs(5);

/// An update for the other routers.
#[derive(Debug)]
pub(super) enum PeerUpdate {
    /// A reservation was created, changed or completed. `session` is the hash of the request's session.
    Placed { change: placement::ReservationChange, session: Option<u64> },
    /// A worker sent a report to this router.
    Reported(Box<ReportMeasurementsRequest>),
    /// Another router sent this update.
    Forwarded(Box<Change>),
}

/// A router, with the role of its node.
#[derive(Clone, Copy, Debug)]
struct RouterRole {
    node: NodeId,
    is_directory: bool,
}

impl RouterRole {
    /// Whether a directory node forwards the updates of `self` to `receiver`. Directory nodes reach each other directly.
    fn is_forwarded_to(self, receiver: Self) -> bool {
        self.node != receiver.node && !(self.is_directory && receiver.is_directory)
    }
}

/// An update, and the router that sent it unless it is this router's own.
type QueuedUpdate = (Option<RouterRole>, PeerUpdate);

/// Queue of updates for the other routers.
pub(super) struct PeerUpdateQueue {
    sender: mpsc::Sender<QueuedUpdate>,
    /// Taken by the task that sends the updates.
    receiver: Mutex<Option<mpsc::Receiver<QueuedUpdate>>>,
}

/// State of another router, for display.
#[derive(Clone, Debug)]
pub(super) struct PeerView {
    pub(super) node: NodeId,
    pub(super) name: String,
    pub(super) address: String,
    is_directory: bool,
    pub(super) is_reachable: bool,
}

/// Connection to another router.
struct RouterPeer {
    name: String,
    address: String,
    is_directory: bool,
    channel: Channel,
    batches: mpsc::Sender<PushChangesRequest>,
    is_reachable: tokio::sync::watch::Receiver<bool>,
    heartbeat_at: Option<Instant>,
}

impl PeerUpdateQueue {
    pub(super) fn new() -> Self {
        let (sender, receiver) = mpsc::channel(PEER_UPDATES_QUEUED_MAX);
        Self { sender, receiver: Mutex::new(Some(receiver)) }
    }

    /// Returns the receiving end on the first call, and `None` afterwards.
    fn take_receiver(&self) -> Option<mpsc::Receiver<QueuedUpdate>> {
        self.receiver.lock().take()
    }

    fn push(&self, sender: Option<RouterRole>, update: PeerUpdate) {
        if self.sender.try_send((sender, update)).is_err() {
            counter!("hearth_router_peer_updates_dropped_total").increment(1);
        }
    }
}

impl Routing {
    pub(super) fn peers(&self) -> Vec<PeerView> {
        self.0.peers.lock().clone()
    }

    /// Queues an update for the other routers. Delivery is not guaranteed.
    pub(super) fn send_to_peers(&self, update: PeerUpdate) {
        self.0.peer_updates.push(None, update);
    }

    /// Returns the routers to which this one sends what it receives from `sender`, or from a worker or client if
    /// `sender` is `None`.
    pub(super) fn receivers(&self, sender: Option<NodeId>) -> Vec<PeerView> {
        let Some(sender) = sender else { return self.peers() };
        if !self.cluster().is_some_and(|cluster| cluster.holds_directory()) {
            return Vec::new();
        }
        let sender = self.sender(sender);
        let peers = self.0.peers.lock();
        let role = |peer: &PeerView| RouterRole { node: peer.node, is_directory: peer.is_directory };
        peers.iter().filter(|peer| sender.is_forwarded_to(role(peer))).cloned().collect()
    }

    /// Returns the role of a router that calls this one. An unknown node counts as a directory node, so that it cannot
    /// subscribe.
    fn sender(&self, node: NodeId) -> RouterRole {
        let record = self.cluster().and_then(|cluster| cluster.node(node));
        RouterRole { node, is_directory: record.is_none_or(|record| record.directory) }
    }

    fn subscribers(&self) -> MutexGuard<'_, BTreeMap<NodeId, Instant>> {
        self.0.subscribers.lock()
    }

    /// Returns the serving nodes to whose routers this one sends.
    fn peer_nodes(&self, cluster: &Cluster) -> Vec<v1::Node> {
        let own = cluster.node_id();
        let mut subscribers = self.subscribers();
        subscribers.retain(|_, renewed_at| renewed_at.elapsed() < SUBSCRIPTION_TIMEOUT);
        let is_peer = |node: &v1::Node| node.node_id != own.0 && is_serving(node);
        let directory_nodes = cluster.directory_nodes().into_iter().filter(is_peer);
        if cluster.holds_directory() {
            let subscribers = subscribers.keys().filter_map(|id| cluster.node(*id)).filter(is_peer);
            return directory_nodes.chain(subscribers).collect();
        }
        // Rendezvous hashing spreads the storage nodes, and moves few of them when the directory nodes change.
        let rank =
            |node: &v1::Node| BuildHasherDefault::<DefaultHasher>::new().hash_one((own.0, node.node_id));
        directory_nodes.max_by_key(rank).into_iter().collect()
    }

    /// Sends updates to the other routers until the node stops.
    pub(super) async fn exchange_updates(&self) {
        let Some(mut receiver) = self.0.peer_updates.take_receiver() else { return };
        let Some(cluster) = self.cluster() else { return };
        let mut peers = PeerSet {
            cluster: cluster.clone(),
            connected: BTreeMap::new(),
            tasks: JoinSet::new(),
            sync_permit: Arc::new(Semaphore::new(1)),
            has_synced: Arc::default(),
        };
        let stop = self.stop().clone();
        let _ = stop.run_until_cancelled(self.run_exchange(&mut peers, &mut receiver)).await;
        peers.tasks.shutdown().await;
    }

    async fn run_exchange(&self, peers: &mut PeerSet, receiver: &mut mpsc::Receiver<QueuedUpdate>) {
        let ticks = |every| {
            let mut ticks = interval(every);
            ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
            ticks
        };
        let mut refresh_ticks = ticks(PEER_REFRESH_INTERVAL);
        let mut sync_ticks = ticks(Duration::from_millis(PEER_SYNC_INTERVAL_MS));
        let mut next_peer = 0;
        loop {
            tokio::select! {
                // The list of routers must be current before updates are sent.
                biased;
                _ = refresh_ticks.tick() => {
                    peers.refresh(self.peer_nodes(&peers.cluster));
                    *self.0.peers.lock() = peers.views();
                    if self.is_active() {
                        peers.send_heartbeats();
                    } else {
                        peers.has_synced.store(false, Ordering::Relaxed);
                    }
                    // A router that has just become active has no state, so it synchronizes as soon as it can.
                    if !peers.has_synced.load(Ordering::Relaxed) {
                        self.sync_with_next_peer(peers, &mut next_peer);
                    }
                }
                _ = sync_ticks.tick() => {
                    self.sync_with_next_peer(peers, &mut next_peer);
                }
                update = receiver.recv() => {
                    let Some((sender, update)) = update else { return };
                    let mut changes = vec![(sender, wire::encode_change(update))];
                    let mut bytes = changes[0].1.encoded_len();
                    sleep(Duration::from_millis(PEER_BATCH_MS)).await;
                    while changes.len() < PEER_UPDATES_PER_CALL_MAX
                        && bytes < PEER_CALL_BYTES_MAX
                        && let Ok((sender, update)) = receiver.try_recv()
                    {
                        let change = wire::encode_change(update);
                        bytes += change.encoded_len();
                        changes.push((sender, change));
                    }
                    peers.broadcast(&changes);
                }
            }
        }
    }

    /// Starts a synchronization with the next directory node, unless one is in progress or this router is inactive.
    fn sync_with_next_peer(&self, peers: &mut PeerSet, next_peer: &mut usize) {
        if !self.is_active() {
            return;
        }
        let mut candidates = peers.connected.values().filter(|peer| peer.is_directory);
        let index = next_peer.checked_rem(candidates.clone().count()).unwrap_or(0);
        let Some(peer) = candidates.nth(index) else { return };
        let Ok(permit) = Arc::clone(&peers.sync_permit).try_acquire_owned() else { return };
        *next_peer = next_peer.wrapping_add(1);
        let mut service = RouterPeersClient::new(peer.channel.clone())
            .max_decoding_message_size(limits::GRPC_MESSAGE_BYTES_MAX);
        let (routing, has_synced) = (self.clone(), Arc::clone(&peers.has_synced));
        let request = self.known_request(peers.cluster_id(), !has_synced.load(Ordering::Relaxed));
        peers.tasks.spawn(async move {
            let _permit = permit;
            let call_timeout = Duration::from_millis(PEER_CALL_MS_MAX);
            let Ok(Ok(answer)) = timeout(call_timeout, service.list_reservations(request)).await else {
                return;
            };
            routing.apply_known(answer.into_inner()).await;
            has_synced.store(true, Ordering::Relaxed);
        });
    }
}

/// Connections to the other routers.
struct PeerSet {
    cluster: Cluster,
    connected: BTreeMap<NodeId, RouterPeer>,
    tasks: JoinSet<()>,
    /// Limits synchronization to one router at a time.
    sync_permit: Arc<Semaphore>,
    /// Whether this router has received the state of another one since it started.
    has_synced: Arc<AtomicBool>,
}

impl PeerSet {
    fn cluster_id(&self) -> bytes::Bytes {
        self.cluster.cluster_id().0.to_vec().into()
    }

    /// Connects to `nodes`, and disconnects from all others.
    fn refresh(&mut self, nodes: Vec<v1::Node>) {
        // Remove finished tasks from the set.
        while self.tasks.try_join_next().is_some() {}
        let nodes: BTreeMap<NodeId, v1::Node> =
            nodes.into_iter().map(|node| (NodeId(node.node_id), node)).collect();
        self.connected
            .retain(|id, peer| nodes.get(id).is_some_and(|node| node.control_address == peer.address));
        for (id, node) in nodes {
            if let Some(peer) = self.connected.get_mut(&id) {
                peer.is_directory = node.directory;
            } else if let Some(peer) = RouterPeer::start(&self.cluster, node, &mut self.tasks) {
                self.connected.insert(id, peer);
            }
        }
    }

    fn views(&self) -> Vec<PeerView> {
        let view = |(node, peer): (&NodeId, &RouterPeer)| PeerView {
            node: *node,
            name: peer.name.clone(),
            address: peer.address.clone(),
            is_directory: peer.is_directory,
            is_reachable: *peer.is_reachable.borrow(),
        };
        self.connected.iter().map(view).collect()
    }

    /// Sends the empty calls that are due. They show whether a router is reachable, and renew the subscription of a
    /// storage node.
    fn send_heartbeats(&mut self) {
        let is_subscriber = !self.cluster.holds_directory();
        let heartbeat = self.push_request(Vec::new());
        for peer in self.connected.values_mut() {
            let is_old = |at: Instant| at.elapsed() >= Duration::from_millis(PEER_SYNC_INTERVAL_MS);
            if (is_subscriber || peer.heartbeat_at.is_none_or(is_old))
                && peer.batches.try_send(heartbeat.clone()).is_ok()
            {
                peer.heartbeat_at = Some(Instant::now());
            }
        }
    }

    fn broadcast(&self, changes: &[(Option<RouterRole>, Change)]) {
        for (&node, peer) in &self.connected {
            let receiver = RouterRole { node, is_directory: peer.is_directory };
            let changes = changes
                .iter()
                .filter(|(sender, _)| sender.is_none_or(|sender| sender.is_forwarded_to(receiver)));
            let request = self.push_request(changes.map(|(_, change)| change.clone()).collect());
            let count = request.changes.len() as u64;
            if count > 0 && peer.batches.try_send(request).is_err() {
                counter!("hearth_router_peer_updates_dropped_total").increment(count);
            }
        }
    }

    fn push_request(&self, changes: Vec<Change>) -> PushChangesRequest {
        PushChangesRequest { cluster_id: self.cluster_id(), node_id: self.cluster.node_id().0, changes }
    }
}

impl RouterPeer {
    fn start(cluster: &Cluster, node: v1::Node, tasks: &mut JoinSet<()>) -> Option<Self> {
        let call_timeout = Duration::from_millis(PEER_CALL_MS_MAX);
        let channel = open_channel(cluster, &node.control_address, call_timeout)?;
        let (batches, mut waiting) = mpsc::channel::<PushChangesRequest>(PEER_CALLS_QUEUED_MAX);
        let (reachability, is_reachable) = tokio::sync::watch::channel(false);
        let service_channel = channel.clone();
        // The task ends when the `RouterPeer`, which owns the sender of `waiting`, is dropped.
        tasks.spawn(async move {
            let mut service = RouterPeersClient::new(service_channel)
                .max_encoding_message_size(limits::GRPC_MESSAGE_BYTES_MAX);
            let update_seconds = PEER_UPDATE_SECONDS.register(&[]);
            while let Some(request) = waiting.recv().await {
                let changes = request.changes.len() as u64;
                let started_at = Instant::now();
                let is_delivered =
                    matches!(timeout(call_timeout, service.push_changes(request)).await, Ok(Ok(_)));
                if !is_delivered {
                    counter!("hearth_router_peer_updates_dropped_total").increment(changes);
                }
                reachability.send_replace(is_delivered);
                update_seconds.record(started_at.elapsed());
            }
        });
        Some(Self {
            name: node.name,
            address: node.control_address,
            is_directory: node.directory,
            channel,
            batches,
            is_reachable,
            heartbeat_at: None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn update_reaches_every_other_router_once() {
        // The storage nodes 4 and 5 use the directory node 1, and the storage node 6 uses the directory node 2.
        let connections = [(1, 2), (1, 3), (2, 3), (1, 4), (1, 5), (2, 6)];
        let role = |node| RouterRole { node: NodeId(node), is_directory: node <= 3 };
        let peers = |node| {
            (1..=6).filter(move |peer| {
                connections.contains(&(node, *peer)) || connections.contains(&(*peer, node))
            })
        };
        for origin in 1..=6 {
            let mut in_flight: Vec<(u64, u64)> = peers(origin).map(|peer| (origin, peer)).collect();
            let mut reached = vec![origin];
            while let Some((sender, receiver)) = in_flight.pop() {
                assert!(!reached.contains(&receiver), "{receiver} receives the update of {origin} twice");
                reached.push(receiver);
                let next = peers(receiver).filter(|peer| role(sender).is_forwarded_to(role(*peer)));
                in_flight.extend(next.map(|peer| (receiver, peer)));
            }
            assert_eq!(reached.len(), 6);
        }
    }
}
