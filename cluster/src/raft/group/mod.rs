//! One Raft group on this node, with the operations for the rest of the crate.

mod membership;
mod proposals;
mod reads;
mod staleness;
mod start;
mod stop_reason;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use hearth_proto::limits::RAFT_ELECTION_MS_MAX;
use hearth_proto::{GroupId, NodeId, v1};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{Fatal, ForwardToLeader, InitializeError, RaftError};
use openraft::impls::BasicNode;
use openraft::{Instant as _, Raft, RaftMetrics};
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use tokio::sync::Semaphore;

use self::membership::Discard;
pub(crate) use self::proposals::{PendingProposal, ProposalResult};
pub(crate) use self::reads::{ApplyWaitResult, ReadIndexResult};
pub(super) use self::staleness::CommitReport;
use self::staleness::StalenessTracker;
pub(crate) use self::start::OpenedGroup;
pub(crate) use self::stop_reason::StopReason;
use super::group_time::GroupTime;
use super::replicated_state::{LogPosition, MemberContact, ReplicatedState};
use super::snapshot::SnapshotReceiver;
use super::state_machine::{ApplyEvents, SnapshotTrigger, StateCheck, StateMachine};
use super::types::{AppendResponse, LogId, TypeConfig, Vote};
use crate::state::State;

/// How long this node may be out of contact with a group's majority before it is no longer ready.
pub(crate) const QUORUM_LOST_AFTER: Duration = Duration::from_secs(10);
/// Largest number of log entries by which a learner may lag behind the leader and still become a voter.
const VOTER_LAG_ENTRIES_MAX: u64 = 1_000;
/// Longest wait before a snapshot is requested again. A request has no effect while another snapshot is being written.
#[cfg(test)]
const SNAPSHOT_RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Interval at which a caller that waits for another leader checks whether a stopped group runs again. A restarted group
/// publishes its metrics in a new channel, so the old one cannot report the restart.
const RESTART_POLL_INTERVAL: Duration = Duration::from_millis(RAFT_ELECTION_MS_MAX);

const _: () = assert!(
    RAFT_ELECTION_MS_MAX * 4 < QUORUM_LOST_AFTER.as_millis() as u64,
    "a node must stay ready during an election"
);

/// Why a group cannot do an operation.
#[derive(Debug, thiserror::Error)]
pub(crate) enum GroupError {
    #[error("the store of group {group} cannot be read")]
    Store { group: GroupId, source: io::Error },
    #[error("group {group} cannot run: {detail}")]
    Raft { group: GroupId, detail: String },
}

/// The progress of a group's log on this node.
#[derive(Clone, Copy, Debug)]
pub(super) struct LogProgress {
    pub(super) vote: Vote,
    /// The index of the last entry; zero if there is none.
    pub(super) last_index: u64,
    /// The last entry that this node knows to be committed.
    pub(super) committed: Option<LogId>,
}

/// A running group.
#[derive(Debug)]
pub(crate) struct Group {
    id: GroupId,
    /// Replaced when the group is restarted.
    raft: RwLock<Raft<TypeConfig, StateMachine>>,
    machine: StateMachine,
    replicated: Arc<RwLock<ReplicatedState>>,
    apply_events: Arc<ApplyEvents>,
    snapshot_trigger: SnapshotTrigger,
    /// The replicated time: the latest stamp of an applied command.
    time_ms: Arc<AtomicU64>,
    /// The running time of the group, which also advances between commands.
    time: GroupTime,
    state_check: StateCheck,
    snapshot_receiver: Arc<tokio::sync::Mutex<SnapshotReceiver>>,
    staleness: Mutex<StalenessTracker>,
    /// False until the data directory is known to be current.
    may_vote: AtomicBool,
    /// The index up to which this node has discarded its log. Until it has applied these entries again, its vote could elect
    /// a leader that is missing them (INV-MEMBER).
    discarded_index: AtomicU64,
    discard: RwLock<Discard>,
    /// One permit for each node that reports its inventory to this leader.
    pub(crate) resync_permits: Arc<Semaphore>,
}

impl Group {
    pub(crate) fn id(&self) -> GroupId {
        self.id
    }

    /// The metrics of openraft: term, vote, log, leader and members.
    #[cfg(feature = "sim")]
    pub(crate) fn describe(&self) -> String {
        self.raft().metrics().borrow_watched().to_string()
    }

    /// Allows this node to vote and to start elections, or forbids both.
    ///
    /// A node that has discarded its log gets no permission until it has applied the discarded entries again, because its
    /// vote could elect a leader that is missing them. The caller must repeat the call after that.
    pub(crate) fn set_may_vote(&self, is_allowed: bool) {
        let may_vote = is_allowed && self.applied_index() >= self.discarded_index.load(Ordering::Relaxed);
        self.raft().runtime_config().elect(may_vote);
        self.may_vote.store(may_vote, Ordering::Relaxed);
    }

