//! A server with clients that violate the protocol.

use std::sync::Arc;
use std::time::Duration;

use hearth_fabric::{
    BlockStatus, ConnectError, Connection, ConnectionOptions, ConnectionTimeouts, Transport,
    serve_tcp_with_timeouts,
};
use hearth_proto::frame::{
    Body, Get, GetEntry, Goodbye, GoodbyeReason, Hello, KeysRequest, PutBlock, ReceivedBytes, VERSION,
};
use hearth_proto::limits::{
    CHAIN_BLOCKS_MAX, CONNECTION_BLOCKS_IN_FLIGHT_MAX, CONNECTION_BLOCKS_REQUESTED_MAX,
    CONNECTION_REQUESTS_MAX, CONNECTION_UNREAD_BYTES_MAX, CONNECTIONS_MAX,
};
use hearth_proto::{AckLevel, ClusterId, Incarnation, Retention, Urgency};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::raw::{RawPeer, Stream, TRICKLE, frame, frame_of_version, hello, next_version};
use crate::TIMEOUTS;
use crate::support::*;

/// Short timeouts, so that tests need not wait long until the server ends a connection.
pub(crate) fn short_timeouts() -> ConnectionTimeouts {
    ConnectionTimeouts {
        handshake: Duration::from_millis(400),
        stall: Duration::from_millis(700),
        idle: Duration::from_millis(1_500),
        slot_wait: Duration::from_millis(50),
        slow_receipt: TEST_TIMEOUT,
        drain: Duration::from_millis(500),
        linger: Duration::from_millis(300),
    }
}

/// Timeouts for tests in which none may expire, however busy the machine is.
fn long_timeouts() -> ConnectionTimeouts {
    ConnectionTimeouts { linger: short_timeouts().linger, ..TIMEOUTS }
}

struct Server {
    addr: String,
    service: Arc<MemoryService>,
    shutdown: CancellationToken,
    task: JoinHandle<()>,
}

impl Server {
    async fn start(timeouts: ConnectionTimeouts) -> Self {
        Self::start_with(MemoryService::default(), timeouts).await
    }

    async fn start_with(service: MemoryService, timeouts: ConnectionTimeouts) -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("loopback can be bound");
        let addr = listener.local_addr().expect("a bound listener has an address").to_string();
        let service = Arc::new(service);
        let shutdown = CancellationToken::new();
        let task =
            tokio::spawn(serve_tcp_with_timeouts(listener, Arc::clone(&service), shutdown.clone(), timeouts));
        Self { addr, service, shutdown, task }
    }

    async fn connect(&self) -> Result<Connection, ConnectError> {
        Connection::tcp(
            &self.addr,
            ConnectionOptions { cluster: Some(CLUSTER), ..ConnectionOptions::default() },
            test_deadline(),
        )
        .await
    }

    async fn finish(self) {
        let valid_client = self.connect().await.expect("the server continues");
        finish(valid_client, &self.service, &self.shutdown, self.task).await;
    }
}

/// Checks that a valid client is served, then ends everything and checks that nothing is left (INV-LEAK).
pub(crate) async fn finish(
    valid_client: Connection,
    service: &MemoryService,
    shutdown: &CancellationToken,
    server: JoinHandle<()>,
) {
    for put in put_all(&valid_client, put_items(900_000..900_003, 1_000), test_deadline()).await {
        put.result.expect("the server continues");
    }
    drop(valid_client);
    service.leased.reaches(0).await;
    shutdown.cancel();
    in_time(server).await.expect("the server does not panic");
    wait_until_no_tasks().await;
}

pub(crate) fn get(numbers: std::ops::Range<u32>, capacity: u32) -> Body {
    let entries = numbers.map(|number| GetEntry { key: key(number), capacity }).collect();
    Body::Get(Get { deadline_ms: 60_000, urgency: Urgency::Normal, incarnation: Incarnation(0), entries })
}

