//! The durability check: tasks put and get blocks with known bytes, and record every durable acknowledgement. At the end,
//! each of these blocks must be readable (INV-ACK), unless a fault has destroyed its node's disk.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hearth_client::{Client, PutOptions, PutResult};
use hearth_harness::blocks::{blocks, chain, get_all};
use hearth_harness::{TIMEOUT, measure_overrun};
use hearth_proto::{AckLevel, NodeId, Priority};
use hearth_workload::Figure;
use parking_lot::Mutex;
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use tokio_util::sync::CancellationToken;

use super::findings::{Findings, get_and_record};
use crate::driver::channels::WorkloadClient;
use crate::driver::checker::{ActiveFault, COSTLY_POLL_INTERVAL, CheckReport, Checker};
use crate::driver::cluster::{BLOCK_BYTES, COLD_NODE, FIRST_NODE, FaultCluster};
use crate::driver::fault::Fault;
use crate::driver::tasks::WorkloadTasks;

const TASKS: usize = 4;
const CHAIN_BLOCKS: usize = 16;
/// Timeout of each read of the final check.
const READ_TIMEOUT: Duration = Duration::from_secs(5);
const _: () =
    assert!(READ_TIMEOUT.as_millis() < TIMEOUT.as_millis(), "the final check has time to repeat a read");
/// Range of the timeouts of the workload's puts and gets, against which INV-DEADLINE is checked.
const CALL_TIMEOUT_MS: Range<u64> = 200..1_000;
/// Range of the pauses between two calls of a task. An engine computes between its calls. Without a pause, the immediate
/// misses of a dead cluster would occupy the threads on which the timeouts of other calls run.
const PAUSE_MS: Range<u64> = 1..5;
/// Range of the pauses between two calls on small disks, where fewer chains need fewer calls.
const PAUSE_WITH_SMALL_DISKS_MS: Range<u64> = 1..200;

pub(super) struct DurabilityChecker {
    load: Arc<BlockWorkload>,
    tasks: WorkloadTasks,
    has_halted_node: bool,
    /// The position and the former id of a node that gets an old copy of its data directory, until the recovery.
    restored_node: Option<(usize, NodeId)>,
}

/// The state that the tasks share. No node may have to evict its blocks.
struct BlockWorkload {
    chain_count: u64,
    block_bytes: usize,
    priority: Priority,
    pause_ms: Range<u64>,
    started: Instant,
    findings: Mutex<Findings>,
    /// The latest durable acknowledgement of each block, by the seed of its chain.
    acks: Mutex<BTreeMap<u64, ChainAcks>>,
}

type ChainAcks = [Option<DurableAck>; CHAIN_BLOCKS];

#[derive(Debug, Clone, Copy)]
struct DurableAck {
    node: NodeId,
    /// Whether the node had the block already.
    existed: bool,
    since_start: Duration,
}

/// An acknowledged block that cannot be read.
struct LostBlock {
    /// Position of the block in its chain.
    index: usize,
    ack: DurableAck,
}

impl DurabilityChecker {
    /// Spawns [`TASKS`] tasks that put and get random chains until the check finishes. Their local nodes differ as far as
    /// possible.
    pub(super) fn start(cluster: &FaultCluster, seed: u64) -> Self {
        let mut load = BlockWorkload {
            chain_count: 1_000,
            block_bytes: 32 << 10,
            priority: Priority::DEFAULT,
            pause_ms: PAUSE_MS,
            started: Instant::now(),
            findings: Mutex::default(),
            acks: Mutex::default(),
        };
        let mut homes: Vec<usize> = (0..cluster.node_count()).collect();
        if cluster.shape.has_small_disks {
            // The check of moves fills these disks, so this workload uses few chains with the highest priority. It avoids
            // the first node, whose evictions that check counts, and the cold one, whose client would put them there.
            load.chain_count = 8;
            load.block_bytes = BLOCK_BYTES;
            load.priority = Priority::MAX;
            load.pause_ms = PAUSE_WITH_SMALL_DISKS_MS;
            homes.retain(|home| ![FIRST_NODE, COLD_NODE].contains(home));
        }

        let load = Arc::new(load);
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let mut tasks = WorkloadTasks::default();
        for home in homes.into_iter().cycle().take(TASKS) {
            let client = cluster.workload_client(home);
            let task_rng = ChaCha8Rng::from_rng(&mut rng);
            tasks.spawn(Arc::clone(&load).run(client, task_rng, tasks.stop_token()));
        }
        Self { load, tasks, has_halted_node: false, restored_node: None }
    }

