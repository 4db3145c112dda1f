//! Gets from NVMe and durable puts, compared with fio on the same file system.
//!
//! A *case* is one operation with one block size and one *depth*, which is the number of transfers in flight. The *slab* is
//! the file in which the store keeps its blocks.
//!
//! *Gets*: fio reads the store's slab while the store is idle. Unlike the store, it verifies no checksums.
//!
//! *Puts*: fio writes to a file of the same size. Like the slab, it is preallocated and already written,
//! because a full cache only overwrites. A put is acknowledged when it is durable. With `depth` puts in
//! flight, the limit is fio with groups of `depth` writes and an fdatasync after each group: no store can
//! acknowledge these writes earlier. Without a limit on the puts in flight, as in a prefill, the limit is fio
//! with a single sync at the end.
//!
//! *Sizes*: fio transfers complete records, as the store does, and all its bytes count. For the store, only the payload
//! counts. The footer is therefore store overhead: for blocks of 64 KiB, one of 17 sectors.
//!
//! *CPU time*: for Hearth, the whole process; for fio, its single thread, as fio reports it.

pub(super) mod fio;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use hearth_proto::{AckLevel, Tier};
use hearth_store::{GetOutcome, NvmeConfig, SlotMut, Store};
use parking_lot::Mutex;
use tokio::task::JoinSet;

use self::fio::{Fio, FioJob, FioWork};
use super::blocks::{self, NumberedBlock, ShuffledBlocks};
use crate::measure::{Stopwatch, TransferSample};

/// Size of the arena for gets. It is small compared with the slab, so that a block is evicted before it is read again.
const GET_ARENA_BYTES: u64 = 256 << 20;
/// Durable puts in flight while a slab is filled. This is not measured.
const FILL_IN_FLIGHT: usize = 32;
/// Durable puts in flight in the measurement without a limit.
const STREAM_IN_FLIGHT: usize = 512;
/// Writes in flight for fio in the measurement without a limit.
const STREAM_FIO_DEPTH: usize = 32;
/// Longest time of the gets before the first round, which are not measured.
const WARM_UP_TIME_MAX: Duration = Duration::from_millis(200);
/// Gets in flight during the warm-up.
const WARM_UP_DEPTH: usize = 8;

/// Parameters of the benchmark.
#[derive(Clone, Debug)]
pub(crate) struct DevicePlan {
    pub(crate) dir: PathBuf,
    /// Size of the slab, and of fio's file.
    pub(crate) file_bytes: u64,
    pub(crate) block_bytes: Vec<usize>,
    pub(crate) depths: Vec<usize>,
    /// Rounds for each system and case.
    pub(crate) rounds: usize,
    /// Duration of a round.
    pub(crate) round_time: Duration,
    /// Payload that is prepared in the arena before each round of puts, and the maximum that a round writes.
    pub(crate) put_bytes: u64,
}

/// The measured operation of a case.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DeviceOperation {
    Get,
    /// Durable puts with a limit on the number in flight.
    Put,
    /// Durable puts without such a limit.
    Stream,
}

/// Measurements of one operation with one block size and depth.
#[derive(Clone, Debug)]
pub(crate) struct DeviceCase {
    pub(crate) operation: DeviceOperation,
    pub(crate) block_bytes: usize,
    pub(crate) record_bytes: u64,
    pub(crate) depth: usize,
    /// The sample of Hearth in each round.
    pub(crate) ours: Vec<TransferSample>,
    /// The sample of fio in each round; empty if fio is not installed.
    pub(crate) fio: Vec<TransferSample>,
}

/// All cases, and the results of verification.
#[derive(Debug, Default)]
pub(crate) struct DeviceResults {
    pub(crate) cases: Vec<DeviceCase>,
    /// Number of blocks whose bytes were all compared, outside the measured time.
    pub(crate) compared: u64,
    pub(crate) wrong: u64,
}

