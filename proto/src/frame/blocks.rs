//! Frame bodies for gets, puts and their responses.

use super::error::FrameError;
use super::fields::{FieldReader, is_valid_block_len, put_count, put_retention};
use super::status::BlockStatus;
use crate::block::BlockKey;
use crate::ids::{Generation, Incarnation, NamespaceId};
use crate::retention::{AckLevel, CopyPurpose, Retention, Tier, Urgency};
use crate::v1::EvictionQueue;

/// One block in a [`Get`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GetEntry {
    /// The block.
    pub key: BlockKey,
    /// Size of the caller's buffer in bytes.
    pub capacity: u32,
}

/// Requests blocks. The node responds with one [`GetBlock`] per block, in any order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Get {
    /// Milliseconds from receipt after which the caller no longer waits for a response.
    pub deadline_ms: u32,
    /// The rank of the get among the requests that wait at the node.
    pub urgency: Urgency,
    /// The incarnation of the node when the caller looked up the locations, or [`Incarnation::ANY`].
    pub incarnation: Incarnation,
    /// Up to `CHAIN_BLOCKS_MAX` blocks.
    pub entries: Vec<GetEntry>,
}

impl Get {
    /// Length of the fields before the entries.
    pub(super) const HEAD_BYTES: usize = 16;
    /// Length of one entry.
    pub(super) const ENTRY_BYTES: usize = 36;

    pub(super) fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.deadline_ms.to_le_bytes());
        let count = u16::try_from(self.entries.len()).expect("the caller's batch is within CHAIN_BLOCKS_MAX");
        out.extend_from_slice(&count.to_le_bytes());
        // The zero is padding.
        out.extend_from_slice(&[self.urgency.to_wire(), 0]);
        out.extend_from_slice(&self.incarnation.0.to_le_bytes());
        for entry in &self.entries {
            out.extend_from_slice(&entry.key.0);
            out.extend_from_slice(&entry.capacity.to_le_bytes());
        }
    }

    pub(super) fn read(fields: &mut FieldReader<'_>) -> Result<Self, FrameError> {
        let deadline_ms = fields.u32("deadline_ms")?;
        let count = usize::from(fields.u16("count")?);
        let [urgency, padding] = fields.array("urgency")?;
        let incarnation = Incarnation(fields.u64("incarnation")?);
        if count * Self::ENTRY_BYTES != fields.remaining_bytes() {
            return Err(fields.invalid("count"));
        }
        let urgency = Urgency::from_wire(urgency).ok_or_else(|| fields.invalid("urgency"))?;
        if padding != 0 {
            return Err(fields.invalid("padding"));
        }

        let mut entries = Vec::with_capacity(count);
        for _ in 0..count {
            let key = fields.key()?;
            let capacity = fields.u32("capacity")?;
            entries.push(GetEntry { key, capacity });
        }
        Ok(Self { deadline_ms, urgency, incarnation, entries })
    }
}

/// The response for one block in a [`Get`]. A payload follows if and only if the status is `Ok`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GetBlock {
    /// Position of the block in the request.
    pub index: u32,
    /// The result.
    pub status: BlockStatus,
    /// The tier from which the bytes were read; `None` unless the status is `Ok`.
    pub tier: Option<Tier>,
    /// The generation under which the bytes were stored.
    pub generation: Generation,
    /// The node's incarnation when it read the bytes. A client that expects another incarnation refuses them.
    pub incarnation: Incarnation,
    /// The block, repeated so that the reader can verify it.
    pub key: BlockKey,
    /// The CRC-32 of the payload.
    pub crc32: u32,
    /// Length of the block in bytes, zero if unknown. A caller with too small a buffer needs it for the next attempt.
    pub block_len: u32,
}

impl GetBlock {
    /// Creates the response that reports why the block at `index` in a get is not sent. The fields that describe a stored
    /// block are zero.
    pub const fn refusal(index: u32, key: BlockKey, status: BlockStatus) -> Self {
        Self {
            index,
            status,
            tier: None,
            generation: Generation(0),
            incarnation: Incarnation(0),
            key,
            crc32: 0,
            block_len: 0,
        }
    }

