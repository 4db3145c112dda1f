//! The RocksDB index: the blocks in the slabs, the extents, and the next generations.

use std::io;
use std::path::{Path, PathBuf};

use hearth_rocksdb::{
    BlockBasedOptions, Cache, ColumnFamily, ColumnFamilyDescriptor, DB, DBRecoveryMode,
    DEFAULT_COLUMN_FAMILY_NAME, IteratorMode, Options, WriteBatch, WriteOptions,
};

use super::{DiskIndex, DiskIndexChange, DiskIndexChanges, DiskIndexMetadata, SavedClock, format_4};
use crate::error::OpenError;
use crate::nvme::format::{BlockEntry, ExtentEntry, StoreId};

/// The directory, index and record format that this build writes.
const FORMAT: u32 = 5;
/// The earliest released format, which this build migrates.
const FORMAT_MIN: u32 = 4;
/// The format during the migration from format 4. Earlier builds take it for a later format, and refuse the index.
const MIGRATING_FROM_4: u32 = 405;
const INDEX_FOLDER: &str = "index.db";
/// The index of builds from before version 0.1.0, which also numbered their formats from 1. The name identifies such an index
/// without opening it, which would change its files.
const EARLIER_BUILD_FOLDER: &str = "index";
const BLOCKS: &str = "blocks";
const EXTENTS: &str = "extents";
const FORMAT_KEY: &[u8] = b"format";
const STORE_KEY: &[u8] = b"store";
const EXTENT_BYTES_KEY: &[u8] = b"extent_bytes";
const GENERATION_KEY: &[u8] = b"generation";
const SAVED_TIME_KEY: &[u8] = b"saved_us";
const UNIX_TIME_KEY: &[u8] = b"unix_ms";
/// Size of RocksDB's write buffer. It is small because entries are read only when the store opens.
const WRITE_BUFFER_BYTES: usize = 8 << 20;
const BLOCK_CACHE_BYTES: usize = 4 << 20;
/// Size of the write-ahead log at which column families are flushed, so that old logs can be deleted.
/// Otherwise a family that seldom changes would keep every log since its last change.
const WAL_BYTES_MAX: u64 = 64 << 20;

/// The index of one store, in RocksDB.
pub(crate) struct RocksDiskIndex {
    /// `None` only while it cannot be opened again after a failed write.
    db: Option<DB>,
    /// RocksDB accepts no writes after a failed one until it is opened again.
    must_reopen: bool,
    dir: PathBuf,
    /// Whether the log was damaged when the index opened. The changes from the damage on are lost.
    pub(crate) has_lost_changes: bool,
}

/// The initial contents of a new index.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CreateOptions {
    pub(crate) store: StoreId,
    pub(crate) extent_bytes: u64,
    /// The first generation.
    pub(crate) generation: u64,
}

impl RocksDiskIndex {
    /// Opens the index in `dir`, or creates it. An index of format 4 is migrated first.
    pub(crate) fn open(dir: &Path, create_options: CreateOptions) -> Result<Self, OpenError> {
        let mut log_progress = |entries| tracing::debug!(entries, "the index migration continues");
        Self::open_with_progress(dir, create_options, &mut log_progress)
    }

    /// Opens the index in `dir`, and calls `progress` with the number of converted entries during a migration.
    pub(super) fn open_with_progress(
        dir: &Path,
        create_options: CreateOptions,
        progress: &mut dyn FnMut(u64),
    ) -> Result<Self, OpenError> {
        refuse_earlier_folder(dir)?;
        // By default, RocksDB drops the rest of a damaged log in silence.
        let (db, has_lost_changes) =
            match Self::open_database(dir, DBRecoveryMode::TolerateCorruptedTailRecords) {
                Err(OpenError::IndexDamaged { .. }) => {
                    (Self::open_database(dir, DBRecoveryMode::PointInTime)?, true)
                }
                opened => (opened?, false),
            };
        let disk_index = Self { db: Some(db), must_reopen: false, dir: dir.to_path_buf(), has_lost_changes };
        let Some(format) = disk_index.read_format()? else {
            disk_index.initialize(&create_options)?;
            return Ok(disk_index);
        };
        refuse_unknown_format(dir, format)?;
        disk_index.check_extent_size(create_options.extent_bytes)?;
        if format != FORMAT {
            disk_index.migrate_from_4(progress)?;
        }
        Ok(disk_index)
    }

