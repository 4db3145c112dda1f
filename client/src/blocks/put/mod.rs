//! Block writes: the put's lookup, target node selection, and failover to other nodes.
//!
//! New blocks go to the local node, except for those that it has no space for. A block that is already stored stays on its
//! node and keeps its bytes. GPU rounding is not reproducible, so a write to a second node would give readers two versions of
//! one key.
//!
//! | Round trip | What is sent |
//! |---|---|
//! | 1 | a lookup, unless the blocks were just missed and fit on the local node (`RecentMisses`) |
//! | 2 | one call to each node that `split` has chosen, concurrently (`node_call`) |
//! | later ones | failed blocks, to one node at a time |

mod node_call;
mod split;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::{join, join_all};
use hearth_proto::limits::BLOCK_BYTES_MAX;
use hearth_proto::{AckLevel, BlockKey, NodeId, Retention, TraceParent, v1};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

use super::lookup::{BlockLocator, LookupResult};
use crate::chain::Chain;
use crate::config::ClientConfig;
use crate::error::RequestError;
use crate::nodes::{DataPeer, Topology};
use crate::rpc::{CALL_ATTEMPTS_MAX, Discovery, attempt_deadline, halfway_to};
use crate::trace::{self, with_trace};
use node_call::{NodeCall, UnacknowledgedBlock};
use split::{BlockDestination, PutNodes, split_put};

/// A request without payloads, such as the lookup, takes at most 1/N of the put's time, where N is this value. The remaining
/// time is enough to store the blocks if a node does not respond.
const QUERY_TIME_DIVISOR: usize = 4;
/// Nodes with free space that receive failed blocks. The last attempt is reserved for the local node, which stores every
/// block by evicting others.
const SPARE_NODES_MAX: usize = CALL_ATTEMPTS_MAX as usize - 1;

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

/// Options for a single put, such as the acknowledgement that it waits for.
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

/// Plans and runs puts.
pub(crate) struct BlockWriter {
    config: Arc<ClientConfig>,
    topology: Arc<Topology>,
    discovery: Arc<Discovery>,
    locator: Arc<BlockLocator>,
}

impl BlockWriter {
    pub(crate) fn new(
        config: &Arc<ClientConfig>,
        topology: &Arc<Topology>,
        discovery: &Arc<Discovery>,
        locator: &Arc<BlockLocator>,
    ) -> Self {
        Self {
            config: Arc::clone(config),
            topology: Arc::clone(topology),
            discovery: Arc::clone(discovery),
            locator: Arc::clone(locator),
        }
    }

    /// Stores blocks from a chain, and returns their results in `blocks` order.
    pub(crate) async fn put(
        &self,
        chain: &Chain,
        blocks: &[PutBlock],
        options: PutOptions,
    ) -> Result<Vec<PutResult>, RequestError> {
        let mut results = vec![PutResult::NotStored(NotStoredReason::Unknown); blocks.len()];
        self.put_each(chain, blocks, options, |position, result| results[position] = result).await?;
        Ok(results)
    }

    /// Validates and stores blocks of a chain. Calls `done` once for each block, with its position in `blocks`, as soon
    /// as its result is final. After an error, nothing was sent.
    pub(crate) async fn put_each(
        &self,
        chain: &Chain,
        blocks: &[PutBlock],
        options: PutOptions,
        mut done: impl FnMut(usize, PutResult),
    ) -> Result<(), RequestError> {
        let deadline = self.config.deadline_after(options.timeout);
        for block in blocks {
            check_block(chain, block)?;
        }
        if blocks.is_empty() {
            return Ok(());
        }

        // The channel holds at most one result per block.
        let (result_sender, mut result_receiver) = unbounded_channel();
        let put = PutCall {
            config: &self.config,
            chain,
            blocks,
            targets: self.discovery.write_targets(chain, deadline).await,
            overflow_nodes: Vec::new(),
            ack: options.ack,
            deadline,
            trace: trace::current_or_new(),
            results: result_sender,
        };
        // This future passes the results to the caller while the put runs. It ends when the put has dropped its sender.
        let report = async {
            while let Some((position, result)) = result_receiver.recv().await {
                done(position, result);
            }
        };
        // Without the box, the futures of callers nest deeper than the compiler's default limit.
        join(Box::pin(self.run_put(put)), report).await;
        Ok(())
    }

