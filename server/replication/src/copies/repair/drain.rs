//! The release of the copies that a draining node has passed on.
//!
//! A full cluster evicts blocks all the time. If a draining node kept its copies, each such eviction would leave it with
//! the last one again, and the drain would not end while clients write.

use hearth_cluster::assignment::NodeReplica;
use hearth_pool::ReleaseReason;
use hearth_proto::BlockId;
use hearth_proto::v1::RankSource;
use hearth_store::RankedBlock;

use super::Repairs;
use crate::host::Host;
use crate::transfer::LISTING_GRACE;

impl<H: Host> Repairs<H> {
    /// Releases those of some blocks that have their replicas on other nodes, if this node is draining.
    pub(super) async fn release_drained(&self, ids: &[BlockId]) {
        // Until the store has its pins, a pinned block looks like any other.
        if ids.is_empty() || !self.node.plan().is_draining || !self.node.has_pins() {
            return;
        }
        let Some(listed) = self.node.host.find_replicas(ids).await else { return };
        let own = self.node.host.node_id();
        let mut drained = Vec::new();
        let mut ranks = Vec::new();
        for (id, replicas) in ids.iter().zip(&listed) {
            let Some(block) = self.node.store.ranked(id) else { continue };
            if !self.is_drained(&block, replicas) {
                continue;
            }
            drained.push(block);
            for replica in replicas.iter().filter(|replica| replica.node != own) {
                ranks.push((replica.node, block.id, block.rank));
            }
        }
        if drained.is_empty() {
            return;
        }
        tokio::time::sleep(LISTING_GRACE).await;
        // The other copies may not know of the last use here. The answers also confirm that these copies still exist.
        let unconfirmed = self.transfers.send_ranks(RankSource::Copy, ranks).await;
        for block in &drained {
            if !unconfirmed.contains(&block.id) && self.node.plan().is_draining {
                self.node.store.release_moved(block);
            }
        }
    }

    fn is_drained(&self, block: &RankedBlock, replicas: &[NodeReplica]) -> bool {
        self.node.plan().find_shortage(&block.id, replicas).is_none()
            && self.node.may_release(block, replicas, ReleaseReason::Drained)
    }
}