    /// Returns the log index at which this node's state digest differs from the majority digest, which shows that the state
    /// is damaged. Returns `None` if no difference is known.
    ///
    /// On a leader, the call first determines the majority digest, which later appends send to the other members.
    pub(crate) fn diverged_at(&self) -> Option<u64> {
        if self.is_leader() {
            let member_count = self.membership().all().count();
            self.state_check.compare(member_count);
        }
        self.state_check.diverged_at()
    }

    /// Returns whether the members should compare their states: `interval` has passed, and entries were applied since the
    /// last comparison. If so, the next interval starts, and the caller must propose a `CheckState` command, at which each
    /// member computes its digest.
    pub(crate) fn begin_state_check_if_due(&self, interval: Duration) -> bool {
        self.state_check.begin_if_due(interval, self.applied_index(), Instant::now())
    }

    pub(super) fn state_check(&self) -> &StateCheck {
        &self.state_check
    }

    /// The time of the group on this node.
    pub(super) fn time(&self) -> &GroupTime {
        &self.time
    }

    pub(crate) fn may_vote(&self) -> bool {
        self.may_vote.load(Ordering::Relaxed)
    }

    /// Locks the replicated state for reading. No log entry is applied meanwhile, so callers hold the lock only
    /// briefly.
    pub(crate) fn replicated(&self) -> RwLockReadGuard<'_, ReplicatedState> {
        self.replicated.read()
    }

    /// The index of the last applied entry.
    fn applied_index(&self) -> u64 {
        self.replicated().applied_index()
    }

    /// The events from entries that are applied here.
    pub(crate) fn apply_events(&self) -> &ApplyEvents {
        &self.apply_events
    }

    /// A handle to openraft for the current run of the group. The handle does not follow a restart, so callers do not
    /// keep it.
    pub(super) fn raft(&self) -> Raft<TypeConfig, StateMachine> {
        self.raft.read().clone()
    }

    pub(super) fn snapshot_receiver(&self) -> &Arc<tokio::sync::Mutex<SnapshotReceiver>> {
        &self.snapshot_receiver
    }

    /// Records what a leader has sent with an append: the group time, the majority's state digest, and the commit index, from
    /// which [`Self::staleness`] follows. Does nothing unless this node has accepted the append.
    pub(super) fn record_append(&self, answer: AppendResponse, report: CommitReport) {
        if answer != AppendResponse::Accepted {
            return;
        }
        self.time.observe(report.time_ms, report.received_at);
        self.state_check.record_reported(report.agreed_digest, report.received_at);
        let applied = self.applied_index();
        self.staleness.lock().record_report(report, applied);
    }

    /// How outdated a state may be that reflects the log up to the index `applied`.
    ///
    /// On a leader, this is the time since a quorum last acknowledged it. On other members, it is the age of the last
    /// commit index from a leader that the state is known to have reached. Returns `None` if there was no such
    /// confirmation since the start.
    pub(crate) fn staleness(&self, applied: u64) -> Option<Duration> {
        let receiver = self.raft().metrics();
        let metrics = receiver.borrow_watched();
        if metrics.running_state.is_ok() && metrics.state.is_leader() {
            let is_only_voter = metrics.membership_config.voter_ids().eq([metrics.id]);
            if is_only_voter {
                return Some(Duration::ZERO);
            }
            if let Some(acked) = metrics.last_quorum_acked {
                return Some(acked.elapsed());
            }
        }

        let mut tracker = self.staleness.lock();
        tracker.advance(applied);
        tracker.confirmed_at.map(|at| at.elapsed())
    }

    /// [`Self::staleness`] of the state that is applied now.
    pub(crate) fn own_staleness(&self) -> Option<Duration> {
        self.staleness(self.applied_index())
    }

    /// The leader that this node knows. `None` after the group has stopped here, because its metrics then keep their
    /// last values.
    pub(crate) fn leader(&self) -> Option<NodeId> {
        let receiver = self.raft().metrics();
        let metrics = receiver.borrow_watched();
        if metrics.running_state.is_err() {
            return None;
        }
        metrics.current_leader.map(NodeId)
    }

    /// Whether this node knows a leader, and its state was confirmed within [`QUORUM_LOST_AFTER`]. Knowing a leader is
    /// not enough, because after a restart the stored vote names a leader that may be gone.
    pub(crate) fn has_leader(&self) -> bool {
        self.leader().is_some() && self.own_staleness().is_some_and(|age| age < QUORUM_LOST_AFTER)
    }

    /// Resolves once the leader that this node knows is no longer `leader`.
    pub(crate) async fn leader_changed(&self, leader: Option<NodeId>) {
        let mut metrics = self.raft().metrics();
        while self.leader() == leader {
            if metrics.changed().await.is_err() {
                // The group has stopped, and may be restarted with other metrics.
                tokio::time::sleep(RESTART_POLL_INTERVAL).await;
                metrics = self.raft().metrics();
            }
        }
    }

    /// The term in which this node leads, if it leads.
    pub(crate) fn leading_term(&self) -> Option<u64> {
        let receiver = self.raft().metrics();
        let metrics = receiver.borrow_watched();
        let leads = metrics.state.is_leader() && metrics.current_leader == Some(metrics.id);
        if !leads || metrics.running_state.is_err() {
            return None;
        }
        Some(metrics.current_term)
    }

    /// Whether the group runs, and this node leads it.
    pub(crate) fn is_leader(&self) -> bool {
        self.leading_term().is_some()
    }

    /// The address of a member, according to the group's membership.
    pub(crate) fn member_address(&self, node: NodeId) -> Option<String> {
        let receiver = self.raft().metrics();
        let metrics = receiver.borrow_watched();
        metrics.membership_config.membership().get_node(&node.0).map(|node| node.addr.clone())
    }

    /// Makes a node the first voter. Has no effect if the group has members.
    pub(crate) async fn initialize(&self, voter: NodeId, address: &str) -> Result<(), GroupError> {
        let members = BTreeMap::from([(voter.0, BasicNode::new(address))]);
        match self.raft().initialize(members).await {
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
            Err(error) => Err(self.raft_error(&error)),
        }
    }

    /// The time of the group as this node knows it, whether it leads or not.
    #[cfg(test)]
    pub(crate) fn known_time_ms(&self) -> u64 {
        let replicated_ms = self.time_ms.load(Ordering::Relaxed);
        self.time.known_ms(Instant::now()).unwrap_or(0).max(replicated_ms)
    }

    /// The time stamp of a command that this node proposes now.
    pub(crate) fn stamp_ms(&self) -> u64 {
        let replicated_ms = self.time_ms.load(Ordering::Relaxed);
        self.time.stamp_ms(replicated_ms, self.is_leader(), Instant::now())
    }

    /// The latest time stamp that a correct leader may have given to an entry.
    pub(super) fn stamp_ms_max(&self) -> u64 {
        self.time.stamp_ms_max(self.time_ms.load(Ordering::Relaxed), Instant::now())
    }

    /// Adds a member that receives the log but does not vote. Returns without waiting until the new member has caught up.
    pub(crate) async fn add_learner(&self, node: NodeId, address: &str) -> Result<(), GroupError> {
        let waits_until_caught_up = false;
        let added = self.raft().add_learner(node.0, BasicNode::new(address), waits_until_caught_up).await;
        added.map_err(|error| self.raft_error(&error))?;
        Ok(())
    }

    /// Requests a snapshot if the log has grown enough since the last one. openraft writes the snapshot in the
    /// background.
    pub(crate) async fn snapshot_if_due(&self) {
        if !self.snapshot_trigger.is_due() {
            return;
        }
        if let Err(error) = self.raft().trigger().snapshot().await {
            tracing::debug!(group = %self.id, %error, "no snapshot was started");
        }
    }

    /// Waits until the group has a snapshot with all entries that are applied now, and requests one if necessary. Fails
    /// if the group has stopped.
    ///
    /// # Cancel safety
    /// Dropping the future does not stop the write.
    #[cfg(test)]
    pub(crate) async fn write_snapshot(&self) -> Result<(), GroupError> {
        let index = self.applied_index();
        let mut metrics = self.raft().metrics();
        while is_snapshot_pending(&metrics.borrow_watched(), index) {
            // The request has no effect while an earlier snapshot is being written, so it is repeated.
            self.raft().trigger().snapshot().await.map_err(|error| self.raft_error(&error))?;
            let changed = tokio::time::timeout(SNAPSHOT_RETRY_INTERVAL, metrics.changed()).await;
            if let Ok(Err(closed)) = changed {
                return Err(self.raft_error(&closed));
            }
        }

        match self.failure() {
            None => Ok(()),
            Some(detail) => Err(GroupError::Raft { group: self.id, detail }),
        }
    }

    /// This node's vote, the end of its log, and the last entry that it knows to be committed.
    pub(super) fn log_state(&self) -> LogProgress {
        let receiver = self.raft().metrics();
        let metrics = receiver.borrow_watched();
        LogProgress {
            vote: metrics.vote,
            last_index: metrics.last_log_index.unwrap_or(0),
            committed: metrics.local_committed,
        }
    }

    /// Term and index of the last entry in the log; zeros if it is empty or the group has stopped.
    pub(crate) async fn last_entry(&self) -> LogPosition {
        let last = self.raft().with_raft_state(|state| state.log_ids.last().copied()).await;
        match last {
            Ok(Some(last)) => LogPosition::of(last),
            Ok(None) | Err(_) => LogPosition::default(),
        }
    }

    /// Whether a member's log is close enough to the leader's for the member to become a voter. The result is always
    /// false unless this node leads, because only the leader knows the progress of the members.
    pub(crate) fn is_caught_up(&self, node: NodeId) -> bool {
        let receiver = self.raft().metrics();
        let metrics = receiver.borrow_watched();
        let Some(matched_by_member) = &metrics.replication else { return false };
        let Some(Some(matched)) = matched_by_member.get(&node.0) else { return false };
        let last_index = metrics.last_log_index.unwrap_or(0);
        matched.index + VOTER_LAG_ENTRIES_MAX >= last_index
    }

    /// Memory of this node's copy of a directory group.
    pub(crate) fn memory_bytes(&self) -> u64 {
        match &self.replicated().state {
            State::Directory(directory) => directory.memory_bytes(),
            State::Control(_) => 0,
        }
    }

    /// The log, the members and the size of this node's copy, for operators.
    pub(crate) fn status(&self) -> v1::GroupStatus {
        let metrics = self.metrics();
        let replicated = self.replicated();
        let (blocks, memory_bytes) = match &replicated.state {
            State::Directory(directory) => (directory.block_count() as u64, directory.memory_bytes()),
            State::Control(_) => (0, 0),
        };
        v1::GroupStatus {
            group_id: self.id.0,
            term: metrics.current_term,
            last_log_index: metrics.last_log_index.unwrap_or(0),
            applied_index: replicated.applied_index(),
            voters: metrics.membership_config.voter_ids().collect(),
            learners: metrics.membership_config.membership().non_write_voter_ids().collect(),
            blocks,
            memory_bytes,
            ..Default::default()
        }
    }

    /// Why the group no longer runs on this node. The reason contains no details such as file names, so it may be sent to
    /// other machines. Returns `None` if the group runs, is discarding its copy, or was retired.
    pub(crate) fn stopped(&self) -> Option<StopReason> {
        // The lock is held to the end, so that no discard can start and shut the group down before its metrics are read.
        let discard = self.discard.read();
        match *discard {
            Discard::Idle => {}
            Discard::InProgress | Discard::Retired => return None,
            Discard::Failed(reason) => return Some(reason),
        }

        let receiver = self.raft().metrics();
        let running_state = receiver.borrow_watched().running_state.clone();
        let Err(fatal) = running_state else { return None };
        // openraft reports a state machine panic as a storage error.
        if self.replicated.read().is_applying {
            return Some(StopReason::Panicked);
        }
        match fatal {
            Fatal::StorageError(error) => Some(StopReason::of_storage_error(&error.to_string())),
            Fatal::Panicked => Some(StopReason::Panicked),
            Fatal::Stopped => Some(StopReason::ShutDown),
        }
    }

    /// Why the group no longer runs on this node, with all details, for the log. `None` if it runs.
    pub(crate) fn failure(&self) -> Option<String> {
        // openraft also reports an error for a group that was shut down for a discard or a retirement.
        self.stopped()?;
        let receiver = self.raft().metrics();
        let metrics = receiver.borrow_watched();
        metrics.running_state.as_ref().err().map(ToString::to_string)
    }

    /// Stops the group. Its log and its state remain.
    pub(crate) async fn shutdown(&self) {
        if let Err(error) = self.raft().shutdown().await {
            tracing::warn!(group = %self.id, %error, "a group did not stop cleanly");
        }
    }

    /// Applies a command on this node only, as faulty memory might change its state.
    #[cfg(test)]
    pub(crate) fn corrupt(&self, command: &v1::Command) {
        self.replicated.write().state.apply(command);
    }

    #[cfg(test)]
    pub(crate) fn purged_index(&self) -> Option<u64> {
        self.metrics().purged.map(|purged| purged.index)
    }

    fn metrics(&self) -> RaftMetrics<TypeConfig> {
        self.raft().metrics().borrow_watched().clone()
    }

    fn raft_error(&self, error: &dyn std::error::Error) -> GroupError {
        GroupError::Raft { group: self.id, detail: error.to_string() }
    }
}

/// The leader to which openraft refers a caller, if it knows one.
fn leader_of(forward: &ForwardToLeader<TypeConfig>) -> Option<MemberContact> {
    let node = NodeId(forward.leader_id?);
    let address = forward.leader_node.as_ref().map(|leader| leader.addr.clone()).unwrap_or_default();
    Some(MemberContact { node, address })
}

/// Whether the group still runs, and has no snapshot yet that includes the entry at `index`.
#[cfg(test)]
fn is_snapshot_pending(metrics: &RaftMetrics<TypeConfig>, index: u64) -> bool {
    let has_snapshot = metrics.snapshot.is_some_and(|snapshot| snapshot.index >= index);
    metrics.running_state.is_ok() && !has_snapshot
}
