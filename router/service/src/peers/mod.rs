//! Exchange of updates between the routers of a cluster: placed requests, and reports of workers.
//!
//! Delivery is best effort. No request waits for it, and a router that is slow or offline misses updates,
//! which costs it worse decisions for a while. Periodic synchronization recovers reservations and completed requests.

mod known;
mod service;
mod wire;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use hearth_cluster::Cluster;
use hearth_proto::router::ReportMeasurementsRequest;
use hearth_proto::router_peers::router_peers_client::RouterPeersClient;
use hearth_proto::router_peers::{Change, PushChangesRequest};
use hearth_proto::{NodeId, limits, v1};
use hearth_router::placement;
use hearth_server_common::metrics::latency::PEER_UPDATE_SECONDS;
use hearth_server_common::peers::{is_serving, open_channel};
use metrics::counter;
use prost::Message;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};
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

/// An update for the other routers.
#[derive(Debug)]
pub(super) enum PeerUpdate {
    /// A reservation was created, changed or completed. `session` is the hash of the request's session.
    Placed { change: placement::ReservationChange, session: Option<u64> },
    /// A worker sent a report to this router.
    Reported(Box<ReportMeasurementsRequest>),
}

/// Queue of updates for the other routers.
pub(super) struct PeerUpdateQueue {
    sender: mpsc::Sender<PeerUpdate>,
    /// Taken by the task that sends the updates.
    receiver: Mutex<Option<mpsc::Receiver<PeerUpdate>>>,
}

/// State of another router, for display and for calls.
#[derive(Clone, Debug)]
pub(super) struct PeerView {
    pub(super) node: NodeId,
    pub(super) name: String,
    pub(super) address: String,
    pub(super) is_reachable: bool,
    pub(super) channel: Channel,
}

/// Connection to another router.
struct RouterPeer {
    name: String,
    address: String,
    channel: Channel,
    batches: mpsc::Sender<PushChangesRequest>,
    is_reachable: tokio::sync::watch::Receiver<bool>,
}

impl PeerUpdateQueue {
    pub(super) fn new() -> Self {
        let (sender, receiver) = mpsc::channel(PEER_UPDATES_QUEUED_MAX);
        Self { sender, receiver: Mutex::new(Some(receiver)) }
    }

