//! Collects the facts for findings from a running node's components.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant, SystemTime};

use hearth_cluster::Cluster;
use hearth_pool_service::{Pool, ReplicationCounters};
use hearth_proto::{NodeId, v1};
use hearth_router_service::Routing;
use hearth_store::{Store, StoreStats};
use metrics::{describe_gauge, gauge};
use parking_lot::Mutex;

use super::catalog::{FindingScope, KINDS, NOT_READY};
use super::certificates::CertificateFacts;
use super::discards::Discards;
use super::displacement::DisplacementHistory;
use super::engines;
use super::rules::{ClusterFacts, EventCounts, NodeFacts};
use super::wear::{DriveWear, WriteHistory, WriteSample};
use crate::nics::Nics;
use crate::telemetry::metrics::transfers::{PUT_CONFLICTS, refused_puts};
use crate::telemetry::usage::{NodeUsage, namespace_names};

/// Time for which an event stays a finding. The facts of these findings call it "the last minute".
const EVENT_WINDOW: Duration = Duration::from_secs(60);
/// Interval between counter samples, and thus the precision of [`EVENT_WINDOW`].
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// Number of samples that cover [`EVENT_WINDOW`].
const SAMPLES_MAX: usize = (EVENT_WINDOW.as_secs() / SAMPLE_INTERVAL.as_secs()) as usize;
/// How long a corrupt block stays a finding. It is a rare event, which a person should still see later.
const CORRUPTION_LIFETIME: Duration = Duration::from_secs(3_600);
/// How long the loss of a cold node's blocks stays a finding.
const COLD_LOSS_LIFETIME: Duration = Duration::from_secs(86_400);

/// The source of a node's findings.
pub(crate) struct NodeObserver {
    pub(crate) usage: NodeUsage,
    cluster: Cluster,
    store: Store,
    replication: Arc<ReplicationCounters>,
    pool: Arc<Pool>,
    routing: Routing,
    write_budget_bytes: Option<u64>,
    start_facts: Arc<StartFacts>,
    started_at: Instant,
    samples: Mutex<RecentSamples>,
}

/// What a node has found when it started. Reading the present state of the discards blocks the thread.
pub(crate) struct StartFacts {
    pub(crate) nics: Option<Arc<Nics>>,
    pub(crate) discards: Discards,
}

/// The facts that need a history, or cannot be read without waiting.
#[derive(Default)]
struct RecentSamples {
    /// Totals since the start of the node, oldest first.
    totals: VecDeque<EventCounts>,
    writes: WriteHistory,
    displacements: DisplacementHistory,
    corrupt_blocks: RareEvents,
    lost_blocks: RareEvents,
    disconnected_engines: Vec<String>,
    discards: Vec<String>,
}

/// A counter of events that a person should still see some time later.
#[derive(Default)]
struct RareEvents {
    count: u64,
    /// When `count` has last grown.
    grown_at: Option<Instant>,
}

impl RareEvents {
    fn update(&mut self, count: u64) {
        if count > self.count {
            *self = Self { count, grown_at: Some(Instant::now()) };
        }
    }

    /// Returns the number of all events if the latest one was within `lifetime`, and otherwise zero.
    fn count_if_recent(&self, lifetime: Duration) -> u64 {
        if self.grown_at.is_some_and(|at| at.elapsed() < lifetime) { self.count } else { 0 }
    }
}

impl NodeObserver {
    pub(crate) fn new(
        cluster: Cluster,
        store: Store,
        replication: Arc<ReplicationCounters>,
        pool: Arc<Pool>,
        routing: Routing,
        write_budget_bytes: Option<u64>,
        start_facts: StartFacts,
    ) -> Self {
        let samples = RecentSamples { discards: start_facts.discards.facts(), ..RecentSamples::default() };
        Self {
            usage: NodeUsage::new(store.clone(), cluster.clone()),
            cluster,
            store,
            replication,
            pool,
            routing,
            write_budget_bytes,
            start_facts: Arc::new(start_facts),
            started_at: Instant::now(),
            samples: Mutex::new(samples),
        }
    }

    /// Samples the node's counters and the state of its engines at regular intervals, so that findings can refer to the
    /// last minute. Never returns.
    pub(crate) async fn run(&self) {
        loop {
            let disconnected_engines = self.routing.disconnected_engines().await;
            self.record_sample(disconnected_engines);
            self.record_displacements();
            let facts = Arc::clone(&self.start_facts);
            if let Ok(discards) = tokio::task::spawn_blocking(move || facts.discards.facts()).await {
                self.samples.lock().discards = discards;
            }
            tokio::time::sleep(SAMPLE_INTERVAL).await;
        }
    }

