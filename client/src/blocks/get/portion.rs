//! A single get request to one node: its connection, its timeouts, and response handling.

use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hearth_fabric::{GetCompletion, GetItem, GetStream, GpuPath, Transport, TransportKind};
use hearth_proto::frame::BlockStatus;
use hearth_proto::{BlockKey, Incarnation};

use super::batch::{Batch, PendingBlock};
use super::sources::MeasuredTransfer;
use super::{Hit, HitSender, MissReason, RoundOptions};
use crate::config::{CONNECT_TIMEOUT, ClientConfig};
use crate::health::{CallOutcome, LateBlock, RESPONSE_MS_MIN, had_time_to_answer};
use crate::nodes::{ConnectionLease, DataPeer, Topology, Transfer, TransferLog};
use crate::rpc::halfway_to;
use crate::trace;

/// Interval at which a transfer is compared with the rates of other replicas. A slow transfer is abandoned after a few intervals,
/// long before its deadline.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(50);
/// The connect timeout is divided by this while another node has the blocks too, so that the get quickly fails over to that
/// node.
const CONNECT_DIVISOR_WITH_ALTERNATIVES: u32 = 4;

const _: () = assert!(
    CONNECT_TIMEOUT.as_millis() / CONNECT_DIVISOR_WITH_ALTERNATIVES as u128 >= RESPONSE_MS_MIN as u128,
    "a node that accepts no connection in this time must be paused"
);

/// The request for one portion, and what has arrived so far.
struct PortionCall<'a> {
    /// The keys of the whole chain.
    keys: &'a [BlockKey],
    peer: &'a DataPeer,
    incarnation: Incarnation,
    connection: &'a ConnectionLease,
    round: RoundOptions,
    hits: &'a HitSender,
    /// The measurement that is reported to the router.
    logged_transfer: Transfer<'a>,
    /// The blocks in the order of the request; `None` for those that have arrived.
    blocks: Vec<Option<PendingBlock>>,
    started: Instant,
    outcome: CallOutcome,
    /// True if the call was cancelled because another replica is much faster.
    is_abandoned: bool,
    /// True if a block has arrived corrupt, and the RDMA connection is suspected.
    has_rdma_corrupted: bool,
}

/// Requests portions from their nodes, and measures the transfers.
pub(super) struct PortionFetcher {
    config: Arc<ClientConfig>,
    topology: Arc<Topology>,
    transfer_log: Arc<TransferLog>,
}

impl PortionFetcher {
    pub(super) fn new(
        config: &Arc<ClientConfig>,
        topology: &Arc<Topology>,
        transfer_log: &Arc<TransferLog>,
    ) -> Self {
        Self {
            config: Arc::clone(config),
            topology: Arc::clone(topology),
            transfer_log: Arc::clone(transfer_log),
        }
    }

    /// Requests a portion of blocks from its node in one call. Sends hits to `hits` as they arrive, and returns the missing
    /// blocks, each with its failure reason. Records the node's speed and health.
    pub(super) async fn fetch_portion(
        &self,
        keys: &[BlockKey],
        portion: Batch,
        round: RoundOptions,
        hits: &HitSender,
    ) -> Vec<PendingBlock> {
        let spec = portion.transfer_spec();
        let Batch { peer, incarnation, mut pending, mut alternatives } = portion;
        if round.is_last {
            // No later round could ask the other replicas, so the transfer must not be abandoned for them.
            alternatives.clear();
        }

        let connect_deadline = if alternatives.is_empty() {
            round.until
        } else {
            round.until.min(Instant::now() + self.config.connect_timeout / CONNECT_DIVISOR_WITH_ALTERNATIVES)
        };
        let Ok(connection) = peer.connection(&self.config, spec, connect_deadline).await else {
            for block in &mut pending {
                block.reason = MissReason::Unreachable;
            }
            return pending;
        };

        let mut items = take_get_items(&mut pending, keys, &peer);
        // RDMA needs registered memory to receive the blocks. Other gets may occupy all of it, so a timeout here does not
        // count against this node.
        let reserved = tokio::time::timeout_at(round.until.into(), connection.reserve(&mut items)).await;
        if reserved.is_err() {
            for (block, item) in pending.iter_mut().zip(items) {
                block.record_failure(BlockStatus::DeadlineExceeded, item.buffer);
                block.keep_last_resort(peer.node, incarnation);
            }
            return pending;
        }

        // The transfer is measured twice: in the log for the router, and in the node's speed for the choice of replicas.
        let requested_bytes = pending.iter().map(|block| block.known_len() as u64).sum();
        let is_from_local_node = self.topology.local_node() == Some(peer.node);
        let logged_transfer =
            self.transfer_log.begin(requested_bytes, connection.transport_kind(), is_from_local_node);
        let mut measured = MeasuredTransfer::begin(&peer, &pending);
        let mut call = PortionCall {
            keys,
            peer: &peer,
            incarnation,
            connection: &connection,
            round,
            hits,
            logged_transfer,
            blocks: pending.into_iter().map(Some).collect(),
            started: Instant::now(),
            outcome: CallOutcome::Timeout,
            is_abandoned: false,
            has_rdma_corrupted: false,
        };
        let mut completions =
            connection.with_trace(round.trace).get(items, incarnation, round.urgency, round.until);
        call.receive(&mut completions, &mut measured, &alternatives).await;

        let has_stalled = call.is_abandoned || call.outcome == CallOutcome::Timeout;
        measured.end(has_stalled);
        call.finish()
    }
}

