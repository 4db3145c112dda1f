//! The nodes to which a client sends no names of blocks for a while, because they failed or publish no KV events.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Nodes that get no names for a while, by address, with the end of the pause.
#[derive(Debug, Default)]
pub(crate) struct NamePauses(Mutex<HashMap<String, Instant>>);

impl NamePauses {
    pub(super) fn paused_until(&self, address: &str) -> Option<Instant> {
        self.0.lock().get(address).copied()
    }

    pub(super) fn pause(&self, address: &str, pause_ms: u64) {
        let now = Instant::now();
        let mut until = self.0.lock();
        // Removes expired entries, also those of nodes that have left the cluster.
        until.retain(|_, until| now < *until);
        until.insert(address.to_owned(), now + Duration::from_millis(pause_ms));
    }
}
