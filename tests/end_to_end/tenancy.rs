//! Tests of claims, pins, retentions, namespaces and policies with real processes.

use std::time::Duration;

use hearth_client::{CallError, Chain, ClaimGrant, ClaimStatus, Client, PrefillDecision, WatchResult};
use hearth_harness::blocks::{chain, get_all, get_when_listed, put_all};
use hearth_harness::{NodeOptions, OVERRUN_MAX, TIMEOUT, TestCluster, measure_overrun};
use hearth_proto::limits::{REPLICAS_MAX, SECTOR_BYTES};
use hearth_proto::v1::RefusalReason;
use hearth_proto::{AckLevel, Priority, Retention};
use serde_json::Value;

use crate::support::{hearth, hearth_ok, start_nodes, start_nodes_with, wait_until};

const BLOCK: usize = 64 << 10;
/// Timeout of a read without a leader. A node waits for a leader during a part of it, and then returns its own state.
const READ_TIMEOUT: Duration = Duration::from_secs(6);

fn sub_chain(chain: &Chain, positions: std::ops::Range<usize>) -> Chain {
    Chain::from_keys(chain.keys()[positions].to_vec()).expect("not empty")
}

async fn claim_granted(client: &Client, chain: &Chain, claimant: &[u8], ttl: Duration) -> ClaimGrant {
    let answer = client.claims().claim(chain, claimant, ttl, None).await.expect("the cluster has a leader");
    match answer.status {
        ClaimStatus::Granted(grant) => grant,
        other => panic!("not granted: {other:?}"),
    }
}

