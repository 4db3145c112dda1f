//! Node metrics, namespace usage, and per-request log events and spans. [`hearth_daemon::telemetry`] exports the metrics,
//! events and spans.

pub(crate) mod metrics;
mod requests;
pub(crate) mod usage;

pub(crate) use self::requests::{record_blocks, trace_calls};
