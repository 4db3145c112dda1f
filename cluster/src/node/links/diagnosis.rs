//! Probe diagnosis: which nodes must hold no role, which node should lead instead, and what operators see.

use std::collections::{BTreeMap, BTreeSet};

use hearth_proto::NodeId;
use hearth_proto::v1::ProbeResult;

use super::graph::{LinkGraph, WITNESSES_MIN};

/// The state of the links at one moment, as this node knows it.
#[derive(Debug)]
pub(crate) struct LinkDiagnosis {
    control: LinkGraph,
    data: LinkGraph,
    /// The nodes with a faulty control port, or with slow syncs.
    unusable: BTreeSet<NodeId>,
    /// The nodes for which another node has recently given up a leadership.
    favored: BTreeSet<NodeId>,
    /// The nodes whose reports arrive, and this node.
    reporting: BTreeSet<NodeId>,
}

/// What the reports of the nodes state besides their links.
#[derive(Debug, Default)]
pub(super) struct ReportedStates {
    pub(super) slow_syncs: BTreeSet<NodeId>,
    pub(super) favored: BTreeSet<NodeId>,
    pub(super) reporting: BTreeSet<NodeId>,
}

/// The reason for a leader to give up its role, and the nodes that would serve better.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct LeaderChange {
    /// The best one first. Empty if the leader should stay.
    pub(crate) successors: Vec<NodeId>,
    /// The nodes whose failed links cause the change, if the leader works with the others.
    pub(crate) favored: Vec<NodeId>,
}

/// Network faults, as messages for operators.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NetworkProblems {
    /// Each faulty host, with the direction and the port.
    pub hosts: Vec<String>,
    /// Each failed link between hosts that work otherwise.
    pub links: Vec<String>,
}

/// How a node is shown.
pub(super) struct NodeLabel {
    pub(super) text: String,
    /// Whether missing reports suggest that the node does not run: it is a directory node, or is down. Other nodes report
    /// only when they can be called.
    pub(super) should_report: bool,
}

impl LinkDiagnosis {
    pub(super) fn new(control: LinkGraph, data: LinkGraph, reported: ReportedStates) -> Self {
        let ReportedStates { slow_syncs: mut unusable, favored, reporting } = reported;
        unusable.extend(control.nodes().filter(|node| control.is_faulty(*node)));
        Self { control, data, unusable, favored, reporting }
    }

    /// Whether a node must hold no role, because the other nodes cannot use it.
    pub(crate) fn is_unusable(&self, node: NodeId) -> bool {
        self.unusable.contains(&node)
    }

    /// Whether the control port of a node is faulty.
    pub(crate) fn has_network_fault(&self, node: NodeId) -> bool {
        self.control.is_faulty(node)
    }

    pub(crate) fn unusable_nodes(&self) -> impl Iterator<Item = NodeId> {
        self.unusable.iter().copied()
    }

    /// Whether the probes from `caller` to the control port of `target` keep failing.
    pub(crate) fn has_failed(&self, caller: NodeId, target: NodeId) -> bool {
        self.control.failure(caller, target).is_some()
    }

    /// The number of usable nodes with which the latest probe of `node` has failed.
    pub(crate) fn doubtful_link_count(&self, node: NodeId) -> usize {
        let usable = self.control.neighbours(node).filter(|other| !self.is_unusable(*other));
        usable.filter(|other| self.control.is_doubtful(node, *other)).count()
    }

    /// The nodes at either end of a link whose latest probe has failed, on any port, unless the other end is faulty.
    pub(crate) fn suspects(&self) -> BTreeSet<NodeId> {
        let mut suspects = BTreeSet::new();
        for graph in [&self.control, &self.data] {
            for other in graph.nodes().filter(|other| !graph.is_faulty(*other)) {
                suspects.extend(graph.neighbours(other).filter(|node| graph.is_doubtful(*node, other)));
            }
        }
        suspects
    }

    /// Returns the nodes to which `leader` should pass its role (INV-GRAY).
    ///
    /// An unusable leader yields to any node that has proven usable. A leader with a few failed links yields only to a node
    /// that reaches their other ends. It does so neither on a single node's report, nor for a node that has caused the
    /// previous change, so a faulty node cannot make the role rotate.
    pub(crate) fn leader_change(&self, leader: NodeId) -> LeaderChange {
        let graph = &self.control;
        let is_proven = |node: &NodeId| !self.is_unusable(*node) && graph.has_working_link(*node);
        let mut successors: Vec<NodeId> =
            graph.nodes().filter(|node| *node != leader).filter(is_proven).collect();
        successors.sort_by_key(|node| self.doubtful_link_count(*node));
        if self.is_unusable(leader) {
            return LeaderChange { successors, favored: Vec::new() };
        }

        let mut favored = graph.witnesses(leader);
        favored.retain(|witness| !self.is_unusable(*witness) && !self.favored.contains(witness));
        let has_own_evidence = favored.iter().any(|witness| self.has_failed(leader, *witness));
        if !has_own_evidence && favored.len() < WITNESSES_MIN {
            return LeaderChange::default();
        }

        successors.retain(|successor| {
            let has_witness = graph.witnesses(*successor).iter().any(|witness| !self.is_unusable(*witness));
            !has_witness && favored.iter().all(|witness| graph.reaches_witness(*successor, *witness, leader))
        });
        LeaderChange { successors, favored }
    }

