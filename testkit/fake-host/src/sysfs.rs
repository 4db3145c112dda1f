//! The sysfs files that the kernel exposes for a host's devices.
//!
//! *Source*: `Documentation/ABI/stable/sysfs-class-infiniband` and `Documentation/ABI/testing/sysfs-bus-pci` in the kernel.

use std::fs::{self, File};
use std::io::{self, Read};
use std::net::Ipv6Addr;
use std::os::unix::fs::{FileExt, symlink};
use std::path::{Path, PathBuf};

use crate::description::{HostDescription, Link, Nic, PciDevice, Refusal};

/// What sysfs shows about a PCI device's model.
struct PciModel {
    vendor: &'static str,
    class: &'static str,
    driver: &'static str,
}

const NVIDIA_GPU: PciModel = PciModel { vendor: "0x10de", class: "0x030200", driver: "nvidia" };
const ASPEED_GRAPHICS: PciModel = PciModel { vendor: "0x1a03", class: "0x030000", driver: "ast" };
const AMAZON_EFA: PciModel = PciModel { vendor: "0x1d0f", class: "0x020000", driver: "efa" };
const MELLANOX_NIC: PciModel = PciModel { vendor: "0x15b3", class: "0x020700", driver: "mlx5_core" };

/// Writes a host's files below `sysfs`, which stands for `/sys`. Also writes its NICs' device files to the `dev` directory
/// next to `sysfs`, except for the NICs that the host may not open.
pub(crate) fn write_host(sysfs: &Path, host: &HostDescription) {
    for gpu in &host.gpus {
        write_pci_device(sysfs, gpu, &NVIDIA_GPU);
    }
    // The graphics adapter of the management controller is no GPU for engines.
    let adapter = PciDevice { path: "pci0000:00/0000:00:01.0".into(), numa_node: 0 };
    write_pci_device(sysfs, &adapter, &ASPEED_GRAPHICS);

    for (index, nic) in host.nics.iter().enumerate() {
        write_nic(sysfs, nic);
        write(&sysfs.join(format!("class/infiniband_verbs/uverbs{index}/ibdev")), &nic.name);
        if !nic.refusals.contains(&Refusal::Open) {
            write(&sysfs.with_file_name("dev").join(format!("infiniband/uverbs{index}")), "");
        }
    }
}

/// Adds `bytes` to the NIC's counter of received data in sysfs, which counts in units of four bytes. The file is locked
/// meanwhile, because all processes of the host update it.
pub(crate) fn count_received(sysfs: &Path, nic: &Nic, bytes: u64) -> io::Result<()> {
    let path = port_folder(sysfs, nic).join("counters/port_rcv_data");
    let mut file = File::options().read(true).write(true).open(path)?;
    file.lock()?;

    let mut line = String::new();
    file.read_to_string(&mut line)?;
    let before: u64 = line.trim().parse().expect("a counter is a number");
    let after = before + bytes / 4;
    file.write_all_at(format!("{after}\n").as_bytes(), 0)
}

/// Writes the state and the rate of a NIC whose cable is connected.
pub(crate) fn write_link_up(sysfs: &Path, nic: &Nic) {
    let port = port_folder(sysfs, nic);
    write(&port.join("state"), "4: ACTIVE");
    write(&port.join("rate"), &format!("{} Gb/sec (4X NDR)", nic.rate_gbit_per_s));
}

/// Writes the state of a NIC whose cable is disconnected. Such a port reports the lowest rate.
pub(crate) fn write_link_down(sysfs: &Path, nic: &Nic) {
    let port = port_folder(sysfs, nic);
    write(&port.join("state"), "1: DOWN");
    write(&port.join("rate"), "2.5 Gb/sec (1X SDR)");
}

pub(crate) fn is_link_up(sysfs: &Path, nic: &Nic) -> bool {
    let state = fs::read_to_string(port_folder(sysfs, nic).join("state")).unwrap_or_default();
    // The file is empty while a test replaces it, which counts as up.
    !state.contains("DOWN")
}

/// Writes the files of a NIC: its PCI device, and its port with the link layer, the counter, the partition keys and the
/// GIDs. The port starts with its cable connected.
fn write_nic(sysfs: &Path, nic: &Nic) {
    let model = if nic.link == Link::Efa { &AMAZON_EFA } else { &MELLANOX_NIC };
    let device = write_pci_device(sysfs, &nic.pci, model);
    link(&sysfs.join("class/infiniband").join(&nic.name).join("device"), &device);
    write_link_up(sysfs, nic);

    let port = port_folder(sysfs, nic);
    let link_local = Ipv6Addr::new(0xfe80, 0, 0, 0, 0x0ac0, 0xebff, 0xfe00, 1);
    let (link_layer, partition_keys, gids) = match nic.link {
        // Each address has one GID for RoCE v1 and one for RoCE v2.
        Link::Roce { address, .. } => {
            let mapped = address.to_ipv6_mapped();
            ("Ethernet", [0xffff, 0], vec![link_local, link_local, mapped, mapped])
        }
        Link::InfiniBand { gid } => ("InfiniBand", [0x7fff, Nic::PARTITION_KEY], vec![gid]),
        Link::Efa => ("Unknown", [0xffff, 0], vec![link_local]),
    };

    write(&port.join("link_layer"), link_layer);
    write(&port.join("counters/port_rcv_data"), "0");
    for (index, key) in partition_keys.iter().enumerate() {
        write(&port.join(format!("pkeys/{index}")), &format!("{key:#06x}"));
    }
    for (index, gid) in gids.iter().enumerate() {
        let groups = gid.segments().map(|group| format!("{group:04x}"));
        write(&port.join(format!("gids/{index}")), &groups.join(":"));
        if matches!(nic.link, Link::Roce { .. }) {
            write(&port.join(format!("gid_attrs/ndevs/{index}")), &nic.interface_name());
            let version = if index.is_multiple_of(2) { "IB/RoCE v1" } else { "RoCE v2" };
            write(&port.join(format!("gid_attrs/types/{index}")), version);
        }
    }
}

/// Writes a PCI device's files and the links to it, and returns its directory.
fn write_pci_device(sysfs: &Path, device: &PciDevice, model: &PciModel) -> PathBuf {
    let folder = sysfs.join("devices").join(&device.path);
    write(&folder.join("vendor"), model.vendor);
    write(&folder.join("class"), model.class);
    write(&folder.join("numa_node"), &device.numa_node.to_string());

    let driver = sysfs.join("bus/pci/drivers").join(model.driver);
    fs::create_dir_all(&driver).expect("the temporary folder is writable");
    link(&folder.join("driver"), &driver);
    link(&sysfs.join("bus/pci/devices").join(device.address()), &folder);
    folder
}

fn port_folder(sysfs: &Path, nic: &Nic) -> PathBuf {
    sysfs.join("class/infiniband").join(&nic.name).join("ports/1")
}

/// Writes a file with one line, and creates its directory if necessary.
fn write(path: &Path, line: &str) {
    create_parent(path);
    fs::write(path, format!("{line}\n")).expect("the temporary folder is writable");
}

/// Creates a symbolic link at `path`, and its directory if necessary.
pub(crate) fn link(path: &Path, target: &Path) {
    create_parent(path);
    symlink(target, path).expect("each device has its own name and place");
}

fn create_parent(path: &Path) {
    fs::create_dir_all(path.parent().expect("a file has a folder"))
        .expect("the temporary folder is writable");
}
