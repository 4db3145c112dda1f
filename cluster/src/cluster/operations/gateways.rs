//! Gateway state that the cluster stores: the salt secret, and whether the old gateway role still applies.

use std::time::Instant;

use bytes::Bytes;
use hearth_proto::{GroupId, v1};
use v1::command::Body;

use crate::cluster::Cluster;
use crate::error::OperateError;
use crate::state::command;

impl Cluster {
    /// Whether 0.1.0 nodes may be members: that release formed the cluster, and no later version is finalized.
    pub fn admits_first_release(&self) -> bool {
        self.0.node.control.read().finalized_version() == command::FIRST_VERSION
    }

    /// Returns the secret from which gateways derive their tenants' cache salts. The first call creates it, and later calls
    /// need no leader.
    ///
    /// # Errors
    /// [`OperateError`]. The call is refused until the upgrade from 0.1.0 is finalized. It may be repeated.
    pub async fn salt_secret(&self, deadline: Instant) -> Result<Bytes, OperateError> {
        if let Some(secret) = self.stored_salt_secret() {
            return Ok(secret);
        }
        let create = v1::CreateSaltSecret { secret: Bytes::copy_from_slice(uuid::Uuid::new_v4().as_bytes()) };
        let proposer = &self.0.node.proposer;
        proposer.operate(Body::CreateSaltSecret(create), deadline).await?;
        // The secret of another node may have been committed first, so only the applied state counts.
        self.stored_salt_secret().ok_or_else(|| proposer.unknown_outcome_error(GroupId::CONTROL).into())
    }

    fn stored_salt_secret(&self) -> Option<Bytes> {
        let control = self.0.node.control.read();
        let secret = &control.cluster_record()?.salt_secret;
        (!secret.is_empty()).then(|| secret.clone())
    }
}
