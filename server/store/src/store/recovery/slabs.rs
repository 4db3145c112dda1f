//! Opens a store's slabs, creates missing ones, and renames damaged ones.
//!
//! The superblock is read and written through the page cache. Direct transfers never touch it.

use std::collections::BTreeSet;
use std::fs::{File, OpenOptions};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use hearth_proto::limits::{SLAB_DATA_OFFSET_BYTES, SUPERBLOCK_BYTES};

use crate::error::{DeviceError, OpenError};
use crate::nvme::damaged;
use crate::nvme::device::{self, FileIdentity, SlabFile};
use crate::nvme::disk_index::{DiskIndexMetadata, RocksDiskIndex};
use crate::nvme::drive::OpenSlab;
use crate::nvme::format::{CreatedWith, StoreId, Superblock, SuperblockError};
use crate::nvme::slab_register::SlabRegister;
use crate::store::{NvmeConfig, SlabConfig, StoreConfig};

/// The fault of a drive whose path does not exist.
const ABSENT: &str = "it does not exist; attach or mount the drive, or create an empty file there";
/// Bytes beyond the start of the first extent that are checked for foreign data.
const PROBED_BEYOND_DATA_OFFSET: usize = 64 << 10;

/// The content at each slab path, in configuration order.
pub(crate) struct ProbedSlabs {
    contents: Vec<SlabContent>,
}

/// The open slabs of a store.
pub(crate) struct OpenedSlabs {
    /// In the order of the configuration.
    pub(crate) slabs: Vec<ConfiguredSlab>,
    /// New paths of damaged files.
    pub(crate) set_aside: Vec<PathBuf>,
}

/// One slab of the configuration, after the attempt to open it.
pub(crate) struct ConfiguredSlab {
    /// The open file, or the cause of the drive's fault.
    pub(crate) file: Result<SlabFile, String>,
    /// A failed drive gets this superblock when it returns.
    pub(crate) superblock: Superblock,
    /// The number of the damaged slab that was at this path, and is now beside it.
    pub(crate) set_aside_number: Option<u16>,
}

/// The drives that may return to service at the path of a failed one.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum AcceptedDrive {
    Any,
    /// Only one that does not have an intact slab of this store.
    Replacement,
}

/// The slab of a drive that returns to service.
pub(super) struct ReopenedSlab {
    pub(super) file: SlabFile,
    /// True if the file or device was blank or absent.
    pub(super) is_new: bool,
    /// True if it still has the superblock of this slab, and so its records.
    pub(super) has_records: bool,
}

impl ProbedSlabs {
    /// Reads the start of every configured slab to find out what it contains, and changes nothing. A drive that cannot be
    /// read is recorded as failed. Other errors, such as a newer format, refuse the start.
    pub(crate) fn probe(nvme: &NvmeConfig) -> Result<Self, OpenError> {
        let probed: Vec<_> = nvme.slabs.iter().map(|slab| probe_slab(&slab.path, &nvme.dir)).collect();
        let has_slab = probed.iter().any(|result| matches!(result, Ok(SlabContent::Slab(_))));

        let mut contents = Vec::new();
        for result in probed {
            let content = match result {
                Ok(content) => content,
                // Unknown data beside intact slabs may be what a broken drive returns. It is never overwritten.
                Err(error @ OpenError::NotASlab { .. }) if has_slab => {
                    SlabContent::Failed(error.with_cause())
                }
                // The store starts without a faulty drive. `?` returns every other error, which refuses the start.
                Err(error) => SlabContent::Failed(error.into_drive_fault()?),
            };
            contents.push(content);
        }
        Ok(Self { contents })
    }

