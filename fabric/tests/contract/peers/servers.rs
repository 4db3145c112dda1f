//! A client with servers that violate the protocol.

use std::ptr::NonNull;
use std::time::{Duration, Instant};

use futures::FutureExt;
use hearth_fabric::{
    BlockBuf, BlockStatus, ConnectError, Connection, ConnectionOptions, ConnectionTimeouts, EngineBuf,
    GetItem, Transport,
};
use hearth_proto::frame::{Body, GetBlock, Goodbye, GoodbyeReason, PutDone, PutEntry, VERSION};
use hearth_proto::{Classified, ClusterId, ErrorKind, Generation, Incarnation, Tier, Urgency};
use tokio::net::TcpListener;

use super::raw::{RawPeer, Stream, frame, frame_of_version, hello_ack, hello_ack_of, next_version};
use crate::ends_at_its_deadline;
use crate::support::*;

pub(crate) const LEN: usize = 300_000;

async fn listener() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("loopback can be bound");
    let addr = listener.local_addr().expect("a bound listener has an address").to_string();
    (listener, addr)
}

/// A client, and the script's end of its connection.
async fn pair(timeouts: ConnectionTimeouts) -> (Connection, RawPeer) {
    let (listener, addr) = listener().await;
    let options = ConnectionOptions { cluster: Some(CLUSTER), timeouts, ..ConnectionOptions::default() };
    let (connection, raw) =
        tokio::join!(Connection::tcp(&addr, options, test_deadline()), RawPeer::accept(&listener));
    (connection.expect("the handshake succeeds"), raw)
}

/// Closes a connection, unless it has ended, and checks that nothing is left of it (INV-LEAK).
pub(crate) async fn close_connection(connection: Connection, mut raw: RawPeer<impl Stream>) {
    drop(connection);
    raw.closed().await;
    wait_until_no_tasks().await;
}

/// The answer for a block of a get, with [`LEN`] bytes.
pub(crate) fn block(index: u32) -> GetBlock {
    GetBlock {
        index,
        status: BlockStatus::Ok,
        tier: Some(Tier::Nvme),
        generation: Generation(1),
        incarnation: INCARNATION,
        key: key(index),
        crc32: crc32fast::hash(&payload(index, LEN)),
        block_len: LEN as u32,
    }
}

/// Requests two blocks, runs the script, and returns the completions.
pub(crate) async fn get_two_blocks<S: Stream>(
    connection: &Connection,
    raw: &mut RawPeer<S>,
    timeout: Duration,
    script: impl AsyncFnOnce(&mut RawPeer<S>, u64),
) -> Vec<hearth_fabric::GetCompletion> {
    let items = get_items(0..2, LEN);
    let asked = get_all(connection, items, Instant::now() + timeout);
    let acted = async {
        let (header, body) = raw.receive().await.expect("a request");
        assert!(matches!(body, Body::Get(_)), "{body:?}");
        script(raw, header.request_id).await;
    };
    tokio::join!(asked, acted).0
}

#[tokio::test]
#[allow(unsafe_code)] // Creates an `EngineBuf`.
async fn memory_can_be_revoked_while_a_block_is_arriving() {
    let (connection, mut raw) = pair(ConnectionTimeouts::default()).await;
    let mut memory = vec![0; LEN];
    let place = NonNull::from(&mut *memory);
    // SAFETY: `EngineBuf::new` needs valid memory that nothing else accesses. The vector outlives the buffer, and this
    // test writes to it only after the buffer was dropped.
    let engine = unsafe { EngineBuf::new(vec![place]) };
    let items = vec![GetItem { key: key(0), buffer: BlockBuf::of_engine(&engine) }];
    let mut late = connection.get(items, Incarnation(0), Urgency::Normal, test_deadline());
    let (header, _) = raw.receive().await.expect("a request");
    let answer = frame(header.request_id, &Body::GetBlock(block(0)), &payload(0, LEN));
    let (first, rest) = answer.split_at(answer.len() / 2);
    raw.send(first).await;
    let arriving = async {
        // SAFETY: `read_volatile` needs a valid address without a concurrent write. The vector exists, and the only
        // thread of this runtime is executing this line.
        while unsafe { place.cast::<u8>().read_volatile() } == 0 {
            tokio::task::yield_now().await;
        }
    };
    in_time(arriving).await;
    drop(engine);
    memory.fill(0);
    raw.send(rest).await;
    // The connection continues behind the bytes that were discarded.
    let got = get_two_blocks(&connection, &mut raw, TEST_TIMEOUT, async |raw, request| {
        for index in 0..2 {
            raw.send(&frame(request, &Body::GetBlock(block(index)), &payload(index, LEN))).await;
        }
    });
    for got in got.await {
        assert_eq!(got.buffer.as_slice(), payload(got.index, LEN), "{:?}", got.result);
    }
    assert!(late.next().now_or_never().is_none(), "the block never completes");
    assert!(memory.iter().all(|byte| *byte == 0));
    drop(late);
    assert!(matches!(raw.receive().await, Some((_, Body::Cancel))));
}

