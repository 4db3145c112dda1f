//! The program itself: its use of a node, traces, metrics and the end.

use std::fs::File;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Bytes;
use axum::routing::post;
use hearth_client::{Client, ClientConfig};
use hearth_harness::{CertificateAuthority, NodeOptions, NodeProcess, TestCluster, free_port};
use hearth_proto::router::{
    Chain, EventPorts, HintPromptRequest, PlacePromptRequest, ReportEngineRequest, WorkerLoad,
};
use hearth_tls::Tls;
use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;

use crate::aged::{AgedEngine, EngineKind};
use crate::scripted::{HANG, MODEL, PAUSE, ScriptedEngine, ScriptedRequest};
use crate::until;

const START_MAX: Duration = Duration::from_secs(60);

#[tokio::test]
async fn hints_and_traces_are_passed_on_and_sigterm_ends_no_request() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let answer = |prompt: &str| {
        Ok(if prompt.contains("Well?") { format!("A long answer. {PAUSE}") } else { "Yes.".into() })
    };
    let (engine, engine_port) = ScriptedEngine::start(folder.path(), 0, answer).await;
    let traces: Arc<Mutex<Vec<Bytes>>> = Arc::default();
    let collector = {
        let traces = Arc::clone(&traces);
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("a bound socket");
        let collect = async move |body: Bytes| traces.lock().push(body);
        let routes = Router::new().route("/v1/traces", post(collect));
        tokio::spawn(async move { axum::serve(listener, routes).await });
        format!("http://{address}")
    };
    let mut options = NodeOptions::minimal(&[]);
    options.environment.push(("OTEL_EXPORTER_OTLP_ENDPOINT".into(), collector.clone()));
    options.environment.push(("OTEL_BSP_SCHEDULE_DELAY".into(), "100".into()));
    let mut node = NodeProcess::start(folder.path().join("node"), None, options).expect("the node starts");
    node.wait_ready(START_MAX).await.expect("the node becomes ready");
    let port = free_port();
    let mut process = tokio::process::Command::new(env!("CARGO_BIN_EXE_hearth-gateway"))
        .args(["--engine", &format!("one=http://127.0.0.1:{engine_port}")])
        .args(["--listen", &format!("127.0.0.1:{port}"), "--addr", &node.control_address()])
        // On a busy machine, the gateway would abandon placements before they reach the node.
        .arg("--router-timeout-ms=60000")
        .env("OTEL_EXPORTER_OTLP_ENDPOINT", collector)
        .kill_on_drop(true)
        .spawn()
        .expect("the program starts");
    let client = reqwest::Client::new();
    let get = async |port: u16, path: &str| {
        let answer = client.get(format!("http://127.0.0.1:{port}{path}")).send().await;
        match answer {
            Ok(answer) if answer.status().is_success() => answer.text().await.ok(),
            _ => None,
        }
    };
    until(async || {
        assert!(process.try_wait().expect("a child").is_none(), "the process has ended");
        get(port, "/ready").await.is_some()
    })
    .await;
    let body =
        json!({ "model": MODEL, "messages": [{ "role": "user", "content": "Well?" }], "stream": true });
    let url = format!("http://127.0.0.1:{port}/v1/chat/completions");
    let trace =
        hearth_client::TraceParent { span_id: [7; 8], is_sampled: true, ..hearth_client::new_trace() };
    let response = client
        .post(&url)
        .header("traceparent", trace.to_string())
        .json(&body)
        .send()
        .await
        .expect("an answer");
    // The node is asked to evict first what the next prompt lacks.
    let hints = |request: &ScriptedRequest| {
        request.body["kv_transfer_params"]["kv_hints"]["actions"][0]["payload"].clone()
    };
    let next = json!({ "model": MODEL, "messages": [{ "role": "user", "content": "Well?" },
        { "role": "assistant", "content": "Yes." }, { "role": "user", "content": "And?" }], "stream": true });
    let next = client.post(&url).json(&next).send().await.expect("an answer");
    let requests = engine.requests();
    assert!(hints(&requests[0])["request"].is_string());
    assert_eq!(hints(&requests[0])["request"], hints(&requests[1])["previous"]);
    let of_gateway =
        hearth_daemon::telemetry::trace_of(&requests[0].headers).expect("the engine gets the trace");
    assert!(of_gateway.trace_id == trace.trace_id && of_gateway.span_id != trace.span_id);
    assert!(requests[0].headers["x-request-id"].as_bytes().starts_with(of_gateway.to_string().as_bytes()));
    drop(next);
    let metrics = get(port, "/metrics").await.expect("metrics");
    assert!(metrics.contains("hearth_gateway_placements_total"), "{metrics}");
    let metrics = get(node.http_port, "/metrics").await.expect("metrics");
    assert!(metrics.contains("hearth_transferred_bytes_total"), "{metrics}");
    // The node adds the span of the placement to a trace.
    let short_trace = hearth_client::TraceParent { trace_id: hearth_client::new_trace().trace_id, ..trace };
    let short = json!({ "model": MODEL, "messages": [{ "role": "user", "content": "Short?" }] });
    let request = client.post(&url).header("traceparent", short_trace.to_string()).json(&short);
    request.send().await.expect("an answer");
    until(async || {
        traces
            .lock()
            .iter()
            .any(|batch| contains(batch, b"PlacePrompt") && contains(batch, &short_trace.trace_id.0))
    })
    .await;
    // Running requests are completed.
    let id = process.id().and_then(|id| Pid::from_raw(id.cast_signed())).expect("a process");
    kill_process(id, Signal::TERM).expect("the process runs");
    // Load balancers see that it stops.
    until(async || get(port, "/ready").await.is_none()).await;
    engine.resumed.cancel();
    let text = response.text().await.expect("a complete answer");
    assert!(text.ends_with("data: [DONE]\n\n"), "{text}");
    assert!(process.wait().await.expect("the process has ended").success());
    let of_span =
        [&trace.trace_id.0[..], &of_gateway.span_id[..], "gen_ai.request.model".as_bytes(), MODEL.as_bytes()];
    until(async || traces.lock().iter().any(|batch| of_span.iter().all(|part| contains(batch, part)))).await;
}

