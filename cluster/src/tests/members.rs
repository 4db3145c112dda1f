//! Membership: which nodes vote, which leave, and which can never return.

use std::time::Instant;

use hearth_proto::v1::raft_client::RaftClient;
use hearth_proto::{ClusterEpoch, DirectoryGroups, GroupId, NodeId, Tier, v1};
use v1::RefusalReason;

use super::harness::{
    CLUSTER, LIMIT, Member, block, declare_down, electing, eventually, join, leader_of, record_of, sees,
    start_cluster, start_split_cluster, steady, try_join,
};
use crate::cluster::Cluster;
use crate::config::Tuning;
use crate::error::{JoinError, MemberError, OperateError, ProposeError};
use crate::raft::forgeries::Forger;

fn groups_of(members: &[Member]) -> Vec<GroupId> {
    members[0].cluster().0.node.control.group_ids()
}

fn voters(member: &Member, group: GroupId) -> Vec<u64> {
    member.committed_members(group).voters.iter().map(|node| node.0).collect()
}

/// Waits until `member` knows exactly these voters of every group, and no unfinished change.
fn await_voters(member: &Member, expected: &[u64]) {
    eventually("the directory groups", || member.cluster().0.node.groups.directory().is_some());
    for group in member.cluster().0.node.groups.all() {
        eventually(&format!("voters {expected:?} of group {}", group.id()), || {
            let members = member.committed_members(group.id());
            !members.joint && members.voters.iter().map(|node| node.0).eq(expected.iter().copied())
        });
    }
}

fn is_member(member: &Member, node: u64) -> bool {
    let groups = member.cluster().0.node.groups.all();
    groups.iter().any(|group| member.committed_members(group.id()).contains(NodeId(node)))
}

fn drain(member: &Member, node: u64, undo: bool) -> Result<bool, OperateError> {
    member.block_on(async |cluster: &Cluster| {
        let deadline = Instant::now() + LIMIT;
        if undo {
            cluster.undrain_node(NodeId(node), deadline).await
        } else {
            cluster.drain_node(NodeId(node), deadline).await
        }
    })
}

fn remove(member: &Member, node: u64, force: bool) -> Result<bool, OperateError> {
    member.block_on(async |cluster: &Cluster| {
        cluster.remove_node(NodeId(node), force, Instant::now() + LIMIT).await
    })
}

fn reason(error: &OperateError) -> RefusalReason {
    let OperateError::Propose(ProposeError::Refused { reason, .. }) = error else { panic!("{error}") };
    *reason
}

fn state_of(member: &Member, node: u64) -> v1::NodeState {
    record_of(member, NodeId(node)).state()
}

#[test]
fn a_removed_node_leaves_all_groups_and_cannot_rejoin() {
    let mut members = start_split_cluster(steady(), DirectoryGroups::new(2).unwrap());
    members[2].source.add(block(1), Tier::Nvme);
    eventually("its block", || sees(&members[0], 1, &[(3, Tier::Nvme)]));
    let refused = remove(&members[1], 3, false).unwrap_err();
    assert_eq!(reason(&refused), RefusalReason::NotDrained, "{refused}");
    assert!(drain(&members[1], 3, false).unwrap() && !drain(&members[0], 3, false).unwrap());
    eventually("draining", || state_of(&members[0], 3) == v1::NodeState::Draining);
    assert!(sees(&members[0], 1, &[(3, Tier::Nvme)]), "a drained node still serves its blocks");
    assert!(remove(&members[1], 3, false).unwrap());
    assert!(!remove(&members[1], 3, false).unwrap(), "INV-IDEMPOTENT");
    assert_eq!(members[2].member_result(), Err(MemberError::Removed { node: NodeId(3) }));
    assert_eq!(members[2].cluster().incarnation(), None);
    for member in &members[..2] {
        await_voters(member, &[1, 2]);
        eventually("it is not a member", || !is_member(member, 3));
        eventually("its replicas have disappeared", || sees(member, 1, &[]));
    }
    // The restarted process gets the same answer, and disturbs no other node.
    let terms = |member: &Member| -> Vec<u64> { member.cluster().groups().iter().map(|g| g.term).collect() };
    let before = terms(&members[0]);
    members[2].kill();
    members[2].tuning = electing();
    members[2].start(2, true);
    assert_eq!(members[2].member_result(), Err(MemberError::Removed { node: NodeId(3) }));
    assert_eq!(terms(&members[0]), before, "a removed node began an election");
    // Messages from the removed node are refused, while the same message from a member is accepted.
    let send_pre_vote = |from: u64| {
        let address = format!("http://{}", members[0].addresses.control);
        let epoch = ClusterEpoch(CLUSTER.0);
        let group = members[0].group(GroupId::DIRECTORY);
        let request = Forger { epoch, group, target: NodeId(1), sender: NodeId(from) }.candidacy();
        members[1]
            .block_on(async |_| RaftClient::connect(address).await.unwrap().request_pre_vote(request).await)
    };
    let refused = send_pre_vote(3).unwrap_err();
    assert!(refused.message().contains("node 3 was removed"), "{refused}");
    send_pre_vote(2).unwrap();
    let refused = try_join(&members[0], 3, |_| ()).map(|_| ()).unwrap_err();
    assert!(
        matches!(&refused, JoinError::Refused { detail, .. } if detail.contains("empty data directory")),
        "{refused}"
    );
    // With an empty folder it is a new node.
    let replacement = join(&members[0], 33, |_| ());
    assert_eq!(replacement.id, NodeId(4));
    await_voters(&replacement, &[1, 2, 4]);
}

