//! The `PlacePrompt` and `ReportCompletion` calls, which select a worker and release its reservation.

mod candidates;

use std::sync::Arc;

use hearth_proto::NamespaceId;
use hearth_proto::limits::RESERVATION_MS_DEFAULT;
use hearth_proto::router::{
    self, PlacePromptRequest, PlacePromptResponse, ReportCompletionRequest, ReportCompletionResponse, Stage,
};
use hearth_proto::router_nodes::PlacedWorker;
use hearth_router::catalog::WorkerKey;
use hearth_router::placement::{
    CandidateCost, ChangeOutcome, CostTerms, Explanation, LoadPlan, LoadStep, Origin, RequestId,
};
use hearth_router::workers::{
    FamilyId, NewPrompt, PromptSamples, RoutingDecision, RoutingRequest, SessionTurn, parse_request_id,
    session_id,
};

use self::candidates::{CandidateFilter, PlacementCandidates};
use super::causes::MissCauses;
use super::chain::ChainQuery;
use super::lookup::PrefixLookup;
use super::lookup_result::LookupResult;
use crate::error::ApiError;
use crate::metrics::RouterMetrics;
use crate::tenancy::Fleets;
use crate::usage::RecentUsage;
use crate::{non_empty, unix_ms};

/// Returns the worker that a placement has selected. The caller attaches the result to the gRPC or HTTP response as an
/// extension, for logs and traces.
pub(super) fn placed_worker(placed: &PlacePromptResponse) -> PlacedWorker {
    let estimate_s = placed.terms.as_ref().map_or(0.0, |terms| terms.total_s);
    PlacedWorker { instance: placed.instance.clone(), dp_rank: placed.dp_rank, estimate_s }
}

/// Selects workers for requests, and creates and releases their reservations in the fleet.
pub(crate) struct Placer {
    pub(crate) lookup: Arc<PrefixLookup>,
    pub(crate) causes: MissCauses,
    pub(crate) fleets: Arc<Fleets>,
    pub(crate) metrics: Arc<RouterMetrics>,
    pub(crate) usage: Arc<RecentUsage>,
}

impl Placer {
    /// Handles `PlacePrompt`: looks up the prompt, and selects the worker with the lowest expected cost. Unless the request
    /// is a dry run, also reserves that worker, and records the request in the metrics and the usage tables.
    pub(crate) fn place(
        &self,
        namespace: NamespaceId,
        request: &PlacePromptRequest,
    ) -> Result<PlacePromptResponse, ApiError> {
        let _timer = self.metrics.time_place();
        let chain_query = ChainQuery::parse(namespace, request.chain.as_ref())?;
        self.lookup.with_result(&chain_query, |lookup| {
            let (routing_request, candidates) = self.prepare(request, &chain_query, &lookup)?;
            let mut response = self.select_worker(namespace, request, &routing_request, &candidates)?;
            if let Some(session) = routing_request.session {
                let prompt = sample_prompt(&chain_query, routing_request.prompt_tokens);
                let placed_at_ms = unix_ms();
                response.turn = Some(router::SessionTurn {
                    instance: response.instance.clone(),
                    dp_rank: response.dp_rank,
                    prompt_tokens: prompt.prompt_tokens,
                    samples: prompt.hashes.clone(),
                    placed_at_ms,
                });
                if !request.dry_run {
                    let worker = WorkerKey::new(&response.instance, response.dp_rank)?;
                    let worker = FamilyId::of(lookup.key).worker(&worker).id;
                    self.fleets
                        .of(namespace)
                        .lock()
                        .record_turn(session, SessionTurn { worker, prompt, placed_at_ms });
                }
            }

            response.miss = self.causes.explain_miss(&chain_query, &lookup);
            if !request.dry_run {
                self.metrics.count_miss(lookup.key, response.miss.as_ref());
            }
            if request.has_priority && !request.dry_run {
                let model = chain_query.store_query().model;
                self.lookup.store.reports.record_priority(
                    namespace,
                    model,
                    &response.instance,
                    response.dp_rank,
                );
            }
            self.usage.record_placement(request, lookup.key, &response);
            Ok(response)
        })
    }

