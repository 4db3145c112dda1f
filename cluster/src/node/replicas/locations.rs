//! The lookup query and result types, which both roles share.

use std::collections::BTreeMap;
use std::ops::Index;
use std::time::Duration;

use hearth_proto::{
    BlockId, BlockKey, Fingerprint, GroupId, Incarnation, LogIndex, NamespaceId, NodeId, Tier, v1,
};

use super::assignment::NodeReplica;
use crate::node::Freshness;

/// A replica that a lookup found. The reader must verify the incarnation and the bytes, because the information may be
/// outdated (INV-FENCE).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaLocation {
    /// The node that reported the replica.
    pub node: NodeId,
    /// The incarnation with which it reported the replica.
    pub incarnation: Incarnation,
    /// The tier on that node.
    pub tier: Tier,
}

impl ReplicaLocation {
    /// Returns `None` if only a newer build knows the tier.
    pub(crate) fn from_wire(replica: &v1::Replica) -> Option<Self> {
        let tier_number = u8::try_from(replica.tier).ok()?;
        let tier = Tier::from_wire(tier_number)?;
        Some(Self { node: NodeId(replica.node_id), incarnation: Incarnation(replica.incarnation), tier })
    }

    pub(crate) fn to_wire(self) -> v1::Replica {
        v1::Replica {
            node_id: self.node.0,
            incarnation: self.incarnation.0,
            tier: i32::from(self.tier as u8),
        }
    }
}

/// A replica on a node that is down, as the node last reported it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OfflineReplica {
    /// The node that is down.
    pub node: NodeId,
    /// The fastest tier on which the node had the block.
    pub tier: Tier,
    /// When the node was declared down, in milliseconds since 1970 by the leader's clock.
    pub since_ms: u64,
}

/// The replicas for each block in a chain, in chain order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ChainReplicas {
    /// The replicas of all blocks, one block after the other.
    locations: Vec<ReplicaLocation>,
    /// For each block, the end of its replicas in `locations`.
    ends: Vec<u32>,
}

impl ChainReplicas {
    pub(crate) fn with_capacity(blocks: usize) -> Self {
        Self { locations: Vec::with_capacity(blocks), ends: Vec::with_capacity(blocks) }
    }

    /// A chain of `blocks` blocks without replicas.
    pub(crate) fn none(blocks: usize) -> Self {
        Self { locations: Vec::new(), ends: vec![0; blocks] }
    }

    /// Number of blocks in the chain.
    pub fn len(&self) -> usize {
        self.ends.len()
    }

    /// Whether the chain has no block.
    pub fn is_empty(&self) -> bool {
        self.ends.is_empty()
    }

    /// Each block's replicas. A block that is not stored has none.
    pub fn iter(&self) -> impl Iterator<Item = &[ReplicaLocation]> {
        let starts = std::iter::once(&0).chain(&self.ends);
        starts.zip(&self.ends).map(|(start, end)| &self.locations[*start as usize..*end as usize])
    }

    /// Sets the tier to remote storage for replicas on the nodes for which `is_cold` is true. The directory itself records
    /// only the tiers in each node's store.
    pub fn mark_remote(&mut self, is_cold: impl Fn(NodeId) -> bool) {
        let mut answers = BTreeMap::new();
        for replica in &mut self.locations {
            if *answers.entry(replica.node).or_insert_with(|| is_cold(replica.node)) {
                replica.tier = Tier::Remote;
            }
        }
    }

    /// Appends a block with these replicas.
    pub(crate) fn push(&mut self, replicas: impl Iterator<Item = ReplicaLocation>) {
        self.locations.extend(replicas);
        self.ends.push(self.locations.len() as u32);
    }

    /// Adds a replica to the open block, which is the block at position [`Self::len`]. That block becomes a part of the
    /// chain when [`Self::close_until`] completes it.
    #[inline]
    pub(crate) fn add_to_open_block(&mut self, replica: ReplicaLocation) {
        self.locations.push(replica);
    }

    /// Completes the open block, and appends blocks without replicas, until the chain has `blocks` blocks. Does nothing if
    /// the chain is that long already.
    #[inline]
    pub(crate) fn close_until(&mut self, blocks: usize) {
        while self.ends.len() < blocks {
            self.ends.push(self.locations.len() as u32);
        }
    }
}

impl Index<usize> for ChainReplicas {
    type Output = [ReplicaLocation];

    fn index(&self, position: usize) -> &[ReplicaLocation] {
        let start = if position == 0 { 0 } else { self.ends[position - 1] };
        let end = self.ends[position];
        &self.locations[start as usize..end as usize]
    }
}

/// A lookup result, with the state that it reflects.
#[derive(Clone, Debug)]
pub struct LookupResult {
    /// The replicas of each key.
    pub replicas: ChainReplicas,
    /// The last log index that the result reflects, for each directory group that was searched.
    pub applied: Vec<(GroupId, LogIndex)>,
    /// Upper bound on the result's age: the result reflects everything that was committed that long ago, in the groups that
    /// were searched. `None` if one of these groups has had no contact with a leader since this node started.
    pub staleness: Option<Duration>,
    /// Whether the first block without a valid replica is stored on a node that is down.
    pub is_miss_offline: bool,
}

impl LookupResult {
    /// Whether no directory node responded, so that a block without a replica may still be stored.
    pub fn is_unanswered(&self) -> bool {
        self.applied.is_empty() && !self.replicas.is_empty()
    }

    /// The result without a directory: no replicas, and an unknown age.
    pub(crate) fn unknown(blocks: usize) -> Self {
        Self {
            replicas: ChainReplicas::none(blocks),
            applied: Vec::new(),
            staleness: None,
            is_miss_offline: false,
        }
    }
}

/// What a lookup asks for.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReplicaQuery<'a> {
    pub(crate) fingerprints: &'a [Fingerprint],
    pub(crate) freshness: &'a Freshness,
    /// If set, the result also includes announced blocks, except those that the given node, the caller, has announced
    /// itself.
    pub(crate) announced_except: Option<NodeId>,
}

pub(crate) fn fingerprints_of(namespace: NamespaceId, keys: &[BlockKey]) -> Vec<Fingerprint> {
    keys.iter().map(|key| Fingerprint::of(&BlockId { namespace, key: *key })).collect()
}

/// Merges one block's replicas into one entry per node. Each node's replicas must be adjacent.
pub(crate) fn copies_by_node(replicas: &[ReplicaLocation]) -> Vec<NodeReplica> {
    let mut copies = Vec::new();
    for on_node in replicas.chunk_by(|a, b| a.node == b.node) {
        copies.push(NodeReplica {
            node: on_node[0].node,
            host: on_node.iter().any(|replica| replica.tier == Tier::Host),
            nvme: on_node.iter().any(|replica| replica.tier == Tier::Nvme),
        });
    }
    copies
}
