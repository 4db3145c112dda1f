//! The block move check: the first node receives more durable blocks than it holds, and moves them to a cold node.
//!
//! The cold node can hold all blocks that leave the first one. Only the first node may therefore evict them, while it
//! reaches no target, and it counts those evictions. Any further lost block is a violation, and so is a lost pinned one.
//! A block may be on any node when a fault destroys a disk. So the check verifies all blocks before such a fault, and
//! forgets those that are missing after it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::ensure;
use hearth_client::{Chain, Client, PutOptions, PutResult};
use hearth_harness::blocks::{blocks, chain_in, get_all};
use hearth_harness::{POLL_INTERVAL, TIMEOUT};
use hearth_proto::{AckLevel, LayoutId, NodeId, v1};
use hearth_workload::Figure;
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio_util::sync::CancellationToken;

use super::findings::{Findings, get_and_record};
use crate::driver::channels::WorkloadClient;
use crate::driver::checker::{ActiveFault, CheckReport, Checker};
use crate::driver::cluster::{BLOCK_BYTES, FIRST_NODE, FaultCluster};
use crate::driver::fault::Fault;
use crate::driver::tasks::WorkloadTasks;

const LAYOUT: LayoutId = LayoutId([0x30; 32]);
const CHAIN_BLOCKS: usize = 16;
/// Chains of 2 MiB that fill the first node before the faults.
const FILLING_CHAINS: u64 = 60;
/// Chains that are put in all.
const CHAINS: u64 = 170;
/// One of this many chains is pinned.
const PINNED_INTERVAL: u64 = 16;
/// Lifetime of the pins. It is longer than a run, because they are never renewed.
const PIN_TTL: Duration = Duration::from_secs(24 * 3_600);
/// Timeout of the workload's puts and pins. A chain whose put times out is not verified.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout of the workload's gets, against which INV-DEADLINE is checked, and of its requests for a status.
const READ_TIMEOUT: Duration = Duration::from_millis(500);
/// Pause between two gets of the workload.
const READ_INTERVAL: Duration = Duration::from_millis(100);
/// Free space up to which the first node counts as full: one and a half chains.
const FULL_FREE_BYTES: u64 = (3 * CHAIN_BLOCKS * BLOCK_BYTES / 2) as u64;
/// Number of intervals for which the writer waits while the first node is full, before it puts a chain anyway.
const SKIPPED_INTERVALS_MAX: u32 = 4;

pub(super) struct MovesChecker {
    load: Arc<MovesWorkload>,
    tasks: WorkloadTasks,
    /// Held from the last count of evictions until the first node has stopped, so that no put causes another one.
    paused_writer: Option<OwnedMutexGuard<Vec<DurableChain>>>,
    /// Evictions by earlier processes of the first node.
    earlier_evictions: u64,
    /// Evictions whose blocks are forgotten.
    forgotten_evictions: u64,
    has_lost_disk: bool,
    /// The largest number of blocks that were on another node than the one that acknowledged them.
    moved_blocks: u64,
}

/// The state that the tasks share.
struct MovesWorkload {
    /// Pause between two puts of a task.
    interval: Duration,
    findings: parking_lot::Mutex<Findings>,
    /// Locked during each put of the writer.
    chains: Arc<Mutex<Vec<DurableChain>>>,
    next_seed: AtomicU64,
}

/// A chain whose blocks were all acknowledged as durable.
struct DurableChain {
    chain: Chain,
    /// The node that acknowledged each block; `None` if the block is forgotten.
    nodes: Vec<Option<NodeId>>,
    is_pinned: bool,
}

/// Numbers of durable blocks.
#[derive(Debug, Default)]
struct BlockCounts {
    moved: u64,
    lost: u64,
    lost_pinned: u64,
}

impl MovesChecker {
    /// Fills the disk of the first node with durable chains. Then spawns two tasks: one puts further chains over
    /// `planned_duration`, and one reads.
    pub(super) async fn start(
        cluster: &FaultCluster,
        seed: u64,
        planned_duration: Duration,
    ) -> anyhow::Result<Self> {
        let load = Arc::new(MovesWorkload {
            // The remaining chains are spread over the schedule.
            interval: planned_duration / (CHAINS - FILLING_CHAINS) as u32,
            findings: parking_lot::Mutex::default(),
            chains: Arc::default(),
            next_seed: AtomicU64::new(0),
        });
        let mut writer = cluster.workload_client(FIRST_NODE);
        for _ in 0..FILLING_CHAINS {
            load.put_next(&writer.current()?).await?;
        }

        let reader = cluster.workload_client(2);
        let mut tasks = WorkloadTasks::default();
        tasks.spawn(Arc::clone(&load).write(writer, tasks.stop_token()));
        tasks.spawn(Arc::clone(&load).read(reader, seed, tasks.stop_token()));
        Ok(Self {
            load,
            tasks,
            paused_writer: None,
            earlier_evictions: 0,
            forgotten_evictions: 0,
            has_lost_disk: false,
            moved_blocks: 0,
        })
    }

