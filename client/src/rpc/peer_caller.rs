//! gRPC call attempts: node order, time per node, and headers.
//!
//! The caller decides what a response or a failure means.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hearth_proto::{NamespaceId, TraceParent, planted_bug};
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use super::{CALL_ATTEMPTS_MAX, CallFailure, ClusterChoice, PeerResult, RetryPolicy, attempt_deadline};
use crate::config::ClientConfig;
use crate::health::{FailureCause, NodeFailures, had_time_to_answer};
use crate::nodes::{ControlPeer, Topology};
use crate::trace::current_trace;

/// Sends gRPC requests to the nodes that the client knows already.
pub(crate) struct PeerCaller {
    topology: Arc<Topology>,
    cluster_choice: Arc<ClusterChoice>,
    named_namespace: Option<AsciiMetadataValue>,
}

impl PeerCaller {
    pub(crate) fn new(
        config: &ClientConfig,
        topology: &Arc<Topology>,
        cluster_choice: &Arc<ClusterChoice>,
    ) -> Self {
        // A name that is no valid header becomes one that no namespace has, so that the nodes refuse the calls.
        let named_namespace = config
            .named_namespace
            .as_ref()
            .map(|name| name.escape_default().to_string().parse().expect("escaped text is printable ASCII"));
        Self { topology: Arc::clone(topology), cluster_choice: Arc::clone(cluster_choice), named_namespace }
    }

    /// Sends a request to each node in order, and passes each response or failure to `on_result`. Its `Break` stops the
    /// attempts with that value, and its `Continue` names the cause for trying the next node. If the attempts or the time run
    /// out, returns why each node has failed.
    ///
    /// Nodes that are paused after a failure are skipped. `on_result` must record responses and errors in the node's health.
    /// Timeouts are recorded here.
    pub(crate) async fn try_peers<Q: Clone, A, T>(
        &self,
        request: Q,
        deadline: Instant,
        policy: RetryPolicy,
        call: impl AsyncFn(Channel, Request<Q>) -> Result<Response<A>, Status>,
        mut on_result: impl FnMut(&ControlPeer, PeerResult<'_, A>) -> ControlFlow<T, FailureCause>,
    ) -> Result<T, NodeFailures> {
        let control_peers = self.topology.control_peers();
        let mut attempts_left = match policy {
            RetryPolicy::FewNodes | RetryPolicy::LongPoll => CALL_ATTEMPTS_MAX as usize,
            RetryPolicy::AllNodes => control_peers.len(),
        };
        let mut failures = Vec::new();
        let mut has_compared_seeds = false;
        for (position, control_peer) in control_peers.iter().enumerate() {
            let now = Instant::now();
            if attempts_left == 0 || now >= deadline {
                break;
            }
            // Checked right before the call: when a pause expires, only one call is admitted.
            if !control_peer.health.admits(now) {
                if let Some(cause_of_pause) = control_peer.health.current_failure() {
                    failures.push(cause_of_pause);
                }
                continue;
            }
            // Before its first call, a new client makes sure that all its seeds belong to one cluster.
            if !has_compared_seeds {
                has_compared_seeds = true;
                self.cluster_choice.choose_cluster(deadline).await?;
            }

            let until = match policy {
                RetryPolicy::FewNodes | RetryPolicy::AllNodes => {
                    let peers_left = control_peers.len() - position;
                    let time_shares = attempts_left.min(peers_left).min(CALL_ATTEMPTS_MAX as usize);
                    attempt_deadline(deadline, time_shares)
                }
                RetryPolicy::LongPoll => deadline,
            };
            attempts_left -= 1;
            match self.call_peer(control_peer, request.clone(), until, &call, &mut on_result).await {
                ControlFlow::Break(result) => return Ok(result),
                ControlFlow::Continue(cause) => failures.push(control_peer.health.failure(cause)),
            }
        }

        let trace_id = current_trace().map(|trace| trace.trace_id);
        match NodeFailures::from_list(failures, trace_id) {
            Some(failures) => Err(failures),
            // The deadline has passed before the first call. A client has at least one seed.
            None => Err(control_peers[0].health.failure(FailureCause::Timeout).into()),
        }
    }

    /// Calls one node, even if it is paused, and returns the result of applying `on_result` to the response or failure. A
    /// timeout is recorded in the node's health, unless the time until `until` was too short for a response.
    pub(crate) async fn call_peer<Q, A, T>(
        &self,
        control_peer: &ControlPeer,
        request: Q,
        until: Instant,
        call: &impl AsyncFn(Channel, Request<Q>) -> Result<Response<A>, Status>,
        on_result: impl FnOnce(&ControlPeer, PeerResult<'_, A>) -> T,
    ) -> T {
        let started = Instant::now();
        let request = self.with_headers(request, until.saturating_duration_since(started));
        let had_enough_time = had_time_to_answer(started, until);

        match tokio::time::timeout_at(until.into(), call(control_peer.channel.clone(), request)).await {
            Ok(Ok(answer)) => on_result(control_peer, Ok(answer.into_inner())),
            Ok(Err(status)) => {
                // The timeout of gRPC can fire before the timer above. For a very short call it is passed on as a plain
                // timeout, so that `on_result` does not count it against the node.
                if !had_enough_time && FailureCause::from_status(&status) == FailureCause::Timeout {
                    return on_result(control_peer, Err(CallFailure::Timeout));
                }
                on_result(control_peer, Err(CallFailure::Status(&status)))
            }
            Err(_elapsed) => {
                if had_enough_time {
                    control_peer.health.record_failure(FailureCause::Timeout);
                }
                on_result(control_peer, Err(CallFailure::Timeout))
            }
        }
    }

    /// Returns a request whose headers name its timeout, the client's cluster and namespace, and the current trace.
    fn with_headers<Q>(&self, message: Q, timeout: Duration) -> Request<Q> {
        let mut request = Request::new(message);
        request.set_timeout(timeout);

        // The address may have passed to another cluster, which then refuses the call (INV-MEMBER).
        let cluster = self.topology.cluster();
        planted_bug!(CallNotMarked => let cluster = None);
        if let Some(cluster) = cluster {
            cluster.mark_call(request.metadata_mut());
        }
        if let Some(name) = &self.named_namespace {
            request.metadata_mut().insert(NamespaceId::HEADER, name.clone());
        }

        if let Some(trace) = current_trace()
            && let Ok(mut value) = AsciiMetadataValue::try_from(trace.to_string())
        {
            // A sensitive header is not added to the header table of HTTP/2. Each request has a different trace value, so
            // indexing it would only displace useful entries.
            value.set_sensitive(true);
            request.metadata_mut().insert(TraceParent::HEADER, value);
        }
        request
    }
}
