//! Limits on a listener's connections, request memory and handshake CPU time.
//!
//! When all slots are in use, a new connection evicts the longest-idle connection from the peer with the most connections. An
//! idle client loses nothing, because it reconnects when it needs to. If new connections were refused instead, idle ones
//! could lock out all others (INV-BOUND).
//!
//! A connection is *anonymous* until it has authenticated and sent a request. Anonymous ones are evicted first.

#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::task::Poll;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio_util::sync::{CancellationToken, WaitForCancellationFuture};

/// Number of entries for closed connections that a queue tolerates, in addition to twice the number of open
/// connections.
const CLOSED_ENTRIES_MAX: usize = 16;
/// Anonymous connections are evicted first only if they use more than 1/N of the connections or memory, where N is this
/// value. Without this allowance, each new connection would evict the previous one during its handshake.
const ANONYMOUS_DIVISOR: usize = 8;
/// Peers whose handshakes may use the CPU at the same time.
const TURNS_MAX: usize = 4;
/// Initial backoff for a payload that waits for its memory share. Releasing memory does not notify waiters, so each one
/// polls, and doubles its backoff every time.
const ADMIT_PAUSE_MIN: Duration = Duration::from_millis(1);
/// Maximum backoff for a payload that waits for its memory share. It limits how long released memory stays unused.
const ADMIT_PAUSE_MAX: Duration = ADMIT_PAUSE_MIN.saturating_mul(16);
/// Shortest time between two searches for slow senders, because a search visits every connection.
const SEARCH_INTERVAL_US: u64 = 4_000;
/// The value of `receiving_since_us` while a connection waits for no payload. It lies in the future, so that such a
/// connection is never slow.
const NOT_RECEIVING: u64 = u64::MAX;

/// One listener's connection slots.
#[derive(Debug)]
pub struct ConnectionSlots {
    connections_max: usize,
    bytes_max: usize,
    /// The moment from which all times in microseconds are counted.
    created_at: Instant,
    /// Memory that the requests of all connections occupy.
    held_bytes: AtomicUsize,
    /// The queue of waiting payloads. The oldest one has the only permit.
    waiters: Semaphore,
    /// Size of the oldest waiting payload, or zero if none waits.
    reserved_bytes: AtomicUsize,
    /// Memory of the payloads that were admitted before an older one.
    overtaking_bytes: AtomicUsize,
    /// Time of the last search for slow senders.
    searched_at_us: AtomicU64,
    /// One permit for each handshake that may use the CPU now.
    turns: Semaphore,
    peers: Mutex<PeerTable>,
}

/// The peer that a connection is charged to.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum ConnectionOwner {
    /// Processes on this host.
    Host,
    /// A peer that is known by its address only. The addresses of an IPv6 /64 are one peer, because one host can use all.
    Address(IpAddr),
    /// A tenant, wherever its engines run.
    Tenant(String),
}

/// The open connections of a listener, by peer.
#[derive(Debug, Default)]
struct PeerTable {
    open_count: usize,
    anonymous_count: usize,
    by_owner: HashMap<ConnectionOwner, PeerConnections>,
}

/// The connections of one peer.
#[derive(Debug, Default)]
struct PeerConnections {
    open_count: usize,
    anonymous_count: usize,
    usage: Arc<PeerUsage>,
    /// The connections, the oldest first. Closed ones remain until they outnumber the open ones by more than
    /// [`CLOSED_ENTRIES_MAX`].
    queue: Vec<Arc<SlotState>>,
}

/// Resources that the connections of one peer share.
#[derive(Debug)]
struct PeerUsage {
    held_bytes: AtomicUsize,
    /// The only permit belongs to the handshake of this peer that may use the CPU next.
    turn: Semaphore,
}

/// One connection's state, shared between its slot and the peer table.
#[derive(Debug)]
struct SlotState {
    owner: ConnectionOwner,
    usage: Arc<PeerUsage>,
    opened_at_us: u64,
    active_at_us: AtomicU64,
    /// Time at which the connection started waiting for a payload, or [`NOT_RECEIVING`].
    receiving_since_us: AtomicU64,
    held_bytes: AtomicUsize,
    is_anonymous: AtomicBool,
    is_permanent: AtomicBool,
    is_open: AtomicBool,
    evicted: CancellationToken,
}

