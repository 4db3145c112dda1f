//! The coordinator: one node's view of the whole pool, which it uses to respond to the other nodes' reports.
//!
//! This state is not replicated: a new coordinator has the complete view after one report from each node.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::time::Duration;

use hearth_proto::v1::{self, NodeSpace};

use crate::policy::member::{REPORT_LIFETIME, target_order};
use crate::policy::placement::has_free_space;
use crate::policy::shares::{NamespaceUsage, divide_quota};

/// Up to this node count, the node ranking and the namespace shares are recomputed for each report.
const SMALL_CLUSTER_NODES: usize = 16;
/// In a larger cluster, the ranking and the shares are reused for this time for each node beyond
/// [`SMALL_CLUSTER_NODES`]. Their computation visits all nodes, so the work per second then does not grow with the
/// cluster.
const VIEW_AGE_PER_NODE: Duration = Duration::from_millis(1);
/// Number of nodes that a response considers from each source: the best nodes, the caller's zone, and the ranking's better
/// half.
const CANDIDATES_MAX: usize = 32;
/// Number of targets in a response, which is also how many nodes one node calls.
pub const TARGETS_MAX: usize = 8;

/// The latest report from each node. Times count from an origin that the caller chooses.
#[derive(Debug, Default)]
pub struct PoolCoordinator {
    reports: BTreeMap<u64, SpaceReport>,
    /// Each node's namespace quota shares.
    shares: BTreeMap<u64, Vec<v1::NamespaceShare>>,
    /// The bytes of each namespace in all `reports`. The sums are wide enough for any reports, so that each report can be
    /// subtracted again.
    pool_bytes: BTreeMap<u32, u128>,
    /// The nodes that accept blocks, the best target first.
    ranking: Vec<u64>,
    /// The cold nodes that accept blocks. They are not in the ranking.
    cold_nodes: Vec<u64>,
    /// The better half of the ranking, by zone.
    zones: BTreeMap<String, Vec<u64>>,
    /// When the shares and the ranking were computed.
    computed_at: Duration,
}

/// What one node has reported.
#[derive(Debug)]
struct SpaceReport {
    space: NodeSpace,
    namespaces: BTreeMap<u32, NamespaceUsage>,
    stored: Vec<v1::NamespaceBytes>,
    received_at: Duration,
}

impl PoolCoordinator {
    /// Records a node's space report. The response contains the nodes to which the reporting node may move blocks, its quota
    /// share for each namespace, and what the other nodes store. `quotas` are the namespaces that have a quota.
    pub fn report(
        &mut self,
        request: v1::ReportSpaceRequest,
        quotas: &[v1::NamespaceSpec],
        now: Duration,
    ) -> v1::ReportSpaceResponse {
        let space = request.space.unwrap_or_default();
        let node_id = space.node_id;
        let namespaces = request
            .namespaces
            .into_iter()
            .map(|space| (space.namespace_id, NamespaceUsage::new(space)))
            .collect();
        let previous_report = self.remove_report(node_id);
        let stored_elsewhere = self.list_pool_bytes();
        self.insert_report(SpaceReport { space, namespaces, stored: request.stored, received_at: now });

        if self.is_view_outdated(now) {
            self.remove_expired_reports(now);
            self.divide_quotas(quotas);
            self.rank_nodes();
            self.computed_at = now;
        } else if previous_report.is_none() {
            // A new node becomes a target immediately.
            self.rank_nodes();
        }

        let caller = TargetRequest {
            space: &self.reports[&node_id].space,
            unreachable_ids: &request.unreachable_node_ids,
            now,
        };
        let targets = self.targets(&caller);
        let shares = self.answer_shares(node_id);
        v1::ReportSpaceResponse { targets, shares, hit_rates: None, stored_elsewhere }
    }

    fn insert_report(&mut self, report: SpaceReport) {
        for stored in &report.stored {
            *self.pool_bytes.entry(stored.namespace_id).or_default() += u128::from(stored.bytes);
        }
        self.reports.insert(report.space.node_id, report);
    }

