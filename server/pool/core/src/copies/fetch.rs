//! Fetches: additional copies that several GPU ranks on this host wait for, so that each block crosses the network once
//! (docs/internals/fabric.md).
//!
//! This module owns the in-flight transfers, and holds a lease on each copy until the ranks have had time to read it. The
//! copy then belongs to [`PopularCopies`], which removes it after a few seconds unless engines look it up again.

use std::collections::{BTreeMap, VecDeque};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use hearth_proto::limits::SECTOR_BYTES;
use hearth_proto::v1::FetchOutcome;
use hearth_proto::{BlockId, NamespaceId, NodeId, Urgency};
use hearth_store::Lease;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::context::NodeContext;
use crate::copies::popular::PopularCopies;
use crate::host::{CopyRequest, Host};

/// One namespace's blocks in flight may fill 1/N of the arena, where N is this value, and so may all leased copies.
const ARENA_DIVISOR: u64 = 4;
/// How long a copy is leased. A full store would otherwise evict it for the next copy, because no client has used it yet.
const LEASE_DURATION: Duration = Duration::from_secs(5);
/// Limit of one namespace's requests to other nodes. A load has about four in flight.
const NAMESPACE_REQUESTS_MAX: usize = 256;

/// Blocks in one namespace that engines on this host are about to read.
#[derive(Clone, Debug)]
pub struct FetchRequest {
    /// The node that stores them.
    pub source: NodeId,
    /// The blocks in the order of their chain, at least one.
    pub ids: Vec<BlockId>,
    /// The length of each.
    pub block_bytes: u32,
    /// How long a source that owes blocks may deliver none.
    pub stall: Duration,
    /// The order among the reads of the source's disks.
    pub urgency: Urgency,
}

/// One node's fetches.
pub struct Fetches<H> {
    node: Arc<NodeContext<H>>,
    popular: Arc<PopularCopies<H>>,
    /// See [`ARENA_DIVISOR`].
    arena_share_bytes: u64,
    state: Mutex<FetchState>,
    /// Notified when `unsent` or `arrived` has grown.
    has_work: Notify,
    /// Notified when a block has arrived or a request has finished.
    has_changed: Notify,
}

#[derive(Default)]
struct FetchState {
    /// The source of each block that was requested and has not arrived.
    in_flight: FxHashMap<BlockId, NodeId>,
    /// The sources with outstanding requests.
    sources: BTreeMap<NodeId, SourceProgress>,
    /// The outstanding requests for each namespace that has any. No namespace uses another namespace's limits (INV-TENANT).
    namespaces: BTreeMap<NamespaceId, NamespaceRequests>,
    unsent: Vec<(NodeId, CopyRequest)>,
    arrived: Vec<Lease>,
}

/// The leases on the latest copies.
#[derive(Default)]
struct CopyLeases {
    /// Each lease with its expiry time, oldest first.
    leases: VecDeque<(Instant, Lease)>,
    leased_bytes: u64,
}

#[derive(Clone, Copy, Default)]
struct NamespaceRequests {
    count: usize,
    bytes: u64,
}

struct SourceProgress {
    request_count: usize,
    /// When the source's latest block arrived, or otherwise when its first request started.
    active_at: Instant,
}

impl<H: Host> Fetches<H> {
    pub(crate) fn new(node: Arc<NodeContext<H>>, popular: Arc<PopularCopies<H>>) -> Self {
        let arena_share_bytes = node.store.stats().host_capacity_bytes / ARENA_DIVISOR;
        Self {
            node,
            popular,
            arena_share_bytes,
            state: Mutex::default(),
            has_work: Notify::new(),
            has_changed: Notify::new(),
        }
    }

    /// Requests the blocks that are neither stored nor in flight, and waits for all of them until `wait_end`. Returns each
    /// block's state.
    ///
    /// *Cancel safety*: the transfers continue, because other ranks wait for them too.
    pub async fn fetch(&self, request: &FetchRequest, wait_end: Instant) -> Vec<FetchOutcome> {
        let is_missing = self.outcomes(request).contains(&FetchOutcome::Unavailable);
        if is_missing && !self.node.config.is_cold && self.node.accepting_node().is_some() {
            // Above a disk, the arena is meant for the blocks in use. In a last tier, copies displace other blocks.
            let space_bytes = if self.node.store.has_nvme() {
                self.arena_share_bytes
            } else {
                self.popular.copy_budget_bytes().await
            };
            self.begin(request, space_bytes);
        }

        loop {
            let mut has_changed = pin!(self.has_changed.notified());
            has_changed.as_mut().enable();
            let outcomes = self.outcomes(request);
            if !outcomes.contains(&FetchOutcome::InFlight) || Instant::now() >= wait_end {
                return outcomes;
            }
            tokio::time::timeout_at(wait_end, has_changed).await.ok();
        }
    }

    /// Whether a fetch waits for this block.
    pub(crate) fn is_in_flight(&self, id: &BlockId) -> bool {
        self.state.lock().in_flight.contains_key(id)
    }

