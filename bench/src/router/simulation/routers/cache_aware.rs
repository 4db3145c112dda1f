//! Models of Dynamo's and SMG's routing rules, which weigh cached prefixes against utilization.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::prefix_index::FleetIndex;
use super::{IncomingRequest, RequestRouter};
use crate::router::simulation::arrivals::{Arrivals, BlockNumber};
use crate::router::simulation::notification::{BlockLocation, FleetNotification};

/// Dynamo's credit for a block in host memory, relative to one in GPU memory.
const HOST_WEIGHT: f64 = 0.75;
/// SMG follows a prefix only if it is more than this share of the prompt.
const MATCH_SHARE_MIN: f64 = 0.3;
/// SMG leaves a worker only if its load is more than this many times the mean.
const SPILL_RATIO: f64 = 1.5;

/// Chooses the worker with the lowest sum of the blocks to compute and the distinct blocks in its running requests.
///
/// *Source*: `worker_logit` of dynamo-kv-router 1.6.1 with the default settings.
pub(super) struct DynamoCost {
    blocks: FleetIndex,
    /// The running requests by their numbers.
    running: BTreeMap<u32, RunningRequest>,
}

struct RunningRequest {
    worker: usize,
    chain: Vec<BlockNumber>,
}

impl DynamoCost {
    pub(super) fn new(workers: usize) -> Self {
        Self { blocks: FleetIndex::new(workers), running: BTreeMap::new() }
    }

    /// Returns Dynamo's cost of placing a request on `worker`: the blocks that the worker would have to compute, plus the
    /// different blocks of its running requests and this one. The last lookup in `self.blocks` must have been for the
    /// request's chain.
    fn cost(&self, worker: usize, incoming: &IncomingRequest, block_tokens: u32) -> f64 {
        let gpu_blocks = self.blocks.held_prefix(BlockLocation::Gpu(worker));
        let host_only_blocks =
            self.blocks.held_prefix(BlockLocation::Host(worker)).saturating_sub(gpu_blocks);
        let tokens = incoming.queued_tokens[worker] + u64::from(incoming.job.input_tokens);
        let total_blocks = tokens as f64 / f64::from(block_tokens);
        let prefill_blocks = total_blocks - f64::from(gpu_blocks) - HOST_WEIGHT * f64::from(host_only_blocks);

        let running = self.running.values().filter(|request| request.worker == worker);
        let mut chains: Vec<&[BlockNumber]> = running.map(|request| request.chain.as_slice()).collect();
        chains.push(&incoming.chain);
        prefill_blocks + different_blocks(chains) as f64
    }
}

impl RequestRouter for DynamoCost {
    fn choose_worker(&mut self, incoming: &IncomingRequest, arrivals: &Arrivals) -> usize {
        self.blocks.find(&arrivals.hashes(&incoming.chain));
        let costs =
            in_turn(incoming).map(|worker| (worker, self.cost(worker, incoming, arrivals.block_tokens)));
        let cheapest = costs.min_by(|(_, cost), (_, other_cost)| cost.total_cmp(other_cost));
        let worker = cheapest.map_or(0, |(worker, _)| worker);
        self.running.insert(incoming.number, RunningRequest { worker, chain: incoming.chain.clone() });
        worker
    }

    fn observe(&mut self, notification: &FleetNotification, arrivals: &Arrivals, _: u64) {
        self.blocks.observe(notification, arrivals);
        if let FleetNotification::Ended { job } = notification {
            self.running.remove(job);
        }
    }
}

/// Chooses the worker that has received the longest prefix, unless the prefix is short or the worker has many more running
/// requests than the mean. It then chooses the worker with the fewest.
///
/// *Source*: the description of the policy `cache_aware` in `smg launch --help` of version 1.13.
pub(super) struct SmgCacheAware {
    /// The option `--balance-abs-threshold`.
    spill_requests: f64,
    /// For each worker and block, whether a request contained it.
    received: Vec<Vec<bool>>,
    /// The worker of each running request.
    running: BTreeMap<u32, usize>,
}

