//! Worker selection: evaluates all candidates and picks the best.

use std::cmp::Ordering;

use hearth_proto::{Classified, ErrorKind};

use super::PLACEMENT_OUTPUT_TOKENS_MAX;
use super::held_prefix::WorkerPrefix;
use super::load_plan::{LoadCut, LoadPlan};
use super::request::PlacementRequest;
use super::settings::{PlacementSettings, WhenFull};
use super::tie_break::rendezvous_weight;
use super::worker::{Worker, WorkerId};

/// Ratio of working set to memory above which the eviction cost stops growing. Such a worker loses most blocks before their
/// next use.
const PRESSURE_MAX: f64 = 2.0;

/// A worker that could serve a request.
#[derive(Clone, Debug, PartialEq)]
pub struct Candidate<'a> {
    /// The worker's speed and state, from which the cost of the request is estimated.
    pub worker: &'a Worker,
    /// The blocks of the request's chain that it has or can load.
    pub prefix: WorkerPrefix,
}

/// The breakdown of a request's cost on a worker.
///
/// *Units*: seconds. *Invariants*: all are finite, and only the total can be negative.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct CostTerms {
    /// Loading stored blocks.
    pub load_s: f64,
    /// Computing the rest of the prompt.
    pub compute_s: f64,
    /// Waiting for earlier prefills.
    pub queue_s: f64,
    /// Generating the expected output in the worker's batch.
    pub decode_s: f64,
    /// Loading or computing the blocks of other sessions again, which the request displaces.
    pub eviction_s: f64,
    /// Bonus for the worker that served the session before. It is subtracted.
    pub affinity_s: f64,
    /// The total cost.
    pub total_s: f64,
}

/// The result of worker selection.
#[derive(Clone, Debug, PartialEq)]
pub struct Placement {
    /// The worker that serves the request.
    pub worker: WorkerId,
    /// The chosen worker's index in the candidate list.
    pub candidate_index: usize,
    /// The cost on this worker.
    pub terms: CostTerms,
    /// The blocks to load and to compute.
    pub plan: LoadPlan,
    /// Blocks that the prompt and the expected output occupy.
    pub blocks: u32,
    /// True if the worker is full or has too long a queue.
    pub is_overloaded: bool,
}

/// Why a worker is excluded, regardless of its cost.
#[derive(Clone, Copy, Debug, PartialEq, thiserror::Error)]
pub enum ExclusionReason {
    /// The worker does not respond.
    #[error("it does not respond")]
    Offline,
    /// The prompt does not fit into the worker's memory, even if the worker is idle.
    #[error("the request needs {blocks} blocks, and the worker's memory has {blocks_max}")]
    TooLarge {
        /// Blocks that the prompt occupies.
        blocks: u64,
        /// Capacity of the worker's memory in blocks.
        blocks_max: u64,
    },
    /// The request does not fit beside the expected load. Applies only with [`WhenFull::Refuse`].
    #[error("the request needs {blocks} blocks, and {blocks_free} are free")]
    Memory {
        /// Blocks that the prompt and the expected output occupy.
        blocks: u64,
        /// Blocks that are free under the expected load and the allowed overcommitment.
        blocks_free: u64,
    },
    /// The request would wait too long. Applies only with [`WhenFull::Refuse`].
    #[error("the request would wait {queue_s} s, and the limit is {queue_max_s} s")]
    Queue {
        /// The expected wait.
        queue_s: f64,
        /// The longest wait that the settings allow.
        queue_max_s: f64,
    },
}

/// The reason why a request cannot be placed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PlaceError {
    /// There are no candidates at the moment.
    #[error("there is no worker for the request")]
    NoCandidates,
    /// All candidates are excluded.
    #[error(
        "no worker can take the request: {offline} do not respond, {too_large} are too small, \
         {memory} are full, and {queue} have too long a queue"
    )]
    AllExcluded {
        /// Workers that do not respond.
        offline: usize,
        /// Workers whose memory is too small for the request.
        too_large: usize,
        /// Workers that are full.
        memory: usize,
        /// Workers with too long a queue.
        queue: usize,
    },
}

impl PlaceError {
    /// Returns whether all workers are offline, in which case waiting for free memory does not help.
    pub const fn has_no_available_worker(&self) -> bool {
        matches!(self, Self::NoCandidates | Self::AllExcluded { too_large: 0, memory: 0, queue: 0, .. })
    }
}

