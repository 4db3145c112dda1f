//! An engine that generates given answers, and the files of its model.
//!
//! Its tokenizer has one token per byte and one for each marker, so that tests can read prompts. It reports as cached what
//! a prompt has in common with earlier ones, as a real engine does that never evicts. Like vLLM with a template that accepts
//! only one system message, it moves all system messages to the front. Answers have the format of Hermes, which it parses.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::extract::{DefaultBodyLimit, State};
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::sse::{Event, Sse};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use futures::StreamExt;
use hearth_gateway::model::{ChatInput, Model};
use parking_lot::Mutex;
use serde_json::{Map, Value, json};
use tokenizers::Tokenizer;
use tokio_util::sync::CancellationToken;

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
pub(crate) const CONTEXT_TOKENS: usize = 1 << 20;
/// The words of vLLM.
pub(crate) const IMAGE_LIMIT_ERROR: &str = "At most 1 image(s) may be provided in one prompt.";
/// Characters in an event.
const CHUNK_CHARACTERS: usize = 7;
const TEMPLATE: &str = include_str!("chat_template.jinja");

/// In an answer: the engine ends the connection.
pub(crate) const BREAK: char = '\u{1}';
/// In an answer: the engine sends something that is not an event.
pub(crate) const GARBAGE: char = '\u{2}';
/// In an answer: the engine waits until [`ScriptedEngine::resumed`] is cancelled.
pub(crate) const PAUSE: char = '\u{4}';
/// In an answer: the engine sends nothing more.
pub(crate) const HANG: char = '\u{3}';

/// Returns the answer to a prompt, or an error.
type Answers = dyn Fn(&str) -> Result<String, StatusCode> + Send + Sync;

