//! The addresses of this host that belong to RDMA devices.

use std::fs::{read_dir, read_to_string};
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use if_addrs::IfAddr;

use super::source::common_bits;
use crate::topology::{Locality, Proximity};

/// An address of a network interface with an RDMA device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RdmaInterface {
    /// The address.
    pub address: IpAddr,
    prefix_bits: u8,
    locality: Locality,
}

impl RdmaInterface {
    /// Returns the interfaces of this host, without link-local addresses.
    pub fn all() -> Vec<Self> {
        let addresses = if_addrs::get_if_addrs().unwrap_or_default();
        let mut found = Vec::new();
        for device in entries(Path::new("/sys/class/infiniband")) {
            let names = network_devices(&device);
            let locality =
                Locality::of_rdma_device(&device.file_name().unwrap_or_default().to_string_lossy());
            for interface in
                addresses.iter().filter(|each| names.contains(&each.name) && !each.is_link_local())
            {
                let prefix_bits = match &interface.addr {
                    IfAddr::V4(address) => address.prefixlen,
                    IfAddr::V6(address) => address.prefixlen,
                };
                found.push(Self { address: interface.ip(), prefix_bits, locality });
            }
        }
        found.sort_by_key(|interface| interface.address);
        found
    }

    /// Returns the address of the interface that is nearest to a GPU, among those in the network of `to`. If all NICs of a host
    /// are in one network, the system's routes would select the same one for all GPUs.
    pub(crate) fn nearest_to(interfaces: &[Self], gpu: Locality, to: IpAddr) -> Option<IpAddr> {
        let in_network =
            interfaces.iter().filter(|each| common_bits(each.address, to) >= each.prefix_bits.max(1).into());
        let nearest = in_network.max_by_key(|each| each.locality.proximity(gpu))?;
        (nearest.locality.proximity(gpu) > Proximity::Machine).then_some(nearest.address)
    }
}

/// Returns the names of the network devices of an RDMA device: those of its PCI function, as with IPoIB, and those that its
/// RoCE addresses belong to, which may be VLANs or bonds.
///
/// *Source*: `Documentation/ABI/stable/sysfs-class-infiniband` of the kernel, `gid_attrs/ndevs`.
fn network_devices(device: &Path) -> Vec<String> {
    let of_function =
        entries(&device.join("device/net")).filter_map(|path| path.file_name()?.to_str().map(str::to_owned));
    let gids = entries(&device.join("ports")).flat_map(|port| entries(&port.join("gid_attrs/ndevs")));
    of_function.chain(gids.filter_map(|gid| Some(read_to_string(gid).ok()?.trim().to_owned()))).collect()
}

fn entries(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gpu_connects_from_its_nearest_interface_in_the_network_of_the_node() {
        let interface = |address: [u8; 4], numa_node| RdmaInterface {
            address: address.into(),
            prefix_bits: 16,
            locality: Locality::on_numa_node(numa_node),
        };
        let interfaces =
            [interface([10, 1, 0, 1], 0), interface([10, 1, 0, 2], 1), interface([10, 2, 0, 1], 0)];
        let from = |numa_node, to: [u8; 4]| {
            RdmaInterface::nearest_to(&interfaces, Locality::on_numa_node(numa_node), to.into())
        };
        assert_eq!(
            [from(0, [10, 1, 7, 7]), from(1, [10, 1, 7, 7])],
            [0, 1].map(|at| Some(interfaces[at].address))
        );
        assert_eq!([from(1, [10, 2, 7, 7]), from(0, [10, 3, 7, 7])], [None; 2], "the system's routes decide");
    }
}
