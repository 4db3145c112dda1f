//! The rules that turn facts into findings. They are pure functions.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use hearth_cluster::{ForeignMembers, NetworkProblems};
use hearth_proto::v1::{self, NodeState};
use hearth_service_common::peers::is_serving;

use super::catalog::{self, FindingKind};
use super::list;
use super::wear::DriveWear;

/// Maximum share of new blocks that may fail to reach the disk. A put burst often drops a few writes.
const DROPPED_WRITES_SHARE_MAX: f64 = 0.1;
/// Share of a pin quota from which on it is nearly used up.
const PIN_QUOTA_SHARE_MAX: f64 = 0.9;
/// The cache is too small if it has this many times the misses of the largest estimated capacity.
const MISS_FACTOR_MAX: f64 = 2.0;
/// It also has to lose this share of all lookups, because doubling few misses costs little.
const LOST_HIT_RATE_MIN: f64 = 0.05;
/// A greater loss is always reported. If the sessions exceed the largest capacity of the curve too, that halves no misses.
const LOST_HIT_RATE_MAX: f64 = 0.15;
/// A capacity suffices if it gains this share of the hits that the largest one gains.
const SUFFICIENT_GAIN_SHARE: f64 = 0.85;
/// Number of voters that a group needs to survive losing one.
const VOTERS_MIN: usize = 3;

/// What a node knows about itself.
#[derive(Debug, Default)]
pub(super) struct NodeFacts {
    pub(super) holds_directory: bool,
    /// Why the metadata plane has stopped.
    pub(super) failure: Option<String>,
    pub(super) not_ready_reason: Option<String>,
    pub(super) groups: Vec<v1::GroupStatus>,
    pub(super) foreign_members: ForeignMembers,
    /// The seeds, if none of them is a running member.
    pub(super) lost_seeds: Vec<String>,
    /// The longest recent sync of the Raft log, if its syncs are too slow for a role.
    pub(super) slow_sync: Option<Duration>,
    /// Each drive that is out of service, with its path and the cause.
    pub(super) drive_faults: Vec<String>,
    pub(super) failed_extents: u64,
    /// Corrupt blocks since the start of the node, if one was found within the last hour.
    pub(super) corrupt_blocks: u64,
    /// Each index or slab whose blocks the node has lost at a start.
    pub(super) discards: Vec<String>,
    /// On a cold node: its blocks on drives that are out of service.
    pub(super) hidden_cold_blocks: u64,
    /// On a cold node: the blocks that it has lost since its start, if it has lost one within the last day.
    pub(super) lost_cold_blocks: u64,
    pub(super) last_minute: EventCounts,
    pub(super) wear: DriveWear,
    /// The namespace that has recently taken the space of others, with the amount.
    pub(super) displacement: Option<String>,
    pub(super) under_replicated_blocks: u64,
    /// Names of the nodes that this node's clients have reported as slow.
    pub(super) slow_nodes: Vec<String>,
    /// Why RDMA devices are unused, each with its fix.
    pub(super) rdma_problems: Vec<String>,
    /// Each engine whose KV events do not arrive, with its address and the cause.
    pub(super) disconnected_engines: Vec<String>,
    /// Each model whose keys the router cannot compute, with the cause.
    pub(super) unknown_hashes: Vec<String>,
    /// The latest system prompt that exceeded the retention budget of a gateway, if it is recent.
    pub(super) unretained_prompt: Option<String>,
}

/// Numbers of events within some time.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct EventCounts {
    pub(super) puts: u64,
    pub(super) refused_puts: u64,
    pub(super) put_conflicts: u64,
    pub(super) dropped_writes: u64,
    pub(super) growth_failures: u64,
    pub(super) copy_failures: u64,
    pub(super) router_evictions: u64,
}

