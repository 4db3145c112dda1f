//! Clients send requests while engines and routers come and go at random. All of them are processes.
//!
//! A request may fail only if its engine was killed after it had sent a part of the answer. Each engine announces itself,
//! and afterwards the cluster lists exactly the living ones.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::fs::File;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use futures::StreamExt;
use hearth_client::{Client, ClientConfig};
use hearth_harness::{ClusterOptions, TIMEOUT, TestCluster, http_get};
use hearth_proto::router::{EventPorts, ReportEngineRequest};
use rand::seq::IteratorRandom;
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;
use zeromq::{Endpoint, PubSocket, Socket};

use crate::aged::adapter_metrics;

const STEPS: usize = 30;
const CLIENTS: usize = 6;
/// Ports below those that the system assigns. Each engine has an address of its own.
const ENGINE_PORT: u16 = 18_000;
const GATEWAY_PORT: u16 = 18_002;
/// An engine's address, the word with which its answers begin, and the addresses of the nodes.
const ADDRESS_VARIABLE: &str = "HEARTH_TEST_ENGINE_ADDRESS";
const WORD_VARIABLE: &str = "HEARTH_TEST_ENGINE_WORD";
const NODES_VARIABLE: &str = "HEARTH_TEST_NODES";
/// The words of an answer, and the time for each.
const WORDS: usize = 5;
const WORD_TIME: Duration = Duration::from_millis(60);

/// Serves as an engine if the test has started it. Like uvicorn, it closes its port at SIGTERM and completes its requests.
#[tokio::test]
#[ignore = "serves the other test"]
async fn serves_as_engine() {
    let Ok(address) = std::env::var(ADDRESS_VARIABLE) else { return };
    let mut terminate = signal(SignalKind::terminate()).expect("the signal can be handled");
    let mut publisher = PubSocket::new();
    let Ok(Endpoint::Tcp(_, events_port)) = publisher.bind("tcp://127.0.0.1:0").await else {
        panic!("no port is free")
    };
    let word = std::env::var(WORD_VARIABLE).expect("an engine has a word");
    let routes = Router::new()
        .route("/v1/models", get(Json(json!({ "data": [{ "id": "m", "root": "/missing" }] }))))
        .route("/metrics", get(adapter_metrics(&word)))
        .route("/v1/completions", post(answer))
        .route("/v1/chat/completions", post(answer));
    let listener = TcpListener::bind((address, ENGINE_PORT)).await.expect("the port is free");
    tokio::spawn(send_reports(word, events_port));
    let terminated = async move {
        terminate.recv().await;
    };
    axum::serve(listener, routes).with_graceful_shutdown(terminated).await.expect("the server runs");
}

/// Announces an engine as Hearth's adapter does, with its word as its name.
async fn send_reports(word: String, events_port: u16) {
    let nodes = std::env::var(NODES_VARIABLE).expect("an engine has nodes");
    let report = ReportEngineRequest {
        process: word.clone(),
        engine_id: word.clone(),
        instance: word,
        models: vec!["m".into()],
        events: Some(EventPorts { port: events_port.into(), replay_port: 0, block_tokens: 16 }),
        ..ReportEngineRequest::default()
    };
    let mut client = None;
    loop {
        if client.is_none() {
            client = Client::connect(ClientConfig::new(nodes.split(','))).await.ok();
        }
        if let Some(client) = &client {
            let _may_fail = client.engines().report(report.clone(), None).await;
        }
        sleep(Duration::from_secs(1)).await;
    }
}

async fn answer(Json(request): Json<Value>) -> Response {
    let word = std::env::var(WORD_VARIABLE).expect("an engine has a word");
    if request["stream"] != true {
        sleep(WORD_TIME * WORDS as u32).await;
        return Json(json!({ "choices": [{ "message": { "content": word }, "finish_reason": "stop" }] }))
            .into_response();
    }
    let mut events = vec![json!({ "choices": [{ "delta": { "content": word } }] }).to_string(); WORDS];
    events.push(json!({ "choices": [{ "delta": {}, "finish_reason": "stop" }] }).to_string());
    events.push("[DONE]".into());
    let parts = futures::stream::iter(events).then(async |event| {
        sleep(WORD_TIME).await;
        Ok::<_, Infallible>(format!("data: {event}\n\n"))
    });
    Body::from_stream(parts).into_response()
}

/// A process of an engine, which is killed when this is dropped.
struct EngineProcess {
    address: String,
    /// Distinguishes its answers from those of all other processes.
    word: String,
    process: Child,
}

