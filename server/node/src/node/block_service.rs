//! Adapter that implements the fabric's block service with the block store. It translates errors
//! into wire statuses.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use hearth_cluster::{Cluster, Member};
use hearth_fabric::{
    Arena, BlockService, BlockStatus, Caller, GetHit, GetRequest, PeerInfo, PutAck, PutRequest,
    RequestSummary, TierBits, TransportKind,
};
use hearth_pool::{IncomingCopy, RetainOutcome};
use hearth_pool_service::Pool;
use hearth_pool_service::drain::PutAdmission;
use hearth_proto::limits::{BLOCK_BYTES_MAX, SECTOR_BYTES};
use hearth_proto::{AckLevel, BlockId, BlockKey, BlockKind, Incarnation, NamespaceId, Retention, Tier, v1};
use hearth_service_common::metrics::latency::LatencyTimer;
use hearth_service_common::{BudgetPermit, MemoryBudget, receive_bytes_max};
use hearth_store::{
    GetError, GetOutcome, Lease, MissReason, PutError, PutMeta, PutOrigin, PutOutcome, RepeatedPut,
    ReserveError, SlotMut, Store,
};
use hearth_tls::Tls;
use tokio::runtime::Handle;

use crate::callers::AccessControl;
use crate::purge::{Purger, PutSender};
use crate::telemetry;
use crate::telemetry::metrics::transfers::{GET_MISSES, PUT_CONFLICTS, PUT_FAILURES, TransferMetrics};

/// The block service of a node for one transport.
pub(crate) struct StoreService {
    pub(crate) transport: TransportKind,
    pub(crate) metrics: TransferMetrics,
    pub(crate) store: Store,
    pub(crate) access: AccessControl,
    pub(crate) admission: PutAdmission,
    pub(crate) cluster: Cluster,
    /// Longest time that a put waits for other nodes to confirm its announcement.
    pub(crate) announce_timeout: Duration,
    pub(crate) member: Member,
    pub(crate) pool: Arc<Pool>,
    pub(crate) purger: Arc<Purger>,
    /// Budget for the arena bytes held by puts that are waiting for durability. On a slow disk, the rest of the arena still
    /// accepts other puts. All transports share the budget.
    pub(crate) durable_budget: MemoryBudget,
    /// One runtime per NUMA node, keyed by node number. Its threads take slots from that node's arena range.
    pub(crate) numa_runtimes: BTreeMap<u32, Handle>,
}

/// Blocks that still have to become durable may occupy at most 1/N of the arena, where N is this value.
const DURABLE_ARENA_DIVISOR: u64 = 2;

/// Memory of the arena for a block that a client sends.
pub(crate) struct PutSlot {
    slot: SlotMut,
    /// Present if the block has to become durable.
    durable_permit: Option<BudgetPermit>,
    started_at: Instant,
}

/// A block that is being sent. Dropping it ends the get.
pub(crate) struct GetLease {
    lease: Lease,
    _timer: LatencyTimer,
}

/// Counts a put as failed when it is dropped. The fabric drops a reservation that waits too long, and refuses the put.
struct PutFailureGuard {
    status: BlockStatus,
}

impl BlockService for StoreService {
    type Lease = GetLease;
    type Slot = PutSlot;

    fn peer_info(&self) -> PeerInfo {
        PeerInfo {
            node_id: self.member.node_id,
            incarnation: self.cluster.incarnation().unwrap_or(Incarnation(0)),
            cluster_id: self.member.cluster_id,
            block_bytes_max: BLOCK_BYTES_MAX,
        }
    }

    fn tls(&self) -> Option<&Tls> {
        self.cluster.tls()
    }

    fn namespace(&self, caller: &Caller) -> Result<NamespaceId, String> {
        match caller {
            Caller::Anonymous => Ok(NamespaceId::DEFAULT),
            Caller::Certified(role) => self.access.block_namespace(role).map_err(|error| error.detail),
        }
    }

