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
        let differing_tiers = self.compare(number, &reported, !is_repeated);
        let mut differing = vec![Vec::new(); TIER_COUNT];
        for (range, parts) in ranges.clone().zip(differing_tiers.chunks(reported.parts)) {
            for (tier, differing) in differing.iter_mut().enumerate() {
                // A part in which the node has no block is not requested, because the node has nothing to report there.
                let is_wanted =
                    |part: &usize| parts[*part] & 1 << tier != 0 && reported.digest(tier, range, *part) != 0;
                let wanted = (0..parts.len()).filter(is_wanted);
                differing.extend(wanted.map(|part| (range * reported.parts + part) as u32));
            }
        }
        let replica_node = self.replica_nodes.get_mut(number);
        let replicas = replica_node.replica_count();
        if is_repeated {
            return outcome::resynced(next, differing, replicas);
        }
        replica_node.incarnation = incarnation;
        replica_node.next_sequence = resync.sequence + 1;
        replica_node.synced_ranges = ranges.end as u16;
        if ranges.end == RANGES {
            self.confirm_replicas_of(node);
        }
        outcome::resynced(resync.sequence + 1, differing, replicas)
    }

    /// Returns, for each part of the reported ranges, the tiers on which the directory differs from the node. If the
    /// sums of a whole range are equal, none of its parts differs. With `drops`, the differing replicas are dropped.
    fn compare(&mut self, number: u16, reported: &NodeDigests, drops: bool) -> Vec<u8> {
        let (replica_node, parts) = (&self.replica_nodes.by_number[usize::from(number)], reported.parts);
        let mut wanted = [0; RANGES];
        for range in reported.ranges.clone() {
            let sum =
                |tier| (0..parts).map(|part| reported.digest(tier, range, part)).fold(0, u64::wrapping_add);
            wanted[range] = tiers_where(|tier| replica_node.digest(tier, range) != sum(tier));
        }
        let mut replicas = if replica_node.replica_count() > 0 {
            self.table.replicas_of(number, &wanted)
        } else {
            Vec::new()
        };
        let position = |hash| (range_of(hash) - reported.ranges.start) * parts + part_of(hash, parts);
        let mut sums = vec![[0u64; TIER_COUNT]; reported.ranges.len() * parts];
        for (_, hash, tiers) in &replicas {
            for (_, sum) in
                sums[position(*hash)].iter_mut().enumerate().filter(|(tier, _)| tiers & 1 << tier != 0)
            {
                *sum = sum.wrapping_add(digest(*hash));
            }
        }
        let of_part = |(at, sums): (usize, &[u64; TIER_COUNT])| {
            let range = reported.ranges.start + at / parts;
            wanted[range] & tiers_where(|tier| sums[tier] != reported.digest(tier, range, at % parts))
        };
        let differing: Vec<u8> = sums.iter().enumerate().map(of_part).collect();
        if drops && !PlantedBug::ResyncKeepsAll.is_on() {
            replicas.retain_mut(|(_, hash, tiers)| {
                *tiers &= differing[position(*hash)];
                *tiers != 0
            });
            self.drop_replicas(number, &replicas);
        }
        differing
    }

    /// Ends the claims on blocks that a returned node has.
    fn confirm_replicas_of(&mut self, node: NodeId) {
        let claimed: Vec<BlockId> = self.expiring.claims().blocks().copied().collect();
        for id in &claimed {
            if self.replicas(id).iter().any(|replica| replica.node == node) {
                self.expiring.block_stored(&Fingerprint::of(id));
            }
        }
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

/// The bits of the tiers whose indexes `is_chosen` accepts.
fn tiers_where(is_chosen: impl Fn(usize) -> bool) -> u8 {
    (0..TIER_COUNT).fold(0, |tiers, tier| tiers | u8::from(is_chosen(tier)) << tier)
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
        sums[at] = sums[at].wrapping_add(digest(hash(&fingerprint)));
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

    /// Number of replicas in the inventory, each on one tier.
    pub(crate) fn replica_count(&self) -> u64 {
        self.blocks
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
