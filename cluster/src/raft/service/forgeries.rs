//! Raft messages that no correct member sends, for the tests of hostile members.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use hearth_proto::{ClusterEpoch, NodeId, v1};
use openraft::entry::RaftEntry;
use openraft::raft::{AppendEntriesRequest, VoteRequest};
use openraft::testing::log_id;
use openraft::{EntryPayload, Membership};
use prost::Message;
use serde::Serialize;

use crate::raft::group::{Group, LogProgress};
use crate::raft::network::PAYLOAD_VERSION;
use crate::raft::snapshot::{SnapshotFile, SnapshotRate, SnapshotWriter};
use crate::raft::types::{
    CommandBytes, Entry, LogId, Proposal, SnapshotMeta, StoredMembership, TypeConfig, Vote, encode,
};

/// Creates messages for one group of one node. Each is described, and differs from a correct one in one property.
pub(crate) struct Forger {
    pub(crate) epoch: ClusterEpoch,
    pub(crate) group: std::sync::Arc<Group>,
    pub(crate) target: NodeId,
    pub(crate) sender: NodeId,
}

impl Forger {
    /// The correct request of a candidate with an empty log.
    pub(crate) fn candidacy(&self) -> v1::RaftRequest {
        self.request(&VoteRequest::<TypeConfig>::new(Vote::new(1_000, self.sender.0), None))
    }

    pub(crate) fn votes(&self) -> Vec<(&'static str, v1::RaftRequest)> {
        let (next, last) = self.next_leader();
        let request = |vote| {
            self.request(&VoteRequest::<TypeConfig> {
                vote,
                last_log_id: Some(last),
                leadership_transfer_from: Some(self.group.log_state().vote),
            })
        };
        vec![
            ("the last term", request(Vote::new(u64::MAX, self.sender.0))),
            ("a distant term", request(Vote::new(1 << 40, self.sender.0))),
            ("a vote for the receiver", request(Vote::new(next.leader_id.term, self.target.0))),
            ("a candidate that is elected already", request(next)),
        ]
    }

    pub(crate) fn appends(&self) -> Vec<(&'static str, v1::RaftRequest)> {
        let (vote, last) = self.next_leader();
        let own = |index| LogId::new(vote.leader_id, index);
        let next = own(last.index + 1);
        let append = |vote: &Vote, prev_log_id, entries, leader_commit| {
            let vote = *vote;
            self.request(&AppendEntriesRequest::<TypeConfig> { vote, prev_log_id, entries, leader_commit })
        };
        let commit = |id, payload| append(&vote, Some(last), vec![Entry::new(id, payload)], Some(id));
        let normal = |stamp_ms, command: Vec<u8>| {
            commit(next, EntryPayload::Normal(Proposal { stamp_ms, command: CommandBytes(command.into()) }))
        };
        let command = |version| {
            let body = Some(v1::command::Body::AdvanceTime(v1::AdvanceTime {}));
            v1::Command { version, stamp_ms: 0, body }.encode_to_vec()
        };
        let finalization = v1::Command {
            version: 1,
            stamp_ms: 0,
            body: Some(v1::command::Body::FinalizeVersion(v1::FinalizeVersion { version: 99 })),
        };
        let term = vote.leader_id.term;
        let earlier = |index| LogId::new(last.leader_id, index);
        let blank = Entry::new_blank;
        vec![
            ("a leader without a quorum", append(&Vote::new(term, self.sender.0), None, vec![], None)),
            ("the receiver as leader", append(&Vote::new_committed(term, self.target.0), None, vec![], None)),
            ("the last term", commit(log_id::<TypeConfig>(u64::MAX, 1, next.index), EntryPayload::Blank)),
            ("an unreadable command", normal(0, vec![0xff; 3])),
            ("an unknown version", normal(0, command(99))),
            ("the finalization of an unknown version", normal(0, finalization.encode_to_vec())),
            ("the end of time", normal(u64::MAX, command(3))),
            ("no voters", commit(next, EntryPayload::Membership(Membership::default()))),
            ("a decreasing term", append(&vote, Some(next), vec![blank(earlier(next.index + 1))], None)),
            ("another first entry", append(&vote, None, vec![blank(own(0))], None)),
            ("a commit of another log", append(&vote, Some(last), vec![blank(next)], Some(earlier(1 << 30)))),
        ]
    }

