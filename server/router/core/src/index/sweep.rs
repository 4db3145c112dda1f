//! Sweeps: operations on one member across all runs.
//!
//! While a sweep is in progress, a writer may move blocks to a run that the sweep has already visited. The writer
//! then applies the operation to the blocks that it moves.

use hearth_proto::planted_bug;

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
    /// Returns the sweeps in progress, and keeps any sweep from starting or ending until the result is dropped.
    pub(super) fn active(&self) -> ActiveSweeps<'_> {
        ActiveSweeps(self.0.read())
    }

    /// Registers a sweep, so that writers apply its operation to the blocks that they move.
    pub(super) fn begin(&self, member: Member, action: SweepAction) {
        self.0.write().push(Sweep { member, action, moved_blocks: AtomicUsize::new(0) });
    }

    /// Unregisters a sweep. Returns the number of blocks to which writers applied its operation.
    pub(super) fn end(&self, member: Member, action: SweepAction) -> usize {
        let mut sweeps = self.0.write();
        let position = sweeps.iter().position(|sweep| sweep.member == member && sweep.action == action);
        let Some(position) = position else { return 0 };
        sweeps.swap_remove(position).moved_blocks.into_inner()
    }
}

impl ActiveSweeps<'_> {
    /// Returns the members of `interval` without those that a sweep is clearing, and adds the blocks to the counts of
    /// those sweeps. A writer calls this for blocks that it moves to a new run, because the sweeps may have passed that
    /// run already.
    pub(super) fn apply_clears(&self, interval: HeldInterval) -> MemberSet {
        planted_bug!(SweepMissesMovedBlocks => return interval.members);
        let mut members = interval.members;
        for sweep in self.0.iter().filter(|sweep| sweep.action == SweepAction::Clear) {
            let cleared = MemberSet::single(sweep.member);
            if members.contains(cleared) {
                sweep.moved_blocks.fetch_add(interval.range().len(), Ordering::Relaxed);
                members = members.without(cleared);
            }
        }
        members
    }

    /// Calls `copy_member(from, to)` for each sweep that is copying a member, and adds the returned number of blocks to
    /// that sweep's count. A writer calls this for blocks that it has moved to a new run, because the sweeps may have
    /// passed that run already.
    pub(super) fn apply_copies(&self, mut copy_member: impl FnMut(Member, Member) -> Option<usize>) {
        planted_bug!(SweepMissesMovedBlocks => return);
        for sweep in self.0.iter() {
            if let SweepAction::Copy(to) = sweep.action {
                let copied = copy_member(sweep.member, to).unwrap_or(0);
                sweep.moved_blocks.fetch_add(copied, Ordering::Relaxed);
            }
        }
    }
}
