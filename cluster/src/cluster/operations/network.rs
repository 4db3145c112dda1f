//! Network methods of [`Cluster`]: probes between nodes, probe results, and seeds.

use std::time::Duration;

use hearth_proto::v1::LinkPort;

use crate::cluster::Cluster;
use crate::membership::PortProtocol;
use crate::node::NetworkProblems;

impl Cluster {
    /// Probes other nodes' data ports with `protocol`, as the member probes their control ports. Never returns.
    pub async fn probe_data_ports(&self, protocol: &impl PortProtocol) {
        self.0.prober.run(LinkPort::Data, protocol).await;
    }

    /// The faulty hosts and the failed links, according to local probes and peer reports. Only a directory node has reports
    /// about all nodes.
    pub fn network_problems(&self) -> NetworkProblems {
        self.0.node.links.problems()
    }

    /// The longest recent sync time of the local Raft log, if syncs are too slow for this node to hold a role.
    pub fn slow_sync_duration(&self) -> Option<Duration> {
        self.0.node.groups.slow_sync_duration()
    }

    /// This node's seeds if none of them is a running member; otherwise empty.
    pub fn lost_seeds(&self) -> &[String] {
        self.0.seed_check.lost_seeds()
    }

    /// Whether a client with one of these addresses as its seed is meant for this cluster: the address is also one of this
    /// node's seeds, or belongs to a member that was not removed.
    pub fn recognizes_seed(&self, addresses: &[String]) -> bool {
        !addresses.is_empty() && self.0.seed_check.recognizes(addresses)
    }
}
