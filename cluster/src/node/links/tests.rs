//! The conclusions from given probes, for five nodes of which the first one leads.

use std::time::{Duration, Instant};

use hearth_proto::NodeId;
use hearth_proto::v1::ProbeResult::{
    self, LargePacketsLost, NoNewConnection, Refused, Silent, Slow, Unreachable, Working,
};

use super::diagnosis::{LeaderChange, LinkDiagnosis, NetworkProblems, NodeLabel, ReportedStates};
use super::graph::{LinkGraph, ProbeStreak};

const INTERVAL: Duration = Duration::from_secs(1);
const LEADER: NodeId = NodeId(1);

/// The result of the probes from one node to another, and the seconds of the first and the last one.
type Probes = Option<(ProbeResult, f64, f64)>;

fn lasting(result: ProbeResult) -> Probes {
    Some((result, 0.0, 10.0))
}

fn failing_if(fails: bool, result: ProbeResult) -> Probes {
    lasting(if fails { result } else { Working })
}

fn diagnose_with(states: ReportedStates, probes: impl Fn(u64, u64) -> Probes) -> LinkDiagnosis {
    let start = Instant::now();
    let mut graph = LinkGraph::new(INTERVAL);
    for caller in 1..=5 {
        for target in (1..=5).filter(|target| *target != caller) {
            let Some((result, first, last)) = probes(caller, target) else { continue };
            let [first_at, last_at] = [first, last].map(|seconds| start + INTERVAL.mul_f64(seconds));
            graph.insert(NodeId(caller), NodeId(target), ProbeStreak { result, first_at, last_at });
        }
    }
    LinkDiagnosis::new(graph, LinkGraph::new(INTERVAL), states)
}

fn diagnose(probes: impl Fn(u64, u64) -> Probes) -> LinkDiagnosis {
    diagnose_with(ReportedStates::default(), probes)
}

fn unusable(diagnosis: &LinkDiagnosis) -> Vec<u64> {
    (1..=5).filter(|node| diagnosis.is_unusable(NodeId(*node))).collect()
}

fn successors(diagnosis: &LinkDiagnosis) -> Vec<u64> {
    diagnosis.leader_change(LEADER).successors.iter().map(|node| node.0).collect()
}

fn problems(diagnosis: &LinkDiagnosis, should_report: bool) -> NetworkProblems {
    diagnosis.problems(|node| NodeLabel { text: format!("n{node}"), should_report })
}

fn is_link(caller: u64, target: u64, ends: [u64; 2]) -> bool {
    ends == [caller, target] || ends == [target, caller]
}

#[test]
fn a_faulty_leader_is_named_with_the_direction_and_replaced() {
    for (incoming, outgoing, text) in [
        (Unreachable, Working, "n1 cannot be called"),
        (Working, Unreachable, "n1 cannot call other nodes"),
        (NoNewConnection, Working, "n1 cannot be called on new connections"),
        (Working, NoNewConnection, "n1 cannot call other nodes on new connections"),
        (Unreachable, Unreachable, "n1 cannot be called, and cannot call other nodes"),
        (LargePacketsLost, LargePacketsLost, "n1 loses large packets"),
        (LargePacketsLost, Slow, "n1 has a slow link"),
        (Silent, Working, "n1 is paused or overloaded: it accepts connections, but does not respond"),
    ] {
        let diagnosis = diagnose(|caller, target| match (caller, target) {
            (1, _) => lasting(outgoing),
            (_, 1) => lasting(incoming),
            _ => lasting(Working),
        });
        assert_eq!(unusable(&diagnosis), [1], "{text}");
        assert_eq!(successors(&diagnosis), [2, 3, 4, 5], "{text}");
        let expected = NetworkProblems { hosts: vec![format!("{text} (control port)")], links: Vec::new() };
        assert_eq!(problems(&diagnosis, false), expected);
    }
}

#[test]
fn dead_nodes_do_not_count_against_the_survivors() {
    for first_dead in 2..=5 {
        let diagnosis = diagnose(|caller, target| match (caller < first_dead, target < first_dead) {
            (true, is_alive) => failing_if(!is_alive, Refused),
            (false, _) => None,
        });
        assert!(unusable(&diagnosis).iter().all(|node| *node >= first_dead), "{first_dead}");
        assert_eq!(diagnosis.leader_change(LEADER), LeaderChange::default());
        assert_eq!(problems(&diagnosis, true), NetworkProblems::default(), "their processes have stopped");
    }
}

