//! Drives from removed and replaced nodes, whose blocks purges cannot reach.
//!
//! Such drives count as unerased until they are *released*: their node erases them, a later node starts with them, or an
//! operator declares them destroyed. The node table never drops a record, so this also covers the nodes that left before
//! command version 2 was finalized.

use hearth_proto::{NodeId, v1};
use v1::RefusalReason;

use crate::state::control::{Control, is_retired};
use crate::state::outcome::{done, refused};

impl Control {
    /// The removed and replaced nodes whose drives may still have blocks, by id.
    pub(crate) fn unerased_nodes(&self) -> impl Iterator<Item = &v1::NodeRecord> {
        self.nodes().filter(|node| is_unerased(node))
    }

    /// Releases the drives of the nodes whose drives the reporting node has now. That node is pending until it has
    /// finished all purges, and is unerased if it leaves. If it has erased the drives after its removal, they are
    /// released for it too. Any other report shows that the node has drives, even if its disk tier is switched off.
    pub(in crate::state::control) fn report_drives(&mut self, report: &v1::ReportDrives) -> v1::Outcome {
        let id = NodeId(report.node_id);
        if self.node(id).is_none() {
            return refused(RefusalReason::UnknownNode, format!("there is no node {id}"));
        }
        if report.are_erased && !self.is_removed(id) {
            return refused(
                RefusalReason::InUse,
                format!("node {id} was not removed, and still stores blocks"),
            );
        }

        let forgotten_purge_id = self.cluster.as_ref().map_or(0, |cluster| cluster.forgotten_purge_id);
        let mut released_ids = Vec::new();
        for former in report.former_uuids.iter().filter_map(|uuid| self.node_with_uuid(uuid)) {
            // The reporting node cannot execute a purge that the cluster has forgotten.
            let is_covered = report.are_erased || former.purge_id >= forgotten_purge_id;
            if is_covered && former.node_id != id.0 {
                released_ids.push(NodeId(former.node_id));
            }
        }

        let has_released_former = self.release_drives(&released_ids);
        if report.are_erased {
            let has_released_own = self.release_drives(&[id]);
            return done(has_released_former || has_released_own);
        }
        let node = self.nodes.get_mut(&id).expect("the node was found above");
        let had_disk_tier = std::mem::replace(&mut node.had_disk_tier, true);
        done(has_released_former || !had_disk_tier)
    }

    /// Releases the drives that an operator has destroyed. The command is refused as a whole if it names a node that is
    /// neither removed nor replaced.
    pub(in crate::state::control) fn declare_destroyed(
        &mut self,
        declare: &v1::DeclareDestroyed,
    ) -> v1::Outcome {
        let mut ids: Vec<NodeId> = declare.node_ids.iter().copied().map(NodeId).collect();
        for id in &ids {
            let Some(node) = self.node(*id) else {
                return refused(RefusalReason::UnknownNode, format!("there is no node {id}"));
            };
            if !is_retired(node) {
                let detail =
                    format!("node {id} is still a member; run `hearth node remove {id} --force` first");
                return refused(RefusalReason::InUse, detail);
            }
        }
        if declare.is_for_all_nodes {
            ids.extend(self.unerased_nodes().map(|node| NodeId(node.node_id)));
        }
        done(self.release_drives(&ids))
    }

    /// Releases the drives of those nodes in `ids` that are unerased, and returns whether there were any.
    fn release_drives(&mut self, ids: &[NodeId]) -> bool {
        let mut has_changed = false;
        for id in ids {
            if let Some(node) = self.nodes.get_mut(id)
                && is_unerased(node)
            {
                node.are_drives_released = true;
                has_changed = true;
            }
        }
        has_changed
    }
}

fn is_unerased(node: &v1::NodeRecord) -> bool {
    let has_drives = node.nvme_capacity_bytes > 0 || node.had_disk_tier;
    is_retired(node) && has_drives && !node.are_drives_released
}

#[cfg(test)]
mod tests {
    use v1::command::Body;
    use v1::outcome::Kind;

    use super::*;
    use crate::state::control::purges::PURGES_MAX;
    use crate::state::tests::{admit, apply, as_control, control, down, refusal, register};
    use crate::state::{State, command};

    /// A cluster at version 1. Node 1 has no drives, and nodes 2 to 4 have some. The uuid of each node repeats its id.
    fn four_nodes() -> State {
        let mut state = control();
        register(&mut state, 1, 1);
        for id in 2..=4 {
            admit(&mut state, id);
            start(&mut state, id, 1 << 30);
        }
        state
    }

    fn start(state: &mut State, id: u8, nvme_capacity_bytes: u64) {
        let register = v1::RegisterNode {
            node_id: id.into(),
            boot_id: vec![id; 16].into(),
            name: format!("n{id}"),
            nvme_capacity_bytes,
            command_version: command::SECOND_VERSION,
            ..Default::default()
        };
        assert!(matches!(apply(state, 9, Body::RegisterNode(register)), Kind::Registered(_)));
    }

