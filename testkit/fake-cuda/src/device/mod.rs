//! Fake device state: contexts, memory, and operation execution.

mod kernel;
mod native;
mod pinning;
mod streams;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::ptr;
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::{BlockedTime, DriverFault, KernelWork, NATIVE_KERNEL};
pub(crate) use kernel::{GROUP_THREADS, KERNEL_NAME, Parameters};
pub(crate) use streams::Clock;
use streams::{Accesses, Streams};

/// Result codes of the CUDA driver API, with the numbers that the real driver uses.
pub(crate) const SUCCESS: u32 = 0;
pub(crate) const INVALID_VALUE: u32 = 1;
pub(crate) const OUT_OF_MEMORY: u32 = 2;
pub(crate) const INVALID_DEVICE: u32 = 101;
pub(crate) const ILLEGAL_ADDRESS: u32 = 700;
pub(crate) const CONTEXT_IS_DESTROYED: u32 = 709;
pub(crate) const ALREADY_REGISTERED: u32 = 712;
pub(crate) const NOT_SUPPORTED: u32 = 801;
pub(crate) const STREAM_CAPTURE_UNSUPPORTED: u32 = 900;

pub(crate) const DEVICE_COUNT: usize = 8;
/// The memory of each device, unless a test sets less.
pub(crate) const DEVICE_BYTES: usize = 80 << 30;
/// The handles up to this one name the default stream of the current device.
const DEFAULT_STREAM_MAX: usize = 2;
/// A device's default stream number is this value plus the device number. Object handles are higher.
const FIRST_STREAM: usize = 16;
/// The shortest copy that [`DriverFault::FlippedBit`] damages.
const FLIPPED_COPY_BYTES_MIN: usize = 64 << 10;

thread_local! {
    /// The devices whose contexts this thread has entered. The last one is current.
    pub(crate) static CONTEXT_STACK: RefCell<Vec<usize>> = const { RefCell::new(Vec::new()) };
    /// The capture mode of each thread: 0 refuses all calls that could invalidate a capture, and 2 refuses none.
    pub(crate) static CAPTURE_MODE: Cell<u32> = const { Cell::new(0) };
}

/// All state of the driver in this process, behind one lock.
pub(crate) struct Driver {
    /// How often the context of each device was retained without being released.
    pub(crate) context_references: [u64; DEVICE_COUNT],
    /// The result of all calls in a context that has failed.
    pub(crate) failures: [Option<u32>; DEVICE_COUNT],
    pub(crate) memories: Memories,
    pub(crate) streams: Streams<Operation>,
    /// The objects of all contexts, by their handles.
    pub(crate) objects: BTreeMap<usize, DeviceObject>,
    /// The names of the faults that a test has started.
    pub(crate) faults: BTreeSet<String>,
    /// The devices execute nothing, and threads that wait for them continue to wait.
    pub(crate) is_paused: bool,
    pub(crate) waiting_threads: u64,
    pub(crate) launch_count: u64,
    pub(crate) last_kernel: Option<KernelWork>,
    /// The writes of RDMA devices that kernels do not see yet.
    pub(crate) unflushed_writes: Vec<PeerWrite>,
    /// Each device's memory size.
    pub(crate) device_bytes: usize,
    /// The generation of the devices, such as 90 for Hopper. An engine chooses its attention backend by it.
    pub(crate) compute_capability: i32,
    pub(crate) blocked: BlockedTime,
    next_handle: usize,
}

/// A write from an RDMA device to GPU memory.
pub(crate) struct PeerWrite {
    pub(crate) to: u64,
    pub(crate) bytes: Vec<u8>,
}

/// An object in the context of a device.
pub(crate) struct DeviceObject {
    device: usize,
    object: Object,
}

/// What a handle refers to.
pub(crate) enum Object {
    Stream,
    Event(Clock),
    Module,
}

/// The memory that devices can access.
pub(crate) struct Memories {
    by_address: BTreeMap<u64, Memory>,
}

/// How a device accesses memory.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    Read,
    Write,
}

/// One allocation or pinned range.
pub(crate) struct Memory {
    pub(crate) device: usize,
    pub(crate) len: usize,
    pub(crate) kind: MemoryKind,
}

pub(crate) enum MemoryKind {
    /// Memory of the device, which is a mapping of this file.
    Device(OwnedFd),
    /// Memory of the device that an engine has allocated. It has no file, and only its written pages take memory.
    Mapped,
    /// Memory of the host that a test has declared to be on the device.
    Adopted,
    /// Memory of the host that the driver has allocated: a mapping of this file.
    Allocated { _file: OwnedFd },
    /// Memory of the host that all devices can access.
    Registered { is_writable: bool },
}

