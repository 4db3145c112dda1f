//! A node's RDMA devices, which can appear and disappear at run time.
//!
//! The node scans its host periodically. For each new address it connects to itself, registers the arena, listens, and only
//! then advertises the address. It drops an address when the device or the address disappears from the host. A port whose
//! link fails keeps its place in the list, because clients pair their NICs with the node's by position, and avoid a dead one
//! themselves.

mod failures;

use std::collections::BTreeMap;
use std::error::Error;
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use hearth_cluster::Cluster;
use hearth_fabric::{
    HostPorts, ListenError, RdmaClass, RdmaDevices, RdmaListener, TransferMemory, VerbsError,
    limit_rdma_addresses,
};
use hearth_pool_service::CopyDevices;
use parking_lot::Mutex;
use tokio::runtime::Handle;

use self::failures::Failures;
use crate::config::Config;

/// Interval at which the node releases devices that were removed. Some drivers wait for that before they can be unloaded.
const RELEASE_INTERVAL: Duration = Duration::from_secs(1);
/// Scan interval. Each scan reads up to 256 files per port.
const SCAN_INTERVAL: Duration = Duration::from_secs(4);

/// The RDMA devices that a node uses now.
pub(crate) struct Nics {
    /// The arena, as other nodes read copies from it. Its registrations are apart from the listener's (docs/internals/fabric.md).
    memory_for_copies: TransferMemory,
    class: RdmaClass,
    config: Config,
    data_port: u16,
    arena: Range<usize>,
    listener: RdmaListener,
    /// Locked during a scan, which may take minutes.
    state: Mutex<ScanState>,
    result: Mutex<ScanResult>,
}

#[derive(Default)]
struct ScanState {
    served: BTreeMap<SocketAddr, ServedAddress>,
    failures: Failures,
}

struct ServedAddress {
    /// `None` for an address of `--rdma-listen` that sysfs does not show.
    device: Option<String>,
    /// Why the device cannot send copies to other nodes.
    copy_problem: Option<String>,
}

#[derive(Default)]
struct ScanResult {
    /// In PCI bus order, or in `--rdma-listen` order.
    addresses: Vec<SocketAddr>,
    addresses_for_copies: Vec<IpAddr>,
    problems: Vec<String>,
}

impl Nics {
    /// Starts to listen on the devices that work now. Their events are delivered to `runtime`. Returns `None` if the node is
    /// not meant to use RDMA.
    pub(crate) async fn start(
        config: &Config,
        data_port: u16,
        arena: Range<usize>,
        runtime: &Handle,
    ) -> Option<Arc<Self>> {
        if !config.wants_rdma() {
            return None;
        }
        let default_class = RdmaClass::default();
        let nics = Self {
            memory_for_copies: TransferMemory::of_arena(arena.clone()),
            class: RdmaClass {
                traffic_class: config.rdma_traffic_class.or(default_class.traffic_class),
                service_level: config.rdma_service_level.or(default_class.service_level),
            },
            config: config.clone(),
            data_port,
            arena,
            listener: RdmaListener::default(),
            state: Mutex::default(),
            result: Mutex::default(),
        };
        let scanned = runtime.spawn_blocking(move || {
            nics.scan();
            Arc::new(nics)
        });
        // After a panic, clients use TCP (INV-HARMLESS).
        scanned.await.ok()
    }

    /// Monitors the host's devices, and reports changes to the cluster. Runs until the runtime shuts down.
    pub(crate) async fn follow(self: Arc<Self>, cluster: Cluster) {
        let mut scanned_at = Instant::now();
        loop {
            tokio::time::sleep(RELEASE_INTERVAL).await;
            let has_lost_address = self.listener.addresses().len() < self.result.lock().addresses.len();
            let is_scan_due = has_lost_address || scanned_at.elapsed() >= SCAN_INTERVAL;
            let nics = Arc::clone(&self);
            let step = move || if is_scan_due { nics.scan() } else { nics.release_removed_devices() };
            if tokio::task::spawn_blocking(step).await.is_err_and(|error| error.is_cancelled()) {
                return;
            }
            if is_scan_due {
                scanned_at = Instant::now();
                cluster.set_rdma_addresses(self.advertised());
            }
        }
    }

    /// Returns the listener, whose addresses change with the devices.
    pub(crate) fn listener(&self) -> RdmaListener {
        self.listener.clone()
    }

    /// Returns the comma-separated addresses at which clients reach the node.
    pub(crate) fn advertised(&self) -> String {
        self.result.lock().addresses.iter().map(SocketAddr::to_string).collect::<Vec<_>>().join(",")
    }

    /// Returns why devices are unused, each with its fix.
    pub(crate) fn problems(&self) -> Vec<String> {
        self.result.lock().problems.clone()
    }

    fn release_removed_devices(&self) {
        self.listener.release_removed_devices();
        self.memory_for_copies.release_removed_devices();
    }

