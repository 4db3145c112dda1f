//! A node in its own process: the metadata plane of hearthd, without blocks.

use std::io::{BufRead, Write};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use clap::Args;
use hearth_cluster::{Cluster, ClusterConfig, Freshness, JoinRequest, NodeAddresses, request_join};
use hearth_proto::limits::{RAFT_ELECTION_MS_MAX, VOTER_LOST_AFTER_MS};
use hearth_proto::{BlockKey, ClusterEpoch, ClusterId, DirectoryGroups, NamespaceId, NodeId};
use rand::{Rng, SeedableRng};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::net::TcpListener;
use tokio::process::{Child, ChildStdin, ChildStdout};
use tokio_util::sync::CancellationToken;

use super::block_source::{NumberedBlockSource, block_key};
use crate::measure::{Stopwatch, process_cpu_ticks, process_resident_bytes};

/// Timeout of every step.
const TIMEOUT: Duration = Duration::from_secs(240);
/// Node id in the keys of blocks that all nodes have.
const SHARED_NODE: u64 = 0;
/// Interval at which a node checks whether everything was applied.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// Interval at which a probe looks for its block, which limits the resolution of latencies.
const PROBE_POLL_INTERVAL: Duration = Duration::from_micros(50);

/// Arguments of the process.
#[derive(Args, Clone, Debug)]
pub(crate) struct MetadataNodeArgs {
    #[arg(long)]
    dir: PathBuf,
    #[arg(long)]
    join: Option<String>,
    #[arg(long, default_value_t = 1)]
    directory_groups: u32,
    /// Reports the blocks that all nodes with this flag have, instead of its own.
    #[arg(long)]
    shared: bool,
    /// Number of blocks that it has from the start.
    #[arg(long, default_value_t = 0)]
    held_blocks: u64,
    /// Number of consecutive blocks that have the same length.
    #[arg(long, default_value_t = u64::MAX)]
    turn_blocks: u64,
}

/// The identity of a node, stored next to its folder for a restart.
#[derive(Serialize, Deserialize)]
struct MemberIdentity {
    cluster_id: ClusterId,
    node_id: NodeId,
}

/// Options for the start of a node.
#[derive(Clone, Debug, Default)]
pub(crate) struct NodeStartOptions {
    pub(crate) dir: PathBuf,
    /// Address of a member to join at the first start. Without it, the node creates a cluster.
    pub(crate) seed: Option<String>,
    pub(crate) directory_groups: u32,
    pub(crate) shared: bool,
    pub(crate) held_blocks: u64,
    pub(crate) turn_blocks: Option<u64>,
}

/// A command to a node.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum NodeCommand {
    /// Waits until every group has `nodes` voters.
    WaitReady { nodes: usize },
    /// Adds `count` blocks, and waits until `total` blocks are in its copy of the directory.
    AddBlocks { count: u64, total: u64 },
    /// Adds `count` blocks at a rate. Meanwhile, measures the latency of `probes` single blocks, evenly
    /// distributed over `millis`.
    Probe { count: u64, per_s: f64, millis: u64, probes: u32 },
    /// Writes snapshots of all groups.
    WriteSnapshots,
    /// Waits until each block of a chain of shared blocks has `replicas` replicas.
    WaitReplicas { chain: u64, replicas: usize },
    /// Looks up chains of `chain` blocks, for each node in turn. A chain consists of parts with `report_size`
    /// consecutively reported blocks.
    Lookup { rounds: u32, chain: u64, report_size: u64, blocks: u64, linearizable: bool },
    /// Does two random memory reads for each block of a chain, in tables for `blocks` blocks.
    ReadMemory { rounds: u32, chain: u64, blocks: u64 },
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct CommandResult {
    pub(crate) elapsed_s: f64,
    pub(crate) cpu_s: f64,
    /// Latency of each probe or lookup.
    pub(crate) latencies_us: Vec<f64>,
    /// Number of blocks with a wrong location.
    pub(crate) wrong: u64,
}

/// Handle of a node process, which is killed on drop.
pub(crate) struct MetadataNode {
    child: Child,
    commands: ChildStdin,
    results: Lines<BufReader<ChildStdout>>,
    pub(crate) address: String,
}

