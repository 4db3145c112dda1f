//! One node in a directory group: the progress of its reports, and the totals of its replicas.

use hearth_proto::{Incarnation, NodeId, Tier};

use super::block_table::{RANGES, TierChange, digest, range_of};
use crate::state::record::RecordError;

/// Number of tiers on which a replica can be.
pub(super) const TIER_COUNT: usize = Tier::ALL.len();
/// Size of a record without its optional last field, the share.
const RECORD_BYTES: usize = 8 + 8 + 8 + 2;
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
    /// For each range, the wrapping sum of the digests of its blocks. `None` before the first block.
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

    /// Number of replicas, each on one tier.
    pub(super) fn replica_count(&self) -> u64 {
        self.tiers.iter().map(|tier| tier.blocks).sum()
    }

    /// Updates the share before a report is applied.
    pub(super) fn update_share(&mut self, is_directory_full: bool) {
        if !is_directory_full {
            self.share_blocks = None;
            return;
        }
        let share = self.share_blocks.unwrap_or(self.block_count + GROWTH_BLOCKS);
        // A node that has removed many blocks loses their space, because other nodes may fill it.
        self.share_blocks = Some(share.min(self.block_count + SURPLUS_BLOCKS_MAX));
    }

    /// Returns the number of blocks from which a report adds no further block.
    pub(super) fn blocks_max(&self, is_inventory: bool) -> u64 {
        match self.share_blocks {
            None => u64::MAX,
            // An inventory has old blocks, for which the node must not evict others.
            Some(share) if is_inventory => share,
            Some(share) => share + SURPLUS_BLOCKS_MAX,
        }
    }

    /// Returns the number of listed blocks beyond the share.
    pub(super) fn surplus_blocks(&self) -> u64 {
        self.share_blocks.map_or(0, |share| self.block_count.saturating_sub(share))
    }

    /// Returns the payload bytes of the node's replicas on a tier.
    pub(super) fn bytes(&self, tier: Tier) -> u64 {
        self.tiers[tier_index(tier)].bytes
    }

    /// Returns the sum of the digests of the node's blocks in a range, on the tier with this index.
    pub(super) fn digest(&self, tier: usize, range: usize) -> u64 {
        self.tiers[tier].digests.as_ref().map_or(0, |digests| digests[range])
    }

    /// Updates the totals after a change of one block.
    #[inline]
    pub(super) fn update_counts(&mut self, hash: u64, TierChange { before, after, payload_len }: TierChange) {
        if before == 0 && after != 0 {
            self.block_count += 1;
        } else if before != 0 && after == 0 {
            self.block_count -= 1;
        }
        let range = range_of(hash);
        let digest = digest(hash);
        for (position, tier) in self.tiers.iter_mut().enumerate() {
            let bit = 1 << position;
            match (before & bit != 0, after & bit != 0) {
                (false, true) => {
                    tier.blocks += 1;
                    tier.bytes += u64::from(payload_len);
                    let digests = tier.digests.get_or_insert_with(|| Box::new([0; RANGES]));
                    digests[range] = digests[range].wrapping_add(digest);
                }
                (true, false) => {
                    tier.blocks -= 1;
                    tier.bytes -= u64::from(payload_len);
                    if let Some(digests) = &mut tier.digests {
                        digests[range] = digests[range].wrapping_sub(digest);
                    }
                }
                _ => {}
            }
        }
    }

    /// Encodes the node's record.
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
        let (bytes, rest) = bytes.split_first_chunk::<RECORD_BYTES>().ok_or(WRONG_LENGTH)?;
        let share_blocks = match rest.as_chunks::<8>() {
            ([], []) => None,
            ([share], []) => Some(u64::from_le_bytes(*share)),
            _ => return Err(WRONG_LENGTH),
        };
        let [node, incarnation, next_sequence] = [0, 8, 16].map(|at| {
            let mut number = [0; 8];
            number.copy_from_slice(&bytes[at..at + 8]);
            u64::from_le_bytes(number)
        });
        let synced_ranges = u16::from_le_bytes([bytes[24], bytes[25]]);
        if usize::from(synced_ranges) > RANGES {
            return Err(RecordError("a node with more ranges than exist"));
        }
        let incarnation = Incarnation(incarnation);
        Ok(Self { incarnation, next_sequence, synced_ranges, share_blocks, ..Self::new(NodeId(node)) })
    }
}

/// The index of a tier, which is also the number of its bit.
#[inline]
pub(super) fn tier_index(tier: Tier) -> usize {
    tier as usize - 1
}
