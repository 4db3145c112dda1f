//! `size`: the memory, disks and network that a workload needs. `docs/operations/sizing.md` is its guide.

mod model;
mod wear;

use hearth_proto::limits::{
    BLOCK_BYTES_MAX, CONNECTIONS_MAX, DIRECTORY_NODES_DEFAULT, RECORD_FOOTER_BYTES, SECTOR_BYTES,
};
use hearth_server::MemoryPlan;
use serde::Serialize;

use self::model::KvShape;
use self::wear::WearEstimate;
use crate::args::{ModelArgs, OutputFormat, SizeArgs};
use crate::exit::{BadRequest, ExitStatus};
use crate::output::{self, format_bytes};

/// The usual length of vLLM's segments, and the size of a shard at which they become shorter (ADR 40).
const SEGMENT_TOKENS: u32 = 256;
const SEGMENT_BYTES_MAX: f64 = 32.0 * 1_024.0 * 1_024.0;
/// The default block size of vLLM.
const PAGE_TOKENS: u32 = 16;
/// Part of a tier that holds live blocks. Mixes of block sizes filled 93% to 99% (ADR 31).
const FILL_RATIO: f64 = 0.93;
/// Memory for each block in the store of its node (ADR 37).
const INDEX_BLOCK_BYTES: f64 = 117.0;
/// Memory on a directory node for each block of the cluster, on agent workloads (`hearth-bench directory`).
const DIRECTORY_BLOCK_BYTES: f64 = 16.0;
/// That memory with several replicas. Each block has its own replica nodes then, and shares no run with its neighbours.
const REPLICATED_BLOCK_BYTES: f64 = 45.0;
/// Memory on every node for the control state of each node of the cluster.
const CONTROL_NODE_BYTES: f64 = 1_024.0;
/// Number of nodes whose connections one directory node accepts. Each opens one, and half remain for routers and clients.
const CONNECTED_NODES_MAX: u32 = CONNECTIONS_MAX as u32 / 2;
/// Memory in the router for each block that an engine holds, and the default of `--router-memory`.
const ROUTER_BLOCK_BYTES: f64 = 55.0;
const ROUTER_BYTES_MIN: u64 = 256 << 20;
/// Largest amount of stored data that the estimate accepts: one exbibyte. Below this limit, sums of sizes cannot
/// overflow.
const STORED_BYTES_MAX: f64 = (1u64 << 60) as f64;

/// The result. All sizes from `host_capacity_bytes` on are for one node.
#[derive(Debug, Serialize)]
struct Sizing {
    bytes_per_token: u64,
    /// A block of one tensor-parallel rank.
    block_bytes: u64,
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
    /// The flags of nodes that may hold the directory, and those of all others.
    hearthd_flags: String,
    storage_node_flags: String,
}

/// Prints what a workload needs.
pub(crate) fn size(format: OutputFormat, args: &SizeArgs) -> anyhow::Result<ExitStatus> {
    let sizing = Sizing::new(token_bytes(&args.model)?, args)?;
    if format == OutputFormat::Json {
        output::print_json(&sizing)?;
    } else {
        sizing.print(args);
    }
    Ok(ExitStatus::Done)
}

/// Returns the size of a token on all ranks, and the number of distinct shards.
fn token_bytes(model: &ModelArgs) -> Result<(f64, u32), BadRequest> {
    let shape = match (&model.model_config, model.layers, model.kv_heads, model.head_size) {
        (Some(path), ..) => {
            let refuse = |problem: String| {
                let fix = "name the config.json of a model with attention only, or pass --bytes-per-token";
                BadRequest(format!("--model-config {}: {problem}; {fix}", path.display()))
            };
            let text = std::fs::read(path).map_err(|error| refuse(error.to_string()))?;
            let config = serde_json::from_slice(&text).map_err(|error| refuse(error.to_string()))?;
            KvShape::from_config(&config).map_err(refuse)?
        }
        (None, Some(layers), Some(kv_heads), Some(head_size)) => {
            KvShape { layers, kv_heads, head_values: 2 * u64::from(head_size) }
        }
        _ => {
            let bytes = model
                .bytes_per_token
                .filter(|bytes| *bytes > 0)
                .map(|bytes| (bytes as f64, model.tensor_parallel));
            return bytes.ok_or_else(|| BadRequest("--bytes-per-token must be more than 0".into()));
        }
    };
    Ok((shape.token_bytes(model.value_bytes), model.tensor_parallel.min(shape.kv_heads)))
}

