//! State of the fake devices: contexts, memory, and the execution of operations.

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
/// The default stream of a device has this number plus that of the device. Handles of objects follow.
const FIRST_STREAM: usize = 16;

thread_local! {
    /// The devices whose contexts this thread has entered. The last one is current.
    pub(crate) static CONTEXT_STACK: RefCell<Vec<usize>> = const { RefCell::new(Vec::new()) };
    /// The capture mode of each thread: 0 refuses all calls that could invalidate a capture, and 2 refuses none.
    pub(crate) static CAPTURE_MODE: Cell<u32> = const { Cell::new(0) };
}

pub(crate) struct Driver {
    /// How often the context of each device was retained without being released.
    pub(crate) context_references: [u64; DEVICE_COUNT],
    /// The result of all calls in a context that has failed.
    pub(crate) failures: [Option<u32>; DEVICE_COUNT],
    pub(crate) memories: Memories,
    pub(crate) streams: Streams<Operation>,
    /// The device and the content of each handle.
    pub(crate) objects: BTreeMap<usize, (usize, Object)>,
    pub(crate) faults: BTreeSet<String>,
    /// The devices execute nothing, and threads that wait for them continue to wait.
    pub(crate) is_paused: bool,
    pub(crate) waiting_threads: u64,
    pub(crate) launch_count: u64,
    pub(crate) last_kernel: Option<KernelWork>,
    /// The writes of RDMA devices that kernels do not see yet, each with its address.
    pub(crate) unflushed_writes: Vec<(u64, Vec<u8>)>,
    /// The size of the memory of each device.
    pub(crate) device_bytes: usize,
    pub(crate) blocked: BlockedTime,
    next_handle: usize,
}

pub(crate) enum Object {
    Stream,
    Event(Clock),
    Module,
}

/// The memory that devices can access, by its address.
pub(crate) struct Memories(pub(crate) BTreeMap<u64, Memory>);

pub(crate) struct Memory {
    pub(crate) device: usize,
    pub(crate) len: usize,
    pub(crate) kind: MemoryKind,
}

pub(crate) enum MemoryKind {
    /// Memory of the device, which is a mapping of this file.
    Device(OwnedFd),
    /// Memory of the host that a test has declared to be on the device.
    Adopted,
    /// Memory of the host that the driver has allocated: a mapping of this file.
    Allocated { _file: OwnedFd },
    /// Memory of the host that all devices can access.
    Registered { is_writable: bool },
}

pub(crate) struct Operation {
    pub(crate) device: usize,
    pub(crate) kind: OperationKind,
}

pub(crate) enum OperationKind {
    Copy {
        to: u64,
        from: u64,
        len: usize,
    },
    /// From memory that is not pinned. The driver has copied the bytes.
    Write {
        to: u64,
        bytes: Vec<u8>,
    },
    /// To memory that is not pinned, while the thread that owns it waits.
    Read {
        to: u64,
        from: u64,
        len: usize,
    },
    Run {
        groups: u32,
        parameters: Parameters,
    },
}

static DRIVER: Mutex<Driver> = Mutex::new(Driver {
    context_references: [0; DEVICE_COUNT],
    failures: [None; DEVICE_COUNT],
    memories: Memories(BTreeMap::new()),
    streams: Streams::new(),
    objects: BTreeMap::new(),
    faults: BTreeSet::new(),
    is_paused: false,
    waiting_threads: 0,
    launch_count: 0,
    last_kernel: None,
    unflushed_writes: Vec::new(),
    device_bytes: DEVICE_BYTES,
    blocked: BlockedTime { total: Duration::ZERO, longest: Duration::ZERO },
    next_handle: FIRST_STREAM + DEVICE_COUNT,
});
static RESUMED: Condvar = Condvar::new();

