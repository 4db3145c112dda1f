//! Listening sockets of a node, and the addresses that the node advertises for them.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::ops::Range;

use hearth_cluster::NodeAddresses;
use hearth_fabric::{RdmaClass, RdmaDevices, RdmaListener, TransferMemory, limit_rdma_addresses};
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
    pub(crate) rdma_problems: RdmaProblems,
}

/// Why RDMA devices that the node is meant to use are unused, each with its fix.
#[derive(Default)]
pub(crate) struct RdmaProblems(pub(crate) Vec<String>);

impl RdmaProblems {
    /// Logs a problem, and keeps it for the node's findings.
    fn report(&mut self, problem: String) {
        tracing::warn!("{problem}");
        self.0.push(problem);
    }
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
        let mut problems = std::mem::take(&mut self.rdma_problems);
        let registration = data_plane.handle().spawn_blocking(move || {
            register_for_clients(&mut listener, &arena, &mut problems);
            let devices = register_for_copies(&listener, &memory_for_copies, &mut problems);
            (listener, devices, problems)
        });
        let (listener, devices, problems) = registration.await.ok()?;
        self.rdma_problems = problems;

        let remaining_addresses = advertised_rdma_addresses(&listener)?;
        addresses.rdma = Some(remaining_addresses);
        tracing::info!(devices = listener.device_names().join(","), "serves blocks over RDMA");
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
fn register_for_clients(listener: &mut RdmaListener, arena: &Range<usize>, problems: &mut RdmaProblems) {
    let addresses: Vec<SocketAddr> = listener.addresses().collect();
    for address in addresses {
        if let Err(error) = listener.register_arena(address, arena.clone()) {
            problems.report(format!("the RDMA device at {address} is not used: {error}"));
            listener.remove(address);
        }
    }
}

/// Registers the arena for copies to other nodes, and returns the addresses of the devices that have accepted it.
fn register_for_copies(
    listener: &RdmaListener,
    memory: &TransferMemory,
    problems: &mut RdmaProblems,
) -> Vec<IpAddr> {
    let mut devices = Vec::new();
    for address in listener.addresses() {
        match memory.register_rdma(address) {
            Ok(()) => devices.push(address.ip()),
            Err(error) => {
                problems.report(format!(
                    "copies to other nodes do not use the RDMA device at {address}: {error}"
                ));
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
        let control = bind_tcp("--listen", config.listen)?;
        let http = bind_tcp("--http-listen", config.http_listen)?;
        let data = bind_tcp("--data-listen", config.data_listen)?;
        let mut rdma_problems = RdmaProblems::default();
        let rdma = bind_rdma(data_plane, config, bound_address(&data)?.port(), &mut rdma_problems);
        Ok(Self { control, http, probes, blocks: BlockListeners { data, rdma, rdma_problems } })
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

/// Listens on each of the node's RDMA addresses at which RDMA is available, and reports the others. Returns `None` if no
/// address works.
fn bind_rdma(
    data_plane: &DataPlane,
    config: &Config,
    data_port: u16,
    problems: &mut RdmaProblems,
) -> Option<RdmaListener> {
    let addresses = match config.rdma_addresses(data_port) {
        Ok(addresses) => addresses,
        Err(cause) => {
            problems.report(format!("blocks use TCP: {cause}"));
            return None;
        }
    };

    let advertised = limit_rdma_addresses(&addresses);
    if advertised.len() < addresses.len() {
        problems.report(format!(
            "only {} of {} RDMA devices are used, evenly spread over the PCI bus, because a node cannot advertise more \
             addresses of this length; choose among them with --rdma-devices or --rdma-listen",
            advertised.len(),
            addresses.len()
        ));
    }

    let mut listener = None;
    for address in advertised {
        let Err(error) = data_plane.listen_rdma(&mut listener, address) else { continue };
        let cause = match std::error::Error::source(&error) {
            Some(source) => format!("{error} ({source})"),
            None => error.to_string(),
        };
        problems.report(format!("cannot serve blocks over RDMA at {address}: {cause}; {}", error.fix()));
        // The other addresses would fail for the same reason.
        if error.is_absence() {
            break;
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
