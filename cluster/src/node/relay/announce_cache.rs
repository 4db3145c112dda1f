//! Cache of blocks that other nodes announced, for the time until the directory contains them. It has no I/O
//! and no clock: callers pass the time.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use hearth_proto::{Fingerprint, Incarnation, NodeId};
use rustc_hash::FxHashMap;

/// Largest number of announced blocks in the cache.
const ANNOUNCED_BLOCKS_MAX: usize = 262_144;
/// Lifetime of an announcement. The directory normally contains the block much earlier.
const ANNOUNCEMENT_TTL_MS: u64 = 5_000;
const REPLICA_LIFETIME: Duration = Duration::from_millis(ANNOUNCEMENT_TTL_MS);

/// Announcement of a node that it has put a block into its arena.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AnnouncedReplica {
    pub(crate) node: NodeId,
    pub(crate) incarnation: Incarnation,
}

/// The latest announcement of each block. Size and lifetime are limited by `ANNOUNCED_BLOCKS_MAX` and
/// `ANNOUNCEMENT_TTL_MS`.
#[derive(Debug, Default)]
pub(crate) struct AnnounceCache {
    /// The latest announcement of each block.
    replicas: FxHashMap<Fingerprint, CachedAnnouncement>,
    /// Announcements in the order in which they expire. A block that was announced again appears twice.
    order: VecDeque<(Fingerprint, CachedAnnouncement)>,
    last_sequence: u64,
}

#[derive(Clone, Copy, Debug)]
struct CachedAnnouncement {
    replica: AnnouncedReplica,
    expires_at: Instant,
    /// Distinguishes announcements of the same block.
    sequence: u64,
}

impl AnnounceCache {
    pub(crate) fn insert(
        &mut self,
        now: Instant,
        replica: AnnouncedReplica,
        blocks: impl Iterator<Item = Fingerprint>,
    ) {
        let expires_at = now + REPLICA_LIFETIME;
        for id in blocks {
            self.last_sequence += 1;
            let entry = CachedAnnouncement { replica, expires_at, sequence: self.last_sequence };
            self.replicas.insert(id, entry);
            self.order.push_back((id, entry));
            if self.order.len() > ANNOUNCED_BLOCKS_MAX {
                self.drop_oldest();
            }
        }
        while self.order.front().is_some_and(|(_, entry)| entry.expires_at <= now) {
            self.drop_oldest();
        }
    }

    pub(crate) fn find(&self, now: Instant, id: &Fingerprint) -> Option<AnnouncedReplica> {
        self.replicas.get(id).filter(|entry| now < entry.expires_at).map(|entry| entry.replica)
    }

    /// Whether all announcements have expired.
    pub(crate) fn is_empty(&self, now: Instant) -> bool {
        self.order.back().is_none_or(|(_, entry)| entry.expires_at <= now)
    }

    fn drop_oldest(&mut self) {
        let Some((id, entry)) = self.order.pop_front() else { return };
        // A later announcement of the same block remains valid.
        if self.replicas.get(&id).is_some_and(|latest| latest.sequence == entry.sequence) {
            self.replicas.remove(&id);
        }
    }
}

#[cfg(test)]
mod tests {
    use hearth_proto::NamespaceId;

    use super::*;

    fn block(number: u32) -> Fingerprint {
        Fingerprint { namespace: NamespaceId::DEFAULT, words: [number.into(); 2] }
    }

    fn replica(node: u64) -> AnnouncedReplica {
        AnnouncedReplica { node: NodeId(node), incarnation: Incarnation(1) }
    }

    #[test]
    fn replica_expires_unless_announced_again() {
        let start = Instant::now();
        let mut cache = AnnounceCache::default();
        cache.insert(start, replica(1), [block(1), block(2)].into_iter());
        cache.insert(start + REPLICA_LIFETIME / 2, replica(2), [block(1)].into_iter());
        assert_eq!(cache.find(start + REPLICA_LIFETIME / 2, &block(1)), Some(replica(2)));
        assert_eq!(cache.find(start + REPLICA_LIFETIME / 2, &block(2)), Some(replica(1)));
        assert_eq!(cache.find(start + REPLICA_LIFETIME, &block(2)), None);
        cache.insert(start + REPLICA_LIFETIME, replica(3), [block(3)].into_iter());
        assert_eq!(
            cache.find(start + REPLICA_LIFETIME, &block(1)),
            Some(replica(2)),
            "the newer announcement is still valid"
        );
        assert_eq!(cache.replicas.len(), 2, "expired announcements are removed");
    }

    #[test]
    fn cache_size_is_bounded() {
        let now = Instant::now();
        let mut cache = AnnounceCache::default();
        let count = ANNOUNCED_BLOCKS_MAX as u32 + 1_000;
        cache.insert(now, replica(1), (0..count).map(block));
        cache.insert(now, replica(1), (0..count).map(block));
        assert!(cache.replicas.len() <= ANNOUNCED_BLOCKS_MAX && cache.order.len() <= ANNOUNCED_BLOCKS_MAX);
        assert_eq!(cache.find(now, &block(count - 1)), Some(replica(1)), "the latest announcements are kept");
    }
}
