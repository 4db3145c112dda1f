//! The control leader's decision to declare nodes down.
//!
//! Heartbeats need incoming connections, whereas Raft runs on the leader's outgoing ones. A leader can therefore miss
//! heartbeats from healthy nodes and still lead. It suspects itself first if silent nodes respond to probes (INV-GRAY).

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use hearth_proto::v1::command::Body;
use hearth_proto::{Incarnation, NodeId, planted_bug, v1};

use super::propose_to_group;
use crate::config::{HEARTBEAT_MS, Tuning};
use crate::membership::FailureDetector;
use crate::node::{ControlState, LinkDiagnosis, Links, NodeParts};
use crate::raft::Group;

/// Silence after which a heartbeat is missing, and the node is probed before others.
const LATE_AFTER: Duration = Duration::from_millis(2 * HEARTBEAT_MS);
/// Multiple of the timeout after which a silent node is declared down although it responds to probes. A leader change takes
/// less time.
const SPARED_TIMEOUTS: u32 = 3;
/// If at least this many silent nodes respond to probes, the leader distrusts all missed heartbeats. In a large cluster it
/// cannot probe every silent node.
const RESPONDING_NODES_MIN: usize = 2;

/// Declares nodes down while this node leads the control group.
#[derive(Debug)]
pub(super) struct SilentNodes {
    tuning: Tuning,
    control: Arc<ControlState>,
    links: Arc<Links>,
    failure_detector: Arc<FailureDetector>,
}

/// A node that is listed as up, and whose heartbeat is missing.
struct LateNode {
    node: NodeId,
    incarnation: Incarnation,
    silence: Duration,
    /// Whether the node has announced its shutdown, which explains the silence.
    is_stopping: bool,
}

impl SilentNodes {
    pub(super) fn new(parts: &NodeParts, failure_detector: Arc<FailureDetector>) -> Self {
        Self {
            tuning: parts.tuning.clone(),
            control: parts.control.clone(),
            links: parts.links.clone(),
            failure_detector,
        }
    }

    /// Proposes to declare the nodes down whose heartbeats are missing, and waits for the results. Called at each tick of
    /// the leader duties, also while this node does not lead.
    pub(super) async fn check(&self, control_group: &Group) {
        let term = control_group.leading_term();
        self.failure_detector.tick(term, Instant::now());
        if term.is_none() {
            self.links.set_late_nodes(Vec::new());
            return;
        }

        let diagnosis = self.links.diagnosis();
        // The proposals run in parallel, because many nodes may fail together, such as those of a rack.
        let silent_nodes = self.find_silent_nodes(&diagnosis).into_iter();
        join_all(silent_nodes.map(|late| {
            declare_down(control_group, late.node, late.incarnation, "its heartbeats are missing")
        }))
        .await;

        if let Some((router, incarnation)) = self.find_stuck_router(&diagnosis) {
            declare_down(
                control_group,
                router,
                incarnation,
                "it is the router, and other nodes cannot use it",
            )
            .await;
        }
    }

    /// Returns the nodes whose heartbeats have been missing for longer than the timeout, unless the cause may be this
    /// leader's own link.
    fn find_silent_nodes(&self, diagnosis: &LinkDiagnosis) -> Vec<LateNode> {
        let timeout = self.failure_detector.adapt(Duration::from_millis(self.tuning.node_down_after_ms));
        let late_after = LATE_AFTER.min(timeout);
        let now = Instant::now();
        let mut late_nodes = self.find_late_nodes(late_after, now);
        self.links.set_late_nodes(late_nodes.iter().map(|late| late.node).collect());
        planted_bug!(SilenceTrusted => return late_nodes.into_iter().filter(|late| late.silence > timeout).collect());

        let is_responding = |late: &LateNode| {
            let missed_at = now - (late.silence - late_after);
            !diagnosis.is_unusable(late.node)
                && self.links.has_responded(late.node, late.incarnation, missed_at)
        };
        let responding_nodes: Vec<NodeId> =
            late_nodes.iter().filter(|late| is_responding(late)).map(|late| late.node).collect();
        let has_own_fault = diagnosis.has_network_fault(self.control.node_id());
        let doubts_all = has_own_fault || responding_nodes.len() >= RESPONDING_NODES_MIN;

        late_nodes.retain(|late| {
            let is_doubted =
                !diagnosis.is_unusable(late.node) && (doubts_all || responding_nodes.contains(&late.node));
            let is_spared = is_doubted && (has_own_fault || late.silence <= timeout * SPARED_TIMEOUTS);
            late.silence > timeout && (late.is_stopping || !is_spared)
        });
        late_nodes
    }

    /// Returns the nodes that are listed as up and have been silent for longer than `late_after`. The silence of a newly
    /// registered incarnation starts when this function first sees it.
    fn find_late_nodes(&self, late_after: Duration, now: Instant) -> Vec<LateNode> {
        let control = self.control.read();
        let mut late_nodes = Vec::new();
        for record in control.nodes() {
            let node = NodeId(record.node_id);
            let Some(incarnation) = control.serving_incarnation(node) else { continue };
            self.failure_detector.observe(node, incarnation, now);
            let silence = self.failure_detector.time_since_heartbeat(node, incarnation, now);
            if silence > late_after {
                late_nodes.push(LateNode { node, incarnation, silence, is_stopping: record.is_stopping });
            }
        }
        late_nodes
    }

    /// Returns the router if its network is faulty and no learner can take its vote. The role goes to the voter that has been up
    /// longest, so it then moves only if the node has to register again.
    fn find_stuck_router(&self, diagnosis: &LinkDiagnosis) -> Option<(NodeId, Incarnation)> {
        let running_nodes = self.links.running_nodes();
        let control = self.control.read();
        let router = control.router().filter(|router| running_nodes.contains(&NodeId(router.node_id)))?;
        let router_id = NodeId(router.node_id);
        if !diagnosis.has_network_fault(router_id) || diagnosis.is_unusable(self.control.node_id()) {
            return None;
        }
        let is_fit = |learner: &NodeId| {
            let is_up = control.node(*learner).is_some_and(|node| node.state() == v1::NodeState::Up);
            is_up && !diagnosis.is_unusable(*learner)
        };
        // A draining leader would not become the router, so the node would be declared down again and again.
        let is_leader_draining = control.node(self.control.node_id()).is_none_or(|leader| leader.draining);
        if is_leader_draining || control.members().learners.iter().any(is_fit) {
            return None;
        }
        Some((router_id, Incarnation(router.incarnation)))
    }
}

/// Proposes to list an incarnation of a node as down, which makes its replicas invalid.
async fn declare_down(control_group: &Group, node: NodeId, incarnation: Incarnation, reason: &str) {
    let down = v1::NodeDown { node_id: node.0, incarnation: incarnation.0 };
    let is_applied = propose_to_group(control_group, Body::NodeDown(down)).await;
    if is_applied {
        tracing::warn!(%node, %incarnation, "declared down: {reason}");
    }
}
