//! Receiving side of the relay: a storage node follows one directory node, and switches to another if that one fails.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hearth_proto::{NodeId, v1};
use tokio::sync::watch;
use tonic::{Code, Streaming};

use super::preferred_directory_node;
use crate::config::{PROPOSE_RETRY_MS, Tuning};
use crate::membership::Introductions;
use crate::node::{ControlState, Leaders, Links, LocalGroups, NodeParts, RelayedLeader, SaveOutcome};
use crate::raft::{MemberContact, Peers};
use crate::roles::staleness_from_wire;

/// Shortest interval at which the control state is saved. A restarted node starts with the saved state, so that it knows the
/// directory nodes, the namespaces and the pins even if it reaches no other node.
const SAVE_INTERVAL: Duration = Duration::from_secs(5);
/// Interval at which a storage node returns to its preferred directory node. Otherwise a rolling restart would leave all
/// lookups with a few directory nodes, and new ones would receive none.
const REBALANCE_INTERVAL: Duration = Duration::from_secs(10);
/// Largest control state that a node accepts (INV-BOUND).
const STATE_BYTES_MAX: usize = 1 << 30;
/// Multiple of the relay's timeout after which a node without contact with a leader counts as cut off.
const STALE_FACTOR: u32 = 3;

/// Receives the control state and the leaders from a directory node.
pub(crate) struct Follower {
    tuning: Tuning,
    /// Whether this node never becomes a directory node.
    is_storage_only: bool,
    control: Arc<ControlState>,
    groups: Arc<LocalGroups>,
    leaders: Arc<Leaders>,
    links: Arc<Links>,
    peers: Peers,
    introductions: Arc<Introductions>,
    /// The directory node to which queries go. `None` after none of them has responded.
    followed: watch::Sender<Option<NodeId>>,
    saves: ControlSaves,
    /// Number of streams that this node has tried to open since the last message.
    attempts_without_message: usize,
    /// Directory nodes that are skipped until all have been tried.
    tried: Vec<NodeId>,
    /// Whether the last stream has ended only because another directory node is preferred.
    is_rebalancing: bool,
}

/// The writes of the relayed control state to the disk so far.
#[derive(Default)]
struct ControlSaves {
    /// The last log entry that the saved state reflects; zero before the first successful write.
    saved_index: u64,
    /// When the last write finished, successfully or not.
    attempted_at: Option<Instant>,
}

impl Follower {
    pub(super) fn new(
        parts: &NodeParts,
        introductions: Arc<Introductions>,
        followed: watch::Sender<Option<NodeId>>,
    ) -> Self {
        Self {
            tuning: parts.tuning.clone(),
            is_storage_only: parts.config.storage_only,
            control: parts.control.clone(),
            groups: parts.groups.clone(),
            leaders: parts.leaders.clone(),
            links: parts.links.clone(),
            peers: parts.peers.clone(),
            introductions,
            followed,
            saves: ControlSaves::default(),
            attempts_without_message: 0,
            tried: Vec::new(),
            is_rebalancing: false,
        }
    }

    /// Receives the control state from one directory node after another, as long as this node does not have the directory. A
    /// directory node does so too while it has no contact with a leader, because it may have been removed from the groups.
    /// Never returns.
    pub(crate) async fn run(mut self) {
        loop {
            if self.groups.has_whole_directory() {
                self.leaders.set_relayed(BTreeMap::new());
                // A node that the leader has removed from the group receives no notice of that, only silence.
                let has_contact = self.groups.control_staleness().is_some_and(|age| age < self.stale_after());
                if has_contact {
                    tokio::time::sleep(self.tuning.relay_interval()).await;
                    continue;
                }
            } else if !self.knows_directory_node() {
                self.introductions.introduce_to_all().await;
            }

            let directory_node_count = self.leaders.other_directory_nodes().len();
            self.follow_next(directory_node_count).await;
            // Messages save the state only at intervals, and no message follows the last changes before an outage.
            self.save_control().await;

            let has_tried_all = self.attempts_without_message >= directory_node_count;
            let pause = if has_tried_all {
                self.tuning.relay_interval()
            } else {
                Duration::from_millis(PROPOSE_RETRY_MS)
            };
            tokio::time::sleep(pause).await;
        }
    }

    /// Whether this node has the address of any directory node.
    fn knows_directory_node(&self) -> bool {
        let directory_nodes = self.leaders.other_directory_nodes();
        !self.peers.addresses(directory_nodes.into_iter()).is_empty()
    }

