//! The store availability check. The store's circuit breaker decides when it runs.

use std::sync::Arc;
use std::time::Instant;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use hearth_fabric::{BlockBuf, GetItem, Transport};
use hearth_proto::{BlockKey, Incarnation, Urgency};

use crate::config::ClientConfig;
use crate::health::{CallOutcome, FailureCause, LateBlock, NodeFailure, NodeFailures};
use crate::nodes::{ConnectionLease, ControlPeer, DataPeer, Topology, TransferSpec};
use crate::rpc::Discovery;

/// Number of nodes that are probed in parallel.
const PROBE_NODES_MAX: usize = 8;

/// Checks whether any node of the store serves blocks.
pub(crate) struct StoreProbe {
    config: Arc<ClientConfig>,
    topology: Arc<Topology>,
    discovery: Arc<Discovery>,
}

impl StoreProbe {
    pub(crate) fn new(
        config: &Arc<ClientConfig>,
        topology: &Arc<Topology>,
        discovery: &Arc<Discovery>,
    ) -> Self {
        Self { config: Arc::clone(config), topology: Arc::clone(topology), discovery: Arc::clone(discovery) }
    }

    /// Succeeds if, by `until`, at least one node responds to a gRPC call and at least one block service responds too. Paused
    /// nodes are checked as well, because the probe must notice their recovery.
    pub(crate) async fn check_health(&self, until: Instant) -> Result<(), NodeFailures> {
        let control_peers = self.topology.control_peers();
        let probed_control_peers = control_peers.iter().take(PROBE_NODES_MAX);
        any_healthy(probed_control_peers.map(|peer| self.check_control_peer(peer, until))).await?;

        // The rotation makes successive probes of a large cluster ask different nodes.
        let data_peers = self.topology.write_targets(self.topology.next_rotation() as u64);
        let probed_data_peers = data_peers.iter().take(PROBE_NODES_MAX);
        any_healthy(probed_data_peers.map(|peer| self.check_data_peer(peer, until))).await
    }

    /// Implements [`crate::Client::connect_local_node`].
    pub(crate) async fn connect_local_node(&self) {
        // The first call that needs the store reports the error.
        if self.topology.local_node().is_none() && self.discovery.nodes().await.is_err() {
            return;
        }
        if let Some(peer) = self.topology.local_node().and_then(|node| self.topology.data_peer(node)) {
            peer.connect_ahead(&self.config, Instant::now() + self.config.connect_timeout).await;
        }
    }

    /// Checks that a node responds to a gRPC call, and that its cluster has a node that is up.
    async fn check_control_peer(
        &self,
        control_peer: &ControlPeer,
        until: Instant,
    ) -> Result<(), NodeFailure> {
        if let Err(cause) = self.discovery.nodes_of(control_peer, until).await {
            return Err(control_peer.health.failure(cause));
        }
        if self.topology.write_targets(0).is_empty() {
            let cause = FailureCause::Unavailable("its cluster has no node that is up".to_owned());
            return Err(control_peer.health.failure(cause));
        }
        Ok(())
    }

    /// Checks that a node's block service responds. If its blocks were late, also checks that one arrives in time.
    async fn check_data_peer(&self, peer: &Arc<DataPeer>, until: Instant) -> Result<(), NodeFailure> {
        let started = Instant::now();
        let connection = peer.connection(&self.config, TransferSpec::default(), until).await?;
        // No block has this key. The response is a miss, which proves that the node works.
        let answer = connection.contains(vec![BlockKey([0; 32])], until).await;
        let outcome = CallOutcome::from_result(&answer);

        // After late blocks, a response to a small request is not enough, so a block read decides.
        if outcome == CallOutcome::Responded
            && let Some(late_block) = peer.late_block()
        {
            return check_late_block(peer, &connection, late_block).await;
        }

        peer.record_call(connection.endpoint(), outcome, started, until);
        match outcome {
            CallOutcome::Responded => Ok(()),
            CallOutcome::Timeout => Err(peer.health.failure(FailureCause::Timeout)),
            CallOutcome::Disconnected => Err(peer.health.failure(FailureCause::closed())),
        }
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
    if outcome != CallOutcome::Responded && peer.late_block().is_some() {
        return Err(peer.health.failure(FailureCause::LateBlocks));
    }
    // A miss counts as a response too, although it proves nothing about blocks. The next regular get then shows whether they
    // arrive in time.
    peer.clear_late_blocks();
    Ok(())
}

/// Runs the checks concurrently, and returns as soon as one succeeds. If all fail, returns their failures. An empty list of
/// checks succeeds.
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
