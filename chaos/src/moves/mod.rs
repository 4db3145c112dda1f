//! Moves of blocks under faults. One node receives more durable blocks than it holds, another one is filled with blocks of
//! a low priority, and meanwhile nodes are killed, paused and partitioned.
//!
//! Every other node could hold all blocks that leave the writer's node. Only that node may therefore evict them, while
//! it reaches no target, and it counts those evictions. Any further lost block is a violation, and so is a lost pinned one.

mod simulation;

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::ensure;
use hearth_client::{Client, ClientConfig, PutOptions, PutResult};
use hearth_proto::{AckLevel, Priority, Retention};
use hearth_tests::blocks::{blocks, chain, get_all};
use hearth_tests::{ClusterOptions, Network, NodeOptions, TIMEOUT, TestCluster};
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;

pub use self::simulation::simulate;
use crate::partitions::inject_partition;
use crate::process_faults::{Fault, FaultKind, Findings, FindingsRecorder, draw_plan, inject_fault};

const NODES: usize = 4;
const CHAIN_BLOCKS: usize = 16;
const BLOCK_BYTES: usize = 128 << 10;
/// Chains of 2 MiB that fill the writer's node of 128 MiB before the faults, and that are put in all.
const FILLING_CHAINS: u64 = 60;
const CHAINS: u64 = 170;
/// One of this many chains is pinned.
const PINNED_INTERVAL: u64 = 16;
/// The seeds of the chains with a low priority begin here.
const FILLER_SEED: u64 = 1 << 32;
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// Options of a run.
#[derive(Clone, Copy, Debug)]
pub struct MovesOptions {
    /// Seed of the faults and the load.
    pub seed: u64,
    /// Length of the phase with kills and pauses.
    pub faults_duration: Duration,
    /// Whether to partition the network too. This needs root.
    pub partitions: bool,
}

/// The result of a run.
#[derive(Debug)]
pub struct MovesOutcome {
    /// Results of the load and of the final check.
    pub findings: Findings,
    /// Durable blocks that are on another node than the one that acknowledged them.
    pub moved_blocks: usize,
    /// Durable blocks that are lost.
    pub lost_blocks: u64,
    /// Blocks that the writer's node has evicted.
    pub evicted_blocks: u64,
}

/// A chain whose blocks were all acknowledged as durable.
struct DurableChain {
    seed: u64,
    results: Vec<PutResult>,
    is_pinned: bool,
}

/// The load, and what it has recorded.
struct MovesLoad {
    recorder: FindingsRecorder,
    /// Locked during each put of the writer, so that its node evicts nothing between the last count and a kill.
    chains: Mutex<Vec<DurableChain>>,
    next_seed: AtomicU64,
    stop: CancellationToken,
}

/// Injects faults while blocks move, waits until the cluster has recovered, and checks every durable block.
///
/// # Errors
/// The cluster does not start or recover, or no block has moved. Violations are part of the outcome.
pub async fn run(options: MovesOptions) -> anyhow::Result<MovesOutcome> {
    let mut rng = ChaCha8Rng::seed_from_u64(options.seed);
    let network = if options.partitions { Some(Network::new(NODES)?) } else { None };
    let networks = network.as_ref().map(|network| network.nodes().to_vec()).unwrap_or_default();
    let node = |index| NodeOptions {
        host_capacity: "128MiB".into(),
        nvme_capacity: if index == 0 { "128MiB" } else { "256MiB" }.into(),
        ..NodeOptions::default()
    };
    let shape = ClusterOptions { nodes: NODES, networks, ..ClusterOptions::default() };
    let mut cluster = TestCluster::start_each(shape, node).await?;
    // Shared memory would bypass the partitions.
    let client = |home| {
        Client::new(ClientConfig {
            socket_dir: None,
            deadline: TIMEOUT,
            ..ClientConfig::new(cluster.seeds(home))
        })
    };
    let (writer, filler, reader) = (client(0)?, client(1)?, client(2)?);
    let load = MovesLoad {
        recorder: FindingsRecorder::default(),
        chains: Mutex::default(),
        next_seed: AtomicU64::new(0),
        stop: CancellationToken::new(),
    };
    for _ in 0..FILLING_CHAINS {
        load.put_next(&writer).await?;
    }
    let (faults, reads) =
        (draw_plan(&mut rng, NODES, options.faults_duration), ChaCha8Rng::from_rng(&mut rng));
    let interval = options.faults_duration / (CHAINS - FILLING_CHAINS) as u32;
    let (evicted_before, (), (), ()) = tokio::try_join!(
        load.inject_faults(&mut cluster, &faults, network.as_ref(), &mut rng),
        load.write(&writer, interval),
        load.fill(&filler, interval),
        load.read(&reader, reads),
    )?;
    for node in &mut cluster.nodes {
        node.wait_ready(TIMEOUT).await?;
    }
    let evicted_blocks = evicted_before + count_evictions(&cluster).await?;
    let (moved_blocks, lost_blocks) = load.check(&cluster.client(0).await?, evicted_blocks).await?;
    ensure!(moved_blocks > 0, "no block has moved: the run has tested nothing");
    Ok(MovesOutcome { findings: load.recorder.findings(), moved_blocks, lost_blocks, evicted_blocks })
}

