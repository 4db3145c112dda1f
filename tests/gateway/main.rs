//! Tests with a scripted engine: what it receives for the requests of agents, and what clients receive.

mod aged;
mod churn;
mod clients;
mod content;
mod engines;
mod limits;
mod models;
mod next_turn;
mod process;
mod scripted;
mod sessions;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use axum::http::StatusCode;
use futures::StreamExt;
use hearth_daemon::http::AllowedHosts;
use hearth_daemon::settings::SettingSources;
use hearth_gateway::gateway::Gateway;
use hearth_gateway::server::{ServerState, routes};
use hearth_gateway::startup;
use hearth_gateway::startup::config::Settings;
use metrics_exporter_prometheus::PrometheusBuilder;
use scripted::{BREAK, GARBAGE, HANG, MODEL, ScriptedEngine};
use serde_json::{Value, json};
use tempfile::TempDir;

const CALL: &str = "<tool_call>\n{\"name\": \"Bash\", \"arguments\": {\"command\": \"ls\"}}\n</tool_call>";
const PATHS: [&str; 3] = ["/v1/chat/completions", "/v1/responses", "/v1/messages"];
/// Settings with which engines receive hints. No node answers, so sessions are placed by their names.
const WITH_NODES: &str = "addr = [\"127.0.0.1:9\"]\n";

/// A gateway with one or more engines.
struct Fixture {
    engines: Vec<ScriptedEngine>,
    addresses: Vec<String>,
    address: String,
    client: reqwest::Client,
    folder: TempDir,
    running: Option<(Arc<Gateway>, startup::Tasks)>,
}

