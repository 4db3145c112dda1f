//! Exclusive claims: a block has at most one claimant at a time (INV-LINEAR).
//!
//! A granted claim lasts until it expires by replicated time, its claimant releases it, or its block is stored. No
//! token is granted twice.
//!
//! *Source*: docs/internals/directory.md; `proto/proto/hearth/v1/command.proto`, ClaimGranted: "no two grants share one".

use std::collections::BTreeMap;

use bytes::Bytes;
use hearth_cluster::sim::ClaimView;
use hearth_proto::v1::command::Body;
use hearth_proto::v1::outcome::Kind;
use hearth_proto::{BlockId, BlockKey, Fingerprint, GroupId, NamespaceId, v1};

use super::reports::added_blocks;
use crate::invariants::NodeView;
use crate::invariants::applied_log::{AppliedEntry, AppliedLog};
use crate::world::machine::Boot;

/// A claim as it follows from the log.
#[derive(Clone, Debug, PartialEq, Eq)]
struct ExpectedClaim {
    claimant: Bytes,
    token: u64,
    expires_at_ms: u64,
    /// Whether a report may have added the block, which ends the claim. The model does not know whether the directory
    /// has accepted that report, so it allows both outcomes.
    may_have_ended: bool,
}

type ExpectedClaims = BTreeMap<BlockId, ExpectedClaim>;

/// The expected claims after each entry.
#[derive(Default)]
pub(in crate::invariants) struct OneClaimant {
    next_index: u64,
    /// The claims before the entry `next_index`.
    current: ExpectedClaims,
    /// The claims after each entry that changed them.
    after_entry: BTreeMap<u64, ExpectedClaims>,
    /// The highest token that was granted.
    newest_token: u64,
    /// The index of the last entry that was checked in each boot.
    last_checked: BTreeMap<Boot, u64>,
}

impl OneClaimant {
    /// Applies the new entries of the directory's log to the model, checking the outcome of each. Then compares the
    /// claims on each node with the model.
    pub(in crate::invariants) fn check(
        &mut self,
        nodes: &[NodeView],
        applied_log: &AppliedLog,
    ) -> Result<(), String> {
        for (index, entry) in applied_log.entries_from(GroupId::DIRECTORY, self.next_index) {
            if let Err(problem) = self.apply(entry) {
                return Err(format!(
                    "INV-LINEAR: one claimant: entry {index}: {problem}: {:?}",
                    entry.applied
                ));
            }
            self.next_index = index + 1;

            let has_changed = self.after_entry.last_key_value().is_none_or(|(_, last)| *last != self.current);
            if has_changed {
                self.after_entry.insert(index, self.current.clone());
            }
        }

        for node in nodes {
            self.compare(node)?;
        }
        Ok(())
    }

    /// Checks that a node has the claims that the model had after the last entry that the node has applied. Skips a node
    /// that is ahead of the model, or that has applied nothing since its last comparison.
    fn compare(&mut self, node: &NodeView) -> Result<(), String> {
        let Some((applied_index, _)) = node.group(GroupId::DIRECTORY).applied else { return Ok(()) };
        let is_ahead_of_model = applied_index >= self.next_index;
        if is_ahead_of_model {
            return Ok(());
        }
        let checked_before = self.last_checked.insert(node.machine.boot(), applied_index);
        if checked_before == Some(applied_index) {
            return Ok(());
        }

        let Some((_, expected)) = self.after_entry.range(..=applied_index).next_back() else { return Ok(()) };
        let actual = node.cluster.prefill_claims(GroupId::DIRECTORY);
        if !are_all_expected(&actual, expected) || lacks_claim(&actual, expected) {
            return Err(format!(
                "INV-LINEAR: one claimant: after entry {applied_index}, {} has the claims {actual:?}, but the log gives {expected:?}",
                node.machine.name
            ));
        }
        Ok(())
    }

    /// Applies an entry to the model. Returns an error if the entry's outcome contradicts the model.
    fn apply(&mut self, entry: &AppliedEntry) -> Result<(), &'static str> {
        let now_ms = entry.time_ms();
        if entry.advances_time() {
            self.current.retain(|_, claim| claim.expires_at_ms > now_ms);
        }

