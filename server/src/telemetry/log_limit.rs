//! The limit for repeated log events (INV-BOUND): a token bucket for each statement in the source code.

use std::collections::HashMap;
use std::sync::LazyLock;
use std::time::Instant;

use hearth_proto::limits::{LOG_BURST, LOG_INTERVAL};
use parking_lot::Mutex;
use tracing::Metadata;
use tracing::callsite::Identifier;
use tracing::level_filters::LevelFilter;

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

/// Returns `None` if an event is suppressed, and otherwise the number of events of its statement that were suppressed
/// since the last written one. At the level `debug`, all events are written.
pub(super) fn admit(event: &Metadata<'_>) -> Option<u64> {
    if event.target() == ACCESS_TARGET || LevelFilter::current() >= LevelFilter::DEBUG {
        return Some(0);
    }
    let mut statements = STATEMENTS.lock();
    let limit = statements.entry(event.callsite()).or_default();
    limit.admit(Instant::now())
}

impl StatementLimit {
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
