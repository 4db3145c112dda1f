//! Block retention, and the rule for writing blocks to NVMe.

use hearth_proto::limits::RAISED_PRIORITY_MS_MAX;
use hearth_proto::{AckLevel, Priority, Retention};

/// Minimum difference for two retention expiry times to count as different, in microseconds. Each transfer rounds the expiry
/// up, so replicas that exchange eviction ranks would otherwise extend it forever.
const END_TOLERANCE_US: u64 = 1_000_000;

/// How long a block is kept, on the store's own clock.
///
/// *Source*: TensorRT-LLM `KvCacheRetentionConfig`: higher priorities stay longer, and after its duration a
/// block has the default priority again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BlockRetention {
    pub(crate) priority: Priority,
    /// Time at which the priority becomes the default, in microseconds; `None` is never.
    pub(crate) expires_at_us: Option<u64>,
    /// Position in its chain; a child is deeper than its parent.
    pub(crate) depth: u32,
}

impl BlockRetention {
    /// Starts a retention at `now_us`. A priority above the default lasts at most [`RAISED_PRIORITY_MS_MAX`].
    pub(crate) fn new(retention: Retention, depth: u32, now_us: u64) -> Self {
        let mut duration_ms = retention.duration_ms;
        if retention.priority > Priority::DEFAULT {
            duration_ms = Some(duration_ms.unwrap_or(u64::MAX).min(RAISED_PRIORITY_MS_MAX));
        }
        let expires_at_us = duration_ms.map(|ms| now_us.saturating_add(ms.saturating_mul(1_000)));
        Self { priority: retention.priority, expires_at_us, depth }
    }

    /// The depth in 16 bits, as the index and the eviction queues store it. All deeper blocks count as equally deep.
    pub(crate) fn packed_depth(&self) -> u16 {
        u16::try_from(self.depth).unwrap_or(u16::MAX)
    }

    pub(crate) fn has_expired(&self, now_us: u64) -> bool {
        self.expires_at_us.is_some_and(|at_us| at_us <= now_us)
    }

    /// Returns the retention with the duration that is left at `now_us`, or the default retention if it has expired.
    pub(crate) fn remaining(&self, now_us: u64) -> Retention {
        if self.has_expired(now_us) {
            return Retention::default();
        }
        let duration_ms = self.expires_at_us.map(|at_us| (at_us - now_us).div_ceil(1_000));
        Retention { priority: self.priority, duration_ms }
    }

    /// True if `other` has a higher priority than this retention has at `now_us`, or an equal priority that lasts more
    /// than [`END_TOLERANCE_US`] longer.
    pub(crate) fn is_weaker_than(&self, other: Retention, now_us: u64) -> bool {
        let remaining = self.remaining(now_us);
        if remaining.priority != other.priority {
            return remaining.priority < other.priority;
        }

        let remaining_ms = remaining.duration_ms.unwrap_or(u64::MAX);
        let other_ms = other.duration_ms.unwrap_or(u64::MAX);
        other_ms > remaining_ms.saturating_add(END_TOLERANCE_US / 1_000)
    }

    /// True if this retention promises a priority above the default until after `at_us`.
    pub(crate) fn is_promised_after(&self, at_us: u64) -> bool {
        self.priority > Priority::DEFAULT && self.expires_at_us.is_some_and(|end_us| end_us > at_us)
    }

    /// True if `other` has a priority above the default that is not higher than this one, and expires earlier. The caller
    /// then keeps this retention, because several clients may retain a shared prefix in any order, and each relies on its own
    /// duration.
    pub(crate) fn outlasts(&self, other: &Self) -> bool {
        self.priority >= other.priority
            && other.priority > Priority::DEFAULT
            && other.expires_at_us.is_some_and(|at_us| self.is_promised_after(at_us))
    }
}

/// Blocks of a lower priority than this are not written to NVMe, and stay in memory while there is space.
///
/// Callers give the lowest priorities to blocks that only the current request reads, such as reasoning
/// tokens, which no later prompt contains. Writing them would wear the device and evict blocks that are read
/// again.
const WRITTEN_PRIORITY_MIN: u8 = 10;

/// True if a block of `priority` is to be written to NVMe.
pub(crate) fn is_worth_writing(priority: Priority, ack: AckLevel) -> bool {
    ack == AckLevel::Durable || priority.value() >= WRITTEN_PRIORITY_MIN
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_lowest_priorities_stay_off_the_disk_unless_asked() {
        let priority = |value| Priority::new(value).unwrap();
        for (value, ack, written) in [
            (0, AckLevel::Host, false),
            (9, AckLevel::Host, false),
            (10, AckLevel::Host, true),
            (35, AckLevel::Host, true),
            (0, AckLevel::Durable, true),
        ] {
            assert_eq!(is_worth_writing(priority(value), ack), written, "priority {value}, {ack:?}");
        }
    }
}
