//! Snapshot files: the records of one group's state, in the order in which they are restored.
//!
//! All integers are little-endian. A file consists of:
//!
//! - magic `HEARTHRS`, format (u32), group (u32), newest command version that contributed to the state (u32)
//! - length (u32) and content of the metadata, encoded with postcard
//! - for each record: key length (u32), value length (u32), key, value
//! - end marker `u32::MAX`, record count (u64), CRC-32 of all bytes before it (u32)

mod file_cursor;
mod rate_limiter;
mod receiver;
mod write_rate;

use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use hearth_proto::GroupId;
use hearth_proto::limits::GRPC_MESSAGE_BYTES_MAX;
use parking_lot::Mutex;

use self::file_cursor::FileCursor;
pub use self::rate_limiter::RateLimiter;
pub(super) use self::receiver::SnapshotReceiver;
pub(super) use self::write_rate::SnapshotRate;
use super::log::Database;
use super::replicated_state::ReplicatedState;
use super::types::{SnapshotMeta, decode, encode};
use crate::state::command;

/// Number of written bytes after which a snapshot file is synced. Log syncs wait behind that sync, so it must stay short.
const SNAPSHOT_SYNC_BYTES: usize = 8 << 20;
/// Bytes of a snapshot in one message.
pub(in crate::raft) const SNAPSHOT_CHUNK_BYTES: usize = 1 << 20;
/// Timeout for one snapshot transfer attempt. The next attempt resumes where the previous one stopped.
pub(in crate::raft) const SNAPSHOT_SEND_MS: u64 = 120_000;
/// Size of the buffer through which a snapshot file is read or written.
const FILE_BUFFER_BYTES: usize = 1 << 20;

const _: () = assert!(SNAPSHOT_CHUNK_BYTES < GRPC_MESSAGE_BYTES_MAX, "a chunk must fit into a message");

const MAGIC: &[u8; 8] = b"HEARTHRS";
const FORMAT: u32 = 2;
const END_MARKER: u32 = u32::MAX;
/// Largest key, value or metadata. A greater length is damage.
const FIELD_BYTES_MAX: u32 = 16 << 20;

/// A complete snapshot file. It is kept open, so that it can be read after it was replaced.
#[derive(Clone, Debug)]
pub(crate) struct SnapshotFile {
    pub(super) path: PathBuf,
    pub(super) file: Arc<File>,
    pub(super) size_bytes: u64,
    /// The state in a received file, from its verification until its installation.
    pub(super) verified: Arc<Mutex<Option<ReplicatedState>>>,
}

impl SnapshotFile {
    /// Whether the file's last four bytes are the CRC-32 of all others.
    fn has_valid_checksum(&self) -> io::Result<bool> {
        let Some(checked_bytes) = self.size_bytes.checked_sub(4) else { return Ok(false) };
        let mut crc = crc32fast::Hasher::new();
        let mut buffer = vec![0; FILE_BUFFER_BYTES];
        for offset in (0..checked_bytes).step_by(FILE_BUFFER_BYTES) {
            let chunk = &mut buffer[..(checked_bytes - offset).min(FILE_BUFFER_BYTES as u64) as usize];
            self.file.read_exact_at(chunk, offset)?;
            crc.update(chunk);
        }
        let mut stored_crc = [0; 4];
        self.file.read_exact_at(&mut stored_crc, checked_bytes)?;
        Ok(crc.finalize() == u32::from_le_bytes(stored_crc))
    }

    /// Opens a file that was written completely.
    pub(super) fn open(path: PathBuf) -> io::Result<Self> {
        let file = File::open(&path)?;
        let size_bytes = file.metadata()?.len();
        Ok(Self { path, file: Arc::new(file), size_bytes, verified: Arc::default() })
    }

    /// The checksum at the end of the file.
    pub(super) fn checksum(&self) -> io::Result<u32> {
        let mut bytes = [0; 4];
        let offset = self.size_bytes.checked_sub(4).ok_or_else(|| damaged("it is too short"))?;
        self.file.read_exact_at(&mut bytes, offset)?;
        Ok(u32::from_le_bytes(bytes))
    }
}

