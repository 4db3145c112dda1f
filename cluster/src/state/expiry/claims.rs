//! Claims on missing blocks. One client computes the block, while all others wait and then load it.

use std::collections::hash_map::Entry;

use bytes::Bytes;
use hearth_proto::{BlockId, Fingerprint, limits, planted_bug, v1};
use rustc_hash::FxHashMap;
use smallvec::SmallVec;
use v1::RefusalReason;

use super::ExpiryQueue;
use crate::state::outcome::{self, claim_ended, claim_granted, claim_held, done, refused};
use crate::state::record::{RecordError, RecordKey};
use crate::state::{BlockMap, NamespaceCounts};

/// Largest number of claims in one directory group.
pub(in crate::state) const CLAIMS_MAX: usize = 65_536;
/// Longest duration of a claim that is not renewed. No other worker computes the block meanwhile.
const CLAIM_TTL_MS_MAX: u64 = 600_000;

const _: () = assert!(limits::CLAIM_TTL_MS_MIN < CLAIM_TTL_MS_MAX, "some duration of a claim must be valid");
const _: () = assert!(
    limits::CALL_DEADLINE_MS_MAX <= CLAIM_TTL_MS_MAX,
    "the vLLM connector limits the duration of its claims to the longest deadline"
);

/// The right to compute a block, until the claim expires.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Claim {
    pub(crate) claimant: Bytes,
    /// Identifies this claim. The group issues no token twice.
    pub(crate) token: u64,
    pub(crate) expires_at_ms: u64,
}

/// A group's claims. None of them has expired.
#[derive(Debug, Default)]
pub(crate) struct Claims {
    by_block: BlockMap<Claim>,
    /// Derived from `by_block`, because reports identify blocks by fingerprint.
    by_fingerprint: FxHashMap<Fingerprint, SmallVec<[BlockId; 1]>>,
    expiry_queue: ExpiryQueue<BlockId>,
    counts: NamespaceCounts,
    /// Blocks whose claims ended since the last call to `take_ended`.
    ended_blocks: Vec<BlockId>,
}

impl Claims {
    /// The claim on a block.
    pub(crate) fn find(&self, id: &BlockId) -> Option<&Claim> {
        self.by_block.get(id)
    }

    /// Every claimed block, in arbitrary order.
    pub(crate) fn blocks(&self) -> impl Iterator<Item = &BlockId> {
        self.by_block.keys()
    }

    /// When the next claim expires.
    pub(super) fn next_expiry_ms(&self) -> Option<u64> {
        self.expiry_queue.next_expiry_ms()
    }

    /// Returns the blocks whose claims have ended since the last call.
    pub(in crate::state) fn take_ended(&mut self) -> Vec<BlockId> {
        std::mem::take(&mut self.ended_blocks)
    }

    /// Ends the claims that have expired by `now_ms`.
    pub(super) fn expire(&mut self, now_ms: u64) {
        planted_bug!(ExpiredClaimKept => let now_ms = now_ms.saturating_sub(200));
        while let Some(id) = self.expiry_queue.next_expired(now_ms) {
            self.end(&id);
        }
    }

    /// Ends the claims on every block with this fingerprint. A report names a stored block only by its fingerprint, which
    /// several claimed keys may share.
    pub(super) fn end_by_fingerprint(&mut self, fingerprint: &Fingerprint) {
        // The test for an empty table saves a hash: this function runs for every stored block, and few blocks are
        // claimed.
        if self.by_fingerprint.is_empty() {
            return;
        }
        let Some(ids) = self.by_fingerprint.remove(fingerprint) else { return };
        for id in &ids {
            self.end(id);
        }
    }

    /// Ends the claim on a block, if there is one, and records the block for [`Self::take_ended`], so that waiting calls
    /// are woken.
    fn end(&mut self, id: &BlockId) {
        let Some(claim) = self.by_block.remove(id) else { return };
        if let Entry::Occupied(mut ids) = self.by_fingerprint.entry(Fingerprint::of(id)) {
            ids.get_mut().retain(|other| other != id);
            if ids.get().is_empty() {
                ids.remove();
            }
        }
        self.expiry_queue.remove(claim.expires_at_ms, *id);
        self.counts.subtract(id.namespace, 1);
        self.ended_blocks.push(*id);
    }

    /// Grants a claim on a block until `request.ttl_ms` after `now_ms`. A claimant that has the claim already extends it.
    /// No claim is granted if the block is stored (`has_live_replica`), if another claimant has it, or if the namespace
    /// has too many claims.
    ///
    /// `last_token` is the last token that the group has issued. A new claim increments it, and takes the new value.
    pub(super) fn claim(
        &mut self,
        now_ms: u64,
        id: BlockId,
        request: &v1::ClaimPrefill,
        has_live_replica: bool,
        last_token: &mut u64,
    ) -> v1::Outcome {
        if !is_valid_claimant(&request.claimant) {
            let detail = format!("the name of a claimant is 1 to {} bytes", limits::CLAIMANT_BYTES_MAX);
            return refused(RefusalReason::Malformed, detail);
        }
        if let Err(refusal) = check_ttl(request.ttl_ms) {
            return refusal;
        }
        if has_live_replica {
            return outcome::block_present();
        }

        if let Some(existing) = self.by_block.get(&id) {
            if existing.claimant != request.claimant {
                return claim_held(existing.claimant.clone(), existing.expires_at_ms);
            }
            // A claimant that repeats its request keeps its token (INV-IDEMPOTENT).
            return self.extend(now_ms, &id, existing.token, request.ttl_ms);
        }

        if !self.counts.may_add(id.namespace, 1, CLAIMS_MAX) {
            return outcome::share_exceeded("claims", "compute without a claim");
        }
        *last_token += 1;
        let token = *last_token;
        // The new claim expires now. `extend` then moves its expiry, as for every other claim.
        self.insert(id, Claim { claimant: request.claimant.clone(), token, expires_at_ms: now_ms });
        self.extend(now_ms, &id, token, request.ttl_ms)
    }

