//! The metrics of the pool.

use hearth_pool::policy::PoolSummary;
use hearth_proto::NodeId;
use metrics::{counter, describe_counter, describe_gauge, gauge};

use super::Pool;

/// Copies the figures into the exporter.
pub(crate) fn refresh_pool_metrics(pool: &Pool) {
    let status = pool.usage.status();
    counter!("hearth_pool_moved_bytes_total").absolute(status.moved_bytes);
    counter!("hearth_pool_overflow_bytes_total").absolute(pool.usage.overflow_bytes());
    counter!("hearth_pool_avoidable_evictions_total").absolute(status.avoidable_evictions);
    gauge!("hearth_pool_popular_copy_bytes").set(status.popular_copy_bytes as f64);
    let eviction_age_s = PoolSummary::of([&status]).eviction_age_s.unwrap_or_default();
    gauge!("hearth_eviction_age_seconds").set(eviction_age_s);

    // Nodes that are no longer slow are included, so that their series return to 0.
    for id in pool.usage.ever_slow_node_ids() {
        let Some(node) = pool.host().cluster().node(NodeId(id)) else { continue };
        let is_slow = status.slow_node_ids.contains(&id);
        gauge!("hearth_peer_slow", "peer" => node.name).set(u8::from(is_slow));
    }
}

/// Registers the descriptions of the metrics.
pub(crate) fn describe_pool_metrics() {
    describe_counter!(
        "hearth_pool_moved_bytes_total",
        "Payload bytes that this node moved to other nodes to free space"
    );
    describe_counter!(
        "hearth_pool_overflow_bytes_total",
        "Payload bytes of puts that this node directed to other nodes because it lacked space"
    );
    describe_counter!(
        "hearth_pool_avoidable_evictions_total",
        "Blocks that this node evicted although another node had free space or clearly less valuable blocks"
    );
    describe_gauge!(
        "hearth_pool_popular_copy_bytes",
        "Payload bytes of the additional copies of popular blocks on this node"
    );
    describe_gauge!(
        "hearth_eviction_age_seconds",
        "Mean time since the last use of the blocks that the last tier of this node evicted recently; 0 without evictions"
    );
    describe_gauge!(
        "hearth_peer_slow",
        "1 while clients of this node find the node `peer` much slower than the others"
    );
}
