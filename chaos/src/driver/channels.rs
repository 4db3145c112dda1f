//! Workload connections to the nodes. Faults change addresses, so workloads receive them through a `watch` channel.

use std::time::Duration;

use bytes::Bytes;
use hearth_client::{Client, ClientConfig};
use hearth_harness::TIMEOUT;
use hearth_proto::{GroupId, v1};
use tokio::sync::watch;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};
use v1::cluster_client::ClusterClient;
use v1::propose_command_response::Result as Answer;

/// Time after which connecting fails. A node behind a partition does not refuse a connection, but stays silent.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(300);
/// Interval and timeout of the pings that detect a connection without a peer.
const KEEP_ALIVE: Duration = Duration::from_secs(2);

/// gRPC channels to all nodes, in their order.
#[derive(Clone, Debug, Default)]
pub(super) struct NodeChannels {
    pub(super) cluster_id: Bytes,
    pub(super) addresses: Vec<String>,
    pub(super) channels: Vec<Channel>,
}

impl NodeChannels {
    /// Creates the channels. They connect on first use, and reconnect after errors.
    pub(super) fn connect(cluster_id: Bytes, addresses: Vec<String>) -> anyhow::Result<Self> {
        let mut channels = Vec::new();
        for address in &addresses {
            let endpoint = Endpoint::from_shared(format!("http://{address}"))?
                .tcp_nodelay(true)
                .connect_timeout(CONNECT_TIMEOUT)
                .http2_keep_alive_interval(KEEP_ALIVE)
                .keep_alive_timeout(KEEP_ALIVE)
                .keep_alive_while_idle(true);
            channels.push(endpoint.connect_lazy());
        }
        Ok(Self { cluster_id, addresses, channels })
    }

    /// Proposes a command once, to the node at position `node`, and returns its response. The call has no timeout.
    pub(super) async fn propose(
        &self,
        node: usize,
        group: GroupId,
        command: v1::Command,
    ) -> Result<Option<Answer>, Status> {
        // A request names the epoch of the cluster. It equals the cluster id, because the driver lets the cluster choose
        // that id.
        let epoch = self.cluster_id.clone();
        let request = v1::ProposeCommandRequest { epoch, group_id: group.0, command: Some(command) };
        let mut client = ClusterClient::new(self.channels[node].clone());
        let response = client.propose_command(request).await?;
        Ok(response.into_inner().result)
    }

    /// Returns the position of the node with this control address.
    pub(super) fn position_of(&self, address: &str) -> Option<usize> {
        self.addresses.iter().position(|node_address| node_address == address)
    }
}

/// A workload's client. It survives node restarts, and is replaced when node addresses change.
pub(super) struct WorkloadClient {
    nodes: watch::Receiver<NodeChannels>,
    /// Position of the client's local node.
    home: usize,
    uses_shared_memory: bool,
    client: Option<Client>,
}

impl WorkloadClient {
    pub(super) fn new(nodes: watch::Receiver<NodeChannels>, home: usize, uses_shared_memory: bool) -> Self {
        Self { nodes, home, uses_shared_memory, client: None }
    }

    /// Returns a client for the current addresses of the nodes. Reuses the previous client unless they have changed.
    pub(super) fn current(&mut self) -> anyhow::Result<Client> {
        if let Some(client) = &self.client
            && !self.nodes.has_changed()?
        {
            return Ok(client.clone());
        }

        // The first seed is the client's local node.
        let mut seeds = self.nodes.borrow_and_update().addresses.clone();
        seeds.rotate_left(self.home);
        let mut config = ClientConfig { deadline: TIMEOUT, ..ClientConfig::new(seeds) };
        if !self.uses_shared_memory {
            config.socket_dir = None;
        }
        let client = Client::new(config)?;
        self.client = Some(client.clone());
        Ok(client)
    }
}
