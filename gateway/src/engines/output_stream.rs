//! An engine's response, which arrives as an event stream or as one body.

use std::collections::VecDeque;
use std::fmt::Display;
use std::pin::Pin;
use std::time::Duration;

use axum::http::Response;
use futures::TryStreamExt;
use hearth_proto::json::count_values;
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
use crate::memory::{MemoryReservation, VALUE_BYTES};
use crate::protocols::{ApiError, ErrorKind, JSON_VALUES_MAX, Protocol, has_more_values, parse_bounded};

/// Largest size of one server-sent event from an engine.
const EVENT_BYTES_MAX: usize = 4 << 20;
/// Maximum size of a non-streaming response.
const BODY_BYTES_MAX: usize = 64 << 20;
/// Maximum JSON values in a non-streaming response. It allows 20,000 tokens with 20 alternatives each in `logprobs`.
const BODY_VALUES_MAX: usize = 4 * JSON_VALUES_MAX;
/// Maximum size for embeddings, which the gateway does not parse: 2,048 vectors of 4,096 numbers have 180 MB.
const EMBEDDINGS_BYTES_MAX: usize = 256 << 20;
/// A non-streaming response up to this size needs no memory reservation, so that a full gateway drops no ordinary response.
const UNRESERVED_BYTES: usize = 1 << 20;
/// Least free space in the buffer for each read of a body.
const READ_BYTES: usize = 16 << 10;
/// Maximum consecutive lines that add nothing to a response, such as comments, empty events and unknown events.
const EMPTY_LINES_MAX: u32 = 65_536;
/// Time between two response chunks after which an engine counts as failed. It does not apply before the first chunk, because
/// the request may still wait in the engine's queue. It is long, because a parser may withhold reasoning or a tool call until
/// it is complete. An engine that computes nothing is detected much sooner.
const SILENCE_MAX: Duration = Duration::from_secs(3_600);

/// How long the start of a response is held back while it has no output, so that another engine can still take over. An
/// engine that is shutting down sends the response's role, and then immediately aborts the request.
const EMPTY_START_MAX: Duration = Duration::from_millis(100);
/// Maximum chunks without output that are held back at the start of a response. Each choice has one.
const HELD_CHUNKS_MAX: usize = 128;

/// A response's chunks. A non-streaming response has one chunk, which is its body.
///
/// Dropping the stream stops the engine's work on the request.
pub struct OutputStream {
    request: PendingRequest,
    lines: FramedRead<Pin<Box<dyn AsyncRead + Send>>, LinesCodec>,
    protocol: Protocol,
    is_streamed: bool,
    /// Arrival time of the latest chunk; `None` before the first chunk.
    last_part_at: Option<Instant>,
    /// Chunks that were read, and not returned yet.
    held: VecDeque<Value>,
    /// Lines since the last chunk with output.
    empty_line_count: u32,
    /// Whether a choice has had a `finish_reason`, or the response's only chunk was read.
    has_finished: bool,
    /// Grows with a non-streaming response. The short responses to the gateway's own requests need no reservation.
    pub memory: Option<MemoryReservation>,
    /// The body of embeddings. Their chunk has only the usage.
    pub embeddings: Vec<u8>,
}

impl OutputStream {
    /// Wraps the successful `response` to the request with this `body`, without reading from it. The `request` counts as
    /// in flight on its engine until the stream is dropped.
    pub(super) fn new(request: PendingRequest, response: Response<Incoming>, body: &EngineBody<'_>) -> Self {
        let data = response.into_data_stream().map_err(std::io::Error::other);
        let reader: Pin<Box<dyn AsyncRead + Send>> = Box::pin(StreamReader::new(data));
        let lines = FramedRead::new(reader, LinesCodec::new_with_max_length(EVENT_BYTES_MAX));
        Self {
            request,
            lines,
            protocol: body.protocol,
            is_streamed: body.fields.get("stream") == Some(&Value::Bool(true)),
            last_part_at: None,
            held: VecDeque::new(),
            empty_line_count: 0,
            has_finished: false,
            memory: None,
            embeddings: Vec::new(),
        }
    }

