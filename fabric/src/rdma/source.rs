//! The local RDMA devices that a client or a node may use. [`super::routes`] chooses among them for each node.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;
use std::sync::Arc;

use hearth_proto::limits::RDMA_ADDRESS_BYTES_MAX;
use parking_lot::Mutex;

use super::routes::{
    LocalNic, NicAddress, RAILS_MAX, RdmaRoute, RdmaRoutes, plan_loopback_routes, plan_routes, retain_fast,
};
use crate::drivers::nccl;
use crate::drivers::verbs::{LinkLayer, RailPosition, RdmaPort};
use crate::topology::Locality;

/// The environment variable with the default [`RdmaDevices`].
const RDMA_VARIABLE: &str = "HEARTH_RDMA";
/// The variable in which operators select the devices for NCCL.
const NCCL_VARIABLE: &str = "NCCL_IB_HCA";
/// Free file descriptors that a scan of the ports needs. It uses two, and other threads may take some meanwhile.
const SCAN_DESCRIPTORS: usize = 8;
/// The length of the subnet's prefix in a GID.
const GID_PREFIX_BITS: u8 = 64;

/// The local RDMA devices that a client or a node uses. Nodes without RDMA are reached over TCP.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum RdmaDevices {
    /// No RDMA.
    Off,
    /// All devices, except those with at most half the rate of the rails. Such a device is meant for management.
    #[default]
    Auto,
    /// The devices with these IP addresses or GIDs.
    Addresses(Vec<IpAddr>),
    /// The devices with some names.
    Names(DeviceNames),
}

/// RDMA device names to include or exclude, such as `mlx5_0,mlx5_1:1` or `^mlx5_8`. A number after a colon is a port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeviceNames {
    names: Vec<PortName>,
    /// The named devices are left out, and all others are used.
    is_exclusion: bool,
    /// A name also selects the devices whose names start with it.
    is_prefix: bool,
}

/// One entry of [`DeviceNames`].
#[derive(Debug, Clone, PartialEq, Eq)]
struct PortName {
    device: String,
    /// `None` names all ports of the device.
    port_number: Option<u32>,
}

/// Which devices the names in a list select.
#[derive(Clone, Copy, PartialEq, Eq)]
enum NameMatching {
    /// Only the device with the whole name.
    Exact,
    /// As for NCCL: all devices whose names start with the name, unless `=` precedes the list.
    AsNccl,
}

/// This host's RDMA ports at one point in time.
pub struct HostPorts(Arc<[RdmaPort]>);

/// The state of the port that has a given address.
#[derive(Clone, Copy)]
pub struct PortState<'a> {
    /// The name of the port's device.
    pub device: &'a str,
    /// The position among all ports, in the order of the PCI bus.
    pub position: usize,
    /// False while the link is down.
    pub has_link: bool,
}

impl HostPorts {
    /// Reads the ports from sysfs, which blocks the thread. [`RdmaDevices`] chooses among the result from now on.
    ///
    /// # Errors
    /// The process is low on file descriptors, so that all ports would seem to be missing.
    pub fn scan() -> io::Result<Self> {
        let spares: Vec<File> = (0..SCAN_DESCRIPTORS).map(|_| File::open("/")).collect::<io::Result<_>>()?;
        drop(spares);
        Ok(Self(RdmaPort::read_again()))
    }

    /// Returns the port that has an IP address or a GID.
    pub fn find(&self, address: IpAddr) -> Option<PortState<'_>> {
        let position = self.0.iter().position(|port| port.has_address(address))?;
        let port = &self.0[position];
        Some(PortState { device: &port.device_name, position, has_link: port.rate_gbit_per_s.is_some() })
    }
}

/// The error for text that is not a valid [`RdmaDevices`] selection.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("write `auto`, `off`, or device names or addresses with commas, such as mlx5_0,mlx5_1")]
pub struct ParseDevicesError;

/// The error for a variable, or a line in NCCL's files, that is not a valid [`RdmaDevices`] selection.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{variable}={text:?} is invalid")]
pub struct InvalidSelection {
    variable: &'static str,
    text: String,
}

impl RdmaDevices {
    /// Returns the result of [`Self::try_from_environment`]. An invalid value turns RDMA off, because blocks travel
    /// unencrypted, and must not reach a network that the operator meant to exclude.
    pub fn from_environment() -> Self {
        Self::try_from_environment().unwrap_or_else(|error| {
            warn_once(format!("blocks use TCP, because {error}; in {RDMA_VARIABLE}, {ParseDevicesError}"));
            Self::Off
        })
    }

