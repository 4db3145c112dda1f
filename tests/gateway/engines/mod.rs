//! Tests of the gateway against the behaviour of vLLM 0.32 and SGLang 0.5.23: errors, ranks, discovery and placement.

mod overload;
mod retries;
mod states;

use std::collections::BTreeSet;
use std::convert::Infallible;

use axum::body::Body;
use axum::http::HeaderMap;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use hearth_client::{Client, ClientConfig};
use hearth_harness::{NodeOptions, NodeProcess, TIMEOUT};
use hearth_proto::router::{EventPorts, ReportEngineRequest, WorkerLoad};
use parking_lot::Mutex;
use tokio::io::AsyncWriteExt;
use tokio::sync::watch;
use zeromq::{PubSocket, Socket};

use super::aged::adapter_metrics;
use super::*;

/// A request that an engine has received.
#[derive(Clone)]
struct Received {
    engine: usize,
    rank: Option<String>,
    body: Value,
}

impl Received {
    fn is_probe(&self) -> bool {
        self.body["max_tokens"] == 1
    }
}

/// A gateway whose engines answer with any bytes.
struct RawEngines {
    gateway: Fixture,
    received: Arc<Mutex<Vec<Received>>>,
}

impl RawEngines {
    /// `describe` returns the routes with which an engine describes itself, for the folder of the model.
    async fn start<F: Future<Output = Response> + Send + 'static>(
        count: usize,
        settings: &str,
        describe: impl Fn(&Path) -> Router,
        answer: impl Fn(Received) -> F + Clone + Send + Sync + 'static,
    ) -> Self {
        let folder = tempfile::tempdir().expect("a temporary folder");
        // The engine is started only because it writes the files of the model.
        ScriptedEngine::start(folder.path(), 0, call_twice).await;
        let (received, mut addresses) = (Arc::<Mutex<Vec<Received>>>::default(), Vec::new());
        for engine in 0..count {
            let (received, answer) = (Arc::clone(&received), answer.clone());
            let complete = move |headers: HeaderMap, Json(body): Json<Value>| {
                let rank =
                    headers.get("x-data-parallel-rank").map(|rank| rank.to_str().expect("text").into());
                let request = Received { engine, rank, body };
                received.lock().push(request.clone());
                answer(request)
            };
            let url = listen(
                describe(folder.path())
                    .route("/v1/completions", post(complete.clone()))
                    .route(PATHS[0], post(complete)),
            )
            .await;
            addresses.push(format!("engine-{engine}={url}"));
        }
        Self { gateway: Fixture::serve(folder, Vec::new(), addresses, settings).await, received }
    }

    fn received(&self) -> Vec<Received> {
        self.received.lock().clone()
    }

    fn last(&self) -> Received {
        self.received().pop().expect("a request")
    }

    async fn ask(&self, fields: Value) -> Reply {
        self.gateway.ask(PATHS[0], &question(fields)).await
    }
}

async fn listen(routes: Router) -> String {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let url = format!("http://{}", listener.local_addr().expect("a bound socket"));
    tokio::spawn(async move { axum::serve(listener, routes).await });
    url
}

fn question(mut fields: Value) -> Value {
    let messages = json!([{ "role": "user", "content": "Well?" }]);
    let defaults = [("model", json!(MODEL)), ("messages", messages), ("stream", true.into())];
    for (name, value) in defaults {
        fields.as_object_mut().expect("an object").entry(name).or_insert(value);
    }
    fields
}

/// Returns a streamed request in the protocol of `path`.
fn question_for(path: &str) -> Value {
    if path == PATHS[1] {
        return json!({ "model": MODEL, "input": "Well?", "stream": true });
    }
    question(json!({}))
}

fn events(events: &[Value]) -> Response {
    let events = events.iter().map(|event| format!("data: {event}\n\n"));
    events.chain(["data: [DONE]\n\n".into()]).collect::<String>().into_response()
}

