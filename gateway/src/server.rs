//! The HTTP interface for clients.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::extract::{FromRequestParts, Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use hearth_server::callers::{OwnHosts, without_names};
use hearth_server::telemetry::trace_of;
use metrics_exporter_prometheus::PrometheusHandle;
use serde_json::{Value, json};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tower_http::decompression::RequestDecompressionLayer;

use crate::gateway::{EventWriter, Gateway, PreparedRequest, record_stage};
use crate::model::LONG_PROMPT_BYTES;
use crate::protocols::conversation::Conversation;
use crate::protocols::{
    ApiError, ErrorKind, EventEncoder, GenerateRequest, Protocol, ReplyOptions, chat, messages, responses,
    unix_seconds,
};
use crate::tenants::Tenant;

/// Limit of a request's body, also after decompression. A prompt of a million tokens has about 5 MB.
const BODY_BYTES_MAX: usize = 64 << 20;
/// Limit of the values in a body.
const BODY_VALUES_MAX: usize = 1 << 20;
/// Values are counted exactly only if a quick estimate exceeds this number.
const ESTIMATED_VALUES_MAX: usize = 1 << 15;
/// Estimated memory of one parsed JSON value.
const VALUE_BYTES: usize = 256;
/// Limit of the memory for the values of all bodies, in kilobytes.
const VALUES_KB_MAX: usize = 512 << 10;
/// Time in which a body must arrive.
const BODY_TIMEOUT: Duration = Duration::from_secs(120);
/// Time without an event after which a ping is sent. Claude Code ends a stream that is silent for five minutes.
const PING_INTERVAL: Duration = Duration::from_secs(10);
/// Time for which the response headers wait for an engine to accept the request. An error within this time gets its own
/// HTTP status; a later error is an event.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(5);
/// Events that are buffered for a client that reads slowly. When the buffer is full, the engine's stream waits too, for
/// a limited time.
const EVENTS_MAX: usize = 1_024;
/// Names the part of a prompt that changed since the last request of the session.
const CHANGED_HEADER: &str = "x-hearth-prefix-changed";

/// What the handlers share.
#[derive(Clone)]
pub struct ServerState {
    /// The models, sessions and tenants.
    pub gateway: Arc<Gateway>,
    /// Renders the metrics for `/metrics`.
    pub prometheus: PrometheusHandle,
    /// Whether load balancers must send no further requests.
    pub is_stopping: Arc<AtomicBool>,
    /// The names under which web browsers may reach the gateway.
    hosts: OwnHosts,
    /// The memory for the values of bodies, in kilobytes.
    values: Arc<Semaphore>,
}

impl ServerState {
    /// Returns the state of a server that is not stopping.
    pub fn new(gateway: Arc<Gateway>, prometheus: PrometheusHandle, hosts: OwnHosts) -> Self {
        let values = Arc::new(Semaphore::new(VALUES_KB_MAX));
        Self { gateway, prometheus, is_stopping: Arc::default(), hosts, values }
    }

