//! Gets from NVMe and durable puts, compared with fio on the same file system.
//!
//! *Gets*: fio reads the slab of the store while the store is idle. Unlike the store, it verifies no
//! checksums.
//!
//! *Puts*: fio writes to a file of the same size. Like the slab, it is preallocated and already written,
//! because a full cache only overwrites. A put is acknowledged when it is durable. With `depth` puts in
//! flight, the limit is fio with groups of `depth` writes and an fdatasync after each group: no store can
//! acknowledge these writes earlier. Without a limit on the puts in flight, as in a prefill, the limit is fio
//! with a single sync at the end.
//!
//! *Sizes*: fio transfers complete records, as the store does, and all its bytes count. For the store, only
//! the payload counts. The footer is therefore a cost of the store: for blocks of 64 KiB, one of 17 sectors.
//!
//! *Processor time*: for Hearth, that of the whole process; for fio, that of its one thread, as fio reports
//! it.

pub(super) mod fio;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use hearth_proto::limits::SECTOR_BYTES;
use hearth_proto::{AckLevel, Tier};
use hearth_store::{GetOutcome, NvmeConfig, SlotMut, Store};
use parking_lot::Mutex;
use tokio::task::JoinSet;

use self::fio::{Fio, FioJob, FioWork};
use super::blocks::{self, NumberedBlock, ShuffledBlocks};
use crate::measure::{Stopwatch, TransferSample};

/// Small compared with the slab, so that a block is evicted before it is read again.
const GET_ARENA_BYTES: u64 = 256 << 20;
/// Durable puts in flight while a slab is filled. This is not measured.
const FILL_IN_FLIGHT: usize = 32;
/// Durable puts in flight in the measurement without a limit.
const STREAM_IN_FLIGHT: usize = 512;
/// Writes in flight for fio in this measurement.
const STREAM_FIO_DEPTH: usize = 32;

/// Parameters of the benchmark.
#[derive(Clone, Debug)]
pub(crate) struct DevicePlan {
    pub(crate) dir: PathBuf,
    /// Size of the slab, and of fio's file.
    pub(crate) file_bytes: u64,
    pub(crate) block_bytes: Vec<usize>,
    pub(crate) depths: Vec<usize>,
    /// Rounds for each system and cell.
    pub(crate) rounds: usize,
    /// Duration of a round.
    pub(crate) round_time: Duration,
    /// Payload that is prepared in the arena before each round of puts, and the maximum that a round writes.
    pub(crate) put_bytes: u64,
}

/// The measured operation of a cell.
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
pub(crate) struct DeviceCell {
    pub(crate) operation: DeviceOperation,
    pub(crate) block_bytes: usize,
    pub(crate) record_bytes: u64,
    pub(crate) depth: usize,
    pub(crate) ours: Vec<TransferSample>,
    /// Measurements of fio, as many as in `ours`; empty without fio.
    pub(crate) fio: Vec<TransferSample>,
}

/// All cells, and the results of verification.
#[derive(Debug, Default)]
pub(crate) struct DeviceResults {
    pub(crate) cells: Vec<DeviceCell>,
    /// Number of blocks whose bytes were all compared, outside the measured time.
    pub(crate) compared: u64,
    pub(crate) wrong: u64,
}

