//! The node on this host as a substitute for seeds that no longer exist, for example after an autoscaler has replaced them.
//!
//! A host may have nodes from several clusters, so the node must prove that it belongs to the client's cluster (INV-MEMBER).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use futures::future::join_all;
use hearth_fabric::local_control_addresses;
use hearth_proto::v1;
use hearth_proto::v1::directory_client::DirectoryClient;
use tokio::time::timeout_at;

use super::halfway_to;
use crate::config::ClientConfig;
use crate::health::NodeFailures;
use crate::nodes::{ControlPeer, Topology};

/// Whether `failures` show only that the called nodes are absent, and no mistake in the configuration.
pub(super) fn are_all_absent(failures: &NodeFailures) -> bool {
    failures.iter().all(|failure| failure.cause.is_absence())
}

/// Returns a node on this host with its node list, if it is verifiably in the client's cluster: it has the cluster id that
/// the client knows, or it recognizes one of the client's seeds. Returns `None` if nodes from two clusters do so.
pub(super) async fn find_local_seed(
    config: &ClientConfig,
    topology: &Topology,
    deadline: Instant,
) -> Option<(Arc<ControlPeer>, v1::ListNodesResponse)> {
    let mut addresses = local_control_addresses(config.socket_dir.as_ref()?);
    addresses.retain(|address| !config.seeds.contains(address));
    if addresses.is_empty() {
        return None;
    }

    // The rest of the time is for the search for a wrong port.
    let deadline = halfway_to(deadline);
    let request = v1::ListNodesRequest { seeds: resolve_seeds(&config.seeds, halfway_to(deadline)).await };
    let calls = addresses.iter().map(async |address| {
        let peer = Arc::new(ControlPeer::new(address, config.tls.as_ref())?);
        let mut service = DirectoryClient::new(peer.channel.clone());
        let response = timeout_at(deadline.into(), service.list_nodes(request.clone())).await.ok()?.ok()?;
        Some((peer, response.into_inner()))
    });
    let mut answers: Vec<_> = join_all(calls).await.into_iter().flatten().collect();

    let known_cluster = topology.cluster();
    answers.retain(|(_, answer)| match &known_cluster {
        Some(cluster) => answer.cluster_id == cluster.id.0[..],
        None => answer.recognizes_seed && !answer.is_suspended,
    });
    let clusters: BTreeSet<_> = answers.iter().map(|(_, answer)| answer.cluster_id.clone()).collect();
    if clusters.len() > 1 {
        return None;
    }
    answers.into_iter().min_by_key(|(_, answer)| answer.is_detached)
}

/// Returns the seeds, followed by the addresses to which their names resolve by `deadline`.
async fn resolve_seeds(seeds: &[String], deadline: Instant) -> Vec<String> {
    let resolutions = seeds.iter().map(|seed| timeout_at(deadline.into(), tokio::net::lookup_host(seed)));
    let resolved = join_all(resolutions).await.into_iter().flatten().flatten().flatten();
    seeds.iter().cloned().chain(resolved.map(|address| address.to_string())).collect()
}
