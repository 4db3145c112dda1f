//! Decides which new blocks are protected.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard};

use super::miniature::{MiniatureCaches, SimulatedPolicy};
use super::requests::{
    ChainLink, PUT_GAP_TICKS, RecentRequests, RequestState, ReusePrediction, USE_GAP_TICKS,
};
use super::{QueuePosition, Segment, Tick};

/// Minimum number of remembered puts, 8 bytes each. It suffices for blocks in chains, because only the first new block
/// of each request is remembered.
const FIRST_PUTS_MIN: usize = 1 << 15;
/// Maximum number of remembered puts. Blocks that belong to no chain need one for every fourth block of the tier.
const FIRST_PUTS_MAX: usize = 1 << 20;

/// The eviction policy of one tier: LIRS, or LRU while LRU has more hits in a simulation. It takes 400 KiB, or 2 bytes
/// per block of a large tier.
///
/// The argument `hash` of its methods is a hash of a block's key with a secret seed, because clients choose the keys.
pub struct LirsPolicy {
    requests: RecentRequests,
    /// When the first new block of a request was put: the upper half of its hash, and the time.
    first_puts: Box<[AtomicU64]>,
    /// The last use of the oldest protected block.
    oldest_protected: AtomicU32,
    miniature: Mutex<MiniatureCaches>,
    /// A block is simulated if its hash ends with this number of zeros. A copy of the value in `miniature`, without a lock.
    sampled_zeros: AtomicU32,
    /// True while the tier follows LRU, under which every new block is protected.
    is_lru_ahead: AtomicBool,
}

impl LirsPolicy {
    /// A policy for a tier of about `capacity_blocks`.
    pub fn new(capacity_blocks: usize) -> Self {
        let first_puts = (capacity_blocks / 4).clamp(FIRST_PUTS_MIN, FIRST_PUTS_MAX);
        Self {
            requests: RecentRequests::default(),
            first_puts: (0..first_puts).map(|_| AtomicU64::new(0)).collect(),
            oldest_protected: AtomicU32::new(0),
            miniature: Mutex::default(),
            sampled_zeros: AtomicU32::new(0),
            is_lru_ahead: AtomicBool::new(true),
        }
    }

    /// Records a use of a stored block that is queued at `queue_position`. Returns the time that the caller stores as the
    /// block's last use, unless it has stored a later one. That time is usually the start of the request, so that all
    /// blocks of a request age together.
    pub fn record_use(
        &self,
        hash: u64,
        link: ChainLink,
        depth: u16,
        queue_position: QueuePosition,
        now: Tick,
    ) -> Tick {
        let request = self.requests.state_after(link, USE_GAP_TICKS, now);
        let began_at = request.map_or(now, |request| request.began_at);
        self.requests.record(link, RequestState { began_at, prediction: None }, now);
        self.simulate_use(hash, began_at, depth);

        let QueuePosition { segment, queued_at } = queue_position;
        if segment == Segment::Demoted {
            // Any use cancels a demotion, even if its request began earlier. Only a later time moves the block.
            return began_at.max(Tick(queued_at.0.saturating_add(1)));
        }
        began_at.max(queued_at)
    }

    /// Records the put of a new block, and returns its position in the eviction queues. The block is protected if it is
    /// predicted to be used again soon, or while LRU is the better policy. Otherwise it is on probation. The caller also
    /// stores `queued_at` of the position as the block's last use.
    pub fn record_put(&self, hash: u64, link: ChainLink, depth: u16, now: Tick) -> QueuePosition {
        let request = self.requests.state_after(link, PUT_GAP_TICKS, now);
        let began_at = request.map_or(now, |request| request.began_at);
        // The prediction for the first new block of a request holds for the following ones.
        let prediction = match request.and_then(|request| request.prediction) {
            Some(prediction) => prediction,
            None => self.record_first_put(hash, began_at),
        };
        self.requests.record(link, RequestState { began_at, prediction: Some(prediction) }, now);
        self.simulate_use(hash, began_at, depth);

        let is_protected = prediction == ReusePrediction::Soon || self.is_lru_ahead.load(Ordering::Relaxed);
        let segment = if is_protected { Segment::Protected } else { Segment::Probation };
        QueuePosition { segment, queued_at: began_at }
    }

