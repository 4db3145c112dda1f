//! A node's RocksDB database: column families, format and owner identity.
//!
//! Column family `log` contains all groups' entries, `vote` their votes and pointers. Both use the write-ahead log. Keys
//! start with the group id, big-endian. Applied state is in memory and in snapshot files.

use std::io;
use std::path::{Path, PathBuf};

use hearth_proto::{ClusterEpoch, ClusterId, GroupId, NodeId};
use hearth_rocksdb::{ColumnFamily, ColumnFamilyDescriptor, DB, DBRecoveryMode, Options, WriteOptions};

use super::sync_witness::{SyncWitness, WitnessError};
use super::wal_check::{self, WalCheckError};

/// The on-disk format that this build writes and reads.
const FORMAT: u32 = 2;
const MAGIC: &[u8; 8] = b"HEARTHRL";
const IDENTITY_KEY: &[u8] = b"identity";
/// Key of the cluster's epoch. It exists only after this node has recovered the cluster.
pub(super) const EPOCH_KEY: &[u8] = b"epoch";
/// Size of the identity record: magic, format, node, cluster and checksum.
const IDENTITY_BYTES: usize = 8 + 4 + 8 + 16 + 4;
/// Size of the write-ahead log at which RocksDB flushes column families, so that it can delete old log files.
const WAL_BYTES_MAX: u64 = 256 << 20;
/// Memtable size for each column family except the log.
const WRITE_BUFFER_BYTES: usize = 8 << 20;
/// Size of the log's memtable. It is large, because entries can have megabytes. RocksDB reserves the same size on disk
/// for the write-ahead log, so a larger value would need more free space.
const LOG_BUFFER_BYTES: usize = 32 << 20;

/// The owner of a metadata directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Identity {
    pub(crate) node: NodeId,
    pub(crate) cluster: ClusterId,
}

/// Why a metadata directory cannot be opened.
#[derive(Debug, thiserror::Error)]
pub(crate) enum OpenError {
    #[error("the metadata directory has format {found}, this build knows up to {supported}")]
    NewerFormat { found: u32, supported: u32 },
    #[error("the metadata directory has format {found} of an earlier build")]
    EarlierFormat { found: u32 },
    #[error("the metadata directory is damaged: {0}")]
    Damaged(String),
    #[error("the metadata directory belongs to node {}, not to node {}", found.node, expected.node)]
    OtherNode { found: Identity, expected: Identity },
    #[error("the metadata directory belongs to cluster {}, not to {}", found.cluster, expected.cluster)]
    OtherCluster { found: Identity, expected: Identity },
    #[error("the metadata directory cannot be opened")]
    Io(#[source] io::Error),
}

/// An open metadata directory.
#[derive(Debug)]
pub(crate) struct Database {
    pub(super) backend: LogBackend,
    /// `None` on a simulated disk.
    witness: Option<SyncWitness>,
    snapshots: PathBuf,
}

/// Storage of the log and the votes.
#[derive(Debug)]
pub(super) enum LogBackend {
    Rocks(DB),
    #[cfg(feature = "sim")]
    Simulated(crate::environment::SimDisk),
}

impl Database {
    /// Opens the metadata directory, or creates it for `identity`.
    ///
    /// # Errors
    /// [`OpenError`]. The operator chooses another directory or another build, or restores the data.
    pub(crate) fn open(dir: &Path, identity: Identity) -> Result<Self, OpenError> {
        let snapshots = dir.join("snapshots");
        std::fs::create_dir_all(&snapshots).map_err(OpenError::Io)?;
        #[cfg(feature = "sim")]
        if let Some(disk) = crate::environment::sim_hooks::disk_of(dir) {
            return Ok(Self { backend: LogBackend::Simulated(disk), witness: None, snapshots });
        }

        let path = dir.join("rocksdb");
        wal_check::check(&path).map_err(|error| match error {
            WalCheckError::Damaged(damage) => OpenError::Damaged(damage.to_string()),
            WalCheckError::Io(error) => OpenError::Io(error),
        })?;

        // A directory with a snapshot but without a database has lost its votes. The node must not vote again, so the
        // database is not created again.
        let is_new = !path.join("CURRENT").exists();
        if is_new && has_snapshot(&snapshots).map_err(OpenError::Io)? {
            return Err(OpenError::Damaged("it has snapshots, but its log and votes are missing".into()));
        }

        let families = ["default", "log", "vote"].map(column_family_descriptor);
        let db = DB::open_cf_descriptors(&database_options(), path, families).map_err(open_error)?;
        let mut database = Self { backend: LogBackend::Rocks(db), witness: None, snapshots };
        database.check_identity(identity)?;
        database.witness = Some(SyncWitness::open(dir, database.db()).map_err(witness_error)?);
        Ok(database)
    }

