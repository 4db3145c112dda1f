//! `processes`: start, idle cost and recovery of a cluster of a hundred hearthd processes on one machine.
//!
//! The large cluster is compared with one of ten nodes that has the same flags. The first five nodes of both are the
//! directory nodes. The costs of a storage node are means over the storage nodes, measured without clients.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::Context;
use clap::Args;
use hearth_client::{Client, ClientConfig};
use hearth_proto::limits::{DIRECTORY_NODES_DEFAULT, RAFT_ELECTION_MS_MAX};
use hearth_proto::v1::directory_client::DirectoryClient;
use hearth_proto::{AckLevel, v1};
use hearth_tests::blocks::{chain, get_until_found};
use hearth_tests::{ClusterOptions, NodeOptions, NodeProcess, TestCluster};
use hearth_workload::{Figure, Goal};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::task::JoinSet;
use tonic::transport::Endpoint;

use super::block_source::block_key;
use crate::ReportArgs;
use crate::measure::{process_cpu_s, process_resident_bytes};

const TIMEOUT: Duration = Duration::from_secs(300);
const DIRECTORY_NODES: usize = DIRECTORY_NODES_DEFAULT as usize;
/// Size of the cluster with which the large one is compared.
const SMALL_NODES: usize = 10;
/// Time after the start in which the nodes finish their reports, before they count as idle.
const SETTLE_TIME: Duration = Duration::from_secs(3);
const BLOCK_BYTES: usize = 16 << 10;
/// Keys of a prompt with 128,000 tokens.
const PROMPT_BLOCKS: u64 = 500;
/// Timeout of a client's connection and of its lookup. It is long, because all clients share the cores of this machine.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(30);
/// Longest pause of a client between two attempts, as in the client library.
const CLIENT_PAUSE_MAX: Duration = Duration::from_secs(5);

#[derive(Debug, Args)]
pub(crate) struct ProcessesArgs {
    /// Number of processes.
    #[arg(long, default_value_t = 100, default_value_if("quick", "true", "20"))]
    #[arg(value_parser = clap::value_parser!(u16).range(10..))]
    nodes: u16,
    /// Seconds without load in each cluster.
    #[arg(long, default_value_t = 60, default_value_if("quick", "true", "8"))]
    idle_seconds: u64,
    /// Number of clients that connect at the same time.
    #[arg(long, default_value_t = 10_000, default_value_if("quick", "true", "500"))]
    clients: usize,
    /// The election timeout of all nodes.
    #[arg(long, default_value_t = RAFT_ELECTION_MS_MAX)]
    election_timeout_ms: u64,
    #[command(flatten)]
    report: ReportArgs,
}

/// What an idle cluster does, and the mean costs of its storage nodes.
struct IdleCosts {
    elections: u64,
    resident_mib: f64,
    sockets: f64,
    cpu_percent: f64,
}

