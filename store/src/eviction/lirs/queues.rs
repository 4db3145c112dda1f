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
    /// Adds a candidate to the queue of its priority and position, and schedules the end of its priority if that has one.
    /// The caller must store `queue_position`, because the queues read it back through [`EvictionCandidates::state`].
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

    /// Removes a candidate and its scheduled expiry. `priority` and `queue_position` must be the values under which the
    /// candidate is queued now.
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

    /// Returns the last use of the oldest protected candidate, as the latest search by [`Self::next`] has found it.
    /// Returns `None` if no search has found a protected candidate yet.
    pub(crate) fn oldest_protected(&self) -> Option<Tick> {
        self.oldest_protected
    }

    /// Returns the candidate to evict next, or `None` if none can be evicted. The candidate stays queued, but the search
    /// moves candidates that were used since they were queued, and those that are busy.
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

    /// Returns the candidate of one priority to evict next, or `None` if all are busy. Demoted candidates go first. Then
    /// follows the probation queue if it exceeds its share, and otherwise the protected queue. Also updates
    /// `oldest_protected`.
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

    /// Returns the oldest candidate of the queue `key` that can be evicted, and requeues the candidates before it.
    ///
    /// A hit records only its time and leaves the queues unchanged. So a candidate that was used since it was queued
    /// moves to the protected queue here. A busy candidate, such as a leased block, moves to the end of its own queue.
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

    /// Adds a candidate to the queue of its priority and position, without changing `expiries`.
    fn push(&mut self, level: PriorityLevel, candidate: H, queue_position: QueuePosition, depth: u16) {
        let key = QueueKey { level, segment: queue_position.segment };
        let queue = self.queues.entry(key).or_default();
        queue.push(candidate, queue_position.queued_at, depth);
    }

    /// Removes a candidate from the queue of its priority and position, without changing `expiries`.
    fn take(&mut self, level: PriorityLevel, candidate: H, queue_position: QueuePosition) {
        let key = QueueKey { level, segment: queue_position.segment };
        let queue = self.queues.get_mut(&key).expect("a candidate is in the queue of its position");
        queue.remove(candidate, queue_position.queued_at);
        if queue.len() == 0 {
            self.queues.remove(&key);
        }
    }
}