async fn fail_handshake(answer: &[u8], timeout: Duration) -> ConnectError {
    let (listener, addr) = listener().await;
    let script = async {
        let mut raw = RawPeer(listener.accept().await.expect("a client connects").0);
        raw.receive().await.expect("a hello");
        raw.send(answer).await;
        raw.closed().await;
    };
    let options = ConnectionOptions { cluster: Some(CLUSTER), ..ConnectionOptions::default() };
    let connect = async {
        let result = Connection::tcp(&addr, options, Instant::now() + timeout).await;
        result.err().expect("the handshake fails")
    };
    tokio::join!(connect, script).0
}

/// The rolling upgrade in which the nodes are upgraded before their clients (INV-WIRE).
#[tokio::test]
async fn a_node_of_the_next_version_serves_this_client() {
    let (listener, addr) = listener().await;
    let node = async {
        let mut raw = RawPeer(listener.accept().await.expect("a client connects").0);
        let Some((_, Body::Hello(hello))) = raw.receive().await else { panic!("a hello comes first") };
        let common = hello.version_max.min(next_version::VERSION);
        raw.send(&frame(0, &hello_ack_of(common, CLUSTER), &[])).await;
        raw
    };
    let (connection, mut raw) =
        tokio::join!(Connection::tcp(&addr, ConnectionOptions::default(), test_deadline()), node);
    let connection = connection.expect("the handshake succeeds");
    assert_eq!(connection.frame_version(), VERSION);
    let completions = get_two_blocks(&connection, &mut raw, TEST_TIMEOUT, async |raw, request_id| {
        raw.send(&frame(request_id, &Body::GetBlock(block(0)), &payload(0, LEN))).await;
        // The client must refuse this frame, because the handshake did not agree on its version.
        raw.send(&next_version::new_frame()).await;
    })
    .await;
    assert_eq!(failures(&completions), [None, Some(BlockStatus::Disconnected)]);
    assert_eq!(completions[0].buffer.as_slice(), payload(0, LEN));
    close_connection(connection, raw).await;
}

#[tokio::test]
async fn a_node_cannot_choose_a_version_that_was_not_offered() {
    let answer = frame(0, &hello_ack_of(next_version::VERSION, CLUSTER), &[]);
    let error = fail_handshake(&answer, TEST_TIMEOUT).await;
    assert!(matches!(error, ConnectError::Handshake(_)), "{error:?}");
}

#[tokio::test]
async fn a_failed_handshake_returns_its_cause() {
    let silent = fail_handshake(&[], Duration::from_millis(300)).await;
    assert!(matches!(silent, ConnectError::DeadlineExceeded), "{silent:?}");
    let garbage = fail_handshake(&[0x42; 64], TEST_TIMEOUT).await;
    assert!(matches!(garbage, ConnectError::Handshake(_)), "{garbage:?}");
    assert_eq!(garbage.kind(), ErrorKind::Stop, "this is no Hearth node");
    let future = fail_handshake(&frame_of_version(VERSION + 1, &hello_ack(CLUSTER)), TEST_TIMEOUT).await;
    assert!(matches!(future, ConnectError::Handshake(_)), "{future:?}");
    assert_eq!(future.kind(), ErrorKind::Stop);
    let other = fail_handshake(&frame(0, &hello_ack(ClusterId([8; 16])), &[]), TEST_TIMEOUT).await;
    assert!(matches!(other, ConnectError::WrongCluster), "{other:?}");
    let full = Body::Goodbye(Goodbye::new(GoodbyeReason::Overloaded, "come back later"));
    let full = fail_handshake(&frame(0, &full, &[]), TEST_TIMEOUT).await;
    assert!(full.to_string().contains("come back later"), "{full}");
    assert_eq!(full.kind(), ErrorKind::Reroute);
    let (listener, addr) = listener().await;
    drop(listener);
    let no_server = Connection::tcp(&addr, ConnectionOptions::default(), test_deadline()).await;
    assert!(matches!(no_server, Err(ConnectError::Unreachable(_))));
    wait_until_no_tasks().await;
}

