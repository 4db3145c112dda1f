//! The choice of the node for each block of a get, and the measurement of the transfers on which that choice depends.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hearth_fabric::BlockBuf;
use hearth_proto::limits::BLOCK_BYTES_MAX;
use hearth_proto::{BlockKey, Incarnation, NodeId, Tier, Urgency};
use tokio::sync::mpsc::unbounded_channel;

use super::batch::{Batch, PendingBlock};
use super::{MissReason, RoundOptions};
use crate::blocks::lookup::Replica;
use crate::nodes::{AVOIDED_FACTOR, DataPeer, ReadSource, best_rate, choose_source};
use crate::rpc::ClientState;

/// Interval at which a transfer is compared with the rates of other replicas.
pub(super) const PROGRESS_INTERVAL: Duration = Duration::from_millis(50);
/// Time limit for connecting to a node while another one has the blocks too.
pub(super) const CONNECT_TIMEOUT_WITH_ALTERNATIVES: Duration = Duration::from_millis(250);
/// Consecutive checks that a transfer must fail before it is abandoned. One can fail because this process was paused.
const FAILED_CHECKS_MAX: u32 = 2;
/// Payload of a probe. A smaller one would pass a limited link in one burst.
const PROBE_BYTES: usize = 1 << 20;
const PROBE_BLOCKS_MAX: usize = 64;
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// The nodes that a round has examined, with the blocks that it has assigned to each; `None` for unreachable ones.
type RoundSources = BTreeMap<NodeId, Option<(Arc<DataPeer>, ReadSource)>>;

/// The blocks of one round, grouped by node.
#[derive(Default)]
pub(super) struct RoundPlan {
    pub(super) batches: Vec<Batch>,
    /// Blocks without a reachable replica.
    pub(super) unavailable: Vec<PendingBlock>,
    /// Additional reads from nodes that are not used, whose only purpose is to measure them.
    pub(super) probes: Vec<Batch>,
}

/// A running transfer from one node. Dropping it returns its blocks to the node's count.
pub(super) struct MeasuredTransfer<'a> {
    peer: &'a DataPeer,
    started_at: Instant,
    delivered_before: u64,
    missing_blocks: usize,
    /// Length of a block if the caller's buffers show it, otherwise zero.
    block_bytes: u64,
    failed_checks: u32,
}

impl ClientState {
    /// Groups blocks by the node to ask next.
    pub(super) fn plan_round(
        &self,
        replicas: &BTreeMap<usize, Vec<Replica>>,
        pending: Vec<PendingBlock>,
    ) -> RoundPlan {
        let (now, mut known, mut plan) = (Instant::now(), RoundSources::new(), RoundPlan::default());
        let (mut batches, mut probes) = (BTreeMap::new(), BTreeMap::new());
        let mut is_probed: BTreeMap<NodeId, bool> = BTreeMap::new();
        let rotation = self.topology.next_rotation();
        for mut block in pending {
            let mut candidates = block.take_candidates(&replicas[&block.index]);
            let has_candidates = !candidates.is_empty();
            candidates.retain(|replica| {
                known.entry(replica.node).or_insert_with(|| self.read_source(replica.node, now)).is_some()
            });
            let first = rotation % candidates.len().max(1);
            candidates.rotate_left(first);
            let state_of =
                |replica: &Replica| known[&replica.node].as_ref().expect("unreachable nodes were removed");
            let source_of =
                |replica| ReadSource { is_on_disk: Replica::is_on_disk(replica), ..state_of(replica).1 };
            let sources: Vec<ReadSource> = candidates.iter().map(source_of).collect();
            let Some(chosen) = choose_source(&sources) else {
                block.reason = if has_candidates { MissReason::Unreachable } else { block.reason };
                plan.unavailable.push(block);
                continue;
            };
            let peers: Vec<&Arc<DataPeer>> = candidates.iter().map(|replica| &state_of(replica).0).collect();
            let others = |at: usize| {
                peers.iter().enumerate().filter(move |(other, _)| *other != at).map(|(_, peer)| *peer)
            };
            for (at, source) in sources.iter().enumerate().filter(|(at, _)| *at != chosen) {
                let is_farther =
                    source.distance > sources[chosen].distance && sources[chosen].speed.is_delaying();
                if (source.speed.is_avoided(best_rate(&sources)) || is_farther)
                    && *is_probed.entry(peers[at].node).or_insert_with(|| peers[at].speed().begin_probe(now))
                {
                    add_probe(batch_of(&mut probes, &candidates[at], peers[at]), &block, others(at));
                }
            }
            let replica = candidates[chosen];
            block.tried.push((replica.node, replica.incarnation));
            batch_of(&mut batches, &replica, peers[chosen]).push(block, others(chosen));
            if let Some(Some((_, source))) = known.get_mut(&replica.node) {
                source.speed.in_flight_blocks += 1;
            }
        }
        RoundPlan { batches: batches.into_values().collect(), probes: probes.into_values().collect(), ..plan }
    }