    /// Returns the store id from the first slab that is in the store directory, or that a store in this directory has
    /// created. A store that has lost its index continues with that id. Other slabs may belong to a node that is merely
    /// stopped.
    pub(crate) fn store_id(&self, nvme: &NvmeConfig) -> Option<StoreId> {
        let this_folder = CreatedWith::hearth_in(&nvme.dir);
        self.contents.iter().zip(&nvme.slabs).find_map(|(content, slab)| {
            let SlabContent::Slab(superblock) = content else { return None };
            // The directory may have been moved together with its slab.
            let is_in_folder = slab.path.parent() == Some(&nvme.dir);
            let is_own = is_in_folder || superblock.created_with.is_from_folder_of(&this_folder);
            is_own.then_some(superblock.store_id)
        })
    }

    /// Checks the probed slabs against the index and opens them. Blank or missing slabs are created with unused numbers,
    /// and damaged files are renamed first. A faulty drive is no error: its entry in the result has the cause instead of
    /// a file.
    pub(crate) fn open(
        mut self,
        config: &StoreConfig,
        nvme: &NvmeConfig,
        metadata: &DiskIndexMetadata,
        register: &SlabRegister,
        unix_ms: u64,
    ) -> Result<OpenedSlabs, OpenError> {
        // The errors from `check` advise deleting a slab. That advice must not be given for a running node's slab.
        self.refuse_locked_slabs(nvme)?;
        self.fail_foreign_slabs(nvme, metadata.store);
        self.check(config, nvme, metadata)?;

        let found_numbers: BTreeSet<u16> = self.superblocks().map(|superblock| superblock.slab).collect();
        let indexed_numbers: BTreeSet<u16> =
            metadata.extents.iter().map(|extent| extent.location.slab).collect();
        // A 0.1.0 store has not registered its slab paths.
        let known_numbers = found_numbers.iter().copied().chain(register.numbers()).collect();
        let is_unknown_slab_missing = !indexed_numbers.is_subset(&known_numbers);
        let mut unknown_numbers = indexed_numbers.difference(&known_numbers).copied();
        let highest_number = found_numbers.union(&indexed_numbers).copied().chain(register.numbers()).max();
        let mut next_number = highest_number.map_or(0, |number| number + 1);

        let mut opener = SlabOpener { unix_ms, identities: BTreeSet::new(), set_aside: Vec::new() };
        let mut slabs = Vec::new();
        for (slab, content) in nvme.slabs.iter().zip(self.contents) {
            let missing_number = register.missing_at(&slab.path, &found_numbers);
            // The path may be on a drive that is not mounted. The directory of the index cannot be.
            let is_elsewhere = slab.path.parent() != Some(&nvme.dir);
            let may_be_unmounted = is_unknown_slab_missing
                || is_device_path(&slab.path)
                || (missing_number.is_some() && is_elsewhere);
            let is_offline = match content {
                SlabContent::Absent => may_be_unmounted,
                _ => matches!(content, SlabContent::Failed(_)),
            };

            let awaited_number =
                if is_offline { missing_number.or_else(|| unknown_numbers.next()) } else { None };
            let superblock = match (&content, awaited_number) {
                (SlabContent::Slab(superblock), _) => superblock.clone(),
                // The blocks of that slab stay hidden until its drive returns.
                (_, Some(number)) => new_superblock(config, nvme, metadata.store, number),
                _ => {
                    let superblock = new_superblock(config, nvme, metadata.store, next_number);
                    next_number += 1;
                    superblock
                }
            };
            let set_aside_before = opener.set_aside.len();
            let file = match &content {
                SlabContent::Failed(cause) => Err(cause.clone()),
                SlabContent::Absent if is_offline => Err(ABSENT.into()),
                _ => match opener.open(&slab.path, &content, &superblock) {
                    Ok(file) => Ok(file),
                    // The store starts without a faulty drive. Other errors refuse the start.
                    Err(error) => Err(error.into_drive_fault()?),
                },
            };
            let set_aside_number =
                if opener.set_aside.len() > set_aside_before { missing_number } else { None };
            slabs.push(ConfiguredSlab { file, superblock, set_aside_number });
        }
        Ok(OpenedSlabs { slabs, set_aside: opener.set_aside })
    }