impl EngineProcess {
    fn send(&self, signal: Signal) {
        let id = self.process.id().and_then(|id| Pid::from_raw(id.cast_signed())).expect("the process runs");
        kill_process(id, signal).expect("the process exists");
    }
}

/// The processes, and the changes that the test makes to them.
struct Deployment {
    cluster: TestCluster,
    rng: ChaCha8Rng,
    /// The engines in the gateway's settings, by name.
    engines: BTreeMap<String, EngineProcess>,
    /// Engines that complete their requests.
    draining: Vec<EngineProcess>,
    /// When each killed process was killed, by its word.
    kills: BTreeMap<String, Instant>,
    /// Number of the addresses, names and words so far.
    count: u8,
}

/// Returns an address of the loopback network that no other process uses.
fn own_address(number: u8) -> String {
    let [.., high, low] = std::process::id().to_be_bytes();
    format!("127.{}.{low}.{number}", high.max(1))
}

impl Deployment {
    fn next_number(&mut self) -> u8 {
        self.count += 1;
        self.count
    }

    fn settings_file(&self) -> PathBuf {
        self.cluster.folder().join("gateway.toml")
    }

    fn write_settings(&self) {
        let engines: Vec<_> = self
            .engines
            .iter()
            .map(|(name, engine)| format!("{name}=http://{}:{ENGINE_PORT}", engine.address))
            .collect();
        let draft = self.settings_file().with_extension("new");
        std::fs::write(&draft, format!("engine = {engines:?}")).expect("the folder is writable");
        std::fs::rename(draft, self.settings_file()).expect("the folder is writable");
    }

    /// Starts an engine at an address, or else at a new one.
    fn start_engine(&mut self, name: String, address: Option<String>) {
        let number = self.next_number();
        let address = address.unwrap_or_else(|| own_address(number));
        let word = format!("process-{number}.");
        let process = Command::new(std::env::current_exe().expect("a test has a file"))
            .args(["churn::serves_as_engine", "--exact", "--ignored"])
            .env(ADDRESS_VARIABLE, &address)
            .env(WORD_VARIABLE, &word)
            .env(NODES_VARIABLE, self.cluster.seeds(0).join(","))
            .stdout(Stdio::null())
            .kill_on_drop(true)
            .spawn()
            .expect("this program can be started again");
        self.engines.insert(name, EngineProcess { address, word, process });
    }

    fn add_engine(&mut self) {
        let name = format!("engine-{}", self.next_number());
        self.start_engine(name, None);
    }

    /// Kills an engine, and returns its address.
    async fn kill_engine(&mut self, name: &str) -> String {
        let mut engine = self.engines.remove(name).expect("the engine exists");
        self.kills.insert(engine.word, Instant::now());
        engine.process.kill().await.expect("the process exists");
        engine.address
    }

    fn drain_engine(&mut self, name: &str) {
        let engine = self.engines.remove(name).expect("the engine exists");
        engine.send(Signal::TERM);
        self.draining.push(engine);
    }

    /// Makes one random change. The gateway's settings follow it, and take some seconds to apply.
    async fn change(&mut self) {
        let Some(name) = self.engines.keys().choose(&mut self.rng).cloned() else {
            self.add_engine();
            return;
        };
        let pause = Duration::from_millis(self.rng.random_range(100..4_000));
        let action = self.rng.random_range(0..9);
        eprintln!("action {action} on {name}");
        match action {
            0 | 1 => self.add_engine(),
            2 => drop(self.kill_engine(&name).await),
            3 => self.drain_engine(&name),
            4 => {
                let address = self.kill_engine(&name).await;
                sleep(pause).await;
                self.start_engine(name, Some(address));
            }
            5 => {
                self.engines[&name].send(Signal::STOP);
                sleep(2 * pause).await;
                self.engines[&name].send(Signal::CONT);
            }
            6 => {
                self.drain_engine(&name);
                self.start_engine(name, None);
            }
            7 => {
                self.kill_engine(&name).await;
                self.start_engine(name, None);
            }
            _ => self.restart_router().await,
        }
    }

    async fn restart_router(&mut self) {
        for index in 0..self.cluster.nodes.len() {
            if self.cluster.status(index).await.is_ok_and(|status| status.is_router) {
                self.cluster.nodes[index].kill().expect("the node runs");
                self.cluster.nodes[index].launch().expect("the node starts again");
                return;
            }
        }
    }

