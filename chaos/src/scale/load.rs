//! The load of agents on every node, and the oracle for its answers.
//!
//! The number of a block determines its host. The sessions of the fill stay stored, so that every lookup has one
//! correct answer. New turns replace each other.

use std::ops::Range;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use futures::future::join_all;
use hearth_cluster::{Cluster, Freshness, ReplicaLocation};
use hearth_proto::{BlockKey, NamespaceId};
use parking_lot::{Mutex, MutexGuard};

use crate::Options;
use crate::host::{Host, block_id, block_key, hosts};
use crate::rng::Rng;
use crate::scheduler::{DIRECTORY_NODES, now, post, sleep};

/// Keys of a prompt with 128,000 tokens, if each segment has one part or eight.
const PROMPT_BLOCKS: u64 = 500;
const PROMPT_BLOCKS_MAX: u64 = 8 * PROMPT_BLOCKS;
/// The blocks of the system prompt, with which every prompt begins.
pub(crate) const SYSTEM_PROMPT: Range<u64> = 0..50;
/// The hosts that store the system prompt.
pub(crate) const SYSTEM_PROMPT_HOSTS: Range<usize> = 0..8;
/// A lookup with a later answer is of no use.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(250);
/// The default of `--announce-timeout-ms`.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_millis(20);
/// Time after which a new block counts as invisible. The percentiles include it with this time.
const VISIBLE_TIMEOUT: Duration = Duration::from_secs(1);
/// A turn is evicted after this number of later turns of its host.
const TURNS_KEPT: u64 = 3;
/// Number of turns per second, in the whole cluster, whose visibility is measured.
const PROBES_PER_S: u64 = 200;

/// The load that the scenarios have set, and its results.
#[derive(Default)]
pub(crate) struct Load {
    /// Multiple of the normal rate of lookups. Zero stops the writes as well.
    pub(crate) factor: u32,
    pub(crate) measures_visibility: bool,
    /// Whether hosts store one block after the other, instead of a whole turn at once.
    pub(crate) writes_single_blocks: bool,
    /// Whether each segment of a prompt has eight parts, as with eight tensor-parallel ranks.
    pub(crate) has_parts: bool,
    pub(crate) samples: LoadSamples,
    /// Answers that name a node that has never stored the block.
    pub(crate) wrong: u64,
}

/// The results of one phase.
#[derive(Default)]
pub(crate) struct LoadSamples {
    pub(crate) lookups: u64,
    /// Latency of each complete answer that was in time.
    pub(crate) lookup_ms: Vec<f64>,
    pub(crate) visible_ms: Vec<f64>,
}

pub(crate) fn load() -> MutexGuard<'static, Load> {
    static LOAD: LazyLock<Mutex<Load>> = LazyLock::new(Mutex::default);
    LOAD.lock()
}

/// Returns the blocks with which a host is filled.
pub(crate) fn session_blocks(host: usize, options: Options) -> Range<u64> {
    let first = (host as u64 + 1) << 40;
    first..first + (options.blocks / options.nodes as u64).max(PROMPT_BLOCKS_MAX)
}

/// Returns the blocks that a host writes in one second of the simulation.
pub(crate) fn turn_blocks(host: usize, second: u64, options: Options) -> Range<u64> {
    let first = session_blocks(host, options).end + second * options.writes_per_s;
    first..first + options.writes_per_s
}

/// Stores and announces one turn each second, and evicts an earlier one.
pub(crate) async fn write_turns(host: &'static Host, cluster: Cluster, options: Options) {
    let mut rng = Rng::new(host.index as u64);
    let offset = Duration::from_micros(rng.below(1_000_000));
    for second in now().as_secs() + 1.. {
        sleep((Duration::from_secs(second) + offset).saturating_sub(now())).await;
        if load().factor == 0 {
            continue;
        }
        let turn = turn_blocks(host.index, second, options);
        let expired = session_blocks(host.index, options).end
            ..turn.end.saturating_sub(TURNS_KEPT * options.writes_per_s);
        let stored = host.lock().blocks.clone();
        for evicted in stored.into_iter().filter(|blocks| expired.contains(&blocks.start)) {
            host.change_blocks(evicted, false);
        }
        let probed =
            (rng.below(options.nodes as u64) < PROBES_PER_S).then(|| rng.between(turn.start, turn.end - 1));
        let step = if load().writes_single_blocks { 1 } else { options.writes_per_s };
        for first in turn.clone().step_by(step as usize) {
            if first > turn.start {
                sleep(Duration::from_secs(1) / options.writes_per_s as u32).await;
            }
            let blocks = first..first + step;
            host.change_blocks(blocks.clone(), true);
            if let Some(probed) =
                probed.filter(|probed| blocks.contains(probed) && load().measures_visibility)
            {
                let reader = (host.index + 1 + rng.index(options.nodes - 1)) % options.nodes;
                let probe = measure_visibility(reader, block_key(probed), now());
                post(reader, now(), move || drop(tokio::spawn(probe)));
            }
            let cluster = cluster.clone();
            tokio::spawn(async move {
                join_all(blocks.map(|number| cluster.announce(block_id(number), ANNOUNCE_TIMEOUT))).await;
            });
        }
    }
}

