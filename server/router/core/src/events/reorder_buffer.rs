//! Buffer for batches that arrived before their predecessors.

use std::collections::VecDeque;

use hearth_proto::limits::EVENT_BUFFER_BYTES_MAX;

/// Buffered batches of one publisher. Batches beyond this limit are dropped, and requested again later. vLLM and
/// SGLang keep the last 10,000 for replays.
pub(super) const EVENT_BUFFER_BATCHES_MAX: usize = 16_384;

/// Batches in ascending order of their numbers. Numbers may be missing.
#[derive(Debug)]
pub(super) struct ReorderBuffer<T> {
    batches: VecDeque<(u64, T)>,
    bytes: usize,
}

impl<T: AsRef<[u8]>> ReorderBuffer<T> {
    pub(super) const fn new() -> Self {
        Self { batches: VecDeque::new(), bytes: 0 }
    }

    /// Adds a batch with a higher number than all others. Returns false, and drops the batch, if the buffer is full.
    pub(super) fn push(&mut self, seq: u64, payload: T) -> bool {
        assert!(
            self.batches.back().is_none_or(|(last, _)| *last < seq),
            "the new batch has the highest number"
        );
        let bytes = self.bytes + payload.as_ref().len();
        if self.batches.len() >= EVENT_BUFFER_BATCHES_MAX || bytes > EVENT_BUFFER_BYTES_MAX {
            return false;
        }
        self.bytes = bytes;
        self.batches.push_back((seq, payload));
        true
    }

    /// Returns the number of the first batch.
    pub(super) fn first_seq(&self) -> Option<u64> {
        self.batches.front().map(|(seq, _)| *seq)
    }

    /// Drops all batches with numbers below `seq`. Then removes and returns the batch with the number `seq`, if the
    /// buffer has it.
    pub(super) fn pop(&mut self, seq: u64) -> Option<T> {
        while self.first_seq()? < seq {
            self.pop_first();
        }
        if self.first_seq()? == seq { self.pop_first() } else { None }
    }

    pub(super) fn clear(&mut self) {
        *self = Self::new();
    }

    fn pop_first(&mut self) -> Option<T> {
        let (_, payload) = self.batches.pop_front()?;
        self.bytes -= payload.as_ref().len();
        Some(payload)
    }
}
