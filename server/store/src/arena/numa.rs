//! The NUMA nodes that this process may use, and memory and thread placement on them.
//!
//! Placement only affects speed, so a failed system call is logged and otherwise ignored.
#![allow(unsafe_code)] // System calls that take masks by their addresses.

use std::fs::{canonicalize, read_dir, read_to_string};
use std::io;
use std::ops::RangeInclusive;
use std::path::Path;
use std::ptr::null;

use rustix::fs::{major, minor};

/// Memory and the processors that are close to it, usually one socket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NumaNode {
    /// The system's number of the node.
    pub number: u32,
    /// The processors of the node that this process may use, in ascending order.
    pub cpus: Vec<u32>,
}

impl NumaNode {
    /// Returns the NUMA nodes on which this process's cpuset and affinity allow both memory and processors.
    ///
    /// Returns an empty list if placement does not apply: only one node is allowed, or the operator has set a memory policy,
    /// as with `numactl --interleave`.
    pub fn detect() -> Vec<Self> {
        if has_memory_policy() {
            return Vec::new();
        }
        let status = read_to_string("/proc/self/status").unwrap_or_default();
        Self::allowed(&status, read_cpu_list)
    }

    /// Returns the ids of NUMA nodes that have no processors but whose memory this process may use. On some hosts such nodes
    /// are GPU memory, which the arena should not use.
    pub fn detect_without_processors() -> Vec<u32> {
        let status = read_to_string("/proc/self/status").unwrap_or_default();
        let Ok(with_processors) = read_to_string("/sys/devices/system/node/has_cpu") else {
            return Vec::new();
        };
        let with_processors = parse_list(&with_processors);
        let mut numbers = list_in_status(&status, "Mems_allowed_list:");
        numbers.retain(|number| !with_processors.contains(number));
        numbers
    }

    /// Restricts the calling thread, and the threads that it starts later, to this node's processors.
    pub fn pin_thread(&self) {
        let mask = bit_mask(&self.cpus);
        // SAFETY: `sched_setaffinity` reads the given number of bytes, which the mask has.
        let result =
            unsafe { libc::syscall(libc::SYS_sched_setaffinity, 0, size_of_val(&*mask), mask.as_ptr()) };
        if result != 0 {
            let error = io::Error::last_os_error();
            tracing::warn!(%error, numa_node = self.number, "a thread cannot be bound to its NUMA node");
        }
    }

