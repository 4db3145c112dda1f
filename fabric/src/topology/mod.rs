//! Memory and device locations in a multi-socket host, as the system reports them. Transfers between distant parts share the
//! inter-socket links with all other traffic.

mod numa;

use std::fs::{canonicalize, read_dir, read_to_string};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

pub(crate) use numa::NumaNode;

/// Maximum number of bridges and devices in the path from a root complex. Each switch has two.
const PCI_DEPTH_MAX: usize = 12;

/// A memory or device location, as far as it is known.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Locality {
    numa_node: Option<NumaNode>,
    /// The root complex above a device.
    pcie_root: Option<PciRoot>,
    /// The bridges from there to the device, and the device. Each is given by its bus, slot and function.
    pci_path: [Option<u16>; PCI_DEPTH_MAX],
}

/// What two locations have in common. Greater values are closer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Proximity {
    /// The host.
    Machine,
    /// Both locations are on the same NUMA node.
    NumaNode,
    /// The root complex of PCI Express, below which devices reach each other without a processor.
    PcieRoot,
    /// This number of bridges below the root complex. Devices on the same switch have at least two in common.
    PcieBridges(usize),
}

/// A PCI Express root complex, identified by its first bus's numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct PciRoot {
    domain: u32,
    bus: u32,
}

impl Locality {
    /// Returns the location of the memory page in which `bytes` start.
    pub fn of_bytes(bytes: &[u8]) -> Self {
        Self::of_address(bytes.as_ptr())
    }

    /// Returns the location of the memory at `address`. If the memory was never touched, this is the current thread's
    /// location, where the system would allocate it.
    pub(crate) fn of_address(address: *const u8) -> Self {
        Self { numa_node: NumaNode::of_address(address), ..Self::default() }
    }

    /// Returns the location of the RDMA device with this name.
    pub(crate) fn of_rdma_device(name: &str) -> Self {
        Self::of_sysfs_device(&Path::new("/sys/class/infiniband").join(name).join("device"))
    }

    /// Returns the location of the PCI device with this address, such as `0000:3b:00.0`.
    pub(crate) fn of_pci_device(address: &str) -> Self {
        Self::of_sysfs_device(&Path::new("/sys/bus/pci/devices").join(address.to_lowercase()))
    }

    /// Returns the locations of this host's NVIDIA GPUs, in bus order. A container sees them all here, including those that
    /// it may not use.
    pub fn of_all_gpus() -> &'static [Self] {
        static GPUS: LazyLock<Vec<Locality>> = LazyLock::new(|| {
            let Ok(devices) = read_dir("/sys/bus/pci/devices") else { return Vec::new() };
            let paths = devices.flatten().map(|device| device.path());
            let mut gpus: Vec<PathBuf> = paths.filter(|path| is_gpu(path)).collect();
            gpus.sort();
            gpus.iter().map(|gpu| Locality::of_sysfs_device(gpu)).collect()
        });
        &GPUS
    }

    /// Returns the location of the device that a sysfs link points to.
    ///
    /// *Source*: `Documentation/ABI/stable/sysfs-bus-pci` in the kernel source, `numa_node`.
    fn of_sysfs_device(sysfs_link: &Path) -> Self {
        let numa_text = read_to_string(sysfs_link.join("numa_node")).unwrap_or_default();
        let numa_node = numa_text.trim().parse().ok().and_then(NumaNode::new);
        let device = canonicalize(sysfs_link).unwrap_or_default();
        Self::at_path(&device, numa_node)
    }

    /// Returns the location of a device on `numa_node`. `device` is its canonical path in sysfs, which names the PCI root
    /// complex and each bridge above the device.
    fn at_path(device: &Path, numa_node: Option<NumaNode>) -> Self {
        let functions = device.iter().filter_map(|part| parse_pci_function(part.to_str()?));
        let mut pci_path = [None; PCI_DEPTH_MAX];
        for (step, function) in pci_path.iter_mut().zip(functions) {
            *step = Some(function);
        }
        Self { numa_node, pcie_root: PciRoot::above(device), pci_path }
    }

    /// Returns the system's number of the NUMA node, if it is known.
    pub(crate) fn numa_node_number(self) -> Option<u32> {
        self.numa_node.map(NumaNode::number)
    }

    /// Whether both locations are devices below the same PCI Express switch.
    pub fn shares_switch_with(self, other: Self) -> bool {
        self.proximity(other) >= Proximity::PcieBridges(2)
    }

    /// Returns how close two locations are, by the smallest part of the host that is known to contain both. Callers
    /// compare the results to choose the NIC that is nearest to a GPU or to memory.
    pub fn proximity(self, other: Self) -> Proximity {
        // NUMA nodes are compared first, because a virtual machine may show the devices of all its NUMA nodes below one
        // root complex.
        let are_nodes_known = self.numa_node.is_some() && other.numa_node.is_some();
        if are_nodes_known && self.numa_node != other.numa_node {
            return Proximity::Machine;
        }

        if self.pcie_root.is_some() && self.pcie_root == other.pcie_root {
            return match self.common_bridge_count(other) {
                0 => Proximity::PcieRoot,
                count => Proximity::PcieBridges(count),
            };
        }
        if are_nodes_known { Proximity::NumaNode } else { Proximity::Machine }
    }

    /// Returns the number of PCI bridges that the paths from the root complex to both devices have in common. For equal
    /// locations, the device itself counts too.
    fn common_bridge_count(self, other: Self) -> usize {
        let steps = self.pci_path.into_iter().zip(other.pci_path);
        steps.take_while(|(own, other)| own.is_some() && own == other).count()
    }
}

