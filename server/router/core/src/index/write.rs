//! Index updates: adding and removing members' blocks.

use std::ops::Range;

use crossbeam_epoch::Guard;
use hearth_proto::planted_bug;

use super::runs::{BLOCKS_MAX, ENTRIES_MIN, HeldInterval, Run, RunBody, RunCounts};
use super::sweep::SweepAction;
use super::table::{BATCH, BlockLocation};
use super::{AddResult, IndexError, LocatedBlock, Member, PrefixIndex, RemoveResult};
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

/// The leading blocks from one [`PrefixIndex::add`] call that went into a single run.
struct AddedBlocks {
    /// Number of these blocks. Never zero.
    count: usize,
    /// The last added block's location.
    last: BlockLocation,
    result: AddResult,
}

/// The result of appending blocks to a run.
enum AppendOutcome {
    Appended(AddedBlocks),
    /// Another writer has added the first block to the index in the meantime.
    AlreadyIndexed,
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

        let mut total = AddResult::default();
        let mut rest = blocks;
        let mut parent = parent;
        let mut parent_location =
            parent.and_then(|hash| self.locate(hash, guard)).map(|block| block.location);
        while let Some(hash) = rest.first() {
            let added = match self.locate(*hash, guard) {
                Some(block) => self.change_run(block.location.run, guard, |locked| {
                    locked.add_known(member, block.location.offset, parent, rest)
                }),
                None => self.add_new(member, parent_location, parent, rest, guard)?,
            };
            // `None` means that another writer has changed the run: look the block up again.
            let Some(added) = added else { continue };

            total.new_blocks += added.result.new_blocks;
            total.newly_held += added.result.newly_held;
            parent = Some(rest[added.count - 1]);
            parent_location = Some(added.last);
            rest = &rest[added.count..];
        }
        Ok(total)
    }

    /// Removes blocks from a member.
    pub fn remove(&self, member: Member, blocks: &[u64]) -> RemoveResult {
        let guard = &crossbeam_epoch::pin();
        let mut total = RemoveResult::default();
        let mut rest = blocks;
        while let Some(hash) = rest.first() {
            let Some(LocatedBlock { location, .. }) = self.locate(*hash, guard) else {
                total.unknown += 1;
                rest = &rest[1..];
                continue;
            };
            let removed =
                self.change_run(location.run, guard, |locked| locked.remove(member, location.offset, rest));
            // `None` means that another writer has changed the run: look the block up again.
            let Some(removed) = removed else { continue };

            total.held += removed.held;
            total.unknown += removed.unknown;
            rest = &rest[removed.held + removed.unknown..];
        }
        total
    }

    /// Removes all blocks from a member. Returns the number of blocks that it held.
    ///
    /// Concurrent changes by other members do not affect the result. Blocks that the member itself adds during the
    /// call may remain. The call visits all runs.
    pub fn clear(&self, member: Member) -> usize {
        self.sweep(member, SweepAction::Clear, |locked| locked.clear(member))
    }

    /// Calls `change` for each run in which `member` holds blocks, with that run locked. Returns the total number of
    /// changed blocks.
    ///
    /// `action` describes the same operation as `change`. Concurrent writers apply `action` to the blocks that they
    /// move to a new run, because the sweep may have passed that run already.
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
            let Some(body) = self.runs.get(number).and_then(|run| run.body(guard)) else { continue };
            if body.intervals().any(|interval| interval.has_member(member)) {
                changed += self.change_run(number, guard, &change).unwrap_or(0);
            }
        }
        let changed_by_writers = self.sweeps.end(member, action);
        changed + changed_by_writers
    }

    /// Prefetches the table slots of blocks.
    #[inline]
    pub(super) fn prefetch_blocks(&self, blocks: &[u64], guard: &Guard) {
        for hash in blocks {
            self.table.prefetch(self.table.keyed_hash(*hash), PREFETCHED_SLOTS, guard);
        }
    }

    /// Adds a prefix of `blocks`, whose first block is not in the index, to the index and to a member. If `parent` is
    /// the last block of its run, the blocks are appended to that run; otherwise they start a new run. Returns `None`
    /// if another writer has added the first block meanwhile, so that the caller looks the block up again.
    fn add_new(
        &self,
        member: Member,
        parent_location: Option<BlockLocation>,
        parent: Option<u64>,
        blocks: &[u64],
        guard: &Guard,
    ) -> Result<Option<AddedBlocks>, IndexError> {
        let mut outcome = None;
        if let Some(parent_location) = parent_location {
            outcome = self.change_run(parent_location.run, guard, |locked| {
                if !locked.can_append_after(parent_location.offset, parent) {
                    return None;
                }
                locked.append(member, blocks)
            });
        }

        if outcome.is_none() {
            let (number, _) = self.runs.allocate().ok_or(IndexError::Full)?;
            outcome = self.change_run(number, guard, |locked| {
                locked.replace_body(Some(RunBody::empty(ENTRIES_MIN, blocks.len().max(BLOCKS_MIN))));
                locked.append(member, blocks)
            });
        }

        match outcome {
            Some(AppendOutcome::Appended(added)) => Ok(Some(added)),
            Some(AppendOutcome::AlreadyIndexed) | None => Ok(None),
        }
    }

    /// Calls `change` with the run of this number locked, and returns its result. Afterwards the function deletes the
    /// run if no member holds any of its blocks, or compacts it if enough blocks were removed.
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
    /// Returns the current body, or `None` if the run was deleted.
    pub(super) fn body(&self) -> Option<RunBody<'g>> {
        self.run.body(self.guard)
    }

    /// Returns the body if it has this block at `offset`. Another writer may have moved or removed the block between
    /// its lookup and the locking of the run.
    pub(super) fn body_with_block(&self, offset: u32, hash: u64) -> Option<RunBody<'g>> {
        self.body().filter(|body| body.hash_at(offset) == Some(hash))
    }

    /// Replaces the body, and updates the memory count.
    fn replace_body(&mut self, body: Option<OwnedWords>) {
        let old_bytes = self.body().map_or(0, |body| body.bytes());
        let new_bytes = body.as_ref().map_or(0, |body| size_of_val(&**body));
        self.run.replace_body(body, self.guard);
        self.index.body_bytes.fetch_add(new_bytes, Ordering::Relaxed);
        self.index.body_bytes.fetch_sub(old_bytes, Ordering::Relaxed);
    }

    /// Replaces the body by a larger copy if it has no capacity for `entries` held intervals or for `blocks` hashes.
    /// Returns the current body, or `None` if the run was deleted.
    fn reserve(&mut self, entries: usize, blocks: usize) -> Option<RunBody<'g>> {
        let body = self.body()?;
        let capacity = body.capacity();
        let mut needed = capacity;
        if entries > capacity.entries {
            needed.entries = capacity.entries * 2;
        }
        if blocks > capacity.blocks {
            needed.blocks = blocks.max(capacity.blocks * 3 / 2);
        }

        if needed != capacity {
            self.replace_body(Some(body.grown(needed.entries, needed.blocks)));
        }
        self.body()
    }

    /// Adds to a member the prefix of `blocks` that this run already contains from `offset` on. `parent` is the block
    /// that the member has reported before them. Returns `None` if the first block is no longer at `offset`.
    fn add_known(
        &mut self,
        member: Member,
        offset: u32,
        parent: Option<u64>,
        blocks: &[u64],
    ) -> Option<AddedBlocks> {
        let body = self.body_with_block(offset, blocks[0])?;
        // Only published blocks count. An unpublished hash is left over from an append that has failed, whose writer has
        // removed the block from the table before it released this lock.
        let count = body.common_blocks(offset, blocks);
        if count == 0 {
            return None;
        }

        let has_other_parent = offset > 0 && body.hash_at(offset - 1) != parent;
        if has_other_parent {
            // The member's chain contradicts this run, so a hash no longer implies the blocks before it.
            body.mark_disputed();
            // Lookups can now enter the run at this block, so the filter of entry points needs the block. It is never
            // removed from the filter, because no event shows when that would be safe.
            self.index.run_filter.add(self.index.table.keyed_hash(blocks[0]));
        }

        let end = offset + count as u32;
        let newly_held = self.add_interval(member, offset..end)? as usize;
        Some(AddedBlocks {
            count,
            last: self.location(end - 1),
            result: AddResult { new_blocks: 0, newly_held },
        })
    }

    fn location(&self, offset: u32) -> BlockLocation {
        BlockLocation { run: self.number, offset }
    }

    /// Adds the blocks at these offsets to a member. Returns the number of blocks that it did not hold before.
    pub(super) fn add_interval(&mut self, member: Member, offsets: Range<u32>) -> Option<u32> {
        let newly_held = loop {
            let body = self.body()?;
            if let Some(newly_held) = body.add(member, offsets.clone()) {
                break newly_held;
            }
            // The body has no free entry.
            self.reserve(body.capacity().entries + 1, 0)?;
        };
        self.counts.copies += newly_held;
        self.run.touch(self.index.now.load(Ordering::Relaxed));
        Some(newly_held)
    }

    /// Returns whether the run ends with the block `parent` at `parent_offset`, and can take more blocks.
    fn can_append_after(&self, parent_offset: u32, parent: Option<u64>) -> bool {
        let Some(body) = self.body() else { return false };
        let len = body.len();
        let is_last_block = parent_offset as usize + 1 == len;
        is_last_block && len < BLOCKS_MAX && body.hash_at(parent_offset) == parent
    }

    /// Appends a prefix of `blocks` to the run, and adds it to a member. The prefix ends when the run is full, or
    /// before the first block that is already in the index. Returns `None` if the run was deleted.
    fn append(&mut self, member: Member, blocks: &[u64]) -> Option<AppendOutcome> {
        let old_len = self.body()?.len();
        let blocks = &blocks[..blocks.len().min(BLOCKS_MAX - old_len)];
        debug_assert!(!blocks.is_empty(), "the caller has a block to add, and a run that is not full");
        let body = self.reserve(0, old_len + blocks.len())?;

        // The filter has no false negatives, so it gets the head of a run before the table does.
        let is_new_run = old_len == 0;
        if is_new_run {
            self.index.run_filter.add(self.index.table.keyed_hash(blocks[0]));
        }
        let count = self.insert_blocks(body, old_len as u32, blocks);
        if count == 0 {
            if is_new_run {
                self.index.run_filter.remove(self.index.table.keyed_hash(blocks[0]));
            }
            return Some(AppendOutcome::AlreadyIndexed);
        }

        body.publish(count as u32);
        let new_len = (old_len + count) as u32;
        self.add_interval(member, old_len as u32..new_len)?;
        let result = AddResult { new_blocks: count, newly_held: count };
        Some(AppendOutcome::Appended(AddedBlocks { count, last: self.location(new_len - 1), result }))
    }

    /// Writes blocks to the body from `offset` on and inserts them into the table, up to the first that the table
    /// already contains. Returns the number of inserted blocks.
    fn insert_blocks(&self, body: RunBody<'g>, offset: u32, blocks: &[u64]) -> usize {
        let mut count = 0;
        for batch in blocks.chunks(BATCH) {
            let first = self.location(offset).advanced_by(count);
            // Other threads verify an entry of the table by the hash in the body, so the hashes are written first.
            body.write_hashes(first.offset, batch);
            // `PrefixIndex::add` prefetches the blocks with which it starts.
            if count > 0 {
                self.index.prefetch_blocks(batch, self.guard);
            }
            let inserted = self.index.table.insert(batch, first, self.guard, |location, hash| {
                self.index.block_at(location, hash, self.guard).is_some()
            });
            count += inserted;
            if inserted < batch.len() {
                break;
            }
        }
        count
    }

    /// Removes from a member the first of `blocks`, which is at `offset`, and the following ones as long as they are
    /// its neighbours in this run. The counts in the result add up to the number of processed blocks. Returns `None` if
    /// the first block is no longer at `offset`.
    fn remove(&mut self, member: Member, offset: u32, blocks: &[u64]) -> Option<RemoveResult> {
        let body = self.body_with_block(offset, blocks[0])?;
        let offsets = neighbour_offsets(body, offset, &blocks[1..]);

        // Each round removes the part of the blocks that one entry covers.
        let mut held = 0;
        loop {
            let body = self.body()?;
            match body.remove(member, offsets.clone()) {
                Some(0) => break,
                Some(removed) => held += removed,
                None => {
                    // The body has no free entry.
                    self.reserve(body.capacity().entries + 1, 0)?;
                }
            }
        }

        self.counts.copies -= held;
        self.counts.removed += held;
        Some(RemoveResult { held: held as usize, unknown: offsets.len() - held as usize })
    }

    /// Adds the blocks of `from` to `to`. Returns the number of blocks that `to` did not hold before.
    pub(super) fn copy_member(&mut self, from: Member, to: Member) -> Option<usize> {
        // The intervals are collected first, because adding one changes the entries.
        let intervals: Vec<HeldInterval> =
            self.body()?.intervals().filter(|interval| interval.has_member(from)).collect();
        let mut copied = 0;
        for interval in intervals {
            copied += self.add_interval(to, interval.range())?;
        }
        Some(copied as usize)
    }

    /// Removes all blocks of the run from a member. Returns the number of blocks that it held.
    fn clear(&mut self, member: Member) -> Option<usize> {
        let held = self.body()?.clear(member);
        self.counts.copies -= held;
        self.counts.removed += held;
        Some(held as usize)
    }

    /// Deletes the run, even if members hold blocks of it. Returns the number of held blocks.
    pub(super) fn delete(&mut self, body: RunBody<'_>) -> u32 {
        for (offset, hash) in (0..).zip(body.block_hashes()) {
            self.remove_from_table(hash, offset);
        }
        let copies = self.counts.copies;
        self.release(body);
        copies
    }

    fn remove_from_table(&self, hash: u64, offset: u32) {
        self.index.table.remove(self.index.table.keyed_hash(hash), self.location(offset), self.guard);
    }

    /// Frees the body and the number of the run. The table must have no entries for the run any more.
    fn release(&mut self, body: RunBody<'_>) {
        if let Some(head) = body.published_hash(0) {
            self.index.run_filter.remove(self.index.table.keyed_hash(head));
        }
        self.replace_body(None);
        *self.counts = RunCounts::default();
        self.index.runs.free(self.number);
    }

    /// Drops the blocks that no member holds, if they are at least a quarter of the run. A run has no gaps, so only the
    /// held blocks at its start stay. Each later stretch of held blocks moves to a new run.
    fn compact(&mut self, body: RunBody<'g>) {
        self.counts.removed = 0;
        let hashes: Vec<u64> = body.block_hashes().collect();
        let mut is_held = vec![false; hashes.len()];
        for interval in body.intervals() {
            is_held[interval.from as usize..interval.until as usize].fill(true);
        }
        let unheld_blocks = is_held.iter().filter(|is_held| !**is_held).count();
        if unheld_blocks * 4 < hashes.len() {
            return;
        }

        let mut start = 0;
        for stretch in is_held.chunk_by(|a, b| a == b) {
            let end = start + stretch.len() as u32;
            let is_stretch_held = stretch[0];
            if !is_stretch_held {
                self.remove_range_from_table(&hashes, start..end);
            } else if start > 0 {
                self.split_off(body, &hashes, start..end);
            }
            start = end;
        }

        let kept_blocks = is_held.iter().take_while(|is_held| **is_held).count();
        if kept_blocks == 0 {
            self.release(body);
            return;
        }
        let kept = body.extract(0..kept_blocks as u32, &hashes, |interval| interval.members);
        self.counts.copies = RunBody::new(&kept).copies();
        self.replace_body(Some(kept));
    }

    /// Removes the blocks at these offsets from the table. `hashes` has all blocks of the run.
    fn remove_range_from_table(&self, hashes: &[u64], offsets: Range<u32>) {
        for offset in offsets {
            self.remove_from_table(hashes[offset as usize], offset);
        }
    }

    /// Moves the blocks at these offsets to a new run, as part of a compaction. If the index has the maximum number of
    /// runs, the blocks are dropped instead. `hashes` has all blocks of this run. The caller replaces or frees this
    /// run's body afterwards.
    fn split_off(&self, body: RunBody<'g>, hashes: &[u64], offsets: Range<u32>) {
        let index = self.index;
        let Some((number, run)) = index.runs.allocate() else {
            self.remove_range_from_table(hashes, offsets);
            return;
        };

        // A sweep that is clearing or copying a member in all runs may have passed the number of the new run, so its
        // operation is applied here.
        let sweeps = index.sweeps.active();
        let part = body.extract(offsets.clone(), hashes, |interval| sweeps.apply_clears(interval));
        let mut counts = run.lock();
        *counts = RunCounts { copies: RunBody::new(&part).copies(), removed: 0 };
        let mut new_run = LockedRun { index, number, run, counts: &mut counts, guard: self.guard };
        planted_bug!(TableUpdatedBeforeMove => self.relocate_in_table(hashes, offsets.clone(), number));
        new_run.replace_body(Some(part));
        sweeps.apply_copies(|from, to| new_run.copy_member(from, to));
        run.touch(self.run.last_used.load(Ordering::Relaxed));

        // Lookups follow the table, so it changes only when the new run is complete.
        index.run_filter.add(index.table.keyed_hash(hashes[offsets.start as usize]));
        self.relocate_in_table(hashes, offsets, number);

        if new_run.counts.copies == 0
            && let Some(body) = new_run.body()
        {
            // All members of the part are being cleared.
            new_run.delete(body);
        }
    }

    /// Points the table entries for the blocks at these offsets to the start of another run. `hashes` has all blocks of this
    /// run.
    fn relocate_in_table(&self, hashes: &[u64], offsets: Range<u32>, new_number: u32) {
        for (new_offset, old_offset) in (0..).zip(offsets) {
            let keyed = self.index.table.keyed_hash(hashes[old_offset as usize]);
            let new_location = BlockLocation { run: new_number, offset: new_offset };
            self.index.table.relocate(keyed, self.location(old_offset), new_location, self.guard);
        }
    }
}

/// Returns the range of offsets that one removal can cover: the block at `offset`, and the prefix of `next_blocks` that
/// continues from there through the run, either forwards or backwards.
///
/// Engines remove chains in both directions. Only one direction is followed, so that a repeated block is not counted
/// twice.
fn neighbour_offsets(body: RunBody<'_>, offset: u32, next_blocks: &[u64]) -> Range<u32> {
    let mut offsets = offset..offset + 1;
    for hash in next_blocks {
        if body.published_hash(offsets.end) != Some(*hash) {
            break;
        }
        offsets.end += 1;
    }
    if offsets.len() > 1 {
        return offsets;
    }

    for hash in next_blocks {
        if offsets.start == 0 || body.published_hash(offsets.start - 1) != Some(*hash) {
            break;
        }
        offsets.start -= 1;
    }
    offsets
}