/// The blocks that the writer's node has evicted from its disk since its start.
async fn count_evictions(cluster: &TestCluster) -> anyhow::Result<u64> {
    let mut count = None;
    let answers = async || {
        count = cluster.status(0).await.ok().and_then(|status| status.store).map(|store| store.evicted_nvme);
        count.is_some()
    };
    TestCluster::wait_until("the writer's node answers", TIMEOUT, answers).await?;
    Ok(count.unwrap_or_default())
}

impl MovesLoad {
    /// Injects the faults and stops the load. Returns the evictions of the writer's node before its last start.
    async fn inject_faults(
        &self,
        cluster: &mut TestCluster,
        faults: &[Fault],
        network: Option<&Network>,
        rng: &mut ChaCha8Rng,
    ) -> anyhow::Result<u64> {
        let (started, mut evicted, _stop) = (Instant::now(), 0, self.stop.clone().drop_guard());
        for fault in faults {
            tokio::time::sleep(fault.pause_before).await;
            let kills_writer = fault.kind != FaultKind::Pause && fault.nodes.contains(&0);
            let no_puts = if kills_writer { Some(self.chains.lock().await) } else { None };
            evicted += if kills_writer { count_evictions(cluster).await? } else { 0 };
            inject_fault(cluster, &Fault { pause_before: Duration::ZERO, ..fault.clone() }, started).await?;
            drop(no_puts);
            if let Some(network) = network {
                tokio::time::sleep(fault.pause_before).await;
                eprintln!("fault: {}", inject_partition(network, fault.nodes[0], rng)?);
                tokio::time::sleep(fault.duration / 2).await;
                network.heal()?;
            }
        }
        Ok(evicted)
    }

    /// Puts chains at intervals. While the writer's node is full, it puts fewer, so that few are evicted.
    async fn write(&self, client: &Client, interval: Duration) -> anyhow::Result<()> {
        let address = client.config().seeds[0].clone();
        let has_space = async || {
            let status = tokio::time::timeout(CALL_TIMEOUT, client.status(&address)).await;
            let pool = status.ok().and_then(Result::ok).and_then(|status| status.pool);
            pool.is_some_and(|pool| {
                pool.capacity_bytes - pool.used_bytes > (3 * CHAIN_BLOCKS * BLOCK_BYTES / 2) as u64
            })
        };
        while !self.stop.is_cancelled() && self.next_seed.load(Ordering::Relaxed) < CHAINS {
            tokio::time::sleep(interval).await;
            TestCluster::wait_until("free space", 4 * interval, has_space).await.ok();
            self.put_next(client).await?;
        }
        Ok(())
    }

