//! All blocks in a directory group with their replicas, and the index that finds them.
//!
//! A block's hash selects one of 256 ranges, each with its own index. The operations on a range are therefore short: growing
//! its index, and comparing or dropping a node's replicas. A chain lookup needs few indexes, because a chain's blocks are
//! adjacent in the array.

use hearth_proto::{Fingerprint, NamespaceId, prefetch};
use smallvec::SmallVec;

use super::block_array::{BlockArray, StoredRun};
use super::block_run::{BlockRun, ReplicaBits};
use super::slot_index::{ENTRY_TENTHS_OF_BYTES, SlotIndex};
use crate::state::record::RecordError;

/// Hash ranges of a directory group.
pub(super) const RANGES: usize = 256;
/// Number of chain parts that are searched concurrently, so that the processor fetches their memory in parallel.
const CHAIN_CURSORS: usize = 32;
/// Distance, in blocks of a chain, at which memory is prefetched.
const PREFETCH_DISTANCE: i32 = 32;
/// Hashes in one cache line of the array.
const HASHES_PER_CACHE_LINE: usize = 8;
/// Blocks whose memory is prefetched together.
pub(super) const PREFETCH_BLOCKS: usize = 32;
/// Reading a page takes about as long as reading this many blocks in the order of an index.
const PAGE_COST_BLOCKS: usize = 8;

/// The blocks, and an index for each range.
#[derive(Debug)]
pub(super) struct BlockTable {
    /// The index of each range.
    indexes: Box<[SlotIndex]>,
    pub(super) blocks: BlockArray,
    last_change: RunChangeCache,
}

/// The last run change, with its result. The next block in a chain usually repeats it.
#[derive(Debug)]
struct RunChangeCache {
    run: BlockRun,
    /// The node that was changed, with its new tiers.
    replica: ReplicaBits,
    result: BlockRun,
}

/// The replicas that one node has of the block in a slot.
#[derive(Clone, Copy, Debug)]
pub(super) struct SlotReplica {
    pub(super) slot: u32,
    pub(super) hash: u64,
    /// A bit for each tier.
    pub(super) tiers: u8,
}

/// A change to one node's replicas of a block: the tiers before and after.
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
            indexes: (0..=u8::MAX).map(SlotIndex::new).collect(),
            blocks: BlockArray::default(),
            last_change: RunChangeCache {
                run: BlockRun::FREE,
                replica: ReplicaBits::new(0, 0),
                result: BlockRun::FREE,
            },
        }
    }
}

impl BlockTable {
    /// Bytes that the blocks and their index entries occupy.
    pub(super) fn memory_bytes(&self) -> usize {
        let index_bytes = self.blocks.len() * ENTRY_TENTHS_OF_BYTES / 10;
        self.blocks.memory_bytes() + index_bytes
    }

    /// Looks up a chain's blocks, and calls `visit` for each in the order of `fingerprints`.
    ///
    /// `visit` receives the block's hash range number, and the block's replicas ordered by node number. A block that is not
    /// stored has no replicas.
    #[inline]
    pub(super) fn find_each(
        &self,
        fingerprints: &[Fingerprint],
        mut visit: impl FnMut(usize, &[ReplicaBits]),
    ) {
        let mut slots = SmallVec::<[Option<u32>; CHAIN_CURSORS]>::from_elem(None, fingerprints.len());
        self.find_slots(fingerprints, &mut slots);
        let probable_runs = self.runs_of(&slots);

        for (fingerprint, probable_run) in fingerprints.iter().zip(probable_runs) {
            let run = match probable_run {
                // The fast search compares only hashes. It may find a freed slot, which keeps its old hash, or a block
                // of another namespace. The exact search then decides.
                Some(run) if !is_in_namespace(run, fingerprint.namespace) => self.run(fingerprint),
                run => run,
            };
            let replicas = run.map(BlockRun::replicas).unwrap_or_default();
            visit(range_of(hash(fingerprint)), replicas);
        }
    }

