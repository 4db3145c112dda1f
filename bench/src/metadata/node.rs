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
use hearth_proto::limits::{RAFT_ELECTION_MS_MAX, REPLACE_DOWN_AFTER_MS};
use hearth_proto::{BlockKey, ClusterEpoch, ClusterId, DirectoryGroups, NamespaceId, NodeId};
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::net::TcpListener;
use tokio::process::{Child, ChildStdin, ChildStdout};
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;

use super::block_source::{NumberedBlockSource, block_key};
use crate::Verdict;
use crate::measure::{Stopwatch, process_cpu_ticks, process_resident_bytes};

/// Timeout of a start, a join or a wait. It is long, because one command may add millions of blocks.
const TIMEOUT: Duration = Duration::from_secs(240);
/// Node id in the keys of blocks that all nodes have.
const SHARED_NODE: u64 = 0;
/// Interval at which a node checks what a command waits for, which limits the resolution of the command's time.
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
    /// Whether the node reports the same blocks as the other nodes, instead of its own.
    pub(crate) shared: bool,
    /// Number of blocks that the node has reported before a restart.
    pub(crate) held_blocks: u64,
    /// Number of consecutive blocks that have the same length; `None` if all have.
    pub(crate) turn_blocks: Option<u64>,
}

/// A command to a node.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum NodeCommand {
    /// Waits until every group has `nodes` voters.
    WaitReady { nodes: usize },
    /// Adds `count` blocks, and waits until the node's copy of the directory has `total` blocks.
    AddBlocks { count: u64, total: u64 },
    /// Adds `count` blocks at a rate. Meanwhile, measures the latency of `probes` single blocks, evenly
    /// distributed over `duration_ms`.
    Probe { count: u64, per_s: f64, duration_ms: u64, probes: u32 },
    /// Writes snapshots of all groups.
    WriteSnapshots,
    /// Waits until each block of a chain of shared blocks has `replicas` replicas.
    WaitReplicas { chain_blocks: u64, replicas: usize },
    /// Measures lookups of chains.
    Lookup(LookupPlan),
    /// Does two random memory reads for each block of a chain, in tables for `blocks` blocks.
    ReadMemory { rounds: u32, chain_blocks: u64, blocks: u64 },
}

/// A series of lookups. Each has a chain of blocks of one node, and the nodes take turns.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct LookupPlan {
    pub(crate) rounds: u32,
    pub(crate) chain_blocks: u64,
    /// A chain consists of random parts, each with this number of consecutively reported blocks.
    pub(crate) report_size: u64,
    /// Number of blocks that each node has reported.
    pub(crate) blocks_per_node: u64,
    pub(crate) consistency: LookupConsistency,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum LookupConsistency {
    /// The node reads its copy of the directory as it is.
    Local,
    Linearizable,
}

/// The measurements of one command.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct CommandResult {
    pub(crate) elapsed_s: f64,
    pub(crate) cpu_s: f64,
    /// Latency of each probe or lookup.
    pub(crate) latencies_us: Vec<f64>,
    /// Number of blocks with a wrong location.
    pub(crate) wrong_blocks: u64,
}

/// Handle of a node process, which is killed on drop.
pub(crate) struct MetadataNode {
    child: Child,
    commands: ChildStdin,
    results: Lines<BufReader<ChildStdout>>,
    pub(crate) address: String,
}

impl MetadataNode {
    /// Starts this program again as a node, and waits until the node prints its address. The node may not be a voter yet:
    /// [`NodeCommand::WaitReady`] waits for that.
    pub(crate) async fn start(options: &NodeStartOptions) -> anyhow::Result<Self> {
        let mut command = tokio::process::Command::new(std::env::current_exe()?);
        command.arg("metadata-node").arg("--dir").arg(&options.dir);
        command.arg(format!("--directory-groups={}", options.directory_groups.max(1)));
        command.arg(format!("--held-blocks={}", options.held_blocks));
        if let Some(seed) = &options.seed {
            command.arg("--join").arg(seed);
        }
        if let Some(turn_blocks) = options.turn_blocks {
            command.arg(format!("--turn-blocks={turn_blocks}"));
        }
        if options.shared {
            command.arg("--shared");
        }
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
        let line = format!("{}\n", serde_json::to_string(&command)?);
        self.commands.write_all(line.as_bytes()).await?;
        let answer = self.results.next_line().await?.context("a node ended during a command")?;
        serde_json::from_str(&answer).with_context(|| format!("a node sent an invalid result: {answer:?}"))
    }
}

