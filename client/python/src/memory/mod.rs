//! Access to the memory of Python objects that contains blocks.
#![allow(unsafe_code)] // Accesses the memory without the interpreter's lock.

mod cuda_array;
mod dlpack;

use std::ptr::NonNull;
use std::slice;

use bytes::Bytes;
use hearth_client::{DeviceMemory, EngineBuf, Gpu, ScatterList, Snapshot};
use hearth_ffi::{BlockMemory, JobClient, Payload, PayloadLease};
use pyo3::buffer::PyUntypedBuffer;
use pyo3::prelude::*;
use pyo3::types::{PyList, PyMemoryView, PyTuple};

use crate::error::ClientError;
use crate::gpu::{self, GpuBlock};

/// The access that a job needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AccessMode {
    Read,
    Write,
}

/// Floating-point types. Memory of any other type is treated as bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FloatType {
    F16,
    Bf16,
    F32,
    F64,
}

impl FloatType {
    /// Parses the `dtype` of a layout.
    pub(crate) fn named(name: &str) -> Option<Self> {
        match name {
            "f16" | "fp16" | "float16" => Some(Self::F16),
            "bf16" | "bfloat16" => Some(Self::Bf16),
            "f32" | "fp32" | "float32" => Some(Self::F32),
            "f64" | "fp64" | "float64" => Some(Self::F64),
            _ => None,
        }
    }

    /// Returns the IEEE 754 type with this size.
    pub(crate) fn of_bytes(bytes: usize) -> Option<Self> {
        match bytes {
            2 => Some(Self::F16),
            4 => Some(Self::F32),
            8 => Some(Self::F64),
            _ => None,
        }
    }

    /// Parses the element format of a buffer.
    ///
    /// *Source*: the codes of Python's module `struct`.
    fn of_format(format: &[u8]) -> Option<Self> {
        match format {
            [b'e'] | [b'@' | b'=' | b'<' | b'>' | b'!', b'e'] => Some(Self::F16),
            [b'f'] | [b'@' | b'=' | b'<' | b'>' | b'!', b'f'] => Some(Self::F32),
            [b'd'] | [b'@' | b'=' | b'<' | b'>' | b'!', b'd'] => Some(Self::F64),
            _ => None,
        }
    }
}

/// Requirements on the memory of a block.
#[derive(Debug, Clone, Copy)]
pub(crate) struct MemoryRequirements {
    pub(crate) access: AccessMode,
    /// The floating-point type of the layout, if it has one.
    pub(crate) float: Option<FloatType>,
}

impl MemoryRequirements {
    /// Checks that the floating-point type of the caller's memory matches the type that the layout expects.
    pub(crate) fn check(self, found: Option<FloatType>) -> Result<(), ClientError> {
        match (self.float, found) {
            (Some(expected), Some(found)) if expected != found => Err(ClientError::Memory(format!(
                "the buffer has elements of type {found:?}, but the layout has {expected:?}"
            ))),
            _ => Ok(()),
        }
    }
}

/// A contiguous part of a block's memory.
pub(crate) enum MemoryPart {
    /// Host memory.
    Host(HostMemory),
    /// GPU memory, which keeps its Python object alive.
    Gpu(Gpu, DeviceMemory),
}

/// Contiguous host memory of a Python object. The object keeps it in place while this value exists.
pub(crate) struct HostMemory {
    start: NonNull<u8>,
    len: usize,
    /// Prevents the object from freeing or moving its memory. If it is dropped without the interpreter's
    /// lock, PyO3 releases it when the lock is next acquired.
    _export: Py<PyAny>,
}

// SAFETY: the memory is not bound to a thread, and any thread may drop `_export`.
unsafe impl Send for HostMemory {}
// SAFETY: as above, and shared references only allow reads.
unsafe impl Sync for HostMemory {}

impl HostMemory {
    /// Refers to `len` bytes at `start`.
    ///
    /// # Safety
    /// The bytes are valid while `export` exists. They are writable if the memory is used for a get.
    pub(crate) unsafe fn new(start: *mut u8, len: usize, export: Py<PyAny>) -> Result<Self, ClientError> {
        let start = NonNull::new(start).filter(|_| len > 0).ok_or_else(empty_memory)?;
        Ok(Self { start, len, _export: export })
    }

