//! Reusable query results.

use std::sync::Arc;

use crate::catalog::WorkerKey;
use crate::catalog::partition::{WorkerEntry, WorkerList, by_worker};
use crate::catalog::worker::ResultSlot;
use crate::index::PrefixMatches;

/// How many blocks of a chain each worker in a partition holds.
///
/// Callers reuse one result for many queries. A query then allocates no memory, unless the workers have changed or the chain
/// is longer than any earlier one.
#[derive(Debug, Default)]
pub struct QueryResult {
    pub(in crate::catalog) worker_list: Option<Arc<WorkerList>>,
    pub(in crate::catalog) matches: PrefixMatches,
    /// The matches by [`ResultSlot`], because the result visits all workers.
    prefix_blocks: Vec<u32>,
    /// Sequence hashes of a chain that was identified in another way.
    pub(in crate::catalog) chain: Vec<u64>,
    /// Scratch memory for the tokens of one block.
    pub(in crate::catalog) scratch_bytes: Vec<u8>,
    /// Number of blocks in the query.
    pub(in crate::catalog) blocks: usize,
    block_size: u32,
}

/// The length in blocks of the contiguous prefix that a worker holds, per level. Each count includes the previous one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TierPrefix {
    /// Blocks in GPU memory.
    pub gpu_blocks: u32,
    /// Blocks in GPU or host memory.
    pub host_blocks: u32,
    /// Blocks in any tier.
    pub disk_blocks: u32,
}

/// One worker's prefix match.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WorkerMatch<'a> {
    /// The worker that holds the matching prefix.
    pub worker: &'a WorkerKey,
    /// The blocks that it holds.
    pub prefix: TierPrefix,
}

/// One instance's prefix match, as defined by Mooncake's RFC #1403 and Dynamo's indexer: for each level, the tokens matched
/// by its best rank.
#[derive(Clone, Copy, Debug)]
pub struct InstanceMatch<'a> {
    /// Name of the engine instance, which may have several data-parallel ranks.
    pub instance: &'a str,
    /// `longest_matched`: the maximum of all levels.
    pub longest_tokens: u64,
    /// `gpu`: GPU memory.
    pub gpu_tokens: u64,
    /// `cpu`: GPU or host memory.
    pub host_tokens: u64,
    /// `disk`: any tier.
    pub disk_tokens: u64,
    result: &'a QueryResult,
    entries: &'a [WorkerEntry],
}

/// The prefix match for one rank in an instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RankMatch {
    /// Number of the data-parallel rank within its instance.
    pub dp_rank: u32,
    /// Tokens in GPU memory.
    pub gpu_tokens: u64,
    /// Tokens in any tier.
    pub longest_tokens: u64,
}

impl QueryResult {
    /// Creates an empty result.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the number of blocks in the query.
    pub fn blocks(&self) -> usize {
        self.blocks
    }

    /// Returns the number of tokens in a block.
    pub fn block_size(&self) -> u32 {
        self.block_size
    }

