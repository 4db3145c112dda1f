//! Members that send wrong messages: none of them stops a group, or hides the blocks of another node.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures::FutureExt;
use hearth_proto::v1::cluster_client::ClusterClient;
use hearth_proto::v1::command::Body;
use hearth_proto::v1::discovery_client::DiscoveryClient;
use hearth_proto::v1::raft_client::RaftClient;
use hearth_proto::{ClusterEpoch, GroupId, Incarnation, NodeId, Tier, v1};
use prost::Message;
use tonic::Code;
use tonic::transport::Channel;

use super::harness::{
    CLUSTER, LIMIT, Member, block, declare_down, electing, eventually, leader_of, sees, start_cluster,
    steady, wait_for,
};
use crate::config::Tuning;
use crate::raft::forgeries::Forger;
use crate::state::{PENDING_NODES_MAX, command};

const GROUPS: [GroupId; 2] = [GroupId::CONTROL, GroupId::DIRECTORY];

fn channel(member: &Member) -> Channel {
    let endpoint = crate::raft::endpoint(&member.addresses.control).unwrap();
    member.block_on(async |_| hearth_tls::connect_grpc(&endpoint, None).await.unwrap())
}

fn forger(member: &Member, group: GroupId) -> Forger {
    let group = member.group(group);
    let sender = NodeId(member.id.0 % 3 + 1);
    Forger { epoch: ClusterEpoch(CLUSTER.0), group, target: member.id, sender }
}

fn proposal(group: GroupId, command: v1::Command) -> v1::ProposeCommandRequest {
    v1::ProposeCommandRequest { epoch: CLUSTER.0.to_vec().into(), group_id: group.0, command: Some(command) }
}

/// Proposes a command to the leader as another node, and returns whether it entered the log.
fn is_committed(members: &[Member], group: GroupId, command: v1::Command) -> bool {
    let leader = &members[leader_of(members, group)];
    let mut client = ClusterClient::new(channel(leader));
    let answer = leader.block_on(async |_| client.propose_command(proposal(group, command)).await);
    let result = answer.ok().and_then(|answer| answer.into_inner().result);
    matches!(result, Some(v1::propose_command_response::Result::Applied(applied)) if applied.log_index > 0)
}

/// Checks that all members register and report, before and after a restart of all of them.
fn assert_healthy(members: &mut [Member]) {
    for round in [1, 2] {
        for reporter in members.iter() {
            let number = 100 * round + reporter.id.0 as u8;
            reporter.source.add(block(number), Tier::Nvme);
            for member in members.iter() {
                eventually("a report", || sees(member, number, &[(reporter.id.0, Tier::Nvme)]));
            }
            for group in reporter.cluster().0.node.groups.all() {
                assert_eq!(group.failure(), None);
                assert!(
                    group.known_time_ms() < crate::environment::now_ms() + 3_600_000,
                    "the time is right"
                );
            }
        }
        if round == 1 {
            for member in members.iter_mut() {
                member.kill();
            }
            for member in members.iter_mut() {
                member.start(10, true);
            }
        }
    }
}

#[test]
fn wrong_raft_messages_are_refused() {
    let mut members = start_cluster(electing());
    for (member, group) in members.iter().flat_map(|member| GROUPS.map(|group| (member, group))) {
        let (mut client, forger) = (RaftClient::new(channel(member)), forger(member, group));
        let assert_refused = |what, answer: Result<_, tonic::Status>| {
            let refused = answer.expect_err(what);
            assert!(matches!(refused.code(), Code::InvalidArgument | Code::DataLoss), "{what}: {refused}");
        };
        member.block_on(async |_| {
            for (what, request) in forger.votes() {
                assert_refused(what, client.request_vote(request).await);
            }
            for (what, request) in forger.appends() {
                assert_refused(what, client.append_entries(request).await);
            }
            for (what, chunks) in forger.snapshots() {
                assert_refused(what, client.install_snapshot(futures::stream::iter(chunks)).await);
            }
        });
    }
    assert_healthy(&mut members);
}

#[test]
fn a_wrong_digest_or_time_in_a_heartbeat_has_no_effect() {
    let mut members = start_cluster(Tuning { state_check_ms: 100, ..electing() });
    for member in &members {
        let request = wait_for("a digest", || forger(member, GroupId::CONTROL).wrong_digest());
        let mut client = RaftClient::new(channel(member));
        member.block_on(async |_| client.append_entries(request).await).unwrap();
        assert_eq!(member.group(GroupId::CONTROL).diverged_at(), None);
    }
    assert_healthy(&mut members);
}

