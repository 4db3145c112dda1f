//! The state that callers share with the reader and the writer task of a client connection.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use hearth_proto::frame::{BlockStatus, PutDone, RemoteMemory};
use hearth_proto::limits::CLIENT_RECEIVE_BYTES_MAX;
use tokio::sync::{Notify, mpsc};
use tokio_util::sync::CancellationToken;

use super::durable_window::DurableWindow;
use super::put_job::PutJob;
use crate::rdma::ExposedMemory;
use crate::session::{OutcomeSink, Session};
use crate::shm::{LeaseReturns, ShmClient};
use crate::transport::{GetItem, RequestOutcome, RequestTracker};

/// Time limit for registering the buffers of one get with an RDMA device. Blocks for the other buffers are sent as
/// bytes.
const CLIENT_OPENING_MS_MAX: u64 = 5;

/// Commands for the writer task.
pub(crate) enum ClientCommand {
    /// A frame without payload, encoded.
    Frame(Vec<u8>),
    /// The blocks of a put.
    Put(PutJob),
    /// Cancel the request with this id.
    Cancel(u64),
    /// Return the leases that callers have dropped.
    ReturnLeases,
    /// Report this number of payload bytes as received.
    ReportReceived(u64),
}

/// State that the callers and the two tasks share.
pub(super) struct SharedState {
    session: Mutex<Session<mpsc::Sender<RequestOutcome>>>,
    pub(super) commands: mpsc::Sender<ClientCommand>,
    durable_window: Mutex<DurableWindow>,
    /// Wakes the writer task after answers have changed `durable_window`.
    pub(super) durable_answered: Notify,
    /// Cancelled to end both tasks.
    pub(super) ended: CancellationToken,
    pub(super) returns: Arc<LeaseReturns>,
    /// Memory shared with a node on this host.
    pub(super) shm: Option<ShmClient>,
    /// Memory of this process that the node's RDMA device may access.
    pub(super) exposed_memory: Option<ExposedMemory>,
}

impl SharedState {
    pub(super) fn new(
        commands: mpsc::Sender<ClientCommand>,
        shm: Option<ShmClient>,
        exposed_memory: Option<ExposedMemory>,
    ) -> Self {
        let return_commands = commands.clone();
        // If the queue has no space for the command, the connection is unusable: see `SharedState::send`.
        let returns = Arc::new(LeaseReturns::new(move || {
            return_commands.try_send(ClientCommand::ReturnLeases).is_ok()
        }));
        Self {
            session: Mutex::default(),
            commands,
            durable_window: Mutex::default(),
            durable_answered: Notify::new(),
            ended: CancellationToken::new(),
            returns,
            shm,
            exposed_memory,
        }
    }

    pub(super) fn session(&self) -> MutexGuard<'_, Session<mpsc::Sender<RequestOutcome>>> {
        // No method of the session leaves it in an invalid state if another thread panics.
        self.session.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn durable_window(&self) -> MutexGuard<'_, DurableWindow> {
        self.durable_window.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Passes the answers of a put to the window of durable puts, and removes those for blocks that it sends again.
    pub(super) fn retry_refused_blocks(&self, request_id: u64, done: &mut PutDone) {
        let mut window = self.durable_window();
        if window.awaits_answers() {
            let now = Instant::now();
            done.entries.retain(|entry| !window.record_answer(request_id, entry.index, entry.status, now));
            self.durable_answered.notify_one();
        }
    }

    /// Ends the connection. All open requests complete with `status`.
    pub(super) fn end(&self, status: BlockStatus) {
        self.returns.close();
        *self.durable_window() = DurableWindow::default();
        self.session().end(status);
        self.ended.cancel();
        self.shm.iter().for_each(ShmClient::close);
        self.exposed_memory.iter().for_each(ExposedMemory::close);
    }

    /// Permits the node's device to write into the buffers of a get, and returns where they are. Empty if it may write
    /// into none.
    pub(super) fn expose_buffers(&self, items: &mut [GetItem]) -> Vec<Option<RemoteMemory>> {
        let Some(exposed_memory) = &self.exposed_memory else { return Vec::new() };
        // This limits the memory that is allocated before the first block arrives, and the time that the device may
        // take.
        let (mut allocated_bytes, until) = (0, Instant::now() + Duration::from_millis(CLIENT_OPENING_MS_MAX));
        let expose = |item: &mut GetItem| {
            item.buffer.clear();
            let buffer_bytes = item.buffer.rdma_buffer_bytes();
            allocated_bytes += buffer_bytes;
            if (buffer_bytes > 0 && allocated_bytes > CLIENT_RECEIVE_BYTES_MAX) || until <= Instant::now() {
                None
            } else {
                exposed_memory.expose_buffer(&mut item.buffer)
            }
        };
        let places: Vec<_> = items.iter_mut().map(expose).collect();
        if places.iter().any(Option::is_some) { places } else { Vec::new() }
    }

    /// Queues a command for the writer task. The queue is full only if the peer has read nothing while hundreds of
    /// requests were sent. The connection is then unusable.
    pub(super) fn send(&self, command: ClientCommand) {
        if self.commands.try_send(command).is_err() {
            self.end(BlockStatus::Overloaded);
        }
    }
}

/// The channel has space for all outcomes of the request, so that it is never full. The caller may have dropped its
/// end, and then needs no outcome.
impl OutcomeSink for mpsc::Sender<RequestOutcome> {
    fn deliver(&self, outcome: RequestOutcome) {
        let _caller_left = self.try_send(outcome);
    }
}

impl RequestTracker for SharedState {
    fn cancel(&self, request_id: u64) -> bool {
        let has_exposed_buffers = self.session().has_exposed_buffers(request_id);
        if has_exposed_buffers {
            self.send(ClientCommand::Cancel(request_id));
        }
        has_exposed_buffers
    }

    fn abandon(&self, request_id: u64, status: BlockStatus) -> Vec<RequestOutcome> {
        let unanswered = self.session().abandon(request_id, status);
        if unanswered.is_some() {
            self.send(ClientCommand::Cancel(request_id));
        }
        unanswered.unwrap_or_default()
    }
}
