//! Per-namespace store usage.
//!
//! Each index shard counts its own blocks under its own lock, so that gets share no counter.

use std::ops::AddAssign;

/// One namespace's store usage. Sizes are payload bytes. Event counters start at zero when the store opens.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NamespaceStats {
    /// Size of the blocks in the arena.
    pub host_bytes: u64,
    /// Size of the blocks on NVMe, at least a sector for each.
    pub nvme_bytes: u64,
    /// Blocks that gets have found, in any tier.
    pub hit_blocks: u64,
    /// Size of those blocks.
    pub hit_bytes: u64,
    /// New blocks that clients have put. Copies from other nodes do not count.
    pub put_blocks: u64,
    /// Size of those blocks.
    pub put_bytes: u64,
    /// Blocks evicted from the store to free space or to enforce the namespace quota. Moved blocks do not count.
    pub evicted_blocks: u64,
    /// Size of those blocks.
    pub evicted_bytes: u64,
    /// Bytes evicted from other namespaces to make space for this one, counting only blocks that were used in the last hour
    /// and not demoted. An eviction is attributed to the newest block's namespace, so concurrent writers share the evictions
    /// in proportion to their write rates.
    pub displaced_bytes: u64,
}

impl AddAssign for NamespaceStats {
    fn add_assign(&mut self, other: Self) {
        self.host_bytes += other.host_bytes;
        self.nvme_bytes += other.nvme_bytes;
        self.hit_blocks += other.hit_blocks;
        self.hit_bytes += other.hit_bytes;
        self.put_blocks += other.put_blocks;
        self.put_bytes += other.put_bytes;
        self.evicted_blocks += other.evicted_blocks;
        self.evicted_bytes += other.evicted_bytes;
        self.displaced_bytes += other.displaced_bytes;
    }
}
