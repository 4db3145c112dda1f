//! Tests of the one router of a cluster: all nodes forward calls to it, and another node takes over if it fails.

use std::time::Duration;

use hearth_harness::{TIMEOUT, TestCluster, http_get, http_post};
use hearth_proto::router::{
    LookupPrefixRequest, PlacePromptRequest, PromptTokens, ReportCompletionRequest, ReportEngineRequest,
};
use serde_json::{Value, json};
use tonic::metadata::BinaryMetadataValue;
use tonic::{Code, Request};

use super::engine::Engine;
use super::placement::{chain, explain, place, queue_s, router};
use super::{post, register, tokens};
use crate::support::{hearth, read_metrics, start_nodes, start_with_storage_nodes, wait_until};

/// Waits until exactly one of `nodes` is the router, and returns it.
async fn wait_router(cluster: &TestCluster, nodes: &[usize]) -> usize {
    let mut routers = Vec::new();
    wait_until("one node is the router", async || {
        routers.clear();
        for &node in nodes {
            if cluster.status(node).await.is_ok_and(|status| status.is_router) {
                routers.push(node);
            }
        }
        routers.len() == 1
    })
    .await;
    routers[0]
}

/// Waits until lookups through a node find `blocks` blocks of the engine. Until then, every error must be retryable.
async fn wait_blocks(cluster: &TestCluster, node: usize, blocks: u32) {
    let mut client = router(cluster, node).await;
    wait_until("the router has the blocks of the engine", async || {
        match client.lookup_prefix(LookupPrefixRequest { chain: Some(chain(9)) }).await {
            Ok(found) => found.get_ref().workers[0].gpu_blocks == blocks,
            Err(status) => {
                assert_eq!(status.code(), Code::Unavailable, "{status}");
                false
            }
        }
    })
    .await;
}

/// Returns the sum of the series of a node that begin with `prefix`.
async fn metric(cluster: &TestCluster, node: usize, prefix: &str) -> u64 {
    let metrics = read_metrics(cluster.nodes[node].http_port).await;
    let series = metrics.lines().filter(|line| line.starts_with(prefix));
    series.filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok()).sum()
}

