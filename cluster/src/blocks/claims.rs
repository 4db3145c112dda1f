//! Single-flight prefill: claims on missing blocks, and waiting until they end.

use std::time::Instant;

use bytes::Bytes;
use hearth_proto::v1::command::Body;
use hearth_proto::v1::outcome::Kind;
use hearth_proto::v1::query_directory_request::Query;
use hearth_proto::{BlockId, BlockKey, Fingerprint, GroupId, LogIndex, NamespaceId, v1};

use crate::error::{CommandError, ProposeError};
use crate::node::{GroupSet, LocalNode};
use crate::raft::Group;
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
        let claim = v1::ClaimPrefill {
            namespace_id: namespace.0,
            key: key.0.to_vec().into(),
            claimant,
            ttl_ms,
            dead_nodes: Vec::new(),
        };
        let ((group, log_index), kind) = match self.local_directory() {
            Some(_) => self.claim_here(key, claim, deadline).await?,
            None => {
                let answer = self.query_directory(namespace, Query::Claim(claim), deadline).await?;
                let at = answer.applied.first().copied().unwrap_or_default();
                ((GroupId(at.group_id), LogIndex(at.index)), kind_of(answer))
            }
        };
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

    /// Commits a claim with the help of this node's copy of the directory. Returns the outcome with its position.
    pub(super) async fn claim_here(
        &self,
        key: BlockKey,
        mut claim: v1::ClaimPrefill,
        deadline: Instant,
    ) -> Result<((GroupId, LogIndex), Kind), ProposeError> {
        let id = BlockId { namespace: NamespaceId(claim.namespace_id), key };
        claim.dead_nodes = self.find_dead_nodes(&id);
        loop {
            let (group, log_index, kind) =
                self.commit_for_block(&key, Body::ClaimPrefill(claim.clone()), deadline).await?;
            // The answer waits until this node has applied its log entry, so that a later wait or lookup on this node
            // sees the claim.
            let is_seen = matches!(kind, Kind::ClaimGranted(_) | Kind::Refused(_))
                || self.wait_applied(group, log_index, deadline).await.is_ok();
            // The block was stored, but possibly only on a node that is dead by now. The claim is then repeated with
            // the new list of dead nodes.
            let dead_nodes = self.find_dead_nodes(&id);
            if !matches!(kind, Kind::BlockPresent(_)) || !is_seen || dead_nodes == claim.dead_nodes {
                return Ok(((group, log_index), kind));
            }
            claim.dead_nodes = dead_nodes;
        }
    }

    /// Commits a command to the group of a block.
    async fn commit_for_block(
        &self,
        key: &BlockKey,
        body: Body,
        deadline: Instant,
    ) -> Result<(GroupId, LogIndex, Kind), ProposeError> {
        let group = self.wait_for_directory_groups(deadline).await?.partitioning.group_of(key);
        let (index, kind) = self.commit(group, command::new(body), deadline).await?;
        Ok((group, index, kind))
    }

    /// Returns the directory groups, which a new node starts only after it has received the control state.
    pub(super) async fn wait_for_directory_groups(
        &self,
        deadline: Instant,
    ) -> Result<&GroupSet, ProposeError> {
        match tokio::time::timeout_at(deadline.into(), self.group_set.wait()).await {
            Ok(set) => Ok(set),
            Err(_) => Err(ProposeError::Unknown {
                group: GroupId::CONTROL,
                unreachable: self.unreachable_voters(&self.control),
            }),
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
        let renew = v1::RenewClaim { namespace_id: namespace.0, key: key.0.to_vec().into(), token, ttl_ms };
        match self.commit_for_block(&key, Body::RenewClaim(renew), deadline).await?.2 {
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
        let release = v1::ReleaseClaim { namespace_id: namespace.0, key: key.0.to_vec().into(), token };
        match self.commit_for_block(&key, Body::ReleaseClaim(release), deadline).await?.2 {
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
        let kind = match self.local_directory() {
            _ if is_stored_here() => return Ok(WatchResult::Present),
            Some(_) => self.watch_here(namespace, key, deadline, &is_stored_here).await?,
            None => {
                let _permit =
                    self.relay.claim_watches.try_acquire().map_err(|_| CommandError::TooManyWaiters)?;
                kind_of(
                    self.query_directory(namespace, Query::WatchClaim(key.0.to_vec().into()), deadline)
                        .await?,
                )
            }
        };
        match kind {
            Kind::BlockPresent(_) => Ok(WatchResult::Present),
            Kind::ClaimEnded(_) | Kind::ClaimHeld(_) if is_stored_here() => Ok(WatchResult::Present),
            Kind::ClaimEnded(_) => Ok(WatchResult::Free),
            Kind::ClaimHeld(held) => {
                Ok(WatchResult::Held { claimant: held.claimant, expires_at_ms: held.expires_at_ms })
            }
            other => Err(CommandError::unexpected(&other)),
        }
    }

    /// Waits in this node's copy of the directory. Returns `BlockPresent`, `ClaimEnded`, or at the deadline `ClaimHeld`.
    pub(super) async fn watch_here(
        &self,
        namespace: NamespaceId,
        key: BlockKey,
        deadline: Instant,
        is_stored_here: impl Fn() -> bool,
    ) -> Result<Kind, CommandError> {
        let id = BlockId { namespace, key };
        let Some(set) = self.group_set.get() else { return Ok(Kind::ClaimEnded(v1::ClaimEnded {})) };
        let group = set.group_of(&Fingerprint::of(&id));
        let waiter = group.apply_events().claim_waiters.register(id).ok_or(CommandError::TooManyWaiters)?;
        loop {
            let woken = waiter.woken();
            if is_stored_here() || !self.lookup(namespace, &[key]).replicas[0].is_empty() {
                return Ok(Kind::BlockPresent(v1::BlockPresent {}));
            }
            let Some((claimant, expires_at_ms)) = find_claim(group, &id) else {
                return Ok(Kind::ClaimEnded(v1::ClaimEnded {}));
            };
            if let Some(detail) = group.failure() {
                return Err(ProposeError::Stopped { group: group.id(), detail }.into());
            }
            if tokio::time::timeout_at(deadline.into(), woken).await.is_err() {
                return Ok(Kind::ClaimHeld(v1::ClaimHeld { claimant, expires_at_ms }));
            }
        }
    }

    /// The nodes in the directory with a replica of the block that will never serve it again, each with the incarnation
    /// that reported the replica. An incarnation that has ended does not return. Incarnations that this node does not
    /// know yet are left out.
    fn find_dead_nodes(&self, id: &BlockId) -> Vec<v1::NodeIncarnation> {
        let Some(set) = self.group_set.get() else { return Vec::new() };
        let control = self.control_state();
        let directory = set.group_of(&Fingerprint::of(id)).replicated();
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

/// The outcome in the answer of a directory node. A missing one becomes an outcome that no caller expects.
fn kind_of(answer: v1::QueryDirectoryResponse) -> Kind {
    answer.outcome.and_then(|outcome| outcome.kind).unwrap_or(Kind::Done(v1::Done::default()))
}

fn find_claim(group: &Group, id: &BlockId) -> Option<(Bytes, u64)> {
    let replicated = group.replicated();
    let State::Directory(directory) = &replicated.state else { return None };
    directory.expiring().claims().find(id).map(|claim| (claim.claimant.clone(), claim.expires_at_ms))
}

fn claim_grant(granted: &v1::ClaimGranted) -> ClaimGrant {
    ClaimGrant { token: granted.token, expires_at_ms: granted.expires_at_ms }
}
