//! Files with flipped bits and cut ends: either everything that was acknowledged is read back, or the folder is
//! refused.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use hearth_proto::{ClusterId, GroupId, NodeId};
use hearth_rocksdb::{DB, DBRecoveryMode, Options};
use openraft::storage::{RaftLogReader, RaftLogStorage, RaftLogStorageExt};
use openraft::testing::{blank_ent, log_id};
use tempfile::TempDir;

use super::database::{Database, Identity};
use super::log_store::LogStore;
use super::sync_witness::WITNESS_FILE;
use crate::raft::group::Group;
use crate::raft::types::{Entry, TypeConfig, Vote};

const IDENTITY: Identity = Identity { node: NodeId(1), cluster: ClusterId([7; 16]) };
const GROUP: GroupId = GroupId::DIRECTORY;

/// What a group acknowledged: its vote and its entries.
type StoredLog = (Option<Vote>, Vec<Entry>);

fn log_store(dir: &Path) -> Result<LogStore, String> {
    let database = Database::open(dir, IDENTITY).map_err(|error| error.to_string())?;
    let database = Arc::new(database);
    let sync = Group::start_wal_sync(&database).map_err(|error| error.to_string())?;
    Ok(LogStore::new(GROUP, database, sync))
}

/// Writes votes and entries in turn, and syncs each of them.
async fn write_log(log: &mut LogStore, terms: std::ops::Range<u64>) {
    for term in terms {
        log.save_vote(&Vote::new_committed(term, 1)).await.unwrap();
        log.blocking_append((term * 2..term * 2 + 2).map(|index| blank_ent::<TypeConfig>(term, 1, index)))
            .await
            .unwrap();
    }
}

/// Reads the log of a folder after a crash, or returns why the folder was refused.
async fn read_back(dir: &Path) -> Result<StoredLog, String> {
    let mut log = log_store(dir)?;
    log.check(None).map_err(|error| error.to_string())?;
    let vote = log.read_vote().await.map_err(|error| error.to_string())?;
    let entries = log.try_get_log_entries(..).await.map_err(|error| error.to_string())?;
    Ok((vote, entries))
}

fn copy(dir: &Path) -> TempDir {
    let image = tempfile::tempdir().unwrap();
    crate::tests::copy_dir(dir, image.path());
    image
}

/// The folder of a node that crashed. With `flushed`, a part of the acknowledged data is in table files.
async fn crashed_folder(flushed: bool) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    let mut log = log_store(dir.path()).unwrap();
    write_log(&mut log, 1..9).await;
    if flushed {
        log.flush();
        write_log(&mut log, 9..12).await;
    }
    copy(dir.path())
}

fn files(dir: &Path, wanted: impl Fn(&str) -> bool) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(dir.join("rocksdb")).unwrap().map(|entry| entry.unwrap().path());
    let mut found: Vec<_> =
        entries.filter(|path| wanted(path.file_name().unwrap().to_str().unwrap())).collect();
    found.sort();
    assert!(!found.is_empty());
    found
}

fn cut_end(file: &Path, cut_bytes: u64) {
    let file = std::fs::File::options().write(true).open(file).unwrap();
    file.set_len(file.metadata().unwrap().len() - cut_bytes).unwrap();
}

fn is_log_file(name: &str) -> bool {
    name.ends_with(".log") || name.starts_with("MANIFEST-")
}

