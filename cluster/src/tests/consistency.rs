//! Reads with a required freshness: never older than required, in time, and an error if that is impossible.

use std::time::{Duration, Instant};

use hearth_proto::v1::command::Body;
use hearth_proto::{GroupId, LogIndex, NamespaceId, NodeId, Tier, v1};

use super::harness::{
    LIMIT, Member, block, electing, eventually, key, leader_of, sees, start_cluster, steady, within_deadline,
};
use crate::error::{ProposeError, ReadError};
use crate::node::Freshness;
use crate::node::replicas::LookupResult;
use crate::state::command;

fn read(
    member: &Member,
    number: u8,
    freshness: &Freshness,
    limit: Duration,
) -> Result<LookupResult, ReadError> {
    member.block_on(async |cluster| {
        let keys = [key(number)];
        let lookup = cluster.lookup_fresh(NamespaceId::DEFAULT, &keys, freshness, Instant::now() + limit);
        within_deadline(limit, lookup).await
    })
}

fn is_found_on(result: &LookupResult, node: NodeId) -> bool {
    result.replicas[0].first().is_some_and(|replica| replica.node == node)
}

#[test]
fn linearizable_reads_on_followers_are_current() {
    let members = start_cluster(steady());
    let leading = &members[leader_of(&members, GroupId::DIRECTORY)];
    let followers: Vec<&Member> = members.iter().filter(|member| member.id != leading.id).collect();
    // A follower learns that an entry is committed only after the leader has applied it.
    for number in 0..25 {
        leading.source.add(block(number), Tier::Host);
        eventually("the leader has it", || sees(leading, number, &[(leading.id.0, Tier::Host)]));
        for member in &followers {
            let found = read(member, number, &Freshness::Linearizable, LIMIT).unwrap();
            assert!(
                is_found_on(&found, leading.id),
                "INV-LINEAR: block {number} is not found on {}",
                member.id
            );
        }
    }
}

#[test]
fn a_restarted_follower_catches_up_before_linearizable_reads() {
    let mut members = start_cluster(steady());
    let at = leader_of(&members, GroupId::DIRECTORY);
    let (leader, stopped) = (members[at].id, (at + 1) % 3);
    members[stopped].kill();
    for number in 0..50 {
        members[at].source.add(block(number), Tier::Nvme);
        eventually("a report", || sees(&members[at], number, &[(leader.0, Tier::Nvme)]));
    }
    members[stopped].start(2, true);
    let found = read(&members[stopped], 49, &Freshness::Linearizable, LIMIT).unwrap();
    assert!(is_found_on(&found, leader), "INV-LINEAR");
    assert!(members[stopped].block_on(async |cluster| cluster.refresh_control(Instant::now() + LIMIT).await));
    assert_eq!(members[stopped].cluster().nodes().len(), 3);
}

#[test]
fn a_read_at_an_index_waits_until_its_deadline() {
    let members = start_cluster(steady());
    members[0].source.add(block(1), Tier::Host);
    eventually("the first report", || sees(&members[0], 1, &[(1, Tier::Host)]));
    let reached = members[0].cluster().lookup(NamespaceId::DEFAULT, &[key(1)]).applied;
    for member in &members {
        let found = read(member, 1, &Freshness::AtLeast(reached.clone()), LIMIT).unwrap();
        assert!(is_found_on(&found, NodeId(1)), "every node finds the block at that index");
    }
    let ahead = LogIndex(reached[0].1.0 + 1_000);
    let freshness_ahead = Freshness::AtLeast(vec![(GroupId::DIRECTORY, ahead)]);
    let refused = read(&members[1], 1, &freshness_ahead, Duration::from_millis(200)).unwrap_err();
    assert!(
        matches!(refused, ReadError::Behind { group: GroupId::DIRECTORY, wanted, applied }
            if wanted == ahead && applied >= reached[0].1),
        "{refused}"
    );
    let nowhere = Freshness::AtLeast(vec![(GroupId(9), LogIndex(1))]);
    let refused = read(&members[1], 1, &nowhere, LIMIT).unwrap_err();
    assert_eq!(refused, ReadError::UnknownGroup { group: GroupId(9) });
}

#[test]
fn without_a_quorum_only_stale_reads_succeed() {
    let mut members = start_cluster(electing());
    members[0].source.add(block(1), Tier::Nvme);
    for member in &members {
        eventually("the report", || sees(member, 1, &[(1, Tier::Nvme)]));
    }
    let at = leader_of(&members, GroupId::DIRECTORY);
    members[(at + 1) % 3].kill();
    members[(at + 2) % 3].kill();
    let left = &members[at];
    // Once while the leader still believes that it leads, and again after it has noticed the loss.
    let limit = Duration::from_millis(700);
    let refused = read(left, 1, &Freshness::Linearizable, limit).unwrap_err();
    assert!(matches!(refused, ReadError::NotConfirmed { .. }), "{refused}");
    eventually("it names both unreachable voters", || {
        let refused = read(left, 1, &Freshness::Linearizable, limit).unwrap_err();
        matches!(&refused, ReadError::NotConfirmed { unreachable, .. } if unreachable.0.len() == 2)
    });
    let any = read(left, 1, &Freshness::Any, Duration::ZERO).unwrap();
    assert!(is_found_on(&any, NodeId(1)), "INV-HARMLESS: known blocks are still found");
    let command = command::new(Body::PurgeReplicas(v1::PurgeReplicas {
        node_id: 9,
        incarnation: 1,
        forget_node: false,
    }));
    let proposed = left.block_on(async |cluster| {
        let proposal =
            cluster.0.node.proposer.propose(GroupId::DIRECTORY, command.clone(), Instant::now() + limit);
        within_deadline(limit, proposal).await
    });
    let Err(ProposeError::NoLeader { unreachable, .. } | ProposeError::Unknown { unreachable, .. }) =
        &proposed
    else {
        panic!("{proposed:?}")
    };
    assert_eq!(unreachable.0.len(), 2, "the error names the missing voters");
}