    /// Reads every block that was acknowledged as durable, and records a violation for each one that is lost. Returns the
    /// number of acknowledged blocks.
    async fn verify_acks(&self, cluster: &FaultCluster) -> anyhow::Result<usize> {
        let client = cluster.processes.client(0).await?;
        let acks = self.load.acks.lock().clone();
        // Nodes that have restarted may still be reporting their blocks.
        let mut timeout = TIMEOUT;
        for (&seed, chain_acks) in &acks {
            for lost in self.find_lost_blocks(&client, seed, chain_acks, timeout).await? {
                self.record_lost_block(cluster, seed, lost).await?;
                // After one lost block, check the other chains without waiting for them.
                timeout = Duration::ZERO;
            }
        }

        let all_blocks = acks.values().flatten();
        Ok(all_blocks.filter(|ack| ack.is_some()).count())
    }

    /// Records the violation of a lost block in the chain of `seed`, with the locations that each node reports for it.
    async fn record_lost_block(
        &self,
        cluster: &FaultCluster,
        seed: u64,
        lost: LostBlock,
    ) -> anyhow::Result<()> {
        let LostBlock { index, ack } = lost;
        let mut locations = Vec::new();
        for node in 0..cluster.node_count() {
            let client = cluster.processes.client(node).await?;
            let lookup = client.locate(&chain(seed, CHAIN_BLOCKS), Some(READ_TIMEOUT)).await;
            locations.push(lookup.replicas()[index].clone());
        }

        self.load.findings.lock().record_violation(format!(
            "INV-ACK: durable block {index} of chain {seed} is lost; node {} acknowledged it {:?} after the \
             start (existed: {}); the nodes report these locations: {locations:?}",
            ack.node, ack.since_start, ack.existed,
        ));
        Ok(())
    }

    /// Gets the chain of `seed` repeatedly until all blocks in `chain_acks` are readable, or until `timeout` has passed.
    /// Returns the acknowledged blocks that the last attempt missed.
    async fn find_lost_blocks(
        &self,
        client: &Client,
        seed: u64,
        chain_acks: &ChainAcks,
        timeout: Duration,
    ) -> anyhow::Result<Vec<LostBlock>> {
        let chain = chain(seed, CHAIN_BLOCKS);
        let deadline = Instant::now() + timeout;
        loop {
            let got = get_all(client, &chain, self.load.block_bytes, READ_TIMEOUT).await?;
            let mut lost_blocks = Vec::new();
            for (index, _reason) in got.misses {
                if let Some(ack) = chain_acks[index] {
                    lost_blocks.push(LostBlock { index, ack });
                }
            }

            if lost_blocks.is_empty() || Instant::now() > deadline {
                return Ok(lost_blocks);
            }
            tokio::time::sleep(COSTLY_POLL_INTERVAL).await;
        }
    }
}

#[tonic::async_trait(?Send)]
impl Checker for DurabilityChecker {
    async fn during_fault(&mut self, _cluster: &FaultCluster, fault: &ActiveFault) -> anyhow::Result<()> {
        if !fault.halted_nodes.is_empty() {
            self.has_halted_node = true;
        }
        if let Some(emptied) = fault.emptied_node {
            self.load.forget_acks_of(emptied);
            if fault.fault == Fault::FolderRestored {
                self.restored_node = Some((fault.halted_nodes[0], emptied));
            }
        }
        Ok(())
    }