    fn finalize(state: &mut State) {
        apply(state, 9, Body::FinalizeVersion(v1::FinalizeVersion { version: command::SECOND_VERSION }));
    }

    fn remove(state: &mut State, node_id: u64) {
        apply(state, 9, Body::RemoveNode(v1::RemoveNode { node_id, force: true, is_expired: false }));
    }

    fn report(state: &mut State, node_id: u64, former_ids: &[u8], are_erased: bool) -> Kind {
        let former_uuids = former_ids.iter().map(|id| vec![*id; 16].into()).collect();
        apply(state, 9, Body::ReportDrives(v1::ReportDrives { node_id, former_uuids, are_erased }))
    }

    fn declare(state: &mut State, node_ids: &[u64]) -> Kind {
        let declare =
            v1::DeclareDestroyed { node_ids: node_ids.into(), is_for_all_nodes: node_ids.is_empty() };
        apply(state, 9, Body::DeclareDestroyed(declare))
    }

    fn unerased_ids(state: &State) -> Vec<u64> {
        as_control(state).unerased_nodes().map(|node| node.node_id).collect()
    }

    #[test]
    fn nodes_that_left_before_the_finalization_are_unerased_until_they_are_declared_destroyed() {
        let mut state = four_nodes();
        for id in 1..=3 {
            remove(&mut state, id);
        }
        assert_eq!(unerased_ids(&state), [2, 3], "node 1 has no drives");
        finalize(&mut state);

        assert_eq!(refusal(&declare(&mut state, &[2, 4])), RefusalReason::InUse);
        assert_eq!(refusal(&declare(&mut state, &[2, 9])), RefusalReason::UnknownNode);
        assert_eq!(unerased_ids(&state), [2, 3]);
        declare(&mut state, &[2]);
        assert_eq!(unerased_ids(&state), [3]);
        declare(&mut state, &[]);
        assert!(unerased_ids(&state).is_empty());
        assert_eq!(declare(&mut state, &[2]), Kind::Done(v1::Done { changed: false }), "INV-IDEMPOTENT");
    }

    #[test]
    fn drives_that_return_are_unerased_again_if_their_new_node_leaves() {
        let mut state = four_nodes();
        finalize(&mut state);
        remove(&mut state, 2);
        // Node 1 has the drives of node 2, but its disk tier is switched off. Node 3 is a member, so it keeps its drives.
        report(&mut state, 1, &[2, 3], false);
        assert!(unerased_ids(&state).is_empty());
        assert_eq!(refusal(&report(&mut state, 1, &[], true)), RefusalReason::InUse);

        remove(&mut state, 1);
        remove(&mut state, 3);
        assert_eq!(unerased_ids(&state), [1, 3]);
        report(&mut state, 1, &[], true);
        assert_eq!(unerased_ids(&state), [3]);
    }

    #[test]
    fn a_node_that_has_switched_off_its_disk_tier_is_unerased_after_a_recovery() {
        let mut state = four_nodes();
        start(&mut state, 2, 0);
        finalize(&mut state);
        report(&mut state, 2, &[], false);
        let recover = v1::RecoverCluster { node_id: 4, former_epochs: Vec::new() };
        apply(&mut state, 9, Body::RecoverCluster(recover));
        assert_eq!(unerased_ids(&state), [2, 3]);
    }

    #[test]
    fn a_replaced_node_that_returns_revokes_the_declaration() {
        let mut state = four_nodes();
        finalize(&mut state);
        down(&mut state, 2, 1);
        let namesake =
            v1::AdmitNode { node_uuid: vec![5; 16].into(), name: "n2".into(), ..Default::default() };
        apply(&mut state, 9, Body::AdmitNode(namesake));
        assert_eq!(unerased_ids(&state), [2]);
        declare(&mut state, &[2]);
        start(&mut state, 2, 1 << 30);
        remove(&mut state, 2);
        assert_eq!(unerased_ids(&state), [2]);
    }

    #[test]
    fn drives_that_have_missed_a_forgotten_purge_stay_unerased_until_all_blocks_are_erased() {
        let mut state = four_nodes();
        finalize(&mut state);
        remove(&mut state, 2);
        for number in 0..=PURGES_MAX as u32 {
            for node_id in [1, 3, 4] {
                let finished = v1::ReportPurges { node_id, purge_id: u64::MAX, removed: Vec::new() };
                apply(&mut state, 9, Body::ReportPurges(finished));
            }
            let purge = v1::Purge { tag: number.to_be_bytes().to_vec().into(), ..Default::default() };
            apply(&mut state, 9, Body::StartPurge(purge));
        }

        report(&mut state, 3, &[2], false);
        assert_eq!(unerased_ids(&state), [2]);
        remove(&mut state, 3);
        report(&mut state, 3, &[2], true);
        assert!(unerased_ids(&state).is_empty());
    }
}
