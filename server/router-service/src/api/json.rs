//! JSON front end of the `Router` service: `/v1/lookup`, `/v1/place` and the other calls.

use std::time::Instant;

use axum::body::Bytes;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use axum::{Extension, Json, Router};
use serde::de::DeserializeOwned;

use super::explain::EXPLAIN_TIMEOUT;
use super::place::placed_worker;
use crate::error::ApiError;
use crate::json::parse_json;
use crate::{Routing, run_request};

/// Nesting depth of the field `chain.token_ids` in a request. The parser exempts that list from its limit of JSON
/// values.
const TOKENS_DEPTH: Option<usize> = Some(2);

/// Returns the routes of the service.
pub(crate) fn routes(routing: Routing) -> Router {
    Router::new()
        .route("/v1/lookup", post(lookup))
        .route("/v1/place", post(place))
        .route("/v1/complete", post(complete))
        .route("/v1/report", post(report))
        .route("/v1/explain", post(explain))
        .with_state(routing)
}

async fn lookup(State(routing): State<Routing>, body: Bytes) -> Response {
    handle(routing, body, TOKENS_DEPTH, |routing, request| routing.lookup(&request).map(Json)).await
}

async fn place(State(routing): State<Routing>, body: Bytes) -> Response {
    handle(routing, body, TOKENS_DEPTH, |routing, request| {
        let placed = routing.place(&request)?;
        Ok((Extension(placed_worker(&placed)), Json(placed)))
    })
    .await
}

async fn complete(State(routing): State<Routing>, body: Bytes) -> Response {
    handle(routing, body, None, |routing, request| routing.complete(&request).map(Json)).await
}

async fn report(State(routing): State<Routing>, body: Bytes) -> Response {
    handle(routing, body, None, |routing, request| routing.report(&request).map(Json)).await
}

async fn explain(State(routing): State<Routing>, body: Bytes) -> Response {
    let deadline = Instant::now() + EXPLAIN_TIMEOUT;
    match routing.explain(move || Ok(parse_json(&body, TOKENS_DEPTH)?), deadline).await {
        Ok(response) => Json(response).into_response(),
        Err(error) => error.into_response(),
    }
}

/// Parses a JSON body, calls `handler` with the request, and converts the result or error to an HTTP response. A large
/// body is processed on a thread for blocking work. `tokens_depth` is the nesting depth of the request's `token_ids`,
/// if it has that field.
async fn handle<Q: DeserializeOwned + 'static, A: IntoResponse + 'static>(
    routing: Routing,
    body: Bytes,
    tokens_depth: Option<usize>,
    handler: fn(&Routing, Q) -> Result<A, ApiError>,
) -> Response {
    // The content type is ignored, because some clients do not send it.
    run_request(body.len(), move || match parse_json(&body, tokens_depth) {
        Ok(request) => handler(&routing, request).into_response(),
        Err(error) => ApiError::from(error).into_response(),
    })
    .await
}
