//! Local and remote NIC selection for connections to a node (docs/internals/fabric.md). Pure: the devices are passed in.
//!
//! Each local NIC is paired with a device on the node, and each GPU gets its share of the NICs that are nearest to it. All
//! processes on a host reach the same result without communication, because they see the same PCI tree.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use crate::drivers::verbs::{RailPosition, RdmaPort};
use crate::topology::{Locality, Proximity};

/// Maximum number of devices used per node: eight NICs with eight planes each.
pub(super) const RAILS_MAX: usize = 64;
/// The number of NICs for a process without a GPU, whose CPU copies less than they carry. A GPU may use as many at any rate.
const NICS_IN_USE: usize = 2;
/// A GPU's bus bandwidth. A GPU uses additional devices, such as its NIC's planes, until they reach that rate together. Each
/// further device would cost every node a queue pair without any gain.
const GPU_GBIT_PER_S: u32 = 800;
/// Maximum number of devices for one GPU.
const PLANES_MAX: usize = 8;
/// Maximum number of other NICs that are tried if those fail.
const SPARE_NICS_MAX: usize = 3;
/// The least rate that NICs must have for a GPU to load from a node on the same host. CPUs copy about 160 Gbit/s for each
/// GPU while all eight load (docs/internals/fabric.md).
const LOOPBACK_GBIT_PER_S_MIN: usize = 200;

/// The local and remote endpoints for an RDMA connection to a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RdmaRoute {
    /// The local device's IP address or GID; `None` if the system's routing table decides.
    pub from: Option<IpAddr>,
    /// `host:port` of the node's device.
    pub to: Arc<str>,
}

/// The routes to one node.
#[derive(Clone, Debug, Default)]
pub struct RdmaRoutes {
    /// All routes, the best first.
    pub ordered: Vec<RdmaRoute>,
    /// The number of routes to use at a time. The later routes replace those that fail.
    pub wanted: usize,
    /// Whether the routes are for GPUs, and the host has at least as many NICs that reach the node as it has GPUs.
    pub has_nic_for_each_gpu: bool,
}

/// A NIC of this host.
pub(super) struct LocalNic {
    /// The addresses, the preferred one first.
    pub(super) addresses: Vec<NicAddress>,
    pub(super) locality: Locality,
    /// `None` if the rate is unknown.
    pub(super) rate_gbit_per_s: Option<u32>,
    /// The operator has chosen this very NIC, so it is not left out as slow.
    pub(super) is_named: bool,
    pub(super) rail: RailPosition,
}

/// An IP address or a GID, and the length of its subnet's prefix.
#[derive(Clone, Copy)]
pub(super) struct NicAddress {
    pub(super) ip: IpAddr,
    pub(super) prefix_bits: u8,
    pub(super) is_gid: bool,
}

/// A NIC, and the devices of a node that suit it best.
struct Pairing<'a> {
    nic: &'a LocalNic,
    /// The address of the NIC from which it reaches the targets.
    from: IpAddr,
    /// The targets in the NIC's subnet, or else those with the longest common prefix. In a routed network these are usually
    /// on the NIC's rail.
    targets: Vec<SocketAddr>,
    is_in_subnet: bool,
}

/// A NIC of this host at which a node on this host listens.
struct LoopbackNic<'a> {
    nic: &'a LocalNic,
    target: SocketAddr,
}

/// The NICs that are nearest to a GPU.
#[derive(PartialEq, Eq)]
struct NearestNics {
    /// `None` if there are no NICs.
    proximity: Option<Proximity>,
    positions: Vec<usize>,
}

