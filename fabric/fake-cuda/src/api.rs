//! The functions of the CUDA driver API that the fabric calls.
//!
//! *Source*: the CUDA Driver API reference.
#![allow(missing_docs, non_snake_case, reason = "the functions have the names of the driver API")]
#![allow(unreachable_pub, reason = "they are found by name in the library")]
#![allow(
    clippy::missing_safety_doc,
    clippy::undocumented_unsafe_blocks,
    reason = "callers meet the conditions of the driver API"
)]

use std::ffi::{CStr, CString, c_char, c_int, c_uint, c_void};
use std::os::fd::{IntoRawFd, OwnedFd};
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
    OUT_OF_MEMORY, Object, OperationKind, Parameters, STREAM_CAPTURE_UNSUPPORTED,
};
use crate::{BlockedTime, DriverFault};

/// The context of a device has this number plus that of the device.
const FIRST_CONTEXT: usize = 0xc0de;
/// The capture mode of threads whose calls are unrelated to captures.
const RELAXED: u32 = 2;
/// Size of the largest allocation.
const BYTES_MAX: usize = 1 << 30;

static CPU_NANOSECONDS: AtomicU64 = AtomicU64::new(0);
/// The described host of this process. Without one, the devices are on no bus.
static HOST: LazyLock<Option<FakeHost>> = LazyLock::new(FakeHost::of_process);

/// Executes a command or a query of a test, or starts the [`DriverFault`] with this name.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hearth_fake_cuda_control(name: *const c_char, argument: u64) -> u64 {
    let mut driver = Driver::lock();
    match unsafe { CStr::from_ptr(name) }.to_str().expect("a name is text") {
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
            driver.device_bytes = driver.device_bytes - driver.free_bytes(0) + argument as usize;
        }
        "Pause" => driver.is_paused = true,
        "Resume" => driver.resume(),
        "DestroyContexts" => {
            for device in 0..DEVICE_COUNT {
                if driver.context_references[device] > 0 {
                    driver.fail_context(device, CONTEXT_IS_DESTROYED);
                }
            }
        }
        fault => drop(driver.faults.insert(fault.to_owned())),
    }
    0
}

/// Declares memory of the host, such as that of a tensor, to be on a device.
#[unsafe(no_mangle)]
pub extern "C" fn hearth_fake_cuda_adopt(device: usize, address: u64, len: usize) {
    Driver::lock().memories.insert(address, Memory { device, len, kind: MemoryKind::Adopted });
}

/// Queues a write in the default stream of the first device.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hearth_fake_cuda_write(to: u64, from: *const u8, len: usize) {
    let bytes = unsafe { std::slice::from_raw_parts(from, len) }.to_vec();
    Driver::lock().push(0, 0, OperationKind::Write { to, bytes });
}

/// Writes to the memory of a device as an RDMA device does.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hearth_fake_cuda_peer_write(to: u64, from: *const u8, len: usize) {
    let bytes = unsafe { std::slice::from_raw_parts(from, len) }.to_vec();
    let mut driver = Driver::lock();
    driver.unflushed_writes.push((to, bytes));
    if !driver.has(DriverFault::UnorderedPeerWrites) {
        driver.flush_peer_writes();
    }
}

/// Pins memory for the first device and unpins it again. Returns the result of `cuMemHostRegister`.
#[unsafe(no_mangle)]
pub extern "C" fn hearth_fake_cuda_try_pinning(address: u64, len: usize, is_writable: bool) -> u32 {
    let mut driver = Driver::lock();
    if let Err(result) = driver.register(0, address, len, is_writable) {
        return result;
    }
    driver.memories.0.remove(&address);
    0
}

