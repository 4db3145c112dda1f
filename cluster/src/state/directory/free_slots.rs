//! The choice of free slots for new blocks.
//!
//! Long gaps are filled first, so that a chain is split into few runs. Short gaps are left alone while they waste little
//! memory, because they grow when their neighbours are evicted.

use std::collections::VecDeque;

use super::run_page::{PAGE_SLOTS, RunPage};

/// A gap of class `n` has at least 2^n slots.
const GAP_CLASSES: usize = 7;
/// Gaps below this class are short.
const LONG_GAP_CLASS: usize = 4;

/// The pages that have gaps.
#[derive(Debug, Default)]
pub(super) struct FreeSlots {
    /// For each class, the pages that may have such a gap. Every page that has one is listed, unless it is reserved.
    pages: [VecDeque<u32>; GAP_CLASSES],
    /// For each page, a bit for each class in which it is listed.
    listed: Vec<u8>,
    /// The slots that are taken next, the last one first.
    reserved: Vec<u32>,
}

impl FreeSlots {
    /// Records that a page has a gap of `slots` slots. Pages are added in the order of their numbers.
    pub(super) fn add_gap(&mut self, page: usize, slots: usize) {
        if page == self.listed.len() {
            self.listed.push(0);
        }
        let classes = (2 << (slots.ilog2() as usize).min(GAP_CLASSES - 1)) - 1;
        let missing = classes & !self.listed[page];
        if missing != 0 {
            self.listed[page] |= missing;
            for class in (0..GAP_CLASSES).filter(|class| missing & 1 << class != 0) {
                self.pages[class].push_back(page as u32);
            }
        }
    }

    /// Takes a free slot, which the caller must fill before the next call.
    #[inline]
    pub(super) fn take<'a>(
        &mut self,
        uses_short_gaps: bool,
        page: impl Fn(usize) -> &'a RunPage,
    ) -> Option<u32> {
        while self.reserved.is_empty() {
            let mut classes = (if uses_short_gaps { 0 } else { LONG_GAP_CLASS }..GAP_CLASSES).rev();
            let (class, number) =
                classes.find_map(|class| Some((class, self.pages[class].pop_front()? as usize)))?;
            self.listed[number] &= !(1 << class);
            for (slots, _) in
                page(number).runs().filter(|(slots, run)| run.is_free() && slots.len() >> class > 0)
            {
                self.reserved.extend(slots.map(|at| (number * PAGE_SLOTS + at) as u32));
            }
            self.reserved.reverse();
        }
        self.reserved.pop()
    }
}
