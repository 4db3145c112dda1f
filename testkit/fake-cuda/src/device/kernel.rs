//! Runs the fabric's kernel, which `kernel_on_cpu.cpp` compiles for the CPU, and checks each access to global memory.

use std::ffi::{CStr, c_void};
use std::ops::Range;

use super::streams::Accesses;
use super::{Access, Memories};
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

/// `OnAccess` in `kernel_on_cpu.cpp`.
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
    /// Each store of 16 bytes has one wrong byte.
    is_misplacing: bool,
    /// The addresses around the last read and the last write, which need no further check.
    readable: Range<u64>,
    writable: Range<u64>,
    accesses: Accesses,
    loads_by_thread: [u64; GROUP_THREADS as usize],
}

impl AccessObserver<'_> {
    /// Records an access of `len` bytes by a thread of the kernel, and panics if it is unaligned or outside the memory
    /// that the device may access. Returns whether the kernel must damage the stored bytes, which simulates
    /// `DriverFault::KernelMisplaces`.
    fn observe(&mut self, thread: u32, address: u64, len: u32, access: Access) -> bool {
        assert!(address.is_multiple_of(len.into()), "a kernel accesses the unaligned address {address:#x}");
        let accessed = address..address + u64::from(len);
        let checked = match access {
            Access::Read => &mut self.readable,
            Access::Write => &mut self.writable,
        };
        if !checked.contains(&address) {
            *checked = self.memories.accessible(self.device, address, access);
        }
        assert!(accessed.end <= checked.end, "a kernel's access at {address:#x} exceeds its memory");

        match access {
            Access::Read => {
                self.accesses.reads.push(accessed);
                self.loads_by_thread[thread as usize] += 1;
                false
            }
            Access::Write => {
                self.accesses.writes.push(accessed);
                self.is_misplacing && len == VECTOR_BYTES
            }
        }
    }
}

/// The callback that the C++ code calls before each access of the kernel to global memory. Passes the access to the
/// [`AccessObserver`] at `state`, and returns whether a store is to be damaged.
unsafe extern "C" fn on_access(
    state: *mut c_void,
    thread: u32,
    address: u64,
    len: u32,
    is_write: bool,
) -> bool {
    // SAFETY: the pointer must be valid and unique. `run` passes its observer, and does not use it during the call.
    let observer = unsafe { &mut *state.cast::<AccessObserver<'_>>() };
    let access = if is_write { Access::Write } else { Access::Read };
    observer.observe(thread, address, len, access)
}

/// Runs the kernel on the CPU, executing its `groups` thread groups sequentially. Returns the launch's work, and the
/// addresses that it has read and written, which the caller checks for data races.
///
/// The process terminates if a thread accesses memory that is not allocated, or an unaligned address. With `is_misplacing`,
/// each 16-byte store has a wrong byte. `memories` belongs to the locked driver, so no other kernel runs meanwhile.
pub(crate) fn run(
    parameters: &Parameters,
    groups: u32,
    memories: &Memories,
    device: usize,
    is_misplacing: bool,
) -> (KernelWork, Accesses) {
    let mut accesses = Accesses::default();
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

        let most_loads = observer.loads_by_thread.into_iter().max().unwrap_or(0);
        work.global_loads = work.global_loads.max(most_loads);
        // Each group has hundreds of thousands of accesses, which merge into a few ranges.
        observer.accesses.merge();
        accesses.reads.append(&mut observer.accesses.reads);
        accesses.writes.append(&mut observer.accesses.writes);
    }
    accesses.merge();
    (work, accesses)
}
