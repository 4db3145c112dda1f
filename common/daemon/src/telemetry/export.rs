//! Exports spans to an OpenTelemetry collector, with OTLP over HTTP.
//!
//! The SDK reads the `OTEL_` variables, samples, and sends batches from a dedicated thread. Its queue is bounded and drops
//! spans when it is full, so no request waits for the collector (INV-HARMLESS).

use std::cell::Cell;
use std::sync::OnceLock;
use std::time::{Instant, SystemTime};

use axum::http::{HeaderMap, Uri};
use hearth_proto::TraceParent;
use hearth_proto::limits::WARNING_INTERVAL;
use opentelemetry::trace::{
    Span as _, SpanBuilder, SpanContext, SpanKind, TraceContextExt, TraceState, TracerProvider,
};
use opentelemetry::{Context, Key, KeyValue, SpanId, TraceFlags, TraceId};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::{OTelSdkError, OTelSdkResult};
use opentelemetry_sdk::trace::{
    IdGenerator, RandomIdGenerator, SdkTracer, SdkTracerProvider, Span, SpanData, SpanExporter,
};
use parking_lot::Mutex;

static TRACER: OnceLock<SdkTracer> = OnceLock::new();
static HEALTH: Mutex<CollectorHealth> =
    Mutex::new(CollectorHealth { is_failing: false, is_reported: false, warned_at: None, lost_spans: 0 });

thread_local! {
    /// The trace id of the root span that this thread is creating. The SDK has no other way to pass one.
    static ROOT_TRACE_ID: Cell<Option<TraceId>> = const { Cell::new(None) };
}

/// Starts to export spans if the `OTEL_` variables name a collector, and returns the provider that the caller shuts down
/// at exit. Returns `None` if no collector is named or the export is disabled.
///
/// # Errors
/// The problem with the variables.
pub(super) fn start(service: &'static str) -> Result<Option<SdkTracerProvider>, String> {
    let is_disabled = variable("OTEL_SDK_DISABLED").is_some_and(|value| value.eq_ignore_ascii_case("true"))
        || variable("OTEL_TRACES_EXPORTER").is_some_and(|exporter| exporter == "none");
    if is_disabled {
        return Ok(None);
    }
    let Some(endpoint) = exporter_variable("ENDPOINT") else { return Ok(None) };
    let Some(collector) = collector_address(&endpoint) else {
        return Err("OTEL_EXPORTER_OTLP_ENDPOINT must be like http://HOST:4318, without TLS".into());
    };
    if let Some(protocol) = exporter_variable("PROTOCOL")
        && protocol != "http/protobuf"
    {
        return Err(format!(
            "OTEL_EXPORTER_OTLP_PROTOCOL is {protocol:?}, but only http/protobuf is supported"
        ));
    }

    let otlp = opentelemetry_otlp::SpanExporter::builder().with_http().build();
    let otlp = otlp.map_err(|error| error.to_string())?;
    let provider = SdkTracerProvider::builder()
        .with_batch_exporter(ReportingExporter { otlp, collector })
        .with_id_generator(CallerIds)
        .with_resource(resource(service))
        .build();
    TRACER.get_or_init(|| provider.tracer(service));
    Ok(Some(provider))
}

/// Returns the host and the port of an endpoint, for the log. Returns `None` unless the endpoint is an `http` URL.
fn collector_address(endpoint: &str) -> Option<String> {
    let uri: Uri = endpoint.parse().ok()?;
    if uri.scheme_str() != Some("http") {
        return None;
    }
    // Removes the user information from the address, because it may contain a password.
    let host_and_port = uri.authority()?.as_str().rsplit('@').next().unwrap_or_default();
    Some(host_and_port.to_owned())
}

/// Returns the tracer, if this process sends spans.
pub(super) fn tracer() -> Option<&'static SdkTracer> {
    TRACER.get()
}

/// Whether this process sends spans.
pub fn is_exporting() -> bool {
    tracer().is_some()
}

/// Whether the last export has failed.
pub(super) fn is_failing() -> bool {
    HEALTH.lock().is_failing
}

/// Returns the trace named in a request's headers. An invalid trace counts as none, as W3C Trace Context requires.
pub fn trace_of(headers: &HeaderMap) -> Option<TraceParent> {
    let text = headers.get(TraceParent::HEADER)?.to_str().ok()?;
    text.parse().ok()
}

