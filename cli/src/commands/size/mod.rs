//! `size`: the memory, disks and network that a workload needs. `docs/operations/sizing.md` is its guide. Without a workload,
//! `hit_rates` estimates from a running cluster's traffic.

mod hit_rates;
mod model;
mod wear;

use std::path::Path;

use hearth_proto::limits::{
    BLOCK_BYTES_MAX, CONNECTIONS_MAX, DIRECTORY_NODES_DEFAULT, RECORD_FOOTER_BYTES, SECTOR_BYTES,
};
use hearth_server::MemoryPlan;
use hearth_text::size::format as format_bytes;
use serde::Serialize;

pub(crate) use self::hit_rates::hit_rates;
use self::model::KvShape;
use self::wear::WearEstimate;
use crate::args::{ModelArgs, OutputFormat, SizeArgs};
use crate::exit::{BadRequest, ExitStatus};
use crate::output;

/// The usual length of vLLM's segments (docs/internals/adapters.md).
const SEGMENT_TOKENS: u32 = 256;
/// Size of a segment on one shard above which vLLM's segments become shorter (docs/internals/adapters.md).
const SEGMENT_BYTES_MAX: f64 = 32.0 * 1_024.0 * 1_024.0;
/// The default block size of vLLM.
const PAGE_TOKENS: u32 = 16;
/// Fraction of a tier that holds live blocks (docs/internals/store.md).
const FILL_RATIO: f64 = 0.93;
/// Snapshots that a session keeps until it has been idle: the end-of-prompt snapshots from its last two turns
/// (docs/internals/snapshots.md).
const HELD_SNAPSHOTS: f64 = 2.0;
/// Part of a node's memory for blocks that the held snapshots may take.
const HELD_SNAPSHOTS_SHARE: f64 = 0.5;
/// Memory for each block in the store of its node (docs/internals/store.md).
const INDEX_BLOCK_BYTES: f64 = 121.0;
/// Memory on a directory node for each block of the cluster, on agent workloads (`hearth-bench scale`).
const DIRECTORY_BLOCK_BYTES: f64 = 16.0;
/// Memory on a directory node for each block if blocks have several replicas. Each block has its own replica nodes then,
/// and shares no run with its neighbours.
const REPLICATED_BLOCK_BYTES: f64 = 45.0;
/// Memory that every node needs for each cluster member's control state.
const CONTROL_NODE_BYTES: f64 = 1_024.0;
/// Number of nodes whose connections one directory node accepts. Each opens one, and half remain for routers and clients.
const CONNECTED_NODES_MAX: u32 = CONNECTIONS_MAX as u32 / 2;
/// Memory in the router for each block that an engine holds.
const ROUTER_BLOCK_BYTES: f64 = 55.0;
/// The default of `--router-memory`.
const ROUTER_BYTES_MIN: u64 = 256 << 20;
/// Maximum stored data that the estimate accepts: one exbibyte. Below this limit, size totals cannot overflow.
const STORED_BYTES_MAX: f64 = (1u64 << 60) as f64;

/// The result. All sizes from `host_capacity_bytes` on are for one node.
#[derive(Debug, Serialize)]
struct Sizing {
    bytes_per_token: u64,
    /// A block of one tensor-parallel rank.
    block_bytes: u64,
    /// The blocks and the snapshots that a session writes to the drives.
    session_bytes: u64,
    stored_sessions: u64,
    /// Blocks and their bytes in the whole cluster, without replicas.
    stored_blocks: u64,
    stored_bytes: u64,
    host_capacity_bytes: u64,
    /// All memory of the process on a storage node.
    memory_bytes: u64,
    nvme_capacity_bytes: u64,
    /// Size of the file system for `nvme_capacity_bytes`.
    disk_bytes: u64,
    disk_write_bytes_per_second: u64,
    disk_read_bytes_per_second: u64,
    wear: WearEstimate,
    /// Network bandwidth that is needed in each direction.
    network_bytes_per_second: u64,
    directory_nodes: u32,
    /// One copy of the directory.
    directory_bytes: u64,
    /// `memory_bytes` and `disk_bytes` of a node that also holds the directory.
    directory_node_memory_bytes: u64,
    directory_node_disk_bytes: u64,
    /// The limit that the cluster reaches first when nodes are added.
    next_limit: String,
    /// Flags for nodes that may hold the directory, and flags for all others.
    hearthd_flags: String,
    storage_node_flags: String,
}

