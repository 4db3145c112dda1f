//! Web console: a read-only page at `/`, and the JSON that it shows.
//!
//! Cluster statistics come from [`crate::status`]. The page (`assets/`) formats them, and computes rates from their changes.
//! The JSON is not a stable interface: it changes together with the page.

mod cluster_view;
mod history;
mod router_status;
mod status_relay;

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use axum::body::Bytes;
use axum::extract::{Query, State};
use axum::http::{HeaderValue, StatusCode, header};
use axum::middleware::{from_fn_with_state, map_response};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, get};
use axum::{Json, Router};
use hearth_daemon::http::refuse_web_pages;
use hearth_proto::router::MissReason;
use hearth_router_service::EXPLAIN_TIMEOUT;
use hearth_service_common::{restart_after_panics, run_blocking};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};

pub(crate) use self::cluster_view::ClusterView;
use self::history::{CounterHistory, SAMPLE_INTERVAL};
use self::router_status::RouterStatus;
use super::{HttpState, offload};
use crate::findings::{self, NOT_READY};

/// Time for which all viewers receive the same status, so that the cost does not grow with their number.
const STATUS_LIFETIME: Duration = Duration::from_secs(1);
/// The page loads only files from this node, and cannot turn text into markup.
const CONTENT_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; \
    img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'";
/// Addition to the refusal of the page, because a browser has no `--tls-dir`.
pub(super) const CERTIFICATE_HINT: &str = "\nThe console needs a certificate with the role reader or operator. Convert \
    one for your browser:\n\n  openssl pkcs12 -export -in reader/tls.crt -inkey reader/tls.key -out reader.p12\n\n\
    Import reader.p12 in the certificate settings of the browser, then restart the browser.\n";

/// State of the console. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct Console {
    inner: Arc<ConsoleInner>,
}

#[derive(Default)]
struct ConsoleInner {
    history: Mutex<CounterHistory>,
    /// Set once the node belongs to a cluster.
    cluster: OnceLock<Arc<ClusterView>>,
    /// The latest status. The lock is held while the next one is built, so that concurrent requests share it.
    status: tokio::sync::Mutex<Option<BuiltStatus>>,
}

/// A `/console/status` response.
struct BuiltStatus {
    built_at: Instant,
    json: Bytes,
}

#[derive(Deserialize)]
struct ExplainQuery {
    reason: MissReason,
}

impl Console {
    /// Gives the console its view of the cluster, once the node belongs to one. Until then the status has no cluster.
    pub(crate) fn set_cluster(&self, view: Arc<ClusterView>) {
        // A node opens its cluster once.
        let _ = self.inner.cluster.set(view);
    }

    /// Samples the node's counters for the charts, and drops the router's expired miss examples, until the future is dropped.
    /// A panic does not stop this task.
    pub(crate) async fn record_history(state: HttpState) {
        restart_after_panics("history of the console", || Self::record_samples(&state)).await;
    }

    async fn record_samples(state: &HttpState) {
        loop {
            let taken_at = Instant::now();
            let metrics = metrics_text(state).await;
            state.console.inner.history.lock().record(taken_at, &metrics);
            // An example may contain a prompt, which must not stay in memory for long, even if the console has no
            // viewers.
            state.routing.expire_miss_examples();
            tokio::time::sleep(SAMPLE_INTERVAL).await;
        }
    }
}

/// Returns the routes of the console. The routes with data refuse requests from other sites. The page and its scripts
/// contain no data, so links on other sites may lead to them.
pub(super) fn routes(state: HttpState) -> Router {
    // A layer applies only to the routes above it.
    Router::new()
        .route("/console/status", get(status))
        .merge(state.routing.with_forwarding(router_routes(state.clone())).with_state(()))
        .route_layer(from_fn_with_state(state.handler_threads.clone(), offload))
        .route_layer(from_fn_with_state(state.hosts.clone(), refuse_web_pages))
        .route("/", file("text/html; charset=utf-8", include_str!("assets/index.html")))
        .route("/console/style.css", file("text/css; charset=utf-8", include_str!("assets/style.css")))
        .route("/console/chart.js", script(include_str!("assets/chart.js")))
        .route("/console/cluster.js", script(include_str!("assets/cluster.js")))
        .route("/console/engines.js", script(include_str!("assets/engines.js")))
        .route("/console/elements.js", script(include_str!("assets/elements.js")))
        .route("/console/main.js", script(include_str!("assets/main.js")))
        .route("/console/numbers.js", script(include_str!("assets/numbers.js")))
        .route("/console/problems.js", script(include_str!("assets/problems.js")))
        .route("/console/routing.js", script(include_str!("assets/routing.js")))
        .route("/console/sections.js", script(include_str!("assets/sections.js")))
        .route_layer(map_response(restrict_browser))
        .with_state(state)
}