    fn of_view(
        view: &Bound<'_, PyMemoryView>,
        requirements: MemoryRequirements,
    ) -> Result<Self, ClientError> {
        let unusable = |error: PyErr| ClientError::Memory(error.value(view.py()).to_string());
        let buffer = PyUntypedBuffer::get(view).map_err(unusable)?;
        // A get would overwrite object references with invalid ones.
        if buffer.format().to_bytes().iter().any(|code| b"OPX&".contains(code)) {
            return Err(ClientError::Memory("the buffer has references instead of numbers".into()));
        }
        requirements.check(FloatType::of_format(buffer.format().to_bytes()))?;
        if requirements.access == AccessMode::Write && buffer.readonly() {
            return Err(ClientError::Memory("the buffer is read-only, but a get must write to it".into()));
        }
        if !buffer.is_c_contiguous() {
            return Err(ClientError::Memory(
                "the buffer is not contiguous; pass a list with the contiguous pieces of the block".into(),
            ));
        }
        let (start, len) = (buffer.buf_ptr(), buffer.len_bytes());
        buffer.release(view.py());
        // SAFETY: only this code has the view, which keeps the checked memory exported until it is dropped.
        unsafe { Self::new(start.cast(), len, view.clone().into_any().unbind()) }
    }

    fn bytes(&self) -> &[u8] {
        // SAFETY: the export keeps `len` bytes at `start` readable. If Python code violates the documentation
        // and writes to them during a put, the node rejects the block, because its checksum was computed
        // before.
        unsafe { slice::from_raw_parts(self.start.as_ptr(), self.len) }
    }
}

fn empty_memory() -> ClientError {
    ClientError::Memory("the buffer is empty: it was never allocated, or it was freed".into())
}

impl MemoryPart {
    fn of(
        object: &Bound<'_, PyAny>,
        requirements: MemoryRequirements,
        jobs: &JobClient<PythonMemory>,
    ) -> Result<Self, ClientError> {
        match PyMemoryView::from(object) {
            Ok(view) => HostMemory::of_view(&view, requirements).map(Self::Host),
            Err(error) => dlpack::memory_part(object, requirements, jobs)
                .or_else(|| cuda_array::memory_part(object, requirements, jobs))
                .unwrap_or_else(|| Err(ClientError::Memory(error.value(object.py()).to_string()))),
        }
    }

    /// Refers to `len` bytes at `address` on a GPU.
    ///
    /// # Safety
    /// The bytes are valid while `export` exists. They are writable if the memory is used for a get.
    pub(crate) unsafe fn on_gpu(
        gpu: Gpu,
        address: u64,
        len: usize,
        export: Py<PyAny>,
    ) -> Result<Self, ClientError> {
        if address == 0 || len == 0 {
            return Err(empty_memory());
        }
        // SAFETY: the caller guarantees valid memory while `export` exists.
        let memory = unsafe { gpu.adopt(address, len, export) }?;
        Ok(Self::Gpu(gpu, memory))
    }
}

/// The memory of one block.
pub(crate) struct PythonMemory {
    memory: BlockPieces,
    len: usize,
}

/// One or more pieces, in the order of the block's bytes.
enum BlockPieces {
    Host(Vec<HostMemory>),
    Gpu(Gpu, ScatterList),
    Snapshot(Snapshot),
}

