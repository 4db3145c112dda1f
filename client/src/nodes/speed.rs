//! The measured speed of each node, and the choice among the replicas of a block.
//!
//! A rate is what one node has delivered to this client, so it includes the node's disks, its link and the load of other
//! clients. A short transfer mostly measures latency. It can show that a node is fast, but never that it is slow.

use std::time::{Duration, Instant};

/// Duration from which a transfer measures the rate of a node.
const LONG_TRANSFER: Duration = Duration::from_millis(10);
/// Duration of a transfer that weighs as much as all earlier ones.
const HALF_LIFE: Duration = Duration::from_millis(50);
/// A node is avoided if another replica is faster by this factor.
pub(crate) const AVOIDED_FACTOR: f64 = 4.0;
/// A node is reported to operators if its last transfers were all slower than another node by this factor. The factor
/// exceeds that between memory and disks.
const REPORTED_FACTOR: f64 = 16.0;
/// Time between two probes of a node that is not read.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Age up to which a measurement counts for reports.
const REPORTED_AGE_MAX: Duration = Duration::from_secs(30);
/// Duration of a transfer from which it is worth measuring the other replicas.
const DELAYING_TRANSFER: Duration = Duration::from_millis(250);

/// The transfers from one node.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct NodeSpeed {
    /// Blocks that are requested and have not arrived.
    pub(crate) in_flight_blocks: usize,
    /// Bytes of all transfers. Concurrent transfers share the node, so each measures the growth of this sum.
    pub(crate) delivered_bytes: u64,
    /// Length of the latest block.
    pub(crate) block_bytes: u64,
    /// Bytes per second; zero before the first transfer.
    pub(crate) rate: f64,
    /// Number of consecutive long transfers. Without any, the rate is only a lower bound.
    long_transfers: usize,
    /// The rates of the last of them.
    recent_rates: [f64; 3],
    last_duration: Duration,
    /// The end of the latest transfer, or the start of the latest probe.
    measured_at: Option<Instant>,
}

/// How far a node is from the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Distance {
    OwnHost,
    OwnZone,
    OtherZone,
}

/// A node from which a block can be read.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReadSource {
    pub(crate) speed: NodeSpeed,
    pub(crate) distance: Distance,
    pub(crate) is_on_disk: bool,
}

impl NodeSpeed {
    /// Records a transfer during which the node has delivered `bytes`.
    pub(crate) fn record(&mut self, bytes: u64, duration: Duration, now: Instant) {
        let rate = bytes as f64 / duration.as_secs_f64().max(1e-6);
        if duration < LONG_TRANSFER {
            (self.rate, self.long_transfers) = (self.rate.max(rate), 0);
        } else {
            let weight = if self.rate > 0.0 { (-duration.div_duration_f64(HALF_LIFE)).exp2() } else { 0.0 };
            self.rate = (self.rate * weight + rate * (1.0 - weight)).max(1.0);
            self.recent_rates[self.long_transfers % 3] = rate;
            self.long_transfers += 1;
        }
        (self.last_duration, self.measured_at) = (duration, Some(now));
    }

    /// Whether the node is known to be much slower than `best_rate`.
    pub(crate) fn is_avoided(&self, best_rate: f64) -> bool {
        self.long_transfers > 0 && self.rate * AVOIDED_FACTOR <= best_rate
    }

    /// Whether the node is so slow beside `other` that operators should know.
    pub(crate) fn is_slow_beside(&self, other: &Self, now: Instant) -> bool {
        let is_recent = |speed: &Self| speed.measured_at.is_some_and(|at| now < at + REPORTED_AGE_MAX);
        let is_slow = self.recent_rates.iter().all(|rate| rate * REPORTED_FACTOR < other.rate);
        self.long_transfers >= self.recent_rates.len() && is_slow && is_recent(self) && is_recent(other)
    }

