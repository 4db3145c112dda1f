//! The Operate service: cluster administration through any member.

use std::time::Instant;

use hearth_cluster::{Cluster, OperateError, ProposeError};
use hearth_pool_service::drain::{BlockTotals, HandoffCheck, ProgressTracker};
use hearth_proto::v1::operate_server::Operate;
use hearth_proto::{NamespaceId, NodeId, v1};
use hearth_service_common::grpc::request::{deadline_of, namespace_of, refresh_deadline_of};
use hearth_service_common::grpc::status::{self, malformed, refused};
use tonic::{Request, Response, Status};

use super::auth::tenant_of;

/// Changes are committed by the control group. Lists come from this node's copy of its state.
pub(crate) struct OperateService {
    pub(crate) cluster: Cluster,
    pub(crate) progress: ProgressTracker,
    pub(crate) handoff: HandoffCheck,
}

impl Operate for OperateService {
    async fn drain_node(
        &self,
        request: Request<v1::DrainNodeRequest>,
    ) -> Result<Response<v1::DrainNodeResponse>, Status> {
        let deadline = deadline_of(request.metadata());
        let node = NodeId(request.into_inner().node_id);
        let changed = self.cluster.drain_node(node, deadline).await.map_err(|error| status_of(&error))?;
        Ok(Response::new(v1::DrainNodeResponse { changed }))
    }

    async fn undrain_node(
        &self,
        request: Request<v1::UndrainNodeRequest>,
    ) -> Result<Response<v1::UndrainNodeResponse>, Status> {
        let deadline = deadline_of(request.metadata());
        let node = NodeId(request.into_inner().node_id);
        let changed = self.cluster.undrain_node(node, deadline).await.map_err(|error| status_of(&error))?;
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
        let request = request.into_inner();
        if !request.force {
            check_drained(&self.progress, request.node_id, deadline).await?;
        }
        let removed = self.cluster.remove_node(NodeId(request.node_id), request.force, deadline).await;
        let changed = removed.map_err(|error| status_of(&error))?;
        Ok(Response::new(v1::RemoveNodeResponse { changed }))
    }

    async fn resize_directory(
        &self,
        request: Request<v1::ResizeDirectoryRequest>,
    ) -> Result<Response<v1::ResizeDirectoryResponse>, Status> {
        let deadline = deadline_of(request.metadata());
        let changed = self.cluster.resize_directory(request.into_inner().nodes, deadline).await;
        let changed = changed.map_err(|error| status_of(&error))?;
        Ok(Response::new(v1::ResizeDirectoryResponse { changed }))
    }

    async fn read_directory(
        &self,
        request: Request<v1::ReadDirectoryRequest>,
    ) -> Result<Response<v1::ReadDirectoryResponse>, Status> {
        // Without a leader, the last known state is the best available response.
        self.cluster.refresh_control(refresh_deadline_of(request.metadata())).await;
        Ok(Response::new(self.cluster.directory_status()))
    }

    /// Counts the blocks in this node's store that the directory does not list here. Another node asks for this before it
    /// considers the drain of this node finished.
    async fn count_unreported_blocks(
        &self,
        request: Request<v1::CountUnreportedBlocksRequest>,
    ) -> Result<Response<v1::CountUnreportedBlocksResponse>, Status> {
        // Addresses are reused, and the count of another node must not confirm a drain.
        let own_id = self.cluster.node_id();
        if request.get_ref().node_id != own_id.0 {
            return Err(Status::unavailable(format!("its address belongs to node {own_id}")));
        }
        let unreported = self.handoff.count_unreported_here(deadline_of(request.metadata())).await;
        let BlockTotals { blocks, bytes } =
            unreported.map_err(|error| Status::unavailable(error.to_string()))?;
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
        let request = request.into_inner();
        let mut model = None;
        if !request.namespace.is_empty() {
            if request.model.is_empty() != request.is_for_all_models {
                return Err(status::malformed("a purge is either for one served name or for all models"));
            }
            let Some(namespace) = self.cluster.find_namespace(&request.namespace) else {
                return Err(status::malformed("there is no such namespace; see `hearth namespace list`"));
            };
            model = Some(v1::PurgedModel { namespace_id: namespace.0, name: request.model });
        }
        let purge = v1::Purge { tag: request.tag, subject: request.subject, model, ..Default::default() };
        let started = self.cluster.start_purge(purge, deadline).await;
        started.map_err(|error| status::status_of(&error))?;
        Ok(Response::new(v1::StartPurgeResponse {}))
    }

