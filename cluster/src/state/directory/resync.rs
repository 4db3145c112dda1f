//! Resync: compares a node's inventory with its replicas in the directory, so that the node reports only the differences.
//!
//! Both sides add up their block digests, for each range or for up to 256 parts per range. The more blocks there are, the
//! more parts are compared. One block that differs therefore causes few others to be reported again.

use std::ops::Range;

use hearth_proto::{BlockId, Fingerprint, Incarnation, NodeId, Tier, planted_bug, v1};
use v1::RefusalReason;

use super::block_table::{RANGES, SlotReplica, digest, hash, range_of};
use super::replica_node::{ReplicaNode, TIER_COUNT, has_tier, tier_index};
use super::{Directory, check_sequence, too_many_nodes};
use crate::state::outcome::{self, refused};

/// Smallest average number of blocks in a part, if a range has several parts.
const PART_BLOCKS: u64 = 8;

impl Directory {
    /// Applies one resync step, in which a node sends block digests instead of reporting all its blocks again.
    ///
    /// The command covers consecutive hash ranges, each divided into parts. The directory drops the node's replicas in the
    /// parts whose digests differ, and the outcome lists the parts that the node must report again. The first resync command
    /// starts at range zero, and each further command continues where the previous one ended.
    pub(super) fn resync(&mut self, resync: &v1::ResyncNode) -> v1::Outcome {
        if let Err(refusal) = check_sequence(resync.node_id, resync.sequence) {
            return refusal;
        }
        let Some(reported) = NodeDigests::read(resync) else {
            return refused(RefusalReason::Malformed, "the digests of the resync are malformed");
        };

        let node = NodeId(resync.node_id);
        let incarnation = Incarnation(resync.incarnation);
        let progress = self.replica_nodes.progress(node);
        if incarnation < progress.incarnation {
            return outcome::superseded(progress.incarnation);
        }
        let has_reported = !progress.is_new_incarnation(incarnation);
        let is_repeated = has_reported && resync.sequence < progress.next_sequence;
        let begins_resync = reported.ranges.start == 0;
        let continues_resync = has_reported
            && resync.sequence == progress.next_sequence
            && reported.ranges.start == progress.synced_ranges;
        // A command before this one is missing, so the node must restart the resync.
        if !(is_repeated || begins_resync || continues_resync) {
            return outcome::report_gap(0);
        }

        let Some(number) = self.replica_nodes.number_or_add(node) else { return too_many_nodes() };
        let differences = self.compare(number, &reported);
        let requested_parts = reported.parts_to_request(&differences.tiers_by_part);
        // A repeated command gets a response, but changes nothing (INV-IDEMPOTENT).
        if is_repeated {
            let replica_count = self.replica_nodes.get(number).replica_count();
            return outcome::resynced(progress.next_sequence, requested_parts, replica_count);
        }

        self.drop_differing_replicas(number, &reported, differences);
        let replica_node = self.replica_nodes.get_mut(number);
        replica_node.incarnation = incarnation;
        replica_node.next_sequence = resync.sequence + 1;
        replica_node.synced_ranges = reported.ranges.end as u16;
        let replica_count = replica_node.replica_count();
        if replica_node.is_synced() {
            self.end_claims_on_blocks_of(node);
        }
        outcome::resynced(resync.sequence + 1, requested_parts, replica_count)
    }

    /// Compares the digests that a node has sent with the replicas that the directory lists for the node with this
    /// `number`. Returns the tiers on which each part differs, and the node's replicas in the ranges that differ.
    fn compare(&self, number: u16, reported: &NodeDigests) -> ResyncDifferences {
        // The directory keeps sums for whole ranges only. The sums of the parts are computed from the blocks, and only
        // where a range differs.
        let replica_node = self.replica_nodes.get(number);
        let tiers_by_range = reported.compare_ranges(replica_node);
        let replicas = if replica_node.replica_count() > 0 {
            self.table.replicas_of(number, &tiers_by_range)
        } else {
            Vec::new()
        };
        let listed_sums = reported.sums_by_part(&replicas);

        let mut tiers_by_part = Vec::with_capacity(listed_sums.len());
        for (position, sums) in listed_sums.iter().enumerate() {
            let range = reported.ranges.start + position / reported.parts;
            let differing_tiers = tiers_where(|tier| sums[tier] != reported.digest(tier, position));
            // No replicas were read where a whole range is equal, so the sums of its parts are zero and prove no
            // difference.
            tiers_by_part.push(differing_tiers & tiers_by_range[range]);
        }
        ResyncDifferences { tiers_by_part, replicas }
    }

    /// Drops the node's replicas in the parts that differ from its digests, and only on the tiers that differ. The node
    /// reports the blocks that it has there again.
    fn drop_differing_replicas(
        &mut self,
        number: u16,
        reported: &NodeDigests,
        differences: ResyncDifferences,
    ) {
        planted_bug!(ResyncKeepsAll => return);
        let ResyncDifferences { tiers_by_part, mut replicas } = differences;
        for replica in &mut replicas {
            replica.tiers &= tiers_by_part[reported.position_of(replica.hash)];
        }
        replicas.retain(|replica| replica.tiers != 0);
        self.drop_replicas(number, &replicas);
    }

