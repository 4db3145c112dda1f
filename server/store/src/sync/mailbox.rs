//! The durability thread's message queue.

use std::collections::VecDeque;

use parking_lot::{Condvar, Mutex};

/// A queue into one thread.
///
/// The queue has no bound of its own. Each message belongs to a permit, a reserved slot or a request in flight, and
/// these are bounded where they are created (INV-BOUND).
pub(crate) struct Mailbox<T> {
    state: Mutex<MailboxState<T>>,
    arrived: Condvar,
}

struct MailboxState<T> {
    messages: VecDeque<T>,
    closed: bool,
}

impl<T> Mailbox<T> {
    pub(crate) fn new() -> Self {
        Self {
            state: Mutex::new(MailboxState { messages: VecDeque::new(), closed: false }),
            arrived: Condvar::new(),
        }
    }

    /// Queues a message and wakes the receiver. If the mailbox is closed, the message is returned as the error.
    pub(crate) fn send(&self, message: T) -> Result<(), T> {
        let mut state = self.state.lock();
        if state.closed {
            return Err(message);
        }
        state.messages.push_back(message);
        // The receiver waits only while the queue is empty.
        if state.messages.len() == 1 {
            self.arrived.notify_one();
        }
        Ok(())
    }

    /// Waits for a message, and moves all messages to `into`.
    pub(crate) fn receive_all(&self, into: &mut VecDeque<T>) {
        let mut state = self.state.lock();
        while state.messages.is_empty() {
            self.arrived.wait(&mut state);
        }
        into.append(&mut state.messages);
    }

    /// Moves all messages to `into`. Never waits.
    pub(crate) fn take_all(&self, into: &mut VecDeque<T>) {
        let mut state = self.state.lock();
        into.append(&mut state.messages);
    }

    /// Moves the messages for which `is_wanted` is true to `into`; the others keep their order. Never waits.
    pub(crate) fn take_where(&self, is_wanted: impl Fn(&T) -> bool, into: &mut VecDeque<T>) {
        let mut state = self.state.lock();
        let messages = std::mem::take(&mut state.messages);
        let (mut wanted, others) = messages.into_iter().partition(is_wanted);
        state.messages = others;
        into.append(&mut wanted);
    }

    #[cfg(feature = "sim")]
    pub(crate) fn is_empty(&self) -> bool {
        self.state.lock().messages.is_empty()
    }

    /// Refuses further messages, and returns the queued messages that the receiver has not taken.
    pub(crate) fn close(&self) -> VecDeque<T> {
        let mut state = self.state.lock();
        state.closed = true;
        std::mem::take(&mut state.messages)
    }
}
