//! Counters and latency histograms for replay workers.

use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use hearth_proto::Tier;

use super::store::{PutOutcome, StoreErrorKind};

/// Latencies are recorded in units of 100 ns.
pub(crate) const LATENCY_UNIT_NS: u64 = 100;
/// The longest latency that can be recorded, an hour. Longer ones are recorded as an hour.
const LATENCY_MAX_UNITS: u64 = 3_600 * 1_000_000_000 / LATENCY_UNIT_NS;
/// Maximum length of a time series, a day, which bounds its memory. Later events are added to the last second.
const SERIES_SECONDS_MAX: usize = 86_400;
/// Descriptions of wrong blocks that are kept. The counter includes the others.
const WRONG_EXAMPLES_MAX: usize = 16;

/// Events of one second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SecondCounts {
    pub(crate) requests: u64,
    pub(crate) blocks: u64,
    pub(crate) hit_blocks: u64,
    pub(crate) bound_blocks: u64,
    pub(crate) bytes_read: u64,
    pub(crate) bytes_written: u64,
}

impl SecondCounts {
    fn add(&mut self, other: &Self) {
        self.requests += other.requests;
        self.blocks += other.blocks;
        self.hit_blocks += other.hit_blocks;
        self.bound_blocks += other.bound_blocks;
        self.bytes_read += other.bytes_read;
        self.bytes_written += other.bytes_written;
    }
}

/// Latencies of one kind of operation.
#[derive(Clone, Debug)]
pub(crate) struct LatencyHistogram(pub(crate) Histogram<u32>);

impl LatencyHistogram {
    fn new() -> Self {
        let histogram = Histogram::new_with_bounds(1, LATENCY_MAX_UNITS, 3);
        Self(histogram.expect("the constant bounds are valid"))
    }

    /// Adds a sample. A latency outside the range of the histogram is recorded as the nearest value in it.
    pub(crate) fn record(&mut self, latency: Duration) {
        let units = latency.as_nanos() / u128::from(LATENCY_UNIT_NS);
        let units = u64::try_from(units).unwrap_or(u64::MAX);
        self.0.saturating_record(units.max(1));
    }

    fn add(&mut self, other: &Self) {
        self.0.add(&other.0).expect("all histograms have the same bounds");
    }
}

/// The measurements of one worker. [`WorkerMetrics::add`] combines them for the whole replay.
#[derive(Clone, Debug)]
pub(crate) struct WorkerMetrics {
    pub(crate) requests: u64,
    pub(crate) blocks: u64,
    pub(crate) hit_blocks: u64,
    /// Blocks that an infinite cache would have hit.
    pub(crate) bound_blocks: u64,
    /// Blocks that an infinite cache would have hit, but that another request was still computing.
    pub(crate) raced_blocks: u64,
    pub(crate) input_tokens: u64,
    pub(crate) hit_tokens: u64,
    pub(crate) bound_tokens: u64,
    /// Blocks that a lookup found but a get did not return intact.
    pub(crate) lost_blocks: u64,
    pub(crate) blocks_read: u64,
    pub(crate) bytes_read: u64,
    /// In the order of [`Tier::ALL`]. The last element is for stores that do not report a tier.
    pub(crate) bytes_by_tier: [u64; 5],
    pub(crate) blocks_written: u64,
    pub(crate) bytes_written: u64,
    pub(crate) blocks_existing: u64,
    pub(crate) blocks_refused: u64,
    /// Failed calls and blocks, in the order of [`StoreErrorKind::ALL`].
    pub(crate) errors: [u64; StoreErrorKind::ALL.len()],
    pub(crate) wrong_blocks: u64,
    pub(crate) wrong_examples: Vec<String>,
    pub(crate) verify_time: Duration,
    pub(crate) lookup: LatencyHistogram,
    pub(crate) get_block: LatencyHistogram,
    pub(crate) get_chain: LatencyHistogram,
    pub(crate) put_block: LatencyHistogram,
    pub(crate) put_chain: LatencyHistogram,
    pub(crate) request: LatencyHistogram,
    /// Event counts for each second since the replay started.
    pub(crate) series: Vec<SecondCounts>,
}

impl WorkerMetrics {
    pub(crate) fn new() -> Self {
        Self {
            requests: 0,
            blocks: 0,
            hit_blocks: 0,
            bound_blocks: 0,
            raced_blocks: 0,
            input_tokens: 0,
            hit_tokens: 0,
            bound_tokens: 0,
            lost_blocks: 0,
            blocks_read: 0,
            bytes_read: 0,
            bytes_by_tier: [0; 5],
            blocks_written: 0,
            bytes_written: 0,
            blocks_existing: 0,
            blocks_refused: 0,
            errors: [0; StoreErrorKind::ALL.len()],
            wrong_blocks: 0,
            wrong_examples: Vec::new(),
            verify_time: Duration::ZERO,
            lookup: LatencyHistogram::new(),
            get_block: LatencyHistogram::new(),
            get_chain: LatencyHistogram::new(),
            put_block: LatencyHistogram::new(),
            put_chain: LatencyHistogram::new(),
            request: LatencyHistogram::new(),
            series: Vec::new(),
        }
    }

    pub(crate) fn record_error(&mut self, kind: StoreErrorKind) {
        self.errors[kind as usize] += 1;
    }

    /// Counts a block with wrong bytes, and keeps its description `example` unless [`WRONG_EXAMPLES_MAX`] are kept
    /// already.
    pub(crate) fn record_wrong_block(&mut self, example: String) {
        self.wrong_blocks += 1;
        if self.wrong_examples.len() < WRONG_EXAMPLES_MAX {
            self.wrong_examples.push(example);
        }
    }