/// The size of a token's keys and values.
#[derive(Debug, Clone, Copy)]
struct TokenSize {
    /// On all tensor-parallel ranks together.
    bytes: f64,
    /// Number of ranks whose data differs. Each stores separate blocks.
    shards: u32,
}

/// The blocks that the sessions of a workload store, and the nodes that share them.
struct Workload {
    active_sessions: f64,
    /// The active sessions, and those that have ended within the retention time.
    stored_sessions: f64,
    /// Blocks of one session, on all shards.
    session_blocks: f64,
    session_turns: f64,
    snapshot_bytes: f64,
    block_bytes: f64,
    /// Space that the store takes for a block: with its footer, in whole sectors.
    record_bytes: f64,
    /// Share of active sessions held in node memory.
    memory_share: f64,
    nodes: f64,
    replicas: f64,
}

/// The capacities of one node, from which its memory, its disk and its flags follow.
struct NodeCapacity {
    arena_bytes: u64,
    nvme_bytes: u64,
    expected_block_kib: u64,
    /// The index of the node's blocks and the control state, without the directory.
    metadata_bytes: f64,
}

/// Prints what a workload needs.
pub(crate) fn size(format: OutputFormat, args: &SizeArgs) -> anyhow::Result<ExitStatus> {
    let sizing = Sizing::new(token_size(&args.model)?, args)?;
    if format == OutputFormat::Json {
        output::print_json(&sizing)?;
    } else {
        sizing.print(args);
    }
    Ok(ExitStatus::Done)
}

/// Returns the KV cache size per token, and the number of tensor-parallel ranks that store different parts of it. The size
/// comes from `--model-config`, from the flags for layers and heads, or from `--bytes-per-token`.
fn token_size(model: &ModelArgs) -> Result<TokenSize, BadRequest> {
    if let Some(shape) = model_shape(model)? {
        // With more ranks than heads, several ranks have the same head.
        let shards = model.tensor_parallel.min(shape.kv_heads);
        return Ok(TokenSize { bytes: shape.token_bytes(model.value_bytes), shards });
    }
    match model.bytes_per_token {
        Some(bytes) if bytes > 0 => Ok(TokenSize { bytes: bytes as f64, shards: model.tensor_parallel }),
        _ => Err(BadRequest("--bytes-per-token must be more than 0".into())),
    }
}

/// Returns the KV cache shape; `None` if the arguments give only the size per token.
fn model_shape(model: &ModelArgs) -> Result<Option<KvShape>, BadRequest> {
    if let Some(path) = &model.model_config {
        let fix = "name the config.json of a model with attention only, or pass --bytes-per-token";
        return match read_model_config(path) {
            Ok(shape) => Ok(Some(shape)),
            Err(problem) => Err(BadRequest(format!("--model-config {}: {problem}; {fix}", path.display()))),
        };
    }
    if let Some(layers) = model.layers
        && let Some(kv_heads) = model.kv_heads
        && let Some(head_size) = model.head_size
    {
        // Each head stores a key and a value.
        return Ok(Some(KvShape { layers, kv_heads, head_values: 2 * u64::from(head_size) }));
    }
    Ok(None)
}

fn read_model_config(path: &Path) -> Result<KvShape, String> {
    let content = hearth_text::file::read(path).map_err(|error| error.to_string())?;
    let config = serde_json::from_str(&content).map_err(|error| error.to_string())?;
    KvShape::from_config(&config)
}

