//! Announcements of new blocks to the directory nodes, so that lookups on any node find a block as soon as its put is
//! acknowledged.
//!
//! A commit to the directory takes two synced log writes, which is too long for a session whose next turn may run on
//! another worker. An announcement takes one round trip, and covers all blocks that arrived since the previous one. It is
//! only a hint: the directory remains authoritative.
//!
//! A node that does not respond receives no announcements for a while, because it must not slow down puts (INV-HARMLESS).
//! That node learns about the blocks from the log.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use hearth_proto::{BlockId, BlockKey, ClusterId, Incarnation, NamespaceId, NodeId, v1};
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use tokio::sync::{mpsc, oneshot};
use tonic::Status;

use crate::membership::Registration;
use crate::node::{ControlState, NodeParts};
use crate::raft::Peers;
use crate::roles::{AnnouncedReplica, Roles};

/// Largest number of blocks in one announcement.
const ANNOUNCE_BLOCKS_MAX: usize = 8_192;
/// Largest number of blocks that wait to be announced. Further blocks appear when the directory has them.
const ANNOUNCE_QUEUE_MAX: usize = 65_536;
/// Time during which a node that did not respond receives no announcements, so that it does not delay every put
/// (INV-HARMLESS).
const PEER_PAUSE: Duration = Duration::from_secs(1);
/// Announcements that all nodes together may send to a directory node per second.
const ANNOUNCEMENTS_PER_SECOND: u32 = 20_000;
/// Announcements that a node may send without pauses after a quiet time.
const ANNOUNCE_BURST: u32 = 16;
/// Longest pause between two announcements of a node. It bounds the time until a block is visible in any cluster.
const ANNOUNCE_PAUSE_MAX: Duration = Duration::from_millis(80);
/// Size of a block in an announcement: 4 bytes of namespace and 32 of key.
const BLOCK_BYTES: usize = 36;

/// Announces this node's new blocks, and receives announcements from other nodes.
#[derive(Debug)]
pub(crate) struct Announcer {
    cluster_id: ClusterId,
    control: Arc<ControlState>,
    peers: Peers,
    registration: Arc<Registration>,
    roles: Arc<Roles>,
    sender: mpsc::Sender<Announcement>,
    /// Locked by [`Self::send_queued`] for as long as it runs.
    queue: tokio::sync::Mutex<mpsc::Receiver<Announcement>>,
    pacer: AnnouncePacer,
}

/// A block that waits to be announced.
#[derive(Debug)]
struct Announcement {
    block: BlockId,
    /// How long the put of the block waits at most.
    timeout: Duration,
    /// Notifies the put when the announcement has been acknowledged or has timed out.
    ack: oneshot::Sender<()>,
}

/// The nodes that need an announcement, according to the control state.
struct AnnounceAudience {
    serving_directory_nodes: Vec<NodeId>,
    has_storage_nodes: bool,
}

/// A token bucket for announcements. It contains the earliest time of the next one.
#[derive(Debug, Default)]
struct AnnouncePacer(Mutex<Option<Instant>>);

impl Announcer {
    pub(crate) fn new(parts: &NodeParts, registration: Arc<Registration>, roles: Arc<Roles>) -> Self {
        let (sender, queue) = mpsc::channel(ANNOUNCE_QUEUE_MAX);
        Self {
            cluster_id: parts.config.cluster_id,
            control: parts.control.clone(),
            peers: parts.peers.clone(),
            registration,
            roles,
            sender,
            queue: tokio::sync::Mutex::new(queue),
            pacer: AnnouncePacer::default(),
        }
    }

    /// Queues an announcement for a new block, and waits until it was sent to the directory nodes or the timeout has passed.
    /// Returns immediately if the queue is full, or if the next announcement is more than a quarter of the timeout away.
    pub(crate) async fn announce(&self, block: BlockId, timeout: Duration) {
        // A single node needs no announcement, which would cost two thread switches.
        if self.control.read().node_count() <= 1 {
            return;
        }

        let (ack, acked) = oneshot::channel();
        // A put does not wait out a long pause, which would limit the put rate (INV-HARMLESS).
        let should_wait = !self.pacer.is_paused_for(timeout / 4);
        let is_queued = self.sender.try_send(Announcement { block, timeout, ack }).is_ok();
        if is_queued && should_wait {
            // After a timeout, the directory nodes receive the block from the log.
            let _ = tokio::time::timeout(timeout, acked).await;
        }
    }

    /// Sends the queued announcements in batches, and wakes the puts that wait for them. The pause between two batches
    /// grows with the cluster, so that all nodes together do not overload a directory node. Never returns.
    pub(crate) async fn send_queued(&self) {
        let mut queue = self.queue.lock().await;
        let mut batch = Vec::new();
        let mut paused_until = FxHashMap::default();
        while queue.recv_many(&mut batch, ANNOUNCE_BLOCKS_MAX).await > 0 {
            let interval = self.control.paced_interval(ANNOUNCEMENTS_PER_SECOND).min(ANNOUNCE_PAUSE_MAX);
            let next_at = self.pacer.schedule_next(interval);

            self.send(&batch, &mut paused_until).await;
            for announcement in batch.drain(..) {
                // The receiver is gone if the caller's timeout has passed.
                announcement.ack.send(()).ok();
            }

            // A timer would extend a shorter pause to a millisecond.
            let pause = next_at.saturating_duration_since(Instant::now());
            if pause.as_millis() > 0 {
                tokio::time::sleep_until(next_at.into()).await;
            }
        }
    }

