//! Host memory that the GPU can access directly, because its pages are pinned.

use std::ops::Range;
use std::ptr::{self, NonNull};
use std::sync::{Arc, OnceLock};

use cudarc::driver::sys;
use rustix::mm::{MprotectFlags, mprotect};

use super::check;
use super::context::Context;
use super::error::GpuError;
use crate::drivers::counters::count_registration;

/// Memory of this process that many copies use. It is pinned ahead of them piece by piece, because the engine's calls of
/// the driver may have to wait for each piece. It stays pinned as long as it is mapped.
pub(crate) struct PinnedRegion {
    start: NonNull<u8>,
    len: usize,
    piece_bytes: usize,
    is_writable: bool,
    pieces: Vec<OnceLock<Result<PinnedPages, GpuError>>>,
}

// SAFETY: the region is an address and a length, which any thread may pass to the driver.
unsafe impl Send for PinnedRegion {}
// SAFETY: shared references change only the pieces, and `OnceLock` synchronises that.
unsafe impl Sync for PinnedRegion {}

impl PinnedRegion {
    /// Describes memory, without pinning it yet.
    ///
    /// # Safety
    /// The memory stays mapped until the result of [`PinnedRegion::take_pieces`] is dropped, and it is writable if `is_writable` is true.
    pub(crate) unsafe fn new(start: NonNull<u8>, len: usize, piece_bytes: usize, is_writable: bool) -> Self {
        let pieces = (0..len.div_ceil(piece_bytes)).map(|_| OnceLock::new()).collect();
        Self { start, len, piece_bytes, is_writable, pieces }
    }

    /// Returns the pinned pieces, which are unpinned when they are dropped.
    pub(crate) fn take_pieces(&mut self) -> Vec<impl Send + use<>> {
        self.pieces.drain(..).filter_map(|piece| piece.into_inner()?.ok()).collect::<Vec<PinnedPages>>()
    }

    /// Pins the next piece, and returns whether there was one.
    ///
    /// *Errors*: the driver has refused a piece, now or earlier. Copies then pass through memory of the driver.
    pub(crate) fn pin_next(&self, context: &Arc<Context>) -> Result<bool, GpuError> {
        let is_pinned = |piece: &OnceLock<Result<_, _>>| piece.get().is_some_and(Result::is_ok);
        let index = self.pieces.partition_point(is_pinned);
        let Some(piece) = self.pieces.get(index) else { return Ok(false) };
        let pinned = piece.get_or_init(|| {
            let start = index * self.piece_bytes;
            // SAFETY: `add` needs an offset within the allocation, which every piece has.
            let first = unsafe { self.start.add(start) };
            let memory = NonNull::slice_from_raw_parts(first, self.piece_bytes.min(self.len - start));
            // SAFETY: `PinnedPages::new` needs memory that stays mapped. The range is part of the region, and is
            // unpinned before it is unmapped.
            unsafe { PinnedPages::new(context, memory, self.is_writable) }
        });
        pinned.as_ref().map(|_| true).map_err(GpuError::clone)
    }

    /// Splits a range at the ends of pieces, which one copy must not cross. Returns whether each part is pinned.
    pub(crate) fn parts(&self, range: Range<usize>) -> impl Iterator<Item = (Range<usize>, bool)> {
        (range.start / self.piece_bytes..range.end.div_ceil(self.piece_bytes)).map(move |index| {
            let part =
                range.start.max(index * self.piece_bytes)..range.end.min((index + 1) * self.piece_bytes);
            (part, self.pieces[index].get().is_some_and(Result::is_ok))
        })
    }

    /// Returns the address at which kernels access a range; `None` unless it lies in one pinned piece. The context must be
    /// current.
    pub(crate) fn device_address(&self, range: Range<usize>) -> Option<u64> {
        self.parts(range.clone()).next().filter(|(part, is_pinned)| *is_pinned && *part == range)?;
        let (mut address, host) = (0, self.start.as_ptr().wrapping_add(range.start));
        // SAFETY: `cuMemHostGetDevicePointer` accepts any address, and writes an address.
        let answer = unsafe { sys::cuMemHostGetDevicePointer_v2(&raw mut address, host.cast(), 0) };
        check("cuMemHostGetDevicePointer", answer).ok().map(|()| address)
    }
}

/// Pinned memory that the driver has allocated. Kernels access it at the host's address.
pub(super) struct PinnedAllocation {
    context: Arc<Context>,
    start: *mut u8,
}

