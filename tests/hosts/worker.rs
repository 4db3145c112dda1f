//! A worker of an engine on a fake host: this program, started again with a test that serves commands.
//!
//! Each line of its input is the seed of a chain. The worker loads that chain into its GPU, verifies the bytes, and prints
//! a [`LoadReport`]. The line `probe` runs the self-test of RDMA instead.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use hearth_client::{
    BlockBuf, Client, ClientConfig, DeviceMemory, EngineBuf, GetOptions, GetResult, Gpu, GpuPath, GpuProbe,
    PageRun, PagedCache, ProcessCounters, ScatterList, TLS_DIR_VARIABLE, Tls, TransportKind,
};
use hearth_fake_cuda::FakeCuda;
use hearth_fake_host::FakeHost;
use hearth_harness::blocks::{blocks, chain};
use hearth_harness::{TIMEOUT, TestCluster};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};

pub(crate) const BLOCK_BYTES: usize = 64 << 10;
/// Blocks of each chain.
pub(crate) const BLOCKS: usize = 4;

/// With this variable, a worker closes idle RDMA connections after a second.
pub(crate) const SHORT_IDLE_VARIABLE: &str = "HEARTH_TEST_SHORT_IDLE";
/// The size of the blocks that a worker loads, if it is not [`BLOCK_BYTES`].
pub(crate) const BLOCK_BYTES_VARIABLE: &str = "HEARTH_TEST_BLOCK_BYTES";
/// The folder with the socket of the node. Without this variable, a worker does not use shared memory.
pub(crate) const LOCAL_NODE_VARIABLE: &str = "HEARTH_TEST_LOCAL_NODE";

const SEED_VARIABLE: &str = "HEARTH_TEST_SEED_NODE";
const GPU_VARIABLE: &str = "HEARTH_TEST_GPU";
const REPORT_PREFIX: &str = "report: ";
const PROBE_COMMAND: &str = "probe";

/// The outcome of one load.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct LoadReport {
    pub(crate) hits: usize,
    /// The bytes by the name of their path, without the paths that were not used.
    pub(crate) bytes_by_path: BTreeMap<String, u64>,
    /// The bytes that a CPU of the worker has copied or checksummed.
    pub(crate) cpu_bytes: u64,
    pub(crate) gpudirect_problem: Option<String>,
}

/// A worker's process, which is killed when this is dropped.
pub(crate) struct Worker {
    process: Child,
    output: Lines<BufReader<ChildStdout>>,
    log_path: PathBuf,
}

impl Worker {
    /// Starts a worker for the GPU with this number of the driver, with additional environment variables.
    pub(crate) fn start(
        host: &FakeHost,
        gpu: usize,
        cluster: &TestCluster,
        variables: &[(&str, &str)],
    ) -> Self {
        Self::start_at(host, gpu, &cluster.seeds(0)[0], variables)
    }

    /// Starts a worker like [`Self::start`], for the node with the gRPC address `seed`.
    pub(crate) fn start_at(host: &FakeHost, gpu: usize, seed: &str, variables: &[(&str, &str)]) -> Self {
        let log_path = host.root().join(format!("gpu-{gpu}.log"));
        let mut process = Command::new(std::env::current_exe().expect("a test has a file"))
            .args(["worker::serves_loads", "--exact", "--ignored", "--nocapture"])
            .envs(host.environment())
            .envs(variables.iter().copied())
            .env(SEED_VARIABLE, seed)
            .env(GPU_VARIABLE, gpu.to_string())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(std::fs::File::create(&log_path).expect("the folder is writable"))
            .kill_on_drop(true)
            .spawn()
            .expect("this program can be started again");
        let output = BufReader::new(process.stdout.take().expect("the output is piped")).lines();
        Self { process, output, log_path }
    }

    pub(crate) fn process_id(&self) -> u32 {
        self.process.id().expect("the worker runs")
    }

    /// Loads the chain with this seed, all of whose blocks must be hits.
    pub(crate) async fn load(&mut self, seed: u64) -> LoadReport {
        let report = self.try_load(seed).await;
        assert_eq!(report.hits, BLOCKS, "{}", self.log());
        report
    }

    /// Loads the chain with this seed, which may have misses.
    pub(crate) async fn try_load(&mut self, seed: u64) -> LoadReport {
        self.call(&seed.to_string()).await
    }

    /// Runs the self-test of RDMA. Returns the name of the path, or the error.
    pub(crate) async fn probe(&mut self) -> Result<String, String> {
        self.call(PROBE_COMMAND).await
    }

    async fn call<R: DeserializeOwned>(&mut self, command: &str) -> R {
        let input = self.process.stdin.as_mut().expect("the input is piped");
        // The end of a worker is reported below, with its log.
        let _has_ended = input.write_all(format!("{command}\n").as_bytes()).await;
        while let Some(line) = self.output.next_line().await.expect("the output is text") {
            if let Some((_, report)) = line.split_once(REPORT_PREFIX) {
                return serde_json::from_str(report).expect("the line is a report");
            }
        }
        panic!("the worker has ended:\n{}", self.log());
    }