    /// Returns each slot's run, or `None` where `slots` has no slot, and prefetches these runs. A chain's adjacent slots
    /// usually share a run, which is then not searched again for each of them.
    #[inline]
    fn runs_of(&self, slots: &[Option<u32>]) -> Vec<Option<&BlockRun>> {
        let mut runs = vec![None; slots.len()];
        let mut current_run = None;
        // Slots that are known to belong to the current run.
        let mut current_extent = 0..0;
        let mut previous_slot = u32::MAX;
        for (slot, run_of_slot) in slots.iter().zip(&mut runs) {
            let Some(slot) = *slot else { continue };
            if !current_extent.contains(&(slot as usize)) {
                let run = self.blocks.run(slot);
                prefetch(run);
                current_run = Some(run);
                // The extent of a run is only worth computing for adjacent slots.
                let is_adjacent = slot.abs_diff(previous_slot) == 1;
                current_extent = if is_adjacent { self.blocks.extent(slot) } else { 0..0 };
            }
            *run_of_slot = current_run;
            previous_slot = slot;
        }
        runs
    }

    /// Prefetches the runs of the slots. A slot that is adjacent to its predecessor is skipped, because it usually has
    /// the same run.
    #[inline]
    fn prefetch_runs(&self, slots: &[Option<u32>]) {
        let mut previous_slot = u32::MAX;
        for slot in slots.iter().flatten() {
            if slot.abs_diff(previous_slot) > 1 {
                self.blocks.prefetch_run(*slot);
            }
            previous_slot = *slot;
        }
    }

