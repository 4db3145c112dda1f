//! Tests of the pool: several nodes have the capacity, the quotas and the bandwidth of one cache.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::{Duration, Instant};

use hearth_client::{
    BlockBuf, Chain, Client, ClientConfig, GetOptions, GetResult, PutBlock, PutOptions, PutResult, new_trace,
    with_trace,
};
use hearth_harness::blocks::{blocks, chain, get_all, put_all};
use hearth_harness::{ClusterOptions, NodeOptions, TIMEOUT, TestCluster, client_config};
use hearth_proto::limits::SECTOR_BYTES;
use hearth_proto::{AckLevel, BlockKind, Tier, v1};

use super::small_nodes::{BLOCKS, MIB, assert_readable, count_durable, put_chains, small_node};
use crate::support::{hearth_ok, wait_until, wait_visible};

/// Time by which an eviction for a quota can follow its cause: three seconds after a move, and two reports.
const EVICTION_DELAY: Duration = Duration::from_secs(4);

/// Starts nodes with these capacities of memory and disk, in MiB.
async fn start(capacities: &[(usize, usize)]) -> TestCluster {
    let node = |index: usize| NodeOptions {
        host_capacity: format!("{}MiB", capacities[index].0),
        nvme_capacity: format!("{}MiB", capacities[index].1),
        ..small_node(&[])
    };
    let cluster =
        TestCluster::start_each(ClusterOptions { nodes: capacities.len(), ..Default::default() }, node).await;
    let cluster = cluster.expect("the nodes start");

    // A node that is smaller than the others only votes.
    let largest = capacities.iter().max();
    let storing: Vec<usize> =
        (0..capacities.len()).filter(|index| capacities.get(*index) == largest).collect();
    for &index in &storing {
        wait_until("the node knows the space of the others", async || {
            status(&cluster, index).await.1.target_node_ids.len() == storing.len() - 1
        })
        .await;
    }
    cluster
}

/// Counts the blocks that are stored in any tier, without using them.
async fn count_stored(client: &Client, seeds: Range<u64>) -> usize {
    let mut count = 0;
    for seed in seeds {
        let located = client.locate(&chain(seed, BLOCKS), None).await;
        count += located.replicas().iter().filter(|replicas| !replicas.is_empty()).count();
    }
    count
}

async fn status(cluster: &TestCluster, index: usize) -> (v1::StoreStatus, v1::PoolStatus) {
    let status = cluster.status(index).await.expect("the node answers");
    (status.store.unwrap_or_default(), status.pool.unwrap_or_default())
}

async fn count_on_disks(cluster: &TestCluster) -> u64 {
    let mut blocks = 0;
    for index in 0..cluster.nodes.len() {
        blocks += status(cluster, index).await.0.nvme_blocks;
    }
    blocks
}

/// Counts the blocks that remain after the evictions for a quota.
async fn count_within_quota(cluster: &TestCluster, quota_mib: u64) -> u64 {
    let (mut blocks, mut changed_at) = (0, Instant::now());
    wait_until("the quota holds and evictions have ended", async || {
        let current = count_on_disks(cluster).await;
        if current != blocks {
            (blocks, changed_at) = (current, Instant::now());
        }
        blocks <= quota_mib && changed_at.elapsed() > EVICTION_DELAY
    })
    .await;
    blocks
}

async fn set_quota(client: &Client, quota_mib: u64) {
    let spec = v1::NamespaceSpec {
        name: "default".into(),
        quota_bytes: quota_mib << 20,
        default_priority: 35,
        ..Default::default()
    };
    client.admin().put_namespace(spec).await.expect("the cluster has a leader");
}

