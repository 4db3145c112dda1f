//! Eviction candidates, ordered by the times under which they were queued.
//!
//! Only the oldest candidates are sorted. The others are in unsorted buckets, each covering a time range.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::{CandidateState, EvictionCandidates, Tick};

/// Number of candidates after which a new bucket starts. A bucket's candidates are read and sorted together.
const BUCKET_LEN: usize = 512;

/// Number of sorted candidates above which an insertion is too slow. Blocks that other nodes move here may all be older
/// than the newest sorted one.
const SORTED_LEN_MAX: usize = 8 * BUCKET_LEN;

/// How recently a block was used. The least is evicted first: the oldest, and the deepest of simultaneous blocks.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Recency {
    time: Tick,
    depth: Reverse<u16>,
}

impl Recency {
    const fn new(time: Tick, depth: u16) -> Self {
        Self { time, depth: Reverse(depth) }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct SortedCandidate<H> {
    recency: Recency,
    candidate: H,
}

/// A priority queue of eviction candidates, the oldest first. It needs 4 to 5 bytes for each candidate if `H` has 4
/// bytes.
pub(super) struct RecencyQueue<H> {
    /// The oldest candidates; the next victim is last.
    sorted: Vec<SortedCandidate<H>>,
    /// The newer candidates, unsorted, by the time at which their bucket starts. A candidate is pushed to the last
    /// bucket that starts no later than its time, and stays there when a later bucket takes over that time.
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

    /// Adds a candidate. It is inserted into `sorted` if it is no newer than the newest candidate there. Otherwise it
    /// joins the unsorted bucket for its time, which is sorted only when eviction reaches that bucket.
    pub(super) fn push(&mut self, candidate: H, queued_at: Tick, depth: u16) {
        self.len += 1;
        if self.sorted.len() > SORTED_LEN_MAX {
            self.unsort_newest();
        }

        let recency = Recency::new(queued_at, depth);
        if self.sorted.first().is_some_and(|newest| recency <= newest.recency) {
            let index = self.sorted.partition_point(|other| other.recency > recency);
            self.sorted.insert(index, SortedCandidate { recency, candidate });
            return;
        }

        match self.buckets.range_mut(..=queued_at).next_back() {
            // Two buckets cannot have the same start, so a full bucket still takes the candidates of its first tick.
            Some((start, bucket)) if bucket.len() < BUCKET_LEN || *start == queued_at => {
                bucket.push(candidate);
            }
            _ => {
                self.buckets.insert(queued_at, vec![candidate]);
            }
        }
    }

    /// Removes a candidate that was pushed with the time `queued_at`.
    ///
    /// # Panics
    /// If the candidate is not in this queue.
    pub(super) fn remove(&mut self, candidate: H, queued_at: Tick) {
        self.len -= 1;
        if let Some(index) = self.sorted.iter().rposition(|other| other.candidate == candidate) {
            self.sorted.remove(index);
            return;
        }

        // The search continues in earlier buckets, because later buckets may have been started since the push.
        for (&start, bucket) in self.buckets.range_mut(..=queued_at).rev() {
            let Some(index) = bucket.iter().position(|other| *other == candidate) else { continue };
            bucket.swap_remove(index);
            if bucket.is_empty() {
                self.buckets.remove(&start);
            }
            return;
        }
        unreachable!("a candidate is in the queue of its position");
    }

    /// Returns the oldest candidate with its state. Sorts the next bucket if no sorted candidate is left.
    pub(super) fn front(&mut self, candidates: &impl EvictionCandidates<H>) -> Option<(H, CandidateState)> {
        while self.sorted.is_empty() {
            let (_, oldest_bucket) = self.buckets.pop_first()?;
            self.sort_bucket(oldest_bucket, candidates);
        }
        let candidate = self.sorted.last()?.candidate;
        Some((candidate, candidates.state(candidate)))
    }

    /// Removes the candidate that [`Self::front`] has just returned.
    pub(super) fn pop_front(&mut self) {
        self.sorted.pop().expect("the front is sorted");
        self.len -= 1;
    }

    /// Moves the newer half of the sorted candidates back to a bucket, so that insertions into `sorted` stay fast.
    fn unsort_newest(&mut self) {
        let count = self.sorted.len() / 2;
        let start = self.sorted[count - 1].recency.time;
        let newer_half = self.sorted.drain(..count).map(|sorted| sorted.candidate);
        self.buckets.entry(start).or_default().extend(newer_half);
    }

    /// Sorts the candidates of the oldest bucket into `sorted`. The caller has already removed `bucket` from `buckets`.
    fn sort_bucket(&mut self, bucket: Vec<H>, candidates: &impl EvictionCandidates<H>) {
        for candidate in bucket {
            let CandidateState { queue_position, depth, .. } = candidates.state(candidate);
            let queued_at = queue_position.queued_at;
            match self.buckets.range_mut(..=queued_at).next_back() {
                // A later bucket has taken over this time, so the candidate is sorted together with that bucket.
                Some((_, later_bucket)) => later_bucket.push(candidate),
                None => {
                    let recency = Recency::new(queued_at, depth);
                    self.sorted.push(SortedCandidate { recency, candidate });
                }
            }
        }
        self.sorted.sort_unstable_by_key(|sorted| Reverse(*sorted));
    }
}
