//! gRPC clients of the simulated nodes. Every call has a timeout, because the network does not retransmit lost packets.

use std::time::Duration;

use hearth_proto::v1::claims_client::ClaimsClient;
use hearth_proto::v1::cluster_client::ClusterClient;
use hearth_proto::v1::directory_client::DirectoryClient;
use hearth_proto::v1::outcome::Kind;
use hearth_proto::v1::propose_command_response::Result as Answer;
use hearth_proto::v1::retention_client::RetentionClient;
use hearth_proto::{GroupId, v1};
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Response, Status};

use crate::world::network::connect;
use crate::world::services::DEADLINE;
use crate::world::{FIRST_CLUSTER_BYTE, world};

/// Timeout for a call, and the interval and timeout for the keep-alive pings that detect a broken connection.
const CALL_TIMEOUT: Duration = Duration::from_millis(400);
const _: () = assert!(
    DEADLINE.as_millis() < CALL_TIMEOUT.as_millis(),
    "a client must receive the answer that a node gives at its deadline"
);

/// The gRPC clients of one node.
pub(super) struct NodeClient {
    cluster: ClusterClient<Channel>,
    pub(super) directory: DirectoryClient<Channel>,
    pub(super) claims: ClaimsClient<Channel>,
    pub(super) retention: RetentionClient<Channel>,
}

/// A client's connections to all nodes.
pub(super) struct Caller {
    pub(super) nodes: Vec<NodeClient>,
    /// Index of the node that receives the next proposal.
    target: usize,
}

/// The log entry of an acknowledged command.
pub(super) struct CommittedCommand {
    pub(super) index: u64,
    pub(super) outcome: Kind,
}

impl NodeClient {
    /// Creates the clients of the node on `host`. They share one connection, which opens at the first call.
    fn new(host: &str) -> Self {
        let endpoint = Endpoint::from_shared(format!("http://{host}"))
            .expect("a host name is a valid address")
            .http2_keep_alive_interval(CALL_TIMEOUT)
            .keep_alive_timeout(CALL_TIMEOUT)
            .keep_alive_while_idle(true);
        let channel = connect(&endpoint);
        Self {
            cluster: ClusterClient::new(channel.clone()),
            directory: DirectoryClient::new(channel.clone()),
            claims: ClaimsClient::new(channel.clone()),
            retention: RetentionClient::new(channel),
        }
    }
}

impl Caller {
    pub(super) fn new() -> Self {
        let nodes = world().machines.iter().map(|machine| NodeClient::new(&machine.name)).collect();
        Self { nodes, target: 0 }
    }

    /// Returns the index of a random node.
    pub(super) fn choose_node(&self) -> usize {
        world().rng().index(self.nodes.len())
    }

    /// Proposes a command to successive nodes, mostly following their leader hints, until a node acknowledges it. Returns the
    /// index and outcome of its log entry. The command may be committed more than once, because an attempt without a response
    /// is retried.
    pub(super) async fn propose(&mut self, group: GroupId, command: &v1::Command) -> CommittedCommand {
        loop {
            let request = Request::new(v1::ProposeCommandRequest {
                epoch: vec![FIRST_CLUSTER_BYTE; 16].into(),
                group_id: group.0,
                command: Some(command.clone()),
            });
            let response = call_with_timeout(self.nodes[self.target].cluster.propose_command(request)).await;

            let hinted_leader = match response.and_then(|response| response.result) {
                // A refusal without a log entry, as before the cluster exists, is not an outcome.
                Some(Answer::Applied(applied)) if applied.log_index > 0 => {
                    if let Some(outcome) = applied.outcome.and_then(|outcome| outcome.kind) {
                        return CommittedCommand { index: applied.log_index, outcome };
                    }
                    None
                }
                Some(Answer::NotLeader(hint) | Answer::Unknown(hint)) => find_machine(&hint.leader_address),
                Some(Answer::Applied(_)) | None => None,
            };
            self.target = match hinted_leader {
                // Sometimes ignore the hint, because it may be out of date for a long time.
                Some(leader) if leader != self.target && world().rng().chance(80) => leader,
                _ => self.choose_node(),
            };
            sleep_between_ms(5, 50).await;
        }
    }
}

/// Returns the index of the machine with the host name of `address`.
fn find_machine(address: &str) -> Option<usize> {
    let host = address.split(':').next()?;
    world().machines.iter().position(|machine| machine.name == host)
}

/// Awaits a gRPC call for at most [`CALL_TIMEOUT`]. Returns its response, or `None` after an error or a timeout.
pub(super) async fn call_with_timeout<T>(
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Option<T> {
    let answer = tokio::time::timeout(CALL_TIMEOUT, call).await.ok()?;
    answer.ok().map(Response::into_inner)
}

/// Sleeps for a random time from `low_ms` to `high_ms`.
pub(super) async fn sleep_between_ms(low_ms: u64, high_ms: u64) {
    let pause_ms = world().rng().between(low_ms, high_ms);
    tokio::time::sleep(Duration::from_millis(pause_ms)).await;
}