    /// Returns the number of blocks that the current and all earlier processes of the first node have evicted from its disk.
    /// Retries for up to [`TIMEOUT`] while the node does not respond.
    async fn count_evictions(&self, cluster: &FaultCluster) -> anyhow::Result<u64> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            if let Ok(status) = cluster.processes.status(FIRST_NODE).await
                && let Some(store) = status.store
            {
                return Ok(self.earlier_evictions + store.evicted_nvme);
            }
            ensure!(Instant::now() < deadline, "the first node does not report its evictions");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Reads all durable chains, and records a violation if a pinned block is lost, or if more blocks are lost than the
    /// first node has evicted. Repeats the reads for up to [`TIMEOUT`] before it records one. The writer waits meanwhile.
    async fn verify(&mut self, cluster: &FaultCluster) -> anyhow::Result<()> {
        let chains = self.load.chains.lock().await;
        let client = cluster.processes.client(FIRST_NODE).await?;
        // Nodes that have restarted may still be reporting their blocks.
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let counts = count_blocks(&client, &chains).await?;
            let evicted = self.count_evictions(cluster).await? - self.forgotten_evictions;
            self.moved_blocks = self.moved_blocks.max(counts.moved);
            if counts.lost <= evicted && counts.lost_pinned == 0 {
                return Ok(());
            }
            if Instant::now() > deadline {
                self.load.findings.lock().record_violation(format!(
                    "INV-ACK, INV-PIN: {} durable blocks are lost, {} of them pinned; {evicted} were evicted",
                    counts.lost, counts.lost_pinned
                ));
                return Ok(());
            }
        }
    }

    /// Stops requiring the blocks that are missing now, and excludes the evictions until now from later checks. Called
    /// after a fault has destroyed a disk, which may have held any of the blocks.
    async fn forget_missing_blocks(&mut self, cluster: &FaultCluster) -> anyhow::Result<()> {
        let mut chains = self.load.chains.lock().await;
        self.forgotten_evictions = self.count_evictions(cluster).await?;
        let client = cluster.processes.client(FIRST_NODE).await?;
        for durable in chains.iter_mut() {
            let got = get_all(&client, &durable.chain, BLOCK_BYTES, CALL_TIMEOUT).await?;
            for (index, _reason) in got.misses {
                durable.nodes[index] = None;
            }
        }
        Ok(())
    }
}

#[tonic::async_trait(?Send)]
impl Checker for MovesChecker {
    async fn before_fault(&mut self, cluster: &mut FaultCluster, fault: Fault) -> anyhow::Result<()> {
        if fault.can_destroy_blocks() {
            self.verify(cluster).await?;
        }
        Ok(())
    }

    /// If the first node is about to stop, pauses the writer and saves the node's count of evictions, which a restart
    /// resets.
    async fn before_stop(&mut self, cluster: &FaultCluster, nodes: &[usize]) -> anyhow::Result<()> {
        if nodes.contains(&FIRST_NODE) {
            self.paused_writer = Some(Arc::clone(&self.load.chains).lock_owned().await);
            self.earlier_evictions = self.count_evictions(cluster).await?;
        }
        Ok(())
    }

    /// Resumes the writer, and notes whether the fault has destroyed a disk.
    async fn during_fault(&mut self, _cluster: &FaultCluster, fault: &ActiveFault) -> anyhow::Result<()> {
        self.paused_writer = None;
        if fault.emptied_node.is_some() {
            self.has_lost_disk = true;
        }
        Ok(())
    }

    async fn after_recovery(&mut self, cluster: &FaultCluster) -> anyhow::Result<()> {
        // `Fault::FolderRestored` stops and recovers a node without a call of `during_fault`.
        self.paused_writer = None;
        if self.has_lost_disk {
            self.forget_missing_blocks(cluster).await?;
            self.has_lost_disk = false;
        }
        Ok(())
    }

    async fn finish(mut self: Box<Self>, cluster: &FaultCluster) -> anyhow::Result<CheckReport> {
        self.tasks.stop().await?;
        self.verify(cluster).await?;
        let evicted_blocks = self.count_evictions(cluster).await?;
        let mut report = self.load.findings.lock().to_report();
        report.figures.push(Figure::new("durable blocks moved", "blocks", self.moved_blocks as f64));
        report.figures.push(Figure::new("evicted by the first node", "blocks", evicted_blocks as f64));
        if self.moved_blocks == 0 {
            report.inconclusive = Some("no block has moved".into());
        }
        Ok(report)
    }
}

