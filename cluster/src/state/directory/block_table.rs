//! All blocks of a directory group with their replicas, and the index that finds them.
//!
//! The hash of a block determines one of 256 ranges, each with an index of its own. The operations on a range are
//! therefore short: growing its index, and comparing or dropping a node's replicas. A lookup of a chain needs few of
//! the indexes, because the blocks of a chain are adjacent in the array.

use hearth_proto::{Fingerprint, prefetch};
use smallvec::SmallVec;

use super::block_array::{BlockArray, ShadowCopy};
use super::block_record::EncodedBlock;
use super::replica_bits::ReplicaBits;
use super::slot_index::SlotIndex;
use crate::state::record::RecordError;

/// Hash ranges of a directory group.
pub(super) const RANGES: usize = 256;
/// Parts of a chain that are searched concurrently, so that the processor fetches the memory for all of them at once.
const CHAIN_CURSORS: usize = 32;
/// Distance, in blocks of a chain, at which memory is prefetched.
const PREFETCH_DISTANCE: i32 = 16;
/// Index entries whose blocks are prefetched together.
const PREFETCH_ENTRIES: usize = 64;

/// The blocks, and an index for each range.
#[derive(Debug)]
pub(super) struct BlockTable {
    ranges: Box<[SlotIndex]>,
    blocks: BlockArray,
}

/// A change of one node's replicas of a block: their tiers before and after it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TierChange {
    pub(super) before: u8,
    pub(super) after: u8,
    /// Length of the payload, as the first node with the block reported it.
    pub(super) payload_len: u32,
}

impl Default for BlockTable {
    fn default() -> Self {
        Self { ranges: (0..RANGES).map(|_| SlotIndex::default()).collect(), blocks: BlockArray::default() }
    }
}

impl BlockTable {
    /// Number of blocks with at least one replica.
    pub(super) fn len(&self) -> usize {
        self.blocks.len()
    }

    /// Calls `visit` for each fingerprint, in their order, with the range of the block and its replicas, ordered by
    /// node number.
    #[inline]
    pub(super) fn find_each(
        &self,
        fingerprints: &[Fingerprint],
        mut visit: impl FnMut(usize, &[ReplicaBits]),
    ) {
        let mut slots = SmallVec::<[Option<u32>; CHAIN_CURSORS]>::from_elem(None, fingerprints.len());
        self.find_slots(fingerprints, &mut slots);
        for (fingerprint, slot) in fingerprints.iter().zip(slots) {
            let replicas = slot.map_or(&[][..], |slot| self.blocks.replicas(&self.blocks[slot]));
            visit(range_of(hash(fingerprint)), replicas);
        }
    }

