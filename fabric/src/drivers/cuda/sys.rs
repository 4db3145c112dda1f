//! The CUDA driver library, and the functions and types that this crate uses.
//!
//! The library is loaded by the name `libcuda.so.1`, as the engine's CUDA runtime does. The `cudarc` loader is not used,
//! because it prefers `libcuda.so`, which in many images is the toolkit's stub.
#![allow(non_snake_case, reason = "the functions have the names of the driver API")]

use std::ffi::{c_char, c_int, c_uint, c_void};
use std::fmt;
use std::sync::OnceLock;

pub(super) use cudarc::driver::sys::{
    CU_MEMHOSTALLOC_DEVICEMAP, CU_MEMHOSTREGISTER_DEVICEMAP, CU_MEMHOSTREGISTER_PORTABLE,
    CUGPUDirectRDMAWritesOrdering, CUcontext, CUdevice, CUdevice_attribute, CUevent, CUevent_flags,
    CUflushGPUDirectRDMAWritesOptions, CUflushGPUDirectRDMAWritesScope, CUflushGPUDirectRDMAWritesTarget,
    CUfunction, CUmemRangeHandleType, CUmemorytype, CUmodule, CUpointer_attribute, CUstream, CUstream_flags,
    CUstreamCaptureMode, CUstreamCaptureStatus,
};
use libloading::Library;

use super::check;
use super::error::GpuError;

const LIBRARY_NAME: &str = "libcuda.so.1";
/// The release that has compiled the kernel (`scripts/compile_kernel.py`). Older drivers refuse its PTX.
const VERSION_MIN: c_int = 11_080;

static FUNCTIONS: OnceLock<DriverFunctions> = OnceLock::new();

/// Loads the driver's library and checks its version. The other functions of this module panic until it succeeds.
///
/// *Errors*: `NoDriver`, `StubDriver`, `OldDriver` and `IncompleteDriver`.
pub(super) fn load() -> Result<(), GpuError> {
    // SAFETY: `Library::new` runs the initialisation code of the library, which the driver permits at any time.
    let library = unsafe { Library::new(LIBRARY_NAME) }.map_err(|_| GpuError::NoDriver)?;

    // The version is checked first, so that an old driver is reported as such and not as a missing function. SAFETY: `find`
    // needs the function's type, which `cuda.h` declares in this way.
    let read_version: unsafe extern "C" fn(*mut c_int) -> CUresult =
        unsafe { find(&library, "cuDriverGetVersion") }?;
    let mut version = 0;
    // SAFETY: `cuDriverGetVersion` may be called at any time, and writes a number.
    check("cuDriverGetVersion", unsafe { read_version(&raw mut version) })?;
    if version < VERSION_MIN {
        return Err(GpuError::OldDriver { version });
    }

    if FUNCTIONS.get().is_none() {
        let functions = DriverFunctions::find_all(library)?;
        FUNCTIONS.get_or_init(|| functions);
    }
    Ok(())
}

/// Looks up a function in the library.
///
/// # Safety
/// `F` is the function's type, and the result is not called after the library is dropped.
unsafe fn find<F: Copy>(library: &Library, function: &'static str) -> Result<F, GpuError> {
    // SAFETY: `get` needs the type of the function, which the caller guarantees.
    match unsafe { library.get::<F>(function) } {
        Ok(symbol) => Ok(*symbol),
        Err(_) => Err(GpuError::IncompleteDriver { function }),
    }
}

/// A driver function's result code. The `cudarc` enum cannot hold the codes that a newer driver adds.
#[repr(transparent)]
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct CUresult(c_uint);

/// Defines a constant of [`CUresult`] for each code. Messages show these codes by name, and all others by number.
macro_rules! result_codes {
    ($($name:ident,)*) => {
        impl CUresult {
            $(pub(super) const $name: Self = Self(cudarc::driver::sys::CUresult::$name as c_uint);)*
        }

        impl fmt::Debug for CUresult {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                match *self {
                    $(Self::$name => f.write_str(stringify!($name)),)*
                    Self(number) => write!(f, "CUDA error {number}"),
                }
            }
        }
    };
}

result_codes! {
    CUDA_SUCCESS, CUDA_ERROR_INVALID_VALUE, CUDA_ERROR_OUT_OF_MEMORY, CUDA_ERROR_NOT_INITIALIZED,
    CUDA_ERROR_DEINITIALIZED, CUDA_ERROR_STUB_LIBRARY, CUDA_ERROR_DEVICE_UNAVAILABLE, CUDA_ERROR_NO_DEVICE,
    CUDA_ERROR_INVALID_DEVICE, CUDA_ERROR_INVALID_IMAGE, CUDA_ERROR_INVALID_CONTEXT, CUDA_ERROR_NO_BINARY_FOR_GPU,
    CUDA_ERROR_ECC_UNCORRECTABLE, CUDA_ERROR_INVALID_PTX, CUDA_ERROR_NVLINK_UNCORRECTABLE,
    CUDA_ERROR_JIT_COMPILER_NOT_FOUND, CUDA_ERROR_UNSUPPORTED_PTX_VERSION, CUDA_ERROR_JIT_COMPILATION_DISABLED,
    CUDA_ERROR_OPERATING_SYSTEM, CUDA_ERROR_INVALID_HANDLE, CUDA_ERROR_NOT_FOUND, CUDA_ERROR_ILLEGAL_ADDRESS,
    CUDA_ERROR_LAUNCH_OUT_OF_RESOURCES, CUDA_ERROR_LAUNCH_TIMEOUT, CUDA_ERROR_CONTEXT_IS_DESTROYED, CUDA_ERROR_ASSERT,
    CUDA_ERROR_HOST_MEMORY_ALREADY_REGISTERED, CUDA_ERROR_HOST_MEMORY_NOT_REGISTERED, CUDA_ERROR_HARDWARE_STACK_ERROR,
    CUDA_ERROR_ILLEGAL_INSTRUCTION, CUDA_ERROR_MISALIGNED_ADDRESS, CUDA_ERROR_INVALID_ADDRESS_SPACE,
    CUDA_ERROR_INVALID_PC, CUDA_ERROR_LAUNCH_FAILED, CUDA_ERROR_NOT_PERMITTED, CUDA_ERROR_NOT_SUPPORTED,
    CUDA_ERROR_SYSTEM_NOT_READY, CUDA_ERROR_SYSTEM_DRIVER_MISMATCH, CUDA_ERROR_COMPAT_NOT_SUPPORTED_ON_DEVICE,
    CUDA_ERROR_STREAM_CAPTURE_UNSUPPORTED, CUDA_ERROR_UNKNOWN,
}

