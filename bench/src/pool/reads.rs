//! Read throughput from real nodes. Each node has its own network namespace, and a rate-limited link.
//!
//! The clients run outside these namespaces and use TCP, so every byte that they read passes a limited link.

use std::time::{Duration, Instant};

use anyhow::Context;
use futures::future::try_join_all;
use hearth_client::{Chain, Client, ClientConfig};
use hearth_harness::blocks::{chain, get_all, put_all};
use hearth_harness::{ClusterOptions, Network, NodeOptions, TIMEOUT, TestCluster};
use hearth_proto::limits::EXTENT_BYTES;
use hearth_proto::{AckLevel, v1};
use hearth_workload::{Figure, Goal};

use crate::measure::percentile;

/// Rate of each link while reads are measured. Eight of them must not exceed what two cores can verify.
const READ_LINK_BYTES_PER_SECOND: u64 = 25_000_000;
const READ_BLOCK_BYTES: usize = 128 << 10;
const READ_CHAIN_BLOCKS: usize = 32;
/// Time that the cluster has to adapt to a slow link before reads are measured. The metric names include it.
const ADAPTATION: Duration = Duration::from_secs(5);
/// Time that the cluster has to copy a popular chain before reads are measured.
const POPULAR_ADAPTATION: Duration = ADAPTATION.saturating_mul(3);
/// Duration of each measurement of reads.
const MEASUREMENT: Duration = Duration::from_secs(8);

/// A cluster with its network, which must outlive it.
struct LimitedCluster {
    cluster: TestCluster,
    network: Network,
}

/// Whether the nodes of a cluster share their capacity.
#[derive(Clone, Copy)]
enum CacheMode {
    Pooled,
    Separate,
}

/// The reads of one chain by many readers.
struct PopularReads {
    /// Rate of all readers together.
    bytes_per_second: f64,
    /// The blocks that the busiest node has served, divided by the mean of all nodes.
    imbalance: f64,
}

impl LimitedCluster {
    /// Starts nodes with the smallest disks, and limits their links.
    async fn start(node_count: usize, mode: CacheMode) -> anyhow::Result<Self> {
        let network =
            Network::new(node_count).context("network namespaces need root; try --part simulation,nodes")?;
        let extra = match mode {
            CacheMode::Pooled => Vec::new(),
            CacheMode::Separate => vec!["--separate-cache".into()],
        };
        let node = NodeOptions {
            host_capacity: "128MiB".into(),
            nvme_capacity: EXTENT_BYTES.to_string(),
            extra,
            ..NodeOptions::production()
        };
        let networks = network.nodes().to_vec();
        let options = ClusterOptions { nodes: node_count, node, networks, ..Default::default() };
        let cluster = TestCluster::start(options).await?;
        for index in 0..node_count {
            network.limit_rate(index, READ_LINK_BYTES_PER_SECOND)?;
        }
        Ok(Self { cluster, network })
    }

    /// Connects a client that prefers node `home` and does not use shared memory.
    async fn client(&self, home: usize) -> anyhow::Result<Client> {
        let config = ClientConfig {
            socket_dir: None,
            deadline: TIMEOUT,
            connect_timeout: TIMEOUT,
            ..ClientConfig::new(self.cluster.seeds(home))
        };
        Ok(Client::connect(config).await?)
    }

    async fn statuses(&self) -> anyhow::Result<Vec<v1::ReadStatusResponse>> {
        try_join_all((0..self.cluster.nodes.len()).map(|index| self.cluster.status(index))).await
    }

    /// Returns the number of blocks that each node has served.
    async fn served_blocks(&self) -> anyhow::Result<Vec<u64>> {
        let stores = self.statuses().await?.into_iter().map(|status| status.store.unwrap_or_default());
        Ok(stores.map(|store| store.gets_host + store.gets_nvme).collect())
    }

    /// Whether the committed directory has the whole chain. Asks the first node, because storage nodes have no directory.
    async fn is_chain_listed(&self) -> bool {
        self.cluster.committed_blocks(0).await.is_ok_and(|blocks| blocks == READ_CHAIN_BLOCKS as u64)
    }

    /// Returns the number of nodes that have the whole chain on their disks, or 0 if a node does not respond.
    async fn count_replicas(&self) -> usize {
        let Ok(statuses) = self.statuses().await else { return 0 };
        let stores = statuses.into_iter().map(|status| status.store.unwrap_or_default());
        stores.filter(|store| store.nvme_blocks == READ_CHAIN_BLOCKS as u64).count()
    }
}

/// Measures sixteen readers of one chain on eight nodes, with and without copies of popular blocks.
pub(super) async fn measure_popular_chain() -> anyhow::Result<Vec<Figure>> {
    let pooled = read_popular_chain(CacheMode::Pooled).await?;
    let separate = read_popular_chain(CacheMode::Separate).await?;

    let rate =
        Figure::new("16 readers of one chain on 8 nodes: total rate", "MB/s", pooled.bytes_per_second / 1e6);
    let imbalance =
        Figure::new("16 readers of one chain on 8 nodes: busiest node ÷ mean", "", pooled.imbalance);
    Ok(vec![
        rate.clone()
            .with_peer("one link", READ_LINK_BYTES_PER_SECOND as f64 / 1e6)
            .with_goal(Goal::RatioAtLeast(4.0)),
        rate.with_peer("separate caches", separate.bytes_per_second / 1e6),
        imbalance.with_peer("separate caches", separate.imbalance).with_goal(Goal::AtMost(2.0)),
    ])
}