fn refusal_reason(error: CallError) -> RefusalReason {
    match error {
        CallError::Refused { reason, detail } if !detail.is_empty() => reason,
        other => panic!("not refused with a reason: {other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn one_waiter_takes_over_a_dead_claim_and_the_others_load() {
    const WAITERS: usize = 24;
    let mut cluster = start_nodes(3).await;
    let missing = chain(1, 4);
    let ttl = Duration::from_secs(10);
    let owner = cluster.client(0).await.expect("node 0 answers");
    let grant = claim_granted(&owner, &missing, b"dead", ttl).await;
    // The owner renews its claim and reports renewals until it is aborted.
    let (renewed, mut renewals) = tokio::sync::mpsc::channel(1);
    let claimant = tokio::spawn(async move {
        while let Ok(Some(_)) = owner.claims().renew(&grant, ttl, Some(TIMEOUT)).await {
            // Waiting for the receiver would let the claim expire while the waiters connect.
            let _is_full = renewed.try_send(());
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    });
    let mut waiters = tokio::task::JoinSet::new();
    for number in 0..WAITERS {
        let (client, missing) =
            (cluster.client(number % 3).await.expect("the node answers"), missing.clone());
        waiters.spawn(async move {
            let name = format!("waiter {number}");
            let decision =
                client.claims().single_flight(&missing, name.as_bytes(), TIMEOUT, Some(TIMEOUT)).await;
            (number, decision)
        });
    }
    // The claim survives the crash of the leader that granted it.
    let leader = cluster.wait_leader(1).await.expect("the directory has a leader");
    cluster.nodes[leader].kill().expect("the leader was running");
    cluster.nodes[leader].launch().expect("the node restarts");
    for _ in 0..10 {
        tokio::time::timeout(TIMEOUT, renewals.recv())
            .await
            .expect("renewals go on")
            .expect("the claimant is running");
    }
    assert!(waiters.try_join_next().is_none(), "all others wait for the claimant");
    claimant.abort();

    let (winner, decision) = waiters.join_next().await.expect("a waiter is running").expect("no panic");
    let PrefillDecision::Compute { present_blocks: 0, grant: new_grant } = decision else {
        panic!("{winner}: {decision:?}")
    };
    assert!(new_grant.token > grant.token, "each grant has a new token");
    let client = cluster.client(winner % 3).await.expect("the node answers");
    assert_eq!(
        client.claims().renew(&grant, ttl, None).await,
        Ok(None),
        "the expired claim cannot be renewed"
    );
    // Put the claimed block last, so that the waiters find the whole chain when the claim ends.
    put_all(&client, &sub_chain(&missing, 1..4), BLOCK, AckLevel::Durable).await.expect("stored");
    assert!(waiters.try_join_next().is_none(), "exactly one waiter got the claim");
    put_all(&client, &sub_chain(&missing, 0..1), BLOCK, AckLevel::Durable).await.expect("stored");
    while let Some(waiter) = waiters.join_next().await {
        let (number, decision) = waiter.expect("no panic");
        assert_eq!(decision, PrefillDecision::Load, "waiter {number}");
    }
    for node in &mut cluster.nodes {
        node.wait_ready(TIMEOUT).await.expect("all of them serve");
    }
    let reader = cluster.client((winner + 1) % 3).await.expect("the node answers");
    let got = get_when_listed(&reader, &missing, BLOCK).await.expect("all bytes are correct");
    assert_eq!(got.hits.len(), missing.len(), "{:?}", got.misses);
    assert_eq!(
        client.claims().release(&new_grant, None).await,
        Ok(false),
        "storing the block has ended the claim"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_block_lost_with_its_only_replica_can_be_claimed() {
    let mut cluster = start_nodes(3).await;
    let lost = chain(2, 3);
    cluster.put_on(2, &lost, BLOCK, AckLevel::Host).await.expect("stored on node 2");
    cluster.wait_committed_blocks(3).await.expect("the directory is replicated");
    let [first, second] = [0, 1].map(|home| cluster.client(home));
    let (first, second) = (first.await.expect("the node answers"), second.await.expect("the node answers"));
    let present = first.claims().claim(&lost, b"a", TIMEOUT, None).await.expect("the cluster has a leader");
    assert_eq!((present.present_blocks, present.status), (3, ClaimStatus::Present));

    cluster.nodes[2].kill().expect("node 2 was running");
    wait_until("the death is known", async || {
        first.lookup(&lost, None).await.held_prefix() == 0
            && second.lookup(&lost, None).await.held_prefix() == 0
    })
    .await;
    let grant = claim_granted(&first, &lost, b"a", TIMEOUT).await;
    let other = second.claims().claim(&lost, b"b", TIMEOUT, None).await.expect("the cluster has a leader");
    assert!(matches!(&other.status, ClaimStatus::Held { claimant, .. } if claimant == "a"), "{other:?}");
    // After its release, another client can claim the block.
    let key = lost.keys()[0];
    let (watched, released) =
        tokio::join!(second.claims().watch_block(key, Some(TIMEOUT)), first.claims().release(&grant, None));
    assert_eq!((watched, released), (Ok(WatchResult::Free), Ok(true)));
    claim_granted(&second, &lost, b"b", TIMEOUT).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pins_and_retentions_survive_crashes() {
    let node = NodeOptions {
        host_capacity: "128MiB".into(),
        nvme_capacity: "256MiB".into(),
        // The full node has to evict.
        extra: vec!["--separate-cache".into()],
        ..NodeOptions::default()
    };
    let mut cluster = start_nodes_with(3, node).await;
    let len = 1 << 20;
    let leader = cluster.wait_leader(0).await.expect("the control group has a leader");
    let (replica_node, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let (pinned, retained, plain) = (chain(10, 32), chain(11, 32), chain(12, 32));
    for chain in [&pinned, &retained, &plain] {
        cluster.put_on(replica_node, chain, len, AckLevel::Durable).await.expect("stored");
    }
    let operator = cluster.client(other).await.expect("the node answers");
    cluster.wait_committed_blocks(3 * 32).await.expect("the directory is replicated");
    let ttl = Duration::from_secs(3_600);
    let answer = operator.pin([7; 16], &pinned, ttl, None).await.expect("within the quota");
    assert_eq!((answer.pinned_bytes, answer.absent_blocks), (32 << 20, 0));
    let high = Retention { priority: Priority::new(90).expect("in range"), duration_ms: None };
    operator.set_retention(&retained, high, None).await.expect("the cluster has a leader");

    cluster.nodes[leader].kill().expect("the leader was running");
    let listed = operator.admin().pins(Some(READ_TIMEOUT)).await.expect("the node answers");
    assert_eq!(listed.pins.len(), 1, "INV-PIN: acknowledged pins can be read without a leader");
    let renewed = operator.renew_pin([7; 16], ttl, Some(TIMEOUT)).await.expect("another leader takes over");
    assert_eq!((renewed.pinned_bytes, renewed.expires_at_ms > answer.expires_at_ms), (32 << 20, true));
    // A restarted node receives its pins from the cluster state.
    cluster.nodes[leader].launch().expect("the node restarts");
    cluster.nodes[replica_node].kill().expect("the node was running");
    cluster.nodes[replica_node].launch().expect("the node restarts");
    for node in &mut cluster.nodes {
        node.wait_ready(TIMEOUT).await.expect("the cluster is whole again");
    }
    let writer = cluster.client(replica_node).await.expect("the node answers");
    let metric = wait_pinned(&cluster, replica_node, 32 << 20).await;
    assert!(metric.is_ok(), "{metric:?}");
    fill_store(&writer, 100, len).await;
    assert_eq!(count_hits(&writer, &pinned, len).await, 32, "pinned blocks are never evicted");
    assert_eq!(
        count_hits(&writer, &retained, len).await,
        32,
        "blocks with a higher priority are evicted later"
    );
    assert!(count_hits(&writer, &plain, len).await < 32, "other blocks were evicted");

    assert_eq!(operator.unpin([7; 16], None).await, Ok(true));
    assert_eq!(operator.unpin([7; 16], None).await, Ok(false), "INV-IDEMPOTENT");
    wait_until("unpinned blocks are evicted", async || {
        fill_store(&writer, 200, len).await;
        count_hits(&writer, &pinned, len).await < 32
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn blocks_that_are_put_after_their_pin_count_with_their_real_size() {
    let node = NodeOptions {
        host_capacity: "128MiB".into(),
        nvme_capacity: "256MiB".into(),
        ..NodeOptions::default()
    };
    let cluster = start_nodes_with(1, node).await;
    let client = cluster.client(0).await.expect("the node answers");
    let (len, blocks) = (1 << 20, chain(30, 33));
    let mut spec =
        client.admin().namespaces().await.expect("the node answers").remove(0).spec.expect("one is listed");
    spec.pin_quota_bytes = (4 * len + SECTOR_BYTES) as u64;
    assert_eq!(client.admin().put_namespace(spec).await, Ok(true));
    put_all(&client, &sub_chain(&blocks, 0..1), 1, AckLevel::Durable).await.expect("stored");
    let pinned =
        client.pin([1; 16], &blocks, Duration::from_secs(3_600), None).await.expect("within the quota");
    assert_eq!((pinned.pinned_bytes, pinned.absent_blocks), (33 * SECTOR_BYTES as u64, 32));
    wait_pinned(&cluster, 0, SECTOR_BYTES).await.expect("the tiny block is pinned");
    put_all(&client, &sub_chain(&blocks, 1..33), len, AckLevel::Durable).await.expect("stored");
    fill_store(&client, 400, len).await;
    wait_pinned(&cluster, 0, 4 * len + SECTOR_BYTES)
        .await
        .expect("INV-TENANT: the quota is pinned, and no more");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_put_without_retention_uses_the_namespace_default() {
    let node = NodeOptions {
        host_capacity: "128MiB".into(),
        nvme_capacity: "256MiB".into(),
        ..NodeOptions::default()
    };
    let cluster = start_nodes_with(1, node).await;
    let client = cluster.client(0).await.expect("the node answers");
    let len = 1 << 20;
    let (valued, plain) = (chain(20, 32), chain(21, 32));
    let namespaces = client.admin().namespaces().await.expect("the node answers");
    let mut spec = namespaces[0].spec.clone().expect("the default namespace is always there");
    spec.default_priority = 90;
    assert_eq!(client.admin().put_namespace(spec.clone()).await, Ok(true));
    put_all(&client, &valued, len, AckLevel::Durable).await.expect("stored");
    spec.default_priority = u32::from(Priority::DEFAULT.value());
    assert_eq!(client.admin().put_namespace(spec).await, Ok(true));
    put_all(&client, &plain, len, AckLevel::Durable).await.expect("stored");
    fill_store(&client, 300, len).await;
    assert_eq!(
        count_hits(&client, &valued, len).await,
        32,
        "blocks with a higher priority are evicted later"
    );
    assert!(count_hits(&client, &plain, len).await < 32, "other blocks were evicted");
}

/// Puts more blocks than fit on the node.
async fn fill_store(client: &Client, seed: u64, len: usize) {
    for seed in seed..seed + 6 {
        put_all(client, &chain(seed, 64), len, AckLevel::Durable)
            .await
            .expect("a full store evicts older blocks");
    }
}

async fn count_hits(client: &Client, chain: &Chain, len: usize) -> usize {
    get_all(client, chain, len, TIMEOUT).await.expect("all bytes are correct").hits.len()
}

/// Waits until the store of a node has pinned exactly `bytes`.
async fn wait_pinned(cluster: &TestCluster, index: usize, bytes: usize) -> anyhow::Result<()> {
    let port = cluster.nodes[index].http_port;
    TestCluster::wait_until("the store has applied the pins", TIMEOUT, async || {
        let metrics = hearth_harness::http_get(port, "/metrics", TIMEOUT).await;
        let wanted = format!("hearth_pinned_bytes {bytes}");
        metrics.is_ok_and(|(_, metrics)| metrics.lines().any(|line| line == wanted))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_claims_pins_and_retentions_are_refused() {
    let cluster = start_nodes(1).await;
    let client = cluster.client(0).await.expect("the node answers");
    let some = chain(3, 2);
    for ttl in [Duration::ZERO, Duration::from_millis(99), Duration::from_secs(601), Duration::MAX] {
        let refused =
            client.claims().claim(&some, b"a", ttl, None).await.expect_err("the duration is out of range");
        assert_eq!(refusal_reason(refused), RefusalReason::Malformed, "{ttl:?}");
    }
    for claimant in [&b""[..], &[7; 129]] {
        let refused =
            client.claims().claim(&some, claimant, TIMEOUT, None).await.expect_err("the claimant is invalid");
        assert_eq!(refusal_reason(refused), RefusalReason::Malformed);
    }
    let ttl = Duration::from_secs(60);
    let absent = client.pin([1; 16], &some, ttl, None).await.expect_err("the blocks are not stored");
    assert!(absent.to_string().contains("put the blocks first"), "{absent}");
    put_all(&client, &some, BLOCK, AckLevel::Host).await.expect("stored");
    for ttl in [Duration::ZERO, Duration::from_secs(31 * 24 * 3_600)] {
        let refused = client.pin([1; 16], &some, ttl, None).await.expect_err("the duration is out of range");
        assert_eq!(refusal_reason(refused), RefusalReason::Malformed, "{ttl:?}");
    }
    let unknown = client.renew_pin([1; 16], ttl, None).await.expect_err("the pin does not exist");
    assert_eq!(refusal_reason(unknown), RefusalReason::UnknownPin);
    let pinned = client.pin([1; 16], &some, ttl, None).await.expect("a node knows its own blocks");
    assert_eq!(pinned.pinned_bytes, 2 * BLOCK as u64);
    let mut default =
        client.admin().namespaces().await.expect("the node answers").remove(0).spec.expect("one is listed");
    default.pin_quota_bytes = 3 * BLOCK as u64;
    assert_eq!(client.admin().put_namespace(default).await, Ok(true));
    let refused = client.pin([2; 16], &some, ttl, None).await.expect_err("over the quota");
    assert!(refused.to_string().contains("raise its pin quota"), "{refused}");
    assert_eq!(refusal_reason(refused), RefusalReason::Quota);
    let listed = client.admin().pins(None).await.expect("the node answers");
    assert_eq!((listed.pins.len(), listed.pinned_bytes), (1, 2 * BLOCK as u64));
    let absurd = Retention { priority: Priority::MAX, duration_ms: Some(u64::MAX) };
    let refused = client.set_retention(&some, absurd, None).await.expect_err("the duration is out of range");
    assert!(matches!(refused, CallError::Request(_)), "{refused:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_majority_calls_fail_in_time_and_engines_compute() {
    let mut cluster = start_nodes(3).await;
    let client = cluster.client(0).await.expect("node 0 answers");
    for node in &mut cluster.nodes[1..] {
        node.kill().expect("the node was running");
    }
    let some = chain(4, 2);
    let timeout = Duration::from_millis(900);
    let claim = client.claims().claim(&some, b"a", TIMEOUT, Some(timeout));
    let (overrun, claim) = measure_overrun(timeout, claim).await;
    let error = claim.expect_err("there is no majority");
    assert!(matches!(error, CallError::Unavailable { .. } | CallError::Unknown { .. }), "{error:?}");
    assert!(overrun <= OVERRUN_MAX, "INV-DEADLINE: {overrun:?}");
    let decision = client.claims().single_flight(&some, b"a", TIMEOUT, Some(timeout));
    let (overrun, decision) = measure_overrun(timeout, decision).await;
    assert_eq!(decision, PrefillDecision::ComputeUnclaimed, "INV-HARMLESS");
    assert!(overrun <= OVERRUN_MAX, "INV-DEADLINE: {overrun:?}");
    // The client pauses a node that does not answer. Any later answer must end the pause, also an error.
    cluster.nodes[0].pause().expect("the node is running");
    client.admin().pins(Some(timeout)).await.expect_err("the node is suspended");
    cluster.nodes[0].resume().expect("the node is running");
    // After the node knows that the group has no leader, the outcome is certain and the error contains the reason.
    wait_until("the error reports the missing leader", async || {
        let error = client.unpin([1; 16], Some(timeout)).await.expect_err("there is no majority");
        matches!(&error, CallError::Unavailable { .. }) && error.to_string().contains("no leader of group 0")
    })
    .await;
    assert_eq!(
        client.admin().pins(Some(READ_TIMEOUT)).await.expect("the node returns its own state").pins.len(),
        0
    );
}

fn json(address: &str, arguments: &[&str]) -> Value {
    let arguments = [arguments, &["-o", "json"]].concat();
    hearth_ok(address, &arguments).json()
}

#[tokio::test(flavor = "multi_thread")]
async fn every_node_manages_namespaces_pins_and_the_policy() {
    let cluster = start_nodes(3).await;
    let [here, there] = [0, 2].map(|index| cluster.nodes[index].control_address());
    let changed = |address: &str, arguments: &[&str]| json(address, arguments)["changed"] == true;
    let put = ["namespace", "put", "team-a", "--quota", "1GiB", "--pin-quota", "1MiB"];
    assert!(changed(&here, &put) && !changed(&here, &put), "INV-IDEMPOTENT");
    // The other node may have older data. It must change only `--replicas`, not reset the other settings.
    assert!(changed(&there, &["namespace", "put", "team-a", "--replicas", "2"]));
    let listed = json(&here, &["namespace", "list"]);
    let names: Vec<_> = listed["namespaces"].as_array().expect("a list").iter().map(|n| &n["name"]).collect();
    assert_eq!(names, ["default", "team-a"]);
    let team = &listed["namespaces"][1];
    assert_eq!((&team["pin_quota_bytes"], &team["replicas"]), (&Value::from(1 << 20), &Value::from(2)));
    assert!(hearth(&there, &["namespace", "list"]).out.contains("team-a"));
    assert!(changed(&here, &["namespace", "delete", "team-a"]));
    hearth(&there, &["namespace", "delete", "team-a"]).assert_refused("no namespace \"team-a\"");
    hearth(&here, &["namespace", "delete", "default"]).assert_refused("cannot be deleted");
    hearth(&here, &["namespace", "put", "no spaces please"]).assert_refused("letters, digits");

    assert!(changed(&here, &["policy", "set", "--replicas", "2", "--ramp", "30"]));
    assert!(changed(&there, &["policy", "set", "--transfer-rate", "1MiB"]));
    let policy = json(&here, &["policy", "show"]);
    assert_eq!(policy["replicas"], 2);
    assert_eq!(policy["ramp_ms"], 30_000);
    assert_eq!(policy["transfer_bytes_per_second"], 1 << 20);
    assert!(hearth(&here, &["policy", "show"]).out.contains("30 s"));
    hearth(&here, &["policy", "set", "--replicas", "99"])
        .assert_refused(&format!("at most {REPLICAS_MAX} replicas"));

    let folder = tempfile::tempdir().expect("a temporary folder");
    let file = folder.path().join("kv.bin");
    std::fs::write(&file, [7; 3_000]).expect("writable");
    let hashes = ["aa".repeat(16), "bb".repeat(16), "cc".repeat(16)];
    let path = file.to_str().expect("a printable path");
    let put = ["put", path, "--block-bytes", "1500", "--hash", &hashes[0], "--hash", &hashes[1]];
    assert_eq!(hearth(&here, &put).code, Some(0));
    let pin = ["pin", &hashes[0], &hashes[1], &hashes[2], "--ttl", "600"];
    let pinned = json(&here, &pin);
    let id = pinned["pin_id"].as_str().expect("a name");
    assert_eq!((&pinned["absent_blocks"], &pinned["pinned_bytes"]), (&1.into(), &(3 * SECTOR_BYTES).into()));
    assert_eq!(json(&here, &pin)["pin_id"], id, "the same blocks renew the same pin");
    let pins = json(&here, &["pins"]);
    assert_eq!((&pins["pins"][0]["pin_id"], &pins["pins"][0]["blocks"]), (&id.into(), &3.into()));
    let table = hearth(&here, &["pins"]).out;
    let words: Vec<&str> = table.split_whitespace().collect();
    let seconds = words.windows(2).find_map(|pair| pair[0].parse().ok().filter(|_: &u32| pair[1] == "s"));
    assert!(seconds.is_some_and(|seconds| (500..=600).contains(&seconds)), "{table}");
    assert!(changed(&here, &["retain", &hashes[0], "--priority", "90", "--ttl", "60"]));
    let retained = hearth(&here, &["retain", &hashes[0], &hashes[2], "--priority", "90"]);
    assert!(
        retained.code == Some(3) && retained.out.contains("1 of 2 blocks are not stored"),
        "{}",
        retained.all_text()
    );
    let demoted = json(&here, &["demote", &hashes[0], &hashes[1], "--first-block", "1"]);
    assert_eq!(demoted, serde_json::json!({ "demoted": 1, "not_stored": 0, "unknown": 0 }));
    assert_eq!(hearth(&here, &["demote", &hashes[2]]).code, Some(3), "it is not stored");
    assert!(changed(&there, &["unpin", id]) && !changed(&there, &["unpin", id]));
    hearth(&here, &["pin", &hashes[0], "--ttl", "0"]).assert_refused("a pin lasts");
    hearth(&here, &["unpin", "xyz"]).assert_refused("32 hexadecimal digits");
    assert!(hearth(&here, &["namespace", "put", "default", "--pin-quota", "1000B"]).code == Some(0));
    hearth(&here, &pin).assert_refused("may pin 1000 bytes");
}
