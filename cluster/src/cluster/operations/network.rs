//! The methods of [`Cluster`] about the network: the probes between nodes, their results, and the seeds.

use std::time::Duration;

use hearth_proto::v1::LinkPort;

use crate::cluster::Cluster;
use crate::membership::PortProtocol;
use crate::node::NetworkProblems;

impl Cluster {
    /// Probes the data ports of other nodes with `protocol`, as the member probes their control ports. Never returns.
    pub async fn probe_data_ports(&self, protocol: &impl PortProtocol) {
        self.0.prober.run(LinkPort::Data, protocol).await;
    }

    /// The faulty hosts and the failed links, according to the probes of this node and the reports of its peers. Only a
    /// directory node has reports about all nodes.
    pub fn network_problems(&self) -> NetworkProblems {
        self.0.node.links.problems()
    }

    /// The duration of the longest recent sync of this node's Raft log, if its syncs are too slow for a role.
    pub fn slow_sync_duration(&self) -> Option<Duration> {
        self.0.node.groups.slow_sync_duration()
    }

    /// The seeds of this node if none of them is a running member, and otherwise nothing.
    pub fn lost_seeds(&self) -> &[String] {
        self.0.seed_check.lost_seeds()
    }

    /// Whether a client with one of these addresses as its seed is meant for this cluster: the address is a seed of this
    /// node too, or that of a member that was not removed.
    pub fn recognizes_seed(&self, addresses: &[String]) -> bool {
        !addresses.is_empty() && self.0.seed_check.recognizes(addresses)
    }
}
