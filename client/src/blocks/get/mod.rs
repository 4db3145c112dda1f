//! Reads blocks from the nodes that store them.
//!
//! A get runs in rounds. A block that fails on one node is requested from another replica while the deadline allows, and is
//! reported as a miss after that. A transfer that is much slower than another replica is cancelled. A block that RDMA has
//! corrupted is requested again through the next path: GPUDirect, host memory, TCP.
//!
//! A round has one *batch* of blocks for each node. A batch is split into a *stripe* for each RDMA connection, and a stripe into
//! *portions* that fit into the registered memory. Each portion is one request to the node.

mod batch;
mod local_node;
mod portion;
mod sources;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures::StreamExt;
use futures::stream::{self, FuturesUnordered};
use hearth_fabric::{BlockBuf, TransportKind};
use hearth_proto::limits::CHAIN_BLOCKS_MAX;
use hearth_proto::{BlockKey, NodeId, Tier, TraceParent, Urgency};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

use crate::blocks::lookup::{BlockLocator, LookupResult, Replica};
use crate::chain::Chain;
use crate::config::ClientConfig;
use crate::error::RequestError;
use crate::nodes::{Topology, TransferLog};
use crate::rpc::{CALL_ATTEMPTS_MAX, halfway_to, time_until};
use crate::trace;
use batch::{Batch, PendingBlock};
pub(crate) use local_node::LocalNodeFetcher;
use portion::PortionFetcher;
use sources::RoundPlan;

/// Maximum portions in flight for one RDMA get.
pub(super) const PORTIONS_IN_FLIGHT: usize = 2;
/// Time limit of a probe. It can be long enough for a very slow node, because no call waits for a probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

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

/// Options for a single get, such as its timeout.
#[derive(Debug, Clone, Copy, Default)]
pub struct GetOptions {
    /// Time limit of the call; `None` uses the client's deadline.
    pub timeout: Option<Duration>,
    /// Priority of the reads in a node's disk queue.
    pub urgency: Urgency,
}

impl GetOptions {
    /// Returns the default options with this timeout.
    pub fn with_timeout(timeout: Duration) -> Self {
        Self { timeout: Some(timeout), ..Self::default() }
    }
}

/// Receives each hit with its block's chain position. The channel holds at most one get's blocks.
type HitSender = UnboundedSender<(usize, Hit)>;

/// Options that all calls of one round share.
#[derive(Clone, Copy)]
struct RoundOptions {
    urgency: Urgency,
    until: Instant,
    /// Whether this is the last round.
    is_last: bool,
    trace: Option<TraceParent>,
}

/// Runs the rounds of gets.
pub(crate) struct BlockReader {
    config: Arc<ClientConfig>,
    topology: Arc<Topology>,
    locator: Arc<BlockLocator>,
    fetcher: Arc<PortionFetcher>,
}

impl BlockReader {
    pub(crate) fn new(
        config: &Arc<ClientConfig>,
        topology: &Arc<Topology>,
        locator: &Arc<BlockLocator>,
        transfer_log: &Arc<TransferLog>,
    ) -> Self {
        Self {
            config: Arc::clone(config),
            topology: Arc::clone(topology),
            locator: Arc::clone(locator),
            fetcher: Arc::new(PortionFetcher::new(config, topology, transfer_log)),
        }
    }

    /// Looks up a chain, and reads its stored prefix into new buffers of `block_bytes` each. The lookup and the get share one
    /// timeout. Returns one result for each block in that prefix.
    pub(crate) async fn get_chain(
        &self,
        chain: &Chain,
        block_bytes: usize,
        options: GetOptions,
    ) -> Vec<GetResult> {
        let deadline = self.config.deadline_after(options.timeout);
        let lookup = self.locator.lookup(chain, deadline).await;
        let stored_count = lookup.held_prefix();

        let buffers = (0..stored_count).map(|index| (index, BlockBuf::with_capacity(block_bytes))).collect();
        let mut results: Vec<Option<GetResult>> = (0..stored_count).map(|_| None).collect();
        let options = GetOptions { timeout: Some(time_until(deadline)), ..options };
        let get = self.get(&lookup, buffers, options, |index, result| results[index] = Some(result));
        get.await.expect("every position is in the chain that was looked up");
        debug_assert!(results.iter().all(Option::is_some), "a get reports every block");
        results.into_iter().flatten().collect()
    }