    /// Selects the worker that will get the next request for a prompt, and makes the session of the `hint` prefer it.
    /// The worker is not reserved.
    pub(super) fn expect_request(
        &self,
        hint: &router::PrefetchHint,
        chain_query: &ChainQuery<'_>,
        lookup: &LookupResult<'_>,
    ) -> Result<WorkerKey, ApiError> {
        let router::PrefetchHint { session, instances, previous, instances_are_healthy } = hint.clone();
        let request = PlacePromptRequest {
            session,
            instances,
            previous,
            instances_are_healthy,
            dry_run: true,
            ..Default::default()
        };
        let (routing_request, candidates) = self.prepare(&request, chain_query, lookup)?;

        let fleet = self.fleets.of(chain_query.namespace);
        let mut fleet = fleet.lock();
        let placement = fleet.place(&routing_request, &candidates.workers, unix_ms())?.placement;
        if let Some(session) = routing_request.session
            && routing_request.previous_worker != Some(placement.worker)
        {
            // The samples identify the conversation. With the time 0, the worker is not assumed to have the prompt.
            let prompt = sample_prompt(chain_query, routing_request.prompt_tokens);
            fleet.record_turn(session, SessionTurn { prompt, ..SessionTurn::on(placement.worker) });
        }
        Ok(candidates.names[placement.candidate_index].clone())
    }

    /// Returns the routing request for the fleet, including values derived from the session's previous turn, and the workers
    /// to compare.
    fn prepare(
        &self,
        request: &PlacePromptRequest,
        chain_query: &ChainQuery<'_>,
        lookup: &LookupResult<'_>,
    ) -> Result<(RoutingRequest, PlacementCandidates), ApiError> {
        let mut routing_request = build_request(request, chain_query, lookup)?;
        let stated_worker = match &request.previous {
            Some(turn) => Some(WorkerKey::new(&turn.instance, turn.dp_rank)?),
            None => None,
        };
        let mut previous = match (&request.previous, &stated_worker) {
            (Some(turn), Some(worker)) => Some(SessionTurn {
                worker: FamilyId::of(lookup.key).worker(worker).id,
                prompt: PromptSamples { prompt_tokens: turn.prompt_tokens, hashes: turn.samples.clone() },
                placed_at_ms: turn.placed_at_ms,
            }),
            _ => None,
        };
        if let Some(session) = &mut routing_request.session {
            let prompt =
                NewPrompt { tokens: chain_query.tokens(), prompt_tokens: routing_request.prompt_tokens };
            let fleet = self.fleets.of(chain_query.namespace);
            let conversation = fleet.lock().find_conversation(*session, &prompt, previous);
            (*session, previous) = (conversation.id, conversation.previous);
        }
        routing_request.previous_worker = previous.as_ref().map(|turn| turn.worker);

        let filter = CandidateFilter {
            instances: &request.instances,
            are_healthy: routing_request.are_candidates_healthy,
            previous_worker: routing_request.previous_worker,
            stated_worker,
        };
        let candidates = PlacementCandidates::of(lookup, &filter)?;
        if let Some(turn) = previous
            && let Some(tokens) = chain_query.tokens()
            && turn.placed_at_ms > 0
            && self.may_have_prompt(&turn, &candidates, chain_query, lookup)
        {
            routing_request.assumed_tokens =
                turn.prompt.repeated_tokens(tokens, routing_request.prompt_tokens);
        }
        Ok((routing_request, candidates))
    }

    /// Returns whether the worker that served a session's previous `turn` may have more of that prompt than its events show.
    /// Its events may be disabled, late or lost, or the prompt may have an image. An eviction or a restart since the turn
    /// rules that out.
    fn may_have_prompt(
        &self,
        turn: &SessionTurn,
        candidates: &PlacementCandidates,
        chain_query: &ChainQuery<'_>,
        lookup: &LookupResult<'_>,
    ) -> bool {
        let Some(position) =
            candidates.workers.iter().position(|candidate| candidate.worker.id == turn.worker)
        else {
            return false;
        };
        let worker = &candidates.names[position];
        let prefix = candidates.workers[position].prefix;
        if prefix.disk_blocks > prefix.gpu_blocks {
            return false;
        }

        let turn_age_ms = unix_ms().saturating_sub(turn.placed_at_ms);
        let uptime_ms =
            self.lookup.store.reports.uptime_ms(chain_query.namespace, lookup.key.model(), worker);
        if uptime_ms.is_some_and(|uptime_ms| uptime_ms < turn_age_ms) {
            return false;
        }
        let Some((partition, result)) = lookup.events else { return true };
        let evicted_ms = partition.evicted_at_ms(
            chain_query.partition_query(),
            result,
            worker,
            prefix.gpu_blocks as usize,
        );
        evicted_ms.is_none_or(|at_ms| self.lookup.node.clock.now_ms().saturating_sub(at_ms) > turn_age_ms)
    }

