//! Rates of reads from real nodes. Each node has its own network namespace, and the rate of its link is limited.
//!
//! The clients run outside these namespaces and use TCP, so every byte that they read passes a limited link.

use std::time::{Duration, Instant};

use anyhow::Context;
use futures::future::try_join_all;
use hearth_client::{Chain, Client, ClientConfig};
use hearth_proto::limits::EXTENT_BYTES;
use hearth_proto::{AckLevel, v1};
use hearth_tests::blocks::{chain, get_all, put_all};
use hearth_tests::{ClusterOptions, Network, NodeOptions, TIMEOUT, TestCluster};
use hearth_workload::{Figure, Goal};

use crate::measure::percentile;

/// Rate of each link while reads are measured. Eight of them must not exceed what two cores can verify.
const READ_LINK_BYTES_PER_SECOND: u64 = 25_000_000;
const READ_BLOCK_BYTES: usize = 128 << 10;
const READ_CHAIN_BLOCKS: usize = 32;
/// The time that the cluster has to adapt, and the duration of each measurement of reads.
const ADAPTATION: Duration = Duration::from_secs(5);
const MEASUREMENT: Duration = Duration::from_secs(8);

/// A cluster with its network, which must outlive it.
struct LimitedCluster {
    cluster: TestCluster,
    network: Network,
}

impl LimitedCluster {
    /// Starts nodes with the smallest disks. Without `is_pooled`, they are separate caches.
    async fn start(node_count: usize, is_pooled: bool) -> anyhow::Result<Self> {
        let network =
            Network::new(node_count).context("network namespaces need root; try --part simulation,nodes")?;
        let node = NodeOptions {
            host_capacity: "128MiB".into(),
            nvme_capacity: EXTENT_BYTES.to_string(),
            extra: if is_pooled { Vec::new() } else { vec!["--separate-cache".into()] },
            ..NodeOptions::default()
        };
        let networks = network.nodes().to_vec();
        let options = ClusterOptions { nodes: node_count, node, networks, ..Default::default() };
        let cluster = TestCluster::start(options).await?;
        for index in 0..node_count {
            network.limit_rate(index, READ_LINK_BYTES_PER_SECOND)?;
        }
        Ok(Self { cluster, network })
    }

    async fn client(&self, home: usize) -> anyhow::Result<Client> {
        let config = ClientConfig {
            socket_dir: None,
            deadline: TIMEOUT,
            ..ClientConfig::new(self.cluster.seeds(home))
        };
        Ok(Client::connect(config).await?)
    }

    async fn statuses(&self) -> anyhow::Result<Vec<v1::ReadStatusResponse>> {
        try_join_all((0..self.cluster.nodes.len()).map(|index| self.cluster.status(index))).await
    }

    /// The blocks that each node has served.
    async fn served_blocks(&self) -> anyhow::Result<Vec<u64>> {
        let stores = self.statuses().await?.into_iter().map(|status| status.store.unwrap_or_default());
        Ok(stores.map(|store| store.gets_host + store.gets_nvme).collect())
    }
}

/// Sixteen readers of one chain on eight nodes, with and without copies of popular blocks.
pub(super) async fn measure_popular_chain() -> anyhow::Result<Vec<Figure>> {
    let [(rate, imbalance), (separate_rate, separate_imbalance)] =
        [read_popular_chain(true).await?, read_popular_chain(false).await?];
    let rate = Figure::new("16 readers of one chain on 8 nodes: total rate", "MB/s", rate / 1e6);
    let imbalance = Figure::new("16 readers of one chain on 8 nodes: busiest node ÷ mean", "", imbalance);
    Ok(vec![
        rate.clone()
            .with_peer("one link", READ_LINK_BYTES_PER_SECOND as f64 / 1e6)
            .with_goal(Goal::RatioAtLeast(4.0)),
        rate.with_peer("separate caches", separate_rate / 1e6),
        imbalance.with_peer("separate caches", separate_imbalance).with_goal(Goal::AtMost(2.0)),
    ])
}

