//! Engine memory that receives blocks until the engine revokes it.
#![allow(unsafe_code)] // Writes to memory that an engine owns.

use std::ops::Range;
use std::ptr::NonNull;
use std::slice;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard};

use crate::gpu::{Gpu, GpuError, GpuTarget, ScatterList};

/// Engine memory for one block, in one or more pieces, on the host or on a GPU. [`BlockBuf::of_engine`] creates buffers that
/// receive into it.
///
/// *Invariants* (INV-FENCE): after [`EngineBuf::revoke`], and after this was dropped, nothing is written there, even if data
/// still arrives. If several buffers share host memory, each may write only until a newer one has written.
///
/// [`BlockBuf::of_engine`]: crate::BlockBuf::of_engine
pub struct EngineBuf(EngineMemory);

/// The memory of an engine, by its kind.
pub(crate) enum EngineMemory {
    Host(Arc<EngineHostMemory>),
    Gpu(GpuTarget),
}

/// Memory of the host, and which buffer may write there.
pub(crate) struct EngineHostMemory {
    /// The process that created this. A forked child must neither write nor lock: the thread that holds the lock does
    /// not exist there.
    process_id: u32,
    /// Address of the first piece.
    start: *const u8,
    /// Length of all pieces in bytes.
    len: usize,
    /// Number of buffers that were created for this memory. Each takes the next number.
    writer_count: AtomicU64,
    state: Mutex<WriteState>,
}

struct WriteState {
    /// Empty after the engine has revoked the memory.
    pieces: Vec<NonNull<[u8]>>,
    /// Sequence number of the buffer that wrote last. Buffers with lower numbers may no longer write.
    latest_writer: u64,
}

// SAFETY: the pointers belong to no thread, and the memory behind them is accessed only under the lock of `state`.
unsafe impl Send for EngineHostMemory {}
// SAFETY: shared references reach the memory only under the lock of `state`.
unsafe impl Sync for EngineHostMemory {}

impl EngineBuf {
    /// Wraps the engine's host memory for one block. The block's bytes fill `pieces` in order.
    ///
    /// # Safety
    /// Each piece is valid for reads and writes, and nothing else accesses it, until [`EngineBuf::revoke`] has returned
    /// or this was dropped.
    pub unsafe fn new(pieces: Vec<NonNull<[u8]>>) -> Self {
        let start = match pieces.first() {
            Some(piece) => piece.cast::<u8>().as_ptr().cast_const(),
            None => std::ptr::null(),
        };
        let host_memory = EngineHostMemory {
            process_id: std::process::id(),
            start,
            len: pieces.iter().map(|piece| piece.len()).sum(),
            writer_count: AtomicU64::new(0),
            state: Mutex::new(WriteState { pieces, latest_writer: 0 }),
        };
        Self(EngineMemory::Host(Arc::new(host_memory)))
    }

    /// Wraps the engine's GPU memory for one block. Work that the engine submitted for this memory must be
    /// [complete](Gpu::wait_for_engine).
    ///
    /// # Errors
    /// As for [`Gpu::check`].
    pub fn on_gpu(gpu: &Gpu, scatter_list: ScatterList) -> Result<Self, GpuError> {
        let target = GpuTarget::new(gpu, scatter_list)?;
        Ok(Self(EngineMemory::Gpu(target)))
    }

    pub(crate) fn memory(&self) -> &EngineMemory {
        &self.0
    }

    /// Returns the memory to the engine: no buffer writes there after this call. The call blocks until the copies in flight
    /// have completed, but does not wait for any node.
    pub fn revoke(&self) {
        match &self.0 {
            EngineMemory::Host(host_memory) => {
                // A forked child might wait for ever for a lock that a thread of its parent held.
                let is_forked_child = host_memory.process_id != std::process::id();
                if !is_forked_child {
                    host_memory.state().pieces = Vec::new();
                }
            }
            EngineMemory::Gpu(target) => target.revoke(),
        }
    }
}

impl Drop for EngineBuf {
    fn drop(&mut self) {
        self.revoke();
    }
}

impl EngineHostMemory {
    fn state(&self) -> MutexGuard<'_, WriteState> {
        // A panic can leave a block half written, which its checksum detects.
        self.state.lock()
    }
}

/// Permission of one buffer to write to the memory. A clone is a newer buffer.
pub(crate) struct HostWriter {
    host_memory: Arc<EngineHostMemory>,
    number: u64,
}

impl Clone for HostWriter {
    fn clone(&self) -> Self {
        Self::new(&self.host_memory)
    }
}

impl HostWriter {
    /// Creates a writer with a higher number than all earlier writers to this memory. Its first write revokes their write
    /// access.
    pub(crate) fn new(host_memory: &Arc<EngineHostMemory>) -> Self {
        let earlier_writers = host_memory.writer_count.fetch_add(1, Ordering::Relaxed);
        Self { host_memory: Arc::clone(host_memory), number: earlier_writers + 1 }
    }