    /// Plans and executes a put, and sends exactly one result for each block to `put.results`.
    async fn run_put(&self, mut put: PutCall<'_>) {
        let unstored = if put.targets.is_empty() {
            (0..put.blocks.len()).map(UnacknowledgedBlock::new).collect()
        } else {
            let plan = self.plan_put(&put).await;
            put.overflow_nodes.clone_from(&plan.spare_nodes);
            put.execute(plan).await
        };

        if let Some(first) = unstored.first() {
            let trace_id = trace::id_field(put.trace);
            tracing::debug!(
                trace_id,
                blocks = unstored.len(),
                reason = first.reason.as_str(),
                "blocks were not stored"
            );
        }
        for block in unstored {
            put.report(block.position, PutResult::NotStored(block.reason));
        }
    }

    /// Chooses a node for each block. A block that is stored already goes to its node, and a new block goes to the first
    /// target unless that node names others with more space. The put must have at least one target.
    ///
    /// The plan needs a lookup, unless this client has just missed all blocks and they fit on the first target. If the
    /// lookup fails, all blocks count as new.
    async fn plan_put(&self, put: &PutCall<'_>) -> PutPlan {
        debug_assert!(!put.targets.is_empty(), "`run_put` plans no put without targets");
        let first = put.targets[0].node;

        // The lookup and the split need the blocks in chain order.
        let mut positions: Vec<usize> = (0..put.blocks.len()).collect();
        positions.sort_by_key(|&position| put.blocks[position].index);
        let keys: Vec<BlockKey> =
            positions.iter().map(|&position| put.chain.keys()[put.blocks[position].index]).collect();
        let payload_lens: Vec<usize> =
            positions.iter().map(|&position| put.blocks[position].payload.len()).collect();
        let put_bytes = payload_lens.iter().map(|&len| len as u64).sum();

        let was_just_missed = self.locator.begin_put(&keys, put_bytes, first);
        if was_just_missed {
            return PutPlan::all_new(first, &positions);
        }
        let lookup_deadline = query_deadline(put.config, put.deadline, CALL_ATTEMPTS_MAX);
        let lookup = self.locator.lookup_for_put(keys, put_bytes, lookup_deadline);
        let Some(lookup) = with_trace(put.trace, lookup).await else {
            return PutPlan::all_new(first, &positions);
        };

        let replica_nodes = self.usable_replica_nodes(put, &lookup);
        let overflow = self.usable_overflow(put, &lookup);
        let nodes = PutNodes { first, replica_nodes: &replica_nodes, overflow: &overflow };
        let destinations = split_put(&payload_lens, lookup.replicas(), &nodes);
        let mut plan = PutPlan::default();
        for (position, destination) in positions.into_iter().zip(destinations) {
            plan.add(position, destination);
        }
        // Failed blocks go to the nodes of the overflow in reverse order, because its last nodes receive few blocks or
        // none.
        plan.spare_nodes = overflow.iter().rev().map(|part| NodeId(part.node_id)).collect();
        plan
    }

    /// Returns the targets of the put that have a replica in `lookup` and can give the requested acknowledgement. Such a
    /// node only has to confirm its blocks. Nodes whose last call has failed come last.
    fn usable_replica_nodes(&self, put: &PutCall<'_>, lookup: &LookupResult) -> Vec<NodeId> {
        let listed: BTreeSet<NodeId> =
            lookup.replicas().iter().flatten().map(|replica| replica.node).collect();
        let mut healthy = Vec::new();
        let mut failing = Vec::new();
        for peer in &put.targets {
            if !listed.contains(&peer.node) || !self.can_acknowledge(peer.node, put.ack) {
                continue;
            }
            if peer.health.current_failure().is_none() {
                healthy.push(peer.node);
            } else {
                failing.push(peer.node);
            }
        }
        healthy.extend(failing);
        healthy
    }

    /// Returns the usable parts of the lookup's overflow, which names other nodes for the bytes that do not fit on the
    /// responding node. A part is usable if its node is up, is not slow, and can give the requested acknowledgement.
    fn usable_overflow(&self, put: &PutCall<'_>, lookup: &LookupResult) -> Vec<v1::PutOverflow> {
        // New blocks go to the first target, so an overflow that another node has computed for itself does not apply.
        let is_from_first = lookup.source().is_some_and(|source| source.node == put.targets[0].node);
        if lookup.overflow.is_empty() || !is_from_first {
            return Vec::new();
        }
        let slow_nodes = self.topology.slow_nodes(Instant::now());
        let mut usable = Vec::new();
        for part in &lookup.overflow {
            let node = NodeId(part.node_id);
            let is_up = put.target(node).is_some();
            let is_slow = slow_nodes.contains(&part.node_id);
            if is_up && !is_slow && self.can_acknowledge(node, put.ack) {
                usable.push(*part);
            }
        }
        usable
    }

