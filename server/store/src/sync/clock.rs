//! The store clock, and timeouts based on it.
//!
//! Every time-dependent decision and every wait with a deadline uses this clock. On a simulated clock, a whole store
//! therefore runs deterministically and without real time.

#[cfg(any(test, feature = "sim"))]
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

#[cfg(any(test, feature = "sim"))]
use super::SimulatedTime;

/// Longest wait in microseconds, about a century. Any later deadline is treated as no deadline.
const WAIT_US_MAX: u64 = 100 * 365 * 86_400 * 1_000_000;

/// Microseconds since an origin that lies before every recovered block.
pub(crate) struct Clock {
    source: TimeSource,
}

enum TimeSource {
    /// The tokio clock, which is real time unless a multi-node simulation has paused it.
    Real { origin: tokio::time::Instant },
    #[cfg(any(test, feature = "sim"))]
    Simulated(Arc<SimulatedTime>),
}

/// The deadline came before the result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Elapsed;

impl Clock {
    /// The time at which the store opened. It lies about 200 days after zero, because recovered blocks have earlier
    /// times.
    pub(crate) const OPENED_US: u64 = 1 << 44;

    pub(crate) fn real() -> Self {
        Self { source: TimeSource::Real { origin: tokio::time::Instant::now() } }
    }

    #[cfg(any(test, feature = "sim"))]
    pub(crate) fn simulated(time: Arc<SimulatedTime>) -> Self {
        Self { source: TimeSource::Simulated(time) }
    }

    pub(crate) fn now(&self) -> Instant {
        match &self.source {
            TimeSource::Real { .. } => tokio::time::Instant::now().into_std(),
            #[cfg(any(test, feature = "sim"))]
            TimeSource::Simulated(time) => time.now(),
        }
    }

    /// Returns the current time on the store's clock in microseconds. The clock starts at [`Self::OPENED_US`].
    pub(crate) fn now_us(&self) -> u64 {
        let since_opening_us = match &self.source {
            TimeSource::Real { origin } => origin.elapsed().as_micros() as u64,
            #[cfg(any(test, feature = "sim"))]
            TimeSource::Simulated(time) => time.now_us(),
        };
        Self::OPENED_US + since_opening_us
    }

    /// Converts a time on the store's clock to an `Instant`, for use as a deadline. A time in the past becomes the
    /// present.
    pub(crate) fn instant_of(&self, at_us: u64) -> Instant {
        let now = self.now();
        let wait_us = at_us.saturating_sub(self.now_us()).min(WAIT_US_MAX);
        now + Duration::from_micros(wait_us)
    }

    /// Converts a time on the store's clock to milliseconds since 1970. The on-disk index records retention expiry in this
    /// form, because the store's clock restarts with each process.
    pub(crate) fn unix_ms_at(&self, at_us: u64) -> u64 {
        let now_us = self.now_us();
        if at_us >= now_us {
            self.unix_ms().saturating_add((at_us - now_us) / 1_000)
        } else {
            self.unix_ms().saturating_sub((now_us - at_us) / 1_000)
        }
    }

    /// Converts a wall-clock time to microseconds on the store's clock. A time in the past becomes the present.
    pub(crate) fn time_of_unix_ms(&self, at_ms: u64) -> u64 {
        let now_us = self.now_us();
        let remaining_ms = at_ms.saturating_sub(self.unix_ms());
        now_us.saturating_add(remaining_ms.saturating_mul(1_000))
    }

    /// The wall-clock time, in milliseconds since 1970.
    pub(crate) fn unix_ms(&self) -> u64 {
        match &self.source {
            TimeSource::Real { .. } => {
                SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
            }
            #[cfg(any(test, feature = "sim"))]
            TimeSource::Simulated(time) => time.unix_ms(),
        }
    }

    /// Waits for `future` until `deadline`. Cancel safe if `future` is.
    pub(crate) async fn timeout_at<F: Future>(
        &self,
        deadline: Instant,
        future: F,
    ) -> Result<F::Output, Elapsed> {
        match &self.source {
            TimeSource::Real { .. } => {
                tokio::time::timeout_at(deadline.into(), future).await.map_err(|_| Elapsed)
            }
            #[cfg(any(test, feature = "sim"))]
            TimeSource::Simulated(time) => time.timeout_at(deadline, future).await.ok_or(Elapsed),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Poll, Waker};

    use super::*;

    #[test]
    fn a_simulated_wait_ends_when_time_is_moved() {
        let time = SimulatedTime::new();
        let clock = Clock::simulated(Arc::clone(&time));
        let deadline = clock.now() + Duration::from_micros(500);
        let mut waiting = Box::pin(clock.timeout_at(deadline, std::future::pending::<()>()));
        let mut cx = Context::from_waker(Waker::noop());
        assert!(waiting.as_mut().poll(&mut cx).is_pending());
        assert_eq!(time.next_alarm_us(), Some(500));
        time.advance_to(499);
        assert!(waiting.as_mut().poll(&mut cx).is_pending());
        time.advance_to(500);
        assert_eq!(waiting.as_mut().poll(&mut cx), Poll::Ready(Err(Elapsed)));
        drop(waiting);
        assert_eq!(time.next_alarm_us(), None);
        assert_eq!(clock.now_us(), Clock::OPENED_US + 500);
    }
}