/// A snapshot file under its final name, and the metadata in it.
#[derive(Clone, Debug)]
pub(super) struct StoredSnapshot {
    pub(super) meta: SnapshotMeta,
    pub(super) file: SnapshotFile,
}

/// The snapshot files of one group.
#[derive(Debug)]
pub(super) struct SnapshotDir {
    dir: PathBuf,
    group: GroupId,
    current: Mutex<Option<StoredSnapshot>>,
    /// Held while a snapshot is built or installed, so that neither sees the other unfinished.
    pub(super) exclusive: Mutex<()>,
}

impl SnapshotDir {
    /// Finds the newest snapshot of the group. Deletes the group's older snapshots and unfinished files, which a crash
    /// has left behind.
    pub(super) fn open(database: &Database, group: GroupId) -> io::Result<Self> {
        let dir = database.snapshot_dir();
        let prefix = format!("{group}-");
        let mut snapshot_paths: Vec<PathBuf> = Vec::new();
        for entry in std::fs::read_dir(dir)? {
            let path = entry?.path();
            let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
            if !name.starts_with(&prefix) {
                continue;
            }
            if name.ends_with(".snap") {
                snapshot_paths.push(path);
            } else {
                std::fs::remove_file(&path)?;
            }
        }

        // A name contains the last log index with leading zeros, so the newest snapshot sorts last.
        snapshot_paths.sort();
        let mut current = None;
        if let Some(newest_path) = snapshot_paths.pop() {
            // A snapshot that cannot be opened is an error. It is the only copy of the state, so continuing without it
            // would lose acknowledged entries.
            let file = SnapshotFile::open(newest_path)?;
            let meta = SnapshotReader::open(&file, group)?.meta;
            current = Some(StoredSnapshot { meta, file });
        }
        for older_path in snapshot_paths {
            std::fs::remove_file(&older_path)?;
        }
        Ok(Self { dir: dir.to_owned(), group, current: Mutex::new(current), exclusive: Mutex::new(()) })
    }

    pub(super) fn current(&self) -> Option<StoredSnapshot> {
        self.current.lock().clone()
    }

    /// Path of an incomplete snapshot. `purpose` separates built from received snapshots.
    pub(super) fn unfinished_path(&self, purpose: &str) -> PathBuf {
        self.dir.join(format!("{}-{purpose}.tmp", self.group))
    }

    /// Renames the complete, synced file `written` so that it becomes the group's current snapshot, and deletes the
    /// previous snapshot. If the current snapshot is at least as new, deletes `written` instead. Returns the current
    /// snapshot after the call.
    pub(super) fn adopt(&self, meta: &SnapshotMeta, written: &Path) -> io::Result<SnapshotFile> {
        let mut current = self.current.lock();
        if let Some(current) = &*current
            && current.meta.last_log_id >= meta.last_log_id
        {
            if current.file.path != written {
                std::fs::remove_file(written)?;
            }
            return Ok(current.file.clone());
        }

        let index = meta.last_log_id.map_or(0, |last| last.index);
        let path = self.dir.join(format!("{}-{index:020}.snap", self.group));
        std::fs::rename(written, &path)?;
        // The new name must be on disk before the older snapshot is removed.
        File::open(&self.dir)?.sync_all()?;

        let file = SnapshotFile::open(path)?;
        let older = current.replace(StoredSnapshot { meta: meta.clone(), file: file.clone() });
        if let Some(older) = older
            && older.file.path != file.path
        {
            std::fs::remove_file(&older.file.path)?;
        }
        Ok(file)
    }

    /// Durably deletes the current snapshot, if there is one. Blocks while a snapshot is being built or installed.
    pub(super) fn discard(&self) -> io::Result<()> {
        let _exclusive = self.exclusive.lock();
        let Some(snapshot) = self.current.lock().take() else { return Ok(()) };
        std::fs::remove_file(&snapshot.file.path)?;
        File::open(&self.dir)?.sync_all()
    }
}

