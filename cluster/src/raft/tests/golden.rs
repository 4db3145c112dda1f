//! The logs, states and messages of earlier releases, which this build must read and reproduce (INV-WIRE). If a test
//! fails, correct the code: a difference would make old and new members disagree during an upgrade.

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use hearth_proto::{GroupId, NodeId, hex};
use hearth_rocksdb::IteratorMode;
use openraft::entry::RaftEntry;
use openraft::raft::{
    AppendEntriesRequest, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse, VoteRequest,
    VoteResponse,
};
use openraft::storage::{RaftSnapshotBuilder, RaftStateMachine};
use openraft::testing::log_id;
use parking_lot::RwLock;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tempfile::TempDir;

use super::records;
use crate::config::DataDir;
use crate::raft::group::Group;
use crate::raft::log::{Database, Identity, LogStore};
use crate::raft::replicated_state::ReplicatedState;
use crate::raft::snapshot::SnapshotFile;
use crate::raft::state_machine::{ControlCopies, StateMachine, verify};
use crate::raft::types::{AppendResponse, Entry, SnapshotMeta, TypeConfig, Vote, decode, encode};

/// The control group and the directory groups of the golden cluster.
const GROUPS: [GroupId; 3] = [GroupId::CONTROL, GroupId(1), GroupId(2)];
/// The release from before purge epochs. This build adds a record of epochs to its control state, which changes the digest.
/// That release needs a full stop, so none of its members compares a state with this build.
const BEFORE_EPOCHS: &str = "79c798e2";

/// The folder that has a folder with golden files for each release.
fn golden_root() -> PathBuf {
    // Clones share a target folder, so the clone that has compiled this test may no longer exist.
    let crate_folder = std::env::var("CARGO_MANIFEST_DIR").expect("cargo runs the test");
    Path::new(&crate_folder).join("../tests/release/golden")
}

fn releases() -> Vec<PathBuf> {
    let entries = std::fs::read_dir(golden_root()).unwrap();
    let releases: Vec<PathBuf> = entries.map(|entry| entry.unwrap().path()).collect();
    assert!(!releases.is_empty());
    releases
}

fn snapshot_path(release: &Path, group: GroupId) -> PathBuf {
    release.join(format!("group-{group}.snap"))
}

fn digest_path(release: &Path, group: GroupId) -> PathBuf {
    release.join(format!("group-{group}.digest"))
}

/// The metadata of one node of a release, in a temporary copy of its data folder.
struct GoldenFolder {
    database: Arc<Database>,
    _copy: TempDir,
}

impl GoldenFolder {
    /// Unpacks and opens the folder of the node `directory` or `storage`.
    fn open(release: &Path, node: &str) -> Self {
        let copy = tempfile::tempdir().unwrap();
        let archive = release.join("folders.tar.gz");
        let unpacked = Command::new("tar").arg("-xzf").arg(archive).current_dir(copy.path()).status();
        assert!(unpacked.unwrap().success());

        let data_dir = DataDir::open_existing(&copy.path().join(node)).unwrap();
        let member = data_dir.identity().member.unwrap();
        let identity = Identity { node: member.node_id, cluster: member.cluster_id };
        let database = Database::open(&data_dir.path("meta"), identity).unwrap();
        Self { database: Arc::new(database), _copy: copy }
    }

    /// Applies the whole log of a group. The folder has no snapshot, so the log begins with the first entry.
    fn replay(&self, group: GroupId) -> StateMachine {
        let sync = Group::start_wal_sync(&self.database).unwrap();
        let log = LogStore::new(group, self.database.clone(), sync);
        let machine = StateMachine::open(group, &self.database).unwrap();
        machine.apply_log(&log).unwrap();
        assert!(machine.applied().is_some(), "group {group} has no log");
        machine
    }
}

/// Returns the bytes of a new snapshot.
async fn snapshot_of(machine: &mut StateMachine) -> Vec<u8> {
    let snapshot = machine.get_snapshot_builder().await.build_snapshot().await.unwrap();
    std::fs::read(&snapshot.snapshot.path).unwrap()
}

/// Returns the digest with which members compare their states, as the line of a golden file.
fn digest_of(replicated: &ReplicatedState) -> String {
    format!("{:016x}\n", replicated.state.digest())
}

/// A real node takes a snapshot only after 64 MiB of log, so the snapshots are made from the logs of the golden folder.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "`make golden` runs it once for each release"]
async fn write_golden_snapshots() {
    let release = golden_root().join(env!("CARGO_PKG_VERSION"));
    let folder = GoldenFolder::open(&release, "directory");
    for group in GROUPS {
        let mut machine = folder.replay(group);
        let digest = digest_of(&machine.replicated().read());
        let snapshot = snapshot_of(&mut machine).await;
        write_once(&digest_path(&release, group), digest.as_bytes());
        write_once(&snapshot_path(&release, group), &snapshot);
    }
}

fn write_once(path: &Path, bytes: &[u8]) {
    let mut file = File::create_new(path).expect("the golden files of a release are never replaced");
    file.write_all(bytes).unwrap();
}

