//! Connections to cluster nodes: the known nodes, the transports to each, their measured bandwidth, and the blocks that
//! recent lookups missed.

mod bandwidth;
mod capacity;
mod node;
mod rdma;
mod recent_misses;
mod service_health;
mod speed;
mod stripes;
mod topology;

pub(crate) use bandwidth::{Transfer, TransferLog};
pub use capacity::ClusterCapacity;
pub(crate) use hearth_fabric::{ConnectionLease, TransferSpec};
pub(crate) use node::{ControlPeer, DataPeer, connection_options, rdma_routes};
pub(crate) use recent_misses::RecentMisses;
pub use service_health::NODE_HEALTH_TARGET;
pub(crate) use speed::{AVOIDED_FACTOR, Distance, ReadSource, best_rate, choose_source};
pub(crate) use stripes::distribute;
pub use topology::is_own_address;
pub(crate) use topology::{Failover, Topology, is_up};