/// Runs the benchmark. Returns false if a block was lost or, with `--check`, a goal was missed.
pub(crate) async fn run(args: ProcessesArgs) -> anyhow::Result<bool> {
    let (nodes, idle_time) = (usize::from(args.nodes), Duration::from_secs(args.idle_seconds));
    let small = measure_idle(&start(SMALL_NODES, &args).await?, idle_time).await?;
    let began = Instant::now();
    let mut cluster = start(nodes, &args).await?;
    let ready_s = began.elapsed().as_secs_f64();
    eprintln!("processes: {nodes} nodes are ready after {ready_s:.1} s");
    let declared_down = sum_incarnations(&cluster).await? - nodes as u64;
    let large = measure_idle(&cluster, idle_time).await?;

    // Every third node is killed, among them one directory node. The blocks are on a node that survives.
    let (is_killed, blocks) = (|index: usize| index % 3 == 2, chain(1, 8));
    cluster.put_on(DIRECTORY_NODES + 1, &blocks, BLOCK_BYTES, AckLevel::Host).await?;
    let began = Instant::now();
    for index in (0..nodes).filter(|index| is_killed(*index)) {
        cluster.nodes[index].kill()?;
    }
    wait_nodes_up(&cluster, nodes - nodes / 3).await?;
    let detected_s = began.elapsed().as_secs_f64();
    let began = Instant::now();
    launch(&mut cluster).await?;
    let healed_s = began.elapsed().as_secs_f64();
    eprintln!("processes: a third of the nodes is back after {healed_s:.1} s");
    let mut lost = 0;
    for index in (0..nodes).filter(|index| is_killed(*index)) {
        lost += get_until_found(&cluster.client(index).await?, &blocks, BLOCK_BYTES).await?.misses.len();
    }

    let compare = |name: &str, unit: &str, cost: fn(&IdleCosts) -> f64| {
        Figure::new(format!("{name} of an idle storage node"), unit, cost(&large))
            .with_peer(format!("{SMALL_NODES} nodes"), cost(&small))
            .with_goal(Goal::RatioAtMost(1.1))
    };
    let mut figures = vec![
        Figure::new(format!("{nodes} processes: all ready"), "s", ready_s).with_goal(Goal::AtMost(60.0)),
        Figure::new("nodes declared down during the start", "nodes", declared_down as f64),
        Figure::new("elections while idle", "terms", large.elections as f64).with_goal(Goal::AtMost(0.0)),
        Figure::new("a third killed: declared down", "s", detected_s),
        Figure::new("a third restarted: all ready", "s", healed_s).with_goal(Goal::AtMost(60.0)),
        compare("resident memory", "MiB", |costs| costs.resident_mib),
        compare("open sockets", "sockets", |costs| costs.sockets),
        compare("processor time", "% of a core", |costs| costs.cpu_percent),
    ];
    figures.extend(measure_wave(&mut cluster, args.clients).await?);
    args.report.conclude(figures, lost as u64, None)
}

/// Forms a cluster of the directory nodes, and then starts all storage nodes at once.
async fn start(nodes: usize, args: &ProcessesArgs) -> anyhow::Result<TestCluster> {
    let mut node = NodeOptions::minimal(&[&format!("--election-timeout-ms={}", args.election_timeout_ms)]);
    let options =
        ClusterOptions { nodes: DIRECTORY_NODES, node: node.clone(), timeout: TIMEOUT, networks: Vec::new() };
    let mut cluster = TestCluster::start_together(options).await?;
    node.extra.push("--storage-only".into());
    for _ in DIRECTORY_NODES..nodes {
        cluster.add_node(&node)?;
    }
    launch(&mut cluster).await?;
    Ok(cluster)
}

/// Starts the stopped nodes with the directory nodes as their seeds, and waits until all nodes are ready and up.
async fn launch(cluster: &mut TestCluster) -> anyhow::Result<()> {
    let seeds = cluster.seeds(0)[..DIRECTORY_NODES].join(",");
    for node in cluster.nodes.iter_mut().filter(|node| node.process_id().is_none()) {
        node.join = Some(seeds.clone());
        node.launch()?;
    }
    for node in &mut cluster.nodes {
        node.wait_ready(TIMEOUT).await?;
    }
    wait_nodes_up(cluster, cluster.nodes.len()).await
}

async fn wait_nodes_up(cluster: &TestCluster, count: usize) -> anyhow::Result<()> {
    let client = Client::new(ClientConfig::new(vec![cluster.nodes[0].control_address()]))?;
    let has_count = async || {
        let nodes = client.nodes().await.map_or(Vec::new(), |answer| answer.nodes);
        nodes.iter().filter(|node| node.state() == v1::NodeState::Up).count() == count
    };
    TestCluster::wait_until(&format!("{count} nodes are up"), TIMEOUT, has_count).await
}

