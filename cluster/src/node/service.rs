//! gRPC services for other nodes: joining, proposals, read indexes, heartbeats, and the calls of storage nodes.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::stream::BoxStream;
use hearth_proto::limits::GRPC_MESSAGE_BYTES_MAX;
use hearth_proto::v1::announce_server::AnnounceServer;
use hearth_proto::v1::cluster_server::{Cluster as ClusterRpc, ClusterServer};
use hearth_proto::v1::command::Body;
use hearth_proto::v1::discovery_server::DiscoveryServer;
use hearth_proto::v1::outcome::Kind;
use hearth_proto::v1::raft_server::RaftServer;
use hearth_proto::{GroupId, Incarnation, NodeId, v1};
use prost::Message;
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming};
use v1::join_cluster_response::Result as JoinReply;
use v1::read_index_response::Result as ReadIndexReply;
use v1::send_heartbeat_response::Result as HeartbeatReply;

use super::LocalNode;
use super::operations::versions::outdated_build;
use super::proposals::not_leader;
use crate::config::{GRPC_CONNECTION_WINDOW_BYTES, GRPC_STREAM_WINDOW_BYTES, PROPOSE_ATTEMPT_MS};
use crate::error::ProposeError;
use crate::raft::{Group, RaftService, ReadIndexResult, check_epoch};
use crate::state::command::COMMAND_BYTES_MAX;
use crate::state::{State, command};

/// Largest frame of a gRPC connection.
const GRPC_FRAME_BYTES_MAX: u32 = 1 << 20;
/// How far the incarnation of a node may be ahead of the state that this leader has applied.
const INCARNATION_LEAD_MAX: u64 = 1_000;
/// gRPC calls that one connection may have open.
const GRPC_STREAMS_MAX: u32 = 1_024;

/// Serves [`ClusterRpc`] for one member.
#[derive(Clone, Debug)]
pub(super) struct ClusterService {
    pub(super) node: Arc<LocalNode>,
}

#[tonic::async_trait]
impl ClusterRpc for ClusterService {
    async fn join_cluster(
        &self,
        request: Request<v1::JoinClusterRequest>,
    ) -> Result<Response<v1::JoinClusterResponse>, Status> {
        let request = request.into_inner();
        let own = self.node.cluster_id();
        let respond = |result| {
            let cluster_id = own.0.to_vec().into();
            let epoch = self.node.epoch().0.to_vec().into();
            Ok(Response::new(v1::JoinClusterResponse { cluster_id, result, epoch }))
        };
        if !request.expected_cluster_id.is_empty() && request.expected_cluster_id[..] != own.0 {
            // The response contains only the cluster id. The joining node compares it with its own and reports both.
            return respond(None);
        }
        if let Some(reason) = self.node.suspension() {
            return Err(Status::unavailable(reason));
        }
        let deadline = Instant::now() + Duration::from_millis(PROPOSE_ATTEMPT_MS);
        let finalized = self.node.newest_finalized_version(deadline).await;
        let finalized = finalized.map_err(|error| Status::unavailable(error.to_string()))?;
        if let Some(detail) = outdated_build(request.command_version, finalized) {
            return respond(Some(JoinReply::Refused(v1::CommandRefused { reason: 0, detail })));
        }
        let admit = command::new(Body::AdmitNode(v1::AdmitNode {
            node_uuid: request.node_uuid,
            name: request.name,
            control_address: request.control_address,
            data_address: request.data_address,
            zone: request.zone,
            storage_only: request.storage_only,
        }));
        match self.node.propose(GroupId::CONTROL, admit, deadline).await {
            Ok((_, Kind::Admitted(admitted))) => respond(Some(JoinReply::NodeId(admitted.node_id))),
            Ok(_) => Err(Status::internal("the admission returned the outcome of another command")),
            Err(ProposeError::Refused { reason: v1::RefusalReason::Limit, detail }) => {
                Err(Status::unavailable(detail))
            }
            Err(ProposeError::Refused { reason, detail }) => {
                respond(Some(JoinReply::Refused(v1::CommandRefused { reason: reason.into(), detail })))
            }
            Err(error) => Err(Status::unavailable(error.to_string())),
        }
    }

