//! The blocks that a node has to erase, according to its copy of the control state.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use hearth_proto::{BlockId, GroupId, v1};

use crate::node::{ControlState, Leaders, NodeParts};

/// Some of the cluster's purges, with everything that selects their blocks.
#[derive(Clone, Debug, Default)]
pub struct PurgePlan {
    /// The purges, oldest first.
    pub purges: Vec<v1::Purge>,
    namespaces: BTreeSet<u32>,
    last_namespace: u32,
}

impl PurgePlan {
    /// The position of the latest purge that selects a block.
    pub fn position_of(&self, id: &BlockId) -> Option<usize> {
        let selects = |purge: &v1::Purge| match purge.tag.is_empty() {
            true => self.is_namespace_deleted(id),
            false => id.key.tag().starts_with(&purge.tag),
        };
        self.purges.iter().rposition(selects)
    }

    /// Whether the namespace of a block has existed, and no longer does. Its id is never used again.
    pub fn is_namespace_deleted(&self, id: &BlockId) -> bool {
        (1..=self.last_namespace).contains(&id.namespace.0) && !self.namespaces.contains(&id.namespace.0)
    }
}

/// The purges of the cluster, and how far this node's store has executed them.
#[derive(Debug)]
pub(crate) struct Purges {
    control: Arc<ControlState>,
    leaders: Arc<Leaders>,
    /// The last purge whose blocks have left this node's store.
    removed_purge_id: AtomicU64,
}

impl Purges {
    pub(crate) fn new(parts: &NodeParts) -> Self {
        Self {
            control: parts.control.clone(),
            leaders: parts.leaders.clone(),
            removed_purge_id: AtomicU64::new(0),
        }
    }

    /// The purges after this id; `None` if there are none.
    pub(crate) fn plan(&self, after_id: u64) -> Option<PurgePlan> {
        let control = self.control.read();
        let first = control.purges().partition_point(|purge| purge.id <= after_id);
        let purges = &control.purges()[first..];
        if purges.is_empty() {
            return None;
        }
        Some(PurgePlan {
            purges: purges.to_vec(),
            namespaces: control.tenancy().namespaces().all().map(|spec| spec.namespace_id).collect(),
            last_namespace: control.cluster_record().map_or(0, |cluster| cluster.last_namespace_id),
        })
    }

    pub(crate) fn record_removal(&self, purge_id: u64) {
        self.removed_purge_id.store(purge_id, Ordering::Relaxed);
    }

    pub(crate) fn may_copy(&self, id: &BlockId) -> bool {
        // With a leader, the control state is some seconds old at most. Receivers refuse the blocks of a newer purge.
        self.leaders.has_leader(GroupId::CONTROL) && !self.awaits_removal(id)
    }

    pub(crate) fn awaits_removal(&self, id: &BlockId) -> bool {
        let plan = self.plan(self.removed_purge_id.load(Ordering::Relaxed));
        plan.is_some_and(|plan| plan.position_of(id).is_some())
    }

    /// All purges, and the nodes that have not finished them.
    pub(crate) fn list(&self) -> v1::ListPurgesResponse {
        let control = self.control.read();
        let purges = control.purges().to_vec();
        let last_id = purges.last().map_or(0, |last| last.id);
        v1::ListPurgesResponse {
            purges,
            pending_nodes: control.describe_nodes(control.nodes_before_purge(last_id)),
        }
    }
}
