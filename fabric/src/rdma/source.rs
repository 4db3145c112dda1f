//! The RDMA devices of this host that a client or a node may use. [`super::routes`] chooses among them for each node.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use parking_lot::Mutex;

use super::routes::{
    LocalNic, NicAddress, RAILS_MAX, RdmaRoute, RdmaRoutes, plan_loopback_routes, plan_routes, retain_fast,
};
use crate::drivers::verbs::{LinkLayer, RdmaPort};
use crate::topology::Locality;

/// The environment variable with the default [`RdmaDevices`].
const RDMA_VARIABLE: &str = "HEARTH_RDMA";
/// The variable in which operators select the devices for NCCL.
const NCCL_VARIABLE: &str = "NCCL_IB_HCA";
/// The length of the subnet's prefix in a GID.
const GID_PREFIX_BITS: u8 = 64;

/// The RDMA devices of this host that a client or a node uses. Nodes without RDMA are reached over TCP.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum RdmaDevices {
    /// No RDMA.
    Off,
    /// All devices, except those with at most half the rate of the rails. Such a device is meant for management.
    #[default]
    Auto,
    /// The devices with these IP addresses or GIDs.
    Addresses(Vec<IpAddr>),
    /// The devices with some names. If no device has any of the names, this is the same as `Auto`.
    Names(DeviceNames),
}

/// Names of RDMA devices to use or to leave out, such as `mlx5_0,mlx5_1:1` or `^mlx5_8`. A number after a colon is a port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeviceNames {
    names: Vec<(String, Option<u32>)>,
    is_exclusion: bool,
    /// A name also selects the devices whose names begin with it.
    is_prefix: bool,
}

/// The error for a text that selects no [`RdmaDevices`].
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("write `auto`, `off`, or device names or addresses with commas, such as mlx5_0,mlx5_1")]
pub struct ParseDevicesError;

impl RdmaDevices {
    /// Reads `HEARTH_RDMA`, or else `NCCL_IB_HCA`. The default applies if neither is set and valid.
    pub fn from_environment() -> Self {
        if let Ok(text) = std::env::var(RDMA_VARIABLE) {
            match text.parse() {
                Ok(devices) => return devices,
                Err(error) => warn_once(format!("ignored {RDMA_VARIABLE}={text}: {error}")),
            }
        }
        let of_nccl = std::env::var(NCCL_VARIABLE).ok().and_then(|text| DeviceNames::parse(&text, true));
        of_nccl.map_or(Self::Auto, Self::Names)
    }

    /// Returns the routes to a node whose devices have these comma-separated `addresses`.
    ///
    /// `gpus` are the GPUs whose blocks the connections carry. Without one, `spread` selects the devices; callers on one
    /// host should pass different numbers.
    pub fn routes(&self, addresses: &str, gpus: &[Locality], spread: usize) -> RdmaRoutes {
        let addresses: Vec<&str> = split_rdma_addresses(addresses).collect();
        if *self == Self::Off || addresses.is_empty() {
            return RdmaRoutes::default();
        }
        let targets: Vec<SocketAddr> = addresses.iter().filter_map(|address| address.parse().ok()).collect();
        let host_gpus = if gpus.is_empty() { &[][..] } else { Locality::of_all_gpus() };
        let routes = plan_routes(&self.nics(), &targets, gpus, host_gpus, spread);
        if !routes.ordered.is_empty() {
            return routes;
        }
        if *self != Self::Auto {
            warn_once(format!(
                "blocks use TCP: none of the selected RDMA devices has an address in a network like that of a node; \
                 check {RDMA_VARIABLE} and {NCCL_VARIABLE}"
            ));
            return routes;
        }
        // The system's routes may know a device that sysfs does not show. If not, the attempt reports the cause.
        RdmaRoutes { ordered: vec![RdmaRoute { from: None, to: addresses[0].into() }], wanted: 1 }
    }

    /// As [`RdmaDevices::routes`], for a node on this host. The routes are those on which a device loads blocks into one
    /// of the `gpus` faster than CPUs copy them from shared memory.
    pub fn loopback_routes(&self, addresses: &str, gpus: &[Locality]) -> RdmaRoutes {
        let targets: Vec<SocketAddr> =
            split_rdma_addresses(addresses).filter_map(|address| address.parse().ok()).collect();
        let mut nics = self.nics();
        for nic in &mut nics {
            // The rate also counts for a device that the operator has named.
            let port = nic.addresses.first().and_then(|address| RdmaPort::with_address(address.ip));
            nic.rate_gbit_per_s = port.and_then(|port| port.rate_gbit_per_s);
        }
        plan_loopback_routes(&nics, &targets, gpus, Locality::of_all_gpus())
    }

