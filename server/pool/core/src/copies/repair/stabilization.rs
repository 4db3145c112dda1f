//! The stabilization period: the delay between a node change and replica repair. This module has no clock: callers pass the
//! time.

use std::time::Duration;

use hearth_proto::v1;
use tokio::time::Instant;

/// The longest time that repeated changes can postpone repairs, in stabilization periods.
const REPAIR_GRACES_MAX: u32 = 6;

/// Tracks whether the nodes have been unchanged for long enough. A node that only restarts returns within the
/// period and reports its blocks, so nothing needs to be copied. Continuous changes delay repairs by
/// `REPAIR_GRACES_MAX` periods at most.
#[derive(Debug)]
pub(super) struct StabilizationPeriod {
    grace: Duration,
    known_nodes: Option<Vec<NodeVersion>>,
    changes: Option<ChangeTimes>,
}

/// The properties of a node whose change restarts the period.
#[derive(Debug, PartialEq, Eq)]
struct NodeVersion {
    node_id: u64,
    state: i32,
    incarnation: u64,
}

/// The change times since the last repair started.
#[derive(Clone, Copy, Debug)]
struct ChangeTimes {
    first: Instant,
    last: Instant,
}

impl StabilizationPeriod {
    pub(super) fn new(grace: Duration) -> Self {
        Self { grace, known_nodes: None, changes: None }
    }

    /// Compares `nodes` with those of the previous call, and restarts the period if a node has joined or left, or has a
    /// new state or incarnation. Returns whether that is the case. The first call counts as a change.
    pub(super) fn observe(&mut self, nodes: &[v1::Node], now: Instant) -> bool {
        let nodes: Vec<NodeVersion> = nodes
            .iter()
            .map(|node| NodeVersion {
                node_id: node.node_id,
                state: node.state,
                incarnation: node.incarnation,
            })
            .collect();
        if self.known_nodes.as_ref() == Some(&nodes) {
            return false;
        }
        self.known_nodes = Some(nodes);
        let first = self.changes.map_or(now, |changes| changes.first);
        self.changes = Some(ChangeTimes { first, last: now });
        true
    }

    /// Whether repairs may start: the nodes have been unchanged for the grace period, or repeated changes have postponed the
    /// repairs for [`REPAIR_GRACES_MAX`] periods.
    pub(super) fn has_elapsed(&self, now: Instant) -> bool {
        let Some(changes) = self.changes else { return true };
        let is_stable = now.saturating_duration_since(changes.last) >= self.grace;
        is_stable || now.saturating_duration_since(changes.first) >= self.grace * REPAIR_GRACES_MAX
    }

    /// Ends the postponement because a repair starts. Later changes start a new period.
    pub(super) fn reset(&mut self) {
        self.changes = None;
    }
}

#[cfg(test)]
mod tests {
    use hearth_proto::v1::NodeState;

    use super::*;

    const GRACE: Duration = Duration::from_secs(10);

    fn nodes(second: NodeState, incarnation: u64) -> Vec<v1::Node> {
        let node = |node_id, state: NodeState, incarnation| v1::Node {
            node_id,
            state: state.into(),
            incarnation,
            ..v1::Node::default()
        };
        vec![node(1, NodeState::Up, 1), node(2, second, incarnation)]
    }

    #[test]
    fn each_change_restarts_the_period() {
        let start = Instant::now();
        let mut period = StabilizationPeriod::new(GRACE);
        assert!(period.observe(&nodes(NodeState::Up, 1), start));
        assert!(!period.has_elapsed(start) && period.has_elapsed(start + GRACE));
        period.reset();
        assert!(
            !period.observe(&nodes(NodeState::Up, 1), start + GRACE) && period.has_elapsed(start + GRACE)
        );
        let down = start + GRACE * 3;
        assert!(period.observe(&nodes(NodeState::Down, 1), down));
        assert!(!period.has_elapsed(down + GRACE / 2));
        assert!(period.observe(&nodes(NodeState::Up, 2), down + GRACE / 2));
        assert!(!period.has_elapsed(down + GRACE), "the node has returned but not reported its blocks yet");
        assert!(period.has_elapsed(down + GRACE / 2 + GRACE));
    }

    #[test]
    fn constant_changes_delay_repair_for_a_bounded_time() {
        let start = Instant::now();
        let mut period = StabilizationPeriod::new(GRACE);
        let step = GRACE / 2;
        let elapsed_at = (0..100_u32).find(|step_index| {
            let now = start + step * *step_index;
            period.observe(&nodes(NodeState::Up, u64::from(*step_index)), now);
            period.has_elapsed(now)
        });
        assert_eq!(elapsed_at, Some(REPAIR_GRACES_MAX * 2));
    }
}
