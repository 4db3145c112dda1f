//! Metrics of the router.

use std::sync::Arc;
use std::time::Instant;

use hearth_proto::router::{Miss, PromptTokens, SharingState};
use hearth_router::catalog::{Catalog, EvictionCounts, PartitionKey, PartitionStats};
use hearth_router::workers::Fleet;
use hearth_service_common::metrics::latency::{
    LOOKUP_SECONDS, LatencyHistogram, LatencyTimer, PLACE_SECONDS,
};
use hearth_service_common::metrics::{BoundedLabel, reason_label, set_budget};
use metrics::{counter, describe_counter, describe_gauge, gauge};
use parking_lot::Mutex;

use crate::partition_names::served_name;

/// Records lookups and placements.
pub(crate) struct RouterMetrics {
    lookup_seconds: &'static LatencyHistogram,
    place_seconds: &'static LatencyHistogram,
    models: BoundedLabel<String>,
    /// The partitions whose gauges were set last.
    exported_partitions: Mutex<Vec<PartitionKey>>,
    catalog_bytes_max: usize,
}

impl RouterMetrics {
    pub(crate) fn new(catalog_bytes_max: usize) -> Self {
        Self {
            lookup_seconds: LOOKUP_SECONDS.register(&[("index", "router")]),
            place_seconds: PLACE_SECONDS.register(&[]),
            models: BoundedLabel::default(),
            exported_partitions: Mutex::default(),
            catalog_bytes_max,
        }
    }

    pub(crate) fn time_lookup(&self) -> LatencyTimer {
        self.lookup_seconds.time_from(Instant::now())
    }

    pub(crate) fn time_place(&self) -> LatencyTimer {
        self.place_seconds.time_from(Instant::now())
    }

    /// Counts the tokens that an engine has reported.
    pub(crate) fn count_prompt_tokens(&self, model: &str, tokens: &PromptTokens) {
        let model = self.model_label(model);
        for (source, count) in
            [("engine", tokens.engine), ("hearth", tokens.hearth), ("computed", tokens.computed)]
        {
            counter!("hearth_router_prompt_tokens_total", "model" => Arc::clone(&model), "source" => source)
                .increment(count);
        }
        for (cause, count) in tokens.computed_by_cause() {
            counter!("hearth_router_computed_tokens_total", "model" => Arc::clone(&model), "cause" => cause)
                .increment(count);
        }
        counter!("hearth_router_saved_prefill_milliseconds_total", "model" => model)
            .increment(tokens.saved_ms);
    }

    /// Counts the first missing block of a chain, if there is one.
    pub(crate) fn count_miss(&self, partition: &PartitionKey, miss: Option<&Miss>) {
        let Some(miss) = miss else { return };
        let model = self.model_label(served_name(partition));
        let reason = reason_label(miss.reason());
        counter!("hearth_router_misses_total", "model" => model, "reason" => reason).increment(1);
    }

    /// Copies the current values of the catalog, the fleet and the engines into the exporter.
    pub(crate) fn refresh(&self, catalog: &Catalog, fleet: &Mutex<Fleet>, engine_states: &[SharingState]) {
        let mut exported = self.exported_partitions.lock();
        for key in exported.drain(..) {
            // The exporter keeps the last value of a gauge, so a former router would still report its index.
            if catalog.partition(&key).is_none() {
                set_partition_gauges(&key, &PartitionStats::default());
            }
        }
        for partition in catalog.partitions() {
            set_partition_gauges(partition.key(), &partition.stats());
            exported.push(partition.key().clone());
        }

        let EvictionCounts { runs, copies } = catalog.evicted();
        counter!("hearth_router_evicted_runs_total").absolute(runs);
        counter!("hearth_router_evicted_blocks_total").absolute(copies);
        gauge!("hearth_router_reserved_requests").set(fleet.lock().reservation_count() as f64);
        set_budget("router", catalog.bytes(), self.catalog_bytes_max);

        let states =
            [(SharingState::Sharing, "sharing"), (SharingState::Alone, "alone"), (SharingState::Off, "off")];
        for (state, label) in states {
            let count = engine_states.iter().filter(|each| **each == state).count();
            gauge!("hearth_router_engines", "state" => label).set(count as f64);
        }
    }

