//! Reads with a required freshness and a deadline.
//!
//! `any` needs no other node and always succeeds. A read that cannot become new enough in time returns an error with
//! the reason, never an older answer (INV-LINEAR, INV-DEADLINE).

use std::time::{Duration, Instant};

use hearth_proto::{GroupId, LogIndex, NodeId, v1};
use tonic::Request;
use v1::freshness::Kind;
use v1::read_index_response::Result as ReadIndexReply;

use super::LocalNode;
use crate::config::{HEARTBEAT_MS, PROPOSE_ATTEMPT_MS, QUERY_LEADER_AFTER_MS};
use crate::error::{ReadError, UnreachableVoters};
use crate::planted_bugs::PlantedBug;
use crate::raft::{ApplyWaitResult, Group, ReadIndexResult};
use crate::state::{Control, State};

/// How new the result of a read must be.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Freshness {
    /// The state of this node, however old. Needs no other node.
    #[default]
    Any,
    /// The state after at least these log indexes. A client that knows the index of its own write reads that write.
    AtLeast(Vec<(GroupId, LogIndex)>),
    /// The state after everything that was acknowledged before the read began.
    Linearizable,
}

impl Freshness {
    pub(crate) fn to_wire(&self) -> Option<v1::Freshness> {
        let index =
            |(group, index): &(GroupId, LogIndex)| v1::GroupIndex { group_id: group.0, index: index.0 };
        let kind = match self {
            Self::Any => return None,
            Self::AtLeast(indexes) => {
                Kind::AtLeast(v1::AtLeast { indexes: indexes.iter().map(index).collect() })
            }
            Self::Linearizable => Kind::Linearizable(v1::Linearizable {}),
        };
        Some(v1::Freshness { kind: Some(kind) })
    }

    /// The freshness that a request asks for: `any` if it names none, and `None` if only a newer build knows it.
    pub fn from_wire(message: Option<v1::Freshness>) -> Option<Self> {
        let Some(message) = message else { return Some(Self::Any) };
        Some(match message.kind? {
            Kind::Linearizable(_) => Self::Linearizable,
            Kind::AtLeast(minimum) => Self::AtLeast(
                minimum
                    .indexes
                    .iter()
                    .map(|entry| (GroupId(entry.group_id), LogIndex(entry.index)))
                    .collect(),
            ),
        })
    }
}

/// Result of one attempt to confirm a read.
enum ReadIndexAttempt {
    Index(LogIndex),
    NotLeader(Option<(NodeId, String)>),
    NoAnswer,
    Stopped,
}

impl LocalNode {
    /// Reads the control state once this node's copy is new enough. No log entry is applied while `read` runs.
    pub(crate) async fn read_control<T>(
        &self,
        freshness: &Freshness,
        deadline: Instant,
        read: impl FnOnce(&Control) -> T,
    ) -> Result<T, ReadError> {
        self.wait_until_fresh(&[GroupId::CONTROL], freshness, deadline).await?;
        match &self.control_state().state {
            State::Control(control) => Ok(read(control)),
            State::Directory(_) => Err(ReadError::UnknownGroup { group: GroupId::CONTROL }),
        }
    }

    /// Waits until this node's copies of `groups` are as new as required.
    pub(crate) async fn wait_until_fresh(
        &self,
        groups: &[GroupId],
        freshness: &Freshness,
        deadline: Instant,
    ) -> Result<(), ReadError> {
        match freshness {
            Freshness::Any => Ok(()),
            Freshness::AtLeast(indexes) => {
                let waits = indexes.iter().map(|(group, index)| self.wait_applied(*group, *index, deadline));
                futures::future::try_join_all(waits).await.map(drop)
            }
            Freshness::Linearizable => {
                let confirm = async |group: GroupId| {
                    let index = self.read_index(group, deadline).await?;
                    if PlantedBug::ReadNotAwaited.is_on() {
                        return Ok(());
                    }
                    self.wait_applied(group, index, deadline).await
                };
                futures::future::try_join_all(groups.iter().map(|group| confirm(*group))).await.map(drop)
            }
        }
    }

    /// Waits until this node has applied the log of a group up to an index.
    pub(crate) async fn wait_applied(
        &self,
        group_id: GroupId,
        wanted: LogIndex,
        deadline: Instant,
    ) -> Result<(), ReadError> {
        let group = self.group(group_id).ok_or(ReadError::UnknownGroup { group: group_id })?;
        let relayed = async {
            let mut changed = group.apply_events().changed.subscribe();
            while self.control_copies.relayed_index() < wanted.0 && changed.changed().await.is_ok() {}
        };
        let result = tokio::select! {
            biased;
            () = relayed, if group_id == GroupId::CONTROL => ApplyWaitResult::Reached,
            result = group.wait_applied(wanted, deadline) => result,
        };
        match result {
            ApplyWaitResult::Reached => Ok(()),
            ApplyWaitResult::Behind(applied) => Err(ReadError::Behind { group: group_id, applied, wanted }),
            ApplyWaitResult::Stopped => Err(ReadError::Stopped { group: group_id }),
        }
    }

