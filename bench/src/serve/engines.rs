//! vLLM engines as separate processes, with or without a store, and the router that places requests on them.

use std::fs::File;
use std::path::PathBuf;
use std::process::Stdio;
use std::thread::available_parallelism;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use hearth_client::Client;
use hearth_proto::router;
use hearth_tests::{
    ClusterOptions, NodeOptions, TestCluster, free_port, hearth_command, http_get, http_post,
    http_post_streamed,
};
use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::{Map, Value, json};
use tempfile::TempDir;
use tokio::process::{Child, Command};

/// Name under which the engines serve the model.
pub(super) const MODEL: &str = "bench";
pub(super) const BLOCK_TOKENS: usize = 32;
const CONTEXT_TOKENS: usize = 16 << 10;
const VOCABULARY: u32 = 8 << 10;
/// Number of tokens in each answer.
const ANSWER_TOKENS: u32 = 4;
const START_TIMEOUT: Duration = Duration::from_secs(600);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(600);
const PLACE_TIMEOUT: Duration = Duration::from_millis(500);

/// Where blocks are kept that an engine no longer has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Store {
    /// Nowhere.
    None,
    /// In one LMCache server, in memory.
    Lmcache,
    /// In a cluster of two nodes.
    Hearth,
}

impl Store {
    /// The name in figures.
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::None => "no store",
            Self::Lmcache => "LMCache",
            Self::Hearth => "Hearth",
        }
    }
}

/// How engines are started.
pub(super) struct EngineOptions {
    vllm: PathBuf,
    pub(super) lmcache: Option<PathBuf>,
    model: String,
    options: Vec<String>,
    /// Whether the engines serve messages, for which the model needs a tokenizer and a template.
    pub(super) is_chat: bool,
    /// Whether the engines divide the cores among them, so that the load of one does not slow down the others.
    pub(super) has_own_cores: bool,
    /// The configuration of the small model.
    _folder: TempDir,
}

impl EngineOptions {
    /// Writes the configuration of the small model if no other one is given.
    pub(super) fn new(
        vllm: PathBuf,
        lmcache: Option<PathBuf>,
        model: Option<String>,
        mut options: Vec<String>,
    ) -> anyhow::Result<Self> {
        let folder = tempfile::tempdir()?;
        let model = match model {
            Some(model) => model,
            None => {
                let config = json!({
                    "architectures": ["LlamaForCausalLM"], "model_type": "llama", "torch_dtype": "float32",
                    "vocab_size": VOCABULARY, "max_position_embeddings": CONTEXT_TOKENS,
                    "bos_token_id": 1, "eos_token_id": 2, "hidden_size": 512, "intermediate_size": 1_024,
                    "num_hidden_layers": 8, "num_attention_heads": 8, "num_key_value_heads": 4, "head_dim": 64,
                });
                std::fs::write(folder.path().join("config.json"), config.to_string())?;
                let small = ["--load-format=dummy", "--dtype=float32", "--distributed-executor-backend=uni"];
                options.extend(small.map(String::from));
                folder.path().display().to_string()
            }
        };
        Ok(Self { vllm, lmcache, model, options, is_chat: false, has_own_cores: false, _folder: folder })
    }
}

/// Engines that serve the same model, and the cluster that places their requests and stores their blocks.
pub(super) struct EngineGroup {
    pub(super) cluster: TestCluster,
    client: Client,
    engines: Vec<Engine>,
    /// Killed on drop.
    _lmcache: Option<Child>,
}

struct Engine {
    process: Child,
    port: u16,
    log: PathBuf,
}

/// What an engine did for a prompt.
#[derive(Clone, Copy, Debug)]
pub(super) struct Served {
    /// Seconds until the first token.
    pub(super) first_token_s: f64,
    /// Number of tokens that the engine computed.
    pub(super) computed_tokens: usize,
}

impl EngineGroup {
    /// Starts engines, each with space for `cache_tokens` tokens, and waits until all are ready.
    pub(super) async fn start(
        options: &EngineOptions,
        count: usize,
        cache_tokens: usize,
        store: Store,
    ) -> anyhow::Result<Self> {
        let node = NodeOptions {
            host_capacity: "512MiB".into(),
            nvme_capacity: "4GiB".into(),
            ..NodeOptions::default()
        };
        let cluster = TestCluster::start(ClusterOptions { nodes: 2, node, ..Default::default() }).await?;
        let client = cluster.client(0).await?;
        let mut group = Self { cluster, client, engines: Vec::new(), _lmcache: None };
        let lmcache_port = match store {
            Store::Lmcache => Some(group.start_lmcache(options).await?),
            Store::None | Store::Hearth => None,
        };
        let core_count = available_parallelism()?.get();
        let cores_each = if options.has_own_cores { (core_count / count).max(1) } else { core_count };
        for index in 0..count {
            let first_core = index * cores_each % core_count;
            let cores = format!("{first_core}-{}", first_core + cores_each - 1);
            let flags = group.engine_flags(index, store, lmcache_port)?;
            let blocks = cache_tokens / BLOCK_TOKENS;
            group.engines.push(Engine::start(
                options,
                group.cluster.folder(),
                index,
                blocks,
                &cores,
                &flags,
            )?);
        }
        for index in 0..count {
            group.engines[index].wait_ready().await?;
        }
        Ok(group)
    }

