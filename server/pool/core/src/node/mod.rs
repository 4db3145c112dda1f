//! A pool node: its components, and the events and queries that involve more than one component.

mod chain_nodes;
mod hit_rates;
mod reports;
mod usage;

use std::sync::Arc;

use hearth_proto::limits::{BLOCK_BYTES_MAX, RECORD_FOOTER_BYTES, SECTOR_BYTES};
use hearth_proto::{BlockDelta, BlockKey, NamespaceId, TraceParent, v1};
use hearth_store::Store;
use parking_lot::Mutex;

use self::chain_nodes::ChainNodes;
pub use self::hit_rates::HitRates;
pub use self::reports::SpaceReports;
pub use self::usage::PoolUsage;
use crate::context::{NodeContext, PoolConfig};
use crate::copies::fetch::Fetches;
use crate::copies::incoming::IncomingCopies;
use crate::copies::moves::Moves;
use crate::copies::popular::PopularCopies;
use crate::copies::prefetch::Prefetcher;
use crate::copies::repair::Repairs;
use crate::counters::ReplicationCounters;
use crate::host::Host;
use crate::policy::PutContext;
use crate::ranks::EvictionRankExchange;
use crate::transfer::Transfers;

/// One node's role in the pool that all stores form.
pub struct PoolNode<H> {
    /// Accepts or refuses the copies of other nodes.
    pub incoming: IncomingCopies<H>,
    /// Copies the blocks that are read often.
    pub popular: Arc<PopularCopies<H>>,
    /// Brings the blocks of a load here once for all ranks on this host.
    pub fetches: Arc<Fetches<H>>,
    /// Brings blocks to where engines will need them.
    pub prefetcher: Arc<Prefetcher<H>>,
    /// Takes uses and retentions, and passes them on.
    pub ranks: Arc<EvictionRankExchange<H>>,
    /// Exchanges free space and quotas with the coordinator.
    pub reports: Arc<SpaceReports<H>>,
    /// The statistics for status and metrics.
    pub usage: Arc<PoolUsage<H>>,
    /// Estimates the hit rate of the cluster at other capacities.
    pub hit_rates: Arc<HitRates<H>>,
    node: Arc<NodeContext<H>>,
    transfers: Arc<Transfers<H>>,
    repairs: Arc<Repairs<H>>,
    moves: Arc<Moves<H>>,
    chain_nodes: Mutex<ChainNodes>,
}

impl<H: Host> PoolNode<H> {
    /// Creates the node. It starts its work with [`PoolNode::run`].
    pub fn new(host: H, store: Store, config: PoolConfig) -> Arc<Self> {
        let node = Arc::new(NodeContext::new(host, store, config));
        let transfers = Arc::new(Transfers::new(node.clone()));
        let repairs = Arc::new(Repairs::new(node.clone(), transfers.clone()));
        let moves = Arc::new(Moves::new(node.clone(), transfers.clone()));
        let popular = Arc::new(PopularCopies::new(node.clone(), transfers.clone()));
        let prefetcher = Arc::new(Prefetcher::new(node.clone(), transfers.clone()));
        let fetches = Arc::new(Fetches::new(node.clone(), popular.clone()));
        let incoming = IncomingCopies::new(node.clone(), popular.clone(), fetches.clone());
        let ranks = Arc::new(EvictionRankExchange::new(
            node.clone(),
            transfers.clone(),
            repairs.clone(),
            popular.clone(),
        ));
        let usage = Arc::new(PoolUsage::new(node.clone(), moves.clone(), popular.clone()));
        let hit_rates = Arc::new(HitRates::new(node.clone()));
        let reports = Arc::new(SpaceReports::new(
            node.clone(),
            transfers.clone(),
            moves.clone(),
            usage.clone(),
            hit_rates.clone(),
        ));
        Arc::new(Self {
            incoming,
            popular,
            fetches,
            prefetcher,
            ranks,
            reports,
            usage,
            hit_rates,
            node,
            transfers,
            repairs,
            moves,
            chain_nodes: Mutex::default(),
        })
    }

    /// Whether this node is a cold node, which serves as the remote storage tier.
    pub fn is_cold(&self) -> bool {
        self.node.config.is_cold
    }

    /// This node's store.
    pub fn store(&self) -> &Store {
        &self.node.store
    }

    /// Runs all tasks until the future is dropped, which aborts in-flight transfers and loses no block.
    pub async fn run(self: Arc<Self>) {
        // Separate tasks, so that a long step of one does not delay the others. The set aborts them when it is dropped.
        let mut tasks = tokio::task::JoinSet::new();
        tasks.spawn(Arc::clone(&self.transfers).run());
        tasks.spawn(Arc::clone(&self.reports).run());
        tasks.spawn(Arc::clone(&self.repairs).run());
        tasks.spawn(Arc::clone(&self.moves).run());
        tasks.spawn(Arc::clone(&self.popular).run());
        tasks.spawn(Arc::clone(&self.fetches).run());
        tasks.spawn(Arc::clone(&self.prefetcher).run());
        tasks.spawn(Arc::clone(&self.ranks).run());

        // No task returns, so a task that exits has panicked, or its runtime is shutting down.
        if let Some(Err(error)) = tasks.join_next().await
            && error.is_panic()
        {
            std::panic::resume_unwind(error.into_panic());
        }
    }

