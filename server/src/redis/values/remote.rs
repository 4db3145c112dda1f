//! Access to values on other nodes. Every call ends by its deadline.

use std::time::Instant;

use futures::future::join_all;
use hearth_cluster::{Cluster, Freshness};
use hearth_fabric::{BlockBuf, BlockStatus, Connection, GetItem, TierBits, Transport};
use hearth_proto::{BlockKey, Incarnation, NamespaceId, NodeId, Urgency};
use hearth_server_common::peers::is_serving;
use smallvec::SmallVec;

use crate::peers::{BlockPeer, BlockPeers};

/// Client for the values on other nodes.
pub(super) struct RemoteValues {
    cluster: Cluster,
    peers: BlockPeers,
}

/// A node that holds a value, according to the directory or an announcement.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct ReplicaNode {
    node: NodeId,
    incarnation: Incarnation,
}

/// Error of a removal: a node that may hold the value did not confirm that it is removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct UnconfirmedRemoval;

impl RemoteValues {
    pub(super) fn new(cluster: Cluster) -> Self {
        Self { cluster, peers: BlockPeers::default() }
    }

    /// Reads a value from the first node that returns it.
    pub(super) async fn get(
        &self,
        key: BlockKey,
        replicas: &[ReplicaNode],
        deadline: Instant,
    ) -> Option<BlockBuf> {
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
        for replica in self.replicas(key, deadline).await.unwrap_or_default() {
            let request = async |connection: Connection| connection.contains(vec![key], deadline).await;
            if self.call_node(replica, deadline, request).await.is_ok_and(|tiers| tiers != [TierBits::NONE]) {
                return true;
            }
        }
        false
    }

    /// Removes a value from all other nodes. Returns whether any node held it.
    pub(super) async fn remove(&self, key: BlockKey, deadline: Instant) -> Result<bool, UnconfirmedRemoval> {
        let removals = self.replicas(key, deadline).await.ok_or(UnconfirmedRemoval)?.into_iter().map(
            |replica| async move {
                let removed = self.call_node(replica, deadline, async |connection: Connection| {
                    connection.remove(vec![key], deadline).await
                });
                match removed.await.as_deref() {
                    Ok([BlockStatus::Ok]) => Ok(true),
                    // Blocks of a node that is down cannot be found.
                    Ok([BlockStatus::Miss]) | Err(BlockStatus::Stale) => Ok(false),
                    _ => Err(UnconfirmedRemoval),
                }
            },
        );
        let removed: Vec<bool> = join_all(removals).await.into_iter().collect::<Result<_, _>>()?;
        Ok(removed.contains(&true))
    }

    /// Returns the nodes that hold a value, as far as this node knows, with the fastest tier first.
    /// `None` if this storage node reaches no directory node.
    pub(super) async fn replicas(
        &self,
        key: BlockKey,
        deadline: Instant,
    ) -> Option<SmallVec<[ReplicaNode; 4]>> {
        let answer =
            self.cluster.lookup_fresh(NamespaceId::DEFAULT, &[key], &Freshness::Any, deadline).await.ok()?;
        if answer.applied.is_empty() {
            return None;
        }
        let mut found: SmallVec<[_; 4]> =
            answer.replicas[0].iter().filter(|replica| replica.node != self.cluster.node_id()).collect();
        found.sort_by_key(|replica| (replica.tier, replica.node));
        let mut replicas = SmallVec::new();
        for replica in
            found.iter().map(|replica| ReplicaNode { node: replica.node, incarnation: replica.incarnation })
        {
            if !replicas.contains(&replica) {
                replicas.push(replica);
            }
        }
        Some(replicas)
    }

    /// Calls a node, unless it is paused after a failure.
    async fn call_node<T>(
        &self,
        replica: ReplicaNode,
        deadline: Instant,
        call: impl AsyncFnOnce(Connection) -> Result<T, BlockStatus>,
    ) -> Result<T, BlockStatus> {
        let node = self.cluster.node(replica.node);
        let node = node
            .filter(|node| node.incarnation == replica.incarnation.0 && is_serving(node))
            .ok_or(BlockStatus::Stale)?;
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
