//! This node's view of the links between nodes: local probe results and peer reports (INV-GRAY).
//!
//! The state is only in memory and expires within seconds. Each node reports only its own probes.
//! `membership::prober` sends the probes, `graph` attributes failed links to hosts, and `diagnosis` draws
//! the conclusions.

mod diagnosis;
mod graph;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use hearth_proto::v1::{LinkPort, ProbeResult};
use hearth_proto::{Incarnation, NodeId, v1};
use parking_lot::Mutex;

pub use self::diagnosis::NetworkProblems;
pub(crate) use self::diagnosis::{LeaderChange, LinkDiagnosis};
use self::diagnosis::{NodeLabel, ReportedStates};
use self::graph::{LinkGraph, ProbeStreak};
use super::control::ControlState;
use super::groups::LocalGroups;
use crate::config::Tuning;

/// Probe intervals after which a probe or a report is forgotten.
const VALID_INTERVALS: u32 = 6;
/// Links in one report. The report then fits into one packet, and passes a link that loses large ones.
const REPORTED_LINKS_MAX: usize = 40;
/// Nodes that one report names as favored, and that one acknowledgement names as unusable.
const NAMED_NODES_MAX: usize = 8;
/// How long a node's failed links cause no further leader change.
const FAVOR_DURATION: Duration = Duration::from_secs(300);
/// How long a diagnosis is reused. Every heartbeat needs one.
const DIAGNOSIS_AGE_MAX: Duration = Duration::from_millis(100);

/// The table of links.
///
/// Its methods lock the control state, so a caller must not hold that lock.
#[derive(Debug)]
pub(crate) struct Links {
    tuning: Tuning,
    control: Arc<ControlState>,
    groups: Arc<LocalGroups>,
    table: Mutex<LinkTable>,
}

#[derive(Debug, Default)]
struct LinkTable {
    probes: BTreeMap<(LinkPort, NodeId), LocalProbes>,
    reports: BTreeMap<NodeId, ReceivedReport>,
    /// The nodes for which this node has given up a leadership, with the time.
    favored: BTreeMap<NodeId, Instant>,
    /// The nodes whose heartbeats are late, while this node leads.
    late_nodes: Vec<NodeId>,
    /// The unusable directory nodes according to the control leader, with the time of its acknowledgement.
    named_unusable: Option<(Vec<NodeId>, Instant)>,
    diagnosis: Option<(Arc<LinkDiagnosis>, Instant)>,
}

/// This node's latest probes of one port on another node.
#[derive(Debug)]
struct LocalProbes {
    /// See [`boot_tag`].
    boot_tag: u32,
    /// Its result is the median of `latest_results`, because a probe during the end of a fault shows a wrong cause.
    streak: ProbeStreak,
    latest_results: [ProbeResult; 3],
}

#[derive(Debug)]
struct ReceivedReport {
    report: v1::LinkReport,
    source: ReportSource,
    received_at: Instant,
}

/// The message in which a report has arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReportSource {
    /// Another node's probe of this node.
    Request,
    /// The response to a probe of this node.
    Response,
}

impl Links {
    pub(super) fn new(tuning: Tuning, control: Arc<ControlState>, groups: Arc<LocalGroups>) -> Self {
        Self { tuning, control, groups, table: Mutex::default() }
    }

    /// Records the result of this node's probe of `target`, which has started at `started_at`.
    pub(crate) fn record_probe(
        &self,
        port: LinkPort,
        target: &v1::NodeRecord,
        result: ProbeResult,
        started_at: Instant,
    ) {
        let boot_tag = boot_tag(target);
        let key = (port, NodeId(target.node_id));
        let mut streak = ProbeStreak { result, first_at: started_at, last_at: started_at };
        let mut latest_results = [result; 3];

        let mut table = self.lock();
        if let Some(earlier) = table.probes.get(&key)
            && earlier.boot_tag == boot_tag
            && earlier.streak.is_working() == streak.is_working()
        {
            latest_results[1..].copy_from_slice(&earlier.latest_results[..2]);
            streak.first_at = earlier.streak.first_at;
            streak.last_at = started_at.max(earlier.streak.last_at);
            let mut sorted_results = latest_results;
            sorted_results.sort_unstable();
            streak.result = sorted_results[1];
        }
        table.probes.insert(key, LocalProbes { boot_tag, streak, latest_results });
    }

    /// The start of this node's latest probe of `target`, and whether that probe has succeeded.
    pub(crate) fn latest_probe(&self, port: LinkPort, target: NodeId) -> Option<(Instant, bool)> {
        let streak = self.lock().probes.get(&(port, target))?.streak;
        Some((streak.last_at, streak.is_working()))
    }

