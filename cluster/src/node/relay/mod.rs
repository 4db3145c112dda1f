//! Communication between storage nodes and directory nodes.
//!
//! A storage node is no member of any group. It follows one directory node, which relays the control state, the leaders
//! and the retentions of the node's blocks, and answers its queries. What it sends and receives while idle therefore
//! does not depend on the number of nodes.

mod announce_cache;
mod announcements;
mod follower;
mod hints;
mod lookup_pacer;
mod queries;
mod sender;

use std::collections::BTreeSet;
use std::sync::Weak;
use std::time::Duration;

use hearth_proto::{NodeId, v1};
use parking_lot::{Mutex, MutexGuard};
use rustc_hash::FxHashMap;
use tokio::sync::{Semaphore, mpsc, watch};

pub(crate) use self::announcements::Announcements;
pub(crate) use self::hints::DirectoryHints;
use self::lookup_pacer::LookupPacer;
use super::LocalNode;
use crate::raft::RetentionQueue;

/// Lookups that a storage node has in flight. Further lookups wait on their own node, and not on the directory node.
const LOOKUPS_IN_FLIGHT_MAX: usize = 4;
/// Calls of a storage node that wait for claims. They leave half of the streams of a connection to other calls.
const CLAIM_WATCHES_MAX: usize = 512;
/// Messages with retentions that may wait for the store.
const RETENTION_MESSAGES_MAX: usize = 64;

/// The state of both ends of the relay on this node.
#[derive(Debug)]
pub(crate) struct Relay {
    /// The directory node that this storage node follows, or tries next. `None` after none of them has answered.
    followed: watch::Sender<Option<NodeId>>,
    pub(crate) lookups: Semaphore,
    pacer: Mutex<LookupPacer>,
    pub(crate) claim_watches: Semaphore,
    /// Held during a scan of the directory.
    pub(crate) scan: Semaphore,
    /// Held during the search for the retained blocks of a storage node.
    retention_search: Semaphore,
    retention_sender: mpsc::Sender<Vec<v1::SetRetention>>,
    /// Retentions that this storage node has received for its blocks.
    pub(crate) retentions: tokio::sync::Mutex<mpsc::Receiver<Vec<v1::SetRetention>>>,
    /// The storage nodes that follow this directory node, each with the blocks whose retentions it has not received.
    followers: Mutex<FxHashMap<NodeId, Weak<RetentionQueue>>>,
    /// The directory nodes that other nodes have named in the last round of introductions.
    pub(super) named_members: Mutex<BTreeSet<NodeId>>,
    /// The groups that this node has left, each with a committed entry at which it was no member.
    pub(super) left_groups: Mutex<Vec<v1::GroupIndex>>,
    /// Signals that a group has another leader.
    leaders_changed: watch::Sender<()>,
}

impl Default for Relay {
    fn default() -> Self {
        let (retention_sender, retentions) = mpsc::channel(RETENTION_MESSAGES_MAX);
        Self {
            followed: watch::Sender::new(None),
            lookups: Semaphore::new(LOOKUPS_IN_FLIGHT_MAX),
            pacer: Mutex::default(),
            claim_watches: Semaphore::new(CLAIM_WATCHES_MAX),
            scan: Semaphore::new(1),
            retention_search: Semaphore::new(1),
            retention_sender,
            retentions: tokio::sync::Mutex::new(retentions),
            followers: Mutex::default(),
            named_members: Mutex::default(),
            left_groups: Mutex::default(),
            leaders_changed: watch::Sender::default(),
        }
    }
}

impl Relay {
    pub(crate) fn pacer(&self) -> MutexGuard<'_, LookupPacer> {
        self.pacer.lock()
    }
}

impl LocalNode {
    /// Longest pause between two messages of a directory node to a storage node.
    fn relay_interval(&self) -> Duration {
        Duration::from_millis(self.tuning.election_ms.end / 2)
    }

    /// Silence after which a storage node follows another directory node. It is shorter than an election, so the storage
    /// node learns of a new leader at once even if it has followed the old one.
    fn relay_timeout(&self) -> Duration {
        self.relay_interval() * 5 / 2
    }
}