    /// Makes the served addresses match the host's devices. The call blocks the thread.
    fn scan(&self) {
        let state = &mut *self.state.lock();
        let Ok(ports) = HostPorts::scan() else { return };
        let mut problems = Vec::new();
        let usable = self.usable_addresses(state, &ports, &mut problems);
        let mut wanted = limit_rdma_addresses(&usable);
        if wanted.len() < usable.len() {
            problems.push(format!(
                "only {} of {} RDMA devices are used, evenly spread over the PCI bus, because a node cannot advertise more \
                 addresses of this length; choose among them with --rdma-devices or --rdma-listen",
                wanted.len(),
                usable.len()
            ));
        }
        self.drop_addresses(state, &wanted, &ports);
        self.release_removed_devices();
        self.add_addresses(state, &wanted, &ports);

        if let Some(devices) = self.config.chosen_rdma_devices()
            && !usable.is_empty()
        {
            let unused = devices.unused_devices(&usable).into_iter();
            problems.extend(unused.map(|device| {
                format!("{device} has no IP address; add one, or exclude the device with --rdma-devices")
            }));
        }
        wanted.retain(|address| state.served.contains_key(address));
        problems.extend(state.failures.problems(&wanted, Instant::now()));
        let mut addresses_for_copies = Vec::new();
        for address in &wanted {
            match &state.served[address].copy_problem {
                Some(problem) => problems.push(problem.clone()),
                None => addresses_for_copies.push(address.ip()),
            }
            if let Some(port) = ports.find(address.ip()).filter(|port| !port.has_link) {
                problems.push(format!("{} has lost its link; check its cable and `rdma link`", port.device));
            }
        }
        // The devices of a host without the libraries, for example, all fail with one text.
        problems.dedup();
        self.publish(ScanResult { addresses: wanted, addresses_for_copies, problems }, &ports);
    }

    /// Returns the addresses that the settings select, and the served ones whose link has failed.
    fn usable_addresses(
        &self,
        state: &ScanState,
        ports: &HostPorts,
        problems: &mut Vec<String>,
    ) -> Vec<SocketAddr> {
        let mut addresses = self.config.rdma_addresses(self.data_port).unwrap_or_else(|cause| {
            problems.push(format!("blocks use TCP: {cause}"));
            Vec::new()
        });
        for address in state.served.keys() {
            if !addresses.contains(address) && ports.find(address.ip()).is_some_and(|port| !port.has_link) {
                addresses.push(*address);
            }
        }
        if self.config.chosen_rdma_devices().is_some() {
            addresses.sort_by_key(|address| ports.find(address.ip()).map(|port| port.position));
        }
        addresses
    }

    /// Gives up the served addresses that are not `wanted`, or that have left the host.
    fn drop_addresses(&self, state: &mut ScanState, wanted: &[SocketAddr], ports: &HostPorts) {
        let listening = self.listener.addresses();
        state.served.retain(|address, ServedAddress { device, .. }| {
            let is_lost =
                !listening.contains(address) || (device.is_some() && ports.find(address.ip()).is_none());
            if is_lost {
                let problem = format!(
                    "{} or its address has left the host; check `rdma link` and `dmesg`",
                    describe(device.as_deref(), *address)
                );
                state.failures.record_loss(*address, problem, Instant::now());
            }
            let is_kept = !is_lost && wanted.contains(address);
            if !is_kept {
                self.listener.remove(*address);
            }
            is_kept
        });
    }

    /// Tries to serve at the `wanted` addresses that are new, or whose backoff has expired.
    fn add_addresses(&self, state: &mut ScanState, wanted: &[SocketAddr], ports: &HostPorts) {
        let mut new_addresses = wanted.to_vec();
        new_addresses.retain(|address| {
            !state.served.contains_key(address) && state.failures.is_due(*address, Instant::now())
        });
        let checks = join_all(new_addresses.iter().copied().map(RdmaListener::check_reachable));

        for (&address, checked) in new_addresses.iter().zip(Handle::current().block_on(checks)) {
            let device = ports.find(address.ip()).map(|port| port.device.to_owned());
            let label = describe(device.as_deref(), address);
            let listening = checked.and_then(|()| {
                self.listener.register_arena(address, self.arena.clone())?;
                Ok(self.listener.add(address)?)
            });
            if let Err(error) = listening {
                state.failures.record(address, explain(&label, &error), Instant::now());
                if matches!(error, ListenError::Verbs(VerbsError::Registration { .. })) {
                    state.failures.postpone(address);
                }
                continue;
            }
            let copy_error = self.memory_for_copies.register_rdma(address).err();
            let copy_problem = copy_error.map(|error| {
                format!("copies to other nodes do not use {label} until the node restarts: {error}")
            });
            state.served.insert(address, ServedAddress { device, copy_problem });
        }
    }

    /// Replaces the result of the last scan, and logs what is new.
    fn publish(&self, new: ScanResult, ports: &HostPorts) {
        let mut old = self.result.lock();
        for problem in new.problems.iter().filter(|problem| !old.problems.contains(problem)) {
            tracing::warn!("{problem}");
        }
        if new.addresses != old.addresses && !new.addresses.is_empty() {
            let devices = new.addresses.iter().filter_map(|address| Some(ports.find(address.ip())?.device));
            tracing::info!(devices = devices.collect::<Vec<_>>().join(","), "serves blocks over RDMA");
        }
        *old = new;
    }
}

impl CopyDevices for Nics {
    /// Returns the devices that can send copies to other nodes.
    fn devices_for_copies(&self) -> RdmaDevices {
        let addresses = self.result.lock().addresses_for_copies.clone();
        if addresses.is_empty() { RdmaDevices::Off } else { RdmaDevices::Addresses(addresses) }
    }

    fn memory_for_copies(&self) -> TransferMemory {
        self.memory_for_copies.clone()
    }

    fn class(&self) -> RdmaClass {
        self.class
    }
}

fn describe(device: Option<&str>, address: SocketAddr) -> String {
    format!("{} at {address}", device.unwrap_or("the RDMA device"))
}

/// Returns why the device `label` is not used, and the fix.
fn explain(label: &str, error: &ListenError) -> String {
    let cause = match error.source() {
        Some(source) => format!("{error} ({source})"),
        None => error.to_string(),
    };
    match error {
        ListenError::Verbs(verbs) if verbs.is_absence() => {
            format!("blocks use TCP: {cause}; {}", error.fix())
        }
        // This message has its fix.
        ListenError::Verbs(VerbsError::Registration { .. }) => format!("{label} is not used: {error}"),
        _ => format!("{label} is not used: {cause}; {}", error.fix()),
    }
}
