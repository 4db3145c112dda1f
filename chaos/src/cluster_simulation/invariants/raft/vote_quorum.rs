//! Durable votes: after an election, a majority of the voters has that vote or a later one on disk, despite crashes.
//! Otherwise a node could vote twice, and there could be two leaders.
//!
//! *Source*: Raft paper, fig. 2, persistent state "updated on stable storage before responding to RPCs", and
//! fig. 3, Election Safety. openraft orders votes by term and node, so there may be two leaders in a term, but only one
//! whose vote a majority still has.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use hearth_cluster::sim::LeaderView;
use hearth_proto::{GroupId, NodeId};

use crate::invariants::{GROUPS, NodeView};
use crate::world::World;

/// Every observed leadership with its voters.
#[derive(Default)]
pub(in crate::invariants) struct VoteQuorum {
    leaderships: BTreeMap<(GroupId, LeaderView), Vec<NodeId>>,
}

/// Which writes of a disk count when its vote is read.
#[derive(Clone, Copy)]
enum CountedWrites {
    Synced,
    All,
}

impl VoteQuorum {
    /// Checks that a majority of each group's voters has the vote for its latest leader, or a later vote, on disk.
    pub(in crate::invariants) fn check(&mut self, world: &World, nodes: &[NodeView]) -> Result<(), String> {
        let groups_with_new_leader = self.record_leaderships(world, nodes);
        for group in GROUPS {
            // The votes for a new leader must be synced already.
            let writes = if groups_with_new_leader.contains(&group) {
                CountedWrites::Synced
            } else {
                CountedWrites::All
            };
            self.check_group(world, group, writes)?;
        }
        Ok(())
    }

    /// Returns the number of leaderships that were observed in all groups.
    pub(in crate::invariants) fn leaderships(&self) -> u64 {
        self.leaderships.len() as u64
    }

    /// Records the leaderships that were not observed before, with their voters, and adds them to the trace. Returns the
    /// groups that have such a new leader.
    fn record_leaderships(&mut self, world: &World, nodes: &[NodeView]) -> Vec<GroupId> {
        let mut groups = Vec::new();
        for node in nodes {
            for view in &node.groups {
                let Some(leadership) = view.leads else { continue };
                let Entry::Vacant(vacant) = self.leaderships.entry((view.group, leadership)) else {
                    continue;
                };
                vacant.insert(view.voters.clone());
                groups.push(view.group);

                let (term, _) = leadership;
                let name = &node.machine.name;
                world.record_event(&format!("group {}: {name} is the leader in term {term}", view.group));
            }
        }
        groups
    }

    /// Checks that a majority of the voters still has the vote for the latest leadership of a group.
    fn check_group(&self, world: &World, group: GroupId, writes: CountedWrites) -> Result<(), String> {
        // Votes never decrease, so the latest leadership is the strictest case.
        let mut leaderships = self.leaderships.range((group, (0, 0))..=(group, (u64::MAX, u64::MAX)));
        let Some((&(_, leadership), voters)) = leaderships.next_back() else { return Ok(()) };

        let votes =
            voters.iter().filter(|voter| keeps_vote(world, **voter, group, leadership, writes)).count();
        if votes <= voters.len() / 2 {
            return Err(format!(
                "votes are durable: group {group}: only {votes} of the voters {voters:?} still have the vote for {leadership:?}"
            ));
        }
        Ok(())
    }
}

/// Whether a voter has the vote for `leadership` or a later one on its disk, or can never vote again.
fn keeps_vote(
    world: &World,
    voter: NodeId,
    group: GroupId,
    leadership: LeaderView,
    writes: CountedWrites,
) -> bool {
    let machine =
        world.machines.iter().find(|machine| machine.node_id() == Some(voter) && machine.may_vote());
    let Some(machine) = machine else {
        // A node that has lost its data directory never votes again, so it cannot help another leader.
        return true;
    };
    let vote = match writes {
        // A copy of a disk has only what is synced.
        CountedWrites::Synced => machine.disk.copy().vote_of(group),
        CountedWrites::All => machine.disk.vote_of(group),
    };
    vote.is_some_and(|vote| vote >= leadership)
}
