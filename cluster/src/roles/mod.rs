//! The two node roles, and the one interface through which the other modules use the directory.
//!
//! A [`DirectoryNode`] serves queries from its own copy. A [`StorageNode`] asks a directory node. The leaders decide which
//! role a node has, and may change it at any time, so callers get the current [`Role`] from [`Roles`] for each operation. A
//! directory node that leads a group also performs the duties in [`leader`].

mod directory_node;
pub(crate) mod leader;
mod storage_node;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::FutureExt;
use hearth_proto::v1::outcome::Kind;
use hearth_proto::{BlockId, BlockKey, GroupId, LogIndex, NamespaceId, NodeId, RemoteDurability, v1};
use rustc_hash::FxHashMap;
use tokio::sync::watch;

pub(crate) use self::directory_node::{AnnouncedReplica, DirectoryNode};
pub(crate) use self::storage_node::{Follower, HintRequests, StorageNode};
use crate::error::{CommandError, ReadError, StartError};
use crate::membership::Introductions;
use crate::node::replicas::{LookupResult, ReplicaQuery, ReplicaTotals, fingerprints_of};
use crate::node::{NodeParts, restart_on_change};

/// Interval at which the role is updated without a control state change, and a failed update is repeated. The cause of a
/// failure, such as a full disk, may clear without any notification (INV-RECOVER).
const UPDATE_INTERVAL: Duration = Duration::from_secs(1);
/// Stands in a message for a copy whose age is unknown.
const UNKNOWN_STALENESS_MS: u64 = u64::MAX;

/// The role of this node at one moment.
pub(crate) enum Role<'a> {
    Directory(Arc<DirectoryNode>),
    Storage(&'a StorageNode),
}

/// The outcome of a claim, with its position in the log.
pub(crate) struct ClaimOutcome {
    pub(crate) group: GroupId,
    pub(crate) log_index: LogIndex,
    pub(crate) kind: Kind,
}

/// Changes the role of this node when the leaders add it to the groups or remove it.
#[derive(Debug)]
pub(crate) struct Roles {
    /// The parts from which a directory node is constructed at each promotion.
    parts: Arc<NodeParts>,
    storage_node: StorageNode,
    /// `None` unless the directory groups run on this node.
    directory_node: watch::Sender<Option<Arc<DirectoryNode>>>,
    /// Held during an update, so that the directory node belongs to the groups that run.
    updating: tokio::sync::Mutex<()>,
}

impl Role<'_> {
    /// Finds the valid replicas of blocks, which all have one namespace.
    pub(crate) async fn find_replicas(
        &self,
        query: ReplicaQuery<'_>,
        deadline: Instant,
    ) -> Result<LookupResult, ReadError> {
        match self {
            Self::Directory(node) => node.find_replicas(query, deadline).await,
            // Boxed, so that the large future does not slow down the lookups of a directory node.
            Self::Storage(node) => node.find_replicas(query, deadline).boxed().await,
        }
    }

    /// The payload length and the offline replicas of each block.
    pub(crate) async fn block_details(
        &self,
        namespace: NamespaceId,
        keys: &[BlockKey],
        deadline: Instant,
    ) -> Result<Vec<v1::BlockDetails>, ReadError> {
        match self {
            Self::Directory(node) => Ok(node.block_details(&fingerprints_of(namespace, keys))),
            Self::Storage(node) => node.block_details(namespace, keys, deadline).await,
        }
    }

    /// Commits a claim on the block with `key`.
    pub(crate) async fn claim(
        &self,
        key: BlockKey,
        claim: v1::ClaimPrefill,
        deadline: Instant,
    ) -> Result<ClaimOutcome, CommandError> {
        match self {
            Self::Directory(node) => Ok(node.claim(key, claim, deadline).await?),
            Self::Storage(node) => Ok(node.claim(claim, deadline).await?),
        }
    }

    /// Waits until a block is stored or its claim has ended. Returns `BlockPresent`, `ClaimEnded`, or at the deadline
    /// `ClaimHeld`.
    pub(crate) async fn watch_claim(
        &self,
        id: BlockId,
        deadline: Instant,
        is_stored_here: impl Fn() -> bool,
    ) -> Result<Kind, CommandError> {
        match self {
            Self::Directory(node) => node.watch_claim(id, deadline, is_stored_here).await,
            Self::Storage(node) => node.watch_claim(id, deadline).await,
        }
    }

    /// Returns the payload bytes on each node's most durable tier. The call never waits: a storage node returns the
    /// directory's last response, and requests a new one if that is old.
    pub(crate) fn used_bytes(&self) -> FxHashMap<NodeId, u64> {
        match self {
            Self::Directory(node) => node.used_bytes(),
            Self::Storage(node) => node.hints().used_bytes(),
        }
    }

    /// Whether another node has a replica of the block that is at least as durable as this node's. The call never waits: a
    /// storage node queues a request to the directory, and returns `Pending` until the response has arrived.
    pub(crate) fn remote_durability(&self, id: &BlockId) -> RemoteDurability {
        match self {
            Self::Directory(node) => node.remote_durability(id),
            Self::Storage(node) => node.hints().remote_durability(id),
        }
    }

    /// Scans the directory for missing replicas, and for blocks that only draining nodes have.
    pub(crate) async fn replica_totals(&self, deadline: Instant) -> Result<ReplicaTotals, ReadError> {
        match self {
            Self::Directory(node) => node.replica_totals().await,
            Self::Storage(node) => node.replica_totals(deadline).await,
        }
    }
}

