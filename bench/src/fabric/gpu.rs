//! Throughput and CPU time for every path between a node and an engine's GPU cache pages.
//!
//! A *round* saves [`SEGMENTS`] segments, loads them again, and verifies their bytes. A path's rate is compared with
//! `cudaMemcpy` or a bare RDMA write. Its CPU time is compared with that of the *portable path*, which transfers blocks
//! between the node and buffers in host memory.
//!
//! In a *local load*, from a node on the same host, threads copy the blocks from shared memory to pinned memory. It is
//! therefore also compared with `memcpy` on the same number of threads.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, ensure};
use bytes::Bytes;
use clap::Args;
use hearth_fabric::{
    BlockBuf, Connection, ConnectionOptions, DeviceMemory, EngineBuf, GetItem, Gpu, GpuPath, PageRun,
    PagedCache, ProcessCounters, PutItem, PutStream, RING_BYTES_DEFAULT, ScatterList, TransferMemory,
    Transport, copy_thread_count, default_socket_dir, measure_rdma_writes, socket_path,
};
use hearth_fake_cuda::FakeCuda;
use hearth_harness::{ClusterOptions, NodeOptions, TestCluster};
use hearth_proto::{Incarnation, Urgency};
use hearth_workload::{Figure, Goal};

use super::transports::TestBlocks;
use super::{FabricResults, RATE_GOAL};
use crate::measure::{Stopwatch, TransferSample, percentile};

/// One rank's segment for Llama-70B: 80 layers with 16 pages of 8 KiB.
const LAYERS: usize = 80;
const SEGMENT_PAGES: usize = 16;
const PAGE_BYTES: usize = 8 << 10;
const SEGMENT_BYTES: usize = LAYERS * SEGMENT_PAGES * PAGE_BYTES;
/// Segments per round. They exceed the CPU caches, and fit in the RDMA ring.
const SEGMENTS: usize = 12;
const ROUND_BYTES: usize = SEGMENTS * SEGMENT_BYTES;
/// Timeout for a connection, and for all transfers in one round. It only stops a benchmark that hangs.
const TIMEOUT: Duration = Duration::from_secs(120);
/// CPU time goal for local loads, relative to `memcpy`.
const LOAD_CPU_GOAL: f64 = 1.25;
/// CPU time goal for local saves, relative to the portable path.
const SAVE_CPU_GOAL: f64 = 0.5;

#[derive(Debug, Args)]
pub(super) struct GpuArgs {
    /// The GPU of the part `gpu`.
    #[arg(long, default_value_t = 0, value_name = "ORDINAL")]
    gpu: u32,
    /// Address of the RDMA device that is nearest to that GPU, with a free port. Without it, RDMA is not measured.
    #[arg(long, value_name = "IP:PORT")]
    rdma_address: Option<SocketAddr>,
    /// The library `libhearth_fake_cuda.so`, in place of a GPU. Only bytes and CPU times are then reported.
    #[arg(long, value_name = "FILE")]
    fake_driver: Option<PathBuf>,
}

