//! Announcements of new blocks to the directory nodes, so that lookups on any node find a block as soon as its put is
//! acknowledged.
//!
//! A commit to the directory takes two synced log writes, which is too long for a session whose next turn may run on
//! another worker. An announcement takes one round trip, and covers all blocks that arrived since the previous one. It is
//! only a hint: the directory remains authoritative.
//!
//! A node that does not answer receives no announcements for a while, because it must not slow down puts (INV-HARMLESS).
//! It learns of the blocks from the log.

use std::time::{Duration, Instant};

use futures::future::join_all;
use hearth_proto::v1::announce_server::Announce;
use hearth_proto::{BlockId, BlockKey, Fingerprint, Incarnation, NamespaceId, NodeId, v1};
use parking_lot::{Mutex, MutexGuard};
use rustc_hash::FxHashMap;
use tokio::sync::{mpsc, oneshot};
use tonic::{Request, Response, Status};

use super::announce_cache::{AnnounceCache, AnnouncedReplica};
use crate::node::LocalNode;
use crate::node::service::ClusterService;
use crate::state::State;

/// Largest number of blocks in one announcement.
const ANNOUNCE_BLOCKS_MAX: usize = 8_192;
/// Largest number of blocks that wait to be announced. Further blocks appear when the directory has them.
const ANNOUNCE_QUEUE_MAX: usize = 65_536;
/// Time during which a node that did not answer receives no announcements.
const PEER_PAUSE: Duration = Duration::from_secs(1);
/// Announcements that all nodes together may send to a directory node per second.
const ANNOUNCEMENTS_PER_SECOND: u32 = 20_000;
/// Announcements that a node may send without pauses after a quiet time.
const ANNOUNCE_BURST: u32 = 16;
/// Longest pause between two announcements of a node. It bounds the time until a block is visible in any cluster.
const ANNOUNCE_PAUSE_MAX: Duration = Duration::from_millis(80);
/// Size of a block in an announcement: 4 bytes of namespace and 32 of key.
const BLOCK_BYTES: usize = 36;

#[derive(Debug)]
struct Announcement {
    block: BlockId,
    timeout: Duration,
    ack: oneshot::Sender<()>,
}

/// The blocks that wait to be announced, and those that nodes have announced to this one.
#[derive(Debug)]
pub(crate) struct Announcements {
    sender: mpsc::Sender<Announcement>,
    queue: tokio::sync::Mutex<mpsc::Receiver<Announcement>>,
    cache: Mutex<AnnounceCache>,
    /// The earliest time of the next announcement.
    next_at: Mutex<Option<Instant>>,
}

impl Default for Announcements {
    fn default() -> Self {
        let (sender, queue) = mpsc::channel(ANNOUNCE_QUEUE_MAX);
        Self {
            sender,
            queue: tokio::sync::Mutex::new(queue),
            cache: Mutex::default(),
            next_at: Mutex::default(),
        }
    }
}

impl Announcements {
    /// Returns the latest announcement of each block that is not `None`.
    pub(crate) fn find<'a>(
        &self,
        blocks: impl Iterator<Item = Option<&'a Fingerprint>>,
    ) -> Vec<Option<AnnouncedReplica>> {
        let (now, cache) = (Instant::now(), self.lock());
        blocks.map(|fingerprint| cache.find(now, fingerprint?)).collect()
    }

    /// Counts an announcement in a token bucket, and returns the earliest time of the next one.
    fn schedule_next(&self, interval: Duration) -> Instant {
        let (now, mut next_at) = (Instant::now(), self.next_at.lock());
        let earliest = now.checked_sub(interval * ANNOUNCE_BURST).max(*next_at).unwrap_or(now);
        *next_at.insert(earliest + interval)
    }

    fn is_paused_for(&self, duration: Duration) -> bool {
        *self.next_at.lock() > Some(Instant::now() + duration)
    }

    fn insert(&self, replica: AnnouncedReplica, blocks: impl Iterator<Item = BlockId>) {
        let fingerprints: Vec<Fingerprint> = blocks.map(|id| Fingerprint::of(&id)).collect();
        self.lock().insert(Instant::now(), replica, fingerprints.into_iter());
    }

    fn lock(&self) -> MutexGuard<'_, AnnounceCache> {
        self.cache.lock()
    }
}

