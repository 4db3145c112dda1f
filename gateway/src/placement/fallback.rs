//! Placement without the router: a request stays on its session's rank, unless another rank is much less busy.

use std::sync::Arc;

use super::prefills::Prefill;
use super::{PlacedBy, Placement, PlacementRequest, is_on_candidate};
use crate::engines::{Engine, EngineRank};

/// Without the router, a request leaves its rank if that has 1.5 times the requests of the least busy rank, plus this number.
/// A smaller difference is not worth the session's cached blocks.
const IMBALANCE_REQUESTS: usize = 8;

impl Placement {
    /// Chooses the rank of the request's session, unless another one is much less busy.
    pub(super) fn place_without_router(
        &self,
        request: &PlacementRequest<'_>,
        prefill: &Prefill,
        candidates: &[&Arc<Engine>],
    ) -> (EngineRank, PlacedBy) {
        let session_rank = self.rank_of_session(request, prefill, candidates);
        match find_less_busy(&session_rank, candidates) {
            Some(less_busy) => (less_busy, PlacedBy::Load),
            None => (session_rank, PlacedBy::Session),
        }
    }

    /// Returns the rank among the `candidates` that probably has a request's blocks, without asking the router.
    ///
    /// The first choice is the rank that computed the prompt for which the request waited, then the rank that served the
    /// prompt that it continues, and then the last rank of a new subagent's parent. If none of these is a candidate, a hash
    /// of the session name decides.
    fn rank_of_session(
        &self,
        request: &PlacementRequest<'_>,
        prefill: &Prefill,
        candidates: &[&Arc<Engine>],
    ) -> EngineRank {
        // A new subagent starts on its parent's engine, because their prompts may share blocks.
        let parent = self.parent_of_new_session(request);
        let parent_rank = parent.and_then(|parent| self.last_turns.of_session(parent)).map(|turn| turn.rank);

        let preferred_ranks = [prefill.followed.clone(), self.previous_rank(request), parent_rank];
        for rank in preferred_ranks.into_iter().flatten() {
            if is_on_candidate(&rank, candidates) {
                return rank;
            }
        }
        rank_by_name(parent.unwrap_or(request.session), candidates)
    }

    /// Returns the parent of a subagent that no engine has served yet.
    pub(super) fn parent_of_new_session<'a>(&self, request: &PlacementRequest<'a>) -> Option<&'a str> {
        let parent = request.parent?;
        self.last_turns.of_session(request.session).is_none().then_some(parent)
    }
}

/// Returns the least busy rank among the `candidates` if a request should move there from `session_rank`; otherwise `None`.
/// Only a large difference in utilization (see [`IMBALANCE_REQUESTS`]) is worth losing the session's cached blocks.
fn find_less_busy(session_rank: &EngineRank, candidates: &[&Arc<Engine>]) -> Option<EngineRank> {
    let ranks = candidates.iter().flat_map(|engine| EngineRank::all(engine));
    let least_busy = ranks.min_by_key(EngineRank::request_count)?;
    let least_count = least_busy.request_count();
    let too_busy_count = least_count + least_count / 2 + IMBALANCE_REQUESTS;
    if session_rank.request_count() >= too_busy_count { Some(least_busy) } else { None }
}

/// Chooses a rank by rendezvous hashing, so that a session keeps its rank when other engines are added or removed.
/// `candidates` must not be empty.
pub(super) fn rank_by_name(session: &str, candidates: &[&Arc<Engine>]) -> EngineRank {
    let engine = candidates
        .iter()
        .max_by_key(|engine| rendezvous_hash(session, engine))
        .expect("there is a candidate");
    // The rank depends on the last bytes of the hash. The first bytes are biased, because the engine with the largest
    // hash was chosen.
    let [.., low, high] = rendezvous_hash(session, engine);
    EngineRank::by_hash(engine, u16::from_le_bytes([low, high]))
}

fn rendezvous_hash(session: &str, engine: &Engine) -> [u8; blake3::OUT_LEN] {
    let key = format!("{session}\0{}", engine.name);
    blake3::hash(key.as_bytes()).into()
}
