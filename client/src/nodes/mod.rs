//! Connections to the nodes of a cluster: the known nodes, the transports to each, and their measured
//! bandwidth.

mod bandwidth;
mod connections;
mod node;
mod rdma;
mod service_health;
mod speed;
mod topology;

pub(crate) use bandwidth::TransferLog;
pub(crate) use connections::{TransferSpec, distribute};
pub(crate) use node::{ControlPeer, DataPeer, connection_options};
pub(crate) use rdma::parse_addresses;
pub use service_health::NODE_HEALTH_TARGET;
pub(crate) use speed::{AVOIDED_FACTOR, ReadSource, best_rate, choose_source};
pub(crate) use topology::{Failover, Topology};