/// What a directory node knows about its cluster.
#[derive(Debug, Default)]
pub(super) struct ClusterFacts {
    /// The nodes that should be running.
    pub(super) members: Vec<v1::Node>,
    pub(super) groups: Vec<v1::GroupStatus>,
    pub(super) network: NetworkProblems,
    pub(super) replicas: usize,
    pub(super) finalized_version: u32,
    /// The name of a node that has recently lacked file descriptors.
    pub(super) exhausted_node: Option<String>,
    pub(super) namespaces: Vec<v1::NamespaceUse>,
    /// The estimated hit rates, from the smallest capacity to the largest.
    pub(super) hit_rates: Vec<v1::HitRatePoint>,
}

impl NodeFacts {
    /// Returns what is wrong with the node. The reason why it is not ready comes first.
    pub(super) fn findings(&self) -> Vec<v1::Finding> {
        let EventCounts { refused_puts, put_conflicts, growth_failures, router_evictions, .. } =
            self.last_minute;
        let ForeignMembers { rival, seed, caller } = &self.foreign_members;
        let mut findings = collect([
            (catalog::TWO_CLUSTERS, rival.as_ref().map(|member| format!("it has met {member}"))),
            (catalog::FOREIGN_SEED, seed.as_ref().map(|member| format!("its seed is {member}"))),
            (catalog::FOREIGN_CALLER, caller.as_ref().map(|member| format!("it is a seed of {member}"))),
            (catalog::SEEDS_LOST, list(self.lost_seeds.clone())),
            (
                catalog::SYNCS_SLOW,
                self.slow_sync.map(|sync| format!("syncs take up to {} ms", sync.as_millis())),
            ),
            (catalog::DIRECTORY_FULL, self.full_directory()),
            (catalog::DRIVE_FAILED, list(self.drive_faults.clone())),
            (catalog::EXTENTS_FAILED, count(self.failed_extents, "failed extents")),
            (catalog::BLOCKS_CORRUPT, count(self.corrupt_blocks, "corrupt blocks since the start")),
            (catalog::BLOCKS_DISCARDED, list(self.discards.clone())),
            (catalog::COLD_BLOCKS_LOST, self.missing_cold_blocks()),
            (catalog::DISK_FULL, count(growth_failures, "failed attempts to grow a slab in the last minute")),
            (catalog::WRITES_DROPPED, self.dropped_writes()),
            (catalog::DRIVE_WEAR, self.excessive_wear()),
            (catalog::PUTS_REFUSED, count(refused_puts, "refused blocks in the last minute")),
            (catalog::PUT_CONFLICTS, count(put_conflicts, "refused blocks in the last minute")),
            (catalog::TENANT_DISPLACES, self.displacement.clone()),
            (catalog::REPLICAS_MISSING, self.missing_replicas()),
            (catalog::SLOW_NODES, list(self.slow_nodes.clone())),
            (catalog::RDMA_UNUSED, list(self.rdma_problems.clone())),
            (catalog::ENGINE_EVENTS_DISCONNECTED, list(self.disconnected_engines.clone())),
            (catalog::ENGINE_HASHES_UNKNOWN, list(self.unknown_hashes.clone())),
            (catalog::ROUTER_MEMORY_FULL, count(router_evictions, "forgotten blocks in the last minute")),
            (catalog::RETENTION_BUDGET_SMALL, self.unretained_prompt.clone()),
        ]);
        if let Some(finding) = self.readiness() {
            findings.insert(0, finding);
        }
        findings
    }

    /// Returns the finding with the most specific reason why the node is not ready; `None` if it is ready.
    fn readiness(&self) -> Option<v1::Finding> {
        if let Some(failure) = &self.failure {
            return Some(catalog::METADATA_STOPPED.with(failure));
        }
        let reason = self.not_ready_reason.as_ref()?;
        let leaderless_groups = self.groups.iter().filter(|group| group.leader == 0).count();
        if leaderless_groups == 0 {
            return Some(catalog::NOT_READY.with(reason));
        }
        // A storage node that reaches no directory node knows no leader of any group.
        if !self.holds_directory && leaderless_groups == self.groups.len() {
            return Some(catalog::NO_DIRECTORY_NODE.with(reason));
        }
        Some(catalog::NO_LEADER.with(reason))
    }