    /// Reads `HEARTH_RDMA`, or else NCCL's setting `NCCL_IB_HCA`. The default applies if neither is set.
    ///
    /// # Errors
    /// The value is invalid.
    pub fn try_from_environment() -> Result<Self, InvalidSelection> {
        let text = std::env::var_os(RDMA_VARIABLE).unwrap_or_default().to_string_lossy().into_owned();
        if !text.trim().is_empty() {
            return text.parse().map_err(|_| InvalidSelection { variable: RDMA_VARIABLE, text });
        }
        let Some(text) = nccl::read_setting(NCCL_VARIABLE) else { return Ok(Self::Auto) };
        let names = DeviceNames::parse(&text, NameMatching::AsNccl);
        names.map(Self::Names).ok_or(InvalidSelection { variable: NCCL_VARIABLE, text })
    }

    /// Returns the device names in this selection that match no port on this host.
    pub fn unknown_names(&self) -> Vec<&str> {
        match self {
            Self::Names(names) => names.unknown_names(&RdmaPort::all()),
            Self::Off | Self::Auto | Self::Addresses(_) => Vec::new(),
        }
    }

    /// Returns the routes from the selected local devices to a node, best first. `addresses` is the comma-separated list of
    /// the node's RDMA addresses. The result is empty if RDMA is off, or cannot reach the node.
    ///
    /// `gpus` are the GPUs whose blocks the connections carry, and the devices nearest to them are preferred. Without a
    /// GPU, the number `spread` selects the devices, so callers on one host should pass different numbers.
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
        let ordered = vec![RdmaRoute { from: None, to: addresses[0].into() }];
        RdmaRoutes { ordered, wanted: 1, ..RdmaRoutes::default() }
    }

    /// Returns the routes to a node on this host, whose RDMA addresses are the comma-separated `addresses`. A route is
    /// included only if its device loads blocks into any GPU in `gpus` faster than CPUs copy them from shared memory.
    pub fn loopback_routes(&self, addresses: &str, gpus: &[Locality]) -> RdmaRoutes {
        let targets: Vec<SocketAddr> =
            split_rdma_addresses(addresses).filter_map(|address| address.parse().ok()).collect();
        plan_loopback_routes(&self.nics(), &targets, gpus, Locality::of_all_gpus())
    }

    /// Returns the addresses at which a node listens if the operator has given the unspecified address `wildcard`. Each
    /// selected device that is not slow contributes one address, with the wildcard's port: an InfiniBand port's GID, or else
    /// an IP address, preferably in the wildcard's family.
    pub fn listen_addresses(&self, wildcard: SocketAddr) -> Vec<SocketAddr> {
        let mut nics = self.nics();
        // Each NIC is represented by its first address, so the preferred ones move to the front.
        nics.retain(|nic| !nic.addresses.is_empty());
        for nic in &mut nics {
            nic.addresses.sort_by_key(|address| !is_preferred(address, wildcard));
        }
        let preferred_nics = nics.iter().filter(|nic| is_preferred(&nic.addresses[0], wildcard));
        let fastest_preferred =
            preferred_nics.max_by_key(|nic| nic.rate_unless_named()).map(|nic| nic.addresses[0]);

        retain_fast(&mut nics, LocalNic::rate_unless_named);
        let mut addresses: Vec<NicAddress> = nics.iter().map(|nic| nic.addresses[0]).collect();
        // Some clients may have only the family that the operator has written, so a slow NIC with that family is added if
        // no fast one has it.
        if !addresses.iter().any(|address| is_preferred(address, wildcard)) {
            addresses.extend(fastest_preferred);
        }

        addresses.iter().map(|address| SocketAddr::new(address.ip, wildcard.port())).collect()
    }

    /// Returns the names of the selected devices that are up and not slow, but have none of the `addresses`.
    pub fn unused_devices(&self, addresses: &[SocketAddr]) -> Vec<String> {
        let ports = RdmaPort::all();
        let mut selected: Vec<&RdmaPort> = match self {
            Self::Off | Self::Addresses(_) => return Vec::new(),
            Self::Auto => ports.iter().collect(),
            Self::Names(names) => names.select(&ports),
        };
        selected.retain(|port| port.rate_gbit_per_s.is_some() && port.link_layer != LinkLayer::Efa);
        retain_fast(&mut selected, |port| port.rate_gbit_per_s);
        selected.retain(|port| !addresses.iter().any(|address| port.has_address(address.ip())));
        selected.iter().map(|port| port.device_name.clone()).collect()
    }

    /// Returns the NICs of this host that this setting selects.
    fn nics(&self) -> Vec<LocalNic> {
        let ports = RdmaPort::all();
        match self {
            Self::Off => Vec::new(),
            Self::Auto => {
                let mut nics = Vec::new();
                for port in ports.iter() {
                    nics.extend(usable_nic(port));
                }
                nics
            }
            Self::Addresses(addresses) => {
                addresses.iter().map(|address| nic_with_address(*address)).collect()
            }
            // Blocks travel unencrypted, so no other device replaces a selected one that is down or missing.
            Self::Names(names) => names.select_nics(&ports),
        }
    }
}

