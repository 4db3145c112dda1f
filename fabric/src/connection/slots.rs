//! Limits for the connections of a listener, for the memory of their requests, and for the CPU time of their handshakes.
//!
//! When all slots are in use, a new connection takes the place of another one: of the peer that has most of them, the
//! connection that has been inactive for longest. An idle client loses nothing, because it connects again when it needs
//! to. If new connections were refused instead, idle ones could lock out all others (INV-BOUND).
//!
//! A connection is *anonymous* until it has authenticated and sent a request. Anonymous ones are evicted first.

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
const CLOSED_MAX: usize = 16;
/// Anonymous connections are evicted first only if they use more than 1/N of the connections or of the memory, where N
/// is this value. Without this allowance, each new connection would evict the previous one during its handshake.
const ANONYMOUS_DIVISOR: usize = 8;
/// Peers whose handshakes may use the CPU at the same time.
const TURNS_MAX: usize = 4;
/// First and longest pause of a payload that waits for its share of the memory.
const ADMIT_PAUSE_MIN: Duration = Duration::from_millis(1);
const ADMIT_PAUSE_MAX: Duration = Duration::from_millis(16);
/// Shortest time between two searches for slow senders, because a search visits every connection.
const SEARCH_INTERVAL_US: u64 = 4_000;

/// The connections of one listener.
#[derive(Debug)]
pub struct ConnectionSlots {
    connections_max: usize,
    bytes_max: usize,
    created_at: Instant,
    held_bytes: AtomicUsize,
    /// The queue of waiting payloads. The oldest one has the only permit.
    waiters: Semaphore,
    /// Size of the oldest waiting payload.
    reserved_bytes: AtomicUsize,
    /// Memory of the payloads that were admitted before an older one.
    overtaking_bytes: AtomicUsize,
    searched_at_us: AtomicU64,
    turns: Semaphore,
    peers: Mutex<PeerTable>,
}

/// Who uses a connection.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum ConnectionOwner {
    /// Processes on this host.
    Host,
    /// A peer that is known by its address only. The addresses of an IPv6 /64 are one peer, because one host can use all.
    Address(IpAddr),
    /// A tenant, wherever its engines run.
    Tenant(String),
}

#[derive(Debug, Default)]
struct PeerTable {
    count: usize,
    anonymous: usize,
    by_owner: HashMap<ConnectionOwner, PeerConnections>,
}

#[derive(Debug, Default)]
struct PeerConnections {
    open: usize,
    anonymous: usize,
    usage: Arc<PeerUsage>,
    /// Connections with the time at which they were opened, the oldest first.
    queue: Vec<(u64, Arc<SlotState>)>,
}

/// Resources that the connections of one peer share.
#[derive(Debug)]
struct PeerUsage {
    held_bytes: AtomicUsize,
    turn: Semaphore,
}

#[derive(Debug)]
struct SlotState {
    owner: ConnectionOwner,
    usage: Arc<PeerUsage>,
    active_at_us: AtomicU64,
    /// Time at which the connection began to wait for a payload, or `u64::MAX` if it is not waiting.
    receiving_since_us: AtomicU64,
    held_bytes: AtomicUsize,
    is_anonymous: AtomicBool,
    is_permanent: AtomicBool,
    is_open: AtomicBool,
    evicted: CancellationToken,
}

/// The place of one connection. Dropping it gives the place to others.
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
    overtaking_bytes: usize,
}