    /// Counts a request for its tenant, and reads its body with the memory that it needs.
    async fn read(&self, tenant: &Tenant, body: Body) -> Result<ReadBody, ApiError> {
        tenant.admit()?;
        let (mut bytes, mut memory) = (Vec::new(), reserve(tenant, 1)?);
        let read = async {
            let mut parts = body.into_data_stream();
            while let Some(part) = parts.next().await {
                let part =
                    part.map_err(|error| ApiError::invalid(format!("the body cannot be read: {error}")))?;
                if bytes.len() + part.len() > BODY_BYTES_MAX {
                    let message = format!("the body is too large; send at most {BODY_BYTES_MAX} bytes");
                    return Err(ApiError { message, kind: ErrorKind::TooLarge });
                }
                bytes.extend_from_slice(&part);
                let missing = (bytes.len() >> 10).saturating_sub(memory.num_permits());
                memory.merge(reserve(tenant, missing)?);
                // A few compressed kilobytes can become thousands of chunks without any wait for the socket, so the
                // task yields to others here.
                tokio::task::yield_now().await;
            }
            Ok(())
        };
        let late =
            |_| ApiError::invalid(format!("the body did not arrive within {} s", BODY_TIMEOUT.as_secs()));
        tokio::time::timeout(BODY_TIMEOUT, read).await.map_err(late)??;
        let (values, bytes) = match bytes.len() > LONG_PROMPT_BYTES {
            true => {
                tokio::task::spawn_blocking(|| (count_values(&bytes), bytes)).await.map_err(unprocessed)?
            }
            false => (count_values(&bytes), bytes),
        };
        if values > BODY_VALUES_MAX {
            let message = format!("the body has {values} values; send at most {BODY_VALUES_MAX}");
            return Err(ApiError { message, kind: ErrorKind::TooLarge });
        }
        // A long body waits for its tenant's turn first, so that it does not occupy the memory of all tenants while it
        // waits.
        let turn = match bytes.len() > LONG_PROMPT_BYTES {
            true => Arc::clone(&tenant.memory().long_body).acquire_owned().await.ok(),
            false => None,
        };
        // This wait has no timeout, because parsed values occupy their memory only for some milliseconds.
        let values_kb = ((values * VALUE_BYTES) >> 10) as u32;
        let values = Arc::clone(&self.values).acquire_many_owned(values_kb).await.ok();
        Ok(ReadBody { bytes, _memory: (memory, values), _turn: turn })
    }
}

fn reserve(tenant: &Tenant, kilobytes: usize) -> Result<OwnedSemaphorePermit, ApiError> {
    let permits = u32::try_from(kilobytes).unwrap_or(u32::MAX);
    Arc::clone(&tenant.memory().bodies).try_acquire_many_owned(permits).map_err(|_| {
        let message = "too many large requests arrive at the same time; retry later".into();
        ApiError { message, kind: ErrorKind::Overloaded }
    })
}

/// The body of a request.
struct ReadBody {
    bytes: Vec<u8>,
    _memory: (OwnedSemaphorePermit, Option<OwnedSemaphorePermit>),
    _turn: Option<OwnedSemaphorePermit>,
}

/// Returns an upper estimate of the number of values in a JSON text.
fn count_values(json: &[u8]) -> usize {
    let is_separator = |byte: u8| (byte == b',') | (byte == b'[') | (byte == b'{');
    // This estimate also counts separators inside strings, but it is fast because the compiler vectorises it.
    let count_chunk =
        |chunk: &[u8]| chunk.iter().fold(0, |sum: u8, byte| sum.wrapping_add(is_separator(*byte).into()));
    let bound: usize = json.chunks(128).map(|chunk| usize::from(count_chunk(chunk))).sum();
    if bound < ESTIMATED_VALUES_MAX {
        return bound + 1;
    }
    let (mut count, mut is_text, mut is_escaped) = (1, false, false);
    for byte in json {
        match byte {
            _ if is_escaped => is_escaped = false,
            b'\\' => is_escaped = is_text,
            b'"' => is_text = !is_text,
            _ => count += usize::from(!is_text && is_separator(*byte)),
        }
    }
    count
}

/// Returns all routes.
pub fn routes(state: ServerState) -> Router {
    let authenticated = Router::new()
        .route("/v1/chat/completions", post(serve_chat))
        .route("/v1/responses", post(serve_responses))
        .route("/v1/responses/input_tokens", post(count_response_tokens))
        .route("/v1/messages", post(serve_messages))
        .route("/v1/messages/count_tokens", post(count_message_tokens))
        .route("/v1/models", get(list_models))
        .route("/v1/models/{*name}", get(show_model))
        .layer(middleware::from_fn_with_state(state.clone(), check_key));
    Router::new()
        .route("/health", get(|| async { "alive\n" }))
        .route("/ready", get(is_ready))
        .route("/api/hello", get(|| async { "ready\n" }))
        .route("/metrics", get(show_metrics))
        .merge(authenticated)
        .layer(RequestDecompressionLayer::new())
        .layer(middleware::from_fn(add_error_body))
        .with_state(state)
}

