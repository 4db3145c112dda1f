//! openraft's test suite on the log store and the state machine, and tests of behaviour that the suite does not cover.

mod golden;

use std::sync::Arc;
use std::time::Instant;

use hearth_proto::v1::command::Body;
use hearth_proto::{BlockDelta, BlockId, BlockKey, ClusterId, GroupId, NamespaceId, NodeId, Tier, v1};
use openraft::entry::RaftEntry;
use openraft::storage::{
    RaftLogReader, RaftLogStorage, RaftLogStorageExt, RaftSnapshotBuilder, RaftStateMachine,
};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::testing::{blank_ent, log_id};
use openraft::{EntryPayload, StorageError};
use prost::Message;
use tempfile::TempDir;

use super::group::Group;
use super::log::{Database, Identity, LogStore};
use super::snapshot::SnapshotRate;
use super::state_machine::StateMachine;
use super::types::{CommandBytes, Entry, Proposal, TypeConfig};
use crate::state::deltas::pack_runs;
use crate::state::{State, command};

const IDENTITY: Identity = Identity { node: NodeId(1), cluster: ClusterId([7; 16]) };

struct Builder(GroupId);

impl StoreBuilder<TypeConfig, LogStore, StateMachine, TempDir> for Builder {
    async fn build(&self) -> Result<(TempDir, LogStore, StateMachine), StorageError<TypeConfig>> {
        let dir = tempfile::tempdir().unwrap();
        let (log, machine) = open(&dir, self.0);
        Ok((dir, log, machine.allow_gaps()))
    }
}

