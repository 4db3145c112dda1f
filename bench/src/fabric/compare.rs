//! Comparison of several systems in turns, so that other load on the machine affects all of them.

use std::ops::Range;

use serde::Serialize;

use super::transports::BlockTransport;
use crate::measure::{TransferSample, percentile, process_cpu_s};

/// Number and size of the transfers.
#[derive(Clone, Copy, Debug)]
pub(super) struct TransferPlan {
    /// Blocks in one get or put.
    pub(super) batch_blocks: usize,
    pub(super) rounds: usize,
    /// Stored blocks. Every round gets all of them.
    pub(super) stored_blocks: usize,
    /// New blocks. Every round puts all of them.
    pub(super) new_blocks: usize,
    /// Number of gets of single blocks. There are half as many puts of single blocks.
    pub(super) single_gets: usize,
    pub(super) block_bytes: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum TransferDirection {
    Get,
    Put,
}

/// Results of one system for one direction and one block size.
#[derive(Clone, Debug, Serialize)]
pub(super) struct TransferResult {
    pub(super) side: String,
    pub(super) direction: TransferDirection,
    pub(super) block_bytes: usize,
    /// Median of the rounds.
    pub(super) gb_per_s: f64,
    /// Processor time includes client and server.
    pub(super) gb_per_cpu_s: f64,
    /// Processor seconds of the serving processes alone.
    pub(super) server_cpu_s_per_gb: f64,
    pub(super) single_p50_us: f64,
    pub(super) single_p99_us: f64,
}

/// Samples of one system in one direction.
#[derive(Default)]
struct SideSamples {
    rates: Vec<f64>,
    bytes: f64,
    cpu_s: f64,
    server_cpu_s: f64,
    singles_us: Vec<f64>,
}

impl SideSamples {
    fn summarize(
        self,
        side: &dyn BlockTransport,
        direction: TransferDirection,
        plan: &TransferPlan,
    ) -> Option<TransferResult> {
        Some(TransferResult {
            side: side.name().to_owned(),
            direction,
            block_bytes: plan.block_bytes,
            gb_per_s: percentile(&self.rates, 0.5)?,
            gb_per_cpu_s: self.bytes / 1e9 / self.cpu_s,
            server_cpu_s_per_gb: self.server_cpu_s / (self.bytes / 1e9),
            single_p50_us: percentile(&self.singles_us, 0.5)?,
            single_p99_us: percentile(&self.singles_us, 0.99)?,
        })
    }
}

/// Transfers the same blocks with every system, in turns.
pub(super) async fn compare(
    sides: &mut [Box<dyn BlockTransport + '_>],
    plan: &TransferPlan,
) -> anyhow::Result<Vec<TransferResult>> {
    let mut side_samples: Vec<[SideSamples; 2]> = sides.iter().map(|_| Default::default()).collect();
    for round in 0..=plan.rounds {
        for position in 0..sides.len() {
            // The order changes from round to round, so that no system always follows the same one.
            let position = (position + round) % sides.len();
            let side = &mut *sides[position];
            for (direction, samples) in
                [TransferDirection::Get, TransferDirection::Put].into_iter().zip(&mut side_samples[position])
            {
                let before = servers_cpu_s(side)?;
                let Some(sample) = run_round(side, direction, plan).await? else { continue };
                let server_cpu_s = servers_cpu_s(side)? - before;
                // The first round only fills buffers and opens connections.
                if round > 0 {
                    samples.rates.push(sample.gb_per_s());
                    samples.bytes += sample.bytes as f64;
                    samples.cpu_s += sample.cpu.as_secs_f64() + server_cpu_s;
                    samples.server_cpu_s += server_cpu_s;
                }
            }
            side.verify_puts().await?;
        }
    }
    for single in 0..plan.single_gets {
        for (side, side_samples) in sides.iter_mut().zip(&mut side_samples) {
            let number = single % plan.stored_blocks;
            side_samples[0].singles_us.push(side.get(number..number + 1).await?.elapsed.as_secs_f64() * 1e6);
            let number = (single / 2) % plan.new_blocks;
            if single % 2 == 0
                && let Some(client_time) = side.put(number..number + 1).await?
            {
                side_samples[1].singles_us.push(client_time.elapsed.as_secs_f64() * 1e6);
            }
            if number + 1 == plan.new_blocks || single + 1 == plan.single_gets {
                side.verify_puts().await?;
            }
        }
    }
    let results = sides.iter().zip(side_samples).flat_map(|(side, [gets, puts])| {
        [
            gets.summarize(&**side, TransferDirection::Get, plan),
            puts.summarize(&**side, TransferDirection::Put, plan),
        ]
    });
    Ok(results.flatten().collect())
}

/// Transfers all blocks once in one direction. Returns `None` if the system does not support the direction.
async fn run_round(
    side: &mut dyn BlockTransport,
    direction: TransferDirection,
    plan: &TransferPlan,
) -> anyhow::Result<Option<TransferSample>> {
    let count = if direction == TransferDirection::Get { plan.stored_blocks } else { plan.new_blocks };
    let mut total = TransferSample { bytes: (count * plan.block_bytes) as u64, ..TransferSample::default() };
    for numbers in batches(count, plan.batch_blocks) {
        let client_time = match direction {
            TransferDirection::Get => Some(side.get(numbers).await?),
            TransferDirection::Put => side.put(numbers).await?,
        };
        let Some(client_time) = client_time else { return Ok(None) };
        total.elapsed += client_time.elapsed;
        total.cpu += client_time.cpu;
    }
    Ok(Some(total))
}

fn servers_cpu_s(side: &dyn BlockTransport) -> anyhow::Result<f64> {
    side.server_process_ids().into_iter().map(process_cpu_s).sum()
}

fn batches(count: usize, batch_blocks: usize) -> impl Iterator<Item = Range<usize>> {
    (0..count).step_by(batch_blocks).map(move |first| first..(first + batch_blocks).min(count))
}
