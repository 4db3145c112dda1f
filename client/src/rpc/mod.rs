//! gRPC calls with failover: nodes are tried in order until one responds.
//!
//! Mutating calls may be retried on the next node, because they are all idempotent (INV-IDEMPOTENT).

mod admin;
mod claims;
mod cluster_choice;
mod discovery;
mod engines;
mod local_seed;
mod peer_caller;
mod pins;
mod salts;
mod seed_comparison;
mod wrong_port;

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hearth_proto::{Classified, ErrorKind, v1};
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

use crate::config::ClientConfig;
use crate::error::RequestError;
use crate::health::{FailureCause, NodeFailures, REFUSAL_HEADER};
use crate::nodes::ControlPeer;
use crate::trace::{self, with_trace};
pub use admin::{Admin, NodeRemoval};
pub use claims::{ClaimGrant, ClaimResult, ClaimStatus, Claims, PrefillDecision, WatchResult};
pub(crate) use cluster_choice::ClusterChoice;
pub(crate) use discovery::Discovery;
pub use engines::EngineRegistry;
pub(crate) use peer_caller::PeerCaller;
pub use pins::PinGrant;
pub(crate) use pins::Pins;
pub use salts::{SaltSecret, combine_salts};
pub(crate) use wrong_port::examine_seeds;

/// Maximum number of attempts for one client call, including the first.
pub(crate) const CALL_ATTEMPTS_MAX: u32 = 3;

/// Error from a call that changes cluster state.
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
    /// An equal time share for each of at most `CALL_ATTEMPTS_MAX` nodes.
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

/// One node's response, or why there is none.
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

/// Sends the requests that any cluster node can execute, and keeps the node list fresh meanwhile.
pub(crate) struct ClusterCaller {
    config: Arc<ClientConfig>,
    peers: Arc<PeerCaller>,
    discovery: Arc<Discovery>,
}

impl ClusterCaller {
    pub(crate) fn new(
        config: &Arc<ClientConfig>,
        peers: &Arc<PeerCaller>,
        discovery: &Arc<Discovery>,
    ) -> Self {
        Self { config: Arc::clone(config), peers: Arc::clone(peers), discovery: Arc::clone(discovery) }
    }

    /// Sends a request to one node after the other, until one executes or refuses it. If the attempts or the time run
    /// out, the error is `Unknown` if some node may have executed the request, and `Unavailable` otherwise.
    async fn call_any<Q: Clone, A>(
        &self,
        request: Q,
        timeout: Option<Duration>,
        policy: RetryPolicy,
        call: impl AsyncFn(Channel, Request<Q>) -> Result<Response<A>, Status>,
    ) -> Result<A, CallError> {
        let deadline = self.config.deadline_after(timeout);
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

    /// Sends a request to each node in order until one responds, and records each result in that node's health.
    ///
    /// `on_failure` examines each failure, and stops the attempts with `Break` if all other nodes would refuse the request
    /// too. That refusal is the inner error. The outer error has the node failures, if the attempts or the time run out.
    pub(crate) async fn call_peers<Q: Clone, A, E>(
        &self,
        request: Q,
        deadline: Instant,
        policy: RetryPolicy,
        call: impl AsyncFn(Channel, Request<Q>) -> Result<Response<A>, Status>,
        mut on_failure: impl FnMut(CallFailure<'_>) -> ControlFlow<E>,
    ) -> Result<Result<A, E>, NodeFailures> {
        self.discovery.refresh_nodes_if_old();
        let attempts = self.peers.try_peers(request, deadline, policy, call, |control_peer, result| {
            stop_at_answer_or_refusal(control_peer, result, &mut on_failure)
        });
        attempts.await
    }
}

/// Decides whether the result from one node ends a call, and records it in that node's health. Returns `Break` with the
/// response, or with the refusal that `on_failure` has recognized. Otherwise returns `Continue` with the failure cause.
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
        // The node responded, for example that it has no leader. It may still serve reads.
        FailureCause::Unavailable(_) => control_peer.health.record_success(),
        // These errors may concern only this call, so the node is not paused.
        FailureCause::Failed(_) | FailureCause::OtherBuild(_) => {}
        _ => control_peer.health.record_failure(cause.clone()),
    }
    ControlFlow::Continue(cause)
}

/// Records a failed lookup or node listing in the node's health, and returns the cause. A working node serves such calls
/// without a leader, so every error pauses the node, unless the node refused this client.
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

/// Returns a step deadline that leaves half the time until `deadline` for later steps.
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
