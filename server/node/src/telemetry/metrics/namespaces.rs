//! Per-namespace usage and pin metrics.

use hearth_cluster::Cluster;
use hearth_proto::v1;
use metrics::{counter, describe_counter, describe_gauge, gauge};

use crate::telemetry::usage::namespace_names;

/// Largest number of namespaces that a metric names (INV-BOUND).
pub(super) const NAMESPACE_LABELS_MAX: usize = 64;

/// Sets the series of the first namespaces in `usage`, which has the largest first.
///
/// The others have no common series, because its counters would fall whenever a namespace leaves it.
pub(crate) fn export_usage(cluster: &Cluster, usage: &[v1::NamespaceUsage]) {
    let names = namespace_names(cluster);
    for usage in usage.iter().take(NAMESPACE_LABELS_MAX) {
        let Some(name) = names.get(&usage.namespace_id) else { continue };
        for (tier, used_bytes) in [("host", usage.host_bytes), ("nvme", usage.nvme_bytes)] {
            gauge!("hearth_namespace_used_bytes", "namespace" => name.clone(), "tier" => tier)
                .set(used_bytes as f64);
        }
        let label = [("namespace", name.clone())];
        counter!("hearth_namespace_hit_bytes_total", &label).absolute(usage.hit_bytes);
        counter!("hearth_namespace_put_bytes_total", &label).absolute(usage.put_bytes);
        counter!("hearth_namespace_evicted_bytes_total", &label).absolute(usage.evicted_bytes);
        counter!("hearth_namespace_displaced_bytes_total", &label).absolute(usage.displaced_bytes);
    }
}

/// Sets the series for the namespaces that use the largest share of their pin quota.
pub(crate) fn export_pins(cluster: &Cluster) {
    let mut quotas = Vec::new();
    for namespace in cluster.namespaces() {
        if let Some(spec) = namespace.spec
            && spec.pin_quota_bytes > 0
        {
            let pinned_bytes = namespace.pinned_bytes as f64;
            quotas.push((pinned_bytes / spec.pin_quota_bytes as f64, pinned_bytes, spec));
        }
    }
    quotas.sort_by(|(share, ..), (other_share, ..)| other_share.total_cmp(share));

    for (_, pinned_bytes, spec) in quotas.into_iter().take(NAMESPACE_LABELS_MAX) {
        let label = [("namespace", spec.name)];
        gauge!("hearth_namespace_pinned_bytes", &label).set(pinned_bytes);
        gauge!("hearth_namespace_pin_quota_bytes", &label).set(spec.pin_quota_bytes as f64);
    }
}

pub(super) fn describe_metrics() {
    describe_gauge!(
        "hearth_namespace_used_bytes",
        "Payload bytes of a namespace in a tier on this node. Only the node's 64 largest namespaces have this series and \
         the counters"
    );
    describe_counter!(
        "hearth_namespace_hit_bytes_total",
        "Bytes that a namespace's gets have found on this node"
    );
    describe_counter!(
        "hearth_namespace_put_bytes_total",
        "Bytes of new blocks that a namespace has put on this node, excluding copies from other nodes"
    );
    describe_counter!(
        "hearth_namespace_evicted_bytes_total",
        "Bytes of a namespace that this node has evicted from its last tier, to free space or to enforce the quota"
    );
    describe_counter!(
        "hearth_namespace_displaced_bytes_total",
        "Bytes of other namespaces, used within the last hour, that this node has evicted for a namespace's puts"
    );
    describe_gauge!(
        "hearth_namespace_pinned_bytes",
        "Pinned bytes of a namespace in the whole cluster, for the 64 fullest pin quotas"
    );
    describe_gauge!("hearth_namespace_pin_quota_bytes", "Pin quota of a namespace, in bytes");
}
