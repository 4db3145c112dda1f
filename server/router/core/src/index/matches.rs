//! Index lookup results.

use super::Member;
use super::runs::MemberSet;

/// Ends the linked list of a group. No entry has this position.
const END_OF_LIST: u32 = u32::MAX;

/// The length in blocks of the contiguous chain prefix that each member holds.
///
/// Members in one group that hold the same number of blocks share an entry.
#[derive(Clone, Debug, Default)]
pub struct PrefixMatches {
    groups: Vec<MatchGroup>,
    /// The entries for all groups. Each group's entries form a linked list.
    prefixes: Vec<PrefixEntry>,
    /// Scratch memory for the packed intervals that cover the current block.
    pub(super) scratch_words: Vec<u64>,
}

/// The matches for one member group.
#[derive(Clone, Copy, Debug)]
struct MatchGroup {
    /// The position of the group's first entry, or [`END_OF_LIST`].
    first: u32,
    /// The bits of the members without an entry.
    unmatched: u32,
    /// The bitmask of all members in the group.
    all: u32,
}

/// Members that hold the same number of blocks.
#[derive(Clone, Copy, Debug)]
struct PrefixEntry {
    members: MemberSet,
    len: u32,
    /// The position of the group's next entry, or [`END_OF_LIST`].
    next: u32,
}

impl PrefixMatches {
    /// Creates an empty result for members with numbers below `members`.
    pub fn new(members: usize) -> Self {
        let group_count = MemberSet::group_count(members) as u32;
        let groups =
            (0..group_count).map(|group| MatchGroup::new(MemberSet::below(group, members))).collect();
        Self { groups, prefixes: Vec::new(), scratch_words: Vec::new() }
    }

    /// Returns the number of blocks that a member holds from the start of the chain.
    pub fn prefix_len(&self, member: Member) -> u32 {
        let members = MemberSet::single(member);
        let Some(group) = self.groups.get(members.group as usize) else { return 0 };
        let mut next = group.first;
        while let Some(entry) = self.prefixes.get(next as usize) {
            if entry.members.bits & members.bits != 0 {
                return entry.len;
            }
            next = entry.next;
        }
        0
    }

    /// Returns the members that hold at least one block, with their block counts, in no particular order.
    pub fn iter(&self) -> impl Iterator<Item = (Member, u32)> {
        self.prefixes.iter().flat_map(|entry| entry.members.iter().map(|member| (member, entry.len)))
    }

    /// Removes all matches.
    pub(crate) fn clear(&mut self) {
        for entry in self.prefixes.drain(..) {
            if let Some(group) = self.groups.get_mut(entry.members.group as usize) {
                group.first = END_OF_LIST;
                group.unmatched = group.all;
            }
        }
    }

    /// Records that `members` hold the first `len` blocks of the chain. Members that already have a match keep it.
    #[inline]
    pub(super) fn insert(&mut self, members: MemberSet, len: u32) {
        let Some(group) = self.groups.get_mut(members.group as usize) else { return };
        // A member that moves from one entry of a run to another may be found in both.
        let bits = members.bits & group.unmatched;
        if bits != 0 {
            group.unmatched &= !bits;
            group.push_entry(&mut self.prefixes, MemberSet { bits, ..members }, len);
        }
    }

    /// Lengthens the match of those `members` that have matched exactly the first `at` blocks of the chain.
    /// `count_more` returns the number of further blocks that they hold. The function calls `count_more` at most once,
    /// and only if there are such members.
    #[inline]
    pub(super) fn extend(&mut self, members: MemberSet, at: u32, mut count_more: impl FnMut() -> u32) {
        let Some(group) = self.groups.get_mut(members.group as usize) else { return };
        let mut extended_len = None;
        let mut next = group.first;
        while let Some(entry) = self.prefixes.get_mut(next as usize) {
            next = entry.next;
            let bits = entry.members.bits & members.bits;
            if entry.len != at || bits == 0 {
                continue;
            }

            let len = *extended_len.get_or_insert_with(|| at + count_more());
            if entry.members.bits == bits {
                entry.len = len;
            } else if len > at {
                // Only some members in the entry hold more blocks, so they move to a separate entry.
                entry.members.bits &= !bits;
                group.push_entry(&mut self.prefixes, MemberSet { bits, ..members }, len);
            }
        }
    }
}

impl MatchGroup {
    fn new(members: MemberSet) -> Self {
        Self { first: END_OF_LIST, unmatched: members.bits, all: members.bits }
    }

    /// Adds an entry at the front of the group's linked list.
    #[inline]
    fn push_entry(&mut self, prefixes: &mut Vec<PrefixEntry>, members: MemberSet, len: u32) {
        let position = prefixes.len() as u32;
        prefixes.push(PrefixEntry { members, len, next: self.first });
        self.first = position;
    }
}
