//! Cache of blocks that other nodes announced, for the time until the directory contains them. It has no I/O
//! and no clock: callers pass the time.

use std::time::{Duration, Instant};

use hearth_proto::{Fingerprint, Incarnation, NodeId};
use rustc_hash::FxHashMap;

/// Largest number of blocks in one generation, at which a table of 2^18 entries is full.
const GENERATION_BLOCKS_MAX: usize = 7 << 15;
/// Lifetime of an announcement. The directory normally contains the block much earlier.
const ANNOUNCEMENT_TTL_MS: u64 = 5_000;
const REPLICA_LIFETIME: Duration = Duration::from_millis(ANNOUNCEMENT_TTL_MS);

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
    generations: [FxHashMap<Fingerprint, (AnnouncedReplica, Instant)>; 2],
    /// When the current generation becomes the previous one, unless it is full earlier.
    rotate_at: Option<Instant>,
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
            if self.generations[0].len() >= GENERATION_BLOCKS_MAX || self.rotate_at <= Some(now) {
                self.generations.swap(0, 1);
                self.generations[0].clear();
                self.rotate_at = Some(expires_at);
            }
            self.generations[0].insert(id, (replica, expires_at));
        }
    }

    pub(crate) fn find(&self, now: Instant, id: &Fingerprint) -> Option<AnnouncedReplica> {
        let (replica, expires_at) = self.generations.iter().find_map(|generation| generation.get(id))?;
        (now < *expires_at).then_some(*replica)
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
