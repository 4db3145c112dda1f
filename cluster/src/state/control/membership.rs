//! Operator commands in the control group: draining and removing nodes, and finalizing command versions.

use hearth_proto::{NodeId, limits, planted_bug, v1};
use v1::{NodeState, RefusalReason};

use super::{Control, is_retired, is_serving, namespaces};
use crate::state::command::SECOND_VERSION;
use crate::state::outcome::{self, refused};

impl Control {
    /// The newest command version that the logs may contain; zero until the cluster is bootstrapped.
    pub(crate) fn finalized_version(&self) -> u32 {
        self.cluster.as_ref().map_or(0, |cluster| cluster.finalized_version)
    }

    /// Whether the node was removed permanently.
    pub(crate) fn is_removed(&self, id: NodeId) -> bool {
        self.node(id).is_some_and(|node| node.state() == NodeState::Removed)
    }

    /// Whether the node was removed or replaced.
    pub(crate) fn is_retired(&self, id: NodeId) -> bool {
        self.node(id).is_some_and(is_retired)
    }

    /// Marks a node as draining, or clears the mark if `drain.undo` is set. The mark remains while the node is down and
    /// when it registers again. The last node that can hold the directory for storage-only nodes cannot be drained.
    pub(super) fn drain(&mut self, stamp_ms: u64, drain: &v1::DrainNode) -> v1::Outcome {
        let id = NodeId(drain.node_id);
        if !drain.undo && self.is_last_for_directory(id) {
            let detail = format!(
                "node {id} is the last one that can hold the directory; add a node without --storage-only first"
            );
            return refused(RefusalReason::LastVoter, detail);
        }
        let node = match self.find_member_mut(id) {
            Ok(node) => node,
            Err(refusal) => return refusal,
        };

        let should_drain = !drain.undo;
        if node.draining == should_drain {
            return outcome::done(false);
        }
        node.draining = should_drain;
        if is_serving(node) {
            node.set_state(if should_drain { NodeState::Draining } else { NodeState::Up });
            node.changed_at_ms = stamp_ms;
        }
        outcome::done(true)
    }

    /// Whether the cluster has storage-only nodes, and `id` is the only node that can hold the directory for them.
    /// Draining, removed and replaced nodes cannot hold it.
    fn is_last_for_directory(&self, id: NodeId) -> bool {
        let members = self.nodes.values().filter(|node| !is_retired(node));
        let has_storage_only_nodes = members.clone().any(|node| node.storage_only);
        let suitable_nodes = members.filter(|node| !node.storage_only && !node.draining);
        let is_only_suitable_node = suitable_nodes.map(|node| node.node_id).eq([id.0]);
        has_storage_only_nodes && is_only_suitable_node
    }

    /// Removes a node permanently. Its record stays, so that the node cannot join or register again. The command is
    /// refused for the last possible voter, and without `force` for a node that has registered and is not drained.
    pub(super) fn remove(&mut self, stamp_ms: u64, remove: &v1::RemoveNode) -> v1::Outcome {
        let id = NodeId(remove.node_id);
        if self.is_removed(id) {
            return outcome::done(false);
        }

        let has_other_voter =
            self.nodes.values().any(|node| node.node_id != id.0 && is_serving(node) && !node.storage_only);
        let node = match self.find_member_mut(id) {
            Ok(node) => node,
            Err(refusal) => return refusal,
        };
        // The remaining nodes must be able to elect a leader, so not even `force` removes the last possible voter.
        if !has_other_voter {
            let detail = format!(
                "node {id} is the last one that is up and may vote; add another node first, without --storage-only"
            );
            return refused(RefusalReason::LastVoter, detail);
        }
        // A node that never registered has no blocks.
        if !remove.force && !node.draining && node.incarnation > 0 {
            let detail = format!(
                "node {id} is not drained: drain it first, or remove it with force and lose the blocks that only it has"
            );
            return refused(RefusalReason::NotDrained, detail);
        }

        node.set_state(NodeState::Removed);
        node.is_expired = remove.is_expired;
        node.changed_at_ms = stamp_ms;
        self.serving.remove(&id);
        outcome::done(true)
    }

