//! Data directory identity: the node and cluster that the directory belongs to, and its format.
//!
//! This module owns the files `identity.json` and `lock`. Invariants: only one process uses a data directory at a time, and
//! neither another node nor a binary with another format opens it.

use std::fs::{DirBuilder, File, TryLockError};
use std::io::Write;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use hearth_proto::{ClusterEpoch, ClusterId, ClusterName, NodeId, hex};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

/// The data directory format that this binary reads and writes.
pub const DATA_FORMAT: u32 = 1;

const OWN_VERSION: &str = env!("CARGO_PKG_VERSION");
const IDENTITY_FILE: &str = "identity.json";
const LOCK_FILE: &str = "lock";

/// Content of `identity.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeIdentity {
    /// Data directory format.
    pub folder_format: u32,
    /// The Hearth version that last opened the data directory. A build that cannot read the directory reports this version.
    #[serde(default)]
    pub last_version: String,
    /// Random id, created with the data directory. It makes join requests idempotent.
    pub node_uuid: String,
    /// Name of the node.
    pub name: String,
    /// Membership of the node, once it has founded or joined a cluster.
    pub member: Option<Member>,
    /// Name of the cluster in `member`.
    #[serde(default)]
    pub cluster_name: ClusterName,
    /// Whether the metadata plane has ever run, so that the node may have voted. Such a node must not start
    /// with empty metadata, because it could vote a second time in the same term.
    pub has_voted: bool,
    /// Grows with each start, and in large steps while the node is registered. The cluster compares it with the count at the
    /// last registration, and so detects a data directory that was replaced by an older copy.
    pub start_count: u64,
    /// Member addresses of the cluster that this node was in before it lost its metadata. The node rejoins through them.
    pub last_members: Vec<String>,
    /// The id of that cluster. The addresses may have passed to another one (INV-MEMBER).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_cluster: Option<ClusterId>,
}

/// A node's cluster membership.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// Id of the cluster that the node founded or joined.
    pub cluster_id: ClusterId,
    /// The epoch of the cluster when the node joined. The metadata has a later one after a recovery.
    pub epoch: ClusterEpoch,
    /// The id of the node in the cluster.
    pub node_id: NodeId,
    /// Whether the node founded the cluster. If so, it completes the bootstrap when it starts.
    pub founder: bool,
}

/// A data directory, locked for this process until the value is dropped.
#[derive(Debug)]
pub struct DataDir {
    root: PathBuf,
    identity: NodeIdentity,
    _lock: File,
}

