//! Claims and pins among real members.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use hearth_proto::{BlockId, GroupId, NamespaceId, NodeId, Tier, v1};
use parking_lot::Mutex;

use super::harness::{
    LIMIT, Member, block, declare_down, electing, eventually, join, key, leader_of, sees, start_cluster,
    steady, within_deadline,
};
use crate::config::Tuning;
use crate::error::{CommandError, ProposeError};
use crate::{ClaimGrant, ClaimState, PinTarget, WatchResult};

const DEFAULT: NamespaceId = NamespaceId::DEFAULT;

fn claim(member: &Member, number: u8, claimant: &'static str, ttl_ms: u64) -> ClaimState {
    let claimed = member.block_on(async |cluster| {
        let deadline = Instant::now() + LIMIT;
        cluster.claim(DEFAULT, key(number), Bytes::from(claimant), ttl_ms, deadline).await
    });
    let seen = || member.cluster().groups();
    claimed.unwrap_or_else(|error| panic!("{error} on node {}: {:?}", member.id, seen())).state
}

fn granted(state: ClaimState) -> ClaimGrant {
    let ClaimState::Granted(grant) = state else { panic!("not granted: {state:?}") };
    grant
}

fn is_held_by(state: &ClaimState, by: &str) -> bool {
    matches!(state, ClaimState::Held { claimant, .. } if claimant == by)
}

/// Waits for the claim on every member at once.
fn watch_all(members: &[&Member], number: u8) -> Vec<WatchResult> {
    std::thread::scope(|scope| {
        let waits: Vec<_> = members
            .iter()
            .map(|member| {
                scope.spawn(|| {
                    member.block_on(async |cluster| {
                        let deadline = Instant::now() + LIMIT;
                        cluster.watch_claim(DEFAULT, key(number), deadline, || false).await.unwrap()
                    })
                })
            })
            .collect();
        waits.into_iter().map(|wait| wait.join().unwrap()).collect()
    })
}

#[test]
fn one_waiter_gets_the_claim_of_a_dead_claimant() {
    let members = start_cluster(steady());
    let all: Vec<&Member> = members.iter().collect();
    let first = granted(claim(all[0], 1, "dead", 700));
    // A member that knows the later claims also knows the first one.
    let held = granted(claim(all[0], 2, "alive", 600_000));
    assert_eq!(granted(claim(all[1], 2, "alive", 600_000)).token, held.token, "INV-IDEMPOTENT");
    for member in &all {
        assert!(is_held_by(&claim(member, 2, "other", 700), "alive"));
    }
    // The claim is not renewed, so the leader expires it, and every member wakes its waiting calls.
    assert_eq!(watch_all(&all, 1), [WatchResult::Free, WatchResult::Free, WatchResult::Free]);
    let names = ["w1", "w2", "w3"];
    let claims: Vec<ClaimState> = std::thread::scope(|scope| {
        let handles: Vec<_> = all
            .iter()
            .zip(names)
            .map(|(member, name)| scope.spawn(|| claim(member, 1, name, 60_000)))
            .collect();
        handles.into_iter().map(|handle| handle.join().unwrap()).collect()
    });
    let won: Vec<_> = claims.iter().filter(|state| matches!(state, ClaimState::Granted(_))).collect();
    assert_eq!(won.len(), 1, "INV-LINEAR: {claims:?}");
    assert!(granted(won[0].clone()).token > first.token);
    let renew_first = members[2].block_on(async |cluster| {
        cluster.renew_claim(DEFAULT, key(1), first.token, 700, Instant::now() + LIMIT).await
    });
    assert_eq!(renew_first, Ok(None), "the token of the dead claimant is void");
    // A member that has not applied the new claim yet would report the block as free.
    for member in &all {
        member.block_on(async |cluster| cluster.refresh(Instant::now() + LIMIT).await).unwrap();
    }
    let publish = || members[1].source.add(block(1), Tier::Host);
    std::thread::scope(|scope| {
        let watching = scope.spawn(|| watch_all(&all, 1));
        publish();
        assert_eq!(
            watching.join().unwrap(),
            [WatchResult::Present, WatchResult::Present, WatchResult::Present]
        );
    });
    assert_eq!(claim(all[0], 1, "late", 700), ClaimState::Present);
}