/// Request memory in use by one peer, and by all peers.
#[derive(Clone, Copy)]
struct MemoryUse {
    peer_bytes: usize,
    all_bytes: usize,
}

/// One connection's slot. Dropping it frees the slot.
#[derive(Debug)]
pub struct ConnectionSlot {
    slots: Arc<ConnectionSlots>,
    state: Arc<SlotState>,
}

/// Memory that a request occupies. Dropping it releases the memory.
#[derive(Debug)]
pub struct HeldBytes {
    slot: Arc<ConnectionSlot>,
    bytes: usize,
    /// The part of `bytes` that was admitted before an older payload.
    overtaking_bytes: usize,
}

/// The memory that later payloads leave to the oldest waiting one. Dropping it lets the next payload reserve.
struct Reservation<'a> {
    reserved_bytes: &'a AtomicUsize,
    _permit: Option<SemaphorePermit<'a>>,
}

impl ConnectionSlots {
    /// Returns slots for `connections_max` connections, whose requests together may occupy `bytes_max`.
    pub fn new(connections_max: usize, bytes_max: usize) -> Arc<Self> {
        Arc::new(Self {
            connections_max,
            bytes_max,
            created_at: Instant::now(),
            held_bytes: AtomicUsize::new(0),
            waiters: Semaphore::new(1),
            reserved_bytes: AtomicUsize::new(0),
            overtaking_bytes: AtomicUsize::new(0),
            searched_at_us: AtomicU64::new(0),
            turns: Semaphore::new(TURNS_MAX),
            peers: Mutex::default(),
        })
    }

    /// Returns a slot for a new connection from `owner`. If all slots are in use, another connection is evicted first.
    /// Returns `None` if none can be evicted, because all are permanent.
    pub fn take(self: &Arc<Self>, owner: ConnectionOwner) -> Option<ConnectionSlot> {
        let owner = match owner {
            ConnectionOwner::Address(address) => ConnectionOwner::Address(network_of(address)),
            owner => owner,
        };
        let now_us = self.now_us();

        let mut peers = self.peers.lock();
        if peers.open_count >= self.connections_max {
            let is_anonymous_first = peers.anonymous_count > self.connections_max / ANONYMOUS_DIVISOR;
            let victim = if is_anonymous_first { peers.oldest_anonymous()? } else { peers.least_active()? };
            self.evict(&mut peers, &victim);
        }

        let state = peers.open(owner, now_us);
        Some(ConnectionSlot { slots: Arc::clone(self), state })
    }

    /// Number of connections.
    pub fn len(&self) -> usize {
        self.peers.lock().open_count
    }

    /// Whether there is no connection.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Evicts connections as long as `is_short_of_memory` returns true, starting with the peer whose requests use the most
    /// memory. Only connections for which `is_candidate` returns true are evicted, so the shortage may remain.
    fn evict_greediest(
        &self,
        is_short_of_memory: impl Fn() -> bool,
        is_candidate: impl Fn(&SlotState) -> bool,
    ) {
        let anonymous_bytes_max = self.bytes_max / ANONYMOUS_DIVISOR;
        let mut peers = self.peers.lock();
        while is_short_of_memory() {
            let Some(greediest) = peers.greediest(anonymous_bytes_max, &is_candidate) else { return };
            self.evict(&mut peers, &greediest);
        }
    }

    /// Stops counting a connection and its memory, and notifies its task, which has to close the connection.
    fn evict(&self, peers: &mut PeerTable, state: &SlotState) {
        peers.close(state);
        state.evicted.cancel();
        // The connection's task drops its requests soon. Their memory no longer counts.
        self.release(state, usize::MAX);
    }

