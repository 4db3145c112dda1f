//! Lookup results, from which responses, placements and explanations are computed.

use hearth_proto::BlockKey;
use hearth_router::catalog::{Partition, PartitionKey, QueryResult, TierPrefix, WorkerKey};

use super::stored::{StoreMatches, StoredSegments, WorkerStore};

/// Everything that the router knows about a chain.
pub(super) struct LookupResult<'a> {
    /// The model, tenant, adapter and block size of the chain.
    pub(super) key: &'a PartitionKey,
    /// Number of blocks in the chain.
    pub(super) blocks: usize,
    /// The KV event index and its query result; `None` if no engine in this partition publishes events.
    pub(super) events: Option<(&'a Partition, &'a QueryResult)>,
    pub(super) store: &'a StoreMatches,
    /// All workers, ordered by name.
    pub(super) workers: Vec<WorkerHoldings<'a>>,
}

/// The blocks that a worker has, and those that it can load.
#[derive(Clone, Copy)]
pub(super) struct WorkerHoldings<'a> {
    pub(super) worker: &'a WorkerKey,
    pub(super) prefix: TierPrefix,
    pub(super) store: WorkerStore<'a>,
}

impl WorkerHoldings<'_> {
    /// Returns approximately how many prompt tokens are in the worker or on its local node.
    pub(super) fn tokens_on_host(&self, block_tokens: u32) -> u64 {
        let in_worker = u64::from(self.prefix.disk_blocks) * u64::from(block_tokens);
        let (Some(node), Some(stored)) = (self.store.node, self.store.prefix) else { return in_worker };
        in_worker + stored.segment_count_on(node) as u64 * u64::from(stored.segment_tokens())
    }
}

impl LookupResult<'_> {
    /// Returns the position of the first block that no worker holds and that cannot be loaded from the nodes.
    pub(super) fn first_missing(&self) -> usize {
        let worker_prefixes = self.workers.iter().map(|worker| worker.prefix.disk_blocks as usize);
        let longest_worker_prefix = worker_prefixes.max().unwrap_or(0);
        longest_worker_prefix.max(self.stored_blocks())
    }

    /// Returns the number of blocks that can be loaded from the nodes.
    pub(super) fn stored_blocks(&self) -> usize {
        let Some(stored) = self.store.best() else { return 0 };
        (stored.prefix.tokens() / self.key.block_size()) as usize
    }

    /// Returns the key of the segment in which a block starts, in the layout with the longest prefix. `None` if there is no
    /// such layout, or if the segment is incomplete.
    pub(super) fn segment_key(&self, block: usize) -> Option<BlockKey> {
        let stored = self.store.best()?;
        stored.keys.get(self.segment_of(stored, block)).copied()
    }

    /// Returns the position of the segment in which a block starts.
    pub(super) fn segment_of(&self, stored: &StoredSegments, block: usize) -> usize {
        block * self.key.block_size() as usize / stored.prefix.segment_tokens() as usize
    }

    /// Returns the position of the block in which a segment starts.
    pub(super) fn first_block_of(&self, stored: &StoredSegments, segment: usize) -> usize {
        segment * stored.prefix.segment_tokens() as usize / self.key.block_size() as usize
    }
}