    async fn put_next(&self, client: &Client) -> anyhow::Result<()> {
        let (mut chains, seed) = (self.chains.lock().await, self.next_seed.fetch_add(1, Ordering::Relaxed));
        let chain = chain(seed, CHAIN_BLOCKS);
        let options = PutOptions { ack: AckLevel::Durable, timeout: Some(CALL_TIMEOUT) };
        let results = client.put(&chain, &blocks(&chain, BLOCK_BYTES), options).await?;
        if results.iter().all(|result| matches!(result, PutResult::Stored { .. })) {
            let pin = client.pin(
                u128::from(seed).to_le_bytes(),
                &chain,
                Duration::from_secs(3_000),
                Some(CALL_TIMEOUT),
            );
            let is_pinned = seed % PINNED_INTERVAL == 0 && pin.await.is_ok();
            chains.push(DurableChain { seed, results, is_pinned });
        }
        Ok(())
    }

    /// Fills the other nodes with blocks that all others displace.
    async fn fill(&self, client: &Client, interval: Duration) -> anyhow::Result<()> {
        let retention = Retention { priority: Priority::new(20)?, duration_ms: None };
        for seed in (FILLER_SEED..).take_while(|_| !self.stop.is_cancelled()) {
            let chain = chain(seed, 2 * CHAIN_BLOCKS);
            let mut blocks = blocks(&chain, BLOCK_BYTES);
            blocks.iter_mut().for_each(|block| block.retention = retention);
            // The client would turn to the writer's node if its own one failed.
            if tokio::time::timeout(interval, client.status(&client.config().seeds[0]))
                .await
                .is_ok_and(|status| status.is_ok())
            {
                client
                    .put(&chain, &blocks, PutOptions { ack: AckLevel::Host, timeout: Some(CALL_TIMEOUT) })
                    .await?;
            }
            tokio::time::sleep(interval).await;
        }
        Ok(())
    }

    /// Reads random chains, which may be moving.
    async fn read(&self, client: &Client, mut rng: ChaCha8Rng) -> anyhow::Result<()> {
        while !self.stop.is_cancelled() {
            let chain = chain(rng.random_range(0..self.next_seed.load(Ordering::Relaxed)), CHAIN_BLOCKS);
            match get_all(client, &chain, BLOCK_BYTES, Duration::from_millis(500)).await {
                Ok(got) => {
                    self.recorder.check_deadline("get", Duration::from_millis(500), got.overrun);
                    got.hits.iter().for_each(|_| self.recorder.record_hit());
                    got.misses.iter().for_each(|(_, reason)| self.recorder.record_miss(reason.as_str()));
                }
                Err(error) => self.recorder.record_violation(format!("INV-BYTES: {error}")),
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        Ok(())
    }

    /// Reads all durable chains. Returns the numbers of moved and of lost blocks.
    async fn check(&self, client: &Client, evicted_blocks: u64) -> anyhow::Result<(usize, u64)> {
        let (chains, until) = (self.chains.lock().await, Instant::now() + TIMEOUT);
        loop {
            let (mut moved, mut lost, mut lost_pinned) = (0, 0, 0);
            for DurableChain { seed, results, is_pinned } in chains.iter() {
                let chain = chain(*seed, CHAIN_BLOCKS);
                let misses = get_all(client, &chain, BLOCK_BYTES, TIMEOUT).await?.misses.len() as u64;
                (lost, lost_pinned) = (lost + misses, lost_pinned + misses * u64::from(*is_pinned));
                let lookup = client.lookup(&chain, None).await;
                let has_moved = |(replicas, result): &(&Vec<hearth_client::Replica>, &PutResult)| matches!((replicas.first(), result), (Some(replica), PutResult::Stored { node, .. }) if replica.node != *node);
                moved += lookup.replicas().iter().zip(results).filter(has_moved).count();
            }
            // Nodes that have restarted may still be reporting their blocks.
            let is_complete = lost <= evicted_blocks && lost_pinned == 0;
            if !is_complete && Instant::now() > until {
                self.recorder.record_violation(format!(
                    "INV-ACK, INV-PIN: {lost} durable blocks are lost, {lost_pinned} of them pinned; {evicted_blocks} were evicted"
                ));
            }
            if is_complete || Instant::now() > until {
                return Ok((moved, lost));
            }
        }
    }
}