    /// Reads `blocks`, each given by its position in the `lookup` chain, and calls `done` once for each.
    ///
    /// Each round requests every missing block from one of its replicas. A block that fails is requested from another
    /// replica in the next round, and is reported as a miss when no replica, round or time is left.
    pub(crate) async fn get(
        &self,
        lookup: &LookupResult,
        blocks: Vec<(usize, BlockBuf)>,
        options: GetOptions,
        mut done: impl FnMut(usize, GetResult),
    ) -> Result<(), RequestError> {
        let deadline = self.config.deadline_after(options.timeout);
        let count = lookup.chain.len();
        if let Some(&(index, _)) = blocks.iter().find(|(index, _)| *index >= count) {
            return Err(RequestError::OutsideChain { index, count });
        }

        if blocks.len() > CHAIN_BLOCKS_MAX {
            return Err(RequestError::ChainTooLong { count: blocks.len() });
        }

        let trace = trace::current_or(|| lookup.trace());
        let mut pending: Vec<PendingBlock> =
            blocks.into_iter().map(|(index, buffer)| PendingBlock::new(index, buffer)).collect();
        if !lookup.is_complete() {
            for block in &mut pending {
                block.reason = MissReason::Unreachable;
            }
        }
        let mut replicas: BTreeMap<usize, Vec<Replica>> =
            pending.iter().map(|block| (block.index, lookup.replicas[block.index].clone())).collect();
        for round_number in 1..=CALL_ATTEMPTS_MAX {
            let RoundPlan { batches, unavailable, probes } =
                RoundPlan::new(&self.topology, &replicas, pending);
            // Probes measure the speed of nodes that this round does not read from, so that later gets can choose them.
            for probe in probes {
                self.spawn_probe(lookup.chain.keys(), probe);
            }
            let mut unlisted = Vec::new();
            for mut block in unavailable {
                // The local node is paused, and its response omitted the other replicas.
                if round_number == 1 && self.has_unlisted_replicas(lookup, block.index) {
                    block.is_stale = true;
                    unlisted.push(block);
                } else {
                    block.report_miss(&mut done);
                }
            }
            if batches.is_empty() && unlisted.is_empty() {
                return Ok(());
            }

            // A round leaves time for the next one only if that would have another replica to ask.
            let is_last = round_number == CALL_ATTEMPTS_MAX;
            let has_other_replicas = batches.iter().any(|batch| !batch.is_exhausted(&replicas));
            let until = if has_other_replicas && !is_last { halfway_to(deadline) } else { deadline };
            let round = RoundOptions { urgency: options.urgency, until, is_last, trace };
            pending = self.fetch_round(lookup, batches, round, &mut done).await;
            pending.append(&mut unlisted);

            if is_last || Instant::now() >= deadline {
                break;
            }
            self.refresh_stale(lookup, &mut pending, &mut replicas, deadline).await;
        }

        for block in pending {
            block.report_miss(&mut done);
        }
        Ok(())
    }

    /// Whether the local node resolved the block at `index` without the directory, which may know more replicas.
    fn has_unlisted_replicas(&self, lookup: &LookupResult, index: usize) -> bool {
        if !lookup.prefers_local_node || !self.topology.has_several_nodes() {
            return false;
        }
        let local_node = self.topology.local_node();
        lookup.replicas[index].iter().any(|replica| Some(replica.node) == local_node)
    }

    /// Starts a background task that reads the blocks of `probe` and discards them, only to measure their node's speed. The
    /// task ends after [`PROBE_TIMEOUT`] at most.
    fn spawn_probe(&self, keys: &[BlockKey], probe: Batch) {
        let fetcher = Arc::clone(&self.fetcher);
        let keys = keys.to_vec();
        let round = RoundOptions {
            urgency: Urgency::Normal,
            until: Instant::now() + PROBE_TIMEOUT,
            is_last: false,
            trace: None,
        };
        tokio::spawn(async move {
            let (hits, _unread_hits) = unbounded_channel();
            fetcher.fetch_portion(&keys, probe, round, &hits).await;
        });
    }

    /// Requests all batches of a round in parallel, and passes each hit to `done` as it arrives. Returns the blocks that
    /// are still missing.
    async fn fetch_round(
        &self,
        lookup: &LookupResult,
        batches: Vec<Batch>,
        round: RoundOptions,
        done: &mut impl FnMut(usize, GetResult),
    ) -> Vec<PendingBlock> {
        let keys = lookup.chain.keys();
        let (hit_sender, mut hit_receiver) = unbounded_channel();
        let mut fetches = FuturesUnordered::new();
        for stripe in batches.into_iter().flat_map(Batch::stripes) {
            fetches.push(self.fetch_stripe(keys, stripe, round, hit_sender.clone()));
        }
        // The loop below ends only when no sender is left.
        drop(hit_sender);

        let mut missing = Vec::new();
        loop {
            tokio::select! {
                Some((index, hit)) = hit_receiver.recv() => done(index, GetResult::Hit(hit)),
                Some(failed) = fetches.next() => missing.extend(failed),
                else => return missing,
            }
        }
    }

    /// Requests a stripe, which is the part of a batch for one connection. At most [`PORTIONS_IN_FLIGHT`] of its requests
    /// run at a time. Sends hits to `hits` as they arrive, and returns the missing blocks.
    async fn fetch_stripe(
        &self,
        keys: &[BlockKey],
        stripe: Batch,
        round: RoundOptions,
        hits: HitSender,
    ) -> Vec<PendingBlock> {
        let has_lost_portion = AtomicBool::new(false);
        let fetches = stream::iter(stripe.portions())
            .map(|portion| self.fetch_or_skip_portion(keys, portion, round, &hits, &has_lost_portion));
        fetches.buffered(PORTIONS_IN_FLIGHT).concat().await
    }

