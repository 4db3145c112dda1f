//! Claim operations that need the directory, which shows whether a block is stored and notifies the waiting calls.

use std::time::Instant;

use hearth_proto::v1::command::Body;
use hearth_proto::v1::outcome::Kind;
use hearth_proto::{BlockId, BlockKey, Fingerprint, NamespaceId, v1};

use super::DirectoryNode;
use crate::error::{CommandError, ProposeError};
use crate::raft::Group;
use crate::roles::ClaimOutcome;
use crate::state::{State, command};

impl DirectoryNode {
    /// Commits a client's request for the right to compute the block with `key`, and returns the outcome: the claim is
    /// granted, another client has it, or the block is stored.
    ///
    /// A directory group does not know which nodes are up. The command therefore lists the dead nodes among the block's
    /// replicas, so that a block which only they have can be claimed.
    pub(crate) async fn claim(
        &self,
        key: BlockKey,
        mut claim: v1::ClaimPrefill,
        deadline: Instant,
    ) -> Result<ClaimOutcome, ProposeError> {
        let id = BlockId { namespace: NamespaceId(claim.namespace_id), key };
        let group = self.set.partitioning.group_of(&key);
        claim.dead_nodes = self.find_dead_nodes(&id);
        loop {
            let command = command::new(Body::ClaimPrefill(claim.clone()));
            let (log_index, kind) = self.proposer.commit(group, command, deadline).await?;
            let outcome = ClaimOutcome { group, log_index, kind };
            if matches!(outcome.kind, Kind::ClaimGranted(_) | Kind::Refused(_)) {
                return Ok(outcome);
            }

            // The response waits until this node has applied its log entry, so that a later wait or lookup on this node sees
            // the other client's claim, or the stored block.
            let is_applied = self.reads.wait_applied(group, log_index, deadline).await.is_ok();
            if !is_applied || !matches!(outcome.kind, Kind::BlockPresent(_)) {
                return Ok(outcome);
            }

            // The block was stored, but possibly only on a node that is dead by now. The claim is then repeated with
            // the new list of dead nodes.
            let dead_nodes = self.find_dead_nodes(&id);
            if dead_nodes == claim.dead_nodes {
                return Ok(outcome);
            }
            claim.dead_nodes = dead_nodes;
        }
    }

    /// Waits until a block is stored or its claim has ended. Returns `BlockPresent`, `ClaimEnded`, or at the deadline
    /// `ClaimHeld`.
    pub(crate) async fn watch_claim(
        &self,
        id: BlockId,
        deadline: Instant,
        is_stored_here: impl Fn() -> bool,
    ) -> Result<Kind, CommandError> {
        let fingerprint = Fingerprint::of(&id);
        let group = self.set.group_of(&fingerprint);
        let waiter = group.apply_events().claim_waiters.register(id).ok_or(CommandError::TooManyWaiters)?;
        loop {
            // The future is created before the checks, so that it does not miss a change that happens during them.
            let woken = waiter.woken();
            if is_stored_here() || self.has_valid_replica(fingerprint) {
                return Ok(Kind::BlockPresent(v1::BlockPresent {}));
            }
            let Some(held) = find_claim(group, &id) else {
                return Ok(Kind::ClaimEnded(v1::ClaimEnded {}));
            };
            if let Some(detail) = group.failure() {
                return Err(ProposeError::Stopped { group: group.id(), detail }.into());
            }
            if tokio::time::timeout_at(deadline.into(), woken).await.is_err() {
                return Ok(Kind::ClaimHeld(held));
            }
        }
    }

    /// Whether this node's copy of the directory lists the block on a node that is up. Announcements do not count.
    fn has_valid_replica(&self, fingerprint: Fingerprint) -> bool {
        let result = self.lookup(&[fingerprint], None);
        !result.replicas[0].is_empty()
    }

    /// Returns the nodes for which the directory lists a replica of the block under an incarnation that has ended, each
    /// with that incarnation. Such a replica never becomes valid again. Incarnations that are newer than this node's
    /// control state are left out, because they may be up.
    fn find_dead_nodes(&self, id: &BlockId) -> Vec<v1::NodeIncarnation> {
        let control = self.control.read();
        let replicated = self.set.group_of(&Fingerprint::of(id)).replicated();
        let State::Directory(directory) = &replicated.state else { return Vec::new() };

        let mut dead = Vec::new();
        for replica in directory.replicas(id) {
            let latest_incarnation = control.node(replica.node).map_or(0, |node| node.incarnation);
            let is_serving = control.serving_incarnation(replica.node) == Some(replica.incarnation);
            if replica.incarnation.0 <= latest_incarnation && !is_serving {
                dead.push(v1::NodeIncarnation {
                    node_id: replica.node.0,
                    incarnation: replica.incarnation.0,
                });
            }
        }
        dead
    }
}

/// The claim on a block in this node's copy of a group, if there is one.
fn find_claim(group: &Group, id: &BlockId) -> Option<v1::ClaimHeld> {
    let replicated = group.replicated();
    let State::Directory(directory) = &replicated.state else { return None };
    let claim = directory.expiring().claims().find(id)?;
    Some(v1::ClaimHeld { claimant: claim.claimant.clone(), expires_at_ms: claim.expires_at_ms })
}
