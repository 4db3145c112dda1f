//! Extreme values and floods for every call in the permission table, from every role, alongside normal traffic (INV-BOUND).
//!
//! The calls come from the table, and the gRPC request fields from the protobuf sources, so a new call or field is attacked
//! without a change here. HTTP request bodies are listed in `requests.rs`, and the block port's frames in `frames.rs`.
//!
//! The attacker does not have the cluster epoch, so the Raft calls reject its messages at their first check. The
//! `hearth-cluster` tests forge such messages.

mod caller;
mod frames;
mod requests;
mod schema;

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use futures::future::{LocalBoxFuture, join_all};
use hearth_client::Client;
use hearth_harness::blocks::{chain, put_all};
use hearth_proto::router::{PromptTokens, ReportEngineRequest};
use hearth_proto::{AckLevel, hex};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use self::caller::{CallOutcome, HostileCaller};
use self::requests::{KnownIds, MODEL, extremes, http_body, http_parameters};
use self::schema::request_type;
use super::connection::ListenerAddress;
use super::target::{Encryption, TargetNode, TargetPort, eventually};
use super::tenants::{ModestTenant, create_namespaces};

/// The table of permissions. The page is generated from the table in `hearth-server`, which is slow to compile.
const PERMISSIONS: &str = include_str!("../../../../docs/reference/permissions.md");
/// The roles that attack.
const ROLES: [&str; 8] = [
    "node",
    "operator",
    "router",
    "router/greedy",
    "reader",
    "namespace/default",
    "namespace/greedy",
    NO_ROLE,
];
/// The column of each of the [`ROLES`] in the table of permissions. All namespaces share one.
const ROLE_COLUMNS: [usize; ROLES.len()] = [0, 1, 2, 3, 4, 5, 5, 6];
/// Stands for a caller without a certificate.
const NO_ROLE: &str = "none";
/// Connections of each role to each port, and thus its concurrent requests.
const CONNECTIONS: usize = 8;
/// Pause between two normal operations. Each of them transfers megabytes.
const OPERATION_PAUSE: Duration = Duration::from_millis(200);

/// The responses to the attacks on all calls, and the concurrent normal traffic.
#[derive(Debug, Clone)]
pub struct CallAttackResult {
    /// One entry for each call and role.
    pub floods: Vec<FloodResult>,
    /// Number of normal operations.
    pub operations: u64,
    /// Number of normal operations that have failed.
    pub failed: u64,
}

/// The responses to one role's requests to one call.
#[derive(Debug, Clone)]
pub struct FloodResult {
    /// The path of the call.
    pub call: &'static str,
    /// The role in the attacker's certificate.
    pub role: &'static str,
    /// Whether the table allows the call for this role.
    pub is_allowed: bool,
    /// Requests that were sent.
    pub requests: usize,
    /// Requests to which the call's handler responded, including with an error.
    pub reached: usize,
    /// Requests that have succeeded.
    pub accepted: usize,
    /// Time for all requests.
    pub elapsed: Duration,
}

/// Starts a node with TLS, and attacks each call with each role. A role that may use a call sends all extreme requests,
/// and repeats them until it has sent `flood_requests`.
///
/// # Errors
/// The node does not start, panics, returns wrong bytes, or does not serve its clients after the attacks.
pub fn run(flood_requests: usize) -> LocalBoxFuture<'static, anyhow::Result<CallAttackResult>> {
    // Boxed, so that the future is compiled here once, and not again in each binary that awaits it.
    Box::pin(attack_node(flood_requests))
}

