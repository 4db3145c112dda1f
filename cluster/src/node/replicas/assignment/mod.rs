//! Replica assignment. Pure: the cluster state is an argument.
//!
//! The module decides which nodes should store a block ([`ReplicaAssignment::choose`]), and which replicas are missing, with
//! the one node that creates them ([`ReplicaAssignment::find_shortage`]). It neither reads the directory nor copies blocks
//! nor stores its decisions. A new replica appears in the directory once it exists.

#[cfg(test)]
mod tests;

use hearth_proto::{Fingerprint, NodeId};
use rustc_hash::FxHashMap;
use smallvec::SmallVec;

/// How long a new or returned node takes to reach its full weight, unless the policy defines it. Its free capacity would
/// otherwise attract most new replicas immediately.
const RAMP_MS_DEFAULT: u64 = 300_000;
/// Weight of a node that has just started, as a fraction of its full weight.
const RAMP_WEIGHT_MIN: f64 = 1.0 / 16.0;
/// Number of steps to which a node's free capacity is rounded, so that its weight does not change with every block.
const FREE_STEPS: u64 = 16;
/// The free capacity, in steps, with which a full node is weighted. It is above zero, because a full node can store a
/// block by evicting others.
const FULL_STEP: f64 = 0.25;
/// A node counts as full while its free space is at most its capacity divided by this value, because the gaps between
/// its records may take that space.
const GAPS_DIVISOR: u64 = 64;

/// A node that serves blocks, with the properties that assignment uses.
#[derive(Clone, Debug)]
pub struct CandidateNode {
    /// The node's id in the cluster.
    pub node: NodeId,
    /// Failure domain of the node.
    pub zone: String,
    /// False while the node is drained: it provides blocks but accepts none.
    pub accepts_blocks: bool,
    /// True if the node has a durable tier.
    pub durable: bool,
    /// The node's durable tier capacity, or its memory capacity if it has no durable tier.
    pub capacity_bytes: u64,
    /// The used part of that capacity.
    pub used_bytes: u64,
    /// How long the node has been up, in milliseconds.
    pub up_ms: u64,
}

/// A block's replicas on one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeReplica {
    /// The node that stores the block.
    pub node: NodeId,
    /// Whether the block is in the node's memory.
    pub host: bool,
    /// Whether the block is on the node's NVMe.
    pub nvme: bool,
}

/// Nodes in the order in which they should store a block.
pub type NodeList = SmallVec<[NodeId; 4]>;

/// A block's missing replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaShortage {
    /// The node that creates the missing replicas.
    pub responsible: NodeId,
    /// The nodes whose replicas count towards the required number.
    pub settled: NodeList,
    /// Number of missing replicas, limited by the number of nodes that can store them.
    pub missing: usize,
    /// Whether new replicas must be durable, as the existing one is.
    pub durable: bool,
}

/// The nodes that serve blocks, with their weights.
#[derive(Clone, Debug, Default)]
pub struct ReplicaAssignment {
    nodes: Vec<WeightedNode>,
    /// The position of each node in `nodes`.
    by_id: FxHashMap<NodeId, usize>,
    /// Number of nodes that accept durable replicas, or any replicas if no node is durable.
    accepting_count: usize,
    emptiest: Option<NodeId>,
}

#[derive(Clone, Debug)]
struct WeightedNode {
    node: NodeId,
    /// A number that is equal for the nodes of one zone.
    zone: usize,
    /// Whether the node's replicas remain, because it is not being drained.
    keeps_blocks: bool,
    /// Whether the node may be chosen for new replicas.
    accepts_blocks: bool,
    /// Whether replicas in memory count as durable, because no node has NVMe.
    memory_is_durable: bool,
    weight: f64,
}

/// A node in the race for a block, and the time at which it finishes.
struct RaceEntry<'a> {
    time: f64,
    candidate: &'a WeightedNode,
}

