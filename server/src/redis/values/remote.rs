//! Access to values on other nodes. Every call ends by its deadline.

use std::time::Instant;

use futures::future::join_all;
use hearth_cluster::Cluster;
use hearth_fabric::{BlockBuf, BlockStatus, Connection, GetItem, TierBits, Transport};
use hearth_proto::{BlockKey, Incarnation, NamespaceId, NodeId, Urgency};
use hearth_server_common::peers::is_serving;
use smallvec::SmallVec;

use crate::peers::AnnouncedBlocks;
use crate::peers::{BlockPeer, BlockPeers};

/// Client for the values on other nodes.
pub(super) struct RemoteValues {
    cluster: Cluster,
    announced: AnnouncedBlocks,
    peers: BlockPeers,
}

/// A node that holds a value, according to the directory or an announcement.
#[derive(Clone, Copy, PartialEq, Eq)]
struct ReplicaNode {
    node: NodeId,
    incarnation: Incarnation,
}

/// Error of a removal: a node that may hold the value did not confirm that it is removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct UnconfirmedRemoval;

impl RemoteValues {
    pub(super) fn new(cluster: Cluster, announced: AnnouncedBlocks) -> Self {
        Self { cluster, announced, peers: BlockPeers::default() }
    }

    /// Whether another node holds a value, according to this node's state. Makes no call.
    pub(super) fn has_replica(&self, key: BlockKey) -> bool {
        !self.replicas(key).is_empty()
    }

    /// Reads a value from the first node that returns it.
    pub(super) async fn get(&self, key: BlockKey, deadline: Instant) -> Option<BlockBuf> {
        let replicas = self.replicas(key);
        for (position, replica) in replicas.iter().enumerate() {
            let deadline = attempt_deadline(deadline, replicas.len() - position);
            let request = async |connection: Connection| {
                // The buffer is allocated when the length of the value is known.
                let item = GetItem { key, buffer: BlockBuf::in_place() };
                let mut answers =
                    connection.get(vec![item], replica.incarnation, Urgency::default(), deadline);
                let answer = answers.next().await.ok_or(BlockStatus::Disconnected)?;
                answer.result.map(|_| answer.buffer)
            };
            if let Ok(buffer) = self.call_node(*replica, deadline, request).await {
                return Some(buffer);
            }
        }
        None
    }

    /// Asks the other nodes whether they hold a value. The directory may still list a value that was removed.
    pub(super) async fn contains(&self, key: BlockKey, deadline: Instant) -> bool {
        for replica in self.replicas(key) {
            let request = async |connection: Connection| connection.contains(vec![key], deadline).await;
            if self.call_node(replica, deadline, request).await.is_ok_and(|tiers| tiers != [TierBits::NONE]) {
                return true;
            }
        }
        false
    }

    /// Removes a value from all other nodes. Returns whether any node held it.
    pub(super) async fn remove(&self, key: BlockKey, deadline: Instant) -> Result<bool, UnconfirmedRemoval> {
        let removals = self.replicas(key).into_iter().map(|replica| async move {
            let removed = self.call_node(replica, deadline, async |connection: Connection| {
                connection.remove(vec![key], deadline).await
            });
            match removed.await.as_deref() {
                Ok([BlockStatus::Ok]) => Ok(true),
                // Blocks of a node that is down cannot be found.
                Ok([BlockStatus::Miss]) | Err(BlockStatus::Stale) => Ok(false),
                _ => Err(UnconfirmedRemoval),
            }
        });
        let removed: Vec<bool> = join_all(removals).await.into_iter().collect::<Result<_, _>>()?;
        Ok(removed.contains(&true))
    }

    /// Returns the nodes that hold a value, as far as this node knows, with the fastest tier first.
    fn replicas(&self, key: BlockKey) -> SmallVec<[ReplicaNode; 4]> {
        let (namespace, own) = (NamespaceId::DEFAULT, self.cluster.node_id());
        let answer = self.cluster.lookup(namespace, &[key]);
        let mut directory_replicas: SmallVec<[_; 4]> =
            answer.replicas[0].iter().filter(|replica| replica.node != own).copied().collect();
        directory_replicas.sort_by_key(|replica| (replica.tier, replica.node));
        let mut replicas = SmallVec::new();
        let from_directory = directory_replicas
            .iter()
            .map(|replica| ReplicaNode { node: replica.node, incarnation: replica.incarnation });
        // The directory may not contain announced blocks yet.
        let from_announcements = self.announced.find(namespace, &[key]).into_iter().flatten();
        let from_announcements = from_announcements
            .map(|replica| ReplicaNode { node: replica.node, incarnation: replica.incarnation });
        for replica in from_directory.chain(from_announcements.filter(|replica| replica.node != own)) {
            if !replicas.contains(&replica) {
                replicas.push(replica);
            }
        }
        replicas
    }

    /// Calls a node, unless it is paused after a failure.
    async fn call_node<T>(
        &self,
        replica: ReplicaNode,
        deadline: Instant,
        call: impl AsyncFnOnce(Connection) -> Result<T, BlockStatus>,
    ) -> Result<T, BlockStatus> {
        let nodes = self.cluster.nodes();
        let is_match = |node: &&hearth_proto::v1::Node| {
            node.node_id == replica.node.0 && node.incarnation == replica.incarnation.0 && is_serving(node)
        };
        let node = nodes.iter().find(is_match).ok_or(BlockStatus::Stale)?;
        let peer = self.peers.get(replica.node, &node.data_address);
        let now = Instant::now();
        if peer.is_paused(now) {
            return Err(BlockStatus::Disconnected);
        }
        let answer = match peer.connect(&self.cluster, deadline).await {
            Some(connection) => call(connection).await,
            None => Err(BlockStatus::Disconnected),
        };
        if let Err(status) = &answer {
            pause_unreachable(&peer, *status);
        }
        answer
    }
}

/// Pauses a node that did not answer, so that other commands do not wait for it.
fn pause_unreachable(peer: &BlockPeer, status: BlockStatus) {
    if matches!(status, BlockStatus::DeadlineExceeded | BlockStatus::Disconnected) {
        peer.pause(Instant::now());
    }
}

/// Returns the deadline of the next attempt if `tries` attempts share the time until `deadline`.
fn attempt_deadline(deadline: Instant, tries: usize) -> Instant {
    let now = Instant::now();
    now + deadline.saturating_duration_since(now) / u32::try_from(tries).unwrap_or(u32::MAX)
}
