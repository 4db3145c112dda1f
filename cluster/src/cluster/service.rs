//! gRPC services for other nodes: joining, proposals, read indexes, heartbeats, probes, and storage node calls.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::stream::BoxStream;
use hearth_proto::limits::{GRPC_MESSAGE_BYTES_MAX, KEEP_ALIVE_INTERVAL, PROPOSE_ATTEMPT_MS};
use hearth_proto::v1::announce_server::{Announce, AnnounceServer};
use hearth_proto::v1::cluster_server::{Cluster as ClusterRpc, ClusterServer};
use hearth_proto::v1::command::Body;
use hearth_proto::v1::discovery_server::{Discovery, DiscoveryServer};
use hearth_proto::v1::outcome::Kind;
use hearth_proto::v1::raft_server::RaftServer;
use hearth_proto::{GroupId, v1};
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming};
use v1::join_cluster_response::Result as JoinReply;

use super::member::RunningMember;
use crate::config::{GRPC_CONNECTION_WINDOW_BYTES, GRPC_STREAM_WINDOW_BYTES};
use crate::error::ProposeError;
use crate::node::outdated_build;
use crate::raft::check_epoch;
use crate::roles::Role;
use crate::state::command;

/// Largest frame of a gRPC connection.
const GRPC_FRAME_BYTES_MAX: u32 = 1 << 20;
/// gRPC calls that one connection may have open.
const GRPC_STREAMS_MAX: u32 = 1_024;

/// Dispatches each call from another node to the component that handles it.
#[derive(Clone, Debug)]
struct ClusterService(Arc<RunningMember>);

/// Returns the gRPC services that other members call.
pub(super) fn routes(member: &Arc<RunningMember>) -> Routes {
    let raft = RaftServer::new(member.node.groups.service())
        .max_decoding_message_size(GRPC_MESSAGE_BYTES_MAX)
        .max_encoding_message_size(GRPC_MESSAGE_BYTES_MAX);
    let service = ClusterService(member.clone());
    let cluster = ClusterServer::new(service.clone()).max_decoding_message_size(GRPC_MESSAGE_BYTES_MAX);
    Routes::new(raft)
        .add_service(cluster)
        .add_service(AnnounceServer::new(service.clone()))
        .add_service(DiscoveryServer::new(service))
}

impl ClusterService {
    /// Proposes the admission of a new node to the control group, and returns the node's id or the cluster's refusal. An
    /// error status means that the node may try again, for example because there is no leader or this cluster is
    /// suspended.
    async fn admit(&self, request: v1::JoinClusterRequest) -> Result<JoinReply, Status> {
        let node = &self.0.node;
        if let Some(reason) = self.0.other_clusters.suspension() {
            return Err(Status::unavailable(reason));
        }

        let deadline = Instant::now() + Duration::from_millis(PROPOSE_ATTEMPT_MS);
        let finalized_version = match node.gate.newest_finalized_version(deadline).await {
            Ok(version) => version,
            Err(error) => return Err(Status::unavailable(error.to_string())),
        };
        if let Some(detail) = outdated_build(request.command_version, finalized_version) {
            let reason = v1::RefusalReason::Unspecified.into();
            return Ok(JoinReply::Refused(v1::CommandRefused { reason, detail }));
        }

        let admit = command::new(Body::AdmitNode(v1::AdmitNode {
            node_uuid: request.node_uuid,
            name: request.name,
            control_address: request.control_address,
            data_address: request.data_address,
            zone: request.zone,
            storage_only: request.storage_only,
        }));
        match node.proposer.propose(GroupId::CONTROL, admit, deadline).await {
            Ok((_, Kind::Admitted(admitted))) => Ok(JoinReply::NodeId(admitted.node_id)),
            Ok(_) => Err(Status::internal("the admission returned the outcome of another command")),
            // The new node retries after this status, but gives up after a refusal.
            Err(ProposeError::Refused { reason: v1::RefusalReason::Limit, detail }) => {
                Err(Status::unavailable(detail))
            }
            Err(ProposeError::Refused { reason, detail }) => {
                Ok(JoinReply::Refused(v1::CommandRefused { reason: reason.into(), detail }))
            }
            Err(error) => Err(Status::unavailable(error.to_string())),
        }
    }
}

impl ClusterRpc for ClusterService {
    /// Handles a new node's join request: returns the cluster identity and the admission result.
    async fn join_cluster(
        &self,
        request: Request<v1::JoinClusterRequest>,
    ) -> Result<Response<v1::JoinClusterResponse>, Status> {
        let request = request.into_inner();
        let node = &self.0.node;
        let cluster_id = node.config.cluster_id;
        let mut response = v1::JoinClusterResponse {
            cluster_id: cluster_id.0.to_vec().into(),
            epoch: node.peers.epoch_bytes(),
            cluster_name: node.config.cluster_name.to_string(),
            result: None,
        };

        // A node that expects another cluster receives only the cluster id. It compares the id with its own and reports both.
        let expected_id = &request.expected_cluster_id;
        if expected_id.is_empty() || expected_id[..] == cluster_id.0 {
            response.result = Some(self.admit(request).await?);
        }
        Ok(Response::new(response))
    }

    async fn propose_command(
        &self,
        request: Request<v1::ProposeCommandRequest>,
    ) -> Result<Response<v1::ProposeCommandResponse>, Status> {
        self.0.peer_proposals.propose(request.into_inner()).await.map(Response::new)
    }

