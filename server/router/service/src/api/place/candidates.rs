//! The candidate workers for a placement.

use std::collections::HashMap;

use hearth_router::catalog::{TierPrefix, WorkerKey};
use hearth_router::placement::WorkerId;
use hearth_router::stored::StoreSources;
use hearth_router::workers::{FamilyId, WorkerCandidate, shortlist};

use crate::api::lookup_result::{LookupResult, WorkerHoldings};
use crate::error::{ApiError, ROUTER_PUBLISHERS_MAX};

/// The workers whose costs a placement compares.
pub(super) struct PlacementCandidates {
    pub(super) workers: Vec<WorkerCandidate>,
    /// The worker names, in the same order as `workers`.
    pub(super) names: Vec<WorkerKey>,
}

/// What a request states about its candidates.
pub(super) struct CandidateFilter<'a> {
    /// The allowed instances; all if it is empty.
    pub(super) instances: &'a [String],
    /// Whether the caller knows that these instances run, even if the router does not know them.
    pub(super) are_healthy: bool,
    /// The worker that served the session's previous turn. It is compared even in a large fleet.
    pub(super) previous_worker: Option<WorkerId>,
    /// The name of that worker, if the request states it.
    pub(super) stated_worker: Option<WorkerKey>,
}

impl PlacementCandidates {
    /// Collects the workers that may serve a request, each with the blocks that it holds and can load from nodes. Fails
    /// if the router knows none of them.
    pub(super) fn of(lookup: &LookupResult<'_>, filter: &CandidateFilter<'_>) -> Result<Self, ApiError> {
        if lookup.workers.is_empty() {
            return Err(ApiError::NoRunningEngine);
        }
        let (mut allowed, unknown_instances) = filter.split(&lookup.workers)?;
        if allowed.is_empty() {
            return Err(ApiError::UnknownWorker);
        }

        // A new router learns of the engines one by one. Their sessions must not move to the first one meanwhile.
        let unknown_workers = filter.unknown_workers(&allowed, &unknown_instances)?;
        let store = lookup.store.of_unknown_worker();
        allowed.extend(unknown_workers.iter().map(|worker| WorkerHoldings {
            worker,
            prefix: TierPrefix::default(),
            store,
        }));

        let family = FamilyId::of(lookup.key);
        let block_tokens = lookup.key.block_size();
        let rank = |holdings: &WorkerHoldings<'_>| match filter.previous_worker {
            Some(previous) if family.worker(holdings.worker).id == previous => u64::MAX,
            _ => holdings.tokens_on_host(block_tokens),
        };
        let held_tokens: Vec<u64> = allowed.iter().map(rank).collect();

        let mut candidates = Self { workers: Vec::new(), names: Vec::new() };
        for position in shortlist(&held_tokens, uuid::Uuid::new_v4().as_u64_pair().into()) {
            let WorkerHoldings { worker, prefix, store } = allowed[position];
            let stored = match store.prefix {
                Some(stored) => stored.sources(store.node, prefix.host_blocks, block_tokens),
                None => StoreSources { node: store.node, ..StoreSources::default() },
            };
            candidates.workers.push(WorkerCandidate { worker: family.worker(worker), prefix, stored });
            candidates.names.push(worker.clone());
        }
        Ok(candidates)
    }
}

impl<'a> CandidateFilter<'a> {
    /// Returns the allowed `workers`, and the allowed instances that have no worker.
    fn split<'w>(
        &self,
        workers: &[WorkerHoldings<'w>],
    ) -> Result<(Vec<WorkerHoldings<'w>>, Vec<&'a str>), ApiError> {
        if self.instances.is_empty() {
            return Ok((workers.to_vec(), Vec::new()));
        }
        if self.instances.len() > ROUTER_PUBLISHERS_MAX {
            let given = self.instances.len() as u64;
            return Err(ApiError::OutOfRange {
                what: "the number of `instances`",
                given,
                max: ROUTER_PUBLISHERS_MAX as u64,
            });
        }

        let mut has_worker: HashMap<&str, bool> =
            self.instances.iter().map(|name| (name.as_str(), false)).collect();
        let mut allowed = Vec::with_capacity(self.instances.len());
        for holdings in workers {
            if let Some(has_worker) = has_worker.get_mut(holdings.worker.instance()) {
                *has_worker = true;
                allowed.push(*holdings);
            }
        }
        let without_worker = has_worker.into_iter().filter(|(_, has_worker)| !has_worker);
        Ok((allowed, without_worker.map(|(name, _)| name).collect()))
    }

    /// Returns the workers that only the caller knows: rank 0 of each unknown instance, and the rank that served the previous
    /// turn.
    fn unknown_workers(
        &self,
        known: &[WorkerHoldings<'_>],
        unknown_instances: &[&str],
    ) -> Result<Vec<WorkerKey>, ApiError> {
        let mut workers = Vec::new();
        if !self.are_healthy {
            return Ok(workers);
        }
        for instance in unknown_instances {
            workers.push(WorkerKey::new(instance, 0)?);
        }
        if let Some(stated) = &self.stated_worker {
            let name = (stated.instance(), stated.dp_rank());
            let is_known = known
                .binary_search_by_key(&name, |holdings| {
                    (holdings.worker.instance(), holdings.worker.dp_rank())
                })
                .is_ok();
            if !is_known
                && !workers.contains(stated)
                && self.instances.iter().any(|instance| instance == name.0)
            {
                workers.push(stated.clone());
            }
        }
        Ok(workers)
    }
}
