//! Resync: compares the inventory of a node with its replicas in the directory, so that the node reports only the
//! differences.
//!
//! Both sides add up the digests of their blocks, for each range or for each of up to 256 parts of it. The more blocks
//! there are, the more parts are compared. One block that differs therefore causes few others to be reported again.

use std::ops::Range;

use hearth_proto::{BlockId, Fingerprint, Incarnation, NodeId, Tier, v1};
use v1::RefusalReason;

use super::block_table::{RANGES, digest, hash, range_of};
use super::replica_node::{TIER_COUNT, tier_index};
use super::{Directory, check_sequence, too_many_nodes};
use crate::planted_bugs::PlantedBug;
use crate::state::outcome::{self, refused};

/// Smallest average number of blocks in a part, if a range has several parts.
const PART_BLOCKS: u64 = 8;

impl Directory {
    /// Compares ranges with the digests of the node, and drops what differs. The first ranges begin the resync of an
    /// incarnation.
    pub(super) fn resync(&mut self, resync: &v1::ResyncNode) -> v1::Outcome {
        if let Some(refused) = check_sequence(resync.node_id, resync.sequence) {
            return refused;
        }
        let Some(reported) = NodeDigests::read(resync) else {
            return refused(RefusalReason::Malformed, "the digests of the resync are malformed");
        };
        let (node, incarnation) = (NodeId(resync.node_id), Incarnation(resync.incarnation));
        let (first, ranges) = (reported.ranges.start, reported.ranges.clone());
        let known = self.replica_nodes.find(node);
        let (current, next, synced_ranges) = known
            .map_or((Incarnation::default(), 0, 0), |h| (h.incarnation, h.next_sequence, h.synced_ranges));
        if incarnation < current {
            return outcome::superseded(current);
        }
        let unknown = incarnation > current || next == 0;
        let is_repeated = !unknown && resync.sequence < next;
        if !is_repeated
            && first > 0
            && (unknown || resync.sequence > next || first != usize::from(synced_ranges))
        {
            return outcome::report_gap(0);
        }
        let Some(number) = self.replica_nodes.number_or_add(node) else { return too_many_nodes() };
        let mut differing = vec![Vec::new(); TIER_COUNT];
        for range in ranges.clone() {
            let parts = self.differing(number, range, &reported);
            let differ = parts.iter().any(|tiers| *tiers != 0) && !PlantedBug::ResyncKeepsAll.is_on();
            if !is_repeated && differ {
                self.drop_replicas(number, range, |fingerprint| {
                    parts[part_of(hash(fingerprint), reported.parts)]
                });
            }
            for (tier, differing) in differing.iter_mut().enumerate() {
                // A part in which the node has no block is not requested, because the node has nothing to report there.
                let is_wanted =
                    |part: &usize| parts[*part] & 1 << tier != 0 && reported.digest(tier, range, *part) != 0;
                let wanted = (0..parts.len()).filter(is_wanted);
                differing.extend(wanted.map(|part| (range * reported.parts + part) as u32));
            }
        }
        if is_repeated {
            return outcome::resynced(next, differing);
        }
        let replica_node = self.replica_nodes.get_mut(number);
        replica_node.incarnation = incarnation;
        replica_node.next_sequence = resync.sequence + 1;
        replica_node.synced_ranges = ranges.end as u16;
        if ranges.end == RANGES {
            self.end_claims_on_replicas_of(node);
        }
        outcome::resynced(resync.sequence + 1, differing)
    }

    /// For each part of a range, the tiers on which the directory differs from the node. If the sums of the whole range
    /// are equal, no part differs.
    fn differing(&self, number: u16, range: usize, reported: &NodeDigests) -> Vec<u8> {
        let replica_node = &self.replica_nodes.by_number[usize::from(number)];
        let is_same = |tier: usize| {
            let sum = |sum: u64, part| sum.wrapping_add(reported.digest(tier, range, part));
            replica_node.digest(tier, range) == (0..reported.parts).fold(0, sum)
        };
        let tiers = (0..TIER_COUNT).filter(|tier| !is_same(*tier)).fold(0, |tiers, tier| tiers | 1 << tier);
        if tiers == 0 || reported.parts == 1 {
            return vec![tiers; reported.parts];
        }
        let mut computed = vec![[0u64; TIER_COUNT]; reported.parts];
        self.table.for_each_in(range, |fingerprint, _, replicas| {
            let Some(bits) = replicas.iter().find(|bits| bits.node_number() == number) else { return };
            let sums = &mut computed[part_of(hash(fingerprint), reported.parts)];
            for (tier, sum) in sums.iter_mut().enumerate() {
                if bits.tiers() & 1 << tier != 0 {
                    *sum = sum.wrapping_add(digest(fingerprint));
                }
            }
        });
        let differs = |part: usize, tier: usize| computed[part][tier] != reported.digest(tier, range, part);
        let of_part = |part| {
            let tiers = (0..TIER_COUNT).filter(|tier| tiers & 1 << tier != 0 && differs(part, *tier));
            tiers.fold(0, |tiers, tier| tiers | 1 << tier)
        };
        (0..reported.parts).map(of_part).collect()
    }

    /// Ends the claims on blocks that a returned node has.
    fn end_claims_on_replicas_of(&mut self, node: NodeId) {
        let is_replicated = |id: &&BlockId| self.replicas(id).iter().any(|replica| replica.node == node);
        let replicated: Vec<BlockId> =
            self.expiring.claims().blocks().filter(is_replicated).copied().collect();
        replicated.iter().for_each(|id| self.expiring.block_stored(&Fingerprint::of(id)));
    }
}

