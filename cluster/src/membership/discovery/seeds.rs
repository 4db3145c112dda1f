//! Resolves seeds and asks the nodes behind them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use hearth_proto::v1;
use hearth_proto::v1::discovery_client::DiscoveryClient;
use hearth_tls::Tls;
use tonic::Request;

use crate::raft::endpoint;

/// Pause between two rounds in which a member calls its seeds.
pub(crate) const SEED_CALL_INTERVAL: Duration = Duration::from_secs(2);
/// How long such a call shows that its cluster exists. The time covers two rounds with silent seeds.
pub(crate) const SEED_CALL_VALID: Duration = Duration::from_secs(10);
/// Timeout of resolving one seed, and of asking one address.
const SEED_TIMEOUT: Duration = Duration::from_secs(2);

/// What one address of a seed answered.
#[derive(Debug)]
pub(crate) enum Answer {
    Node(Box<v1::IntroduceNodeResponse>),
    Failure(SeedFailure),
}

/// Why a seed gave no usable answer.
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

/// Resolves the seeds again, and sends `request` to each distinct address at the same time. Returns one answer for each
/// address, and one for each seed without an address.
pub(crate) async fn introduce_to(
    seeds: &[String],
    request: &v1::IntroduceNodeRequest,
    tls: Option<&Tls>,
) -> Vec<(String, Answer)> {
    let mut unresolved = Vec::new();
    let mut resolved: Vec<Vec<String>> = Vec::new();
    for (seed, addresses) in seeds.iter().zip(futures::future::join_all(seeds.iter().map(resolve)).await) {
        match addresses {
            Ok(addresses) => resolved.push(addresses),
            Err(detail) => unresolved.push((seed.clone(), failure(seed, &detail))),
        }
    }
    let addresses: BTreeSet<String> = resolved.iter().flatten().cloned().collect();
    let asked = addresses.into_iter().map(async |address| {
        let answer = tokio::time::timeout(SEED_TIMEOUT, ask(&address, request.clone(), tls)).await;
        let answer = answer.unwrap_or_else(|_| failure(&address, "it does not answer"));
        (address, answer)
    });
    let mut answers: BTreeMap<String, Answer> = futures::future::join_all(asked).await.into_iter().collect();
    for addresses in resolved {
        drop_unused_family(&addresses, &mut answers);
    }
    unresolved.into_iter().chain(answers).collect()
}

/// Drops the failures of a seed's IPv6 addresses if all that answered are IPv4, and the other way round. A name often has
/// addresses of both families although its node listens on one.
fn drop_unused_family(addresses: &[String], answers: &mut BTreeMap<String, Answer>) {
    let is_v6 = |address: &String| address.starts_with('[');
    let fails = |address: &String| matches!(answers.get(address), Some(Answer::Failure(_)));
    let (failed, answered): (Vec<&String>, Vec<&String>) =
        addresses.iter().partition(|address| fails(address));
    for address in failed {
        if !answered.is_empty() && answered.iter().all(|other| is_v6(other) != is_v6(address)) {
            answers.remove(address);
        }
    }
}

/// Returns the addresses of a seed, as `ip:port`.
async fn resolve(seed: &String) -> Result<Vec<String>, String> {
    #[cfg(feature = "sim")]
    if crate::environment::sim_hooks::is_installed() {
        return Ok(vec![seed.clone()]);
    }
    let resolved = tokio::time::timeout(SEED_TIMEOUT, tokio::net::lookup_host(seed)).await;
    let addresses: Vec<String> = resolved
        .map_err(|_| "the name is not resolved in time".to_owned())?
        .map_err(|error| format!("the name cannot be resolved ({error})"))?
        .map(|address| address.to_string())
        .collect();
    if addresses.is_empty() { Err("the name has no address".into()) } else { Ok(addresses) }
}

async fn ask(address: &str, request: v1::IntroduceNodeRequest, tls: Option<&Tls>) -> Answer {
    let endpoint = match endpoint(address) {
        Ok(endpoint) => endpoint,
        Err(error) => return failure(address, &error.to_string()),
    };
    let channel = match hearth_tls::connect_grpc(&endpoint, tls).await {
        Ok(channel) => channel,
        Err(error) => {
            let cause = std::error::Error::source(&error).map_or(error.to_string(), ToString::to_string);
            return failure(address, &cause);
        }
    };
    match DiscoveryClient::new(channel).introduce_node(Request::new(request)).await {
        Ok(response) => Answer::Node(Box::new(response.into_inner())),
        Err(status) => failure(address, status.message()),
    }
}

fn failure(address: &str, detail: &str) -> Answer {
    Answer::Failure(SeedFailure { seed: address.to_owned(), detail: detail.to_owned() })
}
