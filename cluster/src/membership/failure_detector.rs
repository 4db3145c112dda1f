//! Failure detector of the control leader: the time of each node's last heartbeat, and how long nodes have been down.

use std::time::{Duration, Instant};

use hearth_proto::{Incarnation, NodeId};
use parking_lot::{Mutex, MutexGuard};
use rustc_hash::FxHashMap;

use crate::config::HEARTBEAT_MS;

/// Number of recent heartbeats over which their delay is averaged.
const DELAY_SAMPLES: u32 = 32;
/// Largest factor by which late heartbeats extend the timeout.
const TIMEOUT_FACTOR_MAX: u32 = 5;

/// Last heartbeat of each node. The table is cleared with each term: a new leader has received no heartbeat yet, and
/// gives every node the full timeout.
#[derive(Debug, Default)]
pub(crate) struct FailureDetector(Mutex<HeartbeatTable>);

#[derive(Debug, Default)]
struct HeartbeatTable {
    term: Option<u64>,
    /// When the timeout began for every node that has sent no heartbeat in this table.
    since: Option<Instant>,
    last_tick: Option<Instant>,
    /// Moving average of the time by which the heartbeats of all nodes exceed their interval.
    mean_delay: Duration,
    nodes: FxHashMap<NodeId, LastHeartbeat>,
}

#[derive(Debug, Clone, Copy)]
struct LastHeartbeat {
    incarnation: Incarnation,
    at: Instant,
}

impl FailureDetector {
    /// Records a heartbeat that arrived while this node leads in `term`.
    pub(crate) fn record_heartbeat(&self, term: u64, node: NodeId, incarnation: Incarnation, now: Instant) {
        let mut table = self.lock();
        table.start_term(term, now);
        let previous = table.nodes.insert(node, LastHeartbeat { incarnation, at: now });
        if let Some(previous) = previous.filter(|previous| previous.incarnation == incarnation) {
            let delay = now.saturating_duration_since(previous.at + Duration::from_millis(HEARTBEAT_MS));
            table.mean_delay = (table.mean_delay * (DELAY_SAMPLES - 1) + delay) / DELAY_SAMPLES;
        }
    }

    /// Starts the timeout of an incarnation that has just registered, whose first heartbeat may still be in flight.
    pub(crate) fn observe(&self, node: NodeId, incarnation: Incarnation, now: Instant) {
        let mut table = self.lock();
        if table.nodes.get(&node).is_none_or(|last| last.incarnation < incarnation) {
            table.nodes.insert(node, LastHeartbeat { incarnation, at: now });
        }
    }

    /// Extends a timeout by the factor by which heartbeats are late. If all are late, the leader or the network is
    /// overloaded, and nodes that are declared down would add their registrations and inventories to the load.
    ///
    /// *Source*: Dadgar, Phillips and Currey, "Lifeguard: local health awareness for more accurate failure detection", 2018.
    pub(crate) fn adapt(&self, timeout: Duration) -> Duration {
        let lateness = self.lock().mean_delay.div_duration_f64(Duration::from_millis(HEARTBEAT_MS));
        timeout.mul_f64((1.0 + lateness).min(TIMEOUT_FACTOR_MAX.into()))
    }

    /// Advances the detector at each tick of the leader duties. `term` is `None` if this node does not lead.
    pub(crate) fn tick(&self, term: Option<u64>, now: Instant) {
        let mut table = self.lock();
        let Some(term) = term else {
            *table = HeartbeatTable::default();
            return;
        };
        table.start_term(term, now);
        // A long time between two ticks means that this process was paused. Missing heartbeats then do not show that
        // other nodes are down.
        let gap = table.last_tick.map_or(Duration::ZERO, |last| now.saturating_duration_since(last));
        if gap > Duration::from_millis(HEARTBEAT_MS * 3) {
            table.since = Some(now);
        }
        table.last_tick = Some(now);
    }

    /// Returns the time since the last heartbeat of this incarnation, as far as this leader can know. A heartbeat of a
    /// later incarnation counts too, because it has replaced the record of the earlier ones.
    pub(crate) fn time_since_heartbeat(
        &self,
        node: NodeId,
        incarnation: Incarnation,
        now: Instant,
    ) -> Duration {
        let table = self.lock();
        let last = table
            .nodes
            .get(&node)
            .filter(|heartbeat| heartbeat.incarnation >= incarnation)
            .map(|heartbeat| heartbeat.at);
        last.max(table.since).map_or(Duration::ZERO, |last| now.saturating_duration_since(last))
    }

    fn lock(&self) -> MutexGuard<'_, HeartbeatTable> {
        self.0.lock()
    }
}

impl HeartbeatTable {
    fn start_term(&mut self, term: u64, now: Instant) {
        if self.term != Some(term) {
            *self = Self { term: Some(term), since: Some(now), ..Self::default() };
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
        let mut since = self.0.lock();
        let before = std::mem::take(&mut *since);
        since.extend(down.map(|node| (node, before.get(&node).copied().unwrap_or(now))));
    }

    pub(crate) fn down_for(&self, node: NodeId, now: Instant) -> Duration {
        let since = self.0.lock();
        since.get(&node).map_or(Duration::ZERO, |since| now.saturating_duration_since(*since))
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