/// The two ends of the measured transfers: a paged cache on the GPU, and a node on this host.
struct GpuBench {
    gpu: Gpu,
    memory: TransferMemory,
    cache: DeviceMemory,
    /// The pages of each segment in `cache`.
    segments: Vec<ScatterList>,
    cluster: TestCluster,
    fake_cuda: Option<FakeCuda>,
    /// Buffers of the portable path, which PyTorch would copy to the GPU.
    host_buffers: Vec<BlockBuf>,
    wrong_blocks: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum GpuDirection {
    Load,
    Save,
}

/// The memory that a round saves from and loads into.
#[derive(Clone, Copy)]
enum RoundMemory {
    /// The pages of the cache on the GPU.
    Gpu,
    /// Buffers on the host, as on the portable path.
    Host,
}

/// One measurement of both directions.
struct LoadAndSave {
    load: TransferSample,
    save: TransferSample,
}

/// The samples of all rounds in one direction, of a path and of its peers.
#[derive(Default)]
struct PathSamples {
    /// The measured path, which reads and writes the pages on the GPU.
    direct: Vec<TransferSample>,
    portable: Vec<TransferSample>,
    /// A bare RDMA write, or `cudaMemcpy`.
    limit: Vec<TransferSample>,
    memcpy: Vec<TransferSample>,
}

/// Measures every path between a node and the GPU that `args` selects, and adds the measurements and the number of wrong
/// blocks to `results`.
///
/// A path that this host does not have is not an error. It gets a result without a value, which states the reason. If the GPU
/// cannot be opened, one such result stands for all paths.
pub(super) async fn measure(
    args: &GpuArgs,
    rounds: usize,
    results: &mut FabricResults,
) -> anyhow::Result<()> {
    let fake_cuda = args.fake_driver.as_deref().map(FakeCuda::install_from).transpose()?;
    if let Some(fake_cuda) = &fake_cuda {
        fake_cuda.use_native_kernel();
    }
    let gpu = match Gpu::open(args.gpu, RING_BYTES_DEFAULT) {
        Ok(gpu) => gpu,
        Err(error) => {
            results.figures.push(absent_path_figure("all paths", &error.to_string()));
            return Ok(());
        }
    };
    let mut bench = GpuBench::start(gpu, fake_cuda, args.rdma_address).await?;

    // The node is on this host, so the measurement of GPUDirect already is one of the path `loopback`.
    for path in GpuPath::ALL.into_iter().filter(|path| *path != GpuPath::Loopback) {
        // Both RDMA paths use the same kind of connection, which passes through host memory only if GPUDirect is off.
        if path == GpuPath::RdmaHost {
            bench.gpu.paths().disable_gpudirect("the benchmark measures the next path");
        }
        let connection = match bench.connect(path, args.rdma_address).await {
            Ok(connection) => connection,
            Err(error) => {
                results.figures.push(absent_path_figure(path.as_str(), &format!("{error:#}")));
                continue;
            }
        };
        let figures = bench.measure_path(path, &connection, args.rdma_address, rounds).await?;
        results.figures.extend(figures);
    }
    results.wrong_blocks += bench.wrong_blocks;
    Ok(())
}

/// Returns a result without a value, which reports why a path was not measured.
fn absent_path_figure(path: &str, reason: &str) -> Figure {
    Figure::new(format!("gpu, {path}"), "GB/s", None).with_absent_peer(path, reason)
}

impl GpuBench {
    /// Starts a node without a disk, and allocates a cache for the segments of one round.
    async fn start(
        gpu: Gpu,
        fake_cuda: Option<FakeCuda>,
        rdma_address: Option<SocketAddr>,
    ) -> anyhow::Result<Self> {
        let extra = match rdma_address {
            Some(address) => vec!["--insecure".into(), "--rdma-listen".into(), address.to_string()],
            None => Vec::new(),
        };
        let node = NodeOptions {
            host_capacity: "1GiB".into(),
            nvme_capacity: "0".into(),
            extra,
            ..NodeOptions::production()
        };
        let cluster =
            TestCluster::start(ClusterOptions { nodes: 1, node, ..ClusterOptions::default() }).await?;

        let memory = TransferMemory::new(2 * ROUND_BYTES);
        let cache = gpu.allocate(ROUND_BYTES)?;
        memory.attach(&gpu);
        memory.check_pinned()?;
        let segments = lay_out_segments(&cache)?;
        let host_buffers = vec![BlockBuf::with_capacity(SEGMENT_BYTES); SEGMENTS];
        Ok(Self { gpu, memory, cache, segments, cluster, fake_cuda, host_buffers, wrong_blocks: 0 })
    }

    /// Connects to the node with the transport that `path` uses. Fails if this host does not have the path, and the caller
    /// then reports the error as the reason why the path was not measured.
    async fn connect(&self, path: GpuPath, rdma_address: Option<SocketAddr>) -> anyhow::Result<Connection> {
        let options = ConnectionOptions { memory: self.memory.clone(), ..ConnectionOptions::default() };
        let address = format!("127.0.0.1:{}", self.cluster.nodes[0].data_port);
        let deadline = Instant::now() + TIMEOUT;
        let connection = match path {
            GpuPath::Shm => {
                let dir = default_socket_dir().context("this user has no folder for sockets")?;
                Connection::shm(&socket_path(&dir, &address), options, deadline).await?
            }
            GpuPath::Loopback | GpuPath::GpuDirect | GpuPath::RdmaHost => {
                let rdma_address = rdma_address.context("no --rdma-address")?;
                Connection::rdma(&rdma_address.to_string(), None, options, deadline).await?
            }
            GpuPath::Tcp => Connection::tcp(&address, options, deadline).await?,
        };

        if let Some(problem) = self.gpu.paths().gpudirect_problem()
            && path == GpuPath::GpuDirect
        {
            return Err(anyhow!("{problem}"));
        }
        Ok(connection)
    }

