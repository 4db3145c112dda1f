use std::cell::RefCell;
use std::collections::{HashMap, HashSet};
use std::rc::Rc;
use std::time::{Duration, Instant};

use hearth_proto::frame::PutEntry;
use proptest::prelude::*;

use super::RATE_WINDOW_MS;
use super::*;

#[derive(Clone, Default)]
pub(super) struct Collected(Rc<RefCell<Vec<RequestOutcome>>>);

impl Collected {
    pub(super) fn len(&self) -> usize {
        self.0.borrow().len()
    }

    pub(super) fn take(&self) -> Vec<RequestOutcome> {
        self.0.take()
    }
}

impl OutcomeSink for Collected {
    fn deliver(&self, outcome: RequestOutcome) {
        self.0.borrow_mut().push(outcome);
    }
}

const PAYLOAD: &[u8] = b"the bytes of a block";

fn key(request: u64, index: u32) -> BlockKey {
    let mut bytes = [0; 32];
    bytes[..8].copy_from_slice(&request.to_le_bytes());
    bytes[8..12].copy_from_slice(&index.to_le_bytes());
    BlockKey(bytes)
}

fn items(request: u64, count: u32) -> Vec<GetItem> {
    let item = |index| GetItem { key: key(request, index), buffer: BlockBuf::with_capacity(64) };
    (0..count).map(item).collect()
}

fn put_items(count: u32) -> Vec<PutItem> {
    (0..count).map(|index| PutItem::new(key(0, index), bytes::Bytes::from_static(PAYLOAD))).collect()
}

/// Writes a payload to its destination.
pub(super) fn fill(incoming: &mut IncomingBlock, payload: &[u8]) {
    let copied = incoming.write(0, |pieces| {
        pieces.next().expect("a buffer of one piece").copy_from_slice(payload);
    });
    assert!(copied.is_some(), "the test does not revoke its buffer");
}

fn answer(request: u64, index: u32) -> GetBlock {
    GetBlock {
        index,
        status: BlockStatus::Ok,
        tier: Some(Tier::Host),
        generation: Generation(1),
        incarnation: Incarnation(3),
        key: key(request, index),
        crc32: crc32fast::hash(PAYLOAD),
        block_len: PAYLOAD.len() as u32,
    }
}

struct Harness {
    session: Session<Collected>,
    now: Instant,
    deadline: Instant,
}

impl Harness {
    fn new() -> Self {
        let now = Instant::now();
        Self { session: Session::default(), now, deadline: now + Duration::from_secs(1) }
    }

    fn get(&mut self, count: u32) -> (u64, Collected) {
        let sink = Collected::default();
        let items = items(self.session.next_id, count);
        let opened = self.session.open_get(
            items,
            Incarnation(0),
            Urgency::Normal,
            self.now,
            self.deadline,
            sink.clone(),
        );
        (opened.expect("a get is opened").0, sink)
    }

    fn put(&mut self, count: u32) -> (u64, Collected) {
        let sink = Collected::default();
        let opened = self.session.open_put(&put_items(count), 1 << 20, self.now, self.deadline, sink.clone());
        (opened.expect("a put is opened"), sink)
    }

    /// Receives a block as a transport does.
    fn arrive(&mut self, request: u64, block: &GetBlock) -> Result<(), ProtocolViolation> {
        let len = if block.status == BlockStatus::Ok { PAYLOAD.len() as u32 } else { 0 };
        if let PayloadAction::Receive(mut incoming) = self.session.handle_get_block(request, block, len)? {
            fill(&mut incoming, PAYLOAD);
            self.session.finish_block(incoming, crc32fast::hash(PAYLOAD));
        }
        Ok(())
    }
}

fn only_get(sink: &Collected) -> GetCompletion {
    match sink.0.borrow_mut().pop() {
        Some(RequestOutcome::Get(completion)) => completion,
        other => panic!("no completion of a get: {other:?}"),
    }
}

