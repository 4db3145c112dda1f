//! Drive wear, in drive writes per day.
//!
//! One drive write is the disk tier's capacity. A drive that is larger than its slab wears more slowly than that, but a node
//! cannot know what else writes to it. The history is in memory, so it resets when the node restarts.

use std::collections::VecDeque;
use std::time::Duration;

/// Highest wear that needs no attention. NVMe drives for data centres endure 1 to 3 drive writes per day for five years.
pub const DRIVE_WRITES_PER_DAY_MAX: f64 = 3.0;

/// The time over which wear is measured, because the endurance of drives is stated per day.
const DAY: Duration = Duration::from_secs(86_400);
/// Time between two samples. The history then covers a day to within 1%, with 145 samples.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(600);
/// Shortest period from which a day is extrapolated. The first seconds of a burst would extrapolate to thousands of drive
/// writes.
const EXTRAPOLATED_SPAN_MIN: Duration = Duration::from_secs(3_600);

/// The writes in the last day, or since the node started if that is more recent.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DriveWear {
    /// Bytes written, as a multiple of the disk tier's capacity.
    pub(super) drive_writes: f64,
    /// The time in which they were written.
    pub(super) span: Duration,
}

impl DriveWear {
    /// Returns the drive writes per day. They are an extrapolation during the first day of a node.
    pub(crate) fn per_day(self) -> f64 {
        let days = self.span.max(EXTRAPOLATED_SPAN_MIN).div_duration_f64(DAY);
        self.drive_writes / days
    }

    /// Returns whether the node has already written more than a day allows. This uses no extrapolation, because an empty
    /// cache fills much faster than it is written later.
    pub(super) fn is_excessive(self) -> bool {
        self.drive_writes > DRIVE_WRITES_PER_DAY_MAX
    }
}

/// The bytes that a node has written between its start and some time.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct WriteSample {
    pub(super) uptime: Duration,
    pub(super) written_bytes: u64,
}

/// The samples of the last day, oldest first.
#[derive(Debug, Default)]
pub(super) struct WriteHistory {
    /// The start of the measurement window. During the first day, this is when the node started.
    oldest: WriteSample,
    later: VecDeque<WriteSample>,
}

impl WriteHistory {
    /// Keeps the sample `now` if the previous one is at least [`SAMPLE_INTERVAL`] old, and forgets the samples that are
    /// older than a day.
    pub(super) fn record(&mut self, now: WriteSample) {
        let latest = self.later.back().unwrap_or(&self.oldest);
        if now.uptime >= latest.uptime + SAMPLE_INTERVAL {
            self.later.push_back(now);
        }
        while now.uptime > self.oldest.uptime + DAY {
            let Some(next) = self.later.pop_front() else { break };
            self.oldest = next;
        }
    }

    /// Returns the wear between the oldest kept sample and `now`, for a disk tier of `capacity_bytes`. A node without a
    /// disk tier has no wear.
    pub(super) fn wear(&self, now: WriteSample, capacity_bytes: u64) -> DriveWear {
        if capacity_bytes == 0 {
            return DriveWear::default();
        }
        let written_bytes = now.written_bytes.saturating_sub(self.oldest.written_bytes);
        DriveWear {
            drive_writes: written_bytes as f64 / capacity_bytes as f64,
            span: now.uptime.saturating_sub(self.oldest.uptime),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTES_PER_DAY: u64 = 1_440;
    /// With this capacity, one byte per minute is one drive write per day.
    const CAPACITY_BYTES: u64 = MINUTES_PER_DAY;

    #[derive(Default)]
    struct WritingNode {
        history: WriteHistory,
        now: WriteSample,
    }

    impl WritingNode {
        fn write(&mut self, minutes: u64, bytes_per_minute: u64) -> DriveWear {
            for _ in 0..minutes {
                self.now.uptime += Duration::from_secs(60);
                self.now.written_bytes += bytes_per_minute;
                self.history.record(self.now);
            }
            self.history.wear(self.now, CAPACITY_BYTES)
        }
    }

    #[track_caller]
    fn assert_per_day(wear: DriveWear, expected: f64) {
        assert!((wear.per_day() - expected).abs() < 1e-6, "{wear:?} is not {expected} per day");
    }

    #[test]
    fn a_steady_rate_is_shown_after_an_hour_and_is_excessive_once_three_capacities_are_written() {
        let mut node = WritingNode::default();
        let after_an_hour = node.write(60, 12);
        assert_per_day(after_an_hour, 12.0);
        assert!(!after_an_hour.is_excessive());
        assert!(!node.write(5 * 60, 12).is_excessive());
        assert!(node.write(1, 12).is_excessive());
    }

    #[test]
    fn filling_an_empty_node_is_not_excessive() {
        let mut node = WritingNode::default();
        let filled = node.write(1, CAPACITY_BYTES);
        assert_per_day(filled, 24.0);
        assert!(!filled.is_excessive());
    }

    #[test]
    fn three_drive_writes_per_day_are_never_excessive() {
        let mut node = WritingNode::default();
        for _ in 0..3 * MINUTES_PER_DAY {
            assert!(!node.write(1, 3).is_excessive());
        }
        assert!(node.history.later.len() <= 145, "the history is bounded");
    }

    #[test]
    fn writes_are_forgotten_after_a_day() {
        let mut node = WritingNode::default();
        assert!(node.write(MINUTES_PER_DAY, 10).is_excessive());
        let next_day = node.write(MINUTES_PER_DAY, 1);
        assert_per_day(next_day, 1.0);
        assert!(!next_day.is_excessive());
    }

    #[test]
    fn a_node_whose_drives_have_all_failed_has_no_wear() {
        let mut node = WritingNode::default();
        node.write(60, 100);
        assert_per_day(node.history.wear(node.now, 0), 0.0);
    }
}