/// Measures gets and durable puts for each block size and depth of `plan`, alternating with `fio` if it is installed. Each
/// block size has its own store, which is deleted afterwards.
pub(crate) async fn measure(plan: &DevicePlan, fio: Option<&Fio>) -> anyhow::Result<DeviceResults> {
    let mut results = DeviceResults::default();
    let fio_file = plan.dir.join("fio.data");
    for (index, &block_bytes) in plan.block_bytes.iter().enumerate() {
        let dir = plan.dir.join(format!("blocks-{index}"));
        std::fs::create_dir(&dir)?;
        // All block sizes share fio's file.
        if index == 0
            && let Some(fio) = fio
        {
            eprintln!("device: laying out fio's file");
            let job = FioJob {
                file: &fio_file,
                file_bytes: plan.file_bytes,
                block_bytes: 1 << 20,
                depth: 8,
                work: FioWork::LayOut,
            };
            fio.run(job).await?;
        }

        let mut bench = DeviceBench {
            plan,
            fio,
            fio_file: &fio_file,
            dir: &dir,
            block_bytes,
            record_bytes: 0,
            next_number: 0,
        };
        let stored_blocks = bench.fill(&mut results).await?;
        bench.measure_gets(stored_blocks, &mut results).await?;
        bench.measure_puts(&mut results).await?;
        std::fs::remove_dir_all(&dir)?;
    }
    if fio.is_some() {
        std::fs::remove_file(&fio_file)?;
    }
    Ok(results)
}

/// The benchmark for one block size, with its own store.
struct DeviceBench<'a> {
    plan: &'a DevicePlan,
    fio: Option<&'a Fio>,
    fio_file: &'a Path,
    dir: &'a Path,
    block_bytes: usize,
    /// Bytes that the device transfers for a block: payload and footer in complete sectors.
    record_bytes: u64,
    /// The number of the next new block.
    next_number: u64,
}

/// One of the two compared systems.
#[derive(Clone, Copy)]
enum DeviceSide {
    Hearth,
    Fio,
}

/// The gets of one task.
#[derive(Default)]
struct GetCounts {
    gets: u64,
    wrong: u64,
}

