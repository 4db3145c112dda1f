//! Decides which new blocks are protected.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard};

use super::miniature::MiniatureCaches;
use super::requests::{ChainLink, PUT_GAP_TICKS, RecentRequests, RequestState, USE_GAP_TICKS};
use super::{QueuePosition, Segment, Tick};

/// Minimum and maximum number of remembered puts, 8 bytes each. Only the first new block of a request needs
/// one, so the minimum suffices for chains. Single values need one for every fourth block of the tier.
const FIRST_PUTS: (usize, usize) = (1 << 15, 1 << 20);

/// LIRS for one tier, or LRU while that finds more. Takes 400 KiB, or 2 bytes per block of a large tier.
///
/// `hash` is a hash of a block's key with a secret seed, because clients choose the keys.
pub struct LirsPolicy {
    requests: RecentRequests,
    /// When the first new block of a request was put: the upper half of its hash, and the time.
    first_puts: Box<[AtomicU64]>,
    /// The last use of the oldest protected block.
    oldest_protected: AtomicU32,
    miniature: Mutex<MiniatureCaches>,
    /// A block is simulated if its hash ends with this number of zeros.
    sampled_zeros: AtomicU32,
    is_lru_ahead: AtomicBool,
}

impl LirsPolicy {
    /// A policy for a tier of about `capacity_blocks`.
    pub fn new(capacity_blocks: usize) -> Self {
        let first_puts = (capacity_blocks / 4).clamp(FIRST_PUTS.0, FIRST_PUTS.1);
        Self {
            requests: RecentRequests::default(),
            first_puts: (0..first_puts).map(|_| AtomicU64::new(0)).collect(),
            oldest_protected: AtomicU32::new(0),
            miniature: Mutex::default(),
            sampled_zeros: AtomicU32::new(0),
            is_lru_ahead: AtomicBool::new(true),
        }
    }

    /// Records a use of a stored block, which has `queue_position`. Returns the time to store as its last
    /// use, unless a later one is stored.
    pub fn record_use(
        &self,
        hash: u64,
        link: ChainLink,
        depth: u16,
        queue_position: QueuePosition,
        now: Tick,
    ) -> Tick {
        let began_at =
            self.requests.state_after(link, USE_GAP_TICKS, now).map_or(now, |request| request.began_at);
        self.requests.record(link, RequestState { began_at, returns_soon: None }, now);
        self.simulate_use(hash, began_at, depth);
        let QueuePosition { segment, queued_at } = queue_position;
        // Any use of a demoted block is a later one, even if its request began before the demotion.
        began_at.max(Tick(queued_at.0.saturating_add(u32::from(segment == Segment::Demoted))))
    }

    /// Records the put of a new block. Returns the position by which to insert it into the queues, whose
    /// `queued_at` is also the last use.
    pub fn record_put(&self, hash: u64, link: ChainLink, depth: u16, now: Tick) -> QueuePosition {
        let request = self.requests.state_after(link, PUT_GAP_TICKS, now);
        let began_at = request.map_or(now, |request| request.began_at);
        let decided = request.and_then(|request| request.returns_soon);
        let returns_soon = decided.unwrap_or_else(|| self.returns_soon(hash, began_at));
        self.requests.record(link, RequestState { began_at, returns_soon: Some(returns_soon) }, now);
        self.simulate_use(hash, began_at, depth);
        let is_protected = returns_soon || self.is_lru_ahead.load(Ordering::Relaxed);
        let segment = if is_protected { Segment::Protected } else { Segment::Probation };
        QueuePosition { segment, queued_at: began_at }
    }

    /// Records that a block entered the tier.
    pub fn record_insertion(&self, hash: u64) {
        let Some(mut miniature) = self.sample(hash) else { return };
        if miniature.record_insertion(hash) {
            self.sampled_zeros.store(miniature.sampled_zeros(), Ordering::Relaxed);
        }
    }

    /// Records that a block left the tier.
    pub fn record_removal(&self, hash: u64) {
        if let Some(mut miniature) = self.sample(hash) {
            miniature.record_removal(hash);
        }
    }

    /// Records that a block is no longer needed.
    pub fn record_demotion(&self, hash: u64) {
        if let Some(mut miniature) = self.sample(hash) {
            miniature.record_demotion(hash);
        }
    }

    /// Sets the last use of the oldest protected block, from [`EvictionQueues`](super::EvictionQueues). Without one, the
    /// known time stays.
    pub(crate) fn set_oldest_protected(&self, used_at: Option<Tick>) {
        if let Some(used_at) = used_at {
            self.oldest_protected.store(used_at.0, Ordering::Relaxed);
        }
    }

    /// True if a block with this last use would be in the tier now, had it entered then.
    pub(crate) fn is_recent(&self, used_at: Tick) -> bool {
        used_at.0 >= self.oldest_protected.load(Ordering::Relaxed)
    }

    /// True if the block was put more recently than the oldest protected block was used. Records this put.
    fn returns_soon(&self, hash: u64, now: Tick) -> bool {
        let tag = hash >> 32 << 32;
        let last = self.first_puts[hash as usize % self.first_puts.len()]
            .swap(tag | u64::from(now.0), Ordering::Relaxed);
        last >> 32 << 32 == tag && last as u32 > self.oldest_protected.load(Ordering::Relaxed)
    }

    fn simulate_use(&self, hash: u64, used_at: Tick, depth: u16) {
        let Some(mut miniature) = self.sample(hash) else { return };
        miniature.record_use(hash, used_at, depth);
        if let Some(is_lru_ahead) = miniature.is_lru_ahead() {
            self.is_lru_ahead.store(is_lru_ahead, Ordering::Relaxed);
        }
    }

    /// Locks the simulated caches if the block is in the sample. They stay usable after a panic of another
    /// thread.
    fn sample(&self, hash: u64) -> Option<MutexGuard<'_, MiniatureCaches>> {
        let is_sampled = || hash.trailing_zeros() >= self.sampled_zeros.load(Ordering::Relaxed);
        let miniature = is_sampled().then(|| self.miniature.lock());
        // The sample may have become smaller before the lock was taken.
        miniature.filter(|_| is_sampled())
    }
}
