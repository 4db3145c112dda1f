//! The links between nodes on one port, and the rule that attributes failed links to a host.
//!
//! A failed link does not show which end is at fault. It counts against one end only if the other end has worked with a
//! third node at the same time. That other end is then a *witness*. A dead or isolated node is therefore never a witness
//! against the healthy ones.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use hearth_proto::NodeId;
use hearth_proto::v1::ProbeResult;

/// Fewest witnesses that make a host faulty. One witness may be faulty itself, or may lie.
pub(super) const WITNESSES_MIN: usize = 2;

/// Consecutive probes from one node to another that have all succeeded, or all failed.
#[derive(Clone, Copy, Debug)]
pub(super) struct ProbeStreak {
    pub(super) result: ProbeResult,
    /// The start of the first probe.
    pub(super) first_at: Instant,
    /// The start of the last probe.
    pub(super) last_at: Instant,
}

/// The recent probes of all links that this node knows.
#[derive(Debug)]
pub(super) struct LinkGraph {
    probe_interval: Duration,
    /// By caller and target.
    streaks: BTreeMap<(NodeId, NodeId), ProbeStreak>,
    /// The nodes with which each node has a probed link, in either direction.
    neighbours: BTreeMap<NodeId, BTreeSet<NodeId>>,
}

impl ProbeStreak {
    pub(super) fn is_working(&self) -> bool {
        self.result == ProbeResult::Working
    }

    fn overlap(&self, other: &Self) -> Duration {
        self.last_at.min(other.last_at).saturating_duration_since(self.first_at.max(other.first_at))
    }
}

impl LinkGraph {
    pub(super) fn new(probe_interval: Duration) -> Self {
        Self { probe_interval, streaks: BTreeMap::new(), neighbours: BTreeMap::new() }
    }

    pub(super) fn insert(&mut self, caller: NodeId, target: NodeId, streak: ProbeStreak) {
        self.streaks.insert((caller, target), streak);
        self.neighbours.entry(caller).or_default().insert(target);
        self.neighbours.entry(target).or_default().insert(caller);
    }

    pub(super) fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.neighbours.keys().copied()
    }

    pub(super) fn neighbours(&self, node: NodeId) -> impl Iterator<Item = NodeId> {
        self.neighbours.get(&node).into_iter().flatten().copied()
    }

    /// The probes from `caller` to `target`, if they have failed for long enough to rule out a pause or a lost packet.
    /// That takes three probes, or two slow ones.
    pub(super) fn failure(&self, caller: NodeId, target: NodeId) -> Option<&ProbeStreak> {
        let streak = self.streaks.get(&(caller, target))?;
        let is_confirmed = streak.last_at.duration_since(streak.first_at) >= self.probe_interval * 7 / 4;
        (!streak.is_working() && is_confirmed).then_some(streak)
    }

    /// Whether the latest probe has failed in either direction.
    pub(super) fn is_doubtful(&self, one: NodeId, other: NodeId) -> bool {
        self.both_directions(one, other).any(|streak| !streak.is_working())
    }

    /// Whether `node` has a link whose latest probes have all succeeded.
    pub(super) fn has_working_link(&self, node: NodeId) -> bool {
        self.neighbours(node).any(|other| !self.is_doubtful(node, other))
    }

    /// Whether `caller` has reached `witness` while the link between `witness` and `accused` was failing.
    pub(super) fn reaches_witness(&self, caller: NodeId, witness: NodeId, accused: NodeId) -> bool {
        let Some(streak) = self.streaks.get(&(caller, witness)) else { return false };
        !self.is_doubtful(caller, witness) && self.has_failed_during(accused, witness, streak)
    }

    /// The nodes whose link with `node` has failed while they worked with a third node.
    pub(super) fn witnesses(&self, node: NodeId) -> Vec<NodeId> {
        let mut witnesses = Vec::new();
        for witness in self.neighbours(node) {
            if self.failures(node, witness).next().is_none() {
                continue;
            }
            let third_nodes = self.neighbours(witness).filter(|third| !self.is_doubtful(witness, *third));
            let mut successes = third_nodes.flat_map(|third| self.both_directions(witness, third));
            if successes.any(|success| self.has_failed_during(node, witness, success)) {
                witnesses.push(witness);
            }
        }
        witnesses
    }

    /// Whether several nodes are witnesses against `node`, and fewer nodes have worked with it since.
    pub(super) fn is_faulty(&self, node: NodeId) -> bool {
        let witnesses = self.witnesses(node);
        let failures = witnesses.iter().flat_map(|witness| self.failures(node, *witness));
        let Some(failed_at) = failures.map(|failure| failure.first_at).min() else { return false };

        let is_later = |success: &ProbeStreak| success.last_at >= failed_at + self.probe_interval;
        let working = self.neighbours(node).filter(|other| !self.is_doubtful(node, *other));
        let working_count = working.filter(|other| self.both_directions(node, *other).any(is_later)).count();
        witnesses.len() >= WITNESSES_MIN && witnesses.len() > working_count
    }

    /// Whether a link has failed for a whole interval within `success`. When a node crashes or returns, probes from different
    /// callers disagree for a shorter time.
    fn has_failed_during(&self, one: NodeId, other: NodeId, success: &ProbeStreak) -> bool {
        self.failures(one, other).any(|failure| failure.overlap(success) >= self.probe_interval)
    }

    fn failures(&self, one: NodeId, other: NodeId) -> impl Iterator<Item = &ProbeStreak> {
        self.failure(one, other).into_iter().chain(self.failure(other, one))
    }

    fn both_directions(&self, one: NodeId, other: NodeId) -> impl Iterator<Item = &ProbeStreak> {
        self.streaks.get(&(one, other)).into_iter().chain(self.streaks.get(&(other, one)))
    }
}