#[tokio::test(flavor = "multi_thread")]
async fn one_writer_uses_the_capacity_of_all_nodes() {
    for (capacities, ack) in [([(128, 128); 4], AckLevel::Durable), ([(128, 0); 4], AckLevel::Host)] {
        let cluster = start(&capacities).await;
        let client = cluster.client(0).await.expect("the node answers");
        put_chains(&client, 0..20, ack).await;
        assert_eq!(status(&cluster, 0).await.0.puts, 80, "puts stay on the local node while it has space");
        let early_lookup = client.locate(&chain(0, BLOCKS), None).await;
        put_chains(&client, 20..80, ack).await;
        wait_until("all 320 blocks are stored", async || count_stored(&client, 0..80).await == 320).await;

        let has_drives = ack == AckLevel::Durable;
        if !has_drives {
            let home = cluster.node_id(0).await.expect("the node has an id");
            wait_until("the oldest chain has moved", async || {
                let lookup = client.locate(&chain(0, BLOCKS), None).await;
                lookup.replicas().iter().flatten().all(|replica| replica.node.0 != home)
            })
            .await;
        }
        let buffers = (0..BLOCKS).map(|index| (index, BlockBuf::with_capacity(MIB))).collect();
        let is_hit = |_, result| {
            assert!(matches!(result, GetResult::Hit(_)), "a lookup from before the move: {result:?}");
        };
        client.get(&early_lookup, buffers, GetOptions::default(), is_hit).await.expect("valid");
        for seed in 0..80 {
            let got =
                get_all(&client, &chain(seed, BLOCKS), MIB, TIMEOUT).await.expect("all bytes are correct");
            assert_eq!(got.misses, [], "chain {seed}");
        }
        let cache =
            &hearth_ok(&cluster.nodes[1].control_address(), &["status", "-o", "json"]).json()["cache"];
        assert_eq!(cache["capacity_bytes"], 512 * MIB, "{cache}");
        let moved_bytes_max = if has_drives { 0 } else { 320 * MIB as u64 };
        assert!(cache["moved_bytes"].as_u64() <= Some(moved_bytes_max), "{cache}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn full_nodes_write_each_block_once_and_the_status_shows_it() {
    const NODES: u64 = 4;
    const ROUNDS: u64 = 80;
    let cluster = start(&[(128, 128); NODES as usize]).await;
    let mut engines = Vec::new();
    for index in 0..cluster.nodes.len() {
        engines.push(cluster.client(index).await.expect("the node answers"));
    }
    // In each round, every engine loads two of its earlier prompts and stores a new one. A node is full after 32 rounds.
    for round in 0..ROUNDS {
        let turns = engines.iter().zip(0..).map(async |(client, engine): (&Client, u64)| {
            for earlier in [round.saturating_sub(3), round.saturating_sub(20)] {
                let prompt = chain(earlier * NODES + engine, BLOCKS);
                get_all(client, &prompt, MIB, TIMEOUT).await.expect("all bytes are correct");
            }
            let seed = round * NODES + engine;
            put_chains(client, seed..seed + 1, AckLevel::Durable).await;
        });
        futures::future::join_all(turns).await;
    }

    let mut written_bytes = 0;
    for index in 0..cluster.nodes.len() {
        written_bytes += status(&cluster, index).await.0.nvme_written_bytes;
    }
    assert_eq!(written_bytes, NODES * ROUNDS * (BLOCKS * (MIB + SECTOR_BYTES)) as u64);
    let address = cluster.nodes[0].control_address();
    wait_until("the nodes have counted their last writes", async || {
        hearth_ok(&address, &["status"]).out.contains("drive writes  1.00 bytes per byte put")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_graceful_shutdown_writes_the_snapshots_that_are_not_superseded() {
    let mut cluster = start(&[(128, 128)]).await;
    let client = cluster.client(0).await.expect("the node answers");
    let kinds = [BlockKind::DueSnapshot, BlockKind::TransientSnapshot, BlockKind::TransientSnapshot];
    let snapshots: Vec<Chain> = (0..).zip(kinds).map(|(seed, kind)| chain(seed, 1).of_kind(kind)).collect();
    for snapshot in &snapshots {
        client.put(snapshot, &blocks(snapshot, MIB), PutOptions::default()).await.expect("valid");
    }
    client.demote(&snapshots[1], 0, None).await;
    wait_until("the due snapshot is written", async || count_on_disks(&cluster).await == 1).await;
    assert_eq!(status(&cluster, 0).await.0.pending_writes, 0);

    cluster.nodes[0].stop(TIMEOUT).await.expect("a clean stop");
    cluster.launch_all().await.expect("the node returns");
    let client = cluster.client(0).await.expect("the node answers");
    for (snapshot, stored_count) in snapshots.iter().zip([1, 0, 1]) {
        assert_eq!(client.locate(snapshot, None).await.held_prefix(), stored_count);
    }
}

/// Puts eight prompts at once through the first node, on which each of them fits alone. Returns the prompts, and the
/// number of blocks that went to that node.
async fn put_simultaneously(cluster: &TestCluster) -> (Vec<Chain>, usize) {
    let prompts: Vec<Chain> = (0..8).map(|seed| chain(seed, 24)).collect();
    let mut engines = Vec::new();
    // By default a put waits only a second for its node to name others, so a node that stalls would get all blocks.
    let put_query_timeout = TIMEOUT;
    for prompt in &prompts {
        let config = ClientConfig { put_query_timeout, ..client_config(cluster.seeds(0)) };
        let client = Client::connect(config).await.expect("the node answers");
        client.lookup(prompt, None).await;
        // One task drives all puts. If it filled blocks between them, their lookups would pass their deadlines.
        engines.push((client, prompt, blocks(prompt, MIB)));
    }
    let local_node = cluster.node_id(0).await.expect("the node has an id");
    // The lookup at the first node gets at most a twelfth of the time of its put.
    let options = PutOptions { timeout: Some(10 * TIMEOUT), ..PutOptions::default() };
    let puts = engines.iter().map(|(client, prompt, blocks)| client.put(prompt, blocks, options));
    let results = futures::future::try_join_all(puts).await.expect("valid").concat();
    let is_own =
        |result: &&PutResult| matches!(result, PutResult::Stored { node, .. } if node.0 == local_node);
    let own_blocks = results.iter().filter(is_own).count();
    (prompts, own_blocks)
}

#[tokio::test(flavor = "multi_thread")]
async fn simultaneous_puts_evict_nothing_while_the_pool_has_space() {
    const NODE_BLOCKS: usize = 127;
    for capacities in [(128, 0), (256, 128)] {
        let cluster = start(&[capacities; 4]).await;
        let (prompts, own_blocks) = put_simultaneously(&cluster).await;
        assert!(
            own_blocks <= NODE_BLOCKS,
            "the local node holds {NODE_BLOCKS} blocks, and received {own_blocks}"
        );
        let client = cluster.client(0).await.expect("the node answers");
        for prompt in &prompts {
            wait_visible(&client, prompt).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_prompt_is_evicted_from_its_end_although_its_request_stores_the_end_last() {
    let cluster = start(&[(128, 0)]).await;
    let client = cluster.client(0).await.expect("the node answers");
    let prompt = chain(0, 100);
    let mut trace = Some(new_trace());
    for (first, end) in [(0, 40), (40, 70), (70, 100)] {
        // The last part belongs to a second request, which only looks the others up.
        if end == 100 {
            trace = client.lookup(&prompt, None).await.trace();
        }
        // The engine computes for several ticks of the store's clock.
        tokio::time::sleep(Duration::from_millis(200)).await;
        let blocks: Vec<PutBlock> = (first..end).map(|index| PutBlock::new(index, vec![0; MIB])).collect();
        with_trace(trace, client.put(&prompt, &blocks, PutOptions::default())).await.expect("valid");
    }
    put_chains(&client, 1..16, AckLevel::Host).await;
    let located = client.locate(&prompt, None).await;
    let stored_count = located.replicas().iter().filter(|replicas| !replicas.is_empty()).count();
    assert!((1..100).contains(&stored_count), "{stored_count} blocks are left");
    assert_eq!(located.held_prefix(), stored_count);
}

#[tokio::test(flavor = "multi_thread")]
async fn new_blocks_replace_the_oldest_of_the_cluster_but_no_pinned_ones() {
    let cluster = start(&[(128, 128); 3]).await;
    let clients =
        [cluster.client(0).await, cluster.client(1).await].map(|client| client.expect("the node answers"));
    put_chains(&clients[1], 0..1, AckLevel::Durable).await;
    clients[1].pin([1; 16], &chain(0, BLOCKS), Duration::from_secs(600), None).await.expect("pinned");
    put_chains(&clients[1], 1..88, AckLevel::Durable).await;
    // The old blocks have to be clearly older than the new ones will be at their move.
    tokio::time::sleep(Duration::from_secs(3)).await;
    put_chains(&clients[0], 100..164, AckLevel::Durable).await;
    let new = count_stored(&clients[0], 100..164).await;
    assert!(new > 192, "{new} of 256 new blocks are stored, and one node holds 127");
    assert_eq!(count_stored(&clients[0], 0..1).await, BLOCKS, "INV-PIN");
    let age = || {
        hearth_ok(&cluster.nodes[0].control_address(), &["status", "-o", "json"]).json()["cache"]["eviction_age_s"].as_f64()
    };
    wait_until("the status has the eviction age", async || age() > Some(1.0)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_quota_applies_to_the_whole_cluster() {
    let cluster = start(&[(128, 128); 3]).await;
    let clients =
        [cluster.client(0).await, cluster.client(1).await].map(|client| client.expect("the node answers"));
    set_quota(&clients[0], 96).await;
    put_chains(&clients[0], 0..40, AckLevel::Durable).await;
    let blocks = count_within_quota(&cluster, 96).await;
    assert!((88..=96).contains(&blocks), "one writer has {blocks} MiB of a quota of 96");

    // A writer on another node takes the quota over, because its blocks are newer.
    let mut seeds = 100..;
    wait_until("the new blocks have half of the quota", async || {
        let seed = seeds.next().expect("the range has no end");
        put_chains(&clients[1], seed..seed + 1, AckLevel::Durable).await;
        tokio::time::sleep(Duration::from_millis(100)).await;
        status(&cluster, 1).await.0.nvme_blocks >= 48
    })
    .await;
    wait_until("the quota holds", async || count_on_disks(&cluster).await <= 96).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_or_lower_quota_evicts_only_the_excess() {
    let cluster = start(&[(128, 128); 3]).await;
    for (index, seeds) in [0..16, 16..32, 32..48].into_iter().enumerate() {
        put_chains(&cluster.client(index).await.expect("the node answers"), seeds, AckLevel::Durable).await;
    }
    let client = cluster.client(0).await.expect("the node answers");
    for quota_mib in [128, 32] {
        set_quota(&client, quota_mib).await;
        let blocks = count_within_quota(&cluster, quota_mib).await;
        // 1/32 stays unused, and each node rounds down to whole blocks.
        assert!(blocks >= quota_mib * 31 / 32 - 3, "{blocks} blocks of 1 MiB in {quota_mib} MiB");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn voters_receive_no_blocks_and_readers_get_copies_of_popular_ones() {
    let cluster = start(&[(128, 0), (128, 128), (128, 128)]).await;
    let popular = chain(1, BLOCKS);
    let stored_on =
        put_all(&cluster.client(0).await.expect("the node answers"), &popular, MIB, AckLevel::Host).await;
    let ids = [cluster.node_id(1).await, cluster.node_id(2).await].map(|id| id.expect("the node has an id"));
    let holder = stored_on.expect("stored").first().and_then(|node| ids.iter().position(|id| *id == node.0));
    let other = 2 - holder.expect("the voter's client has put the blocks on another node");

    // Shared memory would reach the node with the blocks too.
    let config = ClientConfig { socket_dir: None, ..client_config(cluster.seeds(other)) };
    let reader = Client::connect(config).await.expect("the node answers");
    wait_visible(&reader, &popular).await;
    for _ in 0..8 {
        reader.lookup(&popular, None).await;
    }
    assert_eq!(status(&cluster, other).await.0.puts, 0, "lookups alone do not make blocks popular");
    wait_until("the reader's local node serves all blocks", async || {
        let results = reader.get_chain(&popular, MIB, GetOptions::default()).await;
        let node_of = |result: &GetResult| if let GetResult::Hit(hit) = result { hit.node.0 } else { 0 };
        results.iter().map(node_of).collect::<BTreeSet<_>>() == BTreeSet::from([ids[other - 1]])
    })
    .await;
    wait_until("the copies are counted", async || {
        status(&cluster, other).await.1.popular_copy_bytes == (BLOCKS * MIB) as u64
    })
    .await;
    assert_eq!(status(&cluster, other).await.0.nvme_blocks, 0, "copies take nothing from the capacity");
    wait_until("the copies have cooled down", async || status(&cluster, other).await.0.host_blocks == 0)
        .await;
    assert_eq!((count_stored(&reader, 1..2).await, status(&cluster, 0).await.0.puts), (BLOCKS, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cold_node_takes_only_the_victims_of_the_pool_and_returns_those_that_are_used() {
    let node = |index: usize| match index {
        0 => NodeOptions { nvme_capacity: "256MiB".into(), ..small_node(&[]) },
        _ => NodeOptions { nvme_capacity: "1GiB".into(), ..small_node(&["--cold"]) },
    };
    let cluster = TestCluster::start_each(ClusterOptions { nodes: 2, ..Default::default() }, node).await;
    let cluster = cluster.expect("the nodes start");
    let client = cluster.client(0).await.expect("the node answers");
    put_chains(&cluster.client(1).await.expect("the node answers"), 0..1, AckLevel::Durable).await;
    // The first chain becomes the oldest by several ticks of the store's clock.
    tokio::time::sleep(Duration::from_millis(200)).await;
    put_chains(&client, 1..60, AckLevel::Durable).await;
    assert_eq!(status(&cluster, 1).await.0.puts, 0, "not even its own client puts blocks there");

    for seed in 60..80 {
        put_chains(&client, seed..seed + 1, AckLevel::Durable).await;
        wait_until("the next put fits", async || status(&cluster, 0).await.0.nvme_blocks <= 248).await;
    }
    wait_until("no block is lost", async || count_stored(&client, 0..80).await == 320).await;

    let located = client.locate(&chain(0, BLOCKS), None).await;
    assert!(located.replicas().iter().flatten().all(|replica| replica.tier == Tier::Remote), "{located:?}");
    let buffers = vec![(0, BlockBuf::with_capacity(MIB))];
    let is_remote = |_, result| assert!(matches!(result, GetResult::Hit(hit) if hit.tier == Tier::Remote));
    client.get(&located, buffers, GetOptions::default(), is_remote).await.expect("valid");

    assert_readable(&client, [0]).await;
    wait_until("the used chain is back on the disk", async || count_durable(&client, [0]).await == BLOCKS)
        .await;
}
