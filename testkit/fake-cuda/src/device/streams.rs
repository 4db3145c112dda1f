//! Operation ordering in streams, and data race detection between streams. The module performs no I/O.
//!
//! Each operation has a vector clock with the operations that it follows: those in its stream, those before the events that
//! the stream has waited for, and those before the events that the host had seen complete when it submitted the operation.
//! The host counts as one thread.
//!
//! *Source*: Mattern, "Virtual time and global states of distributed systems", 1989.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

/// A vector clock: for each stream, the number of its operations that happen before some moment.
pub(crate) type Clock = BTreeMap<usize, u64>;

/// The addresses that an operation has read and written, each sorted and without overlaps.
#[derive(Default)]
pub(crate) struct Accesses {
    pub(crate) reads: Vec<Range<u64>>,
    pub(crate) writes: Vec<Range<u64>>,
}

/// The streams of all devices.
pub(crate) struct Streams<O> {
    streams: BTreeMap<usize, Stream<O>>,
    /// The operations whose completion the host has waited for. Everything that it submits later follows them.
    host: Clock,
    /// The executed operations that may still race with a pending or a future one.
    executed: Vec<ExecutedOperation>,
    /// The state of the random number generator. A test sets it to its seed.
    pub(crate) random: u64,
}

struct Stream<O> {
    /// The operations that the stream's next operation follows.
    clock: Clock,
    pending: VecDeque<PendingOperation<O>>,
    executed_count: u64,
}

struct PendingOperation<O> {
    /// The operations that this one follows, and itself.
    clock: Clock,
    operation: O,
}

struct ExecutedOperation {
    stream: usize,
    /// The number of operations of the stream up to and including this one.
    position: u64,
    accesses: Accesses,
}

impl<O> Streams<O> {
    pub(crate) const fn new() -> Self {
        Self { streams: BTreeMap::new(), host: Clock::new(), executed: Vec::new(), random: 0 }
    }

    /// Creates a stream unless it exists.
    pub(crate) fn create(&mut self, stream: usize) {
        let empty = Stream { clock: Clock::new(), pending: VecDeque::new(), executed_count: 0 };
        self.streams.entry(stream).or_insert(empty);
    }

    /// Removes a stream and drops its pending operations. Operations of other streams that waited for them can then run.
    pub(crate) fn destroy(&mut self, stream: usize) {
        self.streams.remove(&stream);
        self.executed.retain(|executed| executed.stream != stream);
        self.host.remove(&stream);
        for other in self.streams.values_mut() {
            other.clock.remove(&stream);
        }
    }

    /// Queues an operation in `stream`. It follows the stream's earlier operations, and all operations that the host has
    /// waited for.
    pub(crate) fn push(&mut self, stream: usize, operation: O) {
        let mut clock = self.clock(stream);
        *clock.entry(stream).or_default() += 1;
        let stream = self.streams.get_mut(&stream).expect("the stream exists");
        stream.clock = clock.clone();
        stream.pending.push_back(PendingOperation { clock, operation });
    }

    /// Returns the vector clock that an event would record in `stream` now. It counts the operations that the stream has
    /// queued or waited for so far, and those that the host has waited for.
    pub(crate) fn clock(&self, stream: usize) -> Clock {
        let mut clock = self.streams[&stream].clock.clone();
        join(&mut clock, &self.host);
        clock
    }

    /// Makes the later operations of a stream follow all operations that the clock `event` counts.
    pub(crate) fn wait(&mut self, stream: usize, event: &Clock) {
        let stream = self.streams.get_mut(&stream).expect("the stream exists");
        join(&mut stream.clock, event);
    }

    /// Executes pending operations until all that the clock `target` counts are complete, as when the host waits for an
    /// event.
    ///
    /// The seed decides how the streams interleave, and whether operations that `target` does not need run too.
    ///
    /// # Panics
    /// On a data race: two operations access the same memory, one of them writes, and neither follows the other.
    pub(crate) fn run_until(&mut self, target: &Clock, mut execute: impl FnMut(O) -> Accesses) {
        while !self.has_reached(target) {
            let number = self.choose_stream(target);
            let stream = self.streams.get_mut(&number).expect("the stream exists");
            let PendingOperation { clock, operation } =
                stream.pending.pop_front().expect("the stream is ready");
            stream.executed_count += 1;

            let accesses = execute(operation);
            self.check_order(number, &clock, &accesses);
            self.executed.push(ExecutedOperation { stream: number, position: clock[&number], accesses });
        }
        join(&mut self.host, target);
        self.forget_ordered_operations();
    }

