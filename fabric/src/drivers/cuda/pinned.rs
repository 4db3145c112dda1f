//! Host memory that the GPU can access directly, because its pages are pinned.
//!
//! Pinning blocks the engine's driver calls for 0.1 to 0.2 s per GB. Memory is therefore pinned only when a GPU is opened or
//! attached, and a node's arena never is (docs/internals/fabric.md).

use std::ptr::{self, NonNull};
use std::sync::Arc;

use super::context::Context;
use super::error::GpuError;
use super::{check, sys};
use crate::drivers::counters::count_registration;

/// Pinned memory that the driver has allocated. Kernels access it at the host's address.
pub(crate) struct PinnedAllocation {
    context: Arc<Context>,
    start: *mut u8,
}

// SAFETY: this is an address, which any thread may pass to the driver.
unsafe impl Send for PinnedAllocation {}
// SAFETY: shared references only return the address.
unsafe impl Sync for PinnedAllocation {}

impl PinnedAllocation {
    /// Allocates and pins `len` bytes.
    pub(crate) fn new(context: &Arc<Context>, len: usize) -> Result<Self, GpuError> {
        let _entered = context.enter()?;
        let mut start = ptr::null_mut();
        // SAFETY: `cuMemHostAlloc` needs a current context, which was entered above, and writes an address.
        let answer = unsafe { sys::cuMemHostAlloc(&raw mut start, len, sys::CU_MEMHOSTALLOC_DEVICEMAP) };
        check_pinning("cuMemHostAlloc", answer)?;
        Ok(Self { context: Arc::clone(context), start: start.cast() })
    }

    pub(crate) fn start(&self) -> *mut u8 {
        self.start
    }
}

impl Drop for PinnedAllocation {
    fn drop(&mut self) {
        let freed = self.context.enter().and_then(|_entered| {
            // SAFETY: `cuMemFreeHost` needs an allocation without work in flight. Its users keep it until their
            // streams have completed.
            check("cuMemFreeHost", unsafe { sys::cuMemFreeHost(self.start.cast()) })
        });
        if let Err(error) = freed {
            tracing::debug!(%error, "gpu: pinned memory could not be freed");
        }
    }
}

/// Pages that are pinned until this is dropped.
pub(crate) struct PinnedPages {
    context: Arc<Context>,
    address: NonNull<u8>,
}

// SAFETY: this is an address, which any thread may pass to the driver.
unsafe impl Send for PinnedPages {}
// SAFETY: shared references change nothing.
unsafe impl Sync for PinnedPages {}

impl PinnedPages {
    /// Pins existing host memory, so that every GPU of this process can access it directly. The pages are unpinned when
    /// the result is dropped.
    ///
    /// # Safety
    /// The memory is writable and not pinned yet, and stays mapped until the result is dropped.
    pub(crate) unsafe fn new(context: &Arc<Context>, memory: NonNull<[u8]>) -> Result<Self, GpuError> {
        let _entered = context.enter()?;
        let flags = sys::CU_MEMHOSTREGISTER_PORTABLE | sys::CU_MEMHOSTREGISTER_DEVICEMAP;
        let address = memory.cast::<u8>();
        count_registration();
        // SAFETY: `cuMemHostRegister` needs mapped memory that is not registered yet, which the caller guarantees.
        let answer = unsafe { sys::cuMemHostRegister_v2(address.as_ptr().cast(), memory.len(), flags) };
        check_pinning("cuMemHostRegister", answer)?;
        Ok(Self { context: Arc::clone(context), address })
    }

    /// Returns the address at which kernels access the byte at `offset`. The context of their GPU must be current.
    pub(crate) fn device_address(&self, offset: usize) -> Result<u64, GpuError> {
        let on_host = self.address.as_ptr().wrapping_add(offset);
        let mut on_device = 0;
        // SAFETY: `cuMemHostGetDevicePointer` accepts any address, and writes an address.
        let answer = unsafe { sys::cuMemHostGetDevicePointer_v2(&raw mut on_device, on_host.cast(), 0) };
        check("cuMemHostGetDevicePointer", answer)?;
        Ok(on_device)
    }
}

impl Drop for PinnedPages {
    fn drop(&mut self) {
        let unpinned = self.context.enter().and_then(|_entered| {
            // SAFETY: `cuMemHostUnregister` needs registered memory without a copy in flight. It was registered once,
            // and every copy keeps the staging memory that owns these pages.
            let answer = unsafe { sys::cuMemHostUnregister(self.address.as_ptr().cast()) };
            check("cuMemHostUnregister", answer)
        });
        if let Err(error) = unpinned {
            // The driver unpins all memory of a context that is destroyed.
            tracing::debug!(%error, "gpu: memory could not be unpinned");
        }
    }
}

/// Converts the result of a driver function that pins memory. A general failure becomes `NoPins`, whose message names the
/// limits to raise.
fn check_pinning(call: &'static str, answer: sys::CUresult) -> Result<(), GpuError> {
    check(call, answer).map_err(|error| match error {
        GpuError::Call { code, .. } => GpuError::NoPins { code },
        other => other,
    })
}
