//! The answer of an engine, which arrives as a stream of events or as one body.

use std::collections::VecDeque;
use std::pin::Pin;
use std::time::Duration;

use axum::http::Response;
use futures::TryStreamExt;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::time::Instant;
use tokio_stream::StreamExt;
use tokio_util::codec::{FramedRead, LinesCodec, LinesCodecError};
use tokio_util::io::StreamReader;

use super::{EngineBody, PendingRequest};
use crate::protocols::{ApiError, ErrorKind, JSON_VALUES_MAX, Protocol, parse_bounded};

/// Largest size of one server-sent event from an engine.
const EVENT_BYTES_MAX: usize = 4 << 20;
/// Largest size of an answer that is not streamed.
const BODY_BYTES_MAX: usize = 64 << 20;
/// Limit of its values. It allows 20,000 tokens with 20 alternatives each in `logprobs`.
const BODY_VALUES_MAX: usize = 4 * JSON_VALUES_MAX;
/// Largest size of embeddings, which the gateway does not parse: 2,048 vectors of 4,096 numbers have 180 MB.
const EMBEDDINGS_BYTES_MAX: usize = 256 << 20;
/// Limit of consecutive lines that add nothing to an answer, such as comments, empty events and unknown ones.
const EMPTY_LINES_MAX: u32 = 65_536;
/// Time between two chunks of an answer after which an engine counts as failed. It does not apply before the first
/// chunk, because the request may still wait in the engine's queue. It is long, because a parser may withhold reasoning
/// or a tool call until its end. An engine that computes nothing is detected much sooner.
const SILENCE_MAX: Duration = Duration::from_secs(3_600);

/// Time for which an answer that has begun without output may still fail unseen by its client. An engine that shuts down
/// sends the role of the answer, and at once aborts the request.
const EMPTY_START_MAX: Duration = Duration::from_millis(100);
/// Limit of the chunks that are held back meanwhile. Each choice has one.
const HELD_CHUNKS_MAX: usize = 128;

/// The chunks of an answer. An answer that is not streamed has one chunk, which is its body.
///
/// Dropping the stream stops the engine's work on the request.
pub struct AnswerStream {
    request: PendingRequest,
    lines: FramedRead<Pin<Box<dyn AsyncRead + Send>>, LinesCodec>,
    protocol: Protocol,
    is_streamed: bool,
    /// Arrival time of the latest chunk; `None` before the first chunk.
    last_part_at: Option<Instant>,
    /// Chunks that were read, and not returned yet.
    held: VecDeque<Value>,
    empty_line_count: u32,
    has_finished: bool,
    /// The body of embeddings. Their chunk has only the usage.
    pub embeddings: Vec<u8>,
}

impl AnswerStream {
    pub(super) fn new(request: PendingRequest, response: Response<Incoming>, body: &EngineBody<'_>) -> Self {
        let reader = StreamReader::new(response.into_data_stream().map_err(std::io::Error::other));
        let lines = FramedRead::new(
            Box::pin(reader) as Pin<Box<dyn AsyncRead + Send>>,
            LinesCodec::new_with_max_length(EVENT_BYTES_MAX),
        );
        Self {
            request,
            lines,
            protocol: body.protocol,
            is_streamed: body.fields.get("stream") == Some(&true.into()),
            last_part_at: None,
            held: VecDeque::new(),
            empty_line_count: 0,
            has_finished: false,
            embeddings: Vec::new(),
        }
    }

    /// Returns the first chunk, once the answer has really begun; `None` if it is empty.
    ///
    /// # Errors
    /// As [`next`](Self::next). Another engine can still serve the request.
    pub async fn first(&mut self) -> Result<Option<Value>, ApiError> {
        let Some(first) = self.read_chunk().await? else { return Ok(None) };
        let deadline = Instant::now() + EMPTY_START_MAX;
        let mut has_begun = chunk_has_output(&first);
        while !has_begun && !self.has_finished && self.held.len() < HELD_CHUNKS_MAX {
            // A line that has partly arrived stays in the buffer.
            let Ok(read) = tokio::time::timeout_at(deadline, self.read_chunk()).await else { break };
            let chunk = read?.expect("an answer ends only after it has finished");
            has_begun = chunk_has_output(&chunk);
            self.held.push_back(chunk);
        }
        Ok(Some(first))
    }

    /// Returns the JSON of the next chunk; `None` at the end of the answer.
    ///
    /// # Errors
    /// As [`Engine::generate`](super::Engine::generate). vLLM validates some fields only after it has sent the status 200.
    pub async fn next(&mut self) -> Result<Option<Value>, ApiError> {
        match self.held.pop_front() {
            Some(chunk) => Ok(Some(chunk)),
            None => self.read_chunk().await,
        }
    }

