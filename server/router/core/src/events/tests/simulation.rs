//! Simulation of a publisher and its connections, with arbitrary input and with a correct publisher.

use std::collections::VecDeque;

use proptest::prelude::*;

use super::stream::{StreamTest, payload};
use crate::events::stream::EVENT_REPLAY_STALL_MS;
use crate::events::{ClearReason, EventStream, StreamAction};

#[derive(Clone, Copy, Debug)]
enum StreamInput {
    Live(u64),
    Replayed(u64),
    Next,
    ReplayEnded,
    ReplayFailed,
    TimePassed(u64),
}

fn stream_input() -> impl Strategy<Value = StreamInput> {
    prop_oneof![
        4 => (0..40_u64).prop_map(StreamInput::Live),
        6 => Just(StreamInput::Next),
        4 => (0..40_u64).prop_map(StreamInput::Replayed),
        1 => Just(StreamInput::ReplayEnded),
        1 => Just(StreamInput::ReplayFailed),
        1 => (0..2 * EVENT_REPLAY_STALL_MS).prop_map(StreamInput::TimePassed),
    ]
}

/// An event of a correct publisher, whose sockets preserve the order of messages.
#[derive(Clone, Copy, Debug)]
enum PublisherEvent {
    Publish {
        is_lost: bool,
    },
    Serve,
    Deliver {
        live: usize,
        replay: usize,
    },
    ReplayFails,
    /// The publisher restarts. The subscriber may be notified, and then restarts its stream.
    Restart {
        is_notified: bool,
    },
}

fn publisher_event(can_fail: bool) -> impl Strategy<Value = PublisherEvent> {
    let failures = u32::from(can_fail);
    prop_oneof![
        8 => prop::bool::weighted(0.2).prop_map(|is_lost| PublisherEvent::Publish { is_lost }),
        3 => Just(PublisherEvent::Serve),
        6 => (0..4_usize, 0..4_usize).prop_map(|(live, replay)| PublisherEvent::Deliver { live, replay }),
        failures => Just(PublisherEvent::ReplayFails),
        failures => any::<bool>().prop_map(|is_notified| PublisherEvent::Restart { is_notified }),
    ]
}

/// A publisher, and the messages in flight to its subscriber.
struct PublisherSimulation {
    case: StreamTest,
    incarnation: u64,
    /// Batches published since the last restart.
    published: u64,
    /// Number of batches that it stores for replays.
    replay_len: u64,
    live: VecDeque<(u64, u64)>,
    replay: VecDeque<Option<u64>>,
}

impl PublisherSimulation {
    fn publish(&mut self, is_lost: bool) {
        if !is_lost {
            self.live.push_back((self.incarnation, self.published));
        }
        self.published += 1;
    }

    fn serve(&mut self) {
        if let Some(from) = self.case.caller.requested_from.take() {
            let oldest = self.published.saturating_sub(self.replay_len);
            self.replay = (from.max(oldest)..self.published).map(Some).chain([None]).collect();
        }
    }

    fn deliver(&mut self, live: usize, replay: usize) {
        for _ in 0..live.max(replay) {
            if let Some((incarnation, seq)) = self.live.pop_front() {
                self.case.live_from(incarnation, seq);
                self.close();
            }
            match self.replay.pop_front() {
                Some(Some(seq)) => {
                    let (case, sent) = (&mut self.case, payload(self.incarnation, seq));
                    case.stream.receive_replayed(case.now_ms, seq, sent, &mut case.caller.actions);
                    case.caller.execute();
                }
                Some(None) => self.case.end_replay(),
                None => {}
            }
            self.close();
        }
    }

    /// Discards the messages of a replay that has ended or was requested again, because its socket is closed.
    fn close(&mut self) {
        if !self.case.stream.is_replaying() || self.case.caller.requested_from.is_some() {
            self.replay.clear();
        }
        if !self.case.stream.is_replaying() {
            self.case.caller.requested_from = None;
        }
    }

