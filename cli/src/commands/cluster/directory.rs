//! `directory show` and `directory resize`.

use std::time::{Duration, Instant};

use anyhow::bail;
use futures::future::select_ok;
use hearth_client::Client;
use hearth_proto::v1;
use serde_json::json;

use super::{node_json, print_nodes};
use crate::args::{DirectoryCommand, OutputFormat, ResizeArgs};
use crate::exit::ExitStatus;
use crate::output;

/// Interval at which the progress of a resize is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Shows the directory nodes and the number of groups, after changing them if the command is `resize`.
pub(crate) async fn directory(
    client: &Client,
    format: OutputFormat,
    command: DirectoryCommand,
) -> anyhow::Result<ExitStatus> {
    let (directory, changed) = match command {
        DirectoryCommand::Show => (client.directory().await?, None),
        DirectoryCommand::Resize(args) => {
            let (groups, nodes) = (args.groups.unwrap_or(0), args.nodes.unwrap_or(0));
            let request = v1::ResizeDirectoryRequest { groups, nodes, force: args.force };
            let changed = client.resize_directory(request).await?;
            (wait_until_resized(client, &args).await?, Some(changed))
        }
    };
    let v1::ReadDirectoryResponse { groups, next_groups, wanted_nodes, nodes } = directory;
    let next_groups = Some(next_groups).filter(|count| *count > 0);
    if format == OutputFormat::Json {
        let nodes: Vec<_> = nodes.iter().map(node_json).collect();
        let mut document = json!({ "groups": groups, "next_groups": next_groups, "wanted_nodes": wanted_nodes, "nodes": nodes });
        if let Some(changed) = changed {
            document["changed"] = json!(changed);
        }
        output::print_json(&document)?;
    } else {
        let change = next_groups.map(|count| format!(", changing to {count}")).unwrap_or_default();
        output::print_line(format_args!("groups           {groups}{change}"));
        output::print_line(format_args!("directory nodes  {} (wanted: {wanted_nodes})", nodes.len()));
        print_nodes(&nodes);
    }
    let statuses = nodes.iter().map(|node| Box::pin(client.status(&node.control_address)));
    if changed.is_none() && !nodes.is_empty() && select_ok(statuses).await.is_err() {
        bail!("no directory node answers, so this is the last known state; start these nodes again");
    }
    Ok(ExitStatus::Done)
}

async fn wait_until_resized(client: &Client, args: &ResizeArgs) -> anyhow::Result<v1::ReadDirectoryResponse> {
    let (started, mut has_begun) = (Instant::now(), false);
    loop {
        // A node that does not answer is no reason to stop waiting, because the leader continues the change.
        let problem = match client.directory().await {
            Ok(directory) if is_resized(&directory, args) => return Ok(directory),
            Ok(directory) => {
                let is_wanted = args
                    .groups
                    .is_none_or(|count| [directory.groups, directory.next_groups].contains(&count))
                    && args.nodes.is_none_or(|count| directory.wanted_nodes == count);
                if std::mem::replace(&mut has_begun, is_wanted) && !is_wanted {
                    bail!("another command has replaced this change; see `hearth directory show`");
                }
                String::new()
            }
            Err(error) => format!(" ({error})"),
        };
        if started.elapsed().as_secs() >= args.timeout_seconds {
            bail!(
                "the directory is not resized after {} s{problem}. The change continues by itself; follow it with \
                 `hearth directory show`",
                args.timeout_seconds
            );
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Compares with the requested numbers, because the answering node may not know of the change yet.
fn is_resized(directory: &v1::ReadDirectoryResponse, args: &ResizeArgs) -> bool {
    let has_groups = |count| directory.groups == count && directory.next_groups == 0;
    let has_nodes = |count| directory.wanted_nodes == count && directory.nodes.len() == count as usize;
    args.groups.is_none_or(has_groups) && args.nodes.is_none_or(has_nodes)
}
