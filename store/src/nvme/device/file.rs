//! The storage of a device: a file, or a raw block device.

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

/// How long opening a block device waits for its previous user: the kernel releases the ring of an ended
/// process with a delay.
const DEVICE_BUSY_MS_MAX: u64 = 1_000;
/// Pause between attempts to open a block device that is busy.
const DEVICE_BUSY_RETRY_MS: u64 = 10;
/// Bytes of one write on a file system that cannot zero a range by itself.
const ZEROS_BYTES: usize = 1 << 20;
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

impl SlabFile {
    /// Opens `path` with direct I/O, where that is possible. A missing file is created, and its name survives
    /// a crash.
    ///
    /// # Errors
    /// [`DeviceError`]; nothing was written.
    pub(crate) fn open(path: &Path) -> Result<Self, DeviceError> {
        let kind = kind_of(path)?;
        let mut file = open_direct(path, kind)?;
        let refuse = |operation| move |source| DeviceError::Io { operation, path: path.into(), source };
        let len_bytes = match kind {
            FileKind::File => {
                if let Some(folder) = path.parent().filter(|folder| !folder.as_os_str().is_empty()) {
                    let synced = File::open(folder).and_then(|folder| folder.sync_all());
                    synced.map_err(refuse("sync the folder of"))?;
                }
                file.metadata().map_err(refuse("read the length of"))?.len()
            }
            FileKind::BlockDevice => {
                check_block_device(path, &file)?;
                file.seek(SeekFrom::End(0)).map_err(refuse("read the length of"))?
            }
        };
        Ok(Self { file, kind, len_bytes: AtomicU64::new(len_bytes) })
    }

    /// Identifies the file or device: equal for all paths to it.
    pub(crate) fn identity(&self) -> io::Result<(u64, u64)> {
        self.file.metadata().map(|metadata| identity_of(&metadata))
    }

    /// Why the slab no longer has its contents: it has shrunk, or `path` leads elsewhere. A device that was pulled or has
    /// lost its controller has length 0, and fails writes with the error of a full disk.
    pub(crate) fn loss(&self, path: &Path) -> Option<String> {
        let expected_bytes = self.len_bytes();
        let check = || {
            let len_bytes = (&self.file).seek(SeekFrom::End(0))?;
            if len_bytes < expected_bytes {
                return Ok(Some(format!("it has shrunk from {expected_bytes} to {len_bytes} bytes")));
            }
            io::Result::Ok(
                (identity_of(&std::fs::metadata(path)?) != self.identity()?)
                    .then(|| "it was replaced".into()),
            )
        };
        let is_lost = |error: &io::Error| {
            matches!(error.raw_os_error(), Some(libc::ENOENT | libc::EIO | libc::ENXIO | libc::ESTALE))
        };
        check().unwrap_or_else(|error| is_lost(&error).then(|| error.to_string()))
    }

    /// Makes a range read as zeros. [`Self::sync`] makes that durable.
    ///
    /// *Source*: fallocate(2). On a block device both modes send "write zeroes", and the kernel writes the zeros of
    /// `ZERO_RANGE` itself where the device lacks that command.
    pub(crate) fn erase(&self, offset: u64, len: u64) -> io::Result<()> {
        let zero = |mode| fallocate(&self.file, mode | FallocateFlags::KEEP_SIZE, offset, len);
        match zero(FallocateFlags::PUNCH_HOLE).or_else(|_| zero(FallocateFlags::ZERO_RANGE)) {
            Err(Errno::OPNOTSUPP | Errno::NOSYS) => {}
            result => return Ok(result?),
        }
        // Direct transfers need aligned memory.
        let memory = vec![0; ZEROS_BYTES + SECTOR_BYTES];
        let zeros: &[u8] = &memory[memory.as_ptr().align_offset(SECTOR_BYTES)..];
        (0..len).step_by(ZEROS_BYTES).try_for_each(|at| {
            self.file.write_all_at(&zeros[..ZEROS_BYTES.min((len - at) as usize)], offset + at)
        })
    }

    pub(crate) fn sync(&self) -> io::Result<()> {
        self.file.sync_all()
    }

