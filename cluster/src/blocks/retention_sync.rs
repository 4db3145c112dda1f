//! Sends pins and retentions to this node's store.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use hearth_proto::{BlockId, NamespaceId, Retention, v1};
use tokio::sync::Notify;

use super::tenancy::retention_from_wire;
use crate::environment::spawn_blocking;
use crate::node::ControlState;
use crate::raft::{Group, RetentionChanges};
use crate::roles::{DirectoryNode, Role, Roles};
use crate::state::{Control, State};

/// Time in which a node that has started receives the pins that it has missed.
const CAPACITY_DELAY: Duration = Duration::from_secs(2);
/// Pause before the store tries again to reach its configured size. It is long, because each attempt visits all blocks
/// of the store.
const CAPACITY_RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// Blocks whose pins or retentions are sent to the store in one step.
const UPDATES_MAX: usize = 256;

/// The node's store, as the receiver of pins and retentions. It ignores blocks that it does not have.
pub trait RetentionTarget: Send + Sync + 'static {
    /// Returns the blocks that the store keeps because of a pin.
    fn pinned_blocks(&self) -> Vec<BlockId>;

    /// Protects a block from eviction for `duration`, unless its namespace would then pin more than `quota_bytes` in this
    /// store. `None` ends the protection.
    fn pin(&self, id: &BlockId, duration: Option<Duration>, quota_bytes: u64);

    /// Changes the retention of a block.
    fn set_retention(&self, id: &BlockId, retention: Retention);

    /// Reduces the store to its configured size. Called after the first pins, which must survive that, and again if it
    /// returns false.
    fn apply_capacity(&self) -> bool;
}

enum RetentionUpdate {
    Pin { id: BlockId, duration: Option<Duration>, quota_bytes: u64 },
    SetRetention(BlockId, Retention),
}

/// Sends the pins of the control state and the retentions of the directory to the store.
#[derive(Debug)]
pub(crate) struct RetentionSync {
    control: Arc<ControlState>,
    roles: Arc<Roles>,
}

impl RetentionSync {
    pub(crate) fn new(control: Arc<ControlState>, roles: Arc<Roles>) -> Self {
        Self { control, roles }
    }

    /// Sends all pins and retentions, then every change. Never returns.
    pub(crate) async fn run(&self, target: &Arc<dyn RetentionTarget>) {
        let pins_known = Notify::new();
        tokio::join!(
            self.sync_pins(target, &pins_known),
            self.roles.while_directory_runs(|node| self.sync_directory(node, target)),
            self.sync_relayed(target),
            apply_capacity(target, &pins_known)
        );
    }

    /// Queues the pins and retentions of new blocks. A storage node receives the retentions from its directory node, once
    /// it has reported the blocks.
    pub(crate) fn blocks_stored(&self, blocks: &[BlockId]) {
        let control = self.control.read();
        let pins = control.tenancy().pins();
        let pinned = blocks.iter().filter(|id| pins.pinned_until(id).is_some()).copied().collect();
        drop(control);
        self.control.events().retention_queue.push(pinned);
        let Role::Directory(node) = self.roles.current() else { return };
        for group in &node.groups().groups {
            let retained = retentions_of(group, blocks).into_iter().map(|(id, _)| id).collect();
            group.apply_events().retention_queue.push(retained);
        }
    }

    async fn sync_pins(&self, target: &Arc<dyn RetentionTarget>, pins_known: &Notify) {
        // A new node has no pins until it has the control state, although its blocks may be pinned.
        self.control.wait_for_partitioning().await;
        loop {
            let blocks = match self.control.events().retention_queue.take().await {
                RetentionChanges::Blocks(blocks) => blocks,
                RetentionChanges::All => {
                    let current: BTreeSet<BlockId> =
                        self.control.read().tenancy().pins().blocks().copied().collect();
                    // Blocks that are pinned in the store but no longer in the cluster are released first, which frees
                    // quota.
                    let mut blocks = target.pinned_blocks();
                    blocks.retain(|id| !current.contains(id));
                    blocks.extend(current);
                    blocks
                }
            };
            for chunk in blocks.chunks(UPDATES_MAX) {
                let updates = pin_updates(&self.control.read(), chunk);
                apply_updates(updates, target).await;
            }
            pins_known.notify_one();
        }
    }

    async fn sync_directory(&self, node: Arc<DirectoryNode>, target: &Arc<dyn RetentionTarget>) {
        join_all(node.groups().groups.iter().map(|group| self.sync_group(&node, group, target))).await;
    }