#[tokio::test]
async fn a_silent_server_costs_no_more_than_the_deadline() {
    let (connection, mut raw) = pair(ConnectionTimeouts::default()).await;
    ends_at_its_deadline(async |timeout| {
        let completions = get_two_blocks(&connection, &mut raw, timeout, async |raw, request_id| {
            let (header, body) = raw.receive().await.expect("the request is cancelled");
            assert_eq!((header.request_id, body), (request_id, Body::Cancel));
        })
        .await;
        assert_eq!(failures(&completions), [Some(BlockStatus::DeadlineExceeded); 2]);
    })
    .await;
    let failed = connection.contains(vec![key(1)], Instant::now() + Duration::from_millis(100)).await;
    assert_eq!(failed, Err(BlockStatus::DeadlineExceeded));
    assert!(!connection.is_closed(), "silence alone does not end a connection");
    close_connection(connection, raw).await;
}

#[tokio::test]
async fn an_answer_after_the_deadline_is_discarded() {
    let (connection, mut raw) = pair(ConnectionTimeouts::default()).await;
    let mut first = 0;
    get_two_blocks(&connection, &mut raw, Duration::from_millis(50), async |raw, request_id| {
        raw.receive().await.expect("the request is cancelled");
        first = request_id;
    })
    .await;
    raw.send(&frame(first, &Body::GetBlock(block(0)), &payload(0, LEN))).await;
    let completions = get_two_blocks(&connection, &mut raw, TEST_TIMEOUT, async |raw, request_id| {
        raw.send(&frame(first, &Body::GetBlock(block(1)), &payload(1, LEN))).await;
        for index in [1, 0] {
            raw.send(&frame(request_id, &Body::GetBlock(block(index)), &payload(index, LEN))).await;
        }
    })
    .await;
    assert_eq!(failures(&completions), [None, None]);
    assert_eq!(completions[1].buffer.as_slice(), payload(1, LEN));
    close_connection(connection, raw).await;
}

#[tokio::test]
async fn garbage_ends_the_connection_and_all_its_requests() {
    let never_asked = frame(77, &Body::GetBlock(block(0)), &payload(0, LEN));
    let out_of_place = frame(1, &Body::Cancel, &[]);
    let future = frame_of_version(VERSION + 1, &Body::Cancel);
    let mut torn = frame(1, &Body::GetBlock(block(0)), &payload(0, LEN));
    torn[40] ^= 1;
    for garbage in [vec![0xee; 4_096], never_asked, out_of_place, future, torn] {
        let (connection, mut raw) = pair(ConnectionTimeouts::default()).await;
        let waiting = connection.contains(vec![key(9)], test_deadline());
        let asked = get_two_blocks(&connection, &mut raw, TEST_TIMEOUT, async |raw, request_id| {
            raw.send(&frame(request_id, &Body::GetBlock(block(0)), &payload(0, LEN))).await;
            raw.receive().await.expect("the request");
            raw.send(&garbage).await;
            raw.closed().await;
        });
        let (completions, waiting) = tokio::join!(asked, waiting);
        assert_eq!(failures(&completions), [None, Some(BlockStatus::Disconnected)]);
        assert_eq!(waiting, Err(BlockStatus::Disconnected));
        assert!(connection.is_closed());
        wait_until_no_tasks().await;
    }
}

#[tokio::test]
async fn a_block_answered_twice_ends_the_connection() {
    let (connection, mut raw) = pair(ConnectionTimeouts::default()).await;
    let completions = get_two_blocks(&connection, &mut raw, TEST_TIMEOUT, async |raw, request_id| {
        for _ in 0..2 {
            raw.send(&frame(request_id, &Body::GetBlock(block(0)), &payload(0, LEN))).await;
        }
        raw.closed().await;
    })
    .await;
    assert_eq!(failures(&completions), [None, Some(BlockStatus::Disconnected)]);
    assert!(connection.is_closed());
    close_connection(connection, raw).await;
}

