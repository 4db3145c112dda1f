//! Reads blocks from the nodes that store them.
//!
//! A get runs in rounds. A block that fails on one node is requested from another replica while the deadline
//! allows, and is reported as a miss after that. A transfer that is much slower than another replica ends early.
//! A block that RDMA has damaged is requested again through the next path: GPUDirect, host memory, TCP.

mod batch;
mod sources;

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures::StreamExt;
use futures::stream::{self, FuturesUnordered};
use hearth_fabric::{BlockBuf, GetItem, GpuPath, Transport, TransportKind};
use hearth_proto::frame::BlockStatus;
use hearth_proto::limits::BLOCK_BYTES_MAX;
use hearth_proto::{BlockKey, NodeId, Tier, TraceParent, Urgency};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

use crate::blocks::lookup::{LookupResult, Replica};
use crate::chain::Chain;
use crate::error::RequestError;
use crate::health::{CallOutcome, LateBlock, had_time_to_answer};
use crate::rpc::{CALL_ATTEMPTS_MAX, ClientState, attempt_deadline};
use crate::trace;
use batch::{Batch, PendingBlock};
use sources::{CONNECT_TIMEOUT_WITH_ALTERNATIVES, MeasuredTransfer, PROGRESS_INTERVAL, RoundPlan};

/// Maximum number of portions of one RDMA get that are in flight at a time.
const PORTIONS_IN_FLIGHT: usize = 2;

/// A block that was read: exactly the bytes that were put (INV-BYTES), verified by checksum on arrival.
#[derive(Debug)]
pub struct Hit {
    /// The caller's buffer with the payload.
    pub buffer: BlockBuf,
    /// The tier of the serving node that the block was read from.
    pub tier: Tier,
    /// The node that served it.
    pub node: NodeId,
    /// The transport that carried the block.
    pub transport: TransportKind,
}

/// Why a block was not read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum MissReason {
    /// No node is known to store the block.
    NotStored,
    /// The nodes that store the block cannot be reached, or are paused after failures.
    Unreachable,
    /// The block did not arrive by the deadline.
    Deadline,
    /// The stored bytes failed their checksum.
    Corrupt,
    /// The node refused the request because it was overloaded.
    Overloaded,
    /// The caller's buffer is smaller than the block.
    BufferTooSmall,
    /// The node failed to read the block.
    Failed,
}

impl MissReason {
    /// The name in command output and metric labels.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::NotStored => "not_stored",
            Self::Unreachable => "unreachable",
            Self::Deadline => "deadline",
            Self::Corrupt => "corrupt",
            Self::Overloaded => "overloaded",
            Self::BufferTooSmall => "buffer_too_small",
            Self::Failed => "failed",
        }
    }
}

/// The result of a get for one block.
#[derive(Debug)]
pub enum GetResult {
    /// The block was read.
    Hit(Hit),
    /// The block was not read: compute it instead.
    Miss {
        /// The cause.
        reason: MissReason,
        /// The caller's buffer; `None` if a failed connection still owns it.
        buffer: Option<BlockBuf>,
    },
}

/// Settings of a single get call, such as its time limit.
#[derive(Debug, Clone, Copy, Default)]
pub struct GetOptions {
    /// Time limit of the call; `None` uses the client's deadline.
    pub timeout: Option<Duration>,
    /// Priority of the reads in a node's disk queue.
    pub urgency: Urgency,
}

impl GetOptions {
    /// The defaults with a timeout.
    pub fn with_timeout(timeout: Duration) -> Self {
        Self { timeout: Some(timeout), ..Self::default() }
    }
}

/// Options that all calls of one round share.
#[derive(Clone, Copy)]
struct RoundOptions {
    urgency: Urgency,
    until: Instant,
    /// Whether this is the last round.
    is_last: bool,
    trace: Option<TraceParent>,
}

impl ClientState {
    pub(crate) async fn get_chain(
        self: &Arc<Self>,
        chain: &Chain,
        block_bytes: usize,
        options: GetOptions,
    ) -> Vec<GetResult> {
        let deadline = self.deadline(options.timeout);
        let lookup = self.lookup(chain, deadline).await;
        let held = lookup.held_prefix();
        let buffers = (0..held).map(|index| (index, BlockBuf::with_capacity(block_bytes))).collect();
        let mut results: Vec<Option<GetResult>> = (0..held).map(|_| None).collect();
        let left = deadline.saturating_duration_since(Instant::now());
        let options = GetOptions { timeout: Some(left), ..options };
        let got = self.get(&lookup, buffers, options, |index, result| results[index] = Some(result));
        got.await.expect("every position is in the chain that was looked up");
        results.into_iter().flatten().collect()
    }

