//! The nodes of a cluster. They report their own findings; this module adds what only this host can observe: their
//! clocks and transports as seen from here, and the version of this program.

use futures::{StreamExt, stream};
use hearth_client::{Client, ClientConfig, DiscoveryError, Tls};
use hearth_proto::v1;
use hearth_server::findings::{StatusAnswer, summarize};
use hearth_tls::CertificateRole;
use tokio::time::timeout;

use super::finding::Finding;
use super::transport::TransportFacts;
use super::{clock, transport};

/// Maximum number of nodes that are checked concurrently. Checking one node takes about five connections.
const NODES_IN_FLIGHT_MAX: usize = 32;
const OWN_VERSION: &str = env!("CARGO_PKG_VERSION");

#[derive(Debug)]
pub(super) struct ClusterFacts {
    client: ClientConfig,
    /// All nodes that are neither removed nor replaced.
    nodes: Vec<NodeFacts>,
}

/// Facts that the role of the certificate does not allow, or that a node did not provide, are `None`.
#[derive(Debug, Default)]
struct NodeFacts {
    node: v1::Node,
    status: Option<Result<v1::ReadStatusResponse, String>>,
    clock_offset_seconds: Option<i64>,
    transports: Option<TransportFacts>,
}

impl ClusterFacts {
    pub(super) async fn gather(client: &Client) -> Result<Self, DiscoveryError> {
        let members = client.nodes().await?.nodes.into_iter().filter(|node| !node.is_retired());
        let nodes = stream::iter(members).map(|node| NodeFacts::gather(client, node));
        // In any order, so that a silent node does not delay the nodes after it.
        let mut nodes: Vec<NodeFacts> = nodes.buffer_unordered(NODES_IN_FLIGHT_MAX).collect().await;
        nodes.sort_by_key(|facts| facts.node.node_id);
        Ok(Self { client: client.config().clone(), nodes })
    }

    pub(super) fn findings(&self) -> Vec<Finding> {
        let mut findings = self.status_findings();
        findings.push(clock::skew_finding(&self.by_name(|facts| facts.clock_offset_seconds)));
        findings.extend(transport::findings(&self.by_name(|facts| facts.transports.as_ref()), &self.client));
        findings
    }

    /// Returns the findings of the nodes, and a line for each main check that has none.
    fn status_findings(&self) -> Vec<Finding> {
        let answers: Vec<StatusAnswer<'_>> = self.nodes.iter().filter_map(NodeFacts::answer).collect();
        if answers.is_empty() {
            return vec![Finding::skipped(
                "nodes",
                "the status needs a certificate of an operator or reader",
            )];
        }
        let mut findings: Vec<Finding> = summarize(&answers).into_iter().map(Finding::from).collect();
        let Some(status) = answers.iter().find_map(|(_, answer)| answer.as_ref().ok()) else {
            return findings;
        };
        for passed in [
            Finding::ok("nodes", format!("{0} of {0} nodes are up", self.nodes.len())),
            raft_finding(&answers),
            own_version_finding(&status.version),
        ] {
            if findings.iter().all(|finding| finding.check != passed.check) {
                findings.push(passed);
            }
        }
        findings
    }

    /// Returns a fact of each node that has it, with the name of the node.
    fn by_name<'a, T>(&'a self, fact: impl Fn(&'a NodeFacts) -> Option<T>) -> Vec<(String, T)> {
        self.nodes.iter().filter_map(|facts| Some((facts.node.name.clone(), fact(facts)?))).collect()
    }
}

impl NodeFacts {
    async fn gather(client: &Client, node: v1::Node) -> Self {
        let config = client.config();
        let role = config.tls.as_ref().map(Tls::role);
        let status = async {
            match role {
                Some(CertificateRole::Tenant(_)) if node.state() == v1::NodeState::Down => {
                    Some(Err("the leader declared it down".to_owned()))
                }
                Some(CertificateRole::Tenant(_)) => None,
                _ => Some(client.node_status(&node).await.map_err(|error| error.problem)),
            }
        };
        let transports = async {
            let is_allowed = role != Some(CertificateRole::Reader);
            if is_allowed { Some(TransportFacts::gather(client, &node).await) } else { None }
        };
        let offset = clock::measure_offset(&node.control_address, config.tls.as_ref());
        let (status, transports, offset) = tokio::join!(status, transports, timeout(config.deadline, offset));
        // One error is enough for a node that does not answer. Another node may have its address.
        if matches!(status, Some(Err(_))) {
            return Self { node, status, ..Self::default() };
        }
        Self { node, status, clock_offset_seconds: offset.ok().flatten(), transports }
    }

    fn answer(&self) -> Option<StatusAnswer<'_>> {
        Some((&self.node, self.status.as_ref()?.as_ref().map_err(String::clone)))
    }
}

/// Returns the line of the check `raft` if no node has a finding for it.
fn raft_finding(answers: &[StatusAnswer<'_>]) -> Finding {
    if answers.iter().any(|(node, answer)| node.directory && answer.is_ok()) {
        return Finding::ok("raft", "every group has a leader");
    }
    Finding::skipped("raft", "no directory node answers")
}

/// Compares the version of this program with the version of all nodes.
fn own_version_finding(version: &str) -> Finding {
    if version == OWN_VERSION {
        return Finding::ok("versions", format!("the nodes and this program have version {OWN_VERSION}"));
    }
    let message = format!("the nodes have version {version}, but this program has version {OWN_VERSION}");
    Finding::warning("versions", message, "install the same version of Hearth on this host")
}

#[cfg(test)]
mod tests {
    use super::super::finding::{Level, assert_only};
    use super::*;

    fn cluster(status: Option<Result<v1::ReadStatusResponse, String>>) -> ClusterFacts {
        let node = v1::Node { name: "a".into(), ..Default::default() };
        ClusterFacts {
            client: ClientConfig::new(["a:7400"]),
            nodes: vec![NodeFacts { node, status, ..NodeFacts::default() }],
        }
    }

    #[test]
    fn the_findings_of_the_nodes_are_shown_with_their_fixes() {
        let healthy = v1::ReadStatusResponse { version: OWN_VERSION.into(), ..Default::default() };
        let newer = v1::ReadStatusResponse { version: "9.0.0".into(), ..Default::default() };
        let finding = v1::Finding {
            title: "Too hot".into(),
            facts: "90 C".into(),
            fix: "cool it".into(),
            ..Default::default()
        };
        let hot = v1::ReadStatusResponse { findings: vec![finding], ..healthy.clone() };
        for (status, level, text) in [
            (Some(Ok(healthy)), Level::Ok, "1 of 1 nodes are up"),
            (Some(Ok(newer)), Level::Warning, "this program"),
            (Some(Ok(hot.clone())), Level::Warning, "Too hot: a (90 C)"),
            (Some(Ok(hot)), Level::Warning, "fix: cool it"),
            (Some(Err("refused".into())), Level::Error, "(refused)"),
            (None, Level::Skipped, "operator"),
        ] {
            assert_only(cluster(status).findings(), level, text);
        }
    }
}