    /// Charges `bytes` to a connection, its peer and the listener, without checking a limit. Returns the previous peer and
    /// listener totals, which the caller checks against the limits.
    fn charge(&self, state: &SlotState, bytes: usize) -> MemoryUse {
        // The connection's counter is updated last, so that a concurrent eviction subtracts from the two totals only what
        // they contain already.
        let all_bytes = self.held_bytes.fetch_add(bytes, Ordering::Relaxed);
        let peer_bytes = state.usage.held_bytes.fetch_add(bytes, Ordering::Relaxed);
        state.held_bytes.fetch_add(bytes, Ordering::Release);
        MemoryUse { peer_bytes, all_bytes }
    }

    /// Subtracts `bytes` from the totals for a connection, its peer and the listener. It subtracts no more than is counted
    /// for the connection, because an eviction releases the memory before the connection's requests do.
    fn release(&self, state: &SlotState, bytes: usize) {
        let update = state
            .held_bytes
            .fetch_update(Ordering::Acquire, Ordering::Relaxed, |held| Some(held.saturating_sub(bytes)));
        let held_before = update.expect("the update never returns `None`");
        let released_bytes = bytes.min(held_before);

        // A connection without memory waits for no payload.
        if released_bytes == held_before {
            state.receiving_since_us.store(NOT_RECEIVING, Ordering::Relaxed);
        }
        state.usage.held_bytes.fetch_sub(released_bytes, Ordering::Relaxed);
        self.held_bytes.fetch_sub(released_bytes, Ordering::Relaxed);
    }

    /// Whether a peer may receive a payload of `bytes` while the memory `used` is occupied. After the payload, half as much
    /// memory must remain free as the peer occupied before. A single peer thus gets about two thirds of the memory, and with
    /// many peers each gets less.
    ///
    /// *Source*: Choudhury and Hahne, "Dynamic queue length thresholds for shared-memory packet switches", 1998.
    fn is_within_share(&self, bytes: usize, used: MemoryUse) -> bool {
        // A single payload always fits. Otherwise one that exceeds the limit could never be received.
        if used.all_bytes == 0 {
            return true;
        }
        let free_bytes = self.bytes_max.saturating_sub(used.all_bytes);
        used.peer_bytes / 2 + bytes <= free_bytes
    }

    /// Charges a payload of `bytes` to a connection if it fits within the peer's memory share, and returns whether it was
    /// charged. To free memory, the call may evict slow senders: connections that have waited longer than `slow` for a
    /// payload.
    fn try_admit(&self, state: &SlotState, bytes: usize, slow: Duration) -> bool {
        if self.try_charge(state, bytes, usize::MAX) {
            return true;
        }
        if !self.try_begin_search() {
            return false;
        }

        // The peer's own slow senders do not count for its share, because other peers can evict them.
        let Some(peer_bytes) = self.held_without_slow_senders(&state.owner, slow) else { return false };
        self.evict_slow_senders(state, bytes, peer_bytes, slow);
        self.try_charge(state, bytes, peer_bytes)
    }

    /// Counts `bytes` for a connection if they are within its peer's share, and returns whether they are. At most
    /// `peer_bytes_max` of the peer's memory count against that share.
    fn try_charge(&self, state: &SlotState, bytes: usize, peer_bytes_max: usize) -> bool {
        let used = MemoryUse { peer_bytes: state.peer_held(), all_bytes: self.held() };
        if !self.is_within_share(bytes, used.with_peer_bytes_max(peer_bytes_max)) {
            return false;
        }

        // Another thread may have taken the memory since the check.
        let used_before = self.charge(state, bytes);
        if !self.is_within_share(bytes, used_before.with_peer_bytes_max(peer_bytes_max)) {
            self.release(state, bytes);
            return false;
        }
        true
    }

