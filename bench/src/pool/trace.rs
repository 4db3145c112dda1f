//! Workloads for simulated caches: requests in order of time, each with a chain of numbered blocks.

use std::time::Duration;

use hearth_workload::sessions::{ChainTip, Workload};

/// One request of the trace.
#[derive(Clone, Debug)]
pub(super) struct CacheRequest {
    /// Time at which the request is sent, different for every request.
    pub(super) at_us: u64,
    /// The last block of its chain.
    pub(super) tip: u32,
    pub(super) session: u32,
}

/// All requests, and the tree of their blocks. Block 0 is the root and not a real block.
#[derive(Clone, Debug, Default)]
pub(super) struct BlockTrace {
    pub(super) block_tokens: u32,
    /// The previous block of each block in its chain, indexed by block number.
    pub(super) parents: Vec<u32>,
    /// The number of blocks before each block in its chain, indexed by block number.
    pub(super) depths: Vec<u32>,
    pub(super) requests: Vec<CacheRequest>,
}

/// Minimum time between two requests, slightly more than a tick of the eviction policy. Traces often record only whole
/// seconds. Without this gap, unrelated requests would share a tick, in which the store evicts the deepest blocks first.
const REQUEST_GAP_US_MIN: u64 = 70_000;

impl BlockTrace {
    /// Merges the sessions of `workload` into one list of requests in order of time. Sessions without a recorded start
    /// begin at intervals of `session_interval`.
    pub(super) fn new(workload: &Workload, session_interval: Duration) -> Self {
        let parents = vec![0; workload.tree.block_count() + 1];
        let mut trace = Self { block_tokens: workload.block_tokens, parents, ..Self::default() };
        let mut next_start = Duration::ZERO;
        for (number, session) in workload.sessions.iter().enumerate() {
            let start = session.start.unwrap_or(next_start);
            next_start += session_interval;

            for request in &session.requests {
                trace.add_parents(workload, request.prompt);
                trace.requests.push(CacheRequest {
                    at_us: (start + request.at).as_micros() as u64,
                    tip: request.prompt.index() as u32,
                    session: number as u32,
                });
            }
        }
        trace.compute_depths();
        trace.sort_requests();
        trace
    }

    /// Copies the parent of each block in the chain that ends at `tip` from the workload's tree into `parents`. The walk
    /// goes backwards, and stops at a block whose parent an earlier request has recorded.
    fn add_parents(&mut self, workload: &Workload, mut tip: ChainTip) {
        while tip != ChainTip::ROOT && self.parents[tip.index()] == 0 {
            let parent = workload.tree.parent(tip);
            self.parents[tip.index()] = parent.index() as u32;
            tip = parent;
        }
    }

    /// Fills `depths`. A parent has a lower number than its children, so one pass suffices.
    fn compute_depths(&mut self) {
        self.depths = vec![0; self.parents.len()];
        for block in 1..self.parents.len() {
            let parent = self.parents[block] as usize;
            if parent != 0 {
                self.depths[block] = self.depths[parent] + 1;
            }
        }
    }

    /// Sorts the requests by time, and delays them where necessary so that they are [`REQUEST_GAP_US_MIN`] apart.
    fn sort_requests(&mut self) {
        self.requests.sort_by_key(|request| request.at_us);

        let mut earliest_us = 0;
        for request in &mut self.requests {
            request.at_us = request.at_us.max(earliest_us);
            earliest_us = request.at_us + REQUEST_GAP_US_MIN;
        }
    }

    /// Returns a coarser trace, in which one block stands for `segment_blocks` consecutive blocks of a chain. The
    /// incomplete segment at the end of a chain is left out, and so is a request without any complete segment.
    pub(super) fn in_segments(&self, segment_blocks: u32) -> Self {
        let mut trace =
            Self { block_tokens: self.block_tokens * segment_blocks, parents: vec![0], ..Self::default() };

        // The last complete segment at or before each block, or 0 if there is none.
        let mut last_segments = vec![0; self.parents.len()];
        for block in 1..self.parents.len() {
            let previous_segment = last_segments[self.parents[block] as usize];
            let completes_segment = (self.depths[block] + 1).is_multiple_of(segment_blocks);
            if completes_segment {
                last_segments[block] = trace.parents.len() as u32;
                trace.parents.push(previous_segment);
            } else {
                last_segments[block] = previous_segment;
            }
        }

        for request in &self.requests {
            let tip = last_segments[request.tip as usize];
            if tip != 0 {
                trace.requests.push(CacheRequest { tip, ..request.clone() });
            }
        }
        trace.compute_depths();
        trace.sort_requests();
        trace
    }

    /// Returns the number of distinct blocks.
    pub(super) fn block_count(&self) -> usize {
        self.parents.len().saturating_sub(1)
    }

    /// Replaces the contents of `chain` with the blocks of a request, from first to last.
    pub(super) fn chain_into(&self, request: &CacheRequest, chain: &mut Vec<u32>) {
        chain.clear();
        let mut block = request.tip;
        while block != 0 {
            chain.push(block);
            block = self.parents[block as usize];
        }
        chain.reverse();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hearth_workload::sessions::agents::{AgentParams, generate};

    #[test]
    fn requests_are_sorted_by_time_and_chains_start_at_the_root() {
        let workload = generate(&AgentParams::default(), 5, 1).unwrap();
        let trace = BlockTrace::new(&workload, Duration::from_secs(60));
        assert_eq!(trace.requests.len(), workload.request_count());
        assert!(trace.requests.windows(2).all(|pair| pair[0].at_us < pair[1].at_us));
        let mut chain = Vec::new();
        for request in &trace.requests {
            trace.chain_into(request, &mut chain);
            assert_eq!(chain.last(), Some(&request.tip));
            assert!((0..).zip(&chain).all(|(depth, block)| trace.depths[*block as usize] == depth));
        }
    }
}
