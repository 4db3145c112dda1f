//! Intervals of a run that members hold, packed into words.
//!
//! One word covers up to 28 members, because many members hold the same blocks. From its lowest bits to its highest, a word
//! has one bit per member, the group number, the first block's offset, and the last block's offset.

use std::ops::Range;

use super::OFFSET_BITS;
use crate::index::Member;

/// Members per group: the bits of a word that the other fields leave.
const GROUP_MEMBERS: u32 = 28;
/// Size of a group number in bits.
const GROUP_BITS: u32 = 12;
const FROM_SHIFT: u32 = GROUP_MEMBERS + GROUP_BITS;
const LAST_SHIFT: u32 = FROM_SHIFT + OFFSET_BITS;

const _: () = assert!(LAST_SHIFT + OFFSET_BITS == u64::BITS, "the fields fill a word");
const _: () = assert!((u16::MAX as u32) / GROUP_MEMBERS < 1 << GROUP_BITS, "every member has a group");

/// A set of members from one group. A group has 28 consecutive numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::index) struct MemberSet {
    pub(in crate::index) group: u32,
    /// One bit for each member, by its position in the group.
    pub(in crate::index) bits: u32,
}

/// An interval of a run, and the members that hold all of its blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::index) struct HeldInterval {
    /// If it is empty, the interval has no meaning.
    pub(in crate::index) members: MemberSet,
    pub(in crate::index) from: u32,
    /// The end, exclusive.
    pub(in crate::index) until: u32,
}

impl MemberSet {
    /// Returns the set of one member.
    #[inline]
    pub(in crate::index) fn single(member: Member) -> Self {
        let number = u32::from(member.0);
        Self { group: number / GROUP_MEMBERS, bits: 1 << (number % GROUP_MEMBERS) }
    }

    /// Returns the set of all members in `group` whose numbers are less than `members`.
    pub(in crate::index) fn below(group: u32, members: usize) -> Self {
        let count = members.saturating_sub((group * GROUP_MEMBERS) as usize).min(GROUP_MEMBERS as usize);
        Self { group, bits: (1 << count) - 1 }
    }

    /// Returns the number of groups for `members` members.
    pub(in crate::index) fn group_count(members: usize) -> usize {
        members.div_ceil(GROUP_MEMBERS as usize)
    }

    #[inline]
    pub(in crate::index) fn is_empty(self) -> bool {
        self.bits == 0
    }

    /// Returns whether all members of `other` are in this set.
    #[inline]
    pub(in crate::index) fn contains(self, other: Self) -> bool {
        self.group == other.group && self.bits & other.bits == other.bits
    }

    /// Returns the members that are not in `other`.
    #[inline]
    pub(in crate::index) fn without(self, other: Self) -> Self {
        let removed = if self.group == other.group { other.bits } else { 0 };
        Self { bits: self.bits & !removed, ..self }
    }

    /// Returns the members in ascending order.
    #[inline]
    pub(in crate::index) fn iter(self) -> impl Iterator<Item = Member> {
        let first_number = self.group * GROUP_MEMBERS;
        let mut remaining_bits = self.bits;
        std::iter::from_fn(move || {
            if remaining_bits == 0 {
                return None;
            }
            let number = first_number + remaining_bits.trailing_zeros();
            // Clears the lowest bit that is set.
            remaining_bits &= remaining_bits - 1;
            Some(Member(number as u16))
        })
    }
}

impl HeldInterval {
    #[inline]
    pub(in crate::index) fn from_word(word: u64) -> Self {
        let group = bit_field(word, GROUP_MEMBERS, GROUP_BITS);
        let bits = bit_field(word, 0, GROUP_MEMBERS);
        let from = bit_field(word, FROM_SHIFT, OFFSET_BITS);
        let last = bit_field(word, LAST_SHIFT, OFFSET_BITS);
        Self { members: MemberSet { group, bits }, from, until: last + 1 }
    }

    /// Packs the interval. The result is zero if no member holds a block.
    #[inline]
    pub(in crate::index) fn to_word(self) -> u64 {
        if self.members.is_empty() || self.range().is_empty() {
            return 0;
        }
        debug_assert!(self.until <= 1 << OFFSET_BITS, "the last offset does not fit into its field");
        u64::from(self.until - 1) << LAST_SHIFT
            | u64::from(self.from) << FROM_SHIFT
            | u64::from(self.members.group) << GROUP_MEMBERS
            | u64::from(self.members.bits)
    }

    pub(in crate::index) fn range(&self) -> Range<u32> {
        self.from..self.until
    }

    #[inline]
    pub(in crate::index) fn has_member(&self, member: Member) -> bool {
        self.members.contains(MemberSet::single(member))
    }

    #[inline]
    pub(in crate::index) fn has_block(&self, offset: u32) -> bool {
        self.range().contains(&offset)
    }

