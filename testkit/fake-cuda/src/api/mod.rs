//! The CUDA driver API functions that the fabric calls. The submodules add those that an engine calls.
//!
//! *Source*: the CUDA Driver API reference.
#![allow(missing_docs, non_snake_case, reason = "the functions have the names of the driver API")]
#![allow(unreachable_pub, reason = "they are found by name in the library")]
#![allow(
    clippy::missing_safety_doc,
    clippy::undocumented_unsafe_blocks,
    reason = "callers meet the conditions of the driver API"
)]

mod engine_driver;
mod engine_memory;
mod runtime;

use std::ffi::{CStr, CString, c_char, c_int, c_uint, c_void};
use std::os::fd::IntoRawFd;
use std::ptr;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use hearth_fake_host::FakeHost;
use rustix::fs::{MemfdFlags, ftruncate, memfd_create};
use rustix::mm::{MapFlags, ProtFlags, mmap, munmap};
use rustix::time::{ClockId, clock_gettime};

use crate::device::{
    CAPTURE_MODE, CONTEXT_IS_DESTROYED, CONTEXT_STACK, Clock, DEVICE_BYTES, DEVICE_COUNT, Driver,
    GROUP_THREADS, INVALID_DEVICE, INVALID_VALUE, KERNEL_NAME, Memory, MemoryKind, NOT_SUPPORTED,
    OUT_OF_MEMORY, Object, OperationKind, Parameters, PeerWrite, STREAM_CAPTURE_UNSUPPORTED, SUCCESS,
};
use crate::{BlockedTime, DriverFault};

/// A device's context handle is this value plus the device number.
const FIRST_CONTEXT: usize = 0xc0de;
/// `CU_STREAM_CAPTURE_MODE_RELAXED`: a thread in this mode may call the driver while another thread captures a graph.
const RELAXED: u32 = 2;
/// Size of the largest allocation.
const BYTES_MAX: usize = 4 << 30;
/// Size of a page of memory.
const PAGE_BYTES: usize = 4_096;
/// Unused bytes that are mapped after each allocation, so that no two allocations are adjacent.
const GAP_BYTES: usize = PAGE_BYTES;

/// The CPU time that all threads have spent in functions that need a context.
static CPU_NANOSECONDS: AtomicU64 = AtomicU64::new(0);
/// The described host of this process. Without one, the devices are on no bus.
static HOST: LazyLock<Option<FakeHost>> = LazyLock::new(FakeHost::of_process);

/// The entry point through which tests control the fake driver. `name` is a command, a query, or the name of a
/// [`DriverFault`], which is then started. Returns the result of a query, and otherwise 0.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hearth_fake_cuda_control(name: *const c_char, argument: u64) -> u64 {
    let mut driver = Driver::lock();
    let name = unsafe { CStr::from_ptr(name) }.to_str().expect("a name is text");
    match name {
        "Reset" => {
            driver.faults.clear();
            driver.unflushed_writes.clear();
            driver.launch_count = 0;
            driver.device_bytes = DEVICE_BYTES;
            driver.blocked = BlockedTime::default();
            driver.resume();
        }
        "Seed" => driver.streams.random = argument,
        "ContextReferences" => return driver.context_references.iter().sum(),
        "LaunchCount" => return driver.launch_count,
        "KernelThreads" => return driver.last_kernel.unwrap_or_default().threads,
        "KernelLoads" => return driver.last_kernel.unwrap_or_default().global_loads,
        "CpuNanoseconds" => return CPU_NANOSECONDS.load(Ordering::Relaxed),
        "WaitingThreads" => return driver.waiting_threads,
        "TakeBlockedNanoseconds" => return std::mem::take(&mut driver.blocked.total).as_nanos() as u64,
        "TakeLongestNanoseconds" => return std::mem::take(&mut driver.blocked.longest).as_nanos() as u64,
        "LeaveFreeBytes" => {
            let used_bytes = driver.device_bytes - driver.free_bytes(0);
            driver.device_bytes = used_bytes + argument as usize;
        }
        "ComputeCapability" => driver.compute_capability = argument as c_int,
        "Pause" => driver.is_paused = true,
        "Resume" => driver.resume(),
        "DestroyContexts" => {
            for device in 0..DEVICE_COUNT {
                if driver.context_references[device] > 0 {
                    driver.fail_context(device, CONTEXT_IS_DESTROYED);
                }
            }
        }
        fault => {
            driver.faults.insert(fault.to_owned());
        }
    }
    // A command has no result.
    0
}

