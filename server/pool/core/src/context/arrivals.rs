//! The copies that have just arrived from other nodes.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use hearth_proto::{BlockId, CopyPurpose, NamespaceId};
use rustc_hash::FxHashMap;
use tokio::time::Instant;

/// Time for which an arrival is remembered. By then, the source of a move has released its copy or has given up.
pub(crate) const ARRIVAL_LIFETIME: Duration = Duration::from_secs(10);
/// Time after an arrival for which the coordinator may still count a moved block on its source. The source first
/// waits for the directory, and then for its next report.
pub(crate) const STALE_REPORT_TIME: Duration = Duration::from_secs(4);
const _: () = assert!(
    STALE_REPORT_TIME.as_millis() <= ARRIVAL_LIFETIME.as_millis(),
    "only remembered arrivals count as recently moved"
);
/// Number of remembered arrivals. With more, the oldest ones are forgotten early.
const ARRIVALS_MAX: usize = 262_144;

/// The recent arrivals on a node.
#[derive(Default)]
pub(crate) struct Arrivals {
    /// The latest arrival of each block.
    by_id: FxHashMap<BlockId, Arrival>,
    /// All arrivals, the oldest first. An entry is outdated if `by_id` has another time for its block, or none.
    order: VecDeque<(Instant, BlockId)>,
}

#[derive(Clone, Copy)]
struct Arrival {
    at: Instant,
    purpose: CopyPurpose,
    /// The bytes that the block counts for its namespace's quota.
    charged_bytes: u64,
    /// Whether a client has put the block here since.
    is_claimed: bool,
}

impl Arrivals {
    /// Returns why another node has copied a block here; `None` unless a copy has arrived within [`ARRIVAL_LIFETIME`].
    pub(crate) fn purpose_of(&self, id: &BlockId) -> Option<CopyPurpose> {
        let arrival = self.by_id.get(id)?;
        if arrival.at.elapsed() >= ARRIVAL_LIFETIME {
            return None;
        }
        Some(arrival.purpose)
    }

    /// Returns, for each namespace, the bytes that other nodes have moved here within [`STALE_REPORT_TIME`]. The latest
    /// reports of those nodes may still include these bytes, and the coordinator must not count them twice.
    pub(crate) fn recently_moved_bytes(&self) -> BTreeMap<NamespaceId, u64> {
        let now = Instant::now();
        let mut sums = BTreeMap::new();
        for (at, id) in self.order.iter().rev() {
            if now >= *at + STALE_REPORT_TIME {
                break;
            }
            // An entry in `order` counts only if it is its block's latest arrival.
            if let Some(arrival) = self.by_id.get(id)
                && arrival.at == *at
                && arrival.purpose == CopyPurpose::Move
            {
                *sums.entry(id.namespace).or_default() += arrival.charged_bytes;
            }
        }
        sums
    }

    /// Records that a client has put a block whose copy has just arrived. The client relies on this node for the block, so
    /// the copy's sender can no longer withdraw it. Does nothing for other blocks.
    pub(crate) fn claim(&mut self, id: &BlockId) {
        if let Some(arrival) = self.by_id.get_mut(id) {
            arrival.is_claimed = true;
        }
    }

    /// Whether a client has put the block here since its copy arrived, so that the copy must not be withdrawn.
    pub(crate) fn is_claimed(&self, id: &BlockId) -> bool {
        self.by_id.get(id).is_some_and(|arrival| arrival.is_claimed)
    }

    pub(crate) fn remove(&mut self, id: &BlockId) {
        self.by_id.remove(id);
    }

    /// Records that a block copy has just arrived, replacing any earlier arrival for that block. `charged_bytes` is the
    /// amount charged to the namespace quota.
    pub(crate) fn insert(&mut self, id: BlockId, purpose: CopyPurpose, charged_bytes: u64) {
        let now = Instant::now();
        self.forget_old(now);
        self.by_id.insert(id, Arrival { at: now, purpose, charged_bytes, is_claimed: false });
        self.order.push_back((now, id));
    }

    /// Removes the arrivals that have expired, and further ones until there is space for a new one.
    fn forget_old(&mut self, now: Instant) {
        while let Some((at, id)) = self.order.front().copied()
            && (now >= at + ARRIVAL_LIFETIME || self.order.len() >= ARRIVALS_MAX)
        {
            self.order.pop_front();
            // The block may have arrived again since.
            if self.by_id.get(&id).is_some_and(|arrival| arrival.at == at) {
                self.by_id.remove(&id);
            }
        }
    }
}
