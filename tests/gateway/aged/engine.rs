//! A scripted engine with a prefix cache, KV events, and the reports of Hearth's adapter.
//!
//! Like an engine that has run for days, it cannot repeat the events of its old blocks.

use std::collections::HashSet;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use hearth_client::Client;
use hearth_harness::free_port;
use hearth_proto::router::{
    EngineLayout, EventPorts, HashFunction, KeySeries, PrefixHashing, ReportEngineRequest, WorkerLoad,
};
use hearth_router::stored::{HashedPrompt, StoredLayout};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use zeromq::{PubSocket, Socket, SocketSend};

use super::events;
use crate::scripted::{MODEL, ScriptedEngine, encode};

pub(super) const BLOCK_TOKENS: usize = 16;
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// How much an engine shows to Hearth.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EngineKind {
    WithEvents,
    WithoutEvents,
    /// It has no adapter and other hashes, and an operator has registered its events.
    Registered,
    Unknown,
}

/// The hashes of the blocks that an engine has computed. It never evicts.
#[derive(Default)]
pub(super) struct PrefixCache(HashSet<u64>);

/// An engine in this process. Clones are the same engine.
#[derive(Clone)]
pub(crate) struct AgedEngine {
    pub(crate) url: String,
    kind: EngineKind,
    pub(super) events_port: u16,
    scripted: Arc<OnceLock<ScriptedEngine>>,
    state: Arc<Mutex<EngineState>>,
    commands: mpsc::UnboundedSender<PublisherCommand>,
}

#[derive(Default)]
struct EngineState {
    cache: PrefixCache,
    /// The prompts since the last call of [`AgedEngine::take_prompts`], each with the number of its computed tokens.
    prompts: Vec<(Vec<u32>, usize)>,
    /// Requests that have not passed the gateway.
    other_requests: u64,
}

enum PublisherCommand {
    Publish(Vec<u8>),
    Open,
    Close,
    /// Numbers the batches from 0 again.
    Restart,
}

/// Returns the metrics of a vLLM engine with Hearth's adapter.
pub(crate) fn adapter_metrics(engine_id: &str) -> String {
    format!(
        "vllm:cache_config_info{{block_size=\"{BLOCK_TOKENS}\",engine=\"0\"}} 1\n\
         vllm:hearth_engine_info{{engine=\"0\",engine_id=\"{engine_id}\"}} 1\n"
    )
}

impl PrefixCache {
    /// Returns the number of a prompt's blocks that the cache has.
    fn count_cached(&self, hashes: &[u64]) -> usize {
        hashes.iter().take_while(|hash| self.0.contains(hash)).count()
    }

    /// Adds a prompt, and returns the number of its tokens that had to be computed.
    pub(super) fn add(&mut self, tokens: &[u32]) -> usize {
        let hashes = block_hashes(tokens);
        let cached_tokens = self.count_cached(&hashes) * BLOCK_TOKENS;
        self.0.extend(hashes);
        tokens.len() - cached_tokens
    }
}

impl AgedEngine {
    /// Starts an engine that reports through `client`. `folder` receives the files of its model.
    pub(crate) async fn start(folder: &Path, kind: EngineKind, client: &Client) -> Self {
        let (commands, received) = mpsc::unbounded_channel();
        let mut engine = Self {
            url: String::new(),
            kind,
            events_port: free_port(),
            scripted: Arc::default(),
            state: Arc::default(),
            commands,
        };
        let computing = engine.clone();
        let answer = move |prompt: &str| {
            let request =
                computing.scripted.get().and_then(|scripted| scripted.requests().pop()).expect("a request");
            computing.compute(prompt, request.body["vllm_xargs"]["kv_cache_report_mode"] == "full");
            Ok("Yes.".to_owned())
        };
        let (scripted, port) = ScriptedEngine::start(folder, 0, answer).await;
        engine.url = format!("http://127.0.0.1:{port}");
        engine.scripted.get_or_init(|| scripted);
        engine.set_other_requests(0);

        if engine.has_events() {
            tokio::spawn(publish(engine.events_port, received));
            engine.set_events_open(true);
        }
        if engine.has_adapter() {
            tokio::spawn(engine.clone().send_reports(client.clone()));
        }
        engine
    }

    /// Returns the name under which the router knows the engine.
    pub(crate) fn router_name(&self) -> Option<String> {
        match self.kind {
            EngineKind::WithEvents => Some(format!("127.0.0.1:{}", self.events_port)),
            EngineKind::WithoutEvents => Some(format!("127.0.0.1/{}", self.id())),
            EngineKind::Registered => Some(self.id()),
            EngineKind::Unknown => None,
        }
    }

    pub(super) fn has_events(&self) -> bool {
        matches!(self.kind, EngineKind::WithEvents | EngineKind::Registered)
    }

    fn has_adapter(&self) -> bool {
        matches!(self.kind, EngineKind::WithEvents | EngineKind::WithoutEvents)
    }

