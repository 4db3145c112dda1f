//! The nodes of a cluster: whether they answer, their leaders, directory, versions, disks and replicas.

use std::collections::{BTreeMap, BTreeSet};
use std::time::SystemTime;

use futures::{StreamExt, stream};
use hearth_client::{Client, ClientConfig, DiscoveryError, Tls};
use hearth_proto::v1::{self, NodeState};
use hearth_tls::CertificateRole;
use tokio::time::timeout;

use super::finding::{Finding, list};
use super::transport::TransportFacts;
use super::{certificates, clock, transport};
use crate::output::format_bytes;

/// Maximum number of nodes that are checked concurrently. Checking one node takes about five connections.
const NODES_IN_FLIGHT_MAX: usize = 32;
const OWN_VERSION: &str = env!("CARGO_PKG_VERSION");

#[derive(Debug)]
pub(super) struct ClusterFacts {
    client: ClientConfig,
    /// All nodes that are not removed.
    nodes: Vec<NodeFacts>,
    policy: Option<v1::ReadPolicyResponse>,
}

/// Facts that the role of the certificate does not allow, or that a node did not provide, are `None`.
#[derive(Debug, Default)]
struct NodeFacts {
    node: v1::Node,
    status: Option<Result<v1::ReadStatusResponse, String>>,
    clock_offset_seconds: Option<i64>,
    certificate_expires_at: Option<SystemTime>,
    transports: Option<TransportFacts>,
}

impl ClusterFacts {
    pub(super) async fn gather(client: &Client) -> Result<Self, DiscoveryError> {
        let members =
            client.nodes().await?.nodes.into_iter().filter(|node| node.state() != NodeState::Removed);
        let nodes = stream::iter(members).map(|node| NodeFacts::gather(client, node));
        // In any order, so that a silent node does not delay the nodes after it.
        let nodes = nodes.buffer_unordered(NODES_IN_FLIGHT_MAX).collect::<Vec<_>>();
        let (mut nodes, policy) = tokio::join!(nodes, client.policy());
        nodes.sort_by_key(|facts| facts.node.node_id);
        Ok(Self { client: client.config().clone(), nodes, policy: policy.ok() })
    }

    pub(super) fn findings(&self, now: SystemTime) -> Vec<Finding> {
        let statuses = self.by_name(|facts| facts.status.as_ref()?.as_ref().ok());
        let mut findings = vec![self.node_finding()];
        if self.nodes.iter().all(|facts| facts.status.is_none()) {
            findings
                .push(Finding::skipped("raft", "the status needs a certificate of an operator or reader"));
        } else if !statuses.is_empty() {
            let of_role = |is_directory: bool| {
                self.by_name(|facts| {
                    facts.status.as_ref()?.as_ref().ok().filter(|_| facts.node.directory == is_directory)
                })
            };
            let (directory_nodes, storage_nodes) = (of_role(true), of_role(false));
            findings.push(raft_finding(&directory_nodes, statuses.len()));
            findings.extend(full_directory_finding(&directory_nodes));
            // Without a leader on the directory nodes, storage nodes know none either.
            if directory_nodes.is_empty() || directory_nodes.iter().any(|(_, status)| knows_leader(status)) {
                findings.extend(cut_off_finding(&storage_nodes));
            }
            findings.push(self.version_finding(&statuses));
        }
        findings.extend(reported_findings(&statuses));
        findings.extend(descriptor_finding(&statuses));
        findings.extend(disk_error_finding(&statuses));
        findings.extend(self.slow_node_finding(&statuses));
        findings.extend(self.replica_finding());
        findings.push(clock::skew_finding(&self.by_name(|facts| facts.clock_offset_seconds)));
        findings
            .extend(certificates::nodes_finding(&self.by_name(|facts| facts.certificate_expires_at), now));
        findings.extend(transport::findings(&self.by_name(|facts| facts.transports.as_ref()), &self.client));
        findings
    }

    /// Returns a fact of each node that has it, with the name of the node.
    fn by_name<'a, T>(&'a self, fact: impl Fn(&'a NodeFacts) -> Option<T>) -> Vec<(String, T)> {
        self.nodes.iter().filter_map(|facts| Some((facts.node.name.clone(), fact(facts)?))).collect()
    }

    fn node_finding(&self) -> Finding {
        let failed = self.nodes.iter().filter_map(|NodeFacts { node, status, .. }| match status {
            Some(Err(problem)) => Some(format!("{} at {} ({problem})", node.name, node.control_address)),
            _ if node.state() == NodeState::Down => {
                Some(format!("{} (the leader declared it down)", node.name))
            }
            _ => None,
        });
        match list(failed) {
            None => Finding::ok("nodes", format!("{0} of {0} nodes are up", self.nodes.len())),
            Some(failed) => Finding::error(
                "nodes",
                format!("unavailable: {failed}"),
                "start hearthd there, or read its log and /readyz; check the firewall for its --listen port. Remove a \
                 node that is lost for good: `hearth node remove NAME --force`",
            ),
        }
    }

