//! State of the fake device, and the pending operations of its streams.

mod program;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::ptr;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

pub(crate) use program::Program;

/// Result codes of the CUDA driver API, with the numbers that the real driver uses.
pub(crate) const INVALID_VALUE: u32 = 1;
pub(crate) const OUT_OF_MEMORY: u32 = 2;
pub(crate) const INVALID_DEVICE: u32 = 101;
pub(crate) const INVALID_CONTEXT: u32 = 201;
pub(crate) const CONTEXT_IS_DESTROYED: u32 = 709;
pub(crate) const NOT_SUPPORTED: u32 = 801;
pub(crate) const STREAM_CAPTURE_UNSUPPORTED: u32 = 900;

/// First address of the fake device memory. No process has host memory in this address range.
const FIRST_ADDRESS: u64 = 0xff00_0000_0000_0000;

thread_local! {
    /// How often each thread has entered the only context.
    pub(crate) static CONTEXT_DEPTH: Cell<usize> = const { Cell::new(0) };
    /// The capture mode of each thread: 0 refuses all calls that could invalidate a capture, and 2 refuses none.
    pub(crate) static CAPTURE_MODE: Cell<u32> = const { Cell::new(0) };
}

pub(crate) struct Device {
    /// How often the context was retained without being released.
    pub(crate) context_references: usize,
    pub(crate) is_destroyed: bool,
    /// Device memory by its address. It consists of files, which other processes can open.
    pub(crate) memories: BTreeMap<u64, Memory>,
    /// Pinned memory of the host by its address.
    pub(crate) pinned: BTreeMap<u64, Pinned>,
    /// The pending operations of each stream.
    pub(crate) streams: BTreeMap<usize, Vec<StreamOperation>>,
    /// The stream in which each event was recorded.
    pub(crate) events: BTreeMap<usize, Option<usize>>,
    pub(crate) programs: BTreeMap<usize, Arc<Program>>,
    pub(crate) refuses_dmabufs: bool,
    pub(crate) refuses_pins: bool,
    pub(crate) is_captured: bool,
    /// The device executes nothing, and threads that wait for it continue to wait.
    pub(crate) is_paused: bool,
    pub(crate) waiting_threads: usize,
    pub(crate) launch_count: usize,
    next_address: u64,
    next_handle: usize,
}

pub(crate) struct Memory {
    pub(crate) file: File,
    pub(crate) len: usize,
    /// Whether it was allocated by this process.
    pub(crate) is_own: bool,
}

pub(crate) struct Pinned {
    pub(crate) len: usize,
    pub(crate) is_writable: bool,
}

pub(crate) enum StreamOperation {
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
    /// Executes the pending operations of another stream first.
    WaitFor(usize),
    Run {
        program: Arc<Program>,
        groups: [u32; 2],
        threads: u32,
        parameters: Vec<u8>,
    },
}

static DEVICE: Mutex<Device> = Mutex::new(Device::new());
static RESUMED: Condvar = Condvar::new();

impl Device {
    const fn new() -> Self {
        Self {
            context_references: 0,
            is_destroyed: false,
            memories: BTreeMap::new(),
            pinned: BTreeMap::new(),
            streams: BTreeMap::new(),
            events: BTreeMap::new(),
            programs: BTreeMap::new(),
            refuses_dmabufs: false,
            refuses_pins: false,
            is_captured: false,
            is_paused: false,
            waiting_threads: 0,
            launch_count: 0,
            next_address: FIRST_ADDRESS,
            next_handle: 1,
        }
    }

    pub(crate) fn lock() -> MutexGuard<'static, Self> {
        DEVICE.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits while the device is paused.
    pub(crate) fn wait() {
        let mut device = Self::lock();
        device.waiting_threads += 1;
        let resumed = RESUMED.wait_while(device, |device| device.is_paused);
        resumed.unwrap_or_else(PoisonError::into_inner).waiting_threads -= 1;
    }

    pub(crate) fn resume(&mut self) {
        self.is_paused = false;
        RESUMED.notify_all();
    }

    /// Removes all faults and resets the counter of launches.
    pub(crate) fn reset(&mut self) {
        (self.refuses_dmabufs, self.refuses_pins, self.is_captured, self.launch_count) =
            (false, false, false, 0);
        self.resume();
    }