    /// Records the announcement of another node. A node without directory groups ignores it.
    pub(crate) fn receive(&self, request: &v1::AnnounceBlocksRequest) -> Result<(), Status> {
        if request.cluster_id[..] != self.cluster_id.0 {
            return Err(Status::failed_precondition("this node belongs to another cluster"));
        }
        let (blocks, rest) = request.blocks.as_chunks::<BLOCK_BYTES>();
        if !rest.is_empty() || !(1..=ANNOUNCE_BLOCKS_MAX).contains(&blocks.len()) {
            return Err(Status::invalid_argument(format!(
                "an announcement must have 1 to {ANNOUNCE_BLOCKS_MAX} blocks of {BLOCK_BYTES} bytes"
            )));
        }

        let replica =
            AnnouncedReplica { node: NodeId(request.node_id), incarnation: Incarnation(request.incarnation) };
        if let Some(node) = self.roles.directory_node() {
            node.record_announcement(replica, blocks.iter().map(decode_block));
        }
        Ok(())
    }

    /// Announces a batch to the directory nodes that are up, and waits for their responses. Does nothing while this node is
    /// not registered.
    ///
    /// `paused_until` has the nodes that are skipped because they have not responded recently. A node that does not confirm
    /// this batch is added to it.
    async fn send(&self, batch: &[Announcement], paused_until: &mut FxHashMap<NodeId, Instant>) {
        let Some(incarnation) = self.registration.incarnation() else { return };
        let own_id = self.control.node_id();
        let now = Instant::now();
        paused_until.retain(|_, until| *until > now);

        let AnnounceAudience { serving_directory_nodes, has_storage_nodes } = self.audience();
        // Storage nodes ask this node for its own blocks too.
        if has_storage_nodes
            && serving_directory_nodes.contains(&own_id)
            && let Some(node) = self.roles.directory_node()
        {
            let replica = AnnouncedReplica { node: own_id, incarnation };
            node.record_announcement(replica, batch.iter().map(|announcement| announcement.block));
        }

        let mut targets = serving_directory_nodes;
        targets.retain(|node| *node != own_id && !paused_until.contains_key(node));
        let request = v1::AnnounceBlocksRequest {
            cluster_id: self.cluster_id.0.to_vec().into(),
            node_id: own_id.0,
            incarnation: incarnation.0,
            blocks: encode_blocks(batch).into(),
        };
        let timeout = batch.iter().map(|announcement| announcement.timeout).max().unwrap_or_default();
        let calls = targets.iter().map(|node| self.send_to(*node, &request, timeout));
        let answers = join_all(calls).await;

        for (node, has_answered) in targets.into_iter().zip(answers) {
            if !has_answered {
                paused_until.insert(node, Instant::now() + PEER_PAUSE);
            }
        }
    }

    /// Reads from the control state which directory nodes are up, and whether the cluster has any storage nodes.
    fn audience(&self) -> AnnounceAudience {
        let control = self.control.read();
        let directory_nodes = control.members();
        let serving = directory_nodes.all().filter(|node| control.serving_incarnation(*node).is_some());
        AnnounceAudience {
            serving_directory_nodes: serving.collect(),
            has_storage_nodes: control.node_count() > directory_nodes.all().count(),
        }
    }

    /// Sends an announcement to one directory node, and returns whether that node has confirmed it within `timeout`.
    async fn send_to(&self, node: NodeId, request: &v1::AnnounceBlocksRequest, timeout: Duration) -> bool {
        let Ok(mut client) = self.peers.announce_client(node) else { return false };
        let answer = tokio::time::timeout(timeout, client.announce_blocks(request.clone())).await;
        matches!(answer, Ok(Ok(_)))
    }
}

impl AnnouncePacer {
    /// Records that an announcement is sent now, and returns the earliest time of the next one. Announcements are
    /// `interval` apart on average, but after a quiet time [`ANNOUNCE_BURST`] of them may follow each other without a
    /// pause.
    fn schedule_next(&self, interval: Duration) -> Instant {
        let now = Instant::now();
        let mut next_at = self.0.lock();

        // After a quiet time the schedule lags behind the clock, by at most one burst. `None` is less than any time.
        let burst_start = now.checked_sub(interval * ANNOUNCE_BURST);
        let scheduled_at = burst_start.max(*next_at).unwrap_or(now);

        let following_at = scheduled_at + interval;
        *next_at = Some(following_at);
        following_at
    }

    /// Whether the next announcement is more than `duration` away.
    fn is_paused_for(&self, duration: Duration) -> bool {
        let Some(next_at) = *self.0.lock() else { return false };
        next_at > Instant::now() + duration
    }
}

/// Concatenates the namespace and the key of each block.
fn encode_blocks(batch: &[Announcement]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(batch.len() * BLOCK_BYTES);
    for Announcement { block, .. } in batch {
        bytes.extend_from_slice(&block.namespace.0.to_le_bytes());
        bytes.extend_from_slice(&block.key.0);
    }
    bytes
}

/// Decodes the namespace and the key of one block, as [`encode_blocks`] has written them.
fn decode_block(bytes: &[u8; BLOCK_BYTES]) -> BlockId {
    let (namespace, key) = bytes.split_at(4);
    BlockId {
        namespace: NamespaceId(u32::from_le_bytes(namespace.try_into().expect("4 of 36 bytes"))),
        key: BlockKey(key.try_into().expect("32 of 36 bytes")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn announcements_pause_only_after_a_burst() {
        let pacer = AnnouncePacer::default();
        let interval = Duration::from_secs(60);
        for _ in 0..ANNOUNCE_BURST {
            pacer.schedule_next(interval);
            assert!(!pacer.is_paused_for(Duration::ZERO));
        }
        pacer.schedule_next(interval);
        assert!(pacer.is_paused_for(Duration::ZERO) && !pacer.is_paused_for(interval));
    }
}