/// Plans the routes from this host's `nics` to a node whose devices have the addresses `targets`. The result starts with the
/// routes to use, followed by spare routes that replace them after a failure.
///
/// The routes to use start at the NICs nearest to `gpus`, this process's GPUs. `host_gpus` are all GPUs on the host, among
/// which the NICs are shared. Without a GPU whose location is known, the number `spread` selects the NICs.
pub(super) fn plan_routes(
    nics: &[LocalNic],
    targets: &[SocketAddr],
    gpus: &[Locality],
    host_gpus: &[Locality],
    spread: usize,
) -> RdmaRoutes {
    let mut pairings = pair_nics(nics, targets);
    if pairings.is_empty() {
        return RdmaRoutes::default();
    }

    // Fast NICs outside the node's subnets need a router, which may not exist. If all fast NICs are outside, a slow NIC
    // inside a subnet stays as a spare.
    let fastest_in_subnet = fastest_route_in_subnet(&pairings);
    retain_fast(&mut pairings, |pairing| pairing.nic.rate_unless_named());
    let has_fast_nic_in_subnet = pairings.iter().any(|pairing| pairing.is_in_subnet);
    let slow_spare = if has_fast_nic_in_subnet { None } else { fastest_in_subnet };

    let in_use = choose_nics_in_use(&pairings, gpus, host_gpus, spread);
    let spares = choose_spare_nics(&pairings, &in_use, gpus);

    let mut ordered = Vec::new();
    for &position in &in_use {
        ordered.push(route_of(&pairings, position, 0));
    }
    // The first spares lead from the same NICs to other devices, so that a GPU keeps its NIC if the node's device fails.
    for &position in &in_use {
        if pairings[position].targets.len() > 1 {
            ordered.push(route_of(&pairings, position, 1));
        }
    }
    ordered.extend(slow_spare);
    for position in spares {
        ordered.push(route_of(&pairings, position, 0));
    }
    // Separate InfiniBand fabrics usually have the same prefix, so only an attempt shows which device a NIC reaches.
    for &position in &in_use {
        for attempt in 2..pairings[position].targets.len() {
            ordered.push(route_of(&pairings, position, attempt));
        }
    }
    // A pod with some of the host's GPUs may open only their NICs.
    let has_own_rail = in_use.iter().map(|position| pairings[*position].nic).any(|nic| {
        nic.rail.count >= host_gpus.len() && gpus.iter().any(|gpu| nic.locality.shares_switch_with(*gpu))
    });
    let has_nic_for_each_gpu = !gpus.is_empty() && (pairings.len() >= host_gpus.len() || has_own_rail);
    RdmaRoutes { ordered, wanted: in_use.len(), has_nic_for_each_gpu }
}

