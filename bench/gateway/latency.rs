//! Measures the time that the gateway adds to requests in a long session, including HTTP and the call to the router.
//!
//! Usage: `latency GATEWAY FOLDER`, with the `hearth-gateway` binary, and a model's tokenizer and template. `hearthd` must be
//! in the same directory as the gateway.
//!
//! The session resembles a Claude Code session: 20 tools, and one call and its result in each turn. Each request is sent
//! through the gateway and directly to the engine. The added time is the difference until the engine has received the whole
//! request.

use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use axum::body::Bytes;
use axum::extract::DefaultBodyLimit;
use axum::routing::{get, post};
use axum::{Json, Router};
use hearth_harness::{TestCluster, free_port};
use serde_json::{Value, json};
use tokio::process::{Child, Command};
use tokio::sync::watch;
use zeromq::{PubSocket, Socket};

/// Minimum prompt length for a request to be measured.
const PROMPT_TOKENS: u64 = 100_000;
const SESSIONS: usize = 10;
/// Number of measured requests in each session.
const REQUESTS: usize = 10;
const TOOLS: usize = 20;
/// Lines of source code in the result of a tool. A turn then adds about 1,000 tokens.
const RESULT_LINES: usize = 50;
/// The text from which instructions, descriptions and results are taken.
const SOURCE: &str = include_str!("../../gateway/src/server.rs");
/// The values of the label `stage` in the gateway's metrics.
const STAGES: [&str; 4] = ["parse", "render", "tokenize", "place"];
/// Index of `tokenize` in [`STAGES`].
const TOKENIZE_STAGE: usize = 2;
/// Longest wait for the gateway to start. It only ends a run whose gateway never becomes ready.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// The gateway, a node, and an engine that responds immediately.
struct Setup {
    client: reqwest::Client,
    gateway: String,
    engine: String,
    /// When the engine has received its last request.
    received: watch::Receiver<Instant>,
    _processes: [Child; 2],
    _data: tempfile::TempDir,
}

/// The times of a request, in milliseconds.
struct Sample {
    direct_ms: f64,
    added_ms: f64,
    stages_ms: [f64; STAGES.len()],
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [program, folder] = arguments.as_slice() else { anyhow::bail!("usage: latency GATEWAY FOLDER") };

    let setup = Setup::start(program, folder).await?;
    let mut samples = Vec::new();
    for session in 0..SESSIONS {
        samples.append(&mut setup.run_session(session).await?);
    }
    let routed = setup.metric("hearth_gateway_placements_total{by=\"router\"}").await?;
    ensure!(routed >= samples.len() as f64, "the router has placed only {routed} requests");

    print_percentiles("directly to the engine", &samples, |sample| sample.direct_ms);
    print_percentiles("added by the gateway", &samples, |sample| sample.added_ms);
    for (index, stage) in STAGES.iter().enumerate() {
        print_percentiles(&format!("  {stage}"), &samples, |sample| sample.stages_ms[index]);
    }
    print_percentiles("  HTTP and threads", &samples, |sample| {
        sample.added_ms - sample.stages_ms.iter().sum::<f64>()
    });
    print_percentiles("outside tokenization", &samples, |sample| {
        sample.added_ms - sample.stages_ms[TOKENIZE_STAGE]
    });
    Ok(())
}

/// Prints the median and the 90th percentile of one time of the samples.
#[allow(clippy::print_stdout)]
fn print_percentiles(name: &str, samples: &[Sample], time_ms: impl Fn(&Sample) -> f64) {
    let mut times_ms: Vec<f64> = samples.iter().map(time_ms).collect();
    times_ms.sort_by(f64::total_cmp);
    let p50 = times_ms[times_ms.len() / 2];
    let p90 = times_ms[times_ms.len() * 9 / 10];
    println!("{name:24} p50 {p50:5.2} ms, p90 {p90:5.2} ms");
}