    /// Fails if an existing slab is in use by another process, which is tested by locking it for a moment. A fault of the
    /// drive is ignored here, because the store can start without that drive.
    fn refuse_locked_slabs(&self, nvme: &NvmeConfig) -> Result<(), OpenError> {
        for (slab, content) in nvme.slabs.iter().zip(&self.contents) {
            if matches!(content, SlabContent::Slab(_))
                && let Err(error) = open_locked(&slab.path)
            {
                // Discards a drive fault. `?` returns every other error, such as a lock held by another process.
                error.into_drive_fault()?;
            }
        }
        Ok(())
    }

    /// Marks the slabs of other stores as failed drives, so that the store starts without them. If no slab belongs to
    /// this store, nothing is marked, and [`Self::check`] refuses the start.
    fn fail_foreign_slabs(&mut self, nvme: &NvmeConfig, store_id: StoreId) {
        let has_own_slab = self.superblocks().any(|superblock| superblock.store_id == store_id);
        if !has_own_slab {
            return;
        }
        for (slab, content) in nvme.slabs.iter().zip(&mut self.contents) {
            if let SlabContent::Slab(superblock) = content
                && superblock.store_id != store_id
            {
                let error = OpenError::ForeignSlab { path: slab.path.clone() };
                *content = SlabContent::Failed(error.to_string());
            }
        }
    }

    /// The superblocks of the intact slabs.
    fn superblocks(&self) -> impl Iterator<Item = &Superblock> {
        self.contents.iter().filter_map(|content| match content {
            SlabContent::Slab(superblock) => Some(superblock),
            _ => None,
        })
    }

    /// Refuses slabs that do not match the index or the configuration, and two slabs with the same number.
    fn check(
        &self,
        config: &StoreConfig,
        nvme: &NvmeConfig,
        metadata: &DiskIndexMetadata,
    ) -> Result<(), OpenError> {
        let mut numbers = BTreeSet::new();
        for (slab, content) in nvme.slabs.iter().zip(&self.contents) {
            let SlabContent::Slab(superblock) = content else { continue };
            check_slab(config, nvme, slab, superblock, metadata)?;
            let is_new_number = numbers.insert(superblock.slab);
            if !is_new_number {
                return Err(OpenError::SameSlab { path: slab.path.clone() });
            }
        }
        Ok(())
    }
}

/// Opens the slabs of a store one after the other.
struct SlabOpener {
    /// The time in the names of damaged files.
    unix_ms: u64,
    /// The files and devices that were opened, because several paths may lead to one of them.
    identities: BTreeSet<FileIdentity>,
    /// New paths of damaged files.
    set_aside: Vec<PathBuf>,
}

impl SlabOpener {
    /// Opens and locks the slab at `path`, where the probe has found `content`. A damaged file is renamed first. Unless
    /// an intact slab is there, a new slab is created with `superblock`. Fails if an earlier path has led to the same
    /// file or device.
    fn open(
        &mut self,
        path: &Path,
        content: &SlabContent,
        superblock: &Superblock,
    ) -> Result<SlabFile, OpenError> {
        if *content == SlabContent::Damaged {
            tracing::error!(path = %path.display(), "a slab is damaged: its blocks are lost");
            if let Some(new_path) = set_aside(path, self.unix_ms)? {
                self.set_aside.push(new_path);
            }
        }

        let file = SlabFile::open(path)?;
        let identity =
            file.identity().map_err(OpenError::io(format!("read the metadata of {}", path.display())))?;
        let is_first_path = self.identities.insert(identity);
        if !is_first_path {
            return Err(OpenError::SameSlab { path: path.into() });
        }
        file.take_file_lock(path)?;

        if !matches!(content, SlabContent::Slab(_)) {
            write_superblock(&file, path, superblock)?;
        }
        tracing::info!(path = %path.display(), slab = superblock.slab, "a slab is open");
        Ok(file)
    }
}

