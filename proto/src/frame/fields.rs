//! Field reader for frame bodies. Each error names the missing or invalid field.

use super::error::FrameError;
use super::kind::FrameKind;
use super::status::BlockStatus;
use crate::block::BlockKey;
use crate::limits::BLOCK_BYTES_MAX;
use crate::retention::{Priority, Retention};

/// The part of one body that is still to be read.
pub(super) struct FieldReader<'a> {
    kind: FrameKind,
    rest: &'a [u8],
}

impl<'a> FieldReader<'a> {
    pub(super) fn new(kind: FrameKind, body: &'a [u8]) -> Self {
        Self { kind, rest: body }
    }

    /// Returns the error for a field that is missing or has an invalid value.
    pub(super) fn invalid(&self, field: &'static str) -> FrameError {
        FrameError::Field { kind: self.kind, field }
    }

    /// Reads the next `N` bytes.
    pub(super) fn array<const N: usize>(&mut self, field: &'static str) -> Result<[u8; N], FrameError> {
        let (head, rest) = self.rest.split_first_chunk().ok_or_else(|| self.invalid(field))?;
        self.rest = rest;
        Ok(*head)
    }

    pub(super) fn u8(&mut self, field: &'static str) -> Result<u8, FrameError> {
        self.array(field).map(|[byte]| byte)
    }

    pub(super) fn u16(&mut self, field: &'static str) -> Result<u16, FrameError> {
        self.array(field).map(u16::from_le_bytes)
    }

    pub(super) fn u32(&mut self, field: &'static str) -> Result<u32, FrameError> {
        self.array(field).map(u32::from_le_bytes)
    }

    pub(super) fn u64(&mut self, field: &'static str) -> Result<u64, FrameError> {
        self.array(field).map(u64::from_le_bytes)
    }

    pub(super) fn bool(&mut self, field: &'static str) -> Result<bool, FrameError> {
        match self.u8(field)? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(self.invalid(field)),
        }
    }

    /// Reads a retention in the form that [`put_retention`] writes.
    pub(super) fn retention(&mut self) -> Result<Retention, FrameError> {
        let priority = self.u8("priority")?;
        let priority = Priority::new(priority).map_err(|_| self.invalid("priority"))?;
        self.zeros::<2>()?;
        let duration_ms = match self.u64("duration_ms")? {
            u64::MAX => None,
            duration_ms => Some(duration_ms),
        };
        Ok(Retention { priority, duration_ms })
    }

    pub(super) fn status(&mut self) -> Result<BlockStatus, FrameError> {
        let number = self.u8("status")?;
        BlockStatus::from_wire(number).ok_or_else(|| self.invalid("status"))
    }

    pub(super) fn key(&mut self) -> Result<BlockKey, FrameError> {
        self.array("key").map(BlockKey)
    }

    /// Reads `N` bytes of padding, and fails unless all of them are zero.
    pub(super) fn zeros<const N: usize>(&mut self) -> Result<(), FrameError> {
        let padding = self.array::<N>("padding")?;
        if padding != [0; N] {
            return Err(self.invalid("padding"));
        }
        Ok(())
    }

    /// Reads a 32-bit count of the elements that fill the rest of the body, each of which has `element_bytes`. The count
    /// must match the remaining bytes exactly, so the caller can safely allocate memory for that many elements.
    pub(super) fn count(&mut self, element_bytes: usize) -> Result<usize, FrameError> {
        let count = self.u32("count")? as usize;
        if count.checked_mul(element_bytes) != Some(self.rest.len()) {
            return Err(self.invalid("count"));
        }
        Ok(count)
    }

    /// Returns the number of bytes still to be read.
    pub(super) fn remaining_bytes(&self) -> usize {
        self.rest.len()
    }

    /// Consumes the next `len` bytes, and returns a separate reader for them. The caller needs it for a nested structure
    /// whose decoder expects to reach the end of its reader.
    pub(super) fn part(&mut self, len: usize) -> Result<Self, FrameError> {
        let (part, rest) = self.rest.split_at_checked(len).ok_or_else(|| self.invalid("length"))?;
        self.rest = rest;
        Ok(Self { kind: self.kind, rest: part })
    }

    /// Reads all remaining bytes.
    pub(super) fn rest(&mut self) -> &'a [u8] {
        std::mem::take(&mut self.rest)
    }

    /// Verifies that the decoder has read the whole body. Remaining bytes make the frame invalid.
    pub(super) fn end(self) -> Result<(), FrameError> {
        if self.rest.is_empty() { Ok(()) } else { Err(self.invalid("length")) }
    }
}

/// Whether a block can have this length in bytes.
pub(super) fn is_valid_block_len(len: u32) -> bool {
    (1..=BLOCK_BYTES_MAX).contains(&(len as usize))
}

/// Appends a retention to `out`: the priority, two bytes of padding, and the duration. The duration `u64::MAX` means that the
/// retention never expires.
pub(super) fn put_retention(out: &mut Vec<u8>, retention: Retention) {
    out.extend_from_slice(&[retention.priority.value(), 0, 0]);
    out.extend_from_slice(&retention.duration_ms.unwrap_or(u64::MAX).to_le_bytes());
}

/// Appends the length of a list to `out`, as 32 bits. The caller then appends the elements.
pub(super) fn put_count(out: &mut Vec<u8>, count: usize) {
    let count = u32::try_from(count).expect("the caller's batch is within CHAIN_BLOCKS_MAX");
    out.extend_from_slice(&count.to_le_bytes());
}
