//! Command version check: a command is proposed only if every cluster node can apply it.
//!
//! Builds differ in the newest command version that they can apply. A cluster runs at a *finalized* version, at first
//! that of the node that formed it. A newer command is refused until an operator finalizes its version, which the leader
//! allows once every node that is not removed has registered with that version (INV-WIRE). The finalized version is never
//! lowered: an older build stops at the first command that it does not know.

use hearth_proto::v1::command::Body;
use hearth_proto::{NodeId, v1};
use v1::RefusalReason;

use crate::state::{Control, command, is_retired};

/// What a leader knows when it checks the version of a command.
pub(super) struct VersionCheck<'a> {
    pub(super) control: &'a Control,
    /// The leader.
    pub(super) node: NodeId,
    /// The newest command version that the leader knows.
    pub(super) own_version: u32,
}

impl VersionCheck<'_> {
    /// Returns the refusal of a command that the leader must not propose, or `None` if it may. Three kinds are refused: a
    /// recovery, the finalization of a version that some node does not know, and a command that is newer than the
    /// finalized version.
    pub(super) fn refusal(&self, command: &v1::Command) -> Option<v1::CommandRefused> {
        if let Some(Body::RecoverCluster(_)) = &command.body {
            let detail = "only `hearth recover` may append this command, while the node does not run".into();
            return Some(refused(RefusalReason::NotAllowed, detail));
        }

        let finalized = self.control.finalized_version();
        if let Some(Body::FinalizeVersion(v1::FinalizeVersion { version })) = command.body
            && version > finalized
            && let Some(nodes) = self.nodes_below_version(version)
        {
            let detail =
                format!("not every node knows version {version}: {nodes}; upgrade them, or remove them");
            return Some(refused(RefusalReason::Version, detail));
        }

        // In the log, a later version would stop every replica that does not know it.
        let version_max = finalized.clamp(command::FIRST_VERSION, self.own_version);
        if command.version > version_max {
            return Some(self.explain_newer_version(command.version, finalized));
        }
        // The check of the nodes does not cover this leader before the bootstrap, or after its removal.
        let required_version = command::required_version(command);
        if required_version > self.own_version {
            return Some(self.explain_newer_version(required_version, finalized));
        }
        None
    }

    /// Returns the refusal of a command whose version is too new, with the step that would allow the command.
    fn explain_newer_version(&self, version: u32, finalized: u32) -> v1::CommandRefused {
        if self.control.cluster_record().is_none() {
            return refused(RefusalReason::NotFounded, "the cluster is not bootstrapped yet".into());
        }
        if let Some(detail) = outdated_build(self.own_version, finalized) {
            return refused(RefusalReason::Version, detail);
        }
        let next_step = match self.nodes_below_version(version) {
            None => "run `hearth upgrade finalize` first".to_owned(),
            Some(nodes) => format!("upgrade these nodes, then run `hearth upgrade finalize`: {nodes}"),
        };
        let detail = format!("this needs version {version} and the cluster is at {finalized}: {next_step}");
        refused(RefusalReason::Version, detail)
    }

    /// Lists the nodes that do not know the command version `wanted`, as text for a refusal. Returns `None` if all nodes
    /// know it. Removed and replaced nodes do not count.
    fn nodes_below_version(&self, wanted: u32) -> Option<String> {
        let mut outdated = Vec::new();
        for node in self.control.nodes() {
            let known_version = self.version_of(node);
            if !is_retired(node) && known_version < wanted {
                outdated.push(format!("node {} {} (knows {known_version})", node.node_id, node.name));
            }
        }
        if outdated.is_empty() {
            return None;
        }
        Some(outdated.join(", "))
    }

    /// The newest command version that a node knows.
    fn version_of(&self, node: &v1::NodeRecord) -> u32 {
        if NodeId(node.node_id) == self.node {
            return self.own_version;
        }
        // A node that has not registered yet was admitted because it knows the finalized version.
        node.command_version.max(self.control.finalized_version())
    }
}

fn refused(reason: RefusalReason, detail: String) -> v1::CommandRefused {
    v1::CommandRefused { reason: reason.into(), detail }
}

/// Returns the message for a build that is too old for its cluster, or `None` if it is new enough. `known` is the newest
/// command version of the build, and `finalized` the version at which the cluster runs.
pub(crate) fn outdated_build(known: u32, finalized: u32) -> Option<String> {
    if known >= finalized {
        return None;
    }
    Some(format!("the cluster is at version {finalized} and this node knows {known}: start a newer build"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leader_without_nodes_does_not_finalize_an_unknown_version() {
        let control = Control::default();
        let check = VersionCheck { control: &control, node: NodeId(1), own_version: 1 };
        let finalize = command::new(Body::FinalizeVersion(v1::FinalizeVersion { version: 2 }));
        let refusal = check.refusal(&finalize).expect("the command would stop the leader");
        assert_eq!(refusal.reason(), RefusalReason::NotFounded);
    }
}