impl Sizing {
    fn new((token_bytes, shards): (f64, u32), args: &SizeArgs) -> Result<Self, BadRequest> {
        let [sessions, nodes, replicas] = [args.sessions, args.nodes, args.replicas].map(f64::from);
        let [session_seconds, turn_seconds] = [args.session_seconds, args.turn_seconds].map(f64::from);
        let [in_memory, reloaded] = [args.memory_percent, args.reload_percent].map(|p| f64::from(p) / 100.0);
        let shards = f64::from(shards);
        let segment_tokens =
            ((SEGMENT_BYTES_MAX * shards / token_bytes) as u32).clamp(PAGE_TOKENS, SEGMENT_TOKENS);
        let block_tokens = args.block_tokens.unwrap_or(segment_tokens / PAGE_TOKENS * PAGE_TOKENS);
        let block_bytes = (token_bytes * f64::from(block_tokens) / shards).ceil();
        if block_bytes > BLOCK_BYTES_MAX as f64 {
            let (found, limit) = (format_bytes(block_bytes as u64), format_bytes(BLOCK_BYTES_MAX as u64));
            return Err(BadRequest(format!(
                "a block has {found} and the limit is {limit}; lower --block-tokens"
            )));
        }
        if replicas > nodes {
            return Err(BadRequest(format!("{replicas} replicas need as many nodes; raise --nodes")));
        }
        let record_bytes = (block_bytes as usize + RECORD_FOOTER_BYTES).next_multiple_of(SECTOR_BYTES) as f64;
        let session_blocks = f64::from(args.context_tokens.div_ceil(block_tokens)) * shards;
        // Routers know the engine's own blocks.
        let context_blocks =
            f64::from(args.context_tokens.div_ceil(args.block_tokens.unwrap_or(PAGE_TOKENS)));
        let session_bytes = session_blocks * block_bytes;
        // Little's law: a session is stored while it is active, and for the retention time after that.
        let stored_sessions = sessions * (1.0 + f64::from(args.retention_seconds) / session_seconds);
        let stored_blocks = stored_sessions * session_blocks;
        let node_blocks = stored_blocks * replicas / nodes;
        if stored_blocks * replicas * record_bytes > STORED_BYTES_MAX {
            return Err(BadRequest("the workload needs more than an exbibyte; check the units".into()));
        }

        let nvme = whole_gib(node_blocks * record_bytes / FILL_RATIO);
        let arena = whole_gib(sessions * in_memory * session_blocks * record_bytes / nodes / FILL_RATIO);
        let router = ((sessions * context_blocks * ROUTER_BLOCK_BYTES) as u64).max(ROUTER_BYTES_MIN);
        let router = router.next_multiple_of(1 << 20);
        let directory =
            stored_blocks * if replicas > 1.0 { REPLICATED_BLOCK_BYTES } else { DIRECTORY_BLOCK_BYTES };
        let metadata = node_blocks * INDEX_BLOCK_BYTES + nodes * CONTROL_NODE_BYTES;
        let block_kib = (block_bytes as u64).div_ceil(1 << 10);
        let needed = |router| MemoryPlan::new(arena, 0, 0, router).total_bytes() as f64 + metadata;
        // A node estimates its metadata from its own disk, and does not start with less memory than that estimate.
        let required = |router| MemoryPlan::new(arena, nvme, block_kib << 10, router).total_bytes() as f64;
        // The store leaves 1/128 of the file system free, and the metadata is on disk too.
        let disk = |metadata: f64| whole_gib((nvme as f64 + 2.0 * metadata) * 128.0 / 127.0) + (1 << 30);

        let new_rate = sessions * session_bytes / session_seconds / nodes;
        // The context grows during a session, so the mean turn loads half of it.
        let load_rate = sessions * reloaded * session_bytes / 2.0 / turn_seconds / nodes;
        let (arena_gib, nvme_gib, router_mib) = (arena >> 30, nvme >> 30, router >> 20);
        // The estimate is for long chains. Short ones need up to twice the memory for each block.
        let directory_gib = whole_gib(2.0 * directory) >> 30;
        let flags = format!(
            "--host-capacity {arena_gib}GiB --nvme-capacity {nvme_gib}GiB --expected-block-size {block_kib}KiB"
        );
        Ok(Self {
            bytes_per_token: token_bytes as u64,
            block_bytes: block_bytes as u64,
            session_bytes: session_bytes as u64,
            stored_sessions: stored_sessions.ceil() as u64,
            stored_blocks: stored_blocks as u64,
            stored_bytes: (stored_blocks * block_bytes) as u64,
            host_capacity_bytes: arena,
            memory_bytes: whole_gib(needed(ROUTER_BYTES_MIN).max(required(ROUTER_BYTES_MIN))),
            nvme_capacity_bytes: nvme,
            disk_bytes: disk(metadata),
            disk_write_bytes_per_second: (new_rate * replicas) as u64,
            disk_read_bytes_per_second: (load_rate * (1.0 - in_memory)) as u64,
            wear: WearEstimate::new(new_rate * replicas, nvme, args.nodes),
            network_bytes_per_second: (load_rate * (1.0 - 1.0 / nodes) + new_rate * (replicas - 1.0)) as u64,
            directory_nodes: args.nodes.min(DIRECTORY_NODES_DEFAULT),
            directory_bytes: directory as u64,
            directory_node_memory_bytes: whole_gib((needed(router) + 2.0 * directory).max(required(router))),
            directory_node_disk_bytes: disk(metadata + directory),
            next_limit: next_limit(args.nodes),
            hearthd_flags: format!(
                "{flags} --router-memory {router_mib}MiB --directory-memory {directory_gib}GiB"
            ),
            storage_node_flags: format!(
                "{flags} --router-memory {}MiB --storage-only",
                ROUTER_BYTES_MIN >> 20
            ),
        })
    }

