//! Version check for commands: none is proposed that a node of the cluster may not know.
//!
//! Builds differ in the newest command version that they can apply. A cluster runs at a *finalized* version, at first
//! that of the node that formed it. A newer command is refused until an operator finalizes its version, which the leader
//! allows once every node that is not removed has registered with that version (INV-WIRE). The finalized version is never
//! lowered: an older build stops at the first command that it does not know.

use std::time::{Duration, Instant};

use hearth_proto::v1::command::Body;
use hearth_proto::{NodeId, v1};
use v1::RefusalReason;

use crate::error::{OperateError, ReadError};
use crate::node::{Freshness, LocalNode};
use crate::state::{Control, command};

impl LocalNode {
    pub(crate) async fn finalize_version(
        &self,
        version: u32,
        deadline: Instant,
    ) -> Result<(u32, bool), OperateError> {
        let version = if version == 0 { self.tuning.command_version } else { version };
        let changed = self.operate(Body::FinalizeVersion(v1::FinalizeVersion { version }), deadline).await?;
        Ok((version, changed))
    }

    /// The finalized version of the cluster, also if this node's copy of the control state is outdated.
    ///
    /// # Errors
    /// [`ReadError`], at the latest at the deadline.
    pub(crate) async fn newest_finalized_version(&self, deadline: Instant) -> Result<u32, ReadError> {
        match self.read_local_control(Control::finalized_version) {
            // No later version can be finalized while this node is a member.
            Some(finalized) if finalized >= self.tuning.command_version => Ok(finalized),
            _ => self.read_control(&Freshness::Linearizable, deadline, Control::finalized_version).await,
        }
    }

    /// Returns why the leader must not propose a command, if it must not. The proposer gives up after a refusal, so a
    /// refusal must reflect everything that was committed: this leader may not have applied yet what allows the
    /// command.
    ///
    /// # Errors
    /// [`ReadError`] within `limit`. The answer is unknown, and the caller may retry.
    pub(crate) async fn version_refusal(
        &self,
        command: &v1::Command,
        limit: Duration,
    ) -> Result<Option<v1::CommandRefused>, ReadError> {
        let check = |control: &Control| self.version_refusal_in(control, command);
        if self.read_local_control(check).flatten().is_none() {
            return Ok(None);
        }
        self.read_control(&Freshness::Linearizable, Instant::now() + limit, check).await
    }

    fn version_refusal_in(&self, control: &Control, command: &v1::Command) -> Option<v1::CommandRefused> {
        if let Some(Body::RecoverCluster(_)) = &command.body {
            let detail = "only `hearth recover` may append this command, while the node does not run".into();
            return Some(v1::CommandRefused { reason: RefusalReason::NotAllowed.into(), detail });
        }
        let refused =
            |detail: String| Some(v1::CommandRefused { reason: RefusalReason::Version.into(), detail });
        let (finalized, own_version) = (control.finalized_version(), self.tuning.command_version);
        if let Some(Body::FinalizeVersion(v1::FinalizeVersion { version })) = command.body
            && version > finalized
            && let Some(nodes) = self.nodes_below_version(control, version)
        {
            return refused(format!(
                "not every node knows version {version}: {nodes}; upgrade them, or remove them"
            ));
        }
        // In the log, a later version would stop every replica that does not know it.
        if command.version <= finalized.clamp(command::FIRST_VERSION, own_version) {
            return None;
        }
        if control.cluster_record().is_none() {
            let detail = "the cluster is not bootstrapped yet".into();
            return Some(v1::CommandRefused { reason: RefusalReason::NotFounded.into(), detail });
        }
        if let Some(detail) = outdated_build(own_version, finalized) {
            return refused(detail);
        }
        let next = match self.nodes_below_version(control, command.version) {
            None => "run `hearth upgrade finalize` first".to_owned(),
            Some(nodes) => format!("upgrade these nodes, then run `hearth upgrade finalize`: {nodes}"),
        };
        refused(format!("this needs version {} and the cluster is at {finalized}: {next}", command.version))
    }

    /// Lists the nodes that do not know a version; `None` if all do. Removed nodes do not count.
    fn nodes_below_version(&self, control: &Control, wanted: u32) -> Option<String> {
        let known = |node: &v1::NodeRecord| match NodeId(node.node_id) == self.node_id() {
            true => self.tuning.command_version,
            // A node that has not registered yet was admitted because it knows the finalized version.
            false => node.command_version.max(control.finalized_version()),
        };
        let outdated: Vec<String> = control
            .nodes()
            .filter(|node| node.state() != v1::NodeState::Removed && known(node) < wanted)
            .map(|node| format!("node {} {} (knows {})", node.node_id, node.name, known(node)))
            .collect();
        (!outdated.is_empty()).then(|| outdated.join(", "))
    }
}

/// Returns why a build that knows only version `known` cannot join a cluster at version `finalized`, if it cannot.
pub(crate) fn outdated_build(known: u32, finalized: u32) -> Option<String> {
    (known < finalized).then(|| {
        format!("the cluster is at version {finalized} and this node knows {known}: start a newer build")
    })
}