    /// Counts a block of `bytes` that has arrived from `tier`. The tier is `None` if the store does not report it.
    pub(crate) fn record_read(&mut self, bytes: u64, tier: Option<Tier>) {
        self.blocks_read += 1;
        self.bytes_read += bytes;

        let tier_index = match tier {
            // Tiers are numbered from 1.
            Some(tier) => tier as usize - 1,
            None => Tier::ALL.len(),
        };
        self.bytes_by_tier[tier_index] += bytes;
    }

    /// Counts the `outcome` of a put for one block of `bytes`. The bytes count only if the block was newly stored.
    pub(crate) fn record_write(&mut self, bytes: u64, outcome: PutOutcome) {
        match outcome {
            PutOutcome::Stored => {
                self.blocks_written += 1;
                self.bytes_written += bytes;
            }
            PutOutcome::Exists => self.blocks_existing += 1,
            PutOutcome::Refused => self.blocks_refused += 1,
            PutOutcome::Failed(kind) => self.record_error(kind),
        }
    }

    /// Returns the counts of the second that is `elapsed` after the start of the replay, so that the caller can add to
    /// them. Extends the series up to that second if necessary.
    pub(crate) fn counts_at(&mut self, elapsed: Duration) -> &mut SecondCounts {
        let index = (elapsed.as_secs() as usize).min(SERIES_SECONDS_MAX - 1);
        if self.series.len() <= index {
            self.series.resize(index + 1, SecondCounts::default());
        }
        &mut self.series[index]
    }

    /// Adds all measurements of another worker.
    pub(crate) fn add(&mut self, other: &Self) {
        self.requests += other.requests;
        self.blocks += other.blocks;
        self.hit_blocks += other.hit_blocks;
        self.bound_blocks += other.bound_blocks;
        self.raced_blocks += other.raced_blocks;
        self.input_tokens += other.input_tokens;
        self.hit_tokens += other.hit_tokens;
        self.bound_tokens += other.bound_tokens;
        self.lost_blocks += other.lost_blocks;
        self.blocks_read += other.blocks_read;
        self.bytes_read += other.bytes_read;
        self.blocks_written += other.blocks_written;
        self.bytes_written += other.bytes_written;
        self.blocks_existing += other.blocks_existing;
        self.blocks_refused += other.blocks_refused;
        self.wrong_blocks += other.wrong_blocks;
        self.verify_time += other.verify_time;

        for (bytes, other_bytes) in self.bytes_by_tier.iter_mut().zip(other.bytes_by_tier) {
            *bytes += other_bytes;
        }
        for (count, other_count) in self.errors.iter_mut().zip(other.errors) {
            *count += other_count;
        }
        self.wrong_examples.extend_from_slice(&other.wrong_examples);
        self.wrong_examples.truncate(WRONG_EXAMPLES_MAX);

        self.lookup.add(&other.lookup);
        self.get_block.add(&other.get_block);
        self.get_chain.add(&other.get_chain);
        self.put_block.add(&other.put_block);
        self.put_chain.add(&other.put_chain);
        self.request.add(&other.request);

        if self.series.len() < other.series.len() {
            self.series.resize(other.series.len(), SecondCounts::default());
        }
        for (second, other_second) in self.series.iter_mut().zip(&other.series) {
            second.add(other_second);
        }
    }
}

/// Wall time during which at least one call of a kind was in progress.
#[derive(Debug, Default)]
pub(crate) struct BusyClock {
    calls_in_flight: usize,
    /// Start of the current busy period; `None` while no call is in flight.
    busy_since: Option<Instant>,
    /// Total length of the busy periods that have ended.
    busy: Duration,
}

impl BusyClock {
    /// Records the start of a call.
    pub(crate) fn enter(&mut self, now: Instant) {
        if self.calls_in_flight == 0 {
            self.busy_since = Some(now);
        }
        self.calls_in_flight += 1;
    }

    /// Records the end of a call.
    pub(crate) fn leave(&mut self, now: Instant) {
        self.calls_in_flight -= 1;
        if self.calls_in_flight > 0 {
            return;
        }
        if let Some(busy_since) = self.busy_since.take() {
            self.busy += now.saturating_duration_since(busy_since);
        }
    }

    /// Returns the total time in which a call was in flight. A busy period that has not ended yet is not included.
    pub(crate) fn busy(&self) -> Duration {
        self.busy
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_calls_count_their_busy_time_once() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut clock = BusyClock::default();
        clock.enter(at(0));
        clock.enter(at(5));
        clock.leave(at(10));
        clock.leave(at(20));
        clock.enter(at(100));
        clock.leave(at(101));
        assert_eq!(clock.busy(), Duration::from_millis(21));
    }

    #[test]
    fn worker_metrics_add_up() {
        let mut a = WorkerMetrics::new();
        let mut b = WorkerMetrics::new();
        a.counts_at(Duration::from_secs(1)).requests = 2;
        b.counts_at(Duration::from_secs(3)).requests = 5;
        b.record_read(10, Some(Tier::Nvme));
        b.record_read(7, None);
        b.record_error(StoreErrorKind::Overdue);
        for number in 0..40 {
            b.record_wrong_block(number.to_string());
        }
        b.lookup.record(Duration::from_millis(3));
        a.add(&b);
        assert_eq!(a.series.iter().map(|second| second.requests).collect::<Vec<_>>(), [0, 2, 0, 5]);
        assert_eq!((a.bytes_by_tier, a.bytes_read), ([0, 0, 10, 0, 7], 17));
        assert_eq!(a.errors[StoreErrorKind::Overdue as usize], 1);
        assert_eq!((a.wrong_blocks, a.wrong_examples.len()), (40, 16));
        assert_eq!(a.lookup.0.len(), 1);
    }
}