pub(crate) fn put(number: u32, bytes: &[u8]) -> Body {
    Body::PutBlock(PutBlock {
        index: 0,
        ack: AckLevel::Host,
        is_overflow: false,
        retention: Retention::default(),
        depth: 0,
        deadline_ms: 60_000,
        key: key(number),
        crc32: crc32fast::hash(bytes),
    })
}

pub(crate) async fn goodbye(raw: &mut RawPeer<impl Stream>) -> GoodbyeReason {
    let (_, body) = raw.receive().await.expect("a goodbye");
    let Body::Goodbye(goodbye) = body else { panic!("{body:?}") };
    assert!(!goodbye.text().is_empty());
    goodbye.reason
}

/// Requests far more answers than sockets and limits can hold, and reads none. The server stops reading and later ends
/// the connection.
pub(crate) async fn flood(output: &mut (impl AsyncWrite + Unpin)) {
    let keys = (0..4_096).map(key).collect();
    let question = Body::Contains(KeysRequest { deadline_ms: 60_000, keys });
    let mut request_id = 0;
    let flooded = async {
        loop {
            request_id += 1;
            let bytes = frame(request_id, &question, &[]);
            if output.write_all(&bytes).await.is_err() {
                return;
            }
        }
    };
    in_time(flooded).await;
}

