//! `purge`, and the progress of the purge that `namespace delete` starts.

use std::time::{Duration, Instant};

use anyhow::Context;
use bytes::Bytes;
use futures::future::join_all;
use hearth_client::Client;
use hearth_proto::limits::NODE_TEXT_BYTES_MAX;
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

/// An engine whose own caches may still have revoked blocks.
#[derive(Serialize)]
struct EngineToEmpty {
    name: String,
    model: String,
    namespace: String,
}

/// Runs `hearth purge`: makes all nodes erase the blocks of a model or a layout, and waits for the running nodes. With
/// `--status`, only shows the state of earlier purges.
pub(crate) async fn purge(
    client: &Client,
    format: OutputFormat,
    args: PurgeArgs,
) -> anyhow::Result<ExitStatus> {
    let mut request = v1::StartPurgeRequest::default();
    if args.model.is_some() || args.all_models {
        request.subject = subject_of(&args.namespace, args.model.as_deref());
        request.namespace = args.namespace;
        request.model = args.model.unwrap_or_default();
        request.is_for_all_models = args.all_models;
    } else if let Some(model) = args.layout_model {
        request.tag = Bytes::copy_from_slice(&LayoutId::model_tag(&model));
        request.subject = format!("layouts of {model}");
    } else if let Some(layout) = args.layout {
        request.tag = Bytes::copy_from_slice(layout.tag());
        request.subject = format!("layout {layout}");
    } else {
        // clap requires one of the flags above, or `--status`.
        return show_earlier_purges(client, format).await;
    }
    while request.subject.len() > NODE_TEXT_BYTES_MAX {
        request.subject.pop();
    }

    client.admin().start_purge(request.clone()).await?;
    follow(client, format, |purge| purge.subject == request.subject, &args.wait).await
}

/// Describes a served model of a namespace, or all its models.
fn subject_of(namespace: &str, model: Option<&str>) -> String {
    let models = model.map_or("all models".to_owned(), |name| format!("model {name}"));
    if namespace == "default" { models } else { format!("{models} in namespace {namespace}") }
}

/// Prints the state of the purges that were started earlier. The exit status is "failed" while a node that was not
/// replaced has yet to finish one.
async fn show_earlier_purges(client: &Client, format: OutputFormat) -> anyhow::Result<ExitStatus> {
    let state = client.admin().purges().await?;
    print_state(client, format, &state, ReportedPurges::Earlier).await?;
    Ok(if is_finished(&state) { ExitStatus::Done } else { ExitStatus::Failed })
}

/// Waits for the purges that `is_followed` selects, and prints their result. Nodes that are down are not awaited.
///
/// The exit status is "failed" if a running node has not finished in time. A finished purge of a tag that has
/// found no blocks is an error, because the name is probably wrong.
pub(crate) async fn follow(
    client: &Client,
    format: OutputFormat,
    is_followed: impl Fn(&v1::Purge) -> bool,
    wait: &PurgeWaitArgs,
) -> anyhow::Result<ExitStatus> {
    let state = wait_for_running_nodes(client, is_followed, wait).await?;
    print_state(client, format, &state, ReportedPurges::New).await?;
    if first_running_pending_node(&state).is_some() {
        return Ok(ExitStatus::Failed);
    }

    // Other purges have an empty tag. The cluster has checked the name of their namespace or served model.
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

/// Polls the followed purges until every running node has finished them, or until the time limit in `wait`. Prints
/// the progress to standard error meanwhile. Returns the last state of these purges, also at the time limit.
async fn wait_for_running_nodes(
    client: &Client,
    is_followed: impl Fn(&v1::Purge) -> bool,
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
        state.purges.retain(&is_followed);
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

/// Prints the erased blocks of each purge, the progress of the pending nodes, and the engines that must be emptied.
async fn print_state(
    client: &Client,
    format: OutputFormat,
    state: &v1::ListPurgesResponse,
    reported: ReportedPurges,
) -> anyhow::Result<()> {
    let pending_nodes = describe_pending_nodes(client, &state.pending_nodes).await;
    let engines = find_engines_to_empty(client, state).await;

    if format == OutputFormat::Json {
        let changed = reported == ReportedPurges::New;
        let purges: Vec<_> = state.purges.iter().map(purge_json).collect();
        let document = json!({ "changed": changed, "purges": purges, "pending_nodes": pending_nodes, "engines_to_empty": engines });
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
    print_engines(engines);
    Ok(())
}

/// Returns the engines that must be emptied; `None` if the router does not answer, which a purge does not need.
async fn find_engines_to_empty(
    client: &Client,
    state: &v1::ListPurgesResponse,
) -> Option<Vec<EngineToEmpty>> {
    let mut engines = Vec::new();
    if state.purges.iter().any(|purge| purge.model.is_some()) {
        // Engines with other served names may have the purged weights too.
        for model in client.engines().served_models().await.ok()? {
            for name in model.engines_to_empty {
                engines.push(EngineToEmpty {
                    name,
                    model: model.name.clone(),
                    namespace: model.namespace.clone(),
                });
            }
        }
    }
    Some(engines)
}

fn print_engines(engines: Option<Vec<EngineToEmpty>>) {
    let Some(engines) = engines else {
        output::print_line(
            "the router does not answer; `hearth purge --status` later lists the engines to empty",
        );
        return;
    };
    if !engines.is_empty() {
        let rows = engines.into_iter().map(|engine| vec![engine.name, engine.model, engine.namespace]);
        output::print_table(&["ENGINE TO EMPTY", "MODEL", "NAMESPACE"], rows);
        output::print_line(
            "these engines may still answer from their own caches; empty or restart them, one at a time (see \"Answers are \
             wrong\" in Troubleshooting)",
        );
    }
}

fn purge_json(purge: &v1::Purge) -> serde_json::Value {
    // The id of a purge is the replicated time of its start.
    json!({ "subject": purge.subject, "started_at_ms": purge.id, "blocks": purge.blocks })
}