    /// Marks the existing nodes that have the name of a joining node as replaced, so that the groups stop waiting for
    /// them. Such a node has usually lost its disk and joins again. It is not removed, because the joining node may be
    /// another machine (INV-MEMBER).
    ///
    /// # Errors
    /// Returns the refusal for the joining node if a node with that name is up, or is about to register.
    pub(super) fn replace_namesakes(
        &mut self,
        stamp_ms: u64,
        admit: &v1::AdmitNode,
    ) -> Result<(), v1::Outcome> {
        planted_bug!(NamesakeKept => return Ok(()));
        let mut absent_ids = Vec::new();
        for node in self.nodes_named(&admit.name).filter(|node| !is_retired(node)) {
            let is_starting =
                node.incarnation == 0 && stamp_ms < node.changed_at_ms + limits::REPLACE_DOWN_AFTER_MS;
            if is_serving(node) || is_starting {
                let detail = format!(
                    "node {} at {} has the name {:?}, which the new node at {} has too; if they are different \
                     machines, give the new node another --name",
                    node.node_id, node.control_address, admit.name, admit.control_address
                );
                return Err(refused(RefusalReason::NameTaken, detail));
            }
            absent_ids.push(NodeId(node.node_id));
        }

        for id in absent_ids {
            let node = self.nodes.get_mut(&id).expect("the id is from the table");
            node.is_replaced = true;
            planted_bug!(NamesakeRemoved => node.set_state(NodeState::Removed));
        }
        Ok(())
    }

    /// Finds the record that probably belongs to a machine whose node id is unknown: the newest record with this address,
    /// or else the newest one with this name. Removed nodes are included.
    pub(crate) fn latest_node_like(&self, name: &str, control_address: &str) -> Option<&v1::NodeRecord> {
        let at_address = self.nodes.values().rev().find(|node| node.control_address == control_address);
        at_address.or_else(|| self.nodes_named(name).last())
    }

    /// Applies the recovery from the loss of a majority: removes all nodes except the survivor that continues the
    /// cluster, and records the earlier epochs. Later namespaces get no id that lost entries may have issued.
    pub(super) fn recover(&mut self, stamp_ms: u64, recover: &v1::RecoverCluster) -> v1::Outcome {
        let survivor = NodeId(recover.node_id);
        if let Err(refusal) = self.find_member_mut(survivor) {
            return refusal;
        }

        for (id, node) in &mut self.nodes {
            if *id != survivor && node.state() != NodeState::Removed {
                node.set_state(NodeState::Removed);
                node.changed_at_ms = stamp_ms;
                self.serving.remove(id);
            }
        }

        if let Some(cluster) = &mut self.cluster {
            cluster.former_epochs.clone_from(&recover.former_epochs);
            namespaces::skip_lost_ids(cluster);
        }
        outcome::done(true)
    }

    /// Raises the finalized version, the newest command version that the logs may contain. Before the leader proposed the
    /// command, it has checked that every node knows that version.
    pub(super) fn finalize(&mut self, finalize: &v1::FinalizeVersion) -> v1::Outcome {
        let Some(cluster) = &mut self.cluster else {
            return outcome::not_bootstrapped();
        };
        if finalize.version <= cluster.finalized_version {
            return outcome::done(false);
        }
        let previous_version = std::mem::replace(&mut cluster.finalized_version, finalize.version);
        // A recovery at version 1 could not use the clock.
        let reaches_second_version = previous_version < SECOND_VERSION && finalize.version >= SECOND_VERSION;
        if reaches_second_version && !cluster.former_epochs.is_empty() {
            namespaces::skip_lost_ids(cluster);
        }
        outcome::done(true)
    }

    /// Returns a node's record, or the refusal to send if the node is unknown or removed.
    fn find_member_mut(&mut self, id: NodeId) -> Result<&mut v1::NodeRecord, v1::Outcome> {
        match self.nodes.get_mut(&id) {
            None => Err(refused(RefusalReason::UnknownNode, format!("there is no node {id}"))),
            Some(node) if node.state() == NodeState::Removed => {
                Err(refused(RefusalReason::NodeRemoved, format!("node {id} was removed")))
            }
            Some(node) => Ok(node),
        }
    }
}

