//! Splits a slab into several files if its file system limits file size, as ext4 does at 16 TiB.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{Seek, SeekFrom};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use hearth_proto::limits::EXTENT_BYTES;

use super::config::{SLABS_MAX, SlabConfig};
use crate::nvme::slab_register::SlabRegister;

const EXTENT: u64 = EXTENT_BYTES as u64;
const EXT4_FILE_LIMIT_BYTES: u64 = 16 << 40;

impl SlabConfig {
    /// Splits this slab into slabs with the same total capacity, each within the file system's file size limit. The first
    /// keeps this path, and the others append `.2`, `.3` and so on. `store_dir` is the index directory. The call changes
    /// nothing and blocks the thread.
    pub fn split_to_fit(&self, store_dir: &Path) -> Vec<Self> {
        // The store would forget the further files of a file system that is not mounted yet.
        let had_further_file =
            |register: SlabRegister| register.missing_at(&self.path_of(2), &BTreeSet::new()).is_some();
        if !self.path.exists() && SlabRegister::read(store_dir).is_ok_and(had_further_file) {
            return self.split(|capacity_bytes| capacity_bytes < EXT4_FILE_LIMIT_BYTES - EXTENT);
        }
        let Some(file) = open_probe(&self.path) else { return vec![self.clone()] };
        // The kernel refuses a position beyond the largest size of a file. One extent is for the slab's header.
        self.split(|capacity_bytes| {
            (&file).seek(SeekFrom::Start(capacity_bytes.saturating_add(EXTENT))).is_ok()
        })
    }

    /// Returns the path of the file with this number, counted from 1.
    fn path_of(&self, number: usize) -> PathBuf {
        let mut path = self.path.clone();
        if number > 1 {
            path.as_mut_os_string().push(format!(".{number}"));
        }
        path
    }

    fn split(&self, fits: impl Fn(u64) -> bool) -> Vec<Self> {
        if fits(self.capacity_bytes) || !fits(EXTENT) {
            return vec![self.clone()];
        }
        let mut fitting_extents = 1;
        let mut excessive_extents = self.capacity_bytes.div_ceil(EXTENT);
        while fitting_extents + 1 < excessive_extents {
            let middle = fitting_extents.midpoint(excessive_extents);
            if fits(middle * EXTENT) {
                fitting_extents = middle;
            } else {
                excessive_extents = middle;
            }
        }

        // The first file is as large as possible, because it may be full already.
        let mut slabs = Vec::new();
        let mut rest_bytes = self.capacity_bytes;
        while rest_bytes >= EXTENT && slabs.len() < SLABS_MAX {
            let capacity_bytes = rest_bytes.min(fitting_extents * EXTENT);
            slabs.push(Self { path: self.path_of(slabs.len() + 1), capacity_bytes });
            rest_bytes -= capacity_bytes;
        }
        slabs
    }
}

/// Opens the slab file at `path`, or a file without a name on the file system that will hold it. Returns `None` for a device.
fn open_probe(path: &Path) -> Option<File> {
    let path = std::path::absolute(path).ok()?;
    let existing = path.ancestors().find(|ancestor| ancestor.exists())?;
    if existing.is_dir() {
        return File::options().write(true).custom_flags(libc::O_TMPFILE).open(existing).ok();
    }
    if existing.is_file() { File::open(existing).ok() } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{NvmeConfig, Store, StoreConfig};

    const TIB: u64 = 1 << 40;

    #[test]
    fn a_slab_beyond_the_limit_becomes_several() {
        let split = |capacity_bytes| {
            let slabs = SlabConfig { path: "/raid/a".into(), capacity_bytes }.split(|bytes| bytes < 16 * TIB);
            slabs
                .into_iter()
                .map(|slab| (slab.path.display().to_string(), slab.capacity_bytes))
                .collect::<Vec<_>>()
        };
        let full = 16 * TIB - EXTENT;
        assert_eq!(split(full + 5), [("/raid/a".into(), full + 5)]);
        assert_eq!(split(28 * TIB), [("/raid/a".into(), full), ("/raid/a.2".into(), 12 * TIB + EXTENT)]);
        assert_eq!(split(u64::MAX).len(), SLABS_MAX);
    }

    #[test]
    fn a_file_system_that_is_not_mounted_keeps_its_further_files() {
        let store_dir = tempfile::tempdir().unwrap();
        let slab = SlabConfig { path: "/proc/unmounted/slab".into(), capacity_bytes: 28 * TIB };
        assert_eq!(slab.split_to_fit(store_dir.path()).len(), 1);
        SlabRegister::read(store_dir.path()).unwrap().add(1, &slab.path_of(2)).unwrap();
        assert_eq!(slab.split_to_fit(store_dir.path()).len(), 2);
    }

    #[test]
    fn the_file_system_of_this_machine_holds_each_part() {
        let folder = tempfile::tempdir().unwrap();
        let whole = NvmeConfig::one_file(folder.path().join("blocks"), 28 * TIB);
        let slabs = whole.slabs[0].split_to_fit(&whole.dir);
        assert_eq!(slabs.iter().map(|slab| slab.capacity_bytes).sum::<u64>(), 28 * TIB);
        for slab in &slabs {
            tempfile::tempfile_in(folder.path()).unwrap().set_len(slab.capacity_bytes + EXTENT).unwrap();
        }

        let nvme = Some(NvmeConfig { slabs: slabs.clone(), ..whole.clone() });
        let _store = Store::open(StoreConfig { nvme, ..StoreConfig::in_memory(EXTENT) }).unwrap();
        assert!(slabs.iter().all(|slab| slab.path.is_file()));
        assert_eq!(
            whole.slabs[0].split_to_fit(&whole.dir).len(),
            slabs.len(),
            "the next start finds the same files"
        );
    }
}
