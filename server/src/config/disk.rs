//! Settings of the disk tier: slabs, I/O driver and compression.
//!
//! This module parses and checks them; [`super`] merges their sources.

use std::path::PathBuf;

use hearth_proto::size;
use hearth_store::{Compression, DiskDriver, NvmeConfig, SlabConfig};

use super::ConfigError;

/// Disk settings as the user wrote them. [`super::Flags`] documents each of them.
#[derive(Debug, Default)]
pub(crate) struct DiskSettings {
    pub(crate) nvme_slab: Option<Vec<String>>,
    pub(crate) disk_driver: Option<String>,
    pub(crate) nvme_reuse_failed_extents: Option<bool>,
    pub(crate) compression: Option<String>,
}

/// Checked settings of the disk tier.
#[derive(Debug, Clone)]
pub struct DiskConfig {
    /// Files and devices for blocks. If empty, the data folder gets one slab file.
    pub slabs: Vec<SlabConfig>,
    /// I/O interface for the slabs.
    pub driver: DiskDriver,
    /// Compression of blocks on disk.
    pub compression: Compression,
    /// Whether extents that I/O errors took out of service are used again, empty.
    pub reuse_failed_extents: bool,
}

impl DiskSettings {
    pub(crate) fn validate(self) -> Result<DiskConfig, ConfigError> {
        let slabs = self.nvme_slab.unwrap_or_default();
        let driver = match self.disk_driver.as_deref().unwrap_or("auto") {
            "auto" => DiskDriver::Auto,
            "io-uring" => DiskDriver::IoUring,
            "threads" => DiskDriver::Threads,
            other => {
                let problem = format!("{other:?} is not a disk driver; use auto, io-uring or threads");
                return Err(ConfigError::InvalidValue { setting: "--disk-driver", problem });
            }
        };
        let compression = match self.compression.as_deref().unwrap_or("off") {
            "off" => Compression::Off,
            "lz4" => Compression::Lz4,
            other => {
                let problem = format!("{other:?} is not a compression codec; use off or lz4");
                return Err(ConfigError::InvalidValue { setting: "--compression", problem });
            }
        };
        Ok(DiskConfig {
            slabs: slabs.iter().map(|text| parse_slab(text)).collect::<Result<_, _>>()?,
            driver,
            compression,
            reuse_failed_extents: self.nvme_reuse_failed_extents.unwrap_or(false),
        })
    }
}

fn parse_slab(text: &str) -> Result<SlabConfig, ConfigError> {
    let refuse = |problem| ConfigError::InvalidValue { setting: "--nvme-slab", problem };
    let (path, bytes) = text.rsplit_once(':').filter(|(path, _)| !path.is_empty()).ok_or_else(|| {
        refuse(format!("{text:?} does not have the form PATH:SIZE; write, for example, /dev/nvme1n1:3840GB"))
    })?;
    let capacity_bytes = size::parse(bytes).map_err(|error| refuse(error.to_string()))?;
    Ok(SlabConfig { path: path.into(), capacity_bytes })
}

impl DiskConfig {
    /// Total size of the configured slabs in bytes, or `None` if no slab is configured.
    pub fn total_slab_bytes(&self) -> Option<u64> {
        let sum = self.slabs.iter().map(|slab| slab.capacity_bytes).fold(0, u64::saturating_add);
        (!self.slabs.is_empty()).then_some(sum)
    }

    /// Returns the configuration of the NVMe tier in `dir`. Without configured slabs, the tier is one file of
    /// `capacity_bytes`.
    pub(crate) fn to_nvme_config(&self, dir: PathBuf, capacity_bytes: u64) -> NvmeConfig {
        let single_file = NvmeConfig::one_file(dir, capacity_bytes);
        let slabs = if self.slabs.is_empty() { single_file.slabs } else { self.slabs.clone() };
        NvmeConfig {
            // Each drive has its own writes in flight, and recovery reads all drives at once.
            preallocated_bytes: single_file.preallocated_bytes * slabs.len() as u64,
            slabs,
            driver: self.driver,
            compression: self.compression,
            reuse_failed_extents: self.reuse_failed_extents,
            ..single_file
        }
    }

    /// Adds these settings to a table for a TOML file.
    pub(crate) fn write_toml(&self, table: &mut toml::Table) {
        if !self.slabs.is_empty() {
            let slab = |slab: &SlabConfig| format!("{}:{}", slab.path.display(), slab.capacity_bytes);
            let slabs: Vec<_> = self.slabs.iter().map(|s| toml::Value::from(slab(s))).collect();
            table.insert("nvme_slab".into(), slabs.into());
        }
        let driver = match self.driver {
            DiskDriver::Auto => "auto",
            DiskDriver::IoUring => "io-uring",
            DiskDriver::Threads => "threads",
        };
        let compression = match self.compression {
            Compression::Off => "off",
            Compression::Lz4 => "lz4",
        };
        table.insert("disk_driver".into(), driver.into());
        table.insert("compression".into(), compression.into());
        table.insert("nvme_reuse_failed_extents".into(), self.reuse_failed_extents.into());
    }
}
