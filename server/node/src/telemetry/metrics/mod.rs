//! Node metrics. The store, metadata plane and replication counters are copied into the exporter when `/metrics` is read. The
//! submodules record requests as they are served.

pub(crate) mod certificates;
mod faults;
pub(crate) mod lookups;
pub(crate) mod namespaces;
pub(crate) mod transfers;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use hearth_cluster::Cluster;
use hearth_pool_service::{Pool, ReplicationCounters, describe_pool_metrics, refresh_pool_metrics};
use hearth_proto::GroupId;
use hearth_proto::v1::NodeState;
use hearth_service_common::MemoryBudget;
use hearth_service_common::metrics::{latency, set_budget};
use hearth_store::Store;
use metrics::{counter, describe_counter, describe_gauge, gauge};
use metrics_exporter_prometheus::PrometheusBuilder;
use parking_lot::Mutex;

use self::faults::FaultHistory;

/// Sources of the exported metrics.
pub(crate) struct NodeMetrics {
    store: Store,
    cluster: Cluster,
    replication: Arc<ReplicationCounters>,
    pool: Arc<Pool>,
    budgets: Mutex<Vec<(&'static str, MemoryBudget)>>,
    faults: Mutex<FaultHistory>,
    /// The latest counts of the nodes.
    node_counts: Mutex<Option<NodeCounts>>,
}

/// Cluster node counts by state.
#[derive(Clone, Copy, Default)]
struct NodeCounts {
    /// The node list revision that was counted.
    revision: u64,
    up: usize,
    down: usize,
    draining: usize,
    replaced: usize,
    removed: usize,
}

impl NodeMetrics {
    pub(crate) fn new(
        store: Store,
        cluster: Cluster,
        replication: Arc<ReplicationCounters>,
        pool: Arc<Pool>,
    ) -> Self {
        Self {
            store,
            cluster,
            replication,
            pool,
            budgets: Mutex::default(),
            faults: Mutex::default(),
            node_counts: Mutex::default(),
        }
    }

    /// Exports the usage of a budget under its name.
    pub(crate) fn add_budget(&self, name: &'static str, budget: MemoryBudget) {
        self.budgets.lock().push((name, budget));
    }

    /// Records the time of the faults that occurred since the previous call.
    pub(crate) fn observe_faults(&self) {
        let mut faults = self.faults.lock();
        let stats = self.store.stats();
        let is_node_down = self.node_counts().down > 0;
        faults.observe(&stats, &self.cluster, &self.replication, is_node_down);
    }

    /// Copies the current counters into the exporter.
    pub(crate) fn refresh(&self) {
        self.refresh_store();
        self.refresh_replication();
        refresh_pool_metrics(&self.pool);
        self.refresh_budgets();
        self.observe_faults();
        transfers::GET_MISSES.refresh();
        transfers::PUT_FAILURES.refresh();
        transfers::refresh_process_counters();
        self.refresh_groups();
        self.refresh_nodes();
    }

    fn refresh_nodes(&self) {
        let NodeCounts { up, down, draining, replaced, removed, .. } = self.node_counts();
        for (state, count) in
            [("up", up), ("down", down), ("draining", draining), ("replaced", replaced), ("removed", removed)]
        {
            gauge!("hearth_nodes", "state" => state).set(count as f64);
        }
    }

    /// Returns the number of nodes in each state. The result is cached until the node list changes, because reading that list
    /// is expensive in a large cluster.
    fn node_counts(&self) -> NodeCounts {
        let mut latest = self.node_counts.lock();
        let revision = self.cluster.nodes_revision();
        if let Some(counts) = *latest
            && counts.revision == revision
        {
            return counts;
        }

        let mut counts = NodeCounts { revision, ..NodeCounts::default() };
        for node in self.cluster.nodes() {
            match node.state() {
                NodeState::Up => counts.up += 1,
                NodeState::Draining => counts.draining += 1,
                NodeState::Removed => counts.removed += 1,
                NodeState::Down if node.is_replaced => counts.replaced += 1,
                NodeState::Down | NodeState::Unspecified => counts.down += 1,
            }
        }
        *latest = Some(counts);
        counts
    }