impl Driver {
    pub(crate) fn lock() -> MutexGuard<'static, Self> {
        DRIVER.lock()
    }

    /// Waits while the devices are paused.
    pub(crate) fn wait_while_paused() {
        let mut driver = Self::lock();
        driver.waiting_threads += 1;
        RESUMED.wait_while(&mut driver, |driver| driver.is_paused);
        driver.waiting_threads -= 1;
    }

    pub(crate) fn resume(&mut self) {
        self.is_paused = false;
        RESUMED.notify_all();
    }

    pub(crate) fn has(&self, fault: DriverFault) -> bool {
        !self.faults.is_empty() && self.faults.contains(&format!("{fault:?}"))
    }

    /// Makes the writes of RDMA devices visible.
    pub(crate) fn flush_peer_writes(&mut self) {
        for (address, bytes) in std::mem::take(&mut self.unflushed_writes) {
            copy(address, bytes.as_ptr().expose_provenance() as u64, bytes.len());
        }
    }

    /// Makes all later calls in a context fail, and removes everything in it. Its memory stays mapped, because the owners
    /// do not know of the failure yet.
    pub(crate) fn fail_context(&mut self, device: usize, result: u32) {
        self.failures[device] = Some(result);
        let handles = self.objects.iter().filter(|(_, (own, _))| *own == device).map(|(handle, _)| *handle);
        for handle in handles.chain([FIRST_STREAM + device]).collect::<Vec<_>>() {
            self.objects.remove(&handle);
            self.streams.destroy(handle);
        }
        self.memories.0.retain(|_, memory| memory.device != device);
    }

    /// Releases a context once. It must be empty at the last release. Retaining it again creates a new one.
    pub(crate) fn release(&mut self, device: usize) {
        self.context_references[device] -= 1;
        if self.context_references[device] == 0 {
            self.memories
                .0
                .retain(|_, memory| memory.device != device || !matches!(memory.kind, MemoryKind::Adopted));
            let is_left = self.objects.values().any(|(own, _)| *own == device)
                || self.memories.0.values().any(|memory| memory.device == device);
            assert!(!is_left, "a context is released while it contains objects");
            self.streams.destroy(FIRST_STREAM + device);
            self.failures[device] = None;
        }
    }

    pub(crate) fn add_object(&mut self, device: usize, object: Object) -> usize {
        self.next_handle += 1;
        self.objects.insert(self.next_handle, (device, object));
        self.next_handle
    }

    /// Returns an object of a device.
    pub(crate) fn object(&mut self, device: usize, handle: usize) -> &mut Object {
        let (own, object) = self.objects.get_mut(&handle).expect("a handle is used that does not exist");
        assert_eq!(*own, device, "a handle is used in the context of another device");
        object
    }

    /// Returns the number of the stream that a handle names in the context of a device.
    pub(crate) fn stream(&mut self, device: usize, handle: usize) -> usize {
        let is_default = handle <= DEFAULT_STREAM_MAX;
        assert!(
            is_default || matches!(self.object(device, handle), Object::Stream),
            "the handle is no stream"
        );
        let stream = if is_default { FIRST_STREAM + device } else { handle };
        self.streams.create(stream);
        stream
    }

    pub(crate) fn push(&mut self, device: usize, handle: usize, kind: OperationKind) {
        let stream = self.stream(device, handle);
        self.streams.push(stream, Operation { device, kind });
    }

    /// Executes operations until a point is reached, and returns the result for the context of a device.
    pub(crate) fn run_until(&mut self, device: usize, point: &Clock) -> Result<(), u32> {
        let (is_faulting, is_misplacing) =
            (self.has(DriverFault::KernelFaults), self.has(DriverFault::KernelMisplaces));
        let Self { streams, memories, faults, last_kernel, .. } = self;
        let mut faulted = None;
        streams.run_until(point, |Operation { device, kind }| match kind {
            OperationKind::Run { .. } if is_faulting => {
                faulted = Some(device);
                Accesses::default()
            }
            OperationKind::Run { parameters, .. } if faults.contains(NATIVE_KERNEL) => {
                // SAFETY: `move_block` needs valid parameters. The tests verify them with the kernel's source.
                unsafe { native::move_block(&parameters) };
                Accesses::default()
            }
            OperationKind::Run { groups, parameters } => {
                let (work, accesses) = kernel::run(&parameters, groups, memories, device, is_misplacing);
                *last_kernel = Some(work);
                accesses
            }
            OperationKind::Copy { to, from, len } => {
                let (reads, writes) =
                    (memories.check(device, from, len, false), memories.check(device, to, len, true));
                copy(to, from, len);
                if len >= 64 << 10 && faults.remove(&format!("{:?}", DriverFault::FlippedBit)) {
                    let byte = ptr::with_exposed_provenance_mut::<u8>(to as usize + len / 3);
                    // SAFETY: the byte lies in the range that was checked above.
                    *unsafe { &mut *byte } ^= 4;
                }
                Accesses { reads: vec![reads], writes: vec![writes] }
            }
            OperationKind::Write { to, bytes } => {
                let writes = vec![memories.check(device, to, bytes.len(), true)];
                copy(to, bytes.as_ptr().expose_provenance() as u64, bytes.len());
                Accesses { reads: Vec::new(), writes }
            }
            OperationKind::Read { to, from, len } => {
                let reads = vec![memories.check(device, from, len, false)];
                copy(to, from, len);
                Accesses { reads, writes: Vec::new() }
            }
        });
        faulted.into_iter().for_each(|device| self.fail_context(device, ILLEGAL_ADDRESS));
        self.failures[device].map_or(Ok(()), Err)
    }
}

