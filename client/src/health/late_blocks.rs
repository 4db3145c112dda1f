//! Blocks that a node delivered too late, so that a probe can check later whether it still does. Pure: time
//! is passed in.

use std::time::{Duration, Instant};

use hearth_proto::BlockKey;

use super::LATENESS_VALID_MS;

/// A block that missed its deadline, in a get of which no block arrived in time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LateBlock {
    pub(crate) key: BlockKey,
    /// The time that the get had.
    pub(crate) timeout: Duration,
}

/// Whether the blocks of a node arrive too late.
#[derive(Debug, Default)]
pub(crate) struct LateBlocks {
    period: Option<LatePeriod>,
}

/// A time in which blocks were late and none arrived in time.
#[derive(Debug, Clone, Copy)]
struct LatePeriod {
    latest: LateBlock,
    /// Time of the first late block.
    since: Instant,
    /// Whether a second block was late.
    is_repeated: bool,
}

impl LateBlocks {
    /// Records a late block. It continues the current period of late blocks, or starts a new period if there is none.
    pub(crate) fn record(&mut self, latest: LateBlock, now: Instant) {
        self.period = match self.current_period(now) {
            Some(period) => Some(LatePeriod { latest, since: period.since, is_repeated: true }),
            None => Some(LatePeriod { latest, since: now, is_repeated: false }),
        };
    }

    /// Forgets the late blocks, because a block has arrived in time or the node no longer has the late one.
    pub(crate) fn clear(&mut self) {
        self.period = None;
    }

    /// Returns the last late block, if at least two were late since a block last arrived in time.
    ///
    /// The record expires [`LATENESS_VALID_MS`] after the first late block, because the node may not be at fault: one
    /// block may never arrive, or one caller may have a shorter timeout than the others.
    pub(crate) fn latest(&self, now: Instant) -> Option<LateBlock> {
        match self.current_period(now) {
            Some(period) if period.is_repeated => Some(period.latest),
            _ => None,
        }
    }

    /// Returns the period of late blocks, unless it has expired.
    fn current_period(&self, now: Instant) -> Option<LatePeriod> {
        let period = self.period?;
        let age = now.saturating_duration_since(period.since);
        if age >= Duration::from_millis(LATENESS_VALID_MS) {
            return None;
        }
        Some(period)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_blocks_count_until_one_is_on_time_or_too_old() {
        let (start, period) = (Instant::now(), Duration::from_millis(LATENESS_VALID_MS));
        let late = |key| LateBlock { key: BlockKey([key; 32]), timeout: Duration::from_secs(1) };
        let mut late_blocks = LateBlocks::default();
        assert_eq!(late_blocks.latest(start), None);
        late_blocks.record(late(1), start);
        assert_eq!(late_blocks.latest(start), None, "a single late block does not count");
        late_blocks.record(late(2), start + period / 2);
        assert_eq!(late_blocks.latest(start + period / 2), Some(late(2)));
        assert_eq!(late_blocks.latest(start + period), None, "the period has expired");
        late_blocks.record(late(3), start + period);
        late_blocks.record(late(4), start + period);
        assert_eq!(late_blocks.latest(start + period), Some(late(4)));
        late_blocks.clear();
        assert_eq!(late_blocks.latest(start + period), None);
    }
}
