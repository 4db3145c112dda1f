//! Opens the slabs of a store, creates missing ones, and renames damaged ones.
//!
//! The superblock is read and written through the page cache. Direct transfers never touch it.

use std::collections::BTreeSet;
use std::fs::{File, OpenOptions};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use hearth_proto::limits::{SLAB_DATA_OFFSET_BYTES, SUPERBLOCK_BYTES};

use crate::error::{DeviceError, OpenError};
use crate::nvme::device::{self, SlabFile};
use crate::nvme::disk_index::DiskIndexMetadata;
use crate::nvme::drive::OpenSlab;
use crate::nvme::format::{CreatedWith, StoreId, Superblock, SuperblockError};
use crate::store::{NvmeConfig, SlabConfig, StoreConfig};

const ABSENT: &str = "it does not exist; attach or mount the drive, or create an empty file there";
/// Bytes beyond the start of the first extent that are checked for foreign data.
const PROBED_BEYOND_DATA_OFFSET: usize = 64 << 10;

/// The content at the paths of the slabs, in the order of the configuration.
pub(crate) struct ProbedSlabs {
    contents: Vec<SlabContent>,
}

/// The open slabs of a store.
pub(crate) struct OpenedSlabs {
    /// In the order of the configuration. A failed drive has the cause instead of a file, and the superblock that it
    /// gets when it returns.
    pub(crate) slabs: Vec<(Result<SlabFile, String>, Superblock)>,
    /// New paths of damaged files.
    pub(crate) set_aside: Vec<PathBuf>,
}

impl ProbedSlabs {
    /// Reads the start of every slab; changes nothing.
    pub(crate) fn probe(nvme: &NvmeConfig) -> Result<Self, OpenError> {
        let probed: Vec<_> = nvme.slabs.iter().map(|slab| probe_slab(&slab.path, &nvme.dir)).collect();
        // Unknown data beside intact slabs may be what a broken drive returns. It is never overwritten.
        let has_slab = probed.iter().any(|found| matches!(found, Ok(SlabContent::Slab(_))));
        let tolerate = |error| match error {
            OpenError::NotASlab { .. } if has_slab => Ok(SlabContent::Failed(error.with_cause())),
            _ => error.into_drive_fault().map(SlabContent::Failed),
        };
        let contents: Vec<_> =
            probed.into_iter().map(|found| found.or_else(tolerate)).collect::<Result<_, _>>()?;
        Ok(Self { contents })
    }

    /// The store that a store in `dir` without an index continues: the one that created the slabs there. A slab that was
    /// created from another folder may belong to a node that is only stopped.
    pub(crate) fn store_id(&self, dir: &Path) -> Option<StoreId> {
        let own = CreatedWith::hearth_in(dir);
        let mut superblocks = self.superblocks();
        let continued = superblocks.find(|superblock| superblock.created_with.is_from_folder_of(&own));
        continued.map(|superblock| superblock.store_id)
    }