    /// Extends the claim on a block, if it still has the token of the request.
    pub(super) fn renew(&mut self, now_ms: u64, id: BlockId, renew: &v1::RenewClaim) -> v1::Outcome {
        if let Err(refusal) = check_ttl(renew.ttl_ms) {
            return refusal;
        }
        self.extend(now_ms, &id, renew.token, renew.ttl_ms)
    }

    /// Ends the claim on a block, if it has this token.
    pub(super) fn release(&mut self, id: BlockId, token: u64) -> v1::Outcome {
        let is_held = self.by_block.get(&id).is_some_and(|claim| claim.token == token);
        if !is_held {
            return done(false);
        }
        self.end(&id);
        done(true)
    }

    /// Extends the claim on a block until `ttl_ms` after `now_ms`, if the claim still has this token. Otherwise the
    /// outcome reports that the claim has ended. The expiry never moves back, so that a delayed request cannot shorten
    /// the claim.
    fn extend(&mut self, now_ms: u64, id: &BlockId, token: u64, ttl_ms: u64) -> v1::Outcome {
        let Some(claim) = self.by_block.get_mut(id) else { return claim_ended() };
        // With another token, the caller's claim has ended, and the block was claimed again (INV-LINEAR).
        let is_same_claim = claim.token == token;
        planted_bug!(ExpiredClaimRenewed => let is_same_claim = true);
        if !is_same_claim {
            return claim_ended();
        }

        self.expiry_queue.remove(claim.expires_at_ms, *id);
        claim.expires_at_ms = claim.expires_at_ms.max(now_ms.saturating_add(ttl_ms));
        self.expiry_queue.insert(claim.expires_at_ms, *id);
        claim_granted(token, claim.expires_at_ms)
    }

    fn insert(&mut self, id: BlockId, claim: Claim) {
        debug_assert!(!self.by_block.contains_key(&id), "a block has one claim at most (INV-LINEAR)");
        self.expiry_queue.insert(claim.expires_at_ms, id);
        self.by_fingerprint.entry(Fingerprint::of(&id)).or_default().push(id);
        self.counts.add(id.namespace, 1);
        self.by_block.insert(id, claim);
    }

    /// Appends the record of the claim on a block to `out`. Returns false if there is no claim.
    pub(super) fn read_record(&self, id: &BlockId, out: &mut Vec<u8>) -> bool {
        let Some(claim) = self.by_block.get(id) else { return false };
        out.extend_from_slice(&claim.token.to_le_bytes());
        out.extend_from_slice(&claim.expires_at_ms.to_le_bytes());
        out.extend_from_slice(&claim.claimant);
        true
    }

    /// Restores a claim from the record that [`Self::read_record`] wrote.
    pub(super) fn restore(&mut self, id: BlockId, value: &[u8]) -> Result<(), RecordError> {
        const DAMAGED: RecordError = RecordError("the record of a claim is truncated or exists twice");
        let (token, rest) = value.split_first_chunk::<8>().ok_or(DAMAGED)?;
        let (expires_at_ms, claimant) = rest.split_first_chunk::<8>().ok_or(DAMAGED)?;
        if !is_valid_claimant(claimant) || self.by_block.contains_key(&id) {
            return Err(DAMAGED);
        }

        let claim = Claim {
            claimant: Bytes::copy_from_slice(claimant),
            token: u64::from_le_bytes(*token),
            expires_at_ms: u64::from_le_bytes(*expires_at_ms),
        };
        self.insert(id, claim);
        Ok(())
    }

    pub(super) fn record_keys(&self) -> impl Iterator<Item = RecordKey> {
        self.by_block.keys().map(|id| RecordKey::Claim(*id))
    }
}

/// Refuses a duration that is too long for the other clients, which wait for the block, or too short for a renewal in
/// time.
fn check_ttl(ttl_ms: u64) -> Result<(), v1::Outcome> {
    if !(limits::CLAIM_TTL_MS_MIN..=CLAIM_TTL_MS_MAX).contains(&ttl_ms) {
        let detail = format!(
            "a claim lasts {} to {CLAIM_TTL_MS_MAX} ms unless it is renewed, not {ttl_ms}",
            limits::CLAIM_TTL_MS_MIN
        );
        return Err(refused(RefusalReason::Malformed, detail));
    }
    Ok(())
}

fn is_valid_claimant(claimant: &[u8]) -> bool {
    (1..=limits::CLAIMANT_BYTES_MAX).contains(&claimant.len())
}