    /// Returns the value of the label `model` in metrics. The number of distinct values is bounded.
    fn model_label(&self, model: &str) -> Arc<str> {
        self.models.value(model, || model.to_owned())
    }
}

/// Registers the descriptions of the metrics.
pub fn describe_metrics() {
    describe_gauge!("hearth_router_active", "1 if this node is the router of the cluster, otherwise 0");
    describe_gauge!(
        "hearth_router_workers",
        "Workers in a partition. A partition is one model, tenant, adapter and block size"
    );
    describe_gauge!("hearth_router_blocks", "Distinct blocks in the index of a partition");
    describe_gauge!(
        "hearth_router_worker_blocks",
        "Blocks held by the workers of a partition, counted once for each worker and each of its publishers that reports the block"
    );
    describe_gauge!("hearth_router_index_bytes", "Memory used by the prefix index of a partition, in bytes");
    describe_gauge!(
        "hearth_router_memory_bytes",
        "Memory used by a partition, index included, in bytes; --router-memory limits the sum of all partitions"
    );
    describe_gauge!("hearth_router_reserved_requests", "Placed requests that are not complete");
    describe_counter!(
        "hearth_router_evicted_runs_total",
        "Runs of blocks that the router evicted from its index to free memory"
    );
    describe_counter!(
        "hearth_router_evicted_blocks_total",
        "Blocks that the router evicted from its index to free memory, counted once for each worker"
    );
    describe_counter!("hearth_router_events_total", "KV events of engines that the router applied");
    describe_counter!(
        "hearth_router_events_dropped_total",
        "KV events of engines that the router ignored, by reason"
    );
    describe_counter!(
        "hearth_router_invalid_batches_total",
        "Batches of KV events that could not be decoded"
    );
    describe_counter!(
        "hearth_router_invalid_messages_total",
        "Messages of publishers that are not KV event messages"
    );
    describe_counter!(
        "hearth_router_workers_cleared_total",
        "Times that the router discarded all it knew of a worker, by reason"
    );
    describe_counter!(
        "hearth_router_loaded_bytes_total",
        "Bytes that workers loaded from nodes, as reported to the router, by transport"
    );
    describe_counter!(
        "hearth_router_prompt_tokens_total",
        "Prompt tokens that engines have reported, by served model and source: engine for its own cache, hearth, or computed"
    );
    describe_counter!(
        "hearth_router_computed_tokens_total",
        "Prompt tokens that engines have computed, by served model and cause: not_stored, unusable, cheaper_to_compute, \
         late_or_failed or not_allowed"
    );
    describe_gauge!("hearth_router_engines", "Running engines, by state: sharing, alone or off");
    describe_counter!(
        "hearth_router_saved_prefill_milliseconds_total",
        "Estimate of the time in which engines would have computed the tokens that they loaded from Hearth, by served model"
    );
    describe_counter!(
        "hearth_router_misses_total",
        "Lookups and placements with a missing block, by model and by the reason for the first one"
    );
    describe_counter!(
        "hearth_router_hints_total",
        "Calls with hints for a prompt, by result: accepted, over_budget or refused"
    );
    describe_counter!(
        "hearth_router_prefetched_blocks_total",
        "Blocks that the router has asked nodes to prefetch, by result: ready, not_stored, full or failed"
    );
    describe_gauge!(
        "hearth_router_publishers",
        "Followed publishers of KV events, by state: connected or disconnected"
    );
}

fn set_partition_gauges(key: &PartitionKey, stats: &PartitionStats) {
    let labels = [
        ("model", key.model().to_owned()),
        ("tenant", key.tenant().to_owned()),
        ("lora", key.lora().unwrap_or_default().to_owned()),
        ("block_size", key.block_size().to_string()),
    ];
    gauge!("hearth_router_workers", &labels).set(stats.workers as f64);
    gauge!("hearth_router_blocks", &labels).set(stats.index.blocks as f64);
    gauge!("hearth_router_worker_blocks", &labels).set(stats.copies as f64);
    gauge!("hearth_router_index_bytes", &labels).set(stats.index.bytes as f64);
    gauge!("hearth_router_memory_bytes", &labels).set(stats.bytes as f64);
}
