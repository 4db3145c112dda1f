//! Recent history for selected counters, parsed from the `/metrics` text.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

/// Time between two samples, and thus the resolution of the charts. Each sample renders all metrics, also without viewers.
pub(super) const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
/// Time that the charts of the console show.
const HISTORY_SPAN: Duration = Duration::from_secs(600);
/// Maximum number of samples that the console keeps. There is one at each end of the span.
const SAMPLES_MAX: usize = (HISTORY_SPAN.as_secs() / SAMPLE_INTERVAL.as_secs()) as usize + 1;

/// Name prefix for the counters that only the router increments.
const ROUTER_PREFIX: &str = "hearth_router_";
/// The recorded counters, each with the label for whose values separate columns are kept. Series that differ only in
/// other labels are added up.
const COUNTERS: [(&str, Option<&str>); 4] = [
    ("hearth_router_prompt_tokens_total", Some("source")),
    ("hearth_lookup_misses_total", Some("reason")),
    ("hearth_router_misses_total", Some("reason")),
    ("hearth_transferred_bytes_total", Some("operation")),
];

/// Values by `metric` or `metric:label value`.
type CounterValues = BTreeMap<String, u64>;

/// The recorded counters at one time.
struct CounterSample {
    taken_at: Instant,
    values: CounterValues,
}

/// The recent samples of the counters.
#[derive(Default)]
pub(super) struct CounterHistory {
    /// Oldest first.
    samples: VecDeque<CounterSample>,
}

impl CounterHistory {
    /// Adds a sample with the [`COUNTERS`] values in `metrics`, the `/metrics` text. Drops the oldest sample if the history
    /// is full.
    pub(super) fn record(&mut self, taken_at: Instant, metrics: &str) {
        if self.samples.len() == SAMPLES_MAX {
            self.samples.pop_front();
        }
        self.samples.push_back(CounterSample { taken_at, values: sample(metrics) });
    }

    /// Returns the history for the charts: each sample's age, and for each counter its value in each sample, oldest first.
    /// The current `/metrics` text becomes the last sample, without being recorded.
    pub(super) fn report(&self, now: Instant, metrics: &str) -> HistoryReport {
        let current = CounterSample { taken_at: now, values: sample(metrics) };
        let rows: Vec<&CounterSample> = self.samples.iter().chain([&current]).collect();

        let ages_ms = rows.iter().map(|row| now.duration_since(row.taken_at).as_millis() as u64).collect();
        let mut counters = BTreeMap::new();
        for name in current.values.keys() {
            let column = rows.iter().map(|row| row.values.get(name).copied().unwrap_or(0)).collect();
            counters.insert(name.clone(), column);
        }
        HistoryReport { ages_ms, counters }
    }
}

/// The samples as the page reads them.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct HistoryReport {
    ages_ms: Vec<u64>,
    /// The value of each counter in each sample.
    counters: BTreeMap<String, Vec<u64>>,
}

impl HistoryReport {
    /// Replaces the router's counters in this report by those in `router`, the report of the node that is the router.
    /// Both nodes sample at the same interval, so their samples are matched from the newest one backwards.
    pub(super) fn take_router_counters(&mut self, router: Self) {
        self.counters.retain(|name, _| !name.starts_with(ROUTER_PREFIX));
        for (name, mut column) in router.counters {
            if name.starts_with(ROUTER_PREFIX) {
                // Truncates or pads the column at the front. Padding with the oldest value shows no increase.
                let oldest = column.first().copied().unwrap_or(0);
                column.reverse();
                column.resize(self.ages_ms.len(), oldest);
                column.reverse();
                self.counters.insert(name, column);
            }
        }
    }
}

/// One line of the metrics: `name{labels} value`.
struct CounterLine<'a> {
    name: &'a str,
    /// The text after the opening brace. It is empty if the series has no labels.
    labels: &'a str,
    value: u64,
}

/// Returns the [`COUNTERS`] values in the `/metrics` text. The key is the metric's name, followed by `:` and the value of its
/// kept label if it has one. Series with equal keys are added up.
fn sample(metrics: &str) -> CounterValues {
    let mut values = CounterValues::new();
    for line in metrics.lines().filter_map(parse_counter_line) {
        let Some((_, kept_label)) = COUNTERS.iter().find(|(name, _)| *name == line.name) else { continue };
        let key = match kept_label.and_then(|label| label_value(line.labels, label)) {
            Some(label_value) => format!("{}:{label_value}", line.name),
            None => line.name.to_owned(),
        };
        // Engines report the values of some counters, and enough reports can bring a counter to any value.
        let sum = values.entry(key).or_default();
        *sum = sum.saturating_add(line.value);
    }
    values
}

