//! This node's contribution to the cache-wide statistics, for its status and metrics.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use hearth_proto::limits::SLOW_NODES_MAX;
use hearth_proto::{NodeId, v1};
use hearth_store::WriteCause;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::context::NodeContext;
use crate::copies::moves::Moves;
use crate::copies::popular::PopularCopies;
use crate::counters::SharedCount;
use crate::host::Host;
use crate::policy::DecayingSum;

/// Half-life of the recent statistics. The `PoolStatus` documentation in `pool.proto` states this value.
const HALF_LIFE: Duration = Duration::from_secs(300);
/// Time for which a node counts as slow after the last report of a client. Clients name slow nodes in their
/// lookups, and never report that a node has recovered.
const SLOW_REPORT_LIFETIME: Duration = Duration::from_secs(60);

/// Counters since startup, and recent statistics.
pub struct PoolUsage<H> {
    node: Arc<NodeContext<H>>,
    moves: Arc<Moves<H>>,
    popular: Arc<PopularCopies<H>>,
    pub(crate) overflow_bytes: SharedCount,
    avoidable_evictions: SharedCount,
    recent: Mutex<RecentUsage>,
    /// The time of the last report about each node that was ever slow.
    slow_nodes: Mutex<BTreeMap<u64, Instant>>,
}

/// Decaying sums of evictions, evicted block ages, puts and writes.
struct RecentUsage {
    evictions: RecentCount,
    evicted_idle_ms: RecentCount,
    put_bytes: RecentCount,
    /// The bytes written to the drives, in the order of [`WriteCause::ALL`].
    written_bytes: [RecentCount; WriteCause::ALL.len()],
}

/// A store counter's recent growth.
#[derive(Clone, Copy)]
struct RecentCount {
    sum: DecayingSum,
    /// The value of the counter that `sum` includes.
    counted: u64,
}

impl RecentCount {
    const ZERO: Self = Self { sum: DecayingSum::new(HALF_LIFE), counted: 0 };

    /// Adds the growth of the counter up to `total`, and returns that growth.
    fn update(&mut self, total: u64, now: Duration) -> u64 {
        let growth = total - self.counted;
        self.counted = total;
        self.sum.add(growth, now);
        growth
    }
}

impl Default for RecentUsage {
    fn default() -> Self {
        let zero = RecentCount::ZERO;
        Self { evictions: zero, evicted_idle_ms: zero, put_bytes: zero, written_bytes: [zero; _] }
    }
}

impl<H: Host> PoolUsage<H> {
    pub(crate) fn new(
        node: Arc<NodeContext<H>>,
        moves: Arc<Moves<H>>,
        popular: Arc<PopularCopies<H>>,
    ) -> Self {
        Self {
            node,
            moves,
            popular,
            overflow_bytes: SharedCount::default(),
            avoidable_evictions: SharedCount::default(),
            recent: Mutex::default(),
            slow_nodes: Mutex::default(),
        }
    }

    /// Records the nodes that a client finds slow. Unknown node ids are ignored.
    pub fn record_slow_nodes(&self, node_ids: &[u64]) {
        for id in node_ids.iter().take(SLOW_NODES_MAX) {
            if self.node.host.node(NodeId(*id)).is_some() {
                self.slow_nodes.lock().insert(*id, Instant::now());
            }
        }
    }

    /// Returns the nodes that a client has found slow at any time since this node started. The metrics need them to reset the
    /// series for nodes that have recovered.
    pub fn ever_slow_node_ids(&self) -> Vec<u64> {
        self.slow_nodes.lock().keys().copied().collect()
    }

    /// Payload bytes in puts that this node has redirected to other nodes.
    pub fn overflow_bytes(&self) -> u64 {
        self.overflow_bytes.value()
    }

    /// Returns this node's capacity, evictions, moves and slow peers, for its status and its metrics.
    pub fn status(&self) -> v1::PoolStatus {
        let tier = self.node.store.last_tier();
        let now = self.node.started_at.elapsed();
        let popular_copy_bytes = self.popular.copy_bytes();
        let target_node_ids = self.node.target_node_ids();

        let recent = self.recent.lock();
        let slow_nodes = self.slow_nodes.lock();
        let still_slow = slow_nodes.iter().filter(|(_, at)| at.elapsed() < SLOW_REPORT_LIFETIME);
        let mut recent_writes = Vec::new();
        for (cause, count) in WriteCause::ALL.iter().zip(&recent.written_bytes) {
            if count.counted > 0 {
                recent_writes
                    .push(v1::DriveWrites { cause: cause.name().into(), bytes: count.sum.value(now) });
            }
        }
        v1::PoolStatus {
            recent_put_bytes: recent.put_bytes.sum.value(now),
            recent_writes,
            capacity_bytes: tier.capacity_bytes,
            used_bytes: tier.used_bytes,
            recent_evictions: recent.evictions.sum.value(now),
            recent_evicted_idle_ms: recent.evicted_idle_ms.sum.value(now),
            moved_bytes: self.moves.moved_bytes.value(),
            avoidable_evictions: self.avoidable_evictions.value(),
            popular_copy_bytes,
            slow_node_ids: still_slow.map(|(id, _)| *id).collect(),
            target_node_ids,
        }
    }

    /// Adds the store's puts and writes since the previous call to the recent statistics.
    pub(crate) fn record_writes(&self) {
        let store = &self.node.store;
        let put_bytes = store.last_tier().client_put_bytes;
        let now = self.node.started_at.elapsed();
        let mut recent = self.recent.lock();
        recent.put_bytes.update(put_bytes, now);
        for (cause, count) in WriteCause::ALL.into_iter().zip(&mut recent.written_bytes) {
            count.update(store.written_bytes(cause), now);
        }
    }

    /// Adds the store's evictions since the previous call to the recent statistics. They also count as avoidable if another
    /// node would accept the block that the store evicts next, because moves could then have saved the evicted blocks.
    pub(crate) fn record_evictions(&self) {
        let tier = self.node.store.last_tier();
        let now = self.node.started_at.elapsed();

        let mut recent = self.recent.lock();
        let count = recent.evictions.update(tier.evictions, now);
        recent.evicted_idle_ms.update(tier.evicted_idle_ms, now);
        drop(recent);

        if count > 0
            && let Some(lowest) = self.node.lowest_rank()
            && self.node.has_target_for(&lowest)
        {
            self.avoidable_evictions.add(count);
        }
    }
}