    pub(crate) async fn get(
        self: &Arc<Self>,
        lookup: &LookupResult,
        blocks: Vec<(usize, BlockBuf)>,
        options: GetOptions,
        mut done: impl FnMut(usize, GetResult),
    ) -> Result<(), RequestError> {
        let deadline = self.deadline(options.timeout);
        let count = lookup.chain.len();
        if let Some(&(index, _)) = blocks.iter().find(|(index, _)| *index >= count) {
            return Err(RequestError::OutsideChain { index, count });
        }
        let trace = trace::current_or(|| lookup.trace());
        let mut pending: Vec<PendingBlock> =
            blocks.into_iter().map(|(index, buffer)| PendingBlock::new(index, buffer)).collect();
        let mut replicas: BTreeMap<usize, Vec<Replica>> =
            pending.iter().map(|block| (block.index, lookup.replicas[block.index].clone())).collect();
        for attempt in 0..CALL_ATTEMPTS_MAX {
            let last = attempt + 1 == CALL_ATTEMPTS_MAX;
            let RoundPlan { batches, unavailable, probes } = self.plan_round(&replicas, pending);
            probes.into_iter().for_each(|probe| self.spawn_probe(lookup.chain.keys(), probe));
            unavailable.into_iter().for_each(|block| block.report_miss(&mut done));
            if batches.is_empty() {
                return Ok(());
            }
            let has_other_copies =
                batches.iter().flat_map(|b| &b.pending).any(|block| !block.is_exhausted(&replicas));
            let until = if last || !has_other_copies { deadline } else { attempt_deadline(deadline, 2) };
            let round = RoundOptions { urgency: options.urgency, until, is_last: last, trace };
            pending = self.fetch_round(lookup, batches, round, &mut done).await;
            if last || Instant::now() >= deadline {
                break;
            }
            self.refresh_stale(lookup, &mut pending, &mut replicas, deadline).await;
        }
        pending.into_iter().for_each(|block| block.report_miss(&mut done));
        Ok(())
    }

    /// Requests all batches of a round in parallel, and returns the blocks that are still missing.
    async fn fetch_round(
        &self,
        lookup: &LookupResult,
        batches: Vec<Batch>,
        round: RoundOptions,
        done: &mut impl FnMut(usize, GetResult),
    ) -> Vec<PendingBlock> {
        let keys = lookup.chain.keys();
        let (results, mut arrived) = unbounded_channel();
        let parts = batches.into_iter().flat_map(Batch::stripes);
        let mut fetches: FuturesUnordered<_> =
            parts.map(|part| self.fetch(keys, part, round, results.clone())).collect();
        drop(results);
        let mut left = Vec::new();
        loop {
            tokio::select! {
                Some((index, hit)) = arrived.recv() => done(index, GetResult::Hit(hit)),
                Some(failed) = fetches.next() => left.extend(failed),
                else => return left,
            }
        }
    }

    /// Requests a batch from one node. Hits are sent to `results` as they arrive; the missing blocks are
    /// returned.
    ///
    /// The channel is bounded by the request: it holds at most the blocks of one chain.
    async fn fetch(
        &self,
        keys: &[BlockKey],
        batch: Batch,
        round: RoundOptions,
        results: UnboundedSender<(usize, Hit)>,
    ) -> Vec<PendingBlock> {
        // After a failed transfer, the remaining portions do not use the same connection.
        let is_lost = AtomicBool::new(false);
        let fetch = |portion: Batch| {
            let (results, is_lost) = (&results, &is_lost);
            async move {
                if is_lost.load(Ordering::Relaxed) || Instant::now() >= round.until {
                    return portion.into_skipped();
                }
                let left = self.fetch_portion(keys, portion, round, results).await;
                is_lost.fetch_or(left.iter().any(PendingBlock::is_lost), Ordering::Relaxed);
                left
            }
        };
        stream::iter(batch.portions()).map(fetch).buffered(PORTIONS_IN_FLIGHT).concat().await
    }

