//! The `PlacePrompt` and `ReportCompletion` calls: selection of a worker, and the end of its reservation.

use std::collections::BTreeSet;

use hearth_proto::limits::RESERVATION_MS_DEFAULT;
use hearth_proto::router::{
    self, PlacePromptRequest, PlacePromptResponse, ReportCompletionRequest, ReportCompletionResponse, Stage,
};
use hearth_proto::router_nodes::PlacedWorker;
use hearth_router::placement::{
    CandidateCost, ChangeOutcome, CostTerms, Explanation, LoadPlan, LoadStep, Origin, RequestId,
};
use hearth_router::stored::StoreSources;
use hearth_router::workers::{
    FamilyId, RoutingDecision, RoutingRequest, WorkerCandidate, parse_request_id, session_id,
};

use super::chain::ChainQuery;
use super::lookup::LookupResult;
use crate::error::ApiError;
use crate::{Routing, unix_ms};

/// The workers among which a request is placed, with instance and rank.
struct PlacementCandidates<'a> {
    workers: Vec<WorkerCandidate>,
    names: Vec<(&'a str, u32)>,
}

/// Returns the worker that a placement selected. It is an extension of the gRPC or HTTP response, for logs and traces.
pub(super) fn placed_worker(placed: &PlacePromptResponse) -> PlacedWorker {
    let estimate_s = placed.terms.as_ref().map_or(0.0, |terms| terms.total_s);
    PlacedWorker { instance: placed.instance.clone(), dp_rank: placed.dp_rank, estimate_s }
}

impl Routing {
    /// Answers `PlacePrompt`.
    pub(crate) fn place(&self, request: &PlacePromptRequest) -> Result<PlacePromptResponse, ApiError> {
        let _timer = self.metrics().time_place();
        let chain_query = ChainQuery::parse(request.chain.as_ref())?;
        self.lookup_chain(&chain_query, |found| {
            let routing_request = build_request(request, &chain_query, &found)?;
            let candidates = PlacementCandidates::of(&found, &request.instances)?;
            let now_ms = unix_ms();
            let (outcome, explanation) = {
                let mut fleet = self.fleet();
                match request.explain {
                    true => fleet
                        .explain(&routing_request, &candidates.workers, now_ms)
                        .map(|(outcome, explanation)| (outcome, Some(explanation)))?,
                    false => (fleet.place(&routing_request, &candidates.workers, now_ms)?, None),
                }
            };
            let miss = self.explain_miss(&chain_query, &found);
            if !request.dry_run {
                self.metrics().count_miss(found.key, miss.as_ref());
            }
            let response =
                PlacePromptResponse { miss, ..candidates.response(&routing_request, outcome, explanation) };
            self.record_placement_usage(request, found.key, &response);
            Ok(response)
        })
    }

    /// Answers `ReportCompletion`.
    pub(crate) fn complete(
        &self,
        request: &ReportCompletionRequest,
    ) -> Result<ReportCompletionResponse, ApiError> {
        let id = parse_request_id(&request.request_id)
            .ok_or_else(|| ApiError::RequestId(request.request_id.clone()))?;
        let outcome = match Stage::try_from(request.stage) {
            Ok(Stage::Complete) => self.fleet().complete(id, unix_ms()),
            Ok(Stage::PrefillDone) => self.fleet().prefill_done(id, unix_ms()),
            Err(_) => return Err(ApiError::UnknownKind("`stage`")),
        };
        Ok(ReportCompletionResponse { changed: outcome == ChangeOutcome::Changed })
    }
}

/// Builds the part of a routing request that does not depend on the workers.
fn build_request(
    request: &PlacePromptRequest,
    chain_query: &ChainQuery<'_>,
    found: &LookupResult<'_>,
) -> Result<RoutingRequest, ApiError> {
    let id = match request.request_id.as_str() {
        "" => RequestId(uuid::Uuid::new_v4().as_u128()),
        text => parse_request_id(text).ok_or_else(|| ApiError::RequestId(text.to_owned()))?,
    };
    let blocks = found.blocks;
    let block_size = found.key.block_size();
    let min_tokens = blocks as u64 * u64::from(block_size);
    let tokens = match (request.prompt_tokens, chain_query.prompt_tokens()) {
        (0, Some(tokens)) => tokens as u64,
        (0, None) if min_tokens == 0 => {
            return Err(ApiError::Missing("the prompt (`chain.token_ids`, hashes or `prompt_tokens`)"));
        }
        (0, None) => min_tokens + 1,
        (tokens, _) => u64::from(tokens),
    };
    let tokens = u32::try_from(tokens).unwrap_or(u32::MAX);
    if u64::from(tokens) < min_tokens {
        return Err(ApiError::ShortPrompt { tokens, blocks });
    }
    let urgency = router::Urgency::try_from(request.urgency);
    let urgency = urgency.map_err(|_| ApiError::UnknownKind("`urgency`"))?;
    let session = Some(&request.session).filter(|session| !session.is_empty());
    let expires_in_ms =
        if request.expires_in_ms == 0 { RESERVATION_MS_DEFAULT } else { request.expires_in_ms };
    let registered_bytes =
        found.store.layouts.iter().map(|layout| layout.token_bytes.saturating_mul(block_size.into()));
    let routing_request = RoutingRequest {
        block_bytes: std::iter::once(request.block_bytes).chain(registered_bytes).find(|bytes| *bytes > 0),
        urgency: urgency.into(),
        session: session.map(|session| session_id(found.key, session)),
        first_block: chain_query.first_block_hash(block_size),
        refuse_when_full: request.refuse_when_full,
        is_dry_run: request.dry_run,
        ..RoutingRequest::new(id, tokens, block_size)
    };
    Ok(routing_request.with_output_tokens(request.output_tokens)?.with_expiry(expires_in_ms)?)
}