    /// Requests one portion of a stripe, and returns the missing blocks. Skips the request if the round has ended or
    /// `has_lost_portion` is set. A stripe's portions share that flag, and a portion sets it when its transfer fails.
    async fn fetch_or_skip_portion(
        &self,
        keys: &[BlockKey],
        portion: Batch,
        round: RoundOptions,
        hits: &HitSender,
        has_lost_portion: &AtomicBool,
    ) -> Vec<PendingBlock> {
        // After a failed transfer, the remaining portions must not use the same connection.
        if has_lost_portion.load(Ordering::Relaxed) || Instant::now() >= round.until {
            return portion.into_skipped();
        }
        let missing = self.fetcher.fetch_portion(keys, portion, round, hits).await;
        if missing.iter().any(PendingBlock::is_lost) {
            has_lost_portion.store(true, Ordering::Relaxed);
        }
        missing
    }

    /// Repeats the lookup for the `pending` blocks whose locations are outdated, because their node has registered again
    /// or may have moved them. Updates `replicas` for the next round.
    ///
    /// The response replaces only the entries for the nodes that it lists, so that no untried replica is lost.
    async fn refresh_stale(
        &self,
        lookup: &LookupResult,
        pending: &mut [PendingBlock],
        replicas: &mut BTreeMap<usize, Vec<Replica>>,
        deadline: Instant,
    ) {
        let can_blocks_move = self.topology.has_several_nodes();
        let local_node = self.topology.local_node();
        let mut stale_indexes = Vec::new();
        for block in pending.iter_mut() {
            // A lookup that prefers the local node omits the other replicas of that node's blocks.
            let has_failed_on_local_node = lookup.prefers_local_node
                && block.tried.last().is_some_and(|(node, _)| Some(*node) == local_node);
            // A block needs no lookup while it has another known replica.
            let may_be_elsewhere = (block.has_left || has_failed_on_local_node)
                && can_blocks_move
                && block.is_exhausted(replicas);
            if block.is_stale || may_be_elsewhere {
                stale_indexes.push(block.index);
            }
            block.has_left = false;
            block.is_stale = false;
        }
        if stale_indexes.is_empty() {
            return;
        }

        // Half of the remaining time is left for the get itself.
        let answer = self.locator.lookup_positions(&lookup.chain, &stale_indexes, halfway_to(deadline)).await;
        if !answer.is_complete() {
            for block in pending.iter_mut().filter(|block| block.reason == MissReason::NotStored) {
                block.reason = MissReason::Unreachable;
            }
        }
        for (index, new_replicas) in stale_indexes.into_iter().zip(answer.replicas) {
            let block_replicas = replicas.entry(index).or_default();
            block_replicas.retain(|old| !new_replicas.iter().any(|new| new.node == old.node));
            block_replicas.extend(new_replicas);
        }
    }
}

#[cfg(test)]
mod tests {
    use hearth_proto::{Incarnation, v1};

    use super::*;

    const INCARNATION: Incarnation = Incarnation(7);

    fn nodes_of(batches: Vec<Batch>) -> (Vec<NodeId>, Vec<PendingBlock>) {
        let nodes = batches.iter().map(|batch| batch.peer.node).collect();
        (nodes, batches.into_iter().flat_map(|batch| batch.pending).collect())
    }

    #[tokio::test]
    async fn blocks_lost_over_rdma_try_other_replicas_then_retry_once() {
        let topology = Topology::new(Vec::new(), &crate::ClientConfig::new(["127.0.0.1:1"]));
        let listed = |node_id| v1::Node {
            node_id,
            incarnation: INCARNATION.0,
            state: v1::NodeState::Up.into(),
            ..v1::Node::default()
        };
        topology.update_nodes(&[listed(1), listed(2)]);
        let replica = |id| Replica { node: NodeId(id), incarnation: INCARNATION, tier: Tier::Host };
        let replicas = BTreeMap::from([(0, vec![replica(1), replica(2)])]);

        let block = PendingBlock::new(0, BlockBuf::with_capacity(1));
        let (nodes, mut pending) = nodes_of(RoundPlan::new(&topology, &replicas, vec![block]).batches);
        let [first] = nodes[..] else { panic!("one node is asked: {nodes:?}") };
        pending[0].last_resorts.push((first, INCARNATION));
        let mut asked_nodes = Vec::new();
        for _ in 0..2 {
            let (nodes, left) = nodes_of(RoundPlan::new(&topology, &replicas, pending).batches);
            (asked_nodes, pending) = ([asked_nodes, nodes].concat(), left);
        }
        assert_eq!(asked_nodes, [NodeId(3 - first.0), first]);
        let RoundPlan { batches, unavailable, .. } = RoundPlan::new(&topology, &replicas, pending);
        assert_eq!((batches.len(), unavailable.len()), (0, 1));
    }
}