impl PythonMemory {
    /// Returns the memory of an object, or of all objects in a list or tuple.
    pub(crate) fn of(
        object: &Bound<'_, PyAny>,
        requirements: MemoryRequirements,
        jobs: &JobClient<Self>,
    ) -> Result<Self, ClientError> {
        if let Ok(block) = object.cast::<GpuBlock>() {
            let GpuBlock { gpu, list } = block.get();
            jobs.attach(gpu)?;
            return Ok(Self { len: list.len(), memory: BlockPieces::Gpu(gpu.clone(), list.clone()) });
        }
        if let Ok(snapshot) = object.cast::<gpu::Snapshot>() {
            if requirements.access != AccessMode::Read {
                return Err(ClientError::Memory("a snapshot is the buffer of a put".into()));
            }
            let taken = snapshot.get().take()?;
            return Ok(Self { len: taken.block_bytes(), memory: BlockPieces::Snapshot(taken) });
        }
        let parts: Vec<_> = if let Ok(list) = object.cast::<PyList>() {
            list.iter().collect()
        } else if let Ok(tuple) = object.cast::<PyTuple>() {
            tuple.iter().collect()
        } else {
            vec![object.clone()]
        };
        if parts.is_empty() {
            return Err(ClientError::Memory("a block needs at least one piece of memory".into()));
        }
        let (mut pieces, mut on_gpu) = (Vec::new(), None);
        for part in &parts {
            match MemoryPart::of(part, requirements, jobs)? {
                MemoryPart::Host(piece) => pieces.push(piece),
                MemoryPart::Gpu(gpu, memory) => {
                    on_gpu.get_or_insert_with(|| (gpu, Vec::new())).1.push(memory);
                }
            }
        }
        match on_gpu {
            None => {
                let len = pieces.iter().map(|piece| piece.len).sum();
                Ok(Self { memory: BlockPieces::Host(pieces), len })
            }
            Some((gpu, memories)) if pieces.is_empty() => {
                let list = ScatterList::new(memories)?;
                gpu.check(&list)?;
                Ok(Self { len: list.len(), memory: BlockPieces::Gpu(gpu, list) })
            }
            Some(_) => Err(ClientError::Memory(
                "the pieces of a block must be on the host or on one GPU, not in both".into(),
            )),
        }
    }
}

impl BlockMemory for PythonMemory {
    fn block_bytes(&self) -> usize {
        self.len
    }

    fn gpu(&self) -> Option<&Gpu> {
        match &self.memory {
            BlockPieces::Host(_) | BlockPieces::Snapshot(_) => None,
            BlockPieces::Gpu(gpu, _) => Some(gpu),
        }
    }

    fn is_copied(&self) -> bool {
        match &self.memory {
            BlockPieces::Host(pieces) => pieces.len() > 1,
            BlockPieces::Gpu(..) => true,
            BlockPieces::Snapshot(_) => false,
        }
    }

    fn lease(&mut self) -> EngineBuf {
        let piece = |piece: &HostMemory| NonNull::slice_from_raw_parts(piece.start, piece.len);
        match &self.memory {
            // SAFETY: the exports keep the memory in place until the job ends, and the job revokes this
            // buffer first. The memory was checked for write access, and the documentation forbids Python
            // code to use it until then.
            BlockPieces::Host(pieces) => unsafe { EngineBuf::new(pieces.iter().map(piece).collect()) },
            BlockPieces::Gpu(gpu, list) => {
                EngineBuf::on_gpu(gpu, list.clone()).expect("the memory was checked when it was created")
            }
            BlockPieces::Snapshot(_) => unreachable!("a get accepts no snapshot"),
        }
    }

    fn into_payload(self, lease: PayloadLease) -> Option<Payload> {
        Some(match self.memory {
            BlockPieces::Host(mut pieces) => Payload::Host(match pieces.pop() {
                Some(piece) if pieces.is_empty() => Bytes::from_owner(PayloadOwner { piece, _lease: lease }),
                last => {
                    let pieces: Vec<_> = pieces.iter().chain(&last).map(HostMemory::bytes).collect();
                    pieces.concat().into()
                }
            }),
            BlockPieces::Gpu(gpu, list) => Payload::Gpu(gpu, list),
            BlockPieces::Snapshot(snapshot) => Payload::Snapshot(snapshot),
        })
    }
}

/// Memory that a block is sent from, without a copy.
struct PayloadOwner {
    piece: HostMemory,
    _lease: PayloadLease,
}

impl AsRef<[u8]> for PayloadOwner {
    fn as_ref(&self) -> &[u8] {
        self.piece.bytes()
    }
}
