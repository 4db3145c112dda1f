//! Application of reports to a partition.
//!
//! The names of a worker are the truth about its blocks, and the index follows them: a block is in a level as long as
//! one of the level's tiers has it. The index may have fewer blocks than the names, because of evictions or because
//! two names refer to one block, but never more.

use hearth_proto::Tier;

use super::Partition;
use crate::catalog::worker::{NameUpdate, PartitionWorker, PartitionWorkerState, Tiers, level_of};
use crate::catalog::{AppliedBlocks, ChangeError, StateLoss, StoredBlocks, WorkerKey, hashes};
use crate::events::EVENT_BLOCKS_MAX;
use crate::index::Member;

/// Maximum capacity of the scratch memory that a worker keeps between reports.
const SCRATCH_BLOCKS: usize = 4_096;

/// A block that was known by its hash alone, and whose tokens are now reported.
struct ResolvedBlock {
    at: usize,
    tiers: Tiers,
}

impl Partition {
    /// Adds blocks to a tier of a worker.
    ///
    /// *Units*: milliseconds of a monotonic clock.
    ///
    /// # Errors
    /// [`ChangeError`], which is also counted. Nothing is changed, except after [`ChangeError::Full`].
    pub fn add_blocks(
        &self,
        worker: &WorkerKey,
        tier: Tier,
        stored: &StoredBlocks<'_>,
        now_ms: u64,
    ) -> Result<AppliedBlocks, ChangeError> {
        self.apply(worker, now_ms, |worker, state| self.apply_stored(worker, state, tier, stored, now_ms))
    }

    /// Removes blocks from a tier of a worker. Blocks that the worker was not known to hold there are counted.
    ///
    /// *Units*: milliseconds of a monotonic clock.
    ///
    /// # Errors
    /// [`ChangeError`], which is also counted; nothing is changed.
    pub fn remove_blocks(
        &self,
        worker: &WorkerKey,
        tier: Tier,
        hashes: &[u64],
        now_ms: u64,
    ) -> Result<AppliedBlocks, ChangeError> {
        self.apply(worker, now_ms, |worker, state| self.apply_removed(worker, state, tier, hashes, now_ms))
    }

    /// Removes all blocks of a worker from all tiers.
    ///
    /// *Units*: milliseconds of a monotonic clock.
    ///
    /// # Errors
    /// [`ChangeError`], which is also counted; nothing is changed.
    pub fn clear_worker(&self, worker: &WorkerKey, now_ms: u64) -> Result<AppliedBlocks, ChangeError> {
        self.apply(worker, now_ms, |_, state| {
            Ok(AppliedBlocks { changed: self.clear_blocks(state), unchanged: 0 })
        })
    }

    /// Removes all blocks from one tier of a worker. Its blocks in other tiers stay.
    ///
    /// *Units*: milliseconds of a monotonic clock.
    ///
    /// # Errors
    /// [`ChangeError`], which is also counted; nothing is changed.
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

    fn apply(
        &self,
        worker: &WorkerKey,
        now_ms: u64,
        change: impl FnOnce(&PartitionWorker, &mut PartitionWorkerState) -> Result<AppliedBlocks, ChangeError>,
    ) -> Result<AppliedBlocks, ChangeError> {
        self.memory.set_now_ms(now_ms);
        self.index.set_now(self.memory.now_s());
        let outcome = self.worker(worker).and_then(|worker| {
            let mut state = worker.lock();
            if state.is_removed {
                return Err(ChangeError::UnknownWorker);
            }
            worker.mark_seen(now_ms);
            self.update_state(&mut state, |state| change(&worker, state))
        });
        let allocated_bytes = self.update_usage();
        self.memory.evict_to_budget(allocated_bytes);
        outcome
    }