fn contains(bytes: &[u8], part: &[u8]) -> bool {
    bytes.windows(part.len()).any(|window| window == part)
}

#[tokio::test]
async fn with_tls_an_engine_announces_itself_and_the_gateway_needs_only_the_role_router() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let authority = CertificateAuthority::new().expect("keys");
    let [of_node, of_engine, of_router] = ["hearth://node", "hearth://namespace/default", "hearth://router"]
        .map(|uri| authority.issue_role("hearth", uri).expect("a certificate is issued"));
    let options = NodeOptions::minimal(&["--tls-dir", of_node.path().to_str().expect("a valid path")]);
    let node = NodeProcess::start(folder.path().join("node"), None, options).expect("the node starts");
    until(async || node.read_log().contains("hearthd is serving")).await;
    let connect = async |certificates: &Path| {
        let tls = Some(Tls::read(certificates).expect("valid files"));
        let config = ClientConfig {
            tls,
            socket_dir: None,
            deadline: START_MAX,
            ..ClientConfig::new([node.control_address()])
        };
        Client::connect(config).await.expect("the node answers")
    };

    let engine_client = connect(of_engine.path()).await;
    let engine = AgedEngine::start(folder.path(), EngineKind::WithEvents, &engine_client).await;
    let address = format!("127.0.0.1:{}", free_port());
    let _gateway = tokio::process::Command::new(env!("CARGO_BIN_EXE_hearth-gateway"))
        .args([
            "--engine",
            &format!("one={}", engine.url),
            "--listen",
            &address,
            "--addr",
            &node.control_address(),
        ])
        .env("HEARTH_TLS_DIR", of_router.path())
        .kill_on_drop(true)
        .spawn()
        .expect("the program starts");
    let http = reqwest::Client::new();
    until(async || {
        let body = json!({ "model": MODEL, "messages": [{ "role": "user", "content": "Well?" }] });
        let _may_fail = http.post(format!("http://{address}/v1/chat/completions")).json(&body).send().await;
        let Ok(metrics) = http.get(format!("http://{address}/metrics")).send().await else { return false };
        metrics.text().await.expect("text").contains(r#"placements_total{by="router"}"#)
    })
    .await;

    // Another process asks for the engine's name, and reports an absurd load.
    let name = engine.router_name().expect("the engine has an adapter");
    let impostor = ReportEngineRequest {
        process: "impostor".into(),
        models: vec![MODEL.into()],
        instance: name.clone(),
        load: Some(WorkerLoad {
            waiting_requests: 1 << 30,
            waiting_tokens: 1 << 39,
            ..WorkerLoad::default()
        }),
        events: Some(EventPorts { port: 9, replay_port: 0, block_tokens: 16 }),
        ..ReportEngineRequest::default()
    };
    engine_client.engines().report(impostor, None).await.expect("the report is valid");
    let tokens = engine.compute(&"A prompt after the report. ".repeat(9), false);
    let chain = Chain { model: MODEL.into(), token_ids: tokens, ..Chain::default() };
    let router = connect(of_router.path()).await;
    until(async || {
        let request = PlacePromptRequest { chain: Some(chain.clone()), dry_run: true, ..Default::default() };
        let placed = router.routing().place(request, None).await.expect("the engine is available");
        assert!(placed.instance == name && !placed.is_overloaded, "{placed:?}");
        placed.plan.expect("a plan").resident_blocks > 0
    })
    .await;
    let hint = HintPromptRequest { chain: Some(chain), demote_from: Some(0), ..Default::default() };
    router.routing().hint(hint, None).await.expect("a router may pass hints on");
}