/// The memory that later payloads leave to the oldest waiting one. Dropping it passes the right to the next one.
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

    /// Returns a slot for a connection. `None` if every connection is permanent.
    pub fn take(self: &Arc<Self>, owner: ConnectionOwner) -> Option<ConnectionSlot> {
        let owner = match owner {
            ConnectionOwner::Address(address) => ConnectionOwner::Address(network_of(address)),
            owner => owner,
        };
        let now_us = self.now_us();
        let mut peers = self.peers.lock();
        if peers.count >= self.connections_max {
            let evicted = match peers.anonymous > self.connections_max / ANONYMOUS_DIVISOR {
                true => peers.oldest_anonymous(),
                false => peers.least_active(),
            };
            self.evict(&mut peers, &*evicted?);
        }
        let state = peers.open(owner, now_us);
        Some(ConnectionSlot { slots: Arc::clone(self), state })
    }

    /// Number of connections.
    pub fn len(&self) -> usize {
        self.peers.lock().count
    }

    /// Whether there is no connection.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Evicts the candidates whose requests occupy most memory, as long as `is_short` holds.
    fn evict_greediest(&self, is_short: impl Fn() -> bool, is_candidate: impl Fn(&SlotState) -> bool) {
        let mut peers = self.peers.lock();
        while is_short() {
            let holders = || {
                let states =
                    peers.by_owner.values().flat_map(|peer| peer.queue.iter().map(|(_, state)| state));
                states.filter(|state| state.is_evictable() && state.held() > 0 && is_candidate(state))
            };
            let anonymous_bytes: usize =
                holders().filter(|state| state.is_anonymous()).map(|state| state.held()).sum();
            let is_anonymous_first = anonymous_bytes > self.bytes_max / ANONYMOUS_DIVISOR;
            let greediest = holders().max_by_key(|state| {
                let active_at_us = state.active_at_us.load(Ordering::Relaxed);
                (
                    is_anonymous_first && state.is_anonymous(),
                    state.peer_held(),
                    state.held(),
                    Reverse(active_at_us),
                )
            });
            let Some(greediest) = greediest.cloned() else { return };
            self.evict(&mut peers, &greediest);
        }
    }

    fn evict(&self, peers: &mut PeerTable, state: &SlotState) {
        peers.close(state);
        state.evicted.cancel();
        // The task of the connection drops its requests soon. Their memory no longer counts.
        self.release(state, usize::MAX);
    }

    /// Counts `bytes` for a connection. Returns the memory that its peer, and that all peers occupied before.
    fn charge(&self, state: &SlotState, bytes: usize) -> (usize, usize) {
        // The connection is last, so that a concurrent eviction releases only what the sums contain.
        let all_bytes = self.held_bytes.fetch_add(bytes, Ordering::Relaxed);
        let peer_bytes = state.usage.held_bytes.fetch_add(bytes, Ordering::Relaxed);
        state.held_bytes.fetch_add(bytes, Ordering::Release);
        (peer_bytes, all_bytes)
    }

    /// Releases up to `bytes` of a connection. After an eviction, less is counted than its requests release.
    fn release(&self, state: &SlotState, bytes: usize) {
        let (Ok(before) | Err(before)) =
            state
                .held_bytes
                .fetch_update(Ordering::Acquire, Ordering::Relaxed, |held| Some(held.saturating_sub(bytes)));
        if before <= bytes {
            state.receiving_since_us.store(u64::MAX, Ordering::Relaxed);
        }
        state.usage.held_bytes.fetch_sub(before.min(bytes), Ordering::Relaxed);
        self.held_bytes.fetch_sub(before.min(bytes), Ordering::Relaxed);
    }

    /// Whether a peer may receive `bytes` more. It has to leave half as much free as it occupies, so one peer gets about two
    /// thirds of the memory, and each of many peers gets less.
    ///
    /// *Source*: Choudhury and Hahne, "Dynamic queue length thresholds for shared-memory packet switches", 1998.
    fn is_within_share(&self, bytes: usize, (peer_bytes, all_bytes): (usize, usize)) -> bool {
        all_bytes == 0 || peer_bytes / 2 + bytes <= self.bytes_max.saturating_sub(all_bytes)
    }

    /// Waits until a payload of `bytes` is the oldest waiting one.
    async fn reserve(&self, bytes: usize) -> Reservation<'_> {
        // The semaphore is never closed.
        let permit = self.waiters.acquire().await.ok();
        self.reserved_bytes.store(bytes, Ordering::Relaxed);
        Reservation { reserved_bytes: &self.reserved_bytes, _permit: permit }
    }

    /// Whether a payload may overtake a waiting one, which must fit as soon as the earlier payloads have arrived. It also
    /// leaves its own size free, so that stalled large payloads do not block small ones.
    fn may_overtake(&self, bytes: usize, reserved_bytes: usize) -> bool {
        self.overtaking_bytes.load(Ordering::Relaxed) + 2 * bytes + reserved_bytes <= self.bytes_max
    }

    /// Evicts slow senders until a payload fits. Returns the memory of its peer without that of slow senders, or `None` if
    /// the last search was too recent. Their memory does not count for the share, because other peers can evict them.
    fn evict_slow(&self, state: &SlotState, bytes: usize, slow: Duration) -> Option<usize> {
        let now_us = self.now_us();
        let claim = |at_us: u64| (now_us >= at_us + SEARCH_INTERVAL_US).then_some(now_us);
        self.searched_at_us.fetch_update(Ordering::Relaxed, Ordering::Relaxed, claim).ok()?;
        let is_slow = |other: &SlotState| self.elapsed_since(&other.receiving_since_us) > slow;
        let peer_bytes = self.peers.lock().by_owner.get(&state.owner).map(|peer| {
            peer.queue.iter().filter(|(_, other)| !is_slow(other)).map(|(_, other)| other.held()).sum()
        })?;
        self.evict_greediest(
            || !self.is_within_share(bytes, (peer_bytes, self.held())),
            |other| !std::ptr::eq(other, state) && other.peer_held() >= state.peer_held() && is_slow(other),
        );
        Some(peer_bytes)
    }

    fn held(&self) -> usize {
        self.held_bytes.load(Ordering::Relaxed)
    }

    fn elapsed_since(&self, moment_us: &AtomicU64) -> Duration {
        Duration::from_micros(self.now_us().saturating_sub(moment_us.load(Ordering::Relaxed)))
    }

    fn now_us(&self) -> u64 {
        u64::try_from(self.created_at.elapsed().as_micros()).unwrap_or(u64::MAX)
    }
}

