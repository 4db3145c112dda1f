//! The blocks that a node must erase, according to its local control state.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use hearth_proto::{BlockId, GroupId, NamespaceId, NodeId, v1};
use parking_lot::Mutex;

use super::EpochlessLayouts;
use crate::config::ClusterConfig;
use crate::node::{ControlState, Leaders, NodeParts};
use crate::state::PurgeEpochs;

/// Largest number of unerased nodes that a response names. An autoscaler can leave thousands behind (INV-BOUND).
const NAMED_NODES_MAX: usize = 64;

/// Some of the cluster's purges, with everything that selects their blocks.
#[derive(Clone, Debug, Default)]
pub struct PurgePlan {
    /// The purges, oldest first.
    pub purges: Vec<v1::Purge>,
    /// The layouts whose blocks the purge of a served model erases although they have no epoch.
    pub epochless: Arc<EpochlessLayouts>,
    /// The ids of the namespaces that exist.
    namespace_ids: BTreeSet<u32>,
    /// The highest id that a namespace has ever had.
    last_namespace_id: u32,
    epochs: BTreeMap<NamespaceId, Arc<PurgeEpochs>>,
}

impl PurgePlan {
    /// Returns the index in `purges` of the latest purge that erases this block; `None` if no purge erases it.
    pub fn position_of(&self, id: &BlockId) -> Option<usize> {
        self.purges.iter().rposition(|purge| self.selects(purge, id))
    }

    /// Whether a purge erases a block. A model purge erases all revoked blocks in its namespace.
    fn selects(&self, purge: &v1::Purge, id: &BlockId) -> bool {
        if let Some(model) = &purge.model {
            let is_revoked = self.epochs.get(&id.namespace).is_some_and(|epochs| epochs.revokes(&id.key));
            return (is_revoked && model.namespace_id == id.namespace.0) || self.epochless.selects(model, id);
        }
        if purge.is_for_deleted_namespaces() {
            return self.is_namespace_deleted(id);
        }
        id.key.tag().starts_with(&purge.tag)
    }

    /// Whether a block's namespace existed and was deleted. Namespace ids are assigned in ascending order and never reused,
    /// so an id above the last assigned one belongs to a namespace that is newer than this plan.
    pub fn is_namespace_deleted(&self, id: &BlockId) -> bool {
        let was_created = (1..=self.last_namespace_id).contains(&id.namespace.0);
        was_created && !self.namespace_ids.contains(&id.namespace.0)
    }
}

/// The purges of the cluster, and how far this node's store has executed them.
#[derive(Debug)]
pub(crate) struct Purges {
    config: Arc<ClusterConfig>,
    control: Arc<ControlState>,
    leaders: Arc<Leaders>,
    /// The last purge whose blocks have left this node's store.
    removed_purge_id: AtomicU64,
    epochless: Mutex<Arc<EpochlessLayouts>>,
}

impl Purges {
    pub(crate) fn new(parts: &NodeParts) -> Self {
        Self {
            config: parts.config.clone(),
            control: parts.control.clone(),
            leaders: parts.leaders.clone(),
            removed_purge_id: AtomicU64::new(0),
            epochless: Mutex::default(),
        }
    }

    /// Returns the purges whose id is greater than `after_id`, together with the list of namespaces that they need to
    /// select blocks. Returns `None` if there is no such purge.
    pub(crate) fn plan(&self, after_id: u64) -> Option<PurgePlan> {
        let control = self.control.read();
        let first_position = control.purges().partition_point(|purge| purge.id <= after_id);
        let purges = &control.purges()[first_position..];
        if purges.is_empty() {
            return None;
        }
        Some(PurgePlan {
            purges: purges.to_vec(),
            epochless: Arc::clone(&self.epochless.lock()),
            namespace_ids: control.tenancy().namespaces().all().map(|spec| spec.namespace_id).collect(),
            last_namespace_id: control.cluster_record().map_or(0, |cluster| cluster.last_namespace_id),
            epochs: control.epochs().all(),
        })
    }

