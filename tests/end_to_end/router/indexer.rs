//! Tests of the indexer API: engines publish KV events, and routers query the index.

use std::time::Duration;

use hearth_harness::{ClusterOptions, TIMEOUT, TestCluster, http_get, http_post};
use hearth_router::catalog::hashes::{local_hashes, sequence_hashes};
use serde_json::{Value, json};

use super::engine::{Engine, batch, message_pack, stored};
use super::{BLOCK, post, register, tokens};
use crate::support::{hearth, read_metrics, start_nodes, wait_until};

/// Starts a node that follows the engine "e", which has one block.
async fn one_engine() -> (TestCluster, Engine) {
    let cluster = start_nodes(1).await;
    let port = cluster.nodes[0].http_port;
    let mut engine = Engine::start().await;
    register(port, &engine, "e").await;
    engine.stored(&[1], None, &tokens(0..1), "GPU").await;
    wait_held(port, "e", [1, 1, 1]).await;
    (cluster, engine)
}

/// Returns how much of the first `blocks` blocks each instance has, in Mooncake's format.
async fn query_held(port: u16, blocks: u32) -> Value {
    let ask = json!({ "model": "m", "block_size": BLOCK, "token_ids": tokens(0..blocks) });
    let (code, answer) = post(port, "/query", &ask).await;
    if code == 200 { answer["default"].clone() } else { answer }
}

async fn wait_held(port: u16, instance: &str, expected: [u32; 3]) {
    let expected = expected.map(|blocks| json!(blocks * BLOCK));
    let mut last = Value::Null;
    let waited = TestCluster::wait_until("the events are taken in", TIMEOUT, async || {
        last = query_held(port, 100).await;
        let found = &last[instance];
        [&found["GPU"], &found["CPU"], &found["longest_matched"]] == expected.each_ref()
    });
    assert!(waited.await.is_ok(), "{instance} does not have {expected:?} blocks: {last}");
}

#[tokio::test(flavor = "multi_thread")]
async fn published_blocks_are_found_by_tokens_and_by_hashes() {
    let cluster = start_nodes(1).await;
    let port = cluster.nodes[0].http_port;
    let (mut first, mut second) = (Engine::start().await, Engine::start().await);
    // The router requests the events published before its subscription.
    first.stored(&[11, 12, 13], None, &tokens(0..3), "GPU").await;
    register(port, &first, "first").await;
    register(port, &second, "second").await;
    wait_held(port, "first", [3, 3, 3]).await;
    // The same blocks with other hashes, as with another hash seed of the engine.
    second.stored(&[91, 92], None, &tokens(0..2), "GPU").await;
    wait_held(port, "second", [2, 2, 2]).await;
    // One block moves from GPU to host memory, and the chain continues there.
    first.stored(&[11, 12, 13], None, &tokens(0..3), "CPU").await;
    first.removed(&[12], "GPU").await;
    first.stored(&[14], Some(13), &tokens(3..4), "CPU").await;
    wait_held(port, "first", [1, 4, 4]).await;

    // Dynamo queries by the hash of each block's tokens.
    let locals = local_hashes(&tokens(0..4), BLOCK, None, None);
    let ask = json!({ "model_name": "m", "block_hashes": locals });
    let (code, answer) = post(port, "/query_by_hash", &ask).await;
    assert_eq!((code, &answer["instances"]["first"]["cpu"]), (200, &json!(4 * BLOCK)), "{answer}");
    assert_eq!(answer["scores"], json!({ "first": { "0": BLOCK }, "second": { "0": 2 * BLOCK } }));
    assert_eq!(answer["instances"]["second"]["dp"], json!({ "0": 2 * BLOCK }));

    let (code, workers) = http_get(port, "/workers?model_name=m", TIMEOUT).await.expect("the node answers");
    let workers: Value = serde_json::from_str(&workers).expect("JSON");
    assert_eq!((code, workers.as_array().map(Vec::len)), (200, Some(2)), "{workers}");
    let listener = &workers[0]["listeners"]["0"];
    assert_eq!(
        (&workers[0]["instance_id"], &listener["endpoint"]),
        (&json!("first"), &json!(first.endpoint))
    );
    let metrics = read_metrics(port).await;
    assert!(metrics.contains("hearth_router_workers{model=\"m\""), "{metrics}");

    let (code, dump) = http_get(port, "/dump?instance_id=second", TIMEOUT).await.expect("the node answers");
    let lines: Vec<Value> = dump
        .lines()
        .filter(|line| line.starts_with('{'))
        .map(|line| serde_json::from_str(line).expect("JSON"))
        .collect();
    let mut named = sequence_hashes(&locals[..2]);
    named.sort_unstable();
    assert_eq!((code, lines.len()), (200, 1), "{dump}");
    assert_eq!(lines[0]["seq_hashes"], json!({ "gpu": named, "cpu": [], "disk": [], "remote": [] }));

    let gone = json!({ "modelname": "m", "instance_id": "second", "block_size": BLOCK });
    let (code, answer) = post(port, "/unregister", &gone).await;
    assert_eq!((code, &answer["removed_instances"]), (200, &json!(["second|default|0"])), "{answer}");
    assert_eq!(query_held(port, 4).await.as_object().map(|found| found.len()), Some(1));
    assert_eq!(post(port, "/unregister", &gone).await.0, 404);

    // Instances with a number are listed in Dynamo's format, which has fewer fields.
    let request =
        json!({ "model_name": "n", "instance_id": 7, "block_size": BLOCK, "endpoint": first.endpoint });
    assert_eq!(post(port, "/register", &request).await, (201, json!({ "status": "ok" })));
    let (_, workers) = http_get(port, "/workers?model_name=n", TIMEOUT).await.expect("the node answers");
    let workers: Value = serde_json::from_str(&workers).expect("JSON");
    assert_eq!(
        (&workers[0]["instance_id"], &workers[0]["endpoints"]["0"]),
        (&json!(7), &json!(first.endpoint))
    );
    assert_eq!(post(port, "/unregister", &request).await, (200, json!({ "status": "ok" })));
}