#[test]
fn a_node_cannot_hide_or_stop_another_one() {
    let mut members = start_cluster(steady());
    members[1].source.add(block(1), Tier::Nvme);
    eventually("the replica", || sees(&members[0], 1, &[(2, Tier::Nvme)]));
    let purge =
        |incarnation| Body::PurgeReplicas(v1::PurgeReplicas { node_id: 2, incarnation, forget_node: true });
    let reset = |incarnation, sequence| {
        let report = v1::BlockReport { node_id: 2, incarnation, sequence, reset: true, ..Default::default() };
        Body::BlockReport(report)
    };
    let resync = v1::ResyncNode {
        node_id: 2,
        incarnation: 1,
        sequence: u64::MAX - 1,
        ranges: 1,
        parts: 1,
        ..Default::default()
    };
    let register = |boot, address_of: &Member, start_count| {
        Body::RegisterNode(v1::RegisterNode {
            node_id: 2,
            boot_id: vec![boot; 16].into(),
            control_address: address_of.addresses.control.clone(),
            command_version: command::newest_version(),
            start_count,
            ..Default::default()
        })
    };
    let bootstrap = v1::BootstrapCluster {
        cluster_id: CLUSTER.0.to_vec().into(),
        first_node: Some(v1::AdmitNode { node_uuid: vec![9; 16].into(), ..Default::default() }),
        ..Default::default()
    };
    for (group, body) in [
        (GroupId::DIRECTORY, purge(1)),
        (GroupId::DIRECTORY, purge(u64::MAX)),
        (GroupId::DIRECTORY, reset(u64::MAX, 1)),
        (GroupId::DIRECTORY, reset(1, u64::MAX - 1)),
        (GroupId::DIRECTORY, Body::ResyncNode(resync)),
        (GroupId::CONTROL, register(9, &members[1], 0)),
        (GroupId::CONTROL, register(1, &members[1], u64::MAX)),
        // All members have the boot id 1.
        (GroupId::CONTROL, register(1, &members[2], 1)),
        (GroupId::CONTROL, Body::NodeDown(v1::NodeDown { node_id: 2, incarnation: 1 })),
        (GroupId::CONTROL, Body::BootstrapCluster(bootstrap)),
    ] {
        assert!(!is_committed(&members, group, command::new(body.clone())), "{body:?}");
    }
    for group in GROUPS {
        let body = Some(Body::FinalizeVersion(v1::FinalizeVersion { version: 0 }));
        assert!(!is_committed(&members, group, v1::Command { version: 99, stamp_ms: 0, body }));
    }
    assert!(members.iter().all(|member| sees(member, 1, &[(2, Tier::Nvme)])));

    // The leader cannot know that these are wrong. The node repairs their effects.
    for sequence in [1 << 40, 1 << 41] {
        assert!(is_committed(&members, GroupId::DIRECTORY, command::new(reset(1, sequence))));
        let leader = &members[leader_of(&members, GroupId::DIRECTORY)];
        eventually("the replica returns", || sees(leader, 1, &[(2, Tier::Nvme)]));
    }
    assert!(is_committed(&members, GroupId::CONTROL, command::new(register(1, &members[1], 1))));
    let leader = &members[leader_of(&members, GroupId::CONTROL)];
    eventually("the address returns", || {
        leader.cluster().nodes()[1].data_address == members[1].addresses.data
    });
    assert_eq!(members[1].cluster().incarnation(), Some(Incarnation(1)));
    assert_healthy(&mut members);
}

#[test]
fn a_wrong_address_does_not_last() {
    let mut members = start_cluster(steady());
    let victim = (leader_of(&members, GroupId::CONTROL) + 1) % 3;
    let (id, wrong) = (members[victim].id, "127.0.0.1:1");
    let caller = v1::Introduction {
        control_address: wrong.into(),
        start_count: u64::MAX,
        ..members[victim].cluster().0.introductions.introduction()
    };
    // Returns whether the member then uses the address.
    let introduce = |member: &Member| {
        let request = v1::IntroduceNodeRequest { caller: Some(caller.clone()), ..Default::default() };
        let mut client = DiscoveryClient::new(channel(member));
        member.block_on(async |_| client.introduce_node(request).await).unwrap();
        member.cluster().0.node.peers.known_address(id).as_deref() == Some(wrong)
    };
    // A busy machine may delay the confirmations of the leader.
    eventually("the address of a node that is up is ignored", || !introduce(&members[(victim + 2) % 3]));
    members[victim].kill();
    declare_down(&members[(victim + 2) % 3], id);
    for member in members.iter().filter(|member| member.id != id) {
        eventually("a node that is down may have moved", || introduce(member));
    }
    members[victim].start(2, true);
    assert_healthy(&mut members);
}

