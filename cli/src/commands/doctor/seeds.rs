//! The `--join` seeds: whether they resolve, respond, and belong to one cluster.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use futures::future::join_all;
use hearth_client::{Client, ClientConfig, DiscoveryError};
use hearth_proto::{hex, v1};
use hearth_server::config::Config;

use super::finding::{Finding, list};

#[derive(Debug)]
pub(super) struct SeedFacts {
    /// Each seed's address and response.
    answers: Vec<(String, SeedResponse)>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum SeedResponse {
    /// A member of the cluster with this id and name.
    Member(String),
    /// The seed is the node itself, which does not run.
    Stopped,
    /// The name of the seed does not resolve.
    UnknownName,
    /// The seed does not respond, for this reason.
    Unreachable(String),
    /// The seed refuses the certificate, or belongs to another cluster than the configured one.
    Refused(String),
}

impl SeedFacts {
    /// Queries all seeds of `node` concurrently, with the deadline and certificates from `client`.
    pub(super) async fn gather(node: &Config, client: &ClientConfig, is_running: bool) -> Self {
        let seeds = node.seeds();
        let calls = seeds.iter().map(|seed| ask_seed(seed, node, client, is_running));
        let answers = join_all(calls).await;
        Self { answers: seeds.into_iter().zip(answers).collect() }
    }

    /// Returns the addresses of the seeds that responded as cluster members.
    pub(super) fn members(&self) -> Vec<String> {
        let members = self.answers.iter().filter(|(_, answer)| matches!(answer, SeedResponse::Member(_)));
        members.map(|(seed, _)| seed.clone()).collect()
    }

