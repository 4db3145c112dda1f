//! Member and voter selection: a pure function that returns the next step towards a group's intended membership.
//!
//! Every new member is a learner first. A group has up to `VOTERS_TARGET` voters, spread over zones. A node that is stopping,
//! down or unusable is replaced as a voter by a learner that is ready, and stays a learner in case it returns. A node that is
//! draining, or down for long, remains a member only until another node can replace it. No step is taken after which a
//! majority of the voters would not be up. Equal inputs give equal steps.

use std::collections::BTreeMap;

use hearth_proto::{NodeId, planted_bug};

use crate::config::VOTERS_TARGET;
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
    /// Whether the node must not be a member: by its own setting, or because the control leader has not chosen it.
    pub(super) storage_only: bool,
    /// Whether the node is stopping, or has been down for some seconds.
    pub(super) absent: bool,
    /// Whether the node is up, but other nodes cannot use it (INV-GRAY).
    pub(super) unusable: bool,
    /// Whether the node has just exchanged a probe with the leader. An unusable node that has not may have crashed, and
    /// then keeps its vote until it is absent.
    pub(super) is_running: bool,
    /// Number of nodes with which the node's latest probe has failed.
    pub(super) doubtful_link_count: usize,
    /// Whether the node has been down for so long that another node should be a member in its place.
    pub(super) lost: bool,
    /// Whether the node votes in a directory group. Set only for the control group, whose members those groups follow.
    pub(super) votes_elsewhere: bool,
}

impl VoterCandidate {
    /// Whether the node can take a vote: it is up and stays up, is not draining, and may be a member of the group.
    fn is_fit(&self) -> bool {
        self.serving && !self.absent && !self.unusable && !self.draining && !self.is_excluded()
    }

    /// Whether the node must not be a member of the group, not even a learner.
    fn is_excluded(&self) -> bool {
        self.removed || self.storage_only
    }

    /// Why another node should vote instead of this one; `None` if this node may continue.
    fn disqualification(&self) -> Option<Disqualification> {
        if self.removed {
            planted_bug!(RemovedVoterKept => return None);
            Some(Disqualification::Removed)
        } else if self.storage_only {
            Some(Disqualification::StorageOnly)
        } else if self.lost {
            Some(Disqualification::Lost)
        } else if self.absent {
            planted_bug!(AbsentVoterKept => return None);
            Some(Disqualification::Absent)
        } else if self.unusable && self.is_running {
            Some(Disqualification::Unusable)
        } else if self.draining {
            Some(Disqualification::Draining)
        } else {
            None
        }
    }

    /// Whether the node should remain a member. An absent node does, because it has the state and usually returns.
    fn remains_member(&self) -> bool {
        !self.is_excluded() && !self.lost && !self.draining
    }
}

/// Why a node should not vote, the most important reason first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Disqualification {
    Removed,
    StorageOnly,
    Lost,
    Absent,
    Unusable,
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
    /// Finishes a voter change that an earlier leader started.
    FinishChange,
    /// Transfers leadership to another voter.
    TransferLeadership(NodeId),
    /// Adds the node at this address as a learner.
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
    /// The nodes that should lead instead because of the leader's links, the best one first.
    pub(super) better_leaders: &'a [NodeId],
    /// Whether a member's log is close to the leader's.
    pub(super) is_caught_up: F,
}