/// Declares `len` bytes of host memory at `address` to be memory on `device`, so that a test can pass a CPU tensor as a GPU
/// tensor.
#[unsafe(no_mangle)]
pub extern "C" fn hearth_fake_cuda_adopt(device: usize, address: u64, len: usize) {
    Driver::lock().memories.insert(address, Memory { device, len, kind: MemoryKind::Adopted });
}

/// Queues a write of `len` bytes from `from` to the device address `to`, in the first device's default stream. The bytes are
/// copied immediately, but the write runs only when a thread waits for the device.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hearth_fake_cuda_write(to: u64, from: *const u8, len: usize) {
    let bytes = unsafe { std::slice::from_raw_parts(from, len) }.to_vec();
    let device = 0;
    let default_stream = 0;
    Driver::lock().push(device, default_stream, OperationKind::Write { to, bytes });
}

/// Writes `len` bytes from `from` to the device address `to`, as an RDMA device does. With
/// [`DriverFault::UnorderedPeerWrites`], the bytes arrive only at the next flush.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hearth_fake_cuda_peer_write(to: u64, from: *const u8, len: usize) {
    let bytes = unsafe { std::slice::from_raw_parts(from, len) }.to_vec();
    let mut driver = Driver::lock();
    driver.unflushed_writes.push(PeerWrite { to, bytes });
    if !driver.has(DriverFault::UnorderedPeerWrites) {
        driver.flush_peer_writes();
    }
}

/// Tests whether the driver would pin a range of host memory: pins it for the first device, and unpins it again. Returns
/// the result code that `cuMemHostRegister` would return.
#[unsafe(no_mangle)]
pub extern "C" fn hearth_fake_cuda_try_pinning(address: u64, len: usize, is_writable: bool) -> u32 {
    let mut driver = Driver::lock();
    if let Err(result) = driver.register(0, address, len, is_writable) {
        return result;
    }
    driver.memories.remove(address);
    SUCCESS
}

/// Runs the body of an API function that needs a current context, and returns the function's result code.
///
/// `call` gets the locked driver and the device of the calling thread's context. It is skipped if that context has
/// failed, or if a capture forbids the call.
fn in_context(call: impl FnOnce(&mut Driver, usize) -> Result<(), u32>) -> u32 {
    let began = thread_cpu_time();
    let device =
        CONTEXT_STACK.with_borrow(|stack| *stack.last().expect("a call needs a context in its thread"));

    let mut driver = Driver::lock();
    let result = if let Some(failure) = driver.failures[device] {
        Err(failure)
    } else if driver.has(DriverFault::Capturing) && CAPTURE_MODE.get() != RELAXED {
        Err(STREAM_CAPTURE_UNSUPPORTED)
    } else {
        call(&mut driver, device)
    };
    drop(driver);

    let spent = thread_cpu_time() - began;
    CPU_NANOSECONDS.fetch_add(spent.as_nanos() as u64, Ordering::Relaxed);
    match result {
        Ok(()) => SUCCESS,
        Err(failure) => failure,
    }
}

fn thread_cpu_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).expect("a time is positive")
}

/// Where the memory of an allocation is.
#[derive(Clone, Copy, PartialEq, Eq)]
enum MemoryLocation {
    Device,
    Host,
}

