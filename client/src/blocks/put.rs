//! Writes new blocks to the caller's own node, or to another one if that node cannot store them or names one with more space.
//!
//! A block that is already stored stays on its node and keeps its bytes. GPUs do not repeat their rounding, so a
//! write to a second node would give readers two versions of one key.

use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use hearth_fabric::{Locality, PutAck, PutItem, Transport, TransportKind};
use hearth_proto::frame::BlockStatus;
use hearth_proto::limits::BLOCK_BYTES_MAX;
use hearth_proto::{AckLevel, NodeId, Retention, TraceParent, v1};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

use super::stored::StoredBlock;
use crate::chain::Chain;
use crate::config::ClientConfig;
use crate::error::RequestError;
use crate::health::CallOutcome;
use crate::nodes::{DataPeer, TransferSpec, distribute};
use crate::rpc::{CALL_ATTEMPTS_MAX, ClientState, attempt_deadline};
use crate::trace::{self, with_trace};

/// The search for stored blocks takes at most 1/N of the time of a put, where N is this value. The remaining time is
/// enough to store the blocks if a node does not answer the search.
const SEARCH_TIME_DIVISOR: usize = 4;
/// Time limit of the search for stored blocks in a put with a long deadline.
const SEARCH_TIME_MAX: Duration = Duration::from_secs(1);
/// With a single node, the search saves only the transfer, and a smaller put is not worth its round trip.
const SINGLE_NODE_SEARCH_BYTES_MIN: usize = 4 << 20;

/// One block to store.
#[derive(Debug, Clone)]
pub struct PutBlock {
    /// Position in the chain.
    pub index: usize,
    /// The KV bytes.
    pub payload: Bytes,
    /// Retention of the block.
    pub retention: Retention,
    /// The crc32 of the payload; `None` computes it when the block is sent. Set it if the payload memory may
    /// change before the connection releases it: the node then rejects the changed bytes (INV-BYTES).
    pub crc32: Option<u32>,
}

impl PutBlock {
    /// A block with the default retention.
    pub fn new(index: usize, payload: impl Into<Bytes>) -> Self {
        Self { index, payload: payload.into(), retention: Retention::default(), crc32: None }
    }
}

/// Settings of a single put call, such as the acknowledgement that it waits for.
#[derive(Debug, Clone, Copy, Default)]
pub struct PutOptions {
    /// The acknowledgement that the put waits for.
    pub ack: AckLevel,
    /// Time limit of the call; `None` uses the client's deadline.
    pub timeout: Option<Duration>,
}

/// The result of a put for one block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PutResult {
    /// The block is stored with the requested acknowledgement level.
    Stored {
        /// The node that stores the block.
        node: NodeId,
        /// Whether the node had the block before. The node then keeps the earlier bytes, even if they differ.
        existed: bool,
    },
    /// The block is not stored, or its state is unknown. It is safe to repeat the put (INV-IDEMPOTENT).
    NotStored(NotStoredReason),
}

/// Why a block is not known to be stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum NotStoredReason {
    /// No node could be reached.
    Unreachable,
    /// No acknowledgement arrived in time. The block may or may not be stored.
    Unknown,
    /// Every node that was asked was full or overloaded.
    Full,
    /// The node failed to write the block or rejected it, for example because the key is stored with another length.
    Failed,
}

impl NotStoredReason {
    /// The name in command output and metric labels.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Unreachable => "unreachable",
            Self::Unknown => "unknown",
            Self::Full => "full",
            Self::Failed => "failed",
        }
    }
}

impl ClientState {
    pub(crate) async fn put(
        self: &Arc<Self>,
        chain: &Chain,
        blocks: &[PutBlock],
        options: PutOptions,
    ) -> Result<Vec<PutResult>, RequestError> {
        let mut results = vec![PutResult::NotStored(NotStoredReason::Unknown); blocks.len()];
        self.put_each(chain, blocks, options, |position, result| results[position] = result).await?;
        Ok(results)
    }

