//! Memory access for tensors without the buffer protocol, such as torch tensors, on the host or on a GPU.
//!
//! *Source*: `dlpack.h` 0.8 and the DLPack Python specification.
#![allow(unsafe_code)] // Reads the producer's structure in a capsule.

use std::ffi::c_void;
use std::ptr::NonNull;
use std::slice;

use hearth_client::Gpu;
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

/// Returns a tensor's memory. `device` is the result of its `__dlpack_device__`.
fn of_tensor(
    object: &Bound<'_, PyAny>,
    device: &Bound<'_, PyAny>,
    requirements: MemoryRequirements,
    jobs: &JobClient,
) -> Result<MemoryPart, ClientError> {
    let py = object.py();
    let (device_type, device_id): (i32, u32) =
        device.extract().map_err(|error| ClientError::unusable_memory(py, &error))?;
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

    let (export, tensor) =
        export_tensor(object, gpu.as_ref()).map_err(|error| ClientError::unusable_memory(py, &error))?;
    // SAFETY: a capsule of this name points to a `DLManagedTensor`, which exists as long as the capsule. No
    // other code has the capsule, so the tensor cannot be taken out of it.
    let tensor = unsafe { tensor.as_ref() };
    if tensor.type_code == OPAQUE_HANDLE {
        return Err(ClientError::Memory("the tensor has references instead of numbers".into()));
    }
    requirements.check(tensor.float_type())?;
    let Some(len) = tensor.contiguous_len_bytes() else {
        return Err(ClientError::Memory(
            "the tensor is not contiguous; pass a list with the contiguous pieces of the block".into(),
        ));
    };

    let offset =
        usize::try_from(tensor.byte_offset).map_err(|error| ClientError::Memory(error.to_string()))?;
    // A null pointer stays null, so that a tensor without memory is refused below.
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

/// Exports a tensor. Returns the capsule, and the description inside it, which is valid as long as the capsule exists.
fn export_tensor<'py>(
    object: &Bound<'py, PyAny>,
    gpu: Option<&Gpu>,
) -> PyResult<(Bound<'py, PyAny>, NonNull<DlTensor>)> {
    // With this argument, the producer makes our stream wait for its own work on the memory.
    let arguments = match gpu {
        Some(gpu) => Some([("stream", gpu.stream())].into_py_dict(object.py())?),
        None => None,
    };
    let export = object.call_method("__dlpack__", (), arguments.as_ref())?;
    let capsule = export.cast::<PyCapsule>()?;
    let tensor = capsule.pointer_checked(Some(c"dltensor"))?.cast::<DlTensor>();
    Ok((export, tensor))
}

impl DlTensor {
    /// Returns the floating-point type of the elements; `None` for other types.
    fn float_type(&self) -> Option<FloatType> {
        match self.type_code {
            FLOAT => FloatType::of_bytes(usize::from(self.type_bits / 8)),
            BFLOAT => Some(FloatType::Bf16),
            _ => None,
        }
    }

    /// Returns the length of the tensor in bytes; `None` if it is not contiguous, or the length overflows.
    fn contiguous_len_bytes(&self) -> Option<usize> {
        let element_count = usize::try_from(self.contiguous_element_count()?).ok()?;
        let element_bits = usize::from(self.type_bits) * usize::from(self.type_lanes);
        let total_bits = element_count.checked_mul(element_bits)?;
        Some(total_bits.div_ceil(8))
    }

    /// Returns the element count; `None` if the elements are not contiguous in index order, or the count overflows.
    fn contiguous_element_count(&self) -> Option<i64> {
        let dimensions = usize::try_from(self.dimensions).ok()?;
        if dimensions == 0 {
            // A scalar has one element, and its lists may be null.
            return Some(1);
        }
        // SAFETY: the shape of a tensor with dimensions is not null. It has one entry per dimension, and exists as long as
        // the tensor.
        let shape = unsafe { slice::from_raw_parts(self.shape, dimensions) };
        if self.strides.is_null() {
            // A tensor without strides is contiguous.
            return shape.iter().try_fold(1_i64, |count, extent| count.checked_mul(*extent));
        }

        // SAFETY: the strides are not null. They have one entry per dimension, and exist as long as the tensor.
        let strides = unsafe { slice::from_raw_parts(self.strides, dimensions) };
        let mut element_count: i64 = 1;
        for (&extent, &stride) in shape.iter().zip(strides).rev() {
            // Each stride must span all later dimensions. That of a dimension with one element is never used.
            if extent != 1 && stride != element_count {
                return None;
            }
            element_count = element_count.checked_mul(extent)?;
        }
        Some(element_count)
    }
}
