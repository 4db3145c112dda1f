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
    /// Number of gets of single blocks, whose latency is measured. A put of a single block follows every second get.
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
    /// Name of the system.
    pub(super) side: String,
    pub(super) direction: TransferDirection,
    pub(super) block_bytes: usize,
    /// Median of the rounds.
    pub(super) gb_per_s: f64,
    /// Gigabytes per second of processor time, of client and server together.
    pub(super) gb_per_cpu_s: f64,
    /// Processor seconds of the serving processes alone.
    pub(super) server_cpu_s_per_gb: f64,
    pub(super) single_p50_us: f64,
    pub(super) single_p99_us: f64,
}

/// Samples of one system.
#[derive(Default)]
struct SideSamples {
    gets: DirectionSamples,
    puts: DirectionSamples,
}

/// Samples of one system in one direction.
#[derive(Default)]
struct DirectionSamples {
    /// The rate of each round, in GB/s.
    rates: Vec<f64>,
    bytes: f64,
    /// Processor seconds of client and server together.
    cpu_s: f64,
    server_cpu_s: f64,
    /// The latency of each transfer of a single block.
    singles_us: Vec<f64>,
}

impl DirectionSamples {
    /// Adds the times of one round: those that the client has measured, and the processor seconds of the server.
    fn add_round(&mut self, client_sample: TransferSample, server_cpu_s: f64) {
        self.rates.push(client_sample.gb_per_s());
        self.bytes += client_sample.bytes as f64;
        self.cpu_s += client_sample.cpu.as_secs_f64() + server_cpu_s;
        self.server_cpu_s += server_cpu_s;
    }

    /// Returns the result of the system `side` in one direction: the median rate, the processor time and the latencies.
    /// Returns `None` if there are no samples, which is the case if the system does not support the direction.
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

/// Measures gets and puts of the same blocks with each system in `sides`, which take turns. Returns a result for each
/// system and each direction that it supports.
pub(super) async fn compare(
    sides: &mut [Box<dyn BlockTransport + '_>],
    plan: &TransferPlan,
) -> anyhow::Result<Vec<TransferResult>> {
    let mut samples: Vec<SideSamples> = sides.iter().map(|_| SideSamples::default()).collect();
    measure_rounds(sides, plan, &mut samples).await?;
    measure_single_blocks(sides, plan, &mut samples).await?;

    let mut results = Vec::new();
    for (side, SideSamples { gets, puts }) in sides.iter().zip(samples) {
        results.extend(gets.summarize(side.as_ref(), TransferDirection::Get, plan));
        results.extend(puts.summarize(side.as_ref(), TransferDirection::Put, plan));
    }
    Ok(results)
}

/// Lets each system get and put all blocks of `plan` in batches, round after round. Adds the rate and the processor times
/// of each round to the system's entry in `samples`, which has the order of `sides`.
async fn measure_rounds(
    sides: &mut [Box<dyn BlockTransport + '_>],
    plan: &TransferPlan,
    samples: &mut [SideSamples],
) -> anyhow::Result<()> {
    for round in 0..=plan.rounds {
        for turn in 0..sides.len() {
            // The order changes from round to round, so that no system always follows the same one.
            let index = (turn + round) % sides.len();
            let side = sides[index].as_mut();
            let SideSamples { gets, puts } = &mut samples[index];
            for (direction, direction_samples) in
                [(TransferDirection::Get, gets), (TransferDirection::Put, puts)]
            {
                let server_cpu_before_s = servers_cpu_s(side)?;
                let Some(sample) = run_round(side, direction, plan).await? else { continue };
                let server_cpu_s = servers_cpu_s(side)? - server_cpu_before_s;
                // The first round only fills buffers and opens connections.
                if round > 0 {
                    direction_samples.add_round(sample, server_cpu_s);
                }
            }
            side.verify_puts().await?;
        }
    }
    Ok(())
}

/// Measures the latency of gets and puts of one block each, with a put after every second get. Adds the latencies to each
/// system's entry in `samples`, which has the order of `sides`.
async fn measure_single_blocks(
    sides: &mut [Box<dyn BlockTransport + '_>],
    plan: &TransferPlan,
    samples: &mut [SideSamples],
) -> anyhow::Result<()> {
    for step in 0..plan.single_gets {
        let stored_block = step % plan.stored_blocks;
        let new_block = (step / 2) % plan.new_blocks;
        for (side, side_samples) in sides.iter_mut().zip(samples.iter_mut()) {
            let get = side.get(stored_block..stored_block + 1).await?;
            side_samples.gets.singles_us.push(get.elapsed.as_secs_f64() * 1e6);

            if step % 2 == 0
                && let Some(put) = side.put(new_block..new_block + 1).await?
            {
                side_samples.puts.singles_us.push(put.elapsed.as_secs_f64() * 1e6);
            }

            // `verify_puts` also removes the blocks that were put. It runs before their numbers repeat, so that every put
            // stores a new block.
            let is_last_new_block = new_block + 1 == plan.new_blocks;
            let is_last_step = step + 1 == plan.single_gets;
            if is_last_new_block || is_last_step {
                side.verify_puts().await?;
            }
        }
    }
    Ok(())
}

/// Gets all stored blocks or puts all new blocks of `plan`, one batch at a time, and returns the sum of the client's
/// times. Returns `None` if the system does not support the direction.
async fn run_round(
    side: &mut dyn BlockTransport,
    direction: TransferDirection,
    plan: &TransferPlan,
) -> anyhow::Result<Option<TransferSample>> {
    let count = match direction {
        TransferDirection::Get => plan.stored_blocks,
        TransferDirection::Put => plan.new_blocks,
    };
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

/// Returns the processor seconds that the serving processes of a system have used since their start.
fn servers_cpu_s(side: &dyn BlockTransport) -> anyhow::Result<f64> {
    side.server_process_ids().into_iter().map(process_cpu_s).sum()
}

/// Splits the numbers below `count` into ranges of at most `batch_blocks`.
fn batches(count: usize, batch_blocks: usize) -> impl Iterator<Item = Range<usize>> {
    (0..count).step_by(batch_blocks).map(move |first| first..(first + batch_blocks).min(count))
}
