//! Replay reports.

use hearth_proto::{Classified, ErrorKind, Tier};
use serde::Serialize;

use super::{BenchReport, Figure, Goal};
use crate::engine::{
    LATENCY_UNIT_NS, LatencyHistogram, ReplayOutcome, ReplaySettings, SecondCounts, StoreErrorKind,
    WorkerMetrics,
};
use crate::sessions::Workload;

/// How far the hit rate may be below that of an infinite cache, in percentage points.
const POINTS_BELOW_BOUND_MAX: f64 = 1.0;
/// Minimum length in seconds for the last interval in a time series, because rates are divided by that length.
const INTERVAL_S_MIN: f64 = 0.001;

/// Results of one replay.
#[derive(Clone, Debug, Serialize)]
pub struct ReplayReport {
    /// Name of the workload.
    pub workload: String,
    /// Tokens in one block.
    pub block_tokens: u32,
    /// Bytes in one block.
    pub block_bytes: usize,
    /// Maximum number of concurrent sessions.
    pub concurrency: usize,
    /// How many times faster than recorded the requests were sent; `None` without pauses.
    pub speed: Option<f64>,
    /// Seconds from the first request to the last response.
    pub elapsed_s: f64,
    /// True if the time limit ended the replay before all requests were sent.
    pub truncated: bool,
    /// Hit blocks in percent of requested blocks.
    pub hit_rate_percent: f64,
    /// An infinite cache's block hits as a percentage of requested blocks. Concurrent requests for a new block keep the real
    /// hit rate slightly below this bound.
    pub bound_percent: f64,
    /// `hit_rate_percent` minus `bound_percent`.
    pub difference_points: f64,
    /// Tokens in hit blocks as a percentage of requested tokens.
    pub hit_rate_tokens_percent: f64,
    /// Tokens that an infinite cache would hit, as a percentage of requested tokens.
    pub bound_tokens_percent: f64,
    /// Blocks read per block written; `None` if no block was written.
    pub read_write_blocks: Option<f64>,
    /// Bytes read per byte written; `None` if no block was written.
    pub read_write_bytes: Option<f64>,
    /// Read rate during the time in which at least one get was in progress, verification included.
    pub get_gb_per_s: f64,
    /// Write rate during the time in which at least one put was in progress.
    pub put_gb_per_s: f64,
    /// Read rate over the whole replay.
    pub get_gb_per_s_overall: f64,
    /// Write rate over the whole replay.
    pub put_gb_per_s_overall: f64,
    /// Seconds spent on verification, summed over all sessions.
    pub verify_s: f64,
    /// Counts of all workers together.
    pub total: ReplayCounts,
    /// Descriptions of the first wrong blocks.
    pub wrong_examples: Vec<String>,
    /// Latencies of all workers together.
    pub latency: OperationLatencies,
    /// Results of each worker.
    pub workers: Vec<WorkerReport>,
    /// Results of each second.
    pub series: Vec<SeriesPoint>,
    /// Latency distributions, for drawing.
    pub curves: Vec<CdfCurve>,
}

/// Counts for one worker, or for all workers together.
#[derive(Clone, Debug, Default, Serialize)]
pub struct ReplayCounts {
    /// Requests served.
    pub requests: u64,
    /// Blocks of the prompts.
    pub blocks: u64,
    /// Blocks that arrived intact, contiguous from the start of their prompt.
    pub hit_blocks: u64,
    /// Blocks that an infinite cache would have hit.
    pub bound_blocks: u64,
    /// Blocks that an infinite cache would have hit, but that another request was still computing. Claims
    /// would avoid these misses.
    pub raced_blocks: u64,
    /// Blocks that had to be computed.
    pub missed_blocks: u64,
    /// Tokens of the prompts.
    pub input_tokens: u64,
    /// Tokens of the blocks that were hit.
    pub hit_tokens: u64,
    /// Tokens of the blocks that an infinite cache would have hit.
    pub bound_tokens: u64,
    /// Blocks that a lookup found but a get did not return intact.
    pub lost_blocks: u64,
    /// Blocks whose bytes arrived.
    pub blocks_read: u64,
    /// Bytes that arrived.
    pub bytes_read: u64,
    /// Bytes that arrived, by tier. Tiers without bytes are omitted.
    pub bytes_by_tier: Vec<TierBytes>,
    /// Blocks stored.
    pub blocks_written: u64,
    /// Bytes stored.
    pub bytes_written: u64,
    /// Blocks that were put although they were already stored.
    pub blocks_existing: u64,
    /// Blocks that the store refused because it was full.
    pub blocks_refused: u64,
    /// Failed calls and blocks, by kind. Kinds without failures are omitted.
    pub errors: Vec<ErrorCount>,
    /// Blocks with wrong bytes. Any value but 0 violates INV-BYTES.
    pub wrong_blocks: u64,
}