impl Setup {
    async fn start(program: &str, folder: &str) -> anyhow::Result<Self> {
        let mut publisher = PubSocket::new();
        let events = publisher.bind("tcp://127.0.0.1:0").await?.to_string();
        let (engine, received) = start_engine(folder, publisher).await?;

        let listen = free_address();
        let node = free_address();
        let data = tempfile::tempdir()?;
        let control = free_address();
        let node_process = Command::new(Path::new(program).with_file_name("hearthd"))
            .arg("--data-dir")
            .arg(data.path())
            .args(["--listen", &control, "--data-listen", &free_address(), "--http-listen", &node])
            .args(["--socket-dir", "off", "--host-capacity", "128MiB", "--nvme-capacity", "0"])
            .stderr(Stdio::null())
            .kill_on_drop(true)
            .spawn()
            .with_context(|| format!("cannot start hearthd from the folder of {program}"))?;
        let gateway_process = Command::new(program)
            .args(["--listen", &listen, "--engine", &format!("one={engine}")])
            .args(["--addr", &control])
            .stderr(Stdio::null())
            .kill_on_drop(true)
            .spawn()
            .with_context(|| format!("cannot start {program}"))?;

        let client = reqwest::Client::builder().no_proxy().build()?;
        let gateway = format!("http://{listen}");
        TestCluster::wait_until("the router knows the engine", START_TIMEOUT, async || {
            if fetch(&client, format!("{gateway}/ready")).await.is_err() {
                return false;
            }
            let worker =
                json!({ "instance_id": "one", "model_name": "m", "block_size": 16, "endpoint": events });
            let registered = client.post(format!("http://{node}/register")).json(&worker).send().await;
            registered.is_ok_and(|response| response.status().is_success())
        })
        .await?;
        Ok(Self {
            client,
            gateway,
            engine,
            received,
            _processes: [node_process, gateway_process],
            _data: data,
        })
    }

    /// Sends the requests of a session, and returns the times of those with a long prompt.
    async fn run_session(&self, session: usize) -> anyhow::Result<Vec<Sample>> {
        let tools: Vec<Value> = (0..TOOLS).map(tool).collect();
        let mut messages = vec![json!({ "role": "user", "content": format!("Fix bug {session}.") })];
        let mut samples = Vec::new();
        while samples.len() < REQUESTS {
            let body = json!({
                "model": "m", "max_tokens": 100, "system": lines(0, 150), "tools": tools, "messages": messages,
            });
            let body = Bytes::from(body.to_string());
            let (direct_ms, _) =
                self.send(format!("{}/v1/chat/completions", self.engine), &body, session).await?;
            let before_ms = self.stages_ms().await?;
            let (total_ms, answer) =
                self.send(format!("{}/v1/messages", self.gateway), &body, session).await?;

            let answer: Value = serde_json::from_str(&answer)?;
            let prompt_tokens =
                answer["usage"]["input_tokens"].as_u64().context("the answer has no usage")?;
            if prompt_tokens >= PROMPT_TOKENS {
                let after_ms = self.stages_ms().await?;
                let stages_ms = std::array::from_fn(|index| after_ms[index] - before_ms[index]);
                samples.push(Sample { direct_ms, added_ms: total_ms - direct_ms, stages_ms });
            }
            messages.extend(turn(session, messages.len()));
        }
        Ok(samples)
    }

    /// Returns the milliseconds until the engine has received a request, and the response.
    async fn send(&self, url: String, body: &Bytes, session: usize) -> anyhow::Result<(f64, String)> {
        let request = self.client.post(url).header("x-claude-code-session-id", session).body(body.clone());
        let began = Instant::now();
        let response = request.send().await?;
        let status = response.status();
        let answer = response.text().await?;
        ensure!(status.is_success(), "the answer has the status {status}: {answer}");
        let delay = *self.received.borrow() - began;
        Ok((delay.as_secs_f64() * 1_000.0, answer))
    }