impl<F: Fn(NodeId) -> bool> MembershipView<'_, F> {
    /// Returns the one change of members that the leader should make next; `None` if no change is needed or possible now.
    pub(super) fn next_step(&self) -> Option<MembershipStep> {
        if self.members.joint {
            return Some(MembershipStep::FinishChange);
        }
        // The rules in the order of their priority. The first one that has a step decides.
        self.transfer_leadership()
            .or_else(|| self.remove_excluded_learner())
            .or_else(|| self.add_missing_learner())
            .or_else(|| self.replace_disqualified())
            .or_else(|| self.add_voter())
            .or_else(|| self.spread_over_zones())
            .or_else(|| self.remove_surplus_learner())
    }

    /// If the leader has failed links or should lose its vote, returns the step that hands leadership to a voter that is up
    /// and has caught up. A transfer before the removal keeps the interruption short.
    fn transfer_leadership(&self) -> Option<MembershipStep> {
        let ready_voters: Vec<&VoterCandidate> =
            self.voters().filter(|voter| voter.node != self.leader && self.is_ready_to_vote(voter)).collect();
        let is_ready = |node: &&NodeId| ready_voters.iter().any(|voter| voter.node == **node);
        if let Some(successor) = self.better_leaders.iter().find(is_ready) {
            return Some(MembershipStep::TransferLeadership(*successor));
        }

        self.candidate(self.leader)?.disqualification()?;
        let successor = ready_voters.iter().min_by_key(|voter| voter.doubtful_link_count)?;
        Some(MembershipStep::TransferLeadership(successor.node))
    }

    /// Returns the step that removes a learner which must not be a member, because it was removed from the cluster or is
    /// storage-only.
    fn remove_excluded_learner(&self) -> Option<MembershipStep> {
        let excluded = self.learners().find(|learner| learner.is_excluded())?;
        Some(MembershipStep::RemoveLearner(excluded.node))
    }

    /// Returns the step that adds a node as a learner, if the group needs one: it has too few members, a member has to be
    /// replaced, no learner could take the next vote, or the voters are in too few zones and the node is in a new one.
    fn add_missing_learner(&self) -> Option<MembershipStep> {
        let member_count = self.members.all().count();
        let remaining_members: Vec<&VoterCandidate> =
            self.member_nodes().filter(|member| member.remains_member()).collect();
        let lacks_member = member_count < self.wanted_members;
        let lacks_replacement = remaining_members.len() < self.wanted_members || self.lacks_spare_member();
        let voters_lack_zone = self.voters_by_zone(None).len() < VOTERS_TARGET;
        // For another zone, the group exceeds its size by one member at most.
        let may_add_zone = voters_lack_zone && member_count == self.wanted_members;

        let mut useful_nodes = Vec::new();
        for candidate in self.candidates {
            if candidate.is_excluded()
                || candidate.address.is_empty()
                || self.members.contains(candidate.node)
            {
                continue;
            }
            let adds_zone = may_add_zone && count_in_zone(&remaining_members, &candidate.zone) == 0;
            let improves_group = candidate.is_fit() && (lacks_replacement || adds_zone);
            if lacks_member || improves_group {
                useful_nodes.push(candidate);
            }
        }

        // Fit nodes come first, then those in the zone with the fewest members, then the lowest id.
        let best = useful_nodes.into_iter().min_by_key(|candidate| {
            (!candidate.is_fit(), count_in_zone(&remaining_members, &candidate.zone), candidate.node)
        })?;
        Some(MembershipStep::AddLearner(best.node, best.address.clone()))
    }

    /// Whether several members are absent, and none is left to take the next vote. A single absent member, as in a rolling
    /// restart, causes no copy of the directory.
    fn lacks_spare_member(&self) -> bool {
        planted_bug!(SpareLearnerMissing => return false);
        let present_count = self.member_nodes().filter(|member| member.disqualification().is_none()).count();
        present_count < (self.wanted_members - 1).min(VOTERS_TARGET + 1)
    }

    /// Returns the step that removes the least useful learner of a group with too many members. There is no step while a
    /// learner that could vote is still catching up.
    fn remove_surplus_learner(&self) -> Option<MembershipStep> {
        let is_catching_up =
            self.learners().any(|learner| learner.is_fit() && !(self.is_caught_up)(learner.node));
        if is_catching_up || self.members.all().count() <= self.wanted_members {
            return None;
        }

        // Learners that have to be replaced leave first, then those that are absent or down, then those without any vote,
        // then those in the zone with the most members.
        let members: Vec<&VoterCandidate> = self.member_nodes().collect();
        let surplus = self.learners().max_by_key(|learner| {
            let members_in_zone = count_in_zone(&members, &learner.zone);
            (
                !learner.remains_member(),
                !learner.is_fit(),
                !learner.votes_elsewhere,
                members_in_zone,
                learner.node,
            )
        })?;

        // A directory group takes the vote of a former member even without a replacement. A disqualified node therefore
        // stays until that vote has moved, although its replacement may need minutes to receive the directory (INV-ACK).
        if surplus.votes_elsewhere && surplus.disqualification().is_some() {
            return None;
        }
        Some(MembershipStep::RemoveLearner(surplus.node))
    }

    /// Returns the step that takes the vote from a node that should not have one, and gives it to a learner that is
    /// ready. Voters are considered in the order of [`Disqualification`]. Only a removed or storage-only voter loses its
    /// vote without a replacement, and no voter does if the group would lose its quorum.
    fn replace_disqualified(&self) -> Option<MembershipStep> {
        let mut disqualified_voters = Vec::new();
        for voter in self.voters() {
            if let Some(disqualification) = voter.disqualification() {
                disqualified_voters.push((disqualification, voter.node));
            }
        }
        disqualified_voters.sort_unstable();

        for (disqualification, voter) in disqualified_voters {
            let remove = Some(voter);
            let add = self.best_learner(remove).map(|learner| learner.node);
            let may_remove = add.is_some() || disqualification.is_final();
            if may_remove && self.keeps_quorum(add, remove) {
                return Some(MembershipStep::ChangeVoters { add, remove });
            }
        }
        None
    }

    /// Returns the step that promotes a learner, if the group has too few voters and a learner is ready.
    fn add_voter(&self) -> Option<MembershipStep> {
        if self.members.voters.len() >= VOTERS_TARGET {
            return None;
        }
        let learner = self.best_learner(None)?;
        Some(MembershipStep::ChangeVoters { add: Some(learner.node), remove: None })
    }

    /// Returns the step that moves a vote from the zone with the most voters to a learner in a zone without voters, so
    /// that the failure of one zone costs fewer votes. There is no step if no zone has several voters. The leader keeps
    /// its vote.
    fn spread_over_zones(&self) -> Option<MembershipStep> {
        let voters_by_zone = self.voters_by_zone(None);
        let learner = self.best_learner(None)?;
        if voters_by_zone.contains_key(learner.zone.as_str()) {
            return None;
        }

        let (fullest_zone, voter_count) =
            voters_by_zone.into_iter().max_by_key(|&(zone, count)| (count, zone))?;
        if voter_count <= 1 {
            return None;
        }
        let voter =
            self.voters().filter(|voter| voter.zone == fullest_zone && voter.node != self.leader).last()?;

        let add = Some(learner.node);
        let remove = Some(voter.node);
        if !self.keeps_quorum(add, remove) {
            return None;
        }
        Some(MembershipStep::ChangeVoters { add, remove })
    }

    /// Returns the learner that should vote next. Among the learners that are ready to vote, it is the one in the zone
    /// with the fewest voters, and then the one with the lowest id. The voter `leaving` does not count for its zone.
    fn best_learner(&self, leaving: Option<NodeId>) -> Option<&VoterCandidate> {
        let voters_by_zone = self.voters_by_zone(leaving);
        let ready_learners = self.learners().filter(|learner| self.is_ready_to_vote(learner));
        ready_learners.min_by_key(|learner| {
            let voters_in_zone = voters_by_zone.get(learner.zone.as_str()).copied().unwrap_or(0);
            (voters_in_zone, learner.node)
        })
    }

    /// The number of voters in each zone that has any. The voter `leaving` is not counted.
    fn voters_by_zone(&self, leaving: Option<NodeId>) -> BTreeMap<&str, usize> {
        let mut counts = BTreeMap::new();
        for voter in self.voters().filter(|voter| Some(voter.node) != leaving) {
            *counts.entry(voter.zone.as_str()).or_default() += 1;
        }
        counts
    }

    /// Whether a majority of the voters would be up after the node `add` gets a vote and the node `remove` loses its
    /// vote.
    fn keeps_quorum(&self, add: Option<NodeId>, remove: Option<NodeId>) -> bool {
        let kept_voters = self.members.voters.iter().copied().filter(|voter| Some(*voter) != remove);
        let new_voters: Vec<NodeId> = kept_voters.chain(add).collect();
        let known_voters = new_voters.iter().filter_map(|voter| self.candidate(*voter));
        let up_count = known_voters.filter(|voter| voter.serving && !voter.removed).count();
        up_count > new_voters.len() / 2
    }

    /// Whether a member may vote, is up, and has a log close to the leader's.
    fn is_ready_to_vote(&self, member: &VoterCandidate) -> bool {
        member.is_fit() && (self.is_caught_up)(member.node)
    }

    fn member_nodes(&self) -> impl Iterator<Item = &VoterCandidate> {
        self.candidates.iter().filter(|candidate| self.members.contains(candidate.node))
    }

    fn voters(&self) -> impl Iterator<Item = &VoterCandidate> {
        self.candidates.iter().filter(|candidate| self.members.voters.contains(&candidate.node))
    }

    fn learners(&self) -> impl Iterator<Item = &VoterCandidate> {
        self.candidates.iter().filter(|candidate| self.members.learners.contains(&candidate.node))
    }

    fn candidate(&self, node: NodeId) -> Option<&VoterCandidate> {
        self.candidates.iter().find(|candidate| candidate.node == node)
    }
}