    fn version_finding(&self, statuses: &[(String, &v1::ReadStatusResponse)]) -> Finding {
        let mut versions: BTreeMap<&str, Vec<String>> = BTreeMap::new();
        for (node, status) in statuses {
            versions.entry(&status.version).or_default().push(node.clone());
        }
        // In a cluster that is forming, versions are zero until a node has registered and received the metadata.
        let is_known = |version: &u32| *version != 0;
        let commands: BTreeSet<u32> =
            self.nodes.iter().map(|facts| facts.node.command_version).filter(is_known).collect();
        let describe = |(version, nodes): (&&str, &Vec<String>)| {
            format!("{version} on {}", list(nodes.clone()).unwrap_or_default())
        };
        let running = versions.iter().map(describe).collect::<Vec<_>>().join("; ");
        let finalized = self.policy.as_ref().map(|policy| policy.finalized_version).filter(is_known);
        if versions.len() > 1 || commands.len() > 1 {
            let message = format!("the nodes differ: {running}; command versions {commands:?}");
            let fix = "upgrade and restart the older nodes one at a time, then run `hearth upgrade finalize`; \
                       `hearth nodes -o json` has the command version of each";
            Finding::warning("versions", message, fix)
        } else if finalized.is_some_and(|finalized| commands.iter().any(|known| *known > finalized)) {
            let fix = "run `hearth upgrade finalize` once you no longer need to return to the old version";
            Finding::warning("versions", format!("{running}, but the upgrade is not finalized"), fix)
        } else if !versions.contains_key(OWN_VERSION) {
            let message = format!("{running}, but this program has version {OWN_VERSION}");
            Finding::warning("versions", message, "install the same version of Hearth on this host")
        } else {
            Finding::ok("versions", format!("the nodes and this program have version {OWN_VERSION}"))
        }
    }

    fn slow_node_finding(&self, statuses: &[(String, &v1::ReadStatusResponse)]) -> Option<Finding> {
        let slow = self.nodes.iter().filter_map(|NodeFacts { node, .. }| {
            let is_reported = |pool: &v1::PoolStatus| pool.slow_node_ids.contains(&node.node_id);
            let reporters =
                statuses.iter().filter(|(_, status)| status.pool.as_ref().is_some_and(is_reported));
            Some(format!(
                "{} (reported by the clients of {})",
                node.name,
                list(reporters.map(|(name, _)| name.clone()))?
            ))
        });
        let fix = "compare the nodes with `hearth fabric probe`, then check the link and the disks of the slow one. Clients avoid it \
                   where they find another replica; `hearth node drain NAME` copies the other blocks";
        Some(Finding::warning(
            "slow-nodes",
            format!("much slower than the other nodes: {}", list(slow)?),
            fix,
        ))
    }

    fn replica_finding(&self) -> Option<Finding> {
        let (replicas, nodes) = (self.policy.as_ref()?.policy?.replicas as usize, self.nodes.len());
        (replicas > nodes).then(|| {
            let message =
                format!("the policy requires {replicas} replicas, but the cluster has {nodes} nodes");
            Finding::warning(
                "replicas",
                message,
                format!("add nodes, or run `hearth policy set --replicas {nodes}`"),
            )
        })
    }
}

impl NodeFacts {
    async fn gather(client: &Client, node: v1::Node) -> Self {
        let (config, address) = (client.config(), &node.control_address);
        let role = config.tls.as_ref().map(Tls::role);
        let status = async {
            let is_allowed = !matches!(role, Some(CertificateRole::Tenant(_)));
            if is_allowed { Some(client.status(address).await.map_err(|error| error.problem)) } else { None }
        };
        let transports = async {
            let is_allowed = role != Some(CertificateRole::Reader);
            if is_allowed { Some(TransportFacts::gather(client, &node).await) } else { None }
        };
        let expiry = async { certificates::node_expiry(address, config.tls.as_ref()?).await };
        let offset = clock::measure_offset(address, config.tls.as_ref());
        let (status, transports, expiry, offset) = tokio::join!(
            status,
            transports,
            timeout(config.deadline, expiry),
            timeout(config.deadline, offset)
        );
        Self {
            // One error is enough for a node that does not answer at all.
            transports: transports.filter(|_| !matches!(status, Some(Err(_)))),
            clock_offset_seconds: offset.ok().flatten(),
            certificate_expires_at: expiry.ok().flatten(),
            status,
            node,
        }
    }
}

