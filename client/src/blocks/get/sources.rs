//! Replica selection for each block in a get, and the transfer measurements that drive it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use hearth_fabric::BlockBuf;
use hearth_proto::{Incarnation, NodeId, Tier};

use super::MissReason;
use super::batch::{Batch, PendingBlock};
use crate::blocks::lookup::Replica;
use crate::nodes::{AVOIDED_FACTOR, DataPeer, ReadSource, Topology, best_rate, choose_source};

/// Consecutive checks that a transfer must fail before it is abandoned. One can fail because this process was paused.
const FAILED_CHECKS_MAX: u32 = 2;
/// Payload of a probe. A smaller one would pass a limited link in one burst.
const PROBE_BYTES: usize = 1 << 20;
/// Limit of blocks in a probe. It applies if the blocks are small, or their length is unknown.
const PROBE_BLOCKS_MAX: usize = 64;

/// One batch for each registration of a node.
type BatchesByNode = BTreeMap<(NodeId, Incarnation), Batch>;

/// The blocks of one round, grouped by node.
pub(super) struct RoundPlan {
    pub(super) batches: Vec<Batch>,
    /// Blocks without a reachable replica.
    pub(super) unavailable: Vec<PendingBlock>,
    /// Additional reads from nodes that are not used, whose only purpose is to measure them.
    pub(super) probes: Vec<Batch>,
}

/// The nodes that a round has examined. Each is examined once, because a node admits only one call when its pause expires.
#[derive(Default)]
struct RoundNodes {
    reachable: BTreeMap<NodeId, ReachableNode>,
    /// Nodes that are down or paused.
    unreachable: BTreeSet<NodeId>,
}

struct ReachableNode {
    peer: Arc<DataPeer>,
    /// The blocks in flight include those that the round has assigned to the node so far.
    source: ReadSource,
}

/// The probes that a round has planned so far.
#[derive(Default)]
struct RoundProbes {
    /// Whether this round probes a node. Each node is asked once, because it allows only one probe per interval.
    is_due: BTreeMap<NodeId, bool>,
    batches: BatchesByNode,
}

/// A running transfer from one node. Dropping it subtracts its missing blocks from the node's blocks in flight.
pub(super) struct MeasuredTransfer<'a> {
    peer: &'a DataPeer,
    started_at: Instant,
    /// The bytes that the node had delivered when the transfer started.
    delivered_bytes_before: u64,
    missing_blocks: usize,
    /// Length of a block if the caller's buffers show it, otherwise zero.
    block_bytes: u64,
    /// Number of consecutive checks in which another replica was much faster.
    failed_checks: u32,
}

impl RoundPlan {
    /// Chooses a replica for each `pending` block, records that replica as tried, and groups the blocks by node. The plan
    /// also has the blocks without a usable replica, and the probes that measure nodes which were not chosen.
    ///
    /// `replicas` has the known replicas of each block, by its position in the chain.
    pub(super) fn new(
        topology: &Topology,
        replicas: &BTreeMap<usize, Vec<Replica>>,
        pending: Vec<PendingBlock>,
    ) -> Self {
        let now = Instant::now();
        let rotation = topology.next_rotation();
        let mut nodes = RoundNodes::default();
        let mut probes = RoundProbes::default();
        let mut batches = BatchesByNode::new();
        let mut unavailable = Vec::new();
        for mut block in pending {
            let mut candidates = block.take_candidates(&replicas[&block.index]);
            if candidates.is_empty() {
                // The block keeps the reason of its last failure.
                unavailable.push(block);
                continue;
            }
            for candidate in &candidates {
                nodes.examine(candidate.node, topology, now);
            }
            candidates.retain(|candidate| nodes.reachable.contains_key(&candidate.node));
            if candidates.is_empty() {
                block.reason = MissReason::Unreachable;
                unavailable.push(block);
                continue;
            }

            // Remote storage is neither read nor probed while a faster tier has the block.
            if candidates.iter().any(|candidate| candidate.tier != Tier::Remote) {
                candidates.retain(|candidate| candidate.tier != Tier::Remote);
            }

            // The first of equal sources is chosen, so the rotation spreads gets over them.
            let first = rotation % candidates.len();
            candidates.rotate_left(first);
            let sources: Vec<ReadSource> =
                candidates.iter().map(|candidate| nodes.source(candidate)).collect();
            let chosen = choose_source(&sources).expect("there is a candidate");

            // A node that is never chosen is never measured, so the block may also be read from it as a probe.
            for (position, candidate) in candidates.iter().enumerate() {
                if position != chosen
                    && is_worth_probing(&sources[position], &sources[chosen], best_rate(&sources))
                {
                    let alternatives = nodes.other_peers(&candidates, candidate.node);
                    probes.add(&block, candidate, nodes.peer(candidate.node), alternatives, now);
                }
            }

            let replica = candidates[chosen];
            block.tried.push((replica.node, replica.incarnation));
            let batch = batch_of(&mut batches, &replica, nodes.peer(replica.node));
            batch.push(block, nodes.other_peers(&candidates, replica.node));
            nodes.count_assigned_block(replica.node);
        }
        Self {
            batches: batches.into_values().collect(),
            unavailable,
            probes: probes.batches.into_values().collect(),
        }
    }
}

