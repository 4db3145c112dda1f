//! `status`, `nodes`, `directory` and `purge`.

mod directory;
pub(super) mod purge;

use std::collections::BTreeMap;

use futures::future::join_all;
use hearth_client::Client;
use hearth_pool::PoolSummary;
use hearth_proto::{ClusterId, v1};
use serde_json::json;
use tokio::sync::Semaphore;

pub(crate) use self::directory::directory;
use crate::args::OutputFormat;
use crate::exit::ExitStatus;
use crate::output;

/// Maximum number of nodes that `status` asks concurrently. Each takes a connection, and a shell often allows 1,024 files.
const NODES_IN_FLIGHT_MAX: usize = 128;

fn role_name(node: &v1::Node) -> &'static str {
    match (node.voter, node.directory) {
        (true, _) => "voter",
        (false, true) => "directory",
        (false, false) => "storage",
    }
}

fn state_name(node: &v1::Node) -> &'static str {
    match node.state() {
        v1::NodeState::Up => "up",
        v1::NodeState::Down => "down",
        v1::NodeState::Draining => "draining",
        v1::NodeState::Removed => "removed",
        v1::NodeState::Unspecified => "unknown",
    }
}

fn format_cluster_id(bytes: &[u8]) -> String {
    ClusterId::try_from(bytes).map_or_else(|_| "?".into(), |id| id.to_string())
}

/// Lists the nodes as the cluster's control group knows them.
pub(crate) async fn nodes(client: &Client, format: OutputFormat) -> anyhow::Result<ExitStatus> {
    let answer = client.nodes().await?;
    if format == OutputFormat::Json {
        let nodes: Vec<_> = answer.nodes.iter().map(node_json).collect();
        output::print_json(&json!({
            "cluster_id": format_cluster_id(&answer.cluster_id),
            "applied_index": answer.applied_index,
            "nodes": nodes,
        }))?;
    } else {
        output::print_line(format_args!("cluster {}", format_cluster_id(&answer.cluster_id)));
        print_nodes(&answer.nodes);
    }
    Ok(ExitStatus::Done)
}

/// Prints one row for each node. The scripts of the Helm chart read the first three columns.
pub(super) fn print_nodes(nodes: &[v1::Node]) {
    let header = [
        "NODE",
        "NAME",
        "STATE",
        "ROLE",
        "ZONE",
        "INCARNATION",
        "CONTROL ADDRESS",
        "DATA ADDRESS",
        "HOST",
        "NVME",
    ];
    output::print_table(
        &header,
        nodes.iter().map(|node| {
            vec![
                node.node_id.to_string(),
                node.name.clone(),
                state_name(node).into(),
                role_name(node).into(),
                node.zone.clone(),
                node.incarnation.to_string(),
                node.control_address.clone(),
                node.data_address.clone(),
                output::format_bytes(node.host_capacity_bytes),
                output::format_bytes(node.nvme_capacity_bytes),
            ]
        }),
    );
}

pub(super) fn node_json(node: &v1::Node) -> serde_json::Value {
    json!({
        "node_id": node.node_id,
        "name": node.name,
        "state": state_name(node),
        "role": role_name(node),
        "voter": node.voter,
        "storage_only": node.storage_only,
        "zone": node.zone,
        "command_version": node.command_version,
        "incarnation": node.incarnation,
        "control_address": node.control_address,
        "data_address": node.data_address,
        "host_capacity_bytes": node.host_capacity_bytes,
        "nvme_capacity_bytes": node.nvme_capacity_bytes,
    })
}

