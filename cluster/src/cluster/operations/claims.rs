//! The methods of [`Cluster`] for claims, which let one client compute a block while the others wait.

use std::time::Instant;

use bytes::Bytes;
use hearth_proto::{BlockId, BlockKey, NamespaceId};

use crate::blocks::{ClaimGrant, ClaimResult, WatchResult};
use crate::cluster::Cluster;
use crate::error::CommandError;

impl Cluster {
    /// Claims the right to compute a block that a lookup did not find. A claimant that repeats the call gets the same claim.
    /// Exactly one of several claimants gets the claim, even if leaders change meanwhile (INV-LINEAR).
    ///
    /// A claimant that computes several blocks in a chain puts the claimed one last. Until then the other clients wait, and
    /// none of them computes the blocks after it.
    ///
    /// # Errors
    /// [`CommandError`]. After `Uncommitted(Unknown)` the caller may repeat the call.
    ///
    /// # Cancel safety
    /// The claim may still be granted after the future was dropped. It then expires.
    pub async fn claim(
        &self,
        namespace: NamespaceId,
        key: BlockKey,
        claimant: Bytes,
        ttl_ms: u64,
        deadline: Instant,
    ) -> Result<ClaimResult, CommandError> {
        self.0.claims.claim(namespace, key, claimant, ttl_ms, deadline).await
    }

    /// Extends a claim. Returns `None` if the claim has ended.
    ///
    /// # Errors
    /// As for [`Self::claim`].
    pub async fn renew_claim(
        &self,
        namespace: NamespaceId,
        key: BlockKey,
        token: u64,
        ttl_ms: u64,
        deadline: Instant,
    ) -> Result<Option<ClaimGrant>, CommandError> {
        self.0.claims.renew(namespace, key, token, ttl_ms, deadline).await
    }

    /// Releases a claim. Returns false if the claim had ended already.
    ///
    /// # Errors
    /// As for [`Self::claim`].
    pub async fn release_claim(
        &self,
        namespace: NamespaceId,
        key: BlockKey,
        token: u64,
        deadline: Instant,
    ) -> Result<bool, CommandError> {
        self.0.claims.release(namespace, key, token, deadline).await
    }

    /// Waits until a block is stored or its claim has ended, as observed on this node. `is_stored_here` returns whether the
    /// local store has the block, which the directory may not contain yet.
    ///
    /// # Errors
    /// [`CommandError::TooManyWaiters`], or `Uncommitted(Stopped)` if the group no longer runs on this node.
    ///
    /// # Cancel safety
    /// Dropping the future ends the wait.
    pub async fn watch_claim(
        &self,
        namespace: NamespaceId,
        key: BlockKey,
        deadline: Instant,
        is_stored_here: impl Fn() -> bool,
    ) -> Result<WatchResult, CommandError> {
        self.0.claims.watch(BlockId { namespace, key }, deadline, is_stored_here).await
    }
}
