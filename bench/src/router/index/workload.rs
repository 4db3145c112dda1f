//! Generated engine events and router queries. A block is a random hash.

use std::ops::Range;

use rand::seq::SliceRandom;
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;

/// Number of blocks in a prompt that many sessions share.
const PROMPT_BLOCKS: Range<usize> = 16..64;
/// Number of different shared prompts.
const PROMPTS: usize = 4;
/// Number of blocks that a turn adds.
const TURN_BLOCKS: Range<usize> = 8..48;
/// Number of blocks of a session at its end.
const SESSION_BLOCKS: Range<usize> = 64..2_049;

/// Events and queries for one measurement.
pub(super) struct IndexWorkload {
    pub(super) workers: u16,
    /// The events that fill an index.
    pub(super) events: Vec<StoredEvent>,
    pub(super) queries: Vec<Vec<u64>>,
}

/// A worker has stored consecutive blocks.
pub(super) struct StoredEvent {
    pub(super) worker: u16,
    /// The block before the first one, unless the first one starts its chain.
    pub(super) parent: Option<u64>,
    pub(super) hashes: Vec<u64>,
}

struct AgentSession {
    chain: Vec<u64>,
    worker: u16,
    /// Length of the chain at which the session ends.
    final_blocks: usize,
}

impl IndexWorkload {
    /// Generates `sessions_each` agent sessions for each worker, which grow concurrently turn by turn, and the events
    /// that report their blocks. Each query is a prefix of a random session, followed by new blocks that are about a
    /// tenth of the query.
    pub(super) fn generate(workers: u16, sessions_each: usize, query_count: usize) -> Self {
        let mut rng = ChaCha8Rng::seed_from_u64(1);
        let mut sessions = start_sessions(workers, sessions_each, &mut rng);
        let mut events: Vec<StoredEvent> = sessions.iter().map(|session| session.stored_event(0)).collect();

        // In each pass, every unfinished session has one turn, in random order.
        let mut unfinished: Vec<usize> = (0..sessions.len()).collect();
        while !unfinished.is_empty() {
            unfinished.shuffle(&mut rng);
            for &index in &unfinished {
                events.push(sessions[index].add_turn(&mut rng));
            }
            unfinished.retain(|&index| sessions[index].chain.len() < sessions[index].final_blocks);
        }

        let mut queries = Vec::with_capacity(query_count);
        for _ in 0..query_count {
            let session = &sessions[rng.random_range(0..sessions.len())];
            queries.push(session.random_query(&mut rng));
        }
        Self { workers, events, queries }
    }
}

impl AgentSession {
    /// Appends the blocks of a turn, and returns the event that reports them.
    fn add_turn(&mut self, rng: &mut ChaCha8Rng) -> StoredEvent {
        let held_blocks = self.chain.len();
        let turn_blocks = rng.random_range(TURN_BLOCKS).min(self.final_blocks - held_blocks);
        self.chain.extend(new_blocks(rng, turn_blocks));
        self.stored_event(held_blocks)
    }

    /// Returns a prompt with at least the first half of this session's chain, followed by new blocks.
    fn random_query(&self, rng: &mut ChaCha8Rng) -> Vec<u64> {
        let new_percent = rng.random_range(3..=13);
        let held_blocks = rng.random_range(self.chain.len() / 2..=self.chain.len());
        // The new blocks are `new_percent` of the whole query.
        let new_count = (held_blocks * new_percent / (100 - new_percent)).max(1);
        let new = new_blocks(rng, new_count);
        [&self.chain[..held_blocks], &new[..]].concat()
    }

    /// Returns the event with which the session's worker reports the blocks of the chain after the first `held_blocks`.
    fn stored_event(&self, held_blocks: usize) -> StoredEvent {
        let (held, stored) = self.chain.split_at(held_blocks);
        StoredEvent { worker: self.worker, parent: held.last().copied(), hashes: stored.to_vec() }
    }
}

/// Returns `sessions_each` new sessions for each worker. The chain of each starts as one of the [`PROMPTS`] shared
/// prompts.
fn start_sessions(workers: u16, sessions_each: usize, rng: &mut ChaCha8Rng) -> Vec<AgentSession> {
    let mut prompts = Vec::new();
    for _ in 0..PROMPTS {
        let prompt_blocks = rng.random_range(PROMPT_BLOCKS);
        prompts.push(new_blocks(rng, prompt_blocks));
    }

    let mut sessions = Vec::new();
    for _ in 0..sessions_each {
        for worker in 0..workers {
            let chain = prompts[rng.random_range(0..PROMPTS)].clone();
            let final_blocks = rng.random_range(SESSION_BLOCKS);
            sessions.push(AgentSession { chain, worker, final_blocks });
        }
    }
    sessions
}

fn new_blocks(rng: &mut ChaCha8Rng, count: usize) -> Vec<u64> {
    (0..count).map(|_| rng.random()).collect()
}
