//! Divides a namespace's quota among the nodes, according to what each node stores.
//!
//! Each node may use all the quota that the other nodes do not use. Several nodes can therefore exceed the quota together
//! until their next reports. The nodes with the namespace's least valuable blocks then evict the excess.
//!
//! An eviction cannot be undone, and reports are taken at different times. Bytes therefore do not count as excess if a node
//! has been asked to evict them since its report, or if both a move's source and its target may have reported them.

use hearth_proto::v1::{NamespaceShare, NamespaceSpace, NamespaceSpec};

use crate::policy::rank::eviction_order;

/// In a cluster, 1/N of a quota is kept unused, where N is this value. New blocks on any node take that space, so they
/// replace the oldest blocks in the whole cluster rather than those on the local node.
const UNUSED_DIVISOR: u64 = 32;
/// A node evicts 1/N of its blocks before the next node is asked, where N is this value, because only each node's first
/// victim is known.
const STEP_DIVISOR: u64 = 4;

/// What the coordinator knows about one namespace on one node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NamespaceUsage {
    reported: NamespaceSpace,
    /// The reported bytes that the node evicts because of the response to that report.
    evicted_bytes: u64,
}

impl NamespaceUsage {
    pub(crate) fn new(reported: NamespaceSpace) -> Self {
        Self { reported, evicted_bytes: 0 }
    }

    /// Records the share of the quota that the node receives in the response to its report. The node will evict the
    /// reported bytes that exceed this share.
    pub(crate) fn record_answer(&mut self, share: &NamespaceShare) {
        self.evicted_bytes = self.reported.used_bytes.saturating_sub(share.quota_bytes);
    }

    /// Returns the reported bytes without those that have just been moved to this node, which their source may have
    /// reported too.
    fn settled_bytes(&self) -> u64 {
        self.reported.used_bytes.saturating_sub(self.reported.incoming_bytes)
    }

    /// Returns the bytes that the node can still be asked to evict. They exclude the bytes that have just been moved to
    /// the node, and those that it has been asked to evict already.
    fn evictable_bytes(&self) -> u64 {
        self.settled_bytes().saturating_sub(self.evicted_bytes)
    }

    /// The bytes that the node has after the evictions that it was asked for.
    fn kept_bytes(&self) -> u64 {
        self.reported.used_bytes - self.evicted_bytes
    }
}

/// Divides a namespace's quota among the nodes, and returns each node's id and share. `nodes` holds each node's usage for the
/// namespace.
///
/// A node that has to evict gets a share below its usage. Every other node gets its usage plus all the free quota.
pub(crate) fn divide_quota(
    spec: &NamespaceSpec,
    mut nodes: Vec<(u64, NamespaceUsage)>,
) -> Vec<(u64, NamespaceShare)> {
    let total_settled_bytes = total(&nodes, NamespaceUsage::settled_bytes);
    let total_evictable_bytes = total(&nodes, NamespaceUsage::evictable_bytes);
    let total_kept_bytes = total(&nodes, NamespaceUsage::kept_bytes);
    let free_bytes = spec.quota_bytes.saturating_sub(total_kept_bytes);

    let unused_bytes = if nodes.len() > 1 { spec.quota_bytes / UNUSED_DIVISOR } else { 0 };
    let target_bytes = spec.quota_bytes - unused_bytes;
    // The excess according to the reports, and the part of it that no node has been asked to evict yet.
    let reported_excess_bytes = total_settled_bytes.saturating_sub(target_bytes);
    let mut unassigned_excess_bytes = total_evictable_bytes.saturating_sub(target_bytes);

    // The nodes with the least valuable blocks are asked first.
    nodes.sort_by_cached_key(|(_, usage)| usage.reported.lowest.as_ref().map(eviction_order));
    let mut shares = Vec::with_capacity(nodes.len());
    for (id, usage) in nodes {
        // The step is derived from the reports alone, so that it does not depend on which nodes received a response first.
        let step_bytes =
            eviction_step_bytes(usage.settled_bytes(), total_settled_bytes, reported_excess_bytes);
        let bytes_to_evict = step_bytes.saturating_sub(usage.evicted_bytes).min(unassigned_excess_bytes);
        // A node that has reported no next victim has no block of the namespace that it can evict.
        let can_evict = usage.reported.lowest.is_some();

        let mut quota_bytes = usage.kept_bytes();
        if bytes_to_evict > 0 && can_evict {
            quota_bytes -= bytes_to_evict;
            unassigned_excess_bytes -= bytes_to_evict;
        } else {
            quota_bytes += free_bytes;
        }
        shares.push((id, NamespaceShare { namespace_id: spec.namespace_id, quota_bytes }));
    }
    shares
}

