//! The rule that makes one directory node the cluster's router.
//!
//! The rule reads only the control state, so nodes with the same state agree. A new router starts with an empty index, so the
//! rule prefers the node that has been up longest: an election, or a failed node's return, changes nothing.

use hearth_proto::v1::{NodeRecord, NodeState};

/// Returns the router among the voters of the control group: the one that has been up longest. A draining node is the
/// router only if no voter is up.
pub(super) fn choose_router<'a>(voters: impl Iterator<Item = &'a NodeRecord>) -> Option<&'a NodeRecord> {
    voters
        .filter(|node| matches!(node.state(), NodeState::Up | NodeState::Draining))
        .min_by_key(|node| (node.state() == NodeState::Draining, node.changed_at_ms, node.node_id))
}

#[cfg(test)]
mod tests {
    use NodeState::{Down, Draining, Removed, Up};

    use super::*;

    /// Returns the router among nodes with the ids 1, 2 and so on. Each has a state, and the time at which it began.
    fn router_of(states: &[(NodeState, u64)]) -> Option<u64> {
        let mut voters = Vec::new();
        for (node_id, &(state, changed_at_ms)) in (1..).zip(states) {
            voters.push(NodeRecord { node_id, state: state.into(), changed_at_ms, ..Default::default() });
        }
        choose_router(voters.iter()).map(|node| node.node_id)
    }

    #[test]
    fn the_voter_that_has_been_up_longest_is_the_router() {
        assert_eq!(router_of(&[(Up, 10), (Up, 10), (Up, 30)]), Some(1));
        assert_eq!(router_of(&[(Down, 40), (Up, 20), (Up, 30)]), Some(2));
        assert_eq!(
            router_of(&[(Up, 50), (Up, 20), (Up, 30)]),
            Some(2),
            "a node that returns does not take over"
        );
        assert_eq!(router_of(&[(Draining, 10), (Up, 20)]), Some(2));
        assert_eq!(router_of(&[(Draining, 30), (Down, 20)]), Some(1));
        assert_eq!(router_of(&[(Removed, 10), (Down, 20)]), None);
    }
}
