//! A directory that is shared by several groups, changes of its nodes, and storage nodes.

use std::sync::Arc;
use std::time::{Duration, Instant};

use hearth_proto::{
    BlockId, BlockKey, DirectoryGroups, GroupId, NamespaceId, NodeId, RemoteDurability, Tier, v1,
};

use super::harness::{
    LIMIT, Member, block, declare_down, electing, eventually, join, key, leader_of, sees, start_alone,
    start_split_cluster, steady,
};
use crate::config::RESYNCS_MAX;
use crate::raft::Group;
use crate::{ClaimState, Cluster};

const BLOCKS: u8 = 120;

fn groups() -> DirectoryGroups {
    DirectoryGroups::new(3).unwrap()
}

/// A cluster whose members store the blocks in turn.
fn start_filled_cluster() -> Vec<Member> {
    let members = start_split_cluster(electing(), groups());
    for number in 0..BLOCKS {
        members[usize::from(number % 3)].source.add(block(number), Tier::Nvme);
    }
    for member in &members {
        eventually("every block", || sees_all(member, &[1, 2, 3]));
    }
    members
}

/// Whether every block is found on its node if that node is in `up`, and on no other node.
fn sees_all(member: &Member, up: &[u64]) -> bool {
    let keys: Vec<BlockKey> = (0..BLOCKS).map(key).collect();
    let result = member.cluster().lookup(NamespaceId::DEFAULT, &keys);
    (0..BLOCKS).zip(result.replicas.iter()).all(|(number, found)| {
        let node = u64::from(number % 3) + 1;
        let expected = up.contains(&node).then_some(NodeId(node));
        found.iter().map(|replica| replica.node).eq(expected)
    })
}

fn runs_groups(member: &Member) -> bool {
    !member.cluster().0.node.groups.all().is_empty()
}

fn directory_groups_of(member: &Member) -> Vec<Arc<Group>> {
    member.cluster().0.node.groups.directory().map(|set| set.groups.clone()).unwrap_or_default()
}

fn has_no_copy(member: &Member) -> bool {
    directory_groups_of(member).iter().all(|group| group.last_log_index() == 0 && group.memory_bytes() == 0)
}

#[test]
fn several_directory_groups_act_as_one_directory() {
    let mut members = start_filled_cluster();
    let statuses = members[0].cluster().groups();
    let block_counts: Vec<u64> = statuses.iter().map(|group| group.blocks).collect();
    assert_eq!((block_counts.len(), block_counts.iter().sum::<u64>()), (4, u64::from(BLOCKS)));
    assert!(block_counts[1..].iter().all(|blocks| *blocks > u64::from(BLOCKS) / 6), "{block_counts:?}");
    let lookup = || members[2].cluster().lookup(NamespaceId::DEFAULT, &[0, 1, 2, 3, 4].map(key));
    let queried: Vec<GroupId> = lookup().applied.iter().map(|(group, _)| *group).collect();
    assert!(queried.len() > 1 && queried.is_sorted(), "{queried:?}");
    eventually("a new answer", || lookup().staleness.is_some_and(|age| age < Duration::from_secs(1)));
    // The replicas of a stopped node disappear from every group, and return to every group.
    members[2].kill();
    declare_down(&members[0], NodeId(3));
    eventually("the end of its replicas", || sees_all(&members[0], &[1, 2]));
    members[2].start(2, true);
    for member in &members {
        eventually("every block again", || sees_all(member, &[1, 2, 3]));
    }
    // All members restart from their disks.
    for member in &mut members {
        member.crash();
    }
    for member in &mut members {
        member.start(3, true);
    }
    for member in &members {
        eventually("every block after all were down", || sees_all(member, &[1, 2, 3]));
    }
}