/// Encodes a batch of data-parallel rank 0 as TensorRT-LLM does: the batch is an array, and each event is a map.
///
/// *Source*: `tensorrt_llm/_torch/pyexecutor/kv_cache_events.py` of TensorRT-LLM, at commit 44004b38.
fn tensorrt_llm_batch(events: &[Value]) -> Vec<u8> {
    message_pack(&json!([1.5, events, 0]))
}

/// Returns TensorRT-LLM's event of stored blocks. Its hashes are signed, and its fields without a value are nil.
fn tensorrt_llm_stored(hashes: &[i64], parent: Option<i64>, token_ids: &[u32]) -> Value {
    json!({
        "type": "BlockStored", "block_hashes": hashes, "parent_block_hash": parent, "token_ids": token_ids,
        "block_size": BLOCK, "lora_id": null, "medium": "GPU", "lora_name": null,
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn the_events_of_tensorrt_llm_store_remove_and_clear_blocks() {
    let cluster = start_nodes(1).await;
    let port = cluster.nodes[0].http_port;
    let mut engine = Engine::start().await;
    register(port, &engine, "e").await;

    let start = tensorrt_llm_stored(&[i64::MAX, i64::MIN], None, &tokens(0..2));
    engine.publish(tensorrt_llm_batch(&[start])).await;
    wait_held(port, "e", [2, 2, 2]).await;
    let continuation = tensorrt_llm_stored(&[3, -4], Some(i64::MIN), &tokens(2..4));
    engine.publish(tensorrt_llm_batch(&[continuation])).await;
    wait_held(port, "e", [4, 4, 4]).await;

    let removed = json!({ "type": "BlockRemoved", "block_hashes": [-4], "medium": "GPU" });
    engine.publish(tensorrt_llm_batch(&[removed])).await;
    wait_held(port, "e", [3, 3, 3]).await;

    // A malformed batch empties the index too, so the new block shows that this batch was decoded.
    let cleared = json!({ "type": "AllBlocksCleared" });
    let new_start = tensorrt_llm_stored(&[i64::MAX], None, &tokens(0..1));
    engine.publish(tensorrt_llm_batch(&[cleared, new_start])).await;
    wait_held(port, "e", [1, 1, 1]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_batches_are_replayed_and_dead_engines_forgotten() {
    let (cluster, mut engine) = one_engine().await;
    let port = cluster.nodes[0].http_port;
    engine.skip_batch(batch(&[stored(&[2, 3], Some(1), &tokens(1..3), "GPU")]));
    engine.stored(&[4], Some(3), &tokens(3..4), "GPU").await;
    wait_held(port, "e", [4, 4, 4]).await;
    // After a malformed batch, only the state of its engine is dropped.
    engine.publish(vec![0xc1; 100]).await;
    wait_held(port, "e", [0, 0, 0]).await;
    engine.stored(&[1, 2], None, &tokens(0..2), "GPU").await;
    wait_held(port, "e", [2, 2, 2]).await;

    let address = engine.endpoint.trim_start_matches("tcp://").to_owned();
    drop(engine);
    // Another process that uses the port later is not the engine.
    let _other = loop {
        match tokio::net::TcpListener::bind(&address).await {
            Ok(listener) => break listener,
            Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
        }
    };
    wait_held(port, "e", [0, 0, 0]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stalled_engine_gets_no_requests() {
    let cluster = start_nodes(1).await;
    let port = cluster.nodes[0].http_port;
    let mut engine = Engine::start().await;
    let proxy = engine.insert_proxy().await;
    register(port, &engine, "e").await;
    engine.stored(&[1], None, &tokens(0..1), "GPU").await;
    wait_held(port, "e", [1, 1, 1]).await;
    let place = json!({ "chain": { "model": "m", "token_ids": tokens(0..2) }, "dry_run": true });
    assert_eq!(post(port, "/v1/place", &place).await.0, 200);
    // A stalled process still accepts connections.
    proxy.stall();
    let mut last = Value::Null;
    let waited = TestCluster::wait_until("the engine gets no requests", TIMEOUT, async || {
        let (code, answer) = post(port, "/v1/place", &place).await;
        last = answer;
        code == 503
    });
    assert!(waited.await.is_ok(), "{last}");
    let last = last["error"].to_string();
    assert!(last.contains("1 do not respond"), "{last}");
    let placed = hearth(&cluster.nodes[0].control_address(), &["place", "--model", "m", "--tokens", "1,2"]);
    // The router has answered, so the error is about the engine alone.
    placed.assert_printed(1, "hearth: no worker can take the request: 1 do not respond");
    // The second new connection shows that an attempt has failed and was repeated.
    let connections = proxy.connections() + 2;
    let tries_again = async || proxy.connections() >= connections;
    wait_until("the router tries again", tries_again).await;
    assert_eq!(query_held(port, 1).await["e"]["GPU"], json!(BLOCK), "the index still has its blocks");
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_requests_are_refused_with_the_reason() {
    let (cluster, _engine) = one_engine().await;
    let port = cluster.nodes[0].http_port;
    let registration = |block_size: Value, endpoint: &str| json!({ "model_name": "m", "instance_id": 1, "block_size": block_size, "endpoint": endpoint });
    let hashes: Vec<u64> = (0..100_000).collect();
    for (path, request, expected, expected_reason) in [
        ("/register", json!([]), 400, "not valid JSON"),
        ("/register", registration(json!(0), "tcp://h:1"), 400, "from 1"),
        ("/register", registration(json!(-1), "tcp://h:1"), 400, "not valid JSON"),
        ("/register", registration(json!(16), "tcp://*:5557"), 400, "name of its host"),
        ("/register", registration(json!(16), "http://h:1"), 400, "tcp://host:port"),
        ("/query", json!({ "model": "other", "token_ids": [1] }), 404, "no worker is registered"),
        ("/query", json!({ "model": "m" }), 400, "`token_ids` is missing"),
        ("/query", json!({ "model": "m", "token_ids": [-1] }), 400, "not valid JSON"),
        ("/query_by_hash", json!({ "model": "m", "seq_hashes": hashes }), 413, "at most"),
        (
            "/query_by_hash",
            json!({ "model": "m", "block_hashes": [1], "cache_salt": "s" }),
            400,
            "omit `cache_salt`",
        ),
        ("/unregister", json!({ "model": "m", "instance_id": "unknown" }), 404, "see /workers"),
    ] {
        let (code, answer) = post(port, path, &request).await;
        let reason = answer["error"].as_str().unwrap_or_default();
        assert!(code == expected && reason.contains(expected_reason), "{path}: {code} {answer}");
    }
    let (code, answer) =
        http_post(port, "/query", &vec![b' '; 9 << 20], TIMEOUT).await.expect("the node answers");
    assert!(code == 413 && answer.contains("is larger than"), "{code} {answer}");
    // An endpoint with another protocol is retried, and its status shows the error.
    let elsewhere = json!({
        "model_name": "m", "instance_id": "http", "block_size": BLOCK, "endpoint": format!("tcp://127.0.0.1:{port}"),
    });
    assert_eq!(post(port, "/register", &elsewhere).await.0, 201);
    wait_until("the error is shown", async || {
        let (_, workers) = http_get(port, "/workers", TIMEOUT).await.expect("the node answers");
        let workers: Value = serde_json::from_str(&workers).expect("JSON");
        let shown = workers.as_array().into_iter().flatten().find(|worker| worker["instance_id"] == "http");
        shown.is_some_and(|worker| {
            worker["status"] == "pending" && worker["listeners"]["0"]["last_error"].is_string()
        })
    })
    .await;
    let nothing = json!({ "model": "m", "seq_hashes": [] });
    let (code, answer) = post(port, "/query_by_hash", &nothing).await;
    assert_eq!((code, &answer["default"]["e"]["longest_matched"]), (200, &json!(0)));
    assert_eq!(query_held(port, 1).await["e"]["GPU"], json!(BLOCK), "other engines are not affected");
}

#[tokio::test(flavor = "multi_thread")]
async fn registrations_survive_a_restart_of_all_nodes() {
    let mut cluster =
        TestCluster::start_together(ClusterOptions::default()).await.expect("three nodes start");
    let mut engine = Engine::start().await;
    register(cluster.nodes[0].http_port, &engine, "e").await;
    for node in &mut cluster.nodes {
        node.kill().expect("the node runs");
    }
    cluster.launch_all().await.expect("the nodes return");
    engine.stored(&[1], None, &tokens(0..1), "GPU").await;
    for node in &cluster.nodes {
        wait_held(node.http_port, "e", [1, 1, 1]).await;
    }
    // Any node accepts the removal, and the others follow.
    let request = json!({ "modelname": "m", "instance_id": "e", "block_size": BLOCK });
    assert_eq!(post(cluster.nodes[1].http_port, "/unregister", &request).await.0, 200);
    for node in &cluster.nodes {
        let is_gone = async || {
            let (_, workers) = http_get(node.http_port, "/workers", TIMEOUT).await.expect("the node answers");
            !workers.contains("\"e\"")
        };
        wait_until("no router follows the engine", is_gone).await;
    }
}
