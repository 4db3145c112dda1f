//! Folders of builds from before version 0.1.0. These builds also numbered their formats from 1.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use hearth_store::{OpenError, Store};
use tempfile::tempdir;

use crate::common::*;

/// Writes the golden superblock of these builds, which has version 1.
fn write_slab(dir: &Path) {
    let mut bytes = b"HRTHSLB\n".to_vec();
    bytes.extend([1, 0, 2, 1, 0, 0, 0, 0]);
    bytes.extend([0xab; 16]);
    bytes.extend([0, 0, 0, 8, 0, 0, 0, 0]);
    bytes.extend([0, 0, 0x10, 0, 0, 0, 0, 0]);
    bytes.extend(b"hearth 0.1.0");
    bytes.resize(4_092, 0);
    bytes.extend(0x9dca_58ad_u32.to_le_bytes());
    std::fs::write(dir.join("blocks.slab"), bytes).unwrap();
}

/// Writes an empty index as these builds did.
fn write_index(dir: &Path, format: u64) {
    let mut options = hearth_rocksdb::Options::default();
    options.create_if_missing(true);
    options.create_missing_column_families(true);
    let index = hearth_rocksdb::DB::open_cf(&options, dir.join("index"), ["blocks", "extents"]).unwrap();
    index.put("format", format.to_le_bytes()).unwrap();
    index.put("store", [0xab; 16]).unwrap();
    index.put("extent_bytes", (EXTENT_BYTES as u64).to_le_bytes()).unwrap();
    index.put("generation", 5_u64.to_le_bytes()).unwrap();
}

/// Returns the contents of all files below `dir`.
fn read_files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(read_files(&path));
        } else {
            files.insert(path.clone(), std::fs::read(path).unwrap());
        }
    }
    files
}

#[test]
fn a_folder_of_an_earlier_build_is_refused_and_left_unchanged() {
    for (has_slab, index_format) in [(true, Some(4)), (true, None), (false, Some(4)), (false, Some(1))] {
        let dir = tempdir().unwrap();
        if has_slab {
            write_slab(dir.path());
        }
        if let Some(format) = index_format {
            write_index(dir.path(), format);
        }
        let before = read_files(dir.path());
        let error = Store::open(config(Some(dir.path()), 1, 4)).err().expect("the folder is refused");
        assert!(matches!(error, OpenError::EarlierBuild { .. }), "{error}");
        assert!(
            error.to_string().contains(&format!("empty the directory {}", dir.path().display())),
            "{error}"
        );
        assert!(read_files(dir.path()) == before, "the folder has changed: {error}");
    }
}
