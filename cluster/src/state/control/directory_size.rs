//! Size of the directory: the wanted number of directory nodes, and the groups that share the directory.
//!
//! The number of groups changes by replacement. New groups get ids that were never used, and exist next to the current
//! ones until the leader switches to them (`leader/resize.rs`).

use hearth_proto::limits::{DIRECTORY_NODES, DIRECTORY_NODES_DEFAULT};
use hearth_proto::{DirectoryGroups, GroupId, v1};
use v1::{NodeState, RefusalReason};

use super::Control;
use crate::state::outcome::{done, refused};

/// Raft groups with consecutive ids that together hold one whole directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct GroupRange {
    pub(crate) first: GroupId,
    pub(crate) groups: DirectoryGroups,
}

impl GroupRange {
    /// The groups with which a cluster is formed.
    pub(crate) fn initial(groups: DirectoryGroups) -> Self {
        Self { first: GroupId::DIRECTORY, groups }
    }

    pub(crate) fn ids(self) -> impl Iterator<Item = GroupId> {
        (self.first.0..self.first.0 + self.groups.count()).map(GroupId)
    }
}

impl Control {
    /// The groups that answer lookups, once the cluster is bootstrapped.
    pub(crate) fn current_groups(&self) -> Option<GroupRange> {
        let cluster = self.cluster.as_ref()?;
        let groups = DirectoryGroups::new(cluster.directory_groups).ok()?;
        Some(GroupRange { first: GroupId(GroupId::DIRECTORY.0 + cluster.retired_groups), groups })
    }

    /// The groups that are being filled to replace the current ones, and the ids of their first voters.
    pub(crate) fn next_groups(&self) -> Option<(GroupRange, &[u64])> {
        let next = self.cluster.as_ref()?.next_groups.as_ref()?;
        let groups = DirectoryGroups::new(next.groups).ok()?;
        Some((GroupRange { first: GroupId(next.first_group), groups }, &next.founders))
    }

    /// The wanted number of directory nodes.
    pub(crate) fn wanted_directory_nodes(&self) -> u32 {
        let chosen = self.cluster.as_ref().map_or(0, |cluster| cluster.directory_nodes);
        if chosen == 0 { DIRECTORY_NODES_DEFAULT } else { chosen }
    }

    pub(super) fn resize(&mut self, resize: &v1::ResizeDirectory) -> v1::Outcome {
        if let Some(refusal) = self.node_count_refusal(resize.nodes) {
            return refusal;
        }
        let latest = self.next_groups().map(|(next, _)| next).or(self.current_groups());
        let is_in_progress = self.next_groups().is_some();
        let differs = latest.is_some_and(|latest| latest.groups.count() != resize.groups);
        let replaces_groups = resize.groups != 0 && (differs || is_in_progress && resize.force);
        if replaces_groups {
            if let Err(error) = DirectoryGroups::new(resize.groups) {
                return refused(RefusalReason::Malformed, error.to_string());
            }
            if is_in_progress && !resize.force {
                let detail = "another change of the directory groups is in progress; wait until `hearth directory show` \
                              reports its end, or replace it with --force";
                return refused(RefusalReason::InUse, detail);
            }
            self.begin_groups(resize.groups, resize.founders.clone());
        }
        let changes_nodes = resize.nodes != 0 && resize.nodes != self.wanted_directory_nodes();
        if let Some(cluster) = self.cluster.as_mut().filter(|_| changes_nodes) {
            cluster.directory_nodes = resize.nodes;
        }
        done(replaces_groups || changes_nodes)
    }

    fn node_count_refusal(&self, wanted: u32) -> Option<v1::Outcome> {
        if wanted != 0 && !DIRECTORY_NODES.contains(&wanted) {
            let (min, max) = DIRECTORY_NODES.into_inner();
            let detail =
                format!("each group has three voters: choose {min} to {max} directory nodes, not {wanted}");
            return Some(refused(RefusalReason::Malformed, detail));
        }
        let suitable =
            self.nodes().filter(|node| node.state() == NodeState::Up && !node.storage_only).count();
        (wanted as usize > suitable).then(|| {
            let detail = format!(
                "only {suitable} nodes can hold the directory, not {wanted}; start or add nodes without --storage-only first"
            );
            refused(RefusalReason::LastVoter, detail)
        })
    }

    /// Begins to replace the groups. Unfinished groups are abandoned, and their ids are not used again.
    pub(super) fn begin_groups(&mut self, groups: u32, founders: Vec<u64>) {
        let latest = self.next_groups().map(|(next, _)| next).or(self.current_groups());
        if let Some((cluster, latest)) = self.cluster.as_mut().zip(latest) {
            let first_group = latest.first.0 + latest.groups.count();
            cluster.next_groups = Some(v1::NextGroups { first_group, groups, founders });
        }
    }

    pub(super) fn switch_groups(&mut self, switch: &v1::SwitchDirectory) -> v1::Outcome {
        let Some(cluster) = &mut self.cluster else { return done(false) };
        let Some(next) = cluster.next_groups.take_if(|next| next.first_group == switch.first_group) else {
            return done(false);
        };
        (cluster.retired_groups, cluster.directory_groups) =
            (next.first_group - GroupId::DIRECTORY.0, next.groups);
        done(true)
    }
}

#[cfg(test)]
mod tests {
    use v1::command::Body;
    use v1::outcome::Kind;

    use super::*;
    use crate::state::State;
    use crate::state::tests::{admit, apply, as_control, control, refusal, register};

    fn resize(state: &mut State, groups: u32, nodes: u32, force: bool) -> Kind {
        apply(
            state,
            9,
            Body::ResizeDirectory(v1::ResizeDirectory { groups, nodes, force, founders: vec![1] }),
        )
    }

    fn switch(state: &mut State, first_group: u32) -> Vec<u32> {
        apply(state, 9, Body::SwitchDirectory(v1::SwitchDirectory { first_group }));
        as_control(state).current_groups().unwrap().ids().map(|id| id.0).collect()
    }

    #[test]
    fn abandoned_groups_never_become_current() {
        let mut state = control();
        let changed = |changed| Kind::Done(v1::Done { changed });
        assert_eq!(resize(&mut state, 1, 0, false), changed(false));
        assert_eq!(
            (resize(&mut state, 2, 0, false), resize(&mut state, 2, 0, false)),
            (changed(true), changed(false))
        );
        assert_eq!(refusal(&resize(&mut state, 3, 0, false)), RefusalReason::InUse);
        assert_eq!(resize(&mut state, 3, 0, true), changed(true));
        assert_eq!(switch(&mut state, 2), [1]);
        assert_eq!(switch(&mut state, 4), [4, 5, 6]);
        assert_eq!(as_control(&state).next_groups(), None);
    }

    #[test]
    fn impossible_sizes_are_refused_and_change_nothing() {
        let mut state = control();
        (2..=3).for_each(|uuid| drop(admit(&mut state, uuid)));
        assert_eq!(refusal(&resize(&mut state, 0, 3, false)), RefusalReason::LastVoter, "they do not run");
        (1..=3).for_each(|node| drop(register(&mut state, node, node as u8)));
        assert_eq!(refusal(&resize(&mut state, 65, 3, false)), RefusalReason::Malformed);
        assert_eq!(refusal(&resize(&mut state, 2, 2, false)), RefusalReason::Malformed);
        assert_eq!(refusal(&resize(&mut state, 2, 4, false)), RefusalReason::LastVoter);
        let control = as_control(&state);
        assert_eq!(
            (control.next_groups(), control.wanted_directory_nodes()),
            (None, DIRECTORY_NODES_DEFAULT)
        );
    }
}
