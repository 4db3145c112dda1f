//! Handover, the last step before a graceful shutdown: the member waits until other nodes have replaced it as leader and
//! voter.
//!
//! The leaders transfer these roles once the node has announced its shutdown. This module only decides how long the node
//! waits.

use std::time::{Duration, Instant};

use hearth_proto::{NodeId, planted_bug, v1};

use crate::membership::Registration;
use crate::node::NodeParts;
use crate::raft::Group;
use crate::state::{Control, is_serving};

/// Maximum wait for the announcement to commit, in election timeouts. If all nodes stop concurrently, no majority may be left
/// to commit it, and each node then stops after this time.
const ANNOUNCEMENT_ELECTIONS: u32 = 3;
/// Interval at which the node checks whether a group still needs it.
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// Announces that this process is shutting down, and waits until no group needs it or `deadline` has passed.
pub(super) async fn hand_over(node: &NodeParts, registration: &Registration, deadline: Instant) {
    planted_bug!(StopNotAnnounced => return);
    if is_cluster_stopping(node) {
        return;
    }
    let timeout = Duration::from_millis(node.tuning.election_ms.end) * ANNOUNCEMENT_ELECTIONS;
    if !registration.announce_stop(deadline.min(Instant::now() + timeout)).await {
        tracing::info!("no leader has confirmed that this node stops");
        return;
    }
    while node.groups.all().iter().any(|group| awaits_successor(node, group)) {
        if Instant::now() >= deadline {
            tracing::warn!("this node stops before another voter has replaced it");
            return;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Whether most voters of the control group are stopping or down, and no other node could take their votes.
fn is_cluster_stopping(node: &NodeParts) -> bool {
    let control = node.control.read();
    let voters = control.members().voters;
    !has_majority(&control, &voters) && !has_future_voter(&control, &voters)
}

/// Whether this node has a vote or the leadership of `group`, and should wait until another node has taken it.
fn awaits_successor(node: &NodeParts, group: &Group) -> bool {
    let own_id = node.config.node_id;
    let members = group.membership();
    if !members.voters.contains(&own_id) || group.stopped().is_some() {
        return false;
    }
    // Without a leader no vote can move. A state that is merely behind does not show that the others have left.
    let contact_timeout = Duration::from_millis(node.tuning.election_ms.end) * ANNOUNCEMENT_ELECTIONS;
    let is_stale = group.own_staleness().is_none_or(|age| age > contact_timeout);
    if is_stale && members.voters.iter().any(|voter| node.peers.is_unreachable(*voter)) {
        return false;
    }
    let is_leader = group.leading_term().is_some();

    let control = node.control.read();
    let is_successor = |member: &NodeId| *member != own_id && control.node(*member).is_some_and(may_vote);
    // A new learner needs a copy of the directory, so the node waits for one only if the group would otherwise stop.
    let keeps_majority = has_majority(&control, &members.voters);
    let awaits_learner = !keeps_majority && has_future_voter(&control, &members.voters);
    planted_bug!(NewLearnerNotAwaited => let awaits_learner = false);
    // During a change, the group needs a majority of the old voters too.
    members.joint
        || awaits_learner
        || members.learners.iter().any(is_successor)
        || (is_leader && keeps_majority && members.voters.iter().any(is_successor))
}

/// Whether a majority of `voters` are running and have not announced a shutdown.
fn has_majority(control: &Control, voters: &[NodeId]) -> bool {
    let staying = voters.iter().filter(|voter| control.node(**voter).is_some_and(is_staying));
    staying.count() > voters.len() / 2
}

/// Whether a node outside `voters` could get a vote.
fn has_future_voter(control: &Control, voters: &[NodeId]) -> bool {
    control.nodes().any(|node| may_vote(node) && !voters.contains(&NodeId(node.node_id)))
}

fn may_vote(record: &v1::NodeRecord) -> bool {
    is_staying(record) && !record.draining && !record.storage_only
}

fn is_staying(record: &v1::NodeRecord) -> bool {
    is_serving(record) && !record.is_stopping
}