/// An engine in this process.
#[derive(Clone)]
pub(crate) struct ScriptedEngine {
    folder: String,
    files: Arc<Model>,
    /// The tokenizer of a real model, which replaces [`encode`].
    tokenizer: Option<Arc<Tokenizer>>,
    context_tokens: usize,
    answer: Arc<Answers>,
    prompts: Arc<Mutex<Vec<ScriptedRequest>>>,
    /// The number of events so far, of all answers.
    pub(crate) sent: Arc<AtomicUsize>,
    /// Further lines of its metrics.
    pub(crate) metrics: Arc<Mutex<String>>,
    /// Ends each [`PAUSE`].
    pub(crate) resumed: CancellationToken,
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
    /// Its tokens.
    pub(crate) tokens: Vec<u64>,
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
        Self::start_with(folder, None, CONTEXT_TOKENS, port, answer).await
    }

    /// Starts an engine with the template in `folder`. A `tokenizer` must be the one in that folder.
    pub(crate) async fn start_with(
        folder: &Path,
        tokenizer: Option<Tokenizer>,
        context_tokens: usize,
        port: u16,
        answer: impl Fn(&str) -> Result<String, StatusCode> + Send + Sync + 'static,
    ) -> (Self, u16) {
        let engine = Self {
            folder: folder.display().to_string(),
            files: Arc::new(Model::load(folder).expect("valid files")),
            tokenizer: tokenizer.map(Arc::new),
            context_tokens,
            answer: Arc::new(answer),
            prompts: Arc::default(),
            sent: Arc::default(),
            metrics: Arc::default(),
            resumed: CancellationToken::new(),
        };
        let routes = Router::new()
            .route("/v1/models", get(models))
            .route("/v1/completions", post(complete))
            .route("/v1/chat/completions", post(complete))
            .route("/v1/embeddings", post(complete))
            .route("/tokenize", post(tokenize))
            .route("/detokenize", post(detokenize))
            .route("/requests", get(requests))
            .route("/metrics", get(metrics))
            .layer(DefaultBodyLimit::disable())
            .with_state(engine.clone());
        let listener = tokio::net::TcpListener::bind(("127.0.0.1", port)).await.expect("the port is free");
        let port = listener.local_addr().expect("a bound socket").port();
        tokio::spawn(async move { axum::serve(listener, routes).await });
        (engine, port)
    }

    /// Returns the prompt of a request, or the message of its refusal. Images whose URL does not end with `AAAA` cannot
    /// be read, and a prompt may have one image.
    fn render(&self, body: &Value) -> Result<String, String> {
        let list = |name: &str| body[name].as_array().cloned().unwrap_or_default();
        if body.get("messages").is_none() {
            return Ok(body.get("prompt").unwrap_or(&body["input"]).as_str().unwrap_or_default().into());
        }
        let (mut messages, mut instructions) = (list("messages"), Vec::new());
        for content in messages.iter_mut().map(|message| &mut message["content"]) {
            let text = |part: &Value| match (part["text"].as_str(), part["image_url"]["url"].as_str()) {
                (Some(text), _) => Ok(text.to_owned()),
                (_, Some(url)) if url.ends_with("AAAA") => Ok("<image>".to_owned()),
                _ => Err("cannot identify image file".to_owned()),
            };
            if let Some(parts) = content.as_array() {
                *content = parts.iter().map(text).collect::<Result<Vec<_>, _>>()?.join("\n").into();
            } else if content.is_null() {
                *content = "".into();
            }
        }
        let is_system = |message: &mut Value| message["role"] == "system" || message["role"] == "developer";
        instructions.extend(
            messages
                .extract_if(.., is_system)
                .filter_map(|message| Some(message["content"].as_str()?.to_owned())),
        );
        if !instructions.is_empty() {
            messages.insert(0, json!({ "role": "system", "content": instructions.join("\n\n") }));
        }
        let fields = body.as_object().expect("an object");
        let input = ChatInput { messages, tools: list("tools") };
        let prompt = self.files.render(input, fields).map_err(|error| format!("{error:#}"))?;
        if prompt.matches("<image>").count() > 1 {
            return Err(IMAGE_LIMIT_ERROR.into());
        }
        Ok(prompt)
    }

    fn encode(&self, prompt: &str) -> Vec<u64> {
        let Some(tokenizer) = &self.tokenizer else { return encode(prompt) };
        let encoding = tokenizer.encode_fast(prompt, false).expect("every text has tokens");
        encoding.get_ids().iter().map(|token| u64::from(*token)).collect()
    }

    fn decode(&self, tokens: &[u64]) -> String {
        let Some(tokenizer) = &self.tokenizer else { return decode(tokens) };
        let tokens: Vec<u32> = tokens.iter().map(|token| *token as u32).collect();
        tokenizer.decode(&tokens, false).expect("the tokens of a prompt")
    }

    /// The requests so far.
    pub(crate) fn requests(&self) -> Vec<ScriptedRequest> {
        self.prompts.lock().clone()
    }
}

async fn models(State(engine): State<ScriptedEngine>) -> Json<Value> {
    let model = json!({ "id": MODEL, "root": engine.folder, "max_model_len": engine.context_tokens });
    Json(json!({ "object": "list", "data": [model] }))
}

/// Counts the work of the engine, which stands still when it hangs.
async fn metrics(State(engine): State<ScriptedEngine>) -> String {
    format!("vllm:generation_tokens_total {}\n{}", engine.sent.load(Ordering::Relaxed), engine.metrics.lock())
}

/// Lists the requests for tests in other processes.
async fn requests(State(engine): State<ScriptedEngine>) -> Json<Value> {
    let requests = engine.requests().into_iter();
    Json(
        requests
            .map(|one| json!({ "prompt": one.prompt, "tokens": one.tokens.len(), "cached": one.cached, "body": one.body }))
            .collect(),
    )
}

fn refusal(status: StatusCode, message: &str) -> Response {
    (status, Json(json!({ "error": { "message": message } }))).into_response()
}

