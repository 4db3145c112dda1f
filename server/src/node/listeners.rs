//! Listening sockets of a node, and the addresses that the node advertises for them.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs, UdpSocket};
use std::ops::Range;
use std::time::Duration;

use hearth_cluster::NodeAddresses;
use hearth_fabric::{RdmaDevices, RdmaInterface, RdmaListener, TransferMemory, VerbsError};
use hearth_proto::limits::CONNECTIONS_MAX;
use tokio::net::{TcpListener, TcpSocket};

use super::data_plane::DataPlane;
use super::{Endpoints, NodeError};
use crate::config::Config;
use crate::peers::OwnRails;

/// Timeout of resolving a seed.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(2);

/// All network listeners of a node. The Unix socket for clients on the same host is opened separately.
pub(crate) struct Listeners {
    pub(crate) control: TcpListener,
    pub(crate) http: TcpListener,
    pub(crate) probes: Option<TcpListener>,
    pub(crate) blocks: BlockListeners,
}

/// Listeners that serve blocks or report them.
pub(crate) struct BlockListeners {
    pub(crate) data: TcpListener,
    /// `None` without an RDMA device. Clients then use TCP (INV-HARMLESS).
    pub(crate) rdma: Option<RdmaListener>,
}

impl BlockListeners {
    /// Registers the arena with the advertised RDMA devices, for clients and for copies to other nodes. If a device cannot
    /// register it, the node uses TCP alone and removes the devices from `addresses`.
    pub(crate) async fn register_rdma(
        &mut self,
        data_plane: &DataPlane,
        arena: Range<usize>,
        addresses: &mut NodeAddresses,
    ) -> Option<OwnRails> {
        let (listener, advertised) = (self.rdma.take()?, addresses.rdma.take()?);
        let register = move || {
            let (memory, mut devices) = (TransferMemory::of_arena(arena.clone()), Vec::new());
            for address in advertised.split(',').flat_map(ToSocketAddrs::to_socket_addrs).flatten() {
                match listener.register_arena(address, arena.clone()) {
                    Ok(()) => devices.push(address),
                    Err(error @ VerbsError::Registration { .. }) => {
                        tracing::warn!(%error, %address, "blocks use TCP instead of RDMA");
                        return None;
                    }
                    Err(error) => {
                        tracing::warn!(%error, %address, "no RDMA device has this advertised address");
                    }
                }
            }
            if let Err(error) = devices.iter().try_for_each(|address| memory.register_rdma(*address)) {
                tracing::warn!(%error, "copies to other nodes use TCP instead of RDMA");
                return Some((listener, advertised, None));
            }
            let devices = match devices.is_empty() {
                true => RdmaDevices::Auto,
                false => RdmaDevices::Addresses(devices.iter().map(SocketAddr::ip).collect()),
            };
            Some((listener, advertised, Some(OwnRails { memory, devices })))
        };
        let (listener, advertised, own_rails) = data_plane.handle().spawn_blocking(register).await.ok()??;
        (self.rdma, addresses.rdma) = (Some(listener), Some(advertised));
        own_rails
    }
}

impl Listeners {
    pub(crate) fn bind(config: &Config, data_plane: &DataPlane) -> Result<Self, NodeError> {
        let bind =
            |setting, address| listen(address).map_err(|source| NodeError::Bind { setting, address, source });
        let probes = match config.probe_listen {
            Some(address) => Some(bind("--probe-listen", address)?),
            None => None,
        };
        Ok(Self {
            control: bind("--listen", config.listen)?,
            http: bind("--http-listen", config.http_listen)?,
            probes,
            blocks: BlockListeners {
                data: bind("--data-listen", config.data_listen)?,
                rdma: bind_rdma(data_plane, config),
            },
        })
    }

    pub(crate) fn endpoints(&self) -> Result<Endpoints, NodeError> {
        let address = |listener: &TcpListener| {
            listener.local_addr().map_err(|e| NodeError::Listener { service: "new", problem: e.to_string() })
        };
        Ok(Endpoints {
            control: address(&self.control)?,
            data: address(&self.blocks.data)?,
            http: address(&self.http)?,
        })
    }

    /// Returns the addresses that the node advertises for its `endpoints`.
    ///
    /// # Errors
    /// [`NodeError::NoAdvertisedHost`] if the node listens on all addresses of a host without a network.
    pub(crate) async fn addresses(
        &self,
        config: &Config,
        endpoints: &Endpoints,
    ) -> Result<NodeAddresses, NodeError> {
        let data = advertised_address(config, endpoints.data).await?;
        Ok(NodeAddresses {
            control: advertised_address(config, endpoints.control).await?,
            rdma: self.blocks.rdma.as_ref().map(|rdma| {
                let own: Vec<_> = RdmaInterface::all().iter().map(|interface| interface.address).collect();
                let addresses = rdma.addresses().map(|address| advertised_rdma_address(address, &own, &data));
                addresses.collect::<Vec<_>>().join(",")
            }),
            data,
        })
    }
}