    fn apply_stored(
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
        // If the parent is known only by the engine's hash, the sequence hashes cannot be computed, so its successors
        // use the engine's hashes too.
        let is_named = |parent| state.names.get(parent).is_some_and(|name| !name.is_token_hash);
        let tokens = if stored.parent.is_some_and(is_named) { &[] } else { stored.tokens };
        let stored = &StoredBlocks { tokens, ..*stored };
        self.trim_blocks(state, stored.hashes.len(), now_ms);
        state.names.prefetch_first(stored.hashes);
        let mut blocks = std::mem::take(&mut state.scratch_blocks);
        let seed = self.chain_seed(state, stored);
        let applied = self.resolve_blocks(state, stored, seed, &mut blocks).and_then(|parent| {
            self.open_level(worker, state, tier)?;
            let applied = self.update_index(state, tier, stored, parent, &blocks);
            if !stored.tokens.is_empty() {
                state.names.set_seed(stored.hashes, seed);
            }
            applied
        });
        blocks.shrink_to(SCRATCH_BLOCKS);
        state.scratch_blocks = blocks;
        applied
    }

    fn check_stored(&self, stored: &StoredBlocks<'_>) -> Result<(), ChangeError> {
        if stored.hashes.len() > EVENT_BLOCKS_MAX {
            return Err(ChangeError::TooManyBlocks);
        }
        let expected = stored.hashes.len() * self.key().block_size() as usize;
        match stored.tokens.len() {
            0 => Ok(()),
            tokens if tokens == expected => Ok(()),
            _ => Err(ChangeError::TokensMismatch),
        }
    }

    /// Returns the seed for the local hashes of a chain with a salt: the chain's own salt, or that of the parent.
    fn chain_seed(&self, state: &PartitionWorkerState, stored: &StoredBlocks<'_>) -> Option<u64> {
        match stored.salt {
            Some(salt) => Some(self.block_seed(Some(salt))),
            None => stored.parent.and_then(|parent| state.names.seed(parent)),
        }
    }

    /// Determines the identity of each reported block, and returns the identity of their parent block.
    fn resolve_blocks(
        &self,
        state: &mut PartitionWorkerState,
        stored: &StoredBlocks<'_>,
        seed: Option<u64>,
        blocks: &mut Vec<u64>,
    ) -> Result<Option<u64>, ChangeError> {
        blocks.clear();
        let PartitionWorkerState { names, scratch_bytes: bytes, .. } = state;
        if stored.tokens.is_empty() {
            let block = |hash: u64| names.get(hash).map_or(hash, |name| name.block);
            blocks.extend(stored.hashes.iter().map(|hash| block(*hash)));
            return Ok(stored.parent.map(block));
        }
        let parent = match stored.parent {
            None => None,
            Some(parent) => {
                let name = names.get(parent).filter(|name| name.is_token_hash);
                Some(name.ok_or(ChangeError::UnknownParent)?.block)
            }
        };
        let seed = seed.unwrap_or(self.block_seed(None));
        let mut last = parent;
        hashes::for_each_local(stored.tokens, self.key().block_size(), seed, bytes, |local| {
            let block = hashes::chain_hash(last, local);
            last = Some(block);
            blocks.push(block);
        });
        Ok(parent)
    }

    /// Creates the index member for the level of a tier, if the worker needs another one.
    fn open_level(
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

    /// Updates the worker's names with a report, and then the index.
    fn update_index(
        &self,
        state: &mut PartitionWorkerState,
        tier: Tier,
        stored: &StoredBlocks<'_>,
        parent: Option<u64>,
        blocks: &[u64],
    ) -> Result<AppliedBlocks, ChangeError> {
        let is_token_hash = !stored.tokens.is_empty();
        let (mut applied, mut outdated, mut resolved) = (AppliedBlocks::default(), Vec::new(), Vec::new());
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
            applied.changed += usize::from(update != NameUpdate::Unchanged);
            applied.unchanged += usize::from(update == NameUpdate::Unchanged);
        }
        // Wider levels first, so that no query finds fewer blocks in a wider level than in a narrower one.
        let mut outcome = Ok(());
        for (level, member) in state.levels.members().rev() {
            let added = if level < level_of(tier) {
                self.add_resolved(member, level, &resolved, parent, blocks)
            } else if is_token_hash {
                self.index.add(member, parent, blocks).map(drop).map_err(|_| ChangeError::Full)
            } else {
                self.add_named(state, member, parent, blocks)
            };
            outcome = outcome.and(added);
        }
        self.remove_from_index(state, &outdated);
        outcome.map(|()| applied)
    }