impl Roles {
    /// Creates the roles of a node, which acts as a storage node until its directory groups run. The caller must run the
    /// returned follower, through which a storage node receives the control state.
    pub(crate) fn new(parts: Arc<NodeParts>, introductions: Arc<Introductions>) -> (Self, Follower) {
        let (storage_node, follower) = StorageNode::new(&parts, introductions);
        let roles = Self {
            parts,
            storage_node,
            directory_node: watch::Sender::default(),
            updating: tokio::sync::Mutex::default(),
        };
        (roles, follower)
    }

    /// The current role. A node that joins or leaves the groups acts as a storage node.
    pub(crate) fn current(&self) -> Role<'_> {
        match self.directory_node() {
            Some(node) if node.is_whole() => Role::Directory(node),
            _ => Role::Storage(&self.storage_node),
        }
    }

    /// Returns the directory node if the directory groups run here. Unlike [`Self::current`], this also returns it while
    /// the node joins or leaves the groups and has only a part of the directory.
    pub(crate) fn directory_node(&self) -> Option<Arc<DirectoryNode>> {
        self.directory_node.borrow().clone()
    }

    /// Returns the state for the role of a storage node, which exists whatever the current role is.
    pub(crate) fn storage_node(&self) -> &StorageNode {
        &self.storage_node
    }

    /// Whether this is a storage node that reaches no directory node.
    pub(crate) fn is_cut_off(&self) -> bool {
        self.storage_node.is_cut_off() && self.parts.control.is_storage_node()
    }

    /// Starts `work` each time the directory groups start on this node, and drops its future when they stop. Never
    /// returns.
    pub(crate) async fn while_directory_runs<F: Future<Output = ()>>(
        &self,
        work: impl Fn(Arc<DirectoryNode>) -> F,
    ) -> Infallible {
        let work = &work;
        restart_on_change(self.directory_node.subscribe(), move |node| async move {
            if let Some(node) = node {
                work(node).await;
            }
        })
        .await
    }

    /// Starts the control group, and the directory groups if their number is known.
    ///
    /// # Errors
    /// [`StartError`] if a log cannot be read. The call may be repeated.
    pub(crate) async fn start_groups(&self) -> Result<(), StartError> {
        self.parts.groups.start_control().await?;
        self.update().await
    }

    /// Starts and stops this node's groups, and changes its role, as the leaders decide. The groups start when the first
    /// message from a leader arrives, and are checked after each control state change. A failed update is repeated until it
    /// succeeds. Never returns.
    pub(crate) async fn keep_updated(&self) {
        let mut control_changed = self.parts.control.subscribe();
        loop {
            let mut updated = tokio::select! {
                biased;
                () = self.parts.groups.needed() => self.start_groups().await,
                _ = tokio::time::timeout(UPDATE_INTERVAL, control_changed.changed()) => self.update().await,
            };
            self.parts.groups.record_update(&updated);

            while let Err(error) = &updated {
                tracing::warn!(error = error as &dyn std::error::Error, "cannot update the Raft groups yet");
                tokio::time::sleep(UPDATE_INTERVAL).await;
                updated = self.start_groups().await;
                self.parts.groups.record_update(&updated);
            }
        }
    }

    /// Starts or stops the directory groups as the control state requires, and changes the role to match.
    async fn update(&self) -> Result<(), StartError> {
        let _updating = self.updating.lock().await;
        let result = self.parts.groups.update().await;

        // The role follows the groups that run now, even if the update has failed.
        let has_directory_node = self.directory_node().is_some();
        match self.parts.groups.directory() {
            Some(set) if !has_directory_node => {
                let node = DirectoryNode::new(&self.parts, set);
                self.directory_node.send_replace(Some(Arc::new(node)));
            }
            None if has_directory_node => {
                self.directory_node.send_replace(None);
            }
            Some(_) | None => {}
        }
        result
    }
}

/// Encodes the age of a copy in milliseconds, for a message to a storage node. `None` stands for an unknown age.
fn staleness_to_wire(staleness: Option<Duration>) -> u64 {
    match staleness {
        Some(age) => age.as_millis() as u64,
        None => UNKNOWN_STALENESS_MS,
    }
}

/// Decodes the result of [`staleness_to_wire`].
fn staleness_from_wire(staleness_ms: u64) -> Option<Duration> {
    match staleness_ms {
        UNKNOWN_STALENESS_MS => None,
        age_ms => Some(Duration::from_millis(age_ms)),
    }
}
