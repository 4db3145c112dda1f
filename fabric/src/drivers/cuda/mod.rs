//! Safe wrappers for the CUDA driver API.
//!
//! The driver's library is loaded when a GPU is first opened. Without it, that call fails and everything else works.
//!
//! *Source*: the CUDA Driver API reference, sections 6.5 (initialisation), 6.8 (contexts), 6.10 (modules), 6.13 (memory),
//! 6.18 (streams) and 6.19 (events).

#![allow(unsafe_code)]

mod checksum;
mod context;
mod error;
mod kernel;
mod pinned;
mod region;
mod stream;
mod sys;

pub(crate) use context::Context;
pub use error::GpuError;
pub(crate) use kernel::{Direction, Kernel, Launch, LaunchMemory, PIECES_MAX, Piece};
pub(crate) use pinned::{PinnedAllocation, PinnedPages};
pub(crate) use region::{DeviceRegion, ordinal_of};
pub(crate) use stream::{CudaEvent, Stream};

/// Converts the result of a driver function.
fn check(call: &'static str, answer: sys::CUresult) -> Result<(), GpuError> {
    if answer == sys::CUresult::CUDA_SUCCESS { Ok(()) } else { Err(failure(call, answer)) }
}

/// Converts the error code of the driver function `call`. Codes after which the context is unusable become `ContextGone`.
fn failure(call: &'static str, answer: sys::CUresult) -> GpuError {
    use sys::CUresult as Code;
    let code = format!("{answer:?}");
    match answer {
        Code::CUDA_ERROR_STUB_LIBRARY => GpuError::StubDriver,
        // After any of these errors the driver refuses every other call in this context.
        Code::CUDA_ERROR_DEINITIALIZED
        | Code::CUDA_ERROR_INVALID_CONTEXT
        | Code::CUDA_ERROR_CONTEXT_IS_DESTROYED
        | Code::CUDA_ERROR_ECC_UNCORRECTABLE
        | Code::CUDA_ERROR_NVLINK_UNCORRECTABLE
        | Code::CUDA_ERROR_ILLEGAL_ADDRESS
        | Code::CUDA_ERROR_ASSERT
        | Code::CUDA_ERROR_HARDWARE_STACK_ERROR
        | Code::CUDA_ERROR_ILLEGAL_INSTRUCTION
        | Code::CUDA_ERROR_MISALIGNED_ADDRESS
        | Code::CUDA_ERROR_INVALID_ADDRESS_SPACE
        | Code::CUDA_ERROR_INVALID_PC
        | Code::CUDA_ERROR_LAUNCH_FAILED
        | Code::CUDA_ERROR_LAUNCH_TIMEOUT => GpuError::ContextGone { call, code },
        _ => GpuError::Call { call, code },
    }
}
