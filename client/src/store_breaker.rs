//! Circuit breaker for the whole store, which keeps engines from waiting for an unavailable one.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use hearth_fabric::{BlockBuf, GetItem, Transport};
use hearth_proto::limits::BREAKER_PAUSE_MS_MIN;
use hearth_proto::{BlockKey, Incarnation, Urgency};
use parking_lot::Mutex;

use crate::client::Client;
use crate::health::{
    BreakerState, CallOutcome, FailureCause, LATENESS_VALID_MS, LateBlock, LoggedCauses, NodeFailure,
    NodeFailures, RESPONSE_MS_MIN,
};
use crate::nodes::{ConnectionLease, ControlPeer, DataPeer, TransferSpec};
use crate::rpc::ClientState;

/// Time limit of a probe. The breaker opens when the first probe has failed, so calls still wait for the store this long.
const PROBE_TIMEOUT_MS: u64 = 250;
/// Longest pause between probes. It limits how long the breaker stays open after the store has recovered.
const PROBE_PAUSE_MS_MAX: u64 = 1_000;
/// Number of nodes that are probed in parallel.
const PROBE_NODES_MAX: usize = 8;

const _: () = {
    assert!(PROBE_TIMEOUT_MS >= RESPONSE_MS_MIN, "the timeout of a probe must count against the node");
    assert!(BREAKER_PAUSE_MS_MIN <= PROBE_PAUSE_MS_MAX, "the pause grows from its minimum to its maximum");
    assert!(PROBE_PAUSE_MS_MAX < LATENESS_VALID_MS, "a probe must retry a late block before it is forgotten");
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
        let client = &self.client.state;
        let until = Instant::now() + Duration::from_millis(PROBE_TIMEOUT_MS);
        let Err(mut outage) = client.check_health(until).await else {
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
        client.detect_block_ports(&mut outage, client.deadline(None)).await;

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

impl ClientState {
    /// Succeeds if, by `until`, at least one node answers a gRPC call and at least one block service answers too. Paused
    /// nodes are asked as well, because the probe must notice their recovery.
    async fn check_health(&self, until: Instant) -> Result<(), NodeFailures> {
        let control_peers = self.topology.control_peers();
        let probed_control_peers = control_peers.iter().take(PROBE_NODES_MAX);
        any_healthy(probed_control_peers.map(|peer| self.check_control_peer(peer, until))).await?;

        // The rotation makes successive probes of a large cluster ask different nodes.
        let data_peers = self.topology.write_targets(self.topology.next_rotation() as u64);
        let probed_data_peers = data_peers.iter().take(PROBE_NODES_MAX);
        any_healthy(probed_data_peers.map(|peer| self.check_data_peer(peer, until))).await
    }

    /// Checks that a node answers a gRPC call, and that its cluster has a node that is up.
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

    /// Checks that the block service of a node answers. If its blocks were late, also checks that one arrives in time.
    async fn check_data_peer(&self, peer: &Arc<DataPeer>, until: Instant) -> Result<(), NodeFailure> {
        let started = Instant::now();
        let connection = peer.connection(&self.config, TransferSpec::default(), until).await?;
        // No block has this key. The response is a miss, which proves that the node works.
        let answer = connection.contains(vec![BlockKey([0; 32])], until).await;
        let outcome = CallOutcome::from_result(&answer);

        // After late blocks, the answer to a small request is not enough, and the get of a block decides.
        if outcome == CallOutcome::Answered
            && let Some(late_block) = peer.late_block()
        {
            return check_late_block(peer, &connection, late_block).await;
        }

        peer.record_call(connection.endpoint(), outcome, started, until);
        match outcome {
            CallOutcome::Answered => Ok(()),
            CallOutcome::Timeout => Err(peer.health.failure(FailureCause::Timeout)),
            CallOutcome::Disconnected => Err(peer.health.failure(FailureCause::closed())),
        }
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

/// Requests a block again that a node has delivered too late, with the timeout of the original get. Fails if the block
/// is late again.
async fn check_late_block(
    peer: &DataPeer,
    connection: &ConnectionLease,
    late_block: LateBlock,
) -> Result<(), NodeFailure> {
    let started = Instant::now();
    let until = started + late_block.timeout;
    let item = GetItem { key: late_block.key, buffer: BlockBuf::in_place() };
    let outcome = match connection.get(vec![item], Incarnation::ANY, Urgency::Normal, until).next().await {
        Some(completion) => CallOutcome::from_result(&completion.result),
        None => CallOutcome::Timeout,
    };
    peer.record_call(connection.endpoint(), outcome, started, until);

    // The record of late blocks is read again, because a regular get that has succeeded meanwhile has cleared it.
    if outcome != CallOutcome::Answered && peer.late_block().is_some() {
        return Err(peer.health.failure(FailureCause::LateBlocks));
    }
    // A miss counts as an answer too, although it proves nothing about blocks. The next regular get then shows whether
    // they arrive in time.
    peer.clear_late_blocks();
    Ok(())
}

/// Runs the checks concurrently, and returns as soon as one succeeds. If all of them fail, returns their failures. An
/// empty list of checks succeeds.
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
