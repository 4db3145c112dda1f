//! HTTP service: health, metrics and version (`/livez /readyz /metrics /version`), the web console, and the router's routes.

mod console;
mod health;
mod wrong_port;

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::Bytes;
use axum::extract::{Extension, Query, Request, State};
use axum::http::{StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Json, Router};
use hearth_daemon::http::{AllowedHosts, HttpPeer, refuse_web_pages};
use hearth_daemon::telemetry::{LogLevel, without_names};
use hearth_router_service::Routing;
use hearth_service_common::grpc::request::CallerNamespace;
use hearth_service_common::metrics::latency::render_histograms;
use hearth_tls::Tls;
use metrics_exporter_prometheus::PrometheusHandle;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio_util::task::AbortOnDropHandle;

pub(crate) use self::console::{ClusterView, Console};
pub(crate) use self::health::NodeHealth;
use crate::callers::{AccessControl, log_commands};
use crate::telemetry::metrics::{certificates, render_transient};

/// Shortest time between two renderings of the metrics. Each takes milliseconds, and `/metrics` needs no certificate.
const METRICS_INTERVAL: Duration = Duration::from_millis(100);

/// State shared by the request handlers.
#[derive(Clone)]
pub(crate) struct HttpState {
    pub(crate) health: Arc<NodeHealth>,
    pub(crate) prometheus: PrometheusHandle,
    pub(crate) metrics: RenderedMetrics,
    pub(crate) tls: Option<Tls>,
    pub(crate) console: Console,
    pub(crate) routing: Routing,
    pub(crate) access: AccessControl,
    pub(crate) hosts: AllowedHosts,
    /// Runs all handlers except those of health probes.
    pub(crate) handler_threads: Handle,
}

impl HttpState {
    /// Returns the text of the metrics, which is at most [`METRICS_INTERVAL`] old.
    fn render_metrics(&self) -> MetricsText {
        let mut latest = self.metrics.latest.lock();
        if let Some(text) = &*latest
            && text.rendered_at.elapsed() < METRICS_INTERVAL
        {
            return text.clone();
        }

        self.health.refresh_metrics();
        self.routing.refresh_metrics();
        let transient = render_transient(|| {
            self.health.export_namespaces();
            if let Some(tls) = &self.tls {
                certificates::export(tls);
            }
        });
        let complete = self.prometheus.render() + &transient + &render_histograms();
        let text = MetricsText {
            without_names: without_names(&complete).into(),
            complete: complete.into(),
            rendered_at: Instant::now(),
        };
        *latest = Some(text.clone());
        text
    }
}

/// The most recently rendered metrics. Rendering takes milliseconds, so requests within a short interval share the result.
#[derive(Clone, Default)]
pub(crate) struct RenderedMetrics {
    latest: Arc<Mutex<Option<MetricsText>>>,
}

/// One rendering of the metrics.
#[derive(Clone)]
struct MetricsText {
    complete: Bytes,
    /// The text for callers that may not read the names of models and tenants.
    without_names: Bytes,
    rendered_at: Instant,
}

/// Returns all HTTP routes, each with its access check. Pages on other sites may call only the routes for health, metrics and
/// version, and link to the console. Also registers the metric descriptions.
pub(crate) fn routes(state: HttpState) -> Router {
    // The exporter is installed by now. It would not have received descriptions that were registered earlier.
    crate::telemetry::metrics::describe_metrics();
    crate::findings::describe_metrics();
    hearth_router_service::describe_metrics();

    let offload = middleware::from_fn_with_state(state.handler_threads.clone(), offload);
    let api_routes = state
        .routing
        .with_forwarding(state.routing.http_routes())
        .merge(hearth_router_service::local_http_routes())
        .route("/log-level", get(log_level).put(set_log_level))
        .layer(offload.clone())
        .layer(middleware::from_fn_with_state(state.hosts.clone(), refuse_web_pages));

    let authorize = middleware::from_fn_with_state(state.access.clone(), authorize);
    let log = middleware::from_fn_with_state(state.access.clone(), log_commands);
    let explain_port = middleware::from_fn_with_state(Arc::clone(&state.health), wrong_port::explain);
    Router::new()
        .route("/metrics", get(metrics).layer(offload))
        .route("/version", get(version))
        .with_state(state.clone())
        .merge(health_routes(Arc::clone(&state.health)))
        .merge(console::routes(state))
        .merge(api_routes)
        // This layer follows all routes, so that a route without a rule is refused.
        .layer(authorize)
        .layer(log)
        .layer(explain_port)
}