/// Waits until a condition holds.
async fn until(mut condition: impl AsyncFnMut() -> bool) {
    let end = Instant::now() + Duration::from_secs(60);
    while !condition().await {
        assert!(Instant::now() < end, "the condition did not hold in time");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// The answer of a gateway.
struct Reply {
    status: StatusCode,
    headers: axum::http::HeaderMap,
    changed: Option<String>,
    text: String,
}

impl Reply {
    /// Returns the JSON of each event.
    fn events(&self) -> Vec<Value> {
        self.text.lines().filter_map(|line| serde_json::from_str(line.strip_prefix("data: ")?).ok()).collect()
    }

    fn json(&self) -> Value {
        serde_json::from_str(&self.text).unwrap_or_else(|error| panic!("{error}: {}", self.text))
    }
}

impl Fixture {
    async fn start(
        engines: usize,
        answer: impl Fn(&str) -> Result<String, StatusCode> + Clone + Send + Sync + 'static,
    ) -> Self {
        Self::start_with(engines, "", answer).await
    }

    /// Starts a gateway with a file of settings, which the engines are added to.
    async fn start_with(
        engines: usize,
        settings: &str,
        answer: impl Fn(&str) -> Result<String, StatusCode> + Clone + Send + Sync + 'static,
    ) -> Self {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let (mut started, mut addresses) = (Vec::new(), Vec::new());
        for index in 0..engines {
            let (engine, port) = ScriptedEngine::start(folder.path(), 0, answer.clone()).await;
            addresses.push(format!("engine-{index}=http://127.0.0.1:{port}"));
            started.push(engine);
        }
        Self::serve(folder, started, addresses, settings).await
    }

    /// Starts a gateway for engines that run already.
    async fn serve(
        folder: TempDir,
        started: Vec<ScriptedEngine>,
        addresses: Vec<String>,
        settings: &str,
    ) -> Self {
        let (client, engines) = (reqwest::Client::new(), addresses.len());
        let mut fixture =
            Self { engines: started, addresses, address: String::new(), client, folder, running: None };
        fixture.write_settings(settings);
        let file = fixture.folder.path().join("gateway.toml");
        let arguments = ["hearth-gateway", "--config", file.to_str().expect("a valid path")];
        let sources = SettingSources::parse(Settings::command(), arguments).expect("the flags exist");
        let read = Settings::read(&sources).expect("valid settings");
        let (gateway, tasks) = startup::start(read).expect("valid settings");
        let prometheus = PrometheusBuilder::new().build_recorder().handle();
        let state = ServerState::new(Arc::clone(&gateway), prometheus, AllowedHosts::default());
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        fixture.address = format!("http://{}", listener.local_addr().expect("a bound socket"));
        fixture.running = Some((Arc::clone(&gateway), tasks));
        tokio::spawn(async move { axum::serve(listener, routes(state)).await });
        until(async || {
            let served = gateway.fleet.model(MODEL);
            served.is_some_and(|served| served.placement.engines().len() == engines)
        })
        .await;
        fixture
    }

    fn gateway(&self) -> &Gateway {
        &self.running.as_ref().expect("the gateway has started").0
    }

    /// Replaces the settings, except for the engines.
    fn write_settings(&self, settings: &str) {
        let text = format!("engine = {:?}\n{settings}", self.addresses);
        std::fs::write(self.folder.path().join("gateway.toml"), text).expect("the folder is writable");
    }

    /// Replaces the settings, and waits until the gateway has applied or refused them. It replaces its policy in both cases.
    async fn reload_settings(&self, settings: &str) {
        let before = self.gateway().policy();
        self.write_settings(settings);
        until(async || !Arc::ptr_eq(&before, &self.gateway().policy())).await;
    }

    /// Writes a file with keys, and returns its path.
    fn write_keys(folder: &Path, name: &str, keys: &str) -> String {
        let path = folder.join(name);
        std::fs::write(&path, keys).expect("the folder is writable");
        path.display().to_string()
    }

    async fn post(
        &self,
        path: &str,
        body: impl Into<reqwest::Body>,
        headers: &[(&'static str, &str)],
    ) -> Reply {
        let mut request = self.client.post(format!("{}{path}", self.address)).body(body);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let response = request.send().await.expect("the gateway answers");
        let changed = response
            .headers()
            .get("x-hearth-prefix-changed")
            .map(|value| value.to_str().expect("text").into());
        Reply {
            status: response.status(),
            headers: response.headers().clone(),
            changed,
            text: response.text().await.expect("a complete answer"),
        }
    }

    /// Returns the last request that the first engine has received.
    fn last(&self) -> scripted::ScriptedRequest {
        self.engines[0].requests().pop().expect("a request")
    }

    async fn ask(&self, path: &str, body: &Value) -> Reply {
        self.post(path, body.to_string(), &[]).await
    }
}

/// Returns the answer to a prompt: a tool call until there are two results.
fn call_twice(prompt: &str) -> Result<String, StatusCode> {
    Ok(match prompt.matches("<tool_response>").count() {
        2.. => "<think>done</think>All files are listed.".into(),
        results => format!("<think>step {results}</think>Listing.{CALL}"),
    })
}

/// Checks that each prompt continues the one before with exactly what the engine generated.
fn assert_continued(engine: &ScriptedEngine) {
    let requests = engine.requests();
    for pair in requests.windows(2) {
        let answer = call_twice(&pair[0].prompt).expect("an answer");
        let expected = format!("{}{answer}<|im_end|>\n", pair[0].prompt);
        assert!(
            pair[1].prompt.starts_with(&expected),
            "{expected}\n--- is not the start of ---\n{}",
            pair[1].prompt
        );
    }
}

#[tokio::test]
async fn messages_continue_the_prompt_exactly() {
    let fixture = Fixture::start(1, call_twice).await;
    let tool =
        json!({ "name": "Bash", "input_schema": { "type": "object", "properties": { "command": {} } } });
    let mut messages =
        vec![json!({ "role": "user", "content": [{ "type": "text", "text": "List the files." }] })];
    for turn in 0..3 {
        let system = [
            json!({ "type": "text", "text": format!("x-anthropic-billing-header: cch={turn};") }),
            json!({ "type": "text", "text": "You help.", "cache_control": { "type": "ephemeral" } }),
        ];
        let body = json!({
            "model": MODEL, "max_tokens": 1_000, "system": system, "tools": [tool], "messages": messages,
            "metadata": { "user_id": "one" }, "context_management": {},
        });
        let reply = fixture.ask("/v1/messages", &body).await;
        let answer = reply.json();
        assert_eq!((reply.status, reply.changed), (StatusCode::OK, None), "{answer}");
        let content = answer["content"].as_array().expect("blocks").clone();
        messages.push(json!({ "role": "assistant", "content": content }));
        if turn == 2 {
            assert_eq!((&answer["stop_reason"], content.len()), (&json!("end_turn"), 2), "{answer}");
            assert!(
                answer["usage"]["cache_read_input_tokens"].as_u64()
                    > answer["usage"]["input_tokens"].as_u64()
            );
            break;
        }
        assert_eq!(answer["stop_reason"], "tool_use");
        assert_eq!(content[2]["input"], json!({ "command": "ls" }));
        let result = json!({ "type": "tool_result", "tool_use_id": content[2]["id"], "content": "a b" });
        messages.push(json!({ "role": "user", "content": [result] }));
        // Claude Code inserts such reminders, which most templates refuse.
        messages.push(json!({ "role": "system", "content": format!("{} tokens left", 1_000 - turn) }));
    }
    assert_continued(&fixture.engines[0]);
}

#[tokio::test]
async fn responses_continue_by_id_and_with_echoed_items() {
    let fixture = Fixture::start(1, call_twice).await;
    let tools = json!([{ "type": "namespace", "name": "shell", "tools": [
        { "type": "function", "name": "Bash", "parameters": {} },
    ] }, { "type": "web_search" }, { "type": "function", "name": "Bash", "parameters": {} }]);
    let mut input = vec![json!({ "role": "user", "content": [{ "type": "input_text", "text": "List." }] })];
    let mut previous = Value::Null;
    for turn in 0..3 {
        let is_by_id = turn == 1;
        let sent = if is_by_id { input[input.len() - 1..].to_vec() } else { input.clone() };
        let id = if is_by_id { previous.clone() } else { Value::Null };
        let body = json!({
            "model": MODEL, "instructions": "You help.", "input": sent, "tools": tools, "prompt_cache_key": "k",
            "previous_response_id": id,
        });
        let reply = fixture.ask("/v1/responses", &body).await;
        let answer = reply.json();
        assert_eq!((reply.status, &answer["status"]), (StatusCode::OK, &json!("completed")), "{answer}");
        assert_eq!(reply.headers["x-hearth-omitted-tools"], "web_search");
        previous = answer["id"].clone();
        for item in answer["output"].as_array().expect("items") {
            let mut item = item.clone();
            if item["type"] == "reasoning" {
                // Codex returns only the opaque field.
                item.as_object_mut().expect("an object").remove("content");
            }
            input.push(item);
        }
        let last = input[input.len() - 1].clone();
        if last["type"] == "function_call" {
            input
                .push(json!({ "type": "function_call_output", "call_id": last["call_id"], "output": "a b" }));
        }
    }
    assert_continued(&fixture.engines[0]);
}

#[tokio::test]
async fn a_changed_prefix_is_named() {
    let fixture = Fixture::start(1, |_: &str| Ok("Yes.".into())).await;
    let body = |texts: &[&str]| {
        let role = |index| match index {
            0 => "system",
            _ if index % 2 == 1 => "user",
            _ => "assistant",
        };
        let messages =
            texts.iter().enumerate().map(|(index, text)| json!({ "role": role(index), "content": text }));
        json!({ "model": MODEL, "prompt_cache_key": "k", "messages": messages.collect::<Vec<_>>() })
    };
    for (texts, changed) in [
        (&["s", "one", "Yes."][..], None),
        (&["s", "one", "Yes.", "two", "Yes."], None),
        (&["s", "one!", "Yes.", "two", "Yes."], Some("message 1 (user)")),
        (&["summary"], None),
    ] {
        let reply = fixture.ask("/v1/chat/completions", &body(texts)).await;
        assert_eq!(
            (reply.status, reply.changed.as_deref()),
            (StatusCode::OK, changed),
            "{texts:?} {}",
            reply.text
        );
    }
}

#[tokio::test]
async fn a_session_stays_on_its_engine_and_continues_on_another_one_after_a_failure() {
    let failing = Arc::new(AtomicUsize::new(0));
    let is_failing = Arc::clone(&failing);
    let fixture = Fixture::start(3, move |_: &str| match is_failing.load(Ordering::Relaxed) {
        0 => Ok("Yes.".into()),
        _ => is_failing
            .fetch_sub(1, Ordering::Relaxed)
            .checked_sub(1)
            .map_or(Ok("Yes.".into()), |_| Err(StatusCode::INTERNAL_SERVER_ERROR)),
    })
    .await;
    let body = json!({ "model": MODEL, "messages": [{ "role": "user", "content": "Well?" }] });
    let count = || fixture.engines.iter().map(|engine| engine.requests().len()).collect::<Vec<_>>();
    for _ in 0..3 {
        assert_eq!(fixture.ask(PATHS[0], &body).await.status, StatusCode::OK);
    }
    assert_eq!(count().into_iter().max(), Some(3));
    failing.store(1, Ordering::Relaxed);
    assert_eq!(fixture.ask(PATHS[0], &body).await.status, StatusCode::OK);
    assert_eq!(count().into_iter().filter(|count| *count > 0).count(), 2);
    failing.store(100, Ordering::Relaxed);
    let reply = fixture.ask(PATHS[0], &body).await;
    assert_eq!(reply.status, StatusCode::BAD_GATEWAY, "{}", reply.text);
}

#[tokio::test]
async fn invalid_requests_get_an_error_in_the_protocol_of_the_client() {
    let fixture = Fixture::start(1, |_: &str| Ok("Yes.".into())).await;
    let deep = "[".repeat(100_000);
    let message = json!([{ "role": "user", "content": "Well?" }]);
    for (path, body, status) in [
        (PATHS[0], "{".to_owned(), 400),
        (PATHS[1], deep, 400),
        (PATHS[2], json!({ "model": "other", "messages": message }).to_string(), 404),
        (PATHS[0], json!({ "model": "other", "messages": message }).to_string(), 404),
        (PATHS[2], json!({ "model": MODEL, "messages": [] }).to_string(), 400),
        (PATHS[2], json!({ "model": MODEL, "messages": [{ "role": "user", "content": 5 }] }).to_string(), 400),
        (PATHS[2], json!({ "model": MODEL, "messages": message, "max_tokens": -5 }).to_string(), 400),
        (PATHS[0], format!("{{\"x\": [{}0]}}", "[0],".repeat(1_000_000)), 413),
        (PATHS[1], json!({ "model": MODEL, "input": "a".repeat(9 << 20) }).to_string(), 400),
        (PATHS[1], json!({ "model": MODEL, "input": "x", "previous_response_id": "resp_0" }).to_string(), 404),
        (PATHS[0], json!({ "model": MODEL, "messages": message, "tool_choice": "required" }).to_string(), 400),
        (PATHS[0], json!({ "model": MODEL, "messages": [{ "role": "robot", "content": "x" }] }).to_string(), 400),
        (PATHS[2], json!({ "model": MODEL, "messages": message, "tools": [{ "type": "web_search_1", "name": "w" }] })
            .to_string(), 400),
    ] {
        let reply = fixture.post(path, body, &[]).await;
        let error = reply.json();
        assert_eq!(reply.status.as_u16(), status, "{path}: {error}");
        assert!(error["error"]["message"].as_str().is_some_and(|text| text.len() > 10), "{error}");
        assert_eq!(error["type"] == "error", path == PATHS[2], "{error}");
    }
    assert_eq!(fixture.post(PATHS[0], vec![0xff; 100], &[]).await.status, StatusCode::BAD_REQUEST);
    assert_eq!(fixture.post(PATHS[0], vec![b' '; 65 << 20], &[]).await.status, StatusCode::PAYLOAD_TOO_LARGE);
    let reply = fixture.post(PATHS[1], zstd_bomb(), &[("content-encoding", "zstd")]).await;
    assert_eq!(reply.status, StatusCode::PAYLOAD_TOO_LARGE, "{}", reply.text);
}

/// A gigabyte of spaces in 32 KB: a frame of Zstandard whose blocks each repeat one byte.
fn zstd_bomb() -> Vec<u8> {
    const BLOCK_BYTES: u32 = 128 << 10;
    let mut frame = vec![0x28, 0xb5, 0x2f, 0xfd, 0x00, 0x38];
    for _ in 0..8_192 {
        // The kind of the block is in the second and third bit.
        frame.extend(&(BLOCK_BYTES << 3 | 1 << 1).to_le_bytes()[..3]);
        frame.push(b' ');
    }
    frame
}

#[tokio::test]
async fn histories_of_other_models_are_accepted() {
    let fixture = Fixture::start(1, |_: &str| Ok("Yes.".into())).await;
    let content = json!([
        { "type": "thinking", "thinking": "Hm.", "signature": "EqQBCkYIBxgCKkA=" },
        { "type": "redacted_thinking", "data": "EmwKAhgBEgy3va3pzix=" },
        { "type": "tool_use", "id": "toolu_01", "name": "gone", "input": { "a": 1 } },
    ]);
    // The tool of the call does not exist any more.
    let messages = json!([
        { "role": "user", "content": "One?" }, { "role": "assistant", "content": content },
        { "role": "user", "content": [{ "type": "tool_result", "tool_use_id": "toolu_01" }] },
    ]);
    let body = json!({ "model": MODEL, "max_tokens": 9, "messages": messages });
    let reply = fixture.ask("/v1/messages", &body).await;
    assert_eq!(reply.status, StatusCode::OK, "{}", reply.text);
    let items = json!([
        { "type": "reasoning", "id": "rs_1", "summary": [], "encrypted_content": "gAAAAABo" },
        { "type": "function_call", "call_id": "call_1", "name": "gone", "arguments": "{" },
        { "type": "function_call_output", "call_id": "call_1", "output": "Invalid." },
        { "role": "user", "content": "Two?" },
    ]);
    let reply = fixture.ask("/v1/responses", &json!({ "model": MODEL, "input": items })).await;
    assert_eq!(reply.status, StatusCode::OK, "{}", reply.text);
}

#[tokio::test]
async fn engines_that_fail_before_the_first_token_are_replaced() {
    for (failure, is_streamed) in [(BREAK, true), (GARBAGE, true), (GARBAGE, false)] {
        let left = Arc::new(AtomicUsize::new(1));
        let fixture = Fixture::start(2, move |_: &str| {
            let is_failing =
                left.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1)).is_ok();
            Ok(if is_failing { failure.to_string() } else { "Yes.".into() })
        })
        .await;
        let messages = json!([{ "role": "user", "content": "Well?" }]);
        let reply = fixture
            .ask(PATHS[0], &json!({ "model": MODEL, "messages": messages, "stream": is_streamed }))
            .await;
        assert!(reply.text.contains("Yes."), "{}", reply.text);
        for engine in &fixture.engines {
            // An engine that has failed also receives a probe.
            assert_eq!(
                engine.requests().iter().filter(|request| request.prompt.contains("Well?")).count(),
                1
            );
        }
    }
}

#[tokio::test]
async fn a_failure_after_the_first_token_reaches_the_client() {
    let fixture = Fixture::start(2, |_: &str| Ok(format!("A long answer. {BREAK}"))).await;
    let body =
        json!({ "model": MODEL, "messages": [{ "role": "user", "content": "Well?" }], "stream": true });
    for path in [PATHS[0], PATHS[2]] {
        let reply = fixture.ask(path, &body).await;
        let last = reply.text.lines().rfind(|line| line.starts_with("data: ")).expect("an event").to_owned();
        assert!(last.contains("the engine engine-") && last.contains("error"), "{last}");
    }
    assert_eq!(
        fixture.engines.iter().map(|engine| engine.requests().len()).sum::<usize>(),
        2,
        "nothing is repeated"
    );
}

/// Returns the bytes that the kernel holds for both ends of all connections to the port at the end of `url`.
///
/// Source: the columns of `/proc/net/tcp` in proc_net(5). The result may lack a connection if others end meanwhile.
fn count_socket_bytes(url: &str) -> usize {
    let (_, port) = url.rsplit_once(':').expect("the address has a port");
    let suffix = format!(":{:04X}", port.parse::<u16>().expect("a port"));
    let table = std::fs::read_to_string("/proc/net/tcp").expect("Linux lists its sockets");

    let mut bytes = 0;
    for line in table.lines().skip(1) {
        let columns: Vec<&str> = line.split_whitespace().collect();
        let [_, local, remote, _, queues, ..] = columns[..] else { panic!("{line} is no socket") };
        if local.ends_with(&suffix) || remote.ends_with(&suffix) {
            for queue in queues.split(':') {
                bytes += usize::from_str_radix(queue, 16).expect("a hexadecimal size");
            }
        }
    }
    bytes
}

#[tokio::test]
async fn slow_clients_and_silent_engines_do_not_affect_others() {
    /// The JSON of an event has this length, without its framing.
    const EVENT_BYTES_MIN: usize = 149;
    /// The long answer has 285,000 events.
    const BUFFERED_EVENTS_MAX: usize = 20_000;

    let answer = |prompt: &str| {
        Ok(match prompt {
            _ if prompt.contains("Novel") => "word ".repeat(400_000),
            _ if prompt.contains("Silence") => format!("Well{HANG}"),
            _ => "Yes.".into(),
        })
    };
    let fixture = Fixture::start(1, answer).await;
    let ask = |text: &str| {
        json!({ "model": MODEL, "messages": [{ "role": "user", "content": text }], "stream": true })
            .to_string()
    };
    let url = format!("{}{}", fixture.address, PATHS[0]);
    let mut waiting = Vec::new();
    for text in ["Novel", "Silence"] {
        let response = fixture.client.post(&url).body(ask(text)).send().await.expect("the gateway answers");
        let mut events = response.bytes_stream();
        events.next().await.expect("an event").expect("a connection");
        waiting.push(events);
    }
    // The engine stops when all buffers are full.
    let mut sent_events = 0;
    until(async || {
        tokio::time::sleep(Duration::from_millis(200)).await;
        let earlier_events = sent_events;
        sent_events = fixture.engines[0].sent.load(Ordering::Relaxed);
        sent_events == earlier_events
    })
    .await;
    // The kernel enlarges the buffers of sockets as it likes, to tens of megabytes. Only the other events are the gateway's.
    until(async || {
        let socket_bytes = count_socket_bytes(&fixture.addresses[0]) + count_socket_bytes(&fixture.address);
        eprintln!("the engine has sent {sent_events} events, and the sockets hold {socket_bytes} bytes");
        sent_events < socket_bytes / EVENT_BYTES_MIN + BUFFERED_EVENTS_MAX
    })
    .await;
    assert_eq!(fixture.post(PATHS[0], ask("Well?"), &[]).await.status, StatusCode::OK);
}

#[tokio::test]
async fn tenants_have_keys_limits_and_blocks_of_their_own() {
    let keys = tempfile::tempdir().expect("a temporary folder");
    let one = Fixture::write_keys(keys.path(), "one", "key-1\n");
    let two = Fixture::write_keys(keys.path(), "two", "key-2\nkey-3\n");
    let settings = format!(
        "[tenants.one]\nkeys = {one:?}\nrequests_per_minute = 2\n[tenants.two]\nkeys = {two:?}\ncache_salt = \"s\""
    );
    let fixture = Fixture::start_with(1, &settings, |_: &str| Ok("Yes.".into())).await;
    let body = json!({ "model": MODEL, "max_tokens": 9, "messages": [{ "role": "user", "content": "Well?" }],
        "cache_salt": "c" })
    .to_string();
    let ask = async |key: &str| fixture.post(PATHS[2], body.clone(), &[("x-api-key", key)]).await;
    let reply = ask("key-0").await;
    assert_eq!(
        (reply.status, &reply.json()["error"]["type"]),
        (StatusCode::UNAUTHORIZED, &json!("authentication_error"))
    );
    for _ in 0..2 {
        assert_eq!(ask("key-1").await.status, StatusCode::OK);
    }
    let reply = ask("key-1").await;
    assert_eq!(
        (reply.status, &reply.json()["error"]["type"]),
        (StatusCode::TOO_MANY_REQUESTS, &json!("rate_limit_error"))
    );
    assert_eq!(ask("key-3").await.status, StatusCode::OK);
    let requests = fixture.engines[0].requests();
    let salts: Vec<&Value> = requests.iter().map(|request| &request.body["cache_salt"]).collect();
    assert!(salts[0] == salts[1] && salts[1] != salts[2], "{salts:?}");
    // New settings apply without a restart, and invalid ones do not.
    for (settings, status) in [
        (settings.replace("= 2", "= 200"), StatusCode::OK),
        ("tenants = 1".into(), StatusCode::OK),
        // Otherwise a file that is not complete yet would admit everyone.
        (String::new(), StatusCode::OK),
        (format!("[tenants.two]\nkeys = {two:?}"), StatusCode::UNAUTHORIZED),
    ] {
        fixture.reload_settings(&settings).await;
        until(async || ask("key-1").await.status == status).await;
    }
}

#[tokio::test]
async fn engines_come_and_go_without_a_restart() {
    let mut fixture = Fixture::start(1, |_: &str| Ok("Yes.".into())).await;
    let body = json!({ "model": MODEL, "messages": [{ "role": "user", "content": "Well?" }] });
    let (new, port) = ScriptedEngine::start(fixture.folder.path(), 0, |_: &str| Ok("Yes.".into())).await;
    fixture.addresses = vec![format!("new=http://127.0.0.1:{port}")];
    fixture.write_settings("");
    until(async || {
        assert_eq!(fixture.ask(PATHS[0], &body).await.status, StatusCode::OK);
        !new.requests().is_empty()
    })
    .await;
    let before = fixture.engines[0].requests().len();
    assert_eq!(fixture.ask(PATHS[0], &body).await.status, StatusCode::OK);
    assert_eq!(fixture.engines[0].requests().len(), before);
}

#[tokio::test]
async fn a_wrong_address_does_not_limit_the_other_engines() {
    let mut fixture = Fixture::start(1, |_: &str| Ok(format!("A long answer. {HANG}"))).await;
    let wrong = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    fixture.addresses.push(format!("wrong=http://{}", wrong.local_addr().expect("a bound socket")));
    fixture.reload_settings("").await;
    // Each closed connection is a failed health check. After these, the engine counts as down.
    for _ in 0..4 {
        let accepted = tokio::time::timeout(hearth_harness::TIMEOUT, wrong.accept()).await;
        drop(accepted.expect("the gateway checks the address"));
    }
    drop(wrong);
    fixture.addresses.pop();
    fixture.reload_settings("").await;
    let body =
        json!({ "model": MODEL, "messages": [{ "role": "user", "content": "Well?" }], "stream": true });
    let ask =
        || fixture.client.post(format!("{}{}", fixture.address, PATHS[0])).body(body.to_string()).send();
    let answers = async {
        let (one, two) = tokio::join!(ask(), ask());
        (one.expect("an answer"), two.expect("an answer"))
    };
    let _answers =
        tokio::time::timeout(Duration::from_secs(30), answers).await.expect("both run at the same time");
}

#[tokio::test]
async fn the_requests_of_an_engine_that_computes_nothing_go_to_another() {
    let hangs = AtomicBool::new(true);
    let hangs = Arc::new(hangs);
    let answer = move |prompt: &str| {
        let is_probe = !prompt.contains("Well?");
        Ok(if hangs.swap(false, Ordering::Relaxed) || is_probe { HANG.into() } else { "Yes.".into() })
    };
    let fixture = Fixture::start_with(2, "engine_stall_s = 1", answer).await;
    let body = json!({ "model": MODEL, "messages": [{ "role": "user", "content": "Well?" }] });
    let answer = tokio::time::timeout(Duration::from_secs(60), fixture.ask(PATHS[0], &body)).await;
    assert!(answer.expect("an answer").text.contains("Yes."));
}

#[tokio::test]
async fn an_engine_that_has_stalled_once_is_used_again() {
    let (set_hanging, is_hanging) = tokio::sync::watch::channel(true);
    let answer = move |_: &str| Ok(if *is_hanging.borrow() { HANG.into() } else { "Yes.".into() });
    let fixture = Fixture::start_with(1, "wait_limit_s = 3", answer).await;
    let body = |text| json!({ "model": MODEL, "messages": [{ "role": "user", "content": text }] });
    assert_ne!(fixture.ask(PATHS[0], &body("Silence")).await.status, StatusCode::OK);
    set_hanging.send_replace(false);
    until(async || fixture.ask(PATHS[0], &body("Well?")).await.status == StatusCode::OK).await;
}

#[tokio::test]
async fn an_urgent_request_has_the_sign_that_its_engine_serves_first() {
    for (order, expected) in
        [("off", Value::Null), ("auto", json!(-5)), ("lower-first", json!(-5)), ("higher-first", json!(5))]
    {
        let settings = format!("engine_priority = {order:?}");
        let fixture = Fixture::start_with(1, &settings, |_: &str| Ok("Yes.".into())).await;
        let body = json!({ "model": MODEL, "messages": [{ "role": "user", "content": "Well?" }],
            "nvext": { "agent_hints": { "priority": 5 } } });
        fixture.ask(PATHS[0], &body).await;
        assert_eq!(fixture.engines[0].requests()[0].body["priority"], expected);
    }
}

#[tokio::test]
async fn the_blocks_of_a_finished_subagent_are_demoted_by_the_next_request() {
    let fixture = Fixture::start_with(1, WITH_NODES, |_: &str| Ok("Yes.".into())).await;
    let messages =
        json!([{ "role": "system", "content": "You help." }, { "role": "user", "content": "Look." }]);
    let body = json!({ "model": MODEL, "messages": messages }).to_string();
    let (parent, subagent) = (("x-claude-code-session-id", "s"), ("x-claude-code-agent-id", "a"));
    for headers in [&[parent, subagent][..], &[parent], &[parent]] {
        fixture.post(PATHS[0], body.clone(), headers).await;
    }
    let requests = fixture.engines[0].requests();
    let payload = |request: usize, action: usize| {
        sessions::payloads(&requests[request].body, "kv.demote").get(action).cloned().unwrap_or_default()
    };
    assert!(payload(0, 0)["token_start"].as_u64() > Some(0), "the instructions stay");
    assert_eq!(payload(1, 1), json!({ "previous": payload(0, 0)["request"] }));
    assert_eq!(payload(2, 1), Value::Null, "the parent has not ended");
}

#[tokio::test]
async fn web_pages_are_refused_unless_clients_need_keys() {
    let keys = tempfile::tempdir().expect("a temporary folder");
    let with_keys = format!("api_keys = {:?}", Fixture::write_keys(keys.path(), "keys", "key"));
    for (settings, expected) in [("", json!("permission_error")), (&with_keys, Value::Null)] {
        let fixture = Fixture::start_with(1, settings, |_: &str| Ok("Yes.".into())).await;
        let body = json!({ "model": MODEL, "messages": [{ "role": "user", "content": "Well?" }] });
        let headers = [("host", "llm.example.com"), ("x-api-key", "key")];
        assert_eq!(
            fixture.post(PATHS[2], body.to_string(), &headers).await.json()["error"]["type"],
            expected
        );
    }
}

#[tokio::test]
async fn unfinished_bodies_of_one_tenant_leave_memory_for_the_others() {
    let keys = tempfile::tempdir().expect("a temporary folder");
    let tenant =
        |name| format!("[tenants.{name}]\nkeys = {:?}\n", Fixture::write_keys(keys.path(), name, name));
    let settings = format!("memory = \"1280MiB\"\n{}", ["a", "b", "c", "d"].map(tenant).concat());
    let fixture = Fixture::start_with(1, &settings, |_: &str| Ok("Yes.".into())).await;
    // Each has 48 MiB. The tenant's guarantee of 60 MiB and the common 240 MiB hold six.
    let unfinished = (0..7).map(|_| {
        let part = Ok::<_, std::io::Error>(zstd_bomb()[..6 + 4 * 384].to_vec());
        let body =
            reqwest::Body::wrap_stream(futures::stream::iter([part]).chain(futures::stream::pending()));
        Box::pin(fixture.post(PATHS[0], body, &[("x-api-key", "a"), ("content-encoding", "zstd")]))
    });
    let (refused, _, _unfinished) = futures::future::select_all(unfinished).await;
    assert_eq!(refused.status, StatusCode::SERVICE_UNAVAILABLE, "{}", refused.text);
    let mut body =
        json!({ "model": MODEL, "messages": [{ "role": "user", "content": "Well?" }] }).to_string();
    // Three copies of it fill the guarantee of the other tenant.
    body.push_str(&" ".repeat(19 << 20));
    assert_eq!(fixture.post(PATHS[0], body, &[("x-api-key", "b")]).await.status, StatusCode::OK);
}

#[tokio::test]
async fn the_blocks_of_ended_conversations_are_demoted() {
    let fixture = Fixture::start_with(1, WITH_NODES, |_: &str| Ok("Yes.".into())).await;
    let messages =
        json!([{ "role": "system", "content": "You help." }, { "role": "user", "content": "Summarize." }]);
    let body = json!({ "model": MODEL, "messages": messages }).to_string();
    for (header, is_demoted) in [("main", false), ("compaction", true)] {
        let headers = [("x-claude-code-request-class", header), ("x-claude-code-session-id", "s")];
        assert_eq!(fixture.post(PATHS[0], body.clone(), &headers).await.status, StatusCode::OK);
        let requests = fixture.engines[0].requests();
        let last = requests.last().expect("a request");
        let hint = &sessions::payloads(&last.body, "kv.demote")[0];
        // With `request`, the engine only remembers the blocks.
        assert_eq!(hint["request"].is_null(), is_demoted, "{hint}");
        if is_demoted {
            // Other sessions use the instructions.
            let start = last.prompt.find("Summarize.").expect("a user")
                - "<|im_start|><|im_end|><|im_start|>".len()
                + 3;
            assert_eq!(hint["token_start"], start);
        }
    }
}

#[tokio::test]
async fn long_arguments_are_refused_before_they_are_parsed() {
    let fixture = Fixture::start(1, call_twice).await;
    let function = json!({ "name": "Bash", "arguments": format!("[{}0]", "0,".repeat(3 << 20)) });
    let calls = ["a", "b"].map(|id| json!({ "id": id, "type": "function", "function": function }));
    let messages = json!([{ "role": "user", "content": "Go." }, { "role": "assistant", "tool_calls": calls },
        { "role": "tool", "tool_call_id": "a", "content": "ok" }, { "role": "tool", "tool_call_id": "b", "content": "ok" }]);
    let reply = fixture.ask(PATHS[0], &json!({ "model": MODEL, "messages": messages })).await;
    assert_eq!(reply.status, StatusCode::PAYLOAD_TOO_LARGE);
    assert!(reply.text.contains("the arguments of tool calls"), "{}", reply.text);
}

#[tokio::test]
async fn unknown_paths_methods_and_encodings_get_an_error_in_the_protocol_of_the_client() {
    let fixture = Fixture::start(1, call_twice).await;
    for (path, header, status, is_messages) in [
        ("/v1/moderations", ("accept", "*/*"), 404, false),
        ("/v1/messages/batches", ("accept", "*/*"), 404, true),
        ("/v1/models", ("anthropic-version", "2023-06-01"), 405, true),
        (PATHS[0], ("content-encoding", "compress"), 415, false),
    ] {
        let reply = fixture.post(path, "{}", &[header]).await;
        let error = reply.json();
        assert_eq!((reply.status.as_u16(), error["type"] == "error"), (status, is_messages), "{error}");
        assert!(error["error"]["message"].is_string(), "{error}");
    }
}
