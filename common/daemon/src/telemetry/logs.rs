//! Logging: format, level, and sanitizing text that callers send.

use std::fmt;
use std::io::{self, IsTerminal, Write};
use std::str::FromStr;

use hearth_text::{list, name};
use parking_lot::Mutex;
use serde::Deserialize;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::{Layer, Registry, reload};

use super::log_limit::{self, COMMAND_TARGET};

/// Longest event in the log. It may contain text of a caller.
const EVENT_BYTES_MAX: usize = 16 << 10;
/// Characters kept per field when a JSON event is too long.
const TRUNCATED_FIELD_CHARS: usize = 512;

/// The filter of this process, once the log has started.
static FILTER: Mutex<Option<LogFilter>> = Mutex::new(None);

/// The level in use, and the handle to change it.
struct LogFilter {
    level: LogLevel,
    handle: reload::Handle<Targets, Registry>,
}

/// The log format.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum LogFormat {
    /// One line of text per event.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

/// The log filter: a default level with optional per-module levels, as in `info,hearth_store=debug`.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(try_from = "String")]
pub struct LogLevel {
    text: String,
    targets: Targets,
}

/// An invalid [`LogLevel`].
#[derive(Debug, thiserror::Error)]
#[error(
    "{0:?} is not a log level; use off, error, warn, info, debug or trace, or MODULE=LEVEL, as in info,hearth_store=debug"
)]
pub struct LogLevelError(String);

impl LogLevel {
    /// Returns the process's log level, if logging is enabled.
    pub fn current() -> Option<Self> {
        FILTER.lock().as_ref().map(|filter| filter.level.clone())
    }

    /// Makes this the process's log level, if logging is enabled.
    pub fn apply(&self) {
        let mut filter = FILTER.lock();
        let Some(filter) = filter.as_mut() else { return };
        // Logged before the change, because the new level may hide this message.
        tracing::info!(from = %filter.level, to = %self, "changing the log level");
        let reloaded = filter.handle.reload(self.targets.clone());
        if reloaded.is_ok() {
            filter.level = self.clone();
        }
    }
}

impl Default for LogLevel {
    fn default() -> Self {
        "info".parse().expect("it is a level")
    }
}

impl fmt::Display for LogLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl FromStr for LogLevel {
    type Err = LogLevelError;

    /// Parses a list such as `info,hearth_store=debug`. The `tracing_subscriber` parsers are not used, because they treat a
    /// misspelled level as a module name, and then log nothing.
    fn from_str(text: &str) -> Result<Self, LogLevelError> {
        let mut default_level = LevelFilter::INFO;
        let mut module_levels = Vec::new();
        for part in list::split(text) {
            match part.split_once('=') {
                None => default_level = parse_level(part, part)?,
                Some(("", _)) => return Err(LogLevelError(part.to_owned())),
                Some((module, name)) => module_levels.push((module, parse_level(name, part)?)),
            }
        }

        // openraft warns about each message to a node that is down, which the node reports once.
        let openraft_level = default_level.min(LevelFilter::ERROR);
        let targets = Targets::new()
            .with_default(default_level)
            .with_target("openraft", openraft_level)
            .with_targets(module_levels)
            .with_target(COMMAND_TARGET, LevelFilter::INFO);
        Ok(Self { text: text.to_owned(), targets })
    }
}

/// Parses one level name. The error quotes `part`, the list element that contains the name.
fn parse_level(name: &str, part: &str) -> Result<LevelFilter, LogLevelError> {
    match name.parse() {
        // The library accepts an empty name.
        Ok(level) if !name.is_empty() => Ok(level),
        _ => Err(LogLevelError(part.to_owned())),
    }
}

impl TryFrom<String> for LogLevel {
    type Error = LogLevelError;

    fn try_from(text: String) -> Result<Self, LogLevelError> {
        text.parse()
    }
}

