//! Bodies without blocks: the handshake, key requests, traces, and connection shutdown.

use super::error::FrameError;
use super::fields::{FieldReader, put_count, put_retention};
use super::rdma::RdmaEnds;
use super::status::BlockStatus;
use crate::block::BlockKey;
use crate::error::{Classified, ErrorKind};
use crate::ids::{ClusterId, Incarnation, NodeId, TraceId, TraceParent};
use crate::limits::{BLOCK_BYTES_MAX, GOODBYE_TEXT_BYTES_MAX};
use crate::retention::{Retention, Tier};

/// The first frame that a client sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hello {
    /// The oldest version that the client supports.
    pub version_min: u16,
    /// The newest version that the client supports.
    pub version_max: u16,
    /// The cluster that the client expects; zeros accept any.
    pub cluster_id: ClusterId,
}

impl Hello {
    pub(super) fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.version_min.to_le_bytes());
        out.extend_from_slice(&self.version_max.to_le_bytes());
        out.extend_from_slice(&self.cluster_id.0);
    }

    pub(super) fn read(fields: &mut FieldReader<'_>) -> Result<Self, FrameError> {
        Ok(Self {
            version_min: fields.u16("version_min")?,
            version_max: fields.u16("version_max")?,
            cluster_id: ClusterId(fields.array("cluster_id")?),
        })
    }
}

/// The server's response when it accepts a [`Hello`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HelloAck {
    /// The version for the rest of the connection.
    pub version: u16,
    /// The largest block that the node accepts, in bytes.
    pub block_bytes_max: u32,
    /// The responding node.
    pub node_id: NodeId,
    /// The current incarnation of the node.
    pub incarnation: Incarnation,
    /// The cluster of the node.
    pub cluster_id: ClusterId,
    /// The RDMA connection as the node sees it; `None` on other transports.
    pub rdma_ends: Option<RdmaEnds>,
}

impl HelloAck {
    pub(super) fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.version.to_le_bytes());
        out.extend_from_slice(&[u8::from(self.rdma_ends.is_some()), 0]);
        out.extend_from_slice(&self.block_bytes_max.to_le_bytes());
        out.extend_from_slice(&self.node_id.0.to_le_bytes());
        out.extend_from_slice(&self.incarnation.0.to_le_bytes());
        out.extend_from_slice(&self.cluster_id.0);
        if let Some(ends) = &self.rdma_ends {
            ends.write(out);
        }
    }

    pub(super) fn read(fields: &mut FieldReader<'_>) -> Result<Self, FrameError> {
        let version = fields.u16("version")?;
        let is_rdma = fields.bool("is_rdma")?;
        fields.zeros::<1>()?;
        let block_bytes_max = fields.u32("block_bytes_max")?;
        if block_bytes_max as usize > BLOCK_BYTES_MAX {
            return Err(fields.invalid("block_bytes_max"));
        }
        let node_id = NodeId(fields.u64("node_id")?);
        let incarnation = Incarnation(fields.u64("incarnation")?);
        let cluster_id = ClusterId(fields.array("cluster_id")?);
        let rdma_ends = if is_rdma { Some(RdmaEnds::read(fields)?) } else { None };
        Ok(Self { version, block_bytes_max, node_id, incarnation, cluster_id, rdma_ends })
    }
}

/// The keys of a `Contains`, a `Remove`, a `Demote` or a [`Retain`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeysRequest {
    /// Milliseconds from receipt after which the caller no longer waits for a response.
    pub deadline_ms: u32,
    /// Up to `CHAIN_BLOCKS_MAX` blocks.
    pub keys: Vec<BlockKey>,
}

impl KeysRequest {
    pub(super) fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.deadline_ms.to_le_bytes());
        put_count(out, self.keys.len());
        for key in &self.keys {
            out.extend_from_slice(&key.0);
        }
    }

    pub(super) fn read(fields: &mut FieldReader<'_>) -> Result<Self, FrameError> {
        let deadline_ms = fields.u32("deadline_ms")?;
        let count = fields.count(size_of::<BlockKey>())?;
        let mut keys = Vec::with_capacity(count);
        for _ in 0..count {
            keys.push(fields.key()?);
        }
        Ok(Self { deadline_ms, keys })
    }
}