    /// Adds the registered layouts without an epoch to `known`, and uses the result for all later plans.
    pub(crate) fn extend_epochless(&self, mut known: EpochlessLayouts) -> Arc<EpochlessLayouts> {
        for record in self.control.read().layouts().all() {
            known.add(record);
        }
        let layouts = Arc::new(known);
        *self.epochless.lock() = Arc::clone(&layouts);
        layouts
    }

    pub(crate) fn epochs(&self, namespace: NamespaceId) -> Arc<PurgeEpochs> {
        self.control.read().epochs().find(namespace).cloned().unwrap_or_default()
    }

    pub(crate) fn is_revoked(&self, id: &BlockId) -> bool {
        self.control.read().epochs().find(id.namespace).is_some_and(|epochs| epochs.revokes(&id.key))
    }

    /// Whether the control state has the registration of this process, which follows all earlier purges in the log.
    pub(crate) fn has_caught_up(&self) -> bool {
        let own_boot_id = &self.config.boot_id[..];
        self.control.read().node(self.config.node_id).is_some_and(|own| own.boot_id == own_boot_id)
    }

    /// Records that the blocks of all purges up to this one have left this node's store.
    pub(crate) fn record_removal(&self, purge_id: u64) {
        self.removed_purge_id.store(purge_id, Ordering::Relaxed);
    }

    /// Whether this node may send a block to another node, without bringing back a purged block. It may not if a purge of
    /// the block is pending here, or if the node knows no control leader and may therefore have missed a purge.
    pub(crate) fn may_copy(&self, id: &BlockId) -> bool {
        // With a leader, the control state is some seconds old at most. Receivers refuse the blocks of a newer purge.
        self.leaders.has_leader(GroupId::CONTROL) && !self.awaits_removal(id)
    }

    /// Whether a purge selects a block, and this node's store has not executed that purge yet.
    pub(crate) fn awaits_removal(&self, id: &BlockId) -> bool {
        let removed_purge_id = self.removed_purge_id.load(Ordering::Relaxed);
        let Some(plan) = self.plan(removed_purge_id) else { return false };
        plan.position_of(id).is_some()
    }

    /// All purges, the members that have not finished them, and the unerased nodes, or only `unerased_node` of those.
    pub(crate) fn list(&self, unerased_node: Option<NodeId>) -> v1::ListPurgesResponse {
        let control = self.control.read();
        let purges = control.purges().to_vec();
        let last_id = purges.last().map_or(0, |last| last.id);
        let pending = control.nodes_before_purge(last_id).filter(|node| !node.is_replaced);

        let is_selected = |node: &&v1::NodeRecord| unerased_node.is_none_or(|id| id.0 == node.node_id);
        let unerased = control.unerased_nodes().filter(is_selected).collect();
        let describe = |record: &v1::NodeRecord| control.describe_nodes([record]).pop();
        v1::ListPurgesResponse {
            purges,
            pending_nodes: control.describe_nodes(pending),
            unerased_nodes: Some(list_unerased(unerased, describe)),
        }
    }
}

/// Names the unerased nodes that have missed the most purges, and counts the others. If any node has missed a purge, a
/// named one has therefore missed it too.
fn list_unerased(
    mut records: Vec<&v1::NodeRecord>,
    describe: impl Fn(&v1::NodeRecord) -> Option<v1::Node>,
) -> v1::UnerasedNodes {
    records.sort_by_key(|record| record.purge_id);
    let mut named = Vec::new();
    for record in records.iter().take(NAMED_NODES_MAX) {
        named.push(v1::UnerasedNode {
            node: describe(record),
            purge_id: record.purge_id,
            is_expired: record.is_expired,
        });
    }
    v1::UnerasedNodes { unnamed_count: (records.len() - named.len()) as u64, named }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unerased_nodes_beyond_the_bound_are_counted_and_hide_no_missed_purge() {
        let record = |purge_id| v1::NodeRecord { purge_id, ..Default::default() };
        let records: Vec<_> = (0..1_000).rev().map(record).collect();
        let list = list_unerased(records.iter().collect(), |_| None);
        assert_eq!((list.named.len(), list.unnamed_count), (NAMED_NODES_MAX, 936));
        assert_eq!(list.named[0].purge_id, 0);
    }
}
