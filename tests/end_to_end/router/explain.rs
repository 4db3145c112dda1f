//! Tests of the reasons for misses: what happened to blocks in the stores of nodes and in engines.

use hearth_client::{Chain, PutOptions};
use hearth_harness::blocks::{blocks, chain};
use hearth_harness::{NodeOptions, TIMEOUT, TestCluster};
use hearth_proto::{AckLevel, Priority, Retention, hex};
use serde_json::{Value, json};

use super::engine::Engine;
use crate::support::{start_nodes_with, wait_until};

const BLOCK_TOKENS: u32 = 16;
/// Size of a stored block. Eight blocks fill the smallest arena.
const BLOCK_BYTES: usize = 15 << 20;
const BLOCKS_PER_ARENA: usize = 8;

/// Starts nodes with the smallest arena and no disks, which evict blocks instead of moving them.
async fn nodes(count: usize) -> TestCluster {
    let node = NodeOptions {
        host_capacity: "128MiB".into(),
        nvme_capacity: "0".into(),
        extra: vec!["--separate-cache".into()],
        ..NodeOptions::default()
    };
    start_nodes_with(count, node).await
}

async fn post(cluster: &TestCluster, path: &str, request: &Value) -> Value {
    let (code, answer) = super::post(cluster.nodes[0].http_port, path, request).await;
    assert!(code == 200 || code == 201, "{path}: {code} {answer}");
    answer
}

async fn register(cluster: &TestCluster, engine: &Engine, instance: &str, tenant: &str, block_size: u32) {
    let request = json!({
        "modelname": "m", "tenant_id": tenant, "instance_id": instance, "block_size": block_size,
        "endpoint": engine.endpoint, "replay_endpoint": engine.replay_endpoint,
    });
    post(cluster, "/register", &request).await;
}

/// Registers an engine without blocks, so that the model is known.
async fn serve_model(cluster: &TestCluster) -> Engine {
    let engine = Engine::start().await;
    register(cluster, &engine, "e", "default", BLOCK_TOKENS).await;
    engine
}

fn tokens(blocks: u32) -> Vec<u32> {
    (0..blocks * BLOCK_TOKENS).collect()
}

fn request_by_tokens(blocks: u32) -> Value {
    json!({ "chain": { "model": "m", "block_size": BLOCK_TOKENS, "token_ids": tokens(blocks) } })
}

/// Returns a request for the chain that [`chain`] returns.
fn request_by_hashes(seed: u64, blocks: u32) -> Value {
    let hash = |block: u64| hex::encode(&[seed.to_le_bytes(), block.to_le_bytes()].concat());
    let hashes: Vec<String> = (0..u64::from(blocks)).map(hash).collect();
    let mut request = request_by_tokens(blocks);
    request["chain"]["stored"] = json!({ "layout_id": hex::encode(&[0x7e; 32]), "prefix_hashes": hashes });
    request
}

async fn explain(cluster: &TestCluster, request: &Value) -> Value {
    post(cluster, "/v1/explain", request).await
}

/// Waits until the first missing block has this reason and every running node has answered.
async fn wait_reason(cluster: &TestCluster, request: &Value, reason: &str) -> Value {
    let mut last = Value::Null;
    let waited = TestCluster::wait_until("the reason of a miss", TIMEOUT, async || {
        last = explain(cluster, request).await;
        last["lookup"]["miss"]["reason"] == reason && last["unresponsive_nodes"] == json!([])
    });
    let waited = waited.await;
    assert!(waited.is_ok(), "the reason is not {reason}: {last:#}");
    last
}

/// Returns the entry of a holder whose prefix of the chain ends at `block`.
fn find_end<'a>(answer: &'a Value, holder: &str, block: u64) -> &'a Value {
    let ends = answer["prefix_ends"].as_array().expect("a list");
    let end = ends.iter().find(|end| end["holder"] == holder && end["block"] == block);
    end.unwrap_or_else(|| panic!("no prefix of {holder} ends at block {block}: {answer:#}"))
}