    async fn after_recovery(&mut self, cluster: &FaultCluster) -> anyhow::Result<()> {
        // A restored node acknowledges blocks under its former id until it learns that its data directory is outdated. It
        // keeps them under its new id, which is the one that a later fault of its disk names.
        if let Some((position, former_id)) = self.restored_node.take() {
            let id = NodeId(cluster.processes.node_id(position).await?);
            self.load.transfer_acks(former_id, id);
        }
        Ok(())
    }

    async fn finish(mut self: Box<Self>, cluster: &FaultCluster) -> anyhow::Result<CheckReport> {
        self.tasks.stop().await?;
        let verified_blocks = self.verify_acks(cluster).await?;

        let findings = self.load.findings.lock();
        let mut report = findings.to_report();
        report.figures.push(Figure::new("durable blocks verified", "blocks", verified_blocks as f64));
        if self.has_halted_node && !findings.has_observed_fault() {
            report.inconclusive = Some("no put or get has observed a fault".into());
        } else if findings.hits == 0 || verified_blocks == 0 {
            report.inconclusive = Some("no block was received or acknowledged".into());
        }
        Ok(report)
    }
}

impl BlockWorkload {
    /// Puts and gets random chains until `stop` is cancelled.
    async fn run(
        self: Arc<Self>,
        mut client: WorkloadClient,
        mut rng: ChaCha8Rng,
        stop: CancellationToken,
    ) -> anyhow::Result<()> {
        while !stop.is_cancelled() {
            let pause_ms = rng.random_range(self.pause_ms.clone());
            tokio::time::sleep(Duration::from_millis(pause_ms)).await;

            let client = client.current()?;
            let seed = rng.random_range(0..self.chain_count);
            let timeout = Duration::from_millis(rng.random_range(CALL_TIMEOUT_MS));
            if rng.random_bool(0.3) {
                let ack = if rng.random_bool(0.5) { AckLevel::Durable } else { AckLevel::Host };
                self.put(&client, seed, ack, timeout).await;
            } else {
                let chain = chain(seed, CHAIN_BLOCKS);
                get_and_record(&client, &chain, self.block_bytes, timeout, &self.findings).await;
            }
        }
        Ok(())
    }

    /// Forgets the acknowledgements that `node` has given until now, so that the final check does not require these blocks.
    /// Called when a fault has destroyed the node's blocks.
    fn forget_acks_of(&self, node: NodeId) {
        for ack in self.acks.lock().values_mut().flatten() {
            if ack.is_some_and(|ack| ack.node == node) {
                *ack = None;
            }
        }
    }

    /// Attributes the acknowledgements of `former_id` to `id`.
    fn transfer_acks(&self, former_id: NodeId, id: NodeId) {
        for ack in self.acks.lock().values_mut().flatten().flatten() {
            if ack.node == former_id {
                ack.node = id;
            }
        }
    }

    /// Puts the chain of `seed`, and records each durable acknowledgement for the final check. Records a violation if the
    /// put returns an error or exceeds its timeout.
    async fn put(&self, client: &Client, seed: u64, ack: AckLevel, timeout: Duration) {
        let chain = chain(seed, CHAIN_BLOCKS);
        let mut payload = blocks(&chain, self.block_bytes);
        for block in &mut payload {
            block.retention.priority = self.priority;
        }
        let options = PutOptions { ack, timeout: Some(timeout) };
        let (overrun, results) = measure_overrun(timeout, client.put(&chain, &payload, options)).await;

        let mut findings = self.findings.lock();
        let results = match results {
            Ok(results) => results,
            Err(error) => {
                findings.record_violation(format!("INV-HARMLESS: a put failed: {error}"));
                return;
            }
        };
        findings.check_deadline("put", timeout, overrun);
        for (index, result) in results.iter().enumerate() {
            match *result {
                PutResult::Stored { node, existed, .. } if ack == AckLevel::Durable => {
                    let durable_ack = DurableAck { node, existed, since_start: self.started.elapsed() };
                    let mut acks = self.acks.lock();
                    let chain_acks = acks.entry(seed).or_default();
                    chain_acks[index] = Some(durable_ack);
                }
                PutResult::Stored { .. } => {}
                PutResult::NotStored(reason) => findings.record_not_stored(reason.as_str()),
            }
        }
    }
}
