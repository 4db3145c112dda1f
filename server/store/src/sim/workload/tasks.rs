//! Concurrent calls to a simulated store: futures that the simulation polls one at a time.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use super::{Call, CallResult};

pub(crate) type CallFuture = Pin<Box<dyn Future<Output = CallResult> + Send>>;

struct Task {
    call: Call,
    future: CallFuture,
    ready: Arc<ReadyFlag>,
    waker: Waker,
}

/// Set while a task has to be polled.
struct ReadyFlag(AtomicBool);

impl Wake for ReadyFlag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// The calls in flight, and the results that were not taken yet.
#[derive(Default)]
pub(crate) struct Tasks {
    running: Vec<Task>,
    ended: Vec<(Call, CallResult)>,
}

impl Tasks {
    /// Adds a call that is ready for its first poll. It does not run until [`Self::poll_any`] selects it.
    pub(crate) fn spawn(&mut self, call: Call, future: CallFuture) {
        let ready = Arc::new(ReadyFlag(AtomicBool::new(true)));
        let waker = Waker::from(Arc::clone(&ready));
        self.running.push(Task { call, future, ready, waker });
    }

    /// The number of calls in flight.
    pub(crate) fn len(&self) -> usize {
        self.running.len()
    }

    /// The number of calls that have to be polled.
    pub(crate) fn ready_count(&self) -> usize {
        self.running.iter().filter(|task| task.is_ready()).count()
    }

    /// Polls one ready call once, selected by the random number `choice`. If the call completes, its result is kept for
    /// [`Self::take_ended`]. Returns the call number, or `None` if no call is ready.
    pub(crate) fn poll_any(&mut self, choice: u64) -> Option<u64> {
        let ready_count = self.ready_count() as u64;
        if ready_count == 0 {
            return None;
        }
        let mut ready_indexes = (0..self.running.len()).filter(|index| self.running[*index].is_ready());
        let index = ready_indexes.nth((choice % ready_count) as usize)?;

        let task = &mut self.running[index];
        let call = task.call;
        task.ready.0.store(false, Ordering::Relaxed);
        let polled = task.future.as_mut().poll(&mut Context::from_waker(&task.waker));
        if let Poll::Ready(result) = polled {
            self.running.swap_remove(index);
            self.ended.push((call, result));
        }
        Some(call.number)
    }

    /// Drops the future at `index` among the calls in flight, as a caller that gives up does, and returns its call.
    pub(crate) fn cancel(&mut self, index: usize) -> Call {
        self.running.swap_remove(index).call
    }

    pub(crate) fn take_ended(&mut self) -> Vec<(Call, CallResult)> {
        std::mem::take(&mut self.ended)
    }
}

impl Task {
    fn is_ready(&self) -> bool {
        self.ready.0.load(Ordering::Relaxed)
    }
}
