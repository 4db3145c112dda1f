//! The data directory and the slabs: permissions, file systems, free space, direct I/O and speed.
//!
//! Slabs are never opened. Speed is measured with an unnamed file, so that nothing remains after a crash.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use hearth_proto::limits::{EXTENT_BYTES, SECTOR_BYTES};
use hearth_server::config::Config;
use hearth_store::NvmeConfig;
use hearth_text::size;
use rustix::fs::{Access, OFlags, access, fcntl_setfl, statfs, statvfs};

use super::finding::Finding;

/// Size of each read and write in the speed test.
const TRANSFER_BYTES: usize = 4 << 20;
/// Maximum number of writes in the speed test, and likewise reads.
const TRANSFERS_MAX: u64 = 16;
/// Largest number of syncs whose duration is measured.
const SYNCS_MAX: u64 = 8;
/// Time after which each of the speed test's three phases starts no more operations, so that the test finishes quickly on a
/// slow disk too.
const PART_DURATION: Duration = Duration::from_secs(1);
/// Disk read speed below which `hearth doctor` warns. Every NVMe device is faster, and a GPU recomputes the blocks of
/// most models at about this rate.
const READ_BYTES_PER_SECOND_MIN: f64 = 500e6;
/// Longest acceptable disk sync latency. Raft syncs each log entry and each vote, so slower syncs take a large part of the
/// election timeout.
const SYNC_MAX: Duration = Duration::from_millis(50);

/// File systems that do not suit a node. *Source*: statfs(2).
const UNSUITABLE_TYPES: [UnsuitableType; 7] = [
    UnsuitableType {
        magic: 0x0102_1994,
        name: "tmpfs",
        drawback: "takes memory and is empty after a reboot",
    },
    UnsuitableType { magic: 0x794c_7630, name: "overlayfs", drawback: "is deleted with its container" },
    UnsuitableType { magic: 0x0000_6969, name: "NFS", drawback: NETWORK_DRAWBACK },
    UnsuitableType { magic: 0x0bd0_0bd0, name: "Lustre", drawback: NETWORK_DRAWBACK },
    UnsuitableType { magic: 0x4750_4653, name: "GPFS", drawback: NETWORK_DRAWBACK },
    UnsuitableType { magic: 0x1983_0326, name: "BeeGFS", drawback: NETWORK_DRAWBACK },
    UnsuitableType { magic: 0x00c3_6400, name: "CephFS", drawback: NETWORK_DRAWBACK },
];
const NETWORK_DRAWBACK: &str = "sends every block over the network, and suits only a node with --cold";

/// A type of file system that does not suit a node.
struct UnsuitableType {
    /// `f_type` of statfs(2).
    magic: u32,
    name: &'static str,
    drawback: &'static str,
}

#[derive(Debug, Default)]
pub(super) struct DiskFacts {
    /// Directories, files and devices that this user cannot write.
    unusable: Vec<(PathBuf, io::Error)>,
    /// The file systems to check, keyed by device number.
    file_systems: BTreeMap<u64, FileSystem>,
    /// Whether the node is meant for remote storage.
    is_cold: bool,
}

#[derive(Debug, Default)]
struct FileSystem {
    /// A writable directory on this file system.
    folder: PathBuf,
    magic: u32,
    free_bytes: u64,
    total_bytes: u64,
    /// Configured capacity of the slab files in this file system.
    capacity_bytes: u64,
    /// Space that these files have allocated already.
    allocated_bytes: u64,
}

impl DiskFacts {
    /// Finds the file systems that hold the data directory and the slabs, adds up the configured capacity on each, and
    /// records the paths that this user cannot write. Nothing is created.
    pub(super) fn read(config: &Config) -> Self {
        let mut facts = Self { is_cold: config.cold, ..Self::default() };
        // The node creates the data directory and its parents.
        let existing = existing_folder(&config.data_dir);
        if let Err(error) = facts.add_folder(&existing) {
            facts.unusable.push((existing, error));
            return facts;
        }

        let mut slabs = config.disk.slabs();
        if slabs.is_empty() {
            slabs = NvmeConfig::one_file(config.data_dir.join("blocks"), config.nvme_capacity_bytes).slabs;
        }
        for slab in slabs.iter().flat_map(|slab| slab.split_to_fit(&config.data_dir.join("blocks"))) {
            let folder = if slab.path.starts_with(&config.data_dir) {
                existing_folder(&slab.path)
            } else {
                // Elsewhere, the slab's parent directory must exist. Without the ".", a bare file name would have an empty
                // parent.
                Path::new(".").join(&slab.path).with_file_name("")
            };
            if let Err(error) = facts.add_slab(&slab.path, &folder, slab.capacity_bytes) {
                facts.unusable.push((slab.path, error));
            }
        }
        facts
    }