    async fn start_lmcache(&mut self, options: &EngineOptions) -> anyhow::Result<u16> {
        let program = options.lmcache.as_ref().context("`--lmcache` names no program")?;
        let (port, http_port) = (free_port(), free_port());
        let log = File::create(self.cluster.folder().join("lmcache.log"))?;
        let command = Command::new(program)
            .args(["server", "--port", &port.to_string(), "--http-port", &http_port.to_string()])
            .args(["--l1-size-gb", "2", "--eviction-policy", "LRU", "--chunk-size", "64"])
            .args(["--supported-transfer-mode", "auto", "--disable-metrics"])
            .stdout(log.try_clone()?)
            .stderr(log)
            .kill_on_drop(true)
            .spawn();
        self._lmcache = Some(command.with_context(|| format!("cannot start {}", program.display()))?);
        TestCluster::wait_until("LMCache is ready", START_TIMEOUT, async || {
            http_get(http_port, "/healthcheck", REQUEST_TIMEOUT).await.is_ok_and(|(status, _)| status == 200)
        })
        .await?;
        Ok(port)
    }

    /// Returns the flags that `hearth engine-config` prints, by name.
    fn engine_flags(
        &self,
        index: usize,
        store: Store,
        lmcache_port: Option<u16>,
    ) -> anyhow::Result<Map<String, Value>> {
        let node = &self.cluster.nodes[index % self.cluster.nodes.len()];
        // The engine uses the port after this one for replays.
        let (events_port, _replay_port) = (free_port(), free_port());
        let mut command = hearth_command(&node.control_address());
        command.args(["engine-config", "vllm", "-o", "json", "--kv-events-port", &events_port.to_string()]);
        match lmcache_port {
            Some(port) => command.args(["--lmcache", &port.to_string()]),
            None => command.args(["--instance", &Self::instance(index)]),
        };
        let output = command.output()?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let mut flags: Map<String, Value> = serde_json::from_slice(&output.stdout)?;
        if store == Store::None {
            flags.remove("kv_transfer_config");
        }
        Ok(flags)
    }

    /// Makes the router follow the blocks of all engines.
    pub(super) async fn register(&self) -> anyhow::Result<()> {
        for index in 0..self.engines.len() {
            let [events, replay] = self.event_endpoints(index).await?;
            let worker = json!({
                "instance_id": Self::instance(index), "model_name": MODEL, "block_size": BLOCK_TOKENS,
                "endpoint": events, "replay_endpoint": replay,
            });
            let port = self.cluster.nodes[0].http_port;
            let (status, body) =
                http_post(port, "/register", worker.to_string().as_bytes(), REQUEST_TIMEOUT).await?;
            ensure!(status < 300, "the router refused an engine: {body}");
        }
        Ok(())
    }

    /// Returns the addresses at which an engine publishes and replays its KV events.
    pub(super) async fn event_endpoints(&self, engine: usize) -> anyhow::Result<[String; 2]> {
        let (_, text) = http_get(self.engines[engine].port, "/kv_event_sources", REQUEST_TIMEOUT).await?;
        let sources: Value = serde_json::from_str(&text).with_context(|| text.clone())?;
        let endpoint = |name| find_endpoint(&sources, name).with_context(|| text.clone());
        Ok([endpoint("endpoint")?, endpoint("replay_endpoint")?])
    }

    /// Returns the engine that the router chooses for a prompt of a session.
    pub(super) async fn place(&self, session: &str, prompt: &[u32]) -> anyhow::Result<usize> {
        let chain = router::Chain { model: MODEL.into(), token_ids: prompt.to_vec(), ..Default::default() };
        let request =
            router::PlacePromptRequest { chain: Some(chain), session: session.into(), ..Default::default() };
        let placed = self.client.routing().place(request, Some(PLACE_TIMEOUT)).await?;
        let index = (0..self.engines.len()).find(|index| Self::instance(*index) == placed.instance);
        index.with_context(|| format!("the router chose the unknown engine {:?}", placed.instance))
    }