async fn attack_node(flood_requests: usize) -> anyhow::Result<CallAttackResult> {
    let node = TargetNode::start(Encryption::Tls).await?;
    let operator = Client::new(node.client_config("operator")?)?;
    create_namespaces(&node, &operator).await?;
    let mut traffic = NormalTraffic::start(&node).await?;

    let ids = KnownIds {
        cluster_id: hex::encode(&operator.admin().nodes().await?.cluster_id),
        stored_key: put_block(&node).await?,
    };
    let mut attackers = Vec::new();
    for role in ROLES {
        attackers.push(RoleAttacker::new(&node, role)?);
    }

    // On the block port, each other role has the rights of one of these, or none.
    let mut block_ports = Vec::new();
    for role in ["node", "namespace/greedy"] {
        block_ports.push(node.address(TargetPort::Blocks, node.certificate(role)?));
    }

    let done = CancellationToken::new();
    let attacks = async {
        let extreme_frames = join_all(block_ports.iter().map(frames::send_extremes));
        let (floods, _) = tokio::join!(attack_calls(&mut attackers, &ids, flood_requests), extreme_frames);
        done.cancel();
        floods
    };
    let (floods, served) = tokio::join!(attacks, traffic.repeat(&done));
    check_log(&node)?;
    served?;
    let result = CallAttackResult { floods, operations: traffic.operations, failed: traffic.failed };

    // The status computes the findings and the charts from all that callers have reported.
    let mut viewer = HostileCaller::new(node.address(TargetPort::Http, node.certificate("reader")?));
    let status = viewer.call("/console/status", &Value::Null, 0).await;
    let is_serving = eventually(async || traffic.operate().await).await?;
    check_log(&node)?;
    ensure!(
        status == CallOutcome::Accepted,
        "the console fails after the attacks: {}",
        node.process.log_tail()
    );
    ensure!(is_serving, "the node does not serve after the attacks: {}", node.process.log_tail());
    Ok(result)
}

/// Puts the same block into the namespace of each attacker, and returns its key in hexadecimal digits.
async fn put_block(node: &TargetNode) -> anyhow::Result<String> {
    let chain = chain(0, 1);
    for role in ["namespace/default", "namespace/greedy"] {
        put_all(&Client::new(node.client_config(role)?)?, &chain, 1, AckLevel::Host).await?;
    }
    let key = chain.keys().first().copied().context("the chain has a block")?;
    Ok(hex::encode(&key.0))
}

/// Fails if the node has panicked. The node survives most panics, so only its log shows them.
fn check_log(node: &TargetNode) -> anyhow::Result<()> {
    let log = node.process.read_log();
    if let Some(start) = log.find("panicked") {
        bail!("the node has {:.500}", &log[start..]);
    }
    Ok(())
}

/// Attacks the calls in the order of the table, each with one role after the other.
async fn attack_calls(
    attackers: &mut [RoleAttacker],
    ids: &KnownIds,
    flood_requests: usize,
) -> Vec<FloodResult> {
    let mut floods = Vec::new();
    for row in PERMISSIONS.lines().filter_map(|line| line.strip_prefix("| `")) {
        let (call, cells) = row.split_once("` |").expect("a row begins with its call");
        let plausible = match request_type(call) {
            Some(message) => ids.grpc_request(message),
            None => http_body(call).unwrap_or_else(http_parameters),
        };
        let mut requests = extremes(&plausible);
        requests.insert(0, plausible);
        if call.ends_with("/ReportEngine") {
            let events = json!({ "process": MODEL, "event_batches": ids.grpc_request("EventBatches") });
            requests.extend(extremes(&events));
        }

        let cells: Vec<&str> = cells.split('|').collect();
        for (attacker, column) in attackers.iter_mut().zip(ROLE_COLUMNS) {
            let is_allowed = cells[column].trim() == "yes";
            // The node refuses a role without reading the request, so a few requests are enough.
            let count = if is_allowed { flood_requests.max(requests.len()) } else { CONNECTIONS };
            let started_at = Instant::now();
            let outcomes = attacker.flood(call, &requests, count).await;
            floods.push(FloodResult {
                call,
                role: attacker.role,
                is_allowed,
                requests: outcomes.len(),
                reached: outcomes.iter().filter(|outcome| **outcome != CallOutcome::NotReached).count(),
                accepted: outcomes.iter().filter(|outcome| **outcome == CallOutcome::Accepted).count(),
                elapsed: started_at.elapsed(),
            });
        }
    }
    floods
}