impl Classified for PlaceError {
    fn kind(&self) -> ErrorKind {
        match self {
            Self::NoCandidates => ErrorKind::Retry,
            // If all workers are too small, a retry does not help.
            Self::AllExcluded { offline: 0, memory: 0, queue: 0, .. } => ErrorKind::FixRequest,
            Self::AllExcluded { .. } => ErrorKind::Retry,
        }
    }
}

/// A placement decision, with every candidate's evaluation.
#[derive(Clone, Debug, PartialEq)]
pub struct Explanation {
    /// The result of [`place`].
    pub placement: Result<Placement, PlaceError>,
    /// All candidates: eligible ones first, ordered by total cost, then the excluded ones in their original order.
    pub candidates: Vec<EvaluatedCandidate>,
}

/// The evaluation of one candidate.
#[derive(Clone, Debug, PartialEq)]
pub struct EvaluatedCandidate {
    /// The worker for which the cost was estimated.
    pub worker: WorkerId,
    /// The evaluated worker's index in the candidate list.
    pub candidate_index: usize,
    /// The cost, or the reason for the exclusion.
    pub outcome: Result<CandidateCost, ExclusionReason>,
}

/// The evaluation of an eligible candidate.
#[derive(Clone, Debug, PartialEq)]
pub struct CandidateCost {
    /// The cost.
    pub terms: CostTerms,
    /// The blocks to load and to compute.
    pub plan: LoadPlan,
}

