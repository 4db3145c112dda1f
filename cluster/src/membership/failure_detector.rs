//! The control leader's failure detector: the time of each node's last heartbeat, and how long nodes have been down.

use std::time::{Duration, Instant};

use hearth_proto::limits::NODE_DOWN_AFTER_MS;
use hearth_proto::{Incarnation, NodeId};
use parking_lot::{Mutex, MutexGuard};
use rustc_hash::FxHashMap;

use crate::config::HEARTBEAT_MS;

/// The interval at which heartbeats arrive if none is late.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(HEARTBEAT_MS);
/// Longest time between two ticks of a process that was not paused. The leader duties tick once per heartbeat interval.
const TICK_GAP_MAX: Duration = HEARTBEAT_INTERVAL.saturating_mul(3);
/// Number of recent heartbeats over which their delay is averaged.
const DELAY_SAMPLES: u32 = 32;
/// Largest factor by which late heartbeats extend the timeout.
const TIMEOUT_FACTOR_MAX: u32 = 5;

const _: () = assert!(
    TICK_GAP_MAX.as_millis() + HEARTBEAT_INTERVAL.as_millis() < NODE_DOWN_AFTER_MS as u128,
    "a pause that the detector does not notice must be too short to make a node look down"
);

/// Last heartbeat of each node. The table is cleared with each term: a new leader has received no heartbeat yet, and
/// gives every node the full timeout.
#[derive(Debug, Default)]
pub(crate) struct FailureDetector(Mutex<HeartbeatTable>);

#[derive(Debug, Default)]
struct HeartbeatTable {
    term: Option<u64>,
    /// When the term started, or when this process last resumed from a pause. No node's timeout starts earlier.
    timeouts_start: Option<Instant>,
    last_tick: Option<Instant>,
    /// Moving average, over all nodes, of how late heartbeats arrive.
    mean_delay: Duration,
    nodes: FxHashMap<NodeId, LastHeartbeat>,
}

#[derive(Debug, Clone, Copy)]
struct LastHeartbeat {
    incarnation: Incarnation,
    at: Instant,
}

impl FailureDetector {
    /// Records a heartbeat that arrived while this node leads in `term`. Also adds the heartbeat's delay to the moving
    /// average by which [`Self::adapt`] extends the timeout.
    pub(crate) fn record_heartbeat(&self, term: u64, node: NodeId, incarnation: Incarnation, now: Instant) {
        let mut table = self.lock();
        table.start_term(term, now);
        let previous = table.nodes.insert(node, LastHeartbeat { incarnation, at: now });

        // The gap between a node's incarnations is not a heartbeat delay.
        if let Some(previous) = previous
            && previous.incarnation == incarnation
        {
            let due_at = previous.at + HEARTBEAT_INTERVAL;
            let delay = now.saturating_duration_since(due_at);
            table.mean_delay = (table.mean_delay * (DELAY_SAMPLES - 1) + delay) / DELAY_SAMPLES;
        }
    }

    /// Starts the timeout of an incarnation that the detector sees for the first time, as if a heartbeat had arrived now.
    /// The incarnation may have just registered, and its first heartbeat may still be in flight. Does nothing for a known
    /// incarnation.
    pub(crate) fn observe(&self, node: NodeId, incarnation: Incarnation, now: Instant) {
        let mut table = self.lock();
        let is_new_incarnation = table.nodes.get(&node).is_none_or(|last| last.incarnation < incarnation);
        if is_new_incarnation {
            table.nodes.insert(node, LastHeartbeat { incarnation, at: now });
        }
    }

    /// Returns `timeout` multiplied by the ratio of the observed interval between heartbeats to the intended one, at most
    /// by [`TIMEOUT_FACTOR_MAX`]. If all heartbeats are late, the leader or the network is overloaded, and nodes that are
    /// declared down would add their registrations and inventories to the load.
    ///
    /// *Source*: Dadgar, Phillips and Currey, "Lifeguard: local health awareness for more accurate failure detection", 2018.
    pub(crate) fn adapt(&self, timeout: Duration) -> Duration {
        let delay_in_intervals = self.lock().mean_delay.div_duration_f64(HEARTBEAT_INTERVAL);
        let factor = (1.0 + delay_in_intervals).min(TIMEOUT_FACTOR_MAX.into());
        timeout.mul_f64(factor)
    }

    /// Restarts all nodes' timeouts if this leader cannot have received their heartbeats: in a new term, or after a pause of
    /// this process. The leader duties call this at each tick. `term` is `None` if this node does not lead, which clears the
    /// table.
    pub(crate) fn tick(&self, term: Option<u64>, now: Instant) {
        let mut table = self.lock();
        let Some(term) = term else {
            *table = HeartbeatTable::default();
            return;
        };
        table.start_term(term, now);

        // A long time between two ticks means that this process was paused. Missing heartbeats then do not show that
        // other nodes are down.
        if let Some(last_tick) = table.last_tick
            && now.saturating_duration_since(last_tick) > TICK_GAP_MAX
        {
            table.timeouts_start = Some(now);
        }
        table.last_tick = Some(now);
    }

