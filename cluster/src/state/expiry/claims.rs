//! Claims on missing blocks. One client computes the block, while all others wait and load it.

use std::collections::hash_map::Entry;

use bytes::Bytes;
use hearth_proto::{BlockId, Fingerprint, limits, v1};
use rustc_hash::FxHashMap;
use smallvec::SmallVec;
use v1::RefusalReason;

use super::ExpiryQueue;
use crate::planted_bugs::PlantedBug;
use crate::state::outcome::{self, claim_ended, claim_granted, claim_held, done, refused};
use crate::state::record::{RecordError, RecordKey};
use crate::state::{BlockMap, NamespaceCounts};

/// Largest number of claims in one directory group.
pub(in crate::state) const CLAIMS_MAX: usize = 65_536;
/// Longest duration of a claim that is not renewed. No other worker computes the block meanwhile.
const CLAIM_TTL_MS_MAX: u64 = 600_000;

const _: () = assert!(limits::CLAIM_TTL_MS_MIN < CLAIM_TTL_MS_MAX);

/// Size of a claim's record without the claimant: token and expiry.
const HEAD_BYTES: usize = 16;

/// The right to compute a block, until the claim expires.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Claim {
    pub(crate) claimant: Bytes,
    /// Identifies this claim. The group issues no token twice.
    pub(crate) token: u64,
    pub(crate) expires_at_ms: u64,
}

/// Every claim of a group. None of them has expired.
#[derive(Debug, Default)]
pub(crate) struct Claims {
    by_block: BlockMap<Claim>,
    /// Derived from `by_block`, because reports identify blocks by fingerprint.
    by_fingerprint: FxHashMap<Fingerprint, SmallVec<[BlockId; 1]>>,
    expiry_queue: ExpiryQueue<BlockId>,
    counts: NamespaceCounts,
    /// Blocks whose claims ended since the last call of `take_ended`.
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

    pub(in crate::state) fn take_ended(&mut self) -> Vec<BlockId> {
        std::mem::take(&mut self.ended_blocks)
    }

    pub(super) fn expire(&mut self, now_ms: u64) {
        while let Some(id) = self.expiry_queue.next_expired(now_ms) {
            self.end(&id);
        }
    }

    /// Ends the claims on every block with this fingerprint. All replicas end the same claims.
    pub(super) fn end_by_fingerprint(&mut self, fingerprint: &Fingerprint) {
        // The test for an empty table saves a hash: this function runs for every stored block, and few blocks are
        // claimed.
        if !self.by_fingerprint.is_empty()
            && let Some(ids) = self.by_fingerprint.remove(fingerprint)
        {
            ids.iter().for_each(|id| {
                self.end(id);
            });
        }
    }

    /// Ends the claim on a block, if there is one.
    fn end(&mut self, id: &BlockId) -> bool {
        let Some(claim) = self.by_block.remove(id) else { return false };
        if let Entry::Occupied(mut ids) = self.by_fingerprint.entry(Fingerprint::of(id)) {
            ids.get_mut().retain(|other| other != id);
            if ids.get().is_empty() {
                ids.remove();
            }
        }
        self.expiry_queue.remove(claim.expires_at_ms, *id);
        self.counts.subtract(id.namespace, 1);
        self.ended_blocks.push(*id);
        true
    }