    /// Checks that this build reads the format of the index in `dir`. Changes no file and takes no lock. An index that is
    /// missing or cannot be read passes, because [`Self::open`] distinguishes these cases.
    pub(crate) fn check_format(dir: &Path) -> Result<(), OpenError> {
        refuse_earlier_folder(dir)?;
        // Even a read-only open creates a missing directory.
        if !Self::exists(dir) {
            return Ok(());
        }
        let mut options = database_options();
        options.create_if_missing(false);
        let Ok(db) = DB::open_for_read_only(&options, dir.join(INDEX_FOLDER), false) else { return Ok(()) };
        let disk_index =
            Self { db: Some(db), must_reopen: false, dir: dir.to_path_buf(), has_lost_changes: false };
        match disk_index.read_format() {
            Ok(Some(format)) => refuse_unknown_format(dir, format),
            Ok(None) | Err(_) => Ok(()),
        }
    }

    /// Whether `dir` has an index, which may be damaged.
    pub(crate) fn exists(dir: &Path) -> bool {
        dir.join(INDEX_FOLDER).join("CURRENT").exists()
    }

    /// Converts an index of format 4, or continues a conversion that was interrupted.
    fn migrate_from_4(&self, progress: &mut dyn FnMut(u64)) -> Result<(), OpenError> {
        let next_generation = self.metadata()?.generation;
        tracing::info!(dir = %self.dir.display(), "migrating the block index from format 4 to {FORMAT}");
        self.write_format(MIGRATING_FROM_4)?;
        let entries = format_4::convert_entries(self.db(), self.family(BLOCKS), next_generation, progress)
            .map_err(|error| open_error(&self.dir, &error))?;
        // RocksDB syncs its earlier logs too, so the converted entries are durable before the format.
        self.write_format(FORMAT)?;
        tracing::info!(entries, "the block index is migrated");
        Ok(())
    }

    fn read_format(&self) -> Result<Option<u32>, OpenError> {
        Ok(self.read_u64(FORMAT_KEY)?.map(|format| u32::try_from(format).unwrap_or(u32::MAX)))
    }

    fn write_format(&self, format: u32) -> Result<(), OpenError> {
        let written = self.db().put_opt(FORMAT_KEY, u64::from(format).to_le_bytes(), &synced());
        written.map_err(|error| open_error(&self.dir, &error))
    }

    /// Opens or creates the database with all its column families.
    fn open_database(dir: &Path, recovery_mode: DBRecoveryMode) -> Result<DB, OpenError> {
        let path = dir.join(INDEX_FOLDER);
        let mut options = database_options();
        options.set_wal_recovery_mode(recovery_mode);

        // Column families of newer versions are opened too, so that the error can name the newer format.
        let mut names = if Self::exists(dir) {
            DB::list_cf(&options, &path).map_err(|error| open_error(dir, &error))?
        } else {
            Vec::new()
        };
        for required in [DEFAULT_COLUMN_FAMILY_NAME, BLOCKS, EXTENTS] {
            if !names.iter().any(|name| name == required) {
                names.push(required.into());
            }
        }

        let families = names.into_iter().map(|name| ColumnFamilyDescriptor::new(name, options.clone()));
        DB::open_cf_descriptors(&options, &path, families).map_err(|error| open_error(dir, &error))
    }

    fn db(&self) -> &DB {
        self.db.as_ref().expect("a commit opens the index before it uses it")
    }

    /// Opens the index again after a write has failed because the disk was full, or descriptors or memory were exhausted
    /// (INV-RECOVER).
    fn reopen(&mut self) -> io::Result<()> {
        // RocksDB does not open an index twice.
        self.db = None;
        self.db =
            Some(Self::open_database(&self.dir, DBRecoveryMode::PointInTime).map_err(io::Error::other)?);
        self.must_reopen = false;
        tracing::info!(dir = %self.dir.display(), "the block index on disk is writable again");
        Ok(())
    }

    /// Returns the index directory in `dir`.
    pub(crate) fn path_in(dir: &Path) -> PathBuf {
        dir.join(INDEX_FOLDER)
    }