    fn arena(&self) -> Option<Arena<'_>> {
        let (memfd, addresses) = self.store.arena();
        Some(Arena { memfd, address: addresses.start, len: addresses.len() })
    }

    fn receive_bytes_max(&self) -> usize {
        receive_bytes_max(self.store.stats().host_capacity_bytes)
    }

    fn runtime_on(&self, numa_node: u32) -> Option<Handle> {
        self.numa_runtimes.get(&numa_node).cloned()
    }

    async fn get(
        &self,
        namespace: NamespaceId,
        request: GetRequest,
        deadline: Instant,
    ) -> Result<GetHit<GetLease>, BlockStatus> {
        let id = BlockId { namespace, key: request.key };
        if self.purger.is_withheld(&id) {
            GET_MISSES.record(BlockStatus::Miss);
            return Err(BlockStatus::Miss);
        }
        let started_at = Instant::now();
        let miss_status = match self.store.get_with(&id, request.urgency, request.trace, deadline).await {
            Ok(GetOutcome::Hit(lease)) => return Ok(self.record_hit(&id, lease, started_at)),
            Ok(GetOutcome::Miss(MissReason::Corrupt)) => BlockStatus::Corrupt,
            Ok(GetOutcome::Miss(MissReason::Unreadable)) => BlockStatus::IoError,
            Ok(GetOutcome::Miss(_)) => BlockStatus::Miss,
            Err(GetError::Deadline) => BlockStatus::DeadlineExceeded,
            Err(GetError::DriveOffline) => BlockStatus::IoError,
            Err(_) => BlockStatus::ShuttingDown,
        };
        GET_MISSES.record(miss_status);
        Err(miss_status)
    }

    /// Lets the pool refuse a copy from another node before memory is reserved for it. The put of a client passes,
    /// unless it overflows from another node and would displace blocks that the disks have not written.
    fn admit(&self, namespace: NamespaceId, request: &PutRequest, len: usize) -> Result<(), BlockStatus> {
        match incoming_copy(BlockId { namespace, key: request.key }, request, len) {
            // A repair would otherwise bring back a block that this node has just removed for its age.
            Some(copy) if self.purger.expiry.is_due(namespace, copy.rank.age_ms) => {
                Err(BlockStatus::BadRequest)
            }
            Some(copy) => self.pool.incoming.admit(&copy),
            None if request.is_overflow && self.store.last_tier().is_behind => Err(BlockStatus::Full),
            None => Ok(()),
        }
    }

    /// Waits for memory in the arena for a block of `len` bytes. Counts a failed put if that fails, and also if the
    /// connection drops this future because the wait takes too long.
    async fn reserve(
        &self,
        _: NamespaceId,
        len: usize,
        ack: AckLevel,
        deadline: Instant,
    ) -> Result<PutSlot, BlockStatus> {
        // The connection drops this future if no slot is free in time, and responds with this status.
        let status_if_dropped = match ack {
            AckLevel::Host => BlockStatus::Full,
            AckLevel::Durable => BlockStatus::Overloaded,
        };
        let failure_guard = PutFailureGuard { status: status_if_dropped };
        let reserved = PutSlot::reserve(&self.store, &self.durable_budget, len, ack, deadline).await;
        failure_guard.disarm();

        if let Err(status) = &reserved {
            PUT_FAILURES.record(*status);
        }
        reserved
    }

    /// Stores the block whose bytes have arrived in `reserved`: a client's block, or a copy from another node. Refuses
    /// the block while this node is draining or suspended, and if a purge affects it.
    async fn put(
        &self,
        namespace: NamespaceId,
        request: PutRequest,
        reserved: PutSlot,
        deadline: Instant,
    ) -> Result<PutAck, BlockStatus> {
        // The durable budget permit and the admission permit are both held until the put completes.
        let PutSlot { mut slot, durable_permit: _durable_permit, started_at } = reserved;
        let Some(_admitted) = self.admission.admit() else {
            // After this response, the client puts the block on another node.
            return Err(BlockStatus::Full);
        };

        let len = slot.len();
        if let Some(crc32) = request.computed_crc32 {
            slot.set_crc32(crc32);
        }
        let id = BlockId { namespace, key: request.key };
        let sender = if request.copy_of.is_some() { PutSender::Node } else { PutSender::Client };
        self.purger.check_put(&id, sender)?;

        let outcome = match incoming_copy(id, &request, len) {
            Some(copy) => self.put_copy(&copy, &request, slot, deadline).await?,
            None => self.put_for_client(id, &request, slot, deadline).await?,
        };
        self.metrics.record_put(request.ack, len, started_at);
        Ok(PutAck { generation: outcome.generation, existed: outcome.existed })
    }

    /// Handles a put whose bytes the client has not sent, by applying its retention and durability to the stored block.
    /// `Miss` means that this node cannot do that, and the client has to send the bytes.
    async fn put_stored(
        &self,
        namespace: NamespaceId,
        request: PutRequest,
        len: usize,
        deadline: Instant,
    ) -> Result<PutAck, BlockStatus> {
        let id = BlockId { namespace, key: request.key };
        // A draining node may already have copied the block, and must not promise more for it now (INV-ACK).
        let _admitted = match request.ack {
            AckLevel::Durable => Some(self.admission.admit().ok_or(BlockStatus::Miss)?),
            AckLevel::Host => None,
        };
        // A block that a purge is about to remove counts as missing.
        if self.purger.check_put(&id, PutSender::Client).is_err() {
            return Err(BlockStatus::Miss);
        }

        self.pool.incoming.record_client_put(&id);
        let put = RepeatedPut {
            payload_len: u32::try_from(len).map_err(|_| BlockStatus::TooLarge)?,
            retention: self.retention_of(namespace, &request),
            depth: BlockKind::unpack_depth(request.depth).1,
            ack: request.ack,
            origin: PutOrigin::Client(request.trace),
        };
        match self.repeat_put(id, put, deadline).await {
            Ok(Some(outcome)) => {
                self.pool.hit_rates.record_put(&id, len);
                Ok(PutAck { generation: outcome.generation, existed: true })
            }
            // The client sends the bytes to another node, which may have a disk.
            Ok(None) | Err(PutError::NoNvme) => Err(BlockStatus::Miss),
            Err(error) => Err(record_put_failure(&error, request.ack)),
        }
    }

    fn retain(&self, namespace: NamespaceId, key: BlockKey, retention: Retention) -> BlockStatus {
        match self.pool.ranks.retain(BlockId { namespace, key }, retention) {
            RetainOutcome::Applied => BlockStatus::Ok,
            RetainOutcome::Awaited => BlockStatus::Miss,
            RetainOutcome::Refused => BlockStatus::Overloaded,
        }
    }

    fn contains(&self, namespace: NamespaceId, key: BlockKey) -> TierBits {
        let id = BlockId { namespace, key };
        if self.purger.is_withheld(&id) {
            return TierBits::NONE;
        }
        let tiers = self.store.readable_tiers(&id);
        let mut bits = TierBits::NONE;
        if tiers.host {
            bits = bits.with(Tier::Host);
        }
        if tiers.nvme {
            bits = bits.with(Tier::Nvme);
        }
        bits
    }

    fn payload_len(&self, namespace: NamespaceId, key: BlockKey) -> Option<usize> {
        let id = BlockId { namespace, key };
        if self.purger.is_withheld(&id) {
            return None;
        }
        self.store.payload_len(&id).map(|len| len as usize)
    }

    fn demote(&self, namespace: NamespaceId, key: BlockKey) -> BlockStatus {
        let is_stored = self.store.demote(&BlockId { namespace, key });
        if is_stored { BlockStatus::Ok } else { BlockStatus::Miss }
    }

    fn record_request(&self, namespace: NamespaceId, summary: &RequestSummary) {
        telemetry::record_blocks(self.transport, namespace, summary);
    }

    async fn remove(&self, namespace: NamespaceId, key: BlockKey) -> BlockStatus {
        let was_stored = self.store.remove(&BlockId { namespace, key }).await;
        if was_stored { BlockStatus::Ok } else { BlockStatus::Miss }
    }
}

