//! Tests with real members over loopback. Each member has a runtime of its own, so that stopping it looks to the others
//! like the end of its process.

mod consistency;
mod damage;
mod directory_groups;
mod harness;
mod hostile;
mod members;
mod stopping;
mod tenancy;
mod versions;

use std::time::{Duration, Instant};

use futures::FutureExt;
use hearth_proto::{ClusterId, DirectoryGroups, GroupId, Incarnation, NamespaceId, NodeId, Tier, v1};

use crate::config::Tuning;
use crate::error::{JoinError, MemberError, StartError};
use crate::membership::discovery::{JoinRequest, request_join};
use crate::raft::AddressSource;
pub(crate) use harness::copy_dir;
use harness::{
    CLUSTER, LIMIT, Member, block, declare_down, electing, eventually, key, leader_of, sees, start_alone,
    start_cluster, steady, within_deadline,
};

fn voters(member: &Member, group: GroupId) -> usize {
    member.committed_members(group).voters.len()
}

#[test]
fn joined_nodes_become_voters_and_share_the_directory() {
    let members = start_cluster(steady());
    for member in &members {
        for group in [GroupId::CONTROL, GroupId::DIRECTORY] {
            eventually("three voters", || voters(member, group) == 3);
        }
        eventually("ready", || member.cluster().is_ready());
    }
    members[1].source.add(block(1), Tier::Host);
    members[1].source.add(block(1), Tier::Nvme);
    members[2].source.add(block(1), Tier::Nvme);
    let expected = [(2, Tier::Host), (2, Tier::Nvme), (3, Tier::Nvme)];
    for member in &members {
        eventually("the replicas of block 1", || sees(member, 1, &expected));
        let lookup = || member.cluster().lookup(NamespaceId::DEFAULT, &[key(2), key(1), key(3)]);
        let answer = lookup();
        assert_eq!(answer.replicas.iter().map(|found| found.len()).collect::<Vec<_>>(), [0, 3, 0]);
        assert!(answer.applied[0].1.0 > 0, "{answer:?}");
        eventually("a new answer", || lookup().staleness.is_some_and(|age| age < Duration::from_secs(1)));
        let other_tenant = member.cluster().lookup(NamespaceId(7), &[key(1)]);
        assert!(other_tenant.replicas[0].is_empty(), "INV-TENANT");
    }
    members[1].source.remove(block(1), Tier::Host);
    eventually("the retraction", || sees(&members[0], 1, &expected[1..]));
    let nodes = members[2].cluster().nodes();
    let listed: Vec<_> = nodes.iter().map(|node| (node.node_id, node.state(), node.voter)).collect();
    assert_eq!(listed, [1, 2, 3].map(|id| (id, v1::NodeState::Up, true)));
    let groups = members[2].cluster().groups();
    assert_eq!(
        groups.iter().map(|group| (group.group_id, group.blocks)).collect::<Vec<_>>(),
        [(0, 0), (1, 1)]
    );
}

#[test]
fn joining_is_idempotent_and_has_distinct_errors() {
    let mut members = start_cluster(steady());
    let addresses = members[1].addresses.clone();
    let request = |uuid: u8, expected_cluster| JoinRequest {
        node_uuid: [uuid; 16],
        name: "again".into(),
        zone: String::new(),
        addresses: addresses.clone(),
        expected_cluster,
        storage_only: false,
    };
    let join = |seed: &str, request: JoinRequest, limit: Duration| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(within_deadline(limit, request_join(seed, request, None, Instant::now() + limit)))
    };
    let seeds: Vec<String> = members.iter().map(|member| member.addresses.control.clone()).collect();
    for seed in &seeds {
        let grant = join(seed, request(9, Some(CLUSTER)), LIMIT).unwrap();
        assert_eq!((grant.cluster_id, grant.node_id), (CLUSTER, NodeId(4)));
    }
    let error = join(&seeds[0], request(2, Some(CLUSTER)), LIMIT).unwrap_err();
    assert!(matches!(error, JoinError::OldFolder { .. }), "node 2 has registered: {error}");
    let other = ClusterId([0xee; 16]);
    let error = join(&seeds[2], request(2, Some(other)), LIMIT).unwrap_err();
    assert!(matches!(error, JoinError::OtherCluster { found: CLUSTER, expected, .. } if expected == other));
    assert!(
        error.to_string().contains(&CLUSTER.to_string()) && error.to_string().contains(&other.to_string())
    );
    let (unused_address, limit) = ("127.0.0.1:1", Duration::from_millis(300));
    let error = join(unused_address, request(9, None), limit).unwrap_err();
    assert!(matches!(&error, JoinError::Unreachable { seed, .. } if seed == unused_address), "{error}");
    let error = join("not an address", request(9, None), LIMIT).unwrap_err();
    assert!(matches!(error, JoinError::BadAddress { .. }), "{error}");
    members[0].kill();
    members[1].kill();
    eventually("an answer that names no leader", || {
        matches!(join(&seeds[2], request(9, None), limit), Err(JoinError::NotAdmittedYet { .. }))
    });
}

