//! `purge`, and the progress of the purge that `namespace delete` starts.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::Context;
use bytes::Bytes;
use futures::future::join_all;
use hearth_client::Client;
use hearth_proto::{LayoutId, v1};
use serde_json::json;

use crate::args::{OutputFormat, PurgeArgs, PurgeWaitArgs};
use crate::exit::{BadRequest, ExitStatus};
use crate::output;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Pending nodes that are asked for their progress.
const DESCRIBED_NODES_MAX: usize = 16;

/// Starts a purge and waits for it, or shows the earlier ones.
pub(crate) async fn purge(
    client: &Client,
    format: OutputFormat,
    args: PurgeArgs,
) -> anyhow::Result<ExitStatus> {
    let (tags, subject) = match (args.model, args.layout_model, args.layout) {
        (Some(model), ..) => {
            (tags_of_served_model(client, &args.namespace, &model).await?, format!("model {model}"))
        }
        (_, Some(model), _) => (vec![LayoutId::model_tag(&model).to_vec().into()], format!("model {model}")),
        (.., Some(layout)) => (vec![layout.tag().to_vec().into()], format!("layout {layout}")),
        _ => {
            let state = client.purges().await?;
            print_state(client, format, &state, false).await?;
            return Ok(if is_finished(&state) { ExitStatus::Done } else { ExitStatus::Failed });
        }
    };
    for tag in &tags {
        client.start_purge(v1::StartPurgeRequest { tag: tag.clone(), subject: subject.clone() }).await?;
    }
    follow(client, format, &tags, &args.wait).await
}

/// Returns the tags of all layouts that the engines of a namespace have registered under a served name. Those of other
/// namespaces do not count, because a tenant could register any tag under this name.
async fn tags_of_served_model(client: &Client, namespace: &str, name: &str) -> anyhow::Result<Vec<Bytes>> {
    let mut models = client.served_models().await?;
    models.retain(|model| model.namespace == namespace);
    let named = models.iter().filter(|model| model.name == name);
    let tags: BTreeSet<&Bytes> = named.flat_map(|model| &model.purge_tags).collect();
    if tags.is_empty() {
        let with_layouts = models.iter().filter(|model| !model.purge_tags.is_empty());
        let known: BTreeSet<&str> = with_layouts.map(|model| model.name.as_str()).collect();
        return Err(BadRequest(format!(
            "no engine of the namespace {namespace:?} has registered the model {name:?}, so nothing was erased; the served \
             names are {:?}. For a tenant's model, use --namespace, and for blocks that no engine has stored, --layout-model",
            Vec::from_iter(known)
        ))
        .into());
    }
    Ok(tags.into_iter().cloned().collect())
}

/// Shows the progress of the purges of `tags` until only nodes that are down have not finished them.
pub(crate) async fn follow(
    client: &Client,
    format: OutputFormat,
    tags: &[Bytes],
    wait: &PurgeWaitArgs,
) -> anyhow::Result<ExitStatus> {
    let (started, mut last_line) = (Instant::now(), String::new());
    loop {
        let mut state =
            client.purges().await.context("the purge continues; follow it with `hearth purge --status`")?;
        state.purges.retain(|purge| tags.contains(&purge.tag));
        let running = state.pending_nodes.iter().find(|node| node.state() != v1::NodeState::Down);
        if let Some(node) = running.filter(|_| started.elapsed().as_secs() < wait.timeout_seconds) {
            let line = format!(
                "pending nodes: {}; {}: {}",
                state.pending_nodes.len(),
                node.name,
                progress_of(client, node).await
            );
            if line != last_line {
                eprintln!("{line}");
                last_line = line;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
            continue;
        }
        print_state(client, format, &state, true).await?;
        let has_found_nothing = is_finished(&state) && state.purges.iter().all(|purge| purge.blocks == 0);
        return match state.purges.first() {
            _ if running.is_some() => Ok(ExitStatus::Failed),
            Some(v1::Purge { subject, tag, .. }) if !tag.is_empty() && has_found_nothing => {
                Err(BadRequest(format!("no node had blocks of the {subject}; check the name")).into())
            }
            _ => Ok(ExitStatus::Done),
        };
    }
}

/// Whether no node is pending, apart from replaced nodes, which have usually lost their disks.
fn is_finished(state: &v1::ListPurgesResponse) -> bool {
    state.pending_nodes.iter().all(|node| node.is_replaced)
}

async fn progress_of(client: &Client, node: &v1::Node) -> String {
    if node.is_replaced {
        return "replaced; it erases the blocks if it returns".into();
    }
    if node.state() == v1::NodeState::Down {
        return "down; it erases the blocks when it returns".into();
    }
    match client.node_status(node).await {
        Ok(status) if status.purge_progress.is_empty() => "starting".into(),
        Ok(status) => status.purge_progress,
        Err(error) => error.to_string(),
    }
}

async fn print_state(
    client: &Client,
    format: OutputFormat,
    state: &v1::ListPurgesResponse,
    changed: bool,
) -> anyhow::Result<()> {
    let described =
        join_all(state.pending_nodes.iter().take(DESCRIBED_NODES_MAX).map(|node| progress_of(client, node)))
            .await;
    let pending =
        state.pending_nodes.iter().zip(described.into_iter().chain(std::iter::repeat(String::new())));
    if format == OutputFormat::Json {
        let purges: Vec<_> = state.purges.iter().map(|purge| json!({ "subject": purge.subject, "started_at_ms": purge.id, "blocks": purge.blocks })).collect();
        let pending: Vec<_> =
            pending.map(|(node, progress)| json!({ "name": node.name, "progress": progress })).collect();
        output::print_json(&json!({ "changed": changed, "purges": purges, "pending_nodes": pending }))?;
        return Ok(());
    }
    output::print_table(
        &["PURGE", "ERASED BLOCKS"],
        state.purges.iter().map(|purge| vec![purge.subject.clone(), purge.blocks.to_string()]),
    );
    if state.pending_nodes.is_empty() {
        output::print_line("no node is pending");
    } else {
        output::print_table(
            &["PENDING NODE", "PROGRESS"],
            pending.map(|(node, progress)| vec![node.name.clone(), progress]),
        );
        output::print_line("follow these nodes with `hearth purge --status`");
    }
    Ok(())
}