#[tokio::test]
async fn an_invalid_handshake_is_refused_with_a_reason() {
    let server = Server::start(short_timeouts()).await;
    let future =
        Body::Hello(Hello { version_min: VERSION + 1, version_max: VERSION + 5, cluster_id: CLUSTER });
    for (magic, reason) in [
        (vec![0xaa; 100], GoodbyeReason::ProtocolError),
        (b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n".to_vec(), GoodbyeReason::ProtocolError),
        (frame(1, &get(0..1, 10), &[]), GoodbyeReason::ProtocolError),
        (frame(0, &hello(ClusterId([9; 16])), &[]), GoodbyeReason::WrongCluster),
        (frame(0, &future, &[]), GoodbyeReason::WrongVersion),
        (frame_of_version(VERSION + 1, &hello(CLUSTER)), GoodbyeReason::WrongVersion),
        (vec![], GoodbyeReason::Idle),
        (frame(0, &hello(CLUSTER), &[])[..20].to_vec(), GoodbyeReason::Idle),
    ] {
        let mut raw = RawPeer::connect(&server.addr).await;
        raw.send(&magic).await;
        assert_eq!(goodbye(&mut raw).await, reason, "{magic:02x?}");
        assert!(raw.receive().await.is_none(), "nothing after goodbye");
    }
    let mut any = RawPeer::connect(&server.addr).await;
    any.send(&frame(0, &hello(ClusterId::default()), &[])).await;
    assert!(matches!(any.receive().await, Some((_, Body::HelloAck(_)))), "a zero id accepts any cluster");
    let other = ConnectionOptions { cluster: Some(ClusterId([9; 16])), ..ConnectionOptions::default() };
    let refused = Connection::tcp(&server.addr, other, test_deadline()).await.err();
    assert!(matches!(refused, Some(ConnectError::Refused { reason: GoodbyeReason::WrongCluster, .. })));
    drop(any);
    server.finish().await;
}

/// The rolling upgrade in which clients are upgraded before the nodes (INV-WIRE).
#[tokio::test]
async fn a_client_of_the_next_version_is_served_in_this_version() {
    let server = Server::start(ConnectionTimeouts::default()).await;
    let mut raw = RawPeer::connect(&server.addr).await;
    raw.send(&frame(0, &next_version::hello(), &[])).await;
    let (_, ack) = raw.receive().await.expect("an answer to the hello");
    assert!(matches!(ack, Body::HelloAck(ack) if ack.version == VERSION), "{ack:?}");
    raw.send(&frame(1, &put(7, &[1; 100]), &[1; 100])).await;
    let (_, done) = raw.receive().await.expect("an answer to the put");
    assert!(matches!(&done, Body::PutDone(done) if done.entries[0].status == BlockStatus::Ok), "{done:?}");
    raw.send(&next_version::new_frame()).await;
    assert_eq!(goodbye(&mut raw).await, GoodbyeReason::WrongVersion);
    drop(raw);
    server.finish().await;
}

#[tokio::test]
async fn garbage_after_the_handshake_ends_the_requests_in_flight() {
    let server = Server::start(long_timeouts()).await;
    server.service.fault(key(1), Fault::Waits(Arc::new(Semaphore::new(0))));
    let mut torn = frame(3, &put(7, &[1; 100]), &[1; 100]);
    torn[50] ^= 1;
    for (garbage, reason) in [
        (vec![0xbb; 200], GoodbyeReason::ProtocolError),
        (torn, GoodbyeReason::ProtocolError),
        (frame(0, &hello(CLUSTER), &[]), GoodbyeReason::ProtocolError),
        (frame(1, &get(1..2, 10), &[]), GoodbyeReason::ProtocolError),
        (frame(2, &get(0..0, 10), &[]), GoodbyeReason::ProtocolError),
        (frame_of_version(VERSION + 1, &Body::Cancel), GoodbyeReason::WrongVersion),
    ] {
        let mut raw = RawPeer::connect_and_handshake(&server.addr).await;
        raw.send(&frame(1, &get(1..2, 10), &[])).await;
        server.service.waiting.reaches(1).await;
        raw.send(&garbage).await;
        assert_eq!(goodbye(&mut raw).await, reason, "{garbage:02x?}");
        server.service.waiting.reaches(0).await;
    }
    server.finish().await;
}

#[tokio::test]
async fn too_many_requests_end_the_connection() {
    let server = Server::start(long_timeouts()).await;
    server.service.fault(key(1), Fault::Waits(Arc::new(Semaphore::new(0))));
    let mut raw = RawPeer::connect_and_handshake(&server.addr).await;
    let mut flood = Vec::new();
    for request_id in 1..=2 * CONNECTION_REQUESTS_MAX as u64 + 1 {
        flood.extend(frame(request_id, &get(1..2, 10), &[]));
    }
    raw.send(&flood).await;
    assert_eq!(goodbye(&mut raw).await, GoodbyeReason::Overloaded);
    server.finish().await;
}

#[tokio::test]
async fn requested_blocks_per_connection_are_bounded() {
    let server = Server::start(long_timeouts()).await;
    let (gate, most) = (Arc::new(Semaphore::new(0)), CHAIN_BLOCKS_MAX as u32);
    for number in 0..most {
        server.service.fault(key(number), Fault::Waits(Arc::clone(&gate)));
    }
    let mut raw = RawPeer::connect_and_handshake(&server.addr).await;
    let last = (CONNECTION_BLOCKS_REQUESTED_MAX / CHAIN_BLOCKS_MAX) as u64 + 1;
    for request_id in 1..=last {
        raw.send(&frame(request_id, &get(0..most, 10), &[])).await;
    }
    for _ in 0..most {
        let (header, body) = raw.receive().await.expect("an answer");
        let Body::GetBlock(block) = body else { panic!("{body:?}") };
        assert_eq!((header.request_id, block.status), (last, BlockStatus::Overloaded));
    }
    drop(raw);
    server.finish().await;
}

#[tokio::test]
async fn cancelled_blocks_release_their_budget() {
    let server = Server::start(long_timeouts()).await;
    let len = CONNECTION_UNREAD_BYTES_MAX as usize / 64;
    for number in 0..256 {
        server.service.store(key(number), payload(number, len));
    }
    let mut raw = RawPeer::connect_and_handshake(&server.addr).await;
    raw.send(&frame(1, &get(0..256, len as u32), &[])).await;
    for _ in 0..64 {
        let (header, _) = raw.receive().await.expect("a block");
        raw.receive_payload(&header).await;
    }
    // The others wait until the client reports what it has read.
    server.service.leased.reaches(CONNECTION_BLOCKS_IN_FLIGHT_MAX).await;
    let missing = frame(2, &get(999..1_000, 10), &[]);
    raw.send(&[missing, frame(1, &Body::Cancel, &[])].concat()).await;
    let (header, body) = raw.receive().await.expect("an answer");
    let Body::GetBlock(block) = body else { panic!("{body:?}") };
    assert_eq!((header.request_id, block.status), (2, BlockStatus::Miss));
    drop(raw);
    server.finish().await;
}

#[tokio::test]
async fn a_partial_put_releases_its_slot() {
    let server = Server::start(short_timeouts()).await;
    let bytes = payload(1, 1 << 20);
    let whole = frame(1, &put(1, &bytes), &bytes);
    for cut in [10, 60, 100, whole.len() / 2, whole.len() - 1] {
        let mut raw = RawPeer::connect_and_handshake(&server.addr).await;
        raw.send(&whole[..cut]).await;
        drop(raw);
    }
    let mut stalled = RawPeer::connect_and_handshake(&server.addr).await;
    stalled.send(&whole[..whole.len() / 2]).await;
    server.service.leased.reaches(1).await;
    stalled.closed().await;
    server.service.leased.reaches(0).await;
    assert!(!server.service.holds(key(1)));
    server.finish().await;
}

#[tokio::test]
async fn a_trickling_put_releases_its_slot() {
    let server = Server::start(short_timeouts()).await;
    let bytes = payload(1, 1 << 20);
    let whole = frame(1, &put(1, &bytes), &bytes);
    let mut raw = RawPeer::connect_and_handshake(&server.addr).await;
    raw.send(&whole[..whole.len() / 2]).await;
    server.service.leased.reaches(1).await;
    raw.trickle_until_closed(&whole[whole.len() / 2..]).await;
    server.service.leased.reaches(0).await;
    assert!(!server.service.holds(key(1)));
    server.finish().await;
}

#[tokio::test]
async fn a_put_past_its_deadline_releases_its_slot_only() {
    let server = Server::start(long_timeouts()).await;
    let bytes = payload(1, 1 << 20);
    let Body::PutBlock(block) = put(1, &bytes) else { unreachable!() };
    let whole = frame(1, &Body::PutBlock(PutBlock { deadline_ms: 200, ..block }), &bytes);
    let mut raw = RawPeer::connect_and_handshake(&server.addr).await;
    raw.send(&whole[..whole.len() / 2]).await;
    server.service.leased.reaches(1).await;
    server.service.leased.reaches(0).await;
    raw.send(&whole[whole.len() / 2..]).await;
    let (_, body) = raw.receive().await.expect("an answer");
    let Body::PutDone(done) = body else { panic!("{body:?}") };
    assert_eq!(done.entries[0].status, BlockStatus::DeadlineExceeded);
    assert!(!server.service.holds(key(1)));
    raw.send(&frame(2, &put(1, &bytes), &bytes)).await;
    let (_, body) = raw.receive().await.expect("an answer");
    let Body::PutDone(done) = body else { panic!("{body:?}") };
    assert_eq!(done.entries[0].status, BlockStatus::Ok);
    drop(raw);
    server.finish().await;
}

/// Size of the payloads that [`start_with_stalled_puts`] announces.
const STALLED_BYTES: usize = 1 << 20;

/// Starts a server with memory for three payloads, and two clients that have sent only the header of a put.
async fn start_with_stalled_puts(timeouts: ConnectionTimeouts) -> (Server, Vec<RawPeer<impl Stream>>) {
    let server = Server::start_with(MemoryService::with_receive_bytes_max(3 * STALLED_BYTES), timeouts).await;
    let bytes = payload(1, STALLED_BYTES);
    let whole = frame(1, &put(1, &bytes), &bytes);
    let mut stalled = Vec::new();
    for count in 1..=2 {
        let mut raw = RawPeer::connect_and_handshake(&server.addr).await;
        raw.send(&whole[..whole.len() - bytes.len()]).await;
        server.service.leased.reaches(count).await;
        stalled.push(raw);
    }
    (server, stalled)
}

/// Sends the payload of a stalled put, and checks that it is stored.
async fn complete_stalled_put(mut raw: RawPeer<impl Stream>) {
    raw.send(&payload(1, STALLED_BYTES)).await;
    let (_, body) = raw.receive().await.expect("the connection has stayed");
    let Body::PutDone(done) = body else { panic!("{body:?}") };
    assert_eq!(done.entries[0].status, BlockStatus::Ok);
}

async fn put_once(server: &Server, len: usize) -> Result<(), BlockStatus> {
    let connection = server.connect().await.expect("the server is there");
    put_all(&connection, put_items([2], len), test_deadline()).await[0].result.map(|_| ())
}

#[tokio::test]
async fn headers_of_puts_reserve_only_a_share_of_the_memory() {
    let timeouts = ConnectionTimeouts { slot_wait: short_timeouts().slot_wait, ..TIMEOUTS };
    let (server, stalled) = start_with_stalled_puts(timeouts).await;
    assert_eq!(put_once(&server, STALLED_BYTES).await, Err(BlockStatus::Full));
    drop(stalled);
    server.service.leased.reaches(0).await;
    server.finish().await;
}

#[tokio::test]
async fn a_large_put_waits_for_the_payloads_of_other_connections() {
    let timeouts = ConnectionTimeouts { slot_wait: short_timeouts().slot_wait, ..TIMEOUTS };
    let (server, stalled) = start_with_stalled_puts(timeouts).await;
    let other_clients = async {
        // Each refusal takes as long as a put waits for a slot.
        for _ in 0..4 {
            assert_eq!(put_once(&server, STALLED_BYTES).await, Err(BlockStatus::Full));
        }
        drop(stalled);
    };
    let (large_put, ()) = tokio::join!(put_once(&server, 10 << 20), other_clients);
    assert_eq!(large_put, Ok(()));
    server.finish().await;
}

#[tokio::test]
async fn slow_connections_stay_while_the_memory_suffices() {
    let timeouts = ConnectionTimeouts { slow_receipt: Duration::ZERO, ..TIMEOUTS };
    let (server, stalled) = start_with_stalled_puts(timeouts).await;
    assert_eq!(put_once(&server, STALLED_BYTES).await, Ok(()), "slow connections do not count for the share");
    assert_eq!(server.service.leased.now(), 2);
    for raw in stalled {
        complete_stalled_put(raw).await;
    }
    server.finish().await;
}

#[tokio::test]
async fn a_put_evicts_only_as_many_slow_connections_as_it_needs() {
    let timeouts = ConnectionTimeouts { slow_receipt: Duration::ZERO, ..TIMEOUTS };
    let (server, mut stalled) = start_with_stalled_puts(timeouts).await;
    assert_eq!(put_once(&server, 2 * STALLED_BYTES).await, Ok(()));
    assert_eq!(goodbye(&mut stalled.remove(0)).await, GoodbyeReason::Idle);
    assert_eq!(server.service.leased.now(), 1);
    complete_stalled_put(stalled.remove(0)).await;
    server.finish().await;
}

#[tokio::test]
async fn a_trickling_frame_ends_the_connection() {
    let server = Server::start(short_timeouts()).await;
    let keys = (0..4_096).map(key).collect();
    let question = frame(1, &Body::Contains(KeysRequest { deadline_ms: 60_000, keys }), &[]);
    let mut raw = RawPeer::connect_and_handshake(&server.addr).await;
    raw.trickle_until_closed(&question).await;
    server.finish().await;
}

#[tokio::test]
async fn a_trickling_client_loses_its_leases() {
    let timeouts =
        ConnectionTimeouts { stall: Duration::from_secs(2), idle: TEST_TIMEOUT * 2, ..short_timeouts() };
    let server = Server::start(timeouts).await;
    let len = 1 << 20;
    for number in 0..64 {
        server.service.store(key(number), payload(number, len));
    }
    let mut raw = RawPeer::connect_and_handshake(&server.addr).await;
    raw.send(&frame(1, &get(0..64, len as u32), &[])).await;
    raw.receive().await.expect("the first block");
    let mut pace = tokio::time::interval(TRICKLE);
    let mut sip = vec![0; 32 << 10];
    // One megabyte each second: the client never stalls, but needs a minute for everything.
    let sipped = async {
        while matches!(raw.0.read(&mut sip).await, Ok(count) if count > 0) {
            pace.tick().await;
        }
    };
    tokio::select! {
        () = sipped => {}
        () = server.service.leased.reaches(0) => {}
    }
    server.finish().await;
}

#[tokio::test]
async fn a_slow_client_gets_the_block_behind_a_large_one() {
    let stall = Duration::from_secs(1);
    let server = Server::start(ConnectionTimeouts { stall, idle: TEST_TIMEOUT, ..short_timeouts() }).await;
    let len = 32 << 20;
    for number in 0..2 {
        server.service.store(key(number), payload(number, len));
    }
    // With a small receive buffer, the server writes for almost as long as the client reads.
    let socket = tokio::net::TcpSocket::new_v4().expect("there are sockets");
    socket.set_recv_buffer_size(1 << 20).expect("it is not yet connected");
    let addr = server.addr.parse().expect("this is an address");
    let mut raw = RawPeer(in_time(socket.connect(addr)).await.expect("the server listens"));
    raw.perform_handshake().await;
    raw.send(&frame(1, &get(0..2, len as u32), &[])).await;
    let (header, _) = raw.receive().await.expect("the first block");
    // Two seconds for the whole block: longer than the stall timeout, and four times as fast as required.
    let mut pace = tokio::time::interval(Duration::from_millis(60));
    let mut sip = vec![0; 1 << 20];
    for _ in 0..len / sip.len() {
        pace.tick().await;
        in_time(raw.0.read_exact(&mut sip)).await.expect("the payload follows its head");
    }
    let received = ReceivedBytes { bytes: u64::from(header.payload_len) };
    raw.send(&frame(0, &Body::Received(received), &[])).await;
    let (header, _) = raw.receive().await.expect("the server waited for the client");
    assert_eq!(header.payload_len as usize, len);
    raw.receive_payload(&header).await;
    drop(raw);
    server.finish().await;
}

#[tokio::test]
async fn a_client_that_does_not_read_delays_no_other() {
    let server = Server::start(ConnectionTimeouts { idle: TEST_TIMEOUT, ..short_timeouts() }).await;
    let len = 1 << 20;
    for number in 0..64 {
        server.service.store(key(number), payload(number, len));
    }
    server.service.store(key(64), payload(64, 1_000));
    let connection = server.connect().await.expect("the server continues");
    let mut raw = RawPeer::connect_and_handshake(&server.addr).await;
    raw.send(&frame(1, &get(0..64, len as u32), &[])).await;
    // The slow client holds leases until the server closes its connection. Until then, others must be served.
    while server.service.urgency_of(key(0)).is_none() || server.service.leased.now() > 0 {
        let got = get_all(&connection, get_items([64], 1_000), test_deadline()).await;
        got[0].result.expect("another connection is served");
    }
    raw.closed().await;
    drop(connection);
    server.finish().await;
}

#[tokio::test]
async fn answers_to_a_client_that_does_not_read_are_bounded() {
    let server =
        Server::start(ConnectionTimeouts { stall: Duration::from_secs(1), ..short_timeouts() }).await;
    let mut raw = RawPeer::connect_and_handshake(&server.addr).await;
    flood(&mut raw.0).await;
    server.finish().await;
}

#[tokio::test]
async fn an_idle_connection_gets_a_goodbye() {
    let server = Server::start(short_timeouts()).await;
    let mut raw = RawPeer::connect_and_handshake(&server.addr).await;
    assert_eq!(goodbye(&mut raw).await, GoodbyeReason::Idle);
    server.finish().await;
}

#[tokio::test]
async fn a_client_goodbye_ends_its_requests() {
    let server = Server::start(long_timeouts()).await;
    server.service.fault(key(1), Fault::Waits(Arc::new(Semaphore::new(0))));
    let mut raw = RawPeer::connect_and_handshake(&server.addr).await;
    raw.send(&frame(1, &get(1..2, 10), &[])).await;
    server.service.waiting.reaches(1).await;
    raw.send(&frame(0, &Body::Goodbye(Goodbye::new(GoodbyeReason::ShuttingDown, "bye")), &[])).await;
    server.service.waiting.reaches(0).await;
    raw.closed().await;
    server.finish().await;
}

#[tokio::test]
async fn idle_connections_do_not_lock_out_others() {
    // This process opens both ends of each connection, and files for other tests.
    let files = 3 * CONNECTIONS_MAX as u64;
    let maximum = getrlimit(Resource::Nofile).maximum.map(|maximum| maximum.max(files));
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }) {
        hearth_seeds::report_skip(&format!("raising `ulimit -Hn` to {files} files needs root: {error}"));
        return;
    }
    let server = Server::start(long_timeouts()).await;
    let mut open = Vec::with_capacity(CONNECTIONS_MAX);
    for _ in 0..CONNECTIONS_MAX {
        open.push(RawPeer::connect_and_handshake(&server.addr).await);
    }
    let _new = server.connect().await.expect("a new connection takes the place of an idle one");
    let (_, body) = open[0].receive().await.expect("the reason");
    let Body::Goodbye(goodbye) = body else { panic!("{body:?}") };
    assert_eq!(goodbye.reason, GoodbyeReason::Idle);
    drop(open);
    server.finish().await;
}