    /// Exports the Raft group state and the directory size.
    fn refresh_groups(&self) {
        let groups = self.cluster.groups();
        let holds_directory = self.cluster.holds_directory();
        let memory_bytes: u64 = groups.iter().map(|group| group.memory_bytes).sum();
        gauge!("hearth_directory_node").set(u8::from(holds_directory));
        gauge!("hearth_directory_memory_bytes").set(memory_bytes as f64);

        for group in groups {
            let label = [("group", group.group_id.to_string())];
            gauge!("hearth_raft_leader_node_id", &label).set(group.leader as f64);
            // A storage node has no logs, and zeros would look like a member that lags.
            if !holds_directory {
                continue;
            }
            gauge!("hearth_raft_term", &label).set(group.term as f64);
            gauge!("hearth_raft_applied_index", &label).set(group.applied_index as f64);
            let pending_entries = group.last_log_index.saturating_sub(group.applied_index);
            gauge!("hearth_raft_pending_entries", &label).set(pending_entries as f64);
            if group.group_id != GroupId::CONTROL.0 {
                gauge!("hearth_directory_blocks", &label).set(group.blocks as f64);
            }
        }
    }

    /// Exports the usage of the memory budgets.
    fn refresh_budgets(&self) {
        for (name, budget) in self.budgets.lock().iter() {
            set_budget(name, budget.used_bytes(), budget.limit_bytes());
        }
    }

    fn refresh_replication(&self) {
        let replication = &self.replication;
        counter!("hearth_replicated_blocks_total").absolute(replication.copied_blocks.value());
        counter!("hearth_replicated_bytes_total").absolute(replication.copied_bytes.value());
        counter!("hearth_replication_failures_total").absolute(replication.copy_failures.value());
        counter!("hearth_replication_searches_total").absolute(replication.searches.value());
        gauge!("hearth_under_replicated_blocks").set(replication.under_replicated_blocks.value() as f64);
        gauge!("hearth_under_replicated_bytes").set(replication.under_replicated_bytes.value() as f64);
        gauge!("hearth_replication_queued_blocks").set(replication.queued_blocks.value() as f64);
        gauge!("hearth_replication_lag_seconds").set(replication.lag_ms.value() as f64 / 1e3);
    }