    fn read_source(&self, node: NodeId, now: Instant) -> Option<(Arc<DataPeer>, ReadSource)> {
        let peer = self.topology.data_peer(node).filter(|peer| peer.admits(now))?;
        let source =
            ReadSource { speed: *peer.speed(), distance: self.topology.distance(node), is_on_disk: false };
        Some((peer, source))
    }

    /// Reads blocks in the background and discards them. No call waits for this, and it ends by a deadline.
    pub(super) fn spawn_probe(self: &Arc<Self>, keys: &[BlockKey], probe: Batch) {
        let (state, keys) = (Arc::clone(self), keys.to_vec());
        let round = RoundOptions {
            urgency: Urgency::Normal,
            until: Instant::now() + PROBE_TIMEOUT,
            is_last: false,
            trace: None,
        };
        tokio::spawn(async move {
            let (results, _hits) = unbounded_channel();
            state.fetch_portion(&keys, probe, round, &results).await;
        });
    }
}

fn batch_of<'a>(
    batches: &'a mut BTreeMap<(NodeId, Incarnation), Batch>,
    replica: &Replica,
    peer: &Arc<DataPeer>,
) -> &'a mut Batch {
    batches
        .entry((replica.node, replica.incarnation))
        .or_insert_with(|| Batch::new(Arc::clone(peer), replica.incarnation))
}

/// Adds a block to a probe that is still too small.
fn add_probe<'a>(
    probe: &mut Batch,
    block: &PendingBlock,
    alternatives: impl Iterator<Item = &'a Arc<DataPeer>>,
) {
    let block_bytes = (probe.peer.speed().block_bytes as usize).max(known_len(block));
    if probe.pending.len() < PROBE_BLOCKS_MAX
        && probe.pending.len() * block_bytes.max(PROBE_BYTES / PROBE_BLOCKS_MAX) < PROBE_BYTES
    {
        probe.push(PendingBlock::new(block.index, BlockBuf::in_place()), alternatives);
    }
}

/// The length of a block as far as its buffer shows it; zero if that accepts any length.
fn known_len(block: &PendingBlock) -> usize {
    if block.capacity < BLOCK_BYTES_MAX { block.capacity } else { 0 }
}

impl Replica {
    fn is_on_disk(&self) -> bool {
        self.tier > Tier::Host
    }
}

impl<'a> MeasuredTransfer<'a> {
    pub(super) fn begin(peer: &'a DataPeer, blocks: &[PendingBlock]) -> Self {
        let mut speed = peer.speed();
        speed.in_flight_blocks += blocks.len();
        Self {
            peer,
            started_at: Instant::now(),
            delivered_before: speed.delivered_bytes,
            missing_blocks: blocks.len(),
            block_bytes: blocks.first().map_or(0, known_len) as u64,
            failed_checks: 0,
        }
    }

    pub(super) fn record_block(&mut self, len: usize) {
        let mut speed = self.peer.speed();
        speed.in_flight_blocks -= 1;
        speed.delivered_bytes += len as u64;
        (speed.block_bytes, self.block_bytes) = (len as u64, len as u64);
        self.missing_blocks -= 1;
    }

    /// Whether one of the `alternatives` is much faster than this transfer, even if its next block arrived now.
    pub(super) fn is_straggling(&mut self, alternatives: &[Arc<DataPeer>]) -> bool {
        let speeds = alternatives.iter().map(|peer| *peer.speed());
        let Some(best) = speeds.max_by(|a, b| a.rate.total_cmp(&b.rate)) else { return false };
        let block_bytes = if self.block_bytes > 0 { self.block_bytes } else { best.block_bytes };
        let bytes = self.peer.speed().delivered_bytes - self.delivered_before + block_bytes;
        let is_slow = bytes as f64 * AVOIDED_FACTOR < best.rate * self.started_at.elapsed().as_secs_f64();
        self.failed_checks = if is_slow { self.failed_checks + 1 } else { 0 };
        self.failed_checks >= FAILED_CHECKS_MAX
    }

    /// Records the rate of the transfer. One without blocks shows a rate only if it `has_stalled`, and not after misses.
    pub(super) fn end(self, has_stalled: bool) {
        let mut speed = self.peer.speed();
        let bytes = speed.delivered_bytes - self.delivered_before;
        if bytes > 0 || has_stalled {
            speed.record(bytes, self.started_at.elapsed(), Instant::now());
        }
    }
}

impl Drop for MeasuredTransfer<'_> {
    fn drop(&mut self) {
        self.peer.speed().in_flight_blocks -= self.missing_blocks;
    }
}