    /// Records that the store has a copy now, and wakes the calls that wait for it.
    pub(crate) async fn record_arrival(&self, id: &BlockId) {
        // The block is in memory, so the read does not wait.
        let copy = self.node.store.read_copy(id, Instant::now().into_std()).await;
        let mut state = self.state.lock();
        let Some(source) = state.in_flight.remove(id) else { return };
        if let Some(progress) = state.sources.get_mut(&source) {
            progress.active_at = Instant::now();
        }
        if let Ok(Some(copy)) = copy {
            state.arrived.push(copy.lease);
            self.has_work.notify_one();
        }
        self.has_changed.notify_waiters();
    }

    /// Sends the requests to their sources, and holds the leases on the copies. Never returns.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut requests = FuturesUnordered::new();
        let mut leases = CopyLeases::default();
        loop {
            let next_release = leases.release(self.arena_share_bytes);
            tokio::select! {
                biased;
                Some(()) = requests.next() => {}
                () = self.has_work.notified() => {
                    let mut state = self.state.lock();
                    for (source, request) in state.unsent.drain(..) {
                        requests.push(self.send(source, request));
                    }
                    for lease in state.arrived.drain(..) {
                        leases.push(lease);
                    }
                }
                () = tokio::time::sleep_until(next_release.unwrap_or_else(Instant::now)), if next_release.is_some() => {}
            }
        }
    }

    /// Queues a request for the missing blocks, unless the source is stalled or its namespace would exceed `space_bytes`.
    fn begin(&self, request: &FetchRequest, space_bytes: u64) {
        let mut state = self.state.lock();
        // A block leaves `in_flight` only after the store has it, so it is found in one of them.
        let is_missing =
            |id: &&BlockId| !state.in_flight.contains_key(id) && !self.node.store.contains(id).any();
        let ids: Vec<BlockId> = request.ids.iter().filter(is_missing).copied().collect();
        let Some(namespace) = ids.first().map(|id| id.namespace) else { return };

        let bytes_max = ids.len() as u64 * u64::from(request.block_bytes).max(SECTOR_BYTES as u64);
        let earlier = state.namespaces.get(&namespace).copied().unwrap_or_default();
        let requests = NamespaceRequests { count: earlier.count + 1, bytes: earlier.bytes + bytes_max };
        if requests.count > NAMESPACE_REQUESTS_MAX
            || requests.bytes > space_bytes
            || state.is_stalled(request.source, request.stall)
        {
            return;
        }

        state.namespaces.insert(namespace, requests);
        let first_request = SourceProgress { request_count: 0, active_at: Instant::now() };
        state.sources.entry(request.source).or_insert(first_request).request_count += 1;
        state.in_flight.extend(ids.iter().map(|id| (*id, request.source)));
        state.unsent.push((
            request.source,
            CopyRequest { ids, bytes_max, is_awaited: true, urgency: request.urgency },
        ));
        self.has_work.notify_one();
    }

    fn outcomes(&self, request: &FetchRequest) -> Vec<FetchOutcome> {
        let state = self.state.lock();
        let outcome = |id| match state.in_flight.get(id) {
            Some(source) if !state.is_stalled(*source, request.stall) => FetchOutcome::InFlight,
            _ if self.node.store.contains(id).any() => FetchOutcome::Ready,
            _ => FetchOutcome::Unavailable,
        };
        request.ids.iter().map(outcome).collect()
    }

    /// Sends one request and waits for it to finish. The blocks that have not arrived by then are unavailable.
    async fn send(&self, source: NodeId, request: CopyRequest) {
        self.node.host.request_popular_copies(source, &request).await;

        let mut state = self.state.lock();
        for id in &request.ids {
            state.in_flight.remove(id);
        }
        let requests =
            state.namespaces.get_mut(&request.ids[0].namespace).expect("`begin` has counted the request");
        requests.count -= 1;
        requests.bytes -= request.bytes_max;
        state.namespaces.retain(|_, requests| requests.count > 0);
        state.sources.entry(source).and_modify(|progress| progress.request_count -= 1);
        state.sources.retain(|_, progress| progress.request_count > 0);
        self.has_changed.notify_waiters();
    }
}

impl CopyLeases {
    fn push(&mut self, lease: Lease) {
        self.leased_bytes += lease.as_ref().len() as u64;
        self.leases.push_back((Instant::now() + LEASE_DURATION, lease));
    }

    /// Releases expired leases, and the oldest leases beyond `bytes_max`. Returns when the next lease expires.
    fn release(&mut self, bytes_max: u64) -> Option<Instant> {
        while let Some((ends_at, lease)) = self.leases.front() {
            if *ends_at > Instant::now() && self.leased_bytes <= bytes_max {
                return Some(*ends_at);
            }
            self.leased_bytes -= lease.as_ref().len() as u64;
            self.leases.pop_front();
        }
        None
    }
}

impl FetchState {
    /// Whether a source owes blocks, and has delivered none for `stall`.
    fn is_stalled(&self, source: NodeId, stall: Duration) -> bool {
        self.sources.get(&source).is_some_and(|progress| progress.active_at.elapsed() >= stall)
    }
}
