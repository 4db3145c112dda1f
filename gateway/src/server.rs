//! The HTTP interface for clients.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::body::Body;
use axum::extract::{FromRequestParts, Path, Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::sse::{Event, Sse};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, get, post};
use axum::{Json, Router};
use hearth_daemon::http::AllowedHosts;
use hearth_daemon::telemetry::{trace_of, without_names};
use metrics_exporter_prometheus::PrometheusHandle;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tower_http::decompression::RequestDecompressionLayer;

use crate::fleet::ServedModel;
use crate::gateway::{AccessRecord, EngineRequest, EventWriter, Gateway};
use crate::protocols::{ApiError, ErrorKind, Protocol, unix_seconds};
use crate::tenants::{RequestBody, Tenant};

/// Maximum request body size, also after decompression. A million-token prompt takes about 5 MB.
const BODY_BYTES_MAX: usize = 64 << 20;
/// Time in which a body must arrive. A client that stops sending would otherwise occupy its tenant's memory for ever.
const BODY_TIMEOUT: Duration = Duration::from_secs(120);
/// Events that are buffered for a client that reads slowly. When the buffer is full, the engine's stream waits too, for
/// a limited time.
const EVENTS_MAX: usize = 1_024;
/// Names the prompt part that changed since the session's last request.
const CHANGED_HEADER: &str = "x-hearth-prefix-changed";
/// Has the number of images and files in tool results that a note has replaced.
const OMITTED_MEDIA_HEADER: &str = "x-hearth-omitted-media";
/// Names the kinds of the offered tools that the model has not received.
const OMITTED_TOOLS_HEADER: &str = "x-hearth-omitted-tools";
/// Without this header, the OpenAI and Anthropic SDKs retry every request that gets status 500 or above.
const SHOULD_RETRY_HEADER: &str = "x-should-retry";

/// State shared by the HTTP handlers.
#[derive(Clone)]
pub struct ServerState {
    /// The models, sessions and tenants.
    pub gateway: Arc<Gateway>,
    /// Renders the metrics for `/metrics`.
    pub prometheus: PrometheusHandle,
    /// Whether load balancers must send no further requests.
    pub is_stopping: Arc<AtomicBool>,
    /// The names under which web browsers may reach the gateway.
    hosts: AllowedHosts,
}

impl ServerState {
    /// Returns the state of a server that is not stopping.
    pub fn new(gateway: Arc<Gateway>, prometheus: PrometheusHandle, hosts: AllowedHosts) -> Self {
        Self { gateway, prometheus, is_stopping: Arc::default(), hosts }
    }
}

/// Admits a request under its tenant's rate limits, and receives its body.
///
/// Fails if the tenant has reached a limit, or if the body is too large or arrives too slowly.
async fn read_body(tenant: &Tenant, body: Body) -> Result<RequestBody, ApiError> {
    tenant.admit()?;
    let Ok(received) = tokio::time::timeout(BODY_TIMEOUT, receive_body(tenant, body)).await else {
        let message = format!("the body did not arrive within {} s", BODY_TIMEOUT.as_secs());
        return Err(ApiError::invalid(message));
    };
    received
}

/// Receives the body of a request, and reserves memory for it as it arrives. Fails if the body is too large, or if the
/// tenant's memory for requests is used up.
async fn receive_body(tenant: &Tenant, body: Body) -> Result<RequestBody, ApiError> {
    let mut received = RequestBody::new(tenant)?;
    let mut parts = body.into_data_stream();
    while let Some(part) = parts.next().await {
        let part = part.map_err(|error| ApiError::invalid(format!("the body cannot be read: {error}")))?;
        if received.size_bytes() + part.len() > BODY_BYTES_MAX {
            let message = format!("the body is too large; send at most {BODY_BYTES_MAX} bytes");
            return Err(ApiError { message, kind: ErrorKind::TooLarge });
        }
        received.append(&part)?;
        // A few compressed kilobytes can become thousands of chunks without any wait for the socket, so the task yields
        // to others here.
        tokio::task::yield_now().await;
    }
    Ok(received)
}

/// Returns all routes.
pub fn routes(state: ServerState) -> Router {
    let authenticated = Router::new()
        .route("/v1/chat/completions", serving(Protocol::Chat))
        .route("/v1/completions", serving(Protocol::Completions))
        .route("/v1/embeddings", serving(Protocol::Embeddings))
        .route("/v1/responses", serving(Protocol::Responses).get(refuse_web_socket))
        .route("/v1/responses/input_tokens", counting(Protocol::Responses))
        .route("/v1/responses/compact", post(refuse_compaction))
        .route("/v1/responses/{id}", get(read_response).delete(delete_response))
        .route("/v1/messages", serving(Protocol::Messages))
        .route("/v1/messages/count_tokens", counting(Protocol::Messages))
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
        .layer(middleware::from_fn(log_access))
        .with_state(state)
}

