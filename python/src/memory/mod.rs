//! Conversion of Python objects to block memory.
#![allow(unsafe_code)] // Takes the addresses of memory that Python objects export.

mod cuda_array;
mod dlpack;

use std::ptr::NonNull;

use hearth_client::{DeviceMemory, Gpu, ScatterList};
use pyo3::buffer::PyUntypedBuffer;
use pyo3::prelude::*;
use pyo3::types::{PyList, PyMemoryView, PyTuple};

use crate::error::ClientError;
use crate::gpu::{self, GpuBlock};
use crate::jobs::{BlockMemory, HostMemory, JobClient};

/// The codes in the element format of a buffer that stand for objects and pointers (PEP 3118).
const REFERENCE_FORMAT_CODES: &[u8] = b"OPX&";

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

    /// Parses a buffer's element format.
    ///
    /// *Source*: the format codes in Python's `struct` module.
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

impl MemoryPart {
    /// Returns the memory of an object with the buffer protocol, DLPack or the CUDA Array Interface, tried in this order.
    fn of(
        object: &Bound<'_, PyAny>,
        requirements: MemoryRequirements,
        jobs: &JobClient,
    ) -> Result<Self, ClientError> {
        let buffer_error = match PyMemoryView::from(object) {
            Ok(view) => return Self::of_view(&view, requirements),
            Err(error) => error,
        };
        if let Some(result) = dlpack::memory_part(object, requirements, jobs) {
            return result;
        }
        if let Some(result) = cuda_array::memory_part(object, requirements, jobs) {
            return result;
        }
        Err(ClientError::unusable_memory(object.py(), &buffer_error))
    }

    /// Returns the memory of an object with the buffer protocol.
    fn of_view(
        view: &Bound<'_, PyMemoryView>,
        requirements: MemoryRequirements,
    ) -> Result<Self, ClientError> {
        let buffer =
            PyUntypedBuffer::get(view).map_err(|error| ClientError::unusable_memory(view.py(), &error))?;
        let format = buffer.format().to_bytes();
        // A get would overwrite object references with invalid ones.
        if format.iter().any(|code| REFERENCE_FORMAT_CODES.contains(code)) {
            return Err(ClientError::Memory("the buffer has references instead of numbers".into()));
        }
        requirements.check(FloatType::of_format(format))?;
        if requirements.access == AccessMode::Write && buffer.readonly() {
            return Err(ClientError::Memory("the buffer is read-only, but a get must write to it".into()));
        }
        if !buffer.is_c_contiguous() {
            return Err(ClientError::Memory(
                "the buffer is not contiguous; pass a list with the contiguous pieces of the block".into(),
            ));
        }

        let start = buffer.buf_ptr();
        let len = buffer.len_bytes();
        buffer.release(view.py());
        // SAFETY: only this code has the view, which keeps the checked memory exported until it is dropped.
        unsafe { Self::on_host(start.cast(), len, view.clone().into_any().unbind()) }
    }

    /// Refers to `len` bytes at `start` in host memory.
    ///
    /// # Safety
    /// The bytes are valid while `export` exists. They are writable if the memory is used for a get.
    pub(crate) unsafe fn on_host(start: *mut u8, len: usize, export: Py<PyAny>) -> Result<Self, ClientError> {
        if len == 0 {
            return Err(empty_memory());
        }
        let start = NonNull::new(start).ok_or_else(empty_memory)?;
        // SAFETY: the caller guarantees valid memory while `export` exists.
        Ok(Self::Host(unsafe { HostMemory::new(start, len, export) }))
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

/// Returns the memory of an object, or of all objects in a list or tuple.
pub(crate) fn memory_of(
    object: &Bound<'_, PyAny>,
    requirements: MemoryRequirements,
    jobs: &JobClient,
) -> Result<BlockMemory, ClientError> {
    if let Ok(block) = object.cast::<GpuBlock>() {
        let GpuBlock { gpu, list } = block.get();
        jobs.attach(gpu)?;
        return Ok(BlockMemory::Gpu(gpu.clone(), list.clone()));
    }
    if let Ok(snapshot) = object.cast::<gpu::Snapshot>() {
        if requirements.access != AccessMode::Read {
            return Err(ClientError::Memory("a snapshot is the buffer of a put".into()));
        }
        return Ok(BlockMemory::Snapshot(snapshot.get().take()?));
    }

    let parts: Vec<_> = if let Ok(list) = object.cast::<PyList>() {
        list.iter().collect()
    } else if let Ok(tuple) = object.cast::<PyTuple>() {
        tuple.iter().collect()
    } else {
        vec![object.clone()]
    };
    join_parts(&parts, requirements, jobs)
}

/// Returns the memory of a block that consists of these objects, which are all on the host or all on one GPU.
fn join_parts(
    parts: &[Bound<'_, PyAny>],
    requirements: MemoryRequirements,
    jobs: &JobClient,
) -> Result<BlockMemory, ClientError> {
    if parts.is_empty() {
        return Err(ClientError::Memory("a block needs at least one piece of memory".into()));
    }

    let mut host_pieces = Vec::new();
    let mut gpu_pieces = Vec::new();
    let mut first_gpu = None;
    for part in parts {
        match MemoryPart::of(part, requirements, jobs)? {
            MemoryPart::Host(piece) => host_pieces.push(piece),
            MemoryPart::Gpu(gpu, piece) => {
                first_gpu.get_or_insert(gpu);
                gpu_pieces.push(piece);
            }
        }
    }

    let Some(gpu) = first_gpu else {
        return Ok(BlockMemory::Host(host_pieces));
    };
    if !host_pieces.is_empty() {
        return Err(ClientError::Memory(
            "the pieces of a block must be on the host or on one GPU, not in both".into(),
        ));
    }
    let list = ScatterList::new(gpu_pieces)?;
    gpu.check(&list)?;
    Ok(BlockMemory::Gpu(gpu, list))
}

fn empty_memory() -> ClientError {
    ClientError::Memory("the buffer is empty: it was never allocated, or it was freed".into())
}
