//! Rolling upgrades from command version 1 to version 2 (INV-WIRE).

use std::time::Instant;

use hearth_proto::v1::cluster_client::ClusterClient;
use hearth_proto::{GroupId, NodeId, Tier, v1};
use v1::RefusalReason;
use v1::command::Body;

use super::harness::{
    LIMIT, Member, block, electing, eventually, join, leader_of, sees, start_cluster, steady, try_join,
};
use crate::config::Tuning;
use crate::error::{MemberError, OperateError, ProposeError};
use crate::state::command;

/// A build that knows only version 1. Builds with other tunings know version 2.
fn old_build() -> Tuning {
    Tuning { command_version: 1, ..electing() }
}

/// A command of this version that changes the policy.
fn command_of_version(version: u32) -> v1::Command {
    let policy = Some(v1::ClusterPolicy { replicas: 2, ..Default::default() });
    v1::Command { version, ..command::new(Body::PutPolicy(v1::PutPolicy { policy })) }
}

fn propose(member: &Member, version: u32) -> Result<(), ProposeError> {
    let (command, deadline) = (command_of_version(version), Instant::now() + LIMIT);
    member
        .block_on(async |cluster| cluster.0.node.proposer.propose(GroupId::CONTROL, command, deadline).await)
        .map(drop)
}

fn finalize(member: &Member, version: u32) -> Result<(u32, bool), OperateError> {
    let response =
        member.block_on(async |cluster| cluster.finalize_version(version, Instant::now() + LIMIT).await)?;
    Ok((response.version, response.changed))
}

fn finalized_version(member: &Member) -> u32 {
    member.cluster().policy().finalized_version
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: Result<T, impl Into<OperateError>>, text: &str) {
    let error = result.map_err(Into::into).unwrap_err();
    let OperateError::Propose(ProposeError::Refused { reason: RefusalReason::Version, detail }) = &error
    else {
        panic!("{error}")
    };
    assert!(detail.contains(text), "{detail}");
}

/// Restarts a member with a build that knows version 2, and waits until it has registered.
fn upgrade(member: &mut Member) {
    member.kill();
    member.tuning = electing();
    member.start(2, true);
    eventually("the registration", || member.cluster().incarnation().is_some());
}

#[test]
fn a_version_is_finalized_after_all_nodes_are_upgraded() {
    let mut members = start_cluster(old_build());
    assert_eq!(finalized_version(&members[0]), 1);
    for position in 0..3 {
        let outdated = (position + 1..=3).map(|node| format!("node {node} n{node} (knows 1)"));
        let outdated = outdated.collect::<Vec<_>>().join(", ");
        assert_refused(finalize(&members[0], 2), &format!("not every node knows version 2: {outdated};"));
        assert_refused(
            propose(&members[0], 2),
            "needs version 2 and the cluster is at 1: upgrade these nodes",
        );
        upgrade(&mut members[position]);
        // Old and new builds work together.
        members[position].source.add(block(position as u8), Tier::Nvme);
        for member in &members {
            eventually("the report", || sees(member, position as u8, &[(position as u64 + 1, Tier::Nvme)]));
        }
    }
    assert_refused(propose(&members[0], 2), "run `hearth upgrade finalize` first");
    members[2].kill();
    assert_eq!(finalize(&members[0], 0).unwrap().0, 2);
    // A member with an outdated log must not refuse a command that is allowed by now.
    members[2].start(3, false);
    let answer = members[2].block_on(async |cluster| {
        let epoch = cluster.0.node.peers.epoch_bytes();
        let request = v1::ProposeCommandRequest {
            epoch,
            group_id: GroupId::CONTROL.0,
            command: Some(command_of_version(2)),
        };
        cluster.0.peer_proposals.propose(request).await.unwrap()
    });
    assert!(matches!(answer.result, Some(v1::propose_command_response::Result::NotLeader(_))), "{answer:?}");
    members[2].resume();
    assert_eq!(finalize(&members[1], 2).unwrap(), (2, false), "INV-IDEMPOTENT");
    assert_refused(finalize(&members[0], 3), "not every node knows version 3: node 1 n1 (knows 2)");
    propose(&members[1], 2).unwrap();
    for member in &members {
        eventually("the command of version 2", || member.cluster().policy().policy.unwrap().replicas == 2);
    }

    // The old build can neither return with its identity nor join as a new node.
    members[2].kill();
    members[2].tuning = old_build();
    members[2].start(4, true);
    let stopped = members[2].member_result().unwrap_err();
    assert!(
        matches!(&stopped, MemberError::Refused { detail, .. } if detail.contains("start a newer build")),
        "{stopped}"
    );
    let request =
        v1::JoinClusterRequest { node_uuid: vec![7; 16].into(), command_version: 1, ..Default::default() };
    let address = format!("http://{}", members[0].addresses.control);
    let answer = members[1].block_on(async |_| {
        ClusterClient::connect(address).await.unwrap().join_cluster(request).await.unwrap().into_inner()
    });
    let Some(v1::join_cluster_response::Result::Refused(refused)) = answer.result else {
        panic!("{answer:?}")
    };
    assert!(refused.detail.contains("cluster is at version 2 and this node knows 1"), "{}", refused.detail);
    assert_eq!(try_join(&members[0], 8, |_| ()).unwrap().id, NodeId(4), "the new build is admitted");
}

#[test]
fn a_new_cluster_starts_at_the_version_of_its_founders() {
    let mut members = start_cluster(steady());
    members.push(join(&members[0], 4, |observer| observer.storage_only = true));
    for member in &members {
        eventually("the version", || finalized_version(member) == 2);
        propose(member, 2).expect("the command needs no `hearth upgrade finalize`");
    }
    assert_eq!(finalize(&members[0], 0).unwrap(), (2, false));
}

#[test]
fn the_salt_secret_needs_version_2_and_is_the_same_on_all_nodes() {
    let secret_of =
        |member: &Member| member.block_on(async |cluster| cluster.salt_secret(Instant::now() + LIMIT).await);
    let mut members = start_cluster(old_build());
    for member in &mut members {
        upgrade(member);
    }
    assert!(members[0].cluster().admits_first_release());
    assert_refused(secret_of(&members[0]), "run `hearth upgrade finalize`");

    finalize(&members[0], 2).unwrap();
    assert!(!members[0].cluster().admits_first_release());
    let secret = secret_of(&members[0]).unwrap();

    // A proposal of a node that has not applied the first secret yet changes nothing.
    let late = Body::CreateSaltSecret(v1::CreateSaltSecret { secret: vec![7; 16].into() });
    let deadline = Instant::now() + LIMIT;
    assert!(
        !members[1].block_on(async |cluster| cluster.0.node.proposer.operate(late, deadline).await).unwrap()
    );
    for member in &members {
        assert_eq!(secret_of(member).unwrap(), secret);
    }
}

#[test]
fn a_leader_refuses_commands_of_unknown_versions() {
    let members = start_cluster(steady());
    let leader = leader_of(&members, GroupId::CONTROL);
    assert_refused(propose(&members[(leader + 1) % 3], 3), "needs version 3 and the cluster is at 2");
    assert!(members.iter().all(|member| member.cluster().failure().is_none()));
}