/// The replicas of a block that count towards the required number.
struct SettledReplicas {
    nodes: NodeList,
    /// Whether the block has a durable replica, even if only on a draining node.
    is_durable: bool,
}

impl WeightedNode {
    /// Whether a replica on this node counts as durable: it is on NVMe, or it is in memory and no node with NVMe accepts
    /// blocks.
    fn is_durable(&self, copy: &NodeReplica) -> bool {
        copy.nvme || (self.memory_is_durable && copy.host)
    }
}

impl ReplicaAssignment {
    /// Computes the weight of each node that serves blocks. A new node starts with a small weight and reaches its full weight
    /// after `ramp_ms`; zero means the default.
    pub fn new(storage_nodes: &[CandidateNode], ramp_ms: u64) -> Self {
        let mut zones: Vec<&str> = storage_nodes.iter().map(|candidate| candidate.zone.as_str()).collect();
        zones.sort_unstable();
        zones.dedup();

        // If there are nodes with NVMe, a node with memory only does not count as durable.
        let any_durable = storage_nodes.iter().any(|candidate| candidate.accepts_blocks && candidate.durable);
        let mut nodes = Vec::with_capacity(storage_nodes.len());
        for candidate in storage_nodes {
            let is_durable_enough = candidate.durable || !any_durable;
            nodes.push(WeightedNode {
                node: candidate.node,
                zone: zones.binary_search(&candidate.zone.as_str()).expect("every zone is in the list"),
                keeps_blocks: candidate.accepts_blocks,
                memory_is_durable: !any_durable,
                accepts_blocks: candidate.accepts_blocks && candidate.capacity_bytes > 0 && is_durable_enough,
                weight: weight(candidate, ramp_ms),
            });
        }
        nodes.sort_unstable_by_key(|candidate| candidate.node);
        nodes.dedup_by_key(|candidate| candidate.node);

        let by_id = nodes.iter().enumerate().map(|(index, candidate)| (candidate.node, index)).collect();
        let accepting_count = nodes.iter().filter(|candidate| candidate.accepts_blocks).count();
        let mut assignment = Self { nodes, by_id, accepting_count, emptiest: None };
        assignment.emptiest = assignment.find_emptiest(storage_nodes);
        assignment
    }

    /// Finds the node with the most free bytes among those that accept replicas and are not full, for [`Self::emptiest`].
    fn find_emptiest(&self, storage_nodes: &[CandidateNode]) -> Option<NodeId> {
        let mut emptiest = None;
        let mut most_free_bytes = 0;
        for candidate in storage_nodes {
            let free_bytes = candidate.capacity_bytes.saturating_sub(candidate.used_bytes);
            let is_accepting = self.find(candidate.node).is_some_and(|node| node.accepts_blocks);
            let is_full = free_bytes <= candidate.capacity_bytes / GAPS_DIVISOR;
            if is_accepting && !is_full && free_bytes > most_free_bytes {
                emptiest = Some(candidate.node);
                most_free_bytes = free_bytes;
            }
        }
        emptiest
    }

    /// The node with the most free space among those that accept replicas; `None` if all are full.
    pub fn emptiest(&self) -> Option<NodeId> {
        self.emptiest
    }

    /// Whether a node shares a zone with any node in `others`.
    pub fn shares_zone(&self, node: NodeId, others: &[NodeId]) -> bool {
        let Some(candidate) = self.find(node) else { return false };
        others.iter().filter_map(|other| self.find(*other)).any(|other| other.zone == candidate.zone)
    }