impl FromStr for RdmaDevices {
    type Err = ParseDevicesError;

    /// Parses `off`, `auto`, comma-separated addresses, or [`DeviceNames`].
    fn from_str(text: &str) -> Result<Self, ParseDevicesError> {
        let text = text.trim();
        if text.eq_ignore_ascii_case("off") {
            return Ok(Self::Off);
        }
        if text.eq_ignore_ascii_case("auto") {
            return Ok(Self::Auto);
        }
        let addresses: Result<Vec<IpAddr>, _> = hearth_text::list::split(text).map(str::parse).collect();
        if let Ok(addresses) = addresses
            && !addresses.is_empty()
        {
            return Ok(Self::Addresses(addresses));
        }
        let names = DeviceNames::parse(text, NameMatching::Exact).ok_or(ParseDevicesError)?;
        Ok(Self::Names(names))
    }
}

impl DeviceNames {
    /// Parses a list in the syntax of `NCCL_IB_HCA`: an optional `^`, which excludes the devices, an optional `=`, which
    /// requires whole names, and comma-separated names. Returns `None` if a name is invalid, or if there is none.
    fn parse(text: &str, matching: NameMatching) -> Option<Self> {
        let is_exclusion = text.starts_with('^');
        let after_caret = text.strip_prefix('^').unwrap_or(text);
        let is_prefix = matching == NameMatching::AsNccl && !after_caret.starts_with('=');
        let list = after_caret.strip_prefix('=').unwrap_or(after_caret);

        let names: Vec<PortName> =
            hearth_text::list::split(list).map(PortName::parse).collect::<Option<_>>()?;
        if names.is_empty() {
            return None;
        }
        Some(Self { names, is_exclusion, is_prefix })
    }

    /// Returns the usable NICs among the `ports` that these names select. Slow NICs are left out, unless they are listed
    /// with their whole name.
    fn select_nics(&self, ports: &[RdmaPort]) -> Vec<LocalNic> {
        let selected = self.select(ports);
        let mut fast_ports = selected.clone();
        retain_fast(&mut fast_ports, |port| port.rate_gbit_per_s);

        let mut nics = Vec::new();
        for port in selected {
            let Some(mut nic) = usable_nic(port) else { continue };
            let is_listed =
                !self.is_exclusion && self.names.iter().any(|name| name.device == port.device_name);
            let is_fast = fast_ports.iter().any(|fast_port| std::ptr::eq(*fast_port, port));
            nic.is_named = is_listed;
            if is_listed || is_fast {
                nics.push(nic);
            }
        }
        nics
    }

    /// Returns the selected ports, and warns of each name that selects none.
    fn select<'a>(&self, ports: &'a [RdmaPort]) -> Vec<&'a RdmaPort> {
        self.warn_of_unknown_names(ports);
        if self.is_exclusion {
            return ports.iter().filter(|port| !self.contains(port)).collect();
        }
        ports.iter().filter(|port| self.contains(port)).collect()
    }

    /// Warns about each name that matches no port, unless the host has no ports at all.
    fn warn_of_unknown_names(&self, ports: &[RdmaPort]) {
        if ports.is_empty() {
            return;
        }
        for name in self.unknown_names(ports) {
            let host_devices: Vec<&str> = ports.iter().map(|port| port.device_name.as_str()).collect();
            warn_once(format!(
                "this host has no RDMA device {name}; choose among {} in {RDMA_VARIABLE}, \
                 {NCCL_VARIABLE} or --rdma-devices",
                host_devices.join(", ")
            ));
        }
    }

    /// Returns the names that match none of the ports.
    fn unknown_names(&self, ports: &[RdmaPort]) -> Vec<&str> {
        let unknown = self.names.iter().filter(|name| !ports.iter().any(|port| self.matches(name, port)));
        unknown.map(|name| name.device.as_str()).collect()
    }

    /// Whether any of the names matches a port.
    fn contains(&self, port: &RdmaPort) -> bool {
        self.names.iter().any(|name| self.matches(name, port))
    }

    /// Whether a list entry matches `port`: by device name, or by name prefix if the list allows prefixes, and by port number
    /// if the entry has one.
    fn matches(&self, name: &PortName, port: &RdmaPort) -> bool {
        let has_device = if self.is_prefix {
            port.device_name.starts_with(&name.device)
        } else {
            port.device_name == name.device
        };
        has_device && name.port_number.is_none_or(|number| number == port.number)
    }
}

