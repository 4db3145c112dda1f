//! The inference engines, and their HTTP interface.
//!
//! Requests go to the OpenAI-compatible paths that vLLM and SGLang serve alike. The engine renders the prompt and parses the
//! model's output.

mod client;
mod description;
mod health;
mod output_stream;
mod rank;
mod tokenize;

use std::collections::HashMap;
use std::fmt::Display;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use axum::http::{HeaderValue, Method, Request, Response, StatusCode, header, request};
use hearth_client::{TraceParent, current_trace};
use hyper::body::Incoming;
use parking_lot::{Mutex, MutexGuard};
use serde::Deserialize;
use serde_json::{Map, Value};
use tokio::sync::Notify;
use uuid::Uuid;

use crate::protocols::{ApiError, ErrorKind, Protocol};
pub use client::EngineClient;
pub(crate) use client::crypto_provider;
use client::{CONNECT_TIMEOUT, is_connect_error, read_start};
pub use description::{EngineDescription, EngineTraits, StepLimits};
use health::EngineHealth;
pub use health::{ProbeOutcome, SilenceLimits};
pub use output_stream::OutputStream;
pub use rank::{EngineRank, SpeculationPermit};

/// Timeout of a request that computes no tokens, such as for an engine's models, description or metrics. Such a request does
/// not wait in the engine's queue.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
const _: () =
    assert!(CONNECT_TIMEOUT.as_millis() < QUERY_TIMEOUT.as_millis(), "a query may have to connect first");
/// Maximum size of an engine's model list, description or metrics. An engine with many ranks has several megabytes of
/// metrics.
const DESCRIPTION_BYTES_MAX: usize = 32 << 20;
/// Maximum bytes that are read from an error response body.
const ERROR_BYTES_MAX: usize = 64 << 10;
/// Maximum characters from an engine's error message that are forwarded to the client.
const ERROR_CHARACTERS_MAX: usize = 2_000;
/// Phrases with which vLLM and SGLang refuse a prompt, or an output limit, that does not fit into the context window.
const CONTEXT_ERRORS: [&str; 5] = [
    "context length",
    "maximum model length",
    "maximum allowed length",
    "max_model_len",
    "tokens is too large",
];
/// Maximum distinct advice messages that are logged per engine.
const ADVICE_MAX: usize = 32;

/// A request for an engine.
#[derive(Debug)]
pub struct EngineBody<'a> {
    /// The protocol of the client, which determines the engine's path.
    pub protocol: Protocol,
    /// The fields other than the conversation. They contain at least `model`.
    pub fields: Map<String, Value>,
    /// The fields `tools` and `messages` as JSON without braces; empty without a conversation.
    pub conversation: &'a [u8],
}

impl EngineBody<'_> {
    /// Returns one JSON object with the fields and the conversation.
    fn to_json(&self) -> Vec<u8> {
        let mut json = serde_json::to_vec(&self.fields).expect("a JSON value can be written to memory");
        if self.conversation.is_empty() {
            return json;
        }
        // The conversation is JSON already, so it is inserted before the closing brace.
        let last_byte = json.pop();
        debug_assert_eq!(last_byte, Some(b'}'));
        [&json, &b","[..], self.conversation, b"}"].concat()
    }
}

/// An inference engine: its address, its health, and the models and ranks that it reports.
pub struct Engine {
    /// The name in logs, settings and requests.
    pub name: String,
    url: String,
    client: EngineClient,
    /// Terminates all requests, because the engine has been stalled for too long.
    abandoned: Notify,
    state: Mutex<EngineState>,
}

#[derive(Default)]
struct EngineState {
    health: EngineHealth,
    /// Number of requests without a complete response, by rank index.
    pending: HashMap<usize, usize>,
    /// The header `Authorization` of all requests.
    authorization: Option<HeaderValue>,
    models: Vec<EngineModel>,
    /// The numbers of the engine's data-parallel ranks; empty if it reports none.
    ranks: Vec<u32>,
    /// The names under which the router has last known these ranks, by their numbers.
    router_names: HashMap<u32, String>,
    traits: EngineTraits,
    /// The advice about the engine that was logged already, and is not repeated.
    advice: Vec<String>,
    /// Whether a response's prompt token count has differed from the gateway's prediction.
    has_misprediction: bool,
    /// The last prompts of finished subagents, by rank index. Engines accept hints only with requests, so the next request
    /// reports them.
    ended_prompts: HashMap<usize, Vec<Uuid>>,
    /// The indexes of the ranks that compute a prompt in advance.
    speculating_ranks: Vec<usize>,
}