/// Returns the route that serves a protocol's requests.
fn serving(protocol: Protocol) -> MethodRouter<ServerState> {
    post(move |client: Client, body: Body| serve(client, protocol, body))
}

/// Returns the route that counts the tokens in the requests of a protocol.
fn counting(protocol: Protocol) -> MethodRouter<ServerState> {
    post(move |client: Client, body: Body| count_tokens(client, protocol, body))
}

/// Middleware that creates the access log record of a request, and adds the request's id to the response. The line is
/// written when the record is dropped. Health checks and requests for the metrics are not logged.
async fn log_access(mut request: Request, next: Next) -> Response {
    if matches!(request.uri().path(), "/health" | "/ready" | "/metrics") {
        return next.run(request).await;
    }
    let record = Arc::new(AccessRecord::new(&request));
    request.extensions_mut().insert(Arc::clone(&record));
    let mut response = next.run(request).await;
    record.details().status = Some(response.status().as_u16());
    // OpenAI's libraries read the first name, and Anthropic's the second.
    for name in ["x-request-id", "request-id"] {
        response.headers_mut().insert(name, record.id.clone());
    }
    response
}

/// Middleware that adds an error body in the client's protocol to the statuses 404, 405 and 415. The HTTP libraries
/// return these statuses without a body.
async fn add_error_body(request: Request, next: Next) -> Response {
    let method = request.method().clone();
    let uri = request.uri().clone();
    let path = uri.path();
    let protocol = error_protocol(path, request.headers());

    let response = next.run(request).await;
    let has_body = response.headers().contains_key(header::CONTENT_TYPE);
    if has_body {
        return response;
    }

    let error = match response.status() {
        StatusCode::NOT_FOUND => {
            let message = format!("the path {path} does not exist; check the base URL");
            ApiError { message, kind: ErrorKind::NotFound }
        }
        StatusCode::METHOD_NOT_ALLOWED => ApiError::invalid(format!(
            "{path} does not accept {method}; use a method from the `allow` header"
        )),
        StatusCode::UNSUPPORTED_MEDIA_TYPE => {
            ApiError::invalid("the `content-encoding` is not supported; use gzip, zstd or none")
        }
        _ => return response,
    };
    let (mut parts, _) = response.into_parts();
    parts.headers.remove(header::CONTENT_LENGTH);
    (parts, Json(error.to_body(protocol))).into_response()
}

/// Guesses from the path and the headers whether a client expects errors in Anthropic's or in OpenAI's form. It serves
/// requests whose protocol is not known from their handler.
fn error_protocol(path: &str, headers: &HeaderMap) -> Protocol {
    let is_messages = path.starts_with("/v1/messages") || is_anthropic_client(headers);
    if is_messages { Protocol::Messages } else { Protocol::Chat }
}

fn is_anthropic_client(headers: &HeaderMap) -> bool {
    headers.contains_key("anthropic-version")
}

/// Reports to load balancers whether some engine can serve requests.
async fn is_ready(State(state): State<ServerState>) -> (StatusCode, &'static str) {
    if state.is_stopping.load(Ordering::Relaxed) {
        return (StatusCode::SERVICE_UNAVAILABLE, "stopping\n");
    }
    let fleet = &state.gateway.fleet;
    for name in fleet.names() {
        let Some(served) = fleet.model(&name) else { continue };
        if served.placement.engines().iter().any(|engine| engine.is_available()) {
            return (StatusCode::OK, "ready\n");
        }
    }
    (StatusCode::SERVICE_UNAVAILABLE, "no engine is available\n")
}

/// Returns the metrics. They contain the names of models and engines only if the client's key allows that.
async fn show_metrics(State(state): State<ServerState>, headers: HeaderMap) -> String {
    state.gateway.fleet.refresh_metrics();
    let metrics = state.prometheus.render();
    let may_read_names = state.gateway.policy().may_read_names(key_of(&headers));
    if may_read_names { metrics } else { without_names(&metrics) }
}

