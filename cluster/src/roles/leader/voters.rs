//! Choice of members and voters: a pure function that returns the next step towards those that a group should have.
//!
//! Every new member is a learner first. A group has up to `VOTERS_TARGET` voters, spread over zones. A node that is
//! draining, or down for long, remains a member only until another node can replace it.
//! No step is taken
//! after which a majority of the voters would not be up. Equal inputs give equal steps.

use std::collections::BTreeMap;

use hearth_proto::NodeId;

use crate::config::VOTERS_TARGET;
use crate::planted_bugs::PlantedBug;
use crate::raft::Members;

/// A node, with the properties that decide whether it should vote.
#[derive(Debug, Clone, Default)]
pub(super) struct VoterCandidate {
    pub(super) node: NodeId,
    pub(super) address: String,
    pub(super) zone: String,
    /// Whether the node is up, even if it is draining.
    pub(super) serving: bool,
    pub(super) draining: bool,
    /// Whether the node was removed, or replaced by a node with its name.
    pub(super) removed: bool,
    pub(super) storage_only: bool,
    /// Whether the node has been down for so long that another node should vote in its place.
    pub(super) lost: bool,
    /// Whether the node votes in a directory group. Set only for the control group, whose members those groups follow.
    pub(super) votes_elsewhere: bool,
}

impl VoterCandidate {
    /// Whether the node may vote and is up.
    fn is_fit(&self) -> bool {
        self.serving && !self.draining && !self.removed && !self.storage_only
    }

    /// Why another node should vote instead of this one; `None` if this node may continue.
    fn disqualification(&self) -> Option<Disqualification> {
        match self {
            Self { removed: true, .. } if PlantedBug::RemovedVoterKept.is_on() => None,
            Self { removed: true, .. } => Some(Disqualification::Removed),
            Self { storage_only: true, .. } => Some(Disqualification::StorageOnly),
            Self { lost: true, .. } => Some(Disqualification::Lost),
            Self { draining: true, .. } => Some(Disqualification::Draining),
            _ => None,
        }
    }
}

/// Why a node should not vote, the most important reason first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Disqualification {
    Removed,
    StorageOnly,
    Lost,
    Draining,
}

impl Disqualification {
    /// Whether the node loses its vote even without a replacement.
    fn is_final(self) -> bool {
        matches!(self, Self::Removed | Self::StorageOnly)
    }
}

/// The next step towards the members that a group should have.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum MembershipStep {
    /// Finishes a change of voters that an earlier leader began.
    FinishChange,
    /// Transfers leadership to another voter.
    TransferLeadership(NodeId),
    AddLearner(NodeId, String),
    RemoveLearner(NodeId),
    /// Adds and removes voters in one joint change.
    ChangeVoters {
        add: Option<NodeId>,
        remove: Option<NodeId>,
    },
}

/// The information from which a leader chooses a step.
#[derive(Debug)]
pub(super) struct MembershipView<'a, F> {
    pub(super) leader: NodeId,
    pub(super) candidates: &'a [VoterCandidate],
    pub(super) members: &'a Members,
    /// Number of voters and learners that the group should have.
    pub(super) wanted_members: usize,
    /// Whether a member's log is close to the leader's.
    pub(super) is_caught_up: F,
}

