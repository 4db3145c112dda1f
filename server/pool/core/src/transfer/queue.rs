//! The queue for a node's outgoing transfers, which controls their order, rate and in-flight bytes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use hearth_cluster::RateLimiter;
use hearth_proto::limits::CONNECTION_BLOCKS_IN_FLIGHT_MAX;
use hearth_proto::{CopyPurpose, NodeId};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

/// The rate unless the policy sets one. It lets a host that writes 5 GB/s send a replica and a move of every block.
const BYTES_PER_SECOND_DEFAULT: u64 = 12 << 30;
/// After an idle period, a node may immediately send the bytes that its rate allows in this duration. The limit keeps a node
/// from saving up its rate for one long burst.
const RATE_BURST: Duration = Duration::from_millis(125);
/// Number of blocks in flight to one target, which one connection accepts without a wait.
pub(crate) const TARGET_BLOCKS_MAX: usize = CONNECTION_BLOCKS_IN_FLIGHT_MAX / 2;
/// One target may use 1/N of the window, where N is this value. A target that hangs leaves the rest to the others.
const TARGET_DIVISOR: usize = 2;
/// Every Nth transfer is the one that has waited longest, whatever its purpose, so that no purpose starves.
const OLDEST_TURN: u64 = 8;

/// Grants permits to transfers, by their purpose and then in the order of their arrival.
#[derive(Clone)]
pub(super) struct TransferQueue(Arc<SharedQueue>);

struct SharedQueue {
    state: Mutex<QueueState>,
    changed: Notify,
}

struct QueueState {
    waiting: BTreeMap<WaiterKey, WaitingTransfer>,
    /// Number of transfers that have ever entered the queue.
    arrived_count: u64,
    /// Number of permits that were ever granted.
    granted_count: u64,
    /// Limit of the bytes in flight.
    window_bytes: u64,
    in_flight: TransfersInFlight,
    by_target: BTreeMap<NodeId, TransfersInFlight>,
    bytes_per_second: u64,
    limiter: RateLimiter,
}

/// The place of a transfer in the queue. Fields are compared in their order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct WaiterKey {
    purpose: CopyPurpose,
    arrival_number: u64,
}

struct WaitingTransfer {
    target: NodeId,
    bytes: u64,
    permit: oneshot::Sender<TransferPermit>,
}

/// The transfers that are in flight.
#[derive(Clone, Copy, Default)]
struct TransfersInFlight {
    blocks: usize,
    bytes: u64,
}

/// Permission to transfer one block. Dropping it ends the transfer.
pub(super) struct TransferPermit {
    queue: TransferQueue,
    target: NodeId,
    bytes: u64,
}

/// What the task of the queue does next.
enum QueueStep {
    Grant(WaitingTransfer),
    WaitForRate(Duration),
    WaitForChange,
}

impl TransferQueue {
    pub(super) fn new(window_bytes: u64) -> Self {
        let state = QueueState {
            waiting: BTreeMap::new(),
            arrived_count: 0,
            granted_count: 0,
            window_bytes,
            in_flight: TransfersInFlight::default(),
            by_target: BTreeMap::new(),
            bytes_per_second: BYTES_PER_SECOND_DEFAULT,
            limiter: RateLimiter::new(BYTES_PER_SECOND_DEFAULT, RATE_BURST, Instant::now().into_std()),
        };
        Self(Arc::new(SharedQueue { state: Mutex::new(state), changed: Notify::new() }))
    }

    /// Changes the limit on the rate, also for the transfers that already wait. Zero selects the default rate.
    pub(super) fn set_rate(&self, bytes_per_second: u64) {
        let bytes_per_second =
            if bytes_per_second == 0 { BYTES_PER_SECOND_DEFAULT } else { bytes_per_second };
        let mut state = self.0.state.lock();
        if state.bytes_per_second != bytes_per_second {
            state.bytes_per_second = bytes_per_second;
            state.limiter.set_rate(bytes_per_second, Instant::now().into_std());
            self.0.changed.notify_one();
        }
    }

    /// Waits for a slot to transfer `bytes` to `target`. The transfer counts as in flight until the returned permit is
    /// dropped. Each caller limits how many of its transfers wait, which bounds the queue.
    ///
    /// *Cancel safety*: the transfer leaves the queue.
    pub(super) async fn acquire(&self, purpose: CopyPurpose, target: NodeId, bytes: u64) -> TransferPermit {
        let (permit, granted) = oneshot::channel();
        {
            let mut state = self.0.state.lock();
            state.arrived_count += 1;
            let key = WaiterKey { purpose, arrival_number: state.arrived_count };
            state.waiting.insert(key, WaitingTransfer { target, bytes, permit });
        }
        self.0.changed.notify_one();
        granted.await.expect("the queue outlives this call, and drops only cancelled transfers")
    }

    /// Counts the waiting transfers whose purpose is in `purposes`.
    pub(super) fn count_waiting(&self, purposes: &[CopyPurpose]) -> usize {
        self.0.state.lock().waiting.keys().filter(|key| purposes.contains(&key.purpose)).count()
    }

    /// Grants permits to the waiting transfers, as fast as the rate and the limit on the bytes in flight allow. Never
    /// returns.
    pub(super) async fn run(&self) {
        loop {
            let step = self.0.state.lock().next_step(Instant::now());
            match step {
                QueueStep::Grant(WaitingTransfer { target, bytes, permit }) => {
                    // If the transfer was cancelled just now, its permit is dropped here.
                    permit.send(TransferPermit { queue: self.clone(), target, bytes }).ok();
                }
                QueueStep::WaitForRate(wait) => {
                    tokio::time::timeout(wait, self.0.changed.notified()).await.ok();
                }
                QueueStep::WaitForChange => self.0.changed.notified().await,
            }
        }
    }
}

