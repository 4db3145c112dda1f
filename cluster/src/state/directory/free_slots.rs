//! Free slot selection for new blocks.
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
    pages_by_class: [VecDeque<u32>; GAP_CLASSES],
    /// For each page, a bit for each class in which it is listed.
    classes_by_page: Vec<u8>,
    /// The slots that are taken next, the last one first.
    reserved: Vec<u32>,
}

impl FreeSlots {
    /// Records that a page has a gap of `slots` adjacent free slots, by listing the page in every size class that the gap
    /// satisfies. New pages must be added in page number order.
    pub(super) fn add_gap(&mut self, page: usize, slots: usize) {
        if page == self.classes_by_page.len() {
            self.classes_by_page.push(0);
        }

        // A gap also belongs to all classes below its highest one.
        let highest_class = (slots.ilog2() as usize).min(GAP_CLASSES - 1);
        let gap_classes = (1 << (highest_class + 1)) - 1;
        let new_classes = gap_classes & !self.classes_by_page[page];
        if new_classes == 0 {
            return;
        }
        self.classes_by_page[page] |= new_classes;
        for (class, pages) in self.pages_by_class.iter_mut().enumerate() {
            if new_classes & (1 << class) != 0 {
                pages.push_back(page as u32);
            }
        }
    }

    /// Takes a free slot, which the caller must fill before the next call. Slots come from the longest gaps first, and
    /// from short gaps only if `uses_short_gaps` is set. Returns `None` if no page has a suitable gap. `page_at` returns
    /// the page with a given number.
    #[inline]
    pub(super) fn take<'a>(
        &mut self,
        uses_short_gaps: bool,
        page_at: impl Fn(usize) -> &'a RunPage,
    ) -> Option<u32> {
        let lowest_class = if uses_short_gaps { 0 } else { LONG_GAP_CLASS };
        // A listed page may have lost its gap since, and then no slot is reserved.
        while self.reserved.is_empty() {
            let class = (lowest_class..GAP_CLASSES).rfind(|class| !self.pages_by_class[*class].is_empty())?;
            let page_number = self.pages_by_class[class].pop_front()? as usize;
            self.classes_by_page[page_number] &= !(1 << class);
            self.reserve_gaps(page_number, page_at(page_number), class);
        }
        self.reserved.pop()
    }

    /// Fills `reserved` with the slots of all gaps in a page that have at least 2^`class` slots. The list is in descending
    /// order, so that [`Self::take`] pops ascending slots, and a chain's blocks become adjacent.
    fn reserve_gaps(&mut self, page_number: usize, page: &RunPage, class: usize) {
        debug_assert!(self.reserved.is_empty(), "a slot must not be reserved twice");
        let first_slot = page_number * PAGE_SLOTS;
        let gap_slots_min = 1 << class;
        for (offsets, run) in page.runs() {
            if run.is_free() && offsets.len() >= gap_slots_min {
                self.reserved.extend(offsets.map(|offset| (first_slot + offset) as u32));
            }
        }
        self.reserved.reverse();
    }
}