// SAFETY: this is an address, which any thread may pass to the driver.
unsafe impl Send for PinnedAllocation {}
// SAFETY: shared references only return the address.
unsafe impl Sync for PinnedAllocation {}

impl PinnedAllocation {
    pub(super) fn new(context: &Arc<Context>, len: usize) -> Result<Self, GpuError> {
        let (_entered, mut start) = (context.enter()?, ptr::null_mut());
        // SAFETY: `cuMemHostAlloc` needs a current context, which was entered above, and writes an address.
        let answer = unsafe { sys::cuMemHostAlloc(&raw mut start, len, sys::CU_MEMHOSTALLOC_DEVICEMAP) };
        check("cuMemHostAlloc", answer)?;
        Ok(Self { context: Arc::clone(context), start: start.cast() })
    }

    pub(super) fn start(&self) -> *mut u8 {
        self.start
    }
}

impl Drop for PinnedAllocation {
    fn drop(&mut self) {
        let freed = self.context.enter().and_then(|_entered| {
            // SAFETY: `cuMemFreeHost` needs an allocation without work in flight. Every launch keeps it.
            check("cuMemFreeHost", unsafe { sys::cuMemFreeHost(self.start.cast()) })
        });
        if let Err(error) = freed {
            tracing::debug!(%error, "gpu: pinned memory could not be freed");
        }
    }
}

/// Pages that are pinned until this is dropped.
struct PinnedPages {
    context: Arc<Context>,
    address: NonNull<u8>,
}

// SAFETY: this is an address, which any thread may pass to the driver.
unsafe impl Send for PinnedPages {}
// SAFETY: shared references change nothing.
unsafe impl Sync for PinnedPages {}

impl PinnedPages {
    /// # Safety
    /// The memory stays mapped until this is dropped.
    unsafe fn new(
        context: &Arc<Context>,
        memory: NonNull<[u8]>,
        is_writable: bool,
    ) -> Result<Self, GpuError> {
        let _entered = context.enter()?;
        // Portable: the pages are pinned for every GPU that this process uses.
        let mut flags = sys::CU_MEMHOSTREGISTER_PORTABLE | sys::CU_MEMHOSTREGISTER_DEVICEMAP;
        let address = memory.cast::<u8>();
        // SAFETY: `mprotect` needs mapped memory whose users keep their access. This process only reads it.
        let protect = |access| unsafe { mprotect(address.as_ptr().cast(), memory.len(), access) };
        let read_only = sys::CUdevice_attribute::CU_DEVICE_ATTRIBUTE_READ_ONLY_HOST_REGISTER_SUPPORTED;
        let needs_write_access = !is_writable && context.attribute(read_only) == 0;
        if needs_write_access {
            protect(MprotectFlags::READ | MprotectFlags::WRITE).map_err(|_| GpuError::NoReadOnlyPins)?;
        } else if !is_writable {
            flags |= sys::CU_MEMHOSTREGISTER_READ_ONLY;
        }
        count_registration();
        // SAFETY: `cuMemHostRegister` needs mapped memory that is not registered yet. The caller keeps it mapped, and
        // its only `PinnedRegion` registers each piece once.
        let answer = unsafe { sys::cuMemHostRegister_v2(address.as_ptr().cast(), memory.len(), flags) };
        if needs_write_access {
            // The pages stay pinned. A stray write of the engine would only be found by the checksums.
            let _stays_writable = protect(MprotectFlags::READ);
        }
        check("cuMemHostRegister", answer).map_err(|error| match error {
            GpuError::Call { code, .. } => GpuError::NoPins { code },
            other => other,
        })?;
        Ok(Self { context: Arc::clone(context), address })
    }
}

impl Drop for PinnedPages {
    fn drop(&mut self) {
        let unpinned = self.context.enter().and_then(|_entered| {
            // SAFETY: `cuMemHostUnregister` needs registered memory without a copy in flight. It was registered once,
            // and every copy keeps the mapping that owns the region.
            let answer = unsafe { sys::cuMemHostUnregister(self.address.as_ptr().cast()) };
            check("cuMemHostUnregister", answer)
        });
        if let Err(error) = unpinned {
            // The driver unpins all memory of a context that is destroyed.
            tracing::debug!(%error, "gpu: memory could not be unpinned");
        }
    }
}
