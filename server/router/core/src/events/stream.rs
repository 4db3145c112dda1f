//! Per-publisher batch sequencing.
//!
//! A stream ignores duplicates, requests missing batches again, and discards the publisher's blocks if batches are
//! permanently lost. It has no sockets and no clock. The caller passes in messages and the time, and performs the returned
//! actions.
//!
//! A publisher numbers its batches from 0, stores the last ones, and resends them on request. ZMQ preserves the order of the
//! messages that it delivers. A live batch that repeats an earlier live batch's sequence number is therefore not late: either
//! it is a duplicate, or the publisher has restarted. The number 0 proves a restart, and so do two repeated numbers in a row.
//! Mistaking a duplicate for a restart costs one replay.

use super::reorder_buffer::ReorderBuffer;

/// Time without progress after which a replay has failed. vLLM checks for requests at least ten times per second.
/// Live duplicates of replayed batches are expected for this long after a replay.
pub(super) const EVENT_REPLAY_STALL_MS: u64 = 2_000;
/// Maximum number of times that a replay is requested before its batches are considered lost.
const EVENT_REPLAY_ATTEMPTS_MAX: u32 = 2;

/// Puts one publisher's batches in order.
///
/// Call [`start`](Self::start) after the subscription is established, pass every message to the matching method, and
/// call [`tick`](Self::tick) at [`deadline_ms`](Self::deadline_ms). Perform the returned actions in order.
///
/// *Units*: times are in milliseconds of a monotonic clock. Sequence numbers come from an
/// [`EventMessage`](super::EventMessage), and are below 2^63.
///
/// *Invariants*: the batches to apply have consecutive numbers between two [`StreamAction::Clear`], and before the
/// first.
#[derive(Debug)]
pub struct EventStream<T> {
    /// The number of the next batch to apply.
    next_seq: u64,
    /// The highest live number since the publisher started.
    newest_live_seq: Option<u64>,
    /// The latest live number, if it was not above `newest_live_seq`.
    repeated_live_seq: Option<u64>,
    /// Live batches after a gap.
    buffer: ReorderBuffer<T>,
    replay: Option<PendingReplay>,
    /// True if the publisher resends batches on request.
    has_replay: bool,
    /// True if no batch was applied since the last clear.
    is_clear: bool,
    /// When the last replay ended. Live duplicates of replayed batches may still arrive for a while.
    replay_ended_ms: Option<u64>,
    stats: StreamStats,
}

/// A replay in progress.
#[derive(Clone, Copy, Debug)]
struct PendingReplay {
    /// The first batch that was requested.
    from: u64,
    /// Consecutive requests without result, including the current one.
    attempts: u32,
    last_received_ms: u64,
}

impl<T: AsRef<[u8]>> EventStream<T> {
    /// Creates the stream of a publisher whose blocks are unknown.
    pub const fn new(has_replay: bool) -> Self {
        Self {
            next_seq: 0,
            newest_live_seq: None,
            repeated_live_seq: None,
            buffer: ReorderBuffer::new(),
            replay: None,
            has_replay,
            is_clear: true,
            replay_ended_ms: None,
            stats: StreamStats { applied: 0, ignored: 0, buffer_full: 0, replays: 0, losses: 0 },
        }
    }

    /// Adds an action that requests a replay of the batches that the stream has not applied yet. Does nothing if the
    /// publisher has no replay or a replay is in progress. The subscription must already be established, so that no
    /// batch is lost between the replay and the live batches.
    pub fn start(&mut self, now_ms: u64, actions: &mut Vec<StreamAction<T>>) {
        if self.has_replay && self.replay.is_none() {
            self.request_replay(now_ms, 1, actions);
        }
    }

