//! `node drain`, `node undrain`, `node progress`, `node remove`, `node declare-destroyed` and `upgrade finalize`.

use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use hearth_client::{CallError, Client, NodeRemoval};
use hearth_proto::{NodeId, v1};
use hearth_text::size;
use serde_json::json;

use super::cluster::unerased::{ErasurePoller, REMEDY, UNKNOWN_LIST, UnerasedNode};
use crate::args::{NodeCommand, OutputFormat, UpgradeCommand};
use crate::exit::{BadRequest, ExitStatus};
use crate::output;

/// Interval at which the progress of a drain or an erasure is polled. Each poll may print a line.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long the progress may be unavailable before waiting fails. It has to cover the election of a leader.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(30);
/// How long `node remove` without `--wait` waits for the first erasure time estimate. The node hands its voter roles to other
/// nodes and removes its blocks before it can measure its drives' speed.
const ESTIMATE_TIMEOUT: Duration = Duration::from_secs(30);
/// The first command version with which a cluster records that a removed node has erased its drives.
const DRIVE_REPORTS_VERSION: u32 = 2;

const _: () =
    assert!(POLL_INTERVAL.as_millis() < PROGRESS_TIMEOUT.as_millis(), "a failed poll must be retried");

/// Drains or removes a node, cancels a drain, shows the progress of drains, or declares drives destroyed.
pub(crate) async fn node(
    client: &Client,
    format: OutputFormat,
    command: NodeCommand,
) -> anyhow::Result<ExitStatus> {
    match command {
        NodeCommand::Drain { node, wait } => {
            let node_id = find_node_id(client, &node).await?;
            let changed = client.admin().drain_node(NodeId(node_id)).await?;
            // The JSON output is one document, so with `--wait` it is printed only at the end.
            if format == OutputFormat::Table || !wait {
                let text = if changed { "is being drained" } else { "was already being drained" };
                print_change(format, node_id, changed, text)?;
            }
            if wait {
                wait_until_drained(client, format, node_id).await?;
                print_change(format, node_id, changed, "is drained; other nodes have all of its blocks")?;
            }
        }
        NodeCommand::Undrain { node } => {
            let node_id = find_node_id(client, &node).await?;
            let changed = client.admin().undrain_node(NodeId(node_id)).await?;
            let text = if changed { "is no longer being drained" } else { "was not being drained" };
            print_change(format, node_id, changed, text)?;
        }
        NodeCommand::Remove { node, force, wait } => {
            let node_id = find_node_id(client, &node).await?;
            let removal = if force { NodeRemoval::Forced } else { NodeRemoval::IfDrained };
            return remove_node(client, format, NodeId(node_id), removal, wait).await;
        }
        NodeCommand::DeclareDestroyed { node_ids, all } => {
            let request = v1::DeclareDestroyedRequest { node_ids, is_for_all_nodes: all };
            let changed = client.admin().declare_destroyed(request).await?;
            if format == OutputFormat::Json {
                output::print_json(&json!({ "changed": changed }))?;
            } else if changed {
                output::print_line(
                    "the drives are recorded as destroyed, and erasures no longer wait for them",
                );
            } else {
                output::print_line("none of these nodes had unerased drives");
            }
        }
        NodeCommand::Progress => {
            let progress = client.admin().progress().await?;
            match format {
                OutputFormat::Json => output::print_json(&progress_json(&progress))?,
                OutputFormat::Table => print_progress(&progress),
            }
        }
    }
    Ok(ExitStatus::Done)
}

/// Removes a node, and reports the erasure of its drives. With `wait`, the exit status is "failed" while they may be unerased.
async fn remove_node(
    client: &Client,
    format: OutputFormat,
    node: NodeId,
    removal: NodeRemoval,
    wait: bool,
) -> anyhow::Result<ExitStatus> {
    let changed = client.admin().remove_node(node, removal).await?;
    if format == OutputFormat::Table {
        print_change(format, node.0, changed, if changed { "is removed" } else { "was already removed" })?;
    }

    let erasure = follow_erasure(client, node, wait).await;
    let is_unlisted = matches!(erasure, Ok(None));
    if format == OutputFormat::Json {
        let unerased = erasure.as_ref().ok().and_then(Option::as_ref);
        let document = json!({ "node_id": node.0, "changed": changed, "may_be_unerased": !is_unlisted, "erasure": unerased });
        output::print_json(&document)?;
    } else {
        output::print_line(describe_erasure(client, node, erasure).await);
    }
    Ok(if wait && !is_unlisted { ExitStatus::Failed } else { ExitStatus::Done })
}

