//! Latency histograms with fixed buckets and atomic counters.
//!
//! The exporter's histograms store every sample until the next scrape, and allocate memory for it. These histograms need two
//! atomic additions per sample, and constant memory.

use std::fmt::Write;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Bucket upper bounds in microseconds, ranging from a small shared memory transfer to engine deadlines.
const BOUNDS_US: [u64; 17] = [
    10, 25, 50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000,
    1_000_000, 5_000_000,
];

/// Get latency.
pub static GET_SECONDS: LatencyMetric = LatencyMetric::new(
    "hearth_get_seconds",
    "Time from the search for a block until it is sent, or until a client on this host has read it, by tier and transport",
);
/// Put latency.
pub static PUT_SECONDS: LatencyMetric = LatencyMetric::new(
    "hearth_put_seconds",
    "Time to reserve memory for a block, receive it and store it, by transport; tier nvme counts durable puts",
);
/// Lookup latency.
pub static LOOKUP_SECONDS: LatencyMetric = LatencyMetric::new(
    "hearth_lookup_seconds",
    "Time to look up a chain, by index: the directory of stored blocks, the same before a put, or the router's index of engines",
);
/// Placement latency.
pub static PLACE_SECONDS: LatencyMetric =
    LatencyMetric::new("hearth_place_seconds", "Time to select a worker for a request, its lookup included");

static METRICS: [&LatencyMetric; 4] = [&GET_SECONDS, &PUT_SECONDS, &LOOKUP_SECONDS, &PLACE_SECONDS];

/// The histograms that share one metric name.
pub struct LatencyMetric {
    name: &'static str,
    description: &'static str,
    histograms: Mutex<Vec<(Vec<Label>, &'static LatencyHistogram)>>,
}

/// A label's name and value. Both are constants, so the number of histograms is bounded, and nothing needs escaping.
type Label = (&'static str, &'static str);

/// The latency histogram for one operation type. It has dedicated cache lines, because many threads write to it.
#[derive(Default)]
#[repr(align(64))]
pub struct LatencyHistogram {
    sum_ns: AtomicU64,
    /// The last bucket has no upper bound.
    counts: [AtomicU64; BOUNDS_US.len() + 1],
}

/// An operation in progress. Dropping it records its duration.
pub struct LatencyTimer {
    histogram: &'static LatencyHistogram,
    started_at: Instant,
}

impl LatencyMetric {
    const fn new(name: &'static str, description: &'static str) -> Self {
        Self { name, description, histograms: Mutex::new(Vec::new()) }
    }

    /// Returns the histogram with these labels. The call takes a lock, so the caller keeps the result.
    pub fn register(&self, labels: &[Label]) -> &'static LatencyHistogram {
        let mut histograms = self.histograms.lock();
        if let Some((_, histogram)) = histograms.iter().find(|(registered, _)| registered == labels) {
            return histogram;
        }
        let histogram = Box::leak(Box::default());
        histograms.push((labels.to_vec(), histogram));
        histogram
    }

    /// Writes the text format of Prometheus.
    fn render(&self, text: &mut String) -> std::fmt::Result {
        let Self { name, description, .. } = self;
        writeln!(text, "# HELP {name} {description}\n# TYPE {name} histogram")?;
        for (labels, histogram) in self.histograms.lock().iter() {
            histogram.render(name, labels, text)?;
        }
        writeln!(text)
    }
}

impl LatencyHistogram {
    /// Adds one sample.
    pub fn record(&self, duration: Duration) {
        let duration_ns = duration.as_nanos() as u64;
        let bucket = BOUNDS_US.partition_point(|bound_us| bound_us * 1_000 < duration_ns);
        self.sum_ns.fetch_add(duration_ns, Ordering::Relaxed);
        self.counts[bucket].fetch_add(1, Ordering::Relaxed);
    }

    /// Returns a timer for an operation that started at `started_at`.
    pub fn time_from(&'static self, started_at: Instant) -> LatencyTimer {
        LatencyTimer { histogram: self, started_at }
    }

    /// Writes the buckets, the sum and the count in the text format of Prometheus.
    fn render(&self, metric_name: &str, labels: &[Label], text: &mut String) -> std::fmt::Result {
        let labels_with_comma: String =
            labels.iter().map(|(name, value)| format!("{name}=\"{value}\",")).collect();

        // In Prometheus, each bucket includes the samples of the buckets before it.
        let mut total_count = 0;
        for (bucket, count) in self.counts.iter().enumerate() {
            total_count += count.load(Ordering::Relaxed);
            let bound_s = match BOUNDS_US.get(bucket) {
                Some(&bound_us) => (bound_us as f64 / 1e6).to_string(),
                None => "+Inf".to_owned(),
            };
            writeln!(text, "{metric_name}_bucket{{{labels_with_comma}le=\"{bound_s}\"}} {total_count}")?;
        }

        let labels_in_braces = match labels_with_comma.strip_suffix(',') {
            Some(labels) => format!("{{{labels}}}"),
            None => String::new(),
        };
        let sum_s = self.sum_ns.load(Ordering::Relaxed) as f64 / 1e9;
        writeln!(text, "{metric_name}_sum{labels_in_braces} {sum_s}")?;
        writeln!(text, "{metric_name}_count{labels_in_braces} {total_count}")
    }
}

impl Drop for LatencyTimer {
    fn drop(&mut self) {
        self.histogram.record(self.started_at.elapsed());
    }
}

/// Returns all histograms in the Prometheus text format.
pub fn render_histograms() -> String {
    let mut text = String::new();
    for metric in METRICS {
        metric.render(&mut text).expect("a string accepts every write");
    }
    text
}

/// Registers the metric descriptions.
pub fn describe_metrics() {
    for metric in METRICS {
        metrics::describe_histogram!(metric.name, metric.description);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_are_cumulative_and_include_their_bound() {
        let metric = LatencyMetric::new("t", "Time");
        for ns in [10_000, 10_001, 6_000_000_000] {
            metric.register(&[("tier", "host")]).record(Duration::from_nanos(ns));
        }
        metric.register(&[]);
        let mut text = String::new();
        metric.render(&mut text).unwrap();
        for line in [
            "# TYPE t histogram",
            "t_bucket{tier=\"host\",le=\"0.00001\"} 1",
            "t_bucket{tier=\"host\",le=\"0.000025\"} 2",
            "t_bucket{tier=\"host\",le=\"5\"} 2",
            "t_bucket{tier=\"host\",le=\"+Inf\"} 3",
            "t_sum{tier=\"host\"} 6.000020001",
            "t_count{tier=\"host\"} 3",
            "t_bucket{le=\"+Inf\"} 0",
            "t_count 0",
        ] {
            assert!(text.lines().any(|found| found == line), "{line} is not in {text}");
        }
    }
}
