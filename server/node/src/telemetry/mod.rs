//! The metrics of a node, the usage of its namespaces, and the log event and the span of each request.
//! [`hearth_daemon::telemetry`] exports the metrics, events and spans.

pub(crate) mod metrics;
mod requests;
pub(crate) mod usage;

pub(crate) use self::requests::{record_blocks, trace_calls};
