//! Device requests and their completions.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Instant;

pub(crate) use hearth_proto::Urgency;
use tokio::sync::oneshot;

use super::stopped;
use crate::arena::{HostBlock, SlotMut};

/// A request to a device. Offsets and lengths are whole sectors.
pub(crate) enum Request {
    /// Fills the whole record of `slot`.
    ///
    /// Fails with `TimedOut` if it could not start by `deadline`, and with `UnexpectedEof` if the device ends before the
    /// record does. Waiting reads start by urgency, then by earliest deadline.
    Read { offset: u64, slot: SlotMut, urgency: Urgency, deadline: Instant, done: ReadCompletion },
    /// Writes the whole record of `block` and completes when it is durable. Writes that finish close together share a sync.
    Write { offset: u64, block: Arc<HostBlock>, done: CompletionCallback },
}

impl Request {
    /// Fails a request with `error` without performing it. Its waiter is notified on the calling thread.
    pub(crate) fn refuse(self, error: io::Error) {
        match self {
            Self::Read { done, .. } => done.end(Err(error)),
            Self::Write { done, .. } => done(Err(error)),
        }
    }
}

/// Called once, when a write completes.
pub(crate) type CompletionCallback = Box<dyn FnOnce(io::Result<()>) + Send>;

/// The device side of a read.
pub(crate) struct ReadCompletion {
    sender: oneshot::Sender<io::Result<SlotMut>>,
    observer: Option<ReadObserver>,
}

/// Called with the result of a read. It returns the result that the waiter receives.
type ReadObserver = Box<dyn FnOnce(io::Result<SlotMut>) -> io::Result<SlotMut> + Send>;

/// The waiter side of a read: a future that yields the filled slot or an error. Dropping it abandons the read, which then
/// either never starts or completes without a result.
pub(crate) struct ReadFuture(oneshot::Receiver<io::Result<SlotMut>>);

impl ReadCompletion {
    pub(crate) fn new() -> (Self, ReadFuture) {
        let (sender, receiver) = oneshot::channel();
        (Self { sender, observer: None }, ReadFuture(receiver))
    }

    /// Adds a function that is called when the read completes, before the waiter is notified. A drive uses it to measure
    /// reads.
    pub(crate) fn observed(self, observer: ReadObserver) -> Self {
        Self { sender: self.sender, observer: Some(observer) }
    }

    /// Passes the filled slot or the error of a read to its waiter. If the waiter has abandoned the read, the slot is
    /// dropped and so returns to the arena.
    pub(crate) fn end(self, mut slot: io::Result<SlotMut>) {
        if let Some(observer) = self.observer {
            slot = observer(slot);
        }
        // Fails if the waiter has abandoned the read.
        drop(self.sender.send(slot));
    }

    /// True if the waiter has abandoned the read.
    pub(crate) fn is_abandoned(&self) -> bool {
        self.sender.is_closed()
    }
}

#[cfg(test)]
impl ReadFuture {
    /// Blocks the calling thread until the read completes.
    pub(crate) fn wait(self) -> io::Result<SlotMut> {
        self.0.blocking_recv().map_err(|_| stopped())?
    }
}

impl Future for ReadFuture {
    type Output = io::Result<SlotMut>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        match ready!(Pin::new(&mut self.0).poll(context)) {
            Ok(result) => Poll::Ready(result),
            // A device that drops the request without a result was stopped.
            Err(_) => Poll::Ready(Err(stopped())),
        }
    }
}
