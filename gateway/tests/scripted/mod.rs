//! An engine that generates given answers, and the files of its model.
//!
//! Its tokenizer has one token per byte and one for each marker, so that tests can read prompts. It reports as cached what
//! a prompt has in common with earlier ones, as a real engine does that never evicts.

use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::response::sse::{Event, Sse};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use futures::StreamExt;
use serde_json::{Map, Value, json};

/// The name of the model.
pub(crate) const MODEL: &str = "scripted";
/// Texts with a token of their own. The first ones are special.
const MARKERS: [&str; 9] = [
    "<|im_start|>",
    "<|im_end|>",
    "<think>",
    "</think>",
    "<tool_call>",
    "</tool_call>",
    "<tool_response>",
    "</tool_response>",
    "<tools>",
];
const SPECIAL_MARKERS: usize = 2;
const CONTEXT_TOKENS: usize = 1 << 20;
/// Characters in an event.
const CHUNK_CHARACTERS: usize = 7;
const TEMPLATE: &str = include_str!("chat_template.jinja");

/// In an answer: the engine ends the connection.
pub(crate) const BREAK: char = '\u{1}';
/// In an answer: the engine sends something that is not an event.
pub(crate) const GARBAGE: char = '\u{2}';
/// In an answer: the engine waits a moment.
pub(crate) const SLOW: char = '\u{4}';
/// In an answer: the engine sends nothing more.
pub(crate) const HANG: char = '\u{3}';

/// Returns the answer to a prompt, or an error.
type Answers = dyn Fn(&str) -> Result<String, StatusCode> + Send + Sync;

/// An engine in this process.
#[derive(Clone)]
pub(crate) struct ScriptedEngine {
    folder: String,
    answer: Arc<Answers>,
    prompts: Arc<Mutex<Vec<ScriptedRequest>>>,
    /// The number of events so far, of all answers.
    pub(crate) sent: Arc<AtomicUsize>,
}

/// What the engine received.
#[derive(Clone)]
pub(crate) struct ScriptedRequest {
    /// The whole request.
    pub(crate) body: Value,
    /// The HTTP headers of the request.
    #[allow(dead_code)] // Not every program with this module reads them.
    pub(crate) headers: HeaderMap,
    /// The prompt as text.
    pub(crate) prompt: String,
    /// Number of its tokens.
    pub(crate) tokens: usize,
    /// Number of its tokens that earlier prompts had in common.
    pub(crate) cached: usize,
}

impl ScriptedEngine {
    /// Starts an engine. `folder` receives the files of its model.
    pub(crate) async fn start(
        folder: &Path,
        port: u16,
        answer: impl Fn(&str) -> Result<String, StatusCode> + Send + Sync + 'static,
    ) -> (Self, u16) {
        write_model(folder);
        let engine = Self {
            folder: folder.display().to_string(),
            answer: Arc::new(answer),
            prompts: Arc::default(),
            sent: Arc::default(),
        };
        let routes = Router::new()
            .route("/v1/models", get(models))
            .route("/v1/completions", post(complete))
            .route("/v1/chat/completions", post(chat))
            .route("/requests", get(requests))
            .route("/metrics", get(metrics))
            .with_state(engine.clone());
        let listener = tokio::net::TcpListener::bind(("127.0.0.1", port)).await.expect("the port is free");
        let port = listener.local_addr().expect("a bound socket").port();
        tokio::spawn(async move { axum::serve(listener, routes).await });
        (engine, port)
    }

    /// The requests so far.
    pub(crate) fn requests(&self) -> Vec<ScriptedRequest> {
        self.prompts.lock().expect("no request panicked").clone()
    }
}

async fn models(State(engine): State<ScriptedEngine>) -> Json<Value> {
    let model = json!({ "id": MODEL, "root": engine.folder, "max_model_len": CONTEXT_TOKENS });
    Json(json!({ "object": "list", "data": [model] }))
}

/// Counts the work of the engine, which stands still when it hangs.
async fn metrics(State(engine): State<ScriptedEngine>) -> String {
    format!("vllm:generation_tokens_total {}\n", engine.sent.load(Ordering::Relaxed))
}

/// Lists the requests for tests in other processes.
async fn requests(State(engine): State<ScriptedEngine>) -> Json<Value> {
    let requests = engine.requests().into_iter();
    Json(
        requests
            .map(|one| json!({ "prompt": one.prompt, "tokens": one.tokens, "cached": one.cached }))
            .collect(),
    )
}

/// Answers a request that the engine renders itself, such as one with an image.
async fn chat(State(engine): State<ScriptedEngine>, headers: HeaderMap, Json(body): Json<Value>) -> String {
    let request = ScriptedRequest { body, headers, prompt: String::new(), tokens: 0, cached: 0 };
    engine.prompts.lock().expect("no request panicked").push(request);
    let event = json!({ "choices": [{ "delta": { "content": "A cat." }, "finish_reason": "stop" }] });
    format!("data: {event}\n\ndata: [DONE]\n\n")
}

