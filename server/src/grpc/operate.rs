//! The Operate service: administration of the cluster through any of its members.

use std::time::Instant;

use hearth_cluster::{Cluster, OperateError, ProposeError};
use hearth_proto::v1::operate_server::Operate;
use hearth_proto::{NodeId, v1};
use hearth_service_common::grpc::request::{deadline_of, refresh_deadline_of};
use hearth_service_common::grpc::status::{self, malformed, refused};
use tonic::{Request, Response, Status};

use crate::replication::drain::{BlockTotals, HandoffCheck, ProgressTracker};

/// Changes are committed by the control group. Lists come from this node's copy of its state.
pub(crate) struct OperateService {
    pub(crate) cluster: Cluster,
    pub(crate) progress: ProgressTracker,
    pub(crate) handoff: HandoffCheck,
}

#[tonic::async_trait]
impl Operate for OperateService {
    async fn drain_node(
        &self,
        request: Request<v1::DrainNodeRequest>,
    ) -> Result<Response<v1::DrainNodeResponse>, Status> {
        let deadline = deadline_of(request.metadata());
        let node = request.into_inner().node_id;
        let changed = drain(&self.cluster, node, false, deadline).await?;
        Ok(Response::new(v1::DrainNodeResponse { changed }))
    }

    async fn undrain_node(
        &self,
        request: Request<v1::UndrainNodeRequest>,
    ) -> Result<Response<v1::UndrainNodeResponse>, Status> {
        let deadline = deadline_of(request.metadata());
        let node = request.into_inner().node_id;
        let changed = drain(&self.cluster, node, true, deadline).await?;
        Ok(Response::new(v1::UndrainNodeResponse { changed }))
    }

    async fn read_progress(
        &self,
        request: Request<v1::ReadProgressRequest>,
    ) -> Result<Response<v1::ReadProgressResponse>, Status> {
        let answer = self.progress.report(refresh_deadline_of(request.metadata())).await;
        answer.map(Response::new).map_err(|error| Status::unavailable(error.to_string()))
    }

    async fn remove_node(
        &self,
        request: Request<v1::RemoveNodeRequest>,
    ) -> Result<Response<v1::RemoveNodeResponse>, Status> {
        let deadline = deadline_of(request.metadata());
        let removed = remove(&self.cluster, &self.progress, request.into_inner(), deadline).await;
        removed.map(Response::new)
    }

    async fn resize_directory(
        &self,
        request: Request<v1::ResizeDirectoryRequest>,
    ) -> Result<Response<v1::ResizeDirectoryResponse>, Status> {
        let deadline = deadline_of(request.metadata());
        let changed = self.cluster.resize_directory(request.into_inner().nodes, deadline).await;
        Ok(Response::new(v1::ResizeDirectoryResponse {
            changed: changed.map_err(|error| status_of(&error))?,
        }))
    }

    async fn read_directory(
        &self,
        request: Request<v1::ReadDirectoryRequest>,
    ) -> Result<Response<v1::ReadDirectoryResponse>, Status> {
        // Without a leader the last known state is the best answer.
        self.cluster.refresh_control(refresh_deadline_of(request.metadata())).await;
        Ok(Response::new(self.cluster.directory_status()))
    }

    async fn count_unreported_blocks(
        &self,
        request: Request<v1::CountUnreportedBlocksRequest>,
    ) -> Result<Response<v1::CountUnreportedBlocksResponse>, Status> {
        let own = self.cluster.node_id();
        if request.get_ref().node_id != own.0 {
            return Err(Status::unavailable(format!("its address belongs to node {own}")));
        }
        let held = self.handoff.count_unreported_here(deadline_of(request.metadata())).await;
        let BlockTotals { blocks, bytes } = held.map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(Response::new(v1::CountUnreportedBlocksResponse { blocks, bytes }))
    }

    async fn put_namespace(
        &self,
        request: Request<v1::PutNamespaceRequest>,
    ) -> Result<Response<v1::PutNamespaceResponse>, Status> {
        let deadline = deadline_of(request.metadata());
        let spec = request.into_inner().spec.ok_or_else(|| malformed("the namespace is missing"))?;
        let put = self.cluster.put_namespace(spec, deadline).await;
        let changed = put.map_err(|error| status::status_of(&error))?;
        Ok(Response::new(v1::PutNamespaceResponse { changed }))
    }

    async fn delete_namespace(
        &self,
        request: Request<v1::DeleteNamespaceRequest>,
    ) -> Result<Response<v1::DeleteNamespaceResponse>, Status> {
        let deadline = deadline_of(request.metadata());
        let deleted = self.cluster.delete_namespace(&request.get_ref().name, deadline).await;
        let changed = deleted.map_err(|error| status::status_of(&error))?;
        Ok(Response::new(v1::DeleteNamespaceResponse { changed }))
    }

