//! A client's staging memory, which nodes on its host, RDMA devices and GPUs access directly.
#![allow(unsafe_code)] // Returns mutable ranges of mapped memory.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::{Arc, Once, OnceLock};

use hearth_huge_pages::allocate_huge_pages;
use rustix::fs::SealFlags;

use super::confinement::{CloseOnFork, ForkLock};
use super::mapping::Mapping;
use crate::drivers::cuda::{Context, GpuError, PinnedPages};
use crate::drivers::range_pool::{PoolRange, RangePool};
use crate::drivers::verbs::has_rdma_device;

/// The staging memory, and which parts of it are free.
pub(crate) struct StagingMemory {
    /// Empty until a GPU is attached. It precedes the mapping, so that the memory is unpinned before it is unmapped.
    pinned: OnceLock<Result<PinnedPages, GpuError>>,
    /// Completed when the pages are allocated for a registration.
    allocation: Once,
    mapping: Mapping,
    /// It precedes the descriptor, so that it is dropped first.
    _close_on_fork: CloseOnFork,
    memfd: OwnedFd,
    pool: Arc<RangePool>,
}

/// Memory for a block that a node on this host, an RDMA device or a GPU can access directly, without an intermediate copy.
pub struct StagingBuf {
    memory: Arc<StagingMemory>,
    range: PoolRange,
    len: usize,
}

impl StagingMemory {
    pub(crate) fn new(len: usize) -> io::Result<Arc<Self>> {
        Self::with_seals(len, SealFlags::SEAL)
    }

    /// Creates memory to which a process with its descriptor can add seals.
    pub(super) fn open_to_seals(len: usize) -> io::Result<Arc<Self>> {
        Self::with_seals(len, SealFlags::empty())
    }

    fn with_seals(len: usize, seals: SealFlags) -> io::Result<Arc<Self>> {
        let fork_lock = ForkLock::acquire();
        let (mapping, memfd) = Mapping::create("hearth-staging", len, seals)?;
        Ok(Arc::new(Self {
            pinned: OnceLock::new(),
            allocation: Once::new(),
            mapping,
            _close_on_fork: fork_lock.close_on_fork(memfd.as_fd()),
            memfd,
            pool: RangePool::new(len),
        }))
    }

    /// Allocates all pages, as huge ones if possible. It must precede the first registration with a GPU or a NIC, which would
    /// allocate small pages, and keep the kernel from replacing them.
    pub(crate) fn prepare_for_registration(&self) {
        self.allocation.call_once(|| {
            // SAFETY: `allocate_huge_pages` needs a writable mapping, which `Mapping::create` returns.
            if let Err(error) = unsafe { allocate_huge_pages(self.mapping.memory()) } {
                tracing::debug!(%error, "fabric: a part of the staging memory is not in huge pages");
            }
        });
    }

    /// Pins the staging memory, so that all GPUs can access it directly. Only the first call tries. A failure is logged
    /// and kept for [`Self::pinning_error`]. The memory is pinned in one piece, so that a kernel can write to any range
    /// of it.
    pub(crate) fn pin(&self, context: &Arc<Context>) {
        self.pinned.get_or_init(|| {
            // Only the tables of a NIC are worth allocating memory that the driver may then refuse to pin.
            if has_rdma_device() {
                self.prepare_for_registration();
            }
            // SAFETY: `PinnedPages::new` needs writable memory that stays mapped and is not pinned yet. The mapping is
            // writable and is dropped after the result, and this closure runs once.
            let pinned = unsafe { PinnedPages::new(context, self.mapping.memory()) };
            if let Err(error) = &pinned {
                tracing::warn!(%error, "gpu: a CPU copies each block once more");
            }
            pinned
        });
    }

    /// Returns why the driver has refused to pin the memory, if it has.
    pub(crate) fn pinning_error(&self) -> Option<&GpuError> {
        self.pinned.get()?.as_ref().err()
    }

    fn pinned_pages(&self) -> Option<&PinnedPages> {
        self.pinned.get()?.as_ref().ok()
    }

    /// Returns the descriptor by which a node maps the memory.
    pub(crate) fn memfd(&self) -> BorrowedFd<'_> {
        self.memfd.as_fd()
    }

    pub(crate) fn mapping(&self) -> &Mapping {
        &self.mapping
    }

    pub(crate) fn pool(&self) -> &Arc<RangePool> {
        &self.pool
    }

    /// Allocates `len` bytes; `None` if no free range is long enough.
    pub(crate) fn try_allocate(self: &Arc<Self>, len: usize) -> Option<StagingBuf> {
        let range = self.pool.try_take(len)?;
        Some(StagingBuf { memory: Arc::clone(self), range, len })
    }

    /// Waits for buffers of all these lengths, as [`RangePool::take_all`] does.
    pub(crate) async fn allocate_all(self: &Arc<Self>, lens: &[usize]) -> Option<Vec<StagingBuf>> {
        let ranges = self.pool.take_all(lens).await?;
        let mut buffers = Vec::with_capacity(ranges.len());
        for (range, &len) in ranges.into_iter().zip(lens) {
            buffers.push(StagingBuf { memory: Arc::clone(self), range, len });
        }
        Some(buffers)
    }

    /// Returns the offset of `bytes` in the staging memory, if they lie in it.
    pub(crate) fn offset_of(&self, bytes: &[u8]) -> Option<usize> {
        self.mapping.offset_of(bytes)
    }
}

impl StagingBuf {
    /// Whether GPUs can access the buffer directly.
    pub(crate) fn is_pinned(&self) -> bool {
        self.memory.pinned_pages().is_some()
    }

    /// Returns the address at which kernels access the buffer; `None` unless it is pinned. The context of their GPU must be
    /// current.
    pub(crate) fn device_address(&self) -> Option<u64> {
        self.memory.pinned_pages()?.device_address(self.range.start()).ok()
    }
}

impl AsRef<[u8]> for StagingBuf {
    fn as_ref(&self) -> &[u8] {
        self.memory.mapping.bytes(self.range.start(), self.len).expect("the range lies in the staging memory")
    }
}

impl AsMut<[u8]> for StagingBuf {
    fn as_mut(&mut self) -> &mut [u8] {
        // SAFETY: `bytes_mut` needs a writable mapping and a range without another reference. The staging memory is
        // mapped for writing, its pool gives each range to one `StagingBuf`, and that one is borrowed mutably.
        let bytes = unsafe { self.memory.mapping.bytes_mut(self.range.start(), self.len) };
        bytes.expect("the range lies in the staging memory")
    }
}

impl std::fmt::Debug for StagingBuf {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "StagingBuf({} bytes)", self.len)
    }
}
