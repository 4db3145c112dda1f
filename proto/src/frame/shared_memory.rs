//! Frame bodies for blocks in memory that both ends can access. They carry a block's position instead of its bytes.

use super::blocks::{GetBlock, PutBlock};
use super::error::FrameError;
use super::fields::{FieldReader, is_valid_block_len, put_count};

/// The response for one block in a get: its position in the memory that the node shares with the client.
///
/// The client may read the block until it returns the lease, or until `hold_ms` after the get's deadline, whichever comes
/// first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeasedBlock {
    /// Key, generation, length and checksum, as in a response with a payload. The status is `Ok`.
    pub block: GetBlock,
    /// Identifies the lease in [`ReturnLeases`].
    pub lease_id: u64,
    /// Offset of the block in the node's shared memory.
    pub offset: u64,
    /// Milliseconds from the get's deadline until the lease expires.
    pub hold_ms: u32,
}

impl LeasedBlock {
    pub(super) fn write(&self, out: &mut Vec<u8>) {
        self.block.write(out);
        out.extend_from_slice(&self.lease_id.to_le_bytes());
        out.extend_from_slice(&self.offset.to_le_bytes());
        out.extend_from_slice(&self.hold_ms.to_le_bytes());
    }

    pub(super) fn read(fields: &mut FieldReader<'_>) -> Result<Self, FrameError> {
        let block = GetBlock::read_without_payload(fields)?;
        let lease_id = fields.u64("lease_id")?;
        let offset = fields.u64("offset")?;
        if offset.checked_add(u64::from(block.block_len)).is_none() {
            return Err(fields.invalid("offset"));
        }
        let hold_ms = fields.u32("hold_ms")?;
        Ok(Self { block, lease_id, offset, hold_ms })
    }
}

/// Returns leases to the node before they expire, so that the node may evict their blocks again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReturnLeases {
    /// Up to `CHAIN_BLOCKS_MAX` leases. Leases that have ended already are ignored.
    pub lease_ids: Vec<u64>,
}

impl ReturnLeases {
    pub(super) fn write(&self, out: &mut Vec<u8>) {
        put_count(out, self.lease_ids.len());
        for lease_id in &self.lease_ids {
            out.extend_from_slice(&lease_id.to_le_bytes());
        }
    }

    pub(super) fn read(fields: &mut FieldReader<'_>) -> Result<Self, FrameError> {
        let count = fields.count(size_of::<u64>())?;
        let mut lease_ids = Vec::with_capacity(count);
        for _ in 0..count {
            lease_ids.push(fields.u64("lease_ids")?);
        }
        Ok(Self { lease_ids })
    }
}

/// One block to store, which the node copies from memory that the client shares with it.
///
/// The client must not change the bytes until the node responds to the put.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OfferBlock {
    /// The other fields, as in a put.
    pub block: PutBlock,
    /// Length of the block in bytes.
    pub len: u32,
    /// Offset of the block in the memory that the client shares.
    pub offset: u64,
}

impl OfferBlock {
    pub(super) fn write(&self, out: &mut Vec<u8>) {
        self.block.write(out);
        out.extend_from_slice(&self.len.to_le_bytes());
        out.extend_from_slice(&self.offset.to_le_bytes());
    }

    pub(super) fn read(fields: &mut FieldReader<'_>) -> Result<Self, FrameError> {
        let block = PutBlock::read_without_payload(fields)?;
        let len = fields.u32("len")?;
        let offset = fields.u64("offset")?;
        if !is_valid_block_len(len) {
            return Err(fields.invalid("len"));
        }
        if offset.checked_add(u64::from(len)).is_none() {
            return Err(fields.invalid("offset"));
        }
        Ok(Self { block, len, offset })
    }
}