/// Opens the slab on a drive that was out of service, and compares it with `superblock`. Returns `None` if `accepted` allows
/// only a replacement, and the path still has an intact slab from this store.
///
/// # Errors
/// Why the drive cannot return to service yet. Foreign data is left unchanged.
pub(super) fn reopen(
    slab: &SlabConfig,
    dir: &Path,
    superblock: &Superblock,
    accepted: AcceptedDrive,
) -> Result<Option<ReopenedSlab>, String> {
    let path = &slab.path;
    let content = probe_slab(path, dir).map_err(|error| error.with_cause())?;
    // Unless it is beside the index, a new file could be on the disk of the system, beneath an empty mount point.
    let is_beside_index = path.parent() == Some(dir) && RocksDiskIndex::exists(dir);
    if content == SlabContent::Absent && !is_beside_index {
        return Err(ABSENT.into());
    }
    if let SlabContent::Slab(found_superblock) = &content {
        if found_superblock.store_id != superblock.store_id {
            return Err(OpenError::ForeignSlab { path: path.clone() }.to_string());
        }
        if accepted == AcceptedDrive::Replacement {
            return Ok(None);
        }
    }

    let is_new = matches!(content, SlabContent::Absent | SlabContent::Blank);
    let file = open_locked(path).map_err(|error| error.with_cause())?;
    let has_records = matches!(&content, SlabContent::Slab(found) if found.slab == superblock.slab);
    Ok(Some(ReopenedSlab { file, is_new, has_records }))
}

/// Starts a slab's driver on its device's NUMA node.
pub(super) fn start_driver(
    config: &StoreConfig,
    nvme: &NvmeConfig,
    file: SlabFile,
    superblock: &Superblock,
) -> Result<OpenSlab, OpenError> {
    let device_node = file.numa_node();
    let file = Arc::new(file);
    let started = match config.numa_nodes.iter().find(|node| Some(node.number) == device_node) {
        Some(node) => {
            tracing::info!(
                slab = superblock.slab,
                numa_node = node.number,
                "a slab is served on its NUMA node"
            );
            node.run(|| device::start(Arc::clone(&file), nvme.driver))
        }
        None => device::start(Arc::clone(&file), nvme.driver),
    };
    let device = started.map_err(OpenError::io("start the driver of a slab"))?;
    Ok(OpenSlab { device, file })
}

fn open_locked(path: &Path) -> Result<SlabFile, OpenError> {
    let file = SlabFile::open(path)?;
    file.take_file_lock(path)?;
    Ok(file)
}

/// True if a missing path probably names a device: it is a symbolic link or lies in `/dev`. No file may be created there,
/// because it would take memory and hide the device when that returns.
fn is_device_path(path: &Path) -> bool {
    let is_in_device_folder = path.starts_with("/dev") && !path.starts_with("/dev/shm");
    path.is_symlink() || is_in_device_folder
}

/// Refuses a slab of another store, or one whose extents do not have the configured size.
fn check_slab(
    config: &StoreConfig,
    nvme: &NvmeConfig,
    slab: &SlabConfig,
    superblock: &Superblock,
    metadata: &DiskIndexMetadata,
) -> Result<(), OpenError> {
    if superblock.store_id != metadata.store {
        return Err(OpenError::ForeignSlab { path: slab.path.clone() });
    }
    let configured = config.extent_bytes as u64;
    if superblock.extent_bytes != configured {
        return Err(OpenError::ExtentBytesChanged {
            dir: nvme.dir.clone(),
            found: superblock.extent_bytes,
            configured,
        });
    }
    Ok(())
}

fn new_superblock(config: &StoreConfig, nvme: &NvmeConfig, store_id: StoreId, slab: u16) -> Superblock {
    Superblock {
        store_id,
        slab,
        extent_bytes: config.extent_bytes as u64,
        data_offset: SLAB_DATA_OFFSET_BYTES,
        created_with: CreatedWith::hearth_in(&nvme.dir),
    }
}

