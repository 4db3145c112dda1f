//! Limits how long requests without a free slot delay the frames behind them.

use std::time::{Duration, Instant};

use futures::FutureExt;
use hearth_proto::frame::BlockStatus;
use tokio::task::coop::unconstrained;

/// After a request has waited for a slot, later requests do not wait for slots during a pause. The pause lasts this many
/// times as long as the wait, and ends early when a request gets a slot.
const SLOT_PAUSE_FACTOR: u32 = 9;

/// Waits for a slot, without letting many consecutive requests each wait.
///
/// After one unsuccessful wait, requests only check for a free slot, until one gets a slot or a pause has elapsed. The pause
/// must expire: if other connections always wait, a connection that only checks would never get a slot.
pub(in crate::connection) struct SlotWait {
    /// The longest wait of one request.
    wait: Duration,
    /// End of the current pause. Until this time, requests check for a free slot but do not wait for one.
    pause_end: Option<Instant>,
}

impl SlotWait {
    pub(in crate::connection) fn new(wait: Duration) -> Self {
        Self { wait, pause_end: None }
    }

    /// Awaits `slot`, which acquires what a request needs, for at most the configured wait. During the pause after an
    /// unsuccessful wait, `slot` is polled only once, so that many requests in a row do not each delay the connection. A
    /// success ends the pause.
    ///
    /// *Errors*: the error from `slot`; `refusal` if `slot` does not complete in time; `DeadlineExceeded` if `deadline`
    /// passes first.
    pub(in crate::connection) async fn wait_for<T>(
        &mut self,
        slot: impl Future<Output = Result<T, BlockStatus>>,
        refusal: BlockStatus,
        deadline: Instant,
    ) -> Result<T, BlockStatus> {
        let now = Instant::now();
        if deadline <= now {
            return Err(BlockStatus::DeadlineExceeded);
        }

        // `unconstrained` disables tokio's cooperative budget. Otherwise tokio could suspend the task although a slot
        // is free, and the slot would appear to be taken.
        let slot = unconstrained(slot);
        let result = match self.wait_deadline(now, deadline) {
            None => slot.now_or_never().unwrap_or(Err(refusal)),
            Some(until) => {
                let result = tokio::time::timeout_at(until.into(), slot).await;
                self.record_wait(Instant::now());
                match result {
                    Ok(output) => output,
                    Err(_) if until == deadline => Err(BlockStatus::DeadlineExceeded),
                    Err(_) => Err(refusal),
                }
            }
        };

        if result.is_ok() {
            self.pause_end = None;
        }
        result
    }

    /// Awaits `slot` as [`Self::wait_for`] does, for a durable put block. The refusal is `Overloaded`, after which the client
    /// resends the block.
    ///
    /// A pause follows every wait, even a successful one. Otherwise a slow disk that frees one slot at a time would delay the
    /// frames behind many blocks by the sum of their waits.
    pub(in crate::connection) async fn wait_or_defer<T>(
        &mut self,
        slot: impl Future<Output = Result<T, BlockStatus>>,
        deadline: Instant,
    ) -> Result<T, BlockStatus> {
        let began = Instant::now();
        let earlier_pause_end = self.pause_end;
        let result = self.wait_for(slot, BlockStatus::Overloaded, deadline).await;

        // This replaces the pause that `wait_for` has set or cleared.
        let pause_end = match earlier_pause_end {
            // The request came during a pause, which continues.
            Some(pause_end) if began < pause_end => pause_end,
            _ => {
                let waited = began.elapsed().min(self.wait);
                Instant::now() + waited * SLOT_PAUSE_FACTOR
            }
        };
        self.pause_end = Some(pause_end);
        result
    }

    /// Returns until when a request with this `deadline` may wait for a slot. Returns `None` during a pause, in which a
    /// request only checks whether a slot is free.
    fn wait_deadline(&self, now: Instant, deadline: Instant) -> Option<Instant> {
        match self.pause_end {
            Some(pause_end) if now < pause_end => None,
            _ => Some(deadline.min(now + self.wait)),
        }
    }

    /// Starts the pause after a wait that finished at `now`.
    fn record_wait(&mut self, now: Instant) {
        self.pause_end = Some(now + self.wait * SLOT_PAUSE_FACTOR);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WAIT: Duration = Duration::from_millis(100);

    fn later(ms: u64) -> Instant {
        Instant::now() + Duration::from_millis(ms)
    }

    #[test]
    fn at_most_a_tenth_of_the_time_is_spent_waiting() {
        let mut slot_wait = SlotWait::new(WAIT);
        let begun = Instant::now();
        let deadline = begun + Duration::from_secs(60);
        let (mut now, mut waited, mut waits) = (begun, Duration::ZERO, 0);
        while now < deadline {
            match slot_wait.wait_deadline(now, deadline) {
                Some(until) => {
                    waited += until - now;
                    waits += 1;
                    slot_wait.record_wait(until);
                    now = until;
                }
                None => now += Duration::from_millis(1),
            }
        }
        assert!(waited <= (deadline - begun) / 10 + WAIT, "waited {waited:?}");
        assert!(waits >= 59, "it waited only {waits} times in a minute");
    }

    #[tokio::test]
    async fn a_successful_wait_of_a_durable_put_begins_a_pause() {
        let mut slot_wait = SlotWait::new(Duration::from_secs(60));
        // The sleep begins only with the wait, also if the thread is interrupted before that.
        let slow_slot = async { tokio::time::sleep(WAIT).map(Ok).await };
        let began = Instant::now();
        assert_eq!(slot_wait.wait_or_defer(slow_slot, later(60_000)).await, Ok(()));
        assert_eq!(slot_wait.wait_deadline(began + WAIT * SLOT_PAUSE_FACTOR, later(60_000)), None);
    }

    #[tokio::test]
    async fn waiting_resumes_after_a_slot_was_free() {
        let mut slot_wait = SlotWait::new(Duration::from_millis(1));
        let nothing = || std::future::pending::<Result<(), BlockStatus>>();
        let full = slot_wait.wait_for(nothing(), BlockStatus::Full, later(60_000)).await;
        assert_eq!(full, Err(BlockStatus::Full));
        slot_wait.wait = Duration::from_secs(3_600);
        slot_wait.record_wait(Instant::now());
        // Waiting for an hour would exceed the test's timeout: it only checks.
        let looked = slot_wait.wait_for(nothing(), BlockStatus::Overloaded, later(60_000)).await;
        assert_eq!(looked, Err(BlockStatus::Overloaded));
        assert_eq!(slot_wait.wait_for(async { Ok(7) }, BlockStatus::Full, later(60_000)).await, Ok(7));
        let deadline = later(5);
        assert_eq!(slot_wait.wait_deadline(Instant::now(), deadline), Some(deadline));
        let late = slot_wait.wait_for(nothing(), BlockStatus::Full, deadline).await;
        assert_eq!(late, Err(BlockStatus::DeadlineExceeded));
    }
}