/// Chooses the lowest-cost worker for a request.
///
/// The result does not depend on candidate order. Ties go to the least utilized worker (tokens to prefill, then blocks, then
/// sequences), then to the one that the request's [`tie_break`](PlacementRequest::tie_break) selects, then to the lowest id.
/// The function allocates no memory.
///
/// # Errors
/// [`PlaceError`]; its kind indicates whether a retry can succeed.
pub fn place(
    request: &PlacementRequest,
    candidates: &[Candidate<'_>],
    settings: &PlacementSettings,
) -> Result<Placement, PlaceError> {
    if candidates.is_empty() {
        return Err(PlaceError::NoCandidates);
    }
    let mut excluded = ExclusionCounts::default();
    let mut best = None;
    for (index, candidate) in candidates.iter().enumerate() {
        let scored = ScoredCandidate::score(request, candidate, index, settings);
        if let Some(reason) = scored.excluded {
            excluded.add(reason);
        } else if best.as_ref().is_none_or(|best| scored.order(best).is_lt()) {
            best = Some(scored);
        }
    }
    match best {
        Some(best) => Ok(best.placement(request, candidates, settings)),
        None => Err(excluded.error()),
    }
}

/// Chooses a worker like [`place`], and also returns every candidate's evaluation.
pub fn explain(
    request: &PlacementRequest,
    candidates: &[Candidate<'_>],
    settings: &PlacementSettings,
) -> Explanation {
    if candidates.is_empty() {
        return Explanation { placement: Err(PlaceError::NoCandidates), candidates: Vec::new() };
    }

    let mut ranked = Vec::new();
    let mut excluded_candidates = Vec::new();
    let mut excluded = ExclusionCounts::default();
    for (index, candidate) in candidates.iter().enumerate() {
        let scored = ScoredCandidate::score(request, candidate, index, settings);
        match scored.excluded {
            None => ranked.push(scored),
            Some(reason) => {
                excluded.add(reason);
                excluded_candidates.push(EvaluatedCandidate {
                    worker: candidate.worker.id,
                    candidate_index: index,
                    outcome: Err(reason),
                });
            }
        }
    }
    ranked.sort_by(ScoredCandidate::order);

    let placement = match ranked.first() {
        Some(best) => Ok(best.placement(request, candidates, settings)),
        None => Err(excluded.error()),
    };
    let eligible_candidates = ranked.iter().map(|scored| scored.evaluation(request, candidates));
    Explanation { placement, candidates: eligible_candidates.chain(excluded_candidates).collect() }
}

/// A candidate with everything that determines its rank.
#[derive(Clone, Copy)]
struct ScoredCandidate {
    worker: WorkerId,
    index: usize,
    terms: CostTerms,
    cut: LoadCut,
    load: UtilizationOrder,
    tie_weight: u64,
    excluded: Option<ExclusionReason>,
    is_overloaded: bool,
}

/// The load of a worker, with the fields in the order in which they decide between equal costs.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct UtilizationOrder {
    prefill_tokens: u64,
    blocks: u64,
    sequences: u64,
}

impl ScoredCandidate {
    /// Estimates a request's cost on a candidate, determines whether the candidate is excluded, and collects the tie-break
    /// values. `index` is the position in the candidate list.
    #[inline]
    fn score(
        request: &PlacementRequest,
        candidate: &Candidate<'_>,
        index: usize,
        settings: &PlacementSettings,
    ) -> Self {
        let worker = candidate.worker;
        let blocks = u64::from(occupied_blocks(request, worker, settings));
        let cut = LoadCut::fastest(request.prompt, &candidate.prefix, &worker.prefill);
        let terms = cost_terms(request, candidate, blocks, cut, settings);

        let reason = check_capacity(worker, blocks, terms.queue_s, settings).err();
        let is_overloaded =
            matches!(reason, Some(ExclusionReason::Memory { .. } | ExclusionReason::Queue { .. }));
        let excluded = match settings.when_full {
            WhenFull::TakeBest if is_overloaded => None,
            WhenFull::TakeBest | WhenFull::Refuse => reason,
        };

        let load = UtilizationOrder {
            prefill_tokens: worker.load.queue.total().tokens(),
            blocks: worker.load.blocks,
            sequences: worker.load.sequences,
        };
        let tie_weight = rendezvous_weight(request.tie_break, worker.id);
        Self { worker: worker.id, index, terms, cut, load, tie_weight, excluded, is_overloaded }
    }

    /// Orders candidates, the best first: by lowest cost, then lowest load, then highest tie-break weight, then lowest
    /// id.
    fn order(&self, other: &Self) -> Ordering {
        self.terms
            .total_s
            .total_cmp(&other.terms.total_s)
            .then_with(|| self.load.cmp(&other.load))
            .then_with(|| other.tie_weight.cmp(&self.tie_weight))
            .then_with(|| self.worker.cmp(&other.worker))
    }

    /// Returns the evaluation of this candidate, which is eligible.
    fn evaluation(&self, request: &PlacementRequest, candidates: &[Candidate<'_>]) -> EvaluatedCandidate {
        let plan = LoadPlan::at(request.prompt, &candidates[self.index].prefix, self.cut);
        let cost = CandidateCost { terms: self.terms, plan };
        EvaluatedCandidate { worker: self.worker, candidate_index: self.index, outcome: Ok(cost) }
    }

    /// Returns the placement of the request on this candidate.
    fn placement(
        &self,
        request: &PlacementRequest,
        candidates: &[Candidate<'_>],
        settings: &PlacementSettings,
    ) -> Placement {
        Placement {
            worker: self.worker,
            candidate_index: self.index,
            terms: self.terms,
            plan: LoadPlan::at(request.prompt, &candidates[self.index].prefix, self.cut),
            blocks: occupied_blocks(request, candidates[self.index].worker, settings),
            is_overloaded: self.is_overloaded,
        }
    }
}

/// Estimates a request's cost on a candidate, in seconds. `blocks` is the memory that the prompt and its output occupy. `cut`
/// gives the time the candidate needs to load stored blocks and to compute the rest of the prompt.
#[inline]
fn cost_terms(
    request: &PlacementRequest,
    candidate: &Candidate<'_>,
    blocks: u64,
    cut: LoadCut,
    settings: &PlacementSettings,
) -> CostTerms {
    let worker = candidate.worker;
    let queue_s = worker.prefill.seconds(worker.load.queue.ahead_of(request.urgency));
    let restore_s = cut.seconds();

    // The request joins the worker's batch.
    let batch_sequences = worker.load.sequences.saturating_add(1);
    let batch_blocks = worker.load.blocks.saturating_add(blocks);
    let batch_tokens = batch_blocks.saturating_mul(request.prompt.block_tokens().into());
    let output_tokens = expected_output(request, settings);
    let decode_s = f64::from(output_tokens) * worker.decode.token_s(batch_sequences, batch_tokens);

    // The preferred worker, such as the one that served the session before, may have blocks that it has not reported
    // yet. Its bonus stands for these blocks, which save at most `restore_s`.
    let is_preferred = request.preferred == Some(worker.id);
    let mut affinity_s = if is_preferred { settings.affinity_s.min(restore_s) } else { 0.0 };

    // Blocks about which the router knows nothing count as if the worker had them. Their worth is only an estimate, so
    // the worker gets the whole bonus too.
    let mut resident_blocks = candidate.prefix.resident_blocks();
    let mut likely_restore_s = restore_s;
    let assumed_blocks = request.assumed_blocks_on(worker.id);
    if assumed_blocks > resident_blocks {
        resident_blocks = assumed_blocks;
        let assumed_cut = LoadCut::new(request.prompt, &worker.prefill, assumed_blocks, 0.0);
        likely_restore_s = restore_s.min(assumed_cut.seconds());
        affinity_s = settings.affinity_s + restore_s - likely_restore_s;
    }

    // The request displaces the blocks of other sessions, which have to be restored later. That cost is estimated from
    // this request's own time to restore, scaled by how full the worker's memory is.
    let eviction_factor = f64::from(settings.eviction_percent) / 100.0;
    let added_blocks = blocks.saturating_sub(u64::from(resident_blocks));
    let eviction_s = eviction_factor * pressure(request, worker, added_blocks) * likely_restore_s;

    let total_s = restore_s + queue_s + decode_s + eviction_s - affinity_s;
    debug_assert!(total_s.is_finite());
    CostTerms {
        load_s: cut.load_s,
        compute_s: cut.compute_s,
        queue_s,
        decode_s,
        eviction_s,
        affinity_s,
        total_s,
    }
}

/// Returns the blocks that a request occupies on a worker when it finishes. The output length is only an estimate, so it is
/// capped by the worker's memory, and only a prompt can be too large for a worker.
fn occupied_blocks(request: &PlacementRequest, worker: &Worker, settings: &PlacementSettings) -> u32 {
    let expected_blocks = request.prompt.blocks_with(expected_output(request, settings));
    let blocks_max = u32::try_from(worker.blocks_max).unwrap_or(u32::MAX);
    expected_blocks.min(blocks_max).max(request.prompt.blocks_with(0))
}

/// Returns the number of output tokens that the estimate assumes.
fn expected_output(request: &PlacementRequest, settings: &PlacementSettings) -> u32 {
    request.output_tokens.unwrap_or(settings.output_tokens).min(PLACEMENT_OUTPUT_TOKENS_MAX)
}

/// Returns how full a worker's memory would be with a request, as a ratio of at most `PRESSURE_MAX`. The used memory is the
/// worker's working set, which is the prompts of its active sessions, plus the `added_blocks` that the worker is missing.
fn pressure(request: &PlacementRequest, worker: &Worker, added_blocks: u64) -> f64 {
    let working_set_blocks = worker.working_set_tokens / u64::from(request.prompt.block_tokens());
    // Requests without a session are only in the load.
    let used_blocks = working_set_blocks.max(worker.load.blocks).saturating_add(added_blocks);
    (used_blocks as f64 / worker.blocks_max.max(1) as f64).min(PRESSURE_MAX)
}

/// Checks that a worker is available, and has capacity for a request of `blocks` blocks that would wait `queue_s`.
fn check_capacity(
    worker: &Worker,
    blocks: u64,
    queue_s: f64,
    settings: &PlacementSettings,
) -> Result<(), ExclusionReason> {
    let blocks_max = worker.blocks_max;
    let blocks_allowed = u128::from(blocks_max) * u128::from(settings.memory_percent) / 100;
    let blocks_allowed = u64::try_from(blocks_allowed).unwrap_or(u64::MAX);
    let blocks_free = blocks_allowed.saturating_sub(worker.load.blocks);
    let queue_max_s = settings.queue_max_s;

    if worker.is_offline {
        Err(ExclusionReason::Offline)
    } else if blocks > blocks_max {
        Err(ExclusionReason::TooLarge { blocks, blocks_max })
    } else if blocks > blocks_free {
        Err(ExclusionReason::Memory { blocks, blocks_free })
    } else if queue_s > queue_max_s {
        Err(ExclusionReason::Queue { queue_s, queue_max_s })
    } else {
        Ok(())
    }
}

/// The numbers of excluded candidates by reason.
#[derive(Default)]
struct ExclusionCounts {
    offline: usize,
    too_large: usize,
    memory: usize,
    queue: usize,
}

impl ExclusionCounts {
    fn add(&mut self, reason: ExclusionReason) {
        let count = match reason {
            ExclusionReason::Offline => &mut self.offline,
            ExclusionReason::TooLarge { .. } => &mut self.too_large,
            ExclusionReason::Memory { .. } => &mut self.memory,
            ExclusionReason::Queue { .. } => &mut self.queue,
        };
        *count += 1;
    }

    fn error(self) -> PlaceError {
        let Self { offline, too_large, memory, queue } = self;
        PlaceError::AllExcluded { offline, too_large, memory, queue }
    }
}
