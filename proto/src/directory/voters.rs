//! The rule by which clients and nodes recognise a node that is too small to store blocks.

use crate::v1;

/// Memory below which a node without a disk cannot hold a few blocks of the largest size.
const TINY_NODE_BYTES: u64 = 256 << 20;
/// Memory below which a node without a disk is small. A small node stores blocks unless another node is far larger.
const SMALL_NODE_BYTES: u64 = 4 * TINY_NODE_BYTES;
/// A node is far larger than another if its capacity is higher by more than this factor.
const FAR_LARGER_FACTOR: u64 = 16;

/// Whether a node exists only to vote in Raft, because it has no disk and very little memory. Clients and other nodes avoid
/// storing blocks there. `largest_bytes` is the largest node's capacity, in memory and on disks.
pub fn is_only_voter(node: &v1::Node, largest_bytes: u64) -> bool {
    if node.nvme_capacity_bytes > 0 {
        return false;
    }
    let memory_bytes = node.host_capacity_bytes;
    if memory_bytes < TINY_NODE_BYTES {
        // In a cluster of only tiny nodes, the largest ones store the blocks.
        return memory_bytes < largest_bytes;
    }
    memory_bytes < SMALL_NODE_BYTES && memory_bytes < largest_bytes / FAR_LARGER_FACTOR
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_with_little_memory_and_no_disk_only_votes() {
        let is_voter = |host_mib: u64, nvme_mib: u64, largest_mib: u64| {
            let (host_capacity_bytes, nvme_capacity_bytes) = (host_mib << 20, nvme_mib << 20);
            is_only_voter(
                &v1::Node { host_capacity_bytes, nvme_capacity_bytes, ..Default::default() },
                largest_mib << 20,
            )
        };
        assert!(is_voter(128, 0, 384) && is_voter(512, 0, 1 << 20));
        assert!(!is_voter(128, 0, 128) && !is_voter(128, 128, 1 << 20) && !is_voter(1 << 20, 0, 30 << 20));
    }
}
