//! This node's part in the figures of the whole cache, for its status and its metrics.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use hearth_pool::{DecayingSum, PoolSummary};
use hearth_proto::v1;
use metrics::{counter, describe_counter, describe_gauge, gauge};
use parking_lot::Mutex;

use super::Pool;
use crate::replication::counters::SharedCount;

/// Half-life of the recent figures.
const HALF_LIFE: Duration = Duration::from_secs(300);
/// Time for which a node counts as slow after the last report of a client.
const SLOW_REPORT_LIFETIME: Duration = Duration::from_secs(60);
/// Slow nodes that one lookup may report.
const SLOW_NODES_MAX: usize = 8;

/// Counters since the start, and recent figures.
#[derive(Default)]
pub(super) struct PoolUsage {
    pub(super) moved_bytes: SharedCount,
    pub(super) overflow_bytes: SharedCount,
    avoidable_evictions: SharedCount,
    recent: Mutex<RecentUsage>,
    /// The time of the last report about each node that was ever slow.
    slow_nodes: Mutex<BTreeMap<u64, Instant>>,
}

struct RecentUsage {
    evictions: DecayingSum,
    evicted_idle_ms: DecayingSum,
    /// The counters of the store that the sums include.
    counted: (u64, u64),
}

impl Default for RecentUsage {
    fn default() -> Self {
        let sum = DecayingSum::new(HALF_LIFE);
        Self { evictions: sum, evicted_idle_ms: sum, counted: (0, 0) }
    }
}

impl Pool {
    /// Records the nodes that a client finds slow. Ids of unknown nodes are ignored.
    pub(crate) fn record_slow_nodes(&self, node_ids: &[u64]) {
        for id in node_ids
            .iter()
            .take(SLOW_NODES_MAX)
            .filter(|id| self.cluster.node(hearth_proto::NodeId(**id)).is_some())
        {
            self.usage.slow_nodes.lock().insert(*id, Instant::now());
        }
    }

    /// Counts the evictions since the previous call. They were avoidable if a target could store the next victim.
    pub(super) fn record_evictions(&self) {
        let (tier, now) = (self.store.last_tier(), self.started_at.elapsed());
        let count = {
            let mut recent = self.usage.recent.lock();
            let (count, idle_ms) =
                std::mem::replace(&mut recent.counted, (tier.evictions, tier.evicted_idle_ms));
            recent.evictions.add(tier.evictions - count, now);
            recent.evicted_idle_ms.add(tier.evicted_idle_ms - idle_ms, now);
            tier.evictions - count
        };
        let has_target = |rank| self.with_member(|member, _, _| member.target_for(&rank, |_| true).is_some());
        if count > 0 && self.lowest_rank().is_some_and(has_target) {
            self.usage.avoidable_evictions.add(count);
        }
    }

    /// This node's figures.
    pub(crate) fn status(&self) -> v1::PoolStatus {
        let (tier, now) = (self.store.last_tier(), self.started_at.elapsed());
        let popular_copy_bytes = self.popular_copy_bytes();
        let recent = self.usage.recent.lock();
        let slow_nodes = self.usage.slow_nodes.lock();
        v1::PoolStatus {
            capacity_bytes: tier.capacity_bytes,
            used_bytes: tier.used_bytes,
            recent_evictions: recent.evictions.value(now),
            recent_evicted_idle_ms: recent.evicted_idle_ms.value(now),
            moved_bytes: self.usage.moved_bytes.value(),
            avoidable_evictions: self.usage.avoidable_evictions.value(),
            popular_copy_bytes,
            slow_node_ids: slow_nodes
                .iter()
                .filter(|(_, at)| at.elapsed() < SLOW_REPORT_LIFETIME)
                .map(|(id, _)| *id)
                .collect(),
        }
    }

    /// Copies the figures into the exporter.
    pub(crate) fn refresh_metrics(&self) {
        let status = self.status();
        counter!("hearth_pool_moved_bytes_total").absolute(status.moved_bytes);
        counter!("hearth_pool_overflow_bytes_total").absolute(self.usage.overflow_bytes.value());
        counter!("hearth_pool_avoidable_evictions_total").absolute(status.avoidable_evictions);
        gauge!("hearth_pool_popular_copy_bytes").set(status.popular_copy_bytes as f64);
        gauge!("hearth_eviction_age_seconds")
            .set(PoolSummary::of([&status]).eviction_age_s.unwrap_or_default());
        let ever_slow: Vec<u64> = self.usage.slow_nodes.lock().keys().copied().collect();
        for node in ever_slow.into_iter().filter_map(|id| self.cluster.node(hearth_proto::NodeId(id))) {
            gauge!("hearth_peer_slow", "peer" => node.name)
                .set(u8::from(status.slow_node_ids.contains(&node.node_id)));
        }
    }
}

/// Registers the descriptions of the metrics.
pub(crate) fn describe_metrics() {
    describe_counter!(
        "hearth_pool_moved_bytes_total",
        "Payload bytes that this node moved to other nodes to free space"
    );
    describe_counter!(
        "hearth_pool_overflow_bytes_total",
        "Payload bytes of puts that this node directed to other nodes because it lacked space"
    );
    describe_counter!(
        "hearth_pool_avoidable_evictions_total",
        "Blocks that this node evicted although another node had free space or clearly less valuable blocks"
    );
    describe_gauge!(
        "hearth_pool_popular_copy_bytes",
        "Payload bytes of the additional copies of popular blocks on this node"
    );
    describe_gauge!(
        "hearth_eviction_age_seconds",
        "Mean time since the last use of the blocks that the last tier of this node evicted recently; 0 without evictions"
    );
    describe_gauge!(
        "hearth_peer_slow",
        "1 while clients of this node find the node `peer` much slower than the others"
    );
}
