//! CUDA streams, which the device executes in order, and the events that report their completion.

use std::sync::Arc;
use std::time::Duration;
use std::{ptr, thread};

use super::context::Context;
use super::error::GpuError;
use super::{check, sys};

/// Pause between two attempts to wait for an event, while the driver refuses because of a graph capture. It is short,
/// because the work that the event completes is delayed by up to this time.
const CAPTURE_RETRY_PAUSE: Duration = Duration::from_millis(1);
/// Lower numbers are higher priorities. The driver replaces this one by the highest priority of the device.
const HIGHEST_PRIORITY: i32 = -100;

/// A queue of the device. Its methods need a current context.
pub(crate) struct Stream {
    context: Arc<Context>,
    pub(super) raw: sys::CUstream,
    /// False for a stream of the engine.
    is_own: bool,
}

// SAFETY: the driver permits any thread to use a stream.
unsafe impl Send for Stream {}
// SAFETY: the driver permits several threads to use a stream at a time.
unsafe impl Sync for Stream {}

impl Stream {
    /// Creates a stream with the highest priority, so that this library's short kernels do not each wait for a kernel of
    /// the engine. The context must be current.
    pub(crate) fn new(context: &Arc<Context>) -> Result<Self, GpuError> {
        let mut raw = ptr::null_mut();
        // The stream does not wait for the engine's work in the default stream.
        let flags = sys::CUstream_flags::CU_STREAM_NON_BLOCKING as u32;
        // SAFETY: `cuStreamCreateWithPriority` refuses a thread without a context, limits the priority to the device's range,
        // and writes the stream.
        let answer = unsafe { sys::cuStreamCreateWithPriority(&raw mut raw, flags, HIGHEST_PRIORITY) };
        check("cuStreamCreateWithPriority", answer)?;
        Ok(Self { context: Arc::clone(context), raw, is_own: true })
    }

    /// Wraps a stream that the engine owns. `number` is the driver's stream handle. Dropping the result does not destroy the
    /// stream.
    ///
    /// *Errors*: `Capturing` if the engine is capturing a CUDA graph in the stream, because work in that stream, or after it,
    /// would become part of the graph.
    ///
    /// # Safety
    /// The number belongs to a predefined driver stream, or to a stream in this context that outlives the result.
    pub(crate) unsafe fn of_engine(context: &Arc<Context>, number: u64) -> Result<Self, GpuError> {
        let raw = ptr::with_exposed_provenance_mut(number as usize);
        // The status is read as a number, because the enum cannot hold a value that a newer driver adds.
        let mut status: u32 = 0;
        // SAFETY: `cuStreamIsCapturing` needs an existing stream, which the caller guarantees, and writes the status.
        check("cuStreamIsCapturing", unsafe { sys::cuStreamIsCapturing(raw, (&raw mut status).cast()) })?;
        if status != sys::CUstreamCaptureStatus::CU_STREAM_CAPTURE_STATUS_NONE as u32 {
            return Err(GpuError::Capturing);
        }
        Ok(Self { context: Arc::clone(context), raw, is_own: false })
    }

    /// Returns the number by which other code in this process refers to the stream.
    pub(crate) fn number(&self) -> u64 {
        self.raw.expose_provenance() as u64
    }

    /// Submits a copy of `len` bytes from the host to the GPU. The copy may still be in flight when the call returns.
    ///
    /// # Safety
    /// Both ranges stay valid until the stream has completed the copy.
    pub(crate) unsafe fn upload(&self, to: u64, from: *const u8, len: usize) -> Result<(), GpuError> {
        // SAFETY: `cuMemcpyHtoDAsync` needs memory that is valid during the copy, which the caller guarantees.
        check("cuMemcpyHtoDAsync", unsafe { sys::cuMemcpyHtoDAsync_v2(to, from.cast(), len, self.raw) })
    }

    /// Submits a copy of `len` bytes from the GPU to the host. The copy may still be in flight when the call returns.
    ///
    /// # Safety
    /// As for [`Stream::upload`], and nothing else accesses the host's range until then.
    pub(crate) unsafe fn download(&self, to: *mut u8, from: u64, len: usize) -> Result<(), GpuError> {
        // SAFETY: `cuMemcpyDtoHAsync` needs memory that is valid during the copy, which the caller guarantees.
        check("cuMemcpyDtoHAsync", unsafe { sys::cuMemcpyDtoHAsync_v2(to.cast(), from, len, self.raw) })
    }