    /// Chooses a directory node that was not tried yet, and applies its updates until its stream ends. Also decides where
    /// this node's queries go meanwhile. `directory_node_count` is the number of directory nodes other than this node.
    async fn follow_next(&mut self, directory_node_count: usize) {
        // Once all directory nodes have been tried, each one is tried again.
        if self.preferred_directory_node(&self.tried).is_none() {
            self.tried.clear();
        }
        let Some(MemberContact { node, address }) = self.preferred_directory_node(&self.tried) else {
            return;
        };

        // Decide where lookups go until the first message of the chosen node arrives.
        let has_tried_all = self.attempts_without_message >= directory_node_count;
        if self.is_rebalancing {
            // After a voluntary change, lookups use the previous directory node until the new one responds.
            self.is_rebalancing = false;
        } else if has_tried_all {
            // No directory node has responded. Lookups miss immediately until one of them sends a message (INV-HARMLESS).
            self.direct_queries_to(None);
        } else {
            self.direct_queries_to(Some(node));
        }

        self.tried.push(node);
        self.attempts_without_message += 1;
        match self.follow(node, &address).await {
            Ok(()) => {}
            // No other directory node can help, so the operator has to act.
            Err(error) if error.kind() == io::ErrorKind::Unsupported => {
                tracing::error!(%node, %error, "this node cannot follow its cluster; start a newer build");
            }
            Err(error) => tracing::debug!(%node, %error, "the stream of a directory node has ended"),
        }
    }

    /// The directory node to follow among those that are not in `tried`.
    fn preferred_directory_node(&self, tried: &[NodeId]) -> Option<MemberContact> {
        preferred_directory_node(&self.control, &self.leaders, &self.links, &self.peers, tried)
    }

    /// Sets the directory node to which this node sends its queries; `None` marks this node as cut off. Queries in flight
    /// are notified only if the value changes, because a notification makes them start again.
    fn direct_queries_to(&self, node: Option<NodeId>) {
        self.followed.send_if_modified(|followed| {
            let previous = std::mem::replace(followed, node);
            previous != node
        });
    }

    /// Time without contact with a leader after which a node counts as cut off.
    fn stale_after(&self) -> Duration {
        self.tuning.relay_timeout() * STALE_FACTOR
    }

    /// Opens a stream to the directory node `node`, applies its messages, and directs this node's queries to it.
    ///
    /// Returns `Ok` when another directory node is preferred, or this node has the directory itself. Returns an error
    /// when the stream fails or falls silent, or `node` has had no contact with a leader for too long.
    async fn follow(&mut self, node: NodeId, address: &str) -> io::Result<()> {
        let timeout = self.tuning.relay_timeout();
        let mut updates = self.open_stream(node, address).await?;
        let opened_at = Instant::now();
        let mut rebalance_at = opened_at + REBALANCE_INTERVAL;
        let mut was_avoided = self.links.should_avoid(node);
        let mut state_parts = Vec::new();
        loop {
            let received = tokio::time::timeout(timeout, updates.message()).await?;
            let Some(update) = received.map_err(io::Error::other)? else {
                return Err(io::ErrorKind::UnexpectedEof.into());
            };
            let staleness = staleness_from_wire(update.staleness_ms).unwrap_or(Duration::MAX);
            self.apply_update(update, &mut state_parts)?;
            if std::mem::take(&mut self.attempts_without_message) > 0 && staleness < timeout {
                tracing::info!(%node, "this node follows a directory node");
            }
            self.direct_queries_to(Some(node));
            self.save_control().await;
            if self.groups.has_whole_directory() {
                return Ok(());
            }

            // A directory node without a leader still serves lookups, so it is followed for a while before the next one.
            if staleness > self.stale_after() && opened_at.elapsed() > self.stale_after() {
                return Err(io::Error::other("it has no contact with a leader"));
            }
            // This directory node works. If it fails, all others are tried before it.
            if staleness < timeout {
                self.tried.retain(|tried| *tried == node);
            }

            // The stream has small messages on an old connection, so it survives faults that break lookups. A node that is
            // followed only because the preferred one has failed stays until the next interval.
            let is_avoided = self.links.should_avoid(node);
            let should_leave = is_avoided && !was_avoided;
            was_avoided = is_avoided;
            if should_leave || Instant::now() >= rebalance_at {
                let preferred = self.preferred_directory_node(&[]);
                if preferred.is_some_and(|preferred| preferred.node != node) {
                    self.tried.clear();
                    self.is_rebalancing = true;
                    return Ok(());
                }
                rebalance_at = Instant::now() + REBALANCE_INTERVAL;
            }
        }
    }

