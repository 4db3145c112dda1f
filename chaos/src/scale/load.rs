//! The agent workload on every node, and the oracle for its responses.
//!
//! A block's number determines its host. The sessions from the fill phase stay stored, so that every lookup has one correct
//! result. New turns replace each other.

use std::ops::Range;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use futures::future::join_all;
use hearth_cluster::{Cluster, Freshness};
use hearth_proto::{BlockKey, NamespaceId, NodeId};
use parking_lot::{Mutex, MutexGuard};

use crate::Options;
use crate::host::{Host, block_id, block_key, hosts};
use crate::rng::Rng;
use crate::scheduler::{now, post_task, sleep};

/// Ranks of an engine, each of which has its own part of a segment.
const RANKS: u64 = 8;
/// Keys of a prompt with 128,000 tokens: those of one rank, and those of all.
pub(crate) const RANK_BLOCKS: u64 = 500;
pub(crate) const PROMPT_BLOCKS: u64 = RANKS * RANK_BLOCKS;
/// Keys of a lookup for the end of a prompt: the 16 positions within a segment at which a snapshot may be, in all parts.
const TAIL_BLOCKS: u64 = 16 * RANKS;
/// Keys of a rank's put: the 1,024 new tokens of a turn.
const PUT_BLOCKS: u64 = 4;
/// Time after which the claim of a turn ends.
const CLAIM_TTL_MS: u64 = 1_000;
/// The calls of one turn. A test of vLLM's connector fails unless it makes exactly these.
static TURN_CALLS: LazyLock<TurnCalls> =
    LazyLock::new(|| serde_json::from_str(include_str!("turn_calls.json")).expect("the file is valid"));
/// The system prompt's blocks, with which every prompt starts.
pub(crate) const SYSTEM_PROMPT: Range<u64> = 0..50;
/// The hosts that store the system prompt.
pub(crate) const SYSTEM_PROMPT_HOSTS: Range<usize> = 0..8;
/// A lookup response that arrives later is useless.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(250);
/// The default of `--announce-timeout-ms`.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_millis(20);
/// Time after which a new block counts as invisible. The percentiles include it with this time.
pub(crate) const VISIBLE_TIMEOUT: Duration = Duration::from_secs(1);
/// Pause between two lookups of a new block, which is the resolution of its measured visibility.
const VISIBLE_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// A turn is evicted after this number of later turns of its host.
const TURNS_KEPT: u64 = 3;
/// Number of turns per second, in the whole cluster, whose visibility is measured.
const PROBES_PER_S: u64 = 200;

/// The load that the scenarios have set, and its results.
#[derive(Default)]
pub(crate) struct Workload {
    /// Multiple of the normal rate of lookups. Zero stops the writes as well.
    pub(crate) factor: u32,
    pub(crate) measures_visibility: bool,
    /// Whether hosts store one block after the other, instead of a whole turn at once.
    pub(crate) writes_single_blocks: bool,
    pub(crate) samples: WorkloadSamples,
    /// Answers that name a node that has never stored the block.
    pub(crate) wrong: u64,
}

/// How many calls an engine makes for a turn whose prefix is stored on another host.
#[derive(serde::Deserialize)]
struct TurnCalls {
    /// The first is for the whole prompt, and the others are for its end.
    scheduler_lookups: u64,
    claims: u64,
    lookups_per_rank: u64,
    put_lookups_per_rank: u64,
    /// Each takes a lookup of the new snapshot, and one of the old snapshot.
    demoted_snapshots: u64,
}

/// The results of one phase.
#[derive(Default)]
pub(crate) struct WorkloadSamples {
    pub(crate) lookups: u64,
    /// The key count and latency for each complete response that arrived in time.
    pub(crate) lookup_ms: Vec<(u64, f64)>,
    pub(crate) visible_ms: Vec<f64>,
}

/// Locks the settings and the results of the load, which all hosts share. A second call deadlocks while the guard lives.
pub(crate) fn load() -> MutexGuard<'static, Workload> {
    static LOAD: LazyLock<Mutex<Workload>> = LazyLock::new(Mutex::default);
    LOAD.lock()
}

/// Returns the numbers of the blocks that the host with index `host` stores in the fill phase, and never evicts. The
/// numbers of different hosts do not overlap.
pub(crate) fn session_blocks(host: usize, options: Options) -> Range<u64> {
    let first = (host as u64 + 1) << 40;
    // The longest prompt must fit into the blocks of one host.
    let count = (options.blocks / options.nodes as u64).max(PROMPT_BLOCKS);
    first..first + count
}

