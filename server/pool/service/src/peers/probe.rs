//! Probe messages for other nodes' data ports (INV-GRAY).

use std::time::Instant;

use hearth_cluster::{Cluster, PortProtocol, ProbeHandshake};
use hearth_fabric::{Connection, Transport};
use hearth_proto::limits::STALL_TIMEOUT;
use hearth_proto::{BlockKey, NodeId, v1};

use super::{connect_tcp, connection_options};

/// Asks for blocks that do not exist. Only the request is large, so each node tests one direction of a link.
pub struct DataPortProbe(pub Cluster);

impl PortProtocol for DataPortProbe {
    type Connection = Connection;

    async fn connect(&self, node: &v1::NodeRecord) -> ProbeHandshake<Connection> {
        let options = connection_options(&self.0);
        match connect_tcp(NodeId(node.node_id), node.data_address.clone(), options, distant_deadline()).await
        {
            Some(connection) => ProbeHandshake::Connected(connection),
            None => ProbeHandshake::Failed,
        }
    }

    async fn send(&self, connection: &mut Connection, size_bytes: usize) -> bool {
        let keys = vec![BlockKey([0; 32]); size_bytes / size_of::<BlockKey>()];
        connection.contains(keys, distant_deadline()).await.is_ok()
    }
}

/// Returns a deadline that the timeout of the probe precedes.
fn distant_deadline() -> Instant {
    Instant::now() + STALL_TIMEOUT
}