    /// Processes a batch from the subscription, as opposed to a replay, and appends the resulting actions. The next
    /// batch in sequence is applied, a duplicate is ignored, and a batch after a gap is buffered while the stream
    /// recovers the gap.
    pub fn receive_live(
        &mut self,
        now_ms: u64,
        seq: u64,
        payload: T,
        actions: &mut Vec<StreamAction<T>>,
    ) -> BatchOutcome {
        self.accept_replayed_numbers(now_ms);

        let is_repeated = self.newest_live_seq.is_some_and(|newest| seq <= newest);
        if is_repeated {
            // ZMQ does not reorder messages, so this batch is a duplicate or the publisher has restarted its numbering.
            // The number 0, or two consecutive repeated numbers, count as a restart.
            let follows_repeated = self.repeated_live_seq.is_some_and(|repeated| repeated + 1 == seq);
            let has_restarted = seq == 0 || follows_repeated;
            if !has_restarted {
                self.repeated_live_seq = Some(seq);
                return self.ignore();
            }
            self.reset(actions);
        }
        self.repeated_live_seq = None;
        self.newest_live_seq = Some(seq);

        let outcome = if seq < self.next_seq {
            self.ignore()
        } else if seq == self.next_seq {
            self.apply(payload, actions);
            BatchOutcome::Applied
        } else if self.buffer.push(seq, payload) {
            BatchOutcome::Buffered
        } else {
            self.stats.buffer_full += 1;
            BatchOutcome::BufferFull
        };

        if self.replay.is_none() {
            self.recover_gap(now_ms, ClearReason::NoReplay, actions);
        }
        // If the gap was skipped, the batch has left the buffer again.
        if outcome == BatchOutcome::Buffered && seq < self.next_seq {
            return BatchOutcome::Applied;
        }
        outcome
    }

    /// Processes a batch that the publisher has resent for a replay, and appends the resulting actions. The batch is
    /// ignored if it was applied before, or if no replay is in progress.
    pub fn receive_replayed(
        &mut self,
        now_ms: u64,
        seq: u64,
        payload: T,
        actions: &mut Vec<StreamAction<T>>,
    ) -> BatchOutcome {
        let Some(replay) = &mut self.replay else { return self.ignore() };
        replay.last_received_ms = now_ms;
        if seq < self.next_seq {
            return self.ignore();
        }
        if seq > self.next_seq {
            // A replay starts with the oldest stored batch and has no gaps, so the batches before it are lost.
            self.skip_to(seq, ClearReason::Forgotten, actions);
        }
        self.apply(payload, actions);
        BatchOutcome::Applied
    }

    /// Processes the publisher's message that a replay is complete. If batches are still missing, the stream requests another
    /// replay or gives up on them.
    pub fn end_replay(&mut self, now_ms: u64, actions: &mut Vec<StreamAction<T>>) {
        self.finish_replay(now_ms, ClearReason::Forgotten, actions);
    }

    /// Handles a failed replay, for example after a socket error. If batches are still missing, the stream requests another
    /// replay or gives up on them.
    pub fn fail_replay(&mut self, now_ms: u64, actions: &mut Vec<StreamAction<T>>) {
        self.finish_replay(now_ms, ClearReason::ReplayLost, actions);
    }

    /// Fails the current replay if it has made no progress by [`deadline_ms`](Self::deadline_ms). Call the function at that
    /// time; earlier calls have no effect.
    pub fn tick(&mut self, now_ms: u64, actions: &mut Vec<StreamAction<T>>) {
        if self.deadline_ms().is_some_and(|deadline| now_ms >= deadline) {
            self.fail_replay(now_ms, actions);
        }
    }

    /// Returns the time at which the current replay fails if it makes no progress.
    pub fn deadline_ms(&self) -> Option<u64> {
        self.replay.map(|replay| replay.last_received_ms.saturating_add(EVENT_REPLAY_STALL_MS))
    }

    /// Returns whether a replay is in progress. Otherwise its socket can be closed.
    pub const fn is_replaying(&self) -> bool {
        self.replay.is_some()
    }