/// The connections of one role.
struct RoleAttacker {
    role: &'static str,
    grpc: Vec<HostileCaller>,
    http: Vec<HostileCaller>,
}

impl RoleAttacker {
    fn new(node: &TargetNode, role: &'static str) -> anyhow::Result<Self> {
        let (grpc, http) = if role == NO_ROLE {
            let connector = node.anonymous_connector()?;
            let grpc = ListenerAddress::Anonymous(node.process.control_port, connector.clone());
            (grpc, ListenerAddress::Anonymous(node.process.http_port, connector))
        } else {
            let tls = node.certificate(role)?;
            (node.address(TargetPort::Grpc, tls.clone()), node.address(TargetPort::Http, tls))
        };
        let mut attacker = Self { role, grpc: Vec::new(), http: Vec::new() };
        for _ in 0..CONNECTIONS {
            attacker.grpc.push(HostileCaller::new(grpc.clone()));
            attacker.http.push(HostileCaller::new(http.clone()));
        }
        Ok(attacker)
    }

    /// Sends `count` of the `requests` in turn, on all connections concurrently. The first request is the plausible one. It
    /// also precedes and follows the flood, so that the extreme values and the later calls meet the state that it creates.
    async fn flood(&mut self, call: &str, requests: &[Value], count: usize) -> Vec<CallOutcome> {
        let callers = if request_type(call).is_some() { &mut self.grpc } else { &mut self.http };
        let mut outcomes = vec![callers[0].call(call, &requests[0], 0).await];

        let flood = SharedFlood { call, requests, count, next_number: AtomicUsize::new(0) };
        let sending = callers.iter_mut().map(|caller| flood.send_on(caller));
        outcomes.extend(join_all(sending).await.concat());

        outcomes.push(callers[0].call(call, &requests[0], 0).await);
        outcomes
    }
}

/// The requests that the connections of a role send together.
struct SharedFlood<'a> {
    call: &'a str,
    requests: &'a [Value],
    count: usize,
    next_number: AtomicUsize,
}

impl SharedFlood<'_> {
    /// Sends requests on one connection until none is left.
    async fn send_on(&self, caller: &mut HostileCaller) -> Vec<CallOutcome> {
        let mut outcomes = Vec::new();
        loop {
            let number = self.next_number.fetch_add(1, Ordering::Relaxed);
            if number >= self.count {
                return outcomes;
            }
            outcomes.push(caller.call(self.call, &self.requests[number % self.requests.len()], number).await);
        }
    }
}

/// A tenant that uses blocks, claims and pins, and an engine whose tokens are added to those of the attackers.
struct NormalTraffic {
    tenant: ModestTenant,
    engine: Client,
    operations: u64,
    failed: u64,
}

impl NormalTraffic {
    async fn start(node: &TargetNode) -> anyhow::Result<Self> {
        let tenant = ModestTenant::start(node.client_config("namespace/modest")?).await?;
        let engine = Client::new(node.client_config("namespace/default")?)?;
        Ok(Self { tenant, engine, operations: 0, failed: 0 })
    }

    /// Repeats the normal operation until `done` is cancelled, and counts the failures.
    async fn repeat(&mut self, done: &CancellationToken) -> anyhow::Result<()> {
        while !done.is_cancelled() {
            if !self.operate().await? {
                self.failed += 1;
            }
            tokio::time::sleep(OPERATION_PAUSE).await;
        }
        Ok(())
    }

    /// Sends a report of the engine, and performs an operation of the tenant. Returns whether both have succeeded.
    async fn operate(&mut self) -> anyhow::Result<bool> {
        self.operations += 1;
        let total = self.operations;
        let report = ReportEngineRequest {
            process: "normal".into(),
            // With a name, the engine is a worker for the placements of the attackers.
            instance: "normal".into(),
            models: vec![MODEL.into()],
            tokens: Some(PromptTokens {
                engine: total,
                hearth: total,
                computed: total,
                ..Default::default()
            }),
            ..Default::default()
        };
        let is_reported = self.engine.engines().report(report, None).await.is_ok();
        Ok(self.tenant.operate().await? && is_reported)
    }
}
