//! The order of operations in streams, and the detection of accesses without one. Pure.
//!
//! Each operation has a vector clock with the operations that it follows: those of its stream, of the events that the
//! stream has waited for, and of the events that the host had seen complete when it submitted the operation. The host
//! counts as one thread.
//!
//! *Source*: Mattern, "Virtual time and global states of distributed systems", 1989.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

/// The number of operations of each stream that precede some point.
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
    host: Clock,
    /// Executed operations that a pending or a future one may not follow: stream, position and accesses.
    executed: Vec<(usize, u64, Accesses)>,
    pub(crate) random: u64,
}

struct Stream<O> {
    /// What the next operation follows.
    clock: Clock,
    pending: VecDeque<(Clock, O)>,
    executed_count: u64,
}

impl<O> Streams<O> {
    pub(crate) const fn new() -> Self {
        Self { streams: BTreeMap::new(), host: Clock::new(), executed: Vec::new(), random: 0 }
    }

    /// Creates a stream unless it exists.
    pub(crate) fn create(&mut self, stream: usize) {
        let new = || Stream { clock: Clock::new(), pending: VecDeque::new(), executed_count: 0 };
        self.streams.entry(stream).or_insert_with(new);
    }

    /// Removes a stream with its pending operations.
    pub(crate) fn destroy(&mut self, stream: usize) {
        self.streams.remove(&stream);
        self.executed.retain(|(executed_in, ..)| *executed_in != stream);
        self.host.remove(&stream);
        self.streams.values_mut().for_each(|other| _ = other.clock.remove(&stream));
    }

    pub(crate) fn push(&mut self, stream: usize, operation: O) {
        let mut clock = self.clock(stream);
        *clock.entry(stream).or_default() += 1;
        let stream = self.streams.get_mut(&stream).expect("the stream exists");
        stream.clock = clock.clone();
        stream.pending.push_back((clock, operation));
    }

    /// Returns the point after the work of a stream so far, which an event records.
    pub(crate) fn clock(&self, stream: usize) -> Clock {
        let mut clock = self.streams[&stream].clock.clone();
        join(&mut clock, &self.host);
        clock
    }

    pub(crate) fn wait(&mut self, stream: usize, event: &Clock) {
        join(&mut self.streams.get_mut(&stream).expect("the stream exists").clock, event);
    }

    /// Executes operations until a point is reached. The seed decides the order, and which unrelated operations run too.
    ///
    /// # Panics
    /// If two operations without an order access the same memory, and one of them writes.
    pub(crate) fn run_until(&mut self, point: &Clock, mut execute: impl FnMut(O) -> Accesses) {
        while !self.has_reached(point, None) {
            self.random = self.random.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(0x1405_7b7e_f767_814f);
            let is_eager = self.random >> 63 == 1;
            let is_candidate = |(number, stream): &(&usize, &Stream<O>)| {
                let is_ready =
                    stream.pending.front().is_some_and(|(clock, _)| self.has_reached(clock, Some(**number)));
                is_ready
                    && (is_eager || point.get(number).is_some_and(|count| *count > stream.executed_count))
            };
            let candidates: Vec<usize> =
                self.streams.iter().filter(is_candidate).map(|(number, _)| *number).collect();
            let number = candidates[(self.random >> 32) as usize % candidates.len()];
            let stream = self.streams.get_mut(&number).expect("the stream exists");
            let (clock, operation) = stream.pending.pop_front().expect("the stream is ready");
            stream.executed_count += 1;
            self.record(number, &clock, execute(operation));
        }
        join(&mut self.host, point);
        let pending =
            self.streams.values().filter_map(|stream| stream.pending.front().map(|(clock, _)| clock));
        let followers: Vec<&Clock> = pending.chain([&self.host]).collect();
        self.executed
            .retain(|(stream, count, _)| !followers.iter().all(|clock| follows(clock, *stream, *count)));
    }

    fn has_reached(&self, point: &Clock, ignored: Option<usize>) -> bool {
        let is_done =
            |number, count| self.streams.get(number).is_none_or(|stream| stream.executed_count >= count);
        point.iter().all(|(number, count)| Some(*number) == ignored || is_done(number, *count))
    }

    fn record(&mut self, stream: usize, clock: &Clock, new: Accesses) {
        for (other, _, old) in
            self.executed.iter().filter(|(other, count, _)| !follows(clock, *other, *count))
        {
            let pairs = [(&old.writes, &new.writes), (&old.writes, &new.reads), (&old.reads, &new.writes)];
            if let Some(address) = pairs.into_iter().find_map(|(old, new)| first_overlap(old, new)) {
                panic!("the streams {other} and {stream} access {address:#x} without an order between them");
            }
        }
        self.executed.push((stream, clock[&stream], new));
    }
}

fn follows(clock: &Clock, stream: usize, count: u64) -> bool {
    clock.get(&stream).is_some_and(|seen| *seen >= count)
}

fn join(clock: &mut Clock, other: &Clock) {
    for (stream, count) in other {
        clock.entry(*stream).and_modify(|own| *own = *count.max(own)).or_insert(*count);
    }
}

fn first_overlap(ranges: &[Range<u64>], others: &[Range<u64>]) -> Option<u64> {
    ranges.iter().find_map(|range| {
        let other = others.get(others.partition_point(|other| other.end <= range.start))?;
        (other.start < range.end).then_some(other.start.max(range.start))
    })
}

/// Sorts ranges and merges those that overlap or touch.
pub(crate) fn merge(ranges: &mut Vec<Range<u64>>) {
    ranges.sort_by_key(|range| range.start);
    ranges.dedup_by(|next, last| {
        let touches = next.start <= last.end;
        if touches {
            last.end = last.end.max(next.end);
        }
        touches
    });
}
