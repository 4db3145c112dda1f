//! Every path between a node and the pages of an engine's cache on a GPU. Each is checked for the right bytes. Its rate is
//! compared with `cudaMemcpy` or a bare RDMA write, and its CPU time with that of the portable path, on which a CPU copies.
//! CPUs also copy a local load, which is therefore compared with `memcpy` by as many threads.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, ensure};
use bytes::Bytes;
use clap::Args;
use hearth_fabric::{
    BlockBuf, Connection, ConnectionOptions, DeviceMemory, EngineBuf, GetItem, Gpu, GpuPath, PageRun,
    PagedCache, ProcessCounters, PutItem, RING_BYTES_DEFAULT, ScatterList, TransferMemory, Transport,
    copy_thread_count, default_socket_dir, measure_rdma_writes, socket_path,
};
use hearth_fake_cuda::FakeCuda;
use hearth_proto::{Incarnation, Urgency};
use hearth_tests::{ClusterOptions, NodeOptions, TestCluster};
use hearth_workload::{Figure, Goal};

use super::transports::TestBlocks;
use crate::measure::{Stopwatch, TransferSample, percentile};

/// A segment of one rank of Llama-70B: 80 layers with 16 pages of 8 KiB.
const LAYERS: usize = 80;
const SEGMENT_PAGES: usize = 16;
const PAGE_BYTES: usize = 8 << 10;
const SEGMENT_BYTES: usize = LAYERS * SEGMENT_PAGES * PAGE_BYTES;
/// Segments of one round. They exceed the caches of the processor, and fit into the ring for RDMA.
const SEGMENTS: usize = 12;
const ROUND_BYTES: usize = SEGMENTS * SEGMENT_BYTES;
const TIMEOUT: Duration = Duration::from_secs(120);
/// Goal for the rate of a path, as a share of the physical limit.
const RATE_GOAL: f64 = 0.8;
/// Goal for the CPU time of local loads, relative to that of `memcpy`.
const LOAD_CPU_GOAL: f64 = 1.25;
/// Goal for the CPU time of local saves, as a share of that of the portable path.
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

/// A cache on the GPU, and a node.
struct GpuBench {
    gpu: Gpu,
    memory: TransferMemory,
    cache: DeviceMemory,
    segments: Vec<ScatterList>,
    cluster: TestCluster,
    fake_cuda: Option<FakeCuda>,
    /// Buffers of the portable path, which PyTorch would copy to the GPU.
    host_buffers: Vec<BlockBuf>,
    round_count: u64,
    wrong: u64,
}

/// Measures one GPU. Returns the figures and the number of wrong blocks. Without a GPU, the only figure has the reason.
pub(super) async fn measure(args: &GpuArgs, rounds: usize) -> anyhow::Result<(Vec<Figure>, u64)> {
    let fake_cuda = args.fake_driver.as_deref().map(FakeCuda::install_from).transpose()?;
    fake_cuda.iter().for_each(FakeCuda::use_native_kernel);
    let absent =
        |path: &str, why: &str| Figure::new(format!("gpu, {path}"), "GB/s", None).with_absent_peer(path, why);
    let mut bench = match Gpu::open(args.gpu, RING_BYTES_DEFAULT) {
        Ok(gpu) => GpuBench::start(gpu, fake_cuda, args.rdma_address).await?,
        Err(why) => return Ok((vec![absent("all paths", &why.to_string())], 0)),
    };
    let mut figures = Vec::new();
    // The node is on this host, so GPUDirect also stands for `loopback`.
    for path in GpuPath::ALL.into_iter().filter(|path| *path != GpuPath::Loopback) {
        if path == GpuPath::RdmaHost {
            bench.gpu.paths().disable_gpudirect("the benchmark measures the next path");
        }
        let connection = match bench.connect(path, args.rdma_address).await {
            Ok(connection) => connection,
            Err(why) => {
                figures.push(absent(path.as_str(), &format!("{why:#}")));
                continue;
            }
        };
        figures.extend(bench.measure_path(path, &connection, args.rdma_address, rounds).await?);
    }
    Ok((figures, bench.wrong))
}

