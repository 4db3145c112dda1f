//! `directory show` and `directory resize`.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::bail;
use futures::future::join_all;
use hearth_client::Client;
use hearth_proto::{GroupId, v1};
use hearth_text::size;
use serde_json::json;

use super::{node_json, print_nodes};
use crate::args::{DirectoryCommand, OutputFormat, ResizeArgs};
use crate::exit::ExitStatus;
use crate::output;

/// Polling interval for resize progress. The command exits up to this long after the resize completes.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Shows the directory, after changing its nodes if the command is `resize`.
pub(crate) async fn directory(
    client: &Client,
    format: OutputFormat,
    command: Option<DirectoryCommand>,
) -> anyhow::Result<ExitStatus> {
    match command {
        None | Some(DirectoryCommand::Show) => show(client, format).await?,
        Some(DirectoryCommand::Resize(args)) => resize(client, format, &args).await?,
    }
    Ok(ExitStatus::Done)
}

/// Prints the directory nodes and their Raft groups. Then fails if no directory node responds, because the printed state may
/// be outdated in that case.
async fn show(client: &Client, format: OutputFormat) -> anyhow::Result<()> {
    let directory = client.admin().directory().await?;
    let answers = join_all(directory.nodes.iter().map(|node| client.admin().node_status(node))).await;
    let statuses: Vec<v1::ReadStatusResponse> = answers.into_iter().flatten().collect();
    if format == OutputFormat::Json {
        output::print_json(&directory_json(&directory))?;
    } else {
        print_directory(&directory);
        print_group_table(&statuses);
    }

    if statuses.is_empty() && !directory.nodes.is_empty() {
        bail!("no directory node responds, so this is the last known state; start these nodes again");
    }
    Ok(())
}

/// Requests a new number of directory nodes, waits until the cluster has reached it, and prints the resulting directory.
async fn resize(client: &Client, format: OutputFormat, args: &ResizeArgs) -> anyhow::Result<()> {
    let changed = client.admin().resize_directory(args.nodes).await?;
    let directory = wait_until_resized(client, args).await?;

    if format == OutputFormat::Json {
        let mut document = directory_json(&directory);
        document["changed"] = json!(changed);
        return output::print_json(&document);
    }
    print_directory(&directory);
    Ok(())
}

/// Waits until the directory has the requested number of nodes. Fails at the time limit, or if another command requests
/// another number.
async fn wait_until_resized(client: &Client, args: &ResizeArgs) -> anyhow::Result<v1::ReadDirectoryResponse> {
    let started = Instant::now();
    let mut has_begun = false;
    loop {
        let mut error_note = String::new();
        match client.admin().directory().await {
            Ok(directory) if directory.wanted_nodes == args.nodes => {
                if directory.nodes.len() == args.nodes as usize {
                    return Ok(directory);
                }
                has_begun = true;
            }
            Ok(_) if has_begun => {
                bail!("another command has replaced this change; see `hearth directory show`")
            }
            // The responding node may not have seen the change yet.
            Ok(_) => {}
            // Keep waiting if a node does not respond, because the leader continues the change.
            Err(error) => error_note = format!(" ({error})"),
        }

        if started.elapsed().as_secs() >= args.timeout_seconds {
            bail!(
                "the directory is not resized after {} s{error_note}. The change continues in the background; follow it with \
                 `hearth directory show`",
                args.timeout_seconds
            );
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn directory_json(directory: &v1::ReadDirectoryResponse) -> serde_json::Value {
    let nodes: Vec<_> = directory.nodes.iter().map(node_json).collect();
    json!({ "groups": directory.groups, "wanted_nodes": directory.wanted_nodes, "nodes": nodes })
}

fn print_directory(directory: &v1::ReadDirectoryResponse) {
    let v1::ReadDirectoryResponse { groups, wanted_nodes, nodes } = directory;
    output::print_line(format_args!("groups           {groups}"));
    output::print_line(format_args!("directory nodes  {} (wanted: {wanted_nodes})", nodes.len()));
    print_nodes(nodes);
}

/// Prints one row for each Raft group, from the `statuses` of the directory nodes.
fn print_group_table(statuses: &[v1::ReadStatusResponse]) {
    let mut views_by_group: BTreeMap<u32, Vec<&v1::GroupStatus>> = BTreeMap::new();
    for group in statuses.iter().flat_map(|status| &status.groups) {
        views_by_group.entry(group.group_id).or_default().push(group);
    }

    let header =
        ["GROUP", "LEADER", "TERM", "APPLIED", "LARGEST LAG", "VOTERS", "LEARNERS", "BLOCKS", "MEMORY"];
    output::print_table(&header, views_by_group.values().filter_map(|views| group_cells(views)));
}

/// Builds a Raft group's table row from the `views` that the directory nodes reported; `None` without any view.
///
/// The row shows the view with the highest term and applied index, and how far the slowest node lags behind it. A view from a
/// node on which the group has stopped is used only if there is no other.
fn group_cells(views: &[&v1::GroupStatus]) -> Option<Vec<String>> {
    let latest = views.iter().max_by_key(|view| (view.stopped.is_empty(), view.term, view.applied_index))?;
    let lowest_applied_index = views.iter().map(|view| view.applied_index).min()?;
    let largest_lag = latest.applied_index - lowest_applied_index;

    let mut cells = vec![
        latest.group_id.to_string(),
        format_leader(latest),
        latest.term.to_string(),
        latest.applied_index.to_string(),
        largest_lag.to_string(),
        format!("{:?}", latest.voters),
        format!("{:?}", latest.learners),
    ];
    if GroupId(latest.group_id) == GroupId::CONTROL {
        // The control group has no blocks.
        cells.extend(["-".into(), "-".into()]);
        return Some(cells);
    }

    let mut memory = size::format(latest.memory_bytes);
    if views.iter().any(|view| view.is_full) {
        memory += " (full)";
    }
    cells.extend([latest.blocks.to_string(), memory]);
    Some(cells)
}

/// Formats the node id of a Raft group's leader, or "stopped" or "none". The id 0 means that no leader is known.
fn format_leader(group: &v1::GroupStatus) -> String {
    if !group.stopped.is_empty() {
        "stopped".into()
    } else if group.leader == 0 {
        "none".into()
    } else {
        group.leader.to_string()
    }
}