/// Runs the process of a node: starts its member of the cluster, and prints its address. Then reads one [`NodeCommand`]
/// from each line of standard input and prints its [`CommandResult`] as JSON, until the input ends.
#[allow(clippy::print_stdout)]
pub(crate) async fn run(args: MetadataNodeArgs) -> anyhow::Result<Verdict> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?;
    let (cluster, source) = start_member(&args, listener, address).await?;
    println!("{address}");
    std::io::stdout().flush()?;

    // Reading standard input blocks, so a thread of its own passes the lines to the runtime.
    let (sender, mut commands) = tokio::sync::mpsc::channel(1);
    std::thread::spawn(move || {
        for line in std::io::stdin().lock().lines().map_while(Result::ok) {
            if sender.blocking_send(line).is_err() {
                break;
            }
        }
    });
    while let Some(line) = commands.recv().await {
        let command = serde_json::from_str(&line)?;
        let result = execute_command(&cluster, &source, command).await?;
        println!("{}", serde_json::to_string(&result)?);
        std::io::stdout().flush()?;
    }
    Ok(Verdict::Passed)
}

/// Starts this node's member of the cluster, and returns it with its block source. At its first start, the node joins or
/// creates a cluster. After a restart, it reads its identity from a file.
///
/// Two background tasks keep running: one serves the peers on `listener`, and the other reports the blocks of the source.
/// The process exits if the second one fails.
async fn start_member(
    args: &MetadataNodeArgs,
    listener: TcpListener,
    address: SocketAddr,
) -> anyhow::Result<(Cluster, Arc<NumberedBlockSource>)> {
    // The node serves no blocks, so any valid address can be its data address.
    let addresses = NodeAddresses { control: address.to_string(), data: address.to_string(), rdma: None };
    let node_uuid = rand::rng().random();
    let identity_file = args.dir.with_extension("json");
    let is_first_start = !identity_file.exists();
    let MemberIdentity { cluster_id, node_id } = if is_first_start {
        let identity = obtain_identity(args, &addresses, node_uuid).await?;
        std::fs::write(&identity_file, serde_json::to_vec(&identity)?)?;
        identity
    } else {
        serde_json::from_slice(&std::fs::read(&identity_file)?)?
    };

    let cluster = Cluster::start(ClusterConfig {
        cpu_count: 1,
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
        replace_down_after_ms: REPLACE_DOWN_AFTER_MS,
        remove_down_after_ms: u64::MAX,
        boot_id: rand::rng().random(),
        start_count: 0,
        addresses,
        tls: None,
        host_capacity_bytes: 1 << 30,
        nvme_capacity_bytes: 1 << 40,
        is_cold: false,
    })
    .await?;

    let server = hearth_cluster::grpc_server().add_routes(cluster.services());
    // The same setting as in hearthd. Without it, responses can be delayed by the peer's delayed
    // acknowledgements.
    let incoming = tonic::transport::server::TcpIncoming::from(listener).with_nodelay(Some(true));
    tokio::spawn(server.serve_with_incoming(incoming));
    if is_first_start && args.join.is_none() {
        cluster.bootstrap(node_uuid).await?;
    }

    let key_node = if args.shared { SHARED_NODE } else { node_id.0 };
    let source = Arc::new(NumberedBlockSource::new(key_node, args.turn_blocks));
    source.add_reported(args.held_blocks);
    let member = cluster.clone();
    let member_source = Arc::clone(&source);
    tokio::spawn(async move {
        if let Err(error) = member.run_member(member_source, CancellationToken::new()).await {
            tracing::error!(%error, "the member ended");
            // The benchmark detects the failure by the end of this process.
            std::process::exit(1);
        }
    });
    Ok((cluster, source))
}

