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

static NAMESPACES: LazyLock<BoundedLabel<NamespaceId>> = LazyLock::new(BoundedLabel::default);
/// The counters of hits and of misses, by namespace label. Searching the exporter for them is a notable part of a lookup.
static BLOCKS: LazyLock<Mutex<BlockCounters>> = LazyLock::new(Mutex::default);
static SECONDS: LazyLock<&LatencyHistogram> =
    LazyLock::new(|| LOOKUP_SECONDS.register(&[("index", "directory")]));

type BlockCounters = HashMap<Arc<str>, [Counter; 2]>;

/// The result of a lookup in the directory.
pub(crate) struct LookupOutcome {
    pub(crate) namespace: NamespaceId,
    pub(crate) hit_count: usize,
    pub(crate) miss_count: usize,
    /// Why the first missing block is missing.
    pub(crate) miss_reason: Option<MissReason>,
}

impl LookupOutcome {
    pub(crate) fn record(&self, cluster: &Cluster, started_at: Instant) {
        SECONDS.record(started_at.elapsed());
        let namespace = NAMESPACES.value(&self.namespace, || namespace_name(cluster, self.namespace));
        let register = |result: &'static str| counter!("hearth_lookup_blocks_total", "result" => result, "namespace" => Arc::clone(&namespace));
        let mut blocks = BLOCKS.lock();
        let [hits, misses] =
            blocks.entry(Arc::clone(&namespace)).or_insert_with(|| ["hit", "miss"].map(register));
        hits.increment(self.hit_count as u64);
        misses.increment(self.miss_count as u64);
        drop(blocks);
        if let Some(reason) = self.miss_reason {
            counter!("hearth_lookup_misses_total", "reason" => reason_label(reason), "namespace" => namespace)
                .increment(1);
        }
    }
}

fn namespace_name(cluster: &Cluster, namespace: NamespaceId) -> String {
    if namespace == NamespaceId::DEFAULT {
        return "default".into();
    }
    let mut specs = cluster.namespaces().into_iter().filter_map(|usage| usage.spec);
    specs.find(|spec| spec.namespace_id == namespace.0).map_or_else(|| OTHER_LABEL.into(), |spec| spec.name)
}

/// Registers the descriptions of the metrics.
pub(super) fn describe_metrics() {
    describe_counter!(
        "hearth_lookup_blocks_total",
        "Blocks that clients looked up at this node, by namespace and result: hit if any node has the block, or miss"
    );
    describe_counter!(
        "hearth_lookup_misses_total",
        "Lookups with a missing block, by namespace and by the reason that this node knows for the first one"
    );
}

/// Converts the reason why a block store evicted a block.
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
        EvictionReason::RetentionExpired => MissReason::Expired,
        EvictionReason::Corrupt | EvictionReason::ExtentFailed => MissReason::Corrupt,
        EvictionReason::Overwritten => MissReason::StateLost,
        EvictionReason::Removed => MissReason::Deleted,
    }
}