#[test]
fn abandoned_admissions_do_not_exceed_the_limit_of_pending_nodes() {
    let members = start_cluster(steady());
    let leader = &members[leader_of(&members, GroupId::CONTROL)];
    let group = leader.group(GroupId::CONTROL);
    leader.block_on(async |cluster| {
        let admit = async |number: usize| {
            let node_uuid = (number as u128).to_le_bytes().to_vec().into();
            let admit = v1::AdmitNode { node_uuid, name: format!("fake-{number}"), ..Default::default() };
            cluster.0.node.gate.propose(&group, &command::new(Body::AdmitNode(admit)), LIMIT).await
        };
        for number in 1..PENDING_NODES_MAX {
            admit(number).await;
        }

        // One place is left. Each of these callers gives up before its command can be committed.
        for number in 100..120 {
            admit(number).now_or_never();
        }
        // After this command, all earlier ones are applied.
        group.propose(&command::new(Body::AdvanceTime(v1::AdvanceTime {}))).await;

        assert_eq!(cluster.nodes().len(), 3 + PENDING_NODES_MAX);
    });
}

#[test]
fn fake_joins_neither_fill_the_cluster_nor_flood_their_address() {
    let mut members = start_cluster(steady());
    let leader = &members[leader_of(&members, GroupId::CONTROL)];
    let (client, connections) = (ClusterClient::new(channel(leader)), Arc::new(AtomicUsize::new(0)));
    let uuid = |number: u128| bytes::Bytes::from(number.to_le_bytes().to_vec());
    let join = async |number, control_address| {
        let (node_uuid, name, command_version) =
            (uuid(number), format!("fake-{number}"), command::newest_version());
        let request = v1::JoinClusterRequest {
            node_uuid,
            name,
            control_address,
            command_version,
            ..Default::default()
        };
        client.clone().join_cluster(request).await.map(tonic::Response::into_inner)
    };
    let admit = |number| {
        let name = format!("fake-{number}");
        command::new(Body::AdmitNode(v1::AdmitNode { node_uuid: uuid(number), name, ..Default::default() }))
    };
    leader.block_on(async |cluster| {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (open, counter) = (listener.local_addr().unwrap().to_string(), connections.clone());
        tokio::spawn(async move {
            while listener.accept().await.is_ok() {
                counter.fetch_add(1, Ordering::Relaxed);
            }
        });
        for (number, address, id) in [(1, open, 4), (2, "127.0.0.1:1".into(), 5)] {
            let result = join(number, address).await.unwrap().result;
            assert_eq!(
                result,
                Some(v1::join_cluster_response::Result::NodeId(id)),
                "open and closed ports look alike"
            );
        }
        let joins = (100..612).map(|number| join(number, String::new()));
        let proposals = (700..1_211).map(async |number| {
            client.clone().propose_command(proposal(GroupId::CONTROL, admit(number))).await.map(drop)
        });
        tokio::join!(futures::future::join_all(joins), futures::future::join_all(proposals));
        // With a slow disk, the concurrent calls time out before they have filled all places.
        for number in 2_000..2_000 + PENDING_NODES_MAX as u128 {
            join(number, String::new()).await.ok();
        }
        let (epoch, command) = (CLUSTER.0.to_vec().into(), admit(3).encode_to_vec().into());
        let ordered = futures::stream::iter([v1::OrderedProposal { epoch, group_id: 0, command }]);
        client
            .clone()
            .propose_commands_in_order(ordered)
            .await
            .unwrap()
            .into_inner()
            .message()
            .await
            .unwrap_err();
        assert_eq!(join(4, String::new()).await.unwrap_err().code(), Code::Unavailable, "it may retry");
        assert_eq!(cluster.nodes().len(), 3 + PENDING_NODES_MAX);
    });
    let peers = &leader.cluster().0.node.peers;
    eventually("the calls pause", || connections.load(Ordering::Relaxed) > 0 && peers.is_paused(NodeId(4)));
    assert_healthy(&mut members);
}
