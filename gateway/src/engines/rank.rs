//! An engine's data-parallel rank. Each rank has a separate prefix cache, so requests are placed on ranks.

use std::sync::Arc;

use hearth_router::queue::RankId;
use uuid::Uuid;

use super::{Engine, EngineBody, OutputStream};
use crate::protocols::ApiError;

/// Maximum ended prompts that one request reports. Engines accept 64 hints in a request.
const ENDED_PROMPTS_MAX: usize = 16;

/// One rank of an engine.
#[derive(Clone)]
pub struct EngineRank {
    /// The engine that runs the rank.
    pub engine: Arc<Engine>,
    /// The position among this server's ranks. The router's `dp_rank` also counts the ranks on other servers.
    index: usize,
}

/// Permission to run a speculative prefill on a rank, until this is dropped.
pub struct SpeculationPermit {
    /// The rank that computes the prompt.
    pub rank: EngineRank,
}

impl Engine {
    /// Records the name under which the router knows a rank. It is empty if the rank has lost its name to another engine.
    pub fn set_router_name(&self, dp_rank: u32, name: String) {
        let mut state = self.state();
        if name.is_empty() {
            state.router_names.remove(&dp_rank);
        } else {
            state.router_names.insert(dp_rank, name);
        }
    }

    /// Returns the distinct names that the engine's ranks have in placements. Ranks on several hosts have several names.
    pub fn router_names(&self) -> Vec<String> {
        let state = self.state();
        let mut names: Vec<&String> =
            state.ranks.iter().map(|rank| state.router_names.get(rank).unwrap_or(&self.name)).collect();
        names.dedup();
        if names.is_empty() {
            names.push(&self.name);
        }
        names.into_iter().cloned().collect()
    }

    /// Whether the router has recognized any of the engine's ranks. Otherwise it treats the engine as a single rank.
    pub fn is_known_to_router(&self) -> bool {
        !self.state().router_names.is_empty()
    }
}

impl EngineRank {
    /// Returns the rank that the router has chosen, if it belongs to this engine.
    pub fn by_router_name(engine: &Arc<Engine>, instance: &str, dp_rank: u32) -> Option<Self> {
        if !engine.is_known_to_router() {
            return (engine.name == instance).then(|| Self::by_hash(engine, 0));
        }
        let rank = Self::by_number(engine, dp_rank)?;
        // Servers with one rank each can share a name.
        let (own_instance, own_rank) = rank.router_name();
        (own_instance == instance && own_rank == dp_rank).then_some(rank)
    }

    /// Returns the instance and the number with which placements name this rank.
    pub fn router_name(&self) -> (String, u32) {
        let state = self.engine.state();
        match state.ranks.get(self.index) {
            Some(dp_rank) if !state.router_names.is_empty() => {
                (state.router_names.get(dp_rank).unwrap_or(&self.engine.name).clone(), *dp_rank)
            }
            _ => (self.engine.name.clone(), 0),
        }
    }

    /// Returns the engine's rank that the router calls `dp_rank`; `None` if the engine has several ranks, and none with that
    /// number. For an engine with a single rank, `dp_rank` is ignored.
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

    /// Returns the id that identifies the rank in queues.
    pub fn id(&self) -> RankId {
        RankId { engine: self.engine.name.as_str().into(), index: self.index }
    }

    /// Returns the number of this gateway's requests that are in flight on the rank.
    pub fn request_count(&self) -> usize {
        self.engine.state().pending.get(&self.index).copied().unwrap_or(0)
    }

    /// Sends a request to this rank, and returns the response stream, as [`Engine::generate`] does.
    ///
    /// # Errors
    /// As [`Engine::generate`].
    pub async fn generate(&self, body: EngineBody<'_>) -> Result<OutputStream, ApiError> {
        let rank_count = self.engine.rank_count();
        // The index wraps around, because the engine may have restarted with fewer ranks.
        let rank_index = if rank_count > 1 { Some(self.index % rank_count) } else { None };
        self.engine.generate(rank_index, body).await
    }

    /// Returns the permit for a speculative prefill; `None` while the rank has another one. One prefill uses all its GPUs,
    /// and a request then waits for one at most.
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

impl PartialEq for EngineRank {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.engine, &other.engine) && self.index == other.index
    }
}

impl Drop for SpeculationPermit {
    fn drop(&mut self) {
        self.rank.engine.state().speculating_ranks.retain(|index| *index != self.rank.index);
    }
}