#[tokio::test]
async fn the_server_ends_requests_at_their_deadline() {
    let server = Server::start(long_timeouts()).await;
    server.service.fault(key(1), Fault::Waits(Arc::new(Semaphore::new(0))));
    let mut raw = RawPeer::connect_and_handshake(&server.addr).await;
    let Body::Get(late) = get(1..2, 100) else { unreachable!() };
    raw.send(&frame(1, &Body::Get(Get { deadline_ms: 50, ..late }), &[])).await;
    let (_, body) = raw.receive().await.expect("an answer");
    let Body::GetBlock(block) = body else { panic!("{body:?}") };
    assert_eq!((block.index, block.status), (0, BlockStatus::DeadlineExceeded));
    assert_eq!(server.service.waiting.now(), 0, "the lookup was dropped");
    let bytes = payload(1, 100);
    let Body::PutBlock(block) = put(1, &bytes) else { unreachable!() };
    let late = Body::PutBlock(PutBlock { deadline_ms: 50, ..block });
    raw.send(&frame(2, &late, &bytes)).await;
    let (_, body) = raw.receive().await.expect("an answer");
    let Body::PutDone(done) = body else { panic!("{body:?}") };
    assert_eq!(done.entries[0].status, BlockStatus::DeadlineExceeded);
    drop(raw);
    server.finish().await;
}