impl GpuBench {
    async fn start(gpu: Gpu, fake_cuda: Option<FakeCuda>, rdma: Option<SocketAddr>) -> anyhow::Result<Self> {
        let rdma = rdma.map(|address| ["--rdma-trusted".into(), "--rdma-listen".into(), address.to_string()]);
        let extra = rdma.into_iter().flatten().collect();
        let node = NodeOptions {
            host_capacity: "1GiB".into(),
            nvme_capacity: "0".into(),
            extra,
            ..NodeOptions::default()
        };
        let cluster =
            TestCluster::start(ClusterOptions { nodes: 1, node, ..ClusterOptions::default() }).await?;
        let (memory, cache) = (TransferMemory::new(2 * ROUND_BYTES), gpu.allocate(ROUND_BYTES)?);
        memory.attach(&gpu);
        memory.check_pinned()?;
        let layer_bytes = ROUND_BYTES / LAYERS;
        let run = |layer| PageRun {
            allocation: 0,
            column: 0,
            offset: layer * layer_bytes,
            stride: PAGE_BYTES,
            len: PAGE_BYTES,
        };
        let pages = PagedCache::new(vec![cache.clone()], (0..LAYERS).map(run).collect(), 1, None)?;
        let segment =
            |first| pages.block(&(first..).step_by(SEGMENTS).take(SEGMENT_PAGES).collect::<Vec<_>>());
        let segments = (0..SEGMENTS as u32).map(segment).collect::<Result<_, _>>()?;
        let host_buffers = vec![BlockBuf::with_capacity(SEGMENT_BYTES); SEGMENTS];
        Ok(Self { gpu, memory, cache, segments, cluster, fake_cuda, host_buffers, round_count: 0, wrong: 0 })
    }

    async fn connect(&self, path: GpuPath, rdma: Option<SocketAddr>) -> anyhow::Result<Connection> {
        let options = ConnectionOptions { memory: self.memory.clone(), ..ConnectionOptions::default() };
        let (address, deadline) =
            (format!("127.0.0.1:{}", self.cluster.nodes[0].data_port), Instant::now() + TIMEOUT);
        let connection = match path {
            GpuPath::Shm => {
                let dir = default_socket_dir().context("this user has no folder for sockets")?;
                Connection::shm(&socket_path(&dir, &address), options, deadline).await?
            }
            GpuPath::Loopback | GpuPath::GpuDirect | GpuPath::RdmaHost => {
                Connection::rdma(&rdma.context("no --rdma-address")?.to_string(), None, options, deadline)
                    .await?
            }
            GpuPath::Tcp => Connection::tcp(&address, options, deadline).await?,
        };
        if let Some(problem) = self.gpu.paths().gpudirect_problem().filter(|_| path == GpuPath::GpuDirect) {
            return Err(anyhow!("{problem}"));
        }
        Ok(connection)
    }

    async fn measure_path(
        &mut self,
        path: GpuPath,
        connection: &Connection,
        rdma: Option<SocketAddr>,
        rounds: usize,
    ) -> anyhow::Result<Vec<Figure>> {
        let mut samples = Vec::new();
        let is_rdma = matches!(path, GpuPath::GpuDirect | GpuPath::RdmaHost);
        // The first round touches all memory.
        for _ in 0..=rounds {
            let before = (ProcessCounters::read().registrations, self.gpu.paths().loaded_bytes(path));
            let direct = self.run_round(connection, true).await?;
            let after = (ProcessCounters::read().registrations, self.gpu.paths().loaded_bytes(path));
            ensure!(
                after == (before.0, before.1 + ROUND_BYTES as u64),
                "blocks took another path, or memory was registered"
            );
            let limits = self.measure_limits(rdma.filter(|_| is_rdma)).await?;
            let portable = self.run_round(connection, false).await?;
            samples.push([direct, portable, limits, [self.measure_memcpy().await?; 2]]);
        }
        let median = |side: usize, direction: usize, value: fn(&TransferSample) -> f64| {
            let values: Vec<f64> = samples[1..].iter().map(|sides| value(&sides[side][direction])).collect();
            percentile(&values, 0.5).unwrap_or(f64::NAN)
        };
        let mut figures = Vec::new();
        for (direction, verb) in ["load", "save"].into_iter().enumerate() {
            let name = format!("gpu, {verb} by {}", path.as_str());
            let is_local_load = path == GpuPath::Shm && direction == 0;
            let [rate, limit, memcpy_rate] =
                [0, 2, 3].map(|side| median(side, direction, TransferSample::gb_per_s));
            let rate = Figure::new(&name, "GB/s", rate);
            let rate = if is_rdma {
                rate.with_peer("bare RDMA write", limit)
            } else if is_local_load && memcpy_rate < limit {
                rate.with_peer("memcpy", memcpy_rate)
            } else {
                rate.with_peer("cudaMemcpy", limit)
            };
            let has_goal = direction == 0 && path != GpuPath::Tcp;
            let rate = if has_goal { rate.with_goal(Goal::RatioAtLeast(RATE_GOAL)) } else { rate };
            figures.extend(self.fake_cuda.is_none().then_some(rate));
            let [cost, portable, memcpy_cost] =
                [0, 1, 3].map(|side| 1_000.0 * median(side, direction, TransferSample::cpu_s_per_gb));
            let cost = Figure::new(name, "CPU ms per GB", cost);
            figures.push(if is_local_load {
                cost.with_peer("memcpy", memcpy_cost).with_goal(Goal::RatioAtMost(LOAD_CPU_GOAL))
            } else if path == GpuPath::Shm {
                cost.with_peer("portable path", portable).with_goal(Goal::RatioAtMost(SAVE_CPU_GOAL))
            } else {
                cost.with_peer("portable path", portable)
            });
        }
        Ok(figures)
    }