/// Why a data directory cannot be used.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the message of each variant explains its fields")]
pub enum IdentityError {
    /// The directory or a file in it cannot be created, read or written.
    #[error("cannot use the data directory {}: {source}; check --data-dir and its permissions", path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        source: std::io::Error,
    },
    /// The file system cannot lock the directory, so a second node might use it too.
    #[error("cannot lock the data directory {}: {source}; mount its file system with locks, on Lustre with the option flock", path.display())]
    Lock { path: PathBuf, source: std::io::Error },
    /// Another process uses the directory.
    #[error("the data directory {} is in use by another hearthd; stop that process or use another --data-dir", path.display())]
    InUse { path: PathBuf },
    /// A newer program wrote the data directory.
    #[error(
        "the data directory {} has format {found}, but this hearthd reads formats up to {DATA_FORMAT}", path.display()
    )]
    NewerFormat {
        path: PathBuf,
        /// The format recorded in the directory.
        found: u32,
    },
    /// A build from before the first release wrote the data directory.
    #[error(
        "the data directory {} was written by an earlier build, and was not changed: keep a build from before commit 98b17ebd. \
         To start without the cached blocks and its cluster's settings, empty the data directory and any slabs of --nvme-slab",
        path.display()
    )]
    EarlierBuild { path: PathBuf },
    /// `identity.json` cannot be parsed.
    #[error("{} is damaged: {problem}; restore it from a backup, or use a new --data-dir", path.display())]
    Damaged {
        path: PathBuf,
        /// The parse error.
        problem: String,
    },
    /// `identity.json` is missing although the directory has a member's metadata.
    #[error(
        "{} is missing, but the data directory has the metadata of a cluster member; restore the file from a backup of this \
         build, or empty the data directory: with --join the node joins again as a new one", path.display()
    )]
    IdentityMissing { path: PathBuf },
    /// The metadata is missing although the node may have voted.
    #[error(
        "{} is missing, and this node may have voted; mount the missing file system; with --join the node joins \
         again as a new one", path.display()
    )]
    MetadataMissing {
        /// The missing directory.
        path: PathBuf,
    },
    /// The data directory belongs to another node.
    #[error(
        "the data directory {} belongs to node {found:?}, not {wanted:?}; use the data directory of {wanted:?}, or omit \
         --name",
        path.display()
    )]
    OtherNode {
        path: PathBuf,
        /// Name of the node that owns the directory.
        found: String,
        /// Name in the configuration.
        wanted: String,
    },
    /// The data directory belongs to another cluster.
    #[error(
        "the data directory {} belongs to cluster {found}, not {wanted}; correct --cluster-id or use another \
         --data-dir",
        path.display()
    )]
    OtherCluster {
        path: PathBuf,
        /// Cluster that the directory belongs to.
        found: ClusterId,
        /// Cluster in the configuration.
        wanted: ClusterId,
    },
    /// The data directory belongs to a cluster with another name.
    #[error(
        "the data directory {} belongs to a cluster with the name \"{found}\", not \"{wanted}\"; the name of a cluster \
         cannot change: correct --cluster-name or use another --data-dir",
        path.display()
    )]
    OtherClusterName {
        path: PathBuf,
        /// Name of the cluster that the directory belongs to.
        found: ClusterName,
        /// Name in the configuration.
        wanted: ClusterName,
    },
}

impl DataDir {
    /// Locks the data directory and reads its identity. Creates both if they do not exist.
    ///
    /// `name` and `cluster` are the configured values, if any, and the identity must match them. A new identity without a
    /// configured name gets `default_name`.
    ///
    /// # Errors
    /// [`IdentityError`]. The identity is unchanged after an error.
    pub fn open(
        root: &Path,
        name: Option<&str>,
        default_name: &str,
        cluster: Option<ClusterId>,
    ) -> Result<Self, IdentityError> {
        let lock = create_and_lock(root)?;

        let stored = read_identity(root)?;
        let mut is_unsaved = stored.is_none();
        let mut identity = match stored {
            Some(identity) => identity,
            None => NodeIdentity::new(name.unwrap_or(default_name).to_owned(), Vec::new()),
        };

        // A node may change its name as long as it belongs to no cluster.
        if identity.member.is_none()
            && let Some(name) = name
            && name != identity.name
        {
            name.clone_into(&mut identity.name);
            is_unsaved = true;
        }
        identity.check_owner(root, name, cluster)?;
        if identity.last_version != OWN_VERSION {
            OWN_VERSION.clone_into(&mut identity.last_version);
            is_unsaved = true;
        }

        let dir = Self { root: root.to_owned(), identity, _lock: lock };
        if is_unsaved {
            dir.save()?;
        }
        Ok(dir)
    }

    /// Locks a data directory that a node has used.
    ///
    /// # Errors
    /// [`IdentityError`]. Nothing is created.
    pub fn open_existing(root: &Path) -> Result<Self, IdentityError> {
        let path = root.join(IDENTITY_FILE);
        std::fs::metadata(&path).map_err(|source| IdentityError::Io { path, source })?;
        Self::open(root, None, "", None)
    }

    /// Checks that this binary can read a data directory's format. Changes nothing and takes no lock, so a node may be using
    /// the directory. A directory that is empty or does not exist passes.
    ///
    /// # Errors
    /// The errors of [`Self::open`] that depend only on the directory, not on names or other processes.
    pub fn check_format(root: &Path) -> Result<(), IdentityError> {
        read_identity(root)?;
        Ok(())
    }