#[test]
fn the_last_node_cannot_be_removed() {
    let mut members = start_cluster(steady());
    assert!(remove(&members[0], 3, true).unwrap());
    await_voters(&members[0], &[1, 2]);
    assert_eq!(members[2].member_result(), Err(MemberError::Removed { node: NodeId(3) }));
    assert!(remove(&members[0], 1, true).unwrap(), "node 2 can continue alone");
    await_voters(&members[1], &[2]);
    assert_eq!(members[0].member_result(), Err(MemberError::Removed { node: NodeId(1) }));
    let refused = remove(&members[1], 2, true).unwrap_err();
    assert_eq!(reason(&refused), RefusalReason::LastVoter, "{refused}");
    members[1].source.add(block(1), Tier::Host);
    eventually("it serves alone", || sees(&members[1], 1, &[(2, Tier::Host)]));
}

#[test]
fn a_removal_that_loses_the_quorum_is_refused() {
    let mut members = start_cluster(steady());
    members[2].kill();
    declare_down(&members[0], NodeId(3));
    let refused = remove(&members[0], 2, true).unwrap_err();
    assert_eq!(reason(&refused), RefusalReason::LastVoter);
    assert!(refused.to_string().contains("of its other voters, 3 are down"), "{refused}");
    assert!(remove(&members[0], 3, true).unwrap(), "a node that is down can be removed");
    await_voters(&members[1], &[1, 2]);
}

#[test]
fn a_node_that_is_down_for_long_is_removed() {
    let mut members = start_cluster(Tuning { remove_down_after_ms: 0, ..electing() });
    members[2].kill();
    declare_down(&members[0], NodeId(3));
    for member in &members[..2] {
        eventually("the removal", || {
            let nodes = member.cluster().nodes();
            nodes.iter().any(|node| (node.node_id, node.state()) == (3, v1::NodeState::Removed))
        });
        await_voters(member, &[1, 2]);
    }
}

#[test]
fn a_lost_voter_is_replaced_in_every_group() {
    let tuning = Tuning { replace_down_after_ms: 0, ..electing() };
    let mut members = start_split_cluster(tuning, DirectoryGroups::new(2).unwrap());
    let fourth = join(&members[0], 4, |_| ());
    eventually("the fourth is a learner everywhere", || {
        groups_of(&members).iter().all(|group| fourth.committed_members(*group).learners == [NodeId(4)])
    });
    members[1].kill();
    declare_down(&fourth, NodeId(2));
    for member in [&members[0], &members[2], &fourth] {
        await_voters(member, &[1, 3, 4]);
    }
    // The quorum is now one of the new voters.
    members[0].kill();
    fourth.source.add(block(1), Tier::Host);
    eventually("the group continues without two of the first nodes", || {
        sees(&members[2], 1, &[(4, Tier::Host)])
    });
    declare_down(&fourth, NodeId(1));
    members[1].start(2, true);
    members[1].source.add(block(2), Tier::Host);
    eventually("the lost node is back, as a learner or instead of another lost voter", || {
        sees(&fourth, 2, &[(2, Tier::Host)])
    });
    await_voters(&fourth, &[2, 3, 4]);
}

