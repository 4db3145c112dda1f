//! A scenario on hearthd processes on loopback, with clients that behave like engines.
//!
//! Each request looks its chain up, reads the stored prefix and puts the rest. All nodes are on this host, so the clients
//! reach each of them through shared memory, and no node copies popular blocks.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use hearth_client::{
    BlockBuf, Chain, Client, ClientConfig, GetOptions, GetResult, Hit, LookupResult, NodeRemoval, PutBlock,
    PutOptions, PutResult, with_trace,
};
use hearth_harness::blocks::chain;
use hearth_harness::{ClusterOptions, NodeOptions, NodeProcess, TIMEOUT, TestCluster};
use hearth_pool::simulation::{ClusterEvent, RequestOutcome, Scenario, SimulationReport};
use hearth_proto::limits::{EXTENT_BYTES, SECTOR_BYTES};
use hearth_proto::{BlockKey, NodeId, Tier, v1};
use hearth_workload::content;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::plan::{SECONDS_PER_DAY, record_bytes};
use super::sessions::BlockSizes;

/// Memory of each node: the smallest arena.
pub(super) const MEMORY_BYTES: u64 = EXTENT_BYTES as u64;
/// Bytes at the start of a block that depend on its key and are verified. The rest is zero, which saves processor time.
const VERIFIED_BYTES: usize = SECTOR_BYTES;
/// A node may exceed its write budget by the budget of this time, but at most by 1/[`BURST_DISK_DIVISOR`] of its disk.
const BURST_SECONDS: f64 = 3_600.0;
const BURST_DISK_DIVISOR: u64 = 8;
/// Interval of the attempts to remove a draining node. Each attempt counts blocks, so frequent ones would slow the
/// nodes.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The result of a scenario on real nodes.
pub(super) struct NodesReport {
    /// The counts that a simulation returns too. Moves and writes are counted only in a scenario without events, because a
    /// restart resets the counters of a node.
    pub(super) counts: SimulationReport,
    /// For each request, the hits on blocks that were in memory and on no disk. The disks alone would have missed them.
    pub(super) memory_only_hits: Vec<u64>,
    /// The largest share that a node has used of its write budget and its burst; `None` without a budget.
    pub(super) used_budget_share: Option<f64>,
    /// The bytes that all nodes have written to their disks, divided by the payload bytes of the new blocks.
    pub(super) written_per_put_byte: f64,
    pub(super) elapsed: Duration,
}

/// The client of the sessions on one node.
#[derive(Clone)]
struct EngineClient {
    client: Client,
    home: NodeId,
    /// The mean size of a block.
    block_bytes: u64,
    sizes: BlockSizes,
}

#[derive(Clone, Copy, Default)]
struct EngineOutcome {
    outcome: RequestOutcome,
    memory_only_hits: u64,
    put_bytes: u64,
}

/// The state that the sender of the requests shares with the task that applies the events.
struct ReplayState<'a> {
    scenario: &'a Scenario,
    /// Index of the request that has started last.
    started_request: watch::Sender<usize>,
    /// Whether each node that the scenario starts with serves requests. Nodes that join later have no sessions.
    is_up: Vec<AtomicBool>,
}