#[tokio::test]
async fn bytes_beyond_the_buffer_are_never_written() {
    let (connection, mut raw) = pair(ConnectionTimeouts::default()).await;
    let longer = LEN + 1;
    let completions = get_two_blocks(&connection, &mut raw, TEST_TIMEOUT, async |raw, request_id| {
        let block = GetBlock { block_len: longer as u32, ..block(0) };
        let head = frame(request_id, &Body::GetBlock(block), &payload(0, longer));
        // The client may close before it has read everything.
        let _cut_off = tokio::io::AsyncWriteExt::write_all(&mut raw.0, &head).await;
        raw.closed().await;
    })
    .await;
    assert_eq!(failures(&completions), [Some(BlockStatus::Disconnected); 2]);
    assert!(connection.is_closed());
    close_connection(connection, raw).await;
}

#[tokio::test]
async fn a_block_with_another_key_is_withheld() {
    let (connection, mut raw) = pair(ConnectionTimeouts::default()).await;
    let completions = get_two_blocks(&connection, &mut raw, TEST_TIMEOUT, async |raw, request_id| {
        let mixed_up = GetBlock { index: 0, ..block(1) };
        raw.send(&frame(request_id, &Body::GetBlock(mixed_up), &payload(1, LEN))).await;
        raw.send(&frame(request_id, &Body::GetBlock(block(1)), &payload(1, LEN))).await;
    })
    .await;
    assert_eq!(failures(&completions), [Some(BlockStatus::Corrupt), None]);
    assert!(completions[0].buffer.is_empty());
    assert!(!connection.is_closed());
    close_connection(connection, raw).await;
}

#[tokio::test]
async fn bytes_changed_in_transit_are_withheld() {
    let (connection, mut raw) = pair(ConnectionTimeouts::default()).await;
    let completions = get_two_blocks(&connection, &mut raw, TEST_TIMEOUT, async |raw, request_id| {
        let mut bytes = payload(0, LEN).to_vec();
        bytes[LEN - 1] ^= 0x80;
        raw.send(&frame(request_id, &Body::GetBlock(block(0)), &bytes)).await;
        raw.send(&frame(request_id, &Body::GetBlock(block(1)), &payload(1, LEN))).await;
    })
    .await;
    assert_eq!(failures(&completions), [Some(BlockStatus::Corrupt), None]);
    close_connection(connection, raw).await;
}

#[tokio::test]
async fn a_close_in_the_middle_of_a_block_completes_all_requests() {
    for cut in [1, 31, 60, 100, LEN] {
        let (connection, raw) = pair(ConnectionTimeouts::default()).await;
        let mut ends = Some(raw);
        let asked = get_all(&connection, get_items(0..2, LEN), test_deadline());
        let script = async {
            let mut raw = ends.take().expect("the script's end");
            let (header, _) = raw.receive().await.expect("a request");
            let bytes = frame(header.request_id, &Body::GetBlock(block(0)), &payload(0, LEN));
            raw.send(&bytes[..cut]).await;
        };
        let (completions, ()) = tokio::join!(asked, script);
        assert_eq!(failures(&completions), [Some(BlockStatus::Disconnected); 2], "cut at {cut}");
        assert_eq!(completions[1].buffer.capacity(), LEN);
        wait_until_no_tasks().await;
    }
}

#[tokio::test]
async fn a_stalled_block_ends_at_its_deadline_then_the_connection() {
    let stall = Duration::from_millis(600);
    let (connection, mut raw) = pair(ConnectionTimeouts { stall, ..ConnectionTimeouts::default() }).await;
    let (block, payload) = (block(0), payload(0, LEN));
    let completions = get_two_blocks(&connection, &mut raw, stall / 2, async |raw, request_id| {
        let bytes = frame(request_id, &Body::GetBlock(block), &payload);
        raw.send(&bytes[..LEN / 2]).await;
    })
    .await;
    assert_eq!(failures(&completions), [Some(BlockStatus::DeadlineExceeded); 2]);
    assert!(!connection.is_closed(), "the caller does not wait for the end of the connection");
    assert_eq!(completions[0].buffer.capacity(), 0, "its memory was being written to");
    assert_eq!(completions[1].buffer.capacity(), LEN);
    raw.closed().await;
    assert!(connection.is_closed());
    wait_until_no_tasks().await;
}

#[tokio::test]
async fn a_trickling_block_ends_at_its_deadline_then_the_connection() {
    let stall = Duration::from_millis(400);
    let (connection, mut raw) = pair(ConnectionTimeouts { stall, ..ConnectionTimeouts::default() }).await;
    let completions =
        get_two_blocks(&connection, &mut raw, Duration::from_millis(100), async |raw, request_id| {
            let bytes = frame(request_id, &Body::GetBlock(block(0)), &payload(0, LEN));
            raw.send(&bytes[..LEN / 2]).await;
            raw.trickle_until_closed(&bytes[LEN / 2..]).await;
        })
        .await;
    assert_eq!(failures(&completions), [Some(BlockStatus::DeadlineExceeded); 2]);
    assert!(connection.is_closed());
    wait_until_no_tasks().await;
}