    /// Writes the slot that has each fingerprint's hash into `slots`, or `None` if there is no such slot. Only hashes are
    /// compared, so the caller must check that the slot is not free and has a block in the right namespace.
    ///
    /// Several cursors search parts of the chain in turn, so that the memory for one cursor is fetched while the others
    /// advance.
    fn find_slots(&self, fingerprints: &[Fingerprint], slots: &mut [Option<u32>]) {
        let blocks_per_cursor = fingerprints.len().div_ceil(CHAIN_CURSORS).max(1);
        let mut cursors: SmallVec<[ChainCursor<'_>; CHAIN_CURSORS]> = fingerprints
            .chunks(blocks_per_cursor)
            .zip(slots.chunks_mut(blocks_per_cursor))
            .map(|(fingerprints, slots)| ChainCursor::new(fingerprints, slots))
            .collect();

        while !cursors.is_empty() {
            for cursor in &mut cursors {
                self.advance(cursor);
            }
            cursors.retain(|cursor| cursor.fingerprint().is_some());
        }
    }

    /// Finds the slots for a cursor's next blocks, until its part of the chain ends or the search needs memory that was not
    /// prefetched. In that case it prefetches the memory and returns, so that other cursors run while the memory arrives.
    ///
    /// A block is first expected next to the previous block. If it is not there, the index supplies a candidate slot,
    /// whose hash is then compared. The cursor's [`LookupStage`] records at which of these steps the next call continues.
    #[inline]
    fn advance(&self, cursor: &mut ChainCursor<'_>) {
        while let Some(fingerprint) = cursor.fingerprint() {
            let block_hash = hash(fingerprint);
            let slot = match cursor.stage {
                LookupStage::ExpectedSlot => {
                    if self.blocks.get(cursor.expected_slot) != Some(&block_hash) {
                        self.prefetch_index(block_hash);
                        cursor.stage = LookupStage::Index;
                        return;
                    }
                    Some(cursor.expected_slot)
                }
                LookupStage::Index => {
                    if let Some(slot) = self.candidate(block_hash) {
                        self.blocks.prefetch_slot(slot);
                        cursor.stage = LookupStage::Candidate(slot);
                        return;
                    }
                    None
                }
                LookupStage::Candidate(slot) if self.blocks.hash(slot) == block_hash => Some(slot),
                // Another block has the same tag in the index.
                LookupStage::Candidate(_) => self.find(block_hash, fingerprint.namespace),
            };

            let was_expected = cursor.expects_slot();
            cursor.record_slot(slot);

            if !cursor.expects_slot() {
                // The slot of the next block cannot be predicted, so the index is needed.
                if let Some(next_fingerprint) = cursor.fingerprint() {
                    self.prefetch_index(hash(next_fingerprint));
                }
                return;
            }
            // The next block is expected in a neighbouring slot, so the hashes of the slots ahead are prefetched.
            if !was_expected {
                // A series of adjacent slots starts, none of which is prefetched yet.
                for distance in (0..PREFETCH_DISTANCE).step_by(HASHES_PER_CACHE_LINE) {
                    self.blocks.prefetch_hash(cursor.slot_ahead(distance));
                }
                return;
            }
            self.blocks.prefetch_hash(cursor.slot_ahead(PREFETCH_DISTANCE));
        }
    }

    #[inline]
    fn prefetch_index(&self, hash: u64) {
        self.index_for(hash).prefetch(hash);
    }

    /// Prefetches the index entries, slots and runs of blocks that are about to change, so that their cache misses overlap.
    /// Returns each block's probable slot, as a hint for [`Self::change`].
    pub(super) fn prefetch(&self, hashes: &[u64]) -> SmallVec<[Option<u32>; PREFETCH_BLOCKS]> {
        // Each pass reads what the previous one has prefetched: the index leads to the slot, and the slot to the run.
        for hash in hashes {
            self.prefetch_index(*hash);
        }
        let mut slots = SmallVec::with_capacity(hashes.len());
        for hash in hashes {
            let candidate = self.candidate(*hash);
            if let Some(slot) = candidate {
                self.blocks.prefetch_slot(slot);
            }
            slots.push(candidate);
        }
        self.prefetch_runs(&slots);
        slots
    }

    /// The run of a block, if the block is stored.
    pub(super) fn run(&self, fingerprint: &Fingerprint) -> Option<&BlockRun> {
        let slot = self.find(hash(fingerprint), fingerprint.namespace)?;
        Some(self.blocks.run(slot))
    }

    /// Changes the tiers on which a node has a block, and returns the tiers before and after the change. A block is added
    /// with its first replica, and removed with its last one.
    ///
    /// `new_tiers` receives the node's current tier bits and returns the new ones. `probable_slot` is a hint from
    /// [`Self::prefetch`], which may be wrong. `payload_len` is used only for a new block.
    #[inline]
    pub(super) fn change(
        &mut self,
        fingerprint: &Fingerprint,
        probable_slot: Option<u32>,
        node_number: u16,
        payload_len: u32,
        new_tiers: impl FnOnce(u8) -> u8,
    ) -> TierChange {
        let hash = hash(fingerprint);
        let namespace = fingerprint.namespace;
        let existing_slot = match probable_slot {
            Some(slot) if self.holds(slot, hash, namespace) => Some(slot),
            _ => self.find(hash, namespace),
        };
        if let Some(slot) = existing_slot {
            return self.change_at(slot, node_number, new_tiers);
        }

        let after = new_tiers(0);
        if after != 0 {
            let run =
                self.last_change.with_tiers(&BlockRun::empty(namespace, payload_len), node_number, after);
            let slot = self.blocks.insert(hash, run);
            self.indexes[range_of(hash)].insert(hash, slot, &self.blocks);
        }
        TierChange { before: 0, after, payload_len }
    }

    /// Changes the tiers on which a node stores the block in a slot. A block that loses its last replica is removed.
    #[inline]
    fn change_at(&mut self, slot: u32, node_number: u16, new_tiers: impl FnOnce(u8) -> u8) -> TierChange {
        let run = self.blocks.run(slot);
        let before = run.tiers_of(node_number);
        let change = TierChange { before, after: new_tiers(before), payload_len: run.payload_len };
        if change.after == change.before {
            return change;
        }

        let new_run = self.last_change.with_tiers(run, node_number, change.after);
        if new_run.is_free() {
            let hash = self.blocks.hash(slot);
            self.indexes[range_of(hash)].remove(hash, slot);
        }
        self.blocks.update(slot, new_run, node_number);
        change
    }

    /// Returns a node's replicas in some hash ranges and on some tiers, in arbitrary order. For each range, `tiers_by_range`
    /// has the bits for the wanted tiers; zero skips the range.
    ///
    /// The search reads either the pages that may have replicas on the node, or all blocks in the wanted ranges through their
    /// indexes, whichever is estimated to be faster.
    pub(super) fn replicas_of(&self, node_number: u16, tiers_by_range: &[u8; RANGES]) -> Vec<SlotReplica> {
        // Reading this many pages takes as long as reading all blocks in the ranges through their indexes.
        let range_count = tiers_by_range.iter().filter(|tiers| **tiers != 0).count();
        let break_even_pages = (range_count * self.blocks.len()).div_ceil(RANGES * PAGE_COST_BLOCKS);

        let pages: Vec<usize> = self.blocks.pages_of(node_number).take(break_even_pages).collect();
        if pages.len() < break_even_pages {
            self.replicas_from_pages(&pages, node_number, tiers_by_range)
        } else {
            self.replicas_from_indexes(node_number, tiers_by_range)
        }
    }

    /// Finds the replicas for [`Self::replicas_of`] among all blocks in the selected ranges.
    fn replicas_from_indexes(&self, node_number: u16, tiers_by_range: &[u8; RANGES]) -> Vec<SlotReplica> {
        let mut replicas = Vec::new();
        for (range, wanted_tiers) in tiers_by_range.iter().enumerate() {
            if *wanted_tiers == 0 {
                continue;
            }
            self.for_each_in(range, |slot, hash, run| {
                let tiers = run.tiers_of(node_number) & wanted_tiers;
                if tiers != 0 {
                    replicas.push(SlotReplica { slot, hash, tiers });
                }
            });
        }
        replicas
    }

    /// Finds the replicas for [`Self::replicas_of`] in `pages`, which must include all pages with replicas of the node.
    fn replicas_from_pages(
        &self,
        pages: &[usize],
        node_number: u16,
        tiers_by_range: &[u8; RANGES],
    ) -> Vec<SlotReplica> {
        let tiers_of_any_range = tiers_by_range.iter().fold(0, |all, tiers| all | tiers);
        let mut replicas = Vec::new();
        for batch in pages.chunks(PREFETCH_BLOCKS) {
            self.blocks.prefetch_pages(batch);
            let runs = batch.iter().flat_map(|page| self.blocks.runs(*page));
            for StoredRun { first_slot, hashes, run } in runs {
                // A run without a replica of interest is skipped without reading its hashes.
                let node_tiers = run.tiers_of(node_number);
                if node_tiers & tiers_of_any_range == 0 {
                    continue;
                }
                for (&hash, slot) in hashes.iter().zip(first_slot..) {
                    let tiers = node_tiers & tiers_by_range[range_of(hash)];
                    if tiers != 0 {
                        replicas.push(SlotReplica { slot, hash, tiers });
                    }
                }
            }
        }
        replicas
    }

    /// Removes the tiers in `replicas` from a node's blocks, and removes each block that loses its last replica. The slots
    /// must come from [`Self::replicas_of`], with no change to the table since. Calls `on_dropped` with each block's hash and
    /// change, so that the caller can update the node's totals.
    pub(super) fn drop_replicas(
        &mut self,
        node_number: u16,
        replicas: &[SlotReplica],
        mut on_dropped: impl FnMut(u64, TierChange),
    ) {
        for batch in replicas.chunks(PREFETCH_BLOCKS) {
            // The runs are prefetched last, because their addresses are read from the pages of the slots.
            for replica in batch {
                self.blocks.prefetch_slot(replica.slot);
            }
            for replica in batch {
                self.prefetch_index(replica.hash);
            }
            for replica in batch {
                self.blocks.prefetch_run(replica.slot);
            }

            for replica in batch {
                let change = self.change_at(replica.slot, node_number, |before| before & !replica.tiers);
                on_dropped(replica.hash, change);
            }
        }
    }

    /// Calls `visit` for every block of a range, in arbitrary order, with its slot, hash and run.
    pub(super) fn for_each_in(&self, range: usize, mut visit: impl FnMut(u32, u64, &BlockRun)) {
        let mut slots = Vec::new();
        self.indexes[range].append_slots(&mut slots);
        for batch in slots.chunks(PREFETCH_BLOCKS) {
            for slot in batch {
                self.blocks.prefetch_slot(*slot);
            }
            for slot in batch {
                self.blocks.prefetch_run(*slot);
            }
            for slot in batch {
                visit(*slot, self.blocks.hash(*slot), self.blocks.run(*slot));
            }
        }
    }

    /// Restores the blocks of a run from a snapshot.
    pub(super) fn restore(&mut self, run: &BlockRun, hashes: &[[u8; 8]]) -> Result<(), RecordError> {
        for batch in hashes.chunks(PREFETCH_BLOCKS) {
            let hashes = batch.iter().map(|hash| u64::from_le_bytes(*hash));
            for hash in hashes.clone() {
                self.prefetch_index(hash);
            }
            for hash in hashes {
                if self.find(hash, run.namespace).is_some() {
                    return Err(RecordError("a block that exists twice"));
                }
                let slot = self.blocks.insert(hash, run);
                self.indexes[range_of(hash)].insert(hash, slot, &self.blocks);
            }
        }
        Ok(())
    }

    /// Returns the canonical bytes: every block as its own run in the snapshot encoding, sorted.
    #[cfg(any(test, feature = "sim"))]
    pub(super) fn canonical(&self) -> Vec<Vec<u8>> {
        let mut blocks = Vec::new();
        let runs = (0..self.blocks.page_count()).flat_map(|page| self.blocks.runs(page));
        for StoredRun { hashes, run, .. } in runs {
            for hash in hashes {
                let mut encoded = Vec::new();
                run.encode(&[*hash], &mut encoded);
                blocks.push(encoded);
            }
        }
        blocks.sort_unstable();
        blocks
    }

    /// The slot of a block, if the block is stored.
    #[inline]
    fn find(&self, hash: u64, namespace: NamespaceId) -> Option<u32> {
        self.index_for(hash).find(hash, |slot| self.holds(slot, hash, namespace))
    }

    /// The first slot that the index has for this hash. It may hold another block.
    #[inline]
    fn candidate(&self, hash: u64) -> Option<u32> {
        self.index_for(hash).find(hash, |_| true)
    }

    /// Whether a slot holds this block.
    #[inline]
    fn holds(&self, slot: u32, hash: u64, namespace: NamespaceId) -> bool {
        self.blocks.hash(slot) == hash && is_in_namespace(self.blocks.run(slot), namespace)
    }

    #[inline]
    fn index_for(&self, hash: u64) -> &SlotIndex {
        &self.indexes[range_of(hash)]
    }
}

/// Whether a run has blocks of this namespace.
#[inline]
fn is_in_namespace(run: &BlockRun, namespace: NamespaceId) -> bool {
    run.namespace == namespace && !run.is_free()
}

impl RunChangeCache {
    /// Returns `run` with a node's tiers replaced by `tiers`. The last result is cached, because a chain's blocks usually
    /// repeat the same change, and a long replica list would be allocated again for each of them.
    #[inline]
    fn with_tiers(&mut self, run: &BlockRun, node_number: u16, tiers: u8) -> &BlockRun {
        let replica = ReplicaBits::new(node_number, tiers);
        if self.replica != replica || self.run != *run {
            *self = Self { run: run.clone(), replica, result: run.with_tiers(node_number, tiers) };
        }
        &self.result
    }
}

/// Search for consecutive blocks of a chain. It expects the next block in a neighbouring slot, after or before the last
/// one, until that fails.
struct ChainCursor<'a> {
    fingerprints: &'a [Fingerprint],
    /// The result for each fingerprint.
    slots: &'a mut [Option<u32>],
    /// The position of the block that is searched next.
    position: usize,
    stage: LookupStage,
    /// The slot in which the next block is expected.
    expected_slot: u32,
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
        // No slot has the highest number, so the search for the first block continues in the index.
        Self {
            fingerprints,
            slots,
            position: 0,
            stage: LookupStage::ExpectedSlot,
            expected_slot: u32::MAX,
            step: 1,
        }
    }

    /// The block that is searched next; `None` at the end of the part.
    #[inline]
    fn fingerprint(&self) -> Option<&'a Fingerprint> {
        self.fingerprints.get(self.position)
    }

    /// The slot that is expected for the block `blocks` positions after the next one.
    #[inline]
    fn slot_ahead(&self, blocks: i32) -> u32 {
        self.expected_slot.wrapping_add_signed(blocks * self.step)
    }

    /// Whether the next block is expected in a particular slot.
    #[inline]
    fn expects_slot(&self) -> bool {
        matches!(self.stage, LookupStage::ExpectedSlot)
    }

    /// Records the current block's slot, or `None` if the block is not stored, and continues with the next block.
    ///
    /// The next block is expected in a neighbouring slot after two adjacent blocks, or after the part's first block.
    /// Otherwise it is searched in the index.
    #[inline]
    fn record_slot(&mut self, slot: Option<u32>) {
        let is_first_block = self.position == 0;
        self.slots[self.position] = slot;
        self.position += 1;
        let Some(slot) = slot else {
            self.stage = LookupStage::Index;
            return;
        };

        // The previous block is one step before the expected slot, so its other neighbour is two steps before it.
        let keeps_direction = slot == self.expected_slot;
        let reverses_direction = slot == self.expected_slot.wrapping_add_signed(-2 * self.step);
        if reverses_direction {
            self.step = -self.step;
        }
        self.expected_slot = slot.wrapping_add_signed(self.step);

        let is_predictable = keeps_direction || reverses_direction || is_first_block;
        self.stage = if is_predictable { LookupStage::ExpectedSlot } else { LookupStage::Index };
    }
}