    /// Opens the slabs, and creates those that are new. Damaged files are renamed.
    pub(crate) fn open(
        mut self,
        config: &StoreConfig,
        nvme: &NvmeConfig,
        metadata: &DiskIndexMetadata,
        unix_ms: u64,
    ) -> Result<OpenedSlabs, OpenError> {
        let has_own_slab = self.superblocks().any(|superblock| superblock.store_id == metadata.store);
        for (slab, found) in nvme.slabs.iter().zip(&mut self.contents) {
            // The slabs are locked before `check`, whose errors advise deleting a slab. That advice must not be given
            // for the slab of a running node.
            if matches!(found, SlabContent::Slab(_)) {
                open_locked(&slab.path).map(drop).or_else(|error| error.into_drive_fault().map(drop))?;
            }
            if has_own_slab
                && matches!(found, SlabContent::Slab(superblock) if superblock.store_id != metadata.store)
            {
                *found = SlabContent::Failed(OpenError::ForeignSlab { path: slab.path.clone() }.to_string());
            }
        }
        self.check(config, nvme, metadata)?;
        let used = self.superblocks().map(|superblock| superblock.slab);
        let known = metadata.extents.iter().map(|extent| extent.location.slab);
        let mut next = used.chain(known).max().map_or(0, |number| number + 1);
        let numbers: BTreeSet<u16> = self.superblocks().map(|superblock| superblock.slab).collect();
        let is_slab_missing = metadata.extents.iter().any(|extent| !numbers.contains(&extent.location.slab));
        let (mut aside, mut slabs, mut identities) = (Vec::new(), Vec::new(), BTreeSet::new());
        for (slab, found) in nvme.slabs.iter().zip(self.contents) {
            let superblock = match &found {
                SlabContent::Slab(superblock) => superblock.clone(),
                _ => {
                    next += 1;
                    new_superblock(config, nvme, metadata.store, next - 1)
                }
            };
            let mut open = || {
                if found == SlabContent::Damaged {
                    tracing::error!(path = %slab.path.display(), "a slab is damaged: its blocks are lost");
                    aside.extend(set_aside(&slab.path, unix_ms)?);
                }
                let file = SlabFile::open(&slab.path)?;
                let refuse = OpenError::io(format!("read the metadata of {}", slab.path.display()));
                if !identities.insert(file.identity().map_err(refuse)?) {
                    return Err(OpenError::SameSlab { path: slab.path.clone() });
                }
                file.lock(&slab.path)?;
                if !matches!(found, SlabContent::Slab(_)) {
                    write_superblock(&file, &slab.path, &superblock)?;
                }
                tracing::info!(path = %slab.path.display(), slab = superblock.slab, "a slab is open");
                Ok(file)
            };
            let file = match &found {
                SlabContent::Failed(cause) => Err(cause.clone()),
                SlabContent::Absent if is_slab_missing || is_device_path(&slab.path) => Err(ABSENT.into()),
                _ => open().map(Ok).or_else(|error| error.into_drive_fault().map(Err))?,
            };
            slabs.push((file, superblock));
        }
        Ok(OpenedSlabs { slabs, set_aside: aside })
    }

    fn superblocks(&self) -> impl Iterator<Item = &Superblock> {
        self.contents.iter().filter_map(|found| match found {
            SlabContent::Slab(superblock) => Some(superblock),
            _ => None,
        })
    }

    fn check(
        &self,
        config: &StoreConfig,
        nvme: &NvmeConfig,
        metadata: &DiskIndexMetadata,
    ) -> Result<(), OpenError> {
        let mut numbers = BTreeSet::new();
        for (slab, found) in nvme.slabs.iter().zip(&self.contents) {
            let SlabContent::Slab(superblock) = found else { continue };
            check_slab(config, nvme, slab, superblock, metadata)?;
            if !numbers.insert(superblock.slab) {
                return Err(OpenError::SameSlab { path: slab.path.clone() });
            }
        }
        Ok(())
    }
}

/// Opens the slab of a drive that was out of service, erases it, and gives it `superblock`. Returns it, and whether it
/// was blank; `None` if it is the previous slab and `accepts_same` is false.
///
/// # Errors
/// Why the drive cannot return yet. Data of others is left unchanged.
pub(super) fn reopen(
    slab: &SlabConfig,
    dir: &Path,
    superblock: &Superblock,
    accepts_same: bool,
) -> Result<Option<(SlabFile, bool)>, String> {
    let path = &slab.path;
    let is_blank = match probe_slab(path, dir).map_err(|error| error.with_cause())? {
        // Elsewhere, the new file could be on the disk of the system, beneath an empty mount point.
        SlabContent::Absent if path.parent() != Some(dir) => return Err(ABSENT.into()),
        SlabContent::Slab(found) if found.store_id != superblock.store_id => {
            return Err(OpenError::ForeignSlab { path: path.clone() }.to_string());
        }
        SlabContent::Slab(_) if !accepts_same => return Ok(None),
        found => matches!(found, SlabContent::Absent | SlabContent::Blank),
    };
    let open = || {
        let file = open_locked(path)?;
        // A purge erases only the extents that the store knows, and it does not know those of a drive that was absent.
        let old_bytes = file.len_bytes().saturating_sub(superblock.data_offset).min(slab.capacity_bytes);
        let old_bytes = old_bytes - old_bytes % superblock.extent_bytes;
        if !is_blank && old_bytes > 0 {
            file.erase(superblock.data_offset, old_bytes).map_err(OpenError::io("erase its old blocks"))?;
        }
        write_superblock(&file, path, superblock)?;
        Ok(Some((file, is_blank)))
    };
    open().map_err(|error: OpenError| error.with_cause())
}