    /// Returns the receiving end on the first call, and `None` afterwards.
    fn take_receiver(&self) -> Option<mpsc::Receiver<PeerUpdate>> {
        self.receiver.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    pub(super) fn push(&self, update: PeerUpdate) {
        if self.sender.try_send(update).is_err() {
            counter!("hearth_router_peer_updates_dropped_total").increment(1);
        }
    }
}

impl Routing {
    pub(super) fn peers(&self) -> Vec<PeerView> {
        self.0.peers.lock().unwrap_or_else(PoisonError::into_inner).clone()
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

    async fn run_exchange(&self, peers: &mut PeerSet, receiver: &mut mpsc::Receiver<PeerUpdate>) {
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
                    peers.refresh();
                    *self.0.peers.lock().unwrap_or_else(PoisonError::into_inner) = peers.views();
                    // A new router has no state, so it synchronizes as soon as another router is reachable.
                    if !peers.has_synced.load(Ordering::Relaxed) {
                        self.sync_with_next_peer(peers, &mut next_peer);
                    }
                }
                _ = sync_ticks.tick() => {
                    self.sync_with_next_peer(peers, &mut next_peer);
                }
                update = receiver.recv() => {
                    let Some(update) = update else { return };
                    let mut changes = vec![wire::encode_change(update)];
                    let mut bytes = changes[0].encoded_len();
                    sleep(Duration::from_millis(PEER_BATCH_MS)).await;
                    while changes.len() < PEER_UPDATES_PER_CALL_MAX
                        && bytes < PEER_CALL_BYTES_MAX
                        && let Ok(update) = receiver.try_recv()
                    {
                        let change = wire::encode_change(update);
                        bytes += change.encoded_len();
                        changes.push(change);
                    }
                    peers.broadcast(changes);
                }
            }
        }
    }

    /// Starts a synchronization with the next router, unless one is in progress.
    fn sync_with_next_peer(&self, peers: &mut PeerSet, next_peer: &mut usize) {
        let count = peers.connected.len();
        let Some(peer) = peers.connected.values().nth(next_peer.checked_rem(count).unwrap_or(0)) else {
            return;
        };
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

    /// Updates the connections to the nodes that are serving.
    fn refresh(&mut self) {
        // Remove finished tasks from the set.
        while self.tasks.try_join_next().is_some() {}
        let own = self.cluster.node_id();
        let nodes: BTreeMap<NodeId, v1::Node> = self
            .cluster
            .nodes()
            .into_iter()
            .filter(|node| node.node_id != own.0 && is_serving(node))
            .map(|node| (NodeId(node.node_id), node))
            .collect();
        self.connected
            .retain(|id, peer| nodes.get(id).is_some_and(|node| node.control_address == peer.address));
        for (id, node) in nodes {
            if !self.connected.contains_key(&id)
                && let Some(peer) = RouterPeer::start(&self.cluster, node, &mut self.tasks)
            {
                self.connected.insert(id, peer);
            }
        }
    }

    fn views(&self) -> Vec<PeerView> {
        let view = |(node, peer): (&NodeId, &RouterPeer)| PeerView {
            node: *node,
            name: peer.name.clone(),
            address: peer.address.clone(),
            is_reachable: *peer.is_reachable.borrow(),
            channel: peer.channel.clone(),
        };
        self.connected.iter().map(view).collect()
    }

    fn broadcast(&self, changes: Vec<Change>) {
        if self.connected.is_empty() {
            return;
        }
        let request =
            PushChangesRequest { cluster_id: self.cluster_id(), node_id: self.cluster.node_id().0, changes };
        for peer in self.connected.values() {
            if peer.batches.try_send(request.clone()).is_err() {
                counter!("hearth_router_peer_updates_dropped_total").increment(request.changes.len() as u64);
            }
        }
    }
}

impl RouterPeer {
    fn start(cluster: &Cluster, node: v1::Node, tasks: &mut JoinSet<()>) -> Option<Self> {
        let call_timeout = Duration::from_millis(PEER_CALL_MS_MAX);
        let channel = open_channel(cluster, &node.control_address, call_timeout)?;
        let (batches, mut waiting) = mpsc::channel::<PushChangesRequest>(PEER_CALLS_QUEUED_MAX);
        let (reachability, is_reachable) = tokio::sync::watch::channel(false);
        let service_channel = channel.clone();
        // An empty call detects whether the router is reachable when there are no updates.
        let heartbeat = PushChangesRequest {
            cluster_id: cluster.cluster_id().0.to_vec().into(),
            node_id: cluster.node_id().0,
            changes: Vec::new(),
        };
        // The task ends when the `RouterPeer`, which owns the sender of `waiting`, is dropped.
        tasks.spawn(async move {
            let mut service = RouterPeersClient::new(service_channel)
                .max_encoding_message_size(limits::GRPC_MESSAGE_BYTES_MAX);
            let mut next = Some(heartbeat.clone());
            let update_seconds = PEER_UPDATE_SECONDS.register(&[]);
            while let Some(request) = next {
                let changes = request.changes.len() as u64;
                let started_at = Instant::now();
                let is_delivered =
                    matches!(timeout(call_timeout, service.push_changes(request)).await, Ok(Ok(_)));
                if !is_delivered {
                    counter!("hearth_router_peer_updates_dropped_total").increment(changes);
                }
                reachability.send_replace(is_delivered);
                update_seconds.record(started_at.elapsed());
                let heartbeat_interval = Duration::from_millis(PEER_SYNC_INTERVAL_MS);
                next = timeout(heartbeat_interval, waiting.recv())
                    .await
                    .unwrap_or_else(|_| Some(heartbeat.clone()));
            }
        });
        Some(Self { name: node.name, address: node.control_address, channel, batches, is_reachable })
    }
}
