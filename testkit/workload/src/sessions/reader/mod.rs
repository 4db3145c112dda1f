//! Trace reader. Detects compression and format from the content, and parses line by line.
//!
//! Memory contains one line and the tree of the blocks that were read, never the whole file.

mod claude_code;
mod mooncake;

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::{Path, PathBuf};
use std::time::Duration;

use hearth_proto::{Classified, ErrorKind};
use liblzma::bufread::XzDecoder;
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::{TreeFull, Workload, WorkloadSlice};

/// Longest line of a trace.
const TRACE_LINE_BYTES_MAX: usize = 64 << 20;
/// Size of the buffers for the file and for its decompressed text.
const READ_BUFFER_BYTES: usize = 256 << 10;
/// The first bytes of every xz file.
const XZ_MAGIC: [u8; 6] = [0xfd, b'7', b'z', b'X', b'Z', 0];

/// Trace formats. All have one JSON object per line, uncompressed or as xz.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TraceFormat {
    /// One session per line, with its requests and their block ids.
    ///
    /// *Source*: github callanjfox/kv-cache-tester.
    ClaudeCode,
    /// One request per line, with global ids for 512-token blocks.
    ///
    /// *Source*: github kvcache-ai/Mooncake, FAST25-release.
    Mooncake,
}

/// A trace could not be read.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the message of each variant explains its fields")]
pub enum ReadTraceError {
    /// The file could not be opened or read. The caller must choose another file or change its permissions.
    #[error("cannot read {}", file.display())]
    File {
        /// The trace.
        file: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
    /// The first line has an unknown format. The caller must convert the trace.
    #[error(
        "{}: the first line has an unknown format ({found}); expected one JSON object per line, with `requests` \
         (sessions of kv-cache-tester) or `timestamp` and `hash_ids` (requests of Mooncake), plain or xz",
        file.display()
    )]
    Format {
        /// The trace.
        file: PathBuf,
        /// Why the line does not match a known format.
        found: String,
    },
    /// A line is malformed. The caller must correct or remove it.
    #[error("{}, line {line}: {problem}; {fix}", file.display())]
    Line {
        /// The trace.
        file: PathBuf,
        /// Number of the line, from 1.
        line: u64,
        problem: String,
        /// How to correct it.
        fix: &'static str,
    },
    /// The trace has too many blocks. The caller must replay a part of it.
    #[error(transparent)]
    TreeFull(#[from] TreeFull),
}

impl Classified for ReadTraceError {
    fn kind(&self) -> ErrorKind {
        ErrorKind::FixRequest
    }
}

