//! Circuit breaker for the whole store, which keeps engines from waiting for an unavailable one.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use hearth_fabric::{BlockBuf, Connection, GetItem, Transport};
use hearth_proto::limits::BREAKER_PAUSE_MS_MIN;
use hearth_proto::{BlockKey, Incarnation, Urgency};
use parking_lot::Mutex;

use crate::client::Client;
use crate::health::{
    BreakerState, CallOutcome, FailureCause, LATENESS_VALID_MS, LateBlock, LoggedCauses, NodeFailure,
    NodeFailures, RESPONSE_MS_MIN,
};
use crate::nodes::{ControlPeer, DataPeer, TransferSpec};
use crate::rpc::ClientState;

/// Time limit of a probe.
const PROBE_MS_MAX: u64 = 250;
/// Longest pause between probes.
const PROBE_PAUSE_MS_MAX: u64 = 1_000;
/// Number of nodes that are probed in parallel.
const PROBE_NODES_MAX: usize = 8;

const _: () = {
    assert!(PROBE_MS_MAX >= RESPONSE_MS_MIN);
    assert!(BREAKER_PAUSE_MS_MIN <= PROBE_PAUSE_MS_MAX && PROBE_PAUSE_MS_MAX < LATENESS_VALID_MS);
};

/// A client with a circuit breaker for the whole store.
///
/// The breaker of a single node uses one regular call per pause as a probe, and that call waits for its whole
/// timeout. This breaker spares callers that wait: after a call without any response it sends its own probes,
/// and until one succeeds it admits no call, so that every block is a miss at once.
///
/// A response to a small request does not prove that blocks arrive. After gets have timed out, a probe
/// therefore also reads one of the late blocks, with the timeout of its get. After an outage the admitted
/// share of calls grows in steps, so that a store that has just started is not overloaded.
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

    /// Why each probed node is unusable, while no call is admitted.
    pub fn outage(&self) -> Option<NodeFailures> {
        self.shared.state.lock().outage().cloned()
    }

    /// Reports a call without any response, or a get without any block by its deadline. Must be called in a
    /// tokio runtime.
    pub fn report_failure(&self) {
        if self.shared.state.lock().begin_probe() {
            let shared = Arc::downgrade(&self.shared);
            // The task ends when a probe succeeds or the breaker is dropped.
            tokio::spawn(async move {
                let mut pause = Duration::from_millis(BREAKER_PAUSE_MS_MIN);
                let mut logged = LoggedCauses::default();
                while let Some(shared) = shared.upgrade() {
                    if shared.probe_store(&mut logged).await {
                        return;
                    }
                    drop(shared);
                    tokio::time::sleep(pause).await;
                    pause = (pause * 2).min(Duration::from_millis(PROBE_PAUSE_MS_MAX));
                }
            });
        }
    }
}

impl SharedBreaker {
    /// Probes the store, updates the breaker, and returns whether the store is available.
    async fn probe_store(&self, logged: &mut LoggedCauses) -> bool {
        let until = Instant::now() + Duration::from_millis(PROBE_MS_MAX);
        let Err(mut outage) = self.client.state.check_health(until).await else {
            if let Some(downtime) = self.state.lock().recover(Instant::now()) {
                tracing::info!("Hearth is available again after {downtime:.1?}; calls resume in steps");
            }
            return true;
        };
        // The breaker opens before the diagnosis, which may take a second.
        let is_beginning = self.state.lock().outage().is_none();
        if is_beginning {
            self.state.lock().open(outage.clone(), Instant::now());
        }
        let client = &self.client.state;
        client.detect_block_ports(&mut outage, client.deadline(None)).await;
        let mut has_new_cause = false;
        for failure in outage.iter() {
            has_new_cause |= logged.insert(&failure.cause);
        }
        if is_beginning {
            tracing::warn!("Hearth is unavailable, so every block is a miss: {outage}");
        } else if has_new_cause {
            tracing::warn!("Hearth still serves no block: {outage}");
        }
        self.state.lock().open(outage, Instant::now());
        false
    }
}