    /// Adds blocks to a level below the reported tier, if the worker held them there before their tokens were known.
    fn add_resolved(
        &self,
        member: Member,
        level: usize,
        resolved: &[ResolvedBlock],
        parent: Option<u64>,
        blocks: &[u64],
    ) -> Result<(), ChangeError> {
        for ResolvedBlock { at, .. } in resolved.iter().filter(|block| block.tiers.has_level(level)) {
            let parent = at.checked_sub(1).map(|parent| blocks[parent]).or(parent);
            let added = self.index.add(member, parent, &blocks[*at..=*at]);
            added.map_err(|_| ChangeError::Full)?;
        }
        Ok(())
    }

    /// Adds blocks that the worker reported by hash alone, often without a parent. Blocks that the worker holds in
    /// another tier are copied from there, because their positions in the index are correct and the order in this
    /// report may not be.
    fn add_named(
        &self,
        state: &PartitionWorkerState,
        member: Member,
        parent: Option<u64>,
        blocks: &[u64],
    ) -> Result<(), ChangeError> {
        let Some((_, widest)) = state.levels.members().next_back() else { return Ok(()) };
        let mut rest = blocks;
        let mut parent = parent;
        while !rest.is_empty() {
            let is_known = |block: &&u64| self.index.holds(widest, **block);
            let known = rest.iter().take_while(is_known).count();
            let (known, others) = rest.split_at(known);
            self.index.copy_blocks(widest, member, known);
            parent = known.last().copied().or(parent);
            let unknown = others.iter().take_while(|block| !is_known(block)).count();
            let (unknown, others) = others.split_at(unknown);
            if !unknown.is_empty() {
                self.index.add(member, parent, unknown).map_err(|_| ChangeError::Full)?;
                parent = unknown.last().copied();
            }
            rest = others;
        }
        Ok(())
    }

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
        dropped.extend(hashes.iter().enumerate().filter_map(|(at, hash)| {
            state.names.prefetch_next(hashes, at);
            state.names.drop_tier(*hash, tier)
        }));
        // Record the evictions first, so that a query that misses a block can explain it.
        self.note_evictions(worker.number(), tier, &dropped, now_ms);
        self.remove_from_levels(state, tier, &dropped);
        let unknown = hashes.len() - dropped.len();
        Ok(AppliedBlocks { changed: dropped.len(), unchanged: unknown })
    }

    fn apply_tier_cleared(&self, state: &mut PartitionWorkerState, tier: Tier) -> AppliedBlocks {
        let mut dropped = state.names.clear_tier(tier);
        // Sorting lets neighbours be removed together.
        self.index.sort_by_location(&mut dropped, |(block, _)| *block);
        self.remove_from_levels(state, tier, &dropped);
        AppliedBlocks { changed: dropped.len(), unchanged: 0 }
    }

    /// Removes blocks from the levels of a tier, unless another tier of the level still has them. Each block comes
    /// with its remaining tiers.
    fn remove_from_levels(&self, state: &mut PartitionWorkerState, tier: Tier, dropped: &[(u64, Tiers)]) {
        let levels = state.levels.members().filter(|(level, _)| *level >= level_of(tier));
        for (level, member) in levels {
            let left = dropped.iter().filter(|(_, tiers)| !tiers.has_level(level));
            state.scratch_blocks.clear();
            state.scratch_blocks.extend(left.map(|(block, _)| *block));
            self.index.remove(member, &state.scratch_blocks);
        }
        state.scratch_blocks.shrink_to(SCRATCH_BLOCKS);
    }
}
