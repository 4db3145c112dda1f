//! Engine memory: PyTorch's allocations and copies, and the virtual memory in which vLLM keeps its cache.
//!
//! An engine takes all device memory, which is far more than the host has. So this memory is counted in full, but the host
//! provides only the pages that are written. Accessing an address that is only reserved terminates the process.

use std::ffi::{c_int, c_uint, c_void};
use std::ptr;

use rustix::mm::{Advice, MapFlags, MprotectFlags, ProtFlags, madvise, mmap_anonymous, mprotect};

use super::engine_driver::constant_functions;
use super::runtime::{enter_context, forward_to_driver};
use super::{PAGE_BYTES, in_context};
use crate::device::{Driver, INVALID_VALUE, Memory, MemoryKind, OUT_OF_MEMORY, SUCCESS, copy};

/// The unit of a device's virtual memory.
const GRANULE_BYTES: usize = 2 << 20;

// `cuMemMap` takes the memory and grants the access. Addresses are never reused, so that a late access faults.
constant_functions!(SUCCESS => cuMemAddressFree, cuMemRelease, cuMemSetAccess);

forward_to_driver! {
    cudaHostAlloc => cuMemHostAlloc(address: *mut u64, len: usize, flags: c_uint);
    cudaFreeHost => cuMemFreeHost(address: u64);
    cudaHostRegister => cuMemHostRegister_v2(address: u64, len: usize, flags: c_uint);
    cudaHostUnregister => cuMemHostUnregister(address: u64);
    cudaHostGetDevicePointer => cuMemHostGetDevicePointer_v2(to: *mut u64, address: u64, flags: c_uint);
}

