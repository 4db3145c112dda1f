//! Partition updates from worker reports.
//!
//! A report changes two structures:
//!
//! - The worker's *names* map each hash that its engine reports to a block in the index, and to the tiers that have it.
//! - The index has one *member* per worker and *level*. The levels are GPU memory, GPU or host memory, and any tier, each
//!   wider than the one before. A block is in a level as long as one of the level's tiers has it.
//!
//! The names are authoritative, and the index follows them. The index may have fewer blocks than the names, because of
//! evictions or because two names refer to one block, but never more.

use hearth_proto::Tier;

use super::Partition;
use crate::catalog::worker::{
    DroppedBlock, NameUpdate, PartitionWorker, PartitionWorkerState, Tiers, level_of,
};
use crate::catalog::{AppliedBlocks, ChangeError, StateLoss, StoredBlocks, WorkerKey, hashes};
use crate::events::EVENT_BLOCKS_MAX;
use crate::index::{IndexError, Member};

/// Maximum capacity of the scratch memory that a worker keeps between reports.
const SCRATCH_BLOCKS: usize = 4_096;

/// A block that was known by its hash alone, and whose tokens are now reported.
struct ResolvedBlock {
    /// Position of the block in the report.
    at: usize,
    /// All tiers in which the worker holds the block.
    tiers: Tiers,
}

impl Partition {
    /// Adds blocks to a worker's tier. If the worker's block limit or the memory budget is exceeded, the call also evicts the
    /// least recently used blocks.
    ///
    /// *Units*: `now_ms` is in milliseconds of a monotonic clock.
    ///
    /// # Errors
    /// [`ChangeError`]. No block is added, except after [`ChangeError::Full`].
    pub fn add_blocks(
        &self,
        worker: &WorkerKey,
        tier: Tier,
        stored: &StoredBlocks<'_>,
        now_ms: u64,
    ) -> Result<AppliedBlocks, ChangeError> {
        self.apply(worker, now_ms, |worker, state| self.apply_stored(worker, state, tier, stored, now_ms))
    }

    /// Removes blocks from a worker's tier. `hashes` are the engine's own hashes. Blocks that the worker was not known to
    /// hold in that tier are counted in [`AppliedBlocks::unchanged`].
    ///
    /// *Units*: milliseconds of a monotonic clock.
    ///
    /// # Errors
    /// [`ChangeError`]; nothing is changed.
    pub fn remove_blocks(
        &self,
        worker: &WorkerKey,
        tier: Tier,
        hashes: &[u64],
        now_ms: u64,
    ) -> Result<AppliedBlocks, ChangeError> {
        self.apply(worker, now_ms, |worker, state| self.apply_removed(worker, state, tier, hashes, now_ms))
    }

    /// Removes a worker's blocks from all tiers. The caller first records the reason with [`Self::record_state_loss`], so
    /// that later misses can be explained.
    ///
    /// *Units*: `now_ms` is in milliseconds of a monotonic clock.
    ///
    /// # Errors
    /// [`ChangeError::UnknownWorker`]; nothing is changed.
    pub fn clear_worker(&self, worker: &WorkerKey, now_ms: u64) -> Result<AppliedBlocks, ChangeError> {
        self.apply(worker, now_ms, |_, state| {
            let changed = self.clear_blocks(state);
            Ok(AppliedBlocks { changed, unchanged: 0 })
        })
    }

    /// Removes all blocks from one tier of a worker. Its blocks in other tiers stay.
    ///
    /// *Units*: milliseconds of a monotonic clock.
    ///
    /// # Errors
    /// [`ChangeError`]; nothing is changed.
    pub fn clear_tier(
        &self,
        worker: &WorkerKey,
        tier: Tier,
        now_ms: u64,
    ) -> Result<AppliedBlocks, ChangeError> {
        self.apply(worker, now_ms, |_, state| {
            self.note_state_loss(state, StateLoss::Cleared, now_ms);
            Ok(self.apply_tier_cleared(state, tier))
        })
    }

    /// Applies a report to a worker, and then evicts blocks if the memory budget is exceeded.
    pub(super) fn apply(
        &self,
        worker: &WorkerKey,
        now_ms: u64,
        change: impl FnOnce(&PartitionWorker, &mut PartitionWorkerState) -> Result<AppliedBlocks, ChangeError>,
    ) -> Result<AppliedBlocks, ChangeError> {
        self.memory.set_now_ms(now_ms);
        self.index.set_now(self.memory.now_s());
        let outcome = self.change_worker(worker, now_ms, change);

        // Eviction locks workers, so it starts after this worker's lock is released.
        let allocated_bytes = self.update_usage();
        self.memory.evict_to_budget(allocated_bytes);
        outcome
    }

