//! Reads with a required freshness and a deadline.
//!
//! `any` needs no other node and always succeeds. A read that cannot become fresh enough in time returns an error with the
//! reason, never a stale result (INV-LINEAR, INV-DEADLINE).

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::{BoxFuture, try_join_all};
use hearth_proto::limits::PROPOSE_ATTEMPT_MS;
use hearth_proto::{GroupId, LogIndex, planted_bug, v1};
use tonic::Request;
use v1::freshness::Kind;
use v1::read_index_response::Result as ReadIndexReply;

use super::control::ControlState;
use super::groups::LocalGroups;
use super::leaders::{Leaders, leader_from_wire};
use crate::config::{HEARTBEAT_MS, QUERY_LEADER_AFTER_MS};
use crate::error::ReadError;
use crate::raft::{ApplyWaitResult, MemberContact, Peers, ReadIndexResult};

/// Timeout of asking one member for the leader. A silent member must not use up the deadline, because the next member may
/// know the leader.
const LEADER_QUERY_TIMEOUT: Duration = Duration::from_millis(HEARTBEAT_MS);

/// How fresh a read result must be.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Freshness {
    /// The state of this node, however old. Needs no other node.
    #[default]
    Any,
    /// The state after at least these log indexes. A client that knows the index of its own write reads that write.
    AtLeast(Vec<(GroupId, LogIndex)>),
    /// The state after everything that was acknowledged before the read started.
    Linearizable,
}

impl Freshness {
    pub(crate) fn to_wire(&self) -> Option<v1::Freshness> {
        let kind = match self {
            Self::Any => return None,
            Self::AtLeast(indexes) => {
                let indexes =
                    indexes.iter().map(|(group, index)| v1::GroupIndex { group_id: group.0, index: index.0 });
                Kind::AtLeast(v1::AtLeast { indexes: indexes.collect() })
            }
            Self::Linearizable => Kind::Linearizable(v1::Linearizable {}),
        };
        Some(v1::Freshness { kind: Some(kind) })
    }

    /// The freshness that a request asks for: `any` if it names none, and `None` if only a newer build knows it.
    pub fn from_wire(message: Option<v1::Freshness>) -> Option<Self> {
        let Some(message) = message else { return Some(Self::Any) };
        match message.kind? {
            Kind::Linearizable(_) => Some(Self::Linearizable),
            Kind::AtLeast(minimum) => {
                let indexes =
                    minimum.indexes.iter().map(|entry| (GroupId(entry.group_id), LogIndex(entry.index)));
                Some(Self::AtLeast(indexes.collect()))
            }
        }
    }
}

/// Result of one attempt to confirm a read.
enum ReadIndexAttempt {
    Index(LogIndex),
    NotLeader(Option<MemberContact>),
    NoResponse,
    Stopped,
}

/// Waits until the copies of this node are as new as a read requires.
#[derive(Debug)]
pub(crate) struct Reads {
    control: Arc<ControlState>,
    groups: Arc<LocalGroups>,
    leaders: Arc<Leaders>,
    peers: Peers,
}

impl Reads {
    pub(super) fn new(
        control: Arc<ControlState>,
        groups: Arc<LocalGroups>,
        leaders: Arc<Leaders>,
        peers: Peers,
    ) -> Self {
        Self { control, groups, leaders, peers }
    }

