//! Miss causes according to this node's records. The `explain` module also queries other nodes.

pub(super) mod reasons;

use std::sync::Arc;

use hearth_proto::BlockKey;
use hearth_proto::router::Miss;
use hearth_router::catalog::Query;

use super::chain::ChainQuery;
use super::lookup_result::LookupResult;
use super::stored::StoredSegments;
use crate::node::LocalNode;

/// Finds a miss's cause in the eviction records kept by the chain's partition and by this node's store.
#[derive(Clone)]
pub(crate) struct MissCauses {
    pub(crate) node: Arc<LocalNode>,
}

impl MissCauses {
    /// Returns the reason for the first block of a chain that no worker holds and no node can provide, or `None` if no block
    /// is missing. The function uses only this node's records, so that lookups and placements need no further call.
    pub(super) fn explain_miss(
        &self,
        chain_query: &ChainQuery<'_>,
        lookup: &LookupResult<'_>,
    ) -> Option<Miss> {
        let block = lookup.first_missing();
        if block >= lookup.blocks {
            return None;
        }
        let query = chain_query.partition_query();

        if let Some(stored) = lookup.store.best()
            && block > 0
            && block == lookup.stored_blocks()
        {
            return self.explain_end_of_stored_prefix(query, lookup, stored, block);
        }
        Some(self.explain_missing_block(query, lookup, block))
    }

    /// Returns why the stored prefix ends at `block`, when no worker holds more of the chain. Nodes store whole segments, so
    /// the cause is the latest eviction of the segment that starts there. Returns `None` if the remaining blocks do not form
    /// a complete segment, because engines store partial segments only at the end of a prompt.
    fn explain_end_of_stored_prefix(
        &self,
        query: Query<'_>,
        lookup: &LookupResult<'_>,
        stored: &StoredSegments,
        block: usize,
    ) -> Option<Miss> {
        let segment = lookup.segment_of(stored, block);
        let key = *stored.keys.get(segment)?;
        let store_eviction = self.store_eviction(lookup, key, block);

        // An engine may have evicted the first blocks of the segment without ever holding all of it. Only an eviction
        // of its last block shows that the whole segment existed.
        let segment_end = lookup.first_block_of(stored, segment + 1).max(block + 1);
        let worker_eviction = self.worker_eviction(query, lookup, segment_end - 1);
        let worker_eviction = worker_eviction.map(|miss| Miss { block: block as u32, ..miss });

        let eviction = latest(worker_eviction.into_iter().chain(store_eviction));
        // Without an eviction, the result names no worker or node that held the block.
        Some(eviction.unwrap_or_else(|| self.never_stored(lookup, block, String::new())))
    }

    /// Returns the cause for the missing block at this position in the chain. The cause is the block's latest eviction by a
    /// worker or by this node. Without one, it is a router state loss that may have hidden the block, or else that the block
    /// was never stored.
    fn explain_missing_block(&self, query: Query<'_>, lookup: &LookupResult<'_>, block: usize) -> Miss {
        let store_eviction =
            lookup.segment_key(block).and_then(|key| self.store_eviction(lookup, key, block));
        let worker_eviction = self.worker_eviction(query, lookup, block);
        if let Some(eviction) = latest(worker_eviction.into_iter().chain(store_eviction)) {
            return eviction;
        }

        // The remaining causes name no worker or node that held the block, so their `holder` is the empty string.
        if let Some((partition, result)) = lookup.events
            && let Some((loss, at_ms)) = partition.state_loss(query, result, block)
        {
            return reasons::state_lost(block, String::new(), loss, self.node.clock.unix_ms_at(at_ms));
        }
        self.never_stored(lookup, block, String::new())
    }

    /// Returns why the prefix ends on each worker that publishes events.
    pub(super) fn explain_worker_ends(&self, query: Query<'_>, lookup: &LookupResult<'_>) -> Vec<Miss> {
        let Some((partition, result)) = lookup.events else { return Vec::new() };
        let mut misses = Vec::new();
        for end in partition.prefix_ends(query, result) {
            let miss = match reasons::prefix_end(&end, self.node.clock) {
                Some(miss) => miss,
                None => self.never_stored(lookup, end.block, reasons::worker_name(&end.worker)),
            };
            misses.push(miss);
        }
        misses
    }

    /// Returns the reason for a block with no recorded eviction. If the partition has dropped old records, the reason
    /// includes their time, because the block may have been evicted before it. `holder` names the worker or node that is
    /// missing the block, and is empty if the reason concerns all of them.
    fn never_stored(&self, lookup: &LookupResult<'_>, block: usize, holder: String) -> Miss {
        let forgotten_ms = lookup.events.and_then(|(partition, _)| partition.forgotten_until_ms());
        reasons::never_stored(block, holder, forgotten_ms.map(|at_ms| self.node.clock.unix_ms_at(at_ms)))
    }

    /// Returns why this node's store has dropped the block with this key, or `None` if the store has no record. `block`
    /// is the position in the chain that the result states.
    fn store_eviction(&self, lookup: &LookupResult<'_>, key: BlockKey, block: usize) -> Option<Miss> {
        let record = self.node.eviction_records(lookup.key.namespace(), &[key]).pop()?;
        reasons::from_node(block, || self.node.name(), record)
    }

    /// Returns the latest eviction of a block by a worker.
    fn worker_eviction(&self, query: Query<'_>, lookup: &LookupResult<'_>, block: usize) -> Option<Miss> {
        let (partition, result) = lookup.events?;
        let eviction = partition.last_eviction(query, result, block)?;
        Some(reasons::evicted_by_worker(block, &eviction, self.node.clock))
    }
}

/// Returns the miss with the latest time. Among equal ones, it is the last.
pub(super) fn latest(misses: impl IntoIterator<Item = Miss>) -> Option<Miss> {
    misses.into_iter().max_by_key(|miss| miss.at_ms)
}
