//! Tests of placement by the router of a real node.

use hearth_client::{Client, ClientConfig};
use hearth_harness::{NodeOptions, NodeProcess, TIMEOUT};
use hearth_proto::router::{EventPorts, ReportEngineRequest, WorkerLoad};
use zeromq::{PubSocket, Socket};

use super::*;
use crate::aged::adapter_metrics;

/// Starts a node, and returns it with the settings of a gateway that uses it.
async fn start_node(folder: &TempDir) -> (NodeProcess, String) {
    let mut node = NodeProcess::start(folder.path().join("node"), None, NodeOptions::minimal(&[]))
        .expect("the node starts");
    node.wait_ready(TIMEOUT).await.expect("the node becomes ready");
    let settings = format!("addr = ['{}']", node.control_address());
    (node, settings)
}

/// Registers a rank of an engine without Hearth's adapter.
async fn register(node: &NodeProcess, instance: &str, dp_rank: u32, block_size: u32, endpoint: &str) {
    let worker = json!({ "instance_id": instance, "model_name": MODEL, "dp_rank": dp_rank, "block_size": block_size, "endpoint": endpoint });
    let request = reqwest::Client::new().post(format!("http://127.0.0.1:{}/register", node.http_port));
    assert_eq!(request.json(&worker).send().await.expect("the node answers").status(), 201);
}

async fn workers(node: &NodeProcess) -> Vec<Value> {
    let answer = reqwest::get(format!("http://127.0.0.1:{}/workers", node.http_port)).await;
    answer.expect("the node answers").json().await.unwrap_or_default()
}

/// Returns the answer of the router for a prompt of this length.
async fn place(node: &NodeProcess, prompt_tokens: u32) -> String {
    let chain = json!({ "model": MODEL, "token_ids": [1] });
    let body = json!({ "chain": chain, "prompt_tokens": prompt_tokens, "output_tokens": 0, "dry_run": true });
    let request = reqwest::Client::new().post(format!("http://127.0.0.1:{}/v1/place", node.http_port));
    request.json(&body).send().await.expect("the node answers").text().await.expect("text")
}

#[tokio::test]
async fn a_router_keeps_subagents_near_their_parents() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let (node, settings) = &start_node(&folder).await;
    let mut publisher = PubSocket::new();
    let endpoint = publisher.bind("tcp://127.0.0.1:0").await.expect("a free port").to_string();
    for engine in 0..4 {
        register(node, &format!("engine-{engine}"), 0, 16, &endpoint).await;
    }
    let describe = |folder: &Path| {
        plain(folder).route(
            "/metrics",
            get("vllm:cache_config_info{block_size=\"16\",engine=\"0\",kv_cache_size_tokens=\"512000\"} 1\n"),
        )
    };
    let (release, released) = watch::channel(true);
    let answer = move |_| {
        let mut released = released.clone();
        async move {
            released.wait_for(|released| *released).await.expect("the test runs");
            yes()
        }
    };
    let engines = RawEngines::start(4, settings, describe, answer).await;
    until(async || workers(node).await.iter().filter(|worker| worker["status"] == "active").count() == 4)
        .await;
    // The router knows the size of all caches.
    until(async || {
        place(node, 512_001).await.contains("4 are too small")
            && place(node, 512_000).await.contains("engine-")
    })
    .await;
    let placement = &engines.gateway.gateway().fleet.model(MODEL).expect("the model is served").placement;
    placement.set_router_timeout(Duration::from_secs(60));
    for session in 0..20 {
        assert!(is_subagent_near(&engines, node, session).await, "session {session}");
    }
    // The engines publish no events, so only the gateway knows which one has computed a new prefix.
    let before = engines.received().len();
    release.send_replace(false);
    let messages = json!([{ "role": "user", "content": "A long task. ".repeat(10_000) }]);
    let ask = |index: usize| {
        engines.ask(question(json!({ "session_id": index.to_string(), "messages": messages })))
    };
    tokio::join!(ask(0), async {
        until(async || engines.received().len() > before).await;
        tokio::join!(futures::future::join_all((1..6).map(ask)), async {
            until(async || placement.request_counts() == (1, 5)).await;
            release.send_replace(true);
        })
    });
    let used: BTreeSet<usize> = engines.received()[before..].iter().map(|request| request.engine).collect();
    assert_eq!(used.len(), 1, "the prefix is computed once");
}

