//! The methods of [`Cluster`] for cluster-wide settings: the policy and the finalized command version.

use std::time::Instant;

use hearth_proto::v1;
use hearth_proto::v1::command::Body;

use crate::cluster::Cluster;
use crate::error::{CommandError, OperateError};

impl Cluster {
    /// Replaces the cluster policy. Returns false if nothing changed.
    ///
    /// # Errors
    /// [`CommandError`]. The call may be repeated.
    pub async fn put_policy(
        &self,
        policy: v1::ClusterPolicy,
        deadline: Instant,
    ) -> Result<bool, CommandError> {
        let put = v1::PutPolicy { policy: Some(policy) };
        self.0.node.proposer.change_control(Body::PutPolicy(put), deadline).await
    }

    /// The cluster policy and the finalized command version, according to the local control state.
    pub fn policy(&self) -> v1::ReadPolicyResponse {
        let record = self.0.node.control.read().cluster_record().cloned().unwrap_or_default();
        v1::ReadPolicyResponse {
            policy: Some(record.policy.unwrap_or_default()),
            finalized_version: record.finalized_version,
        }
    }

    /// Allows commands up to `version` in the logs. Zero means the newest version that this node knows. Returns the version,
    /// and whether anything changed.
    ///
    /// # Errors
    /// [`OperateError`]. The call is refused while a node that is not removed does not know the version; the message
    /// names the nodes.
    pub async fn finalize_version(
        &self,
        version: u32,
        deadline: Instant,
    ) -> Result<v1::FinalizeVersionResponse, OperateError> {
        let version = if version == 0 { self.0.node.tuning.command_version } else { version };
        let finalize = Body::FinalizeVersion(v1::FinalizeVersion { version });
        let changed = self.0.node.proposer.operate(finalize, deadline).await?;
        Ok(v1::FinalizeVersionResponse { version, changed })
    }
}