/// Middleware that finds the tenant of a request by its API key, and attaches the tenant to the request. Refuses an
/// unknown key, and on a gateway without keys a request from a foreign web page.
async fn check_key(State(state): State<ServerState>, mut request: Request, next: Next) -> Response {
    let tenants = &state.gateway.policy().tenants;
    let protocol = error_protocol(request.uri().path(), request.headers());
    // The origin is checked only on a gateway without keys. With keys, a foreign web page is refused because it has
    // none.
    if !tenants.have_keys()
        && let Some(message) = state.hosts.refusal(&request)
    {
        return error_response(&ApiError { message, kind: ErrorKind::Forbidden }, protocol);
    }

    match tenants.find(key_of(request.headers())) {
        Ok(tenant) => {
            request.extensions_mut().insert(tenant);
            next.run(request).await
        }
        Err(error) => error_response(&error, protocol),
    }
}

/// Returns the API key, which clients send as `Authorization: Bearer` or `x-api-key`; empty if there is none.
fn key_of(headers: &HeaderMap) -> &str {
    if let Some(authorization) = header_text(headers, "authorization")
        && let Some((scheme, key)) = authorization.split_once(' ')
        && scheme.eq_ignore_ascii_case("bearer")
    {
        return key.trim_start();
    }
    header_text(headers, "x-api-key").unwrap_or_default()
}

fn header_text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}

/// The sender of a request: its tenant and its headers.
struct Client {
    state: ServerState,
    tenant: Arc<Tenant>,
    headers: HeaderMap,
    record: Arc<AccessRecord>,
}

impl FromRequestParts<ServerState> for Client {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, state: &ServerState) -> Result<Self, Infallible> {
        let tenant: Arc<Tenant> = parts.extensions.get().cloned().expect("`check_key` has added the tenant");
        let record: Arc<AccessRecord> =
            parts.extensions.get().cloned().expect("`log_access` has added the record");
        record.details().tenant = Some(tenant.name.clone());
        Ok(Self { state: state.clone(), tenant, headers: parts.headers.clone(), record })
    }
}

/// Handles an inference request, and returns an event stream or one body. Response headers name the prompt part that changed
/// since the session's previous request, and any omitted media and tools.
async fn serve(client: Client, protocol: Protocol, body: Body) -> Response {
    let gateway = Arc::clone(&client.state.gateway);
    let record = Arc::clone(&client.record);
    let trace = trace_of(&client.headers);
    let prepared = match prepare(client, protocol, body).await {
        Ok(prepared) => prepared,
        Err(error) => return error_response(&error, protocol),
    };
    let changed_part = prepared.turn.origin.changed;
    let omitted_media = prepared.omitted_media.clone();
    let omitted_tools = prepared.request.reply.omitted_tools.clone();

    let mut response = if prepared.request.is_streamed {
        let (sender, receiver) = mpsc::channel(EVENTS_MAX);
        let writer = EventWriter::new(prepared.request.encoder(), sender.clone());
        // The request runs in a separate task, because this handler returns after the first event. The task ends early if the
        // client closes the connection.
        tokio::spawn(async move {
            tokio::select! {
                _answer = gateway.serve(prepared, trace, &record, Some(writer)) => {}
                () = sender.closed() => {}
            }
        });
        stream(receiver, protocol).await
    } else {
        match gateway.serve(prepared, trace, &record, None).await {
            Ok(body) => ([(header::CONTENT_TYPE, "application/json")], body).into_response(),
            Err(error) => error_response(&error, protocol),
        }
    };

    if let Some(part) = changed_part
        && let Ok(value) = part.to_string().parse()
    {
        response.headers_mut().insert(CHANGED_HEADER, value);
    }
    let omitted_count = omitted_media.report();
    if omitted_count > 0 && response.status().is_success() {
        response.headers_mut().insert(OMITTED_MEDIA_HEADER, omitted_count.into());
    }
    for kind in omitted_tools {
        response.headers_mut().append(OMITTED_TOOLS_HEADER, HeaderValue::from_static(kind));
    }
    response
}

/// Reads and parses the body of a request, and prepares the request for an engine.
async fn prepare(client: Client, protocol: Protocol, body: Body) -> Result<EngineRequest, ApiError> {
    let body = read_body(&client.tenant, body).await?;
    client.state.gateway.prepare(protocol, body, client.headers, client.tenant).await
}

/// Waits for the first of the `events`, and returns the response that streams them all. If an error comes first, the response
/// is a plain error with its own HTTP status.
async fn stream(mut events: mpsc::Receiver<Result<Event, ApiError>>, protocol: Protocol) -> Response {
    let first = events.recv().await;
    if let Some(Err(error)) = &first {
        // Codex recognises a full context window only in the events of a response, where OpenAI reports it.
        let must_be_event = protocol == Protocol::Responses && error.kind == ErrorKind::ContextFull;
        if !must_be_event {
            return error_response(error, protocol);
        }
    }

    // After the HTTP status, an error reaches the client only as the events that follow it.
    let events = tokio_stream::iter(first).chain(ReceiverStream::new(events)).filter_map(Result::ok);
    Sse::new(events.map(Ok::<Event, Infallible>)).into_response()
}

