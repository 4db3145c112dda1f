//! gRPC service for the calls between the router and the other nodes.

use std::sync::Arc;

use axum::body::Body;
use axum::http::header;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use hearth_proto::router::ReportEngineResponse;
use hearth_proto::router_nodes::router_nodes_server::RouterNodes;
use hearth_proto::router_nodes::{
    ForwardEngineReportRequest, ForwardHttpRequest, ForwardHttpResponse, HttpHead, ListEvictionsRequest,
    ListEvictionsResponse,
};
use hearth_proto::{ClusterId, NamespaceId};
use hearth_service_common::grpc::request::{CallerNamespace, keys_of, namespace_of};
use tonic::{Request, Response, Status};
use tower::ServiceExt;

use super::{Forwarder, scope_of};
use crate::ingest::EngineReports;
use crate::node::LocalNode;

/// The gRPC service.
pub(crate) struct RouterNodesService {
    pub(crate) node: Arc<LocalNode>,
    pub(crate) forwarder: Arc<Forwarder>,
    pub(crate) reports: Arc<EngineReports>,
    pub(crate) cluster_id: ClusterId,
    /// The handlers of forwarded requests. They do not forward.
    pub(crate) http_routes: axum::Router,
}

impl RouterNodes for RouterNodesService {
    type ForwardHttpStream = BoxStream<'static, Result<ForwardHttpResponse, Status>>;

    /// Serves an HTTP request that another node has forwarded, and streams the response back to that node.
    async fn forward_http(
        &self,
        request: Request<ForwardHttpRequest>,
    ) -> Result<Response<Self::ForwardHttpStream>, Status> {
        let namespace = namespace_of(&request);
        let ForwardHttpRequest { cluster_id: scope, method, path_and_query, body } = request.into_inner();
        self.forwarder.accept_forwarded(&scope, namespace).await?;

        let request = axum::http::Request::builder()
            .method(method.as_str())
            .uri(path_and_query)
            .extension(CallerNamespace(namespace))
            .body(Body::from(body))
            .map_err(|error| Status::invalid_argument(format!("the request is not valid HTTP: {error}")))?;
        let Ok(mut response) = self.http_routes.clone().oneshot(request).await;

        // The first message has the response head, and the others have the body chunks.
        let content_type = response.headers().get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok());
        let head = HttpHead {
            status: response.status().as_u16().into(),
            content_type: content_type.unwrap_or_default().to_owned(),
            placed_worker: response.extensions_mut().remove(),
        };
        let first = ForwardHttpResponse { head: Some(head), ..ForwardHttpResponse::default() };
        let body = response
            .into_body()
            .into_data_stream()
            .map_ok(|body| ForwardHttpResponse { head: None, body })
            .map_err(|error| Status::aborted(error.to_string()));
        Ok(Response::new(stream::iter([Ok(first)]).chain(body).boxed()))
    }

    async fn forward_engine_report(
        &self,
        request: Request<ForwardEngineReportRequest>,
    ) -> Result<Response<ReportEngineResponse>, Status> {
        let ForwardEngineReportRequest { cluster_id, namespace_id, report, sender_host } =
            request.into_inner();
        self.forwarder.accept_forwarded(&cluster_id, NamespaceId::DEFAULT).await?;
        let response =
            self.reports.receive(NamespaceId(namespace_id), report.unwrap_or_default(), &sender_host).await?;
        Ok(Response::new(response))
    }

    /// Returns this node's eviction record for each key, with which the router explains a miss.
    async fn list_evictions(
        &self,
        request: Request<ListEvictionsRequest>,
    ) -> Result<Response<ListEvictionsResponse>, Status> {
        let namespace = namespace_of(&request);
        let ListEvictionsRequest { cluster_id: scope, keys } = request.into_inner();
        if scope != scope_of(self.cluster_id, namespace) {
            let own_id = self.cluster_id;
            return Err(Status::failed_precondition(format!(
                "this node belongs to another cluster, {own_id}"
            )));
        }
        let keys = keys_of(&keys, 1)?;
        let blocks = self.node.eviction_records(namespace, &keys);
        Ok(Response::new(ListEvictionsResponse { blocks }))
    }
}
