//! Tests of placement: choice of workers, and refused requests.

use std::collections::BTreeSet;

use hearth_harness::{TIMEOUT, TestCluster, http_get, http_post};
use hearth_proto::router::router_client::RouterClient;
use hearth_proto::router::{
    Chain, LookupPrefixRequest, PlacePromptRequest, PlacePromptResponse, ReportCompletionRequest,
    ReportEngineRequest, ReportMeasurementsRequest, SessionTurn, StoredChain, Tier, Urgency, WorkerMatch,
};
use hearth_proto::{BlockKey, LayoutId, PrefixHash};
use serde_json::{Value, json};
use tonic::Code;
use tonic::transport::Channel;

use super::engine::{Engine, batch, stored};
use super::stored::report_of;
use super::{BLOCK, post, register, tokens};
use crate::support::{start_nodes, wait_until};

pub(super) async fn router(cluster: &TestCluster, node: usize) -> RouterClient<Channel> {
    let address = format!("http://{}", cluster.nodes[node].control_address());
    RouterClient::connect(address).await.expect("the node answers")
}

pub(super) fn chain(blocks: u32) -> Chain {
    Chain { model: "m".into(), token_ids: tokens(0..blocks), ..Chain::default() }
}

pub(super) fn place(blocks: u32) -> PlacePromptRequest {
    PlacePromptRequest { chain: Some(chain(blocks)), ..PlacePromptRequest::default() }
}

async fn lookup(router: &mut RouterClient<Channel>, blocks: u32) -> Vec<WorkerMatch> {
    let request = LookupPrefixRequest { chain: Some(chain(blocks)) };
    match router.lookup_prefix(request).await {
        Ok(answer) => answer.into_inner().workers,
        Err(status) if status.code() == Code::NotFound => Vec::new(),
        Err(status) => panic!("{status}"),
    }
}

async fn wait_gpu(router: &RouterClient<Channel>, expected: &[(&str, u32)]) {
    wait_until("the events are taken in", async || {
        let found = lookup(&mut router.clone(), 50).await;
        let found: Vec<_> =
            found.iter().map(|worker| (worker.instance.as_str(), worker.gpu_blocks)).collect();
        found == expected
    })
    .await;
}

pub(super) async fn explain(router: &mut RouterClient<Channel>, blocks: u32) -> PlacePromptResponse {
    let request = PlacePromptRequest { explain: true, dry_run: true, ..place(blocks) };
    router.place_prompt(request).await.expect("a worker accepts the request").into_inner()
}