/// Measures all cells of a plan.
pub(crate) async fn measure(plan: &DevicePlan, fio: Option<&Fio>) -> anyhow::Result<DeviceResults> {
    let mut results = DeviceResults::default();
    let fio_file = plan.dir.join("fio.data");
    for (index, &len) in plan.block_bytes.iter().enumerate() {
        let dir = plan.dir.join(format!("blocks-{index}"));
        std::fs::create_dir(&dir)?;
        if let Some(fio) = fio.filter(|_| index == 0) {
            eprintln!("device: laying out fio's file");
            fio.run(FioJob { block_bytes: 1 << 20, ..job(plan, &fio_file, 8, FioWork::LayOut) }).await?;
        }
        let mut bench =
            DeviceBench { plan, fio, fio_file: &fio_file, dir: &dir, len, record_bytes: 0, next: 0 };
        let held = bench.fill(&mut results).await?;
        bench.measure_gets(held, &mut results).await?;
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
    len: usize,
    /// Bytes that the device transfers for a block: payload and footer in complete sectors.
    record_bytes: u64,
    /// The number of the next new block.
    next: u64,
}

impl DeviceBench<'_> {
    /// Fills the slab, verifies all blocks on the device, and returns them.
    async fn fill(&mut self, results: &mut DeviceResults) -> anyhow::Result<Vec<NumberedBlock>> {
        eprintln!("device: filling {} MiB with blocks of {} KiB", self.plan.file_bytes >> 20, self.len >> 10);
        let store = self.open(GET_ARENA_BYTES).await?;
        let chunk = (self.plan.put_bytes / self.len as u64).max(1);
        // The store is full when it evicts blocks. The limit of twice the capacity is for a store that
        // refuses puts instead.
        while store.stats().evicted_nvme == 0 && self.next * (self.len as u64) < 2 * self.plan.file_bytes {
            blocks::put_all(&store, self.next..self.next + chunk, self.len, FILL_IN_FLIGHT).await?;
            self.next += chunk;
        }
        let stats = store.stats();
        ensure!(stats.nvme_blocks > 0, "no block was written to NVMe");
        self.record_bytes = stats.nvme_used_bytes / stats.nvme_blocks;
        store.close().await;
        drop(store);
        let mut payload = vec![0; self.len];
        let store = self.open(GET_ARENA_BYTES).await?;
        let on_nvme = |number: &u64| store.contains(&blocks::block_id(*number)).nvme;
        let held = (0..self.next)
            .filter(on_nvme)
            .map(|number| NumberedBlock::generate(number, &mut payload))
            .collect();
        self.compare_all(&store, results).await?;
        store.close().await;
        Ok(held)
    }

    async fn open(&self, arena_bytes: u64) -> anyhow::Result<Store> {
        blocks::open(arena_bytes, NvmeConfig::one_file(self.dir, self.plan.file_bytes)).await
    }

    /// Verifies every byte of all blocks that the store has on NVMe.
    async fn compare_all(&self, store: &Store, results: &mut DeviceResults) -> anyhow::Result<()> {
        let ids: Vec<_> = (0..self.next).map(blocks::block_id).filter(|id| store.contains(id).nvme).collect();
        let (count, capacity) = (ids.len() as u64, self.plan.file_bytes / self.record_bytes.max(1));
        ensure!(
            count * 10 >= capacity * 8,
            "the store has only {count} blocks with a capacity of {capacity}"
        );
        let counts = blocks::read_back(store, ids, self.len).await?;
        ensure!(counts.missing == 0, "{} of {count} blocks of the index could not be read", counts.missing);
        results.compared += counts.correct;
        results.wrong += counts.wrong;
        Ok(())
    }

    async fn measure_gets(
        &self,
        held: Vec<NumberedBlock>,
        results: &mut DeviceResults,
    ) -> anyhow::Result<()> {
        let store = self.open(GET_ARENA_BYTES).await?;
        let (slab, slab_bytes) = blocks::find_slab(self.dir)?;
        let shuffled_blocks = Arc::new(ShuffledBlocks::shuffled(held));
        let warm_up = self.plan.round_time.min(Duration::from_millis(200));
        self.get_round(&store, &shuffled_blocks, 8, warm_up, &mut results.wrong).await?;
        for &depth in &self.plan.depths {
            let mut cell = self.cell(DeviceOperation::Get, depth);
            for round in 0..self.plan.rounds {
                // The order alternates, so that a change of the disk's speed favours neither system.
                for ours in [round % 2 == 0, round % 2 != 0] {
                    if ours {
                        let sample = self
                            .get_round(
                                &store,
                                &shuffled_blocks,
                                depth,
                                self.plan.round_time,
                                &mut results.wrong,
                            )
                            .await?;
                        cell.ours.push(sample);
                    } else if let Some(fio) = self.fio {
                        let work = FioWork::Read(self.plan.round_time);
                        let file_bytes = slab_bytes.min(self.plan.file_bytes);
                        let job = FioJob { file_bytes, ..self.job(&slab, depth, work) };
                        cell.fio.push(fio.run(job).await?);
                    }
                }
            }
            cell.print_rates();
            results.cells.push(cell);
        }
        store.close().await;
        Ok(())
    }

    /// Runs random gets, `depth` in flight, and drops each lease immediately. Each task does at least one
    /// get. Fails if a get did not read from NVMe.
    async fn get_round(
        &self,
        store: &Store,
        shuffled_blocks: &Arc<ShuffledBlocks>,
        depth: usize,
        time: Duration,
        wrong: &mut u64,
    ) -> anyhow::Result<TransferSample> {
        let before = store.stats().gets_nvme;
        let (clock, len) = (Stopwatch::start(), self.len);
        let ends = Instant::now() + time;
        let mut tasks = JoinSet::new();
        for _ in 0..depth {
            let (store, shuffled_blocks) = (store.clone(), Arc::clone(shuffled_blocks));
            tasks.spawn(async move {
                let (mut gets, mut wrong) = (0, 0);
                loop {
                    let block = shuffled_blocks.next_on_nvme(&store);
                    let GetOutcome::Hit(lease) = store.get(&block.id, blocks::deadline()).await? else {
                        anyhow::bail!("a stored block is missing");
                    };
                    ensure!(lease.tier() == Tier::Nvme, "a get did not read from NVMe");
                    wrong += u64::from(!block.matches_lease(len, &lease));
                    gets += 1;
                    if Instant::now() >= ends {
                        return Ok((gets, wrong));
                    }
                }
            });
        }
        let mut gets = 0;
        while let Some(done) = tasks.join_next().await {
            let done: (u64, u64) = done??;
            gets += done.0;
            *wrong += done.1;
        }
        let sample = clock.stop(gets * len as u64);
        let read = store.stats().gets_nvme - before;
        ensure!(read == gets, "{gets} gets caused {read} reads from NVMe");
        Ok(sample)
    }

    async fn measure_puts(&mut self, results: &mut DeviceResults) -> anyhow::Result<()> {
        // The prepared blocks take half of the arena, because the store may keep the other half for reads.
        let arena_bytes = self.plan.put_bytes * 2 + GET_ARENA_BYTES;
        let store = self.open(arena_bytes).await?;
        let time = self.plan.round_time;
        let groups = |depth| (DeviceOperation::Put, depth, depth, FioWork::WriteGroups(time));
        let mut kinds: Vec<_> = self.plan.depths.iter().copied().map(groups).collect();
        kinds.push((DeviceOperation::Stream, STREAM_IN_FLIGHT, STREAM_FIO_DEPTH, FioWork::Write(time)));
        for (operation, depth, fio_depth, work) in kinds {
            let mut cell = self.cell(operation, depth);
            for round in 0..self.plan.rounds {
                for ours in [round % 2 == 0, round % 2 != 0] {
                    if ours {
                        cell.ours.push(self.put_round(&store, depth).await?);
                    } else if let Some(fio) = self.fio {
                        cell.fio.push(fio.run(self.job(self.fio_file, fio_depth, work)).await?);
                    }
                }
            }
            cell.print_rates();
            results.cells.push(cell);
        }
        store.close().await;
        drop(store);
        let store = self.open(GET_ARENA_BYTES).await?;
        self.compare_all(&store, results).await?;
        store.close().await;
        Ok(())
    }

    /// Runs durable puts of new blocks, `depth` in flight, until the time is up or no prepared block is left.
    /// The slots are filled before the measurement, like fio's buffers. The measurement ends when the last
    /// block is durable.
    async fn put_round(&mut self, store: &Store, depth: usize) -> anyhow::Result<TransferSample> {
        let count = (self.plan.put_bytes / self.len as u64).max(1);
        let mut ready = Vec::new();
        for number in self.next..self.next + count {
            ready.push(blocks::prepare(store, number, self.len).await?);
        }
        self.next += count;
        let ready: Arc<Mutex<Vec<(NumberedBlock, SlotMut)>>> = Arc::new(Mutex::new(ready));
        let stored = Arc::new(AtomicU64::new(0));
        let clock = Stopwatch::start();
        let ends = Instant::now() + self.plan.round_time;
        let mut tasks = JoinSet::new();
        for _ in 0..depth {
            let (store, ready, stored) = (store.clone(), Arc::clone(&ready), Arc::clone(&stored));
            tasks.spawn(async move {
                loop {
                    let next = ready.lock().pop();
                    let Some((block, slot)) = next else { return anyhow::Ok(()) };
                    let put = store.put(block.id, slot, block.meta(), AckLevel::Durable, blocks::deadline());
                    let outcome = put.await.context("a durable put failed")?;
                    ensure!(!outcome.existed, "a new block existed already");
                    stored.fetch_add(1, Ordering::Relaxed);
                    if Instant::now() >= ends {
                        return Ok(());
                    }
                }
            });
        }
        while let Some(done) = tasks.join_next().await {
            done??;
        }
        Ok(clock.stop(stored.load(Ordering::Relaxed) * self.len as u64))
    }

    fn job<'a>(&self, file: &'a Path, depth: usize, work: FioWork) -> FioJob<'a> {
        FioJob { block_bytes: self.record_bytes, ..job(self.plan, file, depth, work) }
    }

    fn cell(&self, operation: DeviceOperation, depth: usize) -> DeviceCell {
        let (block_bytes, record_bytes) = (self.len, self.record_bytes);
        DeviceCell { operation, block_bytes, record_bytes, depth, ours: Vec::new(), fio: Vec::new() }
    }
}