    /// Waits until this node's control state contains everything that was acknowledged before this call.
    pub(crate) fn refresh_control(&self, deadline: Instant) -> BoxFuture<'_, Result<(), ReadError>> {
        // Boxed, because the future is large and most of its callers seldom need it.
        Box::pin(self.confirm(GroupId::CONTROL, deadline))
    }

    /// Waits until this node's copies of all groups contain everything that was acknowledged before this call. A node
    /// without the whole directory refreshes only the control state.
    pub(crate) async fn refresh_all(&self, deadline: Instant) -> Result<(), ReadError> {
        if !self.groups.has_whole_directory() {
            return self.refresh_control(deadline).await;
        }
        self.wait_until_fresh(&self.control.group_ids(), &Freshness::Linearizable, deadline).await
    }

    /// Waits until this node's state is as new as `freshness` requires. A linearizable read confirms each of `groups`
    /// with its leader. `AtLeast` waits for the groups that it names itself, and ignores `groups`.
    pub(crate) async fn wait_until_fresh(
        &self,
        groups: &[GroupId],
        freshness: &Freshness,
        deadline: Instant,
    ) -> Result<(), ReadError> {
        match freshness {
            Freshness::Any => {}
            Freshness::AtLeast(indexes) => {
                let waits = indexes.iter().map(|(group, index)| self.wait_applied(*group, *index, deadline));
                try_join_all(waits).await?;
            }
            Freshness::Linearizable => {
                let confirmations = groups.iter().map(|group| self.confirm(*group, deadline));
                try_join_all(confirmations).await?;
            }
        }
        Ok(())
    }

    /// Waits until this node has applied the log of a group up to an index.
    pub(crate) async fn wait_applied(
        &self,
        group: GroupId,
        wanted: LogIndex,
        deadline: Instant,
    ) -> Result<(), ReadError> {
        let result = if group == GroupId::CONTROL {
            self.wait_for_control(wanted, deadline).await
        } else {
            let local = self.groups.find(group).ok_or(ReadError::UnknownGroup { group })?;
            local.wait_applied(wanted, deadline).await
        };
        match result {
            ApplyWaitResult::Reached => Ok(()),
            ApplyWaitResult::Behind(applied) => Err(ReadError::Behind { group, applied, wanted }),
            ApplyWaitResult::Stopped => Err(ReadError::Stopped { group }),
        }
    }

    /// Waits until this node's control state reflects the log up to `wanted`, whether Raft or a directory node's relay
    /// delivers the entries. On a directory node, the wait also ends if the control group stops.
    async fn wait_for_control(&self, wanted: LogIndex, deadline: Instant) -> ApplyWaitResult {
        // The entry may arrive through Raft or through the relay. Only the group can end the wait by stopping.
        let local = self.groups.control();
        if let Some(local) = local
            && !self.control.is_storage_node()
        {
            tokio::select! {
                biased;
                true = self.control.wait_applied(wanted, deadline) => return ApplyWaitResult::Reached,
                result = local.wait_applied(wanted, deadline) => return result,
            }
        }

        if self.control.wait_applied(wanted, deadline).await {
            return ApplyWaitResult::Reached;
        }
        ApplyWaitResult::Behind(LogIndex(self.control.read().applied_index()))
    }

    /// Waits until this node has applied everything that a group had committed when the call started.
    async fn confirm(&self, group: GroupId, deadline: Instant) -> Result<(), ReadError> {
        let index = self.read_index(group, deadline).await?;
        planted_bug!(ReadNotAwaited => return Ok(()));
        self.wait_applied(group, index, deadline).await
    }

    /// Returns the log index that this node must apply before a linearizable read of a group. Asks one presumed leader
    /// after the other, until one has confirmed its leadership with a quorum, or until the deadline.
    async fn read_index(&self, group: GroupId, deadline: Instant) -> Result<LogIndex, ReadError> {
        let started = Instant::now();
        // The leader that another member has named. It takes precedence for one attempt.
        let mut hint: Option<MemberContact> = None;
        let mut member_position = 0;
        loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                return Err(ReadError::NotConfirmed {
                    group,
                    unreachable: self.leaders.unreachable_voters(group),
                });
            }

            let limit = remaining.min(Duration::from_millis(PROPOSE_ATTEMPT_MS));
            let known_leader = self.leaders.leader(group);
            let leader = hint.take().or_else(|| self.leaders.leader_with_address(group));
            match self.attempt(group, leader, limit).await {
                ReadIndexAttempt::Index(index) => return Ok(index),
                ReadIndexAttempt::NotLeader(leader) => hint = leader,
                ReadIndexAttempt::NoResponse => {}
                ReadIndexAttempt::Stopped => return Err(ReadError::Stopped { group }),
            }

            // A node that no longer receives the log, or not yet, knows no leader or an outdated one.
            let remaining = deadline.saturating_duration_since(Instant::now());
            if hint.is_none() && started.elapsed() > Duration::from_millis(QUERY_LEADER_AFTER_MS) {
                hint = self.query_leader(group, &mut member_position, remaining).await;
            }
            tokio::time::timeout_at(deadline.into(), self.leaders.back_off(group, known_leader)).await.ok();
        }
    }

    /// Asks the node that is believed to lead for a read index, once.
    async fn attempt(
        &self,
        group: GroupId,
        leader: Option<MemberContact>,
        limit: Duration,
    ) -> ReadIndexAttempt {
        let Some(leader) = leader else {
            return match self.groups.failure_of(group) {
                Some(_) => ReadIndexAttempt::Stopped,
                None => ReadIndexAttempt::NoResponse,
            };
        };
        if leader.node == self.control.node_id() {
            return self.read_index_locally(group, limit).await;
        }
        tokio::select! {
            attempt = self.read_index_from(group, &leader, limit) => attempt,
            // A stopped leader does not respond, but its connection stays open.
            () = self.leaders.leader_lost(group, leader.node) => ReadIndexAttempt::NoResponse,
        }
    }

    async fn read_index_locally(&self, group: GroupId, limit: Duration) -> ReadIndexAttempt {
        let Some(local) = self.groups.find(group) else { return ReadIndexAttempt::NoResponse };
        match local.read_index(limit).await {
            ReadIndexResult::Index(index) => ReadIndexAttempt::Index(index),
            ReadIndexResult::NotLeader(leader) => ReadIndexAttempt::NotLeader(leader),
            ReadIndexResult::NoQuorum => ReadIndexAttempt::NoResponse,
            ReadIndexResult::Stopped => ReadIndexAttempt::Stopped,
        }
    }

    /// Asks another directory node which node leads a group, by requesting a read index, which changes nothing there. The
    /// caller keeps `member_position` between calls, so that each call asks the next node. Returns `None` if that node knows
    /// no leader or does not respond.
    pub(super) async fn query_leader(
        &self,
        group: GroupId,
        member_position: &mut usize,
        limit: Duration,
    ) -> Option<MemberContact> {
        let member = self.leaders.next_member(member_position)?;
        match self.read_index_from(group, &member, limit.min(LEADER_QUERY_TIMEOUT)).await {
            // Only a leader confirms a read.
            ReadIndexAttempt::Index(_) => Some(member),
            ReadIndexAttempt::NotLeader(leader) => leader,
            ReadIndexAttempt::NoResponse | ReadIndexAttempt::Stopped => None,
        }
    }

    /// Asks another member for a read index. A member that does not lead names the leader instead.
    async fn read_index_from(
        &self,
        group: GroupId,
        member: &MemberContact,
        limit: Duration,
    ) -> ReadIndexAttempt {
        let Ok(mut client) = self.peers.cluster_client(member.node, &member.address) else {
            return ReadIndexAttempt::NoResponse;
        };
        let mut request =
            Request::new(v1::ReadIndexRequest { epoch: self.peers.epoch_bytes(), group_id: group.0 });
        request.set_timeout(limit);

        let response = match tokio::time::timeout(limit, client.read_index(request)).await {
            Ok(Ok(response)) => response.into_inner(),
            Ok(Err(status)) => {
                tracing::debug!(leader = %member.node, %group, %status, "a read was not confirmed");
                return ReadIndexAttempt::NoResponse;
            }
            Err(_) => return ReadIndexAttempt::NoResponse,
        };
        match response.result {
            Some(ReadIndexReply::LogIndex(index)) => ReadIndexAttempt::Index(LogIndex(index)),
            Some(ReadIndexReply::NotLeader(other)) => ReadIndexAttempt::NotLeader(leader_from_wire(other)),
            None => ReadIndexAttempt::NoResponse,
        }
    }
}
