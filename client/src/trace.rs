//! Call tracing. The trace id identifies a request in the client and node logs.
//!
//! The client records no spans. It propagates its caller's trace, or generates an id.

use std::hash::{BuildHasher, RandomState};
use std::time::SystemTime;

use hearth_proto::{TraceId, TraceParent};
use tokio::task::futures::TaskLocalFuture;

tokio::task_local! {
    static TRACE: Option<TraceParent>;
}

/// Makes all client calls within the future `calls` part of `trace`. If `trace` is `None`, the calls send no trace.
///
/// Outside `with_trace`, each lookup, get, put, placement and change has a new trace id, except that a get shares its
/// lookup's id.
///
/// Use one trace for all calls for one request. Nodes count all its blocks as used at its start, and so evict the end of the
/// prompt first.
///
/// ```no_run
/// # async fn example(client: hearth_client::Client, chain: hearth_client::Chain) {
/// let trace = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01".parse().ok();
/// let found = hearth_client::with_trace(trace, client.lookup(&chain, None)).await;
/// # }
/// ```
pub fn with_trace<F: Future>(
    trace: Option<TraceParent>,
    calls: F,
) -> TaskLocalFuture<Option<TraceParent>, F> {
    TRACE.scope(trace, calls)
}

/// Returns the trace of the surrounding [`with_trace`].
pub fn current_trace() -> Option<TraceParent> {
    current_or(|| None)
}

/// Returns a trace with a new id, for a caller that has none.
pub fn new_trace() -> TraceParent {
    // `RandomState` has random keys without a system call. A forked process inherits these keys, so the time is hashed to
    // give it different ids.
    let hasher = RandomState::new();
    let now = SystemTime::now();
    let high_bits = hasher.hash_one((0_u8, now));
    let low_bits = hasher.hash_one((1_u8, now));
    let id = u128::from(high_bits) << 64 | u128::from(low_bits);

    // An id of zero is invalid in W3C Trace Context.
    let trace_id = TraceId(id.max(1).to_be_bytes());
    TraceParent::without_span(trace_id)
}

/// Returns the trace that the surrounding [`with_trace`] has set, even if it has set `None`. Outside `with_trace`, returns
/// the result of `fallback`.
pub(crate) fn current_or(fallback: impl FnOnce() -> Option<TraceParent>) -> Option<TraceParent> {
    TRACE.try_with(|trace| *trace).unwrap_or_else(|_| fallback())
}

/// Returns the trace of the surrounding [`with_trace`], or a new trace if there is none.
pub(crate) fn current_or_new() -> Option<TraceParent> {
    current_or(|| Some(new_trace()))
}

/// The value of the field `trace_id` in the log.
pub(crate) fn id_field(trace: Option<TraceParent>) -> impl tracing::Value {
    trace.map(|trace| tracing::field::display(trace.trace_id))
}