impl LocalNode {
    pub(crate) async fn announce(&self, block: BlockId, timeout: Duration) {
        // A single node needs no announcement, which would cost two thread switches.
        if self.read_local_control(|control| control.node_count()) <= Some(1) {
            return;
        }
        let (ack, acked) = oneshot::channel();
        // A put does not wait for the end of a long pause, which would limit the rate of puts (INV-HARMLESS).
        let waits = !self.announcements.is_paused_for(timeout / 4);
        if self.announcements.sender.try_send(Announcement { block, timeout, ack }).is_ok() && waits {
            // After a timeout, the directory nodes receive the block from the log.
            let _ = tokio::time::timeout(timeout, acked).await;
        }
    }

    /// Sends the queued announcements. Never returns.
    pub(in crate::node) async fn send_announcements(&self) {
        let (mut queue, mut batch) = (self.announcements.queue.lock().await, Vec::new());
        let mut paused_until = FxHashMap::default();
        while queue.recv_many(&mut batch, ANNOUNCE_BLOCKS_MAX).await > 0 {
            let next_at = self
                .announcements
                .schedule_next(self.paced_interval(ANNOUNCEMENTS_PER_SECOND).min(ANNOUNCE_PAUSE_MAX));
            self.send_announcement(&batch, &mut paused_until).await;
            // The receiver is gone if the caller's timeout has passed.
            batch.drain(..).for_each(|announcement| announcement.ack.send(()).unwrap_or_default());
            // A timer would extend a shorter pause to a millisecond.
            if next_at.saturating_duration_since(Instant::now()).as_millis() > 0 {
                tokio::time::sleep_until(next_at.into()).await;
            }
        }
    }

    async fn send_announcement(&self, batch: &[Announcement], paused_until: &mut FxHashMap<NodeId, Instant>) {
        let Some(incarnation) = self.incarnation() else { return };
        let now = Instant::now();
        paused_until.retain(|_, until| *until > now);
        let (mut targets, has_storage_nodes) = {
            let replicated = self.control_state();
            let State::Control(control) = &replicated.state else { return };
            let members = replicated.members();
            let serving: Vec<NodeId> =
                members.all().filter(|node| control.serving_incarnation(*node).is_some()).collect();
            (serving, control.node_count() > members.all().count())
        };
        if has_storage_nodes && targets.contains(&self.node_id()) {
            let replica = AnnouncedReplica { node: self.node_id(), incarnation };
            self.announcements.insert(replica, batch.iter().map(|announcement| announcement.block));
        }
        targets.retain(|node| *node != self.node_id() && !paused_until.contains_key(node));
        let mut blocks = Vec::with_capacity(batch.len() * BLOCK_BYTES);
        for Announcement { block, .. } in batch {
            blocks.extend_from_slice(&block.namespace.0.to_le_bytes());
            blocks.extend_from_slice(&block.key.0);
        }
        let request = v1::AnnounceBlocksRequest {
            cluster_id: self.cluster_id().0.to_vec().into(),
            node_id: self.node_id().0,
            incarnation: incarnation.0,
            blocks: blocks.into(),
        };
        let timeout = batch.iter().map(|announcement| announcement.timeout).max().unwrap_or_default();
        let send = async |node: NodeId| {
            let mut client = self.peers.announce_client(node).ok()?;
            tokio::time::timeout(timeout, client.announce_blocks(request.clone())).await.ok()?.ok()
        };
        let answers = join_all(targets.iter().copied().map(send)).await;
        let silent = targets.into_iter().zip(answers).filter(|(_, answer)| answer.is_none());
        paused_until.extend(silent.map(|(node, _)| (node, Instant::now() + PEER_PAUSE)));
    }
}

#[tonic::async_trait]
impl Announce for ClusterService {
    async fn announce_blocks(
        &self,
        request: Request<v1::AnnounceBlocksRequest>,
    ) -> Result<Response<v1::AnnounceBlocksResponse>, Status> {
        let request = request.into_inner();
        if request.cluster_id[..] != self.node.cluster_id().0 {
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
        self.node.announcements.insert(replica, blocks.iter().map(block_of));
        Ok(Response::new(v1::AnnounceBlocksResponse {}))
    }
}

fn block_of(bytes: &[u8; BLOCK_BYTES]) -> BlockId {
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
        let (announcements, interval) = (Announcements::default(), Duration::from_secs(60));
        for _ in 0..ANNOUNCE_BURST {
            announcements.schedule_next(interval);
            assert!(!announcements.is_paused_for(Duration::ZERO));
        }
        announcements.schedule_next(interval);
        assert!(announcements.is_paused_for(Duration::ZERO) && !announcements.is_paused_for(interval));
    }
}
