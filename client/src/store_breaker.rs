//! Circuit breaker for the whole store, which keeps engines from waiting for an unavailable one.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use hearth_proto::limits::BREAKER_PAUSE_MS_MIN;
use parking_lot::Mutex;

use crate::client::Client;
use crate::health::{BreakerState, LATENESS_VALID_MS, LoggedCauses, NodeFailures, RESPONSE_MS_MIN};
use crate::rpc::examine_seeds;

/// Time limit of a probe. The breaker opens when the first probe has failed, so calls still wait for the store this long.
const PROBE_TIMEOUT_MS: u64 = 250;
/// Longest pause between probes. It limits how long the breaker stays open after the store has recovered.
const PROBE_PAUSE_MS_MAX: u64 = 1_000;

const _: () = {
    assert!(PROBE_TIMEOUT_MS >= RESPONSE_MS_MIN, "the timeout of a probe must count against the node");
    assert!(BREAKER_PAUSE_MS_MIN <= PROBE_PAUSE_MS_MAX, "the pause grows from its minimum to its maximum");
    assert!(PROBE_PAUSE_MS_MAX < LATENESS_VALID_MS, "a probe must retry a late block before it is forgotten");
};

/// A client with a circuit breaker for the whole store.
///
/// A per-node breaker uses one regular call per pause as a probe, and that call waits for its whole timeout. This breaker
/// spares callers that wait: after a call without any response it sends its own probes, and until one succeeds it admits no
/// call, so that every block is an immediate miss.
///
/// A response to a small request does not prove that blocks arrive. After gets have timed out, a probe therefore also reads
/// one of the late blocks, with its get's timeout. After an outage the admitted share of calls grows in steps, so that a
/// store that has just started is not overloaded.
///
/// Clones share their state.
#[derive(Clone)]
pub struct StoreBreaker {
    shared: Arc<SharedBreaker>,
}

struct SharedBreaker {
    client: Client,
    state: Mutex<BreakerState>,
}

impl StoreBreaker {
    /// Creates a closed breaker, which admits all calls.
    pub fn new(client: Client) -> Self {
        Self { shared: Arc::new(SharedBreaker { client, state: Mutex::default() }) }
    }

    /// Returns the wrapped client. Direct calls on it bypass the circuit breaker.
    pub fn client(&self) -> &Client {
        &self.shared.client
    }

    /// Whether a call may be sent now. The caller treats a rejected get as a miss, and a rejected put as not
    /// stored.
    pub fn admits(&self) -> bool {
        self.shared.state.lock().admits(Instant::now())
    }

    /// Whether the store is unavailable and no call is admitted.
    pub fn is_open(&self) -> bool {
        self.shared.state.lock().outage().is_some()
    }

    /// Returns why each probed node is unusable while the breaker is open, and `None` otherwise.
    pub fn outage(&self) -> Option<NodeFailures> {
        self.shared.state.lock().outage().cloned()
    }

    /// Reports a call without any response, or a get without any block by its deadline.
    ///
    /// This starts a background task that probes the store, unless one is running already. The breaker opens only if that
    /// probe fails too. Must be called in a tokio runtime.
    pub fn report_failure(&self) {
        let must_probe = self.shared.state.lock().begin_probe();
        if must_probe {
            tokio::spawn(probe_until_available(Arc::downgrade(&self.shared)));
        }
    }
}

impl SharedBreaker {
    /// Probes the store once, and returns whether it is available. A failed probe opens the breaker, and a successful one
    /// lets calls resume. `logged` has the causes that the log has named during this outage, so that each is logged once.
    async fn probe_store(&self, logged: &mut LoggedCauses) -> bool {
        let until = Instant::now() + Duration::from_millis(PROBE_TIMEOUT_MS);
        let Err(mut outage) = self.client.store_probe().check_health(until).await else {
            if let Some(downtime) = self.state.lock().recover(Instant::now()) {
                tracing::info!("Hearth is available again after {downtime:.1?}; calls resume in steps");
            }
            return true;
        };

        // The diagnosis below checks whether a seed has the wrong port, which may take a second. The breaker opens first,
        // so that calls do not wait for the store meanwhile.
        let is_new_outage = self.state.lock().outage().is_none();
        if is_new_outage {
            self.state.lock().open(outage.clone(), Instant::now());
        }
        let config = self.client.config();
        examine_seeds(config, &mut outage, config.deadline_after(None)).await;

        let mut has_new_cause = false;
        for failure in outage.iter() {
            if logged.insert(&failure.cause) {
                has_new_cause = true;
            }
        }
        if is_new_outage {
            tracing::warn!("Hearth is unavailable, so every block is a miss: {outage}");
        } else if has_new_cause {
            tracing::warn!("Hearth still serves no block: {outage}");
        }

        // The diagnosis may have made the causes more precise.
        self.state.lock().open(outage, Instant::now());
        false
    }
}

/// Probes the store, with growing pauses, until it is available or the breaker is dropped.
async fn probe_until_available(breaker: Weak<SharedBreaker>) {
    let mut pause = Duration::from_millis(BREAKER_PAUSE_MS_MIN);
    let mut logged = LoggedCauses::default();
    while let Some(shared) = breaker.upgrade() {
        let is_available = shared.probe_store(&mut logged).await;
        if is_available {
            return;
        }

        // The pause must not keep a dropped client and its connections alive.
        drop(shared);
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(Duration::from_millis(PROBE_PAUSE_MS_MAX));
    }
}