/// Starts three nodes and an engine with two blocks. Also returns the router, and the two other nodes.
async fn start_with_engine() -> (TestCluster, Engine, usize, [usize; 2]) {
    let cluster = start_nodes(3).await;
    let first = wait_router(&cluster, &[0, 1, 2]).await;
    let others = [(first + 1) % 3, (first + 2) % 3];
    let mut engine = Engine::start().await;
    register(cluster.nodes[others[0]].http_port, &engine, "e").await;
    engine.stored(&[1, 2], None, &tokens(0..2), "GPU").await;
    wait_blocks(&cluster, others[0], 2).await;
    (cluster, engine, first, others)
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_through_any_node_see_the_same_reservations() {
    let cluster = start_with_storage_nodes().await;
    let nodes = [0, 1, 2, 3, 4];
    let chosen = wait_router(&cluster, &nodes).await;
    assert!(chosen < 3, "the router is a directory node");
    let mut engine = Engine::start().await;
    let proxy = engine.insert_proxy().await;
    register(cluster.nodes[3].http_port, &engine, "e").await;
    engine.stored(&[1, 2], None, &tokens(0..2), "GPU").await;
    wait_blocks(&cluster, 4, 2).await;
    wait_until("only the router subscribes", async || proxy.open_connections() == 1).await;

    let placed = router(&cluster, 3).await.place_prompt(place(9)).await.expect("a worker is chosen");
    for node in nodes {
        assert!(queue_s(&explain(&mut router(&cluster, node).await, 9).await, "e") > 0.0, "node {node}");
    }
    let done = json!({ "request_id": placed.get_ref().request_id });
    let answer = post(cluster.nodes[4].http_port, "/v1/complete", &done).await;
    assert_eq!(answer, (200, json!({ "changed": true })));
    for node in nodes {
        assert!(queue_s(&explain(&mut router(&cluster, node).await, 9).await, "e") == 0.0, "node {node}");
        let followed = metric(&cluster, node, "hearth_router_publishers").await;
        assert_eq!(followed, u64::from(node == chosen), "node {node}");
    }
    let of_session = PlacePromptRequest { session: "s".into(), ..place(9) };
    router(&cluster, 3).await.place_prompt(of_session.clone()).await.expect("a worker is chosen");
    let again = router(&cluster, 4).await.place_prompt(of_session).await.expect("a worker is chosen");
    let terms = again.into_inner().terms;
    assert!(terms.is_some_and(|terms| terms.affinity_s > 0.0), "the router knows the session: {terms:?}");
    let name = cluster.status(chosen).await.expect("the node answers").node.expect("a member").name;
    let status = hearth(&cluster.nodes[4].control_address(), &["status"]).out;
    assert!(status.contains(&format!("router        {name}\n")), "{status}");
}

#[tokio::test(flavor = "multi_thread")]
async fn every_node_gives_the_answers_of_the_router() {
    let (cluster, _engine, first, [other, _]) = start_with_engine().await;
    let own_port = cluster.nodes[first].http_port;
    let port = cluster.nodes[other].http_port;
    let prompt = json!({ "chain": { "model": "m", "token_ids": tokens(0..9) } });
    for (path, request, code) in [
        ("/query", json!({ "model_name": "m", "token_ids": tokens(0..9) }), 200),
        ("/query", json!({ "model_name": "unknown", "token_ids": [1] }), 404),
        ("/v1/explain", prompt.clone(), 200),
        ("/v1/place", json!({}), 400),
    ] {
        let answer = post(port, path, &request).await;
        assert_eq!(answer.0, code, "{path}: {answer:?}");
        assert_eq!(answer, post(own_port, path, &request).await, "{path}");
    }
    let too_long = http_post(port, "/v1/place", &vec![b' '; 9 << 20], TIMEOUT).await;
    assert_eq!(too_long.expect("the node answers").0, 413);
    // The parser stops at the first of these bytes. Unoptimised, it could not parse all before the forwarded call times out.
    let longest = http_post(port, "/v1/place", &vec![b'x'; 8 << 20], TIMEOUT).await;
    assert_eq!(longest.expect("the node answers").0, 400, "the router reads it");
    let invalid = router(&cluster, other).await.report_completion(ReportCompletionRequest::default()).await;
    assert_eq!(invalid.expect_err("the request has no id").code(), Code::InvalidArgument);

    assert_eq!(post(port, "/v1/place", &prompt).await.0, 200);
    for (path, expected) in [
        ("/workers?model_name=m", r#""instance_id":"e""#),
        ("/workers?model_name=unknown", "[]"),
        ("/dump", r#""instance_id":"e""#),
        ("/console/explain?reason=never_stored", r#""gpu_blocks":2"#),
    ] {
        let (code, body) = http_get(port, path, TIMEOUT).await.expect("the node answers");
        assert!(code == 200 && body.contains(expected), "{path}: {code} {body}");
    }
    let client = cluster.client(other).await.expect("the node answers");
    for hearth in [0, 32] {
        let tokens = Some(PromptTokens { hearth, ..PromptTokens::default() });
        let report = ReportEngineRequest {
            process: "e".into(),
            models: vec!["m".into()],
            tokens,
            ..Default::default()
        };
        client.engines().report(report, Some(TIMEOUT)).await.expect("the report is valid");
    }
    wait_until("the console shows the tokens", async || {
        let (_, status) = http_get(port, "/console/status", TIMEOUT).await.expect("the node answers");
        let status: Value = serde_json::from_str(&status).expect("JSON");
        let loaded = status["history"]["counters"]["hearth_router_prompt_tokens_total:hearth"].as_array();
        status["router"]["workers"]["m"] == 1
            && status["cluster"]["models"][0]["hearth_tokens"] == 32
            && loaded.and_then(|column| column.last()) == Some(&json!(32))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forwarded_call_is_answered_only_by_the_router_of_its_cluster() {
    let (cluster, _engine, first, [other, _]) = start_with_engine().await;
    let own_id = cluster.status(first).await.expect("the node answers").cluster_id;
    for (node, cluster_id, code) in [
        (first, &own_id[..], Code::Ok),
        (other, &own_id[..], Code::Unavailable),
        (first, &[7; 16][..], Code::Unavailable),
    ] {
        let mut request = Request::new(LookupPrefixRequest { chain: Some(chain(9)) });
        request
            .metadata_mut()
            .insert_bin("hearth-forwarded-bin", BinaryMetadataValue::from_bytes(cluster_id));
        let answer = router(&cluster, node).await.lookup_prefix(request).await;
        assert_eq!(answer.err().map_or(Code::Ok, |status| status.code()), code, "node {node}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_next_node_takes_over_from_a_killed_router_and_keeps_the_role() {
    let (mut cluster, mut engine, first, others) = start_with_engine().await;
    cluster.nodes[first].kill().expect("the node was running");
    engine.stored(&[3], Some(2), &tokens(2..3), "GPU").await;
    for node in others {
        wait_blocks(&cluster, node, 3).await;
    }
    let second = wait_router(&cluster, &others).await;
    router(&cluster, second).await.place_prompt(place(9)).await.expect("a worker is chosen");

    cluster.nodes[first].launch().expect("the node starts");
    cluster.nodes[first].wait_ready(TIMEOUT).await.expect("the node is ready");
    wait_blocks(&cluster, first, 3).await;
    assert_eq!(wait_router(&cluster, &[0, 1, 2]).await, second);
    assert!(queue_s(&explain(&mut router(&cluster, first).await, 9).await, "e") > 0.0);
    assert_eq!(metric(&cluster, first, "hearth_router_publishers").await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_frozen_router_is_replaced_and_releases_its_index() {
    let (cluster, mut engine, first, others) = start_with_engine().await;
    router(&cluster, first).await.place_prompt(place(9)).await.expect("a worker is chosen");
    assert_eq!(metric(&cluster, first, "hearth_router_worker_blocks").await, 2);
    let mut client = router(&cluster, others[0]).await;
    cluster.nodes[first].pause().expect("the node was running");

    // The node must answer before the caller's deadline. Otherwise the client reports `Cancelled`.
    let mut request = Request::new(LookupPrefixRequest { chain: Some(chain(9)) });
    request.set_timeout(Duration::from_secs(4));
    let query = json!({ "model_name": "m", "token_ids": [1] });
    let (by_grpc, by_http) = tokio::join!(
        client.lookup_prefix(request),
        post(cluster.nodes[others[1]].http_port, "/query", &query)
    );
    let status = by_grpc.expect_err("the router is frozen");
    assert!(status.code() == Code::Unavailable && status.message().contains("retry"), "{status}");
    assert_eq!(by_http.0, 503, "{by_http:?}");

    engine.stored(&[3], Some(2), &tokens(2..3), "GPU").await;
    for node in others {
        wait_blocks(&cluster, node, 3).await;
    }
    let second = wait_router(&cluster, &others).await;
    cluster.nodes[first].resume().expect("the node was paused");
    assert_eq!(wait_router(&cluster, &[0, 1, 2]).await, second);
    for gauge in ["active", "publishers", "worker_blocks", "reserved_requests"] {
        let name = format!("hearth_router_{gauge}");
        wait_until(&format!("{name} is 0"), async || metric(&cluster, first, &name).await == 0).await;
    }
    wait_blocks(&cluster, first, 3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_an_expiring_registration_of_an_unreachable_publisher_ends() {
    let cluster = start_nodes(1).await;
    let port = cluster.nodes[0].http_port;
    wait_router(&cluster, &[0]).await;
    let living = Engine::start().await;
    for (instance, endpoint, expires) in [
        ("kept", "tcp://127.0.0.1:9", false),
        ("living", living.endpoint.as_str(), true),
        ("gone", "tcp://127.0.0.1:9", true),
    ] {
        let request = json!({ "instance_id": instance, "model_name": "m", "block_size": 16, "endpoint": endpoint, "expires": expires });
        assert_eq!(post(port, "/register", &request).await.0, 201);
    }
    wait_until("one registration has expired", async || {
        let (_, body) = http_get(port, "/workers", TIMEOUT).await.expect("the node answers");
        let workers: Vec<Value> = serde_json::from_str(&body).unwrap_or_default();
        workers.iter().map(|worker| &worker["instance_id"]).eq(["kept", "living"].iter())
    })
    .await;
}