/// Executes a function that needs a context in its thread, with the number of its device. An error is the driver's result.
fn in_context(call: impl FnOnce(&mut Driver, usize) -> Result<(), u32>) -> u32 {
    let thread_time =
        || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).expect("a time is positive");
    let began = thread_time();
    let device =
        CONTEXT_STACK.with_borrow(|stack| *stack.last().expect("a call needs a context in its thread"));
    let mut driver = Driver::lock();
    let result = match driver.failures[device] {
        Some(failure) => failure,
        None if driver.has(DriverFault::Capturing) && CAPTURE_MODE.get() != RELAXED => {
            STREAM_CAPTURE_UNSUPPORTED
        }
        None => call(&mut driver, device).err().unwrap_or(0),
    };
    drop(driver);
    CPU_NANOSECONDS.fetch_add((thread_time() - began).as_nanos() as u64, Ordering::Relaxed);
    result
}

/// Maps new shared memory, and returns its address.
fn allocate(
    driver: &mut Driver,
    device: usize,
    len: usize,
    kind: fn(OwnedFd) -> MemoryKind,
) -> Result<u64, u32> {
    if len == 0 || len > BYTES_MAX || driver.has(DriverFault::NoMemory) {
        return Err(if len == 0 { INVALID_VALUE } else { OUT_OF_MEMORY });
    }
    let file = memfd_create("fake-cuda", MemfdFlags::CLOEXEC).expect("there is memory");
    ftruncate(&file, len as u64).expect("there is memory");
    // The page behind the memory keeps it apart from the next allocation.
    let protection = ProtFlags::READ | ProtFlags::WRITE;
    let start = unsafe { mmap(ptr::null_mut(), len + 4_096, protection, MapFlags::SHARED, &file, 0) };
    let address = start.expect("there is memory").expose_provenance() as u64;
    driver.memories.insert(address, Memory { device, len, kind: kind(file) });
    Ok(address)
}

fn free(address: u64, is_on_device: bool) -> u32 {
    in_context(|driver, device| {
        let memory = driver.memories.0.remove(&address).expect("memory is freed that is not allocated");
        assert!(
            memory.device == device && memory.is_on_device() == is_on_device,
            "the memory is of another kind"
        );
        let start = ptr::with_exposed_provenance_mut(address as usize);
        unsafe { munmap(start, memory.len + 4_096) }.map_err(|_| INVALID_VALUE)
    })
}

fn destroy(handle: usize) -> u32 {
    in_context(|driver, device| {
        if matches!(driver.object(device, handle), Object::Stream) {
            // The real driver completes the work of the stream.
            let point = driver.streams.clock(handle);
            driver.run_until(device, &point)?;
            driver.streams.destroy(handle);
        }
        driver.objects.remove(&handle);
        Ok(())
    })
}

fn event_clock(driver: &mut Driver, device: usize, event: usize) -> &mut Clock {
    let Object::Event(clock) = driver.object(device, event) else { panic!("the handle is no event") };
    clock
}

