//! Simple routers to compare with.

use super::prefix_index::FleetIndex;
use super::{IncomingRequest, RequestRouter};
use crate::router::simulation::arrivals::Arrivals;
use crate::router::simulation::notification::{BlockLocation, FleetNotification};

/// Chooses the workers in turn.
#[derive(Debug, Default)]
pub(super) struct RoundRobin(usize);

impl RequestRouter for RoundRobin {
    fn choose_worker(&mut self, incoming: &IncomingRequest<'_>, _: &Arrivals) -> usize {
        let worker = self.0 % incoming.queued_tokens.len();
        self.0 += 1;
        worker
    }
}

/// Always chooses the same worker for a session, by rendezvous hashing.
#[derive(Debug)]
pub(super) struct StickySession;

impl RequestRouter for StickySession {
    fn choose_worker(&mut self, incoming: &IncomingRequest<'_>, _: &Arrivals) -> usize {
        let score = |worker: &usize| {
            mix_bits(mix_bits(u64::from(incoming.job.session)) ^ mix_bits(!(*worker as u64)))
        };
        (0..incoming.queued_tokens.len()).max_by_key(score).unwrap_or(0)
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
}

impl RequestRouter for Overlap {
    fn choose_worker(&mut self, incoming: &IncomingRequest<'_>, arrivals: &Arrivals) -> usize {
        self.blocks.find(&arrivals.hashes(incoming.chain));
        let workers = 0..incoming.queued_tokens.len();
        let held = |worker: usize| self.blocks.held_prefix(BlockLocation::Gpu(worker));
        let most = workers.clone().map(held).max().unwrap_or(0);
        least_loaded(incoming, workers.filter(|worker| held(*worker) == most))
    }

    fn observe(&mut self, notification: &FleetNotification, arrivals: &Arrivals, _: u64) {
        self.blocks.observe(notification, arrivals);
    }
}

/// Returns the worker with the fewest tokens to compute. The order of equal ones changes with every request.
fn least_loaded(incoming: &IncomingRequest<'_>, workers: impl Iterator<Item = usize>) -> usize {
    let count = incoming.queued_tokens.len();
    let rotated = |worker: usize| (worker + incoming.number as usize) % count;
    workers.min_by_key(|worker| (incoming.queued_tokens[*worker], rotated(*worker))).unwrap_or(0)
}

/// Mixes a number, so that each bit of the result depends on every bit.
fn mix_bits(number: u64) -> u64 {
    let number = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let number = (number ^ (number >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    number ^ (number >> 31)
}