/// Flips one bit in every `step`th byte of a file, each in a copy of `dir`, and calls `check` with the result.
async fn flip(dir: &Path, file: &Path, step: usize, mut check: impl FnMut(usize, Result<StoredLog, String>)) {
    let good = std::fs::read(file).unwrap();
    for at in (0..good.len()).step_by(step) {
        let image = copy(dir);
        let mut bad = good.clone();
        bad[at] ^= 1 << (at % 8);
        std::fs::write(image.path().join(file.strip_prefix(dir).unwrap()), bad).unwrap();
        check(at, read_back(image.path()).await);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_flipped_bit_in_a_log_file_is_refused() {
    for flushed in [false, true] {
        let dir = crashed_folder(flushed).await;
        let stored = read_back(copy(dir.path()).path()).await.unwrap();
        let last = if flushed { 11 } else { 8 };
        assert_eq!(stored.0, Some(Vote::new_committed(last, 1)));
        for file in files(dir.path(), is_log_file) {
            flip(dir.path(), &file, 1, |at, read| {
                let refused = read.expect_err("a damaged file was accepted");
                assert!(refused.contains("damaged"), "byte {at} of {file:?}: {refused}");
            })
            .await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_flipped_bit_in_a_table_file_is_refused_or_harmless() {
    let dir = crashed_folder(true).await;
    let stored = read_back(copy(dir.path()).path()).await.unwrap();
    let mut refused = 0;
    for file in files(dir.path(), |name| name.ends_with(".sst") || name == "CURRENT") {
        flip(dir.path(), &file, 7, |at, read| match read {
            Ok(read) => assert_eq!(read, stored, "byte {at} of {file:?}: an older vote or log"),
            Err(_) => refused += 1,
        })
        .await;
    }
    assert!(refused > 50, "{refused}: the checksums of the table files are not checked");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_torn_last_write_is_dropped() {
    let dir = crashed_folder(false).await;
    let stored = read_back(copy(dir.path()).path()).await.unwrap();
    let database = Arc::new(Database::open(dir.path(), IDENTITY).unwrap());
    let log = LogStore::new(GROUP, database.clone(), Group::start_wal_sync(&database).unwrap());
    let mut batch = database.log_batch();
    log.put_entries(&mut batch, &[18, 19].map(|index| blank_ent::<TypeConfig>(8, 1, index))).unwrap();
    database.write_unsynced(batch).unwrap();
    assert_eq!(read_back(copy(dir.path()).path()).await.unwrap().1.len(), stored.1.len() + 2);

    let file = files(dir.path(), |name| name.ends_with(".log")).pop().unwrap();
    // The last write contained two entries. Either both are read back or none.
    for cut in 1..60 {
        let image = copy(dir.path());
        cut_end(&image.path().join(file.strip_prefix(dir.path()).unwrap()), cut);
        assert_eq!(read_back(image.path()).await.unwrap(), stored, "{cut} bytes were cut off");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_log_file_that_is_missing_or_has_lost_synced_records_is_refused() {
    for flushed in [false, true] {
        let dir = crashed_folder(flushed).await;
        for file in files(dir.path(), |name| name.ends_with(".log")) {
            let size = std::fs::metadata(&file).unwrap().len();
            for cut in [None, Some(size), Some(size / 2), Some(1)] {
                let image = copy(dir.path());
                let damaged = image.path().join(file.strip_prefix(dir.path()).unwrap());
                match cut {
                    Some(cut) => cut_end(&damaged, cut),
                    None => std::fs::remove_file(&damaged).unwrap(),
                }
                let read = read_back(image.path()).await;
                assert!(
                    read.as_ref().is_err_and(|error| error.contains("damaged")),
                    "{file:?}, {cut:?}: {read:?}"
                );
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_witness_that_a_power_failure_has_left_old_or_torn_is_harmless() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = log_store(dir.path()).unwrap();
    let old = std::fs::read(dir.path().join(WITNESS_FILE)).unwrap();
    write_log(&mut log, 1..3).await;
    let stored = read_back(copy(dir.path()).path()).await.unwrap();
    for content in [&old[..], &[], &[0; 12], &[0xff; 12]] {
        let image = copy(dir.path());
        std::fs::write(image.path().join(WITNESS_FILE), content).unwrap();
        assert_eq!(read_back(image.path()).await.unwrap(), stored);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn zeros_after_the_last_write_are_ignored() {
    let dir = crashed_folder(false).await;
    let stored = read_back(copy(dir.path()).path()).await.unwrap();
    for zeros in [16, 4_096, 100_000] {
        for file in files(dir.path(), is_log_file) {
            let image = copy(dir.path());
            let file = image.path().join(file.strip_prefix(dir.path()).unwrap());
            let size = std::fs::metadata(&file).unwrap().len();
            std::fs::File::options().write(true).open(&file).unwrap().set_len(size + zeros).unwrap();
            assert_eq!(read_back(image.path()).await.unwrap(), stored, "{zeros} zeros behind {file:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rocksdb_mistakes_a_damaged_length_for_a_torn_write() {
    // If this test fails, RocksDB detects the damage by itself, and `wal_check` is no longer needed.
    let dir = crashed_folder(false).await;
    let stored = read_back(copy(dir.path()).path()).await.unwrap();
    let log = files(dir.path(), |name| name.ends_with(".log")).pop().unwrap();
    let mut bytes = std::fs::read(&log).unwrap();
    let first = usize::from(u16::from_le_bytes([bytes[4], bytes[5]])) + 7;
    bytes[first + 5] ^= 0x40;
    std::fs::write(&log, bytes).unwrap();
    assert!(read_back(copy(dir.path()).path()).await.unwrap_err().contains("damaged"));
    let mut options = Options::default();
    options.set_wal_recovery_mode(DBRecoveryMode::TolerateCorruptedTailRecords);
    drop(DB::open_cf(&options, dir.path().join("rocksdb"), ["log", "vote"]).unwrap());
    std::fs::remove_file(dir.path().join(WITNESS_FILE)).unwrap();
    let without_check = read_back(dir.path()).await;
    assert!(without_check.is_ok_and(|(vote, _)| vote < stored.0), "the vote was not lost");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_purged_log_without_its_snapshot_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = log_store(dir.path()).unwrap();
    write_log(&mut log, 1..9).await;
    log.purge(log_id::<TypeConfig>(4, 1, 9)).await.unwrap();
    let error = log.check(Some(log_id::<TypeConfig>(4, 1, 8))).unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::InvalidData);
    assert!(error.to_string().contains("is missing"), "{error}");
    log.check(Some(log_id::<TypeConfig>(4, 1, 9))).unwrap();
}
