//! A request's wait time for an engine, and its limit.

use std::time::Duration;

use tokio::time::Instant;

use super::AccessRecord;

/// Measures the wait of one request: in the queue, for a shared prefix, between attempts, and on engines that did nothing.
///
/// The limit does not apply to time in the queue during which the engines make progress. Dropping the clock records the time in the access log and in the metrics.
pub(super) struct WaitClock<'a> {
    record: &'a AccessRecord,
    limit: Duration,
    /// Total duration of the completed waits.
    waited: Duration,
    /// The part of all waits that does not count against the limit.
    excused: Duration,
    /// The start of the current wait; `None` while an engine has the request.
    waiting_since: Option<Instant>,
    /// Whether the request has ended with a response or an error. Otherwise its client has given up.
    has_result: bool,
}

impl<'a> WaitClock<'a> {
    /// Starts the clock of a request that waits from now on, and may wait for `limit` in total.
    pub(super) fn start(record: &'a AccessRecord, limit: Duration) -> Self {
        Self {
            record,
            limit,
            waited: Duration::ZERO,
            excused: Duration::ZERO,
            waiting_since: Some(Instant::now()),
            has_result: false,
        }
    }

    /// Returns for how much longer the request may wait.
    pub(super) fn remaining(&self) -> Duration {
        self.limit.saturating_sub(self.total().saturating_sub(self.excused))
    }

    /// Returns when the limit is reached if the request keeps waiting.
    pub(super) fn deadline(&self) -> Instant {
        Instant::now() + self.remaining()
    }

    /// Returns the result of `waiting`; `None` at the limit. Only the time after the engines' `last_progress` counts.
    pub(super) async fn wait_while_engines_work<T>(
        &mut self,
        last_progress: impl Fn() -> Option<Instant>,
        waiting: impl Future<Output = T>,
    ) -> Option<T> {
        let mut waiting = std::pin::pin!(waiting);
        let mut counted_from = Instant::now();
        loop {
            let result = tokio::time::timeout_at(self.deadline(), &mut waiting).await.ok();
            if let Some(progress_at) = last_progress().filter(|at| *at > counted_from) {
                self.excused += progress_at - counted_from;
                counted_from = progress_at;
            }
            if result.is_some() || self.remaining().is_zero() {
                return result;
            }
        }
    }

    /// Stops the clock, because the request is sent to an engine. The time for which an engine works on it is no wait.
    pub(super) fn pause(&mut self) {
        self.waited = self.total();
        self.waiting_since = None;
    }

    /// Restarts the clock after a failed attempt on an engine. `wasted` is the part of that attempt that counts as
    /// waiting.
    pub(super) fn resume(&mut self, wasted: Duration) {
        self.waited += wasted;
        self.waiting_since = Some(Instant::now());
    }

    /// Finishes the measurement for a request that has a response or an error. A clock that is dropped without this call
    /// counts its request as abandoned by the client.
    pub(super) fn finish(mut self) {
        self.has_result = true;
    }

    /// Returns for how long the request has waited so far, including the current wait.
    fn total(&self) -> Duration {
        match self.waiting_since {
            Some(since) => self.waited + since.elapsed(),
            None => self.waited,
        }
    }
}

impl Drop for WaitClock<'_> {
    fn drop(&mut self) {
        let waited = self.total();
        self.record.details().waited = Some(waited);
        metrics::histogram!("hearth_gateway_wait_seconds").record(waited);
        if !self.has_result {
            let state = if self.waiting_since.is_some() { "waiting" } else { "running" };
            metrics::counter!("hearth_gateway_abandoned_requests_total", "state" => state).increment(1);
            self.record.details().error = Some("Client Gone");
        }
    }
}