#[test]
fn replicas_return_with_a_new_incarnation() {
    let mut members = start_cluster(Tuning { node_down_after_ms: 1_500, ..steady() });
    members[2].source.add(block(1), Tier::Nvme);
    members[1].source.add(block(1), Tier::Nvme);
    let both = [(2, Tier::Nvme), (3, Tier::Nvme)];
    eventually("both replicas", || sees(&members[0], 1, &both));
    let before = members[2].cluster().incarnation();
    members[2].pause();
    for member in &members {
        eventually("node 3 is hidden", || sees(member, 1, &both[..1]));
    }
    assert!(members[2].cluster().incarnation().is_none() && !members[2].cluster().is_ready());
    members[2].source.add(block(2), Tier::Host);
    members[2].resume();
    for member in &members {
        eventually("node 3 is back", || sees(member, 1, &both) && sees(member, 2, &[(3, Tier::Host)]));
    }
    eventually("its new incarnation", || {
        let answer = members[0].cluster().lookup(NamespaceId::DEFAULT, &[key(1)]);
        answer.replicas[0].iter().any(|at| at.node == NodeId(3) && Some(at.incarnation) > before)
    });
}

#[test]
fn a_running_node_that_is_declared_down_registers_again() {
    let members = start_cluster(steady());
    members[1].source.add(block(4), Tier::Host);
    eventually("the replica", || sees(&members[0], 4, &[(2, Tier::Host)]));
    declare_down(&members[leader_of(&members, GroupId::CONTROL)], NodeId(2));
    eventually("its new incarnation", || members[1].cluster().incarnation() > Some(Incarnation(1)));
    for member in &members {
        eventually("the replica again", || {
            let found = member.cluster().lookup(NamespaceId::DEFAULT, &[key(4)]);
            found.replicas[0].first().is_some_and(|replica| replica.incarnation > Incarnation(1))
        });
    }
}

#[test]
fn acknowledged_reports_survive_a_restart_of_all_nodes() {
    let mut members = start_cluster(electing());
    for number in 0..100 {
        members[1].source.add(block(number), Tier::Nvme);
    }
    let last = |member: &Member| sees(member, 99, &[(2, Tier::Nvme)]);
    for member in &members {
        eventually("the reports", || last(member));
    }
    for member in &mut members {
        member.crash();
    }
    // The members do no work, so none of them registers or reports: the blocks come from disk.
    for member in &mut members {
        member.start(1, false);
    }
    for member in &members {
        eventually("a leader", || member.group(GroupId::DIRECTORY).leader().is_some());
        eventually("every block", || (0..100).all(|number| sees(member, number, &[(2, Tier::Nvme)])));
        assert_eq!(member.cluster().nodes().len(), 3);
    }
    for member in &mut members {
        member.block_on(async |cluster| cluster.shutdown().await);
        member.kill();
        member.start(2, true);
    }
    for member in &members {
        eventually("the next incarnation", || member.cluster().incarnation() == Some(Incarnation(2)));
    }
    for member in &members {
        eventually("every block again", || (0..100).all(|number| sees(member, number, &[(2, Tier::Nvme)])));
    }
}

