//! The plan for a prompt on one worker: which blocks are loaded, and which are computed.
//!
//! The plan assumes that loading finishes before computation starts. An engine that overlaps them is faster than planned. The
//! loaded blocks directly follow the resident ones, and the sources are used in order. The only choice is the *cut*: the
//! first block that is computed.
//!
//! The best cut is where a source's blocks end, or where the resident blocks end. Between two of these points each further
//! block takes the same time to load, and saves `b * B + d * B * B * (k + 1/2)` seconds of computation, for block k with B
//! tokens. Later blocks save more, since attention processes all tokens before them. So if any block from a source is worth
//! loading, the last one is. The number of cuts to compare therefore does not depend on the chain length.

use hearth_proto::Tier;
use smallvec::SmallVec;

use super::LOAD_SOURCES_MAX;
use super::held_prefix::{Origin, WorkerPrefix};
use super::request::Prompt;
use crate::cost::{PrefillCurve, PrefillWork};

/// How one worker processes a prompt: the first blocks are resident, the next ones are loaded, and the rest is computed.
#[derive(Clone, Debug, PartialEq)]
pub struct LoadPlan {
    /// Blocks that are already in GPU memory.
    pub resident_blocks: u32,
    /// Loads after those blocks, in the order of the chain.
    pub loads: SmallVec<[LoadStep; LOAD_SOURCES_MAX]>,
    /// The first block that is computed, counted from zero.
    pub compute_from_block: u32,
    /// Stored blocks that are not loaded because computing them is faster.
    pub not_worth_loading_blocks: u32,
    /// Tokens to compute; at least one.
    pub new_tokens: u32,
    /// Tokens before them, which are not computed.
    pub cached_tokens: u32,
    /// Duration of the loads in seconds.
    pub load_s: f64,
    /// Duration of the computation after that, in seconds.
    pub compute_s: f64,
}

/// Blocks that are loaded from one source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LoadStep {
    /// The tier of the blocks.
    pub tier: Tier,
    /// The location of the blocks.
    pub origin: Origin,
    /// The number of blocks.
    pub blocks: u32,
}

/// The first block to compute, with the durations of loading and computing.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct LoadCut {
    pub(super) block: u32,
    pub(super) load_s: f64,
    pub(super) compute_s: f64,
}

impl LoadPlan {
    /// Returns the fastest plan for a worker with this prefill curve.
    pub fn fastest(prompt: Prompt, prefix: &WorkerPrefix, curve: &PrefillCurve) -> Self {
        Self::at(prompt, prefix, LoadCut::fastest(prompt, prefix, curve))
    }

    /// Returns the number of blocks loaded from all sources.
    pub fn loaded_blocks(&self) -> u32 {
        self.compute_from_block - self.resident_blocks
    }

    /// Returns the plan in which the worker loads the missing blocks before `cut.block`, and computes the prompt from
    /// that block on.
    pub(super) fn at(prompt: Prompt, prefix: &WorkerPrefix, cut: LoadCut) -> Self {
        let useful_blocks = prompt.useful_blocks();
        let resident_blocks = prefix.resident_blocks().min(useful_blocks);

        let mut loads = SmallVec::new();
        let mut loaded_until = resident_blocks;
        for source in prefix.sources() {
            let end = source.prefix_blocks.min(cut.block);
            if end > loaded_until {
                loads.push(LoadStep { tier: source.tier, origin: source.origin, blocks: end - loaded_until });
                loaded_until = end;
            }
        }
        debug_assert_eq!(
            loaded_until, cut.block,
            "a cut is at the end of the resident blocks or of a source"
        );

        let longest_source = prefix.sources().iter().map(|source| source.prefix_blocks).max().unwrap_or(0);
        let loadable_until = longest_source.min(useful_blocks);
        let cached_tokens = prompt.tokens_of(cut.block);
        Self {
            resident_blocks,
            loads,
            compute_from_block: cut.block,
            not_worth_loading_blocks: loadable_until.saturating_sub(cut.block),
            new_tokens: prompt.tokens() - cached_tokens,
            cached_tokens,
            load_s: cut.load_s,
            compute_s: cut.compute_s,
        }
    }
}

impl LoadCut {
    /// Chooses the block at which a worker stops loading and starts computing, so that the total time is shortest. Among
    /// equally fast choices, the one with the fewest loads wins. Only the points where the resident blocks and each source
    /// end are compared; the module documentation explains why that is enough.
    #[inline]
    pub(super) fn fastest(prompt: Prompt, prefix: &WorkerPrefix, curve: &PrefillCurve) -> Self {
        let useful_blocks = prompt.useful_blocks();
        let mut loaded_until = prefix.resident_blocks().min(useful_blocks);
        let mut load_s = 0.0;
        let mut best = Self::new(prompt, curve, loaded_until, load_s);
        for source in prefix.sources() {
            let end = source.prefix_blocks.min(useful_blocks);
            if end <= loaded_until {
                continue;
            }
            let bytes = u64::from(end - loaded_until) * prompt.block_bytes();
            load_s += source.speed.seconds(bytes);
            loaded_until = end;

            let cut = Self::new(prompt, curve, loaded_until, load_s);
            if cut.seconds() < best.seconds() {
                best = cut;
            }
        }
        best
    }

    /// Returns the cut at which the worker computes the prompt from `block` on, with the duration of that computation.
    /// `load_s` is the time to load the missing blocks before `block`.
    #[inline]
    pub(super) fn new(prompt: Prompt, curve: &PrefillCurve, block: u32, load_s: f64) -> Self {
        let cached_tokens = prompt.tokens_of(block);
        let work = PrefillWork::from_tokens(prompt.tokens() - cached_tokens, cached_tokens);
        Self { block, load_s, compute_s: curve.seconds(work) }
    }

    #[inline]
    pub(super) fn seconds(self) -> f64 {
        self.load_s + self.compute_s
    }
}
