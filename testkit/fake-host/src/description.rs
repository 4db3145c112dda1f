//! A host's devices, and how they deviate from ideal ones.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use serde::{Deserialize, Serialize};

/// A host, as one of its processes sees it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct HostDescription {
    /// All GPUs on the PCI bus.
    pub gpus: Vec<PciDevice>,
    /// The positions in `gpus` of the GPUs that the CUDA driver offers, in its order. A container has only some.
    pub visible_gpus: Vec<usize>,
    /// The RDMA devices.
    pub nics: Vec<Nic>,
    /// Names of the `DriverFault`s that the fake CUDA driver has from its start. With `UnorderedPeerWrites`, kernels see
    /// the writes of a NIC only after a flush.
    pub driver_faults: Vec<String>,
    /// The rate at which the CUDA driver pins memory. It holds its lock meanwhile, so all other calls wait.
    pub pinned_bytes_per_second: f64,
}

/// A device's position in the PCI tree.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PciDevice {
    /// The path below `/sys/devices`: the root complex, the bridges, and the device.
    pub path: String,
    /// The NUMA node; -1 if the host reports none.
    pub numa_node: i32,
}

/// An RDMA device with one port.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Nic {
    /// The name of the RDMA device, such as `mlx5_0`.
    pub name: String,
    /// The place in the PCI tree.
    pub pci: PciDevice,
    /// The link layer and the address.
    pub link: Link,
    /// The rate of the link. Sending takes at least the time that follows from it.
    pub rate_gbit_per_s: u64,
    /// The write rate to GPU memory, if the PCI path is slower than the link.
    pub gpu_rate_kb_per_s: Option<u64>,
    /// The length of the longest region that the device registers.
    pub region_bytes_max: Option<u64>,
    /// What else the device refuses.
    pub refusals: Vec<Refusal>,
}

/// The link layer of a NIC.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Link {
    /// RoCE v2. The NIC reaches the NICs in its subnet, and no others.
    Roce {
        /// The address of the network interface.
        address: Ipv4Addr,
        /// The length of the subnet's prefix.
        prefix_bits: u8,
    },
    /// InfiniBand without IP addresses. The NIC reaches all other InfiniBand NICs.
    InfiniBand {
        /// The port's first GID.
        gid: Ipv6Addr,
    },
    /// Amazon's Elastic Fabric Adapter, which has neither an address nor reliable connections.
    Efa,
}

/// An operation that a NIC refuses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Refusal {
    /// Every use. The device is in sysfs but not in `/dev`, as in a pod that was given other devices.
    Open,
    /// The connection manager, as without the module `rdma_ucm`. This affects all NICs of the host.
    ConnectionManager,
    /// Registering any GPU's memory.
    GpuMemory,
    /// Registering memory on a GPU below another root complex.
    DistantGpuMemory,
    /// Writes to the memory of a GPU, although the memory is registered.
    GpuWrites,
    /// Every traffic class but the default.
    TrafficClass,
    /// To close a queue pair to its peer. Like `irdma`, the driver reports success, and keeps it open.
    AccessFlags,
    /// To pass requests for connections to a listener, as with a GID outside the host's network namespace.
    Listeners,
    /// Enhanced connection establishment (ECE), which only recent NICs of NVIDIA have.
    Ece,
    /// To follow the rules of ECE: it accepts a connection with options that no NIC has.
    ValidEce,
}

impl HostDescription {
    /// Pinning takes 0.2 s for each GB, the upper end of what users report.
    pub const PINNED_BYTES_PER_SECOND: f64 = 5e9;

    /// Splits each RoCE NIC for a GPU into `count` planes: PCI functions that divide its rate, each in its own subnet. The
    /// planes of `mlx5_N` are `mlx5_N_0` and so on.
    pub fn with_planes(mut self, count: u8) -> Self {
        let others = self.nics.split_off(self.gpus.len());
        for nic in std::mem::take(&mut self.nics) {
            let Link::Roce { address, prefix_bits } = nic.link else { panic!("only RoCE has planes") };
            for plane in 0..count {
                let address = Ipv4Addr::from_bits(address.to_bits() + (u32::from(plane) << 16));
                let path =
                    format!("{}{plane}", nic.pci.path.strip_suffix('0').expect("it is the first function"));
                self.nics.push(Nic {
                    name: format!("{}_{plane}", nic.name),
                    pci: PciDevice { path, ..nic.pci },
                    link: Link::Roce { address, prefix_bits },
                    rate_gbit_per_s: nic.rate_gbit_per_s / u64::from(count),
                    ..nic.clone()
                });
            }
        }
        self.nics.extend(others);
        self
    }

    /// Returns the GPU that has the number `ordinal` in the CUDA driver, or `None` if the driver offers fewer GPUs.
    pub fn gpu(&self, ordinal: usize) -> Option<&PciDevice> {
        self.visible_gpus.get(ordinal).map(|position| &self.gpus[*position])
    }
}

impl PciDevice {
    /// Returns the address on the bus, such as `0000:3b:00.0`.
    pub fn address(&self) -> &str {
        self.path.rsplit('/').next().expect("a path has a part")
    }

    /// Returns the name of the root complex above the device.
    pub fn root(&self) -> &str {
        self.path.split('/').next().expect("a path has a part")
    }
}

impl Nic {
    /// The partition key for all InfiniBand ports. As for a cloud tenant, it is not the default partition, in which the ports
    /// are limited members.
    pub const PARTITION_KEY: u16 = 0x8011;

    /// The enhanced connection establishment (ECE) options that a NIC supports.
    pub const ECE_OPTIONS: u32 = 0x3000_0002;

    /// Returns a RoCE NIC's IP address, or an InfiniBand NIC's GID as an IPv6 address. An EFA has neither.
    pub fn address(&self) -> Option<IpAddr> {
        match self.link {
            Link::Roce { address, .. } => Some(address.into()),
            Link::InfiniBand { gid } => Some(gid.into()),
            Link::Efa => None,
        }
    }

    /// Returns a RoCE device's network interface name.
    pub fn interface_name(&self) -> String {
        format!("eth_{}", self.name)
    }

    /// Returns whether the NIC has a route to `target`. A RoCE NIC reaches the IPv4 addresses of its subnet. An
    /// InfiniBand NIC reaches every GID, which is given as an IPv6 address.
    pub fn has_route_to(&self, target: IpAddr) -> bool {
        match (self.link, target) {
            (Link::Roce { address, prefix_bits }, IpAddr::V4(target)) => {
                let common_bits = (address.to_bits() ^ target.to_bits()).leading_zeros();
                common_bits >= u32::from(prefix_bits)
            }
            (Link::InfiniBand { .. }, IpAddr::V6(_)) => true,
            _ => false,
        }
    }
}