#[test]
fn an_overloaded_peer_is_not_asked_again_immediately() {
    let mut harness = Harness::new();
    let (long, _long) = harness.get(9);
    let (refused, _) = harness.get(2);
    let no_time = GetBlock::refusal(0, key(refused, 0), BlockStatus::Overloaded);
    harness.arrive(refused, &no_time).expect("a valid answer is accepted");
    let (now, time, pace) =
        (harness.now, harness.deadline - harness.now, Duration::from_millis(RATE_WINDOW_MS));
    let mut asks = |count, urgency, at, time| {
        let given = items(0, count);
        match harness.session.open_get(given, Incarnation(0), urgency, at, at + time, Collected::default()) {
            Ok((request, _)) => harness.session.abandon(request, BlockStatus::DeadlineExceeded).is_some(),
            Err(outcomes) => {
                assert_eq!(outcomes.len(), count as usize);
                false
            }
        }
    };
    assert!(!asks(2, Urgency::Normal, now, time));
    assert!(!asks(3, Urgency::Background, now + pace / 2, time / 2));
    // The peer might have time for these.
    assert!(asks(1, Urgency::Normal, now, time));
    assert!(asks(2, Urgency::Urgent, now, time));
    assert!(asks(2, Urgency::Normal, now, time * 2));
    assert!(asks(2, Urgency::Normal, now + pace, time));
    harness.session.abandon(refused, BlockStatus::DeadlineExceeded);
    harness.session.abandon(long, BlockStatus::DeadlineExceeded);
    assert!(harness.get(2).0 > refused, "no earlier request is open");
}

#[test]
fn a_forwarded_block_is_wanted_until_its_request_is_abandoned() {
    let mut harness = Harness::new();
    let (request, sink) = harness.get(2);
    let mut land = |index| {
        let action = harness.session.handle_get_block(request, &answer(request, index), PAYLOAD.len() as u32);
        let Ok(PayloadAction::Receive(incoming)) = action else {
            panic!("a valid answer is accepted: {action:?}")
        };
        incoming
    };
    let (failed, abandoned) = (land(0), land(1));
    let crc32 = crc32fast::hash(PAYLOAD);
    assert!(harness.session.is_wanted(&failed) && failed.has_checksum(crc32));
    assert!(!failed.has_checksum(!crc32));
    harness.session.fail_block(failed, BlockStatus::IoError);
    assert_eq!(only_get(&sink).result, Err(BlockStatus::IoError));
    harness.session.abandon(request, BlockStatus::DeadlineExceeded);
    assert!(!harness.session.is_wanted(&abandoned));
}

#[test]
fn a_verified_block_is_delivered_with_its_bytes() {
    let mut harness = Harness::new();
    let (request, sink) = harness.get(1);
    harness.arrive(request, &answer(request, 0)).expect("a valid answer");
    let completion = only_get(&sink);
    let got = BlockMetadata { tier: Tier::Host, generation: Generation(1), len: PAYLOAD.len() };
    assert_eq!(completion.result, Ok(got));
    assert_eq!(completion.buffer.as_slice(), PAYLOAD);
    assert_eq!(harness.session.open_request_count(), 0);
}

#[test]
fn bytes_that_fail_verification_are_withheld() {
    let wrong = [
        GetBlock { key: key(999, 0), ..answer(1, 0) },
        GetBlock { generation: Generation(0), ..answer(1, 0) },
        GetBlock { crc32: 1, ..answer(1, 0) },
    ];
    for block in wrong {
        let mut harness = Harness::new();
        let (request, sink) = harness.get(1);
        harness.arrive(request, &block).expect("the connection continues");
        let completion = only_get(&sink);
        assert_eq!(completion.result, Err(BlockStatus::Corrupt), "{block:?}");
        assert!(completion.buffer.is_empty(), "no bytes with {block:?}");
        assert_eq!(completion.buffer.capacity(), 64, "the caller's memory is returned");
    }
}

#[test]
fn an_answer_of_another_incarnation_than_expected_is_stale() {
    let fenced = Err(BlockStatus::Stale);
    let got = Ok(BlockMetadata { tier: Tier::Host, generation: Generation(1), len: PAYLOAD.len() });
    for (expected, answers, result) in [(3, 3, got), (0, 3, got), (0, 0, got), (3, 4, fenced), (3, 0, fenced)]
    {
        let mut harness = Harness::new();
        let sink = Collected::default();
        let (now, deadline) = (harness.now, harness.deadline);
        let opened = harness.session.open_get(
            items(1, 1),
            Incarnation(expected),
            Urgency::Normal,
            now,
            deadline,
            sink.clone(),
        );
        let (request, _) = opened.expect("a get is opened");
        let block = GetBlock { incarnation: Incarnation(answers), ..answer(request, 0) };
        harness.arrive(request, &block).expect("the connection continues");
        let completion = only_get(&sink);
        assert_eq!(completion.result, result, "expected {expected}, answered {answers}");
        assert_eq!(completion.buffer.is_empty(), result.is_err());
        assert_eq!(completion.buffer.capacity(), 64, "the caller's memory is returned");
    }
}

