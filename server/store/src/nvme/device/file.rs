//! A device's backing storage: a file or a raw block device.

use std::fs::{File, OpenOptions, TryLockError};
use std::io::{self, Seek, SeekFrom};
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use hearth_proto::limits::SECTOR_BYTES;
use rustix::fs::{FallocateFlags, fallocate, fstatvfs, ioctl_blksszget, major, minor};
use rustix::io::Errno;

use super::FileSystemSpace;
use crate::arena::NumaNode;
use crate::error::DeviceError;

/// How long opening a block device waits for its previous user. The kernel releases an exited process's ring after a delay.
const DEVICE_BUSY_MS_MAX: u64 = 1_000;
/// Number of further attempts to open a device that is busy.
const DEVICE_BUSY_RETRIES_MAX: u64 = 100;
/// Pause between those attempts, so that they are spread evenly over the longest wait.
const DEVICE_BUSY_RETRY_MS: u64 = DEVICE_BUSY_MS_MAX / DEVICE_BUSY_RETRIES_MAX;
/// Unit in which stat counts the blocks of a file, on every file system.
const STAT_BLOCK_BYTES: u64 = 512;

/// An open file or block device. Both have the same layout.
pub(crate) struct SlabFile {
    file: File,
    kind: FileKind,
    len_bytes: AtomicU64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FileKind {
    File,
    BlockDevice,
}

/// The identity of a file or device, which is equal for all paths to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum FileIdentity {
    File { file_system: u64, inode: u64 },
    Device { number: u64 },
}

impl SlabFile {
    /// Opens `path` with direct I/O, where that is possible. A missing file is created, and its name survives
    /// a crash.
    ///
    /// # Errors
    /// [`DeviceError`]; nothing was written.
    pub(crate) fn open(path: &Path) -> Result<Self, DeviceError> {
        let kind = kind_of(path)?;
        let mut file = open_direct(path, kind)?;
        let len_bytes = match kind {
            FileKind::File => {
                sync_folder_of(path).map_err(io_error("sync the parent directory of", path))?;
                file.metadata().map_err(io_error("read the length of", path))?.len()
            }
            FileKind::BlockDevice => {
                check_block_device(path, &file)?;
                file.seek(SeekFrom::End(0)).map_err(io_error("read the length of", path))?
            }
        };
        Ok(Self { file, kind, len_bytes: AtomicU64::new(len_bytes) })
    }

    /// Identifies the file or device: equal for all paths to it.
    pub(crate) fn identity(&self) -> io::Result<FileIdentity> {
        self.file.metadata().map(|metadata| identity_of(&metadata))
    }

    /// Returns why the slab is interrupted, for example because the drive was pulled, its file server has stopped, or
    /// the file at `path` was replaced. Returns `None` if nothing indicates that.
    pub(crate) fn interruption(&self, path: &Path) -> Option<String> {
        match self.detect_change(path) {
            Ok(change) => change,
            Err(error) => match error.raw_os_error() {
                // These errors concern the process or the path, and the open file still works.
                Some(libc::EACCES | libc::ENOMEM | libc::EINTR) => None,
                _ => Some(error.to_string()),
            },
        }
    }

    /// Describes the change if the slab has shrunk, or if `path` leads to another file or device now.
    fn detect_change(&self, path: &Path) -> io::Result<Option<String>> {
        // The kernel may serve the other calls from its attribute cache, but it sends this one to a file server.
        rustix::fs::fstatfs(&self.file)?;

        // A device that was pulled or has lost its controller has length 0, and fails writes with the error of a full disk.
        let expected_bytes = self.len_bytes();
        let len_bytes = (&self.file).seek(SeekFrom::End(0))?;
        if len_bytes < expected_bytes {
            return Ok(Some(format!("it has shrunk from {expected_bytes} to {len_bytes} bytes")));
        }

        let identity_at_path = identity_of(&std::fs::metadata(path)?);
        if identity_at_path != self.identity()? {
            return Ok(Some("it was replaced".into()));
        }
        Ok(None)
    }

