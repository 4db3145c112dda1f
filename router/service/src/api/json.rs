//! JSON front end of the `Router` service: `/v1/lookup`, `/v1/place` and the other calls.

use std::time::{Duration, Instant};

use axum::body::Bytes;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use axum::{Extension, Json, Router};
use hearth_cluster::LookupResult as DirectoryAnswer;
use hearth_proto::limits::CALL_DEADLINE_MS_DEFAULT;
use hearth_proto::router::{Chain, LookupPrefixRequest, PlacePromptRequest};
use serde::de::DeserializeOwned;

use super::explain::EXPLAIN_MS_MAX;
use super::place::PlacedWorker;
use crate::error::ApiError;
use crate::json::parse_json;
use crate::{ROUTER_SHORT_REQUEST_BYTES, Routing, run_request};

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
    handle_chain(
        routing,
        body,
        |request: &LookupPrefixRequest| request.chain.as_ref(),
        |routing, request, fetched| Ok(Json(routing.lookup(request, fetched)?).into_response()),
    )
    .await
}

async fn place(State(routing): State<Routing>, body: Bytes) -> Response {
    handle_chain(
        routing,
        body,
        |request: &PlacePromptRequest| request.chain.as_ref(),
        |routing, request, fetched| {
            let placed = routing.place(request, fetched)?;
            Ok((Extension(PlacedWorker::of(&placed)), Json(placed)).into_response())
        },
    )
    .await
}

async fn complete(State(routing): State<Routing>, body: Bytes) -> Response {
    handle(routing, body, |routing, request| routing.complete(&request).map(Json)).await
}

async fn report(State(routing): State<Routing>, body: Bytes) -> Response {
    handle(routing, body, |routing, request| routing.report(request).map(Json)).await
}

async fn explain(State(routing): State<Routing>, body: Bytes) -> Response {
    let read = move || parse_json(&body, Some(2)).map_err(ApiError::from);
    let deadline = Instant::now() + Duration::from_millis(EXPLAIN_MS_MAX);
    routing
        .explain(read, deadline)
        .await
        .map_or_else(IntoResponse::into_response, |response| Json(response).into_response())
}

/// Parses and handles a request that names a chain.
async fn handle_chain<Q: DeserializeOwned + Send + 'static>(
    routing: Routing,
    body: Bytes,
    chain_of: fn(&Q) -> Option<&Chain>,
    answer: fn(&Routing, &Q, Option<DirectoryAnswer>) -> Result<Response, ApiError>,
) -> Response {
    let is_long = body.len() > ROUTER_SHORT_REQUEST_BYTES;
    let deadline = Instant::now() + Duration::from_millis(CALL_DEADLINE_MS_DEFAULT);
    let read = move || parse_json(&body, Some(2)).map_err(ApiError::from);
    routing.answer_chain(is_long, deadline, read, chain_of, answer).await.into_response()
}

/// Parses and handles any other request.
async fn handle<Q: DeserializeOwned + 'static, A: IntoResponse + 'static>(
    routing: Routing,
    body: Bytes,
    handler: fn(&Routing, Q) -> Result<A, ApiError>,
) -> Response {
    let is_long = body.len() > ROUTER_SHORT_REQUEST_BYTES;
    // The content type is ignored, because some clients do not send it.
    let work = move || match parse_json(&body, None)
        .map_err(ApiError::from)
        .and_then(|request| handler(&routing, request))
    {
        Ok(response) => response.into_response(),
        Err(error) => error.into_response(),
    };
    run_request(is_long, work).await
}
