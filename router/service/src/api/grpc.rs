//! gRPC front end of the `Router` service.

use hearth_proto::router::router_server::Router;
use hearth_proto::router::{
    ExplainMissRequest, ExplainMissResponse, LookupPrefixRequest, LookupPrefixResponse, PlacePromptRequest,
    PlacePromptResponse, ReportCompletionRequest, ReportCompletionResponse, ReportMeasurementsRequest,
    ReportMeasurementsResponse,
};
use hearth_server_common::grpc::request::deadline_of;
use prost::Message;
use tonic::{Request, Response, Status};

use super::place::PlacedWorker;
use crate::ROUTER_SHORT_REQUEST_BYTES;
use crate::Routing;

/// The gRPC service.
#[derive(Clone)]
pub(crate) struct RouterApi(pub(crate) Routing);

#[tonic::async_trait]
impl Router for RouterApi {
    async fn lookup_prefix(
        &self,
        request: Request<LookupPrefixRequest>,
    ) -> Result<Response<LookupPrefixResponse>, Status> {
        let (deadline, request) = (deadline_of(request.metadata()), request.into_inner());
        let (is_long, read) = (request.encoded_len() > ROUTER_SHORT_REQUEST_BYTES, move || Ok(request));
        let found =
            self.0.answer_chain(is_long, deadline, read, |request| request.chain.as_ref(), Routing::lookup);
        Ok(Response::new(found.await?))
    }

    async fn place_prompt(
        &self,
        request: Request<PlacePromptRequest>,
    ) -> Result<Response<PlacePromptResponse>, Status> {
        let (deadline, request) = (deadline_of(request.metadata()), request.into_inner());
        let (is_long, read) = (request.encoded_len() > ROUTER_SHORT_REQUEST_BYTES, move || Ok(request));
        let placed =
            self.0.answer_chain(is_long, deadline, read, |request| request.chain.as_ref(), Routing::place);
        let mut response = Response::new(placed.await?);
        let worker = PlacedWorker::of(response.get_ref());
        response.extensions_mut().insert(worker);
        Ok(response)
    }

    async fn report_completion(
        &self,
        request: Request<ReportCompletionRequest>,
    ) -> Result<Response<ReportCompletionResponse>, Status> {
        Ok(Response::new(self.0.complete(request.get_ref())?))
    }

    async fn report_measurements(
        &self,
        request: Request<ReportMeasurementsRequest>,
    ) -> Result<Response<ReportMeasurementsResponse>, Status> {
        Ok(Response::new(self.0.report(request.into_inner())?))
    }

    async fn explain_miss(
        &self,
        request: Request<ExplainMissRequest>,
    ) -> Result<Response<ExplainMissResponse>, Status> {
        let deadline = deadline_of(request.metadata());
        let request = request.into_inner();
        Ok(Response::new(self.0.explain(move || Ok(request), deadline).await?))
    }
}