    fn remove_report(&mut self, node_id: u64) -> Option<SpaceReport> {
        let report = self.reports.remove(&node_id)?;
        for stored in &report.stored {
            *self.pool_bytes.entry(stored.namespace_id).or_default() -= u128::from(stored.bytes);
        }
        self.pool_bytes.retain(|_, bytes| *bytes > 0);
        Some(report)
    }

    fn remove_expired_reports(&mut self, now: Duration) {
        let expired = self.reports.iter().filter(|(_, report)| report.received_at + REPORT_LIFETIME <= now);
        let node_ids: Vec<u64> = expired.map(|(id, _)| *id).collect();
        for node_id in node_ids {
            self.remove_report(node_id);
        }
    }

    /// Returns the bytes of each namespace in all reports.
    fn list_pool_bytes(&self) -> Vec<v1::NamespaceBytes> {
        let mut list = Vec::new();
        for (&namespace_id, &bytes) in &self.pool_bytes {
            list.push(v1::NamespaceBytes { namespace_id, bytes: u64::try_from(bytes).unwrap_or(u64::MAX) });
        }
        list
    }

    /// Whether the node ranking and quota shares must be recomputed. In a small cluster that happens for every report. A
    /// larger cluster reuses them for a time that grows with its size, because the computation visits all nodes.
    fn is_view_outdated(&self, now: Duration) -> bool {
        let further_nodes = self.reports.len().saturating_sub(SMALL_CLUSTER_NODES);
        let age_max = VIEW_AGE_PER_NODE * further_nodes as u32;
        now.saturating_sub(self.computed_at) >= age_max
    }

    /// Returns a node's shares in the quotas of namespaces, for the response to its report. Also records how many bytes
    /// the node will evict to meet these shares, so that no other node is asked to evict the same excess.
    fn answer_shares(&mut self, node_id: u64) -> Vec<v1::NamespaceShare> {
        let shares = self.shares.get(&node_id).cloned().unwrap_or_default();
        let Some(report) = self.reports.get_mut(&node_id) else { return shares };
        for share in &shares {
            if let Some(usage) = report.namespaces.get_mut(&share.namespace_id) {
                usage.record_answer(share);
            }
        }
        shares
    }

    /// Computes the share of each node in each quota.
    fn divide_quotas(&mut self, quotas: &[v1::NamespaceSpec]) {
        self.shares.clear();
        for spec in quotas {
            let mut nodes = Vec::new();
            for (id, report) in &self.reports {
                // A node that does not know the quota yet gets no share, because its usage is unknown.
                if let Some(usage) = report.namespaces.get(&spec.namespace_id) {
                    nodes.push((*id, *usage));
                }
            }
            for (id, share) in divide_quota(spec, nodes) {
                self.shares.entry(id).or_default().push(share);
            }
        }
    }

    /// Sorts the nodes that accept blocks into `ranking`, the best target for moved blocks first. Also groups the
    /// better half of these nodes by zone, so that a caller can be offered targets in its own zone.
    fn rank_nodes(&mut self) {
        let spaces = self.reports.values().map(|report| &report.space);
        let mut nodes: Vec<&NodeSpace> = spaces.filter(|node| node.capacity_bytes > 0).collect();
        self.cold_nodes = nodes.extract_if(.., |node| node.is_cold).map(|node| node.node_id).collect();
        // The ranking ignores zones: each node is sorted as if the caller were in the same zone. Otherwise a large zone
        // would hide the space of the others.
        nodes.sort_by_cached_key(|node| target_order(node, &node.zone));
        self.ranking = nodes.iter().map(|node| node.node_id).collect();

        self.zones.clear();
        for node in &nodes[..nodes.len() / 2] {
            self.zones.entry(node.zone.clone()).or_default().push(node.node_id);
        }
    }

