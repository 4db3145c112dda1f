//! All blocks of a directory group with their replicas, and the index that finds them.
//!
//! The hash of a block determines one of 256 ranges, each with an index of its own. The operations on a range are
//! therefore short: growing its index, and comparing or dropping a node's replicas. A lookup of a chain needs few of
//! the indexes, because the blocks of a chain are adjacent in the array.

use hearth_proto::{Fingerprint, NamespaceId, prefetch};
use smallvec::SmallVec;

use super::block_array::BlockArray;
use super::block_run::{BlockRun, ReplicaBits};
use super::slot_index::{ENTRY_TENTHS_OF_BYTES, SlotIndex};
use crate::state::record::RecordError;

/// Hash ranges of a directory group.
pub(super) const RANGES: usize = 256;
/// Parts of a chain that are searched concurrently, so that the processor fetches the memory for all of them at once.
const CHAIN_CURSORS: usize = 32;
/// Distance, in blocks of a chain, at which memory is prefetched.
const PREFETCH_DISTANCE: i32 = 32;
/// Blocks whose memory is prefetched together.
pub(super) const PREFETCH_BLOCKS: usize = 32;
/// Reading a page takes about as long as reading this many blocks in the order of an index.
const PAGE_COST_BLOCKS: usize = 8;

/// The blocks, and an index for each range.
#[derive(Debug)]
pub(super) struct BlockTable {
    ranges: Box<[SlotIndex]>,
    pub(super) blocks: BlockArray,
    /// The last run that was changed, the change, and its result. The next block of a chain usually repeats it.
    last_change: (BlockRun, ReplicaBits, BlockRun),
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
        Self {
            ranges: (0..=u8::MAX).map(SlotIndex::new).collect(),
            blocks: BlockArray::default(),
            last_change: (BlockRun::FREE, ReplicaBits::new(0, 0), BlockRun::FREE),
        }
    }
}

impl BlockTable {
    /// Bytes that the blocks and their index entries occupy.
    pub(super) fn memory_bytes(&self) -> usize {
        self.blocks.memory_bytes() + self.blocks.len() * ENTRY_TENTHS_OF_BYTES / 10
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
        for (fingerprint, run) in fingerprints.iter().zip(self.runs_of(&slots)) {
            let found = match run {
                Some(run) if !is_in(run, fingerprint.namespace) => self.run(fingerprint),
                run => run,
            };
            visit(range_of(hash(fingerprint)), found.map_or(&[], BlockRun::replicas));
        }
    }

    /// Returns the run of each slot, and prefetches it. The extent of a run is only worth computing for adjacent slots.
    #[inline]
    fn runs_of(&self, slots: &[Option<u32>]) -> Vec<Option<&BlockRun>> {
        let (mut extent, mut run, mut last) = (0..0, None, u32::MAX);
        let mut run_of = |slot: u32| {
            if !extent.contains(&(slot as usize)) {
                run = Some(self.blocks.run(slot)).inspect(|run| prefetch(*run));
                extent = if slot.abs_diff(last) == 1 { self.blocks.extent(slot) } else { 0..0 };
            }
            last = slot;
            run
        };
        slots.iter().map(|slot| slot.and_then(&mut run_of)).collect()
    }

    /// Prefetches the runs of the slots that are not adjacent to their predecessors.
    #[inline]
    fn prefetch_runs(&self, slots: &[Option<u32>]) {
        let mut last = u32::MAX;
        for slot in slots.iter().flatten() {
            if slot.abs_diff(last) > 1 {
                self.blocks.prefetch_run(*slot);
            }
            last = *slot;
        }
    }

