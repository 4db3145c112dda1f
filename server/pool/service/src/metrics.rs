//! Pool metrics.

use hearth_pool::policy::PoolSummary;
use hearth_proto::NodeId;
use hearth_store::WriteCause;
use metrics::{counter, describe_counter, describe_gauge, gauge};

use super::Pool;

/// Copies the pool's metrics into the exporter.
pub fn refresh_pool_metrics(pool: &Pool) {
    let status = pool.usage.status();
    counter!("hearth_pool_moved_bytes_total").absolute(status.moved_bytes);
    counter!("hearth_pool_overflow_bytes_total").absolute(pool.usage.overflow_bytes());
    counter!("hearth_pool_avoidable_evictions_total").absolute(status.avoidable_evictions);
    gauge!("hearth_pool_popular_copy_bytes").set(status.popular_copy_bytes as f64);
    let summary = PoolSummary::of([&status]);
    gauge!("hearth_eviction_age_seconds").set(summary.eviction_age_s.unwrap_or_default());
    gauge!("hearth_nvme_written_per_put_byte").set(summary.written_per_put_byte.unwrap_or_default());
    counter!("hearth_client_put_bytes_total").absolute(pool.store().last_tier().client_put_bytes);
    for cause in WriteCause::ALL {
        let written_bytes = pool.store().written_bytes(cause);
        counter!("hearth_nvme_written_bytes_by_cause_total", "cause" => cause.name()).absolute(written_bytes);
    }

    // Nodes that are no longer slow are included, so that their series return to 0.
    for id in pool.usage.ever_slow_node_ids() {
        let Some(node) = pool.host().cluster().node(NodeId(id)) else { continue };
        let is_slow = status.slow_node_ids.contains(&id);
        gauge!("hearth_peer_slow", "peer" => hearth_text::name::metric_label(&node.name))
            .set(u8::from(is_slow));
    }
}

/// Registers the descriptions of the metrics.
pub fn describe_pool_metrics() {
    describe_counter!(
        "hearth_pool_moved_bytes_total",
        "Payload bytes that this node moved to other nodes to free space"
    );
    describe_counter!(
        "hearth_pool_overflow_bytes_total",
        "Payload bytes of puts that this node directed to other nodes because they had space or evicted later"
    );
    describe_counter!(
        "hearth_pool_avoidable_evictions_total",
        "Blocks that this node evicted although another node had free space or clearly less valuable blocks"
    );
    describe_gauge!(
        "hearth_pool_popular_copy_bytes",
        "Payload bytes in extra copies of popular blocks on this node"
    );
    describe_gauge!(
        "hearth_eviction_age_seconds",
        "Mean time since the last use of the blocks that the last tier of this node evicted recently; 0 without evictions"
    );
    describe_counter!(
        "hearth_client_put_bytes_total",
        "Payload bytes of new blocks from clients, excluding copies from other nodes"
    );
    describe_counter!(
        "hearth_nvme_written_bytes_by_cause_total",
        "Bytes written to the drives for `puts`, `replicas`, `moves`, `drains`, `prefetches`, `erasures` and `padding`"
    );
    describe_gauge!(
        "hearth_nvme_written_per_put_byte",
        "Bytes written to this node's drives for each byte that clients put on it, in about five minutes; 0 without puts"
    );
    describe_gauge!(
        "hearth_peer_slow",
        "1 while clients of this node find the node `peer` much slower than the others"
    );
}
