//! The parts of the vLLM and SGLang HTTP API that commands need.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use hearth_text::url::BaseUrl;
use reqwest::{Method, StatusCode};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

/// Longest time to connect to an engine, so that a wrong address fails long before [`ANSWER_TIMEOUT`].
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Response timeout, including the time to connect. It is long because a busy engine queues requests.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(300);
/// Characters of an engine's error that a message includes.
const ERROR_CHARS_MAX: usize = 300;

const _: () =
    assert!(CONNECT_TIMEOUT.as_millis() < ANSWER_TIMEOUT.as_millis(), "connecting is part of a request");

/// A connection to an engine. It uses no proxy from the environment, because a proxy would see the prompts.
pub(crate) struct HttpEngine {
    client: reqwest::Client,
    url: BaseUrl,
    api_key: Option<String>,
}

/// The response of `/v1/models`.
#[derive(Deserialize)]
pub(super) struct ModelList {
    pub(super) data: Vec<ListedModel>,
}

/// A model in a [`ModelList`].
#[derive(Deserialize)]
pub(super) struct ListedModel {
    pub(super) id: String,
    pub(super) max_model_len: Option<usize>,
}

/// The engine's response to a prompt.
pub(super) struct Completion {
    pub(super) text: String,
    /// Prompt tokens that the engine did not compute, if it reports them.
    pub(super) cached_tokens: Option<u64>,
    pub(super) duration: Duration,
}

impl HttpEngine {
    pub(crate) fn new(url: &BaseUrl, api_key: Option<&str>) -> anyhow::Result<Self> {
        let client = reqwest::Client::builder()
            .no_proxy()
            .connect_timeout(CONNECT_TIMEOUT)
            .timeout(ANSWER_TIMEOUT)
            .build()?;
        Ok(Self { client, url: url.clone(), api_key: api_key.map(str::to_owned) })
    }

    pub(super) fn url(&self) -> &BaseUrl {
        &self.url
    }

    pub(super) fn is_on_this_host(&self) -> bool {
        hearth_client::is_own_address(&self.url.address())
    }

    /// Lets the engine tokenize a `request`, which is JSON with a `prompt` or with `messages`, and returns the tokens.
    pub(crate) async fn tokenize(&self, request: &Value) -> anyhow::Result<Vec<u32>> {
        #[derive(Deserialize)]
        struct Tokenized {
            tokens: Vec<u32>,
        }
        let answer: Tokenized = self.call(Method::POST, "/tokenize", Some(request)).await?;
        Ok(answer.tokens)
    }

    /// Returns the served models. Adapters follow their base model.
    pub(super) async fn models(&self) -> anyhow::Result<Vec<ListedModel>> {
        let answer: ModelList = self.call(Method::GET, "/v1/models", None).await?;
        Ok(answer.data)
    }

    /// Makes the engine generate exactly `output_tokens` tokens after a prompt, and measures the time. The engine always
    /// picks the most probable token, so that two outputs can be compared.
    pub(super) async fn complete(
        &self,
        model: &str,
        prompt: &[u32],
        output_tokens: usize,
    ) -> anyhow::Result<Completion> {
        let request = json!({
            "model": model,
            "prompt": prompt,
            "max_tokens": output_tokens,
            "temperature": 0,
            "ignore_eos": true,
        });
        let started = Instant::now();
        let answer: Value = self.call(Method::POST, "/v1/completions", Some(&request)).await?;

        let text = answer["choices"][0]["text"].as_str().context("the response has no text")?;
        Ok(Completion {
            text: text.to_owned(),
            cached_tokens: answer["usage"]["prompt_tokens_details"]["cached_tokens"].as_u64(),
            duration: started.elapsed(),
        })
    }

    /// Empties the engine's own prefix cache. Fails if the engine does not offer this, or refuses it because requests are
    /// running.
    pub(super) async fn reset_cache(&self) -> anyhow::Result<()> {
        // The vLLM and SGLang paths.
        for path in ["/reset_prefix_cache", "/flush_cache"] {
            let (status, body) = self.send(Method::POST, path, None).await?;
            if status == StatusCode::NOT_FOUND {
                continue;
            }
            self.check_status(path, status, &body)?;

            let is_refused =
                serde_json::from_str::<Value>(&body).is_ok_and(|answer| answer["success"] == false);
            if is_refused {
                bail!(
                    "{} has kept its cache, because requests are running; repeat the command when it is idle",
                    self.url
                );
            }
            return Ok(());
        }
        bail!("{} has neither /reset_prefix_cache nor /flush_cache", self.url)
    }

    /// Reads from the engine's metrics how many bytes Hearth's connector has loaded so far over each transfer path, such as
    /// `shm`. The map is empty if the engine uses another integration, or does not respond.
    pub(super) async fn loaded_bytes(&self) -> BTreeMap<String, u64> {
        let Ok((_, metrics)) = self.send(Method::GET, "/metrics", None).await else { return BTreeMap::new() };
        let mut bytes_by_path = BTreeMap::new();
        for (path, bytes) in metrics.lines().filter_map(parse_loaded_bytes) {
            *bytes_by_path.entry(path.to_owned()).or_default() += bytes;
        }
        bytes_by_path
    }

    /// Sends a request, and parses a successful response as JSON.
    async fn call<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> anyhow::Result<T> {
        let (status, body) = self.send(method, path, body).await?;
        self.check_status(path, status, &body)?;
        serde_json::from_str(&body)
            .with_context(|| format!("{}{path} returned an unexpected response", self.url))
    }

    fn check_status(&self, path: &str, status: StatusCode, body: &str) -> anyhow::Result<()> {
        if !status.is_success() {
            let detail: String = body.trim().chars().take(ERROR_CHARS_MAX).collect();
            bail!("{}{path} returned {status}: {detail}", self.url);
        }
        Ok(())
    }

    /// Sends a request, and returns the response status and body, even for an error status.
    async fn send(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> anyhow::Result<(StatusCode, String)> {
        let mut request = self.client.request(method, format!("{}{path}", self.url));
        if let Some(key) = &self.api_key {
            request = request.bearer_auth(key);
        }
        if let Some(body) = body {
            request = request.json(body);
        }
        let response = request.send().await.with_context(|| format!("{} does not respond", self.url))?;
        let status = response.status();
        let text = response.text().await?;
        Ok((status, text))
    }
}

/// Returns the path and the bytes from a line such as `vllm:hearth_loaded_shm_bytes_total{engine="0"} 4096.0`.
fn parse_loaded_bytes(line: &str) -> Option<(&str, u64)> {
    let after_prefix = line.strip_prefix("vllm:hearth_loaded_")?;
    let (path, labels_and_value) = after_prefix.split_once("_bytes_total")?;
    let value = labels_and_value.rsplit(' ').next()?;
    let bytes: f64 = value.parse().ok()?;
    Some((path, bytes as u64))
}