    pub(crate) fn is_block_device(&self) -> bool {
        self.kind == FileKind::BlockDevice
    }

    /// The number of the NUMA node of the device, or of the device that holds the file.
    pub(crate) fn numa_node(&self) -> Option<u32> {
        let metadata = self.file.metadata().ok()?;
        NumaNode::number_of_device(if self.kind == FileKind::File { metadata.dev() } else { metadata.rdev() })
    }

    /// Locks a file, so that no other store writes to it. Block devices are opened exclusively instead.
    ///
    /// # Errors
    /// [`DeviceError::InUse`].
    pub(crate) fn lock(&self, path: &Path) -> Result<(), DeviceError> {
        let lock = || match self.file.try_lock() {
            Err(TryLockError::WouldBlock) => Err(io::Error::from_raw_os_error(libc::EBUSY)),
            // Some network file systems have no locks.
            Ok(()) | Err(TryLockError::Error(_)) => Ok(()),
        };
        if self.kind == FileKind::BlockDevice {
            return Ok(());
        }
        retry_while_busy(lock).map_err(|source| DeviceError::InUse { path: path.into(), source })
    }

    /// Ends the lock, so that the slab can be opened again while handles to this store exist.
    pub(super) fn unlock(&self) {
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
        let volume = fstatvfs(&self.file)?;
        let metadata = self.file.metadata()?;
        // Unwritten parts of a sparse file still need this space.
        let unwritten_bytes = metadata.len().saturating_sub(metadata.blocks() * STAT_BLOCK_BYTES);
        Ok(Some(FileSystemSpace {
            free_bytes: volume.f_bavail.saturating_mul(volume.f_frsize).saturating_sub(unwritten_bytes),
            total_bytes: volume.f_blocks.saturating_mul(volume.f_frsize),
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
            Err(Errno::OPNOTSUPP | Errno::NOSYS) => self.file.set_len(len_bytes)?,
            result => result?,
        }
        self.len_bytes.store(len_bytes, Ordering::Release);
        Ok(())
    }
}

fn identity_of(metadata: &std::fs::Metadata) -> (u64, u64) {
    if metadata.is_file() { (metadata.dev(), metadata.ino()) } else { (u64::MAX, metadata.rdev()) }
}

/// The kind of `path`; a missing one will be created as a file.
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
    let open = |flags| {
        let mut options = OpenOptions::new();
        options.read(true).write(true).mode(0o600);
        match kind {
            FileKind::File => options.create(true).truncate(false).custom_flags(flags),
            // For block devices, O_EXCL fails if the device is mounted or was opened with O_EXCL.
            FileKind::BlockDevice => options.custom_flags(flags | libc::O_EXCL),
        };
        options.open(path)
    };
    let opened = match retry_while_busy(|| open(libc::O_DIRECT)) {
        Err(error) if error.raw_os_error() == Some(libc::EINVAL) => {
            tracing::warn!("the file system has no direct I/O: the slab goes through the page cache");
            open(0)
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

/// Retries while the previous user of the device still has it open.
fn retry_while_busy<T>(open: impl Fn() -> io::Result<T>) -> io::Result<T> {
    for _ in 0..DEVICE_BUSY_MS_MAX / DEVICE_BUSY_RETRY_MS {
        match open() {
            Err(error) if error.raw_os_error() == Some(libc::EBUSY) => {
                std::thread::sleep(Duration::from_millis(DEVICE_BUSY_RETRY_MS));
            }
            opened => return opened,
        }
    }
    open()
}

fn check_block_device(path: &Path, file: &File) -> Result<(), DeviceError> {
    let refuse = |operation| move |source| DeviceError::Io { operation, path: path.into(), source };
    let found_bytes =
        ioctl_blksszget(file).map_err(io::Error::from).map_err(refuse("read the sector size of"))?;
    if found_bytes == 0 || !SECTOR_BYTES.is_multiple_of(found_bytes as usize) {
        return Err(DeviceError::SectorSize { path: path.into(), found_bytes });
    }
    // Some kernels open a write-protected device for writing and fail each write. Without sysfs, the first
    // write fails.
    let number = file.metadata().map_err(refuse("read the metadata of"))?.rdev();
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