/// Adds an error in the client's protocol to the empty responses with which the libraries refuse a request.
async fn add_error_body(request: Request, next: Next) -> Response {
    let (method, uri) = (request.method().clone(), request.uri().clone());
    let protocol = error_protocol(uri.path(), request.headers());
    let response = next.run(request).await;
    let path = uri.path();
    let error = match response.status() {
        _ if response.headers().contains_key(header::CONTENT_TYPE) => return response,
        StatusCode::NOT_FOUND => {
            let message = format!("the path {path} does not exist; check the base URL");
            ApiError { message, kind: ErrorKind::NotFound }
        }
        StatusCode::METHOD_NOT_ALLOWED => {
            ApiError::invalid(format!("{path} does not accept {method}; use a method of the header `allow`"))
        }
        StatusCode::UNSUPPORTED_MEDIA_TYPE => {
            ApiError::invalid("the `content-encoding` is not supported; use gzip, zstd or none")
        }
        _ => return response,
    };
    let (mut parts, _) = response.into_parts();
    parts.headers.remove(header::CONTENT_LENGTH);
    (parts, Json(error.to_body(protocol))).into_response()
}

/// Returns the protocol for the errors of a request that has not reached its handler.
fn error_protocol(path: &str, headers: &HeaderMap) -> Protocol {
    let is_messages = path.starts_with("/v1/messages") || headers.contains_key("anthropic-version");
    if is_messages { Protocol::Messages } else { Protocol::Chat }
}

/// For load balancers: whether some engine can serve requests.
async fn is_ready(State(state): State<ServerState>) -> (StatusCode, &'static str) {
    if state.is_stopping.load(Ordering::Relaxed) {
        return (StatusCode::SERVICE_UNAVAILABLE, "stopping\n");
    }
    let fleet = &state.gateway.fleet;
    let has_engine = |name: &String| {
        let engines = fleet.model(name).map(|served| served.placement.engines()).unwrap_or_default();
        engines.iter().any(|engine| engine.is_available())
    };
    match fleet.names().iter().any(has_engine) {
        true => (StatusCode::OK, "ready\n"),
        false => (StatusCode::SERVICE_UNAVAILABLE, "no engine is available\n"),
    }
}

async fn show_metrics(State(state): State<ServerState>, headers: HeaderMap) -> String {
    state.gateway.fleet.refresh_metrics();
    let metrics = state.prometheus.render();
    if state.gateway.policy().may_read_names(key_of(&headers)) { metrics } else { without_names(&metrics) }
}

/// Finds the tenant by the key, which clients send as `Authorization: Bearer` or `x-api-key`.
async fn check_key(State(state): State<ServerState>, mut request: Request, next: Next) -> Response {
    let tenants = &state.gateway.policy().tenants;
    // The origin is checked only on a gateway without keys. With keys, a foreign web page is refused because it has
    // none.
    let refusal = if tenants.have_keys() { None } else { state.hosts.refusal(&request) };
    let tenant = match refusal {
        Some(message) => Err(ApiError { message, kind: ErrorKind::Forbidden }),
        None => tenants.find(key_of(request.headers())),
    };
    match tenant {
        Ok(tenant) => {
            request.extensions_mut().insert(tenant);
            next.run(request).await
        }
        Err(error) => error_response(&error, error_protocol(request.uri().path(), request.headers())),
    }
}

fn key_of(headers: &HeaderMap) -> &str {
    let text = |name| headers.get(name).and_then(|value| value.to_str().ok());
    let authorization = text("authorization").and_then(|value| value.split_once(' '));
    let bearer = authorization.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"));
    bearer.map(|(_, key)| key.trim_start()).or_else(|| text("x-api-key")).unwrap_or_default()
}

async fn serve_chat(client: Client, body: Body) -> Response {
    serve(client, Protocol::Chat, body).await
}

async fn serve_responses(client: Client, body: Body) -> Response {
    serve(client, Protocol::Responses, body).await
}