    /// Checks that this user can use the slab at `path`, which need not exist yet unless it is a device. For a file, adds its
    /// capacity and its allocated space to the file system of `folder`, which is the existing directory that will hold it.
    fn add_slab(&mut self, path: &Path, folder: &Path, capacity_bytes: u64) -> io::Result<()> {
        let mut allocated_bytes = 0;
        if let Ok(metadata) = std::fs::metadata(path) {
            access(path, Access::READ_OK | Access::WRITE_OK)?;
            if metadata.file_type().is_block_device() {
                return Ok(());
            }
            // stat(2) counts blocks of 512 bytes.
            allocated_bytes = metadata.blocks() * 512;
        } else if path.starts_with("/dev") && !path.starts_with("/dev/shm") {
            return Err(io::Error::new(io::ErrorKind::NotFound, "there is no such device"));
        }

        let file_system = self.add_folder(folder)?;
        file_system.capacity_bytes = file_system.capacity_bytes.saturating_add(capacity_bytes);
        file_system.allocated_bytes += allocated_bytes;
        Ok(())
    }

    /// Checks that this user can write to a directory, and returns its file system's entry, adding one if needed.
    fn add_folder(&mut self, folder: &Path) -> io::Result<&mut FileSystem> {
        access(folder, Access::WRITE_OK | Access::EXEC_OK)?;
        let space = statvfs(folder)?;
        let file_system = FileSystem {
            folder: folder.to_owned(),
            magic: statfs(folder)?.f_type as u32,
            free_bytes: space.f_bavail.saturating_mul(space.f_frsize),
            total_bytes: space.f_blocks.saturating_mul(space.f_frsize),
            ..FileSystem::default()
        };
        let device_number = std::fs::metadata(folder)?.dev();
        Ok(self.file_systems.entry(device_number).or_insert(file_system))
    }

    /// Returns one directory on each file system that has enough free space for the speed test file, in addition to the
    /// node's metadata.
    pub(super) fn folders_to_measure(&self) -> Vec<PathBuf> {
        let test_bytes = TRANSFERS_MAX * TRANSFER_BYTES as u64;
        let mut folders = Vec::new();
        for file_system in self.file_systems.values() {
            if file_system.free_bytes >= file_system.reserve_bytes() + test_bytes {
                folders.push(file_system.folder.clone());
            }
        }
        folders
    }

    /// Returns an error for each path that cannot be written, and the findings of each file system.
    pub(super) fn findings(&self) -> Vec<Finding> {
        let mut findings = Vec::new();
        for (path, error) in &self.unusable {
            findings.push(Finding::error(
                "disk",
                format!("cannot write to {}: {error}", path.display()),
                "mount or create the path and `chown` it to the node's user, or correct --data-dir or --nvme-slab. If \
                 the node runs as another user, run this command as that user or as root",
            ));
        }
        for file_system in self.file_systems.values() {
            findings.extend(file_system.findings(self.is_cold));
        }
        findings
    }
}

impl FileSystem {
    /// Returns the space of the file system that the store leaves free for the Raft logs and the index. The formula
    /// repeats that in `server/store/src/nvme/growth.rs`.
    fn reserve_bytes(&self) -> u64 {
        let for_logs_bytes = (self.total_bytes / 4).clamp(64 << 20, 512 << 20);
        let for_index_bytes = self.total_bytes / 128;
        for_logs_bytes.max(for_index_bytes)
    }

    /// Returns the finding about the free space, and a warning if the type of the file system does not suit a node.
    fn findings(&self, is_cold: bool) -> Vec<Finding> {
        let mut findings = vec![self.space_finding()];
        if let Some(unsuitable) = UNSUITABLE_TYPES.iter().find(|unsuitable| unsuitable.magic == self.magic)
            && !(is_cold && unsuitable.drawback == NETWORK_DRAWBACK)
        {
            let UnsuitableType { name, drawback, .. } = unsuitable;
            let message = format!("{} is on {name}, which {drawback}", self.folder.display());
            let fix = "put --data-dir and --nvme-slab on a local NVMe device with ext4 or XFS";
            findings.push(Finding::warning("file-system", message, fix));
        }
        findings
    }

