//! Tests of puts and gets through all nodes, and of durable blocks after restarts.

use hearth_client::{GetOptions, GetResult, PrefetchResult, PrefetchTarget, RequestError};
use hearth_harness::blocks::{chain, get_all, get_when_listed, put_all};
use hearth_harness::{NodeOptions, TIMEOUT};
use hearth_proto::{AckLevel, NodeId, Tier};
use hearth_workload::content;
use tokio::task::{JoinSet, LocalSet};

use crate::support::{start_nodes, start_nodes_with, wait_visible, wait_visible_outside};

const BLOCK: usize = 64 << 10;

#[tokio::test(flavor = "multi_thread")]
async fn a_block_put_on_one_node_is_readable_through_every_node() {
    let cluster = start_nodes(3).await;
    let chain = self::chain(1, 200);
    let writer = cluster.client(0).await.expect("node 0 answers");
    put_all(&writer, &chain, BLOCK, AckLevel::Host).await.expect("every block is stored");
    for through in 0..3 {
        wait_visible(&cluster.client(through).await.expect("the node answers"), &chain).await;
        let reader = cluster.client(through).await.expect("the node answers");
        let got = get_all(&reader, &chain, BLOCK, TIMEOUT).await.expect("all bytes are correct");
        assert_eq!(got.hits.len(), chain.len(), "through node {through}: {:?}", got.misses);
        let whole = reader.get_chain(&chain, BLOCK, GetOptions::with_timeout(TIMEOUT)).await;
        assert_eq!(whole.len(), chain.len());
        for (key, result) in chain.keys().iter().zip(whole) {
            let GetResult::Hit(hit) = result else { panic!("{key} is missing: {result:?}") };
            assert!(content::verify(key, BLOCK, hit.buffer.as_slice()).is_ok(), "chain order is kept");
        }
    }
    let reader = cluster.client(2).await.expect("the node answers");
    let absent = reader.get_chain(&self::chain(999, 3), BLOCK, GetOptions::with_timeout(TIMEOUT)).await;
    assert!(absent.is_empty(), "blocks that are not stored have no locations: {absent:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn nvme_blocks_survive_a_restart_of_the_whole_cluster() {
    let mut cluster = start_nodes(3).await;
    for home in 0..3 {
        let client = cluster.client(home).await.expect("the node answers");
        put_all(&client, &chain(home as u64, 100), BLOCK, AckLevel::Durable).await.expect("stored durably");
    }
    for node in &mut cluster.nodes {
        let status = node.stop(TIMEOUT).await.expect("a stop is clean and bounded");
        assert!(status.success(), "SIGTERM ends a node with success:\n{}", node.log_tail());
    }
    for node in &mut cluster.nodes {
        node.launch().expect("the node restarts");
    }
    for node in &mut cluster.nodes {
        node.wait_ready(TIMEOUT).await.expect("the node is ready again");
    }
    for home in 0..3u64 {
        let through = (home as usize + 1) % 3;
        wait_visible(&cluster.client(through).await.expect("the node answers"), &chain(home, 100)).await;
        let client = cluster.client(through).await.expect("the node answers");
        let got = get_all(&client, &chain(home, 100), BLOCK, TIMEOUT).await.expect("all bytes are correct");
        assert_eq!(got.hits.len(), 100, "{:?}", got.misses);
        assert!(
            got.hits.iter().all(|(_, tier)| *tier == Tier::Nvme),
            "after a restart, blocks are only on NVMe"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn durable_blocks_survive_kill_9_of_every_node_at_once() {
    let mut cluster = start_nodes(3).await;
    let chain = chain(9, 150);
    let client = cluster.client(1).await.expect("node 1 answers");
    put_all(&client, &chain, BLOCK, AckLevel::Durable).await.expect("stored durably");
    for node in &mut cluster.nodes {
        node.kill().expect("the node was running");
    }
    for node in &mut cluster.nodes {
        node.launch().expect("the node restarts");
    }
    for node in &mut cluster.nodes {
        node.wait_ready(TIMEOUT).await.expect("the node is ready again");
    }
    wait_visible(&cluster.client(0).await.expect("the node answers"), &chain).await;
    let client = cluster.client(0).await.expect("node 0 answers");
    let got = get_all(&client, &chain, BLOCK, TIMEOUT).await.expect("all bytes are correct");
    assert_eq!(got.hits.len(), chain.len(), "INV-ACK: {:?}", got.misses);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_prefetch_brings_blocks_to_memory_and_to_another_node() {
    let mut cluster = start_nodes(3).await;
    let chain = chain(11, 60);
    cluster.put_on(0, &chain, BLOCK, AckLevel::Durable).await.expect("stored durably");
    cluster.nodes[0].stop(TIMEOUT).await.expect("a stop is clean and bounded");
    cluster.nodes[0].launch().expect("the node restarts");
    cluster.nodes[0].wait_ready(TIMEOUT).await.expect("the node is ready again");
    wait_visible(&cluster.client(1).await.expect("the node answers"), &chain).await;

    let client = cluster.client(1).await.expect("node 1 answers");
    let ready = vec![PrefetchResult::Ready; chain.len()];
    let prefetched = client.prefetch(&chain, PrefetchTarget::default(), Some(TIMEOUT)).await;
    assert_eq!(prefetched.as_ref(), Ok(&ready));
    let got = get_all(&client, &chain, BLOCK, TIMEOUT).await.expect("all bytes are correct");
    assert!(got.hits.len() == chain.len() && got.hits.iter().all(|(_, tier)| *tier == Tier::Host), "{got:?}");

    let other = cluster
        .client(2)
        .await
        .expect("node 2 answers")
        .admin()
        .nodes()
        .await
        .expect("node 2 answers")
        .node_id;
    let target = PrefetchTarget { node: Some(NodeId(other)), tier: Tier::Host };
    assert_eq!(client.prefetch(&chain, target, Some(TIMEOUT)).await.as_ref(), Ok(&ready));
    let source = cluster.node_id(0).await.expect("the node has an id");
    cluster.nodes[0].kill().expect("the node was running");
    wait_visible_outside(&client, &chain, source).await;
    let got = get_all(&client, &chain, BLOCK, TIMEOUT).await.expect("all bytes are correct");
    assert_eq!(got.hits.len(), chain.len(), "the copies are read: {:?}", got.misses);

    let unknown = PrefetchTarget { node: Some(NodeId(99)), tier: Tier::Host };
    let refused = client.prefetch(&chain, unknown, Some(TIMEOUT)).await;
    assert_eq!(refused, Err(RequestError::UnknownNode { node: NodeId(99) }));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_prefetch_fills_at_most_half_of_the_memory() {
    const LARGE: usize = 8 << 20;
    let node = NodeOptions { host_capacity: "256MiB".into(), ..NodeOptions::default() };
    let cluster = start_nodes_with(1, node).await;
    let chain = chain(12, 24);
    let client = cluster.client(0).await.expect("the node answers");
    put_all(&client, &chain, LARGE, AckLevel::Durable).await.expect("stored durably");
    wait_visible(&cluster.client(0).await.expect("the node answers"), &chain).await;
    let results =
        client.prefetch(&chain, PrefetchTarget::default(), Some(TIMEOUT)).await.expect("the target is valid");
    let moved = results.iter().take_while(|result| **result == PrefetchResult::Ready).count();
    assert!((10..=16).contains(&moved), "{moved} blocks of 8 MiB are ready in half of 256 MiB");
    assert!(results[moved..].iter().all(|result| *result == PrefetchResult::Full), "{results:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn eight_clients_store_and_read_blocks_of_10_to_64_mib() {
    // 17,568 KiB are 256 tokens of DeepSeek-V3.
    const LENS: [usize; 8] =
        [10 << 20, 10 << 20, 10 << 20, 16 << 20, 17_568 << 10, 17_568 << 10, 32 << 20, 64 << 20];
    let node = NodeOptions { host_capacity: "512MiB".into(), ..NodeOptions::default() };
    let cluster = start_nodes_with(1, node).await;
    let (local_set, mut ranks) = (LocalSet::new(), JoinSet::new());
    for (seed, len) in (0..).zip(LENS) {
        let client = cluster.client(0).await.expect("the node answers");
        let rank = async move {
            let chain = chain(seed, 1);
            put_all(&client, &chain, len, AckLevel::Durable).await.expect("stored durably");
            let got = get_when_listed(&client, &chain, len).await.expect("all bytes are correct");
            assert_eq!(got.hits.len(), 1, "{len} bytes: {:?}", got.misses);
        };
        ranks.spawn_local_on(rank, &local_set);
    }
    local_set.run_until(ranks.join_all()).await;
}
