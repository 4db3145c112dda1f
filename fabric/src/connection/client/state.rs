//! The state that callers share with a client connection's reader and writer tasks.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use hearth_proto::frame::{BlockStatus, PutDone};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, mpsc};
use tokio_util::sync::CancellationToken;

use super::durable_window::DurableWindow;
use super::memory::TransferMemory;
use super::put_job::{PutBlockId, PutJob};
use crate::rdma::ExposedMemory;
use crate::session::{OutcomeSink, Session};
use crate::shm::{LeaseReturns, ShmClient};
use crate::transport::{RequestOutcome, RequestTracker};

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
    /// Wakes the writer task after responses have changed `durable_window`.
    pub(super) durable_answered: Notify,
    /// Cancelled to stop both tasks.
    pub(super) ended: CancellationToken,
    /// Leases on the node's memory that callers have dropped.
    pub(super) returns: Arc<LeaseReturns>,
    /// Memory shared with a node on this host.
    pub(super) shm: Option<ShmClient>,
    /// Memory of this process that the node's RDMA device may access.
    pub(super) exposed_memory: Option<ExposedMemory>,
    pub(super) memory: TransferMemory,
    /// Payloads that the node may still read in this process's memory, until it has responded.
    offered: Mutex<HashMap<PutBlockId, Bytes>>,
}

impl SharedState {
    pub(super) fn new(
        commands: mpsc::Sender<ClientCommand>,
        shm: Option<ShmClient>,
        exposed_memory: Option<ExposedMemory>,
        memory: TransferMemory,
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
            memory,
            offered: Mutex::default(),
        }
    }

    pub(super) fn session(&self) -> MutexGuard<'_, Session<mpsc::Sender<RequestOutcome>>> {
        self.session.lock()
    }

    pub(super) fn durable_window(&self) -> MutexGuard<'_, DurableWindow> {
        self.durable_window.lock()
    }

    /// Locks the payloads that the node reads from this process's memory. Each is kept there until the node has responded for
    /// its block.
    pub(super) fn offered(&self) -> MutexGuard<'_, HashMap<PutBlockId, Bytes>> {
        self.offered.lock()
    }

    /// Prepares the node's put responses for the session. Payloads with a response are released, because the node no longer
    /// reads them. Responses for blocks that the durable window will resend are removed from `done`, because they are not
    /// final.
    pub(super) fn take_put_answers(&self, request_id: u64, done: &mut PutDone) {
        for entry in &done.entries {
            self.offered().remove(&PutBlockId { request_id, index: entry.index });
        }

        let mut window = self.durable_window();
        if !window.awaits_answers() {
            return;
        }
        // Final responses move to the front in order, and the rest is truncated.
        let now = Instant::now();
        let mut final_count = 0;
        for position in 0..done.entries.len() {
            let entry = done.entries[position];
            let is_sent_again = window.record_answer(request_id, entry.index, entry.status, now);
            if !is_sent_again {
                done.entries[final_count] = entry;
                final_count += 1;
            }
        }
        done.entries.truncate(final_count);
        self.durable_answered.notify_one();
    }

    /// Closes the connection: all leases become invalid, all open requests complete with `status`, and both tasks are
    /// notified to stop. The call does not wait for the tasks, and may be repeated.
    pub(super) fn end(&self, status: BlockStatus) {
        // The leases are invalidated before the tasks close the socket, because the node then reuses their memory
        // (INV-FENCE).
        self.returns.close();
        *self.durable_window() = DurableWindow::default();
        self.session().end(status);
        self.ended.cancel();

        // A node that still reads a payload rejects changed bytes by their checksum.
        self.offered().clear();
        if let Some(shm) = &self.shm {
            shm.close();
        }
    }

    /// Queues a command for the writer task without waiting, and closes the connection if the queue is full. That happens
    /// only if the node has read nothing while hundreds of requests were sent.
    pub(super) fn send(&self, command: ClientCommand) {
        let is_queued = self.commands.try_send(command).is_ok();
        if !is_queued {
            self.end(BlockStatus::Overloaded);
        }
    }
}

/// The channel can hold all the request's outcomes, so it is never full. The caller may have dropped its receiver, and then
/// needs no outcome.
impl OutcomeSink for mpsc::Sender<RequestOutcome> {
    fn deliver(&self, outcome: RequestOutcome) {
        let _caller_left = self.try_send(outcome);
    }
}

impl RequestTracker for SharedState {
    fn abandon(&self, request_id: u64, status: BlockStatus) -> Vec<RequestOutcome> {
        let unanswered = self.session().abandon(request_id, status);
        // A request that was complete needs no cancellation.
        let Some(unanswered) = unanswered else { return Vec::new() };
        self.send(ClientCommand::Cancel(request_id));
        unanswered
    }
}
