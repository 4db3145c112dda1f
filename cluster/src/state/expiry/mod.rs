//! State that expires by replicated time: in a directory group, the claims. Pins belong to the control group
//! and share [`ExpiryQueue`].
//!
//! A group's replicated time is the latest stamp of the commands that it has applied, so all replicas expire the same entries
//! at the same log position.

pub(super) mod claims;

use std::collections::BTreeSet;

use hearth_proto::{BlockId, BlockKey, Fingerprint, NamespaceId, limits, planted_bug, v1};
use v1::RefusalReason;
use v1::command::Body;

use self::claims::Claims;
use super::outcome::{self, done, refused};
use super::record::{RecordError, RecordKey};

/// The replicated time of a group, and the entries that expire by it.
#[derive(Debug, Default)]
pub(crate) struct ExpiringState {
    /// The replicated time: the latest stamp that was applied.
    time_ms: u64,
    /// The last claim token that was issued. The next one is greater.
    last_token: u64,
    claims: Claims,
}

impl ExpiringState {
    /// The replicated time.
    pub(crate) fn time_ms(&self) -> u64 {
        self.time_ms
    }

    pub(crate) fn claims(&self) -> &Claims {
        &self.claims
    }

    pub(super) fn claims_mut(&mut self) -> &mut Claims {
        &mut self.claims
    }

    /// When the next entry expires.
    pub(super) fn next_expiry_ms(&self) -> Option<u64> {
        self.claims.next_expiry_ms()
    }

    /// Advances the replicated time, never back, and removes expired entries.
    pub(super) fn advance(&mut self, stamp_ms: u64) {
        self.time_ms = self.time_ms.max(stamp_ms);
        planted_bug!(TimeGoesBack => self.time_ms = stamp_ms);
        self.claims.expire(self.time_ms);
    }

    /// Ends the claims on a block that a node has stored.
    pub(super) fn block_stored(&mut self, fingerprint: &Fingerprint) {
        self.claims.end_by_fingerprint(fingerprint);
    }

    /// Applies a command that takes, renews or releases a claim, or that only advances the time. Other commands are
    /// refused. `has_live_replica` is true if the command claims a block that a serving node has.
    pub(super) fn apply(&mut self, body: &Body, has_live_replica: bool) -> v1::Outcome {
        match body {
            Body::ClaimPrefill(claim) => {
                let Some(id) = block_id(claim.namespace_id, &claim.key) else { return malformed_key() };
                if claim.dead_nodes.len() > limits::NODES_MAX {
                    return refused(
                        RefusalReason::Malformed,
                        "a claim names more dead nodes than a cluster can have",
                    );
                }
                self.claims.claim(self.time_ms, id, claim, has_live_replica, &mut self.last_token)
            }
            Body::RenewClaim(renew) => {
                let Some(id) = block_id(renew.namespace_id, &renew.key) else { return malformed_key() };
                self.claims.renew(self.time_ms, id, renew)
            }
            Body::ReleaseClaim(release) => {
                let Some(id) = block_id(release.namespace_id, &release.key) else { return malformed_key() };
                self.claims.release(id, release.token)
            }
            // The stamp of the command has advanced the time already.
            Body::AdvanceTime(_) => done(true),
            _ => outcome::wrong_group(),
        }
    }

    /// Appends the value of a record to `out`. Returns false if there is no such record.
    pub(super) fn read_record(&self, key: &RecordKey, out: &mut Vec<u8>) -> bool {
        match key {
            RecordKey::Clock => {
                let Self { time_ms, last_token, .. } = *self;
                planted_bug!(TokenReissued => let last_token = 0);
                out.extend_from_slice(&time_ms.to_le_bytes());
                out.extend_from_slice(&last_token.to_le_bytes());
                self.has_clock()
            }
            RecordKey::Claim(id) => self.claims.read_record(id, out),
            _ => false,
        }
    }

    pub(super) fn restore(&mut self, key: RecordKey, value: &[u8]) -> Result<(), RecordError> {
        match key {
            RecordKey::Clock => {
                let ([time_ms, last_token], []) = value.as_chunks::<8>() else {
                    return Err(RecordError("the record of the clock has the wrong length"));
                };
                self.time_ms = u64::from_le_bytes(*time_ms);
                self.last_token = u64::from_le_bytes(*last_token);
                Ok(())
            }
            RecordKey::Claim(id) => self.claims.restore(id, value),
            _ => Err(RecordError("a control record in a directory group")),
        }
    }

    /// Whether a snapshot needs the clock record, which has the replicated time and the last claim token. The record is
    /// left out while both are zero, so that the initial state has no records at all.
    fn has_clock(&self) -> bool {
        self.time_ms != 0 || self.last_token != 0
    }

    pub(super) fn record_keys(&self) -> impl Iterator<Item = RecordKey> {
        let clock = self.has_clock().then_some(RecordKey::Clock);
        clock.into_iter().chain(self.claims.record_keys())
    }
}

/// The block that a command names; `None` if the key has the wrong length.
pub(super) fn block_id(namespace: u32, key: &[u8]) -> Option<BlockId> {
    let key = BlockKey::try_from(key).ok()?;
    Some(BlockId { namespace: NamespaceId(namespace), key })
}

fn malformed_key() -> v1::Outcome {
    refused(RefusalReason::Malformed, "the key of a block is 32 bytes")
}

/// Keys, ordered by the time in milliseconds at which they expire.
#[derive(Debug)]
pub(super) struct ExpiryQueue<K>(BTreeSet<(u64, K)>);

impl<K> Default for ExpiryQueue<K> {
    fn default() -> Self {
        Self(BTreeSet::new())
    }
}

impl<K: Ord + Copy> ExpiryQueue<K> {
    pub(super) fn insert(&mut self, at_ms: u64, key: K) {
        self.0.insert((at_ms, key));
    }

    pub(super) fn remove(&mut self, at_ms: u64, key: K) {
        self.0.remove(&(at_ms, key));
    }

    /// When the first key expires.
    pub(super) fn next_expiry_ms(&self) -> Option<u64> {
        self.0.first().map(|(at_ms, _)| *at_ms)
    }

    /// The key that expires first, if it has expired by `now_ms`. The key stays in the queue until the caller removes it.
    pub(super) fn next_expired(&self, now_ms: u64) -> Option<K> {
        let (expires_at_ms, key) = *self.0.first()?;
        if expires_at_ms <= now_ms { Some(key) } else { None }
    }
}