    /// Makes the GPU run later work of this stream only after everything that was submitted to `other` until now. The
    /// calling thread does not wait.
    pub(crate) fn wait_for(&self, other: &Self) -> Result<(), GpuError> {
        let event = other.record_event()?;
        // SAFETY: `cuStreamWaitEvent` needs an existing event and stream. The driver keeps a destroyed event while a
        // stream waits for it.
        check("cuStreamWaitEvent", unsafe { sys::cuStreamWaitEvent(self.raw, event.raw, 0) })
    }

    /// Returns an event that completes when the GPU has finished everything that was submitted to this stream until now.
    pub(crate) fn record_event(&self) -> Result<CudaEvent, GpuError> {
        // With `BLOCKING_SYNC`, a thread that waits for the event sleeps instead of spinning.
        let flags = sys::CUevent_flags::CU_EVENT_BLOCKING_SYNC as u32
            | sys::CUevent_flags::CU_EVENT_DISABLE_TIMING as u32;
        let mut raw = ptr::null_mut();
        // SAFETY: `cuEventCreate` refuses a thread without a context, and writes the event.
        check("cuEventCreate", unsafe { sys::cuEventCreate(&raw mut raw, flags) })?;

        let event = CudaEvent { context: Arc::clone(&self.context), raw };
        // SAFETY: `cuEventRecord` needs an event and a stream of the same context. Both exist in this one.
        check("cuEventRecord", unsafe { sys::cuEventRecord(raw, self.raw) })?;
        Ok(event)
    }

    /// Blocks the thread until the GPU has finished all work in this stream. The call fails only if the context has failed,
    /// and the GPU then no longer uses any memory.
    pub(crate) fn synchronize(&self) -> Result<(), GpuError> {
        // SAFETY: `cuStreamSynchronize` needs an existing stream.
        check("cuStreamSynchronize", unsafe { sys::cuStreamSynchronize(self.raw) })
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        if !self.is_own {
            return;
        }
        let destroyed = self.context.enter().and_then(|_entered| {
            self.synchronize()?;
            // SAFETY: `cuStreamDestroy` needs an existing stream. It is destroyed only here.
            check("cuStreamDestroy", unsafe { sys::cuStreamDestroy_v2(self.raw) })
        });
        if let Err(error) = destroyed {
            tracing::debug!(%error, "gpu: the stream could not be destroyed");
        }
    }
}

/// Completes when the device has finished the work that was submitted before it.
pub(crate) struct CudaEvent {
    context: Arc<Context>,
    raw: sys::CUevent,
}

// SAFETY: the driver permits any thread to use an event.
unsafe impl Send for CudaEvent {}

impl CudaEvent {
    /// Blocks the thread until the event has completed. The call fails only if the context has failed, and the GPU then
    /// no longer uses any memory.
    pub(crate) fn wait(&self) -> Result<(), GpuError> {
        let _entered = self.context.enter()?;
        loop {
            // SAFETY: `cuEventSynchronize` needs an existing event.
            match unsafe { sys::cuEventSynchronize(self.raw) } {
                // The driver refuses to wait during a graph capture. The GPU may still be copying, so the call must not
                // return yet.
                sys::CUresult::CUDA_ERROR_STREAM_CAPTURE_UNSUPPORTED => thread::sleep(CAPTURE_RETRY_PAUSE),
                answer => return check("cuEventSynchronize", answer),
            }
        }
    }
}

impl Drop for CudaEvent {
    fn drop(&mut self) {
        let destroyed = self.context.enter().and_then(|_entered| {
            // SAFETY: `cuEventDestroy` needs an existing event. It is destroyed only here.
            check("cuEventDestroy", unsafe { sys::cuEventDestroy_v2(self.raw) })
        });
        if let Err(error) = destroyed {
            tracing::debug!(%error, "gpu: an event could not be destroyed");
        }
    }
}
