//! The common interface for the compared routers: they choose workers and receive notifications from engines.

mod cache_aware;
mod hearth;
mod peers;
mod prefix_index;

use hearth_proto::Urgency;

use super::arrivals::{Arrivals, BlockNumber, Job};
use super::hardware::Hardware;
use super::notification::FleetNotification;

pub(super) use hearth::HearthRouter;

/// Values of SMG's option `--balance-abs-threshold`.
const SMG_SPILL_REQUESTS_DEFAULT: f64 = 64.0;
const SMG_SPILL_REQUESTS_TUNED: f64 = 1.0;

/// A request for which a worker must be chosen.
pub(super) struct IncomingRequest {
    pub(super) number: u32,
    pub(super) job: Job,
    pub(super) chain: Vec<BlockNumber>,
    pub(super) urgency: Urgency,
    /// Number of tokens that each worker still has to compute, exactly.
    pub(super) queued_tokens: Vec<u64>,
    /// Number of requests on each worker.
    pub(super) request_counts: Vec<usize>,
    /// The workers that have capacity while requests wait in the gateway.
    pub(super) contested_workers: Option<Vec<usize>>,
    pub(super) now_ns: u64,
}

/// A router under test.
pub(super) trait RequestRouter {
    /// Returns the worker for a request.
    fn choose_worker(&mut self, incoming: &IncomingRequest, arrivals: &Arrivals) -> usize;

    /// Returns how many tokens of a request would be computed if it were placed now. Only a router with a queue is asked.
    fn estimate_uncached_tokens(&mut self, incoming: &IncomingRequest, _arrivals: &Arrivals) -> u32 {
        incoming.job.input_tokens
    }

    /// Returns the same if none of these tokens is stored, and otherwise `None`.
    fn find_unstored_tokens(&mut self, _incoming: &IncomingRequest, _arrivals: &Arrivals) -> Option<u32> {
        None
    }

    /// Returns the uncached tokens of the request that was placed last, on its worker.
    fn placed_tokens(&self) -> u32 {
        0
    }

    /// Processes a notification from an engine or from the store.
    fn observe(&mut self, _notification: &FleetNotification, _arrivals: &Arrivals, _now_ns: u64) {}

    /// Returns internal state for the report.
    fn to_json(&self) -> serde_json::Value {
        serde_json::Value::Null
    }
}

/// The compared routers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RouterKind {
    RoundRobin,
    LeastRequests,
    Sticky,
    Overlap,
    Smg,
    /// SMG's rule with `--balance-abs-threshold 1`, which suits low numbers of running requests.
    SmgTuned,
    Dynamo,
    /// Hearth's router beneath a gateway that sends each request at its arrival.
    HearthWithoutQueue,
    Hearth,
}

impl RouterKind {
    /// Hearth and its peers, Hearth last.
    pub(super) const ALL: [Self; 8] = [
        Self::RoundRobin,
        Self::LeastRequests,
        Self::Sticky,
        Self::Overlap,
        Self::Smg,
        Self::SmgTuned,
        Self::Dynamo,
        Self::Hearth,
    ];

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::RoundRobin => "round robin",
            Self::LeastRequests => "least requests",
            Self::Sticky => "session sticky",
            Self::Overlap => "overlap only",
            Self::Smg => "SMG's rule",
            Self::SmgTuned => "SMG's rule, tuned",
            Self::Dynamo => "Dynamo's rule",
            Self::HearthWithoutQueue => "Hearth without its queue",
            Self::Hearth => "Hearth",
        }
    }

    /// Returns whether requests wait in the queue of Hearth's gateway.
    pub(super) fn has_queue(self) -> bool {
        self == Self::Hearth
    }

    /// Creates the router for a fleet with this number of workers.
    pub(super) fn start(
        self,
        workers: usize,
        hardware: &Hardware,
        block_tokens: u32,
    ) -> Box<dyn RequestRouter> {
        match self {
            Self::RoundRobin => Box::new(peers::RoundRobin::default()),
            Self::LeastRequests => Box::new(peers::LeastRequests),
            Self::Sticky => Box::new(peers::StickySession),
            Self::Overlap => Box::new(peers::Overlap::new(workers)),
            Self::Smg => Box::new(cache_aware::SmgCacheAware::new(workers, SMG_SPILL_REQUESTS_DEFAULT)),
            Self::SmgTuned => Box::new(cache_aware::SmgCacheAware::new(workers, SMG_SPILL_REQUESTS_TUNED)),
            Self::Dynamo => Box::new(cache_aware::DynamoCost::new(workers)),
            Self::HearthWithoutQueue | Self::Hearth => {
                Box::new(HearthRouter::new(workers, hardware, block_tokens))
            }
        }
    }
}