/// Returns the cluster id and the node id for a node's first start. With `--join`, the member at that address grants
/// them. Otherwise the node becomes node 1 of a cluster with a random id.
async fn obtain_identity(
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

/// Executes a command of the benchmark in this node. The result has the command's duration, the processor time of this
/// process during it, and the latencies that the command has measured.
async fn execute_command(
    cluster: &Cluster,
    source: &Arc<NumberedBlockSource>,
    command: NodeCommand,
) -> anyhow::Result<CommandResult> {
    let clock = Stopwatch::start();
    let mut result = CommandResult::default();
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
        NodeCommand::Probe { count, per_s, duration_ms, probes } => {
            source.add_blocks_at_rate(per_s, count);
            let duration = Duration::from_millis(duration_ms);
            let cluster = cluster.clone();
            let probe_source = Arc::clone(source);
            let probing = spawn_blocking(move || probe(&cluster, &probe_source, duration, probes));
            result.latencies_us = probing.await??;
            while source.has_pending() {
                ensure!(clock.elapsed() < TIMEOUT, "the blocks were not reported in time");
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        NodeCommand::WriteSnapshots => cluster.write_snapshots().await?,
        NodeCommand::WaitReplicas { chain_blocks, replicas } => {
            let keys: Vec<BlockKey> =
                (0..chain_blocks).map(|number| block_key(SHARED_NODE, number)).collect();
            while !all_have_replicas(cluster, &keys, replicas) {
                ensure!(clock.elapsed() < TIMEOUT, "a block has fewer than {replicas} replicas");
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        NodeCommand::Lookup(plan) => {
            let cluster = cluster.clone();
            result = spawn_blocking(move || measure_lookups(&cluster, plan)).await?;
        }
        NodeCommand::ReadMemory { rounds, chain_blocks, blocks } => {
            let reading =
                spawn_blocking(move || measure_memory_reads(rounds, chain_blocks as usize, blocks as usize));
            result.latencies_us = reading.await?;
        }
    }

    let sample = clock.stop(0);
    result.elapsed_s = sample.elapsed.as_secs_f64();
    result.cpu_s = sample.cpu.as_secs_f64();
    Ok(result)
}

/// Waits until this member is ready, and every group has `nodes` voters.
async fn wait_until_ready(cluster: &Cluster, nodes: usize) -> anyhow::Result<()> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        if cluster.is_ready() && cluster.groups().iter().all(|group| group.voters.len() == nodes) {
            return Ok(());
        }
        ensure!(Instant::now() < deadline, "not all nodes have become voters");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the number of blocks in this node's copy of the directory.
fn applied_blocks(cluster: &Cluster) -> u64 {
    cluster.groups().iter().map(|group| group.blocks).sum()
}

/// Returns whether a local lookup finds exactly `replica_count` replicas of each key.
fn all_have_replicas(cluster: &Cluster, keys: &[BlockKey], replica_count: usize) -> bool {
    let lookup = cluster.lookup(NamespaceId::DEFAULT, keys);
    lookup.replicas.iter().all(|locations| locations.len() == replica_count)
}

/// Adds `probes` single blocks to `source`, evenly distributed over `duration`. Returns for each block the microseconds
/// until a local lookup found it. The function blocks its thread.
fn probe(
    cluster: &Cluster,
    source: &NumberedBlockSource,
    duration: Duration,
    probes: u32,
) -> anyhow::Result<Vec<f64>> {
    let began = Instant::now();
    let mut latencies_us = Vec::new();
    for number in 0..probes {
        // Latency is measured from the planned time, so that it includes delays by previous probes.
        let planned_at = began + duration * number / probes;
        std::thread::sleep(planned_at.saturating_duration_since(Instant::now()));

        let key = source.add_probe();
        while cluster.lookup(NamespaceId::DEFAULT, &[key]).replicas[0].is_empty() {
            if planned_at.elapsed() > TIMEOUT {
                bail!("a reported block is not found");
            }
            std::thread::sleep(PROBE_POLL_INTERVAL);
        }
        latencies_us.push(planned_at.elapsed().as_secs_f64() * 1e6);
    }
    Ok(latencies_us)
}

/// Runs the lookups of `plan`, and returns the latency of each and the number of blocks with a wrong location. A block's
/// location is correct if its only replica is on the node that reported it. The function blocks its thread.
fn measure_lookups(cluster: &Cluster, plan: LookupPlan) -> CommandResult {
    let mut rng = ChaCha8Rng::seed_from_u64(1);
    let mut result = CommandResult::default();
    let runtime = tokio::runtime::Handle::current();
    for round in 0..plan.rounds {
        // The three nodes have the ids 1 to 3.
        let node = 1 + u64::from(round) % 3;
        let keys = random_chain(&plan, node, &mut rng);

        let started = Instant::now();
        let replicas = match plan.consistency {
            LookupConsistency::Local => cluster.lookup(NamespaceId::DEFAULT, &keys).replicas,
            LookupConsistency::Linearizable => {
                let deadline = started + TIMEOUT;
                let lookup =
                    cluster.lookup_fresh(NamespaceId::DEFAULT, &keys, &Freshness::Linearizable, deadline);
                // A failed lookup has no replicas, so all its blocks count as wrong.
                runtime.block_on(lookup).map(|answer| answer.replicas).unwrap_or_default()
            }
        };
        result.latencies_us.push(started.elapsed().as_secs_f64() * 1e6);

        let correct_blocks = replicas
            .iter()
            .filter(|locations| matches!(locations, [only] if only.node == NodeId(node)))
            .count();
        result.wrong_blocks += plan.chain_blocks - correct_blocks as u64;
    }
    result
}

/// Returns the keys for one lookup: `plan.chain_blocks` blocks of `node`. The chain consists of parts of
/// `plan.report_size` consecutively reported blocks, and each part starts at a random block.
fn random_chain(plan: &LookupPlan, node: u64, rng: &mut ChaCha8Rng) -> Vec<BlockKey> {
    let mut keys = Vec::new();
    while (keys.len() as u64) < plan.chain_blocks {
        let missing_blocks = plan.chain_blocks - keys.len() as u64;
        let part_blocks = plan.report_size.min(missing_blocks);
        let first = rng.random_range(0..=plan.blocks_per_node.saturating_sub(part_blocks));
        keys.extend((first..first + part_blocks).map(|number| block_key(node, number)));
    }
    keys
}

/// Measures the physical limit of a lookup of `chain_blocks` blocks in a directory of `blocks` blocks. Returns the
/// microseconds of each of the `rounds`.
///
/// A directory that knows nothing of chains needs two random memory reads for each block: one in a hash table, and one of
/// the entry that the table refers to. The reads of different blocks do not depend on each other.
fn measure_memory_reads(rounds: u32, chain_blocks: usize, blocks: usize) -> Vec<f64> {
    /// Scatters the buckets of the hash table over the entries.
    const HASH_MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;
    let entry_count = blocks.max(1);
    let bucket_count = (2 * entry_count).next_power_of_two();
    let hash_table: Vec<u32> = (0..bucket_count as u64)
        .map(|bucket| (bucket.wrapping_mul(HASH_MULTIPLIER) % entry_count as u64) as u32)
        .collect();
    let entries = vec![[1_u64; 4]; entry_count];

    let mut rng = ChaCha8Rng::seed_from_u64(1);
    let mut latencies_us = Vec::new();
    let mut entry_indexes = Vec::with_capacity(chain_blocks);
    for _ in 0..rounds {
        let buckets: Vec<usize> = (0..chain_blocks).map(|_| rng.random_range(0..hash_table.len())).collect();

        let started = Instant::now();
        entry_indexes.clear();
        entry_indexes.extend(buckets.iter().map(|bucket| hash_table[*bucket] as usize));
        let sum: u64 = entry_indexes.iter().map(|index| entries[*index][0]).sum();
        latencies_us.push(started.elapsed().as_secs_f64() * 1e6);

        // Without a use of the sum, the compiler could remove the reads.
        assert_eq!(sum, chain_blocks as u64);
    }
    latencies_us
}