    /// Writes the format number, the store id, the extent size and the first generation to a new database. The caller has
    /// found no format number, so a database that already has other metadata counts as damaged.
    fn initialize(&self, create_options: &CreateOptions) -> Result<(), OpenError> {
        let has_entries = self.db().iterator(IteratorMode::Start).next().is_some();
        if has_entries {
            return Err(self.damaged("it has no format number"));
        }

        let mut batch = WriteBatch::default();
        batch.put(FORMAT_KEY, u64::from(FORMAT).to_le_bytes());
        batch.put(STORE_KEY, create_options.store.0);
        batch.put(EXTENT_BYTES_KEY, create_options.extent_bytes.to_le_bytes());
        batch.put(GENERATION_KEY, create_options.generation.to_le_bytes());
        self.db().write_opt(batch, &synced()).map_err(|error| open_error(&self.dir, &error))
    }

    /// Checks the extent size of an existing index.
    fn check_extent_size(&self, configured_extent_bytes: u64) -> Result<(), OpenError> {
        let Some(extent_bytes) = self.read_u64(EXTENT_BYTES_KEY)? else {
            return Err(self.damaged("it has no extent size"));
        };
        if extent_bytes != configured_extent_bytes {
            return Err(OpenError::ExtentBytesChanged {
                dir: self.dir.clone(),
                found: extent_bytes,
                configured: configured_extent_bytes,
            });
        }

        Ok(())
    }

    fn extents(&self) -> Result<Vec<ExtentEntry>, OpenError> {
        let mut extents = Vec::new();
        for item in self.db().iterator_cf(self.family(EXTENTS), IteratorMode::Start) {
            let (key, value) = item.map_err(|error| open_error(&self.dir, &error))?;
            let entry = ExtentEntry::decode(&key, &value)
                .ok_or_else(|| self.damaged("an entry of the extent table cannot be read"))?;
            extents.push(entry);
        }
        Ok(extents)
    }

    /// Converts `changes` to one batch of RocksDB, which applies them atomically and in their order.
    fn encode_changes(&self, changes: &DiskIndexChanges) -> WriteBatch {
        let blocks = self.family(BLOCKS);
        let extents = self.family(EXTENTS);

        let mut batch = WriteBatch::default();
        for change in &changes.list {
            match change {
                DiskIndexChange::PutBlock(entry) => {
                    batch.put_cf(blocks, BlockEntry::key_of(&entry.id), entry.value());
                }
                DiskIndexChange::DeleteBlock(id) => batch.delete_cf(blocks, BlockEntry::key_of(id)),
                DiskIndexChange::PutExtent(entry) => batch.put_cf(extents, entry.key(), entry.value()),
                DiskIndexChange::ReserveGenerations(reserved_until) => {
                    batch.put(GENERATION_KEY, reserved_until.to_le_bytes());
                }
            }
        }
        if let Some(clock) = changes.clock {
            batch.put(SAVED_TIME_KEY, clock.saved_us.to_le_bytes());
            batch.put(UNIX_TIME_KEY, clock.unix_ms.to_le_bytes());
        }
        batch
    }

    /// Reads a number from the default column family; `None` if the key is missing.
    fn read_u64(&self, key: &[u8]) -> Result<Option<u64>, OpenError> {
        let Some(value) = self.db().get(key).map_err(|error| open_error(&self.dir, &error))? else {
            return Ok(None);
        };
        let bytes = value.as_slice().try_into().map_err(|_| self.damaged("a number has the wrong length"))?;
        Ok(Some(u64::from_le_bytes(bytes)))
    }

    fn damaged(&self, detail: &str) -> OpenError {
        OpenError::IndexDamaged { dir: self.dir.clone(), detail: detail.into() }
    }

    fn family(&self, name: &str) -> &ColumnFamily {
        self.db().cf_handle(name).expect("every family was opened")
    }
}

impl DiskIndex for RocksDiskIndex {
    fn metadata(&self) -> Result<DiskIndexMetadata, OpenError> {
        let store_bytes = self.db().get(STORE_KEY).map_err(|error| open_error(&self.dir, &error))?;
        let generation = self.read_u64(GENERATION_KEY)?;
        let saved_us = self.read_u64(SAVED_TIME_KEY)?;
        let unix_ms = self.read_u64(UNIX_TIME_KEY)?;

        let Some(store) = store_bytes.and_then(|bytes| bytes.try_into().ok()) else {
            return Err(self.damaged("it has no store id"));
        };
        let Some(generation) = generation else {
            return Err(self.damaged("it has no generation"));
        };
        let clock = match (saved_us, unix_ms) {
            (Some(saved_us), Some(unix_ms)) => Some(SavedClock { saved_us, unix_ms }),
            _ => None,
        };
        Ok(DiskIndexMetadata { store: StoreId(store), generation, extents: self.extents()?, clock })
    }

