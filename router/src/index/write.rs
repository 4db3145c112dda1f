//! Changes of the index: members add and remove blocks.

use crossbeam_epoch::Guard;

use super::runs::{BLOCKS_MAX, ENTRIES_MIN, HeldInterval, MemberSet, Run, RunBody, RunCounts};
use super::sweep::SweepAction;
use super::table::{BATCH, BlockLocation};
use super::{AddResult, IndexError, Member, PrefixIndex, RemoveResult};
use crate::planted_bugs::PlantedBug;
use crate::sync::atomic::Ordering;
use crate::sync::epoch::OwnedWords;

/// Minimum capacity of a run for blocks.
const BLOCKS_MIN: usize = 8;
/// Table slots that are prefetched for a new block: about two cache lines.
const PREFETCHED_SLOTS: usize = 9;
/// Removals after which a run is compacted. Long runs wait until an eighth of their blocks was removed.
const COMPACTION_REMOVALS_MIN: u32 = if cfg!(feature = "shuttle") { 2 } else { 16 };

/// A run that is locked for writing.
pub(super) struct LockedRun<'g, 'w> {
    index: &'g PrefixIndex,
    number: u32,
    run: &'g Run,
    counts: &'w mut RunCounts,
    guard: &'g Guard,
}

impl PrefixIndex {
    /// Adds consecutive blocks of a chain to a member. `parent` is the block before them, or `None` if they start the
    /// chain.
    ///
    /// # Errors
    /// [`IndexError::Full`]. The blocks before the failure are added.
    pub fn add(&self, member: Member, parent: Option<u64>, blocks: &[u64]) -> Result<AddResult, IndexError> {
        let guard = &crossbeam_epoch::pin();
        self.prefetch_blocks(&blocks[..blocks.len().min(BATCH)], guard);
        let (mut parent, mut rest, mut added) = (parent, blocks, AddResult::default());
        let mut last = parent.and_then(|hash| self.locate(hash, guard)).map(|(location, ..)| location);
        while let Some(hash) = rest.first() {
            let processed = match self.locate(*hash, guard) {
                Some((location, ..)) => {
                    self.add_known(member, location, parent, rest, guard).map(|(processed, newly_held)| {
                        added.newly_held += newly_held;
                        (
                            BlockLocation { offset: location.offset + processed as u32 - 1, ..location },
                            processed,
                        )
                    })
                }
                None => self.add_new(member, last, parent, rest, guard)?.inspect(|(_, processed)| {
                    added.new_blocks += processed;
                    added.newly_held += processed;
                }),
            };
            // `None` means that another writer has changed the run: look the block up again.
            if let Some((location, processed)) = processed {
                last = Some(location);
                parent = Some(rest[processed - 1]);
                rest = &rest[processed..];
            }
        }
        Ok(added)
    }

    /// Removes blocks from a member.
    pub fn remove(&self, member: Member, blocks: &[u64]) -> RemoveResult {
        let guard = &crossbeam_epoch::pin();
        let (mut removed, mut rest) = (RemoveResult::default(), blocks);
        while let Some((hash, others)) = rest.split_first() {
            let Some((location, ..)) = self.locate(*hash, guard) else {
                removed.unknown += 1;
                rest = others;
                continue;
            };
            let processed =
                self.change_run(location.run, guard, |locked| locked.remove(member, location.offset, rest));
            if let Some((processed, held)) = processed {
                removed.held += held;
                removed.unknown += processed - held;
                rest = &rest[processed..];
            }
        }
        removed
    }

    /// Removes all blocks of a member. Returns the number of blocks that it held.
    ///
    /// Concurrent changes by other members do not affect the result. Blocks that the member itself adds during the
    /// call may remain. The call visits all runs.
    pub fn clear(&self, member: Member) -> usize {
        self.sweep(member, SweepAction::Clear, |locked| locked.clear(member))
    }

    /// Applies an operation to each run with blocks of `member`. Returns the number of affected blocks.
    pub(super) fn sweep(
        &self,
        member: Member,
        action: SweepAction,
        change: impl Fn(&mut LockedRun<'_, '_>) -> Option<usize>,
    ) -> usize {
        self.sweeps.begin(member, action);
        let mut changed = 0;
        for number in 1..self.runs.numbers_end() {
            let guard = &crossbeam_epoch::pin();
            let is_affected = |run: &Run| {
                run.body(guard).is_some_and(|body| {
                    body.intervals().any(|interval| interval.members.contains(MemberSet::single(member)))
                })
            };
            if self.runs.get(number).is_some_and(is_affected) {
                changed += self.change_run(number, guard, &change).unwrap_or(0);
            }
        }
        changed + self.sweeps.end(member, action)
    }