#[cfg(test)]
mod tests {
    use hearth_proto::GroupId;
    use v1::command::Body;
    use v1::outcome::Kind;

    use super::*;
    use crate::state::tests::{admit, apply, as_control, control, down, refusal, register};
    use crate::state::{State, command};

    fn drain(state: &mut State, node_id: u64, undo: bool) -> Kind {
        apply(state, 9, Body::DrainNode(v1::DrainNode { node_id, undo }))
    }

    fn remove(state: &mut State, node_id: u64, force: bool) -> Kind {
        apply(state, 9, Body::RemoveNode(v1::RemoveNode { node_id, force, is_expired: false }))
    }

    fn finalize(state: &mut State, version: u32) -> Kind {
        apply(state, 9, Body::FinalizeVersion(v1::FinalizeVersion { version }))
    }

    fn done(changed: bool) -> Kind {
        Kind::Done(v1::Done { changed })
    }

    fn state_of(state: &State, node: u64) -> NodeState {
        as_control(state).node(NodeId(node)).unwrap().state()
    }

    /// Two nodes that are up.
    fn two_nodes() -> State {
        let mut state = control();
        admit(&mut state, 2);
        register(&mut state, 1, 1);
        register(&mut state, 2, 2);
        state
    }

    #[test]
    fn a_drain_survives_restarts_until_it_is_undone() {
        let mut state = two_nodes();
        assert_eq!((drain(&mut state, 2, false), drain(&mut state, 2, false)), (done(true), done(false)));
        assert_eq!(state_of(&state, 2), NodeState::Draining);
        assert!(as_control(&state).serving_incarnation(NodeId(2)).is_some(), "it still serves its blocks");
        down(&mut state, 2, 1);
        assert_eq!(state_of(&state, 2), NodeState::Down);
        register(&mut state, 2, 3);
        assert_eq!(state_of(&state, 2), NodeState::Draining);
        assert_eq!((drain(&mut state, 2, true), drain(&mut state, 2, true)), (done(true), done(false)));
        assert_eq!(state_of(&state, 2), NodeState::Up);
        assert_eq!(refusal(&drain(&mut state, 7, false)), RefusalReason::UnknownNode);
    }

    #[test]
    fn a_removed_node_cannot_return() {
        let mut state = two_nodes();
        assert_eq!(refusal(&remove(&mut state, 2, false)), RefusalReason::NotDrained);
        drain(&mut state, 2, false);
        assert_eq!((remove(&mut state, 2, false), remove(&mut state, 2, false)), (done(true), done(false)));
        assert_eq!(as_control(&state).serving_incarnation(NodeId(2)), None, "INV-FENCE");
        assert_eq!(refusal(&register(&mut state, 2, 9)), RefusalReason::NodeRemoved);
        assert_eq!(refusal(&admit(&mut state, 2)), RefusalReason::NodeRemoved);
        assert_eq!(refusal(&drain(&mut state, 2, true)), RefusalReason::NodeRemoved);
        assert_eq!(down(&mut state, 2, 1), Kind::DeclaredDown(v1::NodeDeclaredDown { changed: false }));
        assert_eq!(admit(&mut state, 22), Kind::Admitted(v1::NodeAdmitted { node_id: 3 }), "a new identity");
        assert_eq!(remove(&mut state, 3, false), done(true), "a node that never registered has no blocks");
        assert_eq!(refusal(&remove(&mut state, 9, true)), RefusalReason::UnknownNode);
    }

