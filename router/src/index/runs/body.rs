//! The body of a run: consecutive blocks of a chain, and the intervals that members hold.
//!
//! A body is one array: a header, entries, and the hashes of the blocks in the order of the chain. Each entry states
//! one interval and the members that hold it. A member with gaps is in several entries. A hash never moves or changes
//! within a body, so a reader that has found a block can read the entries while writers change other parts.
//!
//! A member that moves from one entry to another is in both for a while. The writer increments the move counter
//! before it removes the member from the first entry. A reader that sees the same counter before and after has
//! therefore found every member in one of its entries.

use std::ops::Range;

use super::OFFSET_BITS;
use super::holders::{HeldInterval, MemberSet, is_held, merge_equal_intervals};
use crate::index::Member;
use crate::index::divergence::{Divergence, PendingPositions};
use crate::planted_bugs::PlantedBug;
use crate::sync::atomic::{AtomicU64, Ordering};
use crate::sync::epoch::OwnedWords;

/// Maximum number of blocks in a run.
pub(in crate::index) const BLOCKS_MAX: usize = 1 << OFFSET_BITS;
/// Initial capacity for entries. Most blocks are held by one or two members.
pub(in crate::index) const ENTRIES_MIN: usize = 2;
/// Words in the header. The first word has the number of blocks in its low half, and the capacity for entries in 31
/// bits of its high half. The second word is the move counter.
const HEADER_WORDS: usize = 2;
const MOVES_WORD: usize = 1;
/// Flag in the first word of the header: a member reported one of these blocks after a different block.
///
/// One of the reports is wrong, so a hash no longer implies the blocks before it, and a member that holds blocks on
/// both sides may hold two different chains.
const DISPUTED: u64 = 1 << 63;

/// Read access to a body. Only the holder of the run's lock changes the body.
#[derive(Clone, Copy, Debug)]
pub(in crate::index) struct RunBody<'g> {
    words: &'g [AtomicU64],
}

impl<'g> RunBody<'g> {
    #[inline]
    pub(in crate::index) fn new(words: &'g [AtomicU64]) -> Self {
        Self { words }
    }

    /// Creates the words of an empty run.
    pub(in crate::index) fn empty(entries: usize, blocks: usize) -> OwnedWords {
        let words = OwnedWords::zeroed(HEADER_WORDS + entries + blocks.min(BLOCKS_MAX));
        words[0].store((entries as u64) << 32, Ordering::Relaxed);
        words
    }

    /// Returns a copy with these capacities.
    pub(in crate::index) fn grown(self, entries: usize, blocks: usize) -> OwnedWords {
        let grown = Self::empty(entries, blocks);
        let body = RunBody::new(&grown);
        let flags = self.words[0].load(Ordering::Relaxed) & DISPUTED;
        body.words[0].store(flags | (entries as u64) << 32 | self.len() as u64, Ordering::Relaxed);
        let held = self.entries().iter().filter(|word| word.load(Ordering::Relaxed) != 0);
        body.entries().iter().zip(held).for_each(|(to, from)| copy(to, from));
        body.hash_slots().iter().zip(self.hashes()).for_each(|(to, from)| copy(to, from));
        grown
    }

    #[inline]
    fn header(self) -> u64 {
        self.words[0].load(Ordering::Acquire)
    }

    /// Returns the number of blocks.
    #[inline]
    pub(in crate::index) fn len(self) -> usize {
        self.header() as u32 as usize
    }

    #[inline]
    fn entry_capacity(self) -> usize {
        first_hash_word(self.header()) - HEADER_WORDS
    }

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