    /// Returns the Hearth version that last opened a data directory, whatever its format; `None` if the directory does not
    /// record it.
    pub fn last_version(root: &Path) -> Option<String> {
        let identity: serde_json::Value =
            serde_json::from_slice(&std::fs::read(root.join(IDENTITY_FILE)).ok()?).ok()?;
        identity["last_version"].as_str().map(str::to_owned)
    }

    /// The node's identity.
    pub fn identity(&self) -> &NodeIdentity {
        &self.identity
    }

    /// Returns the path of an entry in the data directory.
    pub fn path(&self, name: &str) -> PathBuf {
        self.root.join(name)
    }

    /// Durably records which cluster the node has founded or joined, and forgets its previous cluster's addresses. Panics if
    /// the identity has a membership already.
    ///
    /// # Errors
    /// [`IdentityError::Io`] if the file cannot be written. The file then keeps its previous content.
    pub fn set_member(&mut self, member: Member, cluster_name: ClusterName) -> Result<(), IdentityError> {
        assert!(self.identity.member.is_none(), "the membership of a node never changes");
        self.identity.member = Some(member);
        self.identity.cluster_name = cluster_name;
        self.identity.last_members.clear();
        self.save()
    }

    /// Increments the start counter, saves it, and returns the new count. The cluster detects an older copy of the data
    /// directory by its lower count.
    ///
    /// # Errors
    /// [`IdentityError::Io`] if the file cannot be written.
    pub fn count_start(&mut self) -> Result<u64, IdentityError> {
        self.set_start_count(self.identity.start_count + 1)?;
        Ok(self.identity.start_count)
    }

    /// Sets the start counter durably.
    ///
    /// # Errors
    /// [`IdentityError::Io`] if the file cannot be written.
    pub fn set_start_count(&mut self, start_count: u64) -> Result<(), IdentityError> {
        self.identity.start_count = start_count;
        self.save()
    }

    /// Renames the metadata directory to `meta.old`, and gives the node a new identity with the same name. At its next start
    /// the node joins its cluster as a new node, through the addresses in `members` or its seeds, and keeps its blocks.
    ///
    /// # Errors
    /// [`IdentityError::Io`] if the data directory cannot be written. The call may be repeated.
    pub fn leave_cluster(&mut self, members: Vec<String>) -> Result<(), IdentityError> {
        let metadata = self.root.join("meta");
        let old_metadata = self.root.join("meta.old");
        set_aside(&metadata, &old_metadata).map_err(|source| io_error(&metadata, source))?;

        let last_cluster = match self.identity.member {
            Some(member) => Some(member.cluster_id),
            // The node has left a cluster before, and has not joined again since.
            None => self.identity.last_cluster,
        };
        let name = self.identity.name.clone();
        self.identity = NodeIdentity { last_cluster, ..NodeIdentity::new(name, members) };
        self.save()
    }

    /// Checks that the node belongs to no cluster yet, or to one with this name.
    ///
    /// # Errors
    /// [`IdentityError::OtherClusterName`].
    pub fn check_cluster_name(&self, wanted: &ClusterName) -> Result<(), IdentityError> {
        let found = &self.identity.cluster_name;
        if self.identity.member.is_none() || found == wanted {
            return Ok(());
        }
        Err(IdentityError::OtherClusterName {
            path: self.root.clone(),
            found: found.clone(),
            wanted: wanted.clone(),
        })
    }

    /// Checks that the metadata exists if the node may have voted.
    ///
    /// # Errors
    /// [`IdentityError::MetadataMissing`]. With empty metadata the node could vote for two leaders in one
    /// term.
    pub fn check_metadata(&self) -> Result<(), IdentityError> {
        let path = self.root.join("meta").join("rocksdb");
        if self.identity.has_voted && !path.join("CURRENT").exists() {
            return Err(IdentityError::MetadataMissing { path });
        }
        Ok(())
    }