/// Work in a stream.
pub(crate) struct Operation {
    pub(crate) device: usize,
    pub(crate) kind: OperationKind,
}

pub(crate) enum OperationKind {
    /// A copy between the memory of a device and pinned memory, in either direction.
    Copy { to: u64, from: u64, len: usize },
    /// A copy to a device from memory that is not pinned. The driver took `bytes` when the operation was queued.
    Write { to: u64, bytes: Vec<u8> },
    /// A copy from a device to memory that is not pinned. The thread that owns that memory waits meanwhile.
    Read { to: u64, from: u64, len: usize },
    /// A launch of the kernel.
    Run { groups: u32, parameters: Parameters },
}

static DRIVER: Mutex<Driver> = Mutex::new(Driver {
    context_references: [0; DEVICE_COUNT],
    failures: [None; DEVICE_COUNT],
    memories: Memories { by_address: BTreeMap::new() },
    streams: Streams::new(),
    objects: BTreeMap::new(),
    faults: BTreeSet::new(),
    is_paused: false,
    waiting_threads: 0,
    launch_count: 0,
    last_kernel: None,
    unflushed_writes: Vec::new(),
    device_bytes: DEVICE_BYTES,
    compute_capability: 90,
    blocked: BlockedTime { total: Duration::ZERO, longest: Duration::ZERO },
    next_handle: FIRST_STREAM + DEVICE_COUNT,
});
/// Notified when the devices are no longer paused.
static RESUMED: Condvar = Condvar::new();

impl Driver {
    pub(crate) fn lock() -> MutexGuard<'static, Self> {
        DRIVER.lock()
    }

    /// Blocks the calling thread while a test has paused the devices. The thread counts in `waiting_threads` meanwhile,
    /// and does not hold the driver's lock.
    pub(crate) fn wait_while_paused() {
        let mut driver = Self::lock();
        driver.waiting_threads += 1;
        RESUMED.wait_while(&mut driver, |driver| driver.is_paused);
        driver.waiting_threads -= 1;
    }

    /// Resumes the devices, and wakes the threads that wait for them.
    pub(crate) fn resume(&mut self) {
        self.is_paused = false;
        RESUMED.notify_all();
    }

    /// Returns whether a test has started `fault`.
    pub(crate) fn has(&self, fault: DriverFault) -> bool {
        !self.faults.is_empty() && self.faults.contains(&format!("{fault:?}"))
    }

    /// Copies the delayed writes of RDMA devices to their addresses, so that kernels and copies see them.
    pub(crate) fn flush_peer_writes(&mut self) {
        for PeerWrite { to, bytes } in std::mem::take(&mut self.unflushed_writes) {
            copy(to, bytes.as_ptr().expose_provenance() as u64, bytes.len());
        }
    }

    /// Makes all later calls in the context of `device` return the error code `result`, and removes the context's
    /// objects, pending operations and memory from the driver. The memory stays mapped, because its owners do not know of
    /// the failure yet.
    pub(crate) fn fail_context(&mut self, device: usize, result: u32) {
        self.failures[device] = Some(result);
        for handle in self.handles_of(device) {
            self.objects.remove(&handle);
            self.streams.destroy(handle);
        }
        self.streams.destroy(FIRST_STREAM + device);
        self.memories.by_address.retain(|_, memory| memory.device != device);
    }

    /// Returns the handles of all objects in the context of a device.
    fn handles_of(&self, device: usize) -> Vec<usize> {
        let objects = self.objects.iter().filter(|(_, entry)| entry.device == device);
        objects.map(|(handle, _)| *handle).collect()
    }

    /// Drops one reference to the context of a device. The last release destroys the context, and panics unless it is
    /// empty.
    pub(crate) fn release(&mut self, device: usize) {
        self.context_references[device] -= 1;
        if self.context_references[device] > 0 {
            return;
        }

        // Adopted memory is never freed through the driver, so it is no leak.
        self.memories.by_address.retain(|_, memory| memory.device != device || !memory.is_adopted());
        let has_objects = !self.handles_of(device).is_empty();
        let has_memory = self.memories.by_address.values().any(|memory| memory.device == device);
        assert!(!has_objects && !has_memory, "a context is released while it contains objects");

        self.streams.destroy(FIRST_STREAM + device);
        self.failures[device] = None;
    }

    /// Adds an object to the context of a device, and returns its handle.
    pub(crate) fn add_object(&mut self, device: usize, object: Object) -> usize {
        self.next_handle += 1;
        self.objects.insert(self.next_handle, DeviceObject { device, object });
        self.next_handle
    }

    /// Returns the object that `handle` refers to. Panics if the handle does not exist, or belongs to another device than
    /// `device`.
    pub(crate) fn object(&mut self, device: usize, handle: usize) -> &mut Object {
        let entry = self.objects.get_mut(&handle).expect("a handle is used that does not exist");
        assert_eq!(entry.device, device, "a handle is used in the context of another device");
        &mut entry.object
    }

    /// Returns the number under which `streams` knows the stream `handle` of `device`, and creates the stream there at
    /// its first use. The handles up to [`DEFAULT_STREAM_MAX`] all name the device's default stream.
    pub(crate) fn stream(&mut self, device: usize, handle: usize) -> usize {
        let stream = if handle <= DEFAULT_STREAM_MAX {
            FIRST_STREAM + device
        } else {
            let object = self.object(device, handle);
            assert!(matches!(object, Object::Stream), "the handle is no stream");
            handle
        };
        self.streams.create(stream);
        stream
    }

    /// Queues an operation in the stream `handle` of `device`. The operation does not run before a thread waits for a
    /// stream or an event.
    pub(crate) fn push(&mut self, device: usize, handle: usize, kind: OperationKind) {
        let stream = self.stream(device, handle);
        self.streams.push(stream, Operation { device, kind });
    }

    /// Executes all operations of the stream that a handle names, as [`Driver::run_until`] does.
    pub(crate) fn synchronize(&mut self, device: usize, handle: usize) -> Result<(), u32> {
        let stream = self.stream(device, handle);
        let target_clock = self.streams.clock(stream);
        self.run_until(device, &target_clock)
    }

    /// Executes the operations of all streams of `device`.
    pub(crate) fn synchronize_device(&mut self, device: usize) -> Result<(), u32> {
        for handle in self.handles_of(device) {
            if matches!(self.object(device, handle), Object::Stream) {
                self.synchronize(device, handle)?;
            }
        }
        self.synchronize(device, 0)
    }

    /// Executes pending operations until all operations that the vector clock `target_clock` counts are complete. A
    /// kernel that faults meanwhile ruins its context. Returns the error code of the context of `device` if that context
    /// has failed.
    pub(crate) fn run_until(&mut self, device: usize, target_clock: &Clock) -> Result<(), u32> {
        let mut executor = Executor {
            are_kernels_faulting: self.has(DriverFault::KernelFaults),
            are_kernels_misplacing: self.has(DriverFault::KernelMisplaces),
            memories: &self.memories,
            faults: &mut self.faults,
            last_kernel: &mut self.last_kernel,
            faulted_device: None,
        };
        self.streams.run_until(target_clock, |operation| executor.execute(operation));
        if let Some(faulted_device) = executor.faulted_device {
            self.fail_context(faulted_device, ILLEGAL_ADDRESS);
        }

        match self.failures[device] {
            Some(failure) => Err(failure),
            None => Ok(()),
        }
    }
}