    /// Calls `change` with the worker's state locked. Also records that the worker was active at `now_ms`, and accounts
    /// for the memory that the change allocates or frees.
    fn change_worker(
        &self,
        worker: &WorkerKey,
        now_ms: u64,
        change: impl FnOnce(&PartitionWorker, &mut PartitionWorkerState) -> Result<AppliedBlocks, ChangeError>,
    ) -> Result<AppliedBlocks, ChangeError> {
        let worker = self.worker(worker)?;
        let mut state = worker.lock();
        // The worker may have been unregistered since it was looked up.
        if state.is_removed {
            return Err(ChangeError::UnknownWorker);
        }
        worker.mark_seen(now_ms);
        self.update_state(&mut state, |state| change(&worker, state))
    }

    /// Validates a stored-blocks report and adds the blocks to the worker's tier. If the worker would exceed its block limit,
    /// its least recently used blocks are dropped first.
    pub(super) fn apply_stored(
        &self,
        worker: &PartitionWorker,
        state: &mut PartitionWorkerState,
        tier: Tier,
        stored: &StoredBlocks<'_>,
        now_ms: u64,
    ) -> Result<AppliedBlocks, ChangeError> {
        self.check_stored(stored)?;
        if stored.hashes.is_empty() {
            return Ok(AppliedBlocks::default());
        }

        // A block's hash in the index is computed from its tokens and its parent's hash. That is impossible if the
        // parent or its tokens are unknown, so the tokens are then ignored, and the engine's hashes identify the
        // blocks.
        let mut stored = *stored;
        if let Some(parent) = stored.parent
            && !state.names.get(parent).is_some_and(|name| name.is_token_hash)
        {
            stored.tokens = &[];
        }
        self.trim_blocks(state, stored.hashes.len(), now_ms);
        state.names.prefetch_first(stored.hashes);

        let mut blocks = std::mem::take(&mut state.scratch_blocks);
        let applied = self.add_chain(worker, state, tier, &stored, &mut blocks);
        blocks.shrink_to(SCRATCH_BLOCKS);
        state.scratch_blocks = blocks;
        applied
    }

    /// Adds the blocks of a checked report to the index and to the worker's names, which map the engine's hashes to the
    /// hashes in the index. `blocks` is scratch memory for the hashes in the index.
    fn add_chain(
        &self,
        worker: &PartitionWorker,
        state: &mut PartitionWorkerState,
        tier: Tier,
        stored: &StoredBlocks<'_>,
        blocks: &mut Vec<u64>,
    ) -> Result<AppliedBlocks, ChangeError> {
        let salted_seed = self.salted_seed(state, stored);
        let parent = self.compute_index_hashes(state, stored, salted_seed, blocks);
        self.ensure_level_member(worker, state, tier)?;
        let applied = self.update_names_and_index(state, tier, stored, parent, blocks);

        // Later reports that continue the chain may omit its salt, so the names remember the seed. This happens even if
        // the index is full, because the names were added all the same.
        if !stored.tokens.is_empty() {
            state.names.set_seed(stored.hashes, salted_seed);
        }
        applied
    }

    /// Checks that a report is within the block limit, and has tokens for all its blocks or for none.
    fn check_stored(&self, stored: &StoredBlocks<'_>) -> Result<(), ChangeError> {
        if stored.hashes.len() > EVENT_BLOCKS_MAX {
            return Err(ChangeError::TooManyBlocks);
        }
        let expected_tokens = stored.hashes.len() * self.key().block_size() as usize;
        if !stored.tokens.is_empty() && stored.tokens.len() != expected_tokens {
            return Err(ChangeError::TokensMismatch);
        }
        Ok(())
    }

    /// Returns the seed with which the tokens of a salted chain are hashed. It follows from the salt in the report, or
    /// else is inherited from the parent block. Returns `None` for a chain without a salt.
    fn salted_seed(&self, state: &PartitionWorkerState, stored: &StoredBlocks<'_>) -> Option<u64> {
        match stored.salt {
            Some(salt) => Some(self.block_seed(Some(salt))),
            None => stored.parent.and_then(|parent| state.names.seed(parent)),
        }
    }