#[test]
fn a_group_without_a_majority_does_not_block_others() {
    let mut members = start_filled_cluster();
    let broken = GroupId(2);
    for member in &mut members[..2] {
        // As if its disk had failed for this group only. The member's work is paused, because it would stop the other
        // groups.
        member.pause();
        member.block_on(async |cluster| cluster.0.node.groups.find(broken).unwrap().shutdown().await);
    }
    let added = BLOCKS..BLOCKS + 60;
    for number in added.clone() {
        members[2].source.add(block(number), Tier::Host);
    }
    let (blocked, others): (Vec<u8>, Vec<u8>) =
        added.partition(|number| groups().group_of(&key(*number)) == broken);
    assert!(blocked.len() > 5 && others.len() > 5);
    for number in others {
        eventually("a block of another group", || sees(&members[2], number, &[(3, Tier::Host)]));
    }
    assert!(blocked.iter().all(|number| sees(&members[2], *number, &[])), "INV-ACK: no majority accepted it");
}

fn resize(member: &Member, nodes: u32) {
    member.block_on(async |cluster| cluster.resize_directory(nodes, Instant::now() + LIMIT).await).unwrap();
}

/// The nodes with a replica of a block, according to the directory node that `member` asks.
fn replica_nodes(member: &Member, number: u8) -> Vec<u64> {
    let (keys, deadline) = ([key(number)], Instant::now() + LIMIT);
    let found =
        member.block_on(async |cluster| cluster.lookup_or_miss(NamespaceId::DEFAULT, &keys, deadline).await);
    found.replicas[0].iter().map(|replica| replica.node.0).collect()
}

fn claim(member: &Member, claimant: &'static str) -> ClaimState {
    let deadline = Instant::now() + LIMIT;
    let claim = async |cluster: &Cluster| {
        cluster.claim(NamespaceId::DEFAULT, key(255), claimant.into(), 600_000, deadline).await
    };
    member.block_on(claim).unwrap().state
}

#[test]
fn blocks_and_claims_of_a_storage_node_survive_restarts_of_directory_nodes() {
    let mut members = start_filled_cluster();
    let storage = join(&members[0], 4, |member| member.storage_only = true);
    storage.source.add(block(200), Tier::Nvme);
    eventually("the block of the storage node", || {
        storage.cluster().is_ready() && replica_nodes(&storage, 200) == [4]
    });
    let ClaimState::Granted(grant) = claim(&storage, "first") else { panic!("the block is free") };
    let leader = leader_of(&members, GroupId::CONTROL);
    members[leader].crash();
    members[leader].start(2, true);
    eventually("every block", || sees_all(&members[0], &[1, 2, 3]) && replica_nodes(&storage, 200) == [4]);
    assert!(
        matches!(claim(&members[1], "second"), ClaimState::Held { claimant, .. } if claimant == "first"),
        "INV-LINEAR"
    );
    assert!(matches!(claim(&storage, "first"), ClaimState::Granted(again) if again.token == grant.token));
    storage.source.add(block(202), Tier::Host);
    eventually("a block that is stored after the crash", || replica_nodes(&storage, 202) == [4]);
    for member in &mut members {
        member.crash();
    }
    for member in &mut members {
        member.start(3, true);
    }
    eventually("every block after a restart", || sees_all(&members[2], &[1, 2, 3]));
}

#[test]
fn the_first_node_keeps_the_number_of_groups_whatever_its_setting() {
    let mut member = start_alone(steady(), groups());
    for number in 0..BLOCKS {
        member.source.add(block(number), Tier::Nvme);
    }
    eventually("a ready node", || member.cluster().is_ready());
    member.crash();
    member.directory_groups = DirectoryGroups::ONE;
    member.start(2, true);
    eventually("every block", || (0..BLOCKS).all(|number| sees(&member, number, &[(1, Tier::Nvme)])));
    assert_eq!(member.cluster().groups().len(), 1 + groups().count() as usize);
}

#[test]
fn a_storage_node_keeps_no_directory_and_restarts_without_seeds() {
    let members = start_filled_cluster();
    let mut storage = join(&members[0], 4, |member| member.storage_only = true);
    eventually("a block of another node", || {
        storage.cluster().is_ready() && replica_nodes(&storage, 1) == [2]
    });
    assert!(!runs_groups(&storage));
    eventually("an answer for eviction", || {
        storage.cluster().remote_durability(&block(1)) == RemoteDurability::Durable
    });
    storage.kill();
    storage.seeds.clear();
    storage.start(2, true);
    eventually("a block after the restart", || {
        storage.cluster().is_ready() && replica_nodes(&storage, 2) == [3]
    });
    assert!(!runs_groups(&storage));
    drop(members);
    let reason = || storage.cluster().not_ready_reason().unwrap_or_default();
    eventually("the reason", || reason().contains("reaches no directory node"));
    assert_eq!(replica_nodes(&storage, 2), [0; 0], "INV-HARMLESS");
}

