//! Operator commands that drain and remove nodes and resize the directory. `versions` has the command that finalizes a
//! version.

pub(super) mod versions;

use std::borrow::Cow;
use std::time::Instant;

use hearth_proto::v1::command::Body;
use hearth_proto::v1::outcome::Kind;
use hearth_proto::{GroupId, NodeId, v1};
use v1::RefusalReason;

use super::LocalNode;
use crate::error::OperateError;
use crate::state::{Control, RETENTIONS_MAX, State, command};

impl LocalNode {
    pub(crate) async fn drain_node(
        &self,
        node: NodeId,
        undo: bool,
        deadline: Instant,
    ) -> Result<bool, OperateError> {
        self.operate(Body::DrainNode(v1::DrainNode { node_id: node.0, undo }), deadline).await
    }

    pub(crate) async fn remove_node(
        &self,
        node: NodeId,
        force: bool,
        deadline: Instant,
    ) -> Result<bool, OperateError> {
        self.operate(Body::RemoveNode(v1::RemoveNode { node_id: node.0, force }), deadline).await
    }

    pub(crate) async fn operate(&self, body: Body, deadline: Instant) -> Result<bool, OperateError> {
        match self.propose(GroupId::CONTROL, command::new(body), deadline).await? {
            (index, Kind::Done(done)) => {
                // The command is committed, even if this node has not applied it in time.
                self.wait_applied(GroupId::CONTROL, index, deadline).await.ok();
                Ok(done.changed)
            }
            (_, other) => Err(OperateError::Unexpected { detail: format!("{other:?}") }),
        }
    }

    pub(crate) async fn resize_directory(
        &self,
        v1::ResizeDirectoryRequest { groups, nodes, force }: v1::ResizeDirectoryRequest,
        deadline: Instant,
    ) -> Result<bool, OperateError> {
        let resize = v1::ResizeDirectory { groups, nodes, force, founders: Vec::new() };
        self.operate(Body::ResizeDirectory(resize), deadline).await
    }

    /// Checks and completes an operator's command on the leader, which knows the members of the groups.
    ///
    /// # Errors
    /// The refusal for the operator.
    pub(super) fn complete_operation<'a>(
        &self,
        command: &'a v1::Command,
    ) -> Result<Cow<'a, v1::Command>, v1::CommandRefused> {
        let refused =
            |reason: RefusalReason, detail| Err(v1::CommandRefused { reason: reason.into(), detail });
        match command.body.as_ref().filter(|_| self.control.leading_term().is_some()) {
            Some(Body::RemoveNode(remove)) => {
                let risk =
                    self.read_local_control(|control| self.removal_risk(control, NodeId(remove.node_id)));
                risk.flatten()
                    .map_or(Ok(Cow::Borrowed(command)), |detail| refused(RefusalReason::LastVoter, detail))
            }
            Some(Body::ResizeDirectory(resize))
                if resize.groups != 0 && !self.has_memory_for_new_groups() =>
            {
                let detail = "new groups need as much memory as the current ones, and the directory has more than half \
                              of its limit; raise --directory-memory on the directory nodes";
                refused(RefusalReason::Quota, detail.into())
            }
            Some(Body::ResizeDirectory(resize))
                if (1..self.groups_for_retentions()).contains(&resize.groups) =>
            {
                let needed = self.groups_for_retentions();
                let detail = format!(
                    "the retentions need {needed} groups; choose that many, or wait until some expire"
                );
                refused(RefusalReason::Quota, detail)
            }
            Some(Body::ResizeDirectory(resize)) if resize.force && self.is_switching_groups() => {
                let detail =
                    "the directory is switching to its new groups; repeat the command in a few seconds";
                refused(RefusalReason::InUse, detail.into())
            }
            Some(Body::ResizeDirectory(resize)) => {
                let founders = self.control.members().0.into_iter().map(|voter| voter.0).collect();
                let body = Body::ResizeDirectory(v1::ResizeDirectory { founders, ..resize.clone() });
                Ok(Cow::Owned(v1::Command { body: Some(body), ..*command }))
            }
            _ => Ok(Cow::Borrowed(command)),
        }
    }

    /// The number of groups that can keep all current retentions.
    fn groups_for_retentions(&self) -> u32 {
        let counts = self.serving_groups().map(|group| match &group.replicated().state {
            State::Directory(directory) => directory.expiring().retentions().blocks().count(),
            State::Control(_) => 0,
        });
        counts.sum::<usize>().div_ceil(RETENTIONS_MAX) as u32
    }

    /// Whether the last step of a change of groups has begun and can end. Other groups would then take over while empty.
    fn is_switching_groups(&self) -> bool {
        self.current_set().is_some_and(|set| set.is_sealed())
            && self.all_groups().all(|group| group.has_leader())
    }

    fn has_memory_for_new_groups(&self) -> bool {
        self.serving_groups().map(|group| group.memory_bytes()).sum::<u64>()
            <= self.config.directory_memory_bytes / 2
    }

    /// Returns why a group cannot lose this node, if that is so: too few of its other voters are up, and no other node can
    /// replace the node. A leader never takes such a step; this check reports it before the removal is committed.
    pub(crate) fn removal_risk(&self, control: &Control, node: NodeId) -> Option<String> {
        if control.is_removed(node) {
            return None;
        }
        let is_up = |id: &NodeId| control.serving_incarnation(*id).is_some();
        let has_replacement = |voters: &[NodeId]| {
            control.nodes().any(|record| {
                let id = NodeId(record.node_id);
                !voters.contains(&id) && is_up(&id) && !record.storage_only && !record.draining
            })
        };
        self.serving_groups().find_map(|group| {
            let members = group.membership();
            if !members.voters.contains(&node) || has_replacement(&members.voters) {
                return None;
            }
            let other_voters: Vec<NodeId> = members.voters.into_iter().filter(|id| *id != node).collect();
            let down_voters: Vec<String> =
                other_voters.iter().filter(|id| !is_up(id)).map(ToString::to_string).collect();
            let up_count = other_voters.len() - down_voters.len();
            (up_count <= other_voters.len() / 2).then(|| {
                if let Some(leaving) = other_voters.iter().find(|id| control.is_removed(**id)) {
                    return format!(
                        "node {leaving} has not left group {} yet; retry in a few seconds",
                        group.id()
                    );
                }
                let down = match down_voters.as_slice() {
                    [] => "it is its last voter".to_owned(),
                    down_voters => format!("of its other voters, {} are down", down_voters.join(", ")),
                };
                format!(
                    "group {} cannot lose node {node}: {down}; add a node first, without --storage-only",
                    group.id()
                )
            })
        })
    }
}
