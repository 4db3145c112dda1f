//! Candidates in the order of the times by which they were queued.
//!
//! Only the oldest candidates are sorted. The others are in unsorted buckets, each for a range of times.

use std::collections::BTreeMap;

use super::{CandidateState, EvictionCandidates, Tick};

/// Number of candidates after which a new bucket begins. They are read and sorted together.
const BUCKET_LEN: usize = 512;

/// Number of sorted candidates above which an insertion is too slow. Blocks that other nodes move here may all be older
/// than the newest sorted one.
const SORTED_LEN_MAX: usize = 8 * BUCKET_LEN;

/// The time, and the inverted depth: the deepest of simultaneous candidates is first.
type Rank = (Tick, u16);

/// A priority queue with 4 to 5 bytes per candidate of 4 bytes.
pub(super) struct RecencyQueue<H> {
    /// The oldest candidates; the next victim is last.
    sorted: Vec<(Rank, H)>,
    /// All others, by the start of their bucket. A candidate is in the last bucket that starts no later than
    /// its time, or in an earlier one.
    buckets: BTreeMap<Tick, Vec<H>>,
    len: usize,
}

impl<H> Default for RecencyQueue<H> {
    fn default() -> Self {
        Self { sorted: Vec::new(), buckets: BTreeMap::new(), len: 0 }
    }
}

impl<H: Copy + Ord> RecencyQueue<H> {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn push(&mut self, candidate: H, queued_at: Tick, depth: u16) {
        self.len += 1;
        let rank = (queued_at, u16::MAX - depth);
        if self.sorted.len() > SORTED_LEN_MAX {
            self.unsort_newest();
        }
        if self.sorted.first().is_some_and(|(newest, _)| rank <= *newest) {
            let at = self.sorted.partition_point(|(other, _)| *other > rank);
            return self.sorted.insert(at, (rank, candidate));
        }
        match self.buckets.range_mut(..=queued_at).next_back() {
            Some((start, bucket)) if bucket.len() < BUCKET_LEN || *start == queued_at => {
                bucket.push(candidate);
            }
            _ => {
                self.buckets.insert(queued_at, vec![candidate]);
            }
        }
    }

    /// Removes a candidate, which must be here.
    pub(super) fn remove(&mut self, candidate: H, queued_at: Tick) {
        self.len -= 1;
        if let Some(at) = self.sorted.iter().rposition(|(_, other)| *other == candidate) {
            self.sorted.remove(at);
            return;
        }
        let emptied = self.buckets.range_mut(..=queued_at).rev().find_map(|(start, bucket)| {
            let at = bucket.iter().position(|other| *other == candidate)?;
            bucket.swap_remove(at);
            Some(bucket.is_empty().then_some(*start))
        });
        if let Some(start) = emptied.expect("a candidate is in the queue of its position") {
            self.buckets.remove(&start);
        }
    }

    /// The candidate that is first in the order, with its state.
    pub(super) fn front(&mut self, candidates: &impl EvictionCandidates<H>) -> Option<(H, CandidateState)> {
        while self.sorted.is_empty() {
            self.sort_bucket(candidates)?;
        }
        let (_, candidate) = *self.sorted.last()?;
        Some((candidate, candidates.state(candidate)))
    }

    /// Removes the front.
    pub(super) fn pop_front(&mut self) {
        self.len -= usize::from(self.sorted.pop().is_some());
    }

    /// Returns the newer half of the sorted candidates to a bucket.
    fn unsort_newest(&mut self) {
        let count = self.sorted.len() / 2;
        let ((start, _), _) = self.sorted[count - 1];
        self.buckets
            .entry(start)
            .or_default()
            .extend(self.sorted.drain(..count).map(|(_, candidate)| candidate));
    }

    fn sort_bucket(&mut self, candidates: &impl EvictionCandidates<H>) -> Option<()> {
        let (_, bucket) = self.buckets.pop_first()?;
        let end = self.buckets.first_key_value().map(|(start, _)| *start);
        for candidate in bucket {
            let CandidateState { queue_position, depth, .. } = candidates.state(candidate);
            let queued_at = queue_position.queued_at;
            if end.is_none_or(|end| queued_at < end) {
                self.sorted.push(((queued_at, u16::MAX - depth), candidate));
            } else {
                // This part of the bucket was divided off when the bucket was full.
                self.buckets.range_mut(..=queued_at).next_back()?.1.push(candidate);
            }
        }
        self.sorted.sort_unstable_by(|a, b| b.cmp(a));
        Some(())
    }
}
