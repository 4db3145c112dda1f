//! `recover`: restores a cluster that has lost its majority, from a stopped node.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use hearth_client::Tls;
use hearth_cluster::{DataDir, Survivor};
use hearth_server::formats::check_membership_formats;
use serde_json::json;

use crate::args::{OutputFormat, RecoverArgs};
use crate::exit::{BadRequest, ExitStatus};
use crate::output;

/// Runs `hearth recover` on a stopped node's data directory, so that a cluster that has lost its majority continues with this
/// node alone. Prints what the cluster would lose. Recovers only with `--yes`.
pub(crate) async fn recover(
    format: OutputFormat,
    args: RecoverArgs,
    tls_dir: Option<&Path>,
) -> anyhow::Result<ExitStatus> {
    check_owner(&args.data_dir)?;
    let tls = tls_dir.map(Tls::read).transpose()?;
    check_membership_formats(&args.data_dir)?;
    let data_dir = DataDir::open_existing(&args.data_dir)?;
    let survivor = Survivor::open(data_dir, &args.join.concat(), tls.as_ref()).await?;

    if format == OutputFormat::Table {
        print_losses(&survivor)?;
    }
    // The recovery consumes the survivor, so the report is built first.
    let mut report = losses_json(&survivor);
    report["recovered"] = json!(args.yes);
    if args.yes {
        survivor.recover()?;
    }

    if format == OutputFormat::Json {
        output::print_json(&report)?;
    } else if args.yes {
        output::print_line("The cluster is recovered. Start hearthd on this node, then the others.");
    } else {
        output::print_line("Nothing was changed. To recover the cluster, run this command again with --yes.");
    }
    Ok(ExitStatus::Done)
}

/// Checks that this process runs as the data directory's owner. hearthd could not open the files that another user, such as
/// root, creates there.
fn check_owner(data_dir: &Path) -> Result<(), BadRequest> {
    let identity_file = data_dir.join("identity.json");
    let path = identity_file.display();
    let metadata = std::fs::metadata(&identity_file)
        .map_err(|error| BadRequest(format!("--data-dir is not a node's data directory: {path}: {error}")))?;

    let owner = metadata.uid();
    if owner != rustix::process::geteuid().as_raw() {
        return Err(BadRequest(format!(
            "{path} belongs to user {owner}; run this command as that user (sudo -u '#{owner}')"
        )));
    }
    Ok(())
}

/// Returns the nodes that the recovery removes, and the time of the last change that it keeps.
fn losses_json(survivor: &Survivor) -> serde_json::Value {
    let mut removed_nodes = Vec::new();
    for other in survivor.others() {
        removed_nodes.push(json!({
            "node_id": other.node.0,
            "name": other.name,
            "address": other.address,
            "is_running": other.is_running,
        }));
    }
    json!({
        "cluster_id": survivor.cluster_id().to_string(),
        "node_id": survivor.node_id().0,
        "removed_nodes": removed_nodes,
        "last_change_ms": survivor.last_change_ms(),
    })
}

/// Prints what a recovery loses: the other nodes, recent metadata changes, and the blocks on unresponsive nodes.
fn print_losses(survivor: &Survivor) -> anyhow::Result<()> {
    let now_ms = SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis() as u64;
    let age_seconds = now_ms.saturating_sub(survivor.last_change_ms()) / 1_000;
    let cluster = survivor.cluster_id();
    let node = survivor.node_id();
    let name = survivor.name();

    output::print_line(format_args!("Cluster {cluster} continues with node {node} {name} alone. It loses:"));
    for other in survivor.others() {
        let outcome =
            if other.is_running { "runs, and joins again with its blocks" } else { "does not respond" };
        output::print_line(format_args!(
            "- node {} {} at {}, which {outcome}",
            other.node, other.name, other.address
        ));
    }
    output::print_line(format_args!(
        "- namespaces, pins and policies that were changed after the last change that this node knows, {age_seconds} s \
         ago"
    ));
    output::print_line("- blocks that only unresponsive nodes have, until these nodes return");
    output::print_line(
        "No drive is erased. `hearth purge --status` lists the nodes with drives that have not returned.",
    );
    Ok(())
}