impl ReplayCounts {
    /// Returns the total failure count.
    pub(super) fn error_count(&self) -> u64 {
        self.errors.iter().map(|error| error.count).sum()
    }

    /// Lists the failures by kind, such as `3 deadline, 1 overloaded`.
    fn describe_failures(&self) -> String {
        if self.errors.is_empty() {
            return "no failure".into();
        }
        let kinds: Vec<String> =
            self.errors.iter().map(|error| format!("{} {}", error.count, error.kind)).collect();
        kinds.join(", ")
    }

    /// Returns the part of an error message that lists the counts which can explain a low hit rate.
    fn describe_shortfall(&self) -> String {
        format!(
            "{} blocks still being computed, {} found but not returned, {} refused by a full store, {} written; {}",
            self.raced_blocks,
            self.lost_blocks,
            self.blocks_refused,
            self.blocks_written,
            self.describe_failures()
        )
    }
}

/// Bytes read from one tier.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct TierBytes {
    /// The tier, or `unknown`.
    pub tier: &'static str,
    /// Bytes read from it.
    pub bytes: u64,
}

/// Failures of one kind.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ErrorCount {
    /// Name under which the report groups these failures.
    pub kind: &'static str,
    /// Number of failures.
    pub count: u64,
}

/// Per-operation latencies in a replay.
#[derive(Clone, Debug, Serialize)]
pub struct OperationLatencies {
    /// Lookup of a whole chain, measured from the time at which the request should have been sent.
    pub lookup: LatencyPercentiles,
    /// One block in a get, measured from the start of the call.
    pub get_block: LatencyPercentiles,
    /// Getting all cached blocks in a chain, including verification.
    pub get_chain: LatencyPercentiles,
    /// One block in a put, measured from the start of the call.
    pub put_block: LatencyPercentiles,
    /// Putting all missing blocks in a chain, excluding their computation.
    pub put_chain: LatencyPercentiles,
    /// A whole request, from its scheduled send time until its last put completes. This includes computing the blocks.
    pub request: LatencyPercentiles,
}

/// Percentiles of a latency distribution, in milliseconds; `None` without samples.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct LatencyPercentiles {
    /// Number of samples.
    pub count: u64,
    /// Median.
    pub p50_ms: Option<f64>,
    /// 99th percentile.
    pub p99_ms: Option<f64>,
    /// 99.9th percentile.
    pub p999_ms: Option<f64>,
    /// Maximum.
    pub max_ms: Option<f64>,
}

/// Results of one worker.
#[derive(Clone, Debug, Serialize)]
pub struct WorkerReport {
    /// Number of the worker, from 0.
    pub worker: usize,
    /// The counts of the worker.
    pub counts: ReplayCounts,
    /// The latencies of the worker.
    pub latency: OperationLatencies,
}

/// Results for one second of the replay.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct SeriesPoint {
    /// End of the second, in seconds since the start. The last second may be incomplete.
    pub at_s: f64,
    /// Requests served.
    pub requests: u64,
    /// Hit blocks in percent of requested blocks; `None` without requests.
    pub hit_rate_percent: Option<f64>,
    /// An infinite cache's block hits as a percentage of requested blocks; `None` without requests.
    pub bound_percent: Option<f64>,
    /// Read rate.
    pub get_gb_per_s: f64,
    /// Write rate.
    pub put_gb_per_s: f64,
}

/// A cumulative latency distribution.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct CdfCurve {
    /// The operation.
    pub name: &'static str,
    /// Pairs of a latency in milliseconds and the share of samples that are not above it.
    pub points: Vec<(f64, f64)>,
}