    /// The process in which this node runs.
    pub fn host(&self) -> &H {
        &self.node.host
    }

    /// The replica and repair counters.
    pub fn counters(&self) -> &Arc<ReplicationCounters> {
        &self.node.counters
    }

    /// Handles the blocks that the store has added or removed. Each added block receives any retention that was waiting for
    /// it, and is queued if it needs replicas. Additions also wake the move tasks, because the node may now be low on space.
    pub fn observe_deltas(&self, deltas: &[BlockDelta]) {
        let added: Vec<&BlockDelta> = deltas.iter().filter(|delta| delta.added).collect();
        if added.is_empty() {
            return;
        }
        self.ranks.apply_awaited_retentions(&added);
        self.repairs.replicate_new_blocks(&added);
        self.moves.wake();
    }

    /// Records that store deltas were lost, so that a search has to find the new blocks.
    pub fn record_lost_deltas(&self) {
        self.repairs.record_lost_deltas();
    }

    /// Records that the store has received the cluster's pins. Until this call, the node applies no quotas and evicts nothing
    /// for a drain or a full directory, because it could evict a pinned block.
    pub fn notify_pins_applied(&self) {
        self.node.record_pins_applied();
    }

    /// Evicts the `count` least valuable blocks, to make space for new ones in a full directory. The node then reports no
    /// free space for a while. Nothing is evicted before the store has received its pins.
    pub fn evict_for_directory(&self, count: usize) {
        self.node.record_full_directory();
        if self.node.has_pins() {
            self.node.store.evict_lowest(count);
        }
    }

    /// Records an engine's lookup, which counts as a use of the stored blocks. `blocks` holds each key's replicas, and
    /// `request` is the engine request's trace.
    pub fn record_lookup(
        &self,
        namespace: NamespaceId,
        keys: &[BlockKey],
        blocks: &[v1::BlockReplicas],
        request: Option<TraceParent>,
    ) {
        self.ranks.record_uses(namespace, keys, blocks, request);
        self.popular.record_demand(namespace, keys, blocks);

        let last_stored = blocks.iter().map_while(|block| block.replicas.first()).last();
        if let Some(replica) = last_stored
            && let Some(request) = request
        {
            self.chain_nodes.lock().insert((namespace, request.trace_id), replica.node_id);
        }
    }

    /// Returns how many new payload bytes a client may put here without calling [`PoolNode::overflow`].
    pub fn put_space_bytes(&self, namespace: NamespaceId) -> u64 {
        if self.node.store.last_tier().has_deferred_writes {
            // `overflow` directs no put elsewhere while writes are deferred.
            return u64::MAX;
        }
        let lowest = self.node.rank_to_evict();
        self.node
            .with_member(|member, space, now| member.unannounced_put_bytes(namespace, space, &lowest, now))
    }

    /// Decides which other nodes should take a put for `request`. The put has `new_blocks` blocks of `block_bytes` each. A
    /// node with drives chooses one node for the whole put. A node with only memory divides the part that would evict blocks
    /// here. The space for the blocks that stay is reserved here.
    ///
    /// Returns each chosen node with the payload bytes to send there. The result is empty if the put fits, or if no other
    /// node has less valuable blocks.
    pub fn overflow(
        &self,
        namespace: NamespaceId,
        new_blocks: u64,
        block_bytes: u64,
        request: Option<TraceParent>,
    ) -> Vec<v1::PutOverflow> {
        // While blocks wait here for the write budget, no put is split: a chain's tail would reach another node's disk before
        // its head is written. The waiting blocks are moved instead.
        if self.node.store.last_tier().has_deferred_writes {
            return Vec::new();
        }

        let block_bytes = block_bytes.min(BLOCK_BYTES_MAX as u64);
        // The store counts records, which are rounded up to sectors and have a footer.
        let record_bytes = (block_bytes + RECORD_FOOTER_BYTES as u64).next_multiple_of(SECTOR_BYTES as u64);
        let lowest = self.node.rank_to_evict();
        let request = request.map(|request| request.trace_id);
        let chain_node_id = request.and_then(|request| self.chain_nodes.lock().get((namespace, request)));
        let mut parts = self.node.with_member(|member, space, now| {
            let put_bytes = record_bytes * new_blocks;
            let parts = if self.node.config.has_drives {
                member.place_put(namespace, put_bytes, space, PutContext { request, chain_node_id }, now)
            } else {
                member.overflow(namespace, put_bytes, space, &lowest, now)
            };
            let overflow_blocks: u64 = parts.iter().map(|part| part.bytes.div_ceil(record_bytes)).sum();
            member.reserve(namespace, new_blocks.saturating_sub(overflow_blocks) * block_bytes, now);
            parts
        });

        // The parts are in bytes of records, and the client counts payload bytes.
        for part in &mut parts {
            part.bytes = part.bytes.div_ceil(record_bytes) * block_bytes;
            self.usage.overflow_bytes.add(part.bytes);
        }
        parts
    }
}
