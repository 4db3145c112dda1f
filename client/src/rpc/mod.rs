//! Calls to the gRPC services of nodes: one node after the other is called until one answers.
//!
//! Calls that change something may be repeated at the next node, because all of them are idempotent
//! (INV-IDEMPOTENT).

mod admin;
mod claims;
mod cluster_choice;
mod discovery;
mod engines;
mod pins;
mod seed_comparison;
mod state;
mod wrong_port;

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hearth_proto::{Classified, ErrorKind, TraceParent, planted_bug, v1};
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

use crate::error::RequestError;
use crate::health::{FailureCause, NodeFailures, REFUSAL_HEADER, had_time_to_answer};
use crate::nodes::ControlPeer;
use crate::trace::{self, current_trace, with_trace};
pub use claims::{ClaimGrant, ClaimResult, ClaimStatus, PrefillDecision, WatchResult};
pub(crate) use state::ClientState;

/// Maximum number of attempts for one client call, including the first.
pub(crate) const CALL_ATTEMPTS_MAX: u32 = 3;

/// Error of a call that changes the state of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// The request is invalid.
    #[error(transparent)]
    Request(#[from] RequestError),
    /// The cluster refused the request. The detail states the fix.
    #[error("{detail}")]
    Refused {
        /// The category of the refusal.
        reason: v1::RefusalReason,
        /// The message of the node.
        detail: String,
    },
    /// No node executed the request in time. Nothing was changed.
    #[error("no node executed the request: {0}")]
    Unavailable(NodeFailures),
    /// The request may or may not have been executed. It is safe to repeat it.
    #[error("the request may or may not have been executed: {0}; it is safe to repeat it")]
    Unknown(NodeFailures),
}

impl Classified for CallError {
    fn kind(&self) -> ErrorKind {
        match self {
            Self::Request(error) => error.kind(),
            Self::Refused { reason: v1::RefusalReason::Limit | v1::RefusalReason::Unspecified, .. }
            | Self::Unavailable(_)
            | Self::Unknown(_) => ErrorKind::Retry,
            Self::Refused { .. } => ErrorKind::FixRequest,
        }
    }
}

/// How long one node may take, and how many nodes are called.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RetryPolicy {
    /// An equal share of the time for each of at most `CALL_ATTEMPTS_MAX` nodes.
    FewNodes,
    /// Every seed and fallback node is tried. Each gets the same share of the remaining time as with `FewNodes`.
    AllNodes,
    /// Each node gets all the remaining time, because the call waits for an event or is too short to share its time. At
    /// most `CALL_ATTEMPTS_MAX` nodes are tried.
    LongPoll,
}

/// Why a call to one node failed.
#[derive(Debug, Clone, Copy)]
pub(crate) enum CallFailure<'a> {
    /// The node or its connection returned an error.
    Status(&'a Status),
    /// The node did not respond in time.
    Timeout,
}

/// The answer of one node, or why there is none.
pub(crate) type PeerResult<'a, A> = Result<A, CallFailure<'a>>;

/// What a failed call has done to the state of the cluster.
enum CallEffect {
    /// The cluster has refused the request, and would refuse it through any node.
    Refused(CallError),
    NotApplied,
    Unknown,
}

impl CallFailure<'_> {
    pub(crate) fn cause(self) -> FailureCause {
        match self {
            Self::Status(status) => FailureCause::from_status(status),
            Self::Timeout => FailureCause::Timeout,
        }
    }

    /// Concludes from the failure whether the request was refused, was certainly not executed, or may have been executed.
    fn effect(self) -> CallEffect {
        let Self::Status(status) = self else { return CallEffect::Unknown };
        match status.code() {
            // The node cannot execute the request, or the connection could not be opened.
            Code::Unavailable | Code::Unimplemented => CallEffect::NotApplied,
            Code::Unknown | Code::Cancelled | Code::DeadlineExceeded | Code::Internal => CallEffect::Unknown,
            _ => {
                let reason = refusal_reason(status).unwrap_or_default();
                CallEffect::Refused(CallError::Refused { reason, detail: status.message().to_owned() })
            }
        }
    }
}

impl ClientState {
    /// Sends a request to one node after the other, until one executes or refuses it. If the attempts or the time run
    /// out, the error is `Unknown` if some node may have executed the request, and `Unavailable` otherwise.
    async fn call_any<Q: Clone, A>(
        self: &Arc<Self>,
        request: Q,
        deadline: Instant,
        policy: RetryPolicy,
        call: impl AsyncFn(Channel, Request<Q>) -> Result<Response<A>, Status>,
    ) -> Result<A, CallError> {
        // After one unknown outcome, a later failure cannot prove that the request was not executed.
        let mut may_be_applied = false;
        let attempts = self.call_peers(request, deadline, policy, call, |failure| match failure.effect() {
            CallEffect::Refused(refusal) => ControlFlow::Break(refusal),
            CallEffect::NotApplied => ControlFlow::Continue(()),
            CallEffect::Unknown => {
                may_be_applied = true;
                ControlFlow::Continue(())
            }
        });
        match with_trace(trace::current_or_new(), attempts).await {
            Ok(answer_or_refusal) => answer_or_refusal,
            Err(failures) if may_be_applied => Err(CallError::Unknown(failures)),
            Err(failures) => Err(CallError::Unavailable(failures)),
        }
    }

