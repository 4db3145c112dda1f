//! The inference engines, and their HTTP interface.
//!
//! Prompts are sent as tokens to `/v1/completions`, which vLLM and SGLang serve alike. Only requests with images use
//! `/v1/chat/completions`, because engines process images together with the template.

mod answer;
mod body;
mod breaker;
mod description;
mod rank;
mod stall;

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context, ensure};
use hearth_client::{TraceParent, current_trace};
use reqwest::header::{AUTHORIZATION, HeaderValue};
use reqwest::{Method, StatusCode};
use serde::Deserialize;
use serde_json::Value;
use tokio::sync::watch;
use uuid::Uuid;

use crate::protocols::{ApiError, ErrorKind};
pub use answer::{AnswerStream, Chunk, EngineUsage, stream_options};
pub use body::EngineBody;
use breaker::Breaker;
pub use description::{EngineDescription, EventPublisher};
pub use rank::EngineRank;
pub use stall::StallDetector;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Longest time without a byte from an engine. Requests may wait for some minutes in its queue.
const SILENCE_MAX: Duration = Duration::from_secs(600);
/// Longest time for which an idle connection is reused. Engines close connections that are idle for five seconds.
const IDLE_MAX: Duration = Duration::from_secs(3);
/// Timeout of a request for an engine's models, description or metrics.
const QUESTION_TIMEOUT: Duration = Duration::from_secs(5);
/// Starts of the names of the metrics that describe the work of vLLM and SGLang.
const WORK_METRICS: [&str; 2] = ["vllm:", "sglang:"];
/// Largest size of an engine's list of models, description or metrics. The metrics of an engine with many ranks have
/// some megabytes.
const DESCRIPTION_BYTES_MAX: usize = 32 << 20;
/// Number of bytes that are read from the body of an error response.
const ERROR_BYTES_MAX: usize = 64 << 10;
/// Number of characters of an engine's error message that are passed on to the client.
const ERROR_CHARACTERS_MAX: usize = 2_000;

/// An inference engine: its address, its health, and the models and ranks that it reports.
pub struct Engine {
    /// The name under which Hearth's router knows the engine.
    pub name: String,
    url: String,
    client: reqwest::Client,
    is_up: watch::Sender<bool>,
    breaker: Breaker,
    /// Number of requests without a complete answer.
    pending: AtomicUsize,
    state: Mutex<EngineState>,
}

#[derive(Default)]
struct EngineState {
    /// The header `Authorization` of all requests.
    authorization: Option<HeaderValue>,
    models: Vec<EngineModel>,
    /// The numbers of the engine's data-parallel ranks; empty if it reports none.
    ranks: Vec<u32>,
    /// The last prompts of finished subagents, by the index of their rank. Engines accept hints only with requests, so the next
    /// request reports them.
    ended_prompts: HashMap<usize, Vec<Uuid>>,
}

/// A request without a complete answer.
struct PendingRequest(Arc<Engine>);

impl PendingRequest {
    fn new(engine: &Arc<Engine>) -> Self {
        engine.pending.fetch_add(1, Ordering::Relaxed);
        Self(Arc::clone(engine))
    }
}

impl Drop for PendingRequest {
    fn drop(&mut self) {
        self.0.pending.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Whether `name` selects the engine `engine`: the names are equal, or `engine` is one of the engines behind the host
/// `name`, which are called `NAME-ADDRESS`.
pub fn is_called(engine: &str, name: &str) -> bool {
    engine.strip_prefix(name).is_some_and(|rest| {
        rest.is_empty() || rest.strip_prefix('-').is_some_and(|address| address.parse::<IpAddr>().is_ok())
    })
}

/// A model that an engine serves.
#[derive(Debug, Clone, Deserialize)]
pub struct EngineModel {
    /// The name in requests.
    pub id: String,
    /// The model's folder, or its name on a model hub.
    #[serde(default)]
    pub root: Option<String>,
    /// The model of which this is a LoRA adapter.
    #[serde(default)]
    pub parent: Option<String>,
    /// Limit of a prompt and its answer in tokens.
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
    /// Returns an engine with this name and address, such as `http://10.0.0.7:8000`.
    pub fn new(name: String, url: &str, client: reqwest::Client) -> Self {
        Self {
            name,
            url: url.trim_end_matches('/').to_owned(),
            client,
            is_up: watch::Sender::new(true),
            breaker: Breaker::default(),
            pending: AtomicUsize::new(0),
            state: Mutex::default(),
        }
    }

    /// Returns a client for engines.
    ///
    /// # Errors
    /// The client cannot be created.
    pub fn http_client() -> reqwest::Result<reqwest::Client> {
        // Proxies from the environment are ignored, because a proxy would see all prompts.
        reqwest::Client::builder()
            .connect_timeout(CONNECT_TIMEOUT)
            .read_timeout(SILENCE_MAX)
            .pool_idle_timeout(IDLE_MAX)
            .redirect(reqwest::redirect::Policy::none())
            .no_proxy()
            .build()
    }

    /// Whether requests can be sent to the engine.
    pub fn is_available(&self) -> bool {
        *self.is_up.borrow() && self.breaker.is_closed()
    }

    /// Records the result of the engine's health checks.
    pub fn set_up(&self, is_up: bool) {
        self.is_up.send_replace(is_up);
    }

    /// Sets the header `Authorization` of all further requests.
    pub fn set_authorization(&self, authorization: Option<HeaderValue>) {
        self.state().authorization = authorization;
    }

    fn state(&self) -> MutexGuard<'_, EngineState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn wait_until_down(&self) {
        let mut is_up = self.is_up.subscribe();
        // The wait cannot fail, because the engine owns the sender of the channel.
        let _down = is_up.wait_for(|is_up| !is_up).await;
    }

    /// Returns the models that the engine serves.
    ///
    /// # Errors
    /// The engine does not answer.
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
        self.pending.load(Ordering::Relaxed)
    }