/// Starts a session and its subagent, and returns whether the same engine serves both.
async fn is_subagent_near(engines: &RawEngines, node: &NodeProcess, session: u32) -> bool {
    let name = format!("session-{session}");
    let parent = ("x-claude-code-session-id", name.as_str());
    let mut places = BTreeSet::new();
    for headers in [&[parent][..], &[parent, ("x-claude-code-agent-id", "a")]] {
        // No prompts have a block in common.
        let messages =
            json!([{ "role": "user", "content": format!("{session} {} of the task", headers.len()) }]);
        engines.gateway.post(PATHS[0], question(json!({ "messages": messages })).to_string(), headers).await;
        places.insert(engines.last().engine);
        // The gateway reports the end of a request after its answer. Until then, the router avoids that engine.
        until(async || are_loads_equal(node).await).await;
    }
    places.len() == 1
}

/// Returns whether the router expects a new request to decode equally fast on all engines.
async fn are_loads_equal(node: &NodeProcess) -> bool {
    let body = json!({ "chain": { "model": MODEL, "token_ids": [1] }, "dry_run": true, "explain": true });
    let request = reqwest::Client::new().post(format!("http://127.0.0.1:{}/v1/place", node.http_port));
    let answer: Value =
        request.json(&body).send().await.expect("the node answers").json().await.expect("JSON");
    let candidates = answer["candidates"].as_array().expect("the router explains its choice");
    let chosen_decode_s = answer["terms"]["decode_s"].as_f64().expect("a time");
    candidates.iter().all(|candidate| candidate["terms"]["decode_s"] == chosen_decode_s)
}

#[tokio::test]
async fn a_router_places_requests_on_all_ranks_even_without_their_events() {
    for (describe, block_size, ranks) in [(sglang as fn(&Path) -> Router, 64, [0, 1]), (vllm, 32, [2, 3])] {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let (node, settings) = &start_node(&folder).await;
        for rank in ranks {
            register(node, "engine-0", rank, block_size, "tcp://127.0.0.1:2").await;
        }
        let engines = RawEngines::start(1, settings, describe, async |_| yes()).await;
        let placement = &engines.gateway.gateway().fleet.model(MODEL).expect("the model is served").placement;
        placement.set_router_timeout(Duration::from_secs(60));
        until(async || placement.engines()[0].is_known_to_router()).await;
        let mut used = BTreeSet::new();
        for session in 0..16 {
            engines.ask(json!({ "session_id": session.to_string() })).await;
            used.extend(engines.last().rank);
        }
        assert_eq!(Vec::from_iter(used), ["0", "1"], "the header counts from 0");
    }
}

#[tokio::test]
async fn servers_with_one_rank_each_share_a_name_and_the_requests_for_their_second_served_name() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let (node, settings) = &start_node(&folder).await;
    let client =
        Client::connect(ClientConfig::new([node.control_address()])).await.expect("the node answers");
    let server_count = AtomicUsize::new(0);
    let describe = |folder: &Path| {
        let rank = server_count.fetch_add(1, Ordering::Relaxed);
        let metrics = adapter_metrics("id").replace("engine=\"0\"", &format!("engine=\"{rank}\""));
        let models = [MODEL, "second"].map(|id| json!({ "id": id, "root": folder }));
        Router::new()
            .route("/v1/models", get(Json(json!({ "data": models }))))
            .route("/metrics", get(metrics))
    };
    let report = async |dp_rank: u32, running_sequences| {
        let report = ReportEngineRequest {
            process: dp_rank.to_string(),
            engine_id: "id".into(),
            models: vec![MODEL.into()],
            dp_rank,
            load: Some(WorkerLoad { running_sequences, ..WorkerLoad::default() }),
            events: Some(EventPorts { port: 2 + dp_rank, replay_port: 0, block_tokens: 16 }),
            ..ReportEngineRequest::default()
        };
        client.engines().report(report, Some(TIMEOUT)).await.expect("the report is valid");
    };
    until(async || {
        tokio::join!(report(0, 0), report(1, 0));
        workers(node).await.first().is_some_and(|worker| worker["endpoints"]["1"].is_string())
    })
    .await;

    let engines = RawEngines::start(2, settings, describe, async |_| yes()).await;
    let placement = &engines.gateway.gateway().fleet.model("second").expect("the model is served").placement;
    placement.set_router_timeout(Duration::from_secs(60));
    until(async || placement.engines().iter().all(|engine| engine.is_known_to_router())).await;
    for (session, idle_rank) in [0, 1, 1, 0, 0, 1, 0, 1].into_iter().enumerate() {
        tokio::join!(report(idle_rank, 0), report(1 - idle_rank, 40));
        engines.ask(json!({ "model": "second", "session_id": session.to_string() })).await;
        assert_eq!(engines.last().engine, idle_rank as usize);
    }
}
