//! gRPC front end for the `Router` service. A node that is not the router forwards each call.

use std::sync::Arc;

use hearth_proto::router::router_server::Router;
use hearth_proto::router::{
    ExplainMissRequest, ExplainMissResponse, HintPromptRequest, HintPromptResponse, LookupPrefixRequest,
    LookupPrefixResponse, PlacePromptRequest, PlacePromptResponse, ReportCompletionRequest,
    ReportCompletionResponse, ReportMeasurementsRequest, ReportMeasurementsResponse,
};
use hearth_service_common::grpc::request::{deadline_of, namespace_of};
use prost::Message;
use tonic::{Request, Response, Status};

use super::place::placed_worker;
use super::{Explainer, Hinter, Placer, PrefixLookup};
use crate::forwarding::{Destination, Forwarder};
use crate::ingest::EngineReports;
use crate::run_request;

/// The gRPC service.
#[derive(Clone)]
pub(crate) struct RouterApi {
    pub(crate) forwarder: Arc<Forwarder>,
    pub(crate) lookup: Arc<PrefixLookup>,
    pub(crate) placer: Arc<Placer>,
    pub(crate) hinter: Arc<Hinter>,
    pub(crate) reports: Arc<EngineReports>,
    pub(crate) explainer: Arc<Explainer>,
}

impl Router for RouterApi {
    async fn lookup_prefix(
        &self,
        request: Request<LookupPrefixRequest>,
    ) -> Result<Response<LookupPrefixResponse>, Status> {
        if let Destination::Router(router) = self.forwarder.grpc_destination(&request).await? {
            return router
                .forward_grpc(
                    request,
                    |mut client, request| async move { client.lookup_prefix(request).await },
                )
                .await;
        }
        let lookup = Arc::clone(&self.lookup);
        let namespace = namespace_of(&request);
        let request = request.into_inner();
        let response = run_request(request.encoded_len(), move || lookup.answer(namespace, &request)).await?;
        Ok(Response::new(response))
    }

    async fn place_prompt(
        &self,
        request: Request<PlacePromptRequest>,
    ) -> Result<Response<PlacePromptResponse>, Status> {
        let mut response = match self.forwarder.grpc_destination(&request).await? {
            Destination::Router(router) => {
                router
                    .forward_grpc(
                        request,
                        |mut client, request| async move { client.place_prompt(request).await },
                    )
                    .await?
            }
            Destination::ThisNode => {
                let placer = Arc::clone(&self.placer);
                let namespace = namespace_of(&request);
                let request = request.into_inner();
                let placed =
                    run_request(request.encoded_len(), move || placer.place(namespace, &request)).await?;
                Response::new(placed)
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
        if let Destination::Router(router) = self.forwarder.grpc_destination(&request).await? {
            return router
                .forward_grpc(request, |mut client, request| async move {
                    client.report_completion(request).await
                })
                .await;
        }
        Ok(Response::new(self.placer.complete(namespace_of(&request), request.get_ref())?))
    }

    async fn hint_prompt(
        &self,
        request: Request<HintPromptRequest>,
    ) -> Result<Response<HintPromptResponse>, Status> {
        if let Destination::Router(router) = self.forwarder.grpc_destination(&request).await? {
            return router
                .forward_grpc(request, |mut client, request| async move { client.hint_prompt(request).await })
                .await;
        }
        let hinter = Arc::clone(&self.hinter);
        let namespace = namespace_of(&request);
        let request = request.into_inner();
        Ok(Response::new(run_request(request.encoded_len(), move || hinter.hint(namespace, &request)).await?))
    }

    async fn report_measurements(
        &self,
        request: Request<ReportMeasurementsRequest>,
    ) -> Result<Response<ReportMeasurementsResponse>, Status> {
        if let Destination::Router(router) = self.forwarder.grpc_destination(&request).await? {
            return router
                .forward_grpc(request, |mut client, request| async move {
                    client.report_measurements(request).await
                })
                .await;
        }
        Ok(Response::new(self.reports.record_measurements(namespace_of(&request), request.get_ref())?))
    }

    async fn explain_miss(
        &self,
        request: Request<ExplainMissRequest>,
    ) -> Result<Response<ExplainMissResponse>, Status> {
        if let Destination::Router(router) = self.forwarder.grpc_destination(&request).await? {
            return router
                .forward_grpc(
                    request,
                    |mut client, request| async move { client.explain_miss(request).await },
                )
                .await;
        }
        let deadline = deadline_of(request.metadata());
        let namespace = namespace_of(&request);
        let request = request.into_inner();
        Ok(Response::new(self.explainer.explain(namespace, move || Ok(request), deadline).await?))
    }
}