#[test]
fn a_claim_survives_a_change_of_leader() {
    let mut members = start_cluster(electing());
    let grant = granted(claim(&members[0], 2, "a", 600_000));
    let gone = leader_of(&members, GroupId::DIRECTORY);
    members[gone].kill();
    let left: Vec<&Member> = members.iter().filter(|member| member.id.0 as usize != gone + 1).collect();
    assert!(is_held_by(&claim(left[0], 2, "b", 1_000), "a"), "INV-ACK");
    assert_eq!(granted(claim(left[1], 2, "a", 600_000)).token, grant.token);
    left[0].block_on(async |cluster| {
        let deadline = Instant::now() + LIMIT;
        let wrong = cluster.release_claim(DEFAULT, key(2), grant.token + 1, deadline).await;
        assert_eq!(wrong, Ok(false));
        cluster.release_claim(DEFAULT, key(2), grant.token, deadline).await.unwrap();
    });
    assert_eq!(watch_all(&left, 2), [WatchResult::Free, WatchResult::Free]);
    assert!(granted(claim(left[1], 2, "b", 1_000)).token > grant.token);
}

#[test]
fn a_block_of_a_dead_node_can_be_claimed() {
    let mut members = start_cluster(steady());
    members[2].source.add(block(3), Tier::Nvme);
    for member in &members {
        eventually("the block", || sees(member, 3, &[(3, Tier::Nvme)]));
    }
    assert_eq!(claim(&members[0], 3, "a", 1_000), ClaimState::Present);
    members[2].kill();
    declare_down(&members[0], NodeId(3));
    for member in &members[..2] {
        eventually("the end of its replica", || sees(member, 3, &[]));
    }
    let first = granted(claim(&members[0], 3, "a", 60_000));
    assert!(is_held_by(&claim(&members[1], 3, "b", 1_000), "a"));
    // The node returns with its block. A claimant now has to load the block, and no client computes it again.
    members[2].start(2, true);
    eventually("the block again", || sees(&members[0], 3, &[(3, Tier::Nvme)]));
    assert_eq!(claim(&members[0], 3, "b", 1_000), ClaimState::Present);
    assert!(first.token > 0);
}

#[test]
fn calls_without_a_leader_fail_by_their_deadline() {
    let mut members = start_cluster(steady());
    members[0].kill();
    members[1].kill();
    let limit = Duration::from_millis(400);
    let member = &members[2];
    let deadline = || Instant::now() + limit;
    let claimed = member.block_on(async |cluster| {
        within_deadline(limit, cluster.claim(DEFAULT, key(1), Bytes::from("a"), 1_000, deadline())).await
    });
    let pinned = member.block_on(async |cluster| {
        let keys = [key(1)];
        within_deadline(limit, cluster.pin(DEFAULT, [1; 16], &keys, 5_000, |_| Some(1), deadline())).await
    });
    let namespace = member.block_on(async |cluster| {
        let spec = v1::NamespaceSpec { name: "a".into(), ..Default::default() };
        within_deadline(limit, cluster.put_namespace(spec, deadline())).await
    });
    // The first command may have been in flight to a leader that has stopped.
    let (group, control) = (GroupId::DIRECTORY, GroupId::CONTROL);
    let lost = |error: CommandError, group: GroupId| {
        let of = match error {
            CommandError::Uncommitted(
                ProposeError::NoLeader { group, .. } | ProposeError::Unknown { group, .. },
            ) => group,
            other => panic!("{other}"),
        };
        assert_eq!(of, group);
    };
    lost(claimed.unwrap_err(), group);
    lost(pinned.unwrap_err(), control);
    lost(namespace.unwrap_err(), control);
}

#[test]
fn invalid_commands_are_refused_with_a_reason() {
    let members = start_cluster(steady());
    members[0].block_on(async |cluster| {
        let deadline = Instant::now() + LIMIT;
        let reason = |error: CommandError| match error {
            CommandError::Refused { reason, .. } => reason,
            other => panic!("{other:?}"),
        };
        let stranger = NamespaceId(9);
        let claim = async |namespace, ttl_ms| {
            reason(cluster.claim(namespace, key(1), Bytes::from("a"), ttl_ms, deadline).await.unwrap_err())
        };
        assert_eq!(claim(stranger, 1_000).await, v1::RefusalReason::UnknownNamespace);
        assert_eq!(claim(DEFAULT, u64::MAX).await, v1::RefusalReason::Malformed);
        // With the largest length, these blocks have 1 TiB, which exceeds the default pin quota.
        let keys: Vec<_> = (0..=u8::MAX).map(key).collect();
        let pin = async |namespace, len| {
            cluster.pin(namespace, [1; 16], &keys, 5_000, |_| len, deadline).await.unwrap_err()
        };
        assert_eq!(reason(pin(stranger, Some(1)).await), v1::RefusalReason::UnknownNamespace);
        assert_eq!(reason(pin(DEFAULT, Some(u32::MAX)).await), v1::RefusalReason::Quota);
        assert_eq!(pin(DEFAULT, None).await, CommandError::NothingHeld);
        assert_eq!(cluster.delete_namespace("missing", deadline).await, Ok(false));
        let refused = cluster.delete_namespace("default", deadline).await;
        assert_eq!(reason(refused.unwrap_err()), v1::RefusalReason::InUse);
    });
}

