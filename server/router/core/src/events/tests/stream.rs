//! Tests of a stream, case by case.

use hearth_proto::limits::EVENT_BUFFER_BYTES_MAX;

use super::*;
use crate::events::reorder_buffer::EVENT_BUFFER_BATCHES_MAX;
use crate::events::stream::EVENT_REPLAY_STALL_MS;

type Payload = Vec<u8>;

/// Returns a payload that contains the number of restarts of the publisher.
pub(super) fn payload(incarnation: u64, seq: u64) -> Payload {
    [incarnation.to_be_bytes(), seq.to_be_bytes()].concat()
}

/// Performs the actions of a stream, and checks their order.
#[derive(Default)]
pub(super) struct Caller {
    pub(super) actions: Vec<StreamAction<Payload>>,
    /// Batches applied since the last clear.
    pub(super) applied: Vec<(u64, Payload)>,
    pub(super) clears: Vec<ClearReason>,
    pub(super) requested_from: Option<u64>,
}

impl Caller {
    pub(super) fn execute(&mut self) {
        for step in self.actions.drain(..) {
            match step {
                StreamAction::Apply { seq, payload } => {
                    if let Some((last, _)) = self.applied.last() {
                        assert_eq!(seq, last + 1, "no holes between clears");
                    }
                    assert_eq!(payload[8..], seq.to_be_bytes());
                    self.applied.push((seq, payload));
                }
                StreamAction::RequestReplay { from } => self.requested_from = Some(from),
                StreamAction::Clear { reason } => {
                    self.applied.clear();
                    self.clears.push(reason);
                }
            }
        }
    }

    pub(super) fn seqs(&self) -> Vec<u64> {
        self.applied.iter().map(|(seq, _)| *seq).collect()
    }
}

/// A stream with its caller and the current time.
pub(super) struct StreamTest {
    pub(super) stream: EventStream<Payload>,
    pub(super) caller: Caller,
    pub(super) now_ms: u64,
}

impl StreamTest {
    pub(super) fn new(has_replay: bool) -> Self {
        Self { stream: EventStream::new(has_replay), caller: Caller::default(), now_ms: 0 }
    }

    pub(super) fn live(&mut self, seq: u64) -> BatchOutcome {
        self.live_from(0, seq)
    }

    pub(super) fn live_from(&mut self, incarnation: u64, seq: u64) -> BatchOutcome {
        let taken =
            self.stream.receive_live(self.now_ms, seq, payload(incarnation, seq), &mut self.caller.actions);
        self.caller.execute();
        taken
    }

    pub(super) fn replayed(&mut self, seq: u64) -> BatchOutcome {
        let taken = self.stream.receive_replayed(self.now_ms, seq, payload(0, seq), &mut self.caller.actions);
        self.caller.execute();
        taken
    }

    pub(super) fn end_replay(&mut self) {
        self.stream.end_replay(self.now_ms, &mut self.caller.actions);
        self.caller.execute();
    }

    pub(super) fn advance_time(&mut self, ms: u64) {
        self.now_ms += ms;
        self.stream.tick(self.now_ms, &mut self.caller.actions);
        self.caller.execute();
    }
}

#[test]
fn batches_are_applied_once_and_in_order() {
    let mut case = StreamTest::new(true);
    assert_eq!([0, 1, 2].map(|seq| case.live(seq)), [BatchOutcome::Applied; 3]);
    assert_eq!([2, 1].map(|seq| case.live(seq)), [BatchOutcome::Ignored; 2]);
    assert_eq!(case.live(3), BatchOutcome::Applied);
    assert_eq!(case.caller.seqs(), [0, 1, 2, 3]);
    assert_eq!((case.caller.requested_from, case.caller.clears.len()), (None, 0));
    assert_eq!((case.stream.stats().applied, case.stream.stats().ignored), (4, 2));
}

#[test]
fn a_gap_is_filled_by_a_replay() {
    let mut case = StreamTest::new(true);
    case.live(0);
    assert_eq!(case.live(3), BatchOutcome::Buffered);
    assert_eq!(case.caller.requested_from, Some(1));
    assert_eq!(case.live(4), BatchOutcome::Buffered);
    assert!(case.stream.is_replaying() && case.stream.is_behind());
    assert_eq!([1, 2].map(|seq| case.replayed(seq)), [BatchOutcome::Applied; 2]);
    assert_eq!(case.caller.seqs(), [0, 1, 2, 3, 4]);
    assert_eq!([3, 4].map(|seq| case.replayed(seq)), [BatchOutcome::Ignored; 2]);
    // The replay may be ahead of the live batches.
    assert_eq!([case.replayed(5), case.live(5)], [BatchOutcome::Applied, BatchOutcome::Ignored]);
    case.end_replay();
    assert!(!case.stream.is_replaying() && !case.stream.is_behind());
    assert_eq!((case.live(6), case.replayed(7)), (BatchOutcome::Applied, BatchOutcome::Ignored));
    assert!(case.caller.clears.is_empty());
}