    fn restart(&mut self, is_notified: bool) {
        self.deliver(self.live.len(), 0);
        (self.incarnation, self.published) = (self.incarnation + 1, 0);
        self.replay.clear();
        self.case.caller.requested_from = None;
        // An engine takes some time to restart.
        for _ in 0..4 {
            self.case.advance_time(EVENT_REPLAY_STALL_MS);
        }
        if is_notified {
            let case = &mut self.case;
            case.caller.actions.push(StreamAction::Clear { reason: ClearReason::Restarted });
            case.stream = EventStream::new(true);
            case.stream.start(case.now_ms, &mut case.caller.actions);
            case.caller.execute();
        } else {
            self.publish(false);
            self.deliver(1, 0);
        }
    }

    fn apply_event(&mut self, event: PublisherEvent) {
        match event {
            PublisherEvent::Publish { is_lost } => self.publish(is_lost),
            PublisherEvent::Serve => self.serve(),
            PublisherEvent::Deliver { live, replay } => self.deliver(live, replay),
            PublisherEvent::ReplayFails => {
                let case = &mut self.case;
                case.stream.fail_replay(case.now_ms, &mut case.caller.actions);
                case.caller.execute();
                self.close();
            }
            PublisherEvent::Restart { is_notified } => self.restart(is_notified),
        }
        let incarnations: Vec<&[u8]> =
            self.case.caller.applied.iter().map(|(_, payload)| &payload[..8]).collect();
        assert!(
            incarnations.windows(2).all(|pair| pair[0] == pair[1]),
            "batches from before and after a restart are not mixed"
        );
    }

    /// Delivers all messages.
    fn deliver_all(&mut self) {
        self.publish(false);
        for _ in 0..8 {
            self.serve();
            self.deliver(1_000, 1_000);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: if cfg!(miri) { 4 } else { 256 }, ..ProptestConfig::default() })]

    #[test]
    fn any_input_is_applied_in_order(
        actions in prop::collection::vec(stream_input(), 0..200),
        has_replay: bool,
    ) {
        let mut case = StreamTest::new(has_replay);
        let mut next = 0;
        for step in actions {
            match step {
                StreamInput::Live(seq) => { next = seq + 1; case.live(seq); }
                StreamInput::Next => { case.live(next); next += 1; }
                StreamInput::Replayed(seq) => { case.replayed(seq); }
                StreamInput::ReplayEnded => case.end_replay(),
                StreamInput::ReplayFailed => case.stream.fail_replay(case.now_ms, &mut case.caller.actions),
                StreamInput::TimePassed(ms) => case.advance_time(ms),
            }
            case.caller.execute();
            prop_assert!(has_replay || !case.stream.is_behind(), "no batch waits for a replay that is not supported");
            prop_assert!(!case.stream.is_behind() || case.stream.is_replaying(), "missing batches are requested");
        }
    }

    #[test]
    fn an_honest_publisher_is_followed(
        replay_len in 0..30_u64,
        begins: bool,
        events in prop::collection::vec(publisher_event(true), 0..150),
    ) {
        let mut simulation = PublisherSimulation {
            case: StreamTest::new(true),
            incarnation: 0,
            published: 0,
            replay_len,
            live: VecDeque::new(),
            replay: VecDeque::new(),
        };
        if begins {
            simulation.case.stream.start(0, &mut simulation.case.caller.actions);
            simulation.case.caller.execute();
        }
        for event in events {
            simulation.apply_event(event);
        }
        simulation.deliver_all();
        let last = simulation.case.caller.applied.last().cloned();
        let seq = simulation.published - 1;
        prop_assert_eq!(last, Some((seq, payload(simulation.incarnation, seq))));
    }

    #[test]
    fn replayable_batches_are_never_lost(events in prop::collection::vec(publisher_event(false), 0..150)) {
        let mut simulation = PublisherSimulation {
            case: StreamTest::new(true),
            incarnation: 0,
            published: 0,
            replay_len: u64::MAX,
            live: VecDeque::new(),
            replay: VecDeque::new(),
        };
        for event in events {
            simulation.apply_event(event);
        }
        simulation.deliver_all();
        prop_assert_eq!(simulation.case.caller.seqs(), (0..simulation.published).collect::<Vec<_>>());
        prop_assert!(simulation.case.caller.clears.is_empty());
    }
}
