//! The metrics of a node, and the log event and the span of each request. [`hearth_daemon::telemetry`] exports them.

pub(crate) mod metrics;
mod requests;

pub(crate) use self::requests::{record_blocks, trace_calls};
