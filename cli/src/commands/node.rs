//! `node drain`, `node undrain`, `node progress`, `node remove` and `upgrade finalize`.

use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use hearth_client::Client;
use hearth_proto::v1;
use serde_json::json;

use crate::args::{NodeCommand, OutputFormat, UpgradeCommand};
use crate::exit::{BadRequest, ExitStatus};
use crate::output;

/// Interval at which the progress of a drain is polled.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long the progress may be unavailable before waiting fails.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(30);

/// Drains or removes a node, cancels a drain, or shows the progress of drains.
pub(crate) async fn node(
    client: &Client,
    format: OutputFormat,
    command: NodeCommand,
) -> anyhow::Result<ExitStatus> {
    let (name, done, unchanged) = match &command {
        NodeCommand::Drain { node, .. } => (node, "is being drained", "was being drained already"),
        NodeCommand::Undrain { node } => (node, "is no longer being drained", "was not being drained"),
        NodeCommand::Remove { node, .. } => (node, "is removed", "was removed already"),
        NodeCommand::Progress => return progress(client, format).await,
    };
    let node_id = find_node_id(client, name).await?;
    let (changed, wait) = match command {
        NodeCommand::Drain { wait, .. } => (client.drain_node(node_id).await?, wait),
        NodeCommand::Undrain { .. } => (client.undrain_node(node_id).await?, false),
        NodeCommand::Remove { force, .. } => (client.remove_node(node_id, force).await?, false),
        NodeCommand::Progress => return Ok(ExitStatus::Done),
    };
    if format == OutputFormat::Table || !wait {
        print_change(format, node_id, changed, if changed { done } else { unchanged })?;
    }
    if wait {
        wait_until_drained(client, format, node_id).await?;
        print_change(format, node_id, changed, "is drained; other nodes have all of its blocks")?;
    }
    Ok(ExitStatus::Done)
}

fn print_change(format: OutputFormat, node_id: u64, changed: bool, text: &str) -> anyhow::Result<()> {
    if format == OutputFormat::Json {
        return output::print_json(&json!({ "node_id": node_id, "changed": changed }));
    }
    output::print_line(format_args!("node {node_id} {text}"));
    Ok(())
}

/// Waits until a node is drained, without a time limit. Fails if the drain is cancelled.
async fn wait_until_drained(client: &Client, format: OutputFormat, node_id: u64) -> anyhow::Result<()> {
    let started = Instant::now();
    let (mut was_listed, mut failing_since) = (false, None);
    loop {
        match client.progress().await {
            Ok(answer) => {
                failing_since = None;
                let of_node = |drain: &&v1::DrainProgress| {
                    drain.node.as_ref().is_some_and(|node| node.node_id == node_id)
                };
                match answer.drains.iter().find(of_node) {
                    Some(drain) if drain.remaining_blocks == 0 && !drain.unconfirmed => return Ok(()),
                    Some(drain) => {
                        was_listed = true;
                        if format == OutputFormat::Table {
                            output::print_line(format_args!("node {node_id}: {}", describe_remaining(drain)));
                        }
                    }
                    // The node that answers may learn of the drain a little later.
                    None if !was_listed && started.elapsed() < PROGRESS_TIMEOUT => {}
                    None => bail!("the drain of node {node_id} was cancelled"),
                }
            }
            // The cluster may be without a leader for a moment, while the drain continues.
            Err(error) => {
                let since = *failing_since.get_or_insert_with(Instant::now);
                if since.elapsed() > PROGRESS_TIMEOUT {
                    return Err(error.into());
                }
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Shows the remaining blocks of draining nodes, and the missing replicas.
async fn progress(client: &Client, format: OutputFormat) -> anyhow::Result<ExitStatus> {
    let answer = client.progress().await?;
    if format == OutputFormat::Json {
        let drain = |drain: &v1::DrainProgress| {
            json!({
                "node_id": drain.node.as_ref().map(|node| node.node_id),
                "remaining_blocks": drain.remaining_blocks,
                "remaining_bytes": drain.remaining_bytes,
                "confirmed": !drain.unconfirmed,
                "eta_seconds": Some(drain.eta_seconds).filter(|eta| *eta > 0 || drain.remaining_blocks == 0),
            })
        };
        output::print_json(&json!({
            "drains": answer.drains.iter().map(drain).collect::<Vec<_>>(),
            "missing_blocks": answer.missing_blocks,
            "missing_bytes": answer.missing_bytes,
        }))?;
        return Ok(ExitStatus::Done);
    }
    if answer.drains.is_empty() {
        output::print_line("no node is being drained");
    }
    for drain in &answer.drains {
        let node = drain.node.clone().unwrap_or_default();
        output::print_line(format_args!(
            "node {} {}: {}",
            node.node_id,
            node.name,
            describe_remaining(drain)
        ));
    }
    let (blocks, size) = (answer.missing_blocks, output::format_bytes(answer.missing_bytes));
    output::print_line(format_args!("replicas missing: {blocks} blocks, {size}"));
    Ok(ExitStatus::Done)
}

fn describe_remaining(drain: &v1::DrainProgress) -> String {
    if drain.unconfirmed {
        return "other nodes have all known blocks; waiting for the node to confirm this".into();
    }
    let left = match (drain.remaining_blocks, drain.eta_seconds) {
        (0, _) => return "drained; other nodes have all of its blocks".into(),
        (_, 0) => {
            "remaining time unknown (if that lasts, `hearth doctor` reports full nodes or a full directory)"
                .into()
        }
        (_, eta) => format!("about {eta} s"),
    };
    format!(
        "{} blocks, {} to move, {left}",
        drain.remaining_blocks,
        output::format_bytes(drain.remaining_bytes)
    )
}

/// Allows the newest command version that every node supports in the Raft logs.
pub(crate) async fn upgrade(
    client: &Client,
    format: OutputFormat,
    command: UpgradeCommand,
) -> anyhow::Result<ExitStatus> {
    let UpgradeCommand::Finalize { version } = command;
    let v1::FinalizeVersionResponse { version, changed } = client.finalize_version(version).await?;
    if format == OutputFormat::Json {
        output::print_json(&json!({ "version": version, "changed": changed }))?;
    } else {
        let was = if changed { "is" } else { "was already" };
        output::print_line(format_args!("the cluster {was} at version {version}"));
    }
    Ok(ExitStatus::Done)
}

/// Returns the id of the node with this id or name.
async fn find_node_id(client: &Client, name: &str) -> anyhow::Result<u64> {
    if let Ok(id) = name.parse() {
        return Ok(id);
    }
    let mut nodes = client.nodes().await?.nodes;
    // The name of a removed node may be used again.
    nodes.retain(|node| node.name == name && node.state() != v1::NodeState::Removed);
    if nodes.iter().any(|node| !node.is_replaced) {
        nodes.retain(|node| !node.is_replaced);
    }
    let ids: Vec<u64> = nodes.iter().map(|node| node.node_id).collect();
    match ids[..] {
        [id] => Ok(id),
        [] => Err(BadRequest(format!("no node is called {name:?}; see `hearth nodes`")))
            .context("cannot find the node"),
        _ => Err(BadRequest(format!("several nodes are called {name:?}: {ids:?}; use the id")).into()),
    }
}