impl<'a> PlacementCandidates<'a> {
    /// Selects the workers of the named instances, or all workers if `instances` is empty.
    fn of(found: &LookupResult<'a>, instances: &[String]) -> Result<Self, ApiError> {
        let named: BTreeSet<&str> = instances.iter().map(String::as_str).collect();
        let family = FamilyId::of(found.key);
        let (mut workers, mut names) = (Vec::new(), Vec::new());
        for known in &found.workers {
            if named.is_empty() || named.contains(known.worker.instance()) {
                let node = known.store.node;
                let stored = match known.store.prefix {
                    Some(prefix) => prefix.sources(node, known.prefix.host_blocks, found.key.block_size()),
                    None => StoreSources { node, ..StoreSources::default() },
                };
                workers.push(WorkerCandidate {
                    worker: family.worker(known.worker),
                    prefix: known.prefix,
                    stored,
                });
                names.push((known.worker.instance(), known.worker.dp_rank()));
            }
        }
        if found.workers.is_empty() {
            return Err(ApiError::NoNamedEngine);
        }
        if workers.is_empty() {
            return Err(ApiError::UnknownWorker);
        }
        Ok(Self { workers, names })
    }

    fn response(
        &self,
        routing_request: &RoutingRequest,
        outcome: RoutingDecision,
        explanation: Option<Explanation>,
    ) -> PlacePromptResponse {
        let RoutingDecision { placement, reservation } = outcome;
        let (instance, dp_rank) = self.names[placement.candidate_index];
        PlacePromptResponse {
            request_id: format!("{:032x}", routing_request.request.0),
            instance: instance.to_owned(),
            dp_rank,
            terms: Some(terms(&placement.terms)),
            plan: Some(plan(&placement.plan)),
            is_reserved: reservation.is_some(),
            is_overloaded: placement.is_overloaded,
            candidates: explanation.map(|explanation| self.candidates(explanation)).unwrap_or_default(),
            miss: None,
        }
    }

    fn candidates(&self, explanation: Explanation) -> Vec<router::Candidate> {
        let all = explanation.candidates.into_iter().map(|candidate| {
            let (instance, dp_rank) = self.names[candidate.candidate_index];
            let named = router::Candidate { instance: instance.to_owned(), dp_rank, ..Default::default() };
            match candidate.outcome {
                Ok(CandidateCost { terms: cost_terms, plan: load_plan }) => router::Candidate {
                    terms: Some(terms(&cost_terms)),
                    plan: Some(plan(&load_plan)),
                    ..named
                },
                Err(reason) => router::Candidate { excluded: reason.to_string(), ..named },
            }
        });
        all.collect()
    }
}

fn terms(terms: &CostTerms) -> router::CostTerms {
    let CostTerms { load_s, compute_s, queue_s, decode_s, eviction_s, affinity_s, total_s } = *terms;
    router::CostTerms { queue_s, load_s, compute_s, decode_s, eviction_s, affinity_s, total_s }
}

fn plan(plan: &LoadPlan) -> router::LoadPlan {
    let step = |step: &LoadStep| router::LoadStep {
        tier: router::Tier::from(step.tier).into(),
        is_local: step.origin != Origin::Cluster,
        blocks: step.blocks,
    };
    router::LoadPlan {
        resident_blocks: plan.resident_blocks,
        loads: plan.loads.iter().map(step).collect(),
        compute_from_block: plan.compute_from_block,
        not_worth_loading_blocks: plan.not_worth_loading_blocks,
        new_tokens: plan.new_tokens,
        cached_tokens: plan.cached_tokens,
    }
}