    /// Draws the stream whose next operation is executed, among the streams that are ready. Half of the draws consider
    /// only the streams that `target` still needs. The others also allow unrelated work to run early, as a real device
    /// may.
    fn choose_stream(&mut self, target: &Clock) -> usize {
        // A linear congruential generator, of which only the high bits are used.
        self.random = self.random.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(0x1405_7b7e_f767_814f);
        let allows_unrelated = self.random >> 63 == 1;
        let choice = (self.random >> 32) as usize;

        let mut candidates = Vec::new();
        for (&number, stream) in &self.streams {
            let is_needed = target.get(&number).is_some_and(|count| *count > stream.executed_count);
            if (is_needed || allows_unrelated) && self.is_ready(number) {
                candidates.push(number);
            }
        }
        candidates[choice % candidates.len()]
    }

    /// Returns whether `stream` has a pending operation that can run now, because all operations of other streams that it
    /// follows have been executed.
    fn is_ready(&self, stream: usize) -> bool {
        let Some(next) = self.streams[&stream].pending.front() else { return false };
        next.clock.iter().all(|(other, count)| *other == stream || self.has_executed(*other, *count))
    }

    /// Whether all operations that the clock `target` counts were executed.
    fn has_reached(&self, target: &Clock) -> bool {
        target.iter().all(|(stream, count)| self.has_executed(*stream, *count))
    }

    /// Whether a stream has executed `count` operations, or was destroyed.
    fn has_executed(&self, stream: usize, count: u64) -> bool {
        self.streams.get(&stream).is_none_or(|stream| stream.executed_count >= count)
    }

    /// Panics on a data race between a new operation of `stream`, which has `clock` and `accesses`, and an executed
    /// operation that it does not follow.
    fn check_order(&self, stream: usize, clock: &Clock, accesses: &Accesses) {
        for earlier in &self.executed {
            if earlier.precedes(clock) {
                continue;
            }
            if let Some(address) = earlier.accesses.first_conflict(accesses) {
                let other = earlier.stream;
                panic!("the streams {other} and {stream} access {address:#x} without an order between them");
            }
        }
    }

    /// Drops the executed operations that every pending and every future operation follows, because none can conflict with them.
    fn forget_ordered_operations(&mut self) {
        // These clocks are enough: future operations follow the host's clock, and all pending operations of a stream follow
        // the first of them.
        let mut clocks = vec![&self.host];
        for stream in self.streams.values() {
            if let Some(next) = stream.pending.front() {
                clocks.push(&next.clock);
            }
        }
        self.executed.retain(|executed| !clocks.iter().all(|clock| executed.precedes(clock)));
    }
}

impl ExecutedOperation {
    /// Whether `clock` counts this operation.
    fn precedes(&self, clock: &Clock) -> bool {
        clock.get(&self.stream).is_some_and(|count| *count >= self.position)
    }
}

impl Accesses {
    /// Sorts the reads and the writes, and merges ranges that overlap or touch.
    pub(crate) fn merge(&mut self) {
        self.reads = merge_ranges(std::mem::take(&mut self.reads));
        self.writes = merge_ranges(std::mem::take(&mut self.writes));
    }

    /// Returns an address that the operations with the accesses `self` and `later` both access, and that at least one of
    /// them writes.
    fn first_conflict(&self, later: &Self) -> Option<u64> {
        let pairs =
            [(&self.writes, &later.writes), (&self.writes, &later.reads), (&self.reads, &later.writes)];
        pairs.into_iter().find_map(|(ranges, later_ranges)| first_overlap(ranges, later_ranges))
    }
}

/// Advances `clock`, so that it also follows everything that `other` follows.
fn join(clock: &mut Clock, other: &Clock) {
    for (&stream, &other_count) in other {
        let count = clock.entry(stream).or_default();
        *count = other_count.max(*count);
    }
}

/// Returns the first address that is in both lists, which are sorted and without overlaps.
fn first_overlap(ranges: &[Range<u64>], others: &[Range<u64>]) -> Option<u64> {
    for range in ranges {
        let ended_before = others.partition_point(|other| other.end <= range.start);
        if let Some(other) = others.get(ended_before)
            && other.start < range.end
        {
            return Some(other.start.max(range.start));
        }
    }
    None
}

/// Returns `ranges` sorted by their start, with overlapping and adjacent ranges merged into one.
fn merge_ranges(mut ranges: Vec<Range<u64>>) -> Vec<Range<u64>> {
    ranges.sort_by_key(|range| range.start);
    let mut merged: Vec<Range<u64>> = Vec::new();
    for range in ranges {
        match merged.last_mut() {
            Some(last) if range.start <= last.end => last.end = last.end.max(range.end),
            _ => merged.push(range),
        }
    }
    merged
}