    /// Queues a payload of `bytes` behind the other payloads that wait for memory, and returns when it is the oldest one.
    /// Later payloads then leave `bytes` free for it, until the reservation is dropped.
    async fn reserve(&self, bytes: usize) -> Reservation<'_> {
        // The semaphore is never closed.
        let permit = self.waiters.acquire().await.ok();
        self.reserved_bytes.store(bytes, Ordering::Relaxed);
        Reservation { reserved_bytes: &self.reserved_bytes, _permit: permit }
    }

    /// Whether a payload of `bytes` may be admitted before the oldest waiting payload, which needs `reserved_bytes`. All
    /// overtaking payloads together must leave that memory free, so that the oldest one fits as soon as the payloads
    /// admitted before it have arrived.
    fn may_overtake(&self, bytes: usize, reserved_bytes: usize) -> bool {
        // `bytes` counts twice: a payload also leaves its own size free, so that stalled large payloads do not block
        // small ones.
        self.overtaking_bytes.load(Ordering::Relaxed) + 2 * bytes + reserved_bytes <= self.bytes_max
    }

    /// Returns whether the caller may search for slow senders now, and if so records the time. Searches are at least
    /// [`SEARCH_INTERVAL_US`] apart, because each one visits every connection.
    fn try_begin_search(&self) -> bool {
        let now_us = self.now_us();
        let update = self.searched_at_us.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |last_us| {
            if now_us >= last_us + SEARCH_INTERVAL_US { Some(now_us) } else { None }
        });
        update.is_ok()
    }

    /// Returns the bytes that the connections of `owner` occupy, except for those that have waited longer than `slow` for
    /// a payload. Returns `None` if the owner has no open connection.
    fn held_without_slow_senders(&self, owner: &ConnectionOwner, slow: Duration) -> Option<usize> {
        let peers = self.peers.lock();
        let peer = peers.by_owner.get(owner)?;
        let timely = peer.queue.iter().filter(|state| !self.is_slow_sender(state, slow));
        Some(timely.map(|state| state.held()).sum())
    }

    /// Evicts connections that have waited longer than `slow` for a payload, until a payload of `bytes` for the connection
    /// `waiting` is within its peer's share. `peer_bytes` is the memory that counts against that share. Peers that occupy
    /// less memory than `waiting`'s peer keep their connections.
    fn evict_slow_senders(&self, waiting: &SlotState, bytes: usize, peer_bytes: usize, slow: Duration) {
        let is_short_of_memory =
            || !self.is_within_share(bytes, MemoryUse { peer_bytes, all_bytes: self.held() });
        let is_candidate = |other: &SlotState| {
            !std::ptr::eq(other, waiting)
                && other.peer_held() >= waiting.peer_held()
                && self.is_slow_sender(other, slow)
        };
        self.evict_greediest(is_short_of_memory, is_candidate);
    }

    /// Whether a connection has waited longer than `slow` for a payload.
    fn is_slow_sender(&self, state: &SlotState, slow: Duration) -> bool {
        self.elapsed_since(&state.receiving_since_us) > slow
    }

    /// Returns the bytes that the requests of all connections occupy.
    fn held(&self) -> usize {
        self.held_bytes.load(Ordering::Relaxed)
    }

    fn elapsed_since(&self, moment_us: &AtomicU64) -> Duration {
        let elapsed_us = self.now_us().saturating_sub(moment_us.load(Ordering::Relaxed));
        Duration::from_micros(elapsed_us)
    }

    fn now_us(&self) -> u64 {
        u64::try_from(self.created_at.elapsed().as_micros()).unwrap_or(u64::MAX)
    }
}

impl MemoryUse {
    /// Returns these totals with the peer's memory limited to `peer_bytes_max`.
    fn with_peer_bytes_max(self, peer_bytes_max: usize) -> Self {
        Self { peer_bytes: self.peer_bytes.min(peer_bytes_max), all_bytes: self.all_bytes }
    }
}

/// Returns the address under which a peer's connections are counted: an IPv4 address itself, or an IPv6 address's /64 prefix,
/// because one host can use all addresses in that prefix.
fn network_of(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & (u128::MAX << 64)).into(),
        address @ IpAddr::V4(_) => address,
    }
}

impl Default for PeerUsage {
    fn default() -> Self {
        Self { held_bytes: AtomicUsize::new(0), turn: Semaphore::new(1) }
    }
}

impl SlotState {
    fn is_open(&self) -> bool {
        self.is_open.load(Ordering::Relaxed)
    }

    fn is_permanent(&self) -> bool {
        self.is_permanent.load(Ordering::Relaxed)
    }

    fn is_evictable(&self) -> bool {
        self.is_open() && !self.is_permanent()
    }

    fn is_anonymous(&self) -> bool {
        self.is_anonymous.load(Ordering::Relaxed)
    }

