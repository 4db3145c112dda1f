//! The log event and span for each client request. Both are created after the request completes, so a request that is neither
//! logged nor sampled costs a few comparisons.

use std::time::Instant;

use axum::extract::Request;
use axum::middleware::Next;
use axum::response::Response;
use hearth_daemon::http::HttpPeer;
use hearth_daemon::telemetry::{is_exporting, server_span, trace_of};
use hearth_fabric::{RequestSummary, TransportKind};
use hearth_proto::frame::TracedOperation;
use hearth_proto::{NamespaceId, TraceId, TraceParent};
use hearth_router_service::PlacedWorker;
use opentelemetry::KeyValue;
use opentelemetry::trace::{Span as _, Status};
use opentelemetry_sdk::trace::Span;

use crate::callers::client_call;

/// Calls that are recorded although their caller names no trace.
const PLACEMENTS: [&str; 2] = ["/hearth.router.v1.Router/PlacePrompt", "/v1/place"];
/// The failure of a request that its client has abandoned, usually at its deadline.
const CANCELLED: &str = "cancelled";

/// Logs a request with the given fields.
macro_rules! log_request {
    ($failure:expr, $($field:tt)*) => {
        match $failure {
            None => tracing::debug!($($field)*, "served a request"),
            Some(failure) => tracing::info!($($field)*, failure, "a request failed"),
        }
    };
}

/// Logs a finished request that has read or written blocks, and exports its span if the request is sampled. A request without
/// a response for every block counts as cancelled by its client.
pub(crate) fn record_blocks(transport: TransportKind, namespace: NamespaceId, summary: &RequestSummary) {
    let RequestSummary { trace, started, answered_blocks, ok_blocks, nvme_blocks, bytes, failure } = *summary;
    let failure = match failure {
        Some(status) => Some(status.as_str()),
        None if answered_blocks < trace.block_count => Some(CANCELLED),
        None => None,
    };
    let call = match trace.operation {
        TracedOperation::Get => "get",
        TracedOperation::Put => "put",
    };
    log_request!(
        failure, trace_id = %trace.parent.trace_id, call, transport = transport.as_str(), namespace = namespace.0,
        blocks = trace.block_count, ok_blocks, nvme_blocks, bytes, elapsed_us = started.elapsed().as_micros() as u64
    );

    if let Some(mut span) = server_span(call, trace.parent, started) {
        span.set_attributes([
            KeyValue::new("hearth.transport", transport.as_str()),
            KeyValue::new("hearth.namespace", i64::from(namespace.0)),
            KeyValue::new("hearth.blocks", i64::from(trace.block_count)),
            KeyValue::new("hearth.ok_blocks", i64::from(ok_blocks)),
            KeyValue::new("hearth.nvme_blocks", i64::from(nvme_blocks)),
            KeyValue::new("hearth.bytes", i64::try_from(bytes).unwrap_or(i64::MAX)),
        ]);
        end_span(span, failure);
    }
}

/// Middleware that records client calls about blocks and placements. Calls from anonymous peers are not recorded.
pub(crate) async fn trace_calls(request: Request, next: Next) -> Response {
    let is_anonymous = request.extensions().get().is_none_or(HttpPeer::is_anonymous);
    let path = if is_anonymous { None } else { client_call(request.uri().path()) };
    let call = path.and_then(|path| TracedCall::begin(path, &request));
    let mut response = next.run(request).await;
    if let Some(call) = call {
        call.end(&mut response);
    }
    response
}

/// A gRPC or HTTP call of a client. It is recorded when it is dropped.
struct TracedCall {
    call: &'static str,
    trace: TraceParent,
    started: Instant,
    failure: Option<&'static str>,
    worker: Option<PlacedWorker>,
}

impl TracedCall {
    /// Starts to record a client's call to `path`. Returns `None` if the request names no trace, unless it is a placement
    /// and successful calls are logged or exported: such a placement gets a new trace id.
    fn begin(path: &'static str, request: &Request) -> Option<Self> {
        let trace = match trace_of(request.headers()) {
            Some(trace) => trace,
            None if PLACEMENTS.contains(&path) && is_success_recorded() => {
                TraceParent::without_span(TraceId(random_id()))
            }
            None => return None,
        };
        let call = path.trim_start_matches('/');
        // A call that is dropped before `end` was abandoned by its client.
        Some(Self { call, trace, started: Instant::now(), failure: Some(CANCELLED), worker: None })
    }

    /// Records from the response's status whether the call has failed, and takes the worker that a placement has chosen
    /// out of the response's extensions. The call is then dropped, which writes its log event and its span.
    fn end(mut self, response: &mut Response) {
        // A call that fails before its first message has its status among the headers.
        let grpc_status = response.headers().get("grpc-status");
        let grpc_code = grpc_status.map(|status| tonic::Code::from_bytes(status.as_bytes()));
        self.failure = match grpc_code {
            Some(tonic::Code::Ok) => None,
            Some(code) => Some(code.description()),
            None if response.status().is_success() => None,
            None => Some(response.status().canonical_reason().unwrap_or("error")),
        };
        self.worker = response.extensions_mut().remove();
    }
}

impl Drop for TracedCall {
    fn drop(&mut self) {
        log_request!(
            self.failure, trace_id = %self.trace.trace_id, call = self.call,
            worker = self.worker.as_ref().map(|worker| &worker.instance),
            elapsed_us = self.started.elapsed().as_micros() as u64
        );
        let Some(mut span) = server_span(self.call, self.trace, self.started) else { return };
        if let Some(worker) = self.worker.take() {
            span.set_attributes([
                KeyValue::new("hearth.engine", worker.instance),
                KeyValue::new("hearth.dp_rank", i64::from(worker.dp_rank)),
                KeyValue::new("hearth.estimate_s", worker.estimate_s),
            ]);
        }
        end_span(span, self.failure);
    }
}

/// Whether a request that succeeds can appear in a span or in the log.
fn is_success_recorded() -> bool {
    is_exporting() || tracing::enabled!(tracing::Level::DEBUG)
}

/// Returns a random trace id.
fn random_id() -> [u8; 16] {
    // Samplers compare the last eight bytes of an id with their ratio, and a UUID has constant bits there.
    let hash = blake3::hash(uuid::Uuid::new_v4().as_bytes());
    *hash.as_bytes().first_chunk().expect("a hash has 32 bytes")
}

/// Adds the failure to a span, if there is one, and ends the span by dropping it.
fn end_span(mut span: Span, failure: Option<&'static str>) {
    if let Some(failure) = failure {
        span.set_attribute(KeyValue::new("error.type", failure));
        span.set_status(Status::error(failure));
    }
}
