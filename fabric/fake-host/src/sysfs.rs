//! The files that the kernel has in sysfs for the devices of a host.
//!
//! *Source*: `Documentation/ABI/stable/sysfs-class-infiniband` and `Documentation/ABI/testing/sysfs-bus-pci` of the kernel.

use std::fs::{self, File};
use std::io::{self, Read};
use std::net::Ipv6Addr;
use std::os::unix::fs::{FileExt, symlink};
use std::path::{Path, PathBuf};

use crate::description::{HostDescription, Link, Nic, PciDevice, Refusal};

/// Writes the files of a host below `sysfs`, which stands for `/sys`.
pub(crate) fn write_host(sysfs: &Path, host: &HostDescription) {
    for gpu in &host.gpus {
        write_pci_device(sysfs, gpu, "0x10de", "0x030200", "nvidia");
    }
    // The graphics adapter of the management controller is no GPU for engines.
    let adapter = PciDevice { path: "pci0000:00/0000:00:01.0".into(), numa_node: 0 };
    write_pci_device(sysfs, &adapter, "0x1a03", "0x030000", "ast");
    for (index, nic) in host.nics.iter().enumerate() {
        write_nic(sysfs, nic);
        write(&sysfs.join(format!("class/infiniband_verbs/uverbs{index}/ibdev")), &nic.name);
        if !nic.refusals.contains(&Refusal::Open) {
            write(&sysfs.with_file_name("dev").join(format!("infiniband/uverbs{index}")), "");
        }
    }
}

/// Adds to the counter of the bytes that a NIC has received, which has units of four bytes.
pub(crate) fn count_received(sysfs: &Path, nic: &Nic, bytes: u64) -> io::Result<()> {
    let path = port_folder(sysfs, nic).join("counters/port_rcv_data");
    let mut file = File::options().read(true).write(true).open(path)?;
    file.lock()?;
    let mut line = String::new();
    file.read_to_string(&mut line)?;
    let before: u64 = line.trim().parse().expect("a counter is a number");
    file.write_all_at(format!("{}\n", before + bytes / 4).as_bytes(), 0)
}

/// Writes the state of a NIC's link. A port that is down reports the lowest rate.
pub(crate) fn write_link(sysfs: &Path, nic: &Nic, is_up: bool) {
    let port = port_folder(sysfs, nic);
    if is_up {
        write(&port.join("state"), "4: ACTIVE");
        write(&port.join("rate"), &format!("{} Gb/sec (4X NDR)", nic.rate_gbit_per_s));
    } else {
        write(&port.join("state"), "1: DOWN");
        write(&port.join("rate"), "2.5 Gb/sec (1X SDR)");
    }
}

pub(crate) fn is_link_up(sysfs: &Path, nic: &Nic) -> bool {
    // The file is empty while a test replaces it.
    !fs::read_to_string(port_folder(sysfs, nic).join("state")).is_ok_and(|state| state.contains("DOWN"))
}

fn write_nic(sysfs: &Path, nic: &Nic) {
    let device = match nic.link {
        Link::Efa => write_pci_device(sysfs, &nic.pci, "0x1d0f", "0x020000", "efa"),
        _ => write_pci_device(sysfs, &nic.pci, "0x15b3", "0x020700", "mlx5_core"),
    };
    link(&sysfs.join("class/infiniband").join(&nic.name).join("device"), &device);
    write_link(sysfs, nic, true);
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
            write(&port.join(format!("gid_attrs/types/{index}")), ["IB/RoCE v1", "RoCE v2"][index % 2]);
        }
    }
}

/// Returns the folder of the device.
fn write_pci_device(sysfs: &Path, device: &PciDevice, vendor: &str, class: &str, driver: &str) -> PathBuf {
    let folder = sysfs.join("devices").join(&device.path);
    write(&folder.join("vendor"), vendor);
    write(&folder.join("class"), class);
    write(&folder.join("numa_node"), &device.numa_node.to_string());
    let driver = sysfs.join("bus/pci/drivers").join(driver);
    fs::create_dir_all(&driver).expect("the temporary folder is writable");
    link(&folder.join("driver"), &driver);
    link(&sysfs.join("bus/pci/devices").join(device.address()), &folder);
    folder
}

fn port_folder(sysfs: &Path, nic: &Nic) -> PathBuf {
    sysfs.join("class/infiniband").join(&nic.name).join("ports/1")
}

fn write(path: &Path, line: &str) {
    create_parent(path);
    fs::write(path, format!("{line}\n")).expect("the temporary folder is writable");
}

pub(crate) fn link(path: &Path, target: &Path) {
    create_parent(path);
    symlink(target, path).expect("each device has its own name and place");
}

fn create_parent(path: &Path) {
    fs::create_dir_all(path.parent().expect("a file has a folder"))
        .expect("the temporary folder is writable");
}
