//! Resolves seeds and queries the nodes behind them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use futures::future::join_all;
use hearth_proto::limits::{SEED_CALL_VALID, SEED_TIMEOUT};
use hearth_proto::v1;
use hearth_proto::v1::discovery_client::DiscoveryClient;
use hearth_tls::Tls;
use tonic::Request;

use crate::raft::endpoint;

/// Pause between two rounds in which a member calls its seeds. A new node listens for these calls before it forms a
/// cluster, so a longer pause would delay the first start.
pub(crate) const SEED_CALL_INTERVAL: Duration = Duration::from_secs(2);

const _: () = assert!(
    2 * (SEED_CALL_INTERVAL.as_millis() + SEED_TIMEOUT.as_millis()) < SEED_CALL_VALID.as_millis(),
    "one lost call must not make a seed forget the cluster"
);

/// The response from one seed address.
#[derive(Debug)]
pub(crate) enum SeedReply {
    Node(Box<v1::IntroduceNodeResponse>),
    Failure(SeedFailure),
}

/// Why a seed gave no usable response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SeedFailure {
    /// The seed as configured, or one of its addresses.
    pub seed: String,
    /// The cause.
    pub detail: String,
}

impl fmt::Display for SeedFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.seed, self.detail)
    }
}

/// Resolves the seeds, and sends `request` to all their distinct addresses concurrently. Returns each address with its
/// response or failure, and each seed that cannot be resolved with its failure. Every call resolves the names again, because
/// their addresses may change.
pub(crate) async fn introduce_to(
    seeds: &[String],
    request: &v1::IntroduceNodeRequest,
    tls: Option<&Tls>,
) -> Vec<(String, SeedReply)> {
    let resolutions = join_all(seeds.iter().map(resolve)).await;
    let mut unresolved_seeds = Vec::new();
    let mut addresses_by_seed: Vec<Vec<String>> = Vec::new();
    for (seed, resolution) in seeds.iter().zip(resolutions) {
        match resolution {
            Ok(addresses) => addresses_by_seed.push(addresses),
            Err(detail) => unresolved_seeds.push((seed.clone(), failure(seed, &detail))),
        }
    }

    let distinct_addresses: BTreeSet<String> = addresses_by_seed.iter().flatten().cloned().collect();
    let calls = distinct_addresses.iter().map(|address| ask_in_time(address, request, tls));
    let answers = join_all(calls).await;
    let mut answers: BTreeMap<String, SeedReply> = distinct_addresses.into_iter().zip(answers).collect();

    for addresses in addresses_by_seed {
        drop_unused_family(&addresses, &mut answers);
    }
    unresolved_seeds.into_iter().chain(answers).collect()
}

/// Removes from `answers` the failures of one seed's `addresses` in an IP family (IPv4 or IPv6) in which none of them has
/// responded, if the seed has responded in the other family. A name often has addresses of both families although its node
/// listens on one, and such a seed must not count as silent.
fn drop_unused_family(addresses: &[String], answers: &mut BTreeMap<String, SeedReply>) {
    let (failed, answered): (Vec<&String>, Vec<&String>) =
        addresses.iter().partition(|address| matches!(answers.get(*address), Some(SeedReply::Failure(_))));
    if answered.is_empty() {
        return;
    }
    for address in failed {
        let is_family_used = answered.iter().any(|other| is_ipv6(other) == is_ipv6(address));
        if !is_family_used {
            answers.remove(address);
        }
    }
}

/// Whether an address of the form `ip:port` is an IPv6 address, which is written in brackets.
fn is_ipv6(address: &str) -> bool {
    address.starts_with('[')
}

/// Returns the addresses of a seed, as `ip:port`.
pub(crate) async fn resolve(seed: &String) -> Result<Vec<String>, String> {
    #[cfg(feature = "sim")]
    if crate::environment::sim_hooks::is_installed() {
        return Ok(vec![seed.clone()]);
    }
    let addresses: Vec<String> = match tokio::time::timeout(SEED_TIMEOUT, tokio::net::lookup_host(seed)).await
    {
        Ok(Ok(addresses)) => addresses.map(|address| address.to_string()).collect(),
        Ok(Err(error)) => return Err(format!("the name cannot be resolved ({error})")),
        Err(_elapsed) => return Err("the name is not resolved in time".into()),
    };
    if addresses.is_empty() {
        return Err("the name has no address".into());
    }
    Ok(addresses)
}

/// Sends the request to one address, and waits at most [`SEED_TIMEOUT`] for the response.
async fn ask_in_time(address: &str, request: &v1::IntroduceNodeRequest, tls: Option<&Tls>) -> SeedReply {
    match tokio::time::timeout(SEED_TIMEOUT, ask(address, request.clone(), tls)).await {
        Ok(answer) => answer,
        Err(_elapsed) => failure(address, "it does not respond"),
    }
}

/// Sends the request to one address, over a new connection.
async fn ask(address: &str, request: v1::IntroduceNodeRequest, tls: Option<&Tls>) -> SeedReply {
    let endpoint = match endpoint(address) {
        Ok(endpoint) => endpoint,
        Err(error) => return failure(address, &error.to_string()),
    };
    let channel = match hearth_tls::connect_grpc(&endpoint, tls).await {
        Ok(channel) => channel,
        Err(error) => return failure(address, &describe_cause(&error)),
    };
    match DiscoveryClient::new(channel).introduce_node(Request::new(request)).await {
        Ok(response) => SeedReply::Node(Box::new(response.into_inner())),
        Err(status) => failure(address, status.message()),
    }
}

/// The message of a connection error's source, or the error's own message if it has no source.
pub(super) fn describe_cause(error: &dyn std::error::Error) -> String {
    match error.source() {
        Some(source) => source.to_string(),
        None => error.to_string(),
    }
}

fn failure(address: &str, detail: &str) -> SeedReply {
    SeedReply::Failure(SeedFailure { seed: address.to_owned(), detail: detail.to_owned() })
}