async fn tokenize(State(engine): State<ScriptedEngine>, Json(body): Json<Value>) -> Response {
    match engine.render(&body) {
        Ok(prompt) => Json(json!({ "tokens": engine.encode(&prompt) })).into_response(),
        Err(message) => refusal(StatusCode::BAD_REQUEST, &message),
    }
}

async fn detokenize(State(engine): State<ScriptedEngine>, Json(body): Json<Value>) -> Json<Value> {
    let tokens: Vec<u64> = serde_json::from_value(body["tokens"].clone()).expect("a list of tokens");
    Json(json!({ "prompt": engine.decode(&tokens) }))
}

/// Returns the message in an answer. A structured answer is always `{"answer": "TEXT"}`.
fn parse_answer(answer: &str, is_structured: bool) -> Value {
    let (reasoning, rest) =
        answer.strip_prefix("<think>").and_then(|rest| rest.split_once("</think>")).unwrap_or(("", answer));
    let mut parts = rest.split("<tool_call>\n{\"name\": \"");
    let text = parts.next().unwrap_or_default();
    let calls = parts.map(|call| {
        let (name, arguments) = call.split_once("\", \"arguments\": ").expect("a call has arguments");
        let function = json!({ "name": name, "arguments": arguments.split("}\n</tool_call>").next() });
        json!({ "id": format!("call_{}", uuid::Uuid::new_v4().simple()), "type": "function", "function": function })
    });
    let calls: Vec<Value> = calls.collect();
    let content =
        if is_structured && calls.is_empty() { json!({ "answer": text }).to_string() } else { text.into() };
    json!({ "role": "assistant", "reasoning": (!reasoning.is_empty()).then_some(reasoning), "content": content, "tool_calls": calls })
}

/// Returns the deltas of a message.
fn deltas(message: &Value) -> Vec<Value> {
    let pieces = |text: &Value| {
        let characters: Vec<char> = text.as_str().unwrap_or_default().chars().collect();
        characters.chunks(CHUNK_CHARACTERS).map(String::from_iter).collect::<Vec<_>>()
    };
    let mut deltas = Vec::new();
    for name in ["reasoning", "content"] {
        deltas.extend(pieces(&message[name]).into_iter().map(|text| json!({ name: text })));
    }
    for (index, call) in message["tool_calls"].as_array().into_iter().flatten().enumerate() {
        let function = json!({ "name": call["function"]["name"], "arguments": "" });
        deltas.push(json!({ "tool_calls": [{ "index": index, "id": call["id"], "type": "function", "function": function }] }));
        let arguments = pieces(&call["function"]["arguments"]).into_iter();
        deltas
            .extend(arguments.map(
                |text| json!({ "tool_calls": [{ "index": index, "function": { "arguments": text } }] }),
            ));
    }
    deltas.push(json!({}));
    deltas[0]["role"] = "assistant".into();
    deltas
}

