//! Histograms, labels and gauges that both the node and the router record.

mod labels;
pub mod latency;

use metrics::gauge;

pub use self::labels::{BoundedLabel, OTHER_LABEL, reason_label};

/// Copies a memory budget's usage into the exporter.
pub fn set_budget(name: &'static str, used_bytes: usize, limit_bytes: usize) {
    gauge!("hearth_budget_used_bytes", "budget" => name).set(used_bytes as f64);
    gauge!("hearth_budget_limit_bytes", "budget" => name).set(limit_bytes as f64);
}
