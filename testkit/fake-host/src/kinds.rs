//! Kinds of hosts on which engines run.

use std::net::{Ipv4Addr, Ipv6Addr};

use crate::description::{HostDescription, Link, Nic, PciDevice, Refusal};

/// A kind of host. The NIC `mlx5_N` is meant for the GPU at position N. All hosts also have a slow management NIC, `mlx5_8`,
/// which is the first on the bus and the last in the description.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HostKind {
    /// Eight H100, each with an InfiniBand NIC on its own root complex. The NICs have no IP addresses.
    H100InfiniBand,
    /// RoCE with a subnet for each rail. A GPU shares a switch with its NIC, and a root complex with another such pair.
    RoceRails,
    /// RoCE in one subnet, with two GPUs and two NICs on each switch.
    RoceOneSubnet,
    /// A virtual machine with all devices on one bus, without NUMA nodes, and with RoCE in one subnet.
    FlatVm,
    /// A pod on a host of the kind `RoceOneSubnet`, with the GPUs and NICs 4 and 5. It sees all devices in sysfs.
    Pod,
    /// Eight B300 behind the switches of their NICs, with RoCE at 800 Gbit/s. The GPUs cannot pin read-only memory.
    B300,
    /// Four GB200 and four InfiniBand NICs, each in its own PCI domain. Kernels see the writes of a NIC only after a flush.
    Gb200,
}

/// The number of the first root complex's bus. The bus 0 has the devices for management.
const FIRST_ROOT_BUS: u8 = 0x10;
/// The bus numbers that are reserved for a root complex and everything below it.
const BUSES_PER_ROOT: u8 = 0x18;
/// The bus numbers that are reserved for the switch at a port of a root complex, and for its devices.
const BUSES_PER_PORT: u8 = 8;

/// One of the two devices that a host has at each position.
#[derive(Clone, Copy)]
enum DeviceKind {
    Gpu,
    Nic,
}

impl HostKind {
    /// Describes a host of this kind. `number` distinguishes its addresses from those of other hosts, and is not 0.
    pub fn describe(self, number: u8) -> HostDescription {
        let count = if self == Self::Gb200 { 4 } else { 8 };
        let mut host = HostDescription {
            gpus: (0..count).map(|position| self.pci_device(position, DeviceKind::Gpu)).collect(),
            visible_gpus: (0..count.into()).collect(),
            nics: (0..count).map(|position| self.nic(number, position)).collect(),
            driver_faults: Vec::new(),
            pinned_bytes_per_second: HostDescription::PINNED_BYTES_PER_SECOND,
        };
        host.nics.push(management_nic(number));

        match self {
            Self::Pod => {
                // The pod is given two GPUs and the NICs at their positions. It cannot open any other NIC.
                host.visible_gpus = vec![4, 5];
                for (position, nic) in host.nics.iter_mut().enumerate() {
                    if !host.visible_gpus.contains(&position) {
                        nic.refusals.push(Refusal::Open);
                    }
                }
            }
            // The strings name variants of `DriverFault` in the fake CUDA driver.
            Self::B300 => host.driver_faults.push("NoReadOnlyPins".into()),
            Self::Gb200 => host.driver_faults.push("UnorderedPeerWrites".into()),
            _ => {}
        }
        host
    }