/// Returns the console routes that only the router can serve.
pub(super) fn router_routes(state: HttpState) -> Router {
    Router::new()
        .route("/console/router", get(async |State(state)| Json(RouterStatus::of(&state).await)))
        .route("/console/explain", get(explain))
        .with_state(state)
}

/// Returns the handler for a JavaScript file of the page.
fn script(text: &'static str) -> MethodRouter<HttpState> {
    file("text/javascript; charset=utf-8", text)
}

/// Returns the handler for a file of the page.
fn file(content_type: &'static str, text: &'static str) -> MethodRouter<HttpState> {
    get(move || async move { ([(header::CONTENT_TYPE, content_type)], text) })
}

/// Adds the headers that limit what a browser does with a response of the console.
async fn restrict_browser(mut response: Response) -> Response {
    for (name, value) in [
        (header::CONTENT_SECURITY_POLICY, CONTENT_POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        // The files change with the version of the node.
        (header::CACHE_CONTROL, "no-store"),
    ] {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

async fn status(State(state): State<HttpState>) -> impl IntoResponse {
    ([(header::CONTENT_TYPE, "application/json")], recent_status(&state).await)
}

/// Returns the console's status as JSON, and builds it again only if it is older than [`STATUS_LIFETIME`]. Concurrent
/// requests wait for one build and share its result.
async fn recent_status(state: &HttpState) -> Bytes {
    let mut latest = state.console.inner.status.lock().await;
    if let Some(status) = &*latest
        && status.built_at.elapsed() < STATUS_LIFETIME
    {
        return status.json.clone();
    }
    let json = build_status(state).await;
    *latest = Some(BuiltStatus { built_at: Instant::now(), json: json.clone() });
    json
}

/// Collects everything that the page shows, as JSON.
async fn build_status(state: &HttpState) -> Bytes {
    let view = state.console.inner.cluster.get();
    // The router may take seconds to fail, so the nodes are asked after it.
    let (usage, models, router_history) = match RouterStatus::fetch(state).await {
        Ok(router) => (Some(router.usage), Ok(router.models), Some(router.history)),
        Err(error) => (None, Err(error), None),
    };
    let mut findings = Vec::new();
    let mut cluster = None;
    if let Some(view) = view {
        view.refresh().await;
        let status = view.status(models);
        cluster = Some(view.report(&status));
        findings = status.findings;
    }
    // A node has no status before it has a cluster, and is not among the members before it has their list.
    if let Some(reason) = state.health.not_ready_reason()
        && !findings.iter().any(|finding| finding.is_error)
    {
        findings.insert(0, NOT_READY.with(&reason));
    }

    let metrics = metrics_text(state).await;
    let mut history = state.console.inner.history.lock().report(Instant::now(), &metrics);
    history.take_router_counters(router_history.unwrap_or_default());

    let status = json!({
        "version": env!("CARGO_PKG_VERSION"),
        "cluster": cluster,
        "router": usage,
        "findings": findings.iter().map(findings::to_json).collect::<Value>(),
        "history": history,
    });
    status.to_string().into()
}

/// Explains the latest miss with the requested reason.
async fn explain(State(state): State<HttpState>, Query(query): Query<ExplainQuery>) -> Response {
    let deadline = Instant::now() + EXPLAIN_TIMEOUT;
    match state.routing.explain_latest_miss(query.reason, deadline).await {
        Ok(explanation) => Json(explanation).into_response(),
        Err(message) => (StatusCode::NOT_FOUND, message).into_response(),
    }
}

/// Returns the text of `/metrics`. The console takes its counters from there, so both always agree.
async fn metrics_text(state: &HttpState) -> String {
    let state = state.clone();
    run_blocking(move || String::from_utf8_lossy(&state.render_metrics().complete).into_owned()).await
}

#[cfg(test)]
mod tests {
    use super::cluster_view::IDLE_TIMEOUT;
    use super::*;

    /// Returns the value of a constant of the page that is in milliseconds.
    fn page_duration(name: &str) -> Duration {
        let declaration = format!("const {name} = ");
        let script = include_str!("assets/main.js");
        let (_, after_name) = script.split_once(&declaration).expect("the page has the constant");
        let (number, _) = after_name.split_once(';').expect("the declaration ends");
        Duration::from_millis(number.replace('_', "").parse().expect("the value is a number"))
    }

    #[test]
    fn an_open_page_counts_as_a_viewer() {
        assert!(page_duration("REFRESH_MS") < IDLE_TIMEOUT);
    }

    #[test]
    fn the_page_waits_for_an_explanation() {
        assert!(EXPLAIN_TIMEOUT < page_duration("REQUEST_TIMEOUT_MS"));
    }
}