/// Puts enough blocks on a node to evict all others from its arena.
async fn evict_all(cluster: &TestCluster, index: usize, seed: u64) {
    cluster
        .put_on(index, &chain(seed, BLOCKS_PER_ARENA), BLOCK_BYTES, AckLevel::Host)
        .await
        .expect("the store evicts older blocks");
}

/// Puts some blocks of a chain with a retention.
async fn put_blocks(cluster: &TestCluster, chain: &Chain, indexes: &[usize], retention: Retention) {
    let client = cluster.client(0).await.expect("the node answers");
    let mut blocks = blocks(chain, BLOCK_BYTES);
    blocks.retain(|block| indexes.contains(&block.index));
    for block in &mut blocks {
        block.retention = retention;
    }
    let options = PutOptions { ack: AckLevel::Host, timeout: Some(TIMEOUT) };
    client.put(chain, &blocks, options).await.expect("the blocks are stored");
}

async fn node_name(cluster: &TestCluster, index: usize) -> String {
    let status = cluster.status(index).await.expect("the node answers");
    status.node.expect("the node is a member").name
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_block_of_a_store_has_a_reason() {
    let cluster = nodes(1).await;
    let _engine = serve_model(&cluster).await;
    let node = node_name(&cluster, 0).await;
    let never = explain(&cluster, &request_by_hashes(99, 2)).await;
    assert_eq!(never["lookup"]["miss"]["reason"], "never_stored", "{never:#}");
    assert_eq!(find_end(&never, &node, 0)["reason"], "never_stored");
    assert_eq!(find_end(&never, "e", 0)["reason"], "never_stored");

    // One block: of two, the second is evicted first, and the answers in between differ.
    cluster.put_on(0, &chain(1, 1), BLOCK_BYTES, AckLevel::Host).await.expect("the arena has free space");
    evict_all(&cluster, 0, 2).await;
    let evicted = wait_reason(&cluster, &request_by_hashes(1, 2), "evicted").await;
    let miss = &evicted["lookup"]["miss"];
    assert_eq!((&miss["tier"], &miss["holder"]), (&json!("host"), &json!(node)), "{evicted:#}");
    assert!(miss["detail"].as_str().is_some_and(|rule| rule.contains("priority 35")), "{evicted:#}");
    assert!(miss["at_ms"].as_u64().is_some_and(|at_ms| at_ms > 1_700_000_000_000), "{evicted:#}");
    let block = miss["block"].as_u64().expect("a position");
    assert_eq!(find_end(&evicted, &node, block), miss);
    // This node has the record, so a lookup returns the reason too.
    let looked_up = post(&cluster, "/v1/lookup", &request_by_hashes(1, 2)).await;
    assert_eq!(&looked_up["miss"], miss);
    let mut place = request_by_hashes(1, 2);
    place["dry_run"] = json!(true);
    assert_eq!(&post(&cluster, "/v1/place", &place).await["miss"], miss);

    let kept = Retention { priority: Priority::MAX, duration_ms: Some(300) };
    put_blocks(&cluster, &chain(3, 1), &[0], kept).await;
    let mut seed = 100;
    let expired = loop {
        evict_all(&cluster, 0, seed).await;
        seed += 1;
        let answer = explain(&cluster, &request_by_hashes(3, 1)).await;
        if answer["lookup"]["miss"]["reason"] == "expired" {
            break answer;
        }
        assert!(seed < 200, "the retention has not expired: {answer:#}");
    };
    assert!(expired["lookup"]["miss"]["detail"].as_str().is_some_and(|rule| rule.contains("retention")));

    put_blocks(&cluster, &chain(4, 3), &[0, 2], Retention::default()).await;
    wait_until("the missing block is reported", async || {
        let answer = explain(&cluster, &request_by_hashes(4, 3)).await;
        let ends = answer["prefix_ends"].as_array().expect("a list");
        let is_hole = |end: &Value| {
            end["holder"] == json!(node) && end["block"] == 2 && end["reason"] == "parent_missing"
        };
        answer["lookup"]["miss"]["block"] == 1 && ends.iter().any(is_hole)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn explain_asks_other_nodes_and_names_those_that_are_down() {
    let mut cluster = nodes(3).await;
    let _engine = serve_model(&cluster).await;
    let [second, third] = [node_name(&cluster, 1).await, node_name(&cluster, 2).await];
    cluster.put_on(1, &chain(1, 1), BLOCK_BYTES, AckLevel::Host).await.expect("the arena has free space");
    evict_all(&cluster, 1, 2).await;
    let evicted = wait_reason(&cluster, &request_by_hashes(1, 1), "evicted").await;
    assert_eq!(evicted["lookup"]["miss"]["holder"], json!(second), "{evicted:#}");
    assert_eq!(find_end(&evicted, &third, 0)["reason"], "never_stored");

    cluster.put_on(2, &chain(3, 1), BLOCK_BYTES, AckLevel::Host).await.expect("the arena has free space");
    wait_until("the block is known", async || {
        let found = post(&cluster, "/v1/lookup", &request_by_hashes(3, 1)).await;
        found["cluster"]["host_blocks"] == 1
    })
    .await;
    cluster.nodes[2].pause().expect("the process is running");
    let answer = explain(&cluster, &request_by_hashes(1, 1)).await;
    assert_eq!(answer["unresponsive_nodes"], json!([third]), "{answer:#}");
    cluster.nodes[2].kill().expect("the process is running");
    let down = wait_reason(&cluster, &request_by_hashes(3, 1), "node_down").await;
    assert_eq!(down["lookup"]["miss"]["holder"], json!(third), "{down:#}");
    assert_eq!(find_end(&down, &second, 0)["reason"], "never_stored");
}

#[tokio::test(flavor = "multi_thread")]
async fn explain_covers_evictions_by_engines_and_other_partitions() {
    let cluster = nodes(1).await;
    let mut engine = serve_model(&cluster).await;
    let (mut wide, mut theirs) = (Engine::start().await, Engine::start().await);
    register(&cluster, &wide, "wide", "default", 2 * BLOCK_TOKENS).await;
    register(&cluster, &theirs, "theirs", "other", BLOCK_TOKENS).await;
    theirs.stored(&[1, 2], None, &tokens(2), "GPU").await;
    let differs = wait_reason(&cluster, &request_by_tokens(4), "namespace_differs").await;
    assert_eq!(differs["lookup"]["miss"]["holder"], "", "INV-TENANT: {differs:#}");
    let looked_up = post(&cluster, "/v1/lookup", &request_by_tokens(4)).await;
    assert_eq!(looked_up["miss"]["reason"], "never_stored", "INV-TENANT: {looked_up:#}");
    wide.stored(&[1, 2], None, &tokens(4), "GPU").await;
    let differs = wait_reason(&cluster, &request_by_tokens(4), "layout_differs").await;
    assert_eq!(differs["lookup"]["miss"]["detail"], "held in blocks of 32 tokens", "{differs:#}");
    assert_eq!(find_end(&differs, "", 0)["reason"], "namespace_differs");

    engine.stored(&[11, 12, 13, 14], None, &tokens(4), "GPU").await;
    engine.removed(&[12], "GPU").await;
    let evicted = wait_reason(&cluster, &request_by_tokens(4), "evicted").await;
    let miss = &evicted["lookup"]["miss"];
    assert_eq!((&miss["block"], &miss["tier"], &miss["holder"]), (&json!(1), &json!("gpu"), &json!("e")));
    assert_eq!(find_end(&evicted, "e", 1), miss);
    assert_eq!(find_end(&evicted, "e", 2)["reason"], "parent_missing");
    let looked_up = post(&cluster, "/v1/lookup", &request_by_tokens(4)).await;
    assert_eq!(&looked_up["miss"], miss);
    // After a batch that cannot be decoded, the router drops the state of the engine.
    engine.publish(vec![0xc1; 100]).await;
    wait_until("the dropped state is reported", async || {
        let answer = explain(&cluster, &request_by_tokens(4)).await;
        let ends = answer["prefix_ends"].as_array().expect("a list");
        ends.iter().any(|end| end["holder"] == "e" && end["block"] == 0 && end["reason"] == "state_lost")
    })
    .await;
}
