//! A block store in memory, for tests. It can fail, wait and return wrong data, and it counts what is in use.
#![allow(dead_code, unreachable_pub)]

mod arena;

use std::collections::HashMap;
use std::future::Future;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use hearth_fabric::{
    Arena, BlockBuf, BlockService, BlockStatus, Caller, ConnectionOptions, ConnectionTimeouts, CopyHead,
    GetCompletion, GetHit, GetItem, GetRequest, PeerInfo, PutAck, PutCompletion, PutItem, PutRequest,
    RequestSummary, TierBits, TransferMemory, Transport,
};
use hearth_proto::limits::DEADLINE_GRACE_MS;
use hearth_proto::{
    AckLevel, BlockKey, ClusterId, CopyPurpose, Generation, Incarnation, NamespaceId, NodeId, Retention,
    Tier, Urgency, v1,
};
use hearth_tls::Tls;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};

pub const CLUSTER: ClusterId = ClusterId([7; 16]);
pub const INCARNATION: Incarnation = Incarnation(3);
/// Longer than any test may take, also on emulated processors.
pub const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// A fault of one block.
#[derive(Clone)]
pub enum Fault {
    WrongCrc,
    ZeroGeneration,
    Fails(BlockStatus),
    /// Waits for a permit of the gate, at get and at put.
    Waits(Arc<Semaphore>),
    /// Waits for the disk, and then occupies its thread with a checksum that lasts until this many run at once.
    SlowChecksum(usize),
}

/// Counts objects that are in use, and their largest number.
#[derive(Default)]
pub struct Gauge {
    now: AtomicUsize,
    peak: AtomicUsize,
    changed: Notify,
}

impl Gauge {
    fn acquire(self: &Arc<Self>) -> GaugeGuard {
        let now = self.now.fetch_add(1, Ordering::SeqCst) + 1;
        self.peak.fetch_max(now, Ordering::SeqCst);
        self.changed.notify_waiters();
        GaugeGuard(Arc::clone(self))
    }

    pub fn now(&self) -> usize {
        self.now.load(Ordering::SeqCst)
    }

    pub fn peak(&self) -> usize {
        self.peak.load(Ordering::SeqCst)
    }

    /// Waits until `count` objects are in use.
    pub async fn reaches(&self, count: usize) {
        let reached = async {
            loop {
                let changed = self.changed.notified();
                tokio::pin!(changed);
                changed.as_mut().enable();
                if self.now() == count {
                    return;
                }
                changed.await;
            }
        };
        let waited = tokio::time::timeout(TEST_TIMEOUT, reached).await;
        assert!(waited.is_ok(), "{} are in use, expected {count}", self.now());
    }
}

pub struct GaugeGuard(Arc<Gauge>);

impl Drop for GaugeGuard {
    fn drop(&mut self) {
        self.0.now.fetch_sub(1, Ordering::SeqCst);
        self.0.changed.notify_waiters();
    }
}

pub struct Lease {
    bytes: Bytes,
    _guard: GaugeGuard,
}

impl AsRef<[u8]> for Lease {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

pub struct Slot {
    bytes: Vec<u8>,
    _guard: GaugeGuard,
}

impl AsRef<[u8]> for Slot {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl AsMut<[u8]> for Slot {
    fn as_mut(&mut self) -> &mut [u8] {
        &mut self.bytes
    }
}

#[derive(Clone)]
struct StoredBlock {
    bytes: Bytes,
    crc32: u32,
    generation: Generation,
}

pub struct MemoryService {
    /// Contains the blocks that clients on this host may read in place.
    arena: arena::TestArena,
    blocks: Mutex<HashMap<(NamespaceId, BlockKey), StoredBlock>>,
    faults: Mutex<HashMap<BlockKey, Fault>>,
    /// The urgency of the last get of each block.
    urgencies: Mutex<HashMap<BlockKey, Urgency>>,
    info: Mutex<PeerInfo>,
    generation: AtomicU64,
    /// The blocks that callers have demoted.
    pub demoted: Mutex<Vec<BlockKey>>,
    /// The outcomes of requests with a trace.
    pub summaries: Mutex<Vec<RequestSummary>>,
    /// Leases, slots and lookups that exist.
    pub leased: Arc<Gauge>,
    /// Lookups and puts that wait at a gate.
    pub waiting: Arc<Gauge>,
    /// The heads of the copies that other nodes have sent.
    pub copies: Mutex<Vec<CopyHead>>,
    /// The puts without a payload that have found their block.
    pub stored_puts: Mutex<Vec<PutRequest>>,
    /// The retentions that callers have set, also of blocks that are not stored.
    pub retentions: Mutex<HashMap<BlockKey, Retention>>,
    /// Puts whose bytes did not match their crc32.
    pub corrupt_puts: AtomicUsize,
    /// Attempts to reserve a slot.
    pub reservations: AtomicUsize,
    /// Slots that may be reserved.
    pub slots: Arc<Semaphore>,
    /// Memory for payloads that are being received.
    receive_bytes_max: usize,
    /// The certificates with which the servers of this service authenticate their callers.
    pub tls: OnceLock<Tls>,
}

impl Default for MemoryService {
    fn default() -> Self {
        let info = PeerInfo {
            node_id: NodeId(5),
            incarnation: INCARNATION,
            cluster_id: CLUSTER,
            block_bytes_max: hearth_proto::limits::BLOCK_BYTES_MAX,
        };
        Self {
            arena: arena::TestArena::new(arena::ARENA_BYTES),
            blocks: Mutex::default(),
            faults: Mutex::default(),
            urgencies: Mutex::default(),
            info: Mutex::new(info),
            generation: AtomicU64::new(1),
            demoted: Mutex::default(),
            summaries: Mutex::default(),
            leased: Arc::default(),
            waiting: Arc::default(),
            copies: Mutex::default(),
            stored_puts: Mutex::default(),
            retentions: Mutex::default(),
            corrupt_puts: AtomicUsize::new(0),
            reservations: AtomicUsize::new(0),
            slots: Arc::new(Semaphore::new(1_000_000)),
            receive_bytes_max: usize::MAX,
            tls: OnceLock::new(),
        }
    }
}

impl MemoryService {
    /// Creates a service with an arena of `len` bytes, whose pages are allocated when they are used.
    pub fn with_arena_bytes(len: usize) -> Self {
        Self { arena: arena::TestArena::new(len), ..Self::default() }
    }

