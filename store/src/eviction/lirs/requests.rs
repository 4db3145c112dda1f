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
/// That time for a stored block, which needs no computation: one second. A store that has only the later part of a chain
/// would otherwise often take it for the continuation of an earlier request.
pub(super) const USE_GAP_TICKS: u32 = 15;

/// Names a block and the one before it in its chain. Equal blocks have equal names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChainLink {
    /// The name of the block.
    pub block: u64,
    /// The name of the block before it; `None` for the first one.
    pub previous: Option<u64>,
}

impl ChainLink {
    /// Names blocks by tenant and position, for callers that do not know the key of the previous block.
    /// Simultaneous requests of a tenant may then be mistaken for each other.
    pub fn by_position(namespace: u32, depth: u16) -> Self {
        let name =
            |depth| (u64::from(namespace) << 16 | u64::from(depth)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        Self { block: name(depth), previous: depth.checked_sub(1).map(name) }
    }
}

/// The state of a request after one of its blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RequestState {
    pub(super) began_at: Tick,
    /// The decision for this block if it was new.
    pub(super) returns_soon: Option<bool>,
}

/// The last uses. Each takes one word: the start of the request, its duration so far, the decision, and a
/// tag.
pub(super) struct RecentRequests(Box<[AtomicU64]>);

impl Default for RecentRequests {
    fn default() -> Self {
        Self((0..USES).map(|_| AtomicU64::new(0)).collect())
    }
}

impl RecentRequests {
    pub(super) fn record(&self, link: ChainLink, state: RequestState, now: Tick) {
        let (at, tag) = place(link.block);
        let duration = now.0.saturating_sub(state.began_at.0).min(u16::MAX.into());
        let decision = state.returns_soon.map_or(0, |returns_soon| 2 | u64::from(returns_soon));
        let word = u64::from(state.began_at.0) << 32 | u64::from(duration) << 16 | decision << 14 | tag;
        self.0[at].store(word, Ordering::Relaxed);
    }

    /// The state of the request that used the previous block; `None` if a new request begins.
    pub(super) fn state_after(&self, link: ChainLink, gap_ticks: u32, now: Tick) -> Option<RequestState> {
        let (at, tag) = place(link.previous?);
        let word = self.0[at].load(Ordering::Relaxed);
        let (began_at, duration) = ((word >> 32) as u32, (word >> 16) as u16);
        let idle_ticks = now.0.checked_sub(began_at)?.saturating_sub(duration.into());
        let returns_soon = (word >> 15 & 1 == 1).then_some(word >> 14 & 1 == 1);
        (word & 0x3fff == tag && idle_ticks <= gap_ticks)
            .then_some(RequestState { began_at: Tick(began_at), returns_soon })
    }
}

/// The place of a name, and a tag of 14 bits that is never zero.
fn place(name: u64) -> (usize, u64) {
    (name as usize % USES, (name >> 50).max(1))
}