impl Sizing {
    /// Estimates the memory, the disk and the bandwidth that each node needs for the workload in `args`, and the `hearthd`
    /// flags that provide them. `token` is the KV cache size per token.
    fn new(token: TokenSize, args: &SizeArgs) -> Result<Self, BadRequest> {
        let workload = Workload::new(token, args)?;
        let Workload { active_sessions, memory_share, nodes, replicas, .. } = workload;
        let context_bytes = workload.session_blocks * workload.block_bytes;
        let session_bytes = context_bytes + workload.session_snapshot_bytes();
        let stored_blocks = workload.stored_blocks();
        let node = NodeCapacity::new(&workload);

        let directory_block_bytes =
            if replicas > 1.0 { REPLICATED_BLOCK_BYTES } else { DIRECTORY_BLOCK_BYTES };
        let directory_bytes = stored_blocks * directory_block_bytes;
        // The estimate is for long chains. Short ones need up to twice the memory for each block.
        let directory_memory_bytes = 2.0 * directory_bytes;
        let router_bytes = router_memory_bytes(args);

        // All rates are in bytes per second on one node.
        let new_rate = active_sessions * session_bytes / f64::from(args.session_seconds) / nodes;
        let write_rate = new_rate * replicas;
        let reload_share = f64::from(args.reload_percent) / 100.0;
        // The context grows during a session, so the mean turn loads half of it.
        let load_bytes = context_bytes / 2.0 + workload.snapshot_bytes;
        let load_rate = active_sessions * reload_share * load_bytes / f64::from(args.turn_seconds) / nodes;
        // The engines run on the nodes' hosts, so one node's share of the loads needs no network.
        let remote_load_rate = load_rate * (1.0 - 1.0 / nodes);
        let replication_rate = new_rate * (replicas - 1.0);

        let directory_gib = whole_gib(directory_memory_bytes) >> 30;
        Ok(Self {
            bytes_per_token: token.bytes as u64,
            block_bytes: workload.block_bytes as u64,
            session_bytes: session_bytes as u64,
            stored_sessions: workload.stored_sessions.ceil() as u64,
            stored_blocks: stored_blocks as u64,
            stored_bytes: (workload.stored_sessions * session_bytes) as u64,
            host_capacity_bytes: node.arena_bytes,
            memory_bytes: node.memory_bytes(ROUTER_BYTES_MIN, 0.0, args.cpus),
            nvme_capacity_bytes: node.nvme_bytes,
            disk_bytes: node.disk_bytes(0.0),
            disk_write_bytes_per_second: write_rate as u64,
            disk_read_bytes_per_second: (load_rate * (1.0 - memory_share)) as u64,
            wear: WearEstimate::new(write_rate, node.nvme_bytes),
            network_bytes_per_second: (remote_load_rate + replication_rate) as u64,
            directory_nodes: args.nodes.min(DIRECTORY_NODES_DEFAULT),
            directory_bytes: directory_bytes as u64,
            directory_node_memory_bytes: node.memory_bytes(router_bytes, directory_memory_bytes, args.cpus),
            directory_node_disk_bytes: node.disk_bytes(directory_bytes),
            next_limit: next_limit(args.nodes),
            hearthd_flags: format!("{} --directory-memory {directory_gib}GiB", node.flags(router_bytes)),
            storage_node_flags: format!("{} --storage-only", node.flags(ROUTER_BYTES_MIN)),
        })
    }

    /// Prints the estimate as a table, followed by the commands that configure such a cluster.
    fn print(&self, args: &SizeArgs) {
        let stored = format_bytes(self.stored_bytes);
        print_figure("token", &format_bytes(self.bytes_per_token));
        print_figure("block", &format_bytes(self.block_bytes));
        print_figure("session", &format_bytes(self.session_bytes));
        print_figure(
            "stored",
            &format!("{stored}: {} sessions, {} blocks", self.stored_sessions, self.stored_blocks),
        );

        let network_rate = format_rate(self.network_bytes_per_second);
        let network_gbit = self.network_bytes_per_second as f64 * 8e-9;
        output::print_verbatim("\nEach node");
        print_figure("memory", &format_bytes(self.memory_bytes));
        print_figure("  for blocks", &format_bytes(self.host_capacity_bytes));
        print_figure("disk", &format_bytes(self.disk_bytes));
        print_figure("  reads", &format_rate(self.disk_read_bytes_per_second));
        print_figure("  writes", &format_rate(self.disk_write_bytes_per_second));
        print_figure("  wear", &self.wear.summary());
        print_figure("network", &format!("{network_rate} ({network_gbit:.1} Gbit/s) in each direction"));

        output::print_line("");
        print_figure("Each directory node", &format!("{} of the {} nodes", self.directory_nodes, args.nodes));
        print_figure("memory", &format_bytes(self.directory_node_memory_bytes));
        print_figure("  for the directory", &format_bytes(self.directory_bytes));
        print_figure("disk", &format_bytes(self.directory_node_disk_bytes));
        print_figure("next limit", &self.next_limit);

        output::print_verbatim(format_args!("\nhearthd {}", self.hearthd_flags));
        if args.nodes > self.directory_nodes {
            output::print_line(format_args!("hearthd {}", self.storage_node_flags));
        }
        output::print_line(format_args!("hearth policy set --replicas {}", args.replicas));
        if let Some(warning) = self.wear.warning() {
            output::print_verbatim(format_args!("\n{warning}"));
        }
    }
}