#[test]
fn the_logs_and_snapshots_of_a_release_give_the_states_of_that_release() {
    for release in releases() {
        let folder = GoldenFolder::open(&release, "directory");
        for group in GROUPS {
            let machine = folder.replay(group);
            let snapshot = SnapshotFile::open(snapshot_path(&release, group)).unwrap();
            verify(&snapshot, group).unwrap();
            let restored = snapshot.verified.lock().take().unwrap();
            assert_eq!(records(&machine), restored.state.encode(), "group {group} of {release:?}");

            // A member whose digest differs from that of the majority discards its metadata.
            let digest = digest_of(&restored);
            assert_eq!(digest_of(&machine.replicated().read()), digest, "group {group} of {release:?}");
            if !(release.ends_with(BEFORE_EPOCHS) && group == GroupId::CONTROL) {
                let recorded = std::fs::read_to_string(digest_path(&release, group)).unwrap();
                assert_eq!(digest, recorded, "group {group} of {release:?}");
            }
        }
    }
}

/// The order of the blocks in the snapshot of a directory group is not fixed, so only the control group is compared.
#[tokio::test(flavor = "multi_thread")]
async fn the_control_state_of_a_release_gives_the_same_snapshot() {
    for release in releases().into_iter().filter(|release| !release.ends_with(BEFORE_EPOCHS)) {
        let folder = GoldenFolder::open(&release, "directory");
        let snapshot = snapshot_of(&mut folder.replay(GroupId::CONTROL)).await;
        let golden = std::fs::read(snapshot_path(&release, GroupId::CONTROL)).unwrap();
        assert_eq!(hex::encode(&snapshot), hex::encode(&golden), "{release:?}");
    }
}

#[test]
fn the_log_entries_of_a_release_are_encoded_as_before() {
    for release in releases() {
        let folder = GoldenFolder::open(&release, "directory");
        let mut entry_count = 0;
        for item in folder.database.db().iterator_cf(folder.database.log(), IteratorMode::Start) {
            let (_, stored) = item.unwrap();
            let entry: Entry = decode(&stored).unwrap();
            assert_eq!(encode(&entry).unwrap(), stored.to_vec(), "{release:?}");
            entry_count += 1;
        }
        assert!(entry_count > 0);
    }
}

#[test]
fn the_relayed_control_state_of_a_release_is_read_and_encoded_as_before() {
    for release in releases() {
        let folder = GoldenFolder::open(&release, "storage");
        let saved = folder.database.relayed_control().unwrap().unwrap();
        let copies = ControlCopies::new(Arc::new(RwLock::new(ReplicatedState::new(GroupId::CONTROL))));
        copies.install(&saved).unwrap();
        assert!(copies.read().has_member(NodeId(1)));
        if !release.ends_with(BEFORE_EPOCHS) {
            assert_eq!(hex::encode(&copies.encode().unwrap().bytes), hex::encode(&saved), "{release:?}");
        }
    }
}

/// Checks that a message has the golden bytes, and that they decode to a message with these bytes again.
#[track_caller]
fn assert_golden<T: Serialize + DeserializeOwned>(message: &T, golden: &[u8]) {
    assert_eq!(encode(message).unwrap(), golden);
    assert_eq!(encode(&decode::<T>(golden).unwrap()).unwrap(), golden);
}

/// The messages are structures of openraft, so an update of that library can change their bytes.
#[test]
fn messages_of_payload_version_1_are_encoded_as_before() {
    // Term 7, node 2, and whether a quorum has granted the vote.
    let candidate = Vote::new(7, 2);
    let leader = Vote::new_committed(7, 2);
    // Term, node and index. The byte 1 precedes an optional value that is present.
    let last = Some(log_id::<TypeConfig>(6, 3, 40));
    let committed = Some(log_id::<TypeConfig>(6, 3, 39));

    let entries = vec![Entry::new_blank(log_id::<TypeConfig>(7, 2, 41))];
    let append = AppendEntriesRequest::<TypeConfig> {
        vote: leader,
        prev_log_id: last,
        entries,
        leader_commit: committed,
    };
    assert_golden(&append, &[7, 2, 1, 1, 6, 3, 40, 1, 7, 2, 41, 0, 1, 6, 3, 39]);
    assert_golden(&AppendResponse::Accepted, &[0]);
    assert_golden(&AppendResponse::Conflict, &[1]);
    assert_golden(&AppendResponse::HigherVote(candidate), &[2, 7, 2, 0]);

    let candidacy = VoteRequest::<TypeConfig> {
        vote: candidate,
        last_log_id: last,
        leadership_transfer_from: Some(Vote::new_committed(6, 3)),
    };
    assert_golden(&candidacy, &[7, 2, 0, 1, 6, 3, 40, 1, 6, 3, 1]);
    assert_golden(&VoteResponse::<TypeConfig>::new(candidate, last, true), &[7, 2, 0, 1, 1, 6, 3, 40]);

    assert_golden(&TransferLeaderRequest::<TypeConfig>::new(leader, 5, last), &[7, 2, 1, 5, 1, 6, 3, 40]);
    assert_golden::<TransferLeaderResponse<TypeConfig>>(&Ok(()), &[0]);

    // The metadata ends with empty members and an empty id. The golden snapshots have real members.
    let meta = SnapshotMeta { last_log_id: last, ..SnapshotMeta::default() };
    assert_golden(&(leader, meta), &[7, 2, 1, 1, 6, 3, 40, 0, 0, 0, 0]);
    assert_golden(&SnapshotResponse::<TypeConfig>::new(leader), &[7, 2, 1]);
}