#[tokio::test]
async fn shutdown_sends_goodbye_and_is_bounded() {
    let server = Server::start(short_timeouts()).await;
    server.service.fault(key(1), Fault::Waits(Arc::new(Semaphore::new(0))));
    let mut idle = RawPeer::connect_and_handshake(&server.addr).await;
    let mut hanging = RawPeer::connect_and_handshake(&server.addr).await;
    hanging.send(&frame(1, &get(1..2, 10), &[])).await;
    server.service.waiting.reaches(1).await;
    let silent = RawPeer::connect(&server.addr).await;
    server.shutdown.cancel();
    assert_eq!(goodbye(&mut idle).await, GoodbyeReason::ShuttingDown);
    in_time(server.task).await.expect("the server does not panic");
    assert_eq!(server.service.leased.now() + server.service.waiting.now(), 0);
    drop((hanging, silent));
    wait_until_no_tasks().await;
}

#[tokio::test]
async fn dropping_the_server_ends_every_connection() {
    let server = Server::start(long_timeouts()).await;
    let connection = server.connect().await.expect("the server is there");
    server.task.abort();
    let failed = connection.contains(vec![key(1)], test_deadline()).await;
    assert_eq!(failed, Err(BlockStatus::Disconnected));
    drop(connection);
    wait_until_no_tasks().await;
}