    /// Whether a node can give this acknowledgement. A durable one needs a disk.
    fn can_acknowledge(&self, node: NodeId, ack: AckLevel) -> bool {
        ack == AckLevel::Host || self.topology.has_disk(node)
    }
}

/// The nodes that receive a put's blocks. All are put targets.
#[derive(Default)]
struct PutPlan {
    blocks_by_node: BTreeMap<NodeId, Vec<UnacknowledgedBlock>>,
    /// Nodes with free space, for blocks that fail. Empty if the first target has enough space.
    spare_nodes: Vec<NodeId>,
}

impl PutPlan {
    /// Returns a plan that treats all blocks at `positions` as new, and sends them to `node`.
    fn all_new(node: NodeId, positions: &[usize]) -> Self {
        let mut plan = Self::default();
        for &position in positions {
            plan.add(position, BlockDestination::New(node));
        }
        plan
    }

    /// Adds the block at `position` in the put to the blocks for its destination node.
    fn add(&mut self, position: usize, destination: BlockDestination) {
        let (node, block) = match destination {
            BlockDestination::Listed(node) => (node, UnacknowledgedBlock::listed(position)),
            BlockDestination::New(node) => (node, UnacknowledgedBlock::new(position)),
        };
        self.blocks_by_node.entry(node).or_default().push(block);
    }
}

/// A put in progress.
struct PutCall<'a> {
    config: &'a ClientConfig,
    chain: &'a Chain,
    blocks: &'a [PutBlock],
    /// The nodes that are up, in the order of preference for new blocks.
    targets: Vec<Arc<DataPeer>>,
    /// The nodes to which the first target directs blocks. They may refuse these blocks if their disks are behind.
    overflow_nodes: Vec<NodeId>,
    ack: AckLevel,
    deadline: Instant,
    trace: Option<TraceParent>,
    /// Receives the final result of each block, with its position in `blocks`.
    results: UnboundedSender<(usize, PutResult)>,
}