#[test]
fn a_gap_that_cannot_be_replayed_clears_the_state() {
    let mut case = StreamTest::new(true);
    case.live(0);
    case.live(30);
    assert_eq!(case.replayed(20), BatchOutcome::Applied);
    assert_eq!(
        (case.caller.clears.as_slice(), case.caller.seqs()),
        (&[ClearReason::Forgotten][..], vec![20])
    );
    for seq in 21..=31 {
        case.replayed(seq);
    }
    case.end_replay();
    assert_eq!(case.caller.seqs(), (20..=31).collect::<Vec<_>>());
    // A replay without new batches is requested once more.
    case.live(40);
    case.end_replay();
    assert_eq!((case.caller.requested_from, case.caller.clears.len()), (Some(32), 1));
    case.live(41);
    case.end_replay();
    assert_eq!(case.caller.clears, [ClearReason::Forgotten; 2]);
    assert_eq!(case.caller.seqs(), [40, 41]);
}

#[test]
fn buffered_batches_before_a_loss_are_dropped() {
    let mut case = StreamTest::new(true);
    assert_eq!(
        [0, 3, 6].map(|seq| case.live(seq)),
        [BatchOutcome::Applied, BatchOutcome::Buffered, BatchOutcome::Buffered]
    );
    assert_eq!([1, 5].map(|seq| case.replayed(seq)), [BatchOutcome::Applied; 2]);
    assert_eq!((case.caller.seqs(), case.caller.clears.len()), (vec![5, 6], 1));
    case.end_replay();
    assert_eq!((case.live(7), case.caller.seqs()), (BatchOutcome::Applied, vec![5, 6, 7]));
}

#[test]
fn the_buffer_has_a_byte_limit() {
    let mut stream: EventStream<Vec<u8>> = EventStream::new(true);
    let (mut actions, large) = (Vec::new(), || vec![0; EVENT_BUFFER_BYTES_MAX / 2 + 1]);
    for seq in [2, 7] {
        assert_eq!(stream.receive_live(0, seq, large(), &mut actions), BatchOutcome::Buffered);
        assert_eq!(stream.receive_live(0, seq + 1, large(), &mut actions), BatchOutcome::BufferFull);
        assert_eq!(stream.receive_live(0, seq + 2, Vec::new(), &mut actions), BatchOutcome::Buffered);
        for seq in seq - 2..seq + 2 {
            stream.receive_replayed(0, seq, Vec::new(), &mut actions);
        }
        stream.end_replay(0, &mut actions);
        stream.receive_live(0, seq + 3, Vec::new(), &mut actions);
    }
    let applied = actions.iter().filter(|step| matches!(step, StreamAction::Apply { .. })).count();
    assert_eq!((applied, stream.is_behind()), (11, false));
}

#[test]
fn a_stalled_replay_is_retried_and_then_abandoned() {
    let mut case = StreamTest::new(true);
    case.live(0);
    case.live(3);
    assert_eq!(case.stream.deadline_ms(), Some(EVENT_REPLAY_STALL_MS));
    case.advance_time(EVENT_REPLAY_STALL_MS - 1);
    assert_eq!(case.stream.stats().replays, 1);
    case.replayed(1);
    case.advance_time(EVENT_REPLAY_STALL_MS - 1);
    assert_eq!(case.stream.stats().replays, 1, "the replay makes progress");
    case.advance_time(1);
    assert_eq!((case.caller.requested_from, case.stream.stats().replays), (Some(2), 2));
    case.advance_time(EVENT_REPLAY_STALL_MS);
    assert_eq!((case.stream.stats().replays, case.caller.clears.len()), (3, 0));
    case.advance_time(EVENT_REPLAY_STALL_MS);
    assert_eq!(case.caller.clears, [ClearReason::ReplayLost]);
    assert_eq!((case.caller.seqs(), case.stream.deadline_ms()), (vec![3], None));
    assert_eq!((case.live(4), case.replayed(2)), (BatchOutcome::Applied, BatchOutcome::Ignored));
}

