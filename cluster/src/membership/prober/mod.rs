//! Scheduling for the probes that test links between nodes (INV-GRAY). [`Links`] keeps the results.
//!
//! In each interval, a directory node probes the other directory nodes, a few suspect storage nodes, and the next storage
//! nodes in turn. A storage node probes the directory nodes only after one of them has probed it. The number of probes
//! therefore does not grow with the cluster.

mod control_port;
mod probe;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use hearth_proto::v1::{LinkPort, ProbeResult};
use hearth_proto::{NodeId, v1};
use tonic::Status;

use self::control_port::ControlPort;
use self::probe::Probe;
pub use self::probe::{PortProtocol, ProbeHandshake};
use super::Registration;
use crate::config::Tuning;
use crate::node::{ControlState, ControlView, Links, NodeParts};
use crate::state::{is_pending, is_retired, is_serving};

/// Storage nodes that a directory node probes in each interval without a suspicion.
const ROUTINE_TARGETS: usize = 2;
/// Suspect storage nodes that a directory node probes in each interval.
const SUSPECT_TARGETS_MAX: usize = 8;
/// Intervals between two probes of a data port that works. No role depends on that port.
const DATA_PORT_INTERVALS: u32 = 3;

/// Probes the ports of other nodes, and responds to their probes.
#[derive(Debug)]
pub(crate) struct Prober {
    tuning: Tuning,
    control: Arc<ControlState>,
    links: Arc<Links>,
    control_port: ControlPort,
    /// Whether a working connection is kept for the next probe. A TLS handshake costs each end up to 6 ms of CPU time.
    keeps_connections: bool,
    /// Number of probes that this node has received.
    received_count: AtomicU64,
}

/// Probe progress for one port.
struct ProbeRounds {
    port: LinkPort,
    /// Position of the next routine target among the storage nodes.
    position: usize,
    /// The value of `received_count` in the previous round.
    received_count: u64,
}

impl Prober {
    pub(crate) fn new(parts: &NodeParts, registration: Arc<Registration>) -> Self {
        Self {
            tuning: parts.tuning.clone(),
            control: parts.control.clone(),
            links: parts.links.clone(),
            control_port: ControlPort::new(parts, registration),
            keeps_connections: parts.config.tls.is_some(),
            received_count: AtomicU64::new(0),
        }
    }

    /// Responds to a message of another node's probe.
    pub(crate) fn respond(&self, request: v1::ProbeLinkRequest) -> Result<v1::ProbeLinkResponse, Status> {
        self.received_count.fetch_add(1, Ordering::Relaxed);
        self.control_port.respond(request)
    }

    /// Probes the control ports of other nodes. Never returns.
    pub(crate) async fn probe_control_ports(&self) {
        self.run(LinkPort::Control, &self.control_port).await;
    }

    /// Probes one port of other nodes in each interval. Never returns.
    pub(crate) async fn run(&self, port: LinkPort, protocol: &impl PortProtocol) {
        let mut ticks = tokio::time::interval(self.tuning.probe_interval());
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        // Directory nodes start at different storage nodes.
        let position = crc32fast::hash(&self.control.node_id().0.to_le_bytes()) as usize;
        let mut rounds = ProbeRounds { port, position, received_count: 0 };
        let mut probes = FuturesUnordered::new();
        let mut probed_nodes = BTreeSet::new();
        // Each connection with the end of its latest probe.
        let mut kept_connections = BTreeMap::new();
        let idle_max = self.tuning.probe_interval() * (DATA_PORT_INTERVALS + 1);
        loop {
            tokio::select! {
                biased;
                Some((node, connection)) = probes.next() => {
                    probed_nodes.remove(&node);
                    if let Some(connection) = connection && self.keeps_connections {
                        kept_connections.insert(node, (connection, Instant::now()));
                    }
                }
                _ = ticks.tick() => {
                    for target in self.choose_targets(&mut rounds) {
                        let node = NodeId(target.node_id);
                        if probed_nodes.insert(node) {
                            let connection = kept_connections.remove(&node).map(|(connection, _)| connection);
                            probes.push(self.probe(port, protocol, target, connection));
                        }
                    }
                    kept_connections.retain(|_, (_, used_at)| used_at.elapsed() < idle_max);
                }
            }
        }
    }

