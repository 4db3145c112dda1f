//! HTTP request forwarding. Requests are tunnelled through the `ForwardHttp` gRPC call, because nodes reach each other only
//! on their gRPC ports.

use std::sync::Arc;

use axum::Extension;
use axum::body::{Body, Bytes};
use axum::extract::{FromRequest, Request, State};
use axum::http::{HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use futures::TryStreamExt;
use hearth_proto::limits::GRPC_MESSAGE_BYTES_MAX;
use hearth_proto::router_nodes::router_nodes_client::RouterNodesClient;
use hearth_proto::router_nodes::{ForwardHttpRequest, HttpHead};
use hearth_service_common::grpc::request::CallerNamespace;
use hearth_service_common::peers::request_in;
use tonic::Status;

use super::{Destination, FORWARD_TIMEOUT, Forwarder, RouterConnection, RouterUnavailable};
use crate::ingest::REGISTER_TIMEOUT;

/// Middleware that sends an HTTP request to the node that is the router. If this node is the router, the request goes
/// to the local handler. Otherwise it is forwarded in a gRPC call, and the router's response is returned.
pub(crate) async fn forward_http(
    State(forwarder): State<Arc<Forwarder>>,
    Extension(CallerNamespace(namespace)): Extension<CallerNamespace>,
    request: Request,
    next: Next,
) -> Result<Response, RouterUnavailable> {
    let router = match forwarder.destination().await? {
        Destination::ThisNode => return Ok(next.run(request).await),
        Destination::Router(router) => router,
    };

    let method = request.method().to_string();
    let uri = request.uri().clone();
    let body = match Bytes::from_request(request, &()).await {
        Ok(body) => body,
        Err(rejection) => return Ok(rejection.into_response()),
    };
    let path_and_query = uri.path_and_query().map(ToString::to_string).unwrap_or_default();
    let message = ForwardHttpRequest { cluster_id: router.scope(namespace), method, path_and_query, body };
    let request =
        request_in(&router.cluster, namespace, message).ok_or(RouterUnavailable::NamespaceDeleted)?;

    let timeout = match uri.path() {
        // The router waits for a commit before it responds to these requests.
        "/register" | "/unregister" => REGISTER_TIMEOUT + FORWARD_TIMEOUT,
        _ => FORWARD_TIMEOUT,
    };
    let answer = if uri.path() == "/dump" {
        // A dump is too large to collect. It has its own connection, so that a slow reader delays no other call.
        let own_connection = RouterConnection::open(&router.cluster, router.node.clone())?;
        tokio::time::timeout(timeout, own_connection.stream_response(request)).await
    } else {
        tokio::time::timeout(timeout, router.collect_response(request)).await
    };
    match answer {
        Ok(Ok(response)) => Ok(response),
        Ok(Err(status)) => Err(router.unanswered(status.message())),
        Err(elapsed) => Err(router.unanswered(elapsed)),
    }
}

impl RouterConnection {
    /// Sends a request, and returns the response when its whole body has arrived.
    async fn collect_response(
        &self,
        request: tonic::Request<ForwardHttpRequest>,
    ) -> Result<Response, Status> {
        let (head, body) = self.stream_response(request).await?.into_parts();
        let body = axum::body::to_bytes(body, GRPC_MESSAGE_BYTES_MAX).await;
        let body = body.map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(Response::from_parts(head, body.into()))
    }

    /// Forwards an HTTP request to the router, and returns the response as soon as its status and headers have arrived.
    /// The body arrives while the caller reads it.
    async fn stream_response(&self, request: tonic::Request<ForwardHttpRequest>) -> Result<Response, Status> {
        let mut client =
            RouterNodesClient::new(self.channel.clone()).max_decoding_message_size(GRPC_MESSAGE_BYTES_MAX);
        let mut messages = client.forward_http(request).await?.into_inner();
        let head = messages.message().await?.and_then(|first| first.head);
        let body = Body::from_stream(messages.map_ok(|message| message.body));
        let response = head.and_then(|head| build_response(head, body));
        response.ok_or_else(|| Status::internal("the response has no valid head"))
    }
}

/// Builds the HTTP response from what the router has sent. Returns `None` if the head is not valid HTTP.
fn build_response(head: HttpHead, body: Body) -> Option<Response> {
    let mut response = Response::new(body);
    let status = u16::try_from(head.status).ok()?;
    *response.status_mut() = StatusCode::from_u16(status).ok()?;
    if !head.content_type.is_empty() {
        let content_type = HeaderValue::try_from(head.content_type).ok()?;
        response.headers_mut().insert(header::CONTENT_TYPE, content_type);
    }
    if let Some(worker) = head.placed_worker {
        response.extensions_mut().insert(worker);
    }
    Some(response)
}
