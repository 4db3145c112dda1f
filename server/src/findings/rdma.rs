//! The RDMA devices that a node leaves unused.

use std::net::SocketAddr;

use hearth_fabric::{RdmaDevices, split_rdma_addresses};

use crate::config::Config;

/// What a node has done with its host's RDMA devices at its start.
pub(crate) struct RdmaUse {
    /// Why devices were left unused, each with its fix.
    problems: Vec<String>,
    /// The devices among which the node has chosen; `None` if the operator has named its addresses.
    devices: Option<RdmaDevices>,
    addresses: Vec<SocketAddr>,
}

impl RdmaUse {
    /// `addresses` is the comma-separated list of the addresses at which the node listens, if it has any.
    pub(crate) fn new(config: &Config, problems: Vec<String>, addresses: Option<&str>) -> Self {
        let addresses = split_rdma_addresses(addresses.unwrap_or_default());
        let addresses = addresses.filter_map(|address| address.parse().ok()).collect();
        Self { problems, devices: config.chosen_rdma_devices().cloned(), addresses }
    }

    /// Returns why devices are unused now, each with its fix. The call may read sysfs.
    pub(super) fn problems(&self) -> Vec<String> {
        // A node without any address has reported the cause at its start, or is not meant to use RDMA.
        let is_explained = self.addresses.is_empty() || !self.problems.is_empty();
        let unused = match &self.devices {
            Some(devices) if !is_explained => devices.unused_devices(&self.addresses),
            _ => return self.problems.clone(),
        };
        if unused.is_empty() {
            return Vec::new();
        }
        vec![format!(
            "{} had no link or no IP address when the node started; check `rdma link`, or exclude them with --rdma-devices",
            unused.join(", ")
        )]
    }
}
