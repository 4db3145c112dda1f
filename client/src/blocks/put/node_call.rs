//! The part of a put that goes to one node: its connections, its timeouts, and response handling.

use std::pin::pin;
use std::sync::Arc;
use std::time::Instant;

use futures::future::join_all;
use hearth_fabric::{Locality, PutAck, PutItem, Transport, TransportKind};
use hearth_proto::AckLevel;
use hearth_proto::frame::BlockStatus;

use super::{NotStoredReason, PutCall, PutResult};
use crate::health::CallOutcome;
use crate::nodes::{DataPeer, TransferSpec, distribute};
use crate::rpc::attempt_deadline;

/// A block that no node has acknowledged yet.
#[derive(Debug, Clone, Copy)]
pub(super) struct UnacknowledgedBlock {
    /// Position among the blocks of the put.
    pub(super) position: usize,
    /// True if the directory lists the block on the node to which it is sent, so that the payload is left out.
    pub(super) is_listed: bool,
    /// The result of the block if no further node stores it.
    pub(super) reason: NotStoredReason,
}

impl UnacknowledgedBlock {
    /// A new block that has not been sent yet.
    pub(super) fn new(position: usize) -> Self {
        Self { position, is_listed: false, reason: NotStoredReason::Unreachable }
    }

    /// A block that the directory lists on the node to which it will be sent.
    pub(super) fn listed(position: usize) -> Self {
        Self { is_listed: true, ..Self::new(position) }
    }
}

/// What remains after a call to one node.
#[derive(Default)]
pub(super) struct NodeCallOutcome {
    /// The blocks without a final result.
    pub(super) pending: Vec<UnacknowledgedBlock>,
    /// True if the node refused a block or did not respond. A miss on a listed block is not a failure.
    pub(super) has_failed: bool,
    /// True if an RDMA connection has failed, which does not count against the node.
    has_lost_rdma: bool,
}

/// The call of a put to one node.
pub(super) struct NodeCall<'a> {
    pub(super) put: &'a PutCall<'a>,
    pub(super) peer: &'a Arc<DataPeer>,
    /// When the call stops, even if acknowledgements are still arriving.
    pub(super) deadline: Instant,
    /// Number of nodes that share the time until `deadline`, including this one. The call ends when the node has been
    /// silent for its share.
    pub(super) time_shares: usize,
}

