//! The cluster's other nodes: which ones are serving, and gRPC channels to them.

use std::time::Duration;

use hearth_cluster::Cluster;
use hearth_proto::limits::{KEEP_ALIVE_INTERVAL, KEEP_ALIVE_TIMEOUT};
use hearth_proto::{NamespaceId, v1};
use tonic::Request;
use tonic::transport::Channel;

/// Returns a channel that connects when it is first used, within `connect_timeout`. Returns `None` if the
/// address is invalid.
pub fn open_channel(cluster: &Cluster, address: &str, connect_timeout: Duration) -> Option<Channel> {
    let endpoint = hearth_tls::grpc_endpoint(address).ok()?;
    let endpoint = endpoint
        .connect_timeout(connect_timeout)
        .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(KEEP_ALIVE_TIMEOUT);
    Some(hearth_tls::connect_grpc_lazy(&endpoint, cluster.tls()))
}

/// Returns a request that another node executes in `namespace`; `None` if that namespace has been deleted.
pub fn request_in<T>(cluster: &Cluster, namespace: NamespaceId, message: T) -> Option<Request<T>> {
    let mut request = Request::new(message);
    if namespace != NamespaceId::DEFAULT {
        let name = cluster.namespace_name(namespace)?;
        request.metadata_mut().insert(NamespaceId::HEADER, name.parse().ok()?);
    }
    Some(request)
}

/// Whether a node serves its blocks.
pub fn is_serving(node: &v1::Node) -> bool {
    matches!(node.state(), v1::NodeState::Up | v1::NodeState::Draining)
}
