//! File names for keeping a damaged slab or index beside its replacement.

use std::io;
use std::path::{Path, PathBuf};

/// Renames the damaged file or directory at `path`. Returns the new path, whose name ends with `unix_ms`.
pub(crate) fn set_aside(path: &Path, unix_ms: u64) -> io::Result<PathBuf> {
    let new_path = path.with_file_name(format!("{}{unix_ms}", name_prefix(path)));
    std::fs::rename(path, &new_path)?;
    Ok(new_path)
}

/// Returns the paths to which [`set_aside`] has renamed `path`.
pub(crate) fn copies_of(path: &Path) -> io::Result<Vec<PathBuf>> {
    let prefix = name_prefix(path);
    let entries = std::fs::read_dir(path.with_file_name("."))?.flatten();
    let names =
        entries.map(|entry| entry.file_name()).filter(|name| name.to_string_lossy().starts_with(&prefix));
    Ok(names.map(|name| path.with_file_name(name)).collect())
}

fn name_prefix(path: &Path) -> String {
    format!("{}.damaged-", path.file_name().unwrap_or_default().display())
}