    async fn propose_command(
        &self,
        request: Request<v1::ProposeCommandRequest>,
    ) -> Result<Response<v1::ProposeCommandResponse>, Status> {
        let request = request.into_inner();
        let group = &self.node.called_group(&request.epoch, request.group_id)?;
        let command =
            request.command.ok_or_else(|| Status::invalid_argument("the request has no command"))?;
        let size = command.encoded_len();
        if size > COMMAND_BYTES_MAX {
            let detail = format!("a command of {size} bytes is over the limit of {COMMAND_BYTES_MAX}");
            return Err(Status::invalid_argument(detail));
        }
        self.node.check_peer_command(group, &command).await?;
        Ok(Response::new(self.node.propose_for_peer(group, command).await))
    }

    type ProposeCommandsInOrderStream = BoxStream<'static, Result<v1::ProposeCommandResponse, Status>>;

    async fn propose_commands_in_order(
        &self,
        request: Request<Streaming<v1::OrderedProposal>>,
    ) -> Result<Response<Self::ProposeCommandsInOrderStream>, Status> {
        Ok(Response::new(self.node.propose_in_order(request.into_inner())))
    }

    async fn read_index(
        &self,
        request: Request<v1::ReadIndexRequest>,
    ) -> Result<Response<v1::ReadIndexResponse>, Status> {
        let request = request.into_inner();
        let group = &self.node.called_group(&request.epoch, request.group_id)?;
        let result = match group.read_index(Duration::from_millis(PROPOSE_ATTEMPT_MS)).await {
            ReadIndexResult::Index(index) => ReadIndexReply::LogIndex(index.0),
            ReadIndexResult::NotLeader(leader) => ReadIndexReply::NotLeader(not_leader(leader)),
            ReadIndexResult::NoQuorum => {
                let unreachable = self.node.unreachable_voters(group);
                return Err(Status::unavailable(format!(
                    "no quorum confirmed that this node leads{unreachable}"
                )));
            }
            ReadIndexResult::Stopped => {
                return Err(Status::unavailable("the group has stopped on this node"));
            }
        };
        Ok(Response::new(v1::ReadIndexResponse { result: Some(result) }))
    }

    type FollowControlStream = BoxStream<'static, Result<v1::ControlUpdate, Status>>;

    async fn follow_control(
        &self,
        request: Request<v1::FollowControlRequest>,
    ) -> Result<Response<Self::FollowControlStream>, Status> {
        self.node.relay_control(request.get_ref()).map(Response::new)
    }

    async fn query_directory(
        &self,
        request: Request<v1::QueryDirectoryRequest>,
    ) -> Result<Response<v1::QueryDirectoryResponse>, Status> {
        check_epoch(self.node.epoch(), &request.get_ref().epoch)?;
        // Boxed, because the future is large and most queries do not wait.
        let answer =
            self.node.stopping.run_until_cancelled(Box::pin(self.node.answer_query(request.into_inner())));
        answer.await.unwrap_or_else(|| Err(Status::unavailable("the node is stopping"))).map(Response::new)
    }

    type AdmitResyncStream = BoxStream<'static, Result<v1::AdmitResyncResponse, Status>>;

    async fn admit_resync(
        &self,
        request: Request<v1::AdmitResyncRequest>,
    ) -> Result<Response<Self::AdmitResyncStream>, Status> {
        let request = request.into_inner();
        let group = self.node.called_group(&request.epoch, request.group_id)?;
        Ok(Response::new(self.node.admit_resync(&group)))
    }

    async fn send_heartbeat(
        &self,
        request: Request<v1::SendHeartbeatRequest>,
    ) -> Result<Response<v1::SendHeartbeatResponse>, Status> {
        check_epoch(self.node.epoch(), &request.get_ref().epoch)?;
        let result = self.node.handle_heartbeat(request.get_ref());
        Ok(Response::new(v1::SendHeartbeatResponse { result: Some(result) }))
    }
}

