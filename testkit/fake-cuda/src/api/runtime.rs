//! The CUDA runtime API for devices, streams, events and kernels, for a process that preloads this library.
//!
//! Streams and events are shared with the driver. Kernels do nothing. A function that is missing here reaches the real
//! runtime, which finds no usable driver and returns an error.
//!
//! *Source*: the CUDA Runtime API reference, and `driver_types.h` of CUDA 13.

use std::ffi::{CStr, c_char, c_int, c_uint, c_void};
use std::sync::Once;

use libloading::os::unix::Library;

use super::engine_driver::{constant_functions, cuCtxSetCurrent, current_device};
use super::{FIRST_CONTEXT, in_context};
use crate::device::{DEVICE_COUNT, Driver, SUCCESS};

/// Defines functions of the runtime that call the driver's function with the same arguments.
macro_rules! forward_to_driver {
    ($($name:ident => $target:ident($($argument:ident: $type:ty),*);)*) => {$(
        #[unsafe(no_mangle)]
        pub unsafe extern "C" fn $name($($argument: $type),*) -> u32 {
            enter_context();
            let target: unsafe extern "C" fn($($type),*) -> u32 = super::$target;
            unsafe { target($($argument),*) }
        }
    )*};
}
pub(super) use forward_to_driver;

forward_to_driver! {
    cudaDriverGetVersion => cuDriverGetVersion(version: *mut c_int);
    cudaDeviceGetAttribute => cuDeviceGetAttribute(value: *mut c_int, attribute: c_int, device: c_int);
    cudaThreadExchangeStreamCaptureMode => cuThreadExchangeStreamCaptureMode(mode: *mut c_uint);
    cudaStreamCreateWithFlags => cuStreamCreate(stream: *mut usize, flags: c_uint);
    cudaStreamCreateWithPriority => cuStreamCreate(stream: *mut usize, flags: c_uint);
    cudaStreamIsCapturing => cuStreamIsCapturing(stream: usize, status: *mut c_uint);
    cudaStreamGetCaptureInfo => cuStreamIsCapturing(stream: usize, status: *mut c_uint);
    cudaStreamSynchronize => cuStreamSynchronize(stream: usize);
    cudaStreamWaitEvent => cuStreamWaitEvent(stream: usize, event: usize, flags: c_uint);
    cudaEventCreateWithFlags => cuEventCreate(event: *mut usize, flags: c_uint);
    cudaEventRecord => cuEventRecord(event: usize, stream: usize);
    cudaEventRecordWithFlags => cuEventRecord(event: usize, stream: usize);
    cudaEventSynchronize => cuEventSynchronize(event: usize);
    cudaEventDestroy => cuEventDestroy_v2(event: usize);
    // Operations run only while a thread waits for them, so a thread that polls has to wait.
    cudaEventQuery => cuEventSynchronize(event: usize);
}

constant_functions!(SUCCESS =>
    __cudaGetKernel, __cudaLaunchKernel, __cudaPopCallConfiguration, __cudaPushCallConfiguration, cudaFuncSetAttribute,
    cudaGetLastError, cudaLaunchKernel, cudaLaunchKernelExC, cudaPeekAtLastError,
);

/// Gives the calling thread the context of the first device unless it has one, as the runtime does implicitly.
pub(super) fn enter_context() {
    if current_device().is_none() {
        cudaSetDevice(0);
    }
}

#[unsafe(no_mangle)]
pub extern "C" fn cudaSetDevice(device: c_int) -> u32 {
    static RETAINED: [Once; DEVICE_COUNT] = [const { Once::new() }; DEVICE_COUNT];
    let device = device as usize;
    RETAINED[device].call_once(|| Driver::lock().context_references[device] += 1);
    cuCtxSetCurrent(FIRST_CONTEXT + device)
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cudaGetDevice(device: *mut c_int) -> u32 {
    unsafe { device.write(current_device().unwrap_or(0) as c_int) };
    SUCCESS
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cudaGetDeviceCount(count: *mut c_int) -> u32 {
    unsafe { count.write(DEVICE_COUNT as c_int) };
    SUCCESS
}

/// Writes the `cudaDeviceProp` fields that the engines read. The limits match an H100.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn cudaGetDeviceProperties(properties: *mut [u8; 1_008], _: c_int) -> u32 {
    let driver = Driver::lock();
    let major = driver.compute_capability / 10;
    let minor = driver.compute_capability % 10;
    let block_sizes_max = [1_024, 1_024, 64].map(i32::to_ne_bytes);
    let grid_sizes_max = [i32::MAX, 65_535, 65_535].map(i32::to_ne_bytes);
    let fields_by_offset: &[(usize, &[u8])] = &[
        (0, b"fake-cuda"),                         // name
        (288, &driver.device_bytes.to_ne_bytes()), // totalGlobalMem
        (296, &49_152_usize.to_ne_bytes()),        // sharedMemPerBlock
        (308, &32_i32.to_ne_bytes()),              // warpSize
        (320, &1_024_i32.to_ne_bytes()),           // maxThreadsPerBlock
        (324, block_sizes_max.as_flattened()),     // maxThreadsDim
        (336, grid_sizes_max.as_flattened()),      // maxGridSize
        (360, &major.to_ne_bytes()),               // major
        (364, &minor.to_ne_bytes()),               // minor
        (384, &132_i32.to_ne_bytes()),             // multiProcessorCount
        (596, &(50_i32 << 20).to_ne_bytes()),      // l2CacheSize
        (604, &2_048_i32.to_ne_bytes()),           // maxThreadsPerMultiProcessor
        (632, &65_536_i32.to_ne_bytes()),          // regsPerMultiprocessor
        (672, &232_448_usize.to_ne_bytes()),       // sharedMemPerBlockOptin
    ];
    let mut bytes = [0; 1_008];
    for (offset, value) in fields_by_offset {
        bytes[*offset..][..value.len()].copy_from_slice(value);
    }
    unsafe { properties.write(bytes) };
    SUCCESS
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cudaDeviceGetStreamPriorityRange(least: *mut c_int, greatest: *mut c_int) -> u32 {
    unsafe { least.write(0) };
    unsafe { greatest.write(-5) };
    SUCCESS
}

#[unsafe(no_mangle)]
pub extern "C" fn cudaDeviceSynchronize() -> u32 {
    enter_context();
    in_context(Driver::synchronize_device)
}

/// Finds a driver function by name. PyTorch requires many that it never calls, so a missing function fails only when it is
/// called.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn cudaGetDriverEntryPointByVersion(
    name: *const c_char,
    function: *mut *const c_void,
    _: c_uint,
    _: u64,
    status: *mut c_int,
) -> u32 {
    extern "C" fn unsupported() -> u32 {
        crate::device::NOT_SUPPORTED
    }
    let name = unsafe { CStr::from_ptr(name) };
    let address = match unsafe { Library::this().get::<*const c_void>(name) } {
        Ok(symbol) => *symbol,
        Err(_) => unsupported as *const c_void,
    };
    unsafe { function.write(address) };
    if !status.is_null() {
        unsafe { status.write(0) };
    }
    SUCCESS
}