/// Returns the context for children of the caller's span. It is empty if the caller has none.
pub fn parent_context(trace: TraceParent) -> Context {
    if !trace.has_span() {
        return Context::new();
    }
    let trace_id = TraceId::from_bytes(trace.trace_id.0);
    let span_id = SpanId::from_bytes(trace.span_id);
    let flags = TraceFlags::default().with_sampled(trace.is_sampled);
    let is_remote = true;
    let parent = SpanContext::new(trace_id, span_id, flags, is_remote, TraceState::NONE);
    Context::new().with_remote_span_context(parent)
}

/// Creates the span for a request that started at `started`, within the caller's `trace`. Returns `None` if spans are not
/// exported or the request is not sampled. The span ends when it is dropped.
pub fn server_span(name: &'static str, trace: TraceParent, started: Instant) -> Option<Span> {
    let tracer = tracer()?;
    let builder = SpanBuilder::from_name(name)
        .with_kind(SpanKind::Server)
        .with_start_time(SystemTime::now() - started.elapsed());
    // If the caller has a trace id but no span, the SDK creates a root span and takes its trace id from `CallerIds`,
    // which reads this variable.
    ROOT_TRACE_ID.set(Some(TraceId::from_bytes(trace.trace_id.0)));
    let span = builder.start_with_context(tracer, &parent_context(trace));
    ROOT_TRACE_ID.set(None);
    if span.is_recording() { Some(span) } else { None }
}

/// Returns the attributes that identify this process in its spans: the service's name and version, and the host. Values
/// from the `OTEL_` variables take precedence.
fn resource(service: &'static str) -> Resource {
    let configured = Resource::builder().build();
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let defaults = [
        ("service.name", service.into()),
        ("service.version", env!("CARGO_PKG_VERSION").into()),
        ("host.name", host),
    ];
    let mut attributes = Vec::new();
    for (key, default) in defaults {
        // The SDK names a service `unknown_service` if no variable names it.
        let configured_value = configured.get(&Key::new(key));
        let is_unset = configured_value.is_none_or(|value| value.as_str().starts_with("unknown_service"));
        if is_unset {
            attributes.push(KeyValue::new(key, default));
        }
    }
    Resource::builder().with_attributes(attributes).build()
}

/// Returns an environment variable; `None` if it is unset or empty.
fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Returns a setting of the OTLP exporter. The variable for traces takes precedence over the general one.
fn exporter_variable(name: &str) -> Option<String> {
    variable(&format!("OTEL_EXPORTER_OTLP_TRACES_{name}"))
        .or_else(|| variable(&format!("OTEL_EXPORTER_OTLP_{name}")))
}

/// Gives root spans the trace id that their client has made.
#[derive(Debug)]
struct CallerIds;

impl IdGenerator for CallerIds {
    fn new_trace_id(&self) -> TraceId {
        ROOT_TRACE_ID.get().unwrap_or_else(|| RandomIdGenerator::default().new_trace_id())
    }

    fn new_span_id(&self) -> SpanId {
        RandomIdGenerator::default().new_span_id()
    }
}

/// Logs when the collector fails and when it recovers.
#[derive(Debug)]
struct ReportingExporter {
    otlp: opentelemetry_otlp::SpanExporter,
    collector: String,
}

/// The results of the exports so far.
struct CollectorHealth {
    /// Whether the last export has failed.
    is_failing: bool,
    /// Whether the log has a warning about the present failure.
    is_reported: bool,
    warned_at: Option<Instant>,
    /// Spans of all failed exports.
    lost_spans: u64,
}

impl CollectorHealth {
    /// Records a failed export of `spans` spans, and logs a warning if one is due.
    fn record_failure(&mut self, collector: &str, error: &OTelSdkError, spans: u64) {
        self.is_failing = true;
        self.lost_spans += spans;
        let is_warning_due = self.warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL);
        if is_warning_due {
            self.is_reported = true;
            self.warned_at = Some(Instant::now());
            tracing::warn!(
                collector, %error, lost_spans = self.lost_spans,
                "the trace collector is unavailable: spans are dropped, and requests are served as usual; check that \
                 OTEL_EXPORTER_OTLP_ENDPOINT is its port for OTLP over HTTP, usually 4318"
            );
        }
    }

    /// Records a successful export, and logs the recovery if the log has a warning about the failure.
    fn record_success(&mut self, collector: &str) {
        self.is_failing = false;
        if self.is_reported {
            self.is_reported = false;
            tracing::info!(collector, lost_spans = self.lost_spans, "the trace collector is available again");
        }
    }
}

impl SpanExporter for ReportingExporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let spans = batch.len() as u64;
        let result = self.otlp.export(batch).await;
        match &result {
            Ok(()) => HEALTH.lock().record_success(&self.collector),
            Err(error) => HEALTH.lock().record_failure(&self.collector, error, spans),
        }
        result
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.otlp.set_resource(resource);
    }
}