/// Starts a hearthd process for each node of `scenario`, sends its requests and applies its events, and returns the
/// counts. If `write_budget_bytes` is set, each node may write that many bytes per day to its disk.
pub(super) async fn replay(
    scenario: &Scenario,
    sizes: &BlockSizes,
    write_budget_bytes: Option<u64>,
) -> anyhow::Result<NodesReport> {
    let node_count = scenario.capacity_blocks.len();
    let options = ClusterOptions { nodes: node_count, ..ClusterOptions::default() };
    let mut cluster = TestCluster::start_each(options, |index| {
        node_options(scenario, scenario.capacity_blocks[index], write_budget_bytes)
    })
    .await?;
    let policy = v1::ClusterPolicy {
        replicas: scenario.replicas,
        transfer_bytes_per_second: scenario.transfer_bytes_per_second,
        ..Default::default()
    };
    cluster.set_policy(policy).await?;

    let mut engines = Vec::new();
    for index in 0..node_count {
        let client = Client::connect(ClientConfig::new(cluster.seeds(index))).await?;
        let home = NodeId(cluster.node_id(index).await?);
        engines.push(EngineClient { client, home, block_bytes: scenario.block_bytes, sizes: sizes.clone() });
    }

    let state = ReplayState {
        scenario,
        started_request: watch::Sender::new(0),
        is_up: (0..node_count).map(|_| AtomicBool::new(true)).collect(),
    };
    let started = Instant::now();
    let (served, ()) = tokio::try_join!(state.send_requests(&engines), state.apply_events(&mut cluster))?;
    let mut report = NodesReport {
        counts: SimulationReport::default(),
        memory_only_hits: served.iter().map(|request| request.memory_only_hits).collect(),
        used_budget_share: None,
        written_per_put_byte: 0.0,
        elapsed: started.elapsed(),
    };
    report.counts.requests = served.iter().map(|request| request.outcome).collect();
    if !scenario.events.is_empty() {
        return Ok(report);
    }

    let put_bytes: u64 = served.iter().map(|request| request.put_bytes).sum();
    for index in 0..node_count {
        let status = cluster.status(index).await?;
        let store = status.store.unwrap_or_default();
        report.counts.moved_blocks += status.pool.unwrap_or_default().moved_bytes / scenario.block_bytes;
        report.written_per_put_byte += store.nvme_written_bytes as f64 / put_bytes as f64;
        if let Some(budget_bytes) = write_budget_bytes {
            let allowed_bytes =
                allowed_write_bytes(budget_bytes, store.nvme_capacity_bytes, started.elapsed());
            // The last write may start while only a part of its size is left in the budget.
            let share = store.nvme_written_bytes as f64 / (allowed_bytes + record_bytes(scenario) as f64);
            let largest_share = report.used_budget_share.unwrap_or(0.0);
            report.used_budget_share = Some(share.max(largest_share));
        }
    }
    Ok(report)
}

/// Returns the number of extents that a disk needs to hold `capacity_blocks` blocks of the scenario's block size.
pub(super) fn count_extents(scenario: &Scenario, capacity_blocks: usize) -> usize {
    let extent_blocks = EXTENT_BYTES / record_bytes(scenario) as usize;
    capacity_blocks.div_ceil(extent_blocks)
}

/// Returns the options of a node of `scenario` that has the smallest arena, and a disk for `capacity_blocks`.
fn node_options(scenario: &Scenario, capacity_blocks: usize, write_budget_bytes: Option<u64>) -> NodeOptions {
    let mut extra = Vec::new();
    if !scenario.is_pooled {
        extra.push("--separate-cache".to_owned());
    }
    if let Some(budget_bytes) = write_budget_bytes {
        extra.push(format!("--write-budget={budget_bytes}"));
    }
    NodeOptions {
        host_capacity: MEMORY_BYTES.to_string(),
        nvme_capacity: (count_extents(scenario, capacity_blocks) * EXTENT_BYTES).to_string(),
        extra,
        ..NodeOptions::production()
    }
}

/// Returns the bytes that a node may write in `elapsed` with a budget of `budget_bytes` per day. They include the
/// *burst*, the amount by which a node may run ahead of its budget.
fn allowed_write_bytes(budget_bytes: u64, disk_bytes: u64, elapsed: Duration) -> f64 {
    let bytes_per_second = budget_bytes as f64 / SECONDS_PER_DAY;
    let burst_bytes_max = (disk_bytes / BURST_DISK_DIVISOR) as f64;
    let burst_bytes = (bytes_per_second * BURST_SECONDS).min(burst_bytes_max);
    burst_bytes + bytes_per_second * elapsed.as_secs_f64()
}