    /// Returns the length of the memory in bytes.
    pub(crate) fn len(&self) -> usize {
        self.host_memory.len
    }

    /// Returns the address of the first piece. The memory must not be read through it.
    pub(crate) fn address(&self) -> *const u8 {
        self.host_memory.start
    }

    /// Locks the memory, and records this buffer as the latest writer, so that older buffers may no longer write. Returns
    /// `None` if a newer buffer has written, or if the engine has revoked the memory.
    fn lock_for_writing(&self) -> Option<MutexGuard<'_, WriteState>> {
        let mut state = self.host_memory.state();
        let is_revoked = state.pieces.is_empty();
        if is_revoked || self.number < state.latest_writer {
            return None;
        }
        state.latest_writer = self.number;
        Some(state)
    }

    /// Calls `write` with the slices that make up the byte range `part` of the engine's memory, and returns its result.
    /// Returns `None` without calling it if a newer buffer has written, or if the engine has revoked the memory.
    pub(crate) fn write<R>(
        &self,
        part: Range<usize>,
        write: impl FnOnce(&mut dyn Iterator<Item = &mut [u8]>) -> R,
    ) -> Option<R> {
        let mut state = self.lock_for_writing()?;
        let mut pieces = PiecesOfRange { pieces: state.pieces.iter_mut(), next_piece_start: 0, range: part };
        Some(write(&mut pieces))
    }
}

/// The parts of an engine's pieces that lie within a byte range, in order.
struct PiecesOfRange<'a> {
    /// The remaining pieces, borrowed from the locked [`WriteState`].
    pieces: slice::IterMut<'a, NonNull<[u8]>>,
    /// Offset of the next piece in the whole memory.
    next_piece_start: usize,
    range: Range<usize>,
}

impl<'a> Iterator for PiecesOfRange<'a> {
    type Item = &'a mut [u8];

    fn next(&mut self) -> Option<&'a mut [u8]> {
        for piece in &mut self.pieces {
            let piece_start = self.next_piece_start;
            let piece_end = piece_start + piece.len();
            self.next_piece_start = piece_end;

            let overlap_start = self.range.start.max(piece_start);
            let overlap_end = self.range.end.min(piece_end);
            if overlap_start < overlap_end {
                let address = piece.cast::<u8>().as_ptr().wrapping_add(overlap_start - piece_start);
                // SAFETY: `from_raw_parts_mut` needs valid memory without another reference. `EngineBuf::new` requires
                // that of each piece until it is revoked, and the overlap lies in one piece. The lock, which is held
                // for `'a`, excludes other buffers and the revocation.
                return Some(unsafe { slice::from_raw_parts_mut(address, overlap_end - overlap_start) });
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use std::array;

    use super::*;

    /// Fills a range of the memory with `with` and returns the lengths of its pieces.
    fn fill(writer: &HostWriter, part: Range<usize>, with: u8) -> Option<Vec<usize>> {
        writer.write(part, |pieces| {
            let fill = |piece: &mut [u8]| {
                piece.fill(with);
                piece.len()
            };
            pieces.map(fill).collect()
        })
    }

    #[test]
    fn only_the_latest_writer_may_write_until_revocation() {
        let mut memory: [Vec<u8>; 3] = array::from_fn(|index| vec![0; 4 + index]);
        let pieces = memory.iter_mut().map(|piece| NonNull::from(&mut **piece)).collect();
        // SAFETY: `new` needs valid memory that nothing else accesses. The vectors outlive the buffer, and this test
        // reads them only after the buffer was dropped.
        let buf = unsafe { EngineBuf::new(pieces) };
        let EngineMemory::Host(host_memory) = buf.memory() else { panic!("this is memory of the host") };
        let (first, second) = (HostWriter::new(host_memory), HostWriter::new(host_memory));
        assert_eq!(first.len(), 15);
        assert_eq!(fill(&first, 0..15, 1), Some(vec![4, 5, 6]));
        assert_eq!(fill(&second, 3..10, 2), Some(vec![1, 5, 1]));
        assert_eq!(fill(&second, 4..9, 3), Some(vec![5]));
        assert_eq!(fill(&second, 15..15, 4), Some(vec![]));
        assert_eq!(fill(&first, 0..15, 5), None, "a newer buffer has written");
        let third = first.clone();
        assert_eq!(fill(&third, 14..15, 6), Some(vec![1]));
        drop(buf);
        assert_eq!(fill(&third, 0..15, 7), None, "the engine has revoked its memory");
        assert_eq!(memory, [vec![1, 1, 1, 2], vec![3; 5], vec![2, 1, 1, 1, 1, 6]]);
    }
}
