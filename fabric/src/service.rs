//! The fabric's server API: a node's block store, as the transports use it.

use std::future::Future;
use std::time::Instant;

use hearth_proto::frame::{BlockStatus, CopyHead, RequestTrace, TierBits};
use hearth_proto::{AckLevel, BlockKey, Generation, NamespaceId, Retention, Tier, TraceParent, Urgency};
use hearth_tls::{CertificateRole, Tls};

use crate::shm::Arena;
use crate::transport::{PeerInfo, PutAck};

/// A block requested by a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GetRequest {
    /// The block's key.
    pub key: BlockKey,
    /// Priority among requests that wait for the same device.
    pub urgency: Urgency,
    /// The trace of the client's call, which names its request.
    pub trace: Option<TraceParent>,
}

/// A stored block, with a lease on its bytes.
#[derive(Debug)]
pub struct GetHit<L> {
    /// Exactly the block's bytes, at least one. The transport drops the lease when it no longer needs them.
    pub lease: L,
    /// The tier that the bytes were read from.
    pub tier: Tier,
    /// The generation of the stored block; never zero.
    pub generation: Generation,
    /// The stored crc32 of the bytes. The transport does not verify it, because the client does.
    pub crc32: u32,
}

/// A block sent by a client. Its bytes are in the slot that is passed with it, unless the block is stored already.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PutRequest {
    /// The block's key.
    pub key: BlockKey,
    /// The crc32 of the bytes, as the client states it.
    pub crc32: u32,
    /// The crc32 that the transport computed while it copied the bytes into the slot; `None` if it computed none.
    pub computed_crc32: Option<u32>,
    /// What the store waits for before it acknowledges the block.
    pub ack: AckLevel,
    /// The retention requested for the block.
    pub retention: Retention,
    /// Index of the block in its chain.
    pub depth: u32,
    /// Purpose and rank of a copy sent by another node; `None` for a block sent by a client.
    pub copy_of: Option<CopyHead>,
    /// Whether the client's local node has redirected the block to another node because it has no free space.
    pub is_overflow: bool,
    /// The trace of the client's call, which names its request.
    pub trace: Option<TraceParent>,
}

/// The outcome of a traced get or put.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestSummary {
    /// What the client stated about the request.
    pub trace: RequestTrace,
    /// When the request started arriving.
    pub started: Instant,
    /// Blocks that received a response. Others remain if the request was cancelled or the connection closed.
    pub answered_blocks: u16,
    /// Blocks that were found or stored.
    pub ok_blocks: u16,
    /// Blocks of a get that were read from the disk.
    pub nvme_blocks: u16,
    /// Payload bytes that were sent or received.
    pub bytes: u64,
    /// The status of the first block that failed. A miss is no failure.
    pub failure: Option<BlockStatus>,
}

/// A connection peer's identity. It does not depend on the transport (INV-CALLER).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Caller {
    /// Any peer of a service without TLS.
    Anonymous,
    /// A peer with this role in its certificate.
    Certified(CertificateRole),
}

impl Caller {
    /// Whether the peer may send block copies, which name their own namespace. With certificates, only nodes may do so,
    /// because a tenant could otherwise write to other namespaces (INV-TENANT). Without certificates, every peer may.
    pub const fn may_copy(&self) -> bool {
        match self {
            Self::Anonymous => true,
            Self::Certified(role) => matches!(role, CertificateRole::Node),
        }
    }
}