impl RoundNodes {
    /// Records whether a node is reachable, and its speed and distance, unless this round has examined it before.
    fn examine(&mut self, node: NodeId, topology: &Topology, now: Instant) {
        if self.reachable.contains_key(&node) || self.unreachable.contains(&node) {
            return;
        }
        if let Some(peer) = topology.data_peer(node)
            && peer.admits(now)
        {
            let source =
                ReadSource { speed: peer.speed(), distance: topology.distance(node), is_on_disk: false };
            self.reachable.insert(node, ReachableNode { peer, source });
        } else {
            self.unreachable.insert(node);
        }
    }

    /// Returns what replica selection needs to know about one replica. Its node must have been examined and found reachable.
    fn source(&self, replica: &Replica) -> ReadSource {
        let is_on_disk = replica.tier > Tier::Host;
        ReadSource { is_on_disk, ..self.reachable[&replica.node].source }
    }

    /// Returns the block service of a reachable node.
    fn peer(&self, node: NodeId) -> &Arc<DataPeer> {
        &self.reachable[&node].peer
    }

    /// Returns the block services of the nodes that hold `replicas`, excluding the node `except`. All these nodes must be
    /// reachable.
    fn other_peers(&self, replicas: &[Replica], except: NodeId) -> impl Iterator<Item = &Arc<DataPeer>> {
        let others = replicas.iter().filter(move |replica| replica.node != except);
        others.map(|replica| self.peer(replica.node))
    }

    /// Counts a block as in flight from a node, so that the round spreads its further blocks over the replicas.
    fn count_assigned_block(&mut self, node: NodeId) {
        if let Some(reachable) = self.reachable.get_mut(&node) {
            reachable.source.speed.in_flight_blocks += 1;
        }
    }
}

impl RoundProbes {
    /// Adds a block to the probe that measures the node that holds `replica`. Does nothing if the node needs no measurement
    /// yet, or if its probe is large enough. The probe reads into a separate buffer. `alternatives` are the other nodes with
    /// the block.
    fn add<'a>(
        &mut self,
        block: &PendingBlock,
        replica: &Replica,
        peer: &Arc<DataPeer>,
        alternatives: impl Iterator<Item = &'a Arc<DataPeer>>,
        now: Instant,
    ) {
        let is_due = *self.is_due.entry(peer.node).or_insert_with(|| peer.lock_speed().begin_probe(now));
        if !is_due {
            return;
        }

        let probe = batch_of(&mut self.batches, replica, peer);
        let latest_block_bytes = peer.speed().block_bytes as usize;
        let block_bytes = latest_block_bytes.max(block.known_len());
        let block_count = probe.pending.len();
        if block_count < PROBE_BLOCKS_MAX && block_count * block_bytes < PROBE_BYTES {
            probe.push(PendingBlock::new(block.index, BlockBuf::in_place()), alternatives);
        }
    }
}

