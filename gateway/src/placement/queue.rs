//! The order in which requests reach engines that are busy.
//!
//! Engines serve their own queues in the order of arrival, so a tenant with many requests would make all others wait.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, PoisonError};

use tokio::sync::oneshot;

use crate::protocols::hints::Precedence;
use crate::protocols::{ApiError, ErrorKind};

/// Largest number of waiting requests of all tenants together.
const WAITING_MAX: usize = 8_192;
const TENANT_WAITING_MAX: usize = 1_024;

/// The running and the waiting requests for one model.
#[derive(Clone, Default)]
pub(super) struct FairQueue {
    state: Arc<Mutex<QueueState>>,
}

#[derive(Default)]
struct QueueState {
    running_max: usize,
    running: usize,
    waiting: usize,
    arrivals: u64,
    tenants: HashMap<String, TenantQueue>,
}

struct TenantQueue {
    share: TenantShare,
    running: usize,
    /// The tenant's waiting requests, ordered by precedence and then by arrival.
    waiting: BTreeMap<(Reverse<Precedence>, u64), oneshot::Sender<()>>,
}

/// What a tenant may use of the engines.
#[derive(Debug, Clone, Copy)]
pub struct TenantShare {
    /// The tenant's share of the engines while requests wait, relative to the weights of the other tenants.
    pub weight: f64,
    /// Limit of requests at a time.
    pub running_max: usize,
}

/// The permission of a request to run. The next waiting request starts when this value is dropped.
pub struct Turn {
    queue: FairQueue,
    tenant: String,
}

/// A waiting request. It leaves the queue when its client disconnects.
struct Waiting {
    queue: FairQueue,
    tenant: String,
    position: (Reverse<Precedence>, u64),
    turn: oneshot::Receiver<()>,
}

impl FairQueue {
    /// Changes the limit of running requests.
    pub(super) fn set_running_max(&self, running_max: usize) {
        let mut state = self.lock();
        state.running_max = running_max;
        state.start_next();
    }

    /// Waits until a request may run. The next request is taken from the tenant that has the fewest running requests in
    /// relation to its weight.
    ///
    /// # Errors
    /// [`ErrorKind::Overloaded`]: too many requests wait.
    pub(super) async fn enter(
        &self,
        tenant: &str,
        share: TenantShare,
        precedence: Precedence,
    ) -> Result<Turn, ApiError> {
        let mut waiting = {
            let mut state = self.lock();
            let waiting = state.tenants.get(tenant).map_or(0, |queue| queue.waiting.len());
            if state.waiting >= WAITING_MAX || waiting >= TENANT_WAITING_MAX {
                let message = format!("{waiting} requests are waiting for engines; retry later");
                return Err(ApiError { message, kind: ErrorKind::Overloaded });
            }
            state.arrivals += 1;
            let position = (Reverse(precedence), state.arrivals);
            let (sender, turn) = oneshot::channel();
            let queue = state.tenants.entry(tenant.to_owned()).or_insert_with(|| TenantQueue {
                share,
                running: 0,
                waiting: BTreeMap::new(),
            });
            queue.share = share;
            queue.waiting.insert(position, sender);
            state.waiting += 1;
            state.start_next();
            Waiting { queue: self.clone(), tenant: tenant.to_owned(), position, turn }
        };
        // The wait cannot fail, because the queue keeps the sender until the request may run.
        let _turn = (&mut waiting.turn).await;
        Ok(Turn { queue: self.clone(), tenant: tenant.to_owned() })
    }

