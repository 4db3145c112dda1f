//! Primitives that the store's threads share: locks, the clock, and the durability thread's message queue.

mod clock;
mod mailbox;
#[cfg(any(test, feature = "sim"))]
mod simulated_time;

pub(crate) use clock::Clock;
pub(crate) use mailbox::Mailbox;
#[cfg(any(test, feature = "sim"))]
pub(crate) use simulated_time::SimulatedTime;