/// The content at the path of a slab.
#[derive(Clone, Debug, PartialEq, Eq)]
enum SlabContent {
    /// No file: it may be created.
    Absent,
    /// An empty file or device.
    Blank,
    /// A slab that belongs to this store or another one.
    Slab(Superblock),
    /// A slab whose superblock is damaged.
    Damaged,
    /// The drive cannot be read, with the cause.
    Failed(String),
}

/// Reads the start of the file or device at `path` and classifies its content, without changing it. Unknown data and
/// unsupported formats are errors. `dir` is the store directory, for the error message.
fn probe_slab(path: &Path, dir: &Path) -> Result<SlabContent, OpenError> {
    if path.is_dir() {
        return Err(DeviceError::NotADevice { path: path.into() }.into());
    }

    // Volume labels and file system superblocks can start anywhere in this range.
    let mut probed = vec![0; SLAB_DATA_OFFSET_BYTES as usize + PROBED_BEYOND_DATA_OFFSET];
    let read_len = match read_start(path, &mut probed) {
        Ok(read_len) => read_len,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(SlabContent::Absent),
        Err(source) => return Err(OpenError::Io { operation: format!("read {}", path.display()), source }),
    };

    let (bytes, rest) = probed.split_first_chunk().expect("the range is longer than a superblock");
    let is_blank = rest.iter().all(|byte| *byte == 0);
    match Superblock::decode(bytes) {
        Ok(superblock) => Ok(SlabContent::Slab(superblock)),
        Err(SuperblockError::Blank) if is_blank => Ok(SlabContent::Blank),
        // A file that ends within the superblock was interrupted during creation.
        Err(_) if read_len < SUPERBLOCK_BYTES && Superblock::may_begin_with(&bytes[..read_len]) => {
            Ok(SlabContent::Damaged)
        }
        Err(SuperblockError::EarlierBuild) => {
            Err(OpenError::EarlierBuild { path: path.into(), dir: dir.into() })
        }
        Err(SuperblockError::Newer { found, supported }) => Err(OpenError::NewerFormat {
            dir: path.into(),
            found: u32::from(found),
            supported: u32::from(supported),
        }),
        Err(SuperblockError::Blank | SuperblockError::NoSuperblock) => {
            Err(OpenError::NotASlab { path: path.into() })
        }
        Err(SuperblockError::Checksum | SuperblockError::Field(_)) => Ok(SlabContent::Damaged),
    }
}

/// Writes the superblock of a new slab. It is durable when this returns.
pub(super) fn write_superblock(
    slab: &SlabFile,
    path: &Path,
    superblock: &Superblock,
) -> Result<(), OpenError> {
    let operation = format!("write the superblock of {}", path.display());
    if slab.is_block_device() && slab.len_bytes() < superblock.data_offset {
        let source = io::Error::other(format!("the device has only {} bytes", slab.len_bytes()));
        return Err(OpenError::Io { operation, source });
    }
    write_start(path, &superblock.encode()).map_err(OpenError::io(operation))
}

/// Renames a damaged slab file and returns its new path. A device cannot be renamed: it gets a new superblock
/// in place.
fn set_aside(path: &Path, unix_ms: u64) -> Result<Option<PathBuf>, OpenError> {
    let operation = format!("rename the damaged slab {}", path.display());
    let metadata = std::fs::metadata(path).map_err(OpenError::io(&operation))?;
    if !metadata.is_file() {
        return Ok(None);
    }

    damaged::set_aside(path, unix_ms).map(Some).map_err(OpenError::io(operation))
}

/// Overwrites the start of a file or device, and syncs it.
fn write_start(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).open(path)?;
    file.write_all(bytes)?;
    file.sync_all()
}

/// Fills `bytes` from the start of a file or device, or up to its end. Returns the bytes read.
fn read_start(path: &Path, bytes: &mut [u8]) -> io::Result<usize> {
    let mut file = File::open(path)?;
    let mut len = 0;
    while len < bytes.len() {
        match file.read(&mut bytes[len..]) {
            Ok(0) => break,
            Ok(count) => len += count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(len)
}