/// A replay failed its check.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum CheckError {
    /// Blocks had wrong bytes, which violates INV-BYTES.
    #[error("{blocks} block(s) had wrong bytes")]
    WrongBytes {
        /// Number of wrong blocks.
        blocks: u64,
    },
    /// No block was read, although prompts share blocks with earlier requests.
    #[error("no block was read, although an infinite cache would have hit {bound_blocks}: {reason}")]
    NothingRead {
        /// Blocks that an infinite cache would have hit.
        bound_blocks: u64,
        /// Counts that may explain it.
        reason: String,
    },
    /// Calls or blocks failed.
    #[error("calls to the store failed: {reason}")]
    Failures {
        /// The failures, by kind.
        reason: String,
    },
    /// The hit rate is too far below that of an infinite cache.
    #[error(
        "the hit rate is {hit:.2}%, over {POINTS_BELOW_BOUND_MAX} percentage point below the {bound:.2}% \
         of an infinite cache: {reason}"
    )]
    HitRate {
        /// The hit rate, in percent.
        hit: f64,
        /// The hit rate of an infinite cache, in percent.
        bound: f64,
        /// Counts that may explain it.
        reason: String,
    },
}

impl Classified for CheckError {
    fn kind(&self) -> ErrorKind {
        ErrorKind::Stop
    }
}

/// Returns `part` in percent of `whole`, or 0 if both are 0.
pub(super) fn percent(part: u64, whole: u64) -> f64 {
    100.0 * part as f64 / whole.max(1) as f64
}

fn gb_per_s(bytes: u64, seconds: f64) -> f64 {
    if seconds > 0.0 { bytes as f64 / 1e9 / seconds } else { 0.0 }
}

fn quotient(dividend: u64, divisor: u64) -> Option<f64> {
    if divisor == 0 { None } else { Some(dividend as f64 / divisor as f64) }
}

impl ReplayReport {
    /// Builds the report from the measurements of a replay, for each worker and for all workers together.
    pub(crate) fn new(workload: &Workload, settings: &ReplaySettings, outcome: &ReplayOutcome) -> Self {
        let mut whole = WorkerMetrics::new();
        let mut workers = Vec::new();
        for (worker, metrics) in outcome.workers.iter().enumerate() {
            whole.add(metrics);
            workers.push(WorkerReport {
                worker,
                counts: ReplayCounts::new(metrics),
                latency: OperationLatencies::new(metrics),
            });
        }

        let elapsed_s = outcome.elapsed.as_secs_f64();
        let hit_rate_percent = percent(whole.hit_blocks, whole.blocks);
        let bound_percent = percent(whole.bound_blocks, whole.blocks);
        Self {
            workload: workload.name.clone(),
            block_tokens: workload.block_tokens,
            block_bytes: settings.block_bytes,
            concurrency: settings.concurrency,
            speed: settings.speed,
            elapsed_s,
            truncated: outcome.truncated,
            hit_rate_percent,
            bound_percent,
            difference_points: hit_rate_percent - bound_percent,
            hit_rate_tokens_percent: percent(whole.hit_tokens, whole.input_tokens),
            bound_tokens_percent: percent(whole.bound_tokens, whole.input_tokens),
            read_write_blocks: quotient(whole.blocks_read, whole.blocks_written),
            read_write_bytes: quotient(whole.bytes_read, whole.bytes_written),
            get_gb_per_s: gb_per_s(whole.bytes_read, outcome.get_busy.as_secs_f64()),
            put_gb_per_s: gb_per_s(whole.bytes_written, outcome.put_busy.as_secs_f64()),
            get_gb_per_s_overall: gb_per_s(whole.bytes_read, elapsed_s),
            put_gb_per_s_overall: gb_per_s(whole.bytes_written, elapsed_s),
            verify_s: whole.verify_time.as_secs_f64(),
            total: ReplayCounts::new(&whole),
            wrong_examples: whole.wrong_examples.clone(),
            latency: OperationLatencies::new(&whole),
            workers,
            series: time_series(&whole.series, elapsed_s),
            curves: vec![
                cdf_curve("lookup, chain", &whole.lookup),
                cdf_curve("get, block", &whole.get_block),
                cdf_curve("get, chain", &whole.get_chain),
                cdf_curve("put, block", &whole.put_block),
                cdf_curve("put, chain", &whole.put_chain),
            ],
        }
    }