    /// Asks one leader after the other until one of them confirms the end of its log with a quorum.
    async fn read_index(&self, group_id: GroupId, deadline: Instant) -> Result<LogIndex, ReadError> {
        let group = &self.group(group_id).ok_or(ReadError::UnknownGroup { group: group_id })?;
        let mut hint: Option<(NodeId, String)> = None;
        let (started, mut member_position) = (Instant::now(), 0);
        loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                return Err(ReadError::NotConfirmed {
                    group: group_id,
                    unreachable: self.unreachable_voters(group),
                });
            }
            let limit = remaining.min(Duration::from_millis(PROPOSE_ATTEMPT_MS));
            let known = group.leader();
            let attempt = match hint.take().or_else(|| self.known_leader(group)) {
                Some((leader, _)) if leader == self.node_id() => match group.read_index(limit).await {
                    ReadIndexResult::Index(index) => ReadIndexAttempt::Index(index),
                    ReadIndexResult::NotLeader(leader) => ReadIndexAttempt::NotLeader(leader),
                    ReadIndexResult::NoQuorum => ReadIndexAttempt::NoAnswer,
                    ReadIndexResult::Stopped => ReadIndexAttempt::Stopped,
                },
                Some((leader, address)) => {
                    let reading = self.read_index_from(group_id, leader, &address, limit);
                    tokio::select! {
                        attempt = reading => attempt,
                        // A stopped leader does not answer, but its connection stays open.
                        () = self.leader_changed(group, leader) => ReadIndexAttempt::NoAnswer,
                    }
                }
                None if group.stopped().is_some() => ReadIndexAttempt::Stopped,
                None => ReadIndexAttempt::NoAnswer,
            };
            match attempt {
                ReadIndexAttempt::Index(index) => return Ok(index),
                ReadIndexAttempt::NotLeader(leader) => hint = leader,
                ReadIndexAttempt::NoAnswer => {}
                ReadIndexAttempt::Stopped => return Err(ReadError::Stopped { group: group_id }),
            }
            let remaining = deadline.saturating_duration_since(Instant::now());
            if hint.is_none() && started.elapsed() > Duration::from_millis(QUERY_LEADER_AFTER_MS) {
                hint = self.query_leader(group_id, &mut member_position, remaining).await;
            }
            tokio::time::timeout_at(deadline.into(), self.back_off(group, known)).await.ok();
        }
    }

    /// Asks the next known member which node leads a group. The call changes nothing on that member.
    pub(crate) async fn query_leader(
        &self,
        group: GroupId,
        member_position: &mut usize,
        limit: Duration,
    ) -> Option<(NodeId, String)> {
        let (member, address) = self.next_member(member_position)?;
        let limit = limit.min(Duration::from_millis(HEARTBEAT_MS));
        match self.read_index_from(group, member, &address, limit).await {
            ReadIndexAttempt::Index(_) => Some((member, address)),
            ReadIndexAttempt::NotLeader(leader) => leader,
            ReadIndexAttempt::NoAnswer | ReadIndexAttempt::Stopped => None,
        }
    }

    async fn read_index_from(
        &self,
        group: GroupId,
        leader: NodeId,
        address: &str,
        limit: Duration,
    ) -> ReadIndexAttempt {
        let Ok(mut client) = self.peers.cluster_client(leader, address) else {
            return ReadIndexAttempt::NoAnswer;
        };
        let mut request =
            Request::new(v1::ReadIndexRequest { epoch: self.epoch().0.to_vec().into(), group_id: group.0 });
        request.set_timeout(limit);
        let response = match tokio::time::timeout(limit, client.read_index(request)).await {
            Ok(Ok(response)) => response.into_inner(),
            Ok(Err(status)) => {
                tracing::debug!(%leader, %group, %status, "a read was not confirmed");
                return ReadIndexAttempt::NoAnswer;
            }
            Err(_) => return ReadIndexAttempt::NoAnswer,
        };
        match response.result {
            Some(ReadIndexReply::LogIndex(index)) => ReadIndexAttempt::Index(LogIndex(index)),
            Some(ReadIndexReply::NotLeader(other)) => ReadIndexAttempt::NotLeader(
                Some((NodeId(other.leader_id), other.leader_address)).filter(|(leader, _)| leader.0 != 0),
            ),
            None => ReadIndexAttempt::NoAnswer,
        }
    }

    /// The voters of a group whose last call from this node failed recently.
    pub(crate) fn unreachable_voters(&self, group: &Group) -> UnreachableVoters {
        let (mut voters, _) = group.members();
        if voters.is_empty() {
            voters = self.control_state().members().voters;
        }
        let unreachable = voters.into_iter().filter(|voter| self.peers.is_unreachable(*voter));
        let address_of =
            |voter| self.peers.known_address(voter).unwrap_or_else(|| "an unknown address".into());
        UnreachableVoters(unreachable.map(|voter| (voter, address_of(voter))).collect())
    }
}