/// Returns the layer that writes events to stderr, and keeps the handle with which [`LogLevel::apply`] changes its level.
pub(super) fn layer(format: LogFormat, level: &LogLevel) -> impl Layer<Registry> + use<> {
    let (filter, handle) = reload::Layer::new(level.targets.clone());
    *FILTER.lock() = Some(LogFilter { level: level.clone(), handle });
    let log = tracing_subscriber::fmt::layer()
        .with_writer(LogWriter { format, is_admitted: true, suppressed_events: 0 })
        // Otherwise the layer would report a failed write by writing to stderr, and panic if that write fails too, as
        // on a full disk.
        .log_internal_errors(false);
    let log = match format {
        LogFormat::Text => log.with_ansi(io::stderr().is_terminal()).boxed(),
        LogFormat::Json => log.json().flatten_event(true).with_span_list(false).boxed(),
    };
    log.with_filter(filter)
}

/// Writes events to stderr. Control characters are escaped, so that no text of a caller can look like another event, or
/// control a terminal.
#[derive(Clone, Copy)]
struct LogWriter {
    format: LogFormat,
    /// Whether the limit for repeated events allows this event.
    is_admitted: bool,
    /// Events of the same statement that were suppressed before this one.
    suppressed_events: u64,
}

impl MakeWriter<'_> for LogWriter {
    type Writer = Self;

    fn make_writer(&self) -> Self {
        *self
    }

    /// Returns the writer for one event. The limit for repeated events is applied here, because only this method sees
    /// which statement has logged the event.
    fn make_writer_for(&self, event: &tracing::Metadata<'_>) -> Self {
        match log_limit::admit(event) {
            Some(suppressed_events) => Self { is_admitted: true, suppressed_events, ..*self },
            None => Self { is_admitted: false, ..*self },
        }
    }
}

impl Write for LogWriter {
    /// Writes one complete event to stderr, escaped and truncated. A suppressed event is discarded, but counts as
    /// written.
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        if !self.is_admitted {
            return Ok(event.len());
        }
        let mut line = match self.format {
            LogFormat::Text => escape_event(event, io::stderr().is_terminal()),
            LogFormat::Json => escape_json_event(event),
        };
        if self.suppressed_events > 0 {
            add_suppressed_field(&mut line, self.format, self.suppressed_events);
        }
        io::stderr().write_all(line.as_bytes())?;
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stderr().flush()
    }
}

/// Adds the field `suppressed` to an escaped line: before the line break in text format, or as the first field in JSON.
fn add_suppressed_field(line: &mut String, format: LogFormat, events: u64) {
    match format {
        LogFormat::Text => line.insert_str(line.len() - 1, &format!(" suppressed={events}")),
        LogFormat::Json => *line = line.replacen('{', &format!("{{\"suppressed\":{events},"), 1),
    }
}

/// Truncates an event and escapes all control characters, except the last line break and, with `has_colors`, the sequences
/// that set colors.
fn escape_event(event: &[u8], has_colors: bool) -> String {
    let line = event.strip_suffix(b"\n").unwrap_or(event);
    let kept_bytes = line.len().min(EVENT_BYTES_MAX);
    let text = String::from_utf8_lossy(&line[..kept_bytes]);

    let mut escaped = String::with_capacity(text.len() + 1);
    for (offset, character) in text.char_indices() {
        let is_harmless = !name::is_unprintable(character) || character == '\t';
        if is_harmless || (has_colors && starts_with_color(&text[offset..])) {
            escaped.push(character);
        } else {
            escaped.extend(character.escape_default());
        }
    }

    if kept_bytes < line.len() {
        escaped.push_str(" [truncated]");
    }
    escaped + "\n"
}

/// Whether `text` starts with a terminal color sequence: `ESC [`, numbers and semicolons, then `m`.
fn starts_with_color(text: &str) -> bool {
    let Some(parameters) = text.strip_prefix("\x1b[") else { return false };
    let command = parameters.trim_start_matches(|c: char| c.is_ascii_digit() || c == ';');
    command.starts_with('m')
}