    /// Records durably that the node has opened its metadata and may therefore have voted. From then on,
    /// [`Self::check_metadata`] refuses a start without the metadata.
    ///
    /// # Errors
    /// [`IdentityError::Io`] if the file cannot be written.
    pub fn record_metadata(&mut self) -> Result<(), IdentityError> {
        if self.identity.has_voted {
            return Ok(());
        }
        self.identity.has_voted = true;
        self.save()
    }

    /// Writes the identity to its file durably.
    fn save(&self) -> Result<(), IdentityError> {
        let path = self.root.join(IDENTITY_FILE);
        self.replace_identity_file(&path).map_err(|source| io_error(&path, source))
    }

    /// Replaces the file atomically, so that a crash leaves either the old identity or the new one.
    fn replace_identity_file(&self, path: &Path) -> std::io::Result<()> {
        let temporary_path = self.root.join("identity.json.new");
        let mut file = File::create(&temporary_path)?;
        file.write_all(&serde_json::to_vec_pretty(&self.identity)?)?;
        file.sync_all()?;

        // The rename is durable only once the directory is synced.
        std::fs::rename(&temporary_path, path)?;
        File::open(&self.root)?.sync_all()
    }
}

impl NodeIdentity {
    /// Creates the identity of a node that belongs to no cluster yet, with a new random UUID. `last_members` are
    /// addresses in the node's previous cluster, if it had one.
    fn new(name: String, last_members: Vec<String>) -> Self {
        let node_uuid = uuid::Uuid::new_v4().simple().to_string();
        Self {
            folder_format: DATA_FORMAT,
            last_version: OWN_VERSION.into(),
            node_uuid,
            name,
            member: None,
            cluster_name: ClusterName::default(),
            has_voted: false,
            start_count: 0,
            last_members,
            last_cluster: None,
        }
    }

    /// The UUID as bytes.
    pub fn uuid_bytes(&self) -> [u8; 16] {
        hex::decode_array(&self.node_uuid)
            .expect("the UUID was checked when the identity was read or created")
    }

    /// Checks that the data directory belongs to the configured node `name` and `cluster`, so that a node does not start with
    /// another node's directory. A value that is `None` is not checked. `root` is used only in the error.
    fn check_owner(
        &self,
        root: &Path,
        name: Option<&str>,
        cluster: Option<ClusterId>,
    ) -> Result<(), IdentityError> {
        if let Some(wanted) = name
            && wanted != self.name
        {
            return Err(IdentityError::OtherNode {
                path: root.to_owned(),
                found: self.name.clone(),
                wanted: wanted.to_owned(),
            });
        }
        if let Some(member) = self.member
            && let Some(wanted) = cluster
            && wanted != member.cluster_id
        {
            return Err(IdentityError::OtherCluster {
                path: root.to_owned(),
                found: member.cluster_id,
                wanted,
            });
        }
        Ok(())
    }
}

/// Creates the data directory if it is missing, and locks it until the returned file is closed.
fn create_and_lock(root: &Path) -> Result<File, IdentityError> {
    // KV blocks contain the users' prompts, so other users of the machine must not read them.
    let created = DirBuilder::new().recursive(true).mode(0o700).create(root);
    created.map_err(|source| io_error(root, source))?;

    let lock_path = root.join(LOCK_FILE);
    let lock = File::create(&lock_path).map_err(|source| io_error(&lock_path, source))?;
    match lock.try_lock() {
        Ok(()) => Ok(lock),
        Err(TryLockError::WouldBlock) => Err(IdentityError::InUse { path: root.to_owned() }),
        Err(TryLockError::Error(source)) => Err(IdentityError::Lock { path: root.to_owned(), source }),
    }
}

/// Renames a directory to `destination`, and deletes what was there before. Does nothing if the directory is missing.
fn set_aside(folder: &Path, destination: &Path) -> std::io::Result<()> {
    if !folder.exists() {
        return Ok(());
    }
    if destination.exists() {
        std::fs::remove_dir_all(destination)?;
    }
    std::fs::rename(folder, destination)
}