impl LocalNode {
    pub(crate) fn services(self: &Arc<Self>) -> Routes {
        let groups = self.running_groups.subscribe();
        let raft = RaftService::new(self.peers.clone(), self.node_id(), groups, self.stopping.clone());
        let raft = RaftServer::new(raft)
            .max_decoding_message_size(GRPC_MESSAGE_BYTES_MAX)
            .max_encoding_message_size(GRPC_MESSAGE_BYTES_MAX);
        let service = ClusterService { node: self.clone() };
        let cluster = ClusterServer::new(service.clone()).max_decoding_message_size(GRPC_MESSAGE_BYTES_MAX);
        let announce = AnnounceServer::new(service.clone());
        Routes::new(raft)
            .add_service(cluster)
            .add_service(announce)
            .add_service(DiscoveryServer::new(service))
    }

    /// The group that a call of another member names.
    pub(super) fn called_group(&self, epoch: &[u8], group_id: u32) -> Result<Arc<Group>, Status> {
        check_epoch(self.epoch(), epoch)?;
        self.group(GroupId(group_id)).ok_or_else(|| Status::not_found("this node does not have the group"))
    }

    /// Records a heartbeat if this node is the control leader. Otherwise returns the leader that it knows.
    pub(crate) fn handle_heartbeat(&self, heartbeat: &v1::SendHeartbeatRequest) -> HeartbeatReply {
        let control = &self.control;
        let Some(term) = control.leading_term() else {
            return HeartbeatReply::NotLeader(not_leader(self.known_leader(control)));
        };
        let (id, incarnation) = (NodeId(heartbeat.node_id), Incarnation(heartbeat.incarnation));
        let replicated = self.control_state();
        let State::Control(state) = &replicated.state else {
            return HeartbeatReply::RegisterAgain(v1::RegisterAgain {});
        };
        let Some(known) = state.node(id) else { return HeartbeatReply::RegisterAgain(v1::RegisterAgain {}) };
        if known.state() == v1::NodeState::Removed {
            // A removed node is notified only after it has lost all its votes, because until then a group may need it.
            let votes = self.all_groups().any(|group| group.members().0.contains(&id));
            return match votes {
                true => HeartbeatReply::RegisterAgain(v1::RegisterAgain {}),
                false => HeartbeatReply::Removed(v1::NodeRemoved {}),
            };
        }
        let registered = known.incarnation;
        if registered > incarnation.0 && known.boot_id != heartbeat.boot_id {
            return HeartbeatReply::Superseded(v1::NodeSuperseded { incarnation: registered });
        }
        // A slightly newer incarnation than the registered one was committed, and this leader will apply it.
        let is_ahead = (1..=INCARNATION_LEAD_MAX).contains(&incarnation.0.saturating_sub(registered));
        if is_ahead || state.serving_incarnation(id) == Some(incarnation) {
            let now = Instant::now();
            self.failure_detector.record_heartbeat(term, id, incarnation, now);
            if !heartbeat.preceding_member.is_empty() {
                self.other_clusters.reported.set(&heartbeat.preceding_member);
            }
            let preceding_member = self.other_clusters.reported.current().unwrap_or_default();
            if heartbeat.lacks_descriptors {
                self.reported_exhaustion.set(&known.name);
            }
            let exhausted_node = self.reported_exhaustion.current().unwrap_or_default();
            return HeartbeatReply::Ack(v1::HeartbeatAck { preceding_member, exhausted_node });
        }
        HeartbeatReply::RegisterAgain(v1::RegisterAgain {})
    }
}

/// Returns a gRPC server for [`Cluster::services`](crate::Cluster::services) and the other services of the node. Its
/// windows and frames are large enough for log entries, and its keep-alive closes connections that a partition has cut.
pub fn grpc_server() -> tonic::transport::Server {
    tonic::transport::Server::builder()
        .http2_keepalive_interval(Some(Duration::from_secs(5)))
        .http2_keepalive_timeout(Some(Duration::from_secs(5)))
        .max_concurrent_streams(Some(GRPC_STREAMS_MAX))
        .initial_connection_window_size(Some(GRPC_CONNECTION_WINDOW_BYTES))
        .initial_stream_window_size(Some(GRPC_STREAM_WINDOW_BYTES))
        .max_frame_size(Some(GRPC_FRAME_BYTES_MAX))
}