async fn serve_messages(client: Client, body: Body) -> Response {
    serve(client, Protocol::Messages, body).await
}

/// The sender of a request: its tenant and its headers.
struct Client {
    state: ServerState,
    tenant: Arc<Tenant>,
    headers: HeaderMap,
}

impl FromRequestParts<ServerState> for Client {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, state: &ServerState) -> Result<Self, Infallible> {
        let tenant = parts.extensions.get().cloned().expect("`check_key` has added the tenant");
        Ok(Self { state: state.clone(), tenant, headers: parts.headers.clone() })
    }
}

async fn serve(client: Client, protocol: Protocol, body: Body) -> Response {
    let gateway = Arc::clone(&client.state.gateway);
    match prepare(client, protocol, body).await {
        Ok((prepared, reply)) => {
            let changed = prepared.changed.map(|changed| changed.to_string());
            let mut response = match reply {
                Reply::Events(encoder) => stream(gateway, prepared, protocol, encoder).await,
                Reply::Body(options, tools) => match gateway.serve(prepared, protocol, None).await {
                    Err(error) => error_response(&error, protocol),
                    Ok(answer) => Json(match protocol {
                        Protocol::Chat => chat::to_body(&answer, &tools),
                        Protocol::Responses => responses::to_body(&answer, &options, &tools),
                        Protocol::Messages => messages::to_body(&answer),
                    })
                    .into_response(),
                },
            };
            if let Some(changed) = changed.and_then(|changed| changed.parse().ok()) {
                response.headers_mut().insert(CHANGED_HEADER, changed);
            }
            response
        }
        Err(error) => error_response(&error, protocol),
    }
}

/// The form of an answer.
enum Reply {
    Events(Box<dyn EventEncoder>),
    /// One body, which depends on these options and the tools.
    Body(ReplyOptions, Conversation),
}

async fn prepare(
    client: Client,
    protocol: Protocol,
    body: Body,
) -> Result<(PreparedRequest, Reply), ApiError> {
    let body = client.state.read(&client.tenant, body).await?;
    // Templates and tokenizers compute for milliseconds.
    let prepared = tokio::task::spawn_blocking(move || {
        let began = Instant::now();
        let mut request = parse(protocol, &body)?;
        record_stage("parse", began.elapsed());
        request.hints.read_headers(&client.headers);
        for field in &request.ignored {
            tracing::debug!(field, protocol = protocol.name(), "a field of the request was ignored");
        }
        metrics::counter!("hearth_gateway_ignored_fields_total").increment(request.ignored.len() as u64);
        let reply = match (request.is_streamed, protocol) {
            (false, _) => Reply::Body(request.reply.clone(), request.conversation.only_tools()),
            (true, Protocol::Chat) => Reply::Events(Box::new(chat::ChatEncoder::new(&request))),
            (true, Protocol::Responses) => {
                Reply::Events(Box::new(responses::ResponsesEncoder::new(&request)))
            }
            (true, Protocol::Messages) => Reply::Events(Box::new(messages::MessagesEncoder::default())),
        };
        let mut prepared = client.state.gateway.prepare(request, client.tenant)?;
        prepared.trace = trace_of(&client.headers);
        Ok((prepared, reply))
    });
    prepared.await.map_err(unprocessed)?
}

/// Returns the error for a computation that has panicked.
fn unprocessed(error: tokio::task::JoinError) -> ApiError {
    ApiError {
        message: format!("the request could not be processed: {error}"),
        kind: ErrorKind::EngineFailed,
    }
}

fn parse(protocol: Protocol, body: &ReadBody) -> Result<GenerateRequest, ApiError> {
    let invalid = |error| ApiError::invalid(format!("the body is not valid JSON: {error}"));
    let body: Value = serde_json::from_slice(&body.bytes).map_err(invalid)?;
    match protocol {
        Protocol::Chat => chat::parse(body),
        Protocol::Responses => responses::parse(body),
        Protocol::Messages => messages::parse(body),
    }
}

