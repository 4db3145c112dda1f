//! The response to a gRPC call that arrives at an HTTP port, because the client's address has the wrong port.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::header;
use axum::middleware::Next;
use axum::response::Response;
use tonic::Status;

use super::NodeHealth;

/// Response header with the port of the node's gRPC services.
const LISTEN_PORT_HEADER: &str = "hearth-listen-port";

/// Middleware that responds to a gRPC call at an HTTP port with an error that names the node's gRPC port. The caller would
/// otherwise report only that the response has no gRPC status. Other requests pass unchanged.
pub(super) async fn explain(State(health): State<Arc<NodeHealth>>, request: Request, next: Next) -> Response {
    let content_type = request.headers().get(header::CONTENT_TYPE);
    let is_grpc = content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"));
    if !is_grpc {
        return next.run(request).await;
    }

    let Some(port) = health.listen_port() else {
        let problem = "this is an HTTP port of a node that is starting; use the port of its --listen";
        return Status::unavailable(problem).into_http();
    };
    let mut status =
        Status::unavailable(format!("this is an HTTP port; use port {port}, the --listen of this node"));
    status.metadata_mut().insert(LISTEN_PORT_HEADER, port.into());
    status.into_http()
}