#[test]
fn a_pin_waits_until_the_directory_lists_blocks_that_were_put_on_another_node() {
    let members = start_cluster(steady());
    let pinned = members[0].block_on(async |cluster| {
        let keys = [key(1), key(2)];
        let pin = cluster.pin(DEFAULT, [1; 16], &keys, 600_000, |_| None, Instant::now() + LIMIT);
        let report_late = async {
            tokio::time::sleep(Duration::from_millis(200)).await;
            members[1].source.add(block(1), Tier::Nvme);
        };
        tokio::join!(pin, report_late).0
    });
    assert_eq!(pinned.expect("the pin is granted").absent_blocks, 1);
}

/// A store that records the pins that it receives.
#[derive(Default)]
struct RecordingTarget {
    pins: Mutex<BTreeMap<BlockId, Duration>>,
}

impl PinTarget for RecordingTarget {
    fn pinned_blocks(&self) -> Vec<BlockId> {
        self.pins.lock().keys().copied().collect()
    }

    fn pin(&self, id: &BlockId, duration: Option<Duration>, _: u64) {
        let mut pins = self.pins.lock();
        match duration {
            Some(duration) => pins.insert(*id, duration),
            None => pins.remove(id),
        };
    }

    fn apply_capacity(&self) -> bool {
        true
    }
}

fn attach_target(member: &Member) -> Arc<RecordingTarget> {
    let target = Arc::new(RecordingTarget::default());
    let shared = target.clone();
    member.block_on(async |cluster| {
        let cluster = cluster.clone();
        tokio::spawn(async move { cluster.sync_pins(shared).await });
    });
    target
}

fn pin(member: &Member, id: u8, numbers: &[u8], ttl_ms: u64) {
    let keys: Vec<_> = numbers.iter().map(|number| key(*number)).collect();
    member
        .block_on(async |cluster| {
            let deadline = Instant::now() + LIMIT;
            cluster.pin(DEFAULT, [id; 16], &keys, ttl_ms, |_| Some(10), deadline).await
        })
        .expect("the control group has a leader");
}

#[test]
fn concurrent_pins_stay_within_the_share_of_their_namespace() {
    let members = start_cluster(steady());
    let results = members[0].block_on(async |cluster| {
        let deadline = Instant::now() + LIMIT;
        let spec =
            v1::NamespaceSpec { name: "default".into(), pin_quota_bytes: u64::MAX, ..Default::default() };
        cluster.put_namespace(spec, deadline).await.expect("the control group has a leader");
        let numbered =
            |number: u32| hearth_proto::BlockKey(std::array::from_fn(|at| number.to_le_bytes()[at % 4]));
        let keys: Vec<_> = (0..4_096).map(numbered).collect();
        let pins = (0..64).map(|id| cluster.pin(DEFAULT, [id; 16], &keys, 600_000, |_| Some(1), deadline));
        futures::future::join_all(pins).await
    });
    let is_refused = |result: &&Result<_, _>| {
        matches!(result, Err(CommandError::Refused { reason: v1::RefusalReason::Limit, .. }))
    };
    assert_eq!((results.iter().flatten().count(), results.iter().filter(is_refused).count()), (32, 32));
}