#[test]
fn a_gap_without_replay_clears_the_state() {
    let mut case = StreamTest::new(false);
    // No batch was applied before, so there is nothing to clear.
    assert_eq!(case.live(7), BatchOutcome::Applied);
    assert_eq!((case.caller.seqs(), case.caller.clears.len()), (vec![7], 0));
    case.live(9);
    assert_eq!((case.caller.seqs(), case.caller.clears.as_slice()), (vec![9], &[ClearReason::NoReplay][..]));
    case.stream.start(0, &mut case.caller.actions);
    assert!(case.caller.actions.is_empty());
}

#[test]
fn a_restarted_publisher_clears_the_state() {
    let mut case = StreamTest::new(true);
    for seq in 0..5 {
        case.live(seq);
    }
    assert_eq!(case.live_from(1, 0), BatchOutcome::Applied);
    assert_eq!((case.caller.seqs(), case.caller.clears.as_slice()), (vec![0], &[ClearReason::Restarted][..]));
    for seq in 1..5 {
        case.live_from(1, seq);
    }
    // The first batches after the restart were missed. Two repeated numbers in a row reveal the restart, and the rest
    // is requested.
    assert_eq!((case.live_from(2, 2), case.live_from(2, 3)), (BatchOutcome::Ignored, BatchOutcome::Buffered));
    assert_eq!((case.caller.requested_from, case.caller.clears.len()), (Some(0), 2));
    for seq in 0..4 {
        case.replayed(seq);
    }
    assert_eq!(case.caller.seqs(), [0, 1, 2, 3]);
}

#[test]
fn a_late_subscriber_receives_the_replay() {
    let mut case = StreamTest::new(true);
    case.stream.start(0, &mut case.caller.actions);
    case.caller.execute();
    assert_eq!(case.caller.requested_from, Some(0));
    assert_eq!(case.live(12), BatchOutcome::Buffered);
    for seq in 10..14 {
        case.replayed(seq);
    }
    case.end_replay();
    assert_eq!((case.caller.seqs(), case.caller.clears.len()), (vec![10, 11, 12, 13], 0));
    // A live duplicate of a replayed batch is ignored. After the stall timeout, a repeated number means a restart.
    assert_eq!(case.live(13), BatchOutcome::Ignored);
    case.replayed(14);
    case.advance_time(EVENT_REPLAY_STALL_MS);
    assert_eq!(case.live_from(1, 0), BatchOutcome::Applied);
    assert_eq!(case.caller.clears, [ClearReason::Restarted]);
}

#[test]
fn a_restart_is_detected_after_a_replay_without_live_batches() {
    let mut case = StreamTest::new(true);
    case.stream.start(0, &mut case.caller.actions);
    case.caller.execute();
    for seq in 0..500 {
        case.replayed(seq);
    }
    case.end_replay();
    case.advance_time(EVENT_REPLAY_STALL_MS);
    assert_eq!(case.live_from(1, 0), BatchOutcome::Applied);
    assert_eq!((case.caller.seqs(), case.caller.clears.as_slice()), (vec![0], &[ClearReason::Restarted][..]));
}

#[test]
fn batches_over_the_buffer_limit_are_replayed_later() {
    let mut case = StreamTest::new(true);
    case.live(0);
    let last = EVENT_BUFFER_BATCHES_MAX as u64 + 20;
    let taken: Vec<BatchOutcome> = (2..=last).map(|seq| case.live(seq)).collect();
    assert!(taken[..EVENT_BUFFER_BATCHES_MAX].iter().all(|taken| *taken == BatchOutcome::Buffered));
    assert!(taken[EVENT_BUFFER_BATCHES_MAX..].iter().all(|taken| *taken == BatchOutcome::BufferFull));
    assert_eq!(case.stream.stats().buffer_full as usize, taken.len() - EVENT_BUFFER_BATCHES_MAX);
    case.replayed(1);
    case.end_replay();
    assert_eq!(case.caller.requested_from, Some(EVENT_BUFFER_BATCHES_MAX as u64 + 2));
    for seq in EVENT_BUFFER_BATCHES_MAX as u64 + 2..=last {
        case.replayed(seq);
    }
    case.end_replay();
    assert_eq!(case.caller.seqs(), (0..=last).collect::<Vec<_>>());
    assert!(case.caller.clears.is_empty() && !case.stream.is_behind());
}