    /// Computes a prompt, publishes its new blocks or all of them, and returns its tokens.
    pub(crate) fn compute(&self, prompt: &str, publishes_all: bool) -> Vec<u32> {
        let tokens: Vec<u32> = encode(prompt).into_iter().map(|token| token as u32).collect();
        let mut state = self.state.lock();
        let computed_tokens = state.cache.add(&tokens);
        assert!(
            !publishes_all || self.kind == EngineKind::Registered,
            "other engines need not repeat events"
        );
        let first_block = if publishes_all { 0 } else { (tokens.len() - computed_tokens) / BLOCK_TOKENS };
        let mut hashes = block_hashes(&tokens);
        if self.kind == EngineKind::Registered {
            hashes = hashes.into_iter().map(u64::reverse_bits).collect();
        }
        if first_block < hashes.len() {
            self.send(PublisherCommand::Publish(stored_batch(&tokens, &hashes, first_block)));
        }
        state.prompts.push((tokens.clone(), computed_tokens));
        tokens
    }

    /// Returns the prompts since the last call, each with the number of its computed tokens.
    pub(super) fn take_prompts(&self) -> Vec<(Vec<u32>, usize)> {
        std::mem::take(&mut self.state.lock().prompts)
    }

    pub(super) fn cached_tokens(&self, tokens: &[u32]) -> usize {
        self.state.lock().cache.count_cached(&block_hashes(tokens)) * BLOCK_TOKENS
    }

    pub(super) fn set_other_requests(&self, count: u64) {
        self.state.lock().other_requests = count;
        let mut metrics = self.scripted.get().expect("the engine has started").metrics.lock();
        if self.has_adapter() {
            *metrics = adapter_metrics(&self.id());
        } else {
            let labels = format!("{{block_size=\"{BLOCK_TOKENS}\",engine=\"0\"}}");
            *metrics =
                format!("vllm:cache_config_info{labels} 1\nvllm:num_requests_running{labels} {count}\n");
        }
    }

    /// Opens or closes the port of the events. The events in between are lost.
    pub(super) fn set_events_open(&self, is_open: bool) {
        self.send(if is_open { PublisherCommand::Open } else { PublisherCommand::Close });
    }

    /// Empties the cache and starts a new publisher.
    pub(super) fn restart(&self) {
        self.state.lock().cache = PrefixCache::default();
        self.send(PublisherCommand::Restart);
    }

    pub(super) fn id(&self) -> String {
        self.events_port.to_string()
    }

    fn send(&self, command: PublisherCommand) {
        // An engine without events has no receiver.
        let _ = self.commands.send(command);
    }

    async fn send_reports(self, client: Client) {
        let events =
            EventPorts { port: self.events_port.into(), replay_port: 0, block_tokens: BLOCK_TOKENS as u32 };
        loop {
            let running_sequences = self.state.lock().other_requests;
            let report = ReportEngineRequest {
                process: self.id(),
                engine_id: self.id(),
                models: vec![MODEL.into()],
                layout: Some(layout()),
                load: Some(WorkerLoad { running_sequences, ..WorkerLoad::default() }),
                events: (self.kind == EngineKind::WithEvents).then_some(events),
                ..ReportEngineRequest::default()
            };
            let _may_fail = client.engines().report(report, None).await;
            tokio::time::sleep(REPORT_INTERVAL).await;
        }
    }
}

async fn publish(port: u16, mut commands: mpsc::UnboundedReceiver<PublisherCommand>) {
    let mut socket: Option<PubSocket> = None;
    let mut next_seq = 0_u64;
    while let Some(command) = commands.recv().await {
        match command {
            PublisherCommand::Open => {
                let opened = socket.insert(PubSocket::new());
                opened.bind(&format!("tcp://127.0.0.1:{port}")).await.expect("the port is free");
            }
            PublisherCommand::Close => {
                socket.take().expect("the port is open").close().await;
            }
            PublisherCommand::Restart => next_seq = 0,
            PublisherCommand::Publish(batch) => {
                let message = events::message("", next_seq, batch.into());
                next_seq += 1;
                if let Some(socket) = &mut socket {
                    let _may_have_left = socket.send(message).await;
                }
            }
        }
    }
}

fn layout() -> EngineLayout {
    let block_tokens = BLOCK_TOKENS as u32;
    let function = HashFunction::VllmSha256Cbor.into();
    let series = KeySeries {
        layout_id: vec![1; 32].into(),
        tokens: 256,
        parts: 1,
        stored_parts: 1,
        ..Default::default()
    };
    EngineLayout {
        models: vec![MODEL.into()],
        model_tag: vec![1; 4].into(),
        epoch: 1,
        block_tokens,
        hashing: Some(PrefixHashing {
            function,
            tokens: block_tokens,
            lookahead_tokens: 0,
            root: vec![0; 32].into(),
        }),
        series: vec![series],
        ..EngineLayout::default()
    }
}

/// Returns the engine's hashes of a prompt. The suites of the engines check this function against real events.
fn block_hashes(tokens: &[u32]) -> Vec<u64> {
    let layout = StoredLayout::parse(&layout()).expect("the layout is valid");
    layout.keys(&HashedPrompt { tokens, ..HashedPrompt::default() }).event_hashes(BLOCK_TOKENS as u32)
}

/// Encodes the blocks of a prompt from `first_block` on as a batch in vLLM's array format.
fn stored_batch(tokens: &[u32], hashes: &[u64], first_block: usize) -> Vec<u8> {
    let new_tokens = &tokens[first_block * BLOCK_TOKENS..hashes.len() * BLOCK_TOKENS];
    let parent = first_block.checked_sub(1).map(|parent| hashes[parent]);
    events::batch(&[events::stored(&hashes[first_block..], parent, new_tokens, "GPU")])
}