    fn print(&self, args: &SizeArgs) {
        let rate = |bytes: u64| format!("{:.2} GB/s", bytes as f64 / 1e9);
        let network = self.network_bytes_per_second;
        let stored = format_bytes(self.stored_bytes);
        for (name, value) in [
            ("token", format_bytes(self.bytes_per_token)),
            ("block", format_bytes(self.block_bytes)),
            ("session", format_bytes(self.session_bytes)),
            ("stored", format!("{stored}: {} sessions, {} blocks", self.stored_sessions, self.stored_blocks)),
            ("\nEach node", String::new()),
            ("memory", format_bytes(self.memory_bytes)),
            ("  for blocks", format_bytes(self.host_capacity_bytes)),
            ("disk", format_bytes(self.disk_bytes)),
            ("  reads", rate(self.disk_read_bytes_per_second)),
            ("  writes", rate(self.disk_write_bytes_per_second)),
            ("  wear", self.wear.summary()),
            ("network", format!("{} ({:.1} Gbit/s) in each direction", rate(network), network as f64 * 8e-9)),
            ("\nEach directory node", format!(" {} of the {} nodes", self.directory_nodes, args.nodes)),
            ("memory", format_bytes(self.directory_node_memory_bytes)),
            ("  for the directory", format_bytes(self.directory_bytes)),
            ("disk", format_bytes(self.directory_node_disk_bytes)),
            ("next limit", self.next_limit.clone()),
        ] {
            output::print_line(format!("{name:<21}{value}").trim_end());
        }
        output::print_line(format_args!("\nhearthd {}", self.hearthd_flags));
        if args.nodes > self.directory_nodes {
            output::print_line(format_args!("hearthd {}", self.storage_node_flags));
        }
        output::print_line(format_args!("hearth policy set --replicas {}", args.replicas));
        if let Some(warning) = self.wear.warning() {
            output::print_line(format_args!("\n{warning}"));
        }
    }
}

fn next_limit(nodes: u32) -> String {
    let limit = format!(
        "about {CONNECTED_NODES_MAX} nodes, because a directory node accepts {CONNECTIONS_MAX} connections"
    );
    match nodes.div_ceil(CONNECTED_NODES_MAX) {
        1 => limit,
        clusters => format!("exceeded: {limit}; divide the hosts into {clusters} clusters"),
    }
}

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
        Sizing::new(token_bytes(&args.model)?, &args)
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
