//! This host's RDMA device ports, as sysfs describes them.
//!
//! *Source*: `Documentation/ABI/stable/sysfs-class-infiniband` in the kernel source.

use std::fs::{File, canonicalize, read_dir, read_to_string};
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv6Addr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use hearth_proto::limits::RDMA_PORTS_AGE_MAX;
use if_addrs::{IfAddr, Interface};
use parking_lot::Mutex;

use crate::drivers::nccl;
use crate::topology::Locality;

/// Number of entries in a port's GID table that are always searched. Reading all 256 takes milliseconds, so the rest is
/// searched only if these contain no address that belongs to this process.
const GIDS_MIN: usize = 32;
/// Number of entries in a port's partition key table that are searched. The subnet manager fills the table from its start.
const PARTITION_KEYS_MAX: usize = 16;
/// The variable in which operators choose the index of the partition key for NCCL.
const PARTITION_VARIABLE: &str = "NCCL_IB_PKEY";
/// The bit of a partition key that makes a port a full member. Two limited members cannot reach each other.
const FULL_MEMBERSHIP: u16 = 0x8000;

/// A port of an RDMA device.
#[derive(Clone, Debug)]
pub(crate) struct RdmaPort {
    pub(crate) device_name: String,
    pub(crate) number: u32,
    pub(crate) locality: Locality,
    pub(crate) link_layer: LinkLayer,
    /// `None` while the link is down.
    pub(crate) rate_gbit_per_s: Option<u32>,
    /// The addresses of the port's network interfaces, without link-local ones.
    pub(crate) ip_addresses: Vec<InterfaceAddress>,
    pub(crate) rail: RailPosition,
}

/// A port's position in PCI bus order among the ports with the same rate. Devices that this process may not open count too.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RailPosition {
    pub(crate) index: usize,
    pub(crate) count: usize,
}

/// An IP address of a network interface.
#[derive(Clone, Copy, Debug)]
pub(crate) struct InterfaceAddress {
    pub(crate) ip: IpAddr,
    /// The length of the subnet's prefix.
    pub(crate) prefix_bits: u8,
}

/// The ports of this host, as they were read last.
struct CachedPorts {
    read_at: Instant,
    ports: Arc<[RdmaPort]>,
}

/// The kind of network at a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LinkLayer {
    /// RoCE or iWARP, which need an IP address.
    Ethernet,
    /// InfiniBand, with the port's first GID and its partition key. A GID has the form of an IPv6 address.
    InfiniBand { gid: Ipv6Addr, partition_key: u16 },
    /// Amazon's Elastic Fabric Adapter, which has no reliable connections.
    Efa,
}

static CACHE: Mutex<Option<CachedPorts>> = Mutex::new(None);

impl RdmaPort {
    /// Returns this host's RDMA ports, from a cache that is at most [`RDMA_PORTS_AGE_MAX`] old. The ports are in PCI bus
    /// order, so that hosts of the same model list corresponding ports at the same positions.
    pub(crate) fn all() -> Arc<[Self]> {
        if let Some(cached) = &*CACHE.lock()
            && cached.read_at.elapsed() < RDMA_PORTS_AGE_MAX
        {
            return Arc::clone(&cached.ports);
        }
        Self::read_again()
    }

    /// Reads the ports from sysfs, and replaces the cache.
    pub(crate) fn read_again() -> Arc<[Self]> {
        let read_at = Instant::now();
        let ports: Arc<[Self]> = read_ports().into();
        *CACHE.lock() = Some(CachedPorts { read_at, ports: Arc::clone(&ports) });
        ports
    }

    /// Returns the port that has an IP address or a GID.
    pub(crate) fn with_address(address: IpAddr) -> Option<Self> {
        Self::all().iter().find(|port| port.has_address(address)).cloned()
    }

    pub(crate) fn has_address(&self, address: IpAddr) -> bool {
        self.gid() == Some(address) || self.ip_addresses.iter().any(|own| own.ip == address)
    }

    /// Returns the GID of an InfiniBand port.
    pub(crate) fn gid(&self) -> Option<IpAddr> {
        match self.link_layer {
            LinkLayer::InfiniBand { gid, .. } => Some(gid.into()),
            LinkLayer::Ethernet | LinkLayer::Efa => None,
        }
    }
}

/// Reads the ports of all usable devices from sysfs.
fn read_ports() -> Vec<RdmaPort> {
    let mut devices = entries(Path::new("/sys/class/infiniband"));
    if devices.is_empty() {
        return Vec::new();
    }
    devices.sort_by_cached_key(|device| pci_address_of(device));

    let interfaces = if_addrs::get_if_addrs().unwrap_or_default();
    let mut ports = Vec::new();
    for device in &devices {
        let device_name = name_of(device);
        for port in entries(&device.join("ports")) {
            ports.push(RdmaPort {
                number: name_of(&port).parse().unwrap_or(1),
                locality: Locality::of_rdma_device(&device_name),
                link_layer: read_link_layer(device, &port),
                rate_gbit_per_s: read_rate(&port),
                ip_addresses: ip_addresses_of(device, &port, &interfaces),
                device_name: device_name.clone(),
                rail: RailPosition::default(),
            });
        }
    }
    number_rails(&mut ports);

    let forbidden_names = find_forbidden_devices();
    // If all are forbidden, they are kept, so that an attempt to connect reports the cause.
    if forbidden_names.len() < devices.len() {
        ports.retain(|port| !forbidden_names.contains(&port.device_name));
    }
    ports
}