impl DeviceBench<'_> {
    /// Puts new blocks until the slab is full, and sets `record_bytes`. Then verifies every block on the device and
    /// counts it in `results`. Returns the blocks that the slab holds, which the gets then read.
    async fn fill(&mut self, results: &mut DeviceResults) -> anyhow::Result<Vec<NumberedBlock>> {
        eprintln!(
            "device: filling {} MiB with blocks of {} KiB",
            self.plan.file_bytes >> 20,
            self.block_bytes >> 10
        );
        let store = self.open(GET_ARENA_BYTES).await?;
        let batch_blocks = self.round_put_blocks();
        // The store is full when it evicts blocks. The limit of twice the capacity is for a store that
        // refuses puts instead.
        let put_bytes_max = 2 * self.plan.file_bytes;
        while store.stats().evicted_nvme == 0 && self.next_number * (self.block_bytes as u64) < put_bytes_max
        {
            let numbers = self.next_number..self.next_number + batch_blocks;
            blocks::put_all(&store, numbers, self.block_bytes, FILL_IN_FLIGHT).await?;
            self.next_number += batch_blocks;
        }
        let stats = store.stats();
        ensure!(stats.nvme_blocks > 0, "no block was written to NVMe");
        self.record_bytes = stats.nvme_used_bytes / stats.nvme_blocks;
        store.close().await;
        drop(store);

        // A reopened store has an empty arena, so the verification reads the device.
        let mut payload = vec![0; self.block_bytes];
        let store = self.open(GET_ARENA_BYTES).await?;
        let mut stored_blocks = Vec::new();
        for number in 0..self.next_number {
            if store.contains(&blocks::block_id(number)).nvme {
                stored_blocks.push(NumberedBlock::generate(number, &mut payload));
            }
        }
        self.compare_all(&store, results).await?;
        store.close().await;
        Ok(stored_blocks)
    }

    /// Returns the number of blocks that are prepared for a round of puts.
    fn round_put_blocks(&self) -> u64 {
        (self.plan.put_bytes / self.block_bytes as u64).max(1)
    }

    /// Returns the largest depth whose blocks fit into half of the arena, which is what the store may keep for reads.
    fn depth_max(&self) -> usize {
        (GET_ARENA_BYTES as usize / 2 / self.block_bytes).max(1)
    }

    /// Returns the depths of the plan, each limited to [`Self::depth_max`].
    fn depths(&self) -> BTreeSet<usize> {
        self.plan.depths.iter().map(|depth| self.depth_max().min(*depth)).collect()
    }

    async fn open(&self, arena_bytes: u64) -> anyhow::Result<Store> {
        blocks::open(arena_bytes, NvmeConfig::one_file(self.dir, self.plan.file_bytes)).await
    }

    /// Reads and verifies every block that `store` has on NVMe, and adds the correct and the wrong ones to `results`.
    /// Fails if a block cannot be read, or if the slab is not nearly full.
    async fn compare_all(&self, store: &Store, results: &mut DeviceResults) -> anyhow::Result<()> {
        let ids: Vec<_> =
            (0..self.next_number).map(blocks::block_id).filter(|id| store.contains(id).nvme).collect();
        let count = ids.len() as u64;
        let capacity = self.plan.file_bytes / self.record_bytes.max(1);
        // The benchmark is about a full slab, so at least 80% of it must have blocks.
        ensure!(
            count * 10 >= capacity * 8,
            "the store has only {count} blocks with a capacity of {capacity}"
        );
        let counts = blocks::read_back(store, ids, self.block_bytes).await?;
        ensure!(counts.missing == 0, "{} of {count} blocks of the index could not be read", counts.missing);
        results.compared += counts.correct;
        results.wrong += counts.wrong;
        Ok(())
    }

    /// Compares random gets of `stored_blocks` from NVMe with fio's random reads of the slab, at each depth of the
    /// plan. Adds a case for each depth to `results`.
    async fn measure_gets(
        &self,
        stored_blocks: Vec<NumberedBlock>,
        results: &mut DeviceResults,
    ) -> anyhow::Result<()> {
        let store = self.open(GET_ARENA_BYTES).await?;
        let (slab, slab_bytes) = blocks::find_slab(self.dir)?;
        let shuffled_blocks = Arc::new(ShuffledBlocks::shuffled(stored_blocks));
        let round_time = self.plan.round_time;
        let warm_up_time = round_time.min(WARM_UP_TIME_MAX);
        self.get_round(&store, &shuffled_blocks, WARM_UP_DEPTH.min(self.depth_max()), warm_up_time, results)
            .await?;

        for depth in self.depths() {
            let mut case = self.case(DeviceOperation::Get, depth);
            let fio_job = FioJob {
                file_bytes: slab_bytes.min(self.plan.file_bytes),
                ..self.fio_job(&slab, depth, FioWork::Read(round_time))
            };
            for side in turns(self.plan.rounds) {
                match side {
                    DeviceSide::Hearth => {
                        let sample =
                            self.get_round(&store, &shuffled_blocks, depth, round_time, results).await?;
                        case.ours.push(sample);
                    }
                    DeviceSide::Fio => case.fio.extend(self.run_fio(fio_job).await?),
                }
            }
            case.print_rates();
            results.cases.push(case);
        }
        store.close().await;
        Ok(())
    }

    /// Runs one round of gets of random blocks for `time`, with `depth` gets in flight, and returns its sample. Wrong
    /// blocks are counted in `results`. Fails if a get did not read from NVMe, because the rate would then not be that of
    /// the device.
    async fn get_round(
        &self,
        store: &Store,
        shuffled_blocks: &Arc<ShuffledBlocks>,
        depth: usize,
        time: Duration,
        results: &mut DeviceResults,
    ) -> anyhow::Result<TransferSample> {
        let reads_before = store.stats().gets_nvme;

        let clock = Stopwatch::start();
        let ends_at = Instant::now() + time;
        let mut tasks = JoinSet::new();
        for _ in 0..depth {
            tasks.spawn(get_until(store.clone(), Arc::clone(shuffled_blocks), self.block_bytes, ends_at));
        }
        let mut gets = 0;
        while let Some(joined) = tasks.join_next().await {
            let counts = joined??;
            gets += counts.gets;
            results.wrong += counts.wrong;
        }
        let sample = clock.stop(gets * self.block_bytes as u64);

        let reads = store.stats().gets_nvme - reads_before;
        ensure!(reads == gets, "{gets} gets caused {reads} reads from NVMe");
        Ok(sample)
    }

    /// Compares durable puts with fio's writes, at each depth of the plan and without a limit, and adds these cases to
    /// `results`. Afterwards verifies all blocks on the device.
    async fn measure_puts(&mut self, results: &mut DeviceResults) -> anyhow::Result<()> {
        let plan = self.plan;
        // The prepared blocks take half of the arena, because the store may keep the other half for reads.
        let arena_bytes = plan.put_bytes * 2 + GET_ARENA_BYTES;
        let store = self.open(arena_bytes).await?;

        for depth in self.depths() {
            let fio_job = self.fio_job(self.fio_file, depth, FioWork::WriteGroups(plan.round_time));
            let case = self.measure_put_case(&store, DeviceOperation::Put, depth, fio_job).await?;
            results.cases.push(case);
        }
        let fio_job = self.fio_job(self.fio_file, STREAM_FIO_DEPTH, FioWork::Write(plan.round_time));
        let case = self.measure_put_case(&store, DeviceOperation::Stream, STREAM_IN_FLIGHT, fio_job).await?;
        results.cases.push(case);
        store.close().await;
        drop(store);

        let store = self.open(GET_ARENA_BYTES).await?;
        self.compare_all(&store, results).await?;
        store.close().await;
        Ok(())
    }

    /// Runs all rounds of durable puts with `depth` puts in flight, alternating with `fio_job`. Returns the case with the
    /// samples of both systems.
    async fn measure_put_case(
        &mut self,
        store: &Store,
        operation: DeviceOperation,
        depth: usize,
        fio_job: FioJob<'_>,
    ) -> anyhow::Result<DeviceCase> {
        let mut case = self.case(operation, depth);
        for side in turns(self.plan.rounds) {
            match side {
                DeviceSide::Hearth => case.ours.push(self.put_round(store, depth).await?),
                DeviceSide::Fio => case.fio.extend(self.run_fio(fio_job).await?),
            }
        }
        case.print_rates();
        Ok(case)
    }

    /// Runs one round of durable puts of new blocks with `depth` puts in flight, and returns its sample.
    ///
    /// The blocks are written into slots of the arena before the measurement, as fio fills its buffers beforehand. No put
    /// starts after the round's time is up or the prepared blocks are used up, and the measurement ends when the last put
    /// is durable.
    async fn put_round(&mut self, store: &Store, depth: usize) -> anyhow::Result<TransferSample> {
        let count = self.round_put_blocks();
        let mut prepared = Vec::new();
        for number in self.next_number..self.next_number + count {
            prepared.push(blocks::prepare(store, number, self.block_bytes).await?);
        }
        self.next_number += count;
        let prepared = Arc::new(Mutex::new(prepared));
        let stored_blocks = Arc::new(AtomicU64::new(0));

        let clock = Stopwatch::start();
        let ends_at = Instant::now() + self.plan.round_time;
        let mut tasks = JoinSet::new();
        for _ in 0..depth {
            tasks.spawn(put_until(store.clone(), Arc::clone(&prepared), Arc::clone(&stored_blocks), ends_at));
        }
        while let Some(joined) = tasks.join_next().await {
            joined??;
        }
        Ok(clock.stop(stored_blocks.load(Ordering::Relaxed) * self.block_bytes as u64))
    }

    /// Returns a job for fio whose transfers are as long as the store's records, so that the device does the same work
    /// for both.
    fn fio_job<'a>(&self, file: &'a Path, depth: usize, work: FioWork) -> FioJob<'a> {
        FioJob { file, file_bytes: self.plan.file_bytes, block_bytes: self.record_bytes, depth, work }
    }

    /// Runs a job. Returns `None` without fio.
    async fn run_fio(&self, job: FioJob<'_>) -> anyhow::Result<Option<TransferSample>> {
        let Some(fio) = self.fio else { return Ok(None) };
        Ok(Some(fio.run(job).await?))
    }

    /// Returns a case without measurements.
    fn case(&self, operation: DeviceOperation, depth: usize) -> DeviceCase {
        DeviceCase {
            operation,
            block_bytes: self.block_bytes,
            record_bytes: self.record_bytes,
            depth,
            ours: Vec::new(),
            fio: Vec::new(),
        }
    }
}