impl PortName {
    /// Parses `DEVICE[:PORT[:RAIL[:PLANE]]]`, such as `mlx5_0:1`. A device name starts with a letter. An empty port or -1
    /// names all ports. The rail and the plane select nothing, and Hearth derives both from the addresses.
    fn parse(text: &str) -> Option<Self> {
        let mut fields = text.split(':');
        let device = fields.next()?;
        let is_name = device.starts_with(|letter: char| letter.is_ascii_alphabetic())
            && device.chars().all(|letter| letter.is_ascii_alphanumeric() || "_-.".contains(letter));
        let port_number = match fields.next() {
            None | Some("" | "-1") => None,
            Some(number) => Some(number.parse().ok()?),
        };
        let has_valid_rest = fields.all(|field| field.is_empty() || field.parse::<i32>().is_ok());
        (is_name && has_valid_rest).then(|| Self { device: device.to_owned(), port_number })
    }
}

/// Whether a node prefers to listen at an address in place of `wildcard`: it is a GID, or has the wildcard's family.
fn is_preferred(address: &NicAddress, wildcard: SocketAddr) -> bool {
    address.is_gid || address.ip.is_ipv4() == wildcard.is_ipv4()
}

/// Splits the comma-separated RDMA addresses that a node reports, and returns as many as a client uses.
pub fn split_rdma_addresses(addresses: &str) -> impl Iterator<Item = &str> {
    hearth_text::list::split(addresses).take(RAILS_MAX)
}

/// Trims a node's RDMA addresses to the number that it can advertise. They are in PCI bus order, and are dropped at even
/// intervals, so that every GPU keeps a device.
pub fn limit_rdma_addresses(addresses: &[SocketAddr]) -> Vec<SocketAddr> {
    let spaced = |count: usize| (0..count).map(move |turn| addresses[turn * addresses.len() / count]);
    let list_bytes = |count| spaced(count).map(|address| address.to_string().len() + 1).sum::<usize>();
    let count =
        (1..=addresses.len().min(RAILS_MAX)).rfind(|count| list_bytes(*count) <= RDMA_ADDRESS_BYTES_MAX);
    spaced(count.unwrap_or(0)).collect()
}

/// Logs a warning about this host's configuration, unless this process has logged the same text before. The warning would
/// otherwise be repeated for each node and each retry.
pub(super) fn warn_once(text: String) {
    static LOGGED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    let mut logged = LOGGED.lock();
    if !logged.contains(&text) {
        tracing::warn!("{text}");
        logged.insert(text);
    }
}

/// Returns the NIC of a port. Logs a warning and returns `None` if the port cannot have connections, because it belongs
/// to an EFA device or is an InfiniBand port whose link is down.
fn usable_nic(port: &RdmaPort) -> Option<LocalNic> {
    let name = &port.device_name;
    if port.link_layer == LinkLayer::Efa {
        warn_once("EFA devices have no reliable connections, so blocks use TCP unless the host has other RDMA devices".into());
        return None;
    }
    // An Ethernet port with an address is meant to work, and is tried again. Many InfiniBand ports never get a cable.
    let is_infiniband = port.gid().is_some();
    let is_down = port.rate_gbit_per_s.is_none();
    if is_infiniband && is_down {
        warn_once(format!(
            "the InfiniBand link of {name} is down, so the device is not used; check its cable, or leave it out with \
             ^{name} in {RDMA_VARIABLE} or --rdma-devices"
        ));
        return None;
    }
    Some(nic_of(port))
}

/// Returns the NIC of a port, with the GID before the IP addresses.
fn nic_of(port: &RdmaPort) -> LocalNic {
    let mut addresses = Vec::new();
    if let Some(gid) = port.gid() {
        addresses.push(NicAddress { ip: gid, prefix_bits: GID_PREFIX_BITS, is_gid: true });
    }
    for address in &port.ip_addresses {
        addresses.push(NicAddress { ip: address.ip, prefix_bits: address.prefix_bits, is_gid: false });
    }
    LocalNic {
        addresses,
        locality: port.locality,
        rate_gbit_per_s: port.rate_gbit_per_s,
        is_named: false,
        rail: port.rail,
    }
}