/// Writes a snapshot file record by record.
pub(super) struct SnapshotWriter {
    out: BufWriter<File>,
    rate: SnapshotRate,
    unsynced_bytes: usize,
    crc: crc32fast::Hasher,
    records: u64,
}

impl SnapshotWriter {
    /// Starts a snapshot in `file` by writing everything that precedes the records.
    pub(super) fn create(
        file: File,
        group: GroupId,
        required_version: u32,
        meta: &SnapshotMeta,
        rate: SnapshotRate,
    ) -> io::Result<Self> {
        let out = BufWriter::with_capacity(FILE_BUFFER_BYTES, file);
        let mut writer = Self { out, rate, unsynced_bytes: 0, crc: crc32fast::Hasher::new(), records: 0 };

        let meta = encode(meta)?;
        writer.write(MAGIC)?;
        writer.write(&FORMAT.to_le_bytes())?;
        writer.write(&group.0.to_le_bytes())?;
        writer.write(&required_version.to_le_bytes())?;
        writer.write(&field_len(&meta)?.to_le_bytes())?;
        writer.write(&meta)?;
        Ok(writer)
    }

    /// Appends a record, and syncs the file after every `SNAPSHOT_SYNC_BYTES`. Blocks the thread as long as the rate
    /// limit requires.
    pub(super) fn write_record(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        self.write(&field_len(key)?.to_le_bytes())?;
        self.write(&field_len(value)?.to_le_bytes())?;
        self.write(key)?;
        self.write(value)?;
        self.records += 1;

        let record_bytes = key.len() + value.len();
        self.unsynced_bytes += record_bytes;
        if self.unsynced_bytes >= SNAPSHOT_SYNC_BYTES {
            self.out.flush()?;
            self.out.get_ref().sync_all()?;
            self.unsynced_bytes = 0;
        }

        let wait = self.rate.consume(record_bytes, Instant::now());
        crate::environment::blocking_sleep(wait);
        Ok(())
    }

    /// Writes the end of the file, and syncs it.
    pub(super) fn finish(mut self) -> io::Result<()> {
        self.write(&END_MARKER.to_le_bytes())?;
        self.write(&self.records.to_le_bytes())?;
        let crc = self.crc.clone().finalize();
        self.write(&crc.to_le_bytes())?;

        let file = self.out.into_inner().map_err(io::IntoInnerError::into_error)?;
        file.sync_all()
    }

    /// Writes bytes, and adds them to the checksum.
    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.crc.update(bytes);
        self.out.write_all(bytes)
    }
}

/// Reads a snapshot file record by record. Every length is checked before it is used.
pub(super) struct SnapshotReader {
    input: BufReader<FileCursor>,
    crc: crc32fast::Hasher,
    records: u64,
    pub(super) meta: SnapshotMeta,
    /// The newest command version that contributed to the state.
    pub(super) required_version: u32,
}

impl SnapshotReader {
    /// Reads and checks everything that precedes the records.
    ///
    /// # Errors
    /// `InvalidData` if that part is damaged, `Unsupported` if only a newer build can use the snapshot.
    pub(super) fn open(file: &SnapshotFile, group: GroupId) -> io::Result<Self> {
        let mut reader = Self {
            input: BufReader::with_capacity(FILE_BUFFER_BYTES, FileCursor::new(file.file.clone())),
            crc: crc32fast::Hasher::new(),
            records: 0,
            meta: SnapshotMeta::default(),
            required_version: 0,
        };

        if reader.read_array::<8>()? != *MAGIC {
            return Err(damaged("it does not start with the magic bytes"));
        }
        let format = reader.read_u32()?;
        if format != FORMAT {
            // Every format ends with this checksum, so that damage is not mistaken for another format.
            if !file.has_valid_checksum()? {
                return Err(damaged("its format number is wrong"));
            }
            let detail = format!("the snapshot has format {format}, this build knows {FORMAT}");
            return Err(io::Error::new(io::ErrorKind::Unsupported, detail));
        }
        let stored_group = reader.read_u32()?;
        if stored_group != group.0 {
            return Err(damaged(&format!("it is of group {stored_group}, not of group {group}")));
        }

        let required_version = reader.read_u32()?;
        if required_version > command::newest_version() {
            let detail = format!(
                "the snapshot needs command version {required_version}, this build knows {}",
                command::newest_version()
            );
            return Err(io::Error::new(io::ErrorKind::Unsupported, detail));
        }
        reader.required_version = required_version;

        let meta_bytes = reader.read_u32()?;
        reader.meta = decode(&reader.read_field(meta_bytes)?)?;
        Ok(reader)
    }

