//! The eviction policy of the store, run on a model of one tier without bytes.

use std::collections::{HashMap, HashSet};

use hearth_proto::{Priority, Retention};
use hearth_store::model::TierModel;

use super::cache::SimulatedCache;
use super::trace::{BlockTrace, CacheRequest};

/// One tier of the store, with the hints that the gateway and the engines send to it.
///
/// The gateway retains blocks only within a *budget*, which is a share of the capacity. A *marker* is a `cache_control`
/// field with which a request asks for a retention. The *setup* is the start of a prompt that sessions share: tool
/// definitions and system prompt.
pub(super) struct HearthPolicy<'a> {
    trace: &'a BlockTrace,
    tier: TierModel,
    hints: AgentHints,
    /// The last blocks of the latest request of each session.
    latest_blocks: HashMap<u32, Vec<u32>>,
    /// The gateway's budget in blocks. All sessions belong to one tenant.
    retained_blocks_max: usize,
    /// The entry of each block in the budget, indexed by block number.
    budget_entries: Vec<BudgetEntry>,
    /// The blocks that count against the budget.
    retained_blocks: Vec<u32>,
    /// Number of the retained blocks that count against the budget of markers.
    marked_blocks: usize,
    next_sweep_us: u64,
}

/// The retention of one block, as the gateway's budget counts it.
#[derive(Clone, Copy, Default)]
struct BudgetEntry {
    /// The end of the retention, or 0 without one.
    end_us: u64,
    /// Whether the block counts against the budget of markers.
    is_marked: bool,
}

/// The reason for a retention.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RetentionCause {
    /// A marker in the request asks for it.
    Marked,
    /// The gateway retains the blocks by default.
    Unmarked,
}

/// The hints of a harness about the blocks of its sessions.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct AgentHints {
    /// Demotes the blocks of a session when it ends, except for the setup that sessions share.
    pub(super) demotes_ended: bool,
    /// Retains the shared setup, as the gateway does.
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
/// The gateway's retention of instructions.
const SETUP_MS: u64 = 600_000;
/// The gateway's default budget, in percent of the capacity.
const RETAINED_PERCENT: usize = 5;
/// Interval at which expired retentions leave the budget.
const SWEEP_US: u64 = 5_000_000;
/// Priority of retained blocks. That of others is 35.
const RETAINED_PRIORITY: u8 = 90;

impl<'a> HearthPolicy<'a> {
    pub(super) fn new(trace: &'a BlockTrace, capacity: usize, hints: AgentHints) -> Self {
        Self {
            trace,
            tier: TierModel::new(u32::try_from(capacity).expect("a trace has fewer than 2^32 blocks")),
            hints,
            latest_blocks: HashMap::new(),
            retained_blocks_max: capacity * RETAINED_PERCENT / 100,
            budget_entries: vec![BudgetEntry::default(); trace.parents.len()],
            retained_blocks: Vec::new(),
            marked_blocks: 0,
            next_sweep_us: 0,
        }
    }

    /// Gives all `blocks` the priority of retained blocks for at least `duration_ms`, and counts them against the
    /// gateway's budget. If they do not all fit into the budget, none of them is retained.
    fn retain(&mut self, blocks: &[u32], duration_ms: u64, cause: RetentionCause, now_us: u64) {
        if now_us >= self.next_sweep_us {
            self.release_expired(now_us);
            self.next_sweep_us = now_us + SWEEP_US;
        }
        let end_us = now_us + 1_000 * duration_ms;
        if !self.fits_into_budget(blocks, cause, end_us) {
            return;
        }

        let priority = Priority::new(RETAINED_PRIORITY).expect("90 is between 0 and 100");
        for &block in blocks {
            let entry = &mut self.budget_entries[block as usize];
            if entry.end_us == 0 {
                self.retained_blocks.push(block);
            }
            if cause == RetentionCause::Marked && entry.needs_budget(cause, end_us) {
                entry.is_marked = true;
                self.marked_blocks += 1;
            }
            entry.end_us = entry.end_us.max(end_us);

            let remaining_ms = (entry.end_us - now_us).div_ceil(1_000);
            self.tier.retain(block, Retention { priority, duration_ms: Some(remaining_ms) }, now_us);
        }
    }