    /// Returns one address of each device, in place of an unspecified address: the GID of an InfiniBand port, or else an IP
    /// address, preferably of the same family.
    pub fn listen_addresses(&self, wildcard: SocketAddr) -> Vec<SocketAddr> {
        let is_preferred =
            |address: &NicAddress| address.is_gid || address.ip.is_ipv4() == wildcard.is_ipv4();
        let mut nics = self.nics();
        nics.retain(|nic| !nic.addresses.is_empty());
        for nic in &mut nics {
            nic.addresses.sort_by_key(|address| !is_preferred(address));
        }
        let preferred = nics.iter().filter(|nic| is_preferred(&nic.addresses[0]));
        let fastest_preferred = preferred.max_by_key(|nic| nic.rate_gbit_per_s).map(|nic| nic.addresses[0]);
        retain_fast(&mut nics, |nic| nic.rate_gbit_per_s);
        let mut addresses: Vec<NicAddress> = nics.iter().map(|nic| nic.addresses[0]).collect();
        // Some clients may have only the family that the operator has written.
        if !addresses.iter().any(is_preferred) {
            addresses.extend(fastest_preferred);
        }
        addresses.iter().take(RAILS_MAX).map(|address| SocketAddr::new(address.ip, wildcard.port())).collect()
    }

    fn nics(&self) -> Vec<LocalNic> {
        let ports = RdmaPort::all();
        match self {
            Self::Off => Vec::new(),
            Self::Auto => ports.iter().filter_map(usable_nic).collect(),
            Self::Addresses(addresses) => {
                addresses.iter().map(|address| nic_with_address(*address)).collect()
            }
            Self::Names(names) => {
                let nics = names.select_nics(&ports);
                if nics.is_empty() { Self::Auto.nics() } else { nics }
            }
        }
    }
}

impl FromStr for RdmaDevices {
    type Err = ParseDevicesError;

    /// Parses `off`, `auto`, comma-separated addresses, or [`DeviceNames`].
    fn from_str(text: &str) -> Result<Self, ParseDevicesError> {
        match text {
            "off" => Ok(Self::Off),
            "auto" => Ok(Self::Auto),
            list => match list.split(',').map(|address| address.trim().parse()).collect() {
                Ok(addresses) => Ok(Self::Addresses(addresses)),
                Err(_) => DeviceNames::parse(list, false).map(Self::Names).ok_or(ParseDevicesError),
            },
        }
    }
}

impl DeviceNames {
    /// Parses a list in the syntax of `NCCL_IB_HCA`. With `allows_prefixes`, the names are prefixes unless `=` precedes the
    /// list, as for NCCL.
    fn parse(text: &str, allows_prefixes: bool) -> Option<Self> {
        let after_caret = text.strip_prefix('^').unwrap_or(text);
        let list = after_caret.strip_prefix('=').unwrap_or(after_caret);
        let mut names = Vec::new();
        for entry in list.split(',').map(str::trim) {
            let (name, port) = match entry.split_once(':') {
                Some((name, port)) => (name, Some(port.parse().ok()?)),
                None => (entry, None),
            };
            if !name.starts_with(|letter: char| letter.is_ascii_alphabetic()) {
                return None;
            }
            names.push((name.to_owned(), port));
        }
        let is_prefix = allows_prefixes && !after_caret.starts_with('=');
        Some(Self { names, is_exclusion: text.starts_with('^'), is_prefix })
    }

    /// Returns the NICs of the selected ports. A device that is listed with its whole name is used even if it is slow.
    fn select_nics(&self, ports: &[RdmaPort]) -> Vec<LocalNic> {
        let selected = self.select(ports);
        let mut fast = selected.clone();
        retain_fast(&mut fast, |port| port.rate_gbit_per_s);
        let mut nics = Vec::new();
        for port in selected {
            let Some(nic) = usable_nic(port) else { continue };
            let is_listed =
                !self.is_exclusion && self.names.iter().any(|(name, _)| *name == port.device_name);
            if is_listed {
                nics.push(LocalNic { rate_gbit_per_s: None, ..nic });
            } else if fast.iter().any(|other| std::ptr::eq(*other, port)) {
                nics.push(nic);
            }
        }
        nics
    }

    /// Returns the selected ports, and warns of each name that selects none.
    fn select<'a>(&self, ports: &'a [RdmaPort]) -> Vec<&'a RdmaPort> {
        for entry in &self.names {
            let is_known = ports.iter().any(|port| self.matches(entry, port));
            if !is_known && !self.is_exclusion && !ports.is_empty() {
                let known: Vec<&str> = ports.iter().map(|port| port.device_name.as_str()).collect();
                warn_once(format!(
                    "this host has no RDMA device {}, so others are used; choose among {} in {RDMA_VARIABLE}, \
                     {NCCL_VARIABLE} or --rdma-devices",
                    entry.0,
                    known.join(", ")
                ));
            }
        }
        let is_named = |port: &RdmaPort| self.names.iter().any(|entry| self.matches(entry, port));
        ports.iter().filter(|port| is_named(port) != self.is_exclusion).collect()
    }

    fn matches(&self, (name, number): &(String, Option<u32>), port: &RdmaPort) -> bool {
        let has_name = port.device_name == *name || self.is_prefix && port.device_name.starts_with(name);
        has_name && number.is_none_or(|number| number == port.number)
    }
}

