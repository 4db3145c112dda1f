//! Forwarding of this library's `tracing` events to Python's `logging`.
//!
//! An event becomes one datagram on a socket pair, and a thread in `hearth.logs` reads the other end. Sending never blocks
//! and needs no interpreter, so a slow log cannot delay a transfer (INV-HARMLESS). The socket buffer is the queue: when it is
//! full, events are dropped and counted (INV-BOUND).

use std::collections::HashMap;
use std::fmt::{self, Write};
use std::os::fd::IntoRawFd;
use std::os::unix::net::UnixDatagram;
use std::sync::atomic::{AtomicPtr, Ordering};
use std::time::{Instant, UNIX_EPOCH};

use hearth_proto::limits::{LOG_BURST, LOG_INTERVAL};
use parking_lot::Mutex;
use pyo3::prelude::*;
use tracing::callsite::Identifier;
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::{Event, Level, Metadata, Subscriber, span};

/// Longest datagram. It equals `EVENT_BYTES_MAX` of `hearth.logs`.
const EVENT_BYTES_MAX: usize = 8 << 10;

/// The latest [`ProcessLog`], which is never freed. This is no mutex, because a thread could hold that during a fork.
static PROCESS_LOG: AtomicPtr<ProcessLog> = AtomicPtr::new(std::ptr::null_mut());

/// Starts to forward the events of this process, unless that was done before. A forked process needs its own call.
pub(crate) fn forward_logs(py: Python<'_>) {
    if ProcessLog::current().is_some() {
        return;
    }
    // An engine works without the log, so a failure must not fail its call.
    let _started = start(py);
}

/// Creates the socket pair of this process, and starts Python's thread that reads it.
fn start(py: Python<'_>) -> PyResult<()> {
    let (sender, receiver) = UnixDatagram::pair()?;
    sender.set_nonblocking(true)?;
    let log = ProcessLog { process_id: std::process::id(), sender, limits: Mutex::default() };
    // The interpreter's lock is held since the check of the caller, so no other thread has stored a log.
    PROCESS_LOG.store(Box::into_raw(Box::new(log)), Ordering::Release);
    // A forked process inherits the subscriber.
    let _was_set = tracing::subscriber::set_global_default(LogSubscriber);
    py.import("hearth.logs")?.call_method1("start_reader", (receiver.into_raw_fd(),))?;
    Ok(())
}

/// One process's sending end of the log socket.
struct ProcessLog {
    process_id: u32,
    sender: UnixDatagram,
    limits: Mutex<HashMap<Identifier, StatementLimit>>,
}

/// A token bucket for the events of one statement.
struct StatementLimit {
    /// When the bucket is full again.
    full_at: Instant,
    /// Events that were dropped since the last one was sent.
    suppressed: u64,
}

impl ProcessLog {
    /// Returns the log of this process, or `None` before [`forward_logs`] was called in it. A log that was inherited
    /// through a fork does not count.
    #[allow(unsafe_code, reason = "the pointer is replaced after a fork, without a lock")]
    fn current() -> Option<&'static Self> {
        // SAFETY: `as_ref` needs a pointer that is null, or valid for shared access. `start` stores only pointers from
        // `Box::into_raw`, which are never freed or borrowed mutably.
        let log = unsafe { PROCESS_LOG.load(Ordering::Acquire).as_ref() }?;
        if log.process_id != std::process::id() {
            return None;
        }
        Some(log)
    }

    /// Sends an event to Python, or counts it as suppressed if its statement is over its limit or the socket is full.
    fn send(&self, event: &Event<'_>) {
        let now = Instant::now();
        let mut limits = self.limits.lock();
        let limit = limits
            .entry(event.metadata().callsite())
            .or_insert(StatementLimit { full_at: now, suppressed: 0 });

        // Each event takes one token, which returns after `LOG_INTERVAL`. The bucket holds `LOG_BURST` tokens.
        let full_at = limit.full_at.max(now) + LOG_INTERVAL;
        if full_at > now + LOG_INTERVAL * LOG_BURST {
            limit.suppressed += 1;
            return;
        }
        limit.full_at = full_at;

        match self.sender.send(&encode(event, limit.suppressed)) {
            Ok(_) => limit.suppressed = 0,
            Err(_) => limit.suppressed += 1,
        }
    }
}

/// Returns the level, the Unix time, the file, the line and the text of an event, separated by tabs.
fn encode(event: &Event<'_>, suppressed: u64) -> Vec<u8> {
    let mut text = EventText::default();
    event.record(&mut text);
    if suppressed > 0 {
        text.add_field("suppressed", &suppressed);
    }

    let metadata = event.metadata();
    let level = metadata.level();
    let seconds = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs_f64();
    let file = metadata.file().unwrap_or_default();
    let line = metadata.line().unwrap_or_default();
    let mut bytes =
        format!("{level}\t{seconds}\t{file}\t{line}\t{}{}", text.message, text.fields).into_bytes();
    bytes.truncate(EVENT_BYTES_MAX);
    bytes
}

/// The message of an event, and its other fields as ` name=value`.
#[derive(Default)]
struct EventText {
    message: String,
    fields: String,
}

impl EventText {
    fn add_field(&mut self, name: &str, value: &dyn fmt::Debug) {
        let _infallible = write!(self.fields, " {name}={value:?}");
    }
}

impl Visit for EventText {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        if field.name() == "message" {
            self.message = format!("{value:?}");
        } else {
            self.add_field(field.name(), value);
        }
    }
}

/// Receives the events of Hearth's crates from the level `INFO` on, and no spans.
struct LogSubscriber;

impl Subscriber for LogSubscriber {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        let is_own = metadata.target().starts_with("hearth") || metadata.target().starts_with("_hearth");
        is_own && metadata.is_event() && *metadata.level() <= Level::INFO
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::INFO)
    }

    fn event(&self, event: &Event<'_>) {
        if let Some(log) = ProcessLog::current() {
            log.send(event);
        }
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}

    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}

    fn enter(&self, _: &span::Id) {}

    fn exit(&self, _: &span::Id) {}
}
