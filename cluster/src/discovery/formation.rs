//! Decides when nodes without a cluster form one: a pure function of what the seeds answered.
//!
//! Of the nodes that have found each other, the node with the lowest uuid forms the cluster, and the others join it.
//! That node first asks all others to promise that they form no cluster for some time. Two nodes cannot succeed at the
//! same time, because each needs this promise from more than half of the seeds.

use std::collections::BTreeMap;
use std::fmt;

use super::SeedFailure;
use crate::planted_bugs::PlantedBug;

/// A node without a cluster, as it introduced itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct FreshNode {
    pub(super) uuid: Vec<u8>,
    pub(super) name: String,
    pub(super) expected_nodes: u32,
    /// Whether the node has promised the asking node to form no cluster for some time.
    pub(super) holds: bool,
}

/// What a node without a cluster knows after it has asked its seeds, none of which belongs to a cluster.
#[derive(Debug)]
pub(super) struct SeedView {
    /// This node. Its `holds` is false if it has promised another node to form no cluster.
    pub(super) own: FreshNode,
    /// The nodes without a cluster that answered at the seeds' addresses. This node may be among them.
    pub(super) fresh: Vec<FreshNode>,
    pub(super) failures: Vec<SeedFailure>,
}

/// What a node without a cluster does next.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Decision {
    /// Every condition is met: this node forms the cluster.
    Form,
    /// This node asks the others to form no cluster.
    RequestHolds,
    Wait(WaitReason),
}

/// What a node without a cluster waits for. The text names the fix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WaitReason {
    /// No seed answers.
    NoAnswer(Vec<SeedFailure>),
    /// The only node behind the seeds is this one.
    OnlyItself,
    /// The seeds belong to no cluster, and this node only joins one.
    NoCluster,
    /// Another node expects another number of nodes.
    ExpectedNodesDiffer {
        /// What this node expects.
        own: u32,
        /// The other node.
        name: String,
        /// What the other node expects.
        other: u32,
    },
    /// Too few nodes have found each other.
    TooFewNodes {
        /// Nodes found, with this one.
        found: usize,
        /// Nodes expected.
        expected: u32,
        /// Seeds without an answer.
        failures: Vec<SeedFailure>,
    },
    /// Too few seeds answer: forming a cluster needs more than half of them.
    FewSeeds(Vec<SeedFailure>),
    /// Another node forms the cluster.
    AnotherForms {
        /// The name of that node.
        name: String,
    },
    /// A cluster exists, but cannot admit this node at the moment.
    NotAdmitted {
        /// The cause.
        detail: String,
    },
}

impl fmt::Display for WaitReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoAnswer(failures) => {
                write!(f, "no seed answers; check --join and that hearthd runs there")?;
                write_failures(f, failures)
            }
            Self::OnlyItself => write!(
                f,
                "--join leads only to this node; add the addresses of other nodes, or use --expect 1 for a cluster \
                 of one node"
            ),
            Self::NoCluster => write!(
                f,
                "the seeds belong to no cluster yet; start the first node without --join, or start all nodes with \
                 --expect and their number"
            ),
            Self::ExpectedNodesDiffer { own, name, other } => write!(
                f,
                "this node has --expect {own}, but {name} has --expect {other}; start all nodes with the same number"
            ),
            Self::TooFewNodes { found, expected, failures } => {
                write!(f, "{found} of {expected} expected nodes have found each other")?;
                write_failures(f, failures)
            }
            Self::FewSeeds(failures) => {
                write!(f, "a cluster is formed once more than half of the seeds answer")?;
                write_failures(f, failures)
            }
            Self::AnotherForms { name } => write!(f, "{name} forms the cluster"),
            Self::NotAdmitted { detail } => f.write_str(detail),
        }
    }
}

fn write_failures(f: &mut fmt::Formatter<'_>, failures: &[SeedFailure]) -> fmt::Result {
    failures.iter().try_for_each(|failure| write!(f, "; {failure}"))
}

