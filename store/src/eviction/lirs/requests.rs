//! The request to which a use belongs.
//!
//! Blocks of a chain arrive one by one, and a prompt takes seconds to compute. A block belongs to the request
//! that used the block before it a moment ago.

use std::sync::atomic::{AtomicU64, Ordering};

use super::Tick;

/// Number of remembered uses, 8 bytes each.
const USES: usize = 1 << 14;
/// Maximum time between a put and the block before it in one request, in ticks: 10 seconds, in which an engine computes
/// thousands of tokens.
pub(super) const PUT_GAP_TICKS: u32 = 153;
/// Maximum time between the use of a stored block and the block before it in one request, in ticks: one second, because
/// a stored block needs no computation. With a longer time, a store that has only the later part of a chain would often
/// take that part for the continuation of an earlier request.
pub(super) const USE_GAP_TICKS: u32 = 15;

// A remembered use is one word. From the lowest bit on, it has a tag of the block's name (14 bits), the prediction (2),
// the duration of the request so far (16), and the start of the request (32).
const TAG_BITS: u32 = 14;
const PREDICTION_SHIFT: u32 = TAG_BITS;
const DURATION_SHIFT: u32 = 16;
const BEGAN_AT_SHIFT: u32 = 32;

/// Names a block and the one before it in its chain. Equal blocks have equal names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChainLink {
    /// The name of the block.
    pub block: u64,
    /// The name of the block before it; `None` for the first one.
    pub previous: Option<u64>,
}

impl ChainLink {
    /// Returns the link of the block at `depth` of a chain, with names that consist only of namespace and depth. This
    /// serves callers that do not know the key of the previous block. Simultaneous requests of one namespace may then be
    /// mistaken for each other.
    pub fn by_position(namespace: u32, depth: u16) -> Self {
        let previous = depth.checked_sub(1).map(|previous_depth| name_by_position(namespace, previous_depth));
        Self { block: name_by_position(namespace, depth), previous }
    }
}

/// Hashes a namespace and a position in a chain to the name of a block. The multiplication spreads both over all bits,
/// because the lowest bits of a name select its word in [`RecentRequests`] and the highest bits are its tag.
fn name_by_position(namespace: u32, depth: u16) -> u64 {
    let position = u64::from(namespace) << 16 | u64::from(depth);
    position.wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

/// When the new blocks of a request are expected to be used again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReusePrediction {
    /// Sooner than the oldest protected block.
    Soon = 1,
    /// Later than the oldest protected block, or never.
    Late = 2,
}

/// The state of a request after one of its blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RequestState {
    pub(super) began_at: Tick,
    /// `None` if the block was stored already.
    pub(super) prediction: Option<ReusePrediction>,
}

/// The last uses of blocks. A use replaces the earlier one with the same index.
pub(super) struct RecentRequests {
    uses: Box<[AtomicU64]>,
}

impl Default for RecentRequests {
    fn default() -> Self {
        Self { uses: (0..USES).map(|_| AtomicU64::new(0)).collect() }
    }
}

impl RecentRequests {
    /// Remembers the state of the request that has used a block, for the next block of its chain.
    pub(super) fn record(&self, link: ChainLink, state: RequestState, now: Tick) {
        let duration_ticks = now.0.saturating_sub(state.began_at.0).min(u16::MAX.into());
        let prediction_bits = state.prediction.map_or(0, |prediction| prediction as u64);
        let word = u64::from(state.began_at.0) << BEGAN_AT_SHIFT
            | u64::from(duration_ticks) << DURATION_SHIFT
            | prediction_bits << PREDICTION_SHIFT
            | tag_of(link.block);
        self.uses[index_of(link.block)].store(word, Ordering::Relaxed);
    }

    /// Returns the state of the request that has used the previous block of the chain. Returns `None` if no such use is
    /// remembered from the last `gap_ticks`, which means that this block begins a new request.
    pub(super) fn state_after(&self, link: ChainLink, gap_ticks: u32, now: Tick) -> Option<RequestState> {
        let previous = link.previous?;
        let word = self.uses[index_of(previous)].load(Ordering::Relaxed);
        let tag = word & ((1 << TAG_BITS) - 1);
        if tag != tag_of(previous) {
            return None;
        }

        let began_at = Tick((word >> BEGAN_AT_SHIFT) as u32);
        let duration_ticks = (word >> DURATION_SHIFT) as u16;
        let age_ticks = now.0.checked_sub(began_at.0)?;
        let idle_ticks = age_ticks.saturating_sub(duration_ticks.into());
        if idle_ticks > gap_ticks {
            return None;
        }

        let prediction = match (word >> PREDICTION_SHIFT) & 0b11 {
            0 => None,
            1 => Some(ReusePrediction::Soon),
            _ => Some(ReusePrediction::Late),
        };
        Some(RequestState { began_at, prediction })
    }
}

/// The index of the word that remembers the use of a block.
fn index_of(name: u64) -> usize {
    name as usize % USES
}

/// Returns the highest bits of a block's name, which distinguish the blocks that share a word of [`RecentRequests`]. The
/// result is never zero, so an unused word matches no block.
fn tag_of(name: u64) -> u64 {
    (name >> (u64::BITS - TAG_BITS)).max(1)
}
