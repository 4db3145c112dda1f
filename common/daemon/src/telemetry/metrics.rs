//! Metrics export in Prometheus format.

use std::time::Duration;

use metrics_exporter_prometheus::PrometheusBuilder;
use metrics_util::MetricKindMask;

/// Time after which the gauges for a removed object, such as a partition without workers, are no longer exported.
pub const GAUGE_IDLE_TIMEOUT: Duration = Duration::from_secs(600);
/// Labels of metrics with names that tenants choose.
const NAME_LABELS: [&str; 4] = ["model=\"", "tenant=\"", "namespace=\"", "engine=\""];

/// Returns a builder for the process's metrics exporter. Gauges that are no longer updated expire.
pub fn metrics_builder() -> PrometheusBuilder {
    PrometheusBuilder::new().idle_timeout(MetricKindMask::GAUGE, Some(GAUGE_IDLE_TIMEOUT))
}

/// Returns the `/metrics` text without the series whose labels name a model, tenant, namespace or engine. Callers that may
/// not read these names receive this text.
pub fn without_names(metrics: &str) -> String {
    metrics.split_inclusive('\n').filter(|line| !has_name_label(line)).collect()
}

fn has_name_label(metric_line: &str) -> bool {
    NAME_LABELS.iter().any(|label| metric_line.contains(label))
}