#[test]
fn a_partial_block_completes_when_its_request_is_abandoned() {
    let mut harness = Harness::new();
    let (request, sink) = harness.get(1);
    let action = harness.session.handle_get_block(request, &answer(request, 0), PAYLOAD.len() as u32);
    let Ok(PayloadAction::Receive(incoming)) = action else { panic!("{action:?}") };
    assert_eq!(incoming.deadline(), harness.deadline);
    drop(incoming);
    assert!(sink.0.borrow().is_empty());
    let abandoned = harness.session.abandon(request, BlockStatus::DeadlineExceeded);
    assert_eq!(abandoned.map(|outcomes| outcomes.len()), Some(1));
}

#[test]
fn requests_that_the_peer_cancels_exceed_their_deadline() {
    let mut harness = Harness::new();
    let (request, sink) = harness.get(2);
    harness.arrive(request, &answer(request, 1)).expect("a valid answer");
    assert!(only_get(&sink).result.is_ok());
    harness.session.handle_cancel(request).expect("the request exists");
    let abandoned = only_get(&sink);
    assert_eq!((abandoned.index, abandoned.result), (0, Err(BlockStatus::DeadlineExceeded)));
    assert_eq!(abandoned.buffer.capacity(), 64, "memory that no device writes to is returned");
    assert!(harness.session.handle_cancel(request).is_ok(), "a repeated confirmation is accepted");
    assert_eq!(
        harness.session.handle_cancel(request + 1).err(),
        Some(ProtocolViolation::UnknownRequest(request + 1))
    );
}

#[test]
fn a_reused_buffer_never_shows_the_bytes_of_an_earlier_block() {
    let mut harness = Harness::new();
    let buffer = BlockBuf::from(b"the bytes of an earlier block".to_vec());
    let item = GetItem { key: key(1, 0), buffer };
    let sink = Collected::default();
    let opened = harness.session.open_get(
        vec![item],
        Incarnation(0),
        Urgency::Normal,
        harness.now,
        harness.deadline,
        sink.clone(),
    );
    let (request, _) = opened.expect("a get is opened");
    harness.arrive(request, &GetBlock::refusal(0, key(1, 0), BlockStatus::Miss)).expect("a valid answer");
    assert!(only_get(&sink).buffer.is_empty());
}

#[test]
fn unexpected_answers_are_protocol_violations() {
    let mut harness = Harness::new();
    let (get, _route) = harness.get(2);
    let (put, _route) = harness.put(1);
    let never = ProtocolViolation::UnknownRequest(99);
    assert_eq!(harness.arrive(99, &answer(99, 0)), Err(never));
    assert_eq!(harness.arrive(0, &answer(0, 0)), Err(ProtocolViolation::UnknownRequest(0)));
    assert_eq!(
        harness.arrive(get, &answer(get, 2)),
        Err(ProtocolViolation::UnexpectedBlock { request_id: get, index: 2 })
    );
    assert_eq!(harness.arrive(put, &answer(put, 0)), Err(ProtocolViolation::WrongKind(put)));
    assert_eq!(harness.session.handle_contains_reply(get, vec![]), Err(ProtocolViolation::WrongKind(get)));
    harness.arrive(get, &answer(get, 0)).expect("the first answer");
    assert_eq!(
        harness.arrive(get, &answer(get, 0)),
        Err(ProtocolViolation::UnexpectedBlock { request_id: get, index: 0 })
    );
    let oversize = harness.session.handle_get_block(get, &answer(get, 1), 65);
    assert!(matches!(oversize, Err(ProtocolViolation::Oversize { .. })), "{oversize:?}");
    let twice =
        vec![PutEntry { index: 0, status: BlockStatus::Ok, existed: false, generation: Generation(1) }; 2];
    let twice = harness.session.handle_put_done(put, &PutDone { entries: twice });
    assert_eq!(twice, Err(ProtocolViolation::UnexpectedBlock { request_id: put, index: 0 }));
    harness.session.end(BlockStatus::Disconnected);
}