#[test]
fn the_next_leader_finishes_a_change_of_voters() {
    let mut members = start_cluster(Tuning { election_ms: 1_000..1_500, ..steady() });
    let fourth = join(&members[0], 4, |_| ());
    let group = GroupId::DIRECTORY;
    for member in members.iter().chain([&fourth]) {
        eventually("the fourth is a learner", || member.committed_members(group).learners == [NodeId(4)]);
    }
    let at = leader_of(&members, group);
    let (left, gone) = (members[at].id, members[(at + 1) % 3].id);
    // The leader's duties are paused, so it does not finish the change itself.
    members[at].pause();
    members[at].block_on(async |_| members[at].group(group).begin_change(NodeId(4), gone).await);
    assert!(members[at].committed_members(group).joint);
    members[at].kill();
    let expected: Vec<u64> = [1, 2, 3, 4].into_iter().filter(|id| *id != gone.0).collect();
    for member in members.iter().filter(|member| member.id != left).chain([&fourth]) {
        eventually("the change is finished", || {
            !member.committed_members(group).joint && voters(member, group) == expected
        });
    }
}

#[test]
fn a_drained_leader_transfers_leadership() {
    let members = start_cluster(steady());
    let fourth = join(&members[0], 4, |_| ());
    await_voters(&fourth, &[1, 2, 3]);
    let leader = members[leader_of(&members, GroupId::CONTROL)].id;
    // If the leader resigns before it answers, the repeated command changes nothing.
    drain(&fourth, leader.0, false).unwrap();
    eventually("draining", || state_of(&fourth, leader.0) == v1::NodeState::Draining);
    let rest: Vec<u64> = [1, 2, 3, 4].into_iter().filter(|id| *id != leader.0).collect();
    await_voters(&fourth, &rest);
    for group in groups_of(&members) {
        let leads = || fourth.group(group).leader();
        eventually("another one leads", || leads().is_some_and(|leads| leads != leader));
    }
    assert!(drain(&fourth, leader.0, true).unwrap());
    eventually("up again", || state_of(&fourth, leader.0) == v1::NodeState::Up);
    await_voters(&fourth, &rest);
}

#[test]
fn a_node_stays_drained_after_a_restart() {
    let mut members = start_cluster(steady());
    assert!(drain(&members[0], 3, false).unwrap());
    members[2].kill();
    declare_down(&members[0], NodeId(3));
    members[2].start(2, true);
    eventually("back", || state_of(&members[0], 3) == v1::NodeState::Draining);
}

#[test]
fn storage_only_nodes_never_vote_and_voters_are_spread_over_zones() {
    let mut members = start_cluster(steady());
    let storage = join(&members[0], 4, |member| member.storage_only = true);
    eventually("the storage node is registered", || storage.cluster().incarnation().is_some());
    assert!(remove(&members[0], 3, true).unwrap());
    assert_eq!(members[2].member_result(), Err(MemberError::Removed { node: NodeId(3) }));
    // Two voters and a storage node: the next node votes, the storage node does not.
    await_voters(&members[0], &[1, 2]);
    let fifth = join(&members[0], 5, |member| member.zone = "far".into());
    await_voters(&members[0], &[1, 2, 5]);
    eventually("its zone", || record_of(&fifth, fifth.id).zone == "far");
    // One of the two voters in the same zone is replaced by a node from a third zone.
    let sixth = join(&members[0], 6, |member| member.zone = "farther".into());
    eventually("three zones", || {
        let voters = voters(&sixth, GroupId::DIRECTORY);
        voters.contains(&5) && voters.contains(&6) && voters.len() == 3 && !voters.contains(&4)
    });
}

#[test]
fn a_removed_node_learns_of_its_removal_from_any_member() {
    let mut members = start_cluster(electing());
    let fourth = join(&members[0], 4, |_| ());
    await_voters(&fourth, &[1, 2, 3]);
    members[2].kill();
    remove(&members[0], 3, true).unwrap();
    await_voters(&fourth, &[1, 2, 4]);
    eventually("it is not a member", || !is_member(&fourth, 3));
    // The node's last known leader does not lead any more.
    members[0].kill();
    let leads = || fourth.group(GroupId::CONTROL).leader();
    eventually("another one leads", || leads().is_some_and(|leads| leads != NodeId(1)));
    members[2].start(2, true);
    assert_eq!(members[2].member_result(), Err(MemberError::Removed { node: NodeId(3) }));
}