    /// Returns up to [`TARGETS_MAX`] nodes to which the caller may move blocks: the best node, and a random choice of other
    /// good ones. If all callers received the very best nodes, they would overload those.
    fn targets(&self, caller: &TargetRequest<'_>) -> Vec<NodeSpace> {
        // A node with drives sends whole puts to a target, so no node may be the target of all writers.
        let places_puts = caller.space.is_durable && caller.space.capacity_bytes > 0;
        let mut candidates = if places_puts && self.ranking.len() > TARGETS_MAX + 1 {
            self.even_sample(caller)
        } else {
            self.candidates(caller)
        };
        if candidates.len() > TARGETS_MAX {
            // The best node stays first, so that a single node with old blocks is found. Of the others, nodes with free
            // space precede full ones, then nodes in the caller's zone precede the rest, and then chance decides.
            candidates[1..].sort_by_cached_key(|node| {
                let is_full = !has_free_space(node);
                let is_in_other_zone = node.zone != caller.space.zone;
                (is_full, is_in_other_zone, caller.draw(node.node_id))
            });
        }

        // Every caller gets one cold node, for the blocks that none of the others takes.
        let cold_nodes = self.cold_nodes.iter().filter_map(|id| self.usable_target(*id, caller));
        let cold = cold_nodes
            .min_by_key(|node| (node.is_write_limited, !has_free_space(node), caller.draw(node.node_id)));
        if let Some(cold) = cold {
            candidates.truncate(TARGETS_MAX - 1);
            candidates.push(cold);
        }
        candidates.into_iter().take(TARGETS_MAX).cloned().collect()
    }

    /// Returns up to [`TARGETS_MAX`] nodes from all parts of the ranking, in its order. Each node is equally likely.
    fn even_sample(&self, caller: &TargetRequest<'_>) -> Vec<&NodeSpace> {
        let count = self.ranking.len();
        let offset = caller.draw(0) as usize % count;
        let ids = (0..TARGETS_MAX).map(|part| self.ranking[(part * count + offset) / TARGETS_MAX]);
        let mut nodes: Vec<_> = ids.filter_map(|id| self.usable_target(id, caller)).collect();
        nodes.dedup_by_key(|node| node.node_id);
        nodes
    }

    /// Returns the nodes from which the caller's targets are drawn. The list starts with the best usable nodes in the
    /// ranking. In a large cluster, samples from the ranking's better half follow, first from the caller's zone and then from
    /// all zones.
    fn candidates(&self, caller: &TargetRequest<'_>) -> Vec<&NodeSpace> {
        let other_node_count = self.ranking.len().saturating_sub(1);
        let better_half = &self.ranking[..other_node_count / 2];
        // A small cluster needs more than its better half to fill a response.
        let best_count = better_half.len().clamp(TARGETS_MAX, CANDIDATES_MAX);
        let usable_nodes = self.ranking.iter().filter_map(|id| self.usable_target(*id, caller));
        let mut candidates: Vec<&NodeSpace> = usable_nodes.take(best_count).collect();

        // In a large cluster the best nodes are only a small part of the better half, so samples stand for the rest.
        if better_half.len() > CANDIDATES_MAX {
            if let Some(in_zone) = self.zones.get(&caller.space.zone) {
                self.add_sample(in_zone, caller, &mut candidates);
            }
            self.add_sample(better_half, caller, &mut candidates);
        }
        candidates
    }

    /// Adds up to [`CANDIDATES_MAX`] evenly spaced nodes of `node_ids` to `candidates`, except those that the caller
    /// cannot use or that are listed already. The sample starts at a pseudo-random offset, so that callers get
    /// different nodes.
    fn add_sample<'a>(
        &'a self,
        node_ids: &[u64],
        caller: &TargetRequest<'_>,
        candidates: &mut Vec<&'a NodeSpace>,
    ) {
        let stride = node_ids.len().div_ceil(CANDIDATES_MAX).max(1);
        let offset = caller.draw(0) as usize % stride;
        for id in node_ids.iter().skip(offset).step_by(stride) {
            let Some(node) = self.usable_target(*id, caller) else { continue };
            let is_candidate = candidates.iter().any(|candidate| candidate.node_id == node.node_id);
            if !is_candidate {
                candidates.push(node);
            }
        }
    }

    /// Returns the latest space of a ranked node, if the caller can send blocks to it.
    fn usable_target(&self, node_id: u64, caller: &TargetRequest<'_>) -> Option<&NodeSpace> {
        let node = &self.reports[&node_id].space;
        // The node may have reported again since the ranking was computed.
        let accepts_blocks = node.capacity_bytes > 0;
        if !accepts_blocks || node_id == caller.space.node_id || caller.unreachable_ids.contains(&node_id) {
            return None;
        }
        Some(node)
    }
}

