//! The request queue for one engine set, shared by concurrent tasks. [`hearth_router::queue`] makes its decisions.

use std::collections::HashMap;
use std::sync::Arc;

use hearth_router::queue::{EngineNames, QueuedRequest, RankId, RequestQueue, Ticket};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::protocols::hints::Precedence;
use crate::protocols::{ApiError, ErrorKind};

/// The running and the waiting requests for one set of engines.
#[derive(Clone)]
pub(super) struct SharedQueue {
    state: Arc<Mutex<QueueState>>,
}

/// A request's place in the queue, and then its permission to run. Dropping it lets the next request start.
pub struct QueueSlot {
    queue: SharedQueue,
    ticket: Ticket,
    is_started: watch::Sender<bool>,
}

struct QueueState {
    requests: RequestQueue<Precedence>,
    /// The other end of each [`QueueSlot::is_started`].
    starts: HashMap<Ticket, watch::Sender<bool>>,
    created_at: Instant,
}

impl SharedQueue {
    pub(super) fn new() -> Self {
        let state = QueueState {
            requests: RequestQueue::default(),
            starts: HashMap::new(),
            created_at: Instant::now(),
        };
        Self { state: Arc::new(Mutex::new(state)) }
    }

    /// Queues a request, which may start immediately.
    ///
    /// # Errors
    /// [`ErrorKind::Overloaded`]: too many requests wait.
    pub(super) fn enter(&self, request: QueuedRequest<Precedence>) -> Result<QueueSlot, ApiError> {
        let mut state = self.state.lock();
        let added = state.requests.add(request);
        let ticket =
            added.map_err(|full| ApiError { message: full.to_string(), kind: ErrorKind::Overloaded })?;
        let is_started = watch::Sender::new(false);
        state.starts.insert(ticket, is_started.clone());
        state.start_requests();
        Ok(QueueSlot { queue: self.clone(), ticket, is_started })
    }

    pub(super) fn read<T>(&self, read: impl FnOnce(&RequestQueue<Precedence>) -> T) -> T {
        read(&self.state.lock().requests)
    }

    /// Applies a change, and starts the requests that may run afterwards.
    pub(super) fn change(&self, change: impl FnOnce(&mut RequestQueue<Precedence>)) {
        let mut state = self.state.lock();
        change(&mut state.requests);
        state.start_requests();
    }
}

impl QueueState {
    fn now_ms(&self) -> u64 {
        self.created_at.elapsed().as_millis() as u64
    }

    fn start_requests(&mut self) {
        let now_ms = self.now_ms();
        while let Some(ticket) = self.requests.start_next(now_ms) {
            self.starts[&ticket].send_replace(true);
        }
    }
}

impl QueueSlot {
    /// Whether the request may run.
    pub fn is_started(&self) -> bool {
        *self.is_started.borrow()
    }

    /// Waits until the request may run.
    pub async fn started(&self) {
        let mut is_started = self.is_started.subscribe();
        is_started.wait_for(|is_started| *is_started).await.expect("the turn has a sender");
    }

    /// Releases all that the request holds while it waits for something else, so that it delays no other request.
    pub fn suspend(&self) {
        let mut state = self.queue.state.lock();
        let now_ms = state.now_ms();
        state.requests.suspend(self.ticket, now_ms);
        self.is_started.send_replace(false);
        state.start_requests();
    }

    /// Lets a suspended request wait for its start again, with the age that it has. Other requests are not affected.
    pub(super) fn resume(&self) {
        self.queue.change(|requests| requests.resume(self.ticket));
    }

    /// Starts a request that needs no prefill, unless a limit of running requests is reached.
    pub(super) fn start_without_budget(&self) {
        let mut state = self.queue.state.lock();
        let now_ms = state.now_ms();
        if state.requests.start_without_budget(self.ticket, now_ms) {
            self.is_started.send_replace(true);
        }
    }

    /// Releases the request's tokens, because its prompt is probably computed.
    pub fn release_tokens(&self) {
        self.queue.change(|requests| requests.release_tokens(self.ticket));
    }

    /// Records the first output of the request.
    pub fn record_output(&self) {
        self.queue.change(|requests| requests.record_output(self.ticket));
    }

    /// Suspends the request if it needs many more tokens than were estimated while others wait. Returns whether it has.
    pub(super) fn defer_if_evicted(&self, uncached_tokens: u32) -> bool {
        let mut state = self.queue.state.lock();
        let now_ms = state.now_ms();
        let is_deferred = state.requests.defer_if_evicted(self.ticket, uncached_tokens, now_ms);
        if is_deferred {
            self.is_started.send_replace(false);
            state.start_requests();
        }
        is_deferred
    }

    pub(super) fn place(&self, rank: RankId, uncached_tokens: usize) {
        let uncached_tokens = u32::try_from(uncached_tokens).unwrap_or(u32::MAX);
        self.queue.change(|requests| requests.place(self.ticket, rank, uncached_tokens));
    }

    pub(super) fn uncached_tokens(&self) -> usize {
        self.queue.read(|requests| requests.uncached_tokens(self.ticket)) as usize
    }

    pub(super) fn is_estimated(&self) -> bool {
        self.queue.read(|requests| requests.is_estimated(self.ticket))
    }

    pub(super) fn set_uncached_tokens(&self, uncached_tokens: u32) {
        self.queue.change(|requests| requests.set_uncached_tokens(self.ticket, uncached_tokens));
    }

    pub(super) fn set_engines(&self, engines: EngineNames) {
        self.queue.change(|requests| requests.set_engines(self.ticket, engines));
    }

    pub(super) fn is_among_next(&self, count: usize) -> bool {
        self.queue.read(|requests| requests.is_among_next(self.ticket, count))
    }

    /// Returns the ranks that have capacity for this started request; `None` if no other request waits.
    pub(super) fn contested_ranks(&self) -> Option<Vec<RankId>> {
        self.queue.read(|requests| requests.contested_ranks(self.ticket))
    }
}

impl Drop for QueueSlot {
    fn drop(&mut self) {
        let mut state = self.queue.state.lock();
        let now_ms = state.now_ms();
        state.requests.remove(self.ticket, now_ms);
        state.starts.remove(&self.ticket);
        state.start_requests();
    }
}