/// Defines `DriverFunctions` with each function's address, and a wrapper with the same name that calls it.
macro_rules! driver_functions {
    ($($name:ident($($argument:ident: $type:ty),*);)*) => {
        struct DriverFunctions {
            $($name: unsafe extern "C" fn($($type),*) -> CUresult,)*
            _library: Library,
        }

        impl DriverFunctions {
            fn find_all(library: Library) -> Result<Self, GpuError> {
                // SAFETY: `find` needs the type of the function, which is compared with that of `cudarc` below. The result
                // keeps the library.
                $(let $name = unsafe { find(&library, stringify!($name)) }?;)*
                Ok(Self { $($name,)* _library: library })
            }
        }

        $(
            // `cudarc` generates its declarations from `cuda.h`.
            const _: unsafe fn($($type),*) -> cudarc::driver::sys::CUresult = cudarc::driver::sys::$name;

            #[allow(clippy::too_many_arguments, reason = "the driver declares them")]
            pub(super) unsafe fn $name($($argument: $type),*) -> CUresult {
                let functions = FUNCTIONS.get().expect("the library is loaded before a GPU is used");
                // SAFETY: the caller meets the conditions of the driver's function.
                unsafe { (functions.$name)($($argument),*) }
            }
        )*
    };
}

driver_functions! {
    cuInit(flags: c_uint);
    cuDeviceGet(device: *mut CUdevice, ordinal: c_int);
    cuDeviceGetAttribute(value: *mut c_int, attribute: CUdevice_attribute, device: CUdevice);
    cuDeviceGetName(name: *mut c_char, len: c_int, device: CUdevice);
    cuDeviceGetPCIBusId(address: *mut c_char, len: c_int, device: CUdevice);
    cuDevicePrimaryCtxRetain(context: *mut CUcontext, device: CUdevice);
    cuDevicePrimaryCtxRelease_v2(device: CUdevice);
    cuCtxPushCurrent_v2(context: CUcontext);
    cuCtxPopCurrent_v2(context: *mut CUcontext);
    cuThreadExchangeStreamCaptureMode(mode: *mut CUstreamCaptureMode);
    cuFlushGPUDirectRDMAWrites(target: CUflushGPUDirectRDMAWritesTarget, scope: CUflushGPUDirectRDMAWritesScope);

    cuMemAlloc_v2(address: *mut u64, len: usize);
    cuMemFree_v2(address: u64);
    cuMemGetAddressRange_v2(start: *mut u64, len: *mut usize, address: u64);
    cuMemGetHandleForAddressRange(handle: *mut c_void, start: u64, len: usize, kind: CUmemRangeHandleType, flags: u64);
    cuPointerGetAttribute(value: *mut c_void, attribute: CUpointer_attribute, address: u64);
    cuMemHostAlloc(start: *mut *mut c_void, len: usize, flags: c_uint);
    cuMemFreeHost(start: *mut c_void);
    cuMemHostRegister_v2(start: *mut c_void, len: usize, flags: c_uint);
    cuMemHostUnregister(start: *mut c_void);
    cuMemHostGetDevicePointer_v2(on_device: *mut u64, on_host: *mut c_void, flags: c_uint);
    cuMemcpyHtoDAsync_v2(to: u64, from: *const c_void, len: usize, stream: CUstream);
    cuMemcpyDtoHAsync_v2(to: *mut c_void, from: u64, len: usize, stream: CUstream);

    cuModuleLoadData(module: *mut CUmodule, program: *const c_void);
    cuModuleGetFunction(function: *mut CUfunction, module: CUmodule, name: *const c_char);
    cuModuleUnload(module: CUmodule);
    cuLaunchKernel(
        function: CUfunction,
        groups_x: c_uint, groups_y: c_uint, groups_z: c_uint,
        threads_x: c_uint, threads_y: c_uint, threads_z: c_uint,
        shared_bytes: c_uint, stream: CUstream, arguments: *mut *mut c_void, extra: *mut *mut c_void
    );

    cuStreamCreateWithPriority(stream: *mut CUstream, flags: c_uint, priority: c_int);
    cuStreamIsCapturing(stream: CUstream, status: *mut CUstreamCaptureStatus);
    cuStreamWaitEvent(stream: CUstream, event: CUevent, flags: c_uint);
    cuStreamSynchronize(stream: CUstream);
    cuStreamDestroy_v2(stream: CUstream);
    cuEventCreate(event: *mut CUevent, flags: c_uint);
    cuEventRecord(event: CUevent, stream: CUstream);
    cuEventSynchronize(event: CUevent);
    cuEventDestroy_v2(event: CUevent);
}