    pub(crate) async fn put_each(
        self: &Arc<Self>,
        chain: &Chain,
        blocks: &[PutBlock],
        options: PutOptions,
        mut done: impl FnMut(usize, PutResult),
    ) -> Result<(), RequestError> {
        let deadline = self.deadline(options.timeout);
        blocks.iter().try_for_each(|block| check(chain, block))?;
        if blocks.is_empty() {
            return Ok(());
        }
        let trace = trace::current_or_new();
        let put = PutCall { config: &self.config, chain, blocks, ack: options.ack, deadline, trace };
        let mut unstored: UnstoredBlocks =
            (0..blocks.len()).map(|position| (position, NotStoredReason::Unreachable)).collect();
        let targets = self.targets(chain, deadline).await;
        let bytes: usize = blocks.iter().map(|block| block.payload.len()).sum();
        if targets.len() > 1 || bytes >= SINGLE_NODE_SEARCH_BYTES_MIN {
            // Without the box, the futures of callers nest deeper than the compiler's default limit.
            Box::pin(self.put_by_lookup(&put, &targets, &mut unstored, &mut done)).await;
        }
        let mut attempts = CALL_ATTEMPTS_MAX as usize;
        for (position, peer) in targets.iter().enumerate() {
            if attempts == 0 || unstored.is_empty() || Instant::now() >= deadline {
                break;
            }
            // Checked directly before the call: at the end of a pause, the breaker admits only one call.
            if !peer.admits(Instant::now()) {
                continue;
            }
            let tries = attempts.min(targets.len() - position);
            attempts -= 1;
            put.send(peer, &mut unstored, tries, &mut done).await;
        }
        if let Some((_, reason)) = unstored.first() {
            let (trace_id, blocks) = (trace::id_field(trace), unstored.len());
            tracing::debug!(trace_id, blocks, reason = reason.as_str(), "blocks were not stored");
        }
        unstored.into_iter().for_each(|(position, why)| done(position, PutResult::NotStored(why)));
        Ok(())
    }

    /// Looks the blocks up, and completes those that do not simply go to the first target: blocks that a node already
    /// stores, and all others if that target lacks the space for them. The rest stays in `unstored`.
    async fn put_by_lookup(
        &self,
        put: &PutCall<'_>,
        targets: &[Arc<DataPeer>],
        unstored: &mut UnstoredBlocks,
        done: &mut impl FnMut(usize, PutResult),
    ) {
        let until = attempt_deadline(put.deadline, SEARCH_TIME_DIVISOR).min(Instant::now() + SEARCH_TIME_MAX);
        let keys = put.blocks.iter().map(|block| put.chain.keys()[block.index]).collect();
        let bytes = put.blocks.iter().map(|block| block.payload.len() as u64).sum();
        let Some(mut lookup) = with_trace(put.trace, self.lookup_for_put(keys, bytes, until)).await else {
            return;
        };
        let found = self.find_stored(&lookup, targets, until).await;
        put.complete_stored(&found, targets, unstored, done).await;
        if !lookup.overflow.is_empty() {
            let slow_nodes = self.topology.slow_nodes(Instant::now());
            let can_store = |node| put.ack == AckLevel::Host || self.topology.has_disk(NodeId(node));
            lookup.overflow.retain(|part| !slow_nodes.contains(&part.node_id) && can_store(part.node_id));
        }
        // Only the first target knows its own space.
        if !lookup.overflow.is_empty()
            && lookup.source().map(|source| source.node) == targets.first().map(|peer| peer.node)
        {
            put.send_with_overflow(&lookup.overflow, targets, unstored, done).await;
        }
    }