/// Returns an IPv4 address, or the /64 of an IPv6 address.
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
    fn is_evictable(&self) -> bool {
        self.is_open.load(Ordering::Relaxed) && !self.is_permanent.load(Ordering::Relaxed)
    }

    fn is_anonymous(&self) -> bool {
        self.is_anonymous.load(Ordering::Relaxed)
    }

    fn held(&self) -> usize {
        self.held_bytes.load(Ordering::Relaxed)
    }

    fn peer_held(&self) -> usize {
        self.usage.held_bytes.load(Ordering::Relaxed)
    }
}

impl PeerTable {
    fn open(&mut self, owner: ConnectionOwner, now_us: u64) -> Arc<SlotState> {
        let connections = self.by_owner.entry(owner.clone()).or_default();
        let state = Arc::new(SlotState {
            owner,
            usage: Arc::clone(&connections.usage),
            active_at_us: AtomicU64::new(now_us),
            receiving_since_us: AtomicU64::new(u64::MAX),
            held_bytes: AtomicUsize::new(0),
            is_anonymous: AtomicBool::new(true),
            is_permanent: AtomicBool::new(false),
            is_open: AtomicBool::new(true),
            evicted: CancellationToken::new(),
        });
        connections.open += 1;
        connections.anonymous += 1;
        connections.queue.push((now_us, Arc::clone(&state)));
        self.count += 1;
        self.anonymous += 1;
        state
    }

    /// Returns the oldest anonymous connection of the peer that has most of them.
    fn oldest_anonymous(&self) -> Option<Arc<SlotState>> {
        let peer =
            self.by_owner.values().max_by_key(|peer| (peer.anonymous, Reverse(peer.queued_at_us())))?;
        peer.queue.iter().map(|(_, state)| state).find(|state| state.is_anonymous()).cloned()
    }

    /// Returns the least active connection of the peer that has most. `None` if all are permanent.
    fn least_active(&self) -> Option<Arc<SlotState>> {
        let peers = self.by_owner.values();
        let peers = peers.filter(|peer| peer.queue.iter().any(|(_, state)| state.is_evictable()));
        peers.max_by_key(|peer| (peer.open, Reverse(peer.queued_at_us())))?.least_active()
    }

    /// Stops counting a connection as anonymous.
    fn confirm(&mut self, state: &SlotState) {
        if state.is_anonymous.swap(false, Ordering::Relaxed)
            && let Some(connections) = self.by_owner.get_mut(&state.owner)
        {
            connections.anonymous -= 1;
            self.anonymous -= 1;
        }
    }