    /// Finds a slot with the hash of each block. It may be free, or belong to another namespace. Several cursors search
    /// parts of the chain in turn, so that the memory for one of them is fetched while the others advance.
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
                    match self.blocks.get(cursor.expected).filter(|stored| **stored == hash(fingerprint)) {
                        Some(_) => Some(cursor.expected),
                        None => {
                            self.prefetch_index(hash(fingerprint));
                            cursor.stage = LookupStage::Index;
                            return true;
                        }
                    }
                }
                LookupStage::Index => match self.candidate(hash(fingerprint)) {
                    Some(slot) => {
                        self.blocks.prefetch_slot(slot);
                        cursor.stage = LookupStage::Candidate(slot);
                        return true;
                    }
                    None => None,
                },
                LookupStage::Candidate(slot) if self.blocks.hash(slot) == hash(fingerprint) => Some(slot),
                LookupStage::Candidate(_) => self.find(hash(fingerprint), fingerprint.namespace),
            };
            let was_expected = matches!(cursor.stage, LookupStage::ExpectedSlot);
            match cursor.record_slot(slot) {
                true if was_expected => self.prefetch_slot(cursor.slot_ahead(PREFETCH_DISTANCE)),
                true => {
                    (0..PREFETCH_DISTANCE)
                        .step_by(8)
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

    #[inline]
    fn prefetch_index(&self, hash: u64) {
        self.index_for(hash).prefetch(hash);
    }

    /// Prefetches what changes of these blocks need, so that the accesses to memory overlap. Returns the probable slot
    /// of each block, for [`Self::change`].
    pub(super) fn prefetch(&self, hashes: &[u64]) -> SmallVec<[Option<u32>; PREFETCH_BLOCKS]> {
        hashes.iter().for_each(|hash| self.prefetch_index(*hash));
        let slot_of = |hash: &u64| self.candidate(*hash).inspect(|slot| self.blocks.prefetch_slot(*slot));
        let slots: SmallVec<_> = hashes.iter().map(slot_of).collect();
        self.prefetch_runs(&slots);
        slots
    }

    /// The run of a block, if the block is stored.
    pub(super) fn run(&self, fingerprint: &Fingerprint) -> Option<&BlockRun> {
        self.find(hash(fingerprint), fingerprint.namespace).map(|slot| self.blocks.run(slot))
    }

    /// Changes the tiers of a node's replica. `tiers` receives the current tiers and returns the new ones.
    #[inline]
    pub(super) fn change(
        &mut self,
        fingerprint: &Fingerprint,
        probable_slot: Option<u32>,
        node_number: u16,
        payload_len: u32,
        tiers: impl FnOnce(u8) -> u8,
    ) -> TierChange {
        let (hash, namespace) = (hash(fingerprint), fingerprint.namespace);
        let slot = probable_slot.filter(|slot| self.holds(*slot, hash, namespace));
        if let Some(slot) = slot.or_else(|| self.find(hash, namespace)) {
            return self.change_at(slot, node_number, tiers);
        }
        let after = tiers(0);
        if after != 0 {
            let run =
                changed(&mut self.last_change, &BlockRun::empty(namespace, payload_len), node_number, after);
            let slot = self.blocks.insert(hash, run);
            self.ranges[range_of(hash)].insert(hash, slot, &self.blocks);
        }
        TierChange { before: 0, after, payload_len }
    }

    #[inline]
    fn change_at(&mut self, slot: u32, node_number: u16, tiers: impl FnOnce(u8) -> u8) -> TierChange {
        let run = self.blocks.run(slot);
        let (before, payload_len) = (run.tiers_of(node_number), run.payload_len);
        let after = tiers(before);
        if after != before {
            let run = changed(&mut self.last_change, run, node_number, after);
            if run.is_free() {
                let hash = self.blocks.hash(slot);
                self.ranges[range_of(hash)].remove(hash, slot);
            }
            self.blocks.update(slot, run, node_number);
        }
        TierChange { before, after, payload_len }
    }

    /// Returns a node's replicas in arbitrary order, each with its slot, hash and tiers. `wanted` has the tiers of
    /// interest for each range; the other tiers are left out.
    ///
    /// It reads the pages of the node or the indexes of the ranges, whichever is faster.
    pub(super) fn replicas_of(&self, node_number: u16, wanted: &[u8; RANGES]) -> Vec<(u32, u64, u8)> {
        let ranges = (0..RANGES).filter(|range| wanted[*range] != 0);
        let pages_max = (ranges.clone().count() * self.blocks.len()).div_ceil(RANGES * PAGE_COST_BLOCKS);
        let pages: Vec<usize> = self.blocks.pages_of(node_number).take(pages_max).collect();
        let mut replicas = Vec::new();
        let mut add = |slot, hash, tiers: u8| {
            let tiers = tiers & wanted[range_of(hash)];
            if tiers != 0 {
                replicas.push((slot, hash, tiers));
            }
        };
        if pages.len() == pages_max {
            for range in ranges {
                self.for_each_in(range, |slot, hash, run| add(slot, hash, run.tiers_of(node_number)));
            }
            return replicas;
        }
        let all_wanted = wanted.iter().fold(0, |all, tiers| all | tiers);
        for batch in pages.chunks(PREFETCH_BLOCKS) {
            self.blocks.prefetch_pages(batch);
            for (first, hashes, run) in batch.iter().flat_map(|page| self.blocks.runs(*page)) {
                let tiers = run.tiers_of(node_number);
                if tiers & all_wanted != 0 {
                    hashes.iter().zip(first..).for_each(|(hash, slot)| add(slot, *hash, tiers));
                }
            }
        }
        replicas
    }

    /// Drops tiers of a node's replicas, which [`Self::replicas_of`] has returned. Calls `dropped` with the hash of
    /// each block.
    pub(super) fn drop_replicas(
        &mut self,
        node_number: u16,
        replicas: &[(u32, u64, u8)],
        mut dropped: impl FnMut(u64, TierChange),
    ) {
        for batch in replicas.chunks(PREFETCH_BLOCKS) {
            batch.iter().for_each(|(slot, ..)| self.blocks.prefetch_slot(*slot));
            batch.iter().for_each(|(_, hash, _)| self.prefetch_index(*hash));
            batch.iter().for_each(|(slot, ..)| self.blocks.prefetch_run(*slot));
            for (slot, hash, tiers) in batch {
                dropped(*hash, self.change_at(*slot, node_number, |before| before & !tiers));
            }
        }
    }

    /// Calls `visit` for every block of a range, in arbitrary order, with its slot, hash and run.
    pub(super) fn for_each_in(&self, range: usize, mut visit: impl FnMut(u32, u64, &BlockRun)) {
        let mut slots = Vec::new();
        self.ranges[range].append_slots(&mut slots);
        for batch in slots.chunks(PREFETCH_BLOCKS) {
            batch.iter().for_each(|slot| self.blocks.prefetch_slot(*slot));
            batch.iter().for_each(|slot| self.blocks.prefetch_run(*slot));
            batch.iter().for_each(|slot| visit(*slot, self.blocks.hash(*slot), self.blocks.run(*slot)));
        }
    }

    /// Restores the blocks of a run from a snapshot.
    pub(super) fn restore(&mut self, run: &BlockRun, hashes: &[[u8; 8]]) -> Result<(), RecordError> {
        for batch in hashes.chunks(PREFETCH_BLOCKS) {
            let hashes = batch.iter().map(|hash| u64::from_le_bytes(*hash));
            hashes.clone().for_each(|hash| self.prefetch_index(hash));
            for hash in hashes {
                if self.find(hash, run.namespace).is_some() {
                    return Err(RecordError("a block that exists twice"));
                }
                let slot = self.blocks.insert(hash, run);
                self.ranges[range_of(hash)].insert(hash, slot, &self.blocks);
            }
        }
        Ok(())
    }

    /// Every block as a run of its own in the encoding of snapshots, sorted: the canonical bytes.
    #[cfg(any(test, feature = "sim"))]
    pub(super) fn canonical(&self) -> Vec<Vec<u8>> {
        let mut blocks = Vec::new();
        for (_, hashes, run) in
            (0..self.blocks.slots() / super::run_page::PAGE_SLOTS).flat_map(|page| self.blocks.runs(page))
        {
            for hash in hashes {
                let mut encoded = Vec::new();
                run.encode(&[*hash], &mut encoded);
                blocks.push(encoded);
            }
        }
        blocks.sort_unstable();
        blocks
    }

    #[inline]
    fn find(&self, hash: u64, namespace: NamespaceId) -> Option<u32> {
        self.index_for(hash).find(hash, |slot| self.holds(slot, hash, namespace))
    }

    /// The first slot that the index has for this hash. It may hold another block.
    #[inline]
    fn candidate(&self, hash: u64) -> Option<u32> {
        self.index_for(hash).find(hash, |_| true)
    }

    #[inline]
    fn holds(&self, slot: u32, hash: u64, namespace: NamespaceId) -> bool {
        self.blocks.hash(slot) == hash && is_in(self.blocks.run(slot), namespace)
    }

    #[inline]
    fn index_for(&self, hash: u64) -> &SlotIndex {
        &self.ranges[range_of(hash)]
    }
}

/// Whether a run has blocks of this namespace.
#[inline]
fn is_in(run: &BlockRun, namespace: NamespaceId) -> bool {
    run.namespace == namespace && !run.is_free()
}

/// Returns `run` with other tiers of a node. It is computed only if the last change was a different one.
#[inline]
fn changed<'a>(
    last: &'a mut (BlockRun, ReplicaBits, BlockRun),
    run: &BlockRun,
    node_number: u16,
    tiers: u8,
) -> &'a BlockRun {
    let change = ReplicaBits::new(node_number, tiers);
    if last.1 != change || last.0 != *run {
        *last = (run.clone(), change, run.with_tiers(node_number, tiers));
    }
    &last.2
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

