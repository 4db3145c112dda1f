//! Health of one service on one node: its circuit breaker, and why it is paused.
//!
//! This module logs when a service starts failing, when the kind of cause changes, and when the service responds again.

use std::time::Instant;

use parking_lot::Mutex;

use crate::health::{FailureCause, LoggedCauses, NodeBreaker, NodeFailure, NodeLabel, NodeService};

/// The `tracing` target for per-node events. An application that reports failures itself can disable it.
pub const NODE_HEALTH_TARGET: &str = "hearth_client::node_health";

/// Decides whether a service is called, and remembers why it is not.
pub(crate) struct ServiceHealth {
    service: NodeService,
    address: String,
    state: Mutex<ServiceState>,
}

#[derive(Default)]
struct ServiceState {
    node: Option<NodeLabel>,
    breaker: NodeBreaker,
    /// The cause of the latest failure, until the service responds again.
    cause: Option<FailureCause>,
    logged: LoggedCauses,
}

impl ServiceHealth {
    pub(crate) fn new(service: NodeService, address: &str) -> Self {
        Self { service, address: address.to_owned(), state: Mutex::default() }
    }

    /// Sets the id and the name of the node, which errors and log messages show beside the address from now on.
    pub(crate) fn set_node(&self, node: NodeLabel) {
        self.state.lock().node = Some(node);
    }

    /// Whether a call may be sent now. When a pause expires, only one call is admitted.
    pub(crate) fn admits(&self, now: Instant) -> bool {
        self.state.lock().breaker.admits(now)
    }

    /// Records that the service responded, which ends its pause.
    pub(crate) fn record_success(&self) {
        let mut state = self.state.lock();
        state.breaker.record_success();
        state.logged = LoggedCauses::default();
        let had_failed = state.cause.take().is_some();
        drop(state);
        if had_failed {
            tracing::info!(target: NODE_HEALTH_TARGET, "Hearth uses {} again", self.describe());
        }
    }

    /// Records a failed call, which pauses calls to the service. Logs a warning for each kind of cause once, until the
    /// service responds again.
    pub(crate) fn record_failure(&self, cause: FailureCause) {
        let mut state = self.state.lock();
        state.breaker.record_failure(Instant::now());
        state.cause = Some(cause.clone());
        let is_new = state.logged.insert(&cause);
        drop(state);
        if is_new {
            tracing::warn!(target: NODE_HEALTH_TARGET, "Hearth cannot use {}", self.failure(cause));
        }
    }

    /// Returns the latest failure, if the service has not responded since.
    pub(crate) fn current_failure(&self) -> Option<NodeFailure> {
        let cause = self.state.lock().cause.clone()?;
        Some(self.failure(cause))
    }

    /// Returns a failure of this service with `cause`, for an error message. This records nothing, and does not pause the
    /// service.
    pub(crate) fn failure(&self, cause: FailureCause) -> NodeFailure {
        let node = self.state.lock().node.clone();
        NodeFailure { node, address: self.address.clone(), service: self.service, cause }
    }

    /// Returns the node and the address, for the log.
    pub(crate) fn describe(&self) -> String {
        match &self.state.lock().node {
            Some(node) => format!("{node} at {}", self.address),
            None => self.address.clone(),
        }
    }
}