    pub(super) fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.index.to_le_bytes());
        // No tier has the number zero, so zero stands for `None`.
        let tier = self.tier.map_or(0, |tier| tier as u8);
        out.extend_from_slice(&[self.status as u8, tier, 0, 0]);
        out.extend_from_slice(&self.generation.0.to_le_bytes());
        out.extend_from_slice(&self.incarnation.0.to_le_bytes());
        out.extend_from_slice(&self.key.0);
        out.extend_from_slice(&self.crc32.to_le_bytes());
        out.extend_from_slice(&self.block_len.to_le_bytes());
    }

    /// Reads the response for a block whose bytes follow the frame. `payload_len` is the length in the frame's header. It
    /// must equal `block_len` if the status is `Ok`, and be zero otherwise.
    pub(super) fn read(fields: &mut FieldReader<'_>, payload_len: u32) -> Result<Self, FrameError> {
        let block = Self::read_fields(fields)?;
        let has_valid_payload = match block.status {
            BlockStatus::Ok => payload_len > 0 && payload_len == block.block_len,
            _ => payload_len == 0,
        };
        if !has_valid_payload {
            return Err(fields.invalid("block_len"));
        }
        Ok(block)
    }

    /// Reads the response for a block that the client finds in shared memory, or that an RDMA device has written. No payload
    /// follows such a frame, but its status must be `Ok` and its length must be a valid block length.
    pub(super) fn read_without_payload(fields: &mut FieldReader<'_>) -> Result<Self, FrameError> {
        let block = Self::read_fields(fields)?;
        if block.status != BlockStatus::Ok {
            return Err(fields.invalid("status"));
        }
        if !is_valid_block_len(block.block_len) {
            return Err(fields.invalid("block_len"));
        }
        Ok(block)
    }

    /// Reads the fields that all block responses have. The caller checks `block_len`, because the rule for that field depends
    /// on the frame kind.
    fn read_fields(fields: &mut FieldReader<'_>) -> Result<Self, FrameError> {
        let index = fields.u32("index")?;
        let status = fields.status()?;
        let tier = match fields.u8("tier")? {
            0 => None,
            number => Some(Tier::from_wire(number).ok_or_else(|| fields.invalid("tier"))?),
        };
        fields.zeros::<2>()?;
        let generation = Generation(fields.u64("generation")?);
        let incarnation = Incarnation(fields.u64("incarnation")?);
        let key = fields.key()?;
        let crc32 = fields.u32("crc32")?;
        let block_len = fields.u32("block_len")?;

        // A response names a tier if and only if it has the block.
        let has_block = status == BlockStatus::Ok;
        if tier.is_some() != has_block {
            return Err(fields.invalid("tier"));
        }
        Ok(Self { index, status, tier, generation, incarnation, key, crc32, block_len })
    }
}

/// One block to store. Its bytes follow as the payload. All blocks in one put share a request id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PutBlock {
    /// Position of the block in the request.
    pub index: u32,
    /// What the node waits for before it responds.
    pub ack: AckLevel,
    /// Whether the client's local node has directed the block here. That node stores the block if this one refuses it.
    pub is_overflow: bool,
    /// How long the block is kept.
    pub retention: Retention,
    /// Position of the block in its chain, with its kind: see [`BlockKind::pack_depth`](crate::BlockKind::pack_depth).
    pub depth: u32,
    /// Milliseconds from receipt after which the caller no longer waits for a response.
    pub deadline_ms: u32,
    /// The block.
    pub key: BlockKey,
    /// The CRC-32 of the payload.
    pub crc32: u32,
}

impl PutBlock {
    /// The bit for `is_overflow` in the byte of `ack`.
    const OVERFLOW_BIT: u8 = 0x80;

    pub(super) fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.index.to_le_bytes());
        let overflow_bit = if self.is_overflow { Self::OVERFLOW_BIT } else { 0 };
        out.push(self.ack as u8 | overflow_bit);
        put_retention(out, self.retention);
        out.extend_from_slice(&self.depth.to_le_bytes());
        out.extend_from_slice(&self.deadline_ms.to_le_bytes());
        out.extend_from_slice(&self.key.0);
        out.extend_from_slice(&self.crc32.to_le_bytes());
    }

    /// Reads a block whose bytes follow the frame. `payload_len` is the length in the frame's header, and must not be
    /// zero.
    pub(super) fn read(fields: &mut FieldReader<'_>, payload_len: u32) -> Result<Self, FrameError> {
        let block = Self::read_without_payload(fields)?;
        if payload_len == 0 {
            return Err(fields.invalid("payload"));
        }
        Ok(block)
    }

    /// Reads the fields without checking for a payload. Frames that state the block's length in a field of their own call
    /// this directly.
    pub(super) fn read_without_payload(fields: &mut FieldReader<'_>) -> Result<Self, FrameError> {
        let index = fields.u32("index")?;
        let ack = fields.u8("ack")?;
        let is_overflow = ack & Self::OVERFLOW_BIT != 0;
        let ack = AckLevel::from_wire(ack & !Self::OVERFLOW_BIT).ok_or_else(|| fields.invalid("ack"))?;
        let retention = fields.retention()?;
        let depth = fields.u32("depth")?;
        let deadline_ms = fields.u32("deadline_ms")?;
        let key = fields.key()?;
        let crc32 = fields.u32("crc32")?;
        Ok(Self { index, ack, is_overflow, retention, depth, deadline_ms, key, crc32 })
    }
}