    /// Loads a chain until all its bytes take one path, and returns the report of that load.
    pub(crate) async fn load_until(&mut self, seed: u64, path: GpuPath) -> LoadReport {
        let deadline = tokio::time::Instant::now() + TIMEOUT;
        loop {
            let report = self.load(seed).await;
            if report.bytes_by_path.keys().eq([path.as_str()]) {
                return report;
            }
            assert!(tokio::time::Instant::now() < deadline, "not {path:?}: {report:?}\n{}", self.log());
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Returns the warnings in the log.
    pub(crate) fn warnings(&self) -> Vec<String> {
        self.log().lines().filter(|line| line.contains("WARN")).map(str::to_owned).collect()
    }

    pub(crate) fn log(&self) -> String {
        std::fs::read_to_string(&self.log_path).expect("the log exists")
    }
}

/// Serves loads until its input ends, if another test has started it. Otherwise it does nothing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "serves the other tests"]
async fn serves_loads() {
    let Ok(seed_node) = std::env::var(SEED_VARIABLE) else { return };
    tracing_subscriber::fmt().with_writer(std::io::stderr).with_ansi(false).init();
    let driver = FakeCuda::install();
    driver.use_native_kernel();
    let ordinal = std::env::var(GPU_VARIABLE).expect("a worker has a GPU").parse().expect("a number");
    let gpu = Gpu::open(ordinal, 8 << 20).expect("the host has the GPU");
    let mut config = ClientConfig { deadline: TIMEOUT, ..ClientConfig::new([seed_node]) };
    config.socket_dir = std::env::var_os(LOCAL_NODE_VARIABLE).map(PathBuf::from);
    config.tls =
        std::env::var_os(TLS_DIR_VARIABLE).map(|dir| Tls::read(dir.as_ref()).expect("valid certificates"));
    if std::env::var_os(SHORT_IDLE_VARIABLE).is_some() {
        config.idle_timeout = Duration::from_millis(100);
    }
    config.memory.attach(&gpu);
    let client = Client::connect(config).await.expect("the node answers");
    let block_bytes =
        std::env::var(BLOCK_BYTES_VARIABLE).map_or(BLOCK_BYTES, |text| text.parse().expect("a number"));
    let pages = gpu.allocate(BLOCKS * block_bytes).expect("the GPU has free memory");
    for line in std::io::stdin().lines() {
        let line = line.expect("the input is text");
        let report = if line == PROBE_COMMAND {
            serde_json::to_string(&probe(&client, &gpu, &pages).await)
        } else {
            serde_json::to_string(
                &load(&client, &gpu, &pages, line.parse().expect("a seed is a number")).await,
            )
        };
        println!("{REPORT_PREFIX}{}", report.expect("a report is valid JSON"));
    }
}

async fn probe(client: &Client, gpu: &Gpu, pages: &DeviceMemory) -> Result<&'static str, String> {
    let [source, target] = [0, BLOCK_BYTES].map(|start| {
        let memory = pages.slice(start..start + BLOCK_BYTES).expect("there are two blocks");
        ScatterList::new(vec![memory]).expect("it is one piece")
    });
    let probe =
        GpuProbe { transport: TransportKind::Rdma, gpu: gpu.clone(), source, target, timeout: TIMEOUT };
    let result =
        client.diagnostics().probe_gpu(&probe).await.expect("a node answers").expect("a node has RDMA");
    result.map(GpuPath::as_str).map_err(|error| error.to_string())
}

async fn load(client: &Client, gpu: &Gpu, pages: &DeviceMemory, seed: u64) -> LoadReport {
    let block_bytes = pages.len() / BLOCKS;
    let mut bytes = vec![0; pages.len()];
    pages.write(&bytes).expect("the GPU copies");
    let run = PageRun { allocation: 0, column: 0, offset: 0, stride: block_bytes, len: block_bytes };
    let cache = PagedCache::new(vec![pages.clone()], vec![run], 1, None).expect("the run is valid");
    let targets: Vec<_> = (0..BLOCKS as u32)
        .map(|page| {
            EngineBuf::on_gpu(gpu, cache.block(&[page]).expect("the page exists")).expect("a block fits")
        })
        .collect();
    let loaded_before = GpuPath::ALL.map(|path| gpu.paths().loaded_bytes(path));
    let cpu_bytes_before = ProcessCounters::read().cpu_bytes;

    let chain = chain(seed, BLOCKS);
    let lookup = client.lookup(&chain, None).await;
    let buffers = targets.iter().map(BlockBuf::of_engine).enumerate().collect();
    let mut hits = Vec::new();
    let record = |index, result| match result {
        GetResult::Hit(_) => hits.push(index),
        GetResult::Miss { reason, .. } => eprintln!("block {index} is a miss: {reason:?}"),
    };
    client
        .get(&lookup, buffers, GetOptions::with_timeout(TIMEOUT), record)
        .await
        .expect("the request is valid");
    let cpu_bytes = ProcessCounters::read().cpu_bytes - cpu_bytes_before;
    drop(targets);

    pages.read(&mut bytes).expect("the GPU copies");
    let stored = blocks(&chain, block_bytes);
    for index in &hits {
        assert!(
            bytes[index * block_bytes..][..block_bytes] == stored[*index].payload[..],
            "INV-BYTES: block {index}"
        );
    }
    let mut bytes_by_path = BTreeMap::new();
    for (path, before) in GpuPath::ALL.into_iter().zip(loaded_before) {
        let loaded = gpu.paths().loaded_bytes(path) - before;
        if loaded > 0 {
            bytes_by_path.insert(path.as_str().to_owned(), loaded);
        }
    }
    let gpudirect_problem = gpu.paths().gpudirect_problem().map(str::to_owned);
    LoadReport { hits: hits.len(), bytes_by_path, cpu_bytes, gpudirect_problem }
}
