//! Sweeps: operations on one member in all runs.
//!
//! While a sweep is in progress, a writer may move blocks to a run that the sweep has already visited. The writer
//! then applies the operation to the blocks that it moves.

use crate::planted_bugs::PlantedBug;
use crate::sync::atomic::{AtomicUsize, Ordering};
use crate::sync::{RwLock, RwLockReadGuard};

use super::Member;
use super::runs::{HeldInterval, MemberSet};

/// The operation of a sweep.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SweepAction {
    /// Removes all blocks of the member.
    Clear,
    /// Adds all blocks of the member to this one.
    Copy(Member),
}

/// The sweeps in progress.
#[derive(Debug, Default)]
pub(super) struct Sweeps(RwLock<Vec<Sweep>>);

#[derive(Debug)]
struct Sweep {
    member: Member,
    action: SweepAction,
    /// Blocks to which writers applied the operation.
    moved_blocks: AtomicUsize,
}

/// Read access to the sweeps in progress. While it exists, no sweep starts or ends.
pub(super) struct ActiveSweeps<'a>(RwLockReadGuard<'a, Vec<Sweep>>);

impl Sweeps {
    pub(super) fn active(&self) -> ActiveSweeps<'_> {
        ActiveSweeps(self.0.read())
    }

    /// Registers a sweep, so that writers apply its operation to the blocks that they move.
    pub(super) fn begin(&self, member: Member, action: SweepAction) {
        self.update(|sweeps| sweeps.push(Sweep { member, action, moved_blocks: AtomicUsize::new(0) }));
    }

    /// Unregisters a sweep. Returns the number of blocks to which writers applied its operation.
    pub(super) fn end(&self, member: Member, action: SweepAction) -> usize {
        let moved = self.update(|sweeps| {
            let at = sweeps.iter().position(|sweep| sweep.member == member && sweep.action == action)?;
            Some(sweeps.swap_remove(at).moved_blocks.into_inner())
        });
        moved.unwrap_or(0)
    }

    fn update<T>(&self, change: impl FnOnce(&mut Vec<Sweep>) -> T) -> T {
        change(&mut self.0.write())
    }
}

impl ActiveSweeps<'_> {
    /// Returns the members of an interval, except those that are being cleared.
    pub(super) fn remaining_members(&self, interval: HeldInterval) -> MemberSet {
        let clears = self.0.iter().filter(|sweep| {
            sweep.action == SweepAction::Clear && !PlantedBug::SweepMissesMovedBlocks.is_on()
        });
        clears.fold(interval.members, |members, sweep| {
            let cleared = MemberSet::single(sweep.member);
            if members.contains(cleared) {
                sweep.moved_blocks.fetch_add(interval.range().len(), Ordering::Relaxed);
            }
            members.without(cleared)
        })
    }

    /// Applies the copies in progress to blocks that were moved. `copy_member` adds the moved blocks of its first
    /// member to its second, and returns their number.
    pub(super) fn copy_members(&self, mut copy_member: impl FnMut(Member, Member) -> Option<usize>) {
        for sweep in self.0.iter().filter(|_| !PlantedBug::SweepMissesMovedBlocks.is_on()) {
            if let SweepAction::Copy(to) = sweep.action {
                let copied = copy_member(sweep.member, to).unwrap_or(0);
                sweep.moved_blocks.fetch_add(copied, Ordering::Relaxed);
            }
        }
    }
}
