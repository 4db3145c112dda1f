//! Relay of events that a worker sends to this router alone, so that all active routers know its blocks. The events
//! take the same path as the updates of [`crate::peers`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use hearth_proto::NodeId;
use hearth_proto::router::{EngineWorker, PublishEventsRequest};
use hearth_proto::router_peers::RelayEventsRequest;
use hearth_proto::router_peers::router_peers_client::RouterPeersClient;
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::TrySendError;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;

use crate::Routing;

/// Largest number of batches that wait for one router. That router misses further ones.
const RELAY_QUEUE_MAX: usize = 16;
/// Shortest time between two requests to a worker to resend its whole state.
const RELAY_RESYNC_MS: u64 = 5_000;
/// Pause before the relay to a router restarts after a failure.
const RELAY_RETRY_MS: u64 = 5_000;

/// Relay of the events of one worker to other routers. It ends when dropped.
pub(super) struct Relay {
    routing: Routing,
    /// The router from which the events arrive. `None` if the worker sends them to this router.
    relayed_by: Option<NodeId>,
    worker: EngineWorker,
    /// Sequence number of the last batch.
    seq: u64,
    relays: BTreeMap<NodeId, PeerRelay>,
    /// Whether a router lacks earlier events of the worker.
    is_resync_due: bool,
    /// Time of the last request to resend the state, or of the start.
    last_resync_at: Instant,
}

/// Relay to one router.
struct PeerRelay {
    /// Closed when the call to the router has ended.
    batches: mpsc::Sender<RelayEventsRequest>,
    /// Set if the router missed events and has discarded the blocks of the worker.
    is_lost: Arc<AtomicBool>,
    started_at: Instant,
}

impl Relay {
    /// Starts a relay with the worker's identity and first batch.
    pub(super) fn start(
        routing: Routing,
        relayed_by: Option<NodeId>,
        worker: EngineWorker,
        seq: u64,
        batch: &Bytes,
    ) -> Self {
        let last_resync_at = Instant::now();
        let mut event_relay = Self {
            routing,
            relayed_by,
            worker,
            seq,
            relays: BTreeMap::new(),
            is_resync_due: false,
            last_resync_at,
        };
        for peer in event_relay.routing.receivers(relayed_by) {
            if let Some(relay) = event_relay.connect(peer.channel, Some(batch)) {
                event_relay.relays.insert(peer.node, relay);
            }
        }
        event_relay
    }

    /// Relays a batch. A router whose queue is full is disconnected until the next call of
    /// [`Self::refresh_connections`].
    pub(super) fn forward(&mut self, seq: u64, batch: &Bytes) {
        self.seq = seq;
        self.relays.retain(|_, relay| {
            let events = PublishEventsRequest { worker: None, seq, batch: batch.clone() };
            let request = RelayEventsRequest { events: Some(events), ..RelayEventsRequest::default() };
            !matches!(relay.batches.try_send(request), Err(TrySendError::Full(_)))
        });
    }

    /// Connects to new and disconnected routers. Returns true if the worker should resend its state for one
    /// of them, which is limited to once in `RELAY_RESYNC_MS`.
    pub(super) fn refresh_connections(&mut self) -> bool {
        let peers = self.routing.receivers(self.relayed_by);
        self.relays.retain(|node, _| peers.iter().any(|peer| peer.node == *node));
        for peer in peers {
            let relay = self.relays.get(&peer.node);
            let should_reconnect = |relay: &PeerRelay| {
                relay.batches.is_closed()
                    && relay.started_at.elapsed() >= Duration::from_millis(RELAY_RETRY_MS)
            };
            if relay.is_none_or(should_reconnect)
                && let Some(relay) = self.connect(peer.channel, None)
            {
                self.relays.insert(peer.node, relay);
            }
        }
        for relay in self.relays.values() {
            self.is_resync_due |= relay.is_lost.swap(false, Ordering::Relaxed);
        }
        let should_resync =
            self.is_resync_due && self.last_resync_at.elapsed() >= Duration::from_millis(RELAY_RESYNC_MS);
        if should_resync {
            (self.is_resync_due, self.last_resync_at) = (false, Instant::now());
        }
        should_resync
    }

    /// Starts the relay to one router, with `initial_batch` or with the next batch.
    fn connect(&self, channel: Channel, initial_batch: Option<&Bytes>) -> Option<PeerRelay> {
        let cluster = self.routing.cluster()?;
        let (batches, waiting) = mpsc::channel(RELAY_QUEUE_MAX);
        let worker = Some(self.worker.clone());
        let first = RelayEventsRequest {
            cluster_id: cluster.cluster_id().0.to_vec().into(),
            node_id: cluster.node_id().0,
            events: Some(PublishEventsRequest {
                worker,
                seq: self.seq,
                batch: initial_batch.cloned().unwrap_or_default(),
            }),
        };
        // The queue is empty, so the first message fits.
        let _ = batches.try_send(first);
        let is_lost = Arc::new(AtomicBool::new(false));
        let (lost_flag, needs_resync) = (Arc::clone(&is_lost), initial_batch.is_none());
        // The task ends with the call. The router then removes the worker.
        tokio::spawn(async move {
            let mut service = RouterPeersClient::new(channel);
            let Ok(answers) = service.relay_events(ReceiverStream::new(waiting)).await else { return };
            // The flag is set only after the call succeeded, because only a router that accepted the call can have
            // missed events.
            lost_flag.fetch_or(needs_resync, Ordering::Relaxed);
            let mut answers = answers.into_inner();
            while let Ok(Some(answer)) = answers.message().await {
                lost_flag.fetch_or(answer.needs_resync, Ordering::Relaxed);
            }
        });
        Some(PeerRelay { batches, is_lost, started_at: Instant::now() })
    }
}
