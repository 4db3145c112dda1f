//! The candidate engines for placing a request.
//!
//! Several preferences narrow the list in order, so an earlier preference outweighs all later ones. A preference that no
//! remaining engine satisfies is skipped.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use hearth_router::queue::RankId;

use super::{EngineFilter, Placement, PlacementRequest};
use crate::engines::{Engine, EngineRank, is_called};
use crate::protocols::hints::EngineChoice;

impl Placement {
    /// Whether every engine will refuse a prompt as too long.
    pub fn is_too_long(&self, request: &PlacementRequest<'_>) -> bool {
        request.is_exact && self.seems_too_long(request)
    }

    /// Whether a prompt's predicted tokens exceed every engine's context window.
    pub(super) fn seems_too_long(&self, request: &PlacementRequest<'_>) -> bool {
        !self.engines.read().iter().any(|engine| self.fits(request, engine))
    }

    /// Returns those `engines` that suit a request best, whatever their load; empty only if the `filter` allows no usable
    /// engine.
    pub(super) fn find_suitable<'a>(
        &self,
        engines: &'a [Arc<Engine>],
        request: &PlacementRequest<'_>,
        filter: &EngineFilter,
    ) -> Vec<&'a Arc<Engine>> {
        let mut suitable: Vec<_> =
            engines.iter().filter(|engine| engine.is_usable() && filter.allows(engine)).collect();
        // An engine that fails its health checks may still serve, so it is the last resort.
        prefer(&mut suitable, |engine| engine.is_available());
        prefer(&mut suitable, |engine| !filter.has_tried(engine));
        prefer_client_choice(&mut suitable, &request.hints.engines);
        prefer(&mut suitable, |engine| self.fits(request, engine));
        suitable
    }

    /// Returns the suitable `engines` that are below their limit of requests, or else all suitable ones.
    pub(super) fn find_candidates<'a>(
        &self,
        engines: &'a [Arc<Engine>],
        request: &PlacementRequest<'_>,
        filter: &EngineFilter,
    ) -> Vec<&'a Arc<Engine>> {
        let mut candidates = self.find_suitable(engines, request, filter);
        let requests_per_rank = self.rank_requests.load(Ordering::Relaxed);
        prefer(&mut candidates, |engine| {
            engine.request_count() < requests_per_rank.saturating_mul(engine.rank_count())
        });
        candidates
    }

    /// Whether a prompt fits into the context window of an engine.
    pub(super) fn fits(&self, request: &PlacementRequest<'_>, engine: &Engine) -> bool {
        engine.context_tokens(&self.model).is_none_or(|limit| request.tokens.len() < limit)
    }
}

/// Whether all `candidates` pass their health checks. Others are candidates only if no engine does.
pub(super) fn are_available(candidates: &[&Arc<Engine>]) -> bool {
    candidates.iter().all(|engine| engine.is_available())
}

/// Keeps only the `engines` that have one of the `free_ranks`, and the engine that served the `previous` turn. The request
/// would otherwise wait in an engine, and the queue would start others for the idle rank.
pub(super) fn prefer_capacity(
    engines: &mut Vec<&Arc<Engine>>,
    free_ranks: &[RankId],
    previous: Option<&EngineRank>,
) {
    let has_capacity = |engine: &Arc<Engine>| free_ranks.iter().any(|rank| *rank.engine == engine.name);
    if engines.iter().any(|engine| has_capacity(engine)) {
        engines.retain(|engine| {
            has_capacity(engine) || previous.is_some_and(|rank| Arc::ptr_eq(engine, &rank.engine))
        });
    }
}

/// Returns the `chosen` rank, unless only other ranks of its engine are among the `free_ranks`.
pub(super) fn rank_with_capacity(chosen: EngineRank, free_ranks: &[RankId]) -> EngineRank {
    if free_ranks.is_empty() || free_ranks.contains(&chosen.id()) {
        return chosen;
    }
    let free_siblings = EngineRank::all(&chosen.engine).filter(|rank| free_ranks.contains(&rank.id()));
    free_siblings.min_by_key(EngineRank::request_count).unwrap_or(chosen)
}

/// Keeps only the `engines` for which `is_preferred` returns true. If there is no such engine, the list stays unchanged.
fn prefer(engines: &mut Vec<&Arc<Engine>>, is_preferred: impl Fn(&Arc<Engine>) -> bool) {
    let preferred: Vec<_> = engines.iter().copied().filter(|engine| is_preferred(engine)).collect();
    if !preferred.is_empty() {
        *engines = preferred;
    }
}

/// Keeps only the engines to which the client gives the highest weight.
fn prefer_client_choice(engines: &mut Vec<&Arc<Engine>>, choice: &EngineChoice) {
    let weights = engines.iter().map(|engine| client_weight(engine, choice));
    let highest_weight = weights.fold(f64::NEG_INFINITY, f64::max);
    engines.retain(|engine| client_weight(engine, choice) >= highest_weight);
}

/// Returns how much a client prefers an engine: the sum of the weights that the client gives to the engine's names. The
/// weight is infinite if the client requests this engine by name.
fn client_weight(engine: &Engine, choice: &EngineChoice) -> f64 {
    if choice.named.as_ref().is_some_and(|name| is_called(&engine.name, name)) {
        return f64::INFINITY;
    }
    let matching = choice.preferred.iter().filter(|(name, _)| is_called(&engine.name, name));
    matching.map(|(_, weight)| weight).sum()
}