impl PutCall<'_> {
    /// Calls all planned nodes concurrently, and then sends the blocks that have failed to other nodes. Reports each stored
    /// block immediately. Returns the blocks without a final result, which the caller must report.
    async fn execute(&self, plan: PutPlan) -> Vec<UnacknowledgedBlock> {
        let mut calls = Vec::new();
        for (&node, blocks) in &plan.blocks_by_node {
            let call = self.planned_call(node, blocks);
            calls.push(async move { call.send(blocks).await.or_else(|| call.outcome_if_late(blocks)) });
        }
        let outcomes = join_all(calls).await;

        let mut pending = Vec::new();
        let mut failed_nodes = Vec::new();
        for ((node, blocks), outcome) in plan.blocks_by_node.into_iter().zip(outcomes) {
            let Some(outcome) = outcome else {
                // The node is paused or its share of the time has passed, so nothing was sent.
                pending.extend(blocks);
                continue;
            };
            pending.extend(outcome.pending);
            if outcome.has_failed {
                failed_nodes.push(node);
            }
        }
        if pending.is_empty() {
            return pending;
        }

        // A block that the directory lists was sent without its payload. Its node has not confirmed it, so the retry
        // includes the payload.
        for block in &mut pending {
            block.is_listed = false;
        }
        pending.sort_by_key(|block| self.blocks[block.position].index);
        self.retry(pending, &plan.spare_nodes, &failed_nodes).await
    }

    /// Prepares the call that sends `blocks` to a planned node. The call's deadline depends on the node's role, and leaves
    /// time for other nodes in case it fails.
    fn planned_call(&self, node: NodeId, blocks: &[UnacknowledgedBlock]) -> NodeCall<'_> {
        let peer = self.target(node).expect("a plan names only targets");
        if node == self.targets[0].node {
            // Each node that may be tried after the first target keeps a share of the time.
            let time_shares = self.targets.len().min(CALL_ATTEMPTS_MAX as usize);
            return NodeCall { put: self, peer, deadline: self.deadline, time_shares };
        }
        let is_overflow = blocks.iter().any(|block| !block.is_listed);
        if is_overflow {
            // This node takes new blocks for which the first target has no space. If it is slow, half the time remains to
            // store them elsewhere.
            return NodeCall { put: self, peer, deadline: halfway_to(self.deadline), time_shares: 2 };
        }

        // The node only confirms blocks that it stores already.
        match self.ack {
            // The node may have to write the stored blocks to its disk.
            AckLevel::Durable => NodeCall { put: self, peer, deadline: self.deadline, time_shares: 2 },
            AckLevel::Host => {
                let deadline = query_deadline(self.config, self.deadline, 1);
                NodeCall { put: self, peer, deadline, time_shares: 1 }
            }
        }
    }

    /// Sends the `pending` blocks to one node after the other, until they are stored or the attempts are used up. The
    /// `spare_nodes`, which have free space, come before the other targets, and the `failed_nodes` are left out. Returns
    /// the blocks that still have no result.
    async fn retry(
        &self,
        mut pending: Vec<UnacknowledgedBlock>,
        spare_nodes: &[NodeId],
        failed_nodes: &[NodeId],
    ) -> Vec<UnacknowledgedBlock> {
        let peers = self.retry_peers(spare_nodes, failed_nodes);
        let mut attempts_left = CALL_ATTEMPTS_MAX as usize;
        // A failed call to the first target was the first attempt.
        if failed_nodes.contains(&self.targets[0].node) {
            attempts_left -= 1;
        }

        for (position, &peer) in peers.iter().enumerate() {
            if attempts_left == 0 || pending.is_empty() {
                break;
            }
            // The nodes that can still be tried share the remaining time equally.
            let time_shares = attempts_left.min(peers.len() - position);
            let call = NodeCall { put: self, peer, deadline: self.deadline, time_shares };
            // A paused node is skipped, and uses no attempt.
            if let Some(outcome) = call.send(&pending).await {
                pending = outcome.pending;
                attempts_left -= 1;
            }
        }
        pending
    }

    /// Returns the nodes for a retry in attempt order: up to [`SPARE_NODES_MAX`] of the `spare_nodes`, and then the other
    /// targets. The `failed_nodes` are left out.
    fn retry_peers(&self, spare_nodes: &[NodeId], failed_nodes: &[NodeId]) -> Vec<&Arc<DataPeer>> {
        let usable_spares = spare_nodes.iter().copied().filter(|node| !failed_nodes.contains(node));
        let spares: Vec<NodeId> = usable_spares.take(SPARE_NODES_MAX).collect();
        let mut peers: Vec<_> = spares.iter().filter_map(|&node| self.target(node)).collect();
        for peer in &self.targets {
            if !spares.contains(&peer.node) && !failed_nodes.contains(&peer.node) {
                peers.push(peer);
            }
        }
        peers
    }

    /// Returns a node's block service; `None` unless the node is a target of this put.
    fn target(&self, node: NodeId) -> Option<&Arc<DataPeer>> {
        self.targets.iter().find(|peer| peer.node == node)
    }

    /// Passes the final result of a block to the caller.
    fn report(&self, position: usize, result: PutResult) {
        // The receiver is polled together with the put, so it still exists.
        let _ = self.results.send((position, result));
    }
}

/// Returns the deadline for a request without payloads, such as the lookup, within a put that ends at `deadline`. It is
/// early, so that a silent node leaves enough time to store the blocks. `attempts` is the number of nodes that may be tried
/// sequentially, and that share the time.
fn query_deadline(config: &ClientConfig, deadline: Instant, attempts: u32) -> Instant {
    attempt_deadline(deadline, QUERY_TIME_DIVISOR).min(Instant::now() + config.put_query_timeout * attempts)
}

/// Checks that a block is in the chain and has a valid length.
fn check_block(chain: &Chain, block: &PutBlock) -> Result<(), RequestError> {
    let index = block.index;
    let len = block.payload.len();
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

#[cfg(test)]
mod tests {
    use super::*;

    /// Only the first node's response has the overflow. Without it, a full node evicts blocks for the put.
    #[test]
    fn the_first_node_has_the_whole_query_time_for_the_lookup_of_a_long_put() {
        let config = ClientConfig::new(["127.0.0.1:1"]);
        let started = Instant::now();
        let lookup_deadline =
            query_deadline(&config, started + Duration::from_secs(3_600), CALL_ATTEMPTS_MAX);
        let first_deadline = attempt_deadline(lookup_deadline, CALL_ATTEMPTS_MAX as usize);
        assert!(first_deadline >= started + config.put_query_timeout);
        assert!(first_deadline <= Instant::now() + config.put_query_timeout);
    }
}
