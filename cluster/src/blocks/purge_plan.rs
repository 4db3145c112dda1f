//! The blocks that a node has to erase, according to its copy of the control state.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use hearth_proto::{BlockId, v1};

use crate::node::LocalNode;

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

impl LocalNode {
    pub(crate) fn purge_plan(&self, after_id: u64) -> Option<PurgePlan> {
        self.read_local_control(|control| {
            let purges = &control.purges()[control.purges().partition_point(|purge| purge.id <= after_id)..];
            (!purges.is_empty()).then(|| PurgePlan {
                purges: purges.to_vec(),
                namespaces: control.tenancy().namespaces().all().map(|spec| spec.namespace_id).collect(),
                last_namespace: control.cluster_record().map_or(0, |cluster| cluster.last_namespace_id),
            })
        })?
    }

    pub(crate) fn record_removal(&self, purge_id: u64) {
        self.removed_purge_id.store(purge_id, Ordering::Relaxed);
    }

    pub(crate) fn may_copy(&self, id: &BlockId) -> bool {
        // With a leader, the control state is some seconds old at most. Receivers refuse the blocks of a newer purge.
        self.control.has_leader() && !self.awaits_removal(id)
    }

    pub(crate) fn awaits_removal(&self, id: &BlockId) -> bool {
        self.purge_plan(self.removed_purge_id.load(Ordering::Relaxed))
            .is_some_and(|plan| plan.position_of(id).is_some())
    }

    pub(crate) fn purges(&self) -> v1::ListPurgesResponse {
        let mut purges = Vec::new();
        let pending_nodes = self.list_nodes(|control, _| {
            purges = control.purges().to_vec();
            control.nodes_before_purge(purges.last().map_or(0, |last| last.id)).collect()
        });
        v1::ListPurgesResponse { purges, pending_nodes }
    }
}
