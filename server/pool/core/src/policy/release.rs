//! The rule by which a node releases its copy of a block without evicting the block from the cluster.

use hearth_proto::NodeId;

/// The copy that a node wants to release.
#[derive(Clone, Copy, Debug)]
pub struct LocalCopy {
    /// The node that has it.
    pub node: NodeId,
    /// Whether it is on a disk.
    pub is_durable: bool,
    /// Whether it is pinned there.
    pub is_pinned: bool,
    /// Whether it was moved here so recently that the directory may still list the source, which releases its own copy.
    pub has_just_arrived: bool,
}

/// A copy on another node, as the directory lists it.
#[derive(Clone, Copy, Debug)]
pub struct OtherCopy {
    /// The node that has it.
    pub node: NodeId,
    /// Whether it is on a disk.
    pub is_durable: bool,
    /// Whether that node is up and is not being drained.
    pub is_staying: bool,
    /// Whether that node is the tier of remote storage.
    pub is_cold: bool,
}

/// A move target that has acknowledged a copy that it did not have before.
#[derive(Clone, Copy, Debug)]
pub struct Successor {
    /// The target.
    pub node: NodeId,
    /// Whether the copy was to be written to a disk.
    pub is_durable: bool,
}

/// Why a node wants to release its copy.
#[derive(Clone, Copy, Debug)]
pub enum ReleaseReason {
    /// It has moved the block.
    Moved(Successor),
    /// It needs the space, and other nodes seem to have enough copies.
    Surplus,
    /// The copy was made because the block was popular, and was never meant as a replica.
    Additional,
    /// The node is draining, and the other nodes have had time to learn that.
    Drained,
}

/// Whether a node may release its copy of a block that needs `replicas` copies. `others` are the copies that the
/// directory lists on other nodes.
pub fn may_release(own: &LocalCopy, others: &[OtherCopy], replicas: usize, reason: ReleaseReason) -> bool {
    if own.is_pinned {
        return false;
    }
    let staying = others.iter().filter(|other| other.is_staying);
    let reliable_copies = match reason {
        // The successor replaces this copy as soon as the directory lists it, so that every lookup finds the block.
        ReleaseReason::Moved(successor) => return is_listed(successor, others),
        // The node that has moved the block here is about to release its copy, which may still be among `others`.
        _ if own.has_just_arrived => return false,
        // A cold node never relies on other copies, and its file system has its own redundancy.
        ReleaseReason::Surplus if staying.clone().any(|other| other.is_cold && other.is_durable) => {
            return true;
        }
        // Without an order among the replicas, two nodes could each rely on the other one, and both release theirs.
        ReleaseReason::Surplus => staying.filter(|other| takes_precedence(other, own)).count(),
        ReleaseReason::Additional => staying.count(),
        // No node relies on a draining one, so a drain needs no such order.
        ReleaseReason::Drained => staying.filter(|other| is_at_least_as_durable(other, own)).count(),
    };
    reliable_copies >= replicas
}

/// Whether `others`, the copies in the directory, include the copy on the node to which the block was moved. If that
/// copy was to be written to a disk, the directory must list it on a disk.
fn is_listed(successor: Successor, others: &[OtherCopy]) -> bool {
    let Some(listed) = others.iter().find(|other| other.node == successor.node) else { return false };
    listed.is_durable || !successor.is_durable
}

fn is_at_least_as_durable(other: &OtherCopy, own: &LocalCopy) -> bool {
    other.is_durable || !own.is_durable
}

/// Whether the replica `other` should be kept in preference to `own`. A replica on a disk precedes one in memory.
/// Between equally durable replicas, the one on the node with the lower id is kept.
fn takes_precedence(other: &OtherCopy, own: &LocalCopy) -> bool {
    if other.is_durable == own.is_durable {
        return other.node < own.node;
    }
    other.is_durable
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: LocalCopy =
        LocalCopy { node: NodeId(5), is_durable: true, is_pinned: false, has_just_arrived: false };

    fn on_disk(node: u64) -> OtherCopy {
        OtherCopy { node: NodeId(node), is_durable: true, is_staying: true, is_cold: false }
    }

    fn in_memory(node: u64) -> OtherCopy {
        OtherCopy { is_durable: false, ..on_disk(node) }
    }

    #[test]
    fn a_surplus_copy_needs_enough_others_that_do_not_rely_on_it() {
        for (own, others, replicas, expected) in [
            (OWN, vec![on_disk(4)], 1, true),
            (OWN, vec![on_disk(6)], 1, false),
            (OWN, vec![on_disk(4)], 2, false),
            (OWN, vec![in_memory(4)], 1, false),
            (OWN, vec![OtherCopy { is_cold: true, ..on_disk(9) }], 2, true),
            (OWN, vec![OtherCopy { is_staying: false, ..on_disk(4) }], 1, false),
            (LocalCopy { is_durable: false, ..OWN }, vec![on_disk(6)], 1, true),
            (LocalCopy { is_pinned: true, ..OWN }, vec![on_disk(4)], 1, false),
            (LocalCopy { has_just_arrived: true, ..OWN }, vec![on_disk(4)], 1, false),
        ] {
            assert_eq!(
                may_release(&own, &others, replicas, ReleaseReason::Surplus),
                expected,
                "{own:?} with {others:?}"
            );
        }
    }

    #[test]
    fn an_additional_copy_yields_to_any_replica() {
        let own = LocalCopy { is_durable: false, ..OWN };
        assert!(may_release(&own, &[in_memory(6)], 1, ReleaseReason::Additional));
        assert!(!may_release(&own, &[in_memory(6)], 2, ReleaseReason::Additional));
    }

    #[test]
    fn a_drained_copy_needs_enough_equally_durable_ones_on_nodes_that_stay() {
        let leaving = OtherCopy { is_staying: false, ..on_disk(4) };
        assert!(may_release(&OWN, &[on_disk(6)], 1, ReleaseReason::Drained));
        assert!(!may_release(&OWN, &[in_memory(6), leaving], 1, ReleaseReason::Drained));
        assert!(!may_release(&OWN, &[on_disk(6)], 2, ReleaseReason::Drained));
    }

    #[test]
    fn a_moved_copy_needs_its_successor_in_the_directory() {
        let successor = ReleaseReason::Moved(Successor { node: NodeId(6), is_durable: true });
        assert!(may_release(&OWN, &[on_disk(6)], 2, successor));
        assert!(!may_release(&OWN, &[in_memory(6), on_disk(4)], 1, successor));
        assert!(!may_release(&LocalCopy { is_pinned: true, ..OWN }, &[on_disk(6)], 1, successor));
    }
}
