//! vLLM engines as separate processes, with or without a store.

use std::fs::File;
use std::path::PathBuf;
use std::process::Stdio;
use std::thread::available_parallelism;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use hearth_tests::{
    ClusterOptions, NodeOptions, TestCluster, free_port, hearth_command, http_get, http_post,
    http_post_streamed,
};
use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::{Map, Value, json};
use tempfile::TempDir;
use tokio::process::{Child, Command};

/// Name under which the engines serve the model.
const MODEL: &str = "bench";
const BLOCK_TOKENS: usize = 32;
const CONTEXT_TOKENS: usize = 16 << 10;
const VOCABULARY: u32 = 8 << 10;
/// Number of tokens in each answer.
const ANSWER_TOKENS: u32 = 4;
const START_TIMEOUT: Duration = Duration::from_secs(600);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(600);

/// Where blocks are kept that an engine no longer has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Store {
    /// Nowhere.
    None,
    /// In a cluster of two nodes.
    Hearth,
}

/// How engines are started.
pub(super) struct EngineOptions {
    vllm: PathBuf,
    model: String,
    options: Vec<String>,
    /// The configuration of the small model.
    _folder: TempDir,
}

impl EngineOptions {
    /// Writes the configuration of the small model if no other one is given.
    pub(super) fn new(
        vllm: PathBuf,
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
        Ok(Self { vllm, model, options, _folder: folder })
    }
}

/// Engines that serve the same model, and the cluster that stores their blocks.
pub(super) struct EngineGroup {
    pub(super) cluster: TestCluster,
    engines: Vec<Engine>,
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
        let mut group = Self { cluster, engines: Vec::new() };
        let cores = format!("0-{}", available_parallelism()?.get() - 1);
        for index in 0..count {
            let flags = if store == Store::Hearth { group.engine_flags(index)? } else { Map::new() };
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

    /// Returns the flags that `hearth engine-config` prints, by name.
    fn engine_flags(&self, index: usize) -> anyhow::Result<Map<String, Value>> {
        let node = &self.cluster.nodes[index % self.cluster.nodes.len()];
        let mut command = hearth_command(&node.control_address());
        command.args(["engine-config", "vllm", "-o", "json"]);
        let output = command.output()?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        Ok(serde_json::from_slice(&output.stdout)?)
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
        let path = folder.join(format!("engine-{index}.log"));
        let log = File::create(&path)?;
        // One page of the cache is reserved.
        let context_tokens = CONTEXT_TOKENS.min((cache_blocks - 1) * BLOCK_TOKENS);
        let mut command = Command::new(&options.vllm);
        command
            .args(["serve", &options.model, "--served-model-name", MODEL, "--enforce-eager"])
            .arg("--tokens-only")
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
