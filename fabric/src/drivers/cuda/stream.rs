//! Copies that the device executes in the order of their submission, and events that report their completion.

use std::sync::Arc;
use std::time::Duration;
use std::{ptr, thread};

use cudarc::driver::sys;

use super::check;
use super::context::Context;
use super::error::GpuError;
use super::kernel::{Direction, Kernel, Piece};

/// Pause between two attempts to wait for an event, while the driver refuses because of a graph capture.
const CAPTURE_RETRY_PAUSE: Duration = Duration::from_millis(1);

/// Number of pieces from which on a kernel copies a block. Fewer pieces are copied one by one, which occupies no
/// processor of the GPU.
const LAUNCH_PIECES_MIN: usize = 4;

/// A copy between a block in host memory and its pieces on the GPU.
pub(crate) struct HostCopy {
    pub(crate) block: *mut u8,
    /// Whether the GPU can access the block directly.
    pub(crate) is_pinned: bool,
    pub(crate) pieces: Vec<Piece>,
}

/// Work that needs copies, and that owns all memory which they use.
///
/// # Safety
/// The memory that `copies` returns is valid for the copies until `complete` is called or the job is dropped: nothing
/// else frees, moves or changes it.
pub(crate) unsafe trait CopyJob: Send {
    /// Returns the copies. It is called once, and may take the time that pinning memory takes.
    fn copies(&mut self, context: &Arc<Context>) -> Vec<HostCopy>;

    /// Takes the memory back, because the device no longer uses it.
    fn complete(self: Box<Self>, result: Result<(), GpuError>);
}

/// A queue of the device for copies in one direction. One thread uses it, with its context current.
pub(crate) struct Stream {
    context: Arc<Context>,
    raw: sys::CUstream,
    direction: Direction,
    /// Compiled when it is first needed; `None` inside if that failed.
    kernel: Option<Option<Kernel>>,
}

// SAFETY: the driver permits any thread to use a stream, and only its owner uses this one.
unsafe impl Send for Stream {}

impl Stream {
    pub(crate) fn new(context: &Arc<Context>, direction: Direction) -> Result<Self, GpuError> {
        let _entered = context.enter()?;
        let mut raw = ptr::null_mut();
        // The stream does not wait for the engine's work in the default stream.
        let flags = sys::CUstream_flags::CU_STREAM_NON_BLOCKING as u32;
        // SAFETY: `cuStreamCreate` needs a current context, which was entered above, and writes the stream.
        check("cuStreamCreate", unsafe { sys::cuStreamCreate(&raw mut raw, flags) })?;
        Ok(Self { context: Arc::clone(context), raw, direction, kernel: None })
    }

    pub(crate) fn context(&self) -> &Arc<Context> {
        &self.context
    }

    /// Returns the number by which other code in this process refers to the stream.
    pub(crate) fn number(&self) -> u64 {
        self.raw.expose_provenance() as u64
    }

    /// Submits all copies of a job. If the device refuses one, the others may still be in flight until the event of
    /// [`Stream::record_event`] has completed.
    pub(crate) fn submit(&mut self, work: &mut dyn CopyJob) -> Result<(), GpuError> {
        work.copies(&self.context).iter().try_for_each(|copy| {
            if copy.is_pinned && copy.pieces.len() >= LAUNCH_PIECES_MIN && self.launch(copy) {
                return Ok(());
            }
            copy.pieces.iter().try_for_each(|piece| self.copy(copy.block, piece))
        })
    }

    /// Copies all pieces of a block with one launch. False if that is not possible; they are then copied one by one.
    fn launch(&mut self, copy: &HostCopy) -> bool {
        let kernel = self.kernel.get_or_insert_with(|| {
            Kernel::load(&self.context)
                .inspect_err(|error| tracing::warn!(%error, "gpu: no kernel, pieces are copied one by one"))
                .ok()
        });
        let Some(kernel) = kernel else { return false };
        // SAFETY: `launch` needs pieces within valid memory. The job of the copy guarantees that until the stream has
        // completed it.
        let launched = unsafe { kernel.launch(self.raw, copy.block, &copy.pieces, self.direction) };
        launched.inspect_err(|error| tracing::debug!(%error, "gpu: a kernel launch failed")).is_ok()
    }

    fn copy(&self, block: *mut u8, piece: &Piece) -> Result<(), GpuError> {
        let (host, len) = (block.wrapping_add(piece.offset as usize), piece.len as usize);
        match self.direction {
            Direction::ToDevice => {
                // SAFETY: `cuMemcpyHtoDAsync` needs memory that is valid until the copy has completed. The job of the
                // copy guarantees that.
                let answer = unsafe {
                    sys::cuMemcpyHtoDAsync_v2(piece.address, host.cast_const().cast(), len, self.raw)
                };
                check("cuMemcpyHtoDAsync", answer)
            }
            Direction::FromDevice => {
                // SAFETY: `cuMemcpyDtoHAsync` needs memory that is valid until the copy has completed. The job of the
                // copy guarantees that.
                let answer = unsafe { sys::cuMemcpyDtoHAsync_v2(host.cast(), piece.address, len, self.raw) };
                check("cuMemcpyDtoHAsync", answer)
            }
        }
    }

