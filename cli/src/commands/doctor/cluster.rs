//! Cluster node checks. Nodes report their own findings; this module adds what only this host can observe: their clocks and
//! transports as seen from here, and the CLI version.

use futures::{StreamExt, stream};
use hearth_client::{Client, ClientConfig, DiscoveryError, Tls};
use hearth_proto::v1;
use hearth_server::findings::{StatusResponse, summarize};
use hearth_tls::CertificateRole;
use tokio::time::timeout;

use super::finding::Finding;
use super::transport::TransportFacts;
use super::{clock, transport};
use crate::commands::cluster::usage::is_tenant;

/// Maximum number of nodes that are checked concurrently. Checking one node takes about five connections.
const NODES_IN_FLIGHT_MAX: usize = 32;
const OWN_VERSION: &str = env!("CARGO_PKG_VERSION");
/// Why a tenant receives no findings about the nodes themselves.
const TENANT_LIMITS: &str =
    "this check and the drive and capacity checks need a certificate with the role reader or operator";

#[derive(Debug)]
pub(super) struct ClusterFacts {
    client: ClientConfig,
    /// All nodes that should be running.
    nodes: Vec<NodeFacts>,
}

/// Facts that the role of the certificate does not allow, or that a node did not provide, are `None`.
#[derive(Debug)]
struct NodeFacts {
    node: v1::Node,
    status: Result<v1::ReadStatusResponse, String>,
    clock_offset_seconds: Option<i64>,
    transports: Option<TransportFacts>,
}

impl ClusterFacts {
    /// Connects to a cluster, and gathers the facts of its nodes.
    pub(super) async fn gather(client_config: ClientConfig) -> Result<Self, DiscoveryError> {
        let client = crate::connect::connect(client_config).await?;
        let listed = client.admin().nodes().await?;
        let members = listed.nodes.into_iter().filter(v1::Node::is_expected);

        let checks = stream::iter(members).map(|node| NodeFacts::gather(&client, node));
        // In any order, so that a silent node does not delay the nodes after it.
        let mut nodes: Vec<NodeFacts> = checks.buffer_unordered(NODES_IN_FLIGHT_MAX).collect().await;
        nodes.sort_by_key(|facts| facts.node.node_id);
        Ok(Self { client: client.config().clone(), nodes })
    }

    /// Returns the findings that the nodes have reported, followed by those about their clocks and their transports.
    pub(super) fn findings(&self) -> Vec<Finding> {
        let mut clock_offsets = Vec::new();
        let mut transports = Vec::new();
        for facts in &self.nodes {
            if let Some(offset_seconds) = facts.clock_offset_seconds {
                clock_offsets.push((facts.node.name.clone(), offset_seconds));
            }
            if let Some(node_transports) = &facts.transports {
                transports.push((facts.node.name.clone(), node_transports));
            }
        }

        let mut findings = self.status_findings();
        findings.push(clock::skew_finding(&clock_offsets));
        findings.extend(transport::findings(&transports, &self.client));
        findings
    }

    /// Returns the findings from the node statuses. If at least one node responded, the checks `nodes`, `raft` and `versions`
    /// get a result even when no node has reported a problem with them.
    fn status_findings(&self) -> Vec<Finding> {
        let answers: Vec<StatusResponse<'_>> = self.nodes.iter().map(NodeFacts::answer).collect();
        let mut findings: Vec<Finding> = summarize(&answers).into_iter().map(Finding::from).collect();
        let Some(any_status) = answers.iter().find_map(|(_, answer)| answer.as_ref().ok()) else {
            return findings;
        };

        let default_findings = [
            Finding::ok("nodes", format!("{0} of {0} nodes are up", self.nodes.len())),
            if is_tenant(&self.client) {
                Finding::skipped("raft", TENANT_LIMITS)
            } else {
                raft_finding(&answers)
            },
            own_version_finding(&any_status.version),
        ];
        for default_finding in default_findings {
            let is_reported = findings.iter().any(|finding| finding.check == default_finding.check);
            if !is_reported {
                findings.push(default_finding);
            }
        }
        findings
    }
}

impl NodeFacts {
    /// Reads a node's status, tests its transports and measures its clock offset, all concurrently.
    async fn gather(client: &Client, node: v1::Node) -> Self {
        let config = client.config();
        let offset = clock::measure_offset(&node.control_address, config.tls.as_ref());
        let (status, transports, offset) = tokio::join!(
            client.admin().node_status(&node),
            check_transports(client, &node),
            timeout(config.deadline, offset)
        );
        let status = status.map_err(|error| error.problem);

        // An unresponsive node gets only this error. Its other facts are dropped, because they may come from another node
        // that has taken its address.
        if status.is_err() {
            return Self { node, status, clock_offset_seconds: None, transports: None };
        }
        Self { node, status, clock_offset_seconds: offset.ok().flatten(), transports }
    }

    /// Returns the node with its status or its error, for [`summarize`].
    fn answer(&self) -> StatusResponse<'_> {
        (&self.node, self.status.as_ref().map_err(String::clone))
    }
}

/// Connects to a node over each transport. Returns `None` for the roles router and reader, which may not transfer blocks.
async fn check_transports(client: &Client, node: &v1::Node) -> Option<TransportFacts> {
    if matches!(
        certificate_role(client),
        Some(CertificateRole::Router | CertificateRole::TenantRouter(_) | CertificateRole::Reader)
    ) {
        return None;
    }
    Some(TransportFacts::gather(client, node).await)
}

/// Returns the role of the client's certificate; `None` without TLS.
fn certificate_role(client: &Client) -> Option<CertificateRole> {
    client.config().tls.as_ref().map(Tls::role)
}

/// Returns the result of the check `raft` for the case that no node has reported a problem with it.
fn raft_finding(answers: &[StatusResponse<'_>]) -> Finding {
    if answers.iter().any(|(node, answer)| node.directory && answer.is_ok()) {
        return Finding::ok("raft", "every group has a leader");
    }
    Finding::skipped("raft", "no directory node responds")
}

/// Warns if the CLI version differs from the nodes' version. `version` can come from any one node, because differences
/// between nodes are reported separately.
fn own_version_finding(version: &str) -> Finding {
    if version == OWN_VERSION {
        return Finding::ok("versions", format!("the nodes and this CLI have version {OWN_VERSION}"));
    }
    let message = format!("the nodes have version {version}, but this CLI has version {OWN_VERSION}");
    Finding::warning("versions", message, "install the same version of Hearth on this host")
}

#[cfg(test)]
mod tests {
    use super::super::finding::{Level, assert_only};
    use super::*;

    fn cluster(status: Result<v1::ReadStatusResponse, String>) -> ClusterFacts {
        let node = v1::Node { name: "a".into(), ..Default::default() };
        ClusterFacts {
            client: ClientConfig::new(["a:7400"]),
            nodes: vec![NodeFacts { node, status, clock_offset_seconds: None, transports: None }],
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
            (Ok(healthy), Level::Ok, "1 of 1 nodes are up"),
            (Ok(newer), Level::Warning, "this CLI"),
            (Ok(hot.clone()), Level::Warning, "Too hot: a (90 C)"),
            (Ok(hot), Level::Warning, "fix: cool it"),
            (Err("refused".into()), Level::Error, "(refused)"),
        ] {
            assert_only(cluster(status).findings(), level, text);
        }
    }
}
