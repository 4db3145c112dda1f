//! The runs of 256 adjacent slots: a run-length encoding of everything about their blocks except the hashes.

use std::ops::Range;

use hearth_proto::prefetch;

use super::block_run::BlockRun;

pub(super) const PAGE_SLOTS: usize = 256;

/// The runs of a page. They cover all its slots, and adjacent runs differ.
#[derive(Clone, Debug)]
#[repr(align(64))]
pub(super) struct RunPage {
    /// A bit for each slot with which a run begins.
    starts: [u64; PAGE_SLOTS / 64],
    /// For each word of `starts`, the number of bits in the words before it.
    ranks: [u8; PAGE_SLOTS / 64],
    runs: Vec<BlockRun>,
    /// Nodes that were added to the page's filter since it was computed.
    pub(super) filter_additions: u16,
}

impl Default for RunPage {
    fn default() -> Self {
        Self { starts: [1, 0, 0, 0], ranks: [0, 1, 1, 1], runs: vec![BlockRun::FREE], filter_additions: 0 }
    }
}

impl RunPage {
    /// The run of a slot.
    #[inline]
    pub(super) fn run(&self, at: usize) -> &BlockRun {
        &self.runs[self.position(at)]
    }

    #[inline]
    pub(super) fn prefetch_run(&self, at: usize) {
        prefetch(self.run(at));
    }

    /// The slots of the run to which a slot belongs.
    #[inline]
    pub(super) fn extent(&self, at: usize) -> Range<usize> {
        let (mut word, mut bits) = (at / 64, self.starts[at / 64] & u64::MAX >> (63 - at % 64));
        while bits == 0 {
            word -= 1;
            bits = self.starts[word];
        }
        word * 64 + bits.ilog2() as usize..self.end(at)
    }

    /// All runs with their slots, including the free ones.
    pub(super) fn runs(&self) -> impl ExactSizeIterator<Item = (Range<usize>, &BlockRun)> {
        let mut end = 0;
        self.runs.iter().map(move |run| {
            let start = end;
            end = self.end(start);
            (start..end, run)
        })
    }

    /// Gives a slot a run that differs from its current one. Returns by how many bytes the page has grown.
    pub(super) fn set(&mut self, at: usize, run: &BlockRun) -> isize {
        let (position, next) = (self.position(at), at + 1);
        let (is_first, is_last) = (self.is_start(at), next == PAGE_SLOTS || self.is_start(next));
        let joins_left = is_first && at > 0 && self.runs[position - 1] == *run;
        let joins_right = is_last && self.runs.get(position + 1) == Some(run);
        self.set_start(at, !joins_left);
        if next < PAGE_SLOTS {
            self.set_start(next, !joins_right);
        }
        match (is_first, is_last) {
            (true, true) if joins_left && joins_right => self.remove(position + 1) + self.remove(position),
            (true, true) if joins_left || joins_right => self.remove(position),
            (true, true) => {
                let replaced = std::mem::replace(&mut self.runs[position], run.clone());
                run.heap_bytes() as isize - replaced.heap_bytes() as isize
            }
            _ if joins_left || joins_right => 0,
            (true, false) => self.insert(position, run.clone()),
            (false, true) => self.insert(position + 1, run.clone()),
            (false, false) => {
                self.insert(position + 1, self.runs[position].clone())
                    + self.insert(position + 1, run.clone())
            }
        }
    }

    fn insert(&mut self, position: usize, run: BlockRun) -> isize {
        let (capacity, heap_bytes) = (self.runs.capacity(), run.heap_bytes());
        if self.runs.len() == capacity {
            // Doubling would waste up to half of the memory.
            self.runs.reserve_exact((capacity / 4 + 1).min(PAGE_SLOTS - capacity));
        }
        self.runs.insert(position, run);
        ((self.runs.capacity() - capacity) * size_of::<BlockRun>() + heap_bytes) as isize
    }

    fn remove(&mut self, position: usize) -> isize {
        let (capacity, heap_bytes) = (self.runs.capacity(), self.runs.remove(position).heap_bytes());
        if capacity > self.runs.len() + self.runs.len() / 3 + 2 {
            self.runs.shrink_to_fit();
        }
        -(((capacity - self.runs.capacity()) * size_of::<BlockRun>() + heap_bytes) as isize)
    }

    #[inline]
    fn position(&self, at: usize) -> usize {
        usize::from(self.ranks[at / 64]) + (self.starts[at / 64] << (63 - at % 64)).count_ones() as usize - 1
    }

    /// The slot after the run to which a slot belongs.
    #[inline]
    fn end(&self, at: usize) -> usize {
        let (mut word, mut bits) = (at / 64, self.starts[at / 64] & (u64::MAX - 1) << (at % 64));
        while bits == 0 && word + 1 < self.starts.len() {
            word += 1;
            bits = self.starts[word];
        }
        word * 64 + bits.trailing_zeros() as usize
    }

    #[inline]
    fn is_start(&self, at: usize) -> bool {
        self.starts[at / 64] & 1 << (at % 64) != 0
    }

    #[inline]
    fn set_start(&mut self, at: usize, is_start: bool) {
        if self.is_start(at) != is_start {
            self.starts[at / 64] ^= 1 << (at % 64);
            // One is added to or subtracted from all later ranks at once. No rank exceeds 192.
            let (ranks, ones) = (u32::from_le_bytes(self.ranks), 0x0101_0100 << (at / 64 * 8));
            self.ranks = if is_start { ranks + ones } else { ranks - ones }.to_le_bytes();
        }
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