/// Returns the preferred route of the fastest NIC that shares a subnet with the node, and so needs no router. Returns
/// `None` if no NIC does.
///
/// The result is a spare in case all NICs in the subnet are dropped as slow. A named NIC is never dropped, so its rate is ignored.
fn fastest_route_in_subnet(pairings: &[Pairing<'_>]) -> Option<RdmaRoute> {
    let in_subnet = (0..pairings.len()).filter(|position| pairings[*position].is_in_subnet);
    let fastest = in_subnet.max_by_key(|position| pairings[*position].nic.rate_unless_named())?;
    Some(route_of(pairings, fastest, 0))
}

/// Chooses the NICs to connect from, and returns their positions in `pairings`. These are the NICs assigned to `gpus` when
/// all `host_gpus` share them. If there are none, up to [`NICS_IN_USE`] NICs are chosen, starting at position `spread`.
/// `pairings` must not be empty, and neither is the result.
fn choose_nics_in_use(
    pairings: &[Pairing<'_>],
    gpus: &[Locality],
    host_gpus: &[Locality],
    spread: usize,
) -> Vec<usize> {
    let candidates: Vec<&LocalNic> = pairings.iter().map(|pairing| pairing.nic).collect();
    let mut of_gpus: Vec<usize> =
        gpus.iter().flat_map(|gpu| nics_of_gpu(&candidates, *gpu, host_gpus)).collect();
    of_gpus.sort_unstable();
    of_gpus.dedup();
    if !of_gpus.is_empty() {
        return of_gpus;
    }

    // The NICs are spaced evenly, because NICs that are far apart on the bus are on different NUMA nodes.
    let nic_count = pairings.len();
    let wanted_count = NICS_IN_USE.min(nic_count);
    let first = spread % nic_count;
    (0..wanted_count).map(|turn| (first + turn * nic_count / wanted_count) % nic_count).collect()
}

/// Chooses up to [`SPARE_NICS_MAX`] NICs that replace those `in_use` after a failure, and returns their positions in
/// `pairings`. NICs in a subnet of the node come first, and then those nearest to `gpus`.
fn choose_spare_nics(pairings: &[Pairing<'_>], in_use: &[usize], gpus: &[Locality]) -> Vec<usize> {
    // The list starts after the first NIC in use, and the sort is stable. GPUs that use different NICs thus prefer different
    // spares among equally near NICs.
    let nic_count = pairings.len();
    let from_first_in_use = (0..nic_count).map(|step| (in_use[0] + step) % nic_count);
    let mut spares: Vec<usize> = from_first_in_use.filter(|position| !in_use.contains(position)).collect();

    // A NIC in a subnet of the node needs no router, so it is the surest spare.
    spares.sort_by_key(|position| {
        let pairing = &pairings[*position];
        let proximity = gpus.iter().map(|gpu| gpu.proximity(pairing.nic.locality)).max();
        Reverse((pairing.is_in_subnet, proximity))
    });
    spares.truncate(SPARE_NICS_MAX);
    spares
}

/// Plans the routes on which `gpus` load blocks by RDMA from a node on this host, which listens at `targets`. Each route
/// starts and ends at the same NIC, which is on the PCI switch of one of the GPUs.
///
/// A GPU gets no route if its share of these NICs' bandwidth is less than a CPU copy achieves. The bandwidth is shared among
/// the `host_gpus` that use a NIC. There are no spare routes, because shared memory replaces a route that fails.
pub(super) fn plan_loopback_routes(
    nics: &[LocalNic],
    targets: &[SocketAddr],
    gpus: &[Locality],
    host_gpus: &[Locality],
) -> RdmaRoutes {
    let mut listening = Vec::new();
    for nic in nics {
        if let Some(&target) = targets.iter().find(|target| nic.has_address(target.ip())) {
            listening.push(LoopbackNic { nic, target });
        }
    }
    let candidates: Vec<&LocalNic> = listening.iter().map(|loopback| loopback.nic).collect();
    // A NIC's position is listed once for each host GPU that uses it.
    let all_uses: Vec<usize> =
        host_gpus.iter().flat_map(|gpu| nics_on_switch(&candidates, *gpu, host_gpus)).collect();

    let mut ordered = Vec::new();
    for gpu in gpus {
        let positions = nics_on_switch(&candidates, *gpu, host_gpus);
        let mut share_gbit_per_s = 0;
        for &position in &positions {
            let user_count = all_uses.iter().filter(|used| **used == position).count();
            assert!(user_count > 0, "a GPU that has NICs is among those of the host");
            let rate_gbit_per_s = listening[position].nic.rate_gbit_per_s.unwrap_or(0);
            share_gbit_per_s += rate_gbit_per_s as usize / user_count;
        }
        if share_gbit_per_s < LOOPBACK_GBIT_PER_S_MIN {
            continue;
        }

        for position in positions {
            let target = listening[position].target;
            let route = RdmaRoute { from: Some(target.ip()), to: target.to_string().into() };
            if !ordered.contains(&route) {
                ordered.push(route);
            }
        }
    }
    RdmaRoutes { wanted: ordered.len(), ordered, ..RdmaRoutes::default() }
}

/// Returns the positions in `nics` of the NICs that [`nics_of_gpu`] assigns to `gpu`, and that are on the same PCI switch
/// as that GPU.
fn nics_on_switch(nics: &[&LocalNic], gpu: Locality, host_gpus: &[Locality]) -> Vec<usize> {
    let mut positions = nics_of_gpu(nics, gpu, host_gpus);
    positions.retain(|position| nics[*position].locality.shares_switch_with(gpu));
    positions
}

/// Removes the devices that have at most half the rate of the host's rails, which are its NICs for traffic between GPUs.
/// Devices without a known rate stay.
///
/// The rails are taken to be the same-rate devices that together have the most bandwidth. Neither one faster storage NIC nor
/// several slow management NICs are then mistaken for them.
pub(super) fn retain_fast<T>(devices: &mut Vec<T>, rate_of: impl Fn(&T) -> Option<u32>) {
    let mut bandwidth_by_rate: BTreeMap<u32, u32> = BTreeMap::new();
    for rate in devices.iter().filter_map(&rate_of) {
        *bandwidth_by_rate.entry(rate).or_default() += rate;
    }
    let rails = bandwidth_by_rate.into_iter().max_by_key(|(_, bandwidth)| *bandwidth);
    let Some((rail_rate, _)) = rails else { return };

    devices.retain(|device| match rate_of(device) {
        // The first condition keeps rails that report a rate of zero.
        Some(rate) => rate == rail_rate || rate > rail_rate / 2,
        None => true,
    });
}

/// Pairs each NIC of this host with the node's addresses, among `targets`, that it can best reach. A NIC takes the
/// targets in its own subnet if there are any. Otherwise it takes targets that are in no NIC's subnet, and is left out if
/// it can reach none.
fn pair_nics<'a>(nics: &'a [LocalNic], targets: &[SocketAddr]) -> Vec<Pairing<'a>> {
    // A target in the subnet of one NIC is on that NIC's rail, which other NICs may be unable to reach.
    let mut routed_targets = targets.to_vec();
    for pairing in nics.iter().filter_map(|nic| pair_in_subnet(nic, targets)) {
        routed_targets.retain(|target| !pairing.targets.contains(target));
    }

    let mut pairings = Vec::new();
    for nic in nics {
        if let Some(in_subnet) = pair_in_subnet(nic, targets) {
            pairings.push(in_subnet);
            continue;
        }
        let routed = nic.addresses.iter().find_map(|address| pair_address(nic, *address, &routed_targets));
        pairings.extend(routed);
    }
    pairings
}

/// Pairs a NIC with the `targets` that are in its subnet. If the NIC has several addresses, the first one with such
/// targets is used. Returns `None` if no target is in a subnet of the NIC.
fn pair_in_subnet<'a>(nic: &'a LocalNic, targets: &[SocketAddr]) -> Option<Pairing<'a>> {
    let mut pairings = nic.addresses.iter().filter_map(|address| pair_address(nic, *address, targets));
    pairings.find(|pairing| pairing.is_in_subnet)
}