    fn blocks(&self, visit: &mut dyn FnMut(BlockEntry)) -> Result<u64, OpenError> {
        let mut unreadable = 0;
        for item in self.db().iterator_cf(self.family(BLOCKS), IteratorMode::Start) {
            let (key, value) = item.map_err(|error| open_error(&self.dir, &error))?;
            match BlockEntry::decode(&key, &value) {
                Some(entry) => visit(entry),
                None => unreadable += 1,
            }
        }
        Ok(unreadable)
    }

    fn commit(&mut self, changes: &DiskIndexChanges) -> io::Result<()> {
        if changes.list.is_empty() && changes.clock.is_none() {
            return Ok(());
        }
        if self.must_reopen {
            self.reopen()?;
        }

        let batch = self.encode_changes(changes);
        if let Err(error) = self.db().write_opt(batch, &synced()) {
            // The index is not opened again after an I/O error, because the kernel may have dropped data that it still
            // returns to readers (INV-EIO).
            let is_io_error = error.as_ref().contains("Input/output error");
            self.must_reopen = !is_io_error;
            return Err(io::Error::other(error));
        }
        Ok(())
    }
}

fn refuse_earlier_folder(dir: &Path) -> Result<(), OpenError> {
    let path = dir.join(EARLIER_BUILD_FOLDER);
    if path.exists() {
        return Err(OpenError::EarlierBuild { path, dir: dir.to_path_buf() });
    }
    Ok(())
}

/// Refuses a format that this build neither reads nor migrates. Such an index is intact, and is never discarded.
fn refuse_unknown_format(dir: &Path, format: u32) -> Result<(), OpenError> {
    let dir = dir.to_path_buf();
    let remedy = match format {
        FORMAT_MIN..=FORMAT | MIGRATING_FROM_4 => return Ok(()),
        0..=2 => "keep a build from before commit 1e8191e3",
        3 => "start the build of commit 79c798e2 once, which converts it to format 4",
        _ => return Err(OpenError::NewerFormat { dir, found: format, supported: FORMAT }),
    };
    Err(OpenError::EarlierFormat { dir, found: format, remedy })
}

/// Returns the options of RocksDB for the index. They keep its memory, its logs and its open files small, because entries
/// are read only when the store opens.
fn database_options() -> Options {
    let mut options = Options::default();
    options.create_if_missing(true);
    options.create_missing_column_families(true);
    options.set_paranoid_checks(true);
    options.set_keep_log_file_num(2);
    options.set_max_open_files(256);
    options.set_write_buffer_size(WRITE_BUFFER_BYTES);
    options.set_max_total_wal_size(WAL_BYTES_MAX);

    let mut table = BlockBasedOptions::default();
    table.set_block_cache(&Cache::new_lru_cache(BLOCK_CACHE_BYTES));
    table.set_cache_index_and_filter_blocks(true);
    options.set_block_based_table_factory(&table);
    options
}

/// Options for a write that is durable when it returns.
fn synced() -> WriteOptions {
    let mut options = WriteOptions::default();
    options.set_sync(true);
    options
}

/// Classifies an error of RocksDB: the index is in use, the system refused an operation, or the index is damaged.
fn open_error(dir: &Path, error: &hearth_rocksdb::Error) -> OpenError {
    let detail = error.to_string();
    let dir = dir.to_path_buf();
    // A locked index and a missing file are both I/O errors for RocksDB. Only the text distinguishes them.
    let is_locked = detail.contains("lock hold by current process") || detail.contains("While lock file");
    let is_file_missing = detail.contains("No such file");
    match error.kind() {
        hearth_rocksdb::ErrorKind::IOError if is_locked => OpenError::InUse { dir, detail },
        hearth_rocksdb::ErrorKind::IOError if is_file_missing => OpenError::IndexDamaged { dir, detail },
        // A later version of RocksDB may have used a feature that this one does not support.
        hearth_rocksdb::ErrorKind::IOError | hearth_rocksdb::ErrorKind::NotSupported => OpenError::Io {
            operation: format!("open the index at {}", dir.display()),
            source: io::Error::other(detail),
        },
        _ => OpenError::IndexDamaged { dir, detail },
    }
}

