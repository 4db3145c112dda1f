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

/// Shows the directory nodes and the number of groups, after changing the nodes if the command is `resize`.
pub(crate) async fn directory(
    client: &Client,
    format: OutputFormat,
    command: DirectoryCommand,
) -> anyhow::Result<ExitStatus> {
    let (directory, changed) = match command {
        DirectoryCommand::Show => (client.directory().await?, None),
        DirectoryCommand::Resize(args) => {
            let changed = client.resize_directory(args.nodes).await?;
            (wait_until_resized(client, &args).await?, Some(changed))
        }
    };
    let v1::ReadDirectoryResponse { groups, wanted_nodes, nodes } = directory;
    if format == OutputFormat::Json {
        let nodes: Vec<_> = nodes.iter().map(node_json).collect();
        let mut document = json!({ "groups": groups, "wanted_nodes": wanted_nodes, "nodes": nodes });
        if let Some(changed) = changed {
            document["changed"] = json!(changed);
        }
        output::print_json(&document)?;
    } else {
        output::print_line(format_args!("groups           {groups}"));
        output::print_line(format_args!("directory nodes  {} (wanted: {wanted_nodes})", nodes.len()));
        print_nodes(&nodes);
    }
    let statuses = nodes.iter().map(|node| Box::pin(client.node_status(node)));
    if changed.is_none() && !nodes.is_empty() && select_ok(statuses).await.is_err() {
        bail!("no directory node answers, so this is the last known state; start these nodes again");
    }
    Ok(ExitStatus::Done)
}

async fn wait_until_resized(client: &Client, args: &ResizeArgs) -> anyhow::Result<v1::ReadDirectoryResponse> {
    let started = Instant::now();
    // The answering node may not know of the change yet.
    let mut has_begun = false;
    loop {
        // A node that does not answer is no reason to stop waiting, because the leader continues the change.
        let problem = match client.directory().await {
            Ok(directory) if directory.wanted_nodes == args.nodes => {
                if directory.nodes.len() == args.nodes as usize {
                    return Ok(directory);
                }
                has_begun = true;
                String::new()
            }
            Ok(_) if has_begun => {
                bail!("another command has replaced this change; see `hearth directory show`")
            }
            Ok(_) => String::new(),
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
