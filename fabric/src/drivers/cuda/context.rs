//! The CUDA context through which this process uses a GPU.

use std::ffi::{CStr, c_char};
use std::marker::PhantomData;
use std::ptr;
use std::sync::Arc;

use super::error::GpuError;
use super::{check, sys};

/// The primary context of a GPU. The CUDA runtime uses it, and therefore every engine in this process. The objects in
/// it keep it alive.
pub(crate) struct Context {
    raw: sys::CUcontext,
    device: sys::CUdevice,
    /// The process that opened it. The driver does not work in a forked child.
    process_id: u32,
}

// SAFETY: the driver permits a context to be current in any thread.
unsafe impl Send for Context {}
// SAFETY: the driver permits a context to be current in several threads at a time.
unsafe impl Sync for Context {}

/// A context that is current in this thread until this is dropped.
pub(crate) struct CurrentContext<'a> {
    _context: &'a Context,
    /// The capture mode that this thread had before.
    previous_capture_mode: u32,
    /// Dropping this restores the previous context of the thread, so it must not move to another one.
    _thread: PhantomData<*mut ()>,
}

impl Context {
    /// Loads and starts the driver if necessary, and retains the primary context of the GPU with this number.
    pub(crate) fn open(ordinal: u32) -> Result<Arc<Self>, GpuError> {
        sys::load()?;
        let device = find_device(ordinal).map_err(|error| match error {
            GpuError::Call { code, .. } => GpuError::NoDevice { ordinal, code },
            other => other,
        })?;

        let mut raw = ptr::null_mut();
        // SAFETY: `cuDevicePrimaryCtxRetain` needs a valid device, which `cuDeviceGet` returned, and writes a pointer
        // to `raw`.
        let answer = unsafe { sys::cuDevicePrimaryCtxRetain(&raw mut raw, device) };
        check("cuDevicePrimaryCtxRetain", answer)?;
        Ok(Arc::new(Self { raw, device, process_id: std::process::id() }))
    }

    /// Makes the context current in this thread until the returned guard is dropped. Most functions of the driver need a
    /// current context.
    ///
    /// The call also sets the thread's capture mode to relaxed, because an engine may be capturing a CUDA graph at the
    /// same time. In the default mode, the driver would refuse calls that wait, pin or allocate, in any thread, and would
    /// invalidate the capture.
    pub(crate) fn enter(&self) -> Result<CurrentContext<'_>, GpuError> {
        self.check_process()?;
        // SAFETY: `cuCtxPushCurrent` needs a context of the driver, which `self` has retained. The driver refuses a
        // context that the engine has destroyed.
        check("cuCtxPushCurrent", unsafe { sys::cuCtxPushCurrent_v2(self.raw) })?;
        let previous_capture_mode =
            exchange_capture_mode(sys::CUstreamCaptureMode::CU_STREAM_CAPTURE_MODE_RELAXED as u32);
        Ok(CurrentContext { _context: self, previous_capture_mode, _thread: PhantomData })
    }

    /// Verifies that this process was not forked from the one that opened the context.
    pub(crate) fn check_process(&self) -> Result<(), GpuError> {
        if self.process_id == std::process::id() { Ok(()) } else { Err(GpuError::Forked) }
    }

    pub(super) fn device(&self) -> sys::CUdevice {
        self.device
    }

    /// Returns a property of the GPU; zero if the driver does not know it.
    pub(super) fn attribute(&self, attribute: sys::CUdevice_attribute) -> i32 {
        let mut value = 0;
        // SAFETY: `cuDeviceGetAttribute` needs a valid device, and writes a number to `value`.
        match unsafe { sys::cuDeviceGetAttribute(&raw mut value, attribute, self.device) } {
            sys::CUresult::CUDA_SUCCESS => value,
            _ => 0,
        }
    }

    /// Whether [`Context::flush_peer_writes`] must be called before a kernel reads what an RDMA device has written to
    /// this GPU. The result is false if the GPU orders such writes by itself. It is also false if the GPU offers no
    /// flush, in which case the checksums detect stale bytes.
    ///
    /// *Source*: the CUDA Driver API reference, `cuFlushGPUDirectRDMAWrites`.
    pub(crate) fn needs_flush_of_peer_writes(&self) -> bool {
        use sys::CUdevice_attribute as Attribute;
        const ORDERED_FOR_OWNER: i32 =
            sys::CUGPUDirectRDMAWritesOrdering::CU_GPU_DIRECT_RDMA_WRITES_ORDERING_OWNER as i32;
        const FLUSH_BY_HOST: i32 =
            sys::CUflushGPUDirectRDMAWritesOptions::CU_FLUSH_GPU_DIRECT_RDMA_WRITES_OPTION_HOST as i32;

        let ordering = self.attribute(Attribute::CU_DEVICE_ATTRIBUTE_GPU_DIRECT_RDMA_WRITES_ORDERING);
        let flush_options =
            self.attribute(Attribute::CU_DEVICE_ATTRIBUTE_GPU_DIRECT_RDMA_FLUSH_WRITES_OPTIONS);
        let is_ordered = ordering >= ORDERED_FOR_OWNER;
        let can_flush = flush_options & FLUSH_BY_HOST != 0;
        !is_ordered && can_flush
    }

    /// Waits until kernels see all completed writes of RDMA devices.
    pub(crate) fn flush_peer_writes(&self) -> Result<(), GpuError> {
        let _entered = self.enter()?;
        let target =
            sys::CUflushGPUDirectRDMAWritesTarget::CU_FLUSH_GPU_DIRECT_RDMA_WRITES_TARGET_CURRENT_CTX;
        let scope = sys::CUflushGPUDirectRDMAWritesScope::CU_FLUSH_GPU_DIRECT_RDMA_WRITES_TO_OWNER;
        // SAFETY: `cuFlushGPUDirectRDMAWrites` needs a current context, which was entered above.
        check("cuFlushGPUDirectRDMAWrites", unsafe { sys::cuFlushGPUDirectRDMAWrites(target, scope) })
    }

    /// Returns the GPU's product name.
    pub(crate) fn name(&self) -> String {
        // SAFETY: `cuDeviceGetName` needs a buffer of `len` bytes, which `read_text` passes, and ends the name with a zero.
        let name = read_text(|buffer, len| unsafe { sys::cuDeviceGetName(buffer, len, self.device) });
        name.unwrap_or_else(|| "a GPU without a name".to_owned())
    }

    /// Returns the GPU's address on the PCI bus, such as `0000:3B:00.0`; empty if the driver reports none.
    pub(crate) fn pci_address(&self) -> String {
        // SAFETY: `cuDeviceGetPCIBusId` needs a buffer of `len` bytes, which `read_text` passes, and ends the address with
        // a zero.
        let address = read_text(|buffer, len| unsafe { sys::cuDeviceGetPCIBusId(buffer, len, self.device) });
        address.unwrap_or_default()
    }
}