    /// Returns the nodes that should store a block. The list starts with all `current_nodes` that serve and are not being
    /// drained, in their order; a writer passes its local node first. Further nodes follow until the list has `replicas`
    /// nodes, in different zones if possible. Nodes in `avoid` are not added.
    ///
    /// The further nodes are the winners of a race: each node draws a time from a hash of the block and its id, divided
    /// by its weight.
    ///
    /// *Source*: rendezvous hashing (Thaler, Ravishankar 1996), weighted by exponential races. Adding or removing a node
    /// moves only the replicas that this node gains or loses.
    pub fn choose(
        &self,
        fingerprint: &Fingerprint,
        current_nodes: &[NodeId],
        replicas: usize,
        avoid: &[NodeId],
    ) -> NodeList {
        let mut chosen = NodeList::new();
        let mut chosen_zones: SmallVec<[usize; 4]> = SmallVec::new();
        for node in current_nodes {
            let Some(candidate) = self.find(*node) else { continue };
            if candidate.keeps_blocks && !chosen.contains(node) {
                chosen.push(*node);
                chosen_zones.push(candidate.zone);
            }
        }
        if chosen.len() >= replicas {
            return chosen;
        }

        let mut race = Vec::new();
        for candidate in &self.nodes {
            if candidate.accepts_blocks
                && !chosen.contains(&candidate.node)
                && !avoid.contains(&candidate.node)
            {
                race.push(RaceEntry { time: race_time(fingerprint, candidate), candidate });
            }
        }
        // The earliest time wins. The id decides between equal times.
        race.sort_unstable_by(|a, b| a.time.total_cmp(&b.time).then(a.candidate.node.cmp(&b.candidate.node)));

        while chosen.len() < replicas {
            let Some(position) = first_in_least_used_zone(&race, &chosen_zones) else { break };
            let winner = race.remove(position).candidate;
            chosen.push(winner.node);
            chosen_zones.push(winner.zone);
        }
        chosen
    }

    /// Returns a block's missing replicas, up to `replicas`. `None` if none is missing, or if no node can store or provide
    /// one.
    ///
    /// Replicas on drained nodes can be copied but do not count. A block without a durable replica gets no second
    /// replica, but it is copied if only drained nodes have it.
    ///
    /// All nodes compute the same result from the same replicas, so exactly one of them acts, without coordination. While
    /// their directory copies differ, two may act. The second replica is then refused or evicted.
    pub fn find_shortage(
        &self,
        fingerprint: &Fingerprint,
        copies: &[NodeReplica],
        replicas: usize,
    ) -> Option<ReplicaShortage> {
        let SettledReplicas { nodes: mut settled, is_durable } = self.settled(copies);
        settled.sort_unstable();

        let wanted = if is_durable { replicas.max(1) } else { 1 };
        let attainable = wanted.min(self.accepting_count);
        let missing = attainable.saturating_sub(settled.len());
        if missing == 0 {
            return None;
        }

        let responsible = self.responsible_node(fingerprint, copies)?;
        Some(ReplicaShortage { responsible, settled, missing, durable: is_durable })
    }

    /// Chooses the node that creates the missing replicas of a block. A node with a durable replica is preferred, then one
    /// that is not being drained. Among equal nodes a hash decides, which spreads the work.
    fn responsible_node(&self, fingerprint: &Fingerprint, copies: &[NodeReplica]) -> Option<NodeId> {
        let (best, _) = self.live(copies).min_by_key(|(copy, candidate)| {
            let is_volatile = !candidate.is_durable(copy);
            let is_draining = !candidate.keeps_blocks;
            (is_volatile, is_draining, mix(fingerprint, copy.node), copy.node)
        })?;
        Some(best.node)
    }

    /// Whether the block would be lost when the draining nodes are removed, because no other node has an equally
    /// durable replica. It does not matter whether another node could store the block.
    pub fn is_only_on_draining(&self, copies: &[NodeReplica]) -> bool {
        self.settled(copies).nodes.is_empty()
    }

    /// Finds the replicas that count towards the required number: those on nodes that are not being drained. If the block
    /// has a durable replica, only durable ones count.
    fn settled(&self, copies: &[NodeReplica]) -> SettledReplicas {
        let is_durable = self.live(copies).any(|(copy, candidate)| candidate.is_durable(copy));
        let mut nodes = NodeList::new();
        for (copy, candidate) in self.live(copies) {
            let is_durable_enough = !is_durable || candidate.is_durable(copy);
            if candidate.keeps_blocks && is_durable_enough {
                nodes.push(copy.node);
            }
        }
        SettledReplicas { nodes, is_durable }
    }