/// One block in a put that the node is expected to store already, so that no payload follows.
///
/// The node treats it as a repeated put. The response is `Miss` if the node does not have the block, and `BadRequest` if the
/// stored block has a different length.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PutStored {
    /// The other fields, as in a put with a payload. The node ignores the checksum.
    pub block: PutBlock,
    /// The block's length in bytes, as the caller has it.
    pub len: u32,
}

impl PutStored {
    pub(super) fn write(&self, out: &mut Vec<u8>) {
        self.block.write(out);
        out.extend_from_slice(&self.len.to_le_bytes());
    }

    pub(super) fn read(fields: &mut FieldReader<'_>) -> Result<Self, FrameError> {
        let block = PutBlock::read_without_payload(fields)?;
        let len = fields.u32("len")?;
        if !is_valid_block_len(len) {
            return Err(fields.invalid("len"));
        }
        Ok(Self { block, len })
    }
}

/// The fields that distinguish a copy between nodes from a client put.
///
/// Together with the retention in [`PutBlock`], they state the block's eviction rank (INV-RANK).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CopyHead {
    /// The tenant that owns the block. A node sends the blocks of all tenants over one connection.
    pub namespace: NamespaceId,
    /// Why the sender sends the copy.
    pub purpose: CopyPurpose,
    /// The eviction queue of the block on the sender.
    pub queue: EvictionQueue,
    /// Milliseconds since the last use of the block.
    pub idle_ms: u64,
    /// Milliseconds since the first put of the block on any node.
    pub age_ms: u64,
    /// True if the block is pinned on the sender.
    pub is_pinned: bool,
}

impl CopyHead {
    pub(super) fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.namespace.0.to_le_bytes());
        out.extend_from_slice(&[self.purpose as u8, self.queue as u8, u8::from(self.is_pinned), 0]);
        out.extend_from_slice(&self.idle_ms.to_le_bytes());
        out.extend_from_slice(&self.age_ms.to_le_bytes());
    }

    pub(super) fn read(fields: &mut FieldReader<'_>) -> Result<Self, FrameError> {
        let namespace = NamespaceId(fields.u32("namespace")?);
        let purpose = fields.u8("purpose")?;
        let purpose = CopyPurpose::from_wire(purpose).ok_or_else(|| fields.invalid("purpose"))?;
        let queue = i32::from(fields.u8("queue")?);
        let queue = EvictionQueue::try_from(queue).map_err(|_| fields.invalid("queue"))?;
        let is_pinned = fields.bool("pinned")?;
        fields.zeros::<1>()?;
        let idle_ms = fields.u64("idle_ms")?;
        let age_ms = fields.u64("age_ms")?;
        Ok(Self { namespace, purpose, queue, idle_ms, age_ms, is_pinned })
    }
}

/// A block copy for another cluster node to store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CopyBlock {
    /// Namespace, purpose and rank of the copy.
    pub head: CopyHead,
    /// The other fields, as in a put.
    pub block: PutBlock,
}

impl CopyBlock {
    pub(super) fn write(&self, out: &mut Vec<u8>) {
        self.head.write(out);
        self.block.write(out);
    }

    pub(super) fn read(fields: &mut FieldReader<'_>, payload_len: u32) -> Result<Self, FrameError> {
        let head = CopyHead::read(fields)?;
        let block = PutBlock::read(fields, payload_len)?;
        Ok(Self { head, block })
    }
}

/// The result for one block in a put.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PutEntry {
    /// Position of the block in the request.
    pub index: u32,
    /// The result.
    pub status: BlockStatus,
    /// True if the store already had the block and kept its own copy.
    pub existed: bool,
    /// The generation under which the block is stored; zero unless the status is `Ok`.
    pub generation: Generation,
}

/// The response for some blocks in a put. The response to one put may span several of these frames.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PutDone {
    /// One entry per block, in any order.
    pub entries: Vec<PutEntry>,
}

impl PutDone {
    /// Length of one entry.
    const ENTRY_BYTES: usize = 16;

    pub(super) fn write(&self, out: &mut Vec<u8>) {
        put_count(out, self.entries.len());
        for entry in &self.entries {
            out.extend_from_slice(&entry.index.to_le_bytes());
            out.extend_from_slice(&[entry.status as u8, u8::from(entry.existed), 0, 0]);
            out.extend_from_slice(&entry.generation.0.to_le_bytes());
        }
    }

    pub(super) fn read(fields: &mut FieldReader<'_>) -> Result<Self, FrameError> {
        let count = fields.count(Self::ENTRY_BYTES)?;
        let mut entries = Vec::with_capacity(count);
        for _ in 0..count {
            let index = fields.u32("index")?;
            let status = fields.status()?;
            let existed = fields.bool("existed")?;
            fields.zeros::<2>()?;
            let generation = Generation(fields.u64("generation")?);
            entries.push(PutEntry { index, status, existed, generation });
        }
        Ok(Self { entries })
    }
}