fn copy(to: u64, from: u64, len: usize) {
    let (to, from) =
        (ptr::with_exposed_provenance_mut::<u8>(to as usize), ptr::with_exposed_provenance(from as usize));
    // SAFETY: `copy_from` needs valid ranges. The caller has checked those of devices, and owns the others.
    unsafe { to.copy_from(from, len) };
}

impl Memories {
    /// Returns the memory that contains an address, and its addresses.
    pub(crate) fn find(&self, address: u64) -> Option<(Range<u64>, &Memory)> {
        let (start, memory) = self.0.range(..=address).next_back()?;
        (address - start < memory.len as u64).then_some((*start..start + memory.len as u64, memory))
    }

    /// Adds memory. Adopted memory at the same addresses was freed without notice.
    pub(crate) fn insert(&mut self, address: u64, memory: Memory) {
        let end = address + memory.len as u64;
        self.0.retain(|start, other| {
            let overlaps = *start < end && address < start + other.len as u64;
            assert!(!overlaps || matches!(other.kind, MemoryKind::Adopted), "memory is pinned twice");
            !overlaps
        });
        self.0.insert(address, memory);
    }

    /// Whether an address is in pinned memory of the host.
    pub(crate) fn is_pinned(&self, address: u64) -> bool {
        self.find(address).is_some_and(|(_, memory)| !memory.is_on_device())
    }

    /// Returns the addresses around `address` that a device may read, or also write.
    pub(crate) fn accessible(&self, device: usize, address: u64, is_write: bool) -> Range<u64> {
        let Some((addresses, memory)) = self.find(address) else {
            panic!("a device accesses {address:#x}, which is neither allocated nor pinned");
        };
        match memory.kind {
            MemoryKind::Registered { is_writable } => {
                assert!(is_writable || !is_write, "the memory is read-only");
            }
            _ => assert_eq!(memory.device, device, "a device accesses the memory of another one"),
        }
        addresses
    }

    /// Verifies that a device may access a range, and returns it.
    fn check(&self, device: usize, address: u64, len: usize, is_write: bool) -> Range<u64> {
        let end = address + len as u64;
        assert!(
            end <= self.accessible(device, address, is_write).end,
            "a copy exceeds an allocation or a pinned range"
        );
        address..end
    }
}

impl Memory {
    pub(crate) fn is_on_device(&self) -> bool {
        matches!(self.kind, MemoryKind::Device(_) | MemoryKind::Adopted)
    }
}
