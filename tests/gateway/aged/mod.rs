//! Agents continue their sessions while aged engines, the router and the gateway are disturbed in a random order.
//!
//! The engines store nothing in Hearth, so a session that moves is computed again. The control is a sticky session: it stays
//! on the engine of its first request.

mod engine;
#[path = "../../end_to_end/router/engine/events.rs"]
mod events;

use std::time::Duration;

use hearth_harness::{ClusterOptions, TIMEOUT, TestCluster, http_get, http_post};
use rand::distr::{Alphabetic, SampleString};
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde_json::{Value, json};

pub(crate) use self::engine::{AgedEngine, EngineKind, adapter_metrics};
use self::engine::{BLOCK_TOKENS, PrefixCache};
use crate::scripted::MODEL;
use crate::{Fixture, PATHS, until};

const ENGINE_KINDS: [EngineKind; 5] = [
    EngineKind::WithEvents,
    EngineKind::WithEvents,
    EngineKind::WithoutEvents,
    EngineKind::Registered,
    EngineKind::Unknown,
];
const SESSIONS: usize = 20;

#[derive(Clone, Copy, Debug)]
enum Disturbance {
    RouterRestarts,
    GatewayRestarts,
    EngineRestarts,
    EventPortsClose,
    /// A gateway is killed after it has placed a long prompt.
    CompletionIsLost,
    RequestsBypassTheRouter,
}

struct Session {
    messages: Vec<Value>,
    has_image: bool,
    /// The engine of its first request.
    sticky_engine: Option<usize>,
    /// The engine and the prompt of its latest request.
    latest: (usize, Vec<u32>),
}

struct AgedCluster {
    cluster: TestCluster,
    engines: Vec<AgedEngine>,
    gateway: Fixture,
    sessions: Vec<Session>,
    rng: ChaCha8Rng,
    /// The caches that the engines would have with sticky sessions.
    sticky_caches: Vec<PrefixCache>,
    computed_tokens: usize,
    sticky_tokens: usize,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn placement_recovers_and_computes_no_more_than_sticky_sessions() {
    let mut computed_tokens = 0;
    let mut sticky_tokens = 0;
    for seed in hearth_seeds::seeds(1, 10) {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let mut aged = AgedCluster::start(folder.path(), seed).await;
        aged.check_recovery().await;
        let mut disturbances = [
            Disturbance::RouterRestarts,
            Disturbance::RouterRestarts,
            Disturbance::GatewayRestarts,
            Disturbance::EngineRestarts,
            Disturbance::EventPortsClose,
            Disturbance::CompletionIsLost,
            Disturbance::RequestsBypassTheRouter,
        ];
        disturbances.shuffle(&mut aged.rng);
        for disturbance in disturbances {
            eprintln!("seed {seed}: {disturbance:?}");
            aged.disturb(disturbance).await;
            aged.check_recovery().await;
        }
        computed_tokens += aged.computed_tokens;
        sticky_tokens += aged.sticky_tokens;
    }
    eprintln!("{computed_tokens} tokens were computed, and {sticky_tokens} with sticky sessions");
    assert!(100 * computed_tokens <= 102 * sticky_tokens);
}

impl AgedCluster {
    async fn start(folder: &std::path::Path, seed: u64) -> Self {
        let options = ClusterOptions { nodes: 1, ..ClusterOptions::default() };
        let cluster = TestCluster::start(options).await.expect("the node starts");
        let client = cluster.client(0).await.expect("the node answers");
        let mut engines = Vec::new();
        for kind in ENGINE_KINDS {
            let engine = AgedEngine::start(folder, kind, &client).await;
            if kind == EngineKind::Registered {
                let endpoint = format!("tcp://127.0.0.1:{}", engine.events_port);
                let worker = json!({ "instance_id": engine.id(), "model_name": MODEL, "block_size": BLOCK_TOKENS, "endpoint": endpoint });
                assert_eq!(post(&cluster, "/register", &worker).await["status"], "ok");
            }
            engines.push(engine);
        }
        wait_for_idle_engines(&cluster, &engines).await;
        let gateway = start_gateway(&cluster, &engines).await;

        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let system_prompts: Vec<String> =
            (0..SESSIONS / 2).map(|_| Alphabetic.sample_string(&mut rng, 600)).collect();
        let mut sessions = Vec::new();
        for number in 0..SESSIONS {
            let mut messages = vec![json!({ "role": "system", "content": system_prompts[number / 2] })];
            let has_image = rng.random_bool(0.3);
            if has_image {
                let image =
                    json!({ "type": "image_url", "image_url": { "url": "data:image/png;base64,AAAA" } });
                messages.extend([
                    json!({ "role": "user", "content": [image] }),
                    json!({ "role": "assistant", "content": "Yes." }),
                ]);
            }
            sessions.push(Session { messages, has_image, sticky_engine: None, latest: (0, Vec::new()) });
        }
        let sticky_caches = engines.iter().map(|_| PrefixCache::default()).collect();
        Self { cluster, engines, gateway, sessions, rng, sticky_caches, computed_tokens: 0, sticky_tokens: 0 }
    }

