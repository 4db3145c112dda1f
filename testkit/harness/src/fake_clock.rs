//! Simulated clock jumps: a node process reads its clock offset from a file.

use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The directories in which packages install libraries, directly or in a per-architecture subdirectory.
const LIBRARY_ROOTS: [&str; 3] = ["/usr/lib", "/usr/lib64", "/usr/local/lib"];
/// The library's paths within such a directory. Only its multithreaded variant locks the buffer into which each call reads
/// the offset.
const LIBRARY_PATHS: [&str; 2] = ["faketime/libfaketimeMT.so.1", "libfaketimeMT.so.1"];

/// The library libfaketime, which changes the clock of a process. It changes the time of day, not monotonic clocks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FakeClock {
    library: PathBuf,
}

impl FakeClock {
    /// Finds the library in the directories that packages use. Returns `None` if it is not installed.
    pub fn find() -> Option<Self> {
        for folder in library_folders() {
            for path in LIBRARY_PATHS {
                let library = folder.join(path);
                if library.is_file() {
                    return Some(Self { library });
                }
            }
        }
        None
    }

    /// Makes `command` preload libfaketime, so that its process reads the offset of its time of day from `offset_file`.
    pub(crate) fn apply(&self, command: &mut Command, offset_file: &Path) {
        command
            .env("LD_PRELOAD", &self.library)
            .env("FAKETIME_TIMESTAMP_FILE", offset_file)
            // Read the file for every call, so that a new offset applies immediately.
            .env("FAKETIME_NO_CACHE", "1")
            // Timers use the monotonic clock. If it jumped too, heartbeats would stop.
            .env("FAKETIME_DONT_FAKE_MONOTONIC", "1")
            // Do not share the state of the clock with other processes through shared memory.
            .env("FAKETIME_DISABLE_SHM", "1")
            // Do not add the offset to the timestamps of files.
            .env("NO_FAKE_STAT", "1");
    }
}

/// Returns the subfolders of all [`LIBRARY_ROOTS`], followed by the roots themselves.
fn library_folders() -> Vec<PathBuf> {
    let mut folders = Vec::new();
    for root in LIBRARY_ROOTS {
        let Ok(entries) = std::fs::read_dir(root) else { continue };
        let paths = entries.flatten().map(|entry| entry.path());
        folders.extend(paths.filter(|path| path.is_dir()));
    }
    folders.extend(LIBRARY_ROOTS.map(PathBuf::from));
    folders
}

/// Writes the offset of a clock to the file that libfaketime reads, in signed seconds. Replaces the file atomically, so
/// that no process reads a partial value.
pub(crate) fn write_offset(file: &Path, offset_ms: i64) -> io::Result<()> {
    let sign = if offset_ms < 0 { '-' } else { '+' };
    let seconds = offset_ms.unsigned_abs() / 1_000;
    let milliseconds = offset_ms.unsigned_abs() % 1_000;

    let temporary_file = file.with_extension("next");
    std::fs::write(&temporary_file, format!("{sign}{seconds}.{milliseconds:03}\n"))?;
    std::fs::rename(temporary_file, file)
}
