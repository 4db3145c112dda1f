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
use crate::world::world;

const CALL_TIMEOUT: Duration = Duration::from_millis(400);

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
    target: usize,
}

impl Caller {
    pub(super) fn new() -> Self {
        let node = |name: &str| {
            let endpoint =
                Endpoint::from_shared(format!("http://{name}")).expect("a host name is a valid address");
            let endpoint = endpoint
                .http2_keep_alive_interval(CALL_TIMEOUT)
                .keep_alive_timeout(CALL_TIMEOUT)
                .keep_alive_while_idle(true);
            let channel = connect(&endpoint);
            NodeClient {
                cluster: ClusterClient::new(channel.clone()),
                directory: DirectoryClient::new(channel.clone()),
                claims: ClaimsClient::new(channel.clone()),
                retention: RetentionClient::new(channel),
            }
        };
        Self { nodes: world().machines.iter().map(|machine| node(&machine.name)).collect(), target: 0 }
    }

    /// Returns the index of a random node.
    pub(super) fn choose_node(&self) -> usize {
        world().rng().index(self.nodes.len())
    }

    /// Proposes a command until it is acknowledged. It may be committed more than once.
    pub(super) async fn propose(&mut self, group: GroupId, command: &v1::Command) -> (u64, Kind) {
        loop {
            let request = v1::ProposeCommandRequest {
                epoch: vec![0xc5; 16].into(),
                group_id: group.0,
                command: Some(command.clone()),
            };
            let answer =
                call_with_timeout(self.nodes[self.target].cluster.propose_command(Request::new(request)))
                    .await;
            let hint = match answer.and_then(|answer| answer.result) {
                // A refusal without a log entry, as before the cluster exists, is not an outcome.
                Some(Answer::Applied(applied)) if applied.log_index > 0 => {
                    if let Some(kind) = applied.outcome.and_then(|outcome| outcome.kind) {
                        return (applied.log_index, kind);
                    }
                    String::new()
                }
                Some(Answer::NotLeader(other) | Answer::Unknown(other)) => other.leader_address,
                Some(Answer::Applied(_)) | None => String::new(),
            };
            let name = hint.split(':').next().unwrap_or_default();
            let hinted = world().machines.iter().position(|machine| machine.name == name);
            let pause = {
                let mut rng = world().rng();
                self.target = match hinted {
                    // The hint may be out of date for a long time.
                    Some(leader) if leader != self.target && rng.chance(80) => leader,
                    _ => rng.index(self.nodes.len()),
                };
                rng.between(5, 50)
            };
            tokio::time::sleep(Duration::from_millis(pause)).await;
        }
    }
}

/// Returns the response, or `None` after an error or a timeout.
pub(super) async fn call_with_timeout<T>(
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Option<T> {
    let answer = tokio::time::timeout(CALL_TIMEOUT, call).await.ok()?;
    answer.ok().map(Response::into_inner)
}

pub(super) async fn pause(low_ms: u64, high_ms: u64) {
    let pause = world().rng().between(low_ms, high_ms);
    tokio::time::sleep(Duration::from_millis(pause)).await;
}
