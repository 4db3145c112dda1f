//! A run's event trace: printed lines, and a digest that shows whether two runs are identical.

use std::hash::{DefaultHasher, Hash, Hasher};

/// The digest and number of events.
#[derive(Debug, Default)]
pub(crate) struct Trace {
    hasher: DefaultHasher,
    print: bool,
    events: u64,
}

impl Trace {
    pub(crate) fn new(print: bool) -> Self {
        Self { print, ..Self::default() }
    }

    /// Adds an event and its time to the digest, counts the event, and prints it if the trace is verbose.
    pub(crate) fn record_event(&mut self, now_ms: u64, event: &str) {
        (now_ms, event).hash(&mut self.hasher);
        self.events += 1;
        if self.print {
            eprintln!("{now_ms:>6} ms  {event}");
        }
    }

    pub(crate) fn digest(&self) -> u64 {
        self.hasher.finish()
    }

    pub(crate) fn events(&self) -> u64 {
        self.events
    }
}