/// Shows the figures of the whole cache, the usage of every node, and the Raft groups. A node that does not answer is shown as such, and
/// makes the command exit with "failed".
pub(crate) async fn status(client: &Client, format: OutputFormat) -> anyhow::Result<ExitStatus> {
    let listed = client.nodes().await?;
    let permits = Semaphore::new(NODES_IN_FLIGHT_MAX);
    let ask = async |node: &v1::Node| {
        let _permit = permits.acquire().await;
        client.status(&node.control_address).await
    };
    let answers = join_all(listed.nodes.iter().map(ask)).await;
    let has_failures = listed
        .nodes
        .iter()
        .zip(&answers)
        .any(|(node, answer)| answer.is_err() && node.state() != v1::NodeState::Removed);
    let cache = PoolSummary::of(answers.iter().flatten().filter_map(|status| status.pool.as_ref()));
    if format == OutputFormat::Json {
        let nodes: Vec<_> = listed
            .nodes
            .iter()
            .zip(&answers)
            .map(|(node, answer)| match answer {
                Ok(status) => {
                    json!({ "node": node_json(node), "version": status.version, "uptime_ms": status.uptime_ms,
                            "store": status.store.map(store_json), "groups": groups_json(status),
                            "drive_faults": status.drive_faults, "is_router": status.is_router })
                }
                Err(error) => json!({ "node": node_json(node), "error": error.to_string() }),
            })
            .collect();
        output::print_json(
            &json!({ "cluster_id": format_cluster_id(&listed.cluster_id), "cache": cache, "nodes": nodes }),
        )?;
    } else {
        // During a takeover, no node or two nodes may report this role.
        let mut routers = Vec::new();
        for (node, answer) in listed.nodes.iter().zip(&answers) {
            // A node that has replaced a removed one may answer at the address of both.
            let is_removed = node.state() == v1::NodeState::Removed;
            if !is_removed && answer.as_ref().is_ok_and(|status| status.is_router) {
                routers.push(node.name.as_str());
            }
        }
        print_cache(&listed, &cache, &routers);
        status_tables(&listed, &answers);
    }
    Ok(if has_failures { ExitStatus::Failed } else { ExitStatus::Done })
}

fn print_cache(listed: &v1::ListNodesResponse, cache: &PoolSummary, routers: &[&str]) {
    let members = listed.nodes.iter().filter(|node| node.state() != v1::NodeState::Removed).count();
    let percent = |share: f64| format!("{:.1}%", 100.0 * share);
    let used = percent(cache.used_bytes as f64 / cache.capacity_bytes.max(1) as f64);
    let hit_rate = cache.hit_rate.map(|rate| format!("{} of the blocks in recent lookups", percent(rate)));
    let age = cache.eviction_age_s.map(|seconds| format!("{} after the last use", format_duration(seconds)));
    let slow = listed.nodes.iter().filter(|node| cache.slow_node_ids.contains(&node.node_id));
    let slow = slow.map(|node| node.name.as_str()).collect::<Vec<_>>().join(", ");
    for (label, text) in [
        (
            "capacity",
            format!("{} on {} of {members} nodes", output::format_bytes(cache.capacity_bytes), cache.nodes),
        ),
        ("used", format!("{} ({used})", output::format_bytes(cache.used_bytes))),
        ("hit rate", hit_rate.unwrap_or_else(|| "no recent lookups".into())),
        ("eviction age", age.unwrap_or_else(|| "no recent evictions".into())),
        ("slow nodes", slow),
        ("router", if routers.is_empty() { "none answers".into() } else { routers.join(", ") }),
        ("cluster", format_cluster_id(&listed.cluster_id)),
    ] {
        if !text.is_empty() {
            output::print_line(format_args!("{label:<14}{text}"));
        }
    }
}

fn format_duration(seconds: f64) -> String {
    let units = [(86_400.0, "days"), (3_600.0, "h"), (60.0, "min")];
    let (size, unit) = units.into_iter().find(|(size, _)| seconds >= 2.0 * size).unwrap_or((1.0, "s"));
    format!("{:.0} {unit}", seconds / size)
}