    /// Saves new segments from the GPU or from the host, loads them again, and verifies them. Returns the load and the save.
    async fn run_round(
        &mut self,
        connection: &Connection,
        is_direct: bool,
    ) -> anyhow::Result<[TransferSample; 2]> {
        self.round_count += 1;
        let (blocks, deadline) =
            (TestBlocks::new(900 + self.round_count, SEGMENTS, SEGMENT_BYTES), Instant::now() + TIMEOUT);
        let payloads: Vec<Bytes> = blocks.payloads(0..SEGMENTS).into_iter().map(Bytes::from).collect();
        let content = cache_content(&payloads);
        self.cache.write(&content)?;
        let item = |number, (payload, crc32)| PutItem {
            crc32: Some(crc32),
            ..PutItem::new(blocks.key(number), payload)
        };
        let save = self.time(async {
            let mut puts = Vec::new();
            if is_direct {
                let staged =
                    |list: &ScatterList| Some((list.clone(), self.memory.staging_buf(SEGMENT_BYTES)?));
                let staged =
                    self.segments.iter().map(staged).collect::<Option<_>>().context("no staging memory")?;
                for (number, snapshot) in self.gpu.snapshot(staged)?.into_iter().enumerate() {
                    puts.push(connection.put(vec![item(number, snapshot.into_payload().await?)], deadline));
                }
            } else {
                let put = |(number, payload): (usize, &Bytes)| {
                    vec![item(number, (payload.clone(), crc32fast::hash(payload)))]
                };
                puts.extend(payloads.iter().enumerate().map(|block| connection.put(put(block), deadline)));
            }
            for mut put in puts {
                put.next()
                    .await
                    .context("no answer")?
                    .result
                    .map_err(|status| anyhow!("a save failed: {status:?}"))?;
            }
            Ok(())
        });
        let save = save.await?;
        self.cache.write(&vec![0; ROUND_BYTES])?;
        let pages = self
            .segments
            .iter()
            .map(|list| EngineBuf::on_gpu(&self.gpu, list.clone()))
            .collect::<Result<Vec<_>, _>>()?;
        let buffers = if is_direct {
            pages.iter().map(BlockBuf::of_engine).collect()
        } else {
            std::mem::take(&mut self.host_buffers)
        };
        let mut received = Vec::new();
        let load = self.time(async {
            let mut items: Vec<_> = (0..)
                .zip(buffers)
                .map(|(number, buffer)| GetItem { key: blocks.key(number), buffer })
                .collect();
            connection.reserve(&mut items).await;
            let mut answers = connection.get(items, Incarnation(0), Urgency::Normal, deadline);
            while let Some(answer) = answers.next().await {
                answer.result.map_err(|status| anyhow!("a load failed: {status:?}"))?;
                received.push((answer.index as usize, answer.buffer));
            }
            Ok(())
        });
        let load = load.await?;
        if is_direct {
            let mut loaded = vec![0; ROUND_BYTES];
            self.cache.read(&mut loaded)?;
            self.wrong += u64::from(loaded != content);
        } else {
            self.wrong +=
                received.iter().filter(|(number, buffer)| buffer.as_slice() != payloads[*number]).count()
                    as u64;
            self.host_buffers = received.into_iter().map(|(_, buffer)| buffer).collect();
        }
        let removed =
            connection.remove((0..SEGMENTS).map(|number| blocks.key(number)).collect(), deadline).await;
        removed.map_err(|status| anyhow!("the segments were not removed: {status:?}"))?;
        Ok([load, save])
    }

