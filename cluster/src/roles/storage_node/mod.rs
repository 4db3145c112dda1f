//! The storage node role: the node has no directory and runs no Raft group.
//!
//! A storage node follows one directory node, which relays the control state and the leaders, and serves its queries. An idle
//! storage node's traffic therefore does not depend on the cluster size.

mod follower;
mod hints;
mod lookup_pacer;
mod queries;

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::time::Duration;

use hearth_proto::{NodeId, planted_bug};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};

pub(crate) use self::follower::Follower;
use self::hints::DirectoryHints;
pub(crate) use self::hints::HintRequests;
use self::lookup_pacer::LookupPacer;
use crate::membership::Introductions;
use crate::node::{ControlState, Leaders, Links, LocalGroups, NodeParts, Reads};
use crate::raft::{MemberContact, Peers};

/// A storage node may have one lookup in flight for each processor, and at least this many. Further lookups wait on the local
/// node, not on the directory node.
const LOOKUPS_IN_FLIGHT_MIN: usize = 4;
/// Maximum number of calls on a storage node that wait for claims. The limit leaves half of a connection's streams for other
/// calls.
const CLAIM_WATCHES_MAX: usize = 512;

/// A node that asks a directory node for everything about blocks.
#[derive(Debug)]
pub(crate) struct StorageNode {
    control: Arc<ControlState>,
    groups: Arc<LocalGroups>,
    leaders: Arc<Leaders>,
    links: Arc<Links>,
    reads: Arc<Reads>,
    peers: Peers,
    /// The directory node that this node follows, or tries next. `None` after none of them has responded.
    followed: watch::Receiver<Option<NodeId>>,
    relay_timeout: Duration,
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
            leaders: parts.leaders.clone(),
            links: parts.links.clone(),
            reads: parts.reads.clone(),
            peers: parts.peers.clone(),
            followed,
            relay_timeout: parts.tuning.relay_timeout(),
            lookups: Semaphore::new(parts.config.cpu_count.max(LOOKUPS_IN_FLIGHT_MIN)),
            pacer: Mutex::default(),
            claim_watches: Semaphore::new(CLAIM_WATCHES_MAX),
            hints: DirectoryHints::default(),
        };
        (node, Follower::new(parts, introductions, followed_sender))
    }

    /// Whether this node follows no directory node: it knows none yet, or has tried all of them without a response.
    pub(crate) fn is_cut_off(&self) -> bool {
        self.followed.borrow().is_none()
    }

    /// The directory node that this node follows, or tries next.
    #[cfg(feature = "sim")]
    pub(crate) fn followed(&self) -> Option<NodeId> {
        *self.followed.borrow()
    }

    /// Recent directory responses, for callers that must not wait.
    pub(crate) fn hints(&self) -> &DirectoryHints {
        &self.hints
    }
}

/// Returns the directory node that a storage node prefers among those that are not `skipped`. Nodes that are up and
/// usable come first. Rendezvous hashing spreads the storage nodes evenly, also those of a directory node that has
/// failed.
fn preferred_directory_node(
    control: &ControlState,
    leaders: &Leaders,
    links: &Links,
    peers: &Peers,
    skipped: &[NodeId],
) -> Option<MemberContact> {
    let others = leaders.other_directory_nodes().into_iter().filter(|node| !skipped.contains(node));
    let members = peers.addresses(others);
    let own_id = control.node_id();
    let hasher = BuildHasherDefault::<DefaultHasher>::new();

    let preferred = members.into_iter().max_by_key(|member| {
        let node = NodeId(member.node_id);
        let is_usable = !links.should_avoid(node);
        planted_bug!(UnusableNodeFollowed => let is_usable = true);
        let is_up = control.read().serving_incarnation(node).is_some();
        let rendezvous_hash = hasher.hash_one((own_id.0, member.node_id));
        (is_up, is_usable, rendezvous_hash)
    })?;
    Some(MemberContact { node: NodeId(preferred.node_id), address: preferred.control_address })
}
