//! Lets requests wait until [`hearth_router::admission`] starts them.
//!
//! Engines serve their own queues in the order of arrival, so a tenant with many requests would make all others wait.

use std::collections::HashMap;
use std::hash::{BuildHasher, Hash, Hasher, RandomState};
use std::sync::Arc;
use std::time::Duration;

use hearth_proto::router::Urgency;
use hearth_router::admission::{
    AdmissionQueue, AdmissionRequest, CHUNK_TOKENS, EngineCapacity, Footprint, TenantShare,
};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

use super::PlacementRequest;
use crate::protocols::hints::{Precedence, RequestClass};
use crate::protocols::{ApiError, ErrorKind};

/// Largest number of waiting requests of all tenants together.
const WAITING_MAX: usize = 8_192;
const TENANT_WAITING_MAX: usize = 1_024;
/// Longest wait, as in ThunderAgent. The request is then refused: starting all such requests would evict all sessions.
const WAIT_MAX: Duration = Duration::from_secs(1_800);

/// The running and the waiting requests for one set of engines.
#[derive(Clone)]
pub(super) struct FairQueue {
    state: Arc<Mutex<QueueState>>,
    created_at: Instant,
    /// Keyed, so that no tenant can construct the hashes of another one (INV-TENANT).
    hasher: RandomState,
}

#[derive(Default)]
struct QueueState {
    admission: AdmissionQueue<Precedence>,
    last_id: u64,
    wakers: HashMap<u64, oneshot::Sender<()>>,
}

/// The place of a request in the queue, and then its permission to run. Dropping it lets the next request start.
pub struct Turn {
    queue: FairQueue,
    id: u64,
}

impl FairQueue {
    pub(super) fn new() -> Self {
        Self { state: Arc::default(), created_at: Instant::now(), hasher: RandomState::new() }
    }

    pub(super) fn set_capacity(&self, capacity: EngineCapacity) {
        self.change(|state, _| state.admission.set_capacity(capacity));
    }

    /// Waits until a request may run. Its prompt counts only with `needs_memory`, and shares no blocks with those of
    /// another `adapter`.
    ///
    /// # Errors
    /// [`ErrorKind::Overloaded`]: too many requests wait, or this one has waited for [`WAIT_MAX`].
    pub(super) async fn enter(
        &self,
        tenant: &str,
        share: TenantShare,
        adapter: &str,
        request: &PlacementRequest<'_>,
        needs_memory: bool,
    ) -> Result<Turn, ApiError> {
        let overloaded = |message| ApiError { message, kind: ErrorKind::Overloaded };
        let request = AdmissionRequest {
            tenant: self.hasher.hash_one(tenant),
            share,
            precedence: request.hints.precedence,
            is_urgent: request.hints.urgency() == Urgency::Urgent,
            is_auxiliary: !matches!(request.hints.class, RequestClass::Turn),
            session: self.hasher.hash_one((adapter, request.session)),
            prompt: if needs_memory { self.footprint(adapter, request) } else { Footprint::default() },
        };
        let (waker, started) = oneshot::channel();
        let id = self.change(|state, now_ms| {
            let waiting = state.admission.waiting_count(request.tenant);
            if state.wakers.len() >= WAITING_MAX || waiting >= TENANT_WAITING_MAX {
                return Err(overloaded(format!("{waiting} requests are waiting for engines; retry later")));
            }
            state.last_id += 1;
            state.admission.add(state.last_id, request, now_ms);
            state.wakers.insert(state.last_id, waker);
            Ok(state.last_id)
        })?;
        let turn = Turn { queue: self.clone(), id };
        let late = |_| {
            overloaded(
                "the engines are overloaded; retry, and the session keeps its place in the queue".into(),
            )
        };
        timeout(WAIT_MAX, started).await.map(|_| turn).map_err(late)
    }

    /// Returns the numbers of running and of waiting requests.
    pub(super) fn counts(&self) -> (usize, usize) {
        self.lock().admission.counts()
    }

    fn footprint(&self, adapter: &str, request: &PlacementRequest<'_>) -> Footprint {
        let mut hasher = self.hasher.build_hasher();
        (adapter, &request.hints.cache_salt).hash(&mut hasher);
        let chunks = request.tokens.chunks_exact(CHUNK_TOKENS).map(|chunk| {
            chunk.hash(&mut hasher);
            hasher.finish() as u8
        });
        Footprint::new(chunks.collect(), request.tokens.len() as u64)
    }

    /// Calls `change` with the time in milliseconds, and wakes the requests that may start afterwards.
    fn change<T>(&self, change: impl FnOnce(&mut QueueState, u64) -> T) -> T {
        let (mut state, now_ms) = (self.lock(), self.created_at.elapsed().as_millis() as u64);
        let result = change(&mut state, now_ms);
        while let Some(id) = state.admission.start_next(now_ms) {
            // If the client has just disconnected, its `Turn` is about to end the request.
            state.wakers.remove(&id).map(|waker| waker.send(()));
        }
        result
    }

    fn lock(&self) -> MutexGuard<'_, QueueState> {
        self.state.lock()
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.queue.change(|state, now_ms| {
            state.wakers.remove(&self.id);
            state.admission.remove(self.id, now_ms);
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::tests::request;
    use crate::protocols::hints::RequestHints;

    const SHARE: TenantShare = TenantShare { weight: 1.0, running_max: usize::MAX };

    #[tokio::test(start_paused = true)]
    async fn requests_that_end_or_wait_too_long_or_lose_their_clients_free_their_places() {
        let (queue, hints) = (FairQueue::new(), RequestHints::default());
        queue.set_capacity(EngineCapacity {
            engines: 1,
            requests: 8,
            engine_tokens: Some(4_000),
            store_tokens: 0,
        });
        let enter =
            async |token| queue.enter("a", SHARE, "", &request(&[token; 2_100].into(), &hints), true).await;
        let running = [enter(1).await, enter(1).await].map(|turn| turn.expect("equal prompts fit together"));
        assert!(timeout(Duration::from_secs(1), enter(2)).await.is_err());
        assert_eq!(enter(2).await.err().map(|error| error.kind), Some(ErrorKind::Overloaded));
        let (admitted, ()) = tokio::join!(enter(2), async { drop(running) });
        assert_eq!(queue.counts(), (1, 0));
        drop(admitted);
        assert!(queue.counts() == (0, 0) && queue.lock().wakers.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn requests_that_fit_because_of_a_shared_prefix_do_not_wait() {
        for shared_tokens in [100, 900, 2_000, 100_001] {
            let (queue, hints) = (FairQueue::new(), RequestHints::default());
            let engine_tokens = Some((shared_tokens as u64 + 100 * 48) * 9 / 8);
            queue.set_capacity(EngineCapacity { engines: 1, requests: 256, engine_tokens, store_tokens: 0 });
            let mut running = Vec::new();
            for number in 1..=100 {
                let tokens = [vec![0; shared_tokens], vec![number; 32]].concat().into();
                running.push(queue.enter("a", SHARE, "", &request(&tokens, &hints), true).await.unwrap());
            }
            assert_eq!(queue.counts(), (100, 0));
        }
    }
}
