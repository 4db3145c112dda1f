//! Validation of Raft messages from other members. openraft trusts them and stores their content, so a single wrong message
//! could stop a group permanently.

use std::cmp::Ordering;

use hearth_proto::{NodeId, v1};
use openraft::entry::RaftEntry;
use openraft::raft::{
    AppendEntriesRequest, SnapshotResponse, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::vote::RaftLeaderId;
use openraft::{EntryPayload, Membership};
use prost::Message;

use crate::raft::types::{AppendResponse, LogId, Proposal, RaftNode, SnapshotMeta, TypeConfig, Vote};
use crate::state::command;

/// Largest plausible increase of the term. Each term is one election, so a correct node would have to miss a million
/// elections to exceed it.
const TERM_STEP_MAX: u64 = 1 << 20;
/// Highest term that a new member accepts. It has no term to compare with.
const FIRST_TERM_MAX: u64 = 1 << 48;
/// Largest plausible increase of a log index. It allows for years of entries at full load.
const INDEX_STEP_MAX: u64 = 1 << 40;

/// A message that no correct member sends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(in crate::raft) enum ImplausibleMessage {
    #[error("the {name} {given} is implausible after {known}; check the member that sent it")]
    Number { name: &'static str, given: u64, known: u64 },
    #[error("the time {given_ms} is later than {max_ms}; check the clocks of this node and of the sender")]
    Time { given_ms: u64, max_ms: u64 },
    #[error("the message has a command of version {0}, which this build does not know; start a newer build")]
    Version(u32),
    #[error("the message has {0}; check the member that sent it")]
    Content(&'static str),
}

/// The role in which a member sends a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::raft) enum SenderRole {
    Leader,
    Candidate,
}

/// What a member knows about its group when a message arrives.
#[derive(Debug)]
pub(in crate::raft) struct LocalKnowledge {
    pub(in crate::raft) node: NodeId,
    pub(in crate::raft) vote: Vote,
    pub(in crate::raft) last_index: u64,
    pub(in crate::raft) committed: Option<LogId>,
    /// The latest time stamp that a correct leader may have given to an entry.
    pub(in crate::raft) stamp_ms_max: u64,
}

impl LocalKnowledge {
    /// Checks the vote with which the sender of a message identifies itself. The term must be plausible, the vote must be
    /// committed exactly if the sender acts as a leader, and it must not name this node. In openraft, a vote is committed
    /// once a quorum has granted it.
    pub(in crate::raft) fn check_sender(
        &self,
        vote: &Vote,
        role: SenderRole,
    ) -> Result<(), ImplausibleMessage> {
        check_vote(vote, self.vote.leader_id().term())?;
        // A committed vote would make a candidate the leader without an election.
        let must_be_committed = role == SenderRole::Leader;
        require(vote.committed == must_be_committed, "a vote of the wrong kind")?;
        require(node_of(vote) != self.node, "its receiver as its sender")
    }

    /// Whether `vote` may belong to the current leader: it is a plausible vote of a leader, and this node has no later
    /// vote.
    pub(in crate::raft) fn may_lead(&self, vote: &Vote) -> bool {
        self.check_sender(vote, SenderRole::Leader).is_ok() && *vote >= self.vote
    }

    /// Checks a request for a vote.
    pub(in crate::raft) fn check_candidate(
        &self,
        request: &VoteRequest<TypeConfig>,
    ) -> Result<(), ImplausibleMessage> {
        self.check_sender(&request.vote, SenderRole::Candidate)?;
        if let Some(last) = &request.last_log_id {
            self.check_position(last, &request.vote)?;
        }
        Ok(())
    }

    /// Checks an append's sender and commit index, and its entries' positions and contents.
    pub(in crate::raft) fn check_append(
        &self,
        append: &AppendEntriesRequest<TypeConfig>,
    ) -> Result<(), ImplausibleMessage> {
        self.check_sender(&append.vote, SenderRole::Leader)?;
        if let Some(commit) = &append.leader_commit {
            self.check_committed(commit, &append.vote)?;
        }
        self.check_entry_positions(append)?;

        for entry in &append.entries {
            match &entry.payload {
                EntryPayload::Blank => {}
                EntryPayload::Normal(proposal) => self.check_proposal(proposal)?,
                EntryPayload::Membership(membership) => check_membership(membership)?,
            }
        }
        Ok(())
    }

    /// Checks the terms and indexes in an append. The entries must have no gap. Each entry must fit into one log with its
    /// predecessor, with the leader's last committed entry, and with the last entry that this node knows to be committed.
    fn check_entry_positions(
        &self,
        append: &AppendEntriesRequest<TypeConfig>,
    ) -> Result<(), ImplausibleMessage> {
        // A replaced leader may have entries that were never committed, so they are not compared with the commit index.
        // openraft responds to that leader with the higher vote.
        let may_lead = append.vote >= self.vote;
        let committed = if may_lead { self.committed } else { None };

        let entry_positions = append.entries.iter().map(|entry| &entry.log_id);
        let mut previous = None;
        for position in append.prev_log_id.iter().chain(entry_positions) {
            self.check_position(position, &append.vote)?;
            let others = [previous, append.leader_commit, committed];
            let is_consistent = others.iter().flatten().all(|other| are_in_one_log(position, other));
            require(is_consistent, "entries that contradict each other or committed ones")?;
            previous = Some(*position);
        }
        require(is_contiguous(append), "a gap between its entries")
    }

    /// Checks a snapshot's sender and metadata. The snapshot's last entry must be consistent with the committed entries, and
    /// its membership must be valid and come from an entry that the snapshot includes.
    pub(in crate::raft) fn check_snapshot(
        &self,
        vote: &Vote,
        meta: &SnapshotMeta,
    ) -> Result<(), ImplausibleMessage> {
        self.check_sender(vote, SenderRole::Leader)?;
        let last = meta.last_log_id.ok_or(ImplausibleMessage::Content("a snapshot without entries"))?;
        self.check_committed(&last, vote)?;

        let changed_at = meta.last_membership.log_id();
        let is_contained = changed_at.is_some_and(|at| at.index <= last.index && are_in_one_log(&at, &last));
        require(is_contained, "members from outside its snapshot")?;
        check_membership(meta.last_membership.membership())
    }

    /// Refuses the time stamp of an entry or a snapshot if it is later than a correct leader can have given. Such a time
    /// does lasting damage: replicated time never goes back, and everything with an earlier deadline expires.
    pub(in crate::raft) fn check_time(&self, given_ms: u64) -> Result<(), ImplausibleMessage> {
        let max_ms = self.stamp_ms_max;
        if given_ms > max_ms {
            return Err(ImplausibleMessage::Time { given_ms, max_ms });
        }
        Ok(())
    }

    /// Refuses a command whose stamp is too late, or which this build cannot decode or does not know. Applying an unknown
    /// command would stop the group.
    fn check_proposal(&self, proposal: &Proposal) -> Result<(), ImplausibleMessage> {
        self.check_time(proposal.stamp_ms)?;
        // Keys and deltas are neither copied nor read: they share the memory of the message.
        let Ok(decoded) = v1::Command::decode(proposal.command.0.clone()) else {
            return Err(ImplausibleMessage::Content("an unreadable command"));
        };
        let required_version = command::required_version(&decoded);
        if required_version > command::newest_version() {
            return Err(ImplausibleMessage::Version(required_version));
        }
        Ok(())
    }

    /// Checks the term and index of an entry that the sender reports as committed. The entry must be plausible, and fit
    /// into one log with the last entry that this node knows to be committed. `vote` is the sender's vote.
    fn check_committed(&self, position: &LogId, vote: &Vote) -> Result<(), ImplausibleMessage> {
        self.check_position(position, vote)?;
        let is_consistent = self.committed.is_none_or(|committed| are_in_one_log(position, &committed));
        require(is_consistent, "a position that contradicts committed entries")
    }

    /// Refuses an entry whose index is implausibly far beyond this node's log, or whose term is later than that of
    /// `vote`, the sender's vote.
    fn check_position(&self, position: &LogId, vote: &Vote) -> Result<(), ImplausibleMessage> {
        if position.index > self.last_index.saturating_add(INDEX_STEP_MAX) {
            return Err(ImplausibleMessage::Number {
                name: "log index",
                given: position.index,
                known: self.last_index,
            });
        }
        require(position.leader_id <= *vote.leader_id(), "an entry from a later term than its own")
    }
}

/// Whether the entries are contiguous and follow the previous entry. A follower would write entries after a gap, and no
/// later check would find the gap.
pub(super) fn is_contiguous(request: &AppendEntriesRequest<TypeConfig>) -> bool {
    let first = request.prev_log_id.as_ref().map_or(0, |before| before.index.saturating_add(1));
    request.entries.iter().zip(first..).all(|(entry, index)| entry.index() == index)
}

/// Returns the node that a vote elects.
pub(in crate::raft) fn node_of(vote: &Vote) -> NodeId {
    NodeId(*vote.leader_id().node_id())
}

/// Whether one log can contain both entries. Terms never decrease in a log, so the entries must come from the same
/// leader, or the entry of the later leader must have the higher index.
fn are_in_one_log(one: &LogId, other: &LogId) -> bool {
    let leader_order = one.leader_id.cmp(&other.leader_id);
    let index_order = one.index.cmp(&other.index);
    leader_order == Ordering::Equal || leader_order == index_order
}

/// Refuses a membership without voters, with which a group never has a leader again, and a voter without an address, at
/// which openraft panics.
fn check_membership(membership: &Membership<u64, RaftNode>) -> Result<(), ImplausibleMessage> {
    let configs = membership.get_joint_config();
    let has_voters = !configs.is_empty() && configs.iter().all(|voters| !voters.is_empty());
    require(has_voters, "members without voters")?;

    let have_addresses = membership.voter_ids().all(|id| membership.get_node(&id).is_some());
    require(have_addresses, "a voter without an address")
}

/// Returns an error that names `content` unless the condition holds.
pub(in crate::raft) fn require(holds: bool, content: &'static str) -> Result<(), ImplausibleMessage> {
    if holds { Ok(()) } else { Err(ImplausibleMessage::Content(content)) }
}

/// Refuses a vote whose term is implausibly far beyond `own_term`, the term of this node. Terms never go back, so
/// adopting a huge term could leave none for further elections.
pub(super) fn check_vote(vote: &Vote, own_term: u64) -> Result<(), ImplausibleMessage> {
    let term = vote.leader_id().term();
    let term_max = if own_term == 0 { FIRST_TERM_MAX } else { own_term.saturating_add(TERM_STEP_MAX) };
    if term > term_max {
        return Err(ImplausibleMessage::Number { name: "term", given: term, known: own_term });
    }
    Ok(())
}

/// A response from another member, which may contain a vote.
pub(super) trait PeerResponse {
    /// Checks the response to a request with the vote `sent`.
    fn check(&self, sent: &Vote) -> Result<(), ImplausibleMessage>;
}

impl PeerResponse for VoteResponse<TypeConfig> {
    fn check(&self, sent: &Vote) -> Result<(), ImplausibleMessage> {
        check_vote(&self.vote, sent.leader_id().term())
    }
}

impl PeerResponse for SnapshotResponse<TypeConfig> {
    fn check(&self, sent: &Vote) -> Result<(), ImplausibleMessage> {
        if self.vote == *sent { Ok(()) } else { check_higher_vote(&self.vote, sent) }
    }
}

impl PeerResponse for AppendResponse {
    fn check(&self, sent: &Vote) -> Result<(), ImplausibleMessage> {
        match self {
            Self::Accepted | Self::Conflict => Ok(()),
            Self::HigherVote(vote) => check_higher_vote(vote, sent),
        }
    }
}

impl PeerResponse for TransferLeaderResponse<TypeConfig> {
    /// Accepts every response, because its content is only logged.
    fn check(&self, _: &Vote) -> Result<(), ImplausibleMessage> {
        Ok(())
    }
}

/// Checks the vote with which a member refuses a leader. The leader adopts that vote, so a vote that names the leader
/// itself would let it lead in a term without an election.
fn check_higher_vote(vote: &Vote, sent: &Vote) -> Result<(), ImplausibleMessage> {
    check_vote(vote, sent.leader_id().term())?;
    require(vote > sent && node_of(vote) != node_of(sent), "a vote that does not replace its receiver")
}

#[cfg(test)]
mod tests {
    use openraft::testing::{blank_ent, log_id};

    use super::*;

    #[test]
    fn only_small_steps_are_plausible() {
        for (given, known, is_plausible) in [
            (7, 5, true),
            (5, 7, true),
            (TERM_STEP_MAX + 5, 5, true),
            (TERM_STEP_MAX + 6, 5, false),
            (u64::MAX, 5, false),
            (u64::MAX, u64::MAX, true),
            (FIRST_TERM_MAX, 0, true),
            (u64::MAX, 0, false),
        ] {
            assert_eq!(
                check_vote(&Vote::new(given, 1), known).is_ok(),
                is_plausible,
                "{given} after {known}"
            );
        }
    }

    #[test]
    fn only_a_replaced_leader_may_contradict_committed_entries() {
        let (vote, committed) = (Vote::new_committed(5, 2), Some(log_id::<TypeConfig>(5, 2, 9)));
        let local = LocalKnowledge { node: NodeId(1), vote, last_index: 9, committed, stamp_ms_max: 0 };
        for (term, prev, is_plausible) in [
            (4, (4, 3, 12), true),
            (6, (4, 3, 12), false),
            (6, (4, 3, 8), true),
            (6, (6, 3, 9), false),
            (6, (6, 3, 9 + INDEX_STEP_MAX), true),
            (6, (6, 3, u64::MAX), false),
        ] {
            let (vote, prev_log_id) =
                (Vote::new_committed(term, 3), Some(log_id::<TypeConfig>(prev.0, prev.1, prev.2)));
            let append = AppendEntriesRequest { vote, prev_log_id, entries: Vec::new(), leader_commit: None };
            assert_eq!(local.check_append(&append).is_ok(), is_plausible, "{prev:?} in term {term}");
        }
    }

    #[test]
    fn an_answer_cannot_elect_its_receiver() {
        use AppendResponse::{Accepted, HigherVote};
        for (answer, is_plausible) in [
            (Accepted, true),
            (HigherVote(Vote::new(6, 2)), true),
            (HigherVote(Vote::new(4, 2)), false),
            (HigherVote(Vote::new_committed(6, 1)), false),
            (HigherVote(Vote::new(u64::MAX, 2)), false),
        ] {
            assert_eq!(answer.check(&Vote::new_committed(5, 1)).is_ok(), is_plausible, "{answer:?}");
        }
    }

    #[test]
    fn only_contiguous_entries_are_accepted() {
        let prev = |index| Some(log_id::<TypeConfig>(1, 1, index));
        for (prev_log_id, indexes, expected) in [
            (None, vec![], true),
            (None, vec![0, 1], true),
            (None, vec![1], false),
            (prev(4), vec![], true),
            (prev(4), vec![5, 6], true),
            (prev(4), vec![6], false),
            (prev(4), vec![5, 7], false),
        ] {
            let case = format!("{indexes:?} after {prev_log_id:?}");
            let entries = indexes.into_iter().map(|index| blank_ent::<TypeConfig>(1, 1, index)).collect();
            let vote = Vote::new(1, 1);
            let message =
                AppendEntriesRequest::<TypeConfig> { vote, prev_log_id, entries, leader_commit: None };
            assert_eq!(is_contiguous(&message), expected, "{case}");
        }
    }
}