    /// Sends a request to one node after the other until one answers, and records each result in the health of its node.
    ///
    /// `on_failure` examines each failure, and ends the attempts with `Break` if all other nodes would refuse the request
    /// too. That refusal is the inner error. The outer error has the failures of the nodes, if the attempts or the time
    /// run out.
    pub(crate) async fn call_peers<Q: Clone, A, E>(
        self: &Arc<Self>,
        request: Q,
        deadline: Instant,
        policy: RetryPolicy,
        call: impl AsyncFn(Channel, Request<Q>) -> Result<Response<A>, Status>,
        mut on_failure: impl FnMut(CallFailure<'_>) -> ControlFlow<E>,
    ) -> Result<Result<A, E>, NodeFailures> {
        self.refresh_nodes_if_old();
        let attempts = self.try_peers(request, deadline, policy, call, |control_peer, result| {
            stop_at_answer_or_refusal(control_peer, result, &mut on_failure)
        });
        attempts.await
    }

    /// Sends a request to one node after the other, and passes each answer or failure to `on_result`. Its `Break` ends
    /// the attempts with that value, and its `Continue` names the cause for trying the next node. If the attempts or the
    /// time run out, returns why each node has failed.
    ///
    /// Nodes that are paused after a failure are skipped. `on_result` must record answers and errors in the health of the
    /// node. Timeouts are recorded here.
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
            // Checked directly before the call: at the end of a pause only one call is admitted.
            if !control_peer.health.admits(now) {
                if let Some(cause_of_pause) = control_peer.health.current_failure() {
                    failures.push(cause_of_pause);
                }
                continue;
            }
            // Before its first call, a new client makes sure that all its seeds belong to one cluster.
            if !has_compared_seeds {
                has_compared_seeds = true;
                self.choose_cluster(deadline).await?;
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

    /// Calls one node, even if it is paused, and returns what `on_result` makes of the answer or the failure. A timeout
    /// is recorded in the node's health, unless the time until `until` was too short for an answer.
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

    /// Returns a request whose headers name its timeout, the client's cluster and the current trace.
    fn with_headers<Q>(&self, message: Q, timeout: Duration) -> Request<Q> {
        let mut request = Request::new(message);
        request.set_timeout(timeout);

        // The address may have passed to another cluster, which then refuses the call (INV-MEMBER).
        let cluster = self.topology.cluster();
        planted_bug!(CallNotMarked => let cluster = None);
        if let Some(cluster) = cluster {
            cluster.mark_call(request.metadata_mut());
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

/// Decides whether the result from one node ends a call, and records it in the health of that node. Returns `Break` with
/// the answer, or with the refusal that `on_failure` has recognized. Otherwise returns `Continue` with the cause of the
/// failure.
fn stop_at_answer_or_refusal<A, E>(
    control_peer: &ControlPeer,
    result: PeerResult<'_, A>,
    on_failure: impl FnOnce(CallFailure<'_>) -> ControlFlow<E>,
) -> ControlFlow<Result<A, E>, FailureCause> {
    let failure = match result {
        Ok(answer) => {
            control_peer.health.record_success();
            return ControlFlow::Break(Ok(answer));
        }
        Err(failure) => failure,
    };
    if let ControlFlow::Break(refusal) = on_failure(failure) {
        // A node that refuses a request works.
        control_peer.health.record_success();
        return ControlFlow::Break(Err(refusal));
    }
    if matches!(failure, CallFailure::Timeout) {
        // `call_peer` has recorded the timeout.
        return ControlFlow::Continue(FailureCause::Timeout);
    }

    let cause = failure.cause();
    match cause {
        // The node has answered, for example that it has no leader. It may still serve reads.
        FailureCause::Unavailable(_) => control_peer.health.record_success(),
        // These errors may concern only this call, so the node is not paused.
        FailureCause::Failed(_) | FailureCause::OtherBuild(_) => {}
        _ => control_peer.health.record_failure(cause.clone()),
    }
    ControlFlow::Continue(cause)
}

/// Records a failed lookup or listing of nodes in the health of the node, and returns the cause. A working node answers
/// such calls without a leader, so every error except a refusal of this client pauses the node.
pub(crate) fn record_read_failure(control_peer: &ControlPeer, failure: CallFailure<'_>) -> FailureCause {
    if matches!(failure, CallFailure::Timeout) {
        // `call_peer` has recorded the timeout.
        return FailureCause::Timeout;
    }

    let cause = failure.cause();
    match cause {
        // A node that refuses this client works.
        FailureCause::Refused(_) => control_peer.health.record_success(),
        _ => control_peer.health.record_failure(cause.clone()),
    }
    cause
}

/// Returns the reason that a node has named for its refusal, if this version knows it.
fn refusal_reason(status: &Status) -> Option<v1::RefusalReason> {
    let header = status.metadata().get(REFUSAL_HEADER)?;
    v1::RefusalReason::from_str_name(header.to_str().ok()?)
}

/// The deadline of the next attempt, if `attempts` attempts share the time until `deadline`.
pub(crate) fn attempt_deadline(deadline: Instant, attempts: usize) -> Instant {
    let now = Instant::now();
    let time_left = deadline.saturating_duration_since(now);
    let attempts = u32::try_from(attempts.max(1)).unwrap_or(u32::MAX);
    now + time_left / attempts
}

/// The deadline of a step that leaves half of the time until `deadline` for the later steps.
pub(crate) fn halfway_to(deadline: Instant) -> Instant {
    attempt_deadline(deadline, 2)
}

/// The time that is left until `deadline`; zero if it has passed.
pub(crate) fn time_until(deadline: Instant) -> Duration {
    deadline.saturating_duration_since(Instant::now())
}

/// A duration in milliseconds, as in protobuf messages.
pub(crate) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
