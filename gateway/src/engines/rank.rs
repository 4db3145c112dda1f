//! A data-parallel rank of an engine. Each rank has a cache of its own, so requests are placed on ranks.

use std::sync::Arc;

use uuid::Uuid;

use super::{AnswerStream, Engine, EngineBody};
use crate::protocols::ApiError;

/// Largest number of ended prompts that one request reports. Engines accept 64 hints in a request.
const ENDED_PROMPTS_MAX: usize = 16;

/// One rank of an engine.
#[derive(Clone)]
pub struct EngineRank {
    /// The engine that runs the rank.
    pub engine: Arc<Engine>,
    /// The position among the ranks of this server. The router's `dp_rank` also counts those of other servers.
    index: usize,
}

/// The right to let a rank compute a prompt in advance, until this is dropped.
pub struct SpeculationPermit {
    /// The rank that computes the prompt.
    pub rank: EngineRank,
}

impl EngineRank {
    /// Returns the rank of an engine that the router calls `dp_rank`; `None` if the engine has several ranks, and none
    /// with that number. For an engine with a single rank, `dp_rank` is ignored.
    pub fn by_number(engine: &Arc<Engine>, dp_rank: u32) -> Option<Self> {
        let ranks = &engine.state().ranks;
        let index = if ranks.len() > 1 { ranks.binary_search(&dp_rank).ok()? } else { 0 };
        Some(Self { engine: Arc::clone(engine), index })
    }

    /// Returns the rank that a hash selects.
    pub fn by_hash(engine: &Arc<Engine>, hash: u16) -> Self {
        Self { engine: Arc::clone(engine), index: usize::from(hash) % engine.rank_count() }
    }

    /// Returns all ranks of an engine.
    pub fn all(engine: &Arc<Engine>) -> impl Iterator<Item = Self> {
        (0..engine.rank_count()).map(|index| Self { engine: Arc::clone(engine), index })
    }

    /// Returns the number of this gateway's requests that are in flight on the rank.
    pub fn request_count(&self) -> usize {
        self.engine.state().pending.get(&self.index).copied().unwrap_or(0)
    }

    /// Sends a request to this rank, and returns the stream of its answer, as [`Engine::generate`] does.
    ///
    /// # Errors
    /// As [`Engine::generate`].
    pub async fn generate(&self, body: EngineBody<'_>) -> Result<AnswerStream, ApiError> {
        let rank_count = self.engine.rank_count();
        // The index wraps around, because the engine may have restarted with fewer ranks.
        let rank_index = if rank_count > 1 { Some(self.index % rank_count) } else { None };
        self.engine.generate(rank_index, body).await
    }

    /// Returns the permit for a speculative prefill; `None` while the rank has another one. One prefill uses all of its
    /// GPUs, and a request then waits for one at most.
    pub fn try_speculate(&self) -> Option<SpeculationPermit> {
        let mut state = self.engine.state();
        if state.speculating_ranks.contains(&self.index) {
            return None;
        }
        state.speculating_ranks.push(self.index);
        Some(SpeculationPermit { rank: self.clone() })
    }

    /// Records the id of a prompt that no request will continue. The next request to this rank carries a hint that
    /// demotes the prompt's blocks. The id is dropped if too many ids wait for that request.
    pub fn record_ended_prompt(&self, id: Uuid) {
        let mut state = self.engine.state();
        let ended = state.ended_prompts.entry(self.index).or_default();
        if ended.len() < ENDED_PROMPTS_MAX {
            ended.push(id);
        }
    }

    /// Removes and returns the ids that [`record_ended_prompt`](Self::record_ended_prompt) has collected for this rank.
    pub fn take_ended_prompts(&self) -> Vec<Uuid> {
        self.engine.state().ended_prompts.remove(&self.index).unwrap_or_default()
    }
}

impl Drop for SpeculationPermit {
    fn drop(&mut self) {
        self.rank.engine.state().speculating_ranks.retain(|index| *index != self.rank.index);
    }
}