/// Connects all clients to the control leader at once. They stay connected until each has an answer to one lookup.
async fn measure_wave(cluster: &mut TestCluster, count: usize) -> anyhow::Result<[Figure; 3]> {
    let leader = cluster.wait_leader(0).await?;
    let address = cluster.nodes[leader].control_address();
    let (terms, incarnations) = (sum_terms(cluster).await?, sum_incarnations(cluster).await?);
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit })?;
    let keys = (0..PROMPT_BLOCKS).map(|number| block_key(0, number).0.to_vec().into()).collect();
    let request = v1::LookupBlocksRequest { keys, ..Default::default() };
    let (began, mut clients) = (Instant::now(), JoinSet::new());
    for _ in 0..count {
        let endpoint = Endpoint::from_shared(format!("http://{address}"))?
            .connect_timeout(CLIENT_TIMEOUT)
            .timeout(CLIENT_TIMEOUT);
        let (mut client, request) = (DirectoryClient::new(endpoint.connect_lazy()), request.clone());
        clients.spawn(async move {
            while client.lookup_blocks(request.clone()).await.is_err() {
                tokio::time::sleep(CLIENT_PAUSE_MAX.mul_f64(rand::random())).await;
            }
            client
        });
    }
    let connected =
        tokio::time::timeout(TIMEOUT, clients.join_all()).await.context("a client was not served")?;
    let served_s = began.elapsed().as_secs_f64();
    drop(connected);
    tokio::time::sleep(SETTLE_TIME).await;
    let (elections, down) =
        (sum_terms(cluster).await? - terms, sum_incarnations(cluster).await? - incarnations);
    Ok([
        Figure::new(format!("{count} clients connect to the leader: all served"), "s", served_s),
        Figure::new("elections meanwhile", "terms", elections as f64).with_goal(Goal::AtMost(0.0)),
        Figure::new("nodes declared down meanwhile", "nodes", down as f64).with_goal(Goal::AtMost(0.0)),
    ])
}

async fn sum_incarnations(cluster: &TestCluster) -> anyhow::Result<u64> {
    Ok(cluster.client(0).await?.nodes().await?.nodes.iter().map(|node| node.incarnation).sum())
}

async fn measure_idle(cluster: &TestCluster, time: Duration) -> anyhow::Result<IdleCosts> {
    // With its first put, a storage node connects to all directory nodes. Before it, their number depends on chance.
    for index in DIRECTORY_NODES..cluster.nodes.len() {
        cluster.put_on(index, &chain(index as u64, 1), BLOCK_BYTES, AckLevel::Host).await?;
    }
    tokio::time::sleep(SETTLE_TIME).await;
    let ids: Option<Vec<u32>> =
        cluster.nodes[DIRECTORY_NODES..].iter().map(NodeProcess::process_id).collect();
    let ids = ids.context("a node is not running")?;
    let mean = |cost: fn(u32) -> anyhow::Result<f64>| {
        anyhow::Ok(ids.iter().map(|id| cost(*id)).sum::<anyhow::Result<f64>>()? / ids.len() as f64)
    };
    let terms_before = sum_terms(cluster).await?;
    let (cpu_before_s, began) = (mean(process_cpu_s)?, Instant::now());
    tokio::time::sleep(time).await;
    Ok(IdleCosts {
        cpu_percent: (mean(process_cpu_s)? - cpu_before_s) * 100.0 / began.elapsed().as_secs_f64(),
        resident_mib: mean(|id| Ok(process_resident_bytes(id)? as f64 / f64::from(1 << 20)))?,
        sockets: mean(count_sockets)?,
        elections: sum_terms(cluster).await? - terms_before,
    })
}

/// Returns the sum of the highest terms of all groups.
async fn sum_terms(cluster: &TestCluster) -> anyhow::Result<u64> {
    let mut terms = BTreeMap::new();
    for index in 0..DIRECTORY_NODES {
        for group in cluster.status(index).await?.groups {
            let term = terms.entry(group.group_id).or_insert(0);
            *term = group.term.max(*term);
        }
    }
    Ok(terms.values().sum())
}

fn count_sockets(id: u32) -> anyhow::Result<f64> {
    let files = std::fs::read_dir(format!("/proc/{id}/fd"))?.flatten();
    let targets = files.filter_map(|file| std::fs::read_link(file.path()).ok());
    Ok(targets.filter(|target| target.to_string_lossy().starts_with("socket:")).count() as f64)
}
