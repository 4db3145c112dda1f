//! The cluster that a new node should join. Its seeds only indicate where to look, because their addresses may have been
//! reassigned to other clusters (INV-MEMBER).

use hearth_proto::{ClusterId, ClusterLabel, ClusterName, v1};

use super::formation::WaitReason;
use crate::error::JoinError;

/// What a node without a cluster knows about the one that it should belong to.
#[derive(Debug)]
pub(super) struct WantedCluster {
    /// The id from `--cluster-id`, or of the cluster that the node was in before.
    pub(super) id: Option<ClusterId>,
    /// The name from `--cluster-name`.
    pub(super) name: Option<ClusterName>,
    /// The name that the node's seeds would give a new cluster.
    pub(super) seeds_name: ClusterName,
}

/// A cluster member that has responded at a seed address, or has called this node.
#[derive(Clone, Debug)]
pub(super) struct SeedMember {
    pub(super) address: String,
    pub(super) cluster: ClusterLabel,
    /// The name that the member's seeds would give a new cluster.
    seeds_name: ClusterName,
    /// Whether the member has responded that its cluster admits no nodes.
    pub(super) is_suspended: bool,
}

/// Whether a member belongs to the wanted cluster.
#[derive(Debug)]
pub(super) enum Relation {
    /// The member's cluster has the wanted id or name, or the member has the same seeds as this node.
    Related,
    /// This node has no id and no name to compare. It joins the member's cluster if its seeds lead to no other one.
    Unknown,
    /// The member's cluster has another id or name than the wanted one.
    Stranger(JoinError),
}

impl WantedCluster {
    /// Compares a member's cluster with the wanted one: by id and name if either is known, and otherwise by the seeds.
    pub(super) fn relation_to(&self, member: &SeedMember) -> Relation {
        let seed = member.address.clone();
        let found = &member.cluster;
        if let Some(expected) = self.id
            && expected != found.id
        {
            return Relation::Stranger(JoinError::OtherCluster { seed, found: found.id, expected });
        }
        if let Some(expected) = &self.name
            && *expected != found.name
        {
            let error =
                JoinError::OtherClusterName { seed, found: found.clone(), expected: expected.clone() };
            return Relation::Stranger(error);
        }
        if self.id.is_some() || self.name.is_some() {
            return Relation::Related;
        }

        // The seeds of a cluster may have changed since they gave it its name.
        if found.name == self.seeds_name || member.seeds_name == self.seeds_name {
            return Relation::Related;
        }
        Relation::Unknown
    }

    /// Whether a member that calls this node as its seed belongs to the wanted cluster. The call alone does not show
    /// that, because any cluster may have this node's address among its seeds.
    ///
    /// `has_consented` is true if this node has consented to a cluster that the caller was about to form.
    pub(super) fn accepts_caller(&self, member: &SeedMember, has_consented: bool) -> bool {
        match self.relation_to(member) {
            Relation::Related => true,
            // The caller has other seeds, so the seeds of this node may never lead to its cluster.
            Relation::Unknown => has_consented,
            Relation::Stranger(_) => false,
        }
    }

    /// Returns why this node cannot form a cluster together with `node`, which has no cluster either: their values of
    /// `--cluster-name` differ. Returns `None` if the names are equal.
    pub(super) fn conflict_with_fresh(&self, node: &v1::Introduction) -> Option<String> {
        let own_name = self.name.clone().unwrap_or_default();
        let other_name = ClusterName::from(node.cluster_name.clone());
        if own_name == other_name {
            return None;
        }
        Some(format!("it has --cluster-name \"{other_name}\", and this node has \"{own_name}\""))
    }
}

impl SeedMember {
    /// The member that has introduced itself at `address`. Returns `None` for a node without a cluster.
    pub(super) fn from_introduction(address: String, node: &v1::Introduction) -> Option<Self> {
        let cluster = ClusterLabel::from_wire(&node.cluster_id, &node.cluster_name)?;
        Some(Self { address, cluster, seeds_name: node.seeds_name.clone().into(), is_suspended: false })
    }

    /// Names this member's address and cluster, for the message of [`WaitReason::TwoClusters`].
    fn describe(&self) -> String {
        format!("{} to cluster {}", self.address, self.cluster)
    }
}

/// Returns [`WaitReason::TwoClusters`] if `members` belong to different clusters, because the node then cannot know which
/// one to join. Suspended clusters admit no nodes and are ignored.
pub(super) fn describe_two_clusters(members: &[SeedMember]) -> Option<WaitReason> {
    let mut serving = members.iter().filter(|member| !member.is_suspended);
    let one = serving.next()?;
    let other = serving.find(|member| member.cluster.id != one.cluster.id)?;
    Some(WaitReason::TwoClusters { one: one.describe(), other: other.describe() })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(text: &str) -> ClusterName {
        text.parse().expect("a valid name")
    }

    fn member(id: u8, cluster_name: &str, seeds_name: &str) -> SeedMember {
        let cluster = ClusterLabel { id: ClusterId([id; 16]), name: name(cluster_name) };
        SeedMember {
            address: format!("host-{id}:7400"),
            cluster,
            seeds_name: name(seeds_name),
            is_suspended: false,
        }
    }

    #[test]
    fn equal_seeds_relate_a_node_to_a_cluster_unless_its_settings_name_another() {
        let mut wanted = WantedCluster { id: None, name: None, seeds_name: name("abc") };
        assert!(matches!(wanted.relation_to(&member(1, "abc", "def")), Relation::Related));
        assert!(matches!(wanted.relation_to(&member(1, "def", "abc")), Relation::Related));
        assert!(matches!(wanted.relation_to(&member(1, "def", "def")), Relation::Unknown));

        wanted.name = Some(name("blue"));
        assert!(matches!(wanted.relation_to(&member(1, "blue", "def")), Relation::Related));
        assert!(matches!(wanted.relation_to(&member(1, "abc", "abc")), Relation::Stranger(_)));

        wanted.id = Some(ClusterId([2; 16]));
        assert!(matches!(wanted.relation_to(&member(1, "blue", "abc")), Relation::Stranger(_)));
    }

    #[test]
    fn a_node_does_not_guess_between_two_clusters() {
        assert_eq!(describe_two_clusters(&[member(1, "blue", "a"), member(1, "blue", "b")]), None);
        assert!(describe_two_clusters(&[member(1, "blue", "a"), member(2, "blue", "a")]).is_some());
        let suspended = SeedMember { is_suspended: true, ..member(2, "blue", "a") };
        assert_eq!(describe_two_clusters(&[member(1, "blue", "a"), suspended]), None);
        let reason = describe_two_clusters(&[member(1, "blue", "a"), member(2, "green", "a")]);
        let text = reason.expect("two clusters").to_string();
        for part in ["host-1:7400", "blue", "host-2:7400", "green", "--cluster-name"] {
            assert!(text.contains(part), "{text}");
        }
    }
}
