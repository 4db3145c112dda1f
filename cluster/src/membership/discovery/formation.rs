//! Decides when nodes without a cluster form one: a pure function of the seeds' responses.
//!
//! A node that has found enough nodes and seeds is a candidate. It leaves the formation to another candidate if that one has
//! a lower uuid, or if the node itself is not a seed. Otherwise it asks its seeds for a hold: the promise to consent to no
//! other cluster for some time. It needs holds from all seeds that respond, and from more than half of all seeds, so two
//! nodes with a common seed or with equal lists cannot both succeed.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use hearth_proto::planted_bug;

use super::{SEED_CALL_INTERVAL, SeedFailure};

/// How long a new node waits for calls before it forms a cluster. Members call their seeds twice in this time, so seeds
/// that have lost their disks learn of the cluster.
pub(super) const LISTEN_TIME: Duration = SEED_CALL_INTERVAL.saturating_mul(2);
/// How long a new node waits for all its seeds, because a silent one may belong to a cluster. Later, more than half of
/// them suffice.
pub(super) const ALL_SEEDS_TIME: Duration = Duration::from_secs(10);

const _: () = assert!(
    LISTEN_TIME.as_millis() < ALL_SEEDS_TIME.as_millis(),
    "a node must wait longer if a seed is silent than if all seeds answer"
);

/// A node without a cluster, as it introduced itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct FreshNode {
    pub(super) uuid: Vec<u8>,
    pub(super) name: String,
    pub(super) expected_nodes: u32,
    /// Whether the node has granted the asking node a hold: the promise to consent to no other cluster for some time.
    pub(super) holds: bool,
    /// Whether the node has found enough nodes and seeds to form a cluster.
    pub(super) is_candidate: bool,
}

/// What a node without a cluster knows after it has asked its seeds, none of which belongs to a cluster.
#[derive(Debug)]
pub(super) struct SeedView {
    /// This node. Its `holds` is false if it has promised another node to form no cluster.
    pub(super) own: FreshNode,
    /// The nodes without a cluster that responded at the seeds' addresses. This node may be among them.
    pub(super) fresh: Vec<FreshNode>,
    pub(super) failures: Vec<SeedFailure>,
    /// Whether any node has called this one as its seed.
    pub(super) is_seed: bool,
    /// Time since this node started serving calls.
    pub(super) waited: Duration,
}

/// What a node without a cluster does next.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Decision {
    /// Every condition is met: this node forms the cluster.
    Form,
    /// This node asks its seeds for their promise to consent to no other cluster.
    RequestHolds,
    Wait(WaitReason),
}

/// What a node without a cluster waits for. The text names the fix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WaitReason {
    /// No seed responds.
    NoResponse(Vec<SeedFailure>),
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
        /// Seeds that did not respond.
        failures: Vec<SeedFailure>,
    },
    /// Too few seeds respond: forming a cluster needs more than half of them.
    FewSeeds(Vec<SeedFailure>),
    /// This node could form a cluster, but the members of an existing one may still call.
    Listening,
    /// A cluster has this node as a seed, but does not admit it.
    ClusterExists {
        /// The address of a member.
        member: String,
        /// Why the node is not admitted.
        detail: String,
    },
    /// The seeds belong to two clusters, and the settings of this node choose neither.
    TwoClusters {
        /// A seed with its cluster.
        one: String,
        /// A seed with the other cluster.
        other: String,
    },
    /// Another node forms the cluster.
    AnotherForms {
        /// The name of that node.
        name: String,
    },
    /// A running cluster node already has this node's name.
    NameTaken {
        /// Names both nodes and the fix.
        detail: String,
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
            Self::NoResponse(failures) => {
                write!(f, "no seed responds; check --join and that hearthd runs there")?;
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
                write!(
                    f,
                    "a cluster is formed once more than half of the seeds respond, and in the first {ALL_SEEDS_TIME:?} all"
                )?;
                write_failures(f, failures)
            }
            Self::Listening => f.write_str(
                "the expected nodes have found each other, and wait for calls of an existing cluster",
            ),
            Self::ClusterExists { member, detail } => write!(
                f,
                "{member} belongs to a cluster that has this node as a seed, so no second cluster is formed. If the majority \
                 of its voters is lost, use `hearth recover` on a remaining directory node; to start a new cluster, stop its \
                 nodes. The last attempt to join: {detail}"
            ),
            Self::TwoClusters { one, other } => write!(
                f,
                "the seeds belong to different clusters: {one}, and {other}; remove one from --join, or choose one with \
                 --cluster-name"
            ),
            Self::AnotherForms { name } => write!(f, "{name} forms the cluster"),
            Self::NameTaken { detail } | Self::NotAdmitted { detail } => f.write_str(detail),
        }
    }
}

/// Appends each seed that has failed, with its cause, to a message.
fn write_failures(f: &mut fmt::Formatter<'_>, failures: &[SeedFailure]) -> fmt::Result {
    for failure in failures {
        write!(f, "; {failure}")?;
    }
    Ok(())
}

