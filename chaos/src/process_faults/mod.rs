//! A run with faults under load: starts a cluster of real processes, injects one fault after the other, and finally
//! checks every durable acknowledgement.

mod findings;
mod load;
mod plan;

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use hearth_client::{Client, ClientConfig, Replica};
use hearth_tests::blocks::{chain, get_all};
use hearth_tests::{ClusterOptions, TestCluster};
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

pub use self::findings::Findings;
pub(crate) use self::findings::FindingsRecorder;
use self::load::{BLOCK_BYTES, CHAIN_BLOCKS, ChainAcks};
pub(crate) use self::load::{DurableAcks, load};
pub(crate) use self::plan::draw_plan;
pub use self::plan::{Fault, FaultKind};

/// Time for the cluster to recover after the last fault, and then to return all acknowledged blocks of a chain.
const HEALING_TIMEOUT: Duration = Duration::from_secs(60);

/// Options of a run.
#[derive(Debug, Clone, Copy)]
pub struct ChaosOptions {
    /// Seed of the faults and the load.
    pub seed: u64,
    /// Length of the phase in which the run injects faults.
    pub faults_duration: Duration,
    /// Number of nodes.
    pub nodes: usize,
    /// Number of tasks that put and get.
    pub tasks: usize,
}

/// The result of a run.
#[derive(Debug)]
pub struct ChaosOutcome {
    /// The injected faults.
    pub faults: Vec<Fault>,
    /// Results of the load and of the final check.
    pub findings: Findings,
    /// Number of durable acknowledgements that were checked at the end.
    pub durable_acks_checked: u64,
}

impl ChaosOutcome {
    /// Returns why the run has failed, or `None` if it has passed.
    pub fn failure(&self) -> Option<String> {
        let f = &self.findings;
        if f.violation_count > 0 {
            Some(format!("{} violations, the first: {:#?}", f.violation_count, f.violations))
        } else if self.faults.is_empty() || f.blocks_affected() == 0 {
            Some("no fault was observed: the run has tested nothing".into())
        } else if f.hits == 0 || self.durable_acks_checked == 0 {
            Some("no block was received or acknowledged: the run has tested nothing".into())
        } else {
            None
        }
    }
}

/// Injects faults under load, waits until the cluster has recovered, and checks every durable acknowledgement.
///
/// # Errors
/// The cluster does not start or does not recover. Violations are part of the outcome.
pub async fn run(options: ChaosOptions) -> anyhow::Result<ChaosOutcome> {
    let mut rng = ChaCha8Rng::seed_from_u64(options.seed);
    let mut cluster =
        TestCluster::start(ClusterOptions { nodes: options.nodes, ..ClusterOptions::default() }).await?;
    let recorder = Arc::new(FindingsRecorder::default());
    let started = Instant::now();
    let durable_acks = Arc::new(DurableAcks::default());
    let stop = CancellationToken::new();
    let mut tasks = JoinSet::new();
    for task in 0..options.tasks {
        let client = cluster.client(task % options.nodes).await?;
        let rng = ChaCha8Rng::seed_from_u64(options.seed ^ (task as u64 + 1) << 32);
        tasks.spawn(load(client, rng, recorder.clone(), durable_acks.clone(), stop.clone()));
    }
    let faults = draw_plan(&mut rng, options.nodes, options.faults_duration);
    for fault in &faults {
        inject_fault(&mut cluster, fault, started).await?;
    }
    stop.cancel();
    while let Some(ended) = tasks.join_next().await {
        ended.context("a task of the load failed")?;
    }
    for node in &mut cluster.nodes {
        node.wait_ready(HEALING_TIMEOUT).await?;
    }
    let durable_acks_checked = check_durable_acks(&cluster, &durable_acks, &recorder, started).await?;
    Ok(ChaosOutcome { faults, findings: recorder.findings(), durable_acks_checked })
}