    async fn fetch_portion(
        &self,
        keys: &[BlockKey],
        batch: Batch,
        round: RoundOptions,
        results: &UnboundedSender<(usize, Hit)>,
    ) -> Vec<PendingBlock> {
        let spec = batch.transfer_spec();
        let Batch { peer, incarnation, mut pending, alternatives } = batch;
        let RoundOptions { urgency, until, is_last, trace } = round;
        let has_alternatives = !is_last && !alternatives.is_empty();
        let connect_by = if has_alternatives {
            until.min(Instant::now() + CONNECT_TIMEOUT_WITH_ALTERNATIVES)
        } else {
            until
        };
        let Ok(connection) = peer.connection(&self.config, spec, connect_by).await else {
            pending.iter_mut().for_each(|block| block.reason = MissReason::Unreachable);
            return pending;
        };
        let transport = connection.transport_kind();
        let capacity_bytes = pending
            .iter()
            .filter(|block| block.capacity < BLOCK_BYTES_MAX)
            .map(|block| block.capacity as u64)
            .sum();
        let ask = |block: &mut PendingBlock| {
            // The reason if the node sends no status for the block.
            block.reason = MissReason::Deadline;
            let key = keys[block.index];
            let mut buffer = block.take_buffer();
            // A block that is damaged in the node would pause GPUDirect again with every load.
            if peer.is_damaged_block(key) {
                buffer = buffer.without_gpudirect();
            }
            GetItem { key, buffer }
        };
        let mut items: Vec<_> = pending.iter_mut().map(ask).collect();
        // The wait is for the blocks of other gets, so it does not count against this node.
        if tokio::time::timeout_at(until.into(), connection.reserve(&mut items)).await.is_err() {
            for (block, item) in pending.iter_mut().zip(items) {
                block.record_failure(BlockStatus::DeadlineExceeded, item.buffer);
                block.keep_last_resort(peer.node, incarnation);
            }
            return pending;
        }
        let is_from_own_node = self.topology.local_node() == Some(peer.node);
        let mut transfer = self.transfer_log.begin(capacity_bytes, transport, is_from_own_node);
        let mut measured = MeasuredTransfer::begin(&peer, &pending);
        let started = Instant::now();
        let mut completions = connection.with_trace(trace).get(items, incarnation, urgency, until);
        let mut outcome = CallOutcome::Timeout;
        let mut left: Vec<Option<PendingBlock>> = pending.into_iter().map(Some).collect();
        // If RDMA delivers nothing for half of the time, the missing blocks are requested over TCP.
        let timeout = attempt_deadline(until, 2).saturating_duration_since(started);
        let can_use_tcp =
            transport == TransportKind::Rdma && !is_last && had_time_to_answer(started, started + timeout);
        let mut idle_timer = pin!(tokio::time::sleep(timeout));
        let mut progress_timer = pin!(tokio::time::sleep(PROGRESS_INTERVAL));
        let mut is_abandoned = false;
        let mut has_rdma_corrupted = false;
        loop {
            let completion = tokio::select! {
                biased;
                completion = completions.next() => completion,
                () = &mut idle_timer, if can_use_tcp => {
                    outcome = CallOutcome::Timeout;
                    None
                }
                () = &mut progress_timer, if has_alternatives => {
                    progress_timer.as_mut().reset(tokio::time::Instant::now() + PROGRESS_INTERVAL);
                    is_abandoned = measured.is_straggling(&alternatives);
                    if is_abandoned { None } else { continue }
                }
            };
            let Some(completion) = completion else { break };
            let Some(slot) = left.get_mut(completion.index as usize) else { continue };
            match completion.result {
                Ok(got) => {
                    outcome = CallOutcome::Answered;
                    transfer.record_block(got.tier, got.len);
                    if let Some(block) = slot.take() {
                        measured.record_block(got.len);
                        let hit =
                            Hit { buffer: completion.buffer, tier: got.tier, node: peer.node, transport };
                        // The receiver is polled together with this future, so it still exists.
                        let _ = results.send((block.index, hit));
                    }
                }
                Err(status) => {
                    outcome = outcome.max(CallOutcome::from_status(status));
                    let Some(block) = slot else { continue };
                    // A node that finds the damage itself sends no block.
                    let has_arrived_corrupt = status == BlockStatus::Corrupt && completion.block_len > 0;
                    let key = keys[block.index];
                    if has_arrived_corrupt && transport != TransportKind::Rdma {
                        peer.record_damaged_block(key);
                    } else if has_arrived_corrupt && !peer.is_damaged_block(key) {
                        block.last_resorts.push((peer.node, incarnation));
                        // The fabric pauses GPUDirect by itself, and the connection remains usable.
                        has_rdma_corrupted |= completion.buffer.gpu_path() != Some(GpuPath::GpuDirect);
                    }
                    block.record_failure(status, completion.buffer);
                }
            }
            if can_use_tcp {
                idle_timer.as_mut().reset(tokio::time::Instant::now() + timeout);
            }
        }
        let count = left.len();
        let mut left: Vec<PendingBlock> = left.into_iter().flatten().collect();
        if let Some(first) = left.first() {
            tracing::debug!(
                trace_id = trace::id_field(trace), node = %peer.node, blocks = left.len(),
                reason = first.reason.as_str(), "a node did not deliver blocks"
            );
        }
        measured.end(is_abandoned || outcome == CallOutcome::Timeout);
        if is_abandoned {
            // The node is slow, which is no failure.
            left.iter_mut().for_each(|block| block.keep_last_resort(peer.node, incarnation));
            return left;
        }
        if transport == TransportKind::Rdma {
            // The connection may have closed after it delivered some blocks.
            outcome = if connection.is_closed() { CallOutcome::Disconnected } else { outcome };
            if has_rdma_corrupted {
                tracing::warn!(
                    "a block of {} has a wrong checksum after RDMA, so RDMA is paused; if this repeats, check \
                     the error counters of both NICs",
                    peer.health.describe()
                );
                outcome = CallOutcome::Disconnected;
            }
            left.iter_mut().for_each(|block| block.keep_last_resort(peer.node, incarnation));
        }
        peer.record_call(connection.endpoint(), outcome, started, until);
        match left.first() {
            _ if left.len() < count => peer.record_lateness(None),
            Some(block)
                if outcome == CallOutcome::Timeout
                    && transport != TransportKind::Rdma
                    && had_time_to_answer(started, until) =>
            {
                let timeout = until.saturating_duration_since(started);
                peer.record_lateness(Some(LateBlock { key: keys[block.index], timeout }));
            }
            _ => {}
        }
        left
    }

