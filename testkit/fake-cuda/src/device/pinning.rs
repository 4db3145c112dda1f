//! Simulated memory pinning costs and failures.
//!
//! *Source*: vllm#51414 and vllm#42632 for the time and the page tables; the CUDA Driver API reference,
//! `cuMemHostRegister`, for the refusals.

use std::ops::Range;
use std::time::Duration;

use hearth_fake_host::{FakeHost, HostDescription};

use super::{ALREADY_REGISTERED, Driver, INVALID_VALUE, Memory, MemoryKind, NOT_SUPPORTED, OUT_OF_MEMORY};
use crate::{BlockedTime, DriverFault};

/// The driver copies memory that is not pinned with one thread, through pinned memory of its own.
const PAGEABLE_BYTES_PER_SECOND: f64 = 10e9;
/// A device has an entry of 8 bytes in its own memory for each pinned page of 4 KiB.
const PAGE_TABLE_DIVISOR: usize = 4_096 / 8;

impl Driver {
    /// Pins `len` bytes of host memory at `address` for `device`, as `cuMemHostRegister` does. The error is that
    /// function's result code: pinning is refused by an injected fault, the memory is not mapped or already pinned, or
    /// the device has no memory for the page tables.
    pub(crate) fn register(
        &mut self,
        device: usize,
        address: u64,
        len: usize,
        is_writable: bool,
    ) -> Result<(), u32> {
        if self.has(DriverFault::NoPins) {
            return Err(NOT_SUPPORTED);
        }
        if self.has(DriverFault::NoReadOnlyPins) && !is_writable {
            return Err(NOT_SUPPORTED);
        }
        let addresses = address..address + len as u64;
        if len == 0 || !is_mapped(&addresses, is_writable) {
            return Err(INVALID_VALUE);
        }
        if self.memories.overlaps(&addresses) {
            return Err(ALREADY_REGISTERED);
        }

        self.pay_for_pinning(device, len)?;
        self.memories.insert(address, Memory { device, len, kind: MemoryKind::Registered { is_writable } });
        Ok(())
    }

    /// Simulates the cost of pinning `len` bytes: sleeps for the time that a real driver needs, and adds it to the
    /// blocked time. The thread holds the driver's lock meanwhile, so the calls of all other threads wait. Fails if
    /// `device` has too little free memory for the page tables.
    pub(crate) fn pay_for_pinning(&mut self, device: usize, len: usize) -> Result<(), u32> {
        if len / PAGE_TABLE_DIVISOR > self.free_bytes(device) {
            return Err(OUT_OF_MEMORY);
        }
        let bytes_per_second = match FakeHost::of_process() {
            Some(host) => host.description.pinned_bytes_per_second,
            None => HostDescription::PINNED_BYTES_PER_SECOND,
        };
        let time = Duration::from_secs_f64(len as f64 / bytes_per_second);
        self.blocked.add(time);
        std::thread::sleep(time);
        Ok(())
    }

    /// Adds the time that a real driver needs to copy `len` bytes of memory that is not pinned to the blocked time,
    /// because the calls of other threads would wait for that copy. The fake does not sleep for it.
    pub(crate) fn pay_for_pageable_copy(&mut self, len: usize) {
        self.blocked.add(Duration::from_secs_f64(len as f64 / PAGEABLE_BYTES_PER_SECOND));
    }

    /// Returns the number of bytes of `device` that neither its allocations nor the page tables of pinned memory use.
    pub(crate) fn free_bytes(&self, device: usize) -> usize {
        let mut used_bytes = 0;
        for memory in self.memories.by_address.values().filter(|memory| memory.device == device) {
            used_bytes += if memory.is_on_device() { memory.len } else { memory.len / PAGE_TABLE_DIVISOR };
        }
        self.device_bytes.saturating_sub(used_bytes)
    }
}

impl BlockedTime {
    fn add(&mut self, time: Duration) {
        self.total += time;
        self.longest = self.longest.max(time);
    }
}

/// Whether this process can read all the addresses, and write to them if `is_writable` is true.
///
/// *Source*: proc_pid_maps(5).
fn is_mapped(addresses: &Range<u64>, is_writable: bool) -> bool {
    let needed = if is_writable { "rw" } else { "r" };
    let mappings = std::fs::read_to_string("/proc/self/maps").expect("the system lists the mappings");

    // The mappings are listed in ascending order, so each suitable one extends the covered addresses.
    let mut covered_until = addresses.start;
    for line in mappings.lines() {
        let (range, permissions) = line.split_once(' ').expect("a line has several fields");
        let (start, end) = range.split_once('-').expect("a line begins with two addresses");
        let start = u64::from_str_radix(start, 16).expect("it is a number");
        let end = u64::from_str_radix(end, 16).expect("it is a number");
        if (start..end).contains(&covered_until) && permissions.starts_with(needed) {
            covered_until = end;
        }
    }
    covered_until >= addresses.end
}
