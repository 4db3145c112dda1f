//! Comparison of a group's replicas, which reveals a member whose state has become wrong.
//!
//! The log contains entries at which every member computes a digest of its state. Members send theirs with answers to
//! the leader. The leader sends the digest of the majority with its appends. A member with another digest has to leave
//! the cluster and join again (INV-MEMBER).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hearth_proto::{NodeId, v1};
use parking_lot::Mutex;

/// How long all appends must contain the same digest of the majority before it counts. A member discards its metadata
/// because of that digest, so a single wrong message must not suffice.
const AGREEMENT_DELAY: Duration = Duration::from_millis(500);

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
    /// The digest in the leader's last append, and since when all appends have contained it.
    reported: Option<(v1::StateDigest, Instant)>,
    last_request: Option<Instant>,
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

    /// Records the digest of the majority that the leader has sent.
    pub(in crate::raft) fn record_agreed(&self, agreed: Option<v1::StateDigest>, now: Instant) {
        let mut digests = self.0.lock();
        let repeated = digests.reported.filter(|(reported, _)| Some(*reported) == agreed);
        digests.reported = repeated.or(agreed.map(|agreed| (agreed, now)));
        if repeated.is_some_and(|(_, since)| now.saturating_duration_since(since) >= AGREEMENT_DELAY) {
            digests.agreed = agreed;
        }
    }

    /// Determines the digest on which more than half of the group's members agree. Only the leader can do this.
    pub(in crate::raft) fn compare(&self, member_count: usize) {
        let mut digests = self.0.lock();
        let known = digests.own.iter().chain(digests.others.values());
        let mut counts: BTreeMap<(u64, u64), usize> = BTreeMap::new();
        known.for_each(|digest| *counts.entry((digest.log_index, digest.digest)).or_default() += 1);
        let majority =
            counts.into_iter().filter(|(_, count)| count * 2 > member_count).map(|(key, _)| key).max();
        if let Some((log_index, digest)) = majority {
            digests.agreed = Some(v1::StateDigest { log_index, digest });
        }
    }

    /// The log index at which the state of this member differs from that of the majority, if it does.
    pub(in crate::raft) fn diverged_at(&self) -> Option<u64> {
        let digests = self.0.lock();
        let (own, agreed) = (digests.own?, digests.agreed?);
        (own.log_index == agreed.log_index && own.digest != agreed.digest).then_some(own.log_index)
    }

    /// Whether the leader should append another entry at which the states are compared. Returns true once in each
    /// interval, and only if entries were applied since the last comparison.
    pub(in crate::raft) fn is_due(&self, interval: Duration, applied: u64, now: Instant) -> bool {
        let mut digests = self.0.lock();
        let last = *digests.last_request.get_or_insert(now);
        let is_due =
            now.duration_since(last) >= interval && digests.own.is_none_or(|own| own.log_index < applied);
        if is_due {
            digests.last_request = Some(now);
        }
        is_due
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
            follower.record_agreed(agreed, start + AGREEMENT_DELAY * delays);
            assert_eq!(follower.diverged_at(), None, "single messages do not count");
        }
        follower.record_agreed(leader.agreed(), start + AGREEMENT_DELAY * 3);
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
        assert!(!check.is_due(interval, 5, start), "the first interval begins with the leader");
        assert!(check.is_due(interval, 5, start + interval));
        check.record_own(digest(6, 1));
        assert!(!check.is_due(interval, 7, start + interval * 3 / 2));
        assert!(!check.is_due(interval, 6, start + interval * 2), "nothing was applied since then");
        assert!(check.is_due(interval, 7, start + interval * 2));
    }
}