    /// Probes one node and records the result. `kept` is the connection of the previous probe. Returns the node's id, and the
    /// connection if the link works.
    async fn probe<P: PortProtocol>(
        &self,
        port: LinkPort,
        protocol: &P,
        target: v1::NodeRecord,
        kept: Option<P::Connection>,
    ) -> (NodeId, Option<P::Connection>) {
        let node = NodeId(target.node_id);
        let started_at = Instant::now();
        let has_failed = self.links.latest_probe(port, node).is_some_and(|(_, is_working)| !is_working);
        let probe = Probe {
            protocol,
            node: &target,
            address: if port == LinkPort::Data { &target.data_address } else { &target.control_address },
            timeout: self.tuning.probe_timeout(),
            is_thorough: has_failed,
        };
        if let Some(mut connection) = kept
            && probe.confirm(&mut connection).await
        {
            self.links.record_probe(port, &target, ProbeResult::Working, started_at);
            return (node, Some(connection));
        }

        let Some((result, connection)) = probe.run().await else { return (node, None) };
        self.links.record_probe(port, &target, result, started_at);
        if result != ProbeResult::Working {
            tracing::debug!(%node, ?port, ?result, "a probe failed");
            return (node, None);
        }
        (node, connection)
    }

    /// Returns the nodes to probe in the next round. The list may name a node twice.
    fn choose_targets(&self, rounds: &mut ProbeRounds) -> Vec<v1::NodeRecord> {
        let mut suspects = self.links.diagnosis().suspects();
        suspects.extend(self.links.late_nodes());
        let received_count = self.received_count.load(Ordering::Relaxed);
        let was_probed = std::mem::replace(&mut rounds.received_count, received_count) != received_count;

        let own_id = self.control.node_id();
        let control = self.control.read();
        let is_directory_node = control.has_member(own_id);
        if control.is_retired(own_id) || !(is_directory_node || was_probed) {
            return Vec::new();
        }
        let directory_nodes =
            control.members().all().filter_map(|node| control.node(node)).collect::<Vec<_>>();
        let mut targets: Vec<v1::NodeRecord> = directory_nodes
            .into_iter()
            .filter(|node| node.node_id != own_id.0 && should_run(node))
            .cloned()
            .collect();
        if is_directory_node {
            targets.extend(choose_storage_nodes(&control, &suspects, &mut rounds.position));
        }
        drop(control);

        if rounds.port == LinkPort::Data {
            targets.retain(|target| {
                let node = NodeId(target.node_id);
                suspects.contains(&node) || self.is_data_probe_due(node)
            });
        }
        targets
    }

    fn is_data_probe_due(&self, node: NodeId) -> bool {
        let interval = self.tuning.probe_interval();
        let Some((probed_at, _)) = self.links.latest_probe(LinkPort::Data, node) else { return true };
        probed_at.elapsed() + interval / 2 >= interval * DATA_PORT_INTERVALS
    }
}

/// Returns the `suspects` among the storage nodes, and the next ones from `position` on, which it advances.
fn choose_storage_nodes(
    control: &ControlView<'_>,
    suspects: &BTreeSet<NodeId>,
    position: &mut usize,
) -> Vec<v1::NodeRecord> {
    let members = control.members();
    let storage_nodes: Vec<&v1::NodeRecord> =
        control.nodes().filter(|node| should_run(node) && !members.contains(NodeId(node.node_id))).collect();

    let mut targets = storage_nodes.clone();
    targets.retain(|node| suspects.contains(&NodeId(node.node_id)));
    // Nodes that have been down for long must not displace one that has just failed.
    targets.sort_by_key(|node| (!is_serving(node), Reverse(node.changed_at_ms)));
    targets.truncate(SUSPECT_TARGETS_MAX);

    for _ in 0..ROUTINE_TARGETS.min(storage_nodes.len()) {
        *position = (*position + 1) % storage_nodes.len();
        targets.push(storage_nodes[*position]);
    }
    targets.into_iter().cloned().collect()
}

/// Whether a node is expected to run at addresses that a leader has verified.
fn should_run(node: &v1::NodeRecord) -> bool {
    !is_pending(node) && !is_retired(node) && !node.is_stopping
}
