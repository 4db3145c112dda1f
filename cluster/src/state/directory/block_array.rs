//! A directory group's blocks, in an array that grows without moving them.
//!
//! A slot holds a block hash. Blocks are in the order in which they were reported, so a chain's blocks are adjacent and share
//! one run for everything else (`run_page.rs`). The array grows by one chunk at a time, so that no command takes long. Slots
//! differ between a group's replicas, and must not influence any outcome.
//!
//! While a snapshot is being written, a page that it has not reached yet is preserved before it changes.

use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};

use hearth_proto::prefetch;

use super::block_run::BlockRun;
use super::free_slots::FreeSlots;
use super::run_page::{PAGE_SLOTS, RunPage};

/// Number of pages that are allocated together, one per bit in a node filter word.
const CHUNK_PAGES: usize = 64;
/// Slots that are allocated together.
pub(super) const CHUNK_SLOTS: usize = CHUNK_PAGES * PAGE_SLOTS;
/// Bits of a page's node filter. Nodes whose numbers are equal modulo this share a bit.
const FILTER_BITS: usize = 512;
/// Short gaps are filled once more than one in this many slots is free.
const SLOTS_PER_FREE_SLOT: usize = 32;

/// The blocks of a directory group. Slots are numbered from zero.
#[derive(Debug, Default)]
pub(super) struct BlockArray {
    chunks: Vec<BlockChunk>,
    /// Number of pages that have been used.
    page_count: usize,
    block_count: usize,
    /// Bytes used by all runs except the first on each page.
    run_bytes: isize,
    free: FreeSlots,
    /// Present while a snapshot is being written.
    shadow: Option<ShadowCopy>,
}

/// The slots and pages that are allocated together.
#[derive(Debug)]
struct BlockChunk {
    /// The hash in a free slot has no meaning.
    hashes: Box<[u64]>,
    pages: Box<[RunPage]>,
    /// For each node filter bit, the pages in which it is set: those that may have a replica on a node with that bit.
    node_filter: Box<[u64]>,
}

/// A run of blocks, as it lies in the array.
pub(super) struct StoredRun<'a> {
    pub(super) first_slot: u32,
    /// Each block's hash, in slot order.
    pub(super) hashes: &'a [u64],
    pub(super) run: &'a BlockRun,
}

/// The preserved blocks of a snapshot that is being written.
#[derive(Debug)]
pub(crate) struct ShadowCopy {
    /// Pages below this one have been written.
    next_page: AtomicUsize,
    /// For each page that existed when the snapshot started, its encoding at that time if it has changed since.
    saved: Vec<Option<Box<[u8]>>>,
}

impl BlockArray {
    /// Number of blocks with at least one replica.
    pub(super) fn len(&self) -> usize {
        self.block_count
    }

    /// Number of pages that are or were in use.
    pub(super) fn page_count(&self) -> usize {
        self.page_count
    }

    /// Number of slots that are or were in use.
    pub(super) fn slots(&self) -> usize {
        self.page_count * PAGE_SLOTS
    }

    /// Estimates the bytes that the blocks occupy: each block's share of a full page with one run, plus all further runs.
    /// Free slots do not count.
    pub(super) fn memory_bytes(&self) -> usize {
        let hash_bytes = PAGE_SLOTS * size_of::<u64>();
        let filter_bytes = FILTER_BITS / 8;
        let page_bytes = hash_bytes + size_of::<RunPage>() + size_of::<BlockRun>() + filter_bytes;
        self.block_count * page_bytes / PAGE_SLOTS + self.run_bytes as usize
    }

    /// The hash in a slot, if the slot exists.
    #[inline]
    pub(super) fn get(&self, slot: u32) -> Option<&u64> {
        let chunk = self.chunks.get(slot as usize / CHUNK_SLOTS)?;
        Some(&chunk.hashes[slot as usize % CHUNK_SLOTS])
    }

    /// The hash in a slot, which must exist.
    #[inline]
    pub(super) fn hash(&self, slot: u32) -> u64 {
        self.chunks[slot as usize / CHUNK_SLOTS].hashes[slot as usize % CHUNK_SLOTS]
    }

    /// The run of a slot, which must exist.
    #[inline]
    pub(super) fn run(&self, slot: u32) -> &BlockRun {
        self.page(page_of(slot)).run(offset_in_page(slot))
    }

    /// The slots that share the run of this slot.
    #[inline]
    pub(super) fn extent(&self, slot: u32) -> Range<usize> {
        let offsets = self.page(page_of(slot)).extent(offset_in_page(slot));
        let page_start = page_of(slot) * PAGE_SLOTS;
        page_start + offsets.start..page_start + offsets.end
    }

    /// Prefetches the hash in a slot, if the slot exists.
    #[inline]
    pub(super) fn prefetch_hash(&self, slot: u32) {
        if let Some(hash) = self.get(slot) {
            prefetch(hash);
        }
    }

