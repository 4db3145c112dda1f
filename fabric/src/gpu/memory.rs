//! GPU memory as callers describe it: allocation ranges, paged caches, and a block's pieces.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use hearth_proto::limits::BLOCK_BYTES_MAX;

use crate::drivers::cuda::{Context, DeviceRegion, GpuError, PIECES_MAX, Piece};

/// A range of GPU memory. Clones and slices share the allocation, which lives until the last one is dropped.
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

    /// Whether the memory has no bytes.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the GPU address of the first byte.
    pub fn address(&self) -> u64 {
        self.region.address + self.offset as u64
    }

    /// Returns a subrange of the memory. `range` is in bytes from its start.
    ///
    /// # Errors
    /// `TooSmall` if the range exceeds the memory.
    pub fn slice(&self, range: Range<usize>) -> Result<Self, GpuError> {
        // The start is checked too, because an empty range may start after its end.
        self.check_len(range.end.max(range.start))?;
        Ok(Self { region: Arc::clone(&self.region), offset: self.offset + range.start, len: range.len() })
    }

    /// Copies `bytes` to the start of the memory as `cudaMemcpy` does: without a kernel, and the thread waits for the copy.
    ///
    /// # Errors
    /// `TooSmall`, and any driver error.
    pub fn write(&self, bytes: &[u8]) -> Result<(), GpuError> {
        self.check_len(bytes.len())?;
        self.region.write(self.offset, bytes)
    }

    /// Copies the first bytes of the memory to `bytes`, in the same way as [`DeviceMemory::write`].
    ///
    /// # Errors
    /// `TooSmall`, and any driver error.
    pub fn read(&self, bytes: &mut [u8]) -> Result<(), GpuError> {
        self.check_len(bytes.len())?;
        self.region.read(self.offset, bytes)
    }

    /// Verifies that the memory has at least `wanted` bytes.
    fn check_len(&self, wanted: usize) -> Result<(), GpuError> {
        if wanted <= self.len { Ok(()) } else { Err(GpuError::TooSmall { wanted, len: self.len }) }
    }
}

impl fmt::Debug for DeviceMemory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "DeviceMemory({} bytes)", self.len)
    }
}

/// Contiguous bytes in a page, such as one layer's keys. *Units*: bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PageRun {
    /// Index of the cache allocation that contains the run.
    pub allocation: usize,
    /// Which of an engine block's page numbers this run uses.
    pub column: usize,
    /// Start in the allocation for page 0.
    pub offset: usize,
    /// Distance between two pages.
    pub stride: usize,
    /// Length of the run.
    pub len: usize,
}

/// An engine's KV cache, described once. A block's memory is then derived from page numbers.
///
/// *Shapes*: an engine block has one page number per column, and consists of all runs in order. A stored block, such as a
/// segment, consists of one or more engine blocks.
#[derive(Debug)]
pub struct PagedCache {
    allocations: Arc<[DeviceMemory]>,
    runs: Vec<PageRun>,
    column_count: usize,
    null_page: Option<u32>,
}

impl PagedCache {
    /// Describes an engine's paged KV cache, which lies in `allocations`. `runs` lists the contiguous parts of one engine
    /// block, in order. Each such block is addressed by `column_count` page numbers. `null_page` identifies a page that is
    /// never written, and is saved as zeros.
    ///
    /// # Errors
    /// `NotDeviceMemory` if the allocations are on different GPUs, or if a run refers to a nonexistent allocation.
    pub fn new(
        allocations: Vec<DeviceMemory>,
        runs: Vec<PageRun>,
        column_count: usize,
        null_page: Option<u32>,
    ) -> Result<Self, GpuError> {
        check_one_gpu(&allocations)?;
        let are_runs_valid =
            runs.iter().all(|run| run.allocation < allocations.len() && run.column < column_count);
        if runs.is_empty() || !are_runs_valid {
            return Err(GpuError::NotDeviceMemory);
        }
        Ok(Self { allocations: allocations.into(), runs, column_count, null_page })
    }

    /// Returns how many page numbers address one engine block.
    pub fn column_count(&self) -> usize {
        self.column_count
    }

    /// Returns the GPU memory pieces that hold one stored block, which consists of one or more engine blocks.
    ///
    /// *Shapes*: `pages` has [`Self::column_count`] page numbers per engine block, in block order.
    ///
    /// # Errors
    /// `TooSmall` if a page lies beyond its allocation; otherwise as for [`ScatterList::new`].
    ///
    /// # Panics
    /// If the last engine block is missing page numbers.
    pub fn block(&self, pages: &[u32]) -> Result<ScatterList, GpuError> {
        assert!(pages.len().is_multiple_of(self.column_count), "each block has a number for each column");
        let mut pieces = PieceList::default();
        for engine_block in pages.chunks_exact(self.column_count) {
            for run in &self.runs {
                let address = self.run_address(run, engine_block[run.column])?;
                pieces.push(address, run.len);
            }
        }
        pieces.finish(Arc::clone(&self.allocations))
    }