    /// Overwrites the sectors in `len` bytes starting at `offset` with zeros, except those that are zero already. Returns the
    /// bytes written, which are durable only after [`Self::sync`]. The call needs `len` bytes of memory.
    ///
    /// Only a write replaces the bytes on the device. The fallocate(2) modes change the file system's metadata.
    pub(crate) fn erase(&self, offset: u64, len: u64) -> io::Result<u64> {
        if self.is_hole(offset, len) {
            return Ok(0);
        }
        // Direct transfers need aligned memory.
        let buffer_bytes = (len as usize).next_multiple_of(SECTOR_BYTES);
        let mut memory = vec![0_u8; buffer_bytes + SECTOR_BYTES];
        let aligned_start = memory.as_ptr().align_offset(SECTOR_BYTES);
        let buffer = &mut memory[aligned_start..][..buffer_bytes];

        // A sector that cannot be read may hold anything.
        let is_unreadable = self.file.read_exact_at(buffer, offset).is_err();
        let are_used: Vec<bool> =
            buffer.chunks(SECTOR_BYTES).map(|sector| is_unreadable || sector != [0; SECTOR_BYTES]).collect();
        buffer.fill(0);

        let mut run_offset = offset;
        let mut written_bytes = 0;
        for run in are_used.chunk_by(bool::eq) {
            let zeros = &buffer[..run.len() * SECTOR_BYTES];
            if run[0] {
                self.file.write_all_at(zeros, run_offset)?;
                written_bytes += zeros.len() as u64;
            }
            run_offset += zeros.len() as u64;
        }
        Ok(written_bytes)
    }

    /// True if the file system reports that a range was never written.
    fn is_hole(&self, offset: u64, len: u64) -> bool {
        if self.is_block_device() {
            return false;
        }
        match rustix::fs::seek(&self.file, rustix::fs::SeekFrom::Data(offset)) {
            Ok(data_offset) => data_offset >= offset + len,
            // This error means that only a hole follows.
            Err(error) => error == Errno::NXIO,
        }
    }

