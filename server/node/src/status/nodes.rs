//! Per-node state and cluster-wide totals.

use hearth_proto::v1;
use serde::{Serialize, Serializer};
use serde_json::json;

/// A cluster node and its status response.
#[derive(Clone, Debug)]
pub struct NodeStatus {
    /// The cluster's record of the node.
    pub node: v1::Node,
    /// Its status, or why it has sent none. `None` if the node was not asked, or if the first call is in flight.
    pub response: Option<Result<v1::ReadStatusResponse, String>>,
}

/// Totals over the nodes that responded. Each node counts the blocks read and put since it started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct StoreTotals {
    /// The memory tier.
    pub host: TierTotals,
    /// The disk tier.
    pub nvme: TierTotals,
    /// Blocks that were read from either tier.
    pub hits: u64,
    /// Blocks that were requested and not found.
    pub misses: u64,
    /// Blocks that were put.
    pub puts: u64,
}

/// Totals for one tier across several nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct TierTotals {
    /// Its size.
    pub capacity_bytes: u64,
    /// The used part of it.
    pub used_bytes: u64,
    /// Its blocks, including replicas.
    pub blocks: u64,
}

impl NodeStatus {
    /// Returns the status that the node has sent.
    pub fn status(&self) -> Option<&v1::ReadStatusResponse> {
        self.response.as_ref()?.as_ref().ok()
    }

    /// Returns the node's store counters. Tenants do not receive them.
    pub fn store(&self) -> Option<&v1::StoreStatus> {
        self.status()?.store.as_ref()
    }

    /// Returns the number of blocks that were read from the node.
    pub fn hits(&self) -> Option<u64> {
        self.store().map(|store| store.gets_host + store.gets_nvme)
    }

    /// Whether the cluster lists the node as serving although it does not respond. That lasts some seconds after a failure,
    /// and indefinitely without a leader.
    pub fn is_unreachable(&self) -> bool {
        let is_listed_as_serving = matches!(self.node.state(), v1::NodeState::Up | v1::NodeState::Draining);
        is_listed_as_serving && matches!(self.response, Some(Err(_)))
    }

    /// Returns the node's state name.
    pub fn state(&self) -> &'static str {
        if self.is_unreachable() { "unreachable" } else { state_name(&self.node) }
    }
}

impl Serialize for NodeStatus {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut node = node_json(&self.node);
        node["state"] = self.state().into();
        let fields = match &self.response {
            None => json!({ "node": node }),
            Some(Err(error)) => json!({ "node": node, "error": error }),
            Some(Ok(status)) if status.store.is_none() => json!({ "node": node, "version": status.version }),
            Some(Ok(status)) => json!({
                "node": node,
                "version": status.version,
                "uptime_ms": status.uptime_ms,
                "hits": self.hits(),
                "store": status.store.map(store_json),
                "groups": status.groups.iter().map(group_json).collect::<Vec<_>>(),
                "drive_faults": status.drive_faults,
                "is_router": status.is_router,
            }),
        };
        fields.serialize(serializer)
    }
}

impl StoreTotals {
    pub(super) fn of(nodes: &[NodeStatus]) -> Self {
        let mut totals = Self::default();
        for store in nodes.iter().filter_map(NodeStatus::store) {
            totals.host.add(store.host_capacity_bytes, store.host_used_bytes, store.host_blocks);
            totals.nvme.add(store.nvme_capacity_bytes, store.nvme_used_bytes, store.nvme_blocks);
            totals.misses += store.gets_missed;
            totals.puts += store.puts;
        }
        totals.hits = nodes.iter().filter_map(NodeStatus::hits).sum();
        totals
    }
}

impl TierTotals {
    fn add(&mut self, capacity_bytes: u64, used_bytes: u64, blocks: u64) {
        self.capacity_bytes = self.capacity_bytes.saturating_add(capacity_bytes);
        self.used_bytes += used_bytes;
        self.blocks += blocks;
    }
}

/// Names the tier that determines the cluster's capacity: each node's last tier. Enlarging a faster tier makes hits faster,
/// but not more frequent.
pub fn capacity_tier<'a>(nodes: impl IntoIterator<Item = &'a v1::Node>) -> &'static str {
    let members = nodes.into_iter().filter(|node| node.is_expected());
    let (with_disk, without_disk): (Vec<_>, Vec<_>) = members.partition(|node| node.nvme_capacity_bytes > 0);
    if with_disk.is_empty() {
        "memory"
    } else if without_disk.is_empty() {
        "disk space"
    } else {
        "disk space (or memory, on nodes without disks)"
    }
}

/// Returns the name of a node's role.
pub fn role_name(node: &v1::Node) -> &'static str {
    if node.voter {
        "voter"
    } else if node.directory {
        "directory"
    } else if node.is_cold {
        "cold"
    } else {
        "storage"
    }
}

/// Returns the name of the state in which the cluster lists a node.
pub fn state_name(node: &v1::Node) -> &'static str {
    match node.state() {
        v1::NodeState::Up => "up",
        v1::NodeState::Down if node.is_replaced => "replaced",
        v1::NodeState::Down if node.is_stopped => "stopped",
        v1::NodeState::Down => "down",
        v1::NodeState::Draining => "draining",
        v1::NodeState::Removed => "removed",
        v1::NodeState::Unspecified => "unknown",
    }
}

/// Returns a node record as JSON.
pub fn node_json(node: &v1::Node) -> serde_json::Value {
    json!({
        "node_id": node.node_id,
        "name": node.name,
        "state": state_name(node),
        "role": role_name(node),
        "voter": node.voter,
        "storage_only": node.storage_only,
        "cold": node.is_cold,
        "zone": node.zone,
        "command_version": node.command_version,
        "incarnation": node.incarnation,
        "control_address": node.control_address,
        "data_address": node.data_address,
        "host_capacity_bytes": node.host_capacity_bytes,
        "nvme_capacity_bytes": node.nvme_capacity_bytes,
    })
}

fn group_json(group: &v1::GroupStatus) -> serde_json::Value {
    json!({
        "group_id": group.group_id,
        "leader": group.leader,
        "term": group.term,
        "last_log_index": group.last_log_index,
        "applied_index": group.applied_index,
        "voters": group.voters,
        "learners": group.learners,
        "blocks": group.blocks,
        "stopped": group.stopped,
        "memory_bytes": group.memory_bytes,
        "is_full": group.is_full,
    })
}

fn store_json(store: v1::StoreStatus) -> serde_json::Value {
    json!({
        "host_capacity_bytes": store.host_capacity_bytes,
        "host_used_bytes": store.host_used_bytes,
        "host_blocks": store.host_blocks,
        "nvme_capacity_bytes": store.nvme_capacity_bytes,
        "nvme_used_bytes": store.nvme_used_bytes,
        "nvme_blocks": store.nvme_blocks,
        "gets_host": store.gets_host,
        "gets_nvme": store.gets_nvme,
        "gets_missed": store.gets_missed,
        "puts": store.puts,
        "put_bytes": store.put_bytes,
        "evicted_host": store.evicted_host,
        "evicted_nvme": store.evicted_nvme,
        "corrupt_blocks": store.corrupt_blocks,
        "io_errors": store.io_errors,
        "pending_writes": store.pending_writes,
        "failed_extents": store.failed_extents,
        "nvme_written_bytes": store.nvme_written_bytes,
        "drive_writes_per_day": store.drive_writes_per_day,
        "write_budget_bytes": store.write_budget_bytes,
        "deferred_blocks": store.deferred_blocks,
        "unwritten_blocks": store.unwritten_blocks,
    })
}
