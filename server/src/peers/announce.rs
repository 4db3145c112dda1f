//! Announcements of new blocks from node to node, so that lookups on any node find a block as soon as its put
//! is acknowledged.
//!
//! A commit to the directory takes two synced log writes, which is too long for a session whose next turn may
//! run on another worker. An announcement takes one round trip, and covers all blocks that arrived since the
//! previous one. It is only a hint: the directory remains authoritative.
//!
//! A node that does not answer receives no announcements for a while, because it must not slow down puts
//! (INV-HARMLESS). It learns of the blocks from the directory.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use futures::future::join_all;
use hearth_cluster::{Cluster, Member};
use hearth_proto::v1::announce_client::AnnounceClient;
use hearth_proto::v1::announce_server::Announce;
use hearth_proto::{BlockId, BlockKey, Incarnation, NamespaceId, NodeId, v1};
use hearth_server_common::peers::open_channel;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use super::announce_cache::{AnnounceCache, AnnouncedReplica};

/// Largest number of blocks in one announcement.
const ANNOUNCE_BLOCKS_MAX: usize = 8_192;
/// Largest number of blocks that wait to be announced. Further blocks appear on other nodes when the
/// directory has them.
const ANNOUNCE_QUEUE_MAX: usize = 65_536;
/// Time during which a node that did not answer receives no announcements.
const ANNOUNCE_PAUSE_MS: u64 = 1_000;
/// Cluster size up to which nodes announce blocks. The number of calls grows with the square of the size, so
/// larger clusters rely on the directory alone.
const ANNOUNCE_NODES_MAX: usize = 16;
/// Size of a block in an announcement: 4 bytes of namespace and 32 of key.
const BLOCK_BYTES: usize = 36;
const PEER_PAUSE: Duration = Duration::from_millis(ANNOUNCE_PAUSE_MS);

struct Announcement {
    block: BlockId,
    ack: oneshot::Sender<()>,
}

/// Handle through which new blocks are announced.
#[derive(Clone)]
pub(crate) struct Announcer {
    queue: mpsc::Sender<Announcement>,
    timeout: Duration,
}

impl Announcer {
    /// Returns the handle and the task behind it, which ends when `stop` is cancelled. No call waits longer
    /// than `timeout` for other nodes.
    pub(crate) fn new(
        cluster: Cluster,
        member: Member,
        timeout: Duration,
        stop: CancellationToken,
    ) -> (Self, impl Future<Output = ()>) {
        let (queue, announcements) = mpsc::channel(ANNOUNCE_QUEUE_MAX);
        let task = AnnounceTask { cluster, member, timeout, peers: HashMap::new() };
        let work = async move { stop.run_until_cancelled(task.run(announcements)).await.unwrap_or_default() };
        (Self { queue, timeout }, work)
    }

    /// Announces a block. Returns when the other nodes have confirmed it, or after the timeout.
    pub(crate) async fn announce(&self, block: BlockId) {
        let (ack, acked) = oneshot::channel();
        if self.queue.try_send(Announcement { block, ack }).is_ok() {
            // After a timeout, the other nodes receive the block from the directory.
            let _ = tokio::time::timeout(self.timeout, acked).await;
        }
    }
}

/// Another node at its current address.
struct AnnouncePeer {
    address: String,
    channel: Channel,
    paused_until: Option<Instant>,
}

struct AnnounceTask {
    cluster: Cluster,
    member: Member,
    timeout: Duration,
    peers: HashMap<u64, AnnouncePeer>,
}

impl AnnounceTask {
    async fn run(mut self, mut queue: mpsc::Receiver<Announcement>) {
        let mut batch = Vec::new();
        while queue.recv_many(&mut batch, ANNOUNCE_BLOCKS_MAX).await > 0 {
            self.send_batch(&batch).await;
            // The receiver is gone if the caller's timeout has passed.
            for announcement in batch.drain(..) {
                let _ = announcement.ack.send(());
            }
        }
    }

    async fn send_batch(&mut self, batch: &[Announcement]) {
        let Some(incarnation) = self.cluster.incarnation() else { return };
        self.refresh_peers();
        let mut blocks = Vec::with_capacity(batch.len() * BLOCK_BYTES);
        for announcement in batch {
            blocks.extend_from_slice(&announcement.block.namespace.0.to_le_bytes());
            blocks.extend_from_slice(&announcement.block.key.0);
        }
        let request = v1::AnnounceBlocksRequest {
            cluster_id: self.member.cluster_id.0.to_vec().into(),
            node_id: self.member.node_id.0,
            incarnation: incarnation.0,
            blocks: blocks.into(),
        };
        let now = Instant::now();
        let calls = self.peers.values_mut().filter(|peer| peer.paused_until.is_none_or(|until| until <= now));
        join_all(calls.map(|peer| peer.send(request.clone(), self.timeout))).await;
    }

    /// Updates the peers to the nodes that are up. A node with a new address gets a new connection.
    fn refresh_peers(&mut self) {
        let mut nodes = self.cluster.nodes();
        nodes.retain(|node| node.node_id != self.member.node_id.0 && node.state() == v1::NodeState::Up);
        if nodes.len() >= ANNOUNCE_NODES_MAX {
            self.peers.clear();
            return;
        }
        self.peers.retain(|id, peer| {
            nodes.iter().any(|node| node.node_id == *id && node.control_address == peer.address)
        });
        for node in nodes {
            if !self.peers.contains_key(&node.node_id)
                && let Some(peer) = AnnouncePeer::new(&self.cluster, node.control_address)
            {
                self.peers.insert(node.node_id, peer);
            }
        }
    }
}

impl AnnouncePeer {
    fn new(cluster: &Cluster, address: String) -> Option<Self> {
        let channel = open_channel(cluster, &address, PEER_PAUSE)?;
        Some(Self { address, channel, paused_until: None })
    }

    async fn send(&mut self, request: v1::AnnounceBlocksRequest, timeout: Duration) {
        let mut service = AnnounceClient::new(self.channel.clone());
        let is_acked =
            matches!(tokio::time::timeout(timeout, service.announce_blocks(request)).await, Ok(Ok(_)));
        self.paused_until = (!is_acked).then(|| Instant::now() + PEER_PAUSE);
    }
}

/// The receiving side: blocks that other nodes announced, for use in lookups.
#[derive(Clone)]
pub(crate) struct AnnouncedBlocks {
    member: Member,
    cache: Arc<Mutex<AnnounceCache>>,
}

impl AnnouncedBlocks {
    pub(crate) fn new(member: Member) -> Self {
        Self { member, cache: Arc::default() }
    }

    /// Returns the latest announcement of each block, in the order of `keys`.
    pub(crate) fn find(&self, namespace: NamespaceId, keys: &[BlockKey]) -> Vec<Option<AnnouncedReplica>> {
        let now = Instant::now();
        let cache = self.cache.lock().unwrap_or_else(PoisonError::into_inner);
        keys.iter().map(|&key| cache.find(now, &BlockId { namespace, key })).collect()
    }
}

#[tonic::async_trait]
impl Announce for AnnouncedBlocks {
    async fn announce_blocks(
        &self,
        request: Request<v1::AnnounceBlocksRequest>,
    ) -> Result<Response<v1::AnnounceBlocksResponse>, Status> {
        let request = request.into_inner();
        if request.cluster_id[..] != self.member.cluster_id.0 {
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
        let mut cache = self.cache.lock().unwrap_or_else(PoisonError::into_inner);
        cache.insert(Instant::now(), replica, blocks.iter().map(block_of));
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