    /// Finds the slot of each block. Several cursors search parts of the chain in turn, so that the memory for one of
    /// them is fetched while the others advance.
    fn find_slots(&self, fingerprints: &[Fingerprint], slots: &mut [Option<u32>]) {
        let part = fingerprints.len().div_ceil(CHAIN_CURSORS).max(1);
        let mut cursors: SmallVec<[ChainCursor<'_>; CHAIN_CURSORS]> = fingerprints
            .chunks(part)
            .zip(slots.chunks_mut(part))
            .map(|(fingerprints, slots)| ChainCursor::new(fingerprints, slots))
            .collect();
        while !cursors.is_empty() {
            cursors.retain(|cursor| self.advance(cursor));
        }
    }

    /// Advances a cursor until it needs memory that was not prefetched. Returns false at the end of its part.
    #[inline]
    fn advance(&self, cursor: &mut ChainCursor<'_>) -> bool {
        while let Some(fingerprint) = cursor.fingerprint() {
            let slot = match cursor.stage {
                LookupStage::ExpectedSlot => {
                    match self.blocks.get(cursor.expected).filter(|block| block.matches(fingerprint)) {
                        Some(_) => Some(cursor.expected),
                        None => {
                            self.prefetch_index(hash(fingerprint));
                            cursor.stage = LookupStage::Index;
                            return true;
                        }
                    }
                }
                LookupStage::Index => {
                    match self.index_for(hash(fingerprint)).candidates(hash(fingerprint)).next() {
                        Some(slot) => {
                            prefetch(&self.blocks[slot]);
                            cursor.stage = LookupStage::Candidate(slot);
                            return true;
                        }
                        None => None,
                    }
                }
                LookupStage::Candidate(slot) if self.blocks[slot].matches(fingerprint) => Some(slot),
                LookupStage::Candidate(_) => self.find(hash(fingerprint), fingerprint),
            };
            let was_expected = matches!(cursor.stage, LookupStage::ExpectedSlot);
            match cursor.record_slot(slot) {
                true if was_expected => self.prefetch_slot(cursor.slot_ahead(PREFETCH_DISTANCE)),
                true => {
                    (0..PREFETCH_DISTANCE)
                        .step_by(2)
                        .for_each(|blocks| self.prefetch_slot(cursor.slot_ahead(blocks)));
                    return true;
                }
                // The slot of the next block cannot be predicted.
                false => {
                    cursor
                        .fingerprint()
                        .into_iter()
                        .for_each(|fingerprint| self.prefetch_index(hash(fingerprint)));
                    return true;
                }
            }
        }
        false
    }

    /// Prefetches a slot, if it exists.
    #[inline]
    fn prefetch_slot(&self, slot: u32) {
        self.blocks.get(slot).into_iter().for_each(prefetch);
    }

    /// Prefetches the index entry at which the search for a block begins.
    #[inline]
    pub(super) fn prefetch_index(&self, hash: u64) {
        self.index_for(hash).prefetch(hash);
    }

    /// Prefetches the block with this hash. Its index entry should have been prefetched before.
    #[inline]
    pub(super) fn prefetch_block(&self, hash: u64) {
        if let Some(slot) = self.index_for(hash).candidates(hash).next() {
            prefetch(&self.blocks[slot]);
        }
    }

    /// Length of the block's payload in bytes, if the block is stored.
    pub(super) fn payload_len(&self, fingerprint: &Fingerprint) -> Option<u32> {
        self.find(hash(fingerprint), fingerprint).map(|slot| self.blocks[slot].payload_len)
    }

    /// Changes the tiers of a node's replica. `tiers` receives the current tiers and returns the new ones.
    pub(super) fn change(
        &mut self,
        hash: u64,
        fingerprint: &Fingerprint,
        node_number: u16,
        payload_len: u32,
        tiers: impl FnOnce(u8) -> u8,
    ) -> TierChange {
        let Some(slot) = self.find(hash, fingerprint) else {
            let after = tiers(0);
            if after != 0 {
                self.insert(hash, fingerprint, payload_len, ReplicaBits::new(node_number, after));
            }
            return TierChange { before: 0, after, payload_len };
        };
        self.change_at(hash, slot, node_number, tiers)
    }

    /// Drops replicas of a node in a range. `tiers` returns which tiers to drop of a block. Calls `dropped` for each
    /// block that changes.
    pub(super) fn drop_tiers(
        &mut self,
        range: usize,
        node_number: u16,
        tiers: impl Fn(&Fingerprint) -> u8,
        mut dropped: impl FnMut(&Fingerprint, TierChange),
    ) {
        let (mut from, mut slots, mut is_more) = (0, Vec::new(), true);
        while is_more {
            is_more = self.take_prefetched(range, &mut from, &mut slots);
            for slot in slots.drain(..) {
                self.drop_at(slot, node_number, &tiers, &mut dropped);
            }
        }
    }

    /// Drops all replicas of a node, and calls `dropped` for each block that changes.
    pub(super) fn drop_all(&mut self, node_number: u16, mut dropped: impl FnMut(&Fingerprint, TierChange)) {
        for slot in 0..self.blocks.slots() {
            self.drop_at(slot, node_number, &|_| u8::MAX, &mut dropped);
        }
    }

    fn drop_at(
        &mut self,
        slot: u32,
        node_number: u16,
        tiers: &impl Fn(&Fingerprint) -> u8,
        dropped: &mut impl FnMut(&Fingerprint, TierChange),
    ) {
        let block = &self.blocks[slot];
        if self.blocks.replicas(block).iter().any(|bits| bits.node_number() == node_number) {
            let fingerprint = block.fingerprint();
            let changed =
                self.change_at(hash(&fingerprint), slot, node_number, |before| before & !tiers(&fingerprint));
            if changed.before != changed.after {
                dropped(&fingerprint, changed);
            }
        }
    }

    /// Calls `visit` for every block of a range, in arbitrary order, with the payload's length and the replicas.
    pub(super) fn for_each_in(&self, range: usize, mut visit: impl FnMut(&Fingerprint, u32, &[ReplicaBits])) {
        let (mut from, mut slots, mut is_more) = (0, Vec::new(), true);
        while is_more {
            is_more = self.take_prefetched(range, &mut from, &mut slots);
            for slot in slots.drain(..) {
                let block = &self.blocks[slot];
                visit(&block.fingerprint(), block.payload_len, self.blocks.replicas(block));
            }
        }
    }

    /// Appends the next slots of a range, and prefetches them. Returns false if there are no more.
    fn take_prefetched(&self, range: usize, from: &mut usize, slots: &mut Vec<u32>) -> bool {
        let is_more = self.ranges[range].take_slots(from, PREFETCH_ENTRIES, slots);
        slots.iter().for_each(|slot| prefetch(&self.blocks[*slot]));
        is_more
    }

    /// Begins a snapshot of the current blocks.
    pub(super) fn begin_shadow_copy(&mut self) {
        self.blocks.begin_shadow_copy();
    }

    /// Ends the snapshot, whether it was written or not.
    pub(super) fn end_shadow_copy(&mut self) -> Option<ShadowCopy> {
        self.blocks.end_shadow_copy()
    }

    /// Appends the next slots of the snapshot, up to `slots_max`. Returns false if there are no more.
    pub(super) fn write_shadow_copy(&self, slots_max: u32, out: &mut Vec<u8>) -> bool {
        self.blocks.write_shadow_copy(slots_max, out)
    }

    /// Restores one block that [`Self::write_shadow_copy`] wrote.
    pub(super) fn restore(&mut self, hash: u64, encoded: &EncodedBlock<'_>) -> Result<(), RecordError> {
        if self.find(hash, &encoded.fingerprint).is_some() {
            return Err(RecordError("a block that exists twice"));
        }
        let mut replicas = encoded.replicas();
        let first = replicas.next().flatten().ok_or(RecordError("a block without a replica"))?;
        let slot = self.insert(hash, &encoded.fingerprint, encoded.payload_len, first);
        let mut last = first;
        for bits in replicas {
            let bits = bits.ok_or(RecordError("an invalid replica"))?;
            if bits.node_number() <= last.node_number() {
                return Err(RecordError("replicas out of order"));
            }
            last = bits;
            self.blocks.set(slot, bits.node_number(), bits.tiers());
        }
        Ok(())
    }

    /// Every block in the encoding of snapshots, sorted: the canonical bytes.
    #[cfg(any(test, feature = "sim"))]
    pub(super) fn canonical(&self) -> Vec<Vec<u8>> {
        let encoded = |slot| {
            let mut out = Vec::new();
            self.blocks.encode(slot, &mut out);
            out
        };
        let mut blocks: Vec<_> =
            (0..self.blocks.slots()).map(encoded).filter(|encoded| !encoded.is_empty()).collect();
        blocks.sort_unstable();
        blocks
    }

    #[inline]
    fn find(&self, hash: u64, fingerprint: &Fingerprint) -> Option<u32> {
        self.index_for(hash).candidates(hash).find(|slot| self.blocks[*slot].matches(fingerprint))
    }

    fn insert(&mut self, hash: u64, fingerprint: &Fingerprint, payload_len: u32, first: ReplicaBits) -> u32 {
        let slot = self.blocks.insert(fingerprint, payload_len, first);
        self.ranges[range_of(hash)].insert(hash, slot);
        slot
    }

    fn change_at(
        &mut self,
        hash: u64,
        slot: u32,
        node_number: u16,
        tiers: impl FnOnce(u8) -> u8,
    ) -> TierChange {
        let block = &self.blocks[slot];
        let payload_len = block.payload_len;
        let current = self.blocks.replicas(block).iter().find(|bits| bits.node_number() == node_number);
        let before = current.map_or(0, |bits| bits.tiers());
        let after = tiers(before);
        if after != before && !self.blocks.set(slot, node_number, after) {
            self.ranges[range_of(hash)].remove(hash, slot);
        }
        TierChange { before, after, payload_len }
    }

    #[inline]
    fn index_for(&self, hash: u64) -> &SlotIndex {
        &self.ranges[range_of(hash)]
    }
}

/// Search for consecutive blocks of a chain. It expects the next block in a neighbouring slot, after or before the last
/// one, until that fails.
struct ChainCursor<'a> {
    fingerprints: &'a [Fingerprint],
    slots: &'a mut [Option<u32>],
    at: usize,
    stage: LookupStage,
    /// The slot in which the next block is expected.
    expected: u32,
    /// 1 if the chain has ascending slots, -1 if it has descending ones.
    step: i32,
}