    /// Checks that no byte was wrong and that the hit rate is at most 1 percentage point below that of an
    /// infinite cache.
    ///
    /// # Errors
    /// The [`CheckError`] of the first condition that is not met.
    pub fn check(&self) -> Result<(), CheckError> {
        self.check_served()?;
        if self.hit_rate_percent < self.bound_percent - POINTS_BELOW_BOUND_MAX {
            return Err(CheckError::HitRate {
                hit: self.hit_rate_percent,
                bound: self.bound_percent,
                reason: self.total.describe_shortfall(),
            });
        }
        Ok(())
    }

    /// Checks that no byte was wrong, and that at least one block was read if an infinite cache would have
    /// hit any.
    ///
    /// # Errors
    /// [`CheckError::WrongBytes`] or [`CheckError::NothingRead`].
    pub fn check_served(&self) -> Result<(), CheckError> {
        let total = &self.total;
        if total.wrong_blocks > 0 {
            return Err(CheckError::WrongBytes { blocks: total.wrong_blocks });
        }
        if total.blocks_read == 0 && total.bound_blocks > 0 {
            let bound_blocks = total.bound_blocks;
            return Err(CheckError::NothingRead { bound_blocks, reason: total.describe_shortfall() });
        }
        Ok(())
    }

    /// Runs [`ReplayReport::check_served`], and checks that no call failed. A healthy cluster without faults must pass.
    ///
    /// # Errors
    /// The errors of [`ReplayReport::check_served`], and [`CheckError::Failures`].
    pub fn check_no_failures(&self) -> Result<(), CheckError> {
        self.check_served()?;
        if !self.total.errors.is_empty() {
            return Err(CheckError::Failures { reason: self.total.describe_failures() });
        }
        Ok(())
    }

    /// Converts the report to the common benchmark format. The complete report is in its `detail`.
    pub fn to_bench_report(&self, command: impl Into<String>) -> BenchReport {
        let latency = &self.latency;
        let mut figures = vec![
            Figure::new("hit rate, blocks", "%", self.hit_rate_percent)
                .with_peer("infinite cache", self.bound_percent)
                .with_goal(Goal::WithinOfPeer(POINTS_BELOW_BOUND_MAX)),
            Figure::new("hit rate, tokens", "%", self.hit_rate_tokens_percent)
                .with_peer("infinite cache", self.bound_tokens_percent),
            Figure::new("read : written, bytes", "ratio", self.read_write_bytes),
            Figure::new("get, while busy", "GB/s", self.get_gb_per_s),
            Figure::new("get, overall", "GB/s", self.get_gb_per_s_overall),
            Figure::new("put, while busy", "GB/s", self.put_gb_per_s),
            Figure::new("put, overall", "GB/s", self.put_gb_per_s_overall),
        ];
        for (name, percentiles) in [
            ("lookup of a chain", &latency.lookup),
            ("get of a block", &latency.get_block),
            ("get of a chain", &latency.get_chain),
            ("put of a block", &latency.put_block),
            ("put of a chain", &latency.put_chain),
        ] {
            figures.push(Figure::new(format!("{name}, p50"), "ms", percentiles.p50_ms));
            figures.push(Figure::new(format!("{name}, p99"), "ms", percentiles.p99_ms));
            figures.push(Figure::new(format!("{name}, p99.9"), "ms", percentiles.p999_ms));
        }
        figures.push(Figure::new("errors", "calls and blocks", self.total.error_count() as f64));

        let mut report = BenchReport::new(command, figures, self.total.wrong_blocks);
        report.detail = serde_json::to_value(self).ok();
        report
    }
}