    async fn start_purge(
        &self,
        request: Request<v1::StartPurgeRequest>,
    ) -> Result<Response<v1::StartPurgeResponse>, Status> {
        let deadline = deadline_of(request.metadata());
        let v1::StartPurgeRequest { tag, subject } = request.into_inner();
        let started =
            self.cluster.start_purge(v1::Purge { tag, subject, ..Default::default() }, deadline).await;
        started.map(|()| Response::new(v1::StartPurgeResponse {})).map_err(|error| status::status_of(&error))
    }

    async fn list_purges(
        &self,
        request: Request<v1::ListPurgesRequest>,
    ) -> Result<Response<v1::ListPurgesResponse>, Status> {
        // An old state would show a new purge as finished.
        if !self.cluster.refresh_control(refresh_deadline_of(request.metadata())).await {
            return Err(Status::unavailable(
                "no leader has confirmed the state of the purges; see `hearth doctor`",
            ));
        }
        Ok(Response::new(self.cluster.purges()))
    }

    async fn list_namespaces(
        &self,
        request: Request<v1::ListNamespacesRequest>,
    ) -> Result<Response<v1::ListNamespacesResponse>, Status> {
        // Refresh first, so that a read-modify-write does not undo a concurrent change.
        self.cluster.refresh_control(refresh_deadline_of(request.metadata())).await;
        Ok(Response::new(v1::ListNamespacesResponse { namespaces: self.cluster.namespaces() }))
    }

    async fn put_policy(
        &self,
        request: Request<v1::PutPolicyRequest>,
    ) -> Result<Response<v1::PutPolicyResponse>, Status> {
        let deadline = deadline_of(request.metadata());
        let policy = request.into_inner().policy.ok_or_else(|| malformed("the policy is missing"))?;
        let put = self.cluster.put_policy(policy, deadline).await;
        let changed = put.map_err(|error| status::status_of(&error))?;
        Ok(Response::new(v1::PutPolicyResponse { changed }))
    }

    async fn read_policy(
        &self,
        request: Request<v1::ReadPolicyRequest>,
    ) -> Result<Response<v1::ReadPolicyResponse>, Status> {
        self.cluster.refresh_control(refresh_deadline_of(request.metadata())).await;
        Ok(Response::new(self.cluster.policy()))
    }

    async fn finalize_version(
        &self,
        request: Request<v1::FinalizeVersionRequest>,
    ) -> Result<Response<v1::FinalizeVersionResponse>, Status> {
        let deadline = deadline_of(request.metadata());
        finalize_version(&self.cluster, request.into_inner(), deadline).await.map(Response::new)
    }
}

/// Starts to drain a node, or ends the drain if `undo` is set.
async fn drain(cluster: &Cluster, node_id: u64, undo: bool, deadline: Instant) -> Result<bool, Status> {
    cluster.drain_node(NodeId(node_id), undo, deadline).await.map_err(|error| status_of(&error))
}

/// Removes a node permanently. Without `force`, the node must be completely drained.
async fn remove(
    cluster: &Cluster,
    progress: &ProgressTracker,
    request: v1::RemoveNodeRequest,
    deadline: Instant,
) -> Result<v1::RemoveNodeResponse, Status> {
    let node = request.node_id;
    // The cluster refuses nodes that are not draining, whatever they hold. This check covers an
    // unfinished drain.
    if !request.force {
        let remaining = progress.remaining_blocks(NodeId(node), deadline).await.map_err(|error| {
            let detail = format!(
                "cannot determine which blocks only node {node} holds: {error}; retry, or use --force"
            );
            Status::unavailable(detail)
        })?;
        if remaining > 0 {
            let detail = format!(
                "node {node} still has {remaining} blocks whose replicas are all on draining nodes; wait until `hearth \
                 node progress` shows none, add a node if no node has space for them, or discard them with --force"
            );
            return Err(refused(v1::RefusalReason::NotDrained, detail));
        }
    }
    let removed = cluster.remove_node(NodeId(request.node_id), request.force, deadline).await;
    removed.map(|changed| v1::RemoveNodeResponse { changed }).map_err(|error| status_of(&error))
}

/// Allows commands of a newer version in the Raft logs.
async fn finalize_version(
    cluster: &Cluster,
    request: v1::FinalizeVersionRequest,
    deadline: Instant,
) -> Result<v1::FinalizeVersionResponse, Status> {
    let finalized = cluster.finalize_version(request.version, deadline).await;
    finalized
        .map(|(version, changed)| v1::FinalizeVersionResponse { version, changed })
        .map_err(|error| status_of(&error))
}

/// Converts the error of an operation. The operations are idempotent, so a caller may repeat one that
/// returned `Unavailable`.
fn status_of(error: &OperateError) -> Status {
    match error {
        OperateError::Propose(ProposeError::Refused { reason, detail }) => refused(*reason, detail.clone()),
        OperateError::Propose(ProposeError::NoLeader { .. } | ProposeError::Unknown { .. })
        | OperateError::Read(_) => Status::unavailable(error.to_string()),
        OperateError::Propose(ProposeError::Stopped { group, .. }) => {
            Status::unavailable(format!("group {group} has stopped on this node; use another node"))
        }
        OperateError::Unexpected { .. } => Status::internal(error.to_string()),
    }
}