impl MovesWorkload {
    /// Puts durable chains at intervals, until there are [`CHAINS`] or `stop` is cancelled. Skips some intervals while the
    /// first node is full, so that the node has to evict few blocks.
    async fn write(
        self: Arc<Self>,
        mut client: WorkloadClient,
        stop: CancellationToken,
    ) -> anyhow::Result<()> {
        let mut skipped_intervals = 0;
        while !stop.is_cancelled() && self.next_seed.load(Ordering::Relaxed) < CHAINS {
            tokio::time::sleep(self.interval).await;
            let client = client.current()?;
            let Some(status) = local_status(&client).await else { continue };
            let Some(pool) = status.pool else { continue };

            let is_full = pool.capacity_bytes.saturating_sub(pool.used_bytes) <= FULL_FREE_BYTES;
            if is_full && skipped_intervals < SKIPPED_INTERVALS_MAX {
                skipped_intervals += 1;
                continue;
            }
            skipped_intervals = 0;
            self.put_next(&client).await?;
        }
        Ok(())
    }

    /// Puts the next chain durably, and pins one chain in [`PINNED_INTERVAL`]. Records the chain for verification only if
    /// all its blocks were stored.
    async fn put_next(&self, client: &Client) -> anyhow::Result<()> {
        let mut chains = self.chains.lock().await;
        let seed = self.next_seed.fetch_add(1, Ordering::Relaxed);
        let chain = chain_in(LAYOUT, seed, CHAIN_BLOCKS);
        let options = PutOptions { ack: AckLevel::Durable, timeout: Some(CALL_TIMEOUT) };
        let results = client.put(&chain, &blocks(&chain, BLOCK_BYTES), options).await?;

        let mut nodes = Vec::new();
        for result in results {
            let PutResult::Stored { node, .. } = result else { return Ok(()) };
            nodes.push(Some(node));
        }

        let mut is_pinned = false;
        if seed.is_multiple_of(PINNED_INTERVAL) {
            let pin_id = u128::from(seed).to_le_bytes();
            is_pinned = client.pin(pin_id, &chain, PIN_TTL, Some(CALL_TIMEOUT)).await.is_ok();
        }
        chains.push(DurableChain { chain, nodes, is_pinned });
        Ok(())
    }

    /// Gets random chains of the writer until `stop` is cancelled, and checks their bytes and deadlines while their blocks
    /// may be moving.
    async fn read(
        self: Arc<Self>,
        mut client: WorkloadClient,
        seed: u64,
        stop: CancellationToken,
    ) -> anyhow::Result<()> {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        while !stop.is_cancelled() {
            let chain_count = self.next_seed.load(Ordering::Relaxed);
            let chain_seed = rng.random_range(0..chain_count);
            let chain = chain_in(LAYOUT, chain_seed, CHAIN_BLOCKS);
            get_and_record(&client.current()?, &chain, BLOCK_BYTES, READ_TIMEOUT, &self.findings).await;
            tokio::time::sleep(READ_INTERVAL).await;
        }
        Ok(())
    }
}

/// Returns the status of the client's local node, or `None` if that node does not respond.
async fn local_status(client: &Client) -> Option<v1::ReadStatusResponse> {
    let local_address = &client.config().seeds[0];
    let answer = tokio::time::timeout(READ_TIMEOUT, client.admin().status(local_address)).await.ok()?;
    answer.ok()
}

/// Gets and locates all `chains`. Counts the blocks that are missing, and those that are on another node than the one that
/// acknowledged them. Ignores the blocks that the check has forgotten after the loss of a disk.
async fn count_blocks(client: &Client, chains: &[DurableChain]) -> anyhow::Result<BlockCounts> {
    let mut counts = BlockCounts::default();
    for durable in chains {
        let got = get_all(client, &durable.chain, BLOCK_BYTES, TIMEOUT).await?;
        let lost = got.misses.iter().filter(|&&(index, _)| durable.nodes[index].is_some()).count() as u64;
        counts.lost += lost;
        if durable.is_pinned {
            counts.lost_pinned += lost;
        }

        let lookup = client.locate(&durable.chain, None).await;
        for (replicas, acknowledging_node) in lookup.replicas().iter().zip(&durable.nodes) {
            if let Some(acknowledging_node) = acknowledging_node
                && let Some(replica) = replicas.first()
                && replica.node != *acknowledging_node
            {
                counts.moved += 1;
            }
        }
    }
    Ok(counts)
}