    /// Ends the claims on all blocks that a node has after its resync. Usually reporting a block ends its claim, but the node
    /// does not report the blocks that the resync has confirmed.
    fn end_claims_on_blocks_of(&mut self, node: NodeId) {
        let claimed: Vec<BlockId> = self.expiring.claims().blocks().copied().collect();
        for id in &claimed {
            if self.replicas(id).iter().any(|replica| replica.node == node) {
                self.expiring.block_stored(&Fingerprint::of(id));
            }
        }
    }
}

/// The result of comparing a node's digests with the directory.
struct ResyncDifferences {
    /// The bits for the tiers that differ, indexed by part position.
    tiers_by_part: Vec<u8>,
    /// The node's replicas in the ranges that differ, including those in equal parts.
    replicas: Vec<SlotReplica>,
}

/// Digests that a node has sent for some ranges. A part's *position* counts from the first of these ranges.
struct NodeDigests {
    ranges: Range<usize>,
    /// Parts of each range.
    parts: usize,
    /// The digests of each tier; empty for a tier without blocks.
    digests: [Vec<u64>; TIER_COUNT],
}

impl NodeDigests {
    /// Reads the digests of a command. Returns `None` if they are malformed.
    fn read(resync: &v1::ResyncNode) -> Option<Self> {
        let first_range = resync.first_range as usize;
        let ranges = first_range..first_range.checked_add(resync.ranges as usize)?;
        if ranges.is_empty() || ranges.end > RANGES {
            return None;
        }
        let parts = resync.parts as usize;
        if !parts.is_power_of_two() || parts > InventoryDigests::PARTS_MAX {
            return None;
        }

        let mut digests = [const { Vec::new() }; TIER_COUNT];
        for tier_digests in &resync.tiers {
            let tier_number = u8::try_from(tier_digests.tier).ok()?;
            let tier = Tier::from_wire(tier_number)?;
            let (words, rest) = tier_digests.digests.as_chunks::<8>();
            if !rest.is_empty() || words.len() != ranges.len() * parts {
                return None;
            }
            digests[tier_index(tier)] = words.iter().map(|word| u64::from_le_bytes(*word)).collect();
        }
        Some(Self { ranges, parts, digests })
    }

    /// The digest of the part at `position`, on the tier with this index; zero if the node has no blocks there.
    fn digest(&self, tier: usize, position: usize) -> u64 {
        self.digests[tier].get(position).copied().unwrap_or(0)
    }

    /// The sum of a range's part digests, on the tier with this index.
    fn range_digest(&self, tier: usize, range: usize) -> u64 {
        let first_position = (range - self.ranges.start) * self.parts;
        let positions = first_position..first_position + self.parts;
        positions.map(|position| self.digest(tier, position)).fold(0, u64::wrapping_add)
    }

    /// The position of the part to which a block belongs. The block must be in one of the ranges.
    fn position_of(&self, hash: u64) -> usize {
        (range_of(hash) - self.ranges.start) * self.parts + part_of(hash, self.parts)
    }

    /// Returns, for each range in the group, the bits for the tiers on which these digests differ from the directory's.
    fn compare_ranges(&self, replica_node: &ReplicaNode) -> [u8; RANGES] {
        let mut tiers_by_range = [0; RANGES];
        for range in self.ranges.clone() {
            tiers_by_range[range] =
                tiers_where(|tier| replica_node.digest(tier, range) != self.range_digest(tier, range));
        }
        tiers_by_range
    }

    /// Adds up replica digests, by part position and tier index.
    fn sums_by_part(&self, replicas: &[SlotReplica]) -> Vec<[u64; TIER_COUNT]> {
        let mut sums_by_part = vec![[0_u64; TIER_COUNT]; self.ranges.len() * self.parts];
        for replica in replicas {
            let sums = &mut sums_by_part[self.position_of(replica.hash)];
            for (tier, sum) in sums.iter_mut().enumerate() {
                if has_tier(replica.tiers, tier) {
                    *sum = sum.wrapping_add(digest(replica.hash));
                }
            }
        }
        sums_by_part
    }

    /// Returns the parts that the node must report again, by tier index. `differing_tiers_by_part` is indexed from this
    /// command's first range, but the result numbers the parts from the group's first range.
    fn parts_to_request(&self, differing_tiers_by_part: &[u8]) -> Vec<Vec<u32>> {
        let first_part = self.ranges.start * self.parts;
        let mut parts_by_tier = vec![Vec::new(); TIER_COUNT];
        for (position, differing_tiers) in differing_tiers_by_part.iter().enumerate() {
            for (tier, parts) in parts_by_tier.iter_mut().enumerate() {
                // A part in which the node has no block is not requested, because the node has nothing to report there.
                if has_tier(*differing_tiers, tier) && self.digest(tier, position) != 0 {
                    parts.push((first_part + position) as u32);
                }
            }
        }
        parts_by_tier
    }
}