    /// Checks that this build can read the metadata directory's format. Changes no file and takes no lock. A database that is
    /// missing or cannot be read passes, because [`Self::open`] distinguishes these cases.
    pub(crate) fn check_format(dir: &Path) -> Result<(), OpenError> {
        let path = dir.join("rocksdb");
        // Even a read-only open creates a missing directory.
        if !path.exists() {
            return Ok(());
        }
        let Ok(db) = DB::open_for_read_only(&Options::default(), path, false) else { return Ok(()) };
        let Ok(Some(record)) = db.get(IDENTITY_KEY) else { return Ok(()) };
        match decode_identity(&record) {
            Err(error @ (OpenError::NewerFormat { .. } | OpenError::EarlierFormat { .. })) => Err(error),
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Makes all earlier writes durable. Blocks the thread.
    pub(super) fn sync_log(&self) -> Result<(), WitnessError> {
        let witness = self.witness.as_ref().expect("a simulated disk has its own sync");
        witness.sync(self.db())
    }

    /// Checks that the database belongs to `expected`. A new database gets that identity.
    fn check_identity(&self, expected: Identity) -> Result<(), OpenError> {
        let Some(bytes) = self.db().get(IDENTITY_KEY).map_err(open_error)? else {
            return self.write_first_identity(expected);
        };
        let found = decode_identity(&bytes)?;
        if found.cluster != expected.cluster {
            return Err(OpenError::OtherCluster { found, expected });
        }
        if found.node != expected.node {
            return Err(OpenError::OtherNode { found, expected });
        }
        Ok(())
    }

    /// Writes the identity record of a database that has none. Only a database without votes may be missing the record.
    fn write_first_identity(&self, identity: Identity) -> Result<(), OpenError> {
        let has_votes =
            self.db().iterator_cf(self.vote(), hearth_rocksdb::IteratorMode::Start).next().is_some();
        if has_votes {
            return Err(OpenError::Damaged("it has data but no identity record".into()));
        }
        let mut options = WriteOptions::default();
        options.set_sync(true);
        self.db().put_opt(IDENTITY_KEY, encode_identity(identity), &options).map_err(open_error)
    }

    /// The epoch that started when this node recovered its cluster after losing its majority, if it has.
    pub(crate) fn epoch(&self) -> Result<Option<ClusterEpoch>, OpenError> {
        let bytes = match &self.backend {
            LogBackend::Rocks(db) => db.get(EPOCH_KEY).map_err(open_error)?,
            #[cfg(feature = "sim")]
            LogBackend::Simulated(_) => None,
        };
        let Some(bytes) = bytes else { return Ok(None) };
        match ClusterEpoch::try_from(&bytes[..]) {
            Ok(epoch) => Ok(Some(epoch)),
            Err(_) => Err(OpenError::Damaged("its epoch is unreadable".into())),
        }
    }

    pub(crate) fn db(&self) -> &DB {
        match &self.backend {
            LogBackend::Rocks(db) => db,
            #[cfg(feature = "sim")]
            LogBackend::Simulated(_) => unreachable!("a simulated node stores only its log and votes"),
        }
    }

    /// The simulated disk that replaces RocksDB.
    #[cfg(feature = "sim")]
    pub(super) fn simulated(&self) -> Option<&crate::environment::SimDisk> {
        match &self.backend {
            LogBackend::Rocks(_) => None,
            LogBackend::Simulated(disk) => Some(disk),
        }
    }

    /// The snapshot directory.
    pub(crate) fn snapshot_dir(&self) -> &Path {
        &self.snapshots
    }

    pub(crate) fn log(&self) -> &ColumnFamily {
        self.family("log")
    }

    pub(crate) fn vote(&self) -> &ColumnFamily {
        self.family("vote")
    }

    fn family(&self, name: &str) -> &ColumnFamily {
        self.db().cf_handle(name).expect("every column family is opened with the database")
    }
}

fn database_options() -> Options {
    let mut options = Options::default();
    options.create_if_missing(true);
    options.create_missing_column_families(true);
    // A torn last record was never acknowledged and may be dropped. `wal_check` first refuses damage that looks like a
    // torn record, because acknowledged votes and entries may follow it (INV-ACK).
    options.set_wal_recovery_mode(DBRecoveryMode::TolerateCorruptedTailRecords);
    // `SyncWitness` detects a lost newest log file; this option detects a lost older one.
    options.set_track_and_verify_wals_in_manifest(true);
    options.set_max_total_wal_size(WAL_BYTES_MAX);
    // This limits RocksDB's old diagnostic logs, not the write-ahead log.
    options.set_keep_log_file_num(4);
    options
}

fn column_family_descriptor(name: &str) -> ColumnFamilyDescriptor {
    let buffer_bytes = if name == "log" { LOG_BUFFER_BYTES } else { WRITE_BUFFER_BYTES };
    let mut options = Options::default();
    options.set_write_buffer_size(buffer_bytes);
    // Most of the data are hashes, which cannot be compressed.
    options.set_compression_type(hearth_rocksdb::DBCompressionType::None);
    ColumnFamilyDescriptor::new(name, options)
}

/// Whether the directory contains a complete snapshot file of any group.
fn has_snapshot(dir: &Path) -> io::Result<bool> {
    for entry in std::fs::read_dir(dir)? {
        if entry?.path().extension().is_some_and(|extension| extension == "snap") {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The prefix of a group's keys.
pub(crate) fn group_key(group: GroupId) -> [u8; 4] {
    group.0.to_be_bytes()
}

fn encode_identity(identity: Identity) -> Vec<u8> {
    let mut out = Vec::with_capacity(IDENTITY_BYTES);
    out.extend_from_slice(MAGIC);
    out.extend_from_slice(&FORMAT.to_le_bytes());
    out.extend_from_slice(&identity.node.0.to_le_bytes());
    out.extend_from_slice(&identity.cluster.0);
    let crc = crc32fast::hash(&out);
    out.extend_from_slice(&crc.to_le_bytes());
    out
}

fn decode_identity(record: &[u8]) -> Result<Identity, OpenError> {
    let rest = record.strip_prefix(MAGIC.as_slice()).ok_or_else(unreadable_identity)?;

    // The format comes before everything that a later format may change, including the checksum.
    let (format, rest) = rest.split_first_chunk::<4>().ok_or_else(unreadable_identity)?;
    let format = u32::from_le_bytes(*format);
    if format > FORMAT {
        return Err(OpenError::NewerFormat { found: format, supported: FORMAT });
    }
    if format < FORMAT {
        return Err(OpenError::EarlierFormat { found: format });
    }

    let (node, rest) = rest.split_first_chunk::<8>().ok_or_else(unreadable_identity)?;
    let (cluster, crc) = rest.split_first_chunk::<16>().ok_or_else(unreadable_identity)?;
    let crc: [u8; 4] = crc.try_into().map_err(|_| unreadable_identity())?;
    let checked_bytes = &record[..IDENTITY_BYTES - crc.len()];
    if crc32fast::hash(checked_bytes) != u32::from_le_bytes(crc) {
        return Err(unreadable_identity());
    }
    Ok(Identity { node: NodeId(u64::from_le_bytes(*node)), cluster: ClusterId(*cluster) })
}

fn unreadable_identity() -> OpenError {
    OpenError::Damaged("its identity record is unreadable".into())
}

/// Converts an error of the database. Damage becomes `InvalidData`.
pub(super) fn io_error(error: hearth_rocksdb::Error) -> io::Error {
    match error.kind() {
        hearth_rocksdb::ErrorKind::Corruption => io::Error::new(io::ErrorKind::InvalidData, error),
        _ => io::Error::other(error),
    }
}

fn witness_error(error: WitnessError) -> OpenError {
    match error {
        WitnessError::LostWrites { .. } => OpenError::Damaged(error.to_string()),
        WitnessError::Database(error) => open_error(error),
        WitnessError::Io(error) => OpenError::Io(error),
    }
}

fn open_error(error: hearth_rocksdb::Error) -> OpenError {
    match error.kind() {
        hearth_rocksdb::ErrorKind::Corruption => OpenError::Damaged(error.into_string()),
        _ => OpenError::Io(io::Error::other(error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identity(node: u64, cluster: u8) -> Identity {
        Identity { node: NodeId(node), cluster: ClusterId([cluster; 16]) }
    }

    #[test]
    fn a_folder_opens_only_for_its_node_and_cluster() {
        let dir = tempfile::tempdir().unwrap();
        drop(Database::open(dir.path(), identity(1, 1)).unwrap());
        drop(Database::open(dir.path(), identity(1, 1)).unwrap());
        let error = Database::open(dir.path(), identity(2, 1)).unwrap_err();
        assert!(matches!(&error, OpenError::OtherNode { .. }), "{error}");
        assert!(error.to_string().contains("node 1, not to node 2"), "{error}");
        let error = Database::open(dir.path(), identity(1, 2)).unwrap_err();
        let [found, expected] = [1, 2].map(|cluster| ClusterId([cluster; 16]).to_string());
        assert!(error.to_string().contains(&found) && error.to_string().contains(&expected), "{error}");
    }

    #[test]
    fn a_folder_without_its_votes_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        drop(Database::open(dir.path(), identity(1, 1)).unwrap());
        std::fs::write(dir.path().join("snapshots/1-7.snap"), b"").unwrap();
        drop(Database::open(dir.path(), identity(1, 1)).unwrap());
        std::fs::remove_dir_all(dir.path().join("rocksdb")).unwrap();
        let error = Database::open(dir.path(), identity(1, 1)).unwrap_err();
        assert!(
            matches!(&error, OpenError::Damaged(detail) if detail.contains("votes are missing")),
            "{error}"
        );
    }

    #[test]
    fn a_newer_or_damaged_identity_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let bytes = encode_identity(identity(1, 1));
        let open_with = |bytes: &[u8]| {
            let database = Database::open(dir.path(), identity(1, 1)).unwrap();
            database.db().put(IDENTITY_KEY, bytes).unwrap();
            drop(database);
            let result = Database::open(dir.path(), identity(1, 1)).map(drop);
            let good = encode_identity(identity(1, 1));
            let db = DB::open_cf(&Options::default(), dir.path().join("rocksdb"), ["log", "vote"]);
            db.unwrap().put(IDENTITY_KEY, good).unwrap();
            result
        };
        let mut newer = bytes.clone();
        newer[8] = 3;
        let error = open_with(&newer).unwrap_err();
        assert!(matches!(error, OpenError::NewerFormat { found: 3, supported: 2 }), "{error}");
        assert!(error.to_string().contains("format 3") && error.to_string().contains("up to 2"), "{error}");
        let mut earlier = bytes.clone();
        earlier[8] = 1;
        let error = open_with(&earlier).unwrap_err();
        assert!(matches!(error, OpenError::EarlierFormat { found: 1 }), "{error}");
        for at in [0, 12, 20, IDENTITY_BYTES - 1] {
            let mut bad = bytes.clone();
            bad[at] ^= 2;
            let error = open_with(&bad).unwrap_err();
            assert!(matches!(error, OpenError::Damaged(_)), "byte {at}: {error}");
        }
        let error = open_with(&bytes[..20]).unwrap_err();
        assert!(matches!(error, OpenError::Damaged(_)), "{error}");
    }
}