async fn complete(
    State(engine): State<ScriptedEngine>,
    headers: HeaderMap,
    Json(body): Json<Value>,
) -> Response {
    let tokens: Vec<u64> =
        body["prompt"].as_array().into_iter().flatten().filter_map(Value::as_u64).collect();
    let (prompt, tokens_count) = (decode(&tokens), tokens.len());
    let cached = {
        let mut requests = engine.prompts.lock().expect("no request panicked");
        let common = |other: &ScriptedRequest| {
            let other = other.body["prompt"].as_array().into_iter().flatten().filter_map(Value::as_u64);
            other.zip(&tokens).take_while(|(a, b)| a == *b).count()
        };
        let cached = requests.iter().map(common).max().unwrap_or_default();
        requests.push(ScriptedRequest {
            body,
            headers,
            prompt: prompt.clone(),
            tokens: tokens_count,
            cached,
        });
        cached
    };
    let answer = match (engine.answer)(&prompt) {
        Ok(answer) => answer,
        Err(status) => {
            return (status, Json(json!({ "error": { "message": "scripted failure" } }))).into_response();
        }
    };
    let characters: Vec<char> = answer.chars().collect();
    let mut events: Vec<Value> = characters
        .chunks(CHUNK_CHARACTERS)
        .map(
            |text| json!({ "choices": [{ "text": text.iter().collect::<String>(), "finish_reason": null }] }),
        )
        .collect();
    events.push(json!({ "choices": [{ "text": "", "finish_reason": "stop" }] }));
    let usage = json!({
        "prompt_tokens": tokens_count, "completion_tokens": characters.len(),
        "prompt_tokens_details": { "cached_tokens": cached },
    });
    events.push(json!({ "choices": [], "usage": usage }));
    let events = events.into_iter().map(|event| event.to_string()).chain(["[DONE]".to_owned()]);
    let sent = Arc::clone(&engine.sent);
    let events = tokio_stream::iter(events).then(move |data| {
        sent.fetch_add(1, Ordering::Relaxed);
        async move {
            // JSON contains these characters only in this form.
            let has = |character: char| data.contains(&format!("\\u{:04x}", character as u32));
            if has(SLOW) {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
            if has(HANG) {
                std::future::pending::<()>().await;
            }
            if has(BREAK) {
                // Otherwise the earlier events would be lost.
                tokio::time::sleep(Duration::from_millis(100)).await;
                return Err(std::io::Error::other("the end of the engine"));
            }
            Ok(Event::default().data(if has(GARBAGE) { "{" } else { &data }))
        }
    });
    Sse::new(events).into_response()
}

/// The character that stands for a byte in byte-level tokenizers.
fn byte_character(byte: u8) -> char {
    let is_printable = |byte: &u8| matches!(byte, 33..=126 | 161..=172 | 174..=255);
    if is_printable(&byte) {
        return char::from(byte);
    }
    let position = (0..byte).filter(|other| !is_printable(other)).count() as u32;
    char::from_u32(256 + position).expect("a valid character")
}

fn decode(tokens: &[u64]) -> String {
    let mut bytes = Vec::new();
    for token in tokens {
        match u8::try_from(*token) {
            Ok(byte) => bytes.push(byte),
            Err(_) => bytes.extend(MARKERS[*token as usize - 256].bytes()),
        }
    }
    String::from_utf8(bytes).expect("prompts are valid text")
}

fn write_model(folder: &Path) {
    let vocabulary: Map<String, Value> =
        (0..=255).map(|byte: u8| (byte_character(byte).to_string(), byte.into())).collect();
    let added = MARKERS.iter().enumerate().map(|(index, marker)| {
        json!({ "id": 256 + index, "content": marker, "single_word": false, "lstrip": false, "rstrip": false,
            "normalized": false, "special": index < SPECIAL_MARKERS })
    });
    let level =
        json!({ "type": "ByteLevel", "add_prefix_space": false, "trim_offsets": false, "use_regex": false });
    let tokenizer = json!({
        "version": "1.0", "truncation": null, "padding": null, "added_tokens": added.collect::<Vec<_>>(),
        "normalizer": null, "pre_tokenizer": level, "post_processor": null, "decoder": level,
        "model": { "type": "BPE", "dropout": null, "unk_token": null, "continuing_subword_prefix": null,
            "end_of_word_suffix": null, "fuse_unk": false, "byte_fallback": false, "vocab": vocabulary, "merges": [] },
    });
    let write = |name: &str, content: String| {
        std::fs::write(folder.join(name), content).expect("the folder is writable");
    };
    write("tokenizer.json", tokenizer.to_string());
    write("tokenizer_config.json", json!({ "eos_token": "<|im_end|>" }).to_string());
    write("config.json", json!({ "model_type": "scripted" }).to_string());
    write("chat_template.jinja", TEMPLATE.to_owned());
}
