//! RDMA connections between two hosts: byte streams, and whole-block transfers.
//!
//! [`channel`] sends bytes as messages. In [`transfers`] the devices read and write blocks by themselves. Both use
//! [`crate::drivers::verbs`]. On a host without RDMA everything here fails with [`VerbsError`], and the rest of the
//! crate works.

mod bare;
mod channel;
mod class;
mod connect;
mod credit;
mod device;
mod handshake;
mod routes;
mod source;
#[cfg(test)]
mod tests;
mod transfers;

pub use crate::drivers::verbs::{VerbsError, has_rdma_device};
pub use bare::measure_rdma_writes;
pub use channel::rdma_message_bytes_max;
pub(crate) use channel::{CHANNEL_BYTES, RdmaChannel};
pub use class::RdmaClass;
pub(crate) use connect::{ConnectionRequest, PeerAuthentication, RdmaConnectError, connect, resolve};
pub use connect::{ListenError, RdmaListener};
pub(crate) use device::RegisteredDevice;
pub use routes::{RdmaRoute, RdmaRoutes};
pub use source::{
    DeviceNames, HostPorts, InvalidSelection, ParseDevicesError, PortState, RdmaDevices,
    limit_rdma_addresses, split_rdma_addresses,
};
pub(crate) use transfers::{ExposedMemory, RdmaTransfers};
