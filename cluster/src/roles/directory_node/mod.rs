//! The directory node role: serves local and storage node queries from the local directory copy.

mod announce_cache;
mod claims;
mod lookup;
mod queries;
mod relay;
mod totals;

use std::sync::Arc;
use std::time::Instant;

use hearth_proto::{BlockId, Fingerprint};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use self::announce_cache::AnnounceCache;
pub(crate) use self::announce_cache::AnnouncedReplica;
use self::relay::RelaySender;
use crate::node::{ControlState, GroupSet, NodeParts, Proposer, Reads};

/// A node that runs the directory groups. The object exists only as long as they run.
#[derive(Debug)]
pub(crate) struct DirectoryNode {
    set: Arc<GroupSet>,
    control: Arc<ControlState>,
    reads: Arc<Reads>,
    proposer: Arc<Proposer>,
    /// The blocks that nodes have announced, and that the directory may not list yet.
    announced: Mutex<AnnounceCache>,
    /// Held during a scan of the directory.
    scan: Arc<Semaphore>,
    relay: Arc<RelaySender>,
}

impl DirectoryNode {
    pub(super) fn new(parts: &NodeParts, set: Arc<GroupSet>) -> Self {
        Self {
            relay: Arc::new(RelaySender::new(parts, set.clone())),
            set,
            control: parts.control.clone(),
            reads: parts.reads.clone(),
            proposer: parts.proposer.clone(),
            announced: Mutex::default(),
            scan: Arc::new(Semaphore::new(1)),
        }
    }

    /// The directory groups.
    pub(crate) fn groups(&self) -> &GroupSet {
        &self.set
    }

    /// The streams to the storage nodes that follow this node.
    pub(crate) fn relay(&self) -> &Arc<RelaySender> {
        &self.relay
    }

    /// Whether this node is a member of all groups. While it joins or leaves them, it has only part of the directory.
    pub(crate) fn is_whole(&self) -> bool {
        self.set.is_whole(&self.control)
    }

    /// Makes blocks visible to lookups for some seconds, until their report is committed.
    pub(crate) fn record_announcement(
        &self,
        replica: AnnouncedReplica,
        blocks: impl Iterator<Item = BlockId>,
    ) {
        // Lookups wait for the lock, so the fingerprints are computed before it is taken.
        let fingerprints: Vec<Fingerprint> = blocks.map(|id| Fingerprint::of(&id)).collect();
        self.announced.lock().insert(Instant::now(), replica, fingerprints.into_iter());
    }
}
