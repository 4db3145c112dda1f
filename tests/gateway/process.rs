//! The program itself: a node in its process, traces, metrics and the end.

use std::fs::File;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::scripted::{MODEL, ScriptedEngine};
use axum::body::Bytes;
use axum::routing::{get, post};
use axum::{Json, Router};
use hearth_harness::{CertificateAuthority, TestCluster, free_port};
use hearth_server::Node;
use hearth_server::config::Config;
use hearth_tls::Tls;
use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_util::sync::CancellationToken;

const START_MAX: Duration = Duration::from_secs(60);
/// The answer takes some seconds.
const WORDS: usize = 60;

#[tokio::test]
async fn a_single_host_needs_one_process() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let answer = |_: &str| Ok("word ".repeat(WORDS).replace("d w", &format!("d{}w", scripted::SLOW)));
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
    let ports = [free_port(), free_port(), free_port(), free_port()];
    let address = |port: u16| format!("127.0.0.1:{port}");
    let mut process = Command::new(env!("CARGO_BIN_EXE_hearth-gateway"))
        .args(["--with-node", "--engine", &format!("one=http://127.0.0.1:{engine_port}")])
        .args(["--listen", &address(ports[0])])
        .env("HEARTH_DATA_DIR", folder.path().join("node"))
        .env("HEARTH_SOCKET_DIR", "off")
        .env("HEARTH_LISTEN", address(ports[1]))
        .env("HEARTH_DATA_LISTEN", address(ports[2]))
        .env("HEARTH_HTTP_LISTEN", address(ports[3]))
        .env("HEARTH_HOST_CAPACITY", "128MiB")
        .env("HEARTH_NVME_CAPACITY", "0")
        .env("OTEL_EXPORTER_OTLP_ENDPOINT", collector)
        .stderr(Stdio::inherit())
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
    let end = Instant::now() + START_MAX;
    while get(ports[0], "/ready").await.is_none() || get(ports[3], "/readyz").await.is_none() {
        assert!(process.try_wait().expect("a child").is_none(), "the process has ended");
        assert!(Instant::now() < end, "the gateway and its node did not start in time");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let body =
        json!({ "model": MODEL, "messages": [{ "role": "user", "content": "Well?" }], "stream": true });
    let url = format!("http://127.0.0.1:{}/v1/chat/completions", ports[0]);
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
    let hints = |request: &scripted::ScriptedRequest| {
        request.body["kv_transfer_params"]["kv_hints"]["actions"][0]["payload"].clone()
    };
    let next = json!({ "model": MODEL, "messages": [{ "role": "user", "content": "Well?" },
        { "role": "assistant", "content": "Yes." }, { "role": "user", "content": "And?" }], "stream": true });
    let next = client.post(&url).json(&next).send().await.expect("an answer");
    let requests = engine.requests();
    assert!(hints(&requests[0])["request"].is_string());
    assert_eq!(hints(&requests[0])["request"], hints(&requests[1])["previous"]);
    let of_gateway =
        hearth_server::telemetry::trace_of(&requests[0].headers).expect("the engine gets the trace");
    assert!(of_gateway.trace_id == trace.trace_id && of_gateway.span_id != trace.span_id);
    assert!(requests[0].headers["x-request-id"].as_bytes().starts_with(of_gateway.to_string().as_bytes()));
    drop(next);
    let metrics = get(ports[0], "/metrics").await.expect("metrics");
    assert!(
        metrics.contains("hearth_gateway_placements_total")
            && metrics.contains("hearth_transferred_bytes_total"),
        "{metrics}"
    );
    // Running requests are completed.
    let id = Pid::from_raw(process.id().cast_signed()).expect("a process");
    kill_process(id, Signal::TERM).expect("the process runs");
    // Load balancers see that it stops.
    while get(ports[0], "/ready").await.is_some() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let text = response.text().await.expect("a complete answer");
    assert!(text.ends_with("data: [DONE]\n\n"), "{text}");
    let status = tokio::task::spawn_blocking(move || process.wait()).await.expect("no panic");
    assert!(status.expect("the process has ended").success());
    let traces = traces.lock().concat();
    let spans = traces.windows(16).filter(|bytes| *bytes == trace.trace_id.0).count();
    assert!(spans >= 2, "the trace has the gateway's span and that of the placement");
    let traces = String::from_utf8_lossy(&traces);
    assert!(traces.contains("gen_ai.request.model") && traces.contains(MODEL));
}

#[tokio::test]
async fn engines_are_registered_in_a_cluster_with_tls() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let authority = CertificateAuthority::new().expect("keys");
    let issue = |uri| authority.issue_role("hearth", uri).expect("a certificate is issued");
    let (of_node, operator) = (issue("hearth://node"), issue("hearth://operator"));
    let dirs = [folder.path().join("node"), of_node.path().to_owned()].map(|dir| dir.display().to_string());
    let flags = format!(
        "hearthd --data-dir {} --tls-dir {} --socket-dir off --host-capacity 128MiB --nvme-capacity 0 \
         --listen 127.0.0.1:0 --data-listen 127.0.0.1:0 --http-listen 127.0.0.1:0",
        dirs[0], dirs[1]
    );
    let config = Config::from_arguments(flags.split(' ')).expect("valid settings");
    let node = Node::start(config, CancellationToken::new()).await.expect("the node starts");
    let (control, http) = (node.endpoints().control, node.endpoints().http);

    let events = || format!("tcp://*:{}", free_port());
    let sources = json!({ "0": { "endpoint": events(), "replay_endpoint": events() } });
    let engine = Router::new()
        .route("/v1/models", get(Json(json!({ "data": [{ "id": MODEL, "root": folder.path() }] }))))
        .route("/kv_event_sources", get(Json(sources)))
        .route("/metrics", get("vllm:cache_config_info{block_size=\"16\"} 1\n"));
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let engine_address = listener.local_addr().expect("a bound socket");
    tokio::spawn(async move { axum::serve(listener, engine).await });

    let mut gateway = tokio::process::Command::new(env!("CARGO_BIN_EXE_hearth-gateway"))
        .args(["--engine", &format!("one=http://{engine_address}"), "--listen", "127.0.0.1:0"])
        .args(["--addr", &control.to_string(), "--register-at", &format!("https://{http}")])
        .env("HEARTH_TLS_DIR", operator.path())
        .kill_on_drop(true)
        .spawn()
        .expect("the program starts");
    let tls = Tls::read(operator.path()).expect("valid files");
    TestCluster::wait_until("the router knows the engine", START_MAX, async || {
        assert!(gateway.try_wait().expect("a child").is_none(), "the process has ended");
        let stream = tokio::net::TcpStream::connect(http).await.expect("the node listens");
        let mut stream = tls.connect(stream).await.expect("the node has a valid certificate");
        stream.write_all(b"GET /workers HTTP/1.0\r\n\r\n").await.expect("the request is sent");
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.expect("the node replies");
        answer.contains(r#""instance_id":"one""#)
    })
    .await
    .expect("the gateway registers it");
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
    let (engine, engine_port) =
        ScriptedEngine::start(folder.path(), 0, |_: &str| Ok(crate::scripted::HANG.into())).await;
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
