//! The choice of the NICs at both ends of the connections to a node (ADR 53). Pure: the devices are passed in.
//!
//! Each NIC of this host is paired with a device of the node, and each GPU gets its share of the NICs that are nearest to
//! it. The processes of a host reach the same result without communication, because all see the same PCI tree.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use crate::drivers::verbs::RdmaPort;
use crate::topology::Locality;

/// Maximum number of devices of one node that are used.
pub(super) const RAILS_MAX: usize = 16;
/// Maximum number of NICs for one GPU, or for a process without a GPU. Two NICs are faster than the bus of a GPU, and than
/// the copies of a CPU. Each further one would cost every node a queue pair.
const NICS_IN_USE_MAX: usize = 2;
/// Maximum number of other NICs that are tried if those fail.
const SPARE_NICS_MAX: usize = 3;
/// The least rate that NICs must have for a GPU to load from a node on the same host. CPUs copy about 160 Gbit/s for each
/// GPU while all eight load (ADR 54).
const LOOPBACK_GBIT_PER_S_MIN: usize = 200;

/// The two ends of an RDMA connection to a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RdmaRoute {
    /// The IP address or GID of the device of this host; `None` if the system's routes decide.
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
}

/// A NIC of this host.
pub(super) struct LocalNic {
    /// The addresses, the preferred one first.
    pub(super) addresses: Vec<NicAddress>,
    pub(super) locality: Locality,
    /// `None` if the rate is unknown, or is no reason to leave the NIC out.
    pub(super) rate_gbit_per_s: Option<u32>,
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
    from: IpAddr,
    /// The targets in the NIC's subnet, or else those with the longest common prefix. In a routed network these are usually
    /// on the NIC's rail.
    targets: Vec<SocketAddr>,
    is_in_subnet: bool,
}

/// Returns the routes from `nics` to the `targets` of a node, for some of the `host_gpus`. Without a GPU whose place is
/// known, `spread` selects the NICs.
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
    // That a router connects the fast NICs is only a guess, so a slow NIC in a subnet of the node stays as a spare.
    let in_subnet = (0..pairings.len()).filter(|nic| pairings[*nic].is_in_subnet);
    let mut unrouted =
        in_subnet.max_by_key(|nic| pairings[*nic].nic.rate_gbit_per_s).map(|nic| route_of(&pairings, nic, 0));
    retain_fast(&mut pairings, |pairing| pairing.nic.rate_gbit_per_s);
    if pairings.iter().any(|pairing| pairing.is_in_subnet) {
        unrouted = None;
    }
    let places: Vec<Locality> = pairings.iter().map(|pairing| pairing.nic.locality).collect();
    let mut in_use: Vec<usize> = gpus.iter().flat_map(|gpu| nics_of_gpu(&places, *gpu, host_gpus)).collect();
    in_use.sort_unstable();
    in_use.dedup();
    let count = pairings.len();
    if in_use.is_empty() {
        // NICs that are far apart on the bus are on different NUMA nodes.
        let wanted = NICS_IN_USE_MAX.min(count);
        in_use = (0..wanted).map(|turn| (spread % count + turn * count / wanted) % count).collect();
    }
    // A NIC in a subnet of the node needs no router, so it is the surest spare. Of equally near NICs the next one is first,
    // so that each GPU has another spare.
    let mut spares: Vec<usize> =
        (0..count).map(|step| (in_use[0] + step) % count).filter(|nic| !in_use.contains(nic)).collect();
    spares.sort_by_key(|nic| {
        let proximity = gpus.iter().map(|gpu| gpu.proximity(places[*nic])).max();
        Reverse((pairings[*nic].is_in_subnet, proximity))
    });
    spares.truncate(SPARE_NICS_MAX);

    let mut ordered: Vec<RdmaRoute> = in_use.iter().map(|nic| route_of(&pairings, *nic, 0)).collect();
    // If the node's device fails, a GPU keeps its own NIC.
    let with_second_target = in_use.iter().filter(|nic| pairings[**nic].targets.len() > 1);
    ordered.extend(with_second_target.map(|nic| route_of(&pairings, *nic, 1)));
    ordered.extend(unrouted);
    ordered.extend(spares.iter().map(|nic| route_of(&pairings, *nic, 0)));
    // Separate InfiniBand fabrics usually have the same prefix, so only an attempt shows which device a NIC reaches.
    for nic in &in_use {
        let further_attempts = 2..pairings[*nic].targets.len();
        ordered.extend(further_attempts.map(|attempt| route_of(&pairings, *nic, attempt)));
    }
    RdmaRoutes { ordered, wanted: in_use.len() }
}

