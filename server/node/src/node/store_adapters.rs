//! Adapters between the block store and the metadata plane. They report the store's blocks to the cluster, apply pins to the
//! store, and look up where else a block is durable. Another adapter passes the store's eviction records to the router.

use std::future::Future;
use std::ops::ControlFlow;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use hearth_cluster::{BlockSource, Cluster, DeltaStatus, PinTarget};
use hearth_pool_service::Pool;
use hearth_proto::router_nodes::EvictionRecord;
use hearth_proto::{BlockDelta, BlockId, RemoteDurability, Tier, router};
use hearth_router_service::EvictionSource;
use hearth_store::{PinError, RemoteReplicas, Store};
use parking_lot::Mutex;

use crate::telemetry::metrics::lookups::miss_reason;

/// Interval at which an idle node checks whether its disks have stalled or recovered.
const DISK_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long changes accumulate after a batch that has emptied the store's queue. Each batch wakes several threads, which takes
/// more CPU time than storing a small block. Reports, pins and the pool see a change this much later.
const CHANGES_INTERVAL: Duration = Duration::from_millis(10);

/// The block store as the source for this node's block reports. Other consumers of the store's changes receive them here too.
pub(crate) struct StoreSource {
    pub(crate) store: Store,
    /// Applies pins to blocks that were added.
    pub(crate) cluster: Cluster,
    /// Replicates blocks that were added, and frees space.
    pub(crate) pool: Arc<Pool>,
    /// Whether the reports leave out the blocks on disk. Engines then store them elsewhere, instead of waiting for them.
    pub(crate) is_disk_unlisted: AtomicBool,
    /// The earliest time for the next change batch.
    pub(crate) next_batch_at: Mutex<Instant>,
}

impl StoreSource {
    fn is_listed(&self, replica: &BlockDelta) -> bool {
        replica.tier != Tier::Nvme || !self.is_disk_unlisted.load(Ordering::Relaxed)
    }

    /// Waits until the store has changes, or its disks have stalled or recovered.
    async fn wait_for_change(&self) {
        let next_batch_at = *self.next_batch_at.lock();
        if next_batch_at > Instant::now() {
            tokio::time::sleep_until(next_batch_at.into()).await;
        }
        while self.store.is_disk_hung() == self.is_disk_unlisted.load(Ordering::Relaxed) {
            if tokio::time::timeout(DISK_CHECK_INTERVAL, self.store.deltas_ready()).await.is_ok() {
                return;
            }
        }
    }
}

impl BlockSource for StoreSource {
    fn for_each_replica(&self, visit: &mut dyn FnMut(BlockDelta) -> ControlFlow<()>) -> ControlFlow<()> {
        self.store.for_each_replica(|replica| {
            if self.is_listed(&replica) { visit(replica) } else { ControlFlow::Continue(()) }
        })
    }

    /// Takes the store's next changes for the block reports. The store hands out each change only once, so this also
    /// passes them to the pool, and has the pins of added blocks applied.
    fn take_deltas(&self, max: usize, out: &mut Vec<BlockDelta>) -> DeltaStatus {
        let is_hung = self.store.is_disk_hung();
        let was_hung = self.is_disk_unlisted.swap(is_hung, Ordering::Relaxed);
        if is_hung != was_hung {
            // The reporter then replaces this node's whole inventory in the directory.
            return DeltaStatus::Overflowed;
        }

        let mut new_deltas = Vec::new();
        let status = self.store.take_deltas(max, &mut new_deltas);
        out.extend(new_deltas.iter().filter(|delta| self.is_listed(delta)));

        self.pool.observe_deltas(&new_deltas);
        let added_ids: Vec<BlockId> =
            new_deltas.iter().filter(|delta| delta.added).map(|delta| delta.id).collect();
        if !added_ids.is_empty() {
            self.cluster.blocks_stored(&added_ids);
        }

        match status {
            hearth_store::DeltaStatus::Complete => {
                *self.next_batch_at.lock() = Instant::now() + CHANGES_INTERVAL;
                DeltaStatus::Complete
            }
            hearth_store::DeltaStatus::More => DeltaStatus::More,
            hearth_store::DeltaStatus::Overflowed => {
                self.pool.record_lost_deltas();
                DeltaStatus::Overflowed
            }
        }
    }

    fn evict_lowest(&self, count: usize) {
        self.pool.evict_for_directory(count);
    }

    fn ready<'a>(&'a self) -> Pin<Box<dyn Future<Output = ()> + Send + 'a>> {
        Box::pin(self.wait_for_change())
    }
}

/// The block store as the target of pins, which the cluster decides.
pub(crate) struct StoreKeeper {
    pub(crate) store: Store,
    pub(crate) pool: Arc<Pool>,
}