fn yes() -> Response {
    events(&[json!({ "choices": [{ "delta": { "content": "Yes." }, "finish_reason": "stop" }] })])
}

fn error_event(code: u16) -> Response {
    events(&[json!({ "error": { "message": "the engine's words", "code": code } })])
}

fn endless(part: String) -> Body {
    Body::from_stream(futures::stream::repeat(Ok::<_, Infallible>(axum::body::Bytes::from(part))))
}

fn plain(folder: &Path) -> Router {
    let model = json!({ "id": MODEL, "root": folder, "max_model_len": 1 << 20 });
    Router::new().route("/v1/models", get(Json(json!({ "data": [model] }))))
}

/// vLLM with the second half of four ranks, as with `--data-parallel-hybrid-lb`.
fn vllm(folder: &Path) -> Router {
    let cache = |rank| {
        format!(
            "vllm:cache_config_info{{_block_size_resolved=\"True\",block_size=\"16\",\
             effective_attention_block_size=\"32\",engine=\"{rank}\",hash_block_size=\"None\"}} 1.0\n"
        )
    };
    let sources = json!({
        "2": { "endpoint": "tcp://*:2", "replay_endpoint": "tcp://*:12" },
        "3": { "endpoint": "tcp://127.0.0.3:3", "replay_endpoint": null },
    });
    plain(folder).route("/kv_event_sources", get(Json(sources))).route("/metrics", get(cache(2) + &cache(3)))
}

/// SGLang with two ranks, `--served-model-name` and an adapter.
fn sglang(folder: &Path) -> Router {
    let models = json!({ "data": [
        { "id": MODEL, "owned_by": "sglang", "root": MODEL, "parent": null, "max_model_len": 1 << 20 },
        { "id": "tuned", "owned_by": "sglang", "root": "/lora", "parent": MODEL, "max_model_len": null },
    ] });
    let info = json!({ "tokenizer_path": folder, "enable_priority_scheduling": true, "dp_size": 1, "attn_dp_size": 2, "kv_events": {
        "publisher": "zmq", "endpoint_host": "*", "endpoint_port_base": 2, "replay_endpoint_port_base": 12,
        "topic": "", "block_size": 64, "dp_size": 2,
    } });
    Router::new().route("/v1/models", get(Json(models))).route("/server_info", get(Json(info)))
}