/// Returns the order in which Hearth and fio run, each once per round. The system that starts a round alternates, so that a
/// change of the disk's speed favours neither.
fn turns(rounds: usize) -> Vec<DeviceSide> {
    let mut turns = Vec::new();
    for round in 0..rounds {
        if round % 2 == 0 {
            turns.extend([DeviceSide::Hearth, DeviceSide::Fio]);
        } else {
            turns.extend([DeviceSide::Fio, DeviceSide::Hearth]);
        }
    }
    turns
}

/// Gets one block after the other from NVMe until `ends_at`, and at least one block. Returns the numbers of gets and of
/// wrong blocks. Fails if a block is missing or was not read from NVMe.
async fn get_until(
    store: Store,
    shuffled_blocks: Arc<ShuffledBlocks>,
    block_bytes: usize,
    ends_at: Instant,
) -> anyhow::Result<GetCounts> {
    let mut counts = GetCounts::default();
    loop {
        let block = shuffled_blocks.next_on_nvme(&store);
        let GetOutcome::Hit(lease) = store.get(&block.id, blocks::deadline()).await? else {
            anyhow::bail!("a stored block is missing");
        };
        ensure!(lease.tier() == Tier::Nvme, "a get did not read from NVMe");
        if !block.matches_lease(block_bytes, &lease) {
            counts.wrong += 1;
        }
        counts.gets += 1;
        if Instant::now() >= ends_at {
            return Ok(counts);
        }
    }
}