/// Pairs one `address` of a NIC with the `targets` in its subnet, or else with those that share the longest prefix with
/// it. Returns `None` if the address can reach no target. An InfiniBand GID reaches only its own subnet.
fn pair_address<'a>(nic: &'a LocalNic, address: NicAddress, targets: &[SocketAddr]) -> Option<Pairing<'a>> {
    let best_bits = targets.iter().filter_map(|target| matching_bits(address, target.ip())).max()?;
    let is_in_subnet = best_bits == u32::from(address.prefix_bits);
    if address.is_gid && !is_in_subnet {
        return None;
    }
    let best_targets = targets.iter().filter(|target| matching_bits(address, target.ip()) == Some(best_bits));
    Some(Pairing { nic, from: address.ip, targets: best_targets.copied().collect(), is_in_subnet })
}

/// Returns the number of leading bits that a NIC's address and a target have in common, at most the NIC's subnet prefix
/// length. Returns `None` if the target cannot be reached from this kind of address.
fn matching_bits(address: NicAddress, target: IpAddr) -> Option<u32> {
    let common_bits = match (address.ip, target) {
        (IpAddr::V4(own), IpAddr::V4(target)) => (own.to_bits() ^ target.to_bits()).leading_zeros(),
        // A link-local target is an InfiniBand GID, which only another GID reaches.
        (IpAddr::V6(_), IpAddr::V6(target)) if target.is_unicast_link_local() && !address.is_gid => {
            return None;
        }
        (IpAddr::V6(own), IpAddr::V6(target)) => (own.to_bits() ^ target.to_bits()).leading_zeros(),
        (IpAddr::V4(_), IpAddr::V6(_)) | (IpAddr::V6(_), IpAddr::V4(_)) => return None,
    };
    Some(common_bits.min(u32::from(address.prefix_bits)))
}