/// Returns the expected queueing time of a request at a worker.
pub(super) fn queue_s(answer: &PlacePromptResponse, instance: &str) -> f64 {
    let found = answer.candidates.iter().find(|candidate| candidate.instance == instance);
    found.and_then(|candidate| candidate.terms).expect("the worker is a candidate").queue_s
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_follow_their_prefix_unless_its_worker_is_busy() {
    let cluster = start_nodes(1).await;
    let (port, mut router) = (cluster.nodes[0].http_port, router(&cluster, 0).await);
    let (mut first, second) = (Engine::start().await, Engine::start().await);
    register(port, &first, "first").await;
    register(port, &second, "second").await;
    let hashes: Vec<u64> = (1..=40).collect();
    first.stored(&hashes, None, &tokens(0..40), "GPU").await;
    wait_gpu(&router, &[("first", 40), ("second", 0)]).await;

    let placed = router.place_prompt(place(50)).await.expect("a worker is chosen").into_inner();
    let plan = placed.plan.clone().expect("a plan");
    assert_eq!((placed.instance.as_str(), placed.is_reserved, placed.is_overloaded), ("first", true, false));
    assert_eq!((plan.resident_blocks, plan.new_tokens, plan.cached_tokens), (40, 10 * BLOCK, 40 * BLOCK));
    // The reservation adds load until the request is complete.
    let busy = explain(&mut router, 50).await;
    assert!(queue_s(&busy, "first") > 0.0 && queue_s(&busy, "second") == 0.0, "{busy:?}");
    let done = ReportCompletionRequest {
        request_id: placed.request_id.clone(),
        ..ReportCompletionRequest::default()
    };
    assert!(router.report_completion(done.clone()).await.expect("the router answers").into_inner().changed);
    assert!(!router.report_completion(done).await.expect("the router answers").into_inner().changed);
    assert!(queue_s(&explain(&mut router, 50).await, "first") == 0.0);

    // The queue takes longer than computing the whole prompt elsewhere.
    let report = json!({
        "model": "m", "instance": "first",
        "load": { "waiting_requests": 9, "waiting_tokens": 200_000, "running_sequences": 3, "blocks": 900 },
        "blocks_max": 20_000,
    });
    let (code, answer) = post(port, "/v1/report", &report).await;
    assert_eq!((code, &answer["accepted"], &answer["rejected"]), (200, &json!(2), &json!([])), "{answer}");
    assert_eq!(explain(&mut router, 50).await.instance, "second");
    // Urgent requests avoid it too, because engines do not interrupt a prefill.
    let urgent = PlacePromptRequest {
        urgency: Urgency::Urgent.into(),
        output_tokens: Some(1),
        dry_run: true,
        ..place(50)
    };
    assert_eq!(
        router.place_prompt(urgent).await.expect("a worker is chosen").into_inner().instance,
        "second"
    );
    // A worker that is too small is excluded with the reason.
    let report = ReportMeasurementsRequest {
        model: "m".into(),
        instance: "second".into(),
        blocks_max: Some(1),
        ..ReportMeasurementsRequest::default()
    };
    router.report_measurements(report).await.expect("the report is accepted");
    let answer = explain(&mut router, 50).await;
    assert_eq!((answer.instance.as_str(), answer.candidates.len()), ("first", 2));
    assert!(answer.candidates[1].excluded.ends_with("the worker's memory has 1"), "{answer:?}");
    // The request may restrict the workers.
    let named = json!({ "chain": { "model": "m", "token_ids": tokens(0..4) }, "instances": ["second"] });
    let (code, answer) = post(port, "/v1/place", &named).await;
    assert!(code == 400 && answer.to_string().contains("1 are too small"), "{answer}");
}

#[tokio::test(flavor = "multi_thread")]
async fn unregistering_an_engine_forgets_the_state_of_its_ranks() {
    let cluster = start_nodes(1).await;
    let (port, mut router) = (cluster.nodes[0].http_port, router(&cluster, 0).await);
    let mut engine = Engine::start().await;
    register(port, &engine, "e").await;
    let mut batch_of_rank_3 = batch(&[stored(&[1, 2], None, &tokens(0..2), "GPU")]);
    // The last field of a batch is the data-parallel rank.
    *batch_of_rank_3.last_mut().expect("the batch is not empty") = 3;
    engine.publish(batch_of_rank_3).await;
    wait_gpu(&router, &[("e", 0), ("e", 2)]).await;
    let report = ReportMeasurementsRequest {
        model: "m".into(),
        instance: "e".into(),
        dp_rank: 3,
        blocks_max: Some(1),
        ..ReportMeasurementsRequest::default()
    };
    router.report_measurements(report).await.expect("the report is accepted");
    let excluded = |answer: &PlacePromptResponse| {
        let rank = answer.candidates.iter().find(|candidate| candidate.dp_rank == 3);
        rank.expect("the router answers").excluded.clone()
    };
    assert!(excluded(&explain(&mut router, 9).await).ends_with("the worker's memory has 1"));
    let gone = json!({ "modelname": "m", "instance_id": "e" });
    assert_eq!(post(port, "/unregister", &gone).await.0, 200);
    register(port, &engine, "e").await;
    wait_gpu(&router, &[("e", 0), ("e", 2)]).await;
    assert_eq!(excluded(&explain(&mut router, 9).await), "", "the state of the old engine is gone");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_placement_plan_loads_blocks_from_nodes() {
    let cluster = start_nodes(1).await;
    let (port, mut router) = (cluster.nodes[0].http_port, router(&cluster, 0).await);
    let engine = Engine::start().await;
    register(port, &engine, "e").await;
    let layout = LayoutId([7; 32]);
    let hashes: Vec<u64> = (1..=30).collect();
    let key = |hash: &u64| BlockKey::derive(layout, &PrefixHash::new(&hash.to_be_bytes()).expect("a hash"));
    let keys = hashes.iter().map(key).collect();
    let stored_chain = hearth_client::Chain::from_keys(keys).expect("a chain");
    let client = cluster.client(0).await.expect("a client");
    hearth_harness::blocks::put_all(&client, &stored_chain, 65_536, hearth_proto::AckLevel::Host)
        .await
        .expect("the blocks are stored");

    let chain = Chain {
        model: "m".into(),
        seq_hashes: hashes,
        stored: Some(StoredChain { layout_id: layout.0.to_vec().into(), prefix_hashes: Vec::new() }),
        ..Chain::default()
    };
    let request = LookupPrefixRequest { chain: Some(chain.clone()) };
    wait_until("the directory knows them", async || {
        let found =
            router.clone().lookup_prefix(request.clone()).await.expect("the node answers").into_inner();
        found.cluster.is_some_and(|cluster| cluster.host_blocks == 30)
    })
    .await;
    let found = router.lookup_prefix(request).await.expect("the node answers").into_inner();
    assert_eq!((found.nodes.len(), found.nodes[0].host_blocks, found.workers[0].disk_blocks), (1, 30, 0));
    let place = PlacePromptRequest {
        chain: Some(chain),
        prompt_tokens: 40 * BLOCK,
        block_bytes: 65_536,
        dry_run: true,
        ..PlacePromptRequest::default()
    };
    let plan =
        router.place_prompt(place).await.expect("a worker is chosen").into_inner().plan.expect("a plan");
    assert_eq!((plan.loads.len(), plan.new_tokens), (1, 10 * BLOCK));
    let load = &plan.loads[0];
    assert_eq!((load.tier(), load.is_local, load.blocks), (Tier::Host, false, 30));
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_placements_are_refused_with_the_reason() {
    let cluster = start_nodes(1).await;
    let (port, mut router) = (cluster.nodes[0].http_port, router(&cluster, 0).await);
    let engine = Engine::start().await;
    register(port, &engine, "e").await;
    let many: Vec<u64> = (0..100_000).collect();
    let named = |chain: Value| json!({ "chain": chain });
    let with = |key: &str, value: Value| {
        let mut request = json!({ "chain": { "model": "m", "token_ids": [1] } });
        request[key] = value;
        request
    };
    for (path, request, expected, expected_reason) in [
        ("/v1/place", json!("m"), 400, "not valid JSON"),
        ("/v1/place", json!({}), 400, "`chain` is missing"),
        ("/v1/place", named(json!({})), 400, "`chain.model` is missing"),
        ("/v1/place", named(json!({ "model": "other" })), 404, "no worker is registered"),
        (
            "/v1/lookup",
            named(json!({ "model": "m", "seq_hashes": [1], "token_ids": [1] })),
            400,
            "exactly one of",
        ),
        ("/v1/lookup", named(json!({ "model": "m", "seq_hashes": many })), 413, "at most"),
        ("/v1/lookup", named(json!({ "model": "m", "seq_hashes": ["x"] })), 400, "a hash"),
        ("/v1/lookup", named(json!({ "model": "m", "block_size": 32 })), 404, "no worker is registered"),
        ("/v1/place", with("request_id", json!("7")), 400, "32 hexadecimal digits"),
        ("/v1/place", with("urgency", json!("soon")), 400, "not valid JSON"),
        ("/v1/place", with("expires_in_ms", json!(1_u64 << 50)), 400, "counts as over"),
        ("/v1/place", with("prompt_tokens", json!(1_u64 << 31)), 400, "tokens of a prompt"),
        ("/v1/place", with("block_bytes", json!(1_u64 << 50)), 400, "bytes of a block"),
        ("/v1/place", with("instances", json!(["unknown"])), 404, "see /workers"),
        ("/v1/complete", json!({ "request_id": "" }), 400, "32 hexadecimal digits"),
        ("/v1/report", json!({ "model": "m", "instance": "unknown" }), 404, "see /workers"),
        ("/v1/report", json!({ "model": "m", "instance": "" }), 400, "no name"),
    ] {
        let (code, answer) = post(port, path, &request).await;
        let reason = answer["error"].as_str().unwrap_or_default();
        assert!(code == expected && reason.contains(expected_reason), "{path}: {code} {answer}");
    }
    let (code, _) =
        http_post(port, "/v1/place", &vec![b' '; 9 << 20], TIMEOUT).await.expect("the node answers");
    assert_eq!(code, 413);
    // Invalid measurements of a report are listed, and the others are used.
    let report = json!({
        "model": "m", "instance": "e", "blocks_max": 0,
        "prefills": [{ "new_tokens": 0, "seconds": 1.0 }, { "new_tokens": 100, "seconds": 0.1 }],
    });
    let (code, answer) = post(port, "/v1/report", &report).await;
    assert_eq!((code, &answer["accepted"]), (200, &json!(1)), "{answer}");
    assert_eq!(answer["rejected"].as_array().map(Vec::len), Some(2), "{answer}");
    // A prompt shorter than a block is placed, one without tokens is refused.
    assert_eq!(router.place_prompt(place(0)).await.expect_err("no token").code(), Code::InvalidArgument);
    let short = PlacePromptRequest { prompt_tokens: 5, ..place(0) };
    assert_eq!(router.place_prompt(short).await.expect("a worker is chosen").into_inner().instance, "e");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_openapi_description_matches_every_path_and_response() {
    let cluster = start_nodes(1).await;
    let port = cluster.nodes[0].http_port;
    let engine = Engine::start().await;
    register(port, &engine, "e").await;
    let (code, text) = http_get(port, "/openapi.json", TIMEOUT).await.expect("the node answers");
    let description: Value = serde_json::from_str(&text).expect("JSON");
    assert_eq!(code, 200);
    let mut paths: Vec<&String> = description["paths"].as_object().expect("paths").keys().collect();
    paths.sort_unstable();
    let expected = [
        "/dump",
        "/health",
        "/metrics",
        "/query",
        "/query_by_hash",
        "/register",
        "/unregister",
        "/v1/complete",
        "/v1/explain",
        "/v1/hint",
        "/v1/lookup",
        "/v1/place",
        "/v1/report",
        "/workers",
    ];
    assert_eq!(paths, expected);
    for path in expected {
        assert_ne!(http_get(port, path, TIMEOUT).await.expect("the node answers").0, 404, "{path} is served");
    }
    let request = json!({ "chain": { "model": "m", "token_ids": tokens(0..3) }, "explain": true });
    let (_, placed) = post(port, "/v1/place", &request).await;
    let ask = |model: &str| json!({ model: "m", "token_ids": tokens(0..3) });
    let (_, mooncakes) = post(port, "/query", &ask("model")).await;
    let (_, dynamos) = post(port, "/query", &ask("model_name")).await;
    let get = async |path| {
        let (_, answer) = http_get(port, path, TIMEOUT).await.expect("the node answers");
        let json = answer.lines().find(|line| line.starts_with(['[', '{'])).expect("JSON");
        serde_json::from_str::<Value>(json).expect("JSON")
    };
    let (workers, dump) = (get("/workers").await, get("/dump").await);
    for (schema, answer) in [
        ("PlacePromptResponse", &placed),
        ("MooncakeMatch", &mooncakes["default"]["e"]),
        ("DynamoMatches", &dynamos),
        ("InstanceView", &workers[0]),
        ("ListenerView", &workers[0]["listeners"]["0"]),
        ("WorkerBlocks", &dump),
    ] {
        let properties = &description["components"]["schemas"][schema]["properties"];
        let properties = properties.as_object().unwrap_or_else(|| panic!("{schema} is described"));
        let answer = answer.as_object().unwrap_or_else(|| panic!("{schema} is answered"));
        let names = |fields: &serde_json::Map<String, Value>| fields.keys().cloned().collect::<BTreeSet<_>>();
        assert_eq!(names(answer), names(properties), "{schema}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_is_assumed_to_have_its_session_until_it_evicts_it_or_restarts() {
    let cluster = start_nodes(1).await;
    let client = cluster.client(0).await.expect("it answers");
    let mut events = Engine::start().await;
    register(cluster.nodes[0].http_port, &events, "e").await;
    // An engine with other blocks does not keep prompts from being placed.
    let other =
        json!({ "instance_id": "f", "model_name": "m", "block_size": 8, "endpoint": "tcp://127.0.0.1:9" });
    assert_eq!(post(cluster.nodes[0].http_port, "/register", &other).await.0, 201);
    let request = |previous| PlacePromptRequest {
        chain: Some(Chain { model: "m".into(), token_ids: tokens(0..1_000), ..Chain::default() }),
        session: "s".into(),
        previous,
        dry_run: true,
        ..PlacePromptRequest::default()
    };
    let place =
        async |previous| client.routing().place(request(previous), Some(TIMEOUT)).await.expect("it runs");
    let is_assumed = async |previous| {
        let terms = place(previous).await.terms.expect("an estimate");
        terms.affinity_s > terms.compute_s
    };

    // The events show only the start of the prompt, as they do up to an image.
    events.stored(&[1, 2], None, &tokens(0..2), "GPU").await;
    wait_until("the event has arrived", async || {
        place(None).await.plan.expect("a plan").resident_blocks == 2
    })
    .await;
    let turn = place(None).await.turn;
    assert!(is_assumed(turn.clone()).await);
    // Times are compared in milliseconds.
    let earlier_turn = turn.map(|turn| SessionTurn { placed_at_ms: turn.placed_at_ms - 10, ..turn });
    events.removed(&[2], "GPU").await;
    wait_until("the eviction counts", async || !is_assumed(earlier_turn.clone()).await).await;

    wait_until("a later turn counts", async || is_assumed(place(None).await.turn).await).await;
    let turn = place(None).await.turn;
    let restarted = ReportEngineRequest { uptime_ms: Some(0), ..report_of("e", None) };
    wait_until("the restart counts", async || {
        client.engines().report(restarted.clone(), Some(TIMEOUT)).await.expect("the report is valid");
        !is_assumed(turn.clone()).await
    })
    .await;
}
