//! Run bodies: consecutive blocks of a chain, and the intervals that members hold.
//!
//! A body is one array: a header, entries, and the block hashes in chain order. Each entry records one interval and the
//! members that hold it. A member with gaps is in several entries. A hash never moves or changes within a body, so a reader
//! that has found a block can read the entries while writers change other parts.
//!
//! A member that moves from one entry to another is in both for a while. The writer increments the move counter
//! before it removes the member from the first entry. A reader that sees the same counter before and after has
//! therefore found every member in one of its entries.

use std::ops::Range;

use hearth_proto::planted_bug;

use super::OFFSET_BITS;
use super::holders::{HeldInterval, MemberSet, is_held, merge_equal_intervals};
use crate::index::Member;
use crate::index::divergence::{Divergence, PendingPositions};
use crate::sync::atomic::{AtomicU64, Ordering};
use crate::sync::epoch::OwnedWords;

/// Maximum number of blocks in a run.
pub(in crate::index) const BLOCKS_MAX: usize = 1 << OFFSET_BITS;
/// Initial capacity for entries. Most blocks are held by one or two members.
pub(in crate::index) const ENTRIES_MIN: usize = 2;
/// Header size in words. The first word has the block count in its low half, and the entry capacity in 31 bits of its high
/// half. The second word is the move counter.
const HEADER_WORDS: usize = 2;
const MOVES_WORD: usize = 1;
/// Bit position of the entry capacity in the first header word.
const ENTRY_CAPACITY_SHIFT: u32 = 32;
/// Flag in the first header word: a member reported one of these blocks after a different block.
///
/// One of the reports is wrong, so a hash no longer implies the blocks before it, and a member that holds blocks on
/// both sides may hold two different chains.
const DISPUTED: u64 = 1 << 63;

/// Read access to a body. Only the holder of the run's lock changes the body.
#[derive(Clone, Copy, Debug)]
pub(in crate::index) struct RunBody<'g> {
    words: &'g [AtomicU64],
}

/// How many entries and blocks fit in a body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::index) struct BodyCapacity {
    pub(in crate::index) entries: usize,
    pub(in crate::index) blocks: usize,
}

/// A planned change of an entry.
#[derive(Clone, Copy)]
struct EntryWrite<'g> {
    entry: &'g AtomicU64,
    word: u64,
}

impl<'g> RunBody<'g> {
    #[inline]
    pub(in crate::index) fn new(words: &'g [AtomicU64]) -> Self {
        Self { words }
    }

    /// Allocates the body of a run without blocks, with capacity for `entries` held intervals and `blocks` hashes.
    pub(in crate::index) fn empty(entries: usize, blocks: usize) -> OwnedWords {
        let words = OwnedWords::zeroed(HEADER_WORDS + entries + blocks.min(BLOCKS_MAX));
        words[0].store((entries as u64) << ENTRY_CAPACITY_SHIFT, Ordering::Relaxed);
        words
    }

    /// Returns a copy of this body with capacity for `entries` held intervals and `blocks` hashes. The capacities must
    /// not be smaller than the current ones.
    pub(in crate::index) fn grown(self, entries: usize, blocks: usize) -> OwnedWords {
        let grown = Self::empty(entries, blocks);
        let body = RunBody::new(&grown);
        let flags = self.words[0].load(Ordering::Relaxed) & DISPUTED;
        let header = flags | (entries as u64) << ENTRY_CAPACITY_SHIFT | self.len() as u64;
        body.words[0].store(header, Ordering::Relaxed);

        let used_entries = self.entries().iter().filter(|entry| entry.load(Ordering::Relaxed) != 0);
        for (to, from) in body.entries().iter().zip(used_entries) {
            copy(to, from);
        }
        for (to, from) in body.hash_slots().iter().zip(self.hashes()) {
            copy(to, from);
        }
        grown
    }

    #[inline]
    fn header(self) -> u64 {
        self.words[0].load(Ordering::Acquire)
    }