#[test]
fn a_reply_has_one_entry_for_each_requested_key() {
    let mut harness = Harness::new();
    let sink = Collected::default();
    let keys = vec![key(0, 0), key(0, 1)];
    let opened = harness.session.open_contains(keys.clone(), harness.now, harness.deadline, sink.clone());
    let (contains, _) = opened.expect("the request is accepted");
    assert_eq!(
        harness.session.handle_contains_reply(contains, vec![TierBits::NONE]),
        Err(ProtocolViolation::WrongCount(contains))
    );
    let opened = harness.session.open_remove(keys, harness.now, harness.deadline, sink);
    let (remove, _) = opened.expect("the request is accepted");
    assert_eq!(
        harness.session.handle_remove_reply(remove, vec![]),
        Err(ProtocolViolation::WrongCount(remove))
    );
}

#[test]
fn refused_requests_complete_immediately() {
    let mut harness = Harness::new();
    let late = harness.session.open_get(
        items(1, 2),
        Incarnation(0),
        Urgency::Normal,
        harness.now,
        harness.now,
        Collected::default(),
    );
    assert_eq!(late.expect_err("the deadline has passed").len(), 2);
    let count = CHAIN_BLOCKS_MAX as u32 + 1;
    let deadline = harness.deadline;
    let many = harness.session.open_get(
        items(1, count),
        Incarnation(0),
        Urgency::Normal,
        harness.now,
        deadline,
        Collected::default(),
    );
    for outcome in many.expect_err("too many blocks") {
        assert!(matches!(
            outcome,
            RequestOutcome::Get(GetCompletion { result: Err(BlockStatus::BadRequest), .. })
        ));
    }
    for _ in 0..CONNECTION_REQUESTS_MAX {
        harness.get(1);
    }
    let refused = harness.session.open_contains(vec![key(0, 0)], harness.now, deadline, Collected::default());
    assert_eq!(refused.expect_err("too many requests"), BlockStatus::Overloaded);
    harness.session.end(BlockStatus::ShuttingDown);
    let refused = harness.session.open_contains(vec![key(0, 0)], harness.now, deadline, Collected::default());
    assert_eq!(refused.expect_err("the connection has ended"), BlockStatus::ShuttingDown);
}

#[test]
fn a_put_sends_only_blocks_that_the_peer_accepts() {
    let mut harness = Harness::new();
    let mut items = put_items(3);
    items[0].payload = bytes::Bytes::new();
    items[2].payload = bytes::Bytes::from_static(&[0; 33]);
    let sink = Collected::default();
    let opened = harness.session.open_put(&items, 32, harness.now, harness.deadline, sink.clone());
    let request = opened.expect("a put is opened");
    let sent: Vec<bool> = (0..4).map(|index| harness.session.awaits_put(request, index)).collect();
    assert_eq!(sent, [false, true, false, false]);
    let refused: Vec<_> = sink.0.borrow_mut().drain(..).collect();
    assert!(matches!(
        refused[..],
        [
            RequestOutcome::Put(PutCompletion { index: 0, result: Err(BlockStatus::BadRequest) }),
            RequestOutcome::Put(PutCompletion { index: 2, result: Err(BlockStatus::TooLarge) }),
        ]
    ));
}

#[test]
fn deadlines_are_sent_as_bounded_milliseconds() {
    let now = Instant::now();
    assert_eq!(remaining_ms(now, now + Duration::from_millis(1_500)), 1_500);
    assert_eq!(remaining_ms(now, now + Duration::from_micros(10)), 1, "never zero");
    assert_eq!(remaining_ms(now, now + Duration::from_secs(86_400)), CALL_DEADLINE_MS_MAX as u32);
}

#[derive(Clone, Copy, Debug)]
enum Op {
    Get(u32),
    Put(u32),
    /// An answer for a block, valid or with a defect. Its payload arrives at once or later.
    Answer {
        request: u64,
        index: u32,
        defect: u8,
        later: bool,
    },
    PutDone {
        request: u64,
        index: u32,
    },
    Land(usize),
    Abandon(u64),
    End,
}

fn any_op() -> impl Strategy<Value = Op> {
    let request = 0..12_u64;
    let index = 0..5_u32;
    prop_oneof![
        3 => (1..5_u32).prop_map(Op::Get),
        2 => (1..5_u32).prop_map(Op::Put),
        12 => (request.clone(), index.clone(), 0..6_u8, any::<bool>())
            .prop_map(|(request, index, defect, later)| Op::Answer { request, index, defect, later }),
        6 => (request.clone(), index).prop_map(|(request, index)| Op::PutDone { request, index }),
        6 => (0..8_usize).prop_map(Op::Land),
        2 => request.prop_map(Op::Abandon),
        1 => Just(Op::End),
    ]
}