    /// Returns the first chunk; `None` if the response is empty.
    ///
    /// If the first chunk has no output, such as text, the call reads ahead briefly until a chunk has output, and buffers the
    /// other chunks for [`next`](Self::next). An engine that aborts right after the start thus fails this call, before the
    /// client has received any part of the response.
    ///
    /// # Errors
    /// As [`next`](Self::next). Another engine can still serve the request.
    pub async fn first(&mut self) -> Result<Option<Value>, ApiError> {
        let Some(first) = self.read_chunk().await? else { return Ok(None) };
        let deadline = Instant::now() + EMPTY_START_MAX;
        let mut has_begun = chunk_has_output(&first);
        while !has_begun && !self.has_finished && self.held.len() < HELD_CHUNKS_MAX {
            // The timeout loses no data, because a line that has partly arrived stays in the buffer.
            let Ok(read) = tokio::time::timeout_at(deadline, self.read_chunk()).await else { break };
            let chunk = read?.expect("an answer ends only after it has finished");
            has_begun = chunk_has_output(&chunk);
            self.held.push_back(chunk);
        }
        Ok(Some(first))
    }

    /// Returns the next chunk's JSON; `None` when the response is complete.
    ///
    /// # Errors
    /// As [`Engine::generate`](super::Engine::generate). vLLM validates some fields only after it has sent status 200.
    pub async fn next(&mut self) -> Result<Option<Value>, ApiError> {
        match self.held.pop_front() {
            Some(chunk) => Ok(Some(chunk)),
            None => self.read_chunk().await,
        }
    }

    /// Reads the next chunk from the engine; `None` when the response is complete. Each chunk is recorded as engine progress,
    /// so that the engine does not count as stalled.
    async fn read_chunk(&mut self) -> Result<Option<Value>, ApiError> {
        let chunk = if self.is_streamed {
            self.read_streamed_chunk().await?
        } else {
            self.read_unstreamed_chunk().await?
        };
        let Some(chunk) = chunk else { return Ok(None) };

        if chunk_has_output(&chunk) {
            self.empty_line_count = 0;
        }
        self.last_part_at = Some(Instant::now());
        self.request.engine.record_progress();
        Ok(Some(chunk))
    }

    /// Returns the next server-sent event that is a response chunk, and skips other events; `None` when the response is
    /// complete. Fails if an event reports an error.
    async fn read_streamed_chunk(&mut self) -> Result<Option<Value>, ApiError> {
        while let Some(event) = self.read_event().await? {
            self.check_outcome(&event)?;
            let has_choice = choices_of(&event).first().is_some_and(Value::is_object);
            // The usage chunk has an empty choice list, but no response starts with it.
            let continues_answer = self.last_part_at.is_some() && event["choices"].is_array();
            if has_choice || continues_answer {
                return Ok(Some(event));
            }
        }
        Ok(None)
    }

    /// Returns a non-streaming response's whole body as its only chunk; `None` if the body was already read. Fails if the
    /// body reports an error, or if a generated response is missing its output or its `finish_reason`.
    async fn read_unstreamed_chunk(&mut self) -> Result<Option<Value>, ApiError> {
        if self.has_finished {
            return Ok(None);
        }
        let body = self.read_body().await?;
        self.check_outcome(&body)?;

        if self.protocol != Protocol::Embeddings {
            let output_field = if self.protocol == Protocol::Completions { "text" } else { "message" };
            let has_output_field = !body["choices"][0][output_field].is_null();
            if !has_output_field || !self.has_finished {
                let problem = format!("sent a response without a `{output_field}` and a `finish_reason`");
                return Err(self.request.engine.failed(problem));
            }
        }
        self.has_finished = true;
        Ok(Some(body))
    }

