//! Models of the routing rules of Dynamo and SMG, which weigh cached prefixes against load.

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

/// Chooses the worker with the lowest sum of the blocks to compute and the different blocks of its running requests.
///
/// *Source*: `worker_logit` of dynamo-kv-router 1.6.1 with the default settings.
pub(super) struct DynamoCost {
    blocks: FleetIndex,
    /// The worker and the chain of each running request.
    running: BTreeMap<u32, (usize, Vec<BlockNumber>)>,
}

impl DynamoCost {
    pub(super) fn new(workers: usize) -> Self {
        Self { blocks: FleetIndex::new(workers), running: BTreeMap::new() }
    }

    fn cost(&self, worker: usize, incoming: &IncomingRequest<'_>, block_tokens: u32) -> f64 {
        let in_gpu = self.blocks.held_prefix(BlockLocation::Gpu(worker));
        let in_host = self.blocks.held_prefix(BlockLocation::Host(worker)).saturating_sub(in_gpu);
        let tokens = incoming.queued_tokens[worker] + u64::from(incoming.job.input_tokens);
        let prefill =
            tokens as f64 / f64::from(block_tokens) - f64::from(in_gpu) - HOST_WEIGHT * f64::from(in_host);
        let running =
            self.running.values().filter(|running| running.0 == worker).map(|running| &running.1[..]);
        prefill + different_blocks(running.chain([incoming.chain]).collect()) as f64
    }
}

impl RequestRouter for DynamoCost {
    fn choose_worker(&mut self, incoming: &IncomingRequest<'_>, arrivals: &Arrivals) -> usize {
        self.blocks.find(&arrivals.hashes(incoming.chain));
        let costs =
            in_turn(incoming).map(|worker| (self.cost(worker, incoming, arrivals.block_tokens), worker));
        let worker = costs.min_by(|a, b| a.0.total_cmp(&b.0)).map_or(0, |cheapest| cheapest.1);
        self.running.insert(incoming.number, (worker, incoming.chain.to_vec()));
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
}

impl RequestRouter for SmgCacheAware {
    fn choose_worker(&mut self, incoming: &IncomingRequest<'_>, arrivals: &Arrivals) -> usize {
        let chain = incoming.chain;
        let load = |worker: &usize| self.running.values().filter(|other| *other == worker).count();
        let matched = |worker: &usize| {
            chain.partition_point(|block| self.received[*worker].get(*block as usize) == Some(&true))
        };
        let mean = self.running.len() as f64 / self.received.len() as f64;
        let margin = self.spill_requests.min((2.0 * mean.sqrt()).max(4.0));
        let worker = in_turn(incoming)
            .min_by_key(|worker| (chain.len() - matched(worker), load(worker)))
            .filter(|worker| matched(worker) as f64 > MATCH_SHARE_MIN * chain.len() as f64)
            .filter(|worker| load(worker) as f64 <= (mean + margin).max(mean * SPILL_RATIO))
            .or_else(|| in_turn(incoming).min_by_key(load))
            .unwrap_or(0);
        self.received[worker].resize(arrivals.blocks_end(), false);
        chain.iter().for_each(|block| self.received[worker][*block as usize] = true);
        self.running.insert(incoming.number, worker);
        worker
    }

    fn observe(&mut self, notification: &FleetNotification, _: &Arrivals, _: u64) {
        if let FleetNotification::Ended { job } = notification {
            self.running.remove(job);
        }
    }
}

/// Returns all workers. The first one changes with every request, so that ties do not favour one worker.
fn in_turn(incoming: &IncomingRequest<'_>) -> impl Iterator<Item = usize> + use<> {
    let (count, first) = (incoming.queued_tokens.len(), incoming.number as usize);
    (0..count).map(move |offset| (first + offset) % count)
}

/// Returns the number of different blocks in `chains`.
fn different_blocks(mut chains: Vec<&[BlockNumber]>) -> usize {
    // After sorting, a chain shares its longest prefix with an earlier one with its predecessor.
    chains.sort_unstable();
    let shared = |pair: &[&[BlockNumber]]| pair[0].iter().zip(pair[1]).take_while(|(a, b)| a == b).count();
    chains.iter().map(|chain| chain.len()).sum::<usize>() - chains.windows(2).map(shared).sum::<usize>()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_prefixes_count_once() {
        assert_eq!(different_blocks(vec![&[1, 2, 3], &[7], &[1, 4], &[1, 2, 5, 6], &[1, 2]]), 7);
    }
}