    /// Returns an event for everything that was submitted until now.
    pub(crate) fn record_event(&self) -> CudaEvent {
        let flags = sys::CUevent_flags::CU_EVENT_BLOCKING_SYNC as u32
            | sys::CUevent_flags::CU_EVENT_DISABLE_TIMING as u32;
        let mut event = CudaEvent { raw: ptr::null_mut(), failure: None };
        // SAFETY: `cuEventCreate` needs a current context, which this thread has, and writes the event.
        let created = check("cuEventCreate", unsafe { sys::cuEventCreate(&raw mut event.raw, flags) });
        let recorded = created.and_then(|()| {
            // SAFETY: `cuEventRecord` needs an event and a stream of the same context. Both were created in this one.
            check("cuEventRecord", unsafe { sys::cuEventRecord(event.raw, self.raw) })
        });
        if let Err(error) = recorded {
            // Without an event, the whole stream is awaited here.
            // SAFETY: `cuStreamSynchronize` needs an existing stream, which `self` owns.
            let ended = check("cuStreamSynchronize", unsafe { sys::cuStreamSynchronize(self.raw) });
            event.failure = ended.err().map(|_| error);
        }
        event
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        let ended = self.context.enter().and_then(|_entered| {
            // The kernel must not be unloaded while it runs.
            // SAFETY: `cuStreamSynchronize` needs an existing stream, which `self` owns.
            check("cuStreamSynchronize", unsafe { sys::cuStreamSynchronize(self.raw) })?;
            // SAFETY: `cuStreamDestroy` needs an existing stream. It is destroyed only here.
            check("cuStreamDestroy", unsafe { sys::cuStreamDestroy_v2(self.raw) })
        });
        if let Err(error) = ended {
            tracing::debug!(%error, "gpu: the stream could not be destroyed");
        }
    }
}

/// Makes one stream wait for everything that was submitted to another one until now. The host waits for neither.
///
/// # Safety
/// Both numbers belong to existing streams of this context, or to the predefined streams of the driver.
pub(crate) unsafe fn make_stream_wait(context: &Context, stream: u64, other: u64) -> Result<(), GpuError> {
    let _entered = context.enter()?;
    let [stream, other] = [stream, other].map(|number| ptr::with_exposed_provenance_mut(number as usize));
    let mut status = sys::CUstreamCaptureStatus::CU_STREAM_CAPTURE_STATUS_NONE;
    // SAFETY: `cuStreamIsCapturing` needs an existing stream, which the caller guarantees, and writes the status.
    check("cuStreamIsCapturing", unsafe { sys::cuStreamIsCapturing(other, &raw mut status) })?;
    if status != sys::CUstreamCaptureStatus::CU_STREAM_CAPTURE_STATUS_NONE {
        // A stream that waits for a captured one becomes a part of the graph.
        return Err(GpuError::Capturing);
    }
    let mut event = ptr::null_mut();
    let flags = sys::CUevent_flags::CU_EVENT_DISABLE_TIMING as u32;
    // SAFETY: `cuEventCreate` needs a current context, which was entered above, and writes the event.
    check("cuEventCreate", unsafe { sys::cuEventCreate(&raw mut event, flags) })?;
    // SAFETY: `cuEventRecord` needs an existing event and stream. The event was created above, and the caller
    // guarantees the stream.
    let recorded = check("cuEventRecord", unsafe { sys::cuEventRecord(event, other) });
    let waiting = recorded.and_then(|()| {
        // SAFETY: `cuStreamWaitEvent` needs an existing event and stream. The event was created above, and the caller
        // guarantees the stream.
        check("cuStreamWaitEvent", unsafe { sys::cuStreamWaitEvent(stream, event, 0) })
    });
    // SAFETY: `cuEventDestroy` needs an existing event, which is destroyed once. The driver keeps it while a stream
    // waits for it.
    let destroyed = check("cuEventDestroy", unsafe { sys::cuEventDestroy_v2(event) });
    waiting.and(destroyed)
}

/// Completes when the device has finished the work that was submitted before it. Dropping it waits for that, so that no
/// memory is freed during a copy. Its context must be current in the thread that uses it.
pub(crate) struct CudaEvent {
    raw: sys::CUevent,
    /// Why there is no event, if waiting for the stream failed as well.
    failure: Option<GpuError>,
}

// SAFETY: the driver permits any thread to use an event.
unsafe impl Send for CudaEvent {}

impl CudaEvent {
    /// Waits until the event has completed. If the context was destroyed this fails, and the device no longer uses any
    /// memory.
    pub(crate) fn wait(&self) -> Result<(), GpuError> {
        if let Some(error) = &self.failure {
            return Err(error.clone());
        }
        if self.raw.is_null() {
            return Ok(());
        }
        loop {
            // SAFETY: `cuEventSynchronize` needs an existing event. One that was never recorded counts as completed.
            match unsafe { sys::cuEventSynchronize(self.raw) } {
                // With this result the device may still be copying.
                sys::CUresult::CUDA_ERROR_STREAM_CAPTURE_UNSUPPORTED => thread::sleep(CAPTURE_RETRY_PAUSE),
                answer => return check("cuEventSynchronize", answer),
            }
        }
    }
}

impl Drop for CudaEvent {
    fn drop(&mut self) {
        if self.raw.is_null() {
            return;
        }
        let _context_gone = self.wait();
        // SAFETY: `cuEventDestroy` needs an existing event. It is destroyed only here.
        if let Err(error) = check("cuEventDestroy", unsafe { sys::cuEventDestroy_v2(self.raw) }) {
            tracing::debug!(%error, "gpu: an event could not be destroyed");
        }
    }
}