/// Checks the groups in the statuses of the directory nodes. `answering_nodes` includes the storage nodes.
fn raft_finding(statuses: &[(String, &v1::ReadStatusResponse)], answering_nodes: usize) -> Finding {
    if statuses.is_empty() {
        return Finding::skipped("raft", "no directory node answers");
    }
    let groups = || statuses.iter().flat_map(|(node, status)| status.groups.iter().map(move |g| (node, g)));
    let stopped = groups().filter(|(_, group)| !group.stopped.is_empty());
    if let Some(stopped) =
        list(stopped.map(|(node, g)| format!("group {} on {node} ({})", g.group_id, g.stopped)))
    {
        let fix = "remove the cause, such as a full disk; restart the node if it does not continue by itself";
        return Finding::error("raft", format!("stopped: {stopped}"), fix);
    }
    let leaderless = groups().filter(|(_, group)| group.leader == 0);
    if let Some(leaderless) = list(leaderless.map(|(node, g)| format!("group {} on {node}", g.group_id))) {
        let fix = "start a majority of the voters (`hearth nodes`), and check that they reach each other. If they are \
                   lost for good, see `hearth recover --help`";
        return Finding::error("raft", format!("no leader: {leaderless}"), fix);
    }
    let voters = groups().map(|(_, group)| group.voters.len()).min().unwrap_or(0);
    if answering_nodes > 1 && voters < 3 {
        let message =
            format!("a group has only {voters} of 3 voters, so the loss of one stops changes of metadata");
        return Finding::warning("raft", message, "run at least three nodes without --storage-only");
    }
    Finding::ok("raft", "every group has a leader")
}

fn full_directory_finding(statuses: &[(String, &v1::ReadStatusResponse)]) -> Option<Finding> {
    let full = statuses.iter().filter(|(_, status)| status.groups.iter().any(|group| group.is_full));
    let full = list(full.map(|(node, status)| {
        format!("{node} ({})", format_bytes(status.groups.iter().map(|group| group.memory_bytes).sum()))
    }))?;
    let message = format!(
        "the directory is full on {full}; while such a node leads, other nodes do not find new blocks"
    );
    let fix = "raise --directory-memory there, or use directory nodes with more memory; more groups add no capacity";
    Some(Finding::warning("directory", message, fix))
}

/// Names the storage nodes that reach no directory node. Such a node reports no leader for any group.
fn cut_off_finding(statuses: &[(String, &v1::ReadStatusResponse)]) -> Option<Finding> {
    let cut_off = statuses.iter().filter(|(_, status)| !knows_leader(status));
    let cut_off = list(cut_off.map(|(node, _)| node.clone()))?;
    let message =
        format!("no directory node is reachable from {cut_off}; lookups there find only local blocks");
    let fix = "start the nodes of `hearth directory show`, and check the firewall for their --listen port; /readyz of \
               the storage node has the reason";
    Some(Finding::error("directory", message, fix))
}

/// Returns the problems that the nodes describe themselves.
fn reported_findings(statuses: &[(String, &v1::ReadStatusResponse)]) -> impl Iterator<Item = Finding> {
    let finding = |check, subject: &str, problem: fn(&v1::ReadStatusResponse) -> String, fix: &str| {
        let problems = statuses
            .iter()
            .map(|(node, status)| (node, problem(status)))
            .filter(|(_, text)| !text.is_empty());
        let nodes = list(problems.map(|(node, text)| format!("{node} ({text})")))?;
        Some(Finding::error(check, format!("{subject}: {nodes}"), fix))
    };
    let drives = "replace the drive by an empty one at the same path; the node continues without it, and takes the new one by itself";
    let two_clusters = "correct --join, or restart the nodes of the wrong cluster with empty data folders";
    [
        finding(
            "clusters",
            "connected with another cluster",
            |status| status.foreign_member.clone(),
            two_clusters,
        ),
        finding(
            "ready",
            "not ready",
            |status| status.not_ready_reason.clone(),
            "remove the cause; the node then continues by itself",
        ),
        finding("drives", "drives have failed", |status| status.drive_faults.join("; "), drives),
    ]
    .into_iter()
    .flatten()
}

fn descriptor_finding(statuses: &[(String, &v1::ReadStatusResponse)]) -> Option<Finding> {
    let names: BTreeSet<_> = statuses.iter().map(|(_, status)| status.exhausted_node.clone()).collect();
    let names = list(names.into_iter().filter(|name| !name.is_empty()))?;
    let fix = "raise the limit of open files there (ulimit -n), or close the connections that use them";
    Some(Finding::warning(
        "descriptors",
        format!("{names} had no file descriptors left in the last seconds"),
        fix,
    ))
}

fn knows_leader(status: &v1::ReadStatusResponse) -> bool {
    status.groups.iter().any(|group| group.leader != 0)
}

