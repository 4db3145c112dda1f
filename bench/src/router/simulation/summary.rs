//! Summary of one simulation run.

use hearth_router::placement::PrefillWork;

use super::arrivals::{Arrivals, ns, seconds};
use super::fleet::{Fleet, FleetOutcome};
use super::hardware::Hardware;
use crate::measure::percentile;

/// Results of one router.
#[derive(Clone, Debug)]
pub(super) struct RouterResult {
    pub(super) router: &'static str,
    pub(super) priorities: bool,
    pub(super) ttft_s: TimeQuantiles,
    /// Time to the first token of tagged requests.
    pub(super) tagged_ttft_s: TimeQuantiles,
    /// Time to the first token of requests without a tag.
    pub(super) untagged_ttft_s: TimeQuantiles,
    /// Time until the last token.
    pub(super) answer_s: TimeQuantiles,
    /// Prompt tokens that were not computed.
    pub(super) hit_percent: f64,
    /// Prompt tokens that were in GPU memory.
    pub(super) resident_percent: f64,
    pub(super) computed_tokens: u64,
    /// Output tokens per second and worker.
    pub(super) throughput: f64,
    /// Computation time of the busiest worker relative to the mean.
    pub(super) imbalance: f64,
    /// Mean share of the time that a worker computes.
    pub(super) busy_percent: f64,
    pub(super) wrong: u64,
    details: serde_json::Value,
}

/// Quantiles of times, in seconds.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct TimeQuantiles {
    pub(super) p50: f64,
    pub(super) p90: f64,
    pub(super) p99: f64,
    pub(super) max: f64,
    /// The mean includes the few longest times, which the quantiles do not show.
    mean: f64,
}

impl TimeQuantiles {
    /// Computes the quantiles of times in nanoseconds. Without times, all are NaN.
    fn of(times_ns: impl Iterator<Item = u64>) -> Self {
        let times_s: Vec<f64> = times_ns.map(seconds).collect();
        Self {
            p50: percentile(&times_s, 0.5).unwrap_or(f64::NAN),
            p90: percentile(&times_s, 0.9).unwrap_or(f64::NAN),
            p99: percentile(&times_s, 0.99).unwrap_or(f64::NAN),
            max: percentile(&times_s, 1.0).unwrap_or(f64::NAN),
            mean: times_s.iter().sum::<f64>() / times_s.len() as f64,
        }
    }

    fn to_json(self) -> serde_json::Value {
        serde_json::json!({ "p50": self.p50, "p90": self.p90, "p99": self.p99, "max": self.max, "mean": self.mean })
    }
}

impl RouterResult {
    /// Summarizes the outcome of one run of `fleet`.
    pub(super) fn of(fleet: &Fleet, outcome: FleetOutcome) -> Self {
        let served = &outcome.served;
        let tagged = served.iter().filter(|request| request.is_tagged);
        let untagged = served.iter().filter(|request| !request.is_tagged);

        let prompt_tokens: u64 = served.iter().map(|request| u64::from(request.prompt_tokens)).sum();
        let resident_tokens: u64 = served.iter().map(|request| u64::from(request.resident_tokens)).sum();
        let loaded_tokens: u64 = served.iter().map(|request| u64::from(request.loaded_tokens)).sum();
        let cached_tokens = resident_tokens + loaded_tokens;

        let busy_ns: u64 = outcome.busy_ns.iter().sum();
        let workers = outcome.busy_ns.len() as f64;
        let busiest_ns = outcome.busy_ns.iter().copied().max().unwrap_or(0);
        Self {
            router: fleet.router.name(),
            priorities: fleet.priorities,
            ttft_s: TimeQuantiles::of(served.iter().map(|request| request.ttft_ns)),
            tagged_ttft_s: TimeQuantiles::of(tagged.map(|request| request.ttft_ns)),
            untagged_ttft_s: TimeQuantiles::of(untagged.map(|request| request.ttft_ns)),
            answer_s: TimeQuantiles::of(served.iter().map(|request| request.answer_ns)),
            hit_percent: 100.0 * cached_tokens as f64 / prompt_tokens as f64,
            resident_percent: 100.0 * resident_tokens as f64 / prompt_tokens as f64,
            computed_tokens: prompt_tokens - cached_tokens,
            throughput: outcome.tokens_per_second / workers,
            imbalance: busiest_ns as f64 * workers / busy_ns as f64,
            busy_percent: 100.0 * busy_ns as f64 / workers / outcome.elapsed_ns as f64,
            wrong: outcome.wrong,
            details: outcome.details,
        }
    }