#[tokio::test]
async fn gateways_of_a_cluster_share_default_salts_that_a_reader_cannot_learn() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let authority = CertificateAuthority::new().expect("keys");
    let [of_node, of_router, of_reader] = ["hearth://node", "hearth://router", "hearth://reader"]
        .map(|uri| authority.issue_role("hearth", uri).expect("a certificate is issued"));
    let options = NodeOptions::minimal(&["--tls-dir", of_node.path().to_str().expect("a valid path")]);
    let node = NodeProcess::start(folder.path().join("node"), None, options).expect("the node starts");
    until(async || node.read_log().contains("hearthd is serving")).await;

    let (engine, engine_port) = ScriptedEngine::start(folder.path(), 0, |_: &str| Ok("Yes.".into())).await;
    let [keys, settings] = ["keys", "gateway.toml"].map(|name| folder.path().join(name));
    std::fs::write(&keys, "key").expect("the folder is writable");
    std::fs::write(&settings, format!("[tenants.research]\nkeys = {keys:?}"))
        .expect("the folder is writable");
    // Starts a gateway, and returns the salt that the engine receives once the gateway has logged `event`.
    let salt_of_gateway = async |certificates: &Path, event: &str| {
        let address = format!("127.0.0.1:{}", free_port());
        let log = folder.path().join("gateway.log");
        let _gateway = tokio::process::Command::new(env!("CARGO_BIN_EXE_hearth-gateway"))
            .args(["--engine", &format!("one=http://127.0.0.1:{engine_port}"), "--listen", &address])
            .args(["--addr", &node.control_address(), "--config"])
            .arg(&settings)
            .env("HEARTH_TLS_DIR", certificates)
            .stderr(File::create(&log).expect("a new file"))
            .kill_on_drop(true)
            .spawn()
            .expect("the program starts");
        until(async || std::fs::read_to_string(&log).expect("the log exists").contains(event)).await;
        until(async || {
            let response = reqwest::get(format!("http://{address}/ready")).await;
            response.is_ok_and(|response| response.status().is_success())
        })
        .await;
        let body = json!({ "model": MODEL, "messages": [{ "role": "user", "content": "Well?" }] });
        let request = reqwest::Client::new().post(format!("http://{address}/v1/chat/completions"));
        let response = request.bearer_auth("key").json(&body).send().await.expect("a response");
        assert_eq!(response.status(), 200);
        let sent = engine.requests().pop().expect("the engine has received the request");
        sent.body["cache_salt"].as_str().expect("a salt").to_owned()
    };

    let shared = salt_of_gateway(of_router.path(), "now derive from the cluster's secret").await;
    assert_eq!(salt_of_gateway(of_router.path(), "now derive from the cluster's secret").await, shared);
    assert!(!shared.contains("research"), "{shared}");

    let random = salt_of_gateway(of_reader.path(), "the default tenant salts are random").await;
    assert_ne!(random, shared);
    assert_ne!(salt_of_gateway(of_reader.path(), "the default tenant salts are random").await, random);
}

