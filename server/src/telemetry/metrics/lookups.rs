//! Metrics of lookups in the directory.

use std::collections::HashMap;
use std::sync::{Arc, LazyLock};
use std::time::Instant;

use hearth_cluster::Cluster;
use hearth_proto::NamespaceId;
use hearth_proto::router::MissReason;
use hearth_service_common::metrics::latency::{LOOKUP_SECONDS, LatencyHistogram};
use hearth_service_common::metrics::{BoundedLabel, OTHER_LABEL, reason_label};
use hearth_store::EvictionReason;
use metrics::{Counter, counter, describe_counter};
use parking_lot::Mutex;

static NAMESPACE_LABELS: LazyLock<BoundedLabel<NamespaceId>> = LazyLock::new(BoundedLabel::default);
/// The counters of blocks, by namespace label. Searching the exporter for them would be a notable part of a lookup.
static BLOCK_COUNTERS: LazyLock<Mutex<HashMap<Arc<str>, BlockCounters>>> = LazyLock::new(Mutex::default);
static DIRECTORY_LOOKUP_SECONDS: LazyLock<&LatencyHistogram> =
    LazyLock::new(|| LOOKUP_SECONDS.register(&[("index", "directory")]));
static PUT_LOOKUP_SECONDS: LazyLock<&LatencyHistogram> =
    LazyLock::new(|| LOOKUP_SECONDS.register(&[("index", "put")]));

/// The blocks of one namespace that were looked up.
struct BlockCounters {
    hits: Counter,
    misses: Counter,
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

    /// Adds the lookup, which began at `started_at`, to the metrics.
    pub(crate) fn record(&self, cluster: &Cluster, started_at: Instant) {
        DIRECTORY_LOOKUP_SECONDS.record(started_at.elapsed());
        let namespace = NAMESPACE_LABELS.value(&self.namespace, || namespace_name(cluster, self.namespace));

        let mut all_counters = BLOCK_COUNTERS.lock();
        let counters = all_counters.entry(Arc::clone(&namespace)).or_insert_with(|| BlockCounters {
            hits: block_counter("hit", &namespace),
            misses: block_counter("miss", &namespace),
        });
        counters.hits.increment(self.hit_count as u64);
        counters.misses.increment(self.miss_count as u64);
        drop(all_counters);

        if let Some(reason) = self.miss_reason {
            counter!("hearth_lookup_misses_total", "reason" => reason_label(reason), "namespace" => namespace)
                .increment(1);
        }
    }
}

fn block_counter(result: &'static str, namespace: &Arc<str>) -> Counter {
    counter!("hearth_lookup_blocks_total", "result" => result, "namespace" => Arc::clone(namespace))
}

/// Returns the label of a namespace: its name, if this node knows the namespace.
fn namespace_name(cluster: &Cluster, namespace: NamespaceId) -> String {
    if namespace == NamespaceId::DEFAULT {
        return "default".into();
    }
    let mut specs = cluster.namespaces().into_iter().filter_map(|usage| usage.spec);
    match specs.find(|spec| spec.namespace_id == namespace.0) {
        Some(spec) => spec.name,
        None => OTHER_LABEL.into(),
    }
}

/// Registers the descriptions of the metrics.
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