    /// Returns what is wrong now. A storage node leaves the findings about the cluster to the directory nodes, because
    /// their cost grows with the cluster.
    pub(crate) fn findings(&self) -> Vec<v1::Finding> {
        let node = self.node_facts();
        let mut findings = node.findings();
        if let Some(tls) = self.cluster.tls() {
            findings.extend(CertificateFacts::read(tls).findings(SystemTime::now()));
        }
        if node.holds_directory {
            findings.extend(self.cluster_facts(node.groups).findings());
            findings.extend(engines::findings(&self.routing.running_engines()));
        }
        findings
    }

    /// Returns the findings that the tenant with this name may see: whether the node serves, and the problems of its own
    /// certificates and engines (INV-TENANT).
    pub(crate) fn tenant_findings(&self, namespace: &str) -> Vec<v1::Finding> {
        let mut findings = Vec::new();
        if self.cluster.failure().is_some() || self.cluster.not_ready_reason().is_some() {
            findings.push(NOT_READY.with("a certificate with the role reader or operator shows the cause"));
        }
        if let Some(tls) = self.cluster.tls() {
            findings.extend(CertificateFacts::read_for_tenant(tls, namespace).findings(SystemTime::now()));
        }
        findings.extend(engines::findings(&self.routing.running_engines_in(namespace)));
        findings
    }

    /// Returns how much the node has written to its drives in the last day, including the writes that `stats` has counted
    /// since the last sample.
    pub(crate) fn wear(&self, stats: &StoreStats) -> DriveWear {
        self.samples.lock().writes.wear(self.write_sample(stats), stats.nvme_capacity_bytes)
    }

    /// Returns the bytes per day that the node may write to its drives, or `None` without a limit.
    pub(crate) fn write_budget_bytes(&self) -> Option<u64> {
        self.write_budget_bytes
    }

    /// Updates the drive wear and finding metrics. Every finding kind that a node can observe has a series, so that a
    /// resolved finding drops to 0.
    pub(crate) fn refresh_metrics(&self) {
        let wear = self.wear(&self.store.stats());
        gauge!("hearth_nvme_drive_writes_per_day").set(wear.per_day());
        if let Some(budget_bytes) = self.write_budget_bytes {
            gauge!("hearth_nvme_write_budget_bytes").set(budget_bytes as f64);
        }

        let findings = self.findings();
        for kind in KINDS.iter().filter(|kind| kind.scope != FindingScope::Caller) {
            let is_present = findings.iter().any(|finding| finding.code == kind.code);
            gauge!("hearth_finding", "code" => kind.code, "level" => kind.level()).set(u8::from(is_present));
        }
    }

    /// Adds the current counters to the event and drive-write histories, records the time if new corrupt or lost blocks were
    /// found, and replaces the list of engines whose KV events do not arrive.
    fn record_sample(&self, disconnected_engines: Vec<String>) {
        let stats = self.store.stats();
        let totals = self.totals(&stats);
        let mut samples = self.samples.lock();
        if samples.totals.len() == SAMPLES_MAX {
            samples.totals.pop_front();
        }
        samples.totals.push_back(totals);
        samples.writes.record(self.write_sample(&stats));
        samples.corrupt_blocks.update(stats.corrupt_blocks);
        samples.lost_blocks.update(stats.lost_blocks);
        samples.disconnected_engines = disconnected_engines;
    }

    fn record_displacements(&self) {
        let uptime = self.started_at.elapsed();
        if self.samples.lock().displacements.is_due(uptime) {
            let usage = self.usage.read();
            self.samples.lock().displacements.record(uptime, &usage);
        }
    }

    /// Names the namespace that has displaced others on this node within the last hour, if there is one.
    fn displacement(&self) -> Option<String> {
        let usage = self.usage.read();
        let worst = self.samples.lock().displacements.worst(&usage)?;
        let name = namespace_names(&self.cluster).remove(&worst.namespace_id)?;
        let percent = 100.0 * worst.lost_share;
        Some(format!("namespace {name} has evicted {percent:.0}% of the others' blocks in the last hour"))
    }

    fn write_sample(&self, stats: &StoreStats) -> WriteSample {
        WriteSample { uptime: self.started_at.elapsed(), written_bytes: stats.nvme_written_bytes }
    }