/// The parts of the driver that operations use, while its streams choose their order.
struct Executor<'a> {
    are_kernels_faulting: bool,
    are_kernels_misplacing: bool,
    memories: &'a Memories,
    faults: &'a mut BTreeSet<String>,
    last_kernel: &'a mut Option<KernelWork>,
    /// The device of the last kernel that has ruined its context.
    faulted_device: Option<usize>,
}

impl Executor<'_> {
    /// Executes a copy or a kernel, and returns the addresses that it has read and written, which the streams check for
    /// data races. Host memory that is not pinned is left out of them.
    fn execute(&mut self, operation: Operation) -> Accesses {
        let device = operation.device;
        match operation.kind {
            OperationKind::Run { groups, parameters } => self.run_kernel(device, groups, &parameters),
            OperationKind::Copy { to, from, len } => {
                let source = self.memories.check(device, from, len, Access::Read);
                let target = self.memories.check(device, to, len, Access::Write);
                copy(to, from, len);
                self.apply_flipped_bit(&target);
                Accesses { reads: vec![source], writes: vec![target] }
            }
            OperationKind::Write { to, bytes } => {
                let target = self.memories.check(device, to, bytes.len(), Access::Write);
                copy(to, bytes.as_ptr().expose_provenance() as u64, bytes.len());
                Accesses { reads: Vec::new(), writes: vec![target] }
            }
            OperationKind::Read { to, from, len } => {
                let source = self.memories.check(device, from, len, Access::Read);
                copy(to, from, len);
                Accesses { reads: vec![source], writes: Vec::new() }
            }
        }
    }

    /// Runs a launch of the kernel, and returns the addresses that it has accessed. No accesses are returned if an
    /// injected fault ruins the context instead, or if plain copies replace the kernel.
    fn run_kernel(&mut self, device: usize, groups: u32, parameters: &Parameters) -> Accesses {
        if self.are_kernels_faulting {
            self.faulted_device = Some(device);
            return Accesses::default();
        }
        if self.faults.contains(NATIVE_KERNEL) {
            // SAFETY: `move_block` needs valid parameters. The tests verify them with the kernel's source.
            unsafe { native::move_block(parameters) };
            return Accesses::default();
        }

        let (work, accesses) =
            kernel::run(parameters, groups, self.memories, device, self.are_kernels_misplacing);
        *self.last_kernel = Some(work);
        accesses
    }

    /// Flips one bit in `target`, which a copy has just written, if [`DriverFault::FlippedBit`] is active and the copy is
    /// long enough. The fault then ends, so it damages only one copy. The caller must have checked that `target` is
    /// accessible.
    fn apply_flipped_bit(&mut self, target: &Range<u64>) {
        let len = (target.end - target.start) as usize;
        if len < FLIPPED_COPY_BYTES_MIN {
            return;
        }
        let had_fault = self.faults.remove(&format!("{:?}", DriverFault::FlippedBit));
        if had_fault {
            let address = ptr::with_exposed_provenance_mut::<u8>(target.start as usize + len / 3);
            // SAFETY: the byte lies in the target, which the caller has checked.
            let byte = unsafe { &mut *address };
            *byte ^= 4;
        }
    }
}