/// Digests that a node has sent for some ranges.
struct NodeDigests {
    ranges: Range<usize>,
    /// Parts of each range.
    parts: usize,
    /// The digests of each tier; empty for a tier without blocks.
    digests: [Vec<u64>; TIER_COUNT],
}

impl NodeDigests {
    fn read(resync: &v1::ResyncNode) -> Option<Self> {
        let (first, count) = (resync.first_range as usize, resync.ranges as usize);
        let parts = resync.parts as usize;
        if count == 0
            || first.checked_add(count)? > RANGES
            || !parts.is_power_of_two()
            || parts > InventoryDigests::PARTS_MAX
        {
            return None;
        }
        let mut digests = [const { Vec::new() }; TIER_COUNT];
        for tier in &resync.tiers {
            let at = usize::try_from(tier.tier).ok()?.checked_sub(1).filter(|at| *at < TIER_COUNT)?;
            let (words, rest) = tier.digests.as_chunks::<8>();
            if !rest.is_empty() || words.len() != count * parts {
                return None;
            }
            digests[at] = words.iter().map(|word| u64::from_le_bytes(*word)).collect();
        }
        Some(Self { ranges: first..first + count, parts, digests })
    }

    fn digest(&self, tier: usize, range: usize, part: usize) -> u64 {
        let at = (range - self.ranges.start) * self.parts + part;
        self.digests[tier].get(at).copied().unwrap_or(0)
    }
}

/// The part of its range to which a block with this hash belongs. The first byte of the hash determines the range, the
/// second one the part.
fn part_of(hash: u64, parts: usize) -> usize {
    (hash >> 48) as usize % InventoryDigests::PARTS_MAX * parts / InventoryDigests::PARTS_MAX
}

/// Digests of a node's inventory, for each tier and each part of each range.
#[derive(Clone, Debug)]
pub(crate) struct InventoryDigests {
    /// Parts of each range, a power of two.
    parts: usize,
    /// The digests of each tier; empty before the first block on that tier.
    tiers: [Vec<u64>; TIER_COUNT],
    blocks: u64,
}

impl InventoryDigests {
    /// Hash ranges of a directory group.
    pub(crate) const RANGES: usize = RANGES;
    /// Largest number of parts in which a range can be compared.
    pub(crate) const PARTS_MAX: usize = 256;

    /// Creates the digests of an empty inventory, with `parts` parts of each range. `parts` must be a power of two.
    pub(crate) fn new(parts: usize) -> Self {
        Self { parts: parts.clamp(1, Self::PARTS_MAX), tiers: [const { Vec::new() }; TIER_COUNT], blocks: 0 }
    }

    /// Adds a block on a tier. Each combination may be added once.
    pub(crate) fn add(&mut self, id: &BlockId, tier: Tier) {
        let (fingerprint, at) = (Fingerprint::of(id), self.part_index(id) as usize);
        let sums = &mut self.tiers[tier_index(tier)];
        if sums.is_empty() {
            sums.resize(RANGES * self.parts, 0);
        }
        sums[at] = sums[at].wrapping_add(digest(&fingerprint));
        self.blocks += 1;
    }

    /// Reduces the number of parts until each has several blocks on average.
    pub(crate) fn coarsened(mut self) -> Self {
        let wanted = self.blocks / (RANGES as u64 * PART_BLOCKS);
        while self.parts > 1 && self.parts as u64 > wanted {
            self.parts /= 2;
            for sums in &mut self.tiers {
                let halves = sums.as_chunks::<2>().0;
                *sums = halves.iter().map(|[low, high]| low.wrapping_add(*high)).collect();
            }
        }
        self
    }

    /// Parts of each range.
    pub(crate) fn parts(&self) -> usize {
        self.parts
    }

    /// The part to which a block belongs, numbered across all ranges.
    pub(crate) fn part_index(&self, id: &BlockId) -> u32 {
        Self::part_index_in(id, self.parts)
    }

    /// Like [`Self::part_index`], for ranges with `parts` parts.
    pub(crate) fn part_index_in(id: &BlockId, parts: usize) -> u32 {
        let hash = hash(&Fingerprint::of(id));
        (range_of(hash) * parts + part_of(hash, parts)) as u32
    }

    /// The digests of some ranges, as a command contains them.
    pub(crate) fn tiers(&self, ranges: Range<usize>) -> Vec<v1::TierDigests> {
        let of_ranges = ranges.start * self.parts..ranges.end * self.parts;
        let tiers = Tier::ALL.into_iter().zip(&self.tiers);
        let tiers = tiers.filter_map(|(tier, sums)| Some((tier, sums.get(of_ranges.clone())?)));
        let filled = tiers.filter(|(_, sums)| sums.iter().any(|sum| *sum != 0));
        filled
            .map(|(tier, sums)| v1::TierDigests {
                tier: i32::from(tier as u8),
                digests: sums.iter().flat_map(|sum| sum.to_le_bytes()).collect::<Vec<_>>().into(),
            })
            .collect()
    }
}

#[cfg(test)]
impl FromIterator<hearth_proto::BlockDelta> for InventoryDigests {
    fn from_iter<I: IntoIterator<Item = hearth_proto::BlockDelta>>(inventory: I) -> Self {
        let mut digests = Self::new(1);
        inventory.into_iter().for_each(|delta| digests.add(&delta.id, delta.tier));
        digests
    }
}