    fn start_gateway(&self, address: SocketAddr) -> Child {
        let log = File::create(self.cluster.folder().join("gateway.log")).expect("the folder is writable");
        Command::new(env!("CARGO_BIN_EXE_hearth-gateway"))
            .arg("--config")
            .arg(self.settings_file())
            .args(["--listen", &address.to_string(), "--addr", &self.cluster.seeds(0).join(",")])
            // The pauses of engines are then long enough to move their requests.
            .args(["--engine-stall-s", "2", "--log-level", "info,hearth_gateway::access=off"])
            .stderr(log)
            .kill_on_drop(true)
            .spawn()
            .expect("the program starts")
    }

    /// Returns the names of the engines whose events the router receives; `None` while it follows any other engine.
    async fn read_followed(&self) -> Option<BTreeSet<String>> {
        let (_, body) = http_get(self.cluster.nodes[1].http_port, "/workers", TIMEOUT).await.ok()?;
        let mut names = BTreeSet::new();
        for worker in serde_json::from_str::<Vec<Value>>(&body).ok()? {
            if worker["status"] != "active" {
                return None;
            }
            names.insert(worker["instance_id"].as_str()?.to_owned());
        }
        Some(names)
    }
}

/// A request without a complete answer.
struct Failure {
    lifetime: std::ops::Range<Instant>,
    response: String,
}

/// Sends requests until `is_done`. Returns their number, and those that have failed.
async fn send_requests(gateway: SocketAddr, session: usize, is_done: &AtomicBool) -> (usize, Vec<Failure>) {
    let client = reqwest::Client::builder().timeout(2 * TIMEOUT).build().expect("a client");
    let mut count = 0;
    let mut failures = Vec::new();
    while !is_done.load(Ordering::Relaxed) {
        count += 1;
        let began = Instant::now();
        let is_streamed = count % 2 == 0;
        let body = json!({
            "model": "m", "session_id": format!("{session}-{}", count / 4), "stream": is_streamed,
            "messages": [{ "role": "user", "content": "Well?" }],
        });
        let response = client.post(format!("http://{gateway}/v1/chat/completions")).json(&body).send().await;
        let text = response.expect("the gateway answers").text().await.expect("the response is complete");
        if !text.contains("\"finish_reason\":\"stop\"")
            || is_streamed && text.matches("process-").count() != WORDS
        {
            failures.push(Failure { lifetime: began..Instant::now(), response: text });
        }
    }
    (count, failures)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "a long history, which `make test SUITE=faults` runs"]
async fn no_request_fails_that_an_engine_could_have_served() {
    let seed = hearth_seeds::seeds(1, 1).start;
    let options = ClusterOptions { nodes: 3, ..ClusterOptions::default() };
    let mut deployment = Deployment {
        cluster: TestCluster::start(options).await.expect("the nodes start"),
        rng: ChaCha8Rng::seed_from_u64(seed),
        engines: BTreeMap::new(),
        draining: Vec::new(),
        kills: BTreeMap::new(),
        count: 0,
    };
    deployment.add_engine();
    deployment.add_engine();
    deployment.write_settings();
    let address = format!("{}:{GATEWAY_PORT}", own_address(255)).parse().expect("a valid address");
    let _gateway = deployment.start_gateway(address);
    let is_ready = async || {
        reqwest::get(format!("http://{address}/ready")).await.is_ok_and(|answer| answer.status() == 200)
    };
    TestCluster::wait_until("the gateway is ready", TIMEOUT, is_ready).await.expect("the gateway starts");

    let is_done = AtomicBool::new(false);
    let clients =
        futures::future::join_all((0..CLIENTS).map(|session| send_requests(address, session, &is_done)));
    let (results, ()) = tokio::join!(clients, async {
        for _ in 0..STEPS {
            deployment.change().await;
            deployment.write_settings();
            // The gateway reads its file only when that has been unchanged for a second.
            sleep(Duration::from_millis(deployment.rng.random_range(500..2_500))).await;
        }
        deployment.add_engine();
        deployment.write_settings();
        is_done.store(true, Ordering::Relaxed);
    });

    let log =
        std::fs::read_to_string(deployment.cluster.folder().join("gateway.log")).expect("the log is text");
    for (count, failures) in results {
        eprintln!("{} of {count} requests have failed", failures.len());
        assert!(count > failures.len());
        for Failure { lifetime, response } in failures {
            let is_explained =
                deployment.kills.iter().any(|(word, at)| response.contains(word) && lifetime.contains(at));
            assert!(is_explained, "{response}\n{log}");
        }
    }
    let living = Some(deployment.engines.values().map(|engine| engine.word.clone()).collect());
    let is_exact = async || deployment.read_followed().await == living;
    let converged =
        TestCluster::wait_until("the cluster lists the living engines", 2 * TIMEOUT, is_exact).await;
    assert!(converged.is_ok(), "{:?} instead of {living:?}\n{log}", deployment.read_followed().await);
}