    /// Whether reads from this node take so long that another replica may be much faster.
    pub(crate) fn is_delaying(&self) -> bool {
        self.last_duration >= DELAYING_TRANSFER
    }

    /// Returns true to one caller per interval, who measures the node without waiting for it.
    pub(crate) fn begin_probe(&mut self, now: Instant) -> bool {
        let is_due =
            self.in_flight_blocks == 0 && self.measured_at.is_none_or(|at| now >= at + PROBE_INTERVAL);
        if is_due {
            self.measured_at = Some(now);
        }
        is_due
    }
}

/// The highest known rate among sources.
pub(crate) fn best_rate(sources: &[ReadSource]) -> f64 {
    sources.iter().map(|source| source.speed.rate).fold(0.0, f64::max)
}

/// Returns the position of the source for one more block: of the nearest sources that are not much slower than the best,
/// the one that would deliver it first. Among equal ones, the earliest in the list is chosen.
pub(crate) fn choose_source(sources: &[ReadSource]) -> Option<usize> {
    let best_rate = best_rate(sources).max(1.0);
    let cost = |source: &ReadSource| {
        let ReadSource { speed, distance, is_on_disk } = source;
        let rate = if speed.long_transfers > 0 { speed.rate } else { best_rate };
        let finish = (speed.in_flight_blocks + 1) as f64 / rate * if *is_on_disk { 2.0 } else { 1.0 };
        // The bits of positive numbers have the order of the numbers.
        (speed.is_avoided(best_rate), *distance, finish.to_bits())
    };
    (0..sources.len()).min_by_key(|at| cost(&sources[*at]))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn source(distance: Distance, rate: u64) -> ReadSource {
        let mut speed = NodeSpeed::default();
        (0..3).filter(|_| rate > 0).for_each(|_| speed.record(rate, SECOND, Instant::now()));
        ReadSource { speed, distance, is_on_disk: false }
    }

    /// The number of blocks that each source receives of a read of 60.
    fn spread<const N: usize>(mut sources: [ReadSource; N]) -> [usize; N] {
        for _ in 0..60 {
            sources[choose_source(&sources).expect("there are sources")].speed.in_flight_blocks += 1;
        }
        sources.map(|source| source.speed.in_flight_blocks)
    }

    #[test]
    fn a_long_read_uses_the_nearest_replicas_by_their_rates() {
        use Distance::*;
        assert_eq!(spread([source(OwnZone, 0), source(OwnZone, 0), source(OwnZone, 500)]), [20, 20, 20]);
        assert_eq!(
            spread([source(OwnZone, 1_000), source(OwnZone, 500), source(OtherZone, 1_500)]),
            [40, 20, 0]
        );
        assert_eq!(
            spread([source(OwnZone, 1_000), ReadSource { is_on_disk: true, ..source(OwnHost, 500) }]),
            [0, 60]
        );
        assert_eq!(spread([source(OwnHost, 10), source(OwnZone, 10), source(OtherZone, 1_000)]), [0, 0, 60]);
    }

    #[test]
    fn a_node_is_slow_only_after_long_transfers_and_recovers_with_a_short_one() {
        let (fast, mut node, now) =
            (source(Distance::OwnZone, 1 << 30).speed, NodeSpeed::default(), Instant::now());
        node.record(100, Duration::from_millis(1), now);
        assert!(!node.is_avoided(fast.rate));
        node.record(100, SECOND, now);
        assert!(node.is_avoided(fast.rate) && !node.is_slow_beside(&fast, now));
        (0..2).for_each(|_| node.record(0, SECOND, now));
        assert!(node.is_slow_beside(&fast, now) && !node.is_slow_beside(&fast, now + REPORTED_AGE_MAX));
        assert!(!node.begin_probe(now) && node.begin_probe(now + SECOND) && !node.begin_probe(now + SECOND));
        node.record(100, Duration::from_millis(1), now);
        assert!(!node.is_avoided(fast.rate) && !node.is_slow_beside(&fast, now));
    }
}