    /// Checks that the slabs can grow to their configured capacity without using the space that is reserved for metadata,
    /// and that at least half of that reserve is still free. A warning proposes the capacity that would fit.
    fn space_finding(&self) -> Finding {
        let folder = self.folder.display();
        let free = size::format(self.free_bytes);
        let capacity = size::format(self.capacity_bytes);
        let fitting_bytes = (self.free_bytes + self.allocated_bytes).saturating_sub(self.reserve_bytes());
        if fitting_bytes >= self.capacity_bytes && self.free_bytes >= self.reserve_bytes() / 2 {
            return Finding::ok("disk", format!("{folder} has {free} free, enough for {capacity} of blocks"));
        }

        // A slab grows by whole extents.
        let proposed_bytes = fitting_bytes - fitting_bytes % EXTENT_BYTES as u64;
        Finding::warning(
            "disk",
            format!("{folder} has {free} free, too little for {capacity} of blocks and the metadata"),
            format!(
                "free some space, or lower --nvme-capacity or --nvme-slab to {}MiB",
                proposed_bytes >> 20
            ),
        )
    }
}

/// Returns the path if it is a directory, or else its closest ancestor directory.
pub(super) fn existing_folder(path: &Path) -> PathBuf {
    path.ancestors().find(|folder| folder.is_dir()).unwrap_or(Path::new(".")).to_owned()
}

/// Speed of a file system with one transfer at a time. Several concurrent transfers are faster.
#[derive(Debug, Clone, Copy)]
pub(super) struct DiskSpeed {
    has_direct_io: bool,
    write_bytes_per_second: f64,
    read_bytes_per_second: f64,
    /// Mean time to write one sector and sync it.
    sync: Duration,
}

impl DiskSpeed {
    /// Maximum measurement duration, excluding each phase's last operation.
    pub(super) const DURATION: Duration = PART_DURATION.saturating_mul(3);

    /// Measures write, read and sync speed with a temporary file in `folder`, using direct I/O if the file system supports
    /// it. Blocks the thread for up to about [`DURATION`](Self::DURATION).
    pub(super) fn measure(folder: &Path) -> io::Result<Self> {
        let file = tempfile::tempfile_in(folder)?;
        let has_direct_io = fcntl_setfl(&file, OFlags::DIRECT).is_ok();

        // Direct I/O needs a buffer that is aligned to a sector.
        let mut memory = vec![0; TRANSFER_BYTES + SECTOR_BYTES];
        let start = memory.as_ptr().align_offset(SECTOR_BYTES);
        let buffer = &mut memory[start..start + TRANSFER_BYTES];
        // The content is pseudo-random, because some disks skip or compress zeros.
        blake3::Hasher::new().finalize_xof().fill(buffer);

        let transfer_bytes = TRANSFER_BYTES as u64;
        let writes = repeat(TRANSFERS_MAX, |index| file.write_all_at(buffer, index * transfer_bytes))?;
        file.sync_data()?;
        let reads = repeat(writes.count, |index| file.read_exact_at(buffer, index * transfer_bytes))?;
        let syncs = repeat(SYNCS_MAX, |_| {
            file.write_all_at(&buffer[..SECTOR_BYTES], 0)?;
            file.sync_data()
        })?;

        Ok(Self {
            has_direct_io,
            write_bytes_per_second: transfer_bytes as f64 / writes.mean_duration.as_secs_f64(),
            read_bytes_per_second: transfer_bytes as f64 / reads.mean_duration.as_secs_f64(),
            sync: syncs.mean_duration,
        })
    }
}

/// How often an operation was repeated, and how long it took.
struct Repetitions {
    count: u64,
    mean_duration: Duration,
}

/// Times an operation by repeating it until it has run `count_max` times or [`PART_DURATION`] has passed, but at least
/// once. The operation receives the index of its repetition.
fn repeat(count_max: u64, mut operation: impl FnMut(u64) -> io::Result<()>) -> io::Result<Repetitions> {
    let started = Instant::now();
    let mut count = 0;
    loop {
        operation(count)?;
        count += 1;
        if count >= count_max || started.elapsed() >= PART_DURATION {
            return Ok(Repetitions { count, mean_duration: started.elapsed() / count as u32 });
        }
    }
}

