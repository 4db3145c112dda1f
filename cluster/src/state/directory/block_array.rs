//! The blocks of a directory group, in an array that grows without moving them.
//!
//! A slot holds the hash of a block. Blocks are in the order in which they were reported, so the blocks of a chain are
//! adjacent and share one run for everything else (`run_page.rs`). The array grows by one chunk at a time, so that no
//! command takes long. Slots differ between the replicas of a group, and must not influence any outcome.
//!
//! While a snapshot is being written, a page that it has not reached yet is preserved before it changes.

use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};

use hearth_proto::prefetch;

use super::block_run::BlockRun;
use super::free_slots::FreeSlots;
use super::run_page::{PAGE_SLOTS, RunPage};

/// Pages that are allocated together, one for each bit of a word of the node filter.
const CHUNK_PAGES: usize = 64;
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
    pages: usize,
    blocks: usize,
    /// Bytes of all runs beyond the first of each page.
    run_bytes: isize,
    free: FreeSlots,
    shadow: Option<ShadowCopy>,
}

#[derive(Debug)]
struct BlockChunk {
    /// The hash in a free slot has no meaning.
    hashes: Box<[u64]>,
    pages: Box<[RunPage]>,
    /// For each bit of the node filter, the pages in which it is set: those that may have a replica of such a node.
    node_filter: Box<[u64]>,
}

/// The preserved blocks of a snapshot that is being written.
#[derive(Debug)]
pub(crate) struct ShadowCopy {
    /// Pages below this one have been written.
    from: AtomicUsize,
    /// For each page that existed when the snapshot began, its encoding at that time if it has changed since.
    saved: Vec<Option<Box<[u8]>>>,
}

impl BlockArray {
    /// Number of blocks with at least one replica.
    pub(super) fn len(&self) -> usize {
        self.blocks
    }

    /// Number of slots that are or were in use.
    pub(super) fn slots(&self) -> usize {
        self.pages * PAGE_SLOTS
    }

    /// Bytes that the blocks occupy, without free slots.
    pub(super) fn memory_bytes(&self) -> usize {
        let page_bytes = PAGE_SLOTS * 8 + size_of::<RunPage>() + size_of::<BlockRun>() + FILTER_BITS / 8;
        self.blocks * page_bytes / PAGE_SLOTS + self.run_bytes as usize
    }

    /// The hash in a slot, if the slot exists.
    #[inline]
    pub(super) fn get(&self, slot: u32) -> Option<&u64> {
        self.chunks.get(slot as usize / CHUNK_SLOTS).map(|chunk| &chunk.hashes[slot as usize % CHUNK_SLOTS])
    }

    #[inline]
    pub(super) fn hash(&self, slot: u32) -> u64 {
        self.chunks[slot as usize / CHUNK_SLOTS].hashes[slot as usize % CHUNK_SLOTS]
    }

    #[inline]
    pub(super) fn run(&self, slot: u32) -> &BlockRun {
        self.page(slot as usize / PAGE_SLOTS).run(slot as usize % PAGE_SLOTS)
    }

    /// The slots that share the run of this slot.
    #[inline]
    pub(super) fn extent(&self, slot: u32) -> Range<usize> {
        let at = slot as usize % PAGE_SLOTS;
        let (first, extent) = (slot as usize - at, self.page(slot as usize / PAGE_SLOTS).extent(at));
        first + extent.start..first + extent.end
    }

    /// Prefetches the hash and the page of a slot.
    #[inline]
    pub(super) fn prefetch_slot(&self, slot: u32) {
        self.get(slot).into_iter().for_each(prefetch);
        prefetch(self.page(slot as usize / PAGE_SLOTS));
    }

    /// Prefetches the run of a slot. The slot should have been prefetched before.
    #[inline]
    pub(super) fn prefetch_run(&self, slot: u32) {
        self.page(slot as usize / PAGE_SLOTS).prefetch_run(slot as usize % PAGE_SLOTS);
    }

    /// Prefetches pages with their first runs.
    pub(super) fn prefetch_pages(&self, pages: &[usize]) {
        pages.iter().for_each(|page| prefetch(self.page(*page)));
        for page in pages {
            (0..PAGE_SLOTS).step_by(63).for_each(|at| self.page(*page).prefetch_run(at));
        }
    }

    /// The runs of a page that are not free, each with its first slot and the hashes of its blocks.
    pub(super) fn runs(&self, page: usize) -> impl Iterator<Item = (u32, &[u64], &BlockRun)> {
        let hashes = &self.chunks[page / CHUNK_PAGES].hashes[page % CHUNK_PAGES * PAGE_SLOTS..];
        let runs = self.page(page).runs().filter(|(_, run)| !run.is_free());
        runs.map(move |(slots, run)| ((page * PAGE_SLOTS + slots.start) as u32, &hashes[slots], run))
    }

    /// The pages that may have replicas of a node.
    pub(super) fn pages_of(&self, node_number: u16) -> impl Iterator<Item = usize> {
        self.chunks.iter().enumerate().flat_map(move |(number, chunk)| {
            let mut bits = chunk.node_filter[usize::from(node_number) % FILTER_BITS];
            std::iter::from_fn(move || {
                let page = (bits != 0).then(|| number * CHUNK_PAGES + bits.trailing_zeros() as usize)?;
                bits &= bits - 1;
                Some(page)
            })
        })
    }

