//! Releases the copies that a draining node has handed off.
//!
//! A full cluster evicts blocks constantly. If a draining node kept its copies, each such eviction would leave it with the
//! last copy again, and the drain would never finish while clients write.

use std::time::Duration;

use hearth_proto::BlockId;
use hearth_proto::v1::RankSource;
use tokio::time::Instant;

use super::Repairs;
use crate::host::Host;
use crate::policy::ReleaseReason;
use crate::transfer::{LISTING_GRACE, OutgoingEvictionRank};

/// Time for all nodes to learn about a drain. Until then, another node may release its copy because this node has one.
const DRAIN_NOTICE: Duration = Duration::from_secs(5);

impl<H: Host> Repairs<H> {
    /// Records when this node started draining, and clears that time when the drain ends. Blocks are released only
    /// [`DRAIN_NOTICE`] after that time.
    pub(super) fn observe_drain(&self) {
        let mut draining_since = self.draining_since.lock();
        if !self.node.plan().is_draining {
            *draining_since = None;
        } else if draining_since.is_none() {
            *draining_since = Some(Instant::now());
        }
    }

    /// On a draining node, releases the blocks among `ids` that have enough replicas on other nodes. These replicas first
    /// receive the rank that the block has here. Does nothing until all nodes can know of the drain.
    pub(super) async fn release_drained(&self, ids: &[BlockId]) {
        // Until the store has received its pins, it does not know which blocks are pinned, so nothing is released.
        if ids.is_empty() || !self.is_drain_known() || !self.node.has_pins() {
            return;
        }
        let Some(listed) = self.node.host.find_replicas(ids).await else { return };

        let own_id = self.node.host.node_id();
        let mut drained = Vec::new();
        let mut ranks = Vec::new();
        for (id, replicas) in ids.iter().zip(&listed) {
            let Some(block) = self.node.store.ranked(id) else { continue };
            if !self.node.may_release(&block, replicas, ReleaseReason::Drained) {
                continue;
            }
            drained.push((block, replicas));
            for replica in replicas.iter().filter(|replica| replica.node != own_id) {
                ranks.push(OutgoingEvictionRank { target: replica.node, id: block.id, rank: block.rank });
            }
        }
        if drained.is_empty() {
            return;
        }

        // Lookups on other nodes must find the other replicas before the copy here disappears.
        tokio::time::sleep(LISTING_GRACE).await;
        // The other copies may not know about the last use here. The responses also confirm that these copies still exist.
        let unconfirmed = self.transfers.send_ranks(RankSource::Copy, ranks).await;
        for (block, replicas) in &drained {
            // Meanwhile, the drain may have been cancelled, or the copy here may have become durable.
            let may_release =
                self.is_drain_known() && self.node.may_release(block, replicas, ReleaseReason::Drained);
            if may_release && !unconfirmed.contains(&block.id) {
                self.node.store.release_moved(block);
            }
        }
    }

    /// Whether this node has been draining for so long that all nodes know of it.
    fn is_drain_known(&self) -> bool {
        self.draining_since.lock().is_some_and(|since| since.elapsed() >= DRAIN_NOTICE)
    }
}