    /// Prefetches the table slots of blocks.
    #[inline]
    fn prefetch_blocks(&self, blocks: &[u64], guard: &Guard) {
        blocks
            .iter()
            .for_each(|hash| self.table.prefetch(self.table.keyed_hash(*hash), PREFETCHED_SLOTS, guard));
    }

    /// Adds blocks that are in the index already. Returns the number of processed blocks, and how many of them the
    /// member did not hold before. Returns `None` if the first block is no longer there.
    fn add_known(
        &self,
        member: Member,
        location: BlockLocation,
        parent: Option<u64>,
        blocks: &[u64],
        guard: &Guard,
    ) -> Option<(usize, usize)> {
        self.change_run(location.run, guard, |locked| locked.add(member, location.offset, parent, blocks))
    }

    /// Adds blocks that are not in the index. If `last` is the end of its run, they are appended to it; otherwise
    /// they start a new run. Returns the location of the last added block and the number of added blocks, or `None`
    /// if another writer has added the first one.
    fn add_new(
        &self,
        member: Member,
        last: Option<BlockLocation>,
        parent: Option<u64>,
        blocks: &[u64],
        guard: &Guard,
    ) -> Result<Option<(BlockLocation, usize)>, IndexError> {
        let appended = last.and_then(|last| {
            self.change_run(last.run, guard, |locked| {
                let is_end = |body: &RunBody<'_>| {
                    let len = body.len();
                    last.offset as usize + 1 == len && len < BLOCKS_MAX && body.hash_at(last.offset) == parent
                };
                locked.body().filter(is_end)?;
                Some(locked.append(member, blocks))
            })
        });
        if let Some(processed) = appended {
            return Ok(processed);
        }
        let (number, _) = self.runs.allocate().ok_or(IndexError::Full)?;
        let processed = self.change_run(number, guard, |locked| {
            locked.replace_body(Some(RunBody::empty(ENTRIES_MIN, blocks.len().max(BLOCKS_MIN))));
            Some(locked.append(member, blocks))
        });
        Ok(processed.flatten())
    }

    /// Locks a run and changes it. Then deletes the run if no member holds any of it, or compacts it if enough blocks
    /// were removed.
    pub(super) fn change_run<T>(
        &self,
        number: u32,
        guard: &Guard,
        change: impl FnOnce(&mut LockedRun<'_, '_>) -> Option<T>,
    ) -> Option<T> {
        let run = self.runs.get(number)?;
        let mut counts = run.lock();
        let mut locked = LockedRun { index: self, number, run, counts: &mut counts, guard };
        let changed = change(&mut locked);
        if let Some(body) = locked.body() {
            if locked.counts.copies == 0 {
                locked.delete(body);
            } else if locked.counts.removed >= COMPACTION_REMOVALS_MIN.max(body.len() as u32 / 8) {
                locked.compact(body);
            }
        }
        changed
    }
}