fn job<'a>(plan: &DevicePlan, file: &'a Path, depth: usize, work: FioWork) -> FioJob<'a> {
    FioJob { file, file_bytes: plan.file_bytes, block_bytes: SECTOR_BYTES as u64, depth, work }
}

impl DeviceCell {
    /// Returns the measurements of Hearth and fio in pairs.
    pub(crate) fn pairs(&self) -> Vec<(TransferSample, TransferSample)> {
        self.ours.iter().copied().zip(self.fio.iter().copied()).collect()
    }

    /// Returns a name such as `get, 64 KiB`.
    fn kind(&self) -> String {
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
            DeviceOperation::Get | DeviceOperation::Put => format!("{}, depth {}", self.kind(), self.depth),
            DeviceOperation::Stream => self.kind(),
        }
    }

    fn print_rates(&self) {
        let rates = |samples: &[TransferSample]| {
            samples.iter().map(|sample| format!("{:.2}", sample.gb_per_s())).collect::<Vec<_>>().join(" ")
        };
        eprintln!("device: {}: {} GB/s, fio: {}", self.name(), rates(&self.ours), rates(&self.fio));
    }
}

/// Formats a block size with its unit.
fn format_size(bytes: usize) -> String {
    let mib = bytes as f64 / f64::from(1 << 20);
    if mib >= 1.0 { format!("{} MiB", (mib * 10.0).round() / 10.0) } else { format!("{} KiB", bytes >> 10) }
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
    async fn all_cells_are_measured_and_all_blocks_compared() {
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
        let cells: Vec<String> = results.cells.iter().map(DeviceCell::name).collect();
        assert_eq!(
            cells,
            [
                "get, 1 MiB, depth 1",
                "get, 1 MiB, depth 4",
                "durable put, 1 MiB, depth 1",
                "durable put, 1 MiB, depth 4",
                "durable put unbounded, 1 MiB"
            ]
        );
        for cell in &results.cells {
            assert_eq!((cell.ours.len(), cell.fio.len()), (1, 0));
            assert_eq!(cell.record_bytes, (1 << 20) + 4_096);
            assert!(cell.ours[0].bytes >= 1 << 20 && cell.ours[0].gb_per_s() > 0.0);
        }
        assert_eq!(results.wrong, 0);
        assert!(results.compared > 2 * 300, "{} blocks were compared", results.compared);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0, "temporary files are left");
    }
}