/// Sets each port's position among the ports with the same rate. `ports` are in PCI bus order.
fn number_rails(ports: &mut [RdmaPort]) {
    let rates: Vec<Option<u32>> = ports.iter().map(|port| port.rate_gbit_per_s).collect();
    for (position, port) in ports.iter_mut().enumerate() {
        let index = rates[..position].iter().filter(|rate| **rate == port.rate_gbit_per_s).count();
        let count = rates.iter().filter(|rate| **rate == port.rate_gbit_per_s).count();
        port.rail = RailPosition { index, count };
    }
}

/// Returns the address of a device on the PCI bus, such as `0000:3b:00.0`.
fn pci_address_of(device: &Path) -> Option<String> {
    let pci_folder = canonicalize(device.join("device")).ok()?;
    Some(name_of(&pci_folder))
}

/// Returns the names of the devices that this process may not open. A pod sees all its host's devices in sysfs, and may have
/// been given only some.
fn find_forbidden_devices() -> Vec<String> {
    let mut names = Vec::new();
    for entry in entries(Path::new("/sys/class/infiniband_verbs")) {
        let device_file = Path::new("/dev/infiniband").join(name_of(&entry));
        let Err(error) = File::options().read(true).write(true).open(device_file) else { continue };
        if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied) {
            names.push(read_line(&entry.join("ibdev")));
        }
    }
    names
}

/// Reads the kind of network at a port. An InfiniBand port without a readable GID or partition key counts as Ethernet.
fn read_link_layer(device: &Path, port: &Path) -> LinkLayer {
    if canonicalize(device.join("device/driver")).is_ok_and(|driver| driver.ends_with("efa")) {
        return LinkLayer::Efa;
    }
    if read_line(&port.join("link_layer")) == "InfiniBand"
        && let Ok(gid) = read_line(&port.join("gids/0")).parse()
        && let Some(partition_key) = choose_partition_key(port)
    {
        return LinkLayer::InfiniBand { gid, partition_key };
    }
    LinkLayer::Ethernet
}

/// Returns the partition key that an InfiniBand port's connections use. It is the key whose index `NCCL_IB_PKEY` names, or
/// else the first key with full membership, or else the first key. `port` is the port's sysfs directory.
fn choose_partition_key(port: &Path) -> Option<u16> {
    if let Some(text) = nccl::read_setting(PARTITION_VARIABLE)
        && let Some(number) = nccl::parse_number(&text)
        && let Ok(chosen_index) = usize::try_from(number)
        && let Some(key) = read_partition_key(port, chosen_index)
    {
        return Some(key);
    }

    // In a cloud, a port is often a limited member of the default partition, and a full member of its tenant's.
    for index in 0..PARTITION_KEYS_MAX {
        let Some(key) = read_partition_key(port, index) else { break };
        // An unused entry is 0x0000 or 0x8000, so the bit alone is not enough.
        let is_full_member = key > FULL_MEMBERSHIP;
        if is_full_member {
            return Some(key);
        }
    }
    read_partition_key(port, 0)
}

fn read_partition_key(port: &Path, index: usize) -> Option<u16> {
    let line = read_line(&port.join(format!("pkeys/{index}")));
    u16::from_str_radix(line.trim_start_matches("0x"), 16).ok()
}

/// Returns the rate of a port in whole Gbit/s; `None` if its link is down. A port that waits for its subnet manager is not
/// down.
fn read_rate(port: &Path) -> Option<u32> {
    if read_line(&port.join("state")).ends_with("DOWN") {
        return None;
    }
    // The line is, for example, `400 Gb/sec (4X NDR)` or `2.5 Gb/sec (1X SDR)`.
    let line = read_line(&port.join("rate"));
    let whole_number = line.split([' ', '.']).next()?;
    whole_number.parse().ok()
}

/// Returns the IP addresses of the `interfaces` that belong to a port, except link-local ones. `device` and `port` are sysfs
/// directories. An interface belongs to the port if it is on the same PCI function, as with IPoIB, or if the port's GID table
/// names it, as with RoCE over a VLAN or a bond.
fn ip_addresses_of(device: &Path, port: &Path, interfaces: &[Interface]) -> Vec<InterfaceAddress> {
    let mut interface_names = Vec::new();
    for folder in entries(&device.join("device/net")) {
        interface_names.push(name_of(&folder));
    }
    // All pods on a host share the table, so one pod's entries may be anywhere in it.
    let table = port.join("gid_attrs/ndevs");
    let mut has_own_entry = false;
    for index in 0..entries(&table).len() {
        if has_own_entry && index >= GIDS_MIN {
            break;
        }
        let name = read_line(&table.join(index.to_string()));
        let is_own = interfaces.iter().any(|interface| interface.name == name && !interface.is_link_local());
        has_own_entry |= is_own && index < GIDS_MIN;
        interface_names.push(name);
    }

    let mut addresses = Vec::new();
    for interface in interfaces {
        if !interface_names.contains(&interface.name) || interface.is_link_local() {
            continue;
        }
        let prefix_bits = match &interface.addr {
            IfAddr::V4(address) => address.prefixlen,
            IfAddr::V6(address) => address.prefixlen,
        };
        addresses.push(InterfaceAddress { ip: interface.ip(), prefix_bits });
    }
    addresses
}

/// Returns a directory's readable entries, sorted by name.
fn entries(folder: &Path) -> Vec<PathBuf> {
    let Ok(listing) = read_dir(folder) else { return Vec::new() };
    let mut paths: Vec<PathBuf> = listing.flatten().map(|entry| entry.path()).collect();
    paths.sort();
    paths
}

/// Returns the last part of a path.
fn name_of(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// Returns the trimmed text of a file. It is empty for a file that is missing or has no value.
fn read_line(path: &Path) -> String {
    read_to_string(path).unwrap_or_default().trim().to_owned()
}
