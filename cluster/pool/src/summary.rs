//! The figures of the whole cache, for operators.

use std::collections::BTreeSet;

use hearth_proto::v1::PoolStatus;
use serde::Serialize;

/// The sum of the statuses of nodes. Recent figures cover about the last five minutes.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct PoolSummary {
    /// Number of nodes that the figures include.
    pub nodes: usize,
    /// Size of the last tiers: of the disks, and of the memory of nodes without disks.
    pub capacity_bytes: u64,
    /// The used part of it, replicas included.
    pub used_bytes: u64,
    /// Mean time between the last use and the eviction of recently evicted blocks; `None` without evictions.
    pub eviction_age_s: Option<f64>,
    /// Bytes that the nodes have moved since they started.
    pub moved_bytes: u64,
    /// Blocks that they have evicted although another node could have stored them.
    pub avoidable_evictions: u64,
    /// Bytes of the additional copies of popular blocks.
    pub popular_copy_bytes: u64,
    /// Nodes that clients find much slower than the others.
    pub slow_node_ids: BTreeSet<u64>,
}

impl PoolSummary {
    /// Adds up the statuses of nodes.
    pub fn of<'a>(statuses: impl IntoIterator<Item = &'a PoolStatus>) -> Self {
        let statuses: Vec<&PoolStatus> = statuses.into_iter().collect();
        let sum = |of: fn(&PoolStatus) -> u64| {
            statuses.iter().fold(0, |sum: u64, status| sum.saturating_add(of(status)))
        };
        let recent = |of: fn(&PoolStatus) -> f64| statuses.iter().map(|status| of(status)).sum::<f64>();
        // Below half a block, the figures describe a time that is long past.
        let ratio = |part: f64, whole: f64| (whole >= 0.5).then(|| part / whole);
        Self {
            nodes: statuses.len(),
            capacity_bytes: sum(|status| status.capacity_bytes),
            used_bytes: sum(|status| status.used_bytes),
            eviction_age_s: ratio(recent(|s| s.recent_evicted_idle_ms) / 1e3, recent(|s| s.recent_evictions)),
            moved_bytes: sum(|status| status.moved_bytes),
            avoidable_evictions: sum(|status| status.avoidable_evictions),
            popular_copy_bytes: sum(|status| status.popular_copy_bytes),
            slow_node_ids: statuses.iter().flat_map(|status| &status.slow_node_ids).copied().collect(),
        }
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
