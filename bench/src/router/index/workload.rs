//! Generated events of engines and queries of routers. A block is a random hash.

use std::ops::Range;

use rand::seq::SliceRandom;
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;

/// Number of blocks in a prompt that many sessions share.
const PROMPT_BLOCKS: Range<usize> = 16..64;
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
    /// The block before the first one, unless that begins its chain.
    pub(super) parent: Option<u64>,
    pub(super) hashes: Vec<u64>,
}

struct AgentSession {
    chain: Vec<u64>,
    worker: u16,
    final_blocks: usize,
}

impl IndexWorkload {
    /// Generates concurrent sessions of agents that grow turn by turn, each on one worker. The queries are prompts
    /// of these sessions, of which about a tenth is new.
    pub(super) fn generate(workers: u16, sessions_each: usize, queries: usize) -> Self {
        let rng = &mut ChaCha8Rng::seed_from_u64(1);
        let prompts: [Vec<u64>; PROMPTS] = std::array::from_fn(|_| {
            let len = rng.random_range(PROMPT_BLOCKS);
            new_blocks(rng, len)
        });
        let start_session = |worker| AgentSession {
            chain: prompts[rng.random_range(0..PROMPTS)].clone(),
            worker,
            final_blocks: rng.random_range(SESSION_BLOCKS),
        };
        let mut sessions: Vec<_> = (0..sessions_each).flat_map(|_| 0..workers).map(start_session).collect();
        let mut events: Vec<_> = sessions.iter().map(|session| session.stored_event(0)).collect();
        let mut growing: Vec<usize> = (0..sessions.len()).collect();
        while !growing.is_empty() {
            growing.shuffle(rng);
            growing.retain(|number| {
                let session = &mut sessions[*number];
                let held = session.chain.len();
                let count = rng.random_range(TURN_BLOCKS).min(session.final_blocks - held);
                session.chain.extend(new_blocks(rng, count));
                events.push(session.stored_event(held));
                session.chain.len() < session.final_blocks
            });
        }
        let query = |_| {
            let chain = &sessions[rng.random_range(0..sessions.len())].chain;
            let new_percent = rng.random_range(3..=13);
            let held = rng.random_range(chain.len() / 2..=chain.len());
            let new = new_blocks(rng, (held * new_percent / (100 - new_percent)).max(1));
            [&chain[..held], &new[..]].concat()
        };
        Self { workers, events, queries: (0..queries).map(query).collect() }
    }
}

impl AgentSession {
    /// Returns the event of a worker that had `held` blocks of this session and has stored the others.
    fn stored_event(&self, held: usize) -> StoredEvent {
        StoredEvent {
            worker: self.worker,
            parent: held.checked_sub(1).map(|parent| self.chain[parent]),
            hashes: self.chain[held..].to_vec(),
        }
    }
}

fn new_blocks(rng: &mut ChaCha8Rng, count: usize) -> Vec<u64> {
    (0..count).map(|_| rng.random()).collect()
}