    /// Frees the place of a connection.
    fn close(&mut self, state: &SlotState) {
        if !state.is_open.swap(false, Ordering::Relaxed) {
            return;
        }
        self.confirm(state);
        self.count -= 1;
        let Some(connections) = self.by_owner.get_mut(&state.owner) else { return };
        connections.open -= 1;
        if connections.open == 0 {
            self.by_owner.remove(&state.owner);
        } else if connections.queue.len() > 2 * connections.open + CLOSED_MAX {
            connections.queue.retain(|(_, state)| state.is_open.load(Ordering::Relaxed));
        }
    }
}

impl PeerConnections {
    /// Returns the time at which the oldest open connection was opened. Among peers with equally many connections, the
    /// peer that arrived last keeps its connections.
    fn queued_at_us(&self) -> Option<u64> {
        self.queue
            .iter()
            .find(|(_, state)| state.is_open.load(Ordering::Relaxed))
            .map(|(queued_at_us, _)| *queued_at_us)
    }

    /// Returns the connection that was inactive for longest. `None` if all are permanent. An approximation such as CLOCK
    /// would evict the oldest ones during a wave of new clients, and those carry the heartbeats of nodes.
    fn least_active(&self) -> Option<Arc<SlotState>> {
        let evictable = self.queue.iter().map(|(_, state)| state).filter(|state| state.is_evictable());
        evictable.min_by_key(|state| state.active_at_us.load(Ordering::Relaxed)).cloned()
    }
}

impl ConnectionSlot {
    /// Counts the connection for another owner, once it is known.
    pub fn set_owner(&mut self, owner: ConnectionOwner) {
        let now_us = self.slots.now_us();
        let mut peers = self.slots.peers.lock();
        // An eviction in this moment concerns the old place, and must end the connection.
        if !self.state.evicted.is_cancelled() {
            peers.close(&self.state);
            self.state = peers.open(owner, now_us);
        }
    }

    /// Records a request of a peer that has authenticated, or that does not need to. Only the first call takes a lock.
    pub fn confirm(&self) {
        if self.state.is_anonymous() {
            self.slots.peers.lock().confirm(&self.state);
        }
    }

    /// Runs work for an anonymous peer, such as a TLS handshake. Each peer makes one step at a time, and other tasks run
    /// between two steps. A flood therefore delays the flooding peer, and others by one step only.
    pub async fn in_turns<T>(&self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        loop {
            // The semaphores are never closed.
            let turn = (self.state.usage.turn.acquire().await, self.slots.turns.acquire().await);
            tokio::task::yield_now().await;
            if let Poll::Ready(output) = futures::poll!(&mut work) {
                return output;
            }
            drop(turn);
            // The work wakes this task when it can continue.
            futures::pending!();
        }
    }

    /// Records that the peer uses the connection.
    pub fn record_activity(&self) {
        self.state.active_at_us.store(self.slots.now_us(), Ordering::Relaxed);
    }

    /// Time since the peer used the connection.
    pub fn inactive_for(&self) -> Duration {
        self.slots.elapsed_since(&self.state.active_at_us)
    }

    /// Returns whether requests currently occupy memory. Requests of permanent connections do not count.
    pub fn has_requests(&self) -> bool {
        self.state.held_bytes.load(Ordering::Relaxed) > 0 || self.state.is_permanent.load(Ordering::Relaxed)
    }

    /// Keeps the connection whatever others need. It is for peers that this process trusts.
    pub fn make_permanent(&self) {
        self.confirm();
        self.state.is_permanent.store(true, Ordering::Relaxed);
    }