    /// Returns the error that a chunk reports, if any, and records whether one of its choices has finished.
    fn check_outcome(&mut self, chunk: &Value) -> Result<(), ApiError> {
        let engine = &self.request.engine;
        if !chunk["error"].is_null() {
            let status = chunk["error"]["code"].as_u64().unwrap_or(500);
            return Err(engine.refused(status, &chunk.to_string()));
        }
        for choice in choices_of(chunk) {
            match choice["finish_reason"].as_str() {
                // An engine aborts all requests when it pauses or shuts down, so the request is not the cause.
                Some("abort") => {
                    return Err(
                        engine.error(ErrorKind::EngineDisconnected, "stopped during a response (abort)")
                    );
                }
                Some("error") => return Err(engine.failed("stopped during a response (error)")),
                Some(_) => self.has_finished = true,
                None => {}
            }
        }
        Ok(())
    }

    /// Returns the JSON in the next `data:` line of the stream, and skips other lines; `None` at the final `[DONE]`.
    /// Fails if the engine sends `[DONE]` before a `finish_reason`, or too many lines without output.
    async fn read_event(&mut self) -> Result<Option<Value>, ApiError> {
        loop {
            let line = self.read_line().await?;
            let engine = &self.request.engine;
            // Every line counts as empty until `read_chunk` has found output in it.
            self.empty_line_count += 1;
            if self.empty_line_count > EMPTY_LINES_MAX {
                return Err(
                    engine.failed(format_args!("sent more than {EMPTY_LINES_MAX} lines without any text"))
                );
            }

            let Some(data) = line.strip_prefix("data:") else { continue };
            return match data.trim() {
                "[DONE]" if self.has_finished => Ok(None),
                "[DONE]" => Err(engine.failed("ended a response without a `finish_reason`")),
                json if has_more_values(json.as_bytes(), JSON_VALUES_MAX) => {
                    Err(ApiError::answer_too_large(format_args!("{JSON_VALUES_MAX} values in one event")))
                }
                json => match serde_json::from_str(json) {
                    Ok(event) => Ok(Some(event)),
                    Err(error) => Err(engine.failed(format_args!("sent an invalid event: {error}"))),
                },
            };
        }
    }

    /// Reads and parses a non-streaming response. For embeddings, it returns only the usage, and stores the body in
    /// [`embeddings`](Self::embeddings).
    async fn read_body(&mut self) -> Result<Value, ApiError> {
        #[derive(Deserialize)]
        struct Embeddings {
            #[serde(rename = "data")]
            _data: IgnoredAny,
            usage: Option<Box<serde_json::value::RawValue>>,
        }
        if self.protocol != Protocol::Embeddings {
            let body = self.read_to_end(BODY_BYTES_MAX).await?;
            let value_count = count_values(&body, None);
            if value_count > BODY_VALUES_MAX {
                return Err(ApiError::answer_too_large(format_args!("{BODY_VALUES_MAX} values")));
            }
            // The text exists as the body, as values, and as the body for the client.
            reserve(self.memory.as_mut(), 3 * body.len() + value_count * VALUE_BYTES)?;
            return serde_json::from_slice(&body).map_err(|error| self.invalid_answer(error));
        }

        let body = self.read_to_end(EMBEDDINGS_BYTES_MAX).await?;
        let parsed: Embeddings = serde_json::from_slice(&body).map_err(|error| self.invalid_answer(error))?;
        let mut usage = Value::Null;
        if let Some(json) = parsed.usage {
            usage = parse_bounded(json.get().as_bytes(), JSON_VALUES_MAX)
                .map_err(|error| self.invalid_answer(error))?;
        }
        self.embeddings = body;
        Ok(json!({ "usage": usage }))
    }