/// Polls a removed node's erasure until it completes or the node stops responding, or without `wait` until its duration is
/// known. Prints the progress to standard error meanwhile. Returns `None` if the cluster no longer lists the node.
async fn follow_erasure(client: &Client, node: NodeId, wait: bool) -> anyhow::Result<Option<UnerasedNode>> {
    let started = Instant::now();
    let mut last_progress = String::new();
    let mut poller = ErasurePoller::default();
    loop {
        let (_, list) = read_with_retries(async || poller.read(client, Some(node)).await).await?;
        let Some(unerased) = list.context(UNKNOWN_LIST)?.named.pop() else { return Ok(None) };
        let may_end = unerased.eta_seconds.is_some() || started.elapsed() >= ESTIMATE_TIMEOUT;
        if !unerased.is_running || (may_end && !wait) {
            return Ok(Some(unerased));
        }
        if unerased.progress != last_progress {
            output::print_notice(format_args!("node {node}: {}", unerased.progress));
            last_progress = unerased.progress;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Describes the result of [`follow_erasure`], with the operator's next step.
async fn describe_erasure(
    client: &Client,
    node: NodeId,
    erasure: anyhow::Result<Option<UnerasedNode>>,
) -> String {
    match erasure {
        Ok(None) => format!("the cluster lists no unerased drives of node {node}"),
        Ok(Some(UnerasedNode { is_running: true, progress, .. })) => format!(
            "node {node}: {progress}; keep it running until it exits, and follow it with `hearth node remove \
             {node} --wait`"
        ),
        Ok(Some(_))
            if client
                .admin()
                .policy()
                .await
                .is_ok_and(|policy| policy.finalized_version < DRIVE_REPORTS_VERSION) =>
        {
            format!(
                "node {node} does not respond, and the cluster cannot record an erasure before `hearth upgrade finalize`; after \
             that, {REMEDY}"
            )
        }
        Ok(Some(_)) => format!("node {node} does not respond, and its drives are not erased; {REMEDY}"),
        Err(error) => format!("it is unknown whether node {node} has erased its drives: {error:#}"),
    }
}

/// Prints the result of a node change: `changed` in JSON, and otherwise a sentence that ends with `text`.
fn print_change(format: OutputFormat, node_id: u64, changed: bool, text: &str) -> anyhow::Result<()> {
    if format == OutputFormat::Json {
        return output::print_json(&json!({ "node_id": node_id, "changed": changed }));
    }
    output::print_line(format_args!("node {node_id} {text}"));
    Ok(())
}

/// Waits without a time limit until other nodes have all blocks of a draining node, and the node has confirmed that.
/// Prints the progress unless the output is JSON. Fails if the drain is cancelled, or if its progress cannot be read for
/// too long.
async fn wait_until_drained(client: &Client, format: OutputFormat, node_id: u64) -> anyhow::Result<()> {
    let started = Instant::now();
    let mut was_listed = false;
    loop {
        let progress = read_with_retries(async || client.admin().progress().await).await?;
        let drain = progress.drains.iter().find(|drain| drained_node_id(drain) == Some(node_id));
        match drain {
            Some(drain) if drain.remaining_blocks == 0 && !drain.unconfirmed => return Ok(()),
            Some(drain) => {
                was_listed = true;
                if format == OutputFormat::Table {
                    output::print_line(format_args!("node {node_id}: {}", describe_remaining(drain)));
                }
            }
            // The responding node may see the drain a little later.
            None if !was_listed && started.elapsed() < PROGRESS_TIMEOUT => {}
            None => bail!("the drain of node {node_id} was cancelled"),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Reads the progress of a drain or an erasure. After the first failure, the call is retried for [`PROGRESS_TIMEOUT`],
/// because the cluster may be without a leader for a moment while the work continues.
async fn read_with_retries<T>(mut read: impl AsyncFnMut() -> Result<T, CallError>) -> anyhow::Result<T> {
    let mut first_failure_at = None;
    loop {
        let error = match read().await {
            Ok(progress) => return Ok(progress),
            Err(error) => error,
        };
        let failing_since = *first_failure_at.get_or_insert_with(Instant::now);
        if failing_since.elapsed() > PROGRESS_TIMEOUT {
            return Err(error.into());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn drained_node_id(drain: &v1::DrainProgress) -> Option<u64> {
    drain.node.as_ref().map(|node| node.node_id)
}

fn progress_json(progress: &v1::ReadProgressResponse) -> serde_json::Value {
    let drains: Vec<_> = progress.drains.iter().map(drain_json).collect();
    json!({
        "drains": drains,
        "missing_blocks": progress.missing_blocks,
        "missing_bytes": progress.missing_bytes,
    })
}

fn drain_json(drain: &v1::DrainProgress) -> serde_json::Value {
    // While blocks remain, an estimate of zero means that the time is unknown.
    let is_eta_unknown = drain.eta_seconds == 0 && drain.remaining_blocks > 0;
    let eta_seconds = if is_eta_unknown { None } else { Some(drain.eta_seconds) };
    json!({
        "node_id": drained_node_id(drain),
        "remaining_blocks": drain.remaining_blocks,
        "remaining_bytes": drain.remaining_bytes,
        "confirmed": !drain.unconfirmed,
        "eta_seconds": eta_seconds,
    })
}

/// Prints the remaining blocks of draining nodes, and the missing replicas.
fn print_progress(progress: &v1::ReadProgressResponse) {
    if progress.drains.is_empty() {
        output::print_line("no node is being drained");
    }
    for drain in &progress.drains {
        let node = drain.node.clone().unwrap_or_default();
        let remaining = describe_remaining(drain);
        output::print_line(format_args!("node {} {}: {remaining}", node.node_id, node.name));
    }

    let missing_size = size::format(progress.missing_bytes);
    output::print_line(format_args!("replicas missing: {} blocks, {missing_size}", progress.missing_blocks));
}

/// Describes the blocks and the time that remain until a drain is complete.
fn describe_remaining(drain: &v1::DrainProgress) -> String {
    if drain.unconfirmed {
        return "other nodes have all known blocks; waiting for the node to confirm this".into();
    }
    if drain.remaining_blocks == 0 {
        return "drained; other nodes have all of its blocks".into();
    }

    let remaining_time = if drain.eta_seconds == 0 {
        "remaining time unknown (if that lasts, `hearth doctor` reports full nodes or a full directory)"
            .into()
    } else {
        format!("about {} s", drain.eta_seconds)
    };
    let remaining_size = size::format(drain.remaining_bytes);
    format!("{} blocks, {remaining_size} to move, {remaining_time}", drain.remaining_blocks)
}

/// Runs `hearth upgrade finalize`, which lets the cluster write a newer version of commands to its Raft logs. Prints the
/// resulting version.
pub(crate) async fn upgrade(
    client: &Client,
    format: OutputFormat,
    command: UpgradeCommand,
) -> anyhow::Result<ExitStatus> {
    let UpgradeCommand::Finalize { version } = command;
    let v1::FinalizeVersionResponse { version, changed } = client.admin().finalize_version(version).await?;
    if format == OutputFormat::Json {
        output::print_json(&json!({ "version": version, "changed": changed }))?;
    } else if changed {
        output::print_line(format_args!("the cluster is at version {version}"));
    } else {
        output::print_line(format_args!("the cluster was already at version {version}"));
    }
    Ok(ExitStatus::Done)
}

/// Returns the id of the node that the user has given by its id or its name. A number counts as an id, and is not
/// checked. Fails if no node or several nodes have the name.
async fn find_node_id(client: &Client, name: &str) -> anyhow::Result<u64> {
    if let Ok(id) = name.parse::<u64>() {
        return Ok(id);
    }

    let mut nodes = client.admin().nodes().await?.nodes;
    nodes.retain(|node| node.name == name);
    // The name of a removed node may be used again.
    if nodes.iter().any(|node| node.state() != v1::NodeState::Removed) {
        nodes.retain(|node| node.state() != v1::NodeState::Removed);
    }
    // The name means a replaced node only if no current node has that name.
    if nodes.iter().any(|node| !node.is_replaced) {
        nodes.retain(|node| !node.is_replaced);
    }

    let ids: Vec<u64> = nodes.iter().map(|node| node.node_id).collect();
    match ids[..] {
        [id] => Ok(id),
        [] => {
            let problem = format!("no node is called {name:?}; see `hearth nodes`");
            Err(BadRequest(problem)).context("cannot find the node")
        }
        _ => {
            let problem = format!("several nodes are called {name:?}: {ids:?}; use the id");
            Err(BadRequest(problem).into())
        }
    }
}