    /// Returns the memory that the directory uses, as the facts of a finding, if the directory has reached its limit.
    fn full_directory(&self) -> Option<String> {
        if !self.groups.iter().any(|group| group.is_full) {
            return None;
        }
        let memory_bytes: u64 = self.groups.iter().map(|group| group.memory_bytes).sum();
        Some(format!("{} MiB in use", memory_bytes >> 20))
    }

    /// Returns a finding's facts if more than [`DROPPED_WRITES_SHARE_MAX`] of the last minute's puts did not reach the disk.
    fn dropped_writes(&self) -> Option<String> {
        let EventCounts { puts, dropped_writes, .. } = self.last_minute;
        if dropped_writes as f64 <= puts as f64 * DROPPED_WRITES_SHARE_MAX {
            return None;
        }
        Some(format!("{dropped_writes} dropped writes for {puts} puts in the last minute"))
    }

    fn missing_cold_blocks(&self) -> Option<String> {
        let lost = count(self.lost_cold_blocks, "blocks are lost");
        let hidden = count(self.hidden_cold_blocks, "blocks are hidden");
        list(lost.into_iter().chain(hidden))
    }

    fn excessive_wear(&self) -> Option<String> {
        if !self.wear.is_excessive() {
            return None;
        }
        Some(format!("{:.1} drive writes per day", self.wear.per_day()))
    }

    /// Returns a finding's facts if blocks on this node are missing a replica.
    fn missing_replicas(&self) -> Option<String> {
        let blocks = count(self.under_replicated_blocks, "blocks to copy")?;
        Some(format!("{blocks}, {} failed copies in the last minute", self.last_minute.copy_failures))
    }
}

impl ClusterFacts {
    /// Returns what is wrong with the cluster.
    pub(super) fn findings(&self) -> Vec<v1::Finding> {
        let down_nodes = self.members.iter().filter(|node| node.state() == NodeState::Down);
        collect([
            (catalog::NODE_DOWN, list(down_nodes.map(describe_node))),
            (catalog::NETWORK_FAULT, list(self.network.hosts.clone())),
            (catalog::LINK_FAILED, list(self.network.links.clone())),
            (catalog::DUPLICATE_NAME, self.duplicate_names()),
            (catalog::DESCRIPTORS_EXHAUSTED, self.exhausted_node.clone()),
            (catalog::FEW_VOTERS, self.few_voters()),
            (catalog::FEW_NODES, self.few_nodes()),
            (catalog::UPGRADE_UNFINISHED, self.unfinished_upgrade()),
            (catalog::PIN_QUOTA_NEARLY_FULL, list(self.namespaces.iter().filter_map(nearly_full_quota))),
            (catalog::CACHE_TOO_SMALL, self.missing_capacity()),
        ])
    }

    /// If many session blocks are evicted before their next use, returns a finding's facts with the capacity needed to keep
    /// them.
    fn missing_capacity(&self) -> Option<String> {
        let now = self.hit_rates.iter().find(|point| point.capacity_factor == 1.0)?;
        let best = self.hit_rates.last()?;
        let misses = |point: &v1::HitRatePoint| 1.0 - point.hit_rate;
        let lost_hit_rate = best.hit_rate - now.hit_rate;
        let has_many_misses =
            misses(now) >= MISS_FACTOR_MAX * misses(best) && lost_hit_rate >= LOST_HIT_RATE_MIN;
        if !has_many_misses && lost_hit_rate < LOST_HIT_RATE_MAX {
            return None;
        }
        let enough = self
            .hit_rates
            .iter()
            .find(|point| point.hit_rate - now.hit_rate >= SUFFICIENT_GAIN_SHARE * lost_hit_rate)?;
        // The curve does not show where the gain ends if it still rises at its last point.
        let beyond =
            if enough.capacity_factor == best.capacity_factor { ", and more may help further" } else { "" };
        Some(format!(
            "the hit rate is {:.0}%; {} times the capacity, {:.1} GiB, would make it {:.0}%{beyond}",
            100.0 * now.hit_rate,
            enough.capacity_factor,
            enough.capacity_bytes as f64 / f64::from(1 << 30),
            100.0 * enough.hit_rate,
        ))
    }

