//! This host's RDMA devices with their ports and GIDs, and whether the node can listen on them.
//!
//! *Source*: `Documentation/ABI/stable/sysfs-class-infiniband` in Linux.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::path::Path;

use hearth_fabric::{RdmaDevices, RdmaListener, VerbsError};
use hearth_server::config::{Config, RdmaUnused};

use super::finding::{Finding, list};
use super::{folder_entries, read_text};

#[derive(Debug)]
pub(super) struct RdmaFacts {
    ports: Vec<RdmaPort>,
    /// The node's RDMA addresses, each with the result of listening on it.
    listeners: Vec<(IpAddr, Result<(), VerbsError>)>,
    /// Why the node has no address although it is meant to use RDMA.
    unused: Option<RdmaUnused>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct RdmaPort {
    /// Device and number, such as `mlx5_0/1`.
    name: String,
    is_active: bool,
    /// Whether the port uses RoCE. InfiniBand and iWARP have no IP addresses in their GIDs.
    is_roce: bool,
    rate: String,
    /// Addresses in the GIDs for RoCE v2, except link-local ones.
    addresses: Vec<IpAddr>,
}

impl RdmaFacts {
    /// Reads this host's RDMA ports, and briefly listens on each node address.
    pub(super) fn read(config: &Config) -> Self {
        let addresses = config.rdma_addresses(config.data_listen.port());
        let mut listeners = Vec::new();
        for address in addresses.iter().flatten() {
            // Port 0 is free even if the node runs.
            let result = RdmaListener::bind(SocketAddr::new(address.ip(), 0)).map(drop);
            listeners.push((address.ip(), result));
        }
        Self { ports: read_ports(Path::new("/sys/class/infiniband")), listeners, unused: addresses.err() }
    }

    /// Reports the first reason why the node cannot use RDMA, or else the active ports.
    pub(super) fn finding(&self) -> Finding {
        let active_ports: Vec<&RdmaPort> = self.ports.iter().filter(|port| port.is_active).collect();
        let active_text = list(active_ports.iter().map(|port| port.describe()));
        if self.listeners.is_empty() && self.unused.is_none() {
            return match active_text {
                Some(ports) => Finding::ok(
                    "rdma",
                    format!("off, or the node serves only this host; active ports: {ports}"),
                ),
                None => Finding::skipped("rdma", "no active RDMA port"),
            };
        }

        let Some(port_names) = list(self.ports.iter().map(|port| port.name.clone())) else {
            let fix = "load the NIC driver (`modprobe mlx5_ib`), or remove --rdma-listen";
            return fallback_warning("this host has no RDMA device", fix);
        };
        let Some(active_text) = active_text else {
            let fix = "check the cable and `ip link set DEVICE up`; InfiniBand also needs a subnet manager";
            return fallback_warning(&format!("no RDMA port is active: {port_names}"), fix);
        };

        if let Some(unused) = self.unused {
            let fix = match unused {
                RdmaUnused::NotPermitted => {
                    "set rdma_unencrypted = true, if blocks may cross the RDMA network without encryption"
                }
                RdmaUnused::NoAddress => {
                    "give the device's network interface an IP address (`rdma link`, `ip address add`), and check --rdma-devices"
                }
            };
            return fallback_warning(&format!("the node does not use {active_text}"), fix);
        }

        for (ip, result) in &self.listeners {
            if !active_ports.iter().any(|port| port.may_serve(*ip)) {
                let fix = "set --rdma-listen to one of these addresses, or give the network interface of the \
                           device an IP address (`rdma link`, `ip address add`)";
                return fallback_warning(
                    &format!("no RoCE v2 GID matches {ip}; active ports: {active_text}"),
                    fix,
                );
            }
            if let Err(error) = result {
                return fallback_warning(&format!("cannot listen on {ip}: {error}"), error.fix());
            }
        }
        Finding::ok("rdma", format!("the node can listen; active ports: {active_text}"))
    }
}

impl RdmaPort {
    /// Reads an RDMA port's state from sysfs. `device` and `port` are their sysfs directories.
    fn read(device: &Path, port: &Path) -> Self {
        // iWARP also runs over Ethernet.
        let is_iwarp = read_text(device.join("node_type")).ends_with("RNIC");
        let gid_files = folder_entries(&port.join("gids"));
        Self {
            name: format!("{}/{}", file_name(device), file_name(port)),
            is_active: read_text(port.join("state")).ends_with(": ACTIVE"),
            is_roce: read_text(port.join("link_layer")) == "Ethernet" && !is_iwarp,
            rate: read_text(port.join("rate")),
            addresses: gid_files.iter().filter_map(|gid_file| read_gid_address(port, gid_file)).collect(),
        }
    }

    /// Whether a listener on the address `ip` may use this port. A RoCE port must have the address in its GID table.
    /// Other ports list no IP addresses, and are assumed to fit.
    fn may_serve(&self, ip: IpAddr) -> bool {
        if !self.is_roce {
            return true;
        }
        self.addresses.contains(&ip)
    }

