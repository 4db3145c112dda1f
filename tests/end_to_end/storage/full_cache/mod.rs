//! Tests of full caches: a block keeps its rank on every replica, in a drain and across a restart (INV-RANK).

mod shares;

use std::ops::Range;
use std::time::Duration;

use hearth_client::{BlockBuf, Client, GetOptions, GetResult};
use hearth_harness::blocks::chain;
use hearth_harness::{ClusterOptions, FakeClock, NodeOptions, NodeProcess, TIMEOUT, TestCluster};
use hearth_proto::{AckLevel, Priority, Retention, v1};

use super::small_nodes::{
    BLOCKS, MIB, assert_readable, count_durable, count_durable_on, put_chains, replica_nodes, small_node,
    wait_drained,
};
use crate::support::{start_nodes_with, wait_until, wait_visible_outside};

/// Time that makes blocks clearly older than later ones: many ticks of the eviction policy, and more than nodes need to
/// pass a use on.
const AGING: Duration = Duration::from_millis(1_500);
/// Pause after each chain that fills a cluster. On a fast machine, it keeps the eviction age far above the time that a use
/// needs to reach other nodes.
const FILL_PAUSE: Duration = Duration::from_millis(30);
const HOUR_MS: i64 = 3_600_000;

#[derive(Clone, Copy)]
enum ProcessEnd {
    Stop,
    Kill,
}

async fn connect(cluster: &TestCluster, home: usize) -> Client {
    cluster.client(home).await.expect("the node answers")
}

/// Reads a chain without a lookup that counts as a use, so that only the serving node observes a use.
async fn read_without_lookup(client: &Client, seed: u64) {
    let located = client.locate(&chain(seed, BLOCKS), None).await;
    let buffers = (0..BLOCKS).map(|index| (index, BlockBuf::with_capacity(MIB))).collect();
    let read = client.get(&located, buffers, GetOptions::default(), |index, result| {
        assert!(matches!(result, GetResult::Hit(_)), "block {index} of chain {seed}: {result:?}");
    });
    read.await.expect("the request is well formed");
}