    /// Returns the cumulative time spent in each stage.
    async fn stages_ms(&self) -> anyhow::Result<[f64; STAGES.len()]> {
        let mut sums = [0.0; STAGES.len()];
        for (sum, stage) in sums.iter_mut().zip(STAGES) {
            let seconds =
                self.metric(&format!("hearth_gateway_stage_seconds_sum{{stage=\"{stage}\"}}")).await?;
            *sum = 1_000.0 * seconds;
        }
        Ok(sums)
    }

    /// Returns a metric of the gateway; zero before its first sample.
    async fn metric(&self, name: &str) -> anyhow::Result<f64> {
        let metrics = self.client.get(format!("{}/metrics", self.gateway)).send().await?.text().await?;
        let value = metrics.lines().find_map(|line| line.strip_prefix(name)).unwrap_or("0");
        Ok(value.trim().parse()?)
    }
}

fn free_address() -> String {
    format!("127.0.0.1:{}", free_port())
}

/// Returns the body of a successful response to a GET request.
async fn fetch(client: &reqwest::Client, url: String) -> reqwest::Result<String> {
    client.get(url).send().await?.error_for_status()?.text().await
}

/// Starts an engine, and returns its address and the time at which it has received its last request.
async fn start_engine(
    folder: &str,
    publisher: PubSocket,
) -> anyhow::Result<(String, watch::Receiver<Instant>)> {
    let (sender, received) = watch::channel(Instant::now());
    let sender = Arc::new(sender);
    let complete = async move |_body: Bytes| {
        sender.send_replace(Instant::now());
        Json(json!({ "choices": [{ "message": { "content": "Done." }, "finish_reason": "stop" }] }))
    };

    let routes = Router::new()
        .route("/v1/models", get(Json(json!({ "data": [{ "id": "m", "root": folder }] }))))
        .route("/metrics", get("cache_config_info{block_size=\"16\"} 1\n"))
        .route("/v1/chat/completions", post(complete))
        .layer(DefaultBodyLimit::disable());

    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    let address = format!("http://{}", listener.local_addr()?);
    tokio::spawn(async move {
        // The publisher stays open while the engine runs.
        let _publisher = publisher;
        axum::serve(listener, routes).await
    });
    Ok((address, received))
}

/// Returns lines of source code with their numbers.
fn lines(first: usize, count: usize) -> String {
    let numbered = SOURCE.lines().cycle().enumerate().skip(first).take(count);
    numbered.map(|(number, line)| format!("{number}\t{line}\n")).collect()
}

/// Returns the definition of a tool with a description of 20 lines.
fn tool(index: usize) -> Value {
    let description = "The part of the file that the tool reads.";
    let fields = json!({
        "path": { "type": "string", "description": description },
        "offset": { "type": "integer", "description": description },
        "limit": { "type": "integer", "description": description },
    });
    let schema = json!({ "type": "object", "properties": fields, "required": ["path"] });
    json!({ "name": format!("read_{index}"), "description": lines(20 * index, 20), "input_schema": schema })
}

/// Returns a response with a tool call, and its result.
fn turn(session: usize, number: usize) -> [Value; 2] {
    let id = format!("call_{session}_{number}");
    let offset = 1_000 * session + RESULT_LINES * number;
    let input = json!({ "path": format!("src/{id}.rs"), "offset": offset, "limit": RESULT_LINES });
    let answer = json!([
        { "type": "thinking", "thinking": "The cause is not in these lines, so I read the next ones.", "signature": "" },
        { "type": "tool_use", "id": id, "name": "read_0", "input": input },
    ]);
    let result = format!("{id}\n{}", lines(offset, RESULT_LINES));
    let result = json!([{ "type": "tool_result", "tool_use_id": id, "content": result }]);
    [json!({ "role": "assistant", "content": answer }), json!({ "role": "user", "content": result })]
}