/// Returns the routes for the requests that other nodes have authorized and forwarded to the router.
pub(crate) fn forwarded_routes(state: &HttpState) -> Router {
    let routes = state.routing.http_routes().merge(console::router_routes(state.clone()));
    routes.layer(middleware::from_fn_with_state(state.handler_threads.clone(), offload))
}

/// Returns the routes of the port for health probes.
pub(crate) fn probe_routes(health: Arc<NodeHealth>) -> Router {
    health_routes(Arc::clone(&health)).layer(middleware::from_fn_with_state(health, wrong_port::explain))
}

fn health_routes(health: Arc<NodeHealth>) -> Router {
    Router::new().route("/livez", get(live)).route("/readyz", get(ready)).with_state(health)
}

/// Middleware that runs a request's handler on `threads` instead of the connection's own thread. That thread also serves
/// health probes, which a slow handler must not delay.
async fn offload(State(threads): State<Handle>, request: Request, next: Next) -> Response {
    // `/health` is a health probe too, and stays on this thread. It passes this middleware only because it has Dynamo's
    // format and is therefore among the routes of the router.
    if request.uri().path() == "/health" {
        return next.run(request).await;
    }
    // If the request is dropped, the handler is aborted, as it would be on the connection's own thread.
    let handler = AbortOnDropHandle::new(threads.spawn(next.run(request)));
    match handler.await {
        Ok(response) => response,
        Err(_) => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
    }
}

/// Middleware that refuses calls to which the role of the caller has no access.
async fn authorize(State(access): State<AccessControl>, mut request: Request, next: Next) -> Response {
    match access.check(&request) {
        Ok(namespace) => {
            request.extensions_mut().insert(CallerNamespace(namespace));
            next.run(request).await
        }
        Err(error) if error.reason.is_none() => {
            (StatusCode::SERVICE_UNAVAILABLE, format!("{error}\n")).into_response()
        }
        Err(error) if request.uri().path() == "/" => {
            (StatusCode::FORBIDDEN, format!("{error}\n{}", console::CERTIFICATE_HINT)).into_response()
        }
        Err(error) => (StatusCode::FORBIDDEN, format!("{error}\n")).into_response(),
    }
}

async fn live(State(health): State<Arc<NodeHealth>>) -> (StatusCode, &'static str) {
    if health.needs_restart() {
        return (StatusCode::SERVICE_UNAVAILABLE, "a part of this node has panicked; restart it\n");
    }
    (StatusCode::OK, "alive\n")
}

async fn ready(State(health): State<Arc<NodeHealth>>) -> (StatusCode, String) {
    match health.not_ready_reason() {
        None => (StatusCode::OK, "ready\n".into()),
        Some(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("not ready: {reason}\n")),
    }
}

/// Serves `/metrics`. Callers that may not read model and tenant names receive no series with such names.
async fn metrics(State(state): State<HttpState>, Extension(peer): Extension<HttpPeer>) -> impl IntoResponse {
    let metrics = state.render_metrics();
    let metrics = if state.access.may_read_names(&peer) { metrics.complete } else { metrics.without_names };
    ([(header::CONTENT_TYPE, "text/plain; version=0.0.4")], metrics)
}

async fn log_level() -> String {
    match LogLevel::current() {
        Some(level) => format!("{level}\n"),
        None => "off\n".into(),
    }
}

#[derive(serde::Deserialize)]
struct LogLevelQuery {
    level: LogLevel,
}

async fn set_log_level(Query(query): Query<LogLevelQuery>) -> String {
    query.level.apply();
    log_level().await
}

async fn version() -> impl IntoResponse {
    let body = serde_json::json!({
        "name": "hearthd",
        "version": env!("CARGO_PKG_VERSION"),
        "data_format": hearth_cluster::DATA_FORMAT,
    });
    Json(body)
}

#[cfg(test)]
mod tests {
    use axum::body::Body;
    use tower::ServiceExt;

    use super::*;

    #[test]
    fn probes_are_answered_while_handlers_get_no_time() {
        let runtime = || tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
        // Nothing drives the runtime of the handlers.
        let (connections, handlers) = (runtime(), runtime());
        let app = Router::new()
            .fallback(async || "answered")
            .layer(middleware::from_fn_with_state(handlers.handle().clone(), offload));
        let call =
            |path| Box::pin(app.clone().oneshot(Request::get(path).body(Body::empty()).expect("a request")));
        let first = connections.block_on(futures::future::select(call("/query"), call("/health")));
        assert!(matches!(first, futures::future::Either::Right(_)));
    }
}