/// Sets the retention of blocks. If the node does not store one of the blocks, it keeps the retention until that block
/// appears.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Retain {
    /// The new retention. Its duration starts when the node receives the frame.
    pub retention: Retention,
    /// The blocks.
    pub request: KeysRequest,
}

impl Retain {
    pub(super) fn write(&self, out: &mut Vec<u8>) {
        let padding = 0;
        out.push(padding);
        put_retention(out, self.retention);
        self.request.write(out);
    }

    pub(super) fn read(fields: &mut FieldReader<'_>) -> Result<Self, FrameError> {
        fields.zeros::<1>()?;
        let retention = fields.retention()?;
        let request = KeysRequest::read(fields)?;
        Ok(Self { retention, request })
    }
}

/// A set of tiers, one bit for each. A `Contains` response has one set per key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct TierBits(pub u8);

impl TierBits {
    /// The empty set: the node does not have the block.
    pub const NONE: Self = Self(0);

    /// Returns the set with `tier` added.
    #[must_use]
    pub const fn with(self, tier: Tier) -> Self {
        Self(self.0 | Self::bit_of(tier))
    }

    /// Returns whether `tier` is in the set.
    pub const fn has(self, tier: Tier) -> bool {
        self.0 & Self::bit_of(tier) != 0
    }

    /// Returns whether the set is empty.
    pub const fn is_empty(self) -> bool {
        self.0 == 0
    }

    const fn bit_of(tier: Tier) -> u8 {
        1 << (tier as u8)
    }
}

/// The results of a `Remove`, a `Demote` or a [`Retain`], in key order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemoveReply {
    /// `Ok` if the node had the block, `Miss` if not.
    pub statuses: Vec<BlockStatus>,
}

impl RemoveReply {
    pub(super) fn write(&self, out: &mut Vec<u8>) {
        out.extend(self.statuses.iter().map(|status| *status as u8));
    }

    pub(super) fn read(fields: &mut FieldReader<'_>) -> Result<Self, FrameError> {
        let count = fields.remaining_bytes();
        let mut statuses = Vec::with_capacity(count);
        for _ in 0..count {
            statuses.push(fields.status()?);
        }
        Ok(Self { statuses })
    }
}

/// Reports how many payload bytes a client has read. The node needs these reports, because it limits the bytes that are
/// sent and not yet read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReceivedBytes {
    /// Payload bytes read since the last report.
    pub bytes: u64,
}

impl ReceivedBytes {
    pub(super) fn write(self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.bytes.to_le_bytes());
    }

    pub(super) fn read(fields: &mut FieldReader<'_>) -> Result<Self, FrameError> {
        Ok(Self { bytes: fields.u64("bytes")? })
    }
}

/// The requests that can have a trace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum TracedOperation {
    /// The traced request reads blocks from the node.
    Get = 1,
    /// The traced request stores blocks on the node.
    Put = 2,
}

/// Identifies a request's trace. It precedes the request's first frame, and does not affect its execution.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestTrace {
    /// The trace.
    pub parent: TraceParent,
    /// The kind of the request.
    pub operation: TracedOperation,
    /// Number of blocks in the request, at least one. Put frames do not carry this count.
    pub block_count: u16,
}