/// A node's block store, as the transports use it.
///
/// *Errors*: never [`BlockStatus::Ok`].
///
/// *Cancel safety*: a transport drops a future at its request's deadline, or when the connection closes. The implementation
/// then releases everything that the request held (INV-LEAK).
///
/// If a future completes on its first poll, as for a memory hit, the response is sent without waiting for any other block.
pub trait BlockService: Send + Sync + 'static {
    /// Access to the bytes of a stored block, which stay readable and unchanged until this is dropped.
    type Lease: AsRef<[u8]> + Send + Sync + 'static;
    /// Memory to receive a block into. Dropping it releases it unused.
    type Slot: AsMut<[u8]> + AsRef<[u8]> + Send + 'static;

    /// Returns this node's identity. It is read for every get, so that a new incarnation fences requests immediately.
    fn peer_info(&self) -> PeerInfo;

    /// Returns the node's certificates, if it has any. Every transport then serves only callers with a cluster certificate
    /// (INV-CALLER).
    fn tls(&self) -> Option<&Tls> {
        None
    }

    /// Returns the namespace of a caller, or the reason why it is refused, which the caller receives.
    ///
    /// The namespace depends on the caller's identity, never on data that the caller sends. The server calls this
    /// method for every request, and closes the connection if the result changes.
    fn namespace(&self, caller: &Caller) -> Result<NamespaceId, String> {
        match caller {
            Caller::Certified(CertificateRole::Tenant(_)) => Err("this service has no namespaces".into()),
            _ => Ok(NamespaceId::DEFAULT),
        }
    }

    /// Returns the memory that leases lie in, if clients on this host may read it. It is called once for each
    /// connection.
    ///
    /// Without TLS, every caller can read all of it. With TLS, no caller receives it (INV-TENANT).
    fn arena(&self) -> Option<Arena<'_>> {
        None
    }

    /// Returns the limit for the bytes of all payloads that one listener is receiving at a time. At the limit, puts wait,
    /// and clients that send slowly lose their connection.
    fn receive_bytes_max(&self) -> usize {
        usize::MAX
    }

    /// Returns the runtime whose threads run on the NUMA node with this number, if there is one. That runtime serves the
    /// connections whose client or RDMA device is on that NUMA node.
    fn runtime_on(&self, _numa_node: u32) -> Option<tokio::runtime::Handle> {
        None
    }

    /// Finds a block and leases its bytes.
    fn get(
        &self,
        namespace: NamespaceId,
        request: GetRequest,
        deadline: Instant,
    ) -> impl Future<Output = Result<GetHit<Self::Lease>, BlockStatus>> + Send;

    /// Decides whether the store accepts a put of `len` bytes, before memory is reserved and the payload is read. Does no
    /// I/O.
    ///
    /// # Errors
    /// The status with which the put is refused.
    fn admit(&self, _namespace: NamespaceId, _request: &PutRequest, _len: usize) -> Result<(), BlockStatus> {
        Ok(())
    }

    /// Reserves exactly `len` bytes of memory for a block, and waits until that memory is free. `ack` is the
    /// acknowledgement level that the put requested.
    fn reserve(
        &self,
        namespace: NamespaceId,
        len: usize,
        ack: AckLevel,
        deadline: Instant,
    ) -> impl Future<Output = Result<Self::Slot, BlockStatus>> + Send;

    /// Stores the block that was received into `slot`, and acknowledges it at the requested level.
    ///
    /// The service compares `request.crc32` with `computed_crc32`, or else with the checksum of the slot's bytes,
    /// before it stores the block. If they differ it returns [`BlockStatus::Corrupt`]. No other part of the server
    /// verifies the bytes (INV-BYTES).
    fn put(
        &self,
        namespace: NamespaceId,
        request: PutRequest,
        slot: Self::Slot,
        deadline: Instant,
    ) -> impl Future<Output = Result<PutAck, BlockStatus>> + Send;

    /// Repeats the put of a stored block, without its bytes: counts a use, and applies the retention and acknowledgement
    /// level from `request`. The checksums in `request` are ignored.
    ///
    /// Returns [`BlockStatus::Miss`] if the block is not stored, and [`BlockStatus::BadRequest`] if its length is not `len`.
    fn put_stored(
        &self,
        namespace: NamespaceId,
        request: PutRequest,
        len: usize,
        deadline: Instant,
    ) -> impl Future<Output = Result<PutAck, BlockStatus>> + Send;

    /// Returns the tiers of this node that hold a block. Does no I/O.
    fn contains(&self, namespace: NamespaceId, key: BlockKey) -> TierBits;

    /// Returns the length of a block in bytes, if it is known without I/O. The server uses it to budget memory for a get
    /// whose buffer accepts any length.
    fn payload_len(&self, _namespace: NamespaceId, _key: BlockKey) -> Option<usize> {
        None
    }

    /// Marks a block as no longer needed, until its next use. Returns `Ok` if it is stored and `Miss` if not. Does no I/O.
    fn demote(&self, namespace: NamespaceId, key: BlockKey) -> BlockStatus;

    /// Sets the retention of a block. Does no I/O.
    ///
    /// Returns `Ok` if the block is stored. `Miss` means that the node keeps the retention and applies it when the block
    /// appears on any node, and `Overloaded` that its table for such retentions is full.
    fn retain(&self, namespace: NamespaceId, key: BlockKey, retention: Retention) -> BlockStatus;

    /// Removes a block. Returns `Ok` if it was stored and `Miss` if not.
    fn remove(&self, namespace: NamespaceId, key: BlockKey) -> impl Future<Output = BlockStatus> + Send;

    /// Receives a traced request's outcome when its last response is ready to be written. Does not block.
    fn record_request(&self, _namespace: NamespaceId, _summary: &RequestSummary) {}
}
