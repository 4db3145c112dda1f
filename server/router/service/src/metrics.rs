//! Router metrics.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use hearth_proto::NamespaceId;
use hearth_proto::router::{Miss, PromptTokens, SharingState};
use hearth_router::catalog::{Catalog, EvictionCounts, PartitionKey, PartitionStats};
use hearth_service_common::metrics::latency::{
    LOOKUP_SECONDS, LatencyHistogram, LatencyTimer, PLACE_SECONDS,
};
use hearth_service_common::metrics::{BoundedLabel, OTHER_LABEL, reason_label, set_budget};
use hearth_text::name::metric_label;
use metrics::{counter, describe_counter, describe_gauge, gauge};
use parking_lot::Mutex;

use crate::node::LocalNode;
use crate::tenancy::Fleets;
use crate::tenancy::partition_names::served_name;

/// Maximum namespaces whose models get their own labels. The exporter keeps a counter until the process exits.
const LABELLED_NAMESPACES_MAX: usize = 64;

/// Records lookups and placements.
pub(crate) struct RouterMetrics {
    lookup_seconds: &'static LatencyHistogram,
    place_seconds: &'static LatencyHistogram,
    node: Arc<LocalNode>,
    /// Each namespace has its own labels, so that no tenant can use up those of the others.
    models: Mutex<BTreeMap<NamespaceId, BoundedLabel<String>>>,
    /// The partitions whose gauges were set last, each with the label of its model.
    exported_partitions: Mutex<Vec<(PartitionKey, String)>>,
    catalog_bytes_max: usize,
}

impl RouterMetrics {
    pub(crate) fn new(node: Arc<LocalNode>, catalog_bytes_max: usize) -> Self {
        Self {
            lookup_seconds: LOOKUP_SECONDS.register(&[("index", "router")]),
            place_seconds: PLACE_SECONDS.register(&[]),
            node,
            models: Mutex::default(),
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
    pub(crate) fn count_prompt_tokens(&self, namespace: NamespaceId, model: &str, tokens: &PromptTokens) {
        let model = self.model_label(namespace, model);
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
        let model = self.model_label(partition.namespace(), served_name(partition));
        let reason = reason_label(miss.reason());
        counter!("hearth_router_misses_total", "model" => model, "reason" => reason).increment(1);
    }

    /// Copies the current values of the catalog, the fleet and the engines into the exporter.
    pub(crate) fn refresh(&self, catalog: &Catalog, fleets: &Fleets, engine_states: &[SharingState]) {
        let mut exported = self.exported_partitions.lock();
        for (key, model) in exported.drain(..) {
            // The exporter keeps the last value of a gauge, so a former router would still report its index.
            if catalog.partition(&key).is_none() {
                set_partition_gauges(&key, &model, &PartitionStats::default());
            }
        }
        for partition in catalog.partitions() {
            let key = partition.key();
            let model = self.node.display_name(key.namespace(), key.model());
            set_partition_gauges(key, &model, &partition.stats());
            exported.push((key.clone(), model));
        }

        let EvictionCounts { runs, copies } = catalog.evicted();
        counter!("hearth_router_evicted_runs_total").absolute(runs);
        counter!("hearth_router_evicted_blocks_total").absolute(copies);
        gauge!("hearth_router_reserved_requests").set(fleets.reservation_count() as f64);
        set_budget("router", catalog.bytes(), self.catalog_bytes_max);

        let states =
            [(SharingState::Sharing, "sharing"), (SharingState::Alone, "alone"), (SharingState::Off, "off")];
        for (state, label) in states {
            let count = engine_states.iter().filter(|each| **each == state).count();
            gauge!("hearth_router_engines", "state" => label).set(count as f64);
        }
    }

    /// Returns the value for the `model` metric label. The label's cardinality is bounded.
    fn model_label(&self, namespace: NamespaceId, model: &str) -> Arc<str> {
        let mut models = self.models.lock();
        let is_new_tenant = namespace != NamespaceId::DEFAULT && !models.contains_key(&namespace);
        if is_new_tenant && models.len() >= LABELLED_NAMESPACES_MAX {
            return OTHER_LABEL.into();
        }
        models
            .entry(namespace)
            .or_default()
            .value(model, || metric_label(&self.node.display_name(namespace, model)))
    }
}

/// Registers the metric descriptions.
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
    describe_counter!("hearth_router_events_total", "Engine KV events that the router applied");
    describe_counter!(
        "hearth_router_events_dropped_total",
        "Engine KV events that the router ignored, by reason"
    );
    describe_counter!(
        "hearth_router_invalid_batches_total",
        "Batches of KV events that could not be decoded"
    );
    describe_counter!(
        "hearth_router_invalid_messages_total",
        "Publisher messages that are not KV event messages"
    );
    describe_counter!(
        "hearth_router_workers_cleared_total",
        "Times that the router discarded its state for a worker, by reason"
    );
    describe_counter!(
        "hearth_router_loaded_bytes_total",
        "Bytes that workers loaded from nodes, as reported to the router, by transport"
    );
    describe_counter!(
        "hearth_router_prompt_tokens_total",
        "Prompt tokens that engines have reported, by served model and source: engine for its prefix cache, hearth, or computed"
    );
    describe_counter!(
        "hearth_router_computed_tokens_total",
        "Prompt tokens that engines have computed, by served model and cause: not_stored, unusable, cheaper_to_compute, \
         late_or_failed or not_allowed"
    );
    describe_gauge!("hearth_router_engines", "Running engines, by state: sharing, alone or off");
    describe_counter!(
        "hearth_router_saved_prefill_milliseconds_total",
        "Estimated prefill time that engines saved by loading tokens from Hearth, by served model"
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
        "Followed KV event publishers, by state: connected or disconnected"
    );
}

fn set_partition_gauges(key: &PartitionKey, model: &str, stats: &PartitionStats) {
    let labels = [
        ("model", metric_label(model)),
        ("tenant", metric_label(key.tenant())),
        ("lora", metric_label(key.lora().unwrap_or_default())),
        ("block_size", key.block_size().to_string()),
    ];
    gauge!("hearth_router_workers", &labels).set(stats.workers as f64);
    gauge!("hearth_router_blocks", &labels).set(stats.index.blocks as f64);
    gauge!("hearth_router_worker_blocks", &labels).set(stats.copies as f64);
    gauge!("hearth_router_index_bytes", &labels).set(stats.index.bytes as f64);
    gauge!("hearth_router_memory_bytes", &labels).set(stats.bytes as f64);
}
