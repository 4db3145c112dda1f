//! Reports of this node's space to the coordinator, whose answers contain the targets and the quotas of namespaces.
//!
//! Without a coordinator the node keeps its last quotas and moves nothing, because the directory could not list a move.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use hearth_pool::{REPORT_INTERVAL, is_only_voter};
use hearth_proto::{NamespaceId, v1};
use tokio::time::MissedTickBehavior;

use super::PoolNode;
use crate::host::Host;

impl<H: Host> PoolNode<H> {
    /// Answers a report as the coordinator.
    pub fn coordinate(&self, report: v1::ReportSpaceRequest) -> v1::ReportSpaceResponse {
        let quotas = self.host.quotas();
        self.coordinator.lock().report(report, &quotas, self.started_at.elapsed())
    }

    pub(super) async fn run_reports(self: Arc<Self>) {
        let mut ticks = tokio::time::interval(REPORT_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            let node = Arc::clone(&self);
            let report = self.host.run_blocking(move || node.build_report()).await;
            let answer = self.send_report(report).await.unwrap_or_default();
            let node = Arc::clone(&self);
            self.host.run_blocking(move || node.apply_answer(answer)).await;
            self.moves.wake();
        }
    }

    /// The record of this node, if it accepts moves, overflowing puts and copies of popular blocks.
    pub(crate) fn accepting_node(&self) -> Option<v1::Node> {
        let own = self.host.node(self.host.node_id())?;
        let is_accepting = self.config.is_pooled
            && own.state() == v1::NodeState::Up
            && !is_only_voter(&own, self.largest_node_bytes());
        is_accepting.then_some(own)
    }

    fn build_report(&self) -> v1::ReportSpaceRequest {
        let moved_bytes = self.arrivals.lock().recently_moved_bytes();
        let mut namespaces = Vec::new();
        for spec in self.host.quotas() {
            let id = NamespaceId(spec.namespace_id);
            let incoming_bytes = moved_bytes.get(&id).copied().unwrap_or(0);
            namespaces.push(v1::NamespaceSpace { incoming_bytes, ..self.store.namespace_space(id) });
        }
        v1::ReportSpaceRequest {
            space: Some(self.node_space()),
            namespaces,
            unreachable_node_ids: self.transfers.unreachable_node_ids(),
            ..Default::default()
        }
    }

    /// Describes this node to others.
    fn node_space(&self) -> v1::NodeSpace {
        let node_id = self.host.node_id().0;
        let lowest = self.lowest_rank();
        let Some(own) = self.accepting_node() else {
            return v1::NodeSpace { node_id, ..Default::default() };
        };
        let is_over_budget = self.store.last_tier().is_over_budget;
        self.with_member(|member, space, now| v1::NodeSpace {
            node_id,
            zone: own.zone,
            is_durable: self.store.has_nvme(),
            capacity_bytes: space.capacity_bytes,
            free_bytes: if self.is_directory_full() { 0 } else { member.offered_bytes(space, now) },
            lowest,
            turnover: member.turnover(),
            is_over_budget,
        })
    }

    /// Memory and disks of the largest node that is up.
    fn largest_node_bytes(&self) -> u64 {
        let revision = self.host.nodes_revision();
        let mut known = self.largest_node.lock();
        if known.0 != revision {
            let up = self.host.nodes().into_iter().filter(|node| node.state() == v1::NodeState::Up);
            let largest =
                up.map(|node| node.host_capacity_bytes.saturating_add(node.nvme_capacity_bytes)).max();
            *known = (revision, largest.unwrap_or_default());
        }
        known.1
    }

    async fn send_report(&self, report: v1::ReportSpaceRequest) -> Option<v1::ReportSpaceResponse> {
        if self.host.coordinator()? == self.host.node_id() {
            return Some(self.coordinate(report));
        }
        self.host.report_space(report).await
    }

    fn apply_answer(&self, answer: v1::ReportSpaceResponse) {
        let targets = if self.config.is_pooled { answer.targets } else { Vec::new() };
        self.with_member(|member, _, _| member.set_targets(targets));
        self.record_evictions();
        self.apply_shares(&answer.shares);
    }

    /// Gives the store its quotas. A namespace without a share keeps its last one, or has the quota of the whole cluster.
    fn apply_shares(&self, shares: &[v1::NamespaceShare]) {
        let known = self.quotas.lock().clone();
        let mut quotas = BTreeMap::new();
        for spec in self.host.quotas() {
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
}