    /// Prefetches the hash and the page of a slot, which must exist.
    #[inline]
    pub(super) fn prefetch_slot(&self, slot: u32) {
        self.prefetch_hash(slot);
        prefetch(self.page(page_of(slot)));
    }

    /// Prefetches the run of a slot. The slot should have been prefetched before.
    #[inline]
    pub(super) fn prefetch_run(&self, slot: u32) {
        self.page(page_of(slot)).prefetch_run(offset_in_page(slot));
    }

    /// Prefetches pages that the caller is about to scan. The runs of five evenly spaced slots in each page are prefetched
    /// too, as a sample of the page's run list.
    pub(super) fn prefetch_pages(&self, pages: &[usize]) {
        // The address of a run is read from its page, so all pages are requested first.
        for page in pages {
            prefetch(self.page(*page));
        }
        for page in pages {
            for offset in (0..PAGE_SLOTS).step_by(63) {
                self.page(*page).prefetch_run(offset);
            }
        }
    }

    /// The runs of a page that are not free.
    pub(super) fn runs(&self, page: usize) -> impl Iterator<Item = StoredRun<'_>> {
        let page_start = page * PAGE_SLOTS;
        let page_hashes = &self.chunks[page / CHUNK_PAGES].hashes[page_start % CHUNK_SLOTS..];
        let used_runs = self.page(page).runs().filter(|(_, run)| !run.is_free());
        used_runs.map(move |(offsets, run)| StoredRun {
            first_slot: (page_start + offsets.start) as u32,
            hashes: &page_hashes[offsets],
            run,
        })
    }

    /// The numbers of the pages that may have replicas on a node, in ascending order. The result includes every such page,
    /// but also others: nodes share filter bits, and a removal does not clear its bit.
    pub(super) fn pages_of(&self, node_number: u16) -> impl Iterator<Item = usize> {
        self.chunks.iter().enumerate().flat_map(move |(chunk_number, chunk)| {
            let pages_in_chunk = set_bits(chunk.node_filter[filter_bit(node_number)]);
            pages_in_chunk.map(move |page| chunk_number * CHUNK_PAGES + page)
        })
    }

    /// Stores a block, and returns its slot.
    pub(super) fn insert(&mut self, hash: u64, run: &BlockRun) -> u32 {
        let slot = self.take_free_slot();
        debug_assert!(self.run(slot).is_free(), "a new block must not overwrite another one");

        self.set_run(slot, run);
        self.chunks[slot as usize / CHUNK_SLOTS].hashes[slot as usize % CHUNK_SLOTS] = hash;
        self.block_count += 1;
        for bits in run.replicas() {
            self.add_to_filter(slot, bits.node_number());
        }
        slot
    }

    /// Replaces a block's run with one that differs in one node's tiers. If the new run has no replicas, the block is removed
    /// and its slot becomes free.
    pub(super) fn update(&mut self, slot: u32, run: &BlockRun, node_number: u16) {
        self.set_run(slot, run);
        if run.is_free() {
            self.block_count -= 1;
            let gap_slots = self.extent(slot).len();
            self.free.add_gap(page_of(slot), gap_slots);
        } else {
            self.add_to_filter(slot, node_number);
        }
    }

    /// Takes a free slot for a new block, and adds a page if no gap is suitable. Short gaps are used only while many
    /// slots are free, because they split a chain into many runs.
    #[inline]
    fn take_free_slot(&mut self) -> u32 {
        loop {
            let free_slots = self.slots() - self.block_count;
            let uses_short_gaps = free_slots * SLOTS_PER_FREE_SLOT > self.slots();
            let chunks = &self.chunks;
            match self
                .free
                .take(uses_short_gaps, |page| &chunks[page / CHUNK_PAGES].pages[page % CHUNK_PAGES])
            {
                Some(slot) => return slot,
                None => self.add_page(),
            }
        }
    }

    /// Starts using the next page, and allocates a chunk for it if necessary.
    fn add_page(&mut self) {
        assert!(self.slots() + PAGE_SLOTS < u32::MAX as usize, "a directory group holds under 2^32 blocks");
        if self.page_count == self.chunks.len() * CHUNK_PAGES {
            self.chunks.push(BlockChunk {
                hashes: vec![0; CHUNK_SLOTS].into(),
                pages: vec![RunPage::default(); CHUNK_PAGES].into(),
                node_filter: vec![0; FILTER_BITS].into(),
            });
        }
        self.free.add_gap(self.page_count, PAGE_SLOTS);
        self.page_count += 1;
    }

    #[inline]
    fn page(&self, page: usize) -> &RunPage {
        &self.chunks[page / CHUNK_PAGES].pages[page % CHUNK_PAGES]
    }

    /// Gives a slot another run. Every change of a block calls this first, so that a snapshot keeps the old content.
    #[inline]
    fn set_run(&mut self, slot: u32, run: &BlockRun) {
        let page_number = page_of(slot);
        if self.shadow.is_some() {
            self.preserve(page_number);
        }
        let page = &mut self.chunks[page_number / CHUNK_PAGES].pages[page_number % CHUNK_PAGES];
        self.run_bytes += page.set(offset_in_page(slot), run);
    }

    /// Records that the page of `slot` may have a replica on a node. The record is a bit in the node filter, with which
    /// [`Self::pages_of`] finds a node's pages without reading all pages.
    #[inline]
    fn add_to_filter(&mut self, slot: u32, node_number: u16) {
        let chunk = &mut self.chunks[slot as usize / CHUNK_SLOTS];
        let page_in_chunk = page_of(slot) % CHUNK_PAGES;
        let page_mask = 1 << page_in_chunk;
        let pages_of_node = &mut chunk.node_filter[filter_bit(node_number)];
        if *pages_of_node & page_mask != 0 {
            return;
        }
        *pages_of_node |= page_mask;

        // The removal of a replica leaves its bit in the filter set. The page's filter is therefore computed again from
        // time to time, before such stale bits can become the majority.
        let page = &mut chunk.pages[page_in_chunk];
        page.filter_additions += 1;
        if usize::from(page.filter_additions) > page.runs().len() + 4 {
            chunk.recompute_filter(page_in_chunk);
        }
    }

    /// Starts a snapshot of the current blocks, without copying any yet. From now on, a page that the snapshot has not
    /// written is saved before its first change.
    pub(super) fn begin_shadow_copy(&mut self) {
        self.shadow = Some(ShadowCopy { next_page: AtomicUsize::new(0), saved: vec![None; self.page_count] });
    }

    /// Ends the snapshot, whether it was written or not. Returns the saved pages, so that the caller can free them
    /// outside its lock.
    pub(super) fn end_shadow_copy(&mut self) -> Option<ShadowCopy> {
        self.shadow.take()
    }

    /// Appends the blocks in the snapshot's next pages to `out`, as they were when the snapshot started. One call covers
    /// `slots_max` slots, rounded up to whole pages. Returns whether pages remain.
    pub(super) fn write_shadow_copy(&self, slots_max: u32, out: &mut Vec<u8>) -> bool {
        let Some(shadow) = &self.shadow else { return false };
        let first_page = shadow.next_page.load(Ordering::Relaxed);
        let pages_max = (slots_max as usize).div_ceil(PAGE_SLOTS);
        let end_page = shadow.saved.len().min(first_page + pages_max);
        for page in first_page..end_page {
            match &shadow.saved[page] {
                Some(saved) => out.extend_from_slice(saved),
                None => self.encode(page, out),
            }
        }

        // Relaxed ordering is sufficient: only `preserve` depends on the value, and it has exclusive access to the
        // array.
        shadow.next_page.store(end_page, Ordering::Relaxed);
        end_page < shadow.saved.len()
    }

    /// Saves the encoding of a page that is about to change, if the snapshot in progress still needs its old content.
    fn preserve(&mut self, page: usize) {
        let Some(shadow) = &self.shadow else { return };
        let is_written = page < shadow.next_page.load(Ordering::Relaxed);
        let is_newer_than_snapshot = page >= shadow.saved.len();
        if is_written || is_newer_than_snapshot || shadow.saved[page].is_some() {
            return;
        }

        // This is an estimate: eight bytes for each block's hash, and two for its share of a run.
        let mut bytes = Vec::with_capacity(PAGE_SLOTS * 10);
        self.encode(page, &mut bytes);
        if let Some(shadow) = &mut self.shadow {
            shadow.saved[page] = Some(bytes.into());
        }
    }

    /// Appends a page's blocks in the snapshot encoding.
    fn encode(&self, page: usize, out: &mut Vec<u8>) {
        for StoredRun { hashes, run, .. } in self.runs(page) {
            run.encode(hashes, out);
        }
    }
}

impl BlockChunk {
    /// Sets the node filter of a page to exactly the nodes that have replicas in it.
    fn recompute_filter(&mut self, page_in_chunk: usize) {
        let page_mask = 1 << page_in_chunk;
        for pages in &mut self.node_filter {
            *pages &= !page_mask;
        }

        let page = &mut self.pages[page_in_chunk];
        page.filter_additions = 0;
        for (_, run) in page.runs() {
            for bits in run.replicas() {
                self.node_filter[filter_bit(bits.node_number())] |= page_mask;
            }
        }
    }
}

#[inline]
fn page_of(slot: u32) -> usize {
    slot as usize / PAGE_SLOTS
}

#[inline]
fn offset_in_page(slot: u32) -> usize {
    slot as usize % PAGE_SLOTS
}

/// The bit of the node filter that stands for a node.
#[inline]
fn filter_bit(node_number: u16) -> usize {
    usize::from(node_number) % FILTER_BITS
}

/// The numbers of the bits that are set in a word, in ascending order.
fn set_bits(mut word: u64) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        if word == 0 {
            return None;
        }
        let lowest_bit = word.trailing_zeros() as usize;
        word &= !(1 << lowest_bit);
        Some(lowest_bit)
    })
}
