//! The files in which a node records its purges: `purged.json`, and `epochless.json` in a cluster from before 0.1.0.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use hearth_cluster::{Cluster, EpochlessLayouts};
use serde::{Deserialize, Serialize};

/// The content of `purged.json`.
#[derive(Clone, Copy, Default, Deserialize, Serialize)]
pub(crate) struct PurgeMark {
    /// Identifies the cluster that the blocks belong to.
    pub(super) formed_at_ms: u64,
    /// The last purge whose blocks were removed.
    pub(super) removed_id: u64,
    /// The last purge whose bytes were erased too.
    pub(super) erased_id: u64,
}

/// What a node finds in `purged.json` when it starts.
pub(crate) enum StoredMark {
    Missing,
    Damaged(serde_json::Error),
    Valid(PurgeMark),
}

/// The node's copy of the layouts whose keys have no epoch. The cluster forgets a layout that no engine uses, but its
/// blocks can remain, and a purge must still erase them.
pub(super) struct EpochlessFile {
    path: PathBuf,
    saved: Arc<EpochlessLayouts>,
}

impl EpochlessFile {
    /// Reads the file, which most nodes do not have.
    pub(super) fn read(path: PathBuf) -> Self {
        let parsed = std::fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
        let saved = parsed.unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(%error, path = %path.display(), "cannot read the layouts of earlier engines");
            }
            EpochlessLayouts::default()
        });
        Self { path, saved: Arc::new(saved) }
    }

    /// Adds the layouts that the cluster knows, saves the result if it is new, and returns it. Blocks the thread.
    pub(super) fn update(&mut self, cluster: &Cluster) -> Arc<EpochlessLayouts> {
        let layouts = cluster.extend_epochless_layouts(EpochlessLayouts::clone(&self.saved));
        if layouts != self.saved {
            match write_json(&self.path, &*layouts) {
                Ok(()) => self.saved = Arc::clone(&layouts),
                Err(error) => tracing::warn!(%error, "cannot record the layouts of earlier engines"),
            }
        }
        layouts
    }
}

/// Reads the mark in a file. Returns an error only if the file exists and its bytes cannot be read. Such a fault may be
/// transient, so it must not count as damage, for which the node erases blocks.
pub(crate) fn read_mark(path: &Path) -> io::Result<StoredMark> {
    let bytes = match std::fs::read(path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(StoredMark::Missing),
        Err(error) => return Err(error),
    };
    match serde_json::from_slice(&bytes) {
        Ok(mark) => Ok(StoredMark::Valid(mark)),
        Err(error) => Ok(StoredMark::Damaged(error)),
    }
}

/// Replaces a file atomically, so that a crash leaves the old content or the new one.
pub(super) fn write_json(path: &Path, content: &impl Serialize) -> io::Result<()> {
    let temporary = path.with_extension("new");
    std::fs::write(&temporary, serde_json::to_vec(content)?)?;
    std::fs::File::open(&temporary)?.sync_all()?;
    std::fs::rename(&temporary, path)
}
