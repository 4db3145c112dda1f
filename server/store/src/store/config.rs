//! Store configuration.

use std::path::PathBuf;

use hearth_proto::limits::{BLOCK_BYTES_MAX, EXTENT_BYTES, SECTOR_BYTES};

use crate::arena::NumaNode;
use crate::error::OpenError;
use crate::nvme::device::DiskDriver;
use crate::nvme::format::FOOTER_BYTES;
use crate::nvme::format::codec::Compression;

/// Largest extent. A tier loses a whole extent after an I/O error.
const EXTENT_BYTES_MAX: usize = 1 << 30;
/// Maximum slabs per store.
pub(super) const SLABS_MAX: usize = 64;

/// A store's configuration.
#[derive(Clone, Debug)]
pub struct StoreConfig {
    /// Size of the arena in bytes, rounded down to whole extents; at least one extent.
    pub arena_bytes: u64,
    /// The NVMe tier; `None` keeps blocks in memory only.
    pub nvme: Option<NvmeConfig>,
    /// Unit in which the tiers grow and shrink, and are taken out of service after an I/O error; a multiple of 4 KiB. It is
    /// fixed when the NVMe tier is created. A payload must fit into one extent together with its footer.
    pub extent_bytes: usize,
    /// The NUMA nodes among which the arena is divided, usually from [`NumaNode::detect`]. A slab's threads run on its
    /// device's node. If empty, the system places memory and threads.
    pub numa_nodes: Vec<NumaNode>,
    /// Whether all pages of the arena are allocated at the start. Otherwise the first put to each page allocates it.
    pub is_arena_prefaulted: bool,
}

/// The NVMe tier's configuration.
#[derive(Clone, Debug)]
pub struct NvmeConfig {
    /// The index directory, which is created if it is missing.
    pub dir: PathBuf,
    /// The files and raw devices that hold blocks; at least one. Blocks are striped over them, several MiB at a
    /// time.
    pub slabs: Vec<SlabConfig>,
    /// How the slabs are read and written.
    pub driver: DiskDriver,
    /// Whether blocks are compressed.
    pub compression: Compression,
    /// Returns extents that I/O errors took out of service, empty. Use it for one start after fixing the
    /// cause, such as a cable or a controller.
    pub reuse_failed_extents: bool,
    /// Whether the slabs are on a file server. An I/O error then means an outage, and takes no extent out of service.
    pub is_remote: bool,
}

/// One file or raw block device that holds blocks.
#[derive(Clone, Debug)]
pub struct SlabConfig {
    /// A file, which is created if it is missing, or a block device without other data.
    pub path: PathBuf,
    /// Maximum size in bytes, rounded down to whole extents. If the slab has more, [`Store::apply_capacity`] evicts the
    /// least valuable blocks and returns the space. A shorter device is used up to its own size.
    ///
    /// [`Store::apply_capacity`]: crate::Store::apply_capacity
    pub capacity_bytes: u64,
}

impl NvmeConfig {
    /// The slab file name in the index directory.
    const SLAB_FILE: &str = "blocks.slab";

    /// One slab file of up to `capacity_bytes`, in the index directory.
    pub fn one_file(dir: impl Into<PathBuf>, capacity_bytes: u64) -> Self {
        let dir = dir.into();
        let slabs = vec![SlabConfig { path: dir.join(Self::SLAB_FILE), capacity_bytes }];
        Self {
            dir,
            slabs,
            driver: DiskDriver::default(),
            compression: Compression::default(),
            reuse_failed_extents: false,
            is_remote: false,
        }
    }
}

impl StoreConfig {
    /// An arena of `arena_bytes` without an NVMe tier, with the default extent size.
    pub fn in_memory(arena_bytes: u64) -> Self {
        Self {
            arena_bytes,
            nvme: None,
            extent_bytes: EXTENT_BYTES,
            numa_nodes: Vec::new(),
            is_arena_prefaulted: true,
        }
    }

    /// The largest payload in bytes that this store accepts.
    pub(crate) fn payload_bytes_max(&self) -> usize {
        BLOCK_BYTES_MAX.min(self.extent_bytes.saturating_sub(FOOTER_BYTES))
    }

    /// Refuses a configuration whose sizes or slabs cannot work.
    pub(crate) fn check(&self) -> Result<(), OpenError> {
        if self.extent_bytes == 0
            || !self.extent_bytes.is_multiple_of(SECTOR_BYTES)
            || self.extent_bytes > EXTENT_BYTES_MAX
        {
            let detail = format!(
                "extent_bytes must be a multiple of {SECTOR_BYTES} up to {EXTENT_BYTES_MAX}, got {}",
                self.extent_bytes
            );
            return Err(OpenError::Config { detail });
        }

        let extent_bytes = self.extent_bytes as u64;
        if self.arena_bytes < extent_bytes {
            let detail = format!(
                "arena_bytes must hold at least one extent of {extent_bytes} bytes, got {}",
                self.arena_bytes
            );
            return Err(OpenError::Config { detail });
        }
        let addressable_bytes = u64::from(u32::MAX) * SECTOR_BYTES as u64;
        if self.arena_bytes > addressable_bytes {
            let detail = format!("arena_bytes must be at most {addressable_bytes}, got {}", self.arena_bytes);
            return Err(OpenError::Config { detail });
        }

        if let Some(nvme) = &self.nvme {
            nvme.check(extent_bytes)?;
        }
        Ok(())
    }
}

impl NvmeConfig {
    /// Refuses a wrong number of slabs, a slab that is smaller than an extent, and a path that is named twice.
    fn check(&self, extent_bytes: u64) -> Result<(), OpenError> {
        if self.slabs.is_empty() || self.slabs.len() > SLABS_MAX {
            let detail = format!("nvme.slabs must name 1 to {SLABS_MAX} slabs, got {}", self.slabs.len());
            return Err(OpenError::Config { detail });
        }
        for (index, slab) in self.slabs.iter().enumerate() {
            if slab.capacity_bytes < extent_bytes {
                let detail = format!(
                    "the capacity of {} must hold at least one extent of {extent_bytes} bytes, got {}",
                    slab.path.display(),
                    slab.capacity_bytes
                );
                return Err(OpenError::Config { detail });
            }
            if self.slabs[..index].iter().any(|earlier| earlier.path == slab.path) {
                let detail = format!("nvme.slabs names {} twice", slab.path.display());
                return Err(OpenError::Config { detail });
            }
        }
        Ok(())
    }
}
