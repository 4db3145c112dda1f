//! Writes blocks to the caller's own node, or to another one if that node cannot store them.

use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use hearth_fabric::{Locality, PutAck, PutItem, Transport, TransportKind};
use hearth_proto::frame::BlockStatus;
use hearth_proto::limits::BLOCK_BYTES_MAX;
use hearth_proto::{AckLevel, Generation, NodeId, Retention, TraceParent};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

use crate::chain::Chain;
use crate::config::ClientConfig;
use crate::error::RequestError;
use crate::health::CallOutcome;
use crate::nodes::{DataPeer, TransferSpec, distribute};
use crate::rpc::{CALL_ATTEMPTS_MAX, ClientState, attempt_deadline};
use crate::trace;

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
        /// The generation of the block's slot on that node.
        generation: Generation,
        /// Whether the node had the block before.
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
    /// The node failed to write the block, or rejected it.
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
            // After an RDMA failure, the put is repeated once on the same node over TCP.
            for _ in 0..2 {
                let is_lost = put.send(peer, &mut unstored, tries, &mut done).await;
                if !is_lost || unstored.is_empty() || Instant::now() >= deadline {
                    break;
                }
            }
        }
        if let Some((_, reason)) = unstored.first() {
            let (trace_id, blocks) = (trace::id_field(trace), unstored.len());
            tracing::debug!(trace_id, blocks, reason = reason.as_str(), "blocks were not stored");
        }
        unstored.into_iter().for_each(|(position, why)| done(position, PutResult::NotStored(why)));
        Ok(())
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
    /// Sends the remaining blocks to one node, the first of `tries` nodes, in parallel over several RDMA
    /// devices if it has them. Returns whether an RDMA connection failed, which does not count against the
    /// node.
    async fn send(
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

    /// Sends blocks over one connection. Acknowledgements are sent to `results` as they arrive, at most one
    /// per block. The blocks without one are returned.
    async fn send_part(
        &self,
        peer: &Arc<DataPeer>,
        mut unstored: UnstoredBlocks,
        tries: usize,
        results: UnboundedSender<(usize, PutResult)>,
    ) -> (UnstoredBlocks, bool) {
        let until = attempt_deadline(self.deadline, tries);
        let Some(connection) = peer.connection(self.config, self.transfer_spec(peer, &unstored), until).await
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
                Ok(PutAck { generation, existed }) => {
                    outcome = CallOutcome::Answered;
                    let stored = PutResult::Stored { node: peer.node, generation, existed };
                    // The receiver is polled together with this future, so it still exists.
                    let _ = results.send((position, stored));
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