/// Returns the numbers of the blocks that a host writes in the given `second` of the simulation. They stand for one turn of
/// a conversation, and follow the host's `session_blocks`.
pub(crate) fn turn_blocks(host: usize, second: u64, options: Options) -> Range<u64> {
    let first = session_blocks(host, options).end + second * options.writes_per_s;
    first..first + options.writes_per_s
}

/// Stores and announces the blocks of one turn each second, and evicts old turns, until the host loses power. Skips the
/// seconds in which the load is off.
async fn write_turns(host: &'static Host, cluster: Cluster, options: Options) {
    let mut rng = Rng::new(host.index as u64);
    // Each host writes at its own time within the second.
    let offset = Duration::from_micros(rng.below(1_000_000));
    for second in now().as_secs() + 1.. {
        let turn_at = Duration::from_secs(second) + offset;
        sleep(turn_at.saturating_sub(now())).await;
        if load().factor == 0 {
            continue;
        }

        let turn = turn_blocks(host.index, second, options);
        evict_old_turns(host, &turn, options);
        store_turn(host, &cluster, turn, &mut rng, options).await;
    }
}

/// Removes the turns that are [`TURNS_KEPT`] or more before `turn`. The sessions of the fill stay.
fn evict_old_turns(host: &Host, turn: &Range<u64>, options: Options) {
    let first_of_turns = session_blocks(host.index, options).end;
    let first_kept = turn.end.saturating_sub(TURNS_KEPT * options.writes_per_s);
    let expired = first_of_turns..first_kept;

    let stored = host.lock().blocks.clone();
    for blocks in stored {
        if expired.contains(&blocks.start) {
            host.remove_blocks(blocks);
        }
    }
}

/// Stores and announces the blocks of a turn, at once or spread over a second. For a sample of the turns, starts a task on
/// another host that measures how soon one of the blocks is visible there.
async fn store_turn(host: &Host, cluster: &Cluster, turn: Range<u64>, rng: &mut Rng, options: Options) {
    let is_probed = rng.below(options.nodes as u64) < PROBES_PER_S;
    let probed_block = if is_probed { Some(rng.between(turn.start, turn.end - 1)) } else { None };
    let blocks_per_write = if load().writes_single_blocks { 1 } else { options.writes_per_s };

    for first in turn.clone().step_by(blocks_per_write as usize) {
        if first > turn.start {
            sleep(Duration::from_secs(1) / options.writes_per_s as u32).await;
        }
        let blocks = first..first + blocks_per_write;
        host.store_blocks(blocks.clone());

        if let Some(probed_block) = probed_block
            && blocks.contains(&probed_block)
            && load().measures_visibility
        {
            // Any host but this one.
            let reader = (host.index + 1 + rng.index(options.nodes - 1)) % options.nodes;
            post_task(reader, measure_visibility(reader, block_key(probed_block), now()));
        }
        tokio::spawn(announce_blocks(cluster.clone(), blocks));
    }
}

/// Announces all `blocks` concurrently, and waits until each announcement has ended or timed out.
async fn announce_blocks(cluster: Cluster, blocks: Range<u64>) {
    let announcements = blocks.map(|number| cluster.announce(block_id(number), ANNOUNCE_TIMEOUT));
    join_all(announcements).await;
}

/// Looks up a new block on the host `reader` until the response has a replica, for at most [`VISIBLE_TIMEOUT`]. Records the
/// time since `stored_at`, also if the block has not appeared.
async fn measure_visibility(reader: usize, key: BlockKey, stored_at: Duration) {
    let Some(cluster) = hosts()[reader].cluster() else { return };
    while now() < stored_at + VISIBLE_TIMEOUT {
        let deadline = Instant::now() + VISIBLE_TIMEOUT;
        let answer = cluster.lookup_fresh(NamespaceId::DEFAULT, &[key], &Freshness::Any, deadline).await;
        if answer.is_ok_and(|answer| !answer.replicas[0].is_empty()) {
            break;
        }
        sleep(VISIBLE_POLL_INTERVAL).await;
    }

    let visible_after = now().saturating_sub(stored_at);
    load().samples.visible_ms.push(visible_after.as_secs_f64() * 1e3);
}

/// Starts turns with random prompts at random times, without waiting for earlier responses, until the host loses power. Does
/// nothing on a directory node.
async fn start_turns(host: &'static Host, cluster: Cluster, options: Options) {
    if !host.is_storage_only() {
        return;
    }
    // The complement gives other numbers than those of `write_turns`.
    let mut rng = Rng::new(!(host.index as u64));
    loop {
        // Pauses of up to twice the mean give this rate. While the load is off, the loop keeps the normal pace.
        let turns_per_minute = options.turns_per_minute * u64::from(load().factor.max(1));
        let pause_us_max = 120_000_000 / turns_per_minute;
        sleep(Duration::from_micros(rng.below(pause_us_max + 1))).await;
        if load().factor == 0 {
            continue;
        }

        let owner = rng.index(options.nodes);
        let sessions = session_blocks(owner, options);
        let first = rng.between(sessions.start, sessions.end - PROMPT_BLOCKS);
        tokio::spawn(make_turn_calls(cluster.clone(), owner, first));
    }
}