/// Copies `len` bytes between two addresses of this process.
pub(crate) fn copy(to: u64, from: u64, len: usize) {
    let to = ptr::with_exposed_provenance_mut::<u8>(to as usize);
    let from = ptr::with_exposed_provenance(from as usize);
    // SAFETY: `copy_from` needs valid ranges. The caller has checked those of devices, and owns the others.
    unsafe { to.copy_from(from, len) };
}

impl Memories {
    /// Returns the allocation or pinned range that contains `address`, with the range of all its addresses.
    pub(crate) fn find(&self, address: u64) -> Option<(Range<u64>, &Memory)> {
        let (&start, memory) = self.by_address.range(..=address).next_back()?;
        let addresses = start..start + memory.len as u64;
        if addresses.contains(&address) { Some((addresses, memory)) } else { None }
    }

    /// Records `memory` at `address`, and panics if it overlaps allocated or pinned memory. Adopted memory that it
    /// overlaps is removed, because its owner must have freed it without notifying the driver.
    pub(crate) fn insert(&mut self, address: u64, memory: Memory) {
        let addresses = address..address + memory.len as u64;
        assert!(!self.overlaps(&addresses), "memory is pinned twice");
        self.by_address.retain(|start, other| !other.overlaps(*start, &addresses));
        self.by_address.insert(address, memory);
    }

    /// Removes the memory that starts at an address.
    pub(crate) fn remove(&mut self, address: u64) -> Option<Memory> {
        self.by_address.remove(&address)
    }

    /// Returns whether allocated or pinned memory overlaps `addresses`. Adopted memory does not count, because its owner
    /// may have freed it without notifying the driver.
    fn overlaps(&self, addresses: &Range<u64>) -> bool {
        self.by_address
            .iter()
            .any(|(start, memory)| !memory.is_adopted() && memory.overlaps(*start, addresses))
    }

    /// Whether an address is in pinned memory of the host.
    pub(crate) fn is_pinned(&self, address: u64) -> bool {
        self.find(address).is_some_and(|(_, memory)| !memory.is_on_device())
    }

    /// Returns the addresses of the allocation or pinned range that contains `address`. Panics unless `device` may
    /// access it in this way.
    pub(crate) fn accessible(&self, device: usize, address: u64, access: Access) -> Range<u64> {
        let Some((addresses, memory)) = self.find(address) else {
            panic!("a device accesses {address:#x}, which is neither allocated nor pinned");
        };
        match memory.kind {
            MemoryKind::Registered { is_writable } => {
                assert!(is_writable || access == Access::Read, "the memory is read-only");
            }
            _ => assert_eq!(memory.device, device, "a device accesses the memory of another one"),
        }
        addresses
    }

    /// Returns the addresses of the `len` bytes at `address`. Panics unless they lie in one allocation or pinned range
    /// that `device` may access in this way.
    fn check(&self, device: usize, address: u64, len: usize, access: Access) -> Range<u64> {
        let end = address + len as u64;
        let accessible = self.accessible(device, address, access);
        assert!(end <= accessible.end, "a copy exceeds an allocation or a pinned range");
        address..end
    }
}

impl Memory {
    pub(crate) fn is_on_device(&self) -> bool {
        matches!(self.kind, MemoryKind::Device(_) | MemoryKind::Mapped | MemoryKind::Adopted)
    }

    fn is_adopted(&self) -> bool {
        matches!(self.kind, MemoryKind::Adopted)
    }

    /// Whether this memory, which starts at `start`, has any of the addresses.
    fn overlaps(&self, start: u64, addresses: &Range<u64>) -> bool {
        start < addresses.end && addresses.start < start + self.len as u64
    }
}