    /// Asks a directory node for its updates, and records whether that node is reachable.
    async fn open_stream(&self, node: NodeId, address: &str) -> io::Result<Streaming<v1::ControlUpdate>> {
        let request = v1::FollowControlRequest {
            epoch: self.peers.epoch_bytes(),
            node_id: self.control.node_id().0,
            applied_index: self.control.copies().relayed_index(),
            holds_directory: self.groups.has_whole_directory(),
            may_have_logs: !self.is_storage_only || self.groups.control().is_some(),
        };
        let mut client = self.peers.cluster_client(node, address).map_err(io::Error::other)?;
        let opened = tokio::time::timeout(self.tuning.relay_timeout(), client.follow_control(request)).await;

        let has_answered = match &opened {
            Ok(Ok(_)) => true,
            // The node refuses with this code if it is no directory node.
            Ok(Err(status)) => status.code() == Code::FailedPrecondition,
            Err(_) => false,
        };
        self.peers.record_call(node, has_answered);

        let response = opened?.map_err(io::Error::other)?;
        Ok(response.into_inner())
    }

    /// Applies one message from the followed directory node to this node's control state, replicated time and leaders.
    /// `state_parts` collects the control state parts when the state spans several messages.
    fn apply_update(&self, update: v1::ControlUpdate, state_parts: &mut Vec<u8>) -> io::Result<()> {
        if state_parts.len() + update.state_part.len() > STATE_BYTES_MAX {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        state_parts.extend_from_slice(&update.state_part);
        if update.ends_state {
            let whole_state = std::mem::take(state_parts);
            self.control.install_relayed(&whole_state)?;
        }
        for entry in &update.entries {
            self.control.apply_relayed(entry)?;
        }

        self.control.observe_time(update.time_ms);
        self.record_leaders(&update);
        self.groups.record_left_groups(update.left_groups);

        // The entries may have changed the directory nodes, and a storage node needs connections only to those.
        let members = self.control.read().members();
        if !update.entries.is_empty() && !members.contains(self.control.node_id()) {
            self.peers.retain_connections(|node| members.contains(node));
        }
        Ok(())
    }

    /// Records the leaders that a directory node reports in `update`, and when that node last had contact with the
    /// control leader. Groups in which this node is a member are skipped, because it learns their leaders through Raft.
    fn record_leaders(&self, update: &v1::ControlUpdate) {
        let own_id = self.control.node_id();
        let is_directory_node = self.control.read().has_member(own_id);
        let staleness = staleness_from_wire(update.staleness_ms);
        let confirmed_at = staleness.and_then(|age| Instant::now().checked_sub(age));

        let mut relayed = BTreeMap::new();
        for group in self.control.group_ids() {
            let is_member = is_directory_node
                && self.groups.find(group).is_some_and(|local| local.membership().contains(own_id));
            if is_member {
                continue;
            }
            let reported = update.leaders.iter().find(|leader| leader.group_id == group.0);
            let leader = reported.map(|leader| NodeId(leader.node_id));
            relayed.insert(group, RelayedLeader { leader, confirmed_at });
        }
        self.leaders.set_relayed(relayed);
    }

    /// Writes the control state that directory nodes have relayed to the disk, so that this node has it after a restart.
    /// Does nothing if the state is saved already, or if the last attempt was less than [`SAVE_INTERVAL`] ago.
    async fn save_control(&mut self) {
        let index = self.control.copies().relayed_index();
        if self.saves.is_due(index, Instant::now()) {
            let outcome = self.groups.save_relayed_control().await;
            self.saves.record(index, outcome, Instant::now());
        }
    }
}

impl ControlSaves {
    /// Whether the state that reflects the log up to `index` should be written now.
    fn is_due(&self, index: u64, now: Instant) -> bool {
        let has_state = index > 0;
        let is_too_soon = self.attempted_at.is_some_and(|at| now.duration_since(at) < SAVE_INTERVAL);
        has_state && index != self.saved_index && !is_too_soon
    }

    /// Records the outcome of saving the state that reflects the log up to `index`.
    fn record(&mut self, index: u64, outcome: SaveOutcome, now: Instant) {
        match outcome {
            SaveOutcome::Saved => {
                self.saved_index = index;
                self.attempted_at = Some(now);
            }
            // The state stays unsaved, so the write is repeated after the interval (INV-RECOVER).
            SaveOutcome::Failed => self.attempted_at = Some(now),
            SaveOutcome::NotAttempted => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_save_is_repeated_although_the_state_is_unchanged() {
        let mut saves = ControlSaves::default();
        let start = Instant::now();
        saves.record(7, SaveOutcome::Failed, start);
        assert!(!saves.is_due(7, start + SAVE_INTERVAL / 2));
        assert!(saves.is_due(7, start + SAVE_INTERVAL), "INV-RECOVER");

        saves.record(7, SaveOutcome::Saved, start + SAVE_INTERVAL);
        assert!(!saves.is_due(7, start + 2 * SAVE_INTERVAL));
        assert!(saves.is_due(8, start + 2 * SAVE_INTERVAL));
    }
}
