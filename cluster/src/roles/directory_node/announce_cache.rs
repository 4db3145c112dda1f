//! Cache of blocks that other nodes announced, kept until the directory lists them. It has no I/O and no clock: callers pass
//! the time.

use std::time::{Duration, Instant};

use hearth_proto::limits::{RAFT_ELECTION_MS_MAX, REPORT_LINGER_MAX};
use hearth_proto::{Fingerprint, Incarnation, NodeId};
use rustc_hash::FxHashMap;

/// Largest number of blocks in one generation, at which a table of 2^18 entries is full.
const GENERATION_BLOCKS_MAX: usize = 7 << 15;
/// Lifetime of an announcement. The directory normally contains the block much earlier.
const REPLICA_LIFETIME: Duration = Duration::from_secs(5);

const _: () = assert!(
    REPORT_LINGER_MAX.as_millis() + 2 * (RAFT_ELECTION_MS_MAX as u128) < REPLICA_LIFETIME.as_millis(),
    "a new block must stay visible until its report is committed, also during an election"
);

/// Announcement of a node that it has put a block into its arena.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AnnouncedReplica {
    pub(crate) node: NodeId,
    pub(crate) incarnation: Incarnation,
}

/// The latest announcement of each block, with the time at which it expires. Announcements are removed a generation at a
/// time. Removing them one by one would make the table rehash, and lookups would wait milliseconds for that.
#[derive(Debug, Default)]
pub(crate) struct AnnounceCache {
    /// The current generation, then the previous one.
    generations: [FxHashMap<Fingerprint, CachedAnnouncement>; 2],
    /// When the current generation becomes the previous one, unless it is full earlier.
    rotate_at: Option<Instant>,
}

#[derive(Debug)]
struct CachedAnnouncement {
    replica: AnnouncedReplica,
    expires_at: Instant,
}

impl AnnounceCache {
    /// Records that the node in `replica` has announced `blocks`, which replaces earlier announcements of them. When the
    /// current cache generation is full or old, a new one starts, and the oldest generation's announcements are dropped.
    pub(crate) fn insert(
        &mut self,
        now: Instant,
        replica: AnnouncedReplica,
        blocks: impl Iterator<Item = Fingerprint>,
    ) {
        let expires_at = now + REPLICA_LIFETIME;
        let [current, previous] = &mut self.generations;
        for fingerprint in blocks {
            let is_full = current.len() >= GENERATION_BLOCKS_MAX;
            let is_rotation_due = self.rotate_at.is_none_or(|rotate_at| rotate_at <= now);
            if is_full || is_rotation_due {
                // The table of the oldest generation is reused, so that it does not grow and rehash again.
                std::mem::swap(current, previous);
                current.clear();
                self.rotate_at = Some(expires_at);
            }
            current.insert(fingerprint, CachedAnnouncement { replica, expires_at });
        }
    }

    /// The latest announcement of a block, unless it has expired.
    pub(crate) fn find(&self, now: Instant, fingerprint: &Fingerprint) -> Option<AnnouncedReplica> {
        let announcement = self.generations.iter().find_map(|generation| generation.get(fingerprint))?;
        if announcement.expires_at <= now {
            return None;
        }
        Some(announcement.replica)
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
        cache.insert(start + REPLICA_LIFETIME * 2, replica(3), [block(4)].into_iter());
        assert_eq!(
            cache.generations.each_ref().map(FxHashMap::len),
            [1, 1],
            "expired announcements are removed"
        );
    }

    #[test]
    fn cache_size_is_bounded() {
        let now = Instant::now();
        let mut cache = AnnounceCache::default();
        let count = GENERATION_BLOCKS_MAX as u32 + 1_000;
        cache.insert(now, replica(1), (0..count).map(block));
        cache.insert(now, replica(1), (0..count).map(block));
        assert!(cache.generations.iter().all(|generation| generation.len() <= GENERATION_BLOCKS_MAX));
        assert_eq!(cache.find(now, &block(count - 1)), Some(replica(1)), "the latest announcements are kept");
    }
}
