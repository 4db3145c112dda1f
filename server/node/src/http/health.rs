//! Node health, as reported by `/readyz` and `/metrics`. It can be queried before the node's components are open and while
//! they close.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use hearth_cluster::Cluster;
use hearth_pool_service::{Pool, ReplicationCounters};
use hearth_service_common::MemoryBudget;
use hearth_store::Store;
use metrics::gauge;
use parking_lot::Mutex;

use crate::findings::NodeObserver;
use crate::telemetry::metrics::{NodeMetrics, lookups, namespaces};

/// Time between two checks for faults, and thus the precision of their timestamps.
const FAULT_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The node's readiness state and metric sources.
#[derive(Default)]
pub(crate) struct NodeHealth {
    /// Set once the block store and the metadata plane are open.
    parts: OnceLock<OpenParts>,
    is_stopping: AtomicBool,
    /// What a node without a cluster waits for.
    waiting: Mutex<Option<String>>,
}

/// The health and metric sources that exist only after the node has started.
struct OpenParts {
    cluster: Cluster,
    metrics: NodeMetrics,
    observer: Arc<NodeObserver>,
}

impl NodeHealth {
    /// Records that the store and the cluster are open, so that readiness and metrics come from them from now on. Panics
    /// if it is called twice.
    pub(crate) fn set_open(
        &self,
        store: &Store,
        cluster: &Cluster,
        replication: &Arc<ReplicationCounters>,
        pool: &Arc<Pool>,
        observer: &Arc<NodeObserver>,
    ) {
        let metrics =
            NodeMetrics::new(store.clone(), cluster.clone(), Arc::clone(replication), Arc::clone(pool));
        let parts = OpenParts { cluster: cluster.clone(), metrics, observer: Arc::clone(observer) };
        let is_first_call = self.parts.set(parts).is_ok();
        assert!(is_first_call, "a node opens its parts once");
    }

    /// Records what a node without a cluster waits for.
    pub(crate) fn set_waiting(&self, reason: String) {
        *self.waiting.lock() = Some(reason);
    }

    /// Records that the node is stopping.
    pub(crate) fn set_stopping(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
    }

    /// Returns why the node is not ready, or `None` if it is ready.
    pub(crate) fn not_ready_reason(&self) -> Option<String> {
        if self.is_stopping.load(Ordering::Relaxed) {
            return Some("stopping".into());
        }
        let Some(parts) = self.parts.get() else {
            let waiting = self.waiting.lock().clone();
            return Some(waiting.unwrap_or_else(|| "opening the block store and the metadata plane".into()));
        };
        if let Some(failure) = parts.cluster.failure() {
            return Some(format!("the metadata plane of this node has failed: {failure}"));
        }
        let reason = parts.cluster.not_ready_reason();
        if reason.is_none() && !parts.cluster.knows_earlier_purges() {
            return Some("the cluster metadata has not arrived yet".into());
        }
        reason
    }

    /// Returns the port of the gRPC services, once the cluster lists this node.
    pub(crate) fn listen_port(&self) -> Option<u16> {
        let cluster = &self.parts.get()?.cluster;
        let local_node = cluster.nodes().into_iter().find(|node| node.node_id == cluster.node_id().0)?;
        hearth_text::address::split(&local_node.control_address)?.1
    }

    /// Whether a Raft group has panicked, from which only a restart of the process recovers. `/livez` then fails.
    pub(crate) fn needs_restart(&self) -> bool {
        self.parts.get().is_some_and(|parts| parts.cluster.needs_restart())
    }

    /// Adds a memory budget to the metrics, under the label `name`. Does nothing before [`Self::set_open`].
    pub(crate) fn add_budget(&self, name: &'static str, budget: MemoryBudget) {
        if let Some(parts) = self.parts.get() {
            parts.metrics.add_budget(name, budget);
        }
    }

    /// Checks for new faults at regular intervals until the future is dropped, so that their recorded times do not depend on
    /// when `/metrics` is read. Returns immediately if [`Self::set_open`] was not called yet.
    pub(crate) async fn follow_faults(&self) {
        let Some(parts) = self.parts.get() else { return };
        loop {
            parts.metrics.observe_faults();
            tokio::time::sleep(FAULT_CHECK_INTERVAL).await;
        }
    }

    /// Copies the readiness and the counters of the open parts into the exporter.
    pub(crate) fn refresh_metrics(&self) {
        let is_ready = self.not_ready_reason().is_none();
        gauge!("hearth_ready").set(u8::from(is_ready));
        gauge!("hearth_build_info", "version" => env!("CARGO_PKG_VERSION")).set(1);
        metrics_process::Collector::default().collect();
        if let Some(parts) = self.parts.get() {
            parts.metrics.refresh();
            parts.observer.refresh_metrics();
        }
    }

    /// Sets the series that name namespaces. Does nothing before [`Self::set_open`].
    pub(crate) fn export_namespaces(&self) {
        let Some(parts) = self.parts.get() else { return };
        namespaces::export_usage(&parts.cluster, &parts.observer.usage.read());
        namespaces::export_pins(&parts.cluster);
        lookups::export(&parts.cluster);
    }
}

#[cfg(test)]
mod tests {
    use super::NodeHealth;

    #[test]
    fn a_starting_node_reports_its_current_step() {
        let health = NodeHealth::default();
        assert_eq!(health.not_ready_reason().unwrap(), "opening the block store and the metadata plane");

        health.set_waiting("no seed responds".into());
        assert_eq!(health.not_ready_reason().unwrap(), "no seed responds");
    }
}