#[tokio::test]
async fn errors_of_engines_have_the_right_status_and_only_theirs_are_retried() {
    fn status(code: u16) -> Response {
        (StatusCode::from_u16(code).expect("a status"), Json(json!({ "message": "the engine's words" })))
            .into_response()
    }
    // The answer of both engines, the client's status, the number of attempts and a part of the message.
    type Case = (fn() -> Response, u16, usize, &'static str);
    const CASES: [Case; 13] = [
        (|| error_event(400), 400, 1, "the engine's words"),
        (|| error_event(500), 502, 2, "the engine's words"),
        (|| status(422), 400, 1, "the engine's words"),
        (|| status(401), 502, 2, "the engine's words"),
        (|| status(404), 502, 2, "the engine's words"),
        (|| status(408), 502, 2, "the engine's words"),
        (|| events(&[json!({ "foo": 1 })]), 502, 2, "finish_reason"),
        (|| events(&[json!({ "choices": [{ "delta": { "content": "Ye" } }] })]), 200, 1, "finish_reason"),
        (|| events(&[json!({ "choices": [{ "finish_reason": "abort" }] })]), 502, 3, "abort"),
        (|| endless(": ping\n".repeat(1_000)).into_response(), 502, 2, "without any text"),
        // Empty lines are cheap to parse, so the gateway reaches its limit before a ping sends the status 200.
        (
            || endless(format!("data: {{\"foo\":1}}{}", "\n".repeat(32)).repeat(1_000)).into_response(),
            502,
            2,
            "without any text",
        ),
        (
            || endless("data: {\"choices\":[{}]}\n\n".repeat(1_000)).into_response(),
            200,
            1,
            "without any text",
        ),
        (|| (StatusCode::BAD_REQUEST, endless("endless ".repeat(1_000))).into_response(), 400, 1, "endless"),
    ];
    let answer = async |request: Received| match request.body["seed"].as_u64() {
        Some(case) => CASES[case as usize].0(),
        None => yes(),
    };
    let engines = RawEngines::start(2, "", plain, answer).await;
    for (case, (_, status, attempts, words)) in CASES.into_iter().enumerate() {
        let reply = engines.ask(json!({ "seed": case })).await;
        let sent = engines.received().iter().filter(|request| request.body["seed"] == case).count();
        assert_eq!((reply.status.as_u16(), sent), (status, attempts), "case {case}: {}", reply.text);
        assert!(reply.text.contains(words), "case {case}: {}", reply.text);
    }
}

#[tokio::test]
async fn an_overloaded_engine_gets_the_request_again_until_the_limit() {
    let attempts = Arc::new(AtomicUsize::new(0));
    let answer = move |request: Received| {
        let is_refused = request.body["seed"] == 13 || attempts.fetch_add(1, Ordering::Relaxed) < 2;
        std::future::ready(if is_refused { error_event(503) } else { yes() })
    };
    let mut engines = RawEngines::start(1, "", plain, answer.clone()).await;
    assert_eq!(engines.ask(json!({})).await.status, StatusCode::OK);
    engines = RawEngines::start(2, "wait_limit_s = 1", plain, answer).await;
    let reply = engines.ask(json!({ "seed": 13 })).await;
    assert!(
        reply.status == StatusCode::SERVICE_UNAVAILABLE && reply.text.contains("the engine's words"),
        "{}",
        reply.text
    );
}

#[tokio::test]
async fn an_endless_or_invalid_answer_ends_with_an_error() {
    let answer = async |request: Received| match request.body["seed"].as_u64() {
        Some(0) => endless(format!(
            "data: {}\n\n",
            json!({ "choices": [{ "delta": { "content": "a".repeat(100_000) } }] })
        ))
        .into_response(),
        Some(2) => "[1]".into_response(),
        Some(5) => r#"{"choices": [{"message": {"content": 5}, "finish_reason": "stop"}]}"#.into_response(),
        Some(3) => r#"{"choices": [{"finish_reason": "stop"}]}"#.into_response(),
        _ => yes(),
    };
    let engines = RawEngines::start(1, "", plain, answer).await;
    let reply = engines.gateway.ask(PATHS[2], &question(json!({ "seed": 0 }))).await;
    assert!(
        reply
            .text
            .lines()
            .rfind(|line| !line.is_empty())
            .is_some_and(|last| last.contains("an answer of more than"))
    );
    for seed in 2..=5 {
        assert_eq!(
            engines.gateway.ask(PATHS[2], &question(json!({ "seed": seed, "stream": false }))).await.status,
            StatusCode::BAD_GATEWAY,
            "{seed}"
        );
    }
}

#[tokio::test]
async fn an_answer_that_is_too_large_is_computed_once_and_charged_to_the_caller() {
    let answer = async |request: Received| match request.body["seed"].as_u64() {
        Some(0) => endless(" ".repeat(100_000)).into_response(),
        Some(1) => format!("data: [{}0]\n\n", "0,".repeat(1 << 20)).into_response(),
        _ => format!("[{}0]", "0,".repeat(4 << 20)).into_response(),
    };
    let keys = tempfile::tempdir().expect("a temporary folder");
    let key_file = Fixture::write_keys(keys.path(), "a", "a");
    let settings = format!("[tenants.a]\nkeys = {key_file:?}\ntokens_per_minute = 1");
    for (seed, is_streamed) in [(0, false), (0, true), (1, true), (2, false)] {
        let engines = RawEngines::start(3, &settings, plain, answer).await;
        let body = question(json!({ "seed": seed, "stream": is_streamed, "max_tokens": 8_000 })).to_string();
        let ask = async || engines.gateway.post(PATHS[0], body.clone(), &[("x-api-key", "a")]).await;

        let reply = ask().await;
        assert_eq!(reply.status, StatusCode::BAD_REQUEST, "{seed}: {}", reply.text);
        assert!(reply.text.contains("an answer of more than"), "{}", reply.text);
        assert_eq!(reply.headers["x-should-retry"], "false");
        assert_eq!(engines.received().len(), 1, "neither another attempt nor a probe");

        let refused = ask().await;
        assert_eq!(refused.status, StatusCode::TOO_MANY_REQUESTS);
        let wait_s: u64 = refused.headers["retry-after"].to_str().expect("text").parse().expect("a number");
        // Each token of the debt takes a minute. A stream has failed before its first token.
        assert_eq!(wait_s / 60 > 8_000, !is_streamed, "{wait_s}");
    }
}

/// Returns an engine whose files are unknown, and which cannot tokenize.
fn without_files(window: usize) -> Router {
    let model = json!({ "id": MODEL, "root": "/missing", "max_model_len": window });
    Router::new().route("/v1/models", get(Json(json!({ "data": [model] }))))
}

#[tokio::test]
async fn a_prompt_goes_to_an_engine_in_whose_window_it_fits() {
    let count = AtomicUsize::new(0);
    let describe =
        |_: &Path| without_files(if count.fetch_add(1, Ordering::Relaxed) == 3 { 9_000 } else { 1_000 });
    let answer = async |request: Received| match request.engine {
        3 => yes(),
        _ => events(&[
            json!({ "error": { "message": "This model's maximum context length is 1000 tokens.", "code": 400 } }),
        ]),
    };
    let engines = RawEngines::start(4, "", describe, answer).await;
    for session in 0..8 {
        assert!(engines.ask(json!({ "session_id": session.to_string() })).await.text.contains("Yes."));
    }
    assert_eq!(
        engines.gateway.gateway().fleet.model(MODEL).expect("it needs no files").context_tokens,
        Some(1_000)
    );
}

#[tokio::test]
async fn only_a_failed_probe_keeps_requests_from_an_engine() {
    let is_broken = Arc::new(AtomicBool::new(false));
    let fails = Arc::clone(&is_broken);
    let answer = move |request: Received| {
        let fails = fails.load(Ordering::Relaxed) || request.body["seed"] == 13;
        async move { if fails { error_event(500) } else { yes() } }
    };
    let engines = RawEngines::start(1, "wait_limit_s = 1", plain, answer).await;
    let status = async |seed: u32| engines.ask(json!({ "seed": seed })).await.status;
    until(async || {
        assert_eq!(status(13).await, StatusCode::BAD_GATEWAY);
        engines.received().iter().filter(|request| request.is_probe()).count() >= 2
    })
    .await;
    assert_eq!(status(0).await, StatusCode::OK);
    is_broken.store(true, Ordering::Relaxed);
    until(async || status(0).await == StatusCode::SERVICE_UNAVAILABLE).await;
    is_broken.store(false, Ordering::Relaxed);
    until(async || status(0).await == StatusCode::OK).await;
}

#[tokio::test]
async fn a_request_that_never_ends_does_not_make_its_engine_count_as_stalled() {
    let answer = async |request: Received| {
        if request.body["seed"] == 13 { std::future::pending().await } else { yes() }
    };
    let engines = RawEngines::start(1, "engine_stall_s = 1", vllm, answer).await;
    let probes = || engines.received().iter().filter(|request| request.is_probe()).count();
    tokio::select! {
        reply = engines.ask(json!({ "seed": 13 })) => panic!("the engine counts as down: {}", reply.text),
        () = until(async || probes() >= 2) => {}
    }
    assert_eq!(engines.ask(json!({})).await.status, StatusCode::OK);
}

#[tokio::test]
async fn an_error_after_the_status_is_an_event_of_the_protocol() {
    let (release, released) = watch::channel(false);
    let answer = move |_| {
        let mut released = released.clone();
        async move {
            released.wait_for(|released| *released).await.expect("the test runs");
            error_event(400)
        }
    };
    let engines = RawEngines::start(1, "", plain, answer).await;
    let Fixture { client, address, .. } = &engines.gateway;
    let send = |path| client.post(format!("{address}{path}")).json(&question_for(path)).send();
    let responses = futures::future::try_join_all(PATHS.map(send)).await.expect("pings arrive");
    release.send_replace(true);
    let mut streams: Vec<Vec<Value>> = Vec::new();
    for response in responses {
        let text = response.text().await.expect("a complete answer");
        let data = text.lines().filter_map(|line| line.strip_prefix("data: "));
        streams.push(data.map(|data| serde_json::from_str(data).expect("JSON")).collect());
    }
    let [chat, responses, messages] = [0, 1, 2].map(|index| streams[index].last().expect("an event"));
    assert_eq!(chat["error"]["message"], "the engine's words");
    assert_eq!(messages["error"]["type"], "invalid_request_error");
    // Only events reset the timeout of Codex.
    assert_eq!(
        [&streams[1][0]["type"], &streams[1][1]["type"]],
        ["response.created", "response.in_progress"]
    );
    assert_eq!(streams[1].iter().filter(|event| event["type"] == "response.created").count(), 1);
    assert_eq!(responses["type"], "response.failed");
    assert_eq!(responses["sequence_number"], streams[1].len() - 1);
    assert_eq!(responses["response"]["error"]["code"], "invalid_prompt");
}

#[tokio::test]
async fn engines_receive_their_key_and_a_salt_that_vllm_accepts() {
    let keys = tempfile::tempdir().expect("a temporary folder");
    let settings = format!("engine_key = {:?}", Fixture::write_keys(keys.path(), "key", "secret\n"));
    let check = async |request: axum::extract::Request, next: axum::middleware::Next| {
        let has_key = request.headers().get("authorization").is_some_and(|key| key == "Bearer secret");
        if has_key { next.run(request).await } else { StatusCode::UNAUTHORIZED.into_response() }
    };
    let folder = tempfile::tempdir().expect("a temporary folder");
    ScriptedEngine::start(folder.path(), 0, call_twice).await;
    let complete = async |Json(body): Json<Value>| {
        let salt = body["cache_salt"].as_str().unwrap_or_default();
        let is_valid = (1..=128).contains(&salt.len()) && !salt.contains(['@', '/', '\\', '\0']);
        if is_valid { yes() } else { error_event(400) }
    };
    let routes = plain(folder.path()).route(PATHS[0], post(complete));
    let url = listen(routes.layer(axum::middleware::from_fn(check))).await;
    let fixture = Fixture::serve(folder, Vec::new(), vec![format!("one={url}")], &settings).await;
    for salt in ["c".into(), "me@example.com".into(), "c".repeat(200)] {
        let reply = fixture.ask(PATHS[0], &question(json!({ "cache_salt": salt }))).await;
        assert_eq!(reply.status, StatusCode::OK, "{}", reply.text);
    }
}

#[tokio::test]
async fn sglang_serves_adapters_and_reports_stop_sequences() {
    let stopped = json!({ "choices": [{ "delta": { "content": "Yes" }, "finish_reason": "stop", "matched_stop": "END" }] });
    let answer = move |_| std::future::ready(events(std::slice::from_ref(&stopped)));
    let engines = RawEngines::start(1, "", sglang, answer).await;
    for (model, sent) in [(MODEL, MODEL), ("tuned", "scripted:tuned")] {
        let body = question(json!({ "model": model, "stop_sequences": ["END"] }));
        assert!(engines.gateway.ask(PATHS[2], &body).await.text.contains(r#""stop_sequence":"END""#));
        assert_eq!(engines.last().body["priority"], 0, "SGLang would serve it last without one");
        assert_eq!(engines.last().body["model"], sent);
    }
}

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

#[tokio::test]
async fn only_an_adapter_on_few_engines_has_its_own_queue() {
    let engine_count = AtomicUsize::new(0);
    let describe = |folder: &Path| {
        let models = [(MODEL, None), ("common", Some(MODEL)), ("rare", Some(MODEL))]
            .map(|(id, parent)| json!({ "id": id, "root": folder, "parent": parent }));
        // The three models run on three engines, on two, and on one.
        let served = &models[..=engine_count.fetch_add(1, Ordering::Relaxed)];
        Router::new().route("/v1/models", get(Json(json!({ "data": served }))))
    };
    let engines = RawEngines::start(3, "engine_requests = 1", describe, |_| std::future::pending()).await;
    let counts =
        |name| engines.gateway.gateway().fleet.model(name).expect("served").placement.request_counts();
    let requests = [MODEL, MODEL, "common", "common", "rare", "rare"]
        .map(|model| engines.ask(json!({ "model": model })));
    tokio::select! {
        _ = futures::future::join_all(requests) => panic!("the engines never answer"),
        () = until(async || [MODEL, "common", "rare"].map(counts) == [(3, 1), (0, 0), (1, 1)]) => {}
    }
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

#[tokio::test]
async fn a_request_reaches_the_rank_that_it_asks_for() {
    let engines = RawEngines::start(1, "", vllm, async |_| yes()).await;
    for (dp_rank, index) in [(2, "0"), (3, "1"), (9, "1")] {
        engines.ask(json!({ "nvext": { "dp_rank": dp_rank } })).await;
        assert_eq!(engines.last().rank.as_deref(), Some(index), "{dp_rank}");
    }
}

#[tokio::test]
async fn subagents_begin_and_stay_on_the_rank_of_their_parent() {
    let engines = RawEngines::start(3, "", vllm, async |_| yes()).await;
    let mut used = BTreeSet::new();
    for session in 0..20 {
        let name = format!("session-{session}");
        let parent = ("x-claude-code-session-id", name.as_str());
        let child = [parent, ("x-claude-code-agent-id", "a")];
        let nested = [parent, ("x-claude-code-agent-id", "b"), ("x-claude-code-parent-agent-id", "a")];
        let mut places = BTreeSet::new();
        for headers in [&[parent][..], &child, &child, &nested, &nested, &[parent]] {
            engines.gateway.post(PATHS[0], question(json!({})).to_string(), headers).await;
            places.insert((engines.last().engine, engines.last().rank));
        }
        assert_eq!(places.len(), 1, "{name}: {places:?}");
        used.append(&mut places);
    }
    assert!(used.len() > 3, "sessions use all ranks: {used:?}");
}

#[tokio::test]
async fn without_a_router_a_new_prefix_is_computed_once_and_later_turns_do_not_wait() {
    let (release, released) = watch::channel(false);
    let answer = move |request: Received| {
        let mut released = released.clone();
        async move {
            released
                .wait_for(|released| *released || request.body["seed"] == 2)
                .await
                .expect("the test runs");
            yes()
        }
    };
    let engines = RawEngines::start(4, "", plain, answer).await;
    let instructions = "You help. ".repeat(5_000);
    let ask = async |session: usize, turn: usize| {
        let messages =
            [("system", &*instructions), ("user", "One?"), ("assistant", "Yes."), ("user", "Two?")]
                .map(|(role, text)| json!({ "role": role, "content": text }));
        let body =
            json!({ "session_id": session.to_string(), "seed": turn, "messages": messages[..2 * turn] });
        assert_eq!(engines.ask(body).await.status, StatusCode::OK);
    };
    let first_turns = futures::future::join_all((0..6).map(|session| ask(session, 1)));
    let later_turn = async {
        let served = engines.gateway.gateway().fleet.model(MODEL).expect("the model is served");
        until(async || !engines.received().is_empty() && served.placement.request_counts() == (1, 5)).await;
        ask(6, 2).await;
        assert_eq!(engines.received().len(), 2, "the other first turns still wait");
        release.send_replace(true);
    };
    tokio::join!(first_turns, later_turn);
    futures::future::join_all((0..6).map(|session| ask(session, 2))).await;
    let mut received = engines.received();
    received.remove(1);
    assert!(received.iter().all(|request| request.engine == received[0].engine));
}

#[tokio::test]
async fn a_client_that_stops_reading_releases_its_engine() {
    let answer = async |request: Received| {
        let event =
            format!("data: {}\n\n", json!({ "choices": [{ "delta": { "content": "word ".repeat(800) } }] }));
        if request.body["seed"] == 13 { endless(event).into_response() } else { yes() }
    };
    let engines = RawEngines::start(1, "engine_requests = 1", plain, answer).await;
    let Fixture { client, address, .. } = &engines.gateway;
    let body = question(json!({ "seed": 13, "stream": true }));
    let unread = client.post(format!("{address}{}", PATHS[0])).json(&body).send().await.expect("an answer");
    assert_eq!(engines.ask(json!({})).await.status, StatusCode::OK);
    let text = unread.text().await.expect("a complete stream");
    let last = text.lines().rfind(|line| line.starts_with("data: {")).expect("an event");
    assert!(last.contains("too slowly"), "{last}");
}

#[tokio::test]
async fn a_client_that_disconnects_cancels_the_work_of_its_engine() {
    // Each answer holds a reference until the gateway closes its connection. The seed is the number of its tokens.
    let running = Arc::new(());
    let counter = Arc::downgrade(&running);
    let answer = move |request: Received| {
        let (running, tokens) = (counter.upgrade(), request.body["seed"].as_u64().expect("a seed"));
        let event = format!("data: {}\n\n", json!({ "choices": [{ "delta": { "content": "word " } }] }));
        let parts = futures::stream::repeat(event).take(tokens as usize).chain(futures::stream::pending());
        let parts = parts.map(move |part| running.as_ref().map(|_| part).ok_or("the test has ended"));
        std::future::ready(Body::from_stream(parts).into_response())
    };
    let engines = RawEngines::start(1, "", plain, answer).await;
    let address = engines.gateway.address.trim_start_matches("http://");
    for (is_streamed, tokens) in [(true, 0), (true, 1), (false, 0), (false, 1)] {
        let body = question(json!({ "seed": tokens, "stream": is_streamed })).to_string();
        let head = format!("POST {} HTTP/1.1\r\nhost: {address}\r\ncontent-length: {}", PATHS[0], body.len());
        let mut client = tokio::net::TcpStream::connect(address).await.expect("the gateway listens");
        client.write_all(format!("{head}\r\n\r\n{body}").as_bytes()).await.expect("the request is sent");
        until(async || Arc::strong_count(&running) == 2).await;
        drop(client);
        until(async || Arc::strong_count(&running) == 1).await;
    }
}

#[tokio::test]
async fn a_tenant_sees_only_the_models_of_its_engines() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    ScriptedEngine::start(folder.path(), 0, call_twice).await;
    let (one, two) = (listen(plain(folder.path())).await, listen(sglang(folder.path())).await);
    let keys = Fixture::write_keys(folder.path(), "keys", "key");
    let settings = format!("[tenants.a]\nkeys = {keys:?}\nengines = [\"one\"]");
    let addresses = vec![format!("one={one}"), format!("two={two}")];
    let fixture = Fixture::serve(folder, Vec::new(), addresses, &settings).await;
    // The case of the scheme has no meaning.
    let key = ("authorization", "bearer key");
    let listed = fixture.client.get(format!("{}/v1/models", fixture.address)).header(key.0, key.1);
    let listed: Value = listed.send().await.expect("an answer").json().await.expect("JSON");
    assert_eq!((&listed["data"][0]["id"], &listed["data"][1]), (&json!(MODEL), &Value::Null), "{listed}");
    let reply = fixture.post(PATHS[0], question(json!({ "model": "tuned" })).to_string(), &[key]).await;
    assert_eq!(reply.status, StatusCode::NOT_FOUND, "{}", reply.text);
}