#[test]
fn directory_nodes_become_storage_nodes_and_return() {
    let mut members = start_filled_cluster();
    members.push(join(&members[0], 4, |_| ()));
    eventually("a fourth directory node", || members[3].cluster().holds_directory());
    members[3].block_on(async |cluster| cluster.write_snapshots().await).unwrap();
    resize(&members[0], 3);
    eventually("the end of the fourth copy", || has_no_copy(&members[3]));
    members[3].source.add(block(201), Tier::Host);
    for member in &members {
        eventually("a new block", || replica_nodes(member, 201) == [4]);
    }
    members[3].crash();
    members[3].start(2, true);
    assert!(has_no_copy(&members[3]));
    eventually("a ready storage node", || members[3].cluster().is_ready());
    eventually("the end of the groups", || !runs_groups(&members[3]));
    members[3].source.add(block(202), Tier::Host);
    eventually("a report without groups", || replica_nodes(&members[3], 202) == [4]);
    assert!(members[3].cluster().is_ready());
    // As after the message of a candidate that still takes this node for a voter.
    members[3].block_on(async |cluster| cluster.0.roles.start_groups().await).unwrap();
    for group in groups().ids() {
        assert!(!members[3].group(group).may_vote(), "INV-MEMBER");
    }
    resize(&members[3], 4);
    eventually("four directory nodes", || members.iter().all(|member| member.cluster().holds_directory()));
    eventually("the whole directory", || {
        sees_all(&members[3], &[1, 2, 3]) && sees(&members[3], 201, &[(4, Tier::Host)])
    });
    eventually("the right to vote", || directory_groups_of(&members[3]).iter().all(|group| group.may_vote()));
}

#[test]
fn a_leader_that_becomes_a_storage_node_stays_registered() {
    let mut members = start_filled_cluster();
    let leader = leader_of(&members, GroupId::DIRECTORY);
    members.push(join(&members[0], 4, |_| ()));
    eventually("a fourth directory node", || members[3].cluster().holds_directory());
    // A node can hold the directory before it has registered. Only registered nodes count for a resize.
    let is_up = |node: v1::Node| node.state() == v1::NodeState::Up;
    eventually("four registered nodes", || {
        members.iter().all(|member| members[3].cluster().node(member.id).is_some_and(is_up))
    });
    let former = &members[leader];
    former.block_on(async |cluster| cluster.drain_node(former.id, Instant::now() + LIMIT).await).unwrap();
    resize(&members[3], 3);
    eventually("the end of the groups", || !runs_groups(former));
    let registration = former.cluster().0.registration.subscribe();
    // Some of these blocks belong to the group to which the node has reported as its leader.
    for number in 200..220 {
        former.source.add(block(number), Tier::Host);
    }
    eventually("the new blocks", || {
        (200..220).all(|number| replica_nodes(&members[3], number) == [former.id.0])
    });
    assert!(!registration.has_changed().unwrap());
}

/// A block that differs from every block of [`block`], if `number` is positive and small.
fn numbered_block(number: u32) -> BlockId {
    let key = BlockKey(std::array::from_fn(|at| number.to_le_bytes()[at % 4]));
    BlockId { key, ..block(0) }
}

/// Starts a member whose directory is full. It lists the evictable block 1 and the pinned block 2.
fn start_with_full_directory() -> Member {
    let mut member = start_alone(steady(), DirectoryGroups::ONE);
    member.source.add_evictable(block(1));
    member.source.add(block(2), Tier::Nvme);
    eventually("the first blocks", || sees(&member, 2, &[(1, Tier::Nvme)]));
    member.kill();
    member.directory_memory_bytes = 1;
    member.start(2, true);
    eventually("a full directory", || {
        member.cluster().is_ready()
            && member.cluster().groups()[1].is_full
            && sees(&member, 2, &[(1, Tier::Nvme)])
    });
    // A change is reported after the inventory was compared, so later blocks count as new.
    member.source.add(block(9), Tier::Nvme);
    eventually("a block within the share", || sees(&member, 9, &[(1, Tier::Nvme)]));
    member.source.remove(block(9), Tier::Nvme);
    eventually("its removal", || sees(&member, 9, &[]));
    member
}