impl PortionCall<'_> {
    /// Passes arriving blocks to the caller until all have completed. Returns early if an RDMA connection stays silent, or if
    /// one of the `alternatives`, the other nodes with these blocks, is much faster than this transfer.
    async fn receive(
        &mut self,
        completions: &mut GetStream,
        measured: &mut MeasuredTransfer<'_>,
        alternatives: &[Arc<DataPeer>],
    ) {
        // If RDMA delivers nothing for half the round's time, the call is cancelled, and the next round requests the missing
        // blocks over TCP. Silence during a very short timeout does not prove a failure.
        let idle_timeout = halfway_to(self.round.until).saturating_duration_since(self.started);
        let is_timeout_long_enough = had_time_to_answer(self.started, self.started + idle_timeout);
        let ends_when_idle = self.uses_rdma() && !self.round.is_last && is_timeout_long_enough;

        let mut idle_timer = pin!(tokio::time::sleep(idle_timeout));
        let mut progress_timer = pin!(tokio::time::sleep(PROGRESS_INTERVAL));
        loop {
            tokio::select! {
                biased;
                completion = completions.next() => {
                    let Some(completion) = completion else { return };
                    self.handle_completion(completion, measured);
                    if ends_when_idle {
                        idle_timer.as_mut().reset(tokio::time::Instant::now() + idle_timeout);
                    }
                }
                () = &mut idle_timer, if ends_when_idle => {
                    // Earlier blocks do not prove that the RDMA connection still works.
                    self.outcome = CallOutcome::Timeout;
                    return;
                }
                () = &mut progress_timer, if !alternatives.is_empty() => {
                    progress_timer.as_mut().reset(tokio::time::Instant::now() + PROGRESS_INTERVAL);
                    measured.check_progress(alternatives);
                    if measured.is_straggling() {
                        self.is_abandoned = true;
                        return;
                    }
                }
            }
        }
    }

    /// Passes a block that has arrived to the caller, or records why it has not.
    fn handle_completion(&mut self, completion: GetCompletion, measured: &mut MeasuredTransfer<'_>) {
        let Some(slot) = self.blocks.get_mut(completion.index as usize) else { return };
        // The call has the best outcome of its blocks, because a single response shows that the node works.
        self.outcome = self.outcome.max(CallOutcome::from_result(&completion.result));
        let metadata = match completion.result {
            Ok(metadata) => metadata,
            Err(status) => return self.handle_failure(status, completion),
        };

        self.logged_transfer.record_block(metadata.tier, metadata.len);
        let Some(block) = slot.take() else { return };
        measured.record_block(metadata.len);
        let transport = self.connection.transport_kind();
        let hit = Hit { buffer: completion.buffer, tier: metadata.tier, node: self.peer.node, transport };
        // The receiver is polled together with this future, so it still exists.
        let _ = self.hits.send((block.index, hit));
    }

    /// Records why a block has failed. For a corrupt block, decides whether its stored bytes or RDMA are at fault.
    fn handle_failure(&mut self, status: BlockStatus, completion: GetCompletion) {
        let uses_rdma = self.uses_rdma();
        let Some(block) = &mut self.blocks[completion.index as usize] else { return };
        let key = self.keys[block.index];

        // A node that finds the damage itself sends no bytes. If bytes have arrived, the checksum has failed on this
        // side.
        let has_arrived_corrupt = status == BlockStatus::Corrupt && completion.block_len > 0;
        if has_arrived_corrupt && !uses_rdma {
            // RDMA was not involved, so the stored bytes are damaged. The record keeps later gets from blaming RDMA.
            self.peer.record_damaged_block(key);
        } else if has_arrived_corrupt && !self.peer.is_damaged_block(key) {
            // The stored bytes may be intact, so the same node may be asked again through the next of the paths
            // GPUDirect, RDMA to host memory, and TCP.
            block.last_resorts.push((self.peer.node, self.incarnation));
            // The fabric pauses GPUDirect by itself, and the connection remains usable.
            if completion.buffer.gpu_path() != Some(GpuPath::GpuDirect) {
                self.has_rdma_corrupted = true;
            }
        }
        block.record_failure(status, completion.buffer);
    }

    /// Finishes the call, and returns the blocks that have not arrived. Records the outcome in the node's health, unless the
    /// call was abandoned for a faster replica.
    fn finish(mut self) -> Vec<PendingBlock> {
        let has_delivered = self.blocks.iter().any(Option::is_none);
        let mut missing: Vec<PendingBlock> = std::mem::take(&mut self.blocks).into_iter().flatten().collect();
        if let Some(first) = missing.first() {
            tracing::debug!(
                trace_id = trace::id_field(self.round.trace), node = %self.peer.node, blocks = missing.len(),
                reason = first.reason.as_str(), "a node did not deliver blocks"
            );
        }

        // The node may still deliver these blocks: slowly, or over TCP.
        if self.is_abandoned || self.uses_rdma() {
            for block in &mut missing {
                block.keep_last_resort(self.peer.node, self.incarnation);
            }
        }
        if self.is_abandoned {
            // The node is slow, which is no failure.
            return missing;
        }

        self.record_health();
        // If no block has arrived in time, one of them is remembered. The store breaker requests that block again to find out
        // whether the node has recovered.
        if has_delivered {
            self.peer.clear_late_blocks();
        } else if let Some(block) = missing.first()
            && self.was_late()
        {
            let timeout = self.round.until.saturating_duration_since(self.started);
            self.peer.record_late_block(LateBlock { key: self.keys[block.index], timeout });
        }
        missing
    }

    /// Records the outcome in the node's or the RDMA route's health. A block that RDMA has corrupted counts as a
    /// disconnection, so that the route is paused.
    fn record_health(&mut self) {
        // An RDMA connection may have closed after it delivered some blocks.
        if self.uses_rdma() && self.connection.is_closed() {
            self.outcome = CallOutcome::Disconnected;
        }
        if self.has_rdma_corrupted {
            tracing::warn!(
                "a block of {} has a wrong checksum after RDMA, so RDMA is paused; if this repeats, check \
                 the error counters of both NICs",
                self.peer.health.describe()
            );
            self.outcome = CallOutcome::Disconnected;
        }
        self.peer.record_call(self.connection.endpoint(), self.outcome, self.started, self.round.until);
    }

    /// Whether the call timed out because of the node, rather than RDMA or a very short timeout.
    fn was_late(&self) -> bool {
        self.outcome == CallOutcome::Timeout
            && !self.uses_rdma()
            && had_time_to_answer(self.started, self.round.until)
    }

    fn uses_rdma(&self) -> bool {
        self.connection.transport_kind() == TransportKind::Rdma
    }
}

/// Returns the items of a get request to `peer`, one per entry in `blocks`. The buffers move from the blocks into the items.
/// `keys` covers the whole chain.
fn take_get_items(blocks: &mut [PendingBlock], keys: &[BlockKey], peer: &DataPeer) -> Vec<GetItem> {
    let mut items = Vec::with_capacity(blocks.len());
    for block in blocks {
        // This remains the reason if the node sends no status for the block.
        block.reason = MissReason::Deadline;
        let key = keys[block.index];
        let mut buffer = block.take_buffer();
        // A corrupt arrival pauses GPUDirect. A block whose stored bytes are damaged would cause that with every load, so
        // it avoids GPUDirect.
        if peer.is_damaged_block(key) {
            buffer = buffer.without_gpudirect();
        }
        items.push(GetItem { key, buffer });
    }
    items
}