    /// Returns whether the stream has seen a live batch that it has not applied, because earlier batches are missing or
    /// the batch was dropped.
    pub fn is_behind(&self) -> bool {
        self.newest_live_seq.is_some_and(|newest| newest >= self.next_seq)
    }

    /// Returns the next sequence number to apply.
    pub const fn next_seq(&self) -> u64 {
        self.next_seq
    }

    /// Returns the stream's statistics.
    pub const fn stats(&self) -> StreamStats {
        self.stats
    }

    /// Raises `newest_live_seq` to the last applied batch once the latest replay has been over for
    /// `EVENT_REPLAY_STALL_MS`.
    ///
    /// Until then, a live batch with a replayed number is an expected duplicate. Afterwards it counts as a repeated
    /// number, so that the stream detects a restart even if it has received all earlier batches through a replay.
    fn accept_replayed_numbers(&mut self, now_ms: u64) {
        let Some(ended_ms) = self.replay_ended_ms else { return };
        if self.replay.is_some() || now_ms.saturating_sub(ended_ms) < EVENT_REPLAY_STALL_MS {
            return;
        }
        self.replay_ended_ms = None;
        let last_applied_seq = self.next_seq.checked_sub(1);
        self.newest_live_seq = self.newest_live_seq.max(last_applied_seq);
    }

    /// Adds actions that apply `payload`, which is the batch with the number `next_seq`, and the buffered batches that
    /// follow it without a gap.
    fn apply(&mut self, payload: T, actions: &mut Vec<StreamAction<T>>) {
        let mut next_payload = Some(payload);
        while let Some(payload) = next_payload {
            actions.push(StreamAction::Apply { seq: self.next_seq, payload });
            self.is_clear = false;
            self.stats.applied += 1;
            self.next_seq += 1;
            next_payload = self.buffer.pop(self.next_seq);
        }
    }

    fn ignore(&mut self) -> BatchOutcome {
        self.stats.ignored += 1;
        BatchOutcome::Ignored
    }

    /// Requests a replay if batches are missing. If the publisher has no replay, gives the missing batches up, which
    /// discards the publisher's blocks with `skip_reason`.
    fn recover_gap(&mut self, now_ms: u64, skip_reason: ClearReason, actions: &mut Vec<StreamAction<T>>) {
        if self.is_behind() && self.has_replay {
            self.request_replay(now_ms, 1, actions);
        } else {
            self.skip_gaps(skip_reason, actions);
        }
    }

    /// Ends the current replay, and decides what happens to batches that are still missing.
    ///
    /// After a replay that made progress, the stream requests the rest. A replay without progress is repeated up to
    /// `EVENT_REPLAY_ATTEMPTS_MAX` attempts, because the missing batches may have been published after it. Then the
    /// stream gives them up, which discards the publisher's blocks with `skip_reason`.
    fn finish_replay(&mut self, now_ms: u64, skip_reason: ClearReason, actions: &mut Vec<StreamAction<T>>) {
        let Some(replay) = self.replay.take() else { return };
        self.replay_ended_ms = Some(now_ms);
        let has_progressed = self.next_seq > replay.from;
        if has_progressed {
            self.recover_gap(now_ms, skip_reason, actions);
        } else if self.is_behind() && replay.attempts < EVENT_REPLAY_ATTEMPTS_MAX {
            self.request_replay(now_ms, replay.attempts + 1, actions);
        } else {
            self.skip_gaps(skip_reason, actions);
        }
    }

    /// Adds an action that requests all batches from `next_seq` on. `attempts` counts the consecutive requests without
    /// progress, including this one.
    fn request_replay(&mut self, now_ms: u64, attempts: u32, actions: &mut Vec<StreamAction<T>>) {
        assert!(self.replay.is_none(), "a stream has one replay at a time");
        self.stats.replays += 1;
        self.replay = Some(PendingReplay { from: self.next_seq, attempts, last_received_ms: now_ms });
        actions.push(StreamAction::RequestReplay { from: self.next_seq });
    }