impl PinTarget for StoreKeeper {
    fn pinned_blocks(&self) -> Vec<BlockId> {
        self.store.pinned()
    }

    /// Pins a block in the store, or unpins it if `duration` is `None`. A pin that the store refuses is only logged.
    fn pin(&self, id: &BlockId, duration: Option<Duration>, quota_bytes: u64) {
        let Some(duration) = duration else {
            self.store.unpin(id);
            return;
        };
        // An additional copy of a popular block is not pinned, or a pinned prompt would stay on every host.
        if self.pool.popular.is_copy(id) {
            self.store.unpin(id);
            return;
        }
        match self.store.pin(id, duration, quota_bytes) {
            Ok(()) | Err(PinError::NotStored) => {}
            // Other nodes may have space for it. On this node the block is evicted like any other.
            Err(error) => tracing::warn!(block = ?id.key, %error, "cannot pin a block on this node"),
        }
    }

    fn apply_capacity(&self) -> bool {
        let capacity = self.store.apply_capacity();
        if let Err(error) = &capacity {
            tracing::warn!(%error, "--nvme-capacity is not effective yet");
        }
        self.pool.notify_pins_applied();

        let returned = self.store.return_withdrawn_space();
        if let Err(error) = &returned {
            tracing::warn!(%error, "the space beyond --nvme-capacity is not returned yet");
        }
        capacity.is_ok() && returned.is_ok()
    }
}

/// The directory as the store's source for durable replicas on other nodes. Replicas on draining
/// nodes do not count, nor do those on the source of a move.
pub(crate) struct DirectoryCopies {
    pub(crate) cluster: Cluster,
    /// Weak, because the pool owns the store, which owns this adapter.
    pub(crate) pool: Weak<Pool>,
}

impl RemoteReplicas for DirectoryCopies {
    /// Returns whether the directory lists a durable replica of the block on another node. A block that was moved to this
    /// node counts as not durable elsewhere, because the listed replica may be the one that the move's source removes.
    fn remote_durability(&self, id: &BlockId) -> RemoteDurability {
        let listed = self.cluster.remote_durability(id);
        if listed != RemoteDurability::Durable {
            return listed;
        }
        let was_moved_here = self.pool.upgrade().is_some_and(|pool| pool.incoming.was_moved_here(id));
        if was_moved_here { RemoteDurability::NotDurable } else { RemoteDurability::Durable }
    }
}

/// The block store as the router's source of eviction records.
pub(crate) struct StoreEvictions {
    pub(crate) store: Store,
}

impl EvictionSource for StoreEvictions {
    fn eviction_records(&self, blocks: &[BlockId]) -> Vec<EvictionRecord> {
        let evictions = self.store.eviction_records(blocks);
        let records = evictions.iter().map(|eviction| match eviction {
            Some(eviction) => eviction_record(eviction),
            None => EvictionRecord::default(),
        });
        records.collect()
    }
}

/// Converts an eviction record of the store to the wire format.
fn eviction_record(eviction: &hearth_store::EvictionRecord) -> EvictionRecord {
    EvictionRecord {
        reason: miss_reason(eviction.reason).into(),
        tier: router::Tier::from(eviction.tier).into(),
        at_ms: eviction.at_ms,
        detail: eviction.reason.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use hearth_proto::router::MissReason;
    use hearth_proto::{Priority, Tier};
    use hearth_store::EvictionReason;

    use super::*;

    #[test]
    fn every_store_eviction_reason_is_mapped() {
        let priority = Priority::DEFAULT;
        for (store_reason, reason) in [
            (EvictionReason::LowestRank(priority), MissReason::Evicted),
            (EvictionReason::NotWritten(priority), MissReason::Evicted),
            (EvictionReason::Unwritten(priority), MissReason::Evicted),
            (EvictionReason::LongerBlock(priority), MissReason::Evicted),
            (EvictionReason::Moved, MissReason::Evicted),
            (EvictionReason::RetentionExpired, MissReason::Expired),
            (EvictionReason::Corrupt, MissReason::Corrupt),
            (EvictionReason::ExtentFailed, MissReason::Corrupt),
            (EvictionReason::Overwritten, MissReason::StateLost),
            (EvictionReason::Removed, MissReason::Deleted),
        ] {
            let record = eviction_record(&hearth_store::EvictionRecord {
                tier: Tier::Nvme,
                reason: store_reason,
                at_ms: 7,
            });
            assert_eq!(
                (record.reason(), record.tier(), record.at_ms),
                (reason, router::Tier::Nvme, 7),
                "{store_reason}"
            );
        }
    }
}