    fn refresh_store(&self) {
        let stats = self.store.stats();
        gauge!("hearth_tier_capacity_bytes", "tier" => "host").set(stats.host_capacity_bytes as f64);
        gauge!("hearth_tier_used_bytes", "tier" => "host").set(stats.host_used_bytes as f64);
        gauge!("hearth_tier_blocks", "tier" => "host").set(stats.host_blocks as f64);
        counter!("hearth_gets_total", "tier" => "host").absolute(stats.gets_host);
        counter!("hearth_evicted_blocks_total", "tier" => "host").absolute(stats.evicted_host);

        gauge!("hearth_tier_capacity_bytes", "tier" => "nvme").set(stats.nvme_capacity_bytes as f64);
        gauge!("hearth_tier_used_bytes", "tier" => "nvme").set(stats.nvme_used_bytes as f64);
        gauge!("hearth_tier_blocks", "tier" => "nvme").set(stats.nvme_blocks as f64);
        counter!("hearth_gets_total", "tier" => "nvme").absolute(stats.gets_nvme);
        counter!("hearth_evicted_blocks_total", "tier" => "nvme").absolute(stats.evicted_nvme);

        counter!("hearth_gets_total", "tier" => "none").absolute(stats.gets_missed);
        counter!("hearth_puts_total").absolute(stats.puts);
        counter!("hearth_put_bytes_total").absolute(stats.put_bytes);
        counter!("hearth_corrupt_blocks_total").absolute(stats.corrupt_blocks);
        counter!("hearth_nvme_io_errors_total").absolute(stats.io_errors);
        gauge!("hearth_nvme_pending_writes").set(stats.pending_writes as f64);
        counter!("hearth_nvme_written_bytes_total").absolute(stats.nvme_written_bytes);
        counter!("hearth_nvme_written_payload_bytes_total").absolute(stats.nvme_written_payload_bytes);
        gauge!("hearth_nvme_payload_bytes").set(stats.nvme_payload_bytes as f64);
        counter!("hearth_nvme_rejected_blocks_total").absolute(stats.nvme_rejected_blocks);
        counter!("hearth_put_conflicts_total").absolute(transfers::PUT_CONFLICTS.load(Ordering::Relaxed));
        counter!("hearth_nvme_stale_reads_total").absolute(stats.stale_blocks);
        counter!("hearth_nvme_dropped_writes_total").absolute(stats.nvme_dropped_writes);
        gauge!("hearth_nvme_deferred_blocks").set(stats.deferred_blocks as f64);
        gauge!("hearth_nvme_hidden_blocks").set(stats.hidden_blocks as f64);
        gauge!("hearth_held_snapshot_bytes").set(stats.held_snapshot_bytes as f64);
        counter!("hearth_nvme_unwritten_blocks_total").absolute(stats.unwritten_blocks);
        counter!("hearth_retentions_over_budget_total").absolute(stats.retentions_over_budget);
        gauge!("hearth_nvme_failed_drives").set(self.store.drive_faults().len() as f64);
        gauge!("hearth_nvme_failed_extents").set(stats.failed_extents as f64);
        counter!("hearth_nvme_growth_failures_total").absolute(stats.growth_failures);
        gauge!("hearth_store_index_bytes").set(stats.index_bytes as f64);
        gauge!("hearth_pinned_bytes").set(stats.pinned_bytes as f64);
    }
}

/// Renders the series that `export` sets. Use this for short-lived objects such as namespaces and callers, because the
/// process-wide exporter would keep a counter forever and a gauge for ten minutes.
pub(crate) fn render_transient(export: impl FnOnce()) -> String {
    let recorder = PrometheusBuilder::new().build_recorder();
    metrics::with_local_recorder(&recorder, || {
        describe_transient();
        export();
    });
    recorder.handle().render()
}

fn describe_transient() {
    certificates::describe_metrics();
    lookups::describe_metrics();
    namespaces::describe_metrics();
}

/// Registers the metric descriptions.
pub(crate) fn describe_metrics() {
    metrics_process::Collector::default().describe();
    latency::describe_metrics();
    transfers::describe_metrics();
    describe_pool_metrics();
    describe_transient();
    describe_store();
    describe_cluster();
    describe_replication();
    describe_gauge!("hearth_ready", "1 if this node is ready, as /readyz reports it, otherwise 0");
    describe_gauge!("hearth_build_info", "Always 1; the label is this node's version");
    describe_gauge!(
        "hearth_last_fault_timestamp_seconds",
        "When this node last observed a fault of a kind, in Unix seconds; 0 if there was none since it started"
    );
    describe_gauge!("hearth_budget_used_bytes", "Memory in use, by budget: durable_puts or router");
    describe_gauge!("hearth_budget_limit_bytes", "Size of a memory budget, in bytes");
}

fn describe_store() {
    describe_gauge!("hearth_tier_capacity_bytes", "Capacity of a tier on this node, in bytes");
    describe_gauge!("hearth_tier_used_bytes", "Bytes in use in a tier on this node, padding included");
    describe_gauge!("hearth_tier_blocks", "Blocks in a tier on this node");
    describe_counter!(
        "hearth_gets_total",
        "Blocks requested from this node, by the tier that had them; tier none counts misses"
    );
    describe_counter!("hearth_puts_total", "Blocks stored on this node");
    describe_counter!("hearth_put_bytes_total", "Payload bytes stored on this node");
    describe_counter!("hearth_evicted_blocks_total", "Blocks evicted from a tier on this node");
    describe_counter!("hearth_corrupt_blocks_total", "Blocks that failed their checksum when they were read");
    describe_counter!(
        "hearth_put_conflicts_total",
        "Puts refused because the key is stored with another length"
    );
    describe_gauge!("hearth_pinned_bytes", "Payload bytes of pinned blocks, at least 4 KiB each");
    describe_gauge!("hearth_store_index_bytes", "Memory used by the block store's index, in bytes");
    describe_counter!("hearth_nvme_io_errors_total", "Reads and writes that an NVMe device failed");
    describe_counter!(
        "hearth_nvme_stale_reads_total",
        "Reads that found another block in the slot, which can happen after a crash"
    );
    describe_counter!(
        "hearth_nvme_written_bytes_total",
        "Bytes written to NVMe, including footers, padding and zeros written by erasures"
    );
    describe_counter!("hearth_nvme_written_payload_bytes_total", "Payload bytes written to NVMe");
    describe_gauge!("hearth_nvme_payload_bytes", "Payload bytes of the blocks on NVMe");
    describe_gauge!("hearth_nvme_pending_writes", "Blocks waiting to be written to NVMe");
    describe_counter!(
        "hearth_nvme_rejected_blocks_total",
        "Blocks not written to NVMe because of their low priority"
    );
    describe_counter!(
        "hearth_nvme_dropped_writes_total",
        "Blocks not written to NVMe because it had no free space, refused them or was too slow"
    );
    describe_gauge!("hearth_nvme_deferred_blocks", "Blocks waiting in memory for the write budget");
    describe_gauge!(
        "hearth_nvme_hidden_blocks",
        "Blocks on drives that are out of service, which return with their drives"
    );
    describe_gauge!(
        "hearth_held_snapshot_bytes",
        "Payload bytes of the end-of-prompt snapshots that stay only in memory until they have lasted"
    );
    describe_counter!(
        "hearth_retentions_over_budget_total",
        "Blocks that lost a raised priority early, because their namespace had too many of them"
    );
    describe_counter!(
        "hearth_nvme_unwritten_blocks_total",
        "Blocks that left memory without being written to NVMe, because of the write budget"
    );
    describe_gauge!(
        "hearth_nvme_failed_extents",
        "Extents out of service after an I/O error; see --nvme-reuse-failed-extents"
    );
    describe_gauge!(
        "hearth_nvme_failed_drives",
        "Drives out of service; hearth doctor names them and the cause"
    );
    describe_counter!("hearth_nvme_growth_failures_total", "Failed attempts to grow a slab file");
}

fn describe_cluster() {
    describe_gauge!(
        "hearth_raft_pending_entries",
        "Entries in this node's log of a Raft group that it has not applied yet"
    );
    describe_gauge!("hearth_raft_term", "Current term of a Raft group, as this node knows it");
    describe_gauge!(
        "hearth_raft_leader_node_id",
        "Id of a Raft group's last known leader, which may have failed since; 0 if this node knows none"
    );
    describe_gauge!("hearth_raft_applied_index", "Last log index that this node applied in a Raft group");
    describe_gauge!("hearth_directory_node", "1 on a directory node, 0 on a storage node");
    describe_gauge!(
        "hearth_directory_memory_bytes",
        "Memory used by this node's copy of the directory, in bytes; --directory-memory limits it"
    );
    describe_gauge!("hearth_directory_blocks", "Blocks with at least one replica in a directory group");
    describe_gauge!("hearth_nodes", "Cluster nodes, by state");
}

fn describe_replication() {
    describe_gauge!(
        "hearth_replication_queued_blocks",
        "Blocks that wait in this node's transfer queue, or are in flight to another node"
    );
    describe_gauge!(
        "hearth_replication_lag_seconds",
        "Time that the oldest new block has waited for replication"
    );
    describe_counter!("hearth_replicated_blocks_total", "Replicas that this node copied to other nodes");
    describe_counter!(
        "hearth_replicated_bytes_total",
        "Payload bytes of replicas that this node copied to other nodes"
    );
    describe_counter!(
        "hearth_replication_failures_total",
        "Failed attempts to copy a replica to another node"
    );
    describe_counter!(
        "hearth_replication_searches_total",
        "Completed searches for blocks with too few replicas"
    );
    describe_gauge!("hearth_under_replicated_blocks", "Blocks on this node that wait for a missing replica");
    describe_gauge!(
        "hearth_under_replicated_bytes",
        "Payload bytes of blocks on this node that wait for a missing replica"
    );
}
