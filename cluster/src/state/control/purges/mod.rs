//! Purges: requests to erase blocks, and each node's progress in applying them.

mod drives;

use std::collections::BTreeSet;

use hearth_proto::limits::{NODE_TEXT_BYTES_MAX, PARTITION_NAME_BYTES_MAX};
use hearth_proto::{NamespaceId, NodeId, v1};
use v1::RefusalReason;

use super::Control;
use crate::state::command::SECOND_VERSION;
use crate::state::outcome::{done, not_bootstrapped, refused};

/// Purges that are remembered. Beyond that, the oldest one is forgotten if all members have finished it.
const PURGES_MAX: usize = 1_024;
/// Maximum number of served names listed when an unknown name is refused.
const LISTED_NAMES_MAX: usize = 8;

impl Control {
    /// The latest purge of each tag and served model, oldest first.
    pub(crate) fn purges(&self) -> &[v1::Purge] {
        self.cluster.as_ref().map_or(&[], |cluster| &cluster.purges)
    }

    /// The nodes that have not finished the purge with this id yet, except removed ones and those whose drives
    /// are released. Nodes that are down are included.
    pub(crate) fn nodes_before_purge(&self, id: u64) -> impl Iterator<Item = &v1::NodeRecord> {
        self.nodes_not_removed().filter(move |node| node.purge_id < id && !node.are_drives_released)
    }

    /// Records a request for all nodes to erase the blocks with a tag, or those of a served model, which it also revokes. The
    /// nodes apply the purge later, and report that with `ReportPurges`.
    ///
    /// If the purge list is full, the oldest purge is forgotten. The command is refused while a node has not finished that
    /// purge.
    pub(super) fn start_purge(&mut self, purge: &v1::Purge) -> v1::Outcome {
        let tag_lengths: &[usize] = if purge.model.is_some() { &[0] } else { &[4, 8] };
        if !tag_lengths.contains(&purge.tag.len()) || purge.subject.len() > NODE_TEXT_BYTES_MAX {
            let detail = format!(
                "a purge has a model or a tag of 4 or 8 bytes, and a subject of at most {NODE_TEXT_BYTES_MAX}"
            );
            return refused(RefusalReason::Malformed, detail);
        }
        if let Some(model) = &purge.model
            && let Err(refusal) = self.check_purged_model(model)
        {
            return refusal;
        }

        let forgotten_id = self.purge_to_forget();
        if let Some(id) = forgotten_id
            && let Some(node) = self.nodes_before_purge(id).next()
        {
            let detail =
                format!("node {} has {PURGES_MAX} unfinished purges; start or remove it first", node.name);
            return refused(RefusalReason::Limit, detail);
        }

        let Some(cluster) = &mut self.cluster else { return not_bootstrapped() };
        if let Some(id) = forgotten_id {
            cluster.purges.retain(|purge| purge.id != id);
            if cluster.finalized_version >= SECOND_VERSION {
                cluster.forgotten_purge_id = id;
            }
        }
        if let Some(model) = &purge.model {
            self.epochs.raise(model, cluster.time_ms);
        }
        append(cluster, purge.clone());
        done(true)
    }

    /// Refuses the purge of a served name that is unknown, or whose blocks it might not cover.
    fn check_purged_model(&self, model: &v1::PurgedModel) -> Result<(), v1::Outcome> {
        let namespace = NamespaceId(model.namespace_id);
        if model.name.is_empty() {
            return Ok(());
        }
        if model.name.len() > PARTITION_NAME_BYTES_MAX {
            let detail = format!("a served name has at most {PARTITION_NAME_BYTES_MAX} bytes");
            return Err(refused(RefusalReason::Malformed, detail));
        }
        if self.epochs.is_incomplete(namespace) {
            let detail = "the engines of this namespace have had more weights than the cluster can tell apart, so \
                nothing was erased; use `hearth purge --all-models`";
            return Err(refused(RefusalReason::Quota, detail));
        }

        // A purge ends the tag uses under its name. The layouts remain, so that it can be repeated.
        let names: BTreeSet<&String> =
            self.layouts.of_namespace(namespace).flat_map(|layout| &layout.models).collect();
        if !names.contains(&model.name) && self.epochs.tags_of(model).is_empty() {
            let listed_names: Vec<_> = names.into_iter().take(LISTED_NAMES_MAX).collect();
            let detail = format!(
                "no engine of the namespace has registered this model, so nothing was erased; the served names are \
                 {listed_names:?}. For a tenant's model, use --namespace; for blocks of other clients, --layout-model; \
                 and for a gateway's engines without the adapter, --all-models"
            );
            return Err(refused(RefusalReason::Malformed, detail));
        }
        Ok(())
    }

    /// The id of the purge that a new one displaces; `None` while the list is not full.
    fn purge_to_forget(&self) -> Option<u64> {
        if self.purges().len() < PURGES_MAX {
            return None;
        }
        // The purge of all deleted namespaces is never forgotten.
        let oldest = self.purges().iter().find(|purge| !purge.is_for_deleted_namespaces())?;
        Some(oldest.id)
    }

    /// Records that a node has finished all purges up to `report.purge_id`, and adds the blocks that it has removed to
    /// the total of each purge. A repeated report changes nothing.
    pub(super) fn report_purges(&mut self, report: &v1::ReportPurges) -> v1::Outcome {
        let Some(cluster) = &mut self.cluster else { return done(false) };
        let Some(node) = self.nodes.get_mut(&NodeId(report.node_id)) else { return done(false) };
        // A higher id would mark future purges as finished.
        let finished_id = report.purge_id.min(last_purge_id(cluster));
        if finished_id <= node.purge_id {
            return done(false);
        }

        // The list has at most `PURGES_MAX` purges and that of deleted namespaces, which bounds the search (INV-BOUND).
        let removals = &report.removed[..report.removed.len().min(PURGES_MAX + 1)];
        for purge in &mut cluster.purges {
            let was_reported_before = purge.id <= node.purge_id;
            if was_reported_before {
                continue;
            }
            if let Some(removal) = removals.iter().find(|removal| removal.id == purge.id) {
                purge.blocks = purge.blocks.saturating_add(removal.blocks);
                purge.zeroed_bytes = purge.zeroed_bytes.saturating_add(removal.zeroed_bytes);
            }
        }
        node.purge_id = finished_id;
        done(true)
    }
}

/// Adds a purge to the cluster's list, and removes an earlier purge of the same blocks. The new purge id is the replicated
/// time, or higher if the ids would otherwise not increase. A counter would repeat ids after a recovery that has lost
/// entries, and nodes would skip those purges.
pub(super) fn append(cluster: &mut v1::ClusterRecord, purge: v1::Purge) {
    let id = cluster.time_ms.max(last_purge_id(cluster) + 1);
    cluster.purges.retain(|earlier| earlier.tag != purge.tag || earlier.model != purge.model);
    cluster.purges.push(v1::Purge { id, blocks: 0, zeroed_bytes: 0, ..purge });
}

/// The id of the newest purge; zero if there is none.
fn last_purge_id(cluster: &v1::ClusterRecord) -> u64 {
    cluster.purges.last().map_or(0, |last| last.id)
}
