//! The seeds of `--join`: whether they resolve, answer, and belong to one cluster.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use futures::future::join_all;
use hearth_client::{Client, ClientConfig, DiscoveryError};
use hearth_proto::{hex, v1};
use hearth_server::config::Config;

use super::finding::{Finding, list};

#[derive(Debug)]
pub(super) struct SeedFacts(Vec<(String, SeedAnswer)>);

#[derive(Debug, Clone, PartialEq, Eq)]
enum SeedAnswer {
    /// A member of the cluster with this id and name.
    Member(String),
    /// The seed is the node itself, which does not run.
    Stopped,
    UnknownName,
    Unreachable(String),
    /// The seed refuses the certificate, or belongs to another cluster than the configured one.
    Refused(String),
}

impl SeedFacts {
    pub(super) async fn gather(node: &Config, client: &ClientConfig, is_running: bool) -> Self {
        let ask = async |seed: &String| {
            let resolved = tokio::time::timeout(client.deadline, tokio::net::lookup_host(seed)).await;
            let Ok(Ok(addresses)) = resolved else { return (seed.clone(), SeedAnswer::UnknownName) };
            let is_own = addresses.into_iter().all(|address| is_own_listener(address, node.listen));
            let config =
                ClientConfig { seeds: vec![seed.clone()], cluster: node.cluster_id, ..client.clone() };
            let answer = match async { Client::new(config)?.nodes().await }.await {
                Ok(nodes) => member_answer(node, seed, &nodes),
                Err(DiscoveryError::Unreachable(_)) if is_own && !is_running => SeedAnswer::Stopped,
                Err(DiscoveryError::Unreachable(failures)) => {
                    SeedAnswer::Unreachable(failures.first().cause.to_string())
                }
                Err(error) => SeedAnswer::Refused(error.to_string()),
            };
            (seed.clone(), answer)
        };
        Self(join_all(node.join.iter().map(ask)).await)
    }

    /// Returns the seeds that belong to a cluster.
    pub(super) fn members(&self) -> Vec<String> {
        let members = self.0.iter().filter(|(_, answer)| matches!(answer, SeedAnswer::Member(_)));
        members.map(|(seed, _)| seed.clone()).collect()
    }

    /// `None` for a node without seeds.
    pub(super) fn finding(&self, node: &Config) -> Option<Finding> {
        let (mut clusters, mut members, mut refused, mut silent) = (BTreeSet::new(), vec![], vec![], vec![]);
        for (seed, answer) in &self.0 {
            match answer {
                SeedAnswer::Member(cluster) => {
                    clusters.insert(cluster);
                    members.push(format!("{seed} in {cluster}"));
                }
                SeedAnswer::Stopped => {}
                SeedAnswer::UnknownName => silent.push(format!("{seed} (the name does not resolve)")),
                SeedAnswer::Unreachable(problem) => silent.push(format!("{seed} ({problem})")),
                SeedAnswer::Refused(problem) => refused.push(problem.clone()),
            }
        }
        let is_remote = |seed: &String| seed.parse().is_ok_and(|seed: SocketAddr| !seed.ip().is_loopback());
        let answering = format!("{} of {} seeds answer", members.len(), self.0.len());
        let finding = if node.listen.ip().is_loopback() && node.join.iter().any(is_remote) {
            let message = format!("the node listens on {}, which the seeds cannot reach", node.listen);
            Finding::error("seeds", message, "set --listen and --data-listen to an address of this host")
        } else if let Some(refused) = list(refused) {
            Finding::error(
                "seeds",
                refused,
                "correct --join, --cluster-id, --cluster-name, or the certificates of --tls-dir",
            )
        } else if clusters.len() > 1 {
            let message = format!("the seeds belong to different clusters: {}", list(members)?);
            let fix = "keep only nodes of one cluster in --join. To move a node that formed a cluster alone, delete \
                       its data folder and start it with --join";
            Finding::error("seeds", message, fix)
        } else if let Some(silent) = list(silent) {
            let message = format!("{answering}; no answer from {silent}");
            let fix = "start these nodes, and check DNS, the firewall, and that all nodes or none use TLS; remove \
                       former nodes from --join";
            // With --expect, the nodes of a new cluster wait for each other.
            match members.is_empty() && node.expected_nodes.is_none() {
                true => Finding::error("seeds", message, fix),
                false => Finding::warning("seeds", message, fix),
            }
        } else {
            Finding::ok("seeds", answering)
        };
        (!self.0.is_empty()).then_some(finding)
    }
}

fn member_answer(node: &Config, seed: &str, listed: &v1::ListNodesResponse) -> SeedAnswer {
    let found = &listed.cluster_name;
    match &node.cluster_name {
        Some(wanted) if wanted.as_str() != found => {
            SeedAnswer::Refused(format!("{seed} belongs to the cluster {found}, not to {wanted}"))
        }
        _ => SeedAnswer::Member(format!("{} ({found})", hex::encode(&listed.cluster_id))),
    }
}

fn is_own_listener(address: SocketAddr, listen: SocketAddr) -> bool {
    let is_covered = listen.ip().is_unspecified() && super::transport::is_local(address.ip());
    address.port() == listen.port() && (address.ip() == listen.ip() || is_covered)
}

#[cfg(test)]
mod tests {
    use super::super::finding::{Level, assert_only};
    use super::super::test_config;
    use super::SeedAnswer::{Member, Refused, Stopped, UnknownName, Unreachable};
    use super::*;

    #[test]
    fn seeds_must_lead_to_one_cluster() {
        let (member, dead) = (|id: &str| Member(id.into()), || Unreachable("refused".into()));
        for (answers, flags, level, text) in [
            ([member("1"), member("1")], "", Level::Ok, "2 of 2"),
            ([Stopped, member("1")], "", Level::Ok, "1 of 2"),
            ([member("1"), dead()], "", Level::Warning, "no answer from b:7400 (refused)"),
            ([UnknownName, dead()], "", Level::Error, "a:7400 (the name does not resolve)"),
            ([Stopped, dead()], "--expect 2 --join a:7400,b:7400", Level::Warning, "start these nodes"),
            ([member("1"), member("2")], "", Level::Error, "a:7400 in 1, b:7400 in 2"),
            ([member("1"), Refused("expired".into())], "", Level::Error, "expired"),
            ([member("1"), member("1")], "--join 10.0.0.1:7400", Level::Error, "listens on 127.0.0.1:7400"),
        ] {
            let facts = SeedFacts(["a:7400", "b:7400"].map(String::from).into_iter().zip(answers).collect());
            assert_only(facts.finding(&test_config(flags)), level, text);
        }
    }
}
