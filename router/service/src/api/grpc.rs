//! gRPC front end of the `Router` service.

use std::pin::Pin;

use futures::Stream;
use hearth_proto::router::router_server::Router;
use hearth_proto::router::{
    CompleteRequest, CompleteResponse, EventsRequest, EventsResponse, ExplainRequest, ExplainResponse,
    LookupRequest, LookupResponse, PlaceRequest, PlaceResponse, ReportRequest, ReportResponse,
};
use hearth_server_common::grpc::request::deadline_of;
use hearth_server_common::run_blocking;
use prost::Message;
use tonic::{Request, Response, Status, Streaming};

use super::place::PlacedWorker;
use crate::ROUTER_SHORT_REQUEST_BYTES;
use crate::Routing;
use crate::error::ApiError;

/// The gRPC service.
#[derive(Clone)]
pub(crate) struct RouterApi(pub(crate) Routing);

impl RouterApi {
    /// Handles a request. A large one runs on a thread for blocking work, so that it does not delay others.
    async fn handle<Q: Message + 'static, A: Send + 'static>(
        &self,
        request: Q,
        handler: fn(&Routing, Q) -> Result<A, ApiError>,
    ) -> Result<Response<A>, Status> {
        if request.encoded_len() <= ROUTER_SHORT_REQUEST_BYTES {
            return Ok(Response::new(handler(&self.0, request)?));
        }
        let routing = self.0.clone();
        Ok(Response::new(run_blocking(move || handler(&routing, request)).await?))
    }
}

#[tonic::async_trait]
impl Router for RouterApi {
    type EventsStream = Pin<Box<dyn Stream<Item = Result<EventsResponse, Status>> + Send>>;

    async fn lookup(&self, request: Request<LookupRequest>) -> Result<Response<LookupResponse>, Status> {
        self.handle(request.into_inner(), |routing, request| routing.lookup(&request)).await
    }

    async fn place(&self, request: Request<PlaceRequest>) -> Result<Response<PlaceResponse>, Status> {
        let mut response =
            self.handle(request.into_inner(), |routing, request| routing.place(&request)).await?;
        let worker = PlacedWorker::of(response.get_ref());
        response.extensions_mut().insert(worker);
        Ok(response)
    }

    async fn complete(
        &self,
        request: Request<CompleteRequest>,
    ) -> Result<Response<CompleteResponse>, Status> {
        Ok(Response::new(self.0.complete(request.get_ref())?))
    }

    async fn report(&self, request: Request<ReportRequest>) -> Result<Response<ReportResponse>, Status> {
        Ok(Response::new(self.0.report(request.into_inner())?))
    }

    async fn explain(&self, request: Request<ExplainRequest>) -> Result<Response<ExplainResponse>, Status> {
        let deadline = deadline_of(request.metadata());
        let request = request.into_inner();
        Ok(Response::new(self.0.explain(move || Ok(request), deadline).await?))
    }

    async fn events(
        &self,
        request: Request<Streaming<EventsRequest>>,
    ) -> Result<Response<Self::EventsStream>, Status> {
        let mut requests = request.into_inner();
        let first = requests.message().await?.unwrap_or_default();
        Ok(Response::new(Box::pin(self.0.events(first, requests, None).await?)))
    }
}