impl Workload {
    /// Computes the block size, and how many blocks and sessions the workload in `args` stores. Fails if a block or the whole
    /// workload is too large, or if there are more replicas than nodes.
    fn new(token: TokenSize, args: &SizeArgs) -> Result<Self, BadRequest> {
        let shards = f64::from(token.shards);
        let block_tokens = args.block_tokens.unwrap_or(segment_tokens(token));
        let block_bytes = (token.bytes * f64::from(block_tokens) / shards).ceil();
        if block_bytes > BLOCK_BYTES_MAX as f64 {
            let size = format_bytes(block_bytes as u64);
            let limit = format_bytes(BLOCK_BYTES_MAX as u64);
            return Err(BadRequest(format!(
                "a block has {size} and the limit is {limit}; lower --block-tokens"
            )));
        }
        if args.replicas > args.nodes {
            return Err(BadRequest(format!("{} replicas need as many nodes; raise --nodes", args.replicas)));
        }

        let active_sessions = f64::from(args.sessions());
        // Little's law: a session is stored while it is active, and for the retention time after that.
        let ended_per_active = f64::from(args.retention_seconds) / f64::from(args.session_seconds);
        let workload = Self {
            active_sessions,
            stored_sessions: active_sessions * (1.0 + ended_per_active),
            session_blocks: f64::from(args.context_tokens().div_ceil(block_tokens)) * shards,
            session_turns: f64::from(args.session_seconds.div_ceil(args.turn_seconds)),
            snapshot_bytes: args.model.snapshot_bytes as f64,
            block_bytes,
            record_bytes: (block_bytes as usize + RECORD_FOOTER_BYTES).next_multiple_of(SECTOR_BYTES) as f64,
            memory_share: f64::from(args.memory_percent) / 100.0,
            nodes: f64::from(args.nodes),
            replicas: f64::from(args.replicas),
        };
        if workload.drive_bytes() > STORED_BYTES_MAX {
            return Err(BadRequest("the workload needs more than an exbibyte; check the units".into()));
        }
        Ok(workload)
    }

    /// Returns the snapshot bytes that one session writes to the drives: one whenever its new blocks outweigh a snapshot, and
    /// the last ones, but at most one for each turn.
    fn session_snapshot_bytes(&self) -> f64 {
        if self.snapshot_bytes == 0.0 {
            return 0.0;
        }
        let due_count = (self.session_blocks * self.block_bytes / self.snapshot_bytes).floor();
        (due_count + HELD_SNAPSHOTS).min(self.session_turns) * self.snapshot_bytes
    }

    /// Returns the space that the records and the snapshots take on the drives of all nodes, with their replicas.
    fn drive_bytes(&self) -> f64 {
        let session_bytes = self.session_blocks * self.record_bytes + self.session_snapshot_bytes();
        self.stored_sessions * session_bytes * self.replicas
    }

    /// Returns the blocks in the whole cluster, without replicas.
    fn stored_blocks(&self) -> f64 {
        self.stored_sessions * self.session_blocks
    }
}

impl NodeCapacity {
    /// Returns the capacities with which a node holds its share of a workload.
    fn new(workload: &Workload) -> Self {
        let Workload { record_bytes, nodes, .. } = *workload;
        let node_blocks = workload.stored_blocks() * workload.replicas / nodes;
        let cluster_memory_blocks =
            workload.active_sessions * workload.memory_share * workload.session_blocks;
        // With less memory, snapshots are written before it is known whether they last.
        let held_bytes =
            workload.active_sessions * HELD_SNAPSHOTS * workload.snapshot_bytes * workload.replicas;
        let cluster_memory_bytes =
            (cluster_memory_blocks * record_bytes + held_bytes).max(held_bytes / HELD_SNAPSHOTS_SHARE);
        Self {
            arena_bytes: whole_gib(cluster_memory_bytes / nodes / FILL_RATIO),
            nvme_bytes: whole_gib(workload.drive_bytes() / nodes / FILL_RATIO),
            expected_block_kib: (workload.block_bytes as u64).div_ceil(1 << 10),
            metadata_bytes: node_blocks * INDEX_BLOCK_BYTES + nodes * CONTROL_NODE_BYTES,
        }
    }