/// Returns the hash of a block, which identifies it within its namespace, and determines its range and its position in
/// the index. All nodes must compute the same value, so the function is part of the protocol.
#[inline]
pub(super) fn hash(fingerprint: &Fingerprint) -> u64 {
    fingerprint.words[1] ^ u64::from(fingerprint.namespace.0).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

/// The fingerprint of a stored block. Its first word is not stored, and zero.
pub(super) fn stored_fingerprint(namespace: NamespaceId, stored: u64) -> Fingerprint {
    Fingerprint { namespace, words: [0, hash(&Fingerprint { namespace, words: [0, stored] })] }
}

/// The range of a block with this hash.
#[inline]
pub(super) fn range_of(hash: u64) -> usize {
    (hash >> 56) as usize
}

/// Returns the digest of one block. The digests of a node's blocks in a range are added up and compared between nodes,
/// so the function is part of the protocol.
#[inline]
pub(super) fn digest(hash: u64) -> u64 {
    let mixed = hash.rotate_left(32).wrapping_mul(0xd6e8_feb8_6659_fd93);
    let mixed = (mixed ^ (mixed >> 29)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    mixed ^ (mixed >> 32)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::super::block_array::CHUNK_SLOTS;
    use super::*;

    /// Hashes have few ranges and tags, so that index entries collide. Pairs of namespaces have the same hashes.
    fn fingerprint(number: u16) -> Fingerprint {
        let (namespace, shared) = (number / 100 % 2, u64::from(number - number / 100 % 2 * 100));
        let hash = (shared % 5) << 56
            | shared << 40
            | (shared % 3) << 32
            | u64::from((shared as u32).wrapping_mul(0x9e37_79b9));
        stored_fingerprint(NamespaceId(namespace.into()), hash)
    }

    fn number_of(hash: u64, run: &BlockRun) -> u16 {
        (hash >> 40) as u16 + run.namespace.0 as u16 * 100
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
        let count = CHUNK_SLOTS as u16 + 100;
        let mut table = BlockTable::default();
        for number in 0..count {
            table.change(&fingerprint(number), None, number % 3, 1, |_| 1);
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

    /// Chains that nodes add or remove. Some of the nodes share a bit of the node filter.
    fn changes() -> impl Strategy<Value = Vec<(Vec<u16>, u16, bool)>> {
        let node_number = (0_u16..4, 0_u16..3).prop_map(|(low, high)| low + high * 7_680);
        prop::collection::vec((chain(), node_number, prop::bool::weighted(0.6)), 1..16)
    }

    fn apply(table: &mut BlockTable, (chain, node_number, added): &(Vec<u16>, u16, bool)) {
        for batch in chain.chunks(PREFETCH_BLOCKS) {
            let hashes: Vec<u64> = batch.iter().map(|number| hash(&fingerprint(*number))).collect();
            for (number, slot) in batch.iter().zip(table.prefetch(&hashes)) {
                table.change(&fingerprint(*number), slot, *node_number, 1, |_| u8::from(*added));
            }
        }
    }

    #[test]
    fn the_node_filter_follows_changing_replicas() {
        let mut table = BlockTable::default();
        for node_number in 0..400 {
            apply(&mut table, &(vec![1, 2], node_number, true));
            assert!(table.blocks.pages_of(node_number).eq([0]));
            apply(&mut table, &(vec![1, 2], node_number, node_number == 0));
        }
        assert!(table.blocks.pages_of(0).eq([0]));
        assert!((0..400).flat_map(|node_number| table.blocks.pages_of(node_number)).count() < 10);
    }

    #[test]
    fn single_free_slots_are_reused() {
        let mut table = BlockTable::default();
        apply(&mut table, &((0..8_192).collect(), 0, true));
        for round in 0..20 {
            let scattered: Vec<u16> = (round..8_192).step_by(20).collect();
            [false, true].into_iter().for_each(|added| apply(&mut table, &(scattered.clone(), 0, added)));
        }
        assert!(table.blocks.slots() <= 8_192 + 512, "{} slots", table.blocks.slots());
    }

    proptest! {
        #[test]
        fn lookups_equal_a_model_for_any_block_order(changes in changes(), queried in chain()) {
            let (mut table, mut model) = (BlockTable::default(), BTreeMap::<u16, Vec<u16>>::new());
            for change @ (chain, node_number, added) in &changes {
                apply(&mut table, change);
                for number in chain {
                    let node_numbers = model.entry(*number).or_default();
                    node_numbers.retain(|known| known != node_number);
                    node_numbers.extend(added.then_some(node_number));
                    node_numbers.sort_unstable();
                }
            }
            let expected: Vec<Vec<u16>> =
                queried.iter().map(|number| model.get(number).cloned().unwrap_or_default()).collect();
            prop_assert_eq!(found(&table, &queried), expected);
            // The replicas of one node: first in one range through the index, then in all ranges through the pages.
            let (node_number, mut one_range) = (changes[0].1, [0; RANGES]);
            one_range[3] = 1;
            for wanted in [one_range, [1; RANGES]] {
                let replicas = table.replicas_of(node_number, &wanted);
                table.drop_replicas(node_number, &replicas, |_, change| assert_eq!((change.before, change.after), (1, 0)));
                for (_, node_numbers) in model.iter_mut().filter(|(number, _)| wanted[usize::from(*number % 5)] != 0) {
                    node_numbers.retain(|known| *known != node_number);
                }
                model.retain(|_, node_numbers| !node_numbers.is_empty());
                let mut visited = BTreeMap::new();
                for range in 0..RANGES {
                    table.for_each_in(range, |_, hash, run| {
                        let node_numbers = run.replicas().iter().map(|bits| bits.node_number()).collect::<Vec<_>>();
                        assert!(visited.insert(number_of(hash, run), node_numbers).is_none());
                    });
                }
                prop_assert_eq!((table.blocks.len(), &visited), (model.len(), &model));
            }
        }

        #[test]
        fn snapshots_of_several_pages_exclude_later_changes(before in changes(), after in changes()) {
            let (mut table, mut copy, mut bytes) = (BlockTable::default(), BlockTable::default(), Vec::new());
            before.iter().for_each(|change| apply(&mut table, change));
            let expected = table.canonical();
            table.blocks.begin_shadow_copy();
            for change in &after {
                apply(&mut table, change);
                table.blocks.write_shadow_copy(1, &mut bytes);
            }
            prop_assert!(!table.blocks.write_shadow_copy(u32::MAX, &mut bytes));
            let mut rest = &bytes[..];
            while !rest.is_empty() {
                let (run, hashes) = BlockRun::decode(&mut rest).unwrap();
                copy.restore(&run, hashes).unwrap();
            }
            prop_assert_eq!(copy.canonical(), expected);
            after.iter().for_each(|change| apply(&mut copy, change));
            prop_assert_eq!(copy.canonical(), table.canonical());
        }
    }
}
