//! Applies the namespace's purges and maximum age to the prompts in the gateway's memory.

use std::sync::Arc;
use std::time::{Duration, Instant};

use hearth_client::{CallError, Client};
use hearth_proto::router::GetEpochsResponse;
use hearth_proto::v1::RefusalReason;

use crate::gateway::Gateway;
use crate::memory::ErasureRules;
use crate::tenants::Tenants;

/// Interval at which the cluster is asked. `docs/reference/gateway.md` states it.
const INTERVAL: Duration = Duration::from_secs(5);
/// The epoch of a model that was never purged.
const FIRST_EPOCH: u32 = 1;

/// What the cluster has reported about the namespace.
#[derive(Default)]
struct NamespaceView {
    /// `None` before the first response.
    identity: Option<NamespaceIdentity>,
    latest_epoch: u32,
    rules: ErasureRules,
}

/// Distinguishes a namespace from an earlier one with its name.
#[derive(Clone, Copy, PartialEq, Eq)]
struct NamespaceIdentity {
    cluster_formed_at_ms: u64,
    namespace_id: u32,
}

/// Reads the namespace's purges and maximum age at regular intervals, and erases what they revoke. While no node
/// responds, the last rules apply. Never returns.
pub(super) async fn follow(gateway: Arc<Gateway>, hearth: Client) {
    let mut view = NamespaceView::default();
    let mut is_failing = false;
    loop {
        let result = hearth.engines().erasure_state().await;
        match &result {
            Ok(response) => view.update(response, Instant::now()),
            Err(CallError::Refused { reason: RefusalReason::UnknownNamespace, .. }) => {
                view.rules.deleted_at = Some(Instant::now());
            }
            Err(error) if !is_failing => {
                tracing::warn!(
                    "purges reach the stored conversations only when a node responds again: {error}"
                );
            }
            Err(_) => {}
        }
        is_failing = result.is_err();

        let policy = gateway.policy();
        let rules = view.rules.clone();
        // The panic of a thread is logged, and the next round repeats its work.
        let _may_fail = tokio::task::spawn_blocking(move || apply_rules(&policy.tenants, rules)).await;
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Replaces the rules, and removes the revoked entries from all caches. Blocks the thread.
fn apply_rules(tenants: &Tenants, rules: ErasureRules) {
    let has_max_age = rules.max_age.is_some();
    let is_new = *tenants.memory().erasure.read() != rules;
    if is_new {
        *tenants.memory().erasure.write() = rules;
    } else if !has_max_age {
        return;
    }

    let entries = tenants.erase_revoked();
    metrics::counter!("hearth_gateway_erased_entries_total").increment(entries as u64);
    if is_new && entries > 0 {
        tracing::info!(entries, "erased the prompts that the namespace has revoked");
    }
}

impl NamespaceView {
    /// Applies a response that has arrived at the time `now`.
    fn update(&mut self, response: &GetEpochsResponse, now: Instant) {
        // A node that has not received the state of its cluster yet has neither its time nor its maximum age.
        let Some(epochs) = response.epochs.as_ref().filter(|epochs| epochs.now_ms > 0) else {
            return;
        };
        self.rules.max_age = (response.max_age_ms > 0).then(|| Duration::from_millis(response.max_age_ms));

        let identity = NamespaceIdentity {
            cluster_formed_at_ms: epochs.cluster_formed_at_ms,
            namespace_id: response.namespace_id,
        };
        let previous = self.identity.replace(identity);
        if previous.is_some_and(|previous| previous != identity) {
            self.rules.deleted_at = Some(now);
        } else if epochs.latest <= self.latest_epoch {
            // A node that lags must not undo a purge.
            return;
        }

        self.latest_epoch = epochs.latest;
        self.rules.purged_at = time_of_purge(epochs.latest, epochs.now_ms, now);
        self.rules.spared.clear();
        for spared in &response.spared_models {
            self.rules.spared.insert(spared.name.clone(), time_of_purge(spared.epoch, epochs.now_ms, now));
        }
    }
}

/// Returns when the purge with an `epoch` happened, or up to a second later; `None` if there was no purge. The cluster's
/// clock showed `cluster_ms` at the time `now`.
fn time_of_purge(epoch: u32, cluster_ms: u64, now: Instant) -> Option<Instant> {
    if epoch <= FIRST_EPOCH {
        return None;
    }
    let age_ms = cluster_ms.saturating_sub(u64::from(epoch) * 1_000);
    now.checked_sub(Duration::from_millis(age_ms))
}

#[cfg(test)]
mod tests {
    use hearth_proto::router::Epochs;

    use super::*;

    fn response(namespace_id: u32, latest: u32) -> GetEpochsResponse {
        let epochs = Epochs { cluster_formed_at_ms: 1, latest, spared: Vec::new(), now_ms: 100_000 };
        GetEpochsResponse { epochs: Some(epochs), namespace_id, ..GetEpochsResponse::default() }
    }

    #[test]
    fn a_purge_keeps_its_time_and_a_replaced_namespace_counts_as_deleted() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut view = NamespaceView::default();

        view.update(&response(7, 90), at(50));
        let purged = ErasureRules { purged_at: Some(at(40)), ..ErasureRules::default() };
        assert_eq!(view.rules, purged);
        for latest in [90, FIRST_EPOCH] {
            view.update(&response(7, latest), at(60));
            assert_eq!(view.rules, purged);
        }

        view.update(&response(8, FIRST_EPOCH), at(70));
        assert_eq!(view.rules, ErasureRules { deleted_at: Some(at(70)), ..ErasureRules::default() });
    }
}
