//! The division of a namespace's quota and floor among the nodes, by what each of them stores.
//!
//! Each node may use all of the quota that the others do not use. Several nodes can therefore exceed it together until
//! their next reports. The nodes with the least valuable blocks of the namespace then evict the excess.

use hearth_proto::v1::{NamespaceShare, NamespaceSpace, NamespaceSpec};

use crate::rank::eviction_order;

/// In a cluster, 1/N of a quota is kept unused, where N is this value. New blocks on any node take that space, so they
/// replace the oldest blocks of the whole cluster and not those of their own node.
const UNUSED_DIVISOR: u64 = 32;
/// A node gives up 1/N of its blocks before the next node is asked, where N is this value, because only the first victim
/// of each node is known.
const STEP_DIVISOR: u64 = 4;

/// The limits that each node applies, by its id. `nodes` has what each node stores of the namespace.
pub(crate) fn divide_limits(
    spec: &NamespaceSpec,
    mut nodes: Vec<(u64, NamespaceSpace)>,
) -> Vec<(u64, NamespaceShare)> {
    let total = nodes.iter().fold(0, |total: u64, (_, space)| total.saturating_add(space.used_bytes));
    let part =
        |bytes: u64, used: u64| (u128::from(bytes) * u128::from(used) / u128::from(total.max(1))) as u64;
    let unused_bytes = if nodes.len() > 1 { spec.quota_bytes / UNUSED_DIVISOR } else { 0 };
    let excess = total.saturating_sub(spec.quota_bytes - unused_bytes);
    let mut left = excess;
    nodes.sort_by_cached_key(|(_, space)| space.lowest.as_ref().map(eviction_order));
    let share = |(id, NamespaceSpace { used_bytes, lowest, .. })| {
        let step = (used_bytes / STEP_DIVISOR).max(part(excess, used_bytes).saturating_add(1));
        let evicted = lowest.map_or(0, |_| left.min(step).min(used_bytes));
        left -= evicted;
        let quota_bytes = if evicted > 0 {
            used_bytes - evicted
        } else {
            used_bytes + spec.quota_bytes.saturating_sub(total)
        };
        let unused_floor = spec.floor_bytes.checked_sub(total);
        let floor_bytes =
            unused_floor.map_or_else(|| part(spec.floor_bytes, used_bytes), |unused| used_bytes + unused);
        let quota_bytes = (spec.quota_bytes > 0).then_some(quota_bytes);
        (id, NamespaceShare { namespace_id: spec.namespace_id, quota_bytes, floor_bytes })
    };
    nodes.into_iter().map(share).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rank::tests::idle;

    /// The quota and the floor of each node, for nodes with these bytes and ages.
    fn shares(quota_bytes: u64, floor_bytes: u64, nodes: &[(u64, u64)]) -> Vec<(u64, u64)> {
        let spec = NamespaceSpec { quota_bytes, floor_bytes, ..Default::default() };
        let space = |&(used_bytes, idle_s)| NamespaceSpace {
            namespace_id: 0,
            used_bytes,
            lowest: (used_bytes > 0).then(|| idle(idle_s)),
        };
        let mut shares = divide_limits(&spec, (0..).zip(nodes.iter().map(space)).collect());
        shares.sort_by_key(|(id, _)| *id);
        shares.iter().map(|(_, share)| (share.quota_bytes.unwrap_or(u64::MAX), share.floor_bytes)).collect()
    }

    #[test]
    fn one_node_may_use_what_the_others_do_not() {
        assert_eq!(
            shares(3_200, 1_000, &[(0, 0), (300, 5), (0, 0)]),
            [(2_900, 700), (3_200, 1_000), (2_900, 700)]
        );
        assert_eq!(shares(3_200, 1_000, &[(4_000, 5)]), [(3_200, 1_000)]);
        assert_eq!(shares(u64::MAX, u64::MAX, &[(7, 1), (0, 0)])[0], (u64::MAX, u64::MAX));
    }

    #[test]
    fn the_node_with_the_oldest_blocks_makes_space_for_the_others() {
        assert_eq!(shares(3_200, 0, &[(0, 0), (1_200, 5), (2_000, 9)]), [(0, 0), (1_200, 0), (1_900, 0)]);
        assert_eq!(shares(3_200, 0, &[(0, 0), (1_200, 5), (1_900, 9)]), [(100, 0), (1_300, 0), (2_000, 0)]);
    }

    #[test]
    fn a_lower_quota_holds_after_one_report_and_floors_add_up() {
        let shares = shares(320, 100, &[(3_000, 1), (1_000, 2)]);
        assert!((300..=320).contains(&(shares[0].0 + shares[1].0)), "{shares:?}");
        assert_eq!((shares[0].1, shares[1].1), (75, 25));
    }
}
