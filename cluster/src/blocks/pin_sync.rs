//! Pin synchronization from the control state to the local store.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use hearth_proto::BlockId;
use tokio::sync::Notify;

use super::tenancy::pin_quota_bytes;
use crate::environment::spawn_blocking;
use crate::node::ControlState;
use crate::raft::PinChanges;
use crate::state::Control;

/// Time between the first pins and the reduction of the store to its configured size. In this time a node that has
/// started receives the pins that it has missed, whose blocks must survive the reduction.
const CAPACITY_DELAY: Duration = Duration::from_secs(2);
/// Pause before the store tries again to reach its configured size. It is long, because each attempt visits all blocks
/// of the store.
const CAPACITY_RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// Blocks whose pins are sent to the store in one step.
const UPDATES_MAX: usize = 256;

/// The node's store, as the receiver of pins. It ignores blocks that it does not have.
pub trait PinTarget: Send + Sync + 'static {
    /// Returns the blocks that the store keeps because of a pin.
    fn pinned_blocks(&self) -> Vec<BlockId>;

    /// Protects a block from eviction for `duration`, unless its namespace would then pin more than `quota_bytes` in this
    /// store. `None` ends the protection.
    fn pin(&self, id: &BlockId, duration: Option<Duration>, quota_bytes: u64);

    /// Reduces the store to its configured size. Called after the first pins, which must survive that, and again if it
    /// returns false.
    fn apply_capacity(&self) -> bool;
}

/// The arguments for one [`PinTarget::pin`] call.
struct PinUpdate {
    id: BlockId,
    duration: Option<Duration>,
    quota_bytes: u64,
}

/// Sends the pins of the control state to the store.
#[derive(Debug)]
pub(crate) struct PinSync {
    control: Arc<ControlState>,
}

impl PinSync {
    pub(crate) fn new(control: Arc<ControlState>) -> Self {
        Self { control }
    }

    /// Sends all pins to the store, and then every change of them. Once the store has the first pins, this also reduces
    /// the store to its configured size. Never returns.
    pub(crate) async fn run(&self, target: &Arc<dyn PinTarget>) {
        let pins_known = Notify::new();
        tokio::join!(self.sync_pins(target, &pins_known), apply_capacity(target, &pins_known));
    }

    /// Queues the pins of newly stored blocks, so that [`Self::run`] sends them to the store again. The store has ignored
    /// those pins while it lacked the blocks.
    pub(crate) fn blocks_stored(&self, blocks: &[BlockId]) {
        let control = self.control.read();
        let pins = control.tenancy().pins();
        let pinned = blocks.iter().filter(|id| pins.pinned_until(id).is_some()).copied().collect();
        drop(control);
        self.control.events().pin_queue.push(pinned);
    }

    /// Sends each change of the pins to the store, and notifies `pins_known` afterwards. Never returns.
    async fn sync_pins(&self, target: &Arc<dyn PinTarget>, pins_known: &Notify) {
        // A new node has no pins until it has the control state, although its blocks may be pinned.
        self.control.wait_for_partitioning().await;
        loop {
            let blocks = match self.control.events().pin_queue.take().await {
                PinChanges::Blocks(blocks) => blocks,
                PinChanges::All => self.all_pinned_blocks(&**target),
            };
            for chunk in blocks.chunks(UPDATES_MAX) {
                let updates = pin_updates(&self.control.read(), chunk);
                apply_updates(updates, target).await;
            }
            pins_known.notify_one();
        }
    }

    /// Returns the blocks that are pinned in the store or in the cluster, in the order in which they are updated.
    fn all_pinned_blocks(&self, target: &dyn PinTarget) -> Vec<BlockId> {
        let pinned_in_cluster: BTreeSet<BlockId> =
            self.control.read().tenancy().pins().blocks().copied().collect();
        // Blocks that are pinned in the store but no longer in the cluster are released first, which frees quota.
        let mut blocks = target.pinned_blocks();
        blocks.retain(|id| !pinned_in_cluster.contains(id));
        blocks.extend(pinned_in_cluster);
        blocks
    }
}

/// Passes pins to the store, and waits until it has applied them.
async fn apply_updates(updates: Vec<PinUpdate>, target: &Arc<dyn PinTarget>) {
    let target = Arc::clone(target);
    // The store takes locks that puts hold, which must not block an async thread.
    let applied = spawn_blocking(move || {
        for update in &updates {
            target.pin(&update.id, update.duration, update.quota_bytes);
        }
    });
    if let Err(error) = applied.await {
        tracing::error!(%error, "the store did not receive pins");
    }
}

/// Waits until the store has received the pins, and then reduces the store to its configured size. Retries until that
/// succeeds. The pins come first, because the reduction must not evict pinned blocks.
async fn apply_capacity(target: &Arc<dyn PinTarget>, pins_known: &Notify) {
    pins_known.notified().await;
    tokio::time::sleep(CAPACITY_DELAY).await;
    loop {
        let target = Arc::clone(target);
        let is_applied = spawn_blocking(move || target.apply_capacity()).await.unwrap_or(false);
        if is_applied {
            return;
        }
        tokio::time::sleep(CAPACITY_RETRY_INTERVAL).await;
    }
}

/// Returns for each block its remaining pin duration (`None` if it is not pinned) and its namespace's quota. The values come
/// from the current control state, so the order in which changes were queued does not matter.
fn pin_updates(control: &Control, blocks: &[BlockId]) -> Vec<PinUpdate> {
    let now_ms = control.time_ms();
    let pins = control.tenancy().pins();
    let mut updates = Vec::with_capacity(blocks.len());
    for id in blocks {
        let pinned_until_ms = pins.pinned_until(id);
        let duration = pinned_until_ms.map(|until_ms| Duration::from_millis(until_ms.saturating_sub(now_ms)));
        // Pins that were granted before the quota was lowered stay valid (INV-PIN).
        let granted_bytes = pins.usage(id.namespace).bytes;
        let quota_bytes = pin_quota_bytes(control, id.namespace).max(granted_bytes);
        updates.push(PinUpdate { id: *id, duration, quota_bytes });
    }
    updates
}