/// Starts eight nodes, stores a chain on the first, and lets two clients of each node read that chain repeatedly. After
/// the cluster has had time to copy the chain, measures the total rate and how evenly the nodes serve the reads.
async fn read_popular_chain(mode: CacheMode) -> anyhow::Result<PopularReads> {
    let nodes = LimitedCluster::start(8, mode).await?;
    let chain = chain(1, READ_CHAIN_BLOCKS);
    let writer = nodes.client(0).await?;
    put_all(&writer, &chain, READ_BLOCK_BYTES, AckLevel::Durable).await?;
    drop(writer);
    TestCluster::wait_until("the chain is listed", TIMEOUT, async || nodes.is_chain_listed().await).await?;
    let readers = try_join_all((0..16).map(|reader| nodes.client(reader % 8))).await?;
    read_concurrently(&readers, &chain, POPULAR_ADAPTATION).await?;

    let served_before = nodes.served_blocks().await?;
    let started = Instant::now();
    let complete_reads = read_concurrently(&readers, &chain, MEASUREMENT).await?;
    let read_bytes = complete_reads * READ_CHAIN_BLOCKS * READ_BLOCK_BYTES;
    let bytes_per_second = read_bytes as f64 / started.elapsed().as_secs_f64();

    let served_after = nodes.served_blocks().await?;
    let served: Vec<f64> =
        served_after.iter().zip(served_before).map(|(after, before)| (after - before) as f64).collect();
    let busiest_blocks = served.iter().copied().fold(0.0, f64::max);
    let total_blocks: f64 = served.iter().sum();
    let imbalance = busiest_blocks * served.len() as f64 / total_blocks;
    Ok(PopularReads { bytes_per_second, imbalance })
}

/// Lets all readers read a chain for `duration`, each in its own task. Returns the number of reads without a miss.
async fn read_concurrently(readers: &[Client], chain: &Chain, duration: Duration) -> anyhow::Result<usize> {
    let mut tasks = Vec::new();
    for reader in readers {
        tasks.push(tokio::spawn(read_for(reader.clone(), chain.clone(), duration)));
    }
    let mut complete_reads = 0;
    for times_ms in try_join_all(tasks).await? {
        complete_reads += times_ms?.iter().filter(|time_ms| time_ms.is_finite()).count();
    }
    Ok(complete_reads)
}

/// Measures p99 read latency for a chain with three replicas: with equal links, while one replica's link has 1% of its rate,
/// and after that limit is removed. Also checks that the cluster reports the slow node.
pub(super) async fn measure_slow_replica() -> anyhow::Result<Vec<Figure>> {
    let slow_node = 2;
    let mut nodes = LimitedCluster::start(3, CacheMode::Pooled).await?;
    nodes.cluster.set_policy(v1::ClusterPolicy { replicas: 3, ..Default::default() }).await?;
    let client = nodes.client(0).await?;
    let chain = chain(1, READ_CHAIN_BLOCKS);
    put_all(&client, &chain, READ_BLOCK_BYTES, AckLevel::Durable).await?;
    TestCluster::wait_until("three replicas", TIMEOUT, async || nodes.count_replicas().await == 3).await?;
    let normal_ms = p99_after_adaptation(&client, &chain).await?;

    nodes.network.limit_rate(slow_node, READ_LINK_BYTES_PER_SECOND / 100)?;
    let limited_ms = p99_after_adaptation(&client, &chain).await?;
    let status = nodes.cluster.status(0).await?;
    let reported_node_ids = status.pool.unwrap_or_default().slow_node_ids;

    nodes.network.limit_rate(slow_node, READ_LINK_BYTES_PER_SECOND)?;
    let slow_node_id = nodes.cluster.node_id(slow_node).await?;
    let is_reported = reported_node_ids == [slow_node_id];
    let restored_ms = p99_after_adaptation(&client, &chain).await?;

    Ok(vec![
        Figure::new("1 of 3 replicas limited to 1%: p99 of reads from 5 s on", "ms", limited_ms)
            .with_peer("before the limit", normal_ms)
            .with_goal(Goal::RatioAtMost(2.0)),
        Figure::new("1 of 3 replicas limited to 1%: that node is reported", "", f64::from(is_reported))
            .with_goal(Goal::AtLeast(1.0)),
        Figure::new("the limit is removed: p99 of reads from 5 s on", "ms", restored_ms)
            .with_peer("before the limit", normal_ms),
    ])
}

/// Reads `chain` for [`ADAPTATION`], so that the cluster can adapt to its links, and then for [`MEASUREMENT`]. Returns
/// the 99th percentile of the reads in the second period, in milliseconds.
async fn p99_after_adaptation(client: &Client, chain: &Chain) -> anyhow::Result<f64> {
    read_for(client.clone(), chain.clone(), ADAPTATION).await?;
    let times_ms = read_for(client.clone(), chain.clone(), MEASUREMENT).await?;
    percentile(&times_ms, 0.99).context("no read has ended")
}

/// Reads and verifies `chain` repeatedly for `duration`. Returns the milliseconds of each read, or infinity for a read
/// with a miss.
async fn read_for(client: Client, chain: Chain, duration: Duration) -> anyhow::Result<Vec<f64>> {
    let until = Instant::now() + duration;
    let mut times_ms = Vec::new();
    while Instant::now() < until {
        let started = Instant::now();
        let misses = get_all(&client, &chain, READ_BLOCK_BYTES, TIMEOUT).await?.misses;
        if misses.is_empty() {
            times_ms.push(started.elapsed().as_secs_f64() * 1e3);
        } else {
            times_ms.push(f64::INFINITY);
        }
    }
    Ok(times_ms)
}