#[test]
fn pins_reach_every_store() {
    let mut members = start_cluster(electing());
    let targets: Vec<Arc<RecordingTarget>> = members.iter().map(attach_target).collect();
    let has_pins = |target: &RecordingTarget, blocks: &[u8]| {
        target.pinned_blocks().into_iter().eq(blocks.iter().copied().map(block))
    };
    pin(&members[0], 1, &[1, 2], 600_000);
    pin(&members[1], 2, &[2, 3], 600_000);
    for target in &targets {
        eventually("both pins", || has_pins(target, &[1, 2, 3]));
    }
    pin(&members[1], 2, &[2, 3], 1_000);
    for target in &targets {
        // The short pin expires by replicated time. Blocks of the other pin stay pinned.
        eventually("the end of the short pin", || has_pins(target, &[1, 2]));
    }
    // The leader of the control group stops. Acknowledged pins remain and still expire (INV-PIN).
    let gone = leader_of(&members, GroupId::CONTROL);
    members[gone].kill();
    let left = (gone + 1) % 3;
    assert_eq!(members[left].cluster().pins(DEFAULT).pins.len(), 1, "INV-ACK");
    pin(&members[left], 3, &[7], 600_000);
    eventually("the pin after it", || has_pins(&targets[left], &[1, 2, 7]));
    pin(&members[left], 3, &[7], 1_000);
    eventually("its end", || has_pins(&targets[left], &[1, 2]));
    members[gone].start(2, true);
    let again = attach_target(&members[gone]);
    eventually("the pins after a restart", || has_pins(&again, &[1, 2]));
    // A block that is stored later gets its pin then.
    again.pins.lock().clear();
    members[gone].cluster().blocks_stored(&[block(2), block(6)]);
    eventually("the pin of the new block", || again.pinned_blocks().contains(&block(2)));
    members[left].block_on(async |cluster| {
        let deadline = Instant::now() + LIMIT;
        cluster.unpin(DEFAULT, [1; 16], deadline).await.unwrap();
        assert_eq!(cluster.unpin(DEFAULT, [1; 16], deadline).await, Ok(false));
    });
    eventually("the end of all pins", || again.pinned_blocks().is_empty());
    assert_eq!(members[left].cluster().pins(DEFAULT).pinned_bytes, 0);
}

#[test]
fn a_storage_node_receives_pins_also_after_a_restart() {
    let members = start_cluster(electing());
    let mut storage = join(&members[0], 4, |member| member.storage_only = true);
    let target = attach_target(&storage);
    storage.source.add(block(1), Tier::Nvme);
    eventually("the block", || sees(&members[0], 1, &[(4, Tier::Nvme)]));
    pin(&storage, 1, &[1], 600_000);
    eventually("the pin", || target.pinned_blocks() == [block(1)]);
    storage.kill();
    storage.start(2, true);
    let target = attach_target(&storage);
    eventually("the pin after a restart", || target.pinned_blocks() == [block(1)]);
}

#[test]
fn tenancy_is_restored_by_snapshot_and_an_idle_log_is_constant() {
    let tuning = Tuning { snapshot_every_entries: 20, snapshot_keep_entries: 5, ..steady() };
    let mut members = start_cluster(tuning);
    members[2].kill();
    let behind = members[0].cluster().groups()[0].last_log_index;
    for id in 0..50 {
        pin(&members[0], id, &[id, 1], 600_000);
    }
    members[0].block_on(async |cluster| {
        let spec = v1::NamespaceSpec { name: "a".into(), pin_quota_bytes: 7, ..Default::default() };
        let deadline = Instant::now() + LIMIT;
        assert_eq!(cluster.put_namespace(spec.clone(), deadline).await, Ok(true));
        assert_eq!(cluster.put_namespace(spec, deadline).await, Ok(false), "INV-IDEMPOTENT");
        let policy = v1::ClusterPolicy { replicas: 2, ..Default::default() };
        assert_eq!(cluster.put_policy(policy, deadline).await, Ok(true));
    });
    let purged = || members[0].group(GroupId::CONTROL).purged_index();
    eventually("the log is purged", || purged().is_some_and(|purged| purged > behind));
    members[2].start(2, true);
    let target = attach_target(&members[2]);
    let all = |member: &Member| {
        let cluster = member.cluster();
        (cluster.pins(DEFAULT), cluster.namespaces(), cluster.policy())
    };
    eventually("all by snapshot", || all(&members[2]) == all(&members[0]));
    assert_eq!(members[2].cluster().pins(DEFAULT).pins.len(), 50);
    eventually("the store has all pins", || target.pinned_blocks().len() == 50);
    let last = || {
        let groups = members.iter().map(|member| member.cluster().groups());
        groups.map(|groups| groups.iter().map(|group| group.last_log_index).collect::<Vec<_>>()).max()
    };
    eventually("no command is proposed", || {
        let before = last();
        // The window of this measurement: twice the longest pause between checks for expired entries.
        std::thread::sleep(Duration::from_millis(2 * crate::roles::leader::expiry::EXPIRY_INTERVAL_MS_MAX));
        last() == before
    });
}
