//! One node in a directory group: its report progress and replica totals.

use hearth_proto::{Incarnation, NodeId, Tier};

use super::block_table::{RANGES, TierChange, digest, range_of};
use crate::state::record::RecordError;

/// Number of tiers on which a replica can be.
pub(super) const TIER_COUNT: usize = Tier::ALL.len();
/// Blocks that a node may add to a full group without evicting others, so that a node without listed blocks can share some
/// too. They take about 60 KiB.
pub(in crate::state) const GROWTH_BLOCKS: u64 = 4_096;
/// Blocks beyond its share that a full group lists for a node. They cover the reports in flight before the node evicts.
pub(in crate::state) const SURPLUS_BLOCKS_MAX: u64 = 32_768;

/// One node. Its valid replicas all belong to one incarnation.
#[derive(Debug)]
pub(super) struct ReplicaNode {
    pub(super) node: NodeId,
    pub(super) incarnation: Incarnation,
    /// The next sequence number. Zero if the node first has to compare or report its inventory.
    pub(super) next_sequence: u64,
    /// Ranges below this one contain replicas of this incarnation. Those in the other ranges are from an earlier one
    /// and not valid.
    pub(super) synced_ranges: u16,
    /// Blocks that the node may keep listed. `None` unless its last report found the directory full.
    pub(super) share_blocks: Option<u64>,
    /// Blocks with a replica on any tier of the node, derived from the blocks.
    pub(super) block_count: u64,
    tiers: [TierUsage; TIER_COUNT],
}

/// Totals of the replicas on one tier, derived from the blocks.
#[derive(Debug, Default)]
struct TierUsage {
    blocks: u64,
    bytes: u64,
    /// For each range, the wrapping sum of its block digests. `None` before the first block.
    digests: Option<Box<[u64; RANGES]>>,
}

impl ReplicaNode {
    pub(super) fn new(node: NodeId) -> Self {
        Self {
            node,
            incarnation: Incarnation::default(),
            next_sequence: 0,
            synced_ranges: 0,
            share_blocks: None,
            block_count: 0,
            tiers: Default::default(),
        }
    }

    /// Number of replicas. A block on two tiers counts twice.
    pub(super) fn replica_count(&self) -> u64 {
        self.tiers.iter().map(|tier| tier.blocks).sum()
    }

    /// Whether the current incarnation has compared or reported all ranges.
    pub(super) fn is_synced(&self) -> bool {
        usize::from(self.synced_ranges) == RANGES
    }

    /// Updates the node's share, the number of blocks that it may keep listed while the directory is full, before a
    /// report is applied. The first report that finds the directory full sets the share to the node's current blocks plus
    /// [`GROWTH_BLOCKS`]. The share ends when the directory is no longer full.
    pub(super) fn update_share(&mut self, is_directory_full: bool) {
        if !is_directory_full {
            self.share_blocks = None;
            return;
        }
        let share = self.share_blocks.unwrap_or(self.block_count + GROWTH_BLOCKS);
        // A node that has removed many blocks loses their space, because other nodes may fill it.
        self.share_blocks = Some(share.min(self.block_count + SURPLUS_BLOCKS_MAX));
    }

    /// Returns how many blocks the group lists for this node at most; it skips further blocks of a report. There is a
    /// limit only while the directory is full. New blocks may exceed the node's share by [`SURPLUS_BLOCKS_MAX`], because
    /// the node evicts old ones for them.
    pub(super) fn blocks_max(&self, is_inventory: bool) -> u64 {
        match self.share_blocks {
            None => u64::MAX,
            // An inventory has old blocks, for which the node must not evict others.
            Some(share) if is_inventory => share,
            Some(share) => share + SURPLUS_BLOCKS_MAX,
        }
    }

    /// The number of listed blocks beyond the node's share, which the node must evict. Zero unless the directory is full.
    pub(super) fn surplus_blocks(&self) -> u64 {
        let Some(share) = self.share_blocks else { return 0 };
        self.block_count.saturating_sub(share)
    }