impl StoreService {
    /// Records a successful get, and returns its response. The get's duration is measured until the returned lease is
    /// dropped. Reads over the network also count towards the block's popularity.
    fn record_hit(&self, id: &BlockId, lease: Lease, started_at: Instant) -> GetHit<GetLease> {
        self.metrics.count_get(lease.len());
        if self.transport != TransportKind::Shm {
            self.pool.popular.record_remote_read(id);
        }
        let timer = self.metrics.time_get(lease.tier(), started_at);
        GetHit {
            // Clients measure each tier's speed, and a cold node keeps blocks in memory only temporarily.
            tier: if self.pool.is_cold() { Tier::Remote } else { lease.tier() },
            generation: lease.generation(),
            crc32: lease.crc32(),
            lease: GetLease { lease, _timer: timer },
        }
    }

    /// Stores the block of a client. If the block is new on this node, also announces it to the directory nodes and
    /// briefly waits for them, so that lookups on other nodes find it as soon as the put is acknowledged.
    async fn put_for_client(
        &self,
        id: BlockId,
        request: &PutRequest,
        slot: SlotMut,
        deadline: Instant,
    ) -> Result<PutOutcome, BlockStatus> {
        self.pool.incoming.record_client_put(&id);
        let retention = self.retention_of(id.namespace, request);
        let meta = put_meta(request, retention);
        let payload_bytes = slot.len();
        let outcome =
            self.put_block(id, slot, meta, request.ack, PutOrigin::Client(request.trace), deadline).await?;
        self.pool.hit_rates.record_put(&id, payload_bytes);
        if !outcome.existed {
            self.cluster.announce(id, self.announce_timeout).await;
        }
        Ok(outcome)
    }