/// Takes blocks from `prepared` and puts them durably, one at a time, until `ends_at` or until none is left. Counts each
/// stored block in `stored_blocks`. All tasks of a round share both.
async fn put_until(
    store: Store,
    prepared: Arc<Mutex<Vec<(NumberedBlock, SlotMut)>>>,
    stored_blocks: Arc<AtomicU64>,
    ends_at: Instant,
) -> anyhow::Result<()> {
    loop {
        let next = prepared.lock().pop();
        let Some((block, slot)) = next else { return Ok(()) };
        let put = store.put(block.id, slot, block.meta(), AckLevel::Durable, blocks::deadline());
        let outcome = put.await.context("a durable put failed")?;
        ensure!(!outcome.existed, "a new block existed already");
        stored_blocks.fetch_add(1, Ordering::Relaxed);
        if Instant::now() >= ends_at {
            return Ok(());
        }
    }
}

impl DeviceCase {
    /// Returns the samples of Hearth and of fio as one pair for each round. There are no pairs if fio is not installed.
    pub(crate) fn pairs(&self) -> Vec<(TransferSample, TransferSample)> {
        self.ours.iter().copied().zip(self.fio.iter().copied()).collect()
    }

    /// Returns a name such as `get, 64 KiB`.
    fn name_without_depth(&self) -> String {
        let operation = match self.operation {
            DeviceOperation::Get => "get",
            DeviceOperation::Put => "durable put",
            DeviceOperation::Stream => "durable put unbounded",
        };
        format!("{operation}, {}", format_size(self.block_bytes))
    }

    /// Returns a name such as `get, 64 KiB, depth 8`.
    pub(crate) fn name(&self) -> String {
        match self.operation {
            DeviceOperation::Get | DeviceOperation::Put => {
                format!("{}, depth {}", self.name_without_depth(), self.depth)
            }
            DeviceOperation::Stream => self.name_without_depth(),
        }
    }

    fn print_rates(&self) {
        eprintln!(
            "device: {}: {} GB/s, fio: {}",
            self.name(),
            format_rates(&self.ours),
            format_rates(&self.fio)
        );
    }
}

/// Formats the rate of each sample in GB/s, without the unit.
fn format_rates(samples: &[TransferSample]) -> String {
    let rates: Vec<String> = samples.iter().map(|sample| format!("{:.2}", sample.gb_per_s())).collect();
    rates.join(" ")
}

/// Formats a block size with its unit.
fn format_size(bytes: usize) -> String {
    let mib = bytes as f64 / f64::from(1 << 20);
    if mib < 1.0 {
        return format!("{} KiB", bytes >> 10);
    }
    let rounded_mib = (mib * 10.0).round() / 10.0;
    format!("{rounded_mib} MiB")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn block_sizes_are_formatted_with_units() {
        let sizes = [64 << 10, 256 << 10, 1 << 20, 2560 << 10].map(format_size);
        assert_eq!(sizes, ["64 KiB", "256 KiB", "1 MiB", "2.5 MiB"]);
    }

    /// Runs the complete benchmark with a small file.
    #[tokio::test(flavor = "multi_thread")]
    async fn all_cases_are_measured_and_all_blocks_compared() {
        let dir = tempfile::tempdir().unwrap();
        let plan = DevicePlan {
            dir: dir.path().to_owned(),
            file_bytes: 384 << 20,
            block_bytes: vec![1 << 20],
            depths: vec![1, 4],
            rounds: 1,
            round_time: Duration::from_millis(20),
            put_bytes: 16 << 20,
        };
        let results = measure(&plan, None).await.unwrap();
        let cases: Vec<String> = results.cases.iter().map(DeviceCase::name).collect();
        assert_eq!(
            cases,
            [
                "get, 1 MiB, depth 1",
                "get, 1 MiB, depth 4",
                "durable put, 1 MiB, depth 1",
                "durable put, 1 MiB, depth 4",
                "durable put unbounded, 1 MiB"
            ]
        );
        for case in &results.cases {
            assert_eq!((case.ours.len(), case.fio.len()), (1, 0));
            assert_eq!(case.record_bytes, (1 << 20) + 4_096);
            assert!(case.ours[0].bytes >= 1 << 20 && case.ours[0].gb_per_s() > 0.0);
        }
        assert_eq!(results.wrong, 0);
        assert!(results.compared > 2 * 300, "{} blocks were compared", results.compared);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0, "temporary files are left");
    }
}
