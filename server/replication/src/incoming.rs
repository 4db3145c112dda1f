//! Copies that other nodes send: whether this node accepts them, and which have just arrived.
//!
//! The frame of a copy has its purpose and its rank, so the decision needs no earlier agreement with the sender.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use hearth_pool::is_outranked;
use hearth_proto::frame::BlockStatus;
use hearth_proto::limits::SECTOR_BYTES;
use hearth_proto::{AckLevel, BlockId, CopyPurpose, NamespaceId, v1};
use rustc_hash::FxHashMap;
use tokio::time::Instant;

use crate::host::Host;
use crate::node::PoolNode;

/// Time for which an arrival is remembered. By then, the source of a move has released its copy or has given up.
const ARRIVAL_LIFETIME: Duration = Duration::from_secs(10);
/// Time after an arrival for which the coordinator may still count a moved block on its source.
const STALE_REPORT_TIME: Duration = Duration::from_secs(4);
/// Number of remembered arrivals. With more, the oldest ones are forgotten early.
const ARRIVALS_MAX: usize = 262_144;

/// A copy that another node sends.
#[derive(Clone, Copy, Debug)]
pub struct IncomingCopy {
    /// The block.
    pub id: BlockId,
    /// Length of its payload in bytes.
    pub payload_len: u32,
    /// Why it is sent.
    pub purpose: CopyPurpose,
    /// Its rank on the sender.
    pub rank: v1::BlockRank,
    /// Whether it is pinned on the sender.
    pub is_pinned: bool,
    /// What the sender waits for.
    pub ack: AckLevel,
}

/// The copies that have just arrived.
#[derive(Default)]
pub(crate) struct Arrivals {
    by_id: FxHashMap<BlockId, Arrival>,
    order: VecDeque<(Instant, BlockId)>,
}

#[derive(Clone, Copy)]
struct Arrival {
    at: Instant,
    purpose: CopyPurpose,
    charged_bytes: u64,
}

impl<H: Host> PoolNode<H> {
    /// Decides whether the store takes a copy. If so, the caller puts it with its rank, and then calls
    /// [`PoolNode::finish_copy`].
    ///
    /// # Errors
    /// [`BlockStatus::Outranked`] if the node is full of more valuable blocks. [`BlockStatus::Full`] if it is beyond its
    /// write budget, or takes no moves of this namespace. The sender chooses another node.
    pub fn admit_copy(&self, copy: &IncomingCopy) -> Result<(), BlockStatus> {
        let here = self.store.contains(&copy.id);
        if here.nvme || here.host && copy.ack == AckLevel::Host {
            // Only the rank changes.
            return Ok(());
        }
        if !copy.is_pinned {
            self.check_space(copy)?;
        }
        if copy.purpose == CopyPurpose::Popular {
            self.popular.record_copy(copy.id);
        }
        self.arrivals.lock().insert(copy);
        Ok(())
    }

    /// Ends the put of an admitted copy.
    pub fn finish_copy(&self, copy: &IncomingCopy, is_stored: bool) {
        if !is_stored {
            self.arrivals.lock().by_id.remove(&copy.id);
        } else if copy.ack == AckLevel::Durable {
            // The arena is reserved for blocks that engines read here.
            self.store.evict_from_arena(&copy.id);
        }
    }

    /// Removes copies that their sender has withdrawn.
    pub async fn remove_withdrawn(&self, ids: &[BlockId]) {
        futures::future::join_all(ids.iter().map(|id| self.store.remove(id))).await;
    }

    /// Whether a block has just been moved here. The directory may then still list it on its source.
    pub fn was_moved_here(&self, id: &BlockId) -> bool {
        self.arrivals.lock().purpose_of(id) == Some(CopyPurpose::Move)
    }

    fn check_space(&self, copy: &IncomingCopy) -> Result<(), BlockStatus> {
        let tier = self.store.last_tier();
        if tier.is_over_budget && copy.ack == AckLevel::Durable && copy.purpose != CopyPurpose::Drain {
            return Err(BlockStatus::Full);
        }
        let free_bytes = match copy.purpose {
            // An engine needs these blocks here.
            CopyPurpose::Prefetch | CopyPurpose::Popular => return Ok(()),
            CopyPurpose::Drain | CopyPurpose::Replica => tier.free_bytes,
            CopyPurpose::Move => {
                if self.accepting_node().is_none() || self.exceeds_quota(copy) {
                    return Err(BlockStatus::Full);
                }
                self.with_member(|member, space, now| member.offered_bytes(space, now))
            }
        };
        if free_bytes > u64::from(copy.payload_len) && !self.is_directory_full() {
            return Ok(());
        }
        match self.lowest_rank() {
            Some(victim) if is_outranked(&copy.rank, &victim) => Err(BlockStatus::Outranked),
            _ => Ok(()),
        }
    }

    /// Whether a copy would displace blocks of its own namespace.
    fn exceeds_quota(&self, copy: &IncomingCopy) -> bool {
        let Some(quota_bytes) = self.quotas.lock().get(&copy.id.namespace).copied() else { return false };
        self.store.namespace_space(copy.id.namespace).used_bytes + copy.charged_bytes() > quota_bytes
    }
}

impl IncomingCopy {
    fn charged_bytes(&self) -> u64 {
        u64::from(self.payload_len).max(SECTOR_BYTES as u64)
    }
}

impl Arrivals {
    /// Why a block has just arrived; `None` if no copy of it has.
    pub(crate) fn purpose_of(&self, id: &BlockId) -> Option<CopyPurpose> {
        let arrival = self.by_id.get(id)?;
        (arrival.at.elapsed() < ARRIVAL_LIFETIME).then_some(arrival.purpose)
    }

    /// The bytes of each namespace that the latest reports of other nodes may still include.
    pub(crate) fn recently_moved_bytes(&self) -> BTreeMap<NamespaceId, u64> {
        let now = Instant::now();
        let mut sums = BTreeMap::new();
        for (at, id) in self.order.iter().rev().take_while(|(at, _)| now < *at + STALE_REPORT_TIME) {
            if let Some(arrival) = self.by_id.get(id)
                && arrival.at == *at
                && arrival.purpose == CopyPurpose::Move
            {
                *sums.entry(id.namespace).or_default() += arrival.charged_bytes;
            }
        }
        sums
    }

    fn insert(&mut self, copy: &IncomingCopy) {
        let now = Instant::now();
        while let Some((at, id)) = self.order.front().copied()
            && (now >= at + ARRIVAL_LIFETIME || self.order.len() >= ARRIVALS_MAX)
        {
            self.order.pop_front();
            // The block may have arrived again since.
            if self.by_id.get(&id).is_some_and(|arrival| arrival.at == at) {
                self.by_id.remove(&id);
            }
        }
        self.by_id
            .insert(copy.id, Arrival { at: now, purpose: copy.purpose, charged_bytes: copy.charged_bytes() });
        self.order.push_back((now, copy.id));
    }
}
