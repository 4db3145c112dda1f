//! Cache usage per namespace: the local node's counters, and their totals across nodes.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use hearth_cluster::Cluster;
use hearth_proto::{NamespaceId, v1};
use hearth_store::{NamespaceStats, Store};
use parking_lot::Mutex;
use serde::Serialize;

/// How long all callers share one reading from the store. A reading locks every index shard, and any tenant can request one
/// (INV-TENANT).
const READING_LIFETIME: Duration = Duration::from_millis(100);

/// The source of this node's usage.
pub(crate) struct NodeUsage {
    store: Store,
    cluster: Cluster,
    latest: Mutex<Option<UsageReading>>,
}

struct UsageReading {
    namespaces: Arc<[v1::NamespaceUsage]>,
    read_at: Instant,
}

/// One namespace's usage across several nodes. Each field sums the matching [`v1::NamespaceUsage`] field.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[allow(missing_docs, reason = "the protobuf message documents the fields")]
pub struct UsageTotals {
    pub host_bytes: u64,
    pub nvme_bytes: u64,
    pub hit_blocks: u64,
    pub hit_bytes: u64,
    pub put_blocks: u64,
    pub put_bytes: u64,
    pub evicted_blocks: u64,
    pub evicted_bytes: u64,
    pub displaced_bytes: u64,
}

/// A namespace with its usage.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct NamespaceTotals {
    /// The name of the namespace.
    pub name: String,
    /// Its usage on all nodes that have responded.
    #[serde(flatten)]
    pub usage: UsageTotals,
}

impl NodeUsage {
    pub(crate) fn new(store: Store, cluster: Cluster) -> Self {
        Self { store, cluster, latest: Mutex::default() }
    }

    /// Returns the usage of each namespace that exists and has used this node, the largest first.
    pub(crate) fn read(&self) -> Arc<[v1::NamespaceUsage]> {
        let mut latest = self.latest.lock();
        if let Some(reading) = &*latest
            && reading.read_at.elapsed() < READING_LIFETIME
        {
            return Arc::clone(&reading.namespaces);
        }

        let existing_ids: BTreeSet<u32> = namespace_names(&self.cluster).into_keys().collect();
        let mut namespaces = Vec::new();
        for (id, stats) in self.store.namespace_stats() {
            if existing_ids.contains(&id.0) {
                namespaces.push(to_message(id, &stats));
            }
        }
        namespaces.sort_by_key(|usage| Reverse(usage.host_bytes + usage.nvme_bytes));

        let namespaces: Arc<[_]> = namespaces.into();
        *latest = Some(UsageReading { namespaces: Arc::clone(&namespaces), read_at: Instant::now() });
        namespaces
    }
}

impl NamespaceTotals {
    /// Sums the usage in the node statuses for each entry in `namespaces`. The largest namespace comes first.
    pub fn of<'a>(
        namespaces: &[v1::NamespaceUse],
        statuses: impl IntoIterator<Item = &'a v1::ReadStatusResponse>,
    ) -> Vec<Self> {
        let mut by_id: BTreeMap<u32, UsageTotals> = BTreeMap::new();
        for usage in statuses.into_iter().flat_map(|status| &status.namespaces) {
            by_id.entry(usage.namespace_id).or_default().add(usage);
        }

        let mut totals = Vec::new();
        for spec in namespaces.iter().filter_map(|namespace| namespace.spec.as_ref()) {
            let usage = by_id.remove(&spec.namespace_id).unwrap_or_default();
            totals.push(Self { name: spec.name.clone(), usage });
        }
        totals.sort_by_key(|total| Reverse(total.usage.host_bytes.saturating_add(total.usage.nvme_bytes)));
        totals
    }

    /// Whether the namespace has blocks, or has had any since the nodes started.
    pub fn is_used(&self) -> bool {
        self.usage != UsageTotals::default()
    }
}

impl UsageTotals {
    fn add(&mut self, usage: &v1::NamespaceUsage) {
        self.host_bytes = self.host_bytes.saturating_add(usage.host_bytes);
        self.nvme_bytes = self.nvme_bytes.saturating_add(usage.nvme_bytes);
        self.hit_blocks = self.hit_blocks.saturating_add(usage.hit_blocks);
        self.hit_bytes = self.hit_bytes.saturating_add(usage.hit_bytes);
        self.put_blocks = self.put_blocks.saturating_add(usage.put_blocks);
        self.put_bytes = self.put_bytes.saturating_add(usage.put_bytes);
        self.evicted_blocks = self.evicted_blocks.saturating_add(usage.evicted_blocks);
        self.evicted_bytes = self.evicted_bytes.saturating_add(usage.evicted_bytes);
        self.displaced_bytes = self.displaced_bytes.saturating_add(usage.displaced_bytes);
    }
}

/// Returns the name of each namespace that exists, by its id.
pub(crate) fn namespace_names(cluster: &Cluster) -> BTreeMap<u32, String> {
    let specs = cluster.namespaces().into_iter().filter_map(|namespace| namespace.spec);
    let mut names: BTreeMap<u32, String> = specs.map(|spec| (spec.namespace_id, spec.name)).collect();
    // The default namespace exists before the metadata has arrived.
    names.insert(NamespaceId::DEFAULT.0, NamespaceId::DEFAULT_NAME.into());
    names
}

fn to_message(id: NamespaceId, stats: &NamespaceStats) -> v1::NamespaceUsage {
    v1::NamespaceUsage {
        namespace_id: id.0,
        host_bytes: stats.host_bytes,
        nvme_bytes: stats.nvme_bytes,
        hit_blocks: stats.hit_blocks,
        hit_bytes: stats.hit_bytes,
        put_blocks: stats.put_blocks,
        put_bytes: stats.put_bytes,
        evicted_blocks: stats.evicted_blocks,
        evicted_bytes: stats.evicted_bytes,
        displaced_bytes: stats.displaced_bytes,
    }
}