/// Returns a route from the NIC at `position` in `pairings` to one of its targets. `attempt` 0 leads to the NIC's
/// preferred target, and each later attempt to the next target.
fn route_of(pairings: &[Pairing<'_>], position: usize, attempt: usize) -> RdmaRoute {
    let Pairing { nic, from, targets, .. } = &pairings[position];

    // NICs with the same targets are rivals, and the nth rival prefers the nth target. Between two equal hosts, each NIC
    // thus connects to its counterpart.
    let rivals: Vec<usize> =
        (0..pairings.len()).filter(|other| pairings[*other].targets == *targets).collect();
    let mut first_choice = rivals.iter().filter(|other| **other < position).count();
    if rivals.len() != targets.len() && nic.rail.count == targets.len() {
        // The hosts are equal, but this process has only some of its NICs. Rails may be separate although they share a subnet.
        first_choice = nic.rail.index;
    } else if rivals.len() != targets.len() {
        // The hosts differ. Without an offset, all pods with two NICs would use the first two devices of the node.
        let first_address = pairings[rivals[0]].from;
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(first_address);
        first_choice += hash as usize % targets.len();
    }

    let target = targets[(first_choice + attempt) % targets.len()];
    RdmaRoute { from: Some(*from), to: target.to_string().into() }
}

/// Returns the positions in `nics` of the NICs that `gpu` should use. The result is empty if the GPU is not among
/// `host_gpus`, which are all GPUs on the host.
///
/// A GPU uses the NICs that are nearest to it. GPUs with the same nearest NICs divide them among themselves in PCI bus order,
/// so that processes on one host choose different NICs without communication.
fn nics_of_gpu(nics: &[&LocalNic], gpu: Locality, host_gpus: &[Locality]) -> Vec<usize> {
    let nearest = NearestNics::to(gpu, nics);
    if nearest.positions.is_empty() {
        return Vec::new();
    }
    let rivals: Vec<Locality> =
        host_gpus.iter().copied().filter(|other| NearestNics::to(*other, nics) == nearest).collect();
    let Some(turn) = rivals.iter().position(|rival| *rival == gpu) else { return Vec::new() };

    // A share has adjacent devices, so that the planes of a NIC stay together. If there are more GPUs than NICs, several GPUs
    // get the same share.
    let share_count = rivals.len().min(nearest.positions.len());
    let start_of = |share: usize| share * nearest.positions.len() / share_count;
    let share = &nearest.positions[start_of(turn % share_count)..start_of(turn % share_count + 1)];

    let mut in_use = Vec::new();
    let mut total_gbit_per_s = 0;
    for &position in share.iter().take(PLANES_MAX) {
        if in_use.len() >= NICS_IN_USE && total_gbit_per_s >= GPU_GBIT_PER_S {
            break;
        }
        in_use.push(position);
        total_gbit_per_s += nics[position].rate_gbit_per_s.unwrap_or(GPU_GBIT_PER_S);
    }
    in_use
}

impl NearestNics {
    /// Finds all of `nics` that are nearest to `gpu` in the host's topology.
    fn to(gpu: Locality, nics: &[&LocalNic]) -> Self {
        let proximity = nics.iter().map(|nic| nic.locality.proximity(gpu)).max();
        let positions =
            (0..nics.len()).filter(|position| Some(nics[*position].locality.proximity(gpu)) == proximity);
        Self { proximity, positions: positions.collect() }
    }
}

impl LocalNic {
    /// Returns the rate by which the NIC may be left out as slow.
    pub(super) fn rate_unless_named(&self) -> Option<u32> {
        if self.is_named { None } else { self.rate_gbit_per_s }
    }

    fn has_address(&self, ip: IpAddr) -> bool {
        self.addresses.iter().any(|address| address.ip == ip)
    }
}

impl RdmaRoute {
    /// Returns the local device's name, such as `mlx5_0`, if sysfs shows it.
    pub fn device_name(&self) -> Option<String> {
        RdmaPort::with_address(self.from?).map(|port| port.device_name)
    }
}

impl fmt::Display for RdmaRoute {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(from) = self.from else { return write!(f, "to {}", self.to) };
        match self.device_name() {
            Some(name) => write!(f, "from {name} to {}", self.to),
            None => write!(f, "from {from} to {}", self.to),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the routes of a process without a GPU, as `FROM>TO`, those in use before a `|`.
    fn plan(own: &[&str], prefix_bits: u8, targets: &[&str], spread: usize) -> String {
        let nic = |ip: &&str| LocalNic {
            addresses: vec![NicAddress { ip: ip.parse().expect("an address"), prefix_bits, is_gid: false }],
            locality: Locality::default(),
            rate_gbit_per_s: None,
            is_named: false,
            rail: RailPosition::default(),
        };
        let nics: Vec<_> = own.iter().map(nic).collect();
        let targets: Vec<_> =
            targets.iter().map(|ip| SocketAddr::new(ip.parse().expect("an address"), 1)).collect();
        let routes = plan_routes(&nics, &targets, &[], &[], spread);
        let describe =
            |route: &RdmaRoute| format!("{}>{}", route.from.expect("a source"), route.to.replace(":1", ""));
        let mut words: Vec<_> = routes.ordered.iter().map(describe).collect();
        words.insert(routes.wanted, "|".to_owned());
        words.join(" ")
    }

    #[test]
    fn only_nics_in_a_subnet_of_the_node_are_used() {
        assert_eq!(plan(&["10.8.0.1", "10.9.0.1"], 24, &["10.9.0.2"], 0), "10.9.0.1>10.9.0.2 |");
        assert_eq!(plan(&["10.8.0.1"], 24, &["10.8.0.2", "10.9.0.2"], 0), "10.8.0.1>10.8.0.2 |");
        assert_eq!(plan(&["fd00::5"], 64, &["10.8.0.2", "fe80::2"], 0), "|");
    }

    #[test]
    fn a_routed_network_is_crossed_on_the_rails() {
        let by_rail = plan(&["10.8.1.0", "10.9.1.0"], 31, &["10.9.2.0", "10.8.2.0"], 0);
        assert_eq!(by_rail, "10.8.1.0>10.8.2.0 10.9.1.0>10.9.2.0 |");
        let by_host = plan(&["10.1.8.0", "10.1.9.0"], 31, &["10.2.8.0", "10.2.9.0"], 0);
        assert_eq!(by_host, "10.1.8.0>10.2.8.0 10.1.9.0>10.2.9.0 | 10.1.8.0>10.2.9.0 10.1.9.0>10.2.8.0");
    }

    #[test]
    fn a_front_end_in_one_subnet_does_not_displace_routed_rails() {
        let own = ["10.8.1.2", "10.9.1.2", "172.16.0.1"];
        let targets = ["10.8.2.2", "10.9.2.2", "172.16.0.2"];
        let expected = "10.8.1.2>10.8.2.2 10.9.1.2>10.9.2.2 | 172.16.0.1>172.16.0.2";
        assert_eq!(plan(&own, 24, &targets, 0), expected);
    }

    #[test]
    fn a_slow_nic_in_a_subnet_of_the_node_is_the_spare_of_routed_rails() {
        let nics = [("10.8.0.1", 400), ("172.16.0.1", 200)].map(|(ip, rate)| LocalNic {
            addresses: vec![NicAddress {
                ip: ip.parse().expect("an address"),
                prefix_bits: 24,
                is_gid: false,
            }],
            locality: Locality::default(),
            rate_gbit_per_s: Some(rate),
            is_named: false,
            rail: RailPosition::default(),
        });
        let targets = ["172.16.0.2:1", "172.17.0.2:1"].map(|target| target.parse().expect("an address"));
        let routes = plan_routes(&nics, &targets, &[], &[], 0);
        let ends: Vec<&str> = routes.ordered.iter().map(|route| &*route.to).collect();
        assert_eq!((routes.wanted, &ends[..]), (1, &["172.17.0.2:1", "172.16.0.2:1"][..]));
    }

    #[test]
    fn a_nic_tries_every_device_in_its_subnet() {
        let targets = ["10.0.1.1", "10.0.1.2", "10.0.1.3", "10.0.1.4"];
        let routes = plan(&["10.0.0.1"], 16, &targets, 0);
        assert!(targets.iter().all(|target| routes.matches(target).count() == 1), "{routes}");
    }

    #[test]
    fn only_devices_that_are_much_slower_than_the_rails_are_left_out() {
        for (rates, expected) in [
            (&[400, 400, 200, 100][..], &[400, 400][..]),
            (&[200, 200, 200, 400, 25], &[200, 200, 200, 400]),
            (&[25, 25, 400], &[400]),
            (&[0, 0], &[0, 0]),
        ] {
            let mut devices = rates.to_vec();
            retain_fast(&mut devices, |rate| Some(*rate));
            assert_eq!(devices, expected);
        }
    }

    #[test]
    fn a_process_without_a_gpu_uses_two_distant_nics() {
        let own = ["10.0.0.1", "10.1.0.1", "10.2.0.1", "10.3.0.1"];
        let targets = ["10.0.0.2", "10.1.0.2", "10.2.0.2", "10.3.0.2"];
        let expected = "10.1.0.1>10.1.0.2 10.3.0.1>10.3.0.2 | 10.2.0.1>10.2.0.2 10.0.0.1>10.0.0.2";
        assert_eq!(plan(&own, 16, &targets, 5), expected);
    }
}
