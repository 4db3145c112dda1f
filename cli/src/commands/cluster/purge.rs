//! `purge`, and the progress of the purge that `namespace delete` starts.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::Context;
use bytes::Bytes;
use futures::future::join_all;
use hearth_client::Client;
use hearth_proto::{LayoutId, v1};
use serde::Serialize;
use serde_json::json;

use crate::args::{OutputFormat, PurgeArgs, PurgeWaitArgs};
use crate::exit::{BadRequest, ExitStatus};
use crate::output;

/// Interval at which the progress of a purge is polled. The command ends up to this time after the purge.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of pending nodes that are asked for their progress.
const DESCRIBED_NODES_MAX: usize = 16;

/// The purges that a report is about.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReportedPurges {
    /// Those that this command has started.
    New,
    /// Those of earlier commands, for `--status`.
    Earlier,
}

/// A node that has not finished a purge.
#[derive(Serialize)]
struct PendingNode {
    name: String,
    /// Empty if the node was not asked.
    progress: String,
}

/// Runs `hearth purge`: makes all nodes erase the blocks of a model or a layout, and waits for the running nodes. With
/// `--status`, only shows the state of earlier purges.
pub(crate) async fn purge(
    client: &Client,
    format: OutputFormat,
    args: PurgeArgs,
) -> anyhow::Result<ExitStatus> {
    let tags;
    let subject;
    if let Some(model) = args.model {
        tags = tags_of_served_model(client, &args.namespace, &model).await?;
        subject = format!("model {model}");
    } else if let Some(model) = args.layout_model {
        tags = vec![Bytes::copy_from_slice(&LayoutId::model_tag(&model))];
        subject = format!("model {model}");
    } else if let Some(layout) = args.layout {
        tags = vec![Bytes::copy_from_slice(layout.tag())];
        subject = format!("layout {layout}");
    } else {
        // clap requires one of the flags above, or `--status`.
        return show_earlier_purges(client, format).await;
    }

    for tag in &tags {
        client
            .admin()
            .start_purge(v1::StartPurgeRequest { tag: tag.clone(), subject: subject.clone() })
            .await?;
    }
    follow(client, format, &tags, &args.wait).await
}

/// Prints the state of the purges that were started earlier. The exit status is "failed" while a node that was not
/// replaced has yet to finish one.
async fn show_earlier_purges(client: &Client, format: OutputFormat) -> anyhow::Result<ExitStatus> {
    let state = client.admin().purges().await?;
    print_state(client, format, &state, ReportedPurges::Earlier).await?;
    Ok(if is_finished(&state) { ExitStatus::Done } else { ExitStatus::Failed })
}

/// Returns the tags that select the blocks of the model `name` for a purge, or fails if there are none. A tag is the part
/// of a block key that identifies its model or layout.
///
/// Only the layouts that engines of this `namespace` have registered count, because another tenant could register any tag
/// under the same name.
async fn tags_of_served_model(client: &Client, namespace: &str, name: &str) -> anyhow::Result<Vec<Bytes>> {
    let mut models = client.engines().served_models().await?;
    models.retain(|model| model.namespace == namespace && !model.purge_tags.is_empty());

    let models_with_name = models.iter().filter(|model| model.name == name);
    let tags: BTreeSet<&Bytes> = models_with_name.flat_map(|model| &model.purge_tags).collect();
    if tags.is_empty() {
        let served_names: BTreeSet<&str> = models.iter().map(|model| model.name.as_str()).collect();
        let problem = format!(
            "no engine of the namespace {namespace:?} has registered the model {name:?}, so nothing was erased; the served \
             names are {:?}. For a tenant's model, use --namespace, and for blocks that no engine has stored, --layout-model",
            Vec::from_iter(served_names)
        );
        return Err(BadRequest(problem).into());
    }
    Ok(tags.into_iter().cloned().collect())
}

/// Waits for the purges that were started for these `tags`, and prints their result. Nodes that are down are not awaited.
///
/// The exit status is "failed" if a running node has not finished in time. A finished purge of a model or layout that has
/// found no blocks is an error, because the name is probably wrong.
pub(crate) async fn follow(
    client: &Client,
    format: OutputFormat,
    tags: &[Bytes],
    wait: &PurgeWaitArgs,
) -> anyhow::Result<ExitStatus> {
    let state = wait_for_running_nodes(client, tags, wait).await?;
    print_state(client, format, &state, ReportedPurges::New).await?;
    if first_running_pending_node(&state).is_some() {
        return Ok(ExitStatus::Failed);
    }

    // The purge of a deleted namespace has an empty tag. That namespace existed, so its name was right.
    let has_found_nothing = is_finished(&state) && state.purges.iter().all(|purge| purge.blocks == 0);
    if has_found_nothing
        && let Some(purge) = state.purges.first()
        && !purge.tag.is_empty()
    {
        let problem = format!("no node had blocks of the {}; check the name", purge.subject);
        return Err(BadRequest(problem).into());
    }
    Ok(ExitStatus::Done)
}

