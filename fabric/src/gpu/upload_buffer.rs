//! A pinned bounce buffer for blocks in unpinned memory, and the threads that copy blocks into it.
#![allow(unsafe_code)] // Writes to memory that the driver has allocated.

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::thread::available_parallelism;

use rayon::iter::{IntoParallelIterator, ParallelIterator};
use rayon::{ThreadPool, ThreadPoolBuilder};

use super::ring::{Ring, RingSlot};
use crate::drivers::counters::count_cpu_bytes;
use crate::drivers::cuda::{GpuError, PinnedAllocation};
use crate::shm::confine_pages;

/// Maximum number of copy threads per GPU. A thread copies about 8 GB/s, so the threads for eight GPUs together already
/// exceed a host's memory bandwidth (docs/internals/fabric.md).
const COPY_THREADS_MAX: usize = 4;
/// Bytes that a thread copies at a time. That takes 30 µs, which is longer than waking the thread.
const COPY_CHUNK_BYTES: usize = 256 << 10;

/// A ring's host-side counterpart. A ring slot also owns the bytes at its offset here, so a load that has its slot waits for
/// no further memory.
pub(super) struct UploadBuffer {
    ring: Arc<Ring>,
    memory: PinnedAllocation,
    threads: ThreadPool,
}

/// Returns the number of threads per GPU that copy blocks from a node on this host.
pub fn copy_thread_count() -> usize {
    available_parallelism().map_or(1, NonZeroUsize::get).min(COPY_THREADS_MAX)
}

impl UploadBuffer {
    /// Allocates pinned host memory as large as `ring`, and starts the threads that copy blocks there. `ordinal` is the GPU
    /// number, used in thread names.
    pub(super) fn new(ring: &Arc<Ring>, ordinal: u32) -> Result<Self, GpuError> {
        let memory = PinnedAllocation::new(&ring.region.context, ring.pool.len())?;
        // SAFETY: `confine_pages` needs memory that no child uses. A child can neither load nor free through the driver.
        unsafe { confine_pages(memory.start(), ring.pool.len()) };
        let threads = ThreadPoolBuilder::new()
            .num_threads(copy_thread_count())
            .thread_name(move |index| format!("gpu{ordinal}-copy{index}"))
            .build()
            .map_err(|error| GpuError::Call { call: "pthread_create", code: error.to_string() })?;
        Ok(Self { ring: Arc::clone(ring), memory, threads })
    }

    /// Returns the host address in this buffer that corresponds to a ring slot. Both have the same offset.
    pub(super) fn start_of(&self, slot: &RingSlot) -> *mut u8 {
        assert!(slot.is_in(&self.ring), "the slot belongs to the ring of this buffer");
        self.memory.start().wrapping_add(slot.range().start)
    }

    /// Copies each block to the part of this buffer that belongs to its slot, from which the GPU can upload it. The call
    /// returns when all blocks are copied.
    ///
    /// # Safety
    /// No slot is given twice, and no upload from these slots' bytes is in flight.
    pub(super) unsafe fn fill(&self, blocks: &[(&RingSlot, &[u8])]) {
        let mut chunks = Vec::new();
        let mut total_bytes = 0;
        for (slot, block) in blocks {
            assert!(block.len() <= slot.range().len(), "a block fits into its slot");
            // SAFETY: `from_raw_parts_mut` needs valid memory without other users. The allocation is as long as the ring,
            // slots do not overlap, and the caller guarantees the rest.
            let target = unsafe { std::slice::from_raw_parts_mut(self.start_of(slot), block.len()) };
            chunks.extend(target.chunks_mut(COPY_CHUNK_BYTES).zip(block.chunks(COPY_CHUNK_BYTES)));
            total_bytes += block.len();
        }
        count_cpu_bytes(total_bytes);

        // Waking the threads pays off only for more than one chunk of bytes.
        if total_bytes > COPY_CHUNK_BYTES {
            self.threads.install(|| chunks.into_par_iter().for_each(|(to, from)| to.copy_from_slice(from)));
        } else {
            for (to, from) in chunks {
                to.copy_from_slice(from);
            }
        }
    }
}