    /// Lets the fleet select one of the candidates and, unless the request is a dry run, reserve it. The response includes
    /// every candidate's cost if the request asks for an explanation. The caller fills in the `miss` field.
    fn select_worker(
        &self,
        namespace: NamespaceId,
        request: &PlacePromptRequest,
        routing_request: &RoutingRequest,
        candidates: &PlacementCandidates,
    ) -> Result<PlacePromptResponse, ApiError> {
        let now_ms = unix_ms();
        let fleet = self.fleets.of(namespace);
        if !request.explain {
            let decision = fleet.lock().place(routing_request, &candidates.workers, now_ms)?;
            return Ok(candidates.response(routing_request, decision));
        }

        let (decision, explanation) = fleet.lock().explain(routing_request, &candidates.workers, now_ms)?;
        let mut response = candidates.response(routing_request, decision);
        response.candidates = candidates.evaluations(explanation);
        Ok(response)
    }

    /// Handles `ReportCompletion`: records that a placed request, or only its prefill, has finished, so that it no longer
    /// counts toward its worker's utilization.
    pub(crate) fn complete(
        &self,
        namespace: NamespaceId,
        request: &ReportCompletionRequest,
    ) -> Result<ReportCompletionResponse, ApiError> {
        let id = parse_request_id(&request.request_id)
            .ok_or_else(|| ApiError::RequestId(request.request_id.clone()))?;
        let fleet = self.fleets.of(namespace);
        let outcome = match Stage::try_from(request.stage) {
            Ok(Stage::Complete) => fleet.lock().complete(id, unix_ms()),
            Ok(Stage::PrefillDone) => fleet.lock().prefill_done(id, unix_ms()),
            Ok(Stage::PrefillExpected) => fleet.lock().prefill_expected(id, unix_ms()),
            Err(_) => return Err(ApiError::UnknownKind("`stage`")),
        };
        Ok(ReportCompletionResponse { changed: outcome == ChangeOutcome::Changed })
    }
}

/// Builds the part of a routing request that does not depend on the workers.
fn build_request(
    request: &PlacePromptRequest,
    chain_query: &ChainQuery<'_>,
    lookup: &LookupResult<'_>,
) -> Result<RoutingRequest, ApiError> {
    let id = match request.request_id.as_str() {
        "" => RequestId(uuid::Uuid::new_v4().as_u128()),
        text => parse_request_id(text).ok_or_else(|| ApiError::RequestId(text.to_owned()))?,
    };
    let tokens = prompt_tokens(request, chain_query, lookup)?;
    let urgency =
        router::Urgency::try_from(request.urgency).map_err(|_| ApiError::UnknownKind("`urgency`"))?;
    let expires_in_ms =
        if request.expires_in_ms == 0 { RESERVATION_MS_DEFAULT } else { request.expires_in_ms };

    let block_size = lookup.key.block_size();
    let routing_request = RoutingRequest {
        block_bytes: block_bytes(request, lookup),
        urgency: urgency.into(),
        session: non_empty(&request.session).map(|session| session_id(lookup.key, session)),
        first_block: chain_query.first_block_hash(block_size),
        are_candidates_healthy: request.instances_are_healthy && !request.instances.is_empty(),
        refuse_when_full: request.refuse_when_full,
        is_dry_run: request.dry_run,
        ..RoutingRequest::new(id, tokens, block_size)
    };
    Ok(routing_request.with_output_tokens(request.output_tokens)?.with_expiry(expires_in_ms)?)
}

/// Returns the samples used to compare the session's next request with this one. A hash-only chain has none.
fn sample_prompt(chain_query: &ChainQuery<'_>, prompt_tokens: u32) -> PromptSamples {
    chain_query.tokens().map(|tokens| PromptSamples::of(tokens, prompt_tokens)).unwrap_or_default()
}

