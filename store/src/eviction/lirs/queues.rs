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
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct QueueKey {
    level: PriorityLevel,
    segment: Segment,
}

impl QueueKey {
    /// The lowest key of a priority.
    fn first_of(level: PriorityLevel) -> Self {
        Self { level, segment: Segment::Demoted }
    }
}

/// The first candidate of a queue that can be evicted.
struct QueueFront<H> {
    candidate: H,
    queued_at: Tick,
}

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
            let was_listed = self.expiries.remove(&(at_us, candidate));
            assert!(was_listed, "a candidate with an expiry is listed");
        }
        self.take(priority.level, candidate, queue_position);
    }

    /// Ends the retentions that have expired, and returns true if there were any. Their candidates get the default
    /// priority. A candidate that already had the default priority is demoted, because it is no longer needed.
    pub(crate) fn expire(&mut self, now_us: u64, candidates: &impl EvictionCandidates<H>) -> bool {
        let mut has_any_expired = false;
        while let Some((at_us, candidate)) = self.expiries.first().copied()
            && at_us <= now_us
        {
            self.expiries.pop_first();
            has_any_expired = true;

            let previous_level = candidates.expire(candidate);
            let state = candidates.state(candidate);
            self.take(previous_level, candidate, state.queue_position);

            let mut queue_position = state.queue_position;
            if previous_level == PriorityLevel::DEFAULT {
                queue_position = QueuePosition { segment: Segment::Demoted, queued_at: state.used_at };
                candidates.set_queue_position(candidate, queue_position);
            }
            self.push(PriorityLevel::DEFAULT, candidate, queue_position, state.depth);
        }
        has_any_expired
    }

    /// The last use of the oldest protected candidate that [`Self::next`] has seen most recently; `None` if it has seen none.
    pub(crate) fn oldest_protected(&self) -> Option<Tick> {
        self.oldest_protected
    }

    /// The candidate that is evicted next; `None` if none can be evicted.
    ///
    /// The lowest priority is first, without exception. Takes O(log n) on average: a candidate moves at most
    /// once after each use.
    pub(crate) fn next(&mut self, now: Tick, candidates: &impl EvictionCandidates<H>) -> Option<H> {
        let mut begin = QueueKey::first_of(PriorityLevel::LOWEST);
        let end = QueueKey::first_of(PriorityLevel::PINNED);
        loop {
            let (lowest_key, _) = self.queues.range(begin..end).next()?;
            let level = lowest_key.level;
            if let Some(victim) = self.next_of(level, now, candidates) {
                return Some(victim);
            }
            // All candidates of this priority are in use.
            begin = QueueKey::first_of(level.next());
        }
    }

    /// The candidate of a priority that is evicted next.
    fn next_of(
        &mut self,
        level: PriorityLevel,
        now: Tick,
        candidates: &impl EvictionCandidates<H>,
    ) -> Option<H> {
        let demoted = self.settle(QueueKey { level, segment: Segment::Demoted }, now, candidates);
        let probation = self.settle(QueueKey { level, segment: Segment::Probation }, now, candidates);
        // This queue is last, because the other two move their used candidates into it.
        let protected = self.settle(QueueKey { level, segment: Segment::Protected }, now, candidates);
        if let Some(protected) = &protected {
            self.oldest_protected = Some(protected.queued_at);
        }

        let front = if demoted.is_some() {
            demoted
        } else if self.is_probation_full(level) {
            probation.or(protected)
        } else {
            protected.or(probation)
        };
        front.map(|front| front.candidate)
    }

    /// True if a priority has more candidates on probation than [`PROBATION_DIVISOR`] allows.
    fn is_probation_full(&self, level: PriorityLevel) -> bool {
        let probation_len = self.queue_len(QueueKey { level, segment: Segment::Probation });
        let protected_len = self.queue_len(QueueKey { level, segment: Segment::Protected });
        probation_len > protected_len / PROBATION_DIVISOR
    }

    fn queue_len(&self, key: QueueKey) -> usize {
        self.queues.get(&key).map_or(0, RecencyQueue::len)
    }

    /// Returns the first candidate of a queue that can be evicted, after moving the candidates before it out of the
    /// way.
    ///
    /// A hit only records its time. This function makes up for the move: a candidate that was used since it was queued
    /// goes to the protected queue.
    fn settle(
        &mut self,
        key: QueueKey,
        now: Tick,
        candidates: &impl EvictionCandidates<H>,
    ) -> Option<QueueFront<H>> {
        let mut front = None;
        // Busy candidates stay out of the queue until the search ends, or it would find them again for ever.
        let mut busy = Vec::new();
        while let Some(queue) = self.queues.get_mut(&key)
            && let Some((candidate, state)) = queue.front(candidates)
        {
            let queued_at = state.queue_position.queued_at;
            if state.used_at > queued_at {
                queue.pop_front();
                let queue_position = QueuePosition { segment: Segment::Protected, queued_at: state.used_at };
                candidates.set_queue_position(candidate, queue_position);
                self.push(key.level, candidate, queue_position, state.depth);
            } else if !state.is_free {
                queue.pop_front();
                busy.push((candidate, state.depth));
            } else {
                front = Some(QueueFront { candidate, queued_at });
                break;
            }
        }

        for (candidate, depth) in busy {
            // A busy block is queued again in its current segment, as if it had just been used.
            let queue_position = QueuePosition { segment: key.segment, queued_at: now };
            candidates.set_queue_position(candidate, queue_position);
            self.push(key.level, candidate, queue_position, depth);
        }
        if self.queues.get(&key).is_some_and(|queue| queue.len() == 0) {
            self.queues.remove(&key);
        }
        front
    }

    /// Adds a candidate to the queue of its priority and position. Does not list its expiry.
    fn push(&mut self, level: PriorityLevel, candidate: H, queue_position: QueuePosition, depth: u16) {
        let key = QueueKey { level, segment: queue_position.segment };
        let queue = self.queues.entry(key).or_default();
        queue.push(candidate, queue_position.queued_at, depth);
    }

    /// Removes a candidate from the queue of its priority and position. Its expiry stays listed.
    fn take(&mut self, level: PriorityLevel, candidate: H, queue_position: QueuePosition) {
        let key = QueueKey { level, segment: queue_position.segment };
        let queue = self.queues.get_mut(&key).expect("a candidate is in the queue of its position");
        queue.remove(candidate, queue_position.queued_at);
        if queue.len() == 0 {
            self.queues.remove(&key);
        }
    }
}
