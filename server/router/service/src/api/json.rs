//! JSON front end for the `Router` service: `/v1/lookup`, `/v1/place` and the other calls.

use std::sync::Arc;
use std::time::Instant;

use axum::body::Bytes;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use axum::{Extension, Json, Router};
use hearth_service_common::grpc::request::CallerNamespace;
use serde::de::DeserializeOwned;

use super::explain::EXPLAIN_TIMEOUT;
use super::place::placed_worker;
use super::{Explainer, Hinter, Placer, PrefixLookup, RouterApi};
use crate::error::ApiError;
use crate::ingest::EngineReports;
use crate::json::parse_json;
use crate::run_request;

/// Nesting depth of the `chain.token_ids` field in a request. The parser exempts that list from its JSON value limit.
const TOKENS_DEPTH: Option<usize> = Some(2);

/// Returns the routes of the service.
pub(crate) fn routes(api: RouterApi) -> Router {
    Router::new()
        .route("/v1/lookup", post(lookup).with_state(api.lookup))
        .route("/v1/place", post(place).with_state(Arc::clone(&api.placer)))
        .route("/v1/complete", post(complete).with_state(api.placer))
        .route("/v1/hint", post(hint).with_state(api.hinter))
        .route("/v1/report", post(report).with_state(api.reports))
        .route("/v1/explain", post(explain).with_state(api.explainer))
}

async fn lookup(
    State(lookup): State<Arc<PrefixLookup>>,
    Extension(CallerNamespace(namespace)): Extension<CallerNamespace>,
    body: Bytes,
) -> Response {
    handle(body, TOKENS_DEPTH, move |request| lookup.answer(namespace, &request).map(Json)).await
}

async fn place(
    State(placer): State<Arc<Placer>>,
    Extension(CallerNamespace(namespace)): Extension<CallerNamespace>,
    body: Bytes,
) -> Response {
    handle(body, TOKENS_DEPTH, move |request| {
        let placed = placer.place(namespace, &request)?;
        Ok((Extension(placed_worker(&placed)), Json(placed)))
    })
    .await
}

async fn complete(
    State(placer): State<Arc<Placer>>,
    Extension(CallerNamespace(namespace)): Extension<CallerNamespace>,
    body: Bytes,
) -> Response {
    handle(body, None, move |request| placer.complete(namespace, &request).map(Json)).await
}

async fn hint(
    State(hinter): State<Arc<Hinter>>,
    Extension(CallerNamespace(namespace)): Extension<CallerNamespace>,
    body: Bytes,
) -> Response {
    handle(body, TOKENS_DEPTH, move |request| hinter.hint(namespace, &request).map(Json)).await
}

async fn report(
    State(reports): State<Arc<EngineReports>>,
    Extension(CallerNamespace(namespace)): Extension<CallerNamespace>,
    body: Bytes,
) -> Response {
    handle(body, None, move |request| reports.record_measurements(namespace, &request).map(Json)).await
}

async fn explain(
    State(explainer): State<Arc<Explainer>>,
    Extension(CallerNamespace(namespace)): Extension<CallerNamespace>,
    body: Bytes,
) -> Response {
    let deadline = Instant::now() + EXPLAIN_TIMEOUT;
    match explainer.explain(namespace, move || Ok(parse_json(&body, TOKENS_DEPTH)?), deadline).await {
        Ok(response) => Json(response).into_response(),
        Err(error) => error.into_response(),
    }
}

/// Parses a JSON body, calls `handler` with the request, and converts the result or error to an HTTP response. A large
/// body is processed on a thread for blocking work. `tokens_depth` is the nesting depth of the request's `token_ids`,
/// if it has that field.
async fn handle<Q: DeserializeOwned + 'static, A: IntoResponse + 'static>(
    body: Bytes,
    tokens_depth: Option<usize>,
    handler: impl FnOnce(Q) -> Result<A, ApiError> + Send + 'static,
) -> Response {
    // The content type is ignored, because some clients do not send it.
    run_request(body.len(), move || match parse_json(&body, tokens_depth) {
        Ok(request) => handler(request).into_response(),
        Err(error) => ApiError::from(error).into_response(),
    })
    .await
}