/// Allocates `len` bytes in the context of `device`, and returns their address or the driver's error code. Memory of a
/// device and of the host are both mappings of a new memory file, which the driver can export as a dma-buf for a device.
fn allocate(driver: &mut Driver, device: usize, len: usize, location: MemoryLocation) -> Result<u64, u32> {
    if len == 0 {
        return Err(INVALID_VALUE);
    }
    if len > BYTES_MAX || driver.has(DriverFault::NoMemory) {
        return Err(OUT_OF_MEMORY);
    }

    let file = memfd_create("fake-cuda", MemfdFlags::CLOEXEC).expect("there is memory");
    ftruncate(&file, len as u64).expect("there is memory");
    let mapped_bytes = len + GAP_BYTES;
    let protection = ProtFlags::READ | ProtFlags::WRITE;
    let start = unsafe { mmap(ptr::null_mut(), mapped_bytes, protection, MapFlags::SHARED, &file, 0) };
    let address = start.expect("there is memory").expose_provenance() as u64;

    let kind = match location {
        MemoryLocation::Device => MemoryKind::Device(file),
        MemoryLocation::Host => MemoryKind::Allocated { _file: file },
    };
    driver.memories.insert(address, Memory { device, len, kind });
    Ok(address)
}

/// Unmaps memory that [`allocate`] has returned. Panics unless it belongs to the current context and is at `location`.
fn free(address: u64, location: MemoryLocation) -> u32 {
    in_context(|driver, device| {
        let memory = driver.memories.remove(address).expect("memory is freed that is not allocated");
        let actual_location =
            if memory.is_on_device() { MemoryLocation::Device } else { MemoryLocation::Host };
        assert!(memory.device == device && actual_location == location, "the memory is of another kind");

        let start = ptr::with_exposed_provenance_mut(address as usize);
        unsafe { munmap(start, memory.len + GAP_BYTES) }.map_err(|_| INVALID_VALUE)
    })
}

/// Destroys the stream, event or module `handle` of the current context, and returns the result code. A stream first
/// executes its pending operations.
fn destroy(handle: usize) -> u32 {
    in_context(|driver, device| {
        if matches!(driver.object(device, handle), Object::Stream) {
            // The real driver completes the work of the stream.
            driver.synchronize(device, handle)?;
            driver.streams.destroy(handle);
        }
        driver.objects.remove(&handle);
        Ok(())
    })
}

/// Returns the vector clock of an event, which counts the operations that the event follows in each stream.
fn event_clock(driver: &mut Driver, device: usize, event: usize) -> &mut Clock {
    let Object::Event(clock) = driver.object(device, event) else { panic!("the handle is no event") };
    clock
}

