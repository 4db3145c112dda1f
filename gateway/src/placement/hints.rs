//! Hint delivery to the store through the router, and rank selection for speculative work.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use hearth_client::RouteError;
use hearth_proto::limits::PEER_CALL_TIMEOUT;
use hearth_proto::router::{HintPromptRequest, HintPromptResponse, PrefetchHint};

use super::candidates::are_available;
use super::fallback::rank_by_name;
use super::last_turns::LastTurn;
use super::router_call::find_rank;
use super::{EngineFilter, Placement, PlacementRequest, QueueSlot, is_on_candidate};
use crate::engines::SpeculationPermit;
use crate::tenants::Tenant;

impl Placement {
    /// Sends the retentions and the demotion in `hints` for a prompt to the router, in the background. They are dropped
    /// if the gateway has no memory to spare.
    pub fn send_hints(
        self: &Arc<Self>,
        tenant: &Arc<Tenant>,
        tokens: &[u32],
        cache_salt: Option<&str>,
        hints: HintPromptRequest,
    ) {
        let request = HintPromptRequest { chain: Some(self.chain(tokens, cache_salt)), ..hints };
        let size_bytes = size_of_val(tokens);
        let placement = Arc::clone(self);
        let tenant = Arc::clone(tenant);
        tokio::spawn(async move {
            let Some(_memory) = tenant.reserve_spare(size_bytes) else {
                return count_call("over_budget");
            };
            placement.call_hint(request).await;
        });
    }

    /// Asks the router to bring a prompt's stored blocks into memory on the host that will receive the `request`. The session
    /// then prefers that rank. Returns the router's response; `None` if no prefetch started.
    pub async fn prefetch(
        &self,
        request: &PlacementRequest<'_>,
        filter: &EngineFilter,
    ) -> Option<HintPromptResponse> {
        let engines = self.engines();
        let candidates = self.find_candidates(&engines, request, filter);
        // The router would take an empty list for all engines.
        if candidates.is_empty() {
            return None;
        }
        let prefetch = PrefetchHint {
            session: request.session.to_owned(),
            instances: candidates.iter().flat_map(|engine| engine.router_names()).collect(),
            previous: self.last_turns.continued_by(request).map(LastTurn::into_previous),
            instances_are_healthy: are_available(&candidates),
        };
        let hint = HintPromptRequest {
            chain: Some(self.chain(request.tokens, request.hints.cache_salt.as_deref())),
            prefetch: Some(prefetch),
            ..HintPromptRequest::default()
        };
        let response = self.call_hint(hint).await?;

        if let Some(rank) = find_rank(&candidates, &response.instance, response.dp_rank)
            && (rank.engine.is_known_to_router() || rank.engine.rank_count() == 1)
        {
            self.expect_next_turn_on(request, rank);
        }
        Some(response)
    }

    /// Returns the permits to compute the start of a session's next prompt, on its last rank if possible. The session then
    /// stays there. Returns `None` while that rank or the tenant has no capacity to spare.
    ///
    /// Such work gets a rank only while no request waits, and while the rank computes no prompt and runs less than half its
    /// requests.
    pub fn take_idle_rank(
        &self,
        tenant: &Tenant,
        request: &PlacementRequest<'_>,
        filter: &EngineFilter,
    ) -> Option<(SpeculationPermit, QueueSlot)> {
        let engines = self.engines();
        let usable: Vec<_> =
            engines.iter().filter(|engine| engine.is_available() && filter.allows(engine)).collect();
        let rank = match self.previous_rank(request) {
            Some(rank) if is_on_candidate(&rank, &usable) => rank,
            _ if usable.is_empty() => return None,
            _ => rank_by_name(request.session, &usable),
        };

        let is_idle = self.queue.read().read(|requests| requests.is_idle(&rank.id()));
        if !is_idle || 2 * rank.request_count() >= self.rank_requests.load(Ordering::Relaxed) {
            return None;
        }
        let permit = rank.try_speculate()?;
        // The queue slot starts only within the tenant's limits. It is charged no tokens, so that it delays no request.
        let turn = self.enter(tenant, request, filter).ok().filter(QueueSlot::is_started)?;
        turn.place(rank.id(), 0);
        self.expect_next_turn_on(request, rank);
        Some((permit, turn))
    }

    /// Calls the router's `HintPrompt`, and counts the result.
    pub(super) async fn call_hint(&self, request: HintPromptRequest) -> Option<HintPromptResponse> {
        let answer = self.hearth.as_ref()?.routing().hint(request, Some(PEER_CALL_TIMEOUT)).await;
        count_call(if answer.is_ok() { "accepted" } else { "failed" });
        match &answer {
            Ok(_) => {}
            // Engines need not use Hearth.
            Err(error @ RouteError::Unknown { .. }) => tracing::debug!(%error, "a hint has no effect"),
            Err(error) => tracing::warn!(%error, "a hint has no effect"),
        }
        answer.ok()
    }
}

fn count_call(result: &'static str) {
    metrics::counter!("hearth_gateway_router_hints_total", "result" => result).increment(1);
}