    /// Returns the key and the value of the next record, or `None` after the last one if the record count and the
    /// checksum match.
    pub(super) fn next_record(&mut self) -> io::Result<Option<(Vec<u8>, Vec<u8>)>> {
        let key_bytes = self.read_u32()?;
        if key_bytes == END_MARKER {
            self.check_end()?;
            return Ok(None);
        }

        let value_bytes = self.read_u32()?;
        self.records += 1;
        let key = self.read_field(key_bytes)?;
        let value = self.read_field(value_bytes)?;
        Ok(Some((key, value)))
    }

    /// Checks the record count and the checksum that follow the end marker.
    fn check_end(&mut self) -> io::Result<()> {
        const MISMATCH: &str = "its checksum or record count is wrong";

        let stored_records = u64::from_le_bytes(self.read_array()?);
        if stored_records != self.records {
            return Err(damaged(MISMATCH));
        }
        // The checksum does not cover itself, so it is computed before the stored one is read.
        let computed_crc = self.crc.clone().finalize();
        let stored_crc = self.read_u32()?;
        if stored_crc != computed_crc {
            return Err(damaged(MISMATCH));
        }
        Ok(())
    }

    fn read_u32(&mut self) -> io::Result<u32> {
        self.read_array().map(u32::from_le_bytes)
    }

    /// Reads `N` bytes, and adds them to the checksum.
    fn read_array<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let mut bytes = [0; N];
        self.input.read_exact(&mut bytes).map_err(read_error)?;
        self.crc.update(&bytes);
        Ok(bytes)
    }

    /// Reads a key, a value or the metadata, and adds it to the checksum.
    fn read_field(&mut self, size_bytes: u32) -> io::Result<Vec<u8>> {
        if size_bytes > FIELD_BYTES_MAX {
            return Err(damaged("a length is over the limit"));
        }
        let mut bytes = vec![0; size_bytes as usize];
        self.input.read_exact(&mut bytes).map_err(read_error)?;
        self.crc.update(&bytes);
        Ok(bytes)
    }
}

/// Returns why only a newer build can use one of the snapshots in `dir`; `None` if no snapshot needs one. Changes nothing.
pub(crate) fn find_unsupported_snapshot(dir: &Path) -> Option<String> {
    std::fs::read_dir(dir).ok()?.flatten().find_map(|entry| {
        let name = entry.file_name().into_string().ok()?;
        let (group, _) = name.strip_suffix(".snap")?.split_once('-')?;
        let file = SnapshotFile::open(entry.path()).ok()?;
        let error = SnapshotReader::open(&file, GroupId(group.parse().ok()?)).err()?;
        (error.kind() == io::ErrorKind::Unsupported).then(|| format!("group {group}: {error}"))
    })
}

/// The length of a key, a value or the metadata. Fails for a length that a reader would treat as damage.
fn field_len(bytes: &[u8]) -> io::Result<u32> {
    match u32::try_from(bytes.len()) {
        Ok(length) if length <= FIELD_BYTES_MAX => Ok(length),
        _ => Err(io::Error::new(io::ErrorKind::InvalidInput, "a snapshot record is too large")),
    }
}

/// Converts an unexpected end of the file to the error for a damaged snapshot. Other errors come from the disk, and are
/// returned unchanged.
fn read_error(error: io::Error) -> io::Error {
    match error.kind() {
        io::ErrorKind::UnexpectedEof => damaged("it ends early"),
        _ => error,
    }
}

fn damaged(detail: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the snapshot is damaged: {detail}"))
}
