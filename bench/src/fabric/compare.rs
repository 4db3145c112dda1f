//! Interleaved comparison of several systems, so that other load on the machine affects all of them.

use std::time::Duration;

use anyhow::Context;
use serde::Serialize;

use super::transports::BlockTransport;
use crate::measure::{TransferSample, percentile, process_cpu_s};

/// Lookups of each system in one round.
const ROUND_LOOKUPS: usize = 10;
/// Time in which a node reports its new blocks to the directory, which counts as CPU time of the puts.
const REPORT_TIME: Duration = Duration::from_millis(20);

/// Number and size of the transfers.
#[derive(Clone, Copy, Debug)]
pub(super) struct TransferPlan {
    /// Blocks in one lookup, get or put.
    pub(super) batch_blocks: usize,
    pub(super) rounds: usize,
    /// Batches that are stored. Every round gets all of them, and puts as many new ones.
    pub(super) stored_batches: usize,
    /// Number of single-block gets and puts whose latency is measured.
    pub(super) single_transfers: usize,
    pub(super) block_bytes: usize,
}

/// Results of one system for one block size.
#[derive(Clone, Copy, Debug, Serialize)]
pub(super) struct SideResult {
    /// Median batch lookup latency.
    pub(super) lookup_us: f64,
    pub(super) get: TransferResult,
    pub(super) put: TransferResult,
}

/// Results of one system in one direction.
#[derive(Clone, Copy, Debug, Serialize)]
pub(super) struct TransferResult {
    /// Median of the rounds.
    pub(super) gb_per_s: f64,
    /// Gigabytes per CPU second, for client and server together.
    pub(super) gb_per_cpu_s: f64,
    /// Median single-block transfer latency.
    pub(super) single_us: f64,
}

/// Samples of one system.
#[derive(Default)]
struct SideSamples {
    lookups_us: Vec<f64>,
    gets: DirectionSamples,
    puts: DirectionSamples,
}

/// Samples of one system in one direction.
#[derive(Default)]
struct DirectionSamples {
    /// The rate of each round, in GB/s.
    rates: Vec<f64>,
    bytes: f64,
    /// CPU seconds of client and server together.
    cpu_s: f64,
    singles_us: Vec<f64>,
}

impl TransferPlan {
    pub(super) fn stored_blocks(&self) -> usize {
        self.stored_batches * self.batch_blocks
    }
}

impl DirectionSamples {
    /// Adds one round: the client's sample for each batch, and the server's CPU seconds.
    fn add_round(&mut self, batches: &[TransferSample], server_cpu_s: f64) {
        let bytes: f64 = batches.iter().map(|batch| batch.bytes as f64).sum();
        let seconds: f64 = batches.iter().map(|batch| batch.elapsed.as_secs_f64()).sum();
        let client_cpu_s: f64 = batches.iter().map(|batch| batch.cpu.as_secs_f64()).sum();
        self.rates.push(bytes / 1e9 / seconds);
        self.bytes += bytes;
        self.cpu_s += client_cpu_s + server_cpu_s;
    }

    fn summarize(&self) -> anyhow::Result<TransferResult> {
        Ok(TransferResult {
            gb_per_s: median(&self.rates)?,
            gb_per_cpu_s: self.bytes / 1e9 / self.cpu_s,
            single_us: median(&self.singles_us)?,
        })
    }
}

/// Measures lookups, gets and puts with each system in `sides`, and returns their results in the same order.
pub(super) async fn compare(
    sides: &mut [Box<dyn BlockTransport>],
    plan: &TransferPlan,
) -> anyhow::Result<Vec<SideResult>> {
    // The first round only fills buffers and opens connections.
    for side in sides.iter_mut() {
        measure_round(side.as_mut(), plan, &mut SideSamples::default()).await?;
    }

    let mut samples: Vec<SideSamples> = sides.iter().map(|_| SideSamples::default()).collect();
    for round in 0..plan.rounds {
        for turn in 0..sides.len() {
            // Every second round is reversed, so that no system always follows the same one.
            let index = if round % 2 == 0 { turn } else { sides.len() - 1 - turn };
            measure_round(sides[index].as_mut(), plan, &mut samples[index]).await?;
        }
    }
    for number in 0..plan.single_transfers {
        let stored = number % plan.stored_blocks();
        for (side, samples) in sides.iter_mut().zip(&mut samples) {
            samples.gets.singles_us.push(microseconds(side.get(stored..stored + 1).await?));
            samples.puts.singles_us.push(microseconds(side.put(1).await?));
            side.verify_puts().await?;
        }
    }

    let mut results = Vec::new();
    for SideSamples { lookups_us, gets, puts } in samples {
        results.push(SideResult {
            lookup_us: median(&lookups_us)?,
            get: gets.summarize()?,
            put: puts.summarize()?,
        });
    }
    Ok(results)
}

/// Looks up the first batch several times, gets all stored batches, and puts as many new ones.
async fn measure_round(
    side: &mut dyn BlockTransport,
    plan: &TransferPlan,
    samples: &mut SideSamples,
) -> anyhow::Result<()> {
    for _ in 0..ROUND_LOOKUPS {
        samples.lookups_us.push(microseconds(side.lookup(0..plan.batch_blocks).await?));
    }

    let cpu_at_start_s = server_cpu_s(side)?;
    let mut gets = Vec::new();
    for first in (0..plan.stored_blocks()).step_by(plan.batch_blocks) {
        gets.push(side.get(first..first + plan.batch_blocks).await?);
    }
    let cpu_after_gets_s = server_cpu_s(side)?;
    samples.gets.add_round(&gets, cpu_after_gets_s - cpu_at_start_s);

    let mut puts = Vec::new();
    for _ in 0..plan.stored_batches {
        puts.push(side.put(plan.batch_blocks).await?);
    }
    tokio::time::sleep(REPORT_TIME).await;
    samples.puts.add_round(&puts, server_cpu_s(side)? - cpu_after_gets_s);
    side.verify_puts().await
}

/// Returns the CPU seconds that the serving process of a system has used since its start.
fn server_cpu_s(side: &dyn BlockTransport) -> anyhow::Result<f64> {
    side.server_process_id().map_or(Ok(0.0), process_cpu_s)
}

fn microseconds(sample: TransferSample) -> f64 {
    sample.elapsed.as_secs_f64() * 1e6
}

fn median(values: &[f64]) -> anyhow::Result<f64> {
    percentile(values, 0.5).context("there are no samples")
}
