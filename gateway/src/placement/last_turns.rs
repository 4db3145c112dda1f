//! The ranks that have served recent prompts, by which a conversation stays on its rank.
//!
//! A session's name does not identify a conversation: clients give many conversations one `prompt_cache_key`, and send
//! unrelated requests between two turns. A turn is therefore found by the prompt that a request continues.

use std::hash::{BuildHasher, RandomState};

use hearth_proto::router;
use moka::policy::EvictionPolicy;
use moka::sync::Cache;

use super::PlacementRequest;
use crate::engines::EngineRank;

/// Maximum number of keys. A request adds at most two, about 300 bytes each.
const KEYS_MAX: u64 = 1 << 18;
/// A prompt without messages is compared in parts of this many tokens.
const PART_TOKENS: usize = 256;

/// A request that a rank has served. Placements repeat it, so that a new router keeps the conversation on its rank.
#[derive(Clone)]
pub(super) struct LastTurn {
    /// The rank that served the request, or that is expected to get the next one.
    pub(super) rank: EngineRank,
    /// The router's description of a prompt that this rank has computed, if there is one.
    pub(super) prompt: Option<router::SessionTurn>,
    pub(super) prompt_tokens: usize,
}

/// The keys under which a request's turn is recorded.
pub(super) struct TurnKeys(Vec<u64>);

/// The recent turns of one model.
pub(super) struct LastTurns {
    turns: Cache<u64, LastTurn>,
    hasher: RandomState,
}

impl Default for LastTurns {
    fn default() -> Self {
        let turns = Cache::builder().max_capacity(KEYS_MAX).eviction_policy(EvictionPolicy::lru()).build();
        Self { turns, hasher: RandomState::new() }
    }
}

impl LastTurns {
    /// Returns the latest turn with this session name, whatever its prompt.
    pub(super) fn of_session(&self, session: &str) -> Option<LastTurn> {
        self.turns.get(&self.hasher.hash_one(session))
    }

    /// Returns the turn in the same session with the longest prompt that a request continues.
    pub(super) fn continued_by(&self, request: &PlacementRequest<'_>) -> Option<LastTurn> {
        self.prefix_keys(request).iter().rev().find_map(|key| self.turns.get(key))
    }

    pub(super) fn keys(&self, request: &PlacementRequest<'_>) -> TurnKeys {
        // Some clients change their last message in the next turn. Without that message, a first turn has only the
        // instructions, which unrelated conversations share.
        let prefix_count = if request.is_first_turn { 1 } else { 2 };
        let mut keys: Vec<u64> = self.prefix_keys(request).into_iter().rev().take(prefix_count).collect();
        keys.push(self.hasher.hash_one(request.session));
        TurnKeys(keys)
    }

    pub(super) fn record(&self, keys: &TurnKeys, turn: &LastTurn) {
        for key in &keys.0 {
            self.turns.insert(*key, turn.clone());
        }
    }

    /// Returns a key for each prefix of a request's prompt, from the shortest to the longest.
    fn prefix_keys(&self, request: &PlacementRequest<'_>) -> Vec<u64> {
        let mut key = self.hasher.hash_one((request.session, request.digests.first()));
        let mut keys = vec![key];
        if let [_tools, items @ ..] = request.digests
            && !items.is_empty()
        {
            for digest in items {
                key = self.hasher.hash_one((key, digest));
                keys.push(key);
            }
            // The first key has only the tools.
            keys.remove(0);
        } else {
            for part in request.tokens.chunks_exact(PART_TOKENS) {
                key = self.hasher.hash_one((key, part));
                keys.push(key);
            }
        }
        keys
    }
}

impl LastTurn {
    /// Converts the turn to the form that placement requests use.
    pub(super) fn into_previous(self) -> router::SessionTurn {
        let (instance, dp_rank) = self.rank.router_name();
        router::SessionTurn { instance, dp_rank, ..self.prompt.unwrap_or_default() }
    }
}