fn open(dir: &TempDir, group: GroupId) -> (LogStore, StateMachine) {
    let database = Arc::new(Database::open(dir.path(), IDENTITY).unwrap());
    let sync = Group::start_wal_sync(&database).unwrap();
    (LogStore::new(group, database.clone(), sync), StateMachine::open(group, &database).unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn openraft_suite_passes_on_the_control_group() {
    Suite::test_all(Builder(GroupId::CONTROL)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn openraft_suite_passes_on_a_directory_group() {
    Suite::test_all(Builder(GroupId::DIRECTORY)).await.unwrap();
}

fn report(index: u64, sequence: u64, blocks: std::ops::Range<u32>) -> Entry {
    let deltas: Vec<BlockDelta> = blocks
        .map(|number| {
            let mut key = [0; 32];
            key[..4].copy_from_slice(&number.to_le_bytes());
            BlockDelta {
                id: BlockId { namespace: NamespaceId(0), key: BlockKey(key) },
                tier: Tier::Nvme,
                added: true,
                payload_len: 4_096,
            }
        })
        .collect();
    let command = command::new(Body::BlockReport(v1::BlockReport {
        is_directory_full: false,
        is_inventory: false,
        node_id: 1,
        incarnation: 1,
        sequence,
        reset: sequence == 1,
        runs: pack_runs(deltas.iter().copied()),
    }));
    let payload = EntryPayload::Normal(proposal(&command));
    Entry::new(log_id::<TypeConfig>(1, 1, index), payload)
}

fn proposal(command: &v1::Command) -> Proposal {
    Proposal { stamp_ms: 1, command: CommandBytes(command.encode_to_vec().into()) }
}

fn records(machine: &StateMachine) -> Vec<(Vec<u8>, Vec<u8>)> {
    machine.replicated().read().state.encode()
}

async fn apply(machine: &mut StateMachine, entries: Vec<Entry>) {
    let entries = entries.into_iter().map(|entry| Ok((entry, None)));
    machine.apply(futures::stream::iter(entries)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn groups_in_one_database_are_isolated() {
    let dir = tempfile::tempdir().unwrap();
    let database = Arc::new(Database::open(dir.path(), IDENTITY).unwrap());
    let sync = Group::start_wal_sync(&database).unwrap();
    let mut logs = [0, 1, 2].map(|group| LogStore::new(GroupId(group), database.clone(), sync.clone()));
    let [a, b, c] = &mut logs;
    let entries = |range: std::ops::Range<u64>| range.map(|index| blank_ent::<TypeConfig>(1, 1, index));
    let (left, right) = futures::join!(
        a.blocking_append(entries(0..10)),
        b.blocking_append(entries(0..4).collect::<Vec<_>>())
    );
    left.unwrap();
    right.unwrap();
    a.purge(log_id::<TypeConfig>(1, 1, 3)).await.unwrap();
    b.truncate_after(Some(log_id::<TypeConfig>(1, 1, 1))).await.unwrap();
    let indexes = async |log: &mut LogStore| -> Vec<u64> {
        log.try_get_log_entries(..).await.unwrap().iter().map(|entry| entry.log_id().index).collect()
    };
    assert_eq!(indexes(a).await, [4, 5, 6, 7, 8, 9]);
    assert_eq!(indexes(b).await, [0, 1]);
    assert_eq!(indexes(c).await, [0; 0]);
    assert_eq!(c.get_log_state().await.unwrap().last_log_id, None);
    assert_eq!(b.get_log_state().await.unwrap().last_log_id, Some(log_id::<TypeConfig>(1, 1, 1)));
}

#[tokio::test(flavor = "multi_thread")]
async fn entries_are_applied_without_gaps() {
    let dir = tempfile::tempdir().unwrap();
    let (_log, mut machine) = open(&dir, GroupId::DIRECTORY);
    apply(&mut machine, vec![report(1, 1, 0..5)]).await;
    let before = records(&machine);
    for wrong in [3, 1] {
        let entry = report(wrong, 2, 5..9);
        let error = machine.apply(futures::stream::iter([Ok((entry, None))])).await.unwrap_err();
        assert_eq!(error.kind(), std::io::ErrorKind::InvalidData, "{error}");
        assert_eq!(records(&machine), before);
    }
    apply(&mut machine, vec![report(2, 2, 5..9)]).await;
    assert_ne!(records(&machine), before);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gap_in_the_log_is_an_error() {
    let dir = tempfile::tempdir().unwrap();
    let (mut log, _machine) = open(&dir, GroupId::CONTROL);
    let holed = [1, 2, 4].map(|index| blank_ent::<TypeConfig>(1, 1, index));
    log.blocking_append(holed).await.unwrap();
    let error = log.try_get_log_entries(1..5).await.unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::InvalidData, "{error}");
    // Entries after the gap must not be sent as if they followed the entries before it.
    let error = log.limited_get_log_entries(3, 5).await.unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::InvalidData, "{error}");
    assert_eq!(log.limited_get_log_entries(4, 5).await.unwrap().len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_of_purged_entries_returns_the_first_remaining_one() {
    let dir = tempfile::tempdir().unwrap();
    let (mut log, _machine) = open(&dir, GroupId::DIRECTORY);
    log.blocking_append((0..10).map(|index| blank_ent::<TypeConfig>(1, 1, index))).await.unwrap();
    log.purge(log_id::<TypeConfig>(1, 1, 5)).await.unwrap();
    for (start, end, first) in
        [(3, 10, Some(6)), (1, 4, Some(6)), (6, 10, Some(6)), (3, 3, None), (10, 12, None)]
    {
        let read = log.limited_get_log_entries(start, end).await.unwrap();
        assert_eq!(read.first().map(|entry| entry.log_id().index), first, "{start}..{end}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_for_replication_are_bounded_in_bytes() {
    let dir = tempfile::tempdir().unwrap();
    let (mut log, _machine) = open(&dir, GroupId::DIRECTORY);
    let large = (1..=40).map(|index| report(index, index, 0..20_000)).collect::<Vec<_>>();
    log.blocking_append(large).await.unwrap();
    let read = log.limited_get_log_entries(1, 41).await.unwrap();
    let bytes = read.len() * 20_000 * hearth_proto::Fingerprint::BYTES;
    let limit = crate::raft::log::RAFT_APPEND_BYTES_MAX;
    assert!(!read.is_empty() && read.len() < 40 && bytes < limit * 2, "{} entries", read.len());
}

#[tokio::test(flavor = "multi_thread")]
async fn applied_state_survives_a_crash() {
    let dir = tempfile::tempdir().unwrap();
    let (_log, mut machine) = open(&dir, GroupId::DIRECTORY);
    apply(&mut machine, vec![report(1, 1, 0..600), report(2, 2, 600..700)]).await;
    let before = records(&machine);
    let applied = machine.applied_state().await.unwrap();
    assert_eq!(before.len(), 702, "700 blocks, their node and the replicated time");
    machine.get_snapshot_builder().await.build_snapshot().await.unwrap();
    // The log may be purged from here on, so the records must survive a crash (INV-ACK).
    let (_log, mut machine) = open(&crash_image(&dir), GroupId::DIRECTORY);
    assert_eq!(records(&machine), before);
    assert_eq!(machine.applied_state().await.unwrap(), applied);
}

/// A copy of the folder as a power failure would leave it: with everything that was written to files, but without the
/// data that closing a database writes.
fn crash_image(dir: &TempDir) -> TempDir {
    let image = tempfile::tempdir().unwrap();
    crate::tests::copy_dir(dir.path(), image.path());
    image
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_excludes_later_entries_and_can_be_installed() {
    let dir = tempfile::tempdir().unwrap();
    let (_log, mut machine) = open(&dir, GroupId::DIRECTORY);
    apply(&mut machine, vec![report(1, 1, 0..5_000)]).await;
    let at_snapshot = records(&machine);
    let mut builder = machine.get_snapshot_builder().await;
    apply(&mut machine, vec![report(2, 2, 5_000..9_000)]).await;
    let snapshot = builder.build_snapshot().await.unwrap();
    assert_eq!(snapshot.meta.last_log_id, Some(log_id::<TypeConfig>(1, 1, 1)));

    let other_dir = tempfile::tempdir().unwrap();
    let (_log, mut other) = open(&other_dir, GroupId::DIRECTORY);
    apply(&mut other, vec![report(1, 1, 70_000..70_100)]).await;
    other.install_snapshot(&snapshot.meta, received(&other, &snapshot.snapshot.path)).await.unwrap();
    assert_eq!(records(&other), at_snapshot);
    let (_log, mut other) = open(&crash_image(&other_dir), GroupId::DIRECTORY);
    assert_eq!(records(&other), at_snapshot);
    let current = other.get_current_snapshot().await.unwrap().unwrap();
    assert_eq!(current.meta, snapshot.meta);
}

fn received(machine: &StateMachine, from: &std::path::Path) -> super::snapshot::SnapshotFile {
    let to = machine.snapshots().unfinished_path("arrival");
    std::fs::copy(from, &to).unwrap();
    super::snapshot::SnapshotFile::open(to).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_snapshot_is_refused_and_changes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let (_log, mut machine) = open(&dir, GroupId::DIRECTORY);
    apply(&mut machine, vec![report(1, 1, 0..50)]).await;
    let before = records(&machine);
    let snapshot = machine.get_snapshot_builder().await.build_snapshot().await.unwrap();
    let good = std::fs::read(&snapshot.snapshot.path).unwrap();
    let path = machine.snapshots().unfinished_path("arrival");
    let step = good.len() / 97;
    let flipped = (0..good.len()).step_by(step).map(|at| {
        let mut bad = good.clone();
        bad[at] ^= 0x40;
        bad
    });
    let cut = [0, 1, 11, good.len() / 2, good.len() - 1].map(|size| good[..size].to_vec());
    for bad in flipped.chain(cut) {
        std::fs::write(&path, &bad).unwrap();
        let received = super::snapshot::SnapshotFile::open(path.clone()).unwrap();
        machine.install_snapshot(&snapshot.meta, received).await.unwrap_err();
        assert_eq!(records(&machine), before);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unknown_command_version_stops_the_state_machine() {
    let dir = tempfile::tempdir().unwrap();
    let (_log, mut machine) = open(&dir, GroupId::DIRECTORY);
    let future = v1::Command { version: command::newest_version() + 1, ..Default::default() };
    let payload = EntryPayload::Normal(proposal(&future));
    let entry = Entry::new(log_id::<TypeConfig>(1, 1, 1), payload);
    let error = machine.apply(futures::stream::iter([Ok((entry, None))])).await.unwrap_err();
    let versions =
        format!("version {}, this build knows {}", command::newest_version() + 1, command::newest_version());
    assert!(error.to_string().contains(&versions), "{error}");
    assert!(matches!(&machine.replicated().read().state, State::Directory(_)));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_of_a_newer_build_is_refused_and_kept() {
    use super::snapshot::{SnapshotFile, SnapshotWriter};
    use super::state_machine::verify;

    let dir = tempfile::tempdir().unwrap();
    let (_log, mut machine) = open(&dir, GroupId::DIRECTORY);
    apply(&mut machine, vec![report(1, 1, 0..5)]).await;
    let local = machine.get_snapshot_builder().await.build_snapshot().await.unwrap();
    verify(&local.snapshot, GroupId::DIRECTORY).unwrap();
    let path = local.snapshot.path.clone();
    let rate = SnapshotRate::new(Arc::default(), Instant::now());
    let file = std::fs::File::create(&path).unwrap();
    let writer =
        SnapshotWriter::create(file, GroupId::DIRECTORY, command::newest_version() + 1, &local.meta, rate)
            .unwrap();
    writer.finish().unwrap();
    let refused = verify(&SnapshotFile::open(path.clone()).unwrap(), GroupId::DIRECTORY).unwrap_err();
    assert_eq!(refused.kind(), std::io::ErrorKind::Unsupported);
    let versions = format!(
        "needs command version {}, this build knows {}",
        command::newest_version() + 1,
        command::newest_version()
    );
    assert!(refused.to_string().contains(&versions), "{refused}");
    let image = crash_image(&dir);
    let database = Database::open(image.path(), IDENTITY).unwrap();
    let refused = StateMachine::open(GroupId::DIRECTORY, &database).unwrap_err();
    assert_eq!(refused.kind(), std::io::ErrorKind::Unsupported);
    assert!(path.exists());
}