fn check_module(driver: &mut Driver, device: usize, module: usize) {
    assert!(matches!(driver.object(device, module), Object::Module), "the handle is no module");
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cuDriverGetVersion(version: *mut c_int) -> u32 {
    unsafe { version.write(if Driver::lock().has(DriverFault::OldVersion) { 10_020 } else { 13_000 }) };
    0
}

#[unsafe(no_mangle)]
pub extern "C" fn cuInit(_: c_uint) -> u32 {
    if let Some(host) = &*HOST {
        Driver::lock().faults.extend(host.description.driver_faults.clone());
    }
    0
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cuDeviceGet(device: *mut c_int, ordinal: c_int) -> u32 {
    unsafe { device.write(ordinal) };
    let count = HOST.as_ref().map_or(DEVICE_COUNT, |host| host.description.visible_gpus.len());
    if (0..count as c_int).contains(&ordinal) { 0 } else { INVALID_DEVICE }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cuDeviceGetName(name: *mut c_char, _: c_int, _: c_int) -> u32 {
    let own = c"fake-cuda";
    unsafe { name.copy_from_nonoverlapping(own.as_ptr(), own.count_bytes() + 1) };
    0
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cuDeviceGetPCIBusId(address: *mut c_char, _: c_int, device: c_int) -> u32 {
    let Some(gpu) = HOST.as_ref().and_then(|host| host.description.gpu(device as usize)) else {
        return INVALID_VALUE;
    };
    // Unlike sysfs, the driver writes capital letters.
    let own = CString::new(gpu.address().to_uppercase()).expect("an address has no zero");
    unsafe { address.copy_from_nonoverlapping(own.as_ptr(), own.count_bytes() + 1) };
    0
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cuDeviceGetAttribute(value: *mut c_int, attribute: c_int, _: c_int) -> u32 {
    const READ_ONLY_HOST_REGISTER_SUPPORTED: c_int = 113;
    const GPU_DIRECT_RDMA_WRITES_ORDERING: c_int = 118;
    const ORDERED_FOR_OWNER: c_int = 100;
    let driver = Driver::lock();
    let answer = match attribute {
        READ_ONLY_HOST_REGISTER_SUPPORTED => c_int::from(!driver.has(DriverFault::NoReadOnlyPins)),
        GPU_DIRECT_RDMA_WRITES_ORDERING if driver.has(DriverFault::UnorderedPeerWrites) => 0,
        GPU_DIRECT_RDMA_WRITES_ORDERING => ORDERED_FOR_OWNER,
        _ => 1,
    };
    unsafe { value.write(answer) };
    0
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cuDevicePrimaryCtxRetain(context: *mut usize, device: c_int) -> u32 {
    Driver::lock().context_references[device as usize] += 1;
    unsafe { context.write(FIRST_CONTEXT + device as usize) };
    0
}

#[unsafe(no_mangle)]
pub extern "C" fn cuDevicePrimaryCtxRelease_v2(device: c_int) -> u32 {
    Driver::lock().release(device as usize);
    0
}

#[unsafe(no_mangle)]
pub extern "C" fn cuCtxPushCurrent_v2(context: usize) -> u32 {
    let (driver, device) = (Driver::lock(), context - FIRST_CONTEXT);
    assert!(driver.context_references[device] > 0, "a released context is entered");
    driver.failures[device].unwrap_or_else(|| {
        CONTEXT_STACK.with_borrow_mut(|stack| stack.push(device));
        0
    })
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cuCtxPopCurrent_v2(context: *mut usize) -> u32 {
    let device = CONTEXT_STACK.with_borrow_mut(Vec::pop).expect("the thread has a context");
    unsafe { context.write(FIRST_CONTEXT + device) };
    0
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cuThreadExchangeStreamCaptureMode(mode: *mut c_uint) -> u32 {
    let wanted = unsafe { mode.read() };
    unsafe { mode.write(CAPTURE_MODE.replace(wanted)) };
    0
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
        allocate(driver, device, len, MemoryKind::Device).map(|start| unsafe { address.write(start) })
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn cuMemFree_v2(address: u64) -> u32 {
    free(address, true)
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cuMemHostAlloc(address: *mut u64, len: usize, _: c_uint) -> u32 {
    in_context(|driver, device| {
        driver.pay_for_pinning(device, len)?;
        let allocated = allocate(driver, device, len, |file| MemoryKind::Allocated { _file: file });
        allocated.map(|start| unsafe { address.write(start) })
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn cuMemFreeHost(address: u64) -> u32 {
    free(address, false)
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cuMemGetAddressRange_v2(start: *mut u64, len: *mut usize, address: u64) -> u32 {
    in_context(|driver, _| {
        let (addresses, memory) =
            driver.memories.find(address).filter(|(_, memory)| memory.is_on_device()).ok_or(INVALID_VALUE)?;
        unsafe { start.write(addresses.start) };
        unsafe { len.write(memory.len) };
        Ok(())
    })
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cuPointerGetAttribute(value: *mut u32, attribute: c_int, address: u64) -> u32 {
    const MEMORY_TYPE: c_int = 2;
    const DEVICE_ORDINAL: c_int = 9;
    let driver = Driver::lock();
    let Some((_, memory)) = driver.memories.find(address) else { return INVALID_VALUE };
    let answer = match attribute {
        MEMORY_TYPE => 1 + u32::from(memory.is_on_device()),
        DEVICE_ORDINAL => memory.device as u32,
        _ => 0,
    };
    unsafe { value.write(answer) };
    0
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
        assert!(address.is_multiple_of(4_096) && len.is_multiple_of(4_096), "parts of pages are exported");
        match driver.memories.find(address) {
            Some((_, Memory { kind: MemoryKind::Device(file), .. }))
                if !driver.has(DriverFault::NoDmabufs) =>
            {
                let exported = file.try_clone().map_err(|_| INVALID_VALUE)?;
                unsafe { fd.write(exported.into_raw_fd()) };
                Ok(())
            }
            _ => Err(NOT_SUPPORTED),
        }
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
    in_context(|driver, device| driver.register(device, address, len, flags & READ_ONLY == 0))
}

#[unsafe(no_mangle)]
pub extern "C" fn cuMemHostUnregister(address: u64) -> u32 {
    in_context(|driver, _| {
        assert!(driver.memories.0.remove(&address).is_some(), "memory is unpinned that was not pinned");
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
        assert!(
            text.contains(&format!(".entry {}(", KERNEL_NAME.to_string_lossy())),
            "the program has the kernel"
        );
        unsafe { module.write(driver.add_object(device, Object::Module)) };
        Ok(())
    })
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cuModuleGetFunction(to: *mut usize, module: usize, name: *const c_char) -> u32 {
    in_context(|driver, device| {
        check_module(driver, device, module);
        assert_eq!(unsafe { CStr::from_ptr(name) }, KERNEL_NAME);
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
    given: *const *const Parameters,
    _: *const c_void,
) -> u32 {
    in_context(|driver, device| {
        check_module(driver, device, function);
        assert_eq!(threads, GROUP_THREADS);
        let first = unsafe { given.read() };
        let parameters = unsafe { first.read() };
        driver.launch_count += 1;
        driver.push(device, stream, OperationKind::Run { groups, parameters });
        Ok(())
    })
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cuStreamCreate(stream: *mut usize, _: c_uint) -> u32 {
    in_context(|driver, device| {
        let handle = driver.add_object(device, Object::Stream);
        unsafe { stream.write(driver.stream(device, handle)) };
        Ok(())
    })
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cuStreamCreateWithPriority(stream: *mut usize, flags: c_uint, _: c_int) -> u32 {
    unsafe { cuStreamCreate(stream, flags) }
}

#[unsafe(no_mangle)]
pub extern "C" fn cuStreamSynchronize(stream: usize) -> u32 {
    in_context(|driver, device| {
        let stream = driver.stream(device, stream);
        let point = driver.streams.clock(stream);
        driver.run_until(device, &point)
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn cuStreamWaitEvent(stream: usize, event: usize, _: c_uint) -> u32 {
    in_context(|driver, device| {
        let (stream, point) = (driver.stream(device, stream), event_clock(driver, device, event).clone());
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
            driver.pay_for_pageable_copy(len);
            OperationKind::Write { to, bytes: unsafe { std::slice::from_raw_parts(from, len) }.to_vec() }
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
        // The driver waits for copies to memory that is not pinned.
        driver.pay_for_pageable_copy(len);
        driver.push(device, stream, OperationKind::Read { to, from, len });
        let stream = driver.stream(device, stream);
        let point = driver.streams.clock(stream);
        driver.run_until(device, &point)
    })
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn cuEventCreate(event: *mut usize, _: c_uint) -> u32 {
    in_context(|driver, device| {
        unsafe { event.write(driver.add_object(device, Object::Event(Clock::new()))) };
        Ok(())
    })
}

#[unsafe(no_mangle)]
pub extern "C" fn cuEventRecord(event: usize, stream: usize) -> u32 {
    in_context(|driver, device| {
        let stream = driver.stream(device, stream);
        *event_clock(driver, device, event) = driver.streams.clock(stream);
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
