//! Single-flight prefill: claiming missing blocks, and waiting for claims to end.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use hearth_proto::v1::command::Body;
use hearth_proto::v1::outcome::Kind;
use hearth_proto::{BlockId, BlockKey, GroupId, LogIndex, NamespaceId, v1};

use super::tenancy::check_namespace;
use crate::error::{CommandError, ProposeError};
use crate::node::{ControlState, NodeParts, Proposer};
use crate::roles::{ClaimOutcome, Roles};
use crate::state::command;

/// A claim on the right to compute a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClaimGrant {
    /// Identifies the claim in later calls.
    pub token: u64,
    /// Replicated time at which the claim expires.
    pub expires_at_ms: u64,
}

/// A block's claim state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClaimState {
    /// The caller has the claim.
    Granted(ClaimGrant),
    /// Another client has the claim.
    Held {
        /// The client that has it.
        claimant: Bytes,
        /// Replicated time at which the claim expires, unless it is renewed.
        expires_at_ms: u64,
    },
    /// The block is stored: load it.
    Present,
}

/// The response to a claim request, with its log position.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClaimResult {
    /// The state of the claim.
    pub state: ClaimState,
    /// The group that the block belongs to.
    pub group: GroupId,
    /// A node that has applied the group's log up to this index knows the claim.
    pub log_index: LogIndex,
}

/// Why a wait for a claim ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchResult {
    /// The block is stored: look it up.
    Present,
    /// The block is neither stored nor claimed: claim it. If several callers receive this result, one of them gets the
    /// claim.
    Free,
    /// The block was still claimed at the deadline.
    Held {
        /// The client that has the claim.
        claimant: Bytes,
        /// Replicated time at which the claim expires, unless it is renewed.
        expires_at_ms: u64,
    },
}

/// Grants, renews and releases claims for the clients of this node.
#[derive(Debug)]
pub(crate) struct ClaimCalls {
    control: Arc<ControlState>,
    proposer: Arc<Proposer>,
    roles: Arc<Roles>,
}

impl ClaimCalls {
    pub(crate) fn new(parts: &NodeParts, roles: Arc<Roles>) -> Self {
        Self { control: parts.control.clone(), proposer: parts.proposer.clone(), roles }
    }

    /// Claims the right to compute a block for `ttl_ms`, unless the block is stored or another client has that right.
    pub(crate) async fn claim(
        &self,
        namespace: NamespaceId,
        key: BlockKey,
        claimant: Bytes,
        ttl_ms: u64,
        deadline: Instant,
    ) -> Result<ClaimResult, CommandError> {
        check_namespace(&self.control.read(), namespace)?;
        let claim = v1::ClaimPrefill {
            namespace_id: namespace.0,
            key: key.0.to_vec().into(),
            claimant,
            ttl_ms,
            // A directory node fills this in, because it knows the replicas of the block.
            dead_nodes: Vec::new(),
        };
        let ClaimOutcome { group, log_index, kind } =
            self.roles.current().claim(key, claim, deadline).await?;

        let state = match kind {
            Kind::ClaimGranted(granted) => ClaimState::Granted(claim_grant(&granted)),
            Kind::ClaimHeld(held) => {
                ClaimState::Held { claimant: held.claimant, expires_at_ms: held.expires_at_ms }
            }
            Kind::BlockPresent(_) => ClaimState::Present,
            other => return Err(CommandError::unexpected(&other)),
        };
        Ok(ClaimResult { state, group, log_index })
    }

    /// Extends the claim with this token. Returns `None` if that claim has ended.
    pub(crate) async fn renew(
        &self,
        namespace: NamespaceId,
        key: BlockKey,
        token: u64,
        ttl_ms: u64,
        deadline: Instant,
    ) -> Result<Option<ClaimGrant>, CommandError> {
        let renew = v1::RenewClaim { namespace_id: namespace.0, key: key.0.to_vec().into(), token, ttl_ms };
        match self.commit_for_block(&key, Body::RenewClaim(renew), deadline).await? {
            Kind::ClaimGranted(granted) => Ok(Some(claim_grant(&granted))),
            Kind::ClaimEnded(_) => Ok(None),
            other => Err(CommandError::unexpected(&other)),
        }
    }

    /// Ends the claim with this token. Returns false if that claim had ended already.
    pub(crate) async fn release(
        &self,
        namespace: NamespaceId,
        key: BlockKey,
        token: u64,
        deadline: Instant,
    ) -> Result<bool, CommandError> {
        let release = v1::ReleaseClaim { namespace_id: namespace.0, key: key.0.to_vec().into(), token };
        match self.commit_for_block(&key, Body::ReleaseClaim(release), deadline).await? {
            Kind::Done(done) => Ok(done.changed),
            other => Err(CommandError::unexpected(&other)),
        }
    }

    /// Waits until a block is stored, its claim ends, or the deadline passes. `is_stored_here` returns whether the local
    /// store has the block.
    pub(crate) async fn watch(
        &self,
        id: BlockId,
        deadline: Instant,
        is_stored_here: impl Fn() -> bool,
    ) -> Result<WatchResult, CommandError> {
        if is_stored_here() {
            return Ok(WatchResult::Present);
        }
        match self.roles.current().watch_claim(id, deadline, &is_stored_here).await? {
            Kind::BlockPresent(_) => Ok(WatchResult::Present),
            // The directory may not list the block yet, although this node has it.
            Kind::ClaimEnded(_) | Kind::ClaimHeld(_) if is_stored_here() => Ok(WatchResult::Present),
            Kind::ClaimEnded(_) => Ok(WatchResult::Free),
            Kind::ClaimHeld(held) => {
                Ok(WatchResult::Held { claimant: held.claimant, expires_at_ms: held.expires_at_ms })
            }
            other => Err(CommandError::unexpected(&other)),
        }
    }

    /// Commits a command to the directory group that is responsible for the block with `key`, and returns the outcome. A
    /// refusal is an outcome too, not an error.
    async fn commit_for_block(
        &self,
        key: &BlockKey,
        body: Body,
        deadline: Instant,
    ) -> Result<Kind, ProposeError> {
        let group = self.proposer.wait_for_partitioning(deadline).await?.group_of(key);
        let (_, kind) = self.proposer.commit(group, command::new(body), deadline).await?;
        Ok(kind)
    }
}

fn claim_grant(granted: &v1::ClaimGranted) -> ClaimGrant {
    ClaimGrant { token: granted.token, expires_at_ms: granted.expires_at_ms }
}
