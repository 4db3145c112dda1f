//! The ports of this host's RDMA devices, as sysfs describes them.
//!
//! *Source*: `Documentation/ABI/stable/sysfs-class-infiniband` of the kernel.

use std::fs::{File, canonicalize, read_dir, read_to_string};
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv6Addr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use if_addrs::{IfAddr, Interface};
use parking_lot::Mutex;

use crate::topology::Locality;

/// How long the list of ports is reused. Reading it takes milliseconds, and a client needs it for every node.
const PORTS_AGE_MAX: Duration = Duration::from_secs(30);
/// The entries of a port's GID table that are searched for network interfaces. The kernel fills the table from its start.
const GIDS_MAX: usize = 32;
/// The entries of a port's table of partition keys that are searched. The subnet manager fills the table from its start.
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
    /// The addresses of its network interfaces, without link-local ones, each with the length of its subnet's prefix.
    pub(crate) ip_addresses: Vec<(IpAddr, u8)>,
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

impl RdmaPort {
    /// Returns the ports of this host in the order of the PCI bus. Hosts of one model thus list their rails in one order.
    pub(crate) fn all() -> Arc<[Self]> {
        static LAST_READ: Mutex<Option<(Instant, Arc<[RdmaPort]>)>> = Mutex::new(None);
        let mut last_read = LAST_READ.lock();
        match &*last_read {
            Some((read_at, ports)) if read_at.elapsed() < PORTS_AGE_MAX => Arc::clone(ports),
            _ => Arc::clone(&last_read.insert((Instant::now(), read_ports().into())).1),
        }
    }

    /// Returns the port that has an IP address or a GID.
    pub(crate) fn with_address(address: IpAddr) -> Option<Self> {
        let has_address = |port: &&Self| {
            port.gid() == Some(address) || port.ip_addresses.iter().any(|(own, _)| *own == address)
        };
        Self::all().iter().find(has_address).cloned()
    }

    /// Returns the GID of an InfiniBand port.
    pub(crate) fn gid(&self) -> Option<IpAddr> {
        match self.link_layer {
            LinkLayer::InfiniBand { gid, .. } => Some(gid.into()),
            LinkLayer::Ethernet | LinkLayer::Efa => None,
        }
    }
}

fn read_ports() -> Vec<RdmaPort> {
    let mut devices = entries(Path::new("/sys/class/infiniband"));
    let forbidden_names = find_forbidden_devices();
    // If all are forbidden, an attempt to connect reports the cause.
    if forbidden_names.len() < devices.len() {
        devices.retain(|device| !forbidden_names.contains(&name_of(device)));
    }
    devices.sort_by_cached_key(|device| canonicalize(device.join("device")).map(|path| name_of(&path)).ok());
    let interfaces =
        if devices.is_empty() { Vec::new() } else { if_addrs::get_if_addrs().unwrap_or_default() };
    let mut ports = Vec::new();
    for device in devices {
        let device_name = name_of(&device);
        for port in entries(&device.join("ports")) {
            ports.push(RdmaPort {
                number: name_of(&port).parse().unwrap_or(1),
                locality: Locality::of_rdma_device(&device_name),
                link_layer: read_link_layer(&device, &port),
                rate_gbit_per_s: read_rate(&port),
                ip_addresses: ip_addresses_of(&device, &port, &interfaces),
                device_name: device_name.clone(),
            });
        }
    }
    ports
}

/// Returns the names of the devices that this process may not open. A pod sees all devices of its host in sysfs, and may
/// have been given only some.
fn find_forbidden_devices() -> Vec<String> {
    let mut names = Vec::new();
    for entry in entries(Path::new("/sys/class/infiniband_verbs")) {
        let device_file = Path::new("/dev/infiniband").join(name_of(&entry));
        let opened = File::options().read(true).write(true).open(device_file);
        if opened
            .is_err_and(|error| matches!(error.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied))
        {
            names.push(read_line(&entry.join("ibdev")));
        }
    }
    names
}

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

/// Returns the key of the first partition in which a port is a full member, or else its first key. In a cloud, a port is
/// often a limited member of the default partition, and a full member of its tenant's.
fn choose_partition_key(port: &Path) -> Option<u16> {
    let chosen_index = std::env::var(PARTITION_VARIABLE).ok().and_then(|text| text.parse().ok());
    if let Some(key) = chosen_index.and_then(|index| read_partition_key(port, index)) {
        return Some(key);
    }
    let mut keys = (0..PARTITION_KEYS_MAX).map_while(|index| read_partition_key(port, index));
    // An unused entry is 0x0000 or 0x8000.
    keys.find(|key| *key > FULL_MEMBERSHIP).or_else(|| read_partition_key(port, 0))
}

fn read_partition_key(port: &Path, index: usize) -> Option<u16> {
    let line = read_line(&port.join(format!("pkeys/{index}")));
    u16::from_str_radix(line.trim_start_matches("0x"), 16).ok()
}

/// Parses a line such as `400 Gb/sec (4X NDR)`. A port that waits for its subnet manager is not down.
fn read_rate(port: &Path) -> Option<u32> {
    if read_line(&port.join("state")).ends_with("DOWN") {
        return None;
    }
    read_line(&port.join("rate")).split([' ', '.']).next()?.parse().ok()
}

/// Returns the addresses of the network interfaces of a port: those of its PCI function, as with IPoIB, and those that its
/// RoCE addresses belong to, which may be VLANs or bonds.
fn ip_addresses_of(device: &Path, port: &Path, interfaces: &[Interface]) -> Vec<(IpAddr, u8)> {
    let mut names: Vec<String> =
        entries(&device.join("device/net")).iter().map(|path| name_of(path)).collect();
    names.extend((0..GIDS_MAX).map(|index| read_line(&port.join(format!("gid_attrs/ndevs/{index}")))));
    let own =
        interfaces.iter().filter(|interface| names.contains(&interface.name) && !interface.is_link_local());
    own.map(|interface| match &interface.addr {
        IfAddr::V4(address) => (interface.ip(), address.prefixlen),
        IfAddr::V6(address) => (interface.ip(), address.prefixlen),
    })
    .collect()
}

/// Returns the entries of a folder in the order of their names.
fn entries(folder: &Path) -> Vec<PathBuf> {
    let mut paths: Vec<_> =
        read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path()).collect();
    paths.sort();
    paths
}

fn name_of(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// Returns an empty text for a file that is missing or has no value.
fn read_line(path: &Path) -> String {
    read_to_string(path).unwrap_or_default().trim().to_owned()
}
