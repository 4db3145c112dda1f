//! Directory lookup metrics.

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::time::Instant;

use hearth_cluster::Cluster;
use hearth_proto::NamespaceId;
use hearth_proto::router::MissReason;
use hearth_service_common::metrics::latency::{LOOKUP_SECONDS, LatencyHistogram};
use hearth_service_common::metrics::{OTHER_LABEL, reason_label};
use hearth_store::EvictionReason;
use metrics::{counter, describe_counter};
use parking_lot::Mutex;

use super::namespaces::NAMESPACE_LABELS_MAX;
use crate::telemetry::usage::namespace_names;

static LOOKUP_COUNTS: LazyLock<Mutex<CountsByNamespace>> = LazyLock::new(Mutex::default);
static DIRECTORY_LOOKUP_SECONDS: LazyLock<&LatencyHistogram> =
    LazyLock::new(|| LOOKUP_SECONDS.register(&[("index", "directory")]));
static PUT_LOOKUP_SECONDS: LazyLock<&LatencyHistogram> =
    LazyLock::new(|| LOOKUP_SECONDS.register(&[("index", "put")]));

/// Lookup counts for the first [`NAMESPACE_LABELS_MAX`] namespaces with any lookups, and one combined count for the rest.
/// Deleting a namespace frees its slot.
#[derive(Clone, Default)]
struct CountsByNamespace {
    named: BTreeMap<NamespaceId, LookupCounts>,
    others: Option<LookupCounts>,
}

#[derive(Clone, Default)]
struct LookupCounts {
    hit_blocks: u64,
    missed_blocks: u64,
    /// The lookups with a missing block.
    misses: BTreeMap<MissReason, u64>,
}

/// The result of a lookup in the directory.
pub(crate) struct LookupOutcome {
    pub(crate) namespace: NamespaceId,
    pub(crate) hit_count: usize,
    pub(crate) miss_count: usize,
    /// Why the first missing block is missing.
    pub(crate) miss_reason: Option<MissReason>,
}

impl LookupOutcome {
    /// Adds a lookup that precedes a put to the metrics. Its misses are no misses of the cache.
    pub(crate) fn record_before_put(started_at: Instant) {
        PUT_LOOKUP_SECONDS.record(started_at.elapsed());
    }

    /// Adds the lookup, which started at `started_at`, to the metrics.
    pub(crate) fn record(&self, started_at: Instant) {
        DIRECTORY_LOOKUP_SECONDS.record(started_at.elapsed());

        let mut all_counts = LOOKUP_COUNTS.lock();
        let counts = all_counts.of(self.namespace);
        counts.hit_blocks += self.hit_count as u64;
        counts.missed_blocks += self.miss_count as u64;
        if let Some(reason) = self.miss_reason {
            *counts.misses.entry(reason).or_default() += 1;
        }
    }
}

impl CountsByNamespace {
    fn of(&mut self, namespace: NamespaceId) -> &mut LookupCounts {
        if self.named.len() < NAMESPACE_LABELS_MAX || self.named.contains_key(&namespace) {
            return self.named.entry(namespace).or_default();
        }
        self.others.get_or_insert_default()
    }
}

impl LookupCounts {
    fn export(&self, namespace: &str) {
        for (result, blocks) in [("hit", self.hit_blocks), ("miss", self.missed_blocks)] {
            counter!("hearth_lookup_blocks_total", "result" => result, "namespace" => namespace.to_owned())
                .absolute(blocks);
        }
        for (reason, count) in &self.misses {
            let labels = [("reason", reason_label(*reason)), ("namespace", namespace.to_owned())];
            counter!("hearth_lookup_misses_total", &labels).absolute(*count);
        }
    }
}

/// Sets the series of lookups, and forgets the namespaces that were deleted.
pub(crate) fn export(cluster: &Cluster) {
    let names = namespace_names(cluster);
    let mut current = LOOKUP_COUNTS.lock();
    current.named.retain(|id, _| names.contains_key(&id.0));
    // Lookups must not wait for the export.
    let all_counts = current.clone();
    drop(current);

    for (id, counts) in &all_counts.named {
        counts.export(&names[&id.0]);
    }
    if let Some(counts) = &all_counts.others {
        counts.export(OTHER_LABEL);
    }
}

/// Registers the metric descriptions.
pub(super) fn describe_metrics() {
    describe_counter!(
        "hearth_lookup_blocks_total",
        "Blocks that engines looked up here before a load, by namespace and result: hit if any node has the block, or miss"
    );
    describe_counter!(
        "hearth_lookup_misses_total",
        "Lookups with a missing block, by namespace and by the reason that this node knows for the first one"
    );
}

/// Maps the store's detailed reason for an eviction to the coarser reason that metrics and explanations of misses show.
pub(crate) fn miss_reason(reason: EvictionReason) -> MissReason {
    match reason {
        EvictionReason::LowestRank(_)
        | EvictionReason::NotWritten(_)
        | EvictionReason::Unwritten(_)
        | EvictionReason::LongerBlock(_)
        | EvictionReason::QuotaExceeded(_)
        | EvictionReason::Moved
        | EvictionReason::CopyUnused
        | EvictionReason::CapacityReduced(_) => MissReason::Evicted,
        EvictionReason::RetentionExpired | EvictionReason::MaximumAge => MissReason::Expired,
        EvictionReason::Corrupt | EvictionReason::ExtentFailed => MissReason::Corrupt,
        EvictionReason::Overwritten => MissReason::StateLost,
        EvictionReason::Removed => MissReason::Deleted,
    }
}
