//! Comparison of a group's replicas, which reveals a member whose state has become wrong.
//!
//! The log contains entries at which every member computes a digest of its state. Members send theirs in their responses to
//! the leader. The leader sends the majority digest with its appends. A member with another digest has to leave the cluster
//! and join again (INV-MEMBER).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hearth_proto::limits::RAFT_HEARTBEAT_MS;
use hearth_proto::{NodeId, v1};
use parking_lot::Mutex;

/// How long all appends must contain the same majority digest before it counts. A member discards its metadata because of
/// that digest, so a single wrong message must not suffice.
const AGREEMENT_DELAY: Duration = Duration::from_millis(500);

const _: () = assert!(
    AGREEMENT_DELAY.as_millis() > 2 * RAFT_HEARTBEAT_MS as u128,
    "several heartbeats must confirm a digest"
);

/// The digests of one group that this member knows. Clones share them.
#[derive(Clone, Debug, Default)]
pub(in crate::raft) struct StateCheck(Arc<Mutex<Digests>>);

#[derive(Debug, Default)]
struct Digests {
    own: Option<v1::StateDigest>,
    /// The digests that the other members have sent. Only a leader receives them.
    others: BTreeMap<NodeId, v1::StateDigest>,
    /// The digest on which the majority agrees.
    agreed: Option<v1::StateDigest>,
    reported: Option<ReportedDigest>,
    /// When this node started the last comparison, or first checked as a leader whether one is due.
    interval_start: Option<Instant>,
}

/// The digest in the leader's last append, and since when all appends have contained it.
#[derive(Clone, Copy, Debug)]
struct ReportedDigest {
    digest: v1::StateDigest,
    since: Instant,
}

impl StateCheck {
    /// Records the digest of this member.
    pub(in crate::raft) fn record_own(&self, digest: v1::StateDigest) {
        self.0.lock().own = Some(digest);
    }

    pub(in crate::raft) fn own(&self) -> Option<v1::StateDigest> {
        self.0.lock().own
    }

    /// Records the digest that another member has sent to this leader.
    pub(in crate::raft) fn record_other(&self, member: NodeId, digest: Option<v1::StateDigest>) {
        if let Some(digest) = digest {
            self.0.lock().others.insert(member, digest);
        }
    }

    /// The digest on which the majority agrees, as this member knows it.
    pub(in crate::raft) fn agreed(&self) -> Option<v1::StateDigest> {
        self.0.lock().agreed
    }

    /// Records the majority digest that the leader reports in an append.
    ///
    /// This member accepts the digest only after all appends have contained it for [`AGREEMENT_DELAY`], because a single
    /// wrong message must not make it discard its metadata. An append with another digest, or with none, restarts the delay.
    pub(in crate::raft) fn record_reported(&self, in_append: Option<v1::StateDigest>, now: Instant) {
        let mut digests = self.0.lock();
        let Some(digest) = in_append else {
            digests.reported = None;
            return;
        };
        match digests.reported {
            Some(reported) if reported.digest == digest => {
                if now.saturating_duration_since(reported.since) >= AGREEMENT_DELAY {
                    digests.agreed = Some(digest);
                }
            }
            _ => digests.reported = Some(ReportedDigest { digest, since: now }),
        }
    }

    /// Records the digest that more than half of the group's `member_count` members have computed at the same entry as the
    /// agreed one, if there is such a digest. Only a leader calls this, because only a leader receives the other members'
    /// digests.
    pub(in crate::raft) fn compare(&self, member_count: usize) {
        let mut digests = self.0.lock();
        let mut counts: BTreeMap<(u64, u64), usize> = BTreeMap::new();
        for known in digests.own.iter().chain(digests.others.values()) {
            *counts.entry((known.log_index, known.digest)).or_default() += 1;
        }

        // Former members keep their digests here, so there may be several majorities. The map is ordered by log index,
        // so the latest majority is assigned last.
        for ((log_index, digest), count) in counts {
            if count * 2 > member_count {
                digests.agreed = Some(v1::StateDigest { log_index, digest });
            }
        }
    }

    /// Returns the log index of the last comparison, if this member's digest at that index differs from the majority digest.
    /// Digests from different indexes are not compared.
    pub(in crate::raft) fn diverged_at(&self) -> Option<u64> {
        let digests = self.0.lock();
        let own = digests.own?;
        let agreed = digests.agreed?;
        if own.log_index == agreed.log_index && own.digest != agreed.digest {
            return Some(own.log_index);
        }
        None
    }

    /// Returns whether the leader should append an entry at which the members compare their states. If so, the next interval
    /// starts.
    ///
    /// A comparison is due once `interval` has passed, and only if entries were applied since the last comparison.
    pub(in crate::raft) fn begin_if_due(&self, interval: Duration, applied: u64, now: Instant) -> bool {
        let mut digests = self.0.lock();
        let interval_start = *digests.interval_start.get_or_insert(now);
        let has_new_entries = digests.own.is_none_or(|own| own.log_index < applied);
        if now.duration_since(interval_start) < interval || !has_new_entries {
            return false;
        }
        digests.interval_start = Some(now);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn digest(log_index: u64, digest: u64) -> v1::StateDigest {
        v1::StateDigest { log_index, digest }
    }

    #[test]
    fn the_member_that_differs_from_the_majority_is_found() {
        let leader = StateCheck::default();
        leader.record_own(digest(10, 1));
        leader.record_other(NodeId(2), Some(digest(10, 1)));
        leader.record_other(NodeId(3), Some(digest(10, 7)));
        leader.compare(3);
        assert_eq!((leader.agreed(), leader.diverged_at()), (Some(digest(10, 1)), None));
        let follower = StateCheck::default();
        follower.record_own(digest(10, 7));
        let start = Instant::now();
        for (agreed, delays) in [(leader.agreed(), 0), (None, 1), (leader.agreed(), 2)] {
            follower.record_reported(agreed, start + AGREEMENT_DELAY * delays);
            assert_eq!(follower.diverged_at(), None, "single messages do not count");
        }
        follower.record_reported(leader.agreed(), start + AGREEMENT_DELAY * 3);
        assert_eq!(follower.diverged_at(), Some(10));
        follower.record_own(digest(20, 8));
        assert_eq!(follower.diverged_at(), None, "the digests are from different entries");

        leader.record_own(digest(20, 2));
        leader.record_other(NodeId(2), Some(digest(20, 3)));
        leader.record_other(NodeId(3), Some(digest(20, 3)));
        leader.compare(3);
        assert_eq!(leader.diverged_at(), Some(20), "the leader may be the one that is wrong");
    }

    #[test]
    fn two_members_cannot_decide_which_one_is_wrong() {
        let leader = StateCheck::default();
        leader.record_own(digest(10, 1));
        leader.record_other(NodeId(2), Some(digest(10, 2)));
        leader.compare(2);
        assert_eq!(leader.agreed(), None);
    }

    #[test]
    fn a_comparison_is_due_once_in_each_interval_with_entries() {
        let (start, interval) = (Instant::now(), Duration::from_secs(600));
        let check = StateCheck::default();
        assert!(!check.begin_if_due(interval, 5, start), "the first interval begins with the leader");
        assert!(check.begin_if_due(interval, 5, start + interval));
        check.record_own(digest(6, 1));
        assert!(!check.begin_if_due(interval, 7, start + interval * 3 / 2));
        assert!(!check.begin_if_due(interval, 6, start + interval * 2), "nothing was applied since then");
        assert!(check.begin_if_due(interval, 7, start + interval * 2));
    }
}