    async fn read_chunk(&mut self) -> Result<Option<Value>, ApiError> {
        loop {
            let data = match self.is_streamed {
                true => self.read_event().await?,
                false if self.has_finished => None,
                false => Some(self.read_body().await?),
            };
            let engine = &self.request.engine;
            let failed = |problem: &str| engine.failed(format_args!("{problem}"));
            let Some(chunk) = data else { return Ok(None) };
            if !chunk["error"].is_null() {
                return Err(
                    engine.refused(chunk["error"]["code"].as_u64().unwrap_or(500), &chunk.to_string())
                );
            }
            let choices = chunk["choices"].as_array().map_or(&[][..], Vec::as_slice);
            for reason in choices.iter().filter_map(|choice| choice["finish_reason"].as_str()) {
                if matches!(reason, "abort" | "error") {
                    // An engine aborts its requests when it pauses or shuts down, whatever they are.
                    let kind = if reason == "abort" {
                        ErrorKind::EngineDisconnected
                    } else {
                        ErrorKind::EngineFailed
                    };
                    return Err(ApiError { kind, ..failed(&format!("stopped within an answer ({reason})")) });
                }
                self.has_finished = true;
            }
            let has_choice = choices.first().is_some_and(Value::is_object);
            if !self.is_streamed {
                let part = if self.protocol == Protocol::Completions { "text" } else { "message" };
                if self.protocol != Protocol::Embeddings && (!self.has_finished || choices[0][part].is_null())
                {
                    return Err(failed(&format!("sent an answer without a `{part}` and a `finish_reason`")));
                }
                self.has_finished = true;
            } else if !has_choice && (self.last_part_at.is_none() || !chunk["choices"].is_array()) {
                continue;
            }
            if choices.iter().any(has_output) {
                self.empty_line_count = 0;
            }
            self.last_part_at = Some(Instant::now());
            engine.record_progress();
            return Ok(Some(chunk));
        }
    }

    /// Reads the next event; `None` at the end of the answer.
    async fn read_event(&mut self) -> Result<Option<Value>, ApiError> {
        loop {
            let line = self.read_line().await?;
            let failed = |problem: &str| self.request.engine.failed(format_args!("{problem}"));
            self.empty_line_count += 1;
            if self.empty_line_count > EMPTY_LINES_MAX {
                return Err(failed(&format!("sent more than {EMPTY_LINES_MAX} lines without any text")));
            }
            return match line.strip_prefix("data:").map(str::trim) {
                None => continue,
                Some("[DONE]") if self.has_finished => Ok(None),
                Some("[DONE]") => Err(failed("ended an answer without a `finish_reason`")),
                Some(data) => parse_bounded(data.as_bytes(), JSON_VALUES_MAX)
                    .map_err(|error| failed(&format!("sent an invalid event: {error}")))
                    .map(Some),
            };
        }
    }

    async fn read_body(&mut self) -> Result<Value, ApiError> {
        #[derive(Deserialize)]
        struct Embeddings {
            #[serde(rename = "data")]
            _data: IgnoredAny,
            usage: Option<Box<serde_json::value::RawValue>>,
        }
        let engine = &self.request.engine;
        let is_embeddings = self.protocol == Protocol::Embeddings;
        let failed = |problem: &dyn std::fmt::Display| {
            engine.failed(format_args!("sent an invalid answer: {problem}"))
        };
        let (bytes_max, mut body) =
            (if is_embeddings { EMBEDDINGS_BYTES_MAX } else { BODY_BYTES_MAX }, Vec::new());
        let mut reader = self.lines.get_mut().take(bytes_max as u64);
        let read = tokio::select! {
            read = reader.read_to_end(&mut body) => read,
            () = engine.abandoned.notified() => return Err(engine.stall_error()),
        };
        let read_bytes =
            read.map_err(|error| ApiError { kind: ErrorKind::EngineDisconnected, ..failed(&error) })?;
        if read_bytes == bytes_max {
            return Err(failed(&format_args!("it has more than {bytes_max} bytes")));
        }
        if !is_embeddings {
            return parse_bounded(&body, BODY_VALUES_MAX).map_err(|error| failed(&error));
        }
        let Embeddings { usage, .. } = serde_json::from_slice(&body).map_err(|error| failed(&error))?;
        let usage = usage.map(|usage| parse_bounded::<Value>(usage.get().as_bytes(), JSON_VALUES_MAX));
        let usage = usage.transpose().map_err(|error| failed(&error))?;
        self.embeddings = body;
        Ok(json!({ "usage": usage }))
    }

    async fn read_line(&mut self) -> Result<String, ApiError> {
        let engine = &self.request.engine;
        let silence_end = self.last_part_at.unwrap_or_else(Instant::now) + SILENCE_MAX;
        let line = tokio::select! {
            line = self.lines.next() => line,
            () = engine.abandoned.notified() => return Err(engine.stall_error()),
            () = tokio::time::sleep_until(silence_end), if self.last_part_at.is_some() => {
                return Err(engine.failed(format_args!("sent no part of its answer for {} s", SILENCE_MAX.as_secs())));
            }
        };
        match line {
            Some(Ok(line)) => Ok(line),
            Some(Err(error)) => {
                let is_disconnected = matches!(error, LinesCodecError::Io(_));
                let kind =
                    if is_disconnected { ErrorKind::EngineDisconnected } else { ErrorKind::EngineFailed };
                Err(ApiError { kind, ..engine.failed(format_args!("failed within an answer: {error}")) })
            }
            None => Err(engine.failed(format_args!("ended the connection within an answer"))),
        }
    }
}

fn chunk_has_output(chunk: &Value) -> bool {
    chunk["choices"].as_array().is_some_and(|choices| choices.iter().any(has_output))
}

/// Whether the choice of a chunk adds something to the answer.
fn has_output(choice: &Value) -> bool {
    let (delta, call) = (&choice["delta"], &choice["delta"]["tool_calls"][0]["function"]);
    let texts = [
        &choice["text"],
        &delta["content"],
        &delta["reasoning"],
        &delta["reasoning_content"],
        &call["arguments"],
    ];
    let has_tokens = choice["logprobs"].is_object() || choice["token_ids"].is_array();
    has_tokens || texts.into_iter().any(|text| text.as_str().is_some_and(|text| !text.is_empty()))
}