/// Parses a line of the metrics. Returns `None` for a comment, and for a metric that is not a counter.
fn parse_counter_line(line: &str) -> Option<CounterLine<'_>> {
    let (series, value) = line.rsplit_once(' ')?;
    let (name, labels) = series.split_once('{').unwrap_or((series, ""));
    if !name.ends_with("_total") {
        return None;
    }
    Some(CounterLine { name, labels, value: value.parse().ok()? })
}

/// Returns the value of one label in `a="1",b="2"}`, without escapes. The labels are parsed in order, because a search
/// could find the name within another value, which a tenant chooses.
fn label_value(mut labels: &str, wanted_name: &str) -> Option<String> {
    loop {
        let (name, after_quote) = labels.split_once("=\"")?;
        let (value, rest) = split_quoted_value(after_quote)?;
        if name == wanted_name {
            return Some(value);
        }
        labels = rest.strip_prefix(',')?;
    }
}

/// Reads a value up to its closing quote. Returns the value without escapes, and the text after the quote.
fn split_quoted_value(text: &str) -> Option<(String, &str)> {
    let mut chars = text.chars();
    let mut value = String::new();
    loop {
        let character = match chars.next()? {
            '"' => return Some((value, chars.as_str())),
            '\\' => match chars.next()? {
                'n' => '\n',
                escaped => escaped,
            },
            plain => plain,
        };
        value.push(character);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn name_of_a_model_cannot_forge_a_label() {
        let metrics = r#"hearth_router_prompt_tokens_total{model="a\",source=\"x\"} 9\n",source="hearth"} 7"#;
        assert_eq!(json!(sample(metrics)), json!({ "hearth_router_prompt_tokens_total:hearth": 7 }));
    }

    #[test]
    fn sum_of_the_largest_counters_does_not_overflow() {
        let metrics = format!("hearth_lookup_misses_total {}\n", u64::MAX).repeat(2);
        assert_eq!(sample(&metrics)["hearth_lookup_misses_total"], u64::MAX);
    }

    #[test]
    fn history_is_bounded_and_adds_the_series_of_other_labels() {
        let (mut history, start) = (CounterHistory::default(), Instant::now());
        for _ in 0..2 * SAMPLES_MAX {
            history.record(start, "hearth_lookup_misses_total 1\n");
        }
        let metrics = "# TYPE hearth_lookup_misses_total counter\nhearth_lookup_misses_total 2\nhearth_puts_total 5\n\
            hearth_transferred_bytes_total{transport=\"tcp\",operation=\"get\"} 3\n\
            hearth_transferred_bytes_total{transport=\"shm\",operation=\"get\"} 4\n";
        let column = |earlier: u64, current| [vec![earlier; SAMPLES_MAX], vec![current]].concat();
        let counters = json!({ "hearth_lookup_misses_total": column(1, 2), "hearth_transferred_bytes_total:get": column(0, 7) });
        let expected = json!({ "ages_ms": column(5_000, 0), "counters": counters });
        assert_eq!(json!(history.report(start + SAMPLE_INTERVAL, metrics)), expected);
    }

    #[test]
    fn counters_of_the_router_are_aligned_with_the_latest_sample() {
        for (of_router, expected) in [(vec![5, 6], [5, 5, 6]), (vec![1, 2, 3, 4], [2, 3, 4])] {
            let own = [("hearth_router_old".into(), vec![9; 3]), ("hearth_puts".into(), vec![7; 3])];
            let mut report = HistoryReport { ages_ms: vec![10, 5, 0], counters: own.into() };
            let counters = [("hearth_router_new".into(), of_router), ("hearth_puts".into(), vec![8])];
            report.take_router_counters(HistoryReport { ages_ms: Vec::new(), counters: counters.into() });
            assert_eq!(
                json!(report.counters),
                json!({ "hearth_router_new": expected, "hearth_puts": [7, 7, 7] })
            );
        }
    }
}
