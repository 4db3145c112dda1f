//! Reports of this node's space to the coordinator, whose answers contain the targets and the quotas of namespaces.
//!
//! Without a coordinator the node keeps its last quotas and moves nothing, because the directory could not list a move.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use hearth_pool::REPORT_INTERVAL;
use hearth_proto::v1::pool_client::PoolClient;
use hearth_proto::{NamespaceId, v1};
use hearth_service_common::run_blocking;

use super::{CALL_TIMEOUT, Pool};

/// Time for which a target that did not answer is left out.
const UNREACHABLE_PAUSE: Duration = Duration::from_secs(10);

impl Pool {
    pub(super) async fn send_reports(self: &Arc<Self>) {
        let mut ticks = tokio::time::interval(REPORT_INTERVAL);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            let pool = Arc::clone(self);
            let report = run_blocking(move || pool.build_report()).await;
            let v1::ReportSpaceResponse { targets, shares } =
                self.send_report(report).await.unwrap_or_default();
            let pool = Arc::clone(self);
            run_blocking(move || {
                pool.with_member(|member, _, _| {
                    member.set_targets(if pool.is_enabled { targets } else { Vec::new() });
                });
                pool.record_evictions();
                pool.apply_shares(&shares);
            })
            .await;
            self.changed.notify_one();
        }
    }

    /// Answers a report as the coordinator.
    pub(super) fn coordinate(&self, report: v1::ReportSpaceRequest) -> v1::ReportSpaceResponse {
        let quotas = self.namespaces_with_quota();
        self.coordinator.lock().report(report, &quotas, self.started_at.elapsed())
    }

    fn build_report(&self) -> v1::ReportSpaceRequest {
        let unreachable_node_ids = {
            let mut unreachable = self.unreachable.lock();
            unreachable.retain(|_, at| at.elapsed() < UNREACHABLE_PAUSE);
            unreachable.keys().copied().collect()
        };
        let incoming = self.incoming.lock().bytes_by_namespace(Instant::now());
        let space_of =
            |spec: &v1::NamespaceSpec| self.namespace_space(NamespaceId(spec.namespace_id), &incoming);
        v1::ReportSpaceRequest {
            cluster_id: self.cluster_id(),
            space: Some(self.node_space()),
            namespaces: self.namespaces_with_quota().iter().map(space_of).collect(),
            unreachable_node_ids,
        }
    }

    async fn send_report(&self, report: v1::ReportSpaceRequest) -> Option<v1::ReportSpaceResponse> {
        let leader = self.cluster.control_leader()?;
        if leader == self.cluster.node_id() {
            return Some(self.coordinate(report));
        }
        let mut client = PoolClient::new(self.cluster.control_leader_channel()?);
        let answer = tokio::time::timeout(CALL_TIMEOUT, client.report_space(report)).await.ok()?;
        answer
            .inspect_err(|status| tracing::debug!(%status, "a report of the pool failed"))
            .ok()
            .map(tonic::Response::into_inner)
    }

    /// Gives the store its quotas. A namespace without a share keeps its last one, or has the quota of the whole cluster.
    fn apply_shares(&self, shares: &[v1::NamespaceShare]) {
        let known = self.quotas.lock().clone();
        let mut quotas = BTreeMap::new();
        for spec in self.namespaces_with_quota() {
            let id = NamespaceId(spec.namespace_id);
            let quota_bytes = match shares.iter().find(|share| share.namespace_id == id.0) {
                Some(share) => share.quota_bytes,
                None => known.get(&id).copied().unwrap_or(spec.quota_bytes),
            };
            quotas.insert(id, quota_bytes);
        }
        if quotas != known && self.has_pins.load(Ordering::Relaxed) {
            self.store.set_quotas(&quotas);
            *self.quotas.lock() = quotas;
        }
    }

    fn namespaces_with_quota(&self) -> Vec<v1::NamespaceSpec> {
        let specs = self.cluster.namespaces().into_iter().filter_map(|namespace| namespace.spec);
        specs.filter(|spec| spec.quota_bytes > 0).collect()
    }
}