impl PciRoot {
    /// Returns the root complex above a device, given by its path in sysfs.
    fn above(device: &Path) -> Option<Self> {
        device.iter().find_map(|part| Self::parse(part.to_str()?))
    }

    /// Parses the name of a root complex in sysfs, such as `pci0000:3a`.
    fn parse(name: &str) -> Option<Self> {
        let (domain, bus) = name.strip_prefix("pci")?.split_once(':')?;
        let domain = u32::from_str_radix(domain, 16).ok()?;
        let bus = u32::from_str_radix(bus, 16).ok()?;
        Some(Self { domain, bus })
    }
}

/// Whether a PCI device is a display or 3D controller of NVIDIA.
fn is_gpu(device: &Path) -> bool {
    const NVIDIA_VENDOR: &str = "0x10de";
    const DISPLAY_CLASSES: &str = "0x03";

    let vendor = read_to_string(device.join("vendor")).unwrap_or_default();
    if !vendor.starts_with(NVIDIA_VENDOR) {
        return false;
    }
    let class = read_to_string(device.join("class")).unwrap_or_default();
    class.starts_with(DISPLAY_CLASSES)
}

/// Parses an address such as `0000:3b:00.0`, and returns its bus, slot and function as one number.
fn parse_pci_function(address: &str) -> Option<u16> {
    let (_domain, rest) = address.split_once(':')?;
    let (bus, rest) = rest.split_once(':')?;
    let (slot, function) = rest.split_once('.')?;

    let bus = u8::from_str_radix(bus, 16).ok()?;
    let slot = u8::from_str_radix(slot, 16).ok()?;
    let function = u8::from_str_radix(function, 16).ok()?;
    // The layout is that of PCI: 8 bits for the bus, 5 for the slot, and 3 for the function.
    Some(u16::from(bus) << 8 | u16::from(slot) << 3 | u16::from(function))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn root_of(path: &str) -> Option<(u32, u32)> {
        PciRoot::above(Path::new(path)).map(|pcie_root| (pcie_root.domain, pcie_root.bus))
    }

    #[test]
    fn a_device_belongs_to_the_first_root_of_its_path() {
        for (path, expected) in [
            ("/sys/devices/pci0000:3a/0000:3a:00.0/0000:3b:00.0", Some((0, 0x3a))),
            ("/sys/devices/pci0000:3a/0000:3a:02.0/0000:3c:00.0/0000:3d:08.0/0000:3e:00.0", Some((0, 0x3a))),
            ("/sys/devices/platform/soc/LNXSYBUS:00/PNP0A08:02/pci0002:00/0002:00:00.0", Some((2, 0))),
            ("/sys/devices/pci0000:00/0000:00:0e.0/pci10000:00/10000:00:02.0", Some((0, 0))),
            ("/sys/devices/virtual/infiniband/rxe0", None),
            ("/sys/bus/pci/devices", None),
            ("", None),
        ] {
            assert_eq!(root_of(path), expected, "{path}");
        }
    }

    #[test]
    fn proximity_orders_pcie_root_numa_node_machine() {
        let locality = |numa_node, bus| Locality {
            numa_node: NumaNode::new(numa_node),
            pcie_root: u32::try_from(bus).ok().map(|bus| PciRoot { domain: 0, bus }),
            ..Locality::default()
        };
        let gpu = locality(0, 0x3a);
        let rails = [locality(0, 0x3a), locality(0, 0x17), locality(1, 0x85), locality(-1, -1)];
        let proximity = rails.map(|rail| gpu.proximity(rail));
        assert_eq!(
            proximity,
            [Proximity::PcieRoot, Proximity::NumaNode, Proximity::Machine, Proximity::Machine]
        );
        assert!(proximity.is_sorted_by(|one, other| one >= other));
        assert_eq!(locality(-1, -1).proximity(locality(-1, -1)), Proximity::Machine, "both are unknown");
        assert_eq!(
            locality(-1, 0x3a).proximity(gpu),
            Proximity::PcieRoot,
            "hosts with one NUMA node report no number"
        );
    }

    #[test]
    fn devices_below_more_common_bridges_are_nearer() {
        let at = |path: &str, node| {
            Locality::at_path(&Path::new("/sys/devices/pci0000:10").join(path), NumaNode::new(node))
        };
        let gpu = at("0000:10:01.0/0000:11:00.0/0000:12:00.0/0000:13:00.0", 0);
        let on_switch = at("0000:10:01.0/0000:11:00.0/0000:12:01.0/0000:14:00.0", 0);
        assert_eq!(gpu.proximity(on_switch), Proximity::PcieBridges(2));
        assert_eq!(gpu.proximity(at("0000:10:02.0/0000:21:00.0", 0)), Proximity::PcieRoot);
        assert_eq!(gpu.proximity(at("0000:10:02.0", 1)), Proximity::Machine);
    }

    #[test]
    fn a_missing_device_has_no_locality() {
        assert_eq!(Locality::of_rdma_device("no such device"), Locality::default());
        assert_eq!(Locality::of_pci_device("FFFF:FF:1F.7"), Locality::default());
    }
}
