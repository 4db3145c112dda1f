//! `purge`, and the progress of the purge that `namespace delete` starts.

use std::time::{Duration, Instant};

use anyhow::Context;
use bytes::Bytes;
use futures::StreamExt;
use hearth_client::{CallError, Client};
use hearth_proto::limits::NODE_TEXT_BYTES_MAX;
use hearth_proto::{LayoutId, v1};
use hearth_text::size;
use serde::Serialize;
use serde_json::json;

use super::unerased::{ErasurePoller, UNKNOWN_LIST, UnerasedNode, UnerasedNodes};
use crate::args::{OutputFormat, PurgeArgs, PurgeWaitArgs};
use crate::exit::{BadRequest, ExitStatus};
use crate::output;

/// Polling interval for purge progress. The command exits up to this long after the purge completes.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of pending nodes that are asked for their progress at a time.
const CONCURRENT_CALLS_MAX: usize = 64;
/// How long the command follows the erasure without `--wait-for-zeros`. A small erasure completes in this time, and a large
/// one has usually measured its cost.
const ERASURE_WAIT: Duration = Duration::from_secs(5);

/// The purges that a report is about.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReportedPurges {
    /// Those that this command has started.
    New,
    /// Those of earlier commands, for `--status`.
    Earlier,
}

/// Some purges, and the nodes that may still have their blocks.
struct PurgeState {
    purges: Vec<v1::Purge>,
    pending_nodes: Vec<PendingNode>,
    /// `None` if the responding node is too old to list them.
    unerased_nodes: Option<UnerasedNodes>,
}

/// A member that has not finished a purge.
#[derive(Default, Serialize)]
struct PendingNode {
    name: String,
    is_running: bool,
    /// Whether the node has confirmed that it no longer serves the blocks.
    has_revoked: bool,
    removed_blocks: u64,
    /// The most zeros that the node still writes to its drives.
    left_bytes: u64,
    nvme_capacity_bytes: u64,
    progress: String,
}

/// An engine whose prefix caches may still hold revoked blocks.
#[derive(Serialize)]
struct EngineToEmpty {
    name: String,
    model: String,
    namespace: String,
}

