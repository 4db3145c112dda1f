//! The queue of the requests for one set of engines.
//!
//! Engines serve their own queues in the order of arrival, so a tenant with many requests would make all others wait. Here the
//! tenant with the fewest running requests for its weight is next.

use std::cmp::{Ordering, Reverse};
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use crate::protocols::hints::Precedence;
use crate::protocols::{ApiError, ErrorKind};
use crate::tenants::TenantShare;

/// Largest number of waiting requests of all tenants together.
const WAITING_MAX: usize = 8_192;
/// Largest number of waiting requests of one tenant.
const TENANT_WAITING_MAX: usize = 1_024;

/// The running and the waiting requests for one set of engines.
#[derive(Clone)]
pub(super) struct FairQueue {
    state: Arc<Mutex<QueueState>>,
}

/// A request that enters the queue.
pub(super) struct QueuedRequest<'a> {
    pub(super) tenant: &'a str,
    pub(super) share: TenantShare,
    /// The greatest value starts first among the requests of the tenant.
    pub(super) precedence: Precedence,
}

/// The place of a request in the queue, and then its permission to run. Dropping it lets the next request start.
pub struct Turn {
    queue: FairQueue,
    tenant: String,
    position: QueuePosition,
}

#[derive(Default)]
struct QueueState {
    running_max: usize,
    running: usize,
    waiting: usize,
    arrival_count: u64,
    /// The tenants that have requests.
    tenants: HashMap<String, TenantQueue>,
}

struct TenantQueue {
    share: TenantShare,
    running: usize,
    /// The waiting requests, each with the channel that starts it.
    waiting: BTreeMap<QueuePosition, oneshot::Sender<()>>,
}

/// The order of the waiting requests of a tenant: the least one starts first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct QueuePosition {
    precedence: Reverse<Precedence>,
    arrival: u64,
}

impl FairQueue {
    pub(super) fn new() -> Self {
        Self { state: Arc::default() }
    }

    /// Changes the limit of running requests, and starts waiting requests that now fit. A lower limit ends no running
    /// request.
    pub(super) fn set_capacity(&self, running_max: usize) {
        let mut state = self.state.lock();
        state.running_max = running_max;
        state.start_requests();
    }

    /// Queues a request, and waits until it may run. The request counts as running until the returned turn is dropped.
    ///
    /// # Errors
    /// [`ErrorKind::Overloaded`]: too many requests wait, or the `deadline` has passed.
    pub(super) async fn enter(
        &self,
        request: QueuedRequest<'_>,
        deadline: Instant,
    ) -> Result<Turn, ApiError> {
        let (start, started) = oneshot::channel();
        let position = self.state.lock().add(&request, start)?;
        // The turn exists before the wait, so that a timeout or a cancellation removes the request from the queue.
        let turn = Turn { queue: self.clone(), tenant: request.tenant.to_owned(), position };
        match timeout_at(deadline, started).await {
            Ok(_) => Ok(turn),
            Err(_) => Err(ApiError {
                message: "the engines are overloaded, and the request has waited too long; retry later"
                    .into(),
                kind: ErrorKind::Overloaded,
            }),
        }
    }

    /// Returns the numbers of running and of waiting requests.
    pub(super) fn counts(&self) -> (usize, usize) {
        let state = self.state.lock();
        (state.running, state.waiting)
    }
}

impl QueueState {
    /// Adds a waiting request, unless too many wait. `start` receives a value when the request may run, which may be at once.
    fn add(
        &mut self,
        request: &QueuedRequest<'_>,
        start: oneshot::Sender<()>,
    ) -> Result<QueuePosition, ApiError> {
        let tenant_waiting = self.tenants.get(request.tenant).map_or(0, |queue| queue.waiting.len());
        if self.waiting >= WAITING_MAX || tenant_waiting >= TENANT_WAITING_MAX {
            let message = format!("{tenant_waiting} requests are waiting for engines; retry later");
            return Err(ApiError { message, kind: ErrorKind::Overloaded });
        }

        self.arrival_count += 1;
        let position = QueuePosition { precedence: Reverse(request.precedence), arrival: self.arrival_count };
        let queue = self.tenants.entry(request.tenant.to_owned()).or_insert_with(|| TenantQueue {
            share: request.share,
            running: 0,
            waiting: BTreeMap::new(),
        });
        // The tenant's settings or engines may have changed since its last request.
        queue.share = request.share;
        queue.waiting.insert(position, start);
        self.waiting += 1;
        self.start_requests();
        Ok(position)
    }