    fn describe(&self) -> String {
        let mut text = format!("{} at {}", self.name, self.rate);
        if let Some(addresses) = list(self.addresses.iter().map(IpAddr::to_string)) {
            text += &format!(" with RoCE v2 GIDs of {addresses}");
        }
        text
    }
}

/// Checks that the host has the devices that the node selects.
pub(super) fn check_node_selection(config: &Config) -> Option<Finding> {
    unknown_names_warning(&config.rdma_devices, "--rdma-devices")
}

/// Checks the selection that an engine would read from this environment and from NCCL's files.
pub(super) fn check_engine_selection() -> Option<Finding> {
    match RdmaDevices::try_from_environment() {
        Ok(devices) => unknown_names_warning(&devices, "HEARTH_RDMA or NCCL_IB_HCA"),
        Err(error) => Some(Finding::warning(
            "rdma",
            format!("{error}, so engines with this setting use TCP"),
            "write names with optional ports, as in mlx5_0,mlx5_1:1; NCCL's setting may be in $NCCL_CONF_FILE, \
             ~/.nccl.conf or /etc/nccl.conf",
        )),
    }
}

fn unknown_names_warning(devices: &RdmaDevices, setting: &str) -> Option<Finding> {
    let names = list(devices.unknown_names().into_iter().map(str::to_owned))?;
    let message = format!("{setting} names {names}, which this host does not have");
    Some(Finding::warning("rdma", message, "use the names and ports that `rdma link` shows"))
}

/// Returns the warning for a problem that makes clients fall back to TCP.
fn fallback_warning(problem: &str, fix: &str) -> Finding {
    Finding::warning("rdma", format!("{problem}; clients use TCP"), fix)
}

/// Reads the ports of all devices in a directory such as `/sys/class/infiniband`.
fn read_ports(class: &Path) -> Vec<RdmaPort> {
    let mut ports = Vec::new();
    for device in folder_entries(class) {
        for port in folder_entries(&device.join("ports")) {
            ports.push(RdmaPort::read(&device, &port));
        }
    }
    ports
}

/// Returns the IP address in an entry of a port's GID table, if the entry is for RoCE v2 and not link-local.
fn read_gid_address(port: &Path, gid_file: &Path) -> Option<IpAddr> {
    // Unused entries of the table have no readable type.
    let type_file = port.join("gid_attrs/types").join(file_name(gid_file));
    if read_text(type_file) != "RoCE v2" {
        return None;
    }

    let gid: Ipv6Addr = read_text(gid_file).parse().ok()?;
    if gid.is_unicast_link_local() {
        return None;
    }
    // The GID of an IPv4 address is that address mapped to IPv6.
    Some(gid.to_canonical())
}

fn file_name(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::super::finding::{Level, assert_only};
    use super::*;

    fn roce_port() -> RdmaPort {
        RdmaPort {
            name: "mlx5_0/1".into(),
            is_active: true,
            is_roce: true,
            rate: "100 Gb/sec (4X EDR)".into(),
            addresses: vec![[10, 1, 0, 9].into()],
        }
    }

    #[test]
    fn ports_and_routable_gids_are_read_from_sysfs() {
        let class = tempfile::tempdir().unwrap();
        for (file, text) in [
            ("state", "4: ACTIVE\n"),
            ("link_layer", "Ethernet\n"),
            ("rate", "100 Gb/sec (4X EDR)\n"),
            ("gids/1", "fe80:0000:0000:0000:0a00:27ff:fe4e:66a1\n"),
            ("gid_attrs/types/1", "RoCE v2\n"),
            ("gids/2", "0000:0000:0000:0000:0000:ffff:0a01:0009\n"),
            ("gid_attrs/types/2", "IB/RoCE v1\n"),
            ("gids/3", "0000:0000:0000:0000:0000:ffff:0a01:0009\n"),
            ("gid_attrs/types/3", "RoCE v2\n"),
            ("gids/4", "0000:0000:0000:0000:0000:0000:0000:0000\n"),
        ] {
            let path = class.path().join("mlx5_0/ports/1").join(file);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }
        assert_eq!(read_ports(class.path()), [roce_port()]);
    }

    #[test]
    fn a_listener_needs_an_active_port_with_its_gid() {
        let listener = |ip: &str, result| Some((ip.parse().unwrap(), result));
        let without_gid = || RdmaPort { addresses: Vec::new(), ..roce_port() };
        let down = RdmaPort { is_active: false, ..roce_port() };
        for (port, listener, level, text) in [
            (None, None, Level::Skipped, "no active"),
            (Some(roce_port()), None, Level::Ok, "active ports: mlx5_0/1"),
            (Some(roce_port()), listener("10.1.0.9", Ok(())), Level::Ok, "GIDs of 10.1.0.9"),
            (
                Some(RdmaPort { is_roce: false, ..without_gid() }),
                listener("10.2.0.1", Ok(())),
                Level::Ok,
                "can",
            ),
            (None, listener("10.1.0.9", Err(VerbsError::NoDevice)), Level::Warning, "modprobe"),
            (Some(down), listener("10.1.0.9", Ok(())), Level::Warning, "cable"),
            (Some(roce_port()), listener("10.2.0.1", Ok(())), Level::Warning, "matches 10.2.0.1"),
            (
                Some(roce_port()),
                listener("10.1.0.9", Err(VerbsError::NotInstalled)),
                Level::Warning,
                "rdma-core",
            ),
        ] {
            let facts =
                RdmaFacts { ports: Vec::from_iter(port), listeners: Vec::from_iter(listener), unused: None };
            assert_only([facts.finding()], level, text);
        }
    }

    #[test]
    fn an_active_port_that_the_node_cannot_use_is_a_warning_with_the_fix() {
        for (unused, fix) in
            [(RdmaUnused::NotPermitted, "rdma_unencrypted = true"), (RdmaUnused::NoAddress, "ip address add")]
        {
            let facts = RdmaFacts { ports: vec![roce_port()], listeners: Vec::new(), unused: Some(unused) };
            assert_only([facts.finding()], Level::Warning, fix);
        }
    }
}
