//! This node's space reports to the coordinator. The responses contain the targets, the namespace quotas, and each
//! namespace's usage on the other nodes.
//!
//! Without a coordinator, the node keeps its last quotas. It keeps its targets for a few seconds, which covers an election.
//! After that it moves nothing, because the directory could not list a move.

use std::collections::BTreeMap;
use std::sync::Arc;

use hearth_proto::{NamespaceId, v1};
use parking_lot::Mutex;
use tokio::time::{Instant, MissedTickBehavior};

use crate::context::NodeContext;
use crate::copies::moves::Moves;
use crate::host::Host;
use crate::node::hit_rates::HitRates;
use crate::node::usage::PoolUsage;
use crate::policy::{PoolCoordinator, REPORT_INTERVAL, REPORT_LIFETIME};
use crate::transfer::Transfers;

/// Sends this node's reports, and responds to all nodes' reports while this node is the coordinator.
pub struct SpaceReports<H> {
    node: Arc<NodeContext<H>>,
    transfers: Arc<Transfers<H>>,
    moves: Arc<Moves<H>>,
    usage: Arc<PoolUsage<H>>,
    hit_rates: Arc<HitRates<H>>,
    coordinator: Mutex<PoolCoordinator>,
    /// When the store last received the bytes of namespaces on other nodes.
    remote_bytes_set_at: Mutex<Instant>,
}

impl<H: Host> SpaceReports<H> {
    pub(crate) fn new(
        node: Arc<NodeContext<H>>,
        transfers: Arc<Transfers<H>>,
        moves: Arc<Moves<H>>,
        usage: Arc<PoolUsage<H>>,
        hit_rates: Arc<HitRates<H>>,
    ) -> Self {
        let remote_bytes_set_at = Mutex::new(node.started_at);
        Self { node, transfers, moves, usage, hit_rates, coordinator: Mutex::default(), remote_bytes_set_at }
    }

    /// Handles a node's report while this node is the coordinator. The response contains that node's move targets, its
    /// namespace quota shares, and the cluster's hit rates.
    pub fn coordinate(&self, mut report: v1::ReportSpaceRequest) -> v1::ReportSpaceResponse {
        let traffic = report.traffic.take().unwrap_or_default();
        let quotas = self.node.host.quotas();
        let mut answer = self.coordinator.lock().report(report, &quotas, self.node.started_at.elapsed());
        answer.hit_rates = Some(self.hit_rates.coordinate(&traffic));
        answer
    }