    /// Measures loads and saves through `path`, and returns their results. Each round also measures the baselines with which
    /// the path is compared: its physical limit, the portable path and `memcpy`.
    async fn measure_path(
        &mut self,
        path: GpuPath,
        connection: &Connection,
        rdma_address: Option<SocketAddr>,
        rounds: usize,
    ) -> anyhow::Result<Vec<Figure>> {
        let mut loads = PathSamples::default();
        let mut saves = PathSamples::default();
        for round in 0..=rounds {
            let direct = self.run_direct_round(path, connection).await?;
            let limit = match rdma_address {
                Some(address) if is_rdma(path) => measure_bare_rdma(address).await?,
                _ => self.measure_cuda_memcpy().await?,
            };
            let portable = self.run_round(connection, RoundMemory::Host).await?;
            let memcpy = self.measure_memcpy().await?;

            // The first round only touches all memory.
            if round == 0 {
                continue;
            }
            loads.direct.push(direct.load);
            loads.portable.push(portable.load);
            loads.limit.push(limit.load);
            loads.memcpy.push(memcpy);
            saves.direct.push(direct.save);
            saves.portable.push(portable.save);
            saves.limit.push(limit.save);
        }

        let mut figures = Vec::new();
        for (direction, samples) in [(GpuDirection::Load, loads), (GpuDirection::Save, saves)] {
            // The rates of a fake driver are not those of any GPU.
            if self.fake_cuda.is_none() {
                figures.push(samples.rate_figure(path, direction));
            }
            figures.push(samples.cpu_figure(path, direction));
        }
        Ok(figures)
    }

    /// Runs a round that saves from the pages on the GPU and loads into them. Fails if a loaded byte took another path
    /// than `path`, or if memory was registered during the round, because the samples would then not be those of the
    /// path.
    async fn run_direct_round(
        &mut self,
        path: GpuPath,
        connection: &Connection,
    ) -> anyhow::Result<LoadAndSave> {
        let registrations_before = ProcessCounters::read().registrations;
        let loaded_bytes_before = self.gpu.paths().loaded_bytes(path);
        let samples = self.run_round(connection, RoundMemory::Gpu).await?;

        let registrations = ProcessCounters::read().registrations - registrations_before;
        let loaded_bytes = self.gpu.paths().loaded_bytes(path) - loaded_bytes_before;
        ensure!(
            registrations == 0 && loaded_bytes == ROUND_BYTES as u64,
            "blocks took another path, or memory was registered"
        );
        Ok(samples)
    }

    /// Saves new segments from `memory` to the node, loads them back into `memory`, and returns the samples of both
    /// transfers. Afterwards verifies the loaded bytes, counts mismatches in `wrong_blocks`, and removes the segments
    /// from the node.
    async fn run_round(
        &mut self,
        connection: &Connection,
        memory: RoundMemory,
    ) -> anyhow::Result<LoadAndSave> {
        let blocks = TestBlocks::new(SEGMENTS, SEGMENT_BYTES);
        let deadline = Instant::now() + TIMEOUT;
        let payloads: Vec<Bytes> = blocks.payloads(0..SEGMENTS).into_iter().map(Bytes::from).collect();
        let content = cache_content(&payloads);
        self.cache.write(&content)?;

        let save = match memory {
            RoundMemory::Gpu => {
                self.measure_transfer(self.save_from_gpu(connection, &blocks, deadline)).await?
            }
            RoundMemory::Host => {
                self.measure_transfer(save_from_host(connection, &blocks, &payloads, deadline)).await?
            }
        };

        // With the saved bytes still in the cache, a load that writes nothing would pass the verification.
        self.cache.write(&vec![0; ROUND_BYTES])?;
        let mut gpu_buffers = Vec::new();
        for segment in &self.segments {
            gpu_buffers.push(EngineBuf::on_gpu(&self.gpu, segment.clone())?);
        }
        let buffers = match memory {
            RoundMemory::Gpu => gpu_buffers.iter().map(BlockBuf::of_engine).collect(),
            RoundMemory::Host => std::mem::take(&mut self.host_buffers),
        };
        let mut received = Vec::new();
        let load = self
            .measure_transfer(load_segments(connection, &blocks, buffers, deadline, &mut received))
            .await?;

        match memory {
            RoundMemory::Gpu => {
                let mut loaded = vec![0; ROUND_BYTES];
                self.cache.read(&mut loaded)?;
                if loaded != content {
                    self.wrong_blocks += 1;
                }
            }
            RoundMemory::Host => {
                for (number, buffer) in received {
                    if buffer.as_slice() != payloads[number] {
                        self.wrong_blocks += 1;
                    }
                    self.host_buffers.push(buffer);
                }
            }
        }

        let keys = (0..SEGMENTS).map(|number| blocks.key(number)).collect();
        let removed = connection.remove(keys, deadline).await;
        removed.map_err(|status| anyhow!("the segments were not removed: {status:?}"))?;
        Ok(LoadAndSave { load, save })
    }

