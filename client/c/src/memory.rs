//! Access to the memory of a C engine, until the job that uses it ends.

use std::ffi::c_void;
use std::ptr::NonNull;
use std::slice;
use std::sync::Arc;

use hearth_client::{DeviceMemory, EngineBuf, Gpu, GpuError, ScatterList};
use hearth_ffi::{BlockMemory, Payload, PayloadLease};
use parking_lot::Mutex;

/// Read access to the memory of a put. True once it is revoked.
#[derive(Default)]
pub(crate) struct ReadAccess(Mutex<bool>);

impl ReadAccess {
    /// Revokes the access. Waits for a read in progress.
    pub(crate) fn revoke(&self) {
        *self.0.lock() = true;
    }

    /// Runs `read`, unless the access is revoked.
    fn with_access<T>(&self, read: impl FnOnce() -> T) -> Option<T> {
        let has_ended = self.0.lock();
        (!*has_ended).then(read)
    }
}

/// The memory of one block.
pub(crate) struct EngineMemory {
    pieces: Vec<(*mut c_void, usize)>,
    len: usize,
    access: Arc<ReadAccess>,
    /// The GPU and the scatter list of the pieces, if they are in GPU memory.
    on_gpu: Option<(Gpu, ScatterList)>,
}

// SAFETY: the memory is not bound to a thread.
unsafe impl Send for EngineMemory {}

impl EngineMemory {
    /// Refers to the given pieces of memory. They are on a GPU if one of them begins in `registered` memory.
    ///
    /// # Errors
    /// Not all of such pieces lie in the registered memory of one GPU, or they are too long for its ring.
    ///
    /// # Safety
    /// The pieces stay valid, and only this library writes to them, until the job that uses them ends.
    pub(crate) unsafe fn new(
        pieces: Vec<(*mut c_void, usize)>,
        access: &Arc<ReadAccess>,
        registered: &[(Gpu, DeviceMemory)],
    ) -> Result<Self, GpuError> {
        let len = pieces.iter().map(|(_, len)| len).sum();
        let locate = |(start, len): &(*mut c_void, usize)| {
            registered.iter().find_map(|(gpu, memory)| {
                let offset = start
                    .addr()
                    .checked_sub(memory.address() as usize)
                    .filter(|offset| *offset < memory.len())?;
                Some((gpu, memory.slice(offset..offset.saturating_add(*len))))
            })
        };
        let mut on_gpu = None;
        if let Some((gpu, _)) = pieces.iter().find_map(locate) {
            let memory = |piece| locate(piece).ok_or(GpuError::NotDeviceMemory)?.1;
            let list = ScatterList::new(pieces.iter().map(memory).collect::<Result<_, _>>()?)?;
            gpu.check(&list)?;
            on_gpu = Some((gpu.clone(), list));
        }
        Ok(Self { pieces, len, access: Arc::clone(access), on_gpu })
    }
}

impl BlockMemory for EngineMemory {
    fn block_bytes(&self) -> usize {
        self.len
    }

    fn gpu(&self) -> Option<&Gpu> {
        self.on_gpu.as_ref().map(|(gpu, _)| gpu)
    }

    fn is_copied(&self) -> bool {
        true
    }

    fn lease(&mut self) -> EngineBuf {
        if let Some((gpu, list)) = &self.on_gpu {
            return EngineBuf::on_gpu(gpu, list.clone()).expect("the memory was checked when it was created");
        }
        let piece = |(start, len): &(*mut c_void, usize)| {
            NonNull::new(start.cast()).map(|start| NonNull::slice_from_raw_parts(start, *len))
        };
        // SAFETY: the caller of `EngineMemory::new` guarantees valid memory until the job ends, and the job
        // revokes this buffer first.
        unsafe { EngineBuf::new(self.pieces.iter().filter_map(piece).collect()) }
    }

    /// Copies the bytes: an engine may free its memory when the job has ended, and connections may read the
    /// payload a little longer.
    fn into_payload(self, _lease: PayloadLease) -> Option<Payload> {
        if let Some((gpu, list)) = self.on_gpu {
            // Registered memory stays allocated, and a job that has ended discards what it reads.
            return Some(Payload::Gpu(gpu, list));
        }
        let copy = || {
            let mut bytes = Vec::with_capacity(self.len);
            for (start, len) in &self.pieces {
                // SAFETY: the memory is valid until the access is revoked, and `revoke` waits for this read.
                bytes.extend_from_slice(unsafe { slice::from_raw_parts(start.cast::<u8>(), *len) });
            }
            Payload::Host(bytes.into())
        };
        self.access.with_access(copy)
    }
}