    async fn list_purges(
        &self,
        request: Request<v1::ListPurgesRequest>,
    ) -> Result<Response<v1::ListPurgesResponse>, Status> {
        // An old state would show a new purge as finished.
        let is_current = self.cluster.refresh_control(refresh_deadline_of(request.metadata())).await;
        if !is_current {
            return Err(Status::unavailable("no leader has confirmed the purge state; see `hearth doctor`"));
        }
        let unerased_node = Some(NodeId(request.get_ref().unerased_node_id)).filter(|node| node.0 != 0);
        Ok(Response::new(self.cluster.purges(unerased_node)))
    }

    async fn declare_destroyed(
        &self,
        request: Request<v1::DeclareDestroyedRequest>,
    ) -> Result<Response<v1::DeclareDestroyedResponse>, Status> {
        let deadline = deadline_of(request.metadata());
        let v1::DeclareDestroyedRequest { node_ids, is_for_all_nodes } = request.into_inner();
        let declared = self
            .cluster
            .declare_destroyed(v1::DeclareDestroyed { node_ids, is_for_all_nodes }, deadline)
            .await;
        let changed = declared.map_err(|error| status_of(&error))?;
        Ok(Response::new(v1::DeclareDestroyedResponse { changed }))
    }

    async fn list_namespaces(
        &self,
        request: Request<v1::ListNamespacesRequest>,
    ) -> Result<Response<v1::ListNamespacesResponse>, Status> {
        // The state is refreshed first, because a caller may change a listed namespace and write it back, which would
        // undo a change that this node has not applied yet.
        self.cluster.refresh_control(refresh_deadline_of(request.metadata())).await;
        let mut namespaces = self.cluster.namespaces();
        if let Some(own_name) = tenant_of(&request) {
            namespaces.retain(|namespace| namespace.spec.as_ref().is_some_and(|spec| spec.name == own_name));
        }
        Ok(Response::new(v1::ListNamespacesResponse { namespaces }))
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

    async fn read_salt_secret(
        &self,
        request: Request<v1::ReadSaltSecretRequest>,
    ) -> Result<Response<v1::ReadSaltSecretResponse>, Status> {
        let secret = self.cluster.salt_secret(deadline_of(request.metadata())).await;
        let mut secret = secret.map_err(|error| status_of(&error))?;
        // A tenant's gateway must not be able to compute the salts in other namespaces (INV-TENANT).
        let namespace = namespace_of(&request);
        if namespace != NamespaceId::DEFAULT {
            let material = [&secret[..], &namespace.0.to_le_bytes()].concat();
            secret =
                blake3::derive_key("hearth 2027-01 salt secret of a namespace", &material).to_vec().into();
        }
        Ok(Response::new(v1::ReadSaltSecretResponse { secret }))
    }

    async fn finalize_version(
        &self,
        request: Request<v1::FinalizeVersionRequest>,
    ) -> Result<Response<v1::FinalizeVersionResponse>, Status> {
        let deadline = deadline_of(request.metadata());
        let finalized = self.cluster.finalize_version(request.into_inner().version, deadline).await;
        let response = finalized.map_err(|error| status_of(&error))?;
        Ok(Response::new(response))
    }
}

/// Refuses the removal of a draining node that still has blocks without a replica on a node that stays, or whose blocks
/// cannot be counted. A node that is up and not draining passes here, because the control group refuses its removal.
async fn check_drained(progress: &ProgressTracker, node: u64, deadline: Instant) -> Result<(), Status> {
    let remaining_blocks = match progress.remaining_blocks(NodeId(node), deadline).await {
        Ok(blocks) => blocks,
        Err(error) => {
            return Err(Status::unavailable(format!(
                "cannot determine which blocks only node {node} holds: {error}; retry, or use --force"
            )));
        }
    };
    if remaining_blocks > 0 {
        let detail = format!(
            "node {node} still has {remaining_blocks} blocks whose replicas are all on draining nodes; wait until `hearth \
             node progress` shows none, add a node if no node has space for them, or discard them with --force"
        );
        return Err(refused(v1::RefusalReason::NotDrained, detail));
    }
    Ok(())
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