/// Reads `identity.json`. Returns `None` if no node has used the data directory.
fn read_identity(root: &Path) -> Result<Option<NodeIdentity>, IdentityError> {
    let path = root.join(IDENTITY_FILE);
    match std::fs::read(&path) {
        Ok(bytes) => parse_identity(root, &bytes).map(Some),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            // A new identity must not take over the votes and logs of another one (INV-MEMBER).
            if root.join("meta/rocksdb/CURRENT").exists() {
                return Err(IdentityError::IdentityMissing { path });
            }
            Ok(None)
        }
        Err(source) => Err(IdentityError::Io { path, source }),
    }
}

/// Parses the identity. The format is parsed first, so that a newer format is reported as such even if other fields changed.
fn parse_identity(root: &Path, bytes: &[u8]) -> Result<NodeIdentity, IdentityError> {
    #[derive(Deserialize)]
    struct Header {
        folder_format: Option<u32>,
        /// Builds before the first release have this field instead of `folder_format`, with the values 1 to 4.
        format: Option<IgnoredAny>,
    }

    let header: Header = serde_json::from_slice(bytes).map_err(|error| damaged_error(root, error))?;
    match header.folder_format {
        Some(DATA_FORMAT) => {}
        Some(found) if found > DATA_FORMAT => {
            return Err(IdentityError::NewerFormat { path: root.to_owned(), found });
        }
        None if header.format.is_some() => return Err(IdentityError::EarlierBuild { path: root.to_owned() }),
        _ => return Err(damaged_error(root, "it has no valid folder_format")),
    }

    let identity: NodeIdentity = serde_json::from_slice(bytes).map_err(|error| damaged_error(root, error))?;
    if hex::decode_array::<16>(&identity.node_uuid).is_none() {
        return Err(damaged_error(root, "node_uuid is not 32 hexadecimal digits"));
    }
    Ok(identity)
}

fn io_error(path: &Path, source: std::io::Error) -> IdentityError {
    IdentityError::Io { path: path.to_owned(), source }
}