    /// Measures the physical limit of loads and of saves: a bare RDMA write, or else one copy of pinned memory.
    async fn measure_limits(&self, rdma: Option<SocketAddr>) -> anyhow::Result<[TransferSample; 2]> {
        if let Some(mut address) = rdma {
            address.set_port(address.port().wrapping_add(1));
            let elapsed = measure_rdma_writes(address, SEGMENT_BYTES, SEGMENTS).await?;
            return Ok(
                [TransferSample { bytes: ROUND_BYTES as u64, elapsed, ..TransferSample::default() }; 2]
            );
        }
        let mut pinned = self.memory.staging_buf(ROUND_BYTES).context("no staging memory")?;
        let load = self.time(async { Ok(self.cache.write(pinned.as_ref())?) }).await?;
        Ok([load, self.time(async { Ok(self.cache.read(pinned.as_mut())?) }).await?])
    }

    /// Measures a plain copy of a round into pinned memory, by as many threads as copy a local load.
    async fn measure_memcpy(&self) -> anyhow::Result<TransferSample> {
        let source = vec![7; ROUND_BYTES];
        let mut pinned = self.memory.staging_buf(ROUND_BYTES).context("no staging memory")?;
        let share_bytes = ROUND_BYTES.div_ceil(copy_thread_count());
        self.time(async {
            std::thread::scope(|scope| {
                for (to, from) in pinned.as_mut().chunks_mut(share_bytes).zip(source.chunks(share_bytes)) {
                    scope.spawn(|| to.copy_from_slice(from));
                }
            });
            Ok(())
        })
        .await
    }

    /// Measures the transfer of a round. The CPU time is that of this process without the fake driver, and of the node's
    /// threads for blocks.
    async fn time(
        &self,
        transfer: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<TransferSample> {
        let node = self.cluster.nodes[0].process_id().context("the node has ended")?;
        let driver_time = || self.fake_cuda.as_ref().map_or(Duration::ZERO, FakeCuda::cpu_time);
        let (before, clock) = ((data_threads_time(node)?, driver_time()), Stopwatch::start());
        transfer.await?;
        let sample = clock.stop(ROUND_BYTES as u64);
        let cpu = (sample.cpu + data_threads_time(node)? + before.1).saturating_sub(before.0 + driver_time());
        Ok(TransferSample { cpu, ..sample })
    }
}

/// Returns the bytes of a cache that holds the segments, in which the pages of each layer take turns between them.
fn cache_content(segments: &[Bytes]) -> Vec<u8> {
    let mut content = Vec::with_capacity(ROUND_BYTES);
    for start in
        (0..LAYERS).flat_map(|layer| (0..SEGMENT_PAGES).map(move |page| (page * LAYERS + layer) * PAGE_BYTES))
    {
        segments.iter().for_each(|segment| content.extend_from_slice(&segment[start..start + PAGE_BYTES]));
    }
    content
}

/// Returns the CPU time of a node's threads that transfer blocks. Its other threads also work while the node is idle.
fn data_threads_time(process_id: u32) -> anyhow::Result<Duration> {
    let mut nanoseconds = 0;
    for thread in std::fs::read_dir(format!("/proc/{process_id}/task"))?.flatten() {
        let read = |name| std::fs::read_to_string(thread.path().join(name)).unwrap_or_default();
        if read("comm").starts_with("hearth-data") {
            nanoseconds +=
                read("schedstat").split(' ').next().and_then(|time| time.parse().ok()).unwrap_or(0);
        }
    }
    Ok(Duration::from_nanos(nanoseconds))
}
