//! `processes`: startup, idle cost and recovery for a cluster of a hundred hearthd processes on one machine.
//!
//! The large cluster is compared with a ten-node cluster that has the same flags. The first five nodes in each are the
//! directory nodes. Storage node costs are means over the storage nodes, measured without clients.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::Context;
use clap::Args;
use hearth_client::{Client, ClientConfig};
use hearth_harness::blocks::{chain, get_when_listed};
use hearth_harness::{ClusterOptions, NodeOptions, TestCluster};
use hearth_proto::limits::{DIRECTORY_NODES_DEFAULT, RAFT_ELECTION_MS_MAX};
use hearth_proto::v1::directory_client::DirectoryClient;
use hearth_proto::{AckLevel, v1};
use hearth_workload::{Figure, Goal};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::task::JoinSet;
use tonic::transport::Endpoint;

use crate::measure::{process_cpu_s, process_resident_bytes};
use crate::{ReportArgs, Verdict};

/// Timeout for each benchmark step. It is long, because all nodes share this machine's cores.
const TIMEOUT: Duration = Duration::from_secs(300);
const DIRECTORY_NODES: usize = DIRECTORY_NODES_DEFAULT as usize;
/// Size of the cluster with which the large one is compared.
const SMALL_NODES: usize = 10;
/// Time after the start in which the nodes finish their reports, before they count as idle.
const SETTLE_TIME: Duration = Duration::from_secs(3);
const BLOCK_BYTES: usize = 16 << 10;
/// Keys of a prompt with 128,000 tokens.
const PROMPT_BLOCKS: usize = 500;
/// Timeout for a client's connection and lookup. It is long, because all clients share this machine's cores.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(30);
/// Longest pause of a client between two attempts, as in the client library.
const CLIENT_PAUSE_MAX: Duration = Duration::from_secs(5);
const _: () = assert!(
    CLIENT_TIMEOUT.as_millis() + CLIENT_PAUSE_MAX.as_millis() < TIMEOUT.as_millis(),
    "a client whose attempt has timed out needs time for another one"
);
/// Goal for the time until all nodes are ready, after their start or a restart.
const READY_GOAL_S: f64 = 60.0;
/// Goal for each cost of an idle storage node, relative to that in the small cluster.
const IDLE_COST_GOAL: f64 = 1.1;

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

/// The number of elections in an idle cluster, and the mean costs of its storage nodes.
struct IdleCosts {
    elections: u64,
    resident_mib: f64,
    sockets: f64,
    cpu_percent: f64,
}

/// The reaction of a cluster to the loss and the return of a third of its nodes.
struct OutageResult {
    /// Time from the kill until the cluster has declared the nodes down.
    detected_s: f64,
    /// Time from the restart until all nodes are ready and up.
    recovered_s: f64,
    /// Number of misses when each restarted node reads the blocks of a surviving one.
    lost_blocks: usize,
}

/// Runs the benchmark. Returns `Failed` if a block was lost or, with `--check`, a goal was missed.
pub(crate) async fn run(args: ProcessesArgs) -> anyhow::Result<Verdict> {
    let nodes = usize::from(args.nodes);
    let idle_time = Duration::from_secs(args.idle_seconds);

    let small_cluster = start(SMALL_NODES, &args).await?;
    let small = measure_idle(&small_cluster, idle_time).await?;
    // Its processes would compete with those of the large cluster.
    drop(small_cluster);

    let began = Instant::now();
    let mut cluster = start(nodes, &args).await?;
    let ready_s = began.elapsed().as_secs_f64();
    eprintln!("processes: {nodes} nodes are ready after {ready_s:.1} s");
    // A node that has never been declared down has its first incarnation.
    let declared_down = sum_incarnations(&cluster).await? - nodes as u64;
    let large = measure_idle(&cluster, idle_time).await?;
    let outage = measure_outage(&mut cluster).await?;

    let ready_goal = Goal::AtMost(READY_GOAL_S);
    let mut figures = vec![
        Figure::new(format!("{nodes} processes: all ready"), "s", ready_s).with_goal(ready_goal),
        Figure::new("nodes declared down during the start", "nodes", declared_down as f64),
        Figure::new("elections while idle", "terms", large.elections as f64).with_goal(Goal::AtMost(0.0)),
        Figure::new("a third killed: declared down", "s", outage.detected_s),
        Figure::new("a third restarted: all ready", "s", outage.recovered_s).with_goal(ready_goal),
        idle_cost_figure("resident memory", "MiB", large.resident_mib, small.resident_mib),
        idle_cost_figure("open sockets", "sockets", large.sockets, small.sockets),
        idle_cost_figure("processor time", "% of a core", large.cpu_percent, small.cpu_percent),
    ];
    figures.extend(measure_simultaneous_clients(&mut cluster, args.clients).await?);
    args.report.conclude(figures, outage.lost_blocks as u64, None)
}

