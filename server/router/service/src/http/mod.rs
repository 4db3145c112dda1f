//! The HTTP routes that every node serves locally, and the body size limit for the router's routes.

pub(crate) mod openapi;

use std::sync::LazyLock;

use axum::extract::DefaultBodyLimit;
use axum::http::{StatusCode, header};
use axum::middleware::map_response;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Json, Router};
use hearth_proto::limits::ROUTER_REQUEST_BYTES_MAX;

use crate::json::ErrorResponse;

static OPENAPI: LazyLock<utoipa::openapi::OpenApi> = LazyLock::new(openapi::openapi_document);

/// Returns the router API's HTTP routes that every node serves locally.
pub fn local_http_routes() -> Router {
    Router::new()
        .route("/openapi.json", get(|| async { Json(&*OPENAPI) }))
        .route("/health", get(|| async { "alive\n" }))
}

/// Makes the routes refuse bodies above [`ROUTER_REQUEST_BYTES_MAX`], with an error in JSON.
pub(crate) fn limit_bodies(routes: Router) -> Router {
    routes.layer(DefaultBodyLimit::max(ROUTER_REQUEST_BYTES_MAX)).layer(map_response(explain_size_limit))
}

/// Replaces the plain-text response to an oversized body by a JSON error that states the limit.
async fn explain_size_limit(response: Response) -> Response {
    if response.status() != StatusCode::PAYLOAD_TOO_LARGE {
        return response;
    }
    // The handlers use this status for other limits, which their JSON errors already state.
    let content_type = response.headers().get(header::CONTENT_TYPE);
    if content_type.is_some_and(|content_type| content_type.as_bytes() == b"application/json") {
        return response;
    }
    let error = format!("the request is larger than {ROUTER_REQUEST_BYTES_MAX} bytes; split it");
    (StatusCode::PAYLOAD_TOO_LARGE, Json(ErrorResponse { error })).into_response()
}