    /// Serves a prompt on an engine. `hints` are its `kv_hints`, if any.
    pub(super) async fn serve(&self, engine: usize, prompt: &[u32], hints: Value) -> anyhow::Result<Served> {
        let mut request = json!({
            "model": MODEL, "token_ids": prompt, "stream": true, "stream_options": {"include_usage": true},
            "sampling_params": {"temperature": 0, "max_tokens": ANSWER_TOKENS, "ignore_eos": true},
        });
        if !hints.is_null() {
            request["kv_transfer_params"] = json!({ "kv_hints": hints });
        }
        let (port, body) = (self.engines[engine].port, request.to_string());
        let answer =
            http_post_streamed(port, "/inference/v1/generate", body.as_bytes(), REQUEST_TIMEOUT).await?;
        ensure!(answer.status == 200, "the engine returned {}: {}", answer.status, answer.body);
        let cached = answer.body.rsplit_once("\"cached_tokens\":").map_or("0", |(_, rest)| rest);
        let digits: String = cached.trim_start().chars().take_while(char::is_ascii_digit).collect();
        let computed_tokens = prompt.len() - digits.parse::<usize>().unwrap_or(0).min(prompt.len());
        Ok(Served { first_token_s: answer.first_byte.as_secs_f64(), computed_tokens })
    }

    /// The ports of the engines.
    pub(super) fn ports(&self) -> Vec<u16> {
        self.engines.iter().map(|engine| engine.port).collect()
    }

    /// The name of an engine for the router.
    pub(super) fn instance(index: usize) -> String {
        format!("engine-{index}")
    }

    /// Clears the cache of an engine, but not the store.
    pub(super) async fn clear_cache(&self, engine: usize) -> anyhow::Result<()> {
        let port = self.engines[engine].port;
        let (status, body) = http_post(port, "/reset_prefix_cache", b"", REQUEST_TIMEOUT).await?;
        ensure!(status == 200, "the engine cannot clear its cache: {body}");
        Ok(())
    }
}

impl Engine {
    fn start(
        options: &EngineOptions,
        folder: &std::path::Path,
        index: usize,
        cache_blocks: usize,
        cores: &str,
        flags: &Map<String, Value>,
    ) -> anyhow::Result<Self> {
        let port = free_port();
        let path = folder.join(format!("{}.log", EngineGroup::instance(index)));
        let log = File::create(&path)?;
        // One page of the cache is reserved.
        let context_tokens = CONTEXT_TOKENS.min((cache_blocks - 1) * BLOCK_TOKENS);
        let mut command = Command::new(&options.vllm);
        command
            .args(["serve", &options.model, "--served-model-name", MODEL, "--enforce-eager"])
            .args((!options.is_chat).then_some("--tokens-only"))
            .args(["--port", &port.to_string(), "--block-size", &BLOCK_TOKENS.to_string()])
            .args(["--max-model-len", &context_tokens.to_string(), "--max-num-seqs", "8"])
            .args(["--num-gpu-blocks-override", &cache_blocks.to_string(), "--enable-prompt-tokens-details"])
            .args(&options.options)
            .envs([("PYTHONHASHSEED", "0"), ("VLLM_NO_USAGE_STATS", "1"), ("VLLM_CPU_KVCACHE_SPACE", "1")])
            // By default, engines without a store compute with fewer threads than those with one.
            .env("VLLM_CPU_OMP_THREADS_BIND", cores)
            // For `/reset_prefix_cache`.
            .env("VLLM_SERVER_DEV_MODE", "1")
            .stdout(log.try_clone()?)
            .stderr(log)
            .stdin(Stdio::null())
            // It starts further processes.
            .process_group(0);
        for (name, value) in flags {
            command.arg(format!("--{}", name.replace('_', "-"))).arg(value.to_string());
        }
        let process = command.spawn().with_context(|| format!("cannot start {}", options.vllm.display()))?;
        Ok(Self { process, port, log: path })
    }

    async fn wait_ready(&mut self) -> anyhow::Result<()> {
        let end = Instant::now() + START_TIMEOUT;
        while !http_get(self.port, "/health", REQUEST_TIMEOUT).await.is_ok_and(|(status, _)| status == 200) {
            if self.process.try_wait()?.is_some() || Instant::now() > end {
                let log = std::fs::read_to_string(&self.log)?;
                // The cause is in the middle, and what it led to follows.
                let errors: Vec<&str> = log.lines().filter(|line| line.contains("Error")).collect();
                bail!("an engine did not start:\n{}", errors.join("\n"));
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        Ok(())
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        let leader = self.process.id().and_then(|id| Pid::from_raw(id.cast_signed()));
        // Fails if all processes have ended.
        let _killed = leader.map(|leader| kill_process_group(leader, Signal::KILL));
    }
}

/// Finds the first value with this name, as an address that other processes can connect to.
fn find_endpoint(value: &Value, name: &str) -> Option<String> {
    match value {
        Value::Object(fields) => match fields.get(name) {
            Some(Value::String(endpoint)) => Some(endpoint.replace('*', "127.0.0.1")),
            _ => fields.values().find_map(|value| find_endpoint(value, name)),
        },
        Value::Array(values) => values.iter().find_map(|value| find_endpoint(value, name)),
        _ => None,
    }
}
