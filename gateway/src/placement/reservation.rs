//! Progress reports to the router about a request that it has placed.

use std::time::Duration;

use hearth_client::{Client, RouteError};
use hearth_proto::limits::{BREAKER_PAUSE_MS_MIN, PEER_CALL_TIMEOUT};
use hearth_proto::router::Stage;

/// Attempts to report a request's completion. Without the report, the request counts toward its engine's utilization for ten
/// minutes.
const COMPLETE_ATTEMPTS: u32 = 3;
/// Pause between two attempts of a report. The client skips a node for a moment after a failure.
const COMPLETE_RETRY_PAUSE: Duration = Duration::from_millis(500);
const _: () = assert!(
    BREAKER_PAUSE_MS_MIN * 2_u64.pow(COMPLETE_ATTEMPTS - 2) < COMPLETE_RETRY_PAUSE.as_millis() as u64,
    "the client's pause doubles with each failure, and must have ended before the last attempt"
);

/// A request that the router counts as load of an engine, until this is dropped.
pub(super) struct Reservation {
    pub(super) hearth: Client,
    pub(super) request_id: String,
}

impl Reservation {
    /// Starts a background task that reports to the router that the request has reached a `stage`. The task retries while the
    /// router does not respond. If all attempts fail, the router's reservation expires by itself.
    pub(super) fn report(&self, stage: Stage) {
        let hearth = self.hearth.clone();
        let request_id = self.request_id.clone();
        tokio::spawn(async move {
            for _ in 0..COMPLETE_ATTEMPTS {
                let outcome = hearth.routing().complete(&request_id, stage, Some(PEER_CALL_TIMEOUT)).await;
                if !matches!(outcome, Err(RouteError::Unanswered(_))) {
                    return;
                }
                tokio::time::sleep(COMPLETE_RETRY_PAUSE).await;
            }
        });
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.report(Stage::Complete);
    }
}