    /// Returns the event counts since the node started.
    fn totals(&self, stats: &StoreStats) -> EventCounts {
        EventCounts {
            puts: stats.puts,
            refused_puts: refused_puts(),
            put_conflicts: PUT_CONFLICTS.load(Ordering::Relaxed),
            dropped_writes: stats.nvme_dropped_writes,
            growth_failures: stats.growth_failures,
            copy_failures: self.replication.copy_failures.value(),
            router_evictions: self.routing.evicted_blocks(),
        }
    }

    /// Collects this node's current state and its events from the last minute, from which the rules derive the node's
    /// findings.
    fn node_facts(&self) -> NodeFacts {
        let cluster = &self.cluster;
        let stats = self.store.stats();
        let samples = self.samples.lock();
        let minute_ago = samples.totals.front().copied().unwrap_or_default();
        let corrupt_blocks = samples.corrupt_blocks.count_if_recent(CORRUPTION_LIFETIME);
        let lost_blocks = samples.lost_blocks.count_if_recent(COLD_LOSS_LIFETIME);
        let disconnected_engines = samples.disconnected_engines.clone();
        let rdma_problems = self.start_facts.nics.as_ref().map(|nics| nics.problems()).unwrap_or_default();
        let discards = samples.discards.clone();
        // The lock is released here, because `wear` below takes it too.
        drop(samples);

        let slow_ids = self.pool.usage.status().slow_node_ids;
        let slow_nodes = slow_ids.into_iter().filter_map(|id| cluster.node(NodeId(id))).map(|node| node.name);
        NodeFacts {
            holds_directory: cluster.holds_directory(),
            failure: cluster.failure(),
            not_ready_reason: cluster.not_ready_reason(),
            groups: cluster.groups(),
            foreign_members: cluster.foreign_members(),
            lost_seeds: cluster.lost_seeds().to_vec(),
            slow_sync: cluster.slow_sync_duration(),
            drive_faults: self.store.drive_faults().iter().map(ToString::to_string).collect(),
            failed_extents: stats.failed_extents,
            corrupt_blocks,
            discards,
            hidden_cold_blocks: if self.pool.is_cold() { stats.hidden_blocks } else { 0 },
            lost_cold_blocks: if self.pool.is_cold() { lost_blocks } else { 0 },
            last_minute: events_between(minute_ago, self.totals(&stats)),
            wear: self.wear(&stats),
            displacement: self.displacement(),
            under_replicated_blocks: self.replication.under_replicated_blocks.value(),
            slow_nodes: slow_nodes.collect(),
            rdma_problems,
            disconnected_engines,
            unknown_hashes: self.routing.models_with_unknown_hashes(),
            unretained_prompt: self.routing.unretained_prompt(),
        }
    }

    /// Collects the facts for cluster-wide findings from the local copy of the control state.
    fn cluster_facts(&self, groups: Vec<v1::GroupStatus>) -> ClusterFacts {
        let mut members = self.cluster.nodes();
        members.retain(v1::Node::is_expected);
        ClusterFacts {
            members,
            groups,
            network: self.cluster.network_problems(),
            replicas: self.cluster.replication_policy().cluster.replicas.max(1) as usize,
            finalized_version: self.cluster.policy().finalized_version,
            exhausted_node: self.cluster.exhausted_node(),
            namespaces: self.cluster.namespaces(),
            hit_rates: self.pool.hit_rates.curve().unwrap_or_default().points,
        }
    }
}

/// Registers the metric descriptions.
pub(crate) fn describe_metrics() {
    describe_gauge!(
        "hearth_nvme_drive_writes_per_day",
        "Bytes written in the last day, divided by the capacity of the disk tier; extrapolated during a node's first day"
    );
    describe_gauge!(
        "hearth_nvme_write_budget_bytes",
        "Bytes per day that this node may write to its drives; absent without --write-budget"
    );
    describe_gauge!(
        "hearth_finding",
        "1 while this node reports the finding with this code and level, otherwise 0"
    );
}

/// Returns the event counts between two samples.
fn events_between(earlier: EventCounts, later: EventCounts) -> EventCounts {
    EventCounts {
        puts: later.puts.saturating_sub(earlier.puts),
        refused_puts: later.refused_puts.saturating_sub(earlier.refused_puts),
        put_conflicts: later.put_conflicts.saturating_sub(earlier.put_conflicts),
        dropped_writes: later.dropped_writes.saturating_sub(earlier.dropped_writes),
        growth_failures: later.growth_failures.saturating_sub(earlier.growth_failures),
        copy_failures: later.copy_failures.saturating_sub(earlier.copy_failures),
        router_evictions: later.router_evictions.saturating_sub(earlier.router_evictions),
    }
}