async fn measure_visibility(reader: usize, key: BlockKey, stored_at: Duration) {
    let Some(cluster) = hosts()[reader].cluster() else { return };
    while now() < stored_at + VISIBLE_TIMEOUT {
        let (keys, deadline) = ([key], Instant::now() + VISIBLE_TIMEOUT);
        let found = cluster.lookup_fresh(NamespaceId::DEFAULT, &keys, &Freshness::Any, deadline).await;
        if found.is_ok_and(|found| !found.replicas[0].is_empty()) {
            break;
        }
        sleep(Duration::from_millis(1)).await;
    }
    load().samples.visible_ms.push(now().saturating_sub(stored_at).as_secs_f64() * 1e3);
}

/// Starts lookups on a storage node at random times, without waiting for earlier answers.
pub(crate) async fn look_up_prompts(host: &'static Host, cluster: Cluster, options: Options) {
    if host.index < DIRECTORY_NODES {
        return;
    }
    let mut rng = Rng::new(!(host.index as u64));
    loop {
        let per_s = options.lookups_per_s * u64::from(load().factor.max(1));
        sleep(Duration::from_micros(rng.below(2_000_000 / per_s + 1))).await;
        if load().factor > 0 {
            let owner = rng.index(options.nodes);
            let sessions = session_blocks(owner, options);
            let first = rng.between(sessions.start, sessions.end - PROMPT_BLOCKS_MAX);
            tokio::spawn(look_up_prompt(cluster.clone(), owner, first));
        }
    }
}

/// Looks up the system prompt, a session of the host `owner`, and one block that is not stored.
async fn look_up_prompt(cluster: Cluster, owner: usize, first: u64) {
    let blocks = if load().has_parts { PROMPT_BLOCKS_MAX } else { PROMPT_BLOCKS };
    let session = first..first + blocks - SYSTEM_PROMPT.end - 1;
    let keys: Vec<BlockKey> = SYSTEM_PROMPT.chain(session).chain([!first]).map(block_key).collect();
    let (began, deadline) = (now(), Instant::now() + LOOKUP_TIMEOUT);
    let answer = cluster.lookup_fresh(NamespaceId::DEFAULT, &keys, &Freshness::Any, deadline).await;
    let latency = now().saturating_sub(began);
    let mut load = load();
    load.samples.lookups += 1;
    let Ok(answer) = answer else { return };
    let ids = |range: Range<usize>| {
        hosts()[range].iter().filter_map(|host| host.lock().node_id).collect::<Vec<_>>()
    };
    let (of_system_prompt, of_session) = (ids(SYSTEM_PROMPT_HOSTS), ids(owner..owner + 1));
    let mut is_complete = answer.replicas.len() == keys.len();
    for (position, found) in (0..).zip(answer.replicas.iter()) {
        let expected = match position {
            _ if SYSTEM_PROMPT.contains(&position) => &of_system_prompt[..],
            _ if position < blocks - 1 => &of_session[..],
            _ => &[],
        };
        let is_expected = |replica: &ReplicaLocation| expected.contains(&replica.node);
        load.wrong += u64::from(!found.iter().all(is_expected));
        is_complete &= found.is_empty() == expected.is_empty();
    }
    if is_complete && latency <= LOOKUP_TIMEOUT {
        load.samples.lookup_ms.push(latency.as_secs_f64() * 1e3);
    }
}

/// Starts the writes and lookups of a host in its runtime.
pub(crate) fn start_load(host: &'static std::sync::Arc<Host>, cluster: &Cluster, options: Options) {
    tokio::spawn(write_turns(host, cluster.clone(), options));
    tokio::spawn(look_up_prompts(host, cluster.clone(), options));
}
