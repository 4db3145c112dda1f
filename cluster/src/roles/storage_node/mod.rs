//! The role of a storage node: it has no directory and runs no Raft group.
//!
//! It follows one directory node, which relays the control state and the leaders, and answers its queries.
//! What a storage node sends and receives while idle therefore does not depend on the number of nodes.

mod follower;
mod hints;
mod lookup_pacer;
mod queries;

use std::sync::Arc;

use hearth_proto::NodeId;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};

pub(crate) use self::follower::Follower;
use self::hints::DirectoryHints;
pub(crate) use self::hints::HintRequests;
use self::lookup_pacer::LookupPacer;
use crate::membership::Introductions;
use crate::node::{ControlState, LocalGroups, NodeParts, Reads};
use crate::raft::Peers;

/// A storage node may have one lookup in flight for each processor, and at least this many. Further lookups wait on their
/// own node, and not on the directory node.
const LOOKUPS_IN_FLIGHT_MIN: usize = 4;
/// Calls of a storage node that wait for claims. They leave half of the streams of a connection to other calls.
const CLAIM_WATCHES_MAX: usize = 512;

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
}

impl StorageNode {
    /// Creates the role, and the follower that the caller has to run for it.
    pub(super) fn new(parts: &NodeParts, introductions: Arc<Introductions>) -> (Self, Follower) {
        let (followed_sender, followed) = watch::channel(None);
        let node = Self {
            control: parts.control.clone(),
            groups: parts.groups.clone(),
            reads: parts.reads.clone(),
            peers: parts.peers.clone(),
            followed,
            lookups: Semaphore::new(parts.config.cpu_count.max(LOOKUPS_IN_FLIGHT_MIN)),
            pacer: Mutex::default(),
            claim_watches: Semaphore::new(CLAIM_WATCHES_MAX),
            hints: DirectoryHints::default(),
        };
        (node, Follower::new(parts, introductions, followed_sender))
    }

    /// Whether this node follows no directory node: it knows none yet, or has tried all of them without an answer.
    pub(crate) fn is_cut_off(&self) -> bool {
        self.followed.borrow().is_none()
    }

    /// Recent answers of the directory, for callers that must not wait.
    pub(crate) fn hints(&self) -> &DirectoryHints {
        &self.hints
    }
}