/// Shortens a JSON event by dropping its span and cutting each of its texts, and marks it as truncated. Cutting the event
/// as a whole would make it invalid JSON.
fn truncate_json_event(event: &str) -> String {
    let mut fields: serde_json::Map<_, _> = serde_json::from_str(event).unwrap_or_default();
    fields.remove("span");
    for value in fields.values_mut() {
        if let serde_json::Value::String(value) = value {
            *value = value.chars().take(TRUNCATED_FIELD_CHARS).collect();
        }
    }
    fields.insert("truncated".into(), true.into());
    serde_json::Value::from(fields).to_string()
}

/// Truncates a JSON event and escapes all control characters, except the last line break. The result is valid JSON.
fn escape_json_event(event: &[u8]) -> String {
    let mut text = String::from_utf8_lossy(event.trim_ascii_end());
    if text.len() > EVENT_BYTES_MAX {
        text = truncate_json_event(&text).into();
    }
    name::escape_json(&text) + "\n"
}

#[cfg(test)]
mod tests {
    use tracing::Level;

    use super::*;

    #[test]
    fn text_of_callers_cannot_forge_events() {
        let forged = "INFO refused: a\n2026-01-01 INFO stopped\r\x08\u{9b} ä\n";
        let expected = "INFO refused: a\\n2026-01-01 INFO stopped\\r\\u{8}\\u{9b} ä\n";
        assert_eq!(escape_event(forged.as_bytes(), true), expected);
    }

    #[test]
    fn only_colors_reach_a_terminal_and_nothing_reaches_a_file() {
        let event = b"\x1b[1;2mINFO\x1b[2K\x1b]0;m\n";
        assert_eq!(escape_event(event, true), "\x1b[1;2mINFO\\u{1b}[2K\\u{1b}]0;m\n");
        assert!(!escape_event(event, false).contains('\x1b'));
    }

    #[test]
    fn long_events_are_truncated() {
        let kept = "x".repeat(EVENT_BYTES_MAX);
        assert_eq!(escape_event(kept.repeat(2).as_bytes(), false), kept + " [truncated]\n");
    }

    #[test]
    fn json_events_stay_valid() {
        let read = |message: &str| {
            let event = format!("{}\n", serde_json::json!({ "level": "WARN", "message": message }));
            let line = escape_json_event(event.as_bytes());
            assert!(line.len() < 2 * EVENT_BYTES_MAX && !line.trim_end().contains(char::is_control));
            serde_json::from_str::<serde_json::Value>(&line).expect("valid JSON")
        };
        assert_eq!(read("a\n\u{9b}\u{7f}ä")["message"], "a\n\u{9b}\u{7f}ä");
        let long = read(&"\"ä".repeat(EVENT_BYTES_MAX));
        assert_eq!((&long["level"], &long["truncated"]), (&"WARN".into(), &true.into()));
    }

    #[test]
    fn a_misspelled_level_is_refused_instead_of_silencing_the_log() {
        for bad in ["verbose", "info,hearth_store", "hearth_store=loud", "=info"] {
            assert!(bad.parse::<LogLevel>().is_err(), "{bad}");
        }
        assert!("info, ,".parse::<LogLevel>().is_ok(), "empty items are ignored, as in every list");
        let enables = |text: &str, target, level| {
            text.parse::<LogLevel>().expect("valid").targets.would_enable(target, &level)
        };
        assert!(enables("warn, hearth_store=debug", "hearth_store::nvme", Level::DEBUG));
        assert!(!enables("warn, hearth_store=debug", "hearth_server", Level::INFO));
        assert!(enables("hearth_store=debug", "hearth_server", Level::INFO));
        assert!(
            !enables("debug", "openraft::core", Level::WARN) && !enables("off", "openraft", Level::ERROR)
        );
        assert!(enables("openraft=info", "openraft::core", Level::INFO));
    }
}