    fn active_at_us(&self) -> u64 {
        self.active_at_us.load(Ordering::Relaxed)
    }

    /// Returns the bytes that the requests of this connection occupy.
    fn held(&self) -> usize {
        self.held_bytes.load(Ordering::Relaxed)
    }

    /// Returns the request memory, in bytes, that this connection's peer holds across all its connections.
    fn peer_held(&self) -> usize {
        self.usage.held_bytes.load(Ordering::Relaxed)
    }
}

impl PeerTable {
    /// Adds a connection of `owner`, and returns its state. The connection counts as anonymous until it has authenticated
    /// and sent a request.
    fn open(&mut self, owner: ConnectionOwner, now_us: u64) -> Arc<SlotState> {
        let peer = self.by_owner.entry(owner.clone()).or_default();
        let state = Arc::new(SlotState {
            owner,
            usage: Arc::clone(&peer.usage),
            opened_at_us: now_us,
            active_at_us: AtomicU64::new(now_us),
            receiving_since_us: AtomicU64::new(NOT_RECEIVING),
            held_bytes: AtomicUsize::new(0),
            is_anonymous: AtomicBool::new(true),
            is_permanent: AtomicBool::new(false),
            is_open: AtomicBool::new(true),
            evicted: CancellationToken::new(),
        });

        peer.open_count += 1;
        peer.anonymous_count += 1;
        peer.queue.push(Arc::clone(&state));
        self.open_count += 1;
        self.anonymous_count += 1;
        state
    }

    /// Returns the anonymous connection to evict first: the oldest one of the peer that has most anonymous connections.
    fn oldest_anonymous(&self) -> Option<Arc<SlotState>> {
        let peers = self.by_owner.values();
        let peer = peers.max_by_key(|peer| (peer.anonymous_count, Reverse(peer.oldest_opened_at_us())))?;
        peer.queue.iter().find(|state| state.is_anonymous()).cloned()
    }

    /// Returns the least active connection of the peer that has most connections. `None` if all are permanent.
    fn least_active(&self) -> Option<Arc<SlotState>> {
        let peers = self.by_owner.values().filter(|peer| peer.has_evictable_connection());
        let peer = peers.max_by_key(|peer| (peer.open_count, Reverse(peer.oldest_opened_at_us())))?;
        peer.least_active()
    }

    /// Returns the connection to evict when memory is short, among those that occupy memory and satisfy `is_candidate`.
    /// The peer that occupies most memory is chosen, then its connection that occupies most, and then the least active
    /// one.
    ///
    /// Anonymous connections come before all others if together they occupy more than `anonymous_bytes_max`.
    fn greediest(
        &self,
        anonymous_bytes_max: usize,
        is_candidate: impl Fn(&SlotState) -> bool,
    ) -> Option<Arc<SlotState>> {
        let connections = self.by_owner.values().flat_map(|peer| &peer.queue);
        let candidates =
            connections.filter(|state| state.is_evictable() && state.held() > 0 && is_candidate(state));

        let anonymous = candidates.clone().filter(|state| state.is_anonymous());
        let anonymous_bytes: usize = anonymous.map(|state| state.held()).sum();
        let is_anonymous_first = anonymous_bytes > anonymous_bytes_max;

        let greediest = candidates.max_by_key(|state| {
            let comes_first = is_anonymous_first && state.is_anonymous();
            (comes_first, state.peer_held(), state.held(), Reverse(state.active_at_us()))
        });
        greediest.cloned()
    }

    /// Stops counting a connection as anonymous.
    fn confirm(&mut self, state: &SlotState) {
        let was_anonymous = state.is_anonymous.swap(false, Ordering::Relaxed);
        if was_anonymous && let Some(peer) = self.by_owner.get_mut(&state.owner) {
            peer.anonymous_count -= 1;
            self.anonymous_count -= 1;
        }
    }