    /// Returns how long an incarnation has been silent: since its last heartbeat, but at most since this leader's term
    /// started or its process last resumed from a pause. A heartbeat from a later incarnation counts too, because it has
    /// replaced the record of the earlier ones.
    pub(crate) fn time_since_heartbeat(
        &self,
        node: NodeId,
        incarnation: Incarnation,
        now: Instant,
    ) -> Duration {
        let table = self.lock();
        let mut silent_since = table.timeouts_start;
        if let Some(heartbeat) = table.nodes.get(&node)
            && heartbeat.incarnation >= incarnation
        {
            silent_since = silent_since.max(Some(heartbeat.at));
        }
        match silent_since {
            Some(since) => now.saturating_duration_since(since),
            None => Duration::ZERO,
        }
    }

    fn lock(&self) -> MutexGuard<'_, HeartbeatTable> {
        self.0.lock()
    }
}

impl HeartbeatTable {
    /// Clears the table if it belongs to another term.
    fn start_term(&mut self, term: u64, now: Instant) {
        if self.term != Some(term) {
            *self = Self { term: Some(term), timeouts_start: Some(now), ..Self::default() };
        }
    }
}

/// How long nodes have been down, by the monotonic clock of this process. The time that an earlier leader waited does
/// not count, nor does any wall clock.
#[derive(Debug, Default)]
pub(crate) struct DownNodes(Mutex<FxHashMap<NodeId, Instant>>);

impl DownNodes {
    /// Replaces the set of nodes that are down. Nodes that were in it before keep their start time.
    pub(crate) fn update(&self, down: impl Iterator<Item = NodeId>, now: Instant) {
        let mut down_since = self.0.lock();
        let previously_down = std::mem::take(&mut *down_since);
        for node in down {
            let since = previously_down.get(&node).copied().unwrap_or(now);
            down_since.insert(node, since);
        }
    }

    /// How long a node has been down. Zero for a node that is not down.
    pub(crate) fn down_for(&self, node: NodeId, now: Instant) -> Duration {
        match self.0.lock().get(&node) {
            Some(since) => now.saturating_duration_since(*since),
            None => Duration::ZERO,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId(2);
    const FIRST: Incarnation = Incarnation(1);

    fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    #[test]
    fn time_counts_from_the_last_heartbeat_of_the_incarnation() {
        let (failure_detector, start) = (FailureDetector::default(), Instant::now());
        failure_detector.tick(Some(1), start);
        assert_eq!(failure_detector.time_since_heartbeat(NODE, FIRST, start + ms(400)), ms(400));
        failure_detector.record_heartbeat(1, NODE, FIRST, start + ms(500));
        assert_eq!(failure_detector.time_since_heartbeat(NODE, FIRST, start + ms(600)), ms(100));
        assert_eq!(failure_detector.time_since_heartbeat(NODE, Incarnation(2), start + ms(600)), ms(600));
        failure_detector.record_heartbeat(1, NODE, Incarnation(7), start + ms(550));
        assert_eq!(failure_detector.time_since_heartbeat(NODE, FIRST, start + ms(600)), ms(50));
    }

    #[test]
    fn a_new_term_restarts_all_timeouts() {
        let (failure_detector, start) = (FailureDetector::default(), Instant::now());
        failure_detector.tick(Some(1), start);
        failure_detector.record_heartbeat(1, NODE, FIRST, start);
        failure_detector.tick(Some(2), start + ms(900));
        assert_eq!(failure_detector.time_since_heartbeat(NODE, FIRST, start + ms(1_000)), ms(100));
        failure_detector.tick(None, start + ms(1_100));
        assert_eq!(failure_detector.time_since_heartbeat(NODE, FIRST, start + ms(9_000)), ms(0));
    }

    #[test]
    fn a_paused_leader_restarts_all_timeouts() {
        let (failure_detector, start) = (FailureDetector::default(), Instant::now());
        failure_detector.tick(Some(1), start);
        failure_detector.record_heartbeat(1, NODE, FIRST, start);
        failure_detector.tick(Some(1), start + ms(60_000));
        assert_eq!(failure_detector.time_since_heartbeat(NODE, FIRST, start + ms(60_500)), ms(500));
    }

    #[test]
    fn late_heartbeats_extend_the_timeout_within_a_limit() {
        let (failure_detector, mut now) = (FailureDetector::default(), Instant::now());
        for (intervals, factor) in [(1, 1.0), (3, 3.0), (20, 5.0), (1, 1.0)] {
            for _ in 0..300 {
                now += ms(HEARTBEAT_MS * intervals);
                failure_detector.record_heartbeat(1, NODE, FIRST, now);
            }
            assert!((failure_detector.adapt(ms(1_000)).as_secs_f64() - factor).abs() < 0.01, "{intervals}");
        }
    }

    #[test]
    fn a_new_incarnation_has_the_whole_timeout() {
        let (failure_detector, start) = (FailureDetector::default(), Instant::now());
        failure_detector.tick(Some(1), start);
        for at in [9_000, 9_500] {
            failure_detector.observe(NODE, FIRST, start + ms(at));
        }
        assert_eq!(failure_detector.time_since_heartbeat(NODE, FIRST, start + ms(9_600)), ms(600));
    }
}