    /// Waits until another connection has taken the place of this one, which must end.
    pub fn evicted(&self) -> WaitForCancellationFuture<'_> {
        self.state.evicted.cancelled()
    }

    /// Whether another connection has taken the place of this one.
    pub fn is_evicted(&self) -> bool {
        self.state.evicted.is_cancelled()
    }

    /// Charges `bytes` of request memory to this connection. If all connections together exceed the limit, connections
    /// of the peer that uses the most are evicted, possibly including this connection.
    pub fn hold(self: &Arc<Self>, bytes: usize) -> HeldBytes {
        let mut held = HeldBytes { slot: Arc::clone(self), bytes: 0, overtaking_bytes: 0 };
        held.grow(bytes);
        held
    }

    /// Waits until a payload of `bytes` is within the peer's share of the memory, and counts it. Meanwhile it evicts
    /// connections that have waited for a payload for `slow`, unless their peer occupies less than this one. Later payloads
    /// leave memory for the oldest waiting one.
    ///
    /// *Cancel safety*: nothing is counted. The caller limits the wait.
    pub async fn admit(self: &Arc<Self>, bytes: usize, slow: Duration) -> HeldBytes {
        let (slots, state) = (&*self.slots, &*self.state);
        let try_charge = |peer_bytes_max: usize| {
            let fits = |(peer_bytes, all_bytes): (usize, usize)| {
                slots.is_within_share(bytes, (peer_bytes.min(peer_bytes_max), all_bytes))
            };
            if !fits((state.peer_held(), slots.held())) {
                return false;
            }
            // Another thread may have taken the memory since the check.
            let is_charged = fits(slots.charge(state, bytes));
            if !is_charged {
                slots.release(state, bytes);
            }
            is_charged
        };
        let (mut queued, mut reservation) = (pin!(slots.reserve(bytes)), None);
        let mut pause = ADMIT_PAUSE_MIN;
        loop {
            let reserved_bytes = slots.reserved_bytes.load(Ordering::Relaxed);
            let is_oldest = reservation.is_some() || reserved_bytes == 0;
            if (is_oldest || slots.may_overtake(bytes, reserved_bytes))
                && (try_charge(usize::MAX) || slots.evict_slow(state, bytes, slow).is_some_and(try_charge))
            {
                let overtaking_bytes = if is_oldest { 0 } else { bytes };
                slots.overtaking_bytes.fetch_add(overtaking_bytes, Ordering::Relaxed);
                return HeldBytes { slot: Arc::clone(self), bytes, overtaking_bytes };
            }
            tokio::select! {
                biased;
                reserved = &mut queued, if reservation.is_none() => reservation = Some(reserved),
                () = tokio::time::sleep(pause) => pause = (pause * 2).min(ADMIT_PAUSE_MAX),
            }
        }
    }

    /// Records that the connection waits for the payload that was [admitted](Self::admit), until it occupies no memory.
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
    /// Counts more memory.
    pub fn grow(&mut self, bytes: usize) {
        let (slots, state) = (&self.slot.slots, &self.slot.state);
        // An evicted connection ends soon, and must not cost others theirs.
        if state.is_permanent.load(Ordering::Relaxed) || state.evicted.is_cancelled() {
            return;
        }
        self.bytes += bytes;
        let (_, all_bytes) = slots.charge(state, bytes);
        if all_bytes + bytes > slots.bytes_max {
            slots.evict_greediest(|| slots.held() > slots.bytes_max, |_| true);
        }
    }

    /// Releases all charged memory, so that this value can be reused for the next message.
    pub fn clear(&mut self) {
        if self.overtaking_bytes > 0 {
            let bytes = std::mem::take(&mut self.overtaking_bytes);
            self.slot.slots.overtaking_bytes.fetch_sub(bytes, Ordering::Relaxed);
        }
        if self.bytes > 0 {
            self.slot.slots.release(&self.slot.state, std::mem::take(&mut self.bytes));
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

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    fn address(last: u8) -> ConnectionOwner {
        ConnectionOwner::Address([10, 0, 0, last].into())
    }

    #[test]
    fn a_new_connection_replaces_the_least_active_one_of_the_greediest_peer() {
        let slots = ConnectionSlots::new(4, usize::MAX);
        let take = |last| slots.take(address(last)).expect("a slot");
        let single = take(1);
        let greedy = [take(2), take(2), take(2)];
        std::thread::sleep(std::time::Duration::from_millis(1));
        greedy.iter().chain([&single]).for_each(ConnectionSlot::confirm);
        greedy[0].record_activity();
        let new = take(3);
        assert_eq!([single.is_evicted(), new.is_evicted()], [false; 2]);
        assert_eq!([0, 1, 2].map(|index| greedy[index].is_evicted()), [false, true, false]);
        assert_eq!(slots.len(), 4);
        drop(greedy);
        assert_eq!(slots.len(), 2, "an evicted connection does not count twice");
    }

    #[test]
    fn a_wave_of_clients_does_not_replace_an_old_connection_in_use() {
        let slots = ConnectionSlots::new(3, usize::MAX);
        let take = || slots.take(address(1)).inspect(ConnectionSlot::confirm).expect("a slot");
        let [node, first, second] = [take(), take(), take()];
        for slot in [&first, &second, &node] {
            std::thread::sleep(Duration::from_millis(1));
            slot.record_activity();
        }
        let _third = take();
        assert!(first.is_evicted() && !node.is_evicted());
    }

    #[test]
    fn connections_that_are_all_active_do_not_lock_out_others() {
        let slots = ConnectionSlots::new(3, usize::MAX);
        let old: Vec<_> = (0..3).map(|_| slots.take(ConnectionOwner::Host).expect("a slot")).collect();
        std::thread::sleep(std::time::Duration::from_millis(1));
        old.iter().for_each(ConnectionSlot::confirm);
        old.iter().for_each(ConnectionSlot::record_activity);
        old[0].make_permanent();
        let new = slots.take(ConnectionOwner::Host).expect("a slot");
        assert_eq!(old.iter().filter(|slot| slot.is_evicted()).count(), 1);
        assert!(!old[0].is_evicted());
        old.iter().for_each(ConnectionSlot::make_permanent);
        new.make_permanent();
        let more = slots.take(ConnectionOwner::Host);
        assert!(more.is_none(), "the permanent ones stay");
    }

    #[test]
    fn the_connections_of_a_tenant_count_together() {
        let slots = ConnectionSlots::new(4, usize::MAX);
        let take = |last, tenant: &str| {
            let mut slot = slots.take(address(last)).expect("a slot");
            slot.set_owner(ConnectionOwner::Tenant(tenant.into()));
            slot
        };
        let modest = take(1, "modest");
        let greedy = [take(2, "greedy"), take(3, "greedy"), take(4, "greedy")];
        let _new = take(5, "modest");
        assert!(greedy[0].is_evicted() && !modest.is_evicted());
        assert_eq!(slots.len(), 4);
    }

    #[test]
    fn the_requests_of_the_greediest_peer_make_room() {
        let slots = ConnectionSlots::new(10, 1_000);
        let take = |last| Arc::new(slots.take(address(last)).expect("a slot"));
        let (modest, greedy) = (take(1), take(2));
        std::thread::sleep(Duration::from_millis(1));
        let late = take(2);
        let held = modest.hold(400);
        let mut growing = greedy.hold(300);
        let other = late.hold(299);
        assert!(![&modest, &greedy, &late].iter().any(|slot| slot.is_evicted()));
        growing.grow(50);
        assert!(greedy.is_evicted() && !modest.is_evicted() && !late.is_evicted());
        growing.grow(1_000);
        assert!(!modest.is_evicted() && !late.is_evicted(), "an evicted connection costs others nothing");
        drop((held, growing, other));
        assert_eq!(slots.held_bytes.load(Ordering::Relaxed), 0, "INV-LEAK");
    }

    #[test]
    fn anonymous_peers_do_not_displace_working_connections() {
        let slots = ConnectionSlots::new(16, 1_600);
        let take = |last| Arc::new(slots.take(address(last)).expect("a slot"));
        let working: Vec<_> = (0..8).map(|_| take(0)).collect();
        let _requests: Vec<_> =
            working.iter().inspect(|slot| slot.confirm()).map(|slot| slot.hold(100)).collect();
        let _flood: Vec<_> = (1..100).map(|last| take(last).hold(150)).collect();
        let _silent: Vec<_> = (100..200).map(take).collect();
        assert!(!working.iter().any(|slot| slot.is_evicted()));
    }

    #[test]
    fn a_handshake_survives_while_a_confirmed_peer_fills_the_slots() {
        let slots = ConnectionSlots::new(16, usize::MAX);
        let take = |last| slots.take(address(last)).expect("a slot");
        let new = take(1);
        let _greedy: Vec<_> = (0..100).map(|_| take(2)).inspect(ConnectionSlot::confirm).collect();
        assert!(!new.is_evicted());
    }

    #[test]
    fn an_ipv6_network_is_one_peer_but_mapped_ipv4_addresses_are_not() {
        let network = |text: &str| network_of(text.parse().expect("an address"));
        assert_eq!(network("2001:db8:0:1::1"), network("2001:db8:0:1:ffff::2"));
        assert_ne!(network("2001:db8:0:1::1"), network("2001:db8:0:2::1"));
        assert_ne!(network("::ffff:10.0.0.1"), network("::ffff:10.0.0.2"));
    }

    #[tokio::test]
    async fn announced_payloads_get_only_a_share_of_the_memory() {
        let slots = ConnectionSlots::new(1_000, 900);
        let admit = |last| {
            let slot = Arc::new(slots.take(address(last)).expect("a slot"));
            slot.admit(10, Duration::MAX).now_or_never()
        };
        let greedy: Vec<_> = (0..100).filter_map(|_| admit(0)).collect();
        assert_eq!(greedy.len(), 60);
        let others: Vec<_> = (1..100).filter_map(admit).collect();
        assert_eq!(others.len(), 30, "the rest, and no more");
        drop((greedy, others));
        assert_eq!(slots.held(), 0, "INV-LEAK");
    }

    #[tokio::test]
    async fn a_waiting_payload_evicts_only_slow_senders_of_greedier_peers() {
        let slots = ConnectionSlots::new(10, 100);
        let [modest, slow, waiting] =
            [1, 2, 2].map(|last| Arc::new(slots.take(address(last)).expect("a slot")));
        let _held = (modest.admit(10, Duration::ZERO).await, slow.admit(80, Duration::ZERO).await);
        modest.start_receiving();
        let mut admitted = pin!(waiting.admit(20, Duration::ZERO));
        let early = tokio::time::timeout(4 * ADMIT_PAUSE_MAX, &mut admitted).await;
        assert!(early.is_err(), "a connection that waits for the store is not slow");
        slow.start_receiving();
        admitted.await;
        assert_eq!([&modest, &slow, &waiting].map(|slot| slot.is_evicted()), [false, true, false]);
    }

    #[tokio::test]
    async fn a_slow_sender_stays_while_the_memory_suffices_for_its_neighbour() {
        let slots = ConnectionSlots::new(10, 100);
        let [slow, neighbour] = [1, 1].map(|last| Arc::new(slots.take(address(last)).expect("a slot")));
        let _held = slow.admit(50, Duration::ZERO).await;
        slow.start_receiving();
        neighbour.admit(50, Duration::ZERO).await;
        assert!(!slow.is_evicted());
    }

    #[tokio::test]
    async fn small_payloads_do_not_starve_a_large_one() {
        let slots = ConnectionSlots::new(10, 100);
        let [small, large] = [1, 2].map(|last| Arc::new(slots.take(address(last)).expect("a slot")));
        let earlier = small.admit(30, Duration::MAX).await;
        let mut waiting = pin!(large.admit(80, Duration::MAX));
        assert!(futures::poll!(&mut waiting).is_pending());
        let later: Vec<_> = (0..20).filter_map(|_| small.admit(5, Duration::MAX).now_or_never()).collect();
        assert_eq!(later.len(), 3, "they use only what the large one does not need");
        drop(earlier);
        drop((waiting.await, later));
        let counters = [&slots.held_bytes, &slots.reserved_bytes, &slots.overtaking_bytes];
        assert_eq!(counters.map(|bytes| bytes.load(Ordering::Relaxed)), [0; 3], "INV-LEAK");
    }

    #[tokio::test]
    async fn a_flood_of_handshakes_does_not_delay_that_of_another_peer() {
        let slots = ConnectionSlots::new(1_000, usize::MAX);
        let finished = Arc::new(AtomicUsize::new(0));
        let start = |last| {
            let (slot, finished) = (slots.take(address(last)).expect("a slot"), Arc::clone(&finished));
            let handshake = async move {
                tokio::task::yield_now().await;
                finished.fetch_add(1, Ordering::Relaxed)
            };
            tokio::spawn(async move { slot.in_turns(handshake).await })
        };
        let flood: Vec<_> = (0..100).map(|_| start(1)).collect();
        assert_eq!(start(2).await.expect("no panic"), 0);
        assert_eq!(futures::future::try_join_all(flood).await.expect("no panic").len(), 100);
    }
}
