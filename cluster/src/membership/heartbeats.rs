//! Heartbeat handling on the control leader.

use std::sync::Arc;
use std::time::Instant;

use hearth_proto::{GroupId, Incarnation, NodeId, v1};
use v1::send_heartbeat_response::Result as HeartbeatReply;

use super::failure_detector::FailureDetector;
use super::other_clusters::RecentMember;
use crate::node::{ControlState, Leaders, Links, LocalGroups, NodeParts, not_leader};
use crate::state::Control;

/// How far a node's incarnation may be ahead of the state that this leader has applied.
const INCARNATION_LEAD_MAX: u64 = 1_000;

/// Responds to heartbeats, and forwards one node's reports to all nodes.
#[derive(Debug)]
pub(crate) struct HeartbeatReceiver {
    control: Arc<ControlState>,
    groups: Arc<LocalGroups>,
    leaders: Arc<Leaders>,
    links: Arc<Links>,
    failure_detector: Arc<FailureDetector>,
    /// The last reported member of another cluster that takes precedence.
    preceding_member: RecentMember,
    /// The name of the last node that reported running out of file descriptors.
    exhausted_node: RecentMember,
}

impl HeartbeatReceiver {
    pub(crate) fn new(parts: &NodeParts, failure_detector: Arc<FailureDetector>) -> Self {
        Self {
            control: parts.control.clone(),
            groups: parts.groups.clone(),
            leaders: parts.leaders.clone(),
            links: parts.links.clone(),
            failure_detector,
            preceding_member: RecentMember::default(),
            exhausted_node: RecentMember::default(),
        }
    }

    /// Records a heartbeat and returns the reply for its sender. If this node is not the control leader, the reply names
    /// the leader that it knows.
    ///
    /// An acknowledgement repeats two recent reports from any node, so that all nodes receive them: a member of another
    /// cluster that takes precedence over this one, and a node without file descriptors. It also names the unusable directory
    /// nodes.
    pub(crate) fn receive(&self, heartbeat: &v1::SendHeartbeatRequest) -> HeartbeatReply {
        let Some(term) = self.groups.control().and_then(|group| group.leading_term()) else {
            let leader = self.leaders.leader_with_address(GroupId::CONTROL);
            return HeartbeatReply::NotLeader(not_leader(leader));
        };
        let diagnosis = self.links.diagnosis();
        let control = self.control.read();
        let sender = match self.check_sender(&control, heartbeat) {
            Ok(record) => record,
            Err(reply) => return reply,
        };

        let node = NodeId(heartbeat.node_id);
        let incarnation = Incarnation(heartbeat.incarnation);
        self.failure_detector.record_heartbeat(term, node, incarnation, Instant::now());

        if !heartbeat.preceding_member.is_empty() {
            self.preceding_member.set(&heartbeat.preceding_member);
        }
        if heartbeat.lacks_descriptors {
            self.exhausted_node.set(&sender.name);
        }
        let unusable_nodes = diagnosis.unusable_nodes().filter(|node| control.has_member(*node));
        HeartbeatReply::Ack(v1::HeartbeatAck {
            unusable_node_ids: unusable_nodes.map(|node| node.0).collect(),
            preceding_member: self.preceding_member.current().unwrap_or_default(),
            exhausted_node: self.exhausted_node.current().unwrap_or_default(),
        })
    }

    /// Checks that the sender of a heartbeat is up with the incarnation in the heartbeat, and returns the sender's
    /// record.
    ///
    /// # Errors
    /// The reply for a sender that is not up with the incarnation in its heartbeat.
    fn check_sender<'a>(
        &self,
        control: &'a Control,
        heartbeat: &v1::SendHeartbeatRequest,
    ) -> Result<&'a v1::NodeRecord, HeartbeatReply> {
        let node = NodeId(heartbeat.node_id);
        let register_again = HeartbeatReply::RegisterAgain(v1::RegisterAgain {});
        let Some(record) = control.node(node) else { return Err(register_again) };

        if record.state() == v1::NodeState::Removed {
            // A removed node is notified only after it has lost all its votes, because until then a group may need it.
            let has_vote = self.groups.all().iter().any(|group| group.membership().voters.contains(&node));
            if has_vote {
                return Err(register_again);
            }
            return Err(HeartbeatReply::Removed(v1::NodeRemoved { is_expired: record.is_expired }));
        }

        let is_other_process = record.boot_id != heartbeat.boot_id;
        if is_other_process && record.incarnation > heartbeat.incarnation {
            return Err(HeartbeatReply::Superseded(v1::NodeSuperseded { incarnation: record.incarnation }));
        }

        // A slightly newer incarnation than the registered one was committed, and this leader will apply it.
        let incarnation_lead = heartbeat.incarnation.saturating_sub(record.incarnation);
        let is_slightly_ahead = (1..=INCARNATION_LEAD_MAX).contains(&incarnation_lead);
        let is_serving = control.serving_incarnation(node) == Some(Incarnation(heartbeat.incarnation));
        if !is_serving && !is_slightly_ahead {
            return Err(register_again);
        }
        Ok(record)
    }
}