    /// Records that a block entered the tier, so that the size of the simulated caches follows that of the tier.
    pub fn record_insertion(&self, hash: u64) {
        let Some(mut miniature) = self.sample(hash) else { return };
        let has_sample_shrunk = miniature.record_insertion(hash);
        if has_sample_shrunk {
            self.sampled_zeros.store(miniature.sampled_zeros(), Ordering::Relaxed);
        }
    }

    /// Records that a block left the tier, so that the size of the simulated caches follows that of the tier.
    pub fn record_removal(&self, hash: u64) {
        if let Some(mut miniature) = self.sample(hash) {
            miniature.record_removal(hash);
        }
    }

    /// Records that a block is no longer needed, so that the simulated caches evict it first, as the tier does.
    pub fn record_demotion(&self, hash: u64) {
        if let Some(mut miniature) = self.sample(hash) {
            miniature.record_demotion(hash);
        }
    }

    /// Records the last use of the oldest protected block, as [`EvictionQueues`](super::EvictionQueues) reports it.
    /// `None` keeps the time that was recorded before.
    pub(crate) fn set_oldest_protected(&self, used_at: Option<Tick>) {
        if let Some(used_at) = used_at {
            self.oldest_protected.store(used_at.0, Ordering::Relaxed);
        }
    }

    /// True if `used_at` is no earlier than the last use of the oldest protected block. The tier would then still hold a
    /// protected block that was last used at `used_at`.
    pub(crate) fn is_recent(&self, used_at: Tick) -> bool {
        used_at.0 >= self.oldest_protected.load(Ordering::Relaxed)
    }

    /// Remembers the put of the first new block of a request. Predicts that the block returns soon if its previous put is
    /// more recent than the last use of the oldest protected block.
    fn record_first_put(&self, hash: u64, now: Tick) -> ReusePrediction {
        let tag = hash >> 32;
        // A word has the upper half of a block's hash in its upper half, and the time of the put in its lower half.
        let word = &self.first_puts[hash as usize % self.first_puts.len()];
        let previous_word = word.swap(tag << 32 | u64::from(now.0), Ordering::Relaxed);

        let is_same_block = previous_word >> 32 == tag;
        let previous_put_at = previous_word as u32;
        if is_same_block && previous_put_at > self.oldest_protected.load(Ordering::Relaxed) {
            ReusePrediction::Soon
        } else {
            ReusePrediction::Late
        }
    }

    /// Replays an access to a block in the simulated LRU and LIRS caches, if the block is in their sample. When one of
    /// these caches has clearly more hits than the other, the tier switches to its policy.
    fn simulate_use(&self, hash: u64, used_at: Tick, depth: u16) {
        let Some(mut miniature) = self.sample(hash) else { return };
        miniature.record_use(hash, used_at, depth);
        if let Some(leader) = miniature.leader() {
            self.is_lru_ahead.store(leader == SimulatedPolicy::Lru, Ordering::Relaxed);
        }
    }

    /// Locks the simulated caches. Returns `None` if the block is not in the sample of blocks that they simulate.
    fn sample(&self, hash: u64) -> Option<MutexGuard<'_, MiniatureCaches>> {
        if !self.is_sampled(hash) {
            return None;
        }
        let miniature = self.miniature.lock();
        // The sample may have become smaller before the lock was taken.
        if !self.is_sampled(hash) {
            return None;
        }
        Some(miniature)
    }

    fn is_sampled(&self, hash: u64) -> bool {
        hash.trailing_zeros() >= self.sampled_zeros.load(Ordering::Relaxed)
    }
}
