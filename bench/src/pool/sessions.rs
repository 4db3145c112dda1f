//! The pool benchmark's requests, ordered but without times: generated sessions, or sessions from a trace.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use hearth_workload::sessions::{WorkloadSlice, read_trace};
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::trace::BlockTrace;

/// Tokens per block for traces. Long blocks keep the number of transfers low.
const TRACE_BLOCK_TOKENS: u32 = 1_024;
/// Three models' block sizes, as multiples of their mean.
const MIXED_SIZES: [f64; 3] = [0.25, 0.75, 2.0];

// A generated session is short, so that a run needs few transfers. It has 7.8 blocks on average at its end.
const FIRST_PROMPT_BLOCKS_MIN: usize = 3;
const FIRST_PROMPT_BLOCKS_MAX: usize = 6;
const TURNS_MIN: usize = 8;
const TURNS_MAX: usize = 16;
/// Probability that a turn completes a further block.
const GROWTH_PROBABILITY: f64 = 0.3;
const GENERATED_SESSION_BLOCKS: usize = 8;

// The gaps between turns have a Pareto distribution. They are counted in requests, per session that fits into the cache.
// With these values an ideal LRU cache finds about 82% of the blocks, and 52% with a quarter of the capacity.
const GAP_MIN: f64 = 0.125;
const GAP_MAX: f64 = 16.0;
const GAP_EXPONENT: f64 = 0.7;
/// Sessions start this long before the first request, so that the workload is steady from its beginning.
const LEAD_IN: f64 = 4.0 * GAP_MAX;
/// Generated requests for each turnover, per session that fits into the cache. A scenario needs up to half of them.
const TURNOVER_REQUESTS_PER_CACHED_SESSION: f64 = 16.0;

/// Interleaved sessions, whose chains grow.
pub(super) struct PoolWorkload {
    pub(super) requests: Vec<SessionTurn>,
    /// Mean distinct blocks per session, rounded up.
    pub(super) session_blocks: usize,
}

/// One request of a session.
pub(super) struct SessionTurn {
    pub(super) session: usize,
    /// The block numbers in the request's chain.
    pub(super) blocks: Vec<u32>,
}

impl PoolWorkload {
    /// Generates interleaved sessions whose chains grow turn by turn. The gaps between turns are scaled for a cache that
    /// holds `cached_sessions` sessions.
    ///
    /// The times only order the requests. Their unit is the time in which `cached_sessions` requests arrive.
    pub(super) fn generate(cached_sessions: usize, turnovers: u16, seed: u64) -> Self {
        let duration = TURNOVER_REQUESTS_PER_CACHED_SESSION * f64::from(turnovers);
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        // With this interval between the starts of sessions, a unit of time has `cached_sessions` requests.
        let start_interval = (TURNS_MIN + TURNS_MAX) as f64 / 2.0 / cached_sessions as f64;
        let session_count = ((LEAD_IN + duration) / start_interval) as usize;
        let mut new_block = 1;
        let mut timed_turns = Vec::new();
        for session in 0..session_count {
            let mut at = session as f64 * start_interval - LEAD_IN;
            let mut blocks = Vec::new();
            let mut block_count = rng.random_range(FIRST_PROMPT_BLOCKS_MIN..=FIRST_PROMPT_BLOCKS_MAX);
            for _ in 0..rng.random_range(TURNS_MIN..=TURNS_MAX) {
                while blocks.len() < block_count {
                    blocks.push(new_block);
                    new_block += 1;
                }
                if (0.0..duration).contains(&at) {
                    timed_turns.push((at, SessionTurn { session, blocks: blocks.clone() }));
                }
                at += random_gap(&mut rng);
                if rng.random_bool(GROWTH_PROBABILITY) {
                    block_count += 1;
                }
            }
        }

        timed_turns.sort_by(|(at, _), (other_at, _)| at.total_cmp(other_at));
        let requests = timed_turns.into_iter().map(|(_, turn)| turn).collect();
        Self { requests, session_blocks: GENERATED_SESSION_BLOCKS }
    }

    /// Reads the trace `file`, and merges its blocks into blocks of about [`TRACE_BLOCK_TOKENS`]. Sessions without a
    /// recorded start begin at intervals of `session_interval`, which decides how their requests interleave.
    pub(super) fn read(file: &Path, session_interval: Duration) -> anyhow::Result<Self> {
        let (_, workload) = read_trace(file, WorkloadSlice::default())?;
        ensure!(!workload.sessions.is_empty(), "{} has no sessions", file.display());
        let trace = BlockTrace::new(&workload, session_interval);
        let segment_blocks = (TRACE_BLOCK_TOKENS / trace.block_tokens).max(1);
        let trace = trace.in_segments(segment_blocks);

        let mut requests = Vec::new();
        for request in &trace.requests {
            let mut blocks = Vec::new();
            trace.chain_into(request, &mut blocks);
            requests.push(SessionTurn { session: request.session as usize, blocks });
        }
        let session_blocks = trace.block_count().div_ceil(workload.sessions.len()).max(1);
        Ok(Self { requests, session_blocks })
    }
}

/// Draws the gap between two turns from the Pareto distribution, by inverting its distribution function.
fn random_gap(rng: &mut ChaCha8Rng) -> f64 {
    let share_of_longer_gaps = 1.0 - rng.random::<f64>();
    let gap = GAP_MIN / share_of_longer_gaps.powf(1.0 / GAP_EXPONENT);
    gap.min(GAP_MAX)
}

/// The size of each block by its number, as a multiple of the mean. It is empty if all blocks are equally large.
#[derive(Clone, Debug, Default)]
pub(super) struct BlockSizes(Arc<[f64]>);

impl BlockSizes {
    /// Gives each session one of [`MIXED_SIZES`], independently of its node.
    pub(super) fn mixed(workload: &PoolWorkload) -> Self {
        let block_count =
            workload.requests.iter().flat_map(|turn| &turn.blocks).max().map_or(0, |last| last + 1);
        let mut sizes = vec![1.0; block_count as usize];
        for turn in &workload.requests {
            for block in &turn.blocks {
                sizes[*block as usize] = MIXED_SIZES[turn.session % 61 % MIXED_SIZES.len()];
            }
        }
        Self(sizes.into())
    }

    pub(super) fn of(&self, block: u32) -> f64 {
        self.0.get(block as usize).copied().unwrap_or(1.0)
    }

    pub(super) fn are_mixed(&self) -> bool {
        !self.0.is_empty()
    }
}