/// Returns the number of tokens in the prompt: the request's `prompt_tokens` if it is set, or else a number derived
/// from the chain. Fails if the prompt would be shorter than the chain's blocks.
fn prompt_tokens(
    request: &PlacePromptRequest,
    chain_query: &ChainQuery<'_>,
    lookup: &LookupResult<'_>,
) -> Result<u32, ApiError> {
    let tokens_in_blocks = lookup.blocks as u64 * u64::from(lookup.key.block_size());
    let tokens = if request.prompt_tokens > 0 {
        u64::from(request.prompt_tokens)
    } else if let Some(tokens) = chain_query.prompt_tokens() {
        tokens as u64
    } else if tokens_in_blocks > 0 {
        // Hashes cover only complete blocks. The default of `prompt_tokens` assumes one token after them.
        tokens_in_blocks + 1
    } else {
        return Err(ApiError::Missing("the prompt (`chain.token_ids`, hashes or `prompt_tokens`)"));
    };

    let tokens = u32::try_from(tokens).unwrap_or(u32::MAX);
    if u64::from(tokens) < tokens_in_blocks {
        return Err(ApiError::ShortPrompt { tokens, blocks: lookup.blocks });
    }
    Ok(tokens)
}

/// Returns the size of a block in bytes: the request's `block_bytes` if it is set, or else the size in the first layout
/// that states its bytes per token. Returns `None` if neither is known.
fn block_bytes(request: &PlacePromptRequest, lookup: &LookupResult<'_>) -> Option<u64> {
    if request.block_bytes > 0 {
        return Some(request.block_bytes);
    }
    let layout = lookup.store.layouts.iter().find(|layout| layout.token_bytes > 0)?;
    Some(layout.token_bytes.saturating_mul(lookup.key.block_size().into()))
}

impl PlacementCandidates {
    /// Converts the fleet's decision to the wire format, without the candidates, the miss and the turn.
    fn response(&self, routing_request: &RoutingRequest, decision: RoutingDecision) -> PlacePromptResponse {
        let RoutingDecision { placement, reservation } = decision;
        // A plan leaves out the block with the last token, which is always computed.
        let assumed_tokens = routing_request.assumed_tokens.min(routing_request.prompt_tokens - 1);
        let assumed_blocks = assumed_tokens / routing_request.block_tokens;
        let worker = &self.names[placement.candidate_index];
        PlacePromptResponse {
            request_id: format!("{:032x}", routing_request.request.0),
            instance: worker.instance().to_owned(),
            dp_rank: worker.dp_rank(),
            terms: Some(encode_terms(&placement.terms)),
            plan: Some(encode_plan(&placement.plan)),
            is_reserved: reservation.is_some(),
            is_overloaded: placement.is_overloaded,
            candidates: Vec::new(),
            miss: None,
            turn: None,
            has_unknown_blocks: routing_request.previous_worker == Some(placement.worker)
                && assumed_blocks > placement.plan.resident_blocks,
        }
    }

    /// Returns the cost of each candidate in the wire format, or the reason why it was excluded.
    fn evaluations(&self, explanation: Explanation) -> Vec<router::Candidate> {
        let mut evaluations = Vec::new();
        for candidate in explanation.candidates {
            let worker = &self.names[candidate.candidate_index];
            let mut evaluation = router::Candidate {
                instance: worker.instance().to_owned(),
                dp_rank: worker.dp_rank(),
                ..router::Candidate::default()
            };
            match candidate.outcome {
                Ok(CandidateCost { terms, plan }) => {
                    evaluation.terms = Some(encode_terms(&terms));
                    evaluation.plan = Some(encode_plan(&plan));
                }
                Err(reason) => evaluation.excluded = reason.to_string(),
            }
            evaluations.push(evaluation);
        }
        evaluations
    }
}

fn encode_terms(terms: &CostTerms) -> router::CostTerms {
    let CostTerms { load_s, compute_s, queue_s, decode_s, eviction_s, affinity_s, total_s } = *terms;
    router::CostTerms { queue_s, load_s, compute_s, decode_s, eviction_s, affinity_s, total_s }
}

fn encode_plan(plan: &LoadPlan) -> router::LoadPlan {
    router::LoadPlan {
        resident_blocks: plan.resident_blocks,
        loads: plan.loads.iter().map(encode_step).collect(),
        compute_from_block: plan.compute_from_block,
        not_worth_loading_blocks: plan.not_worth_loading_blocks,
        new_tokens: plan.new_tokens,
        cached_tokens: plan.cached_tokens,
    }
}

fn encode_step(step: &LoadStep) -> router::LoadStep {
    router::LoadStep {
        tier: router::Tier::from(step.tier).into(),
        is_local: step.origin != Origin::Cluster,
        blocks: step.blocks,
    }
}
