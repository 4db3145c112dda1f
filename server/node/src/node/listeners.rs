//! A node's listening sockets and their advertised addresses.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use hearth_cluster::NodeAddresses;
use hearth_proto::limits::{CONNECTIONS_MAX, SEED_TIMEOUT};
use tokio::net::{TcpListener, TcpSocket};

use super::{Endpoints, NodeError, listener_failed};
use crate::config::Config;

/// The TCP listeners of a node. RDMA and the Unix socket for clients on the same host are opened separately.
pub(crate) struct Listeners {
    pub(crate) control: TcpListener,
    pub(crate) http: TcpListener,
    pub(crate) probes: Option<TcpListener>,
    pub(crate) data: TcpListener,
}

impl Listeners {
    /// Opens all configured listeners.
    pub(crate) fn bind(config: &Config) -> Result<Self, NodeError> {
        let probes = match config.probe_listen {
            Some(address) => Some(bind_tcp("--probe-listen", address)?),
            None => None,
        };
        let control = bind_tcp("--listen", config.listen)?;
        let http = bind_tcp("--http-listen", config.http_listen)?;
        let data = bind_tcp("--data-listen", config.data_listen)?;
        Ok(Self { control, http, probes, data })
    }

    /// Returns the bound addresses. They differ from the settings where these have port 0.
    pub(crate) fn endpoints(&self) -> Result<Endpoints, NodeError> {
        Ok(Endpoints {
            control: bound_address(&self.control)?,
            data: bound_address(&self.data)?,
            http: bound_address(&self.http)?,
        })
    }

    /// Returns the TCP addresses that the node advertises for its `endpoints`.
    ///
    /// # Errors
    /// [`NodeError::NoAdvertisedHost`] if the node listens on all addresses of a host without a network.
    pub(crate) async fn addresses(
        config: &Config,
        endpoints: &Endpoints,
    ) -> Result<NodeAddresses, NodeError> {
        let data = advertised_address(config, endpoints.data).await?;
        Ok(NodeAddresses { control: advertised_address(config, endpoints.control).await?, rdma: None, data })
    }
}

fn bound_address(listener: &TcpListener) -> Result<SocketAddr, NodeError> {
    listener.local_addr().map_err(|error| listener_failed("new", &error))
}

/// Listens on the address of a setting. The error names the setting.
fn bind_tcp(setting: &'static str, address: SocketAddr) -> Result<TcpListener, NodeError> {
    listen(address).map_err(|source| NodeError::Bind { setting, address, source })
}

/// Listens with a long backlog. All nodes connect to a new leader concurrently, and the kernel drops the attempts beyond the
/// default of 128, which TCP retries only after a second.
fn listen(address: SocketAddr) -> std::io::Result<TcpListener> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(CONNECTIONS_MAX as u32)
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
    let Some(own_ip) = own_address(&config.seeds(), bound).await else {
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