impl<F: Fn(NodeId) -> bool> MembershipView<'_, F> {
    /// Returns the next step. Only one change is made at a time.
    pub(super) fn next_step(&self) -> Option<MembershipStep> {
        if self.members.joint {
            return Some(MembershipStep::FinishChange);
        }
        self.transfer_leadership()
            .or_else(|| self.remove_removed_learner())
            .or_else(|| self.add_missing_learner())
            .or_else(|| self.replace_disqualified())
            .or_else(|| self.add_voter())
            .or_else(|| self.spread_over_zones())
            .or_else(|| self.remove_surplus_learner())
    }

    /// A leader that should not vote transfers leadership before it is removed, which keeps the interruption short.
    fn transfer_leadership(&self) -> Option<MembershipStep> {
        self.candidate(self.leader)?.disqualification()?;
        let successor = self
            .voters()
            .find(|voter| voter.node != self.leader && voter.is_fit() && (self.is_caught_up)(voter.node))?;
        Some(MembershipStep::TransferLeadership(successor.node))
    }

    fn remove_removed_learner(&self) -> Option<MembershipStep> {
        let learners =
            self.candidates.iter().filter(|candidate| self.members.learners.contains(&candidate.node));
        learners
            .into_iter()
            .find(|candidate| {
                candidate.disqualification().is_some_and(Disqualification::is_final) || candidate.removed
            })
            .map(|candidate| MembershipStep::RemoveLearner(candidate.node))
    }

    /// Adds a node if the group has too few members, too few that may remain, or no member in the node's zone.
    fn add_missing_learner(&self) -> Option<MembershipStep> {
        let remaining: Vec<_> =
            self.member_nodes().filter(|member| member.disqualification().is_none()).collect();
        let in_zone = |zone: &str| remaining.iter().filter(|member| member.zone == zone).count();
        let (count, lacks_zone) = (self.members.all().count(), self.zone_counts(None).len() < VOTERS_TARGET);
        let is_needed = |candidate: &VoterCandidate| {
            let adds_zone = lacks_zone && count == self.wanted_members && in_zone(&candidate.zone) == 0;
            count < self.wanted_members
                || candidate.is_fit() && (remaining.len() < self.wanted_members || adds_zone)
        };
        let outside = self.candidates.iter().filter(|candidate| {
            !candidate.removed
                && !candidate.storage_only
                && !candidate.address.is_empty()
                && !self.members.contains(candidate.node)
        });
        let best = outside
            .filter(|candidate| is_needed(candidate))
            .min_by_key(|candidate| (!candidate.is_fit(), in_zone(&candidate.zone), candidate.node))?;
        Some(MembershipStep::AddLearner(best.node, best.address.clone()))
    }

    /// Removes the least useful learner of a group with too many members, once the others have caught up.
    fn remove_surplus_learner(&self) -> Option<MembershipStep> {
        let learners = || self.member_nodes().filter(|member| self.members.learners.contains(&member.node));
        let is_settled = learners().all(|learner| !learner.is_fit() || (self.is_caught_up)(learner.node));
        if self.members.all().count() <= self.wanted_members || !is_settled {
            return None;
        }
        let in_zone = |zone: &str| self.member_nodes().filter(|member| member.zone == zone).count();
        let surplus = learners().max_by_key(|learner| {
            (learner.disqualification().is_some(), !learner.serving, in_zone(&learner.zone), learner.node)
        })?;
        // The replacement of a draining node may need minutes to receive the directory (INV-ACK).
        let is_needed = surplus.draining && surplus.serving && surplus.votes_elsewhere;
        (!is_needed).then_some(MembershipStep::RemoveLearner(surplus.node))
    }

    fn member_nodes(&self) -> impl Iterator<Item = &VoterCandidate> {
        self.candidates.iter().filter(|candidate| self.members.contains(candidate.node))
    }

    fn replace_disqualified(&self) -> Option<MembershipStep> {
        let mut disqualified: Vec<_> = self
            .voters()
            .filter_map(|candidate| Some((candidate.disqualification()?, candidate.node)))
            .collect();
        disqualified.sort_unstable();
        disqualified.into_iter().find_map(|(disqualification, node)| {
            let add = self.best_learner(Some(node)).map(|candidate| candidate.node);
            let may_remove = add.is_some() || disqualification.is_final();
            (may_remove && self.keeps_quorum(add, Some(node)))
                .then_some(MembershipStep::ChangeVoters { add, remove: Some(node) })
        })
    }

    fn add_voter(&self) -> Option<MembershipStep> {
        if self.members.voters.len() >= VOTERS_TARGET {
            return None;
        }
        let add = self.best_learner(None)?.node;
        Some(MembershipStep::ChangeVoters { add: Some(add), remove: None })
    }

    /// Replaces one of several voters in a zone by a learner from a zone without voters.
    fn spread_over_zones(&self) -> Option<MembershipStep> {
        let counts = self.zone_counts(None);
        let add =
            self.best_learner(None).filter(|candidate| !counts.contains_key(candidate.zone.as_str()))?;
        let (zone, _) =
            counts.iter().filter(|(_, count)| **count > 1).max_by_key(|(zone, count)| (**count, **zone))?;
        let remove = self
            .voters()
            .filter(|candidate| candidate.zone == *zone && candidate.node != self.leader)
            .last()?
            .node;
        self.keeps_quorum(Some(add.node), Some(remove))
            .then_some(MembershipStep::ChangeVoters { add: Some(add.node), remove: Some(remove) })
    }

    /// Returns the learner that should vote next: the learner with the lowest id in the zone with the fewest voters.
    /// The voter `without` is not counted.
    fn best_learner(&self, without: Option<NodeId>) -> Option<&VoterCandidate> {
        let counts = self.zone_counts(without);
        let fit = self.candidates.iter().filter(|candidate| {
            self.members.learners.contains(&candidate.node)
                && candidate.is_fit()
                && (self.is_caught_up)(candidate.node)
        });
        fit.min_by_key(|candidate| {
            (counts.get(candidate.zone.as_str()).copied().unwrap_or(0), candidate.node)
        })
    }

    fn zone_counts(&self, without: Option<NodeId>) -> BTreeMap<&str, usize> {
        let mut counts = BTreeMap::new();
        for voter in self.voters().filter(|candidate| Some(candidate.node) != without) {
            *counts.entry(voter.zone.as_str()).or_default() += 1;
        }
        counts
    }

    /// Whether a majority of the voters is up after a change.
    fn keeps_quorum(&self, add: Option<NodeId>, remove: Option<NodeId>) -> bool {
        let after = || {
            let kept = self.members.voters.iter().copied().filter(|node| Some(*node) != remove);
            kept.chain(add)
        };
        let up = after().filter(|node| {
            self.candidate(*node).is_some_and(|candidate| candidate.serving && !candidate.removed)
        });
        up.count() > after().count() / 2
    }

    fn voters(&self) -> impl Iterator<Item = &VoterCandidate> {
        self.candidates.iter().filter(|candidate| self.members.voters.contains(&candidate.node))
    }

    fn candidate(&self, node: NodeId) -> Option<&VoterCandidate> {
        self.candidates.iter().find(|candidate| candidate.node == node)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn up(node: u64, zone: &str) -> VoterCandidate {
        let (address, zone) = (format!("h:{node}"), zone.to_owned());
        VoterCandidate { node: NodeId(node), address, zone, serving: true, ..Default::default() }
    }

    fn ids(ids: &[u64]) -> Vec<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    fn step(candidates: &[VoterCandidate], voters: &[u64], learners: &[u64]) -> Option<MembershipStep> {
        let members = Members { voters: ids(voters), learners: ids(learners), joint: false };
        MembershipView {
            leader: NodeId(1),
            candidates,
            members: &members,
            wanted_members: 5,
            is_caught_up: |_| true,
        }
        .next_step()
    }

    fn change(add: Option<u64>, remove: Option<u64>) -> Option<MembershipStep> {
        Some(MembershipStep::ChangeVoters { add: add.map(NodeId), remove: remove.map(NodeId) })
    }

    #[test]
    fn nodes_become_learners_then_voters_up_to_the_target() {
        let nodes: Vec<_> = (1..=5).map(|node| up(node, "")).collect();
        assert_eq!(step(&nodes, &[1], &[]), Some(MembershipStep::AddLearner(NodeId(2), "h:2".into())));
        assert_eq!(step(&nodes, &[1], &[2, 3, 4, 5]), change(Some(2), None));
        assert_eq!(step(&nodes, &[1, 2], &[3, 4, 5]), change(Some(3), None));
        assert_eq!(step(&nodes, &[1, 2, 3], &[4, 5]), None);
    }

    #[test]
    fn down_lagging_and_storage_only_nodes_do_not_become_voters() {
        let down = VoterCandidate { serving: false, ..up(2, "") };
        let storage = VoterCandidate { storage_only: true, ..up(3, "") };
        let nodes = [up(1, ""), down, storage, up(4, "")];
        assert_eq!(step(&nodes, &[1], &[2, 3, 4]), Some(MembershipStep::RemoveLearner(NodeId(3))));
        assert_eq!(step(&nodes, &[1], &[2, 4]), change(Some(4), None));
        let members = Members { voters: ids(&[1]), learners: ids(&[2, 4]), joint: false };
        let behind = MembershipView {
            leader: NodeId(1),
            candidates: &nodes,
            members: &members,
            wanted_members: 5,
            is_caught_up: |_| false,
        };
        assert_eq!(behind.next_step(), None);
    }

    #[test]
    fn further_nodes_become_members_only_to_replace_one() {
        let add = |node: u64| Some(MembershipStep::AddLearner(NodeId(node), format!("h:{node}")));
        let mut nodes: Vec<_> = (1..=8).map(|node| up(node, "")).collect();
        assert_eq!(step(&nodes, &[1, 2, 3], &[4, 5]), None);
        (nodes[3].serving, nodes[5].storage_only) = (false, true);
        assert_eq!(step(&nodes, &[1, 2, 3], &[4, 5]), None, "it may return");
        nodes[3].lost = true;
        assert_eq!(step(&nodes, &[1, 2, 3], &[4, 5]), add(7));
        assert_eq!(step(&nodes, &[1, 2, 3], &[4, 5, 7]), Some(MembershipStep::RemoveLearner(NodeId(4))));
        nodes[7].zone = "b".into();
        assert_eq!(step(&nodes, &[1, 2, 3], &[5, 7]), add(8), "the voters lack a zone");
        assert_eq!(step(&nodes, &[1, 2, 3], &[5, 7, 8]), change(Some(8), Some(3)));
        assert_eq!(step(&nodes, &[1, 2, 8], &[3, 5, 7]), Some(MembershipStep::RemoveLearner(NodeId(7))));
        assert_eq!(step(&nodes, &[1, 2, 8], &[3, 5]), None);
    }

    #[test]
    fn an_unfinished_change_is_finished_first() {
        let nodes = [up(1, ""), up(2, ""), up(3, "")];
        let members = Members { voters: ids(&[1, 2]), learners: ids(&[3]), joint: true };
        let view = MembershipView {
            leader: NodeId(1),
            candidates: &nodes,
            members: &members,
            wanted_members: 5,
            is_caught_up: |_| true,
        };
        assert_eq!(view.next_step(), Some(MembershipStep::FinishChange));
    }

    #[test]
    fn voters_are_spread_over_zones() {
        let mut nodes = [up(1, "a"), up(2, "a"), up(3, "b"), up(4, "c")];
        assert_eq!(step(&nodes, &[1], &[2, 3, 4]), change(Some(3), None));
        assert_eq!(step(&nodes, &[1, 3], &[2, 4]), change(Some(4), None));
        assert_eq!(step(&nodes, &[1, 3, 4], &[2]), None);
        assert_eq!(step(&nodes, &[1, 2, 3], &[4]), change(Some(4), Some(2)));
        nodes[3].draining = true;
        assert_eq!(step(&nodes, &[1, 2, 3], &[4]), None, "a draining node replaces no voter");
    }

    #[test]
    fn a_lost_voter_is_replaced_if_there_is_a_candidate() {
        let mut nodes = [up(1, "a"), up(2, "b"), up(3, "c"), up(4, "a"), up(5, "c")];
        nodes[2].serving = false;
        assert_eq!(step(&nodes, &[1, 2, 3], &[4, 5]), None, "it may return");
        nodes[2].lost = true;
        assert_eq!(step(&nodes, &[1, 2, 3], &[4, 5]), change(Some(5), Some(3)), "a node of the same zone");
        assert_eq!(step(&nodes[..3], &[1, 2, 3], &[]), None, "two of three are better than two of two");
    }

    #[test]
    fn a_removed_node_leaves_voters_and_learners() {
        let mut nodes = [up(1, ""), up(2, ""), up(3, ""), up(4, "")];
        nodes[2] = VoterCandidate { removed: true, serving: false, ..up(3, "") };
        assert_eq!(step(&nodes, &[1, 2, 3], &[4]), change(Some(4), Some(3)));
        assert_eq!(step(&nodes, &[1, 2, 4], &[3]), Some(MembershipStep::RemoveLearner(NodeId(3))));
        assert_eq!(
            step(&nodes[..3], &[1, 2, 3], &[]),
            change(None, Some(3)),
            "removed without a replacement"
        );
        assert_eq!(step(&nodes, &[1, 2, 4], &[]), None, "it is not added again");
    }

    #[test]
    fn no_step_removes_the_quorum() {
        let mut nodes = [up(1, ""), up(2, ""), up(3, "")];
        nodes[1] = VoterCandidate { removed: true, serving: false, ..up(2, "") };
        nodes[2] = VoterCandidate { serving: false, lost: true, ..up(3, "") };
        assert_eq!(step(&nodes, &[1, 2, 3], &[]), None, "node 1 alone is no quorum of 1 and 3");
        assert_eq!(step(&nodes[..2], &[1, 2], &[]), change(None, Some(2)));
    }

    #[test]
    fn a_disqualified_leader_transfers_leadership_first() {
        let mut nodes = [up(1, ""), up(2, ""), up(3, ""), up(4, "")];
        nodes[0].draining = true;
        assert_eq!(step(&nodes, &[1, 2, 3], &[4]), Some(MembershipStep::TransferLeadership(NodeId(2))));
        nodes[1].serving = false;
        assert_eq!(step(&nodes, &[1, 2, 3], &[4]), Some(MembershipStep::TransferLeadership(NodeId(3))));
        // There is no other voter to transfer leadership to, so another node gets a vote first.
        assert_eq!(step(&nodes, &[1], &[2, 3, 4]), change(Some(3), Some(1)));
    }

    #[test]
    fn a_draining_voter_is_replaced() {
        let mut nodes = [up(1, ""), up(2, ""), up(3, ""), up(4, "")];
        nodes[1].draining = true;
        assert_eq!(step(&nodes, &[1, 2, 3], &[4]), change(Some(4), Some(2)));
        assert_eq!(step(&nodes[..3], &[1, 2, 3], &[]), None);
    }

    #[test]
    fn a_draining_node_stays_a_directory_node_until_it_has_handed_over_its_votes() {
        let mut nodes: Vec<_> = (1..=6).map(|node| up(node, "")).collect();
        (nodes[3].draining, nodes[3].votes_elsewhere) = (true, true);
        assert_eq!(step(&nodes, &[1, 2, 3], &[4, 5, 6]), None);
        nodes[3].votes_elsewhere = false;
        assert_eq!(step(&nodes, &[1, 2, 3], &[4, 5, 6]), Some(MembershipStep::RemoveLearner(NodeId(4))));
    }
}
