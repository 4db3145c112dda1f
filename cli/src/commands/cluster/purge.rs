//! `purge`, and the progress of the purge that `namespace delete` starts.

use std::time::{Duration, Instant};

use anyhow::Context;
use bytes::Bytes;
use futures::StreamExt;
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
/// Maximum number of pending nodes that are asked for their progress at a time.
const CONCURRENT_CALLS_MAX: usize = 64;
/// How long the command follows the erasure without `--wait-for-zeros`. A small erasure ends in this time, and a large one
/// has usually measured its cost.
const ERASURE_WAIT: Duration = Duration::from_secs(5);

/// The purges that a report is about.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReportedPurges {
    /// Those that this command has started.
    New,
    /// Those of earlier commands, for `--status`.
    Earlier,
}

/// A node that has not finished a purge.
#[derive(Default, Serialize)]
struct PendingNode {
    name: String,
    is_running: bool,
    is_replaced: bool,
    /// Whether the node has confirmed that it no longer serves the blocks.
    has_revoked: bool,
    removed_blocks: u64,
    /// The most zeros that the node still writes to its drives.
    left_bytes: u64,
    nvme_capacity_bytes: u64,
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
    let nodes = describe_pending_nodes(client, &state).await;
    print_state(client, format, &state, &nodes, ReportedPurges::Earlier).await?;
    Ok(if is_finished(&state) { ExitStatus::Done } else { ExitStatus::Failed })
}

/// Waits for the purges that `is_followed` selects, and prints their result. Nodes that are down are not awaited.
///
/// The exit status is "failed" if a running node has not revoked the blocks in time, or with `--wait-for-zeros` has not
/// overwritten them. A purge of a tag that has found no blocks is an error, because the name is probably wrong.
pub(crate) async fn follow(
    client: &Client,
    format: OutputFormat,
    is_followed: impl Fn(&v1::Purge) -> bool,
    wait: &PurgeWaitArgs,
) -> anyhow::Result<ExitStatus> {
    let (state, nodes) = wait_for_running_nodes(client, is_followed, wait).await?;
    print_state(client, format, &state, &nodes, ReportedPurges::New).await?;
    if nodes.iter().any(|node| is_awaited(node, wait)) {
        return Ok(ExitStatus::Failed);
    }

    // Other purges have an empty tag. The cluster has checked the name of their namespace or served model.
    let may_have_blocks =
        nodes.iter().any(|node| !node.is_replaced && (!node.has_revoked || node.removed_blocks > 0));
    let has_found_nothing = !may_have_blocks && state.purges.iter().all(|purge| purge.blocks == 0);
    if has_found_nothing
        && let Some(purge) = state.purges.first()
        && !purge.tag.is_empty()
    {
        let problem = format!("no node had blocks of the {}; check the name", purge.subject);
        return Err(BadRequest(problem).into());
    }
    Ok(ExitStatus::Done)
}