/// Starts the driver of a slab, on the NUMA node of its device.
pub(super) fn start_driver(
    config: &StoreConfig,
    nvme: &NvmeConfig,
    file: SlabFile,
    superblock: &Superblock,
) -> Result<OpenSlab, OpenError> {
    let (number, file) = (file.numa_node(), Arc::new(file));
    let start = || device::start(Arc::clone(&file), nvme.driver);
    let started = match config.numa_nodes.iter().find(|node| Some(node.number) == number) {
        Some(node) => {
            tracing::info!(
                slab = superblock.slab,
                numa_node = node.number,
                "a slab is served on its NUMA node"
            );
            node.run(start)
        }
        None => start(),
    };
    Ok(OpenSlab { device: started.map_err(OpenError::io("start the driver of a slab"))?, file })
}

fn open_locked(path: &Path) -> Result<SlabFile, OpenError> {
    let file = SlabFile::open(path)?;
    file.lock(path)?;
    Ok(file)
}

/// Whether a missing path names a device. A file there would take memory, and hide the device when it returns.
fn is_device_path(path: &Path) -> bool {
    path.is_symlink() || path.starts_with("/dev") && !path.starts_with("/dev/shm")
}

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
    /// A slab of this store or of another one.
    Slab(Superblock),
    /// A slab whose superblock is damaged.
    Damaged,
    /// The drive cannot be read, with the cause.
    Failed(String),
}

/// Reads the start of a slab of the store in `dir`; changes nothing.
fn probe_slab(path: &Path, dir: &Path) -> Result<SlabContent, OpenError> {
    // Volume labels and superblocks of file systems can begin anywhere in this range.
    let mut probed = vec![0; SLAB_DATA_OFFSET_BYTES as usize + PROBED_BEYOND_DATA_OFFSET];
    if path.is_dir() {
        return Err(DeviceError::NotADevice { path: path.into() }.into());
    }
    let read = File::open(path).and_then(|file| read_up_to(file, &mut probed));
    let len = match read {
        Ok(len) => len,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(SlabContent::Absent),
        Err(error) => return Err(OpenError::io(format!("read {}", path.display()))(error)),
    };
    let (bytes, rest) = probed.split_first_chunk().expect("the range is longer than a superblock");
    let is_blank = rest.iter().all(|byte| *byte == 0);
    match Superblock::decode(bytes) {
        Ok(superblock) => Ok(SlabContent::Slab(superblock)),
        Err(SuperblockError::Blank) if is_blank => Ok(SlabContent::Blank),
        // The creation of a file that ends within the superblock was interrupted.
        Err(_) if len < SUPERBLOCK_BYTES && Superblock::may_begin_with(&bytes[..len]) => {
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
fn write_superblock(slab: &SlabFile, path: &Path, superblock: &Superblock) -> Result<(), OpenError> {
    let write = || {
        if slab.is_block_device() && slab.len_bytes() < superblock.data_offset {
            return Err(io::Error::other(format!("the device has only {} bytes", slab.len_bytes())));
        }
        let mut file = OpenOptions::new().write(true).open(path)?;
        file.write_all(&superblock.encode())?;
        file.sync_all()
    };
    write().map_err(OpenError::io(format!("write the superblock of {}", path.display())))
}

/// Renames a damaged slab file and returns its new path. A device cannot be renamed: it gets a new superblock
/// in place.
fn set_aside(path: &Path, unix_ms: u64) -> Result<Option<PathBuf>, OpenError> {
    let refuse = |error| OpenError::io(format!("rename the damaged slab {}", path.display()))(error);
    if !std::fs::metadata(path).map_err(refuse)?.is_file() {
        return Ok(None);
    }
    let mut name = path.as_os_str().to_owned();
    name.push(format!(".damaged-{unix_ms}"));
    let aside = PathBuf::from(name);
    std::fs::rename(path, &aside).map_err(refuse)?;
    Ok(Some(aside))
}

/// Fills `bytes` up to the end of the file. Returns the number of bytes.
fn read_up_to(mut file: File, bytes: &mut [u8]) -> io::Result<usize> {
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
