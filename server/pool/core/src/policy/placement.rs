//! Put placement for a node with drives, which does not move blocks to its peers afterwards.
//!
//! The nodes act as one LRU cache if they evict at the same age. A put therefore goes to a node that evicts later than the
//! local node, which lowers the eviction age on the target and raises it locally. Ages on equally busy nodes fluctuate around
//! each other, so their puts stay local unless the ages differ widely. The busier the local node is, the smaller the required
//! difference.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use hearth_proto::TraceId;
use hearth_proto::v1::NodeSpace;

/// Factor by which the eviction age of an equally busy node must be higher, so that a chain continues there.
const AGE_FACTOR: f64 = 2.0;
/// That factor for the node that has the previous blocks of the chain. It keeps a chain on few nodes.
const CHAIN_AGE_FACTOR: f64 = 1.5;
/// The smallest difference of ages that counts. Reports are half a second old.
const AGE_DIFFERENCE_MS_MIN: u64 = 500;
/// Free space that is assumed to be gaps between records: 1/64 of the capacity, and at most this much.
const GAP_BYTES_MAX: u64 = 1 << 30;

/// Information about the request that a put belongs to.
#[derive(Clone, Copy, Debug, Default)]
pub struct PutContext {
    /// The id of the request. All its puts choose the same node among equally good ones.
    pub request: Option<TraceId>,
    /// The node with the last stored block of the request's chain.
    pub chain_node_id: Option<u64>,
}

/// Whether a node has usable free space. A full node still reports a little.
pub(super) fn has_free_space(node: &NodeSpace) -> bool {
    node.free_bytes > (node.capacity_bytes / 64).min(GAP_BYTES_MAX)
}

/// Returns the `targets` that are better for a put than the `local` node, the best first. The put stays local if there
/// is none.
pub(super) fn better_nodes<'a>(
    local: &NodeSpace,
    targets: impl Iterator<Item = &'a NodeSpace>,
    context: PutContext,
) -> Vec<&'a NodeSpace> {
    if has_free_space(local) {
        return Vec::new();
    }
    let has_chain = |target: &NodeSpace| context.chain_node_id == Some(target.node_id);
    let mut better: Vec<_> = targets.filter(|target| is_better(target, local, has_chain(target))).collect();

    // If all writers of a large cluster chose the oldest node, they would overload it.
    let draw = |node_id: u64| BuildHasherDefault::<DefaultHasher>::new().hash_one((context.request, node_id));
    better.sort_by_cached_key(|target| {
        let is_in_other_zone = target.zone != local.zone;
        (
            !has_free_space(target),
            !target.is_durable,
            !has_chain(target),
            is_in_other_zone,
            draw(target.node_id),
        )
    });
    better
}

/// Whether a put of the full `local` node should go to `target`.
fn is_better(target: &NodeSpace, local: &NodeSpace, has_chain: bool) -> bool {
    if target.is_write_limited {
        return false;
    }
    if has_free_space(target) {
        return true;
    }
    if target.eviction_age_ms < local.eviction_age_ms.saturating_add(AGE_DIFFERENCE_MS_MIN) {
        return false;
    }
    let factor = if has_chain { CHAIN_AGE_FACTOR } else { AGE_FACTOR };
    target.eviction_age_ms as f64 * local.turnover > factor * local.eviction_age_ms as f64 * target.turnover
}

#[cfg(test)]
mod tests {
    use super::*;

    fn full(node_id: u64, age_s: u64, turnover: f64) -> NodeSpace {
        let eviction_age_ms = age_s * 1_000;
        NodeSpace { node_id, capacity_bytes: 3_200, eviction_age_ms, turnover, ..NodeSpace::default() }
    }

    fn choose(local: &NodeSpace, targets: &[NodeSpace], context: PutContext) -> Option<u64> {
        better_nodes(local, targets.iter(), context).first().map(|node| node.node_id)
    }

    #[test]
    fn a_put_leaves_only_for_free_space_or_a_later_eviction() {
        let local = full(1, 100, 1.0);
        for (name, target, is_chosen) in [
            ("equally busy and a little older", full(2, 130, 1.0), false),
            ("equally busy and much older", full(2, 250, 1.0), true),
            ("less busy and a little older", full(2, 105, 0.5), true),
            ("idle and younger", full(2, 95, 0.0), false),
            ("free space", NodeSpace { free_bytes: 800, ..full(2, 0, 9.0) }, true),
            ("behind with its writes", NodeSpace { is_write_limited: true, ..full(2, 900, 0.0) }, false),
        ] {
            let targets = [target];
            assert_eq!(choose(&local, &targets, PutContext::default()).is_some(), is_chosen, "{name}");
            let with_space = NodeSpace { free_bytes: 800, ..local.clone() };
            assert_eq!(choose(&with_space, &targets, PutContext::default()), None, "{name}");
        }
    }

    #[test]
    fn a_chain_continues_on_its_node_and_new_chains_spread() {
        let local = full(1, 100, 1.0);
        let targets = [full(2, 170, 1.0), full(3, 250, 1.0), full(4, 300, 1.0)];
        let chosen_for = |chain_node_id| -> std::collections::BTreeSet<u64> {
            let contexts = (0..32).map(|id| PutContext { request: Some(TraceId([id; 16])), chain_node_id });
            contexts.filter_map(|context| choose(&local, &targets, context)).collect()
        };
        assert_eq!(chosen_for(None), [3, 4].into());
        assert_eq!(chosen_for(Some(2)), [2].into());
    }
}
