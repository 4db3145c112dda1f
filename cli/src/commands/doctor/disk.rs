//! The data folder and the slabs: permissions, file systems, free space, direct I/O and speed.
//!
//! Slabs are never opened. The speed is measured with a file without a name, so that nothing remains after a crash.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use hearth_proto::limits::{EXTENT_BYTES, SECTOR_BYTES};
use hearth_server::config::Config;
use hearth_store::NvmeConfig;
use rustix::fs::{Access, OFlags, access, fcntl_setfl, statfs, statvfs};

use super::finding::Finding;
use crate::output::format_bytes;

/// Size of a transfer of the speed test, and their largest number.
const TRANSFER_BYTES: usize = 4 << 20;
const TRANSFERS_MAX: u64 = 16;
const SYNCS_MAX: u64 = 8;
/// Time after which each of the three parts of the speed test begins no further operation.
const PART_DURATION: Duration = Duration::from_secs(1);
/// Disk read speed below which `hearth doctor` warns. Every NVMe device is faster, and a GPU recomputes the blocks of
/// most models at about this rate.
const READ_BYTES_PER_SECOND_MIN: f64 = 500e6;
/// Longest acceptable duration of a disk sync. Raft syncs each log entry and each vote, so slower syncs take a large
/// part of the election timeout.
const SYNC_MAX: Duration = Duration::from_millis(50);

/// File systems that do not suit a node, by their magic number, with the effect. *Source*: statfs(2).
const UNSUITABLE: [(u32, &str, &str); 7] = [
    (0x0102_1994, "tmpfs", "takes memory and is empty after a reboot"),
    (0x794c_7630, "overlayfs", "is deleted with its container"),
    (0x0000_6969, "NFS", "sends every block over the network"),
    (0x0bd0_0bd0, "Lustre", "sends every block over the network"),
    (0x4750_4653, "GPFS", "sends every block over the network"),
    (0x1983_0326, "BeeGFS", "sends every block over the network"),
    (0x00c3_6400, "CephFS", "sends every block over the network"),
];

#[derive(Debug, Default)]
pub(super) struct DiskFacts {
    /// Folders, files and devices that this user cannot write.
    unusable: Vec<(PathBuf, io::Error)>,
    /// The file systems to check, keyed by device number.
    file_systems: BTreeMap<u64, FileSystem>,
}

#[derive(Debug, Default)]
struct FileSystem {
    /// A writable folder in it.
    folder: PathBuf,
    magic: u32,
    free_bytes: u64,
    total_bytes: u64,
    /// Capacity of its slab files, and the part of it that they have allocated.
    capacity_bytes: u64,
    allocated_bytes: u64,
}

impl DiskFacts {
    pub(super) fn read(config: &Config) -> Self {
        let mut facts = Self::default();
        // The node creates the data folder and its parents.
        let existing = existing_folder(&config.data_dir);
        if let Err(error) = facts.add_folder(&existing) {
            facts.unusable.push((existing, error));
            return facts;
        }
        let mut slabs = config.disk.slabs.clone();
        if slabs.is_empty() {
            slabs = NvmeConfig::one_file(config.data_dir.join("blocks"), config.nvme_capacity_bytes).slabs;
        }
        for slab in slabs {
            let folder = match slab.path.starts_with(&config.data_dir) {
                true => existing_folder(&slab.path),
                false => Path::new(".").join(&slab.path).with_file_name(""),
            };
            if let Err(error) = facts.add_slab(&slab.path, &folder, slab.capacity_bytes) {
                facts.unusable.push((slab.path, error));
            }
        }
        facts
    }

    fn add_slab(&mut self, path: &Path, folder: &Path, capacity_bytes: u64) -> io::Result<()> {
        let metadata = std::fs::metadata(path).ok();
        if let Some(metadata) = &metadata {
            access(path, Access::READ_OK | Access::WRITE_OK)?;
            if metadata.file_type().is_block_device() {
                return Ok(());
            }
        } else if path.starts_with("/dev") && !path.starts_with("/dev/shm") {
            return Err(io::Error::new(io::ErrorKind::NotFound, "there is no such device"));
        }
        let file_system = self.add_folder(folder)?;
        file_system.capacity_bytes = file_system.capacity_bytes.saturating_add(capacity_bytes);
        // stat(2) counts blocks of 512 bytes.
        file_system.allocated_bytes += metadata.map_or(0, |metadata| metadata.blocks() * 512);
        Ok(())
    }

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
        Ok(self.file_systems.entry(std::fs::metadata(folder)?.dev()).or_insert(file_system))
    }

    /// Returns a folder of each file system in which a speed test leaves the node its reserve.
    pub(super) fn folders_to_measure(&self) -> Vec<PathBuf> {
        let test_bytes = TRANSFERS_MAX * TRANSFER_BYTES as u64;
        let has_space = |fs: &&FileSystem| fs.free_bytes >= fs.reserve_bytes() + test_bytes;
        self.file_systems.values().filter(has_space).map(|fs| fs.folder.clone()).collect()
    }

    pub(super) fn findings(&self) -> Vec<Finding> {
        let unusable = self.unusable.iter().map(|(path, error)| {
            Finding::error(
                "disk",
                format!("cannot write to {}: {error}", path.display()),
                "mount or create the path and `chown` it to the user of the node, or correct --data-dir or --nvme-slab. If \
                 the node has another user, run this command as that user or as root",
            )
        });
        unusable.chain(self.file_systems.values().flat_map(FileSystem::findings)).collect()
    }
}