/// Starts the driver if necessary, and returns its handle of the GPU with this number.
fn find_device(ordinal: u32) -> Result<sys::CUdevice, GpuError> {
    // SAFETY: `cuInit` needs zero flags, which it gets. It may be called at any time, and repeatedly.
    check("cuInit", unsafe { sys::cuInit(0) })?;

    let ordinal = i32::try_from(ordinal).unwrap_or(i32::MAX);
    let mut device = 0;
    // SAFETY: `cuDeviceGet` needs an initialised driver, and writes a number to `device`.
    check("cuDeviceGet", unsafe { sys::cuDeviceGet(&raw mut device, ordinal) })?;
    Ok(device)
}

/// Sets how graph captures of other threads affect this thread, and returns the previous mode. A mode is a number,
/// because the enum cannot hold a value that a newer driver adds.
fn exchange_capture_mode(mut mode: u32) -> u32 {
    // SAFETY: `cuThreadExchangeStreamCaptureMode` needs a valid mode, and replaces it by the previous one.
    let answer = unsafe { sys::cuThreadExchangeStreamCaptureMode((&raw mut mode).cast()) };
    if let Err(error) = check("cuThreadExchangeStreamCaptureMode", answer) {
        tracing::debug!(%error, "gpu: calls of this thread may invalidate graph captures");
    }
    mode
}

/// Passes a buffer and its length to a driver function, and returns the text that it writes; `None` if it fails.
fn read_text(write: impl FnOnce(*mut c_char, i32) -> sys::CUresult) -> Option<String> {
    let mut buffer = [0_u8; 128];
    let answer = write(buffer.as_mut_ptr().cast(), buffer.len() as i32);
    if answer != sys::CUresult::CUDA_SUCCESS {
        return None;
    }
    let text = CStr::from_bytes_until_nul(&buffer).ok()?;
    Some(text.to_string_lossy().into_owned())
}

impl PartialEq for Context {
    fn eq(&self, other: &Self) -> bool {
        self.raw == other.raw
    }
}

impl Drop for Context {
    fn drop(&mut self) {
        // The driver does not work in a forked child.
        if self.check_process().is_err() {
            return;
        }
        // SAFETY: `cuDevicePrimaryCtxRelease` needs a context that was retained. `open` did so once, and this releases
        // it once.
        let answer = unsafe { sys::cuDevicePrimaryCtxRelease_v2(self.device) };
        if let Err(error) = check("cuDevicePrimaryCtxRelease", answer) {
            tracing::debug!(%error, "gpu: the context could not be released");
        }
    }
}

impl Drop for CurrentContext<'_> {
    fn drop(&mut self) {
        exchange_capture_mode(self.previous_capture_mode);
        let mut popped = ptr::null_mut();
        // SAFETY: `cuCtxPopCurrent` needs a context on the stack of this thread. `enter` pushed one, and all later ones
        // were popped.
        let answer = unsafe { sys::cuCtxPopCurrent_v2(&raw mut popped) };
        if let Err(error) = check("cuCtxPopCurrent", answer) {
            tracing::debug!(%error, "gpu: the previous context could not be restored");
        }
    }
}
