//! Measured node speeds, and replica selection.
//!
//! A rate is what one node has delivered to this client, so it includes the node's disks, its link and other clients'
//! traffic. A short transfer mostly measures latency. It can show that a node is fast, but never that it is slow.

use std::time::{Duration, Instant};

/// Duration from which a transfer measures the rate of a node, and not mostly its latency.
const LONG_TRANSFER: Duration = Duration::from_millis(10);
/// Duration of a transfer that has the same weight in a node's rate as all earlier transfers together.
const HALF_LIFE: Duration = Duration::from_millis(50);
/// A node is avoided if another replica is faster by this factor.
pub(crate) const AVOIDED_FACTOR: f64 = 4.0;
/// A node is reported to operators if its last transfers were all slower than another node by this factor. The factor
/// exceeds that between memory and disks.
const REPORTED_FACTOR: f64 = 16.0;
/// Number of consecutive long transfers that must be slow before a node is reported to operators.
const REPORTED_TRANSFERS: usize = 3;
/// A block on a disk is expected to take this many times as long as one in memory.
const DISK_SLOWDOWN: f64 = 2.0;
/// Time between two probes of a node that is not read. Without probes, the client would not notice that the node is fast again.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Age up to which a measurement counts for reports. An idle client must not keep reporting a node that may have recovered.
const REPORTED_AGE_MAX: Duration = Duration::from_secs(30);
/// Duration of a transfer from which it is worth measuring the farther replicas, which are otherwise never read.
const DELAYING_TRANSFER: Duration = Duration::from_millis(250);

const _: () = assert!(
    PROBE_INTERVAL.as_millis() < REPORTED_AGE_MAX.as_millis(),
    "probes must keep the measurement of an avoided node recent enough for reports"
);

/// The transfers from one node.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct NodeSpeed {
    /// Blocks that are requested and have not arrived.
    pub(crate) in_flight_blocks: usize,
    /// Total bytes transferred. Concurrent transfers share the node, so each measures how much this total grows.
    pub(crate) delivered_bytes: u64,
    /// Length of the latest block.
    pub(crate) block_bytes: u64,
    /// Bytes per second; zero before the first transfer.
    pub(crate) rate: f64,
    /// Number of consecutive long transfers. Without any, the rate is only a lower bound.
    long_transfers: usize,
    /// The rates of the latest long transfers, as a ring buffer.
    recent_rates: [f64; REPORTED_TRANSFERS],
    /// Duration of the latest transfer.
    last_duration: Duration,
    /// When the latest transfer finished, or the latest probe started.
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

/// The cost of reading one more block from a source. Costs are compared field by field, and the lowest wins.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct SourceCost {
    is_avoided: bool,
    distance: Distance,
    /// The expected time until the block arrives, as the bits of an `f64`. Positive numbers sort in the same order as their
    /// bits.
    arrival_time_bits: u64,
}

impl NodeSpeed {
    /// Updates the node's rate with a transfer that finished `now`. The node delivered `bytes` during that transfer's
    /// `duration`.
    pub(crate) fn record(&mut self, bytes: u64, duration: Duration, now: Instant) {
        // The lower limit prevents a division by zero.
        let seconds = duration.as_secs_f64().max(1e-6);
        let transfer_rate = bytes as f64 / seconds;
        if duration < LONG_TRANSFER {
            // A short transfer shows only a lower bound of the rate.
            self.rate = self.rate.max(transfer_rate);
            self.long_transfers = 0;
        } else {
            self.rate = self.moving_average(transfer_rate, duration);
            self.recent_rates[self.long_transfers % REPORTED_TRANSFERS] = transfer_rate;
            self.long_transfers += 1;
        }
        self.last_duration = duration;
        self.measured_at = Some(now);
    }

    /// Returns the node's rate after one more long transfer. The longer the transfer, the less the earlier ones count.
    fn moving_average(&self, transfer_rate: f64, duration: Duration) -> f64 {
        let half_lives = duration.div_duration_f64(HALF_LIFE);
        let old_weight = if self.rate > 0.0 { (-half_lives).exp2() } else { 0.0 };
        let average = self.rate * old_weight + transfer_rate * (1.0 - old_weight);
        // A rate of zero would mean that the node was never measured.
        average.max(1.0)
    }

