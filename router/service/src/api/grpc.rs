//! gRPC front end of the `Router` service. A node that is not the router forwards each call.

use hearth_proto::router::router_server::Router;
use hearth_proto::router::{
    ExplainMissRequest, ExplainMissResponse, LookupPrefixRequest, LookupPrefixResponse, PlacePromptRequest,
    PlacePromptResponse, ReportCompletionRequest, ReportCompletionResponse, ReportMeasurementsRequest,
    ReportMeasurementsResponse,
};
use hearth_service_common::grpc::request::deadline_of;
use prost::Message;
use tonic::{Request, Response, Status};

use super::place::placed_worker;
use crate::forwarding::Destination;
use crate::{ROUTER_SHORT_REQUEST_BYTES, Routing, run_request};

/// The gRPC service.
#[derive(Clone)]
pub(crate) struct RouterApi(pub(crate) Routing);

#[tonic::async_trait]
impl Router for RouterApi {
    async fn lookup_prefix(
        &self,
        request: Request<LookupPrefixRequest>,
    ) -> Result<Response<LookupPrefixResponse>, Status> {
        if let Destination::Router(router) = self.0.grpc_destination(request.metadata()).await? {
            return router
                .forward_grpc(
                    request,
                    |mut client, request| async move { client.lookup_prefix(request).await },
                )
                .await;
        }
        let routing = self.0.clone();
        let request = request.into_inner();
        let is_long = request.encoded_len() > ROUTER_SHORT_REQUEST_BYTES;
        Ok(Response::new(run_request(is_long, move || routing.lookup(&request)).await?))
    }

    async fn place_prompt(
        &self,
        request: Request<PlacePromptRequest>,
    ) -> Result<Response<PlacePromptResponse>, Status> {
        let mut response = match self.0.grpc_destination(request.metadata()).await? {
            Destination::Router(router) => {
                router
                    .forward_grpc(
                        request,
                        |mut client, request| async move { client.place_prompt(request).await },
                    )
                    .await?
            }
            Destination::ThisNode => {
                let routing = self.0.clone();
                let request = request.into_inner();
                let is_long = request.encoded_len() > ROUTER_SHORT_REQUEST_BYTES;
                Response::new(run_request(is_long, move || routing.place(&request)).await?)
            }
        };
        let worker = placed_worker(response.get_ref());
        response.extensions_mut().insert(worker);
        Ok(response)
    }

    async fn report_completion(
        &self,
        request: Request<ReportCompletionRequest>,
    ) -> Result<Response<ReportCompletionResponse>, Status> {
        if let Destination::Router(router) = self.0.grpc_destination(request.metadata()).await? {
            return router
                .forward_grpc(request, |mut client, request| async move {
                    client.report_completion(request).await
                })
                .await;
        }
        Ok(Response::new(self.0.complete(request.get_ref())?))
    }

    async fn report_measurements(
        &self,
        request: Request<ReportMeasurementsRequest>,
    ) -> Result<Response<ReportMeasurementsResponse>, Status> {
        if let Destination::Router(router) = self.0.grpc_destination(request.metadata()).await? {
            return router
                .forward_grpc(request, |mut client, request| async move {
                    client.report_measurements(request).await
                })
                .await;
        }
        Ok(Response::new(self.0.report(request.get_ref())?))
    }

    async fn explain_miss(
        &self,
        request: Request<ExplainMissRequest>,
    ) -> Result<Response<ExplainMissResponse>, Status> {
        if let Destination::Router(router) = self.0.grpc_destination(request.metadata()).await? {
            return router
                .forward_grpc(
                    request,
                    |mut client, request| async move { client.explain_miss(request).await },
                )
                .await;
        }
        let deadline = deadline_of(request.metadata());
        let request = request.into_inner();
        Ok(Response::new(self.0.explain(move || Ok(request), deadline).await?))
    }
}
