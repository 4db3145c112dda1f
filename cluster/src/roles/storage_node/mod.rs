//! The role of a storage node: it has no directory and runs no Raft group.
//!
//! It follows one directory node, which relays the control state, the leaders and the retentions of the node's blocks, and
//! answers its queries. What a storage node sends and receives while idle therefore does not depend on the number of nodes.

mod follower;
mod hints;
mod lookup_pacer;
mod queries;

use std::sync::Arc;

use hearth_proto::{NodeId, v1};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, mpsc, watch};

pub(crate) use self::follower::Follower;
use self::hints::DirectoryHints;
use self::lookup_pacer::LookupPacer;
use crate::membership::Introductions;
use crate::node::{ControlState, LocalGroups, NodeParts, Reads};
use crate::raft::Peers;

/// Lookups that a storage node has in flight. Further lookups wait on their own node, and not on the directory node.
const LOOKUPS_IN_FLIGHT_MAX: usize = 4;
/// Calls of a storage node that wait for claims. They leave half of the streams of a connection to other calls.
const CLAIM_WATCHES_MAX: usize = 512;
/// Messages with retentions that may wait for the store.
const RETENTION_MESSAGES_MAX: usize = 64;

/// A node that asks a directory node for everything about blocks.
#[derive(Debug)]
pub(crate) struct StorageNode {
    control: Arc<ControlState>,
    groups: Arc<LocalGroups>,
    reads: Arc<Reads>,
    peers: Peers,
    /// The directory node that this node follows, or tries next. `None` after none of them has answered.
    followed: watch::Receiver<Option<NodeId>>,
    lookups: Semaphore,
    pacer: Mutex<LookupPacer>,
    claim_watches: Semaphore,
    hints: DirectoryHints,
    /// Retentions that this node has received for its blocks.
    retentions: tokio::sync::Mutex<mpsc::Receiver<Vec<v1::SetRetention>>>,
}

impl StorageNode {
    /// Creates the role, and the follower that the caller has to run for it.
    pub(super) fn new(parts: &NodeParts, introductions: Arc<Introductions>) -> (Self, Follower) {
        let (followed_sender, followed) = watch::channel(None);
        let (retention_sender, retentions) = mpsc::channel(RETENTION_MESSAGES_MAX);
        let node = Self {
            control: parts.control.clone(),
            groups: parts.groups.clone(),
            reads: parts.reads.clone(),
            peers: parts.peers.clone(),
            followed,
            lookups: Semaphore::new(LOOKUPS_IN_FLIGHT_MAX),
            pacer: Mutex::default(),
            claim_watches: Semaphore::new(CLAIM_WATCHES_MAX),
            hints: DirectoryHints::default(),
            retentions: tokio::sync::Mutex::new(retentions),
        };
        (node, Follower::new(parts, introductions, followed_sender, retention_sender))
    }

    /// Whether this node has tried all directory nodes without an answer since.
    pub(crate) fn is_cut_off(&self) -> bool {
        self.followed.borrow().is_none()
    }

    /// Recent answers of the directory, for callers that must not wait.
    pub(crate) fn hints(&self) -> &DirectoryHints {
        &self.hints
    }

    /// Waits for the next retentions of this node's blocks. Returns `None` after the node has shut down.
    ///
    /// # Cancel safety
    /// Dropping the future loses no retention.
    pub(crate) async fn next_retentions(&self) -> Option<Vec<v1::SetRetention>> {
        self.retentions.lock().await.recv().await
    }
}