/// Where the next block is searched.
#[derive(Clone, Copy, Debug)]
enum LookupStage {
    /// In the slot in which it is expected.
    ExpectedSlot,
    /// In the index, whose entry was prefetched.
    Index,
    /// In the slot that the index returned, which was prefetched.
    Candidate(u32),
}

impl<'a> ChainCursor<'a> {
    fn new(fingerprints: &'a [Fingerprint], slots: &'a mut [Option<u32>]) -> Self {
        Self { fingerprints, slots, at: 0, stage: LookupStage::ExpectedSlot, expected: u32::MAX, step: 1 }
    }

    /// The block that is searched next.
    #[inline]
    fn fingerprint(&self) -> Option<&'a Fingerprint> {
        self.fingerprints.get(self.at)
    }

    /// The slot that is expected for the block `blocks` positions after the next one.
    #[inline]
    fn slot_ahead(&self, blocks: i32) -> u32 {
        self.expected.wrapping_add_signed(blocks * self.step)
    }

    /// Records the slot of the current block and continues with the next one. Returns whether that one is expected in a
    /// neighbouring slot: after two adjacent blocks, or after the first block of the part. A block that is not stored
    /// permits no prediction.
    #[inline]
    fn record_slot(&mut self, slot: Option<u32>) -> bool {
        self.slots[self.at] = slot;
        self.at += 1;
        let Some(slot) = slot else {
            self.stage = LookupStage::Index;
            return false;
        };
        let is_behind = slot == self.expected;
        let is_before = slot == self.expected.wrapping_add_signed(-2 * self.step);
        if is_before {
            self.step = -self.step;
        }
        self.expected = slot.wrapping_add_signed(self.step);
        let is_first = self.at == 1;
        self.stage =
            if is_behind || is_before || is_first { LookupStage::ExpectedSlot } else { LookupStage::Index };
        matches!(self.stage, LookupStage::ExpectedSlot)
    }
}