impl ReplayState<'_> {
    /// Sends each request of the scenario through the client of its node at its planned time, and returns the results
    /// when all have ended. A request whose node is down at its start or at its end has a result of zeros.
    async fn send_requests(&self, engines: &[EngineClient]) -> anyhow::Result<Vec<EngineOutcome>> {
        let scenario = self.scenario;
        let started = Instant::now();
        let mut results = vec![EngineOutcome::default(); scenario.requests.len()];
        let mut in_flight = JoinSet::new();
        for (index, request) in scenario.requests.iter().enumerate() {
            // Requests start in groups, so that they are concurrent on a fast machine too.
            let position = index.next_multiple_of(scenario.concurrency);
            let start_at = started + scenario.request_interval.mul_f64(position as f64);
            if Instant::now() < start_at {
                tokio::time::sleep_until(start_at.into()).await;
            }
            if in_flight.len() >= scenario.concurrency {
                self.finish_request(&mut in_flight, &mut results).await?;
            }

            self.started_request.send_replace(index);
            if !self.is_up[request.home].load(Ordering::Relaxed) {
                continue;
            }
            let engine = engines[request.home].clone();
            let blocks = request.blocks.clone();
            in_flight.spawn(async move { (index, engine.serve(&blocks).await) });
        }
        while !in_flight.is_empty() {
            self.finish_request(&mut in_flight, &mut results).await?;
        }
        Ok(results)
    }

    /// Waits until any request in `in_flight` ends, and stores its result in `results`. The result is dropped if the
    /// request's node is down by then. `in_flight` must not be empty.
    async fn finish_request(
        &self,
        in_flight: &mut JoinSet<(usize, anyhow::Result<EngineOutcome>)>,
        results: &mut [EngineOutcome],
    ) -> anyhow::Result<()> {
        let (index, served) = in_flight.join_next().await.expect("a request is in flight")?;
        let served = served.with_context(|| format!("request {index} failed"))?;
        let home = self.scenario.requests[index].home;
        if self.is_up[home].load(Ordering::Relaxed) {
            results[index] = served;
        }
        Ok(())
    }

    /// Applies the events of the scenario in order. Each event waits until the request for which it is planned has
    /// started, and until the previous event is complete.
    async fn apply_events(&self, cluster: &mut TestCluster) -> anyhow::Result<()> {
        let mut started_request = self.started_request.subscribe();
        for &(index, event) in &self.scenario.events {
            let began_at = *started_request.wait_for(|started| *started >= index).await?;
            self.apply_event(cluster, event).await.with_context(|| format!("{event:?} failed"))?;
            let ended_at = *started_request.borrow();
            eprintln!("{event:?}: planned at request {index}, from request {began_at} to {ended_at}");
        }
        Ok(())
    }

    /// Restarts, kills, drains or adds a node, and returns when that is complete. A node is marked as down before its
    /// process stops, so that its requests are skipped.
    async fn apply_event(&self, cluster: &mut TestCluster, event: ClusterEvent) -> anyhow::Result<()> {
        match event {
            ClusterEvent::Restart(index) => {
                self.is_up[index].store(false, Ordering::Relaxed);
                let node = &mut cluster.nodes[index];
                node.stop(TIMEOUT).await?;
                node.launch()?;
                node.wait_ready(TIMEOUT).await?;
                self.is_up[index].store(true, Ordering::Relaxed);
            }
            ClusterEvent::Kill(index) => {
                self.is_up[index].store(false, Ordering::Relaxed);
                cluster.nodes[index].kill()?;
            }
            ClusterEvent::Drain(index) => {
                drain_and_remove(cluster, index).await?;
                self.is_up[index].store(false, Ordering::Relaxed);
                cluster.nodes[index].kill()?;
            }
            ClusterEvent::AddNode { capacity_blocks } => {
                let folder = cluster.folder().join(format!("node-{}", cluster.nodes.len()));
                let seed = cluster.nodes[0].control_address();
                let options = node_options(self.scenario, capacity_blocks, None);
                let mut node = NodeProcess::start(folder, Some(seed), options)?;
                node.wait_ready(TIMEOUT).await?;
                cluster.nodes.push(node);
            }
        }
        Ok(())
    }
}

/// Drains node `index` and removes it from the cluster, as an operator does. Its process continues to run.
async fn drain_and_remove(cluster: &mut TestCluster, index: usize) -> anyhow::Result<()> {
    let node_id = cluster.node_id(index).await?;
    cluster.set_draining(index, true).await?;
    let operator = cluster.client(0).await?;
    let until = Instant::now() + TIMEOUT;
    // The cluster refuses the removal until the drain has ended.
    while let Err(refusal) = operator.admin().remove_node(NodeId(node_id), NodeRemoval::IfDrained).await {
        ensure!(Instant::now() < until, "the drain has not ended within {TIMEOUT:?}: {refusal}");
        tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
    }
    Ok(())
}

