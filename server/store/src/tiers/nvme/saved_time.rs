//! Saved time: the time base in which the on-disk index records each block's first put and last use.
//!
//! The store clock restarts with each process, and the wall clock can jump. Saved time continues from one process to the next
//! and never runs backwards, so blocks keep their order (INV-RANK). The wall clock is used only to estimate how long the
//! store was closed.

use hearth_proto::limits::BLOCK_AGE_MS_MAX;

use crate::eviction::Tick;
use crate::nvme::disk_index::SavedClock;
use crate::sync::Clock;

/// Longest time that passes between two commits, as far as ranks are concerned: 30 days. After a larger jump of the wall
/// clock, all blocks would be older than the store's clock can express, and would lose their order.
const GAP_MS_MAX: u64 = 30 * 86_400_000;
const _: () = assert!(GAP_MS_MAX * 1_000 < Clock::OPENED_US, "the store's clock can express the last commit");
const _: () = assert!(BLOCK_AGE_MS_MAX <= GAP_MS_MAX, "a longer gap exceeds every maximum age");

/// Converts between the store's clock and the saved time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SavedTime {
    /// How far the saved time is ahead of the store's clock, in microseconds.
    offset_us: u64,
}

impl SavedTime {
    /// Creates the conversion for a store that has just opened. The saved time continues from `last_commit`, plus the
    /// wall-clock time since then, up to [`GAP_MS_MAX`]. Without an earlier commit, the saved time equals the store's
    /// clock.
    pub(crate) fn resume(last_commit: Option<SavedClock>, clock: &Clock) -> Self {
        let Some(last_commit) = last_commit else { return Self { offset_us: 0 } };
        let gap_ms = clock.unix_ms().saturating_sub(last_commit.unix_ms).min(GAP_MS_MAX);
        let saved_now_us = last_commit.saved_us.saturating_add(gap_ms * 1_000);
        Self { offset_us: saved_now_us.saturating_sub(clock.now_us()) }
    }

    /// Returns the current saved time together with the wall-clock time. Each commit records both, so that
    /// [`Self::resume`] can continue from them.
    pub(crate) fn now(self, clock: &Clock) -> SavedClock {
        SavedClock { saved_us: clock.now_us().saturating_add(self.offset_us), unix_ms: clock.unix_ms() }
    }

    /// Converts a time on the store's clock to the microseconds that the index on disk records.
    pub(crate) fn to_saved_us(self, store_us: u64) -> u64 {
        store_us.saturating_add(self.offset_us)
    }

    /// Converts a time from the index on disk to the store's clock. A time in the future counts as the present.
    pub(crate) fn to_store_us(self, saved_us: u64, clock: &Clock) -> u64 {
        saved_us.saturating_sub(self.offset_us).min(clock.now_us())
    }

    /// Converts a time from the index on disk to a tick of the store's clock.
    pub(crate) fn to_tick(self, saved_us: u64, clock: &Clock) -> Tick {
        Tick::from_us(self.to_store_us(saved_us, clock))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sync::SimulatedTime;

    #[test]
    fn blocks_keep_their_order_whatever_the_wall_clock_does() {
        const HOUR_MS: u64 = 3_600_000;
        let clock = Clock::simulated(SimulatedTime::new());
        let saved_us = Clock::OPENED_US + 5 * HOUR_MS * 1_000;
        for (unix_ms, expected_gap_ms) in [
            (clock.unix_ms() - HOUR_MS, HOUR_MS),
            (clock.unix_ms() + HOUR_MS, 0),
            (0, GAP_MS_MAX),
            (u64::MAX, 0),
        ] {
            let time = SavedTime::resume(Some(SavedClock { saved_us, unix_ms }), &clock);
            let newer = time.to_tick(saved_us, &clock);
            assert_eq!(newer, Tick::from_us(clock.now_us() - expected_gap_ms * 1_000));
            assert!(time.to_tick(saved_us - 1_000_000, &clock) < newer);
            assert_eq!(time.to_tick(u64::MAX, &clock), Tick::from_us(clock.now_us()));
        }
    }
}
