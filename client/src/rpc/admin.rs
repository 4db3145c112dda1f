//! Calls for operators: nodes, versions, namespaces and the cluster policy.

use std::sync::Arc;

use hearth_proto::v1;
use hearth_proto::v1::operate_client::OperateClient;

use super::{CallError, ClientState, RetryPolicy};

impl ClientState {
    pub(crate) async fn put_namespace(self: &Arc<Self>, spec: v1::NamespaceSpec) -> Result<bool, CallError> {
        let request = v1::PutNamespaceRequest { spec: Some(spec) };
        let call = async |channel, request| OperateClient::new(channel).put_namespace(request).await;
        let answer = self.call_any(request, self.deadline(None), RetryPolicy::FewNodes, call).await?;
        Ok(answer.changed)
    }

    pub(crate) async fn delete_namespace(self: &Arc<Self>, name: &str) -> Result<bool, CallError> {
        let request = v1::DeleteNamespaceRequest { name: name.to_owned() };
        let call = async |channel, request| OperateClient::new(channel).delete_namespace(request).await;
        let answer = self.call_any(request, self.deadline(None), RetryPolicy::FewNodes, call).await?;
        Ok(answer.changed)
    }

    pub(crate) async fn start_purge(
        self: &Arc<Self>,
        request: v1::StartPurgeRequest,
    ) -> Result<(), CallError> {
        let call = async |channel, request| OperateClient::new(channel).start_purge(request).await;
        self.call_any(request, self.deadline(None), RetryPolicy::FewNodes, call).await?;
        Ok(())
    }

    pub(crate) async fn purges(self: &Arc<Self>) -> Result<v1::ListPurgesResponse, CallError> {
        let call = async |channel, request| OperateClient::new(channel).list_purges(request).await;
        self.call_any(v1::ListPurgesRequest {}, self.deadline(None), RetryPolicy::FewNodes, call).await
    }

    pub(crate) async fn namespaces(self: &Arc<Self>) -> Result<Vec<v1::NamespaceUse>, CallError> {
        let request = v1::ListNamespacesRequest {};
        let call = async |channel, request| OperateClient::new(channel).list_namespaces(request).await;
        let answer = self.call_any(request, self.deadline(None), RetryPolicy::FewNodes, call).await?;
        Ok(answer.namespaces)
    }

    pub(crate) async fn put_policy(self: &Arc<Self>, policy: v1::ClusterPolicy) -> Result<bool, CallError> {
        let request = v1::PutPolicyRequest { policy: Some(policy) };
        let call = async |channel, request| OperateClient::new(channel).put_policy(request).await;
        let answer = self.call_any(request, self.deadline(None), RetryPolicy::FewNodes, call).await?;
        Ok(answer.changed)
    }

    pub(crate) async fn policy(self: &Arc<Self>) -> Result<v1::ReadPolicyResponse, CallError> {
        let call = async |channel, request| OperateClient::new(channel).read_policy(request).await;
        self.call_any(v1::ReadPolicyRequest {}, self.deadline(None), RetryPolicy::FewNodes, call).await
    }

    pub(crate) async fn drain_node(self: &Arc<Self>, node_id: u64) -> Result<bool, CallError> {
        let call = async |channel, request| OperateClient::new(channel).drain_node(request).await;
        let request = v1::DrainNodeRequest { node_id };
        let answer = self.call_any(request, self.deadline(None), RetryPolicy::FewNodes, call).await?;
        Ok(answer.changed)
    }

    pub(crate) async fn undrain_node(self: &Arc<Self>, node_id: u64) -> Result<bool, CallError> {
        let call = async |channel, request| OperateClient::new(channel).undrain_node(request).await;
        let request = v1::UndrainNodeRequest { node_id };
        let answer = self.call_any(request, self.deadline(None), RetryPolicy::FewNodes, call).await?;
        Ok(answer.changed)
    }

    pub(crate) async fn progress(self: &Arc<Self>) -> Result<v1::ReadProgressResponse, CallError> {
        let call = async |channel, request| OperateClient::new(channel).read_progress(request).await;
        self.call_any(v1::ReadProgressRequest {}, self.deadline(None), RetryPolicy::FewNodes, call).await
    }

    pub(crate) async fn remove_node(self: &Arc<Self>, node_id: u64, force: bool) -> Result<bool, CallError> {
        let call = async |channel, request| OperateClient::new(channel).remove_node(request).await;
        let request = v1::RemoveNodeRequest { node_id, force };
        let answer = self.call_any(request, self.deadline(None), RetryPolicy::FewNodes, call).await?;
        Ok(answer.changed)
    }

    pub(crate) async fn resize_directory(
        self: &Arc<Self>,
        request: v1::ResizeDirectoryRequest,
    ) -> Result<bool, CallError> {
        let call = async |channel, request| OperateClient::new(channel).resize_directory(request).await;
        let answer = self.call_any(request, self.deadline(None), RetryPolicy::FewNodes, call).await?;
        Ok(answer.changed)
    }

    pub(crate) async fn directory(self: &Arc<Self>) -> Result<v1::ReadDirectoryResponse, CallError> {
        let call = async |channel, request| OperateClient::new(channel).read_directory(request).await;
        self.call_any(v1::ReadDirectoryRequest {}, self.deadline(None), RetryPolicy::FewNodes, call).await
    }

    pub(crate) async fn finalize_version(
        self: &Arc<Self>,
        version: u32,
    ) -> Result<v1::FinalizeVersionResponse, CallError> {
        let request = v1::FinalizeVersionRequest { version };
        let call = async |channel, request| OperateClient::new(channel).finalize_version(request).await;
        self.call_any(request, self.deadline(None), RetryPolicy::FewNodes, call).await
    }
}