fn status_tables(
    listed: &v1::ListNodesResponse,
    answers: &[Result<v1::ReadStatusResponse, hearth_client::StatusError>],
) {
    let header = [
        "NODE",
        "STATE",
        "ROLE",
        "UPTIME",
        "HOST USED",
        "HOST BLOCKS",
        "NVME USED",
        "NVME BLOCKS",
        "HITS",
        "MISSES",
        "PUTS",
    ];
    output::print_table(
        &header,
        listed.nodes.iter().zip(answers).map(|(node, answer)| {
            let name = format!("{} {}", node.node_id, node.name);
            let Ok(status) = answer else {
                return vec![name, state_name(node).into(), role_name(node).into(), "no answer".into()];
            };
            let s = status.store.unwrap_or_default();
            vec![
                name,
                state_name(node).into(),
                role_name(node).into(),
                format!("{} s", status.uptime_ms / 1_000),
                format!(
                    "{} of {}",
                    output::format_bytes(s.host_used_bytes),
                    output::format_bytes(s.host_capacity_bytes)
                ),
                s.host_blocks.to_string(),
                format!(
                    "{} of {}",
                    output::format_bytes(s.nvme_used_bytes),
                    output::format_bytes(s.nvme_capacity_bytes)
                ),
                s.nvme_blocks.to_string(),
                (s.gets_host + s.gets_nvme).to_string(),
                s.gets_missed.to_string(),
                s.puts.to_string(),
            ]
        }),
    );
    // Each group is shown as the directory node with its latest state knows it. Storage nodes have no log that could lag.
    let members = listed.nodes.iter().zip(answers).filter(|(node, _)| node.directory);
    let mut groups: BTreeMap<u32, Vec<&v1::GroupStatus>> = BTreeMap::new();
    for group in members.flat_map(|(_, answer)| answer).flat_map(|status| &status.groups) {
        groups.entry(group.group_id).or_default().push(group);
    }
    output::print_table(
        &["GROUP", "LEADER", "TERM", "APPLIED", "LARGEST LAG", "VOTERS", "LEARNERS", "BLOCKS", "MEMORY"],
        groups.values().filter_map(|views| {
            let group = views
                .iter()
                .max_by_key(|group| (group.stopped.is_empty(), group.term, group.applied_index))?;
            let lag =
                views.iter().map(|other| group.applied_index.saturating_sub(other.applied_index)).max()?;
            Some(vec![
                group.group_id.to_string(),
                format_leader(group),
                group.term.to_string(),
                group.applied_index.to_string(),
                lag.to_string(),
                format!("{:?}", group.voters),
                format!("{:?}", group.learners),
                if group.group_id == 0 { "-".into() } else { group.blocks.to_string() },
                format_memory(group, views.iter().any(|view| view.is_full)),
            ])
        }),
    );
    for (node, answer) in listed.nodes.iter().zip(answers) {
        let failed = answer.as_ref().ok().and_then(|status| status.store).map_or(0, |s| s.failed_extents);
        if failed > 0 {
            output::print_line(format_args!(
                "node {}: {failed} extents are out of service because of I/O errors; after fixing the cause, \
                 start the node once with --nvme-reuse-failed-extents",
                node.node_id
            ));
        }
        for fault in answer.iter().flat_map(|status| &status.drive_faults) {
            output::print_line(format_args!("node {}: {fault}", node.node_id));
        }
        let groups = answer.iter().flat_map(|status| &status.groups);
        for group in groups.filter(|group| !group.stopped.is_empty()) {
            output::print_line(format_args!(
                "node {}: group {} {}",
                node.node_id, group.group_id, group.stopped
            ));
        }
    }
}

fn format_memory(group: &v1::GroupStatus, is_full: bool) -> String {
    match output::format_bytes(group.memory_bytes) {
        _ if group.group_id == 0 => "-".into(),
        size if is_full => format!("{size} (full)"),
        size => size,
    }
}

fn format_leader(group: &v1::GroupStatus) -> String {
    match group.leader {
        _ if !group.stopped.is_empty() => "stopped".into(),
        0 => "none".into(),
        leader => leader.to_string(),
    }
}

fn groups_json(status: &v1::ReadStatusResponse) -> Vec<serde_json::Value> {
    let group = |g: &v1::GroupStatus| {
        json!({
            "group_id": g.group_id, "leader": g.leader, "term": g.term, "last_log_index": g.last_log_index,
            "applied_index": g.applied_index, "voters": g.voters, "learners": g.learners, "blocks": g.blocks,
            "stopped": g.stopped, "memory_bytes": g.memory_bytes, "is_full": g.is_full,
        })
    };
    status.groups.iter().map(group).collect()
}

fn store_json(s: v1::StoreStatus) -> serde_json::Value {
    json!({
        "host_capacity_bytes": s.host_capacity_bytes, "host_used_bytes": s.host_used_bytes,
        "host_blocks": s.host_blocks, "nvme_capacity_bytes": s.nvme_capacity_bytes,
        "nvme_used_bytes": s.nvme_used_bytes, "nvme_blocks": s.nvme_blocks, "gets_host": s.gets_host,
        "gets_nvme": s.gets_nvme, "gets_missed": s.gets_missed, "puts": s.puts, "put_bytes": s.put_bytes,
        "evicted_host": s.evicted_host, "evicted_nvme": s.evicted_nvme, "corrupt_blocks": s.corrupt_blocks,
        "io_errors": s.io_errors, "pending_writes": s.pending_writes, "failed_extents": s.failed_extents,
    })
}