    /// Fills `blocks` with the hashes that identify the reported blocks in the index, and returns the hash of their
    /// parent in the index.
    ///
    /// If the report has tokens, the hashes are computed from the tokens, so that they are equal for all engines.
    /// Otherwise each of the engine's hashes stands for the same block as in an earlier report. A hash that was not
    /// reported before is used unchanged.
    fn compute_index_hashes(
        &self,
        state: &mut PartitionWorkerState,
        stored: &StoredBlocks<'_>,
        salted_seed: Option<u64>,
        blocks: &mut Vec<u64>,
    ) -> Option<u64> {
        let parent = stored.parent.map(|hash| state.names.block_or_hash(hash));
        blocks.clear();
        if stored.tokens.is_empty() {
            blocks.extend(stored.hashes.iter().map(|hash| state.names.block_or_hash(*hash)));
            return parent;
        }

        let seed = salted_seed.unwrap_or(self.block_seed(None));
        let locals =
            hashes::hash_blocks(stored.tokens, self.key().block_size(), seed, &mut state.scratch_bytes);
        hashes::push_sequence_hashes(parent, locals, blocks);
        parent
    }

    /// Ensures that the worker has a member in the index to which the blocks of `tier` can be added.
    ///
    /// The index tracks a worker at three levels: GPU memory, GPU or host memory, and any tier. A level shares the
    /// member of a narrower level until the first report for one of its own tiers. It then gets a new member, which
    /// starts as a copy of the shared one.
    fn ensure_level_member(
        &self,
        worker: &PartitionWorker,
        state: &mut PartitionWorkerState,
        tier: Tier,
    ) -> Result<(), ChangeError> {
        let level = level_of(tier);
        let Some(needed) = state.levels.needed_member(level) else {
            state.levels = state.levels.with_level(level, None);
            return Ok(());
        };
        let member = self.registry.allocate_member().ok_or(ChangeError::Full)?;
        if let Some(from) = needed.copied_from {
            self.index.copy(from, member);
        }
        state.levels = state.levels.with_level(level, Some(member));
        self.registry.set_levels(worker, state.levels);
        Ok(())
    }

    /// Records a report in the worker's names, which map the engine's hashes to the hashes in the index. Then adds the
    /// blocks to the index, for each level of the worker that includes `tier`. `parent` and `blocks` are the hashes
    /// that the reported blocks have in the index.
    fn update_names_and_index(
        &self,
        state: &mut PartitionWorkerState,
        tier: Tier,
        stored: &StoredBlocks<'_>,
        parent: Option<u64>,
        blocks: &[u64],
    ) -> Result<AppliedBlocks, ChangeError> {
        debug_assert_eq!(blocks.len(), stored.hashes.len());
        let is_token_hash = !stored.tokens.is_empty();
        // A report from the first block on may only repeat what is cached, as for `kv_cache_report_mode`.
        let is_computed_again = tier == Tier::Gpu && is_token_hash && stored.parent.is_some();
        let mut applied = AppliedBlocks::default();
        // Hashes in the index that no longer have a name.
        let mut outdated = Vec::new();
        // Blocks that were known only by the engine's hash, and whose tokens this report states.
        let mut resolved = Vec::new();
        for (at, (hash, block)) in stored.hashes.iter().zip(blocks).enumerate() {
            state.names.prefetch_next(stored.hashes, at);
            let update = state.names.add_tier(*hash, *block, is_token_hash, tier);
            match update {
                NameUpdate::Added | NameUpdate::Unchanged => {}
                NameUpdate::Resolved { old_block, tiers } => {
                    outdated.push(old_block);
                    resolved.push(ResolvedBlock { at, tiers });
                }
                NameUpdate::Replaced { old_block } => {
                    outdated.push(old_block);
                }
            }
            if update == NameUpdate::Unchanged {
                applied.unchanged += 1;
                if is_computed_again {
                    state.names.add_gpu_copy(*hash);
                }
            } else {
                applied.changed += 1;
            }
        }

        // Wider levels are updated first, so that no query finds fewer blocks in a wider level than in a narrower one.
        let mut outcome = Ok(applied);
        for (level, member) in state.levels.members().rev() {
            let added = if level < level_of(tier) {
                self.add_resolved(member, level, &resolved, parent, blocks)
            } else if is_token_hash {
                self.add_to_index(member, parent, blocks)
            } else {
                self.add_without_tokens(state, member, parent, blocks)
            };
            if let Err(error) = added {
                outcome = Err(error);
            }
        }

        // This happens after a failure too, because the index must not have blocks without a name.
        self.remove_from_index(state, &outdated);
        outcome
    }

    fn add_to_index(&self, member: Member, parent: Option<u64>, blocks: &[u64]) -> Result<(), ChangeError> {
        match self.index.add(member, parent, blocks) {
            Ok(_) => Ok(()),
            Err(IndexError::Full) => Err(ChangeError::Full),
        }
    }