    pub fn with_slots(count: usize) -> Self {
        Self { slots: Arc::new(Semaphore::new(count)), ..Self::default() }
    }

    pub fn with_receive_bytes_max(receive_bytes_max: usize) -> Self {
        Self { receive_bytes_max, ..Self::default() }
    }

    pub fn info(&self, change: impl FnOnce(&mut PeerInfo)) {
        change(&mut self.info.lock());
    }

    pub fn store(&self, key: BlockKey, bytes: impl Into<Bytes>) {
        let bytes = self.arena.copy_in(&bytes.into());
        let crc32 = crc32fast::hash(&bytes);
        let generation = Generation(self.generation.fetch_add(1, Ordering::Relaxed));
        let stored = StoredBlock { bytes, crc32, generation };
        self.blocks.lock().insert((NamespaceId::DEFAULT, key), stored);
    }

    pub fn fault(&self, key: BlockKey, fault: Fault) {
        self.faults.lock().insert(key, fault);
    }

    pub fn holds(&self, key: BlockKey) -> bool {
        self.holds_of(NamespaceId::DEFAULT, key)
    }

    pub fn holds_of(&self, namespace: NamespaceId, key: BlockKey) -> bool {
        self.blocks.lock().contains_key(&(namespace, key))
    }

    pub fn urgency_of(&self, key: BlockKey) -> Option<Urgency> {
        self.urgencies.lock().get(&key).copied()
    }

    fn fault_of(&self, key: BlockKey) -> Option<Fault> {
        self.faults.lock().get(&key).cloned()
    }