/// Answers with events. The request ends when the client closes the connection.
async fn stream(
    gateway: Arc<Gateway>,
    prepared: PreparedRequest,
    protocol: Protocol,
    encoder: Box<dyn EventEncoder>,
) -> Response {
    let ping = encoder.ping();
    let (sender, mut receiver) = mpsc::channel(EVENTS_MAX);
    let closed = sender.clone();
    tokio::spawn(async move {
        let writer = EventWriter::new(encoder, sender);
        tokio::select! {
            _answer = gateway.serve(prepared, protocol, Some(writer)) => {}
            () = closed.closed() => {}
        }
    });
    let first = match tokio::time::timeout(ACCEPT_TIMEOUT, receiver.recv()).await {
        Ok(Some(Err(error))) => return error_response(&error, protocol),
        Ok(first) => first,
        // The request waits for an engine. Events keep the connection open.
        Err(_) => Some(Ok(ping.clone())),
    };
    // The HTTP status has been sent by now, so an error reaches the client only as the events that follow it.
    let events = tokio_stream::iter(first).chain(ReceiverStream::new(receiver));
    let events = events.filter_map(Result::ok).map(Ok::<Event, Infallible>);
    Sse::new(events).keep_alive(KeepAlive::new().interval(PING_INTERVAL).event(ping)).into_response()
}

async fn count_message_tokens(client: Client, body: Body) -> Response {
    count_tokens(client, Protocol::Messages, body).await
}

async fn count_response_tokens(client: Client, body: Body) -> Response {
    count_tokens(client, Protocol::Responses, body).await
}

async fn count_tokens(client: Client, protocol: Protocol, body: Body) -> Response {
    let body = match client.state.read(&client.tenant, body).await {
        Ok(body) => body,
        Err(error) => return error_response(&error, protocol),
    };
    let counted = tokio::task::spawn_blocking(move || {
        parse(protocol, &body).and_then(|request| client.state.gateway.count_tokens(request, &client.tenant))
    });
    match counted.await {
        Ok(Ok(tokens)) => Json(protocol.token_count_body(tokens)).into_response(),
        Ok(Err(error)) => error_response(&error, protocol),
        Err(error) => error_response(&unprocessed(error), protocol),
    }
}

async fn list_models(Client { state, tenant, headers }: Client) -> Response {
    let names = state.gateway.model_names(&tenant);
    let models: Vec<Value> = names.iter().map(|name| model_to_json(name, &headers)).collect();
    let mut list = json!({ "object": "list", "data": models });
    if headers.contains_key("anthropic-version") {
        list =
            json!({ "data": models, "has_more": false, "first_id": names.first(), "last_id": names.last() });
    }
    Json(list).into_response()
}

async fn show_model(
    Client { state, tenant, headers }: Client,
    axum::extract::Path(name): axum::extract::Path<String>,
) -> Response {
    match state.gateway.model(&name, &tenant) {
        Ok(_) => Json(model_to_json(&name, &headers)).into_response(),
        Err(error) if headers.contains_key("anthropic-version") => error_response(&error, Protocol::Messages),
        Err(error) => error_response(&error, Protocol::Chat),
    }
}

/// Both protocols list models under the same path, and are distinguished by a header.
fn model_to_json(name: &str, headers: &HeaderMap) -> Value {
    if headers.contains_key("anthropic-version") {
        return json!({
            "type": "model", "id": name, "display_name": name, "created_at": "1970-01-01T00:00:00Z", "lifecycle": "active",
        });
    }
    json!({ "id": name, "object": "model", "created": unix_seconds(), "owned_by": "hearth" })
}

fn error_response(error: &ApiError, protocol: Protocol) -> Response {
    let mut response = (error.status(), Json(error.to_body(protocol))).into_response();
    let wait_s = match error.kind {
        ErrorKind::Overloaded => 1,
        ErrorKind::RateLimited { wait_s } => wait_s,
        _ => return response,
    };
    response.headers_mut().insert(header::RETRY_AFTER, wait_s.into());
    response
}
