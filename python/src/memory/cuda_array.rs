//! Memory access for GPU arrays without DLPack support, such as Numba arrays.
//!
//! *Source*: the CUDA Array Interface, version 3.
#![allow(unsafe_code)] // Trusts the producer's description of its memory.

use hearth_client::Gpu;
use pyo3::prelude::*;
use pyo3::types::PyDict;

use super::{AccessMode, FloatType, MemoryPart, MemoryRequirements};
use crate::error::ClientError;
use crate::jobs::JobClient;

/// The driver's default stream, which is used for arrays that do not name one.
const LEGACY_STREAM: u64 = 1;
/// First CUDA Array Interface version in which an array names its stream. A `None` stream means that no synchronization is
/// necessary.
const STREAM_SINCE: u32 = 3;

/// Returns the memory of a GPU array; `None` if the object is not one.
pub(super) fn memory_part(
    object: &Bound<'_, PyAny>,
    requirements: MemoryRequirements,
    jobs: &JobClient,
) -> Option<Result<MemoryPart, ClientError>> {
    let interface = object.getattr("__cuda_array_interface__").ok()?;
    Some(of_array(object, &interface, requirements, jobs))
}

/// Returns the memory that `interface`, the `__cuda_array_interface__` of `object`, describes.
fn of_array(
    object: &Bound<'_, PyAny>,
    interface: &Bound<'_, PyAny>,
    requirements: MemoryRequirements,
    jobs: &JobClient,
) -> Result<MemoryPart, ClientError> {
    let array = CudaArrayInterface::read(interface)
        .map_err(|error| ClientError::unusable_memory(object.py(), &error))?;
    requirements.check(array.float)?;
    if requirements.access == AccessMode::Write && array.is_read_only {
        return Err(ClientError::Memory("the array is read-only, but a get must write to it".into()));
    }
    let Some(len) = array.contiguous_len_bytes() else {
        return Err(ClientError::Memory(
            "the array is not contiguous; pass a list with the contiguous pieces of the block".into(),
        ));
    };

    let gpu = jobs.gpu(Gpu::ordinal_of(array.address)?)?;
    if let Some(stream) = array.stream {
        // SAFETY: the producer guarantees a valid stream of this GPU.
        unsafe { gpu.wait_for_stream(stream) }?;
    }
    // SAFETY: the array keeps its memory valid while `object` exists, and it was checked for write access.
    unsafe { MemoryPart::on_gpu(gpu, array.address, len, object.clone().unbind()) }
}

/// The fields of `__cuda_array_interface__`.
struct CudaArrayInterface {
    shape: Vec<usize>,
    element_bytes: usize,
    /// The floating-point type of the elements; `None` for other types.
    float: Option<FloatType>,
    address: u64,
    is_read_only: bool,
    /// Distance between elements in bytes, for each dimension; `None` if the array is contiguous.
    strides: Option<Vec<i64>>,
    /// The stream that writes to the array.
    stream: Option<u64>,
}

impl CudaArrayInterface {
    fn read(interface: &Bound<'_, PyAny>) -> PyResult<Self> {
        let fields = interface.cast::<PyDict>()?;
        // For example `<f4`: byte order, kind, and bytes per element.
        let type_string: String = interface.get_item("typestr")?.extract()?;
        let size_digits = type_string.trim_start_matches(|letter: char| !letter.is_ascii_digit());
        let element_bytes: usize = size_digits.parse()?;
        let float = if type_string.contains('f') { FloatType::of_bytes(element_bytes) } else { None };

        let (address, is_read_only) = interface.get_item("data")?.extract()?;
        let version: u32 = interface.get_item("version")?.extract()?;
        let shape = interface.get_item("shape")?.extract()?;

        // The remaining fields may be missing, or `None`.
        let strides = match fields.get_item("strides")? {
            Some(strides) => strides.extract()?,
            None => None,
        };
        let stream = if version < STREAM_SINCE {
            Some(LEGACY_STREAM)
        } else if let Some(stream) = fields.get_item("stream")? {
            stream.extract()?
        } else {
            None
        };
        Ok(Self { shape, element_bytes, float, address, is_read_only, strides, stream })
    }

    /// Returns the length of the array in bytes; `None` if it is not contiguous, or the length overflows.
    fn contiguous_len_bytes(&self) -> Option<usize> {
        if !self.is_contiguous() {
            return None;
        }
        self.shape.iter().try_fold(self.element_bytes, |len, extent| len.checked_mul(*extent))
    }

    /// Whether the elements are adjacent, in the order of their indices.
    fn is_contiguous(&self) -> bool {
        let Some(strides) = &self.strides else { return true };
        let mut expected_stride = self.element_bytes as i64;
        for (&extent, &stride) in self.shape.iter().zip(strides).rev() {
            // The stride of a dimension with one element is never used.
            if extent != 1 && stride != expected_stride {
                return false;
            }
            expected_stride = expected_stride.saturating_mul(extent as i64);
        }
        true
    }
}
