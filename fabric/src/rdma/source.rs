//! The choice of the local RDMA device for a connection to a node.

use std::net::{AddrParseError, IpAddr, SocketAddr};
use std::str::FromStr;

/// The environment variable with the default [`RdmaDevices`].
const RDMA_VARIABLE: &str = "HEARTH_RDMA";

/// The RDMA devices of this host that a client or a node connects from. Nodes without RDMA are reached over TCP.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum RdmaDevices {
    /// No RDMA.
    Off,
    /// The device nearest to the client's GPU in the network of the node, or else the one that the system's routes select.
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
    pub fn from_environment() -> Self {
        let Ok(text) = std::env::var(RDMA_VARIABLE) else { return Self::default() };
        text.parse().unwrap_or_else(|error| {
            tracing::warn!(%error, text, "ignored {RDMA_VARIABLE}: set it to `off`, `auto` or comma-separated addresses");
            Self::default()
        })
    }

    /// Returns the source address for a connection to a node's device at `to` (`host:port`): `None` without
    /// RDMA, and `Some(None)` if the system's routes decide.
    pub fn source_address(&self, to: &str) -> Option<Option<IpAddr>> {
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
pub(super) fn common_bits(one: IpAddr, other: IpAddr) -> u32 {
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
