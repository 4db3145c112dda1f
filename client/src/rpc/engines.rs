//! Calls about engines: their reports, their layouts, and the models that they serve.

use std::sync::Arc;
use std::time::Duration;

use hearth_proto::limits::GRPC_MESSAGE_BYTES_MAX;
use hearth_proto::router;
use hearth_proto::router::engines_client::EnginesClient;
use tonic::transport::Channel;

use super::{CallError, ClusterCaller, RetryPolicy};
use crate::nodes::Topology;

/// The cluster's list of engines and their models, from [`Client::engines`](crate::Client::engines).
pub struct EngineRegistry {
    topology: Arc<Topology>,
    cluster: Arc<ClusterCaller>,
}

impl EngineRegistry {
    pub(crate) fn new(topology: &Arc<Topology>, cluster: &Arc<ClusterCaller>) -> Self {
        Self { topology: Arc::clone(topology), cluster: Arc::clone(cluster) }
    }

    /// Registers an engine's layout, and reports its prompt tokens and speeds. The client overwrites `node_id` in the report
    /// with the local node id. The engine repeats the call at the interval in the response.
    ///
    /// # Errors
    /// [`CallError`]; the next report replaces this one.
    pub async fn report(
        &self,
        mut report: router::ReportEngineRequest,
        timeout: Option<Duration>,
    ) -> Result<router::ReportEngineResponse, CallError> {
        // The report names the engine's local node. The id is zero until that node has responded to a call.
        report.node_id = self.topology.local_node().map_or(0, |node| node.0);
        let call = async |channel, request| service(channel).report_engine(request).await;
        self.cluster.call_any(report, timeout, RetryPolicy::FewNodes, call).await
    }

    /// Returns the purge epochs of the client's namespace; `None` if the node has none that are newer than `known`.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn epochs(
        &self,
        known: router::GetEpochsRequest,
        timeout: Option<Duration>,
    ) -> Result<Option<router::Epochs>, CallError> {
        let call = async |channel, request| service(channel).get_epochs(request).await;
        let answer = self.cluster.call_any(known, timeout, RetryPolicy::FewNodes, call).await?;
        Ok(answer.epochs)
    }

    /// Returns what a process that keeps prompts needs to erase them: the purge epochs and the maximum age of the client's
    /// namespace. A node that lags may return earlier epochs than a previous call has.
    ///
    /// # Errors
    /// [`CallError`]. A refusal with the reason `UnknownNamespace` means that the namespace was deleted.
    pub async fn erasure_state(&self) -> Result<router::GetEpochsResponse, CallError> {
        let call = async |channel, request| service(channel).get_epochs(request).await;
        self.cluster.call_any(router::GetEpochsRequest::default(), None, RetryPolicy::FewNodes, call).await
    }

    /// Lists the layouts that engines have registered under a served name in the client's namespace, the most recently
    /// used one first.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn layouts(&self, model: &str) -> Result<Vec<router::EngineLayout>, CallError> {
        let request = router::ListLayoutsRequest { model: model.to_owned() };
        let call = async |channel, request| service(channel).list_layouts(request).await;
        let answer = self.cluster.call_any(request, None, RetryPolicy::FewNodes, call).await?;
        Ok(answer.layouts)
    }

    /// Lists the served models in all namespaces, with their prompt tokens. Tenants may not call this.
    ///
    /// # Errors
    /// [`CallError`], also if the router does not respond.
    pub async fn served_models(&self) -> Result<Vec<router::ServedModel>, CallError> {
        let request = router::ListModelsRequest {};
        let call = async |channel, request| service(channel).list_models(request).await;
        let answer = self.cluster.call_any(request, None, RetryPolicy::FewNodes, call).await?;
        Ok(answer.models)
    }
}

fn service(channel: Channel) -> EnginesClient<Channel> {
    EnginesClient::new(channel).max_decoding_message_size(GRPC_MESSAGE_BYTES_MAX)
}