    /// Returns the total memory that a node process needs, rounded up to whole GiB. `router_bytes` and `directory_bytes` are
    /// the memory that this node provides for the router and for its copy of the directory.
    fn memory_bytes(&self, router_bytes: u64, directory_bytes: f64, cpu_count: u32) -> u64 {
        let plan_without_metadata = MemoryPlan::new(self.arena_bytes, 0, 0, router_bytes);
        let used_bytes = plan_without_metadata.total_bytes() as f64 + self.metadata_bytes + directory_bytes;

        // A node estimates its metadata from its own disk, and does not start with less memory than that estimate.
        let block_bytes = self.expected_block_kib << 10;
        let plan_at_start = MemoryPlan::new(self.arena_bytes, self.nvme_bytes, block_bytes, router_bytes);
        let margin_bytes = plan_at_start.margin_bytes(cpu_count.into());
        whole_gib(used_bytes.max(plan_at_start.total_bytes() as f64) + margin_bytes as f64)
    }

    /// Returns the file system size that a node needs for its blocks and its metadata, in whole GiB with one GiB to spare.
    /// `directory_bytes` is the size of the node's directory replica, and 0 for a storage node.
    fn disk_bytes(&self, directory_bytes: f64) -> u64 {
        // The metadata is on disk too.
        let used_bytes = self.nvme_bytes as f64 + 2.0 * (self.metadata_bytes + directory_bytes);
        // The store leaves 1/128 of the file system free.
        whole_gib(used_bytes * 128.0 / 127.0) + (1 << 30)
    }

    /// Returns the `hearthd` flags for these capacities and this router memory.
    fn flags(&self, router_bytes: u64) -> String {
        format!(
            "--host-capacity {}GiB --nvme-capacity {}GiB --expected-block-size {}KiB --router-memory {}MiB",
            self.arena_bytes >> 30,
            self.nvme_bytes >> 30,
            self.expected_block_kib,
            router_bytes >> 20
        )
    }
}

/// Returns the tokens per segment that vLLM stores, for this token size. That is [`SEGMENT_TOKENS`], or fewer if one rank's
/// part of the segment would exceed [`SEGMENT_BYTES_MAX`]. A segment has whole pages, and at least one.
fn segment_tokens(token: TokenSize) -> u32 {
    let fitting_tokens = (SEGMENT_BYTES_MAX * f64::from(token.shards) / token.bytes) as u32;
    let pages = fitting_tokens.clamp(PAGE_TOKENS, SEGMENT_TOKENS) / PAGE_TOKENS;
    pages * PAGE_TOKENS
}

/// Returns the `--router-memory` for the active sessions, in whole MiB.
fn router_memory_bytes(args: &SizeArgs) -> u64 {
    // The router knows the engine's own blocks, and not the segments.
    let engine_block_tokens = args.block_tokens.unwrap_or(PAGE_TOKENS);
    let context_blocks = f64::from(args.context_tokens().div_ceil(engine_block_tokens));
    let needed_bytes = (f64::from(args.sessions()) * context_blocks * ROUTER_BLOCK_BYTES) as u64;
    needed_bytes.max(ROUTER_BYTES_MIN).next_multiple_of(1 << 20)
}

fn print_figure(label: &str, value: &str) {
    output::print_line(format_args!("{label:<21}{value}"));
}

fn format_rate(bytes_per_second: u64) -> String {
    format!("{:.2} GB/s", bytes_per_second as f64 / 1e9)
}

/// Describes the limit that a growing cluster reaches first, and what to do if `nodes` exceeds it.
fn next_limit(nodes: u32) -> String {
    let limit = format!(
        "about {CONNECTED_NODES_MAX} nodes, because a directory node accepts {CONNECTIONS_MAX} connections"
    );
    match nodes.div_ceil(CONNECTED_NODES_MAX) {
        1 => limit,
        clusters => format!("exceeded: {limit}; divide the hosts into {clusters} clusters"),
    }
}