impl ClientState {
    /// Checks whether any node and any block service responds. Paused nodes are asked too.
    async fn check_health(&self, until: Instant) -> Result<(), NodeFailures> {
        let control_peers = self.topology.control_peers();
        let checks =
            control_peers.iter().take(PROBE_NODES_MAX).map(|peer| self.check_control_peer(peer, until));
        any_healthy(checks).await?;
        let peers = self.topology.write_targets(self.topology.next_rotation() as u64);
        any_healthy(peers.iter().take(PROBE_NODES_MAX).map(|peer| self.check_peer(peer, until))).await
    }

    async fn check_control_peer(
        &self,
        control_peer: &ControlPeer,
        until: Instant,
    ) -> Result<(), NodeFailure> {
        if let Err(cause) = self.nodes_of(control_peer, until).await {
            return Err(control_peer.health.failure(cause));
        }
        if self.topology.write_targets(0).is_empty() {
            let cause = FailureCause::Unavailable("its cluster has no node that is up".to_owned());
            return Err(control_peer.health.failure(cause));
        }
        Ok(())
    }

    async fn check_peer(&self, peer: &Arc<DataPeer>, until: Instant) -> Result<(), NodeFailure> {
        let started = Instant::now();
        let connection = peer.connection(&self.config, TransferSpec::default(), until).await?;
        // No block has this key. The response is a miss, which proves that the node works.
        let answer = connection.contains(vec![BlockKey([0; 32])], until).await;
        let outcome = answer
            .as_ref()
            .map_or_else(|status| CallOutcome::from_status(*status), |_| CallOutcome::Answered);
        let late_block = peer.late_block().filter(|_| outcome == CallOutcome::Answered);
        let Some(late_block) = late_block else {
            peer.record_call(connection.endpoint(), outcome, started, until);
            return match outcome {
                CallOutcome::Answered => Ok(()),
                CallOutcome::Timeout => Err(peer.health.failure(FailureCause::Timeout)),
                CallOutcome::Disconnected => Err(peer.health.failure(FailureCause::closed())),
            };
        };
        let started = Instant::now();
        let until = started + late_block.timeout;
        let outcome = retry_late_block(&connection, late_block, until).await;
        peer.record_call(connection.endpoint(), outcome, started, until);
        // A regular call may have received a block in the meantime.
        if outcome != CallOutcome::Answered && peer.late_block().is_some() {
            return Err(peer.health.failure(FailureCause::LateBlocks));
        }
        // The block arrived, or the node no longer has it. In the second case the next regular call shows
        // whether blocks arrive.
        peer.record_lateness(None);
        Ok(())
    }
}

/// Requests a late block again, with the timeout of its get.
async fn retry_late_block(connection: &Connection, late_block: LateBlock, until: Instant) -> CallOutcome {
    let item = GetItem { key: late_block.key, buffer: BlockBuf::in_place() };
    let mut blocks = connection.get(vec![item], Incarnation(0), Urgency::Normal, until);
    match blocks.next().await {
        Some(completion) => {
            completion.result.map_or_else(CallOutcome::from_status, |_| CallOutcome::Answered)
        }
        None => CallOutcome::Timeout,
    }
}

/// Returns as soon as one check succeeds; otherwise the failures of all checks. Without a check, nothing has failed.
async fn any_healthy(
    checks: impl Iterator<Item = impl Future<Output = Result<(), NodeFailure>>>,
) -> Result<(), NodeFailures> {
    let mut checks: FuturesUnordered<_> = checks.collect();
    let mut failures = Vec::new();
    while let Some(result) = checks.next().await {
        match result {
            Ok(()) => return Ok(()),
            Err(failure) => failures.push(failure),
        }
    }
    match NodeFailures::from_list(failures, None) {
        Some(failures) => Err(failures),
        None => Ok(()),
    }
}
