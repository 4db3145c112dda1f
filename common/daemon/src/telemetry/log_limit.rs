//! Rate limit for repeated log events (INV-BOUND): one token bucket per log statement.

use std::collections::HashMap;
use std::sync::LazyLock;
use std::time::Instant;

use hearth_proto::limits::{LOG_BURST, LOG_INTERVAL};
use parking_lot::Mutex;
use tracing::callsite::Identifier;
use tracing::level_filters::LevelFilter;
use tracing::{Level, Metadata};

/// The log target for commands that change a cluster. No log level hides these events.
pub const COMMAND_TARGET: &str = "hearth::commands";
/// The gateway's access log has one line for every request.
const ACCESS_TARGET: &str = "hearth_gateway::access";

static STATEMENTS: LazyLock<Mutex<HashMap<Identifier, StatementLimit>>> = LazyLock::new(Mutex::default);

/// The token bucket of one statement.
#[derive(Default)]
struct StatementLimit {
    /// When the bucket is full again.
    full_at: Option<Instant>,
    /// Events that were suppressed since the last written one.
    suppressed: u64,
}

/// Decides whether a log event is written, so that one statement in the code cannot flood the log. Returns `None` if the
/// event is suppressed, and otherwise the number of that statement's events that were suppressed since its last written
/// one. Nothing is suppressed at the level `debug` or in the gateway's access log, and neither is a permitted command.
pub(super) fn admit(event: &Metadata<'_>) -> Option<u64> {
    let is_permitted_command = event.target() == COMMAND_TARGET && *event.level() == Level::INFO;
    if is_permitted_command || event.target() == ACCESS_TARGET || LevelFilter::current() >= LevelFilter::DEBUG
    {
        return Some(0);
    }
    let mut statements = STATEMENTS.lock();
    let limit = statements.entry(event.callsite()).or_default();
    limit.admit(Instant::now())
}

impl StatementLimit {
    /// Takes a token for one event, and returns the number of events that were suppressed before it. If the bucket is
    /// empty, counts the event as suppressed and returns `None`.
    fn admit(&mut self, now: Instant) -> Option<u64> {
        // An event takes one token, which delays the time of a full bucket by one interval.
        let full_at = self.full_at.unwrap_or(now).max(now) + LOG_INTERVAL;
        let is_bucket_empty = full_at > now + LOG_INTERVAL * LOG_BURST;
        if is_bucket_empty {
            self.suppressed += 1;
            return None;
        }
        self.full_at = Some(full_at);
        Some(std::mem::take(&mut self.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_is_limited_and_counted() {
        let (mut limit, start) = (StatementLimit::default(), Instant::now());
        let mut flood = |now| (0..1_000).filter_map(|_| limit.admit(now)).collect::<Vec<_>>();
        assert_eq!(flood(start), [0; LOG_BURST as usize]);
        assert_eq!(flood(start + LOG_INTERVAL), [1_000 - u64::from(LOG_BURST)]);
        assert_eq!(flood(start + LOG_INTERVAL * 1_000).len(), LOG_BURST as usize);
    }
}