impl<'g> LockedRun<'g, '_> {
    pub(super) fn body(&self) -> Option<RunBody<'g>> {
        self.run.body(self.guard)
    }

    /// Replaces the body, and updates the memory count.
    fn replace_body(&mut self, body: Option<OwnedWords>) {
        let before = self.body().map_or(0, |body| body.bytes());
        let after = body.as_ref().map_or(0, |body| size_of_val(&**body));
        self.run.replace_body(body, self.guard);
        self.index.body_bytes.fetch_add(after, Ordering::Relaxed);
        self.index.body_bytes.fetch_sub(before, Ordering::Relaxed);
    }

    /// Grows the body if its capacities are below `entries` and `blocks`.
    fn reserve(&mut self, entries: usize, blocks: usize) -> Option<RunBody<'g>> {
        let body = self.body()?;
        let (entry_capacity, block_capacity) = body.capacity();
        if entries > entry_capacity || blocks > block_capacity {
            let entries = if entries > entry_capacity { entry_capacity * 2 } else { entry_capacity };
            let blocks =
                if blocks > block_capacity { blocks.max(block_capacity * 3 / 2) } else { block_capacity };
            self.replace_body(Some(body.grown(entries, blocks)));
        }
        self.body()
    }

    fn add(
        &mut self,
        member: Member,
        offset: u32,
        parent: Option<u64>,
        blocks: &[u64],
    ) -> Option<(usize, usize)> {
        let body = self.body().filter(|body| body.hash_at(offset) == blocks.first().copied())?;
        // Only published blocks count. The writer of any other block has withdrawn it before it released this lock.
        let common = Some(body.common_blocks(offset, blocks)).filter(|common| *common > 0)?;
        if offset.checked_sub(1).is_some_and(|known| body.hash_at(known) != parent) {
            body.mark_disputed();
            // Chains can now enter the run at this block. The filter keeps it for ever, because no event shows that
            // the entry has become unnecessary.
            self.index.run_filter.add(self.index.table.keyed_hash(blocks[0]));
        }
        let newly_held = self.add_interval(member, offset, common as u32)?;
        Some((common, newly_held as usize))
    }

    /// Removes the first block from the run filter. Its table entry must be removed before.
    fn remove_head(&self, body: RunBody<'_>) {
        if let Some(hash) = body.published_hash(0) {
            self.index.run_filter.remove(self.index.table.keyed_hash(hash));
        }
    }

    /// Adds `blocks` blocks from `offset` on to a member. Returns the number of blocks that it did not hold before.
    pub(super) fn add_interval(&mut self, member: Member, offset: u32, blocks: u32) -> Option<u32> {
        let newly_held = loop {
            let body = self.body()?;
            match body.add(member, offset..offset + blocks) {
                Some(newly_held) => break newly_held,
                None => self.reserve(body.capacity().0 + 1, 0)?,
            };
        };
        self.counts.copies += newly_held;
        self.run.touch(self.index.now.load(Ordering::Relaxed));
        Some(newly_held)
    }

    /// Appends new blocks. Returns the location of the last one and the number of appended blocks, or `None` if the
    /// index already contains the first.
    fn append(&mut self, member: Member, blocks: &[u64]) -> Option<(BlockLocation, usize)> {
        let len = self.body()?.len();
        let blocks = &blocks[..blocks.len().min(BLOCKS_MAX - len)];
        let body = self.reserve(0, len + blocks.len())?;
        let head = blocks.first().filter(|_| len == 0).map(|hash| self.index.table.keyed_hash(*hash));
        if let Some(head) = head {
            self.index.run_filter.add(head);
        }
        let (index, guard) = (self.index, self.guard);
        let is_same_block = |location: BlockLocation, hash: u64| {
            let body = index.runs.get(location.run).and_then(|run| run.body(guard));
            body.is_some_and(|body| body.hash_at(location.offset) == Some(hash))
        };
        let mut processed = 0;
        for batch in blocks.chunks(BATCH) {
            let first = BlockLocation { run: self.number, offset: (len + processed) as u32 };
            body.write_hashes(first.offset, batch);
            if processed > 0 {
                index.prefetch_blocks(batch, guard);
            }
            let added = index.table.insert(batch, first, guard, is_same_block);
            processed += added;
            if added < batch.len() {
                break;
            }
        }
        if processed == 0 {
            if let Some(head) = head {
                self.index.run_filter.remove(head);
            }
            return None;
        }
        body.publish(processed as u32);
        self.add_interval(member, len as u32, processed as u32)?;
        Some((BlockLocation { run: self.number, offset: (len + processed - 1) as u32 }, processed))
    }

    /// Removes blocks from a member, from the first on as long as they are neighbours in the run. Returns the number
    /// of processed blocks, and how many of them the member held.
    fn remove(&mut self, member: Member, offset: u32, blocks: &[u64]) -> Option<(usize, usize)> {
        let body = self.body().filter(|body| body.hash_at(offset) == blocks.first().copied())?;
        let (mut range, mut processed) = (offset..offset + 1, 1);
        // Engines remove chains forwards or backwards. Only one direction is followed, so that a repeated block is
        // not counted twice.
        let mut is_forwards = None;
        while let Some(next) = blocks.get(processed) {
            let is_next = |at: u32| body.published_hash(at) == Some(*next);
            if is_forwards != Some(false) && is_next(range.end) {
                (is_forwards, range.end) = (Some(true), range.end + 1);
            } else if is_forwards != Some(true) && range.start > 0 && is_next(range.start - 1) {
                (is_forwards, range.start) = (Some(false), range.start - 1);
            } else {
                break;
            }
            processed += 1;
        }
        let mut held = 0;
        loop {
            let body = self.body()?;
            match body.remove(member, range.clone()) {
                Some(0) => break,
                Some(more) => held += more,
                None => _ = self.reserve(body.capacity().0 + 1, 0)?,
            }
        }
        self.counts.copies -= held;
        self.counts.removed += held;
        Some((processed, held as usize))
    }

    /// Adds the blocks of `from` to `to`. Returns the number of blocks that `to` did not hold before.
    pub(super) fn copy_member(&mut self, from: Member, to: Member) -> Option<usize> {
        let is_of_member = |interval: &HeldInterval| interval.members.contains(MemberSet::single(from));
        let intervals: Vec<HeldInterval> = self.body()?.intervals().filter(is_of_member).collect();
        let copied: Option<u32> = intervals
            .iter()
            .map(|interval| self.add_interval(to, interval.from, interval.until - interval.from))
            .sum();
        copied.map(|copied| copied as usize)
    }

    fn clear(&mut self, member: Member) -> Option<usize> {
        let held = self.body()?.clear(member);
        self.counts.copies -= held;
        self.counts.removed += held;
        Some(held as usize)
    }

    /// Deletes the run, even if members hold blocks of it. Returns the number of held blocks.
    pub(super) fn delete(&mut self, body: RunBody<'_>) -> u32 {
        for (offset, hash) in (0..).zip(body.block_hashes()) {
            let location = BlockLocation { run: self.number, offset };
            self.index.table.replace(self.index.table.keyed_hash(hash), location, None, self.guard);
        }
        self.remove_head(body);
        self.replace_body(None);
        let copies = std::mem::take(self.counts).copies;
        self.index.runs.free(self.number);
        copies
    }

    /// Removes blocks that no member holds, if they are a quarter of the run. The held blocks at the start stay, and
    /// all others move to runs of their own.
    fn compact(&mut self, body: RunBody<'g>) {
        self.counts.removed = 0;
        let hashes: Vec<u64> = body.block_hashes().collect();
        let mut is_held = vec![false; hashes.len()];
        body.intervals().for_each(|interval| {
            let range = interval.range();
            is_held[range.start as usize..range.end as usize].fill(true);
        });
        let unused = is_held.iter().filter(|is_held| !**is_held).count();
        if unused * 4 < hashes.len() {
            return;
        }
        let mut first = 0;
        for stretch in is_held.chunk_by(|a, b| a == b) {
            let range = first..first + stretch.len();
            first = range.end;
            if stretch[0] && range.start > 0 && self.split_off(body, &hashes, range.clone()).is_some() {
                continue;
            }
            if !stretch[0] || range.start > 0 {
                for offset in range {
                    let location = BlockLocation { run: self.number, offset: offset as u32 };
                    self.index.table.replace(
                        self.index.table.keyed_hash(hashes[offset]),
                        location,
                        None,
                        self.guard,
                    );
                }
            }
        }
        if !is_held[0] {
            self.remove_head(body);
        }
        let kept = is_held.iter().take_while(|is_held| **is_held).count();
        let copies = |part: Option<&OwnedWords>| {
            part.map_or(0, |part| RunBody::new(part).intervals().map(|interval| interval.copies()).sum())
        };
        let kept = (kept > 0).then(|| body.extract(0..kept as u32, &hashes, |interval| interval.members));
        self.counts.copies = copies(kept.as_ref());
        let is_gone = kept.is_none();
        self.replace_body(kept);
        if is_gone {
            std::mem::take(self.counts);
            self.index.runs.free(self.number);
        }
    }

    /// Moves a part of the run to a new run.
    fn split_off(&mut self, body: RunBody<'g>, hashes: &[u64], range: std::ops::Range<usize>) -> Option<()> {
        let index = self.index;
        let (number, run) = index.runs.allocate()?;
        let sweeps = index.sweeps.active();
        let part = body.extract(range.start as u32..range.end as u32, hashes, |interval| {
            sweeps.remaining_members(interval)
        });
        let mut counts = run.lock();
        counts.copies = RunBody::new(&part).intervals().map(|interval| interval.copies()).sum();
        counts.removed = 0;
        let mut moved = LockedRun { index, number, run, counts: &mut counts, guard: self.guard };
        let update_table = || {
            for (to, from) in (0..).zip(range.clone()) {
                let keyed = index.table.keyed_hash(hashes[from]);
                let from = BlockLocation { run: self.number, offset: from as u32 };
                index.table.replace(keyed, from, Some(BlockLocation { run: number, offset: to }), self.guard);
            }
        };
        if PlantedBug::TableUpdatedBeforeMove.is_on() {
            update_table();
        }
        moved.replace_body(Some(part));
        sweeps.copy_members(|from, to| moved.copy_member(from, to));
        run.touch(self.run.last_used.load(Ordering::Relaxed));
        index.run_filter.add(index.table.keyed_hash(hashes[range.start]));
        update_table();
        if moved.counts.copies == 0
            && let Some(body) = moved.body()
        {
            // All members of the part are being cleared.
            moved.delete(body);
        }
        Some(())
    }
}