    async fn apply_fault(&self, fault: Option<&Fault>) -> Result<(), BlockStatus> {
        match fault {
            Some(Fault::Fails(status)) => Err(*status),
            Some(Fault::Waits(gate)) => {
                let _waits = self.waiting.acquire();
                gate.acquire().await.expect("gates stay open").forget();
                Ok(())
            }
            Some(Fault::SlowChecksum(count)) => {
                // Like a read from a disk, this is completed by a thread outside the runtime.
                let read = || std::thread::sleep(Duration::from_millis(20));
                tokio::task::spawn_blocking(read).await.expect("sleeping does not panic");
                let _verifies = self.waiting.acquire();
                let deadline = Instant::now() + TEST_TIMEOUT / 4;
                while self.waiting.peak() < *count && Instant::now() < deadline {
                    std::thread::sleep(Duration::from_millis(1));
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }
}

impl BlockService for MemoryService {
    type Lease = Lease;
    type Slot = Slot;

    fn tls(&self) -> Option<&Tls> {
        self.tls.get()
    }

    /// Tenants share the default namespace, so that they find the blocks that a test has stored.
    fn namespace(&self, _: &Caller) -> Result<NamespaceId, String> {
        Ok(NamespaceId::DEFAULT)
    }

    fn arena(&self) -> Option<Arena<'_>> {
        Some(self.arena.shared())
    }

    fn peer_info(&self) -> PeerInfo {
        *self.info.lock()
    }

    async fn get(
        &self,
        namespace: NamespaceId,
        GetRequest { key, urgency, .. }: GetRequest,
        _deadline: Instant,
    ) -> Result<GetHit<Lease>, BlockStatus> {
        self.urgencies.lock().insert(key, urgency);
        let guard = self.leased.acquire();
        let fault = self.fault_of(key);
        self.apply_fault(fault.as_ref()).await?;
        let stored = self.blocks.lock().get(&(namespace, key)).cloned().ok_or(BlockStatus::Miss)?;
        let wrong_crc = matches!(fault, Some(Fault::WrongCrc));
        let zero_generation = matches!(fault, Some(Fault::ZeroGeneration));
        Ok(GetHit {
            lease: Lease { bytes: stored.bytes, _guard: guard },
            tier: Tier::Host,
            generation: if zero_generation { Generation(0) } else { stored.generation },
            crc32: if wrong_crc { !stored.crc32 } else { stored.crc32 },
        })
    }

    fn receive_bytes_max(&self) -> usize {
        self.receive_bytes_max
    }

    async fn reserve(
        &self,
        _: NamespaceId,
        len: usize,
        _: AckLevel,
        _deadline: Instant,
    ) -> Result<Slot, BlockStatus> {
        self.reservations.fetch_add(1, Ordering::SeqCst);
        self.slots.acquire().await.expect("slots stay open").forget();
        Ok(Slot { bytes: vec![0; len], _guard: self.leased.acquire() })
    }

    async fn put(
        &self,
        namespace: NamespaceId,
        request: PutRequest,
        slot: Slot,
        _deadline: Instant,
    ) -> Result<PutAck, BlockStatus> {
        self.apply_fault(self.fault_of(request.key).as_ref()).await?;
        if crc32fast::hash(slot.as_ref()) != request.crc32 {
            self.corrupt_puts.fetch_add(1, Ordering::SeqCst);
            return Err(BlockStatus::Corrupt);
        }
        self.copies.lock().extend(request.copy_of);
        let mut blocks = self.blocks.lock();
        if let Some(stored) = blocks.get(&(namespace, request.key)) {
            return Ok(PutAck { generation: stored.generation, existed: true });
        }
        let generation = Generation(self.generation.fetch_add(1, Ordering::Relaxed));
        let bytes = self.arena.copy_in(slot.as_ref());
        blocks.insert((namespace, request.key), StoredBlock { bytes, crc32: request.crc32, generation });
        Ok(PutAck { generation, existed: false })
    }

    async fn put_stored(
        &self,
        namespace: NamespaceId,
        request: PutRequest,
        len: usize,
        _deadline: Instant,
    ) -> Result<PutAck, BlockStatus> {
        self.apply_fault(self.fault_of(request.key).as_ref()).await?;
        let stored = self.blocks.lock().get(&(namespace, request.key)).cloned().ok_or(BlockStatus::Miss)?;
        if stored.bytes.len() != len {
            return Err(BlockStatus::BadRequest);
        }
        self.stored_puts.lock().push(request);
        Ok(PutAck { generation: stored.generation, existed: true })
    }

    fn retain(&self, namespace: NamespaceId, key: BlockKey, retention: Retention) -> BlockStatus {
        if let Some(Fault::Fails(status)) = self.fault_of(key) {
            return status;
        }
        self.retentions.lock().insert(key, retention);
        if self.holds_of(namespace, key) { BlockStatus::Ok } else { BlockStatus::Miss }
    }

    fn contains(&self, namespace: NamespaceId, key: BlockKey) -> TierBits {
        let is_stored = self.blocks.lock().contains_key(&(namespace, key));
        if is_stored { TierBits::NONE.with(Tier::Host) } else { TierBits::NONE }
    }

    fn record_request(&self, _: NamespaceId, summary: &RequestSummary) {
        self.summaries.lock().push(*summary);
    }

    fn demote(&self, namespace: NamespaceId, key: BlockKey) -> BlockStatus {
        let is_stored = !self.contains(namespace, key).is_empty();
        if is_stored {
            self.demoted.lock().push(key);
        }
        if is_stored { BlockStatus::Ok } else { BlockStatus::Miss }
    }

    async fn remove(&self, namespace: NamespaceId, key: BlockKey) -> BlockStatus {
        match self.blocks.lock().remove(&(namespace, key)) {
            Some(_) => BlockStatus::Ok,
            None => BlockStatus::Miss,
        }
    }
}

/// Returns a different key for each number.
pub fn key(number: u32) -> BlockKey {
    let mut bytes = [0x5a; 32];
    bytes[..4].copy_from_slice(&number.to_le_bytes());
    BlockKey(bytes)
}

/// Returns bytes that differ for each number and each position.
pub fn payload(number: u32, len: usize) -> Bytes {
    let mut bytes = vec![0; len];
    hearth_content::fill(&key(number), &mut bytes);
    bytes.into()
}

/// Returns the options of an RDMA connection. All share their memory, whose registration is slow on emulated processors.
/// Those also transfer only 2 MB/s, so a frame may wait behind the device's writes for longer than the default stall timeout.
pub fn rdma_options() -> ConnectionOptions {
    static MEMORY: LazyLock<TransferMemory> = LazyLock::new(TransferMemory::default);
    let timeouts = ConnectionTimeouts { stall: TEST_TIMEOUT, ..ConnectionTimeouts::default() };
    ConnectionOptions {
        cluster: Some(CLUSTER),
        memory: MEMORY.clone(),
        timeouts,
        ..ConnectionOptions::default()
    }
}

pub fn test_deadline() -> Instant {
    Instant::now() + TEST_TIMEOUT
}

pub fn get_items(numbers: impl IntoIterator<Item = u32>, capacity: usize) -> Vec<GetItem> {
    let item = |number| GetItem { key: key(number), buffer: BlockBuf::with_capacity(capacity) };
    numbers.into_iter().map(item).collect()
}

/// Returns the head of a copy between nodes, with a rank that differs from all defaults.
pub fn copy_head(namespace: NamespaceId) -> CopyHead {
    CopyHead {
        namespace,
        purpose: CopyPurpose::Replica,
        queue: v1::EvictionQueue::Normal,
        idle_ms: 1_234,
        age_ms: 5_678,
        is_pinned: true,
    }
}

pub fn put_items(numbers: impl IntoIterator<Item = u32>, len: usize) -> Vec<PutItem> {
    numbers.into_iter().map(|number| PutItem::new(key(number), payload(number, len))).collect()
}

/// Returns all completions of a get in the order of its items. Verifies that each block completes exactly once.
pub async fn get_all(
    connection: &impl Transport,
    items: Vec<GetItem>,
    deadline: Instant,
) -> Vec<GetCompletion> {
    let count = items.len();
    let mut stream = connection.get(items, Incarnation(0), Urgency::Normal, deadline);
    let mut completions = Vec::with_capacity(count);
    while let Some(completion) = stream.next().await {
        completions.push(completion);
    }
    completions.sort_by_key(|completion| completion.index);
    let indexes: Vec<u32> = completions.iter().map(|completion| completion.index).collect();
    assert_eq!(indexes, (0..count as u32).collect::<Vec<_>>(), "every block completes exactly once");
    completions
}

/// Returns all completions of a put in the order of its items. Verifies that each block completes exactly once.
pub async fn put_all(
    connection: &impl Transport,
    items: Vec<PutItem>,
    deadline: Instant,
) -> Vec<PutCompletion> {
    let count = items.len();
    let mut stream = connection.put(items, deadline);
    let mut completions = Vec::with_capacity(count);
    while let Some(completion) = stream.next().await {
        completions.push(completion);
    }
    completions.sort_by_key(|completion| completion.index);
    let indexes: Vec<u32> = completions.iter().map(|completion| completion.index).collect();
    assert_eq!(indexes, (0..count as u32).collect::<Vec<_>>(), "every block completes exactly once");
    completions
}

/// Returns the failures of a get, `None` for each block that arrived.
pub fn failures(completions: &[GetCompletion]) -> Vec<Option<BlockStatus>> {
    completions.iter().map(|completion| completion.result.as_ref().err().copied()).collect()
}

/// Fails the test if `future` takes longer than [`TEST_TIMEOUT`].
pub async fn in_time<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(TEST_TIMEOUT, future).await.expect("the test exceeded its timeout")
}

/// Runs a call whose deadline is `timeout` from now, and fails the test if the call outlasts the grace period after that
/// deadline (INV-DEADLINE). The grace period is counted in ticks, so it pauses while a busy machine suspends the thread.
pub async fn within_deadline<T>(timeout: Duration, call: impl Future<Output = T>) -> T {
    let grace_period = async {
        tokio::time::sleep(timeout).await;
        let mut ticks = tokio::time::interval(Duration::from_millis(1));
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        for _ in 0..DEADLINE_GRACE_MS {
            ticks.tick().await;
        }
    };
    tokio::select! {
        biased;
        output = call => output,
        () = grace_period => panic!("INV-DEADLINE: a call has exceeded its timeout of {timeout:?}"),
    }
}

/// Waits until this runtime runs no task but the test (INV-LEAK).
pub async fn wait_until_no_tasks() {
    let metrics = tokio::runtime::Handle::current().metrics();
    in_time(async {
        while metrics.num_alive_tasks() > 0 {
            tokio::task::yield_now().await;
        }
    })
    .await;
}