    /// Returns a range to the file system or the device, where that is supported. The caller has erased and synced the
    /// range, because its bytes are out of reach afterwards.
    pub(crate) fn deallocate(&self, offset: u64, len: u64) -> io::Result<()> {
        match fallocate(&self.file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, offset, len) {
            Ok(()) | Err(Errno::OPNOTSUPP | Errno::NOSYS) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    pub(crate) fn sync(&self) -> io::Result<()> {
        self.file.sync_all()
    }

    pub(crate) fn is_block_device(&self) -> bool {
        self.kind == FileKind::BlockDevice
    }

    /// The NUMA node id for the device, or for the device that holds the file.
    pub(crate) fn numa_node(&self) -> Option<u32> {
        let metadata = self.file.metadata().ok()?;
        let device = match self.kind {
            FileKind::File => metadata.dev(),
            FileKind::BlockDevice => metadata.rdev(),
        };
        NumaNode::number_of_device(device)
    }

    /// Locks a file, so that no other store writes to it. Block devices are opened exclusively instead.
    ///
    /// # Errors
    /// [`DeviceError::InUse`].
    pub(crate) fn take_file_lock(&self, path: &Path) -> Result<(), DeviceError> {
        if self.kind == FileKind::BlockDevice {
            return Ok(());
        }
        retry_while_busy(|| self.try_lock())
            .map_err(|source| DeviceError::InUse { path: path.into(), source })
    }

    /// Locks the file, or fails with `EBUSY` if another store has locked it. Any other failure counts as success.
    fn try_lock(&self) -> io::Result<()> {
        match self.file.try_lock() {
            Err(TryLockError::WouldBlock) => Err(io::Error::from_raw_os_error(libc::EBUSY)),
            // Some network file systems have no locks.
            Ok(()) | Err(TryLockError::Error(_)) => Ok(()),
        }
    }

    /// Releases the lock of [`Self::take_file_lock`], so that another store can open the slab although handles to this
    /// store still exist.
    pub(super) fn release_file_lock(&self) {
        // Fails only where locks are not supported.
        let _ = self.file.unlock();
    }

    pub(super) fn file(&self) -> &File {
        &self.file
    }

    pub(crate) fn len_bytes(&self) -> u64 {
        self.len_bytes.load(Ordering::Acquire)
    }

    /// Space on the file system of a file; `None` for a block device.
    pub(super) fn space(&self) -> io::Result<Option<FileSystemSpace>> {
        if self.kind == FileKind::BlockDevice {
            return Ok(None);
        }
        let file_system = fstatvfs(&self.file)?;
        let available_bytes = file_system.f_bavail.saturating_mul(file_system.f_frsize);
        let metadata = self.file.metadata()?;
        // Unwritten parts of a sparse file still need this space.
        let unwritten_bytes = metadata.len().saturating_sub(metadata.blocks() * STAT_BLOCK_BYTES);
        Ok(Some(FileSystemSpace {
            free_bytes: available_bytes.saturating_sub(unwritten_bytes),
            total_bytes: file_system.f_blocks.saturating_mul(file_system.f_frsize),
        }))
    }

    /// Lengthens a file and reserves its blocks, so that writes into them cannot run out of space. Does
    /// nothing if the file is long enough.
    pub(super) fn allocate(&self, len_bytes: u64) -> io::Result<()> {
        let from_bytes = self.len_bytes();
        if len_bytes <= from_bytes {
            return Ok(());
        }
        if self.kind == FileKind::BlockDevice {
            return Err(io::Error::new(
                io::ErrorKind::StorageFull,
                format!("the block device has {from_bytes} bytes and cannot grow to {len_bytes}"),
            ));
        }

        match fallocate(&self.file, FallocateFlags::empty(), from_bytes, len_bytes - from_bytes) {
            Ok(()) => {}
            // The file system cannot reserve blocks, so the file is sparse.
            Err(Errno::OPNOTSUPP | Errno::NOSYS) => self.file.set_len(len_bytes)?,
            Err(error) => return Err(error.into()),
        }
        self.len_bytes.store(len_bytes, Ordering::Release);
        Ok(())
    }
}

fn identity_of(metadata: &std::fs::Metadata) -> FileIdentity {
    if metadata.is_file() {
        FileIdentity::File { file_system: metadata.dev(), inode: metadata.ino() }
    } else {
        FileIdentity::Device { number: metadata.rdev() }
    }
}

/// Returns an argument for `map_err` that reports that `operation` failed on `path`.
fn io_error(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> DeviceError {
    move |source| DeviceError::Io { operation, path: path.into(), source }
}

/// Syncs the directory that contains `path`, so that a newly created file's name survives a crash.
fn sync_folder_of(path: &Path) -> io::Result<()> {
    match path.parent() {
        Some(folder) if !folder.as_os_str().is_empty() => File::open(folder)?.sync_all(),
        _ => Ok(()),
    }
}

/// Returns whether `path` is a file or a block device, and refuses anything else. A missing path counts as a file,
/// because opening creates one.
fn kind_of(path: &Path) -> Result<FileKind, DeviceError> {
    match std::fs::metadata(path) {
        Ok(metadata) if metadata.is_file() => Ok(FileKind::File),
        Ok(metadata) if metadata.file_type().is_block_device() => Ok(FileKind::BlockDevice),
        Ok(_) => Err(DeviceError::NotADevice { path: path.into() }),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(FileKind::File),
        Err(source) => Err(DeviceError::Io { operation: "read the metadata of", path: path.into(), source }),
    }
}

/// Opens `path` with direct I/O, or without where the file system does not support it.
fn open_direct(path: &Path, kind: FileKind) -> Result<File, DeviceError> {
    let opened = match retry_while_busy(|| open_with_flags(path, kind, libc::O_DIRECT)) {
        Err(error) if error.raw_os_error() == Some(libc::EINVAL) => {
            tracing::warn!("the file system has no direct I/O: the slab goes through the page cache");
            open_with_flags(path, kind, 0)
        }
        opened => opened,
    };

    opened.map_err(|source| {
        let path = path.into();
        match source.raw_os_error() {
            Some(libc::EROFS | libc::EACCES | libc::EPERM) => DeviceError::ReadOnly { path, source },
            Some(libc::EBUSY) => DeviceError::InUse { path, source },
            _ => DeviceError::Io { operation: "open", path, source },
        }
    })
}

/// Opens `path` for reading and writing, with additional `flags` for open(2).
fn open_with_flags(path: &Path, kind: FileKind, flags: libc::c_int) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.read(true).write(true).mode(0o600);
    match kind {
        FileKind::File => options.create(true).truncate(false).custom_flags(flags),
        // For block devices, O_EXCL fails if the device is mounted or was opened with O_EXCL.
        FileKind::BlockDevice => options.custom_flags(flags | libc::O_EXCL),
    };
    options.open(path)
}

/// Calls `attempt` again while it fails with `EBUSY`, for up to [`DEVICE_BUSY_MS_MAX`], and returns the last result. A
/// process that has just exited may still hold the file or device for a moment.
fn retry_while_busy<T>(attempt: impl Fn() -> io::Result<T>) -> io::Result<T> {
    for _ in 0..DEVICE_BUSY_RETRIES_MAX {
        match attempt() {
            Err(error) if error.raw_os_error() == Some(libc::EBUSY) => {
                std::thread::sleep(Duration::from_millis(DEVICE_BUSY_RETRY_MS));
            }
            result => return result,
        }
    }
    attempt()
}

/// Checks that a block device can address the sectors of records, and is writable.
fn check_block_device(path: &Path, file: &File) -> Result<(), DeviceError> {
    let found_bytes =
        ioctl_blksszget(file).map_err(io::Error::from).map_err(io_error("read the sector size of", path))?;
    if found_bytes == 0 || !SECTOR_BYTES.is_multiple_of(found_bytes as usize) {
        return Err(DeviceError::SectorSize { path: path.into(), found_bytes });
    }

    // Some kernels open a write-protected device for writing and fail each write. Without sysfs, the first
    // write fails.
    let number = file.metadata().map_err(io_error("read the metadata of", path))?.rdev();
    let read_only = std::fs::read_to_string(format!("/sys/dev/block/{}:{}/ro", major(number), minor(number)));
    if read_only.is_ok_and(|value| value.trim() == "1") {
        let source = io::Error::from_raw_os_error(libc::EROFS);
        return Err(DeviceError::ReadOnly { path: path.into(), source });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use tempfile::tempdir;

    use super::*;

    fn sparse(len_bytes: u64) -> (tempfile::TempDir, SlabFile) {
        let dir = tempdir().unwrap();
        let slab = SlabFile::open(&dir.path().join("slab")).unwrap();
        slab.file().set_len(len_bytes).unwrap();
        (dir, slab)
    }

    #[test]
    fn space_promised_to_a_sparse_file_is_not_free() {
        let (_dir, slab) = sparse(0);
        let FileSystemSpace { free_bytes, total_bytes } = slab.space().unwrap().unwrap();
        assert!(0 < free_bytes && free_bytes <= total_bytes, "{free_bytes} of {total_bytes}");
        let (_dir, slab) = sparse(total_bytes);
        assert_eq!(slab.space().unwrap().unwrap().free_bytes, 0);
    }

    #[test]
    fn allocated_blocks_are_counted_once() {
        let (_dir, slab) = sparse(0);
        slab.allocate(16 << 20).unwrap();
        slab.allocate(1 << 20).unwrap();
        let metadata = slab.file().metadata().unwrap();
        assert_eq!((metadata.len(), slab.len_bytes()), (16 << 20, 16 << 20));
        assert!(metadata.blocks() * STAT_BLOCK_BYTES >= 16 << 20, "{} blocks", metadata.blocks());
    }

    #[test]
    fn other_file_types_are_refused() {
        let dir = tempdir().unwrap();
        for path in [dir.path(), Path::new("/dev/null")] {
            assert!(
                matches!(SlabFile::open(path), Err(DeviceError::NotADevice { .. })),
                "{}",
                path.display()
            );
        }
    }
}