#[test]
fn reports_from_before_a_crash_or_after_a_return_prove_nothing() {
    let crash = diagnose(|caller, target| match (caller, target) {
        (1, 4 | 5) => Some((Unreachable, 7.0, 10.0)),
        (4 | 5, _) | (_, 4 | 5) => Some((Working, 0.0, 7.7)),
        _ => lasting(Working),
    });
    let comeback = diagnose(|caller, target| match (caller, target) {
        (1, 4 | 5) => Some((Unreachable, 0.0, 9.0)),
        (4 | 5, _) | (_, 4 | 5) => Some((Working, 8.5, 10.0)),
        _ => lasting(Working),
    });
    for diagnosis in [crash, comeback] {
        assert!(!diagnosis.is_unusable(LEADER));
        assert_eq!(diagnosis.leader_change(LEADER), LeaderChange::default());
    }
}

#[test]
fn two_failed_probes_are_no_fault() {
    let diagnosis =
        diagnose(|_, target| if target == 1 { Some((Silent, 9.0, 10.0)) } else { lasting(Working) });
    assert_eq!((unusable(&diagnosis), successors(&diagnosis)), (vec![], vec![]));
    assert_eq!(problems(&diagnosis, false), NetworkProblems::default());
}

#[test]
fn a_cut_link_changes_the_leader_once() {
    let cut = |caller, target| failing_if(is_link(caller, target, [1, 2]), Unreachable);
    let diagnosis = diagnose(cut);
    assert_eq!((unusable(&diagnosis), successors(&diagnosis)), (vec![], vec![3, 4, 5]));
    assert_eq!(diagnosis.leader_change(LEADER).favored, [NodeId(2)]);
    let links = ["n1 cannot call n2 (control port)", "n2 cannot call n1 (control port)"];
    assert_eq!(problems(&diagnosis, false).links, links);

    let states = ReportedStates { favored: [NodeId(2)].into(), ..ReportedStates::default() };
    assert_eq!(successors(&diagnose_with(states, cut)), [0; 0], "node 2 has caused the previous change");
}

#[test]
fn a_node_that_lies_about_any_of_its_links_changes_no_role() {
    for accused_bits in 0..32 {
        let diagnosis = diagnose(|caller, target| {
            failing_if(caller == 2 && accused_bits >> (target - 1) & 1 == 1, Unreachable)
        });
        assert!(unusable(&diagnosis).iter().all(|node| *node == 2), "{accused_bits:b}");
        assert_eq!(successors(&diagnosis), [0; 0], "{accused_bits:b}");
    }
}

#[test]
fn two_faulty_hosts_are_both_named_and_neither_leads() {
    let diagnosis = diagnose(|caller, target| failing_if(target == 1 || caller == 2, Unreachable));
    assert_eq!((unusable(&diagnosis), successors(&diagnosis)), (vec![1, 2], vec![3, 4, 5]));
    let hosts = ["n1 cannot be called (control port)", "n2 cannot call other nodes (control port)"];
    assert_eq!(problems(&diagnosis, false).hosts, hosts);
}

#[test]
fn the_leader_stays_if_no_node_is_reachable() {
    let reporting = (1..=5).map(NodeId).collect();
    let states = ReportedStates { reporting, ..ReportedStates::default() };
    let diagnosis = diagnose_with(states, |_, _| lasting(LargePacketsLost));
    assert_eq!((unusable(&diagnosis), successors(&diagnosis)), (vec![], vec![]));
    assert_eq!(problems(&diagnosis, false).links.len(), 20);
}

#[test]
fn a_leader_with_slow_syncs_yields_only_to_a_faster_node() {
    let with_slow = |nodes: &[u64]| {
        let slow_syncs = nodes.iter().copied().map(NodeId).collect();
        diagnose_with(ReportedStates { slow_syncs, ..ReportedStates::default() }, |_, _| lasting(Working))
    };
    assert_eq!(successors(&with_slow(&[1, 2, 4])), [3, 5]);
    assert_eq!(successors(&with_slow(&[1, 2, 3, 4, 5])), [0; 0]);
}