    /// Stores a block, and returns its slot.
    pub(super) fn insert(&mut self, hash: u64, run: &BlockRun) -> u32 {
        let slot = loop {
            let uses_short_gaps = (self.slots() - self.blocks) * SLOTS_PER_FREE_SLOT > self.slots();
            let page = |page: usize| &self.chunks[page / CHUNK_PAGES].pages[page % CHUNK_PAGES];
            match self.free.take(uses_short_gaps, page) {
                Some(slot) => break slot,
                None => self.add_page(),
            }
        };
        self.set_run(slot, run);
        self.chunks[slot as usize / CHUNK_SLOTS].hashes[slot as usize % CHUNK_SLOTS] = hash;
        self.blocks += 1;
        run.replicas().iter().for_each(|bits| self.add_to_filter(slot, bits.node_number()));
        slot
    }

    /// Replaces the run of a block by one that differs in the tiers of one node. A free run frees the slot.
    pub(super) fn update(&mut self, slot: u32, run: &BlockRun, node_number: u16) {
        self.set_run(slot, run);
        if run.is_free() {
            self.blocks -= 1;
            self.free.add_gap(slot as usize / PAGE_SLOTS, self.extent(slot).len());
        } else {
            self.add_to_filter(slot, node_number);
        }
    }

    fn add_page(&mut self) {
        assert!(self.slots() + PAGE_SLOTS < u32::MAX as usize, "a directory group holds under 2^32 blocks");
        if self.pages == self.chunks.len() * CHUNK_PAGES {
            self.chunks.push(BlockChunk {
                hashes: vec![0; CHUNK_SLOTS].into(),
                pages: vec![RunPage::default(); CHUNK_PAGES].into(),
                node_filter: vec![0; FILTER_BITS].into(),
            });
        }
        self.free.add_gap(self.pages, PAGE_SLOTS);
        self.pages += 1;
    }

    #[inline]
    fn page(&self, page: usize) -> &RunPage {
        &self.chunks[page / CHUNK_PAGES].pages[page % CHUNK_PAGES]
    }

    #[inline]
    fn set_run(&mut self, slot: u32, run: &BlockRun) {
        let page = slot as usize / PAGE_SLOTS;
        if self.shadow.is_some() {
            self.preserve(page);
        }
        let page = &mut self.chunks[page / CHUNK_PAGES].pages[page % CHUNK_PAGES];
        self.run_bytes += page.set(slot as usize % PAGE_SLOTS, run);
    }

    #[inline]
    fn add_to_filter(&mut self, slot: u32, node_number: u16) {
        let (chunk, at) =
            (&mut self.chunks[slot as usize / CHUNK_SLOTS], slot as usize % CHUNK_SLOTS / PAGE_SLOTS);
        let (word, page) =
            (&mut chunk.node_filter[usize::from(node_number) % FILTER_BITS], &mut chunk.pages[at]);
        if *word & 1 << at != 0 {
            return;
        }
        *word |= 1 << at;
        page.filter_additions += 1;
        // Removals leave their bits set. The filter is computed again before such bits can become the majority.
        if usize::from(page.filter_additions) > page.runs().len() + 4 {
            page.filter_additions = 0;
            chunk.node_filter.iter_mut().for_each(|word| *word &= !(1 << at));
            for bits in page.runs().flat_map(|(_, run)| run.replicas()) {
                chunk.node_filter[usize::from(bits.node_number()) % FILTER_BITS] |= 1 << at;
            }
        }
    }

    /// Begins a snapshot of the current blocks.
    pub(super) fn begin_shadow_copy(&mut self) {
        self.shadow = Some(ShadowCopy { from: AtomicUsize::new(0), saved: vec![None; self.pages] });
    }

    /// Ends the snapshot, whether it was written or not.
    pub(super) fn end_shadow_copy(&mut self) -> Option<ShadowCopy> {
        self.shadow.take()
    }

    /// Appends the next slots of the snapshot: `slots_max`, rounded up to whole pages. Returns false if there are no
    /// more.
    pub(super) fn write_shadow_copy(&self, slots_max: u32, out: &mut Vec<u8>) -> bool {
        let Some(shadow) = &self.shadow else { return false };
        let from = shadow.from.load(Ordering::Relaxed);
        let to = shadow.saved.len().min(from + (slots_max as usize).div_ceil(PAGE_SLOTS));
        for page in from..to {
            match &shadow.saved[page] {
                Some(saved) => out.extend_from_slice(saved),
                None => self.encode(page, out),
            }
        }
        // Relaxed ordering is sufficient: only `preserve` depends on the value, and it has exclusive access to the
        // array.
        shadow.from.store(to, Ordering::Relaxed);
        to < shadow.saved.len()
    }

    /// Preserves a page before it changes, if the snapshot has not reached it yet.
    fn preserve(&mut self, page: usize) {
        let Some(shadow) = &self.shadow else { return };
        if page < shadow.from.load(Ordering::Relaxed) || shadow.saved.get(page) != Some(&None) {
            return;
        }
        let mut bytes = Vec::with_capacity(PAGE_SLOTS * 10);
        self.encode(page, &mut bytes);
        if let Some(shadow) = &mut self.shadow {
            shadow.saved[page] = Some(bytes.into());
        }
    }

    fn encode(&self, page: usize, out: &mut Vec<u8>) {
        self.runs(page).for_each(|(_, hashes, run)| run.encode(hashes, out));
    }
}