/// Whether a source that was not chosen should be measured, because regular gets would never notice that it is faster
/// than the `chosen` one.
///
/// That is the case for a source that is avoided as much slower than `best_rate`, and for a farther source while the
/// chosen one is slow.
fn is_worth_probing(source: &ReadSource, chosen: &ReadSource, best_rate: f64) -> bool {
    if source.speed.is_avoided(best_rate) {
        return true;
    }
    source.distance > chosen.distance && chosen.speed.is_delaying()
}

/// Returns the batch for the node of a replica, and creates it if necessary.
fn batch_of<'a>(batches: &'a mut BatchesByNode, replica: &Replica, peer: &Arc<DataPeer>) -> &'a mut Batch {
    batches
        .entry((replica.node, replica.incarnation))
        .or_insert_with(|| Batch::new(Arc::clone(peer), replica.incarnation))
}

impl<'a> MeasuredTransfer<'a> {
    /// Starts the measurement, and adds the blocks to the node's blocks in flight.
    pub(super) fn begin(peer: &'a DataPeer, blocks: &[PendingBlock]) -> Self {
        let mut speed = peer.lock_speed();
        speed.in_flight_blocks += blocks.len();
        Self {
            peer,
            started_at: Instant::now(),
            delivered_bytes_before: speed.delivered_bytes,
            missing_blocks: blocks.len(),
            block_bytes: blocks.first().map_or(0, PendingBlock::known_len) as u64,
            failed_checks: 0,
        }
    }

    /// Records a block of `len` bytes that has arrived.
    pub(super) fn record_block(&mut self, len: usize) {
        let mut speed = self.peer.lock_speed();
        debug_assert!(speed.in_flight_blocks >= self.missing_blocks, "`begin` has counted the blocks");
        speed.in_flight_blocks -= 1;
        speed.delivered_bytes += len as u64;
        speed.block_bytes = len as u64;
        self.block_bytes = len as u64;
        self.missing_blocks -= 1;
    }

    /// Compares this transfer with the fastest of the `alternatives`, and counts a failed check if that node would have
    /// delivered far more bytes in the same time. A passed check resets the count, which [`Self::is_straggling`]
    /// evaluates.
    pub(super) fn check_progress(&mut self, alternatives: &[Arc<DataPeer>]) {
        let speeds = alternatives.iter().map(|peer| peer.speed());
        let Some(fastest) = speeds.max_by(|one, other| one.rate.total_cmp(&other.rate)) else { return };

        // The next block may be about to arrive, so it counts in favour of this transfer.
        let next_block_bytes = if self.block_bytes > 0 { self.block_bytes } else { fastest.block_bytes };
        let delivered_bytes = self.peer.speed().delivered_bytes - self.delivered_bytes_before;
        let best_case_bytes = (delivered_bytes + next_block_bytes) as f64;
        let alternative_bytes = fastest.rate * self.started_at.elapsed().as_secs_f64();
        if best_case_bytes * AVOIDED_FACTOR < alternative_bytes {
            self.failed_checks += 1;
        } else {
            self.failed_checks = 0;
        }
    }

    /// Whether the transfer has failed enough consecutive checks to be abandoned.
    pub(super) fn is_straggling(&self) -> bool {
        self.failed_checks >= FAILED_CHECKS_MAX
    }

    /// Finishes the measurement, and records the rate in the node's speed. If no bytes have arrived, the rate is recorded
    /// only if the transfer `has_stalled`, because misses do not show that a node is slow.
    pub(super) fn end(self, has_stalled: bool) {
        let mut speed = self.peer.lock_speed();
        let bytes = speed.delivered_bytes - self.delivered_bytes_before;
        if bytes > 0 || has_stalled {
            speed.record(bytes, self.started_at.elapsed(), Instant::now());
        }
    }
}

impl Drop for MeasuredTransfer<'_> {
    fn drop(&mut self) {
        self.peer.lock_speed().in_flight_blocks -= self.missing_blocks;
    }
}
