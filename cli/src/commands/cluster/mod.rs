//! `status`, `nodes`, `directory` and `purge`.

mod directory;
pub(super) mod purge;
pub(super) mod recover;
mod status;
pub(super) mod unerased;
pub(super) mod usage;

use hearth_client::Client;
use hearth_proto::{ClusterId, v1};
use serde_json::json;

pub(crate) use self::directory::directory;
pub(crate) use self::status::status;
use crate::args::OutputFormat;
use crate::exit::ExitStatus;
use crate::output;

fn role_name(node: &v1::Node) -> &'static str {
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

fn state_name(node: &v1::Node) -> &'static str {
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

/// Formats the id of a cluster, or returns "?" if the bytes are no valid id.
fn format_cluster_id(bytes: &[u8]) -> String {
    match ClusterId::try_from(bytes) {
        Ok(id) => id.to_string(),
        Err(_) => "?".into(),
    }
}

/// Lists the nodes as the cluster's control group knows them.
pub(crate) async fn nodes(client: &Client, format: OutputFormat) -> anyhow::Result<ExitStatus> {
    let listed = client.admin().nodes().await?;
    let cluster_id = format_cluster_id(&listed.cluster_id);

    if format == OutputFormat::Json {
        let nodes: Vec<_> = listed.nodes.iter().map(node_json).collect();
        output::print_json(&json!({
            "cluster_id": cluster_id,
            "cluster_name": listed.cluster_name,
            "applied_index": listed.applied_index,
            "nodes": nodes,
        }))?;
    } else {
        output::print_line(format_args!("cluster {cluster_id} ({})", listed.cluster_name));
        print_nodes(&listed.nodes);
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
    output::print_table(&header, nodes.iter().map(node_cells));
}

fn node_cells(node: &v1::Node) -> Vec<String> {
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
}

pub(super) fn node_json(node: &v1::Node) -> serde_json::Value {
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