    /// Reports the most serious seed problem, or else how many seeds respond. `None` for a node without seeds.
    pub(super) fn finding(&self, node: &Config) -> Option<Finding> {
        if self.answers.is_empty() {
            return None;
        }
        if node.listen.ip().is_loopback() && node.seeds().iter().any(|seed| is_remote_address(seed)) {
            let message = format!("the node listens on {}, which the seeds cannot reach", node.listen);
            let fix = "set --listen and --data-listen to an address of this host";
            return Some(Finding::error("seeds", message, fix));
        }

        let mut clusters = BTreeSet::new();
        let mut members = Vec::new();
        let mut refusals = Vec::new();
        let mut silent_seeds = Vec::new();
        for (seed, answer) in &self.answers {
            match answer {
                SeedResponse::Member(cluster) => {
                    clusters.insert(cluster);
                    members.push(format!("{seed} in {cluster}"));
                }
                SeedResponse::Stopped => {}
                SeedResponse::UnknownName => silent_seeds.push(format!("{seed} (the name does not resolve)")),
                SeedResponse::Unreachable(problem) => silent_seeds.push(format!("{seed} ({problem})")),
                SeedResponse::Refused(problem) => refusals.push(problem.clone()),
            }
        }

        if let Some(refusals) = list(refusals) {
            let fix = "correct --join, --cluster-id, --cluster-name, or the certificates of --tls-dir";
            return Some(Finding::error("seeds", refusals, fix));
        }
        if clusters.len() > 1 {
            let message =
                format!("the seeds belong to different clusters: {}", list(members).unwrap_or_default());
            let fix = "keep only nodes of one cluster in --join. To move a node that formed a cluster alone, delete \
                       its data directory and start it with --join";
            return Some(Finding::error("seeds", message, fix));
        }

        let summary = format!("{} of {} seeds respond", members.len(), self.answers.len());
        let Some(silent_seeds) = list(silent_seeds) else { return Some(Finding::ok("seeds", summary)) };
        let message = format!("{summary}; no response from {silent_seeds}");
        let fix = "start these nodes, and check DNS, the firewall, and that all nodes or none use TLS; remove \
                   former nodes from --join";
        // With --expect, the nodes of a new cluster wait for each other.
        if members.is_empty() && node.expected_nodes.is_none() {
            return Some(Finding::error("seeds", message, fix));
        }
        Some(Finding::warning("seeds", message, fix))
    }
}

/// Resolves one seed of `node`, and asks the seed for its cluster. `is_running` is whether `node` runs.
async fn ask_seed(seed: &str, node: &Config, client: &ClientConfig, is_running: bool) -> SeedResponse {
    let resolved = tokio::time::timeout(client.deadline, tokio::net::lookup_host(seed)).await;
    let Ok(Ok(mut addresses)) = resolved else { return SeedResponse::UnknownName };
    let is_node_itself = addresses.all(|address| is_own_listener(address, node.listen));

    let config = ClientConfig { seeds: vec![seed.to_owned()], cluster: node.cluster_id, ..client.clone() };
    match list_nodes(config).await {
        Ok(listed) => member_answer(node, seed, &listed),
        Err(DiscoveryError::Unreachable(_)) if is_node_itself && !is_running => SeedResponse::Stopped,
        Err(DiscoveryError::Unreachable(failures)) => {
            SeedResponse::Unreachable(failures.first().cause.to_string())
        }
        Err(error) => SeedResponse::Refused(error.to_string()),
    }
}

async fn list_nodes(config: ClientConfig) -> Result<v1::ListNodesResponse, DiscoveryError> {
    let client = Client::new(config)?;
    client.admin().nodes().await
}

/// Classifies a seed that responded with the cluster in `listed`. The seed counts as a member, unless the `node` expects
/// another cluster name (`--cluster-name`).
fn member_answer(node: &Config, seed: &str, listed: &v1::ListNodesResponse) -> SeedResponse {
    let name = &listed.cluster_name;
    if let Some(wanted_name) = &node.cluster_name
        && wanted_name.as_str() != name
    {
        return SeedResponse::Refused(format!("{seed} belongs to the cluster {name}, not to {wanted_name}"));
    }
    SeedResponse::Member(format!("{} ({name})", hex::encode(&listed.cluster_id)))
}

/// Whether a seed is given as an IP address that is not a loopback address. Names do not count.
fn is_remote_address(seed: &str) -> bool {
    seed.parse::<SocketAddr>().is_ok_and(|address| !address.ip().is_loopback())
}

/// Whether a connection to `address` would reach the listener of this host that is bound to `listen`.
fn is_own_listener(address: SocketAddr, listen: SocketAddr) -> bool {
    let is_covered_by_wildcard = listen.ip().is_unspecified() && super::transport::is_local(address.ip());
    address.port() == listen.port() && (address.ip() == listen.ip() || is_covered_by_wildcard)
}

#[cfg(test)]
mod tests {
    use super::super::finding::{Level, assert_only};
    use super::super::test_config;
    use super::SeedResponse::{Member, Refused, Stopped, UnknownName, Unreachable};
    use super::*;

    #[test]
    fn seeds_must_lead_to_one_cluster() {
        let (member, dead) = (|id: &str| Member(id.into()), || Unreachable("refused".into()));
        for (answers, flags, level, text) in [
            ([member("1"), member("1")], "", Level::Ok, "2 of 2"),
            ([Stopped, member("1")], "", Level::Ok, "1 of 2"),
            ([member("1"), dead()], "", Level::Warning, "no response from b:7400 (refused)"),
            ([UnknownName, dead()], "", Level::Error, "a:7400 (the name does not resolve)"),
            ([Stopped, dead()], "--expect 2 --join a:7400,b:7400", Level::Warning, "start these nodes"),
            ([member("1"), member("2")], "", Level::Error, "a:7400 in 1, b:7400 in 2"),
            ([member("1"), Refused("expired".into())], "", Level::Error, "expired"),
            ([member("1"), member("1")], "--join 10.0.0.1:7400", Level::Error, "listens on 127.0.0.1:7400"),
        ] {
            let answers = ["a:7400", "b:7400"].map(String::from).into_iter().zip(answers).collect();
            let facts = SeedFacts { answers };
            assert_only(facts.finding(&test_config(flags)), level, text);
        }
    }
}