pub(crate) async fn inject_fault(
    cluster: &mut TestCluster,
    fault: &Fault,
    started: Instant,
) -> anyhow::Result<()> {
    // These sleeps are the planned duration of the fault; they do not wait for an event.
    tokio::time::sleep(fault.pause_before).await;
    let nodes = &mut cluster.nodes;
    for (index, node) in nodes.iter_mut().enumerate() {
        ensure!(node.is_running(), "node {index} stopped without an injected fault:\n{}", node.log_tail());
    }
    let (kind, at) = (fault.kind, started.elapsed());
    eprintln!("fault, {at:?} after the start: {kind:?} of {:?} for {:?}", fault.nodes, fault.duration);
    for &target in &fault.nodes {
        match fault.kind {
            FaultKind::Pause => nodes[target].pause()?,
            FaultKind::Kill | FaultKind::KillTwo | FaultKind::KillAll => nodes[target].kill()?,
        }
    }
    tokio::time::sleep(fault.duration).await;
    for (position, &target) in fault.nodes.iter().enumerate() {
        if position > 0 {
            tokio::time::sleep(fault.restart_interval).await;
        }
        match fault.kind {
            FaultKind::Pause => nodes[target].resume()?,
            // Do not wait until the nodes are ready: a fault during recovery is part of the test.
            FaultKind::Kill | FaultKind::KillTwo | FaultKind::KillAll => nodes[target].launch()?,
        }
    }
    Ok(())
}

/// Checks that every durable block can be read with its bytes after all nodes have restarted (INV-ACK).
pub(crate) async fn check_durable_acks(
    cluster: &TestCluster,
    durable_acks: &DurableAcks,
    recorder: &FindingsRecorder,
    started: Instant,
) -> anyhow::Result<u64> {
    let client = cluster.client(0).await?;
    let mut checked = 0;
    let mut healing_timeout = HEALING_TIMEOUT;
    for (seed, chain_acks) in durable_acks.all() {
        let lost = find_lost_blocks(&client, seed, &chain_acks, Instant::now() + healing_timeout).await?;
        checked += chain_acks.iter().flatten().count() as u64;
        if lost.is_empty() {
            continue;
        }
        // After one lost chain, check the others without waiting for them.
        healing_timeout = Duration::ZERO;
        let held = locate_chain(cluster, seed).await?;
        for index in lost {
            let Some(durable_ack) = chain_acks[index] else { continue };
            recorder.record_violation(format!(
                "INV-ACK: durable block {index} of chain {seed} is lost; node {} acknowledged it {:?} after the \
                 start (existed: {}); the nodes report these locations: {:?}",
                durable_ack.node,
                durable_ack.at.duration_since(started),
                durable_ack.existed,
                held.iter().map(|of_node| &of_node[index]).collect::<Vec<_>>(),
            ));
        }
    }
    Ok(checked)
}

/// Returns the locations of a chain's blocks according to each node.
async fn locate_chain(cluster: &TestCluster, seed: u64) -> anyhow::Result<Vec<Vec<Vec<Replica>>>> {
    let chain = chain(seed, CHAIN_BLOCKS);
    let mut held = Vec::new();
    for node in &cluster.nodes {
        let client = Client::new(ClientConfig::new([node.control_address()]))?;
        held.push(client.lookup(&chain, Some(Duration::from_secs(5))).await.replicas().to_vec());
    }
    Ok(held)
}

/// Returns the acknowledged blocks of a chain that cannot be read. Repeats the reads until the recovery time is over.
async fn find_lost_blocks(
    client: &Client,
    seed: u64,
    chain_acks: &ChainAcks,
    until: Instant,
) -> anyhow::Result<Vec<usize>> {
    let chain = chain(seed, CHAIN_BLOCKS);
    loop {
        let got = get_all(client, &chain, BLOCK_BYTES, Duration::from_secs(5)).await?;
        let lost: Vec<usize> =
            got.misses.iter().map(|(index, _)| *index).filter(|index| chain_acks[*index].is_some()).collect();
        if lost.is_empty() || Instant::now() > until {
            return Ok(lost);
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}