async fn complete(
    State(engine): State<ScriptedEngine>,
    uri: Uri,
    headers: HeaderMap,
    Json(body): Json<Value>,
) -> Response {
    let prompt = match engine.render(&body) {
        Ok(prompt) => prompt,
        Err(message) => return refusal(StatusCode::BAD_REQUEST, &message),
    };
    let tokens = engine.encode(&prompt);
    // Like SGLang, it refuses a limit that does not fit.
    if tokens.len() + body["max_tokens"].as_u64().unwrap_or(1) as usize > engine.context_tokens {
        return refusal(
            StatusCode::BAD_REQUEST,
            &format!("This model's maximum context length is {} tokens.", engine.context_tokens),
        );
    }
    let (prompt_tokens, is_streamed) = (tokens.len(), body["stream"] == true);
    let (is_structured, is_chat) =
        (body["response_format"].is_object(), uri.path() == "/v1/chat/completions");
    let cached = {
        let mut requests = engine.prompts.lock();
        let common =
            |other: &ScriptedRequest| other.tokens.iter().zip(&tokens).take_while(|(a, b)| a == b).count();
        let cached = requests.iter().map(common).max().unwrap_or_default();
        requests.push(ScriptedRequest { body, headers, prompt: prompt.clone(), tokens, cached });
        cached
    };
    let answer = match (engine.answer)(&prompt) {
        Ok(answer) => answer,
        Err(status) => return refusal(status, "scripted failure"),
    };
    let answer_tokens = if engine.tokenizer.is_some() { engine.encode(&answer).len() } else { answer.len() };
    let usage = json!({
        "prompt_tokens": prompt_tokens, "completion_tokens": answer_tokens, "total_tokens": prompt_tokens + answer_tokens,
        "prompt_tokens_details": { "cached_tokens": cached },
    });
    let message = parse_answer(&answer, is_structured);
    let reason = if message["tool_calls"][0].is_null() { "stop" } else { "tool_calls" };
    let object = if is_streamed { "chat.completion.chunk" } else { "chat.completion" };
    let chunk = move |choices: Value| json!({ "id": "1", "object": object, "created": 1, "model": MODEL, "choices": choices });
    if !is_streamed {
        let mut whole = chunk(json!([{ "index": 0, "message": message, "finish_reason": reason }]));
        whole["usage"] = usage;
        if !is_chat {
            (whole["choices"][0]["text"], whole["data"]) =
                (answer.as_str().into(), json!([{ "embedding": [0.5] }]));
        }
        if answer.contains(HANG) {
            std::future::pending::<()>().await;
        }
        return if answer.contains([BREAK, GARBAGE]) {
            "{".into_response()
        } else {
            Json(whole).into_response()
        };
    }
    let mut usage_event = chunk(json!([]));
    usage_event["usage"] = usage;
    let deltas = deltas(&message);
    let last_position = deltas.len() - 1;
    // Events are built on demand. A long answer would otherwise block the thread, on which the gateway runs too.
    let events = deltas.into_iter().enumerate().map(move |(position, delta)| {
        let finish_reason = (position == last_position).then_some(reason);
        chunk(json!([{ "index": 0, "delta": delta, "finish_reason": finish_reason }]))
    });
    let events = events.chain([usage_event]).map(|event| event.to_string()).chain(["[DONE]".to_owned()]);
    let sent = Arc::clone(&engine.sent);
    let resumed = engine.resumed.clone();
    let events = tokio_stream::iter(events).then(move |data| {
        let sent = Arc::clone(&sent);
        let resumed = resumed.clone();
        async move {
            // JSON contains these characters only in this form.
            let has = |character: char| data.contains(&format!("\\u{:04x}", character as u32));
            if has(PAUSE) {
                resumed.cancelled().await;
            }
            if has(HANG) {
                std::future::pending::<()>().await;
            }
            sent.fetch_add(1, Ordering::Relaxed);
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

/// Returns the tokens of a prompt.
pub(crate) fn encode(mut text: &str) -> Vec<u64> {
    let mut tokens = Vec::new();
    while let Some(character) = text.chars().next() {
        let marker =
            (character == '<').then(|| MARKERS.iter().position(|marker| text.starts_with(marker))).flatten();
        let plain_len = if character == '<' { 1 } else { text.find('<').unwrap_or(text.len()) };
        let piece;
        (piece, text) = text.split_at(marker.map_or(plain_len, |index| MARKERS[index].len()));
        match marker {
            Some(index) => tokens.push(256 + index as u64),
            None => tokens.extend(piece.bytes().map(u64::from)),
        }
    }
    tokens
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
    // Engines ignore the truncation in a file.
    let truncation =
        json!({ "direction": "Right", "max_length": 512, "strategy": "LongestFirst", "stride": 0 });
    let tokenizer = json!({
        "version": "1.0", "truncation": truncation, "padding": null, "added_tokens": added.collect::<Vec<_>>(),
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