impl MetadataNode {
    /// Starts the process.
    pub(crate) async fn start(start: &NodeStartOptions) -> anyhow::Result<Self> {
        let mut command = tokio::process::Command::new(std::env::current_exe()?);
        command.arg("metadata-node").arg("--dir").arg(&start.dir);
        command.arg(format!("--directory-groups={}", start.directory_groups.max(1)));
        command.arg(format!("--held-blocks={}", start.held_blocks));
        command.args(start.seed.iter().flat_map(|seed| ["--join", seed]));
        command.args(start.turn_blocks.map(|blocks| format!("--turn-blocks={blocks}")));
        command.args(start.shared.then_some("--shared"));
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
        let mut child = command.spawn().context("cannot start a node")?;
        let commands = child.stdin.take().context("the input of the node is not a pipe")?;
        let results = child.stdout.take().context("the output of the node is not a pipe")?;
        let mut results = BufReader::new(results).lines();
        let address = tokio::time::timeout(TIMEOUT, results.next_line()).await??;
        let address = address.context("the node ended during its start")?;
        Ok(Self { child, commands, results, address })
    }

    /// Returns the resident memory of the process in bytes.
    pub(crate) fn resident_bytes(&self) -> anyhow::Result<u64> {
        process_resident_bytes(self.child.id().context("the node has ended")?)
    }

    /// Returns the processor time of the process in clock ticks.
    pub(crate) fn cpu_ticks(&self) -> anyhow::Result<u64> {
        process_cpu_ticks(self.child.id().context("the node has ended")?)
    }

    /// Kills the process.
    pub(crate) async fn kill(mut self) -> anyhow::Result<()> {
        Ok(self.child.kill().await?)
    }

    /// Sends a command to the node and waits for the result.
    pub(crate) async fn run_command(&mut self, command: NodeCommand) -> anyhow::Result<CommandResult> {
        self.commands.write_all(format!("{}\n", serde_json::to_string(&command)?).as_bytes()).await?;
        let answer = self.results.next_line().await?.context("a node ended during a command")?;
        serde_json::from_str(&answer).with_context(|| format!("a node sent an invalid result: {answer:?}"))
    }
}

/// Runs a member and executes the commands on standard input, until the input ends.
#[allow(clippy::print_stdout)]
pub(crate) async fn run(args: MetadataNodeArgs) -> anyhow::Result<bool> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?;
    let (cluster, source) = start(&args, listener, address).await?;
    println!("{address}");
    std::io::stdout().flush()?;
    let (sender, mut commands) = tokio::sync::mpsc::channel(1);
    std::thread::spawn(move || {
        for line in std::io::stdin().lock().lines().map_while(Result::ok) {
            if sender.blocking_send(line).is_err() {
                break;
            }
        }
    });
    while let Some(command) = commands.recv().await {
        let done = execute_command(&cluster, &source, serde_json::from_str(&command)?).await?;
        println!("{}", serde_json::to_string(&done)?);
        std::io::stdout().flush()?;
    }
    Ok(true)
}

async fn start(
    args: &MetadataNodeArgs,
    listener: TcpListener,
    address: SocketAddr,
) -> anyhow::Result<(Cluster, Arc<NumberedBlockSource>)> {
    // The node serves no blocks, so any valid address can be its data address.
    let addresses = NodeAddresses { control: address.to_string(), data: address.to_string(), rdma: None };
    let node_uuid = rand::rng().random();
    let identity_file = args.dir.with_extension("json");
    let is_first = !identity_file.exists();
    let member = if is_first {
        let member = become_member(args, &addresses, node_uuid).await?;
        std::fs::write(&identity_file, serde_json::to_vec(&member)?)?;
        member
    } else {
        serde_json::from_slice(&std::fs::read(&identity_file)?)?
    };
    let MemberIdentity { cluster_id, node_id } = member;
    let cluster = Cluster::start(ClusterConfig {
        dir: args.dir.clone(),
        node_id,
        cluster_id,
        cluster_name: hearth_proto::ClusterName::default(),
        epoch: ClusterEpoch(cluster_id.0),
        seeds: args.join.iter().cloned().collect(),
        expected_nodes: 1,
        directory_groups: DirectoryGroups::new(args.directory_groups)?,
        name: address.to_string(),
        zone: String::new(),
        storage_only: false,
        election_timeout_ms: RAFT_ELECTION_MS_MAX,
        directory_memory_bytes: u64::MAX,
        voter_lost_after_ms: VOTER_LOST_AFTER_MS,
        remove_down_after_ms: u64::MAX,
        boot_id: rand::rng().random(),
        start_count: 0,
        addresses,
        tls: None,
        host_capacity_bytes: 1 << 30,
        nvme_capacity_bytes: 1 << 40,
    })
    .await?;
    let server = hearth_cluster::grpc_server().add_routes(cluster.services());
    // The same setting as in hearthd. Without it, responses can be delayed by the peer's delayed
    // acknowledgements.
    let incoming = tonic::transport::server::TcpIncoming::from(listener).with_nodelay(Some(true));
    tokio::spawn(server.serve_with_incoming(incoming));
    if is_first && args.join.is_none() {
        cluster.bootstrap(node_uuid).await?;
    }
    let source = Arc::new(NumberedBlockSource::new(
        if args.shared { SHARED_NODE } else { node_id.0 },
        args.turn_blocks,
    ));
    source.add_reported(args.held_blocks);
    let (member, reported) = (cluster.clone(), Arc::clone(&source));
    tokio::spawn(async move {
        if let Err(error) = member.run_member(reported, CancellationToken::new()).await {
            tracing::error!(%error, "the member ended");
            // The benchmark detects the failure by the end of this process.
            std::process::exit(1);
        }
    });
    Ok((cluster, source))
}

