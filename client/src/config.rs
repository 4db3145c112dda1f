//! Client configuration: addresses, deadlines, transports and certificates.

use std::net::{AddrParseError, IpAddr, SocketAddr};
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use hearth_fabric::default_socket_dir;
use hearth_proto::limits::CALL_DEADLINE_MS_DEFAULT;
use hearth_proto::{ClusterId, NamespaceId};
use hearth_tls::Tls;

/// How long an extra connection may be idle, and the pause after a failed attempt to open one.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3);
/// The environment variable with the default [`RdmaDevices`].
const RDMA_VARIABLE: &str = "HEARTH_RDMA";

/// Configuration of a [`Client`](crate::Client).
#[derive(Debug, Clone)]
pub struct ClientConfig {
    /// `HOST:PORT` of the gRPC services of one or more nodes, the caller's own node first.
    pub seeds: Vec<String>,
    /// The cluster that every node must belong to; `None` accepts any.
    pub cluster: Option<ClusterId>,
    /// Deadline of a call without a timeout.
    pub deadline: Duration,
    /// Folder with the Unix sockets of nodes on this host, whose blocks are read from shared memory. `None`
    /// reaches all nodes over the network, and so does a tenant's certificate.
    pub socket_dir: Option<PathBuf>,
    /// RDMA devices of this host, for nodes that have RDMA too.
    pub rdma: RdmaDevices,
    /// How long an extra connection may be idle before it is closed. Tests shorten it.
    #[doc(hidden)]
    pub idle_timeout: Duration,
    /// Certificates for mutual TLS; `None` for a cluster without TLS. A certificate with the URI
    /// `hearth://namespace/NAME` has access to the blocks of that namespace only.
    pub tls: Option<Tls>,
}

impl ClientConfig {
    /// The defaults with these seeds.
    pub fn new(seeds: impl IntoIterator<Item = impl Into<String>>) -> Self {
        Self {
            seeds: seeds.into_iter().map(Into::into).collect(),
            cluster: None,
            deadline: Duration::from_millis(CALL_DEADLINE_MS_DEFAULT),
            socket_dir: default_socket_dir(),
            rdma: RdmaDevices::from_environment(),
            idle_timeout: IDLE_TIMEOUT,
            tls: None,
        }
    }

    /// The namespace whose blocks the client can access. It follows from the certificate.
    pub fn namespace(&self) -> String {
        self.tenant().unwrap_or_else(|| NamespaceId::DEFAULT_NAME.to_owned())
    }

    pub(crate) fn tenant(&self) -> Option<String> {
        Some(self.tls.as_ref()?.role().tenant()?.to_owned())
    }
}

/// The RDMA devices of this host that a client uses. Nodes without RDMA are reached over TCP.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum RdmaDevices {
    /// No RDMA.
    Off,
    /// The devices that the system's routes select.
    #[default]
    Auto,
    /// The devices of the network interfaces with these addresses. Each RDMA device of a node is reached from
    /// the interface with the longest common address prefix, because that one is in the same network.
    Addresses(Vec<IpAddr>),
}

impl FromStr for RdmaDevices {
    type Err = AddrParseError;

    /// Parses `off`, `auto` or comma-separated addresses.
    fn from_str(text: &str) -> Result<Self, AddrParseError> {
        match text {
            "off" => Ok(Self::Off),
            "auto" => Ok(Self::Auto),
            addresses => addresses
                .split(',')
                .map(|address| address.trim().parse())
                .collect::<Result<_, _>>()
                .map(Self::Addresses),
        }
    }
}

impl RdmaDevices {
    /// Reads `HEARTH_RDMA`. The default applies if the variable is missing or invalid.
    fn from_environment() -> Self {
        let Ok(text) = std::env::var(RDMA_VARIABLE) else { return Self::default() };
        text.parse().unwrap_or_else(|error| {
            tracing::warn!(%error, text, "ignored {RDMA_VARIABLE}: set it to `off`, `auto` or comma-separated addresses");
            Self::default()
        })
    }

    /// Returns the source address for a connection to a node's device at `to` (`host:port`): `None` without
    /// RDMA, and `Some(None)` if the system's routes decide.
    pub(crate) fn source_address(&self, to: &str) -> Option<Option<IpAddr>> {
        match self {
            Self::Off => None,
            Self::Auto => Some(None),
            Self::Addresses(devices) => {
                let to = to.parse().map(|address: SocketAddr| address.ip());
                let common_prefix = |from: &&IpAddr| to.as_ref().map_or(0, |to| common_bits(**from, *to));
                // Reversed, because `max_by_key` returns the last of equal elements and the first address is
                // preferred.
                devices.iter().rev().max_by_key(common_prefix).map(|device| Some(*device))
            }
        }
    }
}

/// Length of the common prefix in bits.
fn common_bits(one: IpAddr, other: IpAddr) -> u32 {
    match (one, other) {
        (IpAddr::V4(one), IpAddr::V4(other)) => (one.to_bits() ^ other.to_bits()).leading_zeros(),
        (IpAddr::V6(one), IpAddr::V6(other)) => (one.to_bits() ^ other.to_bits()).leading_zeros(),
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ADDRESS: &str = "10.8.0.2:7403";

    #[test]
    fn the_device_on_the_same_network_is_used() {
        assert_eq!("off".parse(), Ok(RdmaDevices::Off));
        assert_eq!("auto".parse(), Ok(RdmaDevices::Auto));
        let [one, other] = [[10, 8, 0, 1], [10, 9, 0, 1]].map(IpAddr::from);
        assert_eq!("10.8.0.1".parse(), Ok(RdmaDevices::Addresses(vec![one])));
        let both: RdmaDevices = "10.8.0.1, 10.9.0.1".parse().expect("the addresses are valid");
        assert_eq!(both, RdmaDevices::Addresses(vec![one, other]));
        for bad in ["mlx5_0", "", "10.8.0.1,"] {
            assert!(bad.parse::<RdmaDevices>().is_err(), "{bad:?}");
        }
        let from = |to| both.source_address(to).expect("RDMA is on");
        assert_eq!((from(ADDRESS), from("10.9.0.2:7403")), (Some(one), Some(other)));
        assert_eq!((from("node-2:7403"), from("[fd00::2]:7403")), (Some(one), Some(one)));
        assert_eq!(
            (RdmaDevices::Off.source_address(ADDRESS), RdmaDevices::Auto.source_address(ADDRESS)),
            (None, Some(None))
        );
    }
}
