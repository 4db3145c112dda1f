//! Members with damaged files: they refuse to vote with the remaining data, the error names the fix, and the other
//! members continue.

use std::path::PathBuf;
use std::time::Instant;

use hearth_proto::v1::command::Body;
use hearth_proto::{GroupId, NodeId, Tier, v1};

use super::harness::{LIMIT, Member, block, eventually, join, leader_of, sees, start_cluster, steady};
use crate::config::Tuning;
use crate::error::{MemberError, StartError};
use crate::state::command;

fn file_in(member: &Member, folder: &str, wanted: impl Fn(&str) -> bool) -> PathBuf {
    let entries = std::fs::read_dir(member.dir().join(folder)).unwrap().map(|entry| entry.unwrap().path());
    let mut found: Vec<_> =
        entries.filter(|path| wanted(path.file_name().unwrap().to_str().unwrap())).collect();
    found.sort();
    found.pop().expect("there is such a file")
}

fn flip(path: &PathBuf, at: impl Fn(usize) -> usize) {
    let mut bytes = std::fs::read(path).unwrap();
    let at = at(bytes.len());
    bytes[at] ^= 0x10;
    std::fs::write(path, bytes).unwrap();
}

#[track_caller]
fn refuses_to_start(member: &Member) {
    let refused = member.try_start(|_| ()).unwrap_err();
    assert!(
        matches!(&refused, StartError::Damaged { .. }) && refused.to_string().contains("--join"),
        "{refused}"
    );
}

#[test]
fn a_node_with_a_damaged_log_must_join_again() {
    let mut members = start_cluster(steady());
    for number in 0..20 {
        members[0].source.add(block(number), Tier::Nvme);
        eventually("a report", || sees(&members[2], number, &[(1, Tier::Nvme)]));
    }
    members[2].crash();
    flip(&file_in(&members[2], "rocksdb", |name| name.ends_with(".log")), |size| size / 2);
    refuses_to_start(&members[2]);
    let removed = members[0]
        .block_on(async |cluster| cluster.remove_node(NodeId(3), true, Instant::now() + LIMIT).await);
    assert!(removed.unwrap());
    let replacement = join(&members[0], 33, |_| ());
    eventually("the new node votes instead", || {
        let committed = replacement.committed_members(GroupId::DIRECTORY);
        !committed.joint && committed.voters == [NodeId(1), NodeId(2), NodeId(4)]
    });
    eventually("the new node has the same blocks", || sees(&replacement, 19, &[(1, Tier::Nvme)]));
}

#[test]
fn a_node_without_a_valid_snapshot_does_not_start() {
    let tuning = Tuning { snapshot_every_entries: 30, snapshot_keep_entries: 2, ..steady() };
    let mut members = start_cluster(tuning);
    for number in 0..100 {
        members[0].source.add(block(number), Tier::Nvme);
        eventually("a report", || sees(&members[2], number, &[(1, Tier::Nvme)]));
    }
    let group = |member: &Member| member.group(GroupId::DIRECTORY).purged_index();
    eventually("the log is purged", || group(&members[2]).is_some());
    members[2].kill();
    let snapshot =
        file_in(&members[2], "snapshots", |name| name.starts_with("1-") && name.ends_with(".snap"));
    let good = std::fs::read(&snapshot).unwrap();
    for at in [0, 9, 21, good.len() / 2, good.len() - 1] {
        flip(&snapshot, |_| at);
        refuses_to_start(&members[2]);
        assert!(snapshot.exists(), "the damaged file is kept for an analysis");
        std::fs::write(&snapshot, &good).unwrap();
    }
    std::fs::remove_file(&snapshot).unwrap();
    refuses_to_start(&members[2]);
    std::fs::write(&snapshot, &good).unwrap();
    members[2].start(2, true);
    eventually("all blocks are found again", || sees(&members[2], 99, &[(1, Tier::Nvme)]));
}

#[test]
fn a_member_whose_state_differs_from_the_others_must_join_again() {
    let tuning = Tuning { state_check_ms: 100, ..steady() };
    let mut members = start_cluster(tuning);
    let spec = v1::NamespaceSpec { name: "only-here".into(), ..Default::default() };
    let put = command::new(Body::PutNamespace(v1::PutNamespace { spec: Some(spec) }));
    let leader = leader_of(&members, GroupId::CONTROL);
    // The others must not leave, whether the leader is the member that is wrong or not.
    for wrong in [(leader + 1) % 3, leader] {
        members[wrong].group(GroupId::CONTROL).corrupt(&put);
        members[0].source.add(block(wrong as u8), Tier::Nvme);
        let spec = v1::NamespaceSpec { name: format!("after-{wrong}"), ..Default::default() };
        let working = (wrong + 1) % 3;
        members[working].block_on(async |cluster| {
            cluster.put_namespace(spec, Instant::now() + LIMIT).await.expect("the cluster has a leader")
        });
        let ended = members[wrong].member_result().expect_err("the member must stop");
        assert!(matches!(&ended, MemberError::Damaged { detail } if detail.contains("differs")), "{ended}");
        if wrong != leader {
            let removed = members[leader].block_on(async |cluster| {
                cluster.remove_node(members[wrong].id, true, Instant::now() + LIMIT).await
            });
            assert!(removed.unwrap());
            members[wrong].kill();
            members[wrong] = join(&members[leader], 44, |_| ());
            eventually("the new member votes", || {
                let voters = members[leader].committed_members(GroupId::CONTROL);
                !voters.joint && voters.voters.len() == 3 && voters.voters.contains(&members[wrong].id)
            });
        }
    }
}