    /// Returns all workers of the partition, ordered by key, including those without any of the blocks.
    #[inline]
    pub fn workers(&self) -> impl Iterator<Item = WorkerMatch<'_>> {
        // A worker has one entry for each publisher, and its longest match counts. Most workers have one entry, for
        // which slices from `by_worker` would take twice as long as this loop.
        let mut entries = self.entries().iter().peekable();
        std::iter::from_fn(move || {
            let first = entries.next()?;
            let mut prefix = self.prefix(first);
            while let Some(entry) = entries.next_if(|entry| !entry.is_first) {
                prefix = prefix.max(self.prefix(entry));
            }
            Some(WorkerMatch { worker: first.worker.key(), prefix })
        })
    }

    /// Returns all instances of the partition, ordered by name.
    pub fn instances(&self) -> impl Iterator<Item = InstanceMatch<'_>> {
        let by_instance =
            self.entries().chunk_by(|a, b| a.worker.key().instance() == b.worker.key().instance());
        by_instance.map(|entries| self.instance(entries))
    }

    /// Removes the matches of the previous query. The worker list and the allocated memory stay.
    pub(in crate::catalog) fn reset(&mut self, block_size: u32) {
        self.prefix_blocks.fill(0);
        self.matches.clear();
        self.blocks = 0;
        self.block_size = block_size;
    }

    /// Replaces the worker list, and sizes the matches for its members.
    pub(in crate::catalog) fn set_worker_list(&mut self, list: Arc<WorkerList>) {
        self.matches = PrefixMatches::new(list.members_end());
        self.prefix_blocks = vec![0; list.members_end() + 1];
        self.worker_list = Some(list);
    }

    /// Copies the number of matched blocks of each member into `prefix_blocks`, where [`Self::prefix`] reads it without
    /// a search.
    pub(in crate::catalog) fn apply_matches(&mut self) {
        for (member, blocks) in self.matches.iter() {
            self.prefix_blocks[ResultSlot::of_member(member).index()] = blocks;
        }
    }

    pub(in crate::catalog) fn entries(&self) -> &[WorkerEntry] {
        self.worker_list.as_deref().map(WorkerList::entries).unwrap_or_default()
    }

    /// Returns how many blocks of the chain the worker of `entry` holds at each level: GPU memory, GPU or host memory,
    /// and any tier.
    #[inline]
    pub(in crate::catalog) fn prefix(&self, entry: &WorkerEntry) -> TierPrefix {
        // A report that is being applied may be visible in one level and not yet in another. Each count is therefore
        // raised to at least that of the narrower level.
        let [gpu_blocks, host_blocks, disk_blocks] =
            entry.levels.slots().map(|slot| self.prefix_blocks[slot.index()]);
        let host_blocks = host_blocks.max(gpu_blocks);
        let disk_blocks = disk_blocks.max(host_blocks);
        TierPrefix { gpu_blocks, host_blocks, disk_blocks }
    }

    /// Returns, for each level, the longest prefix that any of these entries holds.
    #[inline]
    fn best_prefix(&self, entries: &[WorkerEntry]) -> TierPrefix {
        entries.iter().map(|entry| self.prefix(entry)).fold(TierPrefix::default(), TierPrefix::max)
    }

    fn tokens(&self, blocks: u32) -> u64 {
        u64::from(blocks) * u64::from(self.block_size)
    }

    /// Returns the match of the instance with these entries.
    fn instance<'a>(&'a self, entries: &'a [WorkerEntry]) -> InstanceMatch<'a> {
        let best = self.best_prefix(entries);
        InstanceMatch {
            instance: entries.first().map_or("", |entry| entry.worker.key().instance()),
            longest_tokens: self.tokens(best.disk_blocks),
            gpu_tokens: self.tokens(best.gpu_blocks),
            host_tokens: self.tokens(best.host_blocks),
            disk_tokens: self.tokens(best.disk_blocks),
            result: self,
            entries,
        }
    }
}

impl TierPrefix {
    /// Returns the per-level maximum of the two prefixes.
    #[inline]
    #[must_use]
    pub fn max(self, other: Self) -> Self {
        Self {
            gpu_blocks: self.gpu_blocks.max(other.gpu_blocks),
            host_blocks: self.host_blocks.max(other.host_blocks),
            disk_blocks: self.disk_blocks.max(other.disk_blocks),
        }
    }
}

impl InstanceMatch<'_> {
    /// Returns the match for each data-parallel rank in the instance. Mooncake and Dynamo call this field `dp`.
    pub fn ranks(&self) -> impl Iterator<Item = RankMatch> {
        let Self { result, entries, .. } = self;
        by_worker(entries).map(|entries| {
            let TierPrefix { gpu_blocks, disk_blocks, .. } = result.best_prefix(entries);
            RankMatch {
                dp_rank: entries[0].worker.key().dp_rank(),
                gpu_tokens: result.tokens(gpu_blocks),
                longest_tokens: result.tokens(disk_blocks),
            }
        })
    }
}