/// Receives a block. `is_intact` states whether its bytes match the announced checksum.
fn land(session: &mut Session<Collected>, mut incoming: IncomingBlock, is_intact: bool) {
    fill(&mut incoming, PAYLOAD);
    let crc32 = crc32fast::hash(PAYLOAD);
    session.finish_block(incoming, if is_intact { crc32 } else { !crc32 });
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]

    #[test]
    fn every_block_completes_once_and_only_with_valid_bytes(
        ops in proptest::collection::vec(any_op(), 1..80),
    ) {
        let mut harness = Harness::new();
        let mut sinks: HashMap<u64, (u32, Collected)> = HashMap::new();
        let mut received: Vec<(IncomingBlock, bool)> = Vec::new();
        let mut valid_blocks: HashSet<(u64, u32)> = HashSet::new();
        for op in ops {
            let outcome = match op {
                Op::Get(_) | Op::Put(_) if harness.session.end_status.is_some() => Ok(()),
                Op::Get(count) => {
                    let (request, sink) = harness.get(count);
                    sinks.insert(request, (count, sink));
                    Ok(())
                }
                Op::Put(count) => {
                    let (request, sink) = harness.put(count);
                    sinks.insert(request, (count, sink));
                    Ok(())
                }
                Op::Answer { request, index, defect, later } => {
                    let mut block = answer(request, index);
                    match defect {
                        0 => block = GetBlock::refusal(index, block.key, BlockStatus::Miss),
                        1 => block.key = key(request, index + 1),
                        2 => block.generation = Generation(0),
                        _ => {}
                    }
                    let len = if defect == 0 { 0 } else { PAYLOAD.len() as u32 };
                    let is_intact = defect != 3;
                    match harness.session.handle_get_block(request, &block, len) {
                        Ok(PayloadAction::Receive(incoming)) => {
                            prop_assert!(defect > 2, "{block:?} must be refused");
                            if is_intact {
                                valid_blocks.insert((request, index));
                            }
                            if later {
                                received.push((incoming, is_intact));
                            } else {
                                land(&mut harness.session, incoming, is_intact);
                            }
                            Ok(())
                        }
                        Ok(PayloadAction::Discard) => Ok(()),
                        Err(violation) => Err(violation),
                    }
                }
                Op::PutDone { request, index } => {
                    let entry = PutEntry { index, status: BlockStatus::Ok, existed: false, generation: Generation(1) };
                    harness.session.handle_put_done(request, &PutDone { entries: vec![entry] })
                }
                Op::Land(at) => {
                    if at < received.len() {
                        let (incoming, is_intact) = received.swap_remove(at);
                        land(&mut harness.session, incoming, is_intact);
                    }
                    Ok(())
                }
                Op::Abandon(request) => {
                    if let Some(outcomes) = harness.session.abandon(request, BlockStatus::DeadlineExceeded) {
                        let (_, sink) = &sinks[&request];
                        sink.0.borrow_mut().extend(outcomes);
                    }
                    Ok(())
                }
                Op::End => {
                    harness.session.end(BlockStatus::Disconnected);
                    Ok(())
                }
            };
            if outcome.is_err() {
                harness.session.end(BlockStatus::Disconnected);
            }
        }
        harness.session.end(BlockStatus::Disconnected);
        for (incoming, is_intact) in received {
            land(&mut harness.session, incoming, is_intact);
        }
        prop_assert_eq!(harness.session.open_request_count(), 0);
        for (request, (count, sink)) in sinks {
            let mut completed = HashSet::new();
            for outcome in sink.0.take() {
                let index = match outcome {
                    RequestOutcome::Get(got) => {
                        prop_assert_eq!(got.result.is_ok(), !got.buffer.is_empty());
                        if got.result.is_ok() {
                            prop_assert!(valid_blocks.contains(&(request, got.index)));
                            prop_assert_eq!(got.buffer.as_slice(), PAYLOAD);
                        }
                        got.index
                    }
                    RequestOutcome::Put(put) => put.index,
                    other => panic!("a get or put ends with {other:?}"),
                };
                prop_assert!(completed.insert(index), "block {} completed twice", index);
            }
            prop_assert_eq!(completed.len() as u32, count);
        }
    }
}