async fn become_member(
    args: &MetadataNodeArgs,
    addresses: &NodeAddresses,
    node_uuid: [u8; 16],
) -> anyhow::Result<MemberIdentity> {
    let Some(seed) = &args.join else {
        return Ok(MemberIdentity { cluster_id: ClusterId(rand::rng().random()), node_id: NodeId(1) });
    };
    let request = JoinRequest {
        node_uuid,
        name: addresses.control.clone(),
        zone: String::new(),
        addresses: addresses.clone(),
        expected_cluster: None,
        storage_only: false,
    };
    let grant = request_join(seed, request, None, Instant::now() + TIMEOUT).await?;
    Ok(MemberIdentity { cluster_id: grant.cluster_id, node_id: grant.node_id })
}

async fn execute_command(
    cluster: &Cluster,
    source: &Arc<NumberedBlockSource>,
    command: NodeCommand,
) -> anyhow::Result<CommandResult> {
    let clock = Stopwatch::start();
    let mut done = CommandResult::default();
    match command {
        NodeCommand::WaitReady { nodes } => wait_until_ready(cluster, nodes).await?,
        NodeCommand::AddBlocks { count, total } => {
            source.add_blocks(count);
            while applied_blocks(cluster) < total {
                ensure!(
                    clock.elapsed() < TIMEOUT,
                    "{} of {total} blocks were applied",
                    applied_blocks(cluster)
                );
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        NodeCommand::Probe { count, per_s, millis, probes } => {
            let time = Duration::from_millis(millis);
            source.add_blocks_at_rate(per_s, count);
            let (cluster, prober) = (cluster.clone(), Arc::clone(source));
            let timed = move || probe(&cluster, &prober, time, probes);
            done.latencies_us = tokio::task::spawn_blocking(timed).await??;
            while source.has_pending() {
                ensure!(clock.elapsed() < TIMEOUT, "the blocks were not reported in time");
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        NodeCommand::WriteSnapshots => cluster.write_snapshots().await?,
        NodeCommand::WaitReplicas { chain, replicas } => {
            let keys: Vec<BlockKey> = (0..chain).map(|number| block_key(SHARED_NODE, number)).collect();
            let found = |views: &[hearth_cluster::ReplicaLocation]| views.len() == replicas;
            while !cluster.lookup(NamespaceId::DEFAULT, &keys).replicas.iter().all(found) {
                ensure!(clock.elapsed() < TIMEOUT, "a block has fewer than {replicas} replicas");
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        NodeCommand::Lookup { rounds, chain, report_size, blocks, linearizable } => {
            let cluster = cluster.clone();
            let look = move || measure_lookups(&cluster, rounds, (chain, report_size), blocks, linearizable);
            (done.latencies_us, done.wrong) = tokio::task::spawn_blocking(look).await?;
        }
        NodeCommand::ReadMemory { rounds, chain, blocks } => {
            let read = move || measure_memory_reads(rounds, chain as usize, blocks as usize);
            done.latencies_us = tokio::task::spawn_blocking(read).await?;
        }
    }
    let sample = clock.stop(0);
    (done.elapsed_s, done.cpu_s) = (sample.elapsed.as_secs_f64(), sample.cpu.as_secs_f64());
    Ok(done)
}

async fn wait_until_ready(cluster: &Cluster, nodes: usize) -> anyhow::Result<()> {
    let until = Instant::now() + TIMEOUT;
    let is_ready = || cluster.is_ready() && cluster.groups().iter().all(|group| group.voters.len() == nodes);
    while !is_ready() {
        ensure!(Instant::now() < until, "not all nodes have become voters");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

fn applied_blocks(cluster: &Cluster) -> u64 {
    cluster.groups().iter().map(|group| group.blocks).sum()
}

/// Measures the time from a change until a lookup finds it, for `probes` changes that are evenly distributed
/// over `time`.
fn probe(
    cluster: &Cluster,
    source: &NumberedBlockSource,
    time: Duration,
    probes: u32,
) -> anyhow::Result<Vec<f64>> {
    let began = Instant::now();
    let mut latencies_us = Vec::new();
    for number in 0..probes {
        let at = began + time * number / probes;
        std::thread::sleep(at.saturating_duration_since(Instant::now()));
        // Latency is measured from `at`, so that it includes delays by previous probes.
        let key = source.add_probe();
        while cluster.lookup(NamespaceId::DEFAULT, &[key]).replicas[0].is_empty() {
            if at.elapsed() > TIMEOUT {
                bail!("a reported block is not found");
            }
            std::thread::sleep(PROBE_POLL_INTERVAL);
        }
        latencies_us.push(at.elapsed().as_secs_f64() * 1e6);
    }
    Ok(latencies_us)
}

/// Measures lookups of chains. A chain has blocks of one node, in parts of `report_size` blocks in the order
/// of their reports. Also returns the number of blocks with a wrong location.
fn measure_lookups(
    cluster: &Cluster,
    rounds: u32,
    (chain, report_size): (u64, u64),
    blocks: u64,
    linearizable: bool,
) -> (Vec<f64>, u64) {
    let mut rng = rand_chacha::ChaCha8Rng::seed_from_u64(1);
    let (mut latencies_us, mut wrong) = (Vec::new(), 0);
    let runtime = tokio::runtime::Handle::current();
    for round in 0..rounds {
        let node = 1 + u64::from(round) % 3;
        let mut keys: Vec<BlockKey> = Vec::new();
        while (keys.len() as u64) < chain {
            let count = report_size.min(chain - keys.len() as u64);
            let from = rng.random_range(0..=blocks.saturating_sub(count));
            keys.extend((from..from + count).map(|number| block_key(node, number)));
        }
        let asked = Instant::now();
        let namespace = NamespaceId::DEFAULT;
        let replicas = if linearizable {
            let lookup = cluster.lookup_fresh(namespace, &keys, &Freshness::Linearizable, asked + TIMEOUT);
            runtime.block_on(lookup).map(|answer| answer.replicas).unwrap_or_default()
        } else {
            cluster.lookup(namespace, &keys).replicas
        };
        latencies_us.push(asked.elapsed().as_secs_f64() * 1e6);
        let is_correct =
            |found: &&[hearth_cluster::ReplicaLocation]| found.iter().map(|view| view.node.0).eq([node]);
        wrong += chain - replicas.iter().filter(is_correct).count() as u64;
    }
    (latencies_us, wrong)
}

/// Measures the memory reads that a directory without knowledge of chains needs for each block: one in a hash
/// table, and one of the entry that it refers to. Both are random. The reads of different blocks do not
/// depend on each other.
fn measure_memory_reads(rounds: u32, chain: usize, blocks: usize) -> Vec<f64> {
    const PLACE_OF: u64 = 0x9e37_79b9_7f4a_7c15;
    let slots = blocks.max(1);
    let places: Vec<u32> = (0..(2 * slots).next_power_of_two() as u64)
        .map(|at| (at.wrapping_mul(PLACE_OF) % slots as u64) as u32)
        .collect();
    let held = vec![[1_u64; 4]; slots];
    let mut rng = rand_chacha::ChaCha8Rng::seed_from_u64(1);
    let mut latencies_us = Vec::new();
    let mut slots = Vec::with_capacity(chain);
    for _ in 0..rounds {
        let wanted: Vec<usize> = (0..chain).map(|_| rng.random_range(0..places.len())).collect();
        let asked = Instant::now();
        slots.clear();
        slots.extend(wanted.iter().map(|at| places[*at] as usize));
        let sum: u64 = slots.iter().map(|slot| held[*slot][0]).sum();
        latencies_us.push(asked.elapsed().as_secs_f64() * 1e6);
        assert_eq!(sum, chain as u64);
    }
    latencies_us
}