/// Counts a request as in flight on a rank until this is dropped.
struct PendingRequest {
    engine: Arc<Engine>,
    rank_index: usize,
}

impl PendingRequest {
    /// Counts a request as in flight on the rank at `rank_index`, until the result is dropped.
    fn new(engine: &Arc<Engine>, rank_index: usize) -> Self {
        if engine.request_count() == 0 {
            engine.record_end_of_idleness();
        }
        *engine.state().pending.entry(rank_index).or_default() += 1;
        Self { engine: Arc::clone(engine), rank_index }
    }
}

impl Drop for PendingRequest {
    fn drop(&mut self) {
        let mut state = self.engine.state();
        let pending_count = state.pending.get_mut(&self.rank_index).expect("the request was counted");
        *pending_count -= 1;
        state.health.last_request_ended_at = Some(tokio::time::Instant::now());
    }
}

/// Whether a `name` from the settings or from a client selects the engine named `engine`. That is the case if the names are
/// equal, or if `name` is a `dns+` host and `engine` is one of its engines, which are called `NAME-ADDRESS`.
pub fn is_called(engine: &str, name: &str) -> bool {
    let Some(suffix) = engine.strip_prefix(name) else { return false };
    match suffix.strip_prefix('-') {
        Some(address) => address.parse::<IpAddr>().is_ok(),
        None => suffix.is_empty(),
    }
}

/// A model that an engine serves.
#[derive(Debug, Clone, Deserialize)]
pub struct EngineModel {
    /// The name in requests.
    pub id: String,
    /// The model's directory, or its name on a model hub.
    #[serde(default)]
    pub root: Option<String>,
    /// The model of which this is a LoRA adapter.
    #[serde(default)]
    pub parent: Option<String>,
    /// Maximum prompt plus output length in tokens.
    #[serde(default)]
    pub max_model_len: Option<usize>,
    #[serde(default)]
    owned_by: Option<String>,
}

impl EngineModel {
    fn is_of_sglang(&self) -> bool {
        self.owned_by.as_deref() == Some("sglang")
    }
}

impl Engine {
    /// Returns an engine with this name and address, such as `http://10.0.0.7:8000`. It counts as down until its first
    /// health check.
    pub fn new(name: String, url: &str, client: EngineClient) -> Self {
        Self {
            name,
            url: url.trim_end_matches('/').to_owned(),
            client,
            abandoned: Notify::new(),
            state: Mutex::default(),
        }
    }

    /// Returns what the engine has reported about its settings.
    pub fn traits(&self) -> EngineTraits {
        self.state().traits
    }

    /// Returns a model's first served name if all its `engines` have the same one. The router knows that name even if an
    /// adapter cannot discover the other names.
    pub fn common_first_name(engines: &[Arc<Self>], model: &str) -> Option<String> {
        let mut names = engines.iter().filter_map(|engine| engine.first_served_name(model));
        let first = names.next()?;
        names.all(|name| name == first).then_some(first)
    }

    /// Returns the first of the names under which the engine serves a model.
    fn first_served_name(&self, model: &str) -> Option<String> {
        let state = self.state();
        let root = state.models.iter().find(|served| served.id == model)?.root.as_ref()?;
        let first = state
            .models
            .iter()
            .find(|served| served.parent.is_none() && served.root.as_ref() == Some(root))?;
        Some(first.id.clone())
    }

    /// Returns a model's context window in tokens, if the engine reports one.
    pub fn context_tokens(&self, model: &str) -> Option<usize> {
        self.state().models.iter().find(|served| served.id == model)?.max_model_len
    }

    /// Logs what the operator should change about the engine, unless the log has this advice already.
    pub fn advise(&self, advice: &str) {
        let logged = &mut self.state().advice;
        if logged.len() < ADVICE_MAX && !logged.iter().any(|earlier| earlier == advice) {
            tracing::warn!(engine = self.name, "{advice}");
            logged.push(advice.to_owned());
        }
    }

    /// Records that the engine reported a prompt token count that differs from the gateway's prediction, so that the engine's
    /// chat template is examined again.
    pub fn record_misprediction(&self) {
        self.state().has_misprediction = true;
    }

    /// Returns whether a [wrong prediction](Self::record_misprediction) was recorded since the last call, and clears the
    /// record.
    pub fn take_misprediction(&self) -> bool {
        std::mem::take(&mut self.state().has_misprediction)
    }

    /// Whether one of the `names` selects the engine, or the list is empty.
    pub fn is_among(&self, names: &[String]) -> bool {
        names.is_empty() || names.iter().any(|name| is_called(&self.name, name))
    }

