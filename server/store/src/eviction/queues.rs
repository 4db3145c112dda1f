//! A tier's eviction queues, two per priority.

use std::collections::{BTreeMap, BTreeSet};

use super::recency::RecencyQueue;
use super::{CandidateState, EvictionCandidates, QueueKind, QueuePosition, Tick};
use crate::eviction::{EffectivePriority, PriorityLevel};

/// The candidates of one tier.
///
/// *Invariant*: a candidate is in exactly one queue, which its priority and its position name.
pub(crate) struct EvictionQueues<H> {
    queues: BTreeMap<QueueKey, RecencyQueue<H>>,
    /// When candidates get the default priority, in microseconds.
    expiries: BTreeSet<(u64, H)>,
    /// Each candidate's time in `expiries`. The caller does not know this time, because a use postpones the priority's expiry
    /// without updating the queues.
    expiry_times_us: BTreeMap<H, u64>,
}

/// Identifies a queue.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct QueueKey {
    level: PriorityLevel,
    queue: QueueKind,
}

impl QueueKey {
    /// The lowest key of a priority.
    fn first_of(level: PriorityLevel) -> Self {
        Self { level, queue: QueueKind::Demoted }
    }
}

impl<H> Default for EvictionQueues<H> {
    fn default() -> Self {
        Self { queues: BTreeMap::new(), expiries: BTreeSet::new(), expiry_times_us: BTreeMap::new() }
    }
}

impl<H: Copy + Ord> EvictionQueues<H> {
    /// Adds a candidate to the queue for its priority and position, and schedules the priority's expiry, if any. The caller
    /// must store `queue_position`, because the queues read it back through [`EvictionCandidates::state`].
    pub(crate) fn insert(
        &mut self,
        candidate: H,
        priority: EffectivePriority,
        queue_position: QueuePosition,
        depth: u16,
    ) {
        if let Some(at_us) = priority.until_us {
            self.expiries.insert((at_us, candidate));
            self.expiry_times_us.insert(candidate, at_us);
        }
        self.push(priority.level, candidate, queue_position, depth);
    }

    /// Removes a candidate and its scheduled expiry. `priority` and `queue_position` must be the values under which the
    /// candidate is queued now.
    pub(crate) fn remove(
        &mut self,
        candidate: H,
        priority: EffectivePriority,
        queue_position: QueuePosition,
    ) {
        if let Some(at_us) = self.expiry_times_us.remove(&candidate) {
            let was_listed = self.expiries.remove(&(at_us, candidate));
            assert!(was_listed, "a candidate with an expiry is listed");
        }
        self.take(priority.level, candidate, queue_position);
    }

    /// The earliest time at which a candidate's priority is due to expire.
    pub(crate) fn next_expiry_us(&self) -> Option<u64> {
        self.expiries.first().map(|(at_us, _)| *at_us)
    }

    /// Returns a candidate whose priority, as recorded at insertion, expires by `now_us`. The caller removes the candidate
    /// and reinserts it with its current priority.
    pub(crate) fn next_expired(&self, now_us: u64) -> Option<H> {
        let (at_us, candidate) = *self.expiries.first()?;
        if at_us <= now_us { Some(candidate) } else { None }
    }

    /// Returns the candidate to evict next, or `None` if none can be evicted. The candidate stays queued, but the search
    /// moves candidates that were used since they were queued, and those that are busy.
    ///
    /// The lowest priority is first, without exception. Takes O(log n) on average: a candidate moves at most
    /// once after each use.
    pub(crate) fn next(&mut self, now: Tick, candidates: &impl EvictionCandidates<H>) -> Option<H> {
        self.next_from(PriorityLevel::LOWEST, now, candidates)
    }

    /// Like [`Self::next`], but only among the candidates with at least the priority `lowest`.
    pub(crate) fn next_from(
        &mut self,
        lowest: PriorityLevel,
        now: Tick,
        candidates: &impl EvictionCandidates<H>,
    ) -> Option<H> {
        let mut begin = QueueKey::first_of(lowest);
        let end = QueueKey::first_of(PriorityLevel::PINNED);
        loop {
            let (lowest_key, _) = self.queues.range(begin..end).next()?;
            let level = lowest_key.level;
            for queue in [QueueKind::Demoted, QueueKind::Normal] {
                if let Some(victim) = self.settle(QueueKey { level, queue }, now, candidates) {
                    return Some(victim);
                }
            }
            // All candidates of this priority are in use.
            begin = QueueKey::first_of(level.next());
        }
    }

    /// Returns the state of the oldest evictable candidate in each queue whose priority is not above the default.
    pub(crate) fn oldest_unraised(
        &mut self,
        now: Tick,
        candidates: &impl EvictionCandidates<H>,
    ) -> Vec<CandidateState> {
        let unraised = self.queues.range(..QueueKey::first_of(PriorityLevel::DEFAULT.next()));
        let keys: Vec<QueueKey> = unraised.map(|(key, _)| *key).collect();
        let mut oldest = Vec::new();
        for key in keys {
            if let Some(candidate) = self.settle(key, now, candidates) {
                oldest.push(candidates.state(candidate));
            }
        }
        oldest
    }

    /// Returns the oldest evictable candidate in the queue `key`, and requeues the candidates before it.
    ///
    /// A hit records only its time and leaves the queues unchanged. So a candidate that was used since it was queued moves to
    /// the normal queue here. A busy candidate, such as a leased block, moves to the tail of its own queue.
    fn settle(&mut self, key: QueueKey, now: Tick, candidates: &impl EvictionCandidates<H>) -> Option<H> {
        let mut front = None;
        // Busy candidates stay out of the queue until the search ends. Otherwise the search would revisit them forever.
        let mut busy = Vec::new();
        while let Some(queue) = self.queues.get_mut(&key)
            && let Some((candidate, state)) = queue.front(candidates)
        {
            let queued_at = state.queue_position.queued_at;
            if state.used_at > queued_at {
                queue.pop_front();
                let queue_position = QueuePosition { queue: QueueKind::Normal, queued_at: state.used_at };
                candidates.set_queue_position(candidate, queue_position);
                self.push(key.level, candidate, queue_position, state.depth);
            } else if !state.is_free {
                queue.pop_front();
                busy.push((candidate, state.depth));
            } else {
                front = Some(candidate);
                break;
            }
        }

        for (candidate, depth) in busy {
            // A busy block returns to its queue, as if it had just been used.
            let queue_position = QueuePosition { queue: key.queue, queued_at: now };
            candidates.set_queue_position(candidate, queue_position);
            self.push(key.level, candidate, queue_position, depth);
        }
        if self.queues.get(&key).is_some_and(|queue| queue.len() == 0) {
            self.queues.remove(&key);
        }
        front
    }

    /// Adds a candidate to the queue of its priority and position, without changing `expiries`.
    fn push(&mut self, level: PriorityLevel, candidate: H, queue_position: QueuePosition, depth: u16) {
        let key = QueueKey { level, queue: queue_position.queue };
        let queue = self.queues.entry(key).or_default();
        queue.push(candidate, queue_position.queued_at, depth);
    }

    /// Removes a candidate from the queue of its priority and position, without changing `expiries`.
    fn take(&mut self, level: PriorityLevel, candidate: H, queue_position: QueuePosition) {
        let key = QueueKey { level, queue: queue_position.queue };
        let queue = self.queues.get_mut(&key).expect("a candidate is in the queue of its position");
        queue.remove(candidate, queue_position.queued_at);
        if queue.len() == 0 {
            self.queues.remove(&key);
        }
    }
}