/// Makes one turn's calls in the order an engine does: the scheduler's lookups and claims, then all ranks' calls
/// concurrently.
async fn make_turn_calls(cluster: Cluster, owner: usize, first: u64) {
    let calls = &*TURN_CALLS;
    look_up_prompt(&cluster, owner, first, PROMPT_BLOCKS).await;
    for _ in 1..calls.scheduler_lookups {
        look_up_absent(&cluster, first, TAIL_BLOCKS).await;
    }
    for _ in 0..calls.claims {
        let deadline = Instant::now() + LOOKUP_TIMEOUT;
        // An engine computes its prompt regardless of the response.
        cluster
            .claim(NamespaceId::DEFAULT, block_key(!first), "turn".into(), CLAIM_TTL_MS, deadline)
            .await
            .ok();
    }
    join_all(
        (0..RANKS * calls.lookups_per_rank).map(|_| look_up_prompt(&cluster, owner, first, RANK_BLOCKS)),
    )
    .await;
    join_all((0..RANKS * calls.put_lookups_per_rank).map(|_| look_up_absent(&cluster, first, PUT_BLOCKS)))
        .await;
    for _ in 0..2 * calls.demoted_snapshots {
        look_up_absent(&cluster, first, RANKS).await;
    }
}

/// Looks up `count` blocks that are not stored. This only adds load, and is not measured.
async fn look_up_absent(cluster: &Cluster, first: u64, count: u64) {
    let keys: Vec<BlockKey> = (first..first + count).map(|number| block_key(!number)).collect();
    let deadline = Instant::now() + LOOKUP_TIMEOUT;
    cluster.lookup_fresh(NamespaceId::DEFAULT, &keys, &Freshness::Any, deadline).await.ok();
}

/// Looks up a prompt that consists of the system prompt, blocks of the host `owner` from `first` on, and one block that is
/// not stored. Counts each block with a wrong location. Records the latency only if the response is in time and locates all
/// stored blocks.
async fn look_up_prompt(cluster: &Cluster, owner: usize, first: u64, prompt_blocks: u64) {
    let session_block_count = prompt_blocks - SYSTEM_PROMPT.end - 1;
    let session = first..first + session_block_count;
    // The complement is above the numbers of all stored blocks.
    let absent_block = !first;
    let keys: Vec<BlockKey> = SYSTEM_PROMPT.chain(session).chain([absent_block]).map(block_key).collect();

    let began = now();
    let deadline = Instant::now() + LOOKUP_TIMEOUT;
    let answer = cluster.lookup_fresh(NamespaceId::DEFAULT, &keys, &Freshness::Any, deadline).await;
    let latency = now().saturating_sub(began);

    let mut load = load();
    load.samples.lookups += 1;
    let Ok(answer) = answer else { return };

    let system_prompt_nodes = node_ids(SYSTEM_PROMPT_HOSTS);
    let session_nodes = node_ids(owner..owner + 1);
    let mut is_complete = answer.replicas.len() == keys.len();
    for (position, replicas) in (0..).zip(answer.replicas.iter()) {
        let expected_nodes: &[NodeId] = if SYSTEM_PROMPT.contains(&position) {
            &system_prompt_nodes
        } else if position < prompt_blocks - 1 {
            &session_nodes
        } else {
            &[]
        };
        if replicas.iter().any(|replica| !expected_nodes.contains(&replica.node)) {
            load.wrong += 1;
        }
        if replicas.is_empty() != expected_nodes.is_empty() {
            is_complete = false;
        }
    }

    if is_complete && latency <= LOOKUP_TIMEOUT {
        load.samples.lookup_ms.push((prompt_blocks, latency.as_secs_f64() * 1e3));
    }
}

/// Returns the node ids of the hosts with these indexes that have joined the cluster.
fn node_ids(indexes: Range<usize>) -> Vec<NodeId> {
    hosts()[indexes].iter().filter_map(|host| host.lock().node_id).collect()
}

/// Starts the writes and lookups of a host in its runtime.
pub(crate) fn start_load(host: &'static std::sync::Arc<Host>, cluster: &Cluster, options: Options) {
    tokio::spawn(write_turns(host, cluster.clone(), options));
    tokio::spawn(start_turns(host, cluster.clone(), options));
}