/// Polls the followed purges until no node is awaited, or until the time limit in `wait`. Prints the progress to standard
/// error meanwhile. Returns the last state of these purges and of their pending nodes, also at the time limit.
async fn wait_for_running_nodes(
    client: &Client,
    is_followed: impl Fn(&v1::Purge) -> bool,
    wait: &PurgeWaitArgs,
) -> anyhow::Result<(v1::ListPurgesResponse, Vec<PendingNode>)> {
    let started = Instant::now();
    let mut last_line = String::new();
    loop {
        let mut state = client
            .admin()
            .purges()
            .await
            .context("the purge continues; follow it with `hearth purge --status`")?;
        state.purges.retain(&is_followed);
        let nodes = describe_pending_nodes(client, &state).await;
        let Some(node) = nodes.iter().filter(|node| node.is_running).min_by_key(|node| node.has_revoked)
        else {
            return Ok((state, nodes));
        };
        let may_end = !is_awaited(node, wait) && started.elapsed() >= ERASURE_WAIT;
        if may_end || started.elapsed().as_secs() >= wait.timeout_seconds {
            return Ok((state, nodes));
        }

        let mut line = format!("{}; {}: {}", describe_revocation(&nodes), node.name, node.progress);
        if node.left_bytes > 0 {
            line = format!("{line}, at most {} left", output::format_bytes(node.left_bytes));
        }
        if line != last_line {
            eprintln!("{line}");
            last_line = line;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Whether the command has to wait for a node before it succeeds.
fn is_awaited(node: &PendingNode, wait: &PurgeWaitArgs) -> bool {
    node.is_running && (!node.has_revoked || wait.wait_for_zeros)
}

/// Whether no node is pending, apart from replaced nodes, which have usually lost their disks.
fn is_finished(state: &v1::ListPurgesResponse) -> bool {
    state.pending_nodes.iter().all(|node| node.is_replaced)
}

/// Describes how far a pending node is with the purges up to `purge_id`. Only a running node is asked.
async fn describe_pending_node(client: &Client, node: &v1::Node, purge_id: u64) -> PendingNode {
    let is_running = !node.is_replaced && node.state() != v1::NodeState::Down;
    let pending = PendingNode {
        name: node.name.clone(),
        is_running,
        is_replaced: node.is_replaced,
        ..PendingNode::default()
    };
    if node.is_replaced {
        return PendingNode { progress: "replaced; it erases the blocks if it returns".into(), ..pending };
    }
    if !is_running {
        return PendingNode { progress: "down; it erases the blocks when it returns".into(), ..pending };
    }
    let status = match client.admin().node_status(node).await {
        Ok(status) => status,
        Err(error) => return PendingNode { progress: error.to_string(), ..pending },
    };
    let progress = status.purge_progress.unwrap_or_default();
    PendingNode {
        has_revoked: progress.revoked_purge_id >= purge_id,
        removed_blocks: progress.removed_blocks,
        left_bytes: progress.left_bytes,
        nvme_capacity_bytes: status.store.map_or(0, |store| store.nvme_capacity_bytes),
        progress: progress.step,
        ..pending
    }
}

async fn describe_pending_nodes(client: &Client, state: &v1::ListPurgesResponse) -> Vec<PendingNode> {
    // Without a purge, the node that was asked has not applied the command yet, and nothing is confirmed.
    let purge_id = state.purges.last().map_or(u64::MAX, |purge| purge.id);
    let calls: Vec<_> =
        state.pending_nodes.iter().map(|node| describe_pending_node(client, node, purge_id)).collect();
    futures::stream::iter(calls).buffered(CONCURRENT_CALLS_MAX).collect().await
}

/// States which nodes no longer serve the blocks, and names the others.
fn describe_revocation(nodes: &[PendingNode]) -> String {
    let missing: Vec<&str> =
        nodes.iter().filter(|node| !node.has_revoked).map(|node| node.name.as_str()).collect();
    if missing.is_empty() {
        "revoked on all nodes".into()
    } else if nodes.iter().any(|node| node.is_running && !node.has_revoked) {
        format!("not revoked yet on {}", missing.join(", "))
    } else {
        format!("revoked on all running nodes; missing: {}", missing.join(", "))
    }
}

/// Prints the progress of the pending nodes, and what their zeros cost.
fn print_pending_nodes(nodes: &[PendingNode]) {
    let rows = nodes.iter().map(|node| vec![node.name.clone(), node.progress.clone()]);
    output::print_table(&["PENDING NODE", "PROGRESS"], rows);

    let left_bytes: u64 = nodes.iter().map(|node| node.left_bytes).sum();
    let capacity_bytes: u64 = nodes.iter().map(|node| node.nvme_capacity_bytes).sum();
    if left_bytes > 0 && capacity_bytes > 0 {
        let drive_writes = left_bytes as f64 / capacity_bytes as f64;
        output::print_line(format_args!(
            "the running nodes still write at most {} of zeros, which is the wear of {drive_writes:.2} drive writes",
            output::format_bytes(left_bytes)
        ));
    }
    output::print_line("the erasure is not complete; follow it with `hearth purge --status`");
}

/// Prints the erased blocks of each purge, the progress of the pending nodes, and the engines that must be emptied.
async fn print_state(
    client: &Client,
    format: OutputFormat,
    state: &v1::ListPurgesResponse,
    pending_nodes: &[PendingNode],
    reported: ReportedPurges,
) -> anyhow::Result<()> {
    let engines = find_engines_to_empty(client, state).await;

    if format == OutputFormat::Json {
        let changed = reported == ReportedPurges::New;
        let purges: Vec<_> = state.purges.iter().map(purge_json).collect();
        let document = json!({ "changed": changed, "purges": purges, "pending_nodes": pending_nodes, "engines_to_empty": engines });
        return output::print_json(&document);
    }

    let purge_rows = state.purges.iter().map(|purge| {
        vec![purge.subject.clone(), purge.blocks.to_string(), output::format_bytes(purge.zeroed_bytes)]
    });
    output::print_table(&["PURGE", "ERASED BLOCKS", "ZEROS WRITTEN"], purge_rows);
    if !state.purges.is_empty() {
        output::print_line(describe_revocation(pending_nodes));
    }
    if pending_nodes.is_empty() {
        output::print_line("no node is pending");
    } else {
        print_pending_nodes(pending_nodes);
    }
    if state.purges.iter().any(|purge| purge.model.is_some()) {
        print_engines(engines);
    }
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
    if engines.is_empty() {
        output::print_line("no engine that has reported to the current router has to be emptied");
    } else {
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
    json!({ "subject": purge.subject, "started_at_ms": purge.id, "blocks": purge.blocks, "zeroed_bytes": purge.zeroed_bytes })
}
