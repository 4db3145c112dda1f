//! Sends pins, retentions and the limits of namespaces to this node's store.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use hearth_proto::{BlockId, GroupId, NamespaceId, NodeId, Retention, v1};
use tokio::sync::Notify;

use crate::environment::spawn_blocking;
use crate::node::LocalNode;
use crate::raft::{Group, RetentionChanges};
use crate::state::{Control, State};

/// Interval at which the limits of namespaces are compared with those that the store has.
const LIMITS_INTERVAL: Duration = Duration::from_secs(2);
/// Replaces [`LIMITS_INTERVAL`] while the store cannot apply the limits in full. It is long, because each attempt
/// visits all blocks of the store.
const LIMITS_RETRY_INTERVAL: Duration = Duration::from_secs(30);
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

    /// Replaces the limits of all namespaces. Called after the first pins, after changes, and again if it returns false.
    fn set_limits(&self, limits: &BTreeMap<NamespaceId, NamespaceShare>) -> bool;
}

/// This node's part of the quota and the floor of a namespace, in proportion to its part of the cluster's capacity.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NamespaceShare {
    /// Maximum of stored bytes; `None` is unlimited.
    pub quota_bytes: Option<u64>,
    /// Stored bytes that other namespaces cannot displace.
    pub floor_bytes: u64,
}

enum RetentionUpdate {
    Pin { id: BlockId, duration: Option<Duration>, quota_bytes: u64 },
    SetRetention(BlockId, Retention),
}

impl LocalNode {
    pub(crate) async fn sync_retention(&self, target: Arc<dyn RetentionTarget>) {
        let pins_known = Notify::new();
        let groups = self.all_groups().map(|group| sync_group_retention(group, &target, &pins_known));
        let limits = self.sync_limits(&target, &pins_known);
        futures::future::join(futures::future::join_all(groups), limits).await;
    }

    async fn sync_limits(&self, target: &Arc<dyn RetentionTarget>, pins_known: &Notify) {
        pins_known.notified().await;
        let (mut known, mut interval) = (None, LIMITS_INTERVAL);
        loop {
            tokio::time::sleep(interval).await;
            let limits =
                self.read_local_control(|control| namespace_shares(control, self.node_id())).flatten();
            let Some(limits) = limits.filter(|limits| known.as_ref() != Some(limits)) else { continue };
            let (target, changed) = (Arc::clone(target), limits.clone());
            match spawn_blocking(move || target.set_limits(&changed)).await {
                Ok(true) => (known, interval) = (Some(limits), LIMITS_INTERVAL),
                Ok(false) => (known, interval) = (None, LIMITS_RETRY_INTERVAL),
                Err(error) => tracing::error!(%error, "the store did not receive the limits of namespaces"),
            }
        }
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

/// The shares of a node in the limits of all namespaces that have any. `None` before the node has registered its capacity.
fn namespace_shares(control: &Control, node: NodeId) -> Option<BTreeMap<NamespaceId, NamespaceShare>> {
    let is_member = |record: &&v1::NodeRecord| record.state() != v1::NodeState::Removed;
    // A store applies the limits to its slowest tier, so the capacity of that tier determines its share.
    let capacity = |record: &v1::NodeRecord| match record.nvme_capacity_bytes {
        0 => u128::from(record.host_capacity_bytes),
        nvme => u128::from(nvme),
    };
    let own = control.node(node).map(capacity).filter(|own| *own > 0)?;
    let total: u128 = control.nodes().filter(is_member).map(capacity).sum();
    let share = |bytes: u64| (u128::from(bytes) * own / total.max(own)) as u64;
    let limited =
        control.tenancy().namespaces().all().filter(|spec| spec.quota_bytes.max(spec.floor_bytes) > 0);
    let shares = limited.map(|spec| {
        let quota_bytes = (spec.quota_bytes > 0).then(|| share(spec.quota_bytes));
        let shares = NamespaceShare { quota_bytes, floor_bytes: share(spec.floor_bytes) };
        (NamespaceId(spec.namespace_id), shares)
    });
    Some(shares.collect())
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