/// Compares one cost of an idle storage node between the large and the small cluster.
fn idle_cost_figure(name: &str, unit: &str, large_cost: f64, small_cost: f64) -> Figure {
    Figure::new(format!("{name} of an idle storage node"), unit, large_cost)
        .with_peer(format!("{SMALL_NODES} nodes"), small_cost)
        .with_goal(Goal::RatioAtMost(IDLE_COST_GOAL))
}

/// Kills every third node, among them one directory node, and restarts these nodes once the cluster has declared them
/// down. Returns the times of the detection and of the recovery, and how many blocks of a surviving node the restarted
/// nodes cannot read.
async fn measure_outage(cluster: &mut TestCluster) -> anyhow::Result<OutageResult> {
    let node_count = cluster.nodes.len();
    let killed_indexes: Vec<usize> = (0..node_count).filter(|index| index % 3 == 2).collect();
    let surviving_index = DIRECTORY_NODES + 1;
    let blocks = chain(1, 8);
    cluster.put_on(surviving_index, &blocks, BLOCK_BYTES, AckLevel::Host).await?;

    let killed_at = Instant::now();
    for &index in &killed_indexes {
        cluster.nodes[index].kill()?;
    }
    wait_nodes_up(cluster, node_count - killed_indexes.len()).await?;
    let detected_s = killed_at.elapsed().as_secs_f64();

    let restarted_at = Instant::now();
    launch(cluster).await?;
    let recovered_s = restarted_at.elapsed().as_secs_f64();
    eprintln!("processes: a third of the nodes is back after {recovered_s:.1} s");

    let mut lost_blocks = 0;
    for &index in &killed_indexes {
        let client = cluster.client(index).await?;
        let read = get_when_listed(&client, &blocks, BLOCK_BYTES).await?;
        lost_blocks += read.misses.len();
    }
    Ok(OutageResult { detected_s, recovered_s, lost_blocks })
}

/// Starts a cluster of `nodes` processes, and waits until all of them are up. The directory nodes form the cluster first, and
/// then all storage nodes start concurrently.
async fn start(nodes: usize, args: &ProcessesArgs) -> anyhow::Result<TestCluster> {
    let mut node = NodeOptions { election_timeout_ms: args.election_timeout_ms, ..NodeOptions::minimal(&[]) };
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

/// Waits until the first node reports that exactly `count` nodes are up.
async fn wait_nodes_up(cluster: &TestCluster, count: usize) -> anyhow::Result<()> {
    let client = Client::new(ClientConfig::new(vec![cluster.nodes[0].control_address()]))?;
    let description = format!("{count} nodes are up");
    TestCluster::wait_until(&description, TIMEOUT, async || count_nodes_up(&client).await == count).await
}

/// Returns the number of nodes that are up, or 0 if the call fails.
async fn count_nodes_up(client: &Client) -> usize {
    let Ok(answer) = client.admin().nodes().await else { return 0 };
    answer.nodes.iter().filter(|node| node.state() == v1::NodeState::Up).count()
}

/// Connects `count` clients to the control leader concurrently, and keeps them connected until each has received a lookup
/// response.
///
/// Returns the time for that, and whether the load has disturbed the cluster: the numbers of elections and of nodes
/// that were declared down.
async fn measure_simultaneous_clients(
    cluster: &mut TestCluster,
    count: usize,
) -> anyhow::Result<[Figure; 3]> {
    let leader = cluster.wait_leader(0).await?;
    let address = cluster.nodes[leader].control_address();
    let terms_before = sum_terms(cluster).await?;
    let incarnations_before = sum_incarnations(cluster).await?;

    // The limit of open files is raised, because each client has a socket in this process.
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit })?;
    let keys = chain(0, PROMPT_BLOCKS).keys().iter().map(|key| key.0.to_vec().into()).collect();
    let request = v1::LookupBlocksRequest { keys, ..Default::default() };

    let began = Instant::now();
    let mut clients = JoinSet::new();
    for _ in 0..count {
        let endpoint = Endpoint::from_shared(format!("http://{address}"))?
            .connect_timeout(CLIENT_TIMEOUT)
            .timeout(CLIENT_TIMEOUT);
        let mut client = DirectoryClient::new(endpoint.connect_lazy());
        let request = request.clone();
        clients.spawn(async move {
            while client.lookup_blocks(request.clone()).await.is_err() {
                tokio::time::sleep(CLIENT_PAUSE_MAX.mul_f64(rand::random())).await;
            }
            // Returning the client keeps its connection open.
            client
        });
    }
    let connected =
        tokio::time::timeout(TIMEOUT, clients.join_all()).await.context("a client was not served")?;
    let served_s = began.elapsed().as_secs_f64();
    drop(connected);

    tokio::time::sleep(SETTLE_TIME).await;
    let elections = sum_terms(cluster).await? - terms_before;
    // A node that was declared down registers again, with a new incarnation.
    let declared_down = sum_incarnations(cluster).await? - incarnations_before;
    Ok([
        Figure::new(format!("{count} clients connect to the leader: all served"), "s", served_s),
        Figure::new("elections meanwhile", "terms", elections as f64).with_goal(Goal::AtMost(0.0)),
        Figure::new("nodes declared down meanwhile", "nodes", declared_down as f64)
            .with_goal(Goal::AtMost(0.0)),
    ])
}