    #[inline]
    fn hashes(self) -> &'g [AtomicU64] {
        let (len, slots) = (self.len(), self.hash_slots());
        &slots[..len.min(slots.len())]
    }

    /// Returns the hash of a block, even if it is not published yet.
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

    /// Replaces `words` by the entries that cover a block.
    #[inline]
    pub(in crate::index) fn intervals_at(self, offset: u32, words: &mut Vec<u64>) {
        let entries = self.entries();
        loop {
            let moves = self.words[MOVES_WORD].load(Ordering::Acquire);
            words.clear();
            let held = entries.iter().map(|word| word.load(Ordering::Acquire));
            words.extend(held.filter(|word| is_held(*word, offset)));
            if self.words[MOVES_WORD].load(Ordering::Relaxed) == moves {
                return;
            }
        }
    }

    /// Returns how many blocks of a chain equal the blocks of this run from `offset` on.
    #[inline]
    pub(in crate::index) fn common_blocks(self, offset: u32, chain: &[u64]) -> usize {
        let hashes = self.hashes().get(offset as usize..).unwrap_or_default();
        let both = hashes.iter().zip(chain);
        both.take_while(|(hash, other)| hash.load(Ordering::Relaxed) == **other).count()
    }

    /// Prepares the comparison of the run with a chain, from a block on that both contain. The caller has already
    /// read the entries for this block.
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
        let (header, offset) = (self.header(), offset as usize);
        Divergence {
            chain_offset,
            hashes: self.words.get(first_hash_word(header) + offset..).unwrap_or_default(),
            len: (header as u32 as usize).saturating_sub(offset),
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
        slots.iter().zip(hashes).for_each(|(slot, hash)| slot.store(*hash, Ordering::Relaxed));
    }

    /// Publishes the next `blocks` blocks.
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

    /// Creates a body for some of the blocks. `chain` has the hashes of all blocks, and `remaining` returns the
    /// members to keep for an interval.
    pub(in crate::index) fn extract(
        self,
        range: Range<u32>,
        chain: &[u64],
        remaining: impl Fn(HeldInterval) -> MemberSet,
    ) -> OwnedWords {
        let clip = |interval: HeldInterval| {
            let (from, until) = (interval.from.max(range.start), interval.until.min(range.end));
            if from >= until {
                return None;
            }
            let clipped = HeldInterval { from: from - range.start, until: until - range.start, ..interval };
            Some(HeldInterval { members: remaining(clipped), ..clipped }.to_word()).filter(|word| *word != 0)
        };
        let mut words: Vec<u64> = self.intervals().filter_map(clip).collect();
        merge_equal_intervals(&mut words);
        let blocks = &chain[range.start as usize..range.end as usize];
        let part = Self::empty(words.len().max(1), blocks.len());
        let body = RunBody::new(&part);
        let flags = self.words[0].load(Ordering::Relaxed) & DISPUTED;
        body.words[0].fetch_or(flags | blocks.len() as u64, Ordering::Relaxed);
        body.entries().iter().zip(words).for_each(|(to, word)| to.store(word, Ordering::Relaxed));
        body.hash_slots().iter().zip(blocks).for_each(|(slot, hash)| slot.store(*hash, Ordering::Relaxed));
        part
    }

    /// Adds blocks to a member. Returns the number of blocks that it did not hold before, or `None` without any
    /// change if there is no free entry.
    pub(in crate::index) fn add(self, member: Member, range: Range<u32>) -> Option<u32> {
        let members = MemberSet::single(member);
        let (mut from, mut until, mut known) = (range.start, range.end, 0);
        let mut own = None;
        // The new interval absorbs the intervals of this member that it touches.
        let touches = |word: &&AtomicU64| {
            let interval = HeldInterval::from_word(word.load(Ordering::Relaxed));
            interval.members.contains(members) && interval.from <= range.end && interval.until >= range.start
        };
        for word in self.entries().iter().filter(touches) {
            let interval = HeldInterval::from_word(word.load(Ordering::Relaxed));
            known += interval.until.min(range.end).saturating_sub(interval.from.max(range.start));
            (from, until) = (from.min(interval.from), until.max(interval.until));
            own = if interval.members == members { Some(word) } else { own };
        }
        let new = range.end - range.start - known;
        if new == 0 {
            return Some(0);
        }
        let whole = HeldInterval { members, from, until };
        let to = self.mergeable_entry(whole).or(own).or_else(|| self.free_entries().next())?;
        let with =
            |word: u64| if whole.is_mergeable(word) { word | whole.to_word() } else { whole.to_word() };
        let others = || self.entries().iter().filter(touches).filter(|other| !std::ptr::eq(*other, to));
        if PlantedBug::IntervalsRemovedFirst.is_on() {
            others().for_each(|other| remove_members(other, members));
        }
        to.store(with(to.load(Ordering::Relaxed)), Ordering::Release);
        if others().next().is_some() {
            self.count_move();
        }
        others().for_each(|other| remove_members(other, members));
        Some(new)
    }

    /// Removes blocks from a member, as far as one entry covers them. Returns the number of removed blocks, which is
    /// zero if no entry covers any of them, or `None` without any change if there is no free entry.
    pub(in crate::index) fn remove(self, member: Member, range: Range<u32>) -> Option<u32> {
        let members = MemberSet::single(member);
        let holds = |word: &&AtomicU64| {
            let interval = HeldInterval::from_word(word.load(Ordering::Relaxed));
            interval.members.contains(members) && interval.from < range.end && interval.until > range.start
        };
        let Some(word) = self.entries().iter().find(holds) else { return Some(0) };
        let interval = HeldInterval::from_word(word.load(Ordering::Relaxed));
        let removed = interval.from.max(range.start)..interval.until.min(range.end);
        let rest = [
            HeldInterval { members, until: removed.start, ..interval },
            HeldInterval { members, from: removed.end, ..interval },
        ];
        let mut remaining = HeldInterval { members: interval.members.without(members), ..interval }.to_word();
        let (mut moved, mut free) = ([None; 2], self.free_entries());
        for (moved, part) in moved.iter_mut().zip(rest) {
            let with_part = part.to_word();
            if with_part == 0 {
            } else if let Some(same) = self.mergeable_entry(part) {
                *moved = Some((same, same.load(Ordering::Relaxed) | with_part));
            } else if remaining == 0 {
                remaining = with_part;
            } else {
                *moved = Some((free.next()?, with_part));
            }
        }
        moved.iter().flatten().for_each(|(to, word)| to.store(*word, Ordering::Release));
        if moved.iter().any(Option::is_some) {
            self.count_move();
        }
        word.store(remaining, Ordering::Release);
        Some(removed.end - removed.start)
    }

    /// Removes a member from all entries. Returns the number of blocks that it held.
    pub(in crate::index) fn clear(self, member: Member) -> u32 {
        let (members, mut blocks) = (MemberSet::single(member), 0);
        for word in self.entries() {
            let interval = HeldInterval::from_word(word.load(Ordering::Relaxed));
            if interval.members.contains(members) {
                blocks += interval.until - interval.from;
                remove_members(word, members);
            }
        }
        blocks
    }

    /// Returns the entry with the same interval and group.
    fn mergeable_entry(self, interval: HeldInterval) -> Option<&'g AtomicU64> {
        self.entries().iter().find(|word| interval.is_mergeable(word.load(Ordering::Relaxed)))
    }

    /// Records a move: a member was added to one entry, and will then be removed from another.
    fn count_move(self) {
        self.words[MOVES_WORD].fetch_add(1, Ordering::AcqRel);
    }

    /// Returns the capacities for entries and for blocks.
    pub(in crate::index) fn capacity(self) -> (usize, usize) {
        (self.entry_capacity(), self.hash_slots().len())
    }

    /// Returns the positions of some blocks' hashes in a body with the initial capacity for entries, which most runs
    /// have.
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
    HEADER_WORDS + ((header & !DISPUTED) >> 32) as usize
}

/// Removes members from an entry.
fn remove_members(word: &AtomicU64, members: MemberSet) {
    let interval = HeldInterval::from_word(word.load(Ordering::Relaxed));
    word.store(
        HeldInterval { members: interval.members.without(members), ..interval }.to_word(),
        Ordering::Release,
    );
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
        assert_eq!(body.capacity(), (entries, blocks));
        body.write_hashes(0, &[7]);
        body.publish(1);
        body.mark_disputed();
        assert_eq!(body.add(Member(u16::MAX), 0..1), Some(1));
        let grown = body.grown(2 * entries, blocks);
        let body = RunBody::new(&grown);
        assert_eq!((body.capacity(), body.len()), ((2 * entries, blocks), 1));
        assert!(body.divergence(0, &[], 0, 0..0, &mut PendingPositions::default()).is_disputed);
        assert_eq!(
            body.intervals().collect::<Vec<_>>(),
            [HeldInterval { members: MemberSet::single(Member(u16::MAX)), from: 0, until: 1 }]
        );
        assert_eq!(body.published_hash(0), Some(7));
    }
}
