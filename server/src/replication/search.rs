//! Search for missing replicas of the blocks on this node, for which it is responsible according
//! to the directory.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Instant;

use hearth_cluster::assignment::ReplicaAssignment;
use hearth_cluster::{Cluster, ReplicationPolicy};
use hearth_proto::{BlockId, Fingerprint, NodeId};
use hearth_store::{EvictionRank, Store};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::drain::BlockTotals;

/// Number of blocks that are checked at a time.
const BATCH_BLOCKS: usize = 1_024;
/// Batches that all nodes together check per second. All nodes search after the same event, and together they look up the
/// whole directory.
const BATCHES_PER_SECOND: u32 = 5_000;

/// The policy and the state of the nodes that determine which replicas are missing.
#[derive(Debug, Default)]
pub(super) struct ReplicationPlan {
    pub(super) assignment: ReplicaAssignment,
    pub(super) policy: ReplicationPolicy,
}

/// A block that needs further replicas, which this node must send.
#[derive(Debug)]
pub(super) struct MissingReplica {
    pub(super) id: BlockId,
    pub(super) payload_len: u32,
    /// `None` if the node no longer holds the block.
    pub(super) rank: Option<EvictionRank>,
}

/// The blocks that a search covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SearchScope {
    /// All blocks.
    All,
    /// Only blocks whose replicas are all on draining nodes.
    OnlyOnDraining,
}

/// A search in progress.
#[derive(Debug)]
pub(super) struct Search {
    scope: SearchScope,
    totals: BlockTotals,
    /// Batches of the blocks on this node.
    held: mpsc::Receiver<Vec<SizedBlock>>,
    /// Check of the current batch. It runs on a thread for blocking work, not on those that transfer blocks.
    task: Option<JoinHandle<Vec<MissingReplica>>>,
}

/// A block and the length of its payload in bytes.
type SizedBlock = (BlockId, u32);

/// Result of a step.
pub(super) enum SearchStep {
    Missing(Vec<MissingReplica>),
    /// The search is complete. The value has the totals of all steps.
    Done(BlockTotals),
}

impl Search {
    pub(super) fn new(scope: SearchScope, store: &Store) -> Self {
        let (batches, held) = mpsc::channel(1);
        let store = store.clone();
        // The task ends when all blocks are sent, or when the receiver is dropped.
        tokio::task::spawn_blocking(move || send_held_blocks(&store, &batches));
        Self { scope, totals: BlockTotals::default(), held, task: None }
    }

    pub(super) fn scope(&self) -> SearchScope {
        self.scope
    }

    /// Checks the next batch of blocks.
    ///
    /// *Cancel safety*: each block is checked once.
    pub(super) async fn step(
        &mut self,
        cluster: &Cluster,
        store: &Store,
        plan: &Arc<ReplicationPlan>,
    ) -> SearchStep {
        let task = match &mut self.task {
            Some(task) => task,
            None => {
                let Some(batch) = self.held.recv().await else { return SearchStep::Done(self.totals) };
                let (cluster, store, plan) = (cluster.clone(), store.clone(), Arc::clone(plan));
                let scope = self.scope;
                self.task.insert(tokio::task::spawn_blocking(move || {
                    if plan.assignment.keeps_blocks(cluster.node_id()) {
                        std::thread::sleep(cluster.paced_interval(BATCHES_PER_SECOND));
                    }
                    find_missing(&cluster, &store, &plan, scope, &batch)
                }))
            }
        };
        // If the check panicked, the next search finds its blocks.
        let found = task.await.unwrap_or_default();
        self.task = None;
        self.totals.blocks += found.len() as u64;
        self.totals.bytes += found.iter().map(|found| u64::from(found.payload_len)).sum::<u64>();
        SearchStep::Missing(found)
    }
}

/// Sends the blocks of this node in batches, each block once, until the receiver is dropped.
fn send_held_blocks(store: &Store, batches: &mpsc::Sender<Vec<SizedBlock>>) {
    let mut batch: Vec<SizedBlock> = Vec::with_capacity(BATCH_BLOCKS);
    let broken = store.for_each_replica(|delta| {
        // A block with replicas in several tiers appears several times in a row.
        if batch.last().is_none_or(|(id, _)| *id != delta.id) {
            if batch.len() == BATCH_BLOCKS {
                let full = std::mem::replace(&mut batch, Vec::with_capacity(BATCH_BLOCKS));
                if batches.blocking_send(full).is_err() {
                    return ControlFlow::Break(());
                }
            }
            batch.push((delta.id, delta.payload_len));
        }
        ControlFlow::Continue(())
    });
    if broken.is_continue() && !batch.is_empty() {
        // The receiver may be gone.
        batches.blocking_send(batch).ok();
    }
}

fn find_missing(
    cluster: &Cluster,
    store: &Store,
    plan: &ReplicationPlan,
    scope: SearchScope,
    held: &[SizedBlock],
) -> Vec<MissingReplica> {
    let own: NodeId = cluster.node_id();
    let ids: Vec<BlockId> = held.iter().map(|(id, _)| *id).collect();
    let mut found = Vec::new();
    // Without the directory no copy could be listed. The next search finds these blocks.
    let copies =
        Handle::current().block_on(cluster.block_copies(&ids, Instant::now() + super::DIRECTORY_TIMEOUT));
    copies.unwrap_or_default().iter().enumerate().for_each(|(at, copies)| {
        // New blocks may be missing in the directory. They reach the queue through `NewBlocks`.
        if !copies.iter().any(|copy| copy.node == own) {
            return;
        }
        let (id, payload_len) = held[at];
        let replicas = plan.policy.replicas_of(id.namespace);
        let Some(shortage) = plan.assignment.find_shortage(&Fingerprint::of(&id), copies, replicas) else {
            return;
        };
        let is_meant = scope == SearchScope::All || shortage.settled.is_empty();
        if is_meant && shortage.responsible == own {
            found.push(MissingReplica { id, payload_len, rank: store.eviction_rank(&id) });
        }
    });
    found
}