/// Runs `hearth purge`: makes all nodes erase a model's or a layout's blocks, and waits for the running nodes. With
/// `--status`, only shows the state of earlier purges.
pub(crate) async fn purge(
    client: &Client,
    format: OutputFormat,
    args: PurgeArgs,
) -> anyhow::Result<ExitStatus> {
    let mut request = v1::StartPurgeRequest::default();
    if args.model.is_some() || args.all_models {
        request.namespace = client.config().namespace_of_calls();
        request.subject = subject_of(&request.namespace, args.model.as_deref());
        request.model = args.model.unwrap_or_default();
        request.is_for_all_models = args.all_models;
    } else if client.config().named_namespace.is_some()
        && (args.layout_model.is_some() || args.layout.is_some())
    {
        let problem = "--layout and --layout-model erase blocks in all namespaces; omit --namespace";
        return Err(BadRequest(problem.into()).into());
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

/// Prints the state of the purges that were started earlier. The exit status is "failed" while any node may still have
/// their blocks.
async fn show_earlier_purges(client: &Client, format: OutputFormat) -> anyhow::Result<ExitStatus> {
    let state = PurgeState::read(client, &mut ErasurePoller::default(), |_| true).await?;
    print_state(client, format, &state, ReportedPurges::Earlier).await?;
    Ok(if state.is_complete() { ExitStatus::Done } else { ExitStatus::Failed })
}

/// Waits for the purges that `is_followed` selects, and prints their result. Nodes that are down are not awaited.
///
/// The exit status is "failed" if a running node has not revoked the blocks in time, or with `--wait-for-zeros` if any
/// node may still have them. A purge of a tag that has found no blocks is an error, because the name is probably wrong.
pub(crate) async fn follow(
    client: &Client,
    format: OutputFormat,
    is_followed: impl Fn(&v1::Purge) -> bool,
    wait: &PurgeWaitArgs,
) -> anyhow::Result<ExitStatus> {
    let state = wait_for_running_nodes(client, is_followed, wait).await?;
    print_state(client, format, &state, ReportedPurges::New).await?;
    if state.awaits_revocation() || (wait.wait_for_zeros && !state.is_complete()) {
        return Ok(ExitStatus::Failed);
    }

    // Other purges have an empty tag. The cluster has checked the name of their namespace or served model.
    let may_have_blocks = state.pending_nodes.iter().any(|node| !node.has_revoked || node.removed_blocks > 0);
    let has_found_nothing = !may_have_blocks && state.purges.iter().all(|purge| purge.blocks == 0);
    if has_found_nothing
        && let Some(purge) = state.purges.first()
        && !purge.tag.is_empty()
    {
        let problem = format!("no member had blocks of the {}; check the name", purge.subject);
        return Err(BadRequest(problem).into());
    }
    Ok(ExitStatus::Done)
}

/// Polls the followed purges until no running node is awaited, or until the time limit in `wait`. Prints the progress to
/// standard error meanwhile. Returns the last state, also at the time limit.
async fn wait_for_running_nodes(
    client: &Client,
    is_followed: impl Fn(&v1::Purge) -> bool,
    wait: &PurgeWaitArgs,
) -> anyhow::Result<PurgeState> {
    let started = Instant::now();
    let mut last_line = String::new();
    let mut poller = ErasurePoller::default();
    loop {
        let state = PurgeState::read(client, &mut poller, &is_followed)
            .await
            .context("the purge continues; follow it with `hearth purge --status`")?;
        let Some(progress) = state.describe_running_node() else { return Ok(state) };
        let is_awaited = state.awaits_revocation() || wait.wait_for_zeros || started.elapsed() < ERASURE_WAIT;
        if !is_awaited || started.elapsed().as_secs() >= wait.timeout_seconds {
            return Ok(state);
        }

        let line = format!("{}; {progress}", state.describe_revocation());
        if line != last_line {
            output::print_notice(&line);
            last_line = line;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

impl PurgeState {
    /// Reads the purges that `is_followed` selects, and asks the running nodes for their progress.
    async fn read(
        client: &Client,
        poller: &mut ErasurePoller,
        is_followed: impl Fn(&v1::Purge) -> bool,
    ) -> Result<Self, CallError> {
        let (mut listed, unerased_nodes) = poller.read(client, None).await?;
        listed.purges.retain(is_followed);
        // Without a purge, the node that was asked has not applied the command yet, and nothing is confirmed.
        let purge_id = listed.purges.last().map_or(u64::MAX, |purge| purge.id);
        let calls: Vec<_> =
            listed.pending_nodes.iter().map(|node| describe_pending_node(client, node, purge_id)).collect();
        let pending_nodes = futures::stream::iter(calls).buffered(CONCURRENT_CALLS_MAX).collect().await;
        Ok(Self { purges: listed.purges, pending_nodes, unerased_nodes })
    }

    /// Whether the cluster has confirmed that no memory and no drive has the blocks.
    fn is_complete(&self) -> bool {
        self.pending_nodes.is_empty()
            && self.unerased_nodes.is_some()
            && self.retired_nodes().next().is_none()
    }

    /// Whether a running member may still serve the blocks.
    fn awaits_revocation(&self) -> bool {
        self.pending_nodes.iter().any(|node| node.is_running && !node.has_revoked)
    }

    /// The removed and replaced nodes that may have the blocks on their drives.
    fn retired_nodes(&self) -> impl Iterator<Item = &UnerasedNode> {
        self.unerased_nodes.iter().flat_map(|list| &list.named).filter(|node| node.has_purged_blocks)
    }

    /// Describes the progress of the running node that is furthest behind; `None` if all running nodes have finished.
    fn describe_running_node(&self) -> Option<String> {
        let running = self.pending_nodes.iter().filter(|node| node.is_running);
        let Some(node) = running.min_by_key(|node| node.has_revoked) else {
            let node = self.retired_nodes().find(|node| node.is_running)?;
            return Some(format!("{}: {}", node.name, node.progress));
        };
        let mut text = format!("{}: {}", node.name, node.progress);
        if node.left_bytes > 0 {
            text = format!("{text}, at most {} left", size::format(node.left_bytes));
        }
        Some(text)
    }

    /// States which nodes no longer serve the blocks, and names the others.
    fn describe_revocation(&self) -> String {
        let pending = self.pending_nodes.iter().filter(|node| !node.has_revoked);
        let mut missing: Vec<&str> = pending.map(|node| node.name.as_str()).collect();
        if self.awaits_revocation() {
            return format!("not revoked yet on {}", missing.join(", "));
        }
        missing.extend(self.retired_nodes().map(|node| node.name.as_str()));
        if missing.is_empty() {
            return "revoked on all nodes".into();
        }
        format!("revoked on all running nodes; missing: {}", missing.join(", "))
    }
}

/// Describes how far a pending node is with the purges up to `purge_id`. Only a running node is asked.
async fn describe_pending_node(client: &Client, node: &v1::Node, purge_id: u64) -> PendingNode {
    let is_running = node.state() != v1::NodeState::Down;
    let pending = PendingNode { name: node.name.clone(), is_running, ..PendingNode::default() };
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
            size::format(left_bytes)
        ));
    }
}

/// Prints the erased blocks of each purge, the nodes that may still have some, and the engines that must be emptied.
async fn print_state(
    client: &Client,
    format: OutputFormat,
    state: &PurgeState,
    reported: ReportedPurges,
) -> anyhow::Result<()> {
    let engines = find_engines_to_empty(client, state).await;

    if format == OutputFormat::Json {
        let changed = reported == ReportedPurges::New;
        let purges: Vec<_> = state.purges.iter().map(purge_json).collect();
        let document = json!({
            "changed": changed,
            "is_complete": state.is_complete(),
            "purges": purges,
            "pending_nodes": state.pending_nodes,
            "unerased_nodes": state.unerased_nodes,
            "engines_to_empty": engines,
        });
        return output::print_json(&document);
    }

    let purge_rows = state
        .purges
        .iter()
        .map(|purge| vec![purge.subject.clone(), purge.blocks.to_string(), size::format(purge.zeroed_bytes)]);
    output::print_table(&["PURGE", "ERASED BLOCKS", "ZEROS WRITTEN"], purge_rows);
    if !state.purges.is_empty() {
        output::print_line(state.describe_revocation());
    }
    if !state.pending_nodes.is_empty() {
        print_pending_nodes(&state.pending_nodes);
    }
    match &state.unerased_nodes {
        Some(nodes) => nodes.print(),
        None => output::print_line(UNKNOWN_LIST),
    }
    if state.is_complete() {
        output::print_line("no node is pending");
    } else {
        output::print_line("the erasure is not complete; follow it with `hearth purge --status`");
    }
    if state.purges.iter().any(|purge| purge.model.is_some()) {
        print_engines(engines);
    }
    Ok(())
}

/// Returns the engines whose caches must be reset; `None` if the router does not respond. A purge does not need the router.
async fn find_engines_to_empty(client: &Client, state: &PurgeState) -> Option<Vec<EngineToEmpty>> {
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
            "the router does not respond; `hearth purge --status` later lists the engines to empty",
        );
        return;
    };
    if engines.is_empty() {
        output::print_line("no engine that has reported to the current router has to be emptied");
    } else {
        let rows = engines.into_iter().map(|engine| vec![engine.name, engine.model, engine.namespace]);
        output::print_table(&["ENGINE TO EMPTY", "MODEL", "NAMESPACE"], rows);
        output::print_line(
            "these engines may still serve from their prefix caches; empty or restart them, one at a time (see \"Answers are \
             wrong\" in Troubleshooting)",
        );
    }
}

fn purge_json(purge: &v1::Purge) -> serde_json::Value {
    // The purge id is its replicated start time.
    json!({ "subject": purge.subject, "started_at_ms": purge.id, "blocks": purge.blocks, "zeroed_bytes": purge.zeroed_bytes })
}
