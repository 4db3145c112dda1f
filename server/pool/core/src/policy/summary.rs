//! Cache-wide statistics for operators.

use std::collections::{BTreeMap, BTreeSet};

use hearth_proto::v1::PoolStatus;
use serde::Serialize;

/// The aggregated node statuses. Recent statistics cover about the last five minutes.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct PoolSummary {
    /// Number of nodes included in the summary.
    pub nodes: usize,
    /// Total last-tier size: disk capacity, or memory for nodes without disks.
    pub capacity_bytes: u64,
    /// The used part of it, replicas included.
    pub used_bytes: u64,
    /// Mean time between the last use and the eviction of recently evicted blocks; `None` without evictions.
    pub eviction_age_s: Option<f64>,
    /// Payload bytes of the new blocks that clients have recently put.
    pub recent_put_bytes: f64,
    /// Bytes that the nodes have recently written to their drives, by their cause.
    pub recent_written_bytes: BTreeMap<String, f64>,
    /// The recent writes divided by the recent puts; `None` without either.
    pub written_per_put_byte: Option<f64>,
    /// Bytes that the nodes have moved since they started.
    pub moved_bytes: u64,
    /// Blocks that they have evicted although another node could have stored them.
    pub avoidable_evictions: u64,
    /// Bytes in additional popular-block copies.
    pub popular_copy_bytes: u64,
    /// Nodes that clients find much slower than the others.
    pub slow_node_ids: BTreeSet<u64>,
}

impl PoolSummary {
    /// Aggregates node statuses.
    pub fn of<'a>(statuses: impl IntoIterator<Item = &'a PoolStatus>) -> Self {
        let mut summary = Self::default();
        let mut recent_evictions = 0.0;
        let mut recent_evicted_idle_ms = 0.0;
        for status in statuses {
            summary.nodes += 1;
            summary.capacity_bytes = summary.capacity_bytes.saturating_add(status.capacity_bytes);
            summary.used_bytes = summary.used_bytes.saturating_add(status.used_bytes);
            summary.moved_bytes = summary.moved_bytes.saturating_add(status.moved_bytes);
            summary.avoidable_evictions =
                summary.avoidable_evictions.saturating_add(status.avoidable_evictions);
            summary.popular_copy_bytes = summary.popular_copy_bytes.saturating_add(status.popular_copy_bytes);
            summary.slow_node_ids.extend(&status.slow_node_ids);
            summary.recent_put_bytes += status.recent_put_bytes;
            for writes in &status.recent_writes {
                *summary.recent_written_bytes.entry(writes.cause.clone()).or_default() += writes.bytes;
            }
            recent_evictions += status.recent_evictions;
            recent_evicted_idle_ms += status.recent_evicted_idle_ms;
        }

        // The recent statistics decay. Below half a block, they describe a time that is long past.
        if recent_evictions >= 0.5 {
            summary.eviction_age_s = Some(recent_evicted_idle_ms / 1e3 / recent_evictions);
        }
        let written_bytes: f64 = summary.recent_written_bytes.values().sum();
        if written_bytes >= 1.0 && summary.recent_put_bytes >= 1.0 {
            summary.written_per_put_byte = Some(written_bytes / summary.recent_put_bytes);
        }
        summary
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_eviction_age_is_weighted_by_the_blocks_of_each_node() {
        let busy = PoolStatus { recent_evictions: 3.0, recent_evicted_idle_ms: 3e3, ..Default::default() };
        let quiet = PoolStatus { recent_evictions: 1.0, recent_evicted_idle_ms: 9e3, ..Default::default() };
        let summary = PoolSummary::of([&busy, &quiet]);
        assert_eq!(summary.eviction_age_s, Some(3.0));
        assert_eq!(PoolSummary::of([&PoolStatus::default()]), PoolSummary { nodes: 1, ..Default::default() });
    }
}