/// Returns a block's hash, which identifies it within its namespace, and determines its range and its position in the index.
/// All nodes must compute the same value, so the function is part of the protocol.
#[inline]
pub(super) fn hash(fingerprint: &Fingerprint) -> u64 {
    fingerprint.words[1] ^ namespace_mask(fingerprint.namespace)
}

/// The bits that [`hash`] inverts for the blocks of a namespace, so that equal keys in different namespaces have
/// different hashes. The multiplier, 2^64 divided by the golden ratio, spreads the small id over all bits.
#[inline]
fn namespace_mask(namespace: NamespaceId) -> u64 {
    u64::from(namespace.0).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

/// Reconstructs a stored block's fingerprint from its hash, by undoing [`hash`]. The result's first word is zero, because the
/// directory does not store that word.
pub(super) fn stored_fingerprint(namespace: NamespaceId, hash: u64) -> Fingerprint {
    Fingerprint { namespace, words: [0, hash ^ namespace_mask(namespace)] }
}

/// The hash range to which a block belongs: the highest byte of its hash.
#[inline]
pub(super) fn range_of(hash: u64) -> usize {
    (hash >> 56) as usize
}

/// Returns one block's digest. A node's block digests in a range are added up and compared between nodes, so the function is
/// part of the protocol.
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
            for added in [false, true] {
                apply(&mut table, &(scattered.clone(), 0, added));
            }
        }
        assert!(table.blocks.slots() <= 8_192 + 512, "{} slots", table.blocks.slots());
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(hearth_seeds::cases(32, 256)))]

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
            for change in &before {
                apply(&mut table, change);
            }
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
            for change in &after {
                apply(&mut copy, change);
            }
            prop_assert_eq!(copy.canonical(), table.canonical());
        }
    }
}
