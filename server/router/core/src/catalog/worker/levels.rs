//! The index members that represent one worker's levels.

use super::LEVELS;
use crate::index::Member;

/// The member for each level, or none if the worker has reported no blocks for the level.
///
/// Levels with equal blocks share a member. So a worker that reports only one tier is a single member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::catalog) struct LevelMembers {
    slots: [ResultSlot; LEVELS],
    is_reported: [bool; LEVELS],
}

/// The position of a member's result in a [`QueryResult`](crate::catalog::QueryResult). Position zero is always empty
/// and stands for levels without a member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::catalog) struct ResultSlot(u16);

/// A member that has to be created when a tier is reported for the first time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::catalog) struct NewMember {
    /// The member that stood for the level before. The new member starts as its copy.
    pub(in crate::catalog) copied_from: Option<Member>,
}

impl ResultSlot {
    /// Returns the position for a member.
    #[inline]
    pub(in crate::catalog) fn of_member(member: Member) -> Self {
        Self(member.0 + 1)
    }

    #[inline]
    pub(in crate::catalog) fn index(self) -> usize {
        usize::from(self.0)
    }

    fn member(self) -> Option<Member> {
        self.0.checked_sub(1).map(Member)
    }
}

impl LevelMembers {
    /// Returns the position of the result for each level.
    #[inline]
    pub(in crate::catalog) fn slots(&self) -> [ResultSlot; LEVELS] {
        self.slots
    }

    /// Returns each distinct member of the worker with the narrowest level that it represents, the narrowest first.
    /// Level 0 is GPU memory, level 1 adds host memory, and level 2 has all tiers.
    pub(in crate::catalog) fn members(&self) -> impl DoubleEndedIterator<Item = (usize, Member)> + use<> {
        let Self { slots, .. } = *self;
        (0..LEVELS).filter_map(move |level| {
            let member = slots[level].member()?;
            let is_first = level == 0 || slots[level - 1] != slots[level];
            is_first.then_some((level, member))
        })
    }

    /// Returns the member that holds the blocks of all tiers, or `None` if the worker has reported no blocks.
    pub(in crate::catalog) fn widest_member(&self) -> Option<Member> {
        let (_, member) = self.members().next_back()?;
        Some(member)
    }

    /// Returns whether the index needs a new member before it can take the worker's first blocks for `level`, and which
    /// member the new one starts as a copy of. Returns `None` if the level already has a member that no narrower level
    /// shares.
    ///
    /// The caller creates the member, and passes it to [`with_level`](Self::with_level).
    pub(in crate::catalog) fn needed_member(&self, level: usize) -> Option<NewMember> {
        if self.is_reported[level] {
            return None;
        }
        let current = self.slots[level].member();
        // A member that also stands for a narrower level must not get the blocks of this one.
        let is_shared = level > 0 && self.slots[level] == self.slots[level - 1];
        if current.is_some() && !is_shared {
            return None;
        }
        Some(NewMember { copied_from: current })
    }

    /// Records that the worker has reported blocks for `level`. If the level has a new `member`, the wider levels that
    /// shared the level's old member switch to the new one too, because they include the level's tiers.
    pub(in crate::catalog) fn with_level(mut self, level: usize, member: Option<Member>) -> Self {
        self.is_reported[level] = true;
        if let Some(member) = member {
            let before = self.slots[level];
            for other in &mut self.slots[level..] {
                if *other == before {
                    *other = ResultSlot::of_member(member);
                }
            }
        }
        self
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// Reports levels in an order. Returns the members, and for each of them the levels whose blocks it holds.
    fn opened(order: &[usize]) -> (LevelMembers, Vec<BTreeSet<usize>>) {
        let (mut levels, mut holds) = (LevelMembers::default(), Vec::<BTreeSet<usize>>::new());
        for level in order {
            let needed = levels.needed_member(*level);
            let member = needed.map(|needed| {
                let copied = needed.copied_from.map(|copied| holds[usize::from(copied.0)].clone());
                holds.push(copied.unwrap_or_default());
                Member(holds.len() as u16 - 1)
            });
            levels = levels.with_level(*level, member);
            for (first, member) in levels.members() {
                if first >= *level {
                    holds[usize::from(member.0)].insert(*level);
                }
            }
        }
        (levels, holds)
    }

    #[test]
    fn each_level_member_holds_all_tiers_up_to_its_level() {
        let orders: [&[usize]; 16] = [
            &[],
            &[0],
            &[1],
            &[2],
            &[0, 1],
            &[1, 0],
            &[0, 2],
            &[2, 0],
            &[1, 2],
            &[2, 1],
            &[0, 1, 2],
            &[0, 2, 1],
            &[1, 0, 2],
            &[1, 2, 0],
            &[2, 0, 1],
            &[2, 1, 0],
        ];
        for order in orders {
            let (levels, holds) = opened(order);
            for level in 0..LEVELS {
                let expected: BTreeSet<usize> =
                    order.iter().copied().filter(|other| *other <= level).collect();
                let held = levels.slots()[level].member().map(|member| holds[usize::from(member.0)].clone());
                assert_eq!(held.unwrap_or_default(), expected, "{order:?}, level {level}");
            }
            assert_eq!(levels.members().count(), order.len(), "{order:?}");
            assert!(order.iter().all(|level| levels.needed_member(*level).is_none()));
        }
    }
}
