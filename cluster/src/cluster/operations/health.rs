//! The methods of [`Cluster`] that report the member's health: readiness, failures and group status.

use hearth_proto::v1;

use crate::cluster::{Cluster, group_status};
use crate::membership::ForeignMembers;
use crate::raft::StopReason;

impl Cluster {
    /// Whether a Raft group on this node has panicked. Only a process restart recovers from that.
    pub fn needs_restart(&self) -> bool {
        let groups = self.0.node.groups.all();
        groups.iter().any(|group| group.stopped() == Some(StopReason::Panicked))
    }

    /// Whether this node is registered, runs every group, and knows each group's leader. A new node also waits until every
    /// group has all its voters.
    pub fn is_ready(&self) -> bool {
        self.failure().is_none() && self.not_ready_reason().is_none()
    }

    /// What the node waits for before it is ready, as text for operators. `None` if it is ready.
    pub fn not_ready_reason(&self) -> Option<String> {
        self.suspension().or_else(|| self.0.readiness.not_ready_reason())
    }

    /// Whether this node is cut off from the cluster's metadata: it is not registered or not listed as up, some group has
    /// no known leader, or the cluster is [suspended](Self::suspension).
    pub fn is_detached(&self) -> bool {
        let node = &self.0.node;
        let is_listed_up = node.control.read().serving_incarnation(self.node_id()).is_some();
        !is_listed_up
            || self.incarnation().is_none()
            || self.suspension().is_some()
            || node.leaders.leaderless_group().is_some()
    }

    /// Why this cluster must not serve: its seeds connect it with another cluster with the same name that takes precedence
    /// (INV-MEMBER). The result is `None` again some seconds after the last contact with that cluster.
    pub fn suspension(&self) -> Option<String> {
        self.0.other_clusters.suspension()
    }

    /// Records that this node has no file descriptors for new connections. Its next heartbeats carry the report to the
    /// leader, which passes it on to all nodes. The report expires after
    /// [`SEED_CALL_VALID`](hearth_proto::limits::SEED_CALL_VALID).
    pub fn report_exhaustion(&self) {
        self.0.registration.report_exhaustion();
    }

    /// The name of a node that recently called [`Self::report_exhaustion`].
    pub fn exhausted_node(&self) -> Option<String> {
        self.0.registration.exhausted_node()
    }

    /// Members of other clusters that are among this node's seeds, or that use this node as a seed.
    pub fn foreign_members(&self) -> ForeignMembers {
        self.0.other_clusters.foreign_members()
    }

    /// Why the metadata on this node no longer works, for example after a disk error or a command from a newer version.
    /// `None` while it works. Lookups continue with the last known state, which becomes stale; the node neither leads, votes
    /// nor reports. Only the log contains the full cause, because that may name files.
    pub fn failure(&self) -> Option<String> {
        self.0.node.groups.failure()
    }

    /// The status of the control group and the directory groups. A storage node knows only their leaders and
    /// members.
    pub fn groups(&self) -> Vec<v1::GroupStatus> {
        group_status::group_statuses(&self.0.node)
    }
}