    /// Returns the GPU address of `run` in the page with the number `page`, or [`Piece::NO_ADDRESS`] for the null page.
    /// Fails with `TooSmall` if the run would exceed its allocation.
    fn run_address(&self, run: &PageRun, page: u32) -> Result<u64, GpuError> {
        let memory = &self.allocations[run.allocation];
        // The numbers come from the engine. Saturation turns an overflow into a length that the check refuses.
        let page_offset = run.stride.saturating_mul(page as usize);
        let start = run.offset.saturating_add(page_offset);
        memory.check_len(start.saturating_add(run.len))?;

        if Some(page) == self.null_page {
            return Ok(Piece::NO_ADDRESS);
        }
        Ok(memory.address() + start as u64)
    }
}

/// A block's pieces on a GPU, in order: one per layer, or one each for a layer's keys and values, as the engine stores them.
/// A block that is shorter than all pieces fills the first ones.
#[derive(Clone)]
pub struct ScatterList {
    pieces: Arc<[Piece]>,
    /// The memory in which the pieces lie.
    memories: Arc<[DeviceMemory]>,
    len: usize,
}

impl ScatterList {
    /// Creates the list for one block from its pieces, in order.
    ///
    /// # Errors
    /// `NotDeviceMemory` if the pieces are on different GPUs, or if there are none; `TooLong` if they exceed the maximum
    /// block size; `PieceCount`.
    pub fn new(memories: Vec<DeviceMemory>) -> Result<Self, GpuError> {
        check_one_gpu(&memories)?;
        let mut pieces = PieceList::default();
        for memory in &memories {
            pieces.push(memory.address(), memory.len);
        }
        pieces.finish(memories.into())
    }

    /// Returns the pieces' total capacity in bytes, which is never zero.
    #[expect(clippy::len_without_is_empty, reason = "it is never empty")]
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns the context of the GPU on which all pieces lie.
    pub(super) fn context(&self) -> &Context {
        &self.memories[0].region.context
    }

    pub(super) fn pieces(&self) -> &[Piece] {
        &self.pieces
    }
}

impl fmt::Debug for ScatterList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ScatterList({} bytes in {} pieces)", self.len, self.pieces.len())
    }
}

/// Verifies that there is some memory, and that all of it is on the same GPU.
fn check_one_gpu(memories: &[DeviceMemory]) -> Result<(), GpuError> {
    let Some(first) = memories.first() else { return Err(GpuError::NotDeviceMemory) };
    if memories.iter().any(|memory| memory.region.context != first.region.context) {
        return Err(GpuError::NotDeviceMemory);
    }
    Ok(())
}

/// The pieces of a scatter list that is being built. Adjacent ones are merged.
#[derive(Default)]
struct PieceList {
    pieces: Vec<Piece>,
    len: usize,
}

impl PieceList {
    /// Appends `len` bytes at `address` to the block. If they directly follow the last piece in memory, that piece is
    /// extended instead, so that the kernel has fewer pieces to handle.
    fn push(&mut self, address: u64, len: usize) {
        // The offsets are wrong in a list that is too long, which `finish` refuses.
        let start = self.len as u32;
        self.len = self.len.saturating_add(len);
        let end = self.len as u32;

        if let Some(last) = self.pieces.last_mut()
            && address_after(last) == address
        {
            last.end = end;
        } else if len > 0 {
            self.pieces.push(Piece { address, start, end });
        }
    }

    /// Converts the pieces to a scatter list, which keeps their allocations `memories` alive. Fails if the block is too
    /// long, or has no pieces or too many.
    fn finish(self, memories: Arc<[DeviceMemory]>) -> Result<ScatterList, GpuError> {
        let Self { pieces, len } = self;
        if len > BLOCK_BYTES_MAX {
            return Err(GpuError::TooLong { len, limit: BLOCK_BYTES_MAX });
        }
        if pieces.is_empty() || pieces.len() > PIECES_MAX {
            return Err(GpuError::PieceCount { count: pieces.len(), limit: PIECES_MAX });
        }
        Ok(ScatterList { pieces: pieces.into(), memories, len })
    }
}

/// Returns the address at which further bytes must lie to be merged into `piece`. For a piece of the null page it is
/// [`Piece::NO_ADDRESS`], so that consecutive null pages are merged too.
fn address_after(piece: &Piece) -> u64 {
    if piece.address == Piece::NO_ADDRESS {
        return Piece::NO_ADDRESS;
    }
    // The offsets may have wrapped around in a list that is too long.
    let len = piece.end.wrapping_sub(piece.start);
    piece.address + u64::from(len)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn each_byte_of_a_block_has_one_place(lens in proptest::collection::vec((0_usize..500, 0_u64..3), 1..100)) {
            // Some regions are adjacent to the one before, some are not, and some are skipped.
            let (mut list, mut expected, mut next) = (PieceList::default(), Vec::new(), 1_000);
            let addresses = |start: u64, len: u64| (0..len).map(move |at| if start == 0 { 0 } else { start + at });
            for (len, kind) in lens {
                let address = if kind == 2 { 0 } else { next + 64 * kind };
                next = next.max(address + len as u64);
                list.push(address, len);
                expected.extend(addresses(address, len as u64));
            }
            let mut found = Vec::new();
            for piece in &list.pieces {
                prop_assert!(piece.start as usize == found.len() && piece.end > piece.start);
                found.extend(addresses(piece.address, u64::from(piece.end - piece.start)));
            }
            prop_assert_eq!(found, expected);
        }
    }
}