/// The bits of the tiers whose indexes `is_chosen` accepts.
fn tiers_where(is_chosen: impl Fn(usize) -> bool) -> u8 {
    let mut tiers = 0;
    for tier in 0..TIER_COUNT {
        if is_chosen(tier) {
            tiers |= 1 << tier;
        }
    }
    tiers
}

/// Returns the part, within its range, that a block with this hash belongs to. The hash's first byte selects the range, and
/// its second byte selects the part.
fn part_of(hash: u64, parts: usize) -> usize {
    let second_byte = (hash >> 48) as usize % InventoryDigests::PARTS_MAX;
    second_byte * parts / InventoryDigests::PARTS_MAX
}

/// A node's inventory digests, for each tier, range and part.
#[derive(Clone, Debug)]
pub(crate) struct InventoryDigests {
    /// Parts per range, a power of two.
    parts: usize,
    /// The digests of each tier; empty before the first block on that tier.
    tiers: [Vec<u64>; TIER_COUNT],
    /// Number of replicas. A block on two tiers counts twice.
    replica_count: u64,
}

impl InventoryDigests {
    /// Hash ranges of a directory group.
    pub(crate) const RANGES: usize = RANGES;
    /// Largest number of parts in which a range can be compared.
    pub(crate) const PARTS_MAX: usize = 256;

    /// Creates the digests of an empty inventory, with `parts` parts per range. `parts` must be a power of two.
    pub(crate) fn new(parts: usize) -> Self {
        Self {
            parts: parts.clamp(1, Self::PARTS_MAX),
            tiers: [const { Vec::new() }; TIER_COUNT],
            replica_count: 0,
        }
    }

    /// Adds a block on a tier to its part's digest. The caller must add each pair of block and tier only once, because
    /// digests are sums.
    pub(crate) fn add(&mut self, id: &BlockId, tier: Tier) {
        let block_digest = digest(hash(&Fingerprint::of(id)));
        let part = self.part_index(id) as usize;

        let sums = &mut self.tiers[tier_index(tier)];
        if sums.is_empty() {
            sums.resize(RANGES * self.parts, 0);
        }
        sums[part] = sums[part].wrapping_add(block_digest);
        self.replica_count += 1;
    }

    /// Merges neighbouring parts until a part has at least `PART_BLOCKS` replicas on average, or each range has only
    /// one part. A small inventory thus needs few digests in its resync commands.
    pub(crate) fn coarsened(mut self) -> Self {
        let parts_max = self.replica_count / (RANGES as u64 * PART_BLOCKS);
        while self.parts > 1 && self.parts as u64 > parts_max {
            // Each two neighbouring parts become one, whose digest is the sum of theirs.
            self.parts /= 2;
            for sums in &mut self.tiers {
                let (pairs, _) = sums.as_chunks::<2>();
                *sums = pairs.iter().map(|[low, high]| low.wrapping_add(*high)).collect();
            }
        }
        self
    }

    /// Number of replicas in the inventory. A block on two tiers counts twice.
    pub(crate) fn replica_count(&self) -> u64 {
        self.replica_count
    }

    /// Parts of each range.
    pub(crate) fn parts(&self) -> usize {
        self.parts
    }

    /// The part to which a block belongs, numbered across all ranges.
    pub(crate) fn part_index(&self, id: &BlockId) -> u32 {
        Self::part_index_in(id, self.parts)
    }

    /// The part to which a block belongs, numbered across all ranges, if each range has `parts` parts.
    pub(crate) fn part_index_in(id: &BlockId, parts: usize) -> u32 {
        let hash = hash(&Fingerprint::of(id));
        (range_of(hash) * parts + part_of(hash, parts)) as u32
    }

    /// The digests of some ranges, as a command contains them. Tiers without blocks in these ranges are left out.
    pub(crate) fn tiers(&self, ranges: Range<usize>) -> Vec<v1::TierDigests> {
        let parts = ranges.start * self.parts..ranges.end * self.parts;
        let mut tiers = Vec::new();
        for (tier, all_sums) in Tier::ALL.into_iter().zip(&self.tiers) {
            let Some(sums) = all_sums.get(parts.clone()) else { continue };
            if sums.iter().all(|sum| *sum == 0) {
                continue;
            }
            let digests: Vec<u8> = sums.iter().flat_map(|sum| sum.to_le_bytes()).collect();
            tiers.push(v1::TierDigests { tier: i32::from(tier as u8), digests: digests.into() });
        }
        tiers
    }
}

#[cfg(test)]
impl FromIterator<hearth_proto::BlockDelta> for InventoryDigests {
    fn from_iter<I: IntoIterator<Item = hearth_proto::BlockDelta>>(inventory: I) -> Self {
        let mut digests = Self::new(1);
        for delta in inventory {
            digests.add(&delta.id, delta.tier);
        }
        digests
    }
}