    #[inline]
    pub(in crate::index) fn without_member(self, member: Member) -> Self {
        Self { members: self.members.without(MemberSet::single(member)), ..self }
    }

    /// Returns the offsets that are both in the interval and in `range`. The result may be empty.
    #[inline]
    pub(in crate::index) fn overlap(&self, range: &Range<u32>) -> Range<u32> {
        self.from.max(range.start)..self.until.min(range.end)
    }

    /// Returns the number of blocks, counted once for each member.
    pub(in crate::index) fn copies(&self) -> u32 {
        self.range().len() as u32 * self.members.bits.count_ones()
    }

    /// Returns whether the packed interval `word` covers the same blocks as this interval, for the same group of
    /// members. One word can then hold the members of both.
    #[inline]
    pub(in crate::index) fn is_mergeable(&self, word: u64) -> bool {
        word != 0 && differ_only_in_members(word, self.to_word())
    }
}

/// Returns whether the packed interval `word` contains the block at `offset`. Zero is an unused entry, and contains no
/// block.
#[inline]
pub(in crate::index) fn is_held(word: u64, offset: u32) -> bool {
    let interval = HeldInterval::from_word(word);
    // Lookups test dozens of words, so this avoids one branch for each condition.
    (word != 0) & (interval.from <= offset) & (offset < interval.until)
}

/// Combines packed intervals that cover the same blocks for the same group of members into one word with all their
/// members. The order of `words` changes.
pub(in crate::index) fn merge_equal_intervals(words: &mut Vec<u64>) {
    // The members are the lowest bits, so sorting makes such words neighbours.
    words.sort_unstable();
    words.dedup_by(|next, kept| {
        let is_mergeable = differ_only_in_members(*next, *kept);
        if is_mergeable {
            *kept |= *next;
        }
        is_mergeable
    });
}

/// Returns whether two words have the same interval and group.
#[inline]
fn differ_only_in_members(word: u64, other: u64) -> bool {
    word >> GROUP_MEMBERS == other >> GROUP_MEMBERS
}

/// Returns `width` bits of a word, from bit `shift` on.
#[inline]
fn bit_field(word: u64, shift: u32, width: u32) -> u32 {
    (word >> shift) as u32 & ((1 << width) - 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_word_encodes_an_interval() {
        for number in [0, 27, 28, 1_000, u16::MAX] {
            for (from, until) in [(0, 1), (0, 4_096), (4_095, 4_096), (17, 300)] {
                let interval = HeldInterval { members: MemberSet::single(Member(number)), from, until };
                let word = interval.to_word();
                assert_eq!(HeldInterval::from_word(word), interval);
                assert_eq!(interval.members.iter().collect::<Vec<_>>(), [Member(number)]);
                let offsets = [from.wrapping_sub(1), from, until - 1, until];
                assert_eq!(offsets.map(|offset| is_held(word, offset)), [false, true, true, false]);
            }
        }
        assert!(!is_held(0, 0));
        assert_eq!(HeldInterval { members: MemberSet::single(Member(3)), from: 5, until: 5 }.to_word(), 0);
    }

    #[test]
    fn a_set_contains_only_its_members() {
        let all = MemberSet::below(1, 40);
        assert_eq!(all.iter().collect::<Vec<_>>(), (28..40).map(Member).collect::<Vec<_>>());
        assert!(all.contains(MemberSet::single(Member(39))) && !all.contains(MemberSet::single(Member(40))));
        assert!(!all.contains(MemberSet::single(Member(11))), "the member of another group");
        let others = all.without(MemberSet::single(Member(30)));
        assert_eq!(others.iter().map(|member| member.0).take(3).collect::<Vec<_>>(), [28, 29, 31]);
        assert_eq!(all.without(MemberSet::single(Member(2))), all);
        assert!(MemberSet::below(2, 40).is_empty() && MemberSet::below(0, 40).bits.count_ones() == 28);
        assert_eq!([0, 1, 28, 29, 65_536].map(MemberSet::group_count), [0, 1, 1, 2, 2_341]);
    }

    #[test]
    fn words_with_equal_intervals_are_merged() {
        let word = |member, until| {
            HeldInterval { members: MemberSet::single(Member(member)), from: 0, until }.to_word()
        };
        let mut words = vec![word(1, 9), word(2, 8), word(3, 9), word(28, 9), word(1, 9)];
        merge_equal_intervals(&mut words);
        let intervals: Vec<_> = words.into_iter().map(HeldInterval::from_word).collect();
        let describe = |interval: &HeldInterval| {
            (interval.until, interval.members.iter().map(|member| member.0).collect::<Vec<_>>())
        };
        assert_eq!(
            intervals.iter().map(describe).collect::<Vec<_>>(),
            [(8, vec![2]), (9, vec![1, 3]), (9, vec![28])]
        );
    }
}
