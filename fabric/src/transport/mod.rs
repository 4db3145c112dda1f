//! The fabric's client API: block requests and their results.

mod call;

use std::future::Future;
use std::time::Instant;

use bytes::Bytes;
use hearth_proto::frame::{BlockStatus, CopyHead, TierBits};
use hearth_proto::{
    AckLevel, BlockKey, ClusterId, Generation, Incarnation, NodeId, Retention, Tier, Urgency,
};

use crate::buffer::BlockBuf;
pub(crate) use call::{Call, RequestTracker};
pub use call::{GetStream, PutStream};

/// The connected node's identity and limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerInfo {
    /// The node's id.
    pub node_id: NodeId,
    /// The node's incarnation when the connection was established.
    pub incarnation: Incarnation,
    /// The node's cluster.
    pub cluster_id: ClusterId,
    /// The largest block that the node accepts, in bytes.
    pub block_bytes_max: usize,
}

/// One block in a get, with the buffer to receive it.
#[derive(Clone, Debug)]
pub struct GetItem {
    /// The block's key.
    pub key: BlockKey,
    /// Receives the bytes. Its capacity limits the length of the block.
    pub buffer: BlockBuf,
}

/// Metadata for a received and verified block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlockMetadata {
    /// The tier that the node read the block from.
    pub tier: Tier,
    /// The generation of the block in the node's store.
    pub generation: Generation,
    /// Length in bytes.
    pub len: usize,
}

/// The result for one block in a get.
#[derive(Debug)]
pub struct GetCompletion {
    /// Index of the block in the request.
    pub index: u32,
    /// The caller's buffer. It holds a block only if `result` is `Ok`. It has lost its memory if the block was being received
    /// when the deadline passed or the connection closed.
    pub buffer: BlockBuf,
    /// Length of the block in bytes if the node reported it, else zero. After `BufferTooSmall` it is the capacity that
    /// the buffer needs.
    pub block_len: u32,
    /// Metadata of the block, or why it was not received; never `Err(BlockStatus::Ok)`.
    pub result: Result<BlockMetadata, BlockStatus>,
}

/// One block in a put.
#[derive(Clone, Debug)]
pub struct PutItem {
    /// The block's key.
    pub key: BlockKey,
    /// The bytes, at least one.
    pub payload: Bytes,
    /// The crc32 of the bytes, which is sent and stored with them. With `None`, the connection computes it just before
    /// it sends the bytes, so that they are read from memory once.
    pub crc32: Option<u32>,
    /// What the node waits for before it acknowledges the block.
    pub ack: AckLevel,
    /// The retention requested for the block.
    pub retention: Retention,
    /// Index of the block in its chain.
    pub depth: u32,
    /// Namespace, purpose and eviction rank for a node-to-node copy. `None` for a client's block, whose namespace follows
    /// from the client's identity.
    pub copy_of: Option<CopyHead>,
    /// True if the node is expected to have the block already. The connection then sends only the payload length, and the
    /// block completes with `Miss` if the node does not have it. A copy with this flag completes with `BadRequest`.
    pub is_stored: bool,
    /// Whether the client's local node has redirected the block to another node because it has no free space.
    pub is_overflow: bool,
}

impl PutItem {
    /// A block with the default retention, acknowledged when it is in the node's memory.
    pub fn new(key: BlockKey, payload: Bytes) -> Self {
        Self {
            key,
            crc32: None,
            payload,
            ack: AckLevel::default(),
            retention: Retention::default(),
            depth: 0,
            copy_of: None,
            is_stored: false,
            is_overflow: false,
        }
    }
}

/// Acknowledgement of a stored block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PutAck {
    /// The generation of the block in the node's store.
    pub generation: Generation,
    /// True if the store already held the block. It keeps the earlier one.
    pub existed: bool,
}

/// The result for one block in a put.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PutCompletion {
    /// Index of the block in the request.
    pub index: u32,
    /// The acknowledgement, or why there is none. After `DeadlineExceeded` and `Disconnected` it is unknown whether the
    /// block was stored. Repeating the put is safe (INV-IDEMPOTENT).
    pub result: Result<PutAck, BlockStatus>,
}

