//! A directory that is shared by several groups.

use std::time::Duration;

use hearth_proto::{BlockKey, DirectoryGroups, GroupId, NamespaceId, NodeId, Tier, v1};

use super::harness::{
    Member, block, declare_down, electing, eventually, key, sees, start_split_cluster, steady,
};
use crate::error::StartError;
use crate::state::command;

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
    members.iter_mut().for_each(Member::crash);
    members.iter_mut().for_each(|member| member.start(3, true));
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
        member.block_on(async |cluster| cluster.0.group(broken).unwrap().shutdown().await);
    }
    let added = BLOCKS..BLOCKS + 60;
    added.clone().for_each(|number| members[2].source.add(block(number), Tier::Host));
    let (blocked, others): (Vec<u8>, Vec<u8>) =
        added.partition(|number| groups().group_of(&key(*number)) == broken);
    assert!(blocked.len() > 5 && others.len() > 5);
    for number in others {
        eventually("a block of another group", || sees(&members[2], number, &[(3, Tier::Host)]));
    }
    assert!(blocked.iter().all(|number| sees(&members[2], *number, &[])), "INV-ACK: no majority accepted it");
}

#[test]
fn the_number_of_directory_groups_cannot_change() {
    let mut members = start_split_cluster(steady(), groups());
    members[1].kill();
    let change = DirectoryGroups::new(4).unwrap();
    let refused = members[1].try_start(|config| config.directory_groups = change).unwrap_err();
    assert!(matches!(refused, StartError::OtherDirectoryGroups { found: 3, expected: 4 }), "{refused}");
    members[1].try_start(|_| ()).unwrap();
}

#[test]
fn nodes_with_another_number_of_groups_are_refused() {
    let members = start_split_cluster(steady(), groups());
    let address = format!("http://{}", members[0].addresses.control);
    let request = v1::JoinClusterRequest {
        node_uuid: vec![9; 16].into(),
        control_address: "127.0.0.1:1".into(),
        command_version: command::VERSION,
        expected_directory_groups: 4,
        ..Default::default()
    };
    let response = members[0].block_on(async |_| {
        let mut client = v1::cluster_client::ClusterClient::connect(address).await.unwrap();
        client.join_cluster(request).await.unwrap().into_inner()
    });
    let Some(v1::join_cluster_response::Result::Refused(refused)) = response.result else {
        panic!("{response:?}")
    };
    assert!(refused.detail.contains("3 directory groups, not 4"), "{}", refused.detail);
    assert_eq!(members[0].cluster().nodes().len(), 3, "the node was not admitted");
}
