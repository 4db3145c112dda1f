//! Version check for commands: none is proposed that a node of the cluster may not know.
//!
//! Builds differ in the newest command version that they can apply. A cluster runs at a *finalized* version. A newer
//! command is refused until an operator finalizes its version, which the leader allows once every node that is not
//! removed has reported that it knows the version (INV-WIRE). The finalized version is never lowered: an older build
//! stops at the first command that it does not know.

use std::time::{Duration, Instant};

use hearth_proto::v1::command::Body;
use hearth_proto::{Incarnation, NodeId, v1};
use v1::RefusalReason;

use super::{Freshness, LocalNode};
use crate::config::HEARTBEAT_MS;
use crate::error::{OperateError, ReadError};
use crate::state::{Control, FINALIZED_VERSION_MIN, State, command};

impl LocalNode {
    pub(crate) fn finalized_version(&self) -> u32 {
        match &self.control.replicated().state {
            State::Control(control) => control.finalized_version(),
            State::Directory(_) => FINALIZED_VERSION_MIN,
        }
    }

    pub(crate) async fn finalize_version(
        &self,
        version: u32,
        deadline: Instant,
    ) -> Result<(u32, bool), OperateError> {
        let version = if version == 0 { self.tuning.command_version } else { version };
        let changed = self.operate(Body::FinalizeVersion(v1::FinalizeVersion { version }), deadline).await?;
        Ok((version, changed))
    }

    /// Whether the logs may contain commands of this version. This node's copy of the control state may be outdated but
    /// never too new, so only a negative answer needs a linearizable read.
    pub(crate) async fn allows_version(&self, version: u32) -> bool {
        if self.finalized_version() >= version {
            return true;
        }
        let deadline = Instant::now() + Duration::from_millis(HEARTBEAT_MS * 2);
        let finalized = self.newest_finalized_version(deadline).await;
        finalized.is_ok_and(|finalized| finalized >= version)
    }

    /// The finalized version of the cluster, also if this node's copy of the control state is outdated.
    ///
    /// # Errors
    /// [`ReadError`], at the latest at the deadline.
    pub(crate) async fn newest_finalized_version(&self, deadline: Instant) -> Result<u32, ReadError> {
        match self.finalized_version() {
            // No later version can be finalized while this node is a member.
            finalized if finalized >= self.own_version() => Ok(finalized),
            _ => self.read_control(&Freshness::Linearizable, deadline, Control::finalized_version).await,
        }
    }

    /// The newest version that this node reports to know.
    pub(crate) fn own_version(&self) -> u32 {
        self.tuning.command_version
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
        if self.local_version_refusal(command).is_none() {
            return Ok(None);
        }
        self.read_control(&Freshness::Linearizable, Instant::now() + limit, |_| ()).await?;
        Ok(self.local_version_refusal(command))
    }

    fn local_version_refusal(&self, command: &v1::Command) -> Option<v1::CommandRefused> {
        let replicated = self.control.replicated();
        let State::Control(control) = &replicated.state else { return None };
        let finalized = control.finalized_version();
        // No other node can be outdated before the cluster exists.
        if let (Some(Body::BootstrapCluster(_)), None) = (&command.body, control.cluster_record())
            && command.version <= command::VERSION
        {
            return None;
        }
        if let Some(Body::RecoverCluster(_)) = &command.body {
            let detail = "only `hearth recover` may append this command, while the node does not run".into();
            return Some(v1::CommandRefused { reason: RefusalReason::NotAllowed.into(), detail });
        }
        let refused =
            |detail: String| Some(v1::CommandRefused { reason: RefusalReason::Version.into(), detail });
        // Only in its own format may this command be newer than the cluster.
        if let Some(Body::FinalizeVersion(finalize)) = &command.body
            && command.version <= command::MEMBERSHIP_SINCE
        {
            let wanted = finalize.version.max(command.version);
            let outdated_nodes = self.nodes_below_version(control, wanted);
            return if wanted <= finalized || outdated_nodes.is_empty() {
                None
            } else {
                let nodes = outdated_nodes.join(", ");
                refused(format!(
                    "not every node knows version {wanted}: {nodes}; upgrade them, or remove them"
                ))
            };
        }
        if command.version > self.own_version()
            && let Some(detail) = outdated_build(self.own_version(), finalized)
        {
            return refused(detail);
        }
        // In the log, the command would stop every replica that does not know its version.
        if command.version <= finalized.min(self.own_version()) {
            return None;
        }
        let outdated_nodes = self.nodes_below_version(control, command.version);
        let next = match outdated_nodes.as_slice() {
            [] => "run `hearth upgrade finalize` first".to_owned(),
            nodes => format!("upgrade these nodes, then run `hearth upgrade finalize`: {}", nodes.join(", ")),
        };
        refused(format!("this needs version {} and the cluster is at {finalized}: {next}", command.version))
    }

    /// Describes the nodes that do not know a version. Removed nodes do not count.
    ///
    /// A node reports its version when it registers and with each heartbeat. The heartbeats are necessary because a
    /// replica that applied the registration before its own upgrade has not stored the version.
    fn nodes_below_version(&self, control: &Control, wanted: u32) -> Vec<String> {
        let known = |node: &v1::NodeRecord| {
            let id = NodeId(node.node_id);
            if id == self.node_id() {
                return self.own_version();
            }
            let reported = self.failure_detector.command_version(id, Incarnation(node.incarnation));
            node.command_version.max(reported.unwrap_or(0)).max(FINALIZED_VERSION_MIN)
        };
        let members = control.nodes().filter(|node| node.state() != v1::NodeState::Removed);
        members
            .filter(|node| known(node) < wanted)
            .map(|node| format!("node {} {} (knows {})", node.node_id, node.name, known(node)))
            .collect()
    }
}

/// Returns why a build that knows only version `known` cannot join a cluster at version `finalized`, if it cannot.
pub(crate) fn outdated_build(known: u32, finalized: u32) -> Option<String> {
    let known = if known == 0 { FINALIZED_VERSION_MIN } else { known };
    (known < finalized).then(|| {
        format!("the cluster is at version {finalized} and this node knows {known}: start a newer build")
    })
}
