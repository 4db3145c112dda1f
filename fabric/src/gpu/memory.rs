//! GPU memory as callers describe it: ranges of allocations, and the pieces of a block.

use std::fmt;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use hearth_proto::limits::BLOCK_BYTES_MAX;

use crate::drivers::cuda::{Context, DeviceRegion, GpuError, IPC_HANDLE_BYTES, IpcHandle, Piece};

/// A range of GPU memory. Clones and slices share the allocation, which exists as long as any of them.
///
/// *Invariants*: only the GPU can access the memory. Users that share it have to coordinate their writes.
#[derive(Clone)]
pub struct DeviceMemory {
    region: Arc<DeviceRegion>,
    /// Offset in the region, in bytes.
    offset: usize,
    len: usize,
}

impl DeviceMemory {
    pub(super) fn new(region: DeviceRegion) -> Self {
        let len = region.len;
        Self { region: Arc::new(region), offset: 0, len }
    }

    /// Returns the length in bytes.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether it has no bytes.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns a part of it, given in bytes from its start.
    ///
    /// # Errors
    /// `TooSmall` if the range exceeds it.
    pub fn slice(&self, range: Range<usize>) -> Result<Self, GpuError> {
        if range.start > range.end || range.end > self.len {
            return Err(GpuError::TooSmall { wanted: range.end.max(range.start), len: self.len });
        }
        Ok(Self { region: Arc::clone(&self.region), offset: self.offset + range.start, len: range.len() })
    }

    /// Returns a handle with which another process of this host can use the memory: see
    /// [`Gpu::import`](super::Gpu::import). Keep this value as long as the other process uses the memory.
    ///
    /// # Errors
    /// `Call` if the driver cannot share the memory. It can share memory from `cudaMalloc`, but none from a CUDA memory
    /// pool.
    pub fn share(&self) -> Result<GpuIpcHandle, GpuError> {
        let (handle, offset) = self.region.share(self.address())?;
        Ok(GpuIpcHandle { handle, offset, len: self.len as u64 })
    }

    pub(super) fn import(region: DeviceRegion, shared: &GpuIpcHandle) -> Result<Self, GpuError> {
        let position = |offset: u64| usize::try_from(offset).unwrap_or(usize::MAX);
        Self::new(region).slice(position(shared.offset)..position(shared.offset.saturating_add(shared.len)))
    }

    /// Returns a file descriptor by which other devices, such as a network card, access the memory.
    ///
    /// # Errors
    /// `NoDmabuf` if the driver does not support it. Blocks then have to pass through host memory.
    pub fn dmabuf(&self) -> Result<Dmabuf, GpuError> {
        let (start, len, offset) = whole_pages(self.address(), self.len, rustix::param::page_size());
        Ok(Dmabuf { fd: self.region.dmabuf(start, len)?, offset, len: self.len })
    }

    fn address(&self) -> u64 {
        self.region.address + self.offset as u64
    }
}

impl fmt::Debug for DeviceMemory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "DeviceMemory({} bytes)", self.len)
    }
}

/// Returns the pages that contain a range: their address, their length, and the offset of the range in them.
fn whole_pages(address: u64, len: usize, page_bytes: usize) -> (u64, usize, usize) {
    let offset = (address % page_bytes as u64) as usize;
    (address - offset as u64, (offset + len).next_multiple_of(page_bytes), offset)
}

/// GPU memory as other devices of this host access it, for `ibv_reg_dmabuf_mr`(3).
#[derive(Debug)]
pub struct Dmabuf {
    /// Refers to whole pages.
    pub fd: OwnedFd,
    /// Offset of the memory in these pages, in bytes.
    pub offset: usize,
    /// The length of the memory in bytes.
    pub len: usize,
}

/// Identifies GPU memory to other processes of this host.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct GpuIpcHandle {
    handle: IpcHandle,
    /// Offset in the allocation of the handle, in bytes.
    offset: u64,
    len: u64,
}

impl GpuIpcHandle {
    /// Length of the encoded handle in bytes.
    pub const BYTES: usize = IPC_HANDLE_BYTES + 16;

    /// Encodes it for another process: the driver's handle, then offset and length, little-endian.
    pub fn to_bytes(&self) -> [u8; Self::BYTES] {
        let mut bytes = [0; Self::BYTES];
        let (handle, range) = bytes.split_at_mut(IPC_HANDLE_BYTES);
        handle.copy_from_slice(&self.handle);
        range[..8].copy_from_slice(&self.offset.to_le_bytes());
        range[8..].copy_from_slice(&self.len.to_le_bytes());
        bytes
    }

    /// Decodes the result of [`GpuIpcHandle::to_bytes`]. Whether the memory exists is verified when it is imported.
    pub fn from_bytes(bytes: &[u8; Self::BYTES]) -> Self {
        let (handle, range) =
            bytes.split_first_chunk().expect("there are more bytes than those of the handle");
        let (offset, len) = range.split_first_chunk().expect("two numbers of 8 bytes follow");
        let len = len.first_chunk().expect("two numbers of 8 bytes follow");
        Self { handle: *handle, offset: u64::from_le_bytes(*offset), len: u64::from_le_bytes(*len) }
    }