/// An error in a line. The caller adds the file and the number of the line.
#[derive(Debug)]
enum LineError {
    Invalid { problem: String, fix: &'static str },
    TreeFull(TreeFull),
}

impl From<TreeFull> for LineError {
    fn from(full: TreeFull) -> Self {
        Self::TreeFull(full)
    }
}

impl From<serde_json::Error> for LineError {
    fn from(error: serde_json::Error) -> Self {
        let fix = if error.is_eof() {
            "the line is incomplete: download the file again, or remove the line"
        } else {
            "correct the field, or remove the line"
        };
        Self::Invalid { problem: error.to_string(), fix }
    }
}

/// Maximum number of tokens in a prompt. A higher number is an error in the trace and could overflow sums.
const PROMPT_TOKENS_MAX: u64 = u32::MAX as u64;
/// Maximum duration of a trace, ten years. A longer one is an error in the trace.
const TRACE_SECONDS_MAX: f64 = 10.0 * 366.0 * 86_400.0;

/// Converts a time in a trace from seconds to a duration. Fails if the time is negative or above [`TRACE_SECONDS_MAX`].
fn trace_time(seconds: f64) -> Result<Duration, LineError> {
    if !(0.0..=TRACE_SECONDS_MAX).contains(&seconds) {
        return Err(LineError::Invalid {
            problem: format!("the time is {seconds} s"),
            fix: "use the time since the start of the trace, from 0 to ten years",
        });
    }
    Ok(Duration::from_secs_f64(seconds))
}

/// Checks that a prompt has at most [`PROMPT_TOKENS_MAX`] tokens, and that its `tokens` are enough for its `blocks`, of
/// which the last may be incomplete.
fn check_prompt(blocks: usize, block_tokens: u64, tokens: u64) -> Result<(), LineError> {
    if tokens > PROMPT_TOKENS_MAX || blocks as u64 > tokens.div_ceil(block_tokens) {
        let problem = format!("{blocks} blocks of {block_tokens} tokens for {tokens} tokens");
        return Err(LineError::Invalid { problem, fix: "correct the number of tokens or `hash_ids`" });
    }
    Ok(())
}

/// Parser of one trace format.
trait TraceParser {
    /// Parses one line and adds its requests. `number` counts the lines of the file from 1.
    fn add_line(&mut self, line: &[u8], number: u64) -> Result<(), LineError>;
    /// Returns the number of sessions that later lines cannot change. The reader stops early once it has enough of them.
    fn finished_sessions(&self) -> usize;
    /// Returns the workload.
    fn finish(self: Box<Self>, name: String) -> Workload;
}

/// Reads the part of the trace `file` that `slice` selects. Also returns the format.
///
/// # Errors
/// [`ReadTraceError`], which names the file, the line, the problem and the fix.
pub fn read_trace(file: &Path, slice: WorkloadSlice) -> Result<(TraceFormat, Workload), ReadTraceError> {
    let mut lines = TraceLines::open(file)?;
    if !lines.advance()? {
        return Err(ReadTraceError::Format { file: file.to_owned(), found: "the file is empty".into() });
    }
    let format = detect_format(&lines.line)
        .map_err(|found| ReadTraceError::Format { file: file.to_owned(), found })?;
    let mut parser: Box<dyn TraceParser> = match format {
        TraceFormat::ClaudeCode => Box::new(claude_code::ClaudeCodeParser::new()),
        TraceFormat::Mooncake => Box::new(mooncake::MooncakeParser::new()),
    };

    let sessions_needed = slice.sessions.map(|sessions| sessions.saturating_add(slice.skip));
    loop {
        parser.add_line(&lines.line, lines.number).map_err(|error| lines.error_at_line(error))?;
        let has_enough_sessions = sessions_needed.is_some_and(|needed| parser.finished_sessions() >= needed);
        if has_enough_sessions {
            break;
        }
        if !lines.advance()? {
            break;
        }
    }

    let name = match file.file_name() {
        Some(name) => name.to_string_lossy().into_owned(),
        None => "trace".into(),
    };
    let workload = parser.finish(name).slice(slice);
    Ok((format, workload))
}

/// Detects the format from the fields of the first line. The error is the reason why no format matches.
fn detect_format(first_line: &[u8]) -> Result<TraceFormat, String> {
    #[derive(Deserialize)]
    struct Probe {
        requests: Option<IgnoredAny>,
        timestamp: Option<IgnoredAny>,
        hash_ids: Option<IgnoredAny>,
    }

    let probe: Probe = serde_json::from_slice(first_line).map_err(|error| error.to_string())?;
    match probe {
        Probe { requests: Some(_), .. } => Ok(TraceFormat::ClaudeCode),
        Probe { timestamp: Some(_), hash_ids: Some(_), .. } => Ok(TraceFormat::Mooncake),
        Probe { .. } => Err("the object has the fields of neither format".into()),
    }
}

/// Opens a file for reading, and decompresses it if it has the format xz.
fn open_decompressed(file: &Path) -> io::Result<Box<dyn BufRead>> {
    let mut raw = BufReader::with_capacity(READ_BUFFER_BYTES, File::open(file)?);
    let is_compressed = raw.fill_buf()?.starts_with(&XZ_MAGIC);
    if !is_compressed {
        let start = raw.fill_buf()?;
        let mark_bytes = start.len() - hearth_text::file::without_mark(start).len();
        raw.consume(mark_bytes);
        return Ok(Box::new(raw));
    }
    let decoder = XzDecoder::new_multi_decoder(raw);
    Ok(Box::new(BufReader::with_capacity(READ_BUFFER_BYTES, decoder)))
}

/// Iterates over the lines of an uncompressed or compressed file. The length of a line is limited.
struct TraceLines {
    file: PathBuf,
    input: Box<dyn BufRead>,
    /// The current line.
    line: Vec<u8>,
    /// Number of the current line, from 1.
    number: u64,
}

impl TraceLines {
    fn open(file: &Path) -> Result<Self, ReadTraceError> {
        let input = open_decompressed(file)
            .map_err(|source| ReadTraceError::File { file: file.to_owned(), source })?;
        Ok(Self { file: file.to_owned(), input, line: Vec::new(), number: 0 })
    }

    /// Reads the next line that is not blank into `line`. Returns false at the end of the file, and fails if the line is
    /// longer than [`TRACE_LINE_BYTES_MAX`].
    fn advance(&mut self) -> Result<bool, ReadTraceError> {
        loop {
            self.line.clear();
            self.number += 1;
            // One byte beyond the limit shows that a line is too long.
            let mut bounded_input = (&mut self.input).take(TRACE_LINE_BYTES_MAX as u64 + 1);
            let line_bytes = bounded_input
                .read_until(b'\n', &mut self.line)
                .map_err(|source| ReadTraceError::File { file: self.file.clone(), source })?;

            if line_bytes == 0 {
                return Ok(false);
            }
            if line_bytes > TRACE_LINE_BYTES_MAX {
                let problem = format!("the line is longer than {TRACE_LINE_BYTES_MAX} bytes");
                return Err(self.error_at_line(LineError::Invalid {
                    problem,
                    fix: "split the session, or remove the line",
                }));
            }
            if !self.line.iter().all(u8::is_ascii_whitespace) {
                return Ok(true);
            }
        }
    }

    /// Adds the file and the number of the current line to `error`.
    fn error_at_line(&self, error: LineError) -> ReadTraceError {
        match error {
            LineError::Invalid { problem, fix } => {
                ReadTraceError::Line { file: self.file.clone(), line: self.number, problem, fix }
            }
            LineError::TreeFull(full) => ReadTraceError::TreeFull(full),
        }
    }
}

#[cfg(test)]
mod tests;