    /// Returns where the GPU or the NIC with the index `position` is in the PCI tree of this kind of host.
    fn pci_device(self, position: u8, device: DeviceKind) -> PciDevice {
        let numa_node = i32::from(position / 4);
        // Several kinds have their GPUs in groups of two.
        let group = position / 2;
        let in_group = position % 2;
        // The slots on a switch that has only one GPU and its NIC.
        let slot_in_pair = match device {
            DeviceKind::Gpu => 0,
            DeviceKind::Nic => 1,
        };

        match self {
            Self::H100InfiniBand | Self::B300 => {
                let slot = SwitchSlot { root: position, port: 0, slot: slot_in_pair };
                PciDevice { path: slot.path(), numa_node }
            }
            Self::RoceRails => {
                let slot = SwitchSlot { root: group, port: in_group, slot: slot_in_pair };
                PciDevice { path: slot.path(), numa_node }
            }
            Self::RoceOneSubnet | Self::Pod => {
                // The switch has the two GPUs of a group, and then their two NICs.
                let first_slot = match device {
                    DeviceKind::Gpu => 0,
                    DeviceKind::Nic => 2,
                };
                let slot = SwitchSlot { root: group, port: 0, slot: first_slot + in_group };
                PciDevice { path: slot.path(), numa_node }
            }
            Self::FlatVm => {
                let first_slot = match device {
                    DeviceKind::Gpu => 4,
                    DeviceKind::Nic => 12,
                };
                let slot = first_slot + position;
                PciDevice { path: format!("pci0000:00/0000:00:{slot:02x}.0"), numa_node: -1 }
            }
            Self::Gb200 => {
                // Each group has 16 domains, in which the NICs precede the GPUs.
                let first_domain = match device {
                    DeviceKind::Nic => 1,
                    DeviceKind::Gpu => 9,
                };
                let domain = format!("{:04x}", 16 * group + first_domain + in_group);
                let path = format!("pci{domain}:00/{domain}:00:00.0/{domain}:01:00.0");
                PciDevice { path, numa_node: i32::from(group) }
            }
        }
    }

    /// Describes the NIC that is meant for the GPU at `position`. The host's `number` is a part of the NIC's address.
    fn nic(self, number: u8, position: u8) -> Nic {
        let link = match self {
            Self::H100InfiniBand | Self::Gb200 => {
                // As on real hosts, the GIDs are not in the order of the bus, and their last four groups have no leading
                // zeros that the text form would omit.
                let host = 0x1000 + u16::from(number);
                let port = 0xf000 - u16::from(position);
                Link::InfiniBand { gid: Ipv6Addr::new(0xfe80, 0, 0, 0, 0xa088, 0xc203, host, port) }
            }
            Self::RoceRails => {
                Link::Roce { address: Ipv4Addr::new(10, position, 0, number), prefix_bits: 16 }
            }
            _ => Link::Roce { address: Ipv4Addr::new(10, 100, number, 10 + position), prefix_bits: 16 },
        };
        Nic {
            name: format!("mlx5_{position}"),
            pci: self.pci_device(position, DeviceKind::Nic),
            link,
            rate_gbit_per_s: if self == Self::B300 { 800 } else { 400 },
            gpu_rate_kb_per_s: None,
            region_bytes_max: None,
            // Only the Grace CPU of a GB200 lets a NIC reach the memory of a GPU below another root complex.
            refusals: if self == Self::Gb200 { Vec::new() } else { vec![Refusal::DistantGpuMemory] },
        }
    }
}

/// Describes the slow NIC for management of the host with this number.
fn management_nic(number: u8) -> Nic {
    Nic {
        name: "mlx5_8".into(),
        pci: PciDevice { path: "pci0000:00/0000:00:02.0".into(), numa_node: 0 },
        link: Link::Roce { address: Ipv4Addr::new(192, 168, 0, number), prefix_bits: 24 },
        rate_gbit_per_s: 100,
        gpu_rate_kb_per_s: None,
        region_bytes_max: None,
        refusals: vec![Refusal::GpuMemory],
    }
}

/// A slot on the switch at a root complex port.
struct SwitchSlot {
    root: u8,
    port: u8,
    slot: u8,
}

impl SwitchSlot {
    /// Returns the path below `/sys/devices` of the device in the slot. Its five parts are the root complex, the root
    /// port, the switch's upstream port, the switch's downstream port, and the device.
    fn path(self) -> String {
        let Self { root, port, slot } = self;
        let root_bus = FIRST_ROOT_BUS + BUSES_PER_ROOT * root;
        let upstream_bus = root_bus + 1 + BUSES_PER_PORT * port;
        let downstream_bus = upstream_bus + 1;
        let device_bus = downstream_bus + 1 + slot;
        format!(
            "pci0000:{root_bus:02x}/0000:{root_bus:02x}:{port:02x}.0/0000:{upstream_bus:02x}:00.0/\
             0000:{downstream_bus:02x}:{slot:02x}.0/0000:{device_bus:02x}:00.0"
        )
    }
}