#[cfg(test)]
mod tests {
    use hearth_proto::{BlockId, BlockKey, Generation, NamespaceId, Priority};

    use super::*;
    use crate::eviction::QueueKind;
    use crate::nvme::format::SavedUse;

    const CREATE_OPTIONS: CreateOptions =
        CreateOptions { store: StoreId([7; 16]), extent_bytes: 1 << 20, generation: 5 };

    fn open(dir: &Path) -> Result<RocksDiskIndex, OpenError> {
        RocksDiskIndex::open(dir, CREATE_OPTIONS)
    }

    #[test]
    fn create_options_apply_only_once() {
        let dir = tempfile::tempdir().unwrap();
        drop(open(dir.path()).unwrap());
        let later = CreateOptions { store: StoreId([8; 16]), generation: 9, ..CREATE_OPTIONS };
        let found = RocksDiskIndex::open(dir.path(), later).unwrap().metadata().unwrap();
        assert_eq!((found.store, found.generation), (CREATE_OPTIONS.store, CREATE_OPTIONS.generation));
    }

    #[test]
    fn committed_entries_are_found_after_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let entry = |number: u8| BlockEntry {
            id: BlockId { namespace: NamespaceId(1), key: BlockKey([number; 32]) },
            sector: number.into(),
            sectors: 1,
            payload_len: 100,
            generation: Generation(1),
            payload_crc: 2,
            depth: 3,
            priority: Priority::DEFAULT,
            expires_at_ms: None,
            last_use: SavedUse { queue: QueueKind::Normal, saved_us: 5 },
            created_us: 4,
        };
        let mut disk_index = open(dir.path()).unwrap();
        let mut changes = DiskIndexChanges::default();
        for number in 1..=3 {
            changes.put_block(entry(number));
        }
        changes.delete_block(&entry(2).id);
        disk_index.commit(&changes).unwrap();
        drop(disk_index);
        let mut found = Vec::new();
        let unreadable = open(dir.path()).unwrap().blocks(&mut |entry| found.push(entry)).unwrap();
        found.sort_by_key(|entry| entry.sector);
        assert_eq!((found, unreadable), (vec![entry(1), entry(3)], 0));
    }

    #[test]
    fn a_newer_format_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let disk_index = open(dir.path()).unwrap();
        disk_index.db().put(FORMAT_KEY, 9_u64.to_le_bytes()).unwrap();
        drop(disk_index);
        let error = open(dir.path()).err().unwrap();
        assert!(matches!(error, OpenError::NewerFormat { found: 9, supported: FORMAT, .. }), "{error}");
        assert!(error.to_string().contains("format 9") && error.to_string().contains("format 5"), "{error}");
    }

    #[test]
    fn unknown_column_families_do_not_hide_the_format() {
        let dir = tempfile::tempdir().unwrap();
        let mut disk_index = open(dir.path()).unwrap();
        disk_index.db.as_mut().unwrap().create_cf("of_the_future", &Options::default()).unwrap();
        disk_index.db().put(FORMAT_KEY, 6_u64.to_le_bytes()).unwrap();
        drop(disk_index);
        let error = open(dir.path()).err().unwrap();
        assert!(matches!(error, OpenError::NewerFormat { found: 6, .. }), "{error}");
    }

    #[test]
    fn an_index_in_use_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let _first = open(dir.path()).unwrap();
        let error = open(dir.path()).err().unwrap();
        assert!(matches!(error, OpenError::InUse { .. }), "{error}");
    }

    #[test]
    fn extents_of_another_size_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        drop(open(dir.path()).unwrap());
        let changed = CreateOptions { extent_bytes: 2 << 20, ..CREATE_OPTIONS };
        let error = RocksDiskIndex::open(dir.path(), changed).err().unwrap();
        assert!(
            matches!(error, OpenError::ExtentBytesChanged { found: 0x10_0000, configured: 0x20_0000, .. }),
            "{error}"
        );
    }

    #[test]
    fn a_damaged_index_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        drop(open(dir.path()).unwrap());
        std::fs::write(dir.path().join("index.db/CURRENT"), b"nonsense\n").unwrap();
        let error = open(dir.path()).err().unwrap();
        assert!(matches!(error, OpenError::IndexDamaged { .. }), "{error}");
    }
}