    type ProposeCommandsInOrderStream = BoxStream<'static, Result<v1::ProposeCommandResponse, Status>>;

    async fn propose_commands_in_order(
        &self,
        request: Request<Streaming<v1::OrderedProposal>>,
    ) -> Result<Response<Self::ProposeCommandsInOrderStream>, Status> {
        Ok(Response::new(self.0.peer_proposals.propose_in_order(request.into_inner())))
    }

    async fn read_index(
        &self,
        request: Request<v1::ReadIndexRequest>,
    ) -> Result<Response<v1::ReadIndexResponse>, Status> {
        let result = self.0.peer_proposals.read_index(request.get_ref()).await?;
        Ok(Response::new(v1::ReadIndexResponse { result: Some(result) }))
    }

    type FollowControlStream = BoxStream<'static, Result<v1::ControlUpdate, Status>>;

    /// Opens the stream on which this directory node relays the control state and the leaders to a storage node.
    async fn follow_control(
        &self,
        request: Request<v1::FollowControlRequest>,
    ) -> Result<Response<Self::FollowControlStream>, Status> {
        check_epoch(self.0.node.config.epoch, &request.get_ref().epoch)?;
        let Role::Directory(node) = self.0.roles.current() else {
            return Err(Status::failed_precondition("this node is not a working directory node"));
        };
        node.relay().open_stream(request.get_ref()).map(Response::new)
    }

    /// Serves a storage node's query from the local directory copy.
    async fn query_directory(
        &self,
        request: Request<v1::QueryDirectoryRequest>,
    ) -> Result<Response<v1::QueryDirectoryResponse>, Status> {
        check_epoch(self.0.node.config.epoch, &request.get_ref().epoch)?;
        let Role::Directory(node) = self.0.roles.current() else {
            return Err(Status::unavailable("this node is not a directory node"));
        };
        // Boxed, because the future is large and most queries do not wait.
        let answer = Box::pin(node.answer_query(request.into_inner()));
        match self.0.node.stopping.run_until_cancelled(answer).await {
            Some(answer) => answer.map(Response::new),
            None => Err(Status::unavailable("the node is stopping")),
        }
    }

    type AdmitResyncStream = BoxStream<'static, Result<v1::AdmitResyncResponse, Status>>;

    async fn admit_resync(
        &self,
        request: Request<v1::AdmitResyncRequest>,
    ) -> Result<Response<Self::AdmitResyncStream>, Status> {
        self.0.peer_proposals.admit_resync(request.get_ref()).map(Response::new)
    }

    async fn probe_link(
        &self,
        request: Request<v1::ProbeLinkRequest>,
    ) -> Result<Response<v1::ProbeLinkResponse>, Status> {
        check_epoch(self.0.node.config.epoch, &request.get_ref().epoch)?;
        self.0.prober.respond(request.into_inner()).map(Response::new)
    }

    async fn send_heartbeat(
        &self,
        request: Request<v1::SendHeartbeatRequest>,
    ) -> Result<Response<v1::SendHeartbeatResponse>, Status> {
        check_epoch(self.0.node.config.epoch, &request.get_ref().epoch)?;
        let result = self.0.heartbeats.receive(request.get_ref());
        Ok(Response::new(v1::SendHeartbeatResponse { result: Some(result) }))
    }
}

impl Discovery for ClusterService {
    /// Responds to another node's introduction. If the caller has this node as a seed, this also records whether the caller
    /// belongs to another cluster.
    async fn introduce_node(
        &self,
        request: Request<v1::IntroduceNodeRequest>,
    ) -> Result<Response<v1::IntroduceNodeResponse>, Status> {
        let request = request.into_inner();
        let caller = request.caller.unwrap_or_default();
        if request.is_seed {
            self.0.other_clusters.record_caller(&caller);
        }
        let mut response = self.0.introductions.answer(&caller).await;
        response.is_suspended = self.0.other_clusters.suspension().is_some();
        Ok(Response::new(response))
    }
}

impl Announce for ClusterService {
    async fn announce_blocks(
        &self,
        request: Request<v1::AnnounceBlocksRequest>,
    ) -> Result<Response<v1::AnnounceBlocksResponse>, Status> {
        self.0.announcer.receive(request.get_ref())?;
        Ok(Response::new(v1::AnnounceBlocksResponse {}))
    }
}

/// Returns a gRPC server for [`Cluster::services`](crate::Cluster::services) and the node's other services. Its windows and
/// frames are large enough for log entries, and its keep-alive closes connections that a partition has cut.
pub fn grpc_server() -> tonic::transport::Server {
    tonic::transport::Server::builder()
        .http2_keepalive_interval(Some(KEEP_ALIVE_INTERVAL))
        // A server waits a whole interval for the response, which is longer than its callers wait.
        .http2_keepalive_timeout(Some(KEEP_ALIVE_INTERVAL))
        .max_concurrent_streams(Some(GRPC_STREAMS_MAX))
        .initial_connection_window_size(Some(GRPC_CONNECTION_WINDOW_BYTES))
        .initial_stream_window_size(Some(GRPC_STREAM_WINDOW_BYTES))
        .max_frame_size(Some(GRPC_FRAME_BYTES_MAX))
}
