//! RDMA addresses, derived from the node's settings and the host's NICs.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use hearth_fabric::{RdmaDevices, has_rdma_device};

use super::{Config, RdmaListen};

/// Why a node that is meant to use RDMA has no address for it. Each message names the fix.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RdmaUnused {
    /// The node has TLS, and the operator has not permitted unencrypted payloads.
    #[error(
        "RDMA does not encrypt the bytes of blocks, so a node with TLS needs the setting rdma_unencrypted = true to use it"
    )]
    NotPermitted,
    /// No selected NIC can be addressed.
    #[error(
        "this host has no InfiniBand port that is up, and no RoCE device with an IP address; check `rdma link` and \
         --rdma-devices"
    )]
    NoAddress,
}

impl Config {
    /// Returns the addresses at which the node listens for RDMA. The list is empty if the node is not meant to use RDMA.
    /// `data_port` is the port to which the block service is bound. RDMA has its own port space, separate from TCP's.
    ///
    /// # Errors
    /// [`RdmaUnused`]: the node serves blocks over TCP.
    pub fn rdma_addresses(&self, data_port: u16) -> Result<Vec<SocketAddr>, RdmaUnused> {
        let mut addresses = match &self.rdma_listen {
            RdmaListen::Auto if self.wants_rdma() && has_rdma_device() => {
                vec![SocketAddr::new(self.any_address(), data_port)]
            }
            RdmaListen::Auto | RdmaListen::Off => return Ok(Vec::new()),
            RdmaListen::Addresses(addresses) => addresses.clone(),
        };
        if let [wildcard] = addresses[..]
            && wildcard.ip().is_unspecified()
        {
            addresses = self.rdma_devices.listen_addresses(wildcard);
        }

        if addresses.is_empty() {
            return Err(RdmaUnused::NoAddress);
        }
        if self.tls_dir.is_some() && !self.rdma_unencrypted {
            return Err(RdmaUnused::NotPermitted);
        }
        Ok(addresses)
    }

    /// Returns the devices among which the node chooses by itself; `None` if the operator has named its addresses.
    pub(crate) fn chosen_rdma_devices(&self) -> Option<&RdmaDevices> {
        let is_choosing = match &self.rdma_listen {
            RdmaListen::Auto => true,
            RdmaListen::Off => false,
            RdmaListen::Addresses(addresses) => {
                matches!(addresses[..], [address] if address.ip().is_unspecified())
            }
        };
        if is_choosing { Some(&self.rdma_devices) } else { None }
    }

    /// Whether the node is meant to use the RDMA devices that its host has or gains.
    pub(crate) fn wants_rdma(&self) -> bool {
        match self.rdma_listen {
            RdmaListen::Auto => !self.data_listen.ip().is_loopback() && self.rdma_devices != RdmaDevices::Off,
            RdmaListen::Off => false,
            RdmaListen::Addresses(_) => true,
        }
    }

    /// Returns the unspecified address of the family that the block service uses.
    fn any_address(&self) -> IpAddr {
        match self.data_listen {
            SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        }
    }
}