#[test]
fn a_node_can_change_its_address() {
    let mut members = start_cluster(steady());
    members[2].kill();
    let before = members[2].addresses.control.clone();
    members[2].change_address();
    members[2].start(2, true);
    let moved = members[2].addresses.control.clone();
    assert_ne!(before, moved);
    let address = |member: &Member| member.cluster().nodes()[2].control_address.clone();
    for member in &members[..2] {
        eventually("the new address", || address(member) == moved);
        // A message from before the move arrives late.
        let peers = &member.cluster().0.node.peers;
        peers.record_address(members[2].id, before.clone(), 1, AddressSource::Direct);
        assert_eq!(peers.known_address(members[2].id), Some(moved.clone()));
    }
    // The current leader sends the log to the new address.
    members[0].source.add(block(8), Tier::Host);
    eventually("a report made after the move", || sees(&members[2], 8, &[(1, Tier::Host)]));
}

#[test]
fn a_scan_of_the_directory_waits_for_an_abandoned_one() {
    let member = start_alone(steady(), DirectoryGroups::ONE);
    eventually("the directory", || member.cluster().is_ready() && member.cluster().holds_directory());
    let scan = || member.cluster().replica_totals(Instant::now() + LIMIT);

    // The only blocking thread of this runtime is busy, so a scan that begins there cannot end.
    let busy_runtime = tokio::runtime::Builder::new_current_thread().max_blocking_threads(1).build().unwrap();
    let (release, released) = std::sync::mpsc::channel::<()>();
    busy_runtime.spawn_blocking(move || released.recv());
    assert!(busy_runtime.block_on(async { scan().now_or_never() }).is_none());

    let second = member.block_on(async |_| tokio::time::timeout(Duration::from_millis(500), scan()).await);
    assert!(second.is_err(), "two scans run at the same time");
    drop(release);
    member.block_on(async |_| scan().await).unwrap();
}

#[test]
fn a_lagging_follower_catches_up_by_snapshot() {
    let tuning = Tuning { snapshot_every_entries: 20, snapshot_keep_entries: 5, ..steady() };
    let mut members = start_cluster(tuning);
    eventually("three voters", || voters(&members[0], GroupId::DIRECTORY) == 3);
    members[0].source.add(block(0), Tier::Nvme);
    eventually("the first report", || sees(&members[2], 0, &[(1, Tier::Nvme)]));
    members[2].kill();
    let applied = |member: &Member| member.cluster().groups()[1].applied_index;
    let behind = applied(&members[0]);
    // One report for each block: the next block is added after the report of the previous one.
    for number in 1..=60 {
        members[0].source.add(block(number), Tier::Nvme);
        eventually("a report", || sees(&members[0], number, &[(1, Tier::Nvme)]));
    }
    let purged = |member: &Member| member.group(GroupId::DIRECTORY).purged_index();
    eventually("the log is purged", || purged(&members[0]).is_some_and(|purged| purged > behind + 10));
    members[2].start(2, true);
    eventually("it has caught up", || applied(&members[2]) >= applied(&members[0]));
    assert!(purged(&members[2]).is_some_and(|purged| purged > behind), "it was sent the log, not a snapshot");
    assert!((0..=60).all(|number| sees(&members[2], number, &[(1, Tier::Nvme)])));
    members[1].source.add(block(200), Tier::Host);
    eventually("reports after the snapshot", || sees(&members[2], 200, &[(2, Tier::Host)]));
}

#[test]
fn a_copy_of_a_node_starts_only_after_the_original_has_stopped() {
    let mut members = start_cluster(steady());
    members[2].kill();
    let mut copy = members[2].copy();
    members[2].start(2, true);
    eventually("the original is registered", || members[2].cluster().incarnation() == Some(Incarnation(2)));
    copy.start(3, true);
    let ended = copy.member_result();
    assert!(matches!(ended, Err(MemberError::CopiedFolder { node: NodeId(3), .. })), "{ended:?}");
    assert_eq!(members[2].cluster().incarnation(), Some(Incarnation(2)), "INV-MEMBER");
    copy.kill();
    members[2].kill();
    copy.start(4, true);
    eventually("the copy is registered", || copy.cluster().incarnation() == Some(Incarnation(3)));
}

