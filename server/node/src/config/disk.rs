//! Disk tier settings: slabs, I/O driver and compression. They are part of [`super::Config`].

use std::path::PathBuf;

use clap::builder::BoolishValueParser;
use hearth_store::{Compression, DiskDriver, NvmeConfig, SlabConfig};
use hearth_text::list::{self, CommaList};
use hearth_text::{path, size};

/// Disk tier settings.
#[derive(Debug, Clone, clap::Args)]
pub struct DiskConfig {
    /// File or raw block device for blocks, with the size to use. Repeat the flag to stripe blocks over several
    /// devices. It replaces --nvme-capacity.
    #[arg(long = "nvme-slab", env = "HEARTH_NVME_SLAB", value_name = "PATH:SIZE")]
    #[arg(value_parser = list::non_empty(parse_slab))]
    slabs: Vec<CommaList<SlabConfig>>,
    /// Returns extents that I/O errors took out of service, empty. Use it for one start after fixing the cause.
    #[arg(long = "nvme-reuse-failed-extents", env = "HEARTH_NVME_REUSE_FAILED_EXTENTS", value_name = "BOOL")]
    #[arg(num_args = 0..=1, value_parser = BoolishValueParser::new())]
    pub reuse_failed_extents: bool,
    /// I/O interface for the disks: auto, io-uring or threads.
    #[arg(long = "disk-driver", env = "HEARTH_DISK_DRIVER", value_name = "DRIVER")]
    #[arg(default_value = "auto", value_parser = parse_driver)]
    pub driver: DiskDriver,
    /// Compression of blocks on disk: off or lz4.
    #[arg(long, env = "HEARTH_COMPRESSION", value_name = "CODEC")]
    #[arg(default_value = "off", value_parser = parse_compression)]
    pub compression: Compression,
}

impl DiskConfig {
    /// Returns the slabs configured with `--nvme-slab`.
    pub fn slabs(&self) -> Vec<SlabConfig> {
        self.slabs.concat()
    }

    /// Total size of the configured slabs in bytes, or `None` if no slab is configured.
    pub fn total_slab_bytes(&self) -> Option<u64> {
        if self.slabs.is_empty() {
            return None;
        }
        Some(self.slabs().iter().map(|slab| slab.capacity_bytes).fold(0, u64::saturating_add))
    }

    /// Returns the NVMe tier configuration for `dir`. Without configured slabs, the tier is one file of `capacity_bytes`. A
    /// file that its file system cannot hold is divided into several.
    pub(crate) fn to_nvme_config(&self, dir: PathBuf, capacity_bytes: u64) -> NvmeConfig {
        let single_file = NvmeConfig::one_file(dir, capacity_bytes);
        let slabs = if self.slabs.is_empty() { single_file.slabs } else { self.slabs() };
        NvmeConfig {
            slabs: slabs.iter().flat_map(|slab| slab.split_to_fit(&single_file.dir)).collect(),
            driver: self.driver,
            compression: self.compression,
            reuse_failed_extents: self.reuse_failed_extents,
            ..single_file
        }
    }
}

fn parse_slab(text: &str) -> Result<SlabConfig, String> {
    let has_size = |word: &str| word.rsplit_once(':').is_some_and(|(_, size)| size::parse(size).is_ok());
    if text.split([' ', '\n', ';']).filter(|word| has_size(word)).count() > 1 {
        return Err("write commas between the slabs".into());
    }
    match text.rsplit_once(':') {
        Some((path, capacity)) if !path.is_empty() => {
            Ok(SlabConfig { path: path::expand(path.into())?, capacity_bytes: size::parse(capacity)? })
        }
        _ => Err("write PATH:SIZE, such as /dev/nvme1n1:3840GB".into()),
    }
}

fn parse_driver(text: &str) -> Result<DiskDriver, &'static str> {
    match text.trim().to_lowercase().as_str() {
        "auto" => Ok(DiskDriver::Auto),
        "io-uring" | "io_uring" => Ok(DiskDriver::IoUring),
        "threads" => Ok(DiskDriver::Threads),
        _ => Err("use auto, io-uring or threads"),
    }
}

fn parse_compression(text: &str) -> Result<Compression, &'static str> {
    match text.trim().to_lowercase().as_str() {
        "off" => Ok(Compression::Off),
        "lz4" => Ok(Compression::Lz4),
        _ => Err("use off or lz4"),
    }
}