impl SeedView {
    pub(super) fn decide(self) -> Decision {
        let Self { own, fresh, failures } = self;
        let answered = fresh.len();
        let mut others: BTreeMap<&[u8], &FreshNode> =
            fresh.iter().filter(|node| node.uuid != own.uuid).map(|node| (&node.uuid[..], node)).collect();
        if answered == 0 {
            return Decision::Wait(WaitReason::NoAnswer(failures));
        }
        if own.expected_nodes == 0 {
            let reason = if others.is_empty() { WaitReason::OnlyItself } else { WaitReason::NoCluster };
            return Decision::Wait(reason);
        }
        // Nodes that expect no number of nodes only join clusters, so they do not take part in forming one.
        others.retain(|_, node| node.expected_nodes != 0);
        if let Some(node) = others.values().find(|node| node.expected_nodes != own.expected_nodes) {
            return Decision::Wait(WaitReason::ExpectedNodesDiffer {
                own: own.expected_nodes,
                name: node.name.clone(),
                other: node.expected_nodes,
            });
        }
        let found = others.len() + 1;
        if found < own.expected_nodes as usize && !PlantedBug::ExpectedNodesIgnored.is_on() {
            let reason = match (others.is_empty(), failures.is_empty()) {
                (true, true) => WaitReason::OnlyItself,
                _ => WaitReason::TooFewNodes { found, expected: own.expected_nodes, failures },
            };
            return Decision::Wait(reason);
        }
        if answered <= failures.len() {
            return Decision::Wait(WaitReason::FewSeeds(failures));
        }
        if let Some((_, lowest)) = others.first_key_value().filter(|(uuid, _)| ***uuid < own.uuid[..]) {
            return Decision::Wait(WaitReason::AnotherForms { name: lowest.name.clone() });
        }
        let consents = |node: &FreshNode| match node.uuid == own.uuid {
            true => own.holds,
            false => node.holds,
        };
        let consenting = fresh.iter().filter(|node| consents(node)).count();
        let consenting_nodes = usize::from(own.holds) + others.values().filter(|node| node.holds).count();
        let has_majority = consenting * 2 > answered + failures.len();
        let has_all =
            consenting_nodes >= own.expected_nodes as usize || PlantedBug::ExpectedNodesIgnored.is_on();
        if own.holds && has_majority && has_all { Decision::Form } else { Decision::RequestHolds }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(number: u8, expected_nodes: u32, holds: bool) -> FreshNode {
        FreshNode { uuid: vec![number; 16], name: format!("n{number}"), expected_nodes, holds }
    }

    fn decide(own: u8, expected_nodes: u32, fresh: &[FreshNode], failure_count: usize) -> Decision {
        let failure = |number| SeedFailure { seed: format!("s{number}"), detail: "refused".into() };
        SeedView {
            own: node(own, expected_nodes, true),
            fresh: fresh.to_vec(),
            failures: (0..failure_count).map(failure).collect(),
        }
        .decide()
    }

    fn waits(decision: Decision) -> WaitReason {
        match decision {
            Decision::Wait(reason) => reason,
            other => panic!("{other:?} instead of a wait"),
        }
    }

    #[test]
    fn the_lowest_of_the_expected_nodes_forms_the_cluster_with_their_consent() {
        let silent = [1, 2, 3].map(|number| node(number, 3, false));
        assert_eq!(decide(1, 3, &silent, 0), Decision::RequestHolds);
        let consenting = [1, 2, 3].map(|number| node(number, 3, true));
        assert_eq!(decide(1, 3, &consenting, 0), Decision::Form);
        let reason = waits(decide(2, 3, &consenting, 0));
        assert_eq!(reason, WaitReason::AnotherForms { name: "n1".into() });
        let mut partly = consenting.clone();
        partly[2].holds = false;
        assert_eq!(decide(1, 3, &partly, 0), Decision::RequestHolds, "every expected node has to consent");
    }

    #[test]
    fn too_few_nodes_or_seeds_form_no_cluster() {
        let pair = [1, 2].map(|number| node(number, 3, true));
        assert!(matches!(
            waits(decide(1, 3, &pair, 1)),
            WaitReason::TooFewNodes { found: 2, expected: 3, .. }
        ));
        let trio = [1, 2, 3].map(|number| node(number, 3, true));
        assert!(
            matches!(waits(decide(1, 3, &trio, 3)), WaitReason::FewSeeds(_)),
            "half of the seeds are silent"
        );
        assert_eq!(decide(1, 3, &trio, 2), Decision::Form);
        assert!(matches!(waits(decide(1, 3, &[], 3)), WaitReason::NoAnswer(_)));
    }

    #[test]
    fn two_halves_of_the_seeds_never_both_form_a_cluster() {
        // Six nodes of which three are expected: each node sees only some of the others.
        for own in 1..=6_u8 {
            for seen in 0..64_u32 {
                let fresh: Vec<_> = (1..=6_u8)
                    .filter(|number| *number == own || seen & (1 << (number - 1)) != 0)
                    .map(|number| node(number, 3, true))
                    .collect();
                let failures = 6 - fresh.len();
                if decide(own, 3, &fresh, failures) == Decision::Form {
                    assert!(fresh.len() > 3, "node {own} formed a cluster with {fresh:?}");
                }
            }
        }
    }

    #[test]
    fn wrong_settings_have_distinct_reasons() {
        let alone = [node(1, 3, true)];
        assert_eq!(waits(decide(1, 3, &alone, 0)), WaitReason::OnlyItself);
        assert_eq!(waits(decide(1, 0, &alone, 0)), WaitReason::OnlyItself);
        assert_eq!(decide(1, 1, &alone, 0), Decision::Form, "a cluster of one node");
        assert_eq!(waits(decide(1, 0, &[node(2, 0, true)], 0)), WaitReason::NoCluster);
        let reason = waits(decide(1, 3, &[node(1, 3, true), node(2, 5, true)], 1));
        assert_eq!(reason, WaitReason::ExpectedNodesDiffer { own: 3, name: "n2".into(), other: 5 });
    }
}