/// Returns the NIC for an `ip` that the operator has chosen, with only that address and its GIDs. If sysfs lists no such port,
/// returns a placeholder with an unknown subnet and rate.
fn nic_with_address(ip: IpAddr) -> LocalNic {
    let Some(port) = RdmaPort::with_address(ip) else {
        // The subnet is unknown. With this prefix no target is in it, and the longest common prefix decides.
        let address = NicAddress { ip, prefix_bits: u8::MAX, is_gid: false };
        return LocalNic {
            addresses: vec![address],
            locality: Locality::default(),
            rate_gbit_per_s: None,
            is_named: true,
            rail: RailPosition::default(),
        };
    };

    let mut nic = LocalNic { is_named: true, ..nic_of(&port) };
    // The NIC keeps only the chosen address and its GID. The GID is needed because nodes on InfiniBand advertise their
    // GIDs.
    nic.addresses.retain(|address| address.ip == ip || address.is_gid);
    nic
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn devices_are_given_by_address_or_by_name() {
        assert_eq!(["off".parse(), " OFF\r".parse()], [Ok(RdmaDevices::Off), Ok(RdmaDevices::Off)]);
        assert_eq!("auto".parse(), Ok(RdmaDevices::Auto));
        let addresses = [[10, 8, 0, 1], [10, 9, 0, 1]].map(IpAddr::from).into();
        assert_eq!("10.8.0.1, 10.9.0.1,".parse(), Ok(RdmaDevices::Addresses(addresses)));
        assert!(matches!("mlx5_0,mlx5_1".parse(), Ok(RdmaDevices::Names(_))));
        for bad in [
            "",
            ",",
            "mlx5_0;mlx5_1",
            "^mlx5_8 # slow",
            "mlx5_0:1:x",
            "10.8.0",
            "mlx5_0,10.8.0.1",
            "mlx5_0:x",
            "^",
        ] {
            assert_eq!(bad.parse::<RdmaDevices>(), Err(ParseDevicesError), "{bad:?}");
        }
    }

    #[test]
    fn the_addresses_that_a_node_reports_are_limited() {
        let many: Vec<String> = (0..100).map(|host| format!("10.8.0.{host}:7403")).collect();
        assert_eq!(split_rdma_addresses(&many.join(",")).count(), RAILS_MAX);
    }

    #[test]
    fn each_nic_keeps_planes_if_the_addresses_are_too_long_to_advertise() {
        let address = |device: u16| {
            SocketAddr::from((
                [0xfd00, 0x1111, 0x2222, 0x3333, 0x4444, 0x5555, 0x6666, 0x1000 + device],
                7403,
            ))
        };
        let all: Vec<SocketAddr> = (0..32).map(address).collect();
        let kept = limit_rdma_addresses(&all);
        assert_eq!(kept.len(), 21);
        for planes in all.chunks(4) {
            assert!(planes.iter().filter(|plane| kept.contains(plane)).count() >= 2, "{kept:?}");
        }
        assert_eq!(limit_rdma_addresses(&all[..21]), all[..21]);
        assert_eq!(limit_rdma_addresses(&[]), []);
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
            rail: Default::default(),
        });
        for (text, matching, expected) in [
            ("mlx5_1", NameMatching::Exact, "mlx5_1"),
            ("mlx5_1", NameMatching::AsNccl, "mlx5_1 mlx5_10"),
            ("=mlx5_1", NameMatching::AsNccl, "mlx5_1"),
            ("^mlx5_1", NameMatching::AsNccl, "mlx5_2"),
            ("^=mlx5_1", NameMatching::AsNccl, "mlx5_10 mlx5_2"),
            ("mlx5_1:2,mlx5_2:1", NameMatching::Exact, "mlx5_2"),
            ("=mlx5_1:1:0:0,mlx5_2:2:0:1", NameMatching::AsNccl, "mlx5_1"),
            ("=mlx5_1::0:0,,mlx5_2:-1,", NameMatching::AsNccl, "mlx5_1 mlx5_2"),
        ] {
            let names = DeviceNames::parse(text, matching).expect("the list is valid");
            let selected: Vec<_> =
                names.select(&ports).iter().map(|port| port.device_name.as_str()).collect();
            assert_eq!(selected.join(" "), expected, "{text}");
        }
    }
}