fn disk_error_finding(statuses: &[(String, &v1::ReadStatusResponse)]) -> Option<Finding> {
    let damaged = statuses.iter().filter_map(|(node, status)| {
        let v1::StoreStatus { failed_extents, corrupt_blocks, .. } = status.store?;
        (failed_extents > 0 || corrupt_blocks > 0)
            .then(|| format!("{node} ({failed_extents} failed extents, {corrupt_blocks} corrupt blocks)"))
    });
    let fix = "check `dmesg` and `smartctl -a` there; after the repair, start the node once with \
               --nvme-reuse-failed-extents";
    Some(Finding::warning("disk-errors", format!("disks have failed on {}", list(damaged)?), fix))
}

#[cfg(test)]
mod tests {
    use super::super::finding::{Level, assert_only};
    use super::*;

    fn healthy_cluster() -> ClusterFacts {
        let group = v1::GroupStatus { leader: 1, voters: vec![1, 2, 3], ..Default::default() };
        let status =
            v1::ReadStatusResponse { version: OWN_VERSION.into(), groups: vec![group], ..Default::default() };
        let node = |name: &str| NodeFacts {
            node: v1::Node { name: name.into(), command_version: 2, directory: true, ..Default::default() },
            status: Some(Ok(status.clone())),
            ..NodeFacts::default()
        };
        ClusterFacts {
            client: ClientConfig::new(["a:7400"]),
            nodes: ["a", "b", "c"].map(node).into(),
            policy: Some(v1::ReadPolicyResponse { policy: None, finalized_version: 2 }),
        }
    }

    fn status(facts: &mut ClusterFacts, index: usize) -> &mut v1::ReadStatusResponse {
        facts.nodes[index].status.as_mut().unwrap().as_mut().unwrap()
    }

    #[test]
    fn a_cluster_that_is_forming_needs_no_upgrade() {
        let mut facts = healthy_cluster();
        facts.nodes[2].node.command_version = 0;
        assert_only(facts.findings(SystemTime::UNIX_EPOCH), Level::Ok, "3 of 3 nodes are up");
        facts.policy.as_mut().unwrap().finalized_version = 0;
        assert_only(facts.findings(SystemTime::UNIX_EPOCH), Level::Ok, "3 of 3 nodes are up");
    }

    #[test]
    fn each_fault_of_a_cluster_is_one_finding() {
        type Fault = fn(&mut ClusterFacts);
        let faults: [(Fault, Level, &str); 17] = [
            (|_| {}, Level::Ok, "3 of 3 nodes are up"),
            (|c| c.nodes[1].status = Some(Err("refused".into())), Level::Error, "b at  (refused)"),
            (|c| c.nodes[1].node.set_state(NodeState::Down), Level::Error, "b (the leader declared it down)"),
            (|c| c.nodes.iter_mut().for_each(|node| node.status = None), Level::Skipped, "operator"),
            (|c| status(c, 2).groups[0].leader = 0, Level::Error, "no leader: group 0 on c"),
            (|c| status(c, 2).groups[0].is_full = true, Level::Warning, "raise --directory-memory"),
            (
                |c| {
                    c.nodes[2].node.directory = false;
                    status(c, 2).groups[0].voters.clear();
                },
                Level::Ok,
                "every group has a leader",
            ),
            (
                |c| {
                    c.nodes[2].node.directory = false;
                    status(c, 2).groups[0].leader = 0;
                },
                Level::Error,
                "no directory node is reachable from c",
            ),
            (|c| status(c, 2).groups[0].stopped = "full".into(), Level::Error, "group 0 on c (full)"),
            (
                |c| {
                    c.nodes[2].node.node_id = 3;
                    status(c, 0).pool.get_or_insert_default().slow_node_ids = vec![3];
                },
                Level::Warning,
                "c (reported by the clients of a)",
            ),
            (|c| status(c, 0).groups[0].voters = vec![1], Level::Warning, "1 of 3 voters"),
            (|c| status(c, 0).version = "0.0.9".into(), Level::Warning, "0.0.9 on a; "),
            (|c| c.nodes[0].node.command_version = 1, Level::Warning, "command versions {1, 2}"),
            (|c| c.policy.as_mut().unwrap().finalized_version = 1, Level::Warning, "not finalized"),
            (|c| (0..3).for_each(|n| status(c, n).version = "9.0.0".into()), Level::Warning, "this program"),
            (
                |c| status(c, 1).store.get_or_insert_default().failed_extents = 2,
                Level::Warning,
                "b (2 failed",
            ),
            (
                |c| c.policy.as_mut().unwrap().policy.get_or_insert_default().replicas = 4,
                Level::Warning,
                "add nodes",
            ),
        ];
        for (fault, level, text) in faults {
            let mut facts = healthy_cluster();
            fault(&mut facts);
            assert_only(facts.findings(SystemTime::UNIX_EPOCH), level, text);
        }
    }
}