/// Returns the hash of a block, which determines its range and its position in the index. All nodes must compute the
/// same value, so the function is part of the protocol.
#[inline]
pub(super) fn hash(fingerprint: &Fingerprint) -> u64 {
    fingerprint.words[1] ^ u64::from(fingerprint.namespace.0).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

/// The range of a block with this hash.
#[inline]
pub(super) fn range_of(hash: u64) -> usize {
    (hash >> 56) as usize
}

/// Returns the digest of one block. The digests of a node's blocks in a range are added up and compared between nodes,
/// so the function is part of the protocol.
#[inline]
pub(super) fn digest(fingerprint: &Fingerprint) -> u64 {
    let mixed =
        (fingerprint.words[0] ^ hash(fingerprint).rotate_left(32)).wrapping_mul(0xd6e8_feb8_6659_fd93);
    let mixed = (mixed ^ (mixed >> 29)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    mixed ^ (mixed >> 32)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use hearth_proto::NamespaceId;
    use proptest::prelude::*;

    use super::*;

    fn fingerprint(number: u16) -> Fingerprint {
        // Few ranges and tags, so that index entries collide.
        let word = u64::from(number % 5) << 56 | u64::from(number / 7);
        Fingerprint { namespace: NamespaceId(0), words: [u64::from(number), word] }
    }

    fn found(table: &BlockTable, numbers: &[u16]) -> Vec<Vec<u16>> {
        let fingerprints: Vec<Fingerprint> = numbers.iter().copied().map(fingerprint).collect();
        let mut found = Vec::new();
        table.find_each(&fingerprints, |range, replicas| {
            assert_eq!(range, range_of(hash(&fingerprints[found.len()])));
            found.push(replicas.iter().map(|bits| bits.node_number()).collect());
        });
        found
    }

    #[test]
    fn chains_are_followed_across_chunks() {
        let count = super::super::CHUNK_SLOTS as u16 + 100;
        let mut table = BlockTable::default();
        for number in 0..count {
            let fingerprint = fingerprint(number);
            table.change(hash(&fingerprint), &fingerprint, number % 3, 1, |_| 1);
        }
        let mut queried: Vec<u16> = (0..count).collect();
        for _ in 0..2 {
            let expected: Vec<Vec<u16>> = queried.iter().map(|number| vec![number % 3]).collect();
            assert_eq!(found(&table, &queried), expected);
            queried.reverse();
        }
    }

    /// Blocks of chains in ascending and descending order, in pieces of any length, including blocks that are not
    /// stored.
    fn chain() -> impl Strategy<Value = Vec<u16>> {
        let piece = (0_u16..600, 1_u16..80, any::<bool>()).prop_map(|(from, len, is_forward)| {
            let mut piece: Vec<u16> = (from..from + len).collect();
            if !is_forward {
                piece.reverse();
            }
            piece
        });
        prop::collection::vec(piece, 0..40).prop_map(|pieces| pieces.concat())
    }

    proptest! {
        #[test]
        fn lookups_equal_a_model_for_any_block_order(
            changes in prop::collection::vec((chain(), 0_u16..7, any::<bool>()), 1..6),
            queried in chain(),
        ) {
            let (mut table, mut model) = (BlockTable::default(), BTreeMap::<u16, Vec<u16>>::new());
            for (chain, node_number, added) in changes {
                for number in chain.into_iter().filter(|number| number % 11 != 0) {
                    let fingerprint = fingerprint(number);
                    table.change(hash(&fingerprint), &fingerprint, node_number, 1, |_| u8::from(added));
                    let node_numbers = model.entry(number).or_default();
                    node_numbers.retain(|known| *known != node_number);
                    node_numbers.extend(added.then_some(node_number));
                    node_numbers.sort_unstable();
                }
            }
            let expected: Vec<Vec<u16>> =
                queried.iter().map(|number| model.get(number).cloned().unwrap_or_default()).collect();
            prop_assert_eq!(found(&table, &queried), expected);
            // All replicas of one node, first in one range, then in all of them.
            let replicas = |model: &BTreeMap<u16, Vec<u16>>, node_number| {
                let replicas = model.iter().filter(|(_, node_numbers)| node_numbers.contains(&node_number));
                replicas.map(|(number, _)| *number).collect::<Vec<_>>()
            };
            let mut dropped = Vec::new();
            table.drop_tiers(3, 2, |_| u8::MAX, |fingerprint, _| dropped.push(fingerprint.words[0] as u16));
            table.drop_all(2, |fingerprint, _| dropped.push(fingerprint.words[0] as u16));
            dropped.sort_unstable();
            prop_assert_eq!(dropped, replicas(&model, 2));
            model.values_mut().for_each(|node_numbers| node_numbers.retain(|node_number| *node_number != 2));
            model.retain(|_, node_numbers| !node_numbers.is_empty());
            prop_assert_eq!(table.len(), model.len());
            let mut visited = BTreeMap::new();
            for range in 0..RANGES {
                table.for_each_in(range, |fingerprint, _, replicas| {
                    let node_numbers = replicas.iter().map(|bits| bits.node_number()).collect::<Vec<_>>();
                    assert!(visited.insert(fingerprint.words[0] as u16, node_numbers).is_none());
                });
            }
            prop_assert_eq!(visited, model);
        }
    }
}
