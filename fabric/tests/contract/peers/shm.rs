//! Peers on the same host that state wrong ranges of shared memory, or do not read.

use std::fs::File;
use std::io::{IoSlice, Write};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;

use hearth_fabric::{
    BlockService, BlockStatus, Connection, ConnectionOptions, ConnectionTimeouts, Transport, serve_shm,
};
use hearth_proto::frame::{Body, GoodbyeReason, LeasedBlock, OfferBlock};
use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, memfd_create};
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::clients::{finish, flood, get, goodbye, put, short_timeouts};
use super::raw::{RawPeer, frame};
use super::servers::{LEN, block, close_connection, get_two_blocks};
use crate::support::*;

/// The first bytes of a client, and what each end sends with a descriptor of its memory.
const MAGIC: [u8; 8] = *b"HRTHshm\x01";
/// The rest of the first bytes of a client whose host has one NUMA node.
const NO_NUMA_NODE: [u8; 4] = u32::MAX.to_le_bytes();

/// Sends the descriptor of this end's memory.
fn send_memory(stream: &UnixStream, memory: impl AsFd) {
    send_descriptors(stream, &MAGIC, &[memory.as_fd()], SendFlags::empty());
}

fn send_descriptors(stream: impl AsFd, bytes: &[u8], descriptors: &[BorrowedFd<'_>], flags: SendFlags) {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(8))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    assert!(control.push(SendAncillaryMessage::ScmRights(descriptors)), "the descriptors fit");
    let sent = sendmsg(stream, &[IoSlice::new(bytes)], &mut control, flags | SendFlags::NOSIGNAL);
    assert_eq!(sent, Ok(bytes.len()));
}

/// Receives the magic bytes, and discards the descriptor that may come with them.
async fn receive_magic(stream: &mut UnixStream) {
    let mut magic = [0; MAGIC.len()];
    in_time(stream.read_exact(&mut magic)).await.expect("the other end shares memory, too");
    assert_eq!(magic, MAGIC);
}

fn options() -> ConnectionOptions {
    ConnectionOptions { cluster: Some(CLUSTER), ..ConnectionOptions::default() }
}

struct Server {
    folder: TempDir,
    service: Arc<MemoryService>,
    shutdown: CancellationToken,
    task: JoinHandle<()>,
}

impl Server {
    fn start(timeouts: ConnectionTimeouts) -> Self {
        let folder = TempDir::new().expect("there is a temporary folder");
        let listener = UnixListener::bind(folder.path().join("socket")).expect("it is empty");
        let (service, shutdown) = (Arc::new(MemoryService::default()), CancellationToken::new());
        let task = tokio::spawn(serve_shm(listener, Arc::clone(&service), shutdown.clone(), timeouts));
        Self { folder, service, shutdown, task }
    }

    fn socket(&self) -> PathBuf {
        self.folder.path().join("socket")
    }

    /// Connects as a client with the staging memory `client_memory`.
    async fn connect_and_handshake(&self, client_memory: &File) -> RawPeer<UnixStream> {
        let stream = in_time(UnixStream::connect(self.socket())).await.expect("the server listens");
        let mut raw = RawPeer(stream);
        raw.send(&[&MAGIC[..], &NO_NUMA_NODE].concat()).await;
        raw.perform_handshake().await;
        send_memory(&raw.0, client_memory);
        receive_magic(&mut raw.0).await;
        raw
    }

    async fn finish(self) {
        let valid_client =
            Connection::shm(&self.socket(), options(), test_deadline()).await.expect("the server continues");
        finish(valid_client, &self.service, &self.shutdown, self.task).await;
    }
}

/// Staging memory of a client that contains exactly these bytes.
fn client_memory(bytes: &[u8], seals: SealFlags) -> File {
    let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
    let client_memory = File::from(memfd_create("test-client-memory", flags).expect("there are descriptors"));
    client_memory.write_all_at(bytes, 0).expect("it can have any size");
    fcntl_add_seals(&client_memory, seals).expect("the kernel seals");
    client_memory
}

/// A put whose bytes are stated to lie at `offset`.
fn offer(number: u32, bytes: &[u8], offset: u64) -> Body {
    let Body::PutBlock(block) = put(number, bytes) else { unreachable!() };
    Body::OfferBlock(OfferBlock { block, len: bytes.len() as u32, offset })
}

#[tokio::test]
async fn a_silent_client_receives_no_memory_and_is_cut_off() {
    let server = Server::start(short_timeouts());
    for sent in [&[][..], &[&MAGIC[..], &NO_NUMA_NODE].concat()] {
        let mut stream = in_time(UnixStream::connect(server.socket())).await.expect("the server listens");
        stream.write_all(sent).await.expect("the socket is empty");
        let mut received = Vec::new();
        in_time(stream.read_to_end(&mut received)).await.expect("the server closes the connection");
        assert!(!received.starts_with(&MAGIC), "{received:?}");
    }
    server.finish().await;
}

/// Returns a socket whose last `close` blocks until the second socket, its peer, is dropped.
fn lingering_socket() -> [std::net::TcpStream; 2] {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("loopback can be bound");
    let mut socket =
        std::net::TcpStream::connect(listener.local_addr().expect("it is bound")).expect("it listens");
    let (peer, _) = listener.accept().expect("a client has connected");
    socket.set_nonblocking(true).expect("it is a socket");
    while socket.write(&[0; 1 << 16]).is_ok() {}
    rustix::net::sockopt::set_socket_linger(&socket, Some(2 * TEST_TIMEOUT)).expect("it is a socket");
    [socket, peer]
}

/// The server shares the only thread of the test. It therefore holds the last reference to each socket, and would stop the
/// test if it closed one.
#[tokio::test]
async fn descriptors_that_do_not_close_block_no_connection() {
    let server = Server::start(short_timeouts());
    let memory = client_memory(&[0], SealFlags::SHRINK);
    let preface = [&MAGIC[..], &NO_NUMA_NODE].concat();
    let request = frame(1, &get(0..1, 1_000), &[]);
    let began = std::time::Instant::now();
    let mut peers = Vec::new();

    for case in ["preface", "unread", "staging", "behind staging", "request", "out of band"] {
        let mut raw = match case {
            "request" | "out of band" => server.connect_and_handshake(&memory).await,
            _ => RawPeer(in_time(UnixStream::connect(server.socket())).await.expect("the server listens")),
        };
        if case.ends_with("staging") {
            raw.send(&preface).await;
            raw.perform_handshake().await;
        }

        let [socket, peer] = lingering_socket();
        let (slow, plain) = (socket.as_fd(), SendFlags::empty());
        match case {
            "preface" => send_descriptors(&raw.0, &preface, &[slow], plain),
            "unread" => {
                send_descriptors(&raw.0, &[0; 100], &[], plain);
                send_descriptors(&raw.0, &[0], &[slow], plain);
            }
            "staging" => send_descriptors(&raw.0, &MAGIC, &[slow], plain),
            "behind staging" => {
                send_descriptors(&raw.0, &MAGIC, &[[memory.as_fd(); 7].as_slice(), &[slow]].concat(), plain);
            }
            "request" => send_descriptors(&raw.0, &request, &[slow], plain),
            _ => {
                // A kernel without out-of-band bytes for Unix sockets refuses the flag.
                let has_flag = rustix::net::send(&raw.0, &request[..1], SendFlags::OOB).is_ok();
                send_descriptors(
                    &raw.0,
                    &request[1..2],
                    &[slow],
                    if has_flag { SendFlags::OOB } else { plain },
                );
                send_descriptors(&raw.0, &request[2..], &[], plain);
            }
        }
        drop(socket);
        peers.push(peer);
        let _reset = in_time(raw.0.read_to_end(&mut Vec::new())).await;
        assert!(began.elapsed() < 2 * TEST_TIMEOUT, "{case}: the server has waited for the socket");
    }
    server.connect_and_handshake(&memory).await;

    // More suspect connections than the closer's queue holds. They pass only if it gets past the sockets above.
    for _ in 0..600 {
        let mut stream = loop {
            assert!(began.elapsed() < TEST_TIMEOUT, "the listener stays paused");
            match UnixStream::connect(server.socket()).await {
                Ok(stream) => break stream,
                Err(_is_paused) => tokio::task::yield_now().await,
            }
        };
        send_descriptors(&stream, &preface, &[memory.as_fd()], SendFlags::empty());
        let _reset = in_time(stream.read_to_end(&mut Vec::new())).await;
    }
    drop(peers);
    server.finish().await;
}

#[tokio::test]
async fn puts_outside_the_client_memory_end_the_connection() {
    let server = Server::start(ConnectionTimeouts { idle: TEST_TIMEOUT * 2, ..short_timeouts() });
    let (bytes, len) = (payload(1, LEN), LEN as u64);
    // A client can shrink memory that it has not sealed.
    for seals in [SealFlags::empty(), SealFlags::SHRINK] {
        let client_memory = client_memory(&bytes, seals);
        for beyond in [1, len, u64::MAX - len, u64::MAX] {
            let mut raw = server.connect_and_handshake(&client_memory).await;
            raw.send(&frame(1, &offer(1, &bytes, 0), &[])).await;
            let (_, body) = raw.receive().await.expect("an answer");
            let Body::PutDone(done) = body else { panic!("{body:?}") };
            assert_eq!(done.entries[0].status, BlockStatus::Ok);
            raw.send(&frame(2, &offer(2, &bytes, beyond), &[])).await;
            let last = raw.receive().await;
            assert!(matches!(last, None | Some((_, Body::Goodbye(_)))), "{last:?} to an offer at {beyond}");
            raw.closed().await;
            server.service.leased.reaches(0).await;
            assert!(!server.service.holds(key(2)));
        }
    }
    server.finish().await;
}

#[tokio::test]
async fn puts_outside_the_client_memory_get_a_goodbye() {
    let server = Server::start(short_timeouts());
    let bytes = payload(1, LEN);
    let mut raw = server.connect_and_handshake(&client_memory(&bytes, SealFlags::SHRINK)).await;
    raw.send(&frame(1, &offer(1, &bytes, 1), &[])).await;
    assert_eq!(goodbye(&mut raw).await, GoodbyeReason::ProtocolError);
    drop(raw);
    server.finish().await;
}

#[tokio::test]
async fn leases_of_a_cut_off_client_last_until_it_closes_its_end() {
    let server = Server::start(ConnectionTimeouts { idle: TEST_TIMEOUT, ..short_timeouts() });
    for number in 0..10 {
        server.service.store(key(number), payload(number, 1_000));
    }
    let mut raw = server.connect_and_handshake(&client_memory(&[0], SealFlags::SHRINK)).await;
    raw.send(&frame(1, &get(0..10, 1_000), &[])).await;
    server.service.leased.reaches(10).await;
    let (input, mut output) = raw.0.into_split();
    let is_cut_off = async {
        // The client does not read, so that the socket always has data.
        while !input.ready(Interest::READABLE).await.expect("the socket is open").is_read_closed() {
            tokio::task::yield_now().await;
        }
    };
    tokio::select! {
        () = flood(&mut output) => panic!("the client has closed nothing"),
        () = is_cut_off => {}
    }
    // The server continues to read, to detect when the client closes its end. The client may still be reading the
    // blocks.
    in_time(output.write_all(&[0; 1 << 20])).await.expect("the client has closed nothing");
    assert_eq!(server.service.leased.now(), 10);
    drop((input, output));
    server.service.leased.reaches(0).await;
    server.finish().await;
}

/// A client, and the script's end of its connection, which shares the arena of `service`.
async fn pair(service: &MemoryService) -> (Connection, RawPeer<UnixStream>) {
    let folder = TempDir::new().expect("there is a temporary folder");
    let socket = folder.path().join("socket");
    let listener = UnixListener::bind(&socket).expect("it is empty");
    let script = async {
        let (mut stream, _) = in_time(listener.accept()).await.expect("a client connects");
        receive_magic(&mut stream).await;
        in_time(stream.read_u32_le()).await.expect("the client names its NUMA node");
        let mut raw = RawPeer(stream);
        raw.accept_handshake().await;
        receive_magic(&mut raw.0).await;
        send_memory(&raw.0, service.arena().expect("it has one").memfd);
        raw
    };
    let (connection, raw) = tokio::join!(Connection::shm(&socket, options(), test_deadline()), script);
    (connection.expect("the handshake succeeds"), raw)
}

#[tokio::test]
async fn leases_outside_the_arena_end_the_connection() {
    let service = MemoryService::default();
    // The first block lies at the start of the arena.
    service.store(key(0), payload(0, LEN));
    let (end, len) = (service.arena().expect("it has one").len as u64, LEN as u64);
    for beyond in [end - len + 1, end, u64::MAX - len, u64::MAX] {
        let (connection, mut raw) = pair(&service).await;
        let completions = get_two_blocks(&connection, &mut raw, TEST_TIMEOUT, async |raw, request_id| {
            for (index, offset) in [(0, 0), (1, beyond)] {
                let leased = LeasedBlock {
                    block: block(index),
                    lease_id: 1 + u64::from(index),
                    offset,
                    hold_ms: 1_000,
                };
                raw.send(&frame(request_id, &Body::LeasedBlock(leased), &[])).await;
            }
            raw.closed().await;
        })
        .await;
        assert_eq!(failures(&completions), [None, Some(BlockStatus::Disconnected)], "leased at {beyond}");
        assert!(completions[0].buffer.as_slice() == payload(0, LEN));
        assert!(connection.is_closed());
        close_connection(connection, raw).await;
    }
}