        match (entry.body(), entry.outcome()) {
            (Some(Body::ClaimPrefill(request)), Some(outcome)) => self.apply_claim(now_ms, request, outcome),
            (Some(Body::RenewClaim(request)), Some(outcome)) => self.apply_renewal(now_ms, request, outcome),
            (Some(Body::ReleaseClaim(request)), Some(Kind::Done(done))) => self.apply_release(request, done),
            (Some(Body::BlockReport(report)), _) => {
                let added = added_blocks(report);
                for (id, claim) in &mut self.current {
                    if added.contains(&Fingerprint::of(id)) {
                        claim.may_have_ended = true;
                    }
                }
                Ok(())
            }
            (Some(Body::ResyncNode(_)), _) => {
                // A finished resync ends the claims on the node's blocks, which the command does not name.
                for claim in self.current.values_mut() {
                    claim.may_have_ended = true;
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Checks the outcome of a request for a claim against the model, and records a grant. A claimant that repeats its
    /// request renews its claim. `now_ms` is the replicated time of the entry.
    fn apply_claim(
        &mut self,
        now_ms: u64,
        request: &v1::ClaimPrefill,
        outcome: &Kind,
    ) -> Result<(), &'static str> {
        let id = block_id(request.namespace_id, &request.key);
        match (self.current.get_mut(&id), outcome) {
            (Some(claim), Kind::ClaimGranted(granted)) if claim.token == granted.token => {
                if claim.claimant != request.claimant {
                    return Err("two claimants have the same token");
                }
                extend_claim(now_ms, claim, granted, request.ttl_ms)
            }
            (Some(claim), Kind::ClaimGranted(_)) if !claim.may_have_ended => {
                Err("a claimed block was granted to another claimant")
            }
            (_, Kind::ClaimGranted(granted)) => self.add_claim(now_ms, id, request, granted),
            (Some(claim), Kind::ClaimHeld(held))
                if claim.claimant == held.claimant && claim.expires_at_ms == held.expires_at_ms =>
            {
                Ok(())
            }
            (_, Kind::ClaimHeld(_)) => Err("the response names a claim that does not exist"),
            _ => Ok(()),
        }
    }

    /// Adds a newly granted claim to the model. Fails unless its token is greater than all earlier tokens and it lasts for
    /// the requested time.
    fn add_claim(
        &mut self,
        now_ms: u64,
        id: BlockId,
        request: &v1::ClaimPrefill,
        granted: &v1::ClaimGranted,
    ) -> Result<(), &'static str> {
        if granted.token <= self.newest_token {
            return Err("a token is not greater than all earlier ones");
        }
        if granted.expires_at_ms != now_ms + request.ttl_ms {
            return Err("a claim does not last for the requested time");
        }

        self.newest_token = granted.token;
        let claim = ExpectedClaim {
            claimant: request.claimant.clone(),
            token: granted.token,
            expires_at_ms: granted.expires_at_ms,
            may_have_ended: false,
        };
        self.current.insert(id, claim);
        Ok(())
    }

    /// Checks the outcome of a renewal, and extends or removes the claim in the model. A renewal must succeed if and only
    /// if its token still holds the claim.
    fn apply_renewal(
        &mut self,
        now_ms: u64,
        request: &v1::RenewClaim,
        outcome: &Kind,
    ) -> Result<(), &'static str> {
        let id = block_id(request.namespace_id, &request.key);
        let claim = self.current.get_mut(&id).filter(|claim| claim.token == request.token);
        match (claim, outcome) {
            (Some(claim), Kind::ClaimGranted(granted)) => {
                extend_claim(now_ms, claim, granted, request.ttl_ms)
            }
            (None, Kind::ClaimGranted(_)) => Err("a claim was renewed after its end"),
            (Some(claim), Kind::ClaimEnded(_)) if !claim.may_have_ended => {
                Err("a claim was removed before its end")
            }
            (Some(_), Kind::ClaimEnded(_)) => {
                self.current.remove(&id);
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Checks the outcome of a release, and removes the claim from the model. The outcome must report a change if and only
    /// if the token still holds the claim.
    fn apply_release(&mut self, request: &v1::ReleaseClaim, done: &v1::Done) -> Result<(), &'static str> {
        let id = block_id(request.namespace_id, &request.key);
        let Some(claim) = self.current.get(&id).filter(|claim| claim.token == request.token) else {
            if done.changed {
                return Err("a claim was released with a token that does not hold it");
            }
            return Ok(());
        };
        if !done.changed && !claim.may_have_ended {
            return Err("a claim was removed before its end");
        }
        self.current.remove(&id);
        Ok(())
    }
}

/// Whether the model has every claim of a node, with the same claimant, token and end.
fn are_all_expected(actual: &[ClaimView], expected: &ExpectedClaims) -> bool {
    for claim in actual {
        let Some(expected_claim) = expected.get(&claim.block) else { return false };
        let is_same = claim.claimant == expected_claim.claimant
            && claim.token == expected_claim.token
            && claim.expires_at_ms == expected_claim.expires_at_ms;
        if !is_same {
            return false;
        }
    }
    true
}

/// Whether a node is missing a modelled claim that cannot have ended.
fn lacks_claim(actual: &[ClaimView], expected: &ExpectedClaims) -> bool {
    for (id, expected_claim) in expected {
        let is_present = actual.iter().any(|claim| claim.block == *id);
        if !is_present && !expected_claim.may_have_ended {
            return true;
        }
    }
    false
}

/// Moves the end of a claim in the model to the granted time. Fails unless the grant keeps the token, and ends at the later
/// of the previous end and `ttl_ms` after `now_ms`.
fn extend_claim(
    now_ms: u64,
    claim: &mut ExpectedClaim,
    granted: &v1::ClaimGranted,
    ttl_ms: u64,
) -> Result<(), &'static str> {
    let expected_end_ms = claim.expires_at_ms.max(now_ms + ttl_ms);
    if granted.token != claim.token || granted.expires_at_ms != expected_end_ms {
        return Err("a renewed claim does not last for the requested time");
    }
    claim.expires_at_ms = granted.expires_at_ms;
    // The renewal proves that no report has ended the claim.
    claim.may_have_ended = false;
    Ok(())
}

fn block_id(namespace: u32, key: &[u8]) -> BlockId {
    let key = BlockKey::try_from(key).expect("clients send complete keys");
    BlockId { namespace: NamespaceId(namespace), key }
}