/// Rounds a size up to whole GiB, and to at least one. The result is in bytes.
fn whole_gib(bytes: f64) -> u64 {
    (bytes.ceil() as u64).max(1).next_multiple_of(1 << 30)
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use hearth_server::SystemMemory;
    use hearth_server::config::Config;

    use super::*;
    use crate::args::{Arguments, Command};

    fn calculate(flags: &str) -> Result<Sizing, BadRequest> {
        let words = ["hearth", "size"].into_iter().chain(flags.split_whitespace());
        let Command::Size(args) = Arguments::parse_from(words).command else { panic!("{flags}") };
        Sizing::new(token_size(&args.model)?, &args)
    }

    #[test]
    fn a_workload_gives_the_figures_of_a_calculation_by_hand() {
        // A token has 64 KiB and a session 1 GiB. Two sessions have ended for each active one.
        let sizing = calculate(
            "--layers 16 --kv-heads 8 --head-size 128 --context-tokens 16384 --sessions 120 --session-seconds 600 \
             --retention-seconds 1200 --turn-seconds 10 --reload-percent 50 --nodes 4 --replicas 2 --block-tokens 16",
        )
        .unwrap();
        assert_eq!((sizing.block_bytes, sizing.session_bytes), (1 << 20, 1 << 30));
        assert_eq!((sizing.stored_bytes, sizing.directory_bytes), (360 << 30, 360 * 1_024 * 45));
        // 180 GiB on disk and 7.5 GiB in memory, with a sector for each footer and 7% of unused space.
        assert_eq!(
            sizing.hearthd_flags,
            "--host-capacity 9GiB --nvme-capacity 195GiB --expected-block-size 1024KiB --router-memory 256MiB --directory-memory 1GiB"
        );
        // Each node gets 51.2 MiB of new blocks per second, and its engines load 768 MiB.
        assert_eq!(sizing.disk_write_bytes_per_second >> 20, 102);
        assert_eq!(sizing.disk_read_bytes_per_second >> 20, 576);
        assert_eq!(sizing.network_bytes_per_second >> 20, 576 + 51);
        // That is 8,640 GiB per day with the replicas, on 195 GiB.
        assert!(sizing.wear.summary().starts_with("44.3 drive writes per day"), "{sizing:?}");
    }

    #[test]
    fn snapshots_add_to_the_memory_the_disk_and_the_writes() {
        // A session has 1 GiB of blocks, which outweigh two snapshots. Its last two snapshots are written too.
        let workload =
            "--bytes-per-token 64KiB --context-tokens 16384 --sessions 93 --nodes 1 --memory-percent 0";
        let plain = calculate(workload).unwrap();
        let hybrid = calculate(&format!("{workload} --snapshot-bytes 512MiB")).unwrap();
        assert_eq!(hybrid.session_bytes, 3 << 30);
        assert_eq!(hybrid.disk_write_bytes_per_second / 1_000, 3 * plain.disk_write_bytes_per_second / 1_000);
        assert_eq!((hybrid.nvme_capacity_bytes - plain.nvme_capacity_bytes) >> 30, 600);
        assert_eq!(hybrid.host_capacity_bytes >> 30, 200);
        let small = calculate(&format!("{workload} --snapshot-bytes 1MiB --turn-seconds 60")).unwrap();
        assert_eq!(small.session_bytes, (1 << 30) + (30 << 20));
    }

    #[test]
    fn drives_that_hold_the_blocks_of_eight_hours_need_no_budget() {
        let workload = "--bytes-per-token 320KiB --sessions 200 --context-tokens 64000";
        let short = calculate(workload).unwrap();
        let budget_bytes = short.wear.write_budget.unwrap().bytes_per_day;
        let burst_bytes = short.nvme_capacity_bytes / 8;
        assert!(budget_bytes + burst_bytes < 3 * short.nvme_capacity_bytes, "the budget causes no finding");

        let long = calculate(&format!("{workload} --retention-seconds 27000")).unwrap();
        assert_eq!(long.wear.warning(), None);
    }

    #[test]
    fn segments_follow_the_size_of_a_shard_and_equal_shards_count_once() {
        for (ranks, block_mib) in [(1, 30), (8, 10), (16, 10)] {
            let model = format!("--layers 80 --kv-heads 8 --head-size 128 --tensor-parallel {ranks}");
            let sizing = calculate(&format!("{model} --context-tokens 3072 --sessions 1")).unwrap();
            assert_eq!((sizing.block_bytes >> 20, sizing.session_bytes >> 20), (block_mib, 960));
        }
    }

    #[test]
    fn the_advised_memory_grows_with_the_arena_and_the_processors() {
        let margin_gib = |sessions: u32, cpus: u32| {
            let workload = format!(
                "--bytes-per-token 320KiB --context-tokens 100000 --sessions {sessions} --cpus {cpus}"
            );
            let sizing = calculate(&workload).unwrap();
            (sizing.memory_bytes - sizing.host_capacity_bytes) >> 30
        };
        // These arenas have about 130 GiB and 2 TiB, whose page tables differ by more than 3 GiB.
        assert!(margin_gib(800, 8) >= margin_gib(50, 8) + 3);
        assert_eq!(margin_gib(50, 264), margin_gib(50, 8) + 2);
    }

    #[test]
    fn a_node_starts_with_the_printed_flags_and_memory() {
        for workload in [
            "--bytes-per-token 1 --sessions 1 --context-tokens 1 --memory-percent 0",
            "--bytes-per-token 320KiB --sessions 500 --context-tokens 100000 --block-tokens 128",
            "--bytes-per-token 8KiB --sessions 100000 --context-tokens 100000 --nodes 200 --replicas 3",
        ] {
            let sizing = calculate(workload).unwrap();
            let words = ["hearthd", "--data-dir", "d"].into_iter().chain(sizing.hearthd_flags.split(' '));
            let node = Config::from_arguments(words).unwrap();
            let router_bytes = node.router_memory_bytes as u64;
            let plan = MemoryPlan::of(&node);
            let host = SystemMemory {
                limit_bytes: sizing.directory_node_memory_bytes,
                free_bytes: 0,
                reserved_bytes: 0,
                shared_bytes: 0,
            };
            assert!(plan.needed_bytes(&host).is_ok(), "{workload}: {sizing:?}");
            let words = ["hearthd", "--data-dir=d", "--join=seed:7400"]
                .into_iter()
                .chain(sizing.storage_node_flags.split(' '));
            let plan = MemoryPlan::of(&Config::from_arguments(words).unwrap());
            assert!(
                plan.needed_bytes(&SystemMemory { limit_bytes: sizing.memory_bytes, ..host }).is_ok(),
                "{workload}"
            );
            let least = node.host_capacity_bytes + router_bytes + sizing.directory_bytes;
            assert!(sizing.directory_node_memory_bytes > least, "{workload}: {sizing:?}");
        }
    }

    #[test]
    fn only_directory_nodes_grow_with_the_cluster() {
        let [small, large] = [10, 10_000].map(|nodes| {
            let workload = format!("--sessions {} --nodes {nodes} --context-tokens 64000", 500 * nodes);
            calculate(&format!("--bytes-per-token 64KiB {workload}")).unwrap()
        });
        assert_eq!(large.directory_bytes, 1_000 * small.directory_bytes);
        assert!(large.directory_node_memory_bytes - large.memory_bytes > large.directory_bytes / 2);
        assert_eq!((large.disk_bytes, large.memory_bytes), (small.disk_bytes, small.memory_bytes));
        assert!(small.next_limit.starts_with("about") && large.next_limit.ends_with("5 clusters"));
    }

    #[test]
    fn a_workload_is_complete_or_absent() {
        let Command::Size(args) = Arguments::parse_from(["hearth", "size"]).command else {
            panic!("no size")
        };
        assert!(!args.has_workload());
        for flags in [
            "--nodes 8",
            "--bytes-per-token 1KiB",
            "--sessions 1 --context-tokens 1",
            "--sessions 1 --bytes-per-token 1KiB",
        ] {
            let words = ["hearth", "size"].into_iter().chain(flags.split(' '));
            let error = Arguments::try_parse_from(words).unwrap_err();
            assert_eq!(error.kind(), clap::error::ErrorKind::MissingRequiredArgument, "{flags}");
        }
    }

    #[test]
    fn impossible_workloads_are_refused_with_a_fix() {
        for (flags, fix) in [
            ("--bytes-per-token 0 --sessions 1", "more than 0"),
            ("--bytes-per-token 8MiB --sessions 1", "lower --block-tokens"),
            ("--bytes-per-token 1KiB --sessions 1 --replicas 4", "raise --nodes"),
            ("--bytes-per-token 1MiB --sessions 4000000000", "check the units"),
            ("--model-config /missing.json --sessions 1", "pass --bytes-per-token"),
        ] {
            let error = calculate(&format!("{flags} --context-tokens 1000")).unwrap_err().to_string();
            assert!(error.contains(fix), "{error}");
        }
    }
}