impl SeedView {
    /// Decides whether this node forms the cluster now, waits, or first asks its seeds for holds. A hold is a node's promise
    /// to consent to no other cluster for some time, and this node needs one from itself and from every seed that has
    /// responded.
    pub(super) fn decide(&self) -> Decision {
        let partners = match self.find_partners() {
            Ok(partners) => partners,
            Err(reason) => return Decision::Wait(reason),
        };
        if let Err(reason) = self.check_search_is_complete(partners.len()) {
            return Decision::Wait(reason);
        }
        planted_bug!(NonSeedForms => if !self.is_seed { return Decision::Form; });

        if let Some(candidate) = partners.iter().find(|partner| self.yields_to(partner)) {
            return Decision::Wait(WaitReason::AnotherForms { name: candidate.name.clone() });
        }
        let has_all_holds = self.own.holds && self.fresh.iter().all(|node| node.holds);
        if has_all_holds { Decision::Form } else { Decision::RequestHolds }
    }

    /// Returns the other nodes with which this node would form a cluster, ordered by uuid.
    ///
    /// # Errors
    /// The reason to wait if no seed responds, or if the nodes' settings allow no formation.
    fn find_partners(&self) -> Result<Vec<&FreshNode>, WaitReason> {
        if self.fresh.is_empty() {
            return Err(WaitReason::NoResponse(self.failures.clone()));
        }

        // A node may have responded at several addresses.
        let mut others_by_uuid = BTreeMap::new();
        for node in &self.fresh {
            if node.uuid != self.own.uuid {
                others_by_uuid.insert(&node.uuid, node);
            }
        }

        // Nodes that expect no number of nodes only join clusters, so they do not take part in forming one.
        if self.own.expected_nodes == 0 {
            let reason =
                if others_by_uuid.is_empty() { WaitReason::OnlyItself } else { WaitReason::NoCluster };
            return Err(reason);
        }
        let partners: Vec<&FreshNode> =
            others_by_uuid.into_values().filter(|node| node.expected_nodes != 0).collect();

        if let Some(node) = partners.iter().find(|node| node.expected_nodes != self.own.expected_nodes) {
            return Err(WaitReason::ExpectedNodesDiffer {
                own: self.own.expected_nodes,
                name: node.name.clone(),
                other: node.expected_nodes,
            });
        }
        Ok(partners)
    }

    /// Checks that enough nodes and seeds have responded, and that an existing cluster has had the time to call this node.
    /// `partner_count` is the number of other nodes that would form the cluster with this one. The error is the reason to
    /// keep waiting.
    fn check_search_is_complete(&self, partner_count: usize) -> Result<(), WaitReason> {
        planted_bug!(ExpectedNodesIgnored => return self.check_most_seeds_answer());

        let found = partner_count + 1;
        let expected = self.own.expected_nodes;
        if found < expected as usize {
            if partner_count == 0 && self.failures.is_empty() {
                return Err(WaitReason::OnlyItself);
            }
            return Err(WaitReason::TooFewNodes { found, expected, failures: self.failures.clone() });
        }

        self.check_most_seeds_answer()?;
        if !self.failures.is_empty() && self.waited < ALL_SEEDS_TIME {
            return Err(WaitReason::FewSeeds(self.failures.clone()));
        }
        if self.waited < LISTEN_TIME {
            return Err(WaitReason::Listening);
        }
        Ok(())
    }

    /// Checks that more than half the seeds respond, so that two halves cannot both form a cluster (INV-MEMBER).
    fn check_most_seeds_answer(&self) -> Result<(), WaitReason> {
        if self.fresh.len() <= self.failures.len() {
            return Err(WaitReason::FewSeeds(self.failures.clone()));
        }
        Ok(())
    }

    /// Whether this node leaves the formation to another node. A node that is no seed yields to every candidate, and a
    /// seed only to candidates with a lower uuid.
    fn yields_to(&self, other: &FreshNode) -> bool {
        other.is_candidate && (!self.is_seed || other.uuid < self.own.uuid)
    }
}

impl Decision {
    /// Whether the node has found enough nodes and seeds to form a cluster.
    pub(super) fn is_candidate(&self) -> bool {
        matches!(
            self,
            Self::Form
                | Self::RequestHolds
                | Self::Wait(WaitReason::Listening | WaitReason::AnotherForms { .. })
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(number: u8, expected_nodes: u32, holds: bool) -> FreshNode {
        FreshNode {
            uuid: vec![number; 16],
            name: format!("n{number}"),
            expected_nodes,
            holds,
            is_candidate: true,
        }
    }

    fn decide(own: u8, expected_nodes: u32, fresh: &[FreshNode], failure_count: usize) -> Decision {
        let failure = |number| SeedFailure { seed: format!("s{number}"), detail: "refused".into() };
        SeedView {
            own: node(own, expected_nodes, true),
            fresh: fresh.to_vec(),
            failures: (0..failure_count).map(failure).collect(),
            is_seed: fresh.iter().any(|node| node.uuid[0] == own),
            waited: ALL_SEEDS_TIME,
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
        assert!(matches!(waits(decide(1, 3, &[], 3)), WaitReason::NoResponse(_)));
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

    #[test]
    fn a_node_outside_the_seeds_forms_the_cluster_only_if_no_seed_can() {
        let mut seeds = [2, 3].map(|number| node(number, 3, true));
        assert_eq!(waits(decide(1, 3, &seeds, 0)), WaitReason::AnotherForms { name: "n2".into() });
        for seed in &mut seeds {
            seed.is_candidate = false;
        }
        assert_eq!(decide(9, 3, &seeds, 0), Decision::Form);
    }
}