/// Polls the purges of these `tags` until every running node has finished them, or until the time limit in `wait`. Prints
/// the progress to standard error meanwhile. Returns the last state of these purges, also at the time limit.
async fn wait_for_running_nodes(
    client: &Client,
    tags: &[Bytes],
    wait: &PurgeWaitArgs,
) -> anyhow::Result<v1::ListPurgesResponse> {
    let started = Instant::now();
    let mut last_line = String::new();
    loop {
        let mut state = client
            .admin()
            .purges()
            .await
            .context("the purge continues; follow it with `hearth purge --status`")?;
        state.purges.retain(|purge| tags.contains(&purge.tag));
        let Some(node) = first_running_pending_node(&state) else { return Ok(state) };
        if started.elapsed().as_secs() >= wait.timeout_seconds {
            return Ok(state);
        }

        let progress = progress_of(client, node).await;
        let line = format!("pending nodes: {}; {}: {progress}", state.pending_nodes.len(), node.name);
        if line != last_line {
            eprintln!("{line}");
            last_line = line;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the first node that has not finished its purges and is not down.
fn first_running_pending_node(state: &v1::ListPurgesResponse) -> Option<&v1::Node> {
    state.pending_nodes.iter().find(|node| node.state() != v1::NodeState::Down)
}

/// Whether no node is pending, apart from replaced nodes, which have usually lost their disks.
fn is_finished(state: &v1::ListPurgesResponse) -> bool {
    state.pending_nodes.iter().all(|node| node.is_replaced)
}

/// Describes how far a pending node is with its purges. Only a running node is asked.
async fn progress_of(client: &Client, node: &v1::Node) -> String {
    if node.is_replaced {
        return "replaced; it erases the blocks if it returns".into();
    }
    if node.state() == v1::NodeState::Down {
        return "down; it erases the blocks when it returns".into();
    }
    match client.admin().node_status(node).await {
        Ok(status) if status.purge_progress.is_empty() => "starting".into(),
        Ok(status) => status.purge_progress,
        Err(error) => error.to_string(),
    }
}

/// Returns all pending nodes, and asks the first [`DESCRIBED_NODES_MAX`] of them for their progress.
async fn describe_pending_nodes(client: &Client, nodes: &[v1::Node]) -> Vec<PendingNode> {
    let calls = nodes.iter().take(DESCRIBED_NODES_MAX).map(|node| progress_of(client, node));
    let progress_texts = join_all(calls).await;

    let mut pending_nodes = Vec::new();
    for (index, node) in nodes.iter().enumerate() {
        let progress = progress_texts.get(index).cloned().unwrap_or_default();
        pending_nodes.push(PendingNode { name: node.name.clone(), progress });
    }
    pending_nodes
}

/// Prints the erased blocks of each purge, and the progress of the pending nodes.
async fn print_state(
    client: &Client,
    format: OutputFormat,
    state: &v1::ListPurgesResponse,
    reported: ReportedPurges,
) -> anyhow::Result<()> {
    let pending_nodes = describe_pending_nodes(client, &state.pending_nodes).await;

    if format == OutputFormat::Json {
        let changed = reported == ReportedPurges::New;
        let purges: Vec<_> = state.purges.iter().map(purge_json).collect();
        let document = json!({ "changed": changed, "purges": purges, "pending_nodes": pending_nodes });
        return output::print_json(&document);
    }

    let purge_rows = state.purges.iter().map(|purge| vec![purge.subject.clone(), purge.blocks.to_string()]);
    output::print_table(&["PURGE", "ERASED BLOCKS"], purge_rows);
    if pending_nodes.is_empty() {
        output::print_line("no node is pending");
    } else {
        let node_rows = pending_nodes.into_iter().map(|node| vec![node.name, node.progress]);
        output::print_table(&["PENDING NODE", "PROGRESS"], node_rows);
        output::print_line("follow these nodes with `hearth purge --status`");
    }
    Ok(())
}

fn purge_json(purge: &v1::Purge) -> serde_json::Value {
    // The id of a purge is the replicated time of its start.
    json!({ "subject": purge.subject, "started_at_ms": purge.id, "blocks": purge.blocks })
}