    /// Pairs each of `copies` with its node, and leaves out the copies on nodes that do not serve.
    fn live<'a>(
        &'a self,
        copies: &'a [NodeReplica],
    ) -> impl Iterator<Item = (&'a NodeReplica, &'a WeightedNode)> {
        copies.iter().filter_map(|copy| self.find(copy.node).map(|candidate| (copy, candidate)))
    }

    /// Whether replicas can be durable, because nodes with NVMe accept blocks.
    pub fn has_durable(&self) -> bool {
        self.nodes.iter().any(|candidate| candidate.accepts_blocks && !candidate.memory_is_durable)
    }

    /// Whether a node keeps its blocks, which it does unless it is being drained.
    pub fn keeps_blocks(&self, node: NodeId) -> bool {
        self.find(node).is_some_and(|candidate| candidate.keeps_blocks)
    }

    fn find(&self, node: NodeId) -> Option<&WeightedNode> {
        self.by_id.get(&node).map(|index| &self.nodes[*index])
    }
}

/// Chooses the next node for a replica, and returns its position in `race`, which is sorted by time. The choice is the
/// earliest node among those whose zones occur least often in `chosen_zones`, which spreads the replicas over the zones.
fn first_in_least_used_zone(race: &[RaceEntry<'_>], chosen_zones: &[usize]) -> Option<usize> {
    (0..race.len()).min_by_key(|position| {
        let zone = race[*position].candidate.zone;
        chosen_zones.iter().filter(|chosen| **chosen == zone).count()
    })
}

/// The weight with which a node attracts new replicas: its free capacity, rounded down to steps so that the weight seldom
/// changes. A node that has been up for less than `ramp_ms` gets a proportional part of that weight. A `ramp_ms` of zero
/// stands for the default.
fn weight(candidate: &CandidateNode, ramp_ms: u64) -> f64 {
    let free_bytes = candidate.capacity_bytes.saturating_sub(candidate.used_bytes);
    let free_steps =
        u128::from(free_bytes) * u128::from(FREE_STEPS) / u128::from(candidate.capacity_bytes.max(1));
    let free_fraction = (free_steps as f64).max(FULL_STEP) / FREE_STEPS as f64;

    let ramp_ms = if ramp_ms == 0 { RAMP_MS_DEFAULT } else { ramp_ms };
    let ramp_fraction = (candidate.up_ms as f64 / ramp_ms as f64).clamp(RAMP_WEIGHT_MIN, 1.0);
    candidate.capacity_bytes as f64 * free_fraction * ramp_fraction
}

/// A node's pseudo-random time for a block. The nodes with the lowest times store the block. The time is exponentially
/// distributed and divided by the node's weight, so that the chance of having the lowest time is proportional to the
/// weight.
fn race_time(fingerprint: &Fingerprint, candidate: &WeightedNode) -> f64 {
    // An `f64` represents 53 bits exactly.
    let random_bits = mix(fingerprint, candidate.node) >> 11;
    // The half keeps the uniform random number above zero, so that its logarithm is finite.
    let uniform = (random_bits as f64 + 0.5) / (1_u64 << 53) as f64;
    let exponential = -uniform.ln();
    exponential / candidate.weight.max(f64::MIN_POSITIVE)
}

/// Hashes a block and a node to 64 pseudo-random bits. Every node computes the same value, so all nodes rank the
/// candidates for a block alike.
fn mix(fingerprint: &Fingerprint, node: NodeId) -> u64 {
    let block = fingerprint.words[0] ^ u64::from(fingerprint.namespace.0).rotate_left(32);
    let mut mixed = block ^ node.0.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    // The last steps of SplitMix64, twice, so that neighbouring ids differ in all bits.
    for _ in 0..2 {
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^= mixed >> 31;
    }
    mixed
}
