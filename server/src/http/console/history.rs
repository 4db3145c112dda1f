//! The last minutes of some counters, read from the text of `/metrics`.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

/// Time between two samples.
pub(super) const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of samples that the console keeps, which cover ten minutes.
const SAMPLES_MAX: usize = 121;

/// Beginning of the names of the counters that only the router increases.
const ROUTER_PREFIX: &str = "hearth_router_";
/// The recorded counters, each with the label whose values stay apart. The series of all other labels are added.
const COUNTERS: [(&str, Option<&str>); 4] = [
    ("hearth_router_prompt_tokens_total", Some("source")),
    ("hearth_lookup_misses_total", Some("reason")),
    ("hearth_router_misses_total", Some("reason")),
    ("hearth_transferred_bytes_total", Some("operation")),
];

/// Values by `metric` or `metric:label value`.
type CounterSample = BTreeMap<String, u64>;

/// Samples of the counters, oldest first.
#[derive(Default)]
pub(super) struct CounterHistory(VecDeque<(Instant, CounterSample)>);

impl CounterHistory {
    /// Adds a sample, and drops the oldest one if the history is full.
    pub(super) fn record(&mut self, at: Instant, metrics: &str) {
        if self.0.len() == SAMPLES_MAX {
            self.0.pop_front();
        }
        self.0.push_back((at, sample(metrics)));
    }

    /// Returns the age of each sample and a column for each counter. The last row has the current `metrics`.
    pub(super) fn report(&self, now: Instant, metrics: &str) -> HistoryReport {
        let current = (now, sample(metrics));
        let samples = || self.0.iter().chain([&current]);
        let column = |name| samples().map(|(_, sample)| sample.get(name).copied().unwrap_or(0)).collect();
        let counters = current.1.keys().map(|name| (name.clone(), column(name))).collect();
        let ages_ms: Vec<u64> = samples().map(|(at, _)| now.duration_since(*at).as_millis() as u64).collect();
        HistoryReport { ages_ms, counters }
    }
}

/// The samples as the page reads them.
#[derive(Serialize, Deserialize)]
pub(super) struct HistoryReport {
    ages_ms: Vec<u64>,
    /// The value of each counter in each sample.
    counters: BTreeMap<String, Vec<u64>>,
}

impl HistoryReport {
    /// Replaces the counters of the router by those in the report of the router's node. Both nodes sample at the same
    /// interval, so the columns are aligned at their ends.
    pub(super) fn take_router_counters(&mut self, router: Self) {
        self.counters.retain(|name, _| !name.starts_with(ROUTER_PREFIX));
        for (name, mut column) in router.counters {
            if name.starts_with(ROUTER_PREFIX) {
                let oldest = column.first().copied().unwrap_or(0);
                column.reverse();
                column.resize(self.ages_ms.len(), oldest);
                column.reverse();
                self.counters.insert(name, column);
            }
        }
    }
}

fn sample(metrics: &str) -> CounterSample {
    let mut sample = CounterSample::new();
    for (name, labels, value) in series(metrics) {
        let Some((_, kept)) = COUNTERS.iter().find(|(counter, _)| *counter == name) else { continue };
        let kept = kept.and_then(|kept| label(labels, kept));
        *sample.entry(kept.map_or_else(|| name.to_owned(), |kept| format!("{name}:{kept}"))).or_default() +=
            value;
    }
    sample
}

/// Returns the name, the labels and the value of each counter.
fn series(metrics: &str) -> impl Iterator<Item = (&str, &str, u64)> {
    metrics.lines().filter_map(|line| {
        let (series, value) = line.rsplit_once(' ')?;
        let (name, labels) = series.split_once('{').unwrap_or((series, ""));
        Some((name, labels, name.ends_with("_total").then(|| value.parse().ok())??))
    })
}

/// Returns the value of one label in `a="1",b="2"}`, without escapes.
fn label(mut labels: &str, wanted: &str) -> Option<String> {
    loop {
        let (name, rest) = labels.split_once("=\"")?;
        let (mut chars, mut value) = (rest.chars(), String::new());
        loop {
            match chars.next()? {
                '"' => break,
                '\\' => value.push(chars.next().map(|escaped| if escaped == 'n' { '\n' } else { escaped })?),
                other => value.push(other),
            }
        }
        if name == wanted {
            return Some(value);
        }
        labels = chars.as_str().strip_prefix(',')?;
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
