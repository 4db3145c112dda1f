//! Runs the fabric's kernel, which `kernel_on_cpu.cpp` compiles for the CPU, and checks each access to global memory.

use std::ffi::{CStr, c_void};
use std::ops::Range;

use super::Memories;
use super::streams::{Accesses, merge};
use crate::KernelWork;

/// The only kernel that the fake driver has.
pub(crate) const KERNEL_NAME: &CStr = c"hearth_move_block";
/// Threads of one group.
pub(crate) const GROUP_THREADS: u32 = 256;
/// Length of the accesses with which the kernel copies aligned bytes.
const VECTOR_BYTES: u32 = 16;

/// The argument of the kernel, as `move_block.cu` declares it.
#[repr(C)]
#[derive(Clone, Copy)]
pub(crate) struct Parameters {
    pub(super) block: u64,
    pub(super) launch: u64,
    tables: u64,
    pub(super) result: u64,
    pub(super) piece_count: u32,
    pub(super) len: u32,
    chunk_bytes: u32,
    pub(super) mode: u32,
    expected_crc32: u32,
}

type OnAccess = unsafe extern "C" fn(*mut c_void, u32, u64, u32, bool) -> bool;

unsafe extern "C" {
    fn hearth_run_group(
        parameters: &Parameters,
        group: u32,
        groups: u32,
        check: OnAccess,
        state: *mut c_void,
    );
}

/// Checks and records the accesses of one group of threads.
struct AccessObserver<'a> {
    memories: &'a Memories,
    device: usize,
    /// Stores of 16 bytes have a wrong one.
    is_misplacing: bool,
    /// The addresses around the last read and the last write, which need no further check.
    readable: Range<u64>,
    writable: Range<u64>,
    accesses: Accesses,
    loads_by_thread: [u64; GROUP_THREADS as usize],
}

impl AccessObserver<'_> {
    /// Returns whether a store is to be damaged.
    fn observe(&mut self, thread: u32, address: u64, len: u32, is_write: bool) -> bool {
        assert!(address.is_multiple_of(len.into()), "a kernel accesses the unaligned address {address:#x}");
        let accessed = address..address + u64::from(len);
        let checked = if is_write { &mut self.writable } else { &mut self.readable };
        if !checked.contains(&address) {
            *checked = self.memories.accessible(self.device, address, is_write);
        }
        assert!(accessed.end <= checked.end, "a kernel's access at {address:#x} exceeds its memory");
        if is_write {
            self.accesses.writes.push(accessed);
        } else {
            self.accesses.reads.push(accessed);
            self.loads_by_thread[thread as usize] += 1;
        }
        is_write && self.is_misplacing && len == VECTOR_BYTES
    }
}

unsafe extern "C" fn on_access(
    state: *mut c_void,
    thread: u32,
    address: u64,
    len: u32,
    is_write: bool,
) -> bool {
    // SAFETY: the pointer must be valid and unique. `run` passes its observer, and does not use it during the call.
    let observer = unsafe { &mut *state.cast::<AccessObserver<'_>>() };
    observer.observe(thread, address, len, is_write)
}

/// Runs the kernel with `groups` groups of threads. The process ends if a thread accesses memory that is not allocated, or
/// at an unaligned address. `memories` belongs to the locked driver, so no other kernel runs meanwhile.
pub(crate) fn run(
    parameters: &Parameters,
    groups: u32,
    memories: &Memories,
    device: usize,
    is_misplacing: bool,
) -> (KernelWork, Accesses) {
    let mut all = Accesses::default();
    let mut work = KernelWork { threads: u64::from(groups * GROUP_THREADS), global_loads: 0 };
    for group in 0..groups {
        let mut observer = AccessObserver {
            memories,
            device,
            is_misplacing,
            readable: 0..0,
            writable: 0..0,
            accesses: Accesses::default(),
            loads_by_thread: [0; GROUP_THREADS as usize],
        };
        // SAFETY: `hearth_run_group` must not run twice at once, which the lock of the driver prevents. The observer
        // checks each access of the kernel before it happens.
        unsafe { hearth_run_group(parameters, group, groups, on_access, (&raw mut observer).cast()) };
        work.global_loads = observer.loads_by_thread.into_iter().fold(work.global_loads, u64::max);
        // Each group has hundreds of thousands of accesses, which merge into a few ranges.
        merge(&mut observer.accesses.reads);
        merge(&mut observer.accesses.writes);
        all.reads.append(&mut observer.accesses.reads);
        all.writes.append(&mut observer.accesses.writes);
    }
    merge(&mut all.reads);
    merge(&mut all.writes);
    (work, all)
}
