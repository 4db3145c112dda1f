//! Operator commands that drain and remove nodes and resize the directory. `versions` has the command that finalizes a
//! version.

pub(super) mod versions;

use std::time::Instant;

use hearth_proto::v1::command::Body;
use hearth_proto::v1::outcome::Kind;
use hearth_proto::{GroupId, NodeId, v1};
use v1::RefusalReason;

use super::LocalNode;
use crate::error::OperateError;
use crate::state::{Control, command};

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

    pub(crate) async fn resize_directory(&self, nodes: u32, deadline: Instant) -> Result<bool, OperateError> {
        self.operate(Body::ResizeDirectory(v1::ResizeDirectory { nodes }), deadline).await
    }

    /// Returns the refusal of a command that removes a node which a group cannot lose. Only the leader checks this,
    /// because it knows the members of the groups.
    pub(super) fn removal_refusal(&self, command: &v1::Command) -> Option<v1::CommandRefused> {
        let Some(Body::RemoveNode(remove)) = &command.body else { return None };
        self.control.leading_term()?;
        let node = NodeId(remove.node_id);
        let detail = self.read_local_control(|control| self.removal_risk(control, node)).flatten()?;
        Some(v1::CommandRefused { reason: RefusalReason::LastVoter.into(), detail })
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
        self.all_groups().find_map(|group| {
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