    /// Returns the payload bytes of the node's replicas on a tier.
    pub(super) fn bytes(&self, tier: Tier) -> u64 {
        self.tiers[tier_index(tier)].bytes
    }

    /// Returns the sum of the node's block digests in a range, on the tier with this index.
    pub(super) fn digest(&self, tier: usize, range: usize) -> u64 {
        self.tiers[tier].digests.as_ref().map_or(0, |digests| digests[range])
    }

    /// Whether the digest of a range is not zero on some tier, which shows that the node has blocks there.
    pub(super) fn has_digest_in(&self, range: usize) -> bool {
        (0..TIER_COUNT).any(|tier| self.digest(tier, range) != 0)
    }

    /// Updates the node's totals after its tiers for the block with this hash have changed: its block count, and for each
    /// tier the blocks, the bytes and the digest sum in the block's range.
    #[inline]
    pub(super) fn update_counts(&mut self, hash: u64, change: TierChange) {
        if change.before == 0 && change.after != 0 {
            self.block_count += 1;
        } else if change.before != 0 && change.after == 0 {
            self.block_count -= 1;
        }

        let range = range_of(hash);
        let digest = digest(hash);
        let added_tiers = change.after & !change.before;
        let removed_tiers = change.before & !change.after;
        for (tier, usage) in self.tiers.iter_mut().enumerate() {
            if has_tier(added_tiers, tier) {
                usage.blocks += 1;
                usage.bytes += u64::from(change.payload_len);
                let digests = usage.digests.get_or_insert_with(|| Box::new([0; RANGES]));
                digests[range] = digests[range].wrapping_add(digest);
            } else if has_tier(removed_tiers, tier) {
                usage.blocks -= 1;
                usage.bytes -= u64::from(change.payload_len);
                if let Some(digests) = &mut usage.digests {
                    digests[range] = digests[range].wrapping_sub(digest);
                }
            }
        }
    }

    /// Appends the node's snapshot record to `out`. The totals are left out, because a restore computes them from the
    /// blocks.
    pub(super) fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.node.0.to_le_bytes());
        out.extend_from_slice(&self.incarnation.0.to_le_bytes());
        out.extend_from_slice(&self.next_sequence.to_le_bytes());
        out.extend_from_slice(&self.synced_ranges.to_le_bytes());
        if let Some(share) = self.share_blocks {
            out.extend_from_slice(&share.to_le_bytes());
        }
    }

    /// Decodes a record that [`Self::write`] wrote.
    pub(super) fn read(bytes: &[u8]) -> Result<Self, RecordError> {
        const WRONG_LENGTH: RecordError = RecordError("a node record of the wrong length");
        let (node, rest) = bytes.split_first_chunk::<8>().ok_or(WRONG_LENGTH)?;
        let (incarnation, rest) = rest.split_first_chunk::<8>().ok_or(WRONG_LENGTH)?;
        let (next_sequence, rest) = rest.split_first_chunk::<8>().ok_or(WRONG_LENGTH)?;
        let (synced_ranges, rest) = rest.split_first_chunk::<2>().ok_or(WRONG_LENGTH)?;
        // The last field is optional.
        let share_blocks = if rest.is_empty() {
            None
        } else {
            let share = rest.try_into().map_err(|_| WRONG_LENGTH)?;
            Some(u64::from_le_bytes(share))
        };

        let synced_ranges = u16::from_le_bytes(*synced_ranges);
        if usize::from(synced_ranges) > RANGES {
            return Err(RecordError("a node with more ranges than exist"));
        }
        Ok(Self {
            incarnation: Incarnation(u64::from_le_bytes(*incarnation)),
            next_sequence: u64::from_le_bytes(*next_sequence),
            synced_ranges,
            share_blocks,
            ..Self::new(NodeId(u64::from_le_bytes(*node)))
        })
    }
}

/// A tier's index, which is also its bit number.
#[inline]
pub(super) fn tier_index(tier: Tier) -> usize {
    tier as usize - 1
}

/// Whether the bits in `tiers` include that of the tier with this index.
#[inline]
pub(super) fn has_tier(tiers: u8, tier_index: usize) -> bool {
    tiers & (1 << tier_index) != 0
}
