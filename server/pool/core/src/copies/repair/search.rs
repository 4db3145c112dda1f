//! Directory searches for the missing replicas that this node is responsible for.

use std::sync::Arc;
use std::time::Duration;

use hearth_proto::BlockId;
use hearth_store::Store;
use tokio::time::Instant;

use super::Repairs;
use super::TICK;
use super::backlog::{BACKLOG_MAX, RepairCause};
use crate::host::Host;

/// Number of blocks that are checked at a time.
const BATCH_BLOCKS: usize = 1_024;
/// Batches that all nodes together check per second. All nodes search after the same event, and together they look up the
/// whole directory.
const BATCHES_PER_SECOND: u32 = 5_000;
/// A search starts only while fewer repairs than this are queued, so that the backlog has space for what it finds.
const QUEUED_REPAIRS_MAX: usize = BACKLOG_MAX / 4;
/// Number of searches after a change. Blocks that nodes reported just before the change may be missing in the directory at
/// the first one.
const SEARCHES_MIN: u32 = 4;
/// Pause between two searches after a change, in which the directory receives further reports. It doubles while the
/// searches find no fewer missing replicas.
const SEARCH_PAUSE_MIN: Duration = Duration::from_secs(2);
/// Longest pause between two searches after a change. It limits the load from searches that make no progress.
const SEARCH_PAUSE_MAX: Duration = Duration::from_secs(60);
/// The interval between periodic searches. They find replicas that were lost without a node change, for example through disk
/// errors.
const SEARCH_INTERVAL: Duration = Duration::from_secs(3_600);

/// The blocks that a search covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SearchScope {
    /// All blocks.
    All,
    /// Only blocks whose replicas are all on draining nodes.
    OnlyOnDraining,
}

impl<H: Host> Repairs<H> {
    /// Searches after each change of the cluster, and periodically. Never returns.
    pub(super) async fn run_searches(self: &Arc<Self>) {
        loop {
            // A change cancels the search in progress, whose results would be outdated.
            tokio::select! {
                biased;
                () = self.cluster_changed.notified() => {}
                () = self.search_and_rest() => {}
            }
        }
    }

    /// Runs a series of searches for missing replicas, and then waits until the next series is due.
    ///
    /// A series has at least [`SEARCHES_MIN`] searches, and continues while the backlog has omitted blocks or this node
    /// is draining. The pause between searches grows while they make no progress.
    async fn search_and_rest(self: &Arc<Self>) {
        let mut pause = SEARCH_PAUSE_MIN;
        let mut previous_missing_count = u64::MAX;
        for search_count in 1.. {
            let scope = self.await_search().await;
            let missing_count = self.search(scope).await;
            self.node.counters.searches.add(1);

            let has_omitted = self.backlog.lock().has_omitted();
            if search_count >= SEARCHES_MIN && !has_omitted && !self.node.plan().is_draining {
                break;
            }

            let has_progressed = missing_count < previous_missing_count;
            previous_missing_count = missing_count;
            pause = if has_progressed { SEARCH_PAUSE_MIN } else { (pause * 2).min(SEARCH_PAUSE_MAX) };
            tokio::time::sleep(pause).await;
        }

        // The wait ends early if the backlog has dropped or missed blocks, because only a search finds them again.
        let due_at = Instant::now() + SEARCH_INTERVAL;
        while Instant::now() < due_at && !self.backlog.lock().has_omitted() {
            tokio::time::sleep(SEARCH_PAUSE_MIN).await;
        }
    }

    /// Waits until the policy needs replicas, the backlog has space, and the nodes have been unchanged for the stabilization
    /// period. Returns the scope of the search that may then start.
    async fn await_search(&self) -> SearchScope {
        loop {
            let has_capacity = self.backlog.lock().repair_count() < QUEUED_REPAIRS_MAX;
            if has_capacity && self.node.plan().is_active {
                if self.is_stable() {
                    // The search covers all changes so far, so the next change starts a new period.
                    self.stabilization.lock().reset();
                    return SearchScope::All;
                }
                // A drain does not wait for the stabilization period, because an operator requested it.
                if self.node.plan().is_draining {
                    return SearchScope::OnlyOnDraining;
                }
            }
            tokio::time::sleep(TICK).await;
        }
    }

    /// Looks up every block of this node in the directory, and queues those within `scope` whose missing replicas this
    /// node has to create. Returns their number.
    async fn search(self: &Arc<Self>, scope: SearchScope) -> u64 {
        self.backlog.lock().begin_search();
        let mut missing_count = 0;
        let mut next_shard = 0;
        while next_shard < Store::SHARDS {
            let store = self.node.store.clone();
            let (ids, end_shard) = self.node.host.run_blocking(move || list_blocks(&store, next_shard)).await;
            next_shard = end_shard;
            for batch in ids.chunks(BATCH_BLOCKS) {
                // All nodes search after the same event, so each is paced to protect the directory. A drain is not slowed
                // down.
                if !self.node.plan().is_draining {
                    tokio::time::sleep(self.node.host.paced_interval(BATCHES_PER_SECOND)).await;
                }
                missing_count += self.search_batch(batch, scope).await;
            }
        }
        missing_count
    }

    /// Looks up the blocks `ids`, and queues those within `scope` whose missing replicas this node has to create. Returns
    /// their number. A draining node also releases the blocks that have enough replicas elsewhere.
    ///
    /// A failed lookup is recorded in the backlog, so that another search follows.
    async fn search_batch(&self, ids: &[BlockId], scope: SearchScope) -> u64 {
        let Some(replicas) = self.node.host.find_replicas(ids).await else {
            self.backlog.lock().record_unknown_omission();
            return 0;
        };

        let own_id = self.node.host.node_id();
        let plan = self.node.plan();
        let mut missing_count = 0;
        let mut replicated = Vec::new();
        for (id, replicas) in ids.iter().zip(&replicas) {
            // New blocks may be missing in the directory. They reach the backlog when they are stored.
            if replicas.iter().all(|replica| replica.node != own_id) {
                continue;
            }
            let Some(shortage) = plan.find_shortage(id, replicas) else {
                replicated.push(*id);
                continue;
            };
            // Without a settled replica, all replicas of the block are on draining nodes.
            let is_in_scope = scope == SearchScope::All || shortage.settled.is_empty();
            if is_in_scope
                && shortage.responsible == own_id
                && let Some(block) = self.node.store.ranked(id)
            {
                self.queue_repair(&block, RepairCause::Search);
                missing_count += 1;
            }
        }

        self.release_drained(&replicated).await;
        // On a directory node, the lookup above never waits. Without this yield, the search would hold its thread until it
        // finishes.
        tokio::task::yield_now().await;
        missing_count
    }
}

/// Lists the blocks in whole store shards, starting at `shard`, until there are at least [`BATCH_BLOCKS`] or no shard is
/// left. Returns the blocks, and the shard at which the next call continues.
fn list_blocks(store: &Store, mut shard: usize) -> (Vec<BlockId>, usize) {
    let mut ids = Vec::new();
    while shard < Store::SHARDS && ids.len() < BATCH_BLOCKS {
        ids.extend(store.blocks_in_shard(shard));
        shard += 1;
    }
    (ids, shard)
}