    /// Reads the whole body, which must be shorter than `bytes_max`.
    async fn read_to_end(&mut self, bytes_max: usize) -> Result<Vec<u8>, ApiError> {
        let engine = &self.request.engine;
        let mut body = Vec::new();
        let mut reader = self.lines.get_mut().take(bytes_max as u64);
        let memory = &mut self.memory;
        let reading = async {
            loop {
                body.reserve(READ_BYTES);
                match reader.read_buf(&mut body).await {
                    Ok(0) => return Ok(()),
                    Ok(_) => reserve(memory.as_mut(), body.len())?,
                    Err(error) => {
                        let problem = format!("sent an invalid response: {error}");
                        return Err(engine.error(ErrorKind::EngineDisconnected, problem));
                    }
                }
            }
        };
        let read: Result<(), ApiError> = tokio::select! {
            read = reading => read,
            () = engine.abandoned.notified() => Err(engine.stall_error()),
        };
        read?;
        if body.len() == bytes_max {
            return Err(ApiError::answer_too_large(format_args!("{bytes_max} bytes")));
        }
        Ok(body)
    }

    fn invalid_answer(&self, problem: impl Display) -> ApiError {
        self.request.engine.failed(format_args!("sent an invalid response: {problem}"))
    }

    /// Reads the next line of a streaming response. Fails if the engine has been stalled for too long, or has sent no chunk
    /// for [`SILENCE_MAX`]. A closed connection is an error too, because a complete stream ends with `[DONE]`.
    async fn read_line(&mut self) -> Result<String, ApiError> {
        let engine = &self.request.engine;
        let silence_end = self.last_part_at.unwrap_or_else(Instant::now) + SILENCE_MAX;
        let line = tokio::select! {
            line = self.lines.next() => line,
            () = engine.abandoned.notified() => return Err(engine.stall_error()),
            () = tokio::time::sleep_until(silence_end), if self.last_part_at.is_some() => {
                return Err(engine.failed(format_args!("sent no response data for {} s", SILENCE_MAX.as_secs())));
            }
        };
        match line {
            Some(Ok(line)) => Ok(line),
            Some(Err(LinesCodecError::Io(error))) => Err(engine
                .error(ErrorKind::EngineDisconnected, format_args!("failed during a response: {error}"))),
            Some(Err(LinesCodecError::MaxLineLengthExceeded)) => {
                Err(ApiError::answer_too_large(format_args!("{EVENT_BYTES_MAX} bytes in one event")))
            }
            None => Err(engine.failed("closed the connection during a response")),
        }
    }
}

/// Resizes the reservation for a response that needs `size_bytes`.
fn reserve(memory: Option<&mut MemoryReservation>, size_bytes: usize) -> Result<(), ApiError> {
    let Some(memory) = memory else { return Ok(()) };
    match memory.resize(size_bytes.saturating_sub(UNRESERVED_BYTES)) {
        Err(error) if error.kind == ErrorKind::TooLarge => {
            Err(ApiError::answer_too_large("the memory that the gateway allows"))
        }
        result => result,
    }
}

fn choices_of(chunk: &Value) -> &[Value] {
    chunk["choices"].as_array().map(Vec::as_slice).unwrap_or_default()
}

fn chunk_has_output(chunk: &Value) -> bool {
    choices_of(chunk).iter().any(has_output)
}

/// Whether a chunk's choice contains generated output: text, reasoning, tool call arguments, or tokens. A chunk that only
/// announces the role has none.
fn has_output(choice: &Value) -> bool {
    let delta = &choice["delta"];
    let call = &delta["tool_calls"][0]["function"];
    let texts = [
        &choice["text"],
        &delta["content"],
        &delta["reasoning"],
        &delta["reasoning_content"],
        &call["arguments"],
    ];
    let has_tokens = choice["logprobs"].is_object() || choice["token_ids"].is_array();
    let has_text = texts.into_iter().filter_map(Value::as_str).any(|text| !text.is_empty());
    has_tokens || has_text
}
