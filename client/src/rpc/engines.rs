//! Calls about engines: their reports, their layouts, and the models that they serve.

use std::sync::Arc;
use std::time::Duration;

use hearth_proto::limits::GRPC_MESSAGE_BYTES_MAX;
use hearth_proto::router;
use hearth_proto::router::engines_client::EnginesClient;
use tonic::transport::Channel;

use super::{CallError, ClientState, RetryPolicy};

impl ClientState {
    pub(crate) async fn report_engine(
        self: &Arc<Self>,
        mut report: router::ReportEngineRequest,
        timeout: Option<Duration>,
    ) -> Result<router::ReportEngineResponse, CallError> {
        // The report names the engine's own node. The id is zero until that node has answered a call.
        report.node_id = self.topology.local_node().map_or(0, |node| node.0);
        let call = async |channel, request| service(channel).report_engine(request).await;
        self.call_any(report, self.deadline(timeout), RetryPolicy::FewNodes, call).await
    }

    pub(crate) async fn layouts(
        self: &Arc<Self>,
        model: &str,
    ) -> Result<Vec<router::EngineLayout>, CallError> {
        let request = router::ListLayoutsRequest { model: model.to_owned() };
        let call = async |channel, request| service(channel).list_layouts(request).await;
        let answer = self.call_any(request, self.deadline(None), RetryPolicy::FewNodes, call).await?;
        Ok(answer.layouts)
    }

    pub(crate) async fn served_models(self: &Arc<Self>) -> Result<Vec<router::ServedModel>, CallError> {
        let request = router::ListModelsRequest {};
        let call = async |channel, request| service(channel).list_models(request).await;
        let answer = self.call_any(request, self.deadline(None), RetryPolicy::FewNodes, call).await?;
        Ok(answer.models)
    }
}

fn service(channel: Channel) -> EnginesClient<Channel> {
    EnginesClient::new(channel).max_decoding_message_size(GRPC_MESSAGE_BYTES_MAX)
}
