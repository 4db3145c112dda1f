//! The response to a call that this build does not implement.

use axum::extract::Request;
use axum::middleware::Next;
use axum::response::Response;
use tonic::{Code, Status};

/// Middleware that adds a message to the status for an unknown service or method. tonic's status has none, so a caller
/// running a different build would report an empty reason.
pub(crate) async fn explain(request: Request, next: Next) -> Response {
    let uri = request.uri().clone();
    let response = next.run(request).await;
    let Some(status) = Status::from_header_map(response.headers()) else { return response };
    if status.code() != Code::Unimplemented || !status.message().is_empty() {
        return response;
    }

    let method = uri.path();
    let version = env!("CARGO_PKG_VERSION");
    let problem = format!(
        "this node (hearthd {version}) does not serve the call {method}; if the node has joined its cluster, the caller \
         is of another build: use the same build for both"
    );
    Status::unimplemented(problem).into_http()
}
