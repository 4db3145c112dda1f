//! Detection of a write-ahead log that has lost synced records (INV-MEMBER).
//!
//! RocksDB opens a database whose last log file is missing, empty or cut, and silently returns older votes. Each sync
//! therefore writes a counter into the log, and then repeats it in a file outside the database. A log with a lower counter
//! than that file has lost writes that the node has acknowledged.
//!
//! The file has the counter (u64) and its CRC-32 (u32), both little-endian. It is written after the log is synced, so it is
//! never ahead of an intact log, also after a power failure. It is synced only when the database is opened.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use hearth_rocksdb::DB;
use parking_lot::Mutex;

/// The file's name in the metadata directory.
pub(super) const WITNESS_FILE: &str = "sync-count";
/// Key of the counter in the default column family.
const COUNT_KEY: &[u8] = b"sync-count";
const WITNESS_BYTES: usize = 8 + 4;

/// Why a database does not pass the check.
#[derive(Debug, thiserror::Error)]
pub(super) enum WitnessError {
    #[error("its log ends at sync {found} of {witnessed}, so a log file is missing or cut")]
    LostWrites { found: u64, witnessed: u64 },
    #[error(transparent)]
    Database(#[from] hearth_rocksdb::Error),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Syncs the write-ahead log of a database, and counts the syncs.
#[derive(Debug)]
pub(super) struct SyncWitness {
    file: File,
    sync_count: Mutex<u64>,
}

impl SyncWitness {
    /// Checks that `db` has all writes that were synced, according to the file in `dir`. Then counts one sync durably, so
    /// that the loss of this run's log is detected even after a power failure.
    pub(super) fn open(dir: &Path, db: &DB) -> Result<Self, WitnessError> {
        let file = File::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(dir.join(WITNESS_FILE))?;
        let witnessed = read_count(&file)?;
        let stored = db.get(COUNT_KEY)?;
        let found = stored.and_then(|bytes| bytes.try_into().ok()).map_or(0, u64::from_le_bytes);
        if found < witnessed {
            return Err(WitnessError::LostWrites { found, witnessed });
        }

        let witness = Self { file, sync_count: Mutex::new(found) };
        witness.sync(db)?;
        witness.file.sync_all()?;
        File::open(dir)?.sync_all()?;
        Ok(witness)
    }

    /// Makes all earlier writes to `db` durable. Blocks the thread.
    pub(super) fn sync(&self, db: &DB) -> Result<(), WitnessError> {
        let mut sync_count = self.sync_count.lock();
        *sync_count += 1;
        let count_bytes = sync_count.to_le_bytes();
        db.put(COUNT_KEY, count_bytes)?;
        let syncs_to_disk = true;
        db.flush_wal(syncs_to_disk)?;

        let checksum = crc32fast::hash(&count_bytes).to_le_bytes();
        self.file.write_all_at(&[&count_bytes[..], &checksum].concat(), 0)?;
        Ok(())
    }
}

/// Reads the counter from its file. A file that is new or torn proves nothing, and counts as zero.
fn read_count(file: &File) -> io::Result<u64> {
    let mut bytes = [0; WITNESS_BYTES];
    match file.read_exact_at(&mut bytes, 0) {
        Ok(()) => {}
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(0),
        Err(error) => return Err(error),
    }
    let (count_bytes, checksum) =
        bytes.split_first_chunk::<8>().expect("the file is longer than the counter");
    if checksum != crc32fast::hash(count_bytes).to_le_bytes() {
        return Ok(0);
    }
    Ok(u64::from_le_bytes(*count_bytes))
}