    /// Grants a claim on a block, or returns why that is impossible. `has_live_replica` is true if the block has a
    /// valid replica. `next_token` is called for a new claim only.
    pub(super) fn claim(
        &mut self,
        now_ms: u64,
        id: BlockId,
        claim: &v1::ClaimPrefill,
        has_live_replica: bool,
        next_token: impl FnOnce() -> u64,
    ) -> v1::Outcome {
        if !(1..=limits::CLAIMANT_BYTES_MAX).contains(&claim.claimant.len()) {
            let detail = format!("the name of a claimant is 1 to {} bytes", limits::CLAIMANT_BYTES_MAX);
            return refused(RefusalReason::Malformed, detail);
        }
        if let Some(refusal) = ttl_refusal(claim.ttl_ms) {
            return refusal;
        }
        if has_live_replica {
            return outcome::block_present();
        }
        let token = match self.by_block.get(&id) {
            Some(held) if held.claimant != claim.claimant => {
                return claim_held(held.claimant.clone(), held.expires_at_ms);
            }
            Some(own) => own.token,
            None if !self.counts.may_add(id.namespace, 1, CLAIMS_MAX) => {
                return outcome::share_exceeded("claims", "compute without a claim");
            }
            None => {
                let token = next_token();
                // The new claim expires now. `extend` then moves its expiry, as for every other claim.
                let new_claim = Claim { claimant: claim.claimant.clone(), token, expires_at_ms: now_ms };
                self.insert(id, new_claim);
                token
            }
        };
        self.extend(now_ms, &id, token, claim.ttl_ms)
    }

    pub(super) fn renew(&mut self, now_ms: u64, id: BlockId, renew: &v1::RenewClaim) -> v1::Outcome {
        match ttl_refusal(renew.ttl_ms) {
            Some(refusal) => refusal,
            None => self.extend(now_ms, &id, renew.token, renew.ttl_ms),
        }
    }

    pub(super) fn release(&mut self, id: BlockId, token: u64) -> v1::Outcome {
        let is_held = self.by_block.get(&id).is_some_and(|claim| claim.token == token);
        done(is_held && self.end(&id))
    }

    /// Extends a claim. Its expiry never moves back, so that a delayed request has no effect.
    fn extend(&mut self, now_ms: u64, id: &BlockId, token: u64, ttl_ms: u64) -> v1::Outcome {
        let is_own = |claim: &Claim| claim.token == token || PlantedBug::ExpiredClaimRenewed.is_on();
        let Some(claim) = self.by_block.get_mut(id).filter(|claim| is_own(claim)) else {
            return claim_ended();
        };
        self.expiry_queue.remove(claim.expires_at_ms, *id);
        claim.expires_at_ms = claim.expires_at_ms.max(now_ms.saturating_add(ttl_ms));
        self.expiry_queue.insert(claim.expires_at_ms, *id);
        claim_granted(token, claim.expires_at_ms)
    }

    fn insert(&mut self, id: BlockId, claim: Claim) {
        self.expiry_queue.insert(claim.expires_at_ms, id);
        self.by_fingerprint.entry(Fingerprint::of(&id)).or_default().push(id);
        self.counts.add(id.namespace, 1);
        self.by_block.insert(id, claim);
    }

    pub(super) fn read_record(&self, id: &BlockId, out: &mut Vec<u8>) -> bool {
        let Some(claim) = self.by_block.get(id) else { return false };
        out.extend_from_slice(&claim.token.to_le_bytes());
        out.extend_from_slice(&claim.expires_at_ms.to_le_bytes());
        out.extend_from_slice(&claim.claimant);
        true
    }

    pub(super) fn restore(&mut self, id: BlockId, value: &[u8]) -> Result<(), RecordError> {
        let damaged = RecordError("the record of a claim is truncated or exists twice");
        let (head, claimant) = value.split_at_checked(HEAD_BYTES).ok_or(damaged.clone())?;
        let ([token, expires_at], []) = head.as_chunks::<8>() else { return Err(damaged) };
        if !(1..=limits::CLAIMANT_BYTES_MAX).contains(&claimant.len()) || self.by_block.contains_key(&id) {
            return Err(damaged);
        }
        let claim = Claim {
            claimant: Bytes::copy_from_slice(claimant),
            token: u64::from_le_bytes(*token),
            expires_at_ms: u64::from_le_bytes(*expires_at),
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
fn ttl_refusal(ttl_ms: u64) -> Option<v1::Outcome> {
    let (min, max) = (limits::CLAIM_TTL_MS_MIN, CLAIM_TTL_MS_MAX);
    (!(min..=max).contains(&ttl_ms)).then(|| {
        let detail = format!("a claim lasts {min} to {max} ms unless it is renewed, not {ttl_ms}");
        refused(RefusalReason::Malformed, detail)
    })
}