/// Handles a request to count a prompt's tokens. No output is generated.
async fn count_tokens(client: Client, protocol: Protocol, body: Body) -> Response {
    match count_prompt_tokens(client, protocol, body).await {
        Ok(tokens) => Json(protocol.token_count_body(tokens)).into_response(),
        Err(error) => error_response(&error, protocol),
    }
}

/// Reads and parses a request body, and returns its prompt token count.
async fn count_prompt_tokens(client: Client, protocol: Protocol, body: Body) -> Result<usize, ApiError> {
    let body = read_body(&client.tenant, body).await?;
    client.state.gateway.count_tokens(protocol, body, client.tenant).await
}

/// Handles `GET /v1/responses/{id}`, which returns a stored response of the client's tenant.
async fn read_response(client: Client, Path(id): Path<String>) -> Response {
    json_response(client.tenant.memory().stored.read(&id), Protocol::Responses)
}

/// Handles `DELETE /v1/responses/{id}`, which removes a stored response of the client's tenant.
async fn delete_response(client: Client, Path(id): Path<String>) -> Response {
    match client.tenant.memory().stored.remove(&id) {
        Ok(()) => Json(json!({ "id": id, "object": "response", "deleted": true })).into_response(),
        Err(error) => error_response(&error, Protocol::Responses),
    }
}

/// Refuses a WebSocket connection with the status 426, after which Codex repeats its request over plain HTTP.
async fn refuse_web_socket() -> Response {
    let error =
        ApiError::invalid("WebSockets are not supported; send the request with POST and `stream: true`");
    (StatusCode::UPGRADE_REQUIRED, Json(error.to_body(Protocol::Responses))).into_response()
}

async fn refuse_compaction() -> Response {
    let message = "/v1/responses/compact is not supported; let the model summarise the conversation in a normal request";
    error_response(&ApiError::invalid(message), Protocol::Responses)
}

/// Handles `GET /v1/models`, which lists the tenant's models in Anthropic's or OpenAI's form, depending on the headers.
async fn list_models(Client { state, tenant, headers, .. }: Client) -> Response {
    let models: Vec<Value> =
        state.gateway.models(&tenant).iter().map(|served| model_to_json(served, &headers)).collect();
    let list = if is_anthropic_client(&headers) {
        let first_id = models.first().map(|model| &model["id"]);
        let last_id = models.last().map(|model| &model["id"]);
        json!({ "data": models, "has_more": false, "first_id": first_id, "last_id": last_id })
    } else {
        json!({ "object": "list", "data": models })
    };
    Json(list).into_response()
}

/// Handles `GET /v1/models/{name}`, which describes the model with this name or alias.
async fn show_model(Client { state, tenant, headers, .. }: Client, Path(name): Path<String>) -> Response {
    let model = state.gateway.model(&name, &tenant).map(|served| model_to_json(&served, &headers));
    json_response(model, error_protocol("", &headers))
}

/// Describes a model in Anthropic's or OpenAI's form. Both use the same path, so the client's headers decide.
fn model_to_json(served: &ServedModel, headers: &HeaderMap) -> Value {
    let name = &served.name;
    let window = served.context_tokens;
    if is_anthropic_client(headers) {
        return json!({
            "type": "model", "id": name, "display_name": name, "created_at": "1970-01-01T00:00:00Z", "lifecycle": "active",
            "max_input_tokens": window, "max_tokens": window,
        });
    }
    // vLLM and SGLang use the first name for the window, and OpenRouter the second.
    json!({
        "id": name, "object": "model", "created": unix_seconds(), "owned_by": "hearth", "max_model_len": window,
        "context_length": window,
    })
}

fn json_response(result: Result<Value, ApiError>, protocol: Protocol) -> Response {
    match result {
        Ok(body) => Json(body).into_response(),
        Err(error) => error_response(&error, protocol),
    }
}

/// Returns the response for an error, with a header that states when the client should retry, or that it should not.
fn error_response(error: &ApiError, protocol: Protocol) -> Response {
    let mut response = (error.status(), Json(error.to_body(protocol))).into_response();
    match error.kind.retry_after_s() {
        Some(wait_s) => response.headers_mut().insert(header::RETRY_AFTER, wait_s.into()),
        None => response.headers_mut().insert(SHOULD_RETRY_HEADER, header::HeaderValue::from_static("false")),
    };
    response
}
