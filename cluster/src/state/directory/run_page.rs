//! The runs of 256 adjacent slots: a run-length encoding of everything about their blocks except the hashes.
//!
//! A slot's *offset* counts from the start of its page. A run's *position* counts the runs before it.

use std::ops::Range;

use hearth_proto::prefetch;

use super::block_run::BlockRun;

/// Slots in a page.
pub(super) const PAGE_SLOTS: usize = 256;

/// The runs of a page. They cover all its slots, and adjacent runs differ.
#[derive(Clone, Debug)]
#[repr(align(64))]
pub(super) struct RunPage {
    /// One bit for each slot at which a run starts.
    starts: [u64; PAGE_SLOTS / 64],
    /// For each word of `starts`, the number of runs that start in the words before it.
    ranks: [u8; PAGE_SLOTS / 64],
    runs: Vec<BlockRun>,
    /// Nodes that were added to the page's filter since it was computed.
    pub(super) filter_additions: u16,
}

impl Default for RunPage {
    /// A page with one run of free slots.
    fn default() -> Self {
        Self { starts: [1, 0, 0, 0], ranks: [0, 1, 1, 1], runs: vec![BlockRun::FREE], filter_additions: 0 }
    }
}

impl RunPage {
    /// The run of a slot.
    #[inline]
    pub(super) fn run(&self, offset: usize) -> &BlockRun {
        &self.runs[self.position(offset)]
    }

    #[inline]
    pub(super) fn prefetch_run(&self, offset: usize) {
        prefetch(self.run(offset));
    }

    /// The offsets of all slots in the run that contains a slot.
    #[inline]
    pub(super) fn extent(&self, offset: usize) -> Range<usize> {
        self.start(offset)..self.end(offset)
    }

    /// All runs with the offsets of their slots, including the free ones.
    pub(super) fn runs(&self) -> impl ExactSizeIterator<Item = (Range<usize>, &BlockRun)> {
        let mut end = 0;
        self.runs.iter().map(move |run| {
            let start = end;
            end = self.end(start);
            (start..end, run)
        })
    }

    /// Assigns `run` to the slot at `offset`, whose current run must be different. Splits the old run and merges equal
    /// neighbours as needed, so that adjacent runs still differ. Returns the change of the page's memory in bytes, which
    /// may be negative.
    pub(super) fn set(&mut self, offset: usize, run: &BlockRun) -> isize {
        let position = self.position(offset);
        debug_assert_ne!(self.runs[position], *run, "adjacent runs must differ");

        // A slot at an edge of its old run joins the neighbouring run, if that equals the new one.
        let next_offset = offset + 1;
        let is_first = self.is_start(offset);
        let is_last = next_offset == PAGE_SLOTS || self.is_start(next_offset);
        let joins_left = is_first && offset > 0 && self.runs[position - 1] == *run;
        let joins_right = is_last && self.runs.get(position + 1) == Some(run);
        self.set_start(offset, !joins_left);
        if next_offset < PAGE_SLOTS {
            self.set_start(next_offset, !joins_right);
        }

        // The old run had only this slot, and disappears.
        if is_first && is_last {
            if joins_left && joins_right {
                // The left run takes over the slots of the right one too.
                let growth_bytes = self.remove(position + 1);
                return growth_bytes + self.remove(position);
            }
            if joins_left || joins_right {
                return self.remove(position);
            }
            let replaced = std::mem::replace(&mut self.runs[position], run.clone());
            return run.heap_bytes() as isize - replaced.heap_bytes() as isize;
        }

        // The old run keeps its other slots.
        if joins_left || joins_right {
            return 0;
        }
        if is_first {
            return self.insert(position, run.clone());
        }
        if is_last {
            return self.insert(position + 1, run.clone());
        }
        // The slot splits the old run in two.
        let second_half = self.runs[position].clone();
        let growth_bytes = self.insert(position + 1, second_half);
        growth_bytes + self.insert(position + 1, run.clone())
    }

    /// Inserts a run into the list. Returns by how many bytes the page has grown.
    fn insert(&mut self, position: usize, run: BlockRun) -> isize {
        let old_capacity = self.runs.capacity();
        if self.runs.len() == old_capacity {
            // Doubling would waste up to half of the memory.
            let additional_runs = (old_capacity / 4 + 1).min(PAGE_SLOTS - old_capacity);
            self.runs.reserve_exact(additional_runs);
        }

        let list_growth_bytes = (self.runs.capacity() - old_capacity) * size_of::<BlockRun>();
        let growth_bytes = list_growth_bytes + run.heap_bytes();
        self.runs.insert(position, run);
        growth_bytes as isize
    }