    /// Runs `work` on a new thread that is bound to this NUMA node, and waits for its result. Threads that `work` starts
    /// inherit the binding.
    pub(crate) fn run<T: Send>(&self, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        std::thread::scope(|scope| {
            let thread = std::thread::Builder::new().spawn_scoped(scope, || {
                self.pin_thread();
                work()
            })?;
            thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }

    /// Asks the kernel to allocate an address range's pages on this NUMA node while the node has free memory. This policy
    /// also keeps the kernel's automatic balancing from moving the pages. If the system refuses the policy, as containers
    /// may, each page comes from the node on which it is first touched.
    pub(super) fn prefer_for(&self, address: *mut u8, len_bytes: usize) {
        let mask = bit_mask(&[self.number]);
        // `mbind` reads one bit fewer than the number that it is given.
        let bits = mask.len() * u64::BITS as usize + 1;
        // SAFETY: `mbind` reads the mask, which has `bits - 1` bits, and changes no contents of the range.
        let result = unsafe {
            libc::syscall(libc::SYS_mbind, address, len_bytes, libc::MPOL_PREFERRED, mask.as_ptr(), bits, 0)
        };
        if result != 0 {
            tracing::debug!(error = %io::Error::last_os_error(), "the system refuses a memory policy");
        }
    }

    /// True if the calling thread runs on this node at the moment.
    pub(super) fn is_current(&self) -> bool {
        // SAFETY: `sched_getcpu` has no arguments and no conditions.
        let cpu = unsafe { libc::sched_getcpu() };
        u32::try_from(cpu).is_ok_and(|cpu| self.cpus.binary_search(&cpu).is_ok())
    }

    /// Returns the number of the node to which a block device is attached. Virtual devices, such as a RAID, have none.
    pub(crate) fn number_of_device(device: u64) -> Option<u32> {
        let path = canonicalize(format!("/sys/dev/block/{}:{}", major(device), minor(device))).ok()?;
        path.ancestors().find_map(number_of_sysfs_device)
    }

    /// Returns the nodes with allowed memory and processors, or none if there is only one. `status` is the text of
    /// `/proc/PID/status`, and `cpu_list` returns a node's processors.
    fn allowed(status: &str, cpu_list: impl Fn(u32) -> Option<String>) -> Vec<Self> {
        let allowed_cpus = list_in_status(status, "Cpus_allowed_list:");
        let mut nodes = Vec::new();
        for number in list_in_status(status, "Mems_allowed_list:") {
            let mut cpus = parse_list(&cpu_list(number).unwrap_or_default());
            cpus.retain(|cpu| allowed_cpus.contains(cpu));
            if !cpus.is_empty() {
                nodes.push(Self { number, cpus });
            }
        }
        if nodes.len() > 1 { nodes } else { Vec::new() }
    }
}

/// Reads a node's processor list.
fn read_cpu_list(number: u32) -> Option<String> {
    read_to_string(format!("/sys/devices/system/node/node{number}/cpulist")).ok()
}

/// Returns the NUMA node id of the device that the sysfs directory `folder` describes, or `None` if the directory names no
/// node.
fn number_of_sysfs_device(folder: &Path) -> Option<u32> {
    let name = folder.file_name()?.to_str()?;
    if !name.starts_with("nvme-subsys") {
        return read_node_number(folder);
    }
    // With native multipath, a namespace is below its subsystem, which has links to the controllers.
    let entries = read_dir(folder).ok()?;
    entries.flatten().find_map(|entry| read_node_number(&entry.path()))
}

/// Reads the `numa_node` file in a sysfs directory. Returns `None` if the file is missing or names no node.
fn read_node_number(folder: &Path) -> Option<u32> {
    let text = read_to_string(folder.join("numa_node")).ok()?;
    text.trim().parse().ok()
}

/// True if the calling thread has a memory policy other than the default.
fn has_memory_policy() -> bool {
    let mut mode = libc::MPOL_DEFAULT;
    // SAFETY: without a mask and an address, `get_mempolicy` writes only the mode.
    unsafe {
        libc::syscall(libc::SYS_get_mempolicy, &raw mut mode, null::<u64>(), 0_usize, null::<u8>(), 0_usize)
    };
    mode != libc::MPOL_DEFAULT
}

/// Returns the list in the `/proc/PID/status` line that starts with `name`.
///
/// *Source*: proc_pid_status(5).
fn list_in_status(status: &str, name: &str) -> Vec<u32> {
    let list = status.lines().find_map(|line| line.strip_prefix(name));
    parse_list(list.unwrap_or_default())
}

/// Parses a list such as `0-3,8`.
fn parse_list(text: &str) -> Vec<u32> {
    text.trim().split(',').filter_map(parse_range).flatten().collect()
}

/// Parses a range such as `0-3`, or a single number.
fn parse_range(text: &str) -> Option<RangeInclusive<u32>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    Some(first.parse().ok()?..=last.parse().ok()?)
}

/// Returns the shortest mask in which the bits with these numbers are set.
fn bit_mask(numbers: &[u32]) -> Vec<u64> {
    let word_count = numbers.iter().max().map_or(0, |max| max / u64::BITS + 1);
    let mut mask = vec![0; word_count as usize];
    for number in numbers {
        let word = (number / u64::BITS) as usize;
        mask[word] |= 1 << (number % u64::BITS);
    }
    mask
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_nodes_with_allowed_memory_and_processors_count() {
        // Node 2 has only memory.
        let cpu_list =
            |number| ["0-1,4-5\n", "2-3,6-7\n", "\n"].get(number as usize).map(|list| (*list).to_owned());
        let allowed = |cpus: &str, memory: &str| -> Vec<_> {
            let status = format!("Cpus_allowed_list:\t{cpus}\nMems_allowed_list:\t{memory}\n");
            NumaNode::allowed(&status, cpu_list).into_iter().map(|node| (node.number, node.cpus)).collect()
        };
        assert_eq!(allowed("1-4,7", "0-2"), [(0, vec![1, 4]), (1, vec![2, 3, 7])]);
        assert_eq!([allowed("0-1", "0-2"), allowed("0-7", "1"), allowed("", "")], [[], [], []]);
    }
}