    /// Lists the running nodes that share their name with another running node; `None` if there are none.
    fn duplicate_names(&self) -> Option<String> {
        let mut by_name: BTreeMap<&str, Vec<&v1::Node>> = BTreeMap::new();
        for node in self.members.iter().filter(|node| is_serving(node)) {
            by_name.entry(&node.name).or_default().push(node);
        }
        let duplicates = by_name.into_values().filter(|nodes| nodes.len() > 1).flatten();
        list(duplicates.map(describe_node))
    }

    /// Returns a finding's facts if a multi-node cluster has a group with too few voters to survive losing one.
    fn few_voters(&self) -> Option<String> {
        let voters = self.groups.iter().map(|group| group.voters.len()).min()?;
        // A single node is a complete cluster.
        if self.members.len() <= 1 || voters >= VOTERS_MIN {
            return None;
        }
        Some(format!("a group has only {voters} of {VOTERS_MIN} voters"))
    }

    /// Returns the facts of a finding if fewer nodes accept blocks than the policy requires replicas.
    fn few_nodes(&self) -> Option<String> {
        // The first node of a new cluster has not registered yet.
        if !self.members.iter().any(is_serving) {
            return None;
        }
        let up_nodes = self.members.iter().filter(|node| node.state() == NodeState::Up).count();
        if up_nodes >= self.replicas {
            return None;
        }
        Some(format!(
            "the policy requires {} replicas, but {up_nodes} nodes are up and not draining",
            self.replicas
        ))
    }

    /// Returns the facts of a finding if some node knows a newer command version than the cluster has finalized.
    fn unfinished_upgrade(&self) -> Option<String> {
        // Versions are zero until a node has registered and received the metadata.
        let node_versions: BTreeSet<u32> =
            self.members.iter().map(|node| node.command_version).filter(|version| *version != 0).collect();
        let finalized = self.finalized_version;
        if finalized == 0 || node_versions.iter().all(|version| *version <= finalized) {
            return None;
        }
        Some(format!(
            "the cluster is at version {finalized}, and its nodes know the command versions {node_versions:?}"
        ))
    }
}

/// Names a node by its name, its id and its address.
pub(super) fn describe_node(node: &v1::Node) -> String {
    format!("{} (node {}) at {}", node.name, node.node_id, node.control_address)
}

/// Turns each kind whose facts are present into a finding. `None` as facts means that the problem does not exist.
pub(super) fn collect(kinds: impl IntoIterator<Item = (FindingKind, Option<String>)>) -> Vec<v1::Finding> {
    let mut findings = Vec::new();
    for (kind, facts) in kinds {
        if let Some(facts) = facts {
            findings.push(kind.with(&facts));
        }
    }
    findings
}

/// Returns facts such as "3 corrupt blocks"; `None` if the number is zero.
fn count(number: u64, what: &str) -> Option<String> {
    if number == 0 {
        return None;
    }
    Some(format!("{number} {what}"))
}