/// Rates a directory's speed test result: direct I/O support, reads and syncs.
pub(super) fn speed_findings(folder: &Path, speed: &io::Result<DiskSpeed>) -> Vec<Finding> {
    let folder = folder.display();
    let speed = match speed {
        Ok(speed) => speed,
        Err(error) => {
            let fix = "check the device's utilization (`iostat -x`) and its errors (`dmesg`, `smartctl -a`)";
            let message = format!("the test in {folder} failed: {error}");
            return vec![Finding::warning("disk-speed", message, fix)];
        }
    };
    if !speed.has_direct_io {
        // Reads would come from the page cache, so their speed has no meaning.
        let message = format!("{folder} does not support O_DIRECT, so blocks also fill the page cache");
        let fix = "use ext4, XFS, or a whole device with --nvme-slab";
        return vec![Finding::warning("direct-io", message, fix)];
    }

    let message = format!(
        "{folder} reads {:.0} MB/s, writes {:.0} MB/s and syncs in {:.1} ms",
        speed.read_bytes_per_second / 1e6,
        speed.write_bytes_per_second / 1e6,
        speed.sync.as_secs_f64() * 1e3,
    );
    let fix = "use a local NVMe device; if this is one, repeat the check while it is idle";
    let rating = if speed.read_bytes_per_second < READ_BYTES_PER_SECOND_MIN {
        Finding::warning("disk-speed", format!("{message}; engines may recompute blocks faster"), fix)
    } else if speed.sync > SYNC_MAX {
        Finding::warning("disk-speed", format!("{message}; such syncs delay metadata and elections"), fix)
    } else {
        Finding::ok("disk-speed", message)
    };
    vec![Finding::ok("direct-io", format!("{folder} supports O_DIRECT")), rating]
}

#[cfg(test)]
mod tests {
    use super::super::finding::{Level, assert_only};
    use super::super::test_config;
    use super::*;

    #[test]
    fn slabs_and_the_reserve_must_fit_into_a_local_file_system() {
        let gib = |free: u64, capacity: u64, allocated: u64| FileSystem {
            free_bytes: free << 30,
            total_bytes: 128 << 30,
            capacity_bytes: capacity << 30,
            allocated_bytes: allocated << 30,
            ..FileSystem::default()
        };
        for (file_system, level, text) in [
            (gib(9, 8, 0), Level::Ok, "enough for 8.0 GiB"),
            (gib(8, 8, 0), Level::Warning, "to 7168MiB"),
            (gib(1, 8, 8), Level::Ok, "enough"),
            (gib(0, 0, 0), Level::Warning, "free some space"),
            (FileSystem { magic: 0x6969, ..gib(9, 8, 0) }, Level::Warning, "on NFS"),
        ] {
            assert_only(file_system.findings(false), level, text);
        }
    }

    #[test]
    fn slow_disks_and_missing_direct_io_are_reported() {
        let good = DiskSpeed {
            has_direct_io: true,
            write_bytes_per_second: 1e9,
            read_bytes_per_second: 2e9,
            sync: Duration::from_millis(1),
        };
        for (speed, level, text) in [
            (Ok(good), Level::Ok, "reads 2000 MB/s, writes 1000 MB/s and syncs in 1.0 ms"),
            (Ok(DiskSpeed { has_direct_io: false, ..good }), Level::Warning, "page cache"),
            (Ok(DiskSpeed { read_bytes_per_second: 1e8, ..good }), Level::Warning, "recompute"),
            (Ok(DiskSpeed { sync: SYNC_MAX * 2, ..good }), Level::Warning, "elections"),
            (Err(io::ErrorKind::TimedOut.into()), Level::Warning, "timed out"),
        ] {
            assert_only(speed_findings(Path::new("/data"), &speed), level, text);
        }
    }

    #[test]
    fn slabs_of_one_file_system_add_up_and_missing_places_are_reported() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path().display();
        let slabs = format!("{root}/a:1GiB,{root}/b:2GiB,{root}/unmounted/c:1GiB,/dev/nvme99n1:1GiB");
        let mut config = test_config(&format!("--nvme-slab {slabs}"));
        config.data_dir = folder.path().join("new/data");
        let facts = DiskFacts::read(&config);
        assert_eq!(facts.file_systems.values().map(|fs| fs.capacity_bytes).collect::<Vec<_>>(), [3 << 30]);
        let unusable: Vec<_> = facts.unusable.into_iter().map(|(path, _)| path).collect();
        assert_eq!(unusable, [folder.path().join("unmounted/c"), "/dev/nvme99n1".into()]);
    }
}