/// The node for which targets are drawn.
struct TargetRequest<'a> {
    space: &'a NodeSpace,
    /// The nodes that it could not reach.
    unreachable_ids: &'a [u64],
    now: Duration,
}

impl TargetRequest<'_> {
    /// Returns a pseudo-random number for `key`. It differs between the calling nodes, and changes every second.
    fn draw(&self, key: u64) -> u64 {
        BuildHasherDefault::<DefaultHasher>::new().hash_one((self.space.node_id, key, self.now.as_secs()))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::policy::member::REPORT_INTERVAL;
    use crate::policy::member::tests::node;
    use crate::policy::rank::tests::idle;

    fn targets(
        coordinator: &mut PoolCoordinator,
        space: NodeSpace,
        unreachable: &[u64],
        at_s: u64,
    ) -> Vec<u64> {
        let request = v1::ReportSpaceRequest {
            space: Some(space),
            unreachable_node_ids: unreachable.to_vec(),
            ..Default::default()
        };
        let answer = coordinator.report(request, &[], Duration::from_secs(at_s));
        answer.targets.iter().map(|target| target.node_id).collect()
    }

    /// Nodes with blocks of one namespace, which report in turn and evict what exceeds their shares.
    struct ReportingNodes {
        coordinator: PoolCoordinator,
        used_bytes: Vec<u64>,
        now: Duration,
    }

    impl ReportingNodes {
        fn new(count: u64) -> Self {
            let used_bytes = (0..count).map(|id| 1_000_000 * (1 + id % 3)).collect();
            Self { coordinator: PoolCoordinator::default(), used_bytes, now: Duration::ZERO }
        }

        fn total_bytes(&self) -> u64 {
            self.used_bytes.iter().sum()
        }

        /// With `knows_quota` false, the nodes learn of the quota between their report and its answer.
        fn run_round(&mut self, quota_bytes: u64, knows_quota: bool) {
            let quotas = [v1::NamespaceSpec { quota_bytes, ..Default::default() }];
            let gap = REPORT_INTERVAL / self.used_bytes.len() as u32;
            for (id, used_bytes) in (0..).zip(&mut self.used_bytes) {
                self.now += gap;
                let lowest = (*used_bytes > 0).then(|| idle(id * 7 % 5));
                let space = v1::NamespaceSpace { used_bytes: *used_bytes, lowest, ..Default::default() };
                let request = v1::ReportSpaceRequest {
                    space: Some(node(id, 0, 0)),
                    namespaces: Vec::from_iter(knows_quota.then_some(space)),
                    ..Default::default()
                };
                let shares = self.coordinator.report(request, &quotas, self.now).shares;
                let share = shares.first().map(|share| share.quota_bytes);
                *used_bytes = share.unwrap_or(quota_bytes).min(*used_bytes);
            }
        }
    }

    #[test]
    fn a_new_or_lower_quota_evicts_only_the_excess() {
        for count in [2, 3, 16, 100, 1_000] {
            for (percent, was_reported) in [10, 50, 90].into_iter().flat_map(|it| [(it, true), (it, false)]) {
                let mut nodes = ReportingNodes::new(count);
                let quota_bytes = nodes.total_bytes() * percent / 100;
                for _ in 0..3 {
                    nodes.run_round(u64::MAX, was_reported);
                }
                for _ in 0..10 {
                    nodes.run_round(quota_bytes, true);
                }
                let case = format!("{count} nodes, {percent}%, reported before: {was_reported}");
                assert_eq!(nodes.total_bytes() * 100 / quota_bytes, 96, "{case}");
                assert!(!nodes.used_bytes.contains(&0), "a node has lost all blocks: {case}");
            }
        }
    }

    #[test]
    fn a_node_that_has_not_reported_a_namespace_keeps_its_blocks() {
        let mut nodes = ReportingNodes::new(3);
        let total_bytes = nodes.total_bytes();
        nodes.run_round(total_bytes * 2, true);
        let quotas = [v1::NamespaceSpec { quota_bytes: total_bytes, ..Default::default() }];
        let request = v1::ReportSpaceRequest { space: Some(node(3, 0, 0)), ..Default::default() };
        assert_eq!(nodes.coordinator.report(request, &quotas, nodes.now).shares, []);
    }

    #[test]
    fn a_node_learns_what_the_other_nodes_store_of_each_namespace() {
        let mut coordinator = PoolCoordinator::default();
        let mut report = |node_id, stored: &[(u32, u64)], at_s| -> Vec<(u32, u64)> {
            let stored =
                stored.iter().map(|&(namespace_id, bytes)| v1::NamespaceBytes { namespace_id, bytes });
            let space = Some(node(node_id, 0, 0));
            let request = v1::ReportSpaceRequest { space, stored: stored.collect(), ..Default::default() };
            let answer = coordinator.report(request, &[], Duration::from_secs(at_s));
            answer.stored_elsewhere.iter().map(|stored| (stored.namespace_id, stored.bytes)).collect()
        };
        assert_eq!(report(1, &[(7, 100), (8, u64::MAX)], 0), []);
        assert_eq!(report(2, &[(7, 20), (8, 5)], 0), [(7, 100), (8, u64::MAX)]);
        assert_eq!(report(3, &[], 0), [(7, 120), (8, u64::MAX)]);
        assert_eq!(report(1, &[(7, 100)], 1), [(7, 20), (8, 5)]);
        assert_eq!(report(2, &[(7, 20)], 1), [(7, 100)], "namespace 8 was deleted");
        report(2, &[(7, 20)], 9);
        assert_eq!(report(3, &[], 9), [(7, 20)], "node 1 is silent");
    }

    #[test]
    fn silent_unreachable_and_closed_nodes_are_no_targets() {
        let mut coordinator = PoolCoordinator::default();
        targets(&mut coordinator, node(2, 900, 0), &[], 0);
        targets(&mut coordinator, node(3, 900, 0), &[], 4);
        targets(&mut coordinator, NodeSpace { capacity_bytes: 0, ..node(4, 900, 0) }, &[], 4);
        targets(&mut coordinator, node(5, 0, 9), &[], 4);
        assert_eq!(targets(&mut coordinator, node(1, 0, 0), &[], 4), [2, 3, 5]);
        assert_eq!(targets(&mut coordinator, node(1, 0, 0), &[3], 5), [5]);
    }

    #[test]
    fn a_new_node_is_the_target_of_only_a_few_writers_with_drives() {
        let mut coordinator = PoolCoordinator::default();
        let with_drives = |id, free_bytes| NodeSpace { is_durable: true, ..node(id, free_bytes, 100) };
        for id in 0..=200 {
            targets(&mut coordinator, with_drives(id, if id == 0 { 3_000 } else { 0 }), &[], 0);
        }
        let answers: Vec<_> =
            (1..=200).map(|id| targets(&mut coordinator, with_drives(id, 0), &[], 1)).collect();
        let writers = answers.iter().filter(|answer| answer.contains(&0)).count();
        assert!((1..=2 * TARGETS_MAX).contains(&writers), "{writers}");
        assert!(answers.iter().all(|answer| answer.len() >= TARGETS_MAX - 1));
    }

    #[test]
    fn the_nodes_of_a_large_cluster_get_few_and_different_targets() {
        let mut coordinator = PoolCoordinator::default();
        let mut round =
            || (0..200).map(|id| targets(&mut coordinator, node(id, 0, id), &[], 0)).collect::<Vec<_>>();
        round();
        let answers = round();
        assert!(answers[..199].iter().all(|targets| targets.len() == TARGETS_MAX && targets[0] == 199));
        let all: BTreeSet<u64> = answers.into_iter().flatten().collect();
        assert!(all.len() > 90 && all.first() >= Some(&100), "{all:?}");
    }
}