    /// Updates a level that does not include the reported tier, such as GPU memory after a report for host memory.
    ///
    /// The `resolved` blocks were indexed under the engine's hash, and the report has now stated their tokens. Those
    /// that the worker holds in this level are added to `member` under their new hashes, because the caller removes the
    /// old ones.
    fn add_resolved(
        &self,
        member: Member,
        level: usize,
        resolved: &[ResolvedBlock],
        parent: Option<u64>,
        blocks: &[u64],
    ) -> Result<(), ChangeError> {
        for &ResolvedBlock { at, tiers } in resolved {
            if tiers.has_level(level) {
                let block_parent = if at == 0 { parent } else { Some(blocks[at - 1]) };
                self.add_to_index(member, block_parent, &blocks[at..=at])?;
            }
        }
        Ok(())
    }

    /// Adds blocks to `member` that the worker has reported without tokens, and often without a parent.
    ///
    /// A block that the worker already holds in any tier keeps its position in the index, because the order in this
    /// report may not be that of the chain. The other blocks are added in the reported order.
    fn add_without_tokens(
        &self,
        state: &PartitionWorkerState,
        member: Member,
        parent: Option<u64>,
        blocks: &[u64],
    ) -> Result<(), ChangeError> {
        let Some(widest) = state.levels.widest_member() else { return Ok(()) };
        let mut rest = blocks;
        let mut parent = parent;
        // Each iteration handles a span of blocks that the worker already holds, and then a span of new blocks.
        while !rest.is_empty() {
            let held_count = rest.iter().take_while(|block| self.index.holds(widest, **block)).count();
            self.index.copy_blocks(widest, member, &rest[..held_count]);
            if held_count > 0 {
                parent = Some(rest[held_count - 1]);
                rest = &rest[held_count..];
            }

            let new_count = rest.iter().take_while(|block| !self.index.holds(widest, **block)).count();
            if new_count > 0 {
                self.add_to_index(member, parent, &rest[..new_count])?;
                parent = Some(rest[new_count - 1]);
                rest = &rest[new_count..];
            }
        }
        Ok(())
    }

    /// Removes the blocks with these engine hashes from one tier of a worker. A block that leaves the worker's last
    /// tier is recorded in the eviction history.
    fn apply_removed(
        &self,
        worker: &PartitionWorker,
        state: &mut PartitionWorkerState,
        tier: Tier,
        hashes: &[u64],
        now_ms: u64,
    ) -> Result<AppliedBlocks, ChangeError> {
        if hashes.len() > EVENT_BLOCKS_MAX {
            return Err(ChangeError::TooManyBlocks);
        }

        let mut dropped = Vec::with_capacity(hashes.len());
        state.names.prefetch_first(hashes);
        for (at, hash) in hashes.iter().enumerate() {
            state.names.prefetch_next(hashes, at);
            if tier == Tier::Gpu && state.names.remove_gpu_copy(*hash) {
                continue;
            }
            if let Some(block) = state.names.drop_tier(*hash, tier) {
                dropped.push(block);
            }
        }

        // Record the evictions first, so that a query that misses a block can explain it.
        self.note_evictions(worker.number(), tier, &dropped, now_ms);
        self.remove_from_levels(state, tier, &dropped);
        let unknown = hashes.len() - dropped.len();
        Ok(AppliedBlocks { changed: dropped.len(), unchanged: unknown })
    }

    /// Removes all blocks from one tier of a worker, without recording the individual evictions.
    fn apply_tier_cleared(&self, state: &mut PartitionWorkerState, tier: Tier) -> AppliedBlocks {
        let mut dropped = state.names.clear_tier(tier);
        // Sorting lets neighbours be removed together.
        self.index.sort_by_location(&mut dropped, |dropped| dropped.block);
        self.remove_from_levels(state, tier, &dropped);
        AppliedBlocks { changed: dropped.len(), unchanged: 0 }
    }

    /// Updates the index after the `dropped` blocks have left `tier`. Each level of the worker that includes `tier`
    /// loses a block, unless another tier of that level still has the block.
    fn remove_from_levels(&self, state: &mut PartitionWorkerState, tier: Tier, dropped: &[DroppedBlock]) {
        let levels = state.levels.members().filter(|(level, _)| *level >= level_of(tier));
        for (level, member) in levels {
            let leaving = dropped.iter().filter(|dropped| !dropped.remaining_tiers.has_level(level));
            state.scratch_blocks.clear();
            state.scratch_blocks.extend(leaving.map(|dropped| dropped.block));
            self.index.remove(member, &state.scratch_blocks);
        }
        state.scratch_blocks.shrink_to(SCRATCH_BLOCKS);
    }
}