/// Sums one usage field across all nodes.
fn total(nodes: &[(u64, NamespaceUsage)], bytes_of: fn(&NamespaceUsage) -> u64) -> u64 {
    nodes.iter().map(|(_, usage)| bytes_of(usage)).fold(0, u64::saturating_add)
}

/// Returns how many bytes one node may be asked to evict before the next node is asked. The node stores `node_bytes` of the
/// namespace's `total_bytes`, of which `excess_bytes` have to be evicted.
fn eviction_step_bytes(node_bytes: u64, total_bytes: u64, excess_bytes: u64) -> u64 {
    let usual_step_bytes = node_bytes / STEP_DIVISOR;

    // A large excess needs larger steps. If each node evicts its proportional part, all steps together cover the excess.
    let proportional_bytes =
        u128::from(excess_bytes) * u128::from(node_bytes) / u128::from(total_bytes.max(1));
    let rounded_up_bytes = (proportional_bytes as u64).saturating_add(1);

    usual_step_bytes.max(rounded_up_bytes).min(node_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy::rank::tests::idle;

    /// The quota of each node, for nodes with these bytes and ages.
    fn shares(quota_bytes: u64, nodes: &[(u64, u64)]) -> Vec<u64> {
        let spec = NamespaceSpec { quota_bytes, ..Default::default() };
        let space = |&(used_bytes, idle_s)| NamespaceSpace {
            used_bytes,
            lowest: (used_bytes > 0).then(|| idle(idle_s)),
            ..Default::default()
        };
        let mut shares =
            divide_quota(&spec, (0..).zip(nodes.iter().map(space).map(NamespaceUsage::new)).collect());
        shares.sort_by_key(|(id, _)| *id);
        shares.iter().map(|(_, share)| share.quota_bytes).collect()
    }

    #[test]
    fn one_node_may_use_what_the_others_do_not() {
        assert_eq!(shares(3_200, &[(0, 0), (300, 5), (0, 0)]), [2_900, 3_200, 2_900]);
        assert_eq!(shares(3_200, &[(4_000, 5)]), [3_200]);
        assert_eq!(shares(u64::MAX, &[(7, 1), (0, 0)])[0], u64::MAX);
    }

    #[test]
    fn the_node_with_the_oldest_blocks_makes_space_for_the_others() {
        assert_eq!(shares(3_200, &[(0, 0), (1_200, 5), (2_000, 9)]), [0, 1_200, 1_900]);
        assert_eq!(shares(3_200, &[(0, 0), (1_200, 5), (1_900, 9)]), [100, 1_300, 2_000]);
    }

    #[test]
    fn blocks_that_both_ends_of_a_move_report_do_not_count_as_excess() {
        let spec = NamespaceSpec { quota_bytes: 3_200, ..Default::default() };
        let usage = |used_bytes, incoming_bytes| {
            let lowest = Some(idle(5));
            NamespaceUsage::new(NamespaceSpace { namespace_id: 0, used_bytes, lowest, incoming_bytes })
        };
        let allowed_bytes = |incoming_bytes| {
            let shares = divide_quota(&spec, vec![(1, usage(3_100, 0)), (2, usage(400, incoming_bytes))]);
            shares.iter().map(|(_, share)| share.quota_bytes).sum::<u64>()
        };
        assert_eq!([0, 300, 400, u64::MAX].map(allowed_bytes), [3_100, 3_400, 3_500, 3_500]);

        // An eviction of the moving blocks would not reduce the excess, and would repeat until they are all gone.
        let shares = divide_quota(&spec, vec![(2, usage(400, 400)), (1, usage(3_150, 0))]);
        assert_eq!((shares[0].1.quota_bytes, shares[1].1.quota_bytes), (400, 3_100));
    }

    #[test]
    fn a_lower_quota_holds_after_one_report() {
        let shares = shares(320, &[(3_000, 1), (1_000, 2)]);
        assert!((300..=320).contains(&(shares[0] + shares[1])), "{shares:?}");
    }
}
