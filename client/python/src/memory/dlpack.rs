//! Memory of tensors without the buffer protocol, such as those of torch, on the host or on a GPU.
//!
//! *Source*: `dlpack.h` 0.8 and the Python specification of DLPack.
#![allow(unsafe_code)] // Reads the producer's structure in a capsule.

use std::ffi::c_void;

use pyo3::prelude::*;
use pyo3::types::{IntoPyDict, PyCapsule};

use super::{FloatType, MemoryPart, MemoryRequirements};
use crate::error::ClientError;
use crate::jobs::JobClient;

/// Device types with memory that the host can access: CPU, CUDA pinned and ROCm pinned memory.
const HOST_DEVICES: [i32; 3] = [1, 3, 11];
/// Device type of CUDA GPUs.
const CUDA: i32 = 2;
/// Type code of IEEE 754 floating-point numbers.
const FLOAT: u8 = 2;
/// Type code of object references.
const OPAQUE_HANDLE: u8 = 3;
/// Type code of bfloat16 numbers.
const BFLOAT: u8 = 4;

/// `DLTensor`, the first field of a `DLManagedTensor`.
#[repr(C)]
struct DlTensor {
    data: *mut c_void,
    device_type: i32,
    device_id: i32,
    dimensions: i32,
    type_code: u8,
    type_bits: u8,
    type_lanes: u16,
    shape: *const i64,
    strides: *const i64,
    byte_offset: u64,
}

/// Returns the memory of a tensor; `None` if the object is not one.
pub(super) fn memory_part(
    object: &Bound<'_, PyAny>,
    requirements: MemoryRequirements,
    jobs: &JobClient,
) -> Option<Result<MemoryPart, ClientError>> {
    let device = object.call_method0("__dlpack_device__").ok()?;
    Some(of_tensor(object, &device, requirements, jobs))
}

fn of_tensor(
    object: &Bound<'_, PyAny>,
    device: &Bound<'_, PyAny>,
    requirements: MemoryRequirements,
    jobs: &JobClient,
) -> Result<MemoryPart, ClientError> {
    let unusable = |error: PyErr| ClientError::Memory(error.value(object.py()).to_string());
    let (device_type, device_id): (i32, u32) = device.extract().map_err(unusable)?;
    let gpu = match device_type {
        CUDA => Some(jobs.gpu(device_id)?),
        host if HOST_DEVICES.contains(&host) => None,
        _ => {
            return Err(ClientError::Device(format!(
                "the tensor is on device {device_type}:{device_id}, but only host and CUDA memory are supported; \
                 copy it to a pinned host tensor"
            )));
        }
    };
    // With this argument, the producer makes our stream wait for its own work on the memory.
    let stream = gpu.as_ref().map(|gpu| [("stream", gpu.stream())].into_py_dict(object.py()));
    let stream = stream.transpose().map_err(unusable)?;
    let export = object.call_method("__dlpack__", (), stream.as_ref()).map_err(unusable)?;
    let capsule = export.cast::<PyCapsule>().map_err(|error| unusable(error.into()))?;
    let tensor = capsule.pointer_checked(Some(c"dltensor")).map_err(unusable)?.cast::<DlTensor>();
    // SAFETY: a capsule of this name points to a `DLManagedTensor`, which exists as long as the capsule. No
    // other code has the capsule, so the tensor cannot be taken out of it.
    let tensor = unsafe { tensor.as_ref() };
    if tensor.type_code == OPAQUE_HANDLE {
        return Err(ClientError::Memory("the tensor has references instead of numbers".into()));
    }
    requirements.check(match tensor.type_code {
        FLOAT => FloatType::of_bytes(usize::from(tensor.type_bits / 8)),
        BFLOAT => Some(FloatType::Bf16),
        _ => None,
    })?;
    let len = len_bytes(tensor).ok_or_else(|| {
        ClientError::Memory(
            "the tensor is not contiguous; pass a list with the contiguous pieces of the block".into(),
        )
    })?;
    let offset =
        usize::try_from(tensor.byte_offset).map_err(|error| ClientError::Memory(error.to_string()))?;
    let start = if tensor.data.is_null() { tensor.data } else { tensor.data.wrapping_byte_add(offset) };
    let keeper = export.clone().unbind();
    match gpu {
        // SAFETY: only this code has the capsule, which keeps the tensor and its memory until it is dropped.
        // Tensors in this form are writable by definition.
        Some(gpu) => unsafe { MemoryPart::on_gpu(gpu, start.addr() as u64, len, keeper) },
        // SAFETY: as above.
        None => unsafe { MemoryPart::on_host(start.cast(), len, keeper) },
    }
}

/// Returns the length of a contiguous tensor in bytes; `None` if it is not contiguous.
fn len_bytes(tensor: &DlTensor) -> Option<usize> {
    let dimensions = usize::try_from(tensor.dimensions).ok()?;
    let extents = |list: *const i64| match dimensions {
        0 => &[],
        // SAFETY: the caller passes a list that is not null. It has one entry per dimension, and exists as
        // long as the tensor.
        _ => unsafe { std::slice::from_raw_parts(list, dimensions) },
    };
    let shape = extents(tensor.shape);
    let mut expected: i64 = 1;
    if tensor.strides.is_null() {
        expected = shape.iter().try_fold(1_i64, |all, extent| all.checked_mul(*extent))?;
    } else {
        for (extent, stride) in shape.iter().zip(extents(tensor.strides)).rev() {
            if *extent != 1 && *stride != expected {
                return None;
            }
            expected = expected.checked_mul(*extent)?;
        }
    }
    let bits = usize::from(tensor.type_bits) * usize::from(tensor.type_lanes);
    Some(usize::try_from(expected).ok()?.checked_mul(bits)?.div_ceil(8))
}