    /// Destroys the context with everything in it.
    pub(crate) fn destroy_context(&mut self) {
        *self = Self {
            context_references: self.context_references,
            waiting_threads: self.waiting_threads,
            is_destroyed: true,
            ..Self::new()
        };
    }

    /// Releases the context once. It must be empty at the last release. Retaining it again creates a new one.
    pub(crate) fn release(&mut self) {
        self.context_references -= 1;
        if self.context_references == 0 {
            let in_context = self.streams.len() + self.events.len() + self.programs.len();
            let left = in_context + self.memories.len() + self.pinned.len();
            assert_eq!(left, 0, "the context is released while it contains objects");
            self.is_destroyed = false;
        }
    }

    pub(crate) fn handle(&mut self) -> usize {
        self.next_handle += 1;
        self.next_handle
    }

    /// Adds memory at a new address, followed by an unused range.
    pub(crate) fn add_memory(&mut self, memory: Memory) -> u64 {
        let address = self.next_address;
        self.next_address += (memory.len as u64).next_multiple_of(4_096) + 4_096;
        self.memories.insert(address, memory);
        address
    }

    /// Returns the device memory that contains an address, and its start.
    pub(crate) fn memory(&self, address: u64) -> Option<(u64, &Memory)> {
        let (start, memory) = self.memories.range(..=address).next_back()?;
        (address - start < memory.len as u64).then_some((*start, memory))
    }

    /// Whether a range of host memory is pinned. Panics if a part of it is, because a driver does not copy such a
    /// range.
    pub(crate) fn is_pinned(&self, address: u64, len: usize) -> bool {
        let end = address + len as u64;
        let Some((start, pinned)) = self.pinned.range(..end).next_back() else { return false };
        let is_touched = start + pinned.len as u64 > address;
        let is_whole = *start <= address && end <= start + pinned.len as u64;
        assert!(is_whole || !is_touched, "a range is copied that is only partly pinned");
        is_touched
    }

    /// Reads from an address that the device can access.
    pub(crate) fn read(&self, address: u64, target: &mut [u8]) {
        if let Some((start, memory)) = self.memory(address) {
            return memory.file.read_exact_at(target, address - start).expect("the range is allocated");
        }
        assert!(self.is_pinned(address, target.len()), "the device reads memory that is not allocated");
        let from = ptr::with_exposed_provenance::<u8>(address as usize);
        // SAFETY: `copy_to_nonoverlapping` needs a valid source, which is pinned memory, and a valid target, which is
        // borrowed.
        unsafe { from.copy_to_nonoverlapping(target.as_mut_ptr(), target.len()) };
    }

    /// Writes to an address that the device can access.
    pub(crate) fn write(&self, address: u64, bytes: &[u8]) {
        if let Some((start, memory)) = self.memory(address) {
            assert!(
                address - start + bytes.len() as u64 <= memory.len as u64,
                "the device writes beyond the end of an allocation"
            );
            return memory.file.write_all_at(bytes, address - start).expect("the file is writable");
        }
        assert!(self.is_pinned(address, bytes.len()), "the device writes to memory that is not allocated");
        let (_, pinned) = self.pinned.range(..=address).next_back().expect("the range is pinned");
        assert!(pinned.is_writable, "the device writes to memory that it may only read");
        let to = ptr::with_exposed_provenance_mut::<u8>(address as usize);
        // SAFETY: `copy_from_nonoverlapping` needs a valid target, which is memory pinned for writing, and a valid
        // source, which is borrowed.
        unsafe { to.copy_from_nonoverlapping(bytes.as_ptr(), bytes.len()) };
    }

    pub(crate) fn enqueue(&mut self, stream: usize, operation: StreamOperation) {
        self.streams.get_mut(&stream).expect("the stream exists").push(operation);
    }

    /// Executes all pending operations of a stream.
    pub(crate) fn run(&mut self, stream: usize) {
        let operations = std::mem::take(self.streams.get_mut(&stream).expect("the stream exists"));
        for operation in operations {
            match operation {
                StreamOperation::Copy { to, from, len } => {
                    let mut bytes = vec![0; len];
                    self.read(from, &mut bytes);
                    self.write(to, &bytes);
                }
                StreamOperation::Write { to, bytes } => self.write(to, &bytes),
                StreamOperation::WaitFor(other) => self.run(other),
                StreamOperation::Run { program, groups, threads, parameters } => {
                    program.run(groups, threads, &parameters, self);
                }
            }
        }
    }
}