/// The first fields of `cudaPointerAttributes`.
#[repr(C)]
pub struct PointerAttributes {
    memory_type: c_int,
    device: c_int,
    device_address: u64,
    host_address: u64,
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cuMemGetAllocationGranularity(bytes: *mut usize) -> u32 {
    unsafe { bytes.write(GRANULE_BYTES) };
    SUCCESS
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cuMemAddressReserve(address: *mut u64, len: usize) -> u32 {
    unsafe { address.write(reserve(len)) };
    SUCCESS
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cuMemCreate(handle: *mut u64, len: usize) -> u32 {
    unsafe { handle.write(1) };
    in_context(|driver, device| check_free_bytes(driver, device, len))
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cuMemMap(address: u64, len: usize) -> u32 {
    in_context(|driver, device| {
        check_free_bytes(driver, device, len)?;
        // SAFETY: `mprotect` needs a mapping that Rust does not use. The caller passes a range that it has reserved.
        unsafe { mprotect(pointer(address), len, MprotectFlags::READ | MprotectFlags::WRITE) }
            .map_err(|_| INVALID_VALUE)?;
        driver.memories.insert(address, Memory { device, len, kind: MemoryKind::Mapped });
        Ok(())
    })
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cuMemUnmap(address: u64) -> u32 {
    in_context(|driver, device| {
        driver.synchronize_device(device)?;
        let memory = driver.memories.remove(address).expect("memory is freed that is not allocated");
        // SAFETY: `zero` needs writable memory without other users. It is still mapped, and the device is idle.
        unsafe { zero(address, memory.len) };
        // SAFETY: `mprotect` needs a mapping that Rust does not use, and the driver has just forgotten this one.
        unsafe { mprotect(pointer(address), memory.len, MprotectFlags::empty()) }.map_err(|_| INVALID_VALUE)
    })
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cudaMalloc(address: *mut u64, len: usize) -> u32 {
    enter_context();
    let start = reserve(len);
    // SAFETY: `cuMemMap` needs a reserved range, which this is.
    let result = unsafe { cuMemMap(start, len) };
    if result == SUCCESS {
        unsafe { address.write(start) };
    }
    result
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cudaFree(address: u64) -> u32 {
    enter_context();
    if address == 0 {
        return SUCCESS;
    }
    unsafe { cuMemUnmap(address) }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cudaMemGetInfo(free_bytes: *mut usize, total_bytes: *mut usize) -> u32 {
    enter_context();
    in_context(|driver, device| {
        unsafe { free_bytes.write(driver.free_bytes(device)) };
        unsafe { total_bytes.write(driver.device_bytes) };
        Ok(())
    })
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cudaPointerGetAttributes(attributes: *mut PointerAttributes, address: u64) -> u32 {
    const UNREGISTERED: c_int = 0;
    const ON_HOST: c_int = 1;
    const ON_DEVICE: c_int = 2;
    let (memory_type, device) = match Driver::lock().memories.find(address) {
        Some((_, memory)) if memory.is_on_device() => (ON_DEVICE, memory.device as c_int),
        Some((_, memory)) => (ON_HOST, memory.device as c_int),
        None => (UNREGISTERED, 0),
    };
    let answer = PointerAttributes { memory_type, device, device_address: address, host_address: address };
    unsafe { attributes.write(answer) };
    SUCCESS
}

/// Queues a copy to or from the host, as the driver's functions do. A copy within the device runs immediately, after the
/// earlier operations in its stream.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn cudaMemcpyAsync(to: u64, from: u64, len: usize, kind: c_int, stream: usize) -> u32 {
    const HOST_TO_DEVICE: c_int = 1;
    const DEVICE_TO_HOST: c_int = 2;
    enter_context();
    match kind {
        HOST_TO_DEVICE => unsafe { super::cuMemcpyHtoDAsync_v2(to, pointer(from).cast(), len, stream) },
        DEVICE_TO_HOST => unsafe { super::cuMemcpyDtoHAsync_v2(pointer(to).cast(), from, len, stream) },
        _ => in_context(|driver, device| {
            driver.synchronize(device, stream)?;
            copy(to, from, len);
            Ok(())
        }),
    }
}

/// Fills memory immediately, after the earlier operations in the stream.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn cudaMemsetAsync(address: u64, value: c_int, len: usize, stream: usize) -> u32 {
    enter_context();
    in_context(|driver, device| {
        driver.synchronize(device, stream)?;
        let (_, memory) = driver.memories.find(address).ok_or(INVALID_VALUE)?;
        if value == 0 && matches!(memory.kind, MemoryKind::Mapped) {
            unsafe { zero(address, len) };
        } else {
            unsafe { pointer(address).write_bytes(value as u8, len) };
        }
        Ok(())
    })
}

fn check_free_bytes(driver: &Driver, device: usize, len: usize) -> Result<(), u32> {
    if len > driver.free_bytes(device) { Err(OUT_OF_MEMORY) } else { Ok(()) }
}

/// Returns the first of `len` new addresses without memory, which is aligned to a granule.
fn reserve(len: usize) -> u64 {
    let flags = MapFlags::PRIVATE | MapFlags::NORESERVE;
    let start = unsafe { mmap_anonymous(ptr::null_mut(), len + GRANULE_BYTES, ProtFlags::empty(), flags) };
    start.expect("there are addresses").expose_provenance().next_multiple_of(GRANULE_BYTES) as u64
}

/// Zeroes a range of a private mapping, and returns its whole pages to the host.
unsafe fn zero(address: u64, len: usize) {
    let head_bytes = len.min((address.next_multiple_of(PAGE_BYTES as u64) - address) as usize);
    let tail_bytes = (len - head_bytes) % PAGE_BYTES;
    let whole_bytes = len - head_bytes - tail_bytes;
    unsafe { pointer(address).write_bytes(0, head_bytes) };
    unsafe { pointer(address + (len - tail_bytes) as u64).write_bytes(0, tail_bytes) };
    if whole_bytes > 0 {
        let first_page = pointer(address + head_bytes as u64);
        unsafe { madvise(first_page, whole_bytes, Advice::LinuxDontNeed) }.expect("the pages are mapped");
    }
}

fn pointer(address: u64) -> *mut c_void {
    ptr::with_exposed_provenance_mut(address as usize)
}