/// Listens with a long backlog. All nodes connect to a new leader at once, and the kernel drops the attempts beyond the
/// default of 128, which TCP repeats only after a second.
fn listen(address: SocketAddr) -> std::io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(CONNECTIONS_MAX as u32)
}

/// Listens on each address where RDMA is available, and logs a warning for the others.
fn bind_rdma(data_plane: &DataPlane, config: &Config) -> Option<RdmaListener> {
    if config.is_rdma_untrusted() {
        tracing::warn!(
            "--rdma-listen is ignored, because RDMA has no TLS: blocks use TLS instead. Set --rdma-trusted if only \
             hosts that may read and write the blocks of all tenants can reach the RDMA network"
        );
        return None;
    }
    let mut listener = None;
    for address in &config.rdma_listen {
        if let Err(error) = data_plane.listen_rdma(&mut listener, *address) {
            tracing::warn!(
                error = &error as &dyn std::error::Error, %address,
                "cannot serve blocks over RDMA at this address; --rdma-listen needs addresses of network \
                 devices with RDMA support"
            );
        }
    }
    listener
}

async fn advertised_address(config: &Config, bound: SocketAddr) -> Result<String, NodeError> {
    if let Some(host) = &config.advertise_host {
        return Ok(format!("{host}:{}", bound.port()));
    }
    if !bound.ip().is_unspecified() {
        return Ok(bound.to_string());
    }
    let own = own_address(&config.join, bound).await.ok_or(NodeError::NoAdvertisedHost { address: bound })?;
    Ok(SocketAddr::new(own, bound.port()).to_string())
}

/// Returns the address from which this host reaches the first of the seeds that is on another host, or else the internet.
/// `bound` is the address on which the node listens, which may exclude IPv6.
async fn own_address(seeds: &[String], bound: SocketAddr) -> Option<IpAddr> {
    let is_usable = |own: &IpAddr| !own.is_loopback() && (bound.is_ipv6() || own.is_ipv4());
    for seed in seeds {
        let Ok(Ok(addresses)) = tokio::time::timeout(RESOLVE_TIMEOUT, tokio::net::lookup_host(seed)).await
        else {
            continue;
        };
        if let Some(own) = addresses.filter_map(source_address).find(is_usable) {
            return Some(own);
        }
    }
    // Reserved for documentation. Nothing is sent there.
    source_address(SocketAddr::from(([192, 0, 2, 1], 9)))
}

/// Returns the address that packets to `target` have as their source.
fn source_address(target: SocketAddr) -> Option<IpAddr> {
    let any: IpAddr =
        if target.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(target).ok()?;
    Some(socket.local_addr().ok()?.ip()).filter(|own| !own.is_unspecified())
}

/// Returns the advertised address of an RDMA listener. A wildcard listener is advertised with the addresses
/// of all RDMA devices in `own`, and without any with the host of the block service.
fn advertised_rdma_address(address: SocketAddr, own: &[IpAddr], data_address: &str) -> String {
    if !address.ip().is_unspecified() {
        return address.to_string();
    }
    let own = own.iter().filter(|ip| ip.is_ipv4() == address.is_ipv4());
    let own: Vec<_> = own.map(|ip| SocketAddr::new(*ip, address.port()).to_string()).collect();
    if !own.is_empty() {
        return own.join(",");
    }
    let host = data_address.rsplit_once(':').map_or(data_address, |(host, _)| host);
    format!("{host}:{}", address.port())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcard_rdma_address_is_advertised_with_the_nodes_host() {
        let address =
            |listens: &str, data| advertised_rdma_address(listens.parse().expect("an address"), &[], data);
        let own = [[10, 8, 0, 2], [10, 9, 0, 2]].map(IpAddr::from);
        assert_eq!(
            advertised_rdma_address(([0; 4], 7403).into(), &own, "node-2:7401"),
            "10.8.0.2:7403,10.9.0.2:7403"
        );
        assert_eq!(address("10.8.0.2:7403", "node-2:7401"), "10.8.0.2:7403");
        assert_eq!(address("0.0.0.0:7403", "node-2:7401"), "node-2:7403");
        assert_eq!(address("[::]:7403", "[fd00::2]:7401"), "[fd00::2]:7403");
    }
}