    /// Saves all segments from the GPU: starts their copies into staging memory, and puts each segment as soon as its
    /// copy is complete. Returns when the node has stored all of them.
    async fn save_from_gpu(
        &self,
        connection: &Connection,
        blocks: &TestBlocks,
        deadline: Instant,
    ) -> anyhow::Result<()> {
        let mut copies = Vec::new();
        for segment in &self.segments {
            let staging = self.memory.staging_buf(SEGMENT_BYTES).context("no staging memory")?;
            copies.push((segment.clone(), staging));
        }
        let snapshots = self.gpu.snapshot(copies)?;

        let mut puts = Vec::new();
        for (number, snapshot) in snapshots.into_iter().enumerate() {
            let (payload, crc32) = snapshot.into_payload().await?;
            let item = PutItem { crc32: Some(crc32), ..PutItem::new(blocks.key(number), payload) };
            puts.push(connection.put(vec![item], deadline));
        }
        wait_for_puts(puts).await
    }

    /// Measures the physical limit of the paths without RDMA: one `cudaMemcpy` of a round's bytes from pinned memory to
    /// the GPU as the load, and one in the opposite direction as the save.
    async fn measure_cuda_memcpy(&self) -> anyhow::Result<LoadAndSave> {
        let mut pinned = self.memory.staging_buf(ROUND_BYTES).context("no staging memory")?;
        let load = self.measure_transfer(async { Ok(self.cache.write(pinned.as_ref())?) }).await?;
        let save = self.measure_transfer(async { Ok(self.cache.read(pinned.as_mut())?) }).await?;
        Ok(LoadAndSave { load, save })
    }

    /// Measures the baseline for local loads: a `memcpy` of one round's bytes into pinned memory, divided among the
    /// same number of threads that a local load uses.
    async fn measure_memcpy(&self) -> anyhow::Result<TransferSample> {
        let source = vec![7; ROUND_BYTES];
        let mut pinned = self.memory.staging_buf(ROUND_BYTES).context("no staging memory")?;
        let share_bytes = ROUND_BYTES.div_ceil(copy_thread_count());
        self.measure_transfer(async {
            std::thread::scope(|scope| {
                for (to, from) in pinned.as_mut().chunks_mut(share_bytes).zip(source.chunks(share_bytes)) {
                    scope.spawn(|| to.copy_from_slice(from));
                }
            });
            Ok(())
        })
        .await
    }

