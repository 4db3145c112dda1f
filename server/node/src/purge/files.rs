//! The files in which a node records its purges: `purged.json`, `erased.json`, `nodes.json` in the disk tier's directory, and
//! `epochless.json` in a cluster from before 0.1.0.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use hearth_cluster::{Cluster, EpochlessLayouts};
use hearth_proto::hex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// Largest number of uuids in `nodes.json`. A node reports the earlier ones at each start, so older ones are rarely needed.
const NODE_UUIDS_MAX: usize = 16;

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
        let saved = read_json(&path).unwrap_or_else(|error| {
            tracing::warn!(%error, path = %path.display(), "cannot read the layouts of earlier engines");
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

/// Adds this node to the list of nodes that have used the disk tier in `tier_dir`, and returns the earlier nodes' uuids. The
/// list is stored with the blocks, so that a metadata backup does not bring it to other drives. Without the list, the cluster
/// only keeps reporting the earlier nodes as unerased. Blocks the thread.
pub(super) fn record_node(tier_dir: &Path, own_uuid: [u8; 16]) -> Vec<[u8; 16]> {
    if !tier_dir.exists() {
        return Vec::new();
    }
    let path = tier_dir.join("nodes.json");
    let mut uuids: Vec<String> = read_json(&path).unwrap_or_else(|error| {
        tracing::warn!(%error, path = %path.display(), "cannot read which nodes have used the drives");
        Vec::new()
    });

    let own_text = hex::encode(&own_uuid);
    if !uuids.contains(&own_text) {
        uuids.insert(0, own_text);
        uuids.truncate(NODE_UUIDS_MAX);
        if let Err(error) = write_json(&path, &uuids) {
            tracing::warn!(%error, path = %path.display(), "cannot record that this node uses the drives");
        }
    }
    uuids.iter().filter_map(|text| hex::decode_array::<16>(text)).filter(|uuid| *uuid != own_uuid).collect()
}

/// The file `erased.json`, which holds a removed node's uuid once that node has erased all blocks. The Helm chart's start
/// script checks whether it exists.
pub(super) struct ErasedFile {
    path: PathBuf,
    node_uuid: String,
}

impl ErasedFile {
    pub(super) fn new(path: PathBuf, node_uuid: [u8; 16]) -> Self {
        Self { path, node_uuid: hex::encode(&node_uuid) }
    }

    /// Whether the file records this node's erasure. Deletes a file left by an earlier identity.
    pub(super) fn check(&self) -> bool {
        let is_own = read_json::<String>(&self.path).is_ok_and(|uuid| uuid == self.node_uuid);
        if !is_own
            && self.path.exists()
            && let Err(error) = std::fs::remove_file(&self.path)
        {
            tracing::warn!(%error, path = %self.path.display(), "cannot delete the record of an earlier erasure");
        }
        is_own
    }

    /// Records the erasure. If that fails, the next start repeats the erasure. Blocks the thread.
    pub(super) fn write(&self) {
        if let Err(error) = write_json(&self.path, &self.node_uuid) {
            tracing::warn!(%error, path = %self.path.display(), "cannot record the erasure");
        }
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

/// Parses a file, or returns the default value if the file does not exist.
fn read_json<T: DeserializeOwned + Default>(path: &Path) -> io::Result<T> {
    match std::fs::read(path) {
        Ok(bytes) => Ok(serde_json::from_slice(&bytes)?),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(T::default()),
        Err(error) => Err(error),
    }
}

/// Replaces a file atomically, so that a crash leaves the old content or the new one.
pub(super) fn write_json(path: &Path, content: &impl Serialize) -> io::Result<()> {
    let temporary = path.with_extension("new");
    std::fs::write(&temporary, serde_json::to_vec(content)?)?;
    std::fs::File::open(&temporary)?.sync_all()?;
    std::fs::rename(&temporary, path)
}
