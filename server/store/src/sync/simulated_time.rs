//! The time source for tests and the simulation.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Wall-clock time at the moment zero of a simulation.
const EPOCH_MS: u64 = 1_700_000_000_000;

/// Time that passes only when the simulation advances it.
pub(crate) struct SimulatedTime {
    /// The moment zero. Only differences to it are used.
    origin: Instant,
    state: Mutex<Timers>,
}

#[derive(Default)]
struct Timers {
    now_us: u64,
    last_alarm_id: u64,
    waiting: BTreeMap<AlarmKey, Waker>,
}

/// Orders alarms by their time, and those with equal times by their first poll.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct AlarmKey {
    at_us: u64,
    id: u64,
}

impl SimulatedTime {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self { origin: Instant::now(), state: Mutex::new(Timers::default()) })
    }

    pub(crate) fn now(&self) -> Instant {
        self.origin + Duration::from_micros(self.state.lock().now_us)
    }

    pub(crate) fn now_us(&self) -> u64 {
        self.state.lock().now_us
    }

    pub(super) fn unix_ms(&self) -> u64 {
        EPOCH_MS + self.now_us() / 1_000
    }

    /// Waits for `future`, and returns `None` if the time is advanced to `deadline` first.
    pub(super) async fn timeout_at<F: Future>(&self, deadline: Instant, future: F) -> Option<F::Output> {
        let mut future = pin!(future);
        let mut alarm = Alarm { time: self, key: None };
        poll_fn(|cx| match future.as_mut().poll(cx) {
            Poll::Ready(output) => Poll::Ready(Some(output)),
            Poll::Pending => alarm.poll(deadline, cx).map(|()| None),
        })
        .await
    }

    /// The time at which the next wait expires, if there is one.
    pub(crate) fn next_alarm_us(&self) -> Option<u64> {
        self.state.lock().waiting.first_key_value().map(|(key, _)| key.at_us)
    }

    /// Advances the time by `duration`.
    #[cfg(test)]
    pub(crate) fn advance(&self, duration: std::time::Duration) {
        self.advance_to(self.now_us() + duration.as_micros() as u64);
    }

    /// Advances the time and wakes the waits that have expired.
    pub(crate) fn advance_to(&self, now_us: u64) {
        let due = {
            let mut state = self.state.lock();
            state.now_us = state.now_us.max(now_us);
            let first_later_key = AlarmKey { at_us: state.now_us + 1, id: 0 };
            let later = state.waiting.split_off(&first_later_key);
            std::mem::replace(&mut state.waiting, later)
        };
        for waker in due.into_values() {
            waker.wake();
        }
    }
}

/// One wait for a moment of simulated time.
struct Alarm<'a> {
    time: &'a SimulatedTime,
    /// `None` until the alarm is registered in [`Timers::waiting`].
    key: Option<AlarmKey>,
}

impl Alarm<'_> {
    /// Returns `Ready` if the simulated time has reached `deadline`. Otherwise registers the waker of the task, which
    /// [`SimulatedTime::advance_to`] wakes at that time.
    fn poll(&mut self, deadline: Instant, cx: &mut Context<'_>) -> Poll<()> {
        let deadline_us = deadline.saturating_duration_since(self.time.origin).as_micros() as u64;
        let mut state = self.time.state.lock();
        if deadline_us <= state.now_us {
            return Poll::Ready(());
        }

        let key = match self.key {
            Some(key) => key,
            None => {
                state.last_alarm_id += 1;
                AlarmKey { at_us: deadline_us, id: state.last_alarm_id }
            }
        };
        self.key = Some(key);
        state.waiting.insert(key, cx.waker().clone());
        Poll::Pending
    }
}

impl Drop for Alarm<'_> {
    fn drop(&mut self) {
        if let Some(key) = self.key {
            self.time.state.lock().waiting.remove(&key);
        }
    }
}