/// Panics unless `module` is the handle of a module in the context of `device`.
fn check_module(driver: &mut Driver, device: usize, module: usize) {
    assert!(matches!(driver.object(device, module), Object::Module), "the handle is no module");
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cuDriverGetVersion(version: *mut c_int) -> u32 {
    const CUDA_10_2: c_int = 10_020;
    const CUDA_13_0: c_int = 13_000;
    let is_old = Driver::lock().has(DriverFault::OldVersion);
    let answer = if is_old { CUDA_10_2 } else { CUDA_13_0 };
    unsafe { version.write(answer) };
    SUCCESS
}

#[unsafe(no_mangle)]
pub extern "C" fn cuInit(_: c_uint) -> u32 {
    if let Some(host) = &*HOST {
        Driver::lock().faults.extend(host.description.driver_faults.clone());
    }
    SUCCESS
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cuDeviceGet(device: *mut c_int, ordinal: c_int) -> u32 {
    unsafe { device.write(ordinal) };
    let count = match &*HOST {
        Some(host) => host.description.visible_gpus.len(),
        None => DEVICE_COUNT,
    };
    if (0..count as c_int).contains(&ordinal) { SUCCESS } else { INVALID_DEVICE }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cuDeviceGetName(name: *mut c_char, _: c_int, _: c_int) -> u32 {
    let text = c"fake-cuda";
    unsafe { name.copy_from_nonoverlapping(text.as_ptr(), text.count_bytes() + 1) };
    SUCCESS
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cuDeviceGetPCIBusId(address: *mut c_char, _: c_int, device: c_int) -> u32 {
    let Some(gpu) = HOST.as_ref().and_then(|host| host.description.gpu(device as usize)) else {
        return INVALID_VALUE;
    };
    // Unlike sysfs, the driver writes capital letters.
    let text = CString::new(gpu.address().to_uppercase()).expect("an address has no zero");
    unsafe { address.copy_from_nonoverlapping(text.as_ptr(), text.count_bytes() + 1) };
    SUCCESS
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cuDeviceGetAttribute(value: *mut c_int, attribute: c_int, _: c_int) -> u32 {
    const COMPUTE_CAPABILITY_MAJOR: c_int = 75;
    const COMPUTE_CAPABILITY_MINOR: c_int = 76;
    const READ_ONLY_HOST_REGISTER_SUPPORTED: c_int = 113;
    const GPU_DIRECT_RDMA_WRITES_ORDERING: c_int = 118;
    const ORDERED_FOR_OWNER: c_int = 100;
    let driver = Driver::lock();
    let answer = match attribute {
        COMPUTE_CAPABILITY_MAJOR => driver.compute_capability / 10,
        COMPUTE_CAPABILITY_MINOR => driver.compute_capability % 10,
        READ_ONLY_HOST_REGISTER_SUPPORTED => c_int::from(!driver.has(DriverFault::NoReadOnlyPins)),
        GPU_DIRECT_RDMA_WRITES_ORDERING if driver.has(DriverFault::UnorderedPeerWrites) => 0,
        GPU_DIRECT_RDMA_WRITES_ORDERING => ORDERED_FOR_OWNER,
        // The devices have every other feature.
        _ => 1,
    };
    unsafe { value.write(answer) };
    SUCCESS
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cuDevicePrimaryCtxRetain(context: *mut usize, device: c_int) -> u32 {
    Driver::lock().context_references[device as usize] += 1;
    unsafe { context.write(FIRST_CONTEXT + device as usize) };
    SUCCESS
}

#[unsafe(no_mangle)]
pub extern "C" fn cuDevicePrimaryCtxRelease_v2(device: c_int) -> u32 {
    Driver::lock().release(device as usize);
    SUCCESS
}

#[unsafe(no_mangle)]
pub extern "C" fn cuCtxPushCurrent_v2(context: usize) -> u32 {
    let driver = Driver::lock();
    let device = context - FIRST_CONTEXT;
    assert!(driver.context_references[device] > 0, "a released context is entered");
    if let Some(failure) = driver.failures[device] {
        return failure;
    }
    CONTEXT_STACK.with_borrow_mut(|stack| stack.push(device));
    SUCCESS
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cuCtxPopCurrent_v2(context: *mut usize) -> u32 {
    let device = CONTEXT_STACK.with_borrow_mut(Vec::pop).expect("the thread has a context");
    unsafe { context.write(FIRST_CONTEXT + device) };
    SUCCESS
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cuThreadExchangeStreamCaptureMode(mode: *mut c_uint) -> u32 {
    let wanted = unsafe { mode.read() };
    let previous = CAPTURE_MODE.replace(wanted);
    unsafe { mode.write(previous) };
    SUCCESS
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cuStreamIsCapturing(_: usize, status: *mut c_uint) -> u32 {
    in_context(|driver, _| {
        unsafe { status.write(c_uint::from(driver.has(DriverFault::Capturing))) };
        Ok(())
    })
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cuMemAlloc_v2(address: *mut u64, len: usize) -> u32 {
    in_context(|driver, device| {
        if len > driver.free_bytes(device) {
            return Err(OUT_OF_MEMORY);
        }
        let start = allocate(driver, device, len, MemoryLocation::Device)?;
        unsafe { address.write(start) };
        Ok(())
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn cuMemFree_v2(address: u64) -> u32 {
    free(address, MemoryLocation::Device)
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cuMemHostAlloc(address: *mut u64, len: usize, _: c_uint) -> u32 {
    in_context(|driver, device| {
        driver.pay_for_pinning(device, len)?;
        let start = allocate(driver, device, len, MemoryLocation::Host)?;
        unsafe { address.write(start) };
        Ok(())
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn cuMemFreeHost(address: u64) -> u32 {
    free(address, MemoryLocation::Host)
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cuMemGetAddressRange_v2(start: *mut u64, len: *mut usize, address: u64) -> u32 {
    in_context(|driver, _| {
        let (addresses, memory) = driver.memories.find(address).ok_or(INVALID_VALUE)?;
        if !memory.is_on_device() {
            return Err(INVALID_VALUE);
        }
        unsafe { start.write(addresses.start) };
        unsafe { len.write(memory.len) };
        Ok(())
    })
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cuPointerGetAttribute(value: *mut u32, attribute: c_int, address: u64) -> u32 {
    const MEMORY_TYPE: c_int = 2;
    const DEVICE_ORDINAL: c_int = 9;
    const ON_HOST: u32 = 1;
    const ON_DEVICE: u32 = 2;
    let driver = Driver::lock();
    let Some((_, memory)) = driver.memories.find(address) else { return INVALID_VALUE };
    let answer = match attribute {
        MEMORY_TYPE if memory.is_on_device() => ON_DEVICE,
        MEMORY_TYPE => ON_HOST,
        DEVICE_ORDINAL => memory.device as u32,
        _ => 0,
    };
    unsafe { value.write(answer) };
    SUCCESS
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cuMemGetHandleForAddressRange(
    fd: *mut c_int,
    address: u64,
    len: usize,
    _: c_int,
    _: u64,
) -> u32 {
    in_context(|driver, _| {
        let is_whole_pages = address.is_multiple_of(PAGE_BYTES as u64) && len.is_multiple_of(PAGE_BYTES);
        assert!(is_whole_pages, "parts of pages are exported");
        if driver.has(DriverFault::NoDmabufs) {
            return Err(NOT_SUPPORTED);
        }
        let Some((_, memory)) = driver.memories.find(address) else { return Err(NOT_SUPPORTED) };
        let MemoryKind::Device(file) = &memory.kind else { return Err(NOT_SUPPORTED) };

        let exported = file.try_clone().map_err(|_| INVALID_VALUE)?;
        unsafe { fd.write(exported.into_raw_fd()) };
        Ok(())
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn cuFlushGPUDirectRDMAWrites(_: c_uint, _: c_uint) -> u32 {
    in_context(|driver, _| {
        driver.flush_peer_writes();
        Ok(())
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn cuMemHostRegister_v2(address: u64, len: usize, flags: c_uint) -> u32 {
    const READ_ONLY: c_uint = 8;
    let is_writable = flags & READ_ONLY == 0;
    in_context(|driver, device| driver.register(device, address, len, is_writable))
}

#[unsafe(no_mangle)]
pub extern "C" fn cuMemHostUnregister(address: u64) -> u32 {
    in_context(|driver, _| {
        driver.memories.remove(address).expect("memory is unpinned that was not pinned");
        Ok(())
    })
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cuMemHostGetDevicePointer_v2(to: *mut u64, address: u64, _: c_uint) -> u32 {
    in_context(|driver, _| {
        assert!(driver.memories.is_pinned(address), "the device accesses memory that is not pinned");
        unsafe { to.write(address) };
        Ok(())
    })
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cuModuleLoadData(module: *mut usize, text: *const c_char) -> u32 {
    in_context(|driver, device| {
        let text = unsafe { CStr::from_ptr(text) }.to_str().expect("a program is text");
        let entry = format!(".entry {}(", KERNEL_NAME.to_string_lossy());
        assert!(text.contains(&entry), "the program has the kernel");
        let handle = driver.add_object(device, Object::Module);
        unsafe { module.write(handle) };
        Ok(())
    })
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cuModuleGetFunction(to: *mut usize, module: usize, name: *const c_char) -> u32 {
    in_context(|driver, device| {
        check_module(driver, device, module);
        assert_eq!(unsafe { CStr::from_ptr(name) }, KERNEL_NAME);
        // A module has one function, so they share a handle.
        unsafe { to.write(module) };
        Ok(())
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn cuModuleUnload(module: usize) -> u32 {
    destroy(module)
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cuLaunchKernel(
    function: usize,
    groups: c_uint,
    _: c_uint,
    _: c_uint,
    threads: c_uint,
    _: c_uint,
    _: c_uint,
    _: c_uint,
    stream: usize,
    arguments: *const *const Parameters,
    _: *const c_void,
) -> u32 {
    in_context(|driver, device| {
        check_module(driver, device, function);
        assert_eq!(threads, GROUP_THREADS);
        let first_argument = unsafe { arguments.read() };
        let parameters = unsafe { first_argument.read() };
        driver.launch_count += 1;
        driver.push(device, stream, OperationKind::Run { groups, parameters });
        Ok(())
    })
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cuStreamCreate(stream: *mut usize, _: c_uint) -> u32 {
    in_context(|driver, device| {
        let handle = driver.add_object(device, Object::Stream);
        let number = driver.stream(device, handle);
        unsafe { stream.write(number) };
        Ok(())
    })
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cuStreamCreateWithPriority(stream: *mut usize, flags: c_uint, _: c_int) -> u32 {
    unsafe { cuStreamCreate(stream, flags) }
}

#[unsafe(no_mangle)]
pub extern "C" fn cuStreamSynchronize(stream: usize) -> u32 {
    in_context(|driver, device| driver.synchronize(device, stream))
}

#[unsafe(no_mangle)]
pub extern "C" fn cuStreamWaitEvent(stream: usize, event: usize, _: c_uint) -> u32 {
    in_context(|driver, device| {
        let stream = driver.stream(device, stream);
        let point = event_clock(driver, device, event).clone();
        driver.streams.wait(stream, &point);
        Ok(())
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn cuStreamDestroy_v2(stream: usize) -> u32 {
    destroy(stream)
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cuMemcpyHtoDAsync_v2(to: u64, from: *const u8, len: usize, stream: usize) -> u32 {
    in_context(|driver, device| {
        let address = from.expose_provenance() as u64;
        let kind = if driver.memories.is_pinned(address) {
            OperationKind::Copy { to, from: address, len }
        } else {
            // A copy from pageable memory reads the bytes immediately, so the caller may reuse that memory.
            driver.pay_for_pageable_copy(len);
            let bytes = unsafe { std::slice::from_raw_parts(from, len) }.to_vec();
            OperationKind::Write { to, bytes }
        };
        driver.push(device, stream, kind);
        Ok(())
    })
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cuMemcpyDtoHAsync_v2(to: *mut u8, from: u64, len: usize, stream: usize) -> u32 {
    in_context(|driver, device| {
        let to = to.expose_provenance() as u64;
        if driver.memories.is_pinned(to) {
            driver.push(device, stream, OperationKind::Copy { to, from, len });
            return Ok(());
        }
        // A copy to memory that is not pinned is synchronous, as in the real driver. It is a `Read`, because a `Copy`
        // requires that the driver knows the memory at both addresses.
        driver.pay_for_pageable_copy(len);
        driver.push(device, stream, OperationKind::Read { to, from, len });
        driver.synchronize(device, stream)
    })
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cuEventCreate(event: *mut usize, _: c_uint) -> u32 {
    in_context(|driver, device| {
        let handle = driver.add_object(device, Object::Event(Clock::new()));
        unsafe { event.write(handle) };
        Ok(())
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn cuEventRecord(event: usize, stream: usize) -> u32 {
    in_context(|driver, device| {
        let stream = driver.stream(device, stream);
        let point = driver.streams.clock(stream);
        *event_clock(driver, device, event) = point;
        Ok(())
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn cuEventSynchronize(event: usize) -> u32 {
    Driver::wait_while_paused();
    in_context(|driver, device| {
        let point = event_clock(driver, device, event).clone();
        driver.run_until(device, &point)
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn cuEventDestroy_v2(event: usize) -> u32 {
    destroy(event)
}