#[tokio::test]
async fn logs_and_metrics_report_a_changed_prefix_but_no_key() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let (_engine, engine_port) = ScriptedEngine::start(folder.path(), 0, |_: &str| Ok("Yes.".into())).await;
    let [keys, log] = ["keys", "log"].map(|name| folder.path().join(name));
    std::fs::write(&keys, "s3cret-right").expect("the folder is writable");
    let address = format!("127.0.0.1:{}", free_port());
    let file = File::create(&log).expect("a new file");
    let _gateway = tokio::process::Command::new(env!("CARGO_BIN_EXE_hearth-gateway"))
        .args(["--engine", &format!("one=http://127.0.0.1:{engine_port}"), "--listen", &address])
        .args(
            ["--api-keys", "--metrics-keys", "--engine-key"]
                .iter()
                .flat_map(|flag| [flag.as_ref(), keys.as_os_str()]),
        )
        .env("HEARTH_LOG", "trace")
        .stdout(file.try_clone().expect("a free descriptor"))
        .stderr(file)
        .kill_on_drop(true)
        .spawn()
        .expect("the program starts");
    let client = reqwest::Client::new();
    let ask = async |key: &str, text: &str| {
        let body = json!({ "model": MODEL, "session_id": "one", "unknown_field": 1,
            "messages": [{ "role": "system", "content": text }, { "role": "user", "content": "Well?" }] });
        let request =
            client.post(format!("http://{address}/v1/chat/completions")).bearer_auth(key).json(&body);
        request.send().await.map_or(0, |answer| answer.status().as_u16())
    };
    TestCluster::wait_until("the gateway answers", START_MAX, async || {
        ask("s3cret-right", "One.").await == 200
    })
    .await
    .expect("the gateway starts");
    assert_eq!([ask("s3cret-right", "Two.").await, ask("s3cret-wrong", "Two.").await], [200, 401]);
    let metrics = client.get(format!("http://{address}/metrics")).bearer_auth("s3cret-right").send().await;
    let metrics = metrics.expect("an answer").text().await.expect("text");
    assert!(metrics.contains("hearth_gateway_prefix_changes_total{part=\"message\"} 1"), "{metrics}");
    let ignored = metrics.lines().find_map(|line| line.strip_prefix("hearth_gateway_ignored_fields_total "));
    assert!(ignored.is_some_and(|count| count != "0"), "{metrics}");
    let read_log = || std::fs::read_to_string(&log).expect("the log is text");
    TestCluster::wait_until("the log names the message", START_MAX, async || {
        read_log().contains("message 0 (system)")
    })
    .await
    .expect("the change is logged");
    assert!(!(read_log() + &metrics).contains("s3cret"));
}

#[tokio::test]
async fn logs_and_metrics_report_waits_and_clients_that_give_up() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let (engine, engine_port) = ScriptedEngine::start(folder.path(), 0, |_: &str| Ok(HANG.into())).await;
    let log = folder.path().join("log");
    let address = format!("127.0.0.1:{}", free_port());
    let _gateway = tokio::process::Command::new(env!("CARGO_BIN_EXE_hearth-gateway"))
        .args(["--engine", &format!("one=http://127.0.0.1:{engine_port}"), "--listen", &address])
        .args(["--engine-requests", "1"])
        .stderr(File::create(&log).expect("a new file"))
        .kill_on_drop(true)
        .spawn()
        .expect("the program starts");
    let wait_for_metric = async |line: &str| {
        let has_line = async || {
            let Ok(answer) = reqwest::get(format!("http://{address}/metrics")).await else { return false };
            answer.text().await.is_ok_and(|metrics| metrics.contains(line))
        };
        TestCluster::wait_until(line, START_MAX, has_line).await.expect("the metric has the value");
    };
    let is_ready = async || {
        reqwest::get(format!("http://{address}/ready")).await.is_ok_and(|answer| answer.status() == 200)
    };
    TestCluster::wait_until("the gateway is ready", START_MAX, is_ready).await.expect("the gateway starts");
    let body =
        json!({ "model": MODEL, "stream": true, "messages": [{ "role": "user", "content": "Well?" }] });
    let request = reqwest::Client::new().post(format!("http://{address}/v1/chat/completions")).json(&body);

    let _running = tokio::spawn(request.try_clone().expect("the body is in memory").send());
    wait_for_metric("hearth_gateway_open_requests{state=\"running\"} 1").await;
    let waiting = tokio::spawn(request.send());
    wait_for_metric("hearth_gateway_open_requests{state=\"waiting\"} 1").await;
    waiting.abort();
    wait_for_metric("hearth_gateway_abandoned_requests_total{state=\"waiting\"} 1").await;
    wait_for_metric("hearth_gateway_wait_seconds_bucket{le=\"+Inf\"} 1").await;
    assert!(engine.requests().len() <= 1);
    let has_line = async || {
        let text = std::fs::read_to_string(&log).expect("the log is text");
        text.lines().any(|line| line.contains("499") && line.contains("waited_ms"))
    };
    TestCluster::wait_until("the access log has the wait", START_MAX, has_line)
        .await
        .expect("the wait is logged");
}