    /// Sets the `Authorization` header for all later requests.
    pub fn set_authorization(&self, authorization: Option<HeaderValue>) {
        self.state().authorization = authorization;
    }

    fn state(&self) -> MutexGuard<'_, EngineState> {
        self.state.lock()
    }

    /// Whether the engine's latest model list comes from SGLang.
    fn lists_sglang_models(&self) -> bool {
        self.state().models.iter().any(EngineModel::is_of_sglang)
    }

    /// Requests the models that the engine serves, and remembers them.
    ///
    /// # Errors
    /// The engine does not respond.
    pub async fn models(&self) -> anyhow::Result<Vec<EngineModel>> {
        #[derive(Deserialize)]
        struct ModelList {
            data: Vec<EngineModel>,
        }
        let list = self.get_if_served("/v1/models").await?.context("it does not serve /v1/models")?;
        let models = serde_json::from_str::<ModelList>(&list)?.data;
        self.state().models.clone_from(&models);
        Ok(models)
    }

    /// Returns the number of this gateway's requests that are in flight on the engine.
    pub fn request_count(&self) -> usize {
        self.state().pending.values().sum()
    }

    /// Returns the number of data-parallel ranks, which is at least 1.
    pub fn rank_count(&self) -> usize {
        self.state().ranks.len().max(1)
    }

    /// Sends a GET request for `path` to the engine, and returns the body; `None` for the status 404. Other error
    /// statuses are errors.
    async fn get_if_served(&self, path: &str) -> anyhow::Result<Option<String>> {
        let (status, body) = self.ask(Method::GET, path, Vec::new()).await?;
        if status == StatusCode::NOT_FOUND {
            return Ok(None);
        }
        ensure!(status != StatusCode::UNAUTHORIZED, "it needs another API key; set --engine-key");
        ensure!(status.is_success(), "{path} returned the status {status}");
        Ok(Some(String::from_utf8(body)?))
    }

    /// Sends a request that computes no tokens, and returns the response status and body.
    async fn ask(&self, method: Method, path: &str, body: Vec<u8>) -> anyhow::Result<(StatusCode, Vec<u8>)> {
        let answer = async {
            let response = self.client.send(self.request(method, path), body).await?;
            let status = response.status();
            let body = read_start(response, DESCRIPTION_BYTES_MAX).await?;
            ensure!(
                body.len() <= DESCRIPTION_BYTES_MAX,
                "{path} has more than {DESCRIPTION_BYTES_MAX} bytes"
            );
            Ok((status, body))
        };
        tokio::time::timeout(QUERY_TIMEOUT, answer)
            .await
            .with_context(|| format!("{path} does not respond"))?
    }

    /// Starts building a request for an engine path, with the headers that all requests have.
    fn request(&self, method: Method, path: &str) -> request::Builder {
        let request = Request::builder().method(method).uri(format!("{}{path}", self.url));
        let request = request.header(header::CONTENT_TYPE, "application/json");
        match self.state().authorization.clone() {
            Some(authorization) => request.header(header::AUTHORIZATION, authorization),
            None => request,
        }
    }

    /// Sends a request to the engine, and returns the response stream once the headers have arrived. Without `rank_index`,
    /// the engine chooses the data-parallel rank. Dropping the stream stops the engine's work on the request.
    ///
    /// # Errors
    /// After an [engine failure](ErrorKind::is_engine_failure), another engine may serve the request.
    pub async fn generate(
        self: &Arc<Self>,
        rank_index: Option<usize>,
        mut body: EngineBody<'_>,
    ) -> Result<OutputStream, ApiError> {
        let pending = PendingRequest::new(self, rank_index.unwrap_or(0));
        let path = body.protocol.engine_path();
        let mut request = self.request(Method::POST, path);
        if let Some(index) = rank_index {
            request = request.header("x-data-parallel-rank", index);
        }
        if let Some(trace) = current_trace() {
            request = add_trace_headers(request, trace);
        }
        if let Some(name) = self.sglang_adapter_name(&body) {
            body.fields["model"] = name.into();
        }

        // This wait has no timeout, because a non-streaming response's headers arrive only when it is complete.
        let sent = tokio::select! {
            sent = self.client.send(request, body.to_json()) => sent,
            () = self.abandoned.notified() => return Err(self.stall_error()),
        };
        let response = sent.map_err(|error| self.connection_error(&error))?;
        if !response.status().is_success() {
            return Err(self.read_refusal(response, path).await);
        }
        Ok(OutputStream::new(pending, response, &body))
    }

    /// Returns `BASE:ADAPTER` if the request is for a LoRA adapter on SGLang. Given only the name of the adapter, SGLang uses
    /// the base model without an error.
    fn sglang_adapter_name(&self, body: &EngineBody<'_>) -> Option<String> {
        let state = self.state();
        let model = state.models.iter().find(|model| body.fields["model"] == model.id)?;
        if !model.is_of_sglang() {
            return None;
        }
        let base = model.parent.as_ref()?;
        Some(format!("{base}:{}", model.id))
    }

    /// Converts an error of [`EngineClient::send`]. Its kind shows whether the engine may have received the request.
    fn connection_error(&self, error: &anyhow::Error) -> ApiError {
        let kind = if is_connect_error(error) {
            ErrorKind::EngineUnreachable
        } else {
            ErrorKind::EngineDisconnected
        };
        self.error(kind, format_args!("cannot be reached: {error:#}"))
    }

    /// Reads the body of the engine's error response to a request for `path`, and returns the error for the client. A
    /// body that cannot be read in time counts as empty.
    async fn read_refusal(&self, response: Response<Incoming>, path: &str) -> ApiError {
        let status = response.status();
        let text = match tokio::time::timeout(QUERY_TIMEOUT, read_start(response, ERROR_BYTES_MAX)).await {
            Ok(Ok(text)) => text,
            Ok(Err(_)) | Err(_) => Vec::new(),
        };
        // vLLM serves only the paths for its model's task. Its web framework returns this response for the others.
        if status == StatusCode::NOT_FOUND && text.starts_with(b"{\"detail\"") {
            return ApiError::invalid(format!(
                "the engines of this model do not serve {path}; use another model"
            ));
        }
        self.refused(status.as_u16().into(), &String::from_utf8_lossy(&text))
    }

    /// Converts an error that the engine has reported, in a response body or in an event, to the gateway's error. The error
    /// kind shows whether the request is at fault, or whether another engine may serve it. Logs advice if the engine has no
    /// tool call parser.
    fn refused(&self, status: u64, text: &str) -> ApiError {
        let message = error_message(text);
        if message.contains("--tool-call-parser") {
            self.advise(description::TOOL_PARSER_ADVICE);
        }
        match status {
            429 | 503 | 529 => ApiError { message, kind: ErrorKind::Overloaded },
            400 | 413 if CONTEXT_ERRORS.iter().any(|words| message.contains(words)) => {
                ApiError { message, kind: ErrorKind::ContextFull }
            }
            // The statuses 401 and 403 to 405 concern the key, the path or the model. The gateway chose these, so the
            // client is not at fault. With 501, the model does not have a requested feature.
            400..=501 if !matches!(status, 401 | 403..=405 | 408 | 500) => ApiError::invalid(message),
            _ => self.failed(format_args!("returned the status {status}: {message}")),
        }
    }

    /// Returns the error with which a request leaves a stalled engine. Its kind is [`ErrorKind::Overloaded`], so that the
    /// request may be sent again.
    pub fn stall_error(&self) -> ApiError {
        self.error(ErrorKind::Overloaded, "computes nothing")
    }

    /// Returns an [`error`](Self::error) of the kind [`ErrorKind::EngineFailed`].
    fn failed(&self, problem: impl Display) -> ApiError {
        self.error(ErrorKind::EngineFailed, problem)
    }

    /// Returns an error with the message "the engine NAME PROBLEM".
    fn error(&self, kind: ErrorKind, problem: impl Display) -> ApiError {
        ApiError { message: format!("the engine {} {problem}", self.name), kind }
    }
}

/// Adds the headers with which an engine and its connector continue a trace.
fn add_trace_headers(request: request::Builder, trace: TraceParent) -> request::Builder {
    // The request id contains the trace too. vLLM always passes that id to its connector, but `traceparent` only if it
    // exports traces itself.
    let (random_suffix, ..) = Uuid::new_v4().as_fields();
    let request = request.header("x-request-id", format!("{trace}-{random_suffix:08x}"));
    if trace.has_span() { request.header(TraceParent::HEADER, trace.to_string()) } else { request }
}

/// Extracts the message from the JSON of an engine's error, or returns the whole `text` if it has none. A long message is
/// shortened. The wording stays unchanged, because clients recognise errors by their text.
fn error_message(text: &str) -> String {
    let parsed: Value = serde_json::from_str(text).unwrap_or_default();
    let candidates = [&parsed["error"]["message"], &parsed["message"], &parsed["error"]];
    let message = candidates.into_iter().find_map(Value::as_str).unwrap_or(text);
    message.chars().take(ERROR_CHARACTERS_MAX).collect()
}