impl RequestTrace {
    pub(super) fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.parent.trace_id.0);
        out.extend_from_slice(&self.parent.span_id);
        out.extend_from_slice(&[u8::from(self.parent.is_sampled), self.operation as u8]);
        out.extend_from_slice(&self.block_count.to_le_bytes());
    }

    pub(super) fn read(fields: &mut FieldReader<'_>) -> Result<Self, FrameError> {
        let trace_id = TraceId(fields.array("trace_id")?);
        let span_id = fields.array("span_id")?;
        let is_sampled = fields.bool("sampled")?;
        let parent = TraceParent { trace_id, span_id, is_sampled };
        if !parent.is_valid() {
            return Err(fields.invalid("trace_id"));
        }

        let operation = match fields.u8("operation")? {
            1 => TracedOperation::Get,
            2 => TracedOperation::Put,
            _ => return Err(fields.invalid("operation")),
        };
        let block_count = fields.u16("count")?;
        if block_count == 0 {
            return Err(fields.invalid("count"));
        }
        Ok(Self { parent, operation, block_count })
    }
}

/// Why a connection is closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
#[repr(u8)]
pub enum GoodbyeReason {
    /// The two ends have no frame version in common.
    #[error("the client and the node have no protocol version in common")]
    WrongVersion = 1,
    /// The client expected another cluster.
    #[error("the node belongs to another cluster")]
    WrongCluster = 2,
    /// The peer violated the protocol.
    #[error("the peer violated the protocol")]
    ProtocolError = 3,
    /// The connection limit, or this connection's request limit, is reached.
    #[error("the node has reached its limit of connections or requests")]
    Overloaded = 4,
    /// The node is shutting down.
    #[error("the node is shutting down")]
    ShuttingDown = 5,
    /// The connection was idle for too long.
    #[error("the connection was idle for too long")]
    Idle = 6,
    /// The certificate of the client gives no access to blocks.
    #[error("the client has no access to blocks")]
    NotAllowed = 7,
}

impl GoodbyeReason {
    /// All reasons, ordered by wire number, starting with 1.
    pub const ALL: [Self; 7] = [
        Self::WrongVersion,
        Self::WrongCluster,
        Self::ProtocolError,
        Self::Overloaded,
        Self::ShuttingDown,
        Self::Idle,
        Self::NotAllowed,
    ];

    /// Reads the wire number; `None` if a newer version added the number.
    pub fn from_wire(number: u8) -> Option<Self> {
        let index = usize::from(number).checked_sub(1)?;
        Self::ALL.get(index).copied()
    }
}

impl Classified for GoodbyeReason {
    fn kind(&self) -> ErrorKind {
        match self {
            Self::WrongVersion | Self::WrongCluster => ErrorKind::Stop,
            Self::NotAllowed => ErrorKind::FixRequest,
            Self::ProtocolError | Self::Idle => ErrorKind::Retry,
            Self::Overloaded | Self::ShuttingDown => ErrorKind::Reroute,
        }
    }
}

/// The last frame on a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Goodbye {
    /// Why the connection ends.
    pub reason: GoodbyeReason,
    /// Explanation for people, at most `GOODBYE_TEXT_BYTES_MAX` bytes.
    text: String,
}

impl Goodbye {
    /// Creates the last frame on a connection. A longer `text` is cut at a character boundary to at most
    /// `GOODBYE_TEXT_BYTES_MAX` bytes.
    pub fn new(reason: GoodbyeReason, text: &str) -> Self {
        let mut end = text.len().min(GOODBYE_TEXT_BYTES_MAX);
        while !text.is_char_boundary(end) {
            end -= 1;
        }
        Self { reason, text: text[..end].to_owned() }
    }

    /// Returns the human-readable explanation.
    pub fn text(&self) -> &str {
        &self.text
    }

    pub(super) fn write(&self, out: &mut Vec<u8>) {
        out.push(self.reason as u8);
        out.extend_from_slice(self.text.as_bytes());
    }

    pub(super) fn read(fields: &mut FieldReader<'_>) -> Result<Self, FrameError> {
        let reason = fields.u8("reason")?;
        let reason = GoodbyeReason::from_wire(reason).ok_or_else(|| fields.invalid("reason"))?;
        let text = std::str::from_utf8(fields.rest()).map_err(|_| fields.invalid("text"))?;
        Ok(Self { reason, text: text.to_owned() })
    }
}