    /// Replaces the report of another node. Ignores a node that is no member.
    ///
    /// Only a response shows its sender, by the address that this node has called. A request can name any node, so it does
    /// not replace a recent response.
    pub(crate) fn record_report(&self, mut report: v1::LinkReport, source: ReportSource) {
        let node = NodeId(report.node_id);
        if node == self.control.node_id() || self.control.read().node(node).is_none() {
            return;
        }
        report.links = report.links.iter().copied().take(REPORTED_LINKS_MAX).collect();
        report.favored_node_ids = report.favored_node_ids.iter().copied().take(NAMED_NODES_MAX).collect();

        let mut table = self.lock();
        let has_recent_response = table.reports.get(&node).is_some_and(|earlier| {
            earlier.source == ReportSource::Response
                && earlier.received_at.elapsed() < self.tuning.probe_interval() * 3 / 2
        });
        if source == ReportSource::Response || !has_recent_response {
            table.reports.insert(node, ReceivedReport { report, source, received_at: Instant::now() });
        }
    }

    /// Returns this node's report for its peers. `incarnation` is the one under which this process is registered.
    pub(crate) fn report(&self, incarnation: Option<Incarnation>) -> v1::LinkReport {
        let has_slow_syncs = self.groups.slow_sync_duration().is_some();
        let table = self.lock();
        let mut links = Vec::new();
        for (&(port, target), LocalProbes { boot_tag, streak, .. }) in &table.probes {
            links.push(v1::LinkState {
                target_id: target.0,
                port: port.into(),
                boot_tag: *boot_tag,
                incarnation: table.reports.get(&target).map_or(0, |received| received.report.incarnation),
                result: streak.result.into(),
                age_ms: millis(streak.last_at.elapsed()),
                duration_ms: millis(streak.last_at.duration_since(streak.first_at)),
            });
        }
        // Roles depend only on the control port, and a single probe proves little.
        links.sort_by_key(|link| (link.duration_ms == 0, link.port, link.age_ms));
        links.truncate(REPORTED_LINKS_MAX);

        v1::LinkReport {
            node_id: self.control.node_id().0,
            incarnation: incarnation.unwrap_or_default().0,
            links,
            has_slow_syncs,
            favored_node_ids: table.favored.keys().take(NAMED_NODES_MAX).map(|node| node.0).collect(),
        }
    }

    /// Returns the conclusions from all probes and reports that have not expired.
    pub(crate) fn diagnosis(&self) -> Arc<LinkDiagnosis> {
        if let Some((diagnosis, made_at)) = &self.table.lock().diagnosis
            && made_at.elapsed() < DIAGNOSIS_AGE_MAX
        {
            return diagnosis.clone();
        }
        let diagnosis = Arc::new(self.diagnose());
        self.table.lock().diagnosis = Some((diagnosis.clone(), Instant::now()));
        diagnosis
    }

    /// Describes the faulty hosts and the failed links for operators.
    pub(crate) fn problems(&self) -> NetworkProblems {
        let diagnosis = self.diagnosis();
        let control = self.control.read();
        diagnosis.problems(|node| NodeLabel {
            text: format!("{} (node {node})", control.node(node).map_or("", |record| &record.name)),
            should_report: control.has_member(node) || control.serving_incarnation(node).is_none(),
        })
    }

    /// The nodes whose report has just arrived. A node that has crashed leaves this set before its failures are confirmed.
    pub(crate) fn running_nodes(&self) -> BTreeSet<NodeId> {
        let age_max = self.tuning.probe_interval() * 3 / 2;
        let table = self.lock();
        let recent = table.reports.iter().filter(|(_, received)| received.received_at.elapsed() < age_max);
        recent.map(|(node, _)| *node).collect()
    }

    /// Whether `incarnation` of a node has exchanged a probe with this node or another one since `since`.
    pub(crate) fn has_responded(&self, node: NodeId, incarnation: Incarnation, since: Instant) -> bool {
        let table = self.lock();
        if let Some(received) = table.reports.get(&node)
            && received.received_at >= since
        {
            return received.report.incarnation == incarnation.0;
        }
        table.reports.values().any(|received| {
            let of_node = received.report.links.iter().filter(|link| {
                (link.target_id, link.incarnation, link.port()) == (node.0, incarnation.0, LinkPort::Control)
            });
            let mut streaks = of_node.filter_map(|link| received.streak_of(link));
            streaks.any(|streak| streak.is_working() && streak.last_at >= since)
        })
    }

    /// Records that this node gives up a leadership because of its failed links with `nodes`.
    pub(crate) fn record_favored(&self, nodes: &[NodeId]) {
        let now = Instant::now();
        self.lock().favored.extend(nodes.iter().map(|node| (*node, now)));
    }