/// Returns the sum of the incarnations of all nodes. It grows whenever a node registers again.
async fn sum_incarnations(cluster: &TestCluster) -> anyhow::Result<u64> {
    let client = cluster.client(0).await?;
    let answer = client.admin().nodes().await?;
    Ok(answer.nodes.iter().map(|node| node.incarnation).sum())
}

/// Leaves the cluster without load for `idle_time`. Returns the number of elections in that time, and the mean processor
/// time, memory and sockets of a storage node.
async fn measure_idle(cluster: &TestCluster, idle_time: Duration) -> anyhow::Result<IdleCosts> {
    // Each storage node puts one block, for which it connects to all directory nodes. Without that, the number of its
    // sockets would depend on chance.
    for index in DIRECTORY_NODES..cluster.nodes.len() {
        cluster.put_on(index, &chain(index as u64, 1), BLOCK_BYTES, AckLevel::Host).await?;
    }
    tokio::time::sleep(SETTLE_TIME).await;
    let mut process_ids = Vec::new();
    for node in &cluster.nodes[DIRECTORY_NODES..] {
        process_ids.push(node.process_id().context("a node is not running")?);
    }

    let terms_before = sum_terms(cluster).await?;
    let cpu_before_s = mean_cost(&process_ids, process_cpu_s)?;
    let began = Instant::now();
    tokio::time::sleep(idle_time).await;
    let cpu_s = mean_cost(&process_ids, process_cpu_s)? - cpu_before_s;

    Ok(IdleCosts {
        cpu_percent: cpu_s * 100.0 / began.elapsed().as_secs_f64(),
        resident_mib: mean_cost(&process_ids, resident_mib)?,
        sockets: mean_cost(&process_ids, count_sockets)?,
        elections: sum_terms(cluster).await? - terms_before,
    })
}

/// Returns the mean of `cost` over the processes.
fn mean_cost(process_ids: &[u32], cost: fn(u32) -> anyhow::Result<f64>) -> anyhow::Result<f64> {
    let mut sum = 0.0;
    for &process_id in process_ids {
        sum += cost(process_id)?;
    }
    Ok(sum / process_ids.len() as f64)
}

fn resident_mib(process_id: u32) -> anyhow::Result<f64> {
    Ok(process_resident_bytes(process_id)? as f64 / f64::from(1 << 20))
}

/// Returns the sum over all Raft groups of the highest term that a directory node reports for the group. Callers subtract
/// two such sums to count the elections between them.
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

fn count_sockets(process_id: u32) -> anyhow::Result<f64> {
    let files = std::fs::read_dir(format!("/proc/{process_id}/fd"))?.flatten();
    let targets = files.filter_map(|file| std::fs::read_link(file.path()).ok());
    Ok(targets.filter(|target| target.to_string_lossy().starts_with("socket:")).count() as f64)
}
