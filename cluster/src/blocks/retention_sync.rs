//! Sends pins and retentions to this node's store.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use hearth_proto::{BlockId, GroupId, NamespaceId, Priority, Retention, v1};
use parking_lot::RwLockReadGuard;
use tokio::sync::Notify;

use crate::environment::spawn_blocking;
use crate::node::LocalNode;
use crate::raft::{Group, ReplicatedState, RetentionChanges};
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
        let directories = async {
            let set = self.group_set.wait().await;
            let groups =
                set.groups.iter().map(|group| self.sync_group_retention(group, &target, &pins_known));
            futures::future::join_all(groups).await;
        };
        let control = async {
            // A new node has no pins yet, although its blocks may be pinned.
            let mut changed = self.control.apply_events().changed.subscribe();
            while self.read_local_control(|control| control.cluster_id()).flatten().is_none() {
                changed.changed().await.ok();
            }
            self.sync_group_retention(&self.control, &target, &pins_known).await;
        };
        tokio::join!(
            control,
            directories,
            self.sync_relayed_retention(&target),
            apply_capacity(&target, &pins_known)
        );
    }

    /// A storage node receives the retentions of new blocks from its directory node, once it has reported them.
    pub(crate) fn blocks_stored(&self, blocks: &[BlockId]) {
        for group in
            std::iter::once(&self.control).chain(self.local_directory().iter().flat_map(|set| &set.groups))
        {
            let known: Vec<BlockId> = {
                let replicated = self.state_of(group);
                blocks.iter().filter(|id| has_retention(&replicated.state, id)).copied().collect()
            };
            group.apply_events().retention_queue.push(known);
        }
    }

    fn state_of<'a>(&'a self, group: &'a Group) -> RwLockReadGuard<'a, ReplicatedState> {
        if group.id() == GroupId::CONTROL { self.control_state() } else { group.replicated() }
    }

    async fn sync_relayed_retention(&self, target: &Arc<dyn RetentionTarget>) {
        let mut relayed = self.relay.retentions.lock().await;
        while let Some(retentions) = relayed.recv().await {
            let update = |set: &v1::SetRetention| {
                let id =
                    BlockId { namespace: NamespaceId(set.namespace_id), key: set.keys[..].try_into().ok()? };
                let priority = Priority::new(u8::try_from(set.priority).ok()?).ok()?;
                let duration_ms = Some(set.duration_ms).filter(|duration_ms| *duration_ms > 0);
                Some(RetentionUpdate::SetRetention(id, Retention { priority, duration_ms }))
            };
            apply_updates(retentions.iter().filter_map(update).collect(), target).await;
        }
    }

    async fn sync_group_retention(
        &self,
        group: &Group,
        target: &Arc<dyn RetentionTarget>,
        pins_known: &Notify,
    ) {
        let is_control = group.id() == GroupId::CONTROL;
        loop {
            let blocks = match group.apply_events().retention_queue.take().await {
                RetentionChanges::Blocks(blocks) => blocks,
                RetentionChanges::All => {
                    let current = blocks_with_retention(&self.state_of(group));
                    // Blocks that are pinned in the store but no longer in the cluster are released first, which frees
                    // quota.
                    let mut blocks = if is_control { target.pinned_blocks() } else { Vec::new() };
                    blocks.retain(|id| !current.contains(id));
                    blocks.extend(current);
                    blocks
                }
            };
            // A former directory node may still have a copy, whose retentions are outdated.
            if !is_control && self.is_storage_node() {
                continue;
            }
            for chunk in blocks.chunks(UPDATES_MAX) {
                if !is_control {
                    self.relay_retentions(group, chunk);
                }
                let updates = pending_updates(&self.state_of(group), chunk);
                apply_updates(updates, target).await;
            }
            if is_control {
                pins_known.notify_one();
            }
        }
    }
}

async fn apply_updates(updates: Vec<RetentionUpdate>, target: &Arc<dyn RetentionTarget>) {
    let target = Arc::clone(target);
    // The store takes locks that puts hold, which must not block an async thread.
    let applied = spawn_blocking(move || updates.iter().for_each(|update| update.apply(&*target)));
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

/// Every block with a pin or a retention in this group.
fn blocks_with_retention(replicated: &ReplicatedState) -> BTreeSet<BlockId> {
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
fn pending_updates(replicated: &ReplicatedState, blocks: &[BlockId]) -> Vec<RetentionUpdate> {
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