    /// Stores a copy that another node sends, with its rank. The copy is neither announced nor copied further.
    async fn put_copy(
        &self,
        copy: &IncomingCopy,
        request: &PutRequest,
        slot: SlotMut,
        deadline: Instant,
    ) -> Result<PutOutcome, BlockStatus> {
        let meta = put_meta(request, request.retention);
        let origin = PutOrigin::Copy(copy.purpose, copy.rank);
        let put = self.put_block(copy.id, slot, meta, copy.ack, origin, deadline);
        self.pool.incoming.store(copy, put).await
    }

    /// Stores a block, and counts the put as failed if the store refuses it.
    ///
    /// If the key is already stored with different bytes of the same length, the first version stays and receives this put's
    /// retention and durability. That is not an error, because GPUs round differently when they recompute a block.
    async fn put_block(
        &self,
        id: BlockId,
        slot: SlotMut,
        meta: PutMeta,
        ack: AckLevel,
        origin: PutOrigin,
        deadline: Instant,
    ) -> Result<PutOutcome, BlockStatus> {
        let payload_len = u32::try_from(slot.len()).expect("payloads are bounded by BLOCK_BYTES_MAX");
        match self.store.put_with(id, slot, meta, ack, origin, deadline).await {
            Ok(outcome) => return Ok(outcome),
            Err(PutError::Conflict { .. }) => {}
            Err(error) => return Err(record_put_failure(&error, ack)),
        }

        let repeated = RepeatedPut { payload_len, retention: meta.retention, depth: meta.depth, ack, origin };
        match self.repeat_put(id, repeated, deadline).await {
            Ok(Some(outcome)) => Ok(outcome),
            // The first version was evicted just now. The client sends the block again, here or to another node.
            Ok(None) => Err(record_put_failure(&PutError::Overloaded, ack)),
            Err(error) => Err(record_put_failure(&error, ack)),
        }
    }

    /// Applies a put's retention and durability to a block that is already stored, without receiving its bytes. Returns
    /// `None` if the block is not stored. A stored block with a different length is a conflict, which is counted for the
    /// operator.
    async fn repeat_put(
        &self,
        id: BlockId,
        put: RepeatedPut,
        deadline: Instant,
    ) -> Result<Option<PutOutcome>, PutError> {
        let outcome = self.store.put_stored(id, put, deadline).await;
        if matches!(outcome, Err(PutError::Conflict { .. })) {
            PUT_CONFLICTS.fetch_add(1, Ordering::Relaxed);
        }
        outcome
    }

    /// Returns the retention that the client requested, or else the namespace default.
    fn retention_of(&self, namespace: NamespaceId, request: &PutRequest) -> Retention {
        if request.retention == Retention::default() {
            return self.cluster.default_retention(namespace);
        }
        request.retention
    }
}

fn put_meta(request: &PutRequest, retention: Retention) -> PutMeta {
    let (kind, depth) = BlockKind::unpack_depth(request.depth);
    PutMeta { crc32: request.crc32, retention, depth, kind }
}

/// If a put carries a copy from another node, returns the description by which the pool admits and stores it. Returns
/// `None` for the put of a client.
fn incoming_copy(id: BlockId, request: &PutRequest, len: usize) -> Option<IncomingCopy> {
    let head = request.copy_of?;
    Some(IncomingCopy {
        id,
        payload_len: u32::try_from(len).expect("payloads are bounded by BLOCK_BYTES_MAX"),
        purpose: head.purpose,
        rank: v1::BlockRank {
            age_ms: head.age_ms,
            ..v1::BlockRank::new(request.retention, head.queue, head.idle_ms)
        },
        is_pinned: head.is_pinned,
        ack: request.ack,
    })
}