    pub(super) fn handle(&self) -> &IpcHandle {
        &self.handle
    }
}

impl fmt::Debug for GpuIpcHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "GpuIpcHandle({} bytes)", self.len)
    }
}

/// The pieces of a block on a GPU, in their order: one for each layer, or one for the keys and one for the values of
/// each layer, as the engine stores them. A block that is shorter than all pieces fills the first ones.
#[derive(Clone)]
pub struct ScatterList {
    pieces: Arc<[DeviceMemory]>,
    len: usize,
}

impl ScatterList {
    /// Creates the list for one block from its pieces, in their order.
    ///
    /// # Errors
    /// `NotDeviceMemory` if the pieces are on different GPUs, or if there are none; `TooLong` if they are longer than
    /// the longest block.
    pub fn new(pieces: Vec<DeviceMemory>) -> Result<Self, GpuError> {
        let is_of_first = |piece: &DeviceMemory| piece.region.context == pieces[0].region.context;
        if pieces.is_empty() || !pieces.iter().all(is_of_first) {
            return Err(GpuError::NotDeviceMemory);
        }
        let len = pieces.iter().map(DeviceMemory::len).fold(0_usize, usize::saturating_add);
        if len > BLOCK_BYTES_MAX {
            return Err(GpuError::TooLong { len });
        }
        Ok(Self { pieces: pieces.into(), len })
    }

    /// Returns the length of the longest block that they hold, in bytes.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether they hold no bytes.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Verifies that a block of `len` bytes fits.
    pub(super) fn check_len(&self, len: usize) -> Result<(), GpuError> {
        if len <= self.len { Ok(()) } else { Err(GpuError::TooSmall { wanted: len, len: self.len }) }
    }

    /// Whether the pieces are on the GPU of a context.
    pub(super) fn is_on(&self, context: &Context) -> bool {
        *self.pieces[0].region.context == *context
    }

    /// Returns the pieces for a block of `len` bytes.
    pub(super) fn pieces(&self, len: usize) -> Vec<Piece> {
        split_into_pieces(self.pieces.iter().map(|piece| (piece.address(), piece.len)), len)
    }
}

impl fmt::Debug for ScatterList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ScatterList({} bytes in {} pieces)", self.len, self.pieces.len())
    }
}

/// Divides the bytes of a block among regions, given as address and length. Adjacent regions become one piece.
fn split_into_pieces(regions: impl Iterator<Item = (u64, usize)>, len: usize) -> Vec<Piece> {
    let mut pieces: Vec<Piece> = Vec::new();
    let mut offset = 0;
    for (address, region_len) in regions {
        let taken = region_len.min(len - offset);
        if taken == 0 {
            continue;
        }
        let piece = Piece { address, offset: offset as u32, len: taken as u32 };
        match pieces.last_mut() {
            Some(last) if last.address + u64::from(last.len) == address => last.len += piece.len,
            _ => pieces.push(piece),
        }
        offset += taken;
    }
    pieces
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn pages_around_a_range_are_whole() {
        assert_eq!(whole_pages(0x7000, 4_096, 4_096), (0x7000, 4_096, 0));
        assert_eq!(whole_pages(0x7010, 4_096, 4_096), (0x7000, 8_192, 16));
        assert_eq!(whole_pages(0x7fff, 1, 4_096), (0x7000, 4_096, 4_095));
        assert_eq!(whole_pages(0x1_7000, 1, 0x1_0000), (0x1_0000, 0x1_0000, 0x7000));
    }

    #[test]
    fn ipc_handles_round_trip_through_bytes() {
        let handle = std::array::from_fn(|index| index as u8);
        let shared = GpuIpcHandle { handle, offset: 0x0102, len: 0x0304 };
        let bytes = shared.to_bytes();
        assert_eq!(bytes[64..], [2, 1, 0, 0, 0, 0, 0, 0, 4, 3, 0, 0, 0, 0, 0, 0]);
        assert!(GpuIpcHandle::from_bytes(&bytes) == shared);
    }

    proptest! {
        #[test]
        fn each_byte_of_a_block_has_one_place(
            lens in proptest::collection::vec((0_usize..5_000, any::<bool>()), 1..100),
            part in 0.0..=1.0_f64,
        ) {
            // Some regions are adjacent to the one before, others are not.
            let mut next = 1_000;
            let regions: Vec<(u64, usize)> = lens
                .iter()
                .map(|(len, follows)| {
                    let address = if *follows { next } else { next + 64 };
                    next = address + *len as u64;
                    (address, *len)
                })
                .collect();
            let all: usize = regions.iter().map(|(_, len)| len).sum();
            let len = (all as f64 * part) as usize;
            let expected: Vec<u64> =
                regions.iter().flat_map(|(address, len)| *address..*address + *len as u64).take(len).collect();
            let pieces = split_into_pieces(regions.into_iter(), len);
            let mut offset = 0;
            for piece in &pieces {
                prop_assert_eq!(piece.offset, offset);
                prop_assert!(piece.len > 0);
                offset += piece.len;
            }
            let found: Vec<u64> =
                pieces.iter().flat_map(|piece| piece.address..piece.address + u64::from(piece.len)).collect();
            prop_assert_eq!(found, expected);
        }
    }
}