    /// Returns the number of blocks.
    #[inline]
    pub(in crate::index) fn len(self) -> usize {
        block_count(self.header())
    }

    #[inline]
    fn entry_capacity(self) -> usize {
        first_hash_word(self.header()) - HEADER_WORDS
    }

    /// Records that members disagree about the parent of a block in this run. Lookups then compare the run block by
    /// block, because equal hashes no longer imply equal predecessors.
    pub(in crate::index) fn mark_disputed(self) {
        self.words[0].fetch_or(DISPUTED, Ordering::AcqRel);
    }

    #[inline]
    fn entries(self) -> &'g [AtomicU64] {
        &self.words[HEADER_WORDS..HEADER_WORDS + self.entry_capacity()]
    }

    /// Returns the slots for hashes, of which the first [`Self::len`] are filled.
    #[inline]
    fn hash_slots(self) -> &'g [AtomicU64] {
        &self.words[first_hash_word(self.header())..]
    }

    /// Returns the hashes of the published blocks.
    #[inline]
    fn hashes(self) -> &'g [AtomicU64] {
        let len = self.len();
        let slots = self.hash_slots();
        &slots[..len.min(slots.len())]
    }

    /// Returns the hash in slot `offset`, even if [`Self::publish`] has not made that block part of the run yet.
    #[inline]
    pub(in crate::index) fn hash_at(self, offset: u32) -> Option<u64> {
        self.hash_slots().get(offset as usize).map(|hash| hash.load(Ordering::Relaxed))
    }

    /// Returns the hash of a published block.
    #[inline]
    pub(in crate::index) fn published_hash(self, offset: u32) -> Option<u64> {
        self.hashes().get(offset as usize).map(|hash| hash.load(Ordering::Relaxed))
    }

    /// Returns the intervals that members hold.
    #[inline]
    pub(in crate::index) fn intervals(self) -> impl Iterator<Item = HeldInterval> + 'g {
        let words = self.entries().iter().map(|word| word.load(Ordering::Acquire));
        words.filter(|word| *word != 0).map(HeldInterval::from_word)
    }

    /// Returns the number of held blocks, counted once for each member.
    pub(in crate::index) fn copies(self) -> u32 {
        self.intervals().map(|interval| interval.copies()).sum()
    }

    /// Fills `words` with the packed intervals that contain the block at `offset`, and thus with the members that hold
    /// the block. The read takes no lock. It is repeated if a writer has moved a member between entries meanwhile,
    /// because the read may have missed that member.
    #[inline]
    pub(in crate::index) fn intervals_at(self, offset: u32, words: &mut Vec<u64>) {
        let entries = self.entries();
        loop {
            let moves = self.words[MOVES_WORD].load(Ordering::Acquire);
            words.clear();
            let all_words = entries.iter().map(|entry| entry.load(Ordering::Acquire));
            words.extend(all_words.filter(|word| is_held(*word, offset)));
            if self.words[MOVES_WORD].load(Ordering::Relaxed) == moves {
                return;
            }
        }
    }

    /// Returns how many blocks of a chain equal the blocks of this run from `offset` on.
    #[inline]
    pub(in crate::index) fn common_blocks(self, offset: u32, chain: &[u64]) -> usize {
        let hashes = self.hashes().get(offset as usize..).unwrap_or_default();
        let pairs = hashes.iter().zip(chain);
        pairs.take_while(|(run_hash, chain_hash)| run_hash.load(Ordering::Relaxed) == **chain_hash).count()
    }

    /// Prepares to compare this run with a chain, starting at a block that both contain: at `offset` in the run, and at
    /// `chain_offset` in the chain. `expected_common` estimates the number of equal blocks. The comparison adds the positions
    /// at which the chain may continue in other runs to `pending`.
    ///
    /// The caller reads the held intervals first, so that the run length read here covers them.
    #[inline]
    pub(in crate::index) fn divergence<'a>(
        self,
        offset: u32,
        chain: &'a [u64],
        chain_offset: usize,
        expected_common: Range<usize>,
        pending: &'a mut PendingPositions,
    ) -> Divergence<'a>
    where
        'g: 'a,
    {
        let header = self.header();
        let offset = offset as usize;
        Divergence {
            chain_offset,
            hashes: self.words.get(first_hash_word(header) + offset..).unwrap_or_default(),
            len: block_count(header).saturating_sub(offset),
            chain: &chain[chain_offset..],
            is_disputed: header & DISPUTED != 0,
            expected_common,
            last_held: 0,
            last_common: 0,
            pending,
        }
    }

    /// Writes hashes from `offset` on, as far as the capacity allows. Readers see them after [`Self::publish`].
    #[inline]
    pub(in crate::index) fn write_hashes(self, offset: u32, hashes: &[u64]) {
        let slots = self.hash_slots().get(offset as usize..).unwrap_or_default();
        for (slot, hash) in slots.iter().zip(hashes) {
            slot.store(*hash, Ordering::Relaxed);
        }
    }

    /// Extends the run by `blocks` blocks whose hashes [`Self::write_hashes`] has written, which makes them visible to
    /// lookups.
    pub(in crate::index) fn publish(self, blocks: u32) {
        self.words[0].fetch_add(u64::from(blocks), Ordering::AcqRel);
    }

    /// Returns the unused entries.
    fn free_entries(self) -> impl Iterator<Item = &'g AtomicU64> {
        self.entries().iter().filter(|word| word.load(Ordering::Relaxed) == 0)
    }

    /// Returns the hashes of all blocks.
    pub(in crate::index) fn block_hashes(self) -> impl Iterator<Item = u64> + 'g {
        self.hashes().iter().map(|hash| hash.load(Ordering::Relaxed))
    }

    /// Creates a new run body from this run's blocks at the offsets `range`, with their held intervals. `hashes` has all this
    /// run's block hashes. `kept_members` is called for each interval in the new body, and returns the members that keep the
    /// interval.
    pub(in crate::index) fn extract(
        self,
        range: Range<u32>,
        hashes: &[u64],
        kept_members: impl Fn(HeldInterval) -> MemberSet,
    ) -> OwnedWords {
        let mut entry_words = Vec::new();
        for interval in self.intervals() {
            let overlap = interval.overlap(&range);
            if overlap.is_empty() {
                continue;
            }
            let mut clipped = HeldInterval {
                from: overlap.start - range.start,
                until: overlap.end - range.start,
                ..interval
            };
            clipped.members = kept_members(clipped);
            if !clipped.members.is_empty() {
                entry_words.push(clipped.to_word());
            }
        }
        merge_equal_intervals(&mut entry_words);

        let blocks = &hashes[range.start as usize..range.end as usize];
        let part = Self::empty(entry_words.len().max(1), blocks.len());
        let body = RunBody::new(&part);
        let flags = self.words[0].load(Ordering::Relaxed) & DISPUTED;
        body.words[0].fetch_or(flags | blocks.len() as u64, Ordering::Relaxed);
        for (entry, word) in body.entries().iter().zip(entry_words) {
            entry.store(word, Ordering::Relaxed);
        }
        body.write_hashes(0, blocks);
        part
    }

    /// Records that a member holds the blocks at the offsets `range`. Returns the number of blocks that the member did
    /// not hold before. Returns `None`, without any change, if the body has no free entry; the caller then grows the
    /// body and retries.
    pub(in crate::index) fn add(self, member: Member, range: Range<u32>) -> Option<u32> {
        let members = MemberSet::single(member);

        // The new interval absorbs the intervals of this member that it touches.
        let mut merged = HeldInterval { members, from: range.start, until: range.end };
        let mut already_held = 0;
        let mut unshared_entry = None;
        for entry in self.touching_entries(member, range.clone()) {
            let interval = read_entry(entry);
            already_held += interval.overlap(&range).len() as u32;
            merged.from = merged.from.min(interval.from);
            merged.until = merged.until.max(interval.until);
            if interval.members == members {
                unshared_entry = Some(entry);
            }
        }
        let newly_held = range.end - range.start - already_held;
        if newly_held == 0 {
            return Some(0);
        }

        // The interval goes to an entry of other members with the same interval, or replaces an absorbed interval that
        // no other member shares. Only otherwise does it need a free entry.
        let target = match (self.mergeable_entry(merged), unshared_entry) {
            (Some(entry), _) | (None, Some(entry)) => entry,
            (None, None) => self.free_entries().next()?,
        };
        planted_bug!(IntervalsRemovedFirst => self.leave_absorbed_entries(member, range.clone(), target));
        let old_word = target.load(Ordering::Relaxed);
        let new_word =
            if merged.is_mergeable(old_word) { old_word | merged.to_word() } else { merged.to_word() };
        target.store(new_word, Ordering::Release);

        // The member leaves its other entries last, so that readers always find it in at least one.
        if self.touching_entries(member, range.clone()).any(|entry| !std::ptr::eq(entry, target)) {
            self.make_readers_retry();
        }
        self.leave_absorbed_entries(member, range, target);
        Some(newly_held)
    }

    /// Returns the entries of a member whose intervals overlap `range` or are next to it.
    fn touching_entries(self, member: Member, range: Range<u32>) -> impl Iterator<Item = &'g AtomicU64> {
        self.entries().iter().filter(move |entry| {
            let interval = read_entry(entry);
            interval.has_member(member) && interval.from <= range.end && interval.until >= range.start
        })
    }

    /// Removes a member from the entries that touch `range`, except `target`, which has absorbed their intervals.
    fn leave_absorbed_entries(self, member: Member, range: Range<u32>, target: &AtomicU64) {
        for entry in self.touching_entries(member, range) {
            if !std::ptr::eq(entry, target) {
                remove_member(entry, member);
            }
        }
    }

    /// Removes blocks in `range` from a member, as far as one of the member's entries covers them. The caller repeats
    /// the call for the other entries.
    ///
    /// Returns the number of removed blocks, which is zero if the member holds none of them. Returns `None`, without
    /// any change, if the removal needs a free entry and there is none.
    pub(in crate::index) fn remove(self, member: Member, range: Range<u32>) -> Option<u32> {
        let source = self.entries().iter().find(|entry| {
            let interval = read_entry(entry);
            interval.has_member(member) && interval.from < range.end && interval.until > range.start
        });
        let Some(source) = source else { return Some(0) };
        let interval = read_entry(source);
        let removed = interval.overlap(&range);

        // The member keeps the parts before and behind the removed blocks. Each needs an entry, and nothing is written
        // until both have one.
        let members = MemberSet::single(member);
        let kept_parts = [
            HeldInterval { members, from: interval.from, until: removed.start },
            HeldInterval { members, from: removed.end, until: interval.until },
        ];
        let mut source_word = interval.without_member(member).to_word();
        let mut moves = [None; 2];
        let mut free_entries = self.free_entries();
        for (planned, part) in moves.iter_mut().zip(kept_parts) {
            if part.range().is_empty() {
                continue;
            }
            if let Some(entry) = self.mergeable_entry(part) {
                // Other members hold exactly this interval, so the member only adds its bit to their entry.
                let word = entry.load(Ordering::Relaxed) | part.to_word();
                *planned = Some(EntryWrite { entry, word });
            } else if source_word == 0 {
                // No other member uses the source entry, so the part stays in it.
                source_word = part.to_word();
            } else {
                let entry = free_entries.next()?;
                *planned = Some(EntryWrite { entry, word: part.to_word() });
            }
        }

        // The source entry changes last, so that readers always find the kept parts in at least one entry.
        for EntryWrite { entry, word } in moves.into_iter().flatten() {
            entry.store(word, Ordering::Release);
        }
        if moves.iter().any(Option::is_some) {
            self.make_readers_retry();
        }
        source.store(source_word, Ordering::Release);
        Some(removed.end - removed.start)
    }

    /// Removes a member from all entries. Returns the number of blocks that it held.
    pub(in crate::index) fn clear(self, member: Member) -> u32 {
        let mut held_blocks = 0;
        for entry in self.entries() {
            let interval = read_entry(entry);
            if interval.has_member(member) {
                held_blocks += interval.until - interval.from;
                remove_member(entry, member);
            }
        }
        held_blocks
    }

    /// Returns an existing entry that the members of `interval` can join: an entry with the same block range and member
    /// group.
    fn mergeable_entry(self, interval: HeldInterval) -> Option<&'g AtomicU64> {
        self.entries().iter().find(|word| interval.is_mergeable(word.load(Ordering::Relaxed)))
    }

    /// Increments the move counter, so that concurrent calls of [`Self::intervals_at`] read the entries again.
    ///
    /// A writer calls this after it has added a member to one entry, and before it removes the member from another. A
    /// reader could otherwise see the first entry before its change and the second one after it, and miss the member.
    fn make_readers_retry(self) {
        self.words[MOVES_WORD].fetch_add(1, Ordering::AcqRel);
    }

    /// Returns the capacities for entries and for blocks.
    pub(in crate::index) fn capacity(self) -> BodyCapacity {
        BodyCapacity { entries: self.entry_capacity(), blocks: self.hash_slots().len() }
    }

    /// Estimates which body words hold the hashes of `blocks`, so that they can be prefetched without reading the header. The
    /// estimate is exact for a body with the initial entry capacity, which most runs have.
    pub(in crate::index) fn expected_words(blocks: Range<u32>) -> Range<usize> {
        let first = HEADER_WORDS + ENTRIES_MIN;
        first + blocks.start as usize..first + blocks.end as usize
    }

    /// Returns the memory in bytes.
    pub(in crate::index) fn bytes(self) -> usize {
        size_of_val(self.words)
    }
}

