//! Listening sockets of a node, and the addresses that the node advertises for them.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::ops::Range;

use hearth_cluster::NodeAddresses;
use hearth_fabric::{RdmaClass, RdmaDevices, RdmaListener, TransferMemory};
use hearth_proto::limits::{CONNECTIONS_MAX, SEED_TIMEOUT};
use tokio::net::{TcpListener, TcpSocket};

use super::data_plane::DataPlane;
use super::{Endpoints, NodeError, listener_failed};
use crate::config::Config;
use crate::peers::OwnRails;

/// All network listeners of a node. The Unix socket for clients on the same host is opened separately.
pub(crate) struct Listeners {
    pub(crate) control: TcpListener,
    pub(crate) http: TcpListener,
    pub(crate) probes: Option<TcpListener>,
    pub(crate) blocks: BlockListeners,
}

/// The listeners of the block service.
pub(crate) struct BlockListeners {
    pub(crate) data: TcpListener,
    /// `None` without an RDMA device. Clients then use TCP (INV-HARMLESS).
    pub(crate) rdma: Option<RdmaListener>,
}

impl BlockListeners {
    /// Registers the arena with the RDMA devices, for clients and for copies to other nodes. A device that cannot
    /// register it for clients is removed from the listener and from the advertised `addresses`. Returns the devices that
    /// can send copies; `None` if there are none.
    pub(crate) async fn register_rdma(
        &mut self,
        config: &Config,
        data_plane: &DataPlane,
        arena: Range<usize>,
        addresses: &mut NodeAddresses,
    ) -> Option<OwnRails> {
        let mut listener = self.rdma.take()?;
        // Each early return closes the listener, whose addresses must then not be advertised.
        addresses.rdma = None;

        let memory = TransferMemory::of_arena(arena.clone());
        let memory_for_copies = memory.clone();
        let registration = data_plane.handle().spawn_blocking(move || {
            register_for_clients(&mut listener, &arena);
            let devices = register_for_copies(&listener, &memory_for_copies);
            (listener, devices)
        });
        let (listener, devices) = registration.await.ok()?;

        let remaining_addresses = advertised_rdma_addresses(&listener)?;
        addresses.rdma = Some(remaining_addresses);
        self.rdma = Some(listener);

        if devices.is_empty() {
            return None;
        }
        let default_class = RdmaClass::default();
        let class = RdmaClass {
            traffic_class: config.rdma_traffic_class.or(default_class.traffic_class),
            service_level: config.rdma_service_level.or(default_class.service_level),
        };
        Some(OwnRails { memory, devices: RdmaDevices::Addresses(devices), class })
    }
}

/// Registers the arena with each device of a listener, and stops listening on the devices that refuse.
fn register_for_clients(listener: &mut RdmaListener, arena: &Range<usize>) {
    let addresses: Vec<SocketAddr> = listener.addresses().collect();
    for address in addresses {
        if let Err(error) = listener.register_arena(address, arena.clone()) {
            tracing::warn!(%error, %address, "this RDMA device is not used; blocks use the other devices, or else TCP");
            listener.remove(address);
        }
    }
}

/// Registers the arena for copies to other nodes, and returns the addresses of the devices that have accepted it.
fn register_for_copies(listener: &RdmaListener, memory: &TransferMemory) -> Vec<IpAddr> {
    let mut devices = Vec::new();
    for address in listener.addresses() {
        match memory.register_rdma(address) {
            Ok(()) => devices.push(address.ip()),
            Err(error) => {
                tracing::warn!(%error, %address, "copies to other nodes do not use this RDMA device");
            }
        }
    }
    devices
}

/// Returns the comma-separated addresses of a listener; `None` if it has none.
fn advertised_rdma_addresses(listener: &RdmaListener) -> Option<String> {
    let addresses: Vec<String> = listener.addresses().map(|address| address.to_string()).collect();
    if addresses.is_empty() {
        return None;
    }
    Some(addresses.join(","))
}

impl Listeners {
    /// Opens all configured listeners. A TCP address that cannot be used is an error, but an RDMA address only causes a
    /// warning.
    pub(crate) fn bind(config: &Config, data_plane: &DataPlane) -> Result<Self, NodeError> {
        let probes = match config.probe_listen {
            Some(address) => Some(bind_tcp("--probe-listen", address)?),
            None => None,
        };
        Ok(Self {
            control: bind_tcp("--listen", config.listen)?,
            http: bind_tcp("--http-listen", config.http_listen)?,
            probes,
            blocks: BlockListeners {
                data: bind_tcp("--data-listen", config.data_listen)?,
                rdma: bind_rdma(data_plane, config),
            },
        })
    }