    /// Formats the results as a line for a terminal.
    pub(super) fn line(&self) -> String {
        let TimeQuantiles { p50, p90, p99, .. } = self.ttft_s;
        let tagged = self.tagged_ttft_s;
        format!(
            "{:<26}{} TTFT p50 {p50:8.3} p90 {p90:8.3} p99 {p99:8.3} s, tagged {:8.3} {:8.3} {:8.3} s, answer p50 {:7.2} \
             p99 {:7.1} s, hit {:4.1}% (resident {:4.1}%), busy {:2.0}%, imbalance {:.2}",
            self.router,
            if self.priorities { "+" } else { " " },
            tagged.p50,
            tagged.p90,
            tagged.p99,
            self.answer_s.p50,
            self.answer_s.p99,
            self.hit_percent,
            self.resident_percent,
            self.busy_percent,
            self.imbalance,
        )
    }

    /// Returns all results for the report.
    pub(super) fn to_json(&self) -> serde_json::Value {
        serde_json::json!({
            "router": self.router,
            "priorities_enabled": self.priorities,
            "ttft_s": self.ttft_s.to_json(),
            "tagged_ttft_s": self.tagged_ttft_s.to_json(),
            "untagged_ttft_s": self.untagged_ttft_s.to_json(),
            "answer_s": self.answer_s.to_json(),
            "hit_percent": self.hit_percent,
            "resident_percent": self.resident_percent,
            "computed_tokens": self.computed_tokens,
            "output_tokens_per_s_and_worker": self.throughput,
            "busy_percent": self.busy_percent,
            "imbalance": self.imbalance,
            "router_details": self.details,
        })
    }
}

/// Returns the lower bound for the times to the first token: each request runs on an idle worker whose GPU memory has all
/// blocks of the earlier requests.
pub(super) fn ideal_ttft_s(arrivals: &Arrivals, hardware: &Hardware) -> anyhow::Result<TimeQuantiles> {
    let curve = hardware.prefill()?;
    let mut times_ns = Vec::with_capacity(arrivals.jobs.len());
    for (job, cached_tokens) in arrivals.jobs.iter().zip(tokens_in_infinite_cache(arrivals)) {
        let work = PrefillWork::new(job.input_tokens - cached_tokens, cached_tokens)?;
        times_ns.push(ns(curve.seconds(work)));
    }
    Ok(TimeQuantiles::of(times_ns.into_iter()))
}

/// Returns the upper bound for the hit rate: the share of prompt tokens that an infinite cache would have, in percent.
pub(super) fn infinite_hit_percent(arrivals: &Arrivals) -> f64 {
    let cached_tokens: u64 = tokens_in_infinite_cache(arrivals).into_iter().map(u64::from).sum();
    let prompt_tokens: u64 = arrivals.jobs.iter().map(|job| u64::from(job.input_tokens)).sum();
    100.0 * cached_tokens as f64 / prompt_tokens as f64
}

/// Returns for each job how many tokens of its prompt need no computation, if the blocks of all earlier jobs are cached.
fn tokens_in_infinite_cache(arrivals: &Arrivals) -> Vec<u32> {
    let mut is_cached = vec![false; arrivals.blocks_end()];
    let mut cached_tokens = Vec::with_capacity(arrivals.jobs.len());
    for job in &arrivals.jobs {
        let chain = arrivals.chain(job);
        let cached_blocks = chain.iter().take_while(|block| is_cached[**block as usize]).count() as u32;
        // Engines always compute the block with the last token.
        let useful_blocks = (job.input_tokens - 1) / arrivals.block_tokens;
        cached_tokens.push(cached_blocks.min(useful_blocks) * arrivals.block_tokens);

        for block in chain {
            is_cached[block as usize] = true;
        }
    }
    cached_tokens
}