    #[test]
    fn a_new_node_replaces_an_absent_one_of_the_same_name_which_may_return() {
        let mut state = two_nodes();
        let admit_named = |state: &mut State, uuid: u8, stamp_ms: u64| {
            let node_uuid = vec![uuid; 16].into();
            let admit = v1::AdmitNode { node_uuid, name: "b".into(), ..Default::default() };
            apply(state, stamp_ms, Body::AdmitNode(admit))
        };
        assert_eq!(admit_named(&mut state, 0x30, 10), Kind::Admitted(v1::NodeAdmitted { node_id: 3 }));
        assert_eq!(
            refusal(&admit_named(&mut state, 0x31, 11)),
            RefusalReason::NameTaken,
            "it may register yet"
        );
        let registration = v1::RegisterNode {
            node_id: 3,
            boot_id: vec![7; 16].into(),
            name: "b".into(),
            ..Default::default()
        };
        apply(&mut state, 12, Body::RegisterNode(registration));
        let later = limits::REPLACE_DOWN_AFTER_MS * 2;
        assert_eq!(refusal(&admit_named(&mut state, 0x31, later)), RefusalReason::NameTaken, "it is up");
        down(&mut state, 3, 1);
        assert_eq!(admit_named(&mut state, 0x31, later), Kind::Admitted(v1::NodeAdmitted { node_id: 4 }));
        assert_eq!(state_of(&state, 3), NodeState::Down);
        assert!(as_control(&state).is_retired(NodeId(3)));
        assert_eq!(
            register(&mut state, 3, 8),
            Kind::Registered(v1::NodeRegistered { incarnation: 2 }),
            "INV-MEMBER"
        );
        assert!(!as_control(&state).is_retired(NodeId(3)));
    }

    #[test]
    fn a_node_with_an_old_folder_cannot_register() {
        let mut state = two_nodes();
        let mut start = |boot: u8, start_count: u64| {
            let boot_id = vec![boot; 16].into();
            let register = v1::RegisterNode { node_id: 2, boot_id, start_count, ..Default::default() };
            apply(&mut state, 9, Body::RegisterNode(register))
        };
        let registered = |incarnation| Kind::Registered(v1::NodeRegistered { incarnation });
        assert_eq!((start(0x50, 5), start(0x50, 5)), (registered(2), registered(2)));
        assert_eq!(refusal(&start(0x51, 5)), RefusalReason::OldFolder, "a copy of the folder");
        assert_eq!(refusal(&start(0x52, 3)), RefusalReason::OldFolder, "a restored folder");
        assert_eq!(start(0x53, 7), registered(3));
        assert_eq!(start(0x54, 0), registered(4), "a test tool does not count its starts");
    }

    #[test]
    fn the_last_possible_voter_is_not_removed() {
        let mut state = two_nodes();
        let storage_node = v1::RegisterNode {
            node_id: 2,
            boot_id: vec![5; 16].into(),
            storage_only: true,
            ..Default::default()
        };
        apply(&mut state, 8, Body::RegisterNode(storage_node));
        assert_eq!(refusal(&drain(&mut state, 1, false)), RefusalReason::LastVoter);
        assert_eq!(refusal(&remove(&mut state, 1, true)), RefusalReason::LastVoter);
        register(&mut state, 2, 6);
        down(&mut state, 2, 3);
        assert_eq!(refusal(&remove(&mut state, 1, true)), RefusalReason::LastVoter, "the other one is down");
        register(&mut state, 2, 6);
        assert_eq!(remove(&mut state, 1, true), done(true));
    }

    #[test]
    fn the_finalized_version_only_grows_and_excludes_old_builds() {
        let mut state = two_nodes();
        assert_eq!((finalize(&mut state, 2), finalize(&mut state, 2)), (done(true), done(false)));
        assert_eq!(finalize(&mut state, 1), done(false));
        assert_eq!(as_control(&state).finalized_version(), 2);
        assert_eq!(
            refusal(&finalize(&mut state, command::newest_version() + 1)),
            RefusalReason::FutureVersion
        );
        assert_eq!(refusal(&register(&mut state, 2, 9)), RefusalReason::Version);
        let records = state.encode();
        let mut restored = State::new(GroupId::CONTROL);
        for (key, value) in &records {
            restored.restore(key, value).unwrap();
        }
        assert_eq!(restored.encode(), records);
        assert_eq!(as_control(&restored).finalized_version(), 2);
    }
}
