//! The session over a simulated network that loses, delays, duplicates, reorders, truncates and corrupts messages. Each
//! seed determines one run, in virtual time.

use std::collections::{BTreeMap, HashMap};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::{Duration, Instant};

use hearth_proto::frame::{Body, GetBlock, Header, PutEntry};
use hearth_proto::limits::FRAME_HEADER_BYTES;

use super::tests::{Collected, fill};
use super::*;

const REQUESTS: u64 = 12;

/// Pseudorandom numbers that depend on the seed only.
struct Random(u64);

impl Random {
    fn below(&mut self, limit: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 >> 11) % limit
    }

    fn is_within(&mut self, percent: u64) -> bool {
        self.below(100) < percent
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum End {
    Client,
    Server,
}

/// Messages in flight, ordered by their time of arrival.
struct Network {
    random: Random,
    now: Duration,
    sent: u64,
    in_flight: BTreeMap<(Duration, u64), (End, Vec<u8>)>,
}

impl Network {
    fn send(&mut self, to: End, request_id: u64, body: &Body, payload: &[u8]) {
        let mut message = Vec::new();
        body.encode(request_id, payload.len() as u32, &mut message);
        message.extend_from_slice(payload);
        for _ in 0..1 + u64::from(self.random.is_within(4)) {
            let mut message = message.clone();
            match self.random.below(100) {
                0..8 => continue,
                8..12 => message.truncate(self.random.below(message.len() as u64) as usize),
                12..16 => {
                    let at = self.random.below(message.len() as u64) as usize;
                    message[at] ^= 1 << self.random.below(8);
                }
                _ => {}
            }
            let delay =
                if self.random.is_within(10) { self.random.below(2_000) } else { self.random.below(20) };
            self.sent += 1;
            let arrives = self.now + Duration::from_millis(delay);
            self.in_flight.insert((arrives, self.sent), (to, message));
        }
    }
}

fn payload(key: &BlockKey) -> Vec<u8> {
    key.0.iter().cycle().take(40 + usize::from(key.0[0])).map(|byte| byte ^ 0x5a).collect()
}

fn key(number: u64) -> BlockKey {
    let mut key = [7; 32];
    key[..8].copy_from_slice(&number.to_le_bytes());
    BlockKey(key)
}

/// Reads a frame and its payload from a message, as a transport does. `None` if the message is damaged.
fn decode(message: &[u8]) -> Option<(Header, Body, &[u8])> {
    let (head, rest) = message.split_first_chunk::<FRAME_HEADER_BYTES>()?;
    let header = Header::decode(head).ok()?;
    let (body, payload) = rest.split_at_checked(header.body_len as usize)?;
    (payload.len() == header.payload_len as usize).then_some(())?;
    Some((header, Body::decode(&header, body).ok()?, payload))
}

/// A correct server. It answers every request that it receives, also repeated ones.
fn serve(network: &mut Network, message: &[u8]) {
    let Some((header, body, _)) = decode(message) else { return };
    match body {
        Body::Get(get) => {
            for (index, entry) in (0..).zip(&get.entries) {
                let bytes = payload(&entry.key);
                let found = !network.random.is_within(10);
                let block = GetBlock {
                    index,
                    status: BlockStatus::Ok,
                    tier: Some(Tier::Host),
                    generation: Generation(1),
                    incarnation: Incarnation(3),
                    key: entry.key,
                    crc32: crc32fast::hash(&bytes),
                    block_len: bytes.len() as u32,
                };
                let (block, bytes) = if found {
                    (block, bytes)
                } else {
                    (GetBlock::refusal(index, entry.key, BlockStatus::Miss), Vec::new())
                };
                network.send(End::Client, header.request_id, &Body::GetBlock(block), &bytes);
            }
        }
        Body::PutBlock(put) => {
            let entry = PutEntry {
                index: put.index,
                status: BlockStatus::Ok,
                existed: false,
                generation: Generation(2),
            };
            network.send(
                End::Client,
                header.request_id,
                &Body::PutDone(PutDone { entries: vec![entry] }),
                &[],
            );
        }
        _ => {}
    }
}

/// Handles an answer as a transport does. An error ends the connection.
fn handle_message(session: &mut Session<Collected>, message: &[u8]) -> Result<(), ProtocolViolation> {
    let Some((header, body, bytes)) = decode(message) else { return Ok(()) };
    match body {
        Body::GetBlock(block) => {
            if let PayloadAction::Receive(mut incoming) =
                session.handle_get_block(header.request_id, &block, header.payload_len)?
            {
                fill(&mut incoming, bytes);
                session.finish_block(incoming, crc32fast::hash(bytes));
            }
            Ok(())
        }
        Body::PutDone(done) => session.handle_put_done(header.request_id, &done),
        _ => Ok(()),
    }
}

struct SentRequest {
    count: usize,
    keys: Vec<BlockKey>,
    sink: Collected,
    deadline: Duration,
}

/// Runs one simulation. Returns a digest of all outcomes and the number of received blocks.
fn simulate(seed: u64) -> (u64, usize) {
    let begun = Instant::now();
    let mut network = Network {
        random: Random(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1),
        now: Duration::ZERO,
        sent: 0,
        in_flight: BTreeMap::new(),
    };
    let mut session = Session::<Collected>::default();
    let mut requests: HashMap<u64, SentRequest> = HashMap::new();
    for number in 0..REQUESTS {
        network.now += Duration::from_millis(network.random.below(50));
        send_request(&mut session, &mut network, begun, number, &mut requests);
        run(&mut session, &mut network, &mut requests, Some(20));
    }
    run(&mut session, &mut network, &mut requests, None);
    assert_eq!(session.open_request_count(), 0, "seed {seed}: every request ends by its deadline");
    let (mut digest, mut received_blocks) = (DefaultHasher::new(), 0);
    let mut requests: Vec<_> = requests.into_iter().collect();
    requests.sort_by_key(|(request, _)| *request);
    for (request, SentRequest { count, keys, sink, .. }) in requests {
        let mut left: Vec<bool> = vec![true; count];
        for outcome in sink.take() {
            let (index, status) = match outcome {
                RequestOutcome::Get(got) => {
                    if got.result.is_ok() {
                        let expected = payload(&keys[got.index as usize]);
                        assert_eq!(got.buffer.as_slice(), expected, "seed {seed}: INV-BYTES");
                        received_blocks += 1;
                    }
                    (got.index, got.result.err())
                }
                RequestOutcome::Put(put) => (put.index, put.result.err()),
                other => panic!("seed {seed}: a get or put ends with {other:?}"),
            };
            assert!(std::mem::take(&mut left[index as usize]), "seed {seed}: block {index} completed twice");
            (request, index, status.map(|status| status as u8)).hash(&mut digest);
        }
        assert!(!left.contains(&true), "seed {seed}: a block of request {request} did not complete");
    }
    (digest.finish(), received_blocks)
}

fn send_request(
    session: &mut Session<Collected>,
    network: &mut Network,
    begun: Instant,
    number: u64,
    requests: &mut HashMap<u64, SentRequest>,
) {
    let count = 1 + network.random.below(6) as usize;
    let keys: Vec<_> = (0..count as u64).map(|index| key(number * 10 + index)).collect();
    let deadline = network.now + Duration::from_millis(50 + network.random.below(1_000));
    let (now, until) = (begun + network.now, begun + deadline);
    let sink = Collected::default();
    let request = if network.random.is_within(70) {
        let items =
            keys.iter().map(|key| GetItem { key: *key, buffer: BlockBuf::with_capacity(400) }).collect();
        let opened = session.open_get(items, Incarnation(3), Urgency::Normal, now, until, sink.clone());
        let (request, get) = opened.expect("the get is accepted");
        network.send(End::Server, request, &Body::Get(get), &[]);
        request
    } else {
        let items: Vec<_> = keys.iter().map(|key| PutItem::new(*key, payload(key).into())).collect();
        let request =
            session.open_put(&items, 1 << 20, now, until, sink.clone()).expect("the put is accepted");
        for (index, item) in (0..).zip(&items) {
            let block = hearth_proto::frame::PutBlock {
                index,
                ack: item.ack,
                is_overflow: false,
                retention: item.retention,
                depth: 0,
                deadline_ms: remaining_ms(now, until),
                key: item.key,
                crc32: crc32fast::hash(&item.payload),
            };
            network.send(End::Server, request, &Body::PutBlock(block), &item.payload);
        }
        request
    };
    requests.insert(request, SentRequest { count, keys, sink, deadline });
}

/// Delivers messages and lets deadlines expire, in the order of their times: `steps` of them, or all.
fn run(
    session: &mut Session<Collected>,
    network: &mut Network,
    requests: &mut HashMap<u64, SentRequest>,
    mut steps: Option<u32>,
) {
    while steps != Some(0) {
        steps = steps.map(|left| left - 1);
        let open = |(request, sent): (&u64, &SentRequest)| {
            (sent.sink.len() < sent.count).then_some((sent.deadline, *request))
        };
        let next_deadline = requests.iter().filter_map(open).min();
        let next_message = network.in_flight.first_key_value().map(|(at, _)| *at);
        match (next_deadline, next_message) {
            (None, None) => return,
            (Some((deadline, request)), message) if message.is_none_or(|(at, _)| deadline <= at) => {
                network.now = network.now.max(deadline);
                // The caller's timer ends a call, not the network (INV-DEADLINE).
                for outcome in session.abandon(request, BlockStatus::DeadlineExceeded).unwrap_or_default() {
                    requests[&request].sink.deliver(outcome);
                }
            }
            (_, _) => {
                let ((at, _), (to, message)) = network.in_flight.pop_first().expect("a message is in flight");
                network.now = network.now.max(at);
                match to {
                    End::Server => serve(network, &message),
                    End::Client if handle_message(session, &message).is_err() => {
                        session.end(BlockStatus::Disconnected);
                        // Messages of the old connection do not reach the new one.
                        network.in_flight.clear();
                        let next = session.next_id;
                        *session = Session { next_id: next, ..Session::default() };
                    }
                    End::Client => {}
                }
            }
        }
    }
}

#[test]
fn network_faults_never_corrupt_or_delay_blocks() {
    let seeds = hearth_seeds::seeds(100, 3_600);
    let seed_count = seeds.end - seeds.start;
    let received_blocks: usize = seeds.map(|seed| simulate(seed).1).sum();
    assert!(
        received_blocks as u64 > seed_count * REQUESTS,
        "too few blocks were received: {received_blocks}"
    );
}

#[test]
fn a_seed_determines_the_history() {
    for seed in [1, 77, 4_242] {
        assert_eq!(simulate(seed), simulate(seed));
    }
}
