//! Purges: the orders to erase blocks, and how far each node has carried them out.

use hearth_proto::limits::NODE_TEXT_BYTES_MAX;
use hearth_proto::{NodeId, v1};
use v1::{NodeState, RefusalReason};

use super::Control;
use crate::state::outcome::{done, refused};

/// Purges that are remembered. Beyond that, the oldest one is forgotten if all members have finished it.
const PURGES_MAX: usize = 1_024;

impl Control {
    /// The latest purge of each tag, oldest first.
    pub(crate) fn purges(&self) -> &[v1::Purge] {
        self.cluster.as_ref().map_or(&[], |cluster| &cluster.purges)
    }

    /// The members that have not finished a purge.
    pub(crate) fn nodes_before_purge(&self, id: u64) -> impl Iterator<Item = &v1::NodeRecord> {
        self.nodes().filter(move |node| node.purge_id < id && node.state() != NodeState::Removed)
    }

    pub(super) fn start_purge(&mut self, purge: &v1::Purge) -> v1::Outcome {
        if ![4, 8].contains(&purge.tag.len()) || purge.subject.len() > NODE_TEXT_BYTES_MAX {
            let detail =
                format!("a purge has a tag of 4 or 8 bytes, and a subject of at most {NODE_TEXT_BYTES_MAX}");
            return refused(RefusalReason::Malformed, detail);
        }
        let oldest = self.purges().iter().find(|purge| !purge.tag.is_empty());
        let forgotten = oldest.map(|purge| purge.id).filter(|_| self.purges().len() >= PURGES_MAX);
        if let Some(node) = forgotten.and_then(|id| self.nodes_before_purge(id).next()) {
            let detail =
                format!("node {} has {PURGES_MAX} unfinished purges; start or remove it first", node.name);
            return refused(RefusalReason::Limit, detail);
        }
        let Some(cluster) = &mut self.cluster else {
            return refused(RefusalReason::NotFounded, "the cluster is not bootstrapped yet");
        };
        cluster.purges.retain(|purge| Some(purge.id) != forgotten);
        append(cluster, purge.clone());
        done(true)
    }

    pub(super) fn report_purges(&mut self, report: &v1::ReportPurges) -> v1::Outcome {
        let purge_id = report.purge_id.min(self.purges().last().map_or(0, |last| last.id));
        let node = self.nodes.get_mut(&NodeId(report.node_id)).filter(|node| node.purge_id < purge_id);
        let Some((node, cluster)) = node.zip(self.cluster.as_mut()) else { return done(false) };
        for purge in cluster.purges.iter_mut().filter(|purge| purge.id > node.purge_id) {
            let removed = report.removed.iter().take(PURGES_MAX + 1).find(|removed| removed.id == purge.id);
            purge.blocks = purge.blocks.saturating_add(removed.map_or(0, |removed| removed.blocks));
        }
        node.purge_id = purge_id;
        done(true)
    }
}

/// Adds a purge, which replaces an earlier one of its tag. Its id is a time, because a counter would repeat ids after a
/// recovery that has lost entries, and nodes would skip those purges.
pub(super) fn append(cluster: &mut v1::ClusterRecord, purge: v1::Purge) {
    let id = cluster.purges.last().map_or(1, |last| last.id + 1).max(cluster.time_ms);
    cluster.purges.retain(|earlier| earlier.tag != purge.tag);
    cluster.purges.push(v1::Purge { id, blocks: 0, ..purge });
}