    /// Awaits the transfer of one round's bytes, and returns its duration and CPU time.
    ///
    /// The CPU time includes this process and the node's data threads. It excludes the fake driver, which does a GPU's
    /// work.
    async fn measure_transfer(
        &self,
        transfer: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<TransferSample> {
        let node_process_id = self.cluster.nodes[0].process_id().context("the node has ended")?;
        let node_cpu_before = data_threads_time(node_process_id)?;
        let driver_cpu_before = self.fake_driver_cpu_time();

        let clock = Stopwatch::start();
        transfer.await?;
        let sample = clock.stop(ROUND_BYTES as u64);

        let node_cpu_after = data_threads_time(node_process_id)?;
        let driver_cpu_after = self.fake_driver_cpu_time();
        // This is `sample.cpu + (node after - node before) - (driver after - driver before)`. The subtractions come last,
        // because a duration cannot be negative.
        let added = sample.cpu + node_cpu_after + driver_cpu_before;
        let cpu = added.saturating_sub(node_cpu_before + driver_cpu_after);
        Ok(TransferSample { cpu, ..sample })
    }

    /// Returns the CPU time that the fake driver has used so far, or zero with a real GPU.
    fn fake_driver_cpu_time(&self) -> Duration {
        self.fake_cuda.as_ref().map_or(Duration::ZERO, FakeCuda::cpu_time)
    }
}

impl PathSamples {
    /// Returns the path's median rate, compared with its physical limit. Only loads have a goal, except those over TCP.
    fn rate_figure(&self, path: GpuPath, direction: GpuDirection) -> Figure {
        let limit_rate = median_gb_per_s(&self.limit);
        let memcpy_rate = median_gb_per_s(&self.memcpy);
        let is_load = direction == GpuDirection::Load;

        let mut figure = Figure::new(figure_name(path, direction), "GB/s", median_gb_per_s(&self.direct));
        if is_rdma(path) {
            figure = figure.with_peer("bare RDMA write", limit_rate);
        } else if path == GpuPath::Shm && is_load && memcpy_rate < limit_rate {
            // A local load is a copy by the CPUs and a copy to the GPU, so the slower of them is its limit.
            figure = figure.with_peer("memcpy", memcpy_rate);
        } else {
            figure = figure.with_peer("cudaMemcpy", limit_rate);
        }
        if is_load && path != GpuPath::Tcp {
            figure = figure.with_goal(Goal::RatioAtLeast(RATE_GOAL));
        }
        figure
    }