    /// Gives up all missing batches up to the newest live one, and applies the buffered batches between them. Each gap
    /// discards the publisher's blocks.
    fn skip_gaps(&mut self, reason: ClearReason, actions: &mut Vec<StreamAction<T>>) {
        while let Some(newest) = self.newest_live_seq
            && newest >= self.next_seq
        {
            // Batches that were not buffered are lost too.
            let until = self.buffer.first_seq().unwrap_or(newest + 1);
            self.skip_to(until, reason, actions);
            if let Some(payload) = self.buffer.pop(until) {
                self.apply(payload, actions);
            }
        }
    }

    /// Gives up the missing batches before number `until`. The publisher's blocks are discarded, because a lost batch
    /// may have removed some of them.
    fn skip_to(&mut self, until: u64, reason: ClearReason, actions: &mut Vec<StreamAction<T>>) {
        self.stats.losses += 1;
        self.push_clear(reason, actions);
        self.next_seq = until;
    }

    /// Discards the blocks and the buffered batches of a publisher that has restarted, and expects batch 0 next.
    fn reset(&mut self, actions: &mut Vec<StreamAction<T>>) {
        self.stats.losses += 1;
        self.push_clear(ClearReason::Restarted, actions);
        self.next_seq = 0;
        self.newest_live_seq = None;
        self.repeated_live_seq = None;
        self.replay = None;
        self.replay_ended_ms = None;
        self.buffer.clear();
    }

    /// Adds an action that discards the publisher's blocks, unless no batch was applied since the previous such action.
    fn push_clear(&mut self, reason: ClearReason, actions: &mut Vec<StreamAction<T>>) {
        if !self.is_clear {
            actions.push(StreamAction::Clear { reason });
            self.is_clear = true;
        }
    }
}

/// An action for the caller. Actions must be performed in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StreamAction<T> {
    /// Decode and apply this batch. If it cannot be decoded, discard the publisher's blocks.
    Apply {
        /// The number of the batch.
        seq: u64,
        /// The payload of the batch.
        payload: T,
    },
    /// Request a replay starting at this batch. Use a new socket, so that late messages from an earlier replay are not
    /// mistaken for this one's. Any earlier replay has ended.
    RequestReplay {
        /// The first batch that is missing.
        from: u64,
    },
    /// Discard the publisher's blocks, because batches were lost that may have removed some of them.
    Clear {
        /// Why the blocks that the publisher reported are no longer reliable.
        reason: ClearReason,
    },
}

/// The reason why a publisher's blocks are discarded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ClearReason {
    /// The publisher restarted, with an empty cache.
    Restarted,
    /// The publisher no longer stores the missing batches.
    Forgotten,
    /// The publisher did not send the missing batches in time.
    ReplayLost,
    /// The publisher does not support replays.
    NoReplay,
}

impl ClearReason {
    /// Returns the name used in labels.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Restarted => "restarted",
            Self::Forgotten => "forgotten",
            Self::ReplayLost => "replay_lost",
            Self::NoReplay => "no_replay",
        }
    }
}

/// The result of processing a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum BatchOutcome {
    /// The batch is among the returned actions.
    Applied,
    /// The batch is a duplicate or too late.
    Ignored,
    /// The batch is buffered until its predecessors arrive.
    Buffered,
    /// The buffer is full. The batch is requested again later.
    BufferFull,
}

/// Event stream statistics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StreamStats {
    /// Applied batches.
    pub applied: u64,
    /// Ignored batches.
    pub ignored: u64,
    /// Batches that were dropped because the buffer was full.
    pub buffer_full: u64,
    /// Requested replays.
    pub replays: u64,
    /// Number of times that batches were lost for good, or the publisher restarted.
    pub losses: u64,
}
