//! Durable votes: after an election, a majority of the voters has that vote or a later one on disk, despite crashes.
//! Otherwise a node could vote twice, and there could be two leaders.
//!
//! *Source*: Raft paper, fig. 2, persistent state "updated on stable storage before responding to RPCs", and
//! fig. 3, Election Safety. openraft orders votes by term and node, so there may be two leaders in a term, but only one
//! whose vote a majority still has.

use std::collections::BTreeMap;

use hearth_cluster::sim::LeaderView;
use hearth_proto::{GroupId, NodeId};

use crate::invariants::{GROUPS, NodeView};
use crate::world::World;

/// Every observed leadership with its voters.
#[derive(Default)]
pub(in crate::invariants) struct VoteQuorum {
    leaderships: BTreeMap<(GroupId, LeaderView), Vec<NodeId>>,
}

impl VoteQuorum {
    pub(in crate::invariants) fn check(&mut self, world: &World, nodes: &[NodeView]) -> Result<(), String> {
        let mut new_leaders = Vec::new();
        for node in nodes {
            for view in &node.groups {
                let Some(leadership) = view.leads else { continue };
                self.leaderships.entry((view.group, leadership)).or_insert_with(|| {
                    world.record_event(&format!(
                        "group {}: {} is the leader in term {}",
                        view.group, node.machine.name, leadership.0
                    ));
                    new_leaders.push(view.group);
                    view.voters.clone()
                });
            }
        }
        for group in GROUPS {
            // Votes never decrease, so the latest leadership is the strictest case.
            let of_group = self.leaderships.range((group, (0, 0))..=(group, (u64::MAX, u64::MAX)));
            let Some(((_, leadership), voters)) = of_group.last() else { continue };
            let votes = |node: &NodeId| {
                // A node that has lost its folder never votes again, so it cannot help another leader.
                let machine = world
                    .machines
                    .iter()
                    .find(|machine| machine.node_id() == Some(*node) && machine.may_vote());
                machine.is_none_or(|machine| {
                    // The votes for a new leader must be synced already, and a copy has only what is synced.
                    let disk =
                        if new_leaders.contains(&group) { machine.disk.copy() } else { machine.disk.clone() };
                    disk.vote_of(group).is_some_and(|vote| vote >= *leadership)
                })
            };
            let lasting = voters.iter().filter(|node| votes(node)).count();
            if lasting <= voters.len() / 2 {
                return Err(format!(
                    "votes are durable: group {group}: only {lasting} of the voters {voters:?} still have the vote for {leadership:?}"
                ));
            }
        }
        Ok(())
    }

    pub(in crate::invariants) fn leaderships(&self) -> u64 {
        self.leaderships.len() as u64
    }
}
