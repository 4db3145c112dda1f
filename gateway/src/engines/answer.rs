//! The answer of an engine, which arrives as a stream of events.

use std::pin::Pin;
use std::time::Duration;

use futures::TryStreamExt;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::io::AsyncRead;
use tokio::time::Instant;
use tokio_stream::StreamExt;
use tokio_util::codec::{FramedRead, LinesCodec};
use tokio_util::io::StreamReader;

use super::PendingRequest;
use crate::protocols::conversation::ToolCall;
use crate::protocols::{ApiError, OutputEvent};

/// Largest size of one server-sent event from an engine.
const EVENT_BYTES_MAX: usize = 4 << 20;
/// Limit of the text of an answer, which the gateway keeps until its end. A million tokens have about 5 MB.
const ANSWER_BYTES_MAX: usize = 64 << 20;
/// Limit of consecutive lines that add nothing to an answer, such as comments, empty events and unknown ones.
const EMPTY_LINES_MAX: u32 = 65_536;
/// Time between two chunks of an answer after which an engine counts as failed. It does not apply before the first
/// chunk, because the request may still wait in the engine's queue.
const SILENCE_MAX: Duration = Duration::from_secs(120);
/// Replaces [`SILENCE_MAX`] while the engine also fails its health checks.
const DOWN_SILENCE: Duration = Duration::from_secs(10);

/// One chunk of an engine's streamed answer.
#[derive(Debug, Default)]
pub struct Chunk {
    /// Text that a parser splits into reasoning, text and tool calls.
    pub text: String,
    /// Events that the engine has already parsed from the model's output.
    pub events: Vec<OutputEvent>,
    /// `stop` or `length` in the last chunk; `None` in all others.
    pub finish_reason: Option<String>,
    /// The stop sequence that ended the answer.
    pub stop_sequence: Option<String>,
    /// Token counts of the whole request. Only the last chunk has them.
    pub usage: Option<EngineUsage>,
}

impl Chunk {
    /// Returns the memory that this chunk adds to the answer.
    fn size_bytes(&self) -> usize {
        let sizes = self.events.iter().map(|event| match event {
            OutputEvent::Reasoning(text) | OutputEvent::Text(text) | OutputEvent::Arguments(text) => {
                text.len()
            }
            OutputEvent::ToolCall(call) => size_of_val(call) + call.id.len() + call.name.len(),
            OutputEvent::CallDone => 0,
        });
        self.text.len() + sizes.sum::<usize>()
    }
}

/// Tokens of a request, as the engine counts them.
#[derive(Debug, Clone, Copy, Deserialize)]
pub struct EngineUsage {
    /// Length of the whole prompt in tokens, including cached tokens.
    pub prompt_tokens: usize,
    /// Generated tokens.
    #[serde(default)]
    pub completion_tokens: usize,
    #[serde(default)]
    prompt_tokens_details: Option<PromptTokensDetails>,
}

#[derive(Debug, Clone, Copy, Deserialize)]
struct PromptTokensDetails {
    #[serde(default)]
    cached_tokens: Option<usize>,
}

impl EngineUsage {
    /// Tokens of the prompt that were not computed. Engines report them only with `--enable-prompt-tokens-details`
    /// (vLLM) or `--enable-cache-report` (SGLang).
    pub fn cached_tokens(&self) -> usize {
        self.prompt_tokens_details.and_then(|details| details.cached_tokens).unwrap_or_default()
    }
}

/// The events of an answer.
///
/// Dropping the stream stops the engine's work on the request.
pub struct AnswerStream {
    request: PendingRequest,
    lines: FramedRead<Pin<Box<dyn AsyncRead + Send>>, LinesCodec>,
    /// Arrival time of the latest chunk, up to the chunk with the `finish_reason`; `None` before the first chunk.
    last_part_at: Option<Instant>,
    empty_line_count: u32,
    has_finished: bool,
    answer_bytes: usize,
}

impl AnswerStream {
    pub(super) fn new(request: PendingRequest, response: reqwest::Response) -> Self {
        let reader = StreamReader::new(response.bytes_stream().map_err(std::io::Error::other));
        let lines = FramedRead::new(
            Box::pin(reader) as Pin<Box<dyn AsyncRead + Send>>,
            LinesCodec::new_with_max_length(EVENT_BYTES_MAX),
        );
        Self { request, lines, last_part_at: None, empty_line_count: 0, has_finished: false, answer_bytes: 0 }
    }

