//! `status` and `nodes`.

use futures::future::join_all;
use hearth_client::Client;
use hearth_proto::{ClusterId, v1};
use serde_json::json;

use crate::args::OutputFormat;
use crate::exit::ExitStatus;
use crate::output;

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
        let header = [
            "NODE",
            "NAME",
            "STATE",
            "VOTER",
            "ZONE",
            "INCARNATION",
            "CONTROL ADDRESS",
            "DATA ADDRESS",
            "HOST",
            "NVME",
        ];
        output::print_table(
            &header,
            answer.nodes.iter().map(|node| {
                vec![
                    node.node_id.to_string(),
                    node.name.clone(),
                    state_name(node).into(),
                    if node.voter { "yes" } else { "no" }.into(),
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
    Ok(ExitStatus::Done)
}

fn node_json(node: &v1::Node) -> serde_json::Value {
    json!({
        "node_id": node.node_id,
        "name": node.name,
        "state": state_name(node),
        "voter": node.voter,
        "zone": node.zone,
        "command_version": node.command_version,
        "incarnation": node.incarnation,
        "control_address": node.control_address,
        "data_address": node.data_address,
        "host_capacity_bytes": node.host_capacity_bytes,
        "nvme_capacity_bytes": node.nvme_capacity_bytes,
    })
}

/// Shows the cache usage and the Raft state of every node. A node that does not answer is shown as such, and
/// makes the command exit with "failed".
pub(crate) async fn status(client: &Client, format: OutputFormat) -> anyhow::Result<ExitStatus> {
    let listed = client.nodes().await?;
    let answers = join_all(listed.nodes.iter().map(|node| client.status(&node.control_address))).await;
    let has_failures = listed
        .nodes
        .iter()
        .zip(&answers)
        .any(|(node, answer)| answer.is_err() && node.state() != v1::NodeState::Removed);
    if format == OutputFormat::Json {
        let nodes: Vec<_> = listed
            .nodes
            .iter()
            .zip(&answers)
            .map(|(node, answer)| match answer {
                Ok(status) => {
                    json!({ "node": node_json(node), "version": status.version, "uptime_ms": status.uptime_ms,
                            "store": status.store.map(store_json), "groups": groups_json(status) })
                }
                Err(error) => json!({ "node": node_json(node), "error": error.to_string() }),
            })
            .collect();
        output::print_json(&json!({ "cluster_id": format_cluster_id(&listed.cluster_id), "nodes": nodes }))?;
    } else {
        status_tables(&listed, &answers);
    }
    Ok(if has_failures { ExitStatus::Failed } else { ExitStatus::Done })
}

fn status_tables(
    listed: &v1::ListNodesResponse,
    answers: &[Result<v1::ReadStatusResponse, hearth_client::StatusError>],
) {
    output::print_line(format_args!("cluster {}", format_cluster_id(&listed.cluster_id)));
    let header = [
        "NODE",
        "STATE",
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
                return vec![name, state_name(node).into(), "no answer".into()];
            };
            let s = status.store.unwrap_or_default();
            vec![
                name,
                state_name(node).into(),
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
    let header = ["GROUP", "REPORTED BY", "LEADER", "TERM", "APPLIED", "VOTERS", "LEARNERS", "BLOCKS"];
    output::print_table(
        &header,
        listed.nodes.iter().zip(answers).flat_map(|(node, answer)| {
            answer.iter().flat_map(|status| &status.groups).map(|group| {
                vec![
                    group.group_id.to_string(),
                    node.node_id.to_string(),
                    format_leader(group),
                    group.term.to_string(),
                    group.applied_index.to_string(),
                    format!("{:?}", group.voters),
                    format!("{:?}", group.learners),
                    if group.group_id == 0 { String::new() } else { group.blocks.to_string() },
                ]
            })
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
        let groups = answer.iter().flat_map(|status| &status.groups);
        for group in groups.filter(|group| !group.stopped.is_empty()) {
            output::print_line(format_args!(
                "node {}: group {} {}",
                node.node_id, group.group_id, group.stopped
            ));
        }
    }
}

fn format_leader(group: &v1::GroupStatus) -> String {
    match group.leader {
        _ if !group.stopped.is_empty() => "stopped here".into(),
        0 => "none".into(),
        leader => leader.to_string(),
    }
}

fn groups_json(status: &v1::ReadStatusResponse) -> Vec<serde_json::Value> {
    let group = |g: &v1::GroupStatus| {
        json!({
            "group_id": g.group_id, "leader": g.leader, "term": g.term, "last_log_index": g.last_log_index,
            "applied_index": g.applied_index, "voters": g.voters, "learners": g.learners, "blocks": g.blocks,
            "stopped": g.stopped,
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