impl QueueState {
    /// Decides what the queue does next. If the limits allow a transfer to start, removes it from the queue, counts it as
    /// in flight, and returns it. Otherwise returns what to wait for.
    fn next_step(&mut self, now: Instant) -> QueueStep {
        // The callers of cancelled transfers have dropped their receivers.
        self.waiting.retain(|_, waiting| !waiting.permit.is_closed());
        let Some(key) = self.next_key() else { return QueueStep::WaitForChange };
        let wait = self.limiter.wait(now.into_std());
        if !wait.is_zero() {
            return QueueStep::WaitForRate(wait);
        }

        let next = self.waiting.remove(&key).expect("the key was just found");
        self.granted_count += 1;
        self.limiter.consume(next.bytes, now.into_std());
        self.in_flight.add(next.bytes);
        self.by_target.entry(next.target).or_default().add(next.bytes);
        QueueStep::Grant(next)
    }

    /// Returns the transfer that should start next. Returns `None` if no waiting transfer's target has space, or if the
    /// window (the in-flight byte limit) is full. The last block that starts may exceed the window.
    ///
    /// The most urgent purpose goes first, except that the oldest transfer gets every [`OLDEST_TURN`]th slot, so that no
    /// purpose starves.
    fn next_key(&self) -> Option<WaiterKey> {
        // One block may be larger than the window of a small node. The window is therefore full only with two blocks or
        // more, so that a block for a target that hangs does not stop all transfers.
        let is_full = self.in_flight.bytes >= self.window_bytes && self.in_flight.blocks >= TARGET_DIVISOR;
        if is_full || self.in_flight.blocks >= TARGET_DIVISOR * TARGET_BLOCKS_MAX {
            return None;
        }

        let with_space = self.waiting.iter().filter(|(_, waiting)| self.has_space_for(waiting.target));
        let mut keys = with_space.map(|(key, _)| *key);
        let is_turn_of_oldest = self.granted_count % OLDEST_TURN == OLDEST_TURN - 1;
        if is_turn_of_oldest { keys.min_by_key(|key| key.arrival_number) } else { keys.next() }
    }

    /// Whether another transfer to `target` may start, because its blocks and bytes in flight are below the limits for
    /// one target.
    fn has_space_for(&self, target: NodeId) -> bool {
        let Some(load) = self.by_target.get(&target) else { return true };
        load.blocks < TARGET_BLOCKS_MAX && load.bytes < self.window_bytes / TARGET_DIVISOR as u64
    }
}

impl TransfersInFlight {
    fn add(&mut self, bytes: u64) {
        self.blocks += 1;
        self.bytes += bytes;
    }

    fn remove(&mut self, bytes: u64) {
        self.blocks -= 1;
        self.bytes -= bytes;
    }
}

impl Drop for TransferPermit {
    fn drop(&mut self) {
        let mut state = self.queue.0.state.lock();
        state.in_flight.remove(self.bytes);
        let load = state.by_target.get_mut(&self.target).expect("a permit counts for its target");
        load.remove(self.bytes);
        if load.blocks == 0 {
            state.by_target.remove(&self.target);
        }
        self.queue.0.changed.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;

    use super::*;

    const TARGET: NodeId = NodeId(1);

    fn start(window_bytes: u64) -> TransferQueue {
        let queue = TransferQueue::new(window_bytes);
        let running = queue.clone();
        tokio::spawn(async move { running.run().await });
        queue
    }

    #[tokio::test(start_paused = true)]
    async fn all_purposes_share_one_rate_and_none_starves() {
        let queue = start(u64::MAX);
        queue.set_rate(1_000);
        let started_at = Instant::now();
        let purposes = [CopyPurpose::Move].into_iter().chain([CopyPurpose::Prefetch; 20]);
        let seconds = join_all(purposes.map(async |purpose| {
            queue.acquire(purpose, TARGET, 1_000).await;
            started_at.elapsed().as_secs_f64().round() as u64
        }))
        .await;
        assert_eq!(seconds[0], OLDEST_TURN - 1, "the move waits for its turn");
        assert_eq!(seconds[20], 20);
    }

    #[tokio::test(start_paused = true)]
    async fn a_target_that_hangs_leaves_half_of_the_window() {
        let queue = start(4_000);
        let mut permits = Vec::new();
        for target in [TARGET, NodeId(2), NodeId(3)] {
            let mut count = 0;
            let wait = Duration::from_secs(1);
            while let Ok(permit) =
                tokio::time::timeout(wait, queue.acquire(CopyPurpose::Move, target, 1_000)).await
            {
                permits.push(permit);
                count += 1;
            }
            assert_eq!(count, if target == NodeId(3) { 0 } else { 2 }, "{target}");
        }
        permits.clear();
        queue.acquire(CopyPurpose::Move, NodeId(3), 1_000).await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_higher_rate_applies_at_once() {
        let queue = start(u64::MAX);
        queue.set_rate(1);
        queue.acquire(CopyPurpose::Drain, TARGET, 1 << 20).await;
        queue.set_rate(0);
        let next = queue.acquire(CopyPurpose::Drain, TARGET, 1 << 20);
        assert!(tokio::time::timeout(Duration::from_secs(1), next).await.is_ok());
    }
}