    /// Removes a run from the list. Returns by how many bytes the page has grown, which is zero or negative.
    fn remove(&mut self, position: usize) -> isize {
        let old_capacity = self.runs.capacity();
        let removed = self.runs.remove(position);
        // More spare capacity is tolerated than `insert` adds, so that alternating changes do not reallocate each time.
        let capacity_max = self.runs.len() + self.runs.len() / 3 + 2;
        if old_capacity > capacity_max {
            self.runs.shrink_to_fit();
        }

        let freed_list_bytes = (old_capacity - self.runs.capacity()) * size_of::<BlockRun>();
        let freed_bytes = freed_list_bytes + removed.heap_bytes();
        -(freed_bytes as isize)
    }

    /// The index in `runs` of the run to which the slot at `offset` belongs. It is one less than the number of runs that
    /// start at or before that slot.
    #[inline]
    fn position(&self, offset: usize) -> usize {
        let word = offset / 64;
        // The shift drops the bits of the later slots.
        let starts_in_word = (self.starts[word] << (63 - offset % 64)).count_ones() as usize;
        usize::from(self.ranks[word]) + starts_in_word - 1
    }

    /// The offset at which a slot's run starts.
    #[inline]
    fn start(&self, offset: usize) -> usize {
        let mut word = offset / 64;
        let up_to_slot = u64::MAX >> (63 - offset % 64);
        let mut starts = self.starts[word] & up_to_slot;
        // The search terminates, because a page's first slot always starts a run.
        while starts == 0 {
            word -= 1;
            starts = self.starts[word];
        }
        word * 64 + starts.ilog2() as usize
    }

    /// The offset after the run to which a slot belongs.
    #[inline]
    fn end(&self, offset: usize) -> usize {
        let mut word = offset / 64;
        let after_slot = (u64::MAX - 1) << (offset % 64);
        let mut starts = self.starts[word] & after_slot;
        while starts == 0 && word + 1 < self.starts.len() {
            word += 1;
            starts = self.starts[word];
        }
        // If no further run starts, the last word has 64 trailing zeros, which gives the end of the page.
        word * 64 + starts.trailing_zeros() as usize
    }

    /// Whether a run starts at this slot.
    #[inline]
    fn is_start(&self, offset: usize) -> bool {
        self.starts[offset / 64] & (1 << (offset % 64)) != 0
    }

    /// Sets or clears the bit that marks a run start at `offset`. Also updates `ranks`, the number of such bits before each
    /// word.
    #[inline]
    fn set_start(&mut self, offset: usize, is_start: bool) {
        if self.is_start(offset) == is_start {
            return;
        }
        let word = offset / 64;
        self.starts[word] ^= 1 << (offset % 64);

        // The ranks of all later words change by one in a single operation. No rank exceeds 192, so none carries over.
        let one_for_each_later_word = 0x0101_0100 << (word * 8);
        let mut ranks = u32::from_le_bytes(self.ranks);
        if is_start {
            ranks += one_for_each_later_word;
        } else {
            ranks -= one_for_each_later_word;
        }
        self.ranks = ranks.to_le_bytes();
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_page_is_the_shortest_encoding_of_its_slots(
            changes in prop::collection::vec((0..PAGE_SLOTS, prop_oneof![1..3_usize, 1..90_usize], 0..7_u16), 0..300),
        ) {
            let (mut page, mut model, mut bytes) = (RunPage::default(), vec![BlockRun::FREE; PAGE_SLOTS], 0);
            for (from, len, replicas) in changes {
                let run = (0..replicas).fold(BlockRun::FREE, |run, node_number| run.with_tiers(node_number, 1));
                for (at, slot) in model.iter_mut().enumerate().skip(from).take(len).filter(|(_, slot)| **slot != run) {
                    bytes += page.set(at, &run);
                    *slot = run.clone();
                }
            }
            prop_assert_eq!(page.runs().len(), model.chunk_by(PartialEq::eq).count());
            prop_assert!(page.runs().flat_map(|(slots, _)| slots).eq(0..PAGE_SLOTS));
            for (slots, run) in page.runs() {
                prop_assert!(slots.clone().all(|at| model[at] == *run && page.run(at) == run && page.extent(at) == slots));
            }
            let heap_bytes: usize = page.runs.iter().map(BlockRun::heap_bytes).sum();
            prop_assert_eq!(bytes as usize, (page.runs.capacity() - 1) * size_of::<BlockRun>() + heap_bytes);
        }
    }
}
