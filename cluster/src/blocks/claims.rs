//! Single-flight prefill: claims on missing blocks, and waiting until they end.

use std::time::Instant;

use bytes::Bytes;
use hearth_proto::v1::command::Body;
use hearth_proto::v1::outcome::Kind;
use hearth_proto::{BlockId, BlockKey, GroupId, LogIndex, NamespaceId, v1};

use crate::error::{CommandError, ProposeError, UnreachableVoters};
use crate::node::LocalNode;
use crate::raft::{ApplyWaitResult, Group};
use crate::state::{Replica, State, command};

/// A claim on the right to compute a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClaimGrant {
    /// Identifies the claim in later calls.
    pub token: u64,
    /// Replicated time at which the claim expires.
    pub expires_at_ms: u64,
}

/// State of the claim on a block.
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

/// The answer to a claim, with its position in the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClaimResult {
    /// The state of the claim.
    pub state: ClaimState,
    /// The group that the block belongs to.
    pub group: GroupId,
    /// A node that has applied the group's log up to this index knows the claim.
    pub log_index: LogIndex,
}

/// Why a wait ended.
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

impl LocalNode {
    pub(crate) async fn claim(
        &self,
        namespace: NamespaceId,
        key: BlockKey,
        claimant: Bytes,
        ttl_ms: u64,
        deadline: Instant,
    ) -> Result<ClaimResult, CommandError> {
        self.check_namespace(namespace)?;
        let group = self.directory_group(&key)?;
        let id = BlockId { namespace, key };
        let mut dead_nodes = self.find_dead_nodes(group, &id);
        loop {
            let claim = v1::ClaimPrefill {
                namespace_id: namespace.0,
                key: key.0.to_vec().into(),
                claimant: claimant.clone(),
                ttl_ms,
                dead_nodes: dead_nodes.clone(),
            };
            let command = command::new(Body::ClaimPrefill(claim));
            let (log_index, kind) = self.commit(group.id(), command, deadline).await?;
            let state = match kind {
                Kind::ClaimGranted(granted) => ClaimState::Granted(claim_grant(&granted)),
                Kind::ClaimHeld(held) => {
                    ClaimState::Held { claimant: held.claimant, expires_at_ms: held.expires_at_ms }
                }
                Kind::BlockPresent(_) => ClaimState::Present,
                other => return Err(CommandError::unexpected(&other)),
            };
            // The answer waits until this node has applied its log entry, so that a later wait or lookup on this node
            // sees the claim.
            let is_seen = matches!(state, ClaimState::Granted(_))
                || group.wait_applied(log_index, deadline).await == ApplyWaitResult::Reached;
            // The block was stored, but possibly only on a node that is dead by now. The claim is then repeated with
            // the new list of dead nodes.
            let dead_nodes_now = self.find_dead_nodes(group, &id);
            if state == ClaimState::Present && is_seen && dead_nodes_now != dead_nodes {
                dead_nodes = dead_nodes_now;
                continue;
            }
            return Ok(ClaimResult { state, group: group.id(), log_index });
        }
    }

    pub(crate) async fn renew_claim(
        &self,
        namespace: NamespaceId,
        key: BlockKey,
        token: u64,
        ttl_ms: u64,
        deadline: Instant,
    ) -> Result<Option<ClaimGrant>, CommandError> {
        let group = self.directory_group(&key)?;
        let key = key.0.to_vec().into();
        let renew = v1::RenewClaim { namespace_id: namespace.0, key, token, ttl_ms };
        match self.commit(group.id(), command::new(Body::RenewClaim(renew)), deadline).await?.1 {
            Kind::ClaimGranted(granted) => Ok(Some(claim_grant(&granted))),
            Kind::ClaimEnded(_) => Ok(None),
            other => Err(CommandError::unexpected(&other)),
        }
    }

    pub(crate) async fn release_claim(
        &self,
        namespace: NamespaceId,
        key: BlockKey,
        token: u64,
        deadline: Instant,
    ) -> Result<bool, CommandError> {
        let group = self.directory_group(&key)?;
        let key = key.0.to_vec().into();
        let release = v1::ReleaseClaim { namespace_id: namespace.0, key, token };
        match self.commit(group.id(), command::new(Body::ReleaseClaim(release)), deadline).await?.1 {
            Kind::Done(done) => Ok(done.changed),
            other => Err(CommandError::unexpected(&other)),
        }
    }

    pub(crate) async fn watch_claim(
        &self,
        namespace: NamespaceId,
        key: BlockKey,
        deadline: Instant,
        is_stored_here: impl Fn() -> bool,
    ) -> Result<WatchResult, CommandError> {
        let group = self.directory_group(&key)?;
        let id = BlockId { namespace, key };
        let waiter = group.apply_events().claim_waiters.register(id).ok_or(CommandError::TooManyWaiters)?;
        loop {
            let woken = waiter.woken();
            if is_stored_here()
                || self.lookup(namespace, &[key]).replicas.iter().any(|found| !found.is_empty())
            {
                return Ok(WatchResult::Present);
            }
            let Some((claimant, expires_at_ms)) = find_claim(group, &id) else {
                return Ok(WatchResult::Free);
            };
            if let Some(detail) = group.failure() {
                return Err(ProposeError::Stopped { group: group.id(), detail }.into());
            }
            if tokio::time::timeout_at(deadline.into(), woken).await.is_err() {
                return Ok(WatchResult::Held { claimant, expires_at_ms });
            }
        }
    }

    /// The group that a block belongs to.
    pub(super) fn directory_group(&self, key: &BlockKey) -> Result<&Group, CommandError> {
        let id = self.directory_groups().group_of(key);
        let group = self
            .group(id)
            .ok_or(ProposeError::NoLeader { group: id, unreachable: UnreachableVoters::default() })?;
        Ok(group)
    }

    /// The nodes in the directory with a replica of the block that will never serve it again, each with the incarnation
    /// that reported the replica. An incarnation that has ended does not return. Incarnations that this node does not
    /// know yet are left out.
    fn find_dead_nodes(&self, group: &Group, id: &BlockId) -> Vec<v1::NodeIncarnation> {
        let control = self.control.replicated();
        let directory = group.replicated();
        let (State::Control(control), State::Directory(directory)) = (&control.state, &directory.state)
        else {
            return Vec::new();
        };
        let is_dead = |replica: &Replica| {
            let known = control.node(replica.node).map_or(0, |node| node.incarnation);
            let serving = control.serving_incarnation(replica.node);
            replica.incarnation.0 <= known && serving != Some(replica.incarnation)
        };
        let dead = directory.replicas(id).into_iter().filter(is_dead);
        dead.map(|replica| v1::NodeIncarnation {
            node_id: replica.node.0,
            incarnation: replica.incarnation.0,
        })
        .collect()
    }
}

fn find_claim(group: &Group, id: &BlockId) -> Option<(Bytes, u64)> {
    let replicated = group.replicated();
    let State::Directory(directory) = &replicated.state else { return None };
    directory.expiring().claims().find(id).map(|claim| (claim.claimant.clone(), claim.expires_at_ms))
}

fn claim_grant(granted: &v1::ClaimGranted) -> ClaimGrant {
    ClaimGrant { token: granted.token, expires_at_ms: granted.expires_at_ms }
}
