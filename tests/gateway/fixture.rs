//! A gateway in the test's process, with scripted engines, and the requests and responses that several tests use.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::http::StatusCode;
use hearth_daemon::http::AllowedHosts;
use hearth_daemon::settings::SettingSources;
use hearth_gateway::gateway::Gateway;
use hearth_gateway::server::{ServerState, routes};
use hearth_gateway::startup;
use hearth_gateway::startup::config::Settings;
use metrics_exporter_prometheus::PrometheusBuilder;
use serde_json::Value;
use tempfile::TempDir;

use crate::scripted::{self, MODEL, ScriptedEngine};

pub(crate) const CALL: &str =
    "<tool_call>\n{\"name\": \"Bash\", \"arguments\": {\"command\": \"ls\"}}\n</tool_call>";
pub(crate) const PATHS: [&str; 3] = ["/v1/chat/completions", "/v1/responses", "/v1/messages"];
/// Settings with which engines receive hints. No node answers, so sessions are placed by their names.
pub(crate) const WITH_NODES: &str = "addr = [\"127.0.0.1:9\"]\n";

/// A gateway with one or more engines.
pub(crate) struct Fixture {
    pub(crate) engines: Vec<ScriptedEngine>,
    pub(crate) addresses: Vec<String>,
    pub(crate) address: String,
    pub(crate) client: reqwest::Client,
    pub(crate) folder: TempDir,
    pub(crate) running: Option<(Arc<Gateway>, startup::Tasks)>,
}

impl Fixture {
    pub(crate) async fn start(
        engines: usize,
        answer: impl Fn(&str) -> Result<String, StatusCode> + Clone + Send + Sync + 'static,
    ) -> Self {
        Self::start_with(engines, "", answer).await
    }

    /// Starts a gateway with a file of settings, which the engines are added to.
    pub(crate) async fn start_with(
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
    pub(crate) async fn serve(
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

    pub(crate) fn gateway(&self) -> &Gateway {
        &self.running.as_ref().expect("the gateway has started").0
    }

    /// Replaces the settings, except for the engines.
    pub(crate) fn write_settings(&self, settings: &str) {
        let text = format!("engine = {:?}\n{settings}", self.addresses);
        std::fs::write(self.folder.path().join("gateway.toml"), text).expect("the folder is writable");
    }

    /// Replaces the settings, and waits until the gateway has applied or refused them. It replaces its policy in both cases.
    pub(crate) async fn reload_settings(&self, settings: &str) {
        let before = self.gateway().policy();
        self.write_settings(settings);
        until(async || !Arc::ptr_eq(&before, &self.gateway().policy())).await;
    }

    /// Writes a file with keys, and returns its path.
    pub(crate) fn write_keys(folder: &Path, name: &str, keys: &str) -> String {
        let path = folder.join(name);
        std::fs::write(&path, keys).expect("the folder is writable");
        path.display().to_string()
    }

    pub(crate) async fn post(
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
    pub(crate) fn last(&self) -> scripted::ScriptedRequest {
        self.engines[0].requests().pop().expect("a request")
    }

    pub(crate) async fn ask(&self, path: &str, body: &Value) -> Reply {
        self.post(path, body.to_string(), &[]).await
    }
}

/// The answer of a gateway.
pub(crate) struct Reply {
    pub(crate) status: StatusCode,
    pub(crate) headers: axum::http::HeaderMap,
    pub(crate) changed: Option<String>,
    pub(crate) text: String,
}

impl Reply {
    /// Returns the JSON of each event.
    pub(crate) fn events(&self) -> Vec<Value> {
        self.text.lines().filter_map(|line| serde_json::from_str(line.strip_prefix("data: ")?).ok()).collect()
    }

    pub(crate) fn json(&self) -> Value {
        serde_json::from_str(&self.text).unwrap_or_else(|error| panic!("{error}: {}", self.text))
    }
}

/// Waits until a condition holds.
pub(crate) async fn until(mut condition: impl AsyncFnMut() -> bool) {
    let end = Instant::now() + Duration::from_secs(60);
    while !condition().await {
        assert!(Instant::now() < end, "the condition did not hold in time");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Returns the answer to a prompt: a tool call until there are two results.
pub(crate) fn call_twice(prompt: &str) -> Result<String, StatusCode> {
    Ok(match prompt.matches("<tool_response>").count() {
        2.. => "<think>done</think>All files are listed.".into(),
        results => format!("<think>step {results}</think>Listing.{CALL}"),
    })
}

/// Checks that each prompt continues the one before with exactly what the engine generated.
pub(crate) fn assert_continued(engine: &ScriptedEngine) {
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

/// A gigabyte of spaces in 32 KB: a frame of Zstandard whose blocks each repeat one byte.
pub(crate) fn zstd_bomb() -> Vec<u8> {
    pub(crate) const BLOCK_BYTES: u32 = 128 << 10;
    let mut frame = vec![0x28, 0xb5, 0x2f, 0xfd, 0x00, 0x38];
    for _ in 0..8_192 {
        // The kind of the block is in the second and third bit.
        frame.extend(&(BLOCK_BYTES << 3 | 1 << 1).to_le_bytes()[..3]);
        frame.push(b' ');
    }
    frame
}