#[tokio::test]
async fn a_partial_block_at_its_deadline_keeps_the_connection() {
    let (connection, mut raw) = pair(ConnectionTimeouts::default()).await;
    let mut rest = Vec::new();
    let completions =
        get_two_blocks(&connection, &mut raw, Duration::from_millis(100), async |raw, request_id| {
            let bytes = frame(request_id, &Body::GetBlock(block(0)), &payload(0, LEN));
            raw.send(&bytes[..LEN / 2]).await;
            rest = bytes[LEN / 2..].to_vec();
            raw.receive().await.expect("the request is cancelled");
        })
        .await;
    assert_eq!(failures(&completions), [Some(BlockStatus::DeadlineExceeded); 2]);
    raw.send(&rest).await;
    let completions = get_two_blocks(&connection, &mut raw, TEST_TIMEOUT, async |raw, request_id| {
        for index in [0, 1] {
            raw.send(&frame(request_id, &Body::GetBlock(block(index)), &payload(index, LEN))).await;
        }
    })
    .await;
    assert_eq!(failures(&completions), [None, None]);
    assert_eq!(completions[0].buffer.as_slice(), payload(0, LEN));
}

#[tokio::test]
async fn puts_end_in_time_when_the_server_does_not_read() {
    let (connection, raw) = pair(ConnectionTimeouts::default()).await;
    let items = put_items(0..8, 4 << 20);
    let puts = put_all(&connection, items, Instant::now() + Duration::from_millis(100)).await;
    assert!(puts.iter().all(|put| put.result == Err(BlockStatus::DeadlineExceeded)));
    assert!(!connection.is_closed(), "the caller does not wait for the end of the connection");
    in_time(connection.close()).await;
    drop(raw);
    wait_until_no_tasks().await;
}

#[tokio::test]
async fn put_acknowledgements_without_a_generation_are_corrupt() {
    let (connection, mut raw) = pair(ConnectionTimeouts::default()).await;
    let asked = put_all(&connection, put_items(0..3, 1_000), test_deadline());
    let script = async {
        let mut request_id = 0;
        for expected in 0..3 {
            let (header, body) = raw.receive().await.expect("a block");
            let Body::PutBlock(block) = body else { panic!("{body:?}") };
            assert_eq!((block.index, block.key), (expected, key(expected)));
            assert_eq!(raw.receive_payload(&header).await, payload(expected, 1_000));
            request_id = header.request_id;
        }
        let entry = |index, status, generation| PutEntry { index, status, existed: false, generation };
        for entries in [
            vec![entry(2, BlockStatus::Ok, Generation(4))],
            vec![entry(0, BlockStatus::Full, Generation(0)), entry(1, BlockStatus::Ok, Generation(0))],
        ] {
            raw.send(&frame(request_id, &Body::PutDone(PutDone { entries }), &[])).await;
        }
    };
    let (puts, ()) = tokio::join!(asked, script);
    let failed: Vec<_> = puts.iter().map(|put| put.result.err()).collect();
    assert_eq!(failed, [Some(BlockStatus::Full), Some(BlockStatus::Corrupt), None]);
}

#[tokio::test]
async fn the_goodbye_reason_becomes_the_request_status() {
    for (reason, status) in [
        (GoodbyeReason::ShuttingDown, BlockStatus::ShuttingDown),
        (GoodbyeReason::Overloaded, BlockStatus::Overloaded),
        (GoodbyeReason::ProtocolError, BlockStatus::Disconnected),
    ] {
        let (connection, mut raw) = pair(ConnectionTimeouts::default()).await;
        let completions = get_two_blocks(&connection, &mut raw, TEST_TIMEOUT, async |raw, _| {
            raw.send(&frame(0, &Body::Goodbye(Goodbye::new(reason, "bye")), &[])).await;
            raw.closed().await;
        })
        .await;
        assert_eq!(failures(&completions), [Some(status); 2]);
        let mut later = connection.get(get_items([1], 10), Incarnation(0), Urgency::Normal, test_deadline());
        assert_eq!(later.next().await.and_then(|got| got.result.err()), Some(status));
    }
}
