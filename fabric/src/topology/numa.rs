//! NUMA nodes of memory and threads.
#![allow(unsafe_code)] // System calls with addresses.

use std::fs::read_to_string;
use std::ptr::null;
use std::sync::OnceLock;

/// A NUMA node, by the system's number: memory, and the devices that are close to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct NumaNode(u32);

impl NumaNode {
    /// Returns the node with this number of the system; negative numbers mean none.
    pub(crate) fn new(number: i32) -> Option<Self> {
        u32::try_from(number).ok().map(Self)
    }

    /// Returns the system's number of the NUMA node on which this thread runs. Returns `None` if the host has only one
    /// NUMA node.
    pub(crate) fn current_number() -> Option<u32> {
        if !has_multiple_nodes() {
            return None;
        }
        node_of_current_thread().map(Self::number)
    }

    /// Returns the system's number of the node.
    pub(super) fn number(self) -> u32 {
        self.0
    }

    /// Returns the NUMA node of the memory at `address`. If the memory was never touched, this is the current thread's NUMA
    /// node, where the system would allocate it. Returns `None` if the host has only one NUMA node.
    pub(crate) fn of_address(address: *const u8) -> Option<Self> {
        if !has_multiple_nodes() {
            return None;
        }
        node_of_page(address).or_else(node_of_current_thread)
    }
}

/// Whether the host has more than one NUMA node. The result is read from sysfs once.
fn has_multiple_nodes() -> bool {
    static HAS_MULTIPLE: OnceLock<bool> = OnceLock::new();
    *HAS_MULTIPLE.get_or_init(|| {
        // The file has `0` for one node, and a list such as `0-1` or `0,2` for more.
        let online_nodes = read_to_string("/sys/devices/system/node/online").unwrap_or_default();
        online_nodes.contains(['-', ','])
    })
}

/// Returns the node of the page at `address`; `None` if the page has no memory yet.
///
/// *Source*: move_pages(2).
fn node_of_page(address: *const u8) -> Option<NumaNode> {
    let pages = [address];
    // The status becomes the number of the node, or a negative error.
    let mut status = -1_i32;
    // SAFETY: `move_pages` moves nothing without a list of nodes. It reads one address, which need not be mapped, and
    // writes one status.
    let result = unsafe {
        libc::syscall(libc::SYS_move_pages, 0, 1_usize, pages.as_ptr(), null::<i32>(), &raw mut status, 0)
    };
    if result == 0 { NumaNode::new(status) } else { None }
}

/// Returns the node of the processor that runs this thread.
fn node_of_current_thread() -> Option<NumaNode> {
    let mut node = 0_u32;
    // SAFETY: `getcpu` writes the number of the node. It does not write the number of the processor, because that
    // pointer is null.
    let result =
        unsafe { libc::syscall(libc::SYS_getcpu, null::<u32>(), &raw mut node, null::<libc::c_void>()) };
    if result == 0 { Some(NumaNode(node)) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kernel_reports_the_node_of_touched_pages() {
        let touched = vec![7_u8; 1 << 20];
        // Containers may forbid the system call, and some kernels do not support NUMA.
        let known = std::path::Path::new("/sys/devices/system/node");
        for node in node_of_page(touched.as_ptr())
            .into_iter()
            .chain(node_of_current_thread())
            .filter(|_| known.exists())
        {
            assert!(known.join(format!("node{}", node.0)).exists(), "{node:?} exists");
        }
        let untouched = vec![0_u8; 64 << 20];
        assert_eq!(node_of_page(untouched[32 << 20..].as_ptr()), None, "the page has no memory yet");
        assert_eq!(node_of_page(null()), None);
    }

    #[test]
    fn machines_with_one_node_are_not_queried() {
        assert_eq!(NumaNode::of_address([7_u8; 64].as_ptr()).is_some(), has_multiple_nodes());
        assert_eq!(NumaNode::new(-1), None);
    }
}