    async fn disturb(&mut self, disturbance: Disturbance) {
        // The router knows nothing of the last engine.
        let index = self.rng.random_range(0..self.engines.len() - 1);
        let engine = self.engines[index].clone();
        let name = engine.router_name().expect("the router knows the engine");
        let with_events: Vec<AgedEngine> =
            self.engines.iter().filter(|engine| engine.has_events()).cloned().collect();
        match disturbance {
            Disturbance::RouterRestarts => {
                self.cluster.nodes[0].kill().expect("the node runs");
                self.run_turns().await;
                self.cluster.launch_all().await.expect("the node returns");
                // The new router may know only some engines yet.
                self.run_turns().await;
            }
            Disturbance::GatewayRestarts => self.gateway = start_gateway(&self.cluster, &self.engines).await,
            Disturbance::EngineRestarts => {
                engine.restart();
                self.sticky_caches[index] = PrefixCache::default();
            }
            Disturbance::EventPortsClose => {
                let closed: Vec<_> = with_events.choose_multiple(&mut self.rng, 2).collect();
                for engine in &closed {
                    engine.set_events_open(false);
                }
                until(async || count_connected(&self.cluster).await == 1).await;
                self.run_turns().await;
                wait_for_idle_engines(&self.cluster, &self.engines).await;
                self.run_turns().await;
                for engine in &closed {
                    engine.set_events_open(true);
                }
            }
            Disturbance::CompletionIsLost => {
                let request =
                    json!({ "chain": { "model": MODEL }, "prompt_tokens": 100_000, "instances": [name] });
                assert_eq!(post(&self.cluster, "/v1/place", &request).await["is_reserved"], true);
            }
            Disturbance::RequestsBypassTheRouter => {
                engine.set_other_requests(40);
                until(async || find_avoided_engines(&self.cluster, &self.engines).await == [name.clone()])
                    .await;
                engine.set_other_requests(0);
            }
        }
    }

    /// Checks that new sessions avoid no engine, and that two turns make the router's predictions for text exact.
    async fn check_recovery(&mut self) {
        wait_for_idle_engines(&self.cluster, &self.engines).await;
        let event_engines = self.engines.iter().filter(|engine| engine.has_events()).count();
        until(async || count_connected(&self.cluster).await == event_engines).await;
        self.run_turns().await;
        self.run_turns().await;

        let mut checked_count = 0;
        for Session { latest: (index, tokens), .. } in
            self.sessions.iter().filter(|session| !session.has_image)
        {
            let engine = &self.engines[*index];
            if !engine.has_events() {
                continue;
            }
            checked_count += 1;
            let name = engine.router_name().expect("the router knows the engine");
            let cached_tokens = engine.cached_tokens(tokens);
            assert!(cached_tokens + BLOCK_TOKENS > tokens.len());
            let query = json!({ "model_name": MODEL, "token_ids": tokens });
            until(async || {
                post(&self.cluster, "/query", &query).await["instances"][&name]["gpu"] == cached_tokens
            })
            .await;
        }
        assert!(checked_count > 0);
    }

