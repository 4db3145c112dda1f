//! The eviction policy of the store, run on a model of one tier without bytes.

use std::collections::{HashMap, HashSet};

use hearth_proto::{Priority, Retention};
use hearth_store::model::TierModel;

use super::cache::SimulatedCache;
use super::trace::{BlockTrace, CacheRequest};

pub(super) struct HearthPolicy<'a> {
    trace: &'a BlockTrace,
    tier: TierModel,
    hints: AgentHints,
    /// The last blocks of the latest request of each session.
    latest: HashMap<u32, Vec<u32>>,
    /// The gateway's budget in blocks. All sessions belong to one tenant.
    retained_max: usize,
    /// For each block, the end of its retention in microseconds, and whether a marker pays for it. The end is 0 without one.
    retentions: Vec<(u64, bool)>,
    /// The blocks with a retention, and the number of those that markers pay for.
    retained: (Vec<u32>, usize),
    next_sweep_us: u64,
}

/// The hints of a harness about the blocks of its sessions.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct AgentHints {
    /// Demotes the blocks of a session when it ends, except for the setup that sessions share.
    pub(super) demotes_ended: bool,
    /// Retains that setup and each conversation, as the gateway does for requests with tools.
    pub(super) retains_unmarked: bool,
    /// Retains each prompt for five minutes, as the markers `cache_control` of Claude Code request.
    pub(super) retains_marked: bool,
    /// Demotes the blocks of a request that the next one of its session lacks.
    pub(super) demotes_replaced: bool,
}

/// Blocks of a request that engines compare with the next one.
const REMEMBERED_BLOCKS: usize = 2_048;
/// Default duration of a marker in Anthropic's API.
const MARKED_MS: u64 = 300_000;
/// The gateway's durations for instructions and for conversations with tools.
const SETUP_MS: u64 = 600_000;
const TOOL_CALL_MS: u64 = 45_000;
/// The gateway's default budget, in percent of the capacity.
const RETAINED_PERCENT: usize = 5;
/// Interval at which expired retentions leave the budget.
const SWEEP_US: u64 = 5_000_000;
/// Priority of retained blocks. That of others is 35.
const RETAINED: u8 = 90;

impl<'a> HearthPolicy<'a> {
    pub(super) fn new(trace: &'a BlockTrace, capacity: usize, hints: AgentHints) -> Self {
        Self {
            trace,
            tier: TierModel::new(u32::try_from(capacity).expect("a trace has fewer than 2^32 blocks")),
            hints,
            latest: HashMap::new(),
            retained_max: capacity * RETAINED_PERCENT / 100,
            retentions: vec![(0, false); trace.parents.len()],
            retained: (Vec::new(), 0),
            next_sweep_us: 0,
        }
    }

    /// Retains blocks by the rules of the gateway's budget: all or none, and marked ones whatever the others use.
    fn retain(&mut self, blocks: &[u32], duration_ms: u64, is_marked: bool, now_us: u64) {
        let (retentions, (retained, marked)) = (&mut self.retentions, &mut self.retained);
        if now_us >= self.next_sweep_us {
            for block in
                retained.extract_if(.., |block| retentions[*block as usize].0 <= now_us).collect::<Vec<_>>()
            {
                *marked -= usize::from(std::mem::take(&mut retentions[block as usize]).1);
            }
            self.next_sweep_us = now_us + SWEEP_US;
        }
        let until_us = now_us + 1_000 * duration_ms;
        let is_paid =
            |(end_us, by_marker): (u64, bool)| end_us > 0 && (!is_marked || by_marker || end_us >= until_us);
        let free = self.retained_max.saturating_sub(if is_marked { *marked } else { retained.len() });
        if blocks.iter().filter(|block| !is_paid(retentions[**block as usize])).nth(free).is_some() {
            return;
        }
        let priority = Priority::new(RETAINED).expect("90 is between 0 and 100");
        for block in blocks {
            let entry = &mut retentions[*block as usize];
            retained.extend((entry.0 == 0).then_some(*block));
            let becomes_marked = is_marked && !is_paid(*entry);
            *marked += usize::from(becomes_marked);
            *entry = (entry.0.max(until_us), entry.1 || becomes_marked);
            let duration_ms = Some((entry.0 - now_us).div_ceil(1_000));
            self.tier.retain(*block, Retention { priority, duration_ms }, now_us);
        }
    }
}

impl SimulatedCache for HearthPolicy<'_> {
    fn holds(&self, block: u32) -> bool {
        self.tier.contains(block)
    }

    fn serve(&mut self, request: &CacheRequest, chain: &[u32]) {
        let setup = (request.setup_blocks as usize).min(chain.len());
        for block in chain {
            if self.tier.contains(*block) {
                self.tier.used(*block, request.at_us);
            } else {
                let depth = self.trace.depths[*block as usize];
                self.tier.insert(*block, depth, Retention::default(), request.at_us);
            }
        }
        for (is_on, blocks, duration_ms, is_marked) in [
            (self.hints.retains_marked, &chain[..setup], MARKED_MS, true),
            (self.hints.retains_marked, chain, MARKED_MS, true),
            (self.hints.retains_unmarked, &chain[..setup], SETUP_MS, false),
            (self.hints.retains_unmarked, chain, TOOL_CALL_MS, false),
        ] {
            if is_on {
                self.retain(blocks, duration_ms, is_marked, request.at_us);
            }
        }
        if self.hints.demotes_replaced {
            let latest = chain[chain.len().saturating_sub(REMEMBERED_BLOCKS)..].to_vec();
            let present: HashSet<u32> = chain.iter().copied().collect();
            let replaced = self.latest.insert(request.session, latest).unwrap_or_default();
            replaced
                .iter()
                .filter(|block| !present.contains(block))
                .for_each(|block| self.tier.demote(*block));
        }
        if self.hints.demotes_ended && request.is_last {
            chain[setup..].iter().for_each(|block| self.tier.demote(*block));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy::cache::hit_percent;

    #[test]
    fn the_cache_never_exceeds_its_capacity() {
        // A root with 40 chains of 10 blocks, requested in turn.
        let parent_of = |block: u32| match block {
            0 | 1 => 0,
            _ if block % 10 == 2 => 1,
            _ => block - 1,
        };
        let tips: Vec<u32> = (0..400).map(|turn| 11 + 10 * ((turn * 7) % 40)).collect();
        let trace = BlockTrace::from_chains((0..=401).map(parent_of).collect(), &tips);
        for demotes_ended in [false, true] {
            let mut cache =
                HearthPolicy::new(&trace, 100, AgentHints { demotes_ended, ..AgentHints::default() });
            let mut chain = Vec::new();
            for request in &trace.requests {
                trace.chain_into(request, &mut chain);
                cache.serve(request, &chain);
                assert!(cache.tier.len() <= 100);
            }
        }
        assert!(hit_percent(&trace, &mut HearthPolicy::new(&trace, 401, AgentHints::default())) > 85.0);
    }
}
