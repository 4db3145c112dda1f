//! Memory of GPU arrays without DLPack support, such as those of Numba.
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
/// First version of the CUDA Array Interface in which an array names its stream. A stream of `None` means that no
/// synchronization is necessary.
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

fn of_array(
    object: &Bound<'_, PyAny>,
    interface: &Bound<'_, PyAny>,
    requirements: MemoryRequirements,
    jobs: &JobClient,
) -> Result<MemoryPart, ClientError> {
    let unusable = |error: PyErr| ClientError::Memory(error.value(object.py()).to_string());
    let CudaArrayInterface { shape, element_bytes, float, address, is_read_only, strides, stream } =
        CudaArrayInterface::read(interface).map_err(unusable)?;
    requirements.check(float)?;
    if requirements.access == AccessMode::Write && is_read_only {
        return Err(ClientError::Memory("the array is read-only, but a get must write to it".into()));
    }
    let len = shape.iter().try_fold(element_bytes, |len, extent| len.checked_mul(*extent));
    let len = len.filter(|_| is_contiguous(&shape, strides.as_deref(), element_bytes)).ok_or_else(|| {
        ClientError::Memory(
            "the array is not contiguous; pass a list with the contiguous pieces of the block".into(),
        )
    })?;
    let gpu = jobs.gpu(Gpu::ordinal_of(address)?)?;
    if let Some(stream) = stream {
        // SAFETY: the producer guarantees a valid stream of this GPU.
        unsafe { gpu.wait_for_stream(stream) }?;
    }
    // SAFETY: the array keeps its memory valid while `object` exists, and it was checked for write access.
    unsafe { MemoryPart::on_gpu(gpu, address, len, object.clone().unbind()) }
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
        let strides = fields.get_item("strides")?.map(|strides| strides.extract::<Option<Vec<i64>>>());
        // For example `<f4`: byte order, kind, and bytes per element.
        let kind: String = interface.get_item("typestr")?.extract()?;
        let element_bytes: usize =
            kind.trim_start_matches(|letter: char| !letter.is_ascii_digit()).parse()?;
        let (address, is_read_only) = interface.get_item("data")?.extract()?;
        let version: u32 = interface.get_item("version")?.extract()?;
        let stream = fields.get_item("stream")?.map(|stream| stream.extract::<Option<u64>>());
        Ok(Self {
            shape: interface.get_item("shape")?.extract()?,
            element_bytes,
            float: if kind.contains('f') { FloatType::of_bytes(element_bytes) } else { None },
            address,
            is_read_only,
            strides: strides.transpose()?.flatten(),
            stream: if version < STREAM_SINCE { Some(LEGACY_STREAM) } else { stream.transpose()?.flatten() },
        })
    }
}

/// Whether the elements are adjacent, in the order of their indices.
fn is_contiguous(shape: &[usize], strides: Option<&[i64]>, element_bytes: usize) -> bool {
    let Some(strides) = strides else { return true };
    let mut expected = element_bytes as i64;
    shape.iter().zip(strides).rev().all(|(extent, stride)| {
        let is_next = *extent == 1 || *stride == expected;
        expected = expected.saturating_mul(*extent as i64);
        is_next
    })
}