/// Returns the routes to a node on this host. Each begins and ends at the same NIC, on the switch of one of the `gpus`.
///
/// A GPU has none if its share of those NICs is slower than a copy by CPUs. There are no spares, because shared memory
/// replaces a route that fails.
pub(super) fn plan_loopback_routes(
    nics: &[LocalNic],
    targets: &[SocketAddr],
    gpus: &[Locality],
    host_gpus: &[Locality],
) -> RdmaRoutes {
    let mut listening: Vec<(&LocalNic, SocketAddr)> = Vec::new();
    for nic in nics {
        let is_own = |target: &&SocketAddr| nic.addresses.iter().any(|address| address.ip == target.ip());
        if let Some(target) = targets.iter().find(is_own) {
            listening.push((nic, *target));
        }
    }
    let places: Vec<Locality> = listening.iter().map(|(nic, _)| nic.locality).collect();
    let users: Vec<usize> =
        host_gpus.iter().flat_map(|gpu| nics_on_switch(&places, *gpu, host_gpus)).collect();
    let mut ordered = Vec::new();
    for gpu in gpus {
        let positions = nics_on_switch(&places, *gpu, host_gpus);
        let mut gbit_per_s = 0;
        for position in &positions {
            let user_count = users.iter().filter(|used| *used == position).count();
            assert!(user_count > 0, "a GPU that has NICs is among those of the host");
            gbit_per_s += listening[*position].0.rate_gbit_per_s.unwrap_or(0) as usize / user_count;
        }
        if gbit_per_s < LOOPBACK_GBIT_PER_S_MIN {
            continue;
        }
        for position in positions {
            let (_, target) = listening[position];
            let route = RdmaRoute { from: Some(target.ip()), to: target.to_string().into() };
            if !ordered.contains(&route) {
                ordered.push(route);
            }
        }
    }
    RdmaRoutes { wanted: ordered.len(), ordered }
}

/// Returns the positions of the NICs of a GPU that are on its switch.
fn nics_on_switch(nics: &[Locality], gpu: Locality, host_gpus: &[Locality]) -> Vec<usize> {
    let mut positions = nics_of_gpu(nics, gpu, host_gpus);
    positions.retain(|position| nics[*position].shares_switch_with(gpu));
    positions
}

/// Removes the devices that have at most half the rate of the host's rails. The rails are the devices of one rate that
/// together have the most bandwidth, so neither a faster NIC for storage nor several NICs for management count as such.
pub(super) fn retain_fast<T>(devices: &mut Vec<T>, rate_of: impl Fn(&T) -> Option<u32>) {
    let mut totals: BTreeMap<u32, u32> = BTreeMap::new();
    for rate in devices.iter().filter_map(&rate_of) {
        *totals.entry(rate).or_default() += rate;
    }
    let Some((rail_rate, _)) = totals.into_iter().max_by_key(|(_, total)| *total) else { return };
    devices.retain(|device| rate_of(device).is_none_or(|rate| rate == rail_rate || rate > rail_rate / 2));
}

/// Returns the NICs that may reach a node, each with its targets.
fn pair_nics<'a>(nics: &'a [LocalNic], targets: &[SocketAddr]) -> Vec<Pairing<'a>> {
    // A target in the subnet of one NIC is on that NIC's rail, which other NICs may be unable to reach.
    let mut routed_targets = targets.to_vec();
    for pairing in nics.iter().filter_map(|nic| pair_in_subnet(nic, targets)) {
        routed_targets.retain(|target| !pairing.targets.contains(target));
    }
    let mut pairings = Vec::new();
    for nic in nics {
        let mut routed =
            nic.addresses.iter().filter_map(|address| pair_address(nic, *address, &routed_targets));
        pairings.extend(pair_in_subnet(nic, targets).or_else(|| routed.next()));
    }
    pairings
}