    async fn sync_group(&self, node: &DirectoryNode, group: &Group, target: &Arc<dyn RetentionTarget>) {
        loop {
            let blocks = match group.apply_events().retention_queue.take().await {
                RetentionChanges::Blocks(blocks) => blocks,
                RetentionChanges::All => retained_blocks(group),
            };
            // A former directory node may still have a copy, whose retentions are outdated.
            if self.control.is_storage_node() {
                continue;
            }
            for chunk in blocks.chunks(UPDATES_MAX) {
                node.relay().queue_retentions(group, chunk);
                let retentions = retentions_of(group, chunk).into_iter();
                let updates =
                    retentions.map(|(id, retention)| RetentionUpdate::SetRetention(id, retention)).collect();
                apply_updates(updates, target).await;
            }
        }
    }

    async fn sync_relayed(&self, target: &Arc<dyn RetentionTarget>) {
        while let Some(retentions) = self.roles.storage_node().next_retentions().await {
            apply_updates(retentions.iter().filter_map(relayed_update).collect(), target).await;
        }
    }
}

async fn apply_updates(updates: Vec<RetentionUpdate>, target: &Arc<dyn RetentionTarget>) {
    let target = Arc::clone(target);
    // The store takes locks that puts hold, which must not block an async thread.
    let applied = spawn_blocking(move || {
        for update in &updates {
            update.apply(&*target);
        }
    });
    if let Err(error) = applied.await {
        tracing::error!(%error, "the store did not receive pins and retentions");
    }
}

async fn apply_capacity(target: &Arc<dyn RetentionTarget>, pins_known: &Notify) {
    pins_known.notified().await;
    tokio::time::sleep(CAPACITY_DELAY).await;
    loop {
        let target = Arc::clone(target);
        if spawn_blocking(move || target.apply_capacity()).await.is_ok_and(|is_applied| is_applied) {
            return;
        }
        tokio::time::sleep(CAPACITY_RETRY_INTERVAL).await;
    }
}

impl RetentionUpdate {
    fn apply(&self, target: &dyn RetentionTarget) {
        match self {
            Self::Pin { id, duration, quota_bytes } => target.pin(id, *duration, *quota_bytes),
            Self::SetRetention(id, retention) => target.set_retention(id, *retention),
        }
    }
}

/// The current pins of these blocks. They are read now, so the order in which changes were queued does not matter.
fn pin_updates(control: &Control, blocks: &[BlockId]) -> Vec<RetentionUpdate> {
    let now_ms = control.time_ms();
    let pins = control.tenancy().pins();
    let mut updates = Vec::with_capacity(blocks.len());
    for id in blocks {
        let duration =
            pins.pinned_until(id).map(|until_ms| Duration::from_millis(until_ms.saturating_sub(now_ms)));
        let quota_bytes =
            control.tenancy().namespaces().find(id.namespace).map_or(0, |spec| spec.pin_quota_bytes);
        // Pins that were granted before the quota was lowered stay valid (INV-PIN).
        let quota_bytes = quota_bytes.max(pins.usage(id.namespace).bytes);
        updates.push(RetentionUpdate::Pin { id: *id, duration, quota_bytes });
    }
    updates
}

/// Every block with a retention in a directory group, in the order of their ids.
fn retained_blocks(group: &Group) -> Vec<BlockId> {
    let mut blocks: Vec<BlockId> = match &group.replicated().state {
        State::Directory(directory) => directory.expiring().retentions().blocks().copied().collect(),
        State::Control(_) => Vec::new(),
    };
    blocks.sort_unstable();
    blocks
}

/// The current retentions of those blocks that have one in a directory group.
fn retentions_of(group: &Group, blocks: &[BlockId]) -> Vec<(BlockId, Retention)> {
    let replicated = group.replicated();
    let now_ms = replicated.state.time_ms();
    let State::Directory(directory) = &replicated.state else { return Vec::new() };
    let retentions = directory.expiring().retentions();
    blocks.iter().filter_map(|id| Some((*id, retentions.find(id, now_ms)?))).collect()
}

/// Reads a retention that a directory node has sent. Returns `None` if it is malformed.
fn relayed_update(set: &v1::SetRetention) -> Option<RetentionUpdate> {
    let id = BlockId { namespace: NamespaceId(set.namespace_id), key: set.keys[..].try_into().ok()? };
    Some(RetentionUpdate::SetRetention(id, retention_from_wire(set.priority, set.duration_ms)?))
}
