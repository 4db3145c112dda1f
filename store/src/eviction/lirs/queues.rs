//! The eviction queues of a tier: one for each priority and segment.

use std::collections::{BTreeMap, BTreeSet};

use super::recency::RecencyQueue;
use super::{EvictionCandidates, PROBATION_DIVISOR, QueuePosition, Segment, Tick};
use crate::eviction::{EffectivePriority, PriorityLevel};

/// The candidates of one tier.
///
/// *Invariant*: a candidate is in exactly one queue, which its priority and its position name.
pub(crate) struct EvictionQueues<H> {
    queues: BTreeMap<QueueKey, RecencyQueue<H>>,
    /// When candidates get the default priority, in microseconds.
    expiries: BTreeSet<(u64, H)>,
    oldest_protected: Option<Tick>,
}

/// Identifies a queue.
type QueueKey = (PriorityLevel, Segment);

impl<H> Default for EvictionQueues<H> {
    fn default() -> Self {
        Self { queues: BTreeMap::new(), expiries: BTreeSet::new(), oldest_protected: None }
    }
}

impl<H: Copy + Ord> EvictionQueues<H> {
    /// Adds a candidate at a position, which the caller stores.
    pub(crate) fn insert(
        &mut self,
        candidate: H,
        priority: EffectivePriority,
        queue_position: QueuePosition,
        depth: u16,
    ) {
        if let Some(at_us) = priority.until_us {
            self.expiries.insert((at_us, candidate));
        }
        self.push(priority.level, candidate, queue_position, depth);
    }

    /// Removes a candidate.
    pub(crate) fn remove(
        &mut self,
        candidate: H,
        priority: EffectivePriority,
        queue_position: QueuePosition,
    ) {
        if let Some(at_us) = priority.until_us {
            let known = self.expiries.remove(&(at_us, candidate));
            assert!(known, "a candidate with an expiry is listed");
        }
        self.take(priority.level, candidate, queue_position);
    }

    /// Applies the default priority to candidates whose retention has expired, and demotes those that had it already:
    /// they are no longer needed. Returns true if there were any.
    pub(crate) fn expire(&mut self, now_us: u64, candidates: &impl EvictionCandidates<H>) -> bool {
        let before = self.expiries.len();
        while let Some((at_us, candidate)) = self.expiries.first().copied()
            && at_us <= now_us
        {
            self.expiries.pop_first();
            let level = candidates.expire(candidate);
            let state = candidates.state(candidate);
            self.take(level, candidate, state.queue_position);
            let mut queue_position = state.queue_position;
            if level == PriorityLevel::DEFAULT {
                queue_position = QueuePosition { segment: Segment::Demoted, queued_at: state.used_at };
                candidates.set_queue_position(candidate, queue_position);
            }
            self.push(PriorityLevel::DEFAULT, candidate, queue_position, state.depth);
        }
        self.expiries.len() < before
    }

    /// The last use of the oldest protected candidate, where the last victim was chosen. `None` if there was none.
    pub(crate) fn oldest_protected(&self) -> Option<Tick> {
        self.oldest_protected
    }

    /// The candidate that is evicted next; `None` if none can be evicted.
    ///
    /// The lowest priority is first, without exception. Takes O(log n) on average: a candidate moves at most
    /// once after each use.
    pub(crate) fn next(&mut self, now: Tick, candidates: &impl EvictionCandidates<H>) -> Option<H> {
        let end = (PriorityLevel::PINNED, Segment::Demoted);
        let mut begin = (PriorityLevel::LOWEST, Segment::Demoted);
        loop {
            let (level, _) = *self.queues.range(begin..end).next()?.0;
            if let Some(next) = self.next_of(level, now, candidates) {
                return Some(next);
            }
            begin.0 = level.next();
        }
    }

    /// The candidate of a priority that is evicted next.
    fn next_of(
        &mut self,
        level: PriorityLevel,
        now: Tick,
        candidates: &impl EvictionCandidates<H>,
    ) -> Option<H> {
        let [demoted, probation, protected] = [Segment::Demoted, Segment::Probation, Segment::Protected]
            .map(|segment| self.settle((level, segment), now, candidates));
        if let Some((_, queued_at)) = protected {
            self.oldest_protected = Some(queued_at);
        }
        let len = |segment| self.queues.get(&(level, segment)).map_or(0, RecencyQueue::len);
        let is_probation_full = len(Segment::Probation) > len(Segment::Protected) / PROBATION_DIVISOR;
        let (front, _) = demoted.or(probation.filter(|_| is_probation_full)).or(protected).or(probation)?;
        Some(front)
    }

    /// Moves candidates that were used, or are in use, from the front of a queue. Returns the new front with
    /// its time.
    fn settle(
        &mut self,
        key: QueueKey,
        now: Tick,
        candidates: &impl EvictionCandidates<H>,
    ) -> Option<(H, Tick)> {
        let (level, segment) = key;
        let mut busy = Vec::new();
        let front = loop {
            let Some(queue) = self.queues.get_mut(&key) else { break None };
            let Some((candidate, state)) = queue.front(candidates) else { break None };
            let queued_at = state.queue_position.queued_at;
            if state.is_free && state.used_at <= queued_at {
                break Some((candidate, queued_at));
            }
            queue.pop_front();
            if state.used_at > queued_at {
                let used = QueuePosition { segment: Segment::Protected, queued_at: state.used_at };
                candidates.set_queue_position(candidate, used);
                self.push(level, candidate, used, state.depth);
            } else {
                busy.push((candidate, state.depth));
            }
        };
        for (candidate, depth) in busy {
            // A busy block is queued again in its current segment, as if it had just been used.
            let queue_position = QueuePosition { segment, queued_at: now };
            candidates.set_queue_position(candidate, queue_position);
            self.push(level, candidate, queue_position, depth);
        }
        if self.queues.get(&key).is_some_and(|queue| queue.len() == 0) {
            self.queues.remove(&key);
        }
        front
    }

    fn push(&mut self, level: PriorityLevel, candidate: H, queue_position: QueuePosition, depth: u16) {
        let queue = self.queues.entry((level, queue_position.segment)).or_default();
        queue.push(candidate, queue_position.queued_at, depth);
    }

    fn take(&mut self, level: PriorityLevel, candidate: H, queue_position: QueuePosition) {
        let key = (level, queue_position.segment);
        let queue = self.queues.get_mut(&key).expect("a candidate is in the queue of its position");
        queue.remove(candidate, queue_position.queued_at);
        if queue.len() == 0 {
            self.queues.remove(&key);
        }
    }
}
