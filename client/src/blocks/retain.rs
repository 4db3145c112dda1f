//! Block retention changes.
//!
//! The nodes that store a block receive its retention. The local node receives the retention for all other blocks, and
//! forwards it when a block appears.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hearth_proto::frame::BlockStatus;
use hearth_proto::limits::RETENTION_MS_MAX;
use hearth_proto::{BlockKey, Retention, v1};

use super::change::{BlockChange, BlockChanger};
use super::lookup::{BlockLocator, LookupResult};
use crate::chain::Chain;
use crate::config::ClientConfig;
use crate::error::{LookupError, RequestError};
use crate::health::{FailureCause, NodeFailure, NodeFailures};
use crate::nodes::{DataPeer, Topology};
use crate::rpc::{CALL_ATTEMPTS_MAX, CallError, Discovery, attempt_deadline, halfway_to};

/// Sets the retention of blocks, whether they are stored or not.
pub(crate) struct RetentionSetter {
    config: Arc<ClientConfig>,
    topology: Arc<Topology>,
    discovery: Arc<Discovery>,
    locator: Arc<BlockLocator>,
    changer: Arc<BlockChanger>,
}

impl RetentionSetter {
    pub(crate) fn new(
        config: &Arc<ClientConfig>,
        topology: &Arc<Topology>,
        discovery: &Arc<Discovery>,
        locator: &Arc<BlockLocator>,
        changer: &Arc<BlockChanger>,
    ) -> Self {
        Self {
            config: Arc::clone(config),
            topology: Arc::clone(topology),
            discovery: Arc::clone(discovery),
            locator: Arc::clone(locator),
            changer: Arc::clone(changer),
        }
    }

    /// Sets the retention of a chain's blocks on the nodes that store them. For the blocks that are not stored or whose
    /// node has failed, the retention goes to one further node, usually the caller's own, which passes it on later.
    pub(crate) async fn set_retention(
        &self,
        chain: &Chain,
        retention: Retention,
        timeout: Option<Duration>,
    ) -> Result<(), CallError> {
        if let Some(duration_ms) = retention.duration_ms
            && duration_ms > RETENTION_MS_MAX
        {
            return Err(RequestError::RetentionTooLong { duration_ms }.into());
        }

        let deadline = self.config.deadline_after(timeout);
        // The lookup, the nodes with replicas and the local node share the time.
        let lookup = self.locator.locate(chain, attempt_deadline(deadline, 3)).await;
        if let Some(LookupError::Refused { detail, .. }) = lookup.error() {
            return Err(CallError::Refused { reason: v1::RefusalReason::NotAllowed, detail: detail.clone() });
        }

        let remaining = self.retain_replicas(&lookup, retention, halfway_to(deadline)).await;
        if remaining.is_empty() {
            return Ok(());
        }

        let targets = self.discovery.write_targets(chain, deadline).await;
        if targets.is_empty() {
            return Err(CallError::Unavailable(self.no_node_failures(&lookup)));
        }
        self.retain_on_any(&targets, &remaining, retention, deadline).await
    }

    /// Sends the retention to all nodes with replicas. Returns the keys of the blocks that have no replica, or a replica whose
    /// node has not accepted the retention.
    async fn retain_replicas(
        &self,
        lookup: &LookupResult,
        retention: Retention,
        deadline: Instant,
    ) -> Vec<BlockKey> {
        let mut failed_indexes = BTreeSet::new();
        for (index, status) in
            self.changer.change_replicas(lookup, BlockChange::Retain(retention), deadline).await
        {
            if !is_accepted(status) {
                failed_indexes.insert(index);
            }
        }

        let mut remaining = Vec::new();
        for (index, key) in lookup.chain().keys().iter().enumerate() {
            if lookup.replicas()[index].is_empty() || failed_indexes.contains(&index) {
                remaining.push(*key);
            }
        }
        remaining
    }

    /// Sends the retention for `keys` to the `targets` in order, until a node responds. That node keeps the retention for
    /// blocks that it does not store until they appear. `targets` must not be empty.
    ///
    /// Fails with `Refused` if the node cannot keep all retentions, and with `Unknown` if no node responds.
    async fn retain_on_any(
        &self,
        targets: &[Arc<DataPeer>],
        keys: &[BlockKey],
        retention: Retention,
        deadline: Instant,
    ) -> Result<(), CallError> {
        let mut failures = Vec::new();
        let mut attempts_left = CALL_ATTEMPTS_MAX as usize;
        for (position, peer) in targets.iter().enumerate() {
            if attempts_left == 0 {
                break;
            }
            if !peer.admits(Instant::now()) {
                failures.push(failure_of(peer, FailureCause::Timeout));
                continue;
            }

            let time_shares = attempts_left.min(targets.len() - position);
            let until = attempt_deadline(deadline, time_shares);
            attempts_left -= 1;
            match self.changer.send_change(peer, keys, BlockChange::Retain(retention), until).await {
                Ok(statuses) => return check_statuses(peer, &statuses),
                Err(status) => failures.push(failure_of(peer, FailureCause::Failed(status.to_string()))),
            }
        }
        let failures = NodeFailures::from_list(failures, None).expect("each target has added a failure");
        Err(CallError::Unknown(failures))
    }

    /// Returns the failures to report when a call finds no node that is up. These are the lookup's failures if no node
    /// responded to it. Otherwise a failure for the first seed states that the cluster lists no such node.
    fn no_node_failures(&self, lookup: &LookupResult) -> NodeFailures {
        if let Some(LookupError::Unanswered(failures)) = lookup.error() {
            return failures.clone();
        }
        let cause = FailureCause::Unavailable("it lists no node that is up; see `hearth nodes`".to_owned());
        self.topology.seeds()[0].health.failure(cause).into()
    }
}

/// Returns the failure of a node for an error message. The failure that has paused the node is preferred, because it is
/// more precise, for example a refused connection. For a node that is not paused, the failure has `cause`.
fn failure_of(peer: &DataPeer, cause: FailureCause) -> NodeFailure {
    peer.health.current_failure().unwrap_or_else(|| peer.health.failure(cause))
}

/// Whether a node has accepted a retention. `Ok` means that it has applied the retention, and `Miss` that it keeps the
/// retention until the block appears.
fn is_accepted(status: BlockStatus) -> bool {
    matches!(status, BlockStatus::Ok | BlockStatus::Miss)
}

/// Returns a refusal unless the node has accepted the retention of every block.
fn check_statuses(peer: &DataPeer, statuses: &[BlockStatus]) -> Result<(), CallError> {
    let refused_count = statuses.iter().filter(|status| !is_accepted(**status)).count();
    if refused_count == 0 {
        return Ok(());
    }
    let detail = format!(
        "{} cannot keep the retention of {refused_count} more blocks that it does not store; repeat the call when \
         they are stored, or put them with the retention",
        peer.health.describe()
    );
    Err(CallError::Refused { reason: v1::RefusalReason::Limit, detail })
}