    /// Stops counting a connection, which frees its slot, and forgets its peer if that has no other connection.
    fn close(&mut self, state: &SlotState) {
        // An evicted connection is closed a second time when its slot is dropped.
        let was_open = state.is_open.swap(false, Ordering::Relaxed);
        if !was_open {
            return;
        }

        // A closed connection counts neither as anonymous nor as open.
        self.confirm(state);
        self.open_count -= 1;
        let Some(peer) = self.by_owner.get_mut(&state.owner) else { return };
        peer.open_count -= 1;

        if peer.open_count == 0 {
            self.by_owner.remove(&state.owner);
        } else if peer.queue.len() > 2 * peer.open_count + CLOSED_ENTRIES_MAX {
            // Closed connections are removed in bulk, because each removal visits the whole queue.
            peer.queue.retain(|state| state.is_open());
        }
    }
}

impl PeerConnections {
    /// Returns the time at which the peer's oldest open connection was opened. It breaks ties between peers with equally
    /// many connections: the peer that arrived first loses a connection.
    fn oldest_opened_at_us(&self) -> Option<u64> {
        let oldest = self.queue.iter().find(|state| state.is_open())?;
        Some(oldest.opened_at_us)
    }

    fn has_evictable_connection(&self) -> bool {
        self.queue.iter().any(|state| state.is_evictable())
    }

    /// Returns the peer's longest-idle connection, or `None` if all are permanent. The search is exact, because an
    /// approximation such as CLOCK would evict the oldest connections during a wave of new clients, and those carry node
    /// heartbeats.
    fn least_active(&self) -> Option<Arc<SlotState>> {
        let evictable = self.queue.iter().filter(|state| state.is_evictable());
        evictable.min_by_key(|state| state.active_at_us()).cloned()
    }
}

impl ConnectionSlot {
    /// Counts the connection against `owner`'s limits from now on. The owner may be, for example, the tenant that the
    /// certificate names. The connection counts as anonymous until the next [`Self::confirm`].
    pub fn set_owner(&mut self, owner: ConnectionOwner) {
        let now_us = self.slots.now_us();
        let mut peers = self.slots.peers.lock();
        // A connection that was just evicted must close. A new state would lose the notification.
        if !self.state.evicted.is_cancelled() {
            peers.close(&self.state);
            self.state = peers.open(owner, now_us);
        }
    }

    /// Records that the peer has sent a request after authenticating, if it has to. The connection is then no longer
    /// anonymous, and so no longer among the first to be evicted. Only the first call takes a lock.
    pub fn confirm(&self) {
        if self.state.is_anonymous() {
            self.slots.peers.lock().confirm(&self.state);
        }
    }

    /// Runs CPU-intensive `work` for a peer that has not authenticated, such as a TLS handshake, and returns its output.
    ///
    /// Each poll of `work` needs a permit. A peer holds one permit at a time, and only a few peers hold permits concurrently.
    /// A handshake flood therefore delays the flooding peer, and other peers by only one poll.
    pub async fn in_turns<T>(&self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        loop {
            // The semaphores are never closed.
            let peer_turn = self.state.usage.turn.acquire().await;
            let listener_turn = self.slots.turns.acquire().await;
            // Other tasks of this thread run between two polls.
            tokio::task::yield_now().await;
            if let Poll::Ready(output) = futures::poll!(&mut work) {
                return output;
            }

            drop(peer_turn);
            drop(listener_turn);
            // The work wakes this task when it can continue.
            futures::pending!();
        }
    }

    /// Records peer activity on the connection.
    pub fn record_activity(&self) {
        self.state.active_at_us.store(self.slots.now_us(), Ordering::Relaxed);
    }

    /// Time since the peer last used the connection.
    pub fn inactive_for(&self) -> Duration {
        self.slots.elapsed_since(&self.state.active_at_us)
    }

    /// Returns whether requests on this connection occupy memory now. It is always true for a permanent connection, whose
    /// memory is not counted.
    pub fn has_requests(&self) -> bool {
        self.state.held() > 0 || self.state.is_permanent()
    }

    /// Exempts the connection from eviction, and from the limit on the memory that [`Self::hold`] counts. It is for peers
    /// that this process trusts, such as other nodes.
    pub fn make_permanent(&self) {
        self.confirm();
        self.state.is_permanent.store(true, Ordering::Relaxed);
    }

