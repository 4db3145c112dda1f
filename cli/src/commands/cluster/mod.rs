//! `status`, `nodes`, `directory` and `purge`.

mod directory;
pub(super) mod purge;
pub(super) mod recover;
mod status;
pub(super) mod unerased;
pub(super) mod usage;

use hearth_client::Client;
use hearth_proto::{ClusterId, v1};
use hearth_server::status::{node_json, role_name, state_name};
use hearth_text::size;
use serde_json::json;

pub(crate) use self::directory::directory;
pub(crate) use self::status::status;
use crate::args::OutputFormat;
use crate::exit::ExitStatus;
use crate::output;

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
        size::format(node.host_capacity_bytes),
        size::format(node.nvme_capacity_bytes),
    ]
}