impl NodeCall<'_> {
    /// Sends blocks to the node, and reports those that get a final result to the caller of the put. The returned outcome
    /// has the other blocks. Returns `None`, without sending anything, if the node is paused or no time is left.
    pub(super) async fn send(&self, blocks: &[UnacknowledgedBlock]) -> Option<NodeCallOutcome> {
        let now = Instant::now();
        // Checked right before the call: when a pause expires, the breaker admits only one call.
        if now >= self.deadline || !self.peer.admits(now) {
            return None;
        }
        let outcome = self.send_striped(blocks.to_vec()).await;
        if outcome.has_lost_rdma && !outcome.pending.is_empty() && Instant::now() < self.deadline {
            // The failure has removed the RDMA connections, so this second call uses TCP.
            return Some(self.send_striped(outcome.pending).await);
        }
        Some(outcome)
    }

    /// Returns the outcome of unsent blocks if the whole put has no time left. That is a timeout, and not the node's fault.
    pub(super) fn outcome_if_late(&self, blocks: &[UnacknowledgedBlock]) -> Option<NodeCallOutcome> {
        let pending =
            blocks.iter().map(|&block| UnacknowledgedBlock { reason: NotStoredReason::Unknown, ..block });
        (Instant::now() >= self.put.deadline)
            .then(|| NodeCallOutcome { pending: pending.collect(), ..NodeCallOutcome::default() })
    }

    /// Distributes blocks over the RDMA connections to the node, sends the parts concurrently, and merges their outcomes.
    /// A small put, or one without RDMA, has a single part.
    async fn send_striped(&self, blocks: Vec<UnacknowledgedBlock>) -> NodeCallOutcome {
        let stripes = self.peer.stripes(self.transfer_spec(&blocks));
        let mut calls = Vec::new();
        for stripe in distribute(blocks, stripes) {
            calls.push(self.send_stripe(stripe));
        }

        let mut total = NodeCallOutcome::default();
        for outcome in join_all(calls).await {
            total.pending.extend(outcome.pending);
            total.has_failed |= outcome.has_failed;
            total.has_lost_rdma |= outcome.has_lost_rdma;
        }
        total
    }

    /// Sends blocks over one connection, and handles each acknowledgement as it arrives. Stops waiting when the node has
    /// been silent for its share of the time, so that other nodes can still be tried.
    ///
    /// Records the result in the node's health. The outcome has the blocks without a final result.
    async fn send_stripe(&self, blocks: Vec<UnacknowledgedBlock>) -> NodeCallOutcome {
        let connect_deadline = attempt_deadline(self.deadline, self.time_shares);
        let connected =
            self.peer.connection(self.put.config, self.transfer_spec(&blocks), connect_deadline).await;
        let Ok(connection) = connected else {
            return NodeCallOutcome { pending: blocks, has_failed: true, has_lost_rdma: false };
        };

        let uses_rdma = connection.transport_kind() == TransportKind::Rdma;
        // An RDMA call leaves a share of the time for its repetition over TCP.
        let time_shares = if uses_rdma { self.time_shares + 1 } else { self.time_shares };
        let started = Instant::now();
        let first_answer_deadline = attempt_deadline(self.deadline, time_shares).min(self.deadline);
        let idle_timeout = first_answer_deadline.saturating_duration_since(started);
        let mut idle_timer = pin!(tokio::time::sleep_until(first_answer_deadline.into()));

        let items = blocks.iter().map(|block| self.put_item(block)).collect();
        let mut completions = connection.with_trace(self.put.trace).put(items, self.deadline);
        let mut unanswered: Vec<Option<UnacknowledgedBlock>> = blocks.into_iter().map(Some).collect();
        let mut outcome = NodeCallOutcome::default();
        let mut health = CallOutcome::Timeout;
        loop {
            let completion = tokio::select! {
                biased;
                completion = completions.next() => completion,
                // With a single share no further attempt follows, so the call waits until its deadline.
                () = &mut idle_timer, if time_shares > 1 => {
                    if uses_rdma {
                        // Earlier acknowledgements do not prove that the RDMA connection still works.
                        health = CallOutcome::Timeout;
                    }
                    break;
                }
            };
            let Some(completion) = completion else { break };
            let Some(slot) = unanswered.get_mut(completion.index as usize) else { continue };
            let Some(block) = slot.take() else { continue };
            health = health.max(CallOutcome::from_result(&completion.result));
            self.handle_answer(block, completion.result, &mut outcome);
            let next_answer_deadline = (Instant::now() + idle_timeout).min(self.deadline);
            idle_timer.as_mut().reset(next_answer_deadline.into());
        }
        for block in unanswered.into_iter().flatten() {
            self.handle_answer(block, Err(BlockStatus::DeadlineExceeded), &mut outcome);
        }

        if health == CallOutcome::Timeout && connection.has_deferred_put(started) {
            // The node responds and only its disk is slow, so gets must not avoid it.
            health = CallOutcome::Responded;
        }
        if uses_rdma && connection.is_closed() {
            // The connection may have closed after it delivered some acknowledgements.
            health = CallOutcome::Disconnected;
        }
        self.peer.record_call(connection.endpoint(), health, started, first_answer_deadline);
        outcome.has_lost_rdma = uses_rdma && health != CallOutcome::Responded;
        outcome
    }

    /// Handles the node's response for one block. A final result is reported to the put's caller. Otherwise the block is
    /// added to `outcome.pending`, so that another node can be tried.
    fn handle_answer(
        &self,
        block: UnacknowledgedBlock,
        answer: Result<PutAck, BlockStatus>,
        outcome: &mut NodeCallOutcome,
    ) {
        match answer {
            Ok(PutAck { existed, .. }) => {
                self.put.report(block.position, PutResult::Stored { node: self.peer.node, existed });
            }
            // `BadRequest` means that the key is revoked, or stored with another length. That is final, because a second node
            // must not store the block. A new block in a durable put is retried, because a node without a disk returns the
            // same status.
            Err(BlockStatus::BadRequest) if block.is_listed || self.put.ack == AckLevel::Host => {
                self.put.report(block.position, PutResult::NotStored(NotStoredReason::Failed));
            }
            // The node no longer has the block that the directory lists there. That is not a failure, and the retry sends the
            // payload.
            Err(BlockStatus::Miss) if block.is_listed => outcome.pending.push(block),
            Err(status) => {
                outcome.pending.push(UnacknowledgedBlock { reason: reason_of(status), ..block });
                outcome.has_failed = true;
            }
        }
    }

    /// Returns the total size and the memory location of the payloads, by which a connection is selected. Blocks that the
    /// directory lists on the node do not count, because they are sent without their payloads.
    fn transfer_spec(&self, blocks: &[UnacknowledgedBlock]) -> TransferSpec {
        let new_blocks = blocks.iter().filter(|block| !block.is_listed);
        let payloads: Vec<&[u8]> =
            new_blocks.map(|block| &self.put.blocks[block.position].payload[..]).collect();
        let bytes = payloads.iter().map(|payload| payload.len() as u64).sum();
        self.peer.transfer_spec(bytes, || match payloads.first() {
            Some(payload) => Locality::of_bytes(payload),
            None => Locality::default(),
        })
    }

    /// Returns the item of a put request for one block. A block that the directory lists on the node is marked as stored,
    /// so that the connection leaves its payload out.
    fn put_item(&self, pending: &UnacknowledgedBlock) -> PutItem {
        let block = &self.put.blocks[pending.position];
        PutItem {
            crc32: block.crc32,
            ack: self.put.ack,
            retention: block.retention,
            depth: self.put.chain.kind().pack_depth(self.put.chain.depth(block.index)),
            is_stored: pending.is_listed,
            is_overflow: self.put.overflow_nodes.contains(&self.peer.node),
            ..PutItem::new(self.put.chain.keys()[block.index], block.payload.clone())
        }
    }
}

/// Translates the status of a failed block into the reason that the caller sees. After a timeout or a disconnection the
/// reason is `Unknown`, because the node may have stored the block.
fn reason_of(status: BlockStatus) -> NotStoredReason {
    match status {
        BlockStatus::DeadlineExceeded | BlockStatus::Disconnected => NotStoredReason::Unknown,
        BlockStatus::Full | BlockStatus::Overloaded => NotStoredReason::Full,
        BlockStatus::ShuttingDown => NotStoredReason::Unreachable,
        _ => NotStoredReason::Failed,
    }
}