    /// Waits until this connection is evicted, after which it must close.
    pub fn evicted(&self) -> WaitForCancellationFuture<'_> {
        self.state.evicted.cancelled()
    }

    /// Whether this connection has been evicted.
    pub fn is_evicted(&self) -> bool {
        self.state.evicted.is_cancelled()
    }

    /// Charges `bytes` of request memory to this connection. If all connections together exceed the limit, connections from
    /// the peer that uses the most are evicted, possibly including this connection.
    pub fn hold(self: &Arc<Self>, bytes: usize) -> HeldBytes {
        let mut held = HeldBytes { slot: Arc::clone(self), bytes: 0, overtaking_bytes: 0 };
        held.grow(bytes);
        held
    }

    /// Waits until a payload of `bytes` is within the peer's memory share, and counts it until the result is dropped. Later
    /// payloads leave enough memory for the oldest waiting one, so that it does not starve.
    ///
    /// To free memory, the call evicts connections that have waited longer than `slow` for their payload, unless their
    /// peer occupies less memory than this connection's peer.
    ///
    /// *Cancel safety*: nothing is counted. The caller limits the wait.
    pub async fn admit(self: &Arc<Self>, bytes: usize, slow: Duration) -> HeldBytes {
        let mut becoming_oldest = pin!(self.slots.reserve(bytes));
        let mut reservation = None;
        let mut pause = ADMIT_PAUSE_MIN;
        loop {
            let reserved_bytes = self.slots.reserved_bytes.load(Ordering::Relaxed);
            let is_oldest = reservation.is_some() || reserved_bytes == 0;
            if is_oldest || self.slots.may_overtake(bytes, reserved_bytes) {
                let is_admitted = self.slots.try_admit(&self.state, bytes, slow);
                if is_admitted {
                    let overtaking_bytes = if is_oldest { 0 } else { bytes };
                    self.slots.overtaking_bytes.fetch_add(overtaking_bytes, Ordering::Relaxed);
                    return HeldBytes { slot: Arc::clone(self), bytes, overtaking_bytes };
                }
            }

            // The payload tries again when it has become the oldest waiting one, or after a pause.
            tokio::select! {
                biased;
                reserved = &mut becoming_oldest, if reservation.is_none() => reservation = Some(reserved),
                () = tokio::time::sleep(pause) => pause = (pause * 2).min(ADMIT_PAUSE_MAX),
            }
        }
    }

    /// Records that the connection starts waiting for an [admitted](Self::admit) payload. If that takes too long, other
    /// connections may evict this one as a slow sender. The wait ends when the connection no longer holds any memory.
    pub fn start_receiving(&self) {
        self.state.receiving_since_us.fetch_min(self.slots.now_us(), Ordering::Relaxed);
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        self.slots.peers.lock().close(&self.state);
    }
}

impl HeldBytes {
    /// Adds `bytes` to the memory that this request occupies. If all connections together then exceed the limit,
    /// connections are evicted as by [`ConnectionSlot::hold`]. Nothing is counted for a permanent or an evicted
    /// connection.
    pub fn grow(&mut self, bytes: usize) {
        let slots = &self.slot.slots;
        let state = &self.slot.state;
        // An evicted connection closes soon, and must not cause other evictions.
        if state.is_permanent() || state.evicted.is_cancelled() {
            return;
        }

        self.bytes += bytes;
        let used_before = slots.charge(state, bytes);
        if used_before.all_bytes + bytes > slots.bytes_max {
            slots.evict_greediest(|| slots.held() > slots.bytes_max, |_| true);
        }
    }

    /// Releases all charged memory, so that this value can be reused for the next message.
    pub fn clear(&mut self) {
        if self.overtaking_bytes > 0 {
            self.slot.slots.overtaking_bytes.fetch_sub(self.overtaking_bytes, Ordering::Relaxed);
            self.overtaking_bytes = 0;
        }
        if self.bytes > 0 {
            self.slot.slots.release(&self.slot.state, self.bytes);
            self.bytes = 0;
        }
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.reserved_bytes.store(0, Ordering::Relaxed);
    }
}

impl Drop for HeldBytes {
    fn drop(&mut self) {
        self.clear();
    }
}
