//! The part of the console's status that comes from the router, which may be on another node.

use std::time::Instant;

use axum::body::{Body, to_bytes};
use axum::extract::Request;
use hearth_proto::NamespaceId;
use hearth_proto::limits::GRPC_MESSAGE_BYTES_MAX;
use hearth_proto::router::ServedModel;
use hearth_service_common::grpc::request::CallerNamespace;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tower::ServiceExt;

use super::history::HistoryReport;
use super::{HttpState, metrics_text, router_routes};

/// The `/console/router` response.
#[derive(Serialize, Deserialize)]
pub(super) struct RouterStatus {
    /// Prefixes, sessions, misses and workers.
    pub(super) usage: Value,
    /// The served models with their prompt tokens.
    pub(super) models: Vec<ServedModel>,
    pub(super) history: HistoryReport,
}

impl RouterStatus {
    /// Returns the router's part of the status as this node itself knows it. The usage is empty unless this node is the
    /// router.
    pub(super) async fn of(state: &HttpState) -> Self {
        let usage = json!(state.routing.usage_report().await);
        let metrics = metrics_text(state).await;
        let history = state.console.inner.history.lock().report(Instant::now(), &metrics);
        Self { usage, models: state.routing.served_models(), history }
    }

    /// Returns the router's status, or a human-readable message if the router does not respond.
    pub(super) async fn fetch(state: &HttpState) -> Result<Self, String> {
        // These routes respond locally if this node is the router, and otherwise forward the request. The response covers all
        // namespaces.
        let routes = state.routing.with_forwarding(router_routes(state.clone()));
        let request = Request::get("/console/router")
            .extension(CallerNamespace(NamespaceId::DEFAULT))
            .body(Body::empty())
            .expect("the path is valid");
        let Ok(response) = routes.oneshot(request).await;

        // A body that is unreadable or not JSON becomes null, which the last step reports as invalid.
        let body = to_bytes(response.into_body(), GRPC_MESSAGE_BYTES_MAX).await.unwrap_or_default();
        let answer: Value = serde_json::from_slice(&body).unwrap_or_default();
        if let Some(error) = answer["error"].as_str() {
            return Err(error.to_owned());
        }
        serde_json::from_value(answer).map_err(|error| format!("the router's response is invalid: {error}"))
    }
}
