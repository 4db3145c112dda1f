//! Incoming copies from other nodes, and their admission.
//!
//! A copy's frame carries its purpose and eviction rank, so admission needs no prior agreement with the sender.

use std::sync::Arc;

use futures::future::join_all;
use hearth_proto::frame::BlockStatus;
use hearth_proto::limits::SECTOR_BYTES;
use hearth_proto::{AckLevel, BlockId, CopyPurpose, v1};

use crate::context::NodeContext;
use crate::copies::fetch::Fetches;
use crate::copies::popular::PopularCopies;
use crate::host::Host;
use crate::policy::is_outranked;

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

/// The receiving side of transfers.
pub struct IncomingCopies<H> {
    node: Arc<NodeContext<H>>,
    popular: Arc<PopularCopies<H>>,
    fetches: Arc<Fetches<H>>,
}

impl<H: Host> IncomingCopies<H> {
    pub(crate) fn new(
        node: Arc<NodeContext<H>>,
        popular: Arc<PopularCopies<H>>,
        fetches: Arc<Fetches<H>>,
    ) -> Self {
        Self { node, popular, fetches }
    }

    /// Decides whether this node accepts a copy. A pinned block is always accepted, and so is a block that is already stored
    /// here. Call this before memory is reserved for the copy, because the reservation may evict blocks.
    ///
    /// # Errors
    /// [`BlockStatus::Outranked`] if the node is full of more valuable blocks. [`BlockStatus::Full`] if it is over its write
    /// budget, or accepts no moves for this namespace. The sender chooses another node.
    pub fn admit(&self, copy: &IncomingCopy) -> Result<(), BlockStatus> {
        if copy.is_pinned || self.is_stored(copy) {
            return Ok(());
        }
        self.check_space(copy)
    }

    /// Runs `put`, which stores an admitted copy with its eviction rank, and returns its result. A new block is recorded as a
    /// copy that has just arrived, so that this node does not immediately replicate it or move it again.
    ///
    /// # Errors
    /// The error that `put` returns.
    pub async fn store<T, E>(
        &self,
        copy: &IncomingCopy,
        put: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        if self.is_stored(copy) {
            // The put only updates the rank of the stored block, so there is no arrival to record.
            return put.await;
        }

        // The arrival is recorded before the put, because the store reports the new block before the put returns. The block
        // would otherwise be mistaken for a client's block.
        if copy.purpose == CopyPurpose::Popular {
            self.popular.record_copy(copy.id, self.fetches.is_in_flight(&copy.id));
        }
        self.node.arrivals.lock().insert(copy.id, copy.purpose, copy.charged_bytes());

        if copy.purpose == CopyPurpose::Move {
            self.node.with_member(|member, _, now| member.record_arrival(copy.payload_len.into(), now));
        }

        let result = put.await;
        if result.is_err() {
            self.node.arrivals.lock().remove(&copy.id);
        } else if copy.ack == AckLevel::Durable {
            // The copy is on disk now, and leaves the memory to the blocks that engines read here.
            self.node.store.evict_from_arena(&copy.id);
        } else if copy.purpose == CopyPurpose::Popular {
            self.fetches.record_arrival(&copy.id).await;
        }
        result
    }

    /// Records that a client puts a block here. If it has just arrived, its sender can no longer withdraw it (INV-ACK).
    pub fn record_client_put(&self, id: &BlockId) {
        self.node.arrivals.lock().claim(id);
    }

    /// Removes copies that their sender has withdrawn, because the original was removed or has changed. A block stays if
    /// a client has put it here since the copy arrived (INV-ACK).
    pub async fn remove_withdrawn(&self, ids: &[BlockId]) {
        let unclaimed = ids.iter().filter(|id| !self.node.arrivals.lock().is_claimed(id));
        join_all(unclaimed.map(|id| self.node.store.remove(id))).await;
    }

    /// Whether a block has just been moved here. The directory may then still list it on its source.
    pub fn was_moved_here(&self, id: &BlockId) -> bool {
        self.node.was_moved_here(id)
    }

    /// Whether this node already has the block as durably as the sender requires: on disk, or in memory if that is
    /// enough.
    fn is_stored(&self, copy: &IncomingCopy) -> bool {
        let here = self.node.store.contains(&copy.id);
        here.nvme || (here.host && copy.ack == AckLevel::Host)
    }

    /// Accepts a copy if it fits into the free space, or else if it is not less valuable than the block that it evicts.
    /// The errors are those of [`admit`](Self::admit).
    fn check_space(&self, copy: &IncomingCopy) -> Result<(), BlockStatus> {
        let tier = self.node.store.last_tier();
        // The rest of the write budget is reserved for this node's own clients, and for drains.
        if tier.is_over_budget && copy.ack == AckLevel::Durable && copy.purpose != CopyPurpose::Drain {
            return Err(BlockStatus::Full);
        }

        // The space that a copy may use without a comparison of ranks depends on its purpose.
        let free_bytes = match copy.purpose {
            // The sender would wait for a disk that does not keep up.
            CopyPurpose::Prefetch if tier.is_behind && copy.ack == AckLevel::Durable => {
                return Err(BlockStatus::Full);
            }
            // An engine needs these blocks here.
            CopyPurpose::Prefetch | CopyPurpose::Popular => return Ok(()),
            CopyPurpose::Drain | CopyPurpose::Replica => tier.free_bytes,
            CopyPurpose::Move => {
                if tier.is_behind || self.node.accepting_node().is_none() || self.exceeds_quota(copy) {
                    return Err(BlockStatus::Full);
                }
                self.node.with_member(|member, space, now| member.offered_bytes(space, now))
            }
        };
        if free_bytes > u64::from(copy.payload_len) && !self.node.is_directory_full() {
            return Ok(());
        }

        let rank = self.node.pool_rank(copy.id.namespace, copy.rank);
        match self.node.recent_lowest_rank() {
            Some(victim) if is_outranked(&rank, &victim) => Err(BlockStatus::Outranked),
            _ => Ok(()),
        }
    }

    /// Whether a copy would take its namespace beyond its quota on this node, and so displace blocks of that namespace.
    fn exceeds_quota(&self, copy: &IncomingCopy) -> bool {
        let Some(quota_bytes) = self.node.quotas.lock().get(&copy.id.namespace).copied() else {
            return false;
        };
        let used_bytes = self.node.store.namespace_space(copy.id.namespace).used_bytes;
        used_bytes + copy.charged_bytes() > quota_bytes
    }
}

impl IncomingCopy {
    /// The bytes that the copy counts for its namespace's quota: at least one sector.
    fn charged_bytes(&self) -> u64 {
        u64::from(self.payload_len).max(SECTOR_BYTES as u64)
    }
}