    /// Periodically reports this node's space to the coordinator, applies the response, and wakes the move tasks, which may
    /// have new targets. Never returns.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut ticks = tokio::time::interval(REPORT_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            let this = Arc::clone(&self);
            let report = self.node.host.run_blocking(move || this.build_report()).await;
            // The default response has no targets, so the previous ones expire without a coordinator.
            let answer = self.send_report(report).await.unwrap_or_default();
            let this = Arc::clone(&self);
            self.node.host.run_blocking(move || this.apply_answer(answer)).await;
            self.moves.wake();
        }
    }

    /// Builds the report to the coordinator: this node's space, its usage by namespaces, the nodes
    /// that it cannot reach, and a sample of its traffic.
    fn build_report(&self) -> v1::ReportSpaceRequest {
        let moved_bytes = self.node.arrivals.lock().recently_moved_bytes();
        let mut namespaces = Vec::new();
        for spec in self.node.host.quotas() {
            let id = NamespaceId(spec.namespace_id);
            let incoming_bytes = moved_bytes.get(&id).copied().unwrap_or(0);
            namespaces.push(v1::NamespaceSpace { incoming_bytes, ..self.node.store.namespace_space(id) });
        }
        let mut stored = Vec::new();
        if self.shares_capacity() {
            for (id, bytes) in self.node.store.namespace_bytes() {
                stored.push(v1::NamespaceBytes { namespace_id: id.0, bytes });
            }
        }
        v1::ReportSpaceRequest {
            stored,
            space: Some(self.node_space()),
            namespaces,
            unreachable_node_ids: self.transfers.unreachable_node_ids(),
            traffic: Some(self.hit_rates.take_sample()),
            ..Default::default()
        }
    }

    /// Returns the space that this node offers to others, and the rank of the block that it would evict next. A node that
    /// accepts no blocks reports only its id.
    fn node_space(&self) -> v1::NodeSpace {
        let node_id = self.node.host.node_id().0;
        // This comes before the early return, because the call also refreshes the cached rank that other parts of the
        // node read.
        let lowest = self.node.lowest_rank();
        let eviction_age = self.node.store.eviction_age();
        let mut report = self.node.with_member(|member, space, now| {
            member.set_eviction_age(eviction_age);
            member.describe(space, now)
        });
        let Some(record) = self.node.accepting_node() else {
            return v1::NodeSpace { node_id, ..Default::default() };
        };
        if self.node.is_directory_full() {
            report.free_bytes = 0;
        }
        let tier = self.node.store.last_tier();
        v1::NodeSpace {
            node_id,
            zone: record.zone,
            is_durable: self.node.store.has_nvme(),
            lowest,
            is_cold: self.node.config.is_cold,
            is_write_limited: tier.is_over_budget || tier.is_behind,
            ..report
        }
    }

    /// Delivers a report to the coordinator, which may be this node, and returns the response. Returns `None` if there is no
    /// coordinator, or if it does not respond.
    async fn send_report(&self, report: v1::ReportSpaceRequest) -> Option<v1::ReportSpaceResponse> {
        let coordinator = self.node.host.coordinator()?;
        if coordinator == self.node.host.node_id() {
            return Some(self.coordinate(report));
        }
        self.node.host.report_space(report).await
    }

    /// Applies the coordinator's response: the targets for moves and overflowing puts, this node's quota shares, and the hit
    /// rates. Also updates the eviction statistics, which depend on the targets.
    fn apply_answer(&self, answer: v1::ReportSpaceResponse) {
        // The victims of a cold node leave the cache.
        let targets = if self.shares_capacity() { answer.targets } else { Vec::new() };
        self.node.with_member(|member, _, now| member.set_targets(targets, now));
        self.usage.record_evictions();
        self.usage.record_writes();
        self.apply_shares(&answer.shares);
        if self.shares_capacity() {
            self.apply_remote_bytes(&answer.stored_elsewhere);
        }
        let below_share = self.node.store.namespaces_below_share();
        *self.node.below_share.lock() = below_share;
        self.hit_rates.set_curve(answer.hit_rates);
    }

    /// Whether this node's last tier forms one cache with the other nodes' last tiers. A cold node is a separate tier.
    fn shares_capacity(&self) -> bool {
        self.node.config.is_pooled && !self.node.config.is_cold
    }

    /// Passes each namespace's bytes on other nodes to the store. Like the targets, the previous values outlast empty
    /// responses for [`REPORT_LIFETIME`], which covers an election. The fair shares then apply to this node alone.
    fn apply_remote_bytes(&self, stored_elsewhere: &[v1::NamespaceBytes]) {
        if stored_elsewhere.is_empty() && self.remote_bytes_set_at.lock().elapsed() < REPORT_LIFETIME {
            return;
        }
        *self.remote_bytes_set_at.lock() = Instant::now();
        let remote_bytes =
            stored_elsewhere.iter().map(|stored| (NamespaceId(stored.namespace_id), stored.bytes));
        self.node.store.set_remote_bytes(remote_bytes.collect());
    }

    /// Sets the store's quotas to this node's `shares` of the cluster-wide quotas. A namespace that is missing from `shares`
    /// keeps its previous quota. If it had none, it gets the full cluster-wide quota.
    fn apply_shares(&self, shares: &[v1::NamespaceShare]) {
        let last_quotas = self.node.quotas.lock().clone();
        let mut quotas = BTreeMap::new();
        for spec in self.node.host.quotas() {
            let id = NamespaceId(spec.namespace_id);
            let quota_bytes = match shares.iter().find(|share| share.namespace_id == id.0) {
                Some(share) => share.quota_bytes,
                None => last_quotas.get(&id).copied().unwrap_or(spec.quota_bytes),
            };
            quotas.insert(id, quota_bytes);
        }

        // A lower quota evicts blocks, and until the store has its pins, a pinned block looks like any other.
        if quotas != last_quotas && self.node.has_pins() {
            self.node.store.set_quotas(&quotas);
            *self.node.quotas.lock() = quotas;
        }
    }
}
