//! The channel to a node's gRPC services.

use hearth_proto::limits::{KEEP_ALIVE_INTERVAL, KEEP_ALIVE_TIMEOUT};
use hearth_tls::Tls;
use tonic::transport::Channel;

use crate::config::CONNECT_TIMEOUT;
use crate::health::NodeService;
use crate::nodes::service_health::ServiceHealth;

/// The gRPC services at one address.
pub(crate) struct ControlPeer {
    pub(crate) address: String,
    pub(crate) channel: Channel,
    pub(crate) health: ServiceHealth,
}

impl ControlPeer {
    /// Creates a channel that connects on first use; `None` if the address is malformed.
    pub(crate) fn new(address: &str, tls: Option<&Tls>) -> Option<Self> {
        let endpoint = hearth_tls::grpc_endpoint(address).ok()?;
        let endpoint = endpoint
            .connect_timeout(CONNECT_TIMEOUT)
            .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
            .keep_alive_timeout(KEEP_ALIVE_TIMEOUT);
        let channel = hearth_tls::connect_grpc_lazy(&endpoint, tls);
        let health = ServiceHealth::new(NodeService::Control, address);
        Some(Self { address: address.to_owned(), channel, health })
    }
}