fn damaged_error(root: &Path, problem: impl ToString) -> IdentityError {
    IdentityError::Damaged { path: root.join(IDENTITY_FILE), problem: problem.to_string() }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: ClusterId = ClusterId([7; 16]);
    const EPOCH: ClusterEpoch = ClusterEpoch([6; 16]);

    fn open(root: &Path, name: Option<&str>, cluster: Option<ClusterId>) -> Result<DataDir, IdentityError> {
        DataDir::open(root, name, "node-1", cluster)
    }

    #[test]
    fn identity_is_created_once_and_persists() {
        let root = tempfile::tempdir().expect("a temporary folder");
        let mut dir = open(root.path(), None, None).expect("a new folder");
        let uuid = dir.identity().node_uuid.clone();
        let member = Member { cluster_id: CLUSTER, epoch: EPOCH, node_id: NodeId(3), founder: false };
        dir.set_member(member, ClusterName::default()).expect("the folder is writable");
        drop(dir);
        let dir = open(root.path(), Some("node-1"), Some(CLUSTER)).expect("the same folder");
        assert_eq!((dir.identity().node_uuid.clone(), dir.identity().member), (uuid, Some(member)));
        assert_eq!(dir.identity().folder_format, 1);
    }

    #[test]
    fn metadata_without_an_identity_is_refused() {
        let root = tempfile::tempdir().expect("a temporary folder");
        let meta = root.path().join("meta").join("rocksdb");
        std::fs::create_dir_all(&meta).expect("the folder is writable");
        std::fs::write(meta.join("CURRENT"), "MANIFEST-000004").expect("the folder is writable");
        let refused = open(root.path(), None, None).err();
        assert!(matches!(refused, Some(IdentityError::IdentityMissing { .. })), "{refused:?}");
        assert!(!root.path().join(IDENTITY_FILE).exists(), "no new identity is created");
    }

    #[test]
    fn member_without_its_metadata_is_refused() {
        let root = tempfile::tempdir().expect("a temporary folder");
        let mut dir = open(root.path(), None, None).expect("a new folder");
        dir.check_metadata().expect("it has not voted yet");
        dir.record_metadata().expect("the folder is writable");
        drop(dir);
        let rocksdb = root.path().join("meta/rocksdb");
        let dir = open(root.path(), None, None).expect("the same folder");
        assert!(matches!(dir.check_metadata(), Err(IdentityError::MetadataMissing { .. })));
        std::fs::create_dir_all(&rocksdb).expect("the folder is writable");
        std::fs::write(rocksdb.join("CURRENT"), b"MANIFEST-1").expect("the folder is writable");
        dir.check_metadata().expect("the metadata exists");
    }

    #[test]
    fn folder_of_another_owner_is_refused_unchanged() {
        let root = tempfile::tempdir().expect("a temporary folder");
        let mut dir = open(root.path(), Some("a"), None).expect("a new folder");
        dir.set_member(
            Member { cluster_id: CLUSTER, epoch: EPOCH, node_id: NodeId(1), founder: true },
            "blue".to_owned().into(),
        )
        .expect("written");
        let refused = dir.check_cluster_name(&"green".to_owned().into());
        assert!(matches!(refused, Err(IdentityError::OtherClusterName { .. })), "{refused:?}");
        assert!(matches!(open(root.path(), None, None), Err(IdentityError::InUse { .. })));
        drop(dir);
        let file = root.path().join(IDENTITY_FILE);
        let before = std::fs::read(&file).expect("the identity");
        assert!(matches!(open(root.path(), Some("b"), None), Err(IdentityError::OtherNode { .. })));
        let other = ClusterId([8; 16]);
        assert!(matches!(open(root.path(), None, Some(other)), Err(IdentityError::OtherCluster { .. })));
        assert_eq!(std::fs::read(&file).expect("the identity"), before);
    }

    #[test]
    fn folder_of_an_earlier_build_is_refused_unchanged() {
        for format in 1..=4 {
            let content = format!(
                r#"{{"format":{format},"node_uuid":"0f3e5a1c9b7d4e2f8a6c0b1d2e3f4a5b","name":"a","member":{{
                "cluster_id":"{CLUSTER}","epoch":null,"node_id":1,"founder":true,"directory_groups":1}},
                "has_voted":true,"start_count":3,"last_members":[]}}"#
            );
            let root = tempfile::tempdir().expect("a temporary folder");
            let file = root.path().join(IDENTITY_FILE);
            std::fs::write(&file, &content).expect("written");
            std::fs::write(root.path().join(LOCK_FILE), "").expect("written");
            let error = DataDir::open(root.path(), None, "a", None).expect_err("an earlier build");
            assert!(matches!(error, IdentityError::EarlierBuild { .. }), "{error}");
            assert!(error.to_string().contains("empty the data directory"), "{error}");
            assert_eq!(std::fs::read_to_string(&file).expect("the identity"), content);
            assert_eq!(std::fs::read_dir(root.path()).expect("the folder").count(), 2);
        }
    }

    #[test]
    fn newer_or_damaged_folder_is_refused() {
        let root = tempfile::tempdir().expect("a temporary folder");
        let file = root.path().join(IDENTITY_FILE);
        std::fs::write(&file, br#"{"folder_format": 9, "unknown": []}"#).expect("written");
        let error = open(root.path(), None, None).expect_err("a newer folder");
        assert!(matches!(error, IdentityError::NewerFormat { found: 9, .. }), "{error}");
        for damaged in [&b"{"[..], b"{}", br#"{"folder_format":1,"node_uuid":"x","name":"a","member":null}"#]
        {
            std::fs::write(&file, damaged).expect("written");
            let error = open(root.path(), None, None).expect_err("a damaged folder");
            assert!(matches!(error, IdentityError::Damaged { .. }), "{error}");
        }
    }
}