    /// Repeats the lookup for blocks whose node has registered again or may have moved them. The answer only
    /// adds to the known replicas, so that a failed lookup loses none that are still untried.
    async fn refresh_stale(
        self: &Arc<Self>,
        lookup: &LookupResult,
        pending: &mut [PendingBlock],
        replicas: &mut BTreeMap<usize, Vec<Replica>>,
        deadline: Instant,
    ) {
        let may_move = self.topology.has_several_nodes();
        let outdated = |block: &mut PendingBlock| {
            let may_have_moved =
                std::mem::take(&mut block.has_left) && may_move && block.is_exhausted(replicas);
            (std::mem::take(&mut block.is_stale) || may_have_moved).then_some(block.index)
        };
        let stale: Vec<usize> = pending.iter_mut().filter_map(outdated).collect();
        if stale.is_empty() {
            return;
        }
        // Half of the remaining time is left for the get itself.
        let Some(found) = self.lookup_positions(&lookup.chain, &stale, attempt_deadline(deadline, 2)).await
        else {
            return;
        };
        for (index, found) in stale.into_iter().zip(found) {
            let known = replicas.entry(index).or_default();
            known.retain(|old| !found.iter().any(|new| new.node == old.node));
            known.extend(found);
        }
    }
}

#[cfg(test)]
mod tests {
    use hearth_proto::{Incarnation, v1};

    use super::*;
    use crate::config::ClientConfig;

    const INCARNATION: Incarnation = Incarnation(7);

    fn nodes_of(batches: Vec<Batch>) -> (Vec<NodeId>, Vec<PendingBlock>) {
        let nodes = batches.iter().map(|batch| batch.peer.node).collect();
        (nodes, batches.into_iter().flat_map(|batch| batch.pending).collect())
    }

    #[tokio::test]
    async fn blocks_lost_over_rdma_try_other_replicas_then_retry_once() {
        let state = ClientState::new(ClientConfig::new(["127.0.0.1:7400"])).expect("the address is valid");
        let listed = |node_id| v1::Node {
            node_id,
            incarnation: INCARNATION.0,
            state: v1::NodeState::Up.into(),
            ..v1::Node::default()
        };
        state.topology.update_nodes(&[listed(1), listed(2)]);
        let replica = |id| Replica { node: NodeId(id), incarnation: INCARNATION, tier: Tier::Host };
        let replicas = BTreeMap::from([(0, vec![replica(1), replica(2)])]);

        let block = PendingBlock::new(0, BlockBuf::with_capacity(1));
        let (nodes, mut pending) = nodes_of(state.plan_round(&replicas, vec![block]).batches);
        let [first] = nodes[..] else { panic!("one node is asked: {nodes:?}") };
        pending[0].last_resorts.push((first, INCARNATION));
        let mut asked_nodes = Vec::new();
        for _ in 0..2 {
            let (nodes, left) = nodes_of(state.plan_round(&replicas, pending).batches);
            (asked_nodes, pending) = ([asked_nodes, nodes].concat(), left);
        }
        assert_eq!(asked_nodes, [NodeId(3 - first.0), first]);
        let RoundPlan { batches, unavailable, .. } = state.plan_round(&replicas, pending);
        assert_eq!((batches.len(), unavailable.len()), (0, 1));
    }
}