fn pair_in_subnet<'a>(nic: &'a LocalNic, targets: &[SocketAddr]) -> Option<Pairing<'a>> {
    let mut pairings = nic.addresses.iter().filter_map(|address| pair_address(nic, *address, targets));
    pairings.find(|pairing| pairing.is_in_subnet)
}

fn pair_address<'a>(nic: &'a LocalNic, address: NicAddress, targets: &[SocketAddr]) -> Option<Pairing<'a>> {
    let prefix_bits = u32::from(address.prefix_bits);
    let matching_bits = |target: &SocketAddr| Some(common_bits(address, target.ip())?.min(prefix_bits));
    let longest = targets.iter().filter_map(matching_bits).max()?;
    let is_in_subnet = longest == prefix_bits;
    if address.is_gid && !is_in_subnet {
        return None;
    }
    let targets = targets.iter().filter(|target| matching_bits(target) == Some(longest)).copied().collect();
    Some(Pairing { nic, from: address.ip, targets, is_in_subnet })
}

/// Returns the length of the common prefix in bits; `None` if the target is of another kind. A link-local target is a GID.
fn common_bits(address: NicAddress, target: IpAddr) -> Option<u32> {
    match (address.ip, target) {
        (IpAddr::V4(own), IpAddr::V4(target)) => Some((own.to_bits() ^ target.to_bits()).leading_zeros()),
        (IpAddr::V6(own), IpAddr::V6(target)) if address.is_gid || !target.is_unicast_link_local() => {
            Some((own.to_bits() ^ target.to_bits()).leading_zeros())
        }
        _ => None,
    }
}

/// Returns the route from the NIC at a position to its first or a later target.
///
/// NICs with the same targets take them in order, which keeps the traffic of two equal hosts on its rails.
fn route_of(pairings: &[Pairing<'_>], position: usize, attempt: usize) -> RdmaRoute {
    let Pairing { from, targets, .. } = &pairings[position];
    let rivals: Vec<IpAddr> =
        pairings.iter().filter(|pairing| pairing.targets == *targets).map(|pairing| pairing.from).collect();
    let mut turn =
        attempt + pairings[..position].iter().filter(|pairing| pairing.targets == *targets).count();
    if rivals.len() != targets.len() {
        // Otherwise all pods with two NICs would use the first two devices of the node.
        turn += BuildHasherDefault::<DefaultHasher>::default().hash_one(rivals[0]) as usize % targets.len();
    }
    RdmaRoute { from: Some(*from), to: targets[turn % targets.len()].to_string().into() }
}

/// Returns the positions of the NICs of a GPU; none if it is not among the `host_gpus`.
///
/// GPUs that are equally near to the same NICs take turns at them, in the order of the bus.
fn nics_of_gpu(nics: &[Locality], gpu: Locality, host_gpus: &[Locality]) -> Vec<usize> {
    let nearest_nics = |gpu: Locality| {
        let proximity = nics.iter().map(|nic| nic.proximity(gpu)).max();
        let positions: Vec<usize> =
            (0..nics.len()).filter(|nic| Some(nics[*nic].proximity(gpu)) == proximity).collect();
        (proximity, positions)
    };
    let nearest = nearest_nics(gpu);
    let rivals: Vec<Locality> =
        host_gpus.iter().copied().filter(|other| nearest_nics(*other) == nearest).collect();
    let Some(turn) = rivals.iter().position(|rival| *rival == gpu) else { return Vec::new() };
    let (_, positions) = nearest;
    if positions.is_empty() {
        return positions;
    }
    let shares = rivals.len().min(positions.len());
    positions.into_iter().skip(turn % shares).step_by(shares).take(NICS_IN_USE_MAX).collect()
}

impl RdmaRoute {
    /// Returns the name of the device of this host, such as `mlx5_0`, if sysfs shows it.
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