    /// Replaces the nodes whose heartbeats are late. They are probed before others.
    pub(crate) fn set_late_nodes(&self, nodes: Vec<NodeId>) {
        self.table.lock().late_nodes = nodes;
    }

    /// The nodes whose heartbeats are late.
    pub(crate) fn late_nodes(&self) -> Vec<NodeId> {
        self.table.lock().late_nodes.clone()
    }

    /// Records the unusable directory nodes that the control leader has named in an acknowledgement.
    pub(crate) fn record_named_unusable(&self, node_ids: &[u64]) {
        let nodes = node_ids.iter().take(NAMED_NODES_MAX).copied().map(NodeId).collect();
        self.table.lock().named_unusable = Some((nodes, Instant::now()));
    }

    /// Whether this node should follow a directory node other than `node`, because `node` is unusable or the link to it has
    /// failed. A storage node in a large cluster rarely probes, so the control leader's report counts too.
    pub(crate) fn should_avoid(&self, node: NodeId) -> bool {
        let is_named = self.lock().named_unusable.as_ref().is_some_and(|(nodes, _)| nodes.contains(&node));
        let diagnosis = self.diagnosis();
        is_named || diagnosis.is_unusable(node) || diagnosis.has_failed(self.control.node_id(), node)
    }

    fn diagnose(&self) -> LinkDiagnosis {
        let own_id = self.control.node_id();
        let mut states = ReportedStates::default();
        states.reporting.insert(own_id);
        if self.groups.slow_sync_duration().is_some() {
            states.slow_syncs.insert(own_id);
        }

        let control = self.control.read();
        let mut control_graph = LinkGraph::new(self.tuning.probe_interval());
        let mut data_graph = LinkGraph::new(self.tuning.probe_interval());
        let mut insert = |port, caller, target, probed_tag, streak: ProbeStreak| {
            // Probes of an earlier process show nothing about a node that has restarted.
            let is_current = control.node(target).is_some_and(|record| boot_tag(record) == probed_tag);
            if is_current && caller != target && streak.last_at.elapsed() < self.validity() {
                let graph = if port == LinkPort::Data { &mut data_graph } else { &mut control_graph };
                graph.insert(caller, target, streak);
            }
        };

        let table = self.lock();
        for (&(port, target), probes) in &table.probes {
            insert(port, own_id, target, probes.boot_tag, probes.streak);
        }
        for (&caller, received) in &table.reports {
            for link in &received.report.links {
                if let Some(streak) = received.streak_of(link) {
                    insert(link.port(), caller, NodeId(link.target_id), link.boot_tag, streak);
                }
            }
            states.reporting.insert(caller);
            states.favored.extend(received.report.favored_node_ids.iter().copied().map(NodeId));
            if received.report.has_slow_syncs {
                states.slow_syncs.insert(caller);
            }
        }
        drop((table, control));
        LinkDiagnosis::new(control_graph, data_graph, states)
    }

    fn validity(&self) -> Duration {
        self.tuning.probe_interval() * VALID_INTERVALS
    }

    /// Locks the table, and removes what has expired.
    fn lock(&self) -> parking_lot::MutexGuard<'_, LinkTable> {
        let now = Instant::now();
        let is_valid = |at: Instant| now.saturating_duration_since(at) < self.validity();
        let mut table = self.table.lock();
        table.probes.retain(|_, probes| is_valid(probes.streak.last_at));
        table.reports.retain(|_, received| is_valid(received.received_at));
        table.favored.retain(|_, at| now.saturating_duration_since(*at) < FAVOR_DURATION);
        table.named_unusable.take_if(|(_, at)| !is_valid(*at));
        table
    }
}

impl ReceivedReport {
    /// Converts a reported link to the local clock. Returns `None` for a port or result from a newer version.
    fn streak_of(&self, link: &v1::LinkState) -> Option<ProbeStreak> {
        if link.port() == LinkPort::Unspecified || link.result() == ProbeResult::Unspecified {
            return None;
        }
        let last_at = self.received_at.checked_sub(Duration::from_millis(link.age_ms.into()))?;
        let first_at = last_at.checked_sub(Duration::from_millis(link.duration_ms.into()))?;
        Some(ProbeStreak { result: link.result(), first_at, last_at })
    }
}

/// Returns a short number that identifies the registered process of a node.
fn boot_tag(node: &v1::NodeRecord) -> u32 {
    crc32fast::hash(&node.boot_id)
}

fn millis(duration: Duration) -> u32 {
    u32::try_from(duration.as_millis()).unwrap_or(u32::MAX)
}