/// Splits the comma-separated RDMA addresses that a node reports, and returns as many as a client uses.
pub fn split_rdma_addresses(addresses: &str) -> impl Iterator<Item = &str> {
    addresses.split(',').filter(|address| !address.is_empty()).take(RAILS_MAX)
}

/// Logs a problem of this host's configuration, unless it was logged before. Each node and each retry would repeat it.
pub(super) fn warn_once(text: String) {
    static LOGGED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    let mut logged = LOGGED.lock();
    if !logged.contains(&text) {
        tracing::warn!("{text}");
        logged.insert(text);
    }
}

/// Returns the NIC of a port; `None`, with a warning, if it cannot have connections.
fn usable_nic(port: &RdmaPort) -> Option<LocalNic> {
    let name = &port.device_name;
    if port.link_layer == LinkLayer::Efa {
        warn_once("EFA devices have no reliable connections, so blocks use TCP unless the host has other RDMA devices".into());
        return None;
    }
    // An Ethernet port with an address is meant to work, and is tried again. Many InfiniBand ports never get a cable.
    if port.gid().is_some() && port.rate_gbit_per_s.is_none() {
        warn_once(format!(
            "the InfiniBand link of {name} is down, so the device is not used; check its cable, or leave it out with \
             ^{name} in {RDMA_VARIABLE} or --rdma-devices"
        ));
        return None;
    }
    Some(nic_of(port))
}

fn nic_of(port: &RdmaPort) -> LocalNic {
    let gid = port.gid().map(|ip| NicAddress { ip, prefix_bits: GID_PREFIX_BITS, is_gid: true });
    let ips =
        port.ip_addresses.iter().map(|&(ip, prefix_bits)| NicAddress { ip, prefix_bits, is_gid: false });
    LocalNic {
        addresses: gid.into_iter().chain(ips).collect(),
        locality: port.locality,
        rate_gbit_per_s: port.rate_gbit_per_s,
    }
}

/// Returns the NIC with an address that the operator has chosen, also if sysfs does not show it.
fn nic_with_address(ip: IpAddr) -> LocalNic {
    let Some(port) = RdmaPort::with_address(ip) else {
        let address = NicAddress { ip, prefix_bits: u8::MAX, is_gid: false };
        return LocalNic { addresses: vec![address], locality: Locality::default(), rate_gbit_per_s: None };
    };
    let mut nic = LocalNic { rate_gbit_per_s: None, ..nic_of(&port) };
    // On InfiniBand, nodes advertise their GIDs.
    nic.addresses.retain(|address| address.ip == ip || address.is_gid);
    nic
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn devices_are_given_by_address_or_by_name() {
        assert_eq!("off".parse(), Ok(RdmaDevices::Off));
        assert_eq!("auto".parse(), Ok(RdmaDevices::Auto));
        let addresses = [[10, 8, 0, 1], [10, 9, 0, 1]].map(IpAddr::from).into();
        assert_eq!("10.8.0.1, 10.9.0.1".parse(), Ok(RdmaDevices::Addresses(addresses)));
        assert!(matches!("mlx5_0,mlx5_1".parse(), Ok(RdmaDevices::Names(_))));
        for bad in ["", "10.8.0.1,", "10.8.0", "mlx5_0,10.8.0.1", "mlx5_0:x", "^"] {
            assert_eq!(bad.parse::<RdmaDevices>(), Err(ParseDevicesError), "{bad:?}");
        }
    }

    #[test]
    fn the_addresses_that_a_node_reports_are_limited() {
        let many: Vec<String> = (0..100).map(|host| format!("10.8.0.{host}:7403")).collect();
        assert_eq!(split_rdma_addresses(&many.join(",")).count(), RAILS_MAX);
    }

    #[test]
    fn only_the_names_for_nccl_are_prefixes() {
        let ports = ["mlx5_1", "mlx5_10", "mlx5_2"].map(|name| RdmaPort {
            device_name: name.to_owned(),
            number: 1,
            locality: Locality::default(),
            link_layer: LinkLayer::Ethernet,
            rate_gbit_per_s: None,
            ip_addresses: Vec::new(),
        });
        for (text, is_for_nccl, expected) in [
            ("mlx5_1", false, "mlx5_1"),
            ("mlx5_1", true, "mlx5_1 mlx5_10"),
            ("=mlx5_1", true, "mlx5_1"),
            ("^mlx5_1", true, "mlx5_2"),
            ("^=mlx5_1", true, "mlx5_10 mlx5_2"),
            ("mlx5_1:2,mlx5_2:1", false, "mlx5_2"),
        ] {
            let names = DeviceNames::parse(text, is_for_nccl).expect("the list is valid");
            let selected: Vec<_> =
                names.select(&ports).iter().map(|port| port.device_name.as_str()).collect();
            assert_eq!(selected.join(" "), expected, "{text}");
        }
    }
}