    /// Removes a waiting or running request of a `tenant`, and starts the requests that may run in its place.
    fn remove(&mut self, tenant: &str, position: QueuePosition) {
        let queue = self.tenants.get_mut(tenant).expect("a tenant is listed while it has requests");
        let was_waiting = queue.waiting.remove(&position).is_some();
        if was_waiting {
            self.waiting -= 1;
        } else {
            queue.running -= 1;
            self.running -= 1;
        }
        if queue.running == 0 && queue.waiting.is_empty() {
            self.tenants.remove(tenant);
        }
        // Every request belongs to a listed tenant (INV-LEAK).
        debug_assert!(!self.tenants.is_empty() || self.running + self.waiting == 0);
        self.start_requests();
    }

    /// Starts waiting requests until the limit of running ones is reached, or no tenant may start another. Each time, the
    /// tenant with the fewest running requests for its weight is next.
    fn start_requests(&mut self) {
        while self.running < self.running_max {
            let candidates = self.tenants.values_mut().filter(|queue| queue.can_start());
            let Some(queue) = candidates.min_by(|one, other| one.compare_turn(other)) else { return };

            let (_, start) = queue.waiting.pop_first().expect("the tenant has a waiting request");
            queue.running += 1;
            self.running += 1;
            self.waiting -= 1;
            // If the client has just disconnected, its `Turn` is about to end the request.
            let _is_gone = start.send(());
        }
    }
}

impl TenantQueue {
    /// The running requests for each unit of the tenant's weight.
    fn usage(&self) -> f64 {
        self.running as f64 / self.share.weight
    }

    /// Whether the tenant has a waiting request, and is below its own limit of running ones.
    fn can_start(&self) -> bool {
        !self.waiting.is_empty() && self.running < self.share.running_max
    }

    /// Compares two tenants so that the lesser one starts a request first. That is the tenant with fewer running requests
    /// for its weight, or, if these are equal, the tenant whose next request arrived earlier.
    fn compare_turn(&self, other: &Self) -> Ordering {
        let by_usage = self.usage().total_cmp(&other.usage());
        by_usage.then_with(|| self.next_arrival().cmp(&other.next_arrival()))
    }

    /// Returns the arrival number of the tenant's request that starts next; `None` if no request waits.
    fn next_arrival(&self) -> Option<u64> {
        self.waiting.keys().next().map(|position| position.arrival)
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.queue.state.lock().remove(&self.tenant, self.position);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const SHARE: TenantShare = TenantShare { weight: 1.0, running_max: usize::MAX };

    fn request(tenant: &str) -> QueuedRequest<'_> {
        QueuedRequest { tenant, share: SHARE, precedence: Precedence::default() }
    }

    /// Adds a request. The receiver has a value once it has started.
    fn add(state: &mut QueueState, request: &QueuedRequest<'_>) -> (QueuePosition, oneshot::Receiver<()>) {
        let (start, started) = oneshot::channel();
        (state.add(request, start).expect("the queue has space"), started)
    }

    #[tokio::test(start_paused = true)]
    async fn requests_that_end_or_wait_too_long_or_lose_their_clients_free_their_places() {
        let queue = FairQueue::new();
        queue.set_capacity(1);
        let enter = async || queue.enter(request("a"), Instant::now() + Duration::from_secs(60)).await;
        let running = enter().await.expect("there is a place");
        assert!(tokio::time::timeout(Duration::from_secs(1), enter()).await.is_err());
        assert_eq!(enter().await.err().map(|error| error.kind), Some(ErrorKind::Overloaded));
        let (admitted, ()) = tokio::join!(enter(), async { drop(running) });
        assert_eq!(queue.counts(), (1, 0));
        drop(admitted);
        assert!(queue.counts() == (0, 0) && queue.state.lock().tenants.is_empty());
    }

    #[test]
    fn tenants_share_engines_by_their_weight() {
        let mut state = QueueState { running_max: 12, ..QueueState::default() };
        let first: Vec<_> = (0..50).map(|_| add(&mut state, &request("a")).0).collect();
        for _ in 0..50 {
            add(&mut state, &QueuedRequest { share: TenantShare { weight: 2.0, ..SHARE }, ..request("b") });
            add(
                &mut state,
                &QueuedRequest { share: TenantShare { running_max: 1, ..SHARE }, ..request("c") },
            );
        }
        for position in &first[..11] {
            state.remove("a", *position);
        }
        assert_eq!(["a", "b", "c"].map(|tenant| state.tenants[tenant].running), [4, 7, 1]);
    }

    #[test]
    fn important_requests_of_a_tenant_start_first() {
        let mut state = QueueState::default();
        let mut requests = [-1, 5, 0].map(|priority| {
            let precedence = Precedence { priority, ..Precedence::default() };
            add(&mut state, &QueuedRequest { precedence, ..request("a") }).1
        });
        state.running_max = 1;
        state.start_requests();
        assert_eq!(requests.each_mut().map(|started| started.try_recv().is_ok()), [false, true, false]);
    }
}