fn count_in_zone(nodes: &[&VoterCandidate], zone: &str) -> usize {
    nodes.iter().filter(|node| node.zone == zone).count()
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
            better_leaders: &[],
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
            better_leaders: &[],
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
            better_leaders: &[],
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
    fn an_absent_voter_passes_its_vote_only_to_a_learner_that_is_ready() {
        let mut nodes: Vec<_> = (1..=7).map(|node| up(node, "")).collect();
        nodes[1].absent = true;
        assert_eq!(step(&nodes, &[1, 2, 3], &[4, 5]), change(Some(4), Some(2)));
        assert_eq!(step(&nodes, &[1, 3, 4], &[2, 5]), None, "it stays a learner");
        assert_eq!(step(&nodes[..3], &[1, 2, 3], &[]), None, "the number of voters does not fall");
        nodes[3].absent = true;
        assert_eq!(step(&nodes[..4], &[1, 2, 3], &[4]), None, "the learner is stopping too");
        (nodes[1].absent, nodes[3].absent) = (false, false);
        assert_eq!(step(&nodes, &[1, 3, 4], &[2, 5]), None, "the vote does not move back");
    }

    #[test]
    fn a_group_keeps_a_learner_for_the_next_vote() {
        let mut nodes: Vec<_> = (1..=7).map(|node| up(node, "")).collect();
        (nodes[1].absent, nodes[2].absent) = (true, true);
        assert_eq!(
            step(&nodes, &[1, 4, 5], &[2, 3]),
            Some(MembershipStep::AddLearner(NodeId(6), "h:6".into()))
        );
        (nodes[1].votes_elsewhere, nodes[2].votes_elsewhere) = (true, true);
        assert_eq!(step(&nodes, &[1, 4, 5], &[2, 3, 6]), None, "a directory group would lose a voter");
        nodes[1].votes_elsewhere = false;
        assert_eq!(step(&nodes, &[1, 4, 5], &[2, 3, 6]), Some(MembershipStep::RemoveLearner(NodeId(2))));
        assert_eq!(step(&nodes, &[1, 4, 5], &[3, 6]), None);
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
    fn an_unusable_node_gets_no_role_and_loses_its_vote() {
        let mut nodes: Vec<_> = (1..=5).map(|node| up(node, "")).collect();
        (nodes[1].unusable, nodes[3].unusable) = (true, true);
        assert_eq!(step(&nodes, &[1, 2, 3], &[4, 5]), None, "a node that has crashed may return");
        nodes[1].is_running = true;
        assert_eq!(step(&nodes, &[1, 2, 3], &[4, 5]), change(Some(5), Some(2)));
        assert_eq!(step(&nodes[..4], &[1, 2, 3], &[4]), None);
        nodes[0].absent = true;
        let to_third = Some(MembershipStep::TransferLeadership(NodeId(3)));
        assert_eq!(step(&nodes, &[1, 2, 3], &[4, 5]), to_third);
        (nodes[1].unusable, nodes[1].doubtful_link_count) = (false, 1);
        assert_eq!(step(&nodes, &[1, 2, 3], &[4, 5]), to_third, "one failed probe decides among equals");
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