    /// Returns the nodes to try, the caller's own first. Runs a discovery if no node is known yet.
    async fn targets(self: &Arc<Self>, chain: &Chain, deadline: Instant) -> Vec<Arc<DataPeer>> {
        let spread = u64::from_le_bytes(chain.keys()[0].0[..8].try_into().expect("a key has 32 bytes"));
        let known = self.topology.write_targets(spread);
        if !known.is_empty() {
            self.refresh_nodes_if_old();
            return known;
        }
        // A failed discovery shows as "unreachable" in every result.
        let _ = tokio::time::timeout_at(attempt_deadline(deadline, 2).into(), self.nodes()).await;
        self.topology.write_targets(spread)
    }
}

/// A put in progress.
struct PutCall<'a> {
    config: &'a ClientConfig,
    chain: &'a Chain,
    blocks: &'a [PutBlock],
    ack: AckLevel,
    deadline: Instant,
    trace: Option<TraceParent>,
}

/// Positions of blocks that no node has acknowledged, with the reason.
type UnstoredBlocks = Vec<(usize, NotStoredReason)>;

impl PutCall<'_> {
    /// Completes the blocks that a node already stores, and removes them from `unstored`. A block counts as new if no
    /// node has confirmed it in time, because the directory may be stale.
    async fn complete_stored(
        &self,
        found: &[Option<StoredBlock>],
        targets: &[Arc<DataPeer>],
        unstored: &mut UnstoredBlocks,
        done: &mut impl FnMut(usize, PutResult),
    ) {
        let is_new = |(position, _): &(usize, NotStoredReason)| found[*position].is_none();
        let has_other_len = |position: usize| {
            found[position].is_some_and(|stored| stored.len != self.blocks[position].payload.len())
        };
        let mut to_send = vec![UnstoredBlocks::new(); targets.len()];
        for (position, stored) in found.iter().enumerate() {
            let Some(stored) = stored else { continue };
            // Only a put makes the stored block durable or changes its retention. A block with another length is
            // sent too, so that the node counts the conflict for its operator.
            let has_defaults =
                self.ack == AckLevel::Host && self.blocks[position].retention == Retention::default();
            if has_defaults && !has_other_len(position) {
                done(position, PutResult::Stored { node: targets[stored.peer_index].node, existed: true });
            } else {
                to_send[stored.peer_index].push((position, NotStoredReason::Unreachable));
            }
        }
        unstored.retain(is_new);
        for (peer, mut blocks) in targets.iter().zip(to_send).filter(|(_, blocks)| !blocks.is_empty()) {
            // Half of the time remains for other nodes, in case this node is full or has no disk.
            self.send(peer, &mut blocks, targets.len().min(2), done).await;
            for (position, reason) in blocks {
                if has_other_len(position) {
                    done(position, PutResult::NotStored(NotStoredReason::Failed));
                } else if self.ack == AckLevel::Host {
                    // Only the retention is lost, which is a hint. Another node would store a second version.
                    done(position, PutResult::Stored { node: peer.node, existed: true });
                } else {
                    unstored.push((position, reason));
                }
            }
        }
    }

    /// Sends the last blocks to the nodes that the first target has named, and the others to that target. Blocks that fail
    /// return to `unstored`.
    async fn send_with_overflow(
        &self,
        overflow: &[v1::PutOverflow],
        targets: &[Arc<DataPeer>],
        unstored: &mut UnstoredBlocks,
        done: &mut impl FnMut(usize, PutResult),
    ) {
        let mut parts = Vec::new();
        for part in overflow {
            let Some(peer) = targets.iter().find(|peer| peer.node.0 == part.node_id) else { continue };
            let mut bytes = 0;
            let is_needed = |(position, _): &&(usize, NotStoredReason)| {
                let before = bytes;
                bytes += self.blocks[*position].payload.len() as u64;
                before < part.bytes
            };
            let count = unstored.iter().rev().take_while(is_needed).count();
            parts.push((peer, unstored.split_off(unstored.len() - count)));
        }
        // A block is useless without those before it, so the start of the chain is sent first.
        if !unstored.is_empty() && targets[0].admits(Instant::now()) {
            self.send(&targets[0], unstored, CALL_ATTEMPTS_MAX as usize, done).await;
        }
        // Half of the time remains for the first target, which stores every block by evicting others.
        let limited = Self { deadline: attempt_deadline(self.deadline, 2), ..*self };
        // Nodes without blocks of their own come last. They take those that another node has not stored.
        let (spare, assigned): (Vec<_>, Vec<_>) =
            parts.into_iter().partition(|(_, blocks)| blocks.is_empty());
        let mut left = UnstoredBlocks::new();
        for (peer, blocks) in assigned.into_iter().rev().chain(spare) {
            left.extend(blocks);
            if !left.is_empty() && Instant::now() < limited.deadline && peer.admits(Instant::now()) {
                limited.send(peer, &mut left, 2, done).await;
            }
        }
        unstored.extend(left);
    }

    /// Sends the remaining blocks to one node, the first of `tries` nodes. After an RDMA failure, the put is repeated
    /// once on the same node over TCP.
    async fn send(
        &self,
        peer: &Arc<DataPeer>,
        unstored: &mut UnstoredBlocks,
        tries: usize,
        done: &mut impl FnMut(usize, PutResult),
    ) {
        for _ in 0..2 {
            let is_lost = self.send_once(peer, unstored, tries, done).await;
            if !is_lost || unstored.is_empty() || Instant::now() >= self.deadline {
                break;
            }
        }
    }

    /// Sends the remaining blocks to one node, in parallel over several RDMA devices if it has them. Returns whether
    /// an RDMA connection failed, which does not count against the node.
    async fn send_once(
        &self,
        peer: &Arc<DataPeer>,
        unstored: &mut UnstoredBlocks,
        tries: usize,
        done: &mut impl FnMut(usize, PutResult),
    ) -> bool {
        let stripes = peer.stripes(self.transfer_spec(peer, unstored));
        let (results, mut arrived) = unbounded_channel();
        let parts = distribute(std::mem::take(unstored), stripes).into_iter();
        let mut sent: FuturesUnordered<_> =
            parts.map(|part| self.send_part(peer, part, tries, results.clone())).collect();
        drop(results);
        let mut any_lost = false;
        loop {
            tokio::select! {
                Some((position, result)) = arrived.recv() => done(position, result),
                Some((part, is_lost)) = sent.next() => {
                    unstored.extend(part);
                    any_lost |= is_lost;
                }
                else => return any_lost,
            }
        }
    }

    /// Sends blocks over one connection. Final results are sent to `results` as they arrive, at most one
    /// per block. The blocks without one are returned.
    async fn send_part(
        &self,
        peer: &Arc<DataPeer>,
        mut unstored: UnstoredBlocks,
        tries: usize,
        results: UnboundedSender<(usize, PutResult)>,
    ) -> (UnstoredBlocks, bool) {
        let until = attempt_deadline(self.deadline, tries);
        let Ok(connection) = peer.connection(self.config, self.transfer_spec(peer, &unstored), until).await
        else {
            return (unstored, false);
        };
        let items = unstored.iter().map(|(position, _)| self.put_item(&self.blocks[*position])).collect();
        let transport = connection.transport_kind();
        let tries = tries + usize::from(transport == TransportKind::Rdma);
        // The last node gets all of the remaining time.
        let started = Instant::now();
        let timeout =
            if tries > 1 { attempt_deadline(self.deadline, tries) - started } else { Duration::MAX };
        let until = started.checked_add(timeout).map_or(self.deadline, |until| until.min(self.deadline));
        let mut completions = connection.with_trace(self.trace).put(items, self.deadline);
        let mut idle_timer = pin!(tokio::time::sleep_until(until.into()));
        let mut outcome = CallOutcome::Timeout;
        let mut sent: Vec<Option<usize>> = unstored.drain(..).map(|(position, _)| Some(position)).collect();
        loop {
            let completion = tokio::select! {
                biased;
                completion = completions.next() => completion,
                () = &mut idle_timer, if tries > 1 => {
                    if transport == TransportKind::Rdma {
                        // Earlier acknowledgements do not prove that the RDMA connection still works.
                        outcome = CallOutcome::Timeout;
                    }
                    break;
                }
            };
            let Some(completion) = completion else { break };
            let Some(position) = sent.get_mut(completion.index as usize).and_then(Option::take) else {
                continue;
            };
            match completion.result {
                Ok(PutAck { existed, .. }) => {
                    outcome = CallOutcome::Answered;
                    let stored = PutResult::Stored { node: peer.node, existed };
                    // The receiver is polled together with this future, so it still exists.
                    let _ = results.send((position, stored));
                }
                // The key is stored with another length, and a second node must not store another version. A durable
                // put continues, because a node without a disk gives the same answer.
                Err(BlockStatus::BadRequest) if self.ack == AckLevel::Host => {
                    outcome = CallOutcome::Answered;
                    let _ = results.send((position, PutResult::NotStored(NotStoredReason::Failed)));
                }
                Err(status) => {
                    outcome = outcome.max(CallOutcome::from_status(status));
                    unstored.push((position, reason_of(status)));
                }
            }
            let next = Instant::now().checked_add(timeout).map_or(self.deadline, |at| at.min(self.deadline));
            idle_timer.as_mut().reset(next.into());
        }
        // The state of blocks without an acknowledgement is unknown.
        unstored.extend(sent.into_iter().flatten().map(|position| (position, NotStoredReason::Unknown)));
        if outcome == CallOutcome::Timeout && connection.has_deferred_put(started) {
            // The node answers and only its disk is slow, so gets must not avoid it.
            outcome = CallOutcome::Answered;
        }
        if transport == TransportKind::Rdma && connection.is_closed() {
            // The connection may have closed after it delivered some acknowledgements.
            outcome = CallOutcome::Disconnected;
        }
        peer.record_call(connection.endpoint(), outcome, started, until);
        (unstored, transport == TransportKind::Rdma && outcome != CallOutcome::Answered)
    }

    fn transfer_spec(&self, peer: &DataPeer, unstored: &UnstoredBlocks) -> TransferSpec {
        let mut payloads = unstored.iter().map(|(position, _)| &self.blocks[*position].payload);
        let bytes = payloads.clone().map(|payload| payload.len() as u64).sum();
        peer.transfer_spec(bytes, || {
            payloads.next().map_or_else(Locality::default, |payload| Locality::of_bytes(payload))
        })
    }

    fn put_item(&self, block: &PutBlock) -> PutItem {
        PutItem {
            crc32: block.crc32,
            ack: self.ack,
            retention: block.retention,
            depth: self.chain.depth(block.index),
            ..PutItem::new(self.chain.keys()[block.index], block.payload.clone())
        }
    }
}

fn check(chain: &Chain, block: &PutBlock) -> Result<(), RequestError> {
    let (index, len) = (block.index, block.payload.len());
    if index >= chain.len() {
        Err(RequestError::OutsideChain { index, count: chain.len() })
    } else if len == 0 {
        Err(RequestError::BlockEmpty { index })
    } else if len > BLOCK_BYTES_MAX {
        Err(RequestError::BlockTooLarge { index, len })
    } else {
        Ok(())
    }
}

fn reason_of(status: BlockStatus) -> NotStoredReason {
    match status {
        BlockStatus::DeadlineExceeded | BlockStatus::Disconnected => NotStoredReason::Unknown,
        BlockStatus::Full | BlockStatus::Overloaded => NotStoredReason::Full,
        BlockStatus::ShuttingDown => NotStoredReason::Unreachable,
        _ => NotStoredReason::Failed,
    }
}