/// Counts a failed put, and returns its status.
fn record_put_failure(error: &PutError, ack: AckLevel) -> BlockStatus {
    let status = put_status(error, ack);
    PUT_FAILURES.record(status);
    status
}

/// Creates the budget that limits how much of the arena blocks may occupy while their puts wait for the disk. With a slow
/// disk, the rest of the arena then still accepts other puts.
pub(super) fn durable_budget(store: &Store) -> MemoryBudget {
    let bytes = store.stats().host_capacity_bytes / DURABLE_ARENA_DIVISOR;
    MemoryBudget::new(usize::try_from(bytes).unwrap_or(usize::MAX))
}

impl PutSlot {
    /// Waits for memory in the arena. A durable put first waits for its share of `durable_budget`.
    async fn reserve(
        store: &Store,
        durable_budget: &MemoryBudget,
        len: usize,
        ack: AckLevel,
        deadline: Instant,
    ) -> Result<Self, BlockStatus> {
        let started_at = Instant::now();
        let durable_permit = match ack {
            AckLevel::Durable => {
                // A record has at most one sector more than its payload.
                let record_bytes = len + SECTOR_BYTES;
                let permit = durable_budget.acquire(record_bytes, deadline).await;
                Some(permit.ok_or(BlockStatus::DeadlineExceeded)?)
            }
            AckLevel::Host => None,
        };

        let slot = store.reserve(len, deadline).await.map_err(|error| match error {
            ReserveError::TooLarge { .. } => BlockStatus::TooLarge,
            ReserveError::Empty => BlockStatus::BadRequest,
            ReserveError::Deadline if ack == AckLevel::Durable => BlockStatus::DeadlineExceeded,
            ReserveError::Deadline => BlockStatus::Full,
            _ => BlockStatus::ShuttingDown,
        })?;
        Ok(Self { slot, durable_permit, started_at })
    }
}

impl PutFailureGuard {
    /// Consumes the guard without counting a failure.
    fn disarm(self) {
        std::mem::forget(self);
    }
}

impl Drop for PutFailureGuard {
    fn drop(&mut self) {
        PUT_FAILURES.record(self.status);
    }
}

impl AsRef<[u8]> for GetLease {
    fn as_ref(&self) -> &[u8] {
        &self.lease
    }
}

impl AsRef<[u8]> for PutSlot {
    fn as_ref(&self) -> &[u8] {
        &self.slot
    }
}

impl AsMut<[u8]> for PutSlot {
    fn as_mut(&mut self) -> &mut [u8] {
        &mut self.slot
    }
}

/// Converts the error of a put to the status that the client receives.
fn put_status(error: &PutError, ack: AckLevel) -> BlockStatus {
    match error {
        PutError::ChecksumMismatch { .. } => BlockStatus::Corrupt,
        // `Overloaded` asks the client to send the block again, which it does only for durable puts.
        PutError::Overloaded if ack == AckLevel::Durable => BlockStatus::Overloaded,
        PutError::Overloaded => BlockStatus::Full,
        PutError::UnknownDurability => BlockStatus::DeadlineExceeded,
        PutError::NotDurable => BlockStatus::IoError,
        PutError::Closed => BlockStatus::ShuttingDown,
        _ => BlockStatus::BadRequest,
    }
}

#[cfg(test)]
mod tests {
    use hearth_store::StoreConfig;

    use super::*;

    const BLOCK_BYTES: usize = 8 << 20;

    async fn reserve_all(store: &Store, budget: &MemoryBudget, ack: AckLevel) -> Vec<PutSlot> {
        let mut slots = Vec::new();
        let deadline = || Instant::now() + Duration::from_millis(20);
        while let Ok(slot) = PutSlot::reserve(store, budget, BLOCK_BYTES, ack, deadline()).await {
            slots.push(slot);
        }
        slots
    }

    #[tokio::test]
    async fn durable_puts_leave_half_of_the_memory_to_others() {
        let (store, _) = Store::open(StoreConfig::in_memory(512 << 20)).unwrap();
        let budget = durable_budget(&store);
        let durable = reserve_all(&store, &budget, AckLevel::Durable).await;
        let others = reserve_all(&store, &budget, AckLevel::Host).await;
        assert_eq!(durable.len(), 31, "a little less than 256 MiB");
        assert!(others.len() >= 30, "{} other blocks", others.len());
        drop(durable);
        assert!(!reserve_all(&store, &budget, AckLevel::Durable).await.is_empty(), "INV-LEAK");
    }
}
