//! Simple routers to compare with.

use super::cache_aware::in_turn;
use super::prefix_index::FleetIndex;
use super::{IncomingRequest, RequestRouter};
use crate::router::simulation::arrivals::Arrivals;
use crate::router::simulation::notification::{BlockLocation, FleetNotification};

/// Chooses the workers in turn.
#[derive(Debug, Default)]
pub(super) struct RoundRobin {
    placed_requests: usize,
}

impl RequestRouter for RoundRobin {
    fn choose_worker(&mut self, incoming: &IncomingRequest, _: &Arrivals) -> usize {
        let worker = self.placed_requests % incoming.queued_tokens.len();
        self.placed_requests += 1;
        worker
    }
}

/// Chooses the worker with the fewest requests.
#[derive(Debug)]
pub(super) struct LeastRequests;

impl RequestRouter for LeastRequests {
    fn choose_worker(&mut self, incoming: &IncomingRequest, _: &Arrivals) -> usize {
        in_turn(incoming).min_by_key(|&worker| incoming.request_counts[worker]).unwrap_or(0)
    }
}

/// Always chooses the same worker for a session, by rendezvous hashing.
#[derive(Debug)]
pub(super) struct StickySession;

impl RequestRouter for StickySession {
    fn choose_worker(&mut self, incoming: &IncomingRequest, _: &Arrivals) -> usize {
        let session_hash = mix_bits(u64::from(incoming.job.session));
        let workers = 0..incoming.queued_tokens.len();
        workers.max_by_key(|&worker| mix_bits(session_hash ^ mix_bits(!(worker as u64)))).unwrap_or(0)
    }
}

/// Chooses the worker with the longest prefix in GPU memory, and among equal ones the one with the fewest
/// tokens to compute. It uses the same index as Hearth's router.
pub(super) struct Overlap {
    blocks: FleetIndex,
}

impl Overlap {
    pub(super) fn new(workers: usize) -> Self {
        Self { blocks: FleetIndex::new(workers) }
    }

    /// Returns how many leading blocks from the last looked-up chain are in `worker`'s GPU memory.
    fn gpu_prefix(&self, worker: usize) -> u32 {
        self.blocks.held_prefix(BlockLocation::Gpu(worker))
    }
}

impl RequestRouter for Overlap {
    fn choose_worker(&mut self, incoming: &IncomingRequest, arrivals: &Arrivals) -> usize {
        self.blocks.find(&arrivals.hashes(&incoming.chain));
        let workers = 0..incoming.queued_tokens.len();
        let longest_prefix = workers.clone().map(|worker| self.gpu_prefix(worker)).max().unwrap_or(0);
        let candidates = workers.filter(|&worker| self.gpu_prefix(worker) == longest_prefix);
        least_loaded(incoming, candidates)
    }

    fn observe(&mut self, notification: &FleetNotification, arrivals: &Arrivals, _: u64) {
        self.blocks.observe(notification, arrivals);
    }
}

/// Returns the worker among `workers` that has the fewest tokens to compute. Ties are broken in an order that changes
/// with every request, so that they favour no worker.
fn least_loaded(incoming: &IncomingRequest, workers: impl Iterator<Item = usize>) -> usize {
    let count = incoming.queued_tokens.len();
    let least_loaded = workers.min_by_key(|&worker| {
        let rank_among_equals = (worker + incoming.number as usize) % count;
        (incoming.queued_tokens[worker], rank_among_equals)
    });
    least_loaded.unwrap_or(0)
}

/// Mixes a number, so that each bit of the result depends on every bit.
fn mix_bits(number: u64) -> u64 {
    let number = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let number = (number ^ (number >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    number ^ (number >> 31)
}