    /// Frees the budget of the blocks whose retention has ended by `now_us`.
    fn release_expired(&mut self, now_us: u64) {
        for block in std::mem::take(&mut self.retained_blocks) {
            let entry = &mut self.budget_entries[block as usize];
            if entry.end_us > now_us {
                self.retained_blocks.push(block);
                continue;
            }
            if entry.is_marked {
                self.marked_blocks -= 1;
            }
            *entry = BudgetEntry::default();
        }
    }

    /// Returns whether the budget has enough free blocks to retain `blocks` until `end_us`. For a retention that a marker
    /// asks for, only the blocks of other markers count as used. For any other retention, all retained blocks do.
    fn fits_into_budget(&self, blocks: &[u32], cause: RetentionCause, end_us: u64) -> bool {
        let used_blocks = match cause {
            RetentionCause::Marked => self.marked_blocks,
            RetentionCause::Unmarked => self.retained_blocks.len(),
        };
        let free_blocks = self.retained_blocks_max.saturating_sub(used_blocks);
        let needed_blocks = blocks
            .iter()
            .filter(|block| self.budget_entries[**block as usize].needs_budget(cause, end_us))
            .count();
        needed_blocks <= free_blocks
    }

    /// Demotes the blocks of the session's previous request that are not in its new `chain`, so that they are evicted
    /// early. Remembers the last [`REMEMBERED_BLOCKS`] blocks of `chain` for the next call.
    fn demote_replaced(&mut self, session: u32, chain: &[u32]) {
        let remembered = &chain[chain.len().saturating_sub(REMEMBERED_BLOCKS)..];
        let Some(previous_blocks) = self.latest_blocks.insert(session, remembered.to_vec()) else { return };
        let current_blocks: HashSet<u32> = chain.iter().copied().collect();
        for block in previous_blocks {
            if !current_blocks.contains(&block) {
                self.tier.demote(block);
            }
        }
    }
}

impl BudgetEntry {
    /// Returns whether a retention of this block until `end_us` uses up one more block of the budget. That is so if the
    /// block is not retained yet, or if a marker extends a retention that no marker has been counted for.
    fn needs_budget(self, cause: RetentionCause, end_us: u64) -> bool {
        if self.end_us == 0 {
            return true;
        }
        match cause {
            RetentionCause::Marked => !self.is_marked && self.end_us < end_us,
            RetentionCause::Unmarked => false,
        }
    }
}

impl SimulatedCache for HearthPolicy<'_> {
    fn holds(&self, block: u32) -> bool {
        self.tier.contains(block)
    }

    fn serve(&mut self, request: &CacheRequest, chain: &[u32]) {
        let now_us = request.at_us;
        for &block in chain {
            if self.tier.contains(block) {
                self.tier.used(block, now_us);
            } else {
                let depth = self.trace.depths[block as usize];
                self.tier.insert(block, depth, Retention::default(), now_us);
            }
        }

        let setup_blocks = (request.setup_blocks as usize).min(chain.len());
        let (setup, conversation) = chain.split_at(setup_blocks);
        if self.hints.retains_marked {
            self.retain(setup, MARKED_MS, RetentionCause::Marked, now_us);
            self.retain(chain, MARKED_MS, RetentionCause::Marked, now_us);
        }
        if self.hints.retains_unmarked {
            self.retain(setup, SETUP_MS, RetentionCause::Unmarked, now_us);
        }

        if self.hints.demotes_replaced {
            self.demote_replaced(request.session, chain);
        }
        if self.hints.demotes_ended && request.is_last {
            for &block in conversation {
                self.tier.demote(block);
            }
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