impl SmgCacheAware {
    pub(super) fn new(workers: usize, spill_requests: f64) -> Self {
        Self { spill_requests, received: vec![Vec::new(); workers], running: BTreeMap::new() }
    }

    /// Returns the worker that has received the longest prefix of the request's chain, and of several such workers the
    /// least loaded. Returns `None` if that prefix is at most [`MATCH_SHARE_MIN`] of the chain, or if that worker is
    /// overloaded.
    fn worker_with_prefix(&self, incoming: &IncomingRequest) -> Option<usize> {
        let chain = &incoming.chain;
        let worker = in_turn(incoming)
            .min_by_key(|&worker| (Reverse(self.received_prefix(worker, chain)), self.load(worker)))?;
        if self.received_prefix(worker, chain) as f64 <= MATCH_SHARE_MIN * chain.len() as f64 {
            return None;
        }

        // A worker is overloaded if its running requests exceed the mean both by an absolute margin and by `SPILL_RATIO`.
        let mean_load = self.running.len() as f64 / self.received.len() as f64;
        let margin = (2.0 * mean_load.sqrt()).max(4.0).min(self.spill_requests);
        let load_max = (mean_load + margin).max(mean_load * SPILL_RATIO);
        if self.load(worker) as f64 > load_max {
            return None;
        }
        Some(worker)
    }

    /// Returns how many of the first blocks of `chain` were in earlier requests to `worker`.
    fn received_prefix(&self, worker: usize, chain: &[BlockNumber]) -> usize {
        // A worker receives a block together with all blocks before it, so a binary search finds the end of the prefix.
        chain.partition_point(|block| self.received[worker].get(*block as usize) == Some(&true))
    }

    /// Returns the number of running requests on `worker`.
    fn load(&self, worker: usize) -> usize {
        self.running.values().filter(|other| **other == worker).count()
    }
}

impl RequestRouter for SmgCacheAware {
    fn choose_worker(&mut self, incoming: &IncomingRequest, arrivals: &Arrivals) -> usize {
        let worker = match self.worker_with_prefix(incoming) {
            Some(worker) => worker,
            None => in_turn(incoming).min_by_key(|&worker| self.load(worker)).unwrap_or(0),
        };

        let received = &mut self.received[worker];
        received.resize(arrivals.blocks_end(), false);
        for &block in &incoming.chain {
            received[block as usize] = true;
        }
        self.running.insert(incoming.number, worker);
        worker
    }

    fn observe(&mut self, notification: &FleetNotification, _: &Arrivals, _: u64) {
        if let FleetNotification::Ended { job } = notification {
            self.running.remove(job);
        }
    }
}

/// Returns the numbers of all workers, starting at a worker that changes with every request. Callers take the first of
/// several equal workers, so ties then favour no worker.
pub(super) fn in_turn(incoming: &IncomingRequest) -> impl Iterator<Item = usize> + use<> {
    let count = incoming.queued_tokens.len();
    let first = incoming.number as usize;
    (0..count).map(move |offset| (first + offset) % count)
}

/// Returns the number of different blocks in `chains`, so that a prefix that several chains share counts once.
fn different_blocks(mut chains: Vec<&[BlockNumber]>) -> usize {
    // After sorting, no earlier chain shares a longer prefix with a chain than its predecessor does.
    chains.sort_unstable();
    let mut block_count = 0;
    let mut previous: &[BlockNumber] = &[];
    for chain in chains {
        let shared_blocks = chain.iter().zip(previous).take_while(|(block, other)| block == other).count();
        block_count += chain.len() - shared_blocks;
        previous = chain;
    }
    block_count
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_prefixes_count_once() {
        assert_eq!(different_blocks(vec![&[1, 2, 3], &[7], &[1, 4], &[1, 2, 5, 6], &[1, 2]]), 7);
    }
}
