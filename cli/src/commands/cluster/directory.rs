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

/// Interval at which the progress of a resize is polled. The command ends up to this time after the resize.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Shows the directory nodes and the number of groups, after changing the nodes if the command is `resize`.
pub(crate) async fn directory(
    client: &Client,
    format: OutputFormat,
    command: DirectoryCommand,
) -> anyhow::Result<ExitStatus> {
    match command {
        DirectoryCommand::Show => show(client, format).await?,
        DirectoryCommand::Resize(args) => resize(client, format, &args).await?,
    }
    Ok(ExitStatus::Done)
}

/// Prints the directory nodes and the number of groups. Then fails if no directory node answers, because the printed
/// state may be outdated in that case.
async fn show(client: &Client, format: OutputFormat) -> anyhow::Result<()> {
    let directory = client.admin().directory().await?;
    match format {
        OutputFormat::Json => output::print_json(&directory_json(&directory))?,
        OutputFormat::Table => print_directory(&directory),
    }

    // `select_ok` panics without any call.
    if directory.nodes.is_empty() {
        return Ok(());
    }
    let status_calls = directory.nodes.iter().map(|node| Box::pin(client.admin().node_status(node)));
    let has_answer = select_ok(status_calls).await.is_ok();
    if !has_answer {
        bail!("no directory node answers, so this is the last known state; start these nodes again");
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
            // The answering node may not know of the change yet.
            Ok(_) => {}
            // A node that does not answer is no reason to stop waiting, because the leader continues the change.
            Err(error) => error_note = format!(" ({error})"),
        }

        if started.elapsed().as_secs() >= args.timeout_seconds {
            bail!(
                "the directory is not resized after {} s{error_note}. The change continues by itself; follow it with \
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