/// The outcome for a request, or for one block in it.
#[derive(Debug)]
pub enum RequestOutcome {
    /// One block of a get.
    Get(GetCompletion),
    /// One block of a put.
    Put(PutCompletion),
    /// The reply to a `Contains`.
    Contains(Vec<TierBits>),
    /// The reply to a `Remove`, a `Demote` or a `Retain`.
    Remove(Vec<BlockStatus>),
    /// A `Contains`, `Remove`, `Demote` or `Retain` that failed as a whole.
    Failed(BlockStatus),
}

/// The client side of one connection to a node.
///
/// *Invariants*: every block in a request completes exactly once, at most 50 ms after the deadline (INV-DEADLINE). Bytes are
/// delivered only after their key, generation and checksum were verified (INV-BYTES, INV-FENCE). No request is retried.
///
/// *Limits*: a request for more than `CHAIN_BLOCKS_MAX` blocks completes with `BadRequest`. A request beyond
/// `CONNECTION_REQUESTS_MAX` open ones completes with `Overloaded`.
///
/// All methods need a tokio runtime.
pub trait Transport: Send + Sync {
    /// Starts reading blocks from the node, and returns immediately. The stream yields one completion per entry in `items`,
    /// with its buffer.
    ///
    /// `expected` is the node's incarnation under which the caller learned where the blocks are, or zero for any. If the node
    /// has a different incarnation, every block completes with `Stale`.
    ///
    /// *Cancel safety*: dropping the stream cancels the request at the node.
    fn get(
        &self,
        items: Vec<GetItem>,
        expected: Incarnation,
        urgency: Urgency,
        deadline: Instant,
    ) -> GetStream;

    /// Starts storing blocks on the node, and returns immediately. The stream yields one completion per entry in `items`.
    ///
    /// A durable block waits for the node's disk until `deadline`, even if the node has no memory for it yet.
    ///
    /// *Cancel safety*: dropping the stream cancels the blocks that were not yet sent. The others may be stored.
    fn put(&self, items: Vec<PutItem>, deadline: Instant) -> PutStream;

    /// Returns the node's tiers that hold each block, in the order of `keys`.
    ///
    /// # Errors
    /// The [`BlockStatus`] of the whole request. Its kind states whether to retry, re-route, fix the request, or stop.
    fn contains(
        &self,
        keys: Vec<BlockKey>,
        deadline: Instant,
    ) -> impl Future<Output = Result<Vec<TierBits>, BlockStatus>> + Send;

    /// Removes blocks from the node. Returns `Ok`, `Miss` or an error for each, in the order of `keys`.
    ///
    /// # Errors
    /// The [`BlockStatus`] of the whole request. Its kind states whether to retry, re-route, fix the request, or stop.
    fn remove(
        &self,
        keys: Vec<BlockKey>,
        deadline: Instant,
    ) -> impl Future<Output = Result<Vec<BlockStatus>, BlockStatus>> + Send;

    /// Marks blocks on the node as no longer needed. Returns `Ok`, `Miss` or an error for each, in the order of `keys`.
    ///
    /// # Errors
    /// The [`BlockStatus`] of the whole request. Its kind states whether to retry, re-route, fix the request, or stop.
    fn demote(
        &self,
        keys: Vec<BlockKey>,
        deadline: Instant,
    ) -> impl Future<Output = Result<Vec<BlockStatus>, BlockStatus>> + Send;

    /// Sets block retention. Returns each block's status from [`BlockService::retain`](crate::BlockService::retain), in the
    /// order of `keys`.
    ///
    /// # Errors
    /// The [`BlockStatus`] of the whole request. Its kind states whether to retry, re-route, fix the request, or stop.
    fn retain(
        &self,
        keys: Vec<BlockKey>,
        retention: Retention,
        deadline: Instant,
    ) -> impl Future<Output = Result<Vec<BlockStatus>, BlockStatus>> + Send;

    /// Returns the identity and limits of the node.
    fn peer(&self) -> PeerInfo;

    /// Whether the connection has closed. Every call then fails immediately.
    fn is_closed(&self) -> bool;
}