    /// Sends the next turn of each session.
    async fn run_turns(&mut self) {
        for (number, session) in self.sessions.iter_mut().enumerate() {
            let text_tokens =
                if session.sticky_engine.is_none() { 1_500 } else { self.rng.random_range(40..200) };
            session.messages.push(
                json!({ "role": "user", "content": Alphabetic.sample_string(&mut self.rng, text_tokens) }),
            );
            let body =
                json!({ "model": MODEL, "session_id": number.to_string(), "messages": session.messages });
            let reply = self.gateway.ask(PATHS[0], &body).await;
            assert!(reply.status.is_success(), "{}", reply.text);
            session.messages.push(json!({ "role": "assistant", "content": "Yes." }));

            for (index, engine) in self.engines.iter().enumerate() {
                // The gateway's health checks are shorter than a block.
                for (tokens, computed_tokens) in
                    engine.take_prompts().into_iter().filter(|(tokens, _)| tokens.len() > BLOCK_TOKENS)
                {
                    let sticky_engine = *session.sticky_engine.get_or_insert(index);
                    self.computed_tokens += computed_tokens;
                    self.sticky_tokens += self.sticky_caches[sticky_engine].add(&tokens);
                    session.latest = (index, tokens);
                }
            }
        }
    }
}

/// Starts a gateway, and waits until it knows the router's names for the engines.
async fn start_gateway(cluster: &TestCluster, engines: &[AgedEngine]) -> Fixture {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let addresses = engines.iter().map(|engine| format!("{}={}", engine.id(), engine.url));
    let settings = format!("addr = ['{}']", cluster.nodes[0].control_address());
    let gateway = Fixture::serve(folder, Vec::new(), addresses.collect(), &settings).await;
    let placement = &gateway.gateway().fleet.model(MODEL).expect("the model is served").placement;
    placement.set_router_timeout(Duration::from_secs(5));
    let known_count = engines.iter().filter_map(AgedEngine::router_name).count();
    until(async || {
        placement.engines().iter().filter(|engine| engine.is_known_to_router()).count() == known_count
    })
    .await;
    gateway
}

async fn wait_for_idle_engines(cluster: &TestCluster, engines: &[AgedEngine]) {
    until(async || find_avoided_engines(cluster, engines).await.is_empty()).await;
}

/// Returns the known engines on which a new session would cost more than on the best one, or that it cannot use.
async fn find_avoided_engines(cluster: &TestCluster, engines: &[AgedEngine]) -> Vec<String> {
    let request = json!({ "chain": { "model": MODEL, "token_ids": [1] }, "dry_run": true, "explain": true });
    let placed = post(cluster, "/v1/place", &request).await;
    let mut avoided: Vec<String> = engines.iter().filter_map(AgedEngine::router_name).collect();
    for candidate in placed["candidates"].as_array().into_iter().flatten() {
        if candidate["terms"]["total_s"] == placed["terms"]["total_s"] {
            avoided.retain(|name| candidate["instance"] != *name);
        }
    }
    avoided
}

/// Returns the number of engines whose events the router receives.
async fn count_connected(cluster: &TestCluster) -> usize {
    let (_, body) =
        http_get(cluster.nodes[0].http_port, "/workers", TIMEOUT).await.expect("the node answers");
    let workers: Vec<Value> = serde_json::from_str(&body).unwrap_or_default();
    workers.iter().filter(|worker| worker["status"] == "active").count()
}

async fn post(cluster: &TestCluster, path: &str, request: &Value) -> Value {
    let port = cluster.nodes[0].http_port;
    let (_, body) =
        http_post(port, path, request.to_string().as_bytes(), TIMEOUT).await.expect("the node answers");
    serde_json::from_str(&body).expect("JSON")
}
