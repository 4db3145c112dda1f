//! Enforces each namespace's maximum block age on this node. The purger erases the removed blocks' bytes.
//!
//! A periodic sweep removes each block shortly before it reaches the maximum age. At that age the removal is therefore
//! durable and known to the directory, and no clock change can bring the block back.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use hearth_cluster::Cluster;
use hearth_proto::{BlockId, NamespaceId};
use hearth_service_common::run_blocking;
use hearth_store::Store;

/// Number of sweeps within the shortest maximum age. Each sweep reads the whole index.
const SWEEPS_PER_AGE: u32 = 100;
/// Shortest interval between sweeps, and the interval at which the node looks for changed settings.
const SWEEP_INTERVAL_MIN: Duration = Duration::from_millis(500);
/// Longest interval between sweeps. A restart with a clock that was set back loses at most this much of the uptime.
const SWEEP_INTERVAL_MAX: Duration = Duration::from_secs(600);
/// A sweep or its erasure rests for this multiple of its duration, so that one tenant's short maximum age cannot keep a
/// large node busy.
const REST_FACTOR: u32 = 9;
/// Longest rest. Work can take any time if the process is stopped or a drive hangs.
const REST_MAX: Duration = Duration::from_secs(60);

/// Removes the blocks that reach the maximum age of their namespace.
pub(crate) struct Expiry {
    cluster: Cluster,
    store: Store,
    sweep_count: AtomicU64,
}

impl Expiry {
    pub(super) fn new(cluster: Cluster, store: Store) -> Self {
        Self { cluster, store, sweep_count: AtomicU64::new(0) }
    }

    /// Whether a stored block has reached the maximum age. That happens only if the sweep is late: after a restart, a process
    /// pause, a settings change, or a pause between sweeps that is longer than the interval.
    pub(crate) fn has_expired(&self, id: &BlockId) -> bool {
        let Some(max_age_ms) = self.cluster.max_age_ms(id.namespace) else { return false };
        self.store.ranked(id).is_some_and(|block| block.rank.age_ms >= max_age_ms)
    }

    /// Whether a sweep removes the blocks of this namespace and age.
    pub(crate) fn is_due(&self, namespace: NamespaceId, age_ms: u64) -> bool {
        let Some(max_age_ms) = self.cluster.max_age_ms(namespace) else { return false };
        Duration::from_millis(age_ms) >= removal_age(Duration::from_millis(max_age_ms))
    }

    /// The number of finished sweeps. Each one calls for an erasure, because evicted blocks age in the free space too.
    pub(super) fn sweep_count(&self) -> u64 {
        self.sweep_count.load(Ordering::Acquire)
    }

    /// Sweeps while any namespace has a maximum age, and after these settings change. Also drops the counters of deleted
    /// namespaces. Never returns.
    pub(super) async fn run(&self) {
        let mut swept_ages = BTreeMap::new();
        let mut swept_at = Instant::now();
        loop {
            let mut pause = SWEEP_INTERVAL_MIN;
            let max_ages = self.max_ages();
            if let Some(shortest) = max_ages.values().min()
                && (max_ages != swept_ages || swept_at.elapsed() >= sweep_interval(*shortest))
            {
                swept_at = Instant::now();
                self.sweep(&max_ages).await;
                pause = pause.max(rest_after(swept_at.elapsed()));
            }
            swept_ages = max_ages;
            self.forget_deleted_namespaces().await;
            tokio::time::sleep(pause).await;
        }
    }

    async fn forget_deleted_namespaces(&self) {
        let specs = self.cluster.namespaces().into_iter().filter_map(|namespace| namespace.spec);
        let mut ids: BTreeSet<NamespaceId> = specs.map(|spec| NamespaceId(spec.namespace_id)).collect();
        // The default namespace exists without a record.
        ids.insert(NamespaceId::DEFAULT);
        let store = self.store.clone();
        run_blocking(move || store.retain_namespace_stats(|id| ids.contains(&id))).await;
    }

    fn max_ages(&self) -> BTreeMap<NamespaceId, Duration> {
        let specs = self.cluster.namespaces().into_iter().filter_map(|namespace| namespace.spec);
        let limited = specs.filter(|spec| spec.max_age_ms > 0);
        limited.map(|spec| (NamespaceId(spec.namespace_id), Duration::from_millis(spec.max_age_ms))).collect()
    }

    async fn sweep(&self, max_ages: &BTreeMap<NamespaceId, Duration>) {
        let ages = max_ages.iter().map(|(namespace, max_age)| (*namespace, removal_age(*max_age))).collect();
        let store = self.store.clone();
        let removal = tokio::task::spawn_blocking(move || store.remove_older_than(&ages));
        if let Ok(Err(error)) = removal.await {
            tracing::warn!(%error, "the removal of blocks of the maximum age is not durable yet");
        }
        self.sweep_count.fetch_add(1, Ordering::Release);
    }
}

/// The rest after a sweep or an erasure that was `busy` for this long.
pub(super) fn rest_after(busy: Duration) -> Duration {
    (busy * REST_FACTOR).min(REST_MAX)
}

fn sweep_interval(max_age: Duration) -> Duration {
    (max_age / SWEEPS_PER_AGE).clamp(SWEEP_INTERVAL_MIN, SWEEP_INTERVAL_MAX)
}

/// The age from which a sweep removes a block. It leaves one interval until the next sweep, and one for that sweep,
/// unless that is most of the maximum age.
fn removal_age(max_age: Duration) -> Duration {
    max_age.saturating_sub(2 * sweep_interval(max_age)).max(max_age / 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_stay_for_at_least_half_of_any_maximum_age() {
        for (max_age_ms, expected_ms) in [(2, 1), (1_000, 500), (8_000, 7_000), (1_000_000, 980_000)] {
            assert_eq!(removal_age(Duration::from_millis(max_age_ms)), Duration::from_millis(expected_ms));
        }
    }
}
