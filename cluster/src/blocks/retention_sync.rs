//! Sends pins and retentions to this node's store.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use hearth_proto::{BlockId, GroupId, Retention};
use tokio::sync::Notify;

use crate::environment::spawn_blocking;
use crate::node::LocalNode;
use crate::raft::{Group, RetentionChanges};
use crate::state::State;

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

impl LocalNode {
    pub(crate) async fn sync_retention(&self, target: Arc<dyn RetentionTarget>) {
        let pins_known = Notify::new();
        let groups = self.all_groups().map(|group| sync_group_retention(group, &target, &pins_known));
        let capacity = apply_capacity(&target, &pins_known);
        futures::future::join(futures::future::join_all(groups), capacity).await;
    }

    pub(crate) fn blocks_stored(&self, blocks: &[BlockId]) {
        let groups = self.directory_groups();
        for group in self.all_groups() {
            let is_of =
                |id: &&BlockId| group.id() == GroupId::CONTROL || group.id() == groups.group_of(&id.key);
            let known: Vec<BlockId> = {
                let replicated = group.replicated();
                let known = blocks.iter().filter(is_of).filter(|id| has_retention(&replicated.state, id));
                known.copied().collect()
            };
            group.apply_events().retention_queue.push(known);
        }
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

async fn sync_group_retention(group: &Group, target: &Arc<dyn RetentionTarget>, pins_known: &Notify) {
    loop {
        let blocks = match group.apply_events().retention_queue.take().await {
            RetentionChanges::Blocks(blocks) => blocks,
            RetentionChanges::All => {
                let current = blocks_with_retention(group);
                // Blocks that are pinned in the store but no longer in the cluster are released first, which frees quota.
                let mut blocks =
                    if group.id() == GroupId::CONTROL { target.pinned_blocks() } else { Vec::new() };
                blocks.retain(|id| !current.contains(id));
                blocks.extend(current);
                blocks
            }
        };
        for chunk in blocks.chunks(UPDATES_MAX) {
            let updates = pending_updates(group, chunk);
            let target = Arc::clone(target);
            // The store takes locks that puts hold, which must not block an async thread.
            let applied = spawn_blocking(move || updates.iter().for_each(|update| update.apply(&*target)));
            if let Err(error) = applied.await {
                tracing::error!(%error, "the store did not receive pins and retentions");
            }
        }
        if group.id() == GroupId::CONTROL {
            pins_known.notify_one();
        }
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

/// Every block with a pin or a retention in this group.
fn blocks_with_retention(group: &Group) -> BTreeSet<BlockId> {
    let replicated = group.replicated();
    match &replicated.state {
        State::Control(control) => control.tenancy().pins().blocks().copied().collect(),
        State::Directory(directory) => directory.expiring().retentions().blocks().copied().collect(),
    }
}

fn has_retention(state: &State, id: &BlockId) -> bool {
    match state {
        State::Control(control) => control.tenancy().pins().pinned_until(id).is_some(),
        State::Directory(directory) => directory.expiring().retentions().find(id, state.time_ms()).is_some(),
    }
}

/// The current pins or retentions of these blocks. They are read now, so the order in which changes were queued does
/// not matter.
fn pending_updates(group: &Group, blocks: &[BlockId]) -> Vec<RetentionUpdate> {
    let replicated = group.replicated();
    let now_ms = replicated.state.time_ms();
    let update = |id: &BlockId| match &replicated.state {
        State::Control(control) => {
            let (pins, spec) = (control.tenancy().pins(), control.tenancy().namespaces().find(id.namespace));
            let duration =
                pins.pinned_until(id).map(|until_ms| Duration::from_millis(until_ms.saturating_sub(now_ms)));
            // Pins that were granted before the quota was lowered stay valid (INV-PIN).
            let quota_bytes = spec.map_or(0, |spec| spec.pin_quota_bytes).max(pins.usage(id.namespace).bytes);
            Some(RetentionUpdate::Pin { id: *id, duration, quota_bytes })
        }
        State::Directory(directory) => directory
            .expiring()
            .retentions()
            .find(id, now_ms)
            .map(|retention| RetentionUpdate::SetRetention(*id, retention)),
    };
    blocks.iter().filter_map(update).collect()
}