#[test]
fn new_blocks_replace_the_lowest_ranked_ones_in_a_full_directory() {
    let member = start_with_full_directory();
    for number in 1..=6_000 {
        member.source.add_evictable(numbered_block(number));
    }
    member.source.add(block(3), Tier::Nvme);
    eventually("the newest block", || sees(&member, 3, &[(1, Tier::Nvme)]));
    eventually("the eviction of the oldest block", || sees(&member, 1, &[]));
    // The share is 4,096 blocks more than the first two, and blocks 2 and 3 are pinned.
    eventually("the eviction of exactly the surplus", || member.source.evictable_count() == 4_096);
    assert!(sees(&member, 2, &[(1, Tier::Nvme)]));
}

#[test]
fn a_full_directory_keeps_pinned_blocks_and_lists_further_ones_later() {
    let mut member = start_with_full_directory();
    // These exceed the share and the largest surplus. Some of them share the digest of a listed block.
    for number in 1..=40_000 {
        member.source.add(numbered_block(number), Tier::Nvme);
    }
    eventually("the eviction of the only evictable block", || sees(&member, 1, &[]));
    // The first of these blocks may take the place of the evicted one.
    member.source.add(block(4), Tier::Nvme);
    member.source.add(block(3), Tier::Nvme);
    // The node offers its unlisted blocks again after 5 s.
    std::thread::sleep(Duration::from_secs(8));
    assert!(sees(&member, 3, &[]) && sees(&member, 2, &[(1, Tier::Nvme)]));
    member.kill();
    member.directory_memory_bytes = u64::MAX;
    member.start(3, true);
    eventually("all blocks", || [2, 3].iter().all(|number| sees(&member, *number, &[(1, Tier::Nvme)])));
}

#[test]
fn a_leader_admits_few_inventories_at_a_time() {
    let member = start_alone(steady(), DirectoryGroups::ONE);
    eventually("a leader", || member.cluster().is_ready());
    member.block_on(async |cluster| {
        let group = cluster.0.node.groups.find(GroupId::DIRECTORY).unwrap();
        let request = || cluster.0.node.proposer.request_resync_permit(group.id());
        let mut permits = futures::future::join_all((0..RESYNCS_MAX).map(|_| request())).await;
        assert!(permits.iter().all(Option::is_some));
        let mut waiting = Box::pin(request());
        assert!(tokio::time::timeout(Duration::from_millis(200), &mut waiting).await.is_err());
        permits.pop();
        let admitted = waiting.await;
        assert!(admitted.is_some());
        assert_eq!(group.resync_permits.available_permits(), 0, "no lease has expired meanwhile");
    });
}

#[test]
fn a_storage_node_learns_of_replaced_directory_nodes_from_another_storage_node() {
    let first = start_alone(electing(), DirectoryGroups::ONE);
    let [mut successor, seed, mut absent] =
        [2, 3, 4].map(|uuid| join(&first, uuid, |member| member.storage_only = true));
    // The absent node saves a state in which the successor is a storage node.
    eventually("all nodes", || [&successor, &seed, &absent].iter().all(|member| member.cluster().is_ready()));
    absent.kill();
    successor.kill();
    successor.storage_only = false;
    successor.start(2, true);
    let has_voters = |voters: &[u64]| successor.cluster().groups().iter().all(|group| group.voters == voters);
    eventually("a second voter", || successor.cluster().holds_directory() && has_voters(&[1, 2]));
    successor
        .block_on(async |cluster| cluster.remove_node(first.id, true, Instant::now() + LIMIT).await)
        .unwrap();
    eventually("the end of the first node", || {
        successor.cluster().groups().iter().all(|group| group.voters == [2] && group.learners.is_empty())
    });
    drop(first);
    absent.seeds = vec![seed.addresses.control.clone()];
    absent.start(2, true);
    eventually("INV-RECOVER", || absent.cluster().is_ready());
}