    /// Returns the next chunk; `None` at the end of the answer.
    ///
    /// # Errors
    /// As [`Engine::generate`](super::Engine::generate). vLLM validates some fields only after it has sent the status 200.
    pub async fn next(&mut self) -> Result<Option<Chunk>, ApiError> {
        loop {
            let line = self.read_line().await?;
            let engine = &self.request.0;
            let failed = |problem: &str| engine.failed(format_args!("{problem}"));
            self.empty_line_count += 1;
            if self.empty_line_count > EMPTY_LINES_MAX {
                return Err(failed(&format!("sent more than {EMPTY_LINES_MAX} lines without any text")));
            }
            let Some(data) = line.strip_prefix("data:").map(str::trim) else { continue };
            if data == "[DONE]" {
                if !self.has_finished {
                    return Err(failed("ended an answer without a `finish_reason`"));
                }
                engine.breaker.record_success();
                return Ok(None);
            }
            let event: Value = serde_json::from_str(data)
                .map_err(|error| failed(&format!("sent an invalid event: {error}")))?;
            if !event["error"].is_null() {
                return Err(engine.refused(event["error"]["code"].as_u64().unwrap_or(500), data));
            }
            let chunk = read_chunk(&event);
            if self.has_finished {
                return Ok(Some(Chunk { usage: chunk.usage, ..Chunk::default() }));
            }
            if !event["choices"][0].is_object() && (self.last_part_at.is_none() || chunk.usage.is_none()) {
                continue;
            }
            if let Some(reason @ ("abort" | "error")) = chunk.finish_reason.as_deref() {
                return Err(failed(&format!("stopped within an answer ({reason})")));
            }
            if let size_bytes @ 1.. = chunk.size_bytes() {
                self.answer_bytes += size_bytes;
                self.empty_line_count = 0;
            }
            if self.answer_bytes > ANSWER_BYTES_MAX {
                return Err(failed(&format!("sent an answer of more than {ANSWER_BYTES_MAX} bytes")));
            }
            (self.last_part_at, self.has_finished) = (Some(Instant::now()), chunk.finish_reason.is_some());
            return Ok(Some(chunk));
        }
    }

    async fn read_line(&mut self) -> Result<String, ApiError> {
        let (engine, has_begun) = (&self.request.0, self.last_part_at.is_some());
        let silence_end = self.last_part_at.unwrap_or_else(Instant::now) + SILENCE_MAX;
        // An engine that has crashed may leave the connection open, so its health checks end the wait too.
        let is_down = async {
            engine.wait_until_down().await;
            if has_begun {
                // The engine may only be too busy to answer health checks, so it gets more time for the next chunk.
                tokio::time::sleep(DOWN_SILENCE).await;
            }
        };
        let problem = tokio::select! {
            line = self.lines.next() => match line {
                Some(Ok(line)) => return Ok(line),
                Some(Err(error)) => format!("failed within an answer: {error}"),
                None => "ended the connection within an answer".into(),
            },
            () = is_down => "does not respond any more".into(),
            () = tokio::time::sleep_until(silence_end), if has_begun => {
                format!("sent no part of its answer for {} s", SILENCE_MAX.as_secs())
            }
        };
        Err(engine.failed(format_args!("{problem}")))
    }
}

fn read_chunk(event: &Value) -> Chunk {
    let choice = &event["choices"][0];
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    Chunk {
        text: text(&choice["text"]),
        events: read_chat_delta(&choice["delta"]),
        finish_reason: choice["finish_reason"].as_str().map(str::to_owned),
        // vLLM calls this field `stop_reason`, and SGLang `matched_stop`.
        stop_sequence: choice["stop_reason"].as_str().or(choice["matched_stop"].as_str()).map(str::to_owned),
        // Token counts beyond this limit are ignored, because they would overflow the sums of the gateway.
        usage: EngineUsage::deserialize(&event["usage"])
            .ok()
            .filter(|usage| u32::try_from(usage.prompt_tokens.max(usage.completion_tokens)).is_ok()),
    }
}

/// Returns the events in a part of a chat completion.
fn read_chat_delta(delta: &Value) -> Vec<OutputEvent> {
    let mut events = Vec::new();
    let text = |value: &Value| value.as_str().filter(|text| !text.is_empty()).map(str::to_owned);
    let reasoning = text(&delta["reasoning_content"]).or_else(|| text(&delta["reasoning"]));
    events.extend(reasoning.map(OutputEvent::Reasoning));
    events.extend(text(&delta["content"]).map(OutputEvent::Text));
    for call in delta["tool_calls"].as_array().into_iter().flatten() {
        let function = &call["function"];
        if let Some(name) = text(&function["name"]) {
            let id = text(&call["id"]).unwrap_or_default();
            events.push(OutputEvent::ToolCall(ToolCall { id, name, arguments: String::new() }));
        }
        events.extend(text(&function["arguments"]).map(OutputEvent::Arguments));
    }
    events
}

/// The options with which engines report the tokens of a request at its end.
pub fn stream_options() -> Value {
    json!({ "include_usage": true })
}