/// Returns the position of the first hash, which follows the header and the entries.
#[inline]
fn first_hash_word(header: u64) -> usize {
    HEADER_WORDS + ((header & !DISPUTED) >> ENTRY_CAPACITY_SHIFT) as usize
}

/// Returns the number of published blocks, which is the low half of the header's first word.
#[inline]
fn block_count(header: u64) -> usize {
    header as u32 as usize
}

/// Reads an entry for the holder of the run's lock, which is the only writer.
#[inline]
fn read_entry(entry: &AtomicU64) -> HeldInterval {
    HeldInterval::from_word(entry.load(Ordering::Relaxed))
}

/// Removes a member from an entry.
fn remove_member(entry: &AtomicU64, member: Member) {
    let remaining = read_entry(entry).without_member(member);
    entry.store(remaining.to_word(), Ordering::Release);
}

fn copy(to: &AtomicU64, from: &AtomicU64) {
    to.store(from.load(Ordering::Relaxed), Ordering::Relaxed);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_can_have_more_entries_than_members() {
        let (entries, blocks) = (if cfg!(miri) { 2_000 } else { 200_000 }, 10);
        let words = RunBody::empty(entries, blocks);
        let body = RunBody::new(&words);
        assert_eq!(body.capacity(), BodyCapacity { entries, blocks });
        body.write_hashes(0, &[7]);
        body.publish(1);
        body.mark_disputed();
        assert_eq!(body.add(Member(u16::MAX), 0..1), Some(1));
        let grown = body.grown(2 * entries, blocks);
        let body = RunBody::new(&grown);
        assert_eq!((body.capacity(), body.len()), (BodyCapacity { entries: 2 * entries, blocks }, 1));
        assert!(body.divergence(0, &[], 0, 0..0, &mut PendingPositions::default()).is_disputed);
        assert_eq!(
            body.intervals().collect::<Vec<_>>(),
            [HeldInterval { members: MemberSet::single(Member(u16::MAX)), from: 0, until: 1 }]
        );
        assert_eq!(body.published_hash(0), Some(7));
    }
}
