//! The latest fault time for each fault kind, derived from counters and the cluster state.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::{SystemTime, UNIX_EPOCH};

use hearth_cluster::Cluster;
use hearth_fabric::BlockStatus;
use hearth_pool_service::ReplicationCounters;
use hearth_store::StoreStats;
use metrics::gauge;

use super::transfers::{GET_MISSES, PUT_CONFLICTS, refused_puts};

/// The faults that a node has observed since its start.
#[derive(Default)]
pub(super) struct FaultHistory {
    faults: BTreeMap<&'static str, LatestFault>,
    /// A starting node is not ready and has an old list of nodes, which is no fault.
    was_ready: bool,
}

#[derive(Default)]
struct LatestFault {
    /// Value of the counter at the previous observation.
    count: u64,
    at_unix_s: f64,
}

impl FaultHistory {
    /// Records the faults since the previous call, and copies all times into the exporter.
    pub(super) fn observe(
        &mut self,
        stats: &StoreStats,
        cluster: &Cluster,
        replication: &ReplicationCounters,
        is_node_down: bool,
    ) {
        let now_s = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64();
        self.observe_counters(stats, replication, now_s);
        self.observe_cluster(cluster, is_node_down, now_s);
        for (&kind, fault) in &self.faults {
            gauge!("hearth_last_fault_timestamp_seconds", "kind" => kind).set(fault.at_unix_s);
        }
    }

    /// Records the faults whose counters have grown since the previous call.
    fn observe_counters(&mut self, stats: &StoreStats, replication: &ReplicationCounters, now_s: f64) {
        for (kind, count) in [
            ("corrupt_block", stats.corrupt_blocks),
            ("disk_error", stats.io_errors),
            ("disk_full", stats.growth_failures),
            ("dropped_write", stats.nvme_dropped_writes),
            ("get_deadline", GET_MISSES.count(BlockStatus::DeadlineExceeded)),
            ("put_conflict", PUT_CONFLICTS.load(Ordering::Relaxed)),
            ("put_refused", refused_puts()),
            ("replication_failure", replication.copy_failures.value()),
        ] {
            let fault = self.faults.entry(kind).or_default();
            if count > fault.count {
                *fault = LatestFault { count, at_unix_s: now_s };
            }
        }
    }

    /// Sets the time of each fault that is a lasting state (not ready, a node down, a full directory) to now, if that
    /// state is present. Nothing counts as a fault before this node has been ready once.
    fn observe_cluster(&mut self, cluster: &Cluster, is_node_down: bool, now_s: f64) {
        let is_ready = cluster.is_ready();
        if is_ready {
            self.was_ready = true;
        }
        for (kind, is_present) in [
            ("not_ready", !is_ready),
            ("node_down", is_node_down),
            ("directory_full", cluster.groups().iter().any(|group| group.is_full)),
        ] {
            let fault = self.faults.entry(kind).or_default();
            if is_present && self.was_ready {
                fault.at_unix_s = now_s;
            }
        }
    }
}
