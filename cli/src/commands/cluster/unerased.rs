//! The removed and replaced nodes whose drives may still have blocks, as `purge` and `node remove` show them.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures::future::join_all;
use hearth_client::{CallError, Client};
use hearth_proto::{NodeId, v1};
use hearth_text::size;
use serde::Serialize;

use crate::output;

/// How long a node that has responded counts as running without a further response. An erasure keeps its host busy, and a
/// node that restarts continues it.
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// What an operator can do about drives that are not erased.
pub(crate) const REMEDY: &str = "start such a node with its drives, so that it erases them, or destroy the drives and run \
    `hearth node declare-destroyed ID`";
/// The explanation for a response without the list of unerased nodes.
pub(crate) const UNKNOWN_LIST: &str = "the node that responded runs Hearth 0.1.0, which does not list the drives of removed nodes; upgrade all nodes";

/// The cluster's list of unerased nodes.
#[derive(Serialize)]
pub(crate) struct UnerasedNodes {
    /// The nodes that have missed the most purges.
    pub(crate) named: Vec<UnerasedNode>,
    pub(crate) unnamed_count: u64,
}

/// A removed or replaced node whose drives may still have blocks.
#[derive(Serialize)]
pub(crate) struct UnerasedNode {
    node_id: u64,
    pub(crate) name: String,
    address: String,
    /// Whether the node responds, so that its erasure continues.
    pub(crate) is_running: bool,
    /// Whether the drives may have blocks of a purge, because the node has left before it finished the last one.
    pub(crate) has_purged_blocks: bool,
    /// The time until the drives are erased, if the node has measured its rate.
    pub(crate) eta_seconds: Option<u64>,
    pub(crate) progress: String,
}

/// Polls the purges and the unerased nodes, and remembers the latest response of each removed node.
#[derive(Default)]
pub(crate) struct ErasurePoller {
    responses: BTreeMap<u64, (Instant, v1::PurgeProgress)>,
}

impl ErasurePoller {
    /// Returns the cluster's purges and its unerased nodes, or only `node` of those. The second value is `None` if the
    /// responding node is too old to list them.
    pub(crate) async fn read(
        &mut self,
        client: &Client,
        node: Option<NodeId>,
    ) -> Result<(v1::ListPurgesResponse, Option<UnerasedNodes>), CallError> {
        let mut state = client.admin().purges(node).await?;
        let mut calls = Vec::new();
        for entry in state.unerased_nodes.iter().flat_map(|list| &list.named) {
            // Only the removal by an operator starts an erasure.
            if let Some(removed) = &entry.node
                && is_removed(removed)
                && !entry.is_expired
            {
                calls.push(client.admin().node_status(removed));
            }
        }
        let mut has_silent_node = false;
        for result in join_all(calls).await {
            match result {
                Ok(status) => {
                    self.responses
                        .insert(status.node_id, (Instant::now(), status.purge_progress.unwrap_or_default()));
                }
                Err(_) => has_silent_node = true,
            }
        }
        self.responses.retain(|_, (received_at, _)| received_at.elapsed() < SILENCE_MAX);
        // A node reports its erasure and then stops, which may have happened since the first call.
        if has_silent_node {
            state = client.admin().purges(node).await?;
        }

        let Some(list) = state.unerased_nodes.take() else { return Ok((state, None)) };
        let last_purge_id = state.purges.last().map_or(0, |purge| purge.id);
        let named =
            list.named.into_iter().map(|entry| describe(entry, &self.responses, last_purge_id)).collect();
        Ok((state, Some(UnerasedNodes { named, unnamed_count: list.unnamed_count })))
    }
}

impl UnerasedNodes {
    /// Prints the nodes, if there are any.
    pub(crate) fn print(&self) {
        if self.named.is_empty() {
            return;
        }
        let rows = self.named.iter().map(|node| {
            let purged_blocks = if node.has_purged_blocks { "possibly" } else { "none" };
            let id = node.node_id.to_string();
            vec![id, node.name.clone(), node.address.clone(), purged_blocks.into(), node.progress.clone()]
        });
        output::print_table(&["ID", "UNERASED NODE", "ADDRESS", "PURGED BLOCKS", "STATE"], rows);
        if self.unnamed_count > 0 {
            output::print_line(format_args!("{} more nodes have left unerased", self.unnamed_count));
        }
        if self.named.iter().any(|node| !node.is_running) {
            output::print_line(format_args!("these nodes have left with blocks on their drives; {REMEDY}"));
        }
    }
}

fn is_removed(node: &v1::Node) -> bool {
    node.state() == v1::NodeState::Removed
}

fn describe(
    entry: v1::UnerasedNode,
    responses: &BTreeMap<u64, (Instant, v1::PurgeProgress)>,
    last_purge_id: u64,
) -> UnerasedNode {
    let node = entry.node.unwrap_or_default();
    let response = responses.get(&node.node_id).map(|(_, progress)| progress);
    let progress = match response {
        Some(progress) => describe_progress(progress),
        None if entry.is_expired => "removed for its absence".into(),
        None if is_removed(&node) => "removed, and does not respond".into(),
        None => "replaced".into(),
    };
    UnerasedNode {
        node_id: node.node_id,
        name: node.name,
        address: node.control_address,
        is_running: response.is_some(),
        has_purged_blocks: entry.purge_id < last_purge_id,
        eta_seconds: response.map(|progress| progress.eta_seconds).filter(|seconds| *seconds > 0),
        progress,
    }
}

fn describe_progress(progress: &v1::PurgeProgress) -> String {
    let step = &progress.step;
    let left = size::format(progress.left_bytes);
    match progress.eta_seconds {
        _ if progress.left_bytes == 0 => step.clone(),
        0 => format!("{step}, at most {left} left"),
        seconds @ 1..120 => format!("{step}, at most {left} left, about {seconds} s"),
        seconds => format!("{step}, at most {left} left, about {} min", seconds.div_ceil(60)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_progress_has_the_remaining_time_once_it_is_measured() {
        for (left_bytes, eta_seconds, text) in [
            (0, 0, "erasing"),
            (1 << 30, 0, "erasing, at most 1.0 GiB left"),
            (1 << 30, 7, "erasing, at most 1.0 GiB left, about 7 s"),
            (1 << 40, 7_201, "erasing, at most 1.0 TiB left, about 121 min"),
        ] {
            let progress =
                v1::PurgeProgress { step: "erasing".into(), left_bytes, eta_seconds, ..Default::default() };
            assert_eq!(describe_progress(&progress), text);
        }
    }
}