async fn wait_two_replicas(client: &Client, seeds: Range<u64>) {
    for seed in seeds {
        wait_until(&format!("chain {seed} has two replicas"), async || {
            replica_nodes(client, &chain(seed, BLOCKS)).await.iter().all(|nodes| nodes.len() >= 2)
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn prompts_in_use_keep_two_replicas_and_survive_a_killed_node() {
    const READ: Range<u64> = 0..3;
    const LOOKED_UP: Range<u64> = 3..6;
    const UNUSED: Range<u64> = 6..9;
    // No search for missing replicas repairs the loss of a copy during the test.
    let mut cluster = start_nodes_with(3, small_node(&["--repair-grace-ms=600000"])).await;
    let policy = v1::ClusterPolicy { replicas: 2, ..Default::default() };
    cluster.set_policy(policy).await.expect("the policy is committed");
    let clients = [connect(&cluster, 0).await, connect(&cluster, 1).await, connect(&cluster, 2).await];
    wait_until("node 2 knows the policy", async || {
        let answer = clients[2].admin().policy().await.expect("node 2 answers");
        answer.policy.is_some_and(|policy| policy.replicas == 2)
    })
    .await;
    put_chains(&clients[2], READ.start..UNUSED.end, AckLevel::Durable).await;
    wait_two_replicas(&clients[0], READ.start..UNUSED.end).await;

    // The cluster holds 47 chains with two replicas each.
    for seed in 100..190 {
        put_chains(&clients[seed as usize % 3], seed..seed + 1, AckLevel::Durable).await;
        read_without_lookup(&clients[2], READ.start + seed % 3).await;
        clients[0].lookup(&chain(LOOKED_UP.start + seed % 3, BLOCKS), None).await;
        tokio::time::sleep(FILL_PAUSE).await;
    }
    wait_until("the unused chains are evicted", async || count_durable(&clients[0], UNUSED).await == 0).await;
    wait_two_replicas(&clients[0], READ.start..LOOKED_UP.end).await;

    cluster.nodes[2].kill().expect("node 2 was running");
    assert_readable(&clients[0], READ.start..LOOKED_UP.end).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn blocks_that_were_just_read_survive_a_restart() {
    check_ranks_survive(ProcessEnd::Stop, 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn blocks_that_were_just_read_survive_a_restart_with_an_earlier_clock() {
    check_ranks_survive(ProcessEnd::Stop, -HOUR_MS).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn blocks_that_were_just_read_survive_kill_9_with_an_earlier_clock() {
    check_ranks_survive(ProcessEnd::Kill, -HOUR_MS).await;
}

/// Waits until an otherwise idle node has saved all earlier uses. Reads the chain of `seed`, so that there is a use to save.
async fn wait_ranks_saved(node: &NodeProcess, client: &Client, seed: u64) {
    // The first write may have begun before the last use. The second one cannot.
    for _ in 0..2 {
        let bytes_before = index_log_bytes(node);
        wait_until("the node writes to its index", async || {
            read_without_lookup(client, seed).await;
            index_log_bytes(node) != bytes_before
        })
        .await;
    }
}

/// Returns the size of the write-ahead log of a node's index.
fn index_log_bytes(node: &NodeProcess) -> u64 {
    let files = node.data_dir().join("blocks/index.db").read_dir().expect("the node has an index");
    let logs = files.flatten().filter(|file| file.path().extension() == Some("log".as_ref()));
    logs.filter_map(|file| file.metadata().ok()).map(|metadata| metadata.len()).sum()
}

/// Reads the oldest blocks of a full node and restarts the node with a clock offset. Further puts must evict other blocks.
async fn check_ranks_survive(end: ProcessEnd, clock_offset_ms: i64) {
    const READ_CHAINS: usize = 8;
    let clock = FakeClock::find();
    let can_change_clock = clock.is_some();
    let mut cluster = start_nodes_with(1, NodeOptions { clock, ..small_node(&[]) }).await;
    let client = connect(&cluster, 0).await;
    put_chains(&client, 0..40, AckLevel::Durable).await;
    tokio::time::sleep(AGING).await;
    let mut stored_seeds = Vec::new();
    for seed in 0..40 {
        if count_durable(&client, [seed]).await == BLOCKS {
            stored_seeds.push(seed);
        }
    }
    assert!(stored_seeds.len() < 40, "the disk is full");
    let (read_seeds, unread_seeds) = stored_seeds.split_at(READ_CHAINS);
    for &seed in read_seeds {
        read_without_lookup(&client, seed).await;
    }

    let node = &mut cluster.nodes[0];
    match end {
        ProcessEnd::Stop => assert!(node.stop(TIMEOUT).await.expect("the node stops").success()),
        ProcessEnd::Kill => {
            // A crash loses the uses since the node has last saved its ranks.
            wait_ranks_saved(node, &client, read_seeds[0]).await;
            node.kill().expect("the node was running");
        }
    }
    if can_change_clock {
        node.set_clock(clock_offset_ms).expect("the clock can be changed");
    } else if clock_offset_ms != 0 {
        hearth_seeds::report_skip("a clock that jumps, which needs libfaketime");
    }
    node.launch().expect("the node restarts");
    node.wait_ready(TIMEOUT).await.expect("the node is ready again");

    // These puts replace about 80 of the 95 blocks that were not read.
    let client = connect(&cluster, 0).await;
    put_chains(&client, 100..120, AckLevel::Durable).await;
    // The memory was empty after the restart, so these blocks come from the disk.
    assert_readable(&client, read_seeds.iter().copied()).await;
    wait_until("blocks that were not read are evicted", async || {
        count_durable(&client, unread_seeds.iter().copied()).await < unread_seeds.len() * BLOCKS
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drain_of_old_blocks_evicts_almost_no_young_ones_and_keeps_pinned_ones() {
    // A separate cache accepts no moves, so the drained node has only the old blocks.
    let drained_young_count = check_drain(small_node(&["--separate-cache=true"])).await;
    assert_eq!(drained_young_count, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn in_the_drain_of_a_pooled_node_only_its_young_blocks_evict_young_ones() {
    check_drain(small_node(&[])).await;
}

/// Fills a node that has `drained_options` with old blocks and two other nodes with young ones, and drains the first.
/// Its old blocks must evict almost no young ones. Returns the number of young blocks that had moved to it before.
async fn check_drain(drained_options: NodeOptions) -> usize {
    const PINNED_SEED: u64 = 0;
    const YOUNG: Range<u64> = 100..158;
    /// A node may make space for the pinned chain, or for its own next puts, when only young blocks are left on it.
    const LOST_BLOCKS_MAX: usize = 3 * BLOCKS;
    let node_options = |index| if index == 2 { drained_options.clone() } else { small_node(&[]) };
    let options = ClusterOptions { nodes: 3, ..ClusterOptions::default() };
    let mut cluster = TestCluster::start_each(options, node_options).await.expect("the nodes start");
    let drained = cluster.node_id(2).await.expect("the node has an id");

    let pinned = chain(PINNED_SEED, BLOCKS);
    let old_writer = cluster.put_on(2, &pinned, MIB, AckLevel::Durable).await.expect("stored on node 2");
    old_writer.pin([1; 16], &pinned, Duration::from_secs(600), None).await.expect("pinned");
    put_chains(&old_writer, 1..30, AckLevel::Durable).await;
    tokio::time::sleep(AGING).await;

    // The 232 young blocks fit on the two remaining nodes, but not together with the 120 old ones.
    let clients = [connect(&cluster, 0).await, connect(&cluster, 1).await];
    for seed in YOUNG {
        put_chains(&clients[seed as usize % 2], seed..seed + 1, AckLevel::Durable).await;
        tokio::time::sleep(FILL_PAUSE).await;
    }
    let young_before = count_durable(&clients[0], YOUNG).await;
    assert!(young_before > 200, "only {young_before} young blocks are stored before the drain");

    cluster.set_draining(2, true).await.expect("the drain begins");
    // A draining node accepts no further moves, and keeps its copies for the first five seconds.
    let drained_young_count = count_durable_on(&clients[0], YOUNG, |node| node == drained).await;
    wait_drained(&cluster).await;
    let young_after = count_durable_on(&clients[1], YOUNG, |node| node != drained).await;
    // A drain spreads its blocks over the nodes, and each node evicts its own oldest ones. A young block can therefore
    // replace another young one, although the other node has old blocks.
    assert!(
        young_after + drained_young_count + LOST_BLOCKS_MAX >= young_before,
        "{young_after} of {young_before} young blocks remain, and the drained node had {drained_young_count}"
    );
    // Otherwise, each eviction on another node would leave the last copy of a block here, and prolong the drain.
    wait_until("the drained node has given up its copies", async || {
        let mut nodes_by_block = Vec::new();
        for seed in (1..30).chain(YOUNG) {
            nodes_by_block.extend(replica_nodes(&clients[1], &chain(seed, BLOCKS)).await);
        }
        nodes_by_block.iter().all(|nodes| !nodes.contains(&drained))
    })
    .await;

    cluster.nodes[2].kill().expect("node 2 was running");
    wait_visible_outside(&clients[0], &pinned, drained).await;
    assert_readable(&clients[0], [PINNED_SEED]).await;
    drained_young_count
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lookup_is_a_use_and_locating_is_none() {
    const LOOKED_UP_SEED: u64 = 0;
    const LOCATED_SEED: u64 = 1;
    let cluster = start_nodes_with(1, small_node(&[])).await;
    let client = connect(&cluster, 0).await;
    put_chains(&client, 0..2, AckLevel::Durable).await;
    // The disk holds 31 chains.
    for seed in 100..164 {
        client.lookup(&chain(LOOKED_UP_SEED, BLOCKS), None).await;
        client.locate(&chain(LOCATED_SEED, BLOCKS), None).await;
        put_chains(&client, seed..seed + 1, AckLevel::Durable).await;
        tokio::time::sleep(FILL_PAUSE).await;
    }
    wait_until("the located chain is evicted", async || count_durable(&client, [LOCATED_SEED]).await == 0)
        .await;
    assert_eq!(count_durable(&client, [LOOKED_UP_SEED]).await, BLOCKS);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retention_protects_a_block_that_is_put_later_on_another_node() {
    const RETAINED_SEED: u64 = 0;
    const PLAIN_SEED: u64 = 1;
    let cluster = start_nodes_with(2, small_node(&[])).await;
    let gateway = connect(&cluster, 0).await;
    let retained = chain(RETAINED_SEED, BLOCKS);
    let retention = Retention { priority: Priority::new(90).expect("in range"), duration_ms: Some(600_000) };
    gateway.set_retention(&retained, retention, None).await.expect("node 0 keeps the retention");

    let engine = cluster.put_on(1, &retained, MIB, AckLevel::Durable).await.expect("stored on node 1");
    // Without its retention, the first chain would be evicted before the second.
    tokio::time::sleep(AGING).await;
    put_chains(&engine, PLAIN_SEED..PLAIN_SEED + 1, AckLevel::Durable).await;
    // The cluster holds 63 chains.
    for seed in 100..190 {
        put_chains(&engine, seed..seed + 1, AckLevel::Durable).await;
        tokio::time::sleep(FILL_PAUSE).await;
    }
    wait_until("the plain chain is evicted", async || count_durable(&engine, [PLAIN_SEED]).await == 0).await;
    assert_eq!(count_durable(&engine, [RETAINED_SEED]).await, BLOCKS);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drain_into_full_nodes_ends_beside_a_cold_node() {
    let flags: [&[&str]; 3] = [&["--separate-cache"], &[], &["--cold"]];
    let options = ClusterOptions { nodes: 3, ..ClusterOptions::default() };
    let mut cluster =
        TestCluster::start_each(options, |index| small_node(flags[index])).await.expect("the nodes start");
    put_chains(&connect(&cluster, 1).await, 0..8, AckLevel::Durable).await;
    tokio::time::sleep(AGING).await;
    put_chains(&connect(&cluster, 0).await, 100..140, AckLevel::Durable).await;
    cluster.set_draining(1, true).await.expect("the drain begins");
    wait_drained(&cluster).await;
}