impl FileSystem {
    /// Space that the store leaves for metadata, as in `store/src/nvme/growth.rs`.
    fn reserve_bytes(&self) -> u64 {
        (self.total_bytes / 4).clamp(64 << 20, 512 << 20).max(self.total_bytes / 128)
    }

    fn findings(&self) -> impl Iterator<Item = Finding> {
        let (folder, free) = (self.folder.display(), format_bytes(self.free_bytes));
        let fitting = (self.free_bytes + self.allocated_bytes).saturating_sub(self.reserve_bytes());
        let capacity = format_bytes(self.capacity_bytes);
        let space = if fitting < self.capacity_bytes || self.free_bytes < self.reserve_bytes() / 2 {
            let fitting = fitting - fitting % EXTENT_BYTES as u64;
            Finding::warning(
                "disk",
                format!("{folder} has {free} free, too little for {capacity} of blocks and the metadata"),
                format!("free some space, or lower --nvme-capacity or --nvme-slab to {}MiB", fitting >> 20),
            )
        } else {
            Finding::ok("disk", format!("{folder} has {free} free, enough for {capacity} of blocks"))
        };
        let kind = UNSUITABLE.iter().find(|(magic, ..)| *magic == self.magic).map(|(_, name, effect)| {
            let fix = "put --data-dir and --nvme-slab on a local NVMe device with ext4 or XFS";
            Finding::warning("file-system", format!("{folder} is on {name}, which {effect}"), fix)
        });
        [space].into_iter().chain(kind)
    }
}

/// Returns the path if it is a folder, or else the closest folder above it.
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
    /// Longest duration of a measurement, without the last operation of each part.
    pub(super) const DURATION: Duration = PART_DURATION.saturating_mul(3);

    pub(super) fn measure(folder: &Path) -> io::Result<Self> {
        let file = tempfile::tempfile_in(folder)?;
        let has_direct_io = fcntl_setfl(&file, OFlags::DIRECT).is_ok();
        let mut memory = vec![0; TRANSFER_BYTES + SECTOR_BYTES];
        let start = memory.as_ptr().align_offset(SECTOR_BYTES);
        let buffer = &mut memory[start..start + TRANSFER_BYTES];
        // Some disks skip or compress zeros.
        blake3::Hasher::new().finalize_xof().fill(buffer);
        let offset = |index| index * TRANSFER_BYTES as u64;
        let (written, write) = repeat(TRANSFERS_MAX, |index| file.write_all_at(buffer, offset(index)))?;
        file.sync_data()?;
        let (_, read) = repeat(written, |index| file.read_exact_at(buffer, offset(index)))?;
        let sector = &buffer[..SECTOR_BYTES];
        let (_, sync) = repeat(SYNCS_MAX, |_| file.write_all_at(sector, 0).and_then(|()| file.sync_data()))?;
        let rate = |time: Duration| TRANSFER_BYTES as f64 / time.as_secs_f64();
        Ok(Self {
            has_direct_io,
            write_bytes_per_second: rate(write),
            read_bytes_per_second: rate(read),
            sync,
        })
    }
}

/// Repeats an operation at least once, and at most `count_max` times or for [`PART_DURATION`]. Returns the number of
/// operations and their mean duration.
fn repeat(count_max: u64, mut operation: impl FnMut(u64) -> io::Result<()>) -> io::Result<(u64, Duration)> {
    let (started, mut count) = (Instant::now(), 0);
    while count == 0 || (count < count_max && started.elapsed() < PART_DURATION) {
        operation(count)?;
        count += 1;
    }
    Ok((count, started.elapsed() / count as u32))
}

pub(super) fn speed_findings(folder: &Path, speed: &io::Result<DiskSpeed>) -> Vec<Finding> {
    let folder = folder.display();
    let speed = match speed {
        Ok(speed) => speed,
        Err(error) => {
            let fix = "check the load of the device (`iostat -x`) and its errors (`dmesg`, `smartctl -a`)";
            return vec![Finding::warning(
                "disk-speed",
                format!("the test in {folder} failed: {error}"),
                fix,
            )];
        }
    };
    if !speed.has_direct_io {
        // Reads would come from the page cache, so their speed has no meaning.
        let message = format!("{folder} does not support O_DIRECT, so blocks also fill the page cache");
        return vec![Finding::warning(
            "direct-io",
            message,
            "use ext4, XFS, or a whole device with --nvme-slab",
        )];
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
            assert_only(file_system.findings(), level, text);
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