    /// Returns the bound addresses. They differ from the settings where these have port 0.
    pub(crate) fn endpoints(&self) -> Result<Endpoints, NodeError> {
        Ok(Endpoints {
            control: bound_address(&self.control)?,
            data: bound_address(&self.blocks.data)?,
            http: bound_address(&self.http)?,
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
            rdma: self.blocks.rdma.as_ref().and_then(advertised_rdma_addresses),
            data,
        })
    }
}

fn bound_address(listener: &TcpListener) -> Result<SocketAddr, NodeError> {
    listener.local_addr().map_err(|error| listener_failed("new", &error))
}

/// Listens on the address of a setting. The error names the setting.
fn bind_tcp(setting: &'static str, address: SocketAddr) -> Result<TcpListener, NodeError> {
    listen(address).map_err(|source| NodeError::Bind { setting, address, source })
}

/// Listens with a long backlog. All nodes connect to a new leader at once, and the kernel drops the attempts beyond the
/// default of 128, which TCP repeats only after a second.
fn listen(address: SocketAddr) -> std::io::Result<TcpListener> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(CONNECTIONS_MAX as u32)
}

/// Listens on each address of `--rdma-listen` at which RDMA is available, and logs a warning for the others. Returns
/// `None` if no address works, or if the node uses TLS and its RDMA network is not declared trusted.
fn bind_rdma(data_plane: &DataPlane, config: &Config) -> Option<RdmaListener> {
    if config.is_rdma_untrusted() {
        tracing::warn!(
            "--rdma-listen is ignored, because RDMA has no TLS: blocks use TLS instead. Set --rdma-trusted if only \
             hosts that may read and write the blocks of all tenants can reach the RDMA network"
        );
        return None;
    }

    let mut addresses = config.rdma_listen.clone();
    if let [wildcard] = addresses[..]
        && wildcard.ip().is_unspecified()
    {
        addresses = config.rdma_devices.listen_addresses(wildcard);
        if addresses.is_empty() {
            tracing::warn!(
                "blocks use TCP: this host has no InfiniBand port that is up, and no RoCE device with an IP address; \
                 check `rdma link` and --rdma-devices"
            );
        }
    }

    let mut listener = None;
    for address in &addresses {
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

/// Returns the `HOST:PORT` under which others reach a listener that is bound to `bound`. The host is `--advertise-host`
/// if that is set, and otherwise the bound IP address. For a listener on all addresses, it is this host's address on the
/// route to its seeds.
async fn advertised_address(config: &Config, bound: SocketAddr) -> Result<String, NodeError> {
    if let Some(host) = &config.advertise_host {
        return Ok(format!("{host}:{}", bound.port()));
    }
    if !bound.ip().is_unspecified() {
        return Ok(bound.to_string());
    }
    let Some(own_ip) = own_address(&config.join, bound).await else {
        return Err(NodeError::NoAdvertisedHost { address: bound });
    };
    Ok(SocketAddr::new(own_ip, bound.port()).to_string())
}

/// Guesses the IP address under which other nodes reach this host: the source address of its route to the first seed on
/// another host, or else of its route to the internet. If the listener's address `bound` is IPv4, routes over IPv6 are
/// skipped.
async fn own_address(seeds: &[String], bound: SocketAddr) -> Option<IpAddr> {
    for seed in seeds {
        let resolved = tokio::time::timeout(SEED_TIMEOUT, tokio::net::lookup_host(seed)).await;
        let Ok(Ok(seed_addresses)) = resolved else { continue };
        for own_ip in seed_addresses.filter_map(source_address) {
            let is_listened_on = bound.is_ipv6() || own_ip.is_ipv4();
            if is_listened_on && !own_ip.is_loopback() {
                return Some(own_ip);
            }
        }
    }
    // This address stands for the internet. It is reserved for documentation, and nothing is sent there.
    source_address(SocketAddr::from(([192, 0, 2, 1], 9)))
}

/// Returns the address that packets to `target` have as their source.
fn source_address(target: SocketAddr) -> Option<IpAddr> {
    let any: IpAddr =
        if target.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    // Connecting a UDP socket sends no packet. It only makes the kernel choose the route.
    socket.connect(target).ok()?;
    let source = socket.local_addr().ok()?.ip();
    if source.is_unspecified() {
        return None;
    }
    Some(source)
}