    /// Describes the faulty hosts, and the failed links that no faulty host explains.
    pub(super) fn problems(&self, label_of: impl Fn(NodeId) -> NodeLabel) -> NetworkProblems {
        let mut hosts = PortsByProblem::default();
        let mut links = PortsByProblem::default();
        for (graph, port) in [(&self.control, "control"), (&self.data, "data")] {
            let faulty: BTreeSet<NodeId> = graph.nodes().filter(|node| graph.is_faulty(*node)).collect();
            for &node in &faulty {
                let label = label_of(node);
                let calls = HostSymptoms::of(graph, node, &faulty);
                let is_absent = label.should_report && !self.reporting.contains(&node);
                let words = match calls.incoming {
                    // A host that refuses connections and sends nothing has a stopped process, and no network fault.
                    Some(ProbeResult::Refused) if is_absent => continue,
                    Some(ProbeResult::Unreachable) if is_absent => {
                        "cannot be called, and may be switched off"
                    }
                    _ => calls.describe(),
                };
                hosts.add(format!("{} {words}", label.text), port);
            }

            let is_running = |node| self.reporting.contains(&node) || graph.has_working_link(node);
            let is_healthy = |node: &NodeId| is_running(*node) && !faulty.contains(node);
            for caller in graph.nodes().filter(is_healthy) {
                for target in graph.neighbours(caller).filter(is_healthy) {
                    let Some(failure) = graph.failure(caller, target) else { continue };
                    let verb = describe_link(failure.result);
                    links.add(format!("{} {verb} {}", label_of(caller).text, label_of(target).text), port);
                }
            }
        }
        NetworkProblems { hosts: hosts.into_sentences(), links: links.into_sentences() }
    }
}

/// The failures of the calls to a faulty host and from it. Each is the mildest among its links, because congestion makes
/// some probes look worse than their cause.
struct HostSymptoms {
    incoming: Option<ProbeResult>,
    outgoing: Option<ProbeResult>,
}

impl HostSymptoms {
    /// Collects the failures of `node` with hosts that are not `faulty` themselves. If there are none, its witnesses count.
    fn of(graph: &LinkGraph, node: NodeId, faulty: &BTreeSet<NodeId>) -> Self {
        let mut others = graph.witnesses(node);
        if others.iter().any(|other| !faulty.contains(other)) {
            others.retain(|other| !faulty.contains(other));
        }
        let incoming = others.iter().filter_map(|other| graph.failure(*other, node));
        let outgoing = others.iter().filter_map(|other| graph.failure(node, *other));
        Self {
            incoming: incoming.map(|failure| failure.result).max(),
            outgoing: outgoing.map(|failure| failure.result).max(),
        }
    }

    fn describe(&self) -> &'static str {
        use ProbeResult::{LargePacketsLost, NoNewConnection, Silent, Slow};
        match (self.incoming.max(self.outgoing), self.incoming, self.outgoing) {
            (Some(Slow), ..) => "has a slow link",
            (Some(LargePacketsLost), ..) => "loses large packets",
            (_, Some(Silent), _) => "is paused or overloaded: it accepts connections, but does not respond",
            (_, Some(NoNewConnection), None) => "cannot be called on new connections",
            (_, None, Some(NoNewConnection)) => "cannot call other nodes on new connections",
            (_, Some(_), Some(_)) => "cannot be called, and cannot call other nodes",
            (_, Some(_), None) => "cannot be called",
            (_, None, _) => "cannot call other nodes",
        }
    }
}

/// Returns the words between the caller and the target in the description of a failed link.
fn describe_link(result: ProbeResult) -> &'static str {
    match result {
        ProbeResult::Slow => "has a slow link to",
        ProbeResult::LargePacketsLost => "loses large packets to",
        ProbeResult::NoNewConnection => "cannot open new connections to",
        _ => "cannot call",
    }
}

/// Descriptions of problems, each with the ports that have it.
#[derive(Default)]
struct PortsByProblem(BTreeMap<String, Vec<&'static str>>);

impl PortsByProblem {
    fn add(&mut self, problem: String, port: &'static str) {
        self.0.entry(problem).or_default().push(port);
    }

    fn into_sentences(self) -> Vec<String> {
        self.0
            .into_iter()
            .map(|(problem, ports)| format!("{problem} ({} port)", ports.join(" and ")))
            .collect()
    }
}