/// Returns the bytes per second of all readers, and the blocks of the busiest node divided by the mean.
async fn read_popular_chain(is_pooled: bool) -> anyhow::Result<(f64, f64)> {
    let nodes = LimitedCluster::start(8, is_pooled).await?;
    let chain = chain(1, READ_CHAIN_BLOCKS);
    put_all(&nodes.client(0).await?, &chain, READ_BLOCK_BYTES, AckLevel::Durable).await?;
    nodes.cluster.wait_committed_blocks(READ_CHAIN_BLOCKS as u64).await?;
    let readers = try_join_all((0..16).map(|reader| nodes.client(reader % 8))).await?;
    let read_all = |duration| {
        let read = |reader: &Client| tokio::spawn(read_for(reader.clone(), chain.clone(), duration));
        try_join_all(readers.iter().map(read))
    };
    read_all(3 * ADAPTATION).await?.into_iter().try_for_each(|reads| reads.map(drop))?;
    let (before, started) = (nodes.served_blocks().await?, Instant::now());
    let reads: usize = read_all(MEASUREMENT)
        .await?
        .into_iter()
        .map(|reads| Ok(reads?.iter().filter(|ms| ms.is_finite()).count()))
        .sum::<anyhow::Result<_>>()?;
    let rate = (reads * READ_CHAIN_BLOCKS * READ_BLOCK_BYTES) as f64 / started.elapsed().as_secs_f64();
    let served: Vec<f64> = nodes
        .served_blocks()
        .await?
        .iter()
        .zip(before)
        .map(|(after, before)| (after - before) as f64)
        .collect();
    Ok((rate, served.iter().copied().fold(0.0, f64::max) * served.len() as f64 / served.iter().sum::<f64>()))
}

/// Reads of a chain with three replicas, before and after one of them is limited to 1% of its rate.
pub(super) async fn measure_slow_replica() -> anyhow::Result<Vec<Figure>> {
    let mut nodes = LimitedCluster::start(3, true).await?;
    nodes.cluster.set_policy(v1::ClusterPolicy { replicas: 3, ..Default::default() }).await?;
    let (client, chain) = (nodes.client(0).await?, chain(1, READ_CHAIN_BLOCKS));
    put_all(&client, &chain, READ_BLOCK_BYTES, AckLevel::Durable).await?;
    let is_replicated = async || {
        let statuses = nodes.statuses().await.unwrap_or_default();
        statuses
            .iter()
            .filter(|status| status.store.unwrap_or_default().nvme_blocks == READ_CHAIN_BLOCKS as u64)
            .count()
            == 3
    };
    TestCluster::wait_until("three replicas", TIMEOUT, is_replicated).await?;
    let p99_after_adaptation = async || {
        read_for(client.clone(), chain.clone(), ADAPTATION).await?;
        percentile(&read_for(client.clone(), chain.clone(), MEASUREMENT).await?, 0.99)
            .context("no read has ended")
    };
    let normal_ms = p99_after_adaptation().await?;
    nodes.network.limit_rate(2, READ_LINK_BYTES_PER_SECOND / 100)?;
    let limited_ms = p99_after_adaptation().await?;
    let slow_node_ids = nodes.cluster.status(0).await?.pool.unwrap_or_default().slow_node_ids;
    nodes.network.limit_rate(2, READ_LINK_BYTES_PER_SECOND)?;
    let is_reported = slow_node_ids == [nodes.cluster.node_id(2).await?];
    let figure =
        |name: &str, p99_ms| Figure::new(name, "ms", p99_ms).with_peer("before the limit", normal_ms);
    Ok(vec![
        figure("1 of 3 replicas limited to 1%: p99 of reads from 5 s on", limited_ms)
            .with_goal(Goal::RatioAtMost(2.0)),
        Figure::new("1 of 3 replicas limited to 1%: that node is reported", "", f64::from(is_reported))
            .with_goal(Goal::AtLeast(1.0)),
        figure("the limit is removed: p99 of reads from 5 s on", p99_after_adaptation().await?),
    ])
}

/// Reads and verifies a chain again and again. Returns the milliseconds of each read; one with a miss takes forever.
async fn read_for(client: Client, chain: Chain, duration: Duration) -> anyhow::Result<Vec<f64>> {
    let (until, mut times_ms) = (Instant::now() + duration, Vec::new());
    while Instant::now() < until {
        let started = Instant::now();
        let misses = get_all(&client, &chain, READ_BLOCK_BYTES, TIMEOUT).await?.misses;
        times_ms.push(if misses.is_empty() { started.elapsed().as_secs_f64() * 1e3 } else { f64::INFINITY });
    }
    Ok(times_ms)
}