#[test]
fn a_folder_starts_only_its_local_node() {
    let mut members = start_cluster(steady());
    members[1].kill();
    let refused = members[1].try_start(|config| config.cluster_id = ClusterId([1; 16])).unwrap_err();
    assert!(matches!(refused, StartError::OtherCluster { found: CLUSTER, .. }), "{refused}");
    let refused = members[1].try_start(|config| config.node_id = NodeId(3)).unwrap_err();
    assert!(matches!(refused, StartError::OtherNode { found: NodeId(2), expected: NodeId(3) }), "{refused}");
    members[1].damage(|database| database.db().put(b"identity", b"HEARTHRL\x03\0\0\0later").unwrap());
    let refused = members[1].try_start(|_| ()).unwrap_err();
    assert!(matches!(refused, StartError::NewerFormat { found: 3, supported: 2 }), "{refused}");
}

#[test]
fn lost_deltas_are_recovered_by_the_inventory() {
    let members = start_cluster(steady());
    members[1].source.add(block(1), Tier::Host);
    eventually("the first", || sees(&members[0], 1, &[(2, Tier::Host)]));
    members[1].source.lose(block(1), Tier::Host, block(2));
    for member in &members {
        eventually("the inventory", || sees(member, 1, &[]) && sees(member, 2, &[(2, Tier::Host)]));
    }
}

#[test]
fn a_resumed_member_continues_reporting() {
    let mut members = start_cluster(steady());
    members[1].source.add(block(1), Tier::Host);
    eventually("the first", || sees(&members[0], 1, &[(2, Tier::Host)]));
    members[1].pause();
    members[1].source.add(block(2), Tier::Host);
    members[1].resume();
    for member in &members {
        eventually("the second", || {
            sees(member, 2, &[(2, Tier::Host)]) && sees(member, 1, &[(2, Tier::Host)])
        });
    }
}

#[test]
fn a_member_reports_its_stopped_group() {
    // Followers would refuse the entry below.
    let mut members = [harness::start_alone(steady(), hearth_proto::DirectoryGroups::ONE)];
    let leading = leader_of(&members, GroupId::DIRECTORY);
    // A command that only a newer build can apply, committed despite the version check.
    let future = v1::Command { version: crate::state::command::newest_version() + 1, ..Default::default() };
    members[leading].block_on(async |cluster| {
        let directory = cluster.0.node.groups.find(GroupId::DIRECTORY).unwrap();
        tokio::time::timeout(LIMIT, directory.propose(&future)).await.expect("an answer in time")
    });
    let stopped = members[leading].member_result();
    assert!(
        matches!(&stopped, Err(MemberError::Stopped { detail }) if detail.contains(&format!("version {}", crate::state::command::newest_version() + 1))),
        "{stopped:?}"
    );
    let cluster = members[leading].cluster();
    assert!(!cluster.is_ready(), "a stopped member is not ready");
    let failure = cluster.failure().unwrap();
    assert!(failure.contains("start a newer build"), "{failure}");
    for group in cluster.groups() {
        assert!(group.leader == 0 && !group.stopped.is_empty(), "no group is led here: {group:?}");
    }
}

#[test]
fn messages_for_another_cluster_node_or_version_are_refused() {
    use hearth_proto::v1::raft_client::RaftClient;

    let members = start_cluster(steady());
    let good = v1::RaftRequest {
        epoch: CLUSTER.0.to_vec().into(),
        group_id: 1,
        target: 1,
        payload: bytes::Bytes::new(),
        payload_version: 1,
        ..Default::default()
    };
    let address = format!("http://{}", members[0].addresses.control);
    let vote = |request: v1::RaftRequest| {
        let address = address.clone();
        members[1].block_on(async |_| {
            RaftClient::connect(address).await.unwrap().request_vote(request).await.unwrap_err().to_string()
        })
    };
    let (ours, other) = (CLUSTER.to_string(), ClusterId([2; 16]).to_string());
    let refused = vote(v1::RaftRequest { epoch: vec![2; 16].into(), ..good.clone() });
    assert!(refused.contains(&ours) && refused.contains(&other), "{refused}");
    let refused = vote(v1::RaftRequest { target: 2, ..good.clone() });
    assert!(refused.contains("this is node 1, not node 2"), "{refused}");
    let refused = vote(v1::RaftRequest { payload_version: 2, ..good.clone() });
    assert!(refused.contains("version 2, this build knows 1"), "{refused}");
    let refused = vote(v1::RaftRequest { group_id: 9, ..good.clone() });
    assert!(refused.contains("no group 9"), "{refused}");
    assert!(vote(good).contains("unreadable payload"));
}