    /// Returns the path's median CPU time. A load through shared memory is compared with `memcpy`, and every other transfer
    /// with the portable path.
    fn cpu_figure(&self, path: GpuPath, direction: GpuDirection) -> Figure {
        let figure =
            Figure::new(figure_name(path, direction), "CPU ms per GB", median_cpu_ms_per_gb(&self.direct));
        let portable_cost = median_cpu_ms_per_gb(&self.portable);
        match (path, direction) {
            (GpuPath::Shm, GpuDirection::Load) => {
                let memcpy_cost = median_cpu_ms_per_gb(&self.memcpy);
                figure.with_peer("memcpy", memcpy_cost).with_goal(Goal::RatioAtMost(LOAD_CPU_GOAL))
            }
            (GpuPath::Shm, GpuDirection::Save) => {
                figure.with_peer("portable path", portable_cost).with_goal(Goal::RatioAtMost(SAVE_CPU_GOAL))
            }
            _ => figure.with_peer("portable path", portable_cost),
        }
    }
}

fn figure_name(path: GpuPath, direction: GpuDirection) -> String {
    let verb = match direction {
        GpuDirection::Load => "load",
        GpuDirection::Save => "save",
    };
    format!("gpu, {verb} by {}", path.as_str())
}

/// Returns the median rate, or NaN without samples.
fn median_gb_per_s(samples: &[TransferSample]) -> f64 {
    let rates: Vec<f64> = samples.iter().map(TransferSample::gb_per_s).collect();
    percentile(&rates, 0.5).unwrap_or(f64::NAN)
}

/// Returns the median CPU time, or NaN without samples.
fn median_cpu_ms_per_gb(samples: &[TransferSample]) -> f64 {
    let costs: Vec<f64> = samples.iter().map(TransferSample::cpu_s_per_gb).collect();
    1_000.0 * percentile(&costs, 0.5).unwrap_or(f64::NAN)
}

fn is_rdma(path: GpuPath) -> bool {
    matches!(path, GpuPath::GpuDirect | GpuPath::RdmaHost)
}

/// Saves `payloads` as the portable path does: computes the checksum of each payload on the CPU, and puts it. Returns
/// when the node has stored all of them.
async fn save_from_host(
    connection: &Connection,
    blocks: &TestBlocks,
    payloads: &[Bytes],
    deadline: Instant,
) -> anyhow::Result<()> {
    let mut puts = Vec::new();
    for (number, payload) in payloads.iter().enumerate() {
        let crc32 = crc32fast::hash(payload);
        let item = PutItem { crc32: Some(crc32), ..PutItem::new(blocks.key(number), payload.clone()) };
        puts.push(connection.put(vec![item], deadline));
    }
    wait_for_puts(puts).await
}

/// Waits until the node has responded to all `puts`, each of which has one segment. Fails if a segment was not stored.
async fn wait_for_puts(puts: Vec<PutStream>) -> anyhow::Result<()> {
    for mut put in puts {
        let answer = put.next().await.context("no answer")?;
        answer.result.map_err(|status| anyhow!("a save failed: {status:?}"))?;
    }
    Ok(())
}

/// Gets segment `n` of `blocks` into `buffers[n]`, and fails if a segment is missing. Appends each filled buffer to
/// `received` with the number of its segment, so that the caller can verify the bytes outside the measured time.
async fn load_segments(
    connection: &Connection,
    blocks: &TestBlocks,
    buffers: Vec<BlockBuf>,
    deadline: Instant,
    received: &mut Vec<(usize, BlockBuf)>,
) -> anyhow::Result<()> {
    let mut items: Vec<GetItem> = buffers
        .into_iter()
        .enumerate()
        .map(|(number, buffer)| GetItem { key: blocks.key(number), buffer })
        .collect();
    connection.reserve(&mut items).await;
    let mut answers = connection.get(items, Incarnation(0), Urgency::Normal, deadline);
    while let Some(answer) = answers.next().await {
        answer.result.map_err(|status| anyhow!("a load failed: {status:?}"))?;
        received.push((answer.index as usize, answer.buffer));
    }
    Ok(())
}

/// Measures the physical limit of the RDMA paths: bare RDMA writes of one round's bytes. Returns this one sample as both
/// the load and the save.
async fn measure_bare_rdma(node_address: SocketAddr) -> anyhow::Result<LoadAndSave> {
    // The node already listens on its port, so the measurement uses the next one.
    let mut address = node_address;
    address.set_port(node_address.port().wrapping_add(1));
    let elapsed = measure_rdma_writes(address, SEGMENT_BYTES, SEGMENTS).await?;
    let sample = TransferSample { bytes: ROUND_BYTES as u64, elapsed, ..TransferSample::default() };
    Ok(LoadAndSave { load: sample, save: sample })
}

/// Divides `cache` into [`SEGMENTS`] segments, and returns each segment's page list.
///
/// The layers follow each other in `cache`. Within a layer, the segments are interleaved page by page, so that no two pages
/// of a segment are adjacent.
fn lay_out_segments(cache: &DeviceMemory) -> anyhow::Result<Vec<ScatterList>> {
    let layer_bytes = ROUND_BYTES / LAYERS;
    let mut runs = Vec::new();
    for layer in 0..LAYERS {
        let offset = layer * layer_bytes;
        runs.push(PageRun { allocation: 0, column: 0, offset, stride: PAGE_BYTES, len: PAGE_BYTES });
    }
    let paged_cache = PagedCache::new(vec![cache.clone()], runs, 1, None)?;

    let mut segments = Vec::new();
    for first_page in 0..SEGMENTS as u32 {
        let pages: Vec<u32> = (first_page..).step_by(SEGMENTS).take(SEGMENT_PAGES).collect();
        segments.push(paged_cache.block(&pages)?);
    }
    Ok(segments)
}

/// Returns the bytes that the cache on the GPU has when it holds the payloads `segments` in the pages that
/// [`lay_out_segments`] assigns to them. A round writes these bytes before its save, and expects them after its load.
fn cache_content(segments: &[Bytes]) -> Vec<u8> {
    let mut content = Vec::with_capacity(ROUND_BYTES);
    for layer in 0..LAYERS {
        for page in 0..SEGMENT_PAGES {
            // A segment has all layers of its first page, then all layers of the second one, and so on.
            let start = (page * LAYERS + layer) * PAGE_BYTES;
            for segment in segments {
                content.extend_from_slice(&segment[start..start + PAGE_BYTES]);
            }
        }
    }
    content
}

/// Returns the CPU time of a node's threads that transfer blocks. The other threads are left out, because they also
/// work while the node is idle.
fn data_threads_time(process_id: u32) -> anyhow::Result<Duration> {
    let mut total_ns = 0;
    for thread in std::fs::read_dir(format!("/proc/{process_id}/task"))?.flatten() {
        // A thread may end while its files are read.
        let name = std::fs::read_to_string(thread.path().join("comm")).unwrap_or_default();
        if !name.starts_with("hearth-data") {
            continue;
        }
        let schedstat = std::fs::read_to_string(thread.path().join("schedstat")).unwrap_or_default();
        // The first field is the time on a processor.
        let running_ns = schedstat.split(' ').next().unwrap_or_default();
        total_ns += running_ns.parse::<u64>().unwrap_or(0);
    }
    Ok(Duration::from_nanos(total_ns))
}