    /// A heartbeat from the next leader, which reports that the receiver's state differs from the majority's.
    pub(crate) fn wrong_digest(&self) -> Option<v1::RaftRequest> {
        let own = self.group.state_check().own()?;
        let (vote, _) = self.next_leader();
        let heartbeat = AppendEntriesRequest::<TypeConfig> {
            vote,
            prev_log_id: None,
            entries: vec![],
            leader_commit: None,
        };
        let agreed_digest = Some(v1::StateDigest { digest: !own.digest, ..own });
        Some(v1::RaftRequest { agreed_digest, time_ms: u64::MAX, ..self.request(&heartbeat) })
    }

    pub(crate) fn snapshots(&self) -> Vec<(&'static str, [v1::SnapshotChunk; 2])> {
        let (vote, last) = self.next_leader();
        let members = self.group.replicated().membership.clone();
        let meta = |last| SnapshotMeta { last_log_id: Some(last), last_membership: members.clone() };
        let correct = meta(LogId::new(vote.leader_id, last.index + 9));
        let future = meta(log_id::<TypeConfig>(vote.leader_id.term + 1, 1, last.index + 9));
        let shorter = meta(LogId::new(vote.leader_id, last.index));
        let last_membership = StoredMembership::new(Some(last), Membership::default());
        let empty = SnapshotMeta { last_membership, ..correct.clone() };
        vec![
            ("a later term", self.snapshot(&future, &future, None)),
            ("other committed entries", self.snapshot(&shorter, &shorter, None)),
            ("no voters", self.snapshot(&empty, &empty, None)),
            ("other metadata in the file", self.snapshot(&correct, &future, None)),
            ("an unknown record", self.snapshot(&correct, &correct, Some(b"\xffunknown"))),
        ]
    }

    fn snapshot(
        &self,
        sent: &SnapshotMeta,
        stored: &SnapshotMeta,
        key: Option<&[u8]>,
    ) -> [v1::SnapshotChunk; 2] {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("snapshot");
        let file = std::fs::File::create(&path).unwrap();
        let rate = SnapshotRate::new(Arc::default(), Instant::now());
        let mut writer = SnapshotWriter::create(file, self.group.id(), 0, stored, rate).unwrap();
        if let Some(key) = key {
            writer.write_record(key, &[]).unwrap();
        }
        writer.finish().unwrap();
        let data = Bytes::from(std::fs::read(&path).unwrap());
        let v1::RaftRequest { epoch, group_id, target, payload, payload_version, .. } =
            self.request(&(self.next_leader().0, sent));
        let size_bytes = data.len() as u64;
        let checksum = SnapshotFile::open(path).unwrap().checksum().unwrap();
        let header = v1::SnapshotHeader {
            epoch,
            group_id,
            target,
            payload,
            payload_version,
            size_bytes,
            checksum,
            offset: 0,
        };
        [
            v1::SnapshotChunk { header: Some(header), data: Bytes::new() },
            v1::SnapshotChunk { header: None, data },
        ]
    }

    /// The sender's vote as the leader in a later term, and the last entry that the receiver has committed.
    fn next_leader(&self) -> (Vote, LogId) {
        let LogProgress { vote, committed, .. } = self.group.log_state();
        (Vote::new_committed(vote.leader_id.term + 100, self.sender.0), committed.unwrap())
    }

    fn request(&self, message: &impl Serialize) -> v1::RaftRequest {
        v1::RaftRequest {
            epoch: self.epoch.0.to_vec().into(),
            group_id: self.group.id().0,
            target: self.target.0,
            payload: encode(message).unwrap().into(),
            payload_version: PAYLOAD_VERSION,
            ..Default::default()
        }
    }
}