    /// Whether reads should avoid this node, because a long transfer has shown it to be much slower than `best_rate`, the
    /// rate of the fastest node with the same block.
    pub(crate) fn is_avoided(&self, best_rate: f64) -> bool {
        self.long_transfers > 0 && self.rate * AVOIDED_FACTOR <= best_rate
    }

    /// Whether this node should be reported to operators as slow. That requires recent measurements of both nodes, in
    /// which each of this node's latest long transfers was far slower than the rate of `other`.
    pub(crate) fn is_slow_beside(&self, other: &Self, now: Instant) -> bool {
        if self.long_transfers < REPORTED_TRANSFERS {
            return false;
        }
        if !self.is_recent(now) || !other.is_recent(now) {
            return false;
        }
        self.recent_rates.iter().all(|rate| rate * REPORTED_FACTOR < other.rate)
    }

    /// Whether the latest measurement is recent enough to report a node to operators as slow.
    fn is_recent(&self, now: Instant) -> bool {
        self.measured_at.is_some_and(|measured_at| now < measured_at + REPORTED_AGE_MAX)
    }

    /// Whether reads from this node take so long that another replica may be much faster.
    pub(crate) fn is_delaying(&self) -> bool {
        self.last_duration >= DELAYING_TRANSFER
    }

    /// Returns whether a probe of this node is due, which the caller must then run in the background. Returning true restarts
    /// the interval, so that only one caller per [`PROBE_INTERVAL`] probes the node.
    pub(crate) fn begin_probe(&mut self, now: Instant) -> bool {
        // A transfer in flight measures the node already.
        if self.in_flight_blocks > 0 {
            return false;
        }
        if let Some(measured_at) = self.measured_at
            && now < measured_at + PROBE_INTERVAL
        {
            return false;
        }
        self.measured_at = Some(now);
        true
    }
}

impl ReadSource {
    /// Returns the cost of one more block. `best_rate` is the highest rate among all sources of that block.
    fn cost(&self, best_rate: f64) -> SourceCost {
        // Short transfers measure mostly latency, so a node without a long one is assumed to be as fast as the best.
        let rate = if self.speed.long_transfers > 0 { self.speed.rate } else { best_rate };
        let queued_blocks = self.speed.in_flight_blocks + 1;
        let mut arrival_time = queued_blocks as f64 / rate;
        if self.is_on_disk {
            arrival_time *= DISK_SLOWDOWN;
        }
        SourceCost {
            is_avoided: self.speed.is_avoided(best_rate),
            distance: self.distance,
            arrival_time_bits: arrival_time.to_bits(),
        }
    }
}

/// The highest known rate among sources.
pub(crate) fn best_rate(sources: &[ReadSource]) -> f64 {
    sources.iter().map(|source| source.speed.rate).fold(0.0, f64::max)
}

/// Chooses the source from which one more block is read, and returns its position; `None` if `sources` is empty.
///
/// Sources that are much slower than the best come last. Of the others, the nearest ones are preferred, and among these
/// the one that would deliver the block first. A tie goes to the earliest in the list.
pub(crate) fn choose_source(sources: &[ReadSource]) -> Option<usize> {
    // The lower limit prevents a division by zero before any source was measured.
    let best_rate = best_rate(sources).max(1.0);
    (0..sources.len()).min_by_key(|&position| sources[position].cost(best_rate))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn source(distance: Distance, rate: u64) -> ReadSource {
        let mut speed = NodeSpeed::default();
        if rate > 0 {
            for _ in 0..3 {
                speed.record(rate, SECOND, Instant::now());
            }
        }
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
        for _ in 0..2 {
            node.record(0, SECOND, now);
        }
        assert!(node.is_slow_beside(&fast, now) && !node.is_slow_beside(&fast, now + REPORTED_AGE_MAX));
        assert!(!node.begin_probe(now) && node.begin_probe(now + SECOND) && !node.begin_probe(now + SECOND));
        node.record(100, Duration::from_millis(1), now);
        assert!(!node.is_avoided(fast.rate) && !node.is_slow_beside(&fast, now));
    }
}