/// Returns the facts about a namespace whose pin quota is nearly used up.
fn nearly_full_quota(usage: &v1::NamespaceUse) -> Option<String> {
    let spec = usage.spec.as_ref()?;
    if spec.pin_quota_bytes == 0 {
        return None;
    }
    let share = usage.pinned_bytes as f64 / spec.pin_quota_bytes as f64;
    if share <= PIN_QUOTA_SHARE_MAX {
        return None;
    }
    Some(format!("namespace {} uses {:.0}%", spec.name, 100.0 * share))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A change of healthy facts, the code of the resulting finding, and a part of its facts.
    type Case<F> = (fn(&mut F), &'static str, &'static str);

    fn groups() -> Vec<v1::GroupStatus> {
        vec![v1::GroupStatus { leader: 1, voters: vec![1, 2, 3], ..Default::default() }; 2]
    }

    fn healthy_node() -> NodeFacts {
        NodeFacts {
            holds_directory: true,
            groups: groups(),
            last_minute: EventCounts { puts: 100, dropped_writes: 10, ..EventCounts::default() },
            wear: DriveWear { drive_writes: 3.0, span: Duration::from_secs(12 * 3_600) },
            ..NodeFacts::default()
        }
    }

    fn healthy_cluster() -> ClusterFacts {
        let members = (1..=3).map(|node_id| v1::Node {
            node_id,
            name: format!("n{node_id}"),
            control_address: format!("h{node_id}:7400"),
            state: NodeState::Up.into(),
            command_version: 2,
            ..Default::default()
        });
        ClusterFacts {
            members: members.collect(),
            groups: groups(),
            replicas: 2,
            finalized_version: 2,
            ..ClusterFacts::default()
        }
    }

    fn lose_leaders(facts: &mut NodeFacts) {
        facts.not_ready_reason = Some("node 2 is unreachable".into());
        facts.groups = vec![v1::GroupStatus::default(); 2];
    }

    fn cut_off_storage_node(facts: &mut NodeFacts) {
        lose_leaders(facts);
        facts.holds_directory = false;
    }

    fn fill_pin_quota(facts: &mut ClusterFacts) {
        let spec = v1::NamespaceSpec { name: "acme".into(), pin_quota_bytes: 100, ..Default::default() };
        facts.namespaces = vec![v1::NamespaceUse { spec: Some(spec), pinned_bytes: 95 }];
    }

    #[track_caller]
    fn assert_only(findings: &[v1::Finding], code: &str, text: &str) {
        let is_expected =
            matches!(findings, [finding] if finding.code == code && finding.facts.contains(text));
        assert!(is_expected, "not only {code} with {text:?}: {findings:#?}");
    }

    #[test]
    fn each_fault_of_a_node_is_one_finding() {
        assert_eq!(healthy_node().findings(), []);
        let cases: &[Case<NodeFacts>] = &[
            (|facts| facts.failure = Some("no space".into()), "metadata_stopped", "no space"),
            (lose_leaders, "no_leader", "node 2"),
            (cut_off_storage_node, "no_directory_node", "node 2"),
            (|facts| facts.not_ready_reason = Some("not registered".into()), "not_ready", "not registered"),
            (|facts| facts.foreign_members.rival = Some("x".into()), "two_clusters", "x"),
            (|facts| facts.foreign_members.seed = Some("x".into()), "foreign_seed", "x"),
            (|facts| facts.foreign_members.caller = Some("x".into()), "foreign_caller", "x"),
            (|facts| facts.groups[1].is_full = true, "directory_full", "MiB"),
            (|facts| facts.drive_faults = vec!["/dev/nvme0n1".into()], "drive_failed", "nvme0n1"),
            (|facts| facts.failed_extents = 2, "extents_failed", "2 failed"),
            (|facts| facts.corrupt_blocks = 3, "blocks_corrupt", "3 corrupt"),
            (|facts| facts.last_minute.growth_failures = 4, "disk_full", "4 failed"),
            (|facts| facts.last_minute.dropped_writes = 11, "writes_dropped", "11 dropped"),
            (|facts| facts.wear.drive_writes = 3.5, "drive_wear", "7.0 drive writes per day"),
            (|facts| facts.last_minute.refused_puts = 5, "puts_refused", "5 refused"),
            (|facts| facts.last_minute.put_conflicts = 6, "put_conflicts", "6 refused"),
            (|facts| facts.displacement = Some("acme".into()), "tenant_displaces", "acme"),
            (|facts| facts.under_replicated_blocks = 7, "replicas_missing", "7 blocks"),
            (|facts| facts.slow_nodes = vec!["n3".into()], "slow_nodes", "n3"),
            (|facts| facts.disconnected_engines = vec!["e0".into()], "engine_events_disconnected", "e0"),
            (|facts| facts.unknown_hashes = vec!["model m".into()], "engine_hashes_unknown", "model m"),
            (|facts| facts.last_minute.router_evictions = 8, "router_memory_full", "8 forgotten"),
        ];
        for (fault, code, text) in cases {
            let mut facts = healthy_node();
            fault(&mut facts);
            assert_only(&facts.findings(), code, text);
        }
    }

    #[test]
    fn each_fault_of_a_cluster_is_one_finding() {
        assert_eq!(healthy_cluster().findings(), []);
        let cases: &[Case<ClusterFacts>] = &[
            (|facts| facts.members[1].set_state(NodeState::Down), "node_down", "n2 (node 2) at h2:7400"),
            (
                |facts| facts.members[2].name = "n1".into(),
                "duplicate_name",
                "h1:7400, n1 (node 3) at h3:7400",
            ),
            (|facts| facts.exhausted_node = Some("n2".into()), "descriptors_exhausted", "n2"),
            (|facts| facts.groups[1].voters = vec![1], "few_voters", "1 of 3 voters"),
            (|facts| facts.replicas = 4, "few_nodes", "4 replicas, but 3 nodes"),
            (|facts| facts.members[0].command_version = 3, "upgrade_unfinished", "{2, 3}"),
            (|facts| facts.finalized_version = 1, "upgrade_unfinished", "at version 1"),
            (fill_pin_quota, "pin_quota_nearly_full", "acme uses 95%"),
            (
                |facts| facts.hit_rates = curve([0.5, 0.93, 0.94]),
                "cache_too_small",
                "2 times the capacity, 2.0 GiB",
            ),
            (
                |facts| facts.hit_rates = curve([0.5, 0.7, 0.94]),
                "cache_too_small",
                "4.0 GiB, would make it 94%",
            ),
            (|facts| facts.hit_rates = curve([0.04, 0.1, 0.2]), "cache_too_small", "4 times the capacity"),
            (
                |facts| facts.hit_rates = curve([0.3, 0.45, 0.62]),
                "cache_too_small",
                "62%, and more may help further",
            ),
        ];
        for (fault, code, text) in cases {
            let mut facts = healthy_cluster();
            fault(&mut facts);
            assert_only(&facts.findings(), code, text);
        }
    }

    /// Returns the points for one, two and four times a capacity of 1 GiB.
    fn curve(hit_rates: [f64; 3]) -> Vec<v1::HitRatePoint> {
        let point = |(factor, hit_rate): (u32, f64)| v1::HitRatePoint {
            capacity_factor: factor.into(),
            capacity_bytes: u64::from(factor) << 30,
            hit_rate,
        };
        [1, 2, 4].into_iter().zip(hit_rates).map(point).collect()
    }

    #[test]
    fn a_cache_is_large_enough_if_more_capacity_would_gain_little() {
        for hit_rates in [[0.96, 0.98, 0.99], [0.3, 0.35, 0.4], [1.0; 3]] {
            assert_eq!(ClusterFacts { hit_rates: curve(hit_rates), ..healthy_cluster() }.findings(), []);
        }
    }

    #[test]
    fn a_cluster_that_is_forming_needs_no_upgrade() {
        let mut facts = healthy_cluster();
        facts.members[2].command_version = 0;
        assert_eq!(facts.findings(), []);
        facts.finalized_version = 0;
        assert_eq!(facts.findings(), []);
    }
}