impl EngineClient {
    /// Serves one request as an engine does: looks its chain up, reads the stored prefix, and puts the remaining
    /// blocks. Returns the counts of its hits and puts.
    async fn serve(&self, block_numbers: &[u32]) -> anyhow::Result<EngineOutcome> {
        let chain = Chain::from_keys(block_numbers.iter().copied().map(key_of).collect())?;
        let block_bytes = self.block_bytes_of(block_numbers[0]);
        let lookup = self.client.lookup(&chain, None).await;
        let serving_nodes = self.read_prefix(&lookup, block_bytes).await?;
        let hit_blocks = serving_nodes.len();
        let (hit_replicas, missed_replicas) = lookup.replicas().split_at(hit_blocks);

        let mut served = EngineOutcome::default();
        served.outcome.requested_blocks = chain.len() as u64;
        served.outcome.hit_blocks = hit_blocks as u64;
        served.outcome.local_blocks = serving_nodes.iter().filter(|node| **node == self.home).count() as u64;
        // An orphan is stored but useless, because it comes after the first block that could not be read.
        let after_first_miss = missed_replicas.iter().skip(1);
        served.outcome.orphan_blocks =
            after_first_miss.filter(|replicas| !replicas.is_empty()).count() as u64;
        for replicas in hit_replicas {
            if replicas.iter().all(|replica| replica.tier != Tier::Nvme) {
                served.memory_only_hits += 1;
            }
        }

        let mut new_blocks = Vec::new();
        for (index, key) in chain.keys().iter().enumerate().skip(hit_blocks) {
            let mut payload = vec![0; block_bytes];
            content::fill(key, &mut payload[..VERIFIED_BYTES]);
            new_blocks.push(PutBlock::new(index, payload));
        }
        for result in
            with_trace(lookup.trace(), self.client.put(&chain, &new_blocks, PutOptions::default())).await?
        {
            if let PutResult::Stored { node, existed: false } = result {
                served.outcome.put_blocks += 1;
                served.put_bytes += block_bytes as u64;
                if node != self.home {
                    served.outcome.overflow_blocks += 1;
                }
            }
        }
        Ok(served)
    }

    /// Returns the size of a block, which is that of all blocks in its chain. Its record has one more sector.
    fn block_bytes_of(&self, block_number: u32) -> usize {
        let mean_record_sectors = (self.block_bytes / SECTOR_BYTES as u64 + 1) as f64;
        let record_sectors = (mean_record_sectors * self.sizes.of(block_number)).round() as usize;
        (record_sectors - 1).max(1) * SECTOR_BYTES
    }

    /// Reads and verifies the blocks that `lookup` has found at the start of its chain. Returns the node that served each
    /// block, up to the first miss. Fails if a block has wrong bytes.
    async fn read_prefix(&self, lookup: &LookupResult, block_bytes: usize) -> anyhow::Result<Vec<NodeId>> {
        let held_blocks = lookup.held_prefix();
        if held_blocks == 0 {
            return Ok(Vec::new());
        }
        let buffers = (0..held_blocks).map(|index| (index, BlockBuf::in_place())).collect();
        let mut sources = vec![None; held_blocks];
        let mut errors = Vec::new();
        let keys = lookup.chain().keys();
        self.client
            .get(lookup, buffers, GetOptions::default(), |index, result| {
                let GetResult::Hit(hit) = result else { return };
                match Self::verify(&keys[index], &hit, block_bytes) {
                    Ok(()) => sources[index] = Some(hit.node),
                    Err(error) => errors.push(error),
                }
            })
            .await?;
        if let Some(error) = errors.pop() {
            return Err(error);
        }
        Ok(sources.into_iter().map_while(|source| source).collect())
    }

    /// Fails if the block in `hit` has a wrong length, or if its first [`VERIFIED_BYTES`] do not belong to `key`.
    fn verify(key: &BlockKey, hit: &Hit, block_bytes: usize) -> anyhow::Result<()> {
        let bytes = hit.buffer.as_slice();
        let is_correct = bytes.len() == block_bytes
            && content::verify(key, VERIFIED_BYTES, &bytes[..VERIFIED_BYTES]).is_ok();
        // Wrong bytes are no violation once the buffer reports them as invalid, as it does when their node stops.
        ensure!(is_correct || !hit.buffer.is_current(), "INV-BYTES: block {key} has wrong bytes");
        Ok(())
    }
}

/// Returns the key of a numbered block of the workload.
fn key_of(block_number: u32) -> BlockKey {
    chain(block_number.into(), 1).keys()[0]
}