    /// Returns the numbers of running and of waiting requests.
    pub(super) fn counts(&self) -> (usize, usize) {
        let state = self.lock();
        (state.running, state.waiting)
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, QueueState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl QueueState {
    fn start_next(&mut self) {
        while self.running < self.running_max {
            let load = |queue: &TenantQueue| queue.running as f64 / queue.share.weight;
            let next = self
                .tenants
                .values_mut()
                .filter(|queue| !queue.waiting.is_empty() && queue.running < queue.share.running_max)
                .min_by(|a, b| load(a).total_cmp(&load(b)).then(a.waiting.keys().cmp(b.waiting.keys())));
            let Some(queue) = next else { return };
            let (_, turn) = queue.waiting.pop_first().expect("a request waits");
            self.waiting -= 1;
            if turn.send(()).is_ok() {
                queue.running += 1;
                self.running += 1;
            }
        }
    }

    fn end(&mut self, tenant: &str) {
        self.running -= 1;
        if let Some(queue) = self.tenants.get_mut(tenant) {
            queue.running -= 1;
            if queue.running == 0 && queue.waiting.is_empty() {
                self.tenants.remove(tenant);
            }
        }
        self.start_next();
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        let mut state = self.queue.lock();
        let queue = state.tenants.get_mut(&self.tenant);
        if queue.is_some_and(|queue| queue.waiting.remove(&self.position).is_some()) {
            state.waiting -= 1;
        } else if self.turn.try_recv().is_ok() {
            // The request was admitted just as its client disconnected, so its slot is released here.
            state.end(&self.tenant);
        }
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.queue.lock().end(&self.tenant);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;

    const SHARE: TenantShare = TenantShare { weight: 1.0, running_max: usize::MAX };

    /// Starts a request that runs until the task is aborted.
    fn start(
        queue: &FairQueue,
        tenant: &'static str,
        share: TenantShare,
        priority: i64,
    ) -> tokio::task::JoinHandle<()> {
        let queue = queue.clone();
        tokio::spawn(async move {
            let _turn = queue
                .enter(tenant, share, Precedence { priority, ..Precedence::default() })
                .await
                .expect("the queue is not full");
            std::future::pending::<()>().await;
        })
    }

    fn running(queue: &FairQueue, tenant: &str) -> usize {
        queue.lock().tenants.get(tenant).map_or(0, |queue| queue.running)
    }

    #[tokio::test(start_paused = true)]
    async fn tenants_share_engines_by_their_weight() {
        let queue = FairQueue::default();
        queue.set_running_max(12);
        let many: Vec<_> = (0..50).map(|_| start(&queue, "many", SHARE, 0)).collect();
        tokio::time::sleep(Duration::from_millis(1)).await;
        let _few: Vec<_> =
            (0..50).map(|_| start(&queue, "few", TenantShare { weight: 2.0, ..SHARE }, 0)).collect();
        let _limited: Vec<_> =
            (0..9).map(|_| start(&queue, "one", TenantShare { running_max: 1, ..SHARE }, 0)).collect();
        assert_eq!(running(&queue, "many"), 12);
        for task in many.iter().take(11) {
            task.abort();
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        assert_eq!(["many", "few", "one"].map(|tenant| running(&queue, tenant)), [4, 7, 1]);
    }

    #[tokio::test(start_paused = true)]
    async fn requests_whose_clients_go_free_their_places() {
        let queue = FairQueue::default();
        queue.set_running_max(1);
        let first = start(&queue, "a", SHARE, 0);
        let waiting: Vec<_> = (0..3).map(|_| start(&queue, "a", SHARE, 0)).collect();
        tokio::time::sleep(Duration::from_millis(1)).await;
        waiting.iter().for_each(tokio::task::JoinHandle::abort);
        first.abort();
        let turn = timeout(Duration::from_secs(1), queue.enter("a", SHARE, Precedence::default())).await;
        drop(turn.expect("no one else waits"));
        assert!(queue.lock().tenants.is_empty() && queue.lock().waiting == 0);
    }

    #[tokio::test(start_paused = true)]
    async fn important_requests_of_a_tenant_start_first() {
        let queue = FairQueue::default();
        let (normal, urgent) = (start(&queue, "a", SHARE, 0), start(&queue, "a", SHARE, 5));
        tokio::time::sleep(Duration::from_millis(1)).await;
        queue.set_running_max(1);
        assert_eq!(
            queue.lock().tenants["a"].waiting.first_key_value().map(|(position, _)| position.0),
            Some(Reverse(Precedence::default()))
        );
        drop((normal, urgent));
    }
}