impl ReplayCounts {
    fn new(metrics: &WorkerMetrics) -> Self {
        let tier_names = Tier::ALL.iter().map(|tier| tier.as_str()).chain(["unknown"]);
        let mut bytes_by_tier = Vec::new();
        for (tier, bytes) in tier_names.zip(metrics.bytes_by_tier) {
            if bytes > 0 {
                bytes_by_tier.push(TierBytes { tier, bytes });
            }
        }

        let mut errors = Vec::new();
        for (kind, count) in StoreErrorKind::ALL.iter().zip(metrics.errors) {
            if count > 0 {
                errors.push(ErrorCount { kind: kind.as_str(), count });
            }
        }

        Self {
            requests: metrics.requests,
            blocks: metrics.blocks,
            hit_blocks: metrics.hit_blocks,
            bound_blocks: metrics.bound_blocks,
            raced_blocks: metrics.raced_blocks,
            missed_blocks: metrics.blocks - metrics.hit_blocks,
            input_tokens: metrics.input_tokens,
            hit_tokens: metrics.hit_tokens,
            bound_tokens: metrics.bound_tokens,
            lost_blocks: metrics.lost_blocks,
            blocks_read: metrics.blocks_read,
            bytes_read: metrics.bytes_read,
            bytes_by_tier,
            blocks_written: metrics.blocks_written,
            bytes_written: metrics.bytes_written,
            blocks_existing: metrics.blocks_existing,
            blocks_refused: metrics.blocks_refused,
            errors,
            wrong_blocks: metrics.wrong_blocks,
        }
    }
}

impl OperationLatencies {
    fn new(metrics: &WorkerMetrics) -> Self {
        Self {
            lookup: percentiles(&metrics.lookup),
            get_block: percentiles(&metrics.get_block),
            get_chain: percentiles(&metrics.get_chain),
            put_block: percentiles(&metrics.put_block),
            put_chain: percentiles(&metrics.put_chain),
            request: percentiles(&metrics.request),
        }
    }
}

/// Converts a value of a [`LatencyHistogram`] to milliseconds.
fn milliseconds(units: u64) -> f64 {
    (units * LATENCY_UNIT_NS) as f64 / 1e6
}

fn percentiles(latencies: &LatencyHistogram) -> LatencyPercentiles {
    let histogram = &latencies.0;
    if histogram.is_empty() {
        return LatencyPercentiles { count: 0, p50_ms: None, p99_ms: None, p999_ms: None, max_ms: None };
    }
    LatencyPercentiles {
        count: histogram.len(),
        p50_ms: Some(milliseconds(histogram.value_at_quantile(0.5))),
        p99_ms: Some(milliseconds(histogram.value_at_quantile(0.99))),
        p999_ms: Some(milliseconds(histogram.value_at_quantile(0.999))),
        max_ms: Some(milliseconds(histogram.max())),
    }
}

/// Returns the points with which a chart draws the cumulative distribution of `latencies`: one for each percent, and
/// closer ones in the tail. The curve has no points if there are no samples.
fn cdf_curve(name: &'static str, latencies: &LatencyHistogram) -> CdfCurve {
    let histogram = &latencies.0;
    if histogram.is_empty() {
        return CdfCurve { name, points: Vec::new() };
    }

    let body_shares = (1..=98).map(|percent| f64::from(percent) / 100.0);
    let tail_shares = [0.985, 0.99, 0.9925, 0.995, 0.9975, 0.999, 0.9995, 1.0];
    let mut points = Vec::new();
    for share in body_shares.chain(tail_shares) {
        let latency_ms = milliseconds(histogram.value_at_quantile(share));
        points.push((latency_ms, share));
    }
    CdfCurve { name, points }
}

/// Converts a replay's per-second counts into hit rates and transfer rates. `elapsed_s` is the replay duration, which
/// determines the length of the last, partial second.
fn time_series(seconds: &[SecondCounts], elapsed_s: f64) -> Vec<SeriesPoint> {
    let mut points = Vec::new();
    for (index, second) in seconds.iter().enumerate() {
        // The last second ends with the replay.
        let start_s = index as f64;
        let end_s = elapsed_s.clamp(start_s + INTERVAL_S_MIN, start_s + 1.0);
        let has_blocks = second.blocks > 0;
        points.push(SeriesPoint {
            at_s: end_s,
            requests: second.requests,
            hit_rate_percent: has_blocks.then_some(percent(second.hit_blocks, second.blocks)),
            bound_percent: has_blocks.then_some(percent(second.bound_blocks, second.blocks)),
            get_gb_per_s: gb_per_s(second.bytes_read, end_s - start_s),
            put_gb_per_s: gb_per_s(second.bytes_written, end_s - start_s),
        });
    }
    points
}