    /// Returns the metrics that change while the engine works; `None` if it has no such metrics.
    ///
    /// # Errors
    /// The engine does not answer.
    pub async fn work_metrics(&self) -> anyhow::Result<Option<String>> {
        let metrics = self.get_if_served("/metrics").await?.unwrap_or_default();
        let work: String =
            metrics.lines().filter(|line| WORK_METRICS.iter().any(|name| line.starts_with(name))).collect();
        Ok((!work.is_empty()).then_some(work))
    }

    /// Returns the text at a path; `None` if the engine has no such path.
    async fn get_if_served(&self, path: &str) -> anyhow::Result<Option<String>> {
        let response = self.request(Method::GET, path).timeout(QUESTION_TIMEOUT).send().await?;
        let status = response.status();
        if status == StatusCode::NOT_FOUND {
            return Ok(None);
        }
        ensure!(status != StatusCode::UNAUTHORIZED, "it needs another API key; set --engine-key");
        ensure!(status.is_success(), "{path} has the status {status}");
        let body = read_start(response, DESCRIPTION_BYTES_MAX).await?;
        ensure!(body.len() <= DESCRIPTION_BYTES_MAX, "{path} has more than {DESCRIPTION_BYTES_MAX} bytes");
        Ok(Some(String::from_utf8(body)?))
    }

    fn request(&self, method: Method, path: &str) -> reqwest::RequestBuilder {
        let request = self.client.request(method, format!("{}{path}", self.url));
        match self.state().authorization.clone() {
            Some(authorization) => request.header(AUTHORIZATION, authorization),
            None => request,
        }
    }

    /// Starts a request. Without `rank_index`, the engine chooses the rank. Dropping the result stops its work on the request.
    ///
    /// # Errors
    /// [`ErrorKind::Overloaded`] and [`ErrorKind::EngineFailed`]: another engine may serve the request.
    pub async fn generate(
        self: &Arc<Self>,
        rank_index: Option<usize>,
        path: &str,
        mut body: EngineBody<'_>,
    ) -> Result<AnswerStream, ApiError> {
        let pending = PendingRequest::new(self);
        let mut request = self.request(Method::POST, path);
        if let Some(index) = rank_index {
            request = request.header("x-data-parallel-rank", index);
        }
        // SGLang needs the name of the base model too. Given only the name of an adapter, it uses the base model
        // without an error.
        if let Some(model) = self.state().models.iter().find(|model| body.fields["model"] == model.id)
            && let Some(base) = model.parent.as_ref().filter(|_| model.is_of_sglang())
        {
            body.fields["model"] = format!("{base}:{}", model.id).into();
        }
        if let Some(trace) = current_trace() {
            // vLLM passes `traceparent` to its connector only if it exports traces itself, but always the request id.
            request = request.header("x-request-id", format!("{trace}-{:08x}", Uuid::new_v4().as_fields().0));
            if trace.has_span() {
                request = request.header(TraceParent::HEADER, trace.to_string());
            }
        }
        // SGLang sends its response headers only with the first token, so this wait can be long.
        let sent = tokio::select! {
            sent = request.header("content-type", "application/json").body(body.to_json()).send() => sent,
            () = self.wait_until_down() => return Err(self.failed(format_args!("does not respond any more"))),
        };
        let response = sent.map_err(|error| self.failed(format_args!("cannot be reached: {error}")))?;
        let status = response.status();
        if status.is_success() {
            return Ok(AnswerStream::new(pending, response));
        }
        let body = tokio::time::timeout(QUESTION_TIMEOUT, read_start(response, ERROR_BYTES_MAX)).await;
        let body = body.ok().and_then(Result::ok).unwrap_or_default();
        Err(self.refused(status.as_u16().into(), &String::from_utf8_lossy(&body)))
    }

    /// Converts an error of the engine: a body or an event, and its status code.
    fn refused(&self, status: u64, text: &str) -> ApiError {
        let parsed: Value = serde_json::from_str(text).unwrap_or_default();
        // The engine's message is passed on unchanged, because clients recognise errors by their text.
        let messages = [&parsed["error"]["message"], &parsed["message"], &parsed["error"]];
        let message = messages.into_iter().find_map(Value::as_str).unwrap_or(text);
        let message: String = message.chars().take(ERROR_CHARACTERS_MAX).collect();
        match status {
            429 | 503 | 529 => ApiError { message, kind: ErrorKind::Overloaded },
            // The statuses 401 and 403 to 405 concern the key, the path or the model. The gateway chose these, so the
            // client is not at fault.
            400..500 if !matches!(status, 401 | 403..=405 | 408) => ApiError::invalid(message),
            _ => self.failed(format_args!("returned the status {status}: {message}")),
        }
    }

    /// Counts a failed request, and returns its error.
    fn failed(&self, problem: std::fmt::Arguments<'_>) -> ApiError {
        self.breaker.record_failure();
        let message = format!("the engine {} {problem}", self.name);
        ApiError { message, kind: ErrorKind::EngineFailed }
    }
}

/// Reads a body up to its end, or until more than `bytes_max` have arrived.
async fn read_start(mut response: reqwest::Response, bytes_max: usize) -> reqwest::Result<Vec<u8>> {
    let mut body = Vec::new();
    while body.len() <= bytes_max
        && let Some(part) = response.chunk().await?
    {
        body.extend_from_slice(&part);
    }
    Ok(body)
}
